//! Tests with injected faults: corruption, failed writes and syncs, full disks and resource
//! shortages.

use std::io::ErrorKind;

use pacsvault_model::layout::VolumeState;
use pacsvault_ports::peer::{Class, ErrorCode};
use pacsvault_simdisk::OpKind;

use super::*;
use crate::{Op, OpOutcome, Purpose};

#[test]
fn flipped_bit_is_reported_as_corruption() {
    let disk = formatted_disk();
    let (store, _) = open(&disk, 1).unwrap();
    put(&store, 1, 70_000).unwrap();
    put(&store, 2, 5_000).unwrap();
    let segment = segment_files(&disk).remove(0);
    let mut corrupt = 0;
    let mut intact = 0;
    // The record of shard 1 begins at offset 8192. Its header has 192 + 64 + 8 + 4 = 268 bytes,
    // plus a label of 8 bytes. The expected offset below ignores the label, which is harmless
    // because no flipped bit falls in the last 8 bytes of the first chunk.
    for offset in (8192..8192 + 70_400).step_by(97) {
        disk.flip_bit(&segment, offset, 2);
        match store.read(id(1), 0, u64::MAX) {
            Ok(stored) => {
                assert_eq!((stored.header, stored.data), shard(1, 70_000));
                intact += 1;
            }
            Err(Error::Corrupt { offset_bytes, .. }) => {
                let expected = if offset < 8192 + 268 + 65_536 {
                    0
                } else {
                    65_536
                };
                assert_eq!(offset_bytes, expected, "flip at {offset}");
                corrupt += 1;
            }
            Err(error) => panic!("{error}"),
        }
        disk.flip_bit(&segment, offset, 2);
    }
    assert!(
        corrupt > 700 && intact < 10,
        "{corrupt} corrupt, {intact} in the padding"
    );
    assert_eq!(read_data(&store, 1).unwrap(), shard(1, 70_000).1);
}

#[test]
fn corrupt_header_hides_only_its_own_record() {
    let disk = formatted_disk();
    let (store, _) = open(&disk, 1).unwrap();
    for number in 1..=4 {
        put(&store, number, 20_000).unwrap();
    }
    let segment = segment_files(&disk).remove(0);
    disk.flip_bit(&segment, 8192 + 20_480 + 50, 0);
    let disk = disk.restart();
    let (store, recovery) = open(&disk, 2).unwrap();
    assert_eq!(store.list(None, 9), [id(1), id(3), id(4)]);
    assert_eq!((recovery.corrupt_ranges, recovery.void_records), (1, 0));
    // Either copy of the segment header is sufficient.
    put(&store, 5, 100).unwrap();
    disk.flip_bit(&segment, 60, 0);
    assert_eq!(open(&disk.restart(), 3).unwrap().0.status().shards, 4);
}

#[test]
fn deletion_of_rewritten_shard_survives_restart() {
    let disk = formatted_disk();
    let (store, _) = open(&disk, 1).unwrap();
    put(&store, 1, 20_000).unwrap();
    disk.flip_bit(&segment_files(&disk)[0], 8192 + 1000, 0);
    assert!(matches!(read_data(&store, 1), Err(Error::Corrupt { .. })));
    put(&store, 1, 20_000).unwrap();
    assert_eq!(read_data(&store, 1).unwrap(), shard(1, 20_000).1);
    let disk = disk.restart();
    let (store, _) = open(&disk, 2).unwrap();
    assert_eq!(read_data(&store, 1).unwrap(), shard(1, 20_000).1);
    assert_eq!(store.delete(&[id(1)], LogIndex(3)).unwrap(), 1);
    assert_eq!(open(&disk.restart(), 3).unwrap().0.status().shards, 0);
}

/// Rewrites shard 1 while its intact record is temporarily misread. The segment has space for a
/// tombstone but not for the new record. The power fails at disk operation `crash_at` of the
/// rewrite.
fn rewrite_misread_shard(crash_at: u64) -> (SimDisk, Result<(), Error>) {
    let disk = formatted_disk();
    let (store, _) = open(&disk, 1).unwrap();
    // Five of these shards fit into a segment of 128 KiB, with 16 KiB to spare besides the sector
    // that is reserved for the end record.
    for number in 1..=5 {
        put(&store, number, 20_000).unwrap();
    }
    assert_eq!(segment_files(&disk).len(), 1);
    assert!(disk.misdirect_reads_at(&segment_files(&disk)[0], 8192 + 8192, 8192 + 12_288));
    assert!(matches!(read_data(&store, 1), Err(Error::Corrupt { .. })));
    disk.crash_at(disk.op_count() + crash_at);
    let result = put(&store, 1, 20_000);
    (disk, result)
}

#[test]
fn misread_record_is_kept_until_replacement_is_durable() {
    let mut crash_at = 1;
    let mut acknowledged = 0;
    while acknowledged < 3 {
        for seed in 0..40 {
            let (disk, result) = rewrite_misread_shard(crash_at);
            let crashed_disk = disk.crash(seed);
            let (store, _) = open(&crashed_disk, 2).unwrap();
            let stored = read_data(&store, 1);
            assert_eq!(
                stored.unwrap(),
                shard(1, 20_000).1,
                "crash at call {crash_at}, seed {seed}: {result:?}"
            );
            // Whichever record survived, deleting it must not expose the other one.
            assert_eq!(store.delete(&[id(1)], LogIndex(3)).unwrap(), 1);
            // The shard must stay deleted after the segments with the tombstones have been
            // compacted and reused.
            let others: Vec<u64> = (10..50).collect();
            others
                .iter()
                .for_each(|number| put(&store, *number, 9_000).unwrap());
            store
                .delete(
                    &others.iter().map(|number| id(*number)).collect::<Vec<_>>(),
                    LogIndex(4),
                )
                .unwrap();
            super::compaction::compact(&store);
            others
                .iter()
                .for_each(|number| put(&store, 100 + *number, 9_000).unwrap());
            let (store, _) = open(&crashed_disk.restart(), 3).unwrap();
            assert!(
                !store.contains(id(1)),
                "crash at call {crash_at}, seed {seed}: {result:?}"
            );
            assert!((2..=5).all(|number| read_data(&store, number).is_ok()));
        }
        acknowledged += u64::from(rewrite_misread_shard(crash_at).1.is_ok());
        crash_at += 1;
    }
    assert!(
        crash_at > 6,
        "rewriting a shard must take several disk operations, not {crash_at}"
    );
}

#[test]
fn failed_sync_or_write_poisons_volume() {
    for kind in [OpKind::Sync, OpKind::Write] {
        let disk = formatted_disk();
        let (store, _) = open(&disk, 1).unwrap();
        put(&store, 1, 9000).unwrap();
        disk.fail(kind, 1, ErrorKind::Other);
        let error = put(&store, 2, 9000).unwrap_err();
        assert!(matches!(error, Error::Write { .. }), "{error:?}");
        assert_eq!(error.class(), Class::Unknown);
        let ops_before: Vec<_> = disk
            .log()
            .into_iter()
            .filter(|op| matches!(op.kind, OpKind::Sync | OpKind::Write))
            .collect();
        let errors = [
            put(&store, 3, 10).unwrap_err(),
            store.delete(&[id(1)], LogIndex(1)).unwrap_err(),
        ];
        assert!(
            errors
                .iter()
                .all(|error| matches!(error, Error::Poisoned { .. })),
            "{errors:?}"
        );
        let ops_after: Vec<_> = disk
            .log()
            .into_iter()
            .filter(|op| matches!(op.kind, OpKind::Sync | OpKind::Write))
            .collect();
        assert_eq!(
            ops_before, ops_after,
            "no write and no sync after the failure"
        );
        assert_eq!(
            read_data(&store, 1).unwrap(),
            shard(1, 9000).1,
            "reads must still succeed"
        );
        assert_eq!(store.status().state, VolumeState::Down);
        for seed in 0..20 {
            let disk = disk.crash_image(seed);
            let (store, _) = open(&disk, 2).unwrap();
            assert_eq!(read_data(&store, 1).unwrap(), shard(1, 9000).1);
            put(&store, 2, 9000).unwrap();
            assert_eq!(read_data(&store, 2).unwrap(), shard(2, 9000).1);
        }
    }
}

#[test]
fn reopened_volume_acknowledges_only_durable_data() {
    for (kind, seed) in [OpKind::Sync, OpKind::Write].into_iter().cycle().zip(0..40) {
        let disk = formatted_disk().crash_image(seed);
        let (store, _) = open(&disk, 1).unwrap();
        put(&store, 1, 9000).unwrap();
        disk.fail(kind, 1, ErrorKind::Other);
        put(&store, 2, 9000).unwrap_err();
        let store = store.reopen(2).unwrap();
        // The failed write may be in the cache only, so it must not be taken for a duplicate.
        put(&store, 2, 9000).unwrap();
        let (store, _) = open(&disk.crash(seed), 3).unwrap();
        for number in [1, 2] {
            assert_eq!(read_data(&store, number).unwrap(), shard(number, 9000).1);
        }
    }
}

#[test]
fn read_only_disk_serves_reads_until_it_can_be_reopened() {
    let disk = formatted_disk();
    put(&open(&disk, 1).unwrap().0, 1, 9000).unwrap();
    disk.set_read_only(true);
    let (store, _) = open(&disk, 2).unwrap();
    assert_eq!(read_data(&store, 1).unwrap(), shard(1, 9000).1);
    assert_eq!(store.status().state, VolumeState::Down);
    assert!(store.reopen(3).is_err());
    disk.set_read_only(false);
    put(&store.reopen(4).unwrap(), 2, 9000).unwrap();
}

#[test]
fn corrupt_copy_of_the_identity_is_restored() {
    let disk = formatted_disk();
    for offset in [40, 4096 + 40, 40] {
        assert!(disk.flip_bit(crate::format::IDENTITY_NAME, offset, 0));
        assert_eq!(open(&disk, offset).unwrap().1.identity, identity());
    }
}

#[test]
fn deleted_file_fences_the_volume() {
    let detectors: [fn(&Store); 3] = [
        |store| assert!(put(store, 2, 9000).is_err()),
        |store| assert!(store.check(id(1), 0, 1).is_err()),
        Store::probe,
    ];
    for prefix in ["seg-", "volume.id"] {
        for detect in detectors {
            let dir = tempfile::tempdir().unwrap();
            let disk = Arc::new(crate::FileDisk::open(dir.path(), Default::default()).unwrap());
            Store::format(&*disk, &identity()).unwrap();
            let (store, _) = Store::open(disk.clone(), &owner(), options(1)).unwrap();
            put(&store, 1, 9000).unwrap();
            store.check(id(1), 0, u64::MAX).unwrap();
            for name in disk.list_files().unwrap() {
                if name.starts_with(prefix) {
                    disk.remove(&name).unwrap();
                }
            }
            detect(&store);
            assert_eq!(store.status().state, VolumeState::Fenced, "{prefix}");
            assert!(store.reopen(2).is_err(), "the open files must stay open");
            assert_eq!(read_data(&store, 1).unwrap(), shard(1, 9000).1);
        }
    }
}

#[test]
fn truncated_segment_fences_the_volume() {
    let dir = tempfile::tempdir().unwrap();
    let disk = Arc::new(crate::FileDisk::open(dir.path(), Default::default()).unwrap());
    Store::format(&*disk, &identity()).unwrap();
    let (store, _) = Store::open(disk.clone(), &owner(), options(1)).unwrap();
    put(&store, 1, 100).unwrap();
    for name in disk.list_files().unwrap() {
        if name.starts_with("seg-") {
            std::fs::write(dir.path().join(name), []).unwrap();
        }
    }
    assert!(put(&store, 2, 100).is_err());
    assert_eq!(store.status().state, VolumeState::Fenced);
}

#[test]
fn full_disk_rejects_writes_at_reserves() {
    let disk_options = pacsvault_simdisk::Options {
        capacity_bytes: 4 << 20,
        ..Default::default()
    };
    let disk = SimDisk::new(disk_options, 1);
    Store::format(&disk, &identity()).unwrap();
    let (store, _) = open(&disk, 1).unwrap();
    let fill = |purpose, from: u64| {
        for number in from.. {
            let (header, data) = shard(number, 30_000);
            match store
                .commit(vec![Op::Put {
                    header,
                    data,
                    purpose,
                }])
                .pop()
                .unwrap()
            {
                Ok(OpOutcome::Stored(_)) => {}
                Err(error) => {
                    assert!(matches!(error, Error::Full { .. }), "{error:?}");
                    assert_eq!(error.class(), Class::Exhausted);
                    return number;
                }
                Ok(other) => panic!("{other:?}"),
            }
        }
        unreachable!()
    };
    let repair_end = fill(Purpose::Repair, 1);
    assert_eq!(store.status().state, VolumeState::Up);
    let client_end = fill(Purpose::Client, repair_end);
    assert_eq!(
        store.status().state,
        VolumeState::ReadOnly,
        "the status must show that writes are rejected"
    );
    assert!(
        client_end > 80 && (3..=6).contains(&(client_end - repair_end)),
        "{repair_end} by repair, and {client_end} with clients"
    );
    assert_eq!(
        put(&store, 1, 30_000).map_err(|error| error.class()),
        Ok(()),
        "a retry needs no free space"
    );
    let ids: Vec<_> = (1..client_end).map(id).collect();
    assert_eq!(
        store.delete(&ids, LogIndex(1)).unwrap(),
        client_end - 1,
        "deletion works on a full volume"
    );
    put(&store, 5000, 30_000).unwrap();
    assert_eq!(
        store.status().state,
        VolumeState::Up,
        "the free space has grown since the rejection"
    );
    let (store, _) = open(&disk.restart(), 2).unwrap();
    assert_eq!(store.status().shards, 1);
}

#[test]
fn external_free_space_changes_are_detected_while_idle() {
    let disk = formatted_disk();
    let (store, _) = open(&disk, 1).unwrap();
    put(&store, 1, 100).unwrap();
    assert_eq!(store.status().state, VolumeState::Up);
    disk.set_thin_full(true);
    store.refresh_free_space().unwrap();
    let full = store.status();
    assert_eq!(
        (full.state, full.reason.as_str()),
        (VolumeState::ReadOnly, "nearly full")
    );
    // A read-only volume receives no writes, so only a refresh can detect that it is writable
    // again.
    disk.set_thin_full(false);
    store.refresh_free_space().unwrap();
    assert_eq!(store.status().state, VolumeState::Up);
}

#[test]
fn failed_segment_allocation_does_not_poison_volume() {
    let disk = formatted_disk();
    let (store, _) = open(&disk, 1).unwrap();
    disk.fail(OpKind::Create, 1, ErrorKind::StorageFull);
    assert!(matches!(put(&store, 1, 100), Err(Error::Full { .. })));
    put(&store, 1, 100).unwrap();
    // A write also fails if a thinly provisioned disk becomes full within an allocated file.
    disk.set_thin_full(true);
    assert!(put(&store, 2, 100).is_err());
    disk.set_thin_full(false);
    let (store, _) = open(&disk.crash(3), 2).unwrap();
    assert_eq!(store.list(None, 9), [id(1)]);
}

#[test]
fn rollback_on_full_disk_needs_no_space() {
    let disk = formatted_disk();
    let (store, _) = open(&disk, 1).unwrap();
    put(&store, 1, 100).unwrap();
    disk.set_thin_full(true);
    assert!(matches!(
        store.delete(&[id(1)], LogIndex(1)),
        Err(Error::Full { .. })
    ));
    assert!(!store.is_clean());
    // Nothing reached the disk, so the rollback succeeds even though any write would still fail.
    store.refresh_free_space().unwrap();
    assert!(store.is_clean());
    disk.set_thin_full(false);
    assert_eq!(store.delete(&[id(1)], LogIndex(1)).unwrap(), 1);
}

#[test]
fn unreadable_sector_affects_one_shard() {
    let disk = formatted_disk();
    let (store, _) = open(&disk, 1).unwrap();
    put(&store, 1, 20_000).unwrap();
    put(&store, 2, 20_000).unwrap();
    let segment = segment_files(&disk).remove(0);
    disk.fail_reads_at(&segment, 8192 + 8192);
    assert!(matches!(read_data(&store, 1), Err(Error::Read { .. })));
    assert_eq!(read_data(&store, 2).unwrap(), shard(2, 20_000).1);
}

#[test]
fn record_before_unreadable_sector_is_recovered() {
    // With the longer labels, some headers span two sectors.
    let cases = (2..6).flat_map(|sector| [(sector, 8, 100), (sector, 900, 0)]);
    for (sector, label_bytes, step_bytes) in cases {
        let disk = formatted_disk();
        let (store, _) = open(&disk, 1).unwrap();
        // Use one batch, so that several records share a sector and some end at a sector boundary.
        let mut shards: Vec<_> = (1..=20)
            .map(|number| shard(number, 40 + step_bytes * usize::try_from(number).unwrap()))
            .collect();
        for (header, _) in &mut shards {
            header.label = vec![1; label_bytes].into();
        }
        assert!(store.append(&shards).iter().all(Result::is_ok));
        let segment = segment_files(&disk).remove(0);
        disk.fail_reads_at(&segment, sector * 4096);
        let readable = |store: &Store| {
            (1..=20)
                .filter(|number| read_data(store, *number).is_ok())
                .collect::<Vec<_>>()
        };
        let before = readable(&store);
        assert!(before.len() > 10 && before.len() < 20, "{before:?}");
        let (store, _) = open(&disk.restart(), 2).unwrap();
        assert_eq!(readable(&store), before, "with sector {sector} unreadable");
    }
}

#[test]
fn forged_record_in_payload_is_ignored() {
    use crate::format::{RECORDS_START, Record, RecordBody};
    let disk = formatted_disk();
    let (store, _) = open(&disk, 1).unwrap();
    put(&store, 1, 100).unwrap();
    // Shard 2 is in the second batch, which starts one sector later.
    let record_offset = RECORDS_START + 4096;
    let (forged_header, forged_data) = shard(666, 300);
    let mut forged = Record::new(
        identity().volume,
        RecordBody::Shard(forged_header.clone()),
        300,
        forged_header.chunk_crcs,
    );
    forged.stamp.sequence = u64::from_str_radix(&segment_files(&disk)[0][4..20], 16).unwrap();
    forged.stamp.offset = record_offset + 1024;
    forged.stamp.run_id = 0xBAD;
    forged.stamp.batch = 1000;
    // Both shards fit in one chunk, so their record headers have the same length.
    let header_bytes = forged.encode().len();
    let mut content = vec![7; 1024 - header_bytes];
    content.extend(forged.encode());
    content.extend_from_slice(&forged_data);
    content.resize(9000, 7);
    let (mut header, _) = shard(2, 9000);
    header.chunk_crcs = chunk_crcs(&content);
    assert!(store.append(&[(header, content.into())])[0].is_ok());
    put(&store, 3, 100).unwrap();
    // Corrupt the real header, so that recovery searches through the payload.
    disk.flip_bit(&segment_files(&disk)[0], record_offset + 40, 1);
    let (store, _) = open(&disk.restart(), 2).unwrap();
    assert_eq!(store.list(None, 9), [id(1), id(3)]);
}

#[test]
fn resource_exhaustion_rejects_writes_without_fencing_volume() {
    use pacsvault_simdisk::ResourceShortage;
    let mut error_codes = std::collections::BTreeSet::new();
    let mut writes_during_shortage = [
        (ResourceShortage::Descriptors, 0),
        (ResourceShortage::Memory, 0),
    ];
    for (case, seed) in [0, 1]
        .into_iter()
        .flat_map(|case| (0..60).map(move |seed| (case, seed)))
    {
        let shortage = writes_during_shortage[case].0;
        let disk = SimDisk::new(pacsvault_simdisk::Options::default(), seed);
        Store::format(&disk, &identity()).unwrap();
        let (store, _) = open(&disk, 1).unwrap();
        let mut stored = Vec::new();
        let mut write = |store: &Store, from: u64| {
            for number in from..from + 12 {
                match put(store, number, 30_000) {
                    Ok(()) => stored.push(number),
                    Err(error) => {
                        assert_eq!(error.class(), Class::Retry, "{error}");
                        error_codes.insert(error.code());
                    }
                }
                // None of the background operations may poison the volume either.
                let _ = (
                    store.save_state_file("scrub", b"note"),
                    store.compact_step(1 << 20),
                    store.repair_segment_metadata(),
                );
                let _ = store.refresh_free_space();
            }
            stored.clone()
        };
        let stored_before_shortage = write(&store, 0);
        assert_eq!(stored_before_shortage.len(), 12);
        assert_eq!(
            store
                .delete(&(0..6).map(id).collect::<Vec<_>>(), LogIndex(1))
                .unwrap(),
            6
        );
        disk.set_shortage(Some(shortage));
        let stored_during_shortage = write(&store, 100);
        writes_during_shortage[case].1 +=
            stored_during_shortage.len() - stored_before_shortage.len();
        let reported = store.resource_shortage();
        disk.set_shortage(None);
        // The volume must recover without a client write.
        store.refresh_free_space().unwrap();
        assert_eq!(
            (store.resource_shortage(), store.status().state),
            (None, VolumeState::Up),
            "after {reported:?}"
        );
        let stored = write(&store, 200);
        assert_eq!(stored.len(), stored_during_shortage.len() + 12);
        for seed in 0..3 {
            let (store, _) = open(&disk.crash_image(seed), 2).unwrap();
            for &number in stored.iter().filter(|number| **number >= 6) {
                assert_eq!(
                    read_data(&store, number).unwrap(),
                    shard(number, 30_000).1,
                    "{shortage:?}, seed {seed}"
                );
            }
            assert!(
                (0..6).all(|number| !store.contains(id(number))),
                "deleted shards must stay deleted"
            );
        }
    }
    assert_eq!(
        error_codes,
        [ErrorCode::TooManyOpenFiles, ErrorCode::OutOfMemory].into()
    );
    assert!(
        writes_during_shortage
            .iter()
            .all(|(_, writes)| *writes > 60),
        "more than one write per seed: {writes_during_shortage:?}"
    );
}

#[test]
fn shortage_is_reported_until_file_creation_succeeds() {
    let disk = formatted_disk();
    let (store, _) = open(&disk, 1).unwrap();
    let deny_next_create = || disk.fail(OpKind::Create, 1, ErrorKind::PermissionDenied);
    let assert_save_fails = || {
        deny_next_create();
        assert!(matches!(
            store.save_state_file("scrub", b"note"),
            Err(Error::ResourceExhausted { .. })
        ));
    };
    // Each of these refreshes creates a spare. After that, the pool is full.
    for _ in 0..2 {
        assert_save_fails();
        store.refresh_free_space().unwrap();
        assert_eq!(store.resource_shortage(), None);
    }
    assert_save_fails();
    for _ in 0..2 {
        deny_next_create();
        assert!(matches!(
            store.refresh_free_space(),
            Err(Error::ResourceExhausted { .. })
        ));
        assert!(
            store.resource_shortage().is_some(),
            "the shortage must still be reported"
        );
    }
    store.refresh_free_space().unwrap();
    assert_eq!(store.resource_shortage(), None);
}

#[test]
fn partly_written_copy_does_not_supersede_original() {
    for seed in 0..40 {
        let disk = formatted_disk();
        let (store, _) = open(&disk, 1).unwrap();
        // Five shards of this size fill a segment.
        (1..=8).for_each(|number| put(&store, number, 20_000).unwrap());
        store
            .delete(&(1..=4).map(id).collect::<Vec<_>>(), LogIndex(1))
            .unwrap();
        disk.fail(OpKind::Write, 1, ErrorKind::OutOfMemory);
        assert!(matches!(
            store.compact_step(1),
            Err(Error::ResourceExhausted { .. })
        ));
        // The first put starts a new segment, and the second declares all earlier batches durable.
        put(&store, 9, 90_000).unwrap();
        put(&store, 10, 100).unwrap();
        let (store, _) = open(&disk.crash(seed), 2).unwrap();
        assert_eq!(
            read_data(&store, 5).unwrap(),
            shard(5, 20_000).1,
            "seed {seed}"
        );
    }
}

#[test]
fn failed_deletion_does_not_remove_shard_acknowledged_later() {
    let disk = formatted_disk();
    let (store, _) = open(&disk, 1).unwrap();
    put(&store, 1, 20_000).unwrap();
    disk.fail(OpKind::Write, 1, ErrorKind::OutOfMemory);
    assert!(matches!(
        store.delete(&[id(1)], LogIndex(1)),
        Err(Error::ResourceExhausted { .. })
    ));
    // Nothing is acknowledged until the failed batch has been rolled back.
    disk.fail(OpKind::Write, 1, ErrorKind::OutOfMemory);
    assert!(
        matches!(put(&store, 1, 20_000), Err(Error::ResourceExhausted { .. })) && !store.is_clean()
    );
    put(&store, 1, 20_000).unwrap();
    assert!(store.is_clean());
    let (store, _) = open(&disk.restart(), 2).unwrap();
    assert_eq!(read_data(&store, 1).unwrap(), shard(1, 20_000).1);
}

#[test]
fn shortage_during_recovery_fails_open_instead_of_losing_shards() {
    let mut disk = formatted_disk();
    let (store, _) = open(&disk, 1).unwrap();
    (1..=3).for_each(|number| put(&store, number, 20_000).unwrap());
    let mut failed_reads = 0;
    loop {
        disk = disk.restart();
        disk.fail(OpKind::Read, failed_reads + 1, ErrorKind::OutOfMemory);
        match open(&disk, 2 + failed_reads) {
            Err(error) => assert!(
                matches!(error, Error::Open { .. }),
                "read {failed_reads}: {error}"
            ),
            Ok((_, report)) => {
                assert_eq!(
                    (report.shards, report.void_records, report.damaged_segments),
                    (3, 0, 0),
                    "read {failed_reads}"
                );
                break;
            }
        }
        failed_reads += 1;
    }
    assert!(
        failed_reads > 3,
        "reads of the identity, a segment header and records must fail: {failed_reads}"
    );
}

#[test]
fn shortage_during_read_is_not_reported_as_corruption() {
    let disk = formatted_disk();
    let (store, _) = open(&disk, 1).unwrap();
    put(&store, 1, 20_000).unwrap();
    disk.set_shortage(Some(pacsvault_simdisk::ResourceShortage::Memory));
    for _ in 0..50 {
        let read = [
            store.verify(id(1)).map(drop),
            read_data(&store, 1).map(drop),
        ];
        assert!(
            read.iter()
                .all(|result| matches!(result, Ok(()) | Err(Error::ResourceExhausted { .. }))),
            "{read:?}"
        );
    }
}
