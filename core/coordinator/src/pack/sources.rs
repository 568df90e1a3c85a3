//! Reads what a pack takes from existing versions: their excerpts and, unless the volumes can join
//! them, their encrypted sections.
//!
//! A record is never looked up again, because a lookup is audited as a read and counts as use of the
//! study. Errors name a write ID and no object key.

use std::{collections::BTreeMap, ops::Range, sync::Arc};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use pacsvault_dicom::excerpt::ExcerptSelector;
use pacsvault_model::{
    catalog::{CommittedVersion, Section, StripeRecord},
    ids::WriteId,
};
use pacsvault_ports::peer::RequestError;

use super::excerpts::ExcerptReader;
use crate::{
    cluster::Cluster,
    compressor::selected_pieces,
    coordinator::Coordinator,
    memory::to_usize,
    pack_format::{ExcerptGroup, Piece},
    stripe_reader::StripeSource,
    throttle::Throttle,
};

/// The number of concurrent reads, which hides the latency between sites.
const CONCURRENT_READS_MAX: usize = 16;
/// The most members of one pack whose excerpts are read together.
const BATCH_MEMBERS_MAX: usize = 64;
/// The largest stored excerpt that the volumes return when they join its instance.
const RETURNED_EXCERPT_BYTES_MAX: u64 = 8 << 10;

/// The encrypted excerpt sections of loose writes. They are not authenticated yet.
pub type StoredExcerpts = BTreeMap<WriteId, Bytes>;

/// A section of an existing version, and its position in a stripe of the new pack.
pub struct SourceSection {
    pub version: Arc<CommittedVersion>,
    pub section: Section,
    pub offset: u64,
}

impl SourceSection {
    pub fn stripe(&self) -> &StripeRecord {
        &self.version.commit.stripes[self.section.stripe.0 as usize]
    }

    /// Returns the range of the excerpt that follows the section in its stripe, unless it is large.
    pub fn small_excerpt(&self) -> Option<Range<u64>> {
        let excerpt = self.version.commit.excerpt_section()?;
        let is_small = excerpt.stored_bytes() <= RETURNED_EXCERPT_BYTES_MAX;
        (is_small && excerpt.stripe == self.section.stripe).then_some(excerpt.stored)
    }
}

/// Copies the stored bytes of `sections` to their positions in `stripe`. Each shard that is read is
/// verified against its digest.
pub async fn copy_sections(
    cluster: &Arc<Cluster>,
    sections: &[SourceSection],
    stripe: &mut [u8],
) -> Result<(), RequestError> {
    let mut by_stripe = BTreeMap::<_, Vec<&SourceSection>>::new();
    for source in sections {
        let key = (source.version.commit.write_id, source.section.stripe);
        by_stripe.entry(key).or_default().push(source);
    }
    let mut reads = Vec::new();
    for sources in by_stripe.into_values() {
        reads.push(async move {
            let SourceSection {
                version, section, ..
            } = sources[0];
            let (preceding, rest) = version.commit.stripes.split_at(section.stripe.0 as usize);
            let start: u64 = preceding.iter().map(|stripe| stripe.stripe_bytes).sum();
            let reader = StripeSource::new(cluster.clone(), version.clone(), None)
                .read(start..start + rest[0].stripe_bytes);
            let stored = reader.bytes().await;
            let stored = stored.map_err(|failure| source_error(version, failure.error))?;
            Ok::<_, RequestError>((sources, stored))
        });
    }
    let mut reads = stream::iter(reads).buffer_unordered(CONCURRENT_READS_MAX);
    while let Some((sources, stored)) = reads.try_next().await? {
        for source in sources {
            let range = &source.section.stored;
            let bytes = &stored[to_usize(range.start)..to_usize(range.end)];
            stripe[to_usize(source.offset)..][..bytes.len()].copy_from_slice(bytes);
        }
    }
    Ok(())
}

/// Calls `visit` with the position and the excerpt of each of `sources`, in order. The sources must
/// belong to one study or bucket. The excerpts that `stored` lacks are read.
pub async fn visit_excerpts(
    coordinator: &Coordinator,
    sources: &[CommittedVersion],
    stored: &StoredExcerpts,
    throttle: Throttle<'_>,
    mut visit: impl FnMut(usize, Vec<Piece>),
) -> Result<(), RequestError> {
    if !sources.iter().all(|source| source.commit.key.is_instance()) {
        return Ok(());
    }
    let mut reads = Vec::new();
    for same_write in sources.chunk_by(|left, right| left.commit.write_id == right.commit.write_id)
    {
        for batch in same_write.chunks(BATCH_MEMBERS_MAX) {
            reads.push(async move {
                match stored_excerpts(coordinator, batch, stored).await {
                    Some(excerpts) => Ok(excerpts),
                    None => select_excerpts(coordinator, batch, throttle).await,
                }
            });
        }
    }
    let mut reads = stream::iter(reads).buffered(CONCURRENT_READS_MAX);
    let mut position = 0;
    while let Some(excerpts) = reads.try_next().await? {
        for excerpt in excerpts {
            visit(position, excerpt);
            position += 1;
        }
    }
    Ok(())
}

/// Returns the excerpts of versions in one write, or `None` if it has none that can be read.
async fn stored_excerpts(
    coordinator: &Coordinator,
    sources: &[CommittedVersion],
    stored: &StoredExcerpts,
) -> Option<Vec<Vec<Piece>>> {
    let stored = stored.get(&sources[0].commit.write_id).cloned();
    let reader = ExcerptReader::open_with(coordinator, &sources[0], stored);
    let reader = reader.await.ok()??;
    let mut current: Option<&ExcerptGroup> = None;
    let mut decoded = BTreeMap::new();
    let mut excerpts = Vec::new();
    for source in sources {
        let offset = source.commit.encryption.extent.offset;
        if let Some(group) = reader.trailer.group_of(offset)
            && current.replace(group) != Some(group)
        {
            let members = group.decode(&reader.read(group).await.ok()?).ok()?;
            let by_offset = members
                .into_iter()
                .map(|member| (member.extent_offset, member.pieces));
            decoded = BTreeMap::from_iter(by_offset);
        }
        excerpts.push(decoded.remove(&offset).unwrap_or_default());
    }
    Some(excerpts)
}

/// Selects the excerpts from the content of `sources`.
async fn select_excerpts(
    coordinator: &Coordinator,
    sources: &[CommittedVersion],
    throttle: Throttle<'_>,
) -> Result<Vec<Vec<Piece>>, RequestError> {
    let mut excerpts = Vec::new();
    for source in sources {
        let mut selector = ExcerptSelector::new();
        read_content(coordinator, source, throttle, |piece| selector.push(piece)).await?;
        excerpts.push(selected_pieces(selector));
    }
    Ok(excerpts)
}

/// Reads all content of `source`.
///
/// # Errors
///
/// Fails if the version is unreadable or does not match its digest, or if `throttle` fails.
pub async fn check_readable(
    coordinator: &Coordinator,
    source: &CommittedVersion,
    throttle: Throttle<'_>,
) -> Result<(), RequestError> {
    read_content(coordinator, source, throttle, |_| {}).await
}

async fn read_content(
    coordinator: &Coordinator,
    source: &CommittedVersion,
    throttle: Throttle<'_>,
    mut consume: impl FnMut(&[u8]),
) -> Result<(), RequestError> {
    let download = coordinator.read(source.clone(), 0, None);
    let mut download = download
        .map_err(|error| source_error(source, error))?
        .without_record_refresh();
    while let Some(piece) = download.next().await {
        let piece = piece.map_err(|error| source_error(source, error))?;
        consume(&piece);
        throttle(piece.len() as u64).await?;
    }
    Ok(())
}

pub fn source_error(source: &CommittedVersion, error: RequestError) -> RequestError {
    let message = format!(
        "cannot read an instance from write {} for packing: {}",
        source.commit.write_id, error.code
    );
    RequestError { message, ..error }
}
