//! Starts a replica with its stores, network and background tasks, and implements the public
//! [`Replica`] handle.
//!
//! # Invariants
//!
//! - The identity is durable in the log store before openraft first starts on it
//!   ([`crate::identity`]).
//! - A store with another identity, or a state store without its log, is rejected.
//! - A replica does not participate until the other members have responded or a timeout has passed
//!   ([`crate::handshake`]).

use std::{
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use openraft::{AsyncRuntime, Raft, ServerState};
use pacsvault_model::{
    catalog::{Outcome, View, erasure::ErasurePoint, open_pack::OpenPacks},
    config::ClusterConfig,
    ids::{LogIndex, NodeId, NodeName, WallMillis},
    layout::Layout,
    origin::Origin,
    policy::Policy,
    wire::Proposal,
};
use pacsvault_ports::{
    BoxFuture,
    env::{SharedEnv, blocking, tick, timeout},
    kv::{CheckpointFile, Kv},
    peer::{Class, ErrorCode, Freshness, Peer, RequestError},
    task,
};
use parking_lot::Mutex;
use tokio::sync::mpsc;

use crate::{
    autopilot,
    error::Error,
    handshake,
    history::History,
    identity::{Identity, Participation},
    isolation,
    local_replica::{LocalReplica, no_leader, validate_proposal},
    log_store::{LogLimits, LogStore},
    match_index::MatchIndexes,
    network::{self, Network},
    options::{CHUNK_BYTES_MAX, Options},
    persistence,
    propose::Batcher,
    raft_network::ClientFactory,
    replacement,
    replica::{Replica, Status},
    runtime::TokioRuntime,
    scrub::Scrubber,
    server::Server,
    state::{State, StateMachine, stopped},
    storage::Storage,
    sweep,
    types::Types,
};

/// How long a leader that is shutting down tries to transfer leadership, in maximum election
/// timeouts. After this time, the other voters would have elected a leader without it.
const STEP_DOWN_ELECTION_TIMEOUTS: u32 = 3;

/// A running replica over the runtime `R`.
pub struct Consensus<R: AsyncRuntime> {
    pub(crate) inner: Arc<LocalReplica<R>>,
}

/// Starts the replica stored in `log` and `state` on Tokio. If the stores are empty, the new replica
/// waits to be initialized or added to a cluster.
///
/// # Errors
///
/// Fails if the options are invalid, if a store fails, is corrupt or belongs to another node, or if
/// the node is shutting down.
pub fn start(
    options: Options,
    env: SharedEnv,
    peer: Arc<dyn Peer>,
    log: Arc<dyn Kv>,
    state: Arc<dyn Kv>,
) -> BoxFuture<'static, Result<Arc<dyn Replica>, Error>> {
    // Returning trait objects makes this crate, which development builds optimize, the only one that
    // compiles openraft for Tokio.
    Box::pin(async move {
        let started =
            start_with_log_env::<TokioRuntime>(options, env.clone(), env, peer, log, state);
        Ok(Arc::new(started.await?) as Arc<dyn Replica>)
    })
}

/// Like [`start`], but runs on `R` and accesses the log entries through the blocking jobs of
/// `log_env`. This lets the simulator stall the two stores independently.
///
/// # Errors
///
/// Fails like [`start`].
pub async fn start_with_log_env<R: AsyncRuntime>(
    options: Options,
    env: SharedEnv,
    log_env: SharedEnv,
    peer: Arc<dyn Peer>,
    log: Arc<dyn Kv>,
    state: Arc<dyn Kv>,
) -> Result<Consensus<R>, Error> {
    let storage = Storage::new(options.name.clone(), env.clone(), log_env, log, state);
    let started = start_on(options, env, peer, storage.clone()).await;
    // The catalog and openraft do not preserve the type of a store's error.
    started.map_err(|error| match storage.corruption() {
        Some(reason) => Error::StoreCorrupt(reason.to_owned()),
        None => error,
    })
}

async fn start_on<R: AsyncRuntime>(
    options: Options,
    env: SharedEnv,
    peer: Arc<dyn Peer>,
    storage: Arc<Storage>,
) -> Result<Consensus<R>, Error> {
    let log = storage.log.clone();
    let state = storage.state.clone();
    let config = Arc::new(options.config()?);
    let open_options = options.clone();
    let open_env = env.clone();
    let log_env = storage.log_env.clone();
    let opened = blocking(env.as_ref(), move || {
        open(&open_options, &open_env, log_env, log, state)
    })
    .await;
    let OpenedStores {
        identity,
        log,
        state,
        match_indexes,
    } = opened.ok_or(Error::Stopping)??;
    if let Some(applied) = state.last_applied_id() {
        log.truncate_superseded_tail(applied);
    }
    let replica_id = identity.replica_id();
    let participation = identity.participation();
    let net = Arc::new(Network::new(network::NetworkParts {
        node: options.node,
        identity,
        cluster: options.cluster,
        member: options.member(),
        env: env.clone(),
        peer,
        state: state.clone(),
        storage: storage.clone(),
        log: log.clone(),
        match_indexes,
        heartbeat_deadline: options.election_min,
        append_deadline: options.append_deadline,
        chunk_bytes: options.snapshot_chunk_bytes.clamp(1, CHUNK_BYTES_MAX),
    }));
    let raft: Raft<Types<R>, StateMachine> = Raft::new(
        replica_id,
        config,
        ClientFactory(net.clone()),
        log,
        StateMachine(state.clone()),
    )
    .await
    .map_err(|error| Error::Fatal(error.to_string()))?;
    let (proposals, queue) = mpsc::channel(options.queue_max);
    let entry_bytes_max = options.entry_bytes_max;
    let linger = options.linger;
    let batcher = Batcher {
        raft: raft.clone(),
        net: net.clone(),
        queue,
        entry_bytes_max,
        linger,
        follows_clock_jumps: options.follows_clock_jumps,
    };
    let server = Arc::new(Server::new(raft.clone(), net.clone()));
    let inner = Arc::new(LocalReplica {
        options,
        env: env.clone(),
        raft,
        state,
        net,
        server,
        proposals: Mutex::new(Some(proposals)),
        stopped: AtomicBool::new(false),
        autopilot_report: Mutex::default(),
        replacement: Mutex::default(),
    });
    let weak_replica = Arc::downgrade(&inner);
    let is_stopped = move || {
        weak_replica.upgrade().is_none_or(|replica| {
            replica.stopped.load(Ordering::SeqCst) || replica.ensure_running().is_err()
        })
    };
    env.spawn(task::service_until(
        "proposal batching",
        is_stopped.clone(),
        batcher.run(),
    ));
    env.spawn(task::background(
        "leader link checks",
        isolation::run(Arc::downgrade(&inner)),
    ));
    env.spawn(task::background(
        "catalog stall detection",
        storage.detect_stalls(),
    ));
    let scrubber = Scrubber {
        replica: Arc::downgrade(&inner),
        observations: storage.observations.clone(),
        env: env.clone(),
    };
    env.spawn(task::background("catalog scrubbing", scrubber.run()));
    if let Some(quarantine) = inner.options.quarantine.clone() {
        let observations = storage.observations.clone();
        env.spawn(task::service_until(
            "replica replacement",
            is_stopped.clone(),
            replacement::run(Arc::downgrade(&inner), observations, quarantine),
        ));
    }
    if let Some(history) = &inner.options.history {
        let interval = history.upkeep_interval();
        env.spawn(task::service_until(
            "catalog history",
            is_stopped.clone(),
            maintain_history(Arc::downgrade(&inner), env.clone(), interval),
        ));
    }
    if inner.options.autopilot {
        env.spawn(task::service_until(
            "autopilot",
            is_stopped,
            autopilot::run(Arc::downgrade(&inner)),
        ));
    }
    match participation {
        Participation::Active => env.spawn(task::background(
            "startup handshake",
            handshake::run(inner.clone()),
        )),
        Participation::Retired { .. } | Participation::ResetPending => {
            inner.net.log.close("this replica was rolled back")
        }
    }
    Ok(Consensus { inner })
}

/// Runs until the replica is stopped or dropped.
async fn maintain_history<R: AsyncRuntime>(
    replica: Weak<LocalReplica<R>>,
    env: SharedEnv,
    interval: Duration,
) {
    loop {
        tick(env.as_ref(), interval).await;
        let running = replica
            .upgrade()
            .filter(|replica| !replica.stopped.load(Ordering::SeqCst));
        let Some(state) = running.map(|replica| replica.state.clone()) else {
            return;
        };
        let Some(Ok(())) = blocking(env.as_ref(), move || state.maintain_history()).await else {
            return;
        };
    }
}

struct OpenedStores {
    identity: Arc<Identity>,
    log: LogStore,
    state: Arc<State>,
    match_indexes: MatchIndexes,
}

fn open(
    options: &Options,
    env: &SharedEnv,
    log_env: SharedEnv,
    log: Arc<dyn Kv>,
    state: Arc<dyn Kv>,
) -> Result<OpenedStores, Error> {
    let identity = Arc::new(Identity::open(
        options,
        env.as_ref(),
        log.clone(),
        state.as_ref(),
    )?);
    let state = State::open_with_history(state, env.clone(), options.history.clone())?;
    if let Some(history) = &options.history {
        history.resume(log.as_ref(), state.last_applied_id())?;
    }
    let bounds = LogLimits {
        cache_bytes_max: options.cache_bytes_max,
        payload_bytes_max: options.payload_bytes_max,
    };
    let log = LogStore::open(log, log_env, state.clone(), bounds)?;
    let match_indexes = MatchIndexes::from_row(log.load_match_indexes()?);
    Ok(OpenedStores {
        identity,
        log,
        state,
        match_indexes,
    })
}

impl<R: AsyncRuntime> Replica for Consensus<R> {
    fn initialize(&self) -> BoxFuture<'static, Result<(), RequestError>> {
        let replica = self.inner.clone();
        Box::pin(async move { replica.initialize().await })
    }

    fn origin(&self) -> Origin {
        self.inner.origin()
    }

    fn propose(
        &self,
        proposal: Proposal,
    ) -> BoxFuture<'static, Result<Vec<Outcome>, RequestError>> {
        let replica = self.inner.clone();
        Box::pin(async move { replica.propose(proposal).await })
    }

    fn propose_local(
        &self,
        proposal: Proposal,
    ) -> BoxFuture<'static, Result<Vec<Outcome>, RequestError>> {
        let replica = self.inner.clone();
        Box::pin(async move {
            validate_proposal(&proposal)?;
            match replica.leader() {
                Some((leader, _)) if leader == replica.net.identity.replica_id() => {
                    replica.propose_as_leader(proposal).await
                }
                Some((leader, _)) => {
                    let message = format!(
                        "this node is not the leader; the last known leader is node {}",
                        replica.net.name_of(leader)
                    );
                    Err(RequestError::new(
                        Class::Retry,
                        ErrorCode::NotLeader,
                        message,
                    ))
                }
                None => Err(no_leader()),
            }
        })
    }

    fn handle(
        &self,
        from: Option<NodeName>,
        message: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, RequestError>> {
        Box::pin(self.inner.server.clone().handle(from, message))
    }

    fn snapshot_files(
        &self,
        id: &str,
    ) -> BoxFuture<'static, Result<Vec<CheckpointFile>, RequestError>> {
        let replica = self.inner.clone();
        let id = id.to_owned();
        Box::pin(async move { replica.net.checkpoints.files(&id).await })
    }

    fn snapshot_read(
        &self,
        id: &str,
        name: &str,
        offset_bytes: u64,
        len_bytes: u32,
    ) -> BoxFuture<'static, Result<Bytes, RequestError>> {
        let replica = self.inner.clone();
        let id = id.to_owned();
        let name = name.to_owned();
        Box::pin(async move {
            replica
                .net
                .checkpoints
                .read(&id, name, offset_bytes, len_bytes)
                .await
        })
    }

    fn read_index(&self) -> BoxFuture<'static, Result<LogIndex, RequestError>> {
        let replica = self.inner.clone();
        Box::pin(async move { replica.read_index().await })
    }

    fn wait(&self, freshness: Freshness) -> BoxFuture<'static, Result<LogIndex, RequestError>> {
        let replica = self.inner.clone();
        Box::pin(async move { replica.wait(freshness).await })
    }

    fn layout(&self) -> Option<Arc<Layout>> {
        let published = self.inner.state.published();
        published.layout.filter(|_| published.fatal.is_none())
    }

    fn policy(&self) -> Arc<Policy> {
        self.inner.state.published().policy
    }

    fn config(&self) -> Arc<ClusterConfig> {
        self.inner.cluster_config()
    }

    fn view(&self) -> Arc<dyn View> {
        self.inner.state.view()
    }

    fn open_packs(&self) -> OpenPacks {
        self.inner.state.published().open_packs
    }

    fn catalog_time(&self) -> WallMillis {
        self.inner.state.published().time
    }

    fn status(&self) -> Status {
        self.inner.status()
    }

    fn history(&self) -> Option<Arc<History>> {
        self.inner.options.history.clone()
    }

    fn record_address(&self, node: NodeId, address: &str) {
        if let Some(layout_node) = self
            .inner
            .state
            .published()
            .layout
            .as_ref()
            .and_then(|layout| layout.nodes.get(&node))
        {
            self.inner
                .net
                .record_address(layout_node, address.to_owned());
        }
    }

    fn transfer_leader(&self, to: NodeId) -> BoxFuture<'static, Result<(), RequestError>> {
        let replica = self.inner.clone();
        Box::pin(async move { replica.transfer_leader(to).await })
    }

    fn step_down(&self) -> BoxFuture<'static, Result<(), RequestError>> {
        let replica = self.inner.clone();
        Box::pin(async move { step_down(&replica).await })
    }

    fn confirm_quorum_without(&self, node: NodeId) -> BoxFuture<'static, Result<(), Vec<NodeId>>> {
        let replica = self.inner.clone();
        Box::pin(async move {
            let confirmations = persistence::collect(&replica, node).await;
            if confirmations.has_quorum {
                Ok(())
            } else {
                Err(confirmations.unconfirmed)
            }
        })
    }

    fn sweep(
        &self,
        erasure: ErasurePoint,
        purge_through: LogIndex,
    ) -> BoxFuture<'static, Result<(), String>> {
        let replica = self.inner.clone();
        Box::pin(async move { sweep::sweep(&replica, erasure, purge_through).await })
    }

    fn swept(&self) -> BoxFuture<'static, ErasurePoint> {
        let replica = self.inner.clone();
        Box::pin(async move { sweep::swept(&replica).await })
    }

    fn flush(&self) -> BoxFuture<'static, Result<LogIndex, RequestError>> {
        let replica = self.inner.clone();
        Box::pin(async move {
            let applied = replica.wait(Freshness::Local).await?;
            let state = replica.state.clone();
            let flushed = blocking(replica.env.as_ref(), move || state.flush()).await;
            flushed
                .ok_or_else(|| stopped("the node is shutting down"))?
                .map_err(stopped)?;
            Ok(applied)
        })
    }

    fn stop(&self) -> BoxFuture<'static, ()> {
        let replica = self.inner.clone();
        Box::pin(async move { replica.stop().await })
    }
}

/// See [`Replica::step_down`].
async fn step_down<R: AsyncRuntime>(replica: &LocalReplica<R>) -> Result<(), RequestError> {
    let deadline = replica.env.now().0 + replica.options.election_max * STEP_DOWN_ELECTION_TIMEOUTS;
    while replica.metrics().state == ServerState::Leader {
        let remaining = deadline.saturating_sub(replica.env.now().0);
        let Some(to) = autopilot::transfer_target(replica).filter(|_| !remaining.is_zero()) else {
            return Err(RequestError::new(
                Class::Retry,
                ErrorCode::Rejected,
                "cannot transfer leadership: no other voter is ready to become the leader",
            ));
        };
        tracing::info!(to = to.0, "transferring leadership before shutdown");
        // Limit each attempt to one election timeout. By then, an unresponsive target is considered
        // out of contact, so the next iteration selects another voter.
        let limit = remaining.min(replica.options.election_max);
        if let Some(result) =
            timeout(replica.env.as_ref(), limit, replica.transfer_leader(to)).await
        {
            return result;
        }
    }
    Ok(())
}
