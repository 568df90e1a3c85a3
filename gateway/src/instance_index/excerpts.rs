//! Reads the excerpts of a write within the memory budget of the current peer.
//!
//! Nothing in this module fails. After any problem the result has no excerpts, and the caller reads
//! the instances, which reports the problem if it affects them too.

use std::{collections::BTreeMap, sync::Arc};

use pacsvault_client::Client;
use pacsvault_coordinator::pack::{ExcerptGroup, ExcerptReader, Piece};
use pacsvault_model::catalog::CommittedVersion;
use pacsvault_net::budget::{self, Reservation};

/// The most memory that decoding a group needs for each of its uncompressed bytes. In the worst
/// case, the group consists of excerpts that each have one empty piece.
const MEMORY_PER_GROUP_BYTE: u64 = 16;
/// The memory of the excerpt of one member, without its pieces.
const MEMBER_MEMORY_BYTES: usize = 64;

/// The excerpt section of one write, if it is available.
#[derive(Default)]
pub struct WriteExcerpts(Option<(ExcerptReader, Reservation)>);

/// The excerpts of some members of one write.
#[derive(Default)]
pub struct Excerpts {
    by_extent_offset: BTreeMap<u64, Arc<[Piece]>>,
    _memory: Option<Reservation>,
}

/// Authorizes and audits a read of the study of `version`, whose record may come from a listing.
/// Returns whether the excerpts of its instances may be opened.
pub async fn audit_read(client: &Client, version: &CommittedVersion) -> bool {
    let result = client.lookup(&version.key(), Some(version.version)).await;
    result.inspect_err(log_fallback).is_ok()
}

impl WriteExcerpts {
    /// Opens the write that contains `version`. Call [`audit_read`] first.
    pub async fn open(client: &Client, version: &CommittedVersion) -> Self {
        let open = async {
            let mut memory = Reservation::empty();
            memory.try_grow_to(ExcerptReader::memory_bytes(version))?;
            let reader = Box::pin(ExcerptReader::open(client.coordinator(), version)).await?;
            anyhow::Ok(reader.map(|reader| (reader, memory)))
        };
        Self(open.await.inspect_err(log_fallback).unwrap_or_default())
    }

    /// Divides the `positions` of members of this write by the group that has their excerpts.
    pub fn split_into_groups(
        &self,
        instances: &[CommittedVersion],
        positions: &[usize],
    ) -> Vec<Vec<usize>> {
        let mut groups = BTreeMap::<_, Vec<usize>>::new();
        for position in positions {
            let group = self.group_of(&instances[*position]);
            let start = group.map(|(_, group)| group.stored.start);
            groups.entry(start).or_default().push(*position);
        }
        groups.into_values().collect()
    }

    fn group_of(&self, member: &CommittedVersion) -> Option<(&ExcerptReader, &ExcerptGroup)> {
        let (reader, _) = self.0.as_ref()?;
        Some((reader, reader.group_of(member)?))
    }

    /// Returns the excerpts of `member` and of the other members in its group.
    pub async fn read_group_of(&self, member: &CommittedVersion) -> Excerpts {
        let Some((reader, group)) = self.group_of(member) else {
            return Excerpts::default();
        };
        let result = Box::pin(read_group(reader, group.clone())).await;
        result.inspect_err(log_fallback).unwrap_or_default()
    }
}

impl Excerpts {
    /// Returns the pieces of a member of the write, in order.
    pub fn of(&self, member: &CommittedVersion) -> Arc<[Piece]> {
        self.by_extent_offset
            .get(&member.commit.encryption.extent.offset)
            .cloned()
            .unwrap_or_default()
    }
}

async fn read_group(reader: &ExcerptReader, group: ExcerptGroup) -> anyhow::Result<Excerpts> {
    let stored_bytes = group.stored.end - group.stored.start;
    let content_bytes = group.content_bytes() as u64;
    let mut memory = Reservation::empty();
    memory.try_grow_to(2 * stored_bytes + MEMORY_PER_GROUP_BYTE * content_bytes)?;
    let stored = reader.read(&group).await?;
    let decode = move || -> anyhow::Result<Excerpts> {
        let mut by_extent_offset: BTreeMap<u64, Arc<[Piece]>> = BTreeMap::new();
        let mut used_bytes = content_bytes;
        for excerpt in group.decode(&stored)? {
            used_bytes += (MEMBER_MEMORY_BYTES + size_of_val(&excerpt.pieces[..])) as u64;
            by_extent_offset.insert(excerpt.extent_offset, excerpt.pieces.into());
        }
        drop(stored);
        memory.shrink_to(used_bytes);
        Ok(Excerpts {
            by_extent_offset,
            _memory: Some(memory),
        })
    };
    budget::run_parser(decode).await
}

fn log_fallback(error: &impl std::fmt::Display) {
    tracing::info!(%error, "cannot read the excerpts of a write; reading its instances instead");
}
