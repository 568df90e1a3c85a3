//! Serves an Encapsulated Document, such as a PDF report, in its own media type (`SPEC: PS3.18
//! §8.7.4`).
//!
//! The writer of an instance chooses both the content and its declared media type. Only a PDF is
//! therefore offered for display. Any other document is a download, and an unknown media type such
//! as `text/html` is never repeated in a response.

use axum::{
    http::{HeaderMap, HeaderValue, header},
    response::Response,
};
use pacsvault_dicom::transfer_syntax::OCTET_STREAM;

use super::{
    image::Image,
    media::MediaRange,
    response::{HttpError, base_url, not_acceptable},
    url::instance_url,
};
use crate::instance_index::Document;

const PDF: &str = "application/pdf";
/// The media types of the Encapsulated Document IODs, with their file name extensions.
const MEDIA_TYPES: [(&str, &str); 5] = [
    (PDF, "pdf"),
    ("text/xml", "xml"),
    ("model/stl", "stl"),
    ("model/obj", "obj"),
    ("model/mtl", "mtl"),
];

/// Returns the media type in which `document` is served, and its file name extension.
pub fn media_type(document: &Document) -> (&'static str, &'static str) {
    let is_declared = |known: &(&str, &str)| known.0.eq_ignore_ascii_case(&document.media_type);
    let known = MEDIA_TYPES.into_iter().find(is_declared);
    known.unwrap_or((OCTET_STREAM, "bin"))
}

/// Returns the document if one of `media_ranges` accepts it.
pub async fn response(
    image: &Image,
    document: &Document,
    media_ranges: &[MediaRange],
    headers: &HeaderMap,
) -> Result<Response, HttpError> {
    let (media_type, extension) = media_type(document);
    let media = media_ranges.iter().find(|media| media.accepts(media_type));
    let media = media.ok_or_else(|| {
        not_acceptable(format!(
            "this instance is a document, which is available only as {media_type}"
        ))
    })?;
    let location = format!(
        "{}/rendered",
        instance_url(&base_url(headers), &image.version)
    );
    let content = image.content(vec![(document.offset, document.length)]);
    let mut response = content
        .respond(headers, media, media_type, location)
        .await?;
    let disposition = if media_type == PDF {
        "inline"
    } else {
        "attachment"
    };
    let disposition = format!("{disposition}; filename=\"document.{extension}\"");
    if let Ok(value) = HeaderValue::from_str(&disposition) {
        response
            .headers_mut()
            .insert(header::CONTENT_DISPOSITION, value);
    }
    Ok(response)
}
