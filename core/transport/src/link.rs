//! One HTTP/2 connection to one target, which is established on demand and again after it fails.
//!
//! # Invariants
//!
//! - A link has at most one connection attempt (a dial) in progress. The dial outlives the callers
//!   that wait for it, so callers with short deadlines cannot prevent a slow connection from ever
//!   being established.
//! - A failed dial is reported only to the callers that waited for it. The next caller dials again
//!   immediately.
//! - A link retries a request only if it was certainly not sent.
//! - A request that was sent fails with class `Retry` only if the server rejected our certificate
//!   with a TLS alert before it had sent any response on that connection.
//! - A link never sends headers that exceed the server's limit.
//! - A link sends no new request on a connection whose server certificate has expired.
//! - A link with a source address never connects from another address.
//! - A dial waits for DNS only if this process has never resolved the host name.
//! - Each address of a host name has its own timeout. An address that drops packets delays the next
//!   one by [`limits::CONNECTION_ATTEMPT_DELAY`] but does not prevent it from being tried (RFC
//!   8305, "Happy Eyeballs").

use std::{
    io,
    net::{IpAddr, SocketAddr},
    pin::Pin,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use futures::{
    FutureExt, StreamExt,
    future::{BoxFuture, Shared},
    stream::FuturesUnordered,
};
use http::{HeaderValue, Request, Response, header};
use hyper::{
    body::{Body, Frame, Incoming, SizeHint},
    client::conn::http2::{Builder, SendRequest},
};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use pacsvault_model::ids::WallMillis;
use pacsvault_ports::{
    peer::{CALL_DURATION_MAX, Class, ErrorCode, RequestError},
    task,
    trace_context::{current_actor, current_request_id},
};
use pacsvault_security::{
    Expiry,
    tls::{SERVER_NAME, rejection_reason},
};
use parking_lot::{Mutex, MutexGuard};
use rustls::{ClientConfig, pki_types::ServerName};
use tokio::{
    io::BufReader,
    net::{TcpSocket, TcpStream},
    time::{sleep, timeout},
};
use tokio_rustls::TlsConnector;
use tonic::Status;

use crate::{
    call::REQUEST_ID,
    caller::certificate_time,
    cork::Corked,
    frames::Payload,
    limits, metadata,
    progress::{MonitoredSocket, Progress},
};

/// The body of an outgoing request.
pub enum RequestBody {
    /// A single message that this crate has framed.
    Unary(Payload),
    /// A body that a generated tonic client produced.
    Stream(tonic::body::Body),
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        match &mut *self {
            Self::Unary(payload) => Pin::new(payload)
                .poll_frame(cx)
                .map(|frame| frame.map(|frame| frame.map_err(|never| match never {}))),
            Self::Stream(body) => Pin::new(body).poll_frame(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Unary(payload) => payload.is_end_stream(),
            Self::Stream(body) => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Unary(payload) => payload.size_hint(),
            Self::Stream(body) => body.size_hint(),
        }
    }
}

/// The history of one connection, which is used to classify its errors.
#[derive(Default)]
struct ConnectionStatus {
    /// Whether response headers have arrived, which shows that the server has accepted our
    /// certificate.
    has_responded: AtomicBool,
    /// The reason why the connection failed. It is included in the errors of the affected calls.
    failure: OnceLock<String>,
}

#[derive(Clone)]
struct OpenConnection {
    sender: SendRequest<RequestBody>,
    status: Arc<ConnectionStatus>,
    progress: Arc<Progress>,
    /// The expiry time of the server's certificate.
    expires_at: WallMillis,
}

impl OpenConnection {
    fn is_usable(&self) -> bool {
        !self.sender.is_closed() && certificate_time() <= self.expires_at
    }
}

/// A connection attempt that several callers can await.
type Dial = Shared<BoxFuture<'static, Result<OpenConnection, RequestError>>>;

enum State {
    Idle,
    Dialing(Dial),
    Open(OpenConnection),
}

/// A connection to one target that reconnects on demand.
pub struct Link {
    address: String,
    source: Option<IpAddr>,
    tls: Arc<ClientConfig>,
    /// The timeout for the handshakes with each address.
    connect_timeout: Duration,
    /// The TCP algorithm to use instead of the host's default.
    congestion_control: Option<&'static str>,
    state: Mutex<State>,
    /// The address of the last successful connection, which is tried first.
    last_address: Mutex<Option<SocketAddr>>,
}

impl Link {
    /// Creates a link without connecting. It will connect from `source`, or from an address that
    /// the operating system chooses if `source` is `None`.
    pub fn new(
        address: String,
        source: Option<IpAddr>,
        tls: Arc<ClientConfig>,
        connect_timeout: Duration,
        congestion_control: Option<&'static str>,
    ) -> Arc<Self> {
        Arc::new(Self {
            address,
            source,
            tls,
            connect_timeout,
            congestion_control,
            state: Mutex::new(State::Idle),
            last_address: Mutex::default(),
        })
    }

    /// Waits for a usable connection, and returns its progress.
    ///
    /// # Errors
    ///
    /// Returns an error of class `Retry`, because nothing has been sent.
    pub(crate) async fn ready(self: &Arc<Self>) -> Result<Arc<Progress>, RequestError> {
        Ok(self.get_or_connect().await?.progress)
    }

    async fn get_or_connect(self: &Arc<Self>) -> Result<OpenConnection, RequestError> {
        let dial = {
            let mut state = self.state();
            match &*state {
                State::Open(connection) if connection.is_usable() => {
                    return Ok(connection.clone());
                }
                State::Dialing(dial) => dial.clone(),
                State::Open(_) | State::Idle => {
                    let dial = self.clone().dial();
                    *state = State::Dialing(dial.clone());
                    dial
                }
            }
        };
        dial.await
    }

    /// Sends `request` with the current request ID and actor, and waits for the response headers.
    ///
    /// # Errors
    ///
    /// Returns `PV-REQUEST-TOO-LARGE` if the metadata exceeds [`limits::METADATA_BYTES_MAX`]. Other
    /// errors have class `Retry` if the server certainly did not process the request, and class
    /// `Unknown` otherwise.
    pub async fn send(
        self: &Arc<Self>,
        mut request: Request<RequestBody>,
    ) -> Result<Response<Incoming>, RequestError> {
        request
            .headers_mut()
            .insert(header::TE, HeaderValue::from_static("trailers"));
        if let Some(id) =
            current_request_id().and_then(|id| HeaderValue::from_str(id.as_str()).ok())
        {
            request.headers_mut().insert(REQUEST_ID, id);
        }
        if let Some(actor) = current_actor() {
            let path = request.uri().path();
            if path == "/pacsvault.internal.v1.Shards/PutShard" {
                // The node counts uncommitted shards by sender.
                crate::actor::write_headers(&actor.sender_only(), request.headers_mut());
            } else if !path.starts_with("/pacsvault.internal.v1.Shards/") {
                crate::actor::write_headers(&actor, request.headers_mut());
            }
        }
        metadata::check_size(&request)?;
        // If the connection has closed since it was looked up, hyper returns the unsent request. It
        // is then retried once on a new connection.
        let mut can_retry = true;
        loop {
            let OpenConnection {
                mut sender, status, ..
            } = self.get_or_connect().await?;
            let mut error = match sender.try_send_request(request).await {
                Ok(response) => {
                    status.has_responded.store(true, Ordering::Relaxed);
                    return Ok(response);
                }
                Err(error) => error,
            };
            match error.take_message() {
                Some(unsent) if can_retry => request = unsent,
                unsent => {
                    let reason = status
                        .failure
                        .get()
                        .cloned()
                        .unwrap_or_else(|| format_error_chain(error.error()));
                    let has_responded = status.has_responded.load(Ordering::Relaxed);
                    return Err(connection_error(
                        &self.address,
                        &reason,
                        unsent.is_none(),
                        has_responded,
                    ));
                }
            }
            can_retry = false;
        }
    }

    /// Returns the error for a response that failed after its headers had arrived.
    pub fn response_body_error(&self, error: &hyper::Error) -> RequestError {
        connection_error(&self.address, &format_error_chain(error), true, true)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Connects in a background task, which updates the state even if every caller has stopped
    /// waiting.
    fn dial(self: Arc<Self>) -> Dial {
        let task = tokio::spawn(task::background("connection setup", async move {
            let result = self.connect().await;
            *self.state() = match &result {
                Ok(connection) => State::Open(connection.clone()),
                Err(_) => State::Idle,
            };
            result
        }));
        async move {
            task.await
                .unwrap_or_else(|error| Err(unreachable_error("the node", &error.to_string())))
        }
        .boxed()
        .shared()
    }

    async fn connect(&self) -> Result<OpenConnection, RequestError> {
        pacsvault_runtime::dns::connect_with(&self.address, |resolved| {
            self.connect_to_any(resolved)
        })
        .await
        .map_err(|error| unreachable_error(&self.address, &error.to_string()))?
    }

    /// Returns the first connection that succeeds.
    async fn connect_to_any(
        &self,
        resolved: Vec<SocketAddr>,
    ) -> Result<OpenConnection, RequestError> {
        let last_address = || self.last_address.lock();
        let addresses = order_addresses(resolved, self.source, *last_address());
        if addresses.is_empty()
            && let Some(source) = self.source
        {
            let family = if source.is_ipv4() { "IPv4" } else { "IPv6" };
            let reason = format!(
                "the host has no {family} address, which is required to connect from source \
                 address {source}"
            );
            return Err(unreachable_error(&self.address, &reason));
        }
        let (address, connection) = race_addresses(&addresses, self.connect_timeout, |address| {
            self.connect_to(address)
        })
        .await
        .map_err(|errors| {
            let certificate_error = errors
                .iter()
                .find(|(_, error)| error.code == ErrorCode::UntrustedCertificate)
                .map(|(_, error)| error.clone());
            certificate_error.unwrap_or_else(|| {
                unreachable_error(&self.address, &format_attempt_errors(&errors))
            })
        })?;
        *last_address() = Some(address);
        Ok(connection)
    }

    /// Performs the TCP, TLS and HTTP/2 handshakes with one address.
    async fn connect_to(&self, address: SocketAddr) -> Result<OpenConnection, RequestError> {
        let to_request_error = |error: io::Error| {
            RequestError::new(Class::Retry, ErrorCode::NodeUnreachable, error.to_string())
        };
        let socket = connect_from(self.source, address, self.congestion_control)
            .await
            .map_err(to_request_error)?;
        let socket = MonitoredSocket::for_client(socket).map_err(to_request_error)?;
        let progress = socket.progress();
        let name = ServerName::try_from(SERVER_NAME).expect("a valid DNS name");
        let socket = BufReader::with_capacity(limits::READ_BUFFER_BYTES, socket);
        let mut stream = TlsConnector::from(self.tls.clone())
            .connect(name, socket)
            .await
            .map_err(|error| self.handshake_error(&error))?;
        stream
            .get_mut()
            .1
            .set_buffer_limit(Some(limits::TLS_BUFFER_BYTES));
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
        let expires_at = Expiry::of_chain(chain).map_or(WallMillis(0), |expiry| expiry.at);
        let mut builder = Builder::new(TokioExecutor::new());
        builder
            .timer(TokioTimer::new())
            .initial_stream_window_size(limits::STREAM_WINDOW_BYTES)
            .initial_connection_window_size(limits::RESPONSE_WINDOW_BYTES)
            .adaptive_window(false)
            .max_frame_size(limits::FRAME_BYTES)
            .max_send_buf_size(limits::SEND_BUFFER_BYTES)
            .max_header_list_size(limits::RESPONSE_HEADER_LIST_BYTES)
            .initial_max_send_streams(usize::try_from(limits::STREAMS_MAX).unwrap_or(usize::MAX))
            .keep_alive_interval(limits::CLIENT_KEEPALIVE_INTERVAL)
            .keep_alive_timeout(CALL_DURATION_MAX)
            .keep_alive_while_idle(true);
        let handshake = builder
            .handshake::<_, RequestBody>(TokioIo::new(Corked::new(stream)))
            .await;
        let (sender, driver) = handshake.map_err(|error| {
            RequestError::new(
                Class::Retry,
                ErrorCode::NodeUnreachable,
                format_error_chain(&error),
            )
        })?;
        let status = Arc::new(ConnectionStatus::default());
        let task_status = status.clone();
        let address = self.address.clone();
        tokio::spawn(async move {
            if let Err(error) = driver.await {
                let reason = format_error_chain(&error);
                tracing::debug!(address, error = reason, "connection closed");
                // This cannot fail, because a connection ends only once.
                let _ = task_status.failure.set(reason);
            }
        });
        Ok(OpenConnection {
            sender,
            status,
            progress,
            expires_at,
        })
    }

    fn handshake_error(&self, error: &io::Error) -> RequestError {
        let tls_error = error
            .get_ref()
            .and_then(|inner| inner.downcast_ref::<rustls::Error>());
        match tls_error {
            Some(error) => {
                let reason = rejection_reason(error).unwrap_or_else(|| error.to_string());
                RequestError::new(
                    Class::Retry,
                    ErrorCode::UntrustedCertificate,
                    format!("the TLS handshake with {} failed: {reason}", self.address),
                )
            }
            None => RequestError::new(Class::Retry, ErrorCode::NodeUnreachable, error.to_string()),
        }
    }
}

/// Opens a TCP connection from `source`, or from an address that the operating system chooses.
async fn connect_from(
    source: Option<IpAddr>,
    address: SocketAddr,
    congestion_control: Option<&str>,
) -> io::Result<TcpStream> {
    let socket = if address.is_ipv4() {
        TcpSocket::new_v4()?
    } else {
        TcpSocket::new_v6()?
    };
    if let Some(name) = congestion_control {
        // The host may not allow the algorithm, in which case its default remains.
        let _ = socket2::SockRef::from(&socket).set_tcp_congestion(name.as_bytes());
    }
    let Some(source) = source else {
        return socket.connect(address).await;
    };
    let add_source =
        |error: io::Error| io::Error::new(error.kind(), format!("from {source}: {error}"));
    socket
        .bind(SocketAddr::new(source, 0))
        .map_err(add_source)?;
    socket.connect(address).await.map_err(add_source)
}

/// Returns the addresses in the order in which they are tried. `last_address` comes first. The
/// others keep the resolver's order but alternate between IPv4 and IPv6, so an unreachable address
/// family costs only one delay. If `source` is set, only addresses of its family are returned.
fn order_addresses(
    resolved: Vec<SocketAddr>,
    source: Option<IpAddr>,
    last_address: Option<SocketAddr>,
) -> Vec<SocketAddr> {
    let matches_source =
        |address: &SocketAddr| source.is_none_or(|source| source.is_ipv4() == address.is_ipv4());
    let is_ipv4_first = resolved.first().is_some_and(SocketAddr::is_ipv4);
    let (first, second): (Vec<_>, Vec<_>) = resolved
        .into_iter()
        .filter(matches_source)
        .partition(|address| address.is_ipv4() == is_ipv4_first);
    let mut order = Vec::with_capacity(first.len() + second.len());
    let mut first = first.into_iter();
    let mut second = second.into_iter();
    loop {
        let previous_len = order.len();
        order.extend(first.next().into_iter().chain(second.next()));
        if order.len() == previous_len {
            break;
        }
    }
    // The sort is stable, so only `last_address` moves.
    order.sort_by_key(|address| Some(*address) != last_address);
    order.truncate(limits::ADDRESSES_MAX);
    order
}

/// Tries `addresses` in order, and returns the first success or the errors of all attempts.
///
/// The next attempt starts when an attempt fails or after [`limits::CONNECTION_ATTEMPT_DELAY`].
/// Each attempt is limited to `connect_timeout`. The first success cancels the other
/// attempts.
async fn race_addresses<T, F: Future<Output = Result<T, RequestError>>>(
    addresses: &[SocketAddr],
    connect_timeout: Duration,
    attempt: impl Fn(SocketAddr) -> F,
) -> Result<(SocketAddr, T), Vec<(SocketAddr, RequestError)>> {
    let mut untried = addresses.iter().copied();
    let mut attempts = FuturesUnordered::new();
    let mut errors = Vec::new();
    loop {
        if let Some(address) = untried.next() {
            let attempt = timeout(connect_timeout, attempt(address));
            attempts.push(async move {
                let timeout_error = || {
                    RequestError::new(
                        Class::Retry,
                        ErrorCode::NodeUnreachable,
                        "connection timed out",
                    )
                };
                (
                    address,
                    attempt.await.unwrap_or_else(|_| Err(timeout_error())),
                )
            });
        }
        let finished = tokio::select! {
            finished = attempts.next() => finished,
            () = sleep(limits::CONNECTION_ATTEMPT_DELAY), if untried.len() > 0 => continue,
        };
        match finished {
            Some((address, Ok(connection))) => return Ok((address, connection)),
            Some((address, Err(error))) => errors.push((address, error)),
            None => return Err(errors),
        }
    }
}

/// Formats the errors of all connection attempts. The address is omitted if there was only one
/// attempt.
fn format_attempt_errors(errors: &[(SocketAddr, RequestError)]) -> String {
    match errors {
        [] => "the host name did not resolve to any address".to_owned(),
        [(_, error)] => error.message.clone(),
        several => several
            .iter()
            .map(|(address, error)| format!("{address}: {error}"))
            .collect::<Vec<_>>()
            .join("; "),
    }
}

/// Checks that `source` is a local address from which connections can be made.
///
/// # Errors
///
/// Returns a message for the operator that names the address and the problem.
pub fn check_source(source: IpAddr) -> Result<(), String> {
    match std::net::TcpListener::bind(SocketAddr::new(source, 0)) {
        Ok(_) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => Err(format!(
            "{source} is not an address of this machine; choose one listed by `ip address`, or \
             remove the setting to let the system choose"
        )),
        Err(error) => Err(format!("cannot bind to source address {source}: {error}")),
    }
}

fn unreachable_error(address: &str, reason: &str) -> RequestError {
    RequestError::new(
        Class::Retry,
        ErrorCode::NodeUnreachable,
        format!("cannot reach {address}: {reason}"),
    )
}

/// The alerts that a TLS 1.3 server sends if the client certificate is unacceptable or missing, as
/// rustls formats them.
const CERTIFICATE_ALERTS: [&str; 9] = [
    "AccessDenied",
    "BadCertificate",
    "CertificateExpired",
    "CertificateRequired",
    "CertificateRevoked",
    "CertificateUnknown",
    "NoCertificate",
    "UnknownCA",
    "UnsupportedCertificate",
];

/// Classifies a connection failure, depending on whether the request was sent and whether the
/// server had sent any response on the connection.
///
/// In TLS 1.3, a certificate alert arrives after the client has finished its handshake, so it
/// passes through `h2`, which reduces an I/O error to its kind and its text. No `rustls::Error` is
/// left to downcast to, so this function matches the text. The test
/// `certificate_alerts_match_the_text_of_rustls` fails if rustls changes that text.
fn connection_error(address: &str, reason: &str, sent: bool, has_responded: bool) -> RequestError {
    let alert = reason
        .split_once("received fatal alert: ")
        .map(|(_, alert)| alert);
    let is_certificate_alert = alert.is_some_and(|alert| {
        CERTIFICATE_ALERTS
            .iter()
            .any(|name| alert.starts_with(name))
    });
    // A server that rejects our certificate closes the connection before it reads any request.
    if is_certificate_alert && !has_responded {
        let text = format!(
            "{address} rejected this certificate ({reason}); use a valid certificate issued for \
             its cluster"
        );
        return RequestError::new(Class::Retry, ErrorCode::UntrustedCertificate, text);
    }
    let class = if sent { Class::Unknown } else { Class::Retry };
    RequestError::new(
        class,
        ErrorCode::ConnectionLost,
        format!("the connection to {address} was lost: {reason}"),
    )
}

/// Formats an error and its sources, outermost first.
pub fn format_error_chain(error: &(dyn std::error::Error + 'static)) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(inner) = source {
        let inner_text = inner.to_string();
        if !text.contains(&inner_text) {
            text = format!("{text}: {inner_text}");
        }
        source = inner.source();
    }
    text
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;

    use super::*;

    #[tokio::test]
    async fn unresponsive_addresses_do_not_block_a_responsive_one() {
        let port = || std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = |listener: &std::net::TcpListener| listener.local_addr().expect("bound");
        // The kernel accepts connections to these listeners, but no data is ever sent on them.
        let unresponsive: Vec<_> = (0..5).map(|_| port()).collect();
        let responsive = port();
        let mut addresses: Vec<_> = unresponsive
            .iter()
            .chain([&responsive])
            .map(address)
            .collect();
        let last = address(&responsive);
        std::thread::spawn(move || {
            for mut socket in responsive.incoming().flatten() {
                // The client may already have disconnected.
                let _ = std::io::Write::write_all(&mut socket, b"!");
            }
        });
        let attempt = |address| async move {
            let failed = |error: io::Error| {
                RequestError::new(Class::Retry, ErrorCode::NodeUnreachable, error.to_string())
            };
            connect_from(None, address, None)
                .await
                .map_err(failed)?
                .read_u8()
                .await
                .map_err(failed)
        };
        assert_eq!(
            race_addresses(&addresses, limits::CONNECT_TIMEOUT, attempt)
                .await
                .expect("the last address responds"),
            (last, b'!')
        );
        addresses.truncate(2);
        let errors = race_addresses(&addresses, limits::CONNECT_TIMEOUT, attempt)
            .await
            .expect_err("no address responds");
        let text = format_attempt_errors(&errors);
        assert!(
            addresses
                .iter()
                .all(|address| text.contains(&address.to_string())),
            "{text}"
        );
    }

    #[test]
    fn address_families_alternate_after_the_last_used_address() {
        let parse = |texts: &[&str]| -> Vec<SocketAddr> {
            texts
                .iter()
                .map(|text| format!("{text}:1").parse().expect("an address"))
                .collect()
        };
        let resolved = parse(&["[::1]", "[::2]", "[::3]", "10.0.0.1", "10.0.0.2"]);
        let order = order_addresses(resolved.clone(), None, None);
        assert_eq!(
            order,
            parse(&["[::1]", "10.0.0.1", "[::2]", "10.0.0.2", "[::3]"])
        );
        let order = order_addresses(resolved.clone(), None, Some(resolved[4]));
        assert_eq!(
            order,
            parse(&["10.0.0.2", "[::1]", "10.0.0.1", "[::2]", "[::3]"])
        );
        let source = Some(IpAddr::from([127, 0, 0, 1]));
        assert_eq!(
            order_addresses(resolved, source, None),
            parse(&["10.0.0.1", "10.0.0.2"])
        );
    }

    #[test]
    fn certificate_alerts_match_the_text_of_rustls() {
        use rustls::AlertDescription as Alert;
        let alerts: [Alert; CERTIFICATE_ALERTS.len()] = [
            Alert::AccessDenied,
            Alert::BadCertificate,
            Alert::CertificateExpired,
            Alert::CertificateRequired,
            Alert::CertificateRevoked,
            Alert::CertificateUnknown,
            Alert::NoCertificate,
            Alert::UnknownCA,
            Alert::UnsupportedCertificate,
        ];
        for alert in alerts {
            let reason = format_error_chain(&io::Error::new(
                io::ErrorKind::InvalidData,
                rustls::Error::AlertReceived(alert),
            ));
            assert_eq!(
                connection_error("10.0.0.1:7400", &reason, true, false).code,
                ErrorCode::UntrustedCertificate,
                "{reason}"
            );
        }
    }

    #[test]
    fn sent_request_is_retryable_only_after_early_certificate_alert() {
        let certificate_alert = "connection error: received fatal alert: UnknownCA";
        let classify = |reason: &str, sent, has_responded| {
            let error = connection_error("10.0.0.1:7400", reason, sent, has_responded);
            (error.class, error.code)
        };
        assert_eq!(
            classify(certificate_alert, true, false),
            (Class::Retry, ErrorCode::UntrustedCertificate)
        );
        assert_eq!(
            classify(certificate_alert, true, true),
            (Class::Unknown, ErrorCode::ConnectionLost)
        );
        for alert in ["InternalError", "BadRecordMac", "DecodeError"] {
            let reason = format!("received fatal alert: {alert}");
            assert_eq!(
                classify(&reason, true, false),
                (Class::Unknown, ErrorCode::ConnectionLost),
                "{alert}"
            );
            assert_eq!(
                classify(&reason, false, false),
                (Class::Retry, ErrorCode::ConnectionLost),
                "{alert}"
            );
        }
        assert_eq!(
            classify("connection reset", true, false),
            (Class::Unknown, ErrorCode::ConnectionLost)
        );
    }
}
