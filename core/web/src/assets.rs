//! The embedded files of the application. They are served as they are, without a build step.

use axum::{
    extract::Path,
    http::{StatusCode, header},
    response::{Html, IntoResponse, Response},
};

/// Allows scripts, styles and media only from this origin, and forbids embedding a page in a frame.
/// A page can embed only the blobs that its own scripts create, which it does for PDF documents.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; \
                                       img-src 'self' blob: data:; media-src 'self' blob:; \
                                       frame-src blob:; connect-src 'self'; form-action 'self'; \
                                       base-uri 'none'; frame-ancestors 'none'";

/// Pairs the path of each file in `assets/` with its content.
macro_rules! embed {
    ($($path:literal),* $(,)?) => { &[$(($path, include_str!(concat!("../assets/", $path)))),*] };
}

const FILES: &[(&str, &str)] = embed![
    "account.js",
    "app.css",
    "cluster/activity.js",
    "cluster/backups.js",
    "cluster/buckets.js",
    "cluster/dev.js",
    "cluster/health.js",
    "cluster/index.js",
    "cluster/overview.js",
    "cluster/placement.js",
    "cluster/space.js",
    "cluster/topology.js",
    "cluster/what-if.js",
    "dialog.js",
    "dom.js",
    "http.js",
    "icon.svg",
    "index.html",
    "main.js",
    "pages/audit.js",
    "pages/import.js",
    "pages/jobs.js",
    "pages/link.js",
    "pages/modalities.js",
    "pages/retention.js",
    "pages/review.js",
    "pages/search.js",
    "pages/studies.js",
    "pages/study-actions.js",
    "share-closed.html",
    "share.html",
    "share.js",
    "sign-in.html",
    "sign-in.js",
    "table.js",
    "vendor/preact/preact.module.js",
    "vendor/zip.js/zip-core-external.min.js",
    "viewer/attributes.js",
    "viewer/controls.js",
    "viewer/dicom.js",
    "viewer/frames.js",
    "viewer/geometry.js",
    "viewer/image-view.js",
    "viewer/media.js",
    "viewer/patient.js",
    "viewer/report.js",
    "viewer/study.js",
    "viewer/tags.js",
    "viewer/viewer.css",
    "viewer/viewer.html",
    "viewer/viewport.js",
    "words.js",
];

fn content(path: &str) -> Option<&'static str> {
    let (_, text) = FILES.iter().find(|(name, _)| *name == path)?;
    Some(text)
}

/// Returns the HTML file `name`.
pub fn page(name: &str) -> Response {
    page_with_error(name, "")
}

/// Returns the HTML file `name`, with `message` as an alert unless it is empty.
pub(crate) fn page_with_error(name: &str, message: &str) -> Response {
    let viewer = content("viewer/viewer.html").unwrap_or_default();
    let message = message.replace('&', "&amp;").replace('<', "&lt;");
    let text = content(name)
        .unwrap_or_default()
        .replace("<!-- viewer.html -->", viewer)
        .replace("<!-- error -->", &message);
    let policy = [(header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY)];
    (policy, Html(text)).into_response()
}

/// Serves a script, a style sheet or an icon.
pub async fn serve(Path(path): Path<String>) -> Response {
    let content_type = match path.rsplit('.').next() {
        Some("css") => "text/css; charset=utf-8",
        Some("js") => "text/javascript; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => return StatusCode::NOT_FOUND.into_response(),
    };
    let file = content(&path).map(|text| ([(header::CONTENT_TYPE, content_type)], text));
    file.ok_or(StatusCode::NOT_FOUND).into_response()
}
