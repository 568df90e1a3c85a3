//! Reads the excerpts of members, which describe instances without their pixel data.

use std::{collections::BTreeMap, sync::Arc};

use pacsvault_model::{catalog::CommittedVersion, ids::WriteId};
use pacsvault_pack::{Piece, Trailer};
use pacsvault_ports::{env::blocking, peer::RequestError};

use crate::{
    cluster::shutdown_error, coordinator::Coordinator, fetch::FetchError,
    member_reader::corrupt_pack_error, stripe_layout::plaintext_bytes, stripe_reader::StripeSource,
};

/// One call stops decoding further groups once it has decoded this many bytes.
const DECODED_BYTES_MAX: usize = 64 << 20;

/// Returns the excerpt of each version, in the same order.
///
/// An entry is `None` if the version is not a member or has no excerpt, if its record is stale, or
/// if the result has reached its size limit. The caller then reads the content instead.
///
/// # Errors
///
/// Fails if a pack cannot be read or decrypted.
pub async fn read_excerpts(
    coordinator: &Coordinator,
    versions: &[CommittedVersion],
) -> Result<Vec<Option<Vec<Piece>>>, RequestError> {
    let mut packs: BTreeMap<WriteId, (&CommittedVersion, Vec<u64>)> = BTreeMap::new();
    for version in versions {
        if let Some(extent) = version.commit.encryption.extent {
            // The details authenticate the extent.
            coordinator.committer.details(version)?;
            let (_, offsets) = packs
                .entry(version.commit.write_id)
                .or_insert((version, Vec::new()));
            offsets.push(extent.offset);
        }
    }
    let mut decoded = DecodedExcerpts::default();
    for (member, offsets) in packs.into_values() {
        let commit = &member.commit;
        let key = coordinator
            .keyring()?
            .unwrap_content_key(&commit.key, &commit.encryption)?;
        let source = StripeSource::new(
            coordinator.committer.cluster.clone(),
            Arc::new(member.clone()),
            Some(key),
        );
        if let Err(failure) = decoded.read_pack(&source, &offsets).await
            && !failure.record_may_be_stale
        {
            return Err(failure.for_current_record());
        }
    }
    let excerpt_of = |version: &CommittedVersion| {
        let extent = version.commit.encryption.extent?;
        decoded
            .by_member
            .get(&(version.commit.write_id, extent.offset))
            .cloned()
    };
    Ok(versions.iter().map(excerpt_of).collect())
}

#[derive(Default)]
struct DecodedExcerpts {
    by_member: BTreeMap<(WriteId, u64), Vec<Piece>>,
    size_bytes: usize,
}

impl DecodedExcerpts {
    /// Decodes the groups that contain the members at `extent_offsets`.
    async fn read_pack(
        &mut self,
        source: &StripeSource,
        extent_offsets: &[u64],
    ) -> Result<(), FetchError> {
        let write_id = source.committed.commit.write_id;
        let pack_bytes = plaintext_bytes(&source.committed.commit);
        let tail = source.read(Trailer::tail_range(pack_bytes)).bytes().await?;
        let trailer = Trailer::parse(&tail, pack_bytes)
            .map_err(|error| corrupt_pack_error(write_id, error))?;
        let groups: BTreeMap<_, _> = extent_offsets
            .iter()
            .filter_map(|offset| trailer.group_of(*offset))
            .map(|group| (group.stored.start, group.clone()))
            .collect();
        for group in groups.into_values() {
            if self.size_bytes >= DECODED_BYTES_MAX {
                break;
            }
            let stored = source.read(group.stored.clone()).bytes().await?;
            let excerpts = blocking(source.cluster.env.as_ref(), move || group.decode(&stored))
                .await
                .ok_or_else(shutdown_error)?
                .map_err(|error| corrupt_pack_error(write_id, error))?;
            for excerpt in excerpts {
                self.size_bytes += size_of_val(&excerpt);
                for piece in &excerpt.pieces {
                    self.size_bytes += size_of_val(piece) + piece.bytes.len();
                }
                self.by_member
                    .insert((write_id, excerpt.extent_offset), excerpt.pieces);
            }
        }
        Ok(())
    }
}
