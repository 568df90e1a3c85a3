//! Explains a report: which failed checks follow from others, and what the result means for clients and data.

use std::{cmp::Reverse, collections::BTreeSet};

use pacsvault_model::wire::v1::{self, HealthStatus};

use crate::{
    Check, ClusterEvidence,
    checks::{
        data::describe_amount,
        nodes::{describe_sites, failed_sites},
    },
};

/// Returns the checks whose failure can explain that of `check`, most likely first. All precede `check`.
fn possible_causes(check: Check) -> &'static [Check] {
    use Check::*;
    match check {
        DiskStalls | Certificates | Keyrings | Clocks | Links | ObjectStorage | Capacity
        | UnfinishedOperations | Backups | NodeWarnings => &[],
        Nodes => &[Certificates],
        Volumes => &[DiskStalls],
        Quorum | CatalogReplicas => &[Quorum, DiskStalls, Links],
        Gateways => &[Certificates, Keyrings, Quorum],
        DataAvailability | SiteRedundancy | DurabilityTarget | Repair => &[
            Nodes,
            Volumes,
            DiskStalls,
            ObjectStorage,
            Capacity,
            Links,
            SiteRedundancy,
        ],
        SiteWrites | SiteReads | ClientRequests => &[
            Quorum,
            Gateways,
            Keyrings,
            UnfinishedOperations,
            DataAvailability,
            Nodes,
            Volumes,
            DiskStalls,
            Capacity,
            Links,
            Clocks,
        ],
    }
}

/// Sets `caused_by`, and puts the cause of the most severe failure first, followed by its consequences.
pub(crate) fn group_by_cause(report: &mut v1::HealthReport, evidence: Option<&ClusterEvidence>) {
    let statuses = Vec::from_iter(report.checks.iter().map(v1::HealthCheck::status));
    let sites = evidence.map(failed_sites).unwrap_or_default();
    let mut gateways = report.gateways.iter();
    let has_lost_gateway =
        gateways.any(|gateway| !gateway.ready && sites.contains(gateway.site.as_str()));
    let has_failed = |check: Check| {
        // A warning of these checks only announces a problem.
        let is_advance_notice = matches!(
            check,
            Check::Certificates | Check::Keyrings | Check::UnfinishedOperations
        );
        statuses[check as usize]
            >= if is_advance_notice {
                HealthStatus::Critical
            } else {
                HealthStatus::Warning
            }
    };
    let mut roots = Check::ALL.to_vec();
    for &check in Check::ALL {
        let needs_nodes = check == Check::Quorum || check == Check::Gateways && has_lost_gateway;
        let mut causes = needs_nodes
            .then_some(&Check::Nodes)
            .into_iter()
            .chain(possible_causes(check));
        if let Some(cause) = causes.find(|cause| **cause < check && has_failed(**cause))
            && statuses[check as usize] >= HealthStatus::Warning
        {
            roots[check as usize] = roots[*cause as usize];
            report.checks[check as usize].caused_by = roots[check as usize].name().to_owned();
        }
    }
    let mut checks = Vec::from_iter(roots.iter().zip(std::mem::take(&mut report.checks)));
    checks.sort_by_key(|(root, _)| {
        let group = roots
            .iter()
            .zip(&statuses)
            .filter(|(other, _)| other == root);
        (Reverse(group.map(|(_, status)| *status).max()), **root)
    });
    report.checks = checks.into_iter().map(|(_, result)| result).collect();
}

/// Summarizes a report whose checks are grouped.
pub(crate) fn headline(
    report: &v1::HealthReport,
    evidence: Option<&ClusterEvidence>,
) -> v1::Headline {
    let first = &report.checks[0];
    v1::Headline {
        cause: if report.status() == HealthStatus::Ok {
            format!("All {} checks pass.", report.checks.len())
        } else {
            first.summary.clone()
        },
        effect: evidence.map_or_else(|| first.impact.clone(), |evidence| effect(report, evidence)),
        next_step: first.next_step.clone(),
    }
}

fn effect(report: &v1::HealthReport, evidence: &ClusterEvidence) -> String {
    let failed = failed_sites(evidence);
    let data = evidence.data();
    let readers = serving(report, &failed, |site| site.can_read);
    let reads = match (
        data.and_then(|data| describe_amount(data.unreadable)),
        readers,
    ) {
        (Some(amount), _) => format!("{amount} cannot be read"),
        (None, Serving::Nowhere) => {
            "Studies cannot be retrieved, except from a site cache".to_owned()
        }
        _ if data.is_none_or(|data| data.quarantined_stripes > 0) => UNKNOWN_READS.to_owned(),
        (None, Serving::Unknown) => UNKNOWN_READS.to_owned(),
        (None, Serving::Everywhere | Serving::Elsewhere) => "All studies are readable".to_owned(),
        (None, Serving::Only(sites)) => format!("All studies are readable in {sites}"),
    };
    let writes = match serving(report, &failed, |site| site.can_store) {
        Serving::Everywhere => "every site accepts images".to_owned(),
        Serving::Elsewhere => "the other sites accept images".to_owned(),
        Serving::Only(sites) => format!("images are accepted only in {sites}"),
        Serving::Nowhere => "no site accepts images".to_owned(),
        Serving::Unknown => "it is unknown whether images are accepted".to_owned(),
    };
    let is_at_limit = data.is_some_and(|data| data.node_failures_tolerated == Some(0));
    let mut checks = report.checks.iter();
    let is_service_at_risk = checks.any(|check| {
        check.name == Check::SiteRedundancy.name() && check.status() != HealthStatus::Ok
    });
    let redundancy = match (failed.first(), report.survives_site_loss) {
        _ if data.is_none() => String::new(),
        (Some(site), Some(false)) if failed.len() == 1 => {
            let failure = if is_at_limit {
                "another failure"
            } else {
                "the loss of another site"
            };
            format!(" Data does not survive {failure} until site {site} returns.")
        }
        _ if is_at_limit => " Some data does not survive another failure.".to_owned(),
        (_, Some(true)) if is_service_at_risk => {
            " All data survives the loss of a site, but the service could stop.".to_owned()
        }
        (_, Some(true)) => " All data survives the loss of a site.".to_owned(),
        (_, Some(false)) => " Not all data survives the loss of a site.".to_owned(),
        (_, None) => String::new(),
    };
    format!("{reads}, and {writes}.{redundancy}")
}

const UNKNOWN_READS: &str = "It is unknown whether all studies are readable";

/// Where clients can store, or read.
enum Serving {
    Everywhere,
    /// In every site that has not failed.
    Elsewhere,
    Only(String),
    Nowhere,
    Unknown,
}

fn serving(
    report: &v1::HealthReport,
    failed: &BTreeSet<&str>,
    answer: fn(&v1::SiteHealth) -> Option<bool>,
) -> Serving {
    let (able, others): (Vec<_>, Vec<_>) = report
        .sites
        .iter()
        .partition(|site| answer(site) == Some(true));
    let mut running = others
        .iter()
        .filter(|site| !failed.contains(site.site.as_str()));
    if able.is_empty() {
        let is_certain = !others.is_empty() && running.all(|site| answer(site).is_some());
        if is_certain {
            Serving::Nowhere
        } else {
            Serving::Unknown
        }
    } else if others.is_empty() {
        Serving::Everywhere
    } else if running.next().is_none() {
        Serving::Elsewhere
    } else {
        Serving::Only(describe_sites(able.iter().map(|site| site.site.as_str())))
    }
}
