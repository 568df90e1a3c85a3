//! Checks that every registered gateway sends heartbeats, and can store and read.

use std::collections::BTreeMap;

use pacsvault_model::{
    ids::DisplayDuration,
    wire::v1::{self, HealthStatus},
};

use super::warnings::is_work_item;
use crate::{
    ClusterEvidence,
    findings::{Findings, bounded},
};

/// The age after which a heartbeat is no longer evidence. It allows for a restart.
const HEARTBEAT_AGE_MAX_MILLIS: u64 = 20_000;

/// The combined knowledge of all nodes about one gateway.
pub(crate) struct Gateway<'a> {
    pub name: &'a str,
    pub site: &'a str,
    /// The latest heartbeat that any node has received, and its age in milliseconds.
    latest: Option<(&'a v1::GatewayHeartbeat, u64)>,
}

impl<'a> Gateway<'a> {
    pub fn recent_heartbeat(&self) -> Option<&'a v1::GatewayHeartbeat> {
        let (heartbeat, age_millis) = self.latest?;
        (age_millis <= HEARTBEAT_AGE_MAX_MILLIS).then_some(heartbeat)
    }

    pub fn is_in_maintenance(&self, evidence: &ClusterEvidence) -> bool {
        let mut windows = evidence.maintenance.iter();
        windows.any(|window| window.target.covers_gateway(self.name, self.site))
    }

    fn is_fully_working(&self) -> bool {
        self.recent_heartbeat()
            .is_some_and(|heartbeat| heartbeat.can_store && heartbeat.can_read)
    }

    fn problem(&self) -> Option<String> {
        let Some((heartbeat, age_millis)) = self.latest else {
            return Some(
                "is registered, but no responding node has a heartbeat from it".to_owned(),
            );
        };
        if self.recent_heartbeat().is_some() {
            let has_problem = !self.is_fully_working() || !heartbeat.problem.is_empty();
            return has_problem.then(|| bounded(&heartbeat.problem));
        }
        // Nodes reject the heartbeats of a gateway whose certificate has expired, so only its last
        // warning can indicate that cause.
        let last_warning = first_warning(heartbeat)
            .map(|warning| format!("; its last warning was: {}", bounded(&warning.message)))
            .unwrap_or_default();
        Some(format!(
            "has sent no heartbeat for {}{last_warning}",
            DisplayDuration(age_millis)
        ))
    }
}

/// Returns the observations of the gateways that have sent a recent heartbeat to any node.
pub fn recent_gateway_evidence(evidence: &ClusterEvidence) -> Vec<v1::ProcessEvidence> {
    known_gateways(evidence)
        .iter()
        .filter_map(|gateway| gateway.recent_heartbeat()?.evidence.clone())
        .collect()
}

/// Returns the evidence of the node with the most up-to-date catalog.
pub(crate) fn newest_catalog(evidence: &ClusterEvidence) -> Option<&v1::GatewayEvidence> {
    evidence
        .responders()
        .filter_map(|node| node.gateways.as_ref())
        .max_by_key(|node| node.applied_index)
}

/// Returns the gateways that are registered or have sent a recent heartbeat, ordered by name.
pub(crate) fn known_gateways(evidence: &ClusterEvidence) -> Vec<Gateway<'_>> {
    let mut known = BTreeMap::new();
    for registration in newest_catalog(evidence)
        .into_iter()
        .flat_map(|node| &node.registrations)
    {
        let name = registration.name.as_str();
        known.insert(
            name,
            Gateway {
                name,
                site: &registration.site,
                latest: None,
            },
        );
    }
    let nodes = evidence
        .responders()
        .filter_map(|node| node.gateways.as_ref());
    for received in nodes.flat_map(|node| &node.heartbeats) {
        let Some(
            heartbeat @ v1::GatewayHeartbeat {
                evidence: Some(process),
                ..
            },
        ) = &received.heartbeat
        else {
            continue;
        };
        let name = process.name.as_str();
        let is_newest = match known.get(name) {
            Some(gateway) => gateway
                .latest
                .is_none_or(|(_, age_millis)| received.age_millis < age_millis),
            None => received.age_millis <= HEARTBEAT_AGE_MAX_MILLIS,
        };
        if is_newest {
            let latest = Some((heartbeat, received.age_millis));
            known.insert(
                name,
                Gateway {
                    name,
                    site: &process.site,
                    latest,
                },
            );
        }
    }
    known.into_values().collect()
}

/// A failed gateway is critical unless another gateway in its site can take over.
pub(crate) fn gateways(
    evidence: &ClusterEvidence,
    findings: &mut Findings,
) -> Vec<v1::GatewayHealth> {
    let known = known_gateways(evidence);
    if newest_catalog(evidence).is_none() {
        findings.unknown("no node can read the gateway registry");
    } else if known.is_empty() {
        findings.add(HealthStatus::Ok, "no gateway is registered");
    }
    let mut results = Vec::new();
    for gateway in &known {
        let mut result = describe(gateway);
        if let Some(problem) = gateway.problem() {
            let is_site_served = known
                .iter()
                .any(|other| other.site == gateway.site && other.is_fully_working());
            let status = if is_site_served {
                HealthStatus::Warning
            } else {
                HealthStatus::Critical
            };
            let text = format!("gateway {} {problem}", gateway.name);
            let finding =
                findings.add_unless_expected(gateway.is_in_maintenance(evidence), status, text);
            if gateway.recent_heartbeat().is_none() {
                finding.advise("start the gateway, or check its network. If it no longer exists, run `pacsvault gateway forget`");
            }
            result.set_status(status);
            result.problem = problem;
        } else if let Some(warning) = gateway.recent_heartbeat().and_then(first_warning) {
            // The finding for a warning belongs to the check to which its code is assigned.
            result.set_status(HealthStatus::Warning);
            result.problem = bounded(&warning.message);
        }
        results.push(result);
    }
    results
}

fn describe(gateway: &Gateway<'_>) -> v1::GatewayHealth {
    let latest = gateway.latest.map(|(heartbeat, _)| heartbeat);
    v1::GatewayHealth {
        name: gateway.name.to_owned(),
        site: gateway.site.to_owned(),
        status: HealthStatus::Ok.into(),
        ready: gateway
            .recent_heartbeat()
            .is_some_and(|heartbeat| heartbeat.can_store || heartbeat.can_read),
        binary_version: latest
            .map(|heartbeat| bounded(&heartbeat.binary_version))
            .unwrap_or_default(),
        keyring_generation: latest.and_then(|heartbeat| Some(heartbeat.keyring?.active_generation)),
        certificate_expiry_millis: latest.and_then(|heartbeat| heartbeat.certificate_expiry_millis),
        heartbeat_age_millis: gateway.latest.map(|(_, age_millis)| age_millis),
        problem: String::new(),
    }
}

fn first_warning(heartbeat: &v1::GatewayHeartbeat) -> Option<&v1::Warning> {
    let mut warnings = heartbeat.evidence.as_ref()?.warnings.iter();
    warnings.find(|warning| !is_work_item(warning))
}
