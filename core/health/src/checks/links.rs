//! Combines the probes of all processes into the state of each link between two sites.
//!
//! A finding names both hosts, so that a fault of one host can be distinguished from a fault of the
//! whole link.

use std::collections::{BTreeMap, BTreeSet};

use pacsvault_model::wire::v1::{self, HealthStatus};

use crate::{
    ClusterEvidence,
    evidence::Process,
    findings::{Findings, bounded},
};

/// The observations of the path from one site to another, or within one site.
#[derive(Default)]
struct Link {
    round_trips_micros: Vec<u64>,
    throughputs_bytes_per_s: Vec<u64>,
    /// The throughput of each impaired transfer, or `None` if it did not complete.
    impaired_throughputs: Vec<Option<u64>>,
    problems: Vec<String>,
}

/// The links by their source and destination sites. The site of a gateway can be empty.
type Links<'a> = BTreeMap<(&'a str, &'a str), Link>;

pub(crate) fn links(evidence: &ClusterEvidence, findings: &mut Findings) -> Vec<v1::LinkHealth> {
    findings.require_nodes(evidence);
    let sites: BTreeSet<&str> = evidence.members().map(|node| node.site.as_str()).collect();
    let mut links = Links::new();
    for &from in &sites {
        for &to in &sites {
            links.insert((from, to), Link::default());
        }
    }
    for process in evidence.processes() {
        add_pings(evidence, process, &mut links);
        add_transfers(evidence, process, &mut links);
    }
    let mut results = Vec::new();
    for ((from, to), link) in links {
        let is_between_sites = from != to && !from.is_empty() && !to.is_empty();
        if is_between_sites {
            let result = summarize(from, to, &link);
            if result.status() != HealthStatus::Ok {
                findings.add_unless_expected(
                    [from, to]
                        .iter()
                        .any(|site| evidence.is_site_in_maintenance(site)),
                    result.status(),
                    format!("link from site {from} to site {to}: {}", result.problem),
                );
            }
            results.push(result);
        } else {
            for problem in &link.problems {
                findings.warning(problem);
            }
        }
    }
    results
}

fn summarize(from: &str, to: &str, link: &Link) -> v1::LinkHealth {
    let best = link.throughputs_bytes_per_s.iter().copied().max();
    let worst_impaired = link.impaired_throughputs.iter().copied().min();
    let throughput_bytes_per_s = worst_impaired.unwrap_or(best);
    let (status, problem) = if !link.problems.is_empty() {
        (HealthStatus::Warning, bounded(&link.problems.join("; ")))
    } else if throughput_bytes_per_s.is_none() {
        (
            HealthStatus::Unknown,
            "no probe has completed recently".to_owned(),
        )
    } else {
        (HealthStatus::Ok, String::new())
    };
    v1::LinkHealth {
        from_site: from.to_owned(),
        to_site: to.to_owned(),
        status: status.into(),
        round_trip_micros: link.round_trips_micros.iter().copied().min(),
        throughput_bytes_per_s,
        problem,
    }
}

fn add_pings<'a>(evidence: &'a ClusterEvidence, process: Process<'a>, links: &mut Links<'a>) {
    for ping in &process.evidence.pings {
        let Some(node) = evidence.member_named(&ping.node) else {
            continue;
        };
        let link = links
            .entry((process.evidence.site.as_str(), node.site.as_str()))
            .or_default();
        link.round_trips_micros.extend(ping.round_trip_micros);
        // A node that no process can reach is reported by the `nodes` check.
        if !ping.error_code.is_empty()
            && !evidence.is_in_maintenance(node)
            && (evidence.response_of(node.id).is_some() || responds_to_pings(evidence, &ping.node))
        {
            link.problems.push(format!(
                "{process} cannot reach node {} [{}]",
                node.name, ping.error_code
            ));
        }
    }
}

fn responds_to_pings(evidence: &ClusterEvidence, node: &str) -> bool {
    evidence
        .processes()
        .flat_map(|process| &process.evidence.pings)
        .any(|ping| ping.node == node && ping.round_trip_micros.is_some())
}

fn add_transfers<'a>(evidence: &'a ClusterEvidence, process: Process<'a>, links: &mut Links<'a>) {
    let local_site = process.evidence.site.as_str();
    for transfer in &process.evidence.transfers {
        let Some(node) = evidence.member_named(&transfer.node) else {
            continue;
        };
        let outbound = format!("from {process} to node {}", node.name);
        let inbound = format!("from node {} to {process}", node.name);
        if transfer.loses_packets {
            let link = links.entry((local_site, node.site.as_str())).or_default();
            link.problems.push(format!(
                "many packets are lost on the round trip {outbound}"
            ));
        }
        let directions = [
            ((local_site, node.site.as_str()), outbound, transfer.sent),
            ((node.site.as_str(), local_site), inbound, transfer.received),
        ];
        for (sites, path, result) in directions {
            let Some(result) = result else { continue };
            let link = links.entry(sites).or_default();
            link.throughputs_bytes_per_s
                .extend(result.throughput_bytes_per_s);
            if !result.impaired || evidence.is_in_maintenance(node) {
                continue;
            }
            link.impaired_throughputs
                .push(result.throughput_bytes_per_s);
            link.problems.push(match result.throughput_bytes_per_s {
                Some(throughput) => format!(
                    "the throughput {path} is {} (required: {})",
                    rate_text(throughput),
                    rate_text(transfer.min_throughput_bytes_per_s)
                ),
                None => format!(
                    "large messages {path} fail or time out, although small messages arrive"
                ),
            });
        }
    }
}

fn rate_text(bytes_per_s: u64) -> String {
    let tenths = bytes_per_s / 12_500;
    format!("{}.{} Mbit/s", tenths / 10, tenths % 10)
}
