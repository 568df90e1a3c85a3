//! Restores the order of the entries in a ListObjectVersions response.
//!
//! Amazon S3 interleaves versions and delete markers by key, newest first, and clients such as `mc`
//! depend on that order to decide which version to remove. `s3s` can only serialize them as two
//! separate lists.

use axum::response::Response;
use http::header;
use s3s::{S3Error, S3Result, s3_error};

#[derive(Clone, Copy)]
pub enum EntryKind {
    Version,
    DeleteMarker,
}

/// A response extension that gives the kinds of the entries in listing order.
#[derive(Clone)]
pub struct VersionOrder(pub Vec<EntryKind>);

/// Reorders the entries of `response` if it has a [`VersionOrder`].
pub async fn apply(mut response: Response) -> S3Result<Response> {
    let Some(VersionOrder(order)) = response.extensions_mut().remove::<VersionOrder>() else {
        return Ok(response);
    };
    let (mut head, body) = response.into_parts();
    // The document is one page, and is already in memory.
    let body = axum::body::to_bytes(body, usize::MAX)
        .await
        .map_err(S3Error::internal_error)?;
    let document = interleave(&String::from_utf8_lossy(&body), &order)
        .ok_or_else(|| s3_error!(InternalError, "cannot order the listed versions"))?;
    head.headers.remove(header::CONTENT_LENGTH);
    Ok(Response::from_parts(head, document.into()))
}

/// Moves all entries to the end of `document`, in the given order.
fn interleave(document: &str, order: &[EntryKind]) -> Option<String> {
    let (without_versions, versions) = extract_elements(document, "Version")?;
    let (rest, markers) = extract_elements(&without_versions, "DeleteMarker")?;
    let mut versions = versions.into_iter();
    let mut markers = markers.into_iter();
    let (start, end_tag) = rest.split_at(rest.rfind("</")?);
    let mut result = start.to_owned();
    for kind in order {
        result.push_str(match kind {
            EntryKind::Version => versions.next()?,
            EntryKind::DeleteMarker => markers.next()?,
        });
    }
    result.push_str(end_tag);
    Some(result)
}

/// Returns `document` without the elements called `name`, and those elements. An object key cannot
/// imitate a tag, because `<` is escaped in text.
fn extract_elements<'a>(mut document: &'a str, name: &str) -> Option<(String, Vec<&'a str>)> {
    let start_tag = format!("<{name}>");
    let end_tag = format!("</{name}>");
    let mut rest = String::new();
    let mut elements = Vec::new();
    while let Some(start) = document.find(&start_tag) {
        let end = document.find(&end_tag)? + end_tag.len();
        rest.push_str(&document[..start]);
        elements.push(document.get(start..end)?);
        document = &document[end..];
    }
    rest.push_str(document);
    Some((rest, elements))
}
