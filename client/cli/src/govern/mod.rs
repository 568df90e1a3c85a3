//! Commands of access, audit and retention.
//!
//! **Invariants.** What cannot be undone is only shown, unless `--yes` is given. What waits for a second person ends with `PV-APPROVAL`.

mod access;
pub mod audit;
mod buckets;
pub mod keep;
pub mod login;
pub mod remove;
mod reports;
mod restore;
mod share;
mod syslog;
mod tier;

use pacsvault_client::Client;
use pacsvault_model::{catalog::Command, ids::Extent, wire::v1};
use serde_json::{Value, json};

use crate::{
    Context,
    args::govern::{Govern, Reach},
    failure::Failure,
    output::{Out, remark, table},
};

/// Runs one of them.
pub async fn run(context: &Context, command: Govern) -> Result<(), Failure> {
    match command {
        Govern::Login { step_up, port } => login::login(context, step_up, port).await,
        Govern::Logout => login::logout(context),
        Govern::Access(command) => access::access(context, command).await,
        Govern::KeyPair(command) => buckets::key_pair(context, command).await,
        Govern::Bucket(command) => buckets::bucket(context, command).await,
        Govern::Policy(command) => access::policy(context, command).await,
        Govern::Audit(command) => audit::run(context, command).await,
        Govern::Reports(command) => reports::run(context, command).await,
        Govern::Custody { study } => audit::custody(context, study).await,
        Govern::AccessReport { patient } => audit::access_report(context, patient).await,
        Govern::Retain(command) => keep::retain(context, command).await,
        Govern::Hold(command) => keep::hold(context, command).await,
        Govern::Share(command) => share::run(context, command).await,
        Govern::Tier(command) => tier::run(context, command).await,
        Govern::Trash(command) => remove::trash(context, command).await,
        Govern::Restore(args) => restore::run(context, args).await,
        Govern::Approve { digest, yes, decline } => {
            remove::approve(context, digest, (yes || decline).then_some(yes)).await
        }
        Govern::Erase { check, .. } if !check.is_empty() => remove::check_erased(context, check).await,
        Govern::Erase { patient, study, yes, .. } => remove::erase(context, patient, &study, yes).await,
    }
}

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
        remark("none")
    } else {
        out.say(table(&Vec::from_iter(headers.iter().map(String::as_str)), &rows))
    }
}

/// Ends a command that has only shown what it would do.
pub fn dry_run(out: Out) -> Result<(), Failure> {
    out.either(&json!({"done": false}), || "\nnothing was changed: add --yes if this is meant".to_owned());
    Ok(())
}

pub fn done(out: Out, words: impl ToString) -> Result<(), Failure> {
    out.either(&json!({"done": true}), || words.to_string());
    Ok(())
}

/// Carries out destructive commands, or leaves them for a second person.
async fn destroy(context: &Context, client: &Client, commands: &[Command]) -> Result<(), Failure> {
    match client.carry_out(commands).await {
        Err(fault) if fault.code == "PV-APPROVAL" => {
            let digests = Vec::from_iter(client.request(commands).await?.iter().map(ToString::to_string));
            for digest in &digests {
                context.out.either(&json!({"request": digest}), || format!("request {digest}"));
            }
            Err(Failure::from(fault)
                .hint(format!("within a day, somebody else runs `pacsvault approve {}`", digests.join("`, then `"))))
        }
        result => Ok(result?),
    }
}

/// `STUDY` or `@BUCKET`, of the client's tenant unless another stands in front.
pub fn extent(client: &Client, name: &str) -> Result<Extent, Failure> {
    let whole = if name.contains('/') { name.to_owned() } else { format!("{}/{name}", client.config().tenant) };
    whole.parse().map_err(|error| Failure::usage(format!("{error}")).hint("`pacsvault ls` prints studies and buckets"))
}

fn about(extent: &impl ToString) -> v1::ExplainRequest {
    v1::ExplainRequest { extent: extent.to_string(), ..v1::ExplainRequest::default() }
}

async fn standings(client: &Client, asked: v1::ExplainRequest) -> Result<Vec<v1::Standing>, Failure> {
    let mut all = Vec::new();
    client.explain(asked, |standing| all.push(standing)).await?;
    Ok(all)
}

async fn of_patient(client: &Client, patient: String) -> Result<Vec<v1::Standing>, Failure> {
    // Without a patient the question would be about all.
    if patient.trim().is_empty() {
        return Err(Failure::usage("--patient is empty"));
    }
    standings(client, v1::ExplainRequest { patient, ..about(&client.config().tenant) }).await
}

/// What is named, by itself or by its patient.
async fn reached(client: &Client, reach: Reach) -> Result<Vec<v1::Standing>, Failure> {
    if let Some(patient) = reach.patient {
        return of_patient(client, patient).await;
    }
    let mut all = Vec::new();
    for name in &reach.names {
        all.extend(standings(client, about(&extent(client, name)?)).await?);
    }
    match all.iter().find(|one| one.objects + one.trashed == 0) {
        Some(one) => Err(Failure::failed("PV-NOT-FOUND", format!("nothing is stored in {}", one.extent))),
        None => Ok(all),
    }
}
