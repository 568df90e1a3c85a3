//! Protobuf conversions for the commands of access control, auditing and retention.

use v1::governance_command::Kind;

use super::{
    InvalidField, Parsed, copy_bytes, identity::check_finding, parse, parse_all, parse_fixed,
    parse_text, required, v1,
};
use crate::{
    catalog::{
        audit::{
            AccessEvent, DETAIL_BYTES_MAX, ENCRYPTED_TERMS_BYTES_MAX, JournalEntry, SearchTerms,
        },
        command::GovernanceCommand,
        expunge::Expunge,
        history::RestorePoint,
        removal::{Removal, RemovalMode},
        retention::Pseudonym,
        tiering::TierTransition,
    },
    config::ConfigChange,
    ids::{Digest, LogIndex, VersionNumber, WallMillis},
    policy::ReadLimit,
};

impl From<&GovernanceCommand> for v1::GovernanceCommand {
    fn from(command: &GovernanceCommand) -> Self {
        let kind = match command.clone() {
            GovernanceCommand::SetPolicy(policy) => Kind::SetPolicy(policy.message().clone()),
            GovernanceCommand::PinRootKey(key) => Kind::PinRootKey(copy_bytes(&key)),
            GovernanceCommand::ResetPolicy(reset) => Kind::ResetPolicy(reset),
            GovernanceCommand::Record(event) => Kind::Record(event.into()),
            GovernanceCommand::MergeJournal(entry) => Kind::MergeJournal(Box::new((*entry).into())),
            GovernanceCommand::Retain {
                scope,
                evaluated_at,
                policy_version,
                retention,
            } => Kind::Retain(v1::Retain {
                scope: scope.to_string(),
                seen: evaluated_at.0,
                policy_version,
                found: Some(retention),
            }),
            GovernanceCommand::Hold(scope, name, reason) => Kind::Hold(v1::Hold {
                scope: scope.to_string(),
                name,
                reason,
            }),
            GovernanceCommand::Release(scope, name) => Kind::Release(v1::Hold {
                scope: scope.to_string(),
                name,
                reason: copy_bytes(&[]),
            }),
            GovernanceCommand::Restore(scope) => Kind::Restore(scope.to_string()),
            GovernanceCommand::Purge(scope) => Kind::Purge(scope.to_string()),
            GovernanceCommand::Revert(key, to) => {
                let to = match to {
                    RestorePoint::Time(time) => v1::revert::To::TimeMillis(time.0),
                    RestorePoint::Version(version) => v1::revert::To::Version(version.0),
                };
                Kind::Revert(v1::Revert {
                    key: Some((&key).into()),
                    to: Some(to),
                })
            }
            GovernanceCommand::ReviewVersion(key, version) => {
                Kind::ReviewVersion(v1::ReviewVersion {
                    key: Some((&key).into()),
                    version: version.0,
                })
            }
            GovernanceCommand::RevertStudy(study, time) => Kind::RevertStudy(v1::RevertStudy {
                scope: study.to_string(),
                time_millis: time.0,
            }),
            GovernanceCommand::Remove(removal) => Kind::Remove(removal.into()),
            GovernanceCommand::StartJob { id, kind, steps } => Kind::StartJob(v1::StartJob {
                id,
                kind: kind.into(),
                steps: steps.iter().map(v1::Command::from).collect(),
            }),
            GovernanceCommand::SetJobState(tenant, id, state) => {
                Kind::SetJobState(v1::SetJobState {
                    tenant: tenant.to_string(),
                    id,
                    state: state.into(),
                })
            }
            GovernanceCommand::AdvanceJob(advance) => Kind::AdvanceJob(advance),
            GovernanceCommand::Task(study, kind) => Kind::Task(v1::JobTask {
                scope: study.to_string(),
                kind: Some(kind),
            }),
            GovernanceCommand::Expunge(expunge) => Kind::Expunge(v1::Expunge {
                key: Some((&expunge.key).into()),
                version: expunge.version.0,
                reason: expunge.reason.to_string(),
            }),
            GovernanceCommand::Tier(study, TierTransition::Freeze) => {
                Kind::Freeze(study.to_string())
            }
            GovernanceCommand::Tier(study, TierTransition::Cool(rule)) => {
                Kind::TierStep(v1::TierStep {
                    scope: study.to_string(),
                    completed: None,
                    generation: 0,
                    rule,
                })
            }
            GovernanceCommand::Tier(study, TierTransition::Complete(generation, bytes)) => {
                Kind::TierStep(v1::TierStep {
                    scope: study.to_string(),
                    completed: Some(bytes),
                    generation,
                    rule: String::new(),
                })
            }
            GovernanceCommand::ChangeConfig(change) => Kind::ChangeConfig(change.0.clone()),
            GovernanceCommand::Host(kind) => Kind::Host(v1::HostCommand {
                kind: Some(kind.clone()),
            }),
            GovernanceCommand::EndSession(digest) => Kind::EndSession(copy_bytes(&digest.0)),
            GovernanceCommand::CreateSignIn(digest) => Kind::CreateSignIn(copy_bytes(&digest.0)),
            GovernanceCommand::RedeemSignIn { secret, session } => {
                Kind::RedeemSignIn(v1::RedeemSignIn {
                    secret: copy_bytes(&secret),
                    session: copy_bytes(&session.0),
                })
            }
            GovernanceCommand::Acknowledge(alarm) => Kind::Acknowledge(alarm),
            GovernanceCommand::ResumeDeletions(tenant) => Kind::Resume(tenant.to_string()),
            GovernanceCommand::BeginMigration { study, acquired_at } => {
                Kind::BeginMigration(v1::BeginMigration {
                    scope: study.to_string(),
                    acquired_millis: acquired_at.map(|time| time.0),
                })
            }
            GovernanceCommand::Emergency(tenant, patient, reason) => {
                Kind::Emergency(v1::GrantEmergency {
                    tenant: tenant.to_string(),
                    patient: copy_bytes(&patient),
                    reason,
                })
            }
            GovernanceCommand::Identity(command) => Kind::Identity(command.into()),
            GovernanceCommand::Share(share) => Kind::Share((&*share).into()),
            GovernanceCommand::RevokeShare(study, id) => Kind::RevokeShare(v1::RevokeShare {
                scope: study.to_string(),
                id,
            }),
            GovernanceCommand::Recover(step) => Kind::Recover(step.into()),
            GovernanceCommand::Report(report) => Kind::Report(report.message().clone()),
            GovernanceCommand::Request(commands) => Kind::Request(v1::Commands {
                commands: commands.iter().map(v1::Command::from).collect(),
            }),
            GovernanceCommand::Approve(digest) => Kind::Approve(copy_bytes(&digest.0)),
            GovernanceCommand::Decide { item, replay } => {
                Kind::Decide(v1::ReviewDecision { item, replay })
            }
            GovernanceCommand::Decline(digest) => Kind::Decline(copy_bytes(&digest.0)),
            GovernanceCommand::Tick(clock, elapsed_ms) => Kind::Tick(v1::Tick {
                clock_millis: clock.0,
                elapsed_ms,
            }),
        };
        Self { kind: Some(kind) }
    }
}

impl TryFrom<v1::GovernanceCommand> for GovernanceCommand {
    type Error = InvalidField;
    fn try_from(message: v1::GovernanceCommand) -> Parsed<Self> {
        let parse_scope = |scope: &String| parse_text("scope", scope);
        Ok(match required("kind", message.kind)? {
            Kind::SetPolicy(policy) => Self::SetPolicy(parse("set_policy", Some(policy))?),
            Kind::PinRootKey(key) => Self::PinRootKey(parse_fixed("pin_root_key", &key)?),
            Kind::ResetPolicy(reset) => Self::ResetPolicy(reset),
            Kind::Record(event) => Self::Record(parse("record", Some(event))?),
            Kind::MergeJournal(entry) => {
                Self::MergeJournal(Box::new(parse("merge_journal", Some(*entry))?))
            }
            Kind::Retain(body) => {
                let retention = required("found", body.found)?;
                retention
                    .patients
                    .iter()
                    .chain(&retention.former)
                    .try_for_each(|patient| {
                        parse_fixed("patients", patient).map(|_: Pseudonym| ())
                    })?;
                retention.conflicts.iter().try_for_each(check_finding)?;
                Self::Retain {
                    scope: parse_scope(&body.scope)?,
                    evaluated_at: LogIndex(body.seen),
                    policy_version: body.policy_version,
                    retention,
                }
            }
            Kind::Hold(body) => Self::Hold(parse_scope(&body.scope)?, body.name, body.reason),
            Kind::Release(body) => Self::Release(parse_scope(&body.scope)?, body.name),
            Kind::Restore(body) => Self::Restore(parse_scope(&body)?),
            Kind::Purge(body) => Self::Purge(parse_scope(&body)?),
            Kind::Revert(body) => {
                let to = match required("to", body.to)? {
                    v1::revert::To::TimeMillis(millis) => RestorePoint::Time(WallMillis(millis)),
                    v1::revert::To::Version(version) => {
                        RestorePoint::Version(VersionNumber(version))
                    }
                };
                Self::Revert(parse("key", body.key)?, to)
            }
            Kind::ReviewVersion(body) => {
                Self::ReviewVersion(parse("key", body.key)?, VersionNumber(body.version))
            }
            Kind::RevertStudy(body) => {
                Self::RevertStudy(parse_scope(&body.scope)?, WallMillis(body.time_millis))
            }
            Kind::Remove(body) => Self::Remove(parse("remove", Some(body))?),
            Kind::StartJob(body) => Self::StartJob {
                kind: body.kind(),
                id: body.id,
                steps: parse_all("steps", body.steps)?,
            },
            Kind::SetJobState(body) => Self::SetJobState(
                parse_text("tenant", &body.tenant)?,
                body.id.clone(),
                body.state(),
            ),
            Kind::AdvanceJob(body) => Self::AdvanceJob(body),
            Kind::Task(body) => Self::Task(parse_scope(&body.scope)?, required("task", body.kind)?),
            Kind::Expunge(body) => Self::Expunge(Expunge {
                key: parse("key", body.key)?,
                version: VersionNumber(body.version),
                reason: parse_text("reason", &body.reason)?,
            }),
            Kind::Freeze(body) => Self::Tier(parse_scope(&body)?, TierTransition::Freeze),
            Kind::TierStep(body) => Self::Tier(
                parse_scope(&body.scope)?,
                match body.completed {
                    Some(bytes) => TierTransition::Complete(body.generation, bytes),
                    None => TierTransition::Cool(body.rule),
                },
            ),
            Kind::ChangeConfig(body) => Self::ChangeConfig(ConfigChange(body)),
            Kind::Host(body) => Self::Host(required("host", body.kind)?),
            Kind::EndSession(body) => Self::EndSession(Digest(parse_fixed("end_session", &body)?)),
            Kind::CreateSignIn(body) => {
                Self::CreateSignIn(Digest(parse_fixed("create_sign_in", &body)?))
            }
            Kind::RedeemSignIn(body) => Self::RedeemSignIn {
                secret: parse_fixed("secret", &body.secret)?,
                session: Digest(parse_fixed("session", &body.session)?),
            },
            Kind::Acknowledge(body) => Self::Acknowledge(body),
            Kind::Resume(body) => Self::ResumeDeletions(parse_text("resume", &body)?),
            Kind::BeginMigration(body) => Self::BeginMigration {
                study: parse_scope(&body.scope)?,
                acquired_at: body.acquired_millis.map(WallMillis),
            },
            Kind::Emergency(body) => Self::Emergency(
                parse_text("tenant", &body.tenant)?,
                parse_fixed("patient", &body.patient)?,
                body.reason,
            ),
            Kind::Identity(body) => Self::Identity(parse("identity", Some(body))?),
            Kind::Share(body) => Self::Share(Box::new(parse("share", Some(body))?)),
            Kind::RevokeShare(body) => Self::RevokeShare(parse_scope(&body.scope)?, body.id),
            Kind::Recover(body) => Self::Recover(parse("recover", Some(body))?),
            Kind::Report(body) => Self::Report(parse("report", Some(body))?),
            Kind::Request(body) => Self::Request(parse_all("commands", body.commands)?),
            Kind::Approve(body) => Self::Approve(Digest(parse_fixed("approve", &body)?)),
            Kind::Decide(v1::ReviewDecision { item, replay }) => Self::Decide { item, replay },
            Kind::Decline(body) => Self::Decline(Digest(parse_fixed("decline", &body)?)),
            Kind::Tick(body) => Self::Tick(WallMillis(body.clock_millis), body.elapsed_ms),
        })
    }
}

impl From<Removal> for v1::RemoveStudy {
    fn from(removal: Removal) -> Self {
        let mut message = Self {
            scope: removal.study.to_string(),
            contents: removal.contents,
            ..Self::default()
        };
        let kind = match removal.mode {
            RemovalMode::Delete => v1::JobKind::Delete,
            RemovalMode::Expire => v1::JobKind::Expire,
            RemovalMode::Expunge(reason) => {
                message.reason = reason.to_string();
                v1::JobKind::Expunge
            }
            RemovalMode::Erase(patient) => {
                message.patient = patient.map(|patient| copy_bytes(&patient));
                v1::JobKind::Erase
            }
        };
        message.set_kind(kind);
        message
    }
}

impl TryFrom<v1::RemoveStudy> for Removal {
    type Error = InvalidField;

    fn try_from(message: v1::RemoveStudy) -> Parsed<Self> {
        let mode = match message.kind() {
            v1::JobKind::Delete => RemovalMode::Delete,
            v1::JobKind::Expire => RemovalMode::Expire,
            v1::JobKind::Expunge => RemovalMode::Expunge(parse_text("reason", &message.reason)?),
            v1::JobKind::Erase => RemovalMode::Erase(
                message
                    .patient
                    .map(|patient| parse_fixed("patient", &patient))
                    .transpose()?,
            ),
            _ => return Err(InvalidField::new("kind", "does not remove a study")),
        };
        Ok(Self {
            study: parse_text("scope", &message.scope)?,
            mode,
            contents: message.contents,
        })
    }
}

impl From<AccessEvent> for v1::AccessEvent {
    fn from(event: AccessEvent) -> Self {
        Self {
            action: event.action,
            scopes: event.scopes.iter().map(ToString::to_string).collect(),
            denied: event.denied,
            purpose: event.purpose,
            recipient: event.recipient,
            detail: event.detail,
            failure_count: event.failure_count,
            warn_patients: event.read_limit.warn_patients,
            max_patients: event.read_limit.max_patients,
            search_terms: event.search_terms.map(|terms| v1::SearchTerms {
                encrypted: terms.encrypted,
                fingerprint: copy_bytes(&terms.fingerprint.0),
            }),
        }
    }
}

impl TryFrom<v1::AccessEvent> for AccessEvent {
    type Error = InvalidField;
    fn try_from(message: v1::AccessEvent) -> Parsed<Self> {
        let too_long =
            |field, limit| InvalidField::new(field, format!("must be at most {limit} bytes long"));
        if message.detail.len() > DETAIL_BYTES_MAX {
            return Err(too_long("detail", DETAIL_BYTES_MAX));
        }
        let parse_terms = |terms: v1::SearchTerms| {
            if terms.encrypted.len() > ENCRYPTED_TERMS_BYTES_MAX {
                return Err(too_long("search_terms", ENCRYPTED_TERMS_BYTES_MAX));
            }
            Ok(SearchTerms {
                fingerprint: Digest(parse_fixed("fingerprint", &terms.fingerprint)?),
                encrypted: terms.encrypted,
            })
        };
        let scopes = message
            .scopes
            .iter()
            .map(|scope| parse_text("scope", scope));
        Ok(Self {
            scopes: scopes.collect::<Parsed<_>>()?,
            action: message.action,
            denied: message.denied,
            purpose: message.purpose,
            recipient: message.recipient,
            detail: message.detail,
            failure_count: message.failure_count,
            read_limit: ReadLimit {
                warn_patients: message.warn_patients,
                max_patients: message.max_patients,
            },
            search_terms: message.search_terms.map(parse_terms).transpose()?,
        })
    }
}

impl From<JournalEntry> for v1::AuditJournalEntry {
    fn from(entry: JournalEntry) -> Self {
        Self {
            segment: entry.segment,
            sequence: entry.sequence,
            previous: copy_bytes(&entry.previous.0),
            time_millis: entry.time.0,
            applied_index: entry.applied.0,
            origin: Some((&entry.origin).into()),
            event: Some(entry.event.into()),
            terms_digest: entry
                .terms_digest
                .map(|digest| copy_bytes(&digest.0))
                .unwrap_or_default(),
        }
    }
}

impl TryFrom<v1::AuditJournalEntry> for JournalEntry {
    type Error = InvalidField;
    fn try_from(message: v1::AuditJournalEntry) -> Parsed<Self> {
        let terms_digest = match message.terms_digest.len() {
            0 => None,
            _ => Some(Digest(parse_fixed("terms_digest", &message.terms_digest)?)),
        };
        Ok(Self {
            segment: message.segment,
            sequence: message.sequence,
            previous: Digest(parse_fixed("previous", &message.previous)?),
            time: WallMillis(message.time_millis),
            applied: LogIndex(message.applied_index),
            origin: parse("origin", message.origin)?,
            event: parse("event", message.event)?,
            terms_digest,
        })
    }
}
