//! The console, which is the web application as a node serves it. It has only the cluster pages, and
//! needs neither a gateway nor a leader.

use std::{net::SocketAddr, sync::Arc};

use axum::{
    Extension, Router,
    extract::{Request, State},
    http::{StatusCode, header},
    middleware::{Next, from_fn_with_state},
    response::{IntoResponse, Response},
    routing::get,
};
use pacsvault_security::http_auth::{HttpAuthenticator, Interface, TokenFileError, WebRequest};
use pacsvault_web::{
    Application, is_public,
    response::{error_response, json_response},
};

use crate::config::Config;

/// The remote address of a connection to the operations endpoint, stored as a request extension.
#[derive(Debug, Clone, Copy)]
pub struct RemoteAddress(pub SocketAddr);

/// Creates the console's authenticator.
///
/// # Errors
///
/// Fails if the token file is unusable.
pub fn authenticator(config: &Config) -> Result<HttpAuthenticator, TokenFileError> {
    HttpAuthenticator::new(Interface::Console, config.console_access.clone(), None)
}

pub fn routes(application: Arc<Application>) -> Router {
    pacsvault_web::routes(&application)
        .route("/api/account", get(account))
        .route_layer(from_fn_with_state(application.clone(), handle))
        .with_state(application)
}

async fn account(
    State(application): State<Arc<Application>>,
    Extension(request): Extension<WebRequest>,
) -> Response {
    json_response(application.account(&request, None).await)
}

/// Authenticates a request, and adds the headers that every response needs.
async fn handle(
    State(application): State<Arc<Application>>,
    Extension(RemoteAddress(remote)): Extension<RemoteAddress>,
    mut request: Request,
    next: Next,
) -> Response {
    let parsed =
        application
            .authenticator
            .parse(remote, false, request.version(), request.headers());
    let response = match parsed {
        Err(error) => error_response(error.status(), error.to_string(), None),
        Ok(web_request) if web_request.is_cross_origin && !request.method().is_safe() => {
            let message = "cross-origin POST denied; if the console is behind a reverse proxy, add \
                           the proxy to `console.trusted_proxies`";
            error_response(StatusCode::FORBIDDEN, message.to_owned(), None)
        }
        Ok(web_request) => {
            request.extensions_mut().insert(web_request.clone());
            if is_public(request.uri().path()) {
                next.run(request).await
            } else {
                application
                    .authenticate(&web_request, request, |request| next.run(request))
                    .await
            }
        }
    };
    let headers = [
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        // With `no-referrer`, a browser would withhold the origin of the sign-in form.
        (header::REFERRER_POLICY, "same-origin"),
        (header::CACHE_CONTROL, "no-store"),
        // The operations endpoint closes a connection after a few seconds, even during a request.
        (header::CONNECTION, "close"),
    ];
    (headers, response).into_response()
}
