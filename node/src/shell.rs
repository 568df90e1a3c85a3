//! Puts a node together and runs it: identity, volumes, replica, coordinator, sockets.

use std::{
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use anyhow::Context;
use pacsvault_consensus::{Options, Replica, TokioRuntime};
use pacsvault_coordinator::{Coordinator, Options as CoordinatorOptions, follow_rotation};
use pacsvault_keys::{Keys, file::KEYRING, holder::follow_keys};
use pacsvault_kv::RocksKv;
use pacsvault_model::ids::{ClusterId, Incarnation, NodeId};
use pacsvault_ports::{
    BoxFuture,
    env::{SharedEnv, blocking},
    kv::Kv,
    peer::{Class, ErrorCode, FAULTS_SUFFIX, Peer, Principal, RequestError, Target},
};
use pacsvault_runtime::{TokioEnv, inject::Faults, outlive_file_limits, wall_now};
use pacsvault_search::{Answers, SearchDatabase};
use pacsvault_security::gate::Gate;
use pacsvault_service::{FORMAT_VERSION, LocalFirst, MemberIdentity, Node, Registry, ReplicaStarter};
use pacsvault_transport::{CertificateSigner, Server, ServerTls, TonicPeer, limits::CONNECTIONS_MAX};
use pacsvault_volume::Place;
use tokio::{
    net::TcpListener,
    signal::unix::{SignalKind, signal},
};

use crate::{
    config::Config,
    console::Console,
    credentials,
    descriptors::{self, Share},
    guard,
    identity::IdentityFile,
    ops::{Ops, Port},
    room::Room,
    stop_signals::StopSignals,
    telemetry,
    trust::Trust,
    volumes,
    warnings::{LOOK_EVERY, Teller},
};

/// How often the replica is asked whether it still works.
const FATAL_POLL: Duration = Duration::from_millis(500);

/// How often a node that is no member yet looks whether it has become one.
const MEMBER_POLL: Duration = Duration::from_millis(200);

/// Why a node ended in good order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    /// It was told to.
    Told,
    /// Its process must begin again, for its replica does with an empty log.
    BeginsAnew,
}

/// Opens the stores under the data directory and starts consensus on them.
struct Starter {
    config: Config,
    member: MemberIdentity,
    env: SharedEnv,
    peer: Arc<dyn Peer>,
    identity: Arc<IdentityFile>,
    data: &'static Place,
}

impl ReplicaStarter for Starter {
    fn start(&self, node: NodeId) -> BoxFuture<'static, Result<Arc<dyn Replica>, RequestError>> {
        let member = &self.member;
        let who = (member.name.clone(), member.site.clone());
        let mut options = Options::new(node, member.cluster, member.incarnation, who, member.address.clone());
        options.seeds.clone_from(&member.join);
        options.heartbeat = Duration::from_millis(self.config.pace.heartbeat_ms);
        options.election_min = Duration::from_millis(self.config.pace.election_min_ms);
        options.election_max = Duration::from_millis(self.config.pace.election_max_ms);
        options.voter_grace = self.config.healing.voter_grace;
        options.preferred_site = self.config.healing.preferred_leader_site.clone();
        let (env, peer, data) = (self.env.clone(), self.peer.clone(), self.data);
        let identity = self.identity.clone();
        Box::pin(async move {
            let stopping = || RequestError::new(Class::Retry, ErrorCode::ShuttingDown, "the node is shutting down");
            let opened = blocking(env.as_ref(), move || open_stores_at(data, &identity)).await;
            let stores = opened.ok_or_else(stopping)??;
            let replica =
                pacsvault_consensus::start::<TokioRuntime>(options, env, peer, stores.log, stores.state).await;
            let replica = replica
                .map_err(|error| RequestError::new(Class::Reject, ErrorCode::MetadataOpenFailed, chain(&error)))?;
            Ok(Arc::new(replica) as Arc<dyn Replica>)
        })
    }
}

/// The two stores of a replica.
pub(crate) struct Stores {
    pub(crate) log: Arc<dyn Kv>,
    pub(crate) state: Arc<dyn Kv>,
}

/// Opens the stores in the data directory as it was found, whatever its path shows later: RocksDB makes its files by name, and in
/// another place they would be forgotten votes and entries. So `data` must outlive the stores.
pub(crate) fn open_stores_at(data: &'static Place, identity: &IdentityFile) -> Result<Stores, RequestError> {
    let lasting = data.lasting_path();
    open_stores(&lasting, identity).map_err(|fault| {
        let message = fault.message.replace(&*lasting.to_string_lossy(), &data.path().to_string_lossy());
        RequestError { message, ..fault }
    })
}

/// Opens the stores in `dir`; makes them only for an identity that never relied on stores. Without its votes and its log a
/// replica could vote twice in one term and deny what it acknowledged, so under its old id it must not start without them.
fn open_stores(dir: &std::path::Path, identity: &IdentityFile) -> Result<Stores, RequestError> {
    let made = identity.has_stores();
    let open = |name: &str, options| {
        let path: PathBuf = dir.join(name);
        let opened = if made { RocksKv::reopen(&path, options) } else { RocksKv::open(&path, options) };
        let store = opened.map_err(|error| {
            let advice = "mount or restore it and start the node again; if the log or the catalog is permanently \
                          lost, remove the node from the cluster and join it as a new node with an empty data \
                          directory";
            let advice = if made { format!("; {advice}") } else { String::new() };
            RequestError::new(
                Class::Reject,
                ErrorCode::MetadataOpenFailed,
                format!("cannot open {}: {error}{advice}", path.display()),
            )
        })?;
        Ok::<Arc<dyn Kv>, RequestError>(Arc::new(store))
    };
    let stores = Stores {
        log: open("log", pacsvault_kv::Options::log())?,
        state: open("state", pacsvault_kv::Options::state())?,
    };
    if !made {
        // Both are durably there and nothing was ever asked of them: a crash before this is known makes no difference.
        identity.remember_stores()?;
    }
    Ok(stores)
}

fn chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(error) = source {
        text = format!("{text}: {error}");
        source = error.source();
    }
    text
}

/// The keys that this node has for clients; none where it was given none.
///
/// # Errors
/// The file is no keyring of this cluster. That its guard is away is no reason not to start: nodes need no keys to keep what they have.
pub fn keys(config: &Config, cluster: ClusterId) -> anyhow::Result<Arc<Keys>> {
    let keys = match &config.keyring {
        Some(path) => Keys::load(path, cluster, wall_now()),
        None => Keys::expect(&config.tls.ca.with_file_name(KEYRING), cluster, wall_now()),
    };
    keys.context("cannot load the keyring")
}

/// Refuses a source that is no address of this machine: no other node would ever be reached from it.
pub fn check_network(config: &Config) -> anyhow::Result<()> {
    config
        .source
        .map_or(Ok(()), pacsvault_transport::check_source)
        .map_err(|why| anyhow::anyhow!("network.source: {why}"))
}

/// Runs a node until it is told to stop or cannot go on.
pub async fn run(config: Config) -> anyhow::Result<End> {
    outlive_file_limits();
    // From now on: until somebody listens to it, this signal ends a process.
    let hangups = signal(SignalKind::hangup()).context("cannot listen for SIGHUP")?;
    let mut stop_signals = StopSignals::listen().context("cannot listen for SIGTERM and SIGINT")?;
    let metrics = telemetry::install(&config)?;
    let faults = Faults::from_environment()?;
    let env: SharedEnv = TokioEnv::current();
    let env = faults.iter().fold(env, |env, faults| faults.env(env));
    if faults.is_some() {
        metrics::gauge!("pacsvault_fault_injection_enabled").set(1.0);
    }
    let descriptors = descriptors::raise();
    let credentials = credentials::load(&config)?;
    check_network(&config)?;
    let gate = Gate::new(config.console_token.clone())?;
    let cluster = credentials.cluster();
    volumes::check(&config, cluster)?;
    let keys = keys(&config, cluster)?;
    let fresh = u128::from(env.random()) << 64 | u128::from(env.random());
    let identity =
        Arc::new(IdentityFile::open(&config.data_dir, &config.name, cluster, Incarnation(fresh.to_be_bytes()))?);
    // For as long as the process lives: the stores name their files through it.
    let data: &'static Place = Box::leak(Box::new(Place::open(&config.data_dir)?));
    let member = MemberIdentity {
        cluster,
        name: config.name.clone(),
        site: config.site.clone(),
        address: config.advertise.clone(),
        roles: config.roles,
        incarnation: identity.incarnation()?,
        join: config.join.iter().filter(|seed| seed.address != config.advertise).cloned().collect(),
        binary_version: format!("{}{}", env!("CARGO_PKG_VERSION"), faults.as_ref().map_or("", |_| FAULTS_SUFFIX)),
        format_version: FORMAT_VERSION,
    };
    // The port first: two nodes with one configuration must not both open the stores.
    let listener =
        TcpListener::bind(config.listen).await.with_context(|| format!("cannot listen on {}", config.listen))?;
    let port = Port::starting(metrics.clone());
    if let Some(listen) = config.ops_listen {
        let port = port.clone();
        tokio::spawn(async move {
            if let Err(error) = port.serve(listen).await {
                tracing::error!(%error, "operations endpoint is unavailable");
            }
        });
    }
    let (opening, owner, volumes_env, injected) = (config.clone(), identity.clone(), env.clone(), faults.clone());
    let open = move || volumes::open_all(&opening, cluster, &owner, &volumes_env, injected.as_ref());
    let opened = tokio::select! {
        opened = blocking(env.as_ref(), open) => opened.context("the node shut down while opening its volumes")??,
        // Without a handler the first process of a container would ignore the signal for as long as this takes.
        () = stop_signals.received() => return Ok(End::Told),
    };

    let remote = Arc::new(TonicPeer::dialling_from(config.source, credentials.clone()));
    let peer = LocalFirst::new(config.name.clone(), env.clone(), remote.clone());
    let starter = Arc::new(Starter {
        config: config.clone(),
        member: member.clone(),
        env: env.clone(),
        peer: peer.clone(),
        identity: identity.clone(),
        data,
    });
    let registry: Arc<dyn Registry> = identity;
    let share = Share::of(descriptors, opened.volumes.values().map(|own| own.capacity_bytes), CONNECTIONS_MAX);
    let pace = config.healing.clone();
    let node = Node::new(member.clone(), env.clone(), peer.clone(), registry, starter, opened.volumes, pace);
    node.compress_with(keys.clone());
    node.watch(Arc::new(move || share.warning(CONNECTIONS_MAX).into_iter().collect()));
    let absent = opened.absent;
    node.watch(Arc::new(move || absent.clone()));
    for (volume, reason) in &opened.failed {
        node.volumes().distrust(*volume, reason);
    }
    let signer = Arc::new(CertificateSigner::new(&credentials)?);
    let front = guard::start(&node, &config.name, (env.clone(), peer.clone()), keys.clone(), signer.clone());
    peer.attach(&front);

    let own = Target { address: member.address.clone(), name: Some(member.name.clone()) };
    let mut options = CoordinatorOptions::new(Principal::Node(member.name.clone()), vec![own.clone()]);
    options.site = Some(member.site.clone());
    // Whoever comes through this node can turn to another one.
    options.memory_patience = Duration::from_secs(10);
    options.keys = keys.clone();
    env.spawn(Box::pin(follow_keys(Arc::downgrade(&keys), cluster, env.clone())));
    if let Some(dir) = &config.search_dir {
        let search = SearchDatabase::new(env.clone(), keys.clone(), dir.clone());
        node.search_with(Arc::new(Answers(search.clone())));
        tokio::spawn(follow_catalog(search, node.clone()));
    }
    node.watch(Arc::new(move || keys.warnings()));
    let coordinator = Coordinator::new(options, env.clone(), peer.clone(), signer.clone());
    env.spawn(Box::pin(follow_rotation(coordinator.clone())));
    let console = Console::new(gate, node.clone(), own, peer, coordinator.clone(), cluster);
    let tls = ServerTls::new(&credentials)?;
    let trust = Trust::new(credentials, tls.clone(), remote, signer);
    tokio::spawn(trust.clone().follow_files(hangups, config.clone()));
    let room = Arc::new(Room { data_dir: config.data_dir.clone() });
    let (ends, full) = (trust.clone(), room.clone());
    node.watch(Arc::new(move || [ends.warnings(), full.warnings()].concat()));
    let server = Server::new(tls, front, Some(coordinator))?.at_most(share.connections);
    let (connections, warnings) = (server.counters(), Arc::new(Teller::default()));
    let stopping = Arc::new(AtomicBool::new(false));
    let ops = Ops { node, metrics, connections, warnings, trust, room, console, stopping };
    port.started(ops.clone());
    serve(&config, data, server, listener, ops, stop_signals).await
}

/// Lets the search database follow the replica, as soon as the node is a member.
async fn follow_catalog(search: Arc<SearchDatabase>, node: Arc<Node>) {
    loop {
        if let Some(replica) = node.replica() {
            return search.follow(replica).await;
        }
        tokio::time::sleep(MEMBER_POLL).await;
    }
}

async fn serve(
    config: &Config,
    data: &'static Place,
    server: Server,
    listener: TcpListener,
    ops: Ops,
    mut stop_signals: StopSignals,
) -> anyhow::Result<End> {
    let node = ops.node.clone();
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let metrics = ops.metrics.clone();
    let serving = tokio::spawn(server.serve(listener, async {
        // Dropping the sender stops too.
        let _ = stopped.await;
    }));
    let (watched, warnings) = (node.clone(), ops.warnings.clone());
    tokio::spawn(async move {
        loop {
            warnings.tell(&watched.warnings());
            tokio::time::sleep(LOOK_EVERY).await;
        }
    });
    tokio::spawn(async move {
        loop {
            tokio::time::sleep(telemetry::UPKEEP_EVERY).await;
            metrics.run_upkeep();
        }
    });
    tokio::spawn(node.clone().run_sweeper(Duration::from_secs(config.sweep_every_s)));
    let membership = tokio::spawn(node.clone().run());
    tracing::info!(name = %config.name, site = %config.site, listen = %config.listen, "node started");
    let watched = node.clone();
    let fatal = move || {
        let displaced = || {
            let there = data.displaced()?;
            Some(format!(
                "data_dir was unmounted or replaced while the node was running ({there}); mount its disk and start \
                 the node again"
            ))
        };
        watched.replica().and_then(|replica| replica.status().fatal).or_else(displaced)
    };
    let reason = tokio::select! {
        () = stop_signals.received() => None,
        why = stopped_for_good(fatal, membership) => Some(why),
    };
    ops.stopping.store(true, Ordering::Relaxed);
    if let Some(replica) = node.replica().filter(|_| reason.is_none())
        && let Err(fault) = replica.hand_over().await
    {
        tracing::warn!(code = %fault.code, error = %fault, "cannot transfer leadership before shutdown");
    }
    // A receiver that is gone has stopped already.
    let _ = stop.send(());
    let drained = tokio::time::timeout(Duration::from_secs(10), serving).await;
    if drained.is_err() {
        tracing::warn!("canceling requests that did not finish within 10 s of shutdown");
    }
    let mut anew = false;
    if let Some(replica) = node.replica() {
        anew = replica.status().reset_pending;
        replica.stop().await;
    }
    match reason {
        None => Ok(End::Told),
        Some(_) if anew => Ok(End::BeginsAnew),
        Some(why) => Err(why),
    }
}

/// Resolves when the node cannot go on: it was refused, or its replica stopped. The replica is watched from the start,
/// for it may die while membership still waits for an answer that only a living replica could give.
async fn stopped_for_good(
    fatal: impl Fn() -> Option<String>,
    membership: tokio::task::JoinHandle<Result<(), RequestError>>,
) -> anyhow::Error {
    let refused = async {
        match membership.await {
            Ok(Ok(())) => std::future::pending().await,
            Ok(Err(fault)) => anyhow::Error::new(fault),
            Err(error) => anyhow::Error::new(error),
        }
    };
    let died = async {
        loop {
            tokio::time::sleep(FATAL_POLL).await;
            if let Some(why) = fatal() {
                return anyhow::anyhow!("the replica stopped and the node must be restarted: {why}");
            }
        }
    };
    tokio::select! {
        why = refused => why,
        why = died => why,
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use pacsvault_ports::kv::{Batch, Durability};

    use super::*;

    #[test]
    fn a_node_does_not_start_with_a_source_of_another_machine() {
        let config = |source: &str| {
            let text = format!(
                "name = \"a1\"\nsite = \"a\"\ndata_dir = \"d\"\nlisten = \"127.0.0.1:7400\"\n[network]\nsource = \
                 \"{source}\"\n[tls]\nca = \"c\"\ncert = \"c\"\nkey = \"k\"\n[[volumes]]\npath = \"v\"\n"
            );
            Config::parse(&text, std::path::Path::new("/etc/node.toml")).expect("valid")
        };
        check_network(&config("127.20.1.1")).expect("all of 127.0.0.0/8 is this machine");
        // Reserved for documentation: nobody's.
        let why = check_network(&config("203.0.113.9")).expect_err("refused").to_string();
        assert!(
            why.contains("network.source") && why.contains("203.0.113.9 is not an address of this machine"),
            "{why}"
        );
    }

    fn identity(dir: &std::path::Path) -> IdentityFile {
        let name = "a1".parse().expect("a name");
        IdentityFile::open(dir, &name, ClusterId([7; 16]), Incarnation([1; 16])).expect("an identity")
    }

    #[test]
    fn a_node_that_lost_a_store_does_not_start_under_its_old_id() {
        for lost in ["log", "state"] {
            let dir = tempfile::tempdir().expect("a directory");
            drop(open_stores(dir.path(), &identity(dir.path())).expect("made"));
            drop(open_stores(dir.path(), &identity(dir.path())).expect("opened again"));
            fs::remove_dir_all(dir.path().join(lost)).expect("removed");
            let gone = open_stores(dir.path(), &identity(dir.path())).err().expect("refused");
            assert_eq!((gone.class, gone.code), (Class::Reject, ErrorCode::MetadataOpenFailed));
            assert!(gone.message.contains("join it as a new node"), "{gone}");
            assert!(!dir.path().join(lost).exists(), "nothing was made where {lost} was");
            // An empty mount point is no store either.
            fs::create_dir(dir.path().join(lost)).expect("made");
            assert!(open_stores(dir.path(), &identity(dir.path())).is_err(), "{lost}");
            assert_eq!(fs::read_dir(dir.path().join(lost)).expect("readable").count(), 0);
        }
    }

    #[test]
    fn stores_of_a_start_that_was_cut_short_are_used() {
        let dir = tempfile::tempdir().expect("a directory");
        // The log was made, then the power went: nobody had voted on it.
        drop(RocksKv::open(&dir.path().join("log"), pacsvault_kv::Options::log()).expect("made"));
        fs::write(
            dir.path().join("identity.toml"),
            format!(
                "format = 1\nname = \"a1\"\ncluster = \"{}\"\nincarnation = \"{}\"\nnode = 4\n",
                ClusterId([7; 16]),
                Incarnation([1; 16])
            ),
        )
        .expect("written");
        let stores = open_stores(dir.path(), &identity(dir.path())).expect("opened");
        let mut batch = Batch::default();
        batch.put(b"vote".to_vec(), b"kept".to_vec());
        stores.log.write(batch, Durability::Synced).expect("written");
        drop(stores);
        let stores = open_stores(dir.path(), &identity(dir.path())).expect("opened");
        assert_eq!(stores.log.get(b"vote").expect("read"), Some(b"kept".to_vec()));
    }

    #[tokio::test]
    async fn a_replica_that_dies_while_the_node_introduces_itself_ends_the_process() {
        let membership = tokio::spawn(std::future::pending());
        let died = stopped_for_good(|| Some("its disk failed".to_owned()), membership);
        let why = tokio::time::timeout(Duration::from_secs(60), died).await.expect("it ends");
        assert!(why.to_string().contains("its disk failed"), "{why}");
    }
}
