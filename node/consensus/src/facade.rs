//! Starts a replica with its stores, network and background tasks, and implements the public [`Replica`] handle.
//!
//! **Invariants.** The identity is durable in the log store before openraft first starts on it ([`crate::identity`]). A
//! store with another identity, or a state without its log, is rejected. A replica does not participate until it has
//! contacted the other members ([`crate::greeting`]).

use std::sync::{Arc, Mutex, atomic::AtomicBool};

use bytes::Bytes;
use openraft::{AsyncRuntime, Raft, ServerState};
use pacsvault_model::{
    catalog::{Outcome, View, staged::Staged},
    ids::{LogIndex, NodeId, NodeName, WallMillis},
    layout::Layout,
    origin::Origin,
    policy::Policy,
    wire::Proposal,
};
use pacsvault_ports::{
    BoxFuture,
    env::{SharedEnv, blocking, timeout},
    kv::{CheckpointFile, Kv},
    peer::{Class, ErrorCode, Freshness, Peer, RequestError},
};
use tokio::sync::mpsc;

use crate::{
    autopilot, greeting,
    holds::Holds,
    identity::{Identity, Standing},
    local_replica::{Inner, check_readable, no_leader},
    log_store::{Bounds, LogStore},
    network::{self, Net},
    options::{Error, Options, PIECE_BYTES_MAX},
    propose::Batcher,
    raft_network::Factory,
    replica::{Replica, Status},
    server::Server,
    state::{State, StateMachine},
    ticks,
    types::{Types, node_of},
};

/// For how many of the longest election timeouts a leader that stops tries to hand over: by then, without it, the others would
/// have elected one themselves.
const HAND_OVER_ELECTIONS: u32 = 3;

/// A running replica over the runtime `R`.
pub struct Consensus<R: AsyncRuntime> {
    pub(crate) inner: Arc<Inner<R>>,
}

/// Starts the replica that `log` and `state` hold, or a new one that waits to be initialised or invited.
pub async fn start<R: AsyncRuntime>(
    options: Options,
    env: SharedEnv,
    peer: Arc<dyn Peer>,
    log: Arc<dyn Kv>,
    state: Arc<dyn Kv>,
) -> Result<Consensus<R>, Error> {
    let config = Arc::new(options.config()?);
    let (opening, opening_env) = (options.clone(), env.clone());
    let opened = blocking(env.as_ref(), move || open(&opening, &opening_env, log, state)).await;
    let Opened { identity, log, state, holds } = opened.ok_or(Error::Stopping)??;
    let (replica, standing) = (identity.replica(), identity.standing());
    let net = Arc::new(Net::new(network::Parts {
        node: options.node,
        identity,
        cluster: options.cluster,
        member: options.member(),
        env: env.clone(),
        peer,
        state: state.clone(),
        log: log.clone(),
        holds,
        append_deadline: options.append_deadline,
        piece_bytes: options.snapshot_piece_bytes.clamp(1, PIECE_BYTES_MAX),
    }));
    let raft: Raft<Types<R>, StateMachine> =
        Raft::new(replica, config, Factory(net.clone()), log, StateMachine(state.clone()))
            .await
            .map_err(|error| Error::Fatal(error.to_string()))?;
    let (proposals, queue) = mpsc::channel(options.queue_max);
    let (entry_bytes_max, linger) = (options.entry_bytes_max, options.linger);
    let batcher = Batcher { raft: raft.clone(), net: net.clone(), queue, entry_bytes_max, linger };
    env.spawn(Box::pin(batcher.run()));
    let server = Arc::new(Server::new(raft.clone(), net.clone()));
    let inner = Arc::new(Inner {
        options,
        env: env.clone(),
        raft,
        state,
        net,
        server,
        proposals: Mutex::new(Some(proposals)),
        stopped: AtomicBool::new(false),
        looked: Mutex::default(),
    });
    env.spawn(Box::pin(ticks::run(Arc::downgrade(&inner))));
    if inner.options.autopilot {
        env.spawn(Box::pin(autopilot::run(Arc::downgrade(&inner))));
    }
    match standing {
        Standing::TakesPart => env.spawn(Box::pin(greeting::greet_all(inner.clone()))),
        Standing::Left { .. } | Standing::BeginsAnew => inner.net.log.close("this replica was rolled back"),
    }
    Ok(Consensus { inner })
}

/// The stores of a replica, opened.
struct Opened {
    identity: Arc<Identity>,
    log: LogStore,
    state: Arc<State>,
    holds: Holds,
}

fn open(options: &Options, env: &SharedEnv, log: Arc<dyn Kv>, state: Arc<dyn Kv>) -> Result<Opened, Error> {
    let identity = Arc::new(Identity::open(options, log.clone(), state.as_ref())?);
    let state = State::open(state, env.clone())?;
    let bounds = Bounds { cache_bytes_max: options.cache_bytes_max, payload_bytes_max: options.payload_bytes_max };
    let log = LogStore::open(log, env.clone(), state.clone(), bounds)?;
    let holds = Holds::restored(log.known_holds()?);
    Ok(Opened { identity, log, state, holds })
}

impl<R: AsyncRuntime> Replica for Consensus<R> {
    fn initialise(&self) -> BoxFuture<'static, Result<(), RequestError>> {
        let inner = self.inner.clone();
        Box::pin(async move { inner.initialise().await })
    }

    fn origin(&self) -> Origin {
        self.inner.origin()
    }

    fn propose(&self, proposal: Proposal) -> BoxFuture<'static, Result<Vec<Outcome>, RequestError>> {
        let inner = self.inner.clone();
        Box::pin(async move { inner.propose(proposal).await })
    }

    fn propose_local(&self, proposal: Proposal) -> BoxFuture<'static, Result<Vec<Outcome>, RequestError>> {
        let inner = self.inner.clone();
        Box::pin(async move {
            check_readable(&proposal)?;
            match inner.leader() {
                Some((leader, _)) if leader == inner.net.identity.replica() => inner.propose_here(proposal).await,
                Some((leader, _)) => {
                    let message =
                        format!("this node is not the leader; the last known leader is node {}", node_of(leader));
                    Err(RequestError::new(Class::Retry, ErrorCode::NotLeader, message))
                }
                None => Err(no_leader()),
            }
        })
    }

    fn handle(&self, from: Option<NodeName>, message: Bytes) -> BoxFuture<'static, Result<Bytes, RequestError>> {
        Box::pin(self.inner.server.clone().handle(from, message))
    }

    fn snapshot_files(&self, id: &str) -> BoxFuture<'static, Result<Vec<CheckpointFile>, RequestError>> {
        let (inner, id) = (self.inner.clone(), id.to_owned());
        Box::pin(async move { inner.net.checkpoints.files(&id).await })
    }

    fn snapshot_read(
        &self,
        id: &str,
        name: &str,
        offset_bytes: u64,
        len_bytes: u32,
    ) -> BoxFuture<'static, Result<Bytes, RequestError>> {
        let (inner, id, name) = (self.inner.clone(), id.to_owned(), name.to_owned());
        Box::pin(async move { inner.net.checkpoints.read(&id, name, offset_bytes, len_bytes).await })
    }

    fn read_index(&self) -> BoxFuture<'static, Result<LogIndex, RequestError>> {
        let inner = self.inner.clone();
        Box::pin(async move { inner.read_index().await })
    }

    fn wait(&self, freshness: Freshness) -> BoxFuture<'static, Result<LogIndex, RequestError>> {
        let inner = self.inner.clone();
        Box::pin(async move { inner.wait(freshness).await })
    }

    fn layout(&self) -> Option<Arc<Layout>> {
        let published = self.inner.state.published();
        published.layout.filter(|_| published.fatal.is_none())
    }

    fn policy(&self) -> Arc<Policy> {
        self.inner.state.published().policy
    }

    fn view(&self) -> Arc<dyn View> {
        self.inner.state.view()
    }

    fn staged(&self) -> Staged {
        self.inner.state.published().staged
    }

    fn catalog_time(&self) -> WallMillis {
        self.inner.state.published().time
    }

    fn status(&self) -> Status {
        self.inner.status()
    }

    fn met(&self, node: NodeId, address: &str) {
        if let Some(known) = self.inner.state.published().layout.as_ref().and_then(|layout| layout.nodes.get(&node)) {
            self.inner.net.met(known, address.to_owned());
        }
    }

    fn transfer_leader(&self, to: NodeId) -> BoxFuture<'static, Result<(), RequestError>> {
        let inner = self.inner.clone();
        Box::pin(async move { inner.transfer_leader(to).await })
    }

    fn hand_over(&self) -> BoxFuture<'static, Result<(), RequestError>> {
        let inner = self.inner.clone();
        Box::pin(async move { hand_over(&inner).await })
    }

    fn stop(&self) -> BoxFuture<'static, ()> {
        let inner = self.inner.clone();
        Box::pin(async move { inner.stop().await })
    }
}

/// See [`Replica::hand_over`].
async fn hand_over<R: AsyncRuntime>(inner: &Inner<R>) -> Result<(), RequestError> {
    let until = inner.env.now().0 + inner.options.election_max * HAND_OVER_ELECTIONS;
    while inner.metrics().state == ServerState::Leader {
        let left = until.saturating_sub(inner.env.now().0);
        let Some(to) = autopilot::heir(inner).filter(|_| !left.is_zero()) else {
            return Err(RequestError::new(
                Class::Retry,
                ErrorCode::LeaderTransferFailed,
                "cannot transfer leadership: no other voter is ready to become the leader",
            ));
        };
        tracing::info!(to = to.0, "transferring leadership before shutdown");
        // Who does not take over in this time is out of contact by then, and the next one is asked.
        let limit = left.min(inner.options.election_max);
        if let Some(ended) = timeout(inner.env.as_ref(), limit, inner.transfer_leader(to)).await {
            return ended;
        }
    }
    Ok(())
}
