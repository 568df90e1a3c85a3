use std::collections::BTreeSet;

use bytes::Bytes;
use pacsvault_model::shard::build_headers;
use pacsvault_simdisk::{OpKind, Options, SimDisk};

use super::*;

const SHARD_BYTES: usize = 70_000;
/// A size that holds three shards.
const SIZE_BYTES: u64 = 250_000;

fn study(number: u8) -> ObjectScope {
    format!("main/1.2.{number}").parse().expect("a study")
}

/// Returns a shard in which every byte is `number`.
fn shard(number: u8) -> ShardData {
    let data = Bytes::from(vec![number; SHARD_BYTES]);
    let (_, mut headers) = build_headers(
        WriteId([number; 16]),
        StripeIndex(0),
        "2+1".parse().expect("a code"),
        2 * SHARD_BYTES as u64,
        &Bytes::new(),
        &[&data, &data, &data],
    );
    ShardData {
        header: headers.remove(0),
        offset_bytes: 0,
        data,
    }
}

fn load(disk: &SimDisk) -> Writer {
    Writer::load(Store::new(Arc::new(disk.clone())), SIZE_BYTES).expect("the store loads")
}

/// Returns a store with the synced shards 1 and 2 of study 1.
fn filled() -> (SimDisk, Writer) {
    let disk = SimDisk::new(Options::default(), 0);
    let mut writer = load(&disk);
    for number in [1, 2] {
        writer.append(&study(1), &shard(number)).expect("append");
    }
    writer.sync().expect("sync");
    (disk, writer)
}

fn read(writer: &Writer, number: u8) -> Result<(), Miss> {
    let expected = shard(number);
    let found = writer.store.read(expected.header.id, &(0..u64::MAX))?;
    assert_eq!(found.data, expected.data);
    Ok(())
}

fn files_contain(disk: &SimDisk, number: u8) -> bool {
    disk.list_files().expect("list").iter().any(|name| {
        let file = disk.open(name).expect("open");
        let len = usize::try_from(file.len().expect("length")).expect("a small file");
        let bytes = segment::read_exact(file.as_ref(), 0, len).expect("read");
        bytes.chunks(64).any(|chunk| chunk == [number; 64])
    })
}

#[test]
fn range_read_returns_only_requested_bytes() {
    let (_, writer) = filled();
    for (range, len) in [
        (65_000..66_000, 1_000),
        (69_000..90_000, 1_000),
        (70_000..70_001, 0),
    ] {
        let found = writer
            .store
            .read(shard(2).header.id, &range)
            .expect("a hit");
        assert_eq!(found.offset_bytes, range.start);
        assert_eq!(found.data, vec![2; len]);
    }
}

#[test]
fn least_recently_used_study_is_evicted() {
    let (_, mut writer) = filled();
    writer.append(&study(2), &shard(3)).expect("append");
    writer.store.touch(&study(1));
    writer.append(&study(3), &shard(4)).expect("append");
    assert_eq!(writer.store.studies(), [study(1), study(3)]);
    assert_eq!(read(&writer, 3), Err(Miss::Absent));
}

#[test]
fn study_cannot_exceed_configured_size() {
    let (_, mut writer) = filled();
    writer.append(&study(1), &shard(3)).expect("append");
    writer
        .append(&study(1), &shard(4))
        .expect_err("the cache is full");
    assert!(writer.store.used_bytes() <= SIZE_BYTES);
}

#[test]
fn corrupt_shard_is_dropped() {
    let (disk, writer) = filled();
    assert!(disk.flip_bit(&segment::file_name(0), 10_000, 0));
    assert_eq!(read(&writer, 1), Err(Miss::Dropped(study(1))));
    assert_eq!(writer.store.inventory(&study(1)).0.len(), 1);
    assert_eq!(read(&writer, 2), Ok(()));
}

#[test]
fn failed_sync_drops_segment() {
    let (disk, mut writer) = filled();
    writer.append(&study(2), &shard(3)).expect("append");
    disk.fail(OpKind::Sync, 1, io::ErrorKind::Other);
    writer.sync().expect_err("the sync fails");
    assert_eq!(read(&writer, 3), Err(Miss::Absent));
    assert_eq!(read(&writer, 1), Ok(()));
}

#[test]
fn disabled_cache_leaves_no_files() {
    let (disk, _) = filled();
    remove_files(Arc::new(disk.clone())).expect("removal");
    assert!(disk.crash(0).list_files().expect("list").is_empty());
}

#[test]
fn crash_at_any_operation_preserves_synced_state() {
    thread_local! {
        static LAST_POINT: std::cell::Cell<&'static str> = const { std::cell::Cell::new("") };
    }
    let _hook = crash::install_hook(|name| LAST_POINT.set(name));
    let mut crossed = BTreeSet::new();
    let removed = shard(1).header.id;
    for operation in 1.. {
        let (disk, mut writer) = filled();
        disk.crash_at(disk.op_count() + operation);
        let is_removed = writer.retain(&study(1), |id| id != removed).is_ok();
        let is_added = writer
            .append(&study(1), &shard(3))
            .and_then(|()| writer.sync())
            .is_ok();
        crossed.insert(LAST_POINT.get());
        for seed in 0..4 {
            let image = disk.crash_image(seed);
            let mut writer = load(&image);
            assert_eq!(read(&writer, 2), Ok(()));
            match read(&writer, 3) {
                Ok(()) => {}
                Err(miss) => assert!(miss == Miss::Absent && !is_added),
            }
            assert!(!is_removed || !files_contain(&image, 1));
            writer.retain(&study(1), |_| false).expect("removal");
            assert!(image.list_files().expect("list").is_empty());
        }
        if is_added {
            break;
        }
    }
    assert_eq!(crossed, crash::tags_in(include_str!("mod.rs")));
    for name in crossed {
        println!("{}{name}", crash::CROSSED);
    }
}
