//! The DICOMweb routes, and the middleware that authenticates requests and applies the cross-origin
//! policy.

use std::{net::SocketAddr, sync::Arc};

use axum::{
    Router,
    extract::{ConnectInfo, DefaultBodyLimit, Request, State},
    http::{HeaderValue, Method, StatusCode, header},
    middleware::{self, Next},
    response::{IntoResponse, Response},
    routing::{get, post},
};
use pacsvault_gateway_net::http_server;
use pacsvault_runtime::wall_now;
use pacsvault_security::http_auth::{HttpAuthError, HttpAuthenticator, OIDC_PATH};
use tokio::net::TcpListener;

use super::{auth, pages, response::HttpError, retrieve, search, share, state::WebState, store};
use crate::{config::WebSettings, gateway::Gateway};

/// The size limit for buffered request bodies. Only forms are buffered. Instances are streamed, so
/// this limit does not apply to them.
const FORM_BYTES_MAX: usize = 4 << 10;

fn routes() -> Router<WebState> {
    let study = "/dicom-web/studies/{study}";
    let series = "/dicom-web/studies/{study}/series/{series}";
    let instance = "/dicom-web/studies/{study}/series/{series}/instances/{instance}";
    let join = |path: &str, rest: &str| format!("{path}{rest}");
    Router::new()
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
        .route(&join(study, "/rendered"), get(retrieve::rendered_handler))
        .route(&join(series, "/rendered"), get(retrieve::rendered_handler))
        .route(
            &join(instance, "/rendered"),
            get(retrieve::rendered_handler),
        )
        .route(&join(study, "/thumbnail"), get(retrieve::thumbnail_handler))
        .route(
            &join(series, "/thumbnail"),
            get(retrieve::thumbnail_handler),
        )
        .route(
            &join(instance, "/thumbnail"),
            get(retrieve::thumbnail_handler),
        )
        .route(
            &join(instance, "/frames/{frames}"),
            get(retrieve::frames_handler),
        )
        .route(
            &join(instance, "/frames/{frames}/rendered"),
            get(retrieve::rendered_handler),
        )
        .route(
            &join(instance, "/frames/{frames}/thumbnail"),
            get(retrieve::thumbnail_handler),
        )
        .route(
            &join(instance, "/bulkdata/{range}"),
            get(retrieve::bulk_data_handler),
        )
        .route("/api/studies/{study}/placement", get(pages::placement))
        .route("/", get(pages::browser_page))
        .route("/assets/{name}", get(pages::asset))
        .route("/sign-in", post(pages::sign_in))
        .route(OIDC_PATH, get(auth::sign_in))
        .route("/api/account", get(auth::account))
        .route("/sign-out", post(auth::sign_out))
        .route(
            "/emergency",
            get(pages::emergency_page).post(auth::request_emergency_access),
        )
}

/// Explains to an unauthenticated client how to gain access.
fn unauthorized_message(error: &HttpAuthError) -> String {
    match error {
        HttpAuthError::NotLocal => "authentication required: this gateway accepts anonymous \
                                    requests only from localhost; send an OpenID Connect token, \
                                    or configure `web.token_file`"
            .to_owned(),
        HttpAuthError::TokenRequired => "authentication required: send an OpenID Connect token or \
                                         the gateway's access token (`web.token_file`) as a \
                                         bearer token"
            .to_owned(),
        HttpAuthError::InvalidTokenFile(_) => format!("cannot authenticate the request: {error}"),
    }
}

/// Authenticates a request, and adds the CORS headers for allowed origins. Sign-in pages and assets
/// need no authentication, and the `share` module authenticates the requests of share links.
async fn authenticate(State(state): State<WebState>, request: Request, next: Next) -> Response {
    let remote_addr = request
        .extensions()
        .get::<ConnectInfo<SocketAddr>>()
        .map(|ConnectInfo(remote_addr)| *remote_addr);
    let origin = request
        .headers()
        .get(header::ORIGIN)
        .and_then(|origin| origin.to_str().ok())
        .map(str::to_owned);
    let cors_origin = origin.filter(|origin| {
        state
            .allowed_origins
            .iter()
            .any(|allowed_origin| allowed_origin == "*" || allowed_origin == origin)
    });
    let path = request.uri().path().to_owned();
    let is_get = request.method() == Method::GET;
    // Prevent cross-site request forgery: a page of another origin could otherwise make a browser
    // store forged instances.
    let fetch_site = request
        .headers()
        .get("sec-fetch-site")
        .map(HeaderValue::as_bytes);
    let is_disallowed_origin =
        matches!(fetch_site, Some(b"cross-site" | b"same-site")) && cors_origin.is_none();
    let mut response = if request.method() == Method::OPTIONS {
        StatusCode::NO_CONTENT.into_response()
    } else if request.method() == Method::POST && is_disallowed_origin {
        let message = "cross-origin POST denied; add the origin to `web.allowed_origins` in the \
                       gateway configuration";
        HttpError::new(StatusCode::FORBIDDEN, message).into_response()
    } else {
        match state
            .authenticator
            .actor("web", remote_addr, request.headers(), wall_now())
        {
            _ if path.starts_with(share::PATH_PREFIX) => next.run(request).await,
            _ if path.starts_with("/sign-") || path.starts_with("/assets/") => {
                next.run(request).await
            }
            Ok(actor) => auth::serve_as(&state, actor, request, next).await,
            Err(HttpAuthError::TokenRequired) if is_get && path == "/" => pages::sign_in_page(),
            Err(HttpAuthError::NotLocal) if is_get && path == "/" => {
                (StatusCode::UNAUTHORIZED, pages::sign_in_page()).into_response()
            }
            Err(error) => HttpError::new(StatusCode::UNAUTHORIZED, unauthorized_message(&error))
                .into_response(),
        }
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
            HeaderValue::from_static("content-location, etag, warning"),
        );
        headers.append(header::VARY, HeaderValue::from_static("origin"));
    }
    response
}

/// Serves DICOMweb and the study browser until the gateway stops.
///
/// # Errors
///
/// Fails if the token file or the TLS certificate is unusable.
pub async fn serve(
    gateway: Arc<Gateway>,
    listener: TcpListener,
    web: WebSettings,
) -> anyhow::Result<()> {
    let authenticator = HttpAuthenticator::new(web.token_file.clone())?;
    let state = WebState {
        gateway: gateway.clone(),
        authenticator,
        allowed_origins: web.allowed_origins.clone().into(),
    };
    let auth_layer = middleware::from_fn_with_state(state.clone(), authenticate);
    let routes = routes()
        .merge(share::routes(&state))
        .layer(DefaultBodyLimit::max(FORM_BYTES_MAX))
        .layer(auth_layer)
        .with_state(state);
    http_server::serve(gateway.stopped(), listener, web.tls, routes).await
}
