//! The gRPC server of a node. It accepts connections, authenticates peers and dispatches their
//! calls.
//!
//! # Invariants
//!
//! - Only peers that present a certificate of this cluster are served.
//! - Connections, handshakes, streams and request bytes are bounded ([`limits`]).
//! - Unauthenticated clients compete only for handshake slots. When the slots run out, the server
//!   aborts the oldest handshake of the address that has the most pending handshakes. An IPv6 /64
//!   network counts as one address.
//! - An authenticated peer gets another connection only while the number of its connections is
//!   below the number of free connection slots. A quarter of all slots is reserved for nodes.
//!   Peers are distinguished by their public keys, and a revoked key gets only a few connections.
//! - A connection is closed if it is idle, if its certificate has expired, if the peer does not read
//!   a response in time, or if the peer resets streams faster than their handlers end.
//! - Invalid TLS or HTTP/2 input affects only its own connection, which is dropped and counted.

use std::{
    collections::{BTreeMap, VecDeque},
    io,
    net::{IpAddr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use hyper::{server::conn::http2::Builder, service::service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use pacsvault_coordinator::Coordinator;
use pacsvault_model::{
    ids::{ClusterId, Digest},
    limits::MESSAGE_BYTES_MAX,
    origin::Endpoint,
};
use pacsvault_ports::{
    auth_failures::{self, Interface, Reason},
    client_network::client_network,
    peer::{CALL_DURATION_MAX, Class, DELEGATED_METHODS, ErrorCode, Method, RequestError, Service},
};
use pacsvault_proto::{DESCRIPTORS, internal::v1::archive_server::ArchiveServer};
use pacsvault_security::{Credentials, Role, TrustStore, enrollment::ALPN, tls};
use parking_lot::{Mutex, RwLock};
use rustls::{ServerConfig, pki_types::CertificateDer};
use tokio::{
    io::BufReader,
    net::{TcpListener, TcpStream},
    sync::{Notify, Semaphore, watch},
    task::{AbortHandle, JoinSet},
    time::{Instant, sleep, timeout},
};
use tokio_rustls::{LazyConfigAcceptor, server::TlsStream};
use tonic::service::Routes;
use tonic_health::{ServingStatus, server::HealthReporter};

use crate::{
    archive::ArchiveService,
    caller::{Caller, certificate_time},
    cork::Corked,
    dispatch::{ConnectionState, DispatchState, handle_call},
    enrollment::{self, Issuer},
    limits,
    link::format_error_chain,
    progress::{MonitoredSocket, ProgressReporter},
    status::status_from_error,
};

type ServerStream = TlsStream<BufReader<MonitoredSocket>>;

/// The reason why a server cannot be created. Retrying does not help.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The credentials cannot be used for a server.
    #[error("cannot create the TLS configuration for the gRPC port")]
    Tls(#[from] pacsvault_security::Error),
    /// The protobuf schema that is embedded in this binary is invalid.
    #[error("cannot start the gRPC reflection service")]
    Reflection(#[from] tonic_reflection::server::Error),
}

/// The TLS configuration of a server. It can be replaced without a restart.
pub struct ServerTls {
    config: RwLock<Arc<ServerConfig>>,
    trust: watch::Sender<Arc<TrustStore>>,
    cluster: ClusterId,
}

impl ServerTls {
    /// Creates the configuration from the credentials of a node.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Tls`] if the credentials do not belong to a node.
    pub fn new(credentials: &Credentials) -> Result<Arc<Self>, Error> {
        let config = RwLock::new(tls::server_config(credentials)?);
        let trust = watch::Sender::new(credentials.trust().clone());
        Ok(Arc::new(Self {
            config,
            trust,
            cluster: credentials.cluster(),
        }))
    }

    /// Uses `credentials` for new connections, and closes existing connections whose peers are no
    /// longer trusted.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Tls`] if the credentials cannot be used. The previous credentials then
    /// remain in use.
    pub fn reload(&self, credentials: &Credentials) -> Result<(), Error> {
        let config = tls::server_config(credentials)?;
        *self.config.write() = config;
        self.trust.send_replace(credentials.trust().clone());
        Ok(())
    }

    fn config(&self) -> Arc<ServerConfig> {
        self.config.read().clone()
    }
}

/// Connection counters since the server was created.
#[derive(Debug, Default)]
pub struct Counters {
    accepted: AtomicU64,
    rejected: AtomicU64,
    handshakes_failed: AtomicU64,
    failed: AtomicU64,
}

/// A snapshot of [`Counters`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Counts {
    /// TCP connections accepted.
    pub accepted: u64,
    /// Accepted connections that were dropped because of too many open connections
    /// ([`limits::CONNECTIONS_MAX`], [`limits::PEER_CONNECTIONS_MAX`]) or too many pending
    /// handshakes ([`limits::HANDSHAKES_MAX`]).
    pub rejected: u64,
    /// Accepted connections whose TLS handshake failed because of invalid data, an untrusted
    /// certificate or a timeout.
    pub handshakes_failed: u64,
    /// Accepted connections that ended with an error after the handshake.
    pub failed: u64,
}

impl Counters {
    /// Returns the current values of the counters.
    pub fn counts(&self) -> Counts {
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        Counts {
            accepted: read(&self.accepted),
            rejected: read(&self.rejected),
            handshakes_failed: read(&self.handshakes_failed),
            failed: read(&self.failed),
        }
    }
}

fn increment(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}

/// The statuses in `grpc.health.v1`. That of the empty service name is always `SERVING`.
#[derive(Clone)]
pub struct ServiceHealth(HealthReporter);

impl ServiceHealth {
    /// Updates every service. Those that return content also need the keyring.
    pub async fn set(&self, is_ready: bool, has_keys: bool) {
        let methods = Method::ALL
            .iter()
            .map(|method| (method.spec().path, is_ready));
        let delegated = DELEGATED_METHODS.map(|(path, _)| (path, is_ready && has_keys));
        let services = BTreeMap::from_iter(
            methods
                .chain(delegated)
                .filter_map(|(path, is_serving)| Some((path.split('/').nth(1)?, is_serving))),
        );
        for (service, is_serving) in services {
            let status = if is_serving {
                ServingStatus::Serving
            } else {
                ServingStatus::NotServing
            };
            self.0.set_service_status(service, status).await;
        }
    }
}

/// The gRPC server of a node.
pub struct Server {
    tls: Arc<ServerTls>,
    dispatch: Arc<DispatchState>,
    counters: Arc<Counters>,
    connections_max: usize,
    issuer: Option<Arc<dyn Issuer>>,
    health: ServiceHealth,
}

impl Server {
    /// Creates a server for `service`. If `archive` is set, the server also provides the `Archive`
    /// service with that coordinator.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Reflection`] if the embedded protobuf schema is invalid.
    pub fn new(
        tls: Arc<ServerTls>,
        service: Arc<dyn Service>,
        archive: Option<Coordinator>,
    ) -> Result<Self, Error> {
        Self::with_routes(tls, service, archive, Routes::default())
    }

    /// Like [`Self::new`], but also serves the public API in `routes`.
    pub fn with_routes(
        tls: Arc<ServerTls>,
        service: Arc<dyn Service>,
        archive: Option<Coordinator>,
        routes: Routes,
    ) -> Result<Self, Error> {
        let reflection = tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(DESCRIPTORS)
            .register_encoded_file_descriptor_set(pacsvault_api::DESCRIPTORS)
            // Tools need these types to display the details of an error.
            .register_encoded_file_descriptor_set(tonic_types::pb::FILE_DESCRIPTOR_SET)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
            .build_v1()?
            .max_decoding_message_size(limits::SMALL_REQUEST_BYTES_MAX);
        let (reporter, health) = tonic_health::server::health_reporter();
        let health = health.max_decoding_message_size(limits::SMALL_REQUEST_BYTES_MAX);
        let mut routes = routes.add_service(health).add_service(reflection);
        if let Some(coordinator) = archive {
            let archive = ArchiveServer::new(ArchiveService::new(service.clone(), coordinator));
            routes = routes.add_service(archive.max_decoding_message_size(MESSAGE_BYTES_MAX));
        }
        let dispatch = Arc::new(DispatchState::new(service, routes));
        Ok(Self {
            tls,
            dispatch,
            counters: Arc::new(Counters::default()),
            connections_max: limits::CONNECTIONS_MAX,
            issuer: None,
            health: ServiceHealth(reporter),
        })
    }

    /// Sets the maximum number of open connections. The value is capped at
    /// [`limits::CONNECTIONS_MAX`].
    #[must_use]
    pub fn with_connection_limit(self, connections: usize) -> Self {
        Self {
            connections_max: connections.min(limits::CONNECTIONS_MAX),
            ..self
        }
    }

    /// Also serves enrollments and renewals.
    #[must_use]
    pub fn with_issuer(self, issuer: Arc<dyn Issuer>) -> Self {
        Self {
            issuer: Some(issuer),
            ..self
        }
    }

    pub fn health(&self) -> ServiceHealth {
        self.health.clone()
    }

    pub fn counters(&self) -> Arc<Counters> {
        self.counters.clone()
    }

    /// Serves connections until `shutdown` resolves. The server then accepts no new calls, and
    /// drops the calls that have not finished after [`limits::DRAIN_TIMEOUT`].
    ///
    /// Dropping this future closes all connections immediately.
    pub async fn serve(self, listener: TcpListener, shutdown: impl Future<Output = ()>) {
        let (shutdown_tx, shutdown_rx) = watch::channel(false);
        let mut pending = PendingConnections::default();
        let mut active = ActiveConnections::default();
        let mut shutdown = std::pin::pin!(shutdown);
        loop {
            tokio::select! {
                () = &mut shutdown => break,
                accepted = listener.accept() => match accepted {
                    Ok((socket, address)) => {
                        increment(&self.counters.accepted);
                        let handshake = handshake(socket, address, self.tls.clone(), self.issuer.clone(), self.counters.clone());
                        self.spawn_pending(&mut pending, address, handshake);
                    }
                    Err(error) => {
                        // The usual cause is a lack of file descriptors, so wait for other
                        // connections to close.
                        tracing::warn!(%error, "cannot accept a connection");
                        sleep(Duration::from_millis(20)).await;
                    }
                },
                authenticated = pending.next() => {
                    if let Err(authenticated) = self.admit(&mut active, authenticated, &shutdown_rx) {
                        increment(&self.counters.rejected);
                        tracing::debug!(address = %authenticated.address, peer = %authenticated.peer.identity, "connection rejected: too many connections");
                        self.spawn_pending(&mut pending, authenticated.address, reject_connection(authenticated.stream));
                    }
                }
                Some(_) = active.tasks.join_next(), if !active.tasks.is_empty() => {}
            }
        }
        drop((listener, pending));
        // Sending fails only if there are no receivers.
        let _ = shutdown_tx.send(true);
        let drained = timeout(limits::DRAIN_TIMEOUT, async {
            while active.tasks.join_next().await.is_some() {}
        })
        .await;
        if drained.is_err() {
            tracing::info!(
                connections = active.tasks.len(),
                "closing connections that are still open after the shutdown timeout"
            );
        }
    }

    /// Spawns the task that performs the handshake of a connection or rejects it. This may evict an
    /// older pending connection.
    fn spawn_pending(
        &self,
        pending: &mut PendingConnections,
        address: SocketAddr,
        task: impl Future<Output = Option<AuthenticatedConnection>> + Send + 'static,
    ) {
        if let Some(from) = pending.add(address, task) {
            increment(&self.counters.rejected);
            tracing::debug!(%from, max = limits::HANDSHAKES_MAX, "too many pending TLS handshakes; closed the oldest");
        }
    }

    /// Starts serving an authenticated connection. Returns the connection as the error if its peer
    /// has reached the connection limit.
    fn admit(
        &self,
        active: &mut ActiveConnections,
        authenticated: AuthenticatedConnection,
        shutdown_rx: &watch::Receiver<bool>,
    ) -> Result<(), Box<AuthenticatedConnection>> {
        let peer = &authenticated.peer;
        let slot = active
            .try_acquire(peer.identity.role, peer.key, self.connections_max)
            .filter(|slot| !slot.exceeds_revoked_limit(peer, self.dispatch.service()));
        let Some(slot) = slot else {
            return Err(Box::new(authenticated));
        };
        let dispatch = self.dispatch.clone();
        let counters = self.counters.clone();
        let shutdown_rx = shutdown_rx.clone();
        active.tasks.spawn(async move {
            serve_calls(authenticated, slot, dispatch, &counters, shutdown_rx).await;
        });
        Ok(())
    }
}

/// A connection whose peer has been authenticated.
struct AuthenticatedConnection {
    stream: ServerStream,
    /// The certificate chain that the peer presented.
    chain: Vec<CertificateDer<'static>>,
    peer: Caller,
    address: SocketAddr,
    /// Signals any change to the trusted authorities since the start of the handshake.
    trust: watch::Receiver<Arc<TrustStore>>,
}

/// Connections that are performing their handshake or are being rejected.
#[derive(Default)]
struct PendingConnections {
    tasks: JoinSet<Option<AuthenticatedConnection>>,
    /// The tasks in the order in which they were started. Some may already have finished.
    waiting: VecDeque<(IpAddr, AbortHandle)>,
}

impl PendingConnections {
    /// Spawns `task`. If that exceeds [`limits::HANDSHAKES_MAX`], aborts the oldest task of the
    /// address that has the most tasks, and returns that address.
    fn add(
        &mut self,
        address: SocketAddr,
        task: impl Future<Output = Option<AuthenticatedConnection>> + Send + 'static,
    ) -> Option<IpAddr> {
        self.waiting
            .push_back((client_network(address.ip()), self.tasks.spawn(task)));
        if self.waiting.len() <= limits::HANDSHAKES_MAX {
            return None;
        }
        self.waiting.retain(|(_, task)| !task.is_finished());
        if self.waiting.len() <= limits::HANDSHAKES_MAX {
            return None;
        }
        let mut per_address: BTreeMap<IpAddr, usize> = BTreeMap::new();
        for (address, _) in &self.waiting {
            *per_address.entry(*address).or_default() += 1;
        }
        let busiest = per_address.into_iter().max_by_key(|(_, count)| *count)?.0;
        let oldest = self
            .waiting
            .iter()
            .position(|(address, _)| *address == busiest)?;
        self.waiting.remove(oldest)?.1.abort();
        Some(busiest)
    }

    /// Returns the next connection whose handshake succeeds. Never resolves if there are no tasks.
    async fn next(&mut self) -> AuthenticatedConnection {
        loop {
            match self.tasks.join_next().await {
                Some(Ok(Some(authenticated))) => return authenticated,
                Some(Ok(None) | Err(_)) => {}
                None => std::future::pending().await,
            }
        }
    }
}

/// Authenticated connections that are being served.
#[derive(Default)]
struct ActiveConnections {
    tasks: JoinSet<()>,
    /// The number of open connections of each key.
    open: Arc<Mutex<BTreeMap<Digest, usize>>>,
}

/// Counts one connection against the limit of its peer until it is dropped.
struct ConnectionSlot {
    key: Digest,
    open: Arc<Mutex<BTreeMap<Digest, usize>>>,
}

impl ActiveConnections {
    /// Reserves a slot for another connection of `key`, out of `slots_max` slots in total. Peers
    /// other than nodes can use only three quarters of them.
    ///
    /// A peer gets a slot only while the number of its slots is below the number of free slots. A
    /// single gateway can therefore use at most half of the slots that are available to its role,
    /// and later peers still find free ones.
    fn try_acquire(&self, role: Role, key: Digest, slots_max: usize) -> Option<ConnectionSlot> {
        let mut open = self.open.lock();
        let peer_count = open.get(&key).copied().unwrap_or_default();
        let slots_max = match role {
            Role::Node => slots_max,
            Role::Gateway | Role::Operator | Role::Auditor | Role::Backup => {
                slots_max - slots_max / 4
            }
        };
        let free = slots_max.saturating_sub(open.values().sum());
        if peer_count >= free.min(limits::PEER_CONNECTIONS_MAX) {
            return None;
        }
        open.insert(key, peer_count + 1);
        Some(ConnectionSlot {
            key,
            open: self.open.clone(),
        })
    }
}

impl ConnectionSlot {
    /// Returns whether the key is revoked and has more than [`limits::REVOKED_CONNECTIONS_MAX`]
    /// connections, including this one.
    fn exceeds_revoked_limit(&self, peer: &Caller, service: &dyn Service) -> bool {
        let open = self.open.lock();
        let peer_count = open.get(&self.key).copied().unwrap_or_default();
        drop(open);
        peer_count > limits::REVOKED_CONNECTIONS_MAX && peer.is_revoked(service)
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        let mut open = self.open.lock();
        if let Some(peer_count) = open.get_mut(&self.key) {
            *peer_count -= 1;
            if *peer_count == 0 {
                open.remove(&self.key);
            }
        }
    }
}

async fn handshake(
    socket: TcpStream,
    address: SocketAddr,
    tls: Arc<ServerTls>,
    issuer: Option<Arc<dyn Issuer>>,
    counters: Arc<Counters>,
) -> Option<AuthenticatedConnection> {
    let accept = async {
        // Subscribe before reading the configuration, so that a reload between the two steps is not
        // missed.
        let trust = tls.trust.subscribe();
        let config = tls.config();
        let socket = MonitoredSocket::for_server(socket).map_err(|error| error.to_string())?;
        let socket = BufReader::with_capacity(limits::READ_BUFFER_BYTES, socket);
        let start = LazyConfigAcceptor::new(Default::default(), socket)
            .await
            .map_err(|error| describe_handshake_error(&error))?;
        let is_enrollment = start
            .client_hello()
            .alpn()
            .is_some_and(|mut protocols| protocols.any(|name| name == ALPN));
        if let Some(issuer) = issuer.filter(|_| is_enrollment) {
            // The connection keeps its place among the pending ones, which are limited.
            let served = enrollment::serve(issuer.as_ref(), start, address.ip()).await;
            return served.map(|()| None).map_err(|error| error.to_string());
        }
        let mut stream = start
            .into_stream(config)
            .await
            .inspect_err(|error| {
                if is_certificate_error(error) {
                    let address = Some(address.ip());
                    auth_failures::report(Interface::Grpc, Reason::InvalidCertificate, address, "");
                }
            })
            .map_err(|error| describe_handshake_error(&error))?;
        let session = stream.get_mut().1;
        session.set_buffer_limit(Some(limits::TLS_BUFFER_BYTES));
        let chain = session.peer_certificates().unwrap_or_default().to_vec();
        let peer = Caller::from_chain(&chain, tls.cluster).map_err(|error| error.to_string())?;
        Ok(Some(AuthenticatedConnection {
            stream,
            chain,
            peer,
            address,
            trust,
        }))
    };
    let result = timeout(limits::HANDSHAKE_TIMEOUT, accept).await;
    let record_failure = |error: &String| {
        increment(&counters.handshakes_failed);
        tracing::debug!(%address, error, "TLS handshake failed");
    };
    result
        .unwrap_or_else(|_| Err("TLS handshake timed out".to_owned()))
        .inspect_err(record_failure)
        .ok()
        .flatten()
}

/// Closes a connection that exceeds the limit. The peer may already have sent calls. Those calls
/// receive an explicit error, so that their outcome is not unknown.
async fn reject_connection(stream: ServerStream) -> Option<AuthenticatedConnection> {
    let service = service_fn(|_| async {
        let text = "this node has too many connections and did not process the request; retry \
                    through another node";
        let status = status_from_error(&RequestError::new(
            Class::Exhausted,
            ErrorCode::Overloaded,
            text,
        ));
        Ok::<_, std::convert::Infallible>(status.into_http::<tonic::body::Body>())
    });
    let connection = Builder::new(TokioExecutor::new())
        .max_header_list_size(limits::HEADER_LIST_BYTES)
        .serve_connection(TokioIo::new(stream), service);
    let mut connection = std::pin::pin!(connection);
    connection.as_mut().graceful_shutdown();
    // Drop the connection if the peer does not read the responses in time.
    let _ = timeout(limits::HANDSHAKE_TIMEOUT, connection).await;
    None
}

async fn serve_calls(
    authenticated: AuthenticatedConnection,
    slot: ConnectionSlot,
    dispatch: Arc<DispatchState>,
    counters: &Counters,
    mut shutdown_rx: watch::Receiver<bool>,
) {
    let AuthenticatedConnection {
        stream,
        chain: peer_chain,
        peer,
        address,
        mut trust,
    } = authenticated;
    let peer = Arc::new(peer);
    let endpoint = Endpoint::new(address.ip(), peer_chain.first().map(|leaf| &leaf[..]));
    let has_new_call = AtomicBool::new(false);
    let progress = stream.get_ref().0.get_ref().progress();
    let connection_state = ConnectionState::new(progress.clone());
    let handlers = Arc::new(Semaphore::new(limits::HANDLERS_MAX));
    let too_many_handlers = Notify::new();
    let service = service_fn(|request: http::Request<hyper::body::Incoming>| {
        has_new_call.store(true, Ordering::Relaxed);
        let admitted = handlers
            .clone()
            .try_acquire_owned()
            .inspect_err(|_| too_many_handlers.notify_one())
            .map(|permit| {
                // The box keeps the task of a call that is not admitted small.
                let response = Box::pin(handle_call(
                    dispatch.clone(),
                    peer.clone(),
                    endpoint,
                    connection_state.clone(),
                    request,
                ));
                (permit, response)
            });
        async move {
            let (_permit, response) = admitted?;
            Ok::<_, tokio::sync::TryAcquireError>(response.await)
        }
    });
    let mut builder = Builder::new(TokioExecutor::new());
    builder
        .timer(TokioTimer::new())
        .initial_stream_window_size(limits::STREAM_WINDOW_BYTES)
        .initial_connection_window_size(limits::REQUEST_WINDOW_BYTES)
        .adaptive_window(false)
        .max_frame_size(limits::FRAME_BYTES)
        .max_concurrent_streams(limits::STREAMS_MAX)
        .max_pending_accept_reset_streams(limits::PENDING_RESETS_MAX)
        .max_local_error_reset_streams(limits::ERROR_RESETS_MAX)
        .max_send_buf_size(limits::SEND_BUFFER_BYTES)
        .max_header_list_size(limits::HEADER_LIST_BYTES)
        .auto_date_header(false)
        .keep_alive_interval(limits::SERVER_KEEPALIVE_INTERVAL)
        .keep_alive_timeout(CALL_DURATION_MAX);
    let stream = ProgressReporter::new(Corked::new(stream), progress);
    let mut connection = std::pin::pin!(builder.serve_connection(TokioIo::new(stream), service));
    let mut idle_timer = std::pin::pin!(sleep(limits::IDLE_TIMEOUT));
    let mut certificate_timer = std::pin::pin!(sleep(limits::CERTIFICATE_CHECK_INTERVAL));
    let mut is_closing = false;
    let result = loop {
        tokio::select! {
            result = &mut connection => break result.map_err(|error| format_error_chain(&error)),
            () = connection_state.response_timed_out.notified() => break Err("the peer did not read a response in time".to_owned()),
            () = too_many_handlers.notified() => break Err("the peer reset too many streams".to_owned()),
            () = &mut certificate_timer => {
                if peer.check_expiry().is_err() {
                    break Err("the peer's certificate has expired".to_owned());
                }
                if slot.exceeds_revoked_limit(&peer, dispatch.service()) {
                    break Err("the peer's certificate has been revoked".to_owned());
                }
                certificate_timer.as_mut().reset(Instant::now() + limits::CERTIFICATE_CHECK_INTERVAL);
            }
            Ok(()) = trust.changed() => {
                let verification = trust.borrow_and_update().verify(&peer_chain, certificate_time());
                if let Err(error) = verification {
                    break Err(format!("the peer's certificate is no longer trusted: {error}"));
                }
            }
            () = &mut idle_timer, if !is_closing => {
                if has_new_call.swap(false, Ordering::Relaxed) {
                    idle_timer.as_mut().reset(Instant::now() + limits::IDLE_TIMEOUT);
                    continue;
                }
                // Calls in progress can finish. The peer reconnects for its next call.
                is_closing = true;
                connection.as_mut().graceful_shutdown();
            }
            // This fires once, when the server stops or is dropped.
            _ = shutdown_rx.changed(), if !is_closing => {
                is_closing = true;
                connection.as_mut().graceful_shutdown();
            }
        }
    };
    if let Err(error) = result {
        increment(&counters.failed);
        tracing::debug!(%address, peer = %peer.identity, error, "connection failed");
    }
}

/// Returns whether a handshake failed because of the client's certificate. Other failures, such as
/// a health probe that only opens the port, are not attempts to authenticate.
fn is_certificate_error(error: &io::Error) -> bool {
    matches!(
        error.get_ref().and_then(|inner| inner.downcast_ref()),
        Some(rustls::Error::InvalidCertificate(_) | rustls::Error::NoCertificatesPresented)
    )
}

fn describe_handshake_error(error: &io::Error) -> String {
    let tls_error = error
        .get_ref()
        .and_then(|inner| inner.downcast_ref::<rustls::Error>());
    tls_error
        .and_then(tls::rejection_reason)
        .unwrap_or_else(|| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_peer_can_exhaust_the_connection_slots() {
        let active = ActiveConnections::default();
        let acquire_all = |role: Role, name: &str| {
            let key = Digest::of(format!("{role}/{name}").as_bytes());
            std::iter::from_fn(|| active.try_acquire(role, key, 64))
                .collect::<Vec<ConnectionSlot>>()
        };
        let client_slots = [
            acquire_all(Role::Gateway, "a"),
            acquire_all(Role::Gateway, "b"),
            acquire_all(Role::Operator, "a"),
        ];
        assert_eq!(client_slots.each_ref().map(Vec::len), [24, 12, 6]);
        assert_eq!(acquire_all(Role::Node, "a").len(), 11);
        drop(client_slots);
        assert_eq!(
            acquire_all(Role::Gateway, "c").len(),
            24,
            "dropped slots must be released"
        );
    }

    #[tokio::test]
    async fn handshake_of_the_busiest_address_is_evicted() {
        let mut pending = PendingConnections::default();
        let mut add = |host: u8| {
            pending.add(
                SocketAddr::from(([10, 0, 0, host], 1)),
                std::future::pending(),
            )
        };
        assert_eq!(add(1), None);
        assert!((1..limits::HANDSHAKES_MAX).all(|_| add(2).is_none()));
        let busiest = Some(IpAddr::from([10, 0, 0, 2]));
        assert_eq!((add(3), add(1)), (busiest, busiest));
    }

    #[tokio::test]
    async fn handshakes_of_one_ipv6_network_are_counted_together() {
        let mut pending = PendingConnections::default();
        let mut add = |address: IpAddr| pending.add((address, 1).into(), std::future::pending());
        let network_host = |host: u16| IpAddr::from([0xfd00, 0, 0, 0, 0, 0, 0, host]);
        for _ in 0..2 {
            assert_eq!(add(IpAddr::from([10, 0, 0, 1])), None);
        }
        let evicted = (1..=u16::MAX).find_map(|host| add(network_host(host)));
        assert_eq!(evicted, Some(network_host(0)));
    }
}
