//! Charges each HTTP request to the [budget] of its client.
//!
//! The client is identified by its address, which is known before the request is authenticated.
//! Behind a trusted reverse proxy, it is the address that the proxy reports.
//!
//! # Invariants
//!
//! - A request counts against its client's share until its response has been sent.
//! - A request beyond the share waits for an earlier one. If too many requests are waiting, it is
//!   rejected immediately.
//! - A request fails if its body stalls for [`BODY_IDLE_TIMEOUT`].

use std::{
    io,
    net::SocketAddr,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use axum::{
    Router,
    body::Body,
    extract::{ConnectInfo, Request, State},
    http::{HeaderValue, header},
    middleware::{self, Next},
    response::Response,
};
use bytes::Bytes;
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use pacsvault_model::networks::Networks;
use pacsvault_security::http_request::client_address;
use tokio::{
    sync::Semaphore,
    time::{Sleep, sleep},
};

use crate::{
    budget::{self, Account, Exhausted},
    fair::Owner,
};

/// A request fails if its client sends no part of the body for this long.
pub const BODY_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The message of the error with which a stalled body ends.
pub const BODY_STALLED: &str = "the request body has stalled";
/// The number of requests per endpoint that can wait for their client's share. Each can have up to
/// one read buffer of its body in memory.
const WAITING_REQUESTS_MAX: usize = 32;
/// A chunk of a request body is a slice of the connection's read buffer, and keeps all of that
/// buffer alive. A chunk below this size is copied, so that buffering it costs about its length.
const SHARED_CHUNK_BYTES_MIN: usize = 64 << 10;

struct RequestLimits {
    trusted_proxies: Networks,
    waiting: Semaphore,
    reject: fn(Exhausted) -> Response,
}

/// Applies the limits to `routes`. `reject` builds the response to a request that exceeds them.
pub fn apply(
    routes: Router,
    trusted_proxies: Networks,
    reject: fn(Exhausted) -> Response,
) -> Router {
    let limits = Arc::new(RequestLimits {
        trusted_proxies,
        waiting: Semaphore::new(WAITING_REQUESTS_MAX),
        reject,
    });
    routes.layer(middleware::from_fn_with_state(limits, handle))
}

impl RequestLimits {
    async fn begin_request(&self, owner: &Owner) -> Result<Account, Exhausted> {
        if let Some(account) = Account::try_begin_request(owner) {
            return Ok(account);
        }
        let Ok(_waiting) = self.waiting.try_acquire() else {
            budget::record_exhaustion("requests", owner);
            return Err(Exhausted::Busy);
        };
        Account::begin_request(owner).await
    }
}

async fn handle(
    State(limits): State<Arc<RequestLimits>>,
    ConnectInfo(remote_addr): ConnectInfo<SocketAddr>,
    request: Request,
    next: Next,
) -> Response {
    let address = client_address(remote_addr, request.headers(), &limits.trusted_proxies);
    let account = match limits.begin_request(&Owner::address(address)).await {
        Ok(account) => account,
        Err(error) => {
            let mut response = (limits.reject)(error);
            response
                .headers_mut()
                .insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
            return response;
        }
    };
    let request = request.map(|body| Body::new(RequestBody { body, idle: None }));
    let response = account.clone().scope(next.run(request)).await;
    response.map(|body| Body::new(ResponseBody { body, account }))
}

struct RequestBody {
    body: Body,
    /// The timer that runs while the handler waits for the client.
    idle: Option<Pin<Box<Sleep>>>,
}

impl HttpBody for RequestBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let Poll::Ready(next) = Pin::new(&mut self.body).poll_frame(cx) else {
            let idle = self
                .idle
                .get_or_insert_with(|| Box::pin(sleep(BODY_IDLE_TIMEOUT)));
            ready!(idle.as_mut().poll(cx));
            let error = io::Error::new(io::ErrorKind::TimedOut, BODY_STALLED);
            return Poll::Ready(Some(Err(axum::Error::new(error))));
        };
        self.idle = None;
        let unshare = |chunk: Bytes| {
            if chunk.len() < SHARED_CHUNK_BYTES_MIN {
                Bytes::copy_from_slice(&chunk)
            } else {
                chunk
            }
        };
        Poll::Ready(next.map(|frame| frame.map(|frame| frame.map_data(unshare))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// A response body that is produced within the scope of its request.
struct ResponseBody {
    body: Body,
    account: Account,
}

/// A chunk of a response. The server drops a body as soon as it has queued the last chunk, so each
/// chunk keeps the request in progress until the client has read it.
struct ResponseChunk {
    bytes: Bytes,
    _account: Account,
}

impl AsRef<[u8]> for ResponseChunk {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl HttpBody for ResponseBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let Self { body, account } = &mut *self;
        let keep_request = |bytes| {
            Bytes::from_owner(ResponseChunk {
                bytes,
                _account: account.clone(),
            })
        };
        account
            .enter(|| Pin::new(body).poll_frame(cx))
            .map_ok(|frame| frame.map_data(keep_request))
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
    use axum::{http::StatusCode, response::IntoResponse, routing::post};
    use futures::{FutureExt, StreamExt, stream};
    use tower::ServiceExt;

    use super::*;

    async fn send(host: u8, body: Body) -> Response {
        let routes = Router::new().route("/", post(async |body: Bytes| body));
        let routes = apply(routes, Networks::default(), |_| {
            StatusCode::SERVICE_UNAVAILABLE.into_response()
        });
        let request = Request::post("/")
            .extension(ConnectInfo(SocketAddr::from(([192, 0, 2, host], 1))))
            .body(body);
        let Ok(response) = routes.oneshot(request.expect("a valid request")).await;
        response
    }

    /// A client sends many requests and reads none of the responses.
    #[tokio::test]
    async fn unread_responses_use_only_the_share_of_their_client() {
        let respond_now = |host| tokio::task::unconstrained(send(host, Body::from("x")));
        let mut unsent_chunks = Vec::new();
        while let Some(response) = respond_now(1).now_or_never() {
            unsent_chunks.push(response.into_body().into_data_stream().next().await);
            assert!(unsent_chunks.len() < 10_000, "no limit was reached");
        }
        assert!(respond_now(2).now_or_never().is_some());
        drop(unsent_chunks);
        assert!(respond_now(1).now_or_never().is_some());
    }

    #[tokio::test]
    async fn stalled_request_body_fails_when_its_timer_expires() {
        let body = RequestBody {
            body: Body::from_stream(stream::pending::<io::Result<Bytes>>()),
            idle: Some(Box::pin(sleep(Duration::ZERO))),
        };
        let response = send(3, Body::new(body)).await;
        assert_eq!(response.status(), StatusCode::BAD_REQUEST);
    }
}
