//! Determines whether each site can store and read.
//!
//! Clients enter a site through its gateways or, if it has none, through its nodes. The site
//! can serve them if one of those processes can, unless all recent attempts have failed.

use std::collections::BTreeSet;

use pacsvault_model::{
    layout::{Node, NodeState, placement::Placer},
    wire::v1,
};

use super::{
    consensus::quorum_problem,
    data::describe_amount,
    gateways::{Gateway, known_gateways},
    requests::OUTAGE_FAILURES_MIN,
};
use crate::{ClusterEvidence, evidence::Process, findings::Findings};

/// The reason that a site or process is not known to be able to serve clients. The variants are
/// ordered from best to worst.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Obstacle {
    NoEvidence(String),
    Failure(String),
}

/// Describes how one capability of a site is evaluated.
struct Capability {
    verb: &'static str,
    is_gateway_ready: fn(&v1::GatewayHeartbeat) -> bool,
    operations: fn(&v1::ProcessEvidence) -> Option<&v1::OperationEvidence>,
    check_shards: fn(&ClusterEvidence, Process<'_>) -> Result<(), Obstacle>,
}

/// Returns an entry without results for each site that has a storage node or a gateway.
pub(crate) fn serving_sites(evidence: &ClusterEvidence) -> Vec<v1::SiteHealth> {
    let storage_nodes = evidence.members().filter(|node| node.roles.storage);
    let names: BTreeSet<&str> = storage_nodes
        .map(|node| node.site.as_str())
        .chain(
            known_gateways(evidence)
                .into_iter()
                .map(|gateway| gateway.site),
        )
        .filter(|name| !name.is_empty())
        .collect();
    let entry = |name: &str| v1::SiteHealth {
        site: name.to_owned(),
        can_store: None,
        can_read: None,
    };
    names.into_iter().map(entry).collect()
}

pub(crate) fn writes(
    evidence: &ClusterEvidence,
    findings: &mut Findings,
    sites: &mut [v1::SiteHealth],
) {
    let capability = Capability {
        verb: "store",
        is_gateway_ready: |heartbeat| heartbeat.can_store,
        operations: |process| process.stores.as_ref(),
        check_shards: check_placement,
    };
    for site in sites {
        site.can_store = capability.evaluate(evidence, &site.site, findings);
    }
}

pub(crate) fn reads(
    evidence: &ClusterEvidence,
    findings: &mut Findings,
    sites: &mut [v1::SiteHealth],
) {
    let capability = Capability {
        verb: "read",
        is_gateway_ready: |heartbeat| heartbeat.can_read,
        operations: |process| process.reads.as_ref(),
        check_shards: check_stored_data,
    };
    for site in sites {
        site.can_read = capability.evaluate(evidence, &site.site, findings);
    }
}

impl Capability {
    fn evaluate(
        &self,
        evidence: &ClusterEvidence,
        site: &str,
        findings: &mut Findings,
    ) -> Option<bool> {
        let verb = self.verb;
        let (result, status, text) = match self.check_site(evidence, site) {
            Ok(()) => return Some(true),
            Err(Obstacle::NoEvidence(reason)) => (
                None,
                v1::HealthStatus::Unknown,
                format!("it is unknown whether site {site} can {verb}: {reason}"),
            ),
            Err(Obstacle::Failure(reason)) => (
                Some(false),
                v1::HealthStatus::Critical,
                format!("site {site} cannot {verb}: {reason}"),
            ),
        };
        findings.add_unless_expected(self.is_closed_for_maintenance(evidence, site), status, text);
        result
    }

    /// Returns whether all hosts through which the clients of `site` enter are in maintenance. A
    /// site whose other hosts cannot serve because of maintenance elsewhere is not expected to fail.
    fn is_closed_for_maintenance(&self, evidence: &ClusterEvidence, site: &str) -> bool {
        let (local, remote): (Vec<_>, Vec<_>) = known_gateways(evidence)
            .into_iter()
            .partition(|gateway| gateway.site == site);
        let are_planned = |gateways: &[Gateway<'_>]| {
            gateways
                .iter()
                .all(|gateway| gateway.is_in_maintenance(evidence))
        };
        if !local.is_empty() {
            return are_planned(&local);
        }
        if self.are_all_gateways_unready(evidence) {
            return are_planned(&remote);
        }
        evidence.is_site_in_maintenance(site)
    }

    /// Returns the gateways of `site` that are ready, or its nodes if it has no gateway.
    fn entry_points<'a>(
        &self,
        evidence: &'a ClusterEvidence,
        site: &str,
    ) -> Result<Vec<Process<'a>>, Obstacle> {
        let mut ready = Vec::new();
        let mut problem = None;
        for gateway in known_gateways(evidence)
            .iter()
            .filter(|gateway| gateway.site == site)
        {
            match gateway.recent_heartbeat() {
                Some(heartbeat) if (self.is_gateway_ready)(heartbeat) => ready.push(gateway.name),
                Some(heartbeat) => {
                    problem = Some(format!(
                        "gateway {} reports \"{}\"",
                        gateway.name, heartbeat.problem
                    ))
                }
                None => problem = Some(format!("gateway {} sends no heartbeats", gateway.name)),
            }
        }
        if problem.is_none() && self.are_all_gateways_unready(evidence) {
            problem = Some("no gateway of the cluster is ready".to_owned());
        }
        let local = evidence
            .processes()
            .filter(|process| process.evidence.site == site);
        if ready.is_empty() {
            return problem.map_or_else(
                || Ok(local.collect()),
                |problem| Err(Obstacle::Failure(problem)),
            );
        }
        Ok(local
            .filter(|process| process.is_gateway && ready.contains(&process.evidence.name.as_str()))
            .collect())
    }

    /// Returns whether the cluster has gateways, but none that a site without its own could use.
    fn are_all_gateways_unready(&self, evidence: &ClusterEvidence) -> bool {
        let gateways = known_gateways(evidence);
        let mut heartbeats = gateways
            .iter()
            .filter_map(|gateway| gateway.recent_heartbeat());
        !gateways.is_empty() && !heartbeats.any(self.is_gateway_ready)
    }

    fn check_site(&self, evidence: &ClusterEvidence, site: &str) -> Result<(), Obstacle> {
        let processes = self.entry_points(evidence, site)?;
        let mut results = processes.iter().map(|process| {
            check_catalog(evidence, *process)?;
            (self.check_shards)(evidence, *process)
        });
        let first_result = results
            .next()
            .ok_or_else(|| unresponsive_site(evidence, site))?;
        let best_result = match first_result {
            Ok(()) => Ok(()),
            Err(obstacle) => results.fold(Err(obstacle), Ord::min),
        };
        let operations = || {
            processes
                .iter()
                .filter_map(|process| (self.operations)(process.evidence))
        };
        if !matches!(best_result, Err(Obstacle::Failure(_)))
            && operations().all(|counts| counts.succeeded == 0)
            && let Some(counts) = operations().find(|counts| counts.failed >= OUTAGE_FAILURES_MIN)
        {
            let reason = format!("all recent attempts failed [{}]", counts.last_error_code);
            return Err(Obstacle::Failure(reason));
        }
        best_result
    }
}

/// Describes a site without evidence. The evaluating node may itself be the one that is cut off, so
/// the site has failed only if a leader has also taken its nodes out of service.
fn unresponsive_site(evidence: &ClusterEvidence, site: &str) -> Obstacle {
    let reason = "none of its nodes or gateways responds".to_owned();
    if evidence
        .silent_nodes()
        .any(|node| node.site.as_str() == site)
    {
        Obstacle::NoEvidence(reason)
    } else {
        Obstacle::Failure(reason)
    }
}

/// Checks that `process` can use the catalog. Reads also need a leader, which commits their audit
/// records.
fn check_catalog(evidence: &ClusterEvidence, process: Process<'_>) -> Result<(), Obstacle> {
    if let Some(problem) = quorum_problem(evidence) {
        return Err(Obstacle::Failure(problem));
    }
    if evidence
        .data()
        .is_some_and(|data| data.recovery_in_progress)
    {
        let reason = "clients are denied access until the disaster recovery has finished";
        return Err(Obstacle::Failure(reason.to_owned()));
    }
    match &process.evidence.catalog {
        None => Err(Obstacle::NoEvidence(format!(
            "{process} has not read the catalog recently"
        ))),
        Some(probe) if probe.error_code.is_empty() => Ok(()),
        Some(probe) => Err(Obstacle::Failure(format!(
            "{process} cannot read the catalog [{}]",
            probe.error_code
        ))),
    }
}

/// Returns the storage nodes that the layout considers available, but with which `process` cannot
/// exchange shards in the given direction. A large probe represents the whole site of its target.
fn unreachable_nodes<'a>(
    evidence: &'a ClusterEvidence,
    process: Process<'_>,
    direction: fn(&v1::TransferEvidence) -> Option<v1::TransferResult>,
) -> Vec<&'a Node> {
    let is_lost =
        |result: v1::TransferResult| result.impaired && result.throughput_bytes_per_s.is_none();
    let transfers = process.evidence.transfers.iter();
    let lossy_sites: Vec<&str> = transfers
        .filter(|transfer| direction(transfer).is_some_and(is_lost))
        .filter_map(|transfer| evidence.member_named(&transfer.node))
        .map(|node| node.site.as_str())
        .collect();
    let fails_pings = |node: &Node| {
        let mut pings = process.evidence.pings.iter();
        pings.any(|ping| ping.node == node.name.as_str() && !ping.error_code.is_empty())
    };
    evidence
        .members()
        .filter(|node| {
            node.roles.stores_shards() && matches!(node.state, NodeState::Up | NodeState::Suspect)
        })
        .filter(|node| fails_pings(node) || lossy_sites.contains(&node.site.as_str()))
        .collect()
}

fn describe_unreachable(process: Process<'_>, nodes: &[&Node]) -> String {
    let names: Vec<&str> = nodes.iter().map(|node| node.name.as_str()).collect();
    format!("the probes from {process} to {} fail", names.join(", "))
}

fn check_placement(evidence: &ClusterEvidence, process: Process<'_>) -> Result<(), Obstacle> {
    let layout = &evidence.layout;
    let Some(profile) = layout.profiles.get(&layout.default_profile) else {
        return Err(Obstacle::NoEvidence(
            "the layout has no default profile".to_owned(),
        ));
    };
    let unreachable = unreachable_nodes(evidence, process, |transfer| transfer.sent);
    let avoided = layout
        .volumes
        .values()
        .filter(|volume| unreachable.iter().any(|node| node.id == volume.node))
        .map(|volume| volume.id)
        .collect();
    match Placer::new(layout, profile, &avoided) {
        Ok(_) => Ok(()),
        Err(error) if unreachable.is_empty() => Err(Obstacle::Failure(error.to_string())),
        // A large probe also times out on a saturated link, over which writes still make progress.
        Err(_) if unreachable_nodes(evidence, process, |_| None).len() < unreachable.len() => Err(
            Obstacle::NoEvidence(describe_unreachable(process, &unreachable)),
        ),
        Err(_) => Err(Obstacle::Failure(describe_unreachable(
            process,
            &unreachable,
        ))),
    }
}

fn check_stored_data(evidence: &ClusterEvidence, process: Process<'_>) -> Result<(), Obstacle> {
    let Some(data) = evidence.data() else {
        return Err(Obstacle::NoEvidence(
            "there is no recent report from a leader".to_owned(),
        ));
    };
    if let Some(amount) = describe_amount(data.unreadable) {
        return Err(Obstacle::Failure(format!("{amount} is unreadable")));
    }
    let unreachable = unreachable_nodes(evidence, process, |transfer| transfer.received);
    let tolerates_nodes = data
        .node_failures_tolerated
        .is_none_or(|tolerated| unreachable.len() as u64 <= u64::from(tolerated));
    let tolerates_site = unreachable
        .windows(2)
        .all(|pair| pair[0].site == pair[1].site)
        && describe_amount(data.exposed_to_site_loss).is_none()
        && describe_amount(data.without_site_target).is_none();
    if tolerates_nodes || tolerates_site {
        Ok(())
    } else {
        // The margins describe the worst case, so the data may still be readable.
        Err(Obstacle::NoEvidence(describe_unreachable(
            process,
            &unreachable,
        )))
    }
}
