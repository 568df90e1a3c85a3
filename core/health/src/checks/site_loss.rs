//! Determines whether the cluster survives the loss of any one site.
//!
//! The result is always reported. It fails the check only if a profile requires that guarantee,
//! because a permanent warning about a deliberate choice would hide real problems.

use std::collections::{BTreeMap, BTreeSet};

use pacsvault_model::{
    ids::SiteName,
    layout::{
        Failures, Layout, NodeState, Profile, VolumeState, availability::Conditions,
        placement::Placer, quorum, removal::VOTER_SITES_MIN,
    },
    wire::v1::HealthStatus,
};

use super::{data::describe_amount, nodes::volume_problem};
use crate::{ClusterEvidence, NodeEvidence, findings::Findings};

/// Returns whether all data survives the loss of a site, or `None` if this is unknown.
pub(crate) fn site_redundancy(evidence: &ClusterEvidence, findings: &mut Findings) -> Option<bool> {
    let layout = &evidence.layout;
    let Some(profile) = layout.profiles.get(&layout.default_profile) else {
        findings.unknown("the layout has no default profile");
        return None;
    };
    let is_required = includes_site(profile.durability_target.failures());
    let mut survives = new_writes_survive(layout, profile);
    if !survives {
        report_new_writes(layout, profile, is_required, findings);
    }
    let Some(data) = findings.require_data(evidence) else {
        return (!survives).then_some(false);
    };
    if let Some(amount) = describe_amount(data.exposed_to_site_loss) {
        survives = false;
        findings.warning(format!("{amount} would not survive the loss of one site"));
    }
    if let Some(amount) = describe_amount(data.without_site_target) {
        survives = false;
        let text = format!(
            "{amount} would not survive the loss of one site, which its profile does not require"
        );
        findings.add(HealthStatus::Ok, text);
    }
    survives &= check_writes(evidence, profile, is_required, findings);
    // The survey still counts the shards of a node that has only just failed.
    let has_unresponsive_node = evidence.members().any(|node| {
        matches!(node.state, NodeState::Up | NodeState::Suspect)
            && node.roles.stores_shards()
            && evidence.response_of(node.id).is_none()
    });
    if survives && has_unresponsive_node {
        findings.unknown("the result depends on a node that does not respond");
        return None;
    }
    // It also counts those of a volume that has only just failed.
    let mut available = layout
        .volumes
        .values()
        .filter(|volume| layout.is_available(volume.id));
    if survives && available.any(|volume| volume_problem(evidence, volume).is_some()) {
        findings.unknown("the result depends on a volume that is out of service");
        return None;
    }
    Some(survives)
}

fn includes_site(failures: &[Failures]) -> bool {
    failures.iter().any(|scenario| scenario.sites > 0)
}

fn new_writes_survive(layout: &Layout, profile: &Profile) -> bool {
    Placer::new(layout, profile, &BTreeSet::new())
        .is_ok_and(|placer| includes_site(placer.durability()))
}

/// Reports that new writes would not survive the loss of a site. This is critical if an entire site
/// is down, or if the return of all unavailable nodes and volumes would not resolve it.
fn report_new_writes(
    layout: &Layout,
    profile: &Profile,
    is_required: bool,
    findings: &mut Findings,
) {
    let mut text = format!(
        "new writes with profile {} would not survive the loss of one site",
        profile.name
    );
    if !is_required {
        text.push_str(", which the profile does not require");
        findings.add(HealthStatus::Ok, text);
        return;
    }
    let mut writable_by_site: BTreeMap<&SiteName, usize> = BTreeMap::new();
    for volume in layout
        .volumes
        .keys()
        .filter(|volume| !layout.is_object_store(**volume))
    {
        if let Some(node) = layout.node_of(*volume) {
            *writable_by_site.entry(&node.site).or_default() +=
                usize::from(layout.is_writable(*volume));
        }
    }
    for (site, _) in writable_by_site.iter().filter(|(_, count)| **count == 0) {
        text.push_str(&format!("; site {site} has no writable volume"));
    }
    let is_site_down = writable_by_site
        .keys()
        .any(|site| layout.is_site_down(site));
    if !is_site_down && new_writes_survive(&without_outages(layout), profile) {
        findings.warning(text);
    } else {
        findings.critical(text);
    }
}

/// Returns the layout that results when all temporarily unavailable nodes and volumes return.
fn without_outages(layout: &Layout) -> Layout {
    let mut recovered = layout.clone();
    for node in recovered.nodes.values_mut() {
        if matches!(node.state, NodeState::Suspect | NodeState::Down) {
            node.state = NodeState::Up;
        }
    }
    for volume in recovered.volumes.values_mut() {
        if volume.state == VolumeState::Down {
            volume.state = VolumeState::Up;
        }
    }
    recovered
}

/// Reports the sites that writes depend on. Returns whether every committed log entry is
/// stored in more than one site.
fn check_writes(
    evidence: &ClusterEvidence,
    profile: &Profile,
    is_required: bool,
    findings: &mut Findings,
) -> bool {
    let Some(leader) = evidence.leader() else {
        return false;
    };
    let voter_ids = &leader.status.voters;
    let voters = || {
        evidence
            .members()
            .filter(|node| voter_ids.contains(&node.id))
    };
    let sites: BTreeSet<&SiteName> = evidence.members().map(|node| &node.site).collect();
    // Former sites are included, so that the forced removal of a witness remains visible.
    let all_sites: BTreeSet<&SiteName> = evidence
        .layout
        .nodes
        .values()
        .map(|node| &node.site)
        .collect();
    let status = if is_required && all_sites.len() >= VOTER_SITES_MIN {
        HealthStatus::Warning
    } else {
        HealthStatus::Ok
    };
    let total = voter_ids.len();
    let layout = &evidence.layout;
    let current = Conditions::new(layout, voter_ids).without(|node| {
        evidence
            .response_of(node.id)
            .is_some_and(has_failed_replica)
    });
    let mut spans_sites = true;
    for site in sites {
        let local = voters().filter(|node| node.site == *site).count();
        spans_sites &= !quorum::is_majority(local, total);
        let after = current.without(|node| node.site == *site);
        if !after.has_quorum() {
            let remaining = after.serving_voters().count();
            let text = format!(
                "the loss of site {site} would leave {remaining} of {total} voters, which is not a \
                 quorum"
            );
            findings.add(status, text).advise(
                "restore the unavailable voters, or add a node or a witness in another site",
            );
        } else if after.place(profile).is_err() {
            // Either the topology is a deliberate choice, or another check reports the cause.
            let text = format!(
                "the loss of site {site} would stop writes with profile {}",
                profile.name
            );
            findings.add(HealthStatus::Ok, text);
        }
    }
    spans_sites
}

/// Returns whether a running node cannot act as a voter, for example because its disk has stalled.
fn has_failed_replica(node: &NodeEvidence) -> bool {
    let probe = node.process.catalog.as_ref();
    probe.is_some_and(|probe| !probe.error_code.is_empty())
}
