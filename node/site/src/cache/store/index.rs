//! The in-memory description of the segments. It is rebuilt from the files at startup.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
};

use pacsvault_model::{ids::ObjectScope, shard::ShardId};
use pacsvault_ports::disk::DiskFile;

use crate::cache::segment::Extent;

const OPEN_FILES_MAX: usize = 64;

pub(super) struct Segment {
    pub(super) study: ObjectScope,
    pub(super) len_bytes: u64,
    pub(super) shards: BTreeSet<ShardId>,
    /// Whether the file may contain data other than `shards`. Nothing is appended to such a file.
    pub(super) has_garbage: bool,
}

#[derive(Default)]
pub(super) struct Study {
    /// The numbers of the study's segments, in ascending order.
    pub(super) segments: Vec<u64>,
    /// The value of the use counter at the last use.
    last_use: u64,
}

#[derive(Default)]
pub(super) struct Index {
    pub(super) studies: BTreeMap<ObjectScope, Study>,
    pub(super) segments: BTreeMap<u64, Segment>,
    /// The segment and the position of each shard.
    pub(super) shards: BTreeMap<ShardId, (u64, Extent)>,
    /// The segments with shards that are not durable yet.
    pub(super) unsynced: BTreeSet<u64>,
    pub(super) used_bytes: u64,
    use_count: u64,
    /// The open files, least recently used first.
    files: VecDeque<(u64, Arc<dyn DiskFile>)>,
}

impl Index {
    pub(super) fn add_segment(&mut self, number: u64, study: &ObjectScope) {
        let segment = Segment {
            study: study.clone(),
            len_bytes: 0,
            shards: BTreeSet::new(),
            has_garbage: false,
        };
        self.segments.insert(number, segment);
        let is_new = !self.studies.contains_key(study);
        self.studies
            .entry(study.clone())
            .or_default()
            .segments
            .push(number);
        if is_new {
            self.touch(study);
        }
    }

    /// Extends a segment, and returns its previous length.
    pub(super) fn grow(&mut self, number: u64, bytes: u64) -> u64 {
        self.used_bytes += bytes;
        let segment = self.segment(number);
        segment.len_bytes += bytes;
        segment.len_bytes - bytes
    }

    pub(super) fn remove_segment(&mut self, number: u64) {
        self.abandon(number);
        self.files.retain(|(open, _)| *open != number);
        let Some(segment) = self.segments.remove(&number) else {
            return;
        };
        self.used_bytes -= segment.len_bytes;
        if let Some(study) = self.studies.get_mut(&segment.study) {
            study.segments.retain(|other| *other != number);
            if study.segments.is_empty() {
                self.studies.remove(&segment.study);
            }
        }
    }

    /// Forgets all shards of a segment.
    pub(super) fn abandon(&mut self, number: u64) {
        let segment = self.segment(number);
        segment.has_garbage = true;
        for id in std::mem::take(&mut segment.shards) {
            self.shards.remove(&id);
        }
        self.unsynced.remove(&number);
    }

    /// Adds a shard. An earlier copy becomes garbage.
    pub(super) fn add_shard(&mut self, id: ShardId, number: u64, extent: Extent) {
        self.forget_shard(id);
        self.shards.insert(id, (number, extent));
        self.segment(number).shards.insert(id);
    }

    /// Turns a shard into garbage, and returns its study.
    pub(super) fn forget_shard(&mut self, id: ShardId) -> Option<ObjectScope> {
        let (number, _) = self.shards.remove(&id)?;
        let segment = self.segment(number);
        segment.shards.remove(&id);
        segment.has_garbage = true;
        Some(segment.study.clone())
    }

    pub(super) fn segment(&mut self, number: u64) -> &mut Segment {
        self.segments
            .get_mut(&number)
            .expect("only the writer removes segments")
    }

    pub(super) fn segments_of(&self, study: &ObjectScope) -> Vec<u64> {
        self.studies
            .get(study)
            .map(|study| study.segments.clone())
            .unwrap_or_default()
    }

    pub(super) fn shards_of(&self, study: &ObjectScope) -> Vec<ShardId> {
        let segments = self.segments_of(study).into_iter();
        segments
            .flat_map(|number| &self.segments[&number].shards)
            .copied()
            .collect()
    }

    pub(super) fn touch(&mut self, study: &ObjectScope) {
        if let Some(study) = self.studies.get_mut(study) {
            self.use_count += 1;
            study.last_use = self.use_count;
        }
    }

    pub(super) fn least_recently_used(&self, except: Option<&ObjectScope>) -> Option<ObjectScope> {
        let others = self
            .studies
            .iter()
            .filter(|(scope, _)| Some(*scope) != except);
        others
            .min_by_key(|(_, study)| study.last_use)
            .map(|(scope, _)| scope.clone())
    }

    pub(super) fn open_file(&mut self, number: u64) -> Option<Arc<dyn DiskFile>> {
        let position = self.files.iter().rposition(|(open, _)| *open == number)?;
        let (_, file) = self.files.remove(position)?;
        self.files.push_back((number, file.clone()));
        Some(file)
    }

    pub(super) fn keep_open(&mut self, number: u64, file: Arc<dyn DiskFile>) {
        // An open descriptor would keep the data of a removed file on the disk.
        if !self.segments.contains_key(&number) || self.open_file(number).is_some() {
            return;
        }
        if self.files.len() == OPEN_FILES_MAX {
            self.files.pop_front();
        }
        self.files.push_back((number, file));
    }
}
