//! Sends the DICOM files of a study or a series as one ZIP archive, which a browser can save.

use std::{collections::HashMap, io};

use axum::{
    body::Body,
    extract::{Path, State},
    http::header,
    response::{IntoResponse, Response},
};
use bytes::Bytes;
use futures::{
    Stream, StreamExt, TryStreamExt, future,
    stream::{self, BoxStream},
};
use pacsvault_imaging::open::outgoing::OutgoingView;
use pacsvault_model::{catalog::CommittedVersion, ids::WallMillis};

use super::{response::HttpError, retrieve, state::WebState, zip};
use crate::{
    listing::Intent,
    unreadable::{self, Omissions},
};

/// Serves the download links of the web application.
pub async fn handler(
    State(state): State<WebState>,
    Path(path): Path<HashMap<String, String>>,
) -> Result<Response, HttpError> {
    let (instances, view) = retrieve::resolve_instances(&state, &path, Intent::Read).await?;
    // The UIDs are safe in a header, because `resolve_instances` has validated them.
    let name = ["series", "study"]
        .into_iter()
        .find_map(|level| Some(format!("{level}-{}", path.get(level)?)))
        .unwrap_or_default();
    let chunks = zip::archive(files(state, instances, view));
    Ok(response(&name, chunks))
}

/// Returns `instances` in their stored transfer syntax, as WADO-RS would return them, with the
/// paths `SERIES/INSTANCE.dcm`. If instances are permanently unreadable,
/// the last file lists them.
pub fn files(
    state: WebState,
    instances: Vec<CommittedVersion>,
    view: OutgoingView,
) -> BoxStream<'static, io::Result<zip::File>> {
    let omissions = Omissions::default();
    let latest_time = instances.iter().map(|version| version.time).max();
    let parts = retrieve::readable_parts(
        state,
        instances,
        String::new(),
        retrieve::SyntaxChoice::Stored,
        view,
        omissions.clone(),
    );
    let report = stream::once(future::ready(omissions)).filter_map(move |omissions| {
        let file = omissions.report().map(|text| zip::File {
            name: unreadable::REPORT_NAME.to_owned(),
            time: latest_time.unwrap_or(WallMillis(0)),
            expected_bytes: text.len() as u64,
            content: stream::iter([Ok(text.into())]).boxed(),
        });
        future::ready(file.map(Ok))
    });
    parts
        .map_ok(|(version, part)| zip::File {
            name: format!("{}.dcm", unreadable::instance_name(&version)),
            time: version.time,
            expected_bytes: version.commit.size_bytes,
            content: part.content,
        })
        .map_err(|error| io::Error::other(error.message))
        .chain(report)
        .boxed()
}

/// Returns a response that a browser saves as the file `name`, with the extension `.zip`.
pub fn response(
    name: &str,
    chunks: impl Stream<Item = io::Result<Bytes>> + Send + 'static,
) -> Response {
    let disposition = format!("attachment; filename=\"{name}.zip\"");
    let headers = [
        (header::CONTENT_TYPE, "application/zip".to_owned()),
        (header::CONTENT_DISPOSITION, disposition),
    ];
    (headers, Body::from_stream(chunks)).into_response()
}
