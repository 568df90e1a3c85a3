//! The `trash` commands, which list, restore and purge deleted data.

use pacsvault_cli_args::retention::{ScopeSelection, Trash};
use pacsvault_client::Client;
use pacsvault_client::jobs::plan_request;
use pacsvault_model::{
    catalog::command::GovernanceCommand,
    wire::v1::{self, JobKind},
};
use serde_json::{Value, json};

use super::{
    policy,
    shared::{
        jobs,
        retention_status::{fetch_statuses, retention_request},
    },
};
use crate::commands::shared::study_names::with_study;
use crate::{
    context::Context,
    failure::Failure,
    output::{
        Report, count_text, eprint_line, print_records, report_done, report_dry_run, seconds_text,
        size_text, time_text,
    },
};

fn print_statuses<'a>(
    context: &Context,
    statuses: impl IntoIterator<Item = &'a v1::RetentionStatus>,
) {
    let row = |status: &v1::RetentionStatus| {
        let row = json!({
            "scope": status.scope,
            "versions": status.trashed,
            "purge_at": time_text(status.purge_millis),
            "blocked_by": status.retention_reason,
        });
        with_study(row, status, context.out)
    };
    print_records(
        context.out,
        &[
            "scope",
            "patients",
            "study_date",
            "description",
            "versions",
            "purge_at",
            "blocked_by",
        ],
        statuses.into_iter().map(row),
    );
}

/// Restores or purges the selected trash. With `--all`, protected studies and buckets are skipped.
async fn run_job(
    context: &Context,
    client: &Client,
    kind: JobKind,
    selection: ScopeSelection,
    yes: bool,
) -> Result<(), Failure> {
    let out = context.out;
    let mut plan = jobs::fetch_plan(
        client,
        plan_request(kind),
        &selection.names,
        selection.patient,
    )
    .await?;
    print_statuses(context, plan.statuses().map(|(status, _)| status));
    if !yes {
        return report_dry_run(out);
    }
    if !selection.all {
        plan.check_unblocked()?;
    }
    jobs::run(context, client, kind, &plan.steps).await?;
    plan.items.retain(|item| item.blocked_by.is_empty());
    let count = count_text(
        plan.statuses()
            .map(|(status, _)| status.trashed)
            .sum::<u64>(),
        "version",
    );
    if kind == JobKind::Restore {
        return report_done(out, format!("\nRestored {count}."));
    }
    if !out.json
        && plan
            .statuses()
            .any(|(status, _)| status.objects > 0 && !status.scope.contains('@'))
    {
        eprint_line(
            "note: the bytes of a packed instance remain until its pack is rewritten; to rewrite \
             it now, run `pacsvault storage pack run`",
        );
    }
    report_done(out, format!("\nPermanently deleted {count}."))
}

pub async fn run(context: &Context, command: Trash) -> Result<(), Failure> {
    let client = context.connect()?;
    let out = context.out;
    match command {
        Trash::List => {
            let request = v1::ExplainRetentionRequest {
                trashed: true,
                describe_patients: true,
                ..retention_request(&client.config().tenant)
            };
            print_statuses(context, &fetch_statuses(&client, request).await?);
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
            run_job(context, &client, JobKind::Restore, selection, yes).await
        }
        Trash::Empty { selection, yes } => {
            run_job(context, &client, JobKind::Purge, selection, yes).await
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
