//! Collects the weak security settings of the access policy, the nodes and the running gateways.
//!
//! # Invariants
//!
//! A component is reported as examined only if its settings were received. Every member of the
//! cluster, and every gateway certificate that has a grant, appears in the result.

mod policy;

use std::{collections::BTreeMap, fs, path::Path, time::Duration};

use futures::future::join_all;
use pacsvault_client::{Client, target_of};
use pacsvault_keys::{SignedTrust, file::ROOT_KEY_FILE};
use pacsvault_model::{
    catalog::reports::JobState,
    ids::WallMillis,
    layout::NodeState,
    policy::{matches_subject, subject_kind},
    wire::v1,
};
use pacsvault_ports::peer::{PeerExt, RequestError};
use pacsvault_security::{pki::HOST_CA_FILE, weak_settings::WeakSettings};
use pacsvault_view::text::path_text;

use crate::key_bundle::CA_KEY_FILE;

const NODE_TIMEOUT: Duration = Duration::from_secs(10);

/// A part of the deployment that has its own settings.
#[derive(Debug, Clone, PartialEq)]
pub struct Component {
    /// `policy`, `backups`, `this-machine`, or the subject of a node or gateway, such as `node/a1`.
    pub name: String,
    /// Distinguishes the gateways that share a certificate.
    pub instance: Option<String>,
    pub examination: Examination,
}

/// The result for one component.
#[derive(Debug, Clone, PartialEq)]
pub enum Examination {
    /// The component was examined, and has these weak settings.
    Complete(Vec<v1::WeakSetting>),
    /// The settings of the component are unknown.
    Missing { reason: String, remedy: String },
}

impl Component {
    fn examined(name: &str, settings: Vec<v1::WeakSetting>) -> Self {
        Self {
            name: name.to_owned(),
            instance: None,
            examination: Examination::Complete(settings),
        }
    }

    fn missing(name: &str, reason: &str, remedy: &str) -> Self {
        Self {
            name: name.to_owned(),
            instance: None,
            examination: Examination::Missing {
                reason: reason.to_owned(),
                remedy: remedy.to_owned(),
            },
        }
    }
}

/// Examines the deployment. The policy is the first component, followed by the backups, the nodes
/// and the gateways.
///
/// # Errors
///
/// Fails if the policy or the layout cannot be read. A node that fails is part of the result.
pub async fn examine(client: &Client) -> Result<Vec<Component>, RequestError> {
    let request = v1::GetOverviewRequest {
        tenant: client.config().tenant.to_string(),
        full_policy: true,
    };
    let overview: v1::GetOverviewResponse = client.call(request).await?;
    let policy = overview.policy.unwrap_or_default();
    let layout = client.coordinator().linearizable_layout().await?;
    let nodes = layout.nodes.values();
    let requests = nodes
        .filter(|node| node.state != NodeState::Removed)
        .map(|node| async move {
            let target = target_of(node);
            let request = Box::new(v1::GetWeakSettingsRequest {});
            let response = client.peer().invoke(&target, request, NODE_TIMEOUT).await;
            (format!("node/{}", node.name), response)
        });
    let policy_settings = policy::find(&policy, &overview.tenants);
    let protection = client.call(v1::GetProtectionStatusRequest {}).await?;
    let mut components = vec![
        Component::examined("policy", policy_settings),
        backups(&protection),
    ];
    // Only a cluster from `cluster create` has an administration directory.
    if SignedTrust::parse(client.credentials().ca_pem()).is_some() {
        components.push(administration_directory(&client.config().ca));
    }
    let mut responses = Vec::new();
    for (name, result) in join_all(requests).await {
        match result {
            Ok(mut response) => {
                let settings = std::mem::take(&mut response.node_settings);
                components.push(Component::examined(&name, settings));
                responses.push(*response);
            }
            Err(error) => components.push(Component::missing(
                &name,
                &error.to_string(),
                "start the node, or run the check from a host that can connect to it",
            )),
        }
    }
    components.extend(gateways(&policy, responses));
    Ok(components)
}

/// Looks for the secrets that belong offline, in the directories next to the CA certificate `ca`.
fn administration_directory(ca: &Path) -> Component {
    let dir = ca.parent().unwrap_or(ca);
    let shares = fs::read_dir(dir.with_file_name("shares"))
        .into_iter()
        .flatten();
    let secrets = [ROOT_KEY_FILE, CA_KEY_FILE, HOST_CA_FILE].map(|name| dir.join(name));
    let paths = shares.flatten().map(|entry| entry.path()).chain(secrets);
    let left = Vec::from_iter(
        paths
            .filter(|path| path.exists())
            .map(|path| path_text(&path)),
    );
    let mut found = WeakSettings::default();
    if !left.is_empty() {
        found.add(
            v1::Severity::High,
            "recovery-secrets-on-machine",
            "recovery shares or CA keys are on this machine, so an intruder can take over the cluster",
            &format!("give the shares to their holders, and then delete {}", left.join(", ")),
        );
    }
    Component::examined("this-machine", found.into_vec())
}

fn backups(protection: &v1::GetProtectionStatusResponse) -> Component {
    let is_immutable = |record: &v1::JobReportRecord| {
        JobState::from_record(record, WallMillis(protection.now_millis)) == JobState::Good
            && record.last.as_ref().is_some_and(|last| last.append_only)
    };
    let mut found = WeakSettings::default();
    if !protection.reports.iter().any(is_immutable) {
        found.add(
            v1::Severity::Medium,
            "backup-not-immutable",
            "there is no current backup in a repository that denies deletion",
            "see docs/operations/backup.md#protect-backups-from-ransomware",
        );
    }
    Component::examined("backups", found.into_vec())
}

/// Returns the newest report of each gateway, followed by the gateways that have no report.
fn gateways(policy: &v1::Policy, responses: Vec<v1::GetWeakSettingsResponse>) -> Vec<Component> {
    let is_incomplete = responses.iter().any(|response| response.incomplete);
    let mut reports: Vec<v1::GatewaySettings> = responses
        .into_iter()
        .flat_map(|response| response.gateways)
        .collect();
    reports.sort_by_key(|report| report.age_ms);
    let mut newest = BTreeMap::new();
    for report in reports {
        newest
            .entry((report.subject, report.instance))
            .or_insert(report.settings);
    }
    let mut unreported: Vec<&str> = policy
        .grants
        .iter()
        .map(|grant| grant.subject.as_str())
        .filter(|pattern| subject_kind(pattern) == "gateway")
        .filter(|pattern| {
            !policy
                .blocked
                .iter()
                .any(|blocked| matches_subject(blocked, pattern))
        })
        .filter(|pattern| {
            !newest
                .keys()
                .any(|(subject, _)| matches_subject(pattern, subject))
        })
        .collect();
    unreported.sort_unstable();
    unreported.dedup();
    let mut components: Vec<Component> = newest
        .into_iter()
        .map(|((subject, instance), settings)| Component {
            instance: Some(instance),
            ..Component::examined(&subject, settings)
        })
        .collect();
    components.extend(unreported.into_iter().map(|subject| {
        Component::missing(
            subject,
            "the subject has a grant, but no such gateway has reported in the last three minutes",
            "start the gateway, or revoke the grant if the certificate is no longer used",
        )
    }));
    if is_incomplete {
        components.push(Component::missing(
            "gateways",
            "a node has discarded reports of gateways because they exceeded its limits",
            "block any gateway certificate that has unexpected instances, and run the check \
             again after three minutes",
        ));
    }
    components
}

#[cfg(test)]
mod tests {
    use super::*;

    fn response(subject: &str, age_ms: u64, setting_count: usize) -> v1::GetWeakSettingsResponse {
        v1::GetWeakSettingsResponse {
            gateways: vec![v1::GatewaySettings {
                subject: subject.to_owned(),
                instance: "host".to_owned(),
                age_ms,
                settings: vec![v1::WeakSetting::default(); setting_count],
            }],
            ..v1::GetWeakSettingsResponse::default()
        }
    }

    /// Returns the name of each component, and its number of settings if it was examined.
    fn summary(components: &[Component]) -> Vec<(&str, Option<usize>)> {
        let counts = components
            .iter()
            .map(|component| match &component.examination {
                Examination::Complete(settings) => (component.name.as_str(), Some(settings.len())),
                Examination::Missing { .. } => (component.name.as_str(), None),
            });
        counts.collect()
    }

    #[test]
    fn newest_report_of_a_gateway_is_used() {
        let responses = vec![
            response("gateway/east", 90_000, 2),
            response("gateway/east", 1_000, 1),
        ];
        let components = gateways(&v1::Policy::default(), responses);
        assert_eq!(summary(&components), [("gateway/east", Some(1))]);
    }

    #[test]
    fn granted_gateway_without_a_report_is_not_examined() {
        let grant = |subject: &str| v1::Grant {
            subject: subject.to_owned(),
            ..v1::Grant::default()
        };
        let subjects = ["gateway/east", "gateway/west", "gateway/stolen", "ae/CT1"];
        let policy = v1::Policy {
            grants: subjects.map(grant).to_vec(),
            blocked: vec!["gateway/stolen".to_owned()],
            ..v1::Policy::default()
        };
        let components = gateways(&policy, vec![response("gateway/east", 0, 0)]);
        assert_eq!(
            summary(&components),
            [("gateway/east", Some(0)), ("gateway/west", None)]
        );
    }
}
