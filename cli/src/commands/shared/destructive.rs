//! Builds and executes destructive catalog commands.
//!
//! **Invariants.** A command that requires two-person approval creates an approval request and fails with
//! `PV-APPROVAL-REQUIRED`.

use pacsvault_client::Client;
use pacsvault_model::{
    catalog::Command,
    ids::{ObjectKey, VersionNumber},
    wire::{parse, v1},
};
use pacsvault_ports::peer::ErrorCode;
use pacsvault_transport::fault::invalid;
use serde_json::{Value, json};

use super::retention_status::{about, standings};
use crate::{context::Context, failure::Failure, output::Report};

/// Carries out destructive commands, or leaves them for a second person.
pub async fn destroy(context: &Context, client: &Client, commands: &[Command]) -> Result<(), Failure> {
    match client.governance().execute(commands).await {
        Err(fault) if fault.code == ErrorCode::ApprovalRequired => {
            let digests =
                Vec::from_iter(client.governance().request_approval(commands).await?.iter().map(ToString::to_string));
            for digest in &digests {
                context.out.print(&ApprovalRequested { digest });
            }
            Err(Failure::from(fault).hint(format!(
                "within 24 hours, a second authorized user must run `pacsvault approval approve {}`",
                digests.join("`, then `pacsvault approval approve ")
            )))
        }
        result => Ok(result?),
    }
}

/// Asks for a second person's approval to delete one version of each key, or all that there are now.
pub async fn request_deletion(
    context: &Context,
    client: &Client,
    keys: &[ObjectKey],
    version: Option<VersionNumber>,
) -> Result<(), Failure> {
    destroy(context, client, &deleting(client, keys, version).await?).await
}

/// Commands that delete one version of each key, or all that there are now.
pub async fn deleting(
    client: &Client,
    keys: &[ObjectKey],
    version: Option<VersionNumber>,
) -> Result<Vec<Command>, Failure> {
    let mut commands = Vec::new();
    for key in keys {
        let found = client.lookup(key, version).await?;
        let all = if version.is_some() { vec![found] } else { client.versions_of(&found).await? };
        commands.extend(all.into_iter().map(|one| Command::Delete { key: one.commit.key, version: Some(one.version) }));
    }
    Ok(commands)
}

/// Commands that delete all that a study has now.
pub async fn deletions(client: &Client, study: &str) -> Result<Vec<Command>, Failure> {
    let found = standings(client, v1::ExplainRetentionRequest { versions: true, ..about(&study) }).await?;
    let one = |it: v1::Delete| {
        Ok(Command::Delete {
            key: parse("key", it.key).map_err(|why| invalid(&why))?,
            version: it.version.map(VersionNumber),
        })
    };
    found.into_iter().flat_map(|standing| standing.versions).map(one).collect()
}

struct ApprovalRequested<'a> {
    digest: &'a str,
}

impl Report for ApprovalRequested<'_> {
    fn json(&self) -> Value {
        json!({"request": self.digest})
    }

    fn text(&self) -> String {
        format!("Created approval request {}", self.digest)
    }
}
