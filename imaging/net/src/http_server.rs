//! The HTTP and HTTPS server that the DICOMweb and S3 endpoints share.
//!
//! The server accepts only HTTP/1. With HTTP/2, a client can queue request bodies in the flow
//! control windows of many streams, where the memory budget does not count them, and can start and
//! reset requests without limit. An HTTP/1 connection has one request in progress and buffers of a
//! fixed size. A reverse proxy can offer HTTP/2 to clients.

use std::{net::SocketAddr, time::Duration};

use axum::{
    Router,
    body::HttpBody,
    extract::{ConnectInfo, Request},
    http::{HeaderValue, header},
    middleware::{Next, from_fn},
    response::Response,
};
use hyper::server::conn::http1;
use hyper_util::{
    rt::{TokioIo, TokioTimer},
    server::graceful::{GracefulShutdown, Watcher},
    service::TowerToHyperService,
};
use pacsvault_ports::auth_failures::Interface;
use tokio::{io, net::TcpListener};
use tower::ServiceExt;

use crate::{
    limiter::{AdmissionHandle, PreAuthLimiter},
    tls::{self, TlsSettings},
};

/// How long a connection may wait for request headers.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// The size of the read buffer of a connection, which also limits the request headers. A response
/// body is not polled while this many of its bytes are unsent.
const BUFFER_BYTES: usize = 128 << 10;

/// The settings of an endpoint that serves HTTPS.
#[derive(Clone)]
pub struct Https {
    pub settings: TlsSettings,
    /// The interface under which the audit log records rejected client certificates.
    pub interface: Interface,
}

/// Serves `routes` until `stopped` resolves. Each connection counts against the [`PreAuthLimiter`]
/// until a handler authenticates one of its requests and calls [`AdmissionHandle::admit`].
///
/// # Errors
///
/// Fails if the TLS certificate or key is unusable.
pub async fn serve(
    stopped: impl Future<Output = ()>,
    listener: TcpListener,
    https: Option<Https>,
    routes: Router,
) -> anyhow::Result<()> {
    if let Some(https) = &https {
        tls::server_config(&https.settings, &[]).map_err(anyhow::Error::msg)?;
    }
    let routes = routes.layer(from_fn(close_after_rejected_body));
    let mut stopped = std::pin::pin!(stopped);
    let shutdown = GracefulShutdown::new();
    let mut limiter = PreAuthLimiter::new(listener);
    loop {
        let (stream, pending) = tokio::select! {
            accepted = limiter.accept() => accepted,
            () = &mut stopped => break,
        };
        let remote_addr = pending.remote_addr;
        let https = https.clone();
        let watcher = shutdown.watcher();
        let routes = routes.clone();
        let admission = pending.admission.clone();
        let connection = async move {
            let Some(https) = https else {
                let info = ConnectionInfo {
                    remote_addr,
                    admission,
                };
                return serve_connection(stream, routes, info, watcher).await;
            };
            let config = tls::server_config(&https.settings, &[b"http/1.1"])?;
            let stream = tls::accept(config, stream, https.interface, remote_addr.ip())
                .await
                .map_err(|error| error.to_string())?;
            let info = ConnectionInfo {
                remote_addr,
                admission,
            };
            serve_connection(stream, routes, info, watcher).await
        };
        tokio::spawn(async move {
            if let Some(Err(error)) = pending.run(connection).await {
                tracing::debug!(remote_addr = %remote_addr, error, "HTTP connection closed with an error");
            }
        });
    }
    drop(limiter);
    shutdown.shutdown().await;
    Ok(())
}

/// The connection is closed if the request body was not read. Without this header, the client
/// would reuse the connection and its next request would fail.
async fn close_after_rejected_body(request: Request, next: Next) -> Response {
    let has_body = !request.body().is_end_stream();
    let mut response = next.run(request).await;
    if has_body && !response.status().is_success() {
        response
            .headers_mut()
            .insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    response
}

/// The properties of a connection that are attached to each of its requests.
struct ConnectionInfo {
    remote_addr: SocketAddr,
    admission: AdmissionHandle,
}

async fn serve_connection<S: io::AsyncRead + io::AsyncWrite + Send + Unpin + 'static>(
    stream: S,
    routes: Router,
    info: ConnectionInfo,
    watcher: Watcher,
) -> Result<(), String> {
    let ConnectionInfo {
        remote_addr,
        admission,
    } = info;
    let service = routes.map_request(
        move |mut request: axum::http::Request<hyper::body::Incoming>| {
            request.extensions_mut().insert(ConnectInfo(remote_addr));
            request.extensions_mut().insert(admission.clone());
            // The host in an absolute request target overrides the `Host` header, which the
            // handlers read (`SPEC: RFC 9112 §3.2.2`).
            if let Some(host) = request
                .uri()
                .authority()
                .and_then(|host| HeaderValue::from_str(host.as_str()).ok())
            {
                request.headers_mut().insert(header::HOST, host);
            }
            request.map(axum::body::Body::new)
        },
    );
    let connection = http1::Builder::new()
        .max_buf_size(BUFFER_BYTES)
        .timer(TokioTimer::new())
        .header_read_timeout(IDLE_TIMEOUT)
        .serve_connection(TokioIo::new(stream), TowerToHyperService::new(service));
    // A graceful shutdown completes the requests in progress and closes idle connections.
    watcher
        .watch(connection)
        .await
        .map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::TcpStream,
    };

    use super::*;

    /// Sends `request` to a new server, and returns what it sends until it closes the connection.
    async fn response_to(request: &[u8]) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("an address");
        tokio::spawn(serve(std::future::pending(), listener, None, Router::new()));
        let mut stream = TcpStream::connect(address).await.expect("a connection");
        stream
            .write_all(request)
            .await
            .expect("the request is sent");
        let mut response = String::new();
        // The server may reset the connection.
        let _ = stream.read_to_string(&mut response).await;
        response
    }

    #[tokio::test]
    async fn http2_with_prior_knowledge_is_rejected() {
        let http2_preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
        assert_eq!(response_to(http2_preface).await, "");
    }

    #[tokio::test]
    async fn response_before_the_body_announces_the_close() {
        let head = b"POST / HTTP/1.1\r\nhost: gateway\r\ncontent-length: 9\r\n\r\n";
        let response = response_to(head).await;
        assert!(response.contains("connection: close"), "{response}");
    }
}
