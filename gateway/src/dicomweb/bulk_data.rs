//! WADO-RS: retrieves the values that the metadata refers to by a bulk data URI (`SPEC: PS3.18
//! §10.4.1.1.5`).
//!
//! # Invariants
//!
//! A URL names a range of the stored data set, which also has the attributes that the outgoing view
//! replaces. A range is therefore served only if the outgoing metadata offers it.

use axum::{
    extract::{Path, RawQuery, State},
    http::{HeaderMap, StatusCode},
    response::Response,
};
use pacsvault_dicom::{
    json::stream::PIXEL_DATA_NAME,
    tags,
    transfer_syntax::{EXPLICIT_LITTLE, OCTET_STREAM},
};

use super::{
    content::Content,
    document,
    frames::{FRAMES_MAX, frames_response},
    image::Image,
    media::{MediaRange, accepted_media},
    metadata,
    response::{HttpError, base_url, not_acceptable},
    retrieve::{PathParameters, resolve_instances},
    state::WebState,
    url::{instance_url, parse_query},
    video,
};
use crate::{gateway::attribute_value, listing::Intent};

/// Retrieves the pixel data or another long value of an instance.
pub async fn bulk_data_handler(
    State(state): State<WebState>,
    Path(path): PathParameters,
    RawQuery(query): RawQuery,
    headers: HeaderMap,
) -> Result<Response, HttpError> {
    let name = path.get("range").map_or("", String::as_str);
    let media_ranges = accepted_media(&headers, &parse_query(query.as_deref()));
    let (mut instances, view) = resolve_instances(&state, &path, Intent::Inspect).await?;
    let version = instances.swap_remove(0);
    let image = Image::open(state, version).await?;
    let content = if name == PIXEL_DATA_NAME {
        match image.native_pixel_data() {
            Some(content) => content,
            None => return compressed_pixel_data(image, &media_ranges, &headers).await,
        }
    } else {
        let edit = view.edit(&image.version);
        let value = metadata::offered_value(&image.entry, edit.as_ref(), name).await?;
        let value = value.ok_or_else(|| {
            HttpError::new(
                StatusCode::NOT_FOUND,
                "the instance has no bulk data at this URL; use a BulkDataURI from its metadata",
            )
        })?;
        let offset = image.entry.data_offset.saturating_add(value.offset);
        // A viewer can ask for a document in its own media type, or open the URL in a browser.
        if let Some(document) = &image.entry.document
            && document.offset == offset
            && let Some(media) = media_ranges.iter().find(|media| {
                media.accepts(OCTET_STREAM) || media.accepts(document::media_type(document).0)
            })
            && media.content_type() != OCTET_STREAM
            && !(media.requires_multipart() && media.accepts(OCTET_STREAM))
        {
            return document::response(&image, document, &media_ranges, &headers).await;
        }
        let content = image.content(vec![(offset, value.length)]);
        content.with_word_bytes(value.word_bytes)
    };
    let url = instance_url(&base_url(&headers), &image.version);
    uncompressed_value(
        &content,
        &media_ranges,
        &headers,
        format!("{url}/bulkdata/{name}"),
    )
    .await
}

async fn uncompressed_value(
    content: &Content,
    media_ranges: &[MediaRange],
    headers: &HeaderMap,
    location: String,
) -> Result<Response, HttpError> {
    let media = media_ranges
        .iter()
        .find(|media| media.accepts(OCTET_STREAM) && media.accepts_syntax(EXPLICIT_LITTLE))
        .ok_or_else(|| {
            not_acceptable(
                "this bulk data is available only as uncompressed application/octet-stream",
            )
        })?;
    content
        .respond(headers, media, OCTET_STREAM, location)
        .await
}

/// Returns a video as one part, and other pixel data as one part for each frame (`SPEC: PS3.18
/// §8.7.3.3.2`).
async fn compressed_pixel_data(
    image: Image,
    media_ranges: &[MediaRange],
    headers: &HeaderMap,
) -> Result<Response, HttpError> {
    if video::is_video(&image) {
        return video::response(&image, media_ranges, headers).await;
    }
    let declared_count = attribute_value(image.version.attributes(), tags::NUMBER_OF_FRAMES);
    let count = declared_count.parse().unwrap_or(1).max(1);
    if count > FRAMES_MAX {
        return Err(not_acceptable(
            "the instance has more than 10,000 frames; retrieve them in batches from /frames",
        ));
    }
    let numbers = (1..).take(count).collect();
    frames_response(image, numbers, media_ranges, &base_url(headers)).await
}
