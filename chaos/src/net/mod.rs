//! The simulated network, which carries requests and replies between hosts in several sites.
//!
//! # Invariants
//!
//! - A call ends when it has made no progress for the duration of its deadline, measured on the
//!   caller's clock. Only a message on a restricted path (see [`Bottleneck`]) makes progress in
//!   steps, so for all other calls the deadline limits the total duration.
//! - A network error of class `Retry` means that the request reached no service. If that is
//!   uncertain, the class is `Unknown`.
//! - A request runs as a task of the callee's process, so a crash of the callee abandons it midway.
//! - When a caller stops waiting, the request is canceled once the cancellation has crossed the
//!   network. A cancellation never crosses a cut link.
//! - Only the seed determines which messages are delayed, lost or duplicated.
//! - A blocked link queues messages and loses none. When it is unblocked, they arrive in a burst
//!   and in random order, even if their senders are no longer waiting.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Weak},
    time::Duration,
};

use futures::{
    channel::oneshot,
    future::{Either, select},
};
use pacsvault_model::{ids::LogIndex, shard::DurableShard};
use pacsvault_ports::{
    BoxFuture,
    links::Links,
    peer::{
        CALL_DURATION_MAX, Class, ErrorCode, Peer, Principal, Reply, Request, RequestError,
        Service, Target,
    },
    trace_context::{Actor, TraceContext, current_actor},
};
use parking_lot::{Mutex, MutexGuard};

use crate::{
    exec::{ProcessId, Sim},
    scenario::PlantedBug,
    trace,
};

mod bottleneck;
mod trigger;

pub use bottleneck::Bottleneck;
use bottleneck::{Bottlenecks, CallProgress, request_bytes, response_bytes};
pub use trigger::Trigger;
use trigger::{request_fingerprint, request_kind, response_fingerprint};

/// The time after which a connection with no response to its keepalive pings is closed.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(9);

/// A machine on the network: a node or a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct HostId(pub usize);

/// A callback that receives the sender and receiver of the request that matched a [`Trigger`].
pub type TriggerCallback = Box<dyn FnOnce(HostId, HostId) + Send>;

/// How a host without a running service responds to a connection attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unavailability {
    /// The machine is running but the process is not, so connections are rejected immediately.
    ConnectionRefused,
    /// The machine has no power and does not respond.
    Silent,
}

/// The jitter, loss, duplication and delay of a link or of the entire network.
#[derive(Debug, Clone)]
pub struct NetworkConditions {
    /// The maximum jitter per message, in microseconds, in addition to a quarter of the link's
    /// latency.
    pub jitter_micros: u64,
    /// The probability, per 1,000, that a message is lost or retransmitted late.
    pub loss_per_mille: u64,
    /// The probability, per 1,000, that a request is delivered twice.
    pub duplicate_per_mille: u64,
    /// The probability, per 1,000, that a message is delayed by up to one second.
    pub delay_per_mille: u64,
}

impl NetworkConditions {
    /// Returns conditions with slight jitter and no faults.
    pub fn healthy() -> Self {
        Self {
            jitter_micros: 300,
            loss_per_mille: 0,
            duplicate_per_mille: 0,
            delay_per_mille: 0,
        }
    }
}

/// A partition that persists regardless of the individual links that are cut and restored.
#[derive(Debug, Clone, Default)]
pub struct Partition {
    /// A site that is isolated from all others in both directions.
    pub site: Option<usize>,
    /// Directed links that drop all messages, as (sender, receiver).
    pub links: BTreeSet<(HostId, HostId)>,
}

struct Host {
    name: String,
    site: usize,
    address: String,
    service: Result<(ProcessId, Arc<dyn Service>), Unavailability>,
}

struct State {
    hosts: Vec<Host>,
    /// One-way latency in microseconds between sites.
    latency_micros: Vec<Vec<u64>>,
    cuts: BTreeSet<(HostId, HostId)>,
    partition: Partition,
    /// The messages queued in each blocked link.
    blocked: BTreeMap<(HostId, HostId), Vec<oneshot::Sender<Duration>>>,
    /// The additional latency of each slow link, in microseconds.
    extra_latency_micros: BTreeMap<(HostId, HostId), u64>,
    conditions: NetworkConditions,
    /// Per-link overrides of `conditions`.
    link_conditions: BTreeMap<(HostId, HostId), NetworkConditions>,
    bug: Option<PlantedBug>,
    trigger: Option<(Trigger, TriggerCallback)>,
}

/// The network of one simulation.
pub struct Net {
    sim: Sim,
    state: Mutex<State>,
    bottlenecks: Bottlenecks,
}

/// The network's decision for one message.
enum Delivery {
    After(Duration),
    /// The message waits in a blocked link. The channel yields its remaining delay when the link is
    /// unblocked.
    Queued(oneshot::Receiver<Duration>),
    Lost,
}

impl State {
    fn conditions(&self, from: HostId, to: HostId) -> &NetworkConditions {
        self.link_conditions
            .get(&(from, to))
            .unwrap_or(&self.conditions)
    }

    fn is_partitioned(&self, from: HostId, to: HostId) -> bool {
        let is_in_isolated_site =
            |host: HostId| Some(self.hosts[host.0].site) == self.partition.site;
        is_in_isolated_site(from) != is_in_isolated_site(to)
            || self.partition.links.contains(&(from, to))
    }
}

impl Net {
    /// Creates a network with the given one-way latencies between sites.
    pub fn new(sim: Sim, latency_micros: Vec<Vec<u64>>) -> Arc<Self> {
        let state = State {
            hosts: Vec::new(),
            latency_micros,
            cuts: BTreeSet::new(),
            partition: Partition::default(),
            blocked: BTreeMap::new(),
            extra_latency_micros: BTreeMap::new(),
            conditions: NetworkConditions::healthy(),
            link_conditions: BTreeMap::new(),
            bug: None,
            trigger: None,
        };
        Arc::new(Self {
            sim,
            state: Mutex::new(state),
            bottlenecks: Bottlenecks::default(),
        })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Adds a machine without a running service. Its address is `name:7000`.
    pub fn add_host(&self, name: &str, site: usize) -> HostId {
        let mut state = self.state();
        let address = format!("{name}:7000");
        state.hosts.push(Host {
            name: name.to_owned(),
            site,
            address,
            service: Err(Unavailability::ConnectionRefused),
        });
        let host = HostId(state.hosts.len() - 1);
        self.sim.event("host", &[host.0 as u64], || name.to_owned());
        host
    }

    /// Returns the address of `host`.
    pub fn address(&self, host: HostId) -> String {
        self.state().hosts[host.0].address.clone()
    }

    /// Makes `service` handle the requests to `host`, as tasks of `process`.
    pub fn serve(&self, host: HostId, process: ProcessId, service: Arc<dyn Service>) {
        let previous = std::mem::replace(
            &mut self.state().hosts[host.0].service,
            Ok((process, service)),
        );
        drop(previous);
    }

    /// Removes the service of `host`.
    pub fn stop(&self, host: HostId, unavailability: Unavailability) {
        let previous =
            std::mem::replace(&mut self.state().hosts[host.0].service, Err(unavailability));
        drop(previous);
    }

    /// Drops all messages from `from` to `to`. The opposite direction is not affected.
    pub fn cut(&self, from: HostId, to: HostId) {
        self.state().cuts.insert((from, to));
        self.sim
            .event("cut", &[from.0 as u64, to.0 as u64], String::new);
    }

    /// Reverses [`Net::cut`].
    pub fn restore(&self, from: HostId, to: HostId) {
        self.state().cuts.remove(&(from, to));
        self.sim
            .event("reconnect", &[from.0 as u64, to.0 as u64], String::new);
    }

    /// Queues all messages from `from` to `to` until the link is unblocked.
    pub fn block(&self, from: HostId, to: HostId) {
        self.state().blocked.entry((from, to)).or_default();
        self.sim
            .event("hold", &[from.0 as u64, to.0 as u64], String::new);
    }

    /// Unblocks a link, and delivers its queued messages in random order.
    pub fn unblock(&self, from: HostId, to: HostId) {
        let queued = self.state().blocked.remove(&(from, to)).unwrap_or_default();
        self.sim.event(
            "release",
            &[from.0 as u64, to.0 as u64, queued.len() as u64],
            String::new,
        );
        for message in queued {
            self.sim.hit("message held and released");
            let delay = self.sim.random(|rng| rng.micros(1, 2_000));
            // The task that carries the message may already have been dropped.
            let _ = message.send(delay);
        }
    }

    /// Adds `micros` microseconds of latency to messages from `from` to `to`. Zero restores the
    /// normal latency.
    pub fn slow_down(&self, from: HostId, to: HostId, micros: u64) {
        self.sim.event(
            "slow link",
            &[from.0 as u64, to.0 as u64, micros],
            String::new,
        );
        let extra_latencies = &mut self.state().extra_latency_micros;
        if micros == 0 {
            extra_latencies.remove(&(from, to));
        } else {
            extra_latencies.insert((from, to), micros);
        }
    }

    /// Restricts the path from one site to another. `None` removes the restriction.
    pub fn set_bottleneck(&self, from_site: usize, to_site: usize, bottleneck: Option<Bottleneck>) {
        self.bottlenecks.set((from_site, to_site), bottleneck);
    }

    /// Sets a partition that lasts until [`Net::heal`].
    pub fn set_partition(&self, partition: Partition) {
        self.sim
            .event("barrier", &[partition.links.len() as u64], || {
                format!("{partition:?}")
            });
        self.state().partition = partition;
    }

    /// Removes the partition and all per-link faults, and delivers queued messages.
    pub fn heal(&self) {
        self.bottlenecks.clear();
        let blocked: Vec<(HostId, HostId)> = {
            let mut state = self.state();
            state.cuts.clear();
            state.partition = Partition::default();
            state.extra_latency_micros.clear();
            state.link_conditions.clear();
            state.blocked.keys().copied().collect()
        };
        blocked
            .into_iter()
            .for_each(|(from, to)| self.unblock(from, to));
        self.sim.event("heal", &[], String::new);
    }

    /// Enables the planted bugs that are implemented in the network.
    pub fn set_planted_bug(&self, bug: Option<PlantedBug>) {
        self.state().bug = bug;
    }

    /// Returns a forged reply if a planted bug makes the node skip `request`.
    fn forged_reply(&self, request: &Request) -> Option<Reply> {
        match (self.state().bug, request) {
            (Some(PlantedBug::NodeAcksUnwritten), Request::PutShard(put))
                if self.sim.random(|rng| rng.chance(100)) =>
            {
                let durable = DurableShard {
                    id: put.header.id,
                    volume: put.volume,
                    digest: put.header.digest,
                    epoch: 0,
                };
                Some(Reply::PutShard(durable))
            }
            (Some(PlantedBug::ReadIndexUnconfirmed), Request::ReadIndex) => {
                Some(Reply::ReadIndex(LogIndex(0)))
            }
            _ => None,
        }
    }

    /// Calls `callback` when the next request that matches `trigger` is delivered. This replaces
    /// any previous trigger.
    pub fn set_trigger(&self, trigger: Trigger, callback: TriggerCallback) {
        let previous = self.state().trigger.replace((trigger, callback));
        drop(previous);
    }

    fn fire_trigger(&self, from: HostId, to: HostId, request: &Request) {
        let callback = self
            .state()
            .trigger
            .take_if(|(trigger, _)| trigger.matches(request));
        if let Some((_, callback)) = callback {
            callback(from, to);
        }
    }

    /// Sets the conditions of all links that have no override.
    pub fn set_conditions(&self, conditions: NetworkConditions) {
        self.state().conditions = conditions;
    }

    /// Overrides the conditions of one directed link. `None` removes the override.
    pub fn set_link_conditions(
        &self,
        from: HostId,
        to: HostId,
        conditions: Option<NetworkConditions>,
    ) {
        let overrides = &mut self.state().link_conditions;
        match conditions {
            Some(conditions) => drop(overrides.insert((from, to), conditions)),
            None => drop(overrides.remove(&(from, to))),
        }
    }

    /// Returns a peer that calls from `host` with the identity `caller`. Deadlines use the clock of
    /// `process`.
    pub fn peer(
        self: &Arc<Self>,
        host: HostId,
        process: ProcessId,
        caller: Principal,
    ) -> Arc<SimPeer> {
        Arc::new(SimPeer {
            links: Arc::default(),
            net: Arc::clone(self),
            host,
            process,
            caller,
        })
    }

    /// Sends a message and waits for it to arrive. Returns `false` if it is lost.
    async fn transmit(&self, from: HostId, to: HostId) -> bool {
        let delivery = self.plan_delivery(from, to);
        self.await_delivery(delivery).await
    }

    /// Waits until a message has passed the bottleneck on its path, if there is one. Returns `false`
    /// if the message is lost.
    async fn pass_bottleneck(
        &self,
        from: HostId,
        to: HostId,
        size_bytes: impl FnOnce() -> u64,
        progress: &Weak<CallProgress>,
    ) -> bool {
        let sites = {
            let state = self.state();
            (state.hosts[from.0].site, state.hosts[to.0].site)
        };
        !self.bottlenecks.restricts(sites)
            || self
                .bottlenecks
                .transfer(&self.sim, sites, size_bytes(), progress)
                .await
    }

    /// Waits for a message to arrive. Returns `false` if it is lost.
    async fn await_delivery(&self, delivery: Delivery) -> bool {
        let delay = match delivery {
            Delivery::After(delay) => delay,
            Delivery::Queued(delay_receiver) => match delay_receiver.await {
                Ok(delay) => delay,
                Err(oneshot::Canceled) => return false,
            },
            Delivery::Lost => return false,
        };
        self.sim.wait(delay).await;
        true
    }

    fn plan_delivery(&self, from: HostId, to: HostId) -> Delivery {
        let mut state = self.state();
        if from == to {
            return Delivery::After(Duration::from_micros(20));
        }
        if state.cuts.contains(&(from, to)) || state.is_partitioned(from, to) {
            self.sim.hit("message dropped by a partition");
            self.sim.event("lost", &[from.0 as u64, to.0 as u64], || {
                "dropped by a partition".to_owned()
            });
            return Delivery::Lost;
        }
        if let Some(queued) = state.blocked.get_mut(&(from, to)) {
            let (message, delay_receiver) = oneshot::channel();
            queued.push(message);
            return Delivery::Queued(delay_receiver);
        }
        let base_micros = state.latency_micros[state.hosts[from.0].site][state.hosts[to.0].site];
        let base_micros = base_micros
            + state
                .extra_latency_micros
                .get(&(from, to))
                .copied()
                .unwrap_or(0);
        let conditions = state.conditions(from, to);
        self.sim.random(|rng| {
            let mut micros =
                base_micros + rng.below(conditions.jitter_micros + base_micros / 4 + 1);
            if rng.chance(conditions.loss_per_mille) {
                // Half of the losses break the stream. The others cause a retransmission delay.
                if rng.chance(500) {
                    return Delivery::Lost;
                }
                micros += rng.range(200_000, 800_000);
            }
            if rng.chance(conditions.delay_per_mille) {
                micros += rng.below(1_000_000);
            }
            Delivery::After(Duration::from_micros(micros))
        })
    }

    fn resolve(&self, target: &Target) -> Result<HostId, RequestError> {
        let state = self.state();
        let index = state
            .hosts
            .iter()
            .position(|host| host.address == target.address);
        let index = index.ok_or_else(|| connection_refused(&target.address))?;
        match &target.name {
            Some(name) if name.as_str() != state.hosts[index].name => Err(RequestError::new(
                Class::Reject,
                ErrorCode::NodeIdentityMismatch,
                format!("{} is not {name}", target.address),
            )),
            _ => Ok(HostId(index)),
        }
    }
}

fn connection_refused(address: &str) -> RequestError {
    RequestError::new(
        Class::Retry,
        ErrorCode::NodeUnreachable,
        format!("{address} refused the connection"),
    )
}

fn connection_lost(address: &str) -> RequestError {
    RequestError::new(
        Class::Unknown,
        ErrorCode::ConnectionLost,
        format!("the connection to {address} broke"),
    )
}

fn timed_out(address: &str, deadline: Duration) -> RequestError {
    RequestError::new(
        Class::Unknown,
        ErrorCode::Timeout,
        format!(
            "{address} did not respond within {} ms",
            deadline.as_millis()
        ),
    )
}

/// One host's view of the network.
pub struct SimPeer {
    links: Arc<Links>,
    net: Arc<Net>,
    host: HostId,
    process: ProcessId,
    caller: Principal,
}

impl Peer for SimPeer {
    fn links(&self) -> Arc<Links> {
        Arc::clone(&self.links)
    }

    fn call(
        &self,
        target: &Target,
        request: Request,
        deadline: Duration,
    ) -> BoxFuture<'static, Result<Reply, RequestError>> {
        let address = target.address.clone();
        let sim = self.net.sim.clone();
        let progress = Arc::new(CallProgress::new(&sim, self.process));
        let exchange = Exchange {
            net: Arc::clone(&self.net),
            from: self.host,
            caller: self.caller.clone(),
            actor: current_actor().filter(|_| matches!(self.caller, Principal::Gateway(_))),
            to: self.net.resolve(target),
            address: address.clone(),
            progress: Arc::downgrade(&progress),
        };
        // Clamp the deadline, so that it is never zero and every call ends.
        let deadline = deadline.clamp(Duration::from_nanos(1), CALL_DURATION_MAX);
        Box::pin(async move {
            let timeout = std::pin::pin!(progress.stalled_for(&sim, deadline));
            match select(Box::pin(exchange.run(request)), timeout).await {
                Either::Left((result, _)) => result,
                Either::Right(((), _)) => Err(timed_out(&address, deadline)),
            }
        })
    }
}

/// One call in progress.
#[derive(Clone)]
struct Exchange {
    net: Arc<Net>,
    from: HostId,
    caller: Principal,
    /// The client for which a gateway calls.
    actor: Option<Arc<Actor>>,
    to: Result<HostId, RequestError>,
    address: String,
    /// Expires when the caller stops waiting.
    progress: Weak<CallProgress>,
}

impl Exchange {
    /// Fails the call after the keepalive timeout, as a real connection does when nothing arrives.
    async fn keepalive_timeout(&self) -> Result<Reply, RequestError> {
        self.net.sim.wait(KEEPALIVE_TIMEOUT).await;
        Err(connection_lost(&self.address))
    }

    async fn run(self, request: Request) -> Result<Reply, RequestError> {
        let to = match &self.to {
            Ok(to) => *to,
            Err(error) => {
                self.net.sim.wait(Duration::from_micros(500)).await;
                return Err(error.clone());
            }
        };
        let delivery = self.net.plan_delivery(self.from, to);
        if matches!(delivery, Delivery::Lost) {
            return self.keepalive_timeout().await;
        }
        let (reply, reply_receiver) = oneshot::channel();
        let (_cancel, cancel_receiver) = oneshot::channel();
        let exchange = self.clone();
        // A request that has been sent stays in flight even if its sender dies or stops waiting.
        let delivery_task = async move {
            let net = &exchange.net;
            let size_bytes = || request_bytes(&request);
            if net
                .pass_bottleneck(exchange.from, to, size_bytes, &exchange.progress)
                .await
                && net.await_delivery(delivery).await
            {
                exchange
                    .handle_arrival(to, request, reply, cancel_receiver)
                    .await;
            }
        };
        self.net
            .sim
            .spawn(ProcessId::HARNESS, Box::pin(delivery_task));
        self.await_response(to, reply_receiver).await
    }

    /// Handles the arrival of a request. The request is delivered, rejected or ignored, depending
    /// on the state of the host.
    async fn handle_arrival(
        self,
        to: HostId,
        request: Request,
        reply: oneshot::Sender<Result<Reply, RequestError>>,
        mut cancel_receiver: oneshot::Receiver<()>,
    ) {
        let sim = &self.net.sim;
        let unavailability = match &self.net.state().hosts[to.0].service {
            Ok((process, _)) if sim.is_alive(*process) => None,
            Ok(_) => Some(Unavailability::ConnectionRefused),
            Err(unavailability) => Some(*unavailability),
        };
        match unavailability {
            None => {}
            Some(Unavailability::Silent) => return,
            Some(Unavailability::ConnectionRefused) => {
                // The rejection must also cross the network.
                if self.net.transmit(to, self.from).await {
                    sim.hit("connection refused");
                    drop(reply.send(Err(connection_refused(&self.address))));
                }
                return;
            }
        }
        if cancel_receiver.try_recv().is_err() {
            sim.hit("request arrived after its sender crashed or timed out");
        }
        let is_duplicated = self.from != to && {
            let per_mille = self
                .net
                .state()
                .conditions(self.from, to)
                .duplicate_per_mille;
            sim.random(|rng| rng.chance(per_mille))
        };
        if is_duplicated {
            sim.hit("request delivered twice");
            self.deliver_duplicate(to, request.clone());
        }
        self.deliver(to, request, reply, Some(cancel_receiver));
    }

    /// Waits for the response, or for the connection to fail.
    async fn await_response(
        &self,
        to: HostId,
        reply_receiver: oneshot::Receiver<Result<Reply, RequestError>>,
    ) -> Result<Reply, RequestError> {
        if let Ok(result) = reply_receiver.await {
            return result;
        }
        // The callee died or the response was lost. The caller learns of a dead process only if the
        // return link works.
        let is_callee_dead = match &self.net.state().hosts[to.0].service {
            Ok((process, _)) => !self.net.sim.is_alive(*process),
            Err(unavailability) => *unavailability == Unavailability::ConnectionRefused,
        };
        if self.net.transmit(to, self.from).await && is_callee_dead {
            self.net.sim.hit("callee died during a call");
            return Err(connection_lost(&self.address));
        }
        self.keepalive_timeout().await
    }

    /// Delivers a duplicate of the request after up to three seconds. This models an earlier
    /// attempt that its sender abandoned.
    fn deliver_duplicate(&self, to: HostId, request: Request) {
        let exchange = self.clone();
        let delay = self.net.sim.random(|rng| {
            if rng.chance(500) {
                Duration::ZERO
            } else {
                rng.micros(0, 3_000_000)
            }
        });
        let task = async move {
            exchange.net.sim.wait(delay).await;
            let (reply, _) = oneshot::channel();
            exchange.deliver(to, request, reply, None);
        };
        self.net.sim.spawn(ProcessId::HARNESS, Box::pin(task));
    }

    /// Runs the request in the callee's process, and sends the response to `reply` unless the
    /// network loses it. The request cannot be canceled if `cancel_receiver` is `None`.
    fn deliver(
        &self,
        to: HostId,
        request: Request,
        reply: oneshot::Sender<Result<Reply, RequestError>>,
        cancel_receiver: Option<oneshot::Receiver<()>>,
    ) {
        let running = match &self.net.state().hosts[to.0].service {
            Ok((process, service)) => Some((*process, Arc::clone(service))),
            Err(_) => None,
        };
        let Some((process, service)) = running else {
            return;
        };
        let net = Arc::clone(&self.net);
        let from = self.from;
        let caller = self.caller.clone();
        let progress = self.progress.clone();
        self.net.fire_trigger(self.from, to, &request);
        let kind = request_kind(&request);
        if kind == "snapshot-read" {
            net.sim.hit("snapshot chunk sent");
        }
        let description = if net.sim.is_tracing() {
            trace::describe_request(kind, &request)
        } else {
            String::new()
        };
        net.sim.hash_value(request_fingerprint(&request));
        net.sim.event("deliver", &[from.0 as u64, to.0 as u64], || {
            description.clone()
        });
        let sim = net.sim.clone();
        let task = async move {
            let cancellation = Box::pin(cancellation(Arc::clone(&net), from, to, cancel_receiver));
            let handling = match net.forged_reply(&request) {
                Some(reply) => Box::pin(std::future::ready(Ok(reply))),
                None => service.handle_remote(caller, None, request),
            };
            let Either::Left((result, _)) = select(handling, cancellation).await else {
                net.sim.hit("request canceled during processing");
                return;
            };
            net.sim.hash_value(response_fingerprint(&result));
            net.sim
                .event("response", &[to.0 as u64, from.0 as u64], || {
                    format!("{description}: {}", trace::describe_response(&result))
                });
            match net.plan_delivery(to, from) {
                Delivery::Lost => net.sim.hit("response lost"),
                delivery => {
                    // A response that has been sent stays in flight even if its sender dies.
                    let sim = net.sim.clone();
                    let delivery_task = async move {
                        let size_bytes = || response_bytes(&result);
                        if net.pass_bottleneck(to, from, size_bytes, &progress).await
                            && net.await_delivery(delivery).await
                        {
                            drop(reply.send(result));
                        }
                    };
                    sim.spawn(ProcessId::HARNESS, Box::pin(delivery_task));
                }
            }
        };
        match self.actor.as_deref() {
            Some(actor) => {
                let context = TraceContext::default().with_actor(Some(actor.clone()));
                sim.spawn(process, Box::pin(context.attach(task)));
            }
            None => sim.spawn(process, Box::pin(task)),
        }
    }
}

/// Completes when the caller has stopped waiting and the cancellation has reached the callee.
async fn cancellation(
    net: Arc<Net>,
    from: HostId,
    to: HostId,
    cancel_receiver: Option<oneshot::Receiver<()>>,
) {
    let Some(cancel_receiver) = cancel_receiver else {
        return std::future::pending().await;
    };
    // Any result means that the caller has dropped its end of the channel.
    let _ = cancel_receiver.await;
    // A host without power cannot send a cancellation.
    let is_powered_off = matches!(
        net.state().hosts[from.0].service,
        Err(Unavailability::Silent)
    );
    if is_powered_off || !net.transmit(from, to).await {
        std::future::pending::<()>().await;
    }
}

#[cfg(test)]
mod tests;
