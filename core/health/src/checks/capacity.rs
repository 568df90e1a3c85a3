//! Checks whether new writes can meet their durability target, now and in the near future.

use std::collections::BTreeSet;

use pacsvault_model::{
    layout::{Layout, Profile, Topology, VolumeState, placement::Placer, plan::check_achievable},
    text::size_text,
    wire::v1,
};

use crate::{ClusterEvidence, findings::Findings};

/// The share of a profile's total capacity below which its usable space is low. The total excludes
/// the space of other applications, so a busy shared file system alone causes no warning.
const USABLE_PERCENT_MIN: u64 = 15;
/// The time that an operator needs to obtain and install disks.
const DAYS_UNTIL_FULL_MIN: u64 = 30;

pub(crate) fn capacity(evidence: &ClusterEvidence, findings: &mut Findings) {
    let Some(data) = findings.require_data(evidence) else {
        return;
    };
    let Some(report) = &data.capacity else {
        findings.unknown("the leader cannot determine the usable space");
        return;
    };
    for profile in report.profiles.iter().filter(|profile| profile.in_use) {
        check_space(profile, findings);
    }
    // The other sites may still meet every durability target, but not during an outage.
    for site in &report.sites {
        if site.available_bytes == 0 && has_read_only_volume(&evidence.layout, &site.site) {
            findings.warning(format!("site {} has no space for new writes", site.site));
        }
    }
}

/// Distinguishes a full site from one that has no space because it is being drained.
fn has_read_only_volume(layout: &Layout, site: &str) -> bool {
    layout
        .volumes
        .values()
        .filter(|volume| volume.state == VolumeState::ReadOnly)
        .filter_map(|volume| layout.node_of(volume.id))
        .any(|node| node.site.as_str() == site)
}

/// Checks that new writes meet the durability target of every profile in use.
pub(crate) fn new_writes(evidence: &ClusterEvidence, findings: &mut Findings) {
    let layout = &evidence.layout;
    let report = evidence.data().and_then(|data| data.capacity.as_ref());
    for profile in layout.profiles.values() {
        let mut capacities = report.into_iter().flat_map(|report| &report.profiles);
        if profile.name == layout.default_profile
            || capacities
                .any(|capacity| capacity.in_use && capacity.profile == profile.name.as_str())
        {
            check_placement(layout, profile, findings);
        }
    }
}

fn check_space(capacity: &v1::ProfileCapacity, findings: &mut Findings) {
    // A lack of sites or nodes is reported by `new_writes`.
    if !capacity.achievable {
        return;
    }
    let profile = &capacity.profile;
    let site = &capacity.limiting_site;
    if capacity.usable_bytes == 0 {
        findings.critical(format!(
            "site {site} is out of space, so new writes cannot meet the durability target of \
             profile {profile}"
        ));
        return;
    }
    let remaining = format!(
        "profile {profile} has {} of {} left, limited by site {site}",
        size_text(capacity.usable_bytes),
        size_text(capacity.total_bytes)
    );
    if let Some(days) = capacity.days_until_full
        && days < DAYS_UNTIL_FULL_MIN
    {
        findings.warning(format!("{remaining}; estimated days until full: {days}"));
    } else if capacity.usable_bytes < capacity.total_bytes / 100 * USABLE_PERCENT_MIN {
        findings.warning(remaining);
    }
}

fn check_placement(layout: &Layout, profile: &Profile, findings: &mut Findings) {
    match Placer::new(layout, profile, &BTreeSet::new()) {
        Ok(placer) if !placer.is_degraded() => {}
        Ok(_) => match check_achievable(profile, &Topology::after_drain(layout)) {
            Ok(()) => {
                findings.warning(format!(
                    "new writes cannot meet the durability target of profile {} ({})",
                    profile.name, profile.durability_target
                ));
            }
            // The return of the unavailable nodes would not resolve this.
            Err(shortfall) => findings
                .critical(shortfall.to_string())
                .advise("add nodes or volumes, or change the profile"),
        },
        // Packing and tiering wait for such a profile, so clients are not affected.
        Err(error) if profile.media.uses_object_storage() => {
            findings.warning(format!(
                "packs cannot be written with profile {}: {error}",
                profile.name
            ));
        }
        Err(error) => {
            findings.critical(format!("new writes are rejected: {error}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use pacsvault_model::{
        layout::testing::{cluster, fence, profile, take_down},
        wire::v1::HealthStatus,
    };

    use super::*;
    use crate::Check;

    #[test]
    fn warning_precedes_a_full_site() {
        for (usable_bytes, days_until_full, expected) in [
            (150, None, HealthStatus::Ok),
            (900, Some(30), HealthStatus::Ok),
            (900, Some(29), HealthStatus::Warning),
            (149, Some(400), HealthStatus::Warning),
            (0, None, HealthStatus::Critical),
        ] {
            let capacity = v1::ProfileCapacity {
                achievable: true,
                usable_bytes,
                total_bytes: 1_000,
                days_until_full,
                ..v1::ProfileCapacity::default()
            };
            let mut findings = Findings::default();
            check_space(&capacity, &mut findings);
            let result = findings.into_result(Check::Capacity);
            assert_eq!(result.status(), expected, "{capacity:?}");
        }
    }

    #[test]
    fn permanent_loss_of_the_target_is_critical() {
        let status = |layout: &Layout| {
            let mut findings = Findings::default();
            check_placement(layout, &profile("4+2", "1 site"), &mut findings);
            findings.into_result(Check::DurabilityTarget).status()
        };
        let mut layout = cluster(&[1, 2, 2], 1);
        assert_eq!(status(&layout), HealthStatus::Ok);
        take_down(&mut layout, 0);
        assert_eq!(status(&layout), HealthStatus::Warning);
        fence(&mut layout, 0);
        assert_eq!(status(&layout), HealthStatus::Critical);
    }
}
