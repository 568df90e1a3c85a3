//! Tests the rules of the state machine for open packs. `open_pack_model` checks the protocol.
#![allow(clippy::unwrap_used, reason = "tests")]

use pacsvault_catalog::{objects::lookup, open_packs::is_unused};
use pacsvault_model::{
    catalog::{
        Command, CommittedVersion, Outcome, Rejection,
        command::GovernanceCommand,
        identity::{IdentityChange, IdentityCommand, InstanceRejection},
        open_pack::{OpenPackCommand, RESERVED_BYTES},
    },
    ids::{NodeId, ObjectScope, ShardIndex, StripeIndex, VersionNumber},
    layout::{NodeState, VolumeState},
    limits::WRITE_WINDOW_MILLIS,
    origin::{Origin, Principal},
    wire::{Proposal, v1},
};

use crate::{
    catalog_import::import,
    catalog_support::{
        Replica, START, commit_member, commit_record, key, open_pack, origin, pack_id, volume,
        write_id_at,
    },
};

const FIRST: &str = "main/1/2/1";
const MEMBER: &str = "main/1/2/2";

fn study() -> ObjectScope {
    ObjectScope::containing(&key(FIRST))
}

fn store(name: &str, number: u64) -> Command {
    Command::Commit(commit_record(name, "other", write_id_at(START, number)).into())
}

fn delete(name: &str) -> Command {
    Command::Delete {
        key: key(name),
        version: None,
    }
}

fn reject(name: &str) -> Command {
    let rejection = InstanceRejection {
        study: key(name).study().unwrap().clone(),
        reason: v1::RejectionReason::PatientSafety,
        note: None,
        instances: vec![key(name).instance().unwrap().clone()],
    };
    GovernanceCommand::Identity(IdentityCommand {
        tenant: key(name).tenant,
        kind: IdentityChange::Reject(rejection),
    })
    .into()
}

fn close() -> Command {
    OpenPackCommand::Close(study(), pack_id()).into()
}

fn set_policy(replica: &Replica, change: impl FnOnce(&mut v1::Policy)) -> Command {
    let mut policy = replica.machine.policy().message().clone();
    policy.tenants = vec![v1::TenantPolicy {
        name: "main".into(),
        ..Default::default()
    }];
    change(&mut policy);
    GovernanceCommand::SetPolicy(policy.try_into().unwrap()).into()
}

fn from(principal: Principal, command: Command) -> Proposal {
    let origin = Origin {
        principal,
        ..origin()
    };
    Proposal::new(origin, [command])
}

fn from_leader(command: Command) -> Proposal {
    from(Principal::Node("n1".parse().unwrap()), command)
}

fn member(replica: &Replica) -> Option<CommittedVersion> {
    lookup(&replica.state, &key(MEMBER), None).unwrap()
}

/// Returns a replica that was restarted with one instance and an open pack in the same study.
fn replica_with_pack() -> Replica {
    let mut replica = Replica::with_cluster();
    replica.apply_one(START, store(FIRST, 1));
    let opened = replica.apply_one(START, open_pack(FIRST));
    assert!(matches!(opened, Outcome::Opened(_)), "{opened:?}");
    replica.reload();
    assert_eq!(replica.apply_one(START, open_pack(FIRST)), opened);
    replica
}

#[test]
fn member_is_never_refused() {
    let replica = replica_with_pack();
    let node_down = |id| Command::SetNodeState {
        node: NodeId(id),
        state: NodeState::Down,
    };
    let hold = GovernanceCommand::Hold(study(), "case".parse().unwrap(), "reason".into());
    for changes in [
        Vec::from_iter((1..4).map(node_down)),
        vec![Command::ForceFenceVolume { volume: volume(0) }],
        vec![hold.into()],
        vec![set_policy(&replica, |policy| {
            policy.tenants[0].hard_quota_bytes = Some(1);
            policy.tenants[0].max_sender_bytes_per_day = Some(1);
        })],
    ] {
        let mut replica = replica_with_pack();
        for outcome in replica.apply(START, changes.clone()) {
            assert_eq!(outcome, Outcome::Done, "{changes:?}");
        }
        replica.apply_one(START + 2 * WRITE_WINDOW_MILLIS, commit_member(MEMBER, 0));
        let version = member(&replica).map(|member| member.version);
        assert_eq!(version, Some(VersionNumber(1)), "{changes:?}");
    }
}

#[test]
fn only_the_leader_commits_the_members_of_a_blocked_writer() {
    let mut replica = replica_with_pack();
    let block = set_policy(&replica, |policy| {
        policy.blocked = vec![origin().principal.to_string()]
    });
    let operator = Principal::Operator("admin".to_owned());
    assert_eq!(
        replica.propose(START, from(operator, block)),
        [Outcome::Done]
    );
    let rejection = replica.expect_rejection(START, commit_member(MEMBER, 0));
    assert!(matches!(rejection, Rejection::Blocked(_)), "{rejection}");
    replica.propose(START, from_leader(commit_member(MEMBER, 0)));
    assert_eq!(member(&replica).unwrap().origin, origin());
}

#[test]
fn command_that_could_conflict_with_a_member_seals_the_pack() {
    let remove_node = Command::ForceRemoveNode { node: NodeId(6) };
    for command in [
        store(MEMBER, 2),
        store("main/1/3/2", 2),
        import(&["main/1/2/3", "main/1/2/4"]),
        delete(MEMBER),
        reject(MEMBER),
        GovernanceCommand::Restore(study()).into(),
        GovernanceCommand::erase_deleted(study()).into(),
        Command::SetOldestKeyGeneration(2),
        remove_node,
        Command::SetVolumeState {
            volume: volume(0),
            state: VolumeState::Fenced,
        },
    ] {
        let mut replica = replica_with_pack();
        assert_eq!(
            replica.expect_rejection(START, command.clone()),
            Rejection::CommitPending(vec![pack_id()]),
            "{command:?}"
        );
        replica.reload();
        replica.expect_rejection(START, close());
        assert_eq!(
            replica.propose(START, from_leader(close())),
            [Outcome::Done]
        );
        assert!(replica.machine.open_packs().is_empty());
    }
}

#[test]
fn other_writes_leave_the_pack_open() {
    let mut replica = replica_with_pack();
    let own = Proposal {
        open_pack: Some(pack_id()),
        ..Proposal::new(origin(), [store("main/1/2/3", 2)])
    };
    let mut outcomes = replica.propose(START, own);
    outcomes.extend(replica.apply(START, vec![store(FIRST, 3), store("main/9/2/1", 4)]));
    for outcome in outcomes {
        assert!(matches!(outcome, Outcome::Committed { .. }), "{outcome:?}");
    }
    assert_eq!(replica.apply_one(START, close()), Outcome::Done);
}

#[test]
fn pack_belongs_to_its_writer() {
    let other = || Principal::Gateway("other".to_owned());
    let claiming = Proposal {
        open_pack: Some(pack_id()),
        ..from(other(), store(MEMBER, 2))
    };
    for proposal in [
        claiming,
        from(other(), commit_member(MEMBER, 0)),
        from(other(), close()),
        from(other(), open_pack(FIRST)),
        // Even the writer cannot replace an instance in this way.
        Proposal::new(origin(), [commit_member(FIRST, 0)]),
    ] {
        let mut replica = replica_with_pack();
        let outcomes = replica.propose(START, proposal);
        assert!(
            matches!(outcomes[..], [Outcome::Rejected(_)]),
            "{outcomes:?}"
        );
    }
}

#[test]
fn pack_is_opened_only_if_its_members_would_be_accepted() {
    let replica = Replica::with_cluster();
    let too_little = Some(RESERVED_BYTES - 1);
    let erasure = GovernanceCommand::erase_deleted(study());
    for setup in [
        vec![set_policy(&replica, |policy| {
            policy.tenants[0].hard_quota_bytes = too_little
        })],
        vec![set_policy(&replica, |policy| {
            policy.tenants[0].max_sender_bytes_per_day = too_little
        })],
        vec![Command::ForceFenceVolume { volume: volume(0) }],
        vec![Command::SetOldestKeyGeneration(2)],
        vec![store(FIRST, 1), delete(FIRST), erasure.into()],
    ] {
        let mut replica = Replica::with_cluster();
        replica.apply(START + 1, setup.clone());
        let outcome = replica.apply_one(START + 1, open_pack(FIRST));
        assert!(matches!(outcome, Outcome::Rejected(_)), "{setup:?}");
    }
}

#[test]
fn write_that_needs_the_reserved_quota_seals_the_pack() {
    let mut replica = replica_with_pack();
    let limit = set_policy(&replica, |policy| {
        policy.tenants[0].hard_quota_bytes = Some(RESERVED_BYTES)
    });
    replica.apply_one(START, limit);
    assert_eq!(
        replica.expect_rejection(START, store("main/9/2/1", 2)),
        Rejection::CommitPending(vec![pack_id()])
    );
}

#[test]
fn instance_that_a_commit_could_refuse_is_not_unused() {
    for setup in [
        vec![store(MEMBER, 1)],
        vec![store(MEMBER, 1), delete(MEMBER)],
        vec![store("main/1/3/2", 1)],
        vec![reject(MEMBER)],
    ] {
        let mut replica = Replica::with_cluster();
        assert!(is_unused(&replica.state, &key(MEMBER)).unwrap());
        replica.apply(START, setup.clone());
        assert!(
            !is_unused(&replica.state, &key(MEMBER)).unwrap(),
            "{setup:?}"
        );
    }
}

#[test]
fn unconfirmed_shards_are_recorded_only_as_former_locations() {
    let mut replica = replica_with_pack();
    replica.apply_one(START, Command::ForceFenceVolume { volume: volume(0) });
    let command = OpenPackCommand::Commit {
        commit: commit_record(MEMBER, "abcd", pack_id().member(0)),
        unreachable: 0b10_0000,
    };
    replica.propose(START, from_leader(command.into()));
    let record = member(&replica).unwrap();
    assert!(record.degraded);
    assert_eq!(record.commit.stripes[0].persisted, 0b01_1110);
    assert_eq!(
        record.relocations[&StripeIndex(0)].former,
        [(ShardIndex(0), volume(0)), (ShardIndex(5), volume(5))].into()
    );
}
