//! Tests of shard verification, of replacing corrupt shards and metadata, and of recovery after
//! corruption or the loss of auxiliary files.

use std::collections::BTreeSet;

use pacsvault_model::merkle;

use super::*;

/// Returns the three shards of one stripe, with valid Merkle paths, and the stripe root.
fn stripe(number: u64, len: usize) -> (Vec<(ShardHeader, Bytes)>, Digest) {
    let mut shards: Vec<_> = (0..3_u8)
        .map(|index| {
            let (mut header, data) = shard(1000 * number + u64::from(index), len);
            header.id = ShardId {
                shard: ShardIndex(index),
                ..id(number)
            };
            (header, data)
        })
        .collect();
    let digests: Vec<Digest> = shards.iter().map(|(header, _)| header.digest).collect();
    for ((header, _), path) in shards.iter_mut().zip(merkle::paths(&digests)) {
        header.merkle_path = path;
    }
    (shards, merkle::root(&digests))
}

#[test]
fn verify_returns_stripe_root() {
    let disk = formatted_disk();
    let (store, _) = open(&disk, 1).unwrap();
    let (shards, root) = stripe(1, 90_000);
    assert!(store.append(&shards).iter().all(Result::is_ok));
    for (header, _) in &shards {
        let verified = store.verify(header.id).unwrap();
        assert_eq!((&verified.header, verified.root), (header, root));
    }
    assert!(matches!(store.verify(id(9)), Err(Error::NotFound { .. })));
}

#[test]
fn verify_detects_wrong_digest_or_merkle_path() {
    let disk = formatted_disk();
    let (store, _) = open(&disk, 1).unwrap();
    // One shard has a wrong digest, and the other has a truncated Merkle path. The chunk checksums
    // of both are correct.
    let (mut wrong_digest, data) = shard(5, 1000);
    wrong_digest.digest = Digest([4; 32]);
    let (mut short_path, other_data) = shard(6, 1000);
    short_path.merkle_path.pop();
    assert!(
        store
            .append(&[(wrong_digest, data), (short_path, other_data)])
            .iter()
            .all(Result::is_ok)
    );
    assert!(matches!(store.verify(id(5)), Err(Error::Corrupt { .. })));
    assert!(matches!(store.verify(id(6)), Err(Error::Corrupt { .. })));
    // A put replaces a shard even if only its digest reveals the corruption.
    put(&store, 5, 1000).unwrap();
    store.verify(id(5)).unwrap();
}

#[test]
fn put_repairs_each_kind_of_corruption() {
    let len = 20_000;
    let header_offset = 8192 + 100;
    let payload_offset = 8192 + 5000;
    for (case, reopen) in [
        (0, false),
        (1, false),
        (2, false),
        (3, false),
        (0, true),
        (1, true),
        (2, true),
        (3, true),
    ] {
        let disk = formatted_disk();
        let (mut store, _) = open(&disk, 1).unwrap();
        (1..=3).for_each(|number| put(&store, number, len).unwrap());
        let segment = segment_files(&disk).remove(0);
        // Cases 0 and 1 flip a bit in the header or the payload. Cases 2 and 3 make the header or
        // the payload unreadable.
        match case {
            0 => disk.flip_bit(&segment, header_offset, 1),
            1 => disk.flip_bit(&segment, payload_offset, 1),
            2 => disk.fail_reads_at(&segment, header_offset),
            _ => disk.fail_reads_at(&segment, payload_offset),
        };
        if reopen {
            store = open(&disk, 2).unwrap().0;
        }
        let is_missing = reopen && (case == 0 || case == 2);
        match store.verify(id(1)) {
            Err(Error::NotFound { .. }) => assert!(is_missing),
            Err(Error::Corrupt { .. }) => assert!(case < 2),
            Err(Error::Read { .. }) => assert!(case >= 2),
            other => panic!("case {case}, {reopen}: {other:?}"),
        }
        assert!(store.verify(id(2)).is_ok() && store.verify(id(3)).is_ok());
        put(&store, 1, len).unwrap();
        assert_eq!(store.verify(id(1)).unwrap().header, shard(1, len).0);
        put(&store, 4, len).unwrap();
        let (store, _) = open(&disk, 3).unwrap();
        for number in 1..=4 {
            assert_eq!(
                read_data(&store, number).unwrap(),
                shard(number, len).1,
                "case {case}, {reopen}"
            );
            store.verify(id(number)).unwrap();
        }
        // After the deletion, neither record may reappear, even if the corrupt one becomes readable
        // again.
        assert_eq!(store.delete(&[id(1)], LogIndex(1)).unwrap(), 1);
        assert!(
            !open(&disk.restart(), 4).unwrap().0.contains(id(1)),
            "case {case}, {reopen}"
        );
    }
}

#[test]
fn shards_in_real_directory_verify_after_compaction() {
    use crate::{FileDisk, file_disk::FileDiskOptions};
    let directory = tempfile::tempdir().unwrap();
    for direct in [true, false] {
        let path = directory.path().join(format!("direct-{direct}"));
        let disk = Arc::new(FileDisk::open(&path, FileDiskOptions { direct }).unwrap());
        Store::format(&*disk, &identity()).unwrap();
        let (store, _) = Store::open(disk.clone(), &owner(), options(7)).unwrap();
        for number in 0..12 {
            put(&store, number, 20_000).unwrap();
        }
        for number in 0..12 {
            assert_eq!(
                store.verify(id(number)).unwrap().header,
                shard(number, 20_000).0
            );
        }
        store
            .delete(&[id(0), id(1), id(2), id(5), id(6), id(7)], LogIndex(1))
            .unwrap();
        let segment_count = || {
            disk.list_files()
                .unwrap()
                .into_iter()
                .filter(|name| name.starts_with("seg-"))
                .count()
        };
        let before = segment_count();
        while store.compact_step(1).unwrap().has_more_work {}
        assert!(segment_count() < before);
        store.save_state_file("scrub", b"at 7").unwrap();
        drop(store);
        let (store, _) = Store::open(disk.clone(), &owner(), options(8)).unwrap();
        assert_eq!(store.list(None, 99), [3, 4, 8, 9, 10, 11].map(id));
        for number in [3, 4, 8, 9, 10, 11] {
            assert_eq!(
                store.verify(id(number)).unwrap().header,
                shard(number, 20_000).0
            );
        }
        assert_eq!(store.load_state_file("scrub").unwrap(), b"at 7");
    }
}

#[test]
fn recovery_needs_only_segments_and_identity() {
    let disk = formatted_disk();
    let (store, _) = open(&disk, 1).unwrap();
    (0..60).for_each(|number| put(&store, number, 15_000).unwrap());
    store
        .delete(
            &(0..60)
                .filter(|number| number % 3 > 0)
                .map(id)
                .collect::<Vec<_>>(),
            LogIndex(1),
        )
        .unwrap();
    for _ in 0..4 {
        store.compact_step(1).unwrap();
    }
    (60..66).for_each(|number| put(&store, number, 15_000).unwrap());
    store.prepare_spare().unwrap();
    store.save_state_file("scrub", b"cursor").unwrap();
    let stored = store.list(None, 999);
    assert_eq!(stored.len(), 26);
    drop(store);
    let mut removed_files = 0;
    for name in disk.list_files().unwrap() {
        if name != "volume.id" && !name.starts_with("seg-") {
            disk.remove(&name).unwrap();
            removed_files += 1;
        }
    }
    assert!(
        removed_files >= 2,
        "at least a spare and the state file must be removed"
    );
    let (store, recovery) = open(&disk.restart(), 2).unwrap();
    assert_eq!(
        (store.list(None, 999), recovery.corrupt_ranges),
        (stored, 0)
    );
    for number in (0..60).step_by(3).chain(60..66) {
        assert_eq!(read_data(&store, number).unwrap(), shard(number, 15_000).1);
    }
    assert_eq!(store.load_state_file("scrub"), None);
    put(&store, 100, 15_000).unwrap();
}

/// The byte range of each shard's record within one segment, by shard number.
struct RecordRanges {
    shards: Vec<(u64, std::ops::Range<u64>)>,
}

fn record_ranges(store: &Store, numbers: &[u64], segment: u64) -> RecordRanges {
    let table = store.index().read();
    let shards = numbers.iter().filter_map(|&number| {
        let location = table.find(id(number)).unwrap();
        (location.sequence() == segment).then(|| {
            (
                number,
                location.offset()..location.offset() + location.span_bytes(),
            )
        })
    });
    RecordRanges {
        shards: shards.collect(),
    }
}

#[test]
fn corruption_affects_only_the_records_it_hits() {
    let mut corrupted_count = 0;
    let mut lost_count = 0;
    for seed in 1..=60_u64 {
        let mut state = seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) | 1;
        let mut random_below = |limit: u64| {
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            state % limit
        };
        let disk = formatted_disk();
        let (mut store, _) = open(&disk, 1).unwrap();
        for run_id in 2..4 {
            for number in 20 * run_id..20 * run_id + 20 {
                put(&store, number, 12_000 + to_usize(number)).unwrap();
            }
            store
                .delete(
                    &[id(20 * run_id + 3), id(20 * run_id + 4)],
                    LogIndex(run_id),
                )
                .unwrap();
            if run_id < 3 {
                drop(store);
                store = open(&disk, run_id).unwrap().0;
            }
        }
        let numbers: Vec<u64> = (40..80)
            .filter(|number| ![3, 4].contains(&(number % 20)))
            .collect();
        let mut corrupted = BTreeSet::new();
        for name in segment_files(&disk) {
            let sequence = u64::from_str_radix(&name[4..20], 16).unwrap();
            let ranges = record_ranges(&store, &numbers, sequence);
            for _ in 0..random_below(8) {
                let offset = random_below(128 << 10);
                // Corrupt only shard records and segment headers. Losing both copies of a mark
                // would lose all later records of that run in the segment.
                let in_shard = ranges
                    .shards
                    .iter()
                    .find(|(_, range)| range.contains(&offset));
                if in_shard.is_none() && offset >= 8192 {
                    continue;
                }
                corrupted.extend(in_shard.map(|(number, _)| *number));
                disk.flip_bit(&name, offset, u8::try_from(random_below(8)).unwrap());
            }
        }
        drop(store);
        let disk = disk.restart();
        let (store, _) =
            open(&disk, 9).unwrap_or_else(|error| panic!("seed {seed}: cannot open: {error}"));
        for &number in &numbers {
            let expected = shard(number, 12_000 + to_usize(number)).1;
            match read_data(&store, number) {
                Ok(bytes) => assert_eq!(bytes, expected, "seed {seed}: wrong bytes of {number}"),
                Err(Error::Corrupt { .. } | Error::NotFound { .. })
                    if corrupted.contains(&number) =>
                {
                    lost_count += 1
                }
                Err(error) => panic!("seed {seed}: shard {number} was not hit: {error}"),
            }
        }
        corrupted_count += corrupted.len();
        // Rewriting the affected shards and compacting must leave every shard intact.
        for &number in &corrupted {
            put(&store, number, 12_000 + to_usize(number)).unwrap();
        }
        while store.compact_step(1).unwrap().has_more_work {}
        drop(store);
        let (store, _) = open(&disk.restart(), 10).unwrap();
        for &number in &numbers {
            assert_eq!(
                read_data(&store, number).unwrap(),
                shard(number, 12_000 + to_usize(number)).1,
                "seed {seed}"
            );
            assert!(store.verify(id(number)).is_ok());
        }
    }
    assert!(
        corrupted_count > 300 && lost_count > 250,
        "{corrupted_count} hit, {lost_count} lost"
    );
}

#[test]
fn volume_tolerates_heavy_corruption() {
    for seed in 1..=40_u64 {
        let mut random = super::crashes::TestRng(seed * 77 + 1);
        let disk = formatted_disk();
        let (store, _) = open(&disk, 1).unwrap();
        (0..40).for_each(|number| put(&store, number, 12_000).unwrap());
        store
            .delete(&(0..10).map(id).collect::<Vec<_>>(), LogIndex(1))
            .unwrap();
        drop(store);
        let disk = disk.restart();
        for name in segment_files(&disk) {
            for _ in 0..random.below(1 << (seed % 12)) {
                // Aim half of the bit flips at the starts of sectors, where the headers are.
                let offset = random.below(128 << 10);
                let offset = if random.below(2) == 0 {
                    offset
                } else {
                    offset / 4096 * 4096 + random.below(300)
                };
                disk.flip_bit(&name, offset, u8::try_from(random.below(8)).unwrap());
            }
        }
        for run_id in 2..4 {
            let (store, _) = open(&disk, run_id * 100)
                .unwrap_or_else(|error| panic!("seed {seed}: cannot open: {error}"));
            for number in 0..40 {
                match read_data(&store, number) {
                    Ok(bytes) => assert_eq!(bytes, shard(number, 12_000).1, "seed {seed}"),
                    Err(error) => assert!(
                        matches!(error, Error::Corrupt { .. } | Error::NotFound { .. }),
                        "{error}"
                    ),
                }
                put(&store, number, 12_000).unwrap();
                assert_eq!(read_data(&store, number).unwrap(), shard(number, 12_000).1);
            }
            while store.compact_step(1).unwrap().has_more_work {}
        }
    }
}

fn to_usize(number: u64) -> usize {
    super::crashes::to_usize(number)
}

/// A mark identifies the run that wrote the records after it. Both copies of the mark become
/// corrupt, either during the run that wrote them or during the next one.
#[test]
fn corrupt_marks_are_repaired_while_volume_is_in_use() {
    for (reopened, unreadable) in [(false, false), (true, false), (false, true), (true, true)] {
        let disk = formatted_disk();
        put(&open(&disk, 1).unwrap().0, 1, 5_000).unwrap();
        let (mut store, _) = open(&disk, 2).unwrap();
        (2..=4).for_each(|number| put(&store, number, 5_000).unwrap());
        if reopened {
            store = open(&disk, 3).unwrap().0;
        }
        let segment = segment_files(&disk).remove(0);
        // The two header copies are followed by the record of the first run, in two sectors, and
        // then by both copies of the mark.
        for offset in [4 * 4096 + 100, 5 * 4096 + 100] {
            assert!(if unreadable {
                disk.fail_reads_at(&segment, offset)
            } else {
                disk.flip_bit(&segment, offset, 1)
            });
        }
        assert_eq!(
            open(&disk.crash_image(3), 4).unwrap().1.shards,
            1,
            "the records of the second run are not found"
        );
        assert!(
            (2..=4).all(|number| store.verify(id(number)).is_ok()),
            "no shard is damaged"
        );

        assert_eq!(store.repair_segment_metadata().unwrap(), 2);
        assert_eq!(
            store.repair_segment_metadata().unwrap(),
            0,
            "all copies are intact"
        );
        let (recovered, report) = open(&disk.crash_image(3), 4).unwrap();
        assert_eq!(
            (report.shards, recovered.list(None, 100)),
            (4, (1..=4).map(id).collect::<Vec<_>>())
        );
    }
}

/// Corrupts both copies of each segment header, and also the first record, which recovery would use
/// in their place.
#[test]
fn corrupt_segment_headers_are_repaired_while_volume_is_in_use() {
    for (reopened, unreadable) in [(false, false), (true, false), (false, true), (true, true)] {
        let disk = formatted_disk();
        let (mut store, _) = open(&disk, 1).unwrap();
        (1..=12).for_each(|number| put(&store, number, 20_000).unwrap());
        if reopened {
            store = open(&disk, 2).unwrap().0;
            put(&store, 13, 20_000).unwrap();
        }
        let stored = store.list(None, 100);
        let segments = segment_files(&disk);
        assert!(segments.len() > 1);
        for segment in &segments {
            for offset in [40, 4096 + 40, 8192 + 40] {
                assert!(if unreadable {
                    disk.fail_reads_at(segment, offset)
                } else {
                    disk.flip_bit(segment, offset, 1)
                });
            }
        }
        let (_, unrepaired) = open(&disk.crash_image(3), 4).unwrap();
        assert_eq!(
            (unrepaired.shards, unrepaired.damaged_segments),
            (0, segments.len() as u64)
        );

        assert_eq!(
            store.repair_segment_metadata().unwrap(),
            2 * segments.len() as u64
        );
        assert_eq!(
            store.repair_segment_metadata().unwrap(),
            0,
            "all copies are intact"
        );
        // Remove the checkpoints. With them, recovery would still index the corrupt first records.
        let disk = disk.crash_image(3);
        super::checkpoints::remove_checkpoints(&disk);
        let (recovered, report) = open(&disk, 4).unwrap();
        let expected_shards = stored.len() - segments.len();
        assert_eq!(
            (recovered.list(None, 100).len(), report.shards),
            (expected_shards, expected_shards as u64)
        );
        for id in recovered.list(None, 100) {
            assert_eq!(
                recovered.read(id, 0, u64::MAX).unwrap().data,
                store.read(id, 0, u64::MAX).unwrap().data
            );
        }
    }
}
