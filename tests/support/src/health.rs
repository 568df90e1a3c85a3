//! Waits for results of `pacsvault health`. Reports and checks are in the command's JSON format.

use std::{
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, ensure};
use serde_json::Value;

use crate::cluster::TestCluster;

/// Twice the time within which the cluster must detect a fault, to allow for a busy machine.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(120);
/// Each poll starts a process and makes one node query all others, so polls are infrequent.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the current report.
pub fn report(cluster: &TestCluster) -> anyhow::Result<Value> {
    cluster.processes.health()
}

/// Waits until a check has the status `ok`, `unknown`, `warning` or `critical`, and returns the
/// check.
pub fn wait_for_check(cluster: &TestCluster, name: &str, status: &str) -> anyhow::Result<Value> {
    wait_for_any_status(cluster, name, &[status])
}

/// Waits until a check has found a problem of any severity, and returns the check.
pub fn wait_for_failing_check(cluster: &TestCluster, name: &str) -> anyhow::Result<Value> {
    wait_for_any_status(cluster, name, &["warning", "critical"])
}

/// Waits for a report that satisfies `is_expected`, and returns it. `condition` describes the
/// awaited state in the timeout error.
pub fn wait_for_report(
    cluster: &TestCluster,
    condition: &str,
    is_expected: impl Fn(&Value) -> bool,
) -> anyhow::Result<Value> {
    let started_at = Instant::now();
    loop {
        let current = report(cluster)?;
        if is_expected(&current) {
            return Ok(current);
        }
        ensure!(
            started_at.elapsed() < HEALTH_TIMEOUT,
            "timed out waiting for {condition}; the last report was {current}"
        );
        thread::sleep(POLL_INTERVAL);
    }
}

/// Returns the check with the given name from a report.
pub fn find_check<'a>(report: &'a Value, name: &str) -> anyhow::Result<&'a Value> {
    let mut checks = report["checks"].as_array().into_iter().flatten();
    checks
        .find(|check| check["name"] == name)
        .with_context(|| format!("the report has no check named {name}"))
}

fn wait_for_any_status(
    cluster: &TestCluster,
    name: &str,
    statuses: &[&str],
) -> anyhow::Result<Value> {
    let condition = format!("the check {name} to be {}", statuses.join(" or "));
    let has_status = |check: &Value| statuses.iter().any(|status| check["status"] == *status);
    let report = wait_for_report(cluster, &condition, |report| {
        find_check(report, name).is_ok_and(has_status)
    })?;
    find_check(&report, name).cloned()
}
