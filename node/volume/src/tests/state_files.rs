//! Tests of state files: saved values are durable, corrupt files read as absent, and leftover files
//! are harmless.

use std::io::ErrorKind;

use pacsvault_simdisk::OpKind;

use super::*;
use crate::STATE_FILE_BYTES_MAX;

#[test]
fn latest_value_survives_crash() {
    let disk = formatted_disk();
    let (store, _) = open(&disk, 1).unwrap();
    assert_eq!(store.load_state_file("scrub"), None);
    for len in [0, 1, 5000, STATE_FILE_BYTES_MAX] {
        let value = pseudorandom_bytes(7, len)[..len].to_vec();
        store.save_state_file("scrub", &value).unwrap();
        store.save_state_file("second-cursor", b"other").unwrap();
        assert_eq!(store.load_state_file("scrub"), Some(value.clone()));
        let (reopened, recovery) = open(&disk.crash_image(len as u64), 2).unwrap();
        assert_eq!(
            (reopened.load_state_file("scrub"), recovery.segments),
            (Some(value), 0)
        );
        assert_eq!(reopened.load_state_file("second-cursor").unwrap(), b"other");
    }
    let names = disk.list_files().unwrap();
    assert_eq!(names, ["scrub.note", "second-cursor.note", "volume.id"]);
}

#[test]
fn recovery_removes_temporary_file_of_interrupted_save() {
    let disk = formatted_disk();
    open(&disk, 1)
        .unwrap()
        .0
        .save_state_file("scrub", b"old")
        .unwrap();
    disk.create("scrub.note.tmp", 10).unwrap();
    let (store, _) = open(&disk, 3).unwrap();
    put(&store, 1, 100).unwrap();
    assert!(
        !disk
            .list_files()
            .unwrap()
            .contains(&"scrub.note.tmp".to_owned())
    );
}

#[test]
fn invalid_state_file_reads_as_absent() {
    let disk = formatted_disk();
    let (store, _) = open(&disk, 1).unwrap();
    let value = pseudorandom_bytes(1, 200)[..200].to_vec();
    store.save_state_file("scrub", &value).unwrap();
    // The file has a 32-byte header, the value and a 4-byte checksum. Bytes 10 and 11 are reserved.
    for offset in (0..236).filter(|offset| !(10..12).contains(offset)) {
        disk.flip_bit("scrub.note", offset, 4);
        assert_eq!(store.load_state_file("scrub"), None, "byte {offset}");
        disk.flip_bit("scrub.note", offset, 4);
    }
    assert_eq!(store.load_state_file("scrub"), Some(value));
    let mut bytes = vec![0; 236];
    disk.open("scrub.note")
        .unwrap()
        .read_at(0, &mut bytes)
        .unwrap();
    let other = SimDisk::new(pacsvault_simdisk::Options::default(), 1);
    Store::format(
        &other,
        &Identity {
            volume: VolumeId([7; 16]),
            ..identity()
        },
    )
    .unwrap();
    other
        .create("scrub.note", 236)
        .unwrap()
        .write_at(0, &[&bytes])
        .unwrap();
    assert_eq!(open(&other, 1).unwrap().0.load_state_file("scrub"), None);
    disk.fail_reads_at("scrub.note", 0);
    assert_eq!(store.load_state_file("scrub"), None, "unreadable");
    store.save_state_file("scrub", b"new").unwrap();
    assert_eq!(
        store.load_state_file("scrub").unwrap(),
        b"new",
        "an unreadable file can be replaced"
    );
}

#[test]
fn save_on_full_disk_does_not_poison_volume() {
    let disk = formatted_disk();
    let (store, _) = open(&disk, 1).unwrap();
    store.save_state_file("scrub", b"old").unwrap();
    disk.fail(OpKind::Create, 1, ErrorKind::StorageFull);
    assert!(matches!(
        store.save_state_file("scrub", b"new"),
        Err(Error::Full { .. })
    ));
    put(&store, 1, 100).unwrap();
    assert_eq!(store.load_state_file("scrub").unwrap(), b"old");
}

#[test]
fn failed_sync_of_state_file_poisons_volume() {
    let disk = formatted_disk();
    let (store, _) = open(&disk, 1).unwrap();
    store.save_state_file("scrub", b"old").unwrap();
    put(&store, 1, 100).unwrap();
    disk.fail(OpKind::Sync, 1, ErrorKind::Other);
    assert!(matches!(
        store.save_state_file("scrub", b"new"),
        Err(Error::Write { .. })
    ));
    assert!(matches!(
        store.save_state_file("scrub", b"new"),
        Err(Error::Poisoned { .. })
    ));
    assert!(matches!(store.compact_step(1), Err(Error::Poisoned { .. })));
    assert_eq!(store.load_state_file("scrub").unwrap(), b"old");
    for seed in 0..20 {
        assert_eq!(
            open(&disk.crash_image(seed), 2)
                .unwrap()
                .0
                .load_state_file("scrub")
                .unwrap(),
            b"old"
        );
    }
}

#[test]
#[should_panic(expected = "a state file name must")]
fn invalid_name_panics() {
    let (store, _) = open(&formatted_disk(), 1).unwrap();
    let _ = store.save_state_file("../seg", b"");
}
