//! Reads the cluster's health through `Admin.CheckHealth`, as `pacsvault health` does.

use std::time::Duration;

use pacsvault_health::{Check, unreachable_report};
use pacsvault_model::wire::v1::{self, HealthStatus};
use pacsvault_ports::peer::{ErrorCode, PeerExt, Principal};

use crate::{cluster::Cluster, exec::ProcessId};

/// The time after which the operator stops waiting for a report.
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// The interval between two requests for a report.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The time within which health must be OK once no fault remains. Failed client operations are
/// reported for 45 s, and the affected component must first return to service.
pub(crate) const RECOVERY_TIMEOUT: Duration = Duration::from_secs(120);

/// Returns the report that an operator who is logged in to `machine` receives from its node.
pub(crate) async fn report_of(cluster: &Cluster, machine: usize) -> v1::HealthReport {
    let host = cluster.machines()[machine].host;
    let operator = Principal::Operator("operator".to_owned());
    let peer = cluster.net.peer(host, ProcessId::HARNESS, operator);
    let request = Box::new(v1::CheckHealthRequest {});
    let report = match peer
        .invoke(&cluster.target(machine), request, REPORT_TIMEOUT)
        .await
    {
        Ok(report) => *report,
        Err(error) => unreachable_report(&error),
    };
    cluster
        .sim
        .event("health report", &[machine as u64], || describe(&report));
    report
}

/// Returns the report of a random node.
pub(crate) async fn any_report(cluster: &Cluster) -> v1::HealthReport {
    let machine_count = cluster.machine_count();
    let machine = cluster.sim.random(|rng| rng.index(machine_count));
    report_of(cluster, machine).await
}

fn failing_checks(report: &v1::HealthReport) -> impl Iterator<Item = &v1::HealthCheck> {
    report
        .checks
        .iter()
        .filter(|check| check.status() != HealthStatus::Ok)
}

/// Returns the status of a report and the summary of each check that does not pass.
pub(crate) fn describe(report: &v1::HealthReport) -> String {
    let findings: String = failing_checks(report)
        .map(|check| format!("; {} ({:?}): {}", check.name, check.status(), check.summary))
        .collect();
    format!(
        "node {} reports {:?}{findings}",
        report.evaluated_by,
        report.status()
    )
}

/// Returns whether `check` fails with a finding that mentions `component`.
pub(crate) fn names(report: &v1::HealthReport, check: Check, component: &str) -> bool {
    failing_checks(report)
        .filter(|result| result.name == check.name() && result.status() != HealthStatus::Unknown)
        .flat_map(|result| result.details.iter().chain([&result.summary]))
        .any(|finding| finding.contains(component))
}

/// Returns whether `report` is OK, apart from the clock offsets that last for the whole run in some
/// scenarios.
pub(crate) fn is_ok(cluster: &Cluster, report: &v1::HealthReport) -> bool {
    let only_clocks_fail = failing_checks(report)
        .map(|check| check.name.as_str())
        .eq([Check::Clocks.name()]);
    report.status() == HealthStatus::Ok
        || (only_clocks_fail && cluster.scenario.clock_offset_millis > 0)
}

/// A full volume that has deleted purged data raises a security warning, which by design only a person ends.
async fn acknowledge_shortened_window(cluster: &Cluster, report: &v1::HealthReport) {
    let code = ErrorCode::WindowShortened.as_str();
    if !names(report, Check::Capacity, code) {
        return;
    }
    for machine in 0..cluster.machine_count() {
        let host = cluster.machines()[machine].host;
        let reviewer = Principal::Operator("reviewer".to_owned());
        let peer = cluster.net.peer(host, ProcessId::HARNESS, reviewer);
        let request = Box::new(v1::AcknowledgeWarningRequest {
            code: code.to_owned(),
            subject: String::new(),
        });
        // After a failure, the next report still has the warning.
        drop(
            peer.invoke(&cluster.target(machine), request, REPORT_TIMEOUT)
                .await,
        );
    }
}

/// Waits until a node reports that health is OK.
///
/// # Errors
///
/// Describes the last report if that does not happen within `time_limit`.
pub(crate) async fn wait_until_ok(cluster: &Cluster, time_limit: Duration) -> Result<(), String> {
    let deadline = cluster.sim.now() + time_limit;
    loop {
        let report = any_report(cluster).await;
        if is_ok(cluster, &report) {
            return Ok(());
        }
        if cluster.sim.now() >= deadline {
            return Err(describe(&report));
        }
        acknowledge_shortened_window(cluster, &report).await;
        cluster.sim.wait(POLL_INTERVAL).await;
    }
}

/// Checks that health returns to OK now that no fault remains.
///
/// # Errors
///
/// Returns the violation.
pub(crate) async fn check_recovery(cluster: &Cluster) -> Result<(), String> {
    wait_until_ok(cluster, RECOVERY_TIMEOUT)
        .await
        .map_err(|report| {
            format!("health did not return to OK after the faults ended: {report}")
        })?;
    cluster.sim.hit("health returned to OK");
    Ok(())
}
