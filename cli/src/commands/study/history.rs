//! The `study history` command, which shows the audit records of a study.

use pacsvault_client::audit::add_table_details;
use pacsvault_model::ids::{ObjectScope, Uid};
use pacsvault_ports::peer::ErrorCode;
use serde_json::Value;

use crate::{
    commands::audit::read_history,
    context::Context,
    failure::Failure,
    output::{eprint_line, print_records},
};

/// Actions that write one record for each object version, so that one operation on a study can
/// write hundreds of records.
const PER_VERSION_ACTIONS: [&str; 12] = [
    "store",
    "correct",
    "reject",
    "reinstate",
    "delete",
    "restore",
    "purge",
    "repair",
    "report-corruption",
    "quarantine",
    "re-encode",
    "rewrap",
];

pub async fn run(context: &Context, study: Uid) -> Result<(), Failure> {
    let client = context.connect()?;
    let study = ObjectScope::for_study(&client.config().tenant, study);
    let records = read_history(context, &client, study.to_string()).await?;
    if records
        .iter()
        .all(|record| record["action"] == "read-audit")
    {
        return Err(Failure::new(
            ErrorCode::NotFound,
            format!("no audit records found for study {study}"),
        ));
    }
    // The text format combines consecutive per-version records with the same actor and action into
    // one row.
    let is_per_version = |record: &Value| {
        record["denied"] != true
            && record["count"].is_null()
            && PER_VERSION_ACTIONS
                .iter()
                .any(|action| record["action"] == *action)
    };
    let is_same_group = |record: &Value, next: &Value| {
        !context.out.json
            && is_per_version(record)
            && is_per_version(next)
            && ["actor", "source", "action", "denied"]
                .iter()
                .all(|field| record[field] == next[field])
            && rejection_cause(record) == rejection_cause(next)
    };
    let rows = records.chunk_by(is_same_group).map(|group| {
        let mut first = group[0].clone();
        if let [_, .., last] = group {
            let cause = rejection_cause(last).map(|cause| format!("{cause}: "));
            first["detail"] = format!(
                "{}{} records, the last at {}",
                cause.unwrap_or_default(),
                group.len(),
                last["time"].as_str().unwrap_or_default()
            )
            .into();
        } else if !context.out.json && !first["count"].is_null() {
            add_table_details(&mut first);
        }
        first
    });
    print_records(
        context.out,
        &[
            "time", "actor", "source", "action", "denied", "reason", "detail",
        ],
        rows,
    );
    if !context.out.json && records.iter().any(|record| record["action"] == "store") {
        eprint_line(
            "note: the first instance of a series is recorded immediately, and the others in one \
             record up to five minutes later",
        );
    }
    Ok(())
}

/// Returns the reason in the record of a rejection, which follows the UID of the instance.
fn rejection_cause(record: &Value) -> Option<&str> {
    let (_, cause) = record["detail"].as_str()?.split_once(' ')?;
    (record["action"] == "reject").then_some(cause)
}
