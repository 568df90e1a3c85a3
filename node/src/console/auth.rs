//! Sign-in to the console, and the middleware that authenticates its requests.

use std::{net::SocketAddr, sync::Arc};

use axum::{
    Extension,
    body::to_bytes,
    extract::{RawQuery, Request, State},
    http::{HeaderName, Method, StatusCode, header},
    middleware::Next,
    response::{IntoResponse, Response},
};
use pacsvault_model::wire::v1;
use pacsvault_ports::{peer::ErrorCode, trace_context::TraceContext};
use pacsvault_runtime::wall_now;
use pacsvault_security::http_auth::{
    HttpAuthError, HttpAuthenticator, Interface, SignInRedirect, TokenFileError, WebRequest,
    with_error_message,
};
use serde_json::json;

use super::{
    backend::Backend,
    response::{build_response, json_response},
};
use crate::config::Config;

/// The size limit of the sign-in form, which contains only a token.
const FORM_BYTES_MAX: usize = 4 << 10;

pub(super) const SIGN_IN_PAGE: &str = include_str!("assets/sign-in.html");

/// The remote address of a connection to the operations endpoint, stored as a request extension.
#[derive(Debug, Clone, Copy)]
pub struct RemoteAddress(pub SocketAddr);

/// The state of the middleware and the sign-in handlers.
pub(super) struct AuthState {
    pub authenticator: HttpAuthenticator,
    pub backend: Arc<Backend>,
}

/// Creates the console's authenticator.
///
/// # Errors
///
/// Fails if the token file is unusable.
pub fn authenticator(config: &Config) -> Result<HttpAuthenticator, TokenFileError> {
    let port = config.ops_listen.map_or(0, |listen| listen.port());
    HttpAuthenticator::new(Interface::Console, port, config.console_access.clone())
}

/// Middleware that parses the credentials of a request, and prevents other sites from signing the
/// browser in or out.
pub(super) async fn parse_request(
    State(auth): State<Arc<AuthState>>,
    Extension(RemoteAddress(remote)): Extension<RemoteAddress>,
    mut request: Request,
    next: Next,
) -> Response {
    let parsed = auth
        .authenticator
        .parse(remote, false, request.version(), request.headers());
    let web_request = match parsed {
        Ok(web_request) => web_request,
        Err(denial) => return denial_response(&denial, false),
    };
    if request.method() == Method::POST && web_request.is_cross_origin {
        let message = "cross-origin POST denied; if the console is behind a reverse proxy, add the \
                       proxy to `console.trusted_proxies`";
        return sign_in_page(StatusCode::FORBIDDEN, message);
    }
    request.extensions_mut().insert(web_request);
    next.run(request).await
}

/// Middleware that authenticates the client and checks that it has a role.
pub(super) async fn authorize(
    State(auth): State<Arc<AuthState>>,
    Extension(web_request): Extension<WebRequest>,
    request: Request,
    next: Next,
) -> Response {
    let is_page = request.uri().path() == "/";
    let actor = match auth.authenticator.authenticate(&web_request, wall_now()) {
        Ok(actor) => actor,
        Err(denial) => return denial_response(&denial, is_page),
    };
    let token = actor.token.clone();
    let serve = async {
        let check = Box::new(v1::CheckAccessRequest {
            require_role: true,
            ..v1::CheckAccessRequest::default()
        });
        let result = auth.backend.request(check).await;
        if !token.is_empty() {
            auth.authenticator
                .record_verification(&web_request, &token, &result);
        }
        match result {
            Ok(_) => next.run(request).await,
            Err(error) if error.is_denial() => {
                let mut response = if error.code == ErrorCode::Unauthenticated {
                    let denial = HttpAuthError::CredentialsRequired(Interface::Console);
                    denial_response(&denial, is_page)
                } else if is_page {
                    sign_in_page(StatusCode::FORBIDDEN, &error.message)
                } else {
                    json_response(Err(error))
                };
                let cookie = auth.authenticator.sign_out(&web_request);
                append_header(&mut response, header::SET_COOKIE, &cookie);
                response
            }
            Err(error) => json_response(Err(error)),
        }
    };
    TraceContext::current()
        .with_actor(Some(actor))
        .attach(serve)
        .await
}

pub(super) async fn sign_in_with_token(
    State(auth): State<Arc<AuthState>>,
    Extension(web_request): Extension<WebRequest>,
    request: Request,
) -> Response {
    let Ok(form) = to_bytes(request.into_body(), FORM_BYTES_MAX).await else {
        return build_response(
            StatusCode::PAYLOAD_TOO_LARGE,
            "text/plain",
            "the sign-in request is too large\n",
        );
    };
    let token = form_urlencoded::parse(&form)
        .find(|(name, _)| name == "token")
        .map(|(_, value)| value)
        .unwrap_or_default();
    match auth.authenticator.sign_in(&web_request, &token, wall_now()) {
        Ok(redirect) => redirect_response(&redirect),
        Err(denial) => denial_response(&denial, true),
    }
}

pub(super) async fn sign_in_with_oidc(
    State(auth): State<Arc<AuthState>>,
    Extension(web_request): Extension<WebRequest>,
    RawQuery(query): RawQuery,
) -> Response {
    let access = auth
        .backend
        .request(Box::<v1::CheckAccessRequest>::default())
        .await;
    let next_step = move || {
        let oidc = access.map_err(HttpAuthError::SignIn)?.oidc;
        let query = query.unwrap_or_default();
        auth.authenticator
            .oidc_sign_in(&web_request, oidc.as_ref(), &query, wall_now())
    };
    match tokio::task::spawn_blocking(next_step).await {
        Ok(Ok(redirect)) => redirect_response(&redirect),
        Ok(Err(denial)) => denial_response(&denial, true),
        Err(_) => StatusCode::SERVICE_UNAVAILABLE.into_response(),
    }
}

pub(super) async fn sign_out(
    State(auth): State<Arc<AuthState>>,
    Extension(web_request): Extension<WebRequest>,
) -> Response {
    redirect_response(&SignInRedirect {
        location: "/".to_owned(),
        cookies: vec![auth.authenticator.sign_out(&web_request)],
    })
}

/// Builds the response for a denied request. It explains how to obtain access and reveals nothing
/// about the cluster.
fn denial_response(denial: &HttpAuthError, is_page: bool) -> Response {
    if let HttpAuthError::TokenFile(cause) = denial {
        tracing::error!(error = %cause, "cannot check the console token; denying access");
    }
    let status = denial.status();
    let message = denial.to_string();
    if !is_page {
        let hint = "send `Authorization: Bearer TOKEN` with the token from `[console] token_file`; \
                    see docs/operations/console.md";
        let code = ErrorCode::ConsoleAccessDenied;
        let value = json!({"error": {"code": code, "message": message, "hint": hint}});
        return build_response(status, "application/json", value.to_string());
    }
    if matches!(denial, HttpAuthError::CredentialsRequired(_)) {
        return build_response(status, "text/html; charset=utf-8", SIGN_IN_PAGE);
    }
    sign_in_page(status, &message)
}

fn sign_in_page(status: StatusCode, message: &str) -> Response {
    let page = with_error_message(SIGN_IN_PAGE, message);
    build_response(status, "text/html; charset=utf-8", page)
}

fn redirect_response(redirect: &SignInRedirect) -> Response {
    let mut response = build_response(StatusCode::SEE_OTHER, "text/plain", "");
    append_header(&mut response, header::LOCATION, &redirect.location);
    for cookie in &redirect.cookies {
        append_header(&mut response, header::SET_COOKIE, cookie);
    }
    response
}

fn append_header(response: &mut Response, name: HeaderName, value: &str) {
    if let Ok(value) = value.parse() {
        response.headers_mut().append(name, value);
    }
}

#[cfg(test)]
mod tests {
    use super::{super::response::CONTENT_SECURITY_POLICY, *};

    #[tokio::test]
    async fn denial_page_explains_how_to_get_access() {
        let denial = HttpAuthError::CredentialsRequired(Interface::Console);
        let response = denial_response(&denial, true);
        assert_eq!(response.status(), StatusCode::UNAUTHORIZED);
        assert_eq!(
            response.headers()[header::CONTENT_SECURITY_POLICY],
            CONTENT_SECURITY_POLICY
        );
        let body = to_bytes(response.into_body(), 1 << 16)
            .await
            .expect("the body is readable");
        assert!(String::from_utf8_lossy(&body).contains("token_file"));
    }
}
