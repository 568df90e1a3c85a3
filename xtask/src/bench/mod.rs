//! `cargo xtask bench`: measures a cluster of real processes, and prints the results with the machine and the commit.

mod ceph;
mod heal;
mod s3;
mod workload;

use std::{
    fs::{self, File},
    process::{Command, Stdio},
    time::Duration,
};

use anyhow::ensure;
use clap::{Args, Subcommand, ValueEnum};
use pacsvault_harness::resident_bytes;

use self::workload::{CASES, Case, SMALL, cluster, float, median, transfer};
use crate::{build::Build, setup, tools};

/// What to measure.
#[derive(Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct Options {
    /// Benchmark to run instead of the default set.
    #[command(subcommand)]
    part: Option<Part>,
    /// Duration of each measurement, in seconds
    #[arg(long, default_value_t = 10)]
    seconds: u32,
    /// Number of rounds; the median is reported
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Run only a comparison with another system, which must be installed
    #[arg(long = "compare", value_name = "SYSTEM")]
    compare: Option<Peer>,
    /// Run only the put and get benchmarks
    #[arg(long)]
    transfer_only: bool,
}

/// A system to compare pacsvault with.
#[derive(Clone, Copy, ValueEnum)]
enum Peer {
    /// Compare puts and gets with six OSDs in three zones, using a 4+2 pool without encryption
    Ceph,
    /// Compare catalog commits with a three-member etcd cluster
    Etcd,
}

/// What is measured only when it is named.
#[derive(Subcommand)]
enum Part {
    /// Destroy a node under load, and measure rebuild time, rebuild throughput and client latency
    Heal(heal::Options),
    /// Measure repair planning for ten million stripes, and opening, verifying and compacting a volume
    Plan,
    /// Measure the latency and CPU time of small writes, and the CPU usage of an idle node
    Cost,
    /// Compare S3 puts, gets, multipart uploads and listings with another S3 server
    S3(s3::Options),
    /// Measure searches in one million studies, and rebuilding the search index
    Search,
    /// Measure the catalog at one million instances and at each tenfold increase
    Growth {
        /// Largest catalog size; 10 million instances take minutes and 6 GB of disk, 100 million take hours and 35 GB
        #[arg(long, default_value_t = 10_000_000)]
        instances: u64,
    },
}

/// Runs all benchmarks, or the one named.
pub fn run(options: &Options) -> anyhow::Result<()> {
    setup::run()?;
    match &options.part {
        Some(Part::Heal(options)) => return heal::run(options),
        Some(Part::Plan) => return plan(),
        Some(Part::Search) => return in_target("search_bench", &[]),
        Some(Part::Growth { instances }) => return in_target("growth_bench", &[&instances.to_string()]),
        Some(Part::Cost) => return cost(),
        Some(Part::S3(options)) => {
            Build::Benchmark.product()?;
            heading()?;
            return s3::run(options);
        }
        None => {}
    }
    Build::Benchmark.product()?;
    if !options.transfer_only && options.compare.is_none() {
        tools::run(Build::Benchmark.cargo("build").arg("--examples"))?;
    }
    heading()?;
    match options.compare {
        Some(Peer::Ceph) => return ceph::compare(options.seconds, options.rounds),
        Some(Peer::Etcd) => return etcd(options),
        None => {}
    }
    transfers(options)?;
    if options.transfer_only {
        return Ok(());
    }
    metadata(options)?;
    etcd(options)?;
    upload_memory()?;
    println!("\n## Erasure coding, one core");
    example("codec_bench", &[])?;
    println!("\n## Catalog, in memory");
    example("catalog_bench", &[])?;
    println!("\n## Shard transfer over mutual TLS on loopback");
    example("rpc_bench", &[])?;
    println!("\n## Shard store compared with raw disk writes");
    let dir = tools::target().join("bench-volume");
    example("append_bench", &[&dir.display().to_string()])?;
    if dir.exists() {
        fs::remove_dir_all(dir)?;
    }
    Ok(())
}

fn heading() -> anyhow::Result<()> {
    println!("Machine: {}\nCommit:  {}", tools::machine(), tools::commit()?);
    Ok(())
}

/// Builds an example, and lets it work in the target directory.
fn in_target(name: &str, arguments: &[&str]) -> anyhow::Result<()> {
    tools::run(Build::Benchmark.cargo("build").args(["--example", name]))?;
    heading()?;
    example(name, &[&[tools::target().display().to_string().as_str()], arguments].concat())
}

fn cost() -> anyhow::Result<()> {
    const IDLE_FOR: Duration = Duration::from_secs(20);
    Build::Benchmark.product()?;
    heading()?;
    let cluster = cluster(2)?;
    let before = cluster.usage().0;
    std::thread::sleep(IDLE_FOR);
    let share = (cluster.usage().0 - before) / IDLE_FOR.as_secs_f64() / float(cluster.nodes.len() as u64);
    println!("CPU usage of an idle node: {:.2}% of one core", share * 100.0);
    let cases = [("put 4 KiB x 1", 4 << 10, "1"), ("put 4 KiB x 16", 4 << 10, "16"), ("put 512 KiB x 1", SMALL, "1")];
    for (name, bytes, clients) in cases {
        let case = Case { name, operation: "put", bytes, clients, via_node: false };
        let rounds = (0..3).map(|_| transfer(&cluster, &case, 3)).collect::<anyhow::Result<Vec<_>>>()?;
        let [p50, cpu_s_per_gb] = [1, 3].map(|at| median(rounds.iter().map(|row| row[at]).collect()));
        println!(
            "{name}: p50 latency {p50:.2} ms, {:.2} ms of CPU time per operation in all processes",
            cpu_s_per_gb * float(bytes) / 1e6
        );
    }
    Ok(())
}

/// Runs a built example.
fn example(name: &str, arguments: &[&str]) -> anyhow::Result<()> {
    tools::run(
        Command::new(tools::target().join(Build::Benchmark.directory_name()).join("examples").join(name))
            .args(arguments),
    )
}

/// What the leader computes, and what many small shards cost a volume.
fn plan() -> anyhow::Result<()> {
    tools::run(Build::Benchmark.cargo("build").arg("--examples"))?;
    heading()?;
    println!("\n## Repair planning, 10 million stripes");
    example("plan_bench", &[])?;
    println!("\n## Volume with 100,000 small shards");
    let dir = tools::target().join("bench-volume");
    example("open_bench", &[&dir.display().to_string()])?;
    if dir.exists() {
        fs::remove_dir_all(dir)?;
    }
    Ok(())
}

fn transfers(options: &Options) -> anyhow::Result<()> {
    println!("\n## Put and get: 3 sites x 2 nodes on loopback, 4+2, mTLS, fsync; median of {} rounds", options.rounds);
    println!(
        "{:28} {:>8} {:>9} {:>9} {:>12} {:>14}",
        "Workload (size x clients)", "MB/s", "p50 ms", "p99 ms", "CPU s/GB", "Write amp."
    );
    let mut resident = 0;
    for case in &CASES {
        // A fresh cluster each: six volumes share this disk.
        let cluster = cluster(2)?;
        let mut rounds = Vec::new();
        for _ in 0..options.rounds {
            rounds.push(transfer(&cluster, case, options.seconds)?);
        }
        let median = |pick: fn(&[f64; 6]) -> f64| median(rounds.iter().map(pick).collect());
        println!(
            "{:28} {:8.0} {:9.1} {:9.1} {:12.2} {:14.2}",
            case.name,
            median(|row| row[0]),
            median(|row| row[1]),
            median(|row| row[2]),
            median(|row| row[3]),
            median(|row| row[4])
        );
        resident = resident.max(cluster.resident_bytes_max());
    }
    println!("Highest resident memory of a node after any workload: {} MiB", resident >> 20);
    Ok(())
}

fn metadata(options: &Options) -> anyhow::Result<()> {
    let cluster = cluster(1)?;
    println!("\n## Catalog commits, 3 nodes on one disk");
    let mut command = cluster.client();
    command.args(["bench", "metadata", "--clients", "1,64,256", "--duration", &format!("{}s", options.seconds)]);
    print!("{}", tools::output(&mut command)?);
    drop(cluster);
    Ok(())
}

/// etcd in the same run, on the same disk; its programs are not a part of this repository.
fn etcd(options: &Options) -> anyhow::Result<()> {
    println!("\n## Catalog commits compared with etcd");
    if !tools::on_path("etcd") || !tools::on_path("etcdctl") {
        println!("Skipped because etcd is not installed. Install it with `apt-get install etcd-server etcd-client`.");
        return Ok(());
    }
    let mut command = Command::new("bash");
    command.arg(tools::root().join("tests/etcd_bench.sh"));
    tools::run(command.args([options.seconds.to_string(), options.rounds.to_string()]))
}

/// A file goes through one node; neither that node nor the client may grow with it.
fn upload_memory() -> anyhow::Result<()> {
    let cluster = cluster(2)?;
    let before = cluster.resident_bytes_max();
    let path = cluster.dir.join("large.bin");
    // Zeros without blocks: nothing on the way looks for them, and reading them costs no disk.
    File::create(&path)?.set_len(2 << 30)?;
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
    let (mut node, mut client) = (0, 0);
    let status = loop {
        node = node.max(cluster.resident_bytes_max());
        client = client.max(resident_bytes(child.id()));
        if let Some(status) = child.try_wait()? {
            break status;
        }
        std::thread::sleep(Duration::from_millis(100));
    };
    ensure!(status.success(), "the 2 GiB upload failed: {status}");
    println!("\n## Resident memory during a 2 GiB upload through one node");
    println!("Node with the highest usage: {} MiB before, {} MiB peak", before >> 20, node >> 20);
    println!("Client: {} MiB peak", client >> 20);
    Ok(())
}
