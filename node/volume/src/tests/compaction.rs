//! Tests that compaction reclaims space without changing the contents of the volume.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use pacsvault_simdisk::OpKind;

use super::*;
use crate::{CompactionProgress, Op, OpOutcome, Purpose};

pub(super) fn compact(store: &Store) -> CompactionProgress {
    let mut total = CompactionProgress::default();
    for _ in 0..1000 {
        let progress = store.compact_step(1).unwrap();
        total.moved_shards += progress.moved_shards;
        total.moved_bytes += progress.moved_bytes;
        total.freed_segments += progress.freed_segments;
        total.corrupt_shards.extend(progress.corrupt_shards);
        if !progress.has_more_work {
            return total;
        }
    }
    panic!("compaction does not terminate");
}

fn file_bytes(disk: &SimDisk) -> u64 {
    disk.list_files()
        .unwrap()
        .iter()
        .map(|name| disk.open(name).unwrap().len().unwrap())
        .sum()
}

#[test]
fn compaction_returns_space_to_file_system() {
    let disk = formatted_disk();
    let (store, _) = open(&disk, 1).unwrap();
    (0..200).for_each(|number| put(&store, number, 20_000).unwrap());
    let full_bytes = file_bytes(&disk);
    let free_bytes_before = store.status().free_bytes;
    // Delete four of the five shards in every segment.
    for number in (0..200).filter(|number| number % 5 != 0) {
        store.delete(&[id(number)], LogIndex(number)).unwrap();
    }
    let deleted_bytes = file_bytes(&disk);
    let progress = compact(&store);
    assert!(
        progress.moved_shards >= 35 && progress.freed_segments >= 35,
        "{progress:?}"
    );
    let compacted_bytes = file_bytes(&disk);
    // The 40 remaining records of 20,480 bytes fill 8 segments. The limit also allows for the
    // active segment, two spares and a few segments for tombstones.
    assert!(
        compacted_bytes <= 14 * (128 << 10) + 4096,
        "{full_bytes} bytes, {deleted_bytes} when deleted, {compacted_bytes} when compacted"
    );
    let free_bytes = store.status().free_bytes;
    assert!(
        free_bytes > free_bytes_before && free_bytes >= (64 << 20) - compacted_bytes,
        "{free_bytes} bytes free, {free_bytes_before} before; {compacted_bytes} in files"
    );
    let check = |store: &Store| {
        let stored = store.list(None, 300);
        assert_eq!(stored, (0..200).step_by(5).map(id).collect::<Vec<_>>());
        for number in (0..200).step_by(5) {
            assert_eq!(read_data(store, number).unwrap(), shard(number, 20_000).1);
        }
    };
    check(&store);
    assert_eq!(
        compact(&store),
        CompactionProgress::default(),
        "nothing is left to do"
    );
    let (store, recovery) = open(&disk.restart(), 2).unwrap();
    assert_eq!((recovery.corrupt_ranges, recovery.void_records), (0, 0));
    check(&store);
}

#[test]
fn step_respects_byte_limit() {
    let disk = formatted_disk();
    let mut options = options(1);
    options.segment_bytes = Some(4 << 20);
    let (store, _) = Store::open(Arc::new(disk.clone()), &owner(), options).unwrap();
    (0..400).for_each(|number| put(&store, number, 20_000).unwrap());
    let to_delete: Vec<_> = (0..200).filter(|number| number % 5 > 1).map(id).collect();
    store.delete(&to_delete, LogIndex(1)).unwrap();
    let mut steps = 0;
    loop {
        let before = disk.op_count();
        let progress = store.compact_step(100_000).unwrap();
        let written_bytes: u64 = disk
            .log()
            .iter()
            .filter(|op| op.number > before && op.kind == OpKind::Write && op.bytes != 8192)
            .map(|op| op.bytes)
            .sum();
        assert!(
            progress.moved_bytes <= 100_000 && written_bytes <= progress.moved_bytes + 8192,
            "{written_bytes} bytes for {progress:?}"
        );
        steps += 1;
        if !progress.has_more_work {
            break;
        }
    }
    assert!(steps >= 15, "{steps} steps");
}

#[test]
fn full_volume_can_be_compacted() {
    let disk_options = pacsvault_simdisk::Options {
        capacity_bytes: 4 << 20,
        ..Default::default()
    };
    let disk = SimDisk::new(disk_options, 1);
    Store::format(&disk, &identity()).unwrap();
    let (store, _) = open(&disk, 1).unwrap();
    let fill = |purpose, from: u64| {
        (from..)
            .find(|&number| {
                let (header, data) = shard(number, 12_000);
                match store
                    .commit(vec![Op::Put {
                        header,
                        data,
                        purpose,
                    }])
                    .pop()
                    .unwrap()
                {
                    Ok(OpOutcome::Stored(_)) => false,
                    Err(Error::Full { .. }) => true,
                    other => panic!("{other:?}"),
                }
            })
            .unwrap()
    };
    let shard_count = fill(Purpose::Client, 0);
    assert!(shard_count > 150, "{shard_count}");
    // Delete 40% of every segment. No segment is mostly obsolete, but the volume is nearly full.
    let to_delete: Vec<_> = (0..shard_count)
        .filter(|number| number % 5 < 2)
        .map(id)
        .collect();
    store.delete(&to_delete, LogIndex(1)).unwrap();
    assert!(
        matches!(put(&store, 5000, 12_000), Err(Error::Full { .. })),
        "nothing is free yet"
    );
    let progress = compact(&store);
    assert!(progress.freed_segments >= 10, "{progress:?}");
    let refilled = fill(Purpose::Client, 10_000) - 10_000;
    assert!(
        refilled >= to_delete.len() as u64 / 2,
        "{refilled} more, {} had been deleted",
        to_delete.len()
    );
    for number in (0..shard_count).filter(|number| number % 5 >= 2) {
        assert_eq!(read_data(&store, number).unwrap(), shard(number, 12_000).1);
    }
}

#[test]
fn tombstones_are_kept_until_their_targets_are_freed() {
    let disk = formatted_disk();
    let (store, _) = open(&disk, 1).unwrap();
    // Delete one shard from each old segment. The tombstones share a segment with shards 50 to 54,
    // which are deleted next, so the rest of that segment becomes obsolete.
    (0..50).for_each(|number| put(&store, number, 20_000).unwrap());
    (50..55).for_each(|number| put(&store, number, 20_000).unwrap());
    let one_per_segment: Vec<_> = (0..50).step_by(5).map(id).collect();
    store.delete(&one_per_segment, LogIndex(1)).unwrap();
    (60..70).for_each(|number| put(&store, number, 20_000).unwrap());
    store
        .delete(&(50..55).map(id).collect::<Vec<_>>(), LogIndex(2))
        .unwrap();
    let progress = compact(&store);
    assert_eq!(
        (progress.moved_shards, progress.freed_segments > 0),
        (0, true),
        "freed by copying only tombstones: {progress:?}"
    );
    let expected: Vec<_> = (0..50)
        .filter(|number| number % 5 != 0)
        .chain(60..70)
        .map(id)
        .collect();
    let disk = disk.restart();
    let (store, _) = open(&disk, 2).unwrap();
    assert_eq!(store.list(None, 100), expected);
    // Once the old segments are obsolete, the tombstones are no longer needed and do not pin their
    // segment.
    store
        .delete(&(0..50).map(id).collect::<Vec<_>>(), LogIndex(3))
        .unwrap();
    compact(&store);
    (100..140).for_each(|number| put(&store, number, 20_000).unwrap());
    let (store, _) = open(&disk.restart(), 3).unwrap();
    assert_eq!(
        store.list(None, 100),
        (60..70).chain(100..140).map(id).collect::<Vec<_>>()
    );
}

#[test]
fn corrupt_record_is_reported_instead_of_copied() {
    for unreadable in [false, true] {
        let disk = formatted_disk();
        let (store, _) = open(&disk, 1).unwrap();
        (1..=20).for_each(|number| put(&store, number, 20_000).unwrap());
        store.delete(&[id(1), id(2), id(3)], LogIndex(1)).unwrap();
        let segment = segment_files(&disk).remove(0);
        let offset = 8192 + 3 * 20_480 + 9000;
        if unreadable {
            disk.fail_reads_at(&segment, offset);
        } else {
            disk.flip_bit(&segment, offset, 3);
        }
        let progress = compact(&store);
        assert_eq!(
            (progress.moved_shards, &progress.corrupt_shards[..]),
            (1, &[id(4)][..])
        );
        assert!(
            segment_files(&disk).contains(&segment),
            "the segment must be kept"
        );
        assert!(matches!(
            read_data(&store, 4),
            Err(Error::Corrupt { .. } | Error::Read { .. })
        ));
        assert_eq!(
            compact(&store),
            CompactionProgress::default(),
            "the segment must not be retried"
        );
        // Rewriting the shard allows the segment to be freed, as deleting it would.
        put(&store, 4, 20_000).unwrap();
        compact(&store);
        assert!(!segment_files(&disk).contains(&segment));
        let (store, _) = open(&disk.restart(), 2).unwrap();
        for number in 4..=20 {
            assert_eq!(read_data(&store, number).unwrap(), shard(number, 20_000).1);
        }
        assert_eq!(store.status().shards, 17);
    }
}

#[test]
fn corrupt_tombstone_pins_segment_until_target_is_freed() {
    let disk = formatted_disk();
    let (store, _) = open(&disk, 1).unwrap();
    (1..=5).for_each(|number| put(&store, number, 20_000).unwrap());
    // The second segment contains a tombstone for shard 1, which is in the first segment. All
    // shards in the second segment are then deleted.
    put(&store, 10, 20_000).unwrap();
    store.delete(&[id(1)], LogIndex(1)).unwrap();
    (11..=20).for_each(|number| put(&store, number, 20_000).unwrap());
    store
        .delete(&(10..=20).map(id).collect::<Vec<_>>(), LogIndex(2))
        .unwrap();
    let second_segment = segment_files(&disk).remove(1);
    disk.flip_bit(&second_segment, 8192 + 20_480 + 40, 0);
    compact(&store);
    assert!(
        segment_files(&disk).contains(&second_segment),
        "the tombstone could not be copied"
    );
    store
        .delete(&[id(2), id(3), id(4), id(5)], LogIndex(3))
        .unwrap();
    compact(&store);
    assert!(!segment_files(&disk).contains(&second_segment));
    assert!(open(&disk.restart(), 2).unwrap().0.list(None, 9).is_empty());
}

#[test]
fn client_operations_run_concurrently_with_compaction() {
    let disk = formatted_disk();
    let (store, _) = open(&disk, 1).unwrap();
    let store = Arc::new(store);
    let moved = Arc::new(AtomicU64::new(0));
    let clients: Vec<_> = (0..4_u64)
        .map(|client| {
            let store = store.clone();
            let moved = moved.clone();
            std::thread::spawn(move || {
                let mut kept = Vec::new();
                for round in 0..250 {
                    let number = 10_000 * client + round;
                    put(&store, number, 9000).unwrap();
                    // Two of the four clients also run compaction.
                    if client < 2 && round % 3 == 0 {
                        let step = store.compact_step(1).unwrap();
                        assert!(step.corrupt_shards.is_empty(), "{step:?}");
                        moved.fetch_add(step.moved_shards, Ordering::Relaxed);
                    }
                    if round % 4 == 0 {
                        kept.push(number);
                    } else {
                        assert_eq!(store.delete(&[id(number)], LogIndex(round)).unwrap(), 1);
                    }
                    let sample = kept[usize::try_from(round * 7).unwrap() % kept.len()];
                    assert_eq!(read_data(&store, sample).unwrap(), shard(sample, 9000).1);
                    // Also delete or rewrite shards that compaction may be moving.
                    if round % 10 == 9 {
                        let deleted = kept.swap_remove(0);
                        assert_eq!(
                            store.delete(&[id(deleted)], LogIndex(round)).unwrap(),
                            1,
                            "shard {deleted} must have existed"
                        );
                        assert!(!store.contains(id(deleted)));
                    }
                    put(&store, sample, 9000).unwrap();
                    if !kept.contains(&sample) {
                        store.delete(&[id(sample)], LogIndex(round)).unwrap();
                    }
                }
                kept
            })
        })
        .collect();
    let mut kept: Vec<u64> = clients
        .into_iter()
        .flat_map(|client| client.join().unwrap())
        .collect();
    let moved = moved.load(Ordering::Relaxed) + compact(&store).moved_shards;
    assert!(moved > 10, "{moved} shards were moved");
    kept.sort_unstable();
    let mut expected: Vec<_> = kept.iter().copied().map(id).collect();
    expected.sort_unstable();
    assert_eq!(store.list(None, 9999), expected);
    let (reopened, _) = open(&disk.crash(1), 2).unwrap();
    assert_eq!(reopened.list(None, 9999), expected);
    for number in kept {
        assert_eq!(read_data(&reopened, number).unwrap(), shard(number, 9000).1);
    }
}

/// Runs `action` on another thread when compaction is about to sync its copies, and waits for the
/// action and the compaction step to finish.
fn run_during_copy(action: impl FnOnce(&Store) + Send + 'static) -> (SimDisk, Arc<Store>) {
    type Hook = Box<dyn FnOnce() + Send>;
    let hook: Arc<parking_lot::Mutex<Option<Hook>>> = Arc::default();
    let latency = {
        let hook = hook.clone();
        Arc::new(move |kind: OpKind, _: u64| {
            if kind == OpKind::Sync
                && let Some(hook) = hook.lock().take()
            {
                hook();
            }
        })
    };
    let disk = SimDisk::new(
        pacsvault_simdisk::Options {
            latency: Some(latency),
            ..Default::default()
        },
        1,
    );
    Store::format(&disk, &identity()).unwrap();
    let store = Arc::new(open(&disk, 1).unwrap().0);
    (1..=12).for_each(|number| put(&store, number, 20_000).unwrap());
    store.delete(&[id(1), id(3), id(5)], LogIndex(1)).unwrap();
    let (sender, receiver) = std::sync::mpsc::channel();
    let other = store.clone();
    *hook.lock() = Some(Box::new(move || {
        let thread = std::thread::spawn(move || action(&other));
        // The action may finish now or block until the sync returns. Both orders are valid.
        let started_at = std::time::Instant::now();
        while !thread.is_finished() && started_at.elapsed() < Duration::from_millis(50) {
            std::thread::yield_now();
        }
        sender.send(thread).unwrap();
    }));
    let progress = store.compact_step(1).unwrap();
    assert_eq!(progress.moved_shards, 2);
    receiver.recv().unwrap().join().unwrap();
    (disk, store)
}

#[test]
fn shard_deleted_during_copy_stays_deleted() {
    let (disk, store) =
        run_during_copy(|store| assert_eq!(store.delete(&[id(2)], LogIndex(2)).unwrap(), 1));
    assert!(!store.contains(id(2)) && store.contains(id(4)));
    compact(&store);
    for run_id in 2..4 {
        let (store, _) = open(&disk.crash_image(run_id), run_id).unwrap();
        assert!(!store.contains(id(2)) && store.contains(id(4)));
    }
}

#[test]
fn shard_rewritten_during_copy_is_stored_once() {
    let (disk, store) = run_during_copy(|store| put(store, 2, 20_000).unwrap());
    assert_eq!(read_data(&store, 2).unwrap(), shard(2, 20_000).1);
    assert_eq!(store.delete(&[id(2)], LogIndex(2)).unwrap(), 1);
    compact(&store);
    assert!(!open(&disk.restart(), 2).unwrap().0.contains(id(2)));
}

#[test]
fn moved_shard_can_be_stored_again_after_deletion() {
    let disk = formatted_disk();
    let (store, _) = open(&disk, 1).unwrap();
    (1..=12).for_each(|number| put(&store, number, 20_000).unwrap());
    store.delete(&[id(1), id(3), id(5)], LogIndex(1)).unwrap();
    compact(&store);
    // Log entry 70 places the shard on another volume, so the copy that compaction moved is stale.
    // The shard is later placed here again.
    assert_eq!(store.delete(&[id(2), id(77)], LogIndex(70)).unwrap(), 1);
    assert_eq!(store.delete(&[id(2), id(77)], LogIndex(70)).unwrap(), 0);
    assert!(!open(&disk.crash_image(3), 2).unwrap().0.contains(id(2)));
    put(&store, 2, 20_000).unwrap();
    compact(&store);
    let (store, _) = open(&disk.crash(4), 3).unwrap();
    assert_eq!(read_data(&store, 2).unwrap(), shard(2, 20_000).1);
}
