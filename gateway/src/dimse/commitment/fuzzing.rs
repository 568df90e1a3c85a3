//! The entry point through which `tests/fuzz` reaches the private parsers of commitment requests.

use bytes::Bytes;
use pacsvault_dicom::{Encoding, parser::strict};

use super::request::CommitmentRequest;

/// Parses `input` as a stored request and as the data set of an N-ACTION request. Returns whether
/// either was accepted.
///
/// # Panics
/// Panics if a request that a peer can send would be read back differently after it is stored.
pub fn request(input: &[u8]) -> bool {
    let received = strict::parse(&Bytes::copy_from_slice(input), Encoding::IMPLICIT_LITTLE)
        .ok()
        .and_then(|data_set| CommitmentRequest::from_data_set(&data_set, "PACSVAULT").ok());
    let Some(received) = received else {
        return CommitmentRequest::decode(input).is_ok();
    };
    let stored = received.encode();
    assert_eq!(CommitmentRequest::decode(stored.as_bytes()), Ok(received));
    true
}
