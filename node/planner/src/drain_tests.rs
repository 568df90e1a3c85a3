//! Tests of drain plans.

use pacsvault_model::{
    ids::PlacementId,
    layout::{
        Media, NodeState,
        testing::{cluster, fence, profile, take_down, use_object_store, volume},
    },
};

use super::*;

const GIB: u64 = 1 << 30;

fn layout(sites: &[usize], code: &str, target: &str) -> Layout {
    let mut layout = cluster(sites, 1);
    let test_profile = profile(code, target);
    layout
        .profiles
        .insert(test_profile.name.clone(), test_profile);
    layout
        .volumes
        .values_mut()
        .for_each(|volume| volume.capacity_bytes = 100 * GIB);
    layout
}

/// Returns a group that stores `gib` GiB on each of `volumes`.
fn group(volumes: &[u64], code: &str, gib: u64) -> StripeGroup {
    StripeGroup {
        placement: PlacementId(1),
        volumes: volumes.iter().map(|&number| volume(number)).collect(),
        profile: "tested".parse().expect("a name"),
        profile_version: 1,
        code: code.parse().expect("a code"),
        totals: StripeTotals {
            stripes: gib * 256,
            content_bytes: 4 * gib * GIB,
            shard_bytes: gib * GIB,
        },
    }
}

fn spaces(layout: &Layout, free_gib: u64) -> BTreeMap<VolumeId, VolumeSpace> {
    let space = |id: &VolumeId| {
        let free_bytes = free_gib * GIB;
        (
            *id,
            VolumeSpace {
                capacity_bytes: 100 * GIB,
                used_bytes: 100 * GIB - free_bytes,
                free_bytes,
            },
        )
    };
    layout.volumes.keys().map(space).collect()
}

fn node(number: u64) -> DrainTarget {
    DrainTarget::Node(NodeId(number))
}

/// Returns two sites with one node each, and a bucket on node 2. The only profile is hybrid.
fn hybrid_layout() -> Layout {
    let mut layout = layout(&[1, 1, 1], "2+1", "1 site");
    use_object_store(&mut layout, 2);
    for profile in layout.profiles.values_mut() {
        profile.media = Media::Hybrid;
    }
    layout
}

#[test]
fn unused_hybrid_profile_does_not_block_draining_the_last_bucket() {
    let layout = hybrid_layout();
    let plan = drain_plan(node(2), &layout, &[], &spaces(&layout, 90), 0);
    assert!(plan.safe && plan.empty, "{plan:?}");
}

#[test]
fn hybrid_profile_in_use_requires_a_replacement_in_the_same_site() {
    let layout = hybrid_layout();
    let groups = [group(&[0, 1, 2], "2+1", 1)];
    for number in [0, 2] {
        let plan = drain_plan(node(number), &layout, &groups, &spaces(&layout, 90), 0);
        assert!(!plan.safe, "{plan:?}");
        assert!(
            plan.reasons[0].ends_with("add a replacement to the same site first"),
            "{plan:?}"
        );
    }
}

#[test]
fn drain_is_safe_when_the_same_site_has_free_space() {
    let layout = layout(&[3, 2, 2], "4+2", "1 site");
    let groups = [group(&[0, 1, 3, 4, 5, 6], "4+2", 20)];
    let plan = drain_plan(node(0), &layout, &groups, &spaces(&layout, 40), GIB);
    assert!(plan.safe && !plan.empty, "{plan:?}");
    assert_eq!(plan.volumes, [volume(0)]);
    assert_eq!(plan.moves, groups[0].totals);
    assert_eq!(plan.free_elsewhere_bytes, 6 * 25 * GIB);
    assert_eq!(plan.duration_s, Some(20));
}

#[test]
fn drain_that_violates_a_durability_target_is_unsafe() {
    let layout = layout(&[1, 1, 1], "2+1", "1 site");
    let plan = drain_plan(
        node(0),
        &layout,
        &[group(&[0, 1, 2], "2+1", 1)],
        &spaces(&layout, 90),
        0,
    );
    assert!(!plan.safe);
    assert!(
        plan.reasons
            .iter()
            .any(|reason| reason.contains("losing any one site leaves at most")),
        "{plan:?}"
    );
    assert!(
        plan.reasons
            .iter()
            .any(|reason| reason.contains("would fall below the durability target")),
        "{plan:?}"
    );
    assert_eq!(plan.duration_s, None);
}

#[test]
fn draining_nodes_are_not_destinations() {
    let mut layout = layout(&[3, 2, 2], "4+2", "2 nodes");
    let spaces = spaces(&layout, 90);
    assert!(
        drain_plan(node(1), &layout, &[], &spaces, 0).safe,
        "six of seven nodes are enough"
    );
    layout.nodes.get_mut(&NodeId(0)).expect("node 0").draining = true;
    let plan = drain_plan(node(1), &layout, &[], &spaces, 0);
    assert!(!plan.safe, "five of seven nodes are too few");
    assert_eq!(plan.free_elsewhere_bytes, 5 * 75 * GIB);
    let groups = [group(&[0, 2, 3, 4, 5, 6], "4+2", 1)];
    let repeated = drain_plan(node(0), &layout, &groups, &spaces, 0);
    assert!(
        repeated.safe && !repeated.empty,
        "a drain in progress must still be safe: {repeated:?}"
    );
}

#[test]
fn free_space_must_be_in_a_site_that_meets_the_target() {
    let layout = layout(&[2, 2, 2], "4+2", "1 site");
    let groups = [group(&[0, 1, 2, 3, 4, 5], "4+2", 50)];
    let mut spaces = spaces(&layout, 90);
    spaces.insert(
        volume(1),
        VolumeSpace {
            capacity_bytes: 100 * GIB,
            used_bytes: 50 * GIB,
            free_bytes: 50 * GIB,
        },
    );
    let plan = drain_plan(node(0), &layout, &groups, &spaces, 0);
    assert!(!plan.safe);
    assert!(
        plan.reasons
            .iter()
            .any(|reason| reason.contains("must move to site site-0, where")),
        "{plan:?}"
    );
    spaces.insert(
        volume(1),
        VolumeSpace {
            capacity_bytes: 100 * GIB,
            used_bytes: 35 * GIB,
            free_bytes: 65 * GIB,
        },
    );
    assert!(drain_plan(node(0), &layout, &groups, &spaces, 0).safe);
}

#[test]
fn volume_can_drain_to_another_volume_of_its_node() {
    let mut layout = layout(&[1, 1, 1], "2+1", "1 site");
    let mut second = layout.volumes[&volume(0)].clone();
    second.id = volume(10);
    layout.volumes.insert(second.id, second);
    let groups = [group(&[0, 1, 2], "2+1", 1)];
    let target = DrainTarget::Volume(volume(0));
    let plan = drain_plan(target, &layout, &groups, &spaces(&layout, 90), 0);
    assert!(plan.safe, "{plan:?}");
    assert_eq!(plan.volumes, [volume(0)]);
}

#[test]
fn volumes_without_a_space_report_count_as_full() {
    let layout = layout(&[2, 2, 2], "4+2", "1 site");
    let plan = drain_plan(
        node(0),
        &layout,
        &[group(&[0, 1, 2, 3, 4, 5], "4+2", 1)],
        &BTreeMap::new(),
        0,
    );
    assert!(!plan.safe && plan.free_elsewhere_bytes == 0);
    assert!(
        plan.reasons
            .iter()
            .any(|reason| reason.contains("have not reported")),
        "{plan:?}"
    );
}

#[test]
fn down_node_without_shards_is_empty() {
    let mut layout = layout(&[3, 2, 2], "4+2", "1 site");
    take_down(&mut layout, 0);
    let groups = [group(&[1, 2, 3, 4, 5, 6], "4+2", 20)];
    let plan = drain_plan(node(0), &layout, &groups, &spaces(&layout, 40), GIB);
    assert!(
        plan.safe && plan.empty && plan.duration_s == Some(0),
        "{plan:?}"
    );
    assert_eq!(layout.nodes[&NodeId(0)].state, NodeState::Down);
}

#[test]
fn already_unachievable_target_does_not_block_a_drain() {
    let mut layout = layout(&[2, 2], "4+2", "1 site");
    layout
        .volumes
        .values_mut()
        .for_each(|volume| volume.capacity_bytes = 100 * GIB);
    let plan = drain_plan(
        node(0),
        &layout,
        &[group(&[0, 0, 1, 2, 2, 3], "4+2", 1)],
        &spaces(&layout, 90),
        0,
    );
    assert!(plan.safe, "{plan:?}");
    assert_eq!(plan.moves.shard_bytes, 2 * GIB);
    assert!(
        plan.reasons
            .iter()
            .any(|reason| reason.starts_with("even before the drain")),
        "{plan:?}"
    );
}

#[test]
fn drain_is_unsafe_only_if_it_blocks_a_disk_replacement() {
    let mut layout = layout(&[1, 1, 1], "2+1", "1 site");
    fence(&mut layout, 1);
    let plan = drain_plan(node(0), &layout, &[], &spaces(&layout, 90), 0);
    assert!(
        !plan.safe,
        "the target needs node 0 after node 1 gets a new disk: {plan:?}"
    );
    assert!(
        plan.reasons
            .iter()
            .any(|reason| reason.contains("replace the fenced volumes")),
        "{plan:?}"
    );
    let fenced_plan = drain_plan(node(1), &layout, &[], &spaces(&layout, 90), 0);
    assert!(
        fenced_plan.safe && fenced_plan.empty,
        "an empty node with only a fenced volume can be drained: {fenced_plan:?}"
    );
    let mut node_down = layout.clone();
    take_down(&mut node_down, 0);
    assert!(
        drain_plan(node(0), &node_down, &[], &spaces(&node_down, 90), 0).safe,
        "a down node can be drained"
    );
    let mut with_spare_node = self::layout(&[2, 1, 2], "2+1", "1 site");
    fence(&mut with_spare_node, 2);
    assert!(
        drain_plan(
            node(0),
            &with_spare_node,
            &[],
            &spaces(&with_spare_node, 90),
            0
        )
        .safe,
        "node 1 can replace node 0 in site 0"
    );
    layout.nodes.get_mut(&NodeId(1)).expect("node 1").state = NodeState::Removed;
    assert!(
        drain_plan(node(0), &layout, &[], &spaces(&layout, 90), 0).safe,
        "a removed node gets no replacement disk"
    );
}
