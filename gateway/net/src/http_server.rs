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
    tls::{self, Tls},
};

/// How long a connection may be without a request, or without an answer to a probe.
const IDLE_FOR: Duration = Duration::from_secs(120);

/// Serves `routes` until `stopped` resolves. A connection is pending until a request uses its [`AdmissionHandle`].
///
/// # Errors
/// The certificate cannot be used.
pub async fn serve(
    stopped: impl Future<Output = ()>,
    listener: TcpListener,
    secure: Option<Tls>,
    routes: Router,
) -> anyhow::Result<()> {
    if let Some(settings) = &secure {
        tls::server(settings, &[]).map_err(anyhow::Error::msg)?;
    }
    let mut stopped = std::pin::pin!(stopped);
    let (ending, port) = (GracefulShutdown::new(), listener.local_addr()?.port());
    let mut limiter = PreAuthLimiter::new(listener);
    loop {
        let (stream, pending) = tokio::select! {
            accepted = limiter.accept() => accepted,
            () = &mut stopped => break,
        };
        let (from, tls, watcher) = (pending.from, secure.clone(), ending.watcher());
        let (routes, caller) = (routes.clone(), (from, pending.admission.clone()));
        let served = async move {
            let Some(settings) = tls else { return connection(stream, routes, caller, ("http", port), watcher).await };
            let acceptor = TlsAcceptor::from(tls::server(&settings, &[b"h2", b"http/1.1"])?);
            let stream = acceptor.accept(stream).await.map_err(|error| error.to_string())?;
            connection(stream, routes, caller, ("https", port), watcher).await
        };
        tokio::spawn(async move {
            if let Some(Err(error)) = pending.run(served).await {
                tracing::debug!(remote_addr = %from, error, "HTTP connection closed with an error");
            }
        });
    }
    drop(limiter);
    ending.shutdown().await;
    Ok(())
}

async fn connection<S: io::AsyncRead + io::AsyncWrite + Send + Unpin + 'static>(
    stream: S,
    routes: Router,
    (from, admission): (SocketAddr, AdmissionHandle),
    (scheme, port): (&'static str, u16),
    watcher: Watcher,
) -> Result<(), String> {
    let service = routes.map_request(move |mut request: axum::http::Request<hyper::body::Incoming>| {
        request.extensions_mut().insert(ConnectInfo(from));
        request.extensions_mut().insert(admission.clone());
        // HTTP/2 names the host in the address alone.
        if let Some(host) = request.uri().authority().and_then(|host| HeaderValue::from_str(host.as_str()).ok()) {
            request.headers_mut().insert(header::HOST, host);
        }
        request.headers_mut().insert("x-pacsvault-scheme", HeaderValue::from_static(scheme));
        request.headers_mut().insert("x-pacsvault-port", port.into());
        request.map(axum::body::Body::new)
    });
    let mut builder = Builder::new(TokioExecutor::new());
    builder.http1().timer(TokioTimer::new()).header_read_timeout(IDLE_FOR);
    builder.http2().timer(TokioTimer::new()).keep_alive_interval(IDLE_FOR).keep_alive_timeout(IDLE_FOR);
    // When the gateway stops, requests under way are answered, and connections without one end.
    let served =
        watcher.watch(builder.serve_connection(TokioIo::new(stream), TowerToHyperService::new(service)).into_owned());
    served.await.map_err(|error| error.to_string())
}
