//! Reads the excerpts of members, which describe instances without their pixel data.

use std::sync::Arc;

use bytes::Bytes;
use pacsvault_model::catalog::CommittedVersion;
use pacsvault_ports::peer::RequestError;

use crate::{
    coordinator::Coordinator,
    decrypt::{Decryptor, Encrypted},
    fetch::FetchError,
    member_reader::corrupt_pack_error,
    memory::to_usize,
    pack_format::{ExcerptGroup, Trailer},
    stripe_reader::StripeSource,
};

/// Reads the excerpts of one write a group at a time, so that the caller can limit its memory.
///
/// The record is never refreshed. If the pack has been rewritten, reads fail, and the caller reads
/// the content of the members instead.
///
/// The excerpts also describe the other members of a pack, which can be deleted, be rejected or belong
/// to another patient. Use only the excerpts of versions that a node has returned for the current user.
pub struct ExcerptReader {
    source: StripeSource,
    pub(super) trailer: Trailer,
    /// The end of the section, which is all of it for a single instance, and its offset.
    tail: Bytes,
    tail_start: u64,
}

impl ExcerptReader {
    /// Returns the approximate memory of a reader of the write that contains `member`.
    pub fn memory_bytes(member: &CommittedVersion) -> u64 {
        const READER_BYTES: u64 = 16 << 10;
        let section = member.commit.excerpt_section();
        let tail = Trailer::tail_range(section.map_or(0, |section| section.plaintext.end));
        READER_BYTES + tail.end - tail.start
    }

    /// Reads the trailer of the write that contains `member`. Returns `None` if it has no excerpts.
    ///
    /// # Errors
    ///
    /// Fails if the write cannot be read or decrypted.
    pub async fn open(
        coordinator: &Coordinator,
        member: &CommittedVersion,
    ) -> Result<Option<Self>, RequestError> {
        Self::open_with(coordinator, member, None).await
    }

    /// Like [`Self::open`], but reads nothing if the entire `stored` section is given.
    pub(super) async fn open_with(
        coordinator: &Coordinator,
        member: &CommittedVersion,
        stored: Option<Bytes>,
    ) -> Result<Option<Self>, RequestError> {
        let commit = &member.commit;
        let Some(section) = Encrypted::excerpts(&*coordinator.keyring()?, commit)? else {
            return Ok(None);
        };
        let section_bytes = section.plaintext_bytes();
        let source = StripeSource::new(
            coordinator.committer.cluster.clone(),
            Arc::new(member.clone()),
            Some(section.clone()),
        );
        let tail = match stored {
            Some(stored) => Decryptor::new(section).decrypt(stored)?.into(),
            None => {
                let tail = source.read(Trailer::tail_range(section_bytes)).bytes();
                tail.await.map_err(FetchError::for_current_record)?
            }
        };
        let trailer = Trailer::parse(&tail, section_bytes)
            .map_err(|error| corrupt_pack_error(commit.write_id, error))?;
        Ok(Some(Self {
            source,
            trailer,
            tail_start: section_bytes - tail.len() as u64,
            tail,
        }))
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
    /// Fails if the write cannot be read or decrypted.
    pub async fn read(&self, group: &ExcerptGroup) -> Result<Bytes, RequestError> {
        if let Some(start) = group.stored.start.checked_sub(self.tail_start) {
            let end = group.stored.end - self.tail_start;
            return Ok(self.tail.slice(to_usize(start)..to_usize(end)));
        }
        let stored = self.source.read(group.stored.clone()).bytes().await;
        stored.map_err(FetchError::for_current_record)
    }
}
