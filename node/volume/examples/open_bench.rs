//! Measures a volume with many small shards: the time and memory needed to open it, and the time
//! needed to verify shards from the device and to reclaim the space of deleted shards.
//!
//! `cargo run --release -p pacsvault-volume --example open_bench -- DIR [--shards N] [--bytes N]`
//!
//! The default is 100,000 shards of 4096 bytes. A full run empties `DIR` first and removes it at
//! the end. With `--fill` the benchmark only fills `DIR`, and with `--open` it only opens the
//! existing volume. To measure a start after a power loss, drop the page cache between those two
//! runs.
#![allow(clippy::unwrap_used, reason = "a benchmark may panic on any error")]
#![allow(clippy::cast_precision_loss, reason = "the results are only displayed")]

use std::{
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
    time::Instant,
};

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
use pacsvault_volume::{
    FileDisk, Identity, Options, Owner, RecoveryReport, Store, file_disk::FileDiskOptions,
};

/// The number of shards per batch while filling the volume.
const BATCH_SHARDS: u64 = 1000;
/// The number of bytes to move in each compaction step.
const STEP_BYTES: u64 = 4 << 20;

fn read_proc_field(path: &str, field: &str) -> u64 {
    let text = std::fs::read_to_string(path).unwrap();
    let line = text
        .lines()
        .find_map(|line| line.strip_prefix(field))
        .unwrap();
    line.split_whitespace().next().unwrap().parse().unwrap()
}

/// Returns an ID like those that coordinators generate: a timestamp followed by random bits.
fn id(number: u64) -> ShardId {
    let random_bits = u128::from(number).wrapping_mul(0x9E37_79B9_7F4A_7C15_F39C_C060_5CED_C835);
    let write_id = WriteId::new(WallMillis(1_700_000_000_000 + number / 10), random_bits);
    ShardId {
        write_id,
        stripe: StripeIndex(0),
        shard: ShardIndex(1),
    }
}

fn open(directory: &Path, run_id: u64) -> (Store, RecoveryReport) {
    let disk: Arc<dyn Disk> =
        Arc::new(FileDisk::open(directory, FileDiskOptions::default()).unwrap());
    let identity = Identity {
        cluster: ClusterId([1; 16]),
        node: "bench".parse().unwrap(),
        incarnation: Incarnation([2; 16]),
        volume: VolumeId([3; 16]),
    };
    if disk.list_files().unwrap().is_empty() {
        Store::format(&*disk, &identity).unwrap();
    }
    let owner = Owner {
        cluster: identity.cluster,
        node: identity.node,
    };
    let mut options = Options::new(run_id);
    options.segment_bytes = Some(256 << 20);
    Store::open(disk, &owner, options).unwrap()
}

fn fill(directory: &Path, shards: u64, shard_bytes: usize) {
    let (store, _) = open(directory, 1);
    let data = Bytes::from(vec![5; shard_bytes]);
    let crcs = chunk_crcs(&data);
    let digest = Digest::of(&data);
    let header = |number| ShardHeader {
        id: id(number),
        code: Code::new(4, 2).unwrap(),
        stripe_bytes: 4 * data.len() as u64,
        digest,
        merkle_path: vec![Digest([1; 32]); 3],
        chunk_crcs: crcs.clone(),
        label: Bytes::from_static(&[3; 120]),
    };
    for first in (0..shards).step_by(usize::try_from(BATCH_SHARDS).unwrap()) {
        let batch: Vec<_> = (first..shards.min(first + BATCH_SHARDS))
            .map(|number| (header(number), data.clone()))
            .collect();
        store
            .append(&batch)
            .into_iter()
            .for_each(|result| assert!(result.is_ok()));
        // A `Volume` does this in the background.
        store.save_checkpoints().unwrap();
    }
}

fn open_and_report(directory: &Path, round: u64) -> Store {
    let rss_before_kib = read_proc_field("/proc/self/status", "VmRSS:");
    let started_at = Instant::now();
    let (store, recovery) = open(directory, 2 + round);
    let seconds = started_at.elapsed().as_secs_f64();
    let rss_after_kib = read_proc_field("/proc/self/status", "VmRSS:");
    let shards = recovery.shards;
    let read_bytes = recovery.read_bytes;
    println!(
        "open {round}: {shards} shards in {seconds:.2} s, {:.2} s per million; {:.0} MiB resident \
         per million; {:.2} GB read; {} of {} segments loaded from checkpoints",
        seconds / shards as f64 * 1e6,
        rss_after_kib.saturating_sub(rss_before_kib) as f64 / 1024.0 / shards as f64 * 1e6,
        read_bytes as f64 / 1e9,
        recovery.checkpoints,
        recovery.segments
    );
    assert_eq!((recovery.corrupt_ranges, recovery.void_records), (0, 0));
    store
}

/// Removes all checkpoints, so that recovery scans every segment.
fn remove_checkpoints(directory: &Path) {
    for entry in std::fs::read_dir(directory).unwrap().map(Result::unwrap) {
        if entry.file_name().to_string_lossy().starts_with("index-") {
            std::fs::remove_file(entry.path()).unwrap();
        }
    }
}

fn file_bytes(directory: &Path) -> u64 {
    use std::os::unix::fs::MetadataExt;
    std::fs::read_dir(directory)
        .unwrap()
        .map(|entry| entry.unwrap().metadata().unwrap().blocks() * 512)
        .sum()
}

fn main() {
    let mut args = std::env::args().skip(1);
    let directory = PathBuf::from(
        args.next()
            .expect("usage: open_bench DIR [--shards N] [--bytes N]"),
    );
    let mut shards = 100_000;
    let mut bytes = 4096;
    let mut fill_only = false;
    let mut open_only = false;
    while let Some(arg) = args.next() {
        match arg.as_str() {
            "--shards" => shards = args.next().unwrap().parse().unwrap(),
            "--bytes" => bytes = args.next().unwrap().parse().unwrap(),
            "--fill" => fill_only = true,
            "--open" => open_only = true,
            other => panic!("unknown argument {other}"),
        }
    }
    if fill_only {
        return fill(&directory, shards, bytes);
    }
    if open_only {
        return drop(open_and_report(&directory, std::process::id().into()));
    }
    let _ = std::fs::remove_dir_all(&directory);
    let started_at = Instant::now();
    // A child process fills the volume, so that the memory use of this process reflects only
    // opening it.
    let mut filler = Command::new(std::env::current_exe().unwrap());
    filler.arg(&directory).args([
        "--fill",
        "--shards",
        &shards.to_string(),
        "--bytes",
        &bytes.to_string(),
    ]);
    assert!(filler.status().unwrap().success());
    println!(
        "fill: {shards} shards of {bytes} bytes in {:.2} s",
        started_at.elapsed().as_secs_f64()
    );
    drop(open_and_report(&directory, 1));
    remove_checkpoints(&directory);
    drop(open_and_report(&directory, 2));
    let store = open_and_report(&directory, 3);

    let started_at = Instant::now();
    let verify_count = shards.min(20_000);
    (0..verify_count)
        .for_each(|number| assert!(store.verify(id(number * (shards / verify_count))).is_ok()));
    let seconds = started_at.elapsed().as_secs_f64();
    println!(
        "verify: {:.0} shards per second, {:.1} MB/s",
        verify_count as f64 / seconds,
        verify_count as f64 * bytes as f64 / 1e6 / seconds
    );

    let file_bytes_before = file_bytes(&directory);
    let free_before = store.status().free_bytes;
    let to_delete: Vec<_> = (0..shards)
        .filter(|number| number % 10 < 6)
        .map(id)
        .collect();
    let started_at = Instant::now();
    for (index, part) in to_delete.chunks(1000).enumerate() {
        store.delete(part, LogIndex(index as u64)).unwrap();
    }
    println!(
        "delete: {} shards in {:.2} s",
        to_delete.len(),
        started_at.elapsed().as_secs_f64()
    );
    let started_at = Instant::now();
    let mut moved_bytes = 0;
    let mut freed_segments = 0;
    let mut steps = 0_u32;
    let mut longest_step_seconds = 0.0_f64;
    loop {
        let step_started_at = Instant::now();
        let progress = store.compact_step(STEP_BYTES).unwrap();
        store.save_checkpoints().unwrap();
        longest_step_seconds = longest_step_seconds.max(step_started_at.elapsed().as_secs_f64());
        moved_bytes += progress.moved_bytes;
        freed_segments += progress.freed_segments;
        steps += 1;
        if !progress.has_more_work {
            break;
        }
    }
    let seconds = started_at.elapsed().as_secs_f64();
    println!(
        "compact: {:.0} MB moved in {seconds:.2} s ({:.0} MB/s), {steps} steps, longest {:.0} ms; \
         {freed_segments} segments freed; files {:.0} -> {:.0} MB; free_bytes +{:.0} MB",
        moved_bytes as f64 / 1e6,
        moved_bytes as f64 / 1e6 / seconds,
        longest_step_seconds * 1e3,
        file_bytes_before as f64 / 1e6,
        file_bytes(&directory) as f64 / 1e6,
        (store.status().free_bytes as f64 - free_before as f64) / 1e6
    );
    drop(store);
    drop(open_and_report(&directory, 4));
    std::fs::remove_dir_all(&directory).unwrap();
}
