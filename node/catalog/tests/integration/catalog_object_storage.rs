//! Tests the rules for object store nodes and for the profiles that use them.
#![allow(clippy::unwrap_used, reason = "tests")]

use pacsvault_catalog::{node_keys, trash};
use pacsvault_model::{
    catalog::{
        Command, Outcome, Rejection,
        command::{DrainTarget, JoinNode},
    },
    ids::{Digest, NodeId},
    layout::{Media, NodeState, Profile, Roles},
    policy::Policy,
};

use crate::catalog_support::{Replica, START, commit_record, join, profile, volume, write_id_at};

const BUCKET: u8 = 20;

/// Returns the join request of a node with its own data directory that serves the test bucket.
fn cloud_node(number: u8, name: &str) -> JoinNode {
    JoinNode {
        name: name.parse().unwrap(),
        site: "cloud".parse().unwrap(),
        roles: Roles {
            storage: false,
            voter: true,
            object_store: true,
        },
        volumes: vec![(volume(BUCKET), 1 << 40)],
        key: Some(Digest::of(name.as_bytes())),
        ..join(number)
    }
}

fn expect_join(replica: &mut Replica, request: JoinNode) -> NodeId {
    match replica.apply_one(START, Command::JoinNode(request)) {
        Outcome::Joined(node) => node,
        other => panic!("{other:?}"),
    }
}

fn set_profile(name: &str, target: &str, media: Media, pack_profile: Option<&str>) -> Command {
    let profile = Profile {
        name: name.parse().unwrap(),
        durability_target: target.parse().unwrap(),
        minimum_durability: "none".parse().unwrap(),
        media,
        pack_profile: pack_profile.map(|name| name.parse().unwrap()),
        ..profile()
    };
    Command::SetProfile {
        profile,
        make_default: name.starts_with("default"),
    }
}

#[test]
fn volume_of_another_catalog_is_not_adopted() {
    let mut replica = Replica::with_cluster();
    let rejection = replica.expect_rejection(START, Command::JoinNode(cloud_node(21, "cloud-1")));
    assert!(
        rejection
            .to_string()
            .contains("does not belong to this cluster"),
        "{rejection}"
    );
}

#[test]
fn volume_is_taken_over_only_from_a_node_that_is_down() {
    for name in ["cloud-1", "cloud-2"] {
        let mut replica = Replica::with_cluster();
        let old = expect_join(&mut replica, cloud_node(20, "cloud-1"));
        let successor = cloud_node(21, name);
        let rejection = replica.expect_rejection(START, Command::JoinNode(successor.clone()));
        assert!(
            matches!(rejection, Rejection::ClusterState(_)),
            "{rejection}"
        );

        replica.apply_one(
            START,
            Command::SetNodeState {
                node: old,
                state: NodeState::Down,
            },
        );
        let elsewhere = JoinNode {
            site: "other".parse().unwrap(),
            ..successor.clone()
        };
        replica.expect_rejection(START, Command::JoinNode(elsewhere));
        let new = expect_join(&mut replica, successor.clone());
        let layout = replica.machine.layout().unwrap();
        assert_eq!(layout.volumes[&volume(BUCKET)].node, new);
        assert_eq!(
            layout.nodes[&old].state == NodeState::Removed,
            name == "cloud-1"
        );
        let key = successor.key.unwrap();
        assert!(!node_keys::is_revoked(&replica.state, &layout, &successor.name, key).unwrap());
    }
}

#[test]
fn site_has_either_disks_or_object_storage() {
    let mut replica = Replica::with_cluster();
    let among_disks = JoinNode {
        site: join(0).site,
        ..cloud_node(20, "cloud-1")
    };
    replica.expect_rejection(START, Command::JoinNode(among_disks));
    expect_join(&mut replica, cloud_node(20, "cloud-1"));
    let disks_in_cloud = JoinNode {
        site: "cloud".parse().unwrap(),
        ..join(21)
    };
    replica.expect_rejection(START, Command::JoinNode(disks_in_cloud));
}

#[test]
fn bucket_capacity_does_not_raise_the_default_trash_limit() {
    let limit_bytes = |replica: &Replica| {
        let layout = replica.machine.layout().unwrap();
        let tenant = "main".parse().unwrap();
        let usage = trash::tenant_usage(&replica.state, &layout, &Policy::fallback(), tenant);
        usage.unwrap().bytes_max
    };
    let mut replica = Replica::with_cluster();
    let disk_limit_bytes = limit_bytes(&replica);
    assert!(disk_limit_bytes > 0);
    expect_join(&mut replica, cloud_node(20, "cloud-1"));
    assert_eq!(limit_bytes(&replica), disk_limit_bytes);
}

#[test]
fn unsafe_profiles_are_rejected() {
    let mut replica = Replica::with_cluster();
    expect_join(&mut replica, cloud_node(20, "cloud-1"));
    for accepted in [
        set_profile("hybrid", "1 site", Media::Hybrid, None),
        set_profile("cold", "none", Media::SingleProvider, None),
        set_profile("standard", "1 site", Media::Disks, Some("hybrid")),
    ] {
        assert_eq!(replica.apply_one(START, accepted), Outcome::Done);
    }
    for (command, expected) in [
        (
            set_profile("other", "none", Media::ObjectStore, None),
            "single provider",
        ),
        (
            set_profile("other", "1 site", Media::ObjectStore, None),
            "cannot meet",
        ),
        (
            set_profile("default", "1 site", Media::Hybrid, None),
            "only packs",
        ),
        (
            set_profile("hybrid", "1 site", Media::Disks, None),
            "cannot change",
        ),
        (
            set_profile("hybrid", "1 node", Media::Hybrid, None),
            "lower durability",
        ),
        (
            set_profile("other", "1 site", Media::Disks, Some("cold")),
            "lower durability",
        ),
        (
            set_profile("other", "1 site", Media::Disks, Some("standard")),
            "of its own",
        ),
    ] {
        let rejection = replica.expect_rejection(START, command).to_string();
        assert!(rejection.contains(expected), "{rejection}");
    }
}

#[test]
fn unpacked_object_cannot_be_committed_to_object_storage() {
    let mut replica = Replica::with_cluster();
    expect_join(&mut replica, cloud_node(20, "cloud-1"));
    let mut commit = commit_record("main/1/1/1", "abcd", write_id_at(START, 1));
    commit.stripes[0].placement[0] = volume(BUCKET);
    let rejection = replica.expect_rejection(START, Command::Commit(Box::new(commit)));
    assert!(rejection.to_string().contains("only packs"), "{rejection}");
}

#[test]
fn last_bucket_can_be_drained_when_no_profile_packs_into_it() {
    let mut replica = Replica::with_cluster();
    let cloud = expect_join(&mut replica, cloud_node(20, "cloud-1"));
    let drain = || Command::SetDrain {
        target: DrainTarget::Node(cloud),
        draining: true,
    };
    for accepted in [
        set_profile("cold", "none", Media::SingleProvider, None),
        set_profile("other", "none", Media::Disks, Some("cold")),
    ] {
        assert_eq!(replica.apply_one(START, accepted), Outcome::Done);
    }
    let rejection = replica.expect_rejection(START, drain());
    assert!(
        matches!(rejection, Rejection::TargetUnachievable(_)),
        "{rejection}"
    );

    let without_pack_profile = set_profile("other", "none", Media::Disks, None);
    for accepted in [without_pack_profile, drain()] {
        assert_eq!(replica.apply_one(START, accepted), Outcome::Done);
    }
}
