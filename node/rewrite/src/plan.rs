//! Chooses the content of the next pack from the versions of one study or bucket that share a profile.
//!
//! # Invariants
//!
//! - A new pack stays within the limits, unless it consists of one instance or rewrites one pack.
//! - A series is split only if it exceeds the limits on its own.
//! - An existing pack is merged only if it is small, or if the merge enlarges it by at least half.
//!   The number of times that late arrivals cause an instance to be rewritten is therefore
//!   logarithmic in the size of a pack.

use std::ops::Add;

/// The cost of handling a member, expressed as an amount of content.
const MEMBER_COST_BYTES: u64 = 16 << 10;
/// A pack up to this cost is merged with any late arrival.
const SMALL_PACK_COST_BYTES: u64 = 4 << 20;

/// The size of a set of versions in each dimension that limits a pack.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Size {
    pub members: usize,
    pub content_bytes: u64,
    /// An upper bound on the space that the versions need in the manifest.
    pub manifest_bytes: usize,
}

impl Size {
    fn fits(self, limit: Self) -> bool {
        self.members <= limit.members
            && self.content_bytes <= limit.content_bytes
            && self.manifest_bytes <= limit.manifest_bytes
    }

    fn cost(self) -> u64 {
        self.content_bytes + self.members as u64 * MEMBER_COST_BYTES
    }
}

impl Add for Size {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            members: self.members + other.members,
            content_bytes: self.content_bytes + other.content_bytes,
            manifest_bytes: self.manifest_bytes + other.manifest_bytes,
        }
    }
}

/// An active pack of the study or bucket.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ExistingPack {
    /// The size of its live members.
    pub size: Size,
    pub needs_rewrite: bool,
}

/// The sources of one pack, as positions in the arguments of [`next_pack`].
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Plan {
    /// The position of each included series, and the number of its leading instances to include.
    pub series: Vec<(usize, usize)>,
    /// The packs whose members are all included.
    pub packs: Vec<usize>,
    pub size: Size,
}

/// Plans the next pack, or returns `None` if there is no work. `series` contains the size of each
/// loose instance, grouped by series.
pub(crate) fn next_pack(series: &[Vec<Size>], packs: &[ExistingPack], limit: Size) -> Option<Plan> {
    let mut plan = Plan::default();
    // A rewrite removes purged data from the disks, so it has priority.
    if let Some(position) = packs.iter().position(|pack| pack.needs_rewrite) {
        plan.packs.push(position);
        plan.size = packs[position].size;
    }
    for (position, instances) in series.iter().enumerate() {
        let mut size = plan.size;
        let mut count = 0;
        for instance in instances {
            if size.members > 0 && !(size + *instance).fits(limit) {
                break;
            }
            size = size + *instance;
            count += 1;
        }
        if count == instances.len() || plan.size.members == 0 {
            plan.series.push((position, count));
            plan.size = size;
        }
    }
    if plan.size.members == 0 {
        return None;
    }
    let mut candidates: Vec<usize> = (0..packs.len())
        .filter(|position| !plan.packs.contains(position))
        .collect();
    candidates.sort_by_key(|position| packs[*position].size.cost());
    for position in candidates {
        let pack = packs[position];
        let cost_max = SMALL_PACK_COST_BYTES.max(2 * plan.size.cost());
        let is_worthwhile = pack.needs_rewrite || pack.size.cost() <= cost_max;
        if is_worthwhile && (plan.size + pack.size).fits(limit) {
            plan.packs.push(position);
            plan.size = plan.size + pack.size;
        }
    }
    Some(plan)
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    fn size(members: usize, content_mib: u64) -> Size {
        Size {
            members,
            content_bytes: content_mib << 20,
            manifest_bytes: members * 200,
        }
    }

    fn sum(sizes: impl IntoIterator<Item = Size>) -> Size {
        sizes.into_iter().fold(Size::default(), Size::add)
    }

    /// Replaces the sources of `plan` with the new pack.
    fn apply(mut plan: Plan, series: &mut Vec<Vec<Size>>, packs: &mut Vec<ExistingPack>) {
        for (position, count) in plan.series {
            series[position].drain(..count);
        }
        series.retain(|instances| !instances.is_empty());
        plan.packs.sort_unstable();
        for position in plan.packs.into_iter().rev() {
            packs.remove(position);
        }
        packs.push(ExistingPack {
            size: plan.size,
            needs_rewrite: false,
        });
    }

    #[test]
    fn tiny_series_share_one_pack() {
        let series = vec![vec![size(1, 1)]; 300];
        let plan = next_pack(&series, &[], size(2_048, 512)).expect("there is work");
        assert_eq!(plan.size, size(300, 300));
    }

    #[test]
    fn pack_is_rewritten_even_if_the_limits_were_lowered() {
        let pack = ExistingPack {
            size: size(100, 100),
            needs_rewrite: true,
        };
        let plan = next_pack(&[vec![size(1, 1)]], &[pack], size(10, 10)).expect("there is work");
        assert_eq!(plan.packs, [0]);
        assert_eq!(plan.size, pack.size);
    }

    #[test]
    fn late_arrivals_have_bounded_write_amplification() {
        let mut packs = Vec::new();
        let mut written_members = 0;
        for _ in 0..500 {
            let mut series = vec![vec![size(1, 1)]];
            let plan = next_pack(&series, &packs, size(2_048, 512)).expect("there is work");
            written_members += plan.size.members;
            apply(plan, &mut series, &mut packs);
            assert!(packs.len() <= 9, "{packs:?}");
        }
        assert!(written_members <= 500 * 12, "{written_members}");
    }

    proptest! {
        #[test]
        fn every_instance_is_packed_once_within_the_limits(
            mut series in vec(vec((0..30_u64).prop_map(|mib| size(1, mib)), 1..12), 0..8),
            max_members in 1..20_usize,
            max_mib in 1..200_u64,
        ) {
            let limit = size(max_members, max_mib);
            let total = sum(series.concat());
            let mut packs = Vec::new();
            while let Some(plan) = next_pack(&series, &packs, limit) {
                prop_assert!(plan.size.fits(limit) || plan.size.members == 1);
                for (position, count) in &plan.series {
                    let instances = &series[*position];
                    prop_assert!(*count == instances.len() || !sum(instances.clone()).fits(limit));
                }
                apply(plan, &mut series, &mut packs);
            }
            prop_assert!(series.is_empty());
            prop_assert_eq!(sum(packs.iter().map(|pack| pack.size)), total);
        }
    }
}
