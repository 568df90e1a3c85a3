//! A node around a replica that is a real catalog on a map, without consensus, and peers that answer as told.
#![allow(dead_code, reason = "each test file uses its part")]

#[path = "../../../../../node/catalog/tests/integration/catalog_support/mod.rs"]
pub mod catalog;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use catalog::START;
use pacsvault_consensus::{Replica, Status};
use pacsvault_model::{
    catalog::{Command, Outcome, View, staged::Staged},
    ids::{ClusterId, Digest, Incarnation, LogIndex, NodeId, NodeName, Term, VolumeId, WallMillis},
    layout::{Layout, Roles},
    origin::Origin,
    policy::Policy,
    wire::Proposal,
};
use pacsvault_planner::pace::Pace;
use pacsvault_ports::{
    BoxFuture,
    kv::CheckpointFile,
    peer::{
        Class, ErrorCode, Freshness, Joined, NodeStatus, Peer, Principal, Reply, Request, RequestError, Service, Target,
    },
};
use pacsvault_runtime::TokioEnv;
use pacsvault_service::{Front, MemberIdentity, Membership, Node, OwnVolume, Registry, ReplicaStarter};

pub const CLUSTER: ClusterId = ClusterId([7; 16]);
/// Longest wait for what must come true.
pub const PATIENCE: Duration = Duration::from_secs(60);

fn unused<T: Send + 'static>() -> BoxFuture<'static, Result<T, RequestError>> {
    Box::pin(async { Err(RequestError::new(Class::Reject, ErrorCode::Internal, "not part of this test")) })
}

/// A replica that leads itself: what is proposed is applied at once.
pub struct Fake {
    me: NodeId,
    catalog: Mutex<catalog::Replica>,
    clock: AtomicU64,
    initialised: AtomicBool,
    /// No leader is heard, though this one may once have led.
    pub leaderless: AtomicBool,
}

impl Fake {
    pub fn new(me: u64, catalog: catalog::Replica) -> Arc<Self> {
        let initialised = AtomicBool::new(catalog.index > 0);
        Arc::new(Self {
            me: NodeId(me),
            catalog: Mutex::new(catalog),
            clock: AtomicU64::new(START),
            initialised,
            leaderless: AtomicBool::default(),
        })
    }

    pub fn initialised(&self) -> bool {
        self.initialised.load(Ordering::SeqCst)
    }

    /// Applies `commands` at `time`.
    pub fn apply(&self, time: u64, commands: Vec<Command>) -> Vec<Outcome> {
        self.clock.store(time, Ordering::SeqCst);
        self.catalog.lock().expect("no panic").apply(time, commands)
    }
}

impl Replica for Fake {
    fn initialise(&self) -> BoxFuture<'static, Result<(), RequestError>> {
        let done = self.initialised.swap(true, Ordering::SeqCst);
        let again = RequestError::new(Class::Reject, ErrorCode::AlreadyInitialized, "it has a log");
        Box::pin(async move { if done { Err(again) } else { Ok(()) } })
    }

    fn origin(&self) -> Origin {
        catalog::origin()
    }

    fn propose(&self, proposal: Proposal) -> BoxFuture<'static, Result<Vec<Outcome>, RequestError>> {
        if !self.initialised() {
            return Box::pin(async { Err(RequestError::new(Class::Retry, ErrorCode::NoLeader, "not initialised")) });
        }
        let now = self.clock.load(Ordering::SeqCst);
        let outcomes = self.catalog.lock().expect("no panic").propose(now, proposal);
        Box::pin(async move { Ok(outcomes) })
    }

    fn propose_local(&self, proposal: Proposal) -> BoxFuture<'static, Result<Vec<Outcome>, RequestError>> {
        self.propose(proposal)
    }

    fn handle(&self, _: Option<NodeName>, _: Bytes) -> BoxFuture<'static, Result<Bytes, RequestError>> {
        unused()
    }

    fn snapshot_files(&self, _: &str) -> BoxFuture<'static, Result<Vec<CheckpointFile>, RequestError>> {
        unused()
    }

    fn snapshot_read(&self, _: &str, _: &str, _: u64, _: u32) -> BoxFuture<'static, Result<Bytes, RequestError>> {
        unused()
    }

    fn read_index(&self) -> BoxFuture<'static, Result<LogIndex, RequestError>> {
        self.wait(Freshness::Linearizable)
    }

    fn wait(&self, _: Freshness) -> BoxFuture<'static, Result<LogIndex, RequestError>> {
        let index = LogIndex(self.catalog.lock().expect("no panic").index);
        Box::pin(async move { Ok(index) })
    }

    fn layout(&self) -> Option<Arc<Layout>> {
        self.catalog.lock().expect("no panic").machine.layout()
    }

    fn policy(&self) -> Arc<Policy> {
        self.catalog.lock().expect("no panic").machine.policy()
    }

    fn staged(&self) -> Staged {
        self.catalog.lock().expect("no panic").machine.staged()
    }

    fn view(&self) -> Arc<dyn View> {
        Arc::new(self.catalog.lock().expect("no panic").state.clone())
    }

    fn catalog_time(&self) -> WallMillis {
        self.catalog.lock().expect("no panic").machine.time()
    }

    fn status(&self) -> Status {
        let index = LogIndex(self.catalog.lock().expect("no panic").index);
        Status {
            node: self.me,
            leader: Some(self.me),
            term: Term(1),
            last_log: index,
            last_term: Term(1),
            applied: index,
            digest: Digest([0; 32]),
            voters: vec![self.me],
            learners: Vec::new(),
            joint: false,
            fatal: None,
            leaderless: self.leaderless.load(Ordering::SeqCst).then_some(Duration::from_secs(30)),
            stalled: None,
            lost_upto: None,
            members: Vec::new(),
            clocks: Vec::new(),
            time_ahead: None,
            reset_pending: false,
        }
    }

    fn met(&self, _: NodeId, _: &str) {}

    fn transfer_leader(&self, _: NodeId) -> BoxFuture<'static, Result<(), RequestError>> {
        unused()
    }

    fn hand_over(&self) -> BoxFuture<'static, Result<(), RequestError>> {
        Box::pin(async { Ok(()) })
    }

    fn stop(&self) -> BoxFuture<'static, ()> {
        Box::pin(async {})
    }
}

/// Hands out the one replica, and counts how often.
pub struct Starter {
    pub replica: Arc<Fake>,
    pub starts: AtomicU64,
}

impl ReplicaStarter for Starter {
    fn start(&self, node: NodeId) -> BoxFuture<'static, Result<Arc<dyn Replica>, RequestError>> {
        assert_eq!(node, self.replica.me, "started under its id");
        self.starts.fetch_add(1, Ordering::SeqCst);
        let replica: Arc<dyn Replica> = self.replica.clone();
        Box::pin(async move { Ok(replica) })
    }
}

/// What a data directory remembers.
#[derive(Default)]
pub struct Memory {
    pub membership: Mutex<Option<Membership>>,
    pub asked: Mutex<BTreeSet<String>>,
}

impl Registry for Memory {
    fn load(&self) -> Result<Option<Membership>, RequestError> {
        Ok(self.membership.lock().expect("no panic").clone())
    }

    fn save(&self, membership: &Membership) -> Result<(), RequestError> {
        *self.membership.lock().expect("no panic") = Some(membership.clone());
        Ok(())
    }

    fn asked(&self) -> Result<BTreeSet<String>, RequestError> {
        Ok(self.asked.lock().expect("no panic").clone())
    }

    fn save_asked(&self, asked: &BTreeSet<String>) -> Result<(), RequestError> {
        self.asked.lock().expect("no panic").clone_from(asked);
        Ok(())
    }
}

/// Another node, as far as a node that wants in sees it.
#[derive(Debug, Clone, Copy)]
pub enum Seed {
    /// Waits to be let in itself.
    Outside,
    /// A member that lets in, but its answer is lost.
    Mute,
    /// A member that cannot reach its leader.
    Leaderless,
    /// A member that passes on to its leader what others say of themselves.
    Passing,
    /// The node under test itself, which says that it is here.
    Twin,
    /// The same, which says that it is elsewhere.
    Moved,
}

/// Peers by address, whoever is not listed cannot be reached; the addresses that were passed on; and a real node, at [`NEIGHBOUR`].
#[derive(Default)]
pub struct Seeds(pub Mutex<BTreeMap<String, Seed>>, pub Arc<Mutex<Vec<String>>>, pub Mutex<Weak<Node>>);

/// Where [`Seeds`] has its real node.
pub const NEIGHBOUR: &str = "neighbour:1";

impl Peer for Seeds {
    fn call(&self, target: &Target, request: Request, _: Duration) -> BoxFuture<'static, Result<Reply, RequestError>> {
        // In a node, what names the node itself is answered inside the process and never gets here.
        assert_ne!(target.name, Some(catalog::join(0).name), "a node asks itself, and takes that for another's answer");
        let seed = self.0.lock().expect("no panic").get(&target.address).copied();
        let (passed, address) = (self.1.clone(), target.address.clone());
        let neighbour = self.2.lock().expect("no panic").upgrade().filter(|_| address == NEIGHBOUR);
        Box::pin(async move {
            if let Some(neighbour) = neighbour {
                // On its way, as over a network.
                tokio::task::yield_now().await;
                return Front(neighbour).handle(Principal::Operator("operator".to_owned()), request).await;
            }
            let seed = seed.ok_or_else(|| RequestError::new(Class::Retry, ErrorCode::NodeUnreachable, "refused"))?;
            match (request, seed) {
                (Request::Status, _) => Ok(Reply::Status(Box::new(status_of(seed, address)))),
                (Request::Join(_), Seed::Outside) => panic!("a node outside was asked to let in"),
                (Request::Join(_), Seed::Mute) => {
                    Err(RequestError::new(Class::Unknown, ErrorCode::ConnectionLost, "lost"))
                }
                (Request::Join(join), Seed::Passing) => {
                    passed.lock().expect("no panic").push(join.address);
                    Ok(Reply::Join(Joined { node: NodeId(1), cluster: CLUSTER, incarnation: join.incarnation }))
                }
                (Request::Join(_), Seed::Leaderless) => {
                    Err(RequestError::new(Class::Retry, ErrorCode::NoLeader, "no leader"))
                }
                (other, _) => panic!("not asked of seeds: {other:?}"),
            }
        })
    }
}

fn status_of(seed: Seed, address: String) -> NodeStatus {
    let outside = matches!(seed, Seed::Outside);
    NodeStatus {
        node: (!outside).then_some(NodeId(2)),
        name: if matches!(seed, Seed::Twin | Seed::Moved) {
            catalog::join(0).name
        } else {
            "other".parse().expect("a name")
        },
        site: "site-1".parse().expect("a name"),
        address: if matches!(seed, Seed::Moved) { catalog::join(0).address } else { address },
        binary_version: "test".to_owned(),
        cluster: CLUSTER,
        leader: None,
        term: Term(0),
        last_log: LogIndex(0),
        last_term: Term(1),
        applied: LogIndex(0),
        state_digest: Digest([0; 32]),
        voters: if outside { Vec::new() } else { vec![NodeId(2)] },
        learners: Vec::new(),
        volumes: Vec::new(),
        warnings: Vec::new(),
    }
}

pub fn target(address: &str) -> Target {
    Target { address: address.to_owned(), name: None }
}

/// One node and all it stands on.
pub struct Bed {
    pub node: Arc<Node>,
    pub starter: Arc<Starter>,
    pub memory: Arc<Memory>,
    pub seeds: Arc<Seeds>,
}

impl Bed {
    /// The node that the test catalog knows as `node-0`.
    pub fn new(replica: &Arc<Fake>, memory: &Arc<Memory>, join: &[&str], volumes: Vec<OwnVolume>) -> Self {
        let known = catalog::join(0);
        let identity = MemberIdentity {
            cluster: CLUSTER,
            name: known.name,
            site: known.site,
            address: known.address,
            roles: Roles { storage: true, voter: true },
            incarnation: Incarnation([1; 16]),
            join: join.iter().map(|address| target(address)).collect(),
            binary_version: "test".to_owned(),
            format_version: pacsvault_service::FORMAT_VERSION,
        };
        let starter = Arc::new(Starter { replica: replica.clone(), starts: AtomicU64::new(0) });
        let seeds = Arc::new(Seeds::default());
        let volumes: BTreeMap<VolumeId, OwnVolume> = volumes.into_iter().map(|own| (own.volume.id(), own)).collect();
        let registry: Arc<dyn Registry> = memory.clone();
        let node = Node::new(
            identity,
            TokioEnv::current(),
            seeds.clone(),
            registry,
            starter.clone(),
            volumes,
            Pace::default(),
        );
        Self { node, starter, memory: memory.clone(), seeds }
    }

    pub fn seed(&self, address: &str, seed: Seed) {
        self.seeds.0.lock().expect("no panic").insert(address.to_owned(), seed);
    }

    pub async fn ask(&self, request: Request) -> Result<Reply, RequestError> {
        Front(self.node.clone()).handle(Principal::Operator("operator".to_owned()), request).await
    }
}

/// Waits until `ready`, at most [`PATIENCE`].
pub async fn until(ready: impl Fn() -> bool) {
    let waiting = async {
        while !ready() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(PATIENCE, waiting).await.expect("it comes true");
}
