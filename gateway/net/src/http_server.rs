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

/// Serves `routes` until `stopped` resolves. Each connection counts against the [`PreAuthLimiter`]
/// until a handler authenticates one of its requests and calls [`AdmissionHandle::admit`].
///
/// # Errors
///
/// Fails if the TLS certificate or key is unusable, or if the listener has no local address.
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
    let port = listener.local_addr()?.port();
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
                    scheme: "http",
                    local_port: port,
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
                scheme: "https",
                local_port: port,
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
    scheme: &'static str,
    local_port: u16,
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
        scheme,
        local_port,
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
            request
                .headers_mut()
                .insert("x-pacsvault-scheme", HeaderValue::from_static(scheme));
            request
                .headers_mut()
                .insert("x-pacsvault-port", local_port.into());
            request.map(axum::body::Body::new)
        },
    );
    let mut builder = Builder::new(TokioExecutor::new());
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(IDLE_TIMEOUT);
    builder
        .http2()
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
