//! `bench heal`: destroys a node under load, and measures the rebuild time, the rebuild throughput
//! and client latency.
//!
//! The same load of small puts and gets runs before, during and after the rebuild, in rounds of
//! equal length, so that the results are comparable. A round counts as "during" if it started
//! before full redundancy was restored. The rebuild throughput is also reported relative to the raw
//! disk throughput and the ingest throughput, which are measured in the same run on the same disk.

use std::{
    fs::{self, File},
    io::{BufRead, BufReader, Lines, Write},
    process::{Child, ChildStdout, Stdio},
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, ensure};
use clap::Args;
use pacsvault_harness::{Cluster, Gateway, peer_config};
use serde_json::{Value, json};

use super::workload::to_f64;
use crate::{build::Build, cluster_health, prerequisites, tools};

/// The storage overhead of the 4+2 erasure code: bytes of shards per byte of data.
const STORAGE_OVERHEAD: f64 = 1.5;
/// The size of each write in the raw disk measurement.
const RAW_WRITE_BYTES: usize = 4 << 20;
/// The maximum total size of the raw disk measurement.
const RAW_BYTES_MAX: u64 = 1 << 30;
/// The rebuild rate from which the timeout is derived. A slower rebuild is treated as a failure.
const MIN_REBUILD_BYTES_PER_S: u64 = 8_000_000;
/// The part of the timeout that does not depend on the amount of data. It covers failure detection
/// and retries of the last stripes.
const BASE_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Args)]
pub struct Options {
    /// GiB of data to store first, half in 512 KiB objects and half in 8 MiB objects
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u64).range(1..=1024))]
    gib: u64,
    /// Check that the benchmark runs, using 64 MiB and short rounds; the results are not meaningful
    #[arg(long, conflicts_with = "gib")]
    smoke: bool,
    /// Measure repair without client load
    #[arg(long)]
    idle: bool,
    /// Measure repair while one modality sends 10 images per second, instead of saturating clients
    #[arg(long, conflicts_with = "idle")]
    modality: bool,
    /// Setting for the `[healing]` table of the cluster, for example `repair_rate = "50MB"`
    /// (may be repeated)
    #[arg(long, value_name = "LINE")]
    healing: Vec<String>,
}

impl Options {
    fn content_bytes(&self) -> u64 {
        if self.smoke { 64 << 20 } else { self.gib << 30 }
    }

    fn saturates(&self) -> bool {
        !self.idle && !self.modality
    }

    /// Returns the number of load rounds before and after the rebuild, and the duration of each
    /// round in seconds.
    fn rounds(&self) -> (u32, u32) {
        match (!self.saturates(), self.smoke) {
            (true, _) => (0, 0),
            (false, true) => (1, 1),
            (false, false) => (5, 2),
        }
    }
}

/// The latency that clients observed during one phase.
struct PhaseLatency {
    put: Latency,
    get: Latency,
}

/// The latency of one type of operation. The percentiles are medians over the rounds, and the
/// counts are totals.
#[derive(Default)]
struct Latency {
    p50_ms: f64,
    p99_ms: f64,
    /// The highest p99 of any round.
    p99_worst_ms: f64,
    operations: f64,
    errors: f64,
}

impl Latency {
    fn from_rounds(rounds: &[Value]) -> Self {
        let sorted = |name: &str| {
            let mut values: Vec<f64> = rounds.iter().filter_map(|row| row[name].as_f64()).collect();
            values.sort_by(f64::total_cmp);
            values
        };
        let median = |values: &[f64]| values.get(values.len() / 2).copied().unwrap_or(f64::NAN);
        let p50 = sorted("p50_ms");
        let p99 = sorted("p99_ms");
        Self {
            p50_ms: median(&p50),
            p99_ms: median(&p99),
            p99_worst_ms: p99.last().copied().unwrap_or(f64::NAN),
            operations: sorted("operations").iter().sum(),
            errors: sorted("errors").iter().sum(),
        }
    }

    fn to_json(&self) -> Value {
        json!({
            "p50_ms": self.p50_ms, "p99_ms": self.p99_ms, "p99_worst_ms": self.p99_worst_ms, "operations": self.operations,
            "errors": self.errors,
        })
    }
}

/// The measurements of one rebuild.
struct RepairResult {
    elapsed: Duration,
    /// The size of the shards that were on the lost node.
    lost_bytes: u64,
    /// The size of the shards that repair wrote, or `None` if the leader changed during the
    /// rebuild.
    written_bytes: Option<u64>,
    wan_bytes: Option<u64>,
    /// The CPU time of all nodes from the failure until full redundancy, including the time spent
    /// on the client load.
    cpu_seconds: f64,
}

impl RepairResult {
    /// Returns the rebuild throughput. Uses the size of the lost shards if the amount written is
    /// unknown.
    fn mb_per_second(&self) -> f64 {
        cluster_health::mb_per_second(self.written_bytes.unwrap_or(self.lost_bytes), self.elapsed)
    }

    fn wan_per_byte(&self) -> Option<f64> {
        let wan = self.wan_bytes?;
        let written = self.written_bytes.filter(|bytes| *bytes > 0)?;
        Some(to_f64(wan) / to_f64(written))
    }
}

/// The throughput values with which the rebuild is compared.
struct Baselines {
    raw_mb_per_second: f64,
    /// The rate at which shards were written while the initial data was stored.
    put_mb_per_second: f64,
}

/// A modality that sends images to a gateway at a constant rate.
struct Modality {
    process: Child,
    output: Lines<BufReader<ChildStdout>>,
    _gateway: Gateway,
}

impl Modality {
    fn start(cluster: &Cluster) -> anyhow::Result<Self> {
        prerequisites::PYTHON.provide()?;
        let gateway = Gateway::start(cluster, "gateway", "", &peer_config("MODALITY", ""))?;
        let mut process = prerequisites::python_command()
            .arg(tools::root().join("tests/tests/tools/steady_modality.py"))
            .arg(gateway.dicom_port.to_string())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let stdout = process.stdout.take().context("the output is not piped")?;
        let mut output = BufReader::new(stdout).lines();
        output.next().context("the modality did not start")??;
        Ok(Self {
            process,
            output,
            _gateway: gateway,
        })
    }

    /// Returns the latencies as JSON.
    fn stop(mut self) -> anyhow::Result<String> {
        // This closes the standard input first.
        self.process.wait()?;
        Ok(self.output.next().context("the modality failed")??)
    }
}

/// Runs the benchmark and prints its results.
pub fn run(options: &Options) -> anyhow::Result<()> {
    Build::Benchmark.build_product()?;
    println!("Machine: {}", tools::describe_machine());
    println!("Commit:  {}", tools::describe_commit()?);
    let dir = tools::target_dir().join("bench");
    fs::create_dir_all(&dir)?;
    let raw_mb_per_second = measure_raw_write(
        &dir.join("raw"),
        (options.content_bytes() / 4).min(RAW_BYTES_MAX),
    )?;
    let mut cluster = Cluster::prepare(&Build::Benchmark.bin_dir(), &dir, 3, 2)?;
    if !options.healing.is_empty() {
        cluster.add_settings(&format!("[healing]\n{}\n", options.healing.join("\n")));
        println!("[healing] {}", options.healing.join(", "));
    }
    cluster.start(|_| true)?;
    cluster_health::init_cluster(&cluster)?;
    println!(
        "\n## Repair, 3 sites x 2 nodes on loopback, 4+2, mTLS, fsync; one node killed and wiped \
         under load"
    );
    let put_mb_per_second = fill(&cluster, options.content_bytes())?;
    let baselines = Baselines {
        raw_mb_per_second,
        put_mb_per_second,
    };
    println!(
        "before: {}",
        cluster_health::wait_until_surveyed(&cluster, options.content_bytes())?.summary()
    );

    let cpu_before = cluster.resource_usage().cpu_seconds;
    let started_at = Instant::now();
    let before = measure_latency(&cluster, options)?;
    let load_cpu_cores =
        (cluster.resource_usage().cpu_seconds - cpu_before) / started_at.elapsed().as_secs_f64();
    let modality = options.modality.then(|| Modality::start(&cluster));
    let modality = modality.transpose()?;
    let (repair, during) = destroy_node_and_measure(&mut cluster, options)?;
    if let Some(modality) = modality {
        println!("C-STORE during repair:       {}", modality.stop()?);
    }
    let after = measure_latency(&cluster, options)?;
    print_results(
        options,
        &baselines,
        &repair,
        load_cpu_cores,
        &[("before", before), ("during", during), ("after", after)],
    )
}

/// Measures the raw disk throughput in MB/s: one thread writes one file sequentially and syncs it
/// once at the end.
fn measure_raw_write(path: &std::path::Path, bytes: u64) -> anyhow::Result<f64> {
    let block = vec![0xa5_u8; RAW_WRITE_BYTES];
    let block_count = bytes / u64::try_from(RAW_WRITE_BYTES)?;
    let mut file = File::create(path)?;
    let started_at = Instant::now();
    for _ in 0..block_count {
        file.write_all(&block)?;
    }
    file.sync_data()?;
    let elapsed = started_at.elapsed();
    drop(file);
    fs::remove_file(path)?;
    Ok(cluster_health::mb_per_second(
        block_count * u64::try_from(RAW_WRITE_BYTES)?,
        elapsed,
    ))
}

/// Stores `bytes` of data, and returns the rate at which its shards were written, in MB/s.
fn fill(cluster: &Cluster, bytes: u64) -> anyhow::Result<f64> {
    let started_at = Instant::now();
    for (size, object_bytes, clients, study) in [
        ("512KiB", 512_u64 << 10, "16", "2.25.501"),
        ("8MiB", 8 << 20, "4", "2.25.502"),
    ] {
        let count = (bytes / 2 / object_bytes).to_string();
        let mut command = cluster.client();
        command.args([
            "tools",
            "bench",
            "put",
            "--size",
            size,
            "--clients",
            clients,
            "--requests",
            &count,
        ]);
        tools::output(command.args(["--study", study, "--keep", "--json"]))?;
    }
    Ok(cluster_health::mb_per_second(bytes, started_at.elapsed()) * STORAGE_OVERHEAD)
}

/// Runs small puts and small gets concurrently for `seconds`, and returns their results in that
/// order.
fn run_load_round(cluster: &Cluster, seconds: u32) -> anyhow::Result<[Value; 2]> {
    let children = ["put", "get"].map(|operation| {
        let mut command = cluster.client();
        command.args([
            "tools",
            "bench",
            operation,
            "--size",
            "64KiB",
            "--clients",
            "4",
            "--duration",
            &format!("{seconds}s"),
        ]);
        command
            .arg("--json")
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        command.spawn()
    });
    let [put, get] = children;
    // Wait for both processes before checking either result, so that an error leaves no process
    // running.
    let outputs = [put, get].map(|child| child.and_then(Child::wait_with_output));
    let mut rows = Vec::new();
    for output in outputs {
        let output = output?;
        // Ignore the exit code: if operations fail, the command still prints its results, which
        // include the error count.
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        let line = text.lines().rev().find(|line| line.contains("\"p99_ms\""));
        let line = line.with_context(|| {
            format!(
                "the benchmark printed no results: {}",
                String::from_utf8_lossy(&output.stderr).trim()
            )
        })?;
        rows.push(serde_json::from_str(line)?);
    }
    <[Value; 2]>::try_from(rows)
        .map_err(|rows| anyhow::anyhow!("expected two results, got {}", rows.len()))
}

fn measure_latency(cluster: &Cluster, options: &Options) -> anyhow::Result<PhaseLatency> {
    let (rounds, seconds) = options.rounds();
    let rounds: Vec<[Value; 2]> = (0..rounds)
        .map(|_| run_load_round(cluster, seconds))
        .collect::<anyhow::Result<_>>()?;
    Ok(summarize_rounds(&rounds))
}

fn summarize_rounds(rounds: &[[Value; 2]]) -> PhaseLatency {
    let latency_at = |index: usize| {
        Latency::from_rounds(
            &rounds
                .iter()
                .map(|rows| rows[index].clone())
                .collect::<Vec<_>>(),
        )
    };
    PhaseLatency {
        put: latency_at(0),
        get: latency_at(1),
    }
}

/// Kills and wipes a follower, declares it lost, and measures the rebuild and the client latency
/// until full redundancy is restored.
fn destroy_node_and_measure(
    cluster: &mut Cluster,
    options: &Options,
) -> anyhow::Result<(RepairResult, PhaseLatency)> {
    let victim = cluster_health::last_follower(cluster)?;
    let report_before = cluster_health::HealthReport::fetch(&|| cluster.admin())?;
    cluster.kill(|node| node.name == victim)?;
    cluster.wipe(&victim)?;
    let cluster = &*cluster;
    let cpu_before = cluster.resource_usage().cpu_seconds;
    let started_at = Instant::now();
    let lost_bytes = cluster_health::declare_lost(cluster, &victim)?;
    let timeout =
        BASE_TIMEOUT + Duration::from_secs(options.content_bytes() / MIN_REBUILD_BYTES_PER_S);
    let is_repaired = AtomicBool::new(false);
    let seconds = options.rounds().1;
    let (elapsed, cpu_seconds, rounds) = thread::scope(|scope| {
        let load = scope.spawn(|| {
            let mut rounds = Vec::new();
            while options.saturates() && !is_repaired.load(Ordering::Relaxed) {
                rounds.push(run_load_round(cluster, seconds)?);
            }
            anyhow::Ok(rounds)
        });
        let elapsed = cluster_health::wait_for_full_redundancy(
            &|| cluster.admin(),
            started_at,
            timeout,
            Some(&victim),
        );
        let cpu_seconds = cluster.resource_usage().cpu_seconds - cpu_before;
        is_repaired.store(true, Ordering::Relaxed);
        let rounds = load
            .join()
            .map_err(|_| anyhow::anyhow!("the load generator panicked"))?;
        anyhow::Ok((elapsed?, cpu_seconds, rounds?))
    })?;
    let report_after = cluster_health::HealthReport::fetch(&|| cluster.admin())?;
    let same_leader = report_after.leader() == report_before.leader();
    let counter_increase = |counter: fn(&cluster_health::HealthReport) -> u64| {
        same_leader.then(|| counter(&report_after).saturating_sub(counter(&report_before)))
    };
    let written_bytes = counter_increase(cluster_health::HealthReport::completed_bytes);
    let wan_bytes = counter_increase(cluster_health::HealthReport::wan_bytes);
    ensure!(
        lost_bytes > 0,
        "cannot measure repair: node {victim} stored no shards"
    );
    Ok((
        RepairResult {
            elapsed,
            lost_bytes,
            written_bytes,
            wan_bytes,
            cpu_seconds,
        },
        summarize_rounds(&rounds),
    ))
}

fn print_results(
    options: &Options,
    baselines: &Baselines,
    repair: &RepairResult,
    load_cpu_cores: f64,
    phases: &[(&str, PhaseLatency); 3],
) -> anyhow::Result<()> {
    println!(
        "{:28} {:>9} {:>9} {:>13} {:>12} {:>8}",
        "64 KiB x 4 clients each", "p50 ms", "p99 ms", "worst p99 ms", "operations", "errors"
    );
    for (phase, latency) in phases.iter().filter(|_| options.saturates()) {
        for (operation, row) in [("put", &latency.put), ("get", &latency.get)] {
            println!(
                "{:28} {:9.1} {:9.1} {:13.1} {:12.0} {:8.0}",
                format!("{operation} {phase} repair"),
                row.p50_ms,
                row.p99_ms,
                row.p99_worst_ms,
                row.operations,
                row.errors
            );
        }
    }
    let rate = repair.mb_per_second();
    let fraction_of_raw = rate / baselines.raw_mb_per_second;
    let fraction_of_put = rate / baselines.put_mb_per_second;
    let wan = repair
        .wan_per_byte()
        .map_or_else(|| "unknown".to_owned(), |wan| format!("{wan:.2}"));
    let written = repair.written_bytes.map_or_else(
        || "an unknown amount".to_owned(),
        cluster_health::format_size,
    );
    let elapsed_s = repair.elapsed.as_secs_f64();
    println!(
        "stored:                      {} of data",
        cluster_health::format_size(options.content_bytes())
    );
    println!(
        "time to full redundancy:     {elapsed_s:.1} s after the failure, for {} of lost shards",
        cluster_health::format_size(repair.lost_bytes)
    );
    println!("rebuild throughput:          {rate:.0} MB/s of shards ({written} written)");
    println!(
        "relative to raw disk:        {:.0}% of {:.0} MB/s (one file, 4 MiB writes, one fdatasync)",
        fraction_of_raw * 100.0,
        baselines.raw_mb_per_second
    );
    println!(
        "relative to ingest:          {:.0}% of {:.0} MB/s (shard throughput while storing the \
         data)",
        fraction_of_put * 100.0,
        baselines.put_mb_per_second
    );
    println!(
        "CPU time of all nodes:       {:.1} s including client load (client load alone: about \
         {:.1} s)",
        repair.cpu_seconds,
        load_cpu_cores * elapsed_s
    );
    println!("cross-site traffic:          {wan} bytes per byte rebuilt");
    let value = json!({
        "bench": "heal", "machine": tools::describe_machine(), "commit": tools::describe_commit()?, "smoke": options.smoke,
        "healing": options.healing, "idle": options.idle, "modality": options.modality,
        "content_bytes": options.content_bytes(), "lost_bytes": repair.lost_bytes, "seconds": elapsed_s,
        "written_bytes": repair.written_bytes, "mb_per_second": rate, "raw_mb_per_second": baselines.raw_mb_per_second,
        "put_shard_mb_per_second": baselines.put_mb_per_second, "share_of_raw": fraction_of_raw, "share_of_put": fraction_of_put,
        "cpu_seconds": repair.cpu_seconds, "load_cpu_seconds_per_second": load_cpu_cores, "wan_per_byte": repair.wan_per_byte(),
        "phases": phases.iter().map(|(phase, latency)| {
            json!({"phase": phase, "put": latency.put.to_json(), "get": latency.get.to_json()})
        }).collect::<Vec<_>>(),
    });
    println!("{value}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latency_aggregates_rounds() {
        let round =
            |p99: f64| json!({"p50_ms": p99 / 2.0, "p99_ms": p99, "operations": 10, "errors": 1});
        let latency = Latency::from_rounds(&[round(4.0), round(90.0), round(6.0)]);
        assert_eq!(latency.to_json()["p99_ms"], 6.0);
        assert_eq!(
            (
                &latency.to_json()["p99_worst_ms"],
                &latency.to_json()["operations"]
            ),
            (&json!(90.0), &json!(30.0))
        );
        assert!(Latency::from_rounds(&[]).p99_ms.is_nan());
    }

    #[test]
    fn repair_result_handles_unknown_byte_counts() {
        let repair = |written_bytes, wan_bytes| RepairResult {
            elapsed: Duration::from_secs(2),
            lost_bytes: 8_000_000,
            written_bytes,
            wan_bytes,
            cpu_seconds: 1.0,
        };
        assert_eq!(repair(None, None).wan_per_byte(), None);
        assert_eq!(
            repair(Some(4_000_000), Some(2_000_000)).wan_per_byte(),
            Some(0.5)
        );
        assert!((repair(None, None).mb_per_second() - 4.0).abs() < 1e-9);
    }
}
