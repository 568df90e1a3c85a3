//! The put and get workloads that the benchmarks share, and the cluster on which they run.

use std::{fs, path::Path, time::Instant};

use anyhow::Context;
use pacsvault_harness::Cluster;
use serde_json::Value;

use crate::{cluster_health, tools};

/// The size of a small object, in bytes.
const SMALL_OBJECT_BYTES: u64 = 512 << 10;

/// The size of a large object, in bytes.
const LARGE_OBJECT_BYTES: u64 = 32 << 20;

/// The total size of the objects that a get workload reads repeatedly.
pub const READ_BYTES: u64 = 256 << 20;

/// The unit of `/proc/stat`, which is the same on all platforms that we support.
const TICKS_PER_SECOND: f64 = 100.0;

/// The default put and get workloads.
pub const WORKLOADS: [Workload; 6] = [
    Workload {
        name: "put 512 KiB x 16 direct",
        operation: "put",
        object_bytes: SMALL_OBJECT_BYTES,
        clients: "16",
        via_node: false,
    },
    Workload {
        name: "put 512 KiB x 16 via node",
        operation: "put",
        object_bytes: SMALL_OBJECT_BYTES,
        clients: "16",
        via_node: true,
    },
    Workload {
        name: "get 512 KiB x 16 direct",
        operation: "get",
        object_bytes: SMALL_OBJECT_BYTES,
        clients: "16",
        via_node: false,
    },
    Workload {
        name: "put 32 MiB x 4 direct",
        operation: "put",
        object_bytes: LARGE_OBJECT_BYTES,
        clients: "4",
        via_node: false,
    },
    Workload {
        name: "put 32 MiB x 4 via node",
        operation: "put",
        object_bytes: LARGE_OBJECT_BYTES,
        clients: "4",
        via_node: true,
    },
    Workload {
        name: "get 32 MiB x 4 direct",
        operation: "get",
        object_bytes: LARGE_OBJECT_BYTES,
        clients: "4",
        via_node: false,
    },
];

/// The parameters of one put or get workload.
pub struct Workload {
    /// The label in the table of results.
    pub name: &'static str,
    /// The subcommand of `pacsvault tools bench`: `put` or `get`.
    pub operation: &'static str,
    pub object_bytes: u64,
    /// The number of concurrent clients, as a command-line argument.
    pub clients: &'static str,
    /// Whether a node, instead of the client, encodes and distributes the shards.
    pub via_node: bool,
}

/// The result of one run of a workload.
pub struct Measurement {
    pub mb_per_second: f64,
    pub p50_ms: f64,
    pub p99_ms: f64,
    /// The CPU time of the machine, in seconds per GB transferred.
    pub total_cpu_s_per_gb: f64,
    /// The bytes that the nodes wrote to disk per byte transferred.
    pub write_amplification: f64,
}

/// The result of one workload in one round.
pub struct Row {
    /// The workload, followed by the unit of work.
    pub name: String,
    pub units_per_second: f64,
    /// The CPU time of the client and the servers.
    pub cpu_ms_per_unit: f64,
}

impl Row {
    /// Measures `work`, which processes `units`.
    pub fn measure(
        name: String,
        units: f64,
        work: impl FnOnce() -> anyhow::Result<()>,
    ) -> anyhow::Result<Self> {
        let cpu_before = machine_cpu_seconds()?;
        let started_at = Instant::now();
        work()?;
        Ok(Self {
            name,
            units_per_second: units / started_at.elapsed().as_secs_f64(),
            cpu_ms_per_unit: 1e3 * (machine_cpu_seconds()? - cpu_before) / units,
        })
    }
}

/// Returns the time for which the processors of this machine have been busy.
pub fn machine_cpu_seconds() -> anyhow::Result<f64> {
    let text = fs::read_to_string("/proc/stat")?;
    let fields: Vec<&str> = text.split_whitespace().take(8).collect();
    let mut ticks = 0;
    // The columns are user, nice, system, irq and softirq.
    for column in [1, 2, 3, 6, 7] {
        ticks += fields
            .get(column)
            .context("/proc/stat is too short")?
            .parse::<u64>()?;
    }
    Ok(to_f64(ticks) / TICKS_PER_SECOND)
}

/// Starts and initializes a new cluster with three sites.
pub fn start_cluster(binaries: &Path, nodes_per_site: usize) -> anyhow::Result<Cluster> {
    let mut cluster = Cluster::prepare(
        binaries,
        &tools::target_dir().join("bench"),
        3,
        nodes_per_site,
    )?;
    cluster.start(|_| true)?;
    cluster_health::init_cluster(&cluster)?;
    Ok(cluster)
}

/// Runs a workload for `seconds` and returns its measurements.
pub fn measure_transfer(
    cluster: &Cluster,
    workload: &Workload,
    seconds: u32,
) -> anyhow::Result<Measurement> {
    let usage_before = cluster.resource_usage();
    let mut command = cluster.client();
    command.args([
        "tools",
        "bench",
        workload.operation,
        "--size",
        &workload.object_bytes.to_string(),
        "--clients",
        workload.clients,
        "--json",
    ]);
    // Keep the objects, so that their deletion is not measured.
    command.args(["--duration", &format!("{seconds}s"), "--keep"]);
    if workload.operation == "get" {
        command.args([
            "--objects",
            &(READ_BYTES / workload.object_bytes).to_string(),
        ]);
    }
    if workload.via_node {
        command.arg("--via-node");
    }
    let cpu_before = machine_cpu_seconds()?;
    let text = tools::output(&mut command)?;
    let total_cpu = machine_cpu_seconds()? - cpu_before;
    let line = text
        .lines()
        .last()
        .context("the benchmark printed nothing")?;
    let row: Value = serde_json::from_str(line)?;
    let usage_after = cluster.resource_usage();
    let number = |name: &str| row[name].as_f64().unwrap_or(f64::NAN);
    let bytes = number("operations") * number("size_bytes");
    let gb = bytes / 1e9;
    let write_amplification =
        to_f64(usage_after.written_bytes - usage_before.written_bytes) / bytes;
    Ok(Measurement {
        mb_per_second: number("mb_per_second"),
        p50_ms: number("p50_ms"),
        p99_ms: number("p99_ms"),
        total_cpu_s_per_gb: total_cpu / gb,
        write_amplification,
    })
}

/// Returns the workloads in which the client writes and reads the shards itself.
pub fn direct_workloads() -> impl Iterator<Item = &'static Workload> {
    WORKLOADS.iter().filter(|workload| !workload.via_node)
}

/// Measures one round of the direct workloads on a new cluster.
pub fn measure_round(binaries: &Path, seconds: u32) -> anyhow::Result<Vec<Row>> {
    let cluster = start_cluster(binaries, 2)?;
    let measure = |workload: &Workload| {
        let measurement = measure_transfer(&cluster, workload, seconds)?;
        Ok(Row {
            name: format!("{}, MB", workload.name),
            units_per_second: measurement.mb_per_second,
            cpu_ms_per_unit: measurement.total_cpu_s_per_gb,
        })
    };
    direct_workloads().map(measure).collect()
}

/// Returns the median, or NaN if `values` is empty. For an even count, returns the higher of the
/// two middle values.
pub fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(f64::NAN)
}

/// Converts a count for use in a ratio, where the loss of precision is irrelevant.
#[allow(
    clippy::cast_precision_loss,
    reason = "a ratio needs no more than 52 bits"
)]
pub fn to_f64(value: u64) -> f64 {
    value as f64
}

pub(super) fn print_header() -> anyhow::Result<()> {
    println!(
        "Machine: {}\nCommit:  {}",
        tools::describe_machine(),
        tools::describe_commit()?
    );
    Ok(())
}
