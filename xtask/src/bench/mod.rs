//! `cargo xtask bench`: measures a cluster of real processes, and prints the results with a
//! description of the machine and the Git commit.

mod ceph;
mod comparison;
mod migration;
mod object_storage;
mod packs;
mod recovery;
mod repair;
mod s3;
mod studies;
mod workload;

use std::{
    fs::File,
    io::{self, Read},
    path::PathBuf,
    process::{Command, Stdio},
    time::Duration,
};

use anyhow::ensure;
use clap::{Args, Subcommand, ValueEnum, builder::ArgPredicate};
use pacsvault_harness::resident_bytes;

use self::{
    ceph::Ceph,
    comparison::System,
    workload::{
        Measurement, WORKLOADS, measure_round, measure_transfer, median, print_header,
        start_cluster,
    },
};
use crate::{build::Build, setup, tools};

#[derive(Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct Options {
    /// Benchmark to run instead of the default set.
    #[command(subcommand)]
    benchmark: Option<Benchmark>,
    /// Duration of each measurement, in seconds. With --baseline, the default is 2
    #[arg(
        long,
        default_value_t = 4,
        default_value_if("baseline", ArgPredicate::IsPresent, "2")
    )]
    seconds: u32,
    /// Number of rounds; the median is reported
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Run only a comparison with another system, which must be installed
    #[arg(long = "compare", value_name = "SYSTEM")]
    compare: Option<OtherSystem>,
    /// Compare the main measures with the binaries in this directory, and fail if those are faster
    #[arg(long, value_name = "DIR", value_parser = |text: &str| std::fs::canonicalize(text))]
    baseline: Option<PathBuf>,
    /// Run only the put and get benchmarks
    #[arg(long)]
    transfer_only: bool,
}

/// A system to compare pacsvault with.
#[derive(Clone, Copy, ValueEnum)]
enum OtherSystem {
    /// Compare puts and gets with six OSDs in three zones, using a 4+2 pool without encryption
    Ceph,
}

/// The benchmarks that run only when they are selected by name.
#[derive(Subcommand)]
enum Benchmark {
    /// Destroy a node under load, and measure rebuild time, rebuild throughput and client latency
    Heal(repair::Options),
    /// Compare disk usage and rebuild rate with and without packing
    Packs(packs::Options),
    /// Measure the requests per GB stored in object storage, and the time to open a study from it
    ObjectStorage(object_storage::Options),
    /// Destroy a cluster, and measure how soon it works again and how fast it copies from the backup
    Recovery(recovery::Options),
    /// Measure the throughput and the peak memory of a migration at two archive sizes
    Migration(migration::Options),
    /// Store and retrieve CT studies over delayed, limited and lossy links, and compare with Orthanc
    Studies(studies::Options),
    /// Compare S3 puts, gets, multipart uploads and listings with another S3 server
    S3(s3::Options),
    /// Fill a running cluster, and measure requests and maintenance tasks at each size
    Scale(studies::Options),
}

/// Runs the selected benchmark, or the default set.
pub fn run(options: &Options) -> anyhow::Result<()> {
    setup::run()?;
    match &options.benchmark {
        Some(Benchmark::Heal(options)) => return repair::run(options),
        Some(Benchmark::Packs(options)) => return packs::run(options),
        Some(Benchmark::ObjectStorage(options)) => return object_storage::run(options),
        Some(Benchmark::Recovery(options)) => return recovery::run(options),
        Some(Benchmark::Migration(options)) => return migration::run(options),
        Some(Benchmark::Studies(options)) => return studies::run_transfers(options),
        Some(Benchmark::Scale(options)) => return studies::run_scale(options),
        Some(Benchmark::S3(options)) => {
            Build::Benchmark.build_product()?;
            print_header()?;
            return s3::run(options);
        }
        None => {}
    }
    Build::Benchmark.build_product()?;
    if options.compare.is_some() || options.baseline.is_some() {
        print_header()?;
        return compare(options);
    }
    if !options.transfer_only {
        tools::run(Build::Benchmark.cargo("build").arg("--examples"))?;
    }
    print_header()?;
    bench_transfers(options)?;
    if options.transfer_only {
        return Ok(());
    }
    bench_catalog_commits(options)?;
    bench_upload_memory()?;
    println!("\n## Erasure coding, one core");
    let build_dir = tools::target_dir().join(Build::Benchmark.directory_name());
    tools::run(&mut Command::new(build_dir.join("examples/codec_bench")))
}

/// Compares puts and gets with Ceph or a baseline. Without Ceph, also compares S3 and studies.
fn compare(options: &Options) -> anyhow::Result<()> {
    // The comparison with a baseline must take less than ten minutes, even on a slow machine.
    const S3_LOAD_DIVISOR: u64 = 4;
    let binaries = Build::Benchmark.bin_dir();
    let seconds = options.seconds;
    let ceph = options
        .compare
        .map(|OtherSystem::Ceph| Ceph::start())
        .transpose()?;
    let mut systems: Vec<System<'_>> = vec![("", Box::new(|| measure_round(&binaries, seconds)))];
    if let Some(ceph) = &ceph {
        systems.push(("Ceph", Box::new(|| ceph.measure_round(seconds))));
    }
    if let Some(baseline) = &options.baseline {
        systems.push((
            "the baseline",
            Box::new(|| measure_round(baseline, seconds)),
        ));
    }
    let native_ratios = comparison::compare("Put and get", options.rounds, systems)?;
    let (Some(baseline), None) = (&options.baseline, ceph) else {
        return Ok(());
    };
    let systems: Vec<System<'_>> = vec![
        (
            "",
            Box::new(|| s3::measure_pacsvault(&binaries, S3_LOAD_DIVISOR)),
        ),
        (
            "the baseline",
            Box::new(|| s3::measure_pacsvault(baseline, S3_LOAD_DIVISOR)),
        ),
    ];
    let s3_ratios = comparison::compare("S3", options.rounds, systems)?;
    studies::compare_with_baseline(baseline)?;
    comparison::check_regression("puts and gets", &native_ratios)?;
    comparison::check_regression("S3 requests", &s3_ratios)
}

fn bench_transfers(options: &Options) -> anyhow::Result<()> {
    println!(
        "\n## Put and get: 3 sites x 2 nodes on loopback, 4+2, mTLS, fsync; median of {} rounds",
        options.rounds
    );
    println!(
        "{:28} {:>8} {:>9} {:>9} {:>12} {:>14}",
        "Workload (size x clients)", "MB/s", "p50 ms", "p99 ms", "CPU s/GB", "Write amp."
    );
    let mut peak_resident_bytes = 0;
    for workload in &WORKLOADS {
        // Use a new cluster for each workload, so that data from earlier workloads does not
        // accumulate on the disk that all six volumes share.
        let cluster = start_cluster(&Build::Benchmark.bin_dir(), 2)?;
        let mut rounds = Vec::new();
        for _ in 0..options.rounds {
            rounds.push(measure_transfer(&cluster, workload, options.seconds)?);
        }
        let median_of = |field: fn(&Measurement) -> f64| median(rounds.iter().map(field).collect());
        println!(
            "{:28} {:8.0} {:9.1} {:9.1} {:12.2} {:14.2}",
            workload.name,
            median_of(|round| round.mb_per_second),
            median_of(|round| round.p50_ms),
            median_of(|round| round.p99_ms),
            median_of(|round| round.total_cpu_s_per_gb),
            median_of(|round| round.write_amplification)
        );
        peak_resident_bytes = peak_resident_bytes.max(cluster.resident_bytes_max());
    }
    println!(
        "Highest resident memory of a node after any workload: {} MiB",
        peak_resident_bytes >> 20
    );
    Ok(())
}

fn bench_catalog_commits(options: &Options) -> anyhow::Result<()> {
    let cluster = start_cluster(&Build::Benchmark.bin_dir(), 1)?;
    println!("\n## Catalog commits, 3 nodes on one disk");
    let mut command = cluster.client();
    command.args([
        "tools",
        "bench",
        "metadata",
        "--clients",
        "1,64,256",
        "--duration",
        &format!("{}s", options.seconds),
    ]);
    print!("{}", tools::output(&mut command)?);
    drop(cluster);
    Ok(())
}

/// Measures peak memory while a large file is uploaded through one node. The memory usage of the
/// node and the client should not depend on the file size.
fn bench_upload_memory() -> anyhow::Result<()> {
    let cluster = start_cluster(&Build::Benchmark.bin_dir(), 2)?;
    let initial_bytes = cluster.resident_bytes_max();
    let path = cluster.dir.join("large.bin");
    // Compressible content would not fill the buffers.
    let mut noise = File::open("/dev/urandom")?.take(2 << 30);
    io::copy(&mut noise, &mut File::create(&path)?)?;
    let mut command = cluster.client();
    command.args(["object", "put"]).arg(&path).args([
        "--study",
        "2.25.2",
        "--name",
        "large.bin",
        "--via-node",
        "--json",
    ]);
    let mut child = command.stdout(Stdio::null()).spawn()?;
    let mut node_peak_bytes = 0;
    let mut client_peak_bytes = 0;
    let status = loop {
        node_peak_bytes = node_peak_bytes.max(cluster.resident_bytes_max());
        client_peak_bytes = client_peak_bytes.max(resident_bytes(child.id()));
        if let Some(status) = child.try_wait()? {
            break status;
        }
        std::thread::sleep(Duration::from_millis(100));
    };
    ensure!(status.success(), "the 2 GiB upload failed: {status}");
    println!("\n## Resident memory during a 2 GiB upload through one node");
    println!(
        "Node with the highest usage: {} MiB before, {} MiB peak",
        initial_bytes >> 20,
        node_peak_bytes >> 20
    );
    println!("Client: {} MiB peak", client_peak_bytes >> 20);
    Ok(())
}
