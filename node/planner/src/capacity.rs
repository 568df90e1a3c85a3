//! Detects shortages of free space that only an operator can resolve.

use std::collections::BTreeSet;

use pacsvault_model::{
    health::StripeTotals,
    ids::{ProfileName, VolumeId},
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

/// Returns the volumes that are read-only because they are full. A bucket is also read-only while
/// it rejects uploads, which more space would not resolve.
fn full_read_only_volumes(classifier: &ShardClassifier<'_>) -> BTreeSet<VolumeId> {
    let layout = classifier.input.layout;
    let rejects_uploads = |volume: VolumeId| {
        layout.is_object_store(volume) && classifier.has_space_for(volume, STRIPE_BYTES_MAX)
    };
    layout
        .volumes
        .values()
        .filter(|volume| volume.state == VolumeState::ReadOnly && !rejects_uploads(volume.id))
        .map(|volume| volume.id)
        .collect()
}

/// Returns a copy of `layout` in which `volumes` are up.
fn with_volumes_up(layout: &Layout, volumes: &BTreeSet<VolumeId>) -> Layout {
    let mut unconstrained_layout = layout.clone();
    for volume in unconstrained_layout
        .volumes
        .values_mut()
        .filter(|volume| volumes.contains(&volume.id))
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
    let unconstrained_layout = with_volumes_up(layout, &full_read_only_volumes(classifier));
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
pub(super) fn profiles_rejected_for_space(classifier: &ShardClassifier<'_>) -> Vec<ProfileName> {
    let layout = classifier.input.layout;
    let full_volumes = full_read_only_volumes(classifier);
    if full_volumes.is_empty() {
        return Vec::new();
    }
    let unconstrained_layout = with_volumes_up(layout, &full_volumes);
    let accepts_writes =
        |layout: &Layout, profile| Placer::new(layout, profile, &BTreeSet::new()).is_ok();
    let rejected = layout.profiles.values().filter(|profile| {
        !accepts_writes(layout, profile) && accepts_writes(&unconstrained_layout, profile)
    });
    rejected.map(|profile| profile.name.clone()).collect()
}
