//! Builds and executes destructive catalog commands.
//!
//! # Invariants
//!
//! If a catalog command requires two-person approval, this module creates an approval request for
//! it and fails with `PV-APPROVAL-REQUIRED`.

use pacsvault_client::Client;
use pacsvault_model::{
    catalog::Command,
    ids::{ObjectKey, VersionNumber},
};
use pacsvault_ports::peer::ErrorCode;
use serde_json::{Value, json};

use crate::{context::Context, failure::Failure, output::Report};

/// Executes `commands`. If they require two-person approval, creates approval requests, prints
/// their digests and fails.
pub async fn execute_or_request_approval(
    context: &Context,
    client: &Client,
    commands: &[Command],
) -> Result<(), Failure> {
    match client.governance().execute(commands).await {
        Err(error) if error.code == ErrorCode::ApprovalRequired => {
            let digests = Vec::from_iter(
                client
                    .governance()
                    .request_approval(commands)
                    .await?
                    .iter()
                    .map(ToString::to_string),
            );
            for digest in &digests {
                context.out.print(&ApprovalRequested { digest });
            }
            Err(Failure::from(error).with_hint(format!(
                "within 24 hours, a second authorized user must run `pacsvault access approval approve \
                 {}`",
                digests.join("`, then `pacsvault access approval approve ")
            )))
        }
        result => Ok(result?),
    }
}

/// Deletes the given version of each key, or all existing versions if `version` is `None`. If the
/// deletion requires two-person approval, requests the approval and fails instead.
pub async fn request_deletion(
    context: &Context,
    client: &Client,
    keys: &[ObjectKey],
    version: Option<VersionNumber>,
) -> Result<(), Failure> {
    let mut commands = Vec::new();
    for key in keys {
        let committed = client.lookup(key, version).await?;
        let versions = if version.is_some() {
            vec![committed]
        } else {
            client.versions_of(&committed).await?
        };
        commands.extend(versions.into_iter().map(|committed| Command::Delete {
            key: committed.commit.key,
            version: Some(committed.version),
        }));
    }
    execute_or_request_approval(context, client, &commands).await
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
