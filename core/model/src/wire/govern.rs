//! Commands of access, audit and retention.

use v1::governance_command::Kind;

use super::{Invalid, Parsed, fixed, parse, parse_all, raw, required, text, v1};
use crate::{
    catalog::{audit::Accessed, command::Govern, history::Point, retention::Pseudonym, tiering::Step},
    ids::{Digest, LogIndex, VersionNumber, WallMillis},
};

impl From<&Govern> for v1::GovernanceCommand {
    fn from(govern: &Govern) -> Self {
        let kind = match govern.clone() {
            Govern::SetPolicy(policy) => Kind::SetPolicy(policy.message().clone()),
            Govern::Record(Accessed { action, extents, refused, purpose, recipient }) => {
                let extents = extents.iter().map(ToString::to_string).collect();
                Kind::Record(v1::AccessEvent { action, scopes: extents, denied: refused, purpose, recipient })
            }
            Govern::Retain { extent, seen, policy_version, found } => {
                Kind::Retain(v1::Retain { scope: extent.to_string(), seen: seen.0, policy_version, found: Some(found) })
            }
            Govern::Hold(extent, name, reason) => Kind::Hold(v1::Hold { scope: extent.to_string(), name, reason }),
            Govern::Release(extent, name) => {
                Kind::Release(v1::Hold { scope: extent.to_string(), name, reason: raw(&[]) })
            }
            Govern::Restore(extent) => Kind::Restore(extent.to_string()),
            Govern::Purge(extent) => Kind::Purge(extent.to_string()),
            Govern::Revert(key, to) => {
                let to = match to {
                    Point::Time(time) => v1::revert::To::TimeMillis(time.0),
                    Point::Version(version) => v1::revert::To::Version(version.0),
                };
                Kind::Revert(v1::Revert { key: Some((&key).into()), to: Some(to) })
            }
            Govern::Erase(extent) => Kind::Erase(extent.to_string()),
            Govern::Tier(study, Step::Freeze) => Kind::Freeze(study.to_string()),
            Govern::Tier(study, Step::Recall) => Kind::Recall(study.to_string()),
            Govern::Tier(study, Step::Cool) => {
                Kind::TierStep(v1::TierStep { scope: study.to_string(), completed: None, generation: 0 })
            }
            Govern::Tier(study, Step::Arrive(turn, bytes)) => {
                Kind::TierStep(v1::TierStep { scope: study.to_string(), completed: Some(bytes), generation: turn })
            }
            Govern::Resume(tenant) => Kind::Resume(tenant.to_string()),
            Govern::Emergency(tenant, patient, reason) => {
                Kind::Emergency(v1::GrantEmergency { tenant: tenant.to_string(), patient: raw(&patient), reason })
            }
            Govern::Share(share) => Kind::Share((&*share).into()),
            Govern::Unshare(study, id) => Kind::RevokeShare(v1::RevokeShare { scope: study.to_string(), id }),
            Govern::Recover(step) => Kind::Recover(step.into()),
            Govern::Report(report) => Kind::Report(report.message().clone()),
            Govern::Request(all) => {
                Kind::Request(v1::Commands { commands: all.iter().map(v1::Command::from).collect() })
            }
            Govern::Approve(digest) => Kind::Approve(raw(&digest.0)),
            Govern::Decline(digest) => Kind::Decline(raw(&digest.0)),
            Govern::Tick(clock, elapsed_ms) => Kind::Tick(v1::Tick { clock_millis: clock.0, elapsed_ms }),
        };
        Self { kind: Some(kind) }
    }
}

impl TryFrom<v1::GovernanceCommand> for Govern {
    type Error = Invalid;
    fn try_from(message: v1::GovernanceCommand) -> Parsed<Self> {
        let extent = |extent: &String| text("scope", extent);
        Ok(match required("kind", message.kind)? {
            Kind::SetPolicy(policy) => Self::SetPolicy(parse("set_policy", Some(policy))?),
            Kind::Record(v1::AccessEvent { action, scopes: extents, denied: refused, purpose, recipient }) => {
                let extents = extents.iter().map(extent).collect::<Parsed<_>>()?;
                Self::Record(Accessed { action, extents, refused, purpose, recipient })
            }
            Kind::Retain(it) => {
                let found = required("found", it.found)?;
                found
                    .patients
                    .iter()
                    .chain(&found.former)
                    .try_for_each(|patient| fixed("patients", patient).map(|_: Pseudonym| ()))?;
                Self::Retain {
                    extent: extent(&it.scope)?,
                    seen: LogIndex(it.seen),
                    policy_version: it.policy_version,
                    found,
                }
            }
            Kind::Hold(it) => Self::Hold(extent(&it.scope)?, it.name, it.reason),
            Kind::Release(it) => Self::Release(extent(&it.scope)?, it.name),
            Kind::Restore(it) => Self::Restore(extent(&it)?),
            Kind::Purge(it) => Self::Purge(extent(&it)?),
            Kind::Revert(it) => {
                let to = match required("to", it.to)? {
                    v1::revert::To::TimeMillis(millis) => Point::Time(WallMillis(millis)),
                    v1::revert::To::Version(version) => Point::Version(VersionNumber(version)),
                };
                Self::Revert(parse("key", it.key)?, to)
            }
            Kind::Erase(it) => Self::Erase(extent(&it)?),
            Kind::Freeze(it) => Self::Tier(extent(&it)?, Step::Freeze),
            Kind::Recall(it) => Self::Tier(extent(&it)?, Step::Recall),
            Kind::TierStep(it) => Self::Tier(
                extent(&it.scope)?,
                it.completed.map_or(Step::Cool, |bytes| Step::Arrive(it.generation, bytes)),
            ),
            Kind::Resume(it) => Self::Resume(text("resume", &it)?),
            Kind::Emergency(it) => {
                Self::Emergency(text("tenant", &it.tenant)?, fixed("patient", &it.patient)?, it.reason)
            }
            Kind::Share(it) => Self::Share(Box::new(parse("share", Some(it))?)),
            Kind::RevokeShare(it) => Self::Unshare(extent(&it.scope)?, it.id),
            Kind::Recover(it) => Self::Recover(parse("recover", Some(it))?),
            Kind::Report(it) => Self::Report(parse("report", Some(it))?),
            Kind::Request(it) => Self::Request(parse_all("commands", it.commands)?),
            Kind::Approve(it) => Self::Approve(Digest(fixed("approve", &it)?)),
            Kind::Decline(it) => Self::Decline(Digest(fixed("decline", &it)?)),
            Kind::Tick(it) => Self::Tick(WallMillis(it.clock_millis), it.elapsed_ms),
        })
    }
}
