//! Tests the compaction of active and mostly live segments, and the trimming that follows it.

use std::{collections::BTreeSet, os::unix::fs::MetadataExt};

use super::*;
use crate::{FileDisk, crash, file_disk::FileDiskOptions};

const SHARD_BYTES: usize = 20_000;
const SHARD_COUNT: u64 = 36;

fn open_with_segments(disk: Arc<dyn Disk>, run_id: u64, segment_bytes: u64) -> Store {
    let mut options = options(run_id);
    options.segment_bytes = Some(segment_bytes);
    Store::open(disk, &owner(), options).unwrap().0
}

/// Opens a volume on which the shards of [`fill`] take one and a half segments.
fn open_simulated(disk: &SimDisk, run_id: u64) -> Store {
    open_with_segments(Arc::new(disk.clone()), run_id, 512 << 10)
}

/// Stores shards and deletes every fourth one.
fn fill(store: &Store) {
    (0..SHARD_COUNT).for_each(|number| put(store, number, SHARD_BYTES).unwrap());
    let deleted: Vec<_> = (0..SHARD_COUNT).step_by(4).map(id).collect();
    store.delete(&deleted, LogIndex(1)).unwrap();
}

fn check_contents(store: &Store) {
    let kept = (0..SHARD_COUNT).filter(|number| number % 4 != 0);
    assert_eq!(store.list(None, 100), Vec::from_iter(kept.clone().map(id)));
    for number in kept {
        assert_eq!(
            read_data(store, number).unwrap(),
            shard(number, SHARD_BYTES).1
        );
    }
}

/// Compacts all candidates and trims the volume. Returns the number of shards that were moved.
fn reclaim(store: &Store) -> Result<u64, Error> {
    let candidates = store.compaction_candidates();
    let sequences = Vec::from_iter(candidates.iter().map(|candidate| candidate.sequence));
    store.request_compaction(&sequences)?;
    let mut moved_shards = 0;
    for _ in 0..100 {
        let progress = store.compact_step(256 << 10)?;
        moved_shards += progress.moved_shards;
        if !progress.has_more_work {
            store.trim()?;
            return Ok(moved_shards);
        }
    }
    panic!("compaction does not terminate");
}

#[test]
fn each_live_shard_of_the_candidates_is_copied_once() {
    let disk = formatted_disk();
    fill(&open_simulated(&disk, 1));
    let store = open_simulated(&disk.restart(), 2);
    assert_eq!(store.status().limits.reclaimable_bytes, 9 * 20_480);
    assert_eq!(reclaim(&store).unwrap(), 27);
    assert_eq!(store.status().limits.reclaimable_bytes, 0);
    assert_eq!(reclaim(&store).unwrap(), 0);
    check_contents(&store);
}

#[test]
fn segment_with_few_obsolete_shards_is_not_a_candidate() {
    let store = open_simulated(&formatted_disk(), 1);
    (0..SHARD_COUNT).for_each(|number| put(&store, number, SHARD_BYTES).unwrap());
    store.delete(&[id(0)], LogIndex(1)).unwrap();
    assert_eq!(store.compaction_candidates(), []);
}

/// Checks the recovery from a crash at each operation, and returns the crash points that were reached.
pub(super) fn crash_at_every_operation() -> BTreeSet<&'static str> {
    let mut crash_points = BTreeSet::new();
    for operation in 1.. {
        let disk = formatted_disk();
        let store = open_simulated(&disk, 1);
        fill(&store);
        disk.crash_at(disk.op_count() + operation);
        let result = reclaim(&store);
        if !disk.is_dead() {
            result.unwrap();
            break;
        }
        crash_points.insert(crash::last());
        for salt in 0..3 {
            let image = disk.crash_image(operation * 10 + salt);
            let recovered = open_simulated(&image, 2);
            check_contents(&recovered);
            reclaim(&recovered).unwrap();
            check_contents(&open_simulated(&image.crash(salt), 3));
        }
    }
    for tag in ["volume.segment.5", "volume.reuse.1", "volume.trim.1"] {
        assert!(crash_points.contains(tag), "{tag} of {crash_points:?}");
    }
    crash_points
}

#[test]
fn trimmed_volume_allocates_little_more_than_its_shards() {
    let directory = tempfile::tempdir().unwrap();
    let disk = Arc::new(FileDisk::open(directory.path(), FileDiskOptions::default()).unwrap());
    Store::format(&*disk, &identity()).unwrap();
    let store = open_with_segments(disk.clone(), 1, 4 << 20);
    fill(&store);
    reclaim(&store).unwrap();
    let allocated_bytes: u64 = std::fs::read_dir(directory.path())
        .unwrap()
        .map(|entry| entry.unwrap().metadata().unwrap().blocks() * 512)
        .sum();
    let status = store.status();
    assert!(
        allocated_bytes < status.used_bytes + (256 << 10),
        "{allocated_bytes} bytes are allocated for {status:?}"
    );
    check_contents(&store);
    put(&store, 99, 1 << 20).unwrap();
    drop(store);
    let store = open_with_segments(disk, 2, 4 << 20);
    assert_eq!(read_data(&store, 99).unwrap(), shard(99, 1 << 20).1);
}
