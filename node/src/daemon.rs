//! Assembles a node from its identity, volumes, replica, coordinator and servers, and runs it until
//! it is stopped or fails.

use std::{
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use anyhow::Context;
use pacsvault_consensus::{Options, Quarantine, Replica, history::History};
use pacsvault_coordinator::{
    Coordinator, Options as CoordinatorOptions, rewrap_after_key_rotations,
};
use pacsvault_keys::{Keys, cache::reload_keys_periodically, file::KEYRING_FILE};
use pacsvault_kv::{RocksDirectory, RocksKv};
use pacsvault_model::ids::{ClusterId, Incarnation, NodeId};
use pacsvault_ports::{
    BoxFuture,
    env::{SharedEnv, blocking},
    kv::Kv,
    peer::{Class, ErrorCode, Peer, Principal, RequestError, Target},
    task,
};
use pacsvault_runtime::{TokioEnv, ignore_file_size_signal, wall_now};
use pacsvault_search::{SearchDatabase, SearchService};
use pacsvault_service::{LoopbackPeer, MemberIdentity, Node, Registry, ReplicaStarter};
use pacsvault_transport::{
    CertificateSigner, Server, ServerTls, TonicPeer, limits::CONNECTIONS_MAX,
    link::format_error_chain, members::KnownMembers, prefetch_addresses,
};
use pacsvault_volume::OpenDirectory;
use pacsvault_web::{Application, Backend, Host};
use tokio::{
    net::TcpListener,
    signal::unix::{SignalKind, signal},
};

use crate::{
    certificates::CertificateManager,
    config::Config,
    credentials,
    descriptors::{self, DescriptorBudget},
    disk_space::DiskSpaceMonitor,
    guard,
    identity::IdentityFile,
    issuer::NodeIssuer,
    object_store::IfUnused,
    ops::{OpsServer, OpsState},
    optional,
    quarantine::QuarantineDirectory,
    stop_signals::StopSignals,
    study_editor::NodeStudyEditor,
    telemetry,
    volume_watcher::VolumeWatcher,
    volumes,
    warnings::{WARNING_POLL_INTERVAL, WarningReporter},
};

/// How often to check whether the replica has failed.
const FATAL_ERROR_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How often a node that is not yet a member checks whether it has joined a cluster.
const MEMBERSHIP_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// How often the layout is checked for host names that have not been resolved yet.
const ADDRESS_PREFETCH_INTERVAL: Duration = Duration::from_secs(2);

/// The reason for a graceful exit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExitReason {
    /// The node received a stop signal.
    StopRequested,
    /// The replica was rolled back or is corrupt. The process must restart so that the node can
    /// rejoin with an empty log.
    RestartRequired,
}

/// Opens the stores in the data directory and starts the Raft replica on them.
struct LocalReplicaStarter {
    keys: Arc<Keys>,
    member: MemberIdentity,
    env: SharedEnv,
    peer: Arc<dyn Peer>,
    identity: Arc<IdentityFile>,
    data_dir: &'static OpenDirectory,
    history: Option<Arc<History>>,
    quarantine: Arc<QuarantineDirectory>,
}

impl ReplicaStarter for LocalReplicaStarter {
    fn start(&self, node: NodeId) -> BoxFuture<'static, Result<Arc<dyn Replica>, RequestError>> {
        let member = &self.member;
        let mut options = Options::new(
            node,
            member.cluster,
            member.incarnation,
            member.name.clone(),
            member.site.clone(),
            member.address.clone(),
        );
        options.seeds.clone_from(&member.join);
        options.quarantine = Some(self.quarantine.clone());
        options.history.clone_from(&self.history);
        let env = self.env.clone();
        let peer = self.peer.clone();
        let data_dir = self.data_dir;
        let identity = self.identity.clone();
        let start = async move {
            let opened = blocking(env.as_ref(), move || open_stores_at(data_dir, &identity)).await;
            let stores = opened.ok_or_else(RequestError::shutting_down)??;
            let replica =
                pacsvault_consensus::start(options, env, peer, stores.log, stores.state).await;
            replica.map_err(|error| {
                let code = if matches!(error, pacsvault_consensus::Error::StoreCorrupt(_)) {
                    ErrorCode::CatalogCorrupt
                } else {
                    ErrorCode::CatalogReadFailed
                };
                RequestError::new(Class::Reject, code, format_error_chain(&error))
            })
        };
        let env = self.env.clone();
        let quarantine = self.quarantine.clone();
        let keys = self.keys.clone();
        Box::pin(async move {
            match start.await {
                Err(error) if error.code == ErrorCode::CatalogCorrupt => {
                    Err(replace_unusable_replica(&env, quarantine, error).await)
                }
                // The first request must not use a forged keyring. Governance repeats this check
                // periodically, and reports an unreadable catalog.
                result => result.inspect(|replica| {
                    if let Ok(Some(key)) =
                        pacsvault_catalog::root_key::pinned(replica.view().as_ref())
                    {
                        keys.pin(key, env.wall());
                    }
                    keys.activate(replica.layout().map_or(0, |layout| layout.key_generation));
                }),
            }
        })
    }
}

/// Requests the replacement of a replica that cannot start because it is corrupt. Returns the error
/// that ends this run of the process.
async fn replace_unusable_replica(
    env: &SharedEnv,
    quarantine: Arc<QuarantineDirectory>,
    mut error: RequestError,
) -> RequestError {
    let request = move || {
        quarantine.check_admission()?;
        quarantine.request_replacement()
    };
    if let Some(Err(obstacle)) = blocking(env.as_ref(), request).await {
        error.message = format!(
            "{}; cannot replace the catalog replica automatically: {obstacle}; see \
             docs/runbooks/catalog-corruption.md",
            error.message
        );
    }
    error
}

/// The Raft log and the state machine store (the catalog) of a replica.
pub(crate) struct Stores {
    pub(crate) log: Arc<dyn Kv>,
    pub(crate) state: Arc<dyn Kv>,
}

/// Opens the stores through the directory handle `data_dir`, so that they stay in the same
/// directory even if its path is later unmounted or replaced.
///
/// RocksDB creates files by path. Files created in a different directory would be missing after a
/// restart, so the replica would lose votes and log entries. The path that RocksDB receives is
/// valid only while the handle is open, so `data_dir` must outlive the stores.
fn open_stores_at(
    data_dir: &'static OpenDirectory,
    identity: &IdentityFile,
) -> Result<Stores, RequestError> {
    let stable_path = data_dir.stable_path();
    open_stores(&stable_path, identity).map_err(|error| {
        let message = error.message.replace(
            &*stable_path.to_string_lossy(),
            &data_dir.path().to_string_lossy(),
        );
        RequestError { message, ..error }
    })
}

/// Opens the stores for a recovery command. The directory stays open until the process exits.
pub(crate) fn open_stores_offline(dir: &Path, identity: &IdentityFile) -> anyhow::Result<Stores> {
    let data_dir = Box::leak(Box::new(OpenDirectory::open(dir)?));
    Ok(open_stores_at(data_dir, identity)?)
}

/// Opens the stores in `dir`. A missing store is created, unless `identity` records that the stores
/// were already created.
///
/// A replica that lost its vote and its log could vote twice in one term or lose entries that it
/// acknowledged, so it must not start under its old ID.
fn open_stores(dir: &Path, identity: &IdentityFile) -> Result<Stores, RequestError> {
    let already_created = identity.has_stores();
    let open = |name: &str, options| {
        let path: PathBuf = dir.join(name);
        let opened = if already_created {
            RocksKv::reopen(&path, options)
        } else {
            RocksKv::open(&path, options)
        };
        let store = opened.map_err(|error| {
            if error.is_corruption {
                let message = format!("{} is corrupt: {error}", path.display());
                return RequestError::new(Class::Reject, ErrorCode::CatalogCorrupt, message);
            }
            let advice = "mount or restore it and start the node again; if the log or the catalog \
                          is permanently lost, run `pacsvault-node --reset-replica`, which keeps \
                          the node's volumes";
            let advice = if already_created {
                format!("; {advice}")
            } else {
                String::new()
            };
            RequestError::new(
                Class::Reject,
                ErrorCode::CatalogReadFailed,
                format!("cannot open {}: {error}{advice}", path.display()),
            )
        })?;
        Ok::<Arc<dyn Kv>, RequestError>(Arc::new(store))
    };
    let stores = Stores {
        log: open("log", pacsvault_kv::Options::log())?,
        state: open("state", pacsvault_kv::Options::state())?,
    };
    if !already_created {
        // Both stores are durable and still unused. If a crash occurs before this is recorded, the
        // next start simply opens them again.
        identity.record_stores_created()?;
    }
    Ok(stores)
}

/// Opens the catalog history in `data_dir`, or removes it if the node has no recovery window.
pub(crate) fn open_history(
    config: &Config,
    data_dir: &Path,
    env: &SharedEnv,
) -> anyhow::Result<Option<Arc<History>>> {
    let path = data_dir.join("history");
    let open = || {
        if config.recovery_window.is_zero() {
            if path.exists() {
                std::fs::remove_dir_all(&path)?;
            }
            return anyhow::Ok(None);
        }
        let directory = Arc::new(RocksDirectory::new(path.clone())?);
        Ok(Some(History::open(
            directory,
            env.clone(),
            config.recovery_window,
        )?))
    };
    open().context("cannot open the `history` directory of data_dir")
}

/// Loads the keyring that this node uses to encrypt and decrypt data for clients. The result is
/// empty if the node has no keyring or is a witness.
///
/// An unreachable key provider does not prevent startup, because a node needs no keys to store and
/// repair shards.
///
/// # Errors
///
/// Fails if the file is not a valid and complete keyring of this cluster.
pub fn load_keys(config: &Config, cluster: ClusterId) -> anyhow::Result<Arc<Keys>> {
    let keys = match &config.keyring {
        _ if !config.roles.stores_shards() => Ok(Keys::none()),
        Some(path) => Keys::load_complete(path, cluster, wall_now()),
        None => Keys::load_optional(
            &config.tls.ca.with_file_name(KEYRING_FILE),
            cluster,
            wall_now(),
        ),
    };
    keys.context("cannot load the keyring")
}

/// Fails if `network.source` is not an address of this machine, because every outgoing connection
/// would fail.
pub fn check_network(config: &Config) -> anyhow::Result<()> {
    config
        .source_address
        .map_or(Ok(()), pacsvault_transport::check_source)
        .map_err(|reason| anyhow::anyhow!("network.source: {reason}"))
}

/// Runs a node until it receives a stop signal, must restart, or fails.
pub async fn run(config: Config, config_path: PathBuf) -> anyhow::Result<ExitReason> {
    ignore_file_size_signal();
    // Install the handler early, because the default action of SIGHUP terminates the process.
    let hangups = signal(SignalKind::hangup()).context("cannot listen for SIGHUP")?;
    let mut stop_signals = StopSignals::listen().context("cannot listen for SIGTERM and SIGINT")?;
    let metrics = telemetry::install(&config)?;
    let env: SharedEnv = TokioEnv::current();
    let descriptor_limit = descriptors::raise_limit();
    let renewal = credentials::renewal(&config);
    let seeds = config.seeds();
    tokio::select! {
        result = renewal.ensure_current(&seeds) => result.context("cannot obtain a valid certificate")?,
        () = stop_signals.received() => return Ok(ExitReason::StopRequested),
    }
    let credentials = credentials::load(&config)?;
    check_network(&config)?;
    let cluster = credentials.cluster();
    volumes::check(&config, cluster)?;
    let keys = load_keys(&config, cluster)?;
    let random_incarnation = u128::from(env.random()) << 64 | u128::from(env.random());
    let identity = Arc::new(IdentityFile::open(
        &config.data_dir,
        &config.name,
        cluster,
        Incarnation(random_incarnation.to_be_bytes()),
    )?);
    // The handle is leaked because the stores access their files through it until the process
    // exits.
    let data_dir: &'static OpenDirectory =
        Box::leak(Box::new(OpenDirectory::open(&config.data_dir)?));
    let quarantine = QuarantineDirectory::open(data_dir.stable_path()).context(
        "cannot set the catalog replica aside in the `quarantine` directory of data_dir",
    )?;
    let quarantine = Arc::new(quarantine);
    let member = MemberIdentity {
        cluster,
        name: config.name.clone(),
        site: config.site.clone(),
        address: config.advertise.clone(),
        roles: config.roles,
        incarnation: identity.incarnation()?,
        join: Vec::from_iter(seeds.iter().map(|address| Target {
            address: address.clone(),
            name: None,
        })),
        binary_version: env!("CARGO_PKG_VERSION").to_owned(),
    };
    // Bind the port first, so that two processes with the same configuration cannot both open the
    // stores.
    let listener = TcpListener::bind(config.listen)
        .await
        .with_context(|| format!("cannot listen on {}", config.listen))?;
    let ops_server = OpsServer::starting(metrics.clone());
    let ops_task = config.ops_listen.map(|listen| {
        tokio::spawn(task::background(
            "operations endpoint",
            ops_server.clone().serve(listen),
        ))
    });
    let volumes_config = config.clone();
    let volumes_identity = identity.clone();
    let volumes_env = env.clone();
    let open_volumes =
        move || volumes::open_all(&volumes_config, cluster, &volumes_identity, &volumes_env);
    let open_all_volumes = async {
        let mut opened = blocking(env.as_ref(), open_volumes)
            .await
            .context("the node shut down while opening its volumes")??;
        if let Some(object_store) = &config.object_store {
            let local =
                crate::object_store::open(object_store, &keys, &identity, &env, IfUnused::Create)
                    .await?;
            opened.volumes.insert(local.volume.id(), local);
        }
        anyhow::Ok(opened)
    };
    let opened = tokio::select! {
        opened = open_all_volumes => opened?,
        // Opening can take minutes, so respond to stop signals meanwhile. Without a handler, PID 1
        // of a container would ignore them.
        () = stop_signals.received() => return Ok(ExitReason::StopRequested),
    };

    let remote = Arc::new(TonicPeer::with_source(
        config.source_address,
        credentials.clone(),
    ));
    let peer = LoopbackPeer::new(config.name.clone(), env.clone(), remote.clone());
    let starter = Arc::new(LocalReplicaStarter {
        keys: keys.clone(),
        member: member.clone(),
        env: env.clone(),
        peer: peer.clone(),
        identity: identity.clone(),
        data_dir,
        quarantine: quarantine.clone(),
        history: open_history(&config, &data_dir.stable_path(), &env)?,
    });
    let registry: Arc<dyn Registry> = identity.clone();
    let descriptor_budget = DescriptorBudget::new(
        descriptor_limit,
        opened
            .volumes
            .values()
            .filter(|local| local.volume.as_disk().is_some())
            .map(|local| local.capacity_bytes),
        CONNECTIONS_MAX,
    );
    let node = Node::new(
        member.clone(),
        env.clone(),
        peer.clone(),
        registry,
        starter,
        opened.volumes,
    );
    tokio::spawn(task::service(
        "member addresses",
        track_member_addresses(node.clone(), config.known_members(), env.clone()),
    ));
    optional::store(&node, crate::site_cache::start(&node, &config));
    if let Some(task) = ops_task {
        let node = node.clone();
        tokio::spawn(async move {
            if let Ok(Err(error)) = task.await {
                optional::report_failure(&node, &error);
            }
        });
    }
    let authenticator = crate::console::authenticator(&config).or_else(|error| {
        optional::report_failure(&node, &error.into());
        let mut without_token = config.clone();
        without_token.console_access.token_file = None;
        crate::console::authenticator(&without_token)
    })?;
    if config.packing_enabled {
        node.set_packing_keys(keys.clone());
    }
    node.add_warning_source(Arc::new(move || {
        descriptor_budget
            .warning(CONNECTIONS_MAX)
            .into_iter()
            .collect()
    }));
    for (path, volume) in &opened.paths {
        node.volumes().set_path(*volume, path.display().to_string());
    }
    let watcher = VolumeWatcher {
        node: node.clone(),
        config_path,
        cluster,
        identity,
        env: env.clone(),
        open: opened.paths,
    };
    watcher
        .start(opened.absent)
        .context("cannot start the thread that opens new volumes")?;
    let signer = Arc::new(CertificateSigner::new(&credentials)?);
    let guard = guard::start(
        &node,
        &config,
        env.clone(),
        peer.clone(),
        keys.clone(),
        signer.clone(),
        crate::weak_settings::find(&config),
    );
    let service: Arc<dyn pacsvault_ports::peer::Service> = guard.clone();
    peer.attach(&service);

    let local_target = Target {
        address: member.address.clone(),
        name: Some(member.name.clone()),
    };
    let mut options = CoordinatorOptions::new(
        Principal::Node(member.name.clone()),
        vec![local_target.clone()],
    );
    options.is_in_node = true;
    options.site = Some(member.site.clone());
    // Limit the wait for buffer memory. If this node has none available, its client can retry on
    // another node.
    options.memory_timeout = Duration::from_secs(10);
    options.keys = keys.clone();
    env.spawn(task::background(
        "key reloading",
        reload_keys_periodically(Arc::downgrade(&keys), cluster, env.clone()),
    ));
    if let Some(dir) = &config.search_dir {
        let search = SearchDatabase::new(env.clone(), keys.clone(), dir.clone());
        node.set_search(Arc::new(SearchService(search.clone())));
        let monitor = search.monitor.clone();
        let name = config.name.clone();
        node.add_warning_source(Arc::new(move || {
            monitor.warning(&name).into_iter().collect()
        }));
        tokio::spawn(task::service(
            "search indexing",
            follow_catalog(search, node.clone()),
        ));
    }
    let watched_keys = keys.clone();
    node.add_warning_source(Arc::new(move || watched_keys.warnings()));
    let coordinator = Coordinator::new(options, env.clone(), peer.clone(), signer.clone());
    node.health().set_coordinator(coordinator.clone());
    env.spawn(task::service("health", node.health().run(config.probes)));
    let rewrapping_node = node.clone();
    let is_leader = move || {
        let status = rewrapping_node.replica().map(|replica| replica.status());
        status.is_some_and(|status| status.leader == Some(status.node))
    };
    env.spawn(task::service(
        "key rotation",
        rewrap_after_key_rotations(coordinator.clone(), is_leader),
    ));
    let console = crate::console::routes(Arc::new(Application {
        authenticator,
        backend: Arc::new(Backend {
            host: Host::Node(local_target),
            name: config.name.to_string(),
            cluster,
            peer,
            coordinator: coordinator.clone(),
        }),
    }));
    let tls = ServerTls::new(&credentials)?;
    let certificates = CertificateManager::new(credentials, tls.clone(), remote, signer);
    certificates.publish_key(&node);
    tokio::spawn(task::service(
        "certificate reloading",
        certificates
            .clone()
            .watch_files(hangups, config.clone(), node.clone()),
    ));
    let disk_space = Arc::new(DiskSpaceMonitor {
        data_dir: config.data_dir.clone(),
    });
    let watched_certificates = certificates.clone();
    let watched_disk_space = disk_space.clone();
    node.add_warning_source(Arc::new(move || {
        [
            watched_certificates.warnings(),
            watched_disk_space.warnings(),
        ]
        .concat()
    }));
    let issuer = Arc::new(NodeIssuer {
        node: node.clone(),
        files: renewal.clone(),
        certificates: certificates.clone(),
        keys,
    });
    let renewing_issuer = issuer.clone();
    tokio::spawn(task::service(
        "certificate renewal",
        renewal.run(move || Some(renewing_issuer.process())),
    ));
    let configured_node = node.clone();
    let cluster_config = move || {
        configured_node
            .replica()
            .map(|replica| replica.config())
            .unwrap_or_default()
    };
    let governance = guard.0.clone();
    let public_api = pacsvault_node_api::routes(
        coordinator.clone(),
        env.clone(),
        Box::new(cluster_config),
        Box::new(move || governance.is_isolated()),
    );
    let editor = NodeStudyEditor {
        name: config.name.clone(),
        coordinator: coordinator.clone(),
        env: env.clone(),
    };
    env.spawn(task::service(
        "jobs",
        guard.0.clone().run_jobs(Some(Arc::new(editor))),
    ));
    let server = Server::with_routes(tls, service, Some(coordinator.clone()), public_api)?
        .with_issuer(issuer)
        .with_connection_limit(descriptor_budget.connections);
    let connections = server.counters();
    let warnings = Arc::new(WarningReporter::default());
    let stopping = Arc::new(AtomicBool::new(false));
    let ops = OpsState {
        node,
        metrics,
        health_metrics: Arc::new(telemetry::health::HealthExporter::new(&config)),
        connections,
        warnings,
        certificates,
        disk_space,
        console,
        stopping,
    };
    ops_server.mark_started(ops.clone());
    tokio::spawn(task::service(
        "readiness",
        crate::ops::report_health(ops.clone(), coordinator, server.health()),
    ));
    pacsvault_runtime::notify_ready();
    match serve(&config, data_dir, server, listener, ops, stop_signals).await {
        Err(error) if quarantine.needs_restart() => {
            tracing::error!(code = %ErrorCode::CatalogCorrupt, %error, "restarting to replace the corrupt catalog replica");
            Ok(ExitReason::RestartRequired)
        }
        result => result,
    }
}

/// Waits until the node has a replica, then keeps the search database up to date with it.
async fn follow_catalog(search: Arc<SearchDatabase>, node: Arc<Node>) {
    loop {
        if let Some(replica) = node.replica() {
            return search.run_indexer(replica).await;
        }
        tokio::time::sleep(MEMBERSHIP_POLL_INTERVAL).await;
    }
}

/// Resolves the host names of the other members before an election needs them, and remembers their
/// addresses for a start without a catalog or a valid certificate. Never returns.
async fn track_member_addresses(node: Arc<Node>, known: KnownMembers, env: SharedEnv) {
    loop {
        if let Some(layout) = node.replica().and_then(|replica| replica.layout()) {
            prefetch_addresses(&layout);
            let known = known.clone();
            blocking(env.as_ref(), move || known.record(&layout)).await;
        }
        tokio::time::sleep(ADDRESS_PREFETCH_INTERVAL).await;
    }
}

/// Serves requests until a stop signal or a fatal error, then shuts the node down.
async fn serve(
    config: &Config,
    data_dir: &'static OpenDirectory,
    server: Server,
    listener: TcpListener,
    ops: OpsState,
    mut stop_signals: StopSignals,
) -> anyhow::Result<ExitReason> {
    let node = ops.node.clone();
    let (shutdown_sender, shutdown_receiver) = tokio::sync::oneshot::channel::<()>();
    let metrics = ops.metrics.clone();
    let server_task = tokio::spawn(task::background(
        "gRPC server",
        server.serve(listener, async {
            // Dropping the sender also stops the server.
            let _ = shutdown_receiver.await;
        }),
    ));
    let watched_node = node.clone();
    let warnings = ops.warnings.clone();
    tokio::spawn(task::service("warnings", async move {
        loop {
            warnings.report(&watched_node.warnings());
            tokio::time::sleep(WARNING_POLL_INTERVAL).await;
        }
    }));
    tokio::spawn(task::service("metrics", async move {
        loop {
            tokio::time::sleep(telemetry::UPKEEP_INTERVAL).await;
            metrics.run_upkeep();
        }
    }));
    tokio::spawn(task::service(
        "garbage collection",
        node.clone().run_garbage_collector(Duration::MAX),
    ));
    tokio::spawn(task::service("erasure", node.clone().run_erasure_sweeper()));
    let membership = tokio::spawn(task::background("membership", node.clone().run()));
    tracing::info!(name = %config.name, site = %config.site, listen = %config.listen, "node started");
    let watched_node = node.clone();
    let fatal_error = move || {
        let data_dir_error = || {
            let detail = data_dir.path_mismatch()?;
            Some(format!(
                "data_dir was unmounted or replaced while the node was running ({detail}); mount \
                 its disk and start the node again"
            ))
        };
        watched_node
            .replica()
            .and_then(|replica| replica.status().fatal)
            .or_else(data_dir_error)
    };
    let failure = tokio::select! {
        () = stop_signals.received() => None,
        error = wait_for_fatal_error(fatal_error, membership) => Some(error),
    };
    ops.stopping.store(true, Ordering::Relaxed);
    if let Some(replica) = node.replica().filter(|_| failure.is_none())
        && let Err(error) = replica.step_down().await
    {
        tracing::warn!(code = %error.code, error = %error, "cannot transfer leadership before shutdown");
    }
    // If the receiver was dropped, the server has already stopped.
    let _ = shutdown_sender.send(());
    let server_exit = tokio::time::timeout(Duration::from_secs(10), server_task).await;
    if server_exit.is_err() {
        tracing::warn!("canceling requests that did not finish within 10 s of shutdown");
    }
    let mut restart_required = false;
    if let Some(replica) = node.replica() {
        restart_required = replica.status().reset_pending;
        replica.stop().await;
    }
    match failure {
        None => Ok(ExitReason::StopRequested),
        Some(_) if restart_required => Ok(ExitReason::RestartRequired),
        Some(error) => Err(error),
    }
}

/// Waits until the node fails permanently. This happens when `fatal_error` returns a reason, or
/// when the membership task fails, for example because the cluster rejects the node.
///
/// `fatal_error` is polled even before the node has joined, because the replica can fail while the
/// membership task is waiting for a response that only a running replica can produce.
async fn wait_for_fatal_error(
    fatal_error: impl Fn() -> Option<String>,
    membership: tokio::task::JoinHandle<Result<(), RequestError>>,
) -> anyhow::Error {
    let membership_failure = async {
        match membership.await {
            Ok(Ok(())) => std::future::pending().await,
            Ok(Err(error)) => anyhow::Error::new(error),
            Err(error) => anyhow::Error::new(error),
        }
    };
    let replica_failure = async {
        loop {
            tokio::time::sleep(FATAL_ERROR_POLL_INTERVAL).await;
            if let Some(reason) = fatal_error() {
                return anyhow::anyhow!(
                    "the replica stopped and the node must be restarted: {reason}"
                );
            }
        }
    };
    tokio::select! {
        reason = membership_failure => reason,
        reason = replica_failure => reason,
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use pacsvault_ports::kv::{Batch, Durability};

    use super::*;

    #[test]
    fn non_local_source_address_is_rejected() {
        let config = |source: &str| {
            let text = format!(
                "name = \"a1\"\nsite = \"a\"\ndata_dir = \"d\"\nlisten = \
                 \"127.0.0.1:7400\"\n[network]\nsource = \"{source}\"\n[tls]\nca = \"c\"\ncert = \
                 \"c\"\nkey = \"k\"\n[[volumes]]\npath = \"v\"\n"
            );
            Config::parse(&text, std::path::Path::new("/etc/node.toml"))
                .expect("the configuration is valid")
        };
        check_network(&config("127.20.1.1")).expect("all of 127.0.0.0/8 is local");
        // This address is reserved for documentation, so no machine has it.
        let reason = check_network(&config("203.0.113.9"))
            .expect_err("startup is rejected")
            .to_string();
        assert!(
            reason.contains("network.source")
                && reason.contains("203.0.113.9 is not an address of this machine"),
            "{reason}"
        );
    }

    fn identity(dir: &std::path::Path) -> IdentityFile {
        let name = "a1".parse().expect("the name is valid");
        IdentityFile::open(dir, &name, ClusterId([7; 16]), Incarnation([1; 16]))
            .expect("the identity file opens")
    }

    #[test]
    fn missing_store_prevents_startup() {
        for lost_store in ["log", "state"] {
            let dir = tempfile::tempdir().expect("a temporary directory is created");
            drop(open_stores(dir.path(), &identity(dir.path())).expect("creation succeeds"));
            drop(open_stores(dir.path(), &identity(dir.path())).expect("the stores reopen"));
            fs::remove_dir_all(dir.path().join(lost_store)).expect("the directory is removed");
            let error = open_stores(dir.path(), &identity(dir.path()))
                .err()
                .expect("startup is rejected");
            assert_eq!(
                (error.class, error.code),
                (Class::Reject, ErrorCode::CatalogReadFailed)
            );
            assert!(error.message.contains("--reset-replica"), "{error}");
            assert!(
                !dir.path().join(lost_store).exists(),
                "the {lost_store} store must not be recreated"
            );
            // An empty mount point is also rejected.
            fs::create_dir(dir.path().join(lost_store)).expect("creation succeeds");
            assert!(
                open_stores(dir.path(), &identity(dir.path())).is_err(),
                "{lost_store}"
            );
            assert_eq!(
                fs::read_dir(dir.path().join(lost_store))
                    .expect("the directory is readable")
                    .count(),
                0
            );
        }
    }

    #[test]
    fn stores_from_interrupted_first_start_are_reused() {
        let dir = tempfile::tempdir().expect("a temporary directory is created");
        // Simulate a power failure after the log was created but before Raft used it.
        drop(
            RocksKv::open(&dir.path().join("log"), pacsvault_kv::Options::log())
                .expect("creation succeeds"),
        );
        fs::write(
            dir.path().join("identity.toml"),
            format!(
                "format = 8\nname = \"a1\"\ncluster = \"{}\"\nincarnation = \"{}\"\nnode = 4\n\
                 initialized_cluster = false\nstores_created = false\n[volumes]\n",
                ClusterId([7; 16]),
                Incarnation([1; 16])
            ),
        )
        .expect("the write succeeds");
        let stores = open_stores(dir.path(), &identity(dir.path())).expect("opening succeeds");
        let mut batch = Batch::default();
        batch.put(b"vote".to_vec(), b"kept".to_vec());
        stores
            .log
            .write(batch, Durability::Synced)
            .expect("the write succeeds");
        drop(stores);
        let stores = open_stores(dir.path(), &identity(dir.path())).expect("opening succeeds");
        assert_eq!(
            stores.log.get(b"vote").expect("the read succeeds"),
            Some(b"kept".to_vec())
        );
    }

    #[tokio::test]
    async fn replica_failure_during_join_stops_the_node() {
        let membership = tokio::spawn(std::future::pending());
        let failure = wait_for_fatal_error(|| Some("its disk failed".to_owned()), membership);
        let error = tokio::time::timeout(Duration::from_secs(60), failure)
            .await
            .expect("the failure is detected");
        assert!(error.to_string().contains("its disk failed"), "{error}");
    }
}
