//! The put and get workloads that the benchmarks share, and the cluster on which they run.

use anyhow::Context;
use pacsvault_harness::Cluster;
use serde_json::Value;

use crate::{build::Build, cluster_health, tools};

/// The size of a small object, in bytes.
const SMALL_OBJECT_BYTES: u64 = 512 << 10;

/// The size of a large object, in bytes.
const LARGE_OBJECT_BYTES: u64 = 32 << 20;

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
    /// The CPU time of the client and all nodes, in seconds per GB transferred.
    pub total_cpu_s_per_gb: f64,
    /// The bytes that the nodes wrote to disk per byte transferred.
    pub write_amplification: f64,
    /// The CPU time of the nodes alone, in seconds per GB transferred.
    pub node_cpu_s_per_gb: f64,
}

/// Starts and initializes a new cluster with three sites.
pub fn start_cluster(nodes_per_site: usize) -> anyhow::Result<Cluster> {
    let mut cluster = Cluster::prepare(
        &Build::Benchmark.bin_dir(),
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
    if workload.via_node {
        command.arg("--via-node");
    }
    let text = tools::output(&mut command)?;
    let line = text
        .lines()
        .last()
        .context("the benchmark printed nothing")?;
    let row: Value = serde_json::from_str(line)?;
    let usage_after = cluster.resource_usage();
    let number = |name: &str| row[name].as_f64().unwrap_or(f64::NAN);
    let bytes = number("operations") * number("size_bytes");
    let gb = bytes / 1e9;
    let nodes_cpu = usage_after.cpu_seconds - usage_before.cpu_seconds;
    let write_amplification =
        to_f64(usage_after.written_bytes - usage_before.written_bytes) / bytes;
    let total_cpu = nodes_cpu + number("cpu_seconds");
    Ok(Measurement {
        mb_per_second: number("mb_per_second"),
        p50_ms: number("p50_ms"),
        p99_ms: number("p99_ms"),
        total_cpu_s_per_gb: total_cpu / gb,
        write_amplification,
        node_cpu_s_per_gb: nodes_cpu / gb,
    })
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
