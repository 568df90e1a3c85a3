//! Test fixtures: a real node with an in-memory catalog instead of Raft, and peers with scripted
//! responses.
#![allow(dead_code, reason = "each test module uses only some of the helpers")]

#[path = "../../../../../node/catalog/tests/integration/catalog_support/mod.rs"]
pub mod catalog;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use catalog::START;
use pacsvault_consensus::{Replica, Status, history::History};
use pacsvault_model::{
    catalog::erasure::ErasurePoint,
    catalog::{Command, Outcome, View, open_pack::OpenPacks},
    config::ClusterConfig,
    ids::{ClusterId, Digest, Incarnation, LogIndex, NodeId, NodeName, Term, VolumeId, WallMillis},
    layout::{Layout, Roles},
    origin::Origin,
    policy::Policy,
    wire::Proposal,
};
use pacsvault_ports::{
    BoxFuture,
    kv::CheckpointFile,
    peer::{
        Class, ErrorCode, Freshness, JoinResult, NodeStatus, Peer, Principal, Reply, Request,
        RequestError, Service, ShardVerification, Target,
    },
};
use pacsvault_runtime::TokioEnv;
use pacsvault_service::{
    Dispatcher, LocalVolume, MemberIdentity, Membership, Node, Registry, ReplicaStarter,
};
use parking_lot::Mutex;

pub const CLUSTER: ClusterId = ClusterId([7; 16]);
/// The longest time that a test waits for a condition.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

fn unsupported<T: Send + 'static>() -> BoxFuture<'static, Result<T, RequestError>> {
    Box::pin(async {
        Err(RequestError::new(
            Class::Reject,
            ErrorCode::Internal,
            "not part of this test",
        ))
    })
}

/// A replica that is its own leader and applies each proposal immediately.
pub struct FakeReplica {
    pub history: Mutex<Option<Arc<History>>>,
    pub config: Mutex<Arc<ClusterConfig>>,
    node_id: NodeId,
    catalog: Mutex<catalog::Replica>,
    clock: AtomicU64,
    initialized: AtomicBool,
    /// If set, the replica reports that it has had no contact with a leader, although it still
    /// names itself as the last leader.
    pub leaderless: AtomicBool,
    /// If set, the next proposal is applied, but fails with an unknown outcome.
    pub loses_next_outcome: AtomicBool,
}

impl FakeReplica {
    pub fn new(node_id: u64, catalog: catalog::Replica) -> Arc<Self> {
        let initialized = AtomicBool::new(catalog.index > 0);
        Arc::new(Self {
            node_id: NodeId(node_id),
            config: Mutex::default(),
            history: Mutex::default(),
            catalog: Mutex::new(catalog),
            clock: AtomicU64::new(START),
            initialized,
            leaderless: AtomicBool::default(),
            loses_next_outcome: AtomicBool::default(),
        })
    }

    pub fn is_initialized(&self) -> bool {
        self.initialized.load(Ordering::SeqCst)
    }

    /// Applies `commands` at `time`.
    pub fn apply(&self, time: u64, commands: Vec<Command>) -> Vec<Outcome> {
        self.clock.store(time, Ordering::SeqCst);
        self.catalog.lock().apply(time, commands)
    }
}

impl Replica for FakeReplica {
    fn history(&self) -> Option<Arc<History>> {
        self.history.lock().clone()
    }

    fn sweep(&self, _: ErasurePoint, _: LogIndex) -> BoxFuture<'static, Result<(), String>> {
        Box::pin(async { Err("this replica has no files".to_owned()) })
    }

    fn flush(&self) -> BoxFuture<'static, Result<LogIndex, RequestError>> {
        self.wait(Freshness::Local)
    }

    fn swept(&self) -> BoxFuture<'static, ErasurePoint> {
        Box::pin(async { ErasurePoint::default() })
    }

    fn initialize(&self) -> BoxFuture<'static, Result<(), RequestError>> {
        let was_initialized = self.initialized.swap(true, Ordering::SeqCst);
        let already_initialized = RequestError::new(
            Class::Reject,
            ErrorCode::AlreadyMember,
            "the Raft log is already initialized",
        );
        Box::pin(async move {
            if was_initialized {
                Err(already_initialized)
            } else {
                Ok(())
            }
        })
    }

    fn origin(&self) -> Origin {
        catalog::origin()
    }

    fn propose(
        &self,
        proposal: Proposal,
    ) -> BoxFuture<'static, Result<Vec<Outcome>, RequestError>> {
        if !self.is_initialized() {
            return Box::pin(async {
                Err(RequestError::new(
                    Class::Retry,
                    ErrorCode::NoLeader,
                    "not initialized",
                ))
            });
        }
        let now = self.clock.load(Ordering::SeqCst);
        let outcomes = self.catalog.lock().propose(now, proposal);
        if self.loses_next_outcome.swap(false, Ordering::SeqCst) {
            return Box::pin(async {
                Err(RequestError::new(
                    Class::Unknown,
                    ErrorCode::UnknownOutcome,
                    "the leader changed",
                ))
            });
        }
        Box::pin(async move { Ok(outcomes) })
    }

    fn propose_local(
        &self,
        proposal: Proposal,
    ) -> BoxFuture<'static, Result<Vec<Outcome>, RequestError>> {
        self.propose(proposal)
    }

    fn handle(
        &self,
        _: Option<NodeName>,
        _: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, RequestError>> {
        unsupported()
    }

    fn snapshot_files(
        &self,
        _: &str,
    ) -> BoxFuture<'static, Result<Vec<CheckpointFile>, RequestError>> {
        unsupported()
    }

    fn snapshot_read(
        &self,
        _: &str,
        _: &str,
        _: u64,
        _: u32,
    ) -> BoxFuture<'static, Result<Bytes, RequestError>> {
        unsupported()
    }

    fn read_index(&self) -> BoxFuture<'static, Result<LogIndex, RequestError>> {
        self.wait(Freshness::Linearizable)
    }

    fn wait(&self, _: Freshness) -> BoxFuture<'static, Result<LogIndex, RequestError>> {
        let index = LogIndex(self.catalog.lock().index);
        Box::pin(async move { Ok(index) })
    }

    fn layout(&self) -> Option<Arc<Layout>> {
        self.catalog.lock().machine.layout()
    }

    fn policy(&self) -> Arc<Policy> {
        self.catalog.lock().machine.policy()
    }

    fn config(&self) -> Arc<ClusterConfig> {
        self.config.lock().clone()
    }

    fn open_packs(&self) -> OpenPacks {
        self.catalog.lock().machine.open_packs()
    }

    fn view(&self) -> Arc<dyn View> {
        Arc::new(self.catalog.lock().state.clone())
    }

    fn catalog_time(&self) -> WallMillis {
        self.catalog.lock().machine.time()
    }

    fn status(&self) -> Status {
        let index = LogIndex(self.catalog.lock().index);
        Status {
            node: self.node_id,
            leader: Some(self.node_id),
            term: Term(1),
            last_log: index,
            last_term: Term(1),
            applied: index,
            digest: Digest([0; 32]),
            voters: vec![self.node_id],
            learners: Vec::new(),
            joint: false,
            fatal: None,
            leaderless_for: self
                .leaderless
                .load(Ordering::SeqCst)
                .then_some(Duration::from_secs(30)),
            stalled: None,
            missing_up_to: None,
            members: Vec::new(),
            clocks: Vec::new(),
            time_ahead: None,
            clock_jump: None,
            reset_pending: false,
            storage: pacsvault_consensus::StorageStatus::default(),
        }
    }

    fn record_address(&self, _: NodeId, _: &str) {}

    fn transfer_leader(&self, _: NodeId) -> BoxFuture<'static, Result<(), RequestError>> {
        unsupported()
    }

    fn confirm_quorum_without(&self, _: NodeId) -> BoxFuture<'static, Result<(), Vec<NodeId>>> {
        Box::pin(std::future::ready(Ok(())))
    }

    fn step_down(&self) -> BoxFuture<'static, Result<(), RequestError>> {
        Box::pin(async { Ok(()) })
    }

    fn stop(&self) -> BoxFuture<'static, ()> {
        Box::pin(async {})
    }
}

/// Returns the same replica on every start, and counts the starts.
pub struct FakeStarter {
    pub replica: Arc<FakeReplica>,
    pub starts: AtomicU64,
}

impl ReplicaStarter for FakeStarter {
    fn start(&self, node: NodeId) -> BoxFuture<'static, Result<Arc<dyn Replica>, RequestError>> {
        assert_eq!(
            node, self.replica.node_id,
            "the replica must be started with its own ID"
        );
        self.starts.fetch_add(1, Ordering::SeqCst);
        let replica: Arc<dyn Replica> = self.replica.clone();
        Box::pin(async move { Ok(replica) })
    }
}

/// An in-memory replacement for the membership state in a data directory.
#[derive(Default)]
pub struct FakeRegistry {
    pub membership: Mutex<Option<Membership>>,
    pub pending_joins: Mutex<BTreeSet<String>>,
}

impl Registry for FakeRegistry {
    fn load(&self) -> Result<Option<Membership>, RequestError> {
        Ok(self.membership.lock().clone())
    }

    fn save(&self, membership: &Membership) -> Result<(), RequestError> {
        *self.membership.lock() = Some(membership.clone());
        Ok(())
    }

    fn pending_joins(&self) -> Result<BTreeSet<String>, RequestError> {
        Ok(self.pending_joins.lock().clone())
    }

    fn save_pending_joins(&self, addresses: &BTreeSet<String>) -> Result<(), RequestError> {
        self.pending_joins.lock().clone_from(addresses);
        Ok(())
    }
}

/// The scripted behavior of a seed node.
#[derive(Debug, Clone, Copy)]
pub enum SeedBehavior {
    /// The seed is not a member yet.
    NotMember,
    /// A member whose response to a join request is lost.
    LosesResponse,
    /// A member that cannot reach its leader.
    Leaderless,
    /// A member that forwards registrations to its leader.
    Forwarding,
    /// A second process with the identity of the node under test, which reports the address at
    /// which it was contacted.
    Duplicate,
    /// The node under test itself, reached at an old address. It reports its new address.
    Moved,
}

/// A fake transport to the other nodes.
#[derive(Default)]
pub struct FakePeers {
    /// The behavior of the seed at each address. Other addresses are unreachable.
    pub behaviors: Mutex<BTreeMap<String, SeedBehavior>>,
    /// The addresses in the registrations that the seeds have forwarded.
    pub forwarded: Arc<Mutex<Vec<String>>>,
    /// A real node that is reachable at [`NEIGHBOR_ADDRESS`].
    pub neighbor: Mutex<Weak<Node>>,
    /// The Merkle root that every other node finds when it verifies a shard.
    pub verified_root: Mutex<Option<Digest>>,
}

pub const NEIGHBOR_ADDRESS: &str = "neighbor:1";

impl Peer for FakePeers {
    fn call(
        &self,
        target: &Target,
        request: Request,
        _: Duration,
    ) -> BoxFuture<'static, Result<Reply, RequestError>> {
        // In production, a request addressed to the node's own name is served in process and never
        // reaches the network.
        assert_ne!(
            target.name,
            Some(catalog::join(0).name),
            "the node would mistake its own response for that of another node"
        );
        if let (Request::VerifyShards(_), Some(root)) = (&request, *self.verified_root.lock()) {
            let results = vec![ShardVerification::Valid(root)];
            return Box::pin(async { Ok(Reply::VerifyShards(results)) });
        }
        let behavior = self.behaviors.lock().get(&target.address).copied();
        let forwarded = self.forwarded.clone();
        let address = target.address.clone();
        let neighbor = self
            .neighbor
            .lock()
            .upgrade()
            .filter(|_| address == NEIGHBOR_ADDRESS);
        Box::pin(async move {
            if let Some(neighbor) = neighbor {
                // Yield once to simulate network latency.
                tokio::task::yield_now().await;
                return Dispatcher(neighbor)
                    .handle(Principal::Operator("operator".to_owned()), request)
                    .await;
            }
            let behavior = behavior.ok_or_else(|| {
                RequestError::new(Class::Retry, ErrorCode::NodeUnreachable, "refused")
            })?;
            match (request, behavior) {
                (Request::Status, _) => Ok(Reply::Status(Box::new(status_of(behavior, address)))),
                (Request::Join(_), SeedBehavior::NotMember) => {
                    panic!("a join request was sent to a non-member")
                }
                (Request::Join(_), SeedBehavior::LosesResponse) => Err(RequestError::new(
                    Class::Unknown,
                    ErrorCode::ConnectionLost,
                    "lost",
                )),
                (Request::Join(join), SeedBehavior::Forwarding) => {
                    forwarded.lock().push(join.address);
                    Ok(Reply::Join(JoinResult {
                        node: NodeId(1),
                        cluster: CLUSTER,
                        incarnation: join.incarnation,
                    }))
                }
                (Request::Join(_), SeedBehavior::Leaderless) => Err(RequestError::new(
                    Class::Retry,
                    ErrorCode::NoLeader,
                    "no leader",
                )),
                (other, _) => panic!("unexpected request to a seed: {other:?}"),
            }
        })
    }
}

fn status_of(behavior: SeedBehavior, address: String) -> NodeStatus {
    let is_non_member = matches!(behavior, SeedBehavior::NotMember);
    NodeStatus {
        node: (!is_non_member).then_some(NodeId(2)),
        name: if matches!(behavior, SeedBehavior::Duplicate | SeedBehavior::Moved) {
            catalog::join(0).name
        } else {
            "other".parse().expect("a name")
        },
        site: "site-1".parse().expect("a name"),
        address: if matches!(behavior, SeedBehavior::Moved) {
            catalog::join(0).address
        } else {
            address
        },
        binary_version: "test".to_owned(),
        cluster: CLUSTER,
        leader: None,
        term: Term(0),
        last_log: LogIndex(0),
        last_term: Term(1),
        applied: LogIndex(0),
        state_digest: Digest([0; 32]),
        voters: if is_non_member {
            Vec::new()
        } else {
            vec![NodeId(2)]
        },
        learners: Vec::new(),
        volumes: Vec::new(),
        warnings: Vec::new(),
    }
}

pub fn target(address: &str) -> Target {
    Target {
        address: address.to_owned(),
        name: None,
    }
}

/// A node under test and its fake dependencies.
pub struct TestNode {
    pub node: Arc<Node>,
    pub starter: Arc<FakeStarter>,
    pub registry: Arc<FakeRegistry>,
    pub peers: Arc<FakePeers>,
}

impl TestNode {
    /// Creates the node that the test catalog knows as `node-0`.
    pub fn new(
        replica: &Arc<FakeReplica>,
        fake_registry: &Arc<FakeRegistry>,
        join: &[&str],
        volumes: Vec<LocalVolume>,
    ) -> Self {
        Self::with_member(catalog::join(0), replica, fake_registry, join, volumes)
    }

    /// Like [`TestNode::new`], but with the name, site and address of `member`.
    pub fn with_member(
        member: pacsvault_model::catalog::command::JoinNode,
        replica: &Arc<FakeReplica>,
        fake_registry: &Arc<FakeRegistry>,
        join: &[&str],
        volumes: Vec<LocalVolume>,
    ) -> Self {
        let identity = MemberIdentity {
            cluster: CLUSTER,
            name: member.name,
            site: member.site,
            address: member.address,
            roles: Roles {
                storage: true,
                voter: true,
                object_store: false,
            },
            incarnation: Incarnation([1; 16]),
            join: join.iter().map(|address| target(address)).collect(),
            binary_version: "test".to_owned(),
        };
        let starter = Arc::new(FakeStarter {
            replica: replica.clone(),
            starts: AtomicU64::new(0),
        });
        let peers = Arc::new(FakePeers::default());
        let volumes: BTreeMap<VolumeId, LocalVolume> = volumes
            .into_iter()
            .map(|local| (local.volume.id(), local))
            .collect();
        let registry: Arc<dyn Registry> = fake_registry.clone();
        let node = Node::new(
            identity,
            TokioEnv::current(),
            peers.clone(),
            registry,
            starter.clone(),
            volumes,
        );
        Self {
            node,
            starter,
            registry: fake_registry.clone(),
            peers,
        }
    }

    pub fn set_seed(&self, address: &str, behavior: SeedBehavior) {
        self.peers
            .behaviors
            .lock()
            .insert(address.to_owned(), behavior);
    }

    pub async fn call(&self, request: Request) -> Result<Reply, RequestError> {
        Dispatcher(self.node.clone())
            .handle(Principal::Operator("operator".to_owned()), request)
            .await
    }
}

/// Waits until `ready` returns true. Panics after [`WAIT_TIMEOUT`].
pub async fn wait_until(ready: impl Fn() -> bool) {
    let waiting = async {
        while !ready() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(WAIT_TIMEOUT, waiting)
        .await
        .expect("timed out waiting for the condition");
}
