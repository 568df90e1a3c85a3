//! Tests of the estimate of usable space.

use pacsvault_model::{
    health::SpaceLimits,
    ids::{StripeIndex, WriteId},
    layout::{
        Topology,
        plan::defaults_for,
        testing::{cluster, fence, profile, site, take_down, use_object_store},
    },
};
use proptest::prelude::*;

use super::*;

const MIB: u64 = 1 << 20;
const RESERVE_MIB: u64 = 8;

fn reports(layout: &Layout, free_mib: &[u64]) -> BTreeMap<VolumeId, ServedVolume> {
    let report = |(volume, free_mib): (&VolumeId, &u64)| {
        let report = ServedVolume {
            stalled: false,
            volume: *volume,
            state: VolumeState::Up,
            shards: 0,
            used_bytes: 0,
            free_bytes: free_mib * MIB,
            limits: SpaceLimits {
                reserve_bytes: RESERVE_MIB * MIB,
                ..SpaceLimits::default()
            },
            scrub: Default::default(),
        };
        (*volume, report)
    };
    layout.volumes.keys().zip(free_mib).map(report).collect()
}

fn usable(layout: &Layout, profile: &Profile, free_mib: &[u64]) -> UsableSpace {
    ClusterSpace::new(layout, &reports(layout, free_mib), &BTreeMap::new()).usable(profile)
}

#[test]
fn read_only_bucket_is_full_only_if_it_lacks_space() {
    let mut layout = cluster(&[1, 1], 1);
    use_object_store(&mut layout, 1);
    for (free_mib, expected_mib) in [(1_000 + RESERVE_MIB, 1_000), (RESERVE_MIB + 1, 0)] {
        let mut reports = reports(&layout, &[free_mib, free_mib]);
        for report in reports.values_mut() {
            report.state = VolumeState::ReadOnly;
        }
        let space = ClusterSpace::new(&layout, &reports, &BTreeMap::new());
        let sites = space.sites();
        assert_eq!(sites[&site(0)].available_bytes, 0);
        assert_eq!(sites[&site(1)].available_bytes, expected_mib * MIB);
    }
}

/// Places stripes with shards of 1 MiB until one would miss the target, and returns their content
/// size in bytes.
fn fill_with_stripes(layout: &Layout, profile: &Profile, free_mib: &[u64]) -> u64 {
    let mut remaining: BTreeMap<VolumeId, u64> = layout
        .volumes
        .keys()
        .copied()
        .zip(free_mib.iter().copied())
        .collect();
    let mut full = BTreeSet::new();
    let mut stripes = 0;
    while let Ok(placer) = Placer::new(layout, profile, &full)
        && !placer.is_degraded()
    {
        let full_count = full.len();
        while full.len() == full_count {
            for volume in placer.place(WriteId([1; 16]), StripeIndex(stripes)) {
                let free = remaining.entry(volume).or_default();
                *free -= 1;
                if *free <= RESERVE_MIB {
                    full.insert(volume);
                }
            }
            stripes += 1;
        }
    }
    u64::from(stripes) * profile.code.data() as u64 * MIB
}

/// The free space of the large sites is of no use once the small site is full.
#[test]
fn smallest_site_limits_the_profile() {
    let layout = cluster(&[2, 2, 2], 1);
    for (small_mib, expected_mib) in [(48, 160), (RESERVE_MIB, 0)] {
        let free_mib = [400, 400, 400, 400, small_mib, small_mib];
        let expected = UsableSpace {
            content_bytes: expected_mib * MIB,
            limiting_site: Some(site(2)),
        };
        assert_eq!(
            usable(&layout, &profile("4+2", "1 site"), &free_mib),
            expected
        );
    }
}

#[test]
fn outage_does_not_reduce_capacity() {
    let mut layout = cluster(&[1, 1, 1], 1);
    take_down(&mut layout, 2);
    let usable = usable(&layout, &profile("2+1", "1 site"), &[108, 108]);
    assert_eq!(usable.content_bytes, 200 * MIB);
}

#[test]
fn unachievable_target_has_no_limiting_site() {
    let mut layout = cluster(&[1, 1, 1], 1);
    fence(&mut layout, 0);
    assert_eq!(
        usable(&layout, &profile("2+1", "1 site"), &[100; 3]),
        UsableSpace::default()
    );
}

#[test]
fn shared_file_system_is_counted_once() {
    let layout = cluster(&[1], 3);
    for (file_system_mib, expected_mib) in [(108, 100), (258, 250), (9_000, 300)] {
        let mut reports = reports(&layout, &[108; 3]);
        for report in reports.values_mut() {
            report.limits.file_system = Some(1);
            report.limits.file_system_free_bytes = file_system_mib * MIB;
        }
        let space = ClusterSpace::new(&layout, &reports, &BTreeMap::new());
        assert_eq!(space.sites()[&site(0)].available_bytes, expected_mib * MIB);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn estimate_matches_real_placement(
        sites in prop::collection::vec(1..=3_usize, 1..=4),
        volumes_per_node in 1..=2_u64,
        free_mib in prop::collection::vec(500..3_000_u64, 24),
        used_mib in prop::collection::vec(0..1_000_u64, 24),
    ) {
        let mut layout = cluster(&sites, volumes_per_node);
        for (index, volume) in layout.volumes.values_mut().enumerate() {
            volume.capacity_bytes = (free_mib[index] + used_mib[index]) * MIB;
        }
        for profile in defaults_for(&Topology::from_layout(&layout)) {
            let estimated = usable(&layout, &profile, &free_mib).content_bytes;
            let actual = fill_with_stripes(&layout, &profile, &free_mib);
            prop_assert!(
                estimated.abs_diff(actual) <= actual / 10,
                "{}: estimated {}, stored {}", profile.code, estimated, actual
            );
        }
    }
}
