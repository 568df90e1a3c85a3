//! WADO-RS: retrieves rendered resources and thumbnails (`SPEC: PS3.18 §10.4.1.1.3`). An image is
//! rendered as JPEG or PNG. A video or a document is sent in its own format.

use std::collections::HashMap;

use axum::{
    extract::{Path, RawQuery, State},
    http::{HeaderMap, header},
    response::{IntoResponse, Response},
};
use pacsvault_model::catalog::CommittedVersion;

use super::{
    document,
    frames::parse_frame_numbers,
    image::Image,
    media::{MediaRange, accepted_media},
    response::{HttpError, bad_request, conversion_failed, not_acceptable},
    retrieve::{PathParameters, representative_instance},
    state::WebState,
    url::{parameter, parse_query},
    video,
};
use crate::{
    convert::{self, RenderOptions, WindowFunction},
    frame_layout::FrameLayout,
};

const JPEG: &str = "image/jpeg";
const PNG: &str = "image/png";
/// The response header with the center and the width of the window that was applied.
const WINDOW_HEADER: &str = "pacsvault-window";
const DEFAULT_QUALITY: u8 = 90;
/// The default width and height of a thumbnail, in pixels.
const THUMBNAIL_SIZE: (u32, u32) = (200, 200);

/// Retrieves a rendered instance. For a study or a series, renders the middle instance.
pub async fn rendered_handler(
    State(state): State<WebState>,
    Path(path): PathParameters,
    RawQuery(query): RawQuery,
    headers: HeaderMap,
) -> Result<Response, HttpError> {
    let query = parse_query(query.as_deref());
    let options = parse_render_options(&query)?;
    let numbers = frame_numbers(&path)?;
    let version = representative_instance(&state, &path).await?;
    let image = Image::open(state, version).await?;
    let media_ranges = accepted_media(&headers, &query);
    if video::is_video(&image) {
        video::check_frame_numbers(&numbers)?;
        return video::response(&image, &media_ranges, &headers).await;
    }
    if let Some(document) = &image.entry.document
        && !path.contains_key("frames")
    {
        return document::response(&image, document, &media_ranges, &headers).await;
    }
    render(&image, &numbers, &media_ranges, options).await
}

/// Renders an image like [`rendered_handler`], but at thumbnail size by default.
pub async fn thumbnail_handler(
    State(state): State<WebState>,
    Path(path): PathParameters,
    RawQuery(query): RawQuery,
    headers: HeaderMap,
) -> Result<Response, HttpError> {
    let query = parse_query(query.as_deref());
    let mut options = parse_render_options(&query)?;
    options.max_size.get_or_insert(THUMBNAIL_SIZE);
    let numbers = frame_numbers(&path)?;
    let version = representative_instance(&state, &path).await?;
    let image = Image::open(state, version).await?;
    render(&image, &numbers, &accepted_media(&headers, &query), options).await
}

/// Renders the first frame of `version` at thumbnail size.
pub async fn thumbnail(state: WebState, version: CommittedVersion) -> Result<Response, HttpError> {
    let mut options = parse_render_options(&[])?;
    options.max_size = Some(THUMBNAIL_SIZE);
    let image = Image::open(state, version).await?;
    render(
        &image,
        &[1],
        &accepted_media(&HeaderMap::new(), &[]),
        options,
    )
    .await
}

/// Parses the `window`, `viewport` and `quality` query parameters (`SPEC: PS3.18 §8.3.5.1`).
pub fn parse_render_options(query: &[(String, String)]) -> Result<RenderOptions, HttpError> {
    let quality = parameter(query, "quality").map(parse_quality).transpose()?;
    let window = parameter(query, "window");
    Ok(RenderOptions {
        window: window.map(parse_window).transpose()?,
        window_function: match window
            .and_then(|text| text.split(',').nth(2))
            .map(str::trim)
        {
            Some("linear-exact") => WindowFunction::LinearExact,
            Some("sigmoid") => WindowFunction::Sigmoid,
            _ => WindowFunction::Linear,
        },
        max_size: parameter(query, "viewport")
            .map(parse_viewport)
            .transpose()?,
        quality: quality.unwrap_or(DEFAULT_QUALITY),
        png: false,
    })
}

fn parse_quality(text: &str) -> Result<u8, HttpError> {
    let quality = text
        .parse()
        .ok()
        .filter(|quality| (1..=100).contains(quality));
    quality.ok_or_else(|| bad_request("invalid quality: expected an integer from 1 to 100"))
}

fn parse_window(text: &str) -> Result<(f64, f64), HttpError> {
    let number = |text: &str| text.parse::<f64>().ok().filter(|number| number.is_finite());
    let window = match text.splitn(3, ',').map(str::trim).collect::<Vec<_>>()[..] {
        [center, width] | [center, width, "linear" | "linear-exact" | "sigmoid"] => {
            number(center).zip(number(width).filter(|width| *width > 0.0))
        }
        _ => None,
    };
    window.ok_or_else(|| {
        bad_request(
            "invalid window: expected a center, a width above 0, and optionally the function \
             linear, linear-exact or sigmoid",
        )
    })
}

fn parse_viewport(text: &str) -> Result<(u32, u32), HttpError> {
    let number = |text: &str| text.trim().parse::<u32>().ok().filter(|number| *number > 0);
    // The values of the source region may be present but empty.
    let sizes = text.trim_end_matches(',').split_once(',');
    let viewport = sizes.and_then(|(width, height)| number(width).zip(number(height)));
    viewport.ok_or_else(|| {
        bad_request(
            "invalid viewport: expected a width and a height of 1 or greater; a source region is \
             not supported",
        )
    })
}

/// Returns the frame list of a URL, which is the first frame by default.
fn frame_numbers(path: &HashMap<String, String>) -> Result<Vec<u32>, HttpError> {
    parse_frame_numbers(path.get("frames").map_or("1", String::as_str))
}

/// Renders the first of the frames with the one-based `numbers`.
async fn render(
    image: &Image,
    numbers: &[u32],
    media_ranges: &[MediaRange],
    mut options: RenderOptions,
) -> Result<Response, HttpError> {
    let select = |media: &MediaRange| [JPEG, PNG].into_iter().find(|name| media.accepts(name));
    let media_type = media_ranges.iter().find_map(select).ok_or_else(|| {
        not_acceptable("rendered images are available only as image/jpeg or image/png")
    })?;
    if image.entry.frames == FrameLayout::NoPixelData || video::is_video(image) {
        return Err(not_acceptable(
            "cannot render the instance: it is not a still image",
        ));
    }
    image.check_frame_numbers(numbers)?;
    options.png = media_type == PNG;
    let (file, frame) = image.decoder_input(numbers[0] - 1).await?;
    let rendered = convert::render_frame(file, frame, options).await;
    let (bytes, window) = rendered.map_err(conversion_failed)?;
    let window = window.map(|(center, width)| [(WINDOW_HEADER, format!("{center:e},{width:e}"))]);
    Ok(([(header::CONTENT_TYPE, media_type)], window, bytes).into_response())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_rendering_parameters_are_rejected() {
        let parse = |query| parse_render_options(&parse_query(Some(query)));
        assert!(parse("window=-600.5,1500,linear&viewport=512,256,,&quality=100").is_ok());
        for query in [
            "window=40",
            "window=a,b",
            "window=40,0",
            "window=NaN,400",
            "window=40,400,cubic",
            "viewport=512",
            "viewport=0,512",
            "viewport=-1,512",
            "viewport=512,512,0,0,64,64",
            "quality=0",
            "quality=101",
            "quality=high",
        ] {
            assert!(parse(query).is_err(), "{query}");
        }
    }
}
