//! The put and get workloads that the benchmarks share, and the cluster on which they run.

use anyhow::Context;
use pacsvault_harness::Cluster;
use serde_json::Value;

use crate::{build::Build, tools, watch};

/// The size of a small object, in bytes.
pub const SMALL: u64 = 512 << 10;

/// The size of a large object, in bytes.
const LARGE: u64 = 32 << 20;

/// What is measured.
pub const CASES: [Case; 6] = [
    Case { name: "put 512 KiB x 16 direct", operation: "put", bytes: SMALL, clients: "16", via_node: false },
    Case { name: "put 512 KiB x 16 via node", operation: "put", bytes: SMALL, clients: "16", via_node: true },
    Case { name: "get 512 KiB x 16 direct", operation: "get", bytes: SMALL, clients: "16", via_node: false },
    Case { name: "put 32 MiB x 4 direct", operation: "put", bytes: LARGE, clients: "4", via_node: false },
    Case { name: "put 32 MiB x 4 via node", operation: "put", bytes: LARGE, clients: "4", via_node: true },
    Case { name: "get 32 MiB x 4 direct", operation: "get", bytes: LARGE, clients: "4", via_node: false },
];

/// One kind of load.
pub struct Case {
    /// For people.
    pub name: &'static str,
    /// Of `pacsvault bench`.
    pub operation: &'static str,
    /// Bytes of each object.
    pub bytes: u64,
    /// Clients at once.
    pub clients: &'static str,
    /// A node codes and sends the shards.
    pub via_node: bool,
}

/// A new cluster of three sites with so many nodes each.
pub fn cluster(nodes: usize) -> anyhow::Result<Cluster> {
    let mut cluster = Cluster::prepare(&Build::Benchmark.bin_dir(), &tools::target().join("bench"), 3, nodes)?;
    cluster.start(|_| true)?;
    watch::form(&cluster)?;
    Ok(cluster)
}

/// MB/s, p50 ms, p99 ms, CPU s/GB over all processes, bytes written per byte stored, CPU s/GB of the nodes alone.
pub fn transfer(cluster: &Cluster, case: &Case, seconds: u32) -> anyhow::Result<[f64; 6]> {
    let (cpu_before, written_before) = cluster.usage();
    let mut command = cluster.client();
    command.args(["bench", case.operation, "--size", &case.bytes.to_string(), "--clients", case.clients, "--json"]);
    // Deleting is no part of what is measured.
    command.args(["--duration", &format!("{seconds}s"), "--keep"]);
    if case.via_node {
        command.arg("--via-node");
    }
    let text = tools::output(&mut command)?;
    let line = text.lines().last().context("the benchmark printed nothing")?;
    let row: Value = serde_json::from_str(line)?;
    let (cpu_after, written_after) = cluster.usage();
    let number = |name: &str| row[name].as_f64().unwrap_or(f64::NAN);
    let bytes = number("operations") * number("size_bytes");
    let (gb, nodes_cpu) = (bytes / 1e9, cpu_after - cpu_before);
    let written = float(written_after - written_before) / bytes;
    let all_cpu = nodes_cpu + number("cpu_seconds");
    Ok([number("mb_per_second"), number("p50_ms"), number("p99_ms"), all_cpu / gb, written, nodes_cpu / gb])
}

/// The value in the middle.
pub fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(f64::NAN)
}

/// For ratios, which are shown with two decimals.
#[allow(clippy::cast_precision_loss, reason = "a ratio needs no more than 52 bits")]
pub fn float(value: u64) -> f64 {
    value as f64
}
