//! Protobuf conversions for catalog commands and their outcomes.

use bytes::Bytes;
use v1::command::Kind;

use super::{
    InvalidField, Parsed, copy_bytes, encode_volume_ids,
    layout::{parse_node_state, parse_version, parse_volume_state},
    open_pack::parse_id,
    parse, parse_all, parse_fixed, parse_text, parse_u8, parse_volume_ids, required, v1,
};
use crate::{
    catalog::{
        Lease,
        buckets::{BucketChange, Put},
        command::{
            Command, DrainTarget, JoinNode, Outcome, Rejection, Relocate, Replace, Rewrap,
            SharedName, WrappedItem,
        },
        query::{OutdatedItem, OutdatedPage},
    },
    ids::{
        ClusterId, Digest, Incarnation, LogIndex, NodeId, ShardIndex, StripeIndex, VersionNumber,
        VolumeId, WallMillis, WriteId,
    },
    layout::Roles,
};

impl From<&Command> for v1::Command {
    fn from(command: &Command) -> Self {
        let kind = match command {
            Command::InitCluster {
                cluster,
                profiles,
                default_profile,
            } => Kind::InitCluster(v1::InitCluster {
                cluster: copy_bytes(&cluster.0),
                profiles: profiles.iter().map(v1::Profile::from).collect(),
                default_profile: default_profile.to_string(),
            }),
            Command::JoinNode(join) => Kind::JoinNode(join.into()),
            Command::SetNodeState { node, state } => Kind::SetNodeState(v1::SetNodeState {
                node: node.0,
                state: v1::NodeState::from(*state).into(),
            }),
            Command::AddVolume {
                node,
                volume,
                capacity_bytes,
            } => Kind::AddVolume(v1::AddVolume {
                node: node.0,
                volume: copy_bytes(&volume.0),
                capacity_bytes: *capacity_bytes,
            }),
            Command::SetVolumeState { volume, state } => Kind::SetVolumeState(v1::SetVolumeState {
                volume: copy_bytes(&volume.0),
                state: v1::VolumeState::from(*state).into(),
            }),
            Command::SetProfile {
                profile,
                make_default,
            } => Kind::SetProfile(v1::SetProfile {
                profile: Some(profile.into()),
                make_default: *make_default,
            }),
            Command::Commit(commit) => Kind::Commit((&**commit).into()),
            Command::Delete { key, version } => Kind::Delete(v1::Delete {
                key: Some(key.into()),
                version: version.map(|version| version.0),
            }),
            Command::CompareDigest { index, digest } => Kind::CompareDigest(v1::CompareDigest {
                index: index.0,
                digest: copy_bytes(&digest.0),
            }),
            Command::Activate { version } => Kind::Activate(*version),
            Command::Relocate(relocate) => Kind::Relocate(relocate.into()),
            Command::ReportCorruption { volume, shards } => {
                Kind::ReportCorruption(v1::ReportCorruption {
                    volume: copy_bytes(&volume.0),
                    shards: shards.iter().map(v1::ShardName::from).collect(),
                })
            }
            Command::Quarantine {
                write_id,
                stripe,
                reason,
            } => Kind::Quarantine(v1::Quarantine {
                write_id: copy_bytes(&write_id.0),
                stripe: stripe.0,
                reason: reason.clone(),
            }),
            Command::RetryQuarantined => Kind::RetryQuarantined(true),
            Command::Pack(pack) => Kind::Pack(pack.as_ref().into()),
            Command::Replace(replace) => Kind::Replace(replace.as_ref().into()),
            Command::SetStudyProfile {
                tenant,
                study,
                profile,
            } => Kind::SetStudyProfile(v1::SetStudyProfile {
                tenant: tenant.to_string(),
                study: study.to_string(),
                profile: profile
                    .as_ref()
                    .map(ToString::to_string)
                    .unwrap_or_default(),
            }),
            Command::SetLabel {
                study,
                label,
                is_present,
            } => Kind::SetLabel(v1::SetLabel {
                scope: study.to_string(),
                label: label.to_string(),
                present: *is_present,
            }),
            Command::SetDrain { target, draining } => Kind::SetDrain(v1::SetDrain {
                target: Some((*target).into()),
                draining: *draining,
            }),
            Command::ForceRemoveNode { node } => Kind::ForceRemoveNode(node.0),
            Command::ForceFenceVolume { volume } => Kind::ForceFenceVolume(copy_bytes(&volume.0)),
            Command::RecordUsage { stored_bytes } => Kind::RecordUsage(*stored_bytes),
            Command::UnfenceVolume { volume } => Kind::UnfenceVolume(copy_bytes(&volume.0)),
            Command::GrantLease {
                node,
                process_started_at,
                duration_ms,
            } => Kind::GrantLease(v1::GrantLease {
                node: node.0,
                process_start_millis: process_started_at.0,
                duration_millis: *duration_ms,
            }),
            Command::EndLease(lease) => Kind::EndLease((*lease).into()),
            Command::SetOldestKeyGeneration(number) => Kind::SetOldestKeyGeneration(*number),
            Command::ActivateKeyGeneration(number) => Kind::ActivateKeyGeneration(*number),
            Command::SetPackingPaused(paused) => Kind::SetPackingPaused(*paused),
            Command::SetRepairPaused(paused) => Kind::SetRepairPaused(*paused),
            Command::ConfirmTime(time) => Kind::ConfirmTimeMillis(time.0),
            Command::RegisterGateway { name, site } => {
                Kind::RegisterGateway(v1::GatewayRegistration {
                    name: name.to_string(),
                    site: site.as_ref().map(ToString::to_string).unwrap_or_default(),
                })
            }
            Command::ForgetGateway(name) => Kind::ForgetGateway(name.to_string()),
            Command::Rewrap(rewrap) => Kind::Rewrap(rewrap.into()),
            Command::OpenPack(command) => Kind::OpenPack((&**command).into()),
            Command::Governance(governance) => Kind::Governance((&**governance).into()),
            Command::Put(put) => Kind::Put(v1::Put {
                commit: Some((&put.commit).into()),
                options: Some(put.options.clone()),
            }),
            Command::Bucket(change) => Kind::Bucket(v1::BucketChange {
                scope: change.scope.to_string(),
                kind: Some(change.kind.clone()),
            }),
        };
        Self { kind: Some(kind) }
    }
}

impl From<&Replace> for v1::Replace {
    fn from(replace: &Replace) -> Self {
        Self {
            commit: Some((&replace.commit).into()),
            version: replace.version.0,
            replaces: copy_bytes(&replace.replaces.0),
        }
    }
}

impl TryFrom<v1::Replace> for Replace {
    type Error = InvalidField;
    fn try_from(replace: v1::Replace) -> Parsed<Self> {
        Ok(Self {
            commit: parse("replace.commit", replace.commit)?,
            version: VersionNumber(replace.version),
            replaces: WriteId(parse_fixed("replace.replaces", &replace.replaces)?),
        })
    }
}

impl TryFrom<v1::Command> for Command {
    type Error = InvalidField;
    fn try_from(message: v1::Command) -> Parsed<Self> {
        let kind = message
            .kind
            .ok_or_else(|| InvalidField::new("", "must be a command that this version supports"))?;
        Ok(match kind {
            Kind::InitCluster(init) => Self::InitCluster {
                cluster: ClusterId(parse_fixed("init_cluster.cluster", &init.cluster)?),
                profiles: parse_all("init_cluster.profiles", init.profiles)?,
                default_profile: parse_text("init_cluster.default_profile", &init.default_profile)?,
            },
            Kind::JoinNode(join) => Self::JoinNode(parse("join_node", Some(join))?),
            Kind::SetNodeState(set) => Self::SetNodeState {
                node: NodeId(set.node),
                state: parse_node_state("set_node_state.state", set.state)?,
            },
            Kind::AddVolume(add) => Self::AddVolume {
                node: NodeId(add.node),
                volume: VolumeId(parse_fixed("add_volume.volume", &add.volume)?),
                capacity_bytes: add.capacity_bytes,
            },
            Kind::SetVolumeState(set) => Self::SetVolumeState {
                volume: VolumeId(parse_fixed("set_volume_state.volume", &set.volume)?),
                state: parse_volume_state("set_volume_state.state", set.state)?,
            },
            Kind::SetProfile(set) => Self::SetProfile {
                profile: parse("set_profile.profile", set.profile)?,
                make_default: set.make_default,
            },
            Kind::Commit(commit) => Self::Commit(Box::new(parse("commit", Some(commit))?)),
            Kind::Delete(delete) => Self::Delete {
                key: parse("delete.key", delete.key)?,
                version: parse_version(delete.version).map_err(|error| error.within("delete"))?,
            },
            Kind::CompareDigest(compare) => Self::CompareDigest {
                index: LogIndex(compare.index),
                digest: Digest(parse_fixed("compare_digest.digest", &compare.digest)?),
            },
            Kind::Activate(version) => Self::Activate { version },
            Kind::Relocate(relocate) => Self::Relocate(parse("relocate", Some(relocate))?),
            Kind::ReportCorruption(report) => Self::ReportCorruption {
                volume: VolumeId(parse_fixed("report_corruption.volume", &report.volume)?),
                shards: parse_all("report_corruption.shards", report.shards)?,
            },
            Kind::Quarantine(body) => Self::Quarantine {
                write_id: WriteId(parse_fixed("quarantine.write_id", &body.write_id)?),
                stripe: StripeIndex(body.stripe),
                reason: body.reason,
            },
            Kind::RetryQuarantined(true) => Self::RetryQuarantined,
            Kind::RetryQuarantined(false) => {
                return Err(InvalidField::new(
                    "retry_quarantined",
                    "must be true when set",
                ));
            }
            Kind::Pack(pack) => Self::Pack(Box::new(parse("pack", Some(pack))?)),
            Kind::Replace(replace) => Self::Replace(Box::new(replace.try_into()?)),
            Kind::SetStudyProfile(set) => Self::SetStudyProfile {
                tenant: parse_text("set_study_profile.tenant", &set.tenant)?,
                study: parse_text("set_study_profile.study", &set.study)?,
                profile: super::parse_optional_text("set_study_profile.profile", &set.profile)?,
            },
            Kind::SetLabel(set) => Self::SetLabel {
                study: parse_text("set_label.scope", &set.scope)?,
                label: parse_text("set_label.label", &set.label)?,
                is_present: set.present,
            },
            Kind::SetDrain(set) => Self::SetDrain {
                target: parse("set_drain.target", set.target)?,
                draining: set.draining,
            },
            Kind::ForceRemoveNode(node) => Self::ForceRemoveNode { node: NodeId(node) },
            Kind::ForceFenceVolume(volume) => Self::ForceFenceVolume {
                volume: VolumeId(parse_fixed("force_fence_volume", &volume)?),
            },
            Kind::RecordUsage(stored_bytes) => Self::RecordUsage { stored_bytes },
            Kind::UnfenceVolume(volume) => Self::UnfenceVolume {
                volume: VolumeId(parse_fixed("unfence_volume", &volume)?),
            },
            Kind::GrantLease(grant) => Self::GrantLease {
                node: NodeId(grant.node),
                process_started_at: WallMillis(grant.process_start_millis),
                duration_ms: grant.duration_millis,
            },
            Kind::EndLease(lease) => Self::EndLease(lease.into()),
            Kind::SetOldestKeyGeneration(number) => Self::SetOldestKeyGeneration(number),
            Kind::ActivateKeyGeneration(number) => Self::ActivateKeyGeneration(number),
            Kind::SetPackingPaused(paused) => Self::SetPackingPaused(paused),
            Kind::SetRepairPaused(paused) => Self::SetRepairPaused(paused),
            Kind::ConfirmTimeMillis(millis) => Self::ConfirmTime(WallMillis(millis)),
            Kind::RegisterGateway(gateway) => Self::RegisterGateway {
                name: parse_text("name", &gateway.name)?,
                site: (!gateway.site.is_empty())
                    .then(|| parse_text("site", &gateway.site))
                    .transpose()?,
            },
            Kind::ForgetGateway(name) => Self::ForgetGateway(parse_text("forget_gateway", &name)?),
            Kind::Rewrap(rewrap) => Self::Rewrap(parse("rewrap", Some(rewrap))?),
            Kind::OpenPack(command) => Self::OpenPack(Box::new(parse("open_pack", Some(command))?)),
            Kind::Governance(governance) => {
                Self::Governance(Box::new(parse("governance", Some(governance))?))
            }
            Kind::Put(put) => Self::Put(Box::new(Put {
                commit: parse("commit", put.commit)?,
                options: required("options", put.options)?,
            })),
            Kind::Bucket(body) => Self::Bucket(Box::new(BucketChange {
                scope: parse_text("scope", &body.scope)?,
                kind: required("kind", body.kind)?,
            })),
        })
    }
}

impl From<&JoinNode> for v1::JoinNode {
    fn from(join: &JoinNode) -> Self {
        let volume_message = |(volume, capacity_bytes): &(VolumeId, u64)| v1::OfferedVolume {
            volume: copy_bytes(&volume.0),
            capacity_bytes: *capacity_bytes,
        };
        Self {
            name: join.name.to_string(),
            incarnation: copy_bytes(&join.incarnation.0),
            site: join.site.to_string(),
            address: join.address.clone(),
            storage: join.roles.storage,
            voter: join.roles.voter,
            object_store: join.roles.object_store,
            volumes: join.volumes.iter().map(volume_message).collect(),
            format_version: join.version,
            key: join.key.map(|key| copy_bytes(&key.0)).unwrap_or_default(),
        }
    }
}

impl TryFrom<v1::JoinNode> for JoinNode {
    type Error = InvalidField;
    fn try_from(message: v1::JoinNode) -> Parsed<Self> {
        let volumes = message.volumes.iter();
        let volumes = volumes.map(|offered| {
            Ok((
                VolumeId(parse_fixed("volumes.volume", &offered.volume)?),
                offered.capacity_bytes,
            ))
        });
        Ok(Self {
            name: parse_text("name", &message.name)?,
            incarnation: Incarnation(parse_fixed("incarnation", &message.incarnation)?),
            site: parse_text("site", &message.site)?,
            address: message.address,
            roles: Roles {
                storage: message.storage,
                voter: message.voter,
                object_store: message.object_store,
            },
            volumes: volumes.collect::<Parsed<_>>()?,
            version: message.format_version,
            key: (!message.key.is_empty())
                .then(|| parse_fixed("key", &message.key).map(Digest))
                .transpose()?,
        })
    }
}

/// Converts shard moves to their messages.
pub(super) fn move_messages(moves: &[(ShardIndex, VolumeId)]) -> Vec<v1::ShardMove> {
    moves
        .iter()
        .map(|(shard, volume)| v1::ShardMove {
            shard: shard.0.into(),
            volume: copy_bytes(&volume.0),
        })
        .collect()
}

/// Parses a list of shard moves.
pub(super) fn parse_moves(messages: &[v1::ShardMove]) -> Parsed<Vec<(ShardIndex, VolumeId)>> {
    let parse_move = |message: &v1::ShardMove| {
        Ok((
            ShardIndex(parse_u8("moves.shard", message.shard)?),
            VolumeId(parse_fixed("moves.volume", &message.volume)?),
        ))
    };
    messages.iter().map(parse_move).collect()
}

impl From<&Relocate> for v1::Relocate {
    fn from(relocate: &Relocate) -> Self {
        Self {
            write_id: copy_bytes(&relocate.write_id.0),
            stripe: relocate.stripe.0,
            expected: encode_volume_ids(&relocate.expected),
            persisted: relocate.persisted,
            moves: move_messages(&relocate.moves),
            not_after_millis: relocate.not_after.0,
        }
    }
}

impl TryFrom<v1::Relocate> for Relocate {
    type Error = InvalidField;
    fn try_from(message: v1::Relocate) -> Parsed<Self> {
        Ok(Self {
            write_id: WriteId(parse_fixed("write_id", &message.write_id)?),
            stripe: StripeIndex(message.stripe),
            expected: parse_volume_ids("expected", &message.expected)?,
            persisted: message.persisted,
            moves: parse_moves(&message.moves)?,
            not_after: WallMillis(message.not_after_millis),
        })
    }
}

impl From<&Rewrap> for v1::Rewrap {
    fn from(rewrap: &Rewrap) -> Self {
        let item = match &rewrap.item {
            WrappedItem::Key(write_id) => v1::rewrap::Kind::WriteId(copy_bytes(&write_id.0)),
            WrappedItem::Shared(name) => v1::rewrap::Kind::Shared(v1::SharedName {
                tenant: name.tenant.to_string(),
                study: name.study.to_string(),
                id: copy_bytes(&name.id),
            }),
        };
        Self {
            kind: Some(item),
            before: rewrap.before.clone(),
            after: rewrap.after.clone(),
        }
    }
}

impl TryFrom<v1::Rewrap> for Rewrap {
    type Error = InvalidField;
    fn try_from(message: v1::Rewrap) -> Parsed<Self> {
        let item = match required("kind", message.kind)? {
            v1::rewrap::Kind::WriteId(write_id) => {
                WrappedItem::Key(WriteId(parse_fixed("write_id", &write_id)?))
            }
            v1::rewrap::Kind::Shared(name) => WrappedItem::Shared(SharedName {
                tenant: parse_text("shared.tenant", &name.tenant)?,
                study: parse_text("shared.study", &name.study)?,
                id: parse_fixed("shared.id", &name.id)?,
            }),
        };
        Ok(Self {
            item,
            before: message.before,
            after: message.after,
        })
    }
}

impl From<&OutdatedItem> for v1::Outdated {
    fn from(outdated: &OutdatedItem) -> Self {
        let OutdatedItem {
            item,
            content,
            encrypted,
        } = outdated;
        let current = Rewrap {
            item: item.clone(),
            before: encrypted.clone(),
            after: Bytes::new(),
        };
        let (key, write_id) = content
            .as_ref()
            .map(|(key, write_id)| (key.into(), copy_bytes(&write_id.0)))
            .unzip();
        Self {
            present: Some((&current).into()),
            key,
            write_id: write_id.unwrap_or_default(),
        }
    }
}

impl TryFrom<v1::Outdated> for OutdatedItem {
    type Error = InvalidField;
    fn try_from(message: v1::Outdated) -> Parsed<Self> {
        let Rewrap { item, before, .. } = parse("present", message.present)?;
        let key = message.key.map(|key| parse("key", Some(key))).transpose()?;
        let with_write_id = |key| Ok((key, WriteId(parse_fixed("write_id", &message.write_id)?)));
        Ok(Self {
            item,
            content: key.map(with_write_id).transpose()?,
            encrypted: before,
        })
    }
}

impl From<&OutdatedPage> for v1::OutdatedResponse {
    fn from(page: &OutdatedPage) -> Self {
        Self {
            found: page.items.iter().map(v1::Outdated::from).collect(),
            next: copy_bytes(&page.next_page_token),
        }
    }
}

impl TryFrom<v1::OutdatedResponse> for OutdatedPage {
    type Error = InvalidField;
    fn try_from(message: v1::OutdatedResponse) -> Parsed<Self> {
        Ok(Self {
            items: parse_all("found", message.found)?,
            next_page_token: message.next.to_vec(),
        })
    }
}

impl From<DrainTarget> for v1::DrainTarget {
    fn from(target: DrainTarget) -> Self {
        let kind = match target {
            DrainTarget::Node(node) => v1::drain_target::Kind::Node(node.0),
            DrainTarget::Volume(volume) => v1::drain_target::Kind::Volume(copy_bytes(&volume.0)),
        };
        Self { kind: Some(kind) }
    }
}

impl TryFrom<v1::DrainTarget> for DrainTarget {
    type Error = InvalidField;
    fn try_from(message: v1::DrainTarget) -> Parsed<Self> {
        Ok(match required("kind", message.kind)? {
            v1::drain_target::Kind::Node(node) => Self::Node(NodeId(node)),
            v1::drain_target::Kind::Volume(volume) => {
                Self::Volume(VolumeId(parse_fixed("volume", &volume)?))
            }
        })
    }
}

impl From<Lease> for v1::DisruptionLease {
    fn from(lease: Lease) -> Self {
        Self {
            node: lease.node.0,
            process_start_millis: lease.process_started_at.0,
            until_millis: lease.until.0,
        }
    }
}

impl From<v1::DisruptionLease> for Lease {
    fn from(message: v1::DisruptionLease) -> Self {
        let process_started_at = WallMillis(message.process_start_millis);
        let until = WallMillis(message.until_millis);
        Self {
            node: NodeId(message.node),
            process_started_at,
            until,
        }
    }
}

impl From<&Outcome> for v1::Outcome {
    fn from(outcome: &Outcome) -> Self {
        use v1::outcome::Kind;
        let kind = match outcome {
            Outcome::Done => Kind::Done(true),
            Outcome::Joined(node) => Kind::Joined(node.0),
            Outcome::Opened(index) => Kind::Opened(index.0),
            Outcome::Committed { version, created } => Kind::Committed(v1::Committed {
                stored: Some((&**version).into()),
                created: *created,
            }),
            Outcome::Deleted { versions, index } => Kind::Deleted(v1::Deleted {
                versions: versions.iter().map(|number| number.0).collect(),
                index: index.0,
            }),
            Outcome::Rejected(rejection) => Kind::Rejected(rejection.into()),
        };
        Self { kind: Some(kind) }
    }
}

impl TryFrom<v1::Outcome> for Outcome {
    type Error = InvalidField;
    fn try_from(message: v1::Outcome) -> Parsed<Self> {
        use v1::outcome::Kind;
        Ok(match required("kind", message.kind)? {
            Kind::Done(_) => Self::Done,
            Kind::Joined(node) => Self::Joined(NodeId(node)),
            Kind::Opened(index) => Self::Opened(LogIndex(index)),
            Kind::Committed(body) => Self::Committed {
                version: Box::new(parse("committed.stored", body.stored)?),
                created: body.created,
            },
            Kind::Deleted(body) => Self::Deleted {
                versions: body.versions.into_iter().map(VersionNumber).collect(),
                index: LogIndex(body.index),
            },
            Kind::Rejected(rejection) => Self::Rejected(parse("rejected", Some(rejection))?),
        })
    }
}

impl From<&Rejection> for v1::Rejection {
    fn from(rejection: &Rejection) -> Self {
        use v1::rejection::Kind;
        let clock_gap = |started_at_ms: &u64, bound_ms: &u64| v1::ClockGap {
            began_millis: *started_at_ms,
            bound_millis: *bound_ms,
        };
        let kind = match rejection.clone() {
            Rejection::ClusterState(text) => Kind::ClusterState(text),
            Rejection::NameTaken { name, node } => Kind::NameTaken(v1::NameTaken {
                name: name.to_string(),
                node: node.0,
            }),
            Rejection::Unknown(text) => Kind::Unknown(text),
            Rejection::NotAllowed(text) => Kind::NotAllowed(text),
            Rejection::TargetUnachievable(text) => Kind::TargetUnachievable(text),
            Rejection::Fenced { volume } => Kind::Fenced(copy_bytes(&volume.0)),
            Rejection::InsufficientRedundancy { stripe, reason } => {
                Kind::InsufficientRedundancy(v1::InsufficientRedundancy { stripe, reason })
            }
            Rejection::WriteExpired {
                started_at_ms,
                horizon_ms,
            } => Kind::WriteExpired(clock_gap(&started_at_ms, &horizon_ms)),
            Rejection::ClockAhead {
                started_at_ms,
                now_ms,
            } => Kind::ClockAhead(clock_gap(&started_at_ms, &now_ms)),
            Rejection::Malformed(text) => Kind::Malformed(text),
            Rejection::NotFound(text) => Kind::NotFound(text),
            Rejection::Changed(text) => Kind::Changed(text),
            Rejection::CommitPending(packs) => Kind::CommitPending(v1::OpenPackIds {
                ids: packs.iter().map(|id| copy_bytes(&id.0)).collect(),
            }),
            Rejection::LegalHold(text) => Kind::LegalHold(text),
            Rejection::Retained(text) => Kind::Retained(text),
            Rejection::PreconditionFailed(text) => Kind::PreconditionFailed(text),
            Rejection::TrashFull(text) => Kind::TrashFull(text),
            Rejection::ReplacementDenied(text) => Kind::ReplacementDenied(text),
            Rejection::InstanceRejected(text) => Kind::InstanceRejected(text),
            Rejection::KeyRetired(number) => Kind::KeyRetired(number),
            Rejection::QuotaExceeded(text) => Kind::QuotaExceeded(text),
            Rejection::StorageQuotaExceeded(text) => Kind::StorageQuotaExceeded(text),
            Rejection::DeletionsSuspended(text) => Kind::DeletionsSuspended(text),
            Rejection::ApprovalRequired(text) => Kind::Unapproved(text),
            Rejection::Blocked(text) => Kind::Blocked(text),
            Rejection::UpgradePending { needed, present } => {
                Kind::UpgradePending(v1::UpgradePending { needed, present })
            }
        };
        Self { kind: Some(kind) }
    }
}

impl TryFrom<v1::Rejection> for Rejection {
    type Error = InvalidField;
    fn try_from(message: v1::Rejection) -> Parsed<Self> {
        use v1::rejection::Kind;
        Ok(match required("kind", message.kind)? {
            Kind::ClusterState(text) => Self::ClusterState(text),
            Kind::NameTaken(body) => Self::NameTaken {
                name: parse_text("name_taken.name", &body.name)?,
                node: NodeId(body.node),
            },
            Kind::Unknown(text) => Self::Unknown(text),
            Kind::NotAllowed(text) => Self::NotAllowed(text),
            Kind::TargetUnachievable(text) => Self::TargetUnachievable(text),
            Kind::Fenced(volume) => Self::Fenced {
                volume: VolumeId(parse_fixed("fenced", &volume)?),
            },
            Kind::InsufficientRedundancy(body) => Self::InsufficientRedundancy {
                stripe: body.stripe,
                reason: body.reason,
            },
            Kind::WriteExpired(gap) => Self::WriteExpired {
                started_at_ms: gap.began_millis,
                horizon_ms: gap.bound_millis,
            },
            Kind::ClockAhead(gap) => Self::ClockAhead {
                started_at_ms: gap.began_millis,
                now_ms: gap.bound_millis,
            },
            Kind::Malformed(text) => Self::Malformed(text),
            Kind::NotFound(text) => Self::NotFound(text),
            Kind::Changed(text) => Self::Changed(text),
            Kind::CommitPending(packs) => Self::CommitPending(
                packs
                    .ids
                    .iter()
                    .map(|id| parse_id(id))
                    .collect::<Parsed<_>>()?,
            ),
            Kind::LegalHold(text) => Self::LegalHold(text),
            Kind::Retained(text) => Self::Retained(text),
            Kind::PreconditionFailed(text) => Self::PreconditionFailed(text),
            Kind::TrashFull(text) => Self::TrashFull(text),
            Kind::ReplacementDenied(text) => Self::ReplacementDenied(text),
            Kind::InstanceRejected(text) => Self::InstanceRejected(text),
            Kind::KeyRetired(number) => Self::KeyRetired(number),
            Kind::QuotaExceeded(text) => Self::QuotaExceeded(text),
            Kind::StorageQuotaExceeded(text) => Self::StorageQuotaExceeded(text),
            Kind::DeletionsSuspended(text) => Self::DeletionsSuspended(text),
            Kind::Unapproved(text) => Self::ApprovalRequired(text),
            Kind::Blocked(text) => Self::Blocked(text),
            Kind::UpgradePending(body) => Self::UpgradePending {
                needed: body.needed,
                present: body.present,
            },
        })
    }
}
