//! The DICOMweb routes, and the middleware that authenticates requests and applies the cross-origin policy.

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
use pacsvault_security::gate::{Gate, OIDC_PATH, Refusal};
use tokio::net::TcpListener;

use super::{auth, pages, response::Failure, retrieve, search, share, state::Shared, store};
use crate::{config::Web, gateway::Gateway};

/// Longest body that is read as a whole, which is the form to sign in. Images are passed on as they come.
const FORM_BYTES_MAX: usize = 4 << 10;

fn routes() -> Router<Shared> {
    let study = "/dicom-web/studies/{study}";
    let series = "/dicom-web/studies/{study}/series/{series}";
    let instance = "/dicom-web/studies/{study}/series/{series}/instances/{instance}";
    let under = |path: &str, rest: &str| format!("{path}{rest}");
    Router::new()
        .route("/dicom-web/studies", get(search::studies).post(store::store))
        .route("/dicom-web/series", get(search::series))
        .route("/dicom-web/instances", get(search::instances))
        .route(&under(study, "/series"), get(search::series))
        .route(&under(study, "/instances"), get(search::instances))
        .route(&under(series, "/instances"), get(search::instances))
        .route(study, get(retrieve::files).post(store::store))
        .route(series, get(retrieve::files))
        .route(instance, get(retrieve::files))
        .route(&under(study, "/metadata"), get(retrieve::metadata))
        .route(&under(series, "/metadata"), get(retrieve::metadata))
        .route(&under(instance, "/metadata"), get(retrieve::metadata))
        .route(&under(study, "/rendered"), get(retrieve::rendered))
        .route(&under(series, "/rendered"), get(retrieve::rendered))
        .route(&under(instance, "/rendered"), get(retrieve::rendered))
        .route(&under(study, "/thumbnail"), get(retrieve::thumbnail))
        .route(&under(series, "/thumbnail"), get(retrieve::thumbnail))
        .route(&under(instance, "/thumbnail"), get(retrieve::thumbnail))
        .route(&under(instance, "/frames/{frames}"), get(retrieve::frames))
        .route(&under(instance, "/frames/{frames}/rendered"), get(retrieve::rendered))
        .route(&under(instance, "/frames/{frames}/thumbnail"), get(retrieve::thumbnail))
        .route(&under(instance, "/bulkdata/{range}"), get(retrieve::bulk_data))
        .route("/api/studies/{study}/placement", get(pages::placement))
        .route("/", get(pages::browser))
        .route("/assets/{name}", get(pages::asset))
        .route("/sign-in", post(pages::sign_in))
        .route(OIDC_PATH, get(auth::sign_in))
        .route("/api/account", get(auth::account))
        .route("/sign-out", post(auth::sign_out))
        .route("/emergency", get(pages::emergency).post(auth::emergency))
}

/// Explains to an unauthenticated client how to gain access.
fn unauthorized_message(refusal: &Refusal) -> String {
    match refusal {
        Refusal::NotFromHere => "authentication required: this gateway accepts anonymous requests only from \
                                 localhost; send an OpenID Connect token, or configure `web.token_file`"
            .to_owned(),
        Refusal::NoToken => "authentication required: send an OpenID Connect token or the gateway's access token \
                             (`web.token_file`) as a bearer token"
            .to_owned(),
        Refusal::Unusable(_) => format!("cannot authenticate the request: {refusal}"),
    }
}

/// Lets in whom the gate admits, and tells browsers which other pages may ask.
async fn admit(State(shared): State<Shared>, request: Request, next: Next) -> Response {
    let from = request.extensions().get::<ConnectInfo<SocketAddr>>().map(|ConnectInfo(from)| *from);
    let origin = request.headers().get(header::ORIGIN).and_then(|origin| origin.to_str().ok()).map(str::to_owned);
    let allowed = origin.filter(|origin| shared.origins.iter().any(|known| known == "*" || known == origin));
    let (path, is_get) = (request.uri().path().to_owned(), request.method() == Method::GET);
    // A page of somebody else could have a browser store images that it makes up.
    let site = request.headers().get("sec-fetch-site").map(HeaderValue::as_bytes);
    let is_foreign = matches!(site, Some(b"cross-site" | b"same-site")) && allowed.is_none();
    let mut response = if request.method() == Method::OPTIONS {
        StatusCode::NO_CONTENT.into_response()
    } else if request.method() == Method::POST && is_foreign {
        let why = "cross-origin POST denied; add the origin to `web.allowed_origins` in the gateway configuration";
        Failure::new(StatusCode::FORBIDDEN, why).into_response()
    } else {
        match shared.gate.actor("web", from, request.headers(), wall_now()) {
            _ if path.starts_with(share::PATH) => next.run(request).await,
            _ if path.starts_with("/sign-") || path.starts_with("/assets/") => next.run(request).await,
            Ok(actor) => auth::serve(&shared, actor, request, next).await,
            Err(Refusal::NoToken) if is_get && path == "/" => pages::sign_in_page(),
            Err(Refusal::NotFromHere) if is_get && path == "/" => {
                (StatusCode::UNAUTHORIZED, pages::sign_in_page()).into_response()
            }
            Err(refusal) => Failure::new(StatusCode::UNAUTHORIZED, unauthorized_message(&refusal)).into_response(),
        }
    };
    if let Some(origin) = allowed.and_then(|origin| HeaderValue::from_str(&origin).ok()) {
        let headers = response.headers_mut();
        headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        headers.insert(header::ACCESS_CONTROL_ALLOW_METHODS, HeaderValue::from_static("GET, POST, OPTIONS"));
        let asked = "accept, authorization, content-type, range, if-none-match, pacsvault-purpose";
        headers.insert(header::ACCESS_CONTROL_ALLOW_HEADERS, HeaderValue::from_static(asked));
        headers
            .insert(header::ACCESS_CONTROL_EXPOSE_HEADERS, HeaderValue::from_static("content-location, etag, warning"));
        headers.append(header::VARY, HeaderValue::from_static("origin"));
    }
    response
}

/// Serves until the gateway stops.
///
/// # Errors
/// The token or the certificate cannot be used.
pub async fn serve(gateway: Arc<Gateway>, listener: TcpListener, web: Web) -> anyhow::Result<()> {
    let gate = Gate::new(web.token_file.clone())?;
    let shared = Shared { gateway: gateway.clone(), gate, origins: web.origins.clone().into() };
    let admitted = middleware::from_fn_with_state(shared.clone(), admit);
    let routes = routes()
        .merge(share::routes(&shared))
        .layer(DefaultBodyLimit::max(FORM_BYTES_MAX))
        .layer(admitted)
        .with_state(shared);
    http_server::serve(gateway.stopped(), listener, web.tls, routes).await
}
