//! Serves the pixel data of a video instance as one stream (`SPEC: PS3.18 §8.7.3.3.2`). The stream
//! is sent as it is stored, because the gateway has no video codec.

use axum::{http::HeaderMap, response::Response};
use pacsvault_dicom::transfer_syntax::{self, OCTET_STREAM};
use pacsvault_net::budget;

use super::{
    image::Image,
    media::{MediaRange, with_transfer_syntax},
    response::{HttpError, base_url, not_acceptable},
    url::instance_url,
};

/// The memory for one fragment in the list of all fragments and in the list of the requested ones.
const FRAGMENT_MEMORY_BYTES: u64 = 64;

pub fn is_video(image: &Image) -> bool {
    transfer_syntax::video_media_type(&image.entry.syntax).is_some()
}

/// Fails unless the frame list starts at the first frame and has no gaps. Such a list stands for
/// the entire video.
pub fn check_frame_numbers(numbers: &[u32]) -> Result<(), HttpError> {
    if numbers
        .iter()
        .zip(1..)
        .all(|(number, expected)| *number == expected)
    {
        return Ok(());
    }
    Err(not_acceptable(
        "cannot extract frames from a video; retrieve the entire video from /rendered",
    ))
}

/// Returns the video in the first of `media_ranges` that accepts it.
pub async fn response(
    image: &Image,
    media_ranges: &[MediaRange],
    headers: &HeaderMap,
) -> Result<Response, HttpError> {
    let syntax = image.entry.syntax.as_str();
    let select = |media| Some((media, media_type(media, syntax)?));
    let (media, media_type) = media_ranges.iter().find_map(select).ok_or_else(|| {
        let stored_type = transfer_syntax::video_media_type(syntax).unwrap_or(OCTET_STREAM);
        not_acceptable(format!(
            "this instance is a video, which is available only as {stored_type}"
        ))
    })?;
    let fragments = image.entry.frames.fragments(0);
    if fragments.len() == 0 {
        return Err(not_acceptable(
            "cannot locate the video in the pixel data; retrieve the complete instance",
        ));
    }
    let memory = budget::reserve(fragments.len() as u64 * FRAGMENT_MEMORY_BYTES).await?;
    memory.keep_for_request();
    let content_type = if media.requires_multipart() || media_type == OCTET_STREAM {
        with_transfer_syntax(media_type, syntax)
    } else {
        media_type.to_owned()
    };
    let location = format!(
        "{}/rendered",
        instance_url(&base_url(headers), &image.version)
    );
    let content = image.content(fragments.collect());
    content
        .respond(headers, media, &content_type, location)
        .await
}

/// Returns the name under which `media` accepts a video in `syntax`.
fn media_type(media: &MediaRange, syntax: &str) -> Option<&'static str> {
    // The standard uses different names for bulk data and for rendered video (`SPEC: PS3.18
    // §8.7.4`).
    let names: &[&str] = match transfer_syntax::video_media_type(syntax)? {
        "video/mpeg2" => &["video/mpeg", "video/mpeg2"],
        _ if syntax.ends_with(".107") || syntax.ends_with(".108") => &["video/mp4", "video/h265"],
        _ => &["video/mp4"],
    };
    let opaque = media.transfer_syntax.is_some().then_some(OCTET_STREAM);
    let mut names = names.iter().copied().chain(opaque);
    names.find(|name| media.accepts(name) && media.accepts_syntax(syntax))
}
