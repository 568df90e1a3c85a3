//! Combines the reads of blobs that are close together in a pack, so that a study needs a few large
//! requests instead of one for each instance.
//!
//! # Invariants
//!
//! - A plan affects only performance. If a combined read fails, each blob is read on its own, so a
//!   truncated pack affects only the files that it lacks.
//! - A range is fetched when its first blob is read, and is freed after its last one.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Range,
    sync::{Arc, OnceLock},
};

use bytes::Bytes;
use rustic_core::{DataId, FileType, Id, ReadBackend, RusticResult, repofile::BlobType};

use crate::restic::Indexed;

const RANGE_BYTES_MAX: u32 = 4 << 20;
/// The most unwanted data that is fetched to avoid a request.
const GAP_BYTES_MAX: u32 = 256 << 10;
/// The number of most recent ranges that a blob can join. It bounds the memory of a reader that follows
/// the plan. A backup writes several files at once, so their blobs are not quite in order.
const OPEN_RANGES_MAX: usize = 3;

/// One blob of a file.
pub struct Blob {
    id: DataId,
    /// The range that contains the blob, and the position of the blob in the pack.
    planned: Option<(Arc<PackRange>, Range<u32>)>,
}

struct PackRange {
    pack: Id,
    range: Range<u32>,
    /// `None` if the read has failed.
    content: OnceLock<Option<Bytes>>,
}

/// Plans the reads of `files`, which are given as paths and blob IDs in the order of their use.
pub fn plan(indexed: &Indexed, files: Vec<(String, Vec<DataId>)>) -> BTreeMap<String, Vec<Blob>> {
    let locate = |id: &DataId| {
        let entry = indexed.repository.get_index_entry(id).ok()?;
        let start = entry.location.offset;
        Some((
            *entry.pack,
            start..start.checked_add(entry.location.length)?,
        ))
    };
    let ids = files.iter().flat_map(|(_, ids)| ids);
    let locations = Vec::from_iter(ids.map(locate));
    let mut ranges: Vec<PackRange> = Vec::new();
    let mut open = VecDeque::new();
    let mut assignments = Vec::new();
    for (pack, blob) in locations.iter().flatten() {
        let joined = open
            .iter()
            .copied()
            .find(|&index: &usize| ranges[index].try_extend(pack, blob));
        assignments.push(joined.unwrap_or_else(|| {
            open.push_front(ranges.len());
            open.truncate(OPEN_RANGES_MAX);
            ranges.push(PackRange {
                pack: *pack,
                range: blob.clone(),
                content: OnceLock::new(),
            });
            ranges.len() - 1
        }));
    }
    let ranges = Vec::from_iter(ranges.into_iter().map(Arc::new));
    let mut assigned = assignments.into_iter().map(|index| ranges[index].clone());
    let mut planned = locations
        .into_iter()
        .map(|location| location.and_then(|(_, blob)| Some((assigned.next()?, blob))));
    let mut to_blob = |id| Blob {
        id,
        planned: planned.next().flatten(),
    };
    files
        .into_iter()
        .map(|(path, ids)| (path, ids.into_iter().map(&mut to_blob).collect()))
        .collect()
}

impl Blob {
    pub fn unplanned(id: DataId) -> Self {
        Self { id, planned: None }
    }

    /// Returns the decrypted content.
    pub fn read(&self, indexed: &Indexed) -> RusticResult<Bytes> {
        let backend = &indexed.backend;
        let fetched = self.planned.as_ref().and_then(|(shared, blob)| {
            let Range { start, end } = shared.range;
            let fetch =
                || backend.read_partial(FileType::Pack, &shared.pack, false, start, end - start);
            let content = shared.content.get_or_init(|| fetch().ok()).as_ref()?;
            let bytes = content.slice((blob.start - start) as usize..(blob.end - start) as usize);
            let position = (shared.pack, blob.start);
            backend.fetched_blobs.lock().insert(position, bytes);
            Some(position)
        });
        let content = indexed
            .repository
            .get_blob_cached(&(*self.id).into(), BlobType::Data);
        if let Some(position) = fetched {
            backend.fetched_blobs.lock().remove(&position);
        }
        content
    }
}

impl PackRange {
    /// Adds `blob` if it is close enough, and returns whether it was added.
    fn try_extend(&mut self, pack: &Id, blob: &Range<u32>) -> bool {
        let union = self.range.start.min(blob.start)..self.range.end.max(blob.end);
        let gap_bytes = union.len().saturating_sub(self.range.len() + blob.len());
        let fits = self.pack == *pack
            && union.len() <= RANGE_BYTES_MAX as usize
            && gap_bytes <= GAP_BYTES_MAX as usize;
        if fits {
            self.range = union;
        }
        fits
    }
}
