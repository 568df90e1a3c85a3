//! The `patient erase` command.

use pacsvault_cli_args::ErasureWait;
use pacsvault_client::jobs::plan_request;
use pacsvault_model::wire::v1::JobKind;
use pacsvault_ports::peer::ErrorCode;
use serde_json::json;

use crate::commands::shared::study_names::with_study;
use crate::{
    commands::shared::{
        erasure::{erased_studies, report_started, require_complete},
        jobs,
    },
    context::Context,
    failure::Failure,
    output::{print_records, report_done, report_dry_run},
};

/// Erases `patient` or `studies`. Without `yes`, only lists the studies. If the plan omits a study, the
/// command fails after it has erased the others.
pub async fn run(
    context: &Context,
    patient: Option<String>,
    studies: &[String],
    yes: bool,
    wait: &ErasureWait,
) -> Result<(), Failure> {
    let client = context.connect()?;
    let out = context.out;
    let plan = jobs::fetch_plan(&client, plan_request(JobKind::Erase), studies, patient).await?;
    let rows = plan.statuses().map(|(status, item)| {
        let row = json!({
            "study": status.scope,
            "objects": status.objects,
            "trashed": status.trashed,
            "blocked_by": item.blocked_by,
        });
        with_study(row, status, out)
    });
    print_records(
        out,
        &[
            "study",
            "patients",
            "study_date",
            "description",
            "objects",
            "trashed",
            "blocked_by",
        ],
        rows,
    );
    if let Err(failure) = plan.check_unblocked()
        && failure.code == ErrorCode::AmbiguousPatient
    {
        return Err(failure.into());
    }
    if !yes {
        return report_dry_run(out);
    }
    jobs::run(context, &client, JobKind::Erase, &plan.steps).await?;
    let erased = erased_studies(&plan.steps);
    if wait.wait {
        require_complete(context, &client, &erased, wait).await?;
    } else {
        report_started(context, &client, &erased).await?;
    }
    match plan.items.len() - erased.len() {
        0 if erased.is_empty() => report_done(
            out,
            "Erased the merges and updates of the patient, who has no studies.",
        ),
        0 => Ok(()),
        blocked_count => Err(Failure::new(
            ErrorCode::ErasureIncomplete,
            format!(
                "cannot erase {blocked_count} of {} studies; the output lists what blocks each one",
                plan.items.len()
            ),
        )),
    }
}
