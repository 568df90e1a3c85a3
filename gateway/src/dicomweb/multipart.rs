//! Streams `multipart/related` responses (`SPEC: RFC 2387`).

use std::io;

use axum::{
    body::Body,
    http::{StatusCode, header},
    response::{IntoResponse, Response},
};
use bytes::Bytes;
use futures::{Stream, StreamExt, stream};

/// One part of a multipart response.
pub struct Part {
    /// The media type, including its parameters.
    pub content_type: String,
    /// The URL from which this part can be retrieved separately.
    pub location: String,
    pub content: stream::BoxStream<'static, io::Result<Bytes>>,
}

/// The part delimiter. It is long enough that it will not occur in an instance by chance.
const BOUNDARY: &str = "pacsvault-7f1d2c94e0b843aa9c6d5e8f";

/// Returns a response that streams `parts`. `part_type` becomes the `type` parameter of its
/// `Content-Type`.
pub fn response(
    part_type: &str,
    parts: impl Stream<Item = io::Result<Part>> + Send + 'static,
) -> Response {
    let encoded = parts.flat_map(|part| match part {
        Err(error) => stream::iter([Err(error)]).boxed(),
        Ok(Part {
            content_type,
            location,
            content,
        }) => {
            let head = format!(
                "--{BOUNDARY}\r\nContent-Type: {content_type}\r\nContent-Location: \
                 {location}\r\nMIME-Version: 1.0\r\n\r\n"
            );
            let begin = stream::iter([Ok(Bytes::from(head))]);
            let end = stream::iter([Ok(Bytes::from_static(b"\r\n"))]);
            begin.chain(content).chain(end).boxed()
        }
    });
    let end = stream::iter([Ok(Bytes::from(format!("--{BOUNDARY}--\r\n")))]);
    let content_type = format!("multipart/related; type=\"{part_type}\"; boundary={BOUNDARY}");
    (
        StatusCode::OK,
        [(header::CONTENT_TYPE, content_type)],
        Body::from_stream(encoded.chain(end)),
    )
        .into_response()
}
