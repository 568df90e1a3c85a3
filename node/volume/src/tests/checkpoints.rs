//! Checkpoints of segments: opening by them finds what opening without them does, whatever went before.

use std::{collections::BTreeSet, io, sync::Mutex};

use pacsvault_ports::disk::{Disk, DiskFile, Space};

use super::{
    crashes::{Random, Told, small},
    *,
};
use crate::crash;

fn checkpoints(disk: &SimDisk) -> Vec<String> {
    disk.names().unwrap().into_iter().filter(|name| name.starts_with("index-") && !name.ends_with(".tmp")).collect()
}

pub(super) fn remove_all(disk: &SimDisk) {
    checkpoints(disk).iter().for_each(|name| disk.remove(name).unwrap());
}

fn content(disk: &SimDisk, name: &str) -> Vec<u8> {
    let file = disk.open(name).unwrap();
    let mut bytes = vec![0; small(file.len().unwrap())];
    file.read_at(0, &mut bytes).unwrap();
    bytes
}

/// All that a volume knows after opening, in the order of the log.
fn known(store: &Store) -> Vec<String> {
    let table = store.index().read();
    let places = store.list(None, usize::MAX).into_iter().map(|id| format!("{id} {:?}", table.find(id)));
    let segments = table.segments.iter().map(|(sequence, segment)| {
        let (live, targets, damaged) = ((segment.live, segment.live_bytes), &segment.targets, segment.damaged);
        format!("{sequence}: {live:?} {targets:?} {damaged} {:?} {:?}", segment.head, segment.marks)
    });
    let writer = store.log().inspect_writer();
    let due = writer.mark.iter().map(|mark| format!("{} {:?}", mark.previous_life, mark.voids));
    places.chain(segments).chain(due).chain([format!("{:?}", table.owed(usize::MAX))]).collect()
}

/// Opens the volume by its checkpoints and without them, and says how many there were.
fn opens_alike(disk: &SimDisk, context: &str) -> u64 {
    let (by_them, found) = open(disk, 9001).unwrap();
    let (known_by_them, names) = (known(&by_them), checkpoints(disk));
    drop(by_them);
    remove_all(disk);
    let (without, all_read) = open(disk, 9002).unwrap();
    assert_eq!(all_read.checkpoints, 0);
    assert_eq!(known_by_them, known(&without), "{context}");
    assert_eq!((found.shards, found.live_bytes), (all_read.shards, all_read.live_bytes), "{context}");
    assert_eq!(
        (found.void_records, found.damaged_places),
        (all_read.void_records, all_read.damaged_places),
        "{context}"
    );
    let newest = segment_files(disk).pop().map(|name| name.replace("seg-", "index-"));
    let of_ended: Vec<String> = names.into_iter().filter(|name| Some(name) != newest.as_ref()).collect();
    assert_eq!(checkpoints(disk), of_ended, "{context}: made again, and no others");
    found.checkpoints
}

/// Segments of five shards that have ended, some of them with tombstones against others, and one that has not.
fn filled() -> SimDisk {
    let disk = formatted();
    let (store, _) = open(&disk, 1).unwrap();
    (1..=12).for_each(|number| put(&store, number, 20_000).unwrap());
    store.delete(&[id(2), id(3), id(8)], LogIndex(1)).unwrap();
    (13..=23).for_each(|number| put(&store, number, 20_000).unwrap());
    store.save_checkpoints().unwrap();
    assert_eq!((segment_files(&disk).len(), checkpoints(&disk).len()), (5, 4));
    disk
}

#[test]
fn opening_by_checkpoints_finds_what_opening_without_them_does() {
    let (mut used, mut crashes) = (0, 0);
    for seed in 1..=60 {
        let (mut random, mut told) = (Random(seed * 7919), Told::default());
        let mut disk = formatted();
        let (mut next, mut life) = (1, 1);
        let mut store = open(&disk, life).unwrap().0;
        for step in 0..60 {
            let context = format!("seed {seed}, step {step}");
            if random.below(12) == 0 {
                disk.crash_at(disk.ops() + 1 + random.below(12));
            }
            let done = match random.below(12) {
                0..6 => {
                    next += 4;
                    told.append(&store, next - 4..next, &mut random)
                }
                6 | 7 => {
                    let gap = 1 + small(random.below(3));
                    let some: Vec<u64> = told.stored.keys().copied().step_by(gap).take(6).collect();
                    told.delete(&store, &some)
                }
                8 => store.checkpointer().save(1 + random.below(100_000)),
                9 => store.compact_step(1).map(drop),
                _ => Err(Error::NotFormatted),
            };
            if done.is_ok() {
                continue;
            }
            // The power fails, or only the process ends.
            crashes += u64::from(disk.is_dead());
            disk.crash_at(u64::MAX);
            drop(store);
            disk = if disk.is_dead() || random.below(2) == 0 { disk.crash(seed + step) } else { disk.restart() };
            used += opens_alike(&disk.survivors(step), &context);
            life += 1;
            store = open(&disk, seed * 1000 + life).unwrap().0;
            told.check(&store, &context);
        }
    }
    assert!(used > 2000 && crashes > 100, "{used} checkpoints were used, after {crashes} crashes");
}

/// A disk on which something happens while the first checkpoint is being saved.
struct Meeting {
    disk: SimDisk,
    meanwhile: Mutex<Option<Box<dyn FnOnce() + Send>>>,
}

impl Disk for Meeting {
    fn create(&self, name: &str, len_bytes: u64) -> io::Result<Arc<dyn DiskFile>> {
        let file = self.disk.create(name, len_bytes)?;
        let meanwhile = name.starts_with("index-").then(|| self.meanwhile.lock().unwrap().take()).flatten();
        meanwhile.into_iter().for_each(|happens| happens());
        Ok(file)
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        self.disk.open(name)
    }

    fn names(&self) -> io::Result<Vec<String>> {
        self.disk.names()
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.disk.rename(from, to)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.disk.remove(name)
    }

    fn sync_names(&self) -> io::Result<()> {
        self.disk.sync_names()
    }

    fn space(&self) -> io::Result<Space> {
        self.disk.space()
    }
}

#[test]
fn savers_that_meet_do_not_harm_the_volume() {
    let disk = formatted();
    let meeting = Arc::new(Meeting { disk: disk.clone(), meanwhile: Mutex::default() });
    let store = Arc::new(Store::open(meeting.clone(), &owner(), options(1)).unwrap().0);
    put(&store, 1, 20_000).unwrap();
    let other = store.clone();
    *meeting.meanwhile.lock().unwrap() = Some(Box::new(move || {
        // The segment ends, and another one comes to save it.
        (2..=8).for_each(|number| put(&other, number, 20_000).unwrap());
        other.save_checkpoints().unwrap();
    }));
    store.checkpointer().save(1).unwrap();
    put(&store, 9, 20_000).unwrap();
    assert!(meeting.meanwhile.lock().unwrap().is_none() && !checkpoints(&disk).is_empty());
}

#[test]
fn only_what_is_not_in_a_checkpoint_is_read_and_remembered() {
    let disk = filled();
    let copy = disk.survivors(1);
    remove_all(&copy);
    let (_, all_read) = open(&copy, 2).unwrap();
    let (store, found) = open(&disk, 2).unwrap();
    assert_eq!((found.segments, found.checkpoints, all_read.checkpoints), (5, 4, 0));
    assert!(found.read_bytes < all_read.read_bytes / 2, "{} of {} bytes", found.read_bytes, all_read.read_bytes);
    // Enough for two more segments, the rest of one included.
    (30..=42).for_each(|number| put(&store, number, 20_000).unwrap());
    assert!(store.wants_checkpoint());
    store.save_checkpoints().unwrap();
    assert!(!store.wants_checkpoint());
    let table = store.index().read();
    let remembered: Vec<u64> =
        table.segments.iter().filter(|(_, segment)| segment.changes.is_some()).map(|(sequence, _)| *sequence).collect();
    assert_eq!(remembered, [*table.segments.last_key_value().unwrap().0], "of the newest segment alone");
}

#[test]
fn a_checkpoint_that_is_not_as_it_was_saved_is_ignored_and_made_again() {
    let disk = filled();
    let name = checkpoints(&disk).remove(1);
    let whole = content(&disk, &name);
    let replace = |bytes: &[u8]| {
        disk.remove(&name).unwrap();
        disk.create(&name, bytes.len() as u64).unwrap().write_at(0, &[bytes]).unwrap();
    };
    let ignored = |context: &str| {
        assert_eq!(open(&disk, 2).unwrap().1.checkpoints, 3, "{context}");
        assert_eq!(content(&disk, &name), whole, "{context}: made again");
        assert_eq!(opens_alike(&disk.survivors(1), context), 4);
    };
    for at in (0..whole.len() as u64).step_by(13) {
        assert!(disk.flip(&name, at, 5));
        ignored(&format!("byte {at}"));
    }
    for len in [0, 3, 4, 400, whole.len() - 32, whole.len() - 1] {
        replace(&whole[..len]);
        ignored(&format!("{len} bytes"));
    }
    replace(&[&whole[..], &[0; 32]].concat());
    ignored("longer");
    replace(&vec![0; 200_000]);
    ignored("longer than its segment");
    replace(&content(&disk, &checkpoints(&disk)[0]));
    ignored("that of another segment");
    disk.fail_reads_at(&name, 0);
    ignored("unreadable");
}

/// Else an old one would be taken for what it is not.
#[test]
fn the_layout_of_a_checkpoint_changes_only_with_its_version() {
    let disk = filled();
    let all: Vec<u8> = checkpoints(&disk).iter().flat_map(|name| content(&disk, name)).collect();
    assert_eq!(
        (all[8], Digest::of(&all).to_string().as_str()),
        (1, "87b1d1be7e8c392fbacd6c20bfcbf9295fbe8f94d7487c985c69a10d3af11b5d")
    );
}

#[test]
fn a_checkpoint_of_another_volume_is_ignored() {
    let (disk, other) = (filled(), SimDisk::new(pacsvault_simdisk::Options::default(), 1));
    Store::format(&other, &Identity { incarnation: Incarnation([7; 16]), ..identity() }).unwrap();
    for name in disk.names().unwrap().iter().filter(|name| *name != "volume.id") {
        let bytes = content(&disk, name);
        other.create(name, bytes.len() as u64).unwrap().write_at(0, &[&bytes]).unwrap();
    }
    let (_, found) = open(&other, 2).unwrap();
    assert_eq!((found.shards, found.checkpoints), (20, 0));
    assert_eq!(open(&other, 3).unwrap().1.checkpoints, 4, "its own by now");
}

#[test]
fn a_segment_without_the_last_record_of_its_checkpoint_is_read() {
    let disk = filled();
    let last = open(&disk, 2).unwrap().0.index().read().find(id(10)).unwrap();
    disk.flip(&segment_files(&disk)[1], last.offset() + 70, 1);
    let (store, found) = open(&disk, 3).unwrap();
    assert_eq!((found.shards, found.checkpoints), (19, 3), "as without a checkpoint");
    drop(store);
    // With its segment, a checkpoint goes.
    let names = checkpoints(&disk);
    disk.remove(&segment_files(&disk)[0]).unwrap();
    let (_, found) = open(&disk, 4).unwrap();
    assert_eq!((found.segments, &checkpoints(&disk)[..]), (4, &names[1..]));
}

#[test]
fn of_the_newest_segment_what_lies_behind_its_checkpoint_is_followed() {
    let disk = formatted();
    let (mut store, _) = open(&disk, 1).unwrap();
    let mut last = 0;
    for life in 2..6 {
        put(&store, life, 5000).unwrap();
        store.checkpointer().save(1).unwrap();
        put(&store, 10 + life, 5000).unwrap();
        store.save_checkpoints().unwrap();
        assert_eq!(checkpoints(&disk).len(), 1);
        assert!(content(&disk, &checkpoints(&disk)[0]).len() > last, "saved anew");
        last = content(&disk, &checkpoints(&disk)[0]).len();
        let found;
        (store, found) = open(&disk, life).unwrap();
        assert_eq!((found.segments, found.checkpoints, found.shards), (1, 1, 2 * (life - 1)));
        assert_eq!(opens_alike(&disk.survivors(life), "the same without it"), 1);
    }
}

/// An older release leaves them alone: it writes, deletes, empties segments and uses their files again.
#[test]
fn checkpoints_are_right_after_a_release_that_does_not_know_them() {
    let mut used = 0;
    for seed in 1..=30 {
        let (mut random, mut told) = (Random(seed * 131), Told::default());
        let disk = formatted();
        let write = |told: &mut Told, random: &mut Random, life: u64| {
            let (store, _) = open(&disk, life).unwrap();
            for round in 0..10 {
                let next = 10_000 * life + 10 * round;
                told.append(&store, next..next + 8, random).unwrap();
                let some: Vec<u64> = told.stored.keys().copied().filter(|_| random.below(12) == 0).collect();
                told.delete(&store, &some).unwrap();
                store.compact_step(1).unwrap();
                store.save_checkpoints().unwrap();
            }
        };
        write(&mut told, &mut random, 1);
        let saved: Vec<(String, Vec<u8>)> =
            checkpoints(&disk).into_iter().map(|name| (name.clone(), content(&disk, &name))).collect();
        remove_all(&disk);
        write(&mut told, &mut random, 2);
        remove_all(&disk);
        for (name, bytes) in &saved {
            disk.create(name, bytes.len() as u64).unwrap().write_at(0, &[bytes]).unwrap();
        }
        let (store, found) = open(&disk.restart(), 3).unwrap();
        used += found.checkpoints;
        told.check(&store, &format!("seed {seed}"));
    }
    assert!(used > 30, "{used} checkpoints outlived it");
}

/// The last record rots, an older release does not find it and writes in its place.
#[test]
fn a_checkpoint_is_not_believed_when_another_record_lies_where_its_last_one_lay() {
    let disk = formatted();
    let (store, _) = open(&disk, 1).unwrap();
    (1..=3).for_each(|number| put(&store, number, 5000).unwrap());
    store.checkpointer().save(1).unwrap();
    let last = store.index().read().find(id(3)).unwrap();
    drop(store);
    let name = checkpoints(&disk).remove(0);
    let bytes = content(&disk, &name);
    remove_all(&disk);
    disk.flip(&segment_files(&disk)[0], last.offset() + 70, 1);
    put(&open(&disk, 2).unwrap().0, 4, 5000).unwrap();
    disk.create(&name, bytes.len() as u64).unwrap().write_at(0, &[&bytes]).unwrap();
    let (store, found) = open(&disk, 3).unwrap();
    assert_eq!((store.list(None, 9), found.checkpoints), ([1, 2, 4].map(id).to_vec(), 0));
}

/// It was acknowledged, and looked torn to one opening.
#[test]
fn a_sound_record_that_was_read_astray_is_in_no_danger_before_a_mark_names_it_void() {
    let disk = formatted();
    let (store, _) = open(&disk, 1).unwrap();
    (1..=5).for_each(|number| put(&store, number, 20_000).unwrap());
    drop(store);
    let segment = segment_files(&disk).remove(0);
    assert!(disk.misread_at(&segment, 8192 + 4 * 20_480 + 8192, 8192));
    let (store, found) = open(&disk, 2).unwrap();
    assert_eq!((found.shards, found.void_records), (4, 1));
    // The head of the next segment and the end of this one are written; the batch with the mark is refused, and undone.
    disk.fail(pacsvault_simdisk::OpKind::Write, 3, std::io::ErrorKind::OutOfMemory);
    assert!(matches!(put(&store, 6, 90_000), Err(Error::Lacking { .. })));
    store.look_for_room().unwrap();
    assert!(store.wants_checkpoint());
    store.save_checkpoints().unwrap();
    let (store, _) = open(&disk.crash(1), 3).unwrap();
    assert_eq!(bytes_of(&store, 5).unwrap(), shard(5, 20_000).1);
}

#[test]
fn damage_that_opening_met_is_told_by_the_next_opening_too() {
    for unreadable in [false, true] {
        let disk = filled();
        let segment = segment_files(&disk).remove(1);
        disk.remove(&checkpoints(&disk)[1]).unwrap();
        // The header of a record in the midst of it.
        let at = 8192 + 20_480 + 50;
        assert!(if unreadable { disk.fail_reads_at(&segment, at) } else { disk.flip(&segment, at, 1) });
        for life in 2..5 {
            let (_, found) = open(&disk, life).unwrap();
            assert_eq!((found.damaged_places, found.damaged_segments), (1, u64::from(unreadable)), "life {life}");
            assert_eq!(found.checkpoints, 3);
        }
    }
}

#[test]
fn a_crash_at_every_call_of_saving_a_checkpoint_changes_nothing() {
    let mut crossed = BTreeSet::new();
    let mut kept = BTreeSet::new();
    for at in 1.. {
        let disk = formatted();
        let (store, _) = open(&disk, 1).unwrap();
        (1..=7).for_each(|number| put(&store, number, 20_000).unwrap());
        store.delete(&[id(1), id(6)], LogIndex(1)).unwrap();
        // A try that was refused has left this.
        let part = segment_files(&disk)[0].replace("seg-", "index-") + ".tmp";
        disk.create(&part, 7).unwrap();
        disk.crash_at(disk.ops() + at);
        let saved = store.save_checkpoints();
        if !disk.is_dead() {
            saved.unwrap();
            break;
        }
        crossed.insert(crash::struck());
        for seed in 0..20 {
            let disk = disk.survivors(seed);
            let (store, found) = open(&disk, 2).unwrap();
            assert_eq!(store.list(None, 9), [2, 3, 4, 5, 7].map(id), "call {at}, seed {seed}");
            kept.insert(found.checkpoints);
            drop(store);
            assert_eq!(opens_alike(&disk, &format!("call {at}, seed {seed}")), 1);
            assert!(!disk.names().unwrap().iter().any(|name| name.ends_with(".tmp")));
        }
    }
    for tag in &crossed {
        println!("CRASH-CROSSED {tag}");
    }
    let all = ["volume.publish.1", "volume.publish.2", "volume.publish.3", "volume.publish.4"];
    assert_eq!(crossed, BTreeSet::from(all));
    assert_eq!(kept, BTreeSet::from([0, 1]), "sometimes it was there, and sometimes not");
}
