//! The declaration of every RPC.
//!
//! To add an RPC, define it in `proto/`, add an entry here, and write its handler. The build fails
//! until the handler exists. The section of the entry selects the component that handles it:
//!
//! - `node`: `node/service`, after `node/governance` has authorized the request.
//! - `node_without_arguments`: the same, for a request message without fields. Its body is not
//!   decoded.
//! - `governance`: `node/governance`.
//!
//! `request` and `reply` each name a Rust type and, after `as`, the [codec](super::codec) that maps
//! it to a protobuf message. [`Spec`] and [`Authorization`] describe the other fields.

use std::sync::Arc;

use bytes::{Buf, Bytes};
use pacsvault_authz::{Permission, certificate::RoleRule};
use pacsvault_model::{
    catalog::{
        Outcome,
        command::{DrainTarget, JoinNode},
    },
    health::{
        FailureScenario, Task,
        report::{DrainPlan, Health, Heartbeat, RepairOutcome, StopDecision, StopRequest, WhatIf},
    },
    ids::{LogIndex, NodeName, VolumeId, WallMillis},
    join::{JoinShards, JoinedShard},
    layout::Layout,
    origin::Principal,
    shard::DurableShard,
    site_cache::Inventory,
    wire::{Parsed, Proposal, ProposalMessage, v1},
};

use super::{
    codec::{Boxed, Codec, Converted, Encoded, Generated},
    macros::declare_rpcs,
    messages::{
        Accepted, CheckShard, Find, FindOutdated, FindPage, Freshness, GetShard, GetShards,
        InitCluster, JoinResult, List, ListPage, Locate, LocateResult, Lookup, LookupResult,
        NodeStatus, OutdatedPage, PutShard, ShardData, ShardVerification, TransferLeader,
        VerifyShards,
    },
    site_cache::{ListCachedShards, OfferShards, ProbeCache, ReportStudyUse},
    spec::{ActorUse, Authorization, Check, Effect, Lane, PolicyFreshness, Spec},
};
use crate::kv::CheckpointFile;

declare_rpcs! {
    node_without_arguments {
        /// Returns the node's view of itself and of the cluster.
        Status = "/pacsvault.admin.v1.Admin/Status" {
            request: GetStatus as v1::StatusRequest,
            reply: Box<NodeStatus> as Boxed<v1::StatusResponse>,
            roles: RoleRule::VIEW_STATUS, permission: Permission::STATUS, check: AnyTenant,
            effect: ReadOnly, policy: Local, actor: UnlessFromNode, lane: Control,
        }
        /// Returns the health of the cluster. The request is forwarded to the leader.
        Health = "/pacsvault.admin.v1.Admin/Health" {
            request: GetHealth as v1::HealthRequest,
            reply: Box<Health> as Boxed<v1::HealthResponse>,
            roles: RoleRule::VIEW_STATUS, permission: Permission::STATUS, check: AnyTenant,
            effect: ReadOnly, policy: Local, actor: UnlessFromNode, lane: Control,
        }
        /// Returns a log index that the leader has confirmed for a linearizable read.
        ReadIndex = "/pacsvault.internal.v1.Consensus/ReadIndex" {
            request: GetReadIndex as v1::ReadIndexRequest,
            reply: LogIndex as v1::ReadIndexReply,
            roles: RoleRule::RAFT, permission: Permission::OPERATE, check: Cluster,
            effect: ReadOnly, policy: Local, actor: UnlessFromNode, lane: Consensus,
        }
    }
    node {
        /// Writes a shard durably.
        PutShard = "/pacsvault.internal.v1.Shards/PutShard" {
            request: Box<PutShard> as v1::PutShardRequest,
            reply: DurableShard as Converted<v1::PutShardReply>,
            roles: RoleRule::WRITE_SHARDS, permission: Permission::STORE, check: AnyTenant,
            effect: Mutating, policy: Local, actor: Never, lane: Bulk,
        }
        /// Reads a shard or a part of it.
        GetShard = "/pacsvault.internal.v1.Shards/GetShard" {
            request: GetShard as Converted<v1::GetShardRequest>,
            reply: Box<ShardData> as v1::GetShardReply,
            roles: RoleRule::READ_SHARDS, permission: Permission::READ, check: AnyTenant,
            effect: ReadOnly, policy: Recent, actor: Always, lane: Bulk,
        }
        /// Reads several small shards. The transport turns it into [`Request::GetShard`] requests.
        GetShards = "/pacsvault.internal.v1.Shards/GetShards" {
            request: GetShards as v1::GetShardsRequest,
            reply: Vec<Option<ShardData>> as v1::GetShardsResponse,
            roles: RoleRule::READ_SHARDS, permission: Permission::READ, check: AnyTenant,
            effect: ReadOnly, policy: Recent, actor: Always, lane: Bulk,
        }
        /// Checks that a part of a shard is intact and durable.
        CheckShard = "/pacsvault.internal.v1.Shards/CheckShard" {
            request: CheckShard as Converted<v1::CheckShardRequest>,
            reply: v1::CheckShardResponse as Generated,
            roles: RoleRule::CHECK_SHARDS, permission: Permission::STORE, check: AnyTenant,
            effect: ReadOnly, policy: Local, actor: Never, lane: Bulk,
        }
        /// Concatenates ranges of shards, and returns the digest of the result.
        JoinShards = "/pacsvault.internal.v1.Shards/JoinShards" {
            request: Box<JoinShards> as Boxed<v1::JoinShardsRequest>,
            reply: JoinedShard as Converted<v1::JoinShardsResponse>,
            roles: RoleRule::REPAIR, permission: Permission::OPERATE, check: Cluster,
            effect: Mutating, policy: Local, actor: UnlessFromNode, lane: Control,
        }
        /// Returns the cluster layout with at least the given freshness.
        GetLayout = "/pacsvault.internal.v1.Catalog/GetLayout" {
            request: Freshness as Converted<v1::GetLayoutRequest>,
            reply: Arc<Layout> as v1::Layout,
            roles: RoleRule::VIEW_STATUS, permission: Permission::STATUS, check: NotBlocked,
            effect: ReadOnly, policy: Local, actor: Never, lane: Control,
        }
        /// Returns one version of an object.
        Lookup = "/pacsvault.internal.v1.Catalog/Lookup" {
            request: Lookup as Converted<v1::LookupRequest>,
            reply: LookupResult as Converted<v1::LookupResponse>,
            roles: RoleRule::READ_CATALOG, permission: Permission::READ, check: Content,
            effect: ReadOnly, policy: RecentOrIsolated, actor: Always, lane: Control,
        }
        /// Lists a tenant's objects, studies or buckets.
        List = "/pacsvault.internal.v1.Catalog/List" {
            request: List as Converted<v1::ListRequest>,
            reply: Box<ListPage> as Boxed<v1::ListResponse>,
            roles: RoleRule::READ_CATALOG, permission: Permission::READ, check: Content,
            effect: ReadOnly, policy: RecentOrIsolated, actor: Always, lane: Control,
        }
        /// Finds instances by SOP Instance UID.
        Locate = "/pacsvault.internal.v1.Catalog/Locate" {
            request: Locate as Converted<v1::LocateRequest>,
            reply: Box<LocateResult> as Boxed<v1::LocateResponse>,
            roles: RoleRule::READ_CATALOG, permission: Permission::READ, check: Content,
            effect: ReadOnly, policy: RecentOrIsolated, actor: Always, lane: Control,
        }
        /// Searches by DICOM attributes. Only nodes with a search database support this.
        Find = "/pacsvault.internal.v1.Catalog/Find" {
            request: Box<Find> as Boxed<v1::FindRequest>,
            reply: Box<FindPage> as Boxed<v1::FindResponse>,
            roles: RoleRule::READ_CATALOG, permission: Permission::READ, check: Content,
            effect: ReadOnly, policy: RecentOrIsolated, actor: Always, lane: Control,
        }
        /// Lists the records that are encrypted with an older key generation.
        Outdated = "/pacsvault.internal.v1.Catalog/Outdated" {
            request: FindOutdated as Converted<v1::OutdatedRequest>,
            reply: Box<OutdatedPage> as Boxed<v1::OutdatedResponse>,
            roles: RoleRule::REWRAP, permission: Permission::OPERATE, check: Cluster,
            effect: ReadOnly, policy: Latest, actor: Always, lane: Control,
        }
        /// Proposes catalog commands, and returns one outcome for each. The request is forwarded to
        /// the leader.
        Propose = "/pacsvault.internal.v1.Catalog/Propose" {
            request: Proposal as ProposalMessage,
            reply: Vec<Outcome> as v1::ProposeResponse,
            roles: RoleRule::MODIFY_CATALOG, permission: Permission::PROPOSE, check: PerCommand,
            effect: Mutating, policy: Recent, actor: Always, lane: Control,
        }
        /// Delivers a Raft message, which only the consensus crate interprets.
        Raft = "/pacsvault.internal.v1.Consensus/Raft" {
            request: Bytes as v1::RaftMessage,
            reply: Bytes as v1::RaftMessage,
            roles: RoleRule::RAFT, permission: Permission::OPERATE, check: Cluster,
            effect: Mutating, policy: Local, actor: UnlessFromNode, lane: Consensus,
        }
        /// Lists the files of a Raft snapshot.
        SnapshotFiles = "/pacsvault.internal.v1.Consensus/SnapshotFiles" {
            request: v1::SnapshotFilesRequest as Generated,
            reply: Vec<CheckpointFile> as v1::SnapshotFilesReply,
            roles: RoleRule::RAFT, permission: Permission::OPERATE, check: Cluster,
            effect: ReadOnly, policy: Local, actor: UnlessFromNode, lane: Control,
        }
        /// Reads a part of a snapshot file.
        SnapshotRead = "/pacsvault.internal.v1.Consensus/SnapshotRead" {
            request: v1::SnapshotReadRequest as Generated,
            reply: Bytes as v1::SnapshotReadReply,
            roles: RoleRule::RAFT, permission: Permission::OPERATE, check: Cluster,
            effect: ReadOnly, policy: Local, actor: UnlessFromNode, lane: Bulk,
        }
        /// Adds the calling node to the cluster.
        Join = "/pacsvault.admin.v1.Admin/Join" {
            request: JoinNode as Converted<v1::JoinNode>,
            reply: JoinResult as Converted<v1::JoinResponse>,
            roles: RoleRule::JOIN, permission: Permission::OPERATE, check: Cluster,
            effect: Mutating, policy: Local, actor: UnlessFromNode, lane: Control,
        }
        /// Creates a cluster that consists of the receiving node.
        InitCluster = "/pacsvault.admin.v1.Admin/InitCluster" {
            request: InitCluster as Converted<v1::InitClusterRequest>,
            reply: JoinResult as Converted<v1::JoinResponse>,
            roles: RoleRule::CHANGE_CLUSTER, permission: Permission::OPERATE, check: Cluster,
            effect: Mutating, policy: Local, actor: UnlessFromNode, lane: Control,
        }
        /// Transfers leadership to another node.
        TransferLeader = "/pacsvault.admin.v1.Admin/TransferLeader" {
            request: TransferLeader as Converted<v1::TransferLeaderRequest>,
            reply: Accepted as Converted<v1::TransferLeaderResponse>,
            roles: RoleRule::CHANGE_CLUSTER, permission: Permission::OPERATE, check: Cluster,
            effect: Mutating, policy: Local, actor: UnlessFromNode, lane: Control,
        }
        /// Delivers a heartbeat, and fails unless the receiver is the leader. It uses the consensus
        /// lane so that a large listing cannot delay it and make the node appear to be down.
        Heartbeat = "/pacsvault.internal.v1.Healing/Heartbeat" {
            request: Box<Heartbeat> as Boxed<v1::HeartbeatRequest>,
            reply: Accepted as Converted<v1::HeartbeatReply>,
            roles: RoleRule::REPAIR, permission: Permission::OPERATE, check: Cluster,
            effect: Mutating, policy: Local, actor: UnlessFromNode, lane: Consensus,
        }
        /// Repairs or moves a stripe for the leader, and returns when the work has finished.
        Repair = "/pacsvault.internal.v1.Healing/Repair" {
            request: Box<Task> as Boxed<v1::RepairRequest>,
            reply: RepairOutcome as Converted<v1::RepairReply>,
            roles: RoleRule::REPAIR, permission: Permission::OPERATE, check: Cluster,
            effect: Mutating, policy: Local, actor: UnlessFromNode, lane: Control,
        }
        /// Evaluates the health checks on the node that receives the request.
        CheckHealth = "/pacsvault.admin.v1.Admin/CheckHealth" {
            request: Box<v1::CheckHealthRequest> as Generated,
            reply: Box<v1::HealthReport> as Generated,
            roles: RoleRule::VIEW_STATUS, permission: Permission::STATUS, check: AnyTenant,
            effect: ReadOnly, policy: Local, actor: UnlessFromNode, lane: Control,
        }
        /// Returns the node's evidence for the health checks.
        GetEvidence = "/pacsvault.internal.v1.Monitoring/GetEvidence" {
            request: v1::GetEvidenceRequest as Generated,
            reply: Box<v1::NodeEvidence> as Generated,
            roles: RoleRule::COLLECT_EVIDENCE, permission: Permission::OPERATE, check: Cluster,
            effect: ReadOnly, policy: Local, actor: UnlessFromNode, lane: Control,
        }
        /// Responds immediately, so that the caller can measure the round-trip time.
        Ping = "/pacsvault.internal.v1.Monitoring/Ping" {
            request: v1::PingRequest as Generated,
            reply: v1::PingResponse as Generated,
            roles: RoleRule::PROBE, permission: Permission::STATUS, check: NotBlocked,
            effect: ReadOnly, policy: Local, actor: Never, lane: Control,
        }
        /// Records the state of the calling gateway, and optionally changes its registration.
        SendGatewayHeartbeat = "/pacsvault.internal.v1.Monitoring/SendGatewayHeartbeat" {
            request: Box<v1::SendGatewayHeartbeatRequest> as Generated,
            reply: Box<v1::SendGatewayHeartbeatResponse> as Generated,
            roles: RoleRule::GATEWAY_HEARTBEAT, permission: Permission::STATUS, check: NotBlocked,
            effect: Mutating, policy: Local, actor: Never, lane: Control,
        }
        /// Receives and returns a payload, so that the caller can measure the throughput.
        ProbeLink = "/pacsvault.internal.v1.Monitoring/ProbeLink" {
            request: v1::ProbeLinkRequest as Generated,
            reply: v1::ProbeLinkResponse as Generated,
            roles: RoleRule::PROBE, permission: Permission::STATUS, check: NotBlocked,
            effect: ReadOnly, policy: Local, actor: Never, lane: Bulk,
        }
        /// Reports whether the node has removed the data of an erasure from its files.
        GetSweepStatus = "/pacsvault.internal.v1.Healing/GetSweepStatus" {
            request: Box<v1::GetSweepStatusRequest> as Generated,
            reply: Box<v1::GetSweepStatusResponse> as Generated,
            roles: RoleRule::REPAIR, permission: Permission::OPERATE, check: Cluster,
            effect: ReadOnly, policy: Local, actor: UnlessFromNode, lane: Control,
        }
        /// Returns whether the node has a site cache.
        ProbeCache = "/pacsvault.internal.v1.SiteCache/ProbeCache" {
            request: ProbeCache as Converted<v1::ProbeCacheRequest>,
            reply: v1::ProbeCacheResponse as Generated,
            roles: RoleRule::FIND_CACHE, permission: Permission::STATUS, check: NotBlocked,
            effect: ReadOnly, policy: Local, actor: Never, lane: Control,
        }
        /// Lists the cached shards of a study. The guard also checks the study's scope.
        ListCachedShards = "/pacsvault.internal.v1.SiteCache/ListCachedShards" {
            request: ListCachedShards as Converted<v1::ListCachedShardsRequest>,
            reply: Inventory as v1::ListCachedShardsResponse,
            roles: RoleRule::USE_CACHE, permission: Permission::READ, check: AnyTenant,
            effect: ReadOnly, policy: Local, actor: Always, lane: Control,
        }
        /// Passes fetched shards to the site cache. The guard also checks the study's scope.
        OfferShards = "/pacsvault.internal.v1.SiteCache/OfferShards" {
            request: OfferShards as Converted<v1::OfferShardsRequest>,
            reply: v1::OfferShardsResponse as Generated,
            roles: RoleRule::USE_CACHE, permission: Permission::READ, check: AnyTenant,
            effect: Mutating, policy: Local, actor: Always, lane: Bulk,
        }
        /// Reports a read or a write of a study. The guard also checks the permission for it.
        ReportStudyUse = "/pacsvault.internal.v1.SiteCache/ReportStudyUse" {
            request: ReportStudyUse as Converted<v1::ReportStudyUseRequest>,
            reply: v1::ReportStudyUseResponse as Generated,
            roles: RoleRule::USE_CACHE, permission: Permission::STATUS, check: AnyTenant,
            effect: Mutating, policy: Local, actor: Always, lane: Control,
        }
        /// Starts to cache a study in a site, and returns the progress.
        WarmCache = "/pacsvault.internal.v1.SiteCache/WarmCache" {
            request: Box<v1::WarmCacheRequest> as Generated,
            reply: Box<v1::WarmCacheResponse> as Generated,
            roles: RoleRule::ADMINISTER, permission: Permission::OPERATE, check: Cluster,
            effect: Mutating, policy: Local, actor: UnlessFromNode, lane: Control,
        }
        /// Returns the size and the hit counts of the site caches.
        GetCacheStatus = "/pacsvault.internal.v1.SiteCache/GetCacheStatus" {
            request: Box<v1::GetCacheStatusRequest> as Generated,
            reply: Box<v1::GetCacheStatusResponse> as Generated,
            roles: RoleRule::VIEW_STATUS, permission: Permission::STATUS, check: AnyTenant,
            effect: ReadOnly, policy: Local, actor: UnlessFromNode, lane: Control,
        }
        /// Predicts the effect of losing sites, nodes or volumes.
        WhatIf = "/pacsvault.admin.v1.Admin/WhatIf" {
            request: FailureScenario as v1::WhatIfRequest,
            reply: Box<WhatIf> as Boxed<v1::WhatIfResponse>,
            roles: RoleRule::VIEW_STATUS, permission: Permission::STATUS, check: AnyTenant,
            effect: ReadOnly, policy: Local, actor: UnlessFromNode, lane: Control,
        }
        /// Predicts the effect of draining a node or a volume.
        DrainPlan = "/pacsvault.admin.v1.Admin/DrainPlan" {
            request: DrainTarget as v1::DrainPlanRequest,
            reply: Box<DrainPlan> as Boxed<v1::DrainPlanResponse>,
            roles: RoleRule::VIEW_STATUS, permission: Permission::STATUS, check: AnyTenant,
            effect: ReadOnly, policy: Local, actor: UnlessFromNode, lane: Control,
        }
        /// Returns the usable capacity of each profile. The request is forwarded to the leader.
        GetCapacity = "/pacsvault.admin.v1.Admin/GetCapacity" {
            request: Box<v1::GetCapacityRequest> as Generated,
            reply: Box<v1::CapacityReport> as Generated,
            roles: RoleRule::VIEW_STATUS, permission: Permission::STATUS, check: AnyTenant,
            effect: ReadOnly, policy: Local, actor: UnlessFromNode, lane: Control,
        }
        /// Returns the backlog and the state of packing. The request is forwarded to the leader.
        GetPackingStatus = "/pacsvault.admin.v1.Admin/GetPackingStatus" {
            request: Box<v1::GetPackingStatusRequest> as Generated,
            reply: Box<v1::PackingStatus> as Generated,
            roles: RoleRule::VIEW_STATUS, permission: Permission::STATUS, check: AnyTenant,
            effect: ReadOnly, policy: Local, actor: UnlessFromNode, lane: Control,
        }
        /// Packs studies without waiting until they are idle. The request is forwarded to the leader.
        RequestPacking = "/pacsvault.admin.v1.Admin/RequestPacking" {
            request: Box<v1::RequestPackingRequest> as Generated,
            reply: Box<v1::RequestPackingResponse> as Generated,
            roles: RoleRule::ADMINISTER, permission: Permission::OPERATE, check: Cluster,
            effect: Mutating, policy: Local, actor: UnlessFromNode, lane: Control,
        }
        /// Starts or continues a rewrite task for the leader.
        RunRewriteTask = "/pacsvault.internal.v1.Healing/RunRewriteTask" {
            request: Box<v1::RunRewriteTaskRequest> as Generated,
            reply: Box<v1::RunRewriteTaskResponse> as Generated,
            roles: RoleRule::REPAIR, permission: Permission::OPERATE, check: Cluster,
            effect: Mutating, policy: Local, actor: UnlessFromNode, lane: Control,
        }
        /// Checks whether a node can be stopped safely, and if so acquires the disruption lease.
        /// The request is forwarded to the leader.
        OkToStop = "/pacsvault.admin.v1.Admin/OkToStop" {
            request: StopRequest as v1::OkToStopRequest,
            reply: StopDecision as Converted<v1::OkToStopResponse>,
            roles: RoleRule::ADMINISTER, permission: Permission::STOP_NODE, check: Cluster,
            effect: Mutating, policy: Local, actor: UnlessFromNode, lane: Control,
        }
        /// Starts to scrub one or all of the node's volumes at full speed, and returns immediately.
        StartScrub = "/pacsvault.admin.v1.Admin/StartScrub" {
            request: Option<VolumeId> as v1::StartScrubRequest,
            reply: Accepted as Converted<v1::StartScrubResponse>,
            roles: RoleRule::ADMINISTER, permission: Permission::OPERATE, check: Cluster,
            effect: Mutating, policy: Local, actor: UnlessFromNode, lane: Control,
        }
        /// Ends the security warnings that the node reports.
        AcknowledgeWarning = "/pacsvault.admin.v1.Admin/AcknowledgeWarning" {
            request: Box<v1::AcknowledgeWarningRequest> as Generated,
            reply: v1::AcknowledgeWarningResponse as Generated,
            roles: RoleRule::ACKNOWLEDGE, permission: Permission::ACKNOWLEDGE, check: Cluster,
            effect: Mutating, policy: Latest, actor: Always, lane: Control,
        }
        /// Verifies shards on disk, and returns one result for each, in order.
        VerifyShards = "/pacsvault.admin.v1.Admin/VerifyShards" {
            request: VerifyShards as Converted<v1::VerifyShardsRequest>,
            reply: Vec<ShardVerification> as v1::VerifyShardsResponse,
            roles: RoleRule::VERIFY_SHARDS, permission: Permission::OPERATE, check: Cluster,
            effect: ReadOnly, policy: Local, actor: UnlessFromNode, lane: Control,
        }
    }
    governance {
        /// Returns the requester's grants, and optionally checks that it can write to a tenant.
        CheckAccess = "/pacsvault.admin.v1.Governance/CheckAccess" {
            request: Box<v1::CheckAccessRequest> as Generated,
            reply: Box<v1::CheckAccessResponse> as Generated,
            roles: RoleRule::READ_GOVERNANCE, permission: Permission::STATUS, check: Handler,
            effect: ReadOnly, policy: Local, actor: Always, lane: Control,
        }
        /// Returns a tenant's policy, legal holds, approval requests and trash usage.
        GetOverview = "/pacsvault.admin.v1.Governance/GetOverview" {
            request: Box<v1::GetOverviewRequest> as Generated,
            reply: Box<v1::GetOverviewResponse> as Generated,
            roles: RoleRule::READ_GOVERNANCE, permission: Permission::EXPLAIN, check: Handler,
            effect: ReadOnly, policy: Latest, actor: Always, lane: Control,
        }
        /// Returns the storage usage and the storage quotas of tenants.
        GetUsage = "/pacsvault.admin.v1.Governance/GetUsage" {
            request: Box<v1::GetUsageRequest> as Generated,
            reply: Box<v1::GetUsageResponse> as Generated,
            roles: RoleRule::READ_GOVERNANCE, permission: Permission::EXPLAIN, check: Handler,
            effect: ReadOnly, policy: Latest, actor: Always, lane: Control,
        }
        /// Returns the cluster configuration.
        GetConfig = "/pacsvault.admin.v1.Governance/GetConfig" {
            request: Box<v1::GetConfigRequest> as Generated,
            reply: Box<v1::GetConfigResponse> as Generated,
            roles: RoleRule::READ_GOVERNANCE, permission: Permission::READ_CONFIG, check: Handler,
            effect: ReadOnly, policy: Latest, actor: Always, lane: Control,
        }
        /// Starts a task on gateways, or returns its progress.
        RunGatewayTask = "/pacsvault.admin.v1.Governance/RunGatewayTask" {
            request: Box<v1::GatewayTask> as Generated,
            reply: Box<v1::GatewayTaskStatus> as Generated,
            roles: RoleRule::GATEWAY_TASKS, permission: Permission::READ_CONFIG, check: Handler,
            effect: Mutating, policy: Latest, actor: Always, lane: Control,
        }
        /// Returns the status of backups, restore tests, offline media and the trash.
        GetProtectionStatus = "/pacsvault.admin.v1.Governance/GetProtectionStatus" {
            request: Box<v1::GetProtectionStatusRequest> as Generated,
            reply: Box<v1::GetProtectionStatusResponse> as Generated,
            roles: RoleRule::VIEW_STATUS, permission: Permission::STATUS, check: Handler,
            effect: ReadOnly, policy: Local, actor: UnlessFromNode, lane: Control,
        }
        /// Records the weak security settings of the calling gateway.
        ReportGatewaySettings = "/pacsvault.admin.v1.Governance/ReportGatewaySettings" {
            request: Box<v1::ReportGatewaySettingsRequest> as Generated,
            reply: Box<v1::ReportGatewaySettingsResponse> as Generated,
            roles: RoleRule::REPORT_SETTINGS, permission: Permission::STATUS, check: NotBlocked,
            effect: Mutating, policy: Local, actor: Never, lane: Control,
        }
        /// Returns the weak security settings of this node and of the gateways that report to it.
        GetWeakSettings = "/pacsvault.admin.v1.Governance/GetWeakSettings" {
            request: Box<v1::GetWeakSettingsRequest> as Generated,
            reply: Box<v1::GetWeakSettingsResponse> as Generated,
            roles: RoleRule::VIEW_SETTINGS, permission: Permission::READ_POLICY, check: Cluster,
            effect: ReadOnly, policy: Recent, actor: Always, lane: Control,
        }
        /// Reports which key generations are in use.
        GetKeyUsage = "/pacsvault.admin.v1.Governance/GetKeyUsage" {
            request: Box<v1::GetKeyUsageRequest> as Generated,
            reply: Box<v1::GetKeyUsageResponse> as Generated,
            roles: RoleRule::READ_CATALOG, permission: Permission::STATUS, check: AnyTenant,
            effect: ReadOnly, policy: Local, actor: UnlessFromNode, lane: Control,
        }
        /// Explains why studies are retained.
        ExplainRetention = "/pacsvault.admin.v1.Governance/ExplainRetention" {
            request: Box<v1::ExplainRetentionRequest> as Generated,
            reply: Box<v1::ExplainRetentionResponse> as Generated,
            roles: RoleRule::READ_GOVERNANCE, permission: Permission::EXPLAIN, check: Handler,
            effect: ReadOnly, policy: Latest, actor: Always, lane: Control,
        }
        /// Returns the effect and the steps of a job.
        PlanJob = "/pacsvault.admin.v1.Governance/PlanJob" {
            request: Box<v1::PlanJobRequest> as Generated,
            reply: Box<v1::JobPlan> as Generated,
            roles: RoleRule::READ_GOVERNANCE, permission: Permission::EXPLAIN, check: Handler,
            effect: ReadOnly, policy: Latest, actor: Always, lane: Control,
        }
        /// Lists the jobs of a tenant.
        ListJobs = "/pacsvault.admin.v1.Governance/ListJobs" {
            request: Box<v1::ListJobsRequest> as Generated,
            reply: Box<v1::ListJobsResponse> as Generated,
            roles: RoleRule::READ_GOVERNANCE, permission: Permission::STATUS, check: Handler,
            effect: ReadOnly, policy: Latest, actor: Always, lane: Control,
        }
        /// Returns a page of the audit log.
        ReadAuditLog = "/pacsvault.admin.v1.Governance/ReadAuditLog" {
            request: Box<v1::ReadAuditLogRequest> as Generated,
            reply: Box<v1::ReadAuditLogResponse> as Generated,
            roles: RoleRule::READ_GOVERNANCE, permission: Permission::AUDIT, check: Handler,
            effect: ReadOnly, policy: Latest, actor: Always, lane: Control,
        }
        /// Places a legal hold.
        PlaceHold = "/pacsvault.admin.v1.Governance/PlaceHold" {
            request: Box<v1::PlaceHoldRequest> as Generated,
            reply: Box<v1::PlaceHoldResponse> as Generated,
            roles: RoleRule::MODIFY_GOVERNANCE, permission: Permission::CURATE.for_action("hold"), check: Handler,
            effect: Mutating, policy: Latest, actor: Always, lane: Control,
        }
        /// Returns the correction, the patient rules and the rejections that apply to a study.
        GetStudyView = "/pacsvault.admin.v1.Governance/GetStudyView" {
            request: Box<v1::GetStudyViewRequest> as Generated,
            reply: Box<v1::StudyView> as Generated,
            roles: RoleRule::READ_CATALOG, permission: Permission::READ, check: Handler,
            effect: ReadOnly, policy: RecentOrIsolated, actor: Always, lane: Control,
        }
        /// Returns what the local replica knows about an instance that is about to be stored.
        DescribeArrival = "/pacsvault.admin.v1.Governance/DescribeArrival" {
            request: Box<v1::DescribeArrivalRequest> as Generated,
            reply: Box<v1::Arrival> as Generated,
            roles: RoleRule::READ_CATALOG, permission: Permission::STORE, check: Handler,
            effect: ReadOnly, policy: Local, actor: Always, lane: Control,
        }
        /// Returns the senders to whom instances can be confirmed.
        ListSenders = "/pacsvault.admin.v1.Governance/ListSenders" {
            request: Box<v1::ListSendersRequest> as Generated,
            reply: Box<v1::ListSendersResponse> as Generated,
            roles: RoleRule::READ_CATALOG, permission: Permission::READ, check: Handler,
            effect: ReadOnly, policy: Recent, actor: Always, lane: Control,
        }
        /// Describes a patient.
        GetPatient = "/pacsvault.admin.v1.Governance/GetPatient" {
            request: Box<v1::GetPatientRequest> as Generated,
            reply: Box<v1::PatientDescription> as Generated,
            roles: RoleRule::READ_GOVERNANCE, permission: Permission::EXPLAIN_PATIENT, check: Handler,
            effect: ReadOnly, policy: Latest, actor: Always, lane: Control,
        }
        /// Merges patients, undoes a merge, or updates demographics.
        ChangePatient = "/pacsvault.admin.v1.Governance/ChangePatient" {
            request: Box<v1::ChangePatientRequest> as Generated,
            reply: Box<v1::ChangePatientResponse> as Generated,
            roles: RoleRule::MODIFY_GOVERNANCE, permission: Permission::RECONCILE, check: Handler,
            effect: Mutating, policy: Latest, actor: Always, lane: Control,
        }
        /// Returns the conflicts that await review.
        ListConflicts = "/pacsvault.admin.v1.Governance/ListConflicts" {
            request: Box<v1::ListConflictsRequest> as Generated,
            reply: Box<v1::ListConflictsResponse> as Generated,
            roles: RoleRule::READ_GOVERNANCE, permission: Permission::EXPLAIN_PATIENT, check: Handler,
            effect: ReadOnly, policy: Latest, actor: Always, lane: Control,
        }
        /// Returns the studies and buckets that a disaster recovery must copy next.
        ListNearline = "/pacsvault.admin.v1.Governance/ListNearline" {
            request: Box<v1::ListNearlineRequest> as Generated,
            reply: Box<v1::ListNearlineResponse> as Generated,
            roles: RoleRule::READ_GOVERNANCE, permission: Permission::OPERATE, check: Handler,
            effect: ReadOnly, policy: Latest, actor: Always, lane: Control,
        }
        /// Returns one page of the changes that await a decision after a rewind.
        ListReviewItems = "/pacsvault.admin.v1.Governance/ListReviewItems" {
            request: Box<v1::ListReviewItemsRequest> as Generated,
            reply: Box<v1::ListReviewItemsResponse> as Generated,
            roles: RoleRule::READ_GOVERNANCE, permission: Permission::EXPLAIN, check: Handler,
            effect: ReadOnly, policy: Latest, actor: Always, lane: Control,
        }
        /// Returns one page of a tenant's change feed.
        ReadFeed = "/pacsvault.admin.v1.Governance/ReadFeed" {
            request: Box<v1::ReadFeedRequest> as Generated,
            reply: Box<v1::ReadFeedResponse> as Generated,
            roles: RoleRule::READ_CATALOG, permission: Permission::READ_FEED, check: Handler,
            effect: ReadOnly, policy: Recent, actor: Always, lane: Control,
        }
        /// Returns what has changed in a tenant, for a backup.
        ExportChanges = "/pacsvault.admin.v1.Governance/ExportChanges" {
            request: Box<v1::ExportChangesRequest> as Generated,
            reply: Box<v1::ExportChangesResponse> as Generated,
            roles: RoleRule::READ_GOVERNANCE, permission: Permission::EXPORT_CHANGES, check: Handler,
            effect: ReadOnly, policy: Latest, actor: Always, lane: Control,
        }
        /// Creates a share link for a study.
        CreateShare = "/pacsvault.admin.v1.Governance/CreateShare" {
            request: Box<v1::CreateShareRequest> as Generated,
            reply: Box<v1::ShareSummary> as Generated,
            roles: RoleRule::MODIFY_GOVERNANCE, permission: Permission::CURATE.for_action("share"), check: Handler,
            effect: Mutating, policy: Latest, actor: Always, lane: Control,
        }
        /// Lists share links.
        ListShares = "/pacsvault.admin.v1.Governance/ListShares" {
            request: Box<v1::ListSharesRequest> as Generated,
            reply: Box<v1::ListSharesResponse> as Generated,
            roles: RoleRule::READ_GOVERNANCE, permission: Permission::LIST_SHARES, check: Handler,
            effect: ReadOnly, policy: Latest, actor: Always, lane: Control,
        }
        /// Describes the share link whose secret accompanies the request.
        OpenShare = "/pacsvault.admin.v1.Governance/OpenShare" {
            request: Box<v1::OpenShareRequest> as Generated,
            reply: Box<v1::ShareSummary> as Generated,
            roles: RoleRule::READ_GOVERNANCE, permission: Permission::READ, check: Handler,
            effect: ReadOnly, policy: Local, actor: UnlessFromNode, lane: Control,
        }
        /// Grants the signed-in user emergency access to a patient's studies.
        RequestEmergencyAccess = "/pacsvault.admin.v1.Governance/RequestEmergencyAccess" {
            request: Box<v1::EmergencyAccessRequest> as Generated,
            reply: Box<v1::EmergencyAccessResponse> as Generated,
            roles: RoleRule::MODIFY_GOVERNANCE, permission: Permission::EMERGENCY, check: Handler,
            effect: Mutating, policy: Latest, actor: Always, lane: Control,
        }
        /// Reports where data of an erased study may remain.
        VerifyErasure = "/pacsvault.admin.v1.Governance/VerifyErasure" {
            request: Box<v1::VerifyErasureRequest> as Generated,
            reply: Box<v1::VerifyErasureResponse> as Generated,
            roles: RoleRule::READ_GOVERNANCE, permission: Permission::EXPLAIN, check: Handler,
            effect: ReadOnly, policy: Latest, actor: Always, lane: Control,
        }
        /// Writes a gateway's counts of failed authentications to the audit log.
        ReportAuthenticationFailures = "/pacsvault.admin.v1.Governance/ReportAuthenticationFailures" {
            request: Box<v1::ReportAuthenticationFailuresRequest> as Generated,
            reply: Box<v1::ReportAuthenticationFailuresResponse> as Generated,
            roles: RoleRule::REPORT_FAILURES, permission: Permission::STATUS, check: NotBlocked,
            effect: Mutating, policy: Local, actor: Never, lane: Control,
        }
        /// Lists buckets, or the tenants that have buckets.
        ListBuckets = "/pacsvault.internal.v1.Buckets/ListBuckets" {
            request: Box<v1::ListBucketsRequest> as Generated,
            reply: Box<v1::ListBucketsResponse> as Generated,
            roles: RoleRule::READ_CATALOG, permission: Permission::STATUS, check: Handler,
            effect: ReadOnly, policy: Recent, actor: Always, lane: Control,
        }
        /// Lists the objects or object versions in a bucket.
        ListObjects = "/pacsvault.internal.v1.Buckets/ListObjects" {
            request: Box<v1::ListObjectsRequest> as Generated,
            reply: Box<v1::ListObjectsResponse> as Generated,
            roles: RoleRule::READ_CATALOG, permission: Permission::LIST, check: Handler,
            effect: ReadOnly, policy: Recent, actor: Always, lane: Control,
        }
        /// Lists the objects of a bucket that have changed since an earlier call.
        ListChangedObjects = "/pacsvault.internal.v1.Buckets/ListChangedObjects" {
            request: Box<v1::ListChangedObjectsRequest> as Generated,
            reply: Box<v1::ListChangedObjectsResponse> as Generated,
            roles: RoleRule::READ_CATALOG, permission: Permission::LIST, check: Handler,
            effect: ReadOnly, policy: Recent, actor: Always, lane: Control,
        }
        /// Lists the multipart uploads in a bucket.
        ListUploads = "/pacsvault.internal.v1.Buckets/ListUploads" {
            request: Box<v1::ListUploadsRequest> as Generated,
            reply: Box<v1::ListUploadsResponse> as Generated,
            roles: RoleRule::READ_CATALOG, permission: Permission::LIST_UPLOADS, check: Handler,
            effect: ReadOnly, policy: Recent, actor: Always, lane: Control,
        }
        /// Returns an S3 access key to a gateway.
        GetAccessKey = "/pacsvault.internal.v1.Buckets/GetAccessKey" {
            request: Box<v1::GetAccessKeyRequest> as Generated,
            reply: Box<v1::AccessKey> as Generated,
            roles: RoleRule::READ_CATALOG, permission: Permission::STATUS, check: Handler,
            effect: ReadOnly, policy: Recent, actor: Always, lane: Control,
        }
        /// Encrypts the secret of an S3 access key for storage in the policy.
        EncryptSecret = "/pacsvault.internal.v1.Buckets/EncryptSecret" {
            request: Box<v1::EncryptSecretRequest> as Generated,
            reply: Box<v1::EncryptSecretResponse> as Generated,
            roles: RoleRule::READ_CATALOG, permission: Permission::ENCRYPT_SECRET, check: Cluster,
            effect: ReadOnly, policy: Local, actor: UnlessFromNode, lane: Control,
        }
    }
}

/// The paths of the RPCs that a node serves with its own coordinator. The guard authorizes the requests
/// that the coordinator makes on behalf of the caller.
pub const DELEGATED_METHODS: [(&str, RoleRule); 14] = [
    (
        "/pacsvault.dicom.v1.DicomService/Store",
        RoleRule::WRITE_STUDIES,
    ),
    (
        "/pacsvault.dicom.v1.DicomService/Find",
        RoleRule::READ_STUDIES,
    ),
    (
        "/pacsvault.dicom.v1.DicomService/Retrieve",
        RoleRule::READ_STUDIES,
    ),
    (
        "/pacsvault.dicom.v1.DicomService/Commit",
        RoleRule::WRITE_STUDIES,
    ),
    (
        "/pacsvault.dicom.v1.DicomService/GetReceipt",
        RoleRule::READ_STUDIES,
    ),
    (
        "/pacsvault.dicom.v1.DicomService/ReadFeed",
        RoleRule::READ_STUDIES,
    ),
    (
        "/pacsvault.dicom.v1.DicomService/ListNodes",
        RoleRule::VIEW_STATUS,
    ),
    (
        "/pacsvault.internal.v1.Archive/Put",
        RoleRule::WRITE_STUDIES,
    ),
    ("/pacsvault.internal.v1.Archive/Get", RoleRule::READ_STUDIES),
    (
        "/pacsvault.internal.v1.Archive/Head",
        RoleRule::READ_STUDIES,
    ),
    (
        "/pacsvault.internal.v1.Archive/List",
        RoleRule::READ_STUDIES,
    ),
    (
        "/pacsvault.internal.v1.Archive/Delete",
        RoleRule::WRITE_STUDIES,
    ),
    (
        "/pacsvault.internal.v1.Archive/Verify",
        RoleRule::READ_STUDIES,
    ),
    (
        "/pacsvault.internal.v1.Archive/Receipt",
        RoleRule::READ_STUDIES,
    ),
];

/// Returns the path of an RPC without its package, such as `Catalog/Lookup`.
pub fn operation_name(path: &str) -> &str {
    path.rsplit('.').next().unwrap_or(path)
}

/// A request type together with the type of its reply.
pub trait Call: Clone + Send + 'static {
    /// The type of the reply.
    type Reply: Send;
    /// Wraps the value in its [`Request`] variant.
    fn request(self) -> Request;
    /// Unwraps `reply`, or returns `None` if it belongs to a different RPC.
    fn reply(reply: Reply) -> Option<Self::Reply>;
}

impl Method {
    /// Returns the method with the given gRPC path.
    pub fn from_path(path: &str) -> Option<Self> {
        Self::ALL
            .iter()
            .copied()
            .find(|method| method.spec().path == path)
    }

    /// Returns whether a node can call the method before it is a member.
    pub fn is_needed_to_join(self) -> bool {
        matches!(self, Self::Status | Self::Join)
    }

    /// Returns the permission that the method declares.
    pub fn permission(self) -> Permission {
        self.spec().authorization.permission
    }
}

impl Reply {
    /// Returns the time of the sender's last contact with a leader, if the reply is stale.
    pub fn stale_since(&self) -> Option<WallMillis> {
        if let Self::Stale { since, .. } = self {
            Some(*since)
        } else {
            None
        }
    }

    /// Wraps the reply in [`Reply::Stale`] if `since` is set.
    #[must_use]
    pub fn with_stale_since(self, since: Option<WallMillis>) -> Self {
        match since {
            Some(since) => Self::Stale {
                since,
                reply: Box::new(self),
            },
            None => self,
        }
    }
}

impl Request {
    /// Returns the requested time if this is a point-in-time read.
    pub fn as_of(&self) -> Option<WallMillis> {
        match self {
            Self::Lookup(Lookup { freshness, .. }) | Self::List(List { freshness, .. }) => {
                freshness.as_of()
            }
            Self::Locate(locate) => locate.freshness.as_of(),
            Self::Find(find) => find.freshness.as_of(),
            _ => None,
        }
    }

    /// Returns whether the request changes nothing except the audit log, so that it does not matter
    /// to the caller whether it was executed.
    pub fn is_read_only(&self) -> bool {
        self.method().spec().effect == Effect::ReadOnly
    }

    /// Returns how a node applies the access policy to this request.
    ///
    /// The result is the authorization that its method declares, except that a [`Request::Forward`]
    /// keeps the permission of the inner request only if that request is checked with
    /// [`Check::AnyTenant`]. Otherwise it requires the cluster-wide operator role.
    pub fn authorization(&self) -> Authorization {
        if let Self::Forward { request, .. } = self {
            let inner = request.authorization();
            let is_inherited =
                inner.check == Check::AnyTenant && !matches!(**request, Self::Forward { .. });
            return Authorization {
                permission: if is_inherited {
                    inner.permission
                } else {
                    Permission::OPERATE
                },
                check: if is_inherited {
                    Check::AnyTenant
                } else {
                    Check::Cluster
                },
                policy: PolicyFreshness::Local,
                actor: ActorUse::UnlessFromNode,
            };
        }
        self.method().spec().authorization
    }
}
