//! An in-process cluster of six nodes, which share one catalog and keep their shards in a map.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{
    FutureExt,
    channel::oneshot,
    future::{Shared, select},
};
use pacsvault_catalog::objects;
use pacsvault_coordinator::{Coordinator, Options, PutHeader, ReceiptSigner};
use pacsvault_keys::{Keyring, Keys, RootKey};
use pacsvault_model::{
    catalog::{Command, CommittedVersion, Outcome, View},
    config::PackingConfig,
    ids::{ClusterId, Digest, NodeId, Term, VolumeId, WallMillis},
    layout::Layout,
    merkle,
    origin::Principal,
    pack::PackCommand,
    shard::{DurableShard, ShardId},
    wire::{Proposal, v1},
};
use pacsvault_ports::{
    BoxFuture,
    env::{Env, Job, MonoTime, SharedEnv},
    peer::{
        Class, ErrorCode, Peer, Reply, Request, RequestError, ShardData, ShardVerification, Target,
    },
};
use pacsvault_rewrite::{Host, Rewriter, RewriterParts};
use parking_lot::{Mutex, MutexGuard};

use crate::{catalog, virtual_time::virtual_time_env};

/// The time that a request for a shard takes.
const SHARD_LATENCY: Duration = Duration::from_millis(20);
/// The virtual time within which an expected state must be reached.
const TIME_LIMIT: Duration = Duration::from_secs(20 * 60);

pub struct State {
    pub catalog: catalog::Replica,
    pub shards: BTreeMap<(VolumeId, ShardId), ShardData>,
    /// The usable space of every profile.
    pub usable_bytes: u64,
    pub is_repairing: bool,
    /// The rewrite commands that were proposed, with their senders and outcomes.
    pub history: Vec<(Principal, &'static str, Outcome)>,
    /// The number of requests that the nodes have sent.
    pub node_requests: usize,
    /// If set, all nodes crash after this number of further shard writes and proposals. The last
    /// request takes effect, but its response is lost.
    pub writes_until_crash: Option<usize>,
    /// Whether the stored shards of the next pack are corrupted.
    pub corrupts_next_pack: bool,
    term: u64,
    config: PackingConfig,
    rewriters: Vec<Arc<Rewriter>>,
    /// Dropping the sender stops the tasks of all nodes.
    power: Option<oneshot::Sender<()>>,
}

#[derive(Clone)]
pub struct TestCluster {
    pub env: SharedEnv,
    state: Arc<Mutex<State>>,
}

impl TestCluster {
    /// Creates a cluster in which no rewrite engine runs yet.
    pub fn new() -> Self {
        let state = State {
            catalog: catalog::Replica::with_cluster(),
            shards: BTreeMap::new(),
            usable_bytes: 1 << 40,
            is_repairing: false,
            history: Vec::new(),
            node_requests: 0,
            writes_until_crash: None,
            corrupts_next_pack: false,
            term: 0,
            config: PackingConfig::default(),
            rewriters: Vec::new(),
            power: None,
        };
        Self {
            env: Arc::new(ProcessEnv {
                clock: virtual_time_env(),
                power_loss: None,
            }),
            state: Arc::new(Mutex::new(state)),
        }
    }

    /// Starts or restarts all nodes. Node 0 leads after the first start, and the next node leads
    /// after each restart. Only the nodes in `key_holders` have the keyring.
    pub fn start(&self, config: &PackingConfig, key_holders: &[u8]) {
        self.state().config = config.clone();
        let (power, power_loss) = oneshot::channel();
        let env: SharedEnv = Arc::new(ProcessEnv {
            clock: self.env.clone(),
            power_loss: Some(power_loss.shared()),
        });
        let start_node = |number: u8| {
            let member = catalog::join(number);
            Rewriter::start(RewriterParts {
                env: env.clone(),
                peer: self.peer(Principal::Node(member.name.clone())),
                host: Arc::new(self.clone()),
                node: NodeId(u64::from(number) + 1),
                name: member.name,
                address: member.address,
                site: member.site,
                keys: if key_holders.contains(&number) {
                    keys()
                } else {
                    Keys::none()
                },
            })
        };
        let rewriters = (0..catalog::NODES).map(start_node).collect();
        let mut state = self.state();
        state.term += 1;
        state.rewriters = rewriters;
        state.power = Some(power);
        state.catalog.reload();
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    pub fn rewriter(&self, number: u8) -> Arc<Rewriter> {
        self.state().rewriters[usize::from(number)].clone()
    }

    pub fn leading_rewriter(&self) -> Arc<Rewriter> {
        let term = self.state().term;
        self.rewriter(u8::try_from(term - 1).expect("there are few restarts"))
    }

    pub async fn status(&self) -> v1::PackingStatus {
        self.leading_rewriter()
            .status(false)
            .await
            .expect("the leader responds")
    }

    pub fn warning_codes(&self) -> Vec<ErrorCode> {
        (0..catalog::NODES)
            .flat_map(|number| self.rewriter(number).warnings())
            .map(|warning| warning.code)
            .collect()
    }

    /// Applies a command that must succeed.
    pub fn apply(&self, command: Command) {
        let outcome = self.state().catalog.apply_one(self.env.wall().0, command);
        assert!(!matches!(outcome, Outcome::Rejected(_)), "{outcome:?}");
    }

    /// Stores an instance whose content is derived from its key.
    pub async fn store(&self, key: &str) {
        let header = PutHeader::new(catalog::key(key), "application/dicom");
        self.client()
            .put(header, content_of(key))
            .await
            .expect("the write succeeds");
    }

    pub fn record(&self, key: &str) -> CommittedVersion {
        objects::lookup(&self.state().catalog.state, &catalog::key(key), None)
            .expect("the catalog is readable")
            .expect("the instance exists")
    }

    pub async fn assert_readable(&self, key: &str) {
        let download = self.client().read(self.record(key), 0, None).expect(key);
        assert_eq!(download.bytes().await.expect(key), content_of(key));
    }

    /// Waits until the status satisfies `is_reached`, and returns it.
    pub async fn wait_for(
        &self,
        is_reached: impl Fn(&v1::PackingStatus) -> bool,
    ) -> v1::PackingStatus {
        let deadline = self.env.now().0 + TIME_LIMIT;
        loop {
            let status = self.status().await;
            if is_reached(&status) {
                return status;
            }
            assert!(
                self.env.now().0 < deadline,
                "{status:?} after {:?}",
                self.state().history
            );
            self.env.sleep(Duration::from_millis(500)).await;
        }
    }

    pub async fn wait_until_packed(&self) -> v1::PackingStatus {
        self.wait_for(|status| status.state() == v1::PackingState::Idle)
            .await
    }

    fn client(&self) -> Coordinator {
        let principal = catalog::origin().principal;
        let seed = Target {
            address: catalog::join(0).address,
            name: Some(catalog::join(0).name),
        };
        let mut options = Options::new(principal.clone(), vec![seed]);
        options.keys = keys();
        Coordinator::new(
            options,
            self.env.clone(),
            self.peer(principal),
            Arc::new(TestSigner),
        )
    }

    fn peer(&self, caller: Principal) -> Arc<dyn Peer> {
        Arc::new(TestPeer {
            cluster: self.clone(),
            caller,
        })
    }

    async fn handle(
        self,
        caller: Principal,
        target: Target,
        request: Request,
    ) -> Result<Reply, RequestError> {
        self.state().node_requests += usize::from(matches!(caller, Principal::Node(_)));
        if matches!(request, Request::PutShard(_) | Request::GetShard(_)) {
            self.env.sleep(SHARD_LATENCY).await;
        }
        let is_write = matches!(request, Request::PutShard(_) | Request::Propose(_));
        let reply = match request {
            Request::GetLayout(_) => Reply::GetLayout(self.layout().expect("the cluster exists")),
            Request::PutShard(put) => {
                let durable = DurableShard {
                    id: put.header.id,
                    volume: put.volume,
                    digest: put.header.digest,
                    epoch: 0,
                };
                let shard = ShardData {
                    header: put.header,
                    offset_bytes: 0,
                    data: put.data,
                };
                self.state()
                    .shards
                    .insert((durable.volume, durable.id), shard);
                Reply::PutShard(durable)
            }
            Request::GetShard(get) => {
                let missing =
                    RequestError::new(Class::NotFound, ErrorCode::ShardNotFound, "no such shard");
                let shard = self
                    .state()
                    .shards
                    .get(&(get.volume, get.id))
                    .cloned()
                    .ok_or(missing)?;
                Reply::GetShard(Box::new(shard.trimmed(get.offset_bytes, get.len_bytes)))
            }
            // Packers then encode every stripe themselves. The simulator covers joining.
            Request::JoinShards(_) => {
                return Err(RequestError::new(
                    Class::Reject,
                    ErrorCode::Unsupported,
                    "no joins",
                ));
            }
            Request::VerifyShards(verify) => {
                let ShardData { header, data, .. } =
                    &self.state().shards[&(verify.volume, verify.shards[0])];
                let root = merkle::root_from_path(
                    Digest::of(data),
                    header.id.shard,
                    header.code.total(),
                    &header.merkle_path,
                );
                Reply::VerifyShards(vec![ShardVerification::Valid(
                    root.expect("the path is complete"),
                )])
            }
            Request::Propose(proposal) => Reply::Propose(self.propose(proposal)),
            Request::RunRewriteTask(task) => {
                let number = (0..catalog::NODES)
                    .find(|number| catalog::join(*number).address == target.address)
                    .expect("the target is a member");
                Reply::RunRewriteTask(Box::new(
                    self.rewriter(number).run_task(&caller, *task).await?,
                ))
            }
            // In particular, a lookup would be audited as a read and would count as use of the study.
            other => panic!("unexpected request from {caller}: {:?}", other.method()),
        };
        if is_write && self.crash_if_due() {
            std::future::pending::<()>().await;
        }
        Ok(reply)
    }

    fn crash_if_due(&self) -> bool {
        let mut state = self.state();
        let is_due = state.writes_until_crash == Some(0);
        state.writes_until_crash = state
            .writes_until_crash
            .and_then(|count| count.checked_sub(1));
        if is_due {
            state.power = None;
        }
        is_due
    }

    fn propose(&self, proposal: Proposal) -> Vec<Outcome> {
        let mut state = self.state();
        let outcomes = state.catalog.propose(self.env.wall().0, proposal.clone());
        if let Some(Command::Replace(_)) = proposal.iter().next() {
            let sender = proposal.origin.principal.clone();
            state.history.push((sender, "replace", outcomes[0].clone()));
        }
        let Some(Command::Pack(command)) = proposal.iter().next() else {
            return outcomes;
        };
        let name = match command.as_ref() {
            PackCommand::Prepare { commit, .. } => {
                let is_corrupted = std::mem::take(&mut state.corrupts_next_pack);
                for ((_, id), shard) in &mut state.shards {
                    if is_corrupted && id.write_id == commit.write_id && id.shard.0 == 5 {
                        shard.data = shard.data.iter().map(|byte| !byte).collect();
                    }
                }
                "prepare"
            }
            PackCommand::Activate { .. } => "activate",
            PackCommand::Discard { .. } => "discard",
            PackCommand::Import { .. } | PackCommand::Recover { .. } => {
                panic!("unexpected command")
            }
        };
        state
            .history
            .push((proposal.origin.principal.clone(), name, outcomes[0].clone()));
        outcomes
    }
}

impl Host for TestCluster {
    fn config(&self) -> PackingConfig {
        self.state().config.clone()
    }

    fn leader(&self) -> Option<(NodeId, Term)> {
        let term = self.state().term;
        Some((NodeId(term), Term(term)))
    }

    fn layout(&self) -> Option<Arc<Layout>> {
        self.state().catalog.machine.layout()
    }

    fn view(&self) -> Arc<dyn View> {
        Arc::new(self.state().catalog.state.clone())
    }

    fn catalog_time(&self) -> WallMillis {
        self.state().catalog.machine.time()
    }

    fn catch_up(&self) -> BoxFuture<'_, Result<(), RequestError>> {
        Box::pin(async { Ok(()) })
    }

    fn wait_for_acknowledged_writes(&self) -> BoxFuture<'_, Result<(), RequestError>> {
        self.catch_up()
    }

    fn propose_as_leader(&self, commands: Vec<Command>) -> BoxFuture<'_, Result<(), RequestError>> {
        self.state().catalog.apply(self.env.wall().0, commands);
        self.catch_up()
    }

    fn is_repairing(&self) -> bool {
        self.state().is_repairing
    }

    fn usable_bytes(&self) -> Option<BTreeMap<String, u64>> {
        let bytes = self.state().usable_bytes;
        Some(
            ["standard", "hot"]
                .map(|name| (name.to_owned(), bytes))
                .into(),
        )
    }
}

struct TestPeer {
    cluster: TestCluster,
    caller: Principal,
}

impl Peer for TestPeer {
    fn call(
        &self,
        target: &Target,
        request: Request,
        _: Duration,
    ) -> BoxFuture<'static, Result<Reply, RequestError>> {
        Box::pin(
            self.cluster
                .clone()
                .handle(self.caller.clone(), target.clone(), request),
        )
    }
}

/// An environment whose wall clock follows virtual time, and whose tasks end at a power loss.
struct ProcessEnv {
    clock: SharedEnv,
    power_loss: Option<Shared<oneshot::Receiver<()>>>,
}

impl Env for ProcessEnv {
    fn now(&self) -> MonoTime {
        self.clock.now()
    }

    fn wall(&self) -> WallMillis {
        let elapsed_ms = u64::try_from(self.now().0.as_millis()).expect("the test is short");
        WallMillis(catalog::START + elapsed_ms)
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        self.clock.sleep(duration)
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        match self.power_loss.clone() {
            Some(power_loss) => self
                .clock
                .spawn(Box::pin(select(power_loss, task).map(drop))),
            None => self.clock.spawn(task),
        }
    }

    fn run_blocking(&self, job: Job) {
        job();
    }

    fn random(&self) -> u64 {
        self.clock.random()
    }
}

struct TestSigner;

impl ReceiptSigner for TestSigner {
    fn name(&self) -> String {
        "main".to_owned()
    }

    fn sign(&self, payload: &[u8]) -> Result<Vec<u8>, String> {
        Ok(payload.to_vec())
    }
}

fn keys() -> Arc<Keys> {
    Keys::fixed(Keyring::initial(ClusterId([7; 16]), &RootKey::new([9; 32])))
}

fn content_of(key: &str) -> Bytes {
    key.repeat(100).into()
}
