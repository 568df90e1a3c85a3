//! Tests the catalog's rules for repair: relocation, corruption reports, quarantine, re-encoding,
//! node removal, drains and stripe totals.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::collections::BTreeMap;

use pacsvault_catalog::{
    Machine, Overlay,
    objects::{by_write_id, list, lookup},
    repair::{
        deleted_writes, group_stripes, groups, missing_shards, quarantined, quarantined_stripe,
        stripe_state, stripes_on, totals_by_volume,
    },
    tiering::{study_profile, study_profiles},
};
use pacsvault_model::{
    catalog::{
        CommitRecord, CommittedVersion, Error,
        command::{
            COMMANDS_VERSION, Command, DrainTarget, JoinNode, Outcome, Rejection, Relocate, Replace,
        },
        query::ListScope,
    },
    health::StripeTotals,
    ids::{
        Digest, Incarnation, LogIndex, NodeId, ShardIndex, StripeIndex, VersionNumber, VolumeId,
        WallMillis, WriteId,
    },
    layout::{
        DurabilityTarget, Failures, NodeState, Profile, Roles, VolumeState, profile::Code,
        survival::covers,
    },
    origin::{Origin, Principal, RequestId},
    shard::ShardId,
    wire::Proposal,
};

use crate::catalog_support::{
    ALL, NODES, Replica, START, commit_record, deleted_at, encryption, entry, join, key, profile,
    spare, stripe, volume, write_id_at,
};

const KEY: &str = "main/1.2/1.3/1.4";
const FIRST_STRIPE: StripeIndex = StripeIndex(0);

fn set_node(node: u64, state: NodeState) -> Command {
    Command::SetNodeState {
        node: NodeId(node),
        state,
    }
}

fn force_removal(node: u64) -> Command {
    Command::ForceRemoveNode { node: NodeId(node) }
}

fn force_fence(volume: VolumeId) -> Command {
    Command::ForceFenceVolume { volume }
}

fn set_volume(volume: VolumeId, state: VolumeState) -> Command {
    Command::SetVolumeState { volume, state }
}

/// Returns a replica with one fully redundant stripe that contains "abcd", and the ID of its write.
fn replica_with_object() -> (Replica, WriteId) {
    let mut replica = Replica::with_cluster();
    let id = write_id_at(START, 1);
    replica.expect_commit(START, commit_record(KEY, "abcd", id));
    (replica, id)
}

fn load_version(replica: &Replica, id: WriteId) -> CommittedVersion {
    by_write_id(&replica.state, id).unwrap().unwrap()
}

/// Returns a relocation of the first stripe that expects the stripe's current state.
fn relocate(replica: &Replica, id: WriteId, moves: &[(u8, VolumeId)]) -> Relocate {
    let stripe = &load_version(replica, id).commit.stripes[0];
    Relocate {
        write_id: id,
        stripe: FIRST_STRIPE,
        expected: stripe.placement.clone(),
        persisted: stripe.persisted,
        moves: moves
            .iter()
            .map(|(shard, volume)| (ShardIndex(*shard), *volume))
            .collect(),
        not_after: WallMillis(u64::MAX),
    }
}

#[test]
fn relocation_is_rejected_after_its_deadline() {
    let (mut replica, id) = replica_with_object();
    let moves = [(0, spare(0))];
    replica.add_spare(0);
    let with_deadline = |replica: &Replica| Relocate {
        not_after: WallMillis(START + 10),
        ..relocate(replica, id, &moves)
    };
    let relocation = with_deadline(&replica);
    let rejection = replica.expect_rejection(START + 11, Command::Relocate(relocation));
    assert!(
        matches!(rejection, Rejection::NotAllowed(_)),
        "{rejection:?}"
    );
    assert_eq!(
        load_version(&replica, id).commit.stripes[0].placement[0],
        volume(0)
    );
    // Cluster time never moves backward, so an entry with an earlier timestamp is also rejected.
    let retry = with_deadline(&replica);
    assert!(matches!(
        replica.expect_rejection(START, Command::Relocate(retry)),
        Rejection::NotAllowed(_)
    ));
    let in_time = Relocate {
        not_after: WallMillis(START + 11),
        ..relocate(&replica, id, &moves)
    };
    assert_eq!(
        replica.apply_one(START + 11, Command::Relocate(in_time)),
        Outcome::Done
    );
}

#[test]
fn commit_retried_after_repair_reports_current_durability() {
    let (mut replica, id) = replica_with_object();
    [0, 3].into_iter().for_each(|node| replica.add_spare(node));
    let retry = load_version(&replica, id).commit;
    let original_durability = vec![
        Failures { sites: 1, nodes: 0 },
        Failures { sites: 0, nodes: 2 },
    ];
    let reported_durability = |replica: &mut Replica| {
        let (committed, created) = replica.expect_commit(START, retry.clone());
        assert!(!created);
        (committed.durability, committed.degraded)
    };
    assert_eq!(
        reported_durability(&mut replica),
        (original_durability.clone(), false)
    );
    // Sites 1 and 2 go down. The shards of site 1 are rebuilt in site 0, which then has four of the
    // six shards.
    for node in [2, 3, 5, 6] {
        let down = Command::SetNodeState {
            node: NodeId(node),
            state: NodeState::Down,
        };
        assert_eq!(replica.apply_one(START, down), Outcome::Done);
    }
    expect_relocation_applied(&mut replica, id, &[(1, spare(0)), (4, spare(3))]);
    assert_eq!(
        reported_durability(&mut replica),
        (vec![Failures { sites: 0, nodes: 1 }], true),
        "site 0 has too many shards for the stripe to survive its loss"
    );
    let stored = load_version(&replica, id);
    assert_eq!(
        stored.durability, original_durability,
        "the recorded durability is kept, because the former locations still have copies"
    );
    // The sites return, and the shards move back.
    for node in [2, 3, 5, 6] {
        let up = Command::SetNodeState {
            node: NodeId(node),
            state: NodeState::Up,
        };
        assert_eq!(replica.apply_one(START, up), Outcome::Done);
    }
    expect_relocation_applied(&mut replica, id, &[(1, volume(1)), (4, volume(4))]);
    assert_eq!(
        reported_durability(&mut replica),
        (original_durability.clone(), false)
    );
}

fn expect_relocation_rejected(
    replica: &mut Replica,
    id: WriteId,
    moves: &[(u8, VolumeId)],
) -> Rejection {
    let command = Command::Relocate(relocate(replica, id, moves));
    replica.expect_rejection(START, command)
}

fn expect_relocation_applied(replica: &mut Replica, id: WriteId, moves: &[(u8, VolumeId)]) {
    let command = Command::Relocate(relocate(replica, id, moves));
    assert_eq!(replica.apply_one(START, command), Outcome::Done);
}

fn report_corruption(volume: VolumeId, id: WriteId, shards: &[u8]) -> Command {
    let shards = shards.iter().map(|shard| ShardId {
        write_id: id,
        stripe: FIRST_STRIPE,
        shard: ShardIndex(*shard),
    });
    Command::ReportCorruption {
        volume,
        shards: shards.collect(),
    }
}

fn quarantine(id: WriteId) -> Command {
    Command::Quarantine {
        write_id: id,
        stripe: FIRST_STRIPE,
        reason: "too few shards".to_owned(),
    }
}

fn replacement_for(replaces: WriteId, number: u64) -> Replace {
    let encryption = encryption(&key(KEY), replaces);
    let commit = CommitRecord {
        encryption,
        ..commit_record(KEY, "abcd", write_id_at(START, number))
    };
    Replace {
        commit,
        version: VersionNumber(1),
        replaces,
    }
}

/// The thief of a removed node joins again with an empty data directory, through a member that does
/// not know of the removal yet.
#[test]
fn keys_of_a_removed_node_cannot_join_again() {
    let mut replica = Replica::with_cluster();
    let join_with = |key: &[u8], incarnation| {
        Command::JoinNode(JoinNode {
            key: Some(Digest::of(key)),
            incarnation,
            volumes: Vec::new(),
            ..join(0)
        })
    };
    let keys: [&[u8]; 2] = [b"first", b"renewed"];
    for key in keys {
        replica.apply_one(START, join_with(key, join(0).incarnation));
    }
    replica.apply_one(START, set_node(1, NodeState::Removed));
    replica.reload();
    let empty_directory = Incarnation([99; 16]);
    for key in keys {
        let rejection = replica.expect_rejection(START, join_with(key, empty_directory));
        assert!(rejection.to_string().contains("revoked"), "{rejection}");
    }
    let outcome = replica.apply_one(START, join_with(b"new", empty_directory));
    assert!(matches!(outcome, Outcome::Joined(_)), "{outcome:?}");
}

#[test]
fn cluster_version_activates_only_when_all_members_support_it() {
    let mut replica = Replica::with_cluster();
    assert_eq!(
        replica.apply_one(START, Command::Activate { version: 1 }),
        Outcome::Done,
        "version 1 is already active"
    );
    assert!(
        matches!(
            replica.expect_rejection(START, Command::Activate { version: 0 }),
            Rejection::NotAllowed(_)
        ),
        "the version cannot decrease"
    );
    replica.apply_one(START, set_node(1, NodeState::Removed));
    let version = COMMANDS_VERSION + 1;
    for node in 1..NODES {
        let rejection = replica.expect_rejection(START, Command::Activate { version });
        assert!(
            rejection
                .to_string()
                .contains(&format!("node node-{node} supports only cluster version 1"))
        );
        replica.apply_one(
            START,
            Command::JoinNode(JoinNode {
                version,
                ..join(node)
            }),
        );
    }
    // The removed node does not block activation. This build does not support the version, so the
    // replica stops regardless of what the members reported.
    let stopped = replica.try_apply(&[entry(START, vec![Command::Activate { version }])]);
    assert_eq!(stopped, Err(Error::Version { version }));
    let mut empty = Replica::new();
    empty.apply_one(START, crate::catalog_support::init());
    assert!(
        matches!(
            empty.expect_rejection(START, Command::Activate { version }),
            Rejection::NotAllowed(_)
        ),
        "the cluster has no members"
    );
}

#[test]
fn rejoining_preserves_node_and_volume_states() {
    let mut replica = Replica::with_cluster();
    for state in [
        NodeState::Suspect,
        NodeState::Down,
        NodeState::Lost,
        NodeState::Suspect,
    ] {
        assert_eq!(replica.apply_one(START, set_node(2, state)), Outcome::Done);
    }
    replica.apply_one(START, set_volume(volume(1), VolumeState::Down));
    replica.apply_one(START, Command::JoinNode(join(1)));
    let layout = replica.machine.layout().unwrap();
    assert_eq!(layout.nodes[&NodeId(2)].state, NodeState::Suspect);
    assert_eq!(layout.volumes[&volume(1)].state, VolumeState::Down);
    replica.apply_one(START, set_node(2, NodeState::Up));
    assert!(
        !replica.machine.layout().unwrap().is_available(volume(1)),
        "the volume is down"
    );
    replica.apply_one(START, set_volume(volume(1), VolumeState::ReadOnly));
    assert!(replica.machine.layout().unwrap().is_available(volume(1)));
}

#[test]
fn relocation_updates_indexes_and_totals() {
    let (mut replica, id) = replica_with_object();
    replica.add_spare(0);
    let before = groups(&replica.state).unwrap();
    assert_eq!(before.len(), 1);
    assert_eq!(
        before[0].totals,
        StripeTotals {
            stripes: 1,
            content_bytes: 4,
            shard_bytes: 5
        }
    );
    expect_relocation_applied(&mut replica, id, &[(0, spare(0))]);
    let moved = load_version(&replica, id);
    assert_eq!(moved.commit.stripes[0].placement[0], spare(0));
    assert_eq!(
        moved.relocations[&FIRST_STRIPE].former,
        BTreeMap::from([(ShardIndex(0), volume(0))])
    );
    assert_eq!(
        moved.relocations[&FIRST_STRIPE].index,
        LogIndex(replica.index)
    );
    assert_eq!(
        lookup(&replica.state, &key(KEY), None).unwrap(),
        Some(moved)
    );
    let after = groups(&replica.state).unwrap();
    assert_eq!(
        after.iter().map(|group| group.totals).collect::<Vec<_>>(),
        [before[0].totals],
        "one group, one stripe"
    );
    assert_ne!(after[0].placement, before[0].placement);
    assert_eq!(
        (after[0].volumes[0], after[0].code),
        (spare(0), profile().code)
    );
    assert_eq!(stripes_on(&replica.state, volume(0), None, 9).unwrap(), []);
    assert_eq!(
        stripes_on(&replica.state, spare(0), None, 9).unwrap().len(),
        1
    );
    assert_eq!(
        group_stripes(&replica.state, before[0].placement, None, 9).unwrap(),
        []
    );
    assert_eq!(
        group_stripes(&replica.state, after[0].placement, None, 9).unwrap(),
        [(id, FIRST_STRIPE)]
    );
    assert_eq!(totals_by_volume(&after)[&spare(0)], before[0].totals);
    // Move the shard back. The spare volume is now its former location.
    expect_relocation_applied(&mut replica, id, &[(0, volume(0))]);
    let state = stripe_state(&replica.state, id, FIRST_STRIPE)
        .unwrap()
        .unwrap();
    assert_eq!(
        (state.volumes[0], state.former[&ShardIndex(0)]),
        (volume(0), spare(0))
    );
    assert_eq!(groups(&replica.state).unwrap(), before);
}

#[test]
fn relocation_of_missing_or_changed_stripe_is_rejected() {
    let (mut replica, id) = replica_with_object();
    replica.add_spare(0);
    let relocation = relocate(&replica, id, &[(0, spare(0))]);
    let mut nonexistent = Relocate {
        write_id: write_id_at(START, 77),
        ..relocation.clone()
    };
    assert!(matches!(
        replica.expect_rejection(START, Command::Relocate(nonexistent.clone())),
        Rejection::NotFound(_)
    ));
    nonexistent = Relocate {
        stripe: StripeIndex(1),
        ..relocation.clone()
    };
    assert!(matches!(
        replica.expect_rejection(START, Command::Relocate(nonexistent)),
        Rejection::NotFound(_)
    ));
    let stale = Relocate {
        persisted: ALL & !1,
        ..relocation.clone()
    };
    assert!(matches!(
        replica.expect_rejection(START, Command::Relocate(stale)),
        Rejection::Changed(_)
    ));
    assert_eq!(
        replica.apply_one(START, Command::Relocate(relocation.clone())),
        Outcome::Done
    );
    assert!(
        matches!(
            replica.expect_rejection(START, Command::Relocate(relocation.clone())),
            Rejection::Changed(_)
        ),
        "the placement has changed"
    );
    replica.apply_one(
        START,
        Command::Delete {
            key: key(KEY),
            version: None,
        },
    );
    assert!(
        matches!(
            replica.expect_rejection(START, Command::Relocate(relocation)),
            Rejection::NotFound(_)
        ),
        "the version was deleted"
    );
}

#[test]
fn relocation_with_invalid_moves_is_rejected() {
    let (mut replica, id) = replica_with_object();
    (0..3).for_each(|node| replica.add_spare(node));
    let malformed = |rejection: &Rejection| matches!(rejection, Rejection::Malformed(_));
    assert!(malformed(&expect_relocation_rejected(
        &mut replica,
        id,
        &[]
    )));
    assert!(malformed(&expect_relocation_rejected(
        &mut replica,
        id,
        &[(6, spare(0))]
    )));
    assert!(malformed(&expect_relocation_rejected(
        &mut replica,
        id,
        &[(0, spare(0)), (0, spare(0))]
    )));
    let unknown = expect_relocation_rejected(&mut replica, id, &[(0, VolumeId([99; 16]))]);
    assert!(matches!(unknown, Rejection::Unknown(_)));
    replica.apply_one(START, force_fence(spare(1)));
    assert_eq!(
        expect_relocation_rejected(&mut replica, id, &[(1, spare(1))]),
        Rejection::Fenced { volume: spare(1) }
    );
    replica.apply_one(START, set_volume(spare(0), VolumeState::Down));
    assert!(
        matches!(
            expect_relocation_rejected(&mut replica, id, &[(0, spare(0))]),
            Rejection::NotAllowed(_)
        ),
        "the volume is down"
    );
    replica.apply_one(START, set_node(3, NodeState::Down));
    assert!(
        matches!(
            expect_relocation_rejected(&mut replica, id, &[(2, spare(2))]),
            Rejection::NotAllowed(_)
        ),
        "the node is down"
    );
    replica.apply_one(START, set_node(3, NodeState::Up));
    let drain = Command::SetDrain {
        target: DrainTarget::Node(NodeId(3)),
        draining: true,
    };
    assert_eq!(replica.apply_one(START, drain), Outcome::Done);
    assert!(
        matches!(
            expect_relocation_rejected(&mut replica, id, &[(2, spare(2))]),
            Rejection::NotAllowed(_)
        ),
        "the node is draining"
    );
    replica.apply_one(START, report_corruption(volume(2), id, &[2]));
    expect_relocation_applied(&mut replica, id, &[(2, volume(2))]);
    assert_eq!(
        load_version(&replica, id).commit.stripes[0].persisted,
        ALL,
        "a draining volume allows repair in place"
    );
}

#[test]
fn relocation_never_reduces_durability() {
    let (mut replica, id) = replica_with_object();
    // Site 1 would have three of the six shards. Its loss would leave three, but a read needs four.
    let rejection = expect_relocation_rejected(&mut replica, id, &[(0, volume(1))]);
    assert!(
        matches!(&rejection, Rejection::InsufficientRedundancy { stripe: 0, reason } if reason.contains("any one site")),
        "{rejection}"
    );
    // While node 1 is down, its shard is unavailable, so any other location is an improvement.
    replica.apply_one(START, set_node(1, NodeState::Down));
    expect_relocation_applied(&mut replica, id, &[(0, volume(1))]);
    assert_eq!(missing_shards(&replica.state, None, 9).unwrap(), []);
}

#[test]
fn drain_may_lower_recorded_durability_to_the_target() {
    let (mut replica, id) = replica_with_object();
    let two_nodes = Failures { sites: 0, nodes: 2 };
    assert!(covers(
        &load_version(&replica, id).durability,
        &DurabilityTarget::single(two_nodes)
    ));
    // After the move, the other node of the site has two shards, so two node failures can destroy
    // three shards.
    let same_site_node = 3;
    let rejection = expect_relocation_rejected(&mut replica, id, &[(0, volume(same_site_node))]);
    assert!(
        matches!(rejection, Rejection::InsufficientRedundancy { .. }),
        "the move requires a drain: {rejection}"
    );
    let drain = Command::SetDrain {
        target: DrainTarget::Node(NodeId(1)),
        draining: true,
    };
    assert_eq!(replica.apply_one(START, drain), Outcome::Done);
    expect_relocation_applied(&mut replica, id, &[(0, volume(same_site_node))]);
    let record = load_version(&replica, id);
    assert!(
        !covers(&record.durability, &DurabilityTarget::single(two_nodes)),
        "{:?}",
        record.durability
    );
    assert!(
        !record.degraded,
        "the version still meets its durability target"
    );
}

/// A drain also moves a shard that is not on a draining node if that shard must vacate its volume.
/// This is a regression test for simulator seed 603, in which a drain stalled permanently because
/// the catalog rejected a relocation that combined both kinds of move.
#[test]
fn drain_may_move_other_shards_in_the_same_relocation() {
    let (mut replica, id) = replica_with_object();
    replica.add_spare(2);
    let two_nodes = Failures { sites: 0, nodes: 2 };
    let moves = [(0, volume(3)), (5, spare(2))];
    let rejection = expect_relocation_rejected(&mut replica, id, &moves);
    assert!(
        matches!(rejection, Rejection::InsufficientRedundancy { .. }),
        "the move requires a drain: {rejection}"
    );
    let drain = Command::SetDrain {
        target: DrainTarget::Node(NodeId(1)),
        draining: true,
    };
    assert_eq!(replica.apply_one(START, drain), Outcome::Done);
    let rejection = expect_relocation_rejected(&mut replica, id, &[(0, volume(1)), (5, spare(2))]);
    assert!(
        matches!(rejection, Rejection::InsufficientRedundancy { .. }),
        "a drain must not violate the durability target: {rejection}"
    );
    expect_relocation_applied(&mut replica, id, &moves);
    let record = load_version(&replica, id);
    assert!(
        !covers(&record.durability, &DurabilityTarget::single(two_nodes)),
        "{:?}",
        record.durability
    );
    assert!(
        !record.degraded,
        "the version still meets its durability target"
    );
}

#[test]
fn version_stays_degraded_until_all_stripes_are_repaired() {
    let mut replica = Replica::with_cluster();
    let id = write_id_at(START, 1);
    let mut degraded = commit_record(KEY, "abcdef", id);
    degraded.stripes = vec![stripe(4, ALL & !1), stripe(2, ALL & !2)];
    let (committed, _) = replica.expect_commit(START, degraded);
    assert!(committed.degraded);
    let repair = |index: u32, shard: u8| {
        Command::Relocate(Relocate {
            write_id: id,
            stripe: StripeIndex(index),
            expected: (0..NODES).map(volume).collect(),
            persisted: ALL & !(1 << shard),
            moves: vec![(ShardIndex(shard), volume(shard))],
            not_after: WallMillis(u64::MAX),
        })
    };
    assert_eq!(replica.apply_one(START, repair(0, 0)), Outcome::Done);
    assert!(
        load_version(&replica, id).degraded,
        "the second stripe is still degraded"
    );
    assert_eq!(
        missing_shards(&replica.state, None, 9).unwrap(),
        [(id, StripeIndex(1))]
    );
    assert_eq!(replica.apply_one(START, repair(1, 1)), Outcome::Done);
    let repaired = load_version(&replica, id);
    assert!(!repaired.degraded);
    assert_eq!(
        repaired.durability,
        [
            Failures { sites: 1, nodes: 0 },
            Failures { sites: 0, nodes: 2 }
        ]
    );
    assert_eq!(
        repaired.relocations[&FIRST_STRIPE].former,
        BTreeMap::new(),
        "repaired in place"
    );
    assert_eq!(
        (repaired.index, repaired.time),
        (committed.index, committed.time),
        "repair preserves the commit index and time"
    );
}

#[test]
fn corruption_report_clears_only_matching_persisted_bits() {
    let (mut replica, id) = replica_with_object();
    let before = load_version(&replica, id);
    assert!(matches!(
        replica.expect_rejection(START, report_corruption(VolumeId([99; 16]), id, &[0])),
        Rejection::Unknown(_)
    ));
    for skipped in [
        report_corruption(volume(0), id, &[1, 6, 200]),
        report_corruption(volume(0), write_id_at(START, 9), &[0]),
    ] {
        assert_eq!(replica.apply_one(START, skipped), Outcome::Done);
        assert_eq!(load_version(&replica, id), before);
    }
    assert_eq!(
        replica.apply_one(START, report_corruption(volume(0), id, &[0, 1])),
        Outcome::Done
    );
    let after = load_version(&replica, id);
    assert_eq!(after.commit.stripes[0].persisted, ALL & !1);
    assert_eq!(
        (after.degraded, after.durability),
        (false, before.durability)
    );
    assert_eq!(
        missing_shards(&replica.state, None, 9).unwrap(),
        [(id, FIRST_STRIPE)]
    );
    let oversized: Vec<ShardId> = vec![
        ShardId {
            write_id: id,
            stripe: FIRST_STRIPE,
            shard: ShardIndex(0)
        };
        1_001
    ];
    let oversized = Command::ReportCorruption {
        volume: volume(0),
        shards: oversized,
    };
    assert!(matches!(
        replica.expect_rejection(START, oversized),
        Rejection::Malformed(_)
    ));
    // Relocating the corrupt shard records no former location, because that copy is unusable.
    replica.add_spare(0);
    expect_relocation_applied(&mut replica, id, &[(0, spare(0))]);
    assert_eq!(
        load_version(&replica, id).relocations[&FIRST_STRIPE].former,
        BTreeMap::new()
    );
    assert_eq!(missing_shards(&replica.state, None, 9).unwrap(), []);
}

#[test]
fn stripe_stays_quarantined_until_relocated_retried_or_deleted() {
    let (mut replica, id) = replica_with_object();
    assert!(matches!(
        replica.expect_rejection(START, quarantine(write_id_at(START, 9))),
        Rejection::NotFound(_)
    ));
    let long = Command::Quarantine {
        write_id: id,
        stripe: FIRST_STRIPE,
        reason: "é".repeat(400),
    };
    replica.apply_one(START, long);
    assert_eq!(
        quarantined_stripe(&replica.state, id, FIRST_STRIPE)
            .unwrap()
            .unwrap()
            .reason,
        "é".repeat(250)
    );
    replica.apply_one(START + 5, quarantine(id));
    let (found, total) = quarantined(&replica.state, 9).unwrap();
    assert_eq!(
        (total, found[0].since, found[0].reason.as_str()),
        (1, WallMillis(START + 5), "too few shards")
    );
    assert_eq!(found[0].layout, replica.machine.layout().unwrap().version);
    assert_eq!(quarantined(&replica.state, 0).unwrap(), (vec![], 1));
    replica.apply_one(START + 5, Command::RetryQuarantined);
    assert_eq!(quarantined(&replica.state, 9).unwrap(), (vec![], 0));
    replica.add_spare(0);
    replica.apply_one(START + 5, quarantine(id));
    expect_relocation_applied(&mut replica, id, &[(0, spare(0))]);
    assert_eq!(
        quarantined_stripe(&replica.state, id, FIRST_STRIPE).unwrap(),
        None
    );
    replica.apply_one(START + 5, quarantine(id));
    replica.apply_one(
        START + 5,
        Command::Delete {
            key: key(KEY),
            version: None,
        },
    );
    assert_eq!(quarantined(&replica.state, 9).unwrap(), (vec![], 0));
    assert!(
        matches!(
            replica.expect_rejection(START, quarantine(id)),
            Rejection::NotFound(_)
        ),
        "the version was deleted"
    );
}

/// Adds the profile `hot`, and returns a commit record that encodes "abcd" with it.
fn add_hot_profile(replica: &mut Replica) -> CommitRecord {
    let hot = Profile {
        name: "hot".parse().unwrap(),
        code: Code::new(2, 4).unwrap(),
        ..profile()
    };
    let target = DurabilityTarget::single(Failures { sites: 2, nodes: 0 });
    let hot = Profile {
        durability_target: target,
        ..hot
    };
    let set = Command::SetProfile {
        profile: hot.clone(),
        make_default: false,
    };
    assert_eq!(replica.apply_one(START, set), Outcome::Done);
    let encryption = encryption(&key(KEY), write_id_at(START, 1));
    CommitRecord {
        profile: hot.name,
        code: hot.code,
        encryption,
        ..commit_record(KEY, "abcd", write_id_at(START, 50))
    }
}

#[test]
fn replacement_keeps_the_version_and_frees_the_old_encoding() {
    let (mut replica, id) = replica_with_object();
    replica.expect_commit(START, commit_record(KEY, "newer", write_id_at(START, 2)));
    let commit = add_hot_profile(&mut replica);
    replica.apply_one(START, quarantine(id));
    let studies_before = list(
        &replica.state,
        &"main".parse().unwrap(),
        &ListScope::Studies,
        &[],
        9,
    )
    .unwrap();
    let replace = Replace {
        commit: commit.clone(),
        version: VersionNumber(1),
        replaces: id,
    };
    let outcome = replica.apply_one(START + 7, Command::Replace(Box::new(replace.clone())));
    let Outcome::Committed {
        version: committed,
        created: true,
    } = outcome
    else {
        panic!("{outcome:?}")
    };
    assert_eq!(
        (committed.version, committed.degraded, committed.time),
        (VersionNumber(1), false, WallMillis(START))
    );
    assert_eq!(committed.durability[0], Failures { sites: 2, nodes: 0 });
    assert_eq!(
        lookup(&replica.state, &key(KEY), Some(VersionNumber(1)))
            .unwrap()
            .as_ref(),
        Some(&*committed)
    );
    assert_eq!(
        lookup(&replica.state, &key(KEY), None)
            .unwrap()
            .unwrap()
            .version,
        VersionNumber(2)
    );
    let old = load_version(&replica, id);
    assert_eq!(
        (deleted_at(&old), old.version, old.commit.code),
        (
            Some(LogIndex(replica.index)),
            VersionNumber(1),
            profile().code
        )
    );
    assert_eq!(
        stripe_state(&replica.state, id, FIRST_STRIPE).unwrap(),
        None
    );
    assert_eq!(quarantined(&replica.state, 9).unwrap().1, 0);
    assert_eq!(
        deleted_writes(&replica.state, None, 9).unwrap(),
        [(LogIndex(replica.index), id)]
    );
    let found = groups(&replica.state).unwrap();
    let names: Vec<_> = found
        .iter()
        .map(|group| (group.profile.as_str(), group.totals.stripes))
        .collect();
    assert_eq!(names, [("hot", 1), ("standard", 1)]);
    assert_eq!(
        list(
            &replica.state,
            &"main".parse().unwrap(),
            &ListScope::Studies,
            &[],
            9
        )
        .unwrap(),
        studies_before,
        "the study totals are unchanged"
    );
    // Retrying the replacement, or the original commit, returns the new encoding.
    let retry_outcome = replica.apply_one(START + 8, Command::Replace(Box::new(replace)));
    assert_eq!(
        retry_outcome,
        Outcome::Committed {
            version: committed.clone(),
            created: false
        }
    );
    assert_eq!(
        replica.expect_commit(
            START + 8,
            crate::catalog_support::commit_record(KEY, "abcd", id)
        ),
        (*committed, false)
    );
    // Deleting the version deletes the new encoding. The old one was already marked as deleted.
    replica.apply_one(
        START + 9,
        Command::Delete {
            key: key(KEY),
            version: Some(VersionNumber(1)),
        },
    );
    assert_eq!(
        deleted_at(&load_version(&replica, commit.write_id)),
        Some(LogIndex(replica.index))
    );
    assert_eq!(load_version(&replica, id), old);
    assert_eq!(
        replica.expect_commit(
            START + 9,
            crate::catalog_support::commit_record(KEY, "abcd", id)
        ),
        (old, false)
    );
}

#[test]
fn invalid_or_stale_replacement_is_rejected() {
    let (mut replica, id) = replica_with_object();
    let reject = |replica: &mut Replica, replace: Replace| {
        replica.expect_rejection(START, Command::Replace(Box::new(replace)))
    };
    let valid = replacement_for(id, 2);
    let rejection = reject(
        &mut replica,
        Replace {
            version: VersionNumber(2),
            ..valid.clone()
        },
    );
    assert!(matches!(rejection, Rejection::NotFound(_)));
    let changed = reject(
        &mut replica,
        Replace {
            replaces: write_id_at(START, 9),
            ..valid.clone()
        },
    );
    assert!(matches!(changed, Rejection::Changed(_)));
    let modified = |change: &dyn Fn(&mut CommitRecord)| {
        let mut other = valid.clone();
        change(&mut other.commit);
        other
    };
    let other_content = CommitRecord {
        content_id: Digest([1; 32]),
        ..valid.commit.clone()
    };
    let malformed = [
        Replace {
            commit: other_content,
            ..valid.clone()
        },
        modified(&|commit| commit.media_type = "text/plain".to_owned()),
        modified(&|commit| commit.stripes[0].salt[0] ^= 1),
        modified(&|commit| commit.code = Code::new(2, 4).unwrap()),
    ];
    for replace in malformed {
        let rejection = reject(&mut replica, replace.clone());
        assert!(
            matches!(rejection, Rejection::Malformed(_)),
            "{replace:?}: {rejection}"
        );
    }
    replica.expect_commit(
        START,
        commit_record("main/1.2/1.3/1.5", "abcd", write_id_at(START, 3)),
    );
    let reused_id = reject(
        &mut replica,
        modified(&|commit| commit.write_id = write_id_at(START, 3)),
    );
    assert!(matches!(reused_id, Rejection::Malformed(_)), "{reused_id}");
    let rejection = reject(
        &mut replica,
        modified(&|commit| commit.stripes[0].persisted = ALL & !1),
    );
    assert!(
        matches!(
            rejection,
            Rejection::InsufficientRedundancy { stripe: 0, .. }
        ),
        "a re-encoding is never degraded: {rejection}"
    );
    replica.apply_one(START, force_fence(volume(2)));
    assert_eq!(
        reject(&mut replica, valid.clone()),
        Rejection::Fenced { volume: volume(2) }
    );
    let after_write_window = START + 2 * 24 * 3_600_000;
    let expired = replica.expect_rejection(
        after_write_window,
        Command::Replace(Box::new(valid.clone())),
    );
    assert!(matches!(expired, Rejection::WriteExpired { .. }));
    replica.apply_one(
        after_write_window,
        Command::Delete {
            key: key(KEY),
            version: None,
        },
    );
    assert!(
        matches!(reject(&mut replica, valid), Rejection::NotFound(_)),
        "the version was deleted"
    );
}

#[test]
fn study_can_be_assigned_only_a_known_profile() {
    let (mut replica, _) = replica_with_object();
    let set = |tenant: &str, profile: Option<&str>| Command::SetStudyProfile {
        tenant: tenant.parse().unwrap(),
        study: "1.2".parse().unwrap(),
        profile: profile.map(|name| name.parse().unwrap()),
    };
    assert!(matches!(
        replica.expect_rejection(START, set("main", Some("cold"))),
        Rejection::Unknown(_)
    ));
    assert_eq!(
        replica.apply_one(START, set("main", Some("standard"))),
        Outcome::Done
    );
    assert_eq!(
        replica.apply_one(START, set("other", Some("standard"))),
        Outcome::Done
    );
    let tenant = "main".parse().unwrap();
    let study = "1.2".parse().unwrap();
    assert_eq!(
        study_profile(&replica.state, &tenant, &study).unwrap(),
        Some(profile().name)
    );
    let assignments = study_profiles(&replica.state, None, 9).unwrap();
    assert_eq!(
        assignments
            .iter()
            .map(|(tenant, ..)| tenant.as_str())
            .collect::<Vec<_>>(),
        ["main", "other"]
    );
    let second_page =
        study_profiles(&replica.state, Some((tenant.clone(), study.clone())), 9).unwrap();
    assert_eq!(second_page, assignments[1..]);
    assert_eq!(replica.apply_one(START, set("main", None)), Outcome::Done);
    assert_eq!(replica.apply_one(START, set("main", None)), Outcome::Done);
    assert_eq!(
        study_profile(&replica.state, &tenant, &study).unwrap(),
        None
    );
}

#[test]
fn only_live_stripes_block_node_removal() {
    let (mut replica, id) = replica_with_object();
    replica.add_spare(3);
    let rejection = replica.expect_rejection(START, set_node(1, NodeState::Removed));
    assert!(
        rejection
            .to_string()
            .contains("node node-0 still holds 1 shards"),
        "{rejection}"
    );
    replica.apply_one(START, set_node(1, NodeState::Lost));
    assert!(matches!(
        replica.expect_rejection(START, set_node(1, NodeState::Removed)),
        Rejection::NotAllowed(_)
    ));
    let relocation = Command::Relocate(relocate(&replica, id, &[(0, spare(3))]));
    // A command sees the effects of earlier commands in the same entry.
    let outcomes = replica.apply(START, vec![relocation, set_node(1, NodeState::Removed)]);
    assert_eq!(outcomes, [Outcome::Done, Outcome::Done]);
    assert!(
        matches!(
            replica.expect_rejection(START, set_node(1, NodeState::Up)),
            Rejection::NotAllowed(_)
        ),
        "removal is permanent"
    );
    let outcomes = replica.apply(
        START,
        vec![
            Command::Delete {
                key: key(KEY),
                version: None,
            },
            set_node(2, NodeState::Removed),
        ],
    );
    assert_eq!(outcomes[1], Outcome::Done);
    assert_eq!(groups(&replica.state).unwrap(), []);
}

#[test]
fn node_required_by_default_profile_cannot_be_removed() {
    let mut replica = Replica::with_cluster();
    assert_eq!(
        replica.apply_one(START, set_node(1, NodeState::Removed)),
        Outcome::Done
    );
    let rejection = replica.expect_rejection(START, set_node(4, NodeState::Removed));
    assert!(
        matches!(&rejection, Rejection::TargetUnachievable(reason) if reason.contains("(4+2) cannot meet its durability target on 2 sites with 2 and 2 nodes")),
        "{rejection}"
    );
}

/// Fencing the volumes first must not bypass the check.
#[test]
fn last_node_of_a_site_is_removed_only_by_force() {
    let mut replica = Replica::with_cluster();
    replica.apply_one(START, set_node(1, NodeState::Removed));
    replica.apply_one(START, force_fence(volume(3)));
    let rejection = replica.expect_rejection(START, set_node(4, NodeState::Removed));
    assert!(
        rejection.to_string().contains("last node of site site-0"),
        "{rejection}"
    );
    for _ in 0..2 {
        assert_eq!(replica.apply_one(START, force_removal(4)), Outcome::Done);
    }
    let layout = replica.machine.layout().unwrap();
    assert_eq!(layout.nodes[&NodeId(4)].state, NodeState::Removed);
}

/// Returns a replica whose default profile cannot meet its target without `volume(3)`, and a
/// command that fences that volume.
fn replica_with_required_volume() -> (Replica, Command) {
    let mut replica = Replica::with_cluster();
    let fence = |node| set_volume(volume(node), VolumeState::Fenced);
    assert_eq!(replica.apply_one(START, fence(0)), Outcome::Done);
    (replica, fence(3))
}

#[test]
fn volume_required_by_a_profile_is_fenced_only_by_force() {
    let (mut replica, fence) = replica_with_required_volume();
    let rejection = replica.expect_rejection(START, fence);
    assert!(matches!(rejection, Rejection::TargetUnachievable(_)));
    assert_eq!(
        replica.apply_one(START, force_fence(volume(3))),
        Outcome::Done
    );
    assert!(!replica.machine.layout().unwrap().is_available(volume(3)));
}

#[test]
fn unavailable_volume_is_fenced_without_force() {
    let (mut replica, fence) = replica_with_required_volume();
    replica.apply_one(START, set_node(4, NodeState::Down));
    assert_eq!(replica.apply_one(START, fence), Outcome::Done);
}

#[test]
fn node_can_undo_only_an_automatic_fence() {
    let (mut replica, fence) = replica_with_required_volume();
    let Command::SetVolumeState { volume, .. } = fence else {
        panic!("{fence:?}");
    };
    let state = VolumeState::Down;
    let unfence = Command::SetVolumeState { volume, state };
    let as_node = |replica: &mut Replica, command: &Command| {
        let origin = Origin::new(Principal::Node(join(3).name), RequestId::new(1));
        replica.propose(START, Proposal::new(origin, [command.clone()])) == [Outcome::Done]
    };
    assert!(as_node(&mut replica, &fence));
    assert!(as_node(&mut replica, &unfence));
    assert!(as_node(&mut replica, &fence));
    replica.apply_one(START, force_fence(volume));
    assert!(as_node(&mut replica, &fence));
    assert!(!as_node(&mut replica, &unfence));
}

#[test]
fn fence_that_makes_a_stripe_unreadable_is_rejected() {
    for (persisted, down_nodes) in [(ALL, 2..4), (ALL >> 1, 2..3)] {
        let mut replica = Replica::with_cluster();
        let mut record = commit_record(KEY, "abcd", write_id_at(START, 1));
        record.stripes[0].persisted = persisted;
        replica.expect_commit(START, record);
        for node in down_nodes {
            replica.apply_one(START, set_node(node, NodeState::Down));
        }
        let rejection = replica.expect_rejection(START, set_volume(volume(0), VolumeState::Fenced));
        assert!(
            rejection.to_string().contains("cannot be read"),
            "{rejection}"
        );
    }
}

#[test]
fn force_does_not_remove_a_node_that_stores_shards() {
    let (mut replica, _) = replica_with_object();
    let rejection = replica.expect_rejection(START, force_removal(1));
    assert!(rejection.to_string().contains("still holds"), "{rejection}");
}

#[test]
fn usage_history_keeps_one_sample_per_day_for_four_weeks() {
    const HALF_DAY_MILLIS: u64 = 12 * 60 * 60 * 1_000;
    let mut replica = Replica::with_cluster();
    for step in 0..80 {
        let command = Command::RecordUsage { stored_bytes: step };
        replica.apply_one(START + step * HALF_DAY_MILLIS, command);
        replica.reload();
    }
    let samples = pacsvault_catalog::usage_history::samples(&replica.state).unwrap();
    let sizes: Vec<u64> = samples.iter().map(|sample| sample.stored_bytes).collect();
    assert_eq!(sizes, Vec::from_iter((22..80).step_by(2)));
}

/// A profile other than the default blocks removal only while data is stored with it.
#[test]
fn node_required_by_profile_in_use_cannot_be_removed() {
    let mut replica = Replica::with_cluster();
    let wide = Profile {
        name: "wide".parse().unwrap(),
        code: Code::new(1, 5).unwrap(),
        durability_target: DurabilityTarget::single(Failures { sites: 0, nodes: 5 }),
        ..profile()
    };
    let set = Command::SetProfile {
        profile: wide.clone(),
        make_default: false,
    };
    assert_eq!(replica.apply_one(START, set), Outcome::Done);
    let mut stored = commit_record(KEY, "abcd", write_id_at(START, 1));
    stored.profile = wide.name;
    stored.code = wide.code;
    replica.expect_commit(START, stored);
    replica.add_spare(3);
    evacuate_first_node(&mut replica);
    assert!(matches!(
        replica.expect_rejection(START, set_node(1, NodeState::Removed)),
        Rejection::TargetUnachievable(_)
    ));
    replica.apply_one(
        START,
        Command::Delete {
            key: key(KEY),
            version: None,
        },
    );
    assert_eq!(
        replica.apply_one(START, set_node(1, NodeState::Removed)),
        Outcome::Done
    );
}

/// Marks node 1 as down and moves its shard. While the node is up, the move would reduce
/// durability.
fn evacuate_first_node(replica: &mut Replica) {
    replica.apply_one(START, set_node(1, NodeState::Down));
    expect_relocation_applied(replica, write_id_at(START, 1), &[(0, spare(3))]);
}

#[test]
fn last_voter_cannot_be_removed() {
    let mut replica = Replica::new();
    let voter = join(0);
    let mut learner = join(1);
    learner.roles = Roles {
        storage: true,
        voter: false,
        object_store: false,
    };
    let joins = vec![Command::JoinNode(voter), Command::JoinNode(learner)];
    replica.apply(
        START,
        [vec![crate::catalog_support::init()], joins].concat(),
    );
    let rejection = replica.expect_rejection(START, force_removal(1));
    assert!(
        rejection.to_string().contains("it is the last voter"),
        "{rejection}"
    );
    assert_eq!(replica.apply_one(START, force_removal(2)), Outcome::Done);
}

#[test]
fn drain_that_makes_target_unachievable_is_rejected() {
    let mut replica = Replica::with_cluster();
    let drain = |target, draining| Command::SetDrain { target, draining };
    let node = |id| DrainTarget::Node(NodeId(id));
    assert!(matches!(
        replica.expect_rejection(START, drain(node(77), true)),
        Rejection::Unknown(_)
    ));
    let unknown = DrainTarget::Volume(VolumeId([99; 16]));
    assert!(matches!(
        replica.expect_rejection(START, drain(unknown, true)),
        Rejection::Unknown(_)
    ));
    assert_eq!(
        replica.apply_one(START, drain(node(1), true)),
        Outcome::Done
    );
    assert_eq!(
        replica.apply_one(START, drain(node(1), true)),
        Outcome::Done
    );
    let layout = replica.machine.layout().unwrap();
    assert!(
        layout.is_draining(volume(0))
            && layout.is_available(volume(0))
            && !layout.is_writable(volume(0))
    );
    // Neither the other node of the same site nor that node's volume can be drained now.
    for target in [node(4), DrainTarget::Volume(volume(3))] {
        let rejection = replica.expect_rejection(START, drain(target, true));
        assert!(
            matches!(&rejection, Rejection::TargetUnachievable(reason) if reason.contains("leaves at most")),
            "{rejection}"
        );
    }
    replica.reload();
    assert_eq!(
        replica.apply_one(START, drain(node(1), false)),
        Outcome::Done
    );
    assert_eq!(
        replica.apply_one(START, drain(DrainTarget::Volume(volume(3)), true)),
        Outcome::Done
    );
    assert_eq!(
        replica.apply_one(START, drain(DrainTarget::Volume(volume(3)), false)),
        Outcome::Done
    );
    replica.apply_one(START, force_fence(volume(3)));
    let fenced = replica.expect_rejection(START, drain(DrainTarget::Volume(volume(3)), true));
    assert!(matches!(fenced, Rejection::NotAllowed(_)));
    replica.apply_one(START, set_node(4, NodeState::Removed));
    assert!(matches!(
        replica.expect_rejection(START, drain(node(4), true)),
        Rejection::NotAllowed(_)
    ));
    // A new profile is validated against the nodes that remain after the drain.
    replica.apply_one(START, drain(node(2), true));
    let two_node_profile = Profile {
        name: "six".parse().unwrap(),
        durability_target: DurabilityTarget::single(Failures { sites: 0, nodes: 2 }),
        ..profile()
    };
    let set = Command::SetProfile {
        profile: two_node_profile,
        make_default: false,
    };
    assert!(
        matches!(
            replica.expect_rejection(START, set),
            Rejection::TargetUnachievable(_)
        ),
        "only four nodes remain for six shards"
    );
}

#[test]
fn outdated_totals_are_rebuilt_before_the_next_entry() {
    let (mut replica, id) = replica_with_object();
    replica.expect_commit(START, commit_record(KEY, "newer", write_id_at(START, 2)));
    replica.expect_commit(
        START,
        commit_record("main/1.2/@/report", "", write_id_at(START, 3)),
    );
    replica.add_spare(0);
    expect_relocation_applied(&mut replica, id, &[(0, spare(0))]);
    replica.apply_one(
        START,
        Command::Delete {
            key: key("main/1.2/@/report"),
            version: None,
        },
    );
    let intact_state = replica.state.clone();
    // Simulate a build that did not maintain the totals: remove them (0x25) and their marker
    // (0x28), and add an incorrect row.
    replica
        .state
        .retain(|key, _| !matches!(key[0], 0x25 | 0x28));
    replica.state.insert(
        [&[0x25; 9][..], b"standard\0\0\0\0\x01"].concat(),
        vec![1, 8, 9],
    );
    replica.reload();
    assert!(replica.machine.needs_derived_rebuild());
    let mut machine = Machine::load(&replica.state).unwrap();
    let mut overlay = Overlay::new(&replica.state);
    while machine.rebuild_derived(&mut overlay).unwrap() {}
    assert!(!machine.needs_derived_rebuild());
    assert_eq!(groups(&overlay).unwrap(), groups(&intact_state).unwrap());
    replica.apply_one(START, Command::RetryQuarantined);
    assert!(!replica.machine.needs_derived_rebuild());
    assert_eq!(
        groups(&replica.state).unwrap(),
        groups(&intact_state).unwrap()
    );
    replica.reload();
    assert!(!replica.machine.needs_derived_rebuild());
}

#[test]
fn incremental_rebuild_is_marked_complete_only_by_its_last_step() {
    const INSTANCES: u16 = 2_500;
    let (mut replica, _) = replica_with_object();
    for number in 0..INSTANCES {
        let key = format!("main/1.3/1.3.{}/1.3.{number}", number % 2);
        replica.expect_commit(
            START,
            commit_record(&key, "content", write_id_at(START, u64::from(number) + 2)),
        );
    }
    let intact_state = replica.state.clone();
    let mut machine = Machine::load(&intact_state).unwrap();
    let mut has_more = true;
    while has_more {
        let mut overlay = Overlay::new(&replica.state);
        has_more = machine.rebuild_derived(&mut overlay).unwrap();
        assert!(
            overlay.len() < usize::from(INSTANCES) / 2,
            "{} rows in one step",
            overlay.len()
        );
        let batch = overlay.into_batch();
        replica.write(batch);
        assert_eq!(
            Machine::load(&replica.state)
                .unwrap()
                .needs_derived_rebuild(),
            has_more,
            "a crash before the last step must restart the rebuild"
        );
    }
    // A rebuild does not reproduce the log index at which each study last changed (0x2b and 0x2c).
    let comparable_rows = |state: &BTreeMap<Vec<u8>, Vec<u8>>| {
        Vec::from_iter(
            state
                .clone()
                .into_iter()
                .filter(|(key, _)| !matches!(key[0], 0x2b | 0x2c)),
        )
    };
    assert!(comparable_rows(&replica.state) == comparable_rows(&intact_state));
}
