//! [`TonicPeer`]: the `Peer` port over gRPC and mutual TLS.
//!
//! **Invariants.** Each target has connections of its own for consensus, for control and for bulk data, so a Raft
//! message never waits behind a shard. Every call ends by its deadline. A fault is of class `Retry` only if the request
//! surely was not sent, or the other side said so; once it was sent, silence is `Unknown`.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    sync::{
        Arc, Mutex, PoisonError, RwLock,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use http::{HeaderValue, Method as HttpMethod, Request as HttpRequest, StatusCode, Uri, header};
use metrics::{counter, histogram};
use pacsvault_model::{ids::NodeName, limits::MESSAGE_BYTES_MAX};
use pacsvault_ports::{
    BoxFuture,
    peer::{Class, ErrorCode, Lane, Method, Peer, Reply, Request, RequestError, Target},
};
use pacsvault_security::{Credentials, tls};
use tokio::time::{Instant, timeout_at};
use tonic::Status;

use crate::{
    call::PASS_TO,
    fault::fault_of,
    frames::{Frames, Payload, ReadError, read_message},
    limits,
    link::{Link, Sent},
};

/// Connections to one target.
struct Links {
    consensus: Arc<Link>,
    control: Arc<Link>,
    bulk: Vec<Arc<Link>>,
    uploads: Arc<Link>,
    turn: AtomicUsize,
}

impl Links {
    fn link(&self, lane: Lane) -> &Arc<Link> {
        match lane {
            Lane::Consensus => &self.consensus,
            Lane::Control => &self.control,
            Lane::Uploads => &self.uploads,
            Lane::Bulk => &self.bulk[self.turn.fetch_add(1, Ordering::Relaxed) % self.bulk.len()],
        }
    }
}

/// Sends requests to nodes with the certificate of this process. Needs a tokio runtime around its calls.
pub struct TonicPeer {
    credentials: RwLock<Arc<Credentials>>,
    source: Option<IpAddr>,
    targets: Mutex<BTreeMap<Target, Arc<Links>>>,
}

impl TonicPeer {
    /// A peer that shows `credentials` and dials from wherever the system likes.
    pub fn new(credentials: Arc<Credentials>) -> Self {
        Self::dialling_from(None, credentials)
    }

    /// A peer that shows `credentials` and dials from `source`, an address of this machine ([`crate::check_source`]).
    pub fn dialling_from(source: Option<IpAddr>, credentials: Arc<Credentials>) -> Self {
        Self { credentials: RwLock::new(credentials), source, targets: Mutex::new(BTreeMap::new()) }
    }

    /// Shows other credentials from now on. Calls in progress end on the connections they have.
    pub fn reload(&self, credentials: Arc<Credentials>) {
        *self.credentials.write().unwrap_or_else(PoisonError::into_inner) = credentials;
        self.targets.lock().unwrap_or_else(PoisonError::into_inner).clear();
    }

    /// The connection of `target` for a thin client of the `Archive` service.
    pub(crate) fn link(&self, target: &Target, lane: Lane) -> Result<Arc<Link>, RequestError> {
        Ok(self.links(target)?.link(lane).clone())
    }

    fn links(&self, target: &Target) -> Result<Arc<Links>, RequestError> {
        let mut targets = self.targets.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(links) = targets.get(target) {
            return Ok(links.clone());
        }
        if targets.len() >= limits::TARGETS_MAX {
            targets.clear();
        }
        let credentials = self.credentials.read().unwrap_or_else(PoisonError::into_inner).clone();
        let config = tls::client_config(&credentials, target.name.as_ref().map(NodeName::as_str))
            .map_err(|error| RequestError::new(Class::Reject, ErrorCode::UntrustedCertificate, error.to_string()))?;
        let link = || Link::new(target.address.clone(), self.source, config.clone());
        let links = Arc::new(Links {
            consensus: link(),
            control: link(),
            bulk: (0..limits::BULK_CONNECTIONS).map(|_| link()).collect(),
            uploads: link(),
            turn: AtomicUsize::new(0),
        });
        targets.insert(target.clone(), links.clone());
        Ok(links)
    }
}

impl Peer for TonicPeer {
    fn call(
        &self,
        target: &Target,
        request: Request,
        deadline: Duration,
    ) -> BoxFuture<'static, Result<Reply, RequestError>> {
        let only_reads = request.only_reads();
        let (passed_to, request) = match request {
            Request::For { node, request } => (Some(node), *request),
            request => (None, request),
        };
        let prepared = encode_request(request).and_then(|(method, payload)| {
            if payload.message_bytes() > MESSAGE_BYTES_MAX {
                let text = format!(
                    "the message size of {} bytes exceeds the limit of {MESSAGE_BYTES_MAX} bytes",
                    payload.message_bytes()
                );
                return Err(RequestError::new(Class::Reject, ErrorCode::RequestTooLarge, text));
            }
            Ok((self.link(target, method.spec().lane)?, method, payload))
        });
        match prepared {
            Ok((link, method, payload)) => {
                let called = call(link, method, payload, passed_to, deadline);
                let called =
                    async move { called.await.map_err(|fault| if only_reads { of_a_read(fault) } else { fault }) };
                match target.name.clone() {
                    Some(peer) => Box::pin(timed(peer, method, called)),
                    None => Box::pin(called),
                }
            }
            Err(fault) => Box::pin(std::future::ready(Err(fault))),
        }
    }
}

fn encode_request(request: Request) -> Result<(Method, Payload), RequestError> {
    let payload = request.encode().ok_or_else(|| {
        let text = format!("internal error: {request:?} cannot be sent over the network");
        RequestError::new(Class::Reject, ErrorCode::Unsupported, text)
    })?;
    Ok((request.method(), payload))
}

fn decode_reply(method: Method, frames: Frames) -> Result<Reply, RequestError> {
    Reply::decode(method, frames).map_err(|invalid| {
        let text = format!("malformed response from {}: {invalid}", method.spec().path);
        RequestError::new(Class::Bug, ErrorCode::Internal, text)
    })
}

/// A question that was not answered leaves nothing in doubt.
fn of_a_read(fault: RequestError) -> RequestError {
    let class = if fault.class == Class::Unknown { Class::Retry } else { fault.class };
    RequestError { class, ..fault }
}

/// Tells how long a node took to answer, and when it did not. Names are those of the layout, so there are few.
async fn timed(
    peer: NodeName,
    method: Method,
    called: impl Future<Output = Result<Reply, RequestError>>,
) -> Result<Reply, RequestError> {
    let began = Instant::now();
    let answered = called.await;
    match &answered {
        Err(fault)
            if matches!(
                fault.code,
                ErrorCode::ConnectionLost
                    | ErrorCode::Timeout
                    | ErrorCode::UntrustedCertificate
                    | ErrorCode::NodeUnreachable
            ) =>
        {
            counter!("pacsvault_peer_failures_total", "peer" => peer.to_string(), "code" => fault.code.as_str())
                .increment(1);
        }
        // It lasts as long as the work, whoever does it.
        _ if method == Method::Repair => {}
        _ => {
            let lane = method.spec().lane.name();
            histogram!("pacsvault_peer_request_duration_seconds", "peer" => peer.to_string(), "channel" => lane)
                .record(began.elapsed());
        }
    }
    answered
}

async fn call(
    link: Arc<Link>,
    method: Method,
    payload: Payload,
    passed_to: Option<NodeName>,
    deadline: Duration,
) -> Result<Reply, RequestError> {
    let end = Instant::now() + deadline;
    match timeout_at(end, link.ready()).await {
        Ok(ready) => ready?,
        Err(_) => {
            let text = format!("connection timed out after {} ms", deadline.as_millis());
            return Err(RequestError::new(Class::Retry, ErrorCode::NodeUnreachable, text));
        }
    }
    let mut request = request(method, payload, end.saturating_duration_since(Instant::now()))?;
    if let Some(node) = passed_to {
        let name = HeaderValue::from_str(node.as_str()).expect("a DNS label");
        request.headers_mut().insert(PASS_TO, name);
    }
    let exchange = exchange(&link, method, request);
    timeout_at(end, exchange).await.unwrap_or_else(|_| {
        let text = format!("no response within {} ms", deadline.as_millis());
        Err(RequestError::new(Class::Unknown, ErrorCode::Timeout, text))
    })
}

fn request(method: Method, payload: Payload, left: Duration) -> Result<HttpRequest<Sent>, RequestError> {
    let millis = left.as_millis().clamp(1, 99_999_999);
    let timeout = HeaderValue::from_str(&format!("{millis}m")).expect("digits and a letter");
    let uri = Uri::builder().scheme("https").authority(tls::SERVER_NAME).path_and_query(method.spec().path).build();
    let uri = uri.map_err(|error| RequestError::new(Class::Bug, ErrorCode::Internal, error.to_string()))?;
    let mut request = HttpRequest::new(Sent::Unary(payload));
    *request.method_mut() = HttpMethod::POST;
    *request.uri_mut() = uri;
    let headers = request.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    headers.insert("grpc-timeout", timeout);
    Ok(request)
}

async fn exchange(link: &Arc<Link>, method: Method, request: HttpRequest<Sent>) -> Result<Reply, RequestError> {
    let (head, body) = link.send(request).await?.into_parts();
    if head.status != StatusCode::OK {
        let text = format!("expected a gRPC response, got HTTP status {}", head.status);
        return Err(RequestError::new(Class::Unknown, ErrorCode::ConnectionLost, text));
    }
    if let Some(status) = Status::from_header_map(&head.headers) {
        return Err(fault_of(&status, true));
    }
    let (frames, trailers) = match read_message(body, MESSAGE_BYTES_MAX, |_| true).await {
        Ok(read) => read,
        Err(ReadError::Broken(error)) => return Err(link.broken_fault(&error)),
        Err(error) => return Err(RequestError::new(Class::Unknown, ErrorCode::ConnectionLost, error.to_string())),
    };
    match trailers.as_ref().and_then(Status::from_header_map) {
        Some(status) if status.code() == tonic::Code::Ok => decode_reply(method, frames),
        Some(status) => Err(fault_of(&status, true)),
        None => Err(RequestError::new(Class::Unknown, ErrorCode::ConnectionLost, "the response has no grpc-status")),
    }
}
