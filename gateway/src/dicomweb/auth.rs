//! Sign-in, and the identity of the user on whose behalf a request runs.
//!
//! This module does not authorize requests. It forwards the identity with each request to the cluster, which does.

use std::{
    pin::Pin,
    task::{Context, Poll},
};

use axum::{
    body::Body,
    extract::{Form, RawQuery, Request, State},
    http::{HeaderMap, StatusCode, header},
    middleware::Next,
    response::{IntoResponse, Redirect, Response},
};
use bytes::Bytes;
use hyper::body::{Frame, SizeHint};
use pacsvault_authz::{GrantScope, Permission, policy::grants_allow};
use pacsvault_gateway_net::limiter::AdmissionHandle;
use pacsvault_model::wire::v1;
use pacsvault_ports::trail::{Actor, Trail};
use pacsvault_security::gate::{Gate, sign_in_person, sign_out_person};
use serde::Deserialize;
use serde_json::json;

use super::{pages, response::Failure, state::Shared};

/// An answer whose images are looked up while it is sent: for the same actor.
struct OnTrail(Trail, Body);

impl hyper::body::Body for OnTrail {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let Self(trail, body) = &mut *self;
        trail.enter(|| Pin::new(body).poll_frame(cx))
    }

    fn size_hint(&self) -> SizeHint {
        self.1.size_hint()
    }
}

/// Makes an answer on `trail`, and sends it on that, too.
pub async fn on_trail(trail: Trail, answer: impl Future<Output = Response>) -> Response {
    trail.clone().follow(answer).await.map(|body| Body::new(OnTrail(trail, body)))
}

/// Answers a request for `actor`. A token is shown to the vault first: until then its bearer is a stranger.
pub async fn serve(shared: &Shared, actor: Actor, request: Request, next: Next) -> Response {
    let (has_token, is_page) = (!actor.token.is_empty(), request.uri().path() == "/");
    let trail = Trail::current().acting(Some(actor));
    let served = async {
        let asked = v1::CheckAccessRequest { require_role: true, ..v1::CheckAccessRequest::default() };
        if has_token && let Err(fault) = shared.gateway.client.call(asked).await {
            let forget = fault.is_denial().then(|| [(header::SET_COOKIE, sign_out_person())]);
            return (
                forget,
                if is_page { pages::refused(pages::SIGN_IN, fault) } else { Failure::from(fault).into_response() },
            )
                .into_response();
        }
        request.extensions().get().into_iter().for_each(AdmissionHandle::admit);
        next.run(request).await
    };
    on_trail(trail, served).await
}

/// Sends a browser to the provider, and takes it back.
pub async fn sign_in(
    State(shared): State<Shared>,
    headers: HeaderMap,
    RawQuery(query): RawQuery,
) -> Result<Response, Failure> {
    let oidc = shared.gateway.client.call(v1::CheckAccessRequest::default()).await?.oidc;
    let scheme =
        if headers.get("x-pacsvault-scheme").is_some_and(|scheme| scheme == "https") { "https" } else { "http" };
    let next = tokio::task::spawn_blocking(move || {
        sign_in_person(oidc.as_ref(), scheme, &headers, &query.unwrap_or_default())
    });
    Ok(match next.await.map_err(|error| Failure::new(StatusCode::SERVICE_UNAVAILABLE, error.to_string()))? {
        Ok((location, cookie)) => {
            (StatusCode::SEE_OTHER, [(header::SET_COOKIE, cookie), (header::LOCATION, location)]).into_response()
        }
        Err(fault) => pages::refused(pages::SIGN_IN, fault),
    })
}

/// Who is signed in, and what the head of the page offers them.
pub async fn account(State(shared): State<Shared>) -> Result<Response, Failure> {
    let known = shared.gateway.client.call(v1::CheckAccessRequest::default()).await?;
    let emergency = grants_allow(&known.grants, Permission::EMERGENCY, GrantScope::Anywhere);
    let told = json!({"subject": known.subject, "emergency": emergency, "provider": known.oidc.is_some()});
    Ok(([(header::CONTENT_TYPE, "application/json")], told.to_string()).into_response())
}

/// Makes a browser forget who it is.
pub async fn sign_out() -> Response {
    let mut response = ([(header::SET_COOKIE, Gate::sign_out())], pages::sign_in_page()).into_response();
    response.headers_mut().append(header::SET_COOKIE, sign_out_person());
    response
}

/// What the page for emergencies sends.
#[derive(Deserialize)]
pub struct Emergency {
    patient: String,
    reason: String,
}

/// Opens one patient's studies.
pub async fn emergency(State(shared): State<Shared>, Form(Emergency { patient, reason }): Form<Emergency>) -> Response {
    let tenant = shared.gateway.config().others.tenant.to_string();
    match shared.gateway.client.call(v1::EmergencyAccessRequest { tenant, patient, reason }).await {
        Ok(_) => Redirect::to("/").into_response(),
        Err(fault) => pages::refused(pages::EMERGENCY, fault),
    }
}
