//! Conversions between the validated message types and their protobuf messages. See
//! [`pacsvault_model::wire`].

use pacsvault_model::{
    catalog::{command::Attribute, query::ListScope},
    codes::ErrorCode,
    ids::{ClusterId, Digest, Incarnation, LogIndex, NodeId, Term, Uid, VolumeId, WallMillis},
    limits::LIST_ROWS_MAX,
    wire::{
        InvalidField, Parsed, copy_bytes, parse, parse_all, parse_fixed, parse_optional_text,
        parse_scrub_status, parse_shard_id, parse_text, parse_version, parse_volume_state,
        required, v1,
    },
};

use super::messages::{
    Accepted, CheckShard, Find, FindLevel, FindOutdated, FindPage, Freshness, GetShard,
    InitCluster, JoinResult, List, Locate, LocateResult, Lookup, LookupResult, NodeStatus,
    PutShard, ShardData, ShardVerification, TransferLeader, VerifyShards, VolumeStatus, Warning,
};
use crate::kv::CheckpointFile;

impl From<Freshness> for v1::Freshness {
    fn from(freshness: Freshness) -> Self {
        let kind = match freshness {
            Freshness::AtLeast(index) => v1::freshness::Kind::MinLogIndex(index.0),
            Freshness::Local => v1::freshness::Kind::MinLogIndex(0),
            Freshness::AsOf(time) => v1::freshness::Kind::AsOfMillis(time.0),
            Freshness::Linearizable => v1::freshness::Kind::Linearizable(true),
        };
        Self { kind: Some(kind) }
    }
}

impl TryFrom<Option<v1::Freshness>> for Freshness {
    type Error = InvalidField;
    /// An unset value accepts any replica state.
    fn try_from(message: Option<v1::Freshness>) -> Parsed<Self> {
        match message.and_then(|message| message.kind) {
            None => Ok(Self::AtLeast(LogIndex(0))),
            Some(v1::freshness::Kind::MinLogIndex(index)) => Ok(Self::AtLeast(LogIndex(index))),
            Some(v1::freshness::Kind::AsOfMillis(millis)) => Ok(Self::AsOf(WallMillis(millis))),
            Some(v1::freshness::Kind::Linearizable(true)) => Ok(Self::Linearizable),
            Some(v1::freshness::Kind::Linearizable(false)) => Err(InvalidField::new(
                "freshness.linearizable",
                "must be true when set; leave freshness unset otherwise",
            )),
        }
    }
}

impl From<&Freshness> for v1::GetLayoutRequest {
    fn from(freshness: &Freshness) -> Self {
        Self {
            freshness: Some((*freshness).into()),
        }
    }
}

impl TryFrom<v1::GetLayoutRequest> for Freshness {
    type Error = InvalidField;
    fn try_from(message: v1::GetLayoutRequest) -> Parsed<Self> {
        message.freshness.try_into()
    }
}

impl From<&PutShard> for v1::PutShardRequest {
    fn from(put: &PutShard) -> Self {
        let header = Some((&put.header).into());
        Self {
            volume: copy_bytes(&put.volume.0),
            header,
            repair: put.repair,
            background: put.background,
            data: put.data.clone(),
        }
    }
}

impl TryFrom<v1::PutShardRequest> for PutShard {
    type Error = InvalidField;
    fn try_from(message: v1::PutShardRequest) -> Parsed<Self> {
        let header: pacsvault_model::shard::ShardHeader = parse("header", message.header)?;
        let actual_bytes = message.data.len() as u64;
        let declared_bytes = header.shard_bytes();
        if actual_bytes != declared_bytes {
            return Err(InvalidField::new(
                "data",
                format!("is {actual_bytes} bytes long, but the header declares {declared_bytes}"),
            ));
        }
        let volume = VolumeId(parse_fixed("volume", &message.volume)?);
        Ok(Self {
            volume,
            header,
            data: message.data,
            repair: message.repair,
            background: message.background,
        })
    }
}

impl From<&GetShard> for v1::GetShardRequest {
    fn from(get: &GetShard) -> Self {
        Self {
            volume: copy_bytes(&get.volume.0),
            write_id: copy_bytes(&get.id.write_id.0),
            stripe: get.id.stripe.0,
            shard: get.id.shard.0.into(),
            offset_bytes: get.offset_bytes,
            len_bytes: get.len_bytes,
            background: get.background,
            relay: get.relay,
            permit: get.permit.clone(),
        }
    }
}

impl TryFrom<v1::GetShardRequest> for GetShard {
    type Error = InvalidField;
    fn try_from(message: v1::GetShardRequest) -> Parsed<Self> {
        Ok(Self {
            volume: VolumeId(parse_fixed("volume", &message.volume)?),
            id: parse_shard_id(&message.write_id, message.stripe, message.shard)?,
            offset_bytes: message.offset_bytes,
            len_bytes: message.len_bytes,
            background: message.background,
            relay: message.relay,
            permit: message.permit,
        })
    }
}

impl From<&CheckShard> for v1::CheckShardRequest {
    fn from(check: &CheckShard) -> Self {
        Self {
            range: Some((&check.0).into()),
        }
    }
}

impl TryFrom<v1::CheckShardRequest> for CheckShard {
    type Error = InvalidField;
    fn try_from(message: v1::CheckShardRequest) -> Parsed<Self> {
        parse("range", message.range).map(Self)
    }
}

impl From<&ShardData> for v1::GetShardReply {
    fn from(shard: &ShardData) -> Self {
        Self {
            header: Some((&shard.header).into()),
            offset_bytes: shard.offset_bytes,
            data: shard.data.clone(),
        }
    }
}

impl TryFrom<v1::GetShardReply> for ShardData {
    type Error = InvalidField;
    fn try_from(message: v1::GetShardReply) -> Parsed<Self> {
        Ok(Self {
            header: parse("header", message.header)?,
            offset_bytes: message.offset_bytes,
            data: message.data,
        })
    }
}

impl From<&Lookup> for v1::LookupRequest {
    fn from(lookup: &Lookup) -> Self {
        let version = lookup.version.map(|version| version.0);
        Self {
            key: Some((&lookup.key).into()),
            version,
            freshness: Some(lookup.freshness.into()),
        }
    }
}

impl TryFrom<v1::LookupRequest> for Lookup {
    type Error = InvalidField;
    fn try_from(message: v1::LookupRequest) -> Parsed<Self> {
        let freshness = message.freshness.try_into()?;
        Ok(Self {
            key: parse("key", message.key)?,
            version: parse_version(message.version)?,
            freshness,
        })
    }
}

impl From<&LookupResult> for v1::LookupResponse {
    fn from(lookup: &LookupResult) -> Self {
        Self {
            stored: lookup.committed.as_deref().map(v1::StoredVersion::from),
            applied_index: lookup.applied.0,
        }
    }
}

impl TryFrom<v1::LookupResponse> for LookupResult {
    type Error = InvalidField;
    fn try_from(message: v1::LookupResponse) -> Parsed<Self> {
        let committed = message.stored.map(|stored| stored.try_into().map(Box::new));
        let committed = committed
            .transpose()
            .map_err(|error: InvalidField| error.within("stored"))?;
        Ok(Self {
            committed,
            applied: LogIndex(message.applied_index),
        })
    }
}

impl From<&List> for v1::ListRequest {
    fn from(list: &List) -> Self {
        let mut message = Self {
            tenant: list.tenant.to_string(),
            page_token: copy_bytes(&list.page_token),
            page_size: u32::try_from(list.rows_max).unwrap_or(u32::MAX),
            freshness: Some(list.freshness.into()),
            ..Self::default()
        };
        match &list.scope {
            ListScope::Everything => {}
            ListScope::Studies => message.set_rows(v1::ListRows::Studies),
            ListScope::Buckets => message.set_rows(v1::ListRows::Buckets),
            ListScope::Study(study) => message.study = study.to_string(),
            ListScope::Series(study, series) => {
                message.study = study.to_string();
                message.series = series.to_string();
            }
            ListScope::Bucket { bucket, prefix } => {
                message.bucket = bucket.to_string();
                message.prefix = prefix.clone();
            }
        }
        message
    }
}

impl TryFrom<v1::ListRequest> for List {
    type Error = InvalidField;
    fn try_from(message: v1::ListRequest) -> Parsed<Self> {
        Ok(Self {
            tenant: parse_text("tenant", &message.tenant)?,
            scope: parse_scope(&message)?,
            page_token: message.page_token.to_vec(),
            rows_max: rows_max(message.page_size),
            freshness: message.freshness.try_into()?,
        })
    }
}

impl From<&Locate> for v1::LocateRequest {
    fn from(locate: &Locate) -> Self {
        Self {
            tenant: locate.tenant.to_string(),
            instances: locate.instances.iter().map(ToString::to_string).collect(),
            freshness: Some(locate.freshness.into()),
        }
    }
}

impl TryFrom<v1::LocateRequest> for Locate {
    type Error = InvalidField;
    fn try_from(message: v1::LocateRequest) -> Parsed<Self> {
        if !(1..=LIST_ROWS_MAX).contains(&message.instances.len()) {
            return Err(InvalidField::new(
                "instances",
                format!("must contain 1 to {LIST_ROWS_MAX} UIDs"),
            ));
        }
        let instances = message
            .instances
            .iter()
            .map(|uid| parse_text("instances", uid))
            .collect::<Parsed<_>>()?;
        Ok(Self {
            tenant: parse_text("tenant", &message.tenant)?,
            instances,
            freshness: message.freshness.try_into()?,
        })
    }
}

impl From<&LocateResult> for v1::LocateResponse {
    fn from(located: &LocateResult) -> Self {
        let stored = located
            .versions
            .iter()
            .map(v1::StoredVersion::from)
            .collect();
        Self {
            stored,
            processed_count: u32::try_from(located.processed_count).unwrap_or(u32::MAX),
        }
    }
}

impl TryFrom<v1::LocateResponse> for LocateResult {
    type Error = InvalidField;
    fn try_from(message: v1::LocateResponse) -> Parsed<Self> {
        let processed_count = usize::try_from(message.processed_count).unwrap_or(usize::MAX);
        Ok(Self {
            versions: parse_all("stored", message.stored)?,
            processed_count,
        })
    }
}

impl From<&Find> for v1::FindRequest {
    fn from(find: &Find) -> Self {
        let level = match find.level {
            FindLevel::Patient => v1::FindLevel::Patient,
            FindLevel::Study => v1::FindLevel::Study,
            FindLevel::Series => v1::FindLevel::Series,
            FindLevel::Instance => v1::FindLevel::Instance,
        };
        Self {
            tenant: find.tenant.to_string(),
            level: level.into(),
            filters: find.filters.iter().map(v1::Attribute::from).collect(),
            fuzzy: find.fuzzy,
            order_by: find.order.map_or(0, |(tag, _)| tag),
            descending: find.order.is_some_and(|(_, descending)| descending),
            skip_rows: find.skip_rows,
            page_token: copy_bytes(&find.page_token),
            page_size: u32::try_from(find.page_size).unwrap_or(u32::MAX),
            count: find.count,
            freshness: Some(find.freshness.into()),
        }
    }
}

impl TryFrom<v1::FindRequest> for Find {
    type Error = InvalidField;
    fn try_from(message: v1::FindRequest) -> Parsed<Self> {
        let level = match v1::FindLevel::try_from(message.level) {
            Ok(v1::FindLevel::Patient) => FindLevel::Patient,
            Ok(v1::FindLevel::Study) => FindLevel::Study,
            Ok(v1::FindLevel::Series) => FindLevel::Series,
            Ok(v1::FindLevel::Instance) => FindLevel::Instance,
            Err(_) => return Err(InvalidField::new("level", "has an unsupported value")),
        };
        Ok(Self {
            tenant: parse_text("tenant", &message.tenant)?,
            level,
            filters: message.filters.into_iter().map(Attribute::from).collect(),
            fuzzy: message.fuzzy,
            order: (message.order_by != 0).then_some((message.order_by, message.descending)),
            skip_rows: message.skip_rows,
            page_token: message.page_token.to_vec(),
            page_size: rows_max(message.page_size),
            count: message.count,
            freshness: message.freshness.try_into()?,
        })
    }
}

impl From<&FindPage> for v1::FindResponse {
    fn from(page: &FindPage) -> Self {
        let row = |attributes: &Vec<Attribute>| v1::FoundRow {
            attributes: attributes.iter().map(v1::Attribute::from).collect(),
        };
        Self {
            rows: page.rows.iter().map(row).collect(),
            next_page_token: copy_bytes(&page.next_page_token),
            total: page.total,
        }
    }
}

impl TryFrom<v1::FindResponse> for FindPage {
    type Error = InvalidField;
    fn try_from(message: v1::FindResponse) -> Parsed<Self> {
        let row = |row: v1::FoundRow| row.attributes.into_iter().map(Attribute::from).collect();
        Ok(Self {
            rows: message.rows.into_iter().map(row).collect(),
            next_page_token: message.next_page_token.to_vec(),
            total: message.total,
        })
    }
}

impl From<&FindOutdated> for v1::OutdatedRequest {
    fn from(find: &FindOutdated) -> Self {
        Self {
            newest: find.current_generation,
            after: copy_bytes(&find.page_token),
        }
    }
}

impl TryFrom<v1::OutdatedRequest> for FindOutdated {
    type Error = InvalidField;
    fn try_from(message: v1::OutdatedRequest) -> Parsed<Self> {
        Ok(Self {
            current_generation: message.newest,
            page_token: message.after.to_vec(),
        })
    }
}

/// Converts a requested page size into a row limit. A size of 0 selects the maximum.
fn rows_max(page_size: u32) -> usize {
    let rows = usize::try_from(page_size).unwrap_or(LIST_ROWS_MAX);
    if rows == 0 {
        LIST_ROWS_MAX
    } else {
        rows.min(LIST_ROWS_MAX)
    }
}

fn parse_scope(message: &v1::ListRequest) -> Parsed<ListScope> {
    let study: Option<Uid> = parse_optional_text("study", &message.study)?;
    let series: Option<Uid> = parse_optional_text("series", &message.series)?;
    let bucket = parse_optional_text("bucket", &message.bucket)?;
    let rows = v1::ListRows::try_from(message.rows)
        .map_err(|_| InvalidField::new("rows", "has an unsupported value"))?;
    match (rows, study, series, bucket) {
        (_, None, Some(_), _) => Err(InvalidField::new("series", "requires a study")),
        (_, _, _, None) if !message.prefix.is_empty() => {
            Err(InvalidField::new("prefix", "requires a bucket"))
        }
        (v1::ListRows::Objects, None, None, None) => Ok(ListScope::Everything),
        (v1::ListRows::Studies, None, None, None) => Ok(ListScope::Studies),
        (v1::ListRows::Buckets, None, None, None) => Ok(ListScope::Buckets),
        (v1::ListRows::Objects, Some(study), None, None) => Ok(ListScope::Study(study)),
        (v1::ListRows::Objects, Some(study), Some(series), None) => {
            Ok(ListScope::Series(study, series))
        }
        (v1::ListRows::Objects, None, None, Some(bucket)) => Ok(ListScope::Bucket {
            bucket,
            prefix: message.prefix.clone(),
        }),
        (v1::ListRows::Objects, ..) => Err(InvalidField::new(
            "bucket",
            "must not be set together with a study",
        )),
        (v1::ListRows::Studies | v1::ListRows::Buckets, ..) => Err(InvalidField::new(
            "rows",
            "must be OBJECTS when a study or bucket is specified",
        )),
    }
}

impl From<&VolumeStatus> for v1::VolumeStatus {
    fn from(volume: &VolumeStatus) -> Self {
        Self {
            path: volume.path.clone(),
            volume: copy_bytes(&volume.volume.0),
            state: v1::VolumeState::from(volume.state).into(),
            reason: volume.reason.clone(),
            shards: volume.shards,
            used_bytes: volume.used_bytes,
            free_bytes: volume.free_bytes,
            limits: Some(volume.limits.into()),
            capacity_bytes: volume.capacity_bytes,
            scrub: Some((&volume.scrub).into()),
        }
    }
}

impl TryFrom<v1::VolumeStatus> for VolumeStatus {
    type Error = InvalidField;
    fn try_from(message: v1::VolumeStatus) -> Parsed<Self> {
        Ok(Self {
            volume: VolumeId(parse_fixed("volume", &message.volume)?),
            state: parse_volume_state("state", message.state)?,
            reason: message.reason,
            path: message.path,
            shards: message.shards,
            used_bytes: message.used_bytes,
            free_bytes: message.free_bytes,
            limits: message.limits.unwrap_or_default().into(),
            capacity_bytes: message.capacity_bytes,
            scrub: parse_scrub_status(message.scrub)?,
        })
    }
}

impl From<&NodeStatus> for v1::StatusResponse {
    fn from(status: &NodeStatus) -> Self {
        let to_message = |warning: &Warning| v1::Warning {
            code: warning.code.to_string(),
            message: warning.message.clone(),
            action: warning.action.clone(),
        };
        Self {
            node: status.node.map(|node| node.0),
            name: status.name.to_string(),
            site: status.site.to_string(),
            address: status.address.clone(),
            binary_version: status.binary_version.clone(),
            cluster: copy_bytes(&status.cluster.0),
            leader: status.leader.map(|node| node.0),
            term: status.term.0,
            last_log_index: status.last_log.0,
            last_term: status.last_term.0,
            applied_index: status.applied.0,
            state_digest: copy_bytes(&status.state_digest.0),
            voters: status.voters.iter().map(|node| node.0).collect(),
            learners: status.learners.iter().map(|node| node.0).collect(),
            volumes: status.volumes.iter().map(v1::VolumeStatus::from).collect(),
            warnings: status.warnings.iter().map(to_message).collect(),
        }
    }
}

impl TryFrom<v1::StatusResponse> for NodeStatus {
    type Error = InvalidField;
    fn try_from(message: v1::StatusResponse) -> Parsed<Self> {
        let warning = |warning: v1::Warning| {
            let (code, message) = ErrorCode::from_wire(&warning.code, warning.message);
            Warning {
                code,
                message,
                action: warning.action,
            }
        };
        Ok(Self {
            node: message.node.map(NodeId),
            name: parse_text("name", &message.name)?,
            site: parse_text("site", &message.site)?,
            address: message.address,
            binary_version: message.binary_version,
            cluster: ClusterId(parse_fixed("cluster", &message.cluster)?),
            leader: message.leader.map(NodeId),
            term: Term(message.term),
            last_log: LogIndex(message.last_log_index),
            last_term: Term(message.last_term),
            applied: LogIndex(message.applied_index),
            state_digest: Digest(parse_fixed("state_digest", &message.state_digest)?),
            voters: message.voters.into_iter().map(NodeId).collect(),
            learners: message.learners.into_iter().map(NodeId).collect(),
            volumes: parse_all("volumes", message.volumes)?,
            warnings: message.warnings.into_iter().map(warning).collect(),
        })
    }
}

impl From<&CheckpointFile> for v1::SnapshotFile {
    fn from(file: &CheckpointFile) -> Self {
        Self {
            name: file.name.clone(),
            len_bytes: file.len_bytes,
            digest: copy_bytes(&file.digest),
        }
    }
}

impl TryFrom<v1::SnapshotFile> for CheckpointFile {
    type Error = InvalidField;
    fn try_from(message: v1::SnapshotFile) -> Parsed<Self> {
        Ok(Self {
            digest: parse_fixed("digest", &message.digest)?,
            name: message.name,
            len_bytes: message.len_bytes,
        })
    }
}

impl From<&InitCluster> for v1::InitClusterRequest {
    fn from(init: &InitCluster) -> Self {
        let profiles = init.profiles.iter().map(v1::Profile::from).collect();
        Self {
            profiles,
            client_time_millis: init.client_time.map_or(0, |wall| wall.0),
            development_policy: init.development_policy,
        }
    }
}

impl TryFrom<v1::InitClusterRequest> for InitCluster {
    type Error = InvalidField;
    fn try_from(message: v1::InitClusterRequest) -> Parsed<Self> {
        let client_time = Some(WallMillis(message.client_time_millis)).filter(|wall| wall.0 > 0);
        Ok(Self {
            profiles: parse_all("profiles", message.profiles)?,
            client_time,
            development_policy: message.development_policy,
        })
    }
}

impl From<&JoinResult> for v1::JoinResponse {
    fn from(joined: &JoinResult) -> Self {
        let cluster = copy_bytes(&joined.cluster.0);
        let incarnation = copy_bytes(&joined.incarnation.0);
        Self {
            node: joined.node.0,
            cluster,
            incarnation,
        }
    }
}

impl TryFrom<v1::JoinResponse> for JoinResult {
    type Error = InvalidField;
    fn try_from(message: v1::JoinResponse) -> Parsed<Self> {
        let cluster = ClusterId(parse_fixed("cluster", &message.cluster)?);
        let incarnation = Incarnation(parse_fixed("incarnation", &message.incarnation)?);
        Ok(Self {
            node: NodeId(message.node),
            cluster,
            incarnation,
        })
    }
}

impl From<&TransferLeader> for v1::TransferLeaderRequest {
    fn from(transfer: &TransferLeader) -> Self {
        Self { to: transfer.to.0 }
    }
}

impl TryFrom<v1::TransferLeaderRequest> for TransferLeader {
    type Error = InvalidField;
    fn try_from(message: v1::TransferLeaderRequest) -> Parsed<Self> {
        Ok(Self {
            to: NodeId(message.to),
        })
    }
}

impl From<&VerifyShards> for v1::VerifyShardsRequest {
    fn from(verify: &VerifyShards) -> Self {
        Self {
            volume: copy_bytes(&verify.volume.0),
            shards: verify.shards.iter().map(v1::ShardName::from).collect(),
        }
    }
}

impl TryFrom<v1::VerifyShardsRequest> for VerifyShards {
    type Error = InvalidField;
    fn try_from(message: v1::VerifyShardsRequest) -> Parsed<Self> {
        let count = message.shards.len();
        if count == 0 || count > LIST_ROWS_MAX {
            return Err(InvalidField::new(
                "shards",
                format!("must contain 1 to {LIST_ROWS_MAX} shards, got {count}"),
            ));
        }
        Ok(Self {
            volume: VolumeId(parse_fixed("volume", &message.volume)?),
            shards: parse_all("shards", message.shards)?,
        })
    }
}

impl From<&ShardVerification> for v1::ShardVerification {
    fn from(verification: &ShardVerification) -> Self {
        let result = match verification {
            ShardVerification::Valid(root) => {
                v1::shard_verification::Result::ValidRoot(copy_bytes(&root.0))
            }
            ShardVerification::Missing(_) => v1::shard_verification::Result::Missing(true),
            ShardVerification::Corrupt(reason) => {
                v1::shard_verification::Result::Corrupt(reason.clone())
            }
        };
        Self {
            result: Some(result),
            epoch: if let ShardVerification::Missing(epoch) = verification {
                *epoch
            } else {
                0
            },
        }
    }
}

impl TryFrom<v1::ShardVerification> for ShardVerification {
    type Error = InvalidField;
    fn try_from(message: v1::ShardVerification) -> Parsed<Self> {
        Ok(match required("result", message.result)? {
            v1::shard_verification::Result::ValidRoot(root) => {
                Self::Valid(Digest(parse_fixed("valid_root", &root)?))
            }
            v1::shard_verification::Result::Missing(true) => Self::Missing(message.epoch),
            v1::shard_verification::Result::Missing(false) => {
                return Err(InvalidField::new("missing", "must be true when set"));
            }
            v1::shard_verification::Result::Corrupt(reason) => Self::Corrupt(reason),
        })
    }
}

/// Implements the conversions between [`Accepted`] and response messages that have no fields.
macro_rules! impl_empty_reply {
    ($($message:ident),*) => {
        $(
            impl From<&Accepted> for v1::$message {
                fn from(_: &Accepted) -> Self {
                    Self {}
                }
            }

            impl TryFrom<v1::$message> for Accepted {
                type Error = InvalidField;
                fn try_from(_: v1::$message) -> Parsed<Self> {
                    Ok(Self)
                }
            }
        )*
    };
}
impl_empty_reply!(TransferLeaderResponse, HeartbeatReply, StartScrubResponse);

#[cfg(test)]
mod tests {
    use super::*;

    fn invalid_field<T: std::fmt::Debug>(parsed: Parsed<T>) -> String {
        parsed.expect_err("the message is invalid").field
    }

    #[test]
    fn list_request_with_conflicting_filters_is_rejected() {
        let parse_request = |change: fn(&mut v1::ListRequest)| {
            let mut message = v1::ListRequest {
                tenant: "main".into(),
                ..Default::default()
            };
            change(&mut message);
            List::try_from(message)
        };
        assert_eq!(
            invalid_field(parse_request(|request| request.series = "1.2".into())),
            "series"
        );
        assert_eq!(
            invalid_field(parse_request(|request| request.prefix = "a/".into())),
            "prefix"
        );
        assert_eq!(
            invalid_field(parse_request(|request| {
                request.study = "1.2".into();
                request.bucket = "tapes".into();
            })),
            "bucket"
        );
        let studies = |request: &mut v1::ListRequest| {
            request.set_rows(v1::ListRows::Studies);
            request.study = "1.2".into();
        };
        assert_eq!(invalid_field(parse_request(studies)), "rows");
        assert!(matches!(
            parse_request(|request| request.bucket = "tapes".into()),
            Ok(List {
                scope: ListScope::Bucket { .. },
                ..
            })
        ));
    }

    #[test]
    fn verify_request_with_invalid_shard_count_is_rejected() {
        let name = v1::ShardName {
            write_id: copy_bytes(&[1; 16]),
            stripe: 0,
            shard: 1,
        };
        for count in [0, LIST_ROWS_MAX + 1] {
            let message = v1::VerifyShardsRequest {
                volume: copy_bytes(&[2; 16]),
                shards: vec![name.clone(); count],
            };
            assert_eq!(invalid_field(VerifyShards::try_from(message)), "shards");
        }
    }
}
