//! The `study reject`, `reinstate`, `move` and `split` commands, which change the instances that a
//! study presents.

use pacsvault_cli_args::{InstanceSelection, ReasonCode};
use pacsvault_client::curation::{
    assignment::Assignment,
    patient::{patient_text, series_rows, summary_of, with_patient},
};
use pacsvault_client::identity::{
    Selection,
    rejection::{Reinstatement, Rejection},
    relocation::{self, Plan},
};
use pacsvault_client::jobs::move_step;
use pacsvault_model::{
    ids::Uid,
    wire::v1::{JobKind, RejectionReason},
};
use serde_json::{Value, json};

use crate::{
    commands::shared::{assignment, jobs},
    context::Context,
    failure::Failure,
    output::{Report, count_text, eprint_line, print_records, report_done, report_dry_run},
};

const SERIES_FIELDS: [&str; 9] = [
    "action",
    "study",
    "series",
    "modality",
    "description",
    "instances",
    "patient",
    "name",
    "birth_date",
];

pub async fn reject(
    context: &Context,
    selection: InstanceSelection,
    code: ReasonCode,
    yes: bool,
) -> Result<(), Failure> {
    let client = context.connect()?;
    let rejection = Rejection::plan(client.tenant_archive(), &to_selection(selection)).await?;
    print_records(
        context.out,
        &SERIES_FIELDS,
        series_rows("reject", rejection.series()),
    );
    if !yes {
        return report_dry_run(context.out);
    }
    let reason = match code {
        ReasonCode::Quality => RejectionReason::Quality,
        ReasonCode::PatientSafety => RejectionReason::PatientSafety,
        ReasonCode::IncorrectWorklistEntry => RejectionReason::IncorrectWorklistEntry,
        ReasonCode::RetentionExpired => RejectionReason::RetentionExpired,
    };
    let count = rejection.execute(client.tenant_archive(), reason).await?;
    report_done(
        context.out,
        format!("\nRejected {}.", count_text(count, "instance")),
    )
}

pub async fn reinstate(
    context: &Context,
    selection: InstanceSelection,
    yes: bool,
) -> Result<(), Failure> {
    let client = context.connect()?;
    let reinstatement =
        Reinstatement::plan(client.tenant_archive(), &to_selection(selection)).await?;
    let mut planned = series_rows("reinstate", reinstatement.hidden_series());
    planned.extend(series_rows("reject-copy", reinstatement.copied_series()));
    print_records(context.out, &SERIES_FIELDS, planned);
    if reinstatement.absent_count() > 0 {
        eprint_line(format!(
            "note: this also withdraws the rejection of {} that the cluster does not store",
            count_text(reinstatement.absent_count(), "instance")
        ));
    }
    if !yes {
        return report_dry_run(context.out);
    }
    let count = reinstatement.execute(client.tenant_archive()).await?;
    report_done(
        context.out,
        format!("\nReinstated {}.", count_text(count, "instance")),
    )
}

/// Moves the selected instances to `target`, or to a new study if that is `None`.
pub async fn relocate(
    context: &Context,
    selection: InstanceSelection,
    target: Option<Uid>,
    force: bool,
    yes: bool,
) -> Result<(), Failure> {
    let client = context.connect()?;
    let out = context.out;
    let selection = to_selection(selection);
    let relocation =
        match relocation::plan(client.tenant_archive(), &selection, target.as_ref()).await? {
            Plan::Pending(relocation) => relocation,
            Plan::Complete(study) => {
                out.print(&Moved {
                    study: &study,
                    instance_count: 0,
                });
                return Ok(());
            }
        };
    print_records(
        out,
        &SERIES_FIELDS,
        series_rows("move", &relocation.series()),
    );
    let study = relocation.target_study();
    let patient = summary_of(relocation.target_patient().as_ref());
    if out.json {
        out.print_json(&with_patient(
            json!({"target_study": study.as_str()}),
            &patient,
        ));
    } else {
        let kind = if target.is_some() {
            "study"
        } else {
            "new study"
        };
        let patient = patient_text(&patient);
        out.print_line(format!("\nTarget: {kind} {study} of patient {patient}"));
    }
    if let Some(patient) = relocation.target_patient().filter(|_| target.is_some()) {
        let received = relocation
            .series()
            .into_iter()
            .filter_map(|series| Some(series.patient?.demographics));
        assignment::check(
            &Assignment::new(received, &[patient.demographics]),
            yes,
            force,
        )?;
    }
    if !yes {
        return report_dry_run(out);
    }
    let instance_count = relocation.instances().len();
    let step = move_step(&client, selection.study, &relocation.instances(), target);
    jobs::run(context, &client, JobKind::Move, &[step]).await?;
    out.print(&Moved {
        study,
        instance_count,
    });
    Ok(())
}

fn to_selection(args: InstanceSelection) -> Selection {
    Selection {
        study: args.study,
        series: args.series,
        instances: args.instances,
        patient: args.patient,
    }
}

/// A completed move or split.
struct Moved<'a> {
    study: &'a Uid,
    /// The number of instances that this command has moved.
    instance_count: usize,
}

impl Report for Moved<'_> {
    fn json(&self) -> Value {
        json!({"done": true, "target_study": self.study.as_str(), "instances": self.instance_count})
    }

    fn text(&self) -> String {
        let study = self.study;
        match self.instance_count {
            0 => format!("The instances have already been moved to study {study}."),
            count => format!(
                "\nMoved {} to study {study}.",
                count_text(count, "instance")
            ),
        }
    }
}
