//! Simulates a power loss at every disk operation of compaction. The segments take several steps to
//! compact, and contain tombstones for other segments.

use std::collections::BTreeSet;

use super::{
    crashes::{Model, TestRng, to_usize},
    *,
};
use crate::crash;

/// Like [`super::open`], but with segments that take several steps to compact.
fn open(disk: &SimDisk, run_id: u64) -> Result<(Store, RecoveryReport), Error> {
    let mut options = options(run_id);
    options.segment_bytes = Some(512 << 10);
    Store::open(Arc::new(disk.clone()), &owner(), options)
}

fn next_number(model: &Model) -> u64 {
    1 + model
        .stored
        .keys()
        .chain(&model.deleted)
        .chain(model.unknown.keys())
        .max()
        .unwrap_or(&0)
}

/// Fills segments with shards and tombstones, deletes most shards, and then compacts while it
/// continues to write and delete.
fn workload(disk: &SimDisk, model: &mut Model, seed: u64) -> Result<(), Error> {
    let mut random = TestRng(seed * 2 + 1);
    let (store, _) = open(disk, seed * 1000 + 1)?;
    for _ in 0..20 {
        let next = next_number(model);
        model.append(&store, next..next + 4, &mut random)?;
        let early_shard = model.stored.keys().copied().nth(to_usize(random.below(3)));
        model.delete(&store, &early_shard.into_iter().collect::<Vec<_>>())?;
    }
    let to_delete: Vec<u64> = model
        .stored
        .keys()
        .copied()
        .filter(|_| random.below(10) < 7)
        .collect();
    for group in to_delete.chunks(7) {
        model.delete(&store, group)?;
    }
    for _ in 0..12 {
        let progress = store.compact_step(1)?;
        assert!(progress.corrupt_shards.is_empty());
        let next = next_number(model);
        match random.below(4) {
            0 => model.append(&store, next..next + 2, &mut random)?,
            1 => {
                let position = to_usize(random.below(model.stored.len() as u64));
                let to_delete: Vec<u64> = model
                    .stored
                    .keys()
                    .copied()
                    .skip(position)
                    .take(1)
                    .collect();
                model.delete(&store, &to_delete)?;
            }
            _ => {}
        }
    }
    Ok(())
}

fn compact_fully(store: &Store) -> Result<u64, Error> {
    let mut freed = 0;
    for _ in 0..200 {
        let progress = store.compact_step(1)?;
        freed += progress.freed_segments;
        if !progress.has_more_work {
            return Ok(freed);
        }
    }
    panic!("compaction does not terminate");
}

/// Reopens a crashed volume and checks it against the model after each recovery. For some seeds,
/// the compaction that runs after a recovery crashes as well.
fn check_recovery(
    mut disk: SimDisk,
    model: &Model,
    seed: u64,
    crash_points: &mut BTreeSet<&'static str>,
) {
    for round in 0..seed % 5 {
        let (store, _) = open(&disk, seed * 100 + round).unwrap();
        model.check(&store, &format!("seed {seed}, run {round}"));
        disk.crash_at(disk.op_count() + 1 + (seed + 3 * round) % 9);
        let _ = compact_fully(&store);
        if disk.is_dead() {
            crash_points.insert(crash::last());
        }
        drop(store);
        disk = disk.crash(seed + round);
    }
    let (store, _) = open(&disk, seed * 100 + 50).unwrap();
    model.check(&store, &format!("seed {seed}"));
    compact_fully(&store).unwrap();
    model.check(&store, &format!("seed {seed}, compacted"));
    // Deleting the remaining shards and overwriting the free space must not resurrect any shard.
    let mut model = model.clone();
    let remaining: Vec<u64> = model.stored.keys().copied().collect();
    model.delete(&store, &remaining).unwrap();
    let mut random = TestRng(seed | 1);
    model.append(&store, 900_000..900_040, &mut random).unwrap();
    compact_fully(&store).unwrap();
    drop(store);
    let (store, _) = open(&disk.crash(seed ^ 9), seed * 100 + 60).unwrap();
    model.check(&store, &format!("seed {seed}, emptied"));
}

/// Crashes the workload at every disk operation after its initial writes, and collects the crash
/// points that were hit.
fn crash_at_every_operation(crash_points: &mut BTreeSet<&'static str>) {
    for (seed, torn_unit_bytes) in [(1, 4096), (2, 512), (3, 4096)] {
        let disk_options = pacsvault_simdisk::Options {
            torn_unit_bytes,
            ..Default::default()
        };
        let mut crash_op = 1;
        loop {
            let disk = SimDisk::new(disk_options.clone(), seed);
            Store::format(&disk, &identity()).unwrap();
            let mut model = Model::default();
            // Skip the first 80 operations. The `crashes` module covers crashes during such
            // appends and deletions.
            disk.crash_at(disk.op_count() + 80 + crash_op);
            let result = workload(&disk, &mut model, seed);
            if !disk.is_dead() {
                result.unwrap();
                break;
            }
            crash_points.insert(crash::last());
            for salt in 0..2 {
                check_recovery(
                    disk.crash_image(seed * 10_000 + crash_op * 10 + salt),
                    &model,
                    crash_op * 3 + salt,
                    crash_points,
                );
            }
            crash_op += 1;
        }
        assert!(crash_op > 40, "{crash_op} calls");
    }
}

#[test]
fn compaction_survives_crash_at_every_operation() {
    let mut crash_points = BTreeSet::new();
    crash_at_every_operation(&mut crash_points);
    for tag in &crash_points {
        println!("CRASH-CROSSED {tag}");
    }
    for tag in [
        "volume.compact.1",
        "volume.compact.2",
        "volume.compact.3",
        "volume.compact.4",
        "volume.reuse.1",
    ] {
        assert!(crash_points.contains(tag), "{tag} of {crash_points:?}");
    }
}

#[test]
fn torn_copy_does_not_lose_shard() {
    // Crash at each operation of the batch of copies, with many seeds, so that individual records
    // of the torn batch survive.
    let mut crashes_with_both_records = 0;
    for seed in 0..300 {
        let disk = formatted_disk();
        let (store, _) = super::open(&disk, 1).unwrap();
        (1..=12).for_each(|number| put(&store, number, 20_000).unwrap());
        store.delete(&[id(1), id(3), id(5)], LogIndex(1)).unwrap();
        disk.crash_at(disk.op_count() + 1 + seed % 2);
        assert!(store.compact_step(1).is_err());
        let disk = disk.crash(seed);
        let (store, _) = super::open(&disk, 2).unwrap();
        for number in [2, 4, 6, 7, 8, 9, 10, 11, 12] {
            assert_eq!(
                read_data(&store, number).unwrap(),
                shard(number, 20_000).1,
                "seed {seed}"
            );
        }
        crashes_with_both_records +=
            u64::from(!store.index().read().pending_tombstones(9).is_empty());
        // A deletion must take effect even if both records of the shard are on disk.
        store.delete(&[id(2), id(4)], LogIndex(2)).unwrap();
        compact_fully(&store).unwrap();
        let (store, _) = super::open(&disk.crash(seed), 3).unwrap();
        assert_eq!(
            store.list(None, 20),
            [6, 7, 8, 9, 10, 11, 12].map(id),
            "seed {seed}"
        );
    }
    assert!(
        crashes_with_both_records > 50,
        "{crashes_with_both_records} crashes left an original and its copy"
    );
}
