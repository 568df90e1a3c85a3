//! Simulates a power loss at every disk operation of a workload. Acknowledged writes must survive,
//! and every other write must be either complete or absent.

use std::collections::{BTreeMap, BTreeSet};

use super::*;
use crate::crash;

/// A reference model that records the results that the workload received.
#[derive(Default, Clone)]
pub(super) struct Model {
    /// The lengths of the acknowledged shards, by shard number.
    pub(super) stored: BTreeMap<u64, usize>,
    /// The numbers of the shards whose deletion was acknowledged.
    pub(super) deleted: BTreeSet<u64>,
    /// The lengths of the shards whose write or deletion has an unknown outcome.
    pub(super) unknown: BTreeMap<u64, usize>,
    /// The values that the state file may have: the last acknowledged one, and any saved since with
    /// an unknown outcome.
    state_file_values: Vec<Option<Vec<u8>>>,
}

/// A xorshift random number generator.
pub(super) struct TestRng(pub(super) u64);

impl TestRng {
    pub(super) fn below(&mut self, limit: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 % limit
    }
}

pub(super) fn to_usize(number: u64) -> usize {
    usize::try_from(number).unwrap()
}

impl Model {
    pub(super) fn append(
        &mut self,
        store: &Store,
        numbers: std::ops::Range<u64>,
        random: &mut TestRng,
    ) -> Result<(), Error> {
        let lens: Vec<(u64, usize)> = numbers
            .map(|number| (number, 1 + to_usize(random.below(30_000))))
            .collect();
        self.unknown.extend(lens.iter().copied());
        let shards: Vec<_> = lens
            .iter()
            .map(|&(number, len)| shard(number, len))
            .collect();
        for (result, (number, len)) in store.append(&shards).into_iter().zip(lens) {
            result?;
            self.unknown.remove(&number);
            self.stored.insert(number, len);
        }
        Ok(())
    }

    pub(super) fn delete(&mut self, store: &Store, numbers: &[u64]) -> Result<(), Error> {
        for number in numbers {
            if let Some(len) = self.stored.remove(number) {
                self.unknown.insert(*number, len);
            }
        }
        let ids: Vec<_> = numbers.iter().map(|&number| id(number)).collect();
        store.delete(&ids, LogIndex(7))?;
        for number in numbers {
            self.unknown.remove(number);
            self.deleted.insert(*number);
        }
        Ok(())
    }

    fn save_state_file(&mut self, store: &Store, random: &mut TestRng) -> Result<(), Error> {
        let value = pseudorandom_bytes(random.below(1 << 40), to_usize(random.below(9000)));
        if self.state_file_values.is_empty() {
            self.state_file_values.push(None);
        }
        self.state_file_values.push(Some(value.clone()));
        store.save_state_file("scrub", &value)?;
        self.state_file_values = vec![Some(value)];
        Ok(())
    }

    pub(super) fn check(&self, store: &Store, context: &str) {
        let value = store.load_state_file("scrub");
        assert!(
            self.state_file_values.contains(&value)
                || (self.state_file_values.is_empty() && value.is_none()),
            "{context}: {value:?}"
        );
        for (&number, &len) in &self.stored {
            let data = read_data(store, number);
            let data = data
                .unwrap_or_else(|error| panic!("{context}: acknowledged shard {number}: {error}"));
            assert_eq!(data, shard(number, len).1, "{context}: shard {number}");
        }
        for &number in &self.deleted {
            assert!(
                !store.contains(id(number)),
                "{context}: deleted shard {number} reappeared"
            );
        }
        for (&number, &len) in &self.unknown {
            match read_data(store, number) {
                Ok(data) => assert_eq!(
                    data,
                    shard(number, len).1,
                    "{context}: shard {number} is incomplete"
                ),
                Err(error) => assert!(
                    matches!(error, Error::NotFound { .. }),
                    "{context}: shard {number}: {error}"
                ),
            }
        }
    }
}

/// Opens the volume, formatting it if necessary, and runs a random sequence of appends, deletions,
/// compaction steps, state file saves and process restarts.
fn workload(disk: &mut SimDisk, model: &mut Model, seed: u64, steps: u64) -> Result<(), Error> {
    let mut random = TestRng(seed * 2 + 1);
    let mut run_id = seed * 1000 + 1;
    let open_or_format = |disk: &SimDisk, run_id: u64| match open(disk, run_id) {
        Err(Error::NotFormatted) => {
            Store::format(disk, &identity())?;
            open(disk, run_id)
        }
        other => other,
    };
    let (mut store, _) = open_or_format(disk, run_id)?;
    let mut next = 1 + model
        .stored
        .keys()
        .chain(model.deleted.iter())
        .chain(model.unknown.keys())
        .max()
        .unwrap_or(&0);
    for _ in 0..steps {
        match random.below(11) {
            0..4 => {
                let count = 1 + random.below(4);
                model.append(&store, next..next + count, &mut random)?;
                next += count;
            }
            4 | 5 => {
                let stride = 1 + to_usize(random.below(2));
                let numbers = model
                    .stored
                    .keys()
                    .copied()
                    .step_by(stride)
                    .take(to_usize(1 + random.below(5)));
                model.delete(&store, &numbers.collect::<Vec<u64>>())?;
            }
            6 => {
                store.prepare_spare()?;
                store.save_checkpoints()?;
            }
            7 | 8 => drop(store.compact_step(1)?),
            9 => model.save_state_file(&store, &mut random)?,
            _ => {
                drop(store);
                // Restart the process without a power loss. The new process must not acknowledge
                // data that is only in the page cache.
                *disk = if random.below(2) == 0 {
                    disk.restart()
                } else {
                    disk.clone()
                };
                run_id += 1;
                store = open(disk, run_id)?.0;
                model.check(&store, "after a restart");
            }
        }
    }
    Ok(())
}

/// Reopens a crashed volume, checks it against the model, runs more operations and checks it again.
/// For some seeds, recovery itself crashes first.
fn check_recovery(
    mut disk: SimDisk,
    mut model: Model,
    seed: u64,
    crash_points: &mut BTreeSet<&'static str>,
) {
    for round in 0..seed % 4 {
        disk.crash_at(1 + round);
        let result = open(&disk, seed * 100 + round).map(|(store, _)| {
            let mut random = TestRng(seed | 1);
            let _ = model.append(
                &store,
                100_000 + 10 * round..100_003 + 10 * round,
                &mut random,
            );
        });
        if disk.is_dead() {
            crash_points.insert(crash::last());
        }
        drop(result);
        disk = disk.crash(seed + round);
    }
    let context = format!("seed {seed}");
    match open(&disk, seed * 100 + 50) {
        Ok((store, _)) => {
            model.check(&store, &context);
            // Resolve the unknown outcomes by writing those shards again.
            for (number, len) in std::mem::take(&mut model.unknown) {
                put(&store, number, len)
                    .unwrap_or_else(|error| panic!("{context}: repeat of {number}: {error}"));
                model.stored.insert(number, len);
                model.deleted.remove(&number);
            }
            drop(store);
            workload(&mut disk, &mut model, seed + 77, 6)
                .unwrap_or_else(|error| panic!("{context}: volume is unusable: {error}"));
        }
        Err(Error::NotFormatted) => {
            assert!(model.stored.is_empty(), "{context}");
            let mut empty_model = model;
            workload(&mut disk, &mut empty_model, seed, 3).unwrap();
            return;
        }
        Err(error) => panic!("{context}: cannot open: {error:?}"),
    }
    let (store, _) = open(&disk.crash(seed ^ 5), seed * 100 + 60).unwrap();
    model.check(&store, &context);
}

#[test]
fn acknowledged_writes_survive_crash_at_every_operation() {
    let mut crash_points = BTreeSet::new();
    for (seed, torn_unit_bytes) in [(1, 4096), (2, 512), (3, 4096), (4, 512)] {
        let disk_options = pacsvault_simdisk::Options {
            torn_unit_bytes,
            ..Default::default()
        };
        let mut crash_op = 1;
        loop {
            let mut disk = SimDisk::new(disk_options.clone(), seed);
            let mut model = Model::default();
            disk.crash_at(crash_op);
            let result = workload(&mut disk, &mut model, seed, 40);
            if !disk.is_dead() {
                result.unwrap();
                break;
            }
            crash_points.insert(crash::last());
            for salt in 0..3 {
                check_recovery(
                    disk.crash_image(seed * 10_000 + crash_op * 10 + salt),
                    model.clone(),
                    crash_op * 4 + salt,
                    &mut crash_points,
                );
            }
            crash_op += 1;
        }
    }
    crash_in_prepared_scenarios(&mut crash_points);
    crash_points.extend(super::requested_compaction::crash_at_every_operation());
    let sources = [
        include_str!("../atomic_file.rs"),
        include_str!("../health.rs"),
        include_str!("../identity.rs"),
        include_str!("../metadata_repair.rs"),
        include_str!("../recovery.rs"),
        include_str!("../recycler.rs"),
        include_str!("../segment_log.rs"),
        include_str!("../spare.rs"),
        include_str!("../writer.rs"),
    ];
    let tags = |source: &'static str| {
        source
            .split("CRASH(")
            .skip(1)
            .map(|rest| rest.split(')').next().unwrap())
    };
    let tags: BTreeSet<&str> = sources.into_iter().flat_map(tags).collect();
    for tag in &crash_points {
        println!("CRASH-CROSSED {tag}");
    }
    let missing: Vec<_> = tags.difference(&crash_points).collect();
    assert!(missing.is_empty(), "no crash at {missing:?}");
    assert!(tags.len() >= 30, "{tags:?}");
}

/// Covers the crash points that are reached only after an injected fault or from a specially
/// prepared state.
fn crash_in_prepared_scenarios(crash_points: &mut BTreeSet<&'static str>) {
    use pacsvault_simdisk::OpKind;
    use std::io::ErrorKind;
    let mut crash_at_every_operation = |prepare: &dyn Fn() -> SimDisk, work: &dyn Fn(&SimDisk)| {
        for crash_op in 1.. {
            let disk = prepare();
            let before = disk.op_count();
            disk.crash_at(before + crash_op);
            work(&disk);
            if !disk.is_dead() {
                break;
            }
            crash_points.insert(crash::last());
            let crashed_disk = disk.crash(crash_op);
            if open(&crashed_disk, 5).is_err() {
                Store::format(&crashed_disk, &identity()).unwrap();
            }
            let (store, _) = open(&crashed_disk, 6).unwrap();
            put(&store, 77, 100).unwrap();
        }
    };
    let half_formatted = || {
        let disk = SimDisk::new(pacsvault_simdisk::Options::default(), 1);
        disk.create("volume.id.tmp", 4096).unwrap();
        disk
    };
    // In one segment of five shards, three are deleted, one must be moved, and one is corrupt and
    // prevents the segment from being freed.
    let mostly_obsolete = || {
        let disk = formatted_disk();
        let (store, _) = open(&disk, 1).unwrap();
        (1..=12).for_each(|number| put(&store, number, 20_000).unwrap());
        store.delete(&[id(1), id(2), id(3)], LogIndex(1)).unwrap();
        let segment = segment_files(&disk).remove(0);
        disk.flip_bit(&segment, 8192 + 3 * 20_480 + 9000, 0);
        disk
    };
    crash_at_every_operation(&mostly_obsolete, &|disk| {
        if let Ok((store, _)) = open(disk, 2)
            && let Ok(progress) = store.compact_step(1)
        {
            assert_eq!(
                (progress.moved_shards, progress.corrupt_shards),
                (1, vec![id(4)])
            );
        }
    });
    // One segment is obsolete except for a tombstone for a record in a live segment.
    let pinned = || {
        let disk = formatted_disk();
        let (store, _) = open(&disk, 1).unwrap();
        (1..=11).for_each(|number| put(&store, number, 20_000).unwrap());
        store.delete(&[id(1)], LogIndex(1)).unwrap();
        (12..=20).for_each(|number| put(&store, number, 20_000).unwrap());
        store
            .delete(&(11..=20).map(id).collect::<Vec<_>>(), LogIndex(2))
            .unwrap();
        disk
    };
    crash_at_every_operation(&pinned, &|disk| {
        if let Ok((store, _)) = open(disk, 2)
            && store.compact_step(1).is_ok()
        {
            assert_eq!(store.list(None, 30), (2..=10).map(id).collect::<Vec<_>>());
        }
    });
    let corrupt_header = || {
        let disk = formatted_disk();
        let (store, _) = open(&disk, 1).unwrap();
        (1..=3).for_each(|number| put(&store, number, 20_000).unwrap());
        disk.flip_bit(&segment_files(&disk).remove(0), 4096 + 40, 1);
        disk
    };
    crash_at_every_operation(&corrupt_header, &|disk| {
        if let Ok((store, _)) = open(disk, 2)
            && let Ok(repaired) = store.repair_segment_metadata()
        {
            assert_eq!(
                (repaired, store.list(None, 30)),
                (1, (1..=3).map(id).collect::<Vec<_>>())
            );
        }
    });
    // Sectors 0 and 1 contain the segment header, and sectors 2 to 6 the shard that the first run
    // wrote. Sectors 7 and 8 contain the two copies of the mark, the record with which the second
    // run continues the log.
    let corrupt_mark = || {
        let disk = formatted_disk();
        put(&open(&disk, 1).unwrap().0, 1, 20_000).unwrap();
        let (store, _) = open(&disk, 2).unwrap();
        (2..=3).for_each(|number| put(&store, number, 20_000).unwrap());
        disk.flip_bit(&segment_files(&disk).remove(0), 7 * 4096 + 100, 1);
        disk
    };
    crash_at_every_operation(&corrupt_mark, &|disk| {
        if let Ok((store, _)) = open(disk, 3) {
            assert_eq!(
                store.list(None, 30),
                (1..=3).map(id).collect::<Vec<_>>(),
                "recovery must use the other copy"
            );
            disk.flip_bit(&segment_files(disk).remove(0), 8 * 4096 + 100, 1);
            if let Ok(repaired) = store.repair_segment_metadata() {
                assert_eq!(repaired, 1, "only the copy that recovery found is repaired");
            }
        }
    });
    let many_segments = || {
        let disk = formatted_disk();
        let (store, _) = open(&disk, 1).unwrap();
        (1..=40).for_each(|number| put(&store, number, 20_000).unwrap());
        disk
    };
    crash_at_every_operation(&many_segments, &|disk| {
        if let Ok((store, _)) = open(disk, 2) {
            let _ = store.delete(&(1..=40).map(id).collect::<Vec<_>>(), LogIndex(2));
        }
    });
    crash_at_every_operation(&formatted_disk, &|disk| {
        if let Ok((store, _)) = open(disk, 2) {
            let _ = disk.create("scrub.note.tmp", 10);
            let _ = store.save_state_file("scrub", b"cursor");
        }
    });
    crash_at_every_operation(&half_formatted, &|disk| {
        drop(Store::format(disk, &identity()))
    });
    let corrupt_identity = || {
        let disk = formatted_disk();
        assert!(disk.flip_bit(crate::format::IDENTITY_NAME, 40, 0));
        disk
    };
    crash_at_every_operation(&corrupt_identity, &|disk| drop(open(disk, 1)));
    crash_at_every_operation(&formatted_disk, &|disk| {
        if let Ok((store, _)) = open(disk, 1) {
            disk.fail(OpKind::Create, 1, ErrorKind::StorageFull);
            let _ = put(&store, 1, 100);
        }
    });
    // The first write is the segment header, and the second is the batch.
    crash_at_every_operation(&formatted_disk, &|disk| {
        if let Ok((store, _)) = open(disk, 1) {
            disk.fail(OpKind::Write, 2, ErrorKind::OutOfMemory);
            let _ = (put(&store, 1, 100), put(&store, 2, 100));
        }
    });
}

#[test]
fn torn_segment_header_does_not_affect_records() {
    // Crash at each operation of creating the first two segments, with many seeds.
    for seed in 0..150_u64 {
        let disk = formatted_disk();
        let (store, _) = open(&disk, 1).unwrap();
        let start = disk.op_count();
        disk.crash_at(start + 1 + seed % 12);
        let mut acknowledged = Vec::new();
        for number in 0..3 {
            if put(&store, number, 90_000).is_ok() {
                acknowledged.push(number);
            }
        }
        let (store, recovery) = open(&disk.crash(seed), 2).unwrap();
        assert_eq!(recovery.damaged_segments, 0, "seed {seed}");
        for number in acknowledged {
            assert_eq!(
                read_data(&store, number).unwrap(),
                shard(number, 90_000).1,
                "seed {seed}"
            );
        }
    }
}

#[test]
fn recovery_syncs_cached_records_before_acknowledging_retry() {
    for seed in 0..50 {
        let disk = formatted_disk();
        let (store, _) = open(&disk, 1).unwrap();
        put(&store, 1, 100).unwrap();
        // The next batch consists of a write and a sync. The process crashes between them, without
        // a power loss.
        disk.crash_at(disk.op_count() + 2);
        assert!(put(&store, 2, 20_000).is_err());
        let disk = disk.restart();
        disk.crash_at(u64::MAX);
        let (store, recovery) = open(&disk, 2).unwrap();
        assert_eq!(recovery.shards, 2, "the record was still in the page cache");
        let ops = disk.op_count();
        put(&store, 2, 20_000).unwrap();
        assert_eq!(disk.op_count(), ops, "acknowledged without a write");
        let (store, _) = open(&disk.crash(seed), 3).unwrap();
        assert_eq!(
            read_data(&store, 2).unwrap(),
            shard(2, 20_000).1,
            "seed {seed}"
        );
    }
}

#[test]
fn torn_record_stays_void_after_later_batches() {
    let mut torn_records = 0;
    for seed in 0..200 {
        let disk = formatted_disk();
        let (store, _) = open(&disk, 1).unwrap();
        put(&store, 1, 100).unwrap();
        disk.crash_at(disk.op_count() + 1 + seed % 2);
        let batch: Vec<_> = (10..15).map(|number| shard(number, 12_000)).collect();
        assert!(store.append(&batch).iter().all(Result::is_err));
        let disk = disk.crash(seed);
        let (store, recovery) = open(&disk, 2).unwrap();
        torn_records += recovery.void_records;
        let recovered = store.list(None, 99);
        // Write two batches, so that the second declares the first and all earlier batches durable.
        put(&store, 100, 50).unwrap();
        put(&store, 101, 50).unwrap();
        let (store, recovery) = open(&disk.restart(), 3).unwrap();
        assert_eq!(recovery.void_records, 0);
        assert_eq!(
            store.list(None, 99),
            [&recovered[..], &[id(100), id(101)]].concat(),
            "seed {seed}"
        );
        for number in 10..15 {
            match read_data(&store, number) {
                Ok(bytes) => assert_eq!(bytes, shard(number, 12_000).1),
                Err(error) => assert!(
                    matches!(error, Error::NotFound { .. }),
                    "seed {seed}: {error}"
                ),
            }
        }
    }
    assert!(torn_records > 50, "{torn_records} torn records");
}
