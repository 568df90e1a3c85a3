//! Tests fault injection with a real volume on a real file system.

use std::{
    fs,
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use pacsvault_model::{
    checksum::chunk_crcs,
    ids::{
        ClusterId, Digest, Incarnation, NodeName, ShardIndex, StripeIndex, VolumeId, WallMillis,
        WriteId,
    },
    layout::profile::Code,
    shard::{ShardHeader, ShardId},
};
use pacsvault_ports::disk::Disk;
use pacsvault_runtime::inject::{FaultSettings, Faults};
use pacsvault_volume::{
    Error, FileDisk, Identity, Options, Owner, Store, file_disk::FileDiskOptions,
};

const CLUSTER: ClusterId = ClusterId([1; 16]);
/// The time allowed for new settings to take effect. The file is polled every 100 ms, but the
/// machine can be busy.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(60);

fn write_settings(path: &Path, settings: &FaultSettings) {
    let temp_path = path.with_extension("part");
    fs::write(
        &temp_path,
        serde_json::to_string(settings).expect("the settings serialize"),
    )
    .expect("the file is written");
    fs::rename(&temp_path, path).expect("the file is renamed");
}

fn owner() -> Owner {
    Owner {
        cluster: CLUSTER,
        node: "a1".parse::<NodeName>().expect("the node name is valid"),
    }
}

fn disk(dir: &Path, faults: Option<&Arc<Faults>>) -> Arc<dyn Disk> {
    let real: Arc<dyn Disk> =
        Arc::new(FileDisk::open(dir, FileDiskOptions::default()).expect("the disk opens"));
    faults.map_or_else(|| real.clone(), |faults| faults.wrap_disk(real.clone()))
}

fn options(run_id: u64) -> Options {
    let mut options = Options::new(run_id);
    options.capacity_bytes = Some(64 << 20);
    options.segment_bytes = Some(1 << 20);
    options
}

fn create_store(dir: &Path, faults: &Arc<Faults>) -> Store {
    let disk = disk(dir, Some(faults));
    let identity = Identity {
        cluster: CLUSTER,
        node: owner().node,
        incarnation: Incarnation([2; 16]),
        volume: VolumeId([3; 16]),
    };
    Store::format(disk.as_ref(), &identity).expect("the volume is formatted");
    Store::open(disk, &owner(), options(1))
        .expect("the store opens")
        .0
}

fn shard_id(number: u64) -> ShardId {
    let write_id = WriteId::new(WallMillis(number), u128::from(number));
    ShardId {
        write_id,
        stripe: StripeIndex(0),
        shard: ShardIndex(1),
    }
}

fn put(store: &Store, number: u64) -> Result<(), Error> {
    let data = vec![7; 8192];
    let header = ShardHeader {
        id: shard_id(number),
        code: Code::new(2, 1).expect("the erasure code is valid"),
        stripe_bytes: 2 * data.len() as u64,
        digest: Digest::of(&data),
        merkle_path: vec![Digest([9; 32]); 2],
        chunk_crcs: chunk_crcs(&data),
        label: Bytes::new(),
    };
    store
        .append(&[(header, Bytes::from(data))])
        .pop()
        .expect("append returns one result per shard")
        .map(|_| ())
}

#[test]
fn failed_sync_poisons_volume() {
    let dir = tempfile::tempdir().expect("a temporary directory can be created");
    let file = dir.path().join("inject.json");
    let volume = dir.path().join("volume");
    write_settings(&file, &FaultSettings::default());
    let faults = Faults::watch(&file).expect("the settings are valid");
    let store = create_store(&volume, &faults);
    put(&store, 1).expect("a write succeeds before faults are injected");
    write_settings(
        &file,
        &FaultSettings {
            fail_sync: true,
            ..FaultSettings::default()
        },
    );
    let deadline = Instant::now() + RELOAD_TIMEOUT;
    let (failed_number, failure) = (2..)
        .find_map(|number| {
            assert!(
                Instant::now() < deadline,
                "the new settings were not applied"
            );
            put(&store, number).err().map(|error| (number, error))
        })
        .expect("a sync fails");
    // The store syncs the segment after each batch, and the directory after it creates a segment.
    // Either sync can be the one that fails.
    assert!(
        matches!(&failure, Error::Write { step, .. } if step.starts_with("sync ")),
        "{failure}"
    );
    // Only one sync is made to fail, so a store that retried it would now appear to succeed.
    for number in failed_number..failed_number + 3 {
        assert!(
            matches!(put(&store, number), Err(Error::Poisoned { .. })),
            "{number}"
        );
    }
    assert_eq!(
        store
            .read(shard_id(1), 0, u64::MAX)
            .expect("reads still succeed")
            .data
            .len(),
        8192
    );
    drop(store);
    let (store, recovery) =
        Store::open(disk(&volume, None), &owner(), options(2)).expect("the store reopens");
    assert!(
        recovery.was_poisoned,
        "recovery must report that the volume was poisoned"
    );
    assert_eq!(
        store
            .read(shard_id(1), 0, u64::MAX)
            .expect("the acknowledged shard is readable")
            .data
            .len(),
        8192
    );
}

#[test]
fn disk_delay_applies_until_it_is_removed() {
    let dir = tempfile::tempdir().expect("a temporary directory can be created");
    let file = dir.path().join("inject.json");
    let volume = dir.path().join("volume");
    write_settings(&file, &FaultSettings::default());
    let faults = Faults::watch(&file).expect("the settings are valid");
    let store = create_store(&volume, &faults);
    let delay = Duration::from_millis(300);
    write_settings(
        &file,
        &FaultSettings {
            disk_delay_ms: 300,
            ..FaultSettings::default()
        },
    );
    let mut number = 1;
    let mut write_until = |is_expected: &dyn Fn(Duration) -> bool| {
        let deadline = Instant::now() + RELOAD_TIMEOUT;
        loop {
            let started_at = Instant::now();
            put(&store, number).expect("a delayed write succeeds");
            number += 1;
            if is_expected(started_at.elapsed()) {
                return;
            }
            assert!(
                Instant::now() < deadline,
                "the new settings were not applied"
            );
        }
    };
    write_until(&|elapsed| elapsed >= delay * 2);
    let started_at = Instant::now();
    store
        .read(shard_id(1), 0, u64::MAX)
        .expect("the shard is readable");
    assert!(started_at.elapsed() >= delay, "reads are slow too");
    write_settings(&file, &FaultSettings::default());
    write_until(&|elapsed| elapsed < delay);
}
