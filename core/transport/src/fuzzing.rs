//! The entry points through which `tests/fuzz` reaches the private parsers of gRPC metadata. Each
//! returns whether the input was accepted.

use bytes::Bytes;
use http::HeaderMap;
use pacsvault_ports::{peer::ErrorCode, trace_context::RequestId};
use tonic::{Code, Status};

use crate::{
    actor,
    call::{GRPC_TIMEOUT, HANDLER_TIMEOUT, REQUEST_ID},
    dispatch::{parse_forward_to, parse_timeout},
    status::{error_from_status, read_status},
};

/// Parses the headers that a node reads from a request.
pub fn request_headers(headers: &HeaderMap) -> bool {
    let request_id = headers.get(REQUEST_ID).and_then(|id| id.to_str().ok());
    let results = [
        request_id.is_none_or(|id| RequestId::parse(id).is_some()),
        actor::read_headers(headers).is_ok(),
        parse_timeout(headers, GRPC_TIMEOUT).is_ok(),
        parse_timeout(headers, HANDLER_TIMEOUT).is_ok(),
        parse_forward_to(headers).is_ok(),
    ];
    !results.contains(&false)
}

/// Parses the status in the headers or trailers of a response.
pub fn response_status(headers: HeaderMap) -> bool {
    read_status(headers).is_some_and(|status| has_known_error_code(&status))
}

/// Parses the details of a status after they have been decoded from Base64.
pub fn status_details(details: &[u8]) -> bool {
    let details = Bytes::copy_from_slice(details);
    has_known_error_code(&Status::with_details(Code::Unknown, "", details))
}

fn has_known_error_code(status: &Status) -> bool {
    error_from_status(status, true).code != ErrorCode::Unrecognized
}
