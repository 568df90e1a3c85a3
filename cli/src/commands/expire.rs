//! The `retention expire` command, which deletes the studies whose retention period has ended.

use pacsvault_cli_args::retention::ExpireArgs;
use pacsvault_client::Client;
use pacsvault_model::{
    catalog::approval,
    wire::v1::{self, ExpiryDoubt},
};
use serde_json::{Value, json};

use super::shared::{
    destructive::{execute_or_request_approval, study_delete_commands},
    patient::with_patients,
    retention_status::retention_request,
};
use crate::{
    context::Context,
    failure::Failure,
    output::{eprint_line, print_records, report_done, report_dry_run, time_text},
};

const PLAN_FIELDS: [&str; 9] = [
    "action",
    "study",
    "patients",
    "study_date",
    "stored",
    "rule",
    "expired",
    "objects",
    "kept_because",
];

/// A study whose retention dates have passed.
struct Candidate {
    status: v1::RetentionStatus,
    assessment: v1::ExpiryAssessment,
    /// The reasons to keep the study. It is deleted only if there are none.
    doubts: Vec<ExpiryDoubt>,
}

impl Candidate {
    fn row(&self, as_json: bool) -> Value {
        let last_date = self.assessment.last_date.as_ref();
        let row = json!({
            "action": if self.doubts.is_empty() { "delete" } else { "keep" },
            "study": self.status.scope,
            "study_date": day_text(self.assessment.study_date_millis),
            "stored": day_text(self.assessment.stored_millis),
            "rule": last_date.map(|date| &date.rule),
            "expired": last_date.filter(|date| !date.if_latest).map(|date| day_text(date.until_millis)),
            "objects": self.status.objects,
            "kept_because": Vec::from_iter(self.doubts.iter().copied().map(doubt_text)),
        });
        with_patients(row, &self.status.patients, as_json)
    }
}

/// Prints the plan, and executes it if `--yes` was given.
pub async fn run(context: &Context, client: &Client, args: ExpireArgs) -> Result<(), Failure> {
    let (expired, kept): (Vec<_>, Vec<_>) = find_candidates(client, &args)
        .await?
        .into_iter()
        .partition(|candidate| candidate.doubts.is_empty());
    let rows = expired.iter().chain(&kept);
    print_records(
        context.out,
        &PLAN_FIELDS,
        rows.map(|candidate| candidate.row(context.out.json)),
    );
    if !kept.is_empty() {
        eprint_line(
            "note: the studies marked \"keep\" are not deleted, because their retention dates may \
             be wrong; see \"Delete expired studies\" in docs/pacs/retention.md",
        );
    }
    if expired.is_empty() {
        return report_done(context.out, "\nThere are no studies to delete.");
    }
    if !args.yes {
        return report_dry_run(context.out);
    }
    let mut commands = Vec::new();
    let bar = context.out.count_bar(expired.len() as u64);
    for candidate in bar.wrap_iter(expired.iter()) {
        commands.extend(study_delete_commands(client, &candidate.status.scope).await?);
        if commands.len() >= approval::COMMANDS_MAX / 2 {
            execute_or_request_approval(context, client, &std::mem::take(&mut commands)).await?;
        }
    }
    execute_or_request_approval(context, client, &commands).await?;
    report_done(
        context.out,
        "\nDeleted the studies marked \"delete\". Run `pacsvault trash list` to see how long they \
         remain restorable.",
    )
}

async fn find_candidates(client: &Client, args: &ExpireArgs) -> Result<Vec<Candidate>, Failure> {
    let mut candidates = Vec::new();
    let collect = |mut status: v1::RetentionStatus| {
        let Some(assessment) = status.expiry.take() else {
            return;
        };
        // A doubt that this version does not know also keeps the study.
        let doubts = assessment
            .doubts
            .iter()
            .map(|doubt| ExpiryDoubt::try_from(*doubt).unwrap_or_default())
            .filter(|doubt| !(args.include_imported && *doubt == ExpiryDoubt::StoredLate))
            .collect();
        candidates.push(Candidate {
            status,
            assessment,
            doubts,
        });
    };
    let request = v1::ExplainRetentionRequest {
        describe_patients: true,
        assess_expiry: true,
        ..retention_request(&client.config().tenant)
    };
    client
        .governance()
        .explain_retention(request, collect)
        .await?;
    Ok(candidates)
}

fn day_text(millis: u64) -> String {
    time_text(millis).chars().take("YYYY-MM-DD".len()).collect()
}

fn doubt_text(doubt: ExpiryDoubt) -> &'static str {
    match doubt {
        ExpiryDoubt::Unspecified => "unknown reason",
        ExpiryDoubt::NoPeriod => "no rule with --years matches",
        ExpiryDoubt::StoredLate => "stored long after its study date",
        ExpiryDoubt::DatedBeforeBirth => "study date precedes birth date",
        ExpiryDoubt::PlaceholderBirthDate => "birth date may be a placeholder",
        ExpiryDoubt::IdentityConflict => "open identity conflict",
    }
}
