//! An in-memory cluster behind the `Peer` trait. It has three sites of two nodes, and each node has
//! one volume. Its minimal catalog accepts every commit, and tests can inject faults per node.

pub mod packs;
pub mod virtual_time;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use pacsvault_coordinator::{Coordinator, Options, ReceiptSigner};
use pacsvault_keys::{Keyring, Keys, RootKey};
use pacsvault_model::{
    catalog::{
        Command, CommitRecord, CommittedVersion, Outcome, Rejection, Replace,
        command::{Rewrap, WrappedItem},
        open_pack::OpenPackCommand,
        query::{OutdatedItem, OutdatedPage},
    },
    encryption::generation,
    ids::{
        ClusterId, Digest, Incarnation, LayoutVersion, LogIndex, NodeId, ObjectKey, ShardIndex,
        StripeIndex, Term, VersionNumber, VolumeId, WallMillis,
    },
    layout::{
        DurabilityTarget, Failures, Layout, Node, NodeState, Profile, Roles, Volume, VolumeState,
        profile::Code,
    },
    merkle,
    origin::{Origin, Principal, RequestId},
    shard::{DurableShard, ShardHeader, ShardId},
    wire::v1,
};
use pacsvault_ports::{
    BoxFuture,
    env::SharedEnv,
    peer::{
        Class, ErrorCode, Freshness, LookupResult, NodeStatus, Peer, Reply, Request, RequestError,
        ShardData, ShardVerification, Target,
    },
    trace_context::current_actor,
};
use pacsvault_runtime::TokioEnv;
use parking_lot::{Mutex, MutexGuard};

/// The number of nodes in the cluster.
pub const NODES: u8 = 6;
/// The log index at which every pack is opened.
pub const OPENED_AT: LogIndex = LogIndex(5);

/// A scripted response to one catalog request.
#[derive(Clone)]
pub enum ScriptedResponse {
    /// The request fails with this error and is not applied.
    Error(RequestError),
    /// The proposal returns this outcome.
    Outcome(Outcome),
}

/// The stored data, the injected faults and the request history of the cluster.
#[derive(Default)]
pub struct TestState {
    pub shards: BTreeMap<(VolumeId, ShardId), (ShardHeader, Bytes)>,
    pub versions: Vec<CommittedVersion>,
    /// Nodes whose volumes reject new shards.
    pub full_nodes: BTreeSet<u8>,
    /// The nodes on which the sender has reached its limit of uncommitted shards.
    pub over_quota_nodes: BTreeSet<u8>,
    /// The delay with which each node responds to shard requests and link probes.
    pub shard_delays: BTreeMap<u8, Duration>,
    /// Responses to the next lookups and proposals, regardless of which node receives them.
    pub script: VecDeque<ScriptedResponse>,
    /// The error for every lookup and proposal once `script` is exhausted.
    pub permanent_error: Option<RequestError>,
    /// The last log index that the replicas have applied. Later commits are not visible yet. `None`
    /// means no limit.
    pub applied: Option<LogIndex>,
    /// Nodes that accept catalog requests but never respond.
    pub unresponsive_nodes: BTreeSet<u8>,
    /// The nodes that received shard requests, in order.
    pub shard_requests: Vec<u8>,
    /// The node and freshness of each lookup, in order.
    pub lookups: Vec<(u8, Freshness)>,
    /// Nodes that are partitioned from the leader, with the layout that each of them returns.
    pub partitioned_nodes: BTreeMap<u8, Arc<Layout>>,
    /// The number of lookups and proposals so far.
    pub catalog_calls: usize,
    /// The leader that all nodes report.
    pub leader: Option<u8>,
    /// The nodes that received proposals, in order.
    pub proposed_to: Vec<u8>,
    /// The proposed commands, in order.
    pub proposed: Vec<Command>,
    /// Nodes that refuse connections for shard reads.
    pub stopped_nodes: BTreeSet<u8>,
    /// The total size of the shard data that the nodes have sent.
    pub sent_shard_bytes: usize,
    /// Nodes that report an isolation, and serve only lookups that allow a stale reply.
    pub isolated_nodes: BTreeSet<u8>,
    /// The number of lookups that isolated nodes have served.
    pub stale_lookups: usize,
    /// Nodes to which every request times out.
    pub black_holed_nodes: BTreeSet<u8>,
    /// The epoch of all volumes.
    pub epoch: u64,
}

pub struct TestCluster {
    pub layout: Arc<Layout>,
    state: Mutex<TestState>,
}

fn layout(code: Code) -> Layout {
    let nodes = (1..=NODES).map(|number| Node {
        id: NodeId(number.into()),
        name: format!("node-{number}").parse().expect("a name"),
        site: format!("site-{}", number % 3).parse().expect("a name"),
        address: number.to_string(),
        roles: Roles {
            storage: true,
            voter: true,
            object_store: false,
        },
        state: NodeState::Up,
        incarnation: Incarnation([number; 16]),
        version: 1,
        draining: false,
    });
    let volumes = (1..=NODES).map(|number| Volume {
        id: VolumeId([number; 16]),
        node: NodeId(number.into()),
        capacity_bytes: 1 << 40,
        state: VolumeState::Up,
        draining: false,
        fenced_automatically: false,
    });
    let profile = |name: &str, version, code| Profile {
        name: name.parse().expect("a name"),
        version,
        code,
        durability_target: DurabilityTarget::single(Failures { sites: 1, nodes: 0 }),
        minimum_durability: DurabilityTarget::single(Failures { sites: 0, nodes: 1 }),
        media: pacsvault_model::layout::Media::Disks,
        pack_profile: None,
    };
    let profiles = [
        profile("standard", 1, code),
        profile("hot", 3, Code::new(2, 4).expect("a code")),
    ];
    Layout {
        cluster: ClusterId([1; 16]),
        version: LayoutVersion(1),
        cluster_version: pacsvault_model::catalog::COMMANDS_VERSION,
        key_generation: 0,
        nodes: nodes.map(|node| (node.id, node)).collect(),
        volumes: volumes.map(|volume| (volume.id, volume)).collect(),
        default_profile: profiles[0].name.clone(),
        profiles: profiles
            .into_iter()
            .map(|profile| (profile.name.clone(), profile))
            .collect(),
    }
}

impl TestCluster {
    pub fn new(data: u8, parity: u8) -> Arc<Self> {
        let code = Code::new(data, parity).expect("a code");
        Arc::new(Self {
            layout: Arc::new(layout(code)),
            state: Mutex::default(),
        })
    }

    pub fn state(&self) -> MutexGuard<'_, TestState> {
        self.state.lock()
    }

    /// Returns a coordinator with short deadlines.
    pub fn coordinator(self: &Arc<Self>, configure: impl FnOnce(&mut Options)) -> Coordinator {
        self.coordinator_with_env(TokioEnv::current(), configure)
    }

    /// Like `coordinator`, but the coordinator and the nodes use a custom environment.
    pub fn coordinator_with_env(
        self: &Arc<Self>,
        env: SharedEnv,
        configure: impl FnOnce(&mut Options),
    ) -> Coordinator {
        let mut options = Options::new(
            Principal::Node("node-1".parse().expect("a name")),
            vec![Target {
                address: "1".to_owned(),
                name: None,
            }],
        );
        options.stripe_bytes = 1 << 20;
        options.operation_deadline = Duration::from_millis(400);
        options.shard_deadline = Duration::from_millis(400);
        options.shard_hedge_delay = Duration::from_millis(30);
        options.keys = Keys::fixed(Keyring::initial(ClusterId([1; 16]), &RootKey::new([7; 32])));
        configure(&mut options);
        Coordinator::new(
            options,
            env.clone(),
            Arc::new(InMemoryPeer(self.clone(), env)),
            Arc::new(NoopSigner),
        )
    }

    fn commit(&self, commit: CommitRecord) -> Outcome {
        let mut state = self.state();
        let index = LogIndex(u64::try_from(state.versions.len()).expect("few") + 1);
        let committed = CommittedVersion {
            durability: vec![Failures { sites: 1, nodes: 0 }],
            version: VersionNumber(1),
            degraded: false,
            term: Term(1),
            index,
            time: WallMillis(1),
            origin: Origin::new(Principal::Gateway("main".to_owned()), RequestId::new(1)),
            deleted: None,
            highest_version: None,
            settings: v1::VersionSettings::default(),
            relocations: std::collections::BTreeMap::new(),
            details: None,
            durability_target: DurabilityTarget::single(Failures { sites: 1, nodes: 0 }),
            commit,
        };
        state.versions.push(committed.clone());
        Outcome::Committed {
            version: Box::new(committed),
            created: true,
        }
    }

    /// Applies a replacement. Like the real catalog, it rejects the command if the version is
    /// missing or belongs to a different write. It does not validate the new encoding.
    fn replace(&self, replace: Replace) -> Outcome {
        let mut state = self.state();
        let index = LogIndex(u64::try_from(state.versions.len()).expect("few") + 100);
        let is_target = |committed: &&mut CommittedVersion| {
            committed.commit.key == replace.commit.key
                && committed.version == replace.version
                && committed.deleted.is_none()
        };
        let Some(current) = state.versions.iter_mut().find(is_target) else {
            return Outcome::Rejected(Rejection::NotFound(replace.commit.key.to_string()));
        };
        if current.commit.write_id != replace.replaces {
            return Outcome::Rejected(Rejection::Changed(replace.commit.key.to_string()));
        }
        (current.commit, current.index) = (replace.commit, index);
        Outcome::Committed {
            version: Box::new(current.clone()),
            created: true,
        }
    }

    /// Replaces an encrypted data key.
    fn rewrap(&self, rewrap: &Rewrap) -> Outcome {
        for committed in &mut self.state().versions {
            if committed.commit.encryption.key == rewrap.before {
                committed.commit.encryption.key = rewrap.after.clone();
            }
        }
        Outcome::Done
    }

    /// Returns the data keys that are encrypted with a generation older than `newest`.
    fn outdated(&self, newest: u32) -> OutdatedPage {
        let state = self.state();
        let old = state
            .versions
            .iter()
            .map(|committed| &committed.commit)
            .filter(|commit| generation(&commit.encryption.key) < newest);
        let found = old.map(|commit| OutdatedItem {
            item: WrappedItem::Key(commit.write_id),
            content: Some((commit.key.clone(), commit.encryption.write_id)),
            encrypted: commit.encryption.key.clone(),
        });
        OutdatedPage {
            items: found.collect(),
            ..OutdatedPage::default()
        }
    }

    /// Waits until `node` is responsive and its replica satisfies the freshness of `request`.
    /// Returns `None` on timeout.
    async fn wait_until_ready(
        &self,
        env: &SharedEnv,
        node: u8,
        request: &Request,
        deadline: Duration,
    ) -> Option<()> {
        if self.state().black_holed_nodes.contains(&node) {
            env.sleep(deadline).await;
            return None;
        }
        let freshness = match request {
            Request::Lookup(lookup) => {
                self.state().lookups.push((node, lookup.freshness));
                lookup.freshness
            }
            Request::GetLayout(freshness) => *freshness,
            Request::List(list) => list.freshness,
            Request::Propose(_) => Freshness::AtLeast(LogIndex(0)),
            _ => return Some(()),
        };
        let expires_at = env.now().0 + deadline;
        let must_wait = || {
            let state = self.state();
            let is_behind = match (freshness, state.applied) {
                (Freshness::Linearizable, _) if state.partitioned_nodes.contains_key(&node) => true,
                (_, None) | (Freshness::Local, _) => false,
                (Freshness::AtLeast(index), Some(applied)) => applied < index,
                (Freshness::Linearizable | Freshness::AsOf(_), Some(_)) => true,
            };
            is_behind || state.unresponsive_nodes.contains(&node)
        };
        while must_wait() {
            if env.now().0 >= expires_at {
                return None;
            }
            env.sleep(Duration::from_millis(2)).await;
        }
        Some(())
    }

    /// Moves the shards with the given indexes to the next volume, in every stripe, and updates the
    /// records.
    pub fn move_shards(&self, shard_indexes: &[u8]) {
        let mut state = self.state();
        let TestState {
            shards, versions, ..
        } = &mut *state;
        for committed in versions {
            let write_id = committed.commit.write_id;
            for (stripe, index) in committed.commit.stripes.iter_mut().zip(0_u32..) {
                for shard_index in shard_indexes {
                    let id = ShardId {
                        write_id,
                        stripe: StripeIndex(index),
                        shard: ShardIndex(*shard_index),
                    };
                    let volume = &mut stripe.placement[usize::from(*shard_index)];
                    let next = VolumeId([volume.0[0] % NODES + 1; 16]);
                    let shard = shards.remove(&(*volume, id)).expect("the shard exists");
                    shards.insert((next, id), shard);
                    *volume = next;
                }
            }
        }
    }

    fn handle_request(&self, node: u8, request: Request) -> Result<Reply, RequestError> {
        let is_proposal = matches!(request, Request::Propose(_));
        if is_proposal || matches!(request, Request::Lookup(_)) {
            let mut state = self.state();
            state.catalog_calls += 1;
            if state.isolated_nodes.contains(&node) {
                if is_proposal || current_actor().is_none_or(|actor| !actor.allow_stale) {
                    return Err(RequestError::new(
                        Class::Retry,
                        ErrorCode::NoLeader,
                        "isolated",
                    ));
                }
                state.stale_lookups += 1;
            }
            match state.script.pop_front() {
                Some(ScriptedResponse::Error(error)) => return Err(error),
                Some(ScriptedResponse::Outcome(outcome)) => {
                    return Ok(Reply::Propose(vec![outcome]));
                }
                None => {}
            }
            if let Some(error) = &state.permanent_error {
                return Err(error.clone());
            }
        }
        Ok(match request {
            Request::ProbeLink(_) => Reply::ProbeLink(Default::default()),
            Request::VerifyShards(verify) => {
                let (header, data) = &self.state().shards[&(verify.volume, verify.shards[0])];
                let root = merkle::root_from_path(
                    Digest::of(data),
                    header.id.shard,
                    header.code.total(),
                    &header.merkle_path,
                )
                .expect("the path is complete");
                Reply::VerifyShards(vec![ShardVerification::Valid(root)])
            }
            Request::JoinShards(join) => {
                let mut state = self.state();
                let missing = || {
                    RequestError::new(Class::NotFound, ErrorCode::ShardNotFound, "no such shard")
                };
                let mut result = pacsvault_model::join::Concatenation::new(&join);
                for piece in result.sources() {
                    let source = state.shards.get(&(piece.volume, piece.id));
                    let source = source.filter(|(header, data)| piece.is_part_of(header, data));
                    let (_, data) = source.ok_or_else(missing)?;
                    result.add(piece.id, data).expect("the pieces exist");
                }
                let (joined, data) = result.finish();
                if let Some(destination) = &join.destination {
                    let header = destination
                        .header(&data, joined.digest)
                        .expect("the digest matches");
                    state
                        .shards
                        .insert((join.volume, header.id), (header, data));
                }
                Reply::JoinShards(joined)
            }
            Request::CheckShard(check) => {
                self.handle_request(node, Request::GetShard(check.0))?;
                Reply::CheckShard(Default::default())
            }
            Request::Ping(_) => {
                let status = v1::IsolationStatus {
                    since_millis: 1,
                    serving: true,
                };
                Reply::Ping(v1::PingResponse {
                    isolation: self
                        .state()
                        .isolated_nodes
                        .contains(&node)
                        .then_some(status),
                    ..Default::default()
                })
            }
            Request::Status => {
                let leader = self.state().leader.map(|leader| NodeId(leader.into()));
                let unreachable =
                    || RequestError::new(Class::Retry, ErrorCode::NodeUnreachable, "no route");
                Reply::Status(Box::new(status(
                    NodeId(node.into()),
                    leader.ok_or_else(unreachable)?,
                )))
            }
            Request::GetLayout(_) => Reply::GetLayout(
                self.state()
                    .partitioned_nodes
                    .get(&node)
                    .unwrap_or(&self.layout)
                    .clone(),
            ),
            Request::PutShard(put) => {
                let mut state = self.state();
                if state.over_quota_nodes.contains(&node) {
                    return Err(RequestError::new(
                        Class::Reject,
                        ErrorCode::QuotaExceeded,
                        "the sender has too many uncommitted shards",
                    ));
                }
                if state.full_nodes.contains(&node) {
                    return Err(RequestError::new(
                        Class::Exhausted,
                        ErrorCode::VolumeFull,
                        "the volume is full",
                    ));
                }
                let durable = DurableShard {
                    id: put.header.id,
                    volume: put.volume,
                    digest: put.header.digest,
                    epoch: state.epoch,
                };
                state
                    .shards
                    .insert((put.volume, put.header.id), (put.header, put.data));
                Reply::PutShard(durable)
            }
            Request::GetShard(get) => {
                let mut state = self.state();
                if state.stopped_nodes.contains(&node) {
                    return Err(RequestError::new(
                        Class::Retry,
                        ErrorCode::NodeUnreachable,
                        "connection refused",
                    ));
                }
                let Some((header, data)) = state.shards.get(&(get.volume, get.id)) else {
                    return Err(RequestError::new(
                        Class::NotFound,
                        ErrorCode::ShardNotFound,
                        "no such shard",
                    ));
                };
                let shard = ShardData {
                    header: header.clone(),
                    offset_bytes: 0,
                    data: data.clone(),
                };
                let range = shard.trimmed(get.offset_bytes, get.len_bytes);
                state.sent_shard_bytes += range.data.len();
                Reply::GetShard(Box::new(range))
            }
            Request::Propose(proposal) => {
                self.state().proposed.extend(proposal.iter().cloned());
                let outcomes = proposal.iter().cloned().map(|command| match command {
                    Command::OpenPack(command) => match *command {
                        OpenPackCommand::Open(_) => Outcome::Opened(OPENED_AT),
                        OpenPackCommand::Commit { commit, .. } => self.commit(commit),
                        OpenPackCommand::Seal(_) | OpenPackCommand::Close(..) => Outcome::Done,
                    },
                    Command::Commit(commit) => self.commit(*commit),
                    Command::Replace(replace) => self.replace(*replace),
                    Command::Rewrap(rewrap) => self.rewrap(&rewrap),
                    _ => Outcome::Done,
                });
                Reply::Propose(outcomes.collect())
            }
            Request::Outdated(find) => {
                Reply::Outdated(Box::new(self.outdated(find.current_generation)))
            }
            Request::Lookup(lookup) => {
                let state = self.state();
                let visible = |committed: &&CommittedVersion| {
                    state
                        .applied
                        .is_none_or(|applied| committed.index <= applied)
                };
                let found = state
                    .versions
                    .iter()
                    .filter(visible)
                    .find(|committed| committed.commit.key == lookup.key)
                    .cloned();
                Reply::Lookup(LookupResult {
                    committed: found.map(Box::new),
                    applied: LogIndex(99),
                })
            }
            _ => {
                return Err(RequestError::new(
                    Class::Reject,
                    ErrorCode::Unsupported,
                    "not part of these tests",
                ));
            }
        })
    }
}

/// Returns the status of a node that reports `leader`. The other fields are placeholders.
fn status(node: NodeId, leader: NodeId) -> NodeStatus {
    NodeStatus {
        node: Some(node),
        name: "node".parse().expect("a name"),
        site: "site".parse().expect("a name"),
        address: String::new(),
        binary_version: String::new(),
        cluster: ClusterId([1; 16]),
        leader: Some(leader),
        term: Term(1),
        last_log: LogIndex(1),
        last_term: Term(1),
        applied: LogIndex(1),
        state_digest: Digest([0; 32]),
        voters: Vec::new(),
        learners: Vec::new(),
        volumes: Vec::new(),
        warnings: Vec::new(),
    }
}

struct InMemoryPeer(Arc<TestCluster>, SharedEnv);

impl Peer for InMemoryPeer {
    fn call(
        &self,
        target: &Target,
        request: Request,
        deadline: Duration,
    ) -> BoxFuture<'static, Result<Reply, RequestError>> {
        let node: u8 = target.address.parse().expect("a number");
        let is_large = matches!(
            request,
            Request::ProbeLink(_) | Request::PutShard(_) | Request::GetShard(_)
        );
        let shard_delay = {
            let mut state = self.0.state();
            match request {
                Request::PutShard(_) | Request::GetShard(_) => state.shard_requests.push(node),
                Request::Propose(_) => state.proposed_to.push(node),
                _ => {}
            }
            state.shard_delays.get(&node).copied().filter(|_| is_large)
        };
        let cluster = self.0.clone();
        let env = self.1.clone();
        Box::pin(async move {
            if cluster
                .wait_until_ready(&env, node, &request, deadline)
                .await
                .is_none()
            {
                return Err(RequestError::new(
                    Class::Unknown,
                    ErrorCode::Timeout,
                    "no reply in time",
                ));
            }
            match shard_delay {
                Some(delay) if delay >= deadline => {
                    env.sleep(deadline).await;
                    return Err(RequestError::new(
                        Class::Unknown,
                        ErrorCode::Timeout,
                        "no reply in time",
                    ));
                }
                Some(delay) => env.sleep(delay).await,
                None => tokio::task::yield_now().await,
            }
            cluster.handle_request(node, request)
        })
    }
}

struct NoopSigner;

impl ReceiptSigner for NoopSigner {
    fn name(&self) -> String {
        "node/node-1".to_owned()
    }
    fn sign(&self, payload: &[u8]) -> Result<Vec<u8>, String> {
        Ok(payload.to_vec())
    }
}

/// Waits up to a minute for a background task to make `condition` true.
pub async fn wait_until(description: &str, condition: impl Fn() -> bool) {
    let deadline = tokio::time::Instant::now() + Duration::from_secs(60);
    while !condition() {
        assert!(
            tokio::time::Instant::now() < deadline,
            "timed out waiting until {description}"
        );
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

pub fn key(last: u32) -> ObjectKey {
    format!("main/1.2.3/1.2.4/1.2.5.{last}")
        .parse()
        .expect("a key")
}

/// Returns deterministic pseudorandom bytes, so that misplaced data is detected.
pub fn content(len: usize) -> Bytes {
    let mut state = 0x9e37_79b9_7f4a_7c15_u64;
    let mut next = || {
        state = state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        state.to_be_bytes()[0]
    };
    (0..len).map(|_| next()).collect()
}
