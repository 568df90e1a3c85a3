//! Runs every check and assembles the report.

use pacsvault_model::{
    ids::Date,
    samples,
    wire::v1::{self, HealthStatus},
};
use pacsvault_ports::peer::RequestError;

use crate::{
    Check, ClusterEvidence,
    checks::{
        capacity, consensus, data, gateways, keyrings, links, nodes, requests, site_loss, sites,
        unfinished, warnings,
    },
    explanation,
    findings::Findings,
};

const UNREACHABLE_IMPACT: &str =
    "Either the whole cluster is out of service, or this host cannot reach it.";
const UNREACHABLE_NEXT_STEP: &str = "Check the endpoints, the certificate and the network of this \
                                     host, and then check that the nodes are running.";

/// Evaluates every check.
pub fn evaluate(evidence: &ClusterEvidence) -> v1::HealthReport {
    let history = |operations: fn(&v1::ProcessEvidence) -> &Option<v1::OperationEvidence>| {
        let processes = evidence.processes();
        samples::sum(
            processes.filter_map(|process| operations(process.evidence).as_ref()?.history.as_ref()),
        )
    };
    let mut report = v1::HealthReport {
        evaluated_by: evidence.evaluated_by.clone(),
        sites: sites::serving_sites(evidence),
        maintenance: Vec::from_iter(
            evidence
                .maintenance
                .iter()
                .map(|window| format!("{} until {}", window.target, Date(window.until))),
        ),
        work_items: warnings::work_items(evidence),
        stores: Some(history(|process| &process.stores)),
        reads: Some(history(|process| &process.reads)),
        repaired_bytes: Some(samples::sum(
            evidence
                .data()
                .and_then(|data| data.repaired_bytes.as_ref()),
        )),
        ..v1::HealthReport::default()
    };
    for &check in Check::ALL {
        let mut findings = Findings::default();
        warnings::add_to_check(check, evidence, &mut findings);
        run_check(check, evidence, &mut findings, &mut report);
        report.checks.push(findings.into_result(check));
    }
    finish(report, Some(evidence))
}

/// Returns the report for a cluster in which no node can evaluate the checks.
pub fn unreachable_report(error: &RequestError) -> v1::HealthReport {
    let mut report = v1::HealthReport::default();
    for &check in Check::ALL {
        let mut findings = Findings::default();
        if check == Check::Nodes {
            findings.critical(format!(
                "no node returned a health report [{}]: {error}",
                error.code
            ));
        } else {
            findings.unknown("there is no evidence from any node");
        }
        let mut result = findings.into_result(check);
        if check == Check::Nodes {
            result.impact = UNREACHABLE_IMPACT.to_owned();
            result.next_step = UNREACHABLE_NEXT_STEP.to_owned();
        }
        report.checks.push(result);
    }
    finish(report, None)
}

/// Adds the findings of `check` that do not come from warnings, and fills in its part of `report`.
fn run_check(
    check: Check,
    evidence: &ClusterEvidence,
    findings: &mut Findings,
    report: &mut v1::HealthReport,
) {
    match check {
        Check::DiskStalls | Check::ObjectStorage | Check::Certificates | Check::NodeWarnings => {
            findings.require_nodes(evidence);
        }
        // The leader reports the warnings of these checks.
        Check::Clocks | Check::Backups => {
            findings.require_data(evidence);
        }
        Check::Gateways => report.gateways = gateways::gateways(evidence, findings),
        Check::Keyrings => keyrings::keyrings(evidence, findings, report),
        Check::Nodes => nodes::nodes(evidence, findings),
        Check::Links => report.links = links::links(evidence, findings),
        Check::Volumes => nodes::volumes(evidence, findings),
        Check::Capacity => capacity::capacity(evidence, findings),
        Check::UnfinishedOperations => unfinished::unfinished_operations(evidence, findings),
        Check::Quorum => consensus::quorum(evidence, findings),
        Check::CatalogReplicas => consensus::catalog_replicas(evidence, findings),
        Check::DataAvailability => data::availability(evidence, findings),
        Check::SiteRedundancy => {
            report.survives_site_loss = site_loss::site_redundancy(evidence, findings);
            if nodes::expects_lower_redundancy(evidence) {
                findings.expect_up_to(HealthStatus::Critical);
            }
        }
        Check::DurabilityTarget => {
            data::durability_target(evidence, findings);
            if nodes::expects_lower_redundancy(evidence) {
                findings.expect_up_to(HealthStatus::Warning);
            }
        }
        Check::Repair => data::repair(evidence, findings),
        Check::SiteWrites => sites::writes(evidence, findings, &mut report.sites),
        Check::SiteReads => sites::reads(evidence, findings, &mut report.sites),
        Check::ClientRequests => requests::client_requests(evidence, findings),
    }
}

/// Orders the checks, and sets the overall status and the headline. `report.checks` must be in declaration
/// order.
fn finish(mut report: v1::HealthReport, evidence: Option<&ClusterEvidence>) -> v1::HealthReport {
    explanation::group_by_cause(&mut report, evidence);
    let status = match report.checks.iter().map(v1::HealthCheck::status).max() {
        Some(status @ (HealthStatus::Ok | HealthStatus::Critical)) => status,
        Some(HealthStatus::Unspecified | HealthStatus::Unknown | HealthStatus::Warning) | None => {
            HealthStatus::Warning
        }
    };
    report.set_status(status);
    report.headline = Some(explanation::headline(&report, evidence));
    report
}
