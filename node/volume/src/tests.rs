//! Tests of the shard store on simulated disks, in normal operation, with injected faults and after
//! crashes.

#![allow(clippy::unwrap_used, reason = "tests")]

mod checkpoints;
mod compaction;
mod compaction_crashes;
mod corruption;
mod crashes;
mod faults;
mod handle;
mod requested_compaction;
mod state_files;
mod sweep;

use std::sync::Arc;

use bytes::Bytes;
use pacsvault_model::{
    checksum::chunk_crcs,
    ids::{
        ClusterId, Digest, Incarnation, LogIndex, ShardIndex, StripeIndex, VolumeId, WallMillis,
        WriteId,
    },
    layout::profile::Code,
    shard::{ShardHeader, ShardId},
};
use pacsvault_ports::disk::Disk;
use pacsvault_simdisk::SimDisk;

use crate::{Error, Identity, Options, Owner, RecoveryReport, Store};

fn identity() -> Identity {
    Identity {
        cluster: ClusterId([1; 16]),
        node: "node-a".parse().unwrap(),
        incarnation: Incarnation([2; 16]),
        volume: VolumeId([3; 16]),
    }
}

fn owner() -> Owner {
    Owner {
        cluster: identity().cluster,
        node: identity().node,
    }
}

fn options(run_id: u64) -> Options {
    let mut options = Options::new(run_id.wrapping_mul(0x9E37_79B9_7F4A_7C15) | 1);
    options.capacity_bytes = Some(64 << 20);
    options.segment_bytes = Some(128 << 10);
    options
}

fn open(disk: &SimDisk, run_id: u64) -> Result<(Store, RecoveryReport), Error> {
    Store::open(Arc::new(disk.clone()), &owner(), options(run_id))
}

fn formatted_disk() -> SimDisk {
    let disk = SimDisk::new(pacsvault_simdisk::Options::default(), 1);
    Store::format(&disk, &identity()).unwrap();
    disk
}

fn id(number: u64) -> ShardId {
    let write_id = WriteId::new(WallMillis(number), u128::from(number));
    ShardId {
        write_id,
        stripe: StripeIndex(0),
        shard: ShardIndex(1),
    }
}

/// Returns a shard with `len` bytes of data that are derived from `number`.
fn shard(number: u64, len: usize) -> (ShardHeader, Bytes) {
    let mut data = pseudorandom_bytes(number, len);
    data.truncate(len);
    let header = ShardHeader {
        id: id(number),
        code: Code::new(2, 1).unwrap(),
        stripe_bytes: 2 * len as u64,
        digest: Digest::of(&data),
        merkle_path: vec![Digest([9; 32]); 2],
        chunk_crcs: chunk_crcs(&data),
        label: Bytes::copy_from_slice(&number.to_be_bytes()),
    };
    (header, data.into())
}

/// Returns at least `len` pseudorandom bytes, seeded by `number` and `len`.
fn pseudorandom_bytes(number: u64, len: usize) -> Vec<u8> {
    let mut state = number.wrapping_mul(0x9E37_79B9_7F4A_7C15) ^ len as u64;
    let mut bytes = Vec::with_capacity(len + 8);
    while bytes.len() < len {
        state = state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        bytes.extend_from_slice(&(state ^ (state >> 29)).to_le_bytes());
    }
    bytes
}

fn put(store: &Store, number: u64, len: usize) -> Result<(), Error> {
    store
        .append(&[shard(number, len)])
        .pop()
        .unwrap()
        .map(drop_durable)
}

fn drop_durable(_: pacsvault_model::shard::DurableShard) {}

fn read_data(store: &Store, number: u64) -> Result<Bytes, Error> {
    store.read(id(number), 0, u64::MAX).map(|shard| shard.data)
}

fn segment_files(disk: &SimDisk) -> Vec<String> {
    disk.list_files()
        .unwrap()
        .into_iter()
        .filter(|name| name.starts_with("seg-"))
        .collect()
}

#[test]
fn shards_are_readable_before_and_after_reopening() {
    let disk = formatted_disk();
    let (store, _) = open(&disk, 1).unwrap();
    for (number, len) in [(1, 64), (2, 1), (3, 65_536), (4, 200_001)] {
        put(&store, number, len).unwrap();
    }
    let check = |store: &Store| {
        for (number, len) in [(1, 64), (2, 1), (3, 65_536), (4, 200_001)] {
            let stored = store.read(id(number), 0, u64::MAX).unwrap();
            assert_eq!((stored.header, stored.data), shard(number, len));
        }
        let part = store.read(id(4), 70_000, 10).unwrap();
        assert_eq!(part.offset_bytes, 65_536);
        assert_eq!(part.data, shard(4, 200_001).1.slice(65_536..131_072));
        let end = store.read(id(4), 199_999, 100).unwrap();
        assert_eq!(end.data, shard(4, 200_001).1.slice(196_608..));
        assert!(matches!(
            store.read(id(4), 200_002, 1),
            Err(Error::Range { .. })
        ));
        assert!(matches!(
            store.read(id(9), 0, 1),
            Err(Error::NotFound { .. })
        ));
        assert_eq!(store.list(None, 3), [id(1), id(2), id(3)]);
        assert_eq!(store.list(Some(id(3)), 3), [id(4)]);
        assert_eq!(store.shards_of(id(2).write_id), [id(2)]);
    };
    check(&store);
    let disk = disk.restart();
    let (store, recovery) = open(&disk, 2).unwrap();
    assert_eq!(
        (
            recovery.shards,
            recovery.void_records,
            recovery.corrupt_ranges
        ),
        (4, 0, 0)
    );
    check(&store);
}

#[test]
fn repeated_put_is_idempotent() {
    let disk = formatted_disk();
    let (store, _) = open(&disk, 1).unwrap();
    let results = store.append(&[shard(1, 5000), shard(1, 5000)]);
    assert!(
        results.iter().all(Result::is_ok),
        "twice in one batch: {results:?}"
    );
    let ops = disk.op_count();
    put(&store, 1, 5000).unwrap();
    assert_eq!(disk.op_count(), ops, "nothing is written for a retry");
    assert_eq!(store.status().shards, 1);
}

#[test]
fn conflicting_or_malformed_shard_is_rejected() {
    let disk = formatted_disk();
    let (store, _) = open(&disk, 1).unwrap();
    put(&store, 1, 5000).unwrap();
    assert!(matches!(put(&store, 1, 5001), Err(Error::Conflict { .. })));
    let (header, _) = shard(2, 100);
    let malformed = store.append(&[(header.clone(), shard(3, 100).1), (header, shard(2, 99).1)]);
    assert!(
        malformed
            .iter()
            .all(|result| matches!(result, Err(Error::Malformed { .. }))),
        "{malformed:?}"
    );
    assert_eq!(store.status().shards, 1);
}

#[test]
fn segment_reuse_does_not_resurrect_deleted_shards() {
    let disk = formatted_disk();
    let (store, _) = open(&disk, 1).unwrap();
    for round in 0..20_u64 {
        for index in 0..4 {
            put(&store, 10 * round + index, 40_000).unwrap();
        }
        let ids: Vec<_> = (0..4).map(|index| id(10 * round + index)).collect();
        assert_eq!(store.delete(&ids, LogIndex(round)).unwrap(), 4);
        assert_eq!(
            store.delete(&ids, LogIndex(round)).unwrap(),
            0,
            "a repeated deletion has no effect"
        );
    }
    let files = disk.list_files().unwrap();
    assert!(files.len() <= 6, "segment files must be reused: {files:?}");
    put(&store, 999, 100).unwrap();
    put(&store, 3, 40_000).unwrap();
    let (store, recovery) = open(&disk.restart(), 2).unwrap();
    assert_eq!(
        store.list(None, 100),
        [id(3), id(999)],
        "a deleted shard may be stored again; {recovery:?}"
    );
}

#[test]
fn volume_of_another_owner_is_rejected() {
    let disk = formatted_disk();
    let shared: Arc<dyn Disk> = Arc::new(disk.clone());
    let other = Owner {
        node: "node-b".parse().unwrap(),
        ..owner()
    };
    assert!(matches!(
        Store::open(shared.clone(), &other, options(1)),
        Err(Error::WrongOwner { .. })
    ));
    let other = Owner {
        cluster: ClusterId([8; 16]),
        ..owner()
    };
    assert!(matches!(
        Store::open(shared.clone(), &other, options(1)),
        Err(Error::WrongOwner { .. })
    ));
}

#[test]
fn existing_volume_is_not_formatted_again() {
    assert!(matches!(
        Store::format(&formatted_disk(), &identity()),
        Err(Error::NotEmpty { .. })
    ));
}

#[test]
fn corrupt_identity_file_is_rejected() {
    let disk = formatted_disk();
    let shared: Arc<dyn Disk> = Arc::new(disk.clone());
    for copy_offset in [0, 4096] {
        disk.flip_bit("volume.id", copy_offset + 20, 1);
    }
    assert!(matches!(
        Store::open(shared, &owner(), options(1)),
        Err(Error::IdentityCorrupt { .. })
    ));
}

#[test]
fn unformatted_directory_is_rejected() {
    let empty: Arc<dyn Disk> = Arc::new(SimDisk::new(pacsvault_simdisk::Options::default(), 1));
    assert!(matches!(
        Store::open(empty, &owner(), options(1)),
        Err(Error::NotFormatted)
    ));
}

#[test]
fn write_amplification_is_low() {
    let disk = formatted_disk();
    let mut options = options(1);
    options.segment_bytes = Some(16 << 20);
    options.capacity_bytes = None;
    let (store, _) = Store::open(Arc::new(disk.clone()), &owner(), options).unwrap();
    let shards: Vec<_> = (0..8).map(|number| shard(number, 128 << 10)).collect();
    assert!(store.append(&shards).iter().all(Result::is_ok));
    let bytes_written_since = |from: u64| -> u64 {
        disk.log()
            .iter()
            .filter(|op| op.number > from)
            .map(|op| op.bytes)
            .sum()
    };
    let before = disk.op_count();
    assert!(
        store
            .append(
                &(8..16)
                    .map(|number| shard(number, 128 << 10))
                    .collect::<Vec<_>>()
            )
            .iter()
            .all(Result::is_ok)
    );
    assert_eq!(
        bytes_written_since(before),
        1028 << 10,
        "8 shards of 128 KiB in a batch: 0.4% overhead"
    );
    let before = disk.op_count();
    put(&store, 16, 128 << 10).unwrap();
    assert_eq!(
        bytes_written_since(before),
        132 << 10,
        "a single shard: 3.1% overhead"
    );
}

#[test]
fn volume_works_in_locked_real_directory() {
    use crate::{FileDisk, file_disk::FileDiskOptions};
    let directory = tempfile::tempdir().unwrap();
    for direct in [true, false] {
        let path = directory.path().join(format!("direct-{direct}"));
        let disk = Arc::new(FileDisk::open(&path, FileDiskOptions { direct }).unwrap());
        assert!(
            FileDisk::open(&path, FileDiskOptions { direct }).is_err(),
            "the directory must be locked"
        );
        Store::format(&*disk, &identity()).unwrap();
        for prewrite in [true, false] {
            let mut options = options(7 + u64::from(prewrite));
            options.prewrite = prewrite;
            let (store, _) = Store::open(disk.clone(), &owner(), options).unwrap();
            for number in 0..8 {
                put(
                    &store,
                    number + 100 * u64::from(prewrite),
                    50_000 + usize::try_from(number).unwrap(),
                )
                .unwrap();
            }
        }
        let (store, recovery) = Store::open(disk.clone(), &owner(), options(9)).unwrap();
        assert_eq!(
            (
                recovery.shards,
                recovery.void_records,
                recovery.corrupt_ranges
            ),
            (16, 0, 0)
        );
        for number in 0..8 {
            let len = 50_000 + usize::try_from(number).unwrap();
            assert_eq!(read_data(&store, number).unwrap(), shard(number, len).1);
            assert_eq!(
                read_data(&store, number + 100).unwrap(),
                shard(number + 100, len).1
            );
        }
    }
}

#[test]
fn direct_and_cached_reads_return_same_bytes() {
    use crate::{FileDisk, file_disk::FileDiskOptions};
    let directory = tempfile::tempdir().unwrap();
    let file = FileDisk::open(directory.path(), FileDiskOptions::default())
        .unwrap()
        .create("file", 0)
        .unwrap();
    let content: Vec<u8> = (0..=250).cycle().take((2 << 20) + 77).collect();
    file.write_at(0, &[&content]).unwrap();
    for (from, len) in [
        (0, 1 << 20),
        (4_097, (1 << 20) + 3),
        (1 << 20, (1 << 20) + 77),
        (5, 70_000),
    ] {
        // Either read may return `None`, for example if the file system does not support it.
        for read in [
            file.read_direct(from as u64, len),
            file.read_cached(from as u64, len),
        ]
        .into_iter()
        .flatten()
        {
            assert!(read == content[from..from + len], "{len} from {from}");
        }
    }
    let from = 1 << 20;
    let len_past_end = (1 << 20) + 78;
    assert!(
        file.read_direct(from, len_past_end).is_none()
            && file.read_cached(from, len_past_end).is_none()
    );
}

#[test]
fn shard_stored_after_being_reported_missing_has_new_epoch() {
    let disk = formatted_disk();
    let (store, _) = open(&disk, 1).unwrap();
    let epoch = |store: &Store, number| {
        store
            .append(&[shard(number, 64)])
            .pop()
            .unwrap()
            .unwrap()
            .epoch
    };
    let initial_epoch = epoch(&store, 1);
    store.verify(id(1)).unwrap();
    assert_eq!(epoch(&store, 2), initial_epoch);
    assert!(matches!(store.verify(id(3)), Err(Error::NotFound { .. })));
    assert_ne!(epoch(&store, 3), initial_epoch);
    assert_ne!(
        epoch(&open(&disk.restart(), 2).unwrap().0, 3),
        initial_epoch
    );
}
