//! The `study history` command, which shows the audit records of a study.

use pacsvault_model::ids::{Extent, Uid};
use pacsvault_ports::peer::ErrorCode;
use serde_json::Value;

use crate::{commands::audit::history, context::Context, failure::Failure, output::show};

/// Actions that write one record for each object version, so that one operation on a study can write hundreds.
const PER_VERSION_ACTIONS: [&str; 10] = [
    "store",
    "correct",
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
    let study = Extent::of_study(&client.config().tenant, study);
    let all = history(context, &client, study.to_string()).await?;
    if all.iter().all(|one| one["action"] == "read-audit") {
        return Err(Failure::failed(ErrorCode::NotFound, format!("no audit records found for study {study}")));
    }
    // People read one line for the hundreds of images that came or went together.
    let is_of_version =
        |one: &Value| one["denied"] != true && PER_VERSION_ACTIONS.iter().any(|action| one["action"] == *action);
    let together = |one: &Value, next: &Value| {
        !context.out.json
            && is_of_version(one)
            && ["actor", "action", "denied"].iter().all(|field| one[field] == next[field])
    };
    let rows = all.chunk_by(together).map(|run| {
        let mut first = run[0].clone();
        if let [_, .., last] = run {
            first["detail"] =
                format!("{} records, the last at {}", run.len(), last["time"].as_str().unwrap_or_default()).into();
        }
        first
    });
    show(context.out, &["time", "actor", "action", "denied", "reason", "detail"], rows);
    Ok(())
}
