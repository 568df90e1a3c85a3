//! Answers of several parts, written as they come (`SPEC: RFC 2387`).

use std::io;

use axum::{
    body::Body,
    http::{StatusCode, header},
    response::{IntoResponse, Response},
};
use bytes::Bytes;
use futures::{Stream, StreamExt, stream};

/// One part.
pub struct Part {
    /// Media type, with its parameters.
    pub kind: String,
    /// Where it can be had alone.
    pub location: String,
    /// Its content.
    pub content: stream::BoxStream<'static, io::Result<Bytes>>,
}

/// Between the parts: no image has it by chance.
const BOUNDARY: &str = "pacsvault-7f1d2c94e0b843aa9c6d5e8f";

/// All parts, of which the first decides about the type of the whole.
pub fn response(kind: &str, parts: impl Stream<Item = io::Result<Part>> + Send + 'static) -> Response {
    let written = parts.flat_map(|part| match part {
        Err(error) => stream::iter([Err(error)]).boxed(),
        Ok(Part { kind, location, content }) => {
            let head = format!(
                "--{BOUNDARY}\r\nContent-Type: {kind}\r\nContent-Location: {location}\r\nMIME-Version: 1.0\r\n\r\n"
            );
            let begin = stream::iter([Ok(Bytes::from(head))]);
            let end = stream::iter([Ok(Bytes::from_static(b"\r\n"))]);
            begin.chain(content).chain(end).boxed()
        }
    });
    let end = stream::iter([Ok(Bytes::from(format!("--{BOUNDARY}--\r\n")))]);
    let kind = format!("multipart/related; type=\"{kind}\"; boundary={BOUNDARY}");
    (StatusCode::OK, [(header::CONTENT_TYPE, kind)], Body::from_stream(written.chain(end))).into_response()
}
