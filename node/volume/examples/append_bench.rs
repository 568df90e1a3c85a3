//! Measures the throughput of appending 128 KiB shards with 1, 8 and 32 writers. The baseline is a
//! plain `write` and `fdatasync` of the same sizes to a preallocated file on the same disk. Also
//! measures the time and memory needed to open a volume.
//!
//! `cargo run --release -p pacsvault-volume --example append_bench -- DIR [MiB per measurement]`
#![allow(clippy::unwrap_used, reason = "a benchmark may panic on any error")]
#![allow(clippy::cast_precision_loss, reason = "the results are only displayed")]

use std::{
    path::{Path, PathBuf},
    process::Command,
    sync::{Arc, Mutex, mpsc},
    time::{Duration, Instant},
};

use bytes::Bytes;
use pacsvault_model::{
    checksum::chunk_crcs,
    ids::{ClusterId, Digest, Incarnation, ShardIndex, StripeIndex, VolumeId, WallMillis, WriteId},
    layout::profile::Code,
    shard::{ShardHeader, ShardId},
};
use pacsvault_ports::{
    BoxFuture,
    disk::Disk,
    env::{Env, Job, MonoTime},
};
use pacsvault_volume::{
    FileDisk, Identity, Options, Owner, Purpose, Store, Volume, file_disk::FileDiskOptions,
};

const SHARD_BYTES: usize = 128 << 10;
/// One segment is large enough for an entire measurement of the default size, so that only
/// appending is measured, as in the baseline.
const SEGMENT_BYTES: u64 = 640 << 20;
/// The baseline and the volume are measured alternately. The median is reported, because other
/// processes may use the disk.
const ROUNDS: usize = 3;

/// An environment that provides only a thread pool for blocking jobs.
struct ThreadPoolEnv(Mutex<mpsc::Sender<Job>>);

impl ThreadPoolEnv {
    fn new(count: usize) -> Self {
        let (sender, receiver) = mpsc::channel::<Job>();
        let receiver = Arc::new(Mutex::new(receiver));
        for _ in 0..count {
            let receiver = receiver.clone();
            std::thread::spawn(move || {
                loop {
                    let job = receiver.lock().unwrap().recv();
                    let Ok(job) = job else { return };
                    job();
                }
            });
        }
        Self(Mutex::new(sender))
    }
}

impl Env for ThreadPoolEnv {
    fn now(&self) -> MonoTime {
        MonoTime::default()
    }
    fn wall(&self) -> WallMillis {
        WallMillis(0)
    }
    fn sleep(&self, _: Duration) -> BoxFuture<'static, ()> {
        Box::pin(std::future::pending())
    }
    fn spawn(&self, _: BoxFuture<'static, ()>) {}
    fn run_blocking(&self, job: Job) {
        self.0.lock().unwrap().send(job).unwrap();
    }
    fn random(&self) -> u64 {
        4
    }
}

struct Measurement {
    started_at: Instant,
    cpu_seconds: f64,
    written_bytes: u64,
}

fn cpu_seconds() -> f64 {
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap();
    let fields: Vec<&str> = stat
        .rsplit(')')
        .next()
        .unwrap()
        .split_whitespace()
        .collect();
    (fields[11].parse::<f64>().unwrap() + fields[12].parse::<f64>().unwrap()) / 100.0
}

fn read_proc_field(path: &str, field: &str) -> u64 {
    let text = std::fs::read_to_string(path).unwrap();
    let line = text
        .lines()
        .find_map(|line| line.strip_prefix(field))
        .unwrap();
    line.split_whitespace().next().unwrap().parse().unwrap()
}

impl Measurement {
    fn start() -> Self {
        Self {
            started_at: Instant::now(),
            cpu_seconds: cpu_seconds(),
            written_bytes: read_proc_field("/proc/self/io", "write_bytes:"),
        }
    }
    fn finish(self, label: &str, bytes: u64) -> f64 {
        let seconds = self.started_at.elapsed().as_secs_f64();
        let rate = bytes as f64 / 1e6 / seconds;
        let cpu = (cpu_seconds() - self.cpu_seconds) / (bytes as f64 / 1e9);
        let written = read_proc_field("/proc/self/io", "write_bytes:") - self.written_bytes;
        let amplification = written as f64 / bytes as f64;
        println!(
            "{label:<44} {rate:>7.0} MB/s  {cpu:>5.2} CPU s/GB  {amplification:>5.3} bytes \
             written per byte"
        );
        rate
    }
}

fn shard_header(number: u32, data: &Bytes, crcs: &[u32]) -> ShardHeader {
    let write_id = WriteId::new(
        WallMillis(1),
        u128::from(number).wrapping_mul(0x9E37_79B9_7F4A_7C15_F39C_C060),
    );
    ShardHeader {
        id: ShardId {
            write_id,
            stripe: StripeIndex(0),
            shard: ShardIndex(1),
        },
        code: Code::new(4, 2).unwrap(),
        stripe_bytes: 4 * data.len() as u64,
        digest: Digest([7; 32]),
        merkle_path: vec![Digest([1; 32]); 3],
        chunk_crcs: crcs.to_vec(),
        label: Bytes::from_static(&[3; 120]),
    }
}

/// Measures the baseline, in which one thread repeatedly writes `writers` shards and syncs. This is
/// the best that group commit could achieve with that many writers.
fn measure_raw(
    directory: &Path,
    writers: usize,
    total_bytes: u64,
    prewrite: bool,
    direct: bool,
) -> f64 {
    let disk = FileDisk::open(directory, FileDiskOptions { direct }).unwrap();
    let file = disk.create("raw", total_bytes).unwrap();
    if prewrite {
        let zeros = vec![0; 1 << 20];
        for mib in 0..total_bytes >> 20 {
            file.write_at(mib << 20, &[&zeros]).unwrap();
        }
    }
    file.sync_data().unwrap();
    let data = vec![5; SHARD_BYTES * writers];
    let measurement = Measurement::start();
    let mut offset = 0;
    while offset + data.len() as u64 <= total_bytes {
        file.write_at(offset, &[&data]).unwrap();
        file.sync_data().unwrap();
        offset += data.len() as u64;
    }
    let label = format!(
        "raw {writers:>2} x 128 KiB per sync{}{}",
        if prewrite {
            ", pre-written"
        } else {
            ", allocated"
        },
        if direct { ", direct" } else { "" }
    );
    let rate = measurement.finish(&label, offset);
    disk.remove("raw").unwrap();
    rate
}

fn identity() -> Identity {
    Identity {
        cluster: ClusterId([1; 16]),
        node: "bench".parse().unwrap(),
        incarnation: Incarnation([2; 16]),
        volume: VolumeId([3; 16]),
    }
}

fn options(prewrite: bool, run_id: u64) -> Options {
    let mut options = Options::new(run_id);
    options.prewrite = prewrite;
    options.segment_bytes = Some(SEGMENT_BYTES);
    options
}

fn open(directory: &Path, prewrite: bool, direct: bool, run_id: u64) -> Store {
    let disk: Arc<dyn Disk> =
        Arc::new(FileDisk::open(directory, FileDiskOptions { direct }).unwrap());
    if disk.list_files().unwrap().is_empty() {
        Store::format(&*disk, &identity()).unwrap();
    }
    let owner = Owner {
        cluster: identity().cluster,
        node: identity().node,
    };
    Store::open(disk, &owner, options(prewrite, run_id))
        .unwrap()
        .0
}

fn measure_volume(
    directory: &Path,
    writers: usize,
    total_bytes: u64,
    prewrite: bool,
    direct: bool,
) -> f64 {
    let store = open(directory, prewrite, direct, 1);
    if prewrite {
        // Prewriting normally happens in the background, so it is excluded from the measurement.
        store.prepare_spare().unwrap();
    }
    let volume = Volume::new(store, Arc::new(ThreadPoolEnv::new(4)));
    let data = Bytes::from(vec![5; SHARD_BYTES]);
    let crcs = chunk_crcs(&data);
    let shards = u32::try_from(total_bytes / SHARD_BYTES as u64).unwrap();
    let shards_per_writer = shards / u32::try_from(writers).unwrap();
    let measurement = Measurement::start();
    let threads: Vec<_> = (0..u32::try_from(writers).unwrap())
        .map(|writer| {
            let volume = volume.clone();
            let data = data.clone();
            let crcs = crcs.clone();
            std::thread::spawn(move || {
                for number in 0..shards_per_writer {
                    let header = shard_header(writer * shards_per_writer + number, &data, &crcs);
                    futures::executor::block_on(volume.put(header, data.clone(), Purpose::Client))
                        .unwrap();
                }
            })
        })
        .collect();
    threads
        .into_iter()
        .for_each(|thread| thread.join().unwrap());
    let label = format!(
        "volume, {writers:>2} writers{}{}",
        if prewrite {
            ", pre-written"
        } else {
            ", allocated"
        },
        if direct { ", direct" } else { "" }
    );
    measurement.finish(
        &label,
        u64::from(shards_per_writer) * writers as u64 * SHARD_BYTES as u64,
    )
}

fn fill(directory: &Path) {
    let data = Bytes::from(vec![5; 1024]);
    let crcs = chunk_crcs(&data);
    let store = open(directory, false, true, 1);
    for batch in 0..100_u32 {
        let shards: Vec<_> = (0..1000)
            .map(|index| {
                (
                    shard_header(batch * 1000 + index, &data, &crcs),
                    data.clone(),
                )
            })
            .collect();
        store
            .append(&shards)
            .into_iter()
            .for_each(|result| assert!(result.is_ok()));
    }
}

/// Measures the time and the resident memory needed to open a volume with 100,000 shards of 1 KiB.
fn measure_open(directory: &Path) {
    // A child process fills the volume, so that the memory use of this process reflects only
    // opening it.
    let filled = Command::new(std::env::current_exe().unwrap())
        .arg(directory)
        .arg("fill")
        .status()
        .unwrap();
    assert!(filled.success());
    let rss_before_kib = read_proc_field("/proc/self/status", "VmRSS:");
    let started_at = Instant::now();
    let store = open(directory, false, true, 2);
    let seconds = started_at.elapsed().as_secs_f64();
    let rss_after_kib = read_proc_field("/proc/self/status", "VmRSS:");
    let shards = store.status().shards;
    println!(
        "open: {shards} shards in {seconds:.3} s; about {} bytes resident per shard",
        rss_after_kib.saturating_sub(rss_before_kib) * 1024 / shards
    );
}

fn main() {
    let mut args = std::env::args().skip(1);
    let directory = PathBuf::from(args.next().expect("usage: append_bench DIR [MiB]"));
    let second_arg = args.next();
    if second_arg.as_deref() == Some("fill") {
        fill(&directory);
        return;
    }
    let total_bytes = second_arg.map_or(256, |mib| mib.parse::<u64>().unwrap()) << 20;
    let clean_dir = |name: &str| {
        let path = directory.join(name);
        let _ = std::fs::remove_dir_all(&path);
        path
    };
    measure_open(&clean_dir("open"));
    for (direct, prewrite) in [(true, true), (true, false), (false, true), (false, false)] {
        for writers in [1, 8, 32] {
            let size = if writers == 1 {
                total_bytes / 4
            } else {
                total_bytes
            };
            let mut rates = [const { Vec::new() }; 2];
            for _ in 0..ROUNDS {
                rates[0].push(measure_raw(
                    &clean_dir("raw"),
                    writers,
                    size,
                    prewrite,
                    direct,
                ));
                rates[1].push(measure_volume(
                    &clean_dir("volume"),
                    writers,
                    size,
                    prewrite,
                    direct,
                ));
            }
            let [baseline, measured] = rates.map(|mut rates| {
                rates.sort_by(f64::total_cmp);
                rates[ROUNDS / 2]
            });
            println!(
                "    {writers} writers: median {measured:.0} MB/s, {:.0} % of raw",
                100.0 * measured / baseline
            );
        }
    }
    for name in ["open", "raw", "volume"] {
        clean_dir(name);
    }
}
