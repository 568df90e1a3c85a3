//! Compares the keyrings of all nodes and gateways with each other and with the catalog.
//!
//! The comparison also decides when a new key generation is activated: when no host is awaited.

use pacsvault_model::wire::v1::{self, HealthStatus};

use super::gateways::{known_gateways, newest_catalog};
use crate::{ClusterEvidence, findings::Findings};

/// A process and its keyring.
type Holder<'a> = (&'a str, v1::KeyringState);

pub(crate) fn keyrings(
    evidence: &ClusterEvidence,
    findings: &mut Findings,
    report: &mut v1::HealthReport,
) {
    findings.require_nodes(evidence);
    report.keyrings = process_keyrings(evidence);
    let Some(catalog) = newest_catalog(evidence) else {
        findings.unknown("no node can read the key generations from its catalog");
        return;
    };
    report.oldest_key_generation = Some(catalog.oldest_key_generation);
    let holders: Vec<Holder<'_>> = report
        .keyrings
        .iter()
        .filter_map(|entry| Some((entry.process.as_str(), entry.keyring?)))
        .collect();
    for (process, keyring) in &holders {
        if let Some((status, problem)) = find_problem(keyring, &holders, catalog) {
            findings.add(status, format!("the keyring of {process} {problem}"));
        }
    }
    let responses = evidence.responders().filter_map(|node| node.keyring);
    let newest = responses.map(|keyring| keyring.newest_generation).max();
    let newest = newest.unwrap_or(0);
    let processes = report.keyrings.iter();
    let processes = processes.filter(|entry| !is_current(entry, newest));
    report.awaited_keyrings = processes.map(|entry| entry.process.clone()).collect();
    for (subject, generation) in &catalog.client_key_generations {
        if *generation < newest {
            let text = format!("{subject} receives key generation {newest} when it next runs");
            findings
                .warning(text)
                .advise("run that job or application, or block it if it is no longer used");
            report.awaited_keyrings.push(subject.clone());
        }
    }
}

/// Returns whether a process has the generation `newest`, or is a node that needs no keyring.
fn is_current(entry: &v1::ProcessKeyring, newest: u32) -> bool {
    match entry.keyring {
        Some(keyring) => keyring.newest_generation >= newest,
        None => entry.responding && entry.process.starts_with("node "),
    }
}

fn process_keyrings(evidence: &ClusterEvidence) -> Vec<v1::ProcessKeyring> {
    let storage_nodes = evidence.members().filter(|node| node.roles.stores_shards());
    let nodes = storage_nodes.map(|node| {
        let response = evidence.response_of(node.id);
        v1::ProcessKeyring {
            process: format!("node {}", node.name),
            responding: response.is_some(),
            keyring: response.and_then(|response| response.keyring),
        }
    });
    let gateways = known_gateways(evidence).into_iter().map(|gateway| {
        let heartbeat = gateway.recent_heartbeat();
        v1::ProcessKeyring {
            process: format!("gateway {}", gateway.name),
            responding: heartbeat.is_some(),
            keyring: heartbeat.and_then(|heartbeat| heartbeat.keyring),
        }
    });
    nodes.chain(gateways).collect()
}

/// Returns the most severe problem of `keyring`. A finding that rests on the report of another
/// process names that process, because its report may be the wrong one.
fn find_problem(
    keyring: &v1::KeyringState,
    holders: &[Holder<'_>],
    catalog: &v1::GatewayEvidence,
) -> Option<(HealthStatus, String)> {
    let holder_count = |fingerprint| {
        holders
            .iter()
            .filter(|(_, other)| other.fingerprint == fingerprint)
            .count()
    };
    let divergent = holders.iter().find(|(_, other)| {
        other
            .fingerprint
            .zip(keyring.fingerprint)
            .is_some_and(|(theirs, ours)| theirs != ours)
            && holder_count(other.fingerprint) >= holder_count(keyring.fingerprint)
    });
    if let Some((other, _)) = divergent {
        return Some((
            HealthStatus::Critical,
            format!("and that of {other} come from different root keys"),
        ));
    }
    let active = keyring.active_generation;
    if active < catalog.oldest_key_generation {
        return Some((
            HealthStatus::Critical,
            format!("uses key generation {active}, which has been retired"),
        ));
    }
    let generations = keyring.oldest_generation..=keyring.newest_generation;
    if let Some(number) = catalog
        .key_generations_in_use
        .iter()
        .find(|number| !generations.contains(*number))
    {
        return Some((
            HealthStatus::Critical,
            format!("lacks key generation {number}, which stored data uses"),
        ));
    }
    if let Some((other, newer)) = holders
        .iter()
        .find(|(_, other)| other.newest_generation > keyring.newest_generation)
    {
        let is_active = newer.active_generation > keyring.newest_generation;
        let status = if is_active {
            HealthStatus::Critical
        } else {
            HealthStatus::Warning
        };
        return Some((
            status,
            format!(
                "lacks key generation {}, which {other} has",
                newer.newest_generation
            ),
        ));
    }
    let oldest = keyring.oldest_generation;
    (oldest < catalog.oldest_key_generation).then(|| {
        (
            HealthStatus::Warning,
            format!("still has the retired key generation {oldest}"),
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keyring(oldest: u32, active: u32, newest: u32) -> v1::KeyringState {
        v1::KeyringState {
            oldest_generation: oldest,
            active_generation: active,
            newest_generation: newest,
            fingerprint: Some(1),
        }
    }

    #[test]
    fn every_kind_of_outdated_keyring_is_reported() {
        let catalog = v1::GatewayEvidence {
            oldest_key_generation: 2,
            key_generations_in_use: vec![2, 3],
            ..Default::default()
        };
        let current = keyring(2, 3, 4);
        let foreign = v1::KeyringState {
            fingerprint: Some(2),
            ..current
        };
        for (outdated, expected_status, expected_text) in [
            (foreign, HealthStatus::Critical, "different root keys"),
            (
                keyring(1, 1, 1),
                HealthStatus::Critical,
                "1, which has been retired",
            ),
            (
                keyring(2, 2, 2),
                HealthStatus::Critical,
                "3, which stored data uses",
            ),
            (
                keyring(3, 3, 4),
                HealthStatus::Critical,
                "2, which stored data uses",
            ),
            (
                keyring(2, 3, 3),
                HealthStatus::Warning,
                "4, which node a1 has",
            ),
            (keyring(1, 3, 4), HealthStatus::Warning, "still has"),
        ] {
            let holders = [
                ("node a1", current),
                ("node b1", current),
                ("node c1", outdated),
            ];
            assert_eq!(find_problem(&current, &holders, &catalog), None);
            let (status, text) = find_problem(&outdated, &holders, &catalog).expect("a problem");
            assert_eq!(status, expected_status, "{text}");
            assert!(text.contains(expected_text), "{text}");
        }
    }
}
