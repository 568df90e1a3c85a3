//! Accepts DIMSE connections, negotiates associations and dispatches their requests to the
//! services.
//!
//! The configuration and the policy grant permissions by AE title. The `admission` module decides
//! whether a connection may use the AE title that it claims.
//!
//! # Invariants
//!
//! - A peer that sends nothing or sends invalid data occupies only one of the slots that
//!   `PreAuthLimiter` provides for new connections, and only for a limited time.
//! - Established associations have separate slots, and no single peer can occupy all of them.

use std::{
    collections::{BTreeSet, HashMap},
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use pacsvault_authz::dimse::{Operation, allows};
use pacsvault_dicom::ae_title::validate_ae_title;
use pacsvault_dicom::{
    pdu::{
        AssociationParameters, ContextResult, Event, PDU_BYTES_MAX, PduReader, ProposedContext,
        Rejection,
    },
    tags,
    transfer_syntax::{EXPLICIT_LITTLE, IMPLICIT_LITTLE},
    validation::{is_storage_class, is_storage_syntax, select_syntax},
};
use pacsvault_dimse::{
    association::{Association, DimseRequest, NegotiatedContext, ReadTimeouts, Service},
    command::{Command, field, status},
    find_options::{self, FindOptions},
};
use pacsvault_model::config::Peer;
use pacsvault_model::{
    config::{ClusterConfig, Right},
    origin::Endpoint,
    text::list_text,
};
use pacsvault_net::{
    budget::{Account, Reservation},
    fair::{Grant, Owner},
    limiter::{AdmissionHandle, PreAuthLimiter},
};
use pacsvault_ports::{
    BoxFuture,
    auth_failures::Interface,
    trace_context::{Actor, TraceContext},
};
use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    task::JoinSet,
};

use super::{
    admission::{Attempt, Denial},
    commitment::{CommitmentService, Reporter, STORAGE_COMMITMENT_CLASS},
    find::FindService,
    repository_query,
    retrieve::RetrieveService,
    store::StoreService,
};
use crate::{
    activity::{ASSOCIATION, NEGOTIATION, RemoteSystem},
    gateway::Gateway,
    peer_binding::Connection,
    slots::ConnectionSlots,
};

/// The largest asynchronous operations window that the gateway negotiates.
pub(crate) const WINDOW_MAX: u16 = 16;
/// The minimum number of requests that are handled concurrently, even if the peer negotiated a
/// smaller window or none. A request beyond the window waits and is not lost.
const WINDOW_MIN: u16 = 4;
/// An association request of up to this size is covered by the limit on pending connections. A
/// larger one is charged to the memory budget of its address.
const UNCHARGED_REQUEST_BYTES_MAX: u32 = 128 << 10;
pub(crate) const READ_TIMEOUTS: ReadTimeouts = ReadTimeouts {
    idle: Duration::from_secs(15 * 60),
    within_message: Duration::from_secs(60),
};

/// The SOP Class UID of the Verification service (C-ECHO).
pub const VERIFICATION_CLASS: &str = "1.2.840.10008.1.1";
/// The Query/Retrieve SOP classes, each with its UID, name and Command Field.
pub const QUERY_RETRIEVE_CLASSES: [(&str, &str, u16); 10] = [
    (
        "1.2.840.10008.5.1.4.1.2.1.1",
        "Patient Root Query/Retrieve Information Model - FIND",
        field::C_FIND,
    ),
    (
        "1.2.840.10008.5.1.4.1.2.1.2",
        "Patient Root Query/Retrieve Information Model - MOVE",
        field::C_MOVE,
    ),
    (
        "1.2.840.10008.5.1.4.1.2.1.3",
        "Patient Root Query/Retrieve Information Model - GET",
        field::C_GET,
    ),
    (
        "1.2.840.10008.5.1.4.1.2.2.1",
        "Study Root Query/Retrieve Information Model - FIND",
        field::C_FIND,
    ),
    (
        "1.2.840.10008.5.1.4.1.2.2.2",
        "Study Root Query/Retrieve Information Model - MOVE",
        field::C_MOVE,
    ),
    (
        "1.2.840.10008.5.1.4.1.2.2.3",
        "Study Root Query/Retrieve Information Model - GET",
        field::C_GET,
    ),
    (
        "1.2.840.10008.5.1.4.1.2.3.1",
        "Patient/Study Only Query/Retrieve Information Model - FIND (Retired)",
        field::C_FIND,
    ),
    (
        "1.2.840.10008.5.1.4.1.2.3.2",
        "Patient/Study Only Query/Retrieve Information Model - MOVE (Retired)",
        field::C_MOVE,
    ),
    (
        "1.2.840.10008.5.1.4.1.2.3.3",
        "Patient/Study Only Query/Retrieve Information Model - GET (Retired)",
        field::C_GET,
    ),
    (
        repository_query::SOP_CLASS,
        "Repository Query",
        field::C_FIND,
    ),
];

/// The video storage SOP classes. The gateway prefers an uncompressed transfer syntax when it sends
/// instances, except for these classes.
const VIDEO_CLASSES: [&str; 3] = [
    "1.2.840.10008.5.1.4.1.1.77.1.1.1",
    "1.2.840.10008.5.1.4.1.1.77.1.2.1",
    "1.2.840.10008.5.1.4.1.1.77.1.4.1",
];

/// The Result/Reason values of a presentation context in an A-ASSOCIATE-AC (`SPEC: PS3.8
/// §9.3.3.2`).
const CONTEXT_ACCEPTED: u8 = 0;
const ABSTRACT_SYNTAX_NOT_SUPPORTED: u8 = 3;
const TRANSFER_SYNTAXES_NOT_SUPPORTED: u8 = 4;

/// The state that the DIMSE listeners share.
pub struct Server {
    gateway: Arc<Gateway>,
    reporter: Reporter,
    slots: ConnectionSlots,
}

impl Server {
    pub fn new(gateway: Arc<Gateway>, reporter: Reporter) -> Arc<Self> {
        let slots = ConnectionSlots::new(gateway.host.dicom.max_associations);
        Arc::new(Self {
            gateway,
            reporter,
            slots,
        })
    }
}

/// Accepts connections until the gateway stops, and then waits for the established associations to
/// end. If `with_tls` is set, each connection starts with a TLS handshake.
pub async fn listen(server: Arc<Server>, listener: TcpListener, with_tls: bool) {
    let mut limiter = PreAuthLimiter::new(listener);
    let mut stopped = std::pin::pin!(server.gateway.stopped());
    let mut tasks = JoinSet::new();
    loop {
        let (stream, pending) = tokio::select! {
            accepted = limiter.accept() => accepted,
            Some(_) = tasks.join_next(), if !tasks.is_empty() => continue,
            () = &mut stopped => break,
        };
        let server = server.clone();
        let remote_addr = pending.remote_addr;
        let admission = pending.admission.clone();
        tasks.spawn(async move {
            match pending.run(handshake(&server, stream, admission, with_tls)).await {
                Some(Ok(Some(association))) => association.await,
                Some(Ok(None)) => {}
                Some(Err(error)) => tracing::info!(remote_addr = %remote_addr, %error, "association negotiation failed"),
                None => {
                    tracing::info!(remote_addr = %remote_addr, "connection closed: no association request arrived in time")
                }
            }
        });
    }
    drop(limiter);
    while tasks.join_next().await.is_some() {}
}

/// A future that serves an accepted association until it ends.
type AssociationFuture = BoxFuture<'static, ()>;

/// Reads the PROXY protocol header and performs the TLS handshake, if they are required, and then
/// negotiates the association.
async fn handshake(
    server: &Server,
    mut stream: TcpStream,
    admission: AdmissionHandle,
    with_tls: bool,
) -> io::Result<Option<AssociationFuture>> {
    let config = &server.gateway.host;
    let mut connection =
        Connection::accept(&mut stream, admission, &config.dicom.trusted_proxies).await?;
    if !with_tls {
        return negotiate(server, stream, connection).await;
    }
    let settings = config
        .dicom
        .tls
        .as_ref()
        .ok_or_else(|| io::Error::other("no TLS certificate is configured; set dicom.tls"))?;
    let stream = connection
        .start_tls(stream, settings, Interface::Dimse)
        .await
        .inspect_err(|error| {
            server
                .gateway
                .record_tls_failure(connection.address, ASSOCIATION, error)
        })?;
    negotiate(server, stream, connection).await
}

/// Reads the association request and accepts or rejects it. Returns `None` after a rejection.
async fn negotiate<S: AsyncRead + AsyncWrite + Send + Unpin + 'static>(
    server: &Server,
    stream: S,
    connection: Connection,
) -> io::Result<Option<AssociationFuture>> {
    let remote_addr = connection.address;
    let (reader, mut writer) = tokio::io::split(stream);
    let mut pdu_reader = PduReader::new(reader);
    let mut memory = Account::for_peer(Owner::address(remote_addr)).enter(Reservation::empty);
    let reserve = |length: u32| {
        if length > UNCHARGED_REQUEST_BYTES_MAX {
            memory.try_grow_to(2 * u64::from(length))?;
        }
        Ok(())
    };
    let Event::Requested(request) = pdu_reader.next_with_admission(reserve).await? else {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "expected an A-ASSOCIATE-RQ as the first PDU",
        ));
    };
    let config = server.gateway.config();
    let system = RemoteSystem::caller(&config, &request.calling_ae_title, remote_addr);
    let attempt = attempt(&server.gateway, &config, &connection, &request);
    let (peer, slot) = match admit(server, &attempt) {
        Ok(admitted) => admitted,
        Err((rejection, cause)) => {
            server
                .gateway
                .activity
                .record_failure(&system, ASSOCIATION, &cause);
            metrics::counter!("pacsvault_gateway_rejected_associations_total").increment(1);
            writer.write_all(&rejection.encode()).await?;
            writer.shutdown().await?;
            return Ok(None);
        }
    };
    let response = build_acceptance(&request, &peer);
    record_negotiation(&server.gateway, &system, &attempt, &peer, &response);
    writer.write_all(&response.encode()).await?;
    writer.flush().await?;
    let mut contexts = HashMap::new();
    for (context_result, proposed) in response
        .context_results
        .iter()
        .zip(&request.proposed_contexts)
        .filter(|(context_result, _)| context_result.result == CONTEXT_ACCEPTED)
    {
        // The gateway sends C-STORE requests on contexts for which the peer took the SCP role, as
        // C-GET requires. It also sends storage commitment reports.
        let can_send_requests = proposed.class == STORAGE_COMMITMENT_CLASS
            || response
                .roles
                .iter()
                .any(|role| role.class == proposed.class && role.scp);
        let context = NegotiatedContext {
            sop_class: proposed.class.clone(),
            transfer_syntax: context_result.syntax.clone(),
            can_send_requests,
            find_options: FindOptions::negotiated(&response.extended_negotiations, &proposed.class),
        };
        contexts.insert(context_result.id, context);
    }
    let window = response
        .async_window
        .map_or(WINDOW_MIN, |(invoked, _)| invoked.max(WINDOW_MIN));
    let peer_ae_title = request.calling_ae_title.clone();
    let local_ae_title = request.called_ae_title.clone();
    let association = Association::new(
        peer_ae_title,
        local_ae_title,
        contexts,
        Box::new(writer),
        request.pdu_bytes_max,
    );
    tracing::info!(remote_addr = %remote_addr, peer = request.calling_ae_title, implementation = request.implementation, "association accepted");
    let services: Arc<dyn Service> = Arc::new(Session {
        gateway: server.gateway.clone(),
        reporter: server.reporter.clone(),
        current: Mutex::new((
            config,
            Services::new(&server.gateway, &server.reporter, peer, &connection),
        )),
        titles: AssociationParameters {
            calling_ae_title: request.calling_ae_title.clone(),
            called_ae_title: request.called_ae_title.clone(),
            ..AssociationParameters::default()
        },
        connection,
        system,
        has_stored: AtomicBool::new(false),
    });
    let gateway = server.gateway.clone();
    let account = Account::for_peer(slot.owner().clone());
    Ok(Some(Box::pin(account.scope(async move {
        let gauge = metrics::gauge!("pacsvault_gateway_associations");
        gauge.increment(1.0);
        let stop = async {
            gateway.stopped().await;
            gateway.host.shutdown.idle_timeout()
        };
        let result = association
            .run(pdu_reader, services, window.into(), READ_TIMEOUTS, stop)
            .await;
        gauge.decrement(1.0);
        drop(slot);
        if let Err(error) = result {
            tracing::info!(remote_addr = %remote_addr, peer = association.peer_ae_title, %error, "association ended abnormally");
        }
    }))))
}

fn attempt<'a>(
    gateway: &'a Gateway,
    config: &'a ClusterConfig,
    connection: &'a Connection,
    request: &'a AssociationParameters,
) -> Attempt<'a> {
    let requested_rights = request
        .proposed_contexts
        .iter()
        .filter_map(|proposed| required_right(&proposed.class, is_scp(request, &proposed.class)));
    Attempt {
        config,
        tenant: gateway.tenant(),
        connection,
        request,
        requested_rights: requested_rights.collect(),
    }
}

/// Authenticates the peer and acquires a slot for its association. The error includes the cause.
fn admit(server: &Server, attempt: &Attempt<'_>) -> Result<(Peer, Grant), (Rejection, String)> {
    let with_cause = |rejection: Rejection| (rejection, rejection.description().to_owned());
    let request = attempt.request;
    if let Some(rejection) = request.incompatibility {
        return Err(with_cause(rejection));
    }
    let peer = attempt
        .admit()
        .map_err(|denial| (denial.rejection(), attempt.report(denial)))?;
    // The per-peer limits prevent a peer that leaks associations from locking out other peers. The
    // slot is acquired last, so that an impostor cannot occupy the slots of a listed peer.
    let owner = if attempt.config.peers.contains_key(&request.calling_ae_title) {
        Owner::configured(&request.calling_ae_title)
    } else {
        Owner::address(attempt.connection.address)
    };
    let slot = server.slots.try_acquire(&owner);
    Ok((peer, slot.ok_or_else(|| with_cause(Rejection::BUSY))?))
}

/// Records why presentation contexts were refused. The association counts as failed if that leaves
/// the peer nothing but C-ECHO.
fn record_negotiation(
    gateway: &Gateway,
    system: &RemoteSystem,
    attempt: &Attempt<'_>,
    peer: &Peer,
    response: &AssociationParameters,
) {
    const NAMED_MAX: usize = 4;
    let mut refused = BTreeSet::new();
    let mut is_usable = false;
    for (proposed, outcome) in attempt
        .request
        .proposed_contexts
        .iter()
        .zip(&response.context_results)
    {
        let class = &proposed.class;
        if outcome.result == CONTEXT_ACCEPTED {
            is_usable |= class != VERIFICATION_CLASS;
        } else if outcome.result == TRANSFER_SYNTAXES_NOT_SUPPORTED {
            refused.insert(format!(
                "{class} with transfer syntax {}",
                list_text(&proposed.syntaxes, 1)
            ));
        } else if required_right(class, false).is_none() {
            let remedy = if is_storage_class(class, true) {
                " (needs accept_private)"
            } else {
                ""
            };
            refused.insert(format!("{class}{remedy}"));
        }
    }
    let mut causes = Vec::new();
    if attempt.exceeds_rights_of(peer) {
        causes.push(attempt.report(Denial::NotAllowed));
    }
    if !refused.is_empty() {
        causes.push(format!(
            "refused SOP class {}",
            list_text(refused, NAMED_MAX)
        ));
    }
    if !causes.is_empty() {
        let operation = if is_usable { NEGOTIATION } else { ASSOCIATION };
        gateway
            .activity
            .record_failure(system, operation, &causes.join("; "));
    }
    if is_usable || causes.is_empty() {
        gateway.activity.record_success(system, ASSOCIATION);
    }
}

/// Returns whether the peer has proposed the SCP role for `class`.
fn is_scp(request: &AssociationParameters, class: &str) -> bool {
    let mut roles = request.roles.iter();
    roles.any(|role| role.class == class && role.scp)
}

/// Returns the right that a peer needs in order to use a standard SOP class as it has proposed.
fn required_right(class: &str, peer_is_scp: bool) -> Option<Right> {
    let query = QUERY_RETRIEVE_CLASSES
        .iter()
        .find(|(uid, ..)| *uid == class);
    match query {
        Some((.., field::C_FIND)) => Some(Right::Query),
        Some(_) => Some(Right::Retrieve),
        None if class == STORAGE_COMMITMENT_CLASS => Some(Right::Commit),
        // A peer takes the SCP role for C-GET, whose own SOP class requires the right.
        None => (is_storage_class(class, false) && !peer_is_scp).then_some(Right::Store),
    }
}

/// Builds the A-ASSOCIATE-AC parameters for an association request.
fn build_acceptance(request: &AssociationParameters, peer: &Peer) -> AssociationParameters {
    let context_results = request.proposed_contexts.iter().map(|proposed| {
        let (result, syntax) =
            match select_transfer_syntax(proposed, peer, is_scp(request, &proposed.class)) {
                Ok(syntax) => (CONTEXT_ACCEPTED, syntax),
                Err(result) => (result, IMPLICIT_LITTLE.to_owned()),
            };
        ContextResult {
            id: proposed.id,
            result,
            syntax,
        }
    });
    let context_results: Vec<ContextResult> = context_results.collect();
    let is_accepted =
        |class: &str| {
            request.proposed_contexts.iter().zip(&context_results).any(
                |(proposed, context_result)| {
                    proposed.class == class && context_result.result == CONTEXT_ACCEPTED
                },
            )
        };
    let window = request.async_window.map(|(invoked, _)| {
        (
            if invoked == 0 {
                WINDOW_MAX
            } else {
                invoked.min(WINDOW_MAX)
            },
            1,
        )
    });
    let extended_negotiations = QUERY_RETRIEVE_CLASSES
        .iter()
        .filter(|(class, _, operation)| *operation == field::C_FIND && is_accepted(class))
        .filter_map(|(class, ..)| {
            request
                .extended_negotiations
                .iter()
                .find(|item| item.class == *class)
        })
        .map(find_options::accept)
        .collect();
    AssociationParameters {
        extended_negotiations,
        called_ae_title: request.called_ae_title.clone(),
        calling_ae_title: request.calling_ae_title.clone(),
        roles: request
            .roles
            .iter()
            .filter(|role| is_accepted(&role.class))
            .cloned()
            .collect(),
        context_results,
        pdu_bytes_max: PDU_BYTES_MAX,
        async_window: window,
        ..AssociationParameters::default()
    }
}

/// Selects the transfer syntax for a proposed presentation context.
///
/// The error is the reason for rejecting the context. A SOP class that the peer is not permitted to
/// use is reported as not supported.
fn select_transfer_syntax(
    proposed: &ProposedContext,
    peer: &Peer,
    peer_is_scp: bool,
) -> Result<String, u8> {
    let is_permitted = |operation| allows(&peer.allow, operation);
    let query = QUERY_RETRIEVE_CLASSES
        .iter()
        .find(|(uid, ..)| *uid == proposed.class);
    let is_allowed = match query {
        _ if proposed.class == VERIFICATION_CLASS => true,
        _ if proposed.class == STORAGE_COMMITMENT_CLASS => {
            is_permitted(Operation::StorageCommitment)
        }
        Some((.., field::C_FIND)) => is_permitted(Operation::Find),
        Some(_) => is_permitted(Operation::Retrieve),
        None if is_storage_class(&proposed.class, peer.accept_private) => {
            is_permitted(Operation::Store) || (peer_is_scp && is_permitted(Operation::Retrieve))
        }
        None => false,
    };
    if !is_allowed {
        return Err(ABSTRACT_SYNTAX_NOT_SUPPORTED);
    }
    let uncompressed = [EXPLICIT_LITTLE, IMPLICIT_LITTLE]
        .into_iter()
        .find(|uid| proposed.syntaxes.iter().any(|syntax| syntax == uid));
    let sends_uncompressed =
        peer_is_scp && uncompressed.is_some() && !VIDEO_CLASSES.contains(&proposed.class.as_str());
    if is_storage_class(&proposed.class, peer.accept_private) && !sends_uncompressed {
        return select_syntax(&proposed.syntaxes, |uid| {
            is_storage_syntax(uid, peer.accept_private)
        })
        .cloned()
        .ok_or(TRANSFER_SYNTAXES_NOT_SUPPORTED);
    }
    // The gateway encodes its own data sets uncompressed, and it can transcode outgoing instances
    // to these syntaxes.
    uncompressed
        .map(str::to_owned)
        .ok_or(TRANSFER_SYNTAXES_NOT_SUPPORTED)
}

/// Serves one association, and records the outcome of each request.
struct Session {
    gateway: Arc<Gateway>,
    reporter: Reporter,
    connection: Connection,
    system: RemoteSystem,
    /// The AE titles of the association request.
    titles: AssociationParameters,
    /// The services, and the configuration under which the peer was admitted to them.
    current: Mutex<(Arc<ClusterConfig>, Arc<Services>)>,
    /// Whether this association has sent an instance.
    has_stored: AtomicBool,
}

impl Session {
    /// Admits the peer again if the configuration has changed, because a router can keep its
    /// association open for months.
    fn services(&self) -> io::Result<Arc<Services>> {
        let config = self.gateway.config();
        let mut current = self.current.lock();
        if !Arc::ptr_eq(&current.0, &config) {
            let attempt = attempt(&self.gateway, &config, &self.connection, &self.titles);
            let peer = attempt
                .admit()
                .map_err(|denial| io::Error::other(attempt.report(denial)))?;
            *current = (
                config,
                Services::new(&self.gateway, &self.reporter, peer, &self.connection),
            );
        }
        Ok(current.1.clone())
    }

    /// Makes the instances of this association visible to searches.
    async fn flush(&self) {
        if self.has_stored.load(Ordering::Relaxed) {
            self.gateway.client.coordinator().flush().await;
        }
    }
}

impl Service for Session {
    fn serve(self: Arc<Self>, request: DimseRequest) -> BoxFuture<'static, io::Result<()>> {
        let operation = match request.command.field() {
            field::C_ECHO => "C-ECHO",
            field::C_STORE => "C-STORE",
            field::C_FIND => "C-FIND",
            field::C_MOVE => "C-MOVE",
            field::C_GET => "C-GET",
            field::N_ACTION => "storage commitment request",
            _ => "request",
        };
        Box::pin(async move {
            let failure = request.failure.clone();
            if request.command.field() == field::C_STORE {
                self.has_stored.store(true, Ordering::Relaxed);
            } else {
                self.flush().await;
            }
            let result = async { self.services()?.serve(request).await }.await;
            let activity = &self.gateway.activity;
            match (failure.get(), &result) {
                (Some(cause), _) => activity.record_failure(&self.system, operation, cause),
                (None, Err(error)) => {
                    activity.record_failure(&self.system, operation, &error.to_string())
                }
                (None, Ok(())) => activity.record_success(&self.system, operation),
            }
            result
        })
    }

    fn release(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.flush())
    }
}

/// Dispatches the requests of one association to the DIMSE services.
struct Services {
    peer: Arc<Peer>,
    /// The address and the certificate of the peer, for the audit log.
    endpoint: Endpoint,
    store: StoreService,
    find: FindService,
    retrieve: RetrieveService,
    commitment: CommitmentService,
}

impl Services {
    fn new(
        gateway: &Arc<Gateway>,
        reporter: &Reporter,
        peer: Peer,
        connection: &Connection,
    ) -> Arc<Self> {
        let peer = Arc::new(peer);
        Arc::new(Self {
            store: StoreService::new(gateway.clone(), peer.clone(), connection.address),
            find: FindService::new(gateway.client.clone(), peer.clone()),
            retrieve: RetrieveService::new(gateway.clone(), peer.clone()),
            commitment: CommitmentService::new(reporter.clone(), peer.clone()),
            endpoint: connection.endpoint(),
            peer,
        })
    }
}

/// Returns the subject to which a C-MOVE request sends instances, or `None` if `command` is another
/// request or its Move Destination is invalid. The subject is sent to the nodes in a header, so the
/// peer must not be able to choose its size.
fn move_recipient(command: &Command) -> Option<String> {
    if command.field() != field::C_MOVE {
        return None;
    }
    let destination = command.0.ascii(tags::MOVE_DESTINATION);
    validate_ae_title(&destination).ok()?;
    Some(format!("ae/{destination}"))
}

impl Service for Services {
    fn serve(self: Arc<Self>, request: DimseRequest) -> BoxFuture<'static, io::Result<()>> {
        let recipient = move_recipient(&request.command);
        let has_recipient = recipient.is_some();
        let actor = Actor {
            client: format!("ae/{}", request.association.peer_ae_title),
            client_endpoint: self.endpoint,
            recipient: recipient.unwrap_or_default(),
            allow_stale: matches!(
                request.command.field(),
                field::C_FIND | field::C_MOVE | field::C_GET
            ),
            ..Actor::default()
        };
        Box::pin(
            TraceContext::current()
                .with_actor(Some(actor))
                .attach(async move {
                    let class = request.context()?.sop_class.clone();
                    let operation = request.command.field();
                    let has_right = required_right(&class, false)
                        .is_none_or(|right| self.peer.allow.contains(&right));
                    let is_query = |field: u16| {
                        has_right
                            && QUERY_RETRIEVE_CLASSES
                                .iter()
                                .any(|(uid, _, class_field)| *uid == class && *class_field == field)
                    };
                    match operation {
                        field::C_ECHO => {
                            request
                                .respond(&request.command.response(status::SUCCESS))
                                .await
                        }
                        field::C_STORE
                            if is_storage_class(&class, self.peer.accept_private)
                                && allows(&self.peer.allow, Operation::Store) =>
                        {
                            self.store.handle(request).await
                        }
                        field::C_FIND if is_query(operation) => self.find.handle(request).await,
                        field::C_MOVE if is_query(operation) && !has_recipient => {
                            let response = request
                                .command
                                .response(status::MOVE_DESTINATION_UNKNOWN)
                                .with_comment("the Move Destination is not a valid AE title");
                            request.respond(&response).await
                        }
                        field::C_MOVE if is_query(operation) => {
                            self.retrieve.handle_move(request).await
                        }
                        field::C_GET if is_query(operation) => {
                            self.retrieve.handle_get(request).await
                        }
                        field::N_ACTION if has_right && class == STORAGE_COMMITMENT_CLASS => {
                            self.commitment.handle(request).await
                        }
                        _ => {
                            let response = request.command.response(status::UNRECOGNIZED_OPERATION);
                            // Any data set that follows the command is discarded.
                            request
                                .respond(&response.with_comment(
                                    "operation not supported or not allowed for this SOP Class",
                                ))
                                .await
                        }
                    }
                }),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peer(rights: &[Right], accept_private: bool) -> Peer {
        Peer {
            allow: rights.to_vec(),
            accept_private,
            ..Peer::default()
        }
    }

    fn select(
        class: &str,
        syntaxes: &[&str],
        peer: &Peer,
        peer_is_scp: bool,
    ) -> Result<String, u8> {
        let syntaxes = syntaxes.iter().map(|&syntax| syntax.to_owned()).collect();
        select_transfer_syntax(
            &ProposedContext {
                id: 1,
                class: class.to_owned(),
                syntaxes,
            },
            peer,
            peer_is_scp,
        )
    }

    /// A peer sends a Move Destination that would exceed the header limit of a node connection.
    #[test]
    fn oversized_move_destination_is_not_forwarded() {
        let recipient = |destination: &str| {
            let command = Command::request(field::C_MOVE, 1);
            move_recipient(&command.with_text(tags::MOVE_DESTINATION, destination))
        };
        assert_eq!(recipient("VIEWER").as_deref(), Some("ae/VIEWER"));
        assert_eq!(recipient(&"A".repeat(20_000)), None);
    }

    const CT: &str = "1.2.840.10008.5.1.4.1.1.2";
    const JPEG: &str = "1.2.840.10008.1.2.4.70";

    fn peer_with_all_rights() -> Peer {
        peer(&[Right::Store, Right::Query, Right::Retrieve], false)
    }

    #[test]
    fn incoming_instances_use_the_first_proposed_syntax() {
        let sender = peer_with_all_rights();
        assert_eq!(
            select(CT, &[JPEG, IMPLICIT_LITTLE], &sender, false).as_deref(),
            Ok(JPEG)
        );
    }

    #[test]
    fn outgoing_instances_prefer_an_uncompressed_syntax_except_for_video() {
        let receiver = peer_with_all_rights();
        assert_eq!(
            select(CT, &[JPEG, IMPLICIT_LITTLE], &receiver, true).as_deref(),
            Ok(IMPLICIT_LITTLE)
        );
        assert_eq!(select(CT, &[JPEG], &receiver, true).as_deref(), Ok(JPEG));
        assert_eq!(
            select(VIDEO_CLASSES[0], &[JPEG, EXPLICIT_LITTLE], &receiver, true).as_deref(),
            Ok(JPEG)
        );
    }

    #[test]
    fn private_uids_require_accept_private() {
        let sender = peer_with_all_rights();
        assert_eq!(select(CT, &["1.2.3"], &sender, false), Err(4));
        assert_eq!(select("1.2.276.0.1", &["1.2.3"], &sender, false), Err(3));
        assert_eq!(
            select(
                "1.2.276.0.1",
                &["1.2.3"],
                &peer(&[Right::Store], true),
                false
            )
            .as_deref(),
            Ok("1.2.3")
        );
    }

    #[test]
    fn queries_use_an_uncompressed_syntax() {
        let viewer = peer_with_all_rights();
        assert_eq!(
            select(
                QUERY_RETRIEVE_CLASSES[0].0,
                &[JPEG, EXPLICIT_LITTLE],
                &viewer,
                false
            )
            .as_deref(),
            Ok(EXPLICIT_LITTLE)
        );
    }

    #[test]
    fn storage_commitment_is_a_separate_right() {
        let accepts = |rights: &[Right], class: &str| {
            select(class, &[IMPLICIT_LITTLE], &peer(rights, false), false).is_ok()
        };
        assert!(accepts(&[Right::Commit], STORAGE_COMMITMENT_CLASS));
        assert!(!accepts(&[Right::Store], STORAGE_COMMITMENT_CLASS));
        assert!(!accepts(&[Right::Commit], CT));
    }

    #[test]
    fn context_is_rejected_without_the_required_right() {
        let viewer = peer(&[Right::Query], false);
        assert_eq!(select(CT, &[JPEG], &viewer, false), Err(3));
        assert_eq!(
            select(
                QUERY_RETRIEVE_CLASSES[1].0,
                &[EXPLICIT_LITTLE],
                &viewer,
                false
            ),
            Err(3)
        );
    }
}
