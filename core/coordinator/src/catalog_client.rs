//! Sends requests to the catalog, with retries and hedging across nodes.
//!
//! If a node does not respond within the request's hedge delay (see `hedge_delay_for`), the client
//! also sends the request to the next node and uses the first response. A slower attempt keeps
//! running in the background, so that later requests avoid the node if it turns out to be
//! unresponsive.
//!
//! # Invariants
//!
//! - Every request must be safe to retry. A request is hedged only if concurrent duplicates of it
//!   are also safe.
//! - At most [`CONCURRENT_ATTEMPTS_MAX`] attempts of one request are awaited concurrently.
//! - A failure is reported as definite only if no other attempt may have been applied or may still
//!   be applied. Otherwise the error has the class `Unknown`.
//! - A read-only request never has an unknown outcome.

use std::{
    cell::Cell,
    collections::{BTreeMap, BTreeSet, VecDeque},
    pin::pin,
    sync::Arc,
    time::Duration,
};

use futures::{
    StreamExt,
    channel::oneshot,
    future::{Either, select},
    stream::FuturesUnordered,
};
use pacsvault_model::{
    catalog::Command,
    ids::LogIndex,
    layout::{Node, NodeState},
    wire::EncodedCommand,
};
use pacsvault_ports::{
    BoxFuture,
    env::{MonoTime, SharedEnv, timeout},
    links::Links,
    peer::{
        Call, Class, ErrorCode, Freshness, Peer, PeerExt, Reply, Request, RequestError, Target,
        extract_reply,
    },
};
use parking_lot::Mutex;

use crate::{
    causes::describe_unreachable,
    cluster_state::{ClusterState, rpc_target},
    isolation::{
        gate::Gate,
        state::{IsolationState, needs_quorum, quorum_required},
    },
    leader_watch::LeaderWatch,
    options::Options,
    retry::is_retryable,
};

/// The pause between two rounds of attempts. A round tries every node once.
const ROUND_PAUSE: Duration = Duration::from_millis(100);
/// How long a node is deprioritized after a request to it failed. This is longer than it takes to
/// try all nodes of a site in turn.
const FAILED_NODE_PENALTY: Duration = Duration::from_secs(30);
/// How long a node is deprioritized after a hedged attempt responded before it. This is about the
/// duration of an election, because the node may only have been waiting for one.
const SLOW_NODE_PENALTY: Duration = Duration::from_secs(2);
/// How long to keep retrying while all nodes report that they are not cluster members. This is
/// longer than a join takes.
const NOT_MEMBER_TIMEOUT: Duration = Duration::from_secs(3);
/// How long to keep retrying while all reachable nodes report that there is no leader. A node
/// reports this only after it has had no leader for longer than an election takes. A short wait is
/// still useful: if all machines have just resumed from suspension, they have not had time to hold
/// an election.
const NO_LEADER_TIMEOUT: Duration = Duration::from_secs(3);
/// The maximum number of concurrent attempts per request. Three attempts tolerate two unresponsive
/// nodes, and at most triple the load on a slow cluster.
const CONCURRENT_ATTEMPTS_MAX: usize = 3;
/// How long a request waits for its running attempts once no leader is reachable. An attempt that is
/// still connecting ends within this time, which makes the failure definite.
const SETTLE_TIMEOUT: Duration = Duration::from_millis(1_100);
/// How long a request waits for content that is still in a backup.
const NEARLINE_TIMEOUT: Duration = Duration::from_secs(300);
const NEARLINE_POLL_INTERVAL: Duration = Duration::from_millis(200);

thread_local! {
    static WAITS_FOR_BACKUP: Cell<bool> = const { Cell::new(true) };
}

/// Makes the requests of `work` fail at once with `PV-NEARLINE`, instead of waiting for a disaster
/// recovery. A write uses it for the reads that it can do without.
pub fn unless_nearline<F: Future>(work: F) -> impl Future<Output = F::Output> {
    let mut work = Box::pin(work);
    std::future::poll_fn(move |context| {
        let previous = WAITS_FOR_BACKUP.replace(false);
        let poll = work.as_mut().poll(context);
        WAITS_FOR_BACKUP.set(previous);
        poll
    })
}

/// The reply to a request that may have been sent more than once.
pub struct CatalogResponse<T> {
    pub reply: T,
    /// Whether another attempt of the same request may also have been applied.
    pub maybe_duplicated: bool,
}

/// Sends requests to the catalog, and tracks which nodes serve them.
pub struct CatalogClient {
    options: Options,
    pub env: SharedEnv,
    pub peer: Arc<dyn Peer>,
    pub links: Arc<Links>,
    pub leader_watch: Arc<LeaderWatch>,
    pub isolation: Arc<IsolationState>,
    state: Arc<Mutex<ClusterState>>,
}

impl CatalogClient {
    pub fn new(
        options: Options,
        env: SharedEnv,
        peer: Arc<dyn Peer>,
        state: Arc<Mutex<ClusterState>>,
    ) -> Self {
        let leader_watch = LeaderWatch::new(&options, env.clone(), peer.clone(), state.clone());
        let isolation = Arc::new(IsolationState::default());
        let links = peer.links();
        let peer = Arc::new(Gate {
            peer,
            state: isolation.clone(),
        });
        Self {
            leader_watch: Arc::new(leader_watch),
            isolation,
            links,
            options,
            env,
            peer,
            state,
        }
    }

    /// Locks the cached view of the cluster.
    pub fn state(&self) -> parking_lot::MutexGuard<'_, ClusterState> {
        self.state.lock()
    }

    /// Tries nodes until one responds, no leader is reachable, or the operation deadline expires.
    pub async fn call<C: Call>(self: &Arc<Self>, call: C) -> Result<C::Reply, RequestError> {
        Ok(self.call_detailed(call).await?.reply)
    }

    /// Like [`CatalogClient::call`], but also reports whether another attempt may have been
    /// applied.
    pub async fn call_detailed<C: Call>(
        self: &Arc<Self>,
        call: C,
    ) -> Result<CatalogResponse<C::Reply>, RequestError> {
        self.call_with_fallback(call.clone(), call).await
    }

    /// Like [`CatalogClient::call_detailed`], but switches from `primary` to `fallback` once the
    /// hedge delay has passed or a replica reports that it is lagging. `fallback` must be the same
    /// request with a weaker freshness requirement.
    pub async fn call_with_fallback<C: Call>(
        self: &Arc<Self>,
        primary: C,
        fallback: C,
    ) -> Result<CatalogResponse<C::Reply>, RequestError> {
        let primary = primary.request();
        let fallback = fallback.request();
        let CatalogResponse {
            reply,
            maybe_duplicated,
        } = self.send_when_online(&primary, &fallback).await?;
        Ok(CatalogResponse {
            reply: extract_reply::<C>(reply, primary.is_read_only())?,
            maybe_duplicated,
        })
    }

    /// Repeats a request while a disaster recovery copies the content that it needs.
    async fn send_when_online(
        self: &Arc<Self>,
        primary: &Request,
        fallback: &Request,
    ) -> Result<CatalogResponse<Reply>, RequestError> {
        let deadline = self.env.now().0 + NEARLINE_TIMEOUT;
        loop {
            match self.send(primary, fallback).await {
                Err(mut error) if error.code == ErrorCode::Nearline && WAITS_FOR_BACKUP.get() => {
                    if self.env.now().0 >= deadline {
                        error.class = Class::Retry;
                        return Err(error);
                    }
                }
                result => return result,
            }
            self.env.sleep(NEARLINE_POLL_INTERVAL).await;
        }
    }

    async fn send(
        self: &Arc<Self>,
        primary: &Request,
        fallback: &Request,
    ) -> Result<CatalogResponse<Reply>, RequestError> {
        let started_at = self.env.now().0;
        let mut pending = PendingRequest {
            client: self,
            primary,
            fallback,
            deadline: started_at + self.options.operation_deadline,
            hedge_delay: hedge_delay_for(&self.options, primary),
            use_fallback: false,
            maybe_applied: false,
            last_error: RequestError::new(
                Class::Retry,
                ErrorCode::NoKnownNodes,
                "cannot connect to the cluster: no node address is known; configure at least one \
                 endpoint",
            ),
            round_error_codes: BTreeSet::new(),
            calls: FuturesUnordered::new(),
            awaited_targets: Vec::new(),
            unreachable: BTreeMap::new(),
            follower: None,
        };
        let outage = {
            let isolation = pin!(self.isolation.wait_for(|_| true));
            let rounds = pin!(self.run_rounds(&mut pending, started_at));
            let outage = pin!(self.leader_watch.outage());
            match select(isolation, select(rounds, outage)).await {
                Either::Left(_) => None,
                Either::Right((Either::Left((result, _)), _)) => return result,
                Either::Right((Either::Right((cause, _)), _)) => Some(cause),
            }
        };
        let Some(cause) = outage else {
            return Box::pin(self.continue_isolated(pending)).await;
        };
        let settled = timeout(
            self.env.as_ref(),
            SETTLE_TIMEOUT,
            pending.run_round(VecDeque::new()),
        )
        .await;
        let response = settled.transpose()?.flatten();
        if response.is_none() && self.isolation.current().is_some() {
            return Box::pin(self.continue_isolated(pending)).await;
        }
        response.ok_or_else(|| pending.final_error(cause))
    }

    /// Completes a request in an isolated site. Attempts that began earlier are abandoned, because
    /// they did not allow a stale reply.
    async fn continue_isolated(
        &self,
        mut pending: PendingRequest<'_>,
    ) -> Result<CatalogResponse<Reply>, RequestError> {
        if needs_quorum(pending.primary) || pending.is_in_doubt() {
            return Err(pending.final_error(quorum_required()));
        }
        pending.calls.clear();
        pending.awaited_targets.clear();
        self.run_rounds(&mut pending, self.env.now().0).await
    }

    async fn run_rounds(
        &self,
        pending: &mut PendingRequest<'_>,
        started_at: Duration,
    ) -> Result<CatalogResponse<Reply>, RequestError> {
        loop {
            let targets = self.targets(pending.primary);
            if let Some(response) = pending.run_round(targets).await? {
                return Ok(response);
            }
            let now = self.env.now().0;
            // A node leaves it to its own client to find the leader.
            let must_redirect = self.options.is_in_node
                && pending.round_error_codes.contains(&ErrorCode::NotLeader);
            let elapsed = now.saturating_sub(started_at);
            let has_failed_in_isolation = self.isolation.current().is_some()
                && (elapsed >= NO_LEADER_TIMEOUT || ends_stale_reads(pending.last_error.code));
            if must_redirect
                || has_failed_in_isolation
                || should_stop_retrying(&pending.round_error_codes, elapsed)
            {
                let mut last_error = pending.detailed_last_error();
                if last_error.code == ErrorCode::UntrustedCertificate {
                    last_error.class = Class::Reject;
                }
                return Err(pending.final_error(last_error));
            }
            if now + ROUND_PAUSE >= pending.deadline {
                return Err(pending.deadline_error());
            }
            if let Some(follower) = pending.follower.take() {
                self.discover_nodes(&follower).await;
            }
            self.env.sleep(ROUND_PAUSE).await;
        }
    }

    /// Fetches the layout from `member` unless a recent one is cached, so that the next round also
    /// tries the nodes that are not seeds.
    async fn discover_nodes(&self, member: &Target) {
        if !self
            .state()
            .is_layout_stale(self.env.now(), self.options.layout_age_max)
        {
            return;
        }
        let freshness = Freshness::AtLeast(LogIndex(0));
        if let Ok(layout) = self
            .peer
            .invoke(member, freshness, self.options.catalog_deadline)
            .await
        {
            self.options.keys.activate(layout.key_generation);
            self.state().cache_layout(layout, self.env.now());
        }
    }

    /// Returns the nodes to send `request` to, best first.
    ///
    /// A proposal that can be hedged goes to the leader first, because any other node would forward
    /// it. A proposal that cannot be hedged does not prefer the leader, because the cached leader
    /// may have become unresponsive. Next come the nodes from
    /// [`CatalogClient::local_alternatives`], the preferred node, and the remaining nodes in the
    /// order of [`CatalogClient::order_targets`].
    pub fn targets(&self, request: &Request) -> VecDeque<Target> {
        if self.options.is_in_node {
            return self.options.seeds.iter().cloned().collect();
        }
        let state = self.state();
        let is_hedged = hedge_delay_for(&self.options, request).is_some();
        let leader = state
            .leader
            .iter()
            .filter(|_| is_hedged && matches!(request, Request::Propose(_)));
        let local_nodes = if is_hedged && self.env.now() >= state.prefer_remote_until {
            self.local_alternatives(&state)
        } else {
            Vec::new()
        };
        let prioritized = leader
            .cloned()
            .chain(local_nodes)
            .chain(state.preferred.clone())
            .collect();
        self.order_targets(&state, prioritized, |node| node.state != NodeState::Removed)
            .into()
    }

    /// Returns the healthy nodes of the local site if the preferred node is in another site. That
    /// happens when the remote node was the first endpoint, or took over from a local node.
    fn local_alternatives(&self, state: &ClusterState) -> Vec<Target> {
        let (Some(site), Some(preferred), Some((layout, _))) =
            (&self.options.site, &state.preferred, &state.layout)
        else {
            return Vec::new();
        };
        let is_remote = layout
            .nodes
            .values()
            .any(|node| node.address == preferred.address && node.site != *site);
        let is_healthy = |node: &&Node| node.state == NodeState::Up && !self.links.is_down(node.id);
        layout
            .nodes
            .values()
            .filter(|node| is_remote && node.site == *site)
            .filter(is_healthy)
            .map(rpc_target)
            .collect()
    }

    /// Returns `prioritized`, then the eligible nodes (local site first, suspects last), then the
    /// seeds, without duplicates. Deprioritized addresses move to the end, ordered by when their
    /// penalty expires.
    pub fn order_targets(
        &self,
        state: &ClusterState,
        prioritized: Vec<Target>,
        is_eligible: impl Fn(&Node) -> bool,
    ) -> Vec<Target> {
        let mut targets = prioritized;
        if let Some((layout, _)) = &state.layout {
            let mut nodes: Vec<_> = layout
                .nodes
                .values()
                .filter(|node| is_eligible(node))
                .collect();
            nodes.sort_by_key(|node| {
                (
                    self.links.is_down(node.id),
                    Some(&node.site) != self.options.site.as_ref(),
                    self.links.is_impaired(&node.site),
                    node.id,
                )
            });
            targets.extend(nodes.into_iter().map(rpc_target));
        }
        targets.extend(self.options.seeds.iter().cloned());
        let mut seen = BTreeSet::new();
        targets.retain(|target| seen.insert(target.address.clone()));
        if let Some(isolation) = self.isolation.current() {
            targets.retain(|target| !isolation.unreachable.contains(&target.address));
        }
        let now = self.env.now();
        targets.sort_by_key(|target| state.deprioritized_until(&target.address, now));
        targets
    }

    /// Records that a request to `target` failed, so that other nodes are tried first for a while.
    ///
    /// A rejection that any node would return does not count as a failure, because it does not
    /// indicate a problem with the target, which may be the only reachable endpoint.
    pub fn record_request_failure(&self, target: &Target, error: &RequestError) {
        if matches!(error.class, Class::Reject | Class::NotFound) {
            return;
        }
        let mut state = self.state();
        let state = &mut *state;
        for cached in [&mut state.preferred, &mut state.leader] {
            cached.take_if(|cached| cached == target);
        }
        if is_retryable(error.class)
            && ![ErrorCode::ReplicaLagging, ErrorCode::SearchUnavailable].contains(&error.code)
        {
            state.deprioritize(
                &target.address,
                MonoTime(self.env.now().0 + FAILED_NODE_PENALTY),
            );
        }
    }

    /// Records that `target` responded before the nodes in `waiting`. `follows_failure` is whether
    /// another attempt of the same round has failed.
    fn record_response(
        &self,
        request: &Request,
        target: Target,
        waiting: &[Target],
        follows_failure: bool,
    ) {
        let mut state = self.state();
        let now = self.env.now();
        state.last_responder = Some(target.clone());
        // A request that went straight to a remote node says nothing about the local nodes. If it
        // renewed the preference, a busy client would never return to its own site.
        let has_tried_others = follows_failure || !waiting.is_empty();
        if request.is_read_only()
            && has_tried_others
            && state.layout.is_some()
            && now >= state.prefer_remote_until
            && state.preferred.as_ref() == Some(&target)
        {
            state.prefer_remote_until = MonoTime(now.0 + FAILED_NODE_PENALTY);
        }
        // Only reads update the preferred node. Proposals go to the leader, which may be in a
        // remote site.
        if request.is_read_only() && (waiting.is_empty() || state.preferred.is_none()) {
            state.preferred = Some(target);
        }
        let until = MonoTime(now.0 + SLOW_NODE_PENALTY);
        for slower in waiting {
            state.deprioritize(&slower.address, until);
        }
    }
}

/// The state of one request across all of its attempts.
struct PendingRequest<'a> {
    client: &'a Arc<CatalogClient>,
    primary: &'a Request,
    fallback: &'a Request,
    /// The operation deadline, on the monotonic clock.
    deadline: Duration,
    /// The delay after which another node is tried concurrently, or `None` if the request must not
    /// be hedged.
    hedge_delay: Option<Duration>,
    /// Whether new attempts send `fallback` instead of `primary`.
    use_fallback: bool,
    /// Whether an attempt that has already failed may have been applied.
    maybe_applied: bool,
    last_error: RequestError,
    /// The error codes received in the current round.
    round_error_codes: BTreeSet<ErrorCode>,
    calls: FuturesUnordered<BoxFuture<'static, (Target, Result<Reply, RequestError>)>>,
    /// The targets of the attempts in `calls`.
    awaited_targets: Vec<Target>,
    /// The targets whose latest attempt failed to reach them.
    unreachable: BTreeMap<Target, RequestError>,
    /// A target that reported in the current round that it is not the leader.
    follower: Option<Target>,
}

impl PendingRequest<'_> {
    /// Tries every target once. Returns `None` if all attempts have ended without a response.
    async fn run_round(
        &mut self,
        mut targets: VecDeque<Target>,
    ) -> Result<Option<CatalogResponse<Reply>>, RequestError> {
        self.round_error_codes.clear();
        self.start_next_attempt(&mut targets)?;
        loop {
            let hedge_timeout = self
                .hedge_delay
                .filter(|_| !targets.is_empty() && self.calls.len() < CONCURRENT_ATTEMPTS_MAX);
            let completed = match hedge_timeout {
                None => self.calls.next().await,
                Some(delay) => {
                    match select(self.calls.next(), self.client.env.sleep(delay)).await {
                        Either::Left((completed, _)) => completed,
                        Either::Right(((), _)) => {
                            pacsvault_model::sometimes!(
                                "recovery: slow request hedged to another node"
                            );
                            self.use_fallback = true;
                            self.start_next_attempt(&mut targets)?;
                            continue;
                        }
                    }
                }
            };
            let Some((target, result)) = completed else {
                return Ok(None);
            };
            self.awaited_targets.retain(|waiting| *waiting != target);
            match result {
                Ok(reply) => {
                    if self.maybe_applied && matches!(reply, Reply::Propose(_)) {
                        pacsvault_model::sometimes!(
                            "recovery: unknown outcome resolved by a retry"
                        );
                    }
                    let follows_failure = !self.round_error_codes.is_empty();
                    self.client.record_response(
                        self.primary,
                        target,
                        &self.awaited_targets,
                        follows_failure,
                    );
                    return Ok(Some(CatalogResponse {
                        reply,
                        maybe_duplicated: self.is_in_doubt(),
                    }));
                }
                Err(error) => {
                    if error.code == ErrorCode::NotLeader {
                        self.follower = Some(target.clone());
                    }
                    if error.is_connection_failure() {
                        self.unreachable.insert(target, error.clone());
                    } else {
                        self.unreachable.remove(&target);
                    }
                    self.handle_error(error)?;
                    self.start_next_attempt(&mut targets)?;
                }
            }
        }
    }

    /// Starts an attempt on the next target, if there is one. The attempt runs as its own task, so
    /// it finishes even if another attempt responds first.
    fn start_next_attempt(&mut self, targets: &mut VecDeque<Target>) -> Result<(), RequestError> {
        let Some(target) = targets.pop_front() else {
            return Ok(());
        };
        let remaining = self.deadline.saturating_sub(self.client.env.now().0);
        if remaining.is_zero() {
            return Err(self.deadline_error());
        }
        let request = if self.use_fallback {
            self.fallback
        } else {
            self.primary
        };
        let deadline = self.client.options.catalog_deadline.min(remaining);
        let context = self.client.isolation.attempt_context();
        let call = context.enter(|| self.client.peer.call(&target, request.clone(), deadline));
        let (sender, receiver) = oneshot::channel();
        let client = self.client.clone();
        let task_target = target.clone();
        self.client.env.spawn(Box::pin(context.attach(async move {
            let result = call.await;
            match &result {
                Ok(_) => client.state().record_success(&task_target.address),
                Err(error) => client.record_request_failure(&task_target, error),
            }
            // The receiver is gone if another attempt responded first.
            let _ = sender.send(result);
        })));
        self.awaited_targets.push(target.clone());
        // If the task is dropped, the request may already have been sent, so its outcome is
        // unknown.
        self.calls.push(Box::pin(async move {
            let shutdown_error = || {
                RequestError::new(
                    Class::Unknown,
                    ErrorCode::ShuttingDown,
                    "this process is shutting down; retry through another node or gateway",
                )
            };
            (
                target,
                receiver.await.unwrap_or_else(|_| Err(shutdown_error())),
            )
        }));
        Ok(())
    }

    /// Records a failed attempt. Returns an error, which ends the request, if every node would fail
    /// in the same way.
    fn handle_error(&mut self, error: RequestError) -> Result<(), RequestError> {
        match error.class {
            Class::Unknown => self.maybe_applied |= !self.primary.is_read_only(),
            Class::Retry | Class::Exhausted => {}
            Class::Reject | Class::NotFound | Class::Corrupt => return Err(self.final_error(error)),
            // A malformed response does not reveal whether the request was applied.
            Class::Bug => {
                self.maybe_applied |= !self.primary.is_read_only();
                return Err(self.final_error(error));
            }
        }
        self.use_fallback |= error.code == ErrorCode::ReplicaLagging;
        self.round_error_codes.insert(error.code);
        // These errors are more informative than one unreachable node.
        let last_code = self.last_error.code;
        let is_informative = last_code == ErrorCode::NoLeader || ends_stale_reads(last_code);
        if !is_informative || error.code != ErrorCode::NodeUnreachable {
            self.last_error = error;
        }
        Ok(())
    }

    /// Returns whether a failed or still running attempt may change, or may have changed, the
    /// catalog.
    fn is_in_doubt(&self) -> bool {
        self.maybe_applied || !(self.awaited_targets.is_empty() || self.primary.is_read_only())
    }

    /// Returns `error` if it applies to the request as a whole, or an unknown outcome if another
    /// attempt may be applied.
    fn final_error(&self, error: RequestError) -> RequestError {
        if self.is_in_doubt() {
            unknown_outcome(&error)
        } else {
            error
        }
    }

    /// Returns the last error. If it reports that there is no leader, adds the unreachable nodes.
    fn detailed_last_error(&self) -> RequestError {
        let error = &self.last_error;
        if error.code != ErrorCode::NoLeader {
            return error.clone();
        }
        let state = self.client.state();
        let layout = state.layout.as_ref().map(|(layout, _)| layout.as_ref());
        let unreachable = describe_unreachable(layout, &self.unreachable);
        RequestError::new(error.class, error.code, format!("{error}{unreachable}"))
    }

    fn deadline_error(&self) -> RequestError {
        let seconds = self.client.options.operation_deadline.as_secs();
        let last_error = self.detailed_last_error();
        if self.is_in_doubt() {
            let message = format!(
                "the outcome of the request is unknown after {seconds} s: {last_error}; it is \
                 safe to retry with the same content"
            );
            RequestError::new(Class::Unknown, ErrorCode::UnknownOutcome, message)
        } else {
            let message = format!(
                "no node completed the request within {seconds} s: {last_error}; check the \
                 cluster with `pacsvault status`"
            );
            RequestError::new(Class::Retry, ErrorCode::Unavailable, message)
        }
    }
}

/// Returns how long to wait for one node before also trying the next, or `None` if `request` must
/// not be hedged.
///
/// A proposal is hedged only if each of its commands identifies exactly what it changes: content by
/// its write ID, and a deletion by its version.
fn hedge_delay_for(options: &Options, request: &Request) -> Option<Duration> {
    match request {
        Request::Lookup(_)
        | Request::GetLayout(_)
        | Request::CheckAccess(_)
        | Request::DescribeArrival(_) => Some(options.lookup_hedge_delay),
        Request::List(_)
        | Request::Find(_)
        | Request::Locate(_)
        | Request::GetStudyView(_)
        | Request::ListSenders(_)
        | Request::ListBuckets(_)
        | Request::ListObjects(_)
        | Request::ListChangedObjects(_)
        | Request::ReadFeed(_)
        | Request::ListUploads(_)
        | Request::GetAccessKey(_) => Some(options.proposal_hedge_delay),
        Request::Propose(proposal) => {
            let is_hedgeable = |command: &EncodedCommand| {
                matches!(
                    command.command(),
                    Command::Commit(_)
                        | Command::Put(_)
                        | Command::OpenPack(_)
                        | Command::Delete {
                            version: Some(_),
                            ..
                        }
                )
            };
            proposal
                .commands
                .iter()
                .all(is_hedgeable)
                .then_some(options.proposal_hedge_delay)
        }
        _ => None,
    }
}

/// Returns whether `code` means that an isolated node will not serve the request.
fn ends_stale_reads(code: ErrorCode) -> bool {
    matches!(code, ErrorCode::SiteIsolated | ErrorCode::IsolationExpired)
}

/// Returns whether the error codes of a complete round show that further retries will not help.
fn should_stop_retrying(codes: &BTreeSet<ErrorCode>, elapsed: Duration) -> bool {
    let is_only_error = |code: ErrorCode| codes.len() == 1 && codes.contains(&code);
    // `NotMember` and `NoLeader` can be transient, during a join or an election, so they end the
    // request only after a timeout.
    let is_leaderless = codes.contains(&ErrorCode::NoLeader)
        && codes
            .iter()
            .all(|code| [ErrorCode::NoLeader, ErrorCode::NodeUnreachable].contains(code));
    is_only_error(ErrorCode::UntrustedCertificate)
        || is_only_error(ErrorCode::SearchUnavailable)
        || is_only_error(ErrorCode::KeysUnavailable)
        || (is_only_error(ErrorCode::NotMember) && elapsed >= NOT_MEMBER_TIMEOUT)
        || (is_leaderless && elapsed >= NO_LEADER_TIMEOUT)
}

/// Wraps the error of one attempt as an unknown outcome, for use when another attempt may be
/// applied.
pub fn unknown_outcome(error: &RequestError) -> RequestError {
    let message = format!(
        "the outcome of the request is unknown: one attempt failed, but another may have \
         succeeded: {error}; it is safe to retry with the same content"
    );
    RequestError::new(Class::Unknown, ErrorCode::UnknownOutcome, message)
}
