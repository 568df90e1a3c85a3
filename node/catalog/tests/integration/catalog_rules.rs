//! Tests the basic rules of the catalog state machine: membership, commits, deduplication,
//! deletion, profiles and digests.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::sync::atomic::{AtomicUsize, Ordering};

use pacsvault_catalog::{
    digest::digest_at,
    objects::{by_write_id, lookup},
    repair::{deleted_writes, missing_shards, stripes_on},
};
use pacsvault_model::{
    catalog::{
        COMMANDS_VERSION, Error, View, ViewError,
        command::{Command, CommitRecord, Deletion, JoinNode, Outcome, Rejection},
    },
    ids::{
        Digest, Incarnation, LogIndex, NodeId, ShardIndex, StripeIndex, VersionNumber, VolumeId,
        WallMillis,
    },
    layout::{DurabilityTarget, Failures, NodeState, Profile, VolumeState, profile::Code},
    limits::WRITE_WINDOW_MILLIS,
    receipt::Receipt,
    wire::{decode_framed, encode_framed, v1},
};

use crate::catalog_support::{
    ALL, NODES, Replica, START, State, commit_record, deleted_at, details, entry, init, join, key,
    origin, profile, stripe, volume, write_id_at,
};

const KEY: &str = "main/1.2/1.3/1.4";

fn as_command(commit: CommitRecord) -> Command {
    Command::Commit(Box::new(commit))
}

fn set_node(node: u64, state: NodeState) -> Command {
    Command::SetNodeState {
        node: NodeId(node),
        state,
    }
}

/// Returns the expected outcome of a delete in the last applied entry. The outcome lists the
/// deleted `versions` and the log index of that entry.
fn deleted_outcome(replica: &Replica, versions: Vec<VersionNumber>) -> Outcome {
    Outcome::Deleted {
        versions,
        index: LogIndex(replica.index),
    }
}

#[test]
fn cluster_must_be_initialized_exactly_once() {
    let mut replica = Replica::new();
    let rejection = replica.expect_rejection(START, Command::JoinNode(join(0)));
    assert!(matches!(rejection, Rejection::ClusterState(_)));
    assert_eq!(replica.apply_one(START, init()), Outcome::Done);
    assert!(matches!(
        replica.expect_rejection(START, init()),
        Rejection::ClusterState(_)
    ));
}

#[test]
fn node_ids_are_never_reused() {
    let mut replica = Replica::with_cluster();
    let layout = replica.machine.layout().unwrap();
    assert_eq!(
        layout.nodes.keys().map(|node| node.0).collect::<Vec<_>>(),
        (1..=6).collect::<Vec<_>>()
    );
    assert_eq!(
        replica.apply_one(START, set_node(6, NodeState::Removed)),
        Outcome::Done
    );
    let mut rejoin = join(5);
    assert!(matches!(
        replica.expect_rejection(START, Command::JoinNode(rejoin.clone())),
        Rejection::NotAllowed(_)
    ));
    rejoin.incarnation = Incarnation([99; 16]);
    assert!(
        matches!(
            replica.expect_rejection(START, Command::JoinNode(rejoin.clone())),
            Rejection::NotAllowed(_)
        ),
        "the volume still belongs to the removed node"
    );
    rejoin.volumes = vec![(VolumeId([99; 16]), 1)];
    replica.reload();
    assert_eq!(
        replica.apply_one(START, Command::JoinNode(rejoin)),
        Outcome::Joined(NodeId(7))
    );
}

#[test]
fn rejoining_changes_layout_only_for_a_new_address() {
    let mut replica = Replica::with_cluster();
    let before = replica.machine.layout().unwrap();
    assert_eq!(
        replica.apply_one(START, Command::JoinNode(join(2))),
        Outcome::Joined(NodeId(3))
    );
    assert_eq!(replica.machine.layout().unwrap().version, before.version);
    let mut moved = join(2);
    moved.address = "elsewhere:1".to_owned();
    assert_eq!(
        replica.apply_one(START, Command::JoinNode(moved.clone())),
        Outcome::Joined(NodeId(3))
    );
    let after = replica.machine.layout().unwrap();
    assert_eq!(after.version.0, before.version.0 + 1);
    assert_eq!(after.nodes[&NodeId(3)].address, "elsewhere:1");
    moved.site = "other".parse().unwrap();
    assert!(matches!(
        replica.expect_rejection(START, Command::JoinNode(moved)),
        Rejection::NotAllowed(_)
    ));
}

#[test]
fn new_incarnation_takes_over_the_volumes_of_a_node_that_is_down() {
    let mut replica = Replica::with_cluster();
    let rejoin = Command::JoinNode(JoinNode {
        incarnation: Incarnation([50; 16]),
        ..join(0)
    });
    let rejection = replica.expect_rejection(START, rejoin.clone());
    assert!(matches!(rejection, Rejection::ClusterState(_)));
    replica.apply_one(START, set_node(1, NodeState::Down));
    replica.apply_one(START, rejoin);
    let layout = replica.machine.layout().unwrap();
    assert_eq!(layout.nodes[&NodeId(1)].state, NodeState::Removed);
    assert_eq!(layout.volumes[&volume(0)].node, NodeId(7));
    assert!(layout.is_available(volume(0)));
    replica.expect_rejection(START, Command::JoinNode(join(0)));
}

#[test]
fn node_names_and_volume_ids_are_unique() {
    let mut replica = Replica::with_cluster();
    let mut other = join(0);
    other.incarnation = Incarnation([50; 16]);
    let without_volumes = JoinNode {
        volumes: Vec::new(),
        ..other.clone()
    };
    let rejection = replica.expect_rejection(START, Command::JoinNode(without_volumes));
    assert_eq!(
        rejection,
        Rejection::NameTaken {
            name: join(0).name,
            node: NodeId(1)
        }
    );
    other.name = "other-node".parse().unwrap();
    assert!(matches!(
        replica.expect_rejection(START, Command::JoinNode(other)),
        Rejection::NotAllowed(_)
    ));
    let add = |node, volume| Command::AddVolume {
        node: NodeId(node),
        volume,
        capacity_bytes: 5,
    };
    assert!(matches!(
        replica.expect_rejection(START, add(1, volume(4))),
        Rejection::NotAllowed(_)
    ));
    assert!(matches!(
        replica.expect_rejection(START, add(77, VolumeId([60; 16]))),
        Rejection::Unknown(_)
    ));
    assert_eq!(
        replica.apply_one(START, add(1, VolumeId([60; 16]))),
        Outcome::Done
    );
    assert_eq!(
        replica.machine.layout().unwrap().volumes[&VolumeId([60; 16])].node,
        NodeId(1)
    );
}

#[test]
fn commit_with_shard_on_fenced_volume_is_rejected() {
    let mut replica = Replica::with_cluster();
    let fence = |state| Command::SetVolumeState {
        volume: volume(3),
        state,
    };
    assert_eq!(
        replica.apply_one(START, Command::ForceFenceVolume { volume: volume(3) }),
        Outcome::Done
    );
    assert_eq!(
        replica.apply_one(START, fence(VolumeState::Fenced)),
        Outcome::Done
    );
    assert!(matches!(
        replica.expect_rejection(START, fence(VolumeState::Up)),
        Rejection::NotAllowed(_)
    ));
    let complete = commit_record(KEY, "a", write_id_at(START, 1));
    assert_eq!(
        replica.expect_rejection(START, as_command(complete.clone())),
        Rejection::Fenced { volume: volume(3) }
    );
    let mut partial = complete;
    partial.stripes[0].persisted = ALL & !(1 << 3);
    let (committed, _) = replica.expect_commit(START, partial);
    assert!(committed.degraded);
    assert_eq!(committed.durability, [Failures { sites: 0, nodes: 1 }]);
}

#[test]
fn fenced_volume_returns_only_through_unfence() {
    let mut replica = Replica::with_cluster();
    let state = |replica: &Replica| replica.machine.layout().unwrap().volumes[&volume(3)].state;
    let unfence = Command::UnfenceVolume { volume: volume(3) };
    assert_eq!(
        (replica.apply_one(START, unfence.clone()), state(&replica)),
        (Outcome::Done, VolumeState::Up),
        "unfencing a volume that is not fenced has no effect"
    );
    let set = |state| Command::SetVolumeState {
        volume: volume(3),
        state,
    };
    replica.apply_one(START, Command::ForceFenceVolume { volume: volume(3) });
    // State changes that were in flight when the volume was fenced do not unfence it.
    for late in [VolumeState::Down, VolumeState::ReadOnly, VolumeState::Up] {
        assert!(
            matches!(replica.expect_rejection(START, set(late)), Rejection::NotAllowed(reason) if reason.contains("node volume unfence"))
        );
    }
    assert_eq!(
        (replica.apply_one(START, unfence), state(&replica)),
        (Outcome::Done, VolumeState::Down)
    );
    replica.apply_one(START, set(VolumeState::Up));
    assert!(
        !replica
            .expect_commit(START, commit_record(KEY, "a", write_id_at(START, 1)))
            .0
            .degraded,
        "the volume is available again"
    );
}

#[test]
fn shards_on_down_nodes_do_not_contribute_to_durability() {
    let mut replica = Replica::with_cluster();
    replica.apply_one(START, set_node(1, NodeState::Down));
    let (committed, _) =
        replica.expect_commit(START, commit_record(KEY, "a", write_id_at(START, 1)));
    assert!(committed.degraded);
    replica.apply_one(START, set_node(2, NodeState::Down));
    let rejection = replica.expect_rejection(
        START,
        as_command(commit_record(KEY, "b", write_id_at(START, 2))),
    );
    assert!(
        matches!(
            rejection,
            Rejection::InsufficientRedundancy { stripe: 0, .. }
        ),
        "{rejection}"
    );
    replica.apply_one(START, set_node(1, NodeState::Up));
    replica.apply_one(START, set_node(2, NodeState::Up));
    let (committed, _) =
        replica.expect_commit(START, commit_record(KEY, "b", write_id_at(START, 3)));
    assert!(!committed.degraded);
}

#[test]
fn strict_commit_requires_full_redundancy() {
    let mut replica = Replica::with_cluster();
    let mut strict = commit_record(KEY, "a", write_id_at(START, 1));
    strict.strict = true;
    strict.stripes[0].persisted = ALL & !1;
    assert!(matches!(
        replica.expect_rejection(START, as_command(strict.clone())),
        Rejection::InsufficientRedundancy { .. }
    ));
    strict.strict = false;
    assert!(replica.expect_commit(START, strict.clone()).0.degraded);
    // A strict commit is not deduplicated to a degraded version with the same content.
    let mut strict_duplicate = commit_record(KEY, "a", write_id_at(START, 2));
    strict_duplicate.strict = true;
    let (committed, created) = replica.expect_commit(START, strict_duplicate);
    assert_eq!(
        (committed.version, committed.degraded, created),
        (VersionNumber(2), false, true)
    );
}

#[test]
fn version_is_as_durable_as_its_weakest_stripe() {
    let mut replica = Replica::with_cluster();
    let mut two_stripes = commit_record(KEY, "abcdef", write_id_at(START, 1));
    two_stripes.stripes = vec![stripe(4, ALL), stripe(2, ALL & !2)];
    let (committed, _) = replica.expect_commit(START, two_stripes);
    assert_eq!(committed.durability, [Failures { sites: 0, nodes: 1 }]);
    assert!(committed.degraded);
    let missing = missing_shards(&replica.state, None, 10).unwrap();
    assert_eq!(missing, [(write_id_at(START, 1), StripeIndex(1))]);
}

#[test]
fn retry_or_duplicate_content_returns_existing_version() {
    let mut replica = Replica::with_cluster();
    let (original, created) =
        replica.expect_commit(START, commit_record(KEY, "a", write_id_at(START, 1)));
    assert!(created);
    assert_eq!(
        replica.expect_commit(START + 9, commit_record(KEY, "a", write_id_at(START, 1))),
        (original.clone(), false)
    );
    assert_eq!(
        replica.expect_commit(START + 9, commit_record(KEY, "a", write_id_at(START, 2))),
        (original.clone(), false)
    );
    assert_eq!(
        by_write_id(&replica.state, write_id_at(START, 2)).unwrap(),
        None,
        "its shards are orphans"
    );
    let rejection = replica.expect_rejection(
        START,
        as_command(commit_record(KEY, "b", write_id_at(START, 1))),
    );
    assert!(matches!(rejection, Rejection::Malformed(_)));
    let (second, _) = replica.expect_commit(START, commit_record(KEY, "b", write_id_at(START, 3)));
    assert_eq!(second.version, VersionNumber(2));
    assert_eq!(
        lookup(&replica.state, &key(KEY), Some(VersionNumber(1))).unwrap(),
        Some(original)
    );
    assert_eq!(
        lookup(&replica.state, &key(KEY), None).unwrap(),
        Some(second)
    );
}

/// The network may delay a proposal beyond its client's timeout. The simulator found a
/// linearizability violation in which a delayed copy of an acknowledged write made old content
/// current again.
#[test]
fn deduplicated_write_never_creates_a_version_later() {
    let mut replica = Replica::with_cluster();
    let (original, _) =
        replica.expect_commit(START, commit_record(KEY, "a", write_id_at(START, 1)));
    let duplicate = commit_record(KEY, "a", write_id_at(START + 1, 2));
    assert_eq!(
        replica.expect_commit(START + 2, duplicate.clone()),
        (original.clone(), false)
    );
    let (second, _) = replica.expect_commit(
        START + 3,
        commit_record(KEY, "b", write_id_at(START + 3, 3)),
    );
    // The delayed copy arrives after a restart.
    replica.reload();
    assert_eq!(
        replica.expect_commit(START + 4, duplicate.clone()),
        (original.clone(), false)
    );
    let current_version = |replica: &Replica| {
        lookup(&replica.state, &key(KEY), None)
            .unwrap()
            .unwrap()
            .version
    };
    assert_eq!(current_version(&replica), second.version);
    // The same applies after the original version has been deleted.
    let delete = Command::Delete {
        key: key(KEY),
        version: Some(original.version),
    };
    let outcome = replica.apply_one(START + 5, delete);
    assert_eq!(outcome, deleted_outcome(&replica, vec![original.version]));
    let (deleted_version, created) = replica.expect_commit(START + 6, duplicate);
    assert_eq!(
        (
            deleted_version.version,
            deleted_version.deleted.is_some(),
            created
        ),
        (original.version, true, false)
    );
    assert_eq!(current_version(&replica), second.version);
}

#[test]
fn deduplication_records_expire_with_the_write_window() {
    let mut replica = Replica::with_cluster();
    replica.expect_commit(START, commit_record(KEY, "a", write_id_at(START, 1)));
    let dedup_rows = |replica: &Replica| replica.state.keys().filter(|key| key[0] == 0x15).count();
    for number in 2..12 {
        replica.expect_commit(
            START + number,
            commit_record(KEY, "a", write_id_at(START + number, number)),
        );
    }
    assert_eq!(dedup_rows(&replica), 10);
    let later = START + WRITE_WINDOW_MILLIS + 1_000;
    for number in 12..17 {
        replica.expect_commit(
            later + number,
            commit_record(KEY, "a", write_id_at(later + number, number)),
        );
    }
    assert_eq!(dedup_rows(&replica), 5, "the expired rows were removed");
    let late = replica.expect_rejection(
        later + 20,
        as_command(commit_record(KEY, "b", write_id_at(START + 2, 2))),
    );
    assert!(matches!(late, Rejection::WriteExpired { .. }), "{late:?}");
}

/// Returns a commit record for the content "a" in which shard `lost` is not persisted.
fn commit_without_shard(lost: u8, number: u64) -> CommitRecord {
    let mut fresh = commit_record(KEY, "a", write_id_at(START, number));
    fresh.stripes[0].persisted = ALL & !(1 << lost);
    fresh
}

#[test]
fn write_is_not_deduplicated_to_a_less_durable_version() {
    let fence = |node| Command::ForceFenceVolume {
        volume: volume(node),
    };
    let mut replica = Replica::with_cluster();
    let (old, _) = replica.expect_commit(START, commit_record(KEY, "a", write_id_at(START, 1)));
    assert!(!old.degraded);
    assert_eq!(replica.apply_one(START, fence(3)), Outcome::Done);
    // The new write is no more durable than the existing version, so it is deduplicated. The
    // outcome reports the current durability.
    let (duplicate, created) = replica.expect_commit(START, commit_without_shard(3, 2));
    assert_eq!((duplicate.version, created), (VersionNumber(1), false));
    assert_eq!(
        (duplicate.durability, duplicate.degraded),
        (vec![Failures { sites: 0, nodes: 1 }], true)
    );
    assert_eq!(
        lookup(&replica.state, &key(KEY), None).unwrap(),
        Some(old),
        "the stored record is unchanged"
    );
    // A version below the minimum durability is never used for deduplication.
    assert_eq!(replica.apply_one(START, fence(0)), Outcome::Done);
    let mut below_minimum = commit_without_shard(3, 3);
    below_minimum.stripes[0].persisted &= !1;
    assert!(matches!(
        replica.expect_rejection(START, as_command(below_minimum)),
        Rejection::InsufficientRedundancy { .. }
    ));
    // A write that is more durable than the existing version creates a new version.
    let spare = VolumeId([60; 16]);
    let add = Command::AddVolume {
        node: NodeId(4),
        volume: spare,
        capacity_bytes: 1 << 40,
    };
    assert_eq!(replica.apply_one(START, add), Outcome::Done);
    let mut fresh = commit_without_shard(0, 4);
    fresh.stripes[0].placement[3] = spare;
    let (fresh, created) = replica.expect_commit(START, fresh);
    assert_eq!((fresh.version, created), (VersionNumber(2), true));
    assert_eq!(fresh.durability, [Failures { sites: 0, nodes: 1 }]);
    assert!(
        by_write_id(&replica.state, write_id_at(START, 4))
            .unwrap()
            .is_some(),
        "its shards are referenced"
    );
}

#[test]
fn strict_commit_is_not_deduplicated_during_an_outage() {
    let mut replica = Replica::with_cluster();
    replica.expect_commit(START, commit_record(KEY, "a", write_id_at(START, 1)));
    replica.apply_one(START, set_node(1, NodeState::Down));
    let mut strict = commit_without_shard(0, 2);
    strict.strict = true;
    assert!(matches!(
        replica.expect_rejection(START, as_command(strict)),
        Rejection::InsufficientRedundancy { .. }
    ));
    let (committed, created) = replica.expect_commit(START, commit_without_shard(0, 3));
    assert_eq!(
        (committed.version, committed.degraded, created),
        (VersionNumber(1), true, false)
    );
}

#[test]
fn write_is_not_deduplicated_to_a_weaker_profile() {
    let mut replica = Replica::with_cluster();
    let one_node = DurabilityTarget::single(Failures { sites: 0, nodes: 1 });
    let weak_profile = Profile {
        name: "weak".parse().unwrap(),
        durability_target: one_node.clone(),
        minimum_durability: one_node,
        ..profile()
    };
    assert_eq!(
        replica.apply_one(
            START,
            Command::SetProfile {
                profile: weak_profile.clone(),
                make_default: false
            }
        ),
        Outcome::Done
    );
    let mut old = commit_without_shard(5, 1);
    old.profile = weak_profile.name.clone();
    let (old, _) = replica.expect_commit(START, old);
    assert!(
        !old.degraded,
        "the version meets the target of its own profile"
    );
    // This write is no more durable than the existing version. However, that version meets the
    // target of its weaker profile, so deduplication would report the write as fully redundant. The
    // write therefore creates a degraded version.
    let (fresh, created) = replica.expect_commit(START, commit_without_shard(4, 2));
    assert_eq!(
        (fresh.version, fresh.degraded, created),
        (VersionNumber(2), true, true)
    );
    let (redundant, created) =
        replica.expect_commit(START, commit_record(KEY, "a", write_id_at(START, 3)));
    assert_eq!(
        (redundant.version, redundant.degraded, created),
        (VersionNumber(3), false, true)
    );
    // A write with the weaker profile is deduplicated to the stronger version.
    let mut duplicate = commit_record(KEY, "a", write_id_at(START, 4));
    duplicate.profile = weak_profile.name;
    assert_eq!(replica.expect_commit(START, duplicate), (redundant, false));
}

#[test]
fn write_is_rejected_after_the_write_window() {
    let mut replica = Replica::with_cluster();
    let late = START + WRITE_WINDOW_MILLIS;
    let (_, created) = replica.expect_commit(late, commit_record(KEY, "a", write_id_at(START, 1)));
    assert!(
        created,
        "the last millisecond of the write window is accepted"
    );
    assert_eq!(
        replica.expect_rejection(
            late + 1,
            as_command(commit_record(KEY, "b", write_id_at(START, 2)))
        ),
        Rejection::WriteExpired {
            started_at_ms: START,
            horizon_ms: START + 1
        }
    );
    // A leader with a slower clock does not reopen the window.
    let rejection = replica.expect_rejection(
        START,
        as_command(commit_record(KEY, "b", write_id_at(START, 2))),
    );
    assert!(matches!(rejection, Rejection::WriteExpired { .. }));
    assert_eq!(replica.machine.time(), WallMillis(late + 1));
    // A retry of a write that was committed in time succeeds even after the window.
    let (_, created) =
        replica.expect_commit(late + 99, commit_record(KEY, "a", write_id_at(START, 1)));
    assert!(!created);
}

#[test]
fn write_from_far_future_is_rejected_as_clock_error() {
    let mut replica = Replica::with_cluster();
    let id = write_id_at(START + WRITE_WINDOW_MILLIS + 1, 1);
    let rejection = replica.expect_rejection(START, as_command(commit_record(KEY, "a", id)));
    assert!(
        matches!(&rejection, Rejection::ClockAhead { .. }),
        "{rejection}"
    );
    assert!(
        rejection
            .to_string()
            .contains("writer's clock is 24 hours ahead"),
        "{rejection}"
    );
}

#[test]
fn inconsistent_commit_record_is_rejected() {
    let mut replica = Replica::with_cluster();
    let valid = commit_record(KEY, "abcdef", write_id_at(START, 1));
    type Mutation = (&'static str, fn(&mut CommitRecord));
    let mutations: Vec<Mutation> = vec![
        ("understated size", |commit| {
            commit.stripes = vec![stripe(2 * commit.size_bytes + 17, ALL)]
        }),
        ("size", |commit| commit.size_bytes = 1 << 41),
        ("extent", |commit| {
            commit.encryption.extent.length = commit.size_bytes + 1
        }),
        ("no stripe", |commit| commit.stripes.clear()),
        ("code", |commit| commit.code = Code::new(3, 3).unwrap()),
        ("short placement", |commit| {
            commit.stripes[0].placement.truncate(5)
        }),
        ("bits beyond the code", |commit| {
            commit.stripes[0].persisted |= 1 << 6
        }),
        ("unknown volume", |commit| {
            commit.stripes[0].placement[1] = VolumeId([200; 16])
        }),
        ("empty last stripe", |commit| {
            commit.stripes = vec![stripe(6, ALL), stripe(0, ALL)]
        }),
        ("long stripe", |commit| {
            commit.stripes = vec![stripe(16 << 20, ALL)];
            commit.size_bytes = 16 << 20;
        }),
        ("oversized details", |commit| {
            commit.encryption.details = vec![1; 2 << 10].into()
        }),
        ("oversized study attributes", |commit| {
            commit.encryption.study = vec![1; 19 << 10].into()
        }),
        ("no key", |commit| commit.encryption.key.clear()),
    ];
    for (name, mutate) in mutations {
        let mut invalid = valid.clone();
        mutate(&mut invalid);
        let rejection = replica.expect_rejection(START, as_command(invalid));
        assert!(
            matches!(rejection, Rejection::Malformed(_)),
            "{name}: {rejection}"
        );
    }
    let mut unknown = valid.clone();
    unknown.profile_version = 2;
    assert!(matches!(
        replica.expect_rejection(START, as_command(unknown)),
        Rejection::Unknown(_)
    ));
    let digest = replica.machine.digest();
    assert!(
        by_write_id(&replica.state, valid.write_id)
            .unwrap()
            .is_none()
    );
    assert!(replica.expect_commit(START, valid).1);
    assert_ne!(replica.machine.digest(), digest);
}

#[test]
fn empty_content_is_one_empty_stripe() {
    let mut replica = Replica::with_cluster();
    let (committed, _) =
        replica.expect_commit(START, commit_record(KEY, "", write_id_at(START, 1)));
    assert_eq!(
        (committed.commit.size_bytes, committed.commit.stripes.len()),
        (0, 1)
    );
}

#[test]
fn delete_reports_versions_and_keeps_tombstones() {
    let mut replica = Replica::with_cluster();
    for (number, content) in (1..).zip(["a", "b", "c"]) {
        replica.expect_commit(
            START,
            commit_record(KEY, content, write_id_at(START, number)),
        );
    }
    let delete = |version: Option<u32>| Command::Delete {
        key: key(KEY),
        version: version.map(VersionNumber),
    };
    let outcome = replica.apply_one(START, delete(Some(3)));
    assert_eq!(outcome, deleted_outcome(&replica, vec![VersionNumber(3)]));
    let index = LogIndex(replica.index);
    let outcome = replica.apply_one(START, delete(Some(3)));
    assert_eq!(outcome, deleted_outcome(&replica, Vec::new()));
    assert_eq!(
        lookup(&replica.state, &key(KEY), None)
            .unwrap()
            .unwrap()
            .version,
        VersionNumber(2)
    );
    assert_eq!(
        lookup(&replica.state, &key(KEY), Some(VersionNumber(3))).unwrap(),
        None
    );
    assert_eq!(
        by_write_id(&replica.state, write_id_at(START, 3))
            .unwrap()
            .unwrap()
            .deleted,
        Some(Deletion {
            index,
            origin: origin()
        })
    );
    assert_eq!(
        deleted_writes(&replica.state, None, 9).unwrap(),
        [(index, write_id_at(START, 3))]
    );
    let outcome = replica.apply_one(START, delete(None));
    assert_eq!(
        outcome,
        deleted_outcome(&replica, vec![VersionNumber(1), VersionNumber(2)])
    );
    assert!(matches!(
        replica.expect_rejection(START, delete(Some(4))),
        Rejection::NotFound(_)
    ));
    assert_eq!(lookup(&replica.state, &key(KEY), None).unwrap(), None);
    // Version numbers are not reused, and deleted content can be written again.
    let (committed, created) =
        replica.expect_commit(START, commit_record(KEY, "c", write_id_at(START, 4)));
    assert_eq!((committed.version, created), (VersionNumber(4), true));
    // Retrying the deleted write does not restore it.
    let (old, created) =
        replica.expect_commit(START, commit_record(KEY, "c", write_id_at(START, 3)));
    assert_eq!(
        (old.version, deleted_at(&old), created),
        (VersionNumber(3), Some(index), false)
    );
}

#[test]
fn unachievable_profile_is_rejected() {
    let mut replica = Replica::with_cluster();
    let set = |profile: Profile| Command::SetProfile {
        profile,
        make_default: false,
    };
    let impossible = Profile {
        durability_target: DurabilityTarget::single(Failures { sites: 3, nodes: 0 }),
        ..profile()
    };
    assert!(matches!(
        replica.expect_rejection(START, set(impossible)),
        Rejection::TargetUnachievable(_)
    ));
    let minimum_above_target = Profile {
        minimum_durability: DurabilityTarget::single(Failures { sites: 2, nodes: 0 }),
        ..profile()
    };
    assert!(matches!(
        replica.expect_rejection(START, set(minimum_above_target)),
        Rejection::TargetUnachievable(_)
    ));
}

#[test]
fn profile_update_applies_to_writes_with_older_profile_version() {
    let mut replica = Replica::with_cluster();
    let set = |profile: Profile| Command::SetProfile {
        profile,
        make_default: false,
    };
    let version = replica.machine.layout().unwrap().version;
    assert_eq!(replica.apply_one(START, set(profile())), Outcome::Done);
    assert_eq!(
        replica.machine.layout().unwrap().version,
        version,
        "nothing changed"
    );
    let stronger = Profile {
        minimum_durability: profile().durability_target,
        ..profile()
    };
    assert_eq!(replica.apply_one(START, set(stronger)), Outcome::Done);
    assert_eq!(
        replica.machine.layout().unwrap().profiles[&profile().name].version,
        2
    );
    replica.reload();
    assert_eq!(
        replica.machine.layout().unwrap().profiles[&profile().name].version,
        2
    );
    // A coordinator that still uses profile version 1 must meet the minimum durability of
    // version 2.
    let mut old = commit_record(KEY, "a", write_id_at(START, 1));
    assert!(replica.expect_commit(START, old.clone()).1);
    old = commit_record(KEY, "b", write_id_at(START, 2));
    old.stripes[0].persisted = ALL & !1;
    assert!(matches!(
        replica.expect_rejection(START, as_command(old)),
        Rejection::InsufficientRedundancy { .. }
    ));
}

#[test]
fn stripes_on_volume_are_paged_in_placement_order() {
    let mut replica = Replica::with_cluster();
    for number in 0..10 {
        let mut commit = commit_record(
            &format!("main/1.2/1.3/1.{number}"),
            "abc",
            write_id_at(START, number),
        );
        if number % 2 == 1 {
            commit.stripes[0].placement.rotate_left(1);
        }
        replica.expect_commit(START, commit);
    }
    let mut stripes = Vec::new();
    let mut after = None;
    loop {
        let page = stripes_on(&replica.state, volume(2), after, 3).unwrap();
        let Some(last) = page.last() else { break };
        after = Some(last.position);
        stripes.extend(page);
    }
    assert_eq!(stripes.len(), 10);
    assert!(
        stripes
            .windows(2)
            .all(|pair| pair[0].position < pair[1].position)
    );
    assert_eq!(stripes[0].shards, [ShardIndex(2)]);
    assert_eq!(stripes[9].shards, [ShardIndex(1)]);
    assert!(
        stripes_on(&replica.state, VolumeId([77; 16]), None, 3)
            .unwrap()
            .is_empty()
    );
}

#[test]
fn digest_mismatch_stops_the_replica() {
    let mut replica = Replica::with_cluster();
    let compare = |index, digest| Command::CompareDigest {
        index: LogIndex(index),
        digest,
    };
    assert_eq!(
        replica.apply_one(START, compare(1, replica.machine.digest())),
        Outcome::Done
    );
    assert_eq!(
        replica.apply_one(START, compare(999_999, Digest::of(b"?"))),
        Outcome::Done,
        "an unknown index is not compared"
    );
    let entry = entry(START, vec![compare(1, Digest::of(b"?"))]);
    assert!(matches!(
        replica.try_apply(&[entry]),
        Err(Error::Diverged {
            index: LogIndex(1),
            ..
        })
    ));
}

#[test]
fn digests_of_recent_entries_are_kept() {
    let mut replica = Replica::with_cluster();
    let first_digest = (LogIndex(1), replica.machine.digest());
    let recorded_digest =
        |replica: &Replica, index| digest_at(&replica.state, LogIndex(index)).unwrap();
    assert_eq!(recorded_digest(&replica, 0), None);
    assert_eq!(recorded_digest(&replica, 1), Some(first_digest));
    // Entries 2 and 3 are internal to Raft and do not change the digest.
    replica.index = 3;
    replica.apply(START, Vec::new());
    let fourth = (LogIndex(4), replica.machine.digest());
    assert_eq!(
        (recorded_digest(&replica, 3), recorded_digest(&replica, 4)),
        (Some(first_digest), Some(fourth))
    );
    // When the ring of digest slots wraps around, the digest of entry 1 is overwritten. Entry 3
    // shared that digest.
    replica.index = 4_096;
    replica.apply(START, Vec::new());
    assert_eq!(
        (recorded_digest(&replica, 1), recorded_digest(&replica, 3)),
        (None, None)
    );
    assert_eq!(recorded_digest(&replica, 4), Some(fourth));
}

#[test]
fn applying_an_index_twice_fails() {
    let mut replica = Replica::with_cluster();
    replica.index -= 1;
    let entry = entry(START, Vec::new());
    assert!(matches!(
        replica.try_apply(&[entry]),
        Err(Error::Order { .. })
    ));
}

#[test]
fn record_with_newer_format_stops_the_replica() {
    let mut replica = Replica::with_cluster();
    for value in replica.state.values_mut().filter(|value| !value.is_empty()) {
        value[0] = 2;
    }
    let loaded = pacsvault_catalog::Machine::load(&replica.state);
    assert!(matches!(loaded, Err(Error::Format { format: 2, .. })));
}

#[test]
fn catalog_with_unsupported_cluster_version_is_not_loaded() {
    for version in COMMANDS_VERSION + 1..=COMMANDS_VERSION + 4 {
        let mut replica = Replica::with_cluster();
        let meta = replica
            .state
            .values_mut()
            .next()
            .expect("the meta record has the lowest key");
        *meta = encode_framed(&v1::Meta {
            format: version,
            ..decode_framed("meta record", meta).unwrap()
        });
        assert_eq!(
            pacsvault_catalog::Machine::load(&replica.state).err(),
            Some(Error::Version { version })
        );
    }
}

#[test]
fn receipt_decodes_only_its_exact_encoding() {
    let mut replica = Replica::with_cluster();
    let (committed, _) =
        replica.expect_commit(START, commit_record(KEY, "a", write_id_at(START, 1)));
    let receipt = Receipt::new(&committed, &details(), &replica.machine.layout().unwrap());
    assert_eq!(receipt.stripes[0].shards.len(), usize::from(NODES));
    let bytes = receipt.encode();
    assert_eq!(Receipt::decode(&bytes), Ok(receipt.clone()));
    let text = receipt.to_string();
    for part in [KEY, "any one site", "site-0 2", "standard version 1"] {
        assert!(text.contains(part), "{part} in {text}");
    }
    assert!(
        Receipt::decode(&[&bytes[..], &[0xf8, 0x07, 1]].concat()).is_err(),
        "an unknown field"
    );
    assert!(
        Receipt::decode(&[&[9], &bytes[1..]].concat()).is_err(),
        "an unknown format"
    );
}

/// A view that serves the first `reads` reads from `before`, and all later reads from `after`.
struct SwitchingView {
    before: State,
    after: State,
    reads: AtomicUsize,
}

impl SwitchingView {
    fn next_state(&self) -> &State {
        let exhausted = self
            .reads
            .try_update(Ordering::SeqCst, Ordering::SeqCst, |remaining| {
                remaining.checked_sub(1)
            })
            .is_err();
        if exhausted { &self.after } else { &self.before }
    }
}

impl View for SwitchingView {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, ViewError> {
        View::get(self.next_state(), key)
    }

    fn scan(
        &self,
        from: &[u8],
        to: &[u8],
        limit: usize,
    ) -> Result<Vec<(Vec<u8>, Vec<u8>)>, ViewError> {
        self.next_state().scan(from, to, limit)
    }

    fn last(&self, from: &[u8], to: &[u8]) -> Result<Option<(Vec<u8>, Vec<u8>)>, ViewError> {
        self.next_state().last(from, to)
    }
}

#[test]
fn concurrent_delete_does_not_hide_other_versions() {
    let mut replica = Replica::with_cluster();
    let (old, _) = replica.expect_commit(START, commit_record(KEY, "a", write_id_at(START, 1)));
    replica.expect_commit(START, commit_record(KEY, "b", write_id_at(START, 2)));
    let before = replica.state.clone();
    replica.apply_one(
        START,
        Command::Delete {
            key: key(KEY),
            version: Some(VersionNumber(2)),
        },
    );
    for reads in 0..8 {
        let view = || SwitchingView {
            before: before.clone(),
            after: replica.state.clone(),
            reads: AtomicUsize::new(reads),
        };
        let found = lookup(&view(), &key(KEY), Some(VersionNumber(1))).unwrap();
        assert_eq!(found.as_ref(), Some(&old), "after {reads} reads");
        assert_eq!(
            by_write_id(&view(), write_id_at(START, 1))
                .unwrap()
                .as_ref(),
            Some(&old),
            "after {reads} reads"
        );
    }
}
