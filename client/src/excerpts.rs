//! Reads the excerpts of packed instances: copies of their DICOM headers and of the item headers of
//! their compressed frames. See [`pacsvault_dicom::excerpt`].

pub use pacsvault_coordinator::pack::{ExcerptGroup, ExcerptReader, Piece};
use pacsvault_model::{catalog::CommittedVersion, pack::is_loose};
use pacsvault_ports::peer::RequestError;

use crate::Client;

/// Opens the excerpts of the pack that contains `version`. Returns `None` if the version is
/// loose or has no excerpts. Requires [`Mode::Direct`](crate::Mode::Direct).
///
/// The excerpts also describe the other members of the pack, which can be deleted, be rejected or
/// belong to another patient. Use only the excerpts of versions that a node has returned for the
/// current user.
///
/// # Errors
/// Fails like `Archive::get`.
pub async fn open(
    client: &Client,
    version: &CommittedVersion,
) -> Result<Option<ExcerptReader>, RequestError> {
    if is_loose(&version.commit) {
        return Ok(None);
    }
    // The record may come from a listing. The lookup adds the read to the audit log.
    client.lookup(&version.key(), Some(version.version)).await?;
    ExcerptReader::open(client.coordinator(), version).await
}
