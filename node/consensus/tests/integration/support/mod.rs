//! An in-process cluster of replicas with a simulated clock, connected by a loopback network whose
//! links can be cut.

#![allow(dead_code, reason = "each test uses only some of the helpers")]

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering},
    },
    time::Duration,
};

use pacsvault_consensus::{
    Error, Options, Quarantine, Replica, Status, history::History, rescue::Survivor, start,
};
use pacsvault_model::{
    catalog::{Command, Outcome, command::JoinNode},
    ids::{ClusterId, Incarnation, NodeId, NodeName, SiteName, WallMillis},
    layout::{
        Roles,
        plan::{Topology, defaults_for},
    },
    wire::v1,
};
use pacsvault_ports::{
    BoxFuture,
    env::{Env, Job, MonoTime, SharedEnv},
    kv::{Batch, Durability, Kv},
    peer::{Class, ErrorCode, NodeStatus, Peer, Reply, Request, RequestError, Target},
};
use pacsvault_runtime::{simulated::SimulatedEnv, wall_now};
use pacsvault_simdisk::kv::{SimKvDirectory, SimKvMedia};
use parking_lot::Mutex;

pub const WINDOW: Duration = Duration::from_secs(140);
pub const CLUSTER: ClusterId = ClusterId([9; 16]);
/// The longest wait for an expected condition before the test fails.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The state of the simulated network.
#[derive(Default)]
pub struct Links {
    /// The node whose requests are lost if they do not fit in one packet.
    drops_large_from: Mutex<Option<String>>,
    replicas: Mutex<BTreeMap<String, Arc<dyn Replica>>>,
    disconnected: Mutex<BTreeSet<String>>,
    /// The `(caller, callee)` pairs of node names whose calls are silently dropped.
    partitioned: Mutex<BTreeSet<(String, String)>>,
    blackholed: Mutex<BTreeSet<String>>,
    /// The delay at the start of each snapshot transfer.
    snapshot_delay: Mutex<Duration>,
}

/// The `Peer` through which one node calls the others.
struct Loopback {
    from: String,
    links: Arc<Links>,
}

async fn serve(
    replica: Arc<dyn Replica>,
    from: NodeName,
    request: Request,
) -> Result<Reply, RequestError> {
    match request {
        Request::Raft(message) => replica.handle(Some(from), message).await.map(Reply::Raft),
        Request::Propose(proposal) => replica.propose_local(proposal).await.map(Reply::Propose),
        Request::ReadIndex => replica.read_index().await.map(Reply::ReadIndex),
        Request::SnapshotFiles(v1::SnapshotFilesRequest { id }) => {
            replica.snapshot_files(&id).await.map(Reply::SnapshotFiles)
        }
        Request::SnapshotRead(v1::SnapshotReadRequest {
            id,
            name,
            offset_bytes,
            len_bytes,
        }) => replica
            .snapshot_read(&id, &name, offset_bytes, len_bytes)
            .await
            .map(Reply::SnapshotRead),
        Request::Status => Ok(Reply::Status(Box::new(node_status(replica.status())))),
        other => Err(RequestError::new(
            Class::Reject,
            ErrorCode::Unsupported,
            format!("not served here: {other:?}"),
        )),
    }
}

/// Converts a replica's status to the response that a node would send.
fn node_status(status: Status) -> NodeStatus {
    NodeStatus {
        node: Some(status.node),
        name: name(status.node.0).parse().expect("a name"),
        site: site(status.node.0),
        address: String::new(),
        binary_version: String::new(),
        cluster: CLUSTER,
        leader: status.current_leader(),
        term: status.term,
        last_log: status.last_log,
        last_term: status.last_term,
        applied: status.applied,
        state_digest: status.digest,
        voters: status.voters,
        learners: status.learners,
        volumes: Vec::new(),
        warnings: Vec::new(),
    }
}

impl Peer for Loopback {
    fn call(
        &self,
        target: &Target,
        request: Request,
        deadline: Duration,
    ) -> BoxFuture<'static, Result<Reply, RequestError>> {
        let is_disconnected = |name: &str| self.links.disconnected.lock().contains(name);
        let is_large = matches!(&request, Request::ProbeLink(_))
            || matches!(&request, Request::Raft(message) if message.len() > 1_400);
        let drops_large_from = self.links.drops_large_from.lock().clone();
        let is_too_large = is_large && drops_large_from.as_ref() == Some(&self.from);
        let is_unreachable =
            is_too_large || is_disconnected(&self.from) || is_disconnected(&target.address);
        let replica = self.links.replicas.lock().get(&target.address).cloned();
        let from: NodeName = self.from.parse().expect("a name");
        let links = self.links.clone();
        let caller = self.from.clone();
        let callee = target.address.clone();
        Box::pin(async move {
            let unreachable_error =
                || RequestError::new(Class::Retry, ErrorCode::NodeUnreachable, "the link is cut");
            let replica = replica
                .filter(|_| !is_unreachable)
                .ok_or_else(unreachable_error)?;
            let timeout_error =
                RequestError::new(Class::Unknown, ErrorCode::Timeout, "no reply in time");
            let response = async {
                let pair = (caller.clone(), callee.clone());
                let is_dropped = || {
                    let is_blackholed = links
                        .blackholed
                        .lock()
                        .iter()
                        .any(|name| [&caller, &callee].contains(&name));
                    is_blackholed || links.partitioned.lock().contains(&pair)
                };
                if is_dropped() {
                    return std::future::pending().await;
                }
                if matches!(request, Request::SnapshotFiles(_)) {
                    let delay = *links.snapshot_delay.lock();
                    tokio::time::sleep(delay).await;
                }
                let reply = serve(replica, from, request).await;
                if is_dropped() {
                    std::future::pending().await
                } else {
                    reply
                }
            };
            tokio::time::timeout(deadline, response)
                .await
                .map_err(|_| timeout_error)?
        })
    }
}

/// An environment whose wall clock is offset by an adjustable number of milliseconds.
struct SkewedEnv(Arc<SimulatedEnv>, Arc<AtomicI64>);

impl Env for SkewedEnv {
    fn now(&self) -> MonoTime {
        self.0.now()
    }

    fn wall(&self) -> WallMillis {
        WallMillis(
            self.0
                .wall()
                .0
                .saturating_add_signed(self.1.load(Ordering::SeqCst)),
        )
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        self.0.sleep(duration)
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.0.spawn(task);
    }

    fn run_blocking(&self, job: Job) {
        self.0.run_blocking(job);
    }

    fn random(&self) -> u64 {
        self.0.random()
    }
}

/// A copy of a node's log and state stores.
pub struct DiskCopy([pacsvault_simdisk::kv::Content; 2]);

/// One node with its disks.
pub struct Node {
    pub log: SimKvMedia,
    pub state: SimKvMedia,
    pub replica: Option<Arc<dyn Replica>>,
}

pub struct TestCluster {
    /// The source of true time.
    pub env: Arc<SimulatedEnv>,
    pub links: Arc<Links>,
    pub nodes: BTreeMap<u64, Node>,
    pub configure: fn(&mut Options),
    /// The clock offset of each node, in milliseconds.
    pub clocks: BTreeMap<u64, Arc<AtomicI64>>,
    /// The addresses of nodes whose address is not their name.
    pub moved_addresses: BTreeMap<u64, String>,
    /// The quarantines of the nodes that replace a corrupt replica.
    pub quarantines: BTreeMap<u64, Arc<dyn Quarantine>>,
    /// The disks of the nodes that have a recovery window.
    pub histories: BTreeMap<u64, SimKvDirectory>,
}

pub fn name(id: u64) -> String {
    format!("node-{id}")
}

pub fn site(id: u64) -> SiteName {
    format!("site-{}", (id - 1) % 3).parse().expect("a name")
}

pub fn join(id: u64, incarnation: u8) -> Command {
    join_with_version(id, incarnation, 1)
}

/// Returns the join command of a binary that supports cluster version `version`.
pub fn join_with_version(id: u64, incarnation: u8, version: u32) -> Command {
    Command::JoinNode(JoinNode {
        name: name(id).parse().expect("a name"),
        incarnation: Incarnation([incarnation; 16]),
        site: site(id),
        address: name(id),
        roles: Roles {
            storage: true,
            voter: true,
            object_store: false,
        },
        volumes: Vec::new(),
        version,
        key: None,
    })
}

impl TestCluster {
    pub fn new(configure: fn(&mut Options)) -> Self {
        Self {
            env: SimulatedEnv::starting_at(wall_now()),
            links: Arc::default(),
            nodes: BTreeMap::new(),
            configure,
            clocks: BTreeMap::new(),
            moved_addresses: BTreeMap::new(),
            quarantines: BTreeMap::new(),
            histories: BTreeMap::new(),
        }
    }

    fn address(&self, id: u64) -> String {
        self.moved_addresses
            .get(&id)
            .cloned()
            .unwrap_or_else(|| name(id))
    }

    /// Sets the clock of `id` ahead by `ahead_ms`.
    pub fn set_clock(&mut self, id: u64, ahead_ms: i64) {
        self.clocks
            .entry(id)
            .or_default()
            .store(ahead_ms, Ordering::SeqCst);
    }

    /// Copies the disks of `id`, which must be stopped.
    pub fn copy_disks(&self, id: u64) -> DiskCopy {
        let node = &self.nodes[&id];
        DiskCopy([node.log.content(), node.state.content()])
    }

    /// Rolls the disks of `id`, which must be stopped, back to an earlier copy.
    pub fn roll_back(&mut self, id: u64, DiskCopy([log, state]): DiskCopy) {
        let to_media = |rows: pacsvault_simdisk::kv::Content| {
            let media = SimKvMedia::new();
            let mut batch = Batch::default();
            rows.into_iter()
                .for_each(|(key, value)| batch.put(key, value));
            let store = media.open();
            store.write(batch, Durability::Synced).expect("written");
            store.flush().expect("flushed");
            media
        };
        self.nodes.insert(
            id,
            Node {
                log: to_media(log),
                state: to_media(state),
                replica: None,
            },
        );
    }

    /// Opens the history of `id`, which must be stopped.
    pub fn history(&self, id: u64) -> Arc<History> {
        let env = Arc::new(SkewedEnv(self.env.clone(), self.clocks[&id].clone()));
        History::open(self.histories[&id].mount(), env, WINDOW).expect("the history opens")
    }

    pub fn options(&self, id: u64, incarnation: u8) -> Options {
        let node_name = name(id).parse().expect("a name");
        let mut options = Options::new(
            NodeId(id),
            CLUSTER,
            Incarnation([incarnation; 16]),
            node_name,
            site(id),
            self.address(id),
        );
        options.heartbeat = Duration::from_millis(50);
        options.election_min = Duration::from_millis(300);
        options.election_max = Duration::from_millis(600);
        options.quarantine = self.quarantines.get(&id).cloned();
        (self.configure)(&mut options);
        options
    }

    /// Opens the stores of `id`, which must be stopped, for a rescue, which recovers a cluster that
    /// has permanently lost its quorum.
    pub fn survivor(&self, id: u64) -> Result<Survivor, Error> {
        let options = self.options(id, u8::try_from(id).expect("small"));
        let node = &self.nodes[&id];
        Survivor::open(
            options,
            self.env.clone(),
            node.log.open(),
            node.state.open(),
        )
    }

    /// Starts node `id` on its existing disks, or on empty disks if it has never run.
    pub async fn start(&mut self, id: u64) -> Arc<dyn Replica> {
        self.start_as(id, u8::try_from(id).expect("small")).await
    }

    /// Like [`TestCluster::start`], with the given incarnation.
    pub async fn start_as(&mut self, id: u64, incarnation: u8) -> Arc<dyn Replica> {
        self.try_start_as(id, incarnation)
            .await
            .expect("the replica starts")
    }

    /// Like [`TestCluster::start_as`], but returns startup errors.
    pub async fn try_start_as(
        &mut self,
        id: u64,
        incarnation: u8,
    ) -> Result<Arc<dyn Replica>, Error> {
        let new_node = || Node {
            log: SimKvMedia::new(),
            state: SimKvMedia::new(),
            replica: None,
        };
        let (log, state) = {
            let node = self.nodes.entry(id).or_insert_with(new_node);
            (node.log.open(), node.state.open())
        };
        let clock = self.clocks.entry(id).or_default().clone();
        let env: SharedEnv = Arc::new(SkewedEnv(self.env.clone(), clock));
        let peer = Arc::new(Loopback {
            from: name(id),
            links: self.links.clone(),
        });
        let mut options = self.options(id, incarnation);
        options.history = self.histories.contains_key(&id).then(|| self.history(id));
        let replica = start(options, env, peer, log, state).await?;
        self.links
            .replicas
            .lock()
            .insert(self.address(id), replica.clone());
        self.nodes.get_mut(&id).expect("just added").replica = Some(replica.clone());
        Ok(replica)
    }

    /// Returns node `id`, and creates it with empty disks if necessary.
    pub fn node(&mut self, id: u64) -> &Node {
        self.nodes.entry(id).or_insert_with(|| Node {
            log: SimKvMedia::new(),
            state: SimKvMedia::new(),
            replica: None,
        })
    }

    pub fn replica(&self, id: u64) -> &Arc<dyn Replica> {
        self.nodes[&id]
            .replica
            .as_ref()
            .expect("the node is running")
    }

    /// Makes all calls to and from `id` fail immediately.
    pub fn disconnect(&self, id: u64) {
        self.links.disconnected.lock().insert(name(id));
    }

    /// Silently drops all messages to and from `id`.
    pub fn blackhole(&self, id: u64) {
        self.links.blackholed.lock().insert(name(id));
    }

    /// Silently drops the calls of exactly these `(caller, callee)` pairs.
    pub fn set_partitioned(&self, pairs: &[(u64, u64)]) {
        *self.links.partitioned.lock() = pairs
            .iter()
            .map(|(caller, callee)| (name(*caller), name(*callee)))
            .collect();
    }

    pub fn reconnect(&self, id: u64) {
        self.links.disconnected.lock().remove(&name(id));
    }

    /// Simulates a power loss on `id`. `seed` determines which unsynced writes are lost.
    pub async fn crash(&mut self, id: u64, seed: u64) {
        self.disconnect(id);
        let node = self.nodes.get_mut(&id).expect("the node exists");
        node.log.crash(seed);
        node.state.crash(seed);
        if let Some(history) = self.histories.get(&id) {
            history.crash(seed);
        }
        let replica = node.replica.take();
        self.links.replicas.lock().remove(&name(id));
        if let Some(replica) = replica {
            replica.stop().await;
        }
        self.reconnect(id);
    }

    /// Stops `id` gracefully.
    pub async fn stop(&mut self, id: u64) {
        self.links.replicas.lock().remove(&self.address(id));
        let replica = self
            .nodes
            .get_mut(&id)
            .expect("the node exists")
            .replica
            .take()
            .expect("the node is running");
        replica.stop().await;
    }

    /// Creates a cluster whose only member is node 1.
    pub async fn init(configure: fn(&mut Options)) -> Self {
        let mut cluster = Self::new(configure);
        let first = cluster.start(1).await;
        first.initialize().await.expect("a new cluster");
        let outcomes = first.propose_own(init_commands()).await.expect("applied");
        assert_eq!(outcomes, vec![Outcome::Done, Outcome::Joined(NodeId(1))]);
        cluster
    }

    /// Joins nodes `2..=count`, and waits until there are `voters` voters and all nodes have caught
    /// up.
    pub async fn grow(&mut self, count: u64, voters: usize) {
        for id in 2..=count {
            self.start(id).await;
            let incarnation = u8::try_from(id).expect("small");
            let outcomes = self
                .replica(1)
                .propose_own(vec![join(id, incarnation)])
                .await
                .expect("applied");
            assert_eq!(outcomes, vec![Outcome::Joined(NodeId(id))]);
        }
        self.wait_until("the voters are promoted", |cluster| {
            let status = cluster.replica(1).status();
            let is_caught_up = |id: &u64| cluster.replica(*id).status().applied >= status.last_log;
            status.voters.len() == voters
                && !status.joint
                && (1..=count).all(|id| is_caught_up(&id))
        })
        .await;
    }

    pub fn drop_large_messages_from(&self, id: Option<u64>) {
        *self.links.drops_large_from.lock() = id.map(name);
    }

    pub fn delay_snapshots(&self, delay: Duration) {
        *self.links.snapshot_delay.lock() = delay;
    }

    pub fn statuses(&self) -> Vec<Status> {
        self.nodes
            .values()
            .filter_map(|node| node.replica.as_ref())
            .map(|replica| replica.status())
            .collect()
    }

    /// Returns the leader, if it is running and all running nodes agree on it.
    pub fn leader(&self) -> Option<u64> {
        let statuses = self.statuses();
        let leader = statuses.first()?.leader?;
        let agreed = statuses.iter().all(|status| status.leader == Some(leader));
        (agreed && statuses.iter().any(|status| status.node == leader)).then_some(leader.0)
    }

    /// Waits until `condition` is true. Panics with `description` on timeout.
    pub async fn wait_until(&self, description: &str, condition: impl Fn(&Self) -> bool) {
        let deadline = tokio::time::Instant::now() + WAIT_TIMEOUT;
        while !condition(self) {
            assert!(
                tokio::time::Instant::now() < deadline,
                "timed out waiting until {description}; {:#?}",
                self.statuses()
            );
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Waits until all running replicas have the same applied index, and asserts that their digests
    /// match.
    pub async fn wait_until_converged(&self) {
        self.wait_until("all replicas have converged", |cluster| {
            let statuses = cluster.statuses();
            statuses
                .windows(2)
                .all(|pair| pair[0].applied == pair[1].applied)
        })
        .await;
        let statuses = self.statuses();
        for pair in statuses.windows(2) {
            if pair[0].applied == pair[1].applied {
                assert_eq!(pair[0].digest, pair[1].digest);
            }
        }
    }
}

/// Returns the commands that initialize a cluster.
pub fn init_commands() -> Vec<Command> {
    let (profiles, default_profile) = profiles();
    vec![
        Command::InitCluster {
            cluster: CLUSTER,
            profiles,
            default_profile,
        },
        join(1, 1),
    ]
}

fn profiles() -> (
    Vec<pacsvault_model::layout::Profile>,
    pacsvault_model::ids::ProfileName,
) {
    let profiles = defaults_for(&Topology::with_nodes((1..=3).map(|id| (site(id), 2))));
    let default_profile = profiles[0].name.clone();
    (profiles, default_profile)
}
