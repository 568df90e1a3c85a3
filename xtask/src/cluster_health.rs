//! Observes the health of a running cluster for the demo, the browser tests and the benchmarks. It
//! polls the leader's health report, declares nodes lost, and waits for repair to restore full
//! redundancy.
//!
//! # Invariants
//!
//! - The cluster is observed only through the `pacsvault` command, as an operator would observe it.
//! - The health report is based on the leader's survey, its periodic assessment of the redundancy
//!   of the stored data. The survey can lag behind a recent failure, so several consecutive polls
//!   must confirm full redundancy. The first of these polls determines the reported repair time.

use std::{
    io::{IsTerminal, Write},
    process::Command,
    time::{Duration, Instant},
};

use anyhow::{Context, bail, ensure};
use pacsvault_harness::Cluster;
use serde_json::Value;

use crate::tools;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The number of consecutive polls that must report full redundancy.
const REQUIRED_CONFIRMATIONS: u32 = 3;
/// The interval between progress lines when standard output is not a terminal.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// The time limit for nodes to join, and for the leader's survey to include newly stored data.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);

/// A function that returns a `pacsvault` command with an operator's credentials.
pub type OperatorCommand<'a> = &'a dyn Fn() -> Command;

/// The leader's health report: the output of `pacsvault storage repair status --json`.
pub struct HealthReport(Value);

impl HealthReport {
    /// Requests the current report from the leader.
    pub fn fetch(operator: OperatorCommand<'_>) -> anyhow::Result<Self> {
        let text = tools::output(operator().args(["storage", "repair", "status", "--json"]))?;
        Ok(Self(serde_json::from_str(text.trim())?))
    }

    fn number(&self, name: &str) -> u64 {
        self.0[name].as_u64().unwrap_or(0)
    }

    fn rows(&self, name: &str) -> impl Iterator<Item = &Value> {
        self.0[name].as_array().into_iter().flatten()
    }

    /// Returns the size of the data that the report covers. It excludes data that was stored after
    /// the leader's last survey.
    pub fn content_bytes(&self) -> u64 {
        self.rows("redundancy")
            .filter_map(|row| row["content_bytes"].as_u64())
            .sum()
    }

    /// Returns the bytes that repairs and moves have written since the current leader was elected.
    pub fn completed_bytes(&self) -> u64 {
        self.number("completed_bytes")
    }

    /// Returns the bytes that those repairs and moves have transferred between sites, for both
    /// reads and writes.
    pub fn wan_bytes(&self) -> u64 {
        self.number("wan_bytes")
    }

    /// Returns the name of the leader.
    pub fn leader(&self) -> &str {
        self.0["leader"].as_str().unwrap_or_default()
    }

    /// Returns the IDs of the volumes of `node` that are not fenced.
    pub fn unfenced_volumes(&self, node: &str) -> Vec<&str> {
        self.rows("volumes")
            .filter(|volume| volume["node"] == node && volume["state"] != "fenced")
            .filter_map(|volume| volume["id"].as_str())
            .collect()
    }

    /// Returns whether all stripes meet their durability target and no pending work would improve
    /// redundancy. Rebalancing is ignored.
    fn is_fully_redundant(&self) -> bool {
        let improves_redundancy =
            |row: &&Value| row["cause"] == "repair" || row["cause"] == "redistribute";
        let pending_stripes: u64 = self
            .rows("pending")
            .filter(improves_redundancy)
            .filter_map(|row| row["stripes"].as_u64())
            .sum();
        self.0["below_target"]["stripes"] == 0 && pending_stripes == 0
    }

    /// Returns one line with the repair rate, the estimated remaining time and the lowest
    /// redundancy margin.
    pub fn summary(&self) -> String {
        // The leader lists the least redundant data first.
        let lowest = self
            .rows("redundancy")
            .find(|row| row["content_bytes"].as_u64() > Some(0));
        let lowest = lowest.map_or_else(String::new, |row| {
            let amount = format_size(row["content_bytes"].as_u64().unwrap_or(0));
            match row["failures_tolerated"].as_u64() {
                None => format!("; {amount} is UNREADABLE"),
                Some(0) => format!("; {amount} cannot tolerate another node failure"),
                Some(1) => format!("; {amount} tolerates 1 node failure"),
                Some(count) => format!("; {amount} tolerates {count} node failures"),
            }
        });
        // The estimate is meaningless until the repair has gained some speed.
        let eta_s = self.0["eta_s"]
            .as_u64()
            .filter(|_| self.number("rate_bytes_per_s") >= 1 << 20);
        let eta = eta_s.map_or_else(String::new, |eta| format!(", {eta} s remaining"));
        let rate = format_size(self.number("rate_bytes_per_s"));
        format!("Repairing at {rate}/s{eta}{lowest}")
    }

    /// Describes the outstanding repair work and why it is waiting, for use in a timeout error.
    fn describe_backlog(&self) -> String {
        let stripes_below_target = &self.0["below_target"]["stripes"];
        format!(
            "{stripes_below_target} stripes below the durability target; pending: {}; in \
             progress: {}; quarantined: {}; wait reasons: {}",
            self.0["pending"],
            self.number("in_progress"),
            self.number("quarantined_total"),
            self.0["wait_reasons"]
        )
    }
}

/// A progress display on standard output. On a terminal it redraws one line; otherwise it prints at
/// most one line per second.
pub struct Progress {
    is_terminal: bool,
    last_printed_at: Option<Instant>,
}

impl Progress {
    pub fn new() -> Self {
        Self {
            is_terminal: std::io::stdout().is_terminal(),
            last_printed_at: None,
        }
    }

    fn update(&mut self, text: &str) -> anyhow::Result<()> {
        if self.is_terminal {
            // Return to the first column and erase the previous text.
            print!("\r\u{1b}[K    | {text}");
            std::io::stdout().flush()?;
        } else if self
            .last_printed_at
            .is_none_or(|printed_at| printed_at.elapsed() >= PROGRESS_INTERVAL)
        {
            self.last_printed_at = Some(Instant::now());
            println!("           | {text}");
        }
        Ok(())
    }

    fn clear(&self) {
        if self.is_terminal {
            print!("\r\u{1b}[K");
        }
    }
}

/// Waits until all data meets its durability target, and returns the time from `started_at` until
/// it did. If `lost_node` is given, that node must also have no unfenced volumes and no shards.
///
/// # Errors
/// Fails if this has not happened within `timeout` of `started_at`, or if the drain plan of
/// `lost_node` cannot be read.
pub fn wait_for_full_redundancy(
    operator: OperatorCommand<'_>,
    started_at: Instant,
    timeout: Duration,
    lost_node: Option<&str>,
) -> anyhow::Result<Duration> {
    let mut progress = Progress::new();
    let mut confirmations = 0;
    let mut first_confirmed_after = Duration::ZERO;
    let mut backlog = "no health report was received".to_owned();
    while started_at.elapsed() < timeout {
        let polled_after = started_at.elapsed();
        // Ignore errors, because there may be no leader for a short time after a failure.
        if let Ok(report) = HealthReport::fetch(operator) {
            progress.update(&report.summary())?;
            backlog = report.describe_backlog();
            // The report reflects the loss only once it shows all volumes of the lost node as
            // fenced.
            let reflects_loss =
                lost_node.is_none_or(|node| report.unfenced_volumes(node).is_empty());
            if report.is_fully_redundant() && reflects_loss {
                if confirmations == 0 {
                    first_confirmed_after = polled_after;
                }
                confirmations += 1;
            } else {
                confirmations = 0;
            }
            if confirmations >= REQUIRED_CONFIRMATIONS
                && lost_node.map_or(Ok(true), |node| is_node_empty(operator, node))?
            {
                progress.clear();
                return Ok(first_confirmed_after);
            }
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    progress.clear();
    bail!(
        "full redundancy was not restored within {} s: {backlog}",
        timeout.as_secs()
    )
}

/// Initializes the cluster and waits until the layout lists every node as up and with a volume.
///
/// It is not sufficient that a node is reachable. If the node missed heartbeats after joining, for
/// example, the layout does not list it as up. It then receives no shards, so data would be stored
/// only on the other nodes.
pub fn init_cluster(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.initialize()?;
    cluster.wait_until(SETTLE_TIMEOUT, "all nodes and volumes to be up", || {
        let Ok(report) = HealthReport::fetch(&|| cluster.admin()) else {
            return Ok(false);
        };
        let Ok(status) = json_output(cluster.admin().args(["status", "--json"])) else {
            return Ok(false);
        };
        let is_up = |row: &Value| row["state"] == "up" && row["layout_state"] == "up";
        let all_up = status["nodes"]
            .as_array()
            .is_some_and(|rows| rows.iter().all(is_up));
        Ok(all_up
            && cluster
                .nodes
                .iter()
                .all(|node| !report.unfenced_volumes(&node.name).is_empty()))
    })
}

/// Waits until the leader's report covers at least `content_bytes` of data and shows full
/// redundancy. Returns that report.
pub fn wait_until_surveyed(cluster: &Cluster, content_bytes: u64) -> anyhow::Result<HealthReport> {
    wait_for_full_redundancy(&|| cluster.admin(), Instant::now(), SETTLE_TIMEOUT, None)?;
    let mut latest_report = None;
    cluster.wait_until(
        SETTLE_TIMEOUT,
        "the health report to include the stored data",
        || {
            let report = HealthReport::fetch(&|| cluster.admin()).ok();
            latest_report = report.filter(|report| {
                report.content_bytes() >= content_bytes && report.is_fully_redundant()
            });
            Ok(latest_report.is_some())
        },
    )?;
    latest_report.context("no health report was received")
}

/// Returns the output of `pacsvault node drain NODE --dry-run`, which describes the shards that the
/// catalog lists on `node`. The exit code is ignored because it does not matter here whether
/// draining would be safe.
fn drain_plan(operator: OperatorCommand<'_>, node: &str) -> anyhow::Result<Value> {
    let output = operator()
        .args(["node", "drain", node, "--dry-run", "--json"])
        .output()?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let line = text.lines().next();
    let line = line.with_context(|| {
        format!(
            "cannot get the drain plan: {}",
            String::from_utf8_lossy(&output.stderr).trim()
        )
    })?;
    Ok(serde_json::from_str(line)?)
}

fn is_node_empty(operator: OperatorCommand<'_>, node: &str) -> anyhow::Result<bool> {
    Ok(drain_plan(operator, node)?["empty"] == true)
}

/// Fences the volumes of a permanently lost node, so that repair does not wait for it to return.
/// Returns the size in bytes of the shards that must be rebuilt.
pub fn declare_lost(cluster: &Cluster, node: &str) -> anyhow::Result<u64> {
    let bytes = drain_plan(&|| cluster.admin(), node)?["bytes_to_move"]
        .as_u64()
        .context("the drain plan has no size")?;
    let report = HealthReport::fetch(&|| cluster.admin())?;
    let volumes = report.unfenced_volumes(node);
    ensure!(!volumes.is_empty(), "node {node} has no volume to fence");
    for volume in volumes {
        tools::output(
            cluster
                .admin()
                .args(["node", "volume", "fence", volume, "--yes"]),
        )?;
    }
    Ok(bytes)
}

/// Returns the name of the last node that is not the leader.
pub fn last_follower(cluster: &Cluster) -> anyhow::Result<String> {
    let (_, leader) = cluster.leader()?;
    let node = cluster.nodes.iter().rev().find(|node| node.name != leader);
    Ok(node.context("the cluster has no follower")?.name.clone())
}

/// Runs `command` and parses its output as JSON, regardless of its exit code.
fn json_output(command: &mut Command) -> anyhow::Result<Value> {
    let output = command.output()?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    serde_json::from_str(text.trim())
        .with_context(|| String::from_utf8_lossy(&output.stderr).trim().to_owned())
}

/// Formats a size in MiB with one decimal place.
#[allow(clippy::cast_precision_loss, reason = "shown with one decimal")]
pub fn format_size(bytes: u64) -> String {
    format!("{:.1} MiB", bytes as f64 / f64::from(1 << 20))
}

/// Returns the throughput in MB/s, where 1 MB is 1,000,000 bytes.
#[allow(clippy::cast_precision_loss, reason = "shown without decimals")]
pub fn mb_per_second(bytes: u64, elapsed: Duration) -> f64 {
    bytes as f64 / 1e6 / elapsed.as_secs_f64().max(1e-9)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn sample_report(stripes_below_target: u64, cause: &str) -> HealthReport {
        HealthReport(json!({
            "below_target": {"stripes": stripes_below_target}, "pending": [{"cause": cause, "stripes": 2}], "rate_bytes_per_s": 5 << 20,
            "redundancy": [{"failures_tolerated": null, "content_bytes": 0}, {"failures_tolerated": 1, "content_bytes": 3 << 20}], "eta_s": 7,
            "volumes": [{"id": "aa", "node": "a1"}, {"id": "bb", "node": "b1"}],
        }))
    }

    #[test]
    fn full_redundancy_ignores_pending_rebalance() {
        assert!(sample_report(0, "rebalance").is_fully_redundant());
        assert!(
            !sample_report(0, "repair").is_fully_redundant()
                && !sample_report(0, "redistribute").is_fully_redundant()
                && !sample_report(1, "rebalance").is_fully_redundant()
        );
    }

    #[test]
    fn summary_shows_repair_progress() {
        let summary = sample_report(1, "repair").summary();
        assert_eq!(
            summary,
            "Repairing at 5.0 MiB/s, 7 s remaining; 3.0 MiB tolerates 1 node failure"
        );
    }

    #[test]
    fn volumes_are_filtered_by_node() {
        assert_eq!(sample_report(1, "repair").unfenced_volumes("b1"), ["bb"]);
    }
}
