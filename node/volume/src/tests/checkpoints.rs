//! Tests that recovery produces the same state with and without checkpoints, and that it
//! ignores invalid checkpoints.

use std::{collections::BTreeSet, io};

use pacsvault_ports::disk::{Disk, DiskFile, DiskSpace};
use parking_lot::Mutex;

use super::{
    crashes::{Model, TestRng, to_usize},
    *,
};
use crate::crash;

fn checkpoints(disk: &SimDisk) -> Vec<String> {
    disk.list_files()
        .unwrap()
        .into_iter()
        .filter(|name| name.starts_with("index-") && !name.ends_with(".tmp"))
        .collect()
}

pub(super) fn remove_checkpoints(disk: &SimDisk) {
    checkpoints(disk)
        .iter()
        .for_each(|name| disk.remove(name).unwrap());
}

fn read_file(disk: &SimDisk, name: &str) -> Vec<u8> {
    let file = disk.open(name).unwrap();
    let mut bytes = vec![0; to_usize(file.len().unwrap())];
    file.read_at(0, &mut bytes).unwrap();
    bytes
}

/// Describes the recovered state of a volume in a form that can be compared.
fn describe_state(store: &Store) -> Vec<String> {
    let table = store.index().read();
    let locations = store
        .list(None, usize::MAX)
        .into_iter()
        .map(|id| format!("{id} {:?}", table.find(id)));
    let segments = table.segments.iter().map(|(sequence, segment)| {
        let live = (segment.live_records, segment.live_bytes);
        let targets = &segment.invalidators;
        let damaged = segment.is_damaged;
        format!(
            "{sequence}: {live:?} {targets:?} {damaged} {:?} {:?}",
            segment.header, segment.marks
        )
    });
    let writer = store.log().inspect_writer();
    let pending_mark = writer
        .pending_mark
        .iter()
        .map(|mark| format!("{} {:?}", mark.previous_run_id, mark.voids));
    locations
        .chain(segments)
        .chain(pending_mark)
        .chain([format!("{:?}", table.pending_tombstones(usize::MAX))])
        .collect()
}

/// Asserts that recovery produces the same state with and without checkpoints. Returns the number
/// of checkpoints that were used.
fn assert_same_recovery(disk: &SimDisk, context: &str) -> u64 {
    let (with_checkpoints, report) = open(disk, 9001).unwrap();
    let state_with_checkpoints = describe_state(&with_checkpoints);
    let names = checkpoints(disk);
    drop(with_checkpoints);
    remove_checkpoints(disk);
    let (without_checkpoints, full_scan_report) = open(disk, 9002).unwrap();
    assert_eq!(full_scan_report.checkpoints, 0);
    assert_eq!(
        state_with_checkpoints,
        describe_state(&without_checkpoints),
        "{context}"
    );
    assert_eq!(
        (report.shards, report.live_bytes),
        (full_scan_report.shards, full_scan_report.live_bytes),
        "{context}"
    );
    assert_eq!(
        (report.void_records, report.corrupt_ranges),
        (
            full_scan_report.void_records,
            full_scan_report.corrupt_ranges
        ),
        "{context}"
    );
    let newest = segment_files(disk)
        .pop()
        .map(|name| name.replace("seg-", "index-"));
    let finished_checkpoints: Vec<String> = names
        .into_iter()
        .filter(|name| Some(name) != newest.as_ref())
        .collect();
    assert_eq!(
        checkpoints(disk),
        finished_checkpoints,
        "{context}: exactly the same checkpoints must be recreated"
    );
    report.checkpoints
}

/// Returns a disk with four finished segments of five shards each, and an active segment. It
/// includes tombstones for records in other segments.
fn filled_disk() -> SimDisk {
    let disk = formatted_disk();
    let (store, _) = open(&disk, 1).unwrap();
    (1..=12).for_each(|number| put(&store, number, 20_000).unwrap());
    store.delete(&[id(2), id(3), id(8)], LogIndex(1)).unwrap();
    (13..=23).for_each(|number| put(&store, number, 20_000).unwrap());
    store.save_checkpoints().unwrap();
    assert_eq!(
        (segment_files(&disk).len(), checkpoints(&disk).len()),
        (5, 4)
    );
    disk
}

#[test]
fn recovery_from_checkpoints_matches_full_scan() {
    let mut checkpoints_used = 0;
    let mut crashes = 0;
    for seed in 1..=60 {
        let mut random = TestRng(seed * 7919);
        let mut model = Model::default();
        let mut disk = formatted_disk();
        let mut next = 1;
        let mut run_id = 1;
        let mut store = open(&disk, run_id).unwrap().0;
        for step in 0..60 {
            let context = format!("seed {seed}, step {step}");
            if random.below(12) == 0 {
                disk.crash_at(disk.op_count() + 1 + random.below(12));
            }
            let result = match random.below(12) {
                0..6 => {
                    next += 4;
                    model.append(&store, next - 4..next, &mut random)
                }
                6 | 7 => {
                    let stride = 1 + to_usize(random.below(3));
                    let to_delete: Vec<u64> = model
                        .stored
                        .keys()
                        .copied()
                        .step_by(stride)
                        .take(6)
                        .collect();
                    model.delete(&store, &to_delete)
                }
                8 => store.checkpointer().save(1 + random.below(100_000)),
                9 => store.compact_step(1).map(drop),
                // This error is a placeholder that selects the restart below.
                _ => Err(Error::NotFormatted),
            };
            if result.is_ok() {
                continue;
            }
            // Simulate either a power loss or a process restart.
            crashes += u64::from(disk.is_dead());
            disk.crash_at(u64::MAX);
            drop(store);
            disk = if disk.is_dead() || random.below(2) == 0 {
                disk.crash(seed + step)
            } else {
                disk.restart()
            };
            checkpoints_used += assert_same_recovery(&disk.crash_image(step), &context);
            run_id += 1;
            store = open(&disk, seed * 1000 + run_id).unwrap().0;
            model.check(&store, &context);
        }
    }
    assert!(
        checkpoints_used > 2000 && crashes > 100,
        "{checkpoints_used} checkpoints were used, after {crashes} crashes"
    );
}

/// A disk that runs a hook while the first checkpoint is being saved.
struct HookedDisk {
    disk: SimDisk,
    hook: Mutex<Option<Box<dyn FnOnce() + Send>>>,
}

impl Disk for HookedDisk {
    fn create(&self, name: &str, len_bytes: u64) -> io::Result<Arc<dyn DiskFile>> {
        let file = self.disk.create(name, len_bytes)?;
        let hook = name
            .starts_with("index-")
            .then(|| self.hook.lock().take())
            .flatten();
        hook.into_iter().for_each(|callback| callback());
        Ok(file)
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        self.disk.open(name)
    }

    fn list_files(&self) -> io::Result<Vec<String>> {
        self.disk.list_files()
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.disk.rename(from, to)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.disk.remove(name)
    }

    fn sync_dir(&self) -> io::Result<()> {
        self.disk.sync_dir()
    }

    fn space(&self) -> io::Result<DiskSpace> {
        self.disk.space()
    }
}

#[test]
fn concurrent_checkpoint_saves_do_not_poison_volume() {
    let disk = formatted_disk();
    let hooked_disk = Arc::new(HookedDisk {
        disk: disk.clone(),
        hook: Mutex::default(),
    });
    let store = Arc::new(
        Store::open(hooked_disk.clone(), &owner(), options(1))
            .unwrap()
            .0,
    );
    put(&store, 1, 20_000).unwrap();
    let other = store.clone();
    *hooked_disk.hook.lock() = Some(Box::new(move || {
        // Finish the segment and start a second save while the first is in progress.
        (2..=8).for_each(|number| put(&other, number, 20_000).unwrap());
        other.save_checkpoints().unwrap();
    }));
    store.checkpointer().save(1).unwrap();
    put(&store, 9, 20_000).unwrap();
    assert!(hooked_disk.hook.lock().is_none() && !checkpoints(&disk).is_empty());
}

#[test]
fn checkpoints_reduce_recovery_reads_and_memory_use() {
    let disk = filled_disk();
    let copy = disk.crash_image(1);
    remove_checkpoints(&copy);
    let (_, full_scan_report) = open(&copy, 2).unwrap();
    let (store, report) = open(&disk, 2).unwrap();
    assert_eq!(
        (
            report.segments,
            report.checkpoints,
            full_scan_report.checkpoints
        ),
        (5, 4, 0)
    );
    assert!(
        report.read_bytes < full_scan_report.read_bytes / 2,
        "{} of {} bytes",
        report.read_bytes,
        full_scan_report.read_bytes
    );
    // These shards fill the rest of the active segment and two more.
    (30..=42).for_each(|number| put(&store, number, 20_000).unwrap());
    assert!(store.wants_checkpoint());
    store.save_checkpoints().unwrap();
    assert!(!store.wants_checkpoint());
    let table = store.index().read();
    let with_changes: Vec<u64> = table
        .segments
        .iter()
        .filter(|(_, segment)| segment.changes.is_some())
        .map(|(sequence, _)| *sequence)
        .collect();
    assert_eq!(
        with_changes,
        [*table.segments.last_key_value().unwrap().0],
        "only the newest segment keeps its changes"
    );
}

#[test]
fn corrupt_checkpoint_is_rebuilt() {
    let disk = filled_disk();
    let name = checkpoints(&disk).remove(1);
    let original = read_file(&disk, &name);
    let replace = |bytes: &[u8]| {
        disk.remove(&name).unwrap();
        disk.create(&name, bytes.len() as u64)
            .unwrap()
            .write_at(0, &[bytes])
            .unwrap();
    };
    let assert_ignored = |context: &str| {
        assert_eq!(open(&disk, 2).unwrap().1.checkpoints, 3, "{context}");
        assert_eq!(
            read_file(&disk, &name),
            original,
            "{context}: the checkpoint must be rebuilt"
        );
        assert_eq!(assert_same_recovery(&disk.crash_image(1), context), 4);
    };
    for position in (0..original.len() as u64).step_by(13) {
        assert!(disk.flip_bit(&name, position, 5));
        assert_ignored(&format!("byte {position}"));
    }
    for len in [0, 3, 4, 400, original.len() - 32, original.len() - 1] {
        replace(&original[..len]);
        assert_ignored(&format!("{len} bytes"));
    }
    replace(&[&original[..], &[0; 32]].concat());
    assert_ignored("longer");
    replace(&vec![0; 200_000]);
    assert_ignored("longer than its segment");
    replace(&read_file(&disk, &checkpoints(&disk)[0]));
    assert_ignored("checkpoint of another segment");
    disk.fail_reads_at(&name, 0);
    assert_ignored("unreadable");
}

/// If the layout changed without a new version number, old checkpoints would be misinterpreted.
#[test]
fn checkpoint_layout_changes_only_with_version() {
    let disk = filled_disk();
    let contents: Vec<u8> = checkpoints(&disk)
        .iter()
        .flat_map(|name| read_file(&disk, name))
        .collect();
    assert_eq!(
        (contents[8], Digest::of(&contents).to_string().as_str()),
        (
            1,
            "87b1d1be7e8c392fbacd6c20bfcbf9295fbe8f94d7487c985c69a10d3af11b5d"
        )
    );
}

#[test]
fn checkpoint_of_another_volume_is_ignored() {
    let disk = filled_disk();
    let other = SimDisk::new(pacsvault_simdisk::Options::default(), 1);
    Store::format(
        &other,
        &Identity {
            incarnation: Incarnation([7; 16]),
            ..identity()
        },
    )
    .unwrap();
    for name in disk
        .list_files()
        .unwrap()
        .iter()
        .filter(|name| *name != "volume.id")
    {
        let bytes = read_file(&disk, name);
        other
            .create(name, bytes.len() as u64)
            .unwrap()
            .write_at(0, &[&bytes])
            .unwrap();
    }
    let (_, report) = open(&other, 2).unwrap();
    assert_eq!((report.shards, report.checkpoints), (20, 0));
    assert_eq!(
        open(&other, 3).unwrap().1.checkpoints,
        4,
        "the checkpoints were rebuilt for this volume"
    );
}

#[test]
fn checkpoint_is_ignored_if_its_last_record_is_missing() {
    let disk = filled_disk();
    let last = open(&disk, 2)
        .unwrap()
        .0
        .index()
        .read()
        .find(id(10))
        .unwrap();
    disk.flip_bit(&segment_files(&disk)[1], last.offset() + 70, 1);
    let (store, report) = open(&disk, 3).unwrap();
    assert_eq!(
        (report.shards, report.checkpoints),
        (19, 3),
        "as without a checkpoint"
    );
    drop(store);
    // Recovery removes a checkpoint whose segment no longer exists.
    let names = checkpoints(&disk);
    disk.remove(&segment_files(&disk)[0]).unwrap();
    let (_, report) = open(&disk, 4).unwrap();
    assert_eq!((report.segments, &checkpoints(&disk)[..]), (4, &names[1..]));
}

#[test]
fn records_after_checkpoint_of_newest_segment_are_recovered() {
    let disk = formatted_disk();
    let (mut store, _) = open(&disk, 1).unwrap();
    let mut previous_len = 0;
    for run_id in 2..6 {
        put(&store, run_id, 5000).unwrap();
        store.checkpointer().save(1).unwrap();
        put(&store, 10 + run_id, 5000).unwrap();
        store.save_checkpoints().unwrap();
        assert_eq!(checkpoints(&disk).len(), 1);
        assert!(
            read_file(&disk, &checkpoints(&disk)[0]).len() > previous_len,
            "the checkpoint must have grown"
        );
        previous_len = read_file(&disk, &checkpoints(&disk)[0]).len();
        let report;
        (store, report) = open(&disk, run_id).unwrap();
        assert_eq!(
            (report.segments, report.checkpoints, report.shards),
            (1, 1, 2 * (run_id - 1))
        );
        assert_eq!(
            assert_same_recovery(&disk.crash_image(run_id), "newest segment"),
            1
        );
    }
}

/// The last record that a checkpoint covers becomes corrupt. A recovery that cannot read the
/// checkpoint does not find that record, and another one is written at its offset.
#[test]
fn checkpoint_is_ignored_if_its_last_record_was_overwritten() {
    let disk = formatted_disk();
    let (store, _) = open(&disk, 1).unwrap();
    (1..=3).for_each(|number| put(&store, number, 5000).unwrap());
    store.checkpointer().save(1).unwrap();
    let last = store.index().read().find(id(3)).unwrap();
    drop(store);
    let name = checkpoints(&disk).remove(0);
    let bytes = read_file(&disk, &name);
    remove_checkpoints(&disk);
    disk.flip_bit(&segment_files(&disk)[0], last.offset() + 70, 1);
    put(&open(&disk, 2).unwrap().0, 4, 5000).unwrap();
    disk.create(&name, bytes.len() as u64)
        .unwrap()
        .write_at(0, &[&bytes])
        .unwrap();
    let (store, report) = open(&disk, 3).unwrap();
    assert_eq!(
        (store.list(None, 9), report.checkpoints),
        ([1, 2, 4].map(id).to_vec(), 0)
    );
}

/// The record of shard 5 was acknowledged, but a misdirected read makes it appear torn to one
/// recovery.
#[test]
fn misread_record_survives_until_mark_declares_it_void() {
    let disk = formatted_disk();
    let (store, _) = open(&disk, 1).unwrap();
    (1..=5).for_each(|number| put(&store, number, 20_000).unwrap());
    drop(store);
    let segment = segment_files(&disk).remove(0);
    assert!(disk.misdirect_reads_at(&segment, 8192 + 4 * 20_480 + 8192, 8192));
    let (store, report) = open(&disk, 2).unwrap();
    assert_eq!((report.shards, report.void_records), (4, 1));
    // The next segment header and the end record are written. The batch with the mark fails and is
    // rolled back.
    disk.fail(
        pacsvault_simdisk::OpKind::Write,
        3,
        std::io::ErrorKind::OutOfMemory,
    );
    assert!(matches!(
        put(&store, 6, 90_000),
        Err(Error::ResourceExhausted { .. })
    ));
    store.refresh_free_space().unwrap();
    assert!(store.wants_checkpoint());
    store.save_checkpoints().unwrap();
    let (store, _) = open(&disk.crash(1), 3).unwrap();
    assert_eq!(read_data(&store, 5).unwrap(), shard(5, 20_000).1);
}

#[test]
fn corruption_is_reported_by_every_recovery() {
    for unreadable in [false, true] {
        let disk = filled_disk();
        let segment = segment_files(&disk).remove(1);
        disk.remove(&checkpoints(&disk)[1]).unwrap();
        // Corrupt the header of a record in the middle of the segment.
        let position = 8192 + 20_480 + 50;
        assert!(if unreadable {
            disk.fail_reads_at(&segment, position)
        } else {
            disk.flip_bit(&segment, position, 1)
        });
        for run_id in 2..5 {
            let (_, report) = open(&disk, run_id).unwrap();
            assert_eq!(
                (report.corrupt_ranges, report.damaged_segments),
                (1, u64::from(unreadable)),
                "run {run_id}"
            );
            assert_eq!(report.checkpoints, 3);
        }
    }
}

#[test]
fn crash_during_checkpoint_save_preserves_state() {
    let mut crash_points = BTreeSet::new();
    let mut checkpoint_counts = BTreeSet::new();
    for position in 1.. {
        let disk = formatted_disk();
        let (store, _) = open(&disk, 1).unwrap();
        (1..=7).for_each(|number| put(&store, number, 20_000).unwrap());
        store.delete(&[id(1), id(6)], LogIndex(1)).unwrap();
        // Simulate the temporary file of an earlier failed attempt.
        let temp_name = segment_files(&disk)[0].replace("seg-", "index-") + ".tmp";
        disk.create(&temp_name, 7).unwrap();
        disk.crash_at(disk.op_count() + position);
        let saved = store.save_checkpoints();
        if !disk.is_dead() {
            saved.unwrap();
            break;
        }
        crash_points.insert(crash::last());
        for seed in 0..20 {
            let disk = disk.crash_image(seed);
            let (store, report) = open(&disk, 2).unwrap();
            assert_eq!(
                store.list(None, 9),
                [2, 3, 4, 5, 7].map(id),
                "call {position}, seed {seed}"
            );
            checkpoint_counts.insert(report.checkpoints);
            drop(store);
            assert_eq!(
                assert_same_recovery(&disk, &format!("call {position}, seed {seed}")),
                1
            );
            assert!(
                !disk
                    .list_files()
                    .unwrap()
                    .iter()
                    .any(|name| name.ends_with(".tmp"))
            );
        }
    }
    for tag in &crash_points {
        println!("CRASH-CROSSED {tag}");
    }
    let expected = [
        "volume.publish.1",
        "volume.publish.2",
        "volume.publish.3",
        "volume.publish.4",
    ];
    assert_eq!(crash_points, BTreeSet::from(expected));
    assert_eq!(
        checkpoint_counts,
        BTreeSet::from([0, 1]),
        "the checkpoint must survive some crashes and not others"
    );
}
