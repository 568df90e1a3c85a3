//! Detects shortages of free space that only an operator can resolve.

use std::collections::BTreeSet;

use pacsvault_model::{
    health::StripeTotals,
    ids::ProfileName,
    layout::{Layout, VolumeState, placement::Placer},
    limits::STRIPE_BYTES_MAX,
};

use crate::shard_state::ShardClassifier;

/// The effects of a lack of free space on the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SpaceShortage {
    /// The profiles whose writes are rejected only because volumes are full.
    pub rejected_profiles: Vec<ProfileName>,
    /// The stripes that one more node failure could destroy, and that cannot be repaired until
    /// there is more free space.
    pub at_risk: StripeTotals,
}

/// Returns a copy of `layout` in which every read-only (full) volume is writable.
fn without_full_volumes(layout: &Layout) -> Layout {
    let mut unconstrained_layout = layout.clone();
    for volume in unconstrained_layout
        .volumes
        .values_mut()
        .filter(|volume| volume.state == VolumeState::ReadOnly)
    {
        volume.state = VolumeState::Up;
    }
    unconstrained_layout
}

/// Returns the profiles that cannot meet their durability target only because volumes are full. A
/// profile that also lacks nodes is not included.
pub(super) fn profiles_degraded_by_space(
    classifier: &ShardClassifier<'_>,
) -> BTreeSet<ProfileName> {
    let layout = classifier.input.layout;
    let full_volumes = classifier.full_volumes(STRIPE_BYTES_MAX);
    let no_volumes = BTreeSet::new();
    let unconstrained_layout = without_full_volumes(layout);
    let meets_target = |layout: &Layout, profile, avoid| {
        Placer::new(layout, profile, avoid).is_ok_and(|placer| !placer.is_degraded())
    };
    let affected = layout.profiles.values().filter(|profile| {
        !meets_target(layout, profile, &full_volumes)
            && meets_target(&unconstrained_layout, profile, &no_volumes)
    });
    affected.map(|profile| profile.name.clone()).collect()
}

/// Returns the profiles whose writes are rejected only because volumes are full.
pub(super) fn profiles_rejected_for_space(layout: &Layout) -> Vec<ProfileName> {
    if !layout
        .volumes
        .values()
        .any(|volume| volume.state == VolumeState::ReadOnly)
    {
        return Vec::new();
    }
    let unconstrained_layout = without_full_volumes(layout);
    let accepts_writes =
        |layout: &Layout, profile| Placer::new(layout, profile, &BTreeSet::new()).is_ok();
    let rejected = layout.profiles.values().filter(|profile| {
        !accepts_writes(layout, profile) && accepts_writes(&unconstrained_layout, profile)
    });
    rejected.map(|profile| profile.name.clone()).collect()
}
