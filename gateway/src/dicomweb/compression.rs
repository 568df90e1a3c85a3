//! Compresses DICOM JSON responses with gzip, if the client accepts it (`SPEC: RFC 9110 §8.4`).
//!
//! Pixel data is not compressed: it gains little, and range requests need the stored bytes. A
//! response that is aborted has no gzip trailer, so the client still detects that it is incomplete.

use std::io::{self, Write};

use axum::{
    body::Body,
    extract::Request,
    http::{HeaderMap, HeaderValue, header},
    middleware::Next,
    response::Response,
};
use bytes::Bytes;
use flate2::{Compression, write::GzEncoder};
use futures::{StreamExt, TryStreamExt, stream, stream::BoxStream};
use pacsvault_net::budget::Reservation;

use super::{content::split_chunks, media::DICOM_JSON};

/// The most input that is compressed before other tasks get their turn.
const STEP_BYTES: usize = 64 << 10;
/// The memory of the compressor's tables and of its output for one step.
const COMPRESSOR_BYTES: u64 = 512 << 10;

type Chunks = BoxStream<'static, io::Result<Bytes>>;

/// The middleware. A client that has no memory to spare receives an uncompressed response.
pub async fn apply(request: Request, next: Next) -> Response {
    let is_accepted = accepts_gzip(request.headers());
    let mut response = next.run(request).await;
    let headers = response.headers_mut();
    if headers
        .get(header::CONTENT_TYPE)
        .is_none_or(|media_type| media_type != DICOM_JSON)
    {
        return response;
    }
    headers.append(header::VARY, HeaderValue::from_static("accept-encoding"));
    let mut memory = Reservation::empty();
    if !is_accepted || !memory.try_grow_spare_to(COMPRESSOR_BYTES) {
        return response;
    }
    memory.keep_for_request();
    headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    headers.remove(header::CONTENT_LENGTH);
    response.map(|body| {
        let chunks = body.into_data_stream().map_err(io::Error::other);
        Body::from_stream(compress(chunks.boxed()))
    })
}

fn accepts_gzip(headers: &HeaderMap) -> bool {
    let is_gzip = |coding: &str| {
        let (name, parameter) = coding.split_once(';').unwrap_or((coding, ""));
        let quality = parameter.trim().strip_prefix("q=");
        name.trim().eq_ignore_ascii_case("gzip")
            && quality.is_none_or(|text| text.parse().is_ok_and(|quality: f32| quality > 0.0))
    };
    let values = headers.get_all(header::ACCEPT_ENCODING).iter();
    let mut texts = values.filter_map(|value| value.to_str().ok());
    texts.any(|text| text.split(',').any(is_gzip))
}

fn compress(chunks: Chunks) -> Chunks {
    let next = |state: Option<(Chunks, GzEncoder<Vec<u8>>)>| async move {
        let Some((mut chunks, mut encoder)) = state else {
            return Ok(None);
        };
        while encoder.get_ref().is_empty() {
            let Some(chunk) = chunks.try_next().await? else {
                return Ok(Some((Bytes::from(encoder.finish()?), None)));
            };
            encoder.write_all(&chunk)?;
            if chunk.len() == STEP_BYTES {
                tokio::task::yield_now().await;
            }
        }
        let output = Bytes::from(std::mem::take(encoder.get_mut()));
        Ok(Some((output, Some((chunks, encoder)))))
    };
    let encoder = GzEncoder::new(Vec::new(), Compression::fast());
    stream::try_unfold(Some((split_chunks(chunks, STEP_BYTES), encoder)), next).boxed()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gzip_is_used_only_if_the_client_accepts_it() {
        for (text, expected) in [
            ("gzip, deflate, br", true),
            ("br;q=1.0, GZIP;q=0.5", true),
            ("gzip;q=0", false),
            ("identity", false),
        ] {
            let value = HeaderValue::from_static(text);
            let headers = HeaderMap::from_iter([(header::ACCEPT_ENCODING, value)]);
            assert_eq!(accepts_gzip(&headers), expected, "{text}");
        }
    }
}
