//! Routes, authorizes and executes incoming calls.
//!
//! # Invariants
//!
//! - The caller's role, and the expiry and revocation of its certificate, are checked before
//!   anything is reserved and before the first byte of the body is read.
//! - Every call that is not rejected immediately counts against a budget that its caller's key
//!   cannot exhaust.
//! - A unary call reserves the announced size of its request from the memory budget of its lane
//!   ([`limits::BULK_KIB_MAX`]) until it has been handled or abandoned. A call that reads data also
//!   reserves the size of its response until the response has been sent.
//! - If the budget is exhausted, the call is rejected immediately and is never queued.
//! - A peer cannot keep a reservation indefinitely. A request that arrives too slowly fails, and a
//!   response that is read too slowly closes the connection.
//! - A unary call ends by the caller's deadline if it has one, and its handler ends by the caller's
//!   handler timeout.
//! - A truncated request is never treated as complete.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Request as HttpRequest, Response, header};
use hyper::body::{Body, Frame, Incoming, SizeHint};
use pacsvault_authz::{
    certificate::{self, RoleRule},
    command,
};
use pacsvault_model::{
    ids::{Digest, NodeName},
    limits::{CHUNK_BYTES, MESSAGE_BYTES_MAX},
    origin::Endpoint,
    wire::InvalidField,
};
use pacsvault_ports::{
    auth_failures::{self, Interface, Reason},
    peer::{
        Class, DELEGATED_METHODS, ErrorCode, GetShard, Lane, Method, Principal, Request,
        RequestError, Service,
    },
    trace_context::current_connection,
};
use pacsvault_security::Identity;
use tokio::{sync::Notify, task::AbortHandle, time::timeout};
use tonic::{Status, service::Routes};
use tower::ServiceExt;

use crate::{
    batching,
    call::{
        Call, FORWARD_TO, GRPC_TIMEOUT, HANDLER_TIMEOUT, MeteredRequestBody, MeteredResponseBody,
        STALE_SINCE,
    },
    caller::Caller,
    frames::{Payload, ReadError, SuccessBody, read_message},
    lane_budget::{CallSlots, LaneBudget, LanePermit},
    limits, metadata,
    progress::Progress,
    request_body::{SmallBody, UploadBody, convert_read_error, receive_timeout_error},
    status::CallError,
};

/// The calls whose request is a stream of large messages.
const UPLOAD_PATHS: [&str; 2] = [
    "/pacsvault.dicom.v1.DicomService/Store",
    "/pacsvault.internal.v1.Archive/Put",
];
/// The maximum size of an `OkToStop` request, which contains only a node name and a flag.
const OK_TO_STOP_BYTES_MAX: usize = 1 << 10;
/// The path prefixes of the services that every role may call.
const UNRESTRICTED_PREFIXES: [&str; 2] = [
    "/grpc.health.v1.Health/",
    "/grpc.reflection.v1.ServerReflection/",
];

/// The state that all calls of a server share. Each lane has a memory budget, except that the
/// uploads lane shares that of the bulk lane.
pub struct DispatchState {
    service: Arc<dyn Service>,
    routes: Routes,
    consensus: LaneBudget,
    control: LaneBudget,
    bulk: LaneBudget,
    archive_calls: CallSlots,
    unrestricted_calls: CallSlots,
}

impl DispatchState {
    /// Creates the state. `service` handles unary calls, and `routes` handles the `Archive`
    /// service, health checks and reflection.
    pub fn new(service: Arc<dyn Service>, routes: Routes) -> Self {
        Self {
            service,
            routes: routes.prepare(),
            consensus: LaneBudget::new(limits::CONSENSUS_KIB_MAX),
            control: LaneBudget::new(limits::CONTROL_KIB_MAX),
            bulk: LaneBudget::new(limits::BULK_KIB_MAX),
            archive_calls: CallSlots::new(limits::ARCHIVE_CALLS_MAX),
            unrestricted_calls: CallSlots::new(limits::UNRESTRICTED_CALLS_MAX),
        }
    }

    pub(crate) fn service(&self) -> &dyn Service {
        self.service.as_ref()
    }

    /// Reserves `len_bytes` from the budget of `lane`. Returns `None` if `key` has used its share.
    fn try_reserve(&self, key: Digest, lane: Lane, len_bytes: usize) -> Option<LanePermit> {
        let budget = match lane {
            Lane::Consensus => &self.consensus,
            Lane::Control => &self.control,
            Lane::Bulk | Lane::Uploads => &self.bulk,
        };
        budget.try_reserve(key, len_bytes)
    }
}

/// The state that the calls of one connection share.
pub(crate) struct ConnectionState {
    progress: Arc<Progress>,
    /// Notified if the peer reads a response too slowly.
    pub(crate) response_timed_out: Notify,
}

impl ConnectionState {
    pub(crate) fn new(progress: Arc<Progress>) -> Arc<Self> {
        Arc::new(Self {
            progress,
            response_timed_out: Notify::new(),
        })
    }
}

/// The memory reservation for a response. It lasts until the response has been sent or the
/// connection has closed. The connection is closed if the caller reads the response too slowly
/// ([`limits::TRANSFER_BYTES_MIN`]).
pub struct ResponseReservation {
    _permit: LanePermit,
    /// The task that notifies the connection when the timeout expires.
    timer: AbortHandle,
}

impl ResponseReservation {
    fn new(permit: LanePermit, connection_state: Arc<ConnectionState>) -> Self {
        let timer = tokio::spawn(async move {
            connection_state.progress.too_slow().await;
            connection_state.response_timed_out.notify_one();
        });
        Self {
            _permit: permit,
            timer: timer.abort_handle(),
        }
    }
}

impl Drop for ResponseReservation {
    fn drop(&mut self) {
        self.timer.abort();
    }
}

/// Returns the maximum size of a request. A revoked key can still call `OkToStop`, so that method
/// must not be able to reserve much memory.
fn request_bytes_max(method: Method) -> usize {
    if method == Method::OkToStop {
        OK_TO_STOP_BYTES_MAX
    } else {
        MESSAGE_BYTES_MAX
    }
}

/// Returns an upper bound on the payload size of the response. A shard read can include a partial
/// chunk beyond each end of the requested range.
fn response_bytes_max(request: &Request) -> usize {
    let shard_bytes = |get: &GetShard| get.len_bytes.saturating_add(2 * CHUNK_BYTES as u64);
    let requested_bytes = match request {
        Request::GetShard(get) => shard_bytes(get),
        Request::GetShards(batch) => batch.0.iter().map(shard_bytes).sum(),
        Request::SnapshotRead(read) => u64::from(read.len_bytes),
        Request::ProbeLink(probe) => probe.response_bytes,
        _ => 0,
    };
    usize::try_from(requested_bytes)
        .unwrap_or(usize::MAX)
        .min(MESSAGE_BYTES_MAX)
}

/// The body of a response.
pub enum ResponseBody {
    /// A successful unary response, with its memory reservation if it has one.
    Success(SuccessBody, Option<ResponseReservation>),
    /// A body that tonic produced, with the slot of its call if it has one.
    Stream(tonic::body::Body, Option<LanePermit>),
}

impl Default for ResponseBody {
    fn default() -> Self {
        Self::Stream(tonic::body::Body::empty(), None)
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        match &mut *self {
            Self::Success(body, _) => Pin::new(body)
                .poll_frame(cx)
                .map(|frame| frame.map(|frame| frame.map_err(|never| match never {}))),
            Self::Stream(body, _) => Pin::new(body).poll_frame(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Success(body, _) => body.is_end_stream(),
            Self::Stream(body, _) => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Success(body, _) => body.size_hint(),
            Self::Stream(body, _) => body.size_hint(),
        }
    }
}

/// Handles one call from an authenticated peer.
pub(crate) async fn handle_call(
    state: Arc<DispatchState>,
    peer: Arc<Caller>,
    connection: Endpoint,
    connection_state: Arc<ConnectionState>,
    request: HttpRequest<Incoming>,
) -> Response<MeteredResponseBody<ResponseBody>> {
    pacsvault_ports::crash::panic_point(request.uri().path());
    let call = Call::begin(
        request.uri().path(),
        request.headers(),
        peer.identity.clone(),
    )
    .on_connection(connection);
    let request = request.map(|body| call.meter_request(body));
    let response = call
        .trace_context()
        .attach(route_call(
            &state,
            &peer,
            call.check_actor(),
            connection_state,
            request,
        ))
        .await;
    call.meter_response(response)
}

async fn route_call(
    state: &DispatchState,
    peer: &Caller,
    actor_check: Result<(), RequestError>,
    connection_state: Arc<ConnectionState>,
    request: HttpRequest<MeteredRequestBody>,
) -> Response<ResponseBody> {
    let identity = &peer.identity;
    let path = request.uri().path();
    let result = if let Err(error) = peer.check_expiry() {
        report_failure(identity, Reason::InvalidCertificate);
        Err(error.into())
    } else if let Err(error) = actor_check {
        report_failure(identity, Reason::Malformed);
        Err(error.into())
    } else if let Some(method) = Method::from_path(path) {
        handle_unary(state, peer, method, connection_state, request).await
    } else if let Some((_, rule)) = DELEGATED_METHODS.iter().find(|(known, _)| *known == path) {
        match check_role(identity, *rule) {
            Ok(caller) => {
                let mut request = request;
                request.extensions_mut().insert(caller);
                call_tonic_service(state, peer, &state.archive_calls, request).await
            }
            Err(error) => Err(error.into()),
        }
    } else if UNRESTRICTED_PREFIXES
        .iter()
        .any(|prefix| path.starts_with(prefix))
    {
        call_tonic_service(state, peer, &state.unrestricted_calls, request).await
    } else {
        let text = format!(
            "this node does not support the method {:?}",
            path.chars().take(120).collect::<String>()
        );
        Err(RequestError::new(Class::Reject, ErrorCode::Unsupported, text).into())
    };
    result.unwrap_or_else(|error| {
        let is_denied = matches!(&error, CallError::Request(error) if error.code == ErrorCode::PermissionDenied);
        if is_denied {
            tracing::warn!(peer = %identity, error = %error, "denied");
        }
        error.to_status().into_http()
    })
}

/// Calls a tonic service. The call occupies one of `slots` until its response ends.
async fn call_tonic_service(
    state: &DispatchState,
    peer: &Caller,
    slots: &CallSlots,
    request: HttpRequest<MeteredRequestBody>,
) -> Result<Response<ResponseBody>, CallError> {
    peer.check_revocation(state.service(), None)?;
    let slot = slots.try_acquire(peer.key).ok_or_else(|| {
        let text = "this node has too many calls in progress for this certificate and did not \
                    process the request; retry later or through another node";
        RequestError::new(Class::Exhausted, ErrorCode::Overloaded, text)
    })?;
    let is_upload = UPLOAD_PATHS.contains(&request.uri().path());
    let request = request.map(|body| {
        if is_upload {
            tonic::body::Body::new(UploadBody::new(body, state.bulk.clone(), peer.key))
        } else {
            tonic::body::Body::new(SmallBody::new(body))
        }
    });
    match state.routes.clone().oneshot(request).await {
        Ok(response) => Ok(response.map(|body| ResponseBody::Stream(body, Some(slot)))),
        Err(never) => match never {},
    }
}

async fn handle_unary(
    state: &DispatchState,
    peer: &Caller,
    method: Method,
    connection_state: Arc<ConnectionState>,
    request: HttpRequest<MeteredRequestBody>,
) -> Result<Response<ResponseBody>, CallError> {
    let caller = check_role(&peer.identity, method.spec().roles)?;
    peer.check_revocation(state.service(), Some(method))?;
    let total_timeout = parse_timeout(request.headers(), GRPC_TIMEOUT)?;
    let handler_timeout = parse_timeout(request.headers(), HANDLER_TIMEOUT)?
        .unwrap_or(limits::CALL_DEADLINE)
        .min(limits::CALL_DEADLINE);
    let forward_to = parse_forward_to(request.headers())?;
    let key = peer.key;
    let call_bytes = limits::CALL_OVERHEAD_BYTES + metadata::size_bytes(&request);
    let _call_reservation = state
        .try_reserve(key, method.spec().lane, call_bytes)
        .ok_or_else(|| convert_read_error(&ReadError::BudgetExhausted))?;
    let work = async {
        let mut request_reservation: Option<LanePermit> = None;
        let admit = |len_bytes: usize| {
            request_reservation = state.try_reserve(key, method.spec().lane, len_bytes);
            request_reservation.is_some()
        };
        let receive = read_message(request.into_body(), request_bytes_max(method), admit);
        let (frames, _) = tokio::select! {
            biased;
            received = receive => received.map_err(|error| convert_read_error(&error))?,
            () = connection_state.progress.too_slow() => return Err(receive_timeout_error()),
        };
        let request = authorize(&caller, Request::decode(method, &caller, frames)?)
            .inspect_err(|_| report_failure(&peer.identity, Reason::NotAllowed))?;
        let response_reservation = match response_bytes_max(&request) {
            0 => None,
            len_bytes => Some(
                state
                    .try_reserve(key, method.spec().lane, len_bytes)
                    .ok_or_else(|| convert_read_error(&ReadError::BudgetExhausted))?,
            ),
        };
        let request = match forward_to {
            Some(node) => Request::Forward {
                node,
                request: Box::new(request),
            },
            None => request,
        };
        let handler = match request {
            Request::GetShards(batch) => batching::serve(state.service(), &caller, key, batch),
            request => state.service.handle_remote(caller, Some(key), request),
        };
        let reply = with_timeout(handler_timeout, handler).await??;
        drop(request_reservation);
        let payload: Payload = reply.encode();
        Ok::<_, CallError>((payload, reply.stale_since(), response_reservation))
    };
    let (payload, stale_since, response_reservation) = match total_timeout {
        Some(limit) => with_timeout(limit, work).await??,
        None => work.await?,
    };
    let response_reservation =
        response_reservation.map(|permit| ResponseReservation::new(permit, connection_state));
    let mut response = Response::new(ResponseBody::Success(
        SuccessBody::new(payload),
        response_reservation,
    ));
    response.headers_mut().insert(
        header::CONTENT_TYPE,
        HeaderValue::from_static("application/grpc"),
    );
    if let Some(since) = stale_since {
        response
            .headers_mut()
            .insert(STALE_SINCE, HeaderValue::from(since.0));
    }
    Ok(response)
}

async fn with_timeout<T>(
    limit: Duration,
    work: impl Future<Output = T>,
) -> Result<T, RequestError> {
    timeout(limit, work).await.map_err(|_| {
        let text = format!(
            "the node did not complete the request within {} ms",
            limit.as_millis()
        );
        RequestError::new(Class::Unknown, ErrorCode::Timeout, text)
    })
}

/// Returns the principal of `identity` if its role satisfies `rule`.
fn check_role(identity: &Identity, rule: RoleRule) -> Result<Principal, RequestError> {
    let principal = rule
        .allows(identity.role)
        .then(|| identity.principal())
        .flatten();
    principal.ok_or_else(|| {
        report_failure(identity, Reason::NotAllowed);
        rule.denial(identity).into()
    })
}

/// Counts a call that is rejected before it reaches the service, which audits all other calls.
fn report_failure(peer: &Identity, reason: Reason) {
    let address = current_connection().and_then(|connection| connection.address);
    auth_failures::report(Interface::Grpc, reason, address, &peer.to_string());
}

/// Applies the certificate checks that depend on the request body, and makes `caller` the origin of
/// a proposal. Only a node can name a different origin, because it forwards the proposals of
/// others. The service checks such a proposal, because that requires the catalog.
fn authorize(caller: &Principal, mut request: Request) -> Result<Request, RequestError> {
    if let Request::Propose(proposal) = &mut request
        && !matches!(caller, Principal::Node(_))
    {
        command::check_roles(caller, proposal.iter())?;
        proposal.origin.principal = caller.clone();
    }
    if matches!(&request, Request::PutShard(put) if put.repair) {
        certificate::check_repair_write(caller)?;
    }
    Ok(request)
}

/// Returns the node to which the request must be forwarded, if any.
pub(crate) fn parse_forward_to(headers: &HeaderMap) -> Result<Option<NodeName>, InvalidField> {
    let Some(value) = headers.get(FORWARD_TO) else {
        return Ok(None);
    };
    let name = value.to_str().ok().and_then(|text| text.parse().ok());
    name.map(Some)
        .ok_or_else(|| InvalidField::new(FORWARD_TO, "must be a node name"))
}

/// Parses the timeout header `name`, which has up to 8 digits and a unit.
///
/// `SPEC: gRPC over HTTP/2, Requests`
pub(crate) fn parse_timeout(
    headers: &HeaderMap,
    name: &'static str,
) -> Result<Option<Duration>, InvalidField> {
    let Some(value) = headers.get(name) else {
        return Ok(None);
    };
    let invalid = || {
        InvalidField::new(
            name,
            "must be 1 to 8 digits followed by a unit (H, M, S, m, u or n)",
        )
    };
    let text = value.to_str().map_err(|_| invalid())?;
    let (digits, unit) = text
        .split_at_checked(text.len().saturating_sub(1))
        .ok_or_else(invalid)?;
    if digits.is_empty() || digits.len() > 8 || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(invalid());
    }
    let count: u64 = digits.parse().map_err(|_| invalid())?;
    Ok(Some(match unit {
        "H" => Duration::from_secs(count * 3_600),
        "M" => Duration::from_secs(count * 60),
        "S" => Duration::from_secs(count),
        "m" => Duration::from_millis(count),
        "u" => Duration::from_micros(count),
        "n" => Duration::from_nanos(count),
        _ => return Err(invalid()),
    }))
}

#[cfg(test)]
mod tests {
    use pacsvault_model::{
        catalog::Command,
        ids::{ClusterId, ShardIndex, StripeIndex, VolumeId, WriteId},
        origin::{Origin, RequestId},
        shard::ShardId,
        wire::Proposal,
    };
    use pacsvault_security::Role;

    use super::*;

    fn identity(role: Role) -> Identity {
        Identity::new(ClusterId([7; 16]), role, "someone").expect("a valid name")
    }

    #[test]
    fn denial_names_the_required_roles() {
        let error = check_role(&identity(Role::Gateway), RoleRule::ADMINISTER)
            .expect_err("gateways do not administer");
        assert_eq!(error.code, ErrorCode::PermissionDenied);
        assert!(
            error.message.contains("node or operator"),
            "{}",
            error.message
        );
        assert!(
            error.message.contains("gateway/someone"),
            "{}",
            error.message
        );
        assert!(check_role(&identity(Role::Backup), RoleRule::WRITE_SHARDS).is_err());
        assert!(check_role(&identity(Role::Gateway), RoleRule::RAFT).is_err());
    }

    #[test]
    fn proposal_origin_comes_from_the_certificate() {
        let key = "main/1.2/1.3/1.4".parse().expect("a key");
        let origin = Origin::new(Principal::Operator("boss".to_owned()), RequestId::new(1));
        let proposal = Proposal::new(origin, [Command::Delete { key, version: None }]);
        let origin_for =
            |caller: Principal| match authorize(&caller, Request::Propose(proposal.clone())) {
                Ok(Request::Propose(proposal)) => proposal.origin.principal.to_string(),
                other => panic!("{other:?}"),
            };
        assert_eq!(origin_for(Principal::Gateway("g".to_owned())), "gateway/g");
        assert_eq!(
            origin_for(Principal::Node("a1".parse().expect("a name"))),
            "operator/boss",
            "a node forwards the origin"
        );
    }

    #[test]
    fn response_size_is_bounded_by_the_request() {
        let get = |len_bytes| {
            let id = ShardId {
                write_id: WriteId([1; 16]),
                stripe: StripeIndex(0),
                shard: ShardIndex(0),
            };
            Request::GetShard(GetShard {
                volume: VolumeId([2; 16]),
                id,
                offset_bytes: 0,
                len_bytes,
                background: false,
                relay: false,
                permit: Bytes::new(),
            })
        };
        assert_eq!(
            response_bytes_max(&get(4 << 20)),
            (4 << 20) + 2 * CHUNK_BYTES
        );
        assert_eq!(response_bytes_max(&get(u64::MAX)), MESSAGE_BYTES_MAX);
        let probe = pacsvault_model::wire::v1::ProbeLinkRequest {
            response_bytes: 1 << 20,
            payload: Bytes::new(),
        };
        assert_eq!(response_bytes_max(&Request::ProbeLink(probe)), 1 << 20);
        assert_eq!(response_bytes_max(&Request::Status), 0);
    }

    #[tokio::test]
    async fn response_keeps_its_reservation_until_it_is_sent() {
        let budget = LaneBudget::new(100);
        let caller = Digest::of(b"key");
        let permit = budget
            .try_reserve(caller, 100 << 10)
            .expect("the budget is unused");
        let response_reservation =
            ResponseReservation::new(permit, ConnectionState::new(Progress::new()));
        let mut body = ResponseBody::Success(
            SuccessBody::new(Payload::default()),
            Some(response_reservation),
        );
        let mut cx = Context::from_waker(std::task::Waker::noop());
        while let Poll::Ready(Some(frame)) = Pin::new(&mut body).poll_frame(&mut cx) {
            assert!(frame.is_ok());
            assert!(
                budget.try_reserve(caller, 1).is_none(),
                "the memory must stay reserved while frames are sent"
            );
        }
        drop(body);
        assert!(budget.try_reserve(caller, 100 << 10).is_some());
    }

    #[test]
    fn grpc_timeout_is_parsed_as_specified() {
        let parse = |text: &str| {
            let headers = HeaderMap::from_iter([(
                http::HeaderName::from_static("grpc-timeout"),
                text.parse().expect("a value"),
            )]);
            parse_timeout(&headers, GRPC_TIMEOUT)
        };
        assert_eq!(parse("250m"), Ok(Some(Duration::from_millis(250))));
        assert_eq!(
            parse("99999999H"),
            Ok(Some(Duration::from_secs(99_999_999 * 3_600)))
        );
        for invalid in ["", "m", "5", "5x", "123456789m", "-1m"] {
            assert!(parse(invalid).is_err(), "{invalid}");
        }
        assert_eq!(parse_timeout(&HeaderMap::new(), GRPC_TIMEOUT), Ok(None));
    }
}
