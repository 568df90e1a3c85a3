//! The `patient erase` command.
//!
//! An erasure consists of many catalog commands, and the studies can change while they run. For
//! example, a modality can still be sending instances. The command therefore plans and executes the
//! erasure again until nothing remains.
//!
//! # Invariants
//!
//! - Nothing is erased while the patient ID may belong to several people.
//! - The merges and updates of a patient are erased last, so a repeated command still finds the
//!   studies of merged patients.

use std::{collections::BTreeSet, time::Duration};

use pacsvault_cli_args::ErasureWait;
use pacsvault_client::Client;
use pacsvault_dicom::Demographics;
use pacsvault_model::{
    catalog::{
        Command,
        command::GovernanceCommand,
        identity::{IdentityChange, IdentityCommand},
    },
    ids::ObjectScope,
    wire::{parse_fixed, v1},
};
use pacsvault_ports::peer::ErrorCode;
use pacsvault_runtime::wall_now;
use pacsvault_transport::status::invalid_argument;
use serde_json::json;

use super::lookup::describe_survivor;
use crate::{
    commands::shared::{
        destructive::{execute_or_request_approval, study_delete_commands},
        erasure::{report_started, require_complete},
        patient::with_patients,
        retention_status::{fetch_patient_statuses, fetch_statuses, retention_request},
    },
    context::Context,
    failure::Failure,
    output::{print_records, report_done, report_dry_run},
    resolve::object::parse_scope,
};

/// The number of times that an erasure is planned and executed before its error is reported.
const ATTEMPTS_MAX: u32 = 10;
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The errors that a concurrent write to one of the studies can cause.
const CONCURRENT_WRITE_ERRORS: [ErrorCode; 5] = [
    ErrorCode::Conflict,
    ErrorCode::NotFound,
    ErrorCode::Rejected,
    ErrorCode::Unavailable,
    ErrorCode::UnderRetention,
];

/// The data to erase.
pub enum Target {
    /// The label or the ID of a patient.
    Patient(String),
    Studies(Vec<String>),
}

struct Plan {
    /// The surviving patient, if the studies were selected by patient.
    patient: Option<v1::PatientDescription>,
    /// The studies. One that has a `retention_reason` is not erased.
    statuses: Vec<v1::RetentionStatus>,
}

/// Erases `target`. Without `yes`, only lists its studies.
///
/// A study is skipped if a retention rule or legal hold protects it, or if it was selected by
/// patient and may contain data of another person. The command then fails after it has erased the
/// other studies.
pub async fn run(
    context: &Context,
    target: Target,
    yes: bool,
    wait: &ErasureWait,
) -> Result<(), Failure> {
    let client = context.connect()?;
    let mut plan = Plan::fetch_settled(&client, &target).await?;
    plan.print(context);
    plan.check_unambiguous()?;
    if !yes {
        return report_dry_run(context.out);
    }
    // The exact label selects the same patient again, even if another issuer has appeared since.
    let target = match &plan.patient {
        Some(patient) => Target::Patient(patient.patient.clone()),
        None => target,
    };
    let mut erased = BTreeSet::new();
    for attempt in 1.. {
        for status in &plan.statuses {
            let study = parse_scope(&client, &status.scope)?;
            if status.retention_reason.is_empty() {
                erased.insert(study);
            } else {
                erased.remove(&study);
            }
        }
        let commands = plan.commands(&client).await?;
        match execute_or_request_approval(context, &client, &commands).await {
            Err(failure)
                if attempt < ATTEMPTS_MAX && CONCURRENT_WRITE_ERRORS.contains(&failure.code) => {}
            result => {
                result?;
                break;
            }
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
        let new_plan = match Plan::fetch_settled(&client, &target).await {
            // Nothing remains of the patient.
            Err(failure) if failure.code == ErrorCode::NotFound => break,
            result => result?,
        };
        if !new_plan.is_part_of(&plan) {
            new_plan.print(context);
        }
        new_plan.check_unambiguous()?;
        plan = new_plan;
    }
    let erased: Vec<ObjectScope> = erased.into_iter().collect();
    if wait.wait {
        require_complete(context, &client, &erased, wait).await?;
    } else {
        report_started(context, &client, &erased).await?;
    }
    match plan.blocked_count() {
        0 if erased.is_empty() => report_done(
            context.out,
            "Erased the merges and updates of the patient, who has no studies.",
        ),
        0 => Ok(()),
        blocked_count => Err(Failure::new(
            ErrorCode::ErasureIncomplete,
            format!(
                "cannot erase {blocked_count} of {} studies; the output lists what blocks each one",
                blocked_count + erased.len()
            ),
        )),
    }
}

/// Rejects a bucket, so that a dry run does not offer an erasure that the catalog would reject.
fn require_study(scope: &ObjectScope) -> Result<(), Failure> {
    match scope.bucket() {
        None => Ok(()),
        Some(bucket) => Err(Failure::usage(format!(
            "cannot erase bucket {bucket}: only studies can be erased"
        ))
        .with_hint("delete the objects with an S3 client, and then run `pacsvault trash empty`")),
    }
}

impl Plan {
    /// Plans the erasure. A study that has just received data is protected until the retention
    /// rules have been evaluated for it, so this function waits briefly for such studies.
    async fn fetch_settled(client: &Client, target: &Target) -> Result<Self, Failure> {
        let awaits_evaluation = |status: &v1::RetentionStatus| {
            let now = wall_now();
            !status.retention_reason.is_empty()
                && status.holds.is_empty()
                && status.dates.iter().all(|date| date.until_millis < now.0)
        };
        let mut plan = Self::fetch(client, target).await?;
        for _ in 1..ATTEMPTS_MAX {
            if !plan.statuses.iter().any(awaits_evaluation) {
                break;
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
            plan = Self::fetch(client, target).await?;
        }
        if plan.patient.is_some() {
            block_other_people(&mut plan.statuses);
        }
        Ok(plan)
    }

    async fn fetch(client: &Client, target: &Target) -> Result<Self, Failure> {
        let mut statuses = Vec::new();
        let patient = match target {
            Target::Patient(label) => {
                statuses = fetch_patient_statuses(client, label.clone()).await?;
                Some(describe_survivor(client, label).await?)
            }
            Target::Studies(studies) => {
                for study in studies {
                    let scope = parse_scope(client, study)?;
                    require_study(&scope)?;
                    let request = v1::ExplainRetentionRequest {
                        describe_patients: true,
                        ..retention_request(&scope)
                    };
                    statuses.extend(fetch_statuses(client, request).await?);
                }
                None
            }
        };
        Ok(Self { patient, statuses })
    }

    fn print(&self, context: &Context) {
        let to_row = |status: &v1::RetentionStatus| {
            let row = json!({
                "study": status.scope,
                "objects": status.objects,
                "trashed": status.trashed,
                "blocked_by": status.retention_reason,
            });
            with_patients(row, &status.patients, context.out.json)
        };
        print_records(
            context.out,
            &["study", "patients", "objects", "trashed", "blocked_by"],
            self.statuses.iter().map(to_row),
        );
    }

    /// Returns whether `other` has all studies of this plan, with the same blockers.
    fn is_part_of(&self, other: &Self) -> bool {
        self.statuses.iter().all(|status| {
            other.statuses.iter().any(|other| {
                other.scope == status.scope && other.retention_reason == status.retention_reason
            })
        })
    }

    fn check_unambiguous(&self) -> Result<(), Failure> {
        let conflicts = self.patient.iter().flat_map(|patient| &patient.conflicts);
        let Some(conflict) = conflicts.min() else {
            return Ok(());
        };
        let message = "cannot erase the patient: studies with the same patient ID have different \
                       names, birth dates or sexes, so they may belong to several people";
        Err(Failure::new(ErrorCode::AmbiguousPatient, message).with_hint(format!(
            "review the conflict with `pacsvault conflict show {conflict}`, or select individual \
             studies with --study UID"
        )))
    }

    fn blocked_count(&self) -> usize {
        let statuses = self.statuses.iter();
        statuses
            .filter(|status| !status.retention_reason.is_empty())
            .count()
    }

    async fn commands(&self, client: &Client) -> Result<Vec<Command>, Failure> {
        let mut commands = Vec::new();
        for status in &self.statuses {
            if status.retention_reason.is_empty() {
                commands.extend(study_delete_commands(client, &status.scope).await?);
                commands.push(GovernanceCommand::Erase(parse_scope(client, &status.scope)?).into());
            }
        }
        if let Some(patient) = self.patient.as_ref().filter(|_| self.blocked_count() == 0) {
            let pseudonym = parse_fixed("pseudonym", &patient.pseudonym)
                .map_err(|reason| invalid_argument(&reason))?;
            let forget = IdentityCommand {
                tenant: client.config().tenant.clone(),
                kind: IdentityChange::ForgetPatient(pseudonym),
            };
            commands.push(GovernanceCommand::Identity(forget).into());
        }
        Ok(commands)
    }
}

/// Blocks the studies of a patient that may contain data of another person.
///
/// The review queue ignores deleted and rejected instances, so the absence of a conflict does not
/// show that they belong to the same person. A study is therefore also blocked if the other studies
/// clearly name someone else.
fn block_other_people(statuses: &mut [v1::RetentionStatus]) {
    let summaries = statuses.iter().flat_map(|status| &status.patients);
    let people = BTreeSet::from_iter(
        summaries.map(|summary| (summary.patient.clone(), Demographics::from(summary))),
    );
    for status in statuses {
        let names_other_person = status.patients.iter().any(|summary| {
            let own = Demographics::from(summary);
            people
                .iter()
                .any(|(label, other)| *label == summary.patient && own.is_other_person(other))
        });
        let reason = if status.multiple_patients {
            "the study also contains data of another patient; preserve that patient's images with \
             `pacsvault study split` (after accepting them, if they are pending versions), \
             then erase the rest with `pacsvault patient erase --study UID`"
        } else if names_other_person && status.retention_reason.is_empty() {
            "another study with this patient ID has a different name and birth date; use \
             `pacsvault patient erase --study UID` for the studies of the right person"
        } else {
            continue;
        };
        reason.clone_into(&mut status.retention_reason);
    }
}
