//! Streams `multipart/related` responses (`SPEC: RFC 2387`).
//!
//! # Invariants
//!
//! - Each response has a new random boundary. A writer who knew the boundary could embed it in an
//!   instance, and so add forged parts to the responses that other users receive.
//! - A part header never contains a line break.

use std::io;

use axum::{
    body::Body,
    http::{StatusCode, header},
    response::{IntoResponse, Response},
};
use bytes::Bytes;
use futures::{Stream, StreamExt, stream};
use pacsvault_security::http_auth::generate_token;

/// One part of a multipart response.
pub struct Part {
    /// The media type, including its parameters.
    pub content_type: String,
    /// The URL from which this part can be retrieved separately.
    pub location: String,
    pub content: stream::BoxStream<'static, io::Result<Bytes>>,
}

impl Part {
    /// Returns the delimiter, the headers and the content of this part.
    fn encode(self, boundary: &str) -> stream::BoxStream<'static, io::Result<Bytes>> {
        let Self {
            content_type,
            location,
            content,
        } = self;
        if content_type.contains(char::is_control) || location.contains(char::is_control) {
            let message = "cannot send a part whose headers contain a control character";
            return stream::iter([Err(io::Error::other(message))]).boxed();
        }
        let head = format!(
            "--{boundary}\r\nContent-Type: {content_type}\r\nContent-Location: \
             {location}\r\nMIME-Version: 1.0\r\n\r\n"
        );
        let begin = stream::iter([Ok(Bytes::from(head))]);
        let end = stream::iter([Ok(Bytes::from_static(b"\r\n"))]);
        begin.chain(content).chain(end).boxed()
    }
}

/// Returns a response that streams `parts`. `part_type` becomes the `type` parameter of its
/// `Content-Type`.
pub fn response(
    part_type: &str,
    parts: impl Stream<Item = io::Result<Part>> + Send + 'static,
) -> Response {
    let boundary = format!("pacsvault-{}", generate_token());
    let end = stream::iter([Ok(Bytes::from(format!("--{boundary}--\r\n")))]);
    let content_type = format!("multipart/related; type=\"{part_type}\"; boundary={boundary}");
    let encoded = parts.flat_map(move |part| match part {
        Ok(part) => part.encode(&boundary),
        Err(error) => stream::iter([Err(error)]).boxed(),
    });
    (
        StatusCode::OK,
        [(header::CONTENT_TYPE, content_type)],
        Body::from_stream(encoded.chain(end)),
    )
        .into_response()
}

#[cfg(test)]
mod tests {
    use axum::body::to_bytes;
    use pacsvault_net::multipart_reader::parse_boundary;

    use super::*;

    fn response_with_part(content_type: &str, content: Bytes) -> Response {
        let part = Part {
            content_type: content_type.to_owned(),
            location: "/instance".to_owned(),
            content: stream::iter([Ok(content)]).boxed(),
        };
        response("application/dicom", stream::iter([Ok(part)]))
    }

    /// A writer stores an instance that contains the delimiters of an earlier response.
    #[tokio::test]
    async fn stored_content_cannot_add_a_part() {
        let earlier = response_with_part("application/dicom", Bytes::from("forged"));
        let stored = to_bytes(earlier.into_body(), usize::MAX)
            .await
            .expect("a body");
        let response = response_with_part("application/dicom", stored.clone());
        let content_type = response.headers()[header::CONTENT_TYPE].to_str();
        let boundary = parse_boundary(content_type.expect("text"));
        let body = response.into_body().into_data_stream();
        let mut parts = multer::Multipart::new(body, boundary.expect("a boundary"));
        let first = parts
            .next_field()
            .await
            .expect("a valid body")
            .expect("a part");
        assert_eq!(first.bytes().await.expect("the content"), stored);
        assert!(parts.next_field().await.expect("a valid body").is_none());
    }

    #[tokio::test]
    async fn line_break_in_a_part_header_fails_the_response() {
        let response = response_with_part("application/dicom\r\n\r\nforged", Bytes::new());
        assert!(to_bytes(response.into_body(), usize::MAX).await.is_err());
    }
}
