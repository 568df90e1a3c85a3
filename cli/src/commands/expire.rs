//! The `retention expire` command, which deletes the studies whose retention period has ended.

use pacsvault_cli_args::retention::ExpireArgs;
use pacsvault_client::Client;
use pacsvault_client::curation::patient::with_patients;
use pacsvault_client::jobs::plan_request;
use pacsvault_model::wire::v1::{self, JobKind};
use serde_json::{Value, json};

use super::shared::jobs;
use crate::{
    context::Context,
    failure::Failure,
    output::{eprint_line, print_records, report_done, report_dry_run, time_text},
};

const PLAN_FIELDS: [&str; 10] = [
    "action",
    "study",
    "patients",
    "study_date",
    "description",
    "stored",
    "rule",
    "expired",
    "objects",
    "kept_because",
];

/// Prints the plan, and executes it if `--yes` was given.
pub async fn run(context: &Context, client: &Client, args: ExpireArgs) -> Result<(), Failure> {
    let out = context.out;
    let request = v1::PlanJobRequest {
        include_imported: args.include_imported,
        ..plan_request(JobKind::Expire)
    };
    let mut plan = jobs::fetch_plan(client, request, &[], None).await?;
    plan.items.sort_by_key(|item| !item.blocked_by.is_empty());
    print_records(
        out,
        &PLAN_FIELDS,
        plan.statuses()
            .map(|(status, item)| with_patients(row(status, item), &status.patients, out.json)),
    );
    if plan.check_unblocked().is_err() {
        eprint_line(
            "note: the studies marked \"keep\" are not deleted, because their retention dates may \
             be wrong; see \"Delete expired studies\" in docs/pacs/retention.md",
        );
    }
    if plan.steps.is_empty() {
        return report_done(out, "\nThere are no studies to delete.");
    }
    if !args.yes {
        return report_dry_run(out);
    }
    jobs::run(context, client, JobKind::Expire, &plan.steps).await?;
    report_done(
        out,
        "\nDeleted the studies marked \"delete\". Run `pacsvault retention trash list` to see how long they \
         remain restorable.",
    )
}

fn row(status: &v1::RetentionStatus, item: &v1::PlanItem) -> Value {
    let assessment = item.expiry.clone().unwrap_or_default();
    let last_date = assessment.last_date.as_ref();
    json!({
        "action": if item.blocked_by.is_empty() { "delete" } else { "keep" },
        "study": status.scope,
        "study_date": day_text(assessment.study_date_millis),
        "description": status.description,
        "stored": day_text(assessment.stored_millis),
        "rule": last_date.map(|date| &date.rule),
        "expired": last_date.filter(|date| !date.if_latest).map(|date| day_text(date.until_millis)),
        "objects": status.objects,
        "kept_because": item.blocked_by,
    })
}

fn day_text(millis: u64) -> String {
    time_text(millis).chars().take("YYYY-MM-DD".len()).collect()
}
