//! The `study restore` and `object restore` commands, which perform point-in-time recovery.

use pacsvault_cli_args::Restore;
use pacsvault_client::jobs::{Plan, plan_request};
use pacsvault_model::{
    catalog::{command::GovernanceCommand, history::RestorePoint},
    ids::{ObjectKey, VersionNumber},
    wire::v1::{self, JobKind},
};
use pacsvault_ports::peer::{Class, ErrorCode};
use serde_json::{Value, json};

use crate::commands::shared::study_names::print_study_records;
use crate::{
    commands::shared::jobs,
    context::Context,
    failure::Failure,
    output::{
        Output, Report, count_text, eprint_line, report_done, report_dry_run, size_text, time_text,
    },
    resolve::object::parse_key,
};

/// The maximum number of studies and buckets that a plan lists in the text format.
const MAX_PLAN_ROWS: usize = 40;

pub async fn run(context: &Context, args: Restore) -> Result<(), Failure> {
    let Some(time) = args.as_of else {
        return restore_version(
            context,
            &args,
            VersionNumber(args.version_number.unwrap_or(0)),
        )
        .await;
    };
    let client = context.connect()?;
    let out = context.out;
    let request = v1::PlanJobRequest {
        as_of_millis: Some(time.0),
        delete_newer: args.delete_newer,
        undo_identity: args.undo_identity,
        ..plan_request(JobKind::Restore)
    };
    let mut plan = jobs::fetch_plan(&client, request, &args.names, args.patient.clone()).await?;
    if plan.items.is_empty() && args.patient.is_some() {
        return Err(Failure::new(
            ErrorCode::NotFound,
            "no study found for this patient",
        ));
    }
    plan.items.retain(|item| item.changes.is_some());
    let timestamp = time_text(time.0);
    if plan.items.is_empty() {
        return report_done(
            out,
            format!("Nothing to restore: there are no changes since {timestamp}."),
        );
    }
    print_plan(out, &client, &plan).await;
    let total = |count: fn(v1::ContentChanges) -> u64| {
        plan.items
            .iter()
            .filter_map(|item| item.changes)
            .map(count)
            .sum::<u64>()
    };
    let restored = count_text(
        total(|changes| changes.deleted + changes.replaced),
        "object",
    );
    let newer = total(|changes| changes.newer);
    let purged = total(|changes| changes.purged);
    let has_identity_changes = plan
        .items
        .iter()
        .any(|item| !item.identity_changes.is_empty());
    if !out.json {
        out.print_line(format!(
            "\nRestore plan: return {restored} ({}) to the state at {timestamp}. Only metadata \
             changes; no data is copied.",
            size_text(total(|changes| changes.size_bytes))
        ));
        if newer > 0 {
            let effect = if args.delete_newer {
                "will be deleted"
            } else {
                "will be kept unless you add --delete-newer"
            };
            out.print_line(format!(
                "{} stored after that time {effect}.",
                count_text(newer, "object")
            ));
        }
        if has_identity_changes {
            let effect = if args.undo_identity {
                "will be undone"
            } else {
                "will be kept unless you add --undo-identity"
            };
            out.print_line(format!("Corrections, merges and updates {effect}."));
        }
    }
    if purged > 0 {
        eprint_line("warning: the purged objects can be recovered only from a backup");
    }
    if !args.yes {
        return report_dry_run(out);
    }
    jobs::run(context, &client, JobKind::Restore, &plan.steps).await?;
    if purged > 0 {
        let message = format!("restored {restored}, but others have been purged from the trash");
        return Err(Failure::new(ErrorCode::NotFound, message)
            .with_hint("to recover them, see `pacsvault backup recover --help`"));
    }
    report_done(
        out,
        if plan.steps.is_empty() {
            "Nothing was changed."
        } else {
            "Completed the restore."
        },
    )
}

/// Makes version `number` of one object its current version.
async fn restore_version(
    context: &Context,
    args: &Restore,
    number: VersionNumber,
) -> Result<(), Failure> {
    let client = context.connect()?;
    let [name] = &args.names[..] else {
        return Err(Failure::usage(
            "--version requires the key of a single object",
        ));
    };
    let key = parse_key(name, &client.config().tenant)?;
    let (catalog_key, description) = match client.lookup(&key, Some(number)).await {
        Ok(version) => (
            version.commit.key,
            format!(
                "version {number} of {key} (stored at {})",
                time_text(version.time.0)
            ),
        ),
        // The version may be in the trash. This fallback excludes documents, because the catalog
        // key of a document is known only from its record.
        Err(error) if error.class == Class::NotFound && key.document().is_none() => (
            key.clone(),
            format!("version {number} of {key} (from the trash)"),
        ),
        Err(error) => return Err(error.into()),
    };
    if !args.yes {
        context.out.print(&VersionRestorePlan {
            key: &key,
            number,
            description: &description,
        });
        return report_dry_run(context.out);
    }
    client
        .governance()
        .execute(&[GovernanceCommand::Revert(catalog_key, RestorePoint::Version(number)).into()])
        .await?;
    report_done(
        context.out,
        format!("Restored {description} as the current version."),
    )
}

async fn print_plan(out: Output, client: &pacsvault_client::Client, plan: &Plan) {
    let row_count = if out.json { usize::MAX } else { MAX_PLAN_ROWS };
    let rows = plan.statuses().take(row_count).map(|(status, item)| {
        let changes = item.changes.unwrap_or_default();
        json!({
            "scope": status.scope,
            "deleted": changes.deleted,
            "replaced": changes.replaced,
            "newer": changes.newer,
            "purged": changes.purged,
            "size_bytes": changes.size_bytes,
            "size": size_text(changes.size_bytes),
            "identity_changes": item.identity_changes,
        })
    });
    print_study_records(
        out,
        client,
        &[
            "scope",
            "deleted",
            "replaced",
            "newer",
            "purged",
            "size",
            "identity_changes",
        ],
        rows,
    )
    .await;
    if row_count < plan.items.len() {
        out.print_line(format!(
            "... and {} more; use --json to list all of them",
            plan.items.len() - row_count
        ));
    }
}

struct VersionRestorePlan<'a> {
    key: &'a ObjectKey,
    number: VersionNumber,
    /// Names the version and states when it was stored, or that it is in the trash.
    description: &'a str,
}

impl Report for VersionRestorePlan<'_> {
    fn json(&self) -> Value {
        json!({"key": self.key.to_string(), "version": self.number.0})
    }

    fn text(&self) -> String {
        format!(
            "Restore plan: make {} the current version.",
            self.description
        )
    }
}
