//! Reads the excerpts of members, which describe instances without their pixel data.

use std::sync::Arc;

use bytes::Bytes;
use pacsvault_model::catalog::CommittedVersion;
use pacsvault_ports::peer::RequestError;

use crate::{
    coordinator::Coordinator,
    fetch::FetchError,
    member_reader::corrupt_pack_error,
    pack_format::{ExcerptGroup, Trailer},
    stripe_reader::StripeSource,
};

/// Reads the excerpts of one pack a group at a time, so that the caller can limit its memory.
///
/// The record is never refreshed. If the pack has been rewritten, reads fail, and the caller reads
/// the content of the members instead.
pub struct ExcerptReader {
    source: StripeSource,
    trailer: Trailer,
}

impl ExcerptReader {
    /// Reads the trailer of the pack that contains `member`.
    ///
    /// # Errors
    ///
    /// Fails if the pack cannot be read or decrypted.
    pub async fn open(
        coordinator: &Coordinator,
        member: &CommittedVersion,
    ) -> Result<Self, RequestError> {
        let commit = &member.commit;
        let key = coordinator
            .keyring()?
            .unwrap_content_key(&commit.key, &commit.encryption)?;
        let source = StripeSource::new(
            coordinator.committer.cluster.clone(),
            Arc::new(member.clone()),
            Some(key),
        );
        let pack_bytes = commit.plaintext_bytes();
        let tail = source.read(Trailer::tail_range(pack_bytes)).bytes().await;
        let tail = tail.map_err(FetchError::for_current_record)?;
        let trailer = Trailer::parse(&tail, pack_bytes)
            .map_err(|error| corrupt_pack_error(commit.write_id, error))?;
        Ok(Self { source, trailer })
    }

    /// Returns the group that can contain the excerpt of `member`. Returns `None` for a version that
    /// is not in this pack, or whose details have not been decrypted: they authenticate the extent.
    pub fn group_of(&self, member: &CommittedVersion) -> Option<&ExcerptGroup> {
        let encryption = &member.commit.encryption;
        let pack_id = self.source.committed.commit.encryption.write_id;
        if member.details.is_none() || encryption.write_id != pack_id {
            return None;
        }
        self.trailer.group_of(encryption.extent.offset)
    }

    /// Returns the input for [`ExcerptGroup::decode`].
    ///
    /// # Errors
    ///
    /// Fails if the pack cannot be read or decrypted.
    pub async fn read(&self, group: &ExcerptGroup) -> Result<Bytes, RequestError> {
        let stored = self.source.read(group.stored.clone()).bytes().await;
        stored.map_err(FetchError::for_current_record)
    }
}
