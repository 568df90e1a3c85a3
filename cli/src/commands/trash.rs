//! The `trash` commands, which list, restore and purge deleted data.

use pacsvault_cli_args::retention::{ScopeSelection, Trash};
use pacsvault_client::Client;
use pacsvault_model::{
    catalog::{Command, command::GovernanceCommand, trash::VERSIONS_PER_COMMAND_MAX},
    ids::ObjectScope,
    wire::v1,
};
use serde_json::{Value, json};

use super::{
    policy,
    shared::{
        destructive::execute_or_request_approval,
        retention_status::{fetch_selected_statuses, fetch_statuses, retention_request},
    },
};
use crate::{
    context::Context,
    failure::Failure,
    output::{
        Report, count_text, eprint_line, print_records, report_done, report_dry_run, seconds_text,
        size_text, time_text,
    },
    resolve::object::parse_scope,
};

/// Prints and returns the selected studies and buckets that have versions in the trash. Without a
/// selection, the listing covers the entire tenant.
async fn list_trashed(
    context: &Context,
    client: &Client,
    selection: Option<ScopeSelection>,
) -> Result<Vec<v1::RetentionStatus>, Failure> {
    let mut statuses = match selection.filter(|selection| !selection.all) {
        Some(selection) => fetch_selected_statuses(client, selection).await?,
        None => {
            fetch_statuses(
                client,
                v1::ExplainRetentionRequest {
                    trashed: true,
                    ..retention_request(&client.config().tenant)
                },
            )
            .await?
        }
    };
    statuses.retain(|status| status.trashed > 0);
    let row = |status: &v1::RetentionStatus| {
        json!({
            "scope": status.scope,
            "versions": status.trashed,
            "purge_at": time_text(status.purge_millis),
            "blocked_by": status.retention_reason,
        })
    };
    print_records(
        context.out,
        &["scope", "versions", "purge_at", "blocked_by"],
        statuses.iter().map(row),
    );
    Ok(statuses)
}

/// Builds enough commands to cover every trashed version in `statuses`. One command processes a
/// limited number of versions, so it is repeated for a large scope.
fn batch_commands(
    client: &Client,
    statuses: &[v1::RetentionStatus],
    command: fn(ObjectScope) -> GovernanceCommand,
) -> Result<Vec<Command>, Failure> {
    let batches = statuses.iter().flat_map(|status| {
        (0..status.trashed)
            .step_by(VERSIONS_PER_COMMAND_MAX)
            .map(move |_| status)
    });
    batches
        .map(|status| Ok(command(parse_scope(client, &status.scope)?).into()))
        .collect()
}

pub async fn run(context: &Context, command: Trash) -> Result<(), Failure> {
    let client = context.connect()?;
    let out = context.out;
    let version_count_text = |statuses: &[v1::RetentionStatus]| {
        count_text(
            statuses.iter().map(|status| status.trashed).sum::<u64>(),
            "version",
        )
    };
    match command {
        Trash::List => {
            list_trashed(context, &client, None).await?;
            let overview = client.governance().overview().await?;
            out.print(&TrashUsage {
                size_bytes: overview.trash_bytes,
                max_bytes: overview.max_trash_bytes,
                retention_s: overview.trash_retention_s,
            });
            Ok(())
        }
        Trash::Configure {
            window,
            max_size: size,
            yes,
        } => {
            let old = policy::fetch_full_policy(&client).await?;
            let mut new = old.clone();
            let tenant_policy = policy::tenant_entry(&mut new, client.config().tenant.as_str());
            tenant_policy.trash_retention_s = window
                .map(|window| u32::try_from(window.as_secs()).unwrap_or(u32::MAX))
                .or(tenant_policy.trash_retention_s);
            tenant_policy.max_trash_bytes = size.or(tenant_policy.max_trash_bytes);
            policy::update(context, &client, &old, new, yes).await
        }
        Trash::Restore { selection, yes } => {
            let statuses = list_trashed(context, &client, Some(selection)).await?;
            if !yes {
                return report_dry_run(out);
            }
            let commands = batch_commands(&client, &statuses, GovernanceCommand::Restore)?;
            // Commands are executed one at a time, so that other writes can be committed between
            // them.
            for batch in out
                .count_bar(commands.len() as u64)
                .wrap_iter(commands.chunks(1))
            {
                client.governance().execute(batch).await?;
            }
            report_done(
                out,
                format!("\nRestored {}.", version_count_text(&statuses)),
            )
        }
        Trash::Empty { selection, yes } => {
            let is_entire_tenant = selection.all;
            let mut statuses = list_trashed(context, &client, Some(selection)).await?;
            if !yes {
                return report_dry_run(out);
            }
            // With `--all`, studies and buckets that are protected from deletion are skipped. An
            // explicitly selected study or bucket is always submitted, and the catalog decides
            // whether it can be purged.
            statuses.retain(|status| status.retention_reason.is_empty() || !is_entire_tenant);
            execute_or_request_approval(
                context,
                &client,
                &batch_commands(&client, &statuses, GovernanceCommand::Purge)?,
            )
            .await?;
            let is_partly_purged_study =
                |status: &v1::RetentionStatus| status.objects > 0 && !status.scope.contains('@');
            if !out.json && statuses.iter().any(is_partly_purged_study) {
                eprint_line(
                    "note: the bytes of a packed instance remain until its pack is rewritten; to \
                     rewrite it now, run `pacsvault pack run`",
                );
            }
            report_done(
                out,
                format!("\nPermanently deleted {}.", version_count_text(&statuses)),
            )
        }
        Trash::Resume => {
            let state = if client.governance().overview().await?.deletions_suspended {
                "are allowed again."
            } else {
                "were not suspended. Use --tenant to select a different tenant."
            };
            client
                .governance()
                .execute(&[
                    GovernanceCommand::ResumeDeletions(client.config().tenant.clone()).into(),
                ])
                .await?;
            report_done(
                out,
                format!("Deletions in tenant {} {state}", client.config().tenant),
            )
        }
    }
}

/// The size and the settings of a tenant's trash.
struct TrashUsage {
    size_bytes: u64,
    /// The size limit, or 0 if there is none.
    max_bytes: u64,
    retention_s: u64,
}

impl Report for TrashUsage {
    fn json(&self) -> Value {
        json!({"summary": {"bytes": self.size_bytes, "max_bytes": self.max_bytes, "retention_s": self.retention_s}})
    }

    fn text(&self) -> String {
        let limit = if self.max_bytes == 0 {
            "no size limit".to_owned()
        } else {
            format!("limit {}", size_text(self.max_bytes))
        };
        format!(
            "\nThe trash contains {} ({limit}). Deleted data remains restorable for {}.",
            size_text(self.size_bytes),
            seconds_text(self.retention_s)
        )
    }
}
