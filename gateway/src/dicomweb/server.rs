//! The DICOMweb routes, and the middleware that authenticates requests and applies the cross-origin
//! policy.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use axum::{
    Router,
    extract::{ConnectInfo, DefaultBodyLimit, Request, State},
    http::{HeaderValue, Method, StatusCode, header},
    middleware::{self, Next},
    response::{IntoResponse, Response},
    routing::get,
};
use pacsvault_net::{
    browser_policy,
    http_server::{self, Https},
    limiter::AdmissionHandle,
    request_limits,
};
use pacsvault_ports::{auth_failures, peer::ErrorCode};
use pacsvault_security::http_auth::{HttpAuthenticator, Interface, WebRequest};
use pacsvault_web::{Application, Backend, Host, is_public};
use tokio::net::TcpListener;

use super::{
    administration, bulk_data, compression, download, feed, frames, health_record, pages, rendered,
    response::{HttpError, add_warning, set_base_url},
    retrieve, search, share,
    state::WebState,
    store, wado_uri,
};
use crate::{
    config::WebSettings,
    gateway::Gateway,
    isolation::{STALE_NOTICE, Staleness},
};

const KEYRING_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The size limit for forms.
const FORM_BYTES_MAX: usize = 4 << 10;

fn routes() -> Router<WebState> {
    let study = "/dicom-web/studies/{study}";
    let series = "/dicom-web/studies/{study}/series/{series}";
    let instance = "/dicom-web/studies/{study}/series/{series}/instances/{instance}";
    let join = |path: &str, rest: &str| format!("{path}{rest}");
    Router::new()
        .route("/dicom-web", get(wado_uri::handler))
        .route("/dicom-web/", get(wado_uri::handler))
        .route(
            "/dicom-web/studies",
            get(search::studies).post(store::store),
        )
        .route("/dicom-web/series", get(search::series))
        .route("/dicom-web/instances", get(search::instances))
        .route(&join(study, "/series"), get(search::series))
        .route(&join(study, "/instances"), get(search::instances))
        .route(&join(series, "/instances"), get(search::instances))
        .route(study, get(retrieve::instances_handler).post(store::store))
        .route(series, get(retrieve::instances_handler))
        .route(instance, get(retrieve::instances_handler))
        .route(&join(study, "/metadata"), get(retrieve::metadata_handler))
        .route(&join(series, "/metadata"), get(retrieve::metadata_handler))
        .route(
            &join(instance, "/metadata"),
            get(retrieve::metadata_handler),
        )
        .route(&join(study, "/rendered"), get(rendered::rendered_handler))
        .route(&join(series, "/rendered"), get(rendered::rendered_handler))
        .route(
            &join(instance, "/rendered"),
            get(rendered::rendered_handler),
        )
        .route(&join(study, "/thumbnail"), get(rendered::thumbnail_handler))
        .route(
            &join(series, "/thumbnail"),
            get(rendered::thumbnail_handler),
        )
        .route(
            &join(instance, "/thumbnail"),
            get(rendered::thumbnail_handler),
        )
        .route(
            &join(instance, "/frames/{frames}"),
            get(frames::frames_handler),
        )
        .route(
            &join(instance, "/frames/{frames}/rendered"),
            get(rendered::rendered_handler),
        )
        .route(
            &join(instance, "/frames/{frames}/thumbnail"),
            get(rendered::thumbnail_handler),
        )
        .route(
            &join(instance, "/bulkdata/{range}"),
            get(bulk_data::bulk_data_handler),
        )
        .route("/api/studies/{study}/placement", get(pages::placement))
        .route("/api/studies/{study}/download", get(download::handler))
        .route(
            "/api/studies/{study}/series/{series}/download",
            get(download::handler),
        )
        .route("/api/studies/count", get(search::count))
        .route("/api/keywords", get(pages::keywords))
        .route("/api/feed", get(feed::read))
}

/// Parses the credentials of every request, and adds the headers that every response needs.
async fn handle(
    State(state): State<WebState>,
    ConnectInfo(remote): ConnectInfo<SocketAddr>,
    request: Request,
    next: Next,
) -> Response {
    let version = request.version();
    let parsed =
        state
            .application
            .authenticator
            .parse(remote, state.is_tls, version, request.headers());
    let mut response = match parsed {
        Ok(web_request) => apply_origin_policy(&state, web_request, request, next).await,
        Err(error) => HttpError::from(error).into_response(),
    };
    let headers = response.headers_mut();
    // Otherwise, a browser could show cached images and names after the session has ended.
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

/// Authenticates a request. Sign-in pages and assets need no authentication, and the `share` module
/// authenticates the requests of share links.
async fn authenticate(
    state: &WebState,
    web_request: WebRequest,
    mut request: Request,
    next: Next,
) -> Response {
    set_base_url(request.headers_mut(), &web_request.source, state.port);
    request.extensions_mut().insert(web_request.clone());
    let path = request.uri().path();
    if is_public(path) || path.starts_with(share::PATH_PREFIX) {
        return next.run(request).await;
    }
    let staleness = Staleness::begin(&state.gateway.client);
    let handler = |request: Request| async move {
        // This exempts the connection from the limits of `PreAuthLimiter`.
        request
            .extensions()
            .get()
            .into_iter()
            .for_each(AdmissionHandle::admit);
        let mut response = next.run(request).await;
        if staleness.is_stale() {
            add_warning(
                &mut response,
                &format!("{STALE_NOTICE} [{}]", ErrorCode::SiteIsolated),
            );
        }
        response
    };
    state
        .application
        .authenticate(&web_request, request, handler)
        .await
}

/// Denies a cross-site request that could change state, and adds the CORS headers for allowed
/// origins.
async fn apply_origin_policy(
    state: &WebState,
    web_request: WebRequest,
    request: Request,
    next: Next,
) -> Response {
    let cors_origin = web_request.origin.clone().filter(|origin| {
        state
            .gateway
            .config()
            .web
            .allowed_origins
            .iter()
            .any(|allowed_origin| allowed_origin == "*" || allowed_origin == origin)
    });
    // Prevent cross-site request forgery: a page of another origin could otherwise make a browser
    // make changes. An allowed origin may only store instances. Share links use no cookies, and their page withholds its origin.
    let may_be_forged = request.method() == Method::POST
        && web_request.is_cross_origin
        && (cors_origin.is_none() || !request.uri().path().starts_with("/dicom-web/"))
        && !request.uri().path().starts_with(share::PATH_PREFIX);
    let mut response = if request.method() == Method::OPTIONS {
        StatusCode::NO_CONTENT.into_response()
    } else if may_be_forged {
        let message = "cross-origin POST denied; add the origin to `web.allowed_origins` in the \
                       cluster configuration, or add the reverse proxy to `web.trusted_proxies`";
        HttpError::new(StatusCode::FORBIDDEN, message).into_response()
    } else {
        authenticate(state, web_request, request, next).await
    };
    if let Some(origin) = cors_origin.and_then(|origin| HeaderValue::from_str(&origin).ok()) {
        let headers = response.headers_mut();
        headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        headers.insert(
            header::ACCESS_CONTROL_ALLOW_METHODS,
            HeaderValue::from_static("GET, POST, OPTIONS"),
        );
        let allowed_headers =
            "accept, authorization, content-type, range, if-none-match, pacsvault-purpose";
        headers.insert(
            header::ACCESS_CONTROL_ALLOW_HEADERS,
            HeaderValue::from_static(allowed_headers),
        );
        headers.insert(
            header::ACCESS_CONTROL_EXPOSE_HEADERS,
            HeaderValue::from_static("content-location, content-range, etag, warning"),
        );
        headers.append(header::VARY, HeaderValue::from_static("origin"));
    }
    response
}

/// Serves DICOMweb and the web application until the gateway stops.
///
/// # Errors
///
/// Fails if the token file or the TLS certificate is unusable.
pub async fn serve(
    gateway: Arc<Gateway>,
    listener: TcpListener,
    web: WebSettings,
) -> anyhow::Result<()> {
    let port = web.listen.port();
    let client = &gateway.client;
    // A gateway can start while its key provider is unavailable.
    let keyring = loop {
        match client.coordinator().keyring() {
            Ok(keyring) => break keyring,
            Err(error) => tracing::warn!(%error, "the DICOMweb endpoint is waiting for the keys"),
        }
        if tokio::time::timeout(KEYRING_POLL_INTERVAL, gateway.stopped())
            .await
            .is_ok()
        {
            return Ok(());
        }
    };
    // Every gateway that can serve the tenant has this key, and can therefore resume a session.
    let session_key = keyring.session_key(gateway.tenant()).ok();
    let session_key = session_key.as_ref().map(|key| key.expose());
    let application = Application {
        authenticator: HttpAuthenticator::new(Interface::Web, web.access.clone(), session_key)?,
        backend: Arc::new(Backend {
            host: Host::Gateway(client.seeds()),
            name: gateway.host.instance(),
            cluster: client.credentials().cluster(),
            peer: client.peer().clone(),
            coordinator: client.coordinator().clone(),
        }),
    };
    let state = WebState {
        gateway: gateway.clone(),
        application: Arc::new(application),
        is_tls: web.tls.is_some(),
        port,
    };
    let auth_layer = middleware::from_fn_with_state(state.clone(), handle);
    let routes = routes()
        .merge(pacsvault_web::routes(&state.application))
        .merge(administration::routes())
        .merge(share::routes(&state))
        .merge(health_record::routes())
        .layer(DefaultBodyLimit::max(FORM_BYTES_MAX))
        .layer(middleware::from_fn(compression::apply))
        .layer(auth_layer)
        .with_state(state);
    let routes = request_limits::apply(routes, web.access.trusted_proxies.clone(), |error| {
        HttpError::from(error).into_response()
    });
    let routes = routes
        .layer(middleware::from_fn(health_record::present_errors))
        .layer(middleware::map_response(browser_policy::apply));
    let https = web.tls.map(|settings| Https {
        settings,
        interface: auth_failures::Interface::Web,
    });
    http_server::serve(gateway.stopped(), listener, https, routes).await
}
