//! One received call as it is seen from outside: its figures, its line in the log when it fails, and its [`Trail`].
//!
//! **Invariants.** A call is told exactly once, when its reply was sent, its caller has gone, or it was dropped. Labels are bounded:
//! methods of the API, roles, codes of ours. What a caller wrote is in no label.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Instant,
};

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Response};
use hyper::body::{Body, Frame, Incoming, SizeHint};
use metrics::{Counter, counter, histogram};
use pacsvault_ports::{
    peer::{ARCHIVE_METHODS, Class, Lane, Method, RequestError},
    trail::{Actor, RequestId, Trail},
};
use pacsvault_security::Identity;
use tonic::Status;

use crate::fault::{class_name, fault_of};

/// Header with the id of a request, as proxies and other clients know it.
pub const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");
/// The header that names the node to which a request must be forwarded. See `Request::For`.
pub const PASS_TO: &str = "pacsvault-node";
/// The prefix of every gRPC path in the API.
pub(crate) const PACKAGE: &str = "/pacsvault.v1.";

/// Returns whether `operation` is a method of the streaming `Archive` service.
fn is_streamed(operation: &str) -> bool {
    ARCHIVE_METHODS.iter().any(|(name, _)| *name == operation)
}

/// The label of a path: service and method; `other` for health, reflection and what we do not have.
fn operation(path: &str, method: Option<Method>) -> &'static str {
    let streamed =
        || ARCHIVE_METHODS.into_iter().map(|(name, _)| name).find(|name| path.strip_prefix(PACKAGE) == Some(*name));
    method.and_then(|method| method.spec().path.strip_prefix(PACKAGE)).or_else(streamed).unwrap_or("other")
}

/// A call from its head to the end of its reply.
pub struct Call {
    operation: &'static str,
    peer: Arc<Identity>,
    began: Instant,
    /// Consensus and signs of life: many, small, and repeated for ever.
    is_chatter: bool,
    trail: Trail,
    /// Why it is not known whom it is made for.
    unknown_actor: Option<RequestError>,
    /// The id, when its caller named none.
    given: Option<RequestId>,
    sent_bytes: u64,
    over: bool,
}

impl Call {
    /// A call to `path` by `peer` begins.
    pub fn begin(path: &str, headers: &HeaderMap, peer: Arc<Identity>) -> Self {
        let method = Method::from_path(path);
        let is_chatter = method.is_some_and(|method| method.spec().lane == Lane::Consensus);
        let named = headers.get(REQUEST_ID).and_then(|id| id.to_str().ok()).and_then(RequestId::parse);
        let given = (named.is_none() && !is_chatter).then(|| RequestId::new(rand::random()));
        let operation = operation(path, method);
        let trail = named.or_else(|| given.clone()).map_or_else(Trail::default, |id| Trail::of(id, operation));
        let actor = if is_chatter { Ok(Actor::default()) } else { crate::actor::read(headers) };
        let unknown_actor = actor.as_ref().err().cloned();
        let mut actor = actor.unwrap_or_default();
        if method.is_none() {
            // This node's coordinator asks in the caller's name.
            actor.principal = peer.principal();
        }
        let trail = trail.acting(Some(actor).filter(|actor| *actor != Actor::default()));
        Self {
            operation,
            peer,
            began: Instant::now(),
            is_chatter,
            trail,
            unknown_actor,
            given,
            sent_bytes: 0,
            over: false,
        }
    }

    /// Whether it may be looked at.
    ///
    /// # Errors
    /// It is not known whom it is made for.
    pub fn admit(&self) -> Result<(), RequestError> {
        self.unknown_actor.clone().map_or(Ok(()), Err)
    }

    /// What is done for it.
    pub fn trail(&self) -> Trail {
        self.trail.clone()
    }

    /// Its body, counted.
    pub fn received(&self, body: Incoming) -> Received {
        let role = self.peer.role.as_str();
        Received {
            body,
            bytes: counter!("pacsvault_request_received_bytes_total", "operation" => self.operation, "role" => role),
        }
    }

    /// The reply, which tells of the call when it ends.
    pub fn reply<B>(mut self, mut response: Response<B>) -> Response<Sending<B>> {
        if let Some(id) = self.given.take().and_then(|id| HeaderValue::from_str(id.as_str()).ok()) {
            response.headers_mut().insert(REQUEST_ID, id);
        }
        // Without a body, the status is in the head.
        if let Some(status) = Status::from_header_map(response.headers()) {
            self.end(&status);
        }
        response.map(|answer| Sending { answer, call: self })
    }

    fn end(&mut self, status: &Status) {
        match status.code() {
            tonic::Code::Ok => self.over = true,
            _ => self.fail(&fault_of(status, true)),
        }
    }

    fn fail(&mut self, fault: &RequestError) {
        self.over = true;
        self.count_failure(class_name(fault.class), fault.code.as_str());
        // What is repeated elsewhere, or is the caller's own doing, is told by the caller if it matters.
        let expected = match fault.class {
            Class::Retry => !is_streamed(self.operation),
            Class::Reject | Class::NotFound => true,
            Class::Unknown | Class::Corrupt | Class::Exhausted | Class::Bug => false,
        };
        let (operation, peer, code) = (self.operation, &self.peer, fault.code.as_str());
        // What is said of an object names it, and a document may be called after a patient. The caller has the text.
        let reason = if is_streamed(operation) { "" } else { &*fault.message };
        self.trail.enter(|| match expected || self.is_chatter {
            true => tracing::debug!(operation, %peer, code, reason, "request failed"),
            false => tracing::info!(operation, %peer, code, reason, "request failed"),
        });
    }

    fn count_failure(&self, class: &'static str, code: &'static str) {
        let (operation, role) = (self.operation, self.peer.role.as_str());
        counter!(
            "pacsvault_request_failures_total",
            "operation" => operation, "role" => role, "class" => class, "code" => code
        )
        .increment(1);
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        if !self.over {
            self.count_failure("cancelled", "");
        }
        let (operation, role) = (self.operation, self.peer.role.as_str());
        histogram!("pacsvault_request_duration_seconds", "operation" => operation, "role" => role)
            .record(self.began.elapsed());
        counter!("pacsvault_request_sent_bytes_total", "operation" => operation, "role" => role)
            .increment(self.sent_bytes);
    }
}

/// The body of a request, counted.
pub struct Received {
    body: Incoming,
    bytes: Counter,
}

impl Body for Received {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        let polled = Pin::new(&mut self.body).poll_frame(cx);
        if let Poll::Ready(Some(Ok(frame))) = &polled
            && let Some(data) = frame.data_ref()
        {
            self.bytes.increment(data.len() as u64);
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// The body of a reply on its way out.
pub struct Sending<B> {
    answer: B,
    call: Call,
}

impl<B: Body<Data = Bytes, Error = Status> + Unpin> Body for Sending<B> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Self { answer, call } = &mut *self;
        let polled = call.trail.enter(|| Pin::new(answer).poll_frame(cx));
        match &polled {
            Poll::Ready(Some(Ok(frame))) => {
                call.sent_bytes += frame.data_ref().map_or(0, |data| data.len() as u64);
                if let Some(status) = frame.trailers_ref().and_then(Status::from_header_map) {
                    call.end(&status);
                }
            }
            Poll::Ready(Some(Err(status))) => call.end(status),
            Poll::Ready(None) | Poll::Pending => {}
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.answer.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.answer.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use pacsvault_proto::v1::archive_server::SERVICE_NAME;

    use super::*;

    #[test]
    fn labels_are_methods_of_the_api_and_nothing_that_a_caller_wrote() {
        let label = |path: &str| operation(path, Method::from_path(path));
        assert_eq!(label("/pacsvault.v1.Shards/PutShard"), "Shards/PutShard");
        assert_eq!(label(&format!("/{SERVICE_NAME}/Put")), "Archive/Put");
        for other in ["/grpc.health.v1.Health/Check", "/pacsvault.v1.Archive/Steal", "", "/"] {
            assert_eq!(label(other), "other", "{other:?}");
        }
    }
}
