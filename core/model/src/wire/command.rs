//! Commands and what they answer.

use bytes::Bytes;
use v1::command::Kind;

use super::{
    Invalid, Parsed, fixed,
    layout::{node_state, version, volume_state},
    parse, parse_all, raw, required, small, text, v1, volume_bytes, volume_ids,
};
use crate::{
    catalog::{
        Lease,
        buckets::{Change, Put},
        command::{Command, DrainTarget, JoinNode, Outcome, Rejection, Relocate, Replace, Rewrap, SharedName, Wrapped},
        query::{Outdated, OutdatedPage},
        staged::{Settle, Stage, Verdict},
    },
    ids::{
        ClusterId, Digest, Incarnation, LogIndex, NodeId, ShardIndex, StripeIndex, VersionNumber, VolumeId, WallMillis,
        WriteId,
    },
    layout::Roles,
};

impl From<&Command> for v1::Command {
    fn from(command: &Command) -> Self {
        let kind = match command {
            Command::InitCluster { cluster, profiles, default_profile } => Kind::InitCluster(v1::InitCluster {
                cluster: raw(&cluster.0),
                profiles: profiles.iter().map(v1::Profile::from).collect(),
                default_profile: default_profile.to_string(),
            }),
            Command::JoinNode(join) => Kind::JoinNode(join.into()),
            Command::SetNodeState { node, state } => {
                Kind::SetNodeState(v1::SetNodeState { node: node.0, state: v1::NodeState::from(*state).into() })
            }
            Command::AddVolume { node, volume, capacity_bytes } => {
                Kind::AddVolume(v1::AddVolume { node: node.0, volume: raw(&volume.0), capacity_bytes: *capacity_bytes })
            }
            Command::SetVolumeState { volume, state } => Kind::SetVolumeState(v1::SetVolumeState {
                volume: raw(&volume.0),
                state: v1::VolumeState::from(*state).into(),
            }),
            Command::SetProfile { profile, make_default } => {
                Kind::SetProfile(v1::SetProfile { profile: Some(profile.into()), make_default: *make_default })
            }
            Command::Commit(seal) => Kind::Commit((&**seal).into()),
            Command::Delete { key, version } => {
                Kind::Delete(v1::Delete { key: Some(key.into()), version: version.map(|version| version.0) })
            }
            Command::CompareDigest { index, digest } => {
                Kind::CompareDigest(v1::CompareDigest { index: index.0, digest: raw(&digest.0) })
            }
            Command::Activate { version } => Kind::Activate(*version),
            Command::Relocate(relocate) => Kind::Relocate(relocate.into()),
            Command::ReportDamage { volume, shards } => Kind::ReportCorruption(v1::ReportCorruption {
                volume: raw(&volume.0),
                shards: shards.iter().map(v1::ShardName::from).collect(),
            }),
            Command::Quarantine { instance, stripe, reason } => Kind::Quarantine(v1::Quarantine {
                write_id: raw(&instance.0),
                stripe: stripe.0,
                reason: reason.clone(),
            }),
            Command::RetryQuarantined => Kind::RetryQuarantined(true),
            Command::Replace(replace) => Kind::Replace(v1::Replace {
                commit: Some((&replace.seal).into()),
                version: replace.version.0,
                replaces: raw(&replace.replaces.0),
            }),
            Command::SetStudyProfile { tenant, study, profile } => Kind::SetStudyProfile(v1::SetStudyProfile {
                tenant: tenant.to_string(),
                study: study.to_string(),
                profile: profile.as_ref().map(ToString::to_string).unwrap_or_default(),
            }),
            Command::SetDrain { target, draining } => {
                Kind::SetDrain(v1::SetDrain { target: Some((*target).into()), draining: *draining })
            }
            Command::UnfenceVolume { volume } => Kind::UnfenceVolume(raw(&volume.0)),
            Command::GrantLease { node, began, lasts_ms } => Kind::GrantLease(v1::GrantLease {
                node: node.0,
                process_start_millis: began.0,
                duration_millis: *lasts_ms,
            }),
            Command::EndLease(lease) => Kind::EndLease((*lease).into()),
            Command::Rewrap(rewrap) => Kind::Rewrap(rewrap.into()),
            Command::Stage(stage) => {
                Kind::Stage(v1::Stage { commit: Some((&stage.seal).into()), epochs: stage.epochs.clone() })
            }
            Command::Settle(settle) => Kind::Settle(settle.into()),
            Command::Govern(govern) => Kind::Governance((&**govern).into()),
            Command::Put(put) => {
                Kind::Put(v1::Put { commit: Some((&put.seal).into()), options: Some(put.options.clone()) })
            }
            Command::Bucket(change) => {
                Kind::Bucket(v1::BucketChange { scope: change.extent.to_string(), kind: Some(change.kind.clone()) })
            }
        };
        Self { kind: Some(kind) }
    }
}

impl TryFrom<v1::Command> for Command {
    type Error = Invalid;
    fn try_from(message: v1::Command) -> Parsed<Self> {
        let kind = message.kind.ok_or_else(|| Invalid::new("", "must be a command that this version supports"))?;
        Ok(match kind {
            Kind::InitCluster(init) => Self::InitCluster {
                cluster: ClusterId(fixed("init_cluster.cluster", &init.cluster)?),
                profiles: parse_all("init_cluster.profiles", init.profiles)?,
                default_profile: text("init_cluster.default_profile", &init.default_profile)?,
            },
            Kind::JoinNode(join) => Self::JoinNode(parse("join_node", Some(join))?),
            Kind::SetNodeState(set) => {
                Self::SetNodeState { node: NodeId(set.node), state: node_state("set_node_state.state", set.state)? }
            }
            Kind::AddVolume(add) => Self::AddVolume {
                node: NodeId(add.node),
                volume: VolumeId(fixed("add_volume.volume", &add.volume)?),
                capacity_bytes: add.capacity_bytes,
            },
            Kind::SetVolumeState(set) => Self::SetVolumeState {
                volume: VolumeId(fixed("set_volume_state.volume", &set.volume)?),
                state: volume_state("set_volume_state.state", set.state)?,
            },
            Kind::SetProfile(set) => {
                Self::SetProfile { profile: parse("set_profile.profile", set.profile)?, make_default: set.make_default }
            }
            Kind::Commit(seal) => Self::Commit(Box::new(parse("commit", Some(seal))?)),
            Kind::Delete(delete) => Self::Delete {
                key: parse("delete.key", delete.key)?,
                version: version(delete.version).map_err(|error| error.within("delete"))?,
            },
            Kind::CompareDigest(compare) => Self::CompareDigest {
                index: LogIndex(compare.index),
                digest: Digest(fixed("compare_digest.digest", &compare.digest)?),
            },
            Kind::Activate(version) => Self::Activate { version },
            Kind::Relocate(relocate) => Self::Relocate(parse("relocate", Some(relocate))?),
            Kind::ReportCorruption(damage) => Self::ReportDamage {
                volume: VolumeId(fixed("report_corruption.volume", &damage.volume)?),
                shards: parse_all("report_corruption.shards", damage.shards)?,
            },
            Kind::Quarantine(it) => Self::Quarantine {
                instance: WriteId(fixed("quarantine.write_id", &it.write_id)?),
                stripe: StripeIndex(it.stripe),
                reason: it.reason,
            },
            Kind::RetryQuarantined(true) => Self::RetryQuarantined,
            Kind::RetryQuarantined(false) => return Err(Invalid::new("retry_quarantined", "must be true when set")),
            Kind::Replace(replace) => Self::Replace(Box::new(Replace {
                seal: parse("replace.commit", replace.commit)?,
                version: VersionNumber(replace.version),
                replaces: WriteId(fixed("replace.replaces", &replace.replaces)?),
            })),
            Kind::SetStudyProfile(set) => Self::SetStudyProfile {
                tenant: text("set_study_profile.tenant", &set.tenant)?,
                study: text("set_study_profile.study", &set.study)?,
                profile: super::optional_text("set_study_profile.profile", &set.profile)?,
            },
            Kind::SetDrain(set) => {
                Self::SetDrain { target: parse("set_drain.target", set.target)?, draining: set.draining }
            }
            Kind::UnfenceVolume(volume) => Self::UnfenceVolume { volume: VolumeId(fixed("unfence_volume", &volume)?) },
            Kind::GrantLease(grant) => Self::GrantLease {
                node: NodeId(grant.node),
                began: WallMillis(grant.process_start_millis),
                lasts_ms: grant.duration_millis,
            },
            Kind::EndLease(lease) => Self::EndLease(lease.into()),
            Kind::Rewrap(rewrap) => Self::Rewrap(parse("rewrap", Some(rewrap))?),
            Kind::Stage(stage) => {
                Self::Stage(Box::new(Stage { seal: parse("stage.commit", stage.commit)?, epochs: stage.epochs }))
            }
            Kind::Settle(settle) => Self::Settle(parse("settle", Some(settle))?),
            Kind::Governance(govern) => Self::Govern(Box::new(parse("governance", Some(govern))?)),
            Kind::Put(put) => Self::Put(Box::new(Put {
                seal: parse("commit", put.commit)?,
                options: required("options", put.options)?,
            })),
            Kind::Bucket(it) => {
                Self::Bucket(Box::new(Change { extent: text("scope", &it.scope)?, kind: required("kind", it.kind)? }))
            }
        })
    }
}

impl From<&Settle> for v1::Settle {
    fn from(settle: &Settle) -> Self {
        let confirm = match settle.verdict {
            Verdict::Confirm { persisted, unheard } => Some(v1::Confirmation { persisted, unreachable: unheard }),
            Verdict::Abort => None,
        };
        Self { key: Some((&settle.key).into()), write_id: raw(&settle.instance.0), confirm }
    }
}

impl TryFrom<v1::Settle> for Settle {
    type Error = Invalid;
    fn try_from(message: v1::Settle) -> Parsed<Self> {
        let confirm = |v1::Confirmation { persisted, unreachable: unheard }| Verdict::Confirm { persisted, unheard };
        Ok(Self {
            key: parse("key", message.key)?,
            instance: WriteId(fixed("write_id", &message.write_id)?),
            verdict: message.confirm.map_or(Verdict::Abort, confirm),
        })
    }
}

impl From<&JoinNode> for v1::JoinNode {
    fn from(join: &JoinNode) -> Self {
        let offered = |(volume, capacity_bytes): &(VolumeId, u64)| v1::OfferedVolume {
            volume: raw(&volume.0),
            capacity_bytes: *capacity_bytes,
        };
        Self {
            name: join.name.to_string(),
            incarnation: raw(&join.incarnation.0),
            site: join.site.to_string(),
            address: join.address.clone(),
            storage: join.roles.storage,
            voter: join.roles.voter,
            volumes: join.volumes.iter().map(offered).collect(),
            format_version: join.version,
        }
    }
}

impl TryFrom<v1::JoinNode> for JoinNode {
    type Error = Invalid;
    fn try_from(message: v1::JoinNode) -> Parsed<Self> {
        let volumes = message.volumes.iter();
        let volumes = volumes.map(|one| Ok((VolumeId(fixed("volumes.volume", &one.volume)?), one.capacity_bytes)));
        Ok(Self {
            name: text("name", &message.name)?,
            incarnation: Incarnation(fixed("incarnation", &message.incarnation)?),
            site: text("site", &message.site)?,
            address: message.address,
            roles: Roles { storage: message.storage, voter: message.voter },
            volumes: volumes.collect::<Parsed<_>>()?,
            version: message.format_version,
        })
    }
}

/// Shards and where they go.
pub(super) fn moves_messages(moves: &[(ShardIndex, VolumeId)]) -> Vec<v1::ShardMove> {
    moves.iter().map(|(shard, volume)| v1::ShardMove { shard: shard.0.into(), volume: raw(&volume.0) }).collect()
}

/// Shards and where they go.
pub(super) fn moves(messages: &[v1::ShardMove]) -> Parsed<Vec<(ShardIndex, VolumeId)>> {
    let one = |message: &v1::ShardMove| {
        Ok((ShardIndex(small("moves.shard", message.shard)?), VolumeId(fixed("moves.volume", &message.volume)?)))
    };
    messages.iter().map(one).collect()
}

impl From<&Relocate> for v1::Relocate {
    fn from(relocate: &Relocate) -> Self {
        Self {
            write_id: raw(&relocate.instance.0),
            stripe: relocate.stripe.0,
            expected: volume_bytes(&relocate.expected),
            persisted: relocate.persisted,
            moves: moves_messages(&relocate.moves),
            not_after_millis: relocate.not_after.0,
        }
    }
}

impl TryFrom<v1::Relocate> for Relocate {
    type Error = Invalid;
    fn try_from(message: v1::Relocate) -> Parsed<Self> {
        Ok(Self {
            instance: WriteId(fixed("write_id", &message.write_id)?),
            stripe: StripeIndex(message.stripe),
            expected: volume_ids("expected", &message.expected)?,
            persisted: message.persisted,
            moves: moves(&message.moves)?,
            not_after: WallMillis(message.not_after_millis),
        })
    }
}

impl From<&Rewrap> for v1::Rewrap {
    fn from(rewrap: &Rewrap) -> Self {
        let what = match &rewrap.what {
            Wrapped::Key(instance) => v1::rewrap::Kind::WriteId(raw(&instance.0)),
            Wrapped::Shared(name) => v1::rewrap::Kind::Shared(v1::SharedName {
                tenant: name.tenant.to_string(),
                study: name.study.to_string(),
                id: raw(&name.id),
            }),
        };
        Self { kind: Some(what), before: rewrap.before.clone(), after: rewrap.after.clone() }
    }
}

impl TryFrom<v1::Rewrap> for Rewrap {
    type Error = Invalid;
    fn try_from(message: v1::Rewrap) -> Parsed<Self> {
        let what = match required("kind", message.kind)? {
            v1::rewrap::Kind::WriteId(instance) => Wrapped::Key(WriteId(fixed("write_id", &instance)?)),
            v1::rewrap::Kind::Shared(name) => Wrapped::Shared(SharedName {
                tenant: text("shared.tenant", &name.tenant)?,
                study: text("shared.study", &name.study)?,
                id: fixed("shared.id", &name.id)?,
            }),
        };
        Ok(Self { what, before: message.before, after: message.after })
    }
}

impl From<&Outdated> for v1::Outdated {
    fn from(outdated: &Outdated) -> Self {
        let Outdated { what, content, encrypted } = outdated;
        let present = Rewrap { what: what.clone(), before: encrypted.clone(), after: Bytes::new() };
        let (key, attempt) = content.as_ref().map(|(key, attempt)| (key.into(), raw(&attempt.0))).unzip();
        Self { present: Some((&present).into()), key, write_id: attempt.unwrap_or_default() }
    }
}

impl TryFrom<v1::Outdated> for Outdated {
    type Error = Invalid;
    fn try_from(message: v1::Outdated) -> Parsed<Self> {
        let Rewrap { what, before, .. } = parse("present", message.present)?;
        let key = message.key.map(|key| parse("key", Some(key))).transpose()?;
        let attempt = |key| Ok((key, WriteId(fixed("write_id", &message.write_id)?)));
        Ok(Self { what, content: key.map(attempt).transpose()?, encrypted: before })
    }
}

impl From<&OutdatedPage> for v1::OutdatedResponse {
    fn from(page: &OutdatedPage) -> Self {
        let in_use = page.in_use.iter().map(|(generation, versions)| (*generation, *versions)).collect();
        Self { found: page.found.iter().map(v1::Outdated::from).collect(), next: raw(&page.next), in_use }
    }
}

impl TryFrom<v1::OutdatedResponse> for OutdatedPage {
    type Error = Invalid;
    fn try_from(message: v1::OutdatedResponse) -> Parsed<Self> {
        let in_use = message.in_use.into_iter().collect();
        Ok(Self { found: parse_all("found", message.found)?, next: message.next.to_vec(), in_use })
    }
}

impl From<DrainTarget> for v1::DrainTarget {
    fn from(target: DrainTarget) -> Self {
        let what = match target {
            DrainTarget::Node(node) => v1::drain_target::Kind::Node(node.0),
            DrainTarget::Volume(volume) => v1::drain_target::Kind::Volume(raw(&volume.0)),
        };
        Self { kind: Some(what) }
    }
}

impl TryFrom<v1::DrainTarget> for DrainTarget {
    type Error = Invalid;
    fn try_from(message: v1::DrainTarget) -> Parsed<Self> {
        Ok(match required("kind", message.kind)? {
            v1::drain_target::Kind::Node(node) => Self::Node(NodeId(node)),
            v1::drain_target::Kind::Volume(volume) => Self::Volume(VolumeId(fixed("volume", &volume)?)),
        })
    }
}

impl From<Lease> for v1::DisruptionLease {
    fn from(lease: Lease) -> Self {
        Self { node: lease.node.0, process_start_millis: lease.began.0, until_millis: lease.until.0 }
    }
}

impl From<v1::DisruptionLease> for Lease {
    fn from(message: v1::DisruptionLease) -> Self {
        let (began, until) = (WallMillis(message.process_start_millis), WallMillis(message.until_millis));
        Self { node: NodeId(message.node), began, until }
    }
}

impl From<&Outcome> for v1::Outcome {
    fn from(outcome: &Outcome) -> Self {
        use v1::outcome::Kind;
        let kind = match outcome {
            Outcome::Done => Kind::Done(true),
            Outcome::Joined(node) => Kind::Joined(node.0),
            Outcome::Sealed { sealed, first } => {
                Kind::Committed(v1::Committed { stored: Some((&**sealed).into()), created: *first })
            }
            Outcome::Deleted { versions, index } => {
                Kind::Deleted(v1::Deleted { versions: versions.iter().map(|one| one.0).collect(), index: index.0 })
            }
            Outcome::Rejected(rejection) => Kind::Rejected(rejection.into()),
        };
        Self { kind: Some(kind) }
    }
}

impl TryFrom<v1::Outcome> for Outcome {
    type Error = Invalid;
    fn try_from(message: v1::Outcome) -> Parsed<Self> {
        use v1::outcome::Kind;
        Ok(match required("kind", message.kind)? {
            Kind::Done(_) => Self::Done,
            Kind::Joined(node) => Self::Joined(NodeId(node)),
            Kind::Committed(it) => {
                Self::Sealed { sealed: Box::new(parse("committed.stored", it.stored)?), first: it.created }
            }
            Kind::Deleted(it) => Self::Deleted {
                versions: it.versions.into_iter().map(VersionNumber).collect(),
                index: LogIndex(it.index),
            },
            Kind::Rejected(rejection) => Self::Rejected(parse("rejected", Some(rejection))?),
        })
    }
}

impl From<&Rejection> for v1::Rejection {
    fn from(rejection: &Rejection) -> Self {
        use v1::rejection::Kind;
        let gap = |began: &u64, bound: &u64| v1::ClockGap { began_millis: *began, bound_millis: *bound };
        let kind = match rejection.clone() {
            Rejection::ClusterState(text) => Kind::ClusterState(text),
            Rejection::NameTaken { name, node } => {
                Kind::NameTaken(v1::NameTaken { name: name.to_string(), node: node.0 })
            }
            Rejection::Unknown(text) => Kind::Unknown(text),
            Rejection::NotAllowed(text) => Kind::NotAllowed(text),
            Rejection::Impossible(text) => Kind::TargetUnachievable(text),
            Rejection::Fenced { volume } => Kind::Fenced(raw(&volume.0)),
            Rejection::TooWeak { stripe, why } => {
                Kind::InsufficientRedundancy(v1::InsufficientRedundancy { stripe, reason: why })
            }
            Rejection::WindowClosed { began, horizon } => Kind::WriteExpired(gap(&began, &horizon)),
            Rejection::ClockAhead { began, now } => Kind::ClockAhead(gap(&began, &now)),
            Rejection::Malformed(text) => Kind::Malformed(text),
            Rejection::NotFound(text) => Kind::NotFound(text),
            Rejection::Changed(text) => Kind::Changed(text),
            Rejection::Unsettled => Kind::Unsettled(true),
            Rejection::Held(text) => Kind::LegalHold(text),
            Rejection::Retained(text) => Kind::Retained(text),
            Rejection::Unmet(text) => Kind::PreconditionFailed(text),
            Rejection::TrashFull(text) => Kind::TrashFull(text),
            Rejection::Stopped(text) => Kind::DeletionsSuspended(text),
            Rejection::Unapproved(text) => Kind::Unapproved(text),
            Rejection::Revoked(text) => Kind::Blocked(text),
            Rejection::UpgradePending { needed, present } => {
                Kind::UpgradePending(v1::UpgradePending { needed, present })
            }
        };
        Self { kind: Some(kind) }
    }
}

impl TryFrom<v1::Rejection> for Rejection {
    type Error = Invalid;
    fn try_from(message: v1::Rejection) -> Parsed<Self> {
        use v1::rejection::Kind;
        Ok(match required("kind", message.kind)? {
            Kind::ClusterState(text) => Self::ClusterState(text),
            Kind::NameTaken(it) => Self::NameTaken { name: text("name_taken.name", &it.name)?, node: NodeId(it.node) },
            Kind::Unknown(text) => Self::Unknown(text),
            Kind::NotAllowed(text) => Self::NotAllowed(text),
            Kind::TargetUnachievable(text) => Self::Impossible(text),
            Kind::Fenced(volume) => Self::Fenced { volume: VolumeId(fixed("fenced", &volume)?) },
            Kind::InsufficientRedundancy(it) => Self::TooWeak { stripe: it.stripe, why: it.reason },
            Kind::WriteExpired(gap) => Self::WindowClosed { began: gap.began_millis, horizon: gap.bound_millis },
            Kind::ClockAhead(gap) => Self::ClockAhead { began: gap.began_millis, now: gap.bound_millis },
            Kind::Malformed(text) => Self::Malformed(text),
            Kind::NotFound(text) => Self::NotFound(text),
            Kind::Changed(text) => Self::Changed(text),
            Kind::Unsettled(_) => Self::Unsettled,
            Kind::LegalHold(text) => Self::Held(text),
            Kind::Retained(text) => Self::Retained(text),
            Kind::PreconditionFailed(text) => Self::Unmet(text),
            Kind::TrashFull(text) => Self::TrashFull(text),
            Kind::DeletionsSuspended(text) => Self::Stopped(text),
            Kind::Unapproved(text) => Self::Unapproved(text),
            Kind::Blocked(text) => Self::Revoked(text),
            Kind::UpgradePending(it) => Self::UpgradePending { needed: it.needed, present: it.present },
        })
    }
}
