//! The entry points through which `tests/fuzz` reaches the private request conversions of the
//! `Archive` service.

use pacsvault_model::wire::v1;

/// Returns whether `message` is a valid header of an upload.
pub fn put_header(message: v1::PutHeader) -> bool {
    super::parse_put_header(message).is_ok()
}

/// Returns whether `message` is a valid request for a download.
pub fn get_request(message: v1::GetRequest) -> bool {
    super::parse_get_query(message).is_ok()
}
