//! An in-process cluster of six nodes. The nodes share one real catalog in memory, store shards in
//! a map, and call each other directly.

#[path = "../../../../../node/catalog/tests/integration/catalog_support/mod.rs"]
pub mod catalog;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
pub use catalog::{START, volume, write_id_at};
use pacsvault_catalog::objects;
use pacsvault_consensus::{Replica, Status};
use pacsvault_model::{
    catalog::{
        CommittedVersion, Outcome, StripeRecord, View, erasure::ErasurePoint, open_pack::OpenPacks,
    },
    codec::Coder,
    config::{ClusterConfig, HealingConfig},
    encryption::{SALT_BYTES, content_bytes},
    health::{Cause, RedundancyMargin, Task},
    ids::{
        Digest, LogIndex, NodeId, NodeName, ShardIndex, StripeIndex, Term, VolumeId, WallMillis,
        WriteId,
    },
    layout::{Layout, VolumeState},
    origin::Origin,
    policy::Policy,
    shard::{DurableShard, ShardHeader, ShardId, build_headers},
    wire::Proposal,
};
use pacsvault_ports::{
    BoxFuture,
    kv::CheckpointFile,
    peer::{
        Accepted, Class, ErrorCode, Freshness, Peer, Reply, Request, RequestError, ShardData,
        Target, VolumeStatus,
    },
};
use pacsvault_repair::{Healer, HealerParts, VolumeStatusSource};
use pacsvault_runtime::TokioEnv;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

/// The time limit for a condition that a test waits for.
pub const TEST_TIMEOUT: Duration = Duration::from_secs(60);
/// The size of a stripe in most tests.
pub const STRIPE_BYTES: usize = 4_000;

type Shards = BTreeMap<(VolumeId, ShardId), (ShardHeader, Bytes)>;

/// The state that all nodes share, including the simulated network.
pub struct TestCluster {
    catalog: Mutex<catalog::Replica>,
    shards: Mutex<Shards>,
    healers: Mutex<BTreeMap<NodeName, Arc<Healer>>>,
    partitioned: Mutex<BTreeSet<NodeName>>,
    unresponsive: Mutex<BTreeSet<NodeName>>,
    /// Signaled to time out the pending calls to unresponsive nodes.
    call_timeout: Notify,
    pending_unresponsive_calls: AtomicUsize,
    total_unresponsive_calls: AtomicUsize,
    full_volumes: Mutex<BTreeSet<VolumeId>>,
    leader: AtomicU64,
    term: AtomicU64,
    /// The number of shards that were written.
    pub puts: AtomicU64,
}

/// Returns the ID of node `number` in the test catalog.
pub fn node_id(number: u8) -> NodeId {
    NodeId(u64::from(number) + 1)
}

/// Returns timeouts that keep tests fast, but are long enough that a busy machine does not cause a
/// node to become suspect.
pub fn fast_config() -> HealingConfig {
    HealingConfig {
        heartbeat_interval: Duration::from_millis(50),
        suspect_after: Duration::from_millis(1_500),
        urgent_repair_after: Duration::from_millis(1_600),
        down_after: Duration::from_millis(1_800),
        repair_after: Duration::from_millis(2_000),
        up_after: Duration::from_millis(200),
        ..HealingConfig::default()
    }
}

impl TestCluster {
    /// Creates six nodes in three sites, each with a spare volume if `spares` is set. No healer is
    /// started.
    pub fn new(spares: bool) -> Arc<Self> {
        let mut replica = catalog::Replica::with_cluster();
        if spares {
            (0..catalog::NODES).for_each(|node| replica.add_spare(node));
        }
        Arc::new(Self {
            catalog: Mutex::new(replica),
            shards: Mutex::default(),
            healers: Mutex::default(),
            partitioned: Mutex::default(),
            unresponsive: Mutex::default(),
            call_timeout: Notify::new(),
            pending_unresponsive_calls: AtomicUsize::new(0),
            total_unresponsive_calls: AtomicUsize::new(0),
            full_volumes: Mutex::default(),
            leader: AtomicU64::new(1),
            term: AtomicU64::new(1),
            puts: AtomicU64::new(0),
        })
    }

    pub fn catalog(&self) -> MutexGuard<'_, catalog::Replica> {
        self.catalog.lock()
    }

    pub fn shards(&self) -> MutexGuard<'_, Shards> {
        self.shards.lock()
    }

    /// Disconnects node `number` from the network, or reconnects it.
    pub fn set_partitioned(&self, number: u8, partitioned: bool) {
        let name = catalog::join(number).name;
        let mut set = self.partitioned.lock();
        if partitioned {
            set.insert(name)
        } else {
            set.remove(&name)
        };
    }

    /// Makes calls to node `number` hang until [`TestCluster::time_out_calls`] is called.
    pub fn set_unresponsive(&self, number: u8) {
        self.unresponsive.lock().insert(catalog::join(number).name);
    }

    /// Returns the number of pending calls to unresponsive nodes, and the total number of such
    /// calls.
    pub fn unresponsive_calls(&self) -> (usize, usize) {
        (
            self.pending_unresponsive_calls.load(Ordering::SeqCst),
            self.total_unresponsive_calls.load(Ordering::SeqCst),
        )
    }

    /// Fails all pending calls to unresponsive nodes with a timeout.
    pub fn time_out_calls(&self) {
        self.call_timeout.notify_waiters();
    }

    pub fn set_volume_full(&self, volume: VolumeId) {
        self.full_volumes.lock().insert(volume);
    }

    pub fn set_leader(&self, number: u8) {
        self.leader.store(node_id(number).0, Ordering::SeqCst);
        self.term.fetch_add(1, Ordering::SeqCst);
    }

    /// Builds the healer of node `number` without starting it.
    pub fn healer(self: &Arc<Self>, number: u8, config: HealingConfig) -> Arc<Healer> {
        let member = catalog::join(number);
        let healer = Healer::new(HealerParts {
            env: TokioEnv::current(),
            peer: Arc::new(FakePeer {
                cluster: self.clone(),
                from: member.name.clone(),
            }),
            replica: Arc::new(FakeReplica {
                config: Arc::new(ClusterConfig {
                    healing: config,
                    ..ClusterConfig::default()
                }),
                cluster: self.clone(),
                node: node_id(number),
            }),
            volume_status: Arc::new(FakeVolumes {
                cluster: self.clone(),
                number,
            }),
            name: member.name.clone(),
            address: member.address,
            seeds: Vec::new(),
            site: member.site,
            incarnation: member.incarnation,
        });
        self.healers.lock().insert(member.name, healer.clone());
        healer
    }

    /// Builds and runs all healers.
    pub fn run_all(self: &Arc<Self>) -> Vec<Arc<Healer>> {
        let healers: Vec<_> = (0..catalog::NODES)
            .map(|number| self.healer(number, fast_config()))
            .collect();
        for healer in &healers {
            tokio::spawn(healer.clone().run());
        }
        healers
    }

    /// Commits an object with one stripe of generated content. Only the shards in the bit mask
    /// `persisted` are stored.
    pub fn store(&self, number: u64, persisted: u32) -> WriteId {
        let code = catalog::profile().code;
        let content: Vec<u8> = (0..STRIPE_BYTES as u64)
            .map(|index| (index * 31 + number * 7).to_le_bytes()[0])
            .collect();
        let id = write_id_at(START, number);
        let shards = Coder::new(code)
            .encode(Bytes::from(content.clone()))
            .expect("the stripe is valid");
        let (root, headers) = build_headers(
            id,
            StripeIndex(0),
            code,
            STRIPE_BYTES as u64,
            &Bytes::new(),
            &shards,
        );
        for (index, (header, data)) in (0..catalog::NODES).zip(headers.into_iter().zip(shards)) {
            if persisted & (1 << index) != 0 {
                self.shards()
                    .insert((volume(index), header.id), (header, data));
            }
        }
        let mut commit = catalog::commit_record(&format!("main/1.2/1.3/1.4.{number}"), "", id);
        commit.size_bytes = content_bytes(STRIPE_BYTES as u64);
        commit.content_id = Digest::of(&content);
        let placement = (0..catalog::NODES).map(volume).collect();
        let stripe_bytes = STRIPE_BYTES as u64;
        let salt = [0; SALT_BYTES];
        commit.stripes = vec![StripeRecord {
            stripe_bytes,
            salt,
            shard_root: root,
            placement,
            persisted,
        }];
        self.catalog().expect_commit(START, commit);
        id
    }

    /// Returns the catalog record of write `id`.
    pub fn committed_version(&self, id: WriteId) -> CommittedVersion {
        objects::by_write_id(&self.catalog().state, id)
            .expect("the catalog is readable")
            .expect("the write is in the catalog")
    }

    /// Returns whether every shard is persisted and present on an available volume, and the shards
    /// match the stripe's root.
    pub fn is_fully_redundant(&self, id: WriteId) -> bool {
        let version = self.committed_version(id);
        let stripe = &version.commit.stripes[0];
        let layout = self
            .catalog()
            .machine
            .layout()
            .expect("the catalog has a layout");
        let shards = self.shards();
        let data: Vec<Option<Bytes>> = (0_u8..)
            .map(ShardIndex)
            .zip(&stripe.placement)
            .map(|(shard, volume)| {
                let stored = shards.get(&(
                    *volume,
                    ShardId {
                        write_id: id,
                        stripe: StripeIndex(0),
                        shard,
                    },
                ));
                stored
                    .filter(|_| {
                        stripe.persisted & (1 << shard.0) != 0 && layout.is_available(*volume)
                    })
                    .map(|(_, data)| data.clone())
            })
            .collect();
        let Some(data) = data.into_iter().collect::<Option<Vec<Bytes>>>() else {
            return false;
        };
        build_headers(
            id,
            StripeIndex(0),
            version.commit.code,
            stripe.stripe_bytes,
            &Bytes::new(),
            &data,
        )
        .0 == stripe.shard_root
    }

    /// Returns a task that applies `moves` to the current state of the stripe.
    pub fn task(&self, id: WriteId, moves: &[(u8, VolumeId)]) -> Task {
        let stripe = self.committed_version(id).commit.stripes.remove(0);
        Task {
            write_id: id,
            stripe: StripeIndex(0),
            expected: stripe.placement,
            persisted: stripe.persisted,
            moves: moves
                .iter()
                .map(|(shard, volume)| (ShardIndex(*shard), *volume))
                .collect(),
            cause: Cause::Repair,
            margin: RedundancyMargin::Tolerates(1),
            write_bytes: 0,
        }
    }

    pub fn layout(&self) -> Arc<Layout> {
        self.catalog()
            .machine
            .layout()
            .expect("the catalog has a layout")
    }

    fn owner(&self, volume: VolumeId) -> NodeName {
        let layout = self.layout();
        layout
            .node_of(volume)
            .expect("the volume is in the layout")
            .name
            .clone()
    }

    fn put_shard(&self, put: pacsvault_ports::peer::PutShard) -> Result<Reply, RequestError> {
        if self.full_volumes.lock().contains(&put.volume) {
            return Err(RequestError::new(
                Class::Exhausted,
                ErrorCode::VolumeFull,
                "full",
            ));
        }
        assert_eq!(
            Digest::of(&put.data),
            put.header.digest,
            "the data matches the digest in the header"
        );
        self.puts.fetch_add(1, Ordering::SeqCst);
        let durable = DurableShard {
            id: put.header.id,
            volume: put.volume,
            digest: put.header.digest,
            epoch: 0,
        };
        self.shards()
            .insert((put.volume, put.header.id), (put.header, put.data));
        Ok(Reply::PutShard(durable))
    }

    fn get_shard(&self, get: &pacsvault_ports::peer::GetShard) -> Result<Reply, RequestError> {
        let missing = || {
            RequestError::new(
                Class::NotFound,
                ErrorCode::ShardNotFound,
                "the shard does not exist",
            )
        };
        let (header, data) = self
            .shards()
            .get(&(get.volume, get.id))
            .cloned()
            .ok_or_else(missing)?;
        assert_eq!(
            (get.offset_bytes, get.len_bytes),
            (0, data.len() as u64),
            "repair reads entire shards"
        );
        Ok(Reply::GetShard(Box::new(ShardData {
            header,
            offset_bytes: 0,
            data,
        })))
    }
}

struct FakeVolumes {
    cluster: Arc<TestCluster>,
    number: u8,
}

impl VolumeStatusSource for FakeVolumes {
    fn is_stalled(&self, _: VolumeId) -> bool {
        false
    }

    fn volumes(&self) -> Vec<VolumeStatus> {
        let layout = self.cluster.layout();
        let own_volumes = layout
            .volumes
            .values()
            .filter(|volume| volume.node == node_id(self.number));
        own_volumes
            .map(|volume| VolumeStatus {
                path: String::new(),
                volume: volume.id,
                state: VolumeState::Up,
                reason: String::new(),
                shards: 0,
                used_bytes: 0,
                free_bytes: volume.capacity_bytes,
                limits: Default::default(),
                capacity_bytes: volume.capacity_bytes,
                scrub: Default::default(),
            })
            .collect()
    }
}

struct FakePeer {
    cluster: Arc<TestCluster>,
    from: NodeName,
}

impl Peer for FakePeer {
    fn call(
        &self,
        target: &Target,
        request: Request,
        _: Duration,
    ) -> BoxFuture<'static, Result<Reply, RequestError>> {
        let cluster = self.cluster.clone();
        let from = self.from.clone();
        let to = target.name.clone().expect("nodes are called by name");
        Box::pin(async move {
            tokio::task::yield_now().await;
            let is_partitioned = |name: &NodeName| cluster.partitioned.lock().contains(name);
            if to != from && (is_partitioned(&to) || is_partitioned(&from)) {
                return Err(RequestError::new(
                    Class::Retry,
                    ErrorCode::NodeUnreachable,
                    "no route",
                ));
            }
            if cluster.unresponsive.lock().contains(&to) {
                let timed_out = cluster.call_timeout.notified();
                cluster
                    .total_unresponsive_calls
                    .fetch_add(1, Ordering::SeqCst);
                cluster
                    .pending_unresponsive_calls
                    .fetch_add(1, Ordering::SeqCst);
                timed_out.await;
                cluster
                    .pending_unresponsive_calls
                    .fetch_sub(1, Ordering::SeqCst);
                return Err(RequestError::new(
                    Class::Unknown,
                    ErrorCode::Timeout,
                    "no response",
                ));
            }
            let healer = cluster.healers.lock().get(&to).cloned();
            let healer = healer
                .ok_or_else(|| RequestError::new(Class::Retry, ErrorCode::NotMember, "starting"));
            match request {
                Request::PutShard(put) => {
                    assert_eq!(
                        cluster.owner(put.volume),
                        to,
                        "the request is sent to the volume's node"
                    );
                    cluster.put_shard(*put)
                }
                Request::GetShard(get) => {
                    assert_eq!(
                        cluster.owner(get.volume),
                        to,
                        "the request is sent to the volume's node"
                    );
                    cluster.get_shard(&get)
                }
                Request::GetLayout(_) => Ok(Reply::GetLayout(cluster.layout())),
                Request::Heartbeat(heartbeat) => healer?
                    .failure_detector()
                    .record_heartbeat(*heartbeat)
                    .map(|()| Reply::Heartbeat(Accepted)),
                Request::Repair(task) => healer?.worker().run(*task).await.map(Reply::Repair),
                Request::Health => Ok(Reply::Health(Box::new(
                    healer?.health().report_local().await?,
                ))),
                Request::WhatIf(scenario) => Ok(Reply::WhatIf(Box::new(
                    healer?.forecaster().what_if_local(scenario).await?,
                ))),
                Request::DrainPlan(target) => Ok(Reply::DrainPlan(Box::new(
                    healer?.forecaster().drain_plan_local(target).await?,
                ))),
                Request::Status => Err(RequestError::new(
                    Class::Retry,
                    ErrorCode::Internal,
                    "status is not implemented in this test",
                )),
                other => panic!("unexpected request from repair: {other:?}"),
            }
        })
    }
}

/// One node's view of the shared catalog.
struct FakeReplica {
    config: Arc<ClusterConfig>,
    cluster: Arc<TestCluster>,
    node: NodeId,
}

fn unsupported<T: Send + 'static>() -> BoxFuture<'static, Result<T, RequestError>> {
    Box::pin(async {
        Err(RequestError::new(
            Class::Reject,
            ErrorCode::Internal,
            "not part of this test",
        ))
    })
}

impl Replica for FakeReplica {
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
        unsupported()
    }

    fn origin(&self) -> Origin {
        catalog::origin()
    }

    fn propose(
        &self,
        proposal: Proposal,
    ) -> BoxFuture<'static, Result<Vec<Outcome>, RequestError>> {
        let outcomes = self.cluster.catalog().propose(START + 1, proposal);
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
        let index = LogIndex(self.cluster.catalog().index);
        Box::pin(async move { Ok(index) })
    }

    fn layout(&self) -> Option<Arc<Layout>> {
        self.cluster.catalog().machine.layout()
    }

    fn policy(&self) -> Arc<Policy> {
        self.cluster.catalog().machine.policy()
    }

    fn config(&self) -> Arc<ClusterConfig> {
        self.config.clone()
    }

    fn open_packs(&self) -> OpenPacks {
        self.cluster.catalog().machine.open_packs()
    }

    fn view(&self) -> Arc<dyn View> {
        Arc::new(self.cluster.catalog().state.clone())
    }

    fn catalog_time(&self) -> WallMillis {
        self.cluster.catalog().machine.time()
    }

    fn status(&self) -> Status {
        let index = LogIndex(self.cluster.catalog().index);
        Status {
            node: self.node,
            leader: Some(NodeId(self.cluster.leader.load(Ordering::SeqCst))),
            term: Term(self.cluster.term.load(Ordering::SeqCst)),
            last_log: index,
            last_term: Term(1),
            applied: index,
            digest: Digest([0; 32]),
            voters: (0..catalog::NODES).map(node_id).collect(),
            learners: Vec::new(),
            joint: false,
            fatal: None,
            leaderless_for: None,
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

/// Waits until `ready` returns `true`. Panics after [`TEST_TIMEOUT`].
pub async fn wait_until(description: &str, ready: impl Fn() -> bool) {
    let waiting = async {
        while !ready() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, waiting)
        .await
        .unwrap_or_else(|_| panic!("timed out waiting until {description}"));
}
