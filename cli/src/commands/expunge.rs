//! The `retention expunge` and `repair declare-lost` commands, which request the removal of
//! protected data.

use pacsvault_client::Client;
use pacsvault_model::{
    catalog::{
        Command,
        command::GovernanceCommand,
        expunge::{Expunge, ExpungeReason},
    },
    ids::VersionNumber,
    wire::{parse, v1},
};
use pacsvault_ports::peer::{ErrorCode, ListScope};
use serde_json::json;

use super::shared::destructive::{
    execute_or_request_approval, object_delete_commands, study_delete_commands,
};
use crate::{
    context::Context,
    failure::Failure,
    output::{print_records, report_dry_run},
    resolve::object::{Selection, parse_selection},
};

/// Lists the versions that `names` select. With `yes`, also requests approval to expunge them.
pub async fn run(
    context: &Context,
    client: &Client,
    names: &[String],
    reason: ExpungeReason,
    yes: bool,
) -> Result<(), Failure> {
    let mut expunges = Vec::new();
    for name in names {
        for deletion in deletions_of(client, name).await? {
            if let Command::Delete {
                key,
                version: Some(version),
            } = deletion
            {
                expunges.push(Expunge {
                    key,
                    version,
                    reason,
                });
            }
        }
    }
    request(context, client, expunges, yes).await
}

/// Lists the lost versions of the tenant. With `yes`, also requests approval to remove them.
pub async fn declare_lost(context: &Context, client: &Client, yes: bool) -> Result<(), Failure> {
    let tenant = &client.config().tenant;
    let listing = v1::ListLostVersionsRequest {
        tenant: tenant.to_string(),
    };
    let mut expunges = Vec::new();
    for lost in client.call(listing).await?.versions {
        expunges.push(Expunge {
            version: VersionNumber(lost.version()),
            key: parse("key", lost.key)
                .map_err(|invalid| Failure::new(ErrorCode::Internal, invalid.to_string()))?,
            reason: ExpungeReason::Lost,
        });
    }
    if expunges.is_empty() {
        let message = format!("tenant {tenant} has no data that is known to be lost");
        return Err(Failure::new(ErrorCode::NotFound, message).with_hint(
            "data on a node that is down counts as lost only after you fence its volumes; see \
             docs/runbooks/data-unreadable.md",
        ));
    }
    request(context, client, expunges, yes).await
}

async fn request(
    context: &Context,
    client: &Client,
    expunges: Vec<Expunge>,
    yes: bool,
) -> Result<(), Failure> {
    let row =
        |expunge: &Expunge| json!({"key": expunge.key.to_string(), "version": expunge.version.0});
    print_records(context.out, &["key", "version"], expunges.iter().map(row));
    if !yes {
        return report_dry_run(context.out);
    }
    let commands: Vec<Command> = expunges
        .into_iter()
        .map(|expunge| GovernanceCommand::Expunge(expunge).into())
        .collect();
    execute_or_request_approval(context, client, &commands).await
}

/// Returns one deletion for each version of the study or object that `name` identifies.
async fn deletions_of(client: &Client, name: &str) -> Result<Vec<Command>, Failure> {
    let tenant = &client.config().tenant;
    let deletions = match parse_selection(name, tenant)? {
        Selection::Object(key) => object_delete_commands(client, &[key], None).await?,
        Selection::Collection(ListScope::Study(study)) => {
            study_delete_commands(client, &format!("{tenant}/{study}")).await?
        }
        Selection::Collection(_) => {
            return Err(Failure::usage(format!(
                "cannot expunge {name}: retention rules do not apply to buckets"
            ))
            .with_hint("delete objects in a bucket with `pacsvault object delete`"));
        }
    };
    if deletions.is_empty() {
        return Err(Failure::new(
            ErrorCode::NotFound,
            format!("cannot expunge {name}: the study has no objects"),
        )
        .with_hint("if the study is in the trash, first run `pacsvault trash restore`"));
    }
    Ok(deletions)
}
