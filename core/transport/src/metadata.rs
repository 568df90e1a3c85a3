//! Bounds the size of the headers that this crate sends.
//!
//! Oversized headers can make the receiver close the whole connection, which the requests of many
//! clients share. Headers can contain text that those clients supply, so the sender must limit them.

use http::Request;
use pacsvault_ports::peer::{Class, ErrorCode, RequestError};

use crate::limits;

/// The size that HTTP/2 adds for each header (RFC 9113 §6.5.2).
const HEADER_OVERHEAD_BYTES: usize = 32;

/// Returns the size of the path and the headers of `request`.
pub fn size_bytes<B>(request: &Request<B>) -> usize {
    let header_bytes: usize = request
        .headers()
        .iter()
        .map(|(name, value)| name.as_str().len() + value.len() + HEADER_OVERHEAD_BYTES)
        .sum();
    request.uri().path().len() + header_bytes
}

/// Rejects a request whose metadata exceeds [`limits::METADATA_BYTES_MAX`].
pub fn check_size<B>(request: &Request<B>) -> Result<(), RequestError> {
    let size_bytes = size_bytes(request);
    if size_bytes <= limits::METADATA_BYTES_MAX {
        return Ok(());
    }
    let text = format!(
        "cannot send the request: its metadata has {size_bytes} bytes, which exceeds the limit of \
         {} bytes; use a shorter token, purpose or recipient",
        limits::METADATA_BYTES_MAX
    );
    Err(RequestError::new(
        Class::Reject,
        ErrorCode::RequestTooLarge,
        text,
    ))
}

/// Returns at most the first [`limits::ERROR_TEXT_BYTES_MAX`] bytes of `text`.
pub fn truncate_error_text(text: &str) -> &str {
    (0..=text.len().min(limits::ERROR_TEXT_BYTES_MAX))
        .rev()
        .find_map(|end| text.get(..end))
        .unwrap_or_default()
}
