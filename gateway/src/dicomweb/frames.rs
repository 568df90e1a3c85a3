//! WADO-RS: retrieves frames (`SPEC: PS3.18 §10.4.1.1.6`).
//!
//! Only the requested frames are read from the cluster, at the positions in the instance index.
//! [`crate::viewers`] reads ahead for a client that steps through a series.
//! An uncompressed frame is always little endian, and starts at the lowest bit of its first byte.

use std::{io, sync::Arc};

use axum::{
    extract::{Path, RawQuery, State},
    http::{HeaderMap, header},
    response::{IntoResponse, Response},
};
use futures::{StreamExt, TryStreamExt, stream};
use pacsvault_dicom::transfer_syntax::{
    self, EXPLICIT_LITTLE, IMPLICIT_LITTLE, JPEG_LS_LOSSLESS, OCTET_STREAM,
};

use super::{
    image::{Coding, Image},
    media::{MediaRange, accepted_media, with_transfer_syntax},
    multipart::{self, Part},
    response::{HttpError, bad_request, base_url, not_acceptable},
    retrieve::{PathParameters, instance_key, no_instances},
    state::WebState,
    url::{instance_url, parse_query},
    video,
};
use crate::convert;

/// The maximum number of frames in one request.
pub const FRAMES_MAX: usize = 10_000;
/// The number of frames that one request reads concurrently.
const FRAME_READ_CONCURRENCY: usize = 8;
/// Fewer frames are read concurrently if together they would exceed this size.
const FRAME_READ_AHEAD_BYTES: u64 = 16 << 20;
const JPEG_LS_MEDIA_TYPE: &str = "image/jls";

/// The form in which frames are sent.
#[derive(Debug, PartialEq, Eq)]
struct Representation<'a> {
    media_type: &'static str,
    syntax: &'a str,
    coding: Coding,
}

/// Parses a list of one-based frame numbers.
pub fn parse_frame_numbers(list: &str) -> Result<Vec<u32>, HttpError> {
    let parse = |item: &str| item.trim().parse().ok().filter(|number| *number > 0);
    let numbers: Option<Vec<u32>> = list.split(',').map(parse).collect();
    numbers
        .filter(|numbers| numbers.len() <= FRAMES_MAX)
        .ok_or_else(|| {
            bad_request("the frame list must contain 1 to 10,000 frame numbers, each 1 or greater")
        })
}

/// Retrieves the listed frames of an instance.
pub async fn frames_handler(
    State(state): State<WebState>,
    Path(path): PathParameters,
    RawQuery(query): RawQuery,
    headers: HeaderMap,
) -> Result<Response, HttpError> {
    let numbers = parse_frame_numbers(path.get("frames").map_or("", String::as_str))?;
    let key = instance_key(&state, &path)?.ok_or_else(no_instances)?;
    let gateway = &state.gateway;
    let instance = gateway.viewers.resolve(&gateway.client, &key).await?;
    let image = Image::for_viewer(state, instance.ok_or_else(no_instances)?, &numbers).await?;
    let media_ranges = accepted_media(&headers, &parse_query(query.as_deref()));
    if video::is_video(&image) {
        video::check_frame_numbers(&numbers)?;
        return video::response(&image, &media_ranges, &headers).await;
    }
    frames_response(image, numbers, &media_ranges, &base_url(&headers)).await
}

/// Returns the frames with the one-based `numbers`, in the first of `media_ranges` that can be
/// satisfied.
pub async fn frames_response(
    image: Image,
    numbers: Vec<u32>,
    media_ranges: &[MediaRange],
    base: &str,
) -> Result<Response, HttpError> {
    image.check_frame_numbers(&numbers)?;
    let layout = &image.entry.frames;
    let is_located = layout.frame_count().is_some();
    let can_compress = convert::can_compress(&image.version);
    let select = |media| {
        let selected = representation(media, &image.entry.syntax, is_located)
            .filter(|selected| can_compress || selected.coding != Coding::JpegLs);
        Some((media, selected?))
    };
    let (media, selected) = media_ranges
        .iter()
        .filter(|media| numbers.len() == 1 || media.is_multipart())
        .find_map(select)
        .ok_or_else(|| {
            not_acceptable(format!(
                "cannot provide the frames in any requested media type; their stored transfer \
                 syntax is {}, and several frames require multipart/related",
                image.entry.syntax
            ))
        })?;
    let media_type = selected.media_type;
    let coding = selected.coding;
    let content_type = with_transfer_syntax(media_type, selected.syntax);
    if let ([number], false) = (numbers.as_slice(), media.is_multipart()) {
        let bytes = image.load_frame(*number, coding).await?;
        return Ok(([(header::CONTENT_TYPE, content_type)], bytes).into_response());
    }
    let frame_bytes = |number: &u32| layout.frame_bytes((number - 1).into());
    let largest_frame_bytes = numbers.iter().map(frame_bytes).max().unwrap_or(0);
    let concurrency = if coding == Coding::Stored || convert::can_read_frame_ahead(&image.version) {
        usize::try_from(FRAME_READ_AHEAD_BYTES / largest_frame_bytes.max(1))
            .map_or(1, |count| count.clamp(1, FRAME_READ_CONCURRENCY))
    } else {
        1
    };
    let location = instance_url(base, &image.version);
    let image = Arc::new(image);
    let load_part = move |number: u32| {
        let image = image.clone();
        let content_type = content_type.clone();
        let location = format!("{location}/frames/{number}");
        async move {
            let bytes = image.load_frame(number, coding).await?;
            Ok::<_, HttpError>(Part {
                content_type,
                location,
                content: stream::iter([Ok(bytes)]).boxed(),
            })
        }
    };
    let mut parts = stream::iter(numbers)
        .map(load_part)
        .buffered(concurrency)
        .boxed();
    // Await the first part, so that its failure can be reported as an HTTP status.
    let first = parts.try_next().await?;
    let rest = parts.map_err(|error| io::Error::other(error.message));
    Ok(multipart::response(
        media_type,
        stream::iter(first.map(Ok)).chain(rest),
    ))
}

/// Determines how frames in `stored_syntax` are served for `media`, if that is possible. Frames
/// that have not been located can only be converted.
fn representation<'a>(
    media: &MediaRange,
    stored_syntax: &'a str,
    is_located: bool,
) -> Option<Representation<'a>> {
    let is_native = transfer_syntax::has_native_pixel_data(stored_syntax);
    let requested_syntax = media.transfer_syntax.as_deref();
    if is_located && !is_native {
        let known = transfer_syntax::lookup(stored_syntax);
        let frame_type = known.map_or(OCTET_STREAM, |syntax| syntax.frame_media_type);
        // Without a transfer syntax, this media type stands for uncompressed frames.
        let (media_type, is_possible) = if media.content_type() == OCTET_STREAM {
            (OCTET_STREAM, requested_syntax.is_some())
        } else {
            (frame_type, true)
        };
        if is_possible && media.accepts(media_type) && media.accepts_syntax(stored_syntax) {
            return Some(Representation {
                media_type,
                syntax: stored_syntax,
                coding: Coding::Stored,
            });
        }
    }
    // Compression takes time, so a wildcard does not select it.
    let names_jpeg_ls =
        media.content_type() == JPEG_LS_MEDIA_TYPE || requested_syntax == Some(JPEG_LS_LOSSLESS);
    if names_jpeg_ls && media.accepts(JPEG_LS_MEDIA_TYPE) && media.accepts_syntax(JPEG_LS_LOSSLESS)
    {
        return transfer_syntax::is_decodable(stored_syntax).then_some(Representation {
            media_type: JPEG_LS_MEDIA_TYPE,
            syntax: JPEG_LS_LOSSLESS,
            coding: Coding::JpegLs,
        });
    }
    // The pixel data of these two transfer syntaxes is identical.
    let syntax = [EXPLICIT_LITTLE, IMPLICIT_LITTLE]
        .into_iter()
        .find(|syntax| media.accepts_syntax(syntax))?;
    let is_possible = media.accepts(OCTET_STREAM) && transfer_syntax::is_decodable(stored_syntax);
    is_possible.then_some(Representation {
        media_type: OCTET_STREAM,
        syntax,
        coding: if is_native && is_located {
            Coding::Stored
        } else {
            Coding::Decoded
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const JPEG: &str = "1.2.840.10008.1.2.4.50";

    #[test]
    fn frames_are_sent_only_in_a_requested_transfer_syntax() {
        let lossless = "1.2.840.10008.1.2.4.70";
        let uncompressed = Some((OCTET_STREAM, EXPLICIT_LITTLE));
        let jpeg_ls = Some(("image/jls", JPEG_LS_LOSSLESS));
        for (stored, media_type, syntax, expected) in [
            (JPEG, "*/*", "", Some(("image/jpeg", JPEG))),
            (JPEG, "image/jpeg", JPEG, Some(("image/jpeg", JPEG))),
            (JPEG, "image/jpeg", lossless, None),
            (JPEG, "image/jp2", "", None),
            (JPEG, OCTET_STREAM, "*", Some((OCTET_STREAM, JPEG))),
            (JPEG, OCTET_STREAM, "", uncompressed),
            (JPEG, OCTET_STREAM, lossless, None),
            (JPEG, "*/*", EXPLICIT_LITTLE, uncompressed),
            (IMPLICIT_LITTLE, OCTET_STREAM, "*", uncompressed),
            (EXPLICIT_LITTLE, OCTET_STREAM, JPEG, None),
            (EXPLICIT_LITTLE, "*/*", "", uncompressed),
            (EXPLICIT_LITTLE, "image/jls", "", jpeg_ls),
            (JPEG, "*/*", JPEG_LS_LOSSLESS, jpeg_ls),
        ] {
            let mut media = MediaRange::of(media_type);
            media.transfer_syntax = (!syntax.is_empty()).then(|| syntax.to_owned());
            let selected = representation(&media, stored, true);
            let actual = selected.map(|selected| (selected.media_type, selected.syntax));
            assert_eq!(actual, expected, "{stored} as {media_type} {syntax}");
        }
    }
}
