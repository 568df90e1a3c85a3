//! Protobuf conversions for the commands and records of patient identity.

use v1::{RejectionReason, identity_command::Kind, identity_record};

use super::{
    InvalidField, Parsed, copy_bytes, parse_fixed, parse_optional_text, parse_text, required, v1,
};
use crate::{
    catalog::{
        identity::{
            ConflictId, IdentityChange, IdentityCommand, IdentityRecord, InstanceRejection,
            PATIENT_DETAILS_BYTES_MAX, PatientChange, REJECTED_INSTANCES_MAX,
        },
        retention::Pseudonym,
    },
    ids::{StudyLabel, Uid},
    policy::check_label,
};

impl From<IdentityCommand> for v1::IdentityCommand {
    fn from(command: IdentityCommand) -> Self {
        let kind = match command.kind {
            IdentityChange::Reject(rejection) => Kind::Reject(v1::RejectInstances {
                study: rejection.study.to_string(),
                reason: rejection.reason.into(),
                note: rejection
                    .note
                    .map(|note| note.to_string())
                    .unwrap_or_default(),
                instances: rejection.instances.iter().map(Uid::to_string).collect(),
            }),
            IdentityChange::ChangePatients { changes, reason } => {
                Kind::ChangePatients(v1::ChangePatients {
                    changes: changes.into_iter().map(encode_change).collect(),
                    reason,
                })
            }
            IdentityChange::HoldPatient {
                patient,
                name,
                reason,
            } => Kind::HoldPatient(v1::HoldPatient {
                patient: copy_bytes(&patient),
                name,
                reason,
            }),
            IdentityChange::ForgetPatient(patient) => Kind::ForgetPatient(copy_bytes(&patient)),
            IdentityChange::AcceptConflict(id) => Kind::AcceptConflict(copy_bytes(&id.0)),
        };
        Self {
            tenant: command.tenant.to_string(),
            kind: Some(kind),
        }
    }
}

impl TryFrom<v1::IdentityCommand> for IdentityCommand {
    type Error = InvalidField;
    fn try_from(message: v1::IdentityCommand) -> Parsed<Self> {
        let kind = match required("kind", message.kind)? {
            Kind::Reject(body) => IdentityChange::Reject(parse_rejection(&body)?),
            Kind::ChangePatients(body) => {
                if !(1..=2).contains(&body.changes.len()) {
                    return Err(InvalidField::new("changes", "must have one or two entries"));
                }
                let changes = body.changes.into_iter().map(parse_change);
                IdentityChange::ChangePatients {
                    changes: changes.collect::<Parsed<_>>()?,
                    reason: body.reason,
                }
            }
            Kind::HoldPatient(body) => {
                check_label("name", &body.name)?;
                IdentityChange::HoldPatient {
                    patient: parse_fixed("patient", &body.patient)?,
                    name: body.name,
                    reason: body.reason,
                }
            }
            Kind::ForgetPatient(body) => {
                IdentityChange::ForgetPatient(parse_fixed("forget_patient", &body)?)
            }
            Kind::AcceptConflict(body) => {
                IdentityChange::AcceptConflict(ConflictId(parse_fixed("accept_conflict", &body)?))
            }
        };
        Ok(Self {
            tenant: parse_text("tenant", &message.tenant)?,
            kind,
        })
    }
}

impl From<IdentityRecord> for v1::IdentityRecord {
    fn from(record: IdentityRecord) -> Self {
        use identity_record::Kind;

        let kind = match record {
            IdentityRecord::Patient(patient, record) => Kind::Patient(identity_record::Patient {
                pseudonym: copy_bytes(&patient),
                record: Some(record),
            }),
            IdentityRecord::Hold(hold) => Kind::Hold(hold),
            IdentityRecord::Rejection {
                study,
                instance,
                record,
            } => Kind::Rejection(identity_record::Rejection {
                study: study.to_string(),
                instance: instance.to_string(),
                record: Some(record),
            }),
            IdentityRecord::AcceptedConflict(id) => Kind::AcceptedConflict(copy_bytes(&id.0)),
            IdentityRecord::Labels(study, record) => Kind::Labels(identity_record::Labels {
                study: study.to_string(),
                record: Some(record),
            }),
        };
        Self { kind: Some(kind) }
    }
}

impl TryFrom<v1::IdentityRecord> for IdentityRecord {
    type Error = InvalidField;
    fn try_from(message: v1::IdentityRecord) -> Parsed<Self> {
        use identity_record::Kind;

        Ok(match required("kind", message.kind)? {
            Kind::Patient(body) => {
                let record = required("record", body.record)?;
                for state in &record.states {
                    parse_merge_target(state)?;
                }
                Self::Patient(parse_fixed("pseudonym", &body.pseudonym)?, record)
            }
            Kind::Hold(hold) => {
                check_label("name", &hold.name)?;
                let _: Pseudonym = parse_fixed("patient", &hold.patient)?;
                Self::Hold(hold)
            }
            Kind::Rejection(body) => Self::Rejection {
                study: parse_text("study", &body.study)?,
                instance: parse_text("instance", &body.instance)?,
                record: required("record", body.record)?,
            },
            Kind::Labels(body) => {
                let record = required("record", body.record)?;
                for label in &record.labels {
                    parse_text::<StudyLabel>("labels", label)?;
                }
                Self::Labels(parse_text("study", &body.study)?, record)
            }
            Kind::AcceptedConflict(id) => {
                Self::AcceptedConflict(ConflictId(parse_fixed("accepted_conflict", &id)?))
            }
        })
    }
}

/// Checks the fields of a finding from which the catalog builds keys.
pub(super) fn check_finding(finding: &v1::ConflictFinding) -> Parsed<()> {
    parse_fixed("conflicts", &finding.id).map(ConflictId)?;
    let _: Option<Uid> = parse_optional_text("related_study", &finding.related_study)?;
    Ok(())
}

fn parse_rejection(message: &v1::RejectInstances) -> Parsed<InstanceRejection> {
    let reason = message.reason();
    if matches!(reason, RejectionReason::Unspecified | RejectionReason::Note) {
        return Err(InvalidField::new(
            "reason",
            "must be the document title of a rejection note",
        ));
    }
    if !(1..=REJECTED_INSTANCES_MAX).contains(&message.instances.len()) {
        return Err(InvalidField::new(
            "instances",
            format!("must contain 1 to {REJECTED_INSTANCES_MAX} SOP Instance UIDs"),
        ));
    }
    let instances = message
        .instances
        .iter()
        .map(|instance| parse_text("instances", instance));
    Ok(InstanceRejection {
        study: parse_text("study", &message.study)?,
        reason,
        note: parse_optional_text("note", &message.note)?,
        instances: instances.collect::<Parsed<_>>()?,
    })
}

fn encode_change(change: PatientChange) -> v1::PatientChange {
    let merged_into = change.merged_into.map(|target| copy_bytes(&target));
    v1::PatientChange {
        patient: copy_bytes(&change.patient),
        revision: change.revision,
        state: Some(v1::PatientState {
            merged_into: merged_into.unwrap_or_default(),
            details: change.details,
            person: change
                .person
                .map(|person| copy_bytes(&person))
                .unwrap_or_default(),
            is_passive: change.is_passive,
            ..v1::PatientState::default()
        }),
    }
}

fn parse_change(message: v1::PatientChange) -> Parsed<PatientChange> {
    let state = required("state", message.state)?;
    if state.details.len() > PATIENT_DETAILS_BYTES_MAX {
        return Err(InvalidField::new(
            "details",
            format!("must be at most {PATIENT_DETAILS_BYTES_MAX} bytes long"),
        ));
    }
    Ok(PatientChange {
        patient: parse_fixed("patient", &message.patient)?,
        revision: message.revision,
        merged_into: parse_merge_target(&state)?,
        person: Pseudonym::try_from(&state.person[..]).ok(),
        is_passive: state.is_passive,
        details: state.details,
    })
}

fn parse_merge_target(state: &v1::PatientState) -> Parsed<Option<Pseudonym>> {
    (!state.merged_into.is_empty())
        .then(|| parse_fixed("merged_into", &state.merged_into))
        .transpose()
}
