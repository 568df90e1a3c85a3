//! Tests that information derived from version records stays accurate as the cluster changes:
//! durability after a drain, current receipts, and stripe totals.
#![allow(clippy::unwrap_used, reason = "tests")]

use crate::catalog_support::{
    Replica, START, commit_record, details, key, profile, volume, write_id_at,
};
use pacsvault_catalog::objects::by_write_id;
use pacsvault_model::catalog::CommittedVersion;
use pacsvault_model::catalog::command::{Command, DrainTarget, Outcome, Relocate};
use pacsvault_model::ids::{NodeId, ShardIndex, StripeIndex, VolumeId, WallMillis, WriteId};
use pacsvault_model::layout::survival::covers;
use pacsvault_model::layout::{DurabilityTarget, Failures, NodeState, Profile};
use pacsvault_model::receipt::Receipt;
use pacsvault_model::shard::ShardId;

const KEY: &str = "main/1.2/1.3/1.4";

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

fn set_node(node: u64, state: NodeState) -> Command {
    Command::SetNodeState {
        node: NodeId(node),
        state,
    }
}

fn report_corruption(volume: VolumeId, id: WriteId, shard: u8) -> Command {
    let shard = ShardId {
        write_id: id,
        stripe: StripeIndex(0),
        shard: ShardIndex(shard),
    };
    Command::ReportCorruption {
        volume,
        shards: vec![shard],
    }
}

#[test]
fn drain_below_original_target_marks_version_degraded() {
    let mut replica = Replica::with_cluster();
    let tolerating = |sites, nodes| DurabilityTarget::single(Failures { sites, nodes });
    // The version is committed with a target of two node failures. The profile's target is then
    // lowered to one node failure.
    let set_target = |target| Command::SetProfile {
        profile: Profile {
            durability_target: target,
            ..profile()
        },
        make_default: false,
    };
    replica.apply_one(START, set_target(tolerating(0, 2)));
    let write_id = write_id_at(START, 2);
    let mut commit = commit_record("main/1.2/1.3/1.9", "abcd", write_id);
    commit.profile_version = replica.machine.layout().unwrap().profiles[&commit.profile].version;
    replica.expect_commit(START, commit);
    replica.apply_one(START, set_target(tolerating(0, 1)));
    let drain = Command::SetDrain {
        target: DrainTarget::Node(NodeId(1)),
        draining: true,
    };
    assert_eq!(replica.apply_one(START, drain), Outcome::Done);
    assert!(!load_version(&replica, write_id).degraded);
    let before = load_version(&replica, write_id).commit.stripes.remove(0);
    let relocate = Relocate {
        write_id,
        stripe: StripeIndex(0),
        expected: before.placement,
        persisted: before.persisted,
        moves: vec![(ShardIndex(0), volume(3))],
        not_after: WallMillis(u64::MAX),
    };
    assert_eq!(
        replica.apply_one(START, Command::Relocate(relocate)),
        Outcome::Done
    );
    let record = load_version(&replica, write_id);
    assert_eq!(record.durability_target, tolerating(0, 2));
    assert!(
        !covers(&record.durability, &record.durability_target) && record.degraded,
        "{record:?}"
    );
}

#[test]
fn current_receipt_excludes_corrupt_and_unavailable_shards() {
    let (mut replica, id) = replica_with_object();
    let current_receipt = |replica: &Replica| {
        Receipt::with_current_durability(
            &load_version(replica, id),
            &details(),
            &replica.machine.layout().unwrap(),
        )
    };
    let healthy = current_receipt(&replica);
    assert_eq!(
        healthy,
        Receipt::new(
            &load_version(&replica, id),
            &details(),
            &replica.machine.layout().unwrap()
        )
    );
    replica.apply_one(START, set_node(1, NodeState::Down));
    assert!(
        current_receipt(&replica).degraded
            && current_receipt(&replica).durability != healthy.durability
    );
    replica.apply_one(START, set_node(1, NodeState::Up));
    assert_eq!(current_receipt(&replica).durability, healthy.durability);
    replica.apply_one(START, report_corruption(volume(0), id, 0));
    replica.apply_one(START, report_corruption(volume(1), id, 1));
    let corrupt = current_receipt(&replica);
    assert!(corrupt.degraded);
    assert_eq!(corrupt.durability, [Failures { sites: 0, nodes: 0 }]);
    assert!(
        !Receipt::new(
            &load_version(&replica, id),
            &details(),
            &replica.machine.layout().unwrap()
        )
        .degraded,
        "the recorded durability is unchanged"
    );
}

#[test]
fn inconsistent_totals_are_rebuilt_without_stopping_the_replica() {
    let (mut replica, _) = replica_with_object();
    let mut reference = Replica::with_cluster();
    reference.expect_commit(START, commit_record(KEY, "abcd", write_id_at(START, 1)));
    replica.expect_commit(
        START,
        commit_record("main/1.2/@/report", "xyz", write_id_at(START, 3)),
    );
    reference.expect_commit(
        START,
        commit_record("main/1.2/@/report", "xyz", write_id_at(START, 3)),
    );
    // Remove the stripe totals (0x25), but keep the marker that declares them valid.
    replica.state.retain(|row, _| row[0] != 0x25);
    replica.reload();
    assert!(!replica.machine.needs_derived_rebuild());
    let delete = Command::Delete {
        key: key(KEY),
        version: None,
    };
    assert_eq!(
        replica.apply_one(START, delete.clone()),
        reference.apply_one(START, delete)
    );
    assert_eq!(
        (
            replica.machine.derived_rebuild_count(),
            reference.machine.derived_rebuild_count()
        ),
        (1, 0)
    );
    assert_eq!(replica.state, reference.state);
    replica.reload();
    assert!(!replica.machine.needs_derived_rebuild());
}
