//! Tests that the simulated disk keeps synced data, can lose, tear or reorder unsynced data, and
//! applies injected faults.

#![allow(clippy::unwrap_used, reason = "tests")]

use super::*;

fn new_disk(seed: u64) -> SimDisk {
    SimDisk::new(Options::default(), seed)
}

fn read(disk: &SimDisk, name: &str, offset: u64, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    disk.open(name)
        .unwrap()
        .read_at(offset, &mut bytes)
        .unwrap();
    bytes
}

fn create_durable_file(disk: &SimDisk, name: &str, len: u64) -> Arc<dyn DiskFile> {
    let file = disk.create(name, len).unwrap();
    file.sync_data().unwrap();
    disk.sync_dir().unwrap();
    file
}

#[test]
fn synced_bytes_and_names_survive_every_crash() {
    for seed in 0..200 {
        let disk = new_disk(seed);
        let file = create_durable_file(&disk, "a", 1 << 20);
        file.write_at(10, &[b"one", b"two"]).unwrap();
        file.sync_data().unwrap();
        file.write_at(100_000, &[&[7; 9000]]).unwrap();
        let crashed = disk.crash(seed);
        assert_eq!(read(&crashed, "a", 10, 6), b"onetwo");
        assert!(
            file.write_at(0, &[b"x"]).is_err(),
            "I/O on a crashed disk must fail"
        );
    }
}

#[test]
fn unsynced_writes_are_kept_lost_and_torn() {
    let mut kept = 0;
    let mut lost = 0;
    let mut torn = 0;
    for seed in 0..400 {
        let disk = new_disk(seed);
        let file = create_durable_file(&disk, "a", 1 << 16);
        file.write_at(0, &[&[1; 4 * SECTOR_BYTES]]).unwrap();
        let bytes = read(&disk.crash(seed), "a", 0, 4 * SECTOR_BYTES);
        match bytes.iter().filter(|&&byte| byte == 1).count() {
            0 => lost += 1,
            count if count == bytes.len() => kept += 1,
            count => {
                assert_eq!(
                    count % SECTOR_BYTES,
                    0,
                    "writes tear only at sector boundaries"
                );
                torn += 1;
            }
        }
    }
    assert!(
        kept > 50 && lost > 50 && torn > 50,
        "{kept} kept, {lost} lost, {torn} torn"
    );
}

#[test]
fn unsynced_names_are_kept_or_lost() {
    let mut kept = 0;
    let mut lost = 0;
    for seed in 0..100 {
        let disk = new_disk(seed);
        create_durable_file(&disk, "a", 0);
        disk.rename("a", "b").unwrap();
        match disk.crash(seed).list_files().unwrap().join(",").as_str() {
            "a" => lost += 1,
            "b" => kept += 1,
            other => panic!("{other}"),
        }
    }
    assert!(kept > 20 && lost > 20);
}

#[test]
fn later_sync_does_not_recover_failed_sync() {
    let lost = (0..100).filter(|&seed| {
        let disk = new_disk(seed);
        let file = create_durable_file(&disk, "a", 4096);
        file.write_at(0, &[&[1; 4096]]).unwrap();
        disk.fail(OpKind::Sync, 1, io::ErrorKind::Other);
        assert!(file.sync_data().is_err());
        file.sync_data().unwrap();
        let mut byte = [0];
        file.read_at(0, &mut byte).unwrap();
        assert_eq!(byte, [1], "the data is still visible");
        read(&disk.crash(seed), "a", 0, 1) == [0]
    });
    assert!(lost.count() > 20);
}

#[test]
fn crash_at_chosen_call_is_deterministic() {
    let run = |crash_number: u64| {
        let disk = new_disk(3);
        disk.crash_at(crash_number);
        let result = (|| -> io::Result<()> {
            let file = disk.create("a", 8192)?;
            file.write_at(0, &[&[9; 8192]])?;
            file.sync_data()?;
            disk.sync_dir()?;
            disk.rename("a", "b")?;
            disk.sync_dir()
        })();
        assert_eq!(result.is_err(), crash_number <= 6);
        assert_eq!(disk.op_count(), crash_number.min(6));
        let crashed = disk.crash(crash_number);
        let names = crashed.list_files().unwrap();
        let bytes = names.first().map(|name| {
            let len = usize::try_from(crashed.open(name).unwrap().len().unwrap()).unwrap();
            read(&crashed, name, 0, len)
        });
        (names, bytes)
    };
    for crash_number in 1..=7 {
        assert_eq!(run(crash_number), run(crash_number));
    }
    assert_eq!(run(7), (vec!["b".to_owned()], Some(vec![9; 8192])));
}

#[test]
fn unsynced_data_survives_restart_but_not_every_crash() {
    let lost = (0..100).filter(|&seed| {
        let disk = new_disk(seed);
        let file = create_durable_file(&disk, "a", 4096);
        file.write_at(0, &[&[1; 4096]]).unwrap();
        let restarted = disk.restart();
        assert!(file.sync_data().is_err(), "the dead process cannot sync");
        assert_eq!(read(&restarted, "a", 0, 1), [1]);
        read(&restarted.crash(seed), "a", 0, 1) == [0]
    });
    assert!(lost.count() > 20);
}

#[test]
fn large_zero_filled_files_are_sparse() {
    let disk = new_disk(1);
    let file = disk.create("a", 1 << 33).unwrap();
    for step in 0..64_u64 {
        file.write_at(step << 20, &[&[0; 1 << 20]]).unwrap();
    }
    assert!(
        disk.resident_bytes() < 64 << 20,
        "zero sectors must not be allocated"
    );
    assert_eq!(
        disk.create("b", 1 << 40).err().unwrap().kind(),
        io::ErrorKind::StorageFull
    );
}

#[test]
fn flipped_bit_is_visible_to_readers() {
    let disk = new_disk(1);
    create_durable_file(&disk, "a", 8192);
    assert!(disk.flip_bit("a", 5000, 3));
    assert_eq!(read(&disk, "a", 5000, 1), [8]);
}

#[test]
fn latent_sector_error_fails_only_reads_of_that_sector() {
    let disk = new_disk(1);
    let file = create_durable_file(&disk, "a", 8192);
    disk.fail_reads_at("a", 5000);
    assert!(file.read_at(4096, &mut [0; 8]).is_err());
    assert!(file.read_at(0, &mut [0; 8]).is_ok());
}

#[test]
fn latent_sector_error_persists_until_rewritten() {
    let disk = new_disk(1);
    let file = create_durable_file(&disk, "a", 8192);
    file.write_at(0, &[&[5; 8192]]).unwrap();
    file.sync_data().unwrap();
    disk.fail_reads_at("a", 5000);
    let restarted = disk.crash(1).restart();
    let file = restarted.open("a").unwrap();
    assert!(file.read_at(4096, &mut [0; 8]).is_err());
    file.write_at(4096, &[&[6; 4096]]).unwrap();
    assert_eq!(read(&restarted, "a", 4096, 2), [6, 6]);
}

#[test]
fn misdirected_write_is_displaced_by_whole_sectors() {
    for seed in 0..100 {
        let disk = new_disk(seed);
        let file = create_durable_file(&disk, "a", 10 * SECTOR_BYTES as u64);
        disk.inject_write_fault(2, SilentWriteFault::Misdirected);
        file.write_at(0, &[&[1; 10]]).unwrap();
        file.write_at(5000, &[&[2; 6000]]).unwrap();
        file.sync_data().unwrap();
        assert_eq!(disk.write_fault_count(), 1);
        let bytes = read(&disk.crash(seed), "a", 0, 10 * SECTOR_BYTES);
        let offset = bytes.iter().position(|&byte| byte == 2).unwrap();
        assert!(
            offset != 5000 && offset % SECTOR_BYTES == 5000 % SECTOR_BYTES,
            "landed at {offset}"
        );
        assert!(
            bytes[offset..offset + 6000].iter().all(|&byte| byte == 2),
            "the entire write must be durable"
        );
    }
}

#[test]
fn misdirection_skips_write_that_fits_nowhere_else() {
    let disk = new_disk(1);
    let small = create_durable_file(&disk, "a", 4096);
    let large = create_durable_file(&disk, "b", 1 << 16);
    disk.inject_write_fault(1, SilentWriteFault::Misdirected);
    small.write_at(0, &[&[1; 4096]]).unwrap();
    assert_eq!(
        (disk.write_fault_count(), read(&disk, "a", 0, 1)),
        (0, vec![1])
    );
    large.write_at(0, &[&[2; 4096]]).unwrap();
    assert_eq!(
        (disk.write_fault_count(), read(&disk, "b", 0, 1)),
        (1, vec![0])
    );
}

#[test]
fn lost_write_is_visible_only_while_cached() {
    for (fault, visible_byte) in [
        (SilentWriteFault::Lost, 1),
        (SilentWriteFault::OnlyCached, 2),
    ] {
        let disk = new_disk(1);
        let file = create_durable_file(&disk, "a", 8192);
        file.write_at(0, &[&[1; 100]]).unwrap();
        disk.inject_write_fault(1, fault);
        file.write_at(10, &[&[2; 10]]).unwrap();
        file.sync_data().unwrap();
        assert_eq!(read(&disk, "a", 10, 1), [visible_byte], "{fault:?}");
        assert_eq!(
            disk.has_cache_only_data(),
            fault == SilentWriteFault::OnlyCached
        );
        assert_eq!(
            read(&disk.crash_image(1), "a", 10, 1),
            [1],
            "{fault:?}: the write must not reach the medium"
        );
        let restarted = disk.restart();
        assert_eq!(
            (
                read(&restarted, "a", 10, 1),
                restarted.has_cache_only_data()
            ),
            (vec![1], false)
        );
    }
}

#[test]
fn stale_sector_returns_contents_before_last_sync() {
    for duration in [StaleDuration::Temporary, StaleDuration::Permanent] {
        let disk = new_disk(1);
        let file = create_durable_file(&disk, "a", 8192);
        assert!(
            !disk.read_stale_at("a", 0, duration),
            "the sector has no previous contents"
        );
        for byte in [1, 2] {
            file.write_at(0, &[&[byte; 100]]).unwrap();
            file.sync_data().unwrap();
        }
        assert!(disk.read_stale_at("a", 50, duration));
        assert_eq!(read(&disk, "a", 0, 2), [1, 1]);
        disk.end_stale_reads();
        let expected_byte = if duration == StaleDuration::Permanent {
            1
        } else {
            2
        };
        assert_eq!(read(&disk, "a", 0, 1), [expected_byte], "{duration:?}");
        assert_eq!(
            read(&disk.crash(1), "a", 0, 1),
            [expected_byte],
            "{duration:?}"
        );
    }
}

#[test]
fn misdirected_read_returns_other_sector_until_cleared() {
    use std::sync::atomic::{AtomicU64, Ordering};
    let event_count = Arc::new(AtomicU64::new(0));
    let count = Arc::clone(&event_count);
    let on_fault: FaultHook = Arc::new(move |event| {
        assert_eq!(event, DiskFaultEvent::MisdirectedRead);
        count.fetch_add(1, Ordering::Relaxed);
    });
    let disk = SimDisk::new(
        Options {
            on_fault: Some(on_fault),
            ..Options::default()
        },
        1,
    );
    let file = disk
        .create("a", 3 * SECTOR_BYTES as u64)
        .expect("the disk has free space");
    file.write_at(0, &[&[1; SECTOR_BYTES], &[2; SECTOR_BYTES]])
        .expect("the write succeeds");
    let read_second_sector = || {
        let mut byte = [0];
        file.read_at(SECTOR_BYTES as u64 + 7, &mut byte)
            .expect("the read succeeds");
        byte[0]
    };
    assert!(
        !disk.misdirect_reads_at("a", 0, 100) && !disk.misdirect_reads_at("b", 0, 4096),
        "a redirect needs an existing file and a different sector"
    );
    assert!(disk.misdirect_reads_at("a", SECTOR_BYTES as u64, 0));
    assert_eq!(
        (read_second_sector(), event_count.load(Ordering::Relaxed)),
        (1, 1)
    );
    file.write_at(SECTOR_BYTES as u64, &[&[3; SECTOR_BYTES]])
        .expect("the write succeeds");
    assert_eq!(
        read_second_sector(),
        1,
        "rewriting the sector must not end the fault"
    );
    disk.end_stale_reads();
    assert_eq!(
        (read_second_sector(), event_count.load(Ordering::Relaxed)),
        (3, 2)
    );
}
