//! [`TonicPeer`] implements the `Peer` trait over gRPC with mutual TLS.
//!
//! # Invariants
//!
//! - Each target has separate connections for consensus, control, bulk data and uploads, so a Raft
//!   message never waits behind a shard.
//! - A call fails when its connection has made no progress for the idle timeout. While the
//!   connection makes progress, the server applies the same timeout to the handler.
//! - An error has class `Retry` only if the request was certainly not sent, the server returned
//!   that class, or the request is read-only. Otherwise, a request that was sent and got no
//!   response has class `Unknown`.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use http::{HeaderValue, Method as HttpMethod, Request as HttpRequest, StatusCode, Uri, header};
use metrics::{counter, histogram};
use pacsvault_model::{
    ids::{NodeName, WallMillis},
    layout::{Layout, NodeState},
    limits::MESSAGE_BYTES_MAX,
};
use pacsvault_ports::{
    BoxFuture,
    links::Links,
    peer::{
        CALL_DURATION_MAX, Class, ErrorCode, Lane, Method, Peer, Reply, Request, RequestError,
        Target,
    },
};
use pacsvault_security::{Credentials, tls};
use parking_lot::{Mutex, RwLock};
use tokio::time::{Instant, timeout_at};

use crate::{
    batching::ReadBatcher,
    call::{FORWARD_TO, HANDLER_TIMEOUT, STALE_SINCE},
    frames::{Frames, Payload, ReadError, read_message},
    limits,
    link::{Link, RequestBody},
    status::{error_from_status, read_status},
};

/// The connections to one target.
struct Connections {
    consensus: Arc<Link>,
    control: Arc<Link>,
    bulk: Vec<Arc<Link>>,
    uploads: Arc<Link>,
    /// Carries small shards that follow each other closely, with CUBIC (see ADR 5).
    series: Arc<Link>,
    small_shard_sent_at: Mutex<Option<Instant>>,
    /// The round-robin counter for `bulk`.
    next_bulk: AtomicUsize,
    shard_reads: ReadBatcher,
}

impl Connections {
    fn call(
        &self,
        peer: Option<NodeName>,
        request: Request,
        idle_timeout: Duration,
    ) -> BoxFuture<'static, Result<Reply, RequestError>> {
        let is_read_only = request.is_read_only();
        let (forward_to, request) = match request {
            Request::Forward { node, request } => (Some(node), *request),
            request => (None, request),
        };
        let (method, payload) = match encode_request(request) {
            Ok(encoded) => encoded,
            Err(error) => return Box::pin(std::future::ready(Err(error))),
        };
        let link = self.link_for(method, payload.message_bytes()).clone();
        let response = call_until_stalled(link, method, payload, forward_to, idle_timeout);
        let response = async move {
            response.await.map_err(|error| {
                if is_read_only {
                    reclassify_read_error(error)
                } else {
                    error
                }
            })
        };
        match peer {
            Some(peer) => Box::pin(record_peer_metrics(peer, method, response)),
            None => Box::pin(response),
        }
    }

    fn link_for(&self, method: Method, message_bytes: usize) -> &Arc<Link> {
        if method == Method::PutShard && message_bytes <= limits::SERIES_MESSAGE_BYTES_MAX {
            let previous = self.small_shard_sent_at.lock().replace(Instant::now());
            if previous.is_some_and(|sent_at| sent_at.elapsed() < limits::SERIES_PAUSE_MAX) {
                return &self.series;
            }
        }
        self.link(method.spec().lane)
    }

    fn link(&self, lane: Lane) -> &Arc<Link> {
        match lane {
            Lane::Consensus => &self.consensus,
            Lane::Control => &self.control,
            Lane::Uploads => &self.uploads,
            Lane::Bulk => {
                &self.bulk[self.next_bulk.fetch_add(1, Ordering::Relaxed) % self.bulk.len()]
            }
        }
    }
}

/// Sends requests to nodes and authenticates with the certificate of this process. Calls must run
/// inside a Tokio runtime.
pub struct TonicPeer {
    credentials: RwLock<Arc<Credentials>>,
    source: Option<IpAddr>,
    targets: Mutex<BTreeMap<Target, Arc<Connections>>>,
    links: Arc<Links>,
}

impl TonicPeer {
    /// Creates a client that presents `credentials`. The operating system chooses the source
    /// address.
    pub fn new(credentials: Arc<Credentials>) -> Self {
        Self::with_source(None, credentials)
    }

    /// Creates a client that presents `credentials` and connects from `source`, which must be a
    /// local address ([`crate::check_source`]). If `source` is `None`, the operating system chooses
    /// it.
    pub fn with_source(source: Option<IpAddr>, credentials: Arc<Credentials>) -> Self {
        Self {
            credentials: RwLock::new(credentials),
            source,
            targets: Mutex::new(BTreeMap::new()),
            links: Arc::default(),
        }
    }

    /// Uses `credentials` for all future calls. Calls in progress finish on their existing
    /// connections.
    pub fn reload(&self, credentials: Arc<Credentials>) {
        *self.credentials.write() = credentials;
        self.targets.lock().clear();
    }

    /// Returns a connection to `target` for `lane`.
    pub(crate) fn link(&self, target: &Target, lane: Lane) -> Result<Arc<Link>, RequestError> {
        Ok(self.connections(target)?.link(lane).clone())
    }

    fn connections(&self, target: &Target) -> Result<Arc<Connections>, RequestError> {
        let mut targets = self.targets.lock();
        if let Some(connections) = targets.get(target) {
            return Ok(connections.clone());
        }
        if targets.len() >= limits::TARGETS_MAX {
            targets.clear();
        }
        let credentials = self.credentials.read().clone();
        let config = tls::client_config(&credentials, target.name.as_ref().map(NodeName::as_str))
            .map_err(|error| {
            RequestError::new(
                Class::Reject,
                ErrorCode::UntrustedCertificate,
                error.to_string(),
            )
        })?;
        let link = |connect_timeout, congestion_control| {
            Link::new(
                target.address.clone(),
                self.source,
                config.clone(),
                connect_timeout,
                congestion_control,
            )
        };
        let connections = Arc::new(Connections {
            consensus: link(limits::CONNECT_TIMEOUT, None),
            control: link(limits::CONNECT_TIMEOUT, None),
            bulk: (0..limits::BULK_CONNECTIONS)
                .map(|_| link(limits::BULK_CONNECT_TIMEOUT, None))
                .collect(),
            uploads: link(limits::BULK_CONNECT_TIMEOUT, None),
            series: link(limits::BULK_CONNECT_TIMEOUT, Some("cubic")),
            small_shard_sent_at: Mutex::default(),
            next_bulk: AtomicUsize::new(0),
            shard_reads: ReadBatcher::default(),
        });
        targets.insert(target.clone(), connections.clone());
        Ok(connections)
    }
}

impl Peer for TonicPeer {
    fn links(&self) -> Arc<Links> {
        self.links.clone()
    }

    fn call(
        &self,
        target: &Target,
        request: Request,
        idle_timeout: Duration,
    ) -> BoxFuture<'static, Result<Reply, RequestError>> {
        let connections = match self.connections(target) {
            Ok(connections) => connections,
            Err(error) => return Box::pin(std::future::ready(Err(error))),
        };
        let peer = target.name.clone();
        let Request::GetShard(get) = request else {
            return connections.call(peer, request, idle_timeout);
        };
        Box::pin(async move {
            let send = |request| connections.call(peer.clone(), request, idle_timeout);
            connections.shard_reads.read(get, send).await
        })
    }
}

/// Resolves the host names of all members in the background, so that this process can fail over to
/// any of them during a DNS outage. [`TonicPeer`] does this for each layout that it receives.
pub fn prefetch_addresses(layout: &Layout) {
    for node in layout.nodes.values() {
        if node.state != NodeState::Removed {
            pacsvault_runtime::dns::prefetch(&node.address);
        }
    }
}

fn encode_request(request: Request) -> Result<(Method, Payload), RequestError> {
    let payload: Payload = request.encode().ok_or_else(|| {
        let text = format!("internal error: {request:?} cannot be sent over the network");
        RequestError::new(Class::Reject, ErrorCode::Unsupported, text)
    })?;
    if payload.message_bytes() > MESSAGE_BYTES_MAX {
        let text = format!(
            "the message size of {} bytes exceeds the limit of {MESSAGE_BYTES_MAX} bytes",
            payload.message_bytes()
        );
        return Err(RequestError::new(
            Class::Reject,
            ErrorCode::RequestTooLarge,
            text,
        ));
    }
    Ok((request.method(), payload))
}

fn decode_reply(method: Method, frames: Frames) -> Result<Reply, RequestError> {
    Reply::decode(method, frames).map_err(|invalid| {
        let text = format!("malformed response from {}: {invalid}", method.spec().path);
        RequestError::new(Class::Bug, ErrorCode::Internal, text)
    })
}

/// Converts class `Unknown` to `Retry`. A read-only request has no effect, so its outcome is never
/// in doubt.
fn reclassify_read_error(error: RequestError) -> RequestError {
    let class = if error.class == Class::Unknown {
        Class::Retry
    } else {
        error.class
    };
    RequestError { class, ..error }
}

/// Records the response time of a node, or the failure to reach it. Node names come from the
/// layout, so the label has bounded cardinality.
async fn record_peer_metrics(
    peer: NodeName,
    method: Method,
    response: impl Future<Output = Result<Reply, RequestError>>,
) -> Result<Reply, RequestError> {
    let started_at = Instant::now();
    let result = response.await;
    match &result {
        Err(error) if error.is_connection_failure() => {
            counter!("pacsvault_peer_failures_total", "peer" => peer.to_string(), "code" => error.code.as_str())
                .increment(1);
        }
        // The duration of a repair reflects the amount of work and not the responsiveness of the
        // peer.
        _ if method == Method::Repair => {}
        _ => {
            let lane = method.spec().lane.name();
            histogram!("pacsvault_peer_request_duration_seconds", "peer" => peer.to_string(), "channel" => lane)
                .record(started_at.elapsed());
        }
    }
    result
}

async fn call_until_stalled(
    link: Arc<Link>,
    method: Method,
    payload: Payload,
    forward_to: Option<NodeName>,
    idle_timeout: Duration,
) -> Result<Reply, RequestError> {
    let started_at = Instant::now();
    let progress = match timeout_at(started_at + idle_timeout, link.ready()).await {
        Ok(ready) => ready?,
        Err(_) => {
            let text = format!("connection timed out after {} ms", idle_timeout.as_millis());
            return Err(RequestError::new(
                Class::Retry,
                ErrorCode::NodeUnreachable,
                text,
            ));
        }
    };
    let mut request = build_http_request(method, payload, idle_timeout)?;
    if let Some(node) = forward_to {
        let name = HeaderValue::from_str(node.as_str()).expect("a DNS label");
        request.headers_mut().insert(FORWARD_TO, name);
    }
    let exchange = timeout_at(
        started_at + CALL_DURATION_MAX,
        exchange(&link, method, request),
    );
    let text = tokio::select! {
        biased;
        finished = exchange => match finished {
            Ok(result) => return result,
            Err(_) => format!("the transfer took more than {} s", CALL_DURATION_MAX.as_secs()),
        },
        () = progress.stalled(started_at, idle_timeout) => {
            format!("no response or progress for {} ms", idle_timeout.as_millis())
        }
    };
    Err(RequestError::new(Class::Unknown, ErrorCode::Timeout, text))
}

fn build_http_request(
    method: Method,
    payload: Payload,
    handler_timeout: Duration,
) -> Result<HttpRequest<RequestBody>, RequestError> {
    let millis = handler_timeout.as_millis().clamp(1, 99_999_999);
    let timeout = HeaderValue::from_str(&format!("{millis}m"))
        .expect("digits and a unit are a valid header value");
    let uri = Uri::builder()
        .scheme("https")
        .authority(tls::SERVER_NAME)
        .path_and_query(method.spec().path)
        .build();
    let uri =
        uri.map_err(|error| RequestError::new(Class::Bug, ErrorCode::Internal, error.to_string()))?;
    let mut request = HttpRequest::new(RequestBody::Unary(payload));
    *request.method_mut() = HttpMethod::POST;
    *request.uri_mut() = uri;
    let headers = request.headers_mut();
    headers.insert(
        header::CONTENT_TYPE,
        HeaderValue::from_static("application/grpc"),
    );
    headers.insert(HANDLER_TIMEOUT, timeout);
    Ok(request)
}

async fn exchange(
    link: &Arc<Link>,
    method: Method,
    request: HttpRequest<RequestBody>,
) -> Result<Reply, RequestError> {
    let (head, body) = link.send(request).await?.into_parts();
    if head.status != StatusCode::OK {
        let text = format!("expected a gRPC response, got HTTP status {}", head.status);
        return Err(RequestError::new(
            Class::Unknown,
            ErrorCode::ConnectionLost,
            text,
        ));
    }
    // A malformed time must not make a stale reply appear current.
    let stale_since = head.headers.get(STALE_SINCE).map(|value| {
        let millis = value.to_str().ok().and_then(|text| text.parse().ok());
        WallMillis(millis.unwrap_or(0))
    });
    if let Some(status) = read_status(head.headers) {
        return Err(error_from_status(&status, true));
    }
    let (frames, trailers) = match read_message(body, MESSAGE_BYTES_MAX, |_| true).await {
        Ok(message) => message,
        Err(ReadError::Stream(error)) => return Err(link.response_body_error(&error)),
        Err(error) => {
            return Err(RequestError::new(
                Class::Unknown,
                ErrorCode::ConnectionLost,
                error.to_string(),
            ));
        }
    };
    match trailers.and_then(read_status) {
        Some(status) if status.code() == tonic::Code::Ok => {
            let reply = decode_reply(method, frames)?;
            if let Reply::GetLayout(layout) = &reply {
                prefetch_addresses(layout);
            }
            Ok(reply.with_stale_since(stale_since))
        }
        Some(status) => Err(error_from_status(&status, true)),
        None => Err(RequestError::new(
            Class::Unknown,
            ErrorCode::ConnectionLost,
            "the response has no grpc-status",
        )),
    }
}
