//! The door for holders of a link, under `/share`: a page with one study, what its viewer asks for, and the download.
//!
//! **Invariants.**
//! - It decides nothing: each request to the vault shows the link's secret, and the nodes answer with what is shared alone. What the
//!   gateway keeps in memory is given out only for images that a node has just named.
//! - The secret comes in a header or in the body of a form. It is never in an address, a cookie or a log. Cookies are neither read nor
//!   set here, so a link and a session of the staff know nothing of each other.
//! - A link that is wrong is told the same as one that has ended. No answer may be kept by a browser or a proxy.
//! - Shards are fetched without the secret. So a download asks again while it goes on, and before its end.

use std::{io, time::Duration};

use axum::{
    Extension, Router,
    body::Body,
    extract::{Form, Request, State},
    http::{HeaderValue, StatusCode, header},
    middleware::{self, Next},
    response::{IntoResponse, Response},
    routing::{get, post},
};
use futures::{StreamExt, TryStreamExt, future::OptionFuture, stream};
use pacsvault_dicom::{
    correction::{correct, for_image},
    json as dicom_json,
};
use pacsvault_gateway_net::limiter::AdmissionHandle;
use pacsvault_model::{
    catalog::{CommittedVersion, command::Attribute, shares::SECRET_PREFIX},
    ids::{Date, Extent, Uid, WallMillis},
    wire::v1,
};
use pacsvault_ports::{
    peer::Scope,
    trail::{Actor, Trail},
};
use serde::Deserialize;
use serde_json::{Map, Value, json};
use tokio::time::Instant;

use super::{
    auth::on_trail,
    pages,
    response::Failure,
    retrieve::{self, AHEAD, file_part},
    state::Shared,
    zip,
};

/// All addresses of this door begin so, and no other: a proxy can pass on just these.
pub const PATH: &str = "/share";
/// Longer than any secret.
const SECRET_BYTES_MAX: usize = 128;
/// How long a download goes on without having asked whether its share is still open.
const ASK_AGAIN: Duration = Duration::from_secs(2);

/// A share that a node has just found open.
#[derive(Clone)]
struct Opened {
    share: v1::ShareSummary,
    study: Uid,
}

/// All of this door.
pub fn routes(shared: &Shared) -> Router<Shared> {
    let series = "/share/studies/{study}/series/{series}";
    let frames = format!("{series}/instances/{{instance}}/frames/{{frames}}");
    Router::new()
        .route("/share/state", get(state))
        .route("/share/study", get(study))
        .route(&format!("{series}/metadata"), get(retrieve::metadata))
        .route(&format!("{series}/thumbnail"), get(retrieve::thumbnail))
        .route(&frames, get(retrieve::frames))
        .route(&format!("{frames}/rendered"), get(retrieve::rendered))
        .route_layer(middleware::from_fn_with_state(shared.clone(), admit))
        .route("/share/download", post(download))
        .route(PATH, get(async || pages::page(include_str!("assets/share.html"))))
        .route("/share/closed", get(async || closed_page()))
        .route("/share/assets/{name}", get(pages::asset))
        .layer(middleware::map_response(for_strangers))
}

/// Nothing is kept, and what is wrong in the vault is not told.
async fn for_strangers(mut response: Response) -> Response {
    if response.status().is_server_error() {
        response =
            Failure::new(response.status(), "The archive is temporarily unavailable. Try again in a few minutes.")
                .into_response();
    }
    let headers = response.headers_mut();
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert(header::REFERRER_POLICY, HeaderValue::from_static("no-referrer"));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

fn closed() -> Failure {
    Failure::new(StatusCode::UNAUTHORIZED, "This link is invalid or has expired. Ask the sender for a new link.")
}

fn closed_page() -> Response {
    pages::page(include_str!("assets/share-closed.html"))
}

/// Shows a secret to the vault. Answers the trail on which all else is asked.
async fn open(shared: &Shared, secret: &str, asked: v1::OpenShareRequest) -> Result<(Trail, Opened), Failure> {
    // Anything else would be taken for a person's token, or for none.
    if !secret.starts_with(SECRET_PREFIX) || secret.len() > SECRET_BYTES_MAX {
        return Err(closed());
    }
    let trail = Trail::current().acting(Some(Actor { token: secret.to_owned(), ..Actor::default() }));
    let share = trail.clone().follow(shared.gateway.client.call(asked)).await.map_err(|fault| {
        if fault.is_denial() {
            return closed();
        }
        tracing::info!(code = %fault.code, error = %fault, "cannot open a share link");
        Failure::new(StatusCode::SERVICE_UNAVAILABLE, fault.message)
    })?;
    let own = share.scope.parse::<Extent>().ok().filter(|it| it.tenant == shared.gateway.config().others.tenant);
    let study = own.and_then(|extent| extent.study().cloned()).ok_or_else(closed)?;
    Ok((trail, Opened { share, study }))
}

/// Lets in whoever shows the secret of a share that is open.
async fn admit(State(shared): State<Shared>, mut request: Request, next: Next) -> Result<Response, Failure> {
    let shown = request.headers().get(header::AUTHORIZATION).and_then(|value| value.to_str().ok());
    let secret = shown.and_then(|value| value.strip_prefix("Bearer ")).unwrap_or_default().to_owned();
    let (trail, opened) = open(&shared, &secret, v1::OpenShareRequest::default()).await?;
    request.extensions().get().into_iter().for_each(AdmissionHandle::admit);
    request.extensions_mut().insert(opened);
    let response = on_trail(trail, next.run(request)).await;
    if response.status() == StatusCode::FORBIDDEN {
        // The link may have expired or been revoked after the check above. Report that in the same way as for any
        // other closed link.
        open(&shared, &secret, v1::OpenShareRequest::default()).await?;
    }
    Ok(response)
}

/// The page asks now and then, and shows nothing more when the share has ended.
async fn state() -> StatusCode {
    StatusCode::NO_CONTENT
}

/// The images that are shared, in the order of their keys, and what was corrected of them.
async fn images(shared: &Shared, study: &Uid) -> Result<(Vec<CommittedVersion>, Vec<Attribute>), Failure> {
    let (gateway, tenant) = (&shared.gateway, shared.gateway.config().others.tenant.clone());
    let images = gateway.client.list_instances(&tenant, Scope::Study(study.clone())).await?;
    if images.is_empty() {
        return Err(closed());
    }
    Ok((images, gateway.correction(&tenant, study).await?))
}

/// Who has shared what until when. For a series its first image speaks.
async fn study(State(shared): State<Shared>, Extension(opened): Extension<Opened>) -> Result<Response, Failure> {
    let (images, correction) = images(&shared, &opened.study).await?;
    let described = |series: &[CommittedVersion]| {
        let mut attributes = series[0].attributes().to_vec();
        correct(&mut attributes, &correction);
        let attributes: Map<String, Value> = attributes.iter().map(dicom_json::attribute).collect();
        json!({"uid": series[0].commit.key.series().map(Uid::as_str), "images": series.len(), "attributes": attributes})
    };
    let series = images.chunk_by(|one, next| one.commit.key.series() == next.commit.key.series()).map(described);
    let v1::ShareSummary { created_by: by, until_millis, download, .. } = opened.share;
    let told = json!({
        "by": by, "until": Date(WallMillis(until_millis)).to_string(), "download": download, "uid": opened.study.as_str(),
        "bytes": images.iter().map(|image| image.commit.size_bytes).sum::<u64>(), "series": Vec::from_iter(series),
    });
    Ok(([(header::CONTENT_TYPE, "application/json")], told.to_string()).into_response())
}

/// What the button to download sends. A form lets the browser save the answer as it comes.
#[derive(Deserialize)]
struct Given {
    secret: String,
}

async fn download(
    State(shared): State<Shared>,
    Extension(pass): Extension<AdmissionHandle>,
    Form(given): Form<Given>,
) -> Response {
    let refused = |failure: Failure| match failure.status {
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => (StatusCode::FORBIDDEN, closed_page()).into_response(),
        _ => failure.into_response(),
    };
    match open(&shared, &given.secret, v1::OpenShareRequest { download: true }).await {
        Ok((trail, opened)) => {
            pass.admit();
            on_trail(trail, async { archive(shared, opened).await.unwrap_or_else(refused) }).await
        }
        Err(failure) => refused(failure),
    }
}

/// The images as one ZIP file of `SERIES/INSTANCE.dcm`, as WADO-RS gives them out. Each is looked up when its turn comes.
async fn archive(shared: Shared, opened: Opened) -> Result<Response, Failure> {
    let (images, correction) = images(&shared, &opened.study).await?;
    let client = shared.gateway.client.clone();
    let files = stream::iter(images).map(move |sealed| {
        let (shared, correction) = (shared.clone(), for_image(sealed.attributes(), &correction));
        async move {
            let (key, time, expected_bytes) = (&sealed.commit.key, sealed.time, sealed.commit.size_bytes);
            let [series, instance] = [key.series(), key.instance()].map(|uid| uid.map_or("", Uid::as_str));
            let name = format!("{series}/{instance}.dcm");
            let content = file_part(shared, sealed, String::new(), None, correction).await?.content;
            Ok(zip::File { name, time, expected_bytes, content })
        }
    });
    let files = files.buffered(AHEAD).map_err(|failure: Failure| io::Error::other(failure.message));
    let still_open = move || {
        let client = client.clone();
        async move { client.call(v1::OpenShareRequest::default()).await.map(drop).map_err(io::Error::other) }
    };
    let at_end = stream::once(still_open()).filter_map(async |open| open.err().map(Err));
    let mut asked = Instant::now();
    let pieces = zip::archive(files.chain(at_end).boxed()).and_then(move |piece| {
        let again = (asked.elapsed() >= ASK_AGAIN).then(|| {
            asked = Instant::now();
            still_open()
        });
        async move { OptionFuture::from(again).await.transpose().map(|_| piece) }
    });
    let saved_as = format!("attachment; filename=\"study-{}.zip\"", opened.share.id);
    let headers = [(header::CONTENT_TYPE, "application/zip".to_owned()), (header::CONTENT_DISPOSITION, saved_as)];
    Ok((headers, Body::from_stream(pieces)).into_response())
}
