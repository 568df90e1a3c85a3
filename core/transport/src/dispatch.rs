//! One received call: which method, whether its caller may, and its answer.
//!
//! **Invariants.** Authorization comes before the first byte of the body is read. A unary call holds its announced bytes
//! of its lane's room ([`limits::BULK_KIB_MAX`]) from then until it is answered or abandoned, and one that asks for bytes
//! holds as many until they are sent; without room it is refused at once, never queued. Who sends or reads too slowly for
//! that is cut off. A unary call ends by its caller's deadline. What was cut off is never taken for a whole request.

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
    ids::NodeName,
    limits::{CHUNK_BYTES, MESSAGE_BYTES_MAX},
    wire::Invalid,
};
use pacsvault_ports::peer::{
    ARCHIVE_METHODS, Class, ErrorCode, Lane, Method, Principal, Request, RequestError, Service,
};
use pacsvault_security::Identity;
use tokio::{
    sync::{Notify, OwnedSemaphorePermit, Semaphore},
    task::AbortHandle,
    time::{sleep, timeout},
};
use tonic::{Status, service::Routes};
use tower::ServiceExt;

use crate::{
    call::{Call, PACKAGE, PASS_TO, Received, Sending},
    fault::{Refusal, status_of},
    frames::{Payload, ReadError, Success, read_message},
    limits,
};

/// Path of the thin clients' service.
const ARCHIVE: &str = "/pacsvault.v1.Archive/";
/// Paths that any member may use.
const OPEN: [&str; 2] = ["/grpc.health.v1.Health/", "/grpc.reflection.v1.ServerReflection/"];

/// What all calls of a server share.
pub struct Shared {
    service: Arc<dyn Service>,
    routes: Routes,
    consensus: Arc<Semaphore>,
    control: Arc<Semaphore>,
    bulk: Arc<Semaphore>,
}

impl Shared {
    /// `routes` answers what is not unary: archive, health, reflection.
    pub fn new(service: Arc<dyn Service>, routes: Routes) -> Self {
        let room = |kib| Arc::new(Semaphore::new(kib));
        Self {
            service,
            routes: routes.prepare(),
            consensus: room(limits::CONSENSUS_KIB_MAX),
            control: room(limits::CONTROL_KIB_MAX),
            bulk: room(limits::BULK_KIB_MAX),
        }
    }
}

impl Shared {
    fn room_for(&self, lane: Lane, len_bytes: usize) -> Option<OwnedSemaphorePermit> {
        let kib = u32::try_from(len_bytes.div_ceil(1024)).unwrap_or(u32::MAX);
        let room = match lane {
            Lane::Consensus => &self.consensus,
            Lane::Control => &self.control,
            Lane::Bulk | Lane::Uploads => &self.bulk,
        };
        room.clone().try_acquire_many_owned(kib).ok()
    }
}

/// Room of a reply until it is sent or its caller is gone, which [`limits::REPLY_TIMEOUT`] sees to.
pub struct ReplyRoom {
    _room: OwnedSemaphorePermit,
    /// Tells the connection that its reply is not being read.
    late: AbortHandle,
}

impl ReplyRoom {
    fn new(room: OwnedSemaphorePermit, unread: Arc<Notify>) -> Self {
        let late = tokio::spawn(async move {
            sleep(limits::REPLY_TIMEOUT).await;
            unread.notify_one();
        });
        Self { _room: room, late: late.abort_handle() }
    }
}

impl Drop for ReplyRoom {
    fn drop(&mut self) {
        self.late.abort();
    }
}

/// Most bytes of payload that the reply may have: what is asked, and the rest of the chunks at both ends.
fn reply_bytes(request: &Request) -> usize {
    let asked = match request {
        Request::GetShard(get) => get.len_bytes.saturating_add(2 * CHUNK_BYTES as u64),
        Request::SnapshotRead(piece) => u64::from(piece.len_bytes),
        _ => 0,
    };
    usize::try_from(asked).unwrap_or(usize::MAX).min(MESSAGE_BYTES_MAX)
}

/// Body of an answer.
pub enum Answer {
    /// A unary reply.
    Success(Success, Option<ReplyRoom>),
    /// What a generated server made.
    Stream(tonic::body::Body),
}

impl Default for Answer {
    fn default() -> Self {
        Self::Stream(tonic::body::Body::empty())
    }
}

impl Body for Answer {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        match &mut *self {
            Self::Success(body, _) => {
                Pin::new(body).poll_frame(cx).map(|frame| frame.map(|frame| frame.map_err(|never| match never {})))
            }
            Self::Stream(body) => Pin::new(body).poll_frame(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Success(body, _) => body.is_end_stream(),
            Self::Stream(body) => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Success(body, _) => body.size_hint(),
            Self::Stream(body) => body.size_hint(),
        }
    }
}

/// The body of a call that a generated server answers. It ends only where its sender ended it: a stream that was reset, by its
/// client or with its connection, is an error, though hyper (`NO_ERROR`) and tonic (`CANCEL`, and trailers in mid-message, which
/// no gRPC request has) take it for a clean end, and with it a part of an upload for the whole.
struct Whole(Received);

impl Body for Whole {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let cut_off = |why: &str| {
            let text = format!("the request was truncated ({why}) and was not processed");
            Poll::Ready(Some(Err(status_of(&RequestError::new(Class::Retry, ErrorCode::ConnectionLost, text)))))
        };
        match std::task::ready!(Pin::new(&mut self.0).poll_frame(cx)) {
            Some(Ok(frame)) if frame.is_trailers() => cut_off("unexpected trailers"),
            Some(Ok(frame)) => Poll::Ready(Some(Ok(frame))),
            Some(Err(error)) => cut_off(&error.to_string()),
            None if self.0.is_end_stream() => Poll::Ready(None),
            None => cut_off("the stream was reset"),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.0.size_hint()
    }
}

/// Answers one call of a verified peer. `unread` is told when the peer does not read a reply in time.
pub async fn answer(
    shared: Arc<Shared>,
    peer: Arc<Identity>,
    unread: Arc<Notify>,
    request: HttpRequest<Incoming>,
) -> Response<Sending<Answer>> {
    let call = Call::begin(request.uri().path(), request.headers(), peer.clone());
    let request = request.map(|body| call.received(body));
    let response = call.trail().follow(decide(&shared, &peer, call.admit(), unread, request)).await;
    call.reply(response)
}

async fn decide(
    shared: &Shared,
    peer: &Identity,
    admitted: Result<(), RequestError>,
    unread: Arc<Notify>,
    request: HttpRequest<Received>,
) -> Response<Answer> {
    let path = request.uri().path();
    let answered = if let Err(fault) = admitted {
        Err(fault.into())
    } else if let Some(method) = Method::from_path(path) {
        unary(shared, peer, method, unread, request).await
    } else if path.starts_with(ARCHIVE) {
        match check_role(peer, archive_rule(path)) {
            Ok(caller) => {
                let mut request = request;
                request.extensions_mut().insert(caller);
                Ok(routed(shared, request).await)
            }
            Err(fault) => Err(fault.into()),
        }
    } else if OPEN.iter().any(|open| path.starts_with(open)) {
        Ok(routed(shared, request).await)
    } else {
        let text = format!("this node does not support the method {:?}", path.chars().take(120).collect::<String>());
        Err(RequestError::new(Class::Reject, ErrorCode::Unsupported, text).into())
    };
    answered.unwrap_or_else(|refusal| {
        let refused = matches!(&refusal, Refusal::Request(fault) if fault.code == ErrorCode::PermissionDenied);
        if refused {
            tracing::warn!(peer = %peer, error = %refusal, "denied");
        }
        refusal.status().into_http()
    })
}

async fn routed(shared: &Shared, request: HttpRequest<Received>) -> Response<Answer> {
    match shared.routes.clone().oneshot(request.map(|body| tonic::body::Body::new(Whole(body)))).await {
        Ok(response) => response.map(Answer::Stream),
        Err(never) => match never {},
    }
}

async fn unary(
    shared: &Shared,
    peer: &Identity,
    method: Method,
    unread: Arc<Notify>,
    request: HttpRequest<Received>,
) -> Result<Response<Answer>, Refusal> {
    let caller = check_role(peer, method.spec().roles)?;
    let limit = call_timeout(request.headers())?.unwrap_or(limits::CALL_DEADLINE).min(limits::CALL_DEADLINE);
    let pass_to = pass_to(request.headers())?;
    let work = async {
        let mut room: Option<OwnedSemaphorePermit> = None;
        let admit = |len_bytes: usize| {
            room = shared.room_for(method.spec().lane, len_bytes);
            room.is_some()
        };
        let read = timeout(limits::RECEIVE_TIMEOUT, read_message(request.into_body(), MESSAGE_BYTES_MAX, admit)).await;
        let (frames, _) = read.map_err(|_| too_slow())?.map_err(|error| unreadable(&error))?;
        let request = authorize(&caller, Request::decode(method, &caller, frames)?)?;
        let reply_room = match reply_bytes(&request) {
            0 => None,
            len_bytes => {
                Some(shared.room_for(method.spec().lane, len_bytes).ok_or_else(|| unreadable(&ReadError::NoRoom))?)
            }
        };
        let request = match pass_to {
            Some(node) => Request::For { node, request: Box::new(request) },
            None => request,
        };
        let reply = shared.service.handle(caller, request).await?;
        drop(room);
        let payload: Payload = reply.encode();
        Ok::<(Payload, Option<OwnedSemaphorePermit>), Refusal>((payload, reply_room))
    };
    let Ok(answered) = timeout(limit, work).await else {
        let text = format!("the request timed out after {} ms", limit.as_millis());
        return Err(RequestError::new(Class::Unknown, ErrorCode::Timeout, text).into());
    };
    let (payload, reply_room) = answered?;
    let reply_room = reply_room.map(|room| ReplyRoom::new(room, unread));
    let mut response = Response::new(Answer::Success(Success::new(payload), reply_room));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    Ok(response)
}

/// Returns the rule for a path of the `Archive` service. An unknown method gets the stricter rule.
fn archive_rule(path: &str) -> RoleRule {
    let declared = ARCHIVE_METHODS.iter().find(|(name, _)| path.strip_prefix(PACKAGE) == Some(*name));
    declared.map_or(RoleRule::WRITE_STUDIES, |(_, rule)| *rule)
}

/// Returns the principal of `identity` if its role satisfies `rule`.
fn check_role(identity: &Identity, rule: RoleRule) -> Result<Principal, RequestError> {
    let principal = rule.allows(identity.role).then(|| identity.principal()).flatten();
    principal.ok_or_else(|| rule.denial(identity).into())
}

/// Applies the certificate checks that depend on the request body, and makes `caller` the origin of a proposal. Only a
/// node can name a different origin, because it forwards the proposals of others.
fn authorize(caller: &Principal, mut request: Request) -> Result<Request, RequestError> {
    if let Request::Propose(proposal) = &mut request {
        command::check_roles(caller, proposal.iter())?;
        if !matches!(caller, Principal::Node(_)) {
            proposal.origin.principal = caller.clone();
        }
    }
    if matches!(&request, Request::PutShard(put) if put.repair) {
        certificate::check_repair_write(caller)?;
    }
    Ok(request)
}

fn too_slow() -> Refusal {
    let text = format!(
        "the request was not fully received within {} s and was not processed",
        limits::RECEIVE_TIMEOUT.as_secs()
    );
    RequestError::new(Class::Retry, ErrorCode::ConnectionLost, text).into()
}

fn unreadable(error: &ReadError) -> Refusal {
    let text = error.to_string();
    match error {
        ReadError::TooLarge { .. } => RequestError::new(Class::Reject, ErrorCode::RequestTooLarge, text).into(),
        ReadError::NoRoom => RequestError::new(Class::Exhausted, ErrorCode::Overloaded, text).into(),
        // Whoever sent it will hardly hear this; nothing was done.
        ReadError::Broken(_) => RequestError::new(Class::Retry, ErrorCode::ConnectionLost, text).into(),
        ReadError::Truncated { .. } | ReadError::Trailing | ReadError::Compressed => {
            Invalid::new("message", text).into()
        }
    }
}

/// Which node is to answer, when it is not this one.
fn pass_to(headers: &HeaderMap) -> Result<Option<NodeName>, Invalid> {
    let Some(value) = headers.get(PASS_TO) else { return Ok(None) };
    let name = value.to_str().ok().and_then(|text| text.parse().ok());
    name.map(Some).ok_or_else(|| Invalid::new(PASS_TO, "must be a node name"))
}

/// `grpc-timeout`: up to 8 digits and a unit. `SPEC: gRPC over HTTP/2, Requests`.
fn call_timeout(headers: &HeaderMap) -> Result<Option<Duration>, Invalid> {
    let Some(value) = headers.get("grpc-timeout") else { return Ok(None) };
    let bad = || Invalid::new("grpc-timeout", "must be 1 to 8 digits followed by a unit (H, M, S, m, u or n)");
    let text = value.to_str().map_err(|_| bad())?;
    let (digits, unit) = text.split_at_checked(text.len().saturating_sub(1)).ok_or_else(bad)?;
    if digits.is_empty() || digits.len() > 8 || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(bad());
    }
    let count: u64 = digits.parse().map_err(|_| bad())?;
    Ok(Some(match unit {
        "H" => Duration::from_secs(count * 3_600),
        "M" => Duration::from_secs(count * 60),
        "S" => Duration::from_secs(count),
        "m" => Duration::from_millis(count),
        "u" => Duration::from_micros(count),
        "n" => Duration::from_nanos(count),
        _ => return Err(bad()),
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
    use pacsvault_ports::peer::GetShard;
    use pacsvault_security::Role;

    use super::*;

    fn identity(role: Role) -> Identity {
        Identity::new(ClusterId([7; 16]), role, "someone").expect("a valid name")
    }

    #[test]
    fn denial_names_the_required_roles() {
        let fault = check_role(&identity(Role::Gateway), RoleRule::ADMINISTER).expect_err("gateways do not administer");
        assert_eq!(fault.code, ErrorCode::PermissionDenied);
        assert!(fault.message.contains("node or operator"), "{}", fault.message);
        assert!(fault.message.contains("gateway/someone"), "{}", fault.message);
        assert!(check_role(&identity(Role::Operator), RoleRule::WRITE_SHARDS).is_err());
        assert!(check_role(&identity(Role::Gateway), RoleRule::RAFT).is_err());
    }

    #[test]
    fn proposal_origin_comes_from_the_certificate() {
        let key = "main/1.2/1.3/1.4".parse().expect("a key");
        let origin = Origin::new(Principal::Operator("boss".to_owned()), RequestId::new(1));
        let proposal = Proposal::new(origin, [Command::Delete { key, version: None }]);
        let told = |caller: Principal| match authorize(&caller, Request::Propose(proposal.clone())) {
            Ok(Request::Propose(proposal)) => proposal.origin.principal.to_string(),
            other => panic!("{other:?}"),
        };
        assert_eq!(told(Principal::Gateway("g".to_owned())), "gateway/g");
        assert_eq!(told(Principal::Node("a1".parse().expect("a name"))), "operator/boss", "passed on");
    }

    #[test]
    fn archive_writes_exclude_backups() {
        let allowed = |method: &str| {
            let rule = archive_rule(&format!("{ARCHIVE}{method}"));
            Role::ALL.map(|role| rule.allows(role))
        };
        for method in ["Get", "Head", "List", "Verify", "Receipt"] {
            assert_eq!(allowed(method), [true, true, true, false, true], "{method}");
        }
        for method in ["Put", "Delete", "Unknown"] {
            assert_eq!(allowed(method), [true, true, true, false, false], "{method}");
        }
    }

    #[tokio::test]
    async fn a_reply_holds_its_room_until_it_is_sent() {
        let get = |len_bytes| {
            let id = ShardId { instance: WriteId([1; 16]), stripe: StripeIndex(0), shard: ShardIndex(0) };
            Request::GetShard(GetShard { volume: VolumeId([2; 16]), id, offset_bytes: 0, len_bytes, background: false })
        };
        assert_eq!(reply_bytes(&get(4 << 20)), (4 << 20) + 2 * CHUNK_BYTES);
        assert_eq!(reply_bytes(&get(u64::MAX)), MESSAGE_BYTES_MAX);
        assert_eq!(reply_bytes(&Request::Status), 0);

        let room = Arc::new(Semaphore::new(100));
        let permit = room.clone().try_acquire_many_owned(100).expect("all are free");
        let reply_room = ReplyRoom::new(permit, Arc::new(Notify::new()));
        let mut answer = Answer::Success(Success::new(Payload::default()), Some(reply_room));
        let mut cx = Context::from_waker(std::task::Waker::noop());
        while let Poll::Ready(Some(frame)) = Pin::new(&mut answer).poll_frame(&mut cx) {
            assert!(frame.is_ok());
            assert_eq!(room.available_permits(), 0, "held while frames come");
        }
        drop(answer);
        assert_eq!(room.available_permits(), 100);
    }

    #[test]
    fn timeouts_read_as_the_protocol_says() {
        let read = |text: &str| {
            let headers =
                HeaderMap::from_iter([(http::HeaderName::from_static("grpc-timeout"), text.parse().expect("a value"))]);
            call_timeout(&headers)
        };
        assert_eq!(read("250m"), Ok(Some(Duration::from_millis(250))));
        assert_eq!(read("99999999H"), Ok(Some(Duration::from_secs(99_999_999 * 3_600))));
        for bad in ["", "m", "5", "5x", "123456789m", "-1m"] {
            assert!(read(bad).is_err(), "{bad}");
        }
        assert_eq!(call_timeout(&HeaderMap::new()), Ok(None));
    }
}
