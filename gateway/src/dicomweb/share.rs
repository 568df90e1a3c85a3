//! Serves share links under `/share`: a page that shows one study, the requests of its viewer, and
//! the ZIP download.
//!
//! # Invariants
//!
//! - The nodes authorize access, not this module. Every catalog request carries the secret of the
//!   link, and the nodes return only the shared objects. Data that the gateway has cached is served
//!   only for instances that a node has just returned.
//! - The secret arrives in a header or a form body. It never appears in a request URL, a cookie or
//!   a log. This module neither reads nor sets cookies, so a link is independent of any staff
//!   session in the same browser.
//! - An invalid link gets the same response as an expired or revoked one. Browsers and proxies must
//!   not cache any response.
//! - Shard reads do not carry the secret, so they continue to succeed after a link has expired or
//!   been revoked. A download therefore revalidates the link periodically, and once more before it
//!   completes the archive.

use std::{io, time::Duration};

use axum::{
    Extension, Router,
    extract::{Form, Request, State},
    http::{HeaderValue, StatusCode, header},
    middleware::{self, Next},
    response::{IntoResponse, Response},
    routing::{get, post},
};
use futures::{StreamExt, TryStreamExt, future::OptionFuture, stream};
use pacsvault_dicom::json as dicom_json;
use pacsvault_imaging::open::outgoing::OutgoingView;
use pacsvault_model::{
    catalog::{CommittedVersion, shares::SECRET_PREFIX},
    ids::{Date, ObjectScope, Uid, WallMillis},
    wire::v1,
};
use pacsvault_net::limiter::AdmissionHandle;
use pacsvault_ports::{
    auth_failures::{self, Interface, Reason},
    trace_context::{Actor, TraceContext},
};
use pacsvault_runtime::wall_now;
use pacsvault_security::http_auth::WebRequest;
use pacsvault_web::{assets, respond_in_context, response::Json};
use serde::Deserialize;
use serde_json::{Map, Value, json};
use tokio::time::Instant;

use super::{download, pages, rendered, response::HttpError, retrieve, state::WebState, zip};
use crate::listing::{self, Intent, Selection};

/// The prefix of all share URLs. No other route uses it, so a reverse proxy can expose only these
/// routes.
pub const PATH_PREFIX: &str = "/share";
/// An upper bound on the length of a valid secret.
const SECRET_BYTES_MAX: usize = 128;
/// How often a download checks that its share link is still active.
const REVALIDATION_INTERVAL: Duration = Duration::from_secs(2);

/// A share link that a node has just validated.
#[derive(Clone)]
struct ActiveShare {
    share: v1::ShareSummary,
    study: Uid,
}

pub fn routes(state: &WebState) -> Router<WebState> {
    let series = "/share/studies/{study}/series/{series}";
    Router::new()
        .route("/share/state", get(link_status))
        .route("/share/study", get(study_summary))
        .route(
            &format!("{series}/metadata"),
            get(retrieve::metadata_handler),
        )
        .route(
            &format!("{series}/thumbnail"),
            get(rendered::thumbnail_handler),
        )
        .route(
            &format!("{series}/instances/{{instance}}/rendered"),
            get(rendered::rendered_handler),
        )
        .route("/share/keywords", get(pages::keywords))
        .route(
            &format!("{series}/instances/{{instance}}/frames/{{frames}}/rendered"),
            get(rendered::rendered_handler),
        )
        .route_layer(middleware::from_fn_with_state(state.clone(), authenticate))
        .route("/share/download", post(download))
        .route(PATH_PREFIX, get(async || assets::page("share.html")))
        .route("/share/closed", get(async || invalid_link_page()))
        .route("/share/assets/{*path}", get(assets::serve))
        .layer(middleware::map_response(harden_response))
}

/// Hardens a response for external recipients: hides the details of server errors, and disables
/// caching and referrers.
async fn harden_response(mut response: Response) -> Response {
    if response.status().is_server_error() {
        response = HttpError::new(
            response.status(),
            "The archive is temporarily unavailable. Try again in a few minutes.",
        )
        .into_response();
    }
    let headers = response.headers_mut();
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert(
        header::REFERRER_POLICY,
        HeaderValue::from_static("no-referrer"),
    );
    response
}

fn invalid_link() -> HttpError {
    HttpError::new(
        StatusCode::UNAUTHORIZED,
        "This link is invalid or has expired. Ask the sender for a new link.",
    )
}

fn invalid_link_page() -> Response {
    assets::page("share-closed.html")
}

/// Validates `secret` with the cluster. Returns the share, and the trace context in which all
/// further requests for it must run.
async fn open_share(
    state: &WebState,
    web_request: &WebRequest,
    secret: &str,
    request: v1::OpenShareRequest,
) -> Result<(TraceContext, ActiveShare), HttpError> {
    // Forward only values that have the form of a share secret. The cluster would treat a value
    // without the prefix as a user's token, and an empty value as no token.
    if !secret.starts_with(SECRET_PREFIX) || secret.len() > SECRET_BYTES_MAX {
        if !secret.is_empty() {
            let address = Some(web_request.source.address);
            auth_failures::report(Interface::Web, Reason::InvalidShareSecret, address, "");
        }
        return Err(invalid_link());
    }
    let authenticator = &state.application.authenticator;
    authenticator.admit_verification(web_request, secret, wall_now())?;
    let trace = TraceContext::current().with_actor(Some(Actor {
        token: secret.to_owned(),
        ..web_request.unidentified_actor()
    }));
    let result = trace
        .clone()
        .attach(state.gateway.client.call(request))
        .await;
    authenticator.record_verification(web_request, secret, &result);
    let share = result.map_err(|error| {
        if error.is_denial() {
            return invalid_link();
        }
        tracing::info!(code = %error.code, error = %error, "cannot open a share link");
        HttpError::new(StatusCode::SERVICE_UNAVAILABLE, error.message)
    })?;
    let local_scope = share
        .scope
        .parse::<ObjectScope>()
        .ok()
        .filter(|scope| scope.tenant == *state.gateway.tenant());
    let study = local_scope
        .and_then(|scope| scope.study().cloned())
        .ok_or_else(invalid_link)?;
    Ok((trace, ActiveShare { share, study }))
}

/// Passes a request on only if its bearer token is the secret of an active share link.
async fn authenticate(
    State(state): State<WebState>,
    Extension(web_request): Extension<WebRequest>,
    mut request: Request,
    next: Next,
) -> Result<Response, HttpError> {
    let secret = web_request.bearer_token().unwrap_or_default();
    let (trace, active_share) = open_share(
        &state,
        &web_request,
        secret,
        v1::OpenShareRequest::default(),
    )
    .await?;
    request
        .extensions()
        .get()
        .into_iter()
        .for_each(AdmissionHandle::admit);
    request.extensions_mut().insert(active_share);
    let response = respond_in_context(trace, next.run(request)).await;
    if response.status() == StatusCode::FORBIDDEN {
        // The link may have expired or been revoked after the check above. Report that in the same
        // way as for any other invalid link.
        open_share(
            &state,
            &web_request,
            secret,
            v1::OpenShareRequest::default(),
        )
        .await?;
    }
    Ok(response)
}

/// Succeeds while the link is active. The page polls this route, and hides the study when the
/// request fails.
async fn link_status() -> StatusCode {
    StatusCode::NO_CONTENT
}

/// Returns the shared instances in key order, and the view of their study.
async fn shared_instances(
    state: &WebState,
    study: &Uid,
) -> Result<(Vec<CommittedVersion>, OutgoingView), HttpError> {
    let gateway = &state.gateway;
    let tenant = state.gateway.tenant().clone();
    let selection = Selection {
        tenant: &tenant,
        study,
        series: None,
    };
    let listing::Study {
        instances, view, ..
    } = listing::open_study(&gateway.client, selection, Intent::Inspect).await?;
    if instances.is_empty() {
        return Err(invalid_link());
    }
    Ok((instances, view))
}

/// Returns the creator and expiry of the link, and a summary of each series. The attributes of a
/// series come from its first instance.
async fn study_summary(
    State(state): State<WebState>,
    Extension(active_share): Extension<ActiveShare>,
) -> Result<Response, HttpError> {
    let (instances, view) = shared_instances(&state, &active_share.study).await?;
    let describe_series = |series: &[CommittedVersion]| {
        let attributes = view.attributes(series[0].attributes());
        let attributes: Map<String, Value> = attributes.iter().map(dicom_json::attribute).collect();
        json!({"uid": series[0].commit.key.series().map(Uid::as_str), "images": series.len(), "attributes": attributes})
    };
    let series = instances
        .chunk_by(|previous, next| previous.commit.key.series() == next.commit.key.series())
        .map(describe_series);
    let v1::ShareSummary {
        created_by,
        until_millis,
        download,
        ..
    } = active_share.share;
    let body = json!({
        "by": created_by, "until": Date(WallMillis(until_millis)).to_string(), "download": download, "uid": active_share.study.as_str(),
        "bytes": instances.iter().map(|instance| instance.commit.size_bytes).sum::<u64>(), "series": Vec::from_iter(series),
    });
    Ok(Json(body).into_response())
}

/// The form data of the download button. A form submission lets the browser stream the response to
/// disk.
#[derive(Deserialize)]
struct DownloadForm {
    secret: String,
}

async fn download(
    State(state): State<WebState>,
    Extension(admission): Extension<AdmissionHandle>,
    Extension(web_request): Extension<WebRequest>,
    Form(form): Form<DownloadForm>,
) -> Response {
    let error_response = |error: HttpError| match error.status {
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => {
            (StatusCode::FORBIDDEN, invalid_link_page()).into_response()
        }
        _ => error.into_response(),
    };
    match open_share(
        &state,
        &web_request,
        &form.secret,
        v1::OpenShareRequest { download: true },
    )
    .await
    {
        Ok((trace, active_share)) => {
            admission.admit();
            respond_in_context(trace, async {
                archive_response(state, active_share)
                    .await
                    .unwrap_or_else(error_response)
            })
            .await
        }
        Err(error) => error_response(error),
    }
}

/// Streams the shared instances in one ZIP archive, for as long as the link remains active.
async fn archive_response(
    state: WebState,
    active_share: ActiveShare,
) -> Result<Response, HttpError> {
    let (instances, view) = shared_instances(&state, &active_share.study).await?;
    let client = state.gateway.client.clone();
    let files = download::files(state, instances, view);
    let revalidate = move || {
        let client = client.clone();
        async move {
            client
                .call(v1::OpenShareRequest::default())
                .await
                .map(drop)
                .map_err(io::Error::other)
        }
    };
    let final_check = stream::once(revalidate()).filter_map(async |result| result.err().map(Err));
    let mut validated_at = Instant::now();
    let chunks = zip::archive(files.chain(final_check).boxed()).and_then(move |chunk| {
        let check = (validated_at.elapsed() >= REVALIDATION_INTERVAL).then(|| {
            validated_at = Instant::now();
            revalidate()
        });
        async move { OptionFuture::from(check).await.transpose().map(|_| chunk) }
    });
    let name = format!("study-{}", active_share.share.id);
    Ok(download::response(&name, chunks))
}
