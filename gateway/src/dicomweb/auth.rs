//! Sign-in, and the identity of the user on whose behalf a request runs.
//!
//! This module does not authorize requests. It forwards the identity, called the actor, with each
//! request to the cluster, and the cluster authorizes the request.

use std::{
    pin::Pin,
    task::{Context, Poll},
};

use axum::{
    Extension,
    body::Body,
    extract::{Form, RawQuery, Request, State},
    http::{StatusCode, header},
    middleware::Next,
    response::{AppendHeaders, IntoResponse, Redirect, Response},
};
use bytes::Bytes;
use hyper::body::{Frame, SizeHint};
use pacsvault_authz::{GrantScope, Permission, policy::grants_allow};
use pacsvault_model::wire::v1;
use pacsvault_net::limiter::AdmissionHandle;
use pacsvault_ports::{
    peer::{ErrorCode, RequestError},
    trace_context::{Actor, TraceContext},
};
use pacsvault_runtime::wall_now;
use pacsvault_security::http_auth::{HttpAuthError, SignInRedirect, WebRequest};
use serde::Deserialize;
use serde_json::json;

use super::{
    pages,
    response::{HttpError, add_warning},
    state::WebState,
};
use crate::isolation::{STALE_NOTICE, Staleness};

/// A response body that is polled within a trace context. A streamed body sends requests to the
/// cluster after its handler has returned, and those requests must carry the same actor.
struct TracedBody(TraceContext, Body);

impl hyper::body::Body for TracedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let Self(trace, body) = &mut *self;
        trace.enter(|| Pin::new(body).poll_frame(cx))
    }

    fn size_hint(&self) -> SizeHint {
        self.1.size_hint()
    }
}

/// Runs `handler` within `trace`, and streams the body of its response within the same context.
pub async fn respond_in_context(
    trace: TraceContext,
    handler: impl Future<Output = Response>,
) -> Response {
    trace
        .clone()
        .attach(handler)
        .await
        .map(|body| Body::new(TracedBody(trace, body)))
}

/// Serves a request on behalf of `actor`. If the actor presents a token, the cluster validates it
/// first. Only after that check is the connection admitted, which exempts it from the limits that
/// `PreAuthLimiter` places on unauthenticated connections.
pub async fn serve_as(
    state: &WebState,
    web_request: &WebRequest,
    mut actor: Actor,
    request: Request,
    next: Next,
) -> Response {
    let token = actor.token.clone();
    let is_page = request.uri().path() == "/";
    actor.allow_stale = request.method().is_safe();
    let staleness = Staleness::begin(&state.gateway.client);
    let trace = TraceContext::current().with_actor(Some(actor));
    let handler = async {
        if !token.is_empty()
            && let Err(error) = verify_token(state, web_request, &token).await
        {
            let clear_cookie = error.is_denial().then(|| {
                [(
                    header::SET_COOKIE,
                    state.authenticator.sign_out(web_request),
                )]
            });
            let response = if is_page {
                pages::form_with_error(pages::SIGN_IN_FORM, error)
            } else {
                HttpError::from(error).into_response()
            };
            return (clear_cookie, response).into_response();
        }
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
    respond_in_context(trace, handler).await
}

/// Checks that the cluster accepts `token`, which the actor of the current context carries.
async fn verify_token(
    state: &WebState,
    web_request: &WebRequest,
    token: &str,
) -> Result<(), RequestError> {
    let check = v1::CheckAccessRequest {
        require_role: true,
        ..v1::CheckAccessRequest::default()
    };
    let result = state.gateway.client.call(check).await;
    state
        .authenticator
        .record_verification(web_request, token, &result);
    result.map(drop)
}

/// The form data of a sign-in with the shared token.
#[derive(Deserialize)]
pub struct SignInForm {
    token: String,
}

/// Starts a session if the form contains the gateway's shared token.
pub async fn sign_in_with_token(
    State(state): State<WebState>,
    Extension(request): Extension<WebRequest>,
    Form(form): Form<SignInForm>,
) -> Response {
    sign_in_response(
        state
            .authenticator
            .sign_in(&request, &form.token, wall_now()),
    )
}

/// Handles both steps of an OpenID Connect sign-in: the redirect to the identity provider, and the
/// callback from it.
pub async fn sign_in_with_oidc(
    State(state): State<WebState>,
    Extension(request): Extension<WebRequest>,
    RawQuery(query): RawQuery,
) -> Result<Response, HttpError> {
    let client = &state.gateway.client;
    let oidc = client.call(v1::CheckAccessRequest::default()).await?.oidc;
    let next_step = tokio::task::spawn_blocking(move || {
        let query = query.unwrap_or_default();
        state
            .authenticator
            .oidc_sign_in(&request, oidc.as_ref(), &query, wall_now())
    });
    let result = next_step
        .await
        .map_err(|error| HttpError::new(StatusCode::SERVICE_UNAVAILABLE, error.to_string()))?;
    Ok(sign_in_response(result))
}

fn sign_in_response(result: Result<SignInRedirect, HttpAuthError>) -> Response {
    match result {
        Ok(SignInRedirect { location, cookies }) => {
            let cookies = cookies
                .into_iter()
                .map(|cookie| (header::SET_COOKIE, cookie));
            let location = [(header::LOCATION, location)];
            (StatusCode::SEE_OTHER, location, AppendHeaders(cookies)).into_response()
        }
        Err(error) => pages::sign_in_page_with_error(error),
    }
}

/// Returns the signed-in user and the options that the page header should offer.
pub async fn account(State(state): State<WebState>) -> Result<Response, HttpError> {
    let access = state
        .gateway
        .client
        .call(v1::CheckAccessRequest::default())
        .await?;
    let can_request_emergency_access =
        grants_allow(&access.grants, Permission::EMERGENCY, GrantScope::Anywhere);
    let tenant = GrantScope::Tenant(state.gateway.tenant());
    let body = json!({
        "subject": access.subject,
        "emergency": can_request_emergency_access,
        "conflicts": grants_allow(&access.grants, Permission::EXPLAIN_PATIENT, tenant),
        "provider": access.oidc.is_some(),
    });
    Ok((
        [(header::CONTENT_TYPE, "application/json")],
        body.to_string(),
    )
        .into_response())
}

/// Ends the session and returns the sign-in page.
pub async fn sign_out(
    State(state): State<WebState>,
    Extension(request): Extension<WebRequest>,
) -> Response {
    let cookie = state.authenticator.sign_out(&request);
    ([(header::SET_COOKIE, cookie)], pages::sign_in_page()).into_response()
}

/// The form data of an emergency access request.
#[derive(Deserialize)]
pub struct EmergencyForm {
    patient: String,
    reason: String,
}

/// Requests emergency access to the studies of one patient.
pub async fn request_emergency_access(
    State(state): State<WebState>,
    Form(EmergencyForm { patient, reason }): Form<EmergencyForm>,
) -> Response {
    let tenant = state.gateway.tenant().to_string();
    match state
        .gateway
        .client
        .call(v1::EmergencyAccessRequest {
            tenant,
            patient,
            reason,
        })
        .await
    {
        Ok(_) => Redirect::to("/").into_response(),
        Err(error) => pages::form_with_error(pages::EMERGENCY_FORM, error),
    }
}
