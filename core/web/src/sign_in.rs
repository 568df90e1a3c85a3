//! Sign-in, and the identity of the user on whose behalf a request runs.
//!
//! This module does not authorize requests. It forwards the identity, called the actor, with each
//! request to the cluster, and the cluster authorizes the request.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use axum::{
    Extension, Router,
    body::Body,
    extract::{DefaultBodyLimit, Form, RawQuery, Request, State},
    http::{StatusCode, header},
    response::{AppendHeaders, IntoResponse, Redirect, Response},
    routing::{get, post},
};
use bytes::Bytes;
use hyper::body::{Frame, SizeHint};
use pacsvault_authz::{GrantScope, Permission, policy::grants_allow};
use pacsvault_model::{
    ids::{Digest, Tenant},
    sign_in::parse_secret,
    wire::v1,
};
use pacsvault_ports::{peer::RequestError, trace_context::TraceContext};
use pacsvault_runtime::wall_now;
use pacsvault_security::{
    http_auth::{HttpAuthError, HttpAuthenticator, OIDC_PATH, SignInRedirect, SignOut, WebRequest},
    oidc::Tokens,
};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::{
    assets::{self, page_with_error},
    backend::{Backend, Host},
    response::{error_response, json_response, status_of},
};

/// The size limit of the sign-in form, which contains only a token.
const FORM_BYTES_MAX: usize = 4 << 10;

/// How long a sign-out waits for the cluster. The revocation continues afterward.
const SIGN_OUT_WAIT: Duration = Duration::from_secs(3);

/// The permissions that decide which pages and buttons the application offers in a tenant.
const TENANT_PERMISSIONS: [(&str, Permission); 10] = [
    ("read", Permission::READ),
    ("store", Permission::STORE),
    ("curate", Permission::CURATE),
    ("reconcile", Permission::RECONCILE),
    ("review", Permission::EXPLAIN_PATIENT),
    ("jobs", Permission::EXPLAIN),
    ("audit", Permission::AUDIT),
    ("emergency", Permission::EMERGENCY),
    ("peers", Permission::READ_CONFIG),
    ("configure", Permission::MANAGE_PEERS),
];

/// The web application of one process.
pub struct Application {
    pub authenticator: HttpAuthenticator,
    pub backend: Arc<Backend>,
}

/// Returns whether `path` is served without authentication by the cluster.
pub fn is_public(path: &str) -> bool {
    ["/sign-", "/assets/", "/dev/"]
        .iter()
        .any(|prefix| path.starts_with(prefix))
}

impl Application {
    /// Calls `handler` on behalf of the client of `request`. If the client presents a token or a
    /// session, the cluster validates it first.
    pub async fn authenticate<F: Future<Output = Response>>(
        &self,
        web_request: &WebRequest,
        request: Request,
        handler: impl FnOnce(Request) -> F,
    ) -> Response {
        let authenticator = &self.authenticator;
        let is_page = request.uri().path() == "/";
        let mut actor = match authenticator.authenticate(web_request, wall_now()) {
            Ok(actor) => actor,
            Err(denial) => return denial_response(&denial, is_page),
        };
        actor.allow_stale = request.method().is_safe();
        let token = actor.token.clone();
        // No other process can end the sessions of a node, whose console must work without a catalog.
        let session = authenticator
            .session_digest(web_request, wall_now())
            .filter(|_| matches!(self.backend.host, Host::Gateway(_)));
        let trace = TraceContext::current().with_actor(Some(actor));
        let serve = async {
            if !token.is_empty() || session.is_some() {
                let result = self.backend.check_access(true, session).await;
                if !token.is_empty() {
                    authenticator.record_verification(web_request, &token, &result);
                }
                if let Err(error) = result {
                    let cookies = error
                        .is_denial()
                        .then(|| authenticator.sign_out(web_request).cookies);
                    let response = if is_page && !error.is_denial() {
                        // The page is static, and keeps trying until the cluster responds.
                        assets::page("index.html")
                    } else if is_page {
                        sign_in_page(status_of(&error), &error.message)
                    } else {
                        json_response(Err(error))
                    };
                    return with_cookies(cookies.unwrap_or_default(), response);
                }
            }
            handler(request).await
        };
        respond_in_context(trace, serve).await
    }

    /// Describes the current actor. `allowed` lists its permissions in `tenant`, which is `None` on a
    /// node.
    ///
    /// # Errors
    ///
    /// Fails if no node responds.
    pub async fn account(
        &self,
        request: &WebRequest,
        tenant: Option<&Tenant>,
    ) -> Result<Value, RequestError> {
        let access = self.backend.check_access(false, None).await?;
        let mut allowed = Vec::new();
        if let Some(tenant) = tenant {
            let scope = GrantScope::Tenant(tenant);
            for (name, permission) in TENANT_PERMISSIONS {
                allowed.extend(grants_allow(&access.grants, permission, scope).then_some(name));
            }
        }
        let lifetime = self.authenticator.refreshable_for(request, wall_now());
        Ok(json!({
            "subject": access.subject,
            "tenant": tenant.map(Tenant::as_str),
            "allowed": allowed,
            "has_provider": access.oidc.is_some(),
            "refresh_within_s": lifetime.map(|lifetime| lifetime.as_secs()),
        }))
    }

    /// Runs a `step` that blocks on requests to the identity provider.
    async fn with_provider<T: Send + 'static>(
        self: Arc<Self>,
        step: impl FnOnce(&HttpAuthenticator, Option<&v1::Oidc>) -> Result<T, HttpAuthError>
        + Send
        + 'static,
    ) -> Result<T, HttpAuthError> {
        let access = self.backend.check_access(false, None).await;
        let oidc = access.map_err(HttpAuthError::SignIn)?.oidc;
        tokio::task::spawn_blocking(move || step(&self.authenticator, oidc.as_ref()))
            .await
            .expect("a step of a sign-in does not panic")
    }
}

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

pub(crate) fn routes() -> Router<Arc<Application>> {
    Router::new()
        .route(
            "/sign-in",
            get(async || sign_in_page(StatusCode::OK, "")).post(sign_in_with_token),
        )
        .route(OIDC_PATH, get(sign_in_with_oidc))
        .route("/sign-in/refresh", post(refresh))
        .route(
            "/sign-in/session",
            get(describe_session).post(record_activity),
        )
        .route("/sign-out", post(sign_out))
        .layer(DefaultBodyLimit::max(FORM_BYTES_MAX))
}

#[derive(Deserialize)]
struct SignInForm {
    token: String,
}

async fn sign_in_with_token(
    State(application): State<Arc<Application>>,
    Extension(request): Extension<WebRequest>,
    Form(form): Form<SignInForm>,
) -> Response {
    let authenticator = &application.authenticator;
    let Some(secret) = parse_secret(&form.token) else {
        return sign_in_response(authenticator.sign_in(&request, &form.token, wall_now()));
    };
    let backend = application.backend.clone();
    let trace = TraceContext::current().with_actor(Some(request.unidentified_actor()));
    let redeem =
        move |session| trace.attach(async move { backend.redeem_link(secret, session).await });
    sign_in_response(
        authenticator
            .sign_in_with_link(&request, redeem, wall_now())
            .await,
    )
}

/// Handles both steps of an OpenID Connect sign-in: the redirect to the identity provider, and the
/// callback from it.
async fn sign_in_with_oidc(
    State(application): State<Arc<Application>>,
    Extension(request): Extension<WebRequest>,
    RawQuery(query): RawQuery,
) -> Response {
    let step = application.with_provider(move |authenticator, oidc| {
        authenticator.oidc_sign_in(&request, oidc, &query.unwrap_or_default(), wall_now())
    });
    sign_in_response(step.await)
}

async fn refresh(
    State(application): State<Arc<Application>>,
    Extension(request): Extension<WebRequest>,
) -> Response {
    let step = application.with_provider(move |authenticator, oidc| {
        authenticator.refresh(&request, oidc, wall_now())
    });
    match step.await {
        Ok(cookies) => with_cookies(cookies, StatusCode::NO_CONTENT),
        Err(denial) => denial_response(&denial, false),
    }
}

/// Tells the page when its session ends. The value is null if there is none.
async fn describe_session(
    State(application): State<Arc<Application>>,
    Extension(request): Extension<WebRequest>,
) -> Response {
    let remaining = application
        .authenticator
        .remaining_time(&request, wall_now());
    json_response(Ok(
        json!({"ends_within_s": remaining.map(|time| time.as_secs_f64())}),
    ))
}

async fn record_activity(
    State(application): State<Arc<Application>>,
    Extension(request): Extension<WebRequest>,
) -> Response {
    let cookie = application
        .authenticator
        .record_activity(&request, wall_now());
    with_cookies(cookie, StatusCode::NO_CONTENT)
}

/// Ends the session in this process, in the cluster and at the identity provider.
async fn sign_out(
    State(application): State<Arc<Application>>,
    Extension(request): Extension<WebRequest>,
) -> Response {
    let SignOut {
        cookies,
        digests,
        tokens,
    } = application.authenticator.sign_out(&request);
    let Some(url) = end_everywhere(application, digests, tokens).await else {
        return with_cookies(cookies, Redirect::to("/"));
    };
    // The Content Security Policy forbids redirecting a form to another origin.
    let refresh = [(header::REFRESH, format!("0; url={url}"))];
    with_cookies(cookies, (refresh, sign_in_page(StatusCode::OK, "")))
}

/// Revokes a session and its tokens. Returns the URL that ends the session at the provider, if any.
async fn end_everywhere(
    application: Arc<Application>,
    digests: Vec<Digest>,
    tokens: Option<Tokens>,
) -> Option<String> {
    digests.first()?;
    let backend = application.backend.clone();
    let revocation = tokio::spawn(async move {
        backend.end_sessions(digests).await.inspect_err(|error| {
            tracing::warn!(%error, "cannot end a session at the other gateways");
        })
    });
    let is_revoked = matches!(timeout(SIGN_OUT_WAIT, revocation).await, Ok(Ok(Ok(()))));
    let tokens = tokens?;
    let step = application
        .with_provider(move |_, oidc| Ok(oidc.and_then(|oidc| tokens.sign_out(oidc, is_revoked))));
    timeout(SIGN_OUT_WAIT, step).await.ok()?.ok()?
}

fn sign_in_response(result: Result<SignInRedirect, HttpAuthError>) -> Response {
    match result {
        Ok(SignInRedirect { location, cookies }) => with_cookies(
            cookies,
            (StatusCode::SEE_OTHER, [(header::LOCATION, location)]),
        ),
        Err(denial) => denial_response(&denial, true),
    }
}

/// Explains how to obtain access, and reveals nothing about the cluster.
fn denial_response(denial: &HttpAuthError, is_page: bool) -> Response {
    if let HttpAuthError::TokenFile(cause) = denial {
        tracing::error!(error = %cause, "cannot check the shared token; denying access");
    }
    if !is_page {
        error_response(denial.status(), denial.to_string(), None)
    } else if matches!(denial, HttpAuthError::CredentialsRequired(_)) {
        sign_in_page(denial.status(), "")
    } else {
        sign_in_page(denial.status(), &denial.to_string())
    }
}

fn sign_in_page(status: StatusCode, message: &str) -> Response {
    (status, page_with_error("sign-in.html", message)).into_response()
}

fn with_cookies(
    cookies: impl IntoIterator<Item = String>,
    response: impl IntoResponse,
) -> Response {
    let headers = cookies
        .into_iter()
        .map(|cookie| (header::SET_COOKIE, cookie));
    (AppendHeaders(headers), response).into_response()
}
