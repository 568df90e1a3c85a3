//! Simulated clients, which write, read, list and delete through the real coordinator and report
//! each result to the model.
//!
//! A client continues after an error, and stops only at the time passed to `Client::run`.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::Bytes;
use futures::{
    channel::oneshot,
    future::{Either, select},
};
use pacsvault_coordinator::{
    Coordinator, Download, GetQuery, Options, ReceiptSigner, pack_format::BLOCK_BYTES,
};
use pacsvault_model::{
    catalog::{Command, CommittedVersion, command::GovernanceCommand, open_pack::OpenPackCommand},
    ids::{LogIndex, ObjectScope, VersionNumber},
    pack::is_member,
    shard::ShardId,
};
use pacsvault_ports::{
    BoxFuture,
    env::SharedEnv,
    peer::{
        Class, ErrorCode, Freshness, List, ListScope, Peer, Principal, Reply, Request,
        RequestError, Target,
    },
};

pub use self::modality::start_modality;
use crate::{
    checks::{
        model::{Model, ReadRequest, SessionId},
        workload::Workload,
    },
    cluster::{
        ActiveClient, Cluster,
        machine::{HEALTHY_LATENCY_MICROS, draw_skew},
    },
    env::{BlockingLatency, SimEnv},
    exec::{ClockSkew, ProcessId},
    keys::keys,
    net::HostId,
    rng::SimRng,
    scenario::{Fault as FaultKind, key_name, site_name, study_of},
};

mod clocks;
mod modality;
mod put;
mod series;

/// The operation deadline of most clients.
const DEFAULT_DEADLINE: Duration = Duration::from_secs(6);
/// Fraction of clients that use a short operation deadline.
const SHORT_DEADLINE_PER_MILLE: u64 = 350;

/// The pause before each piece of a large download.
const SLOW_READ_PAUSE: Duration = Duration::from_millis(400);

/// Fraction of operations that send a new series.
const SERIES_PER_MILLE: u64 = 60;
/// Fraction of clients that use a `LossyPeer`, and so leave their open packs for the leader to
/// recover. Scenarios without faults have no such clients.
const LOSSY_PEER_PER_MILLE: u64 = 300;

/// A [`Peer`] that imitates a client crashing in the middle of a write.
///
/// While faults are active, it drops every request that follows the opening of a pack. For one write
/// in four, it also drops an arbitrary subset of the shards.
struct LossyPeer {
    peer: Arc<dyn Peer>,
    cluster: Weak<Cluster>,
}

impl Peer for LossyPeer {
    fn call(
        &self,
        target: &Target,
        request: Request,
        deadline: Duration,
    ) -> BoxFuture<'static, Result<Reply, RequestError>> {
        let is_lost = match &request {
            Request::Propose(proposal) => proposal.iter().any(|command| {
                matches!(command, Command::OpenPack(command) if !matches!(**command, OpenPackCommand::Open(_)))
            }),
            Request::PutShard(put) => {
                let [.., shard_bits, write_bits] = put.header.id.write_id.0;
                write_bits % 4 == 3
                    && shard_bits.rotate_right(put.header.id.shard.0.into()) % 2 == 0
            }
            _ => false,
        };
        if is_lost
            && self
                .cluster
                .upgrade()
                .is_some_and(|cluster| cluster.faults_enabled())
        {
            // Use an error class that does not make the coordinator suspect the node.
            return Box::pin(async {
                Err(RequestError::new(
                    Class::NotFound,
                    ErrorCode::ShuttingDown,
                    "the simulated client dropped the request",
                ))
            });
        }
        self.peer.call(target, request, deadline)
    }
}

/// A receipt signer that returns the payload unchanged. Signatures are tested elsewhere.
pub(crate) struct StubSigner;

impl ReceiptSigner for StubSigner {
    fn name(&self) -> String {
        "sim".to_owned()
    }

    fn sign(&self, payload: &[u8]) -> Result<Vec<u8>, String> {
        Ok(payload.to_vec())
    }

    fn sign_relay_permit(&self, _: ShardId) -> Vec<u8> {
        self.name().into()
    }
}

/// A simulated client process.
pub struct Client {
    workload: Arc<Workload>,
    site: usize,
    pub(crate) host: HostId,
    session: SessionId,
    pub process: ProcessId,
    env: Option<SharedEnv>,
    coordinator: Option<Coordinator>,
    rng: SimRng,
    /// The error of the client's clock.
    skew: ClockSkew,
    /// The key index and content of a write with an unknown outcome, which the client may retry.
    pending_retry: Option<(usize, Bytes)>,
    operation_deadline: Duration,
    /// Whether the current operation must succeed, because no fault can explain a failure.
    must_succeed: bool,
}

impl Client {
    /// Creates a client at `site`, with a new session.
    pub fn new(workload: &Arc<Workload>, site: usize) -> Self {
        let session = workload.next_session();
        let cluster = &workload.cluster;
        let name = format!("client-{session}");
        let host = cluster.net.add_host(&name, site);
        let mut client = Self {
            workload: Arc::clone(workload),
            site,
            host,
            session,
            process: ProcessId::HARNESS,
            env: None,
            coordinator: None,
            skew: ClockSkew::default(),
            rng: cluster.sim.random(SimRng::fork),
            pending_retry: None,
            operation_deadline: DEFAULT_DEADLINE,
            must_succeed: false,
        };
        client.skew = draw_skew(&mut client.rng, &cluster.scenario);
        client.connect();
        client
    }

    /// Returns the identity that the client's certificate would contain.
    pub fn principal(&self) -> Principal {
        Principal::Gateway(format!("client-{}", self.session))
    }

    fn connect(&mut self) {
        let cluster = &self.workload.cluster;
        self.process = cluster
            .sim
            .start_process(format!("client-{}", self.session), self.skew);
        let env: SharedEnv = Arc::new(SimEnv::new(
            cluster.sim.clone(),
            self.process,
            BlockingLatency::new(HEALTHY_LATENCY_MICROS),
        ));
        self.env = Some(env.clone());
        let mut peer: Arc<dyn Peer> = cluster.net.peer(self.host, self.process, self.principal());
        if !cluster.scenario.is_fault_free() && self.rng.chance(LOSSY_PEER_PER_MILLE) {
            peer = Arc::new(LossyPeer {
                peer,
                cluster: Arc::downgrade(cluster),
            });
        }
        let first_machine = self.rng.index(cluster.machine_count());
        let seeds = (0..cluster.machine_count())
            .map(|machine| cluster.target((machine + first_machine) % cluster.machine_count()))
            .collect();
        let mut options = Options::new(self.principal(), seeds);
        options.site = Some(site_name(self.site));
        options.stripe_bytes = cluster.scenario.stripe_bytes;
        options.stripe_memory_bytes = 1 << 20;
        options.shard_deadline = Duration::from_secs(1);
        options.catalog_deadline = Duration::from_secs(2);
        options.operation_deadline = self.operation_deadline;
        options.keys = keys();
        self.coordinator = Some(Coordinator::new(options, env, peer, Arc::new(StubSigner)));
    }

    pub fn coordinator(&self) -> Coordinator {
        self.coordinator
            .clone()
            .expect("the constructor connects the client")
    }

    fn env(&self) -> SharedEnv {
        self.env
            .clone()
            .expect("the constructor connects the client")
    }

    /// Sets the client's wall clock `ahead_millis` ahead of the harness clock.
    pub fn set_clock(&mut self, ahead_millis: i64) {
        self.skew.wall_offset_millis = ahead_millis;
        self.workload
            .cluster
            .sim
            .set_wall_offset(self.process, ahead_millis);
    }

    /// Returns the description of this client that fault injection uses.
    fn as_active_client(&self) -> ActiveClient {
        ActiveClient {
            host: self.host,
            site: self.site,
            process: self.process,
            skew: self.skew,
        }
    }

    /// Runs one operation as a task of the client's process, so that pausing the process also
    /// pauses the operation.
    ///
    /// If the operation is still running after `crash_after`, the process crashes and loses its
    /// state. Returns this client, or its replacement after a crash.
    async fn run_operation(self, crash_after: Option<Duration>) -> Self {
        let workload = Arc::clone(&self.workload);
        let session = self.session;
        let active_client = self.as_active_client();
        let sim = workload.cluster.sim.clone();
        let (sender, receiver) = oneshot::channel();
        let mut client = self;
        let task = async move {
            client.run_random_operation().await;
            client.workload.cluster.sim.hash_rng(&client.rng);
            // The receiver either waits for the client or kills this task.
            drop(sender.send(client));
        };
        sim.spawn(active_client.process, Box::pin(task));
        let result = match crash_after {
            None => receiver.await,
            Some(after) => match select(receiver, sim.wait(after)).await {
                Either::Left((result, _)) => result,
                Either::Right(_) => Err(oneshot::Canceled),
            },
        };
        if let Ok(client) = result {
            return client;
        }
        workload.with_model(|model| model.client_crashed(session));
        workload.cluster.unregister_client(active_client.host);
        if sim.is_alive(active_client.process) {
            sim.hit(FaultKind::ClientCrash.coverage_tag());
            sim.kill(active_client.process);
        }
        let replacement = Self::new(&workload, active_client.site);
        workload
            .cluster
            .register_client(replacement.as_active_client());
        replacement
    }

    /// Runs random operations until the simulated time `until`.
    pub async fn run(mut self, until: Duration) {
        let sim = self.workload.cluster.sim.clone();
        if self.rng.chance(SHORT_DEADLINE_PER_MILLE) {
            // A short deadline produces many unknown outcomes.
            self.operation_deadline = self.rng.micros(150_000, 1_500_000);
            self.connect();
        }
        let cluster = Arc::clone(&self.workload.cluster);
        cluster.register_client(self.as_active_client());
        let crashes = cluster.scenario.has_fault(FaultKind::ClientCrash);
        while sim.now() < until {
            self.must_succeed =
                self.operation_deadline == DEFAULT_DEADLINE && self.workload.must_serve();
            if self.must_succeed {
                sim.hit("operation that must be served");
            }
            let crash_after =
                (crashes && self.rng.chance(60)).then(|| self.rng.micros(100, 400_000));
            self = self.run_operation(crash_after).await;
            let pause = self
                .rng
                .micros(100, cluster.scenario.workload.max_pause_micros);
            sim.wait(pause).await;
        }
        self.must_succeed = false;
        cluster.unregister_client(self.host);
    }

    /// Chooses the key index for the next operation.
    fn choose_key(&mut self) -> usize {
        let key_count = self.workload.cluster.scenario.keys;
        let mix = &self.workload.cluster.scenario.workload;
        let documents: Vec<usize> = (0..key_count).filter(|key| key % 5 == 4).collect();
        if self.rng.chance(mix.hot_per_mille) {
            0
        } else if self.rng.chance(mix.document_per_mille) && !documents.is_empty() {
            *self.rng.pick(&documents)
        } else {
            self.rng.index(key_count)
        }
    }

    async fn run_random_operation(&mut self) {
        let key = self.choose_key();
        let mix = self.workload.cluster.scenario.workload.clone();
        if let Some((key, content)) = self.pending_retry.take()
            && self.rng.chance(mix.retry_per_mille)
        {
            self.workload
                .cluster
                .sim
                .hit("write with unknown outcome retried");
            self.put(key, content, false).await;
            return;
        }
        if self.rng.chance(SERIES_PER_MILLE) && self.send_series().await {
            return;
        }
        match self.rng.weighted(&mix.weights) {
            0 => self.write(key).await,
            1 => self.get(key).await,
            2 => self.get_range(key).await,
            3 => self.list().await,
            _ => self.delete(key).await,
        }
    }

    /// Adds an event to the trace.
    fn trace(&self, kind: &'static str, key: usize, describe: impl FnOnce() -> String) {
        let sim = &self.workload.cluster.sim;
        sim.event(kind, &[self.session, key as u64], || {
            format!("client-{} {} {}", self.session, key_name(key), describe())
        });
    }

    /// Reports a violation if no injected fault can explain `error`.
    fn check_error(&self, operation: &str, error: &RequestError) {
        match error.class {
            Class::Bug | Class::Corrupt => {
                self.workload.report_violation(format!(
                    "{operation} failed with an internal error or corruption: {} {}",
                    error.code, error.message
                ));
            }
            Class::Reject => {
                self.workload.report_violation(format!(
                    "{operation} was permanently rejected: {} {}",
                    error.code, error.message
                ));
            }
            Class::Retry | Class::Unknown | Class::Exhausted if self.must_succeed => {
                let code = error.code;
                let text = &error.message;
                self.workload.report_violation(format!(
                    "{operation} failed although no fault was injected: {code} {text}"
                ));
            }
            Class::Retry | Class::Unknown | Class::NotFound | Class::Exhausted => {}
        }
    }

    /// Chooses the freshness of a read. Returns the freshness and whether it is linearizable.
    fn choose_freshness(&mut self) -> (Freshness, bool) {
        if self.rng.chance(400) {
            (Freshness::Linearizable, true)
        } else {
            (Freshness::AtLeast(LogIndex(0)), false)
        }
    }

    fn start_read(&self, key: usize, linearizable: bool) -> ReadRequest {
        let started_at = self.workload.with_model(Model::tick);
        ReadRequest {
            session: self.session,
            key: key_name(key),
            version: None,
            linearizable,
            started_at,
        }
    }

    async fn get(&mut self, key: usize) {
        self.read(key, None).await;
    }

    async fn get_range(&mut self, key: usize) {
        let offset = self.rng.below(600);
        let len = self.rng.range(1, 900);
        self.read(key, Some((offset, len))).await;
    }

    async fn read(&mut self, key: usize, range: Option<(u64, u64)>) {
        let workload = Arc::clone(&self.workload);
        let (freshness, linearizable) = self.choose_freshness();
        let mut query = GetQuery::whole(key_name(key));
        query.freshness = freshness;
        if let Some((offset, len)) = range {
            query.offset_bytes = offset;
            query.len_bytes = Some(len);
        }
        let mut request = self.start_read(key, linearizable);
        self.trace("call", key, || format!("get {range:?} {freshness:?}"));
        match self.coordinator().get(query).await {
            Ok(download) => {
                let record = download.committed().clone();
                self.trace("result", key, || {
                    format!("get: version {} {}", record.version, record.commit.write_id)
                });
                workload.with_model(|model| model.record_read(request, Some(&record)));
                match self.receive(download).await {
                    Ok(bytes) => {
                        workload.update_stats(|stats| stats.reads += 1);
                        if is_member(&record.commit) {
                            workload.cluster.sim.hit(match range {
                                Some(_) if record.commit.size_bytes > BLOCK_BYTES as u64 => {
                                    "packing: range of a member of several blocks read"
                                }
                                Some(_) => "packing: range of a member read",
                                None => "packing: entire member read",
                            });
                        }
                        let byte_range =
                            range.map_or(0..u64::MAX, |(offset, len)| offset..offset + len);
                        workload.with_model(|model| {
                            model.observe_bytes(key, &record, byte_range, &bytes)
                        });
                    }
                    Err(error) => self.check_error("reading", &error),
                }
            }
            Err(error) if error.class == Class::NotFound => {
                self.trace("result", key, || "get: not found".to_owned());
                // The coordinator always confirms a miss with the leader, so the result is
                // linearizable.
                request.linearizable = true;
                workload.with_model(|model| model.record_read(request, None));
                workload.update_stats(|stats| stats.misses += 1);
            }
            Err(error) if error.code == ErrorCode::InvalidRange && range.is_some() => {
                let offset = range.map_or(0, |(offset, _)| offset);
                workload.with_model(|model| model.observe_invalid_range(key, offset));
            }
            Err(error) => self.check_error("get", &error),
        }
    }

    /// Returns the content of `download`. A large download is slow, so that it can overlap with a
    /// switch-over.
    async fn receive(&self, mut download: Download) -> Result<Bytes, RequestError> {
        let range = download.range();
        if range.end - range.start <= BLOCK_BYTES as u64 {
            return download.bytes().await;
        }
        let mut content = Vec::new();
        loop {
            self.workload.cluster.sim.wait(SLOW_READ_PAUSE).await;
            match download.next().await {
                Some(piece) => content.extend_from_slice(&piece?),
                None => return Ok(content.into()),
            }
        }
    }

    async fn list(&mut self) {
        let workload = Arc::clone(&self.workload);
        let study = self.rng.index(2);
        let (freshness, linearizable) = self.choose_freshness();
        let request = self.start_read(study, linearizable);
        let mut found: Vec<CommittedVersion> = Vec::new();
        let mut page_token = Vec::new();
        loop {
            let list = List {
                tenant: key_name(0).tenant,
                scope: ListScope::Study(study_of(&key_name(study)).clone()),
                page_token,
                rows_max: 2,
                freshness,
            };
            match self.coordinator().list(list).await {
                Ok(page) => {
                    found.extend(page.versions);
                    page_token = page.next_page_token;
                }
                Err(error) => return self.check_error("list", &error),
            }
            if page_token.is_empty() {
                break;
            }
        }
        workload.update_stats(|stats| stats.lists += 1);
        for key in (0..workload.cluster.scenario.keys).filter(|key| key % 2 == study) {
            let name = key_name(key);
            let record = found.iter().find(|record| record.key() == name);
            if let Some(record) = record {
                workload.with_model(|model| model.observe(key, record));
            }
            let request = ReadRequest {
                key: name,
                ..request.clone()
            };
            workload.with_model(|model| model.record_read(request, record));
        }
    }

    /// Deletes the newest version or all versions of `key`. An operator may then purge them.
    async fn delete(&mut self, key: usize) {
        let workload = Arc::clone(&self.workload);
        let newest = workload.with_model(|model| model.highest_observed_version(key));
        let version = (self.rng.chance(500) && newest > 0).then_some(newest);
        self.delete_version(key, version).await;
        let cluster = Arc::clone(&workload.cluster);
        let packing = &cluster.scenario.packing;
        if packing.has_trash && self.rng.chance(packing.purge_per_mille) {
            let purge = GovernanceCommand::Purge(ObjectScope::containing(&key_name(key)));
            let task = async move {
                if cluster.propose_to_leader(purge.into()).await {
                    cluster.sim.hit("operator: emptied the trash of a study");
                }
            };
            workload
                .cluster
                .sim
                .spawn(ProcessId::HARNESS, Box::pin(task));
        }
    }

    pub(crate) async fn delete_version(&mut self, key: usize, version: Option<u32>) {
        let workload = Arc::clone(&self.workload);
        let name = key_name(key);
        let delete =
            workload.with_model(|model| model.begin_delete(self.session, key, &name, version));
        workload.update_stats(|stats| stats.deletes += 1);
        self.trace("call", key, || format!("delete version {version:?}"));
        match self
            .coordinator()
            .delete(name, version.map(VersionNumber))
            .await
        {
            Ok(versions) => {
                self.trace("result", key, || format!("delete: {versions:?}"));
                let versions = versions.into_iter().map(|version| version.0).collect();
                workload.with_model(|model| model.delete_acked(delete, Some(versions)));
            }
            Err(error) if error.class == Class::NotFound => {
                workload.with_model(|model| model.delete_acked(delete, None))
            }
            Err(error) if error.class == Class::Unknown => {
                self.check_error("delete", &error);
                workload.with_model(|model| model.delete_unknown(delete));
            }
            Err(error) => {
                self.check_error("delete", &error);
                workload.with_model(|model| model.delete_rejected(delete));
            }
        }
    }
}

/// Starts the scenario's clients, which run until `until`. Each returned receiver resolves when its
/// client has finished.
pub fn start_clients(workload: &Arc<Workload>, until: Duration) -> Vec<oneshot::Receiver<()>> {
    let sim = &workload.cluster.sim;
    let clients = (0..workload.cluster.scenario.clients).map(|number| {
        let client = Client::new(workload, number % workload.cluster.scenario.sites);
        let (sender, receiver) = oneshot::channel();
        sim.spawn(
            ProcessId::HARNESS,
            Box::pin(async move {
                client.run(until).await;
                drop(sender);
            }),
        );
        receiver
    });
    clients.collect()
}
