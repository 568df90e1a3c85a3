//! Commands of access, audit and retention.
//!
//! **Invariants.** What cannot be undone is only shown, unless `--yes` is given. What waits for a second person ends with `PV-APPROVAL-REQUIRED`.

pub mod access;
pub mod audit;
pub mod buckets;
pub mod keep;
pub mod login;
pub mod remove;
pub mod reports;
pub mod restore;
pub mod share;
mod syslog;
pub mod tier;

use pacsvault_client::Client;
use pacsvault_model::{catalog::Command, ids::Extent, wire::v1};
use pacsvault_ports::peer::ErrorCode;
use serde_json::{Value, json};

use crate::{
    Context,
    args::retention::Reach,
    failure::Failure,
    output::{Out, remark, table},
};

/// Prints objects as JSON, or these fields of them as a table.
pub fn show(out: Out, fields: &[&str], rows: impl IntoIterator<Item = Value>) {
    fn cell(value: &Value) -> String {
        match value {
            Value::Null | Value::Bool(false) => String::new(),
            Value::Bool(true) => "yes".to_owned(),
            Value::String(text) => text.replace(['\n', '\t'], " "),
            Value::Array(all) => all.iter().map(cell).collect::<Vec<_>>().join(", "),
            other => other.to_string(),
        }
    }
    if out.json {
        return rows.into_iter().for_each(|row| out.value(&row));
    }
    let rows: Vec<Vec<String>> =
        rows.into_iter().map(|row| fields.iter().map(|field| cell(&row[field])).collect()).collect();
    let headers: Vec<String> = fields.iter().map(|field| field.to_uppercase().replace('_', " ")).collect();
    if rows.is_empty() {
        remark("No entries found.")
    } else {
        out.say(table(&Vec::from_iter(headers.iter().map(String::as_str)), &rows))
    }
}

/// Ends a command that has only shown what it would do.
pub fn dry_run(out: Out) -> Result<(), Failure> {
    out.either(&json!({"done": false}), || {
        "\nDry run: no changes were made. Run the command again with --yes to apply them.".to_owned()
    });
    Ok(())
}

pub fn done(out: Out, words: impl ToString) -> Result<(), Failure> {
    out.either(&json!({"done": true}), || words.to_string());
    Ok(())
}

/// Carries out destructive commands, or leaves them for a second person.
async fn destroy(context: &Context, client: &Client, commands: &[Command]) -> Result<(), Failure> {
    match client.execute(commands).await {
        Err(fault) if fault.code == ErrorCode::ApprovalRequired => {
            let digests = Vec::from_iter(client.request_approval(commands).await?.iter().map(ToString::to_string));
            for digest in &digests {
                context.out.either(&json!({"request": digest}), || format!("Created approval request {digest}"));
            }
            Err(Failure::from(fault).hint(format!(
                "within 24 hours, a second authorized user must run `pacsvault approval approve {}`",
                digests.join("`, then `pacsvault approval approve ")
            )))
        }
        result => Ok(result?),
    }
}

/// `STUDY` or `@BUCKET`, of the client's tenant unless another stands in front.
pub fn extent(client: &Client, name: &str) -> Result<Extent, Failure> {
    let whole = if name.contains('/') { name.to_owned() } else { format!("{}/{name}", client.config().tenant) };
    whole
        .parse()
        .map_err(|error| Failure::usage(format!("{error}")).hint("run `pacsvault ls` to list studies and buckets"))
}

fn about(extent: &impl ToString) -> v1::ExplainRetentionRequest {
    v1::ExplainRetentionRequest { scope: extent.to_string(), ..v1::ExplainRetentionRequest::default() }
}

async fn standings(client: &Client, asked: v1::ExplainRetentionRequest) -> Result<Vec<v1::RetentionStatus>, Failure> {
    let mut all = Vec::new();
    client.explain_retention(asked, |standing| all.push(standing)).await?;
    Ok(all)
}

async fn of_patient(client: &Client, patient: String) -> Result<Vec<v1::RetentionStatus>, Failure> {
    // Without a patient the question would be about all.
    if patient.trim().is_empty() {
        return Err(Failure::usage("--patient must not be empty"));
    }
    standings(client, v1::ExplainRetentionRequest { patient, ..about(&client.config().tenant) }).await
}

/// What is named, by itself or by its patient.
async fn reached(client: &Client, reach: Reach) -> Result<Vec<v1::RetentionStatus>, Failure> {
    if let Some(patient) = reach.patient {
        return of_patient(client, patient).await;
    }
    let mut all = Vec::new();
    for name in &reach.names {
        all.extend(standings(client, about(&extent(client, name)?)).await?);
    }
    match all.iter().find(|one| one.objects + one.trashed == 0) {
        Some(one) => Err(Failure::failed(ErrorCode::NotFound, format!("no objects found in {}", one.scope))),
        None => Ok(all),
    }
}
