//! Detects shortages of free space that only an operator can resolve.

use std::collections::BTreeSet;

use pacsvault_model::{
    health::Sums,
    ids::ProfileName,
    layout::{Layout, VolumeState, placement::Placer},
    limits::STRIPE_BYTES_MAX,
};

use crate::shard_state::Facts;

/// What room is missing for.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Shortage {
    /// Profiles under which new content is refused, and would not be if no volume were full.
    pub refused: Vec<ProfileName>,
    /// Content that the next node failure may lose, and that no volume with room makes safer.
    pub stuck: Sums,
}

/// The same cluster, if no volume were full.
fn roomy(layout: &Layout) -> Layout {
    let mut roomy = layout.clone();
    for volume in roomy.volumes.values_mut().filter(|volume| volume.state == VolumeState::ReadOnly) {
        volume.state = VolumeState::Up;
    }
    roomy
}

/// Profiles whose contract cannot be kept because volumes are full: not where nodes are missing, too.
pub(super) fn cramped(facts: &Facts<'_>) -> BTreeSet<ProfileName> {
    let layout = facts.situation.layout;
    let (full, none) = (facts.crowded(STRIPE_BYTES_MAX), BTreeSet::new());
    let roomy = roomy(layout);
    let keeps = |layout: &Layout, profile, avoid| Placer::new(layout, profile, avoid).is_ok_and(|it| !it.degraded());
    let hindered = layout.profiles.values().filter(|it| !keeps(layout, it, &full) && keeps(&roomy, it, &none));
    hindered.map(|profile| profile.name.clone()).collect()
}

/// Profiles under which new content is refused for want of room alone.
pub(super) fn refused(layout: &Layout) -> Vec<ProfileName> {
    if !layout.volumes.values().any(|volume| volume.state == VolumeState::ReadOnly) {
        return Vec::new();
    }
    let roomy = roomy(layout);
    let takes = |layout: &Layout, profile| Placer::new(layout, profile, &BTreeSet::new()).is_ok();
    let refused = layout.profiles.values().filter(|profile| !takes(layout, profile) && takes(&roomy, profile));
    refused.map(|profile| profile.name.clone()).collect()
}
