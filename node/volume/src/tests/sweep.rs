//! Tests that a sweep removes erased shards from the raw files and loses no other shard.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    crashes::{Model, TestRng, to_usize},
    *,
};
use crate::{Sweep, SweepStep, crash};

/// Returns whether shard `number` belongs to an erased study in these tests.
fn is_erased(number: u64) -> bool {
    number.is_multiple_of(7)
}

fn new_sweep() -> Sweep {
    Sweep::new(Box::new(|header| is_erased(header.id.write_id.time().0)))
}

/// Runs a sweep to its end, and calls `between_steps` after each step but the last.
fn sweep_with(
    store: &Store,
    mut between_steps: impl FnMut() -> Result<(), Error>,
) -> Result<SweepStep, Error> {
    let mut sweep = new_sweep();
    for _ in 0..1_000 {
        match store.sweep_step(&mut sweep)? {
            SweepStep::Read | SweepStep::Wrote { .. } => between_steps()?,
            end @ (SweepStep::Finished | SweepStep::Blocked { .. }) => return Ok(end),
        }
    }
    panic!("the sweep does not terminate");
}

fn sweep(store: &Store) -> Result<SweepStep, Error> {
    sweep_with(store, || Ok(()))
}

/// Returns the names of the files that contain a part of the given shards. It searches for 8 of
/// every 128 bytes of their data, which starts at a multiple of 4 bytes in a segment.
fn files_with_remains(disk: &SimDisk, shards: &[(u64, usize)]) -> Vec<String> {
    let to_word = |bytes: &[u8]| u64::from_le_bytes(bytes.try_into().unwrap());
    let mut words = BTreeSet::new();
    for &(number, len) in shards {
        let data = shard(number, len).1;
        words.extend(
            data.as_chunks::<8>()
                .0
                .iter()
                .step_by(16)
                .map(|bytes| to_word(bytes)),
        );
    }
    let has_remains = |name: &String| {
        let file = disk.open(name).unwrap();
        let mut bytes = vec![0; to_usize(file.len().unwrap())];
        file.read_at(0, &mut bytes).unwrap();
        bytes
            .windows(8)
            .step_by(4)
            .map(to_word)
            .any(|word| word != 0 && words.contains(&word))
    };
    disk.list_files()
        .unwrap()
        .into_iter()
        .filter(has_remains)
        .collect()
}

/// Leaves erased shards in finished segments, in the active segment, in spares and in the tails of
/// reused files. Returns the number and the length of each erased shard.
fn populate(store: &Store, model: &mut Model, seed: u64) -> Vec<(u64, usize)> {
    let mut random = TestRng(seed * 2 + 1);
    let mut lens = BTreeMap::new();
    for round in 0..9 {
        let first = 1 + 4 * round;
        model.append(store, first..first + 4, &mut random).unwrap();
        lens.extend(model.stored.clone());
        if round % 3 == 1 {
            let stored = model.stored.keys().copied();
            let most: Vec<u64> = stored.filter(|_| random.below(4) > 0).collect();
            model.delete(store, &most).unwrap();
            store.compact_step(1 << 20).unwrap();
            store.save_checkpoints().unwrap();
        }
    }
    lens.retain(|number, _| is_erased(*number));
    model
        .delete(store, &lens.keys().copied().collect::<Vec<_>>())
        .unwrap();
    lens.into_iter().collect()
}

#[test]
fn sweep_removes_erased_shards_from_all_files() {
    for seed in 0..40 {
        let mut disk = formatted_disk();
        let mut store = open(&disk, 1).unwrap().0;
        let mut model = Model::default();
        let erased = populate(&store, &mut model, seed);
        assert!(
            !files_with_remains(&disk, &erased).is_empty(),
            "seed {seed}"
        );
        if seed % 2 == 1 {
            disk = disk.crash(seed);
            store = open(&disk, 2).unwrap().0;
        }
        // Concurrent writes reuse the files that the sweep frees.
        let mut random = TestRng(seed | 1);
        let mut next = 7_001;
        let write = || {
            next += 7;
            let count = u64::from(seed % 4 > 1 && next < 7_200);
            model.append(&store, next..next + count, &mut random)
        };
        assert_eq!(
            sweep_with(&store, write).unwrap(),
            SweepStep::Finished,
            "seed {seed}"
        );
        model.check(&store, &format!("seed {seed}"));
        let disk = disk.crash(seed);
        assert_eq!(files_with_remains(&disk, &erased), [""; 0], "seed {seed}");
        let (store, recovery) = open(&disk, 3).unwrap();
        assert_eq!((recovery.corrupt_ranges, recovery.void_records), (0, 0));
        model.check(&store, &format!("seed {seed}, reopened"));
    }
}

#[test]
fn sweep_copies_only_segments_with_erased_shards() {
    let disk = formatted_disk();
    let (store, _) = open(&disk, 1).unwrap();
    (1..=12).for_each(|number| put(&store, number, 30_000).unwrap());
    store.delete(&[id(2), id(7)], LogIndex(1)).unwrap();
    let before = segment_files(&disk);
    let location = store.index().read().find(id(8)).unwrap();
    assert_eq!(sweep(&store).unwrap(), SweepStep::Finished);
    let after = segment_files(&disk);
    let freed: Vec<&String> = before.iter().filter(|name| !after.contains(name)).collect();
    assert_eq!(freed, [&crate::format::segment_name(location.sequence())]);
}

#[test]
fn corrupt_live_shard_blocks_sweep_until_it_is_repaired() {
    let disk = formatted_disk();
    let (store, _) = open(&disk, 1).unwrap();
    (6..=8).for_each(|number| put(&store, number, 20_000).unwrap());
    store.delete(&[id(7)], LogIndex(1)).unwrap();
    let location = store.index().read().find(id(6)).unwrap();
    let name = crate::format::segment_name(location.sequence());
    assert!(disk.flip_bit(&name, location.offset() + 5_000, 1));
    assert_eq!(sweep(&store).unwrap(), SweepStep::Blocked { segments: 1 });
    assert!(
        store.contains(id(6)),
        "the corrupt shard must not be dropped"
    );
    put(&store, 6, 20_000).unwrap();
    assert_eq!(sweep(&store).unwrap(), SweepStep::Finished);
    assert_eq!(files_with_remains(&disk, &[(7, 20_000)]), [""; 0]);
}

#[test]
fn sweep_removes_torn_records() {
    for seed in 0..60 {
        let disk_options = pacsvault_simdisk::Options {
            torn_unit_bytes: 512,
            ..Default::default()
        };
        let disk = SimDisk::new(disk_options, seed);
        Store::format(&disk, &identity()).unwrap();
        let (store, _) = open(&disk, 1).unwrap();
        put(&store, 1, 9_000).unwrap();
        disk.crash_at(disk.op_count() + 1 + seed % 2);
        store.append(&[shard(2, 700), shard(7, 9_000), shard(14, 9_000)]);
        let disk = disk.crash(seed);
        let (store, _) = open(&disk, 2).unwrap();
        store.delete(&[id(7), id(14)], LogIndex(1)).unwrap();
        assert_eq!(sweep(&store).unwrap(), SweepStep::Finished, "seed {seed}");
        let disk = disk.crash(seed);
        let remains = files_with_remains(&disk, &[(7, 9_000), (14, 9_000)]);
        assert_eq!(remains, [""; 0], "seed {seed}");
        let (store, _) = open(&disk, 3).unwrap();
        assert_eq!(read_data(&store, 1).unwrap(), shard(1, 9_000).1);
    }
}

#[test]
fn sweep_survives_crash_at_every_operation() {
    let mut crash_points = BTreeSet::new();
    for (seed, torn_unit_bytes) in [(1, 4096), (2, 512), (3, 512)] {
        for crash_op in 1.. {
            let disk_options = pacsvault_simdisk::Options {
                torn_unit_bytes,
                ..Default::default()
            };
            let mut disk = SimDisk::new(disk_options, seed);
            Store::format(&disk, &identity()).unwrap();
            let mut store = open(&disk, 1).unwrap().0;
            let mut model = Model::default();
            let erased = populate(&store, &mut model, seed);
            if seed == 3 {
                disk = disk.restart();
                store = open(&disk, 2).unwrap().0;
            }
            disk.crash_at(disk.op_count() + crash_op);
            let result = sweep(&store);
            if !disk.is_dead() {
                assert_eq!(result.unwrap(), SweepStep::Finished);
                break;
            }
            crash_points.insert(crash::last());
            let context = format!("seed {seed}, operation {crash_op}");
            let disk = disk.crash(crash_op);
            let (store, _) = open(&disk, 3).unwrap();
            model.check(&store, &context);
            assert_eq!(sweep(&store).unwrap(), SweepStep::Finished, "{context}");
            let disk = disk.crash(crash_op + 1);
            assert_eq!(files_with_remains(&disk, &erased), [""; 0], "{context}");
            model.check(&open(&disk, 4).unwrap().0, &context);
        }
    }
    for tag in &crash_points {
        println!("CRASH-CROSSED {tag}");
    }
    for tag in ["volume.sweep.1", "volume.sweep.2", "volume.sweep.3"] {
        assert!(crash_points.contains(tag), "{tag} of {crash_points:?}");
    }
}
