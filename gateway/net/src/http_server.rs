//! The HTTP and HTTPS server that the DICOMweb and S3 endpoints share.

use std::{net::SocketAddr, time::Duration};

use axum::{
    Router,
    extract::ConnectInfo,
    http::{HeaderValue, header},
};
use hyper_util::{
    rt::{TokioExecutor, TokioIo, TokioTimer},
    server::{
        conn::auto::Builder,
        graceful::{GracefulShutdown, Watcher},
    },
    service::TowerToHyperService,
};
use tokio::{io, net::TcpListener};
use tokio_rustls::TlsAcceptor;
use tower::ServiceExt;

use crate::{
    limiter::{AdmissionHandle, PreAuthLimiter},
    tls::{self, TlsSettings},
};

/// How long an HTTP/1 connection may wait for request headers. For HTTP/2, this is the interval
/// between keep-alive pings and the timeout of each ping.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// The size of the read buffer of an HTTP/1 connection, which also limits the request headers.
const HTTP1_BUFFER_BYTES: usize = 128 << 10;
/// The number of concurrent requests on an HTTP/2 connection, which is the minimum that RFC 9113
/// recommends.
const HTTP2_STREAMS_MAX: u32 = 100;
/// The unsent bytes of one HTTP/2 response above which its body is not polled.
const HTTP2_SEND_BUFFER_BYTES: usize = 128 << 10;

/// Serves `routes` until `stopped` resolves. Each connection counts against the [`PreAuthLimiter`]
/// until a handler authenticates one of its requests and calls [`AdmissionHandle::admit`].
///
/// # Errors
///
/// Fails if the TLS certificate or key is unusable.
pub async fn serve(
    stopped: impl Future<Output = ()>,
    listener: TcpListener,
    tls_settings: Option<TlsSettings>,
    routes: Router,
) -> anyhow::Result<()> {
    if let Some(settings) = &tls_settings {
        tls::server_config(settings, &[]).map_err(anyhow::Error::msg)?;
    }
    let mut stopped = std::pin::pin!(stopped);
    let shutdown = GracefulShutdown::new();
    let mut limiter = PreAuthLimiter::new(listener);
    loop {
        let (stream, pending) = tokio::select! {
            accepted = limiter.accept() => accepted,
            () = &mut stopped => break,
        };
        let remote_addr = pending.remote_addr;
        let tls = tls_settings.clone();
        let watcher = shutdown.watcher();
        let routes = routes.clone();
        let admission = pending.admission.clone();
        let connection = async move {
            let Some(settings) = tls else {
                let info = ConnectionInfo {
                    remote_addr,
                    admission,
                };
                return serve_connection(stream, routes, info, watcher).await;
            };
            let acceptor = TlsAcceptor::from(tls::server_config(&settings, &[b"h2", b"http/1.1"])?);
            let stream = acceptor
                .accept(stream)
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
            // HTTP/2 carries the host in the `:authority` pseudo-header, but the handlers read the
            // `Host` header.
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
    let mut builder = Builder::new(TokioExecutor::new());
    builder
        .http1()
        .max_buf_size(HTTP1_BUFFER_BYTES)
        .timer(TokioTimer::new())
        .header_read_timeout(IDLE_TIMEOUT);
    builder
        .http2()
        .max_concurrent_streams(HTTP2_STREAMS_MAX)
        .max_send_buf_size(HTTP2_SEND_BUFFER_BYTES)
        .timer(TokioTimer::new())
        .keep_alive_interval(IDLE_TIMEOUT)
        .keep_alive_timeout(IDLE_TIMEOUT);
    // A graceful shutdown completes the requests in progress and closes idle connections.
    let connection = watcher.watch(
        builder
            .serve_connection(TokioIo::new(stream), TowerToHyperService::new(service))
            .into_owned(),
    );
    connection.await.map_err(|error| error.to_string())
}
