//! Observability for incoming calls: metrics, the log message for a failed call, and the
//! [`TraceContext`].
//!
//! # Invariants
//!
//! - A call is recorded exactly once: when its response has been sent, its caller has disconnected,
//!   or it is dropped.
//! - Metric labels have bounded cardinality. They are API methods, roles and our own error classes
//!   and codes, and never text that the caller supplied.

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
use pacsvault_model::origin::Endpoint;
use pacsvault_ports::{
    peer::{Class, DELEGATED_METHODS, Lane, Method, RequestError, operation_name},
    trace_context::{Actor, RequestId, TraceContext},
};
use pacsvault_security::Identity;
use tonic::Status;

use crate::status::{class_name, error_from_status};

/// The header that carries the request ID. Proxies and other clients use the same name.
pub const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");
/// The header that names the node to which a request must be forwarded. See `Request::Forward`.
pub const FORWARD_TO: &str = "pacsvault-node";
/// The response header that represents `Reply::Stale`.
pub(crate) const STALE_SINCE: &str = "pacsvault-stale-since";
/// The standard header that limits the total duration of a call.
pub(crate) const GRPC_TIMEOUT: &str = "grpc-timeout";
/// The header that limits the duration of a call after its request has arrived completely. It has
/// the format of [`GRPC_TIMEOUT`].
pub(crate) const HANDLER_TIMEOUT: &str = "pacsvault-handler-timeout";

/// Returns whether `operation` is a method of the streaming `Archive` service.
fn is_streamed(operation: &str) -> bool {
    DELEGATED_METHODS
        .iter()
        .any(|(path, _)| operation_name(path) == operation)
}

/// Returns the metric label for a path, in the form `Service/Method`. Health checks, reflection and
/// unknown paths have the label `other`.
fn operation_label(path: &str, method: Option<Method>) -> &'static str {
    let streamed = || {
        DELEGATED_METHODS
            .into_iter()
            .map(|(known, _)| known)
            .find(|known| *known == path)
    };
    method
        .map(|method| method.spec().path)
        .or_else(streamed)
        .map_or("other", operation_name)
}

/// An incoming call, from the arrival of its headers to the end of its response.
pub struct Call {
    operation: &'static str,
    peer: Arc<Identity>,
    started_at: Instant,
    /// Whether this is a consensus message or a heartbeat. These are frequent and are retried
    /// indefinitely, so they get no generated request ID and their failures are logged only at
    /// debug level.
    is_consensus: bool,
    trace_context: TraceContext,
    /// The error from parsing the actor headers, if any.
    actor_error: Option<RequestError>,
    /// The request ID that was generated because the caller did not send one. It is returned in the
    /// response headers.
    generated_id: Option<RequestId>,
    sent_bytes: u64,
    /// Whether the final status has been recorded. A call that is dropped before then counts as
    /// canceled.
    finished: bool,
}

impl Call {
    /// Starts tracking a call from `peer` to `path`.
    pub fn begin(path: &str, headers: &HeaderMap, peer: Arc<Identity>) -> Self {
        let method = Method::from_path(path);
        let is_consensus = method.is_some_and(|method| method.spec().lane == Lane::Consensus);
        let caller_id = headers
            .get(REQUEST_ID)
            .and_then(|id| id.to_str().ok())
            .and_then(RequestId::parse);
        let generated_id =
            (caller_id.is_none() && !is_consensus).then(|| RequestId::new(rand::random()));
        let operation = operation_label(path, method);
        let trace_context = caller_id
            .or_else(|| generated_id.clone())
            .map_or_else(TraceContext::default, |id| TraceContext::new(id, operation));
        let actor = if is_consensus {
            Ok(Actor::default())
        } else {
            crate::actor::read_headers(headers)
        };
        let actor_error = actor.as_ref().err().cloned();
        let mut actor = actor.unwrap_or_default();
        if method.is_none() {
            // For a delegated method, the coordinator on this node makes
            // its own requests on behalf of the caller.
            actor.principal = peer.principal();
        }
        let trace_context =
            trace_context.with_actor(Some(actor).filter(|actor| *actor != Actor::default()));
        Self {
            operation,
            peer,
            started_at: Instant::now(),
            is_consensus,
            trace_context,
            actor_error,
            generated_id,
            sent_bytes: 0,
            finished: false,
        }
    }

    /// Adds the connection on which the call arrived to its trace context, for the audit log.
    #[must_use]
    pub fn on_connection(mut self, connection: Endpoint) -> Self {
        self.trace_context = self.trace_context().with_connection(connection);
        self
    }

    /// Checks that the actor headers of the call are valid. The call must not be processed
    /// otherwise.
    ///
    /// # Errors
    ///
    /// Returns `PV-PERMISSION-DENIED` if the principal of a forwarded request cannot be parsed.
    pub fn check_actor(&self) -> Result<(), RequestError> {
        self.actor_error.clone().map_or(Ok(()), Err)
    }

    /// Returns the trace context for all work that is done for this call.
    pub fn trace_context(&self) -> TraceContext {
        self.trace_context.clone()
    }

    /// Wraps the request body so that its bytes are counted.
    pub fn meter_request(&self, body: Incoming) -> MeteredRequestBody {
        let role = self.peer.role.as_str();
        let bytes = counter!(
            "pacsvault_request_received_bytes_total",
            "operation" => self.operation, "role" => role
        );
        MeteredRequestBody { body, bytes }
    }

    /// Wraps the response so that the call is recorded when the response ends.
    pub fn meter_response<B>(
        mut self,
        mut response: Response<B>,
    ) -> Response<MeteredResponseBody<B>> {
        if let Some(id) = self
            .generated_id
            .take()
            .and_then(|id| HeaderValue::from_str(id.as_str()).ok())
        {
            response.headers_mut().insert(REQUEST_ID, id);
        }
        // A response without a body carries its status in the headers.
        if let Some(status) = Status::from_header_map(response.headers()) {
            self.record_status(&status);
        }
        response.map(|body| MeteredResponseBody { body, call: self })
    }

    fn record_status(&mut self, status: &Status) {
        match status.code() {
            tonic::Code::Ok => self.finished = true,
            _ => self.record_failure(&error_from_status(status, true)),
        }
    }

    fn record_failure(&mut self, error: &RequestError) {
        self.finished = true;
        self.count_failure(class_name(error.class), error.code.as_str());
        // Failures that the caller retries elsewhere, or that the caller caused, are expected. The
        // caller reports them if they matter.
        let is_expected = match error.class {
            Class::Retry => !is_streamed(self.operation),
            Class::Reject | Class::NotFound => true,
            Class::Unknown | Class::Corrupt | Class::Exhausted | Class::Bug => false,
        };
        let operation = self.operation;
        let peer = &self.peer;
        let code = error.code.as_str();
        // Errors of the `Archive` service contain object names, and a document name can contain
        // PHI. The message is therefore sent to the caller but is not logged.
        let reason = if is_streamed(operation) {
            ""
        } else {
            &*error.message
        };
        self.trace_context
            .enter(|| match is_expected || self.is_consensus {
                true => tracing::debug!(operation, %peer, code, reason, "request failed"),
                false => tracing::info!(operation, %peer, code, reason, "request failed"),
            });
    }

    fn count_failure(&self, class: &'static str, code: &'static str) {
        let operation = self.operation;
        let role = self.peer.role.as_str();
        counter!(
            "pacsvault_request_failures_total",
            "operation" => operation, "role" => role, "class" => class, "code" => code
        )
        .increment(1);
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        if !self.finished {
            self.count_failure("cancelled", "");
        }
        let operation = self.operation;
        let role = self.peer.role.as_str();
        histogram!("pacsvault_request_duration_seconds", "operation" => operation, "role" => role)
            .record(self.started_at.elapsed());
        counter!("pacsvault_request_sent_bytes_total", "operation" => operation, "role" => role)
            .increment(self.sent_bytes);
    }
}

/// A request body that counts the bytes received.
pub struct MeteredRequestBody {
    body: Incoming,
    bytes: Counter,
}

impl Body for MeteredRequestBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        let poll = Pin::new(&mut self.body).poll_frame(cx);
        if let Poll::Ready(Some(Ok(frame))) = &poll
            && let Some(data) = frame.data_ref()
        {
            self.bytes.increment(data.len() as u64);
        }
        poll
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// A response body that counts the bytes sent and records the final status of the call.
pub struct MeteredResponseBody<B> {
    body: B,
    call: Call,
}

impl<B: Body<Data = Bytes, Error = Status> + Unpin> Body for MeteredResponseBody<B> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Self { body, call } = &mut *self;
        let poll = call.trace_context.enter(|| Pin::new(body).poll_frame(cx));
        match &poll {
            Poll::Ready(Some(Ok(frame))) => {
                call.sent_bytes += frame.data_ref().map_or(0, |data| data.len() as u64);
                if let Some(status) = frame.trailers_ref().and_then(Status::from_header_map) {
                    call.record_status(&status);
                }
            }
            Poll::Ready(Some(Err(status))) => call.record_status(status),
            Poll::Ready(None) | Poll::Pending => {}
        }
        poll
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use pacsvault_proto::internal::v1::archive_server::SERVICE_NAME;

    use super::*;

    #[test]
    fn operation_label_never_contains_caller_input() {
        let label = |path: &str| operation_label(path, Method::from_path(path));
        assert_eq!(
            label("/pacsvault.internal.v1.Shards/PutShard"),
            "Shards/PutShard"
        );
        assert_eq!(label(&format!("/{SERVICE_NAME}/Put")), "Archive/Put");
        for other in [
            "/grpc.health.v1.Health/Check",
            "/pacsvault.internal.v1.Archive/Steal",
            "",
            "/",
        ] {
            assert_eq!(label(other), "other", "{other:?}");
        }
    }
}
