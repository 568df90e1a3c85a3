//! Tests legal holds, retention dates, the trash, two-person approval and the audit log in the
//! catalog state machine.
#![allow(clippy::unwrap_used, reason = "tests")]

use pacsvault_catalog::{
    access, approval, audit,
    deletion::rate_limit,
    durability_floor, erasure, loss,
    objects::{self, by_write_id, lookup},
    repair::groups,
    retention, state,
};
use pacsvault_model::{
    audit::{Tree, leaf_hash},
    catalog::{
        Command, CommitRecord, Outcome, Rejection, Relocate, Replace,
        audit::AccessEvent,
        command::GovernanceCommand,
        expunge::{Expunge, ExpungeReason},
    },
    config::ConfigChange,
    documents::{CORRECTION, DELETE_MARKER, SCRATCH},
    ids::{LogIndex, NodeId, ObjectScope, ShardIndex, StripeIndex, VersionNumber, WallMillis},
    layout::{Failures, NodeState, Profile, VolumeState},
    origin::Origin,
    policy::Policy,
    wire::{Proposal, copy_bytes, v1},
};

use crate::catalog_support::{
    ALL, Replica, START, commit_record, encryption, key, origin, profile, spare, volume,
    write_id_at,
};

const KEY: &str = "main/1.2/1.3/1.4";
const DAY_MILLIS: u64 = 86_400_000;

fn study() -> ObjectScope {
    ObjectScope::containing(&key(KEY))
}

fn policy(version: u64, tenant: v1::TenantPolicy) -> v1::Policy {
    v1::Policy {
        version,
        tenants: vec![v1::TenantPolicy {
            name: "main".into(),
            ..tenant
        }],
        ..Policy::development().message().clone()
    }
}

fn set_policy(policy: v1::Policy) -> GovernanceCommand {
    GovernanceCommand::SetPolicy(policy.try_into().unwrap())
}

/// Returns a cluster with this tenant policy and two versions of [`KEY`].
fn replica_with_policy(tenant: v1::TenantPolicy) -> Replica {
    let mut replica = Replica::with_cluster();
    expect_success(&mut replica, set_policy(policy(0, tenant)));
    replica.expect_commit(START, commit_record(KEY, "first", write_id_at(START, 1)));
    replica.expect_commit(START, commit_record(KEY, "second", write_id_at(START, 2)));
    replica
}

fn expect_success(replica: &mut Replica, command: impl Into<Command>) {
    let outcome = replica.apply_one(START, command.into());
    assert!(!matches!(outcome, Outcome::Rejected(_)), "{outcome:?}");
}

fn propose_as(replica: &mut Replica, person: &str, command: impl Into<Command>) -> Outcome {
    replica
        .propose(
            START,
            Proposal::new(
                Origin {
                    on_behalf_of: person.into(),
                    ..origin()
                },
                [command.into()],
            ),
        )
        .remove(0)
}

fn delete(version: u32) -> Command {
    Command::Delete {
        key: key(KEY),
        version: Some(VersionNumber(version)),
    }
}

/// Proposes a retention tick `days` after the start. The leader reports that `elapsed_days` have
/// passed since its previous tick.
fn tick(replica: &mut Replica, days: u64, elapsed_days: u64) {
    let retention_clock = WallMillis(state::state(&replica.state).unwrap().clock_millis);
    replica.apply_one(
        START + days * DAY_MILLIS,
        GovernanceCommand::Tick(retention_clock, elapsed_days * DAY_MILLIS).into(),
    );
}

fn retain(
    replica: &mut Replica,
    scope: ObjectScope,
    dated_millis: u64,
    days: u64,
    if_latest: bool,
) {
    let dates = vec![v1::RetentionDate {
        rule: "rule".into(),
        until_millis: START + days * DAY_MILLIS,
        if_latest,
    }];
    let retention = v1::Retention {
        patients: vec![copy_bytes(&[1; 16])],
        dated_millis,
        dates,
        ..v1::Retention::default()
    };
    expect_success(
        replica,
        GovernanceCommand::Retain {
            scope,
            evaluated_at: LogIndex(replica.index),
            policy_version: 1,
            retention,
        },
    );
}

fn is_purged(replica: &Replica, number: u64) -> bool {
    by_write_id(&replica.state, write_id_at(START, number))
        .unwrap()
        .unwrap()
        .deleted
        .is_some()
}

fn current_version(replica: &Replica) -> Option<u32> {
    lookup(&replica.state, &key(KEY), None)
        .unwrap()
        .map(|found| found.version.0)
}

fn re_encode() -> Command {
    let replaces = write_id_at(START, 1);
    let commit = CommitRecord {
        encryption: encryption(&key(KEY), replaces),
        ..commit_record(KEY, "first", write_id_at(START, 3))
    };
    Command::Replace(Box::new(Replace {
        commit,
        version: VersionNumber(1),
        replaces,
    }))
}

/// Returns the command that approves the first pending request.
fn approve_first_request(replica: &Replica) -> GovernanceCommand {
    GovernanceCommand::Approve(pacsvault_model::catalog::approval::digest(
        &approval::requests(&replica.state).unwrap()[0],
    ))
}

fn place_hold(replica: &mut Replica) {
    expect_success(
        replica,
        GovernanceCommand::Hold(study(), "case".into(), copy_bytes(&[])),
    );
}

/// Requests `command` as one user, and returns the outcome of its approval by another.
fn with_approval(replica: &mut Replica, command: impl Into<Command>) -> Outcome {
    let request = GovernanceCommand::Request(vec![command.into()]);
    assert_eq!(propose_as(replica, "user/alice", request), Outcome::Done);
    let approve = approve_first_request(replica);
    propose_as(replica, "user/bob", approve)
}

fn requires_approval(outcome: &Outcome) -> bool {
    matches!(outcome, Outcome::Rejected(Rejection::ApprovalRequired(_)))
}

fn denies_replacement(outcome: &Outcome) -> bool {
    matches!(outcome, Outcome::Rejected(Rejection::ReplacementDenied(_)))
}

fn commit_command(record: CommitRecord) -> Command {
    Command::Commit(Box::new(record))
}

fn expunge(version: u32) -> GovernanceCommand {
    GovernanceCommand::Expunge(Expunge {
        key: key(KEY),
        version: VersionNumber(version),
        reason: ExpungeReason::UnauthorizedSender,
    })
}

#[test]
fn writer_without_the_curator_role_cannot_replace_an_instance() {
    let mut replica = replica_with_policy(v1::TenantPolicy::default());
    let mut store_as_writer = |name: &str, content: &str, number: u64| {
        let record = commit_record(name, content, write_id_at(START, number));
        let proposal = Proposal {
            forbids_replacement: true,
            ..Proposal::new(origin(), [commit_command(record)])
        };
        replica.propose(START, proposal).remove(0)
    };
    assert!(denies_replacement(&store_as_writer(KEY, "forged", 3)));
    assert!(matches!(
        store_as_writer(KEY, "second", 4),
        Outcome::Committed { created: false, .. }
    ));
    assert!(matches!(
        store_as_writer("main/1.2/1.3/1.5", "new", 5),
        Outcome::Committed { created: true, .. }
    ));
    assert_eq!(current_version(&replica), Some(2));
}

/// A writer sends the bytes of a stored instance again with the media type of a delete marker, so
/// that searches and downloads skip the instance.
#[test]
fn writer_cannot_hide_an_instance_behind_a_delete_marker() {
    let mut replica = replica_with_policy(v1::TenantPolicy::default());
    let marker = CommitRecord {
        media_type: DELETE_MARKER.to_owned(),
        ..commit_record(KEY, "second", write_id_at(START, 3))
    };
    let proposal = Proposal {
        forbids_replacement: true,
        ..Proposal::new(origin(), [commit_command(marker)])
    };
    let outcome = replica.propose(START, proposal).remove(0);
    assert!(denies_replacement(&outcome), "{outcome:?}");
    assert_eq!(current_version(&replica), Some(2));
}

/// An attacker stores different pixels under the UIDs of a protected instance, so that viewers show
/// them. The attacker also tries the media types that have rules of their own.
#[test]
fn protected_instance_cannot_be_replaced_by_any_role() {
    let protections: [fn(&mut Replica); 2] = [place_hold, |replica| {
        retain(replica, study(), 1, 100, false)
    }];
    for (protect, allows_new_version) in protections.into_iter().zip([false, true]) {
        let mut replica = replica_with_policy(v1::TenantPolicy::default());
        protect(&mut replica);
        for (media_type, number) in [(DELETE_MARKER, 3), (SCRATCH, 4), (CORRECTION, 5)] {
            let forged = CommitRecord {
                media_type: media_type.to_owned(),
                ..commit_record(KEY, "forged", write_id_at(START, number))
            };
            let outcome = replica.apply_one(START, commit_command(forged));
            assert!(denies_replacement(&outcome), "{media_type}: {outcome:?}");
        }
        let resent = commit_record(KEY, "second", write_id_at(START, 6));
        let (_, created) = replica.expect_commit(START, resent);
        assert!(!created);
        assert_eq!(current_version(&replica), Some(2));
        let edited = commit_record(KEY, "edited", write_id_at(START, 7));
        let outcome = replica.apply_one(START, commit_command(edited));
        assert_eq!(denies_replacement(&outcome), !allows_new_version);
    }
}

/// Returns a cluster in which the current version of [`KEY`] is held. The first `shard_count` of its
/// shards are on volumes in `state`, and each of their nodes has a spare volume.
fn replica_with_degraded_instance(shard_count: u8, state: VolumeState) -> Replica {
    let mut replica = replica_with_policy(v1::TenantPolicy::default());
    place_hold(&mut replica);
    for node in 0..shard_count {
        replica.add_spare(node);
        let volume = volume(node);
        let command = if state == VolumeState::Fenced {
            Command::ForceFenceVolume { volume }
        } else {
            Command::SetVolumeState { volume, state }
        };
        expect_success(&mut replica, command);
    }
    replica
}

/// Returns a fully redundant write that claims the content of the current version of [`KEY`]. Its
/// first `spare_count` shards are on spare volumes.
fn resend(spare_count: u8) -> CommitRecord {
    let mut record = commit_record(KEY, "second", write_id_at(START, 3));
    for node in 0..spare_count {
        record.stripes[0].placement[usize::from(node)] = spare(node);
    }
    record
}

/// A gateway commits other bytes under the content ID of a held instance that has lost a shard.
#[test]
fn resend_does_not_replace_a_degraded_protected_instance() {
    // The second case is a site outage.
    for (shard_count, nodes) in [(1, 1), (2, 0)] {
        let mut replica = replica_with_degraded_instance(shard_count, VolumeState::Down);
        let (acknowledged, created) = replica.expect_commit(START, resend(shard_count));
        assert!(!created);
        assert_eq!(acknowledged.commit.write_id, write_id_at(START, 2));
        assert!(acknowledged.degraded);
        assert_eq!(acknowledged.durability, [Failures { sites: 0, nodes }]);
        assert_eq!(current_version(&replica), Some(2));
    }
}

#[test]
fn resend_is_retryable_while_the_protected_original_is_not_durable_enough() {
    // The original is below its target, permanently below its minimum, or temporarily unreadable.
    for (shard_count, state, strict) in [
        (1, VolumeState::Down, true),
        (2, VolumeState::Fenced, false),
        (3, VolumeState::Down, false),
    ] {
        let mut replica = replica_with_degraded_instance(shard_count, state);
        let record = CommitRecord {
            strict,
            ..resend(shard_count)
        };
        let rejection = replica.expect_rejection(START, commit_command(record));
        assert!(
            matches!(rejection, Rejection::InsufficientRedundancy { .. }),
            "{rejection:?}"
        );
        assert_eq!(current_version(&replica), Some(2));
    }
}

/// Returns a cluster in which both versions of the held instance are lost, because three disks have
/// failed and repair has quarantined the stripes.
fn replica_with_lost_instance() -> Replica {
    let mut replica = replica_with_degraded_instance(3, VolumeState::Fenced);
    quarantine(&mut replica, 1);
    quarantine(&mut replica, 2);
    replica
}

fn quarantine(replica: &mut Replica, number: u64) {
    let command = Command::Quarantine {
        write_id: write_id_at(START, number),
        stripe: StripeIndex(0),
        reason: String::new(),
    };
    expect_success(replica, command);
}

fn lost_versions(replica: &Replica) -> Vec<u32> {
    let layout = replica.machine.layout().unwrap();
    let lost = loss::list(&replica.state, &layout, &study().tenant).unwrap();
    lost.unwrap().iter().map(|(_, version)| version.0).collect()
}

fn declare_lost(version: u32) -> GovernanceCommand {
    GovernanceCommand::Expunge(Expunge {
        key: key(KEY),
        version: VersionNumber(version),
        reason: ExpungeReason::Lost,
    })
}

#[test]
fn data_is_lost_only_if_its_shards_cannot_return() {
    let node_states = [NodeState::Suspect, NodeState::Down, NodeState::Lost];
    for (shard_count, volume_state, node_steps, is_lost) in [
        (3, VolumeState::Fenced, 0, false),
        (3, VolumeState::Down, 3, false),
        (2, VolumeState::Fenced, 3, false),
        (3, VolumeState::Fenced, 2, true),
    ] {
        let mut replica = replica_with_degraded_instance(shard_count, volume_state);
        for node in (1..=shard_count.into()).map(NodeId) {
            for &state in &node_states[..node_steps] {
                expect_success(&mut replica, Command::SetNodeState { node, state });
            }
        }
        assert_eq!(lost_versions(&replica).is_empty(), !is_lost);
        with_approval(&mut replica, declare_lost(2));
        assert_eq!(is_purged(&replica, 2), is_lost);
    }
}

#[test]
fn resend_repairs_a_lost_version_in_place() {
    let mut replica = replica_with_lost_instance();
    assert_eq!(lost_versions(&replica), [1, 2]);
    let (repaired, created) = replica.expect_commit(START + 1, resend(3));
    assert!(!created && !repaired.degraded);
    assert_eq!((repaired.version.0, repaired.time.0), (2, START));
    assert_eq!(
        lookup(&replica.state, &key(KEY), None).unwrap(),
        Some(repaired)
    );
    assert_eq!(lost_versions(&replica), [1]);
}

#[test]
fn lost_correction_can_be_removed_only_after_it_is_repeated() {
    let name = "main/1.2/@/correction";
    let mut replica = replica_with_policy(v1::TenantPolicy::default());
    for (content, number) in [("first", 3), ("repeated", 4)] {
        let record = CommitRecord {
            media_type: CORRECTION.to_owned(),
            ..commit_record(name, content, write_id_at(START, number))
        };
        replica.expect_commit(START, record);
    }
    for node in 0..3 {
        expect_success(
            &mut replica,
            Command::ForceFenceVolume {
                volume: volume(node),
            },
        );
    }
    for (version, number, is_removable) in [(1, 3, true), (2, 4, false)] {
        quarantine(&mut replica, number);
        let expunge = Expunge {
            key: key(name),
            version: VersionNumber(version),
            reason: ExpungeReason::Lost,
        };
        with_approval(&mut replica, GovernanceCommand::Expunge(expunge));
        assert_eq!(is_purged(&replica, number), is_removable);
    }
}

#[test]
fn two_operators_can_remove_lost_data_under_a_legal_hold() {
    let mut replica = replica_with_lost_instance();
    let rejection = replica.expect_rejection(START, declare_lost(1).into());
    assert!(matches!(rejection, Rejection::ApprovalRequired(_)));
    for version in [1, 2] {
        assert_eq!(
            with_approval(&mut replica, declare_lost(version)),
            Outcome::Done
        );
    }
    assert_eq!(groups(&replica.state).unwrap(), []);
}

/// Adds a profile that is required to survive only the loss of one node.
fn add_weak_profile(replica: &mut Replica) -> Profile {
    let weak = Profile {
        name: "weak".parse().unwrap(),
        durability_target: profile().minimum_durability,
        ..profile()
    };
    let command = Command::SetProfile {
        profile: weak.clone(),
        make_default: false,
    };
    expect_success(replica, command);
    weak
}

#[test]
fn protected_version_cannot_be_re_encoded_below_the_loss_of_a_site() {
    type Protect = fn(&mut Replica);
    let cases: [(Protect, bool); 3] = [
        (place_hold, false),
        (|replica| retain(replica, study(), 1, 100, false), false),
        (|_| {}, true),
    ];
    for (protect, is_accepted) in cases {
        let mut replica = replica_with_policy(v1::TenantPolicy::default());
        let weak = add_weak_profile(&mut replica);
        protect(&mut replica);
        // An outage must not lower the floor. It leaves five shards to both encodings.
        let node = NodeId(1);
        for state in [NodeState::Suspect, NodeState::Down] {
            expect_success(&mut replica, Command::SetNodeState { node, state });
        }
        let Command::Replace(mut replace) = re_encode() else {
            unreachable!()
        };
        replace.commit.profile = weak.name;
        let outcome = replica.apply_one(START, Command::Replace(replace));
        let is_denied = matches!(outcome, Outcome::Rejected(Rejection::NotAllowed(_)));
        assert_eq!(is_denied, !is_accepted, "{outcome:?}");
        assert_eq!(is_purged(&replica, 1), is_accepted);
    }
}

#[test]
fn weak_profile_cannot_be_assigned_to_a_protected_study() {
    let mut replica = replica_with_policy(v1::TenantPolicy::default());
    let weak = add_weak_profile(&mut replica);
    place_hold(&mut replica);
    let assign = |profile: &Profile| Command::SetStudyProfile {
        tenant: study().tenant,
        study: study().study().unwrap().clone(),
        profile: Some(profile.name.clone()),
    };
    let rejection = replica.expect_rejection(START, assign(&weak));
    assert!(
        rejection.to_string().contains("any one site"),
        "{rejection}"
    );
    expect_success(&mut replica, assign(&profile()));

    let version = lookup(&replica.state, &key(KEY), None).unwrap().unwrap();
    assert!(!durability_floor::permits_profile(&version, &weak));
}

/// An attacker sends other pixels with the SOP Instance UID of a held instance, but in a new
/// series. A workstation that retrieves the study would overwrite the original with them.
#[test]
fn uid_of_a_held_instance_cannot_be_reused_in_another_series() {
    let mut replica = replica_with_policy(v1::TenantPolicy::default());
    place_hold(&mut replica);
    let same_uid = "main/1.2/9.9/1.4";
    let forged = commit_record(same_uid, "forged", write_id_at(START, 3));
    let outcome = replica.apply_one(START, commit_command(forged));
    assert!(denies_replacement(&outcome), "{outcome:?}");
    let new_uid = commit_record("main/1.2/9.9/1.5", "added", write_id_at(START, 5));
    replica.expect_commit(START, new_uid);
}

#[test]
fn member_can_be_blocked_only_while_it_is_down() {
    let mut replica = replica_with_policy(v1::TenantPolicy::default());
    let layout = replica.machine.layout().unwrap();
    let stolen = layout.nodes.values().last().unwrap();
    let block = set_policy(v1::Policy {
        blocked: vec![format!("node/{}", stolen.name)],
        ..policy(1, v1::TenantPolicy::default())
    });
    replica.expect_rejection(START, block.clone().into());
    for state in [NodeState::Suspect, NodeState::Down] {
        let node = stolen.id;
        expect_success(&mut replica, Command::SetNodeState { node, state });
    }
    expect_success(&mut replica, block);
}

#[test]
fn releasing_a_legal_hold_always_needs_two_people() {
    let mut replica = replica_with_policy(v1::TenantPolicy::default());
    place_hold(&mut replica);
    let release = GovernanceCommand::Release(study(), "case".into());
    let outcome = propose_as(&mut replica, "user/alice", release.clone());
    assert!(requires_approval(&outcome), "{outcome:?}");
    assert_eq!(with_approval(&mut replica, release), Outcome::Done);
    expect_success(&mut replica, delete(1));
}

/// An administrator installs an identity provider that they control, in order to sign in as both
/// the requester and the approver.
#[test]
fn changing_the_identity_provider_needs_two_people_once_data_is_protected() {
    let protections: [fn(&mut Replica); 2] = [place_hold, |replica| {
        retain(replica, study(), 1, 100, false)
    }];
    for protect in protections {
        let mut replica = replica_with_policy(v1::TenantPolicy::default());
        protect(&mut replica);
        let change = set_policy(v1::Policy {
            oidc: Some(v1::Oidc {
                issuer: "https://login.example.org".into(),
                client_id: "pacsvault".into(),
                ..Default::default()
            }),
            ..policy(1, v1::TenantPolicy::default())
        });
        let outcome = propose_as(&mut replica, "user/alice", change.clone());
        assert!(requires_approval(&outcome), "{outcome:?}");
        assert_eq!(with_approval(&mut replica, change), Outcome::Done);
    }
}

/// A sender stores junk that a retention rule then protects for years.
#[test]
fn two_people_can_expunge_data_under_retention() {
    let mut replica = replica_with_policy(v1::TenantPolicy::default());
    expect_success(&mut replica, delete(1));
    retain(&mut replica, study(), 1, 3_650, false);
    let outcome = propose_as(&mut replica, "user/alice", expunge(2));
    assert!(requires_approval(&outcome), "{outcome:?}");

    assert_eq!(with_approval(&mut replica, expunge(2)), Outcome::Done);
    assert_eq!(current_version(&replica), None);
    assert!(is_purged(&replica, 2));
    assert!(
        matches!(
            replica.expect_rejection(START, GovernanceCommand::Purge(study()).into()),
            Rejection::Retained(_)
        ),
        "the version in the trash must still be protected"
    );

    for _ in 0..2 {
        assert_eq!(with_approval(&mut replica, expunge(1)), Outcome::Done);
    }
    assert!(is_purged(&replica, 1));
    expect_success(&mut replica, GovernanceCommand::erase_deleted(study()));
    assert_eq!(replica.machine.derived_rebuild_count(), 0);
}

#[test]
fn expunge_never_overrides_a_legal_hold() {
    let mut replica = replica_with_policy(v1::TenantPolicy::default());
    place_hold(&mut replica);
    assert!(matches!(
        with_approval(&mut replica, expunge(2)),
        Outcome::Rejected(Rejection::LegalHold(_))
    ));
    assert_eq!(current_version(&replica), Some(2));
}

#[test]
fn expunge_does_not_apply_to_buckets() {
    let mut replica = replica_with_policy(v1::TenantPolicy::default());
    let name = "main/@locked/object";
    replica.expect_commit(START, commit_record(name, "kept", write_id_at(START, 3)));
    let command = GovernanceCommand::Expunge(Expunge {
        key: key(name),
        version: VersionNumber(1),
        reason: ExpungeReason::TestData,
    });
    assert!(matches!(
        with_approval(&mut replica, command),
        Outcome::Rejected(Rejection::NotAllowed(_))
    ));
    assert!(!is_purged(&replica, 3));
}

#[test]
fn write_quota_stops_only_the_sender_that_reached_it() {
    let mut replica = replica_with_policy(v1::TenantPolicy {
        // Each small version counts as 16 KiB, so this quota admits two of them.
        max_sender_bytes_per_day: Some(32 << 10),
        ..Default::default()
    });
    let mut is_accepted = |sender: &str, number: u64, time: u64| {
        let name = format!("main/2/1/{number}");
        let record = commit_record(&name, "content", write_id_at(time, number));
        let sender_origin = Origin {
            principal: "gateway/main".parse().unwrap(),
            on_behalf_of: sender.into(),
            ..origin()
        };
        let proposal = Proposal::new(sender_origin, [commit_command(record)]);
        match replica.propose(time, proposal).remove(0) {
            Outcome::Committed { .. } => true,
            Outcome::Rejected(Rejection::QuotaExceeded(_)) => false,
            other => panic!("unexpected outcome: {other:?}"),
        }
    };
    let flood = [10, 11, 12].map(|number| is_accepted("ae/FLOOD", number, START));
    assert_eq!(flood, [true, true, false]);
    assert!(is_accepted("ae/FLOOD", 11, START), "a retry is free");
    assert!(is_accepted("ae/CT1", 13, START));
    assert!(is_accepted("ae/FLOOD", 14, START + DAY_MILLIS));
}

/// A compromised gateway uses a new sender name for each write.
#[test]
fn invented_senders_share_the_quota_of_their_gateway() {
    let mut replica = replica_with_policy(v1::TenantPolicy {
        // This quota admits two small versions for each sender, and six for each gateway.
        max_sender_bytes_per_day: Some(32 << 10),
        ..Default::default()
    });
    let mut is_accepted = |gateway: &str, number: u64| {
        let name = format!("main/2/1/{number}");
        let record = commit_record(&name, "content", write_id_at(START, number));
        let sender_origin = Origin {
            principal: gateway.parse().unwrap(),
            on_behalf_of: format!("ae/FAKE{number}"),
            ..origin()
        };
        let proposal = Proposal::new(sender_origin, [commit_command(record)]);
        match replica.propose(START, proposal).remove(0) {
            Outcome::Committed { .. } => true,
            Outcome::Rejected(Rejection::QuotaExceeded(_)) => false,
            other => panic!("unexpected outcome: {other:?}"),
        }
    };
    assert!((10..16).all(|number| is_accepted("gateway/east", number)));
    assert!(!is_accepted("gateway/east", 16));
    assert!(is_accepted("gateway/west", 17));
}

#[test]
fn holds_and_retention_block_deletion_despite_clock_jumps() {
    let protections: [fn(&mut Replica); 5] = [
        |replica| {
            expect_success(
                replica,
                GovernanceCommand::Hold(study(), "case".into(), copy_bytes(&[])),
            )
        },
        |replica| {
            expect_success(
                replica,
                GovernanceCommand::Hold("main".parse().unwrap(), "case".into(), copy_bytes(&[])),
            )
        },
        |replica| retain(replica, study(), 1, 100, false),
        |replica| retain(replica, study(), 1, 100, true),
        // A retention rule that has not been evaluated yet.
        |replica| {
            let rules = vec![v1::RetentionRule {
                name: "all".into(),
                years: Some(1),
                ..Default::default()
            }];
            expect_success(
                replica,
                set_policy(policy(
                    1,
                    v1::TenantPolicy {
                        retention_rules: rules,
                        ..Default::default()
                    },
                )),
            );
        },
    ];
    for protect in protections {
        let mut replica = replica_with_policy(v1::TenantPolicy::default());
        expect_success(&mut replica, delete(1));
        protect(&mut replica);
        tick(&mut replica, 36_500, 10);
        replica.reload();
        propose_as(
            &mut replica,
            "user/alice",
            GovernanceCommand::Request(vec![delete(2)]),
        );
        let delete_all = Command::Delete {
            key: key(KEY),
            version: None,
        };
        for command in [
            delete(2),
            delete_all,
            GovernanceCommand::Purge(study()).into(),
            GovernanceCommand::erase_deleted(study()).into(),
            approve_first_request(&replica).into(),
        ] {
            for principal in ["gateway/main", "operator/admin", "node/node-0"] {
                let origin = Origin {
                    principal: principal.parse().unwrap(),
                    on_behalf_of: "user/bob".into(),
                    ..origin()
                };
                let outcome = replica
                    .propose(START, Proposal::new(origin, [command.clone()]))
                    .remove(0);
                assert!(
                    matches!(
                        outcome,
                        Outcome::Rejected(Rejection::LegalHold(_) | Rejection::Retained(_))
                    ),
                    "{command:?}: {outcome:?}"
                );
            }
        }
        assert_eq!(
            (
                current_version(&replica),
                is_purged(&replica, 1),
                is_purged(&replica, 2)
            ),
            (Some(2), false, false)
        );
    }
}

#[test]
fn rescan_protects_each_study_until_it_is_evaluated() {
    let mut replica = replica_with_policy(v1::TenantPolicy::default());
    let mut studies = vec![study()];
    for number in 100..300 {
        let commit = commit_record(
            &format!("main/2.{number}/1/{number}"),
            "content",
            write_id_at(START, number),
        );
        studies.push(ObjectScope::containing(&commit.key));
        replica.expect_commit(START, commit);
    }
    let evaluate = |replica: &mut Replica, scope: &ObjectScope| {
        let command = GovernanceCommand::Retain {
            scope: scope.clone(),
            evaluated_at: LogIndex(replica.index),
            policy_version: replica.machine.policy().message().version,
            retention: v1::Retention::default(),
        };
        expect_success(replica, command);
    };
    let protected_count = |replica: &Replica| {
        let policy = replica.machine.policy();
        studies
            .iter()
            .filter_map(|study| {
                retention::deletion_blocker(&replica.state, &policy, study).unwrap()
            })
            .count()
    };
    for study in &studies {
        evaluate(&mut replica, study);
    }
    // The second change invalidates the evaluation that was made ahead of the first rescan.
    for years in [1, 2] {
        let rule = v1::RetentionRule {
            name: "all".into(),
            years: Some(years),
            ..Default::default()
        };
        let tenant = v1::TenantPolicy {
            retention_rules: vec![rule],
            ..Default::default()
        };
        expect_success(&mut replica, set_policy(policy(years.into(), tenant)));
        assert_eq!(protected_count(&replica), 201);
        evaluate(&mut replica, &studies[150]);
    }
    let mut remaining = 200;
    for _batch in 0..4 {
        assert_eq!(protected_count(&replica), remaining);
        assert_eq!(
            retention::DueQueue::Changes.read(&replica.state, None, None, 1),
            Ok(Vec::new())
        );
        for (study, _) in retention::DueQueue::Rescan
            .read(&replica.state, None, None, 999)
            .unwrap()
        {
            evaluate(&mut replica, &study);
            remaining -= 1;
        }
        tick(&mut replica, 0, 0);
    }
    assert_eq!(protected_count(&replica), 0);
}

#[test]
fn retention_ends_only_by_time_or_a_newer_study() {
    let mut replica = replica_with_policy(v1::TenantPolicy::default());
    for (number, days, if_latest) in [(3, 100, false), (4, 1, false), (5, 200, true)] {
        let name = format!("{KEY}.{number}");
        replica.expect_commit(
            START,
            commit_record(&name, "added", write_id_at(START, number)),
        );
        retain(&mut replica, study(), 5, days, if_latest);
    }
    for (name, number) in [("main/2/1/1", 6), ("main/3/1/1", 7)] {
        replica.expect_commit(
            START,
            commit_record(name, "other", write_id_at(START, number)),
        );
    }
    let rejection_message =
        |replica: &mut Replica| replica.expect_rejection(START, delete(1)).to_string();
    retain(&mut replica, "main/2".parse().unwrap(), 4, 300, true);
    assert!(
        rejection_message(&mut replica).contains("newer"),
        "an older study must not end the retention"
    );
    retain(&mut replica, "main/3".parse().unwrap(), 6, 300, true);
    tick(&mut replica, 99, 99);
    assert!(!rejection_message(&mut replica).contains("newer"));
    tick(&mut replica, 100, 1);
    expect_success(&mut replica, delete(1));
}

#[test]
fn trash_keeps_versions_for_30_days_or_while_deletions_are_suspended() {
    let mut replica = replica_with_policy(v1::TenantPolicy {
        max_deletions_per_hour: Some(3),
        ..Default::default()
    });
    let groups_before = groups(&replica.state).unwrap();
    expect_success(&mut replica, delete(2));
    assert_eq!(
        (
            current_version(&replica),
            lookup(&replica.state, &key(KEY), Some(VersionNumber(2)))
        ),
        (Some(1), Ok(None))
    );
    assert_eq!(groups(&replica.state).unwrap(), groups_before);
    expect_success(&mut replica, GovernanceCommand::Restore(study()));
    assert_eq!(current_version(&replica), Some(2));
    expect_success(
        &mut replica,
        Command::Delete {
            key: key(KEY),
            version: None,
        },
    );
    replica.expect_commit(START, commit_record(KEY, "third", write_id_at(START, 3)));
    // Exceeding the deletion rate limit suspends both deleting and purging.
    assert!(matches!(
        replica.expect_rejection(START, delete(3)),
        Rejection::DeletionsSuspended(_)
    ));
    tick(&mut replica, 31, 31);
    assert!(
        !is_purged(&replica, 1)
            && rate_limit::suspended_tenants(&replica.state).unwrap().len() == 1
    );
    expect_success(
        &mut replica,
        GovernanceCommand::ResumeDeletions(study().tenant),
    );
    tick(&mut replica, 60, 29);
    expect_success(&mut replica, delete(3));
    tick(&mut replica, 89, 29);
    assert_eq!(
        [1, 2, 3].map(|number| is_purged(&replica, number)),
        [true, true, false]
    );
    assert_eq!(replica.machine.derived_rebuild_count(), 0);
}

#[test]
fn changing_approvers_or_protections_needs_approval() {
    let tenant = v1::TenantPolicy {
        require_approval: true,
        ..Default::default()
    };
    let base = v1::Policy {
        blocked: vec!["operator/former".into()],
        ..policy(1, tenant.clone())
    };
    let edit = |change: &dyn Fn(&mut v1::Policy)| {
        let mut new = v1::Policy {
            version: 2,
            ..base.clone()
        };
        change(&mut new);
        Command::from(set_policy(new))
    };
    let grant = |subject: &str, role: &str| {
        edit(&|new| {
            new.grants.push(v1::Grant {
                subject: subject.into(),
                tenant: "main".into(),
                roles: vec![role.into()],
                unattended: false,
            })
        })
    };
    let change_config = GovernanceCommand::ChangeConfig(ConfigChange(v1::ChangeConfig {
        set: vec![v1::Setting {
            key: "s3.allow_signature_v2".into(),
            value: "true".into(),
            ..Default::default()
        }],
        ..Default::default()
    }));
    let set_target = |durability_target| Command::SetProfile {
        profile: Profile {
            durability_target,
            ..profile()
        },
        make_default: true,
    };
    for (command, needs_approval) in [
        (grant("operator/accomplice", "curator"), true),
        (grant("user/accomplice", "access-admin"), true),
        (grant("group/accomplices", "operator"), true),
        (grant("user/kim", "reader"), false),
        (
            edit(&|new| new.grants[0].roles.retain(|role| role != "curator")),
            true,
        ),
        (edit(&|new| new.grants.reverse()), false),
        (edit(&|new| new.blocked.clear()), true),
        (
            edit(&|new| new.blocked.push("operator/stolen".into())),
            false,
        ),
        (edit(&|new| new.max_staleness_s = Some(9_000)), true),
        (edit(&|new| new.tenants.clear()), true),
        (
            edit(&|new| new.tenants[0].max_deletions_per_hour = Some(0)),
            true,
        ),
        (change_config.into(), true),
        (set_target(profile().minimum_durability), true),
        (set_target(profile().durability_target), false),
    ] {
        let mut replica = replica_with_policy(tenant.clone());
        expect_success(&mut replica, set_policy(base.clone()));
        let outcome = propose_as(&mut replica, "user/alice", command.clone());
        assert_eq!(requires_approval(&outcome), needs_approval, "{command:?}");
        assert_eq!(with_approval(&mut replica, command), Outcome::Done);
    }
}

#[test]
fn two_person_approval_is_single_use_within_a_day() {
    let tenant = v1::TenantPolicy {
        require_approval: true,
        ..Default::default()
    };
    let mut replica = replica_with_policy(tenant.clone());
    let is_unapproved =
        |outcome| matches!(outcome, Outcome::Rejected(Rejection::ApprovalRequired(_)));
    let restricted_commands = [
        set_policy(policy(1, Default::default())),
        GovernanceCommand::Release(study(), "case".into()),
        GovernanceCommand::Purge(study()),
    ];
    assert!(
        restricted_commands
            .into_iter()
            .map(Command::from)
            .chain([delete(1)])
            .all(|command| is_unapproved(propose_as(&mut replica, "user/alice", command)))
    );
    replica.expect_rejection(
        START,
        GovernanceCommand::Request(vec![Command::Delete {
            key: key(KEY),
            version: None,
        }])
        .into(),
    );
    propose_as(
        &mut replica,
        "user/alice",
        GovernanceCommand::Request(vec![delete(2)]),
    );
    let approve = approve_first_request(&replica);
    let rejected = ["user/alice", "", "user/bob", "user/bob"]
        .map(|person| is_unapproved(propose_as(&mut replica, person, approve.clone())));
    assert_eq!(
        (rejected, current_version(&replica)),
        ([true, true, false, true], Some(1))
    );
    propose_as(
        &mut replica,
        "user/alice",
        GovernanceCommand::Request(vec![delete(1)]),
    );
    let approve = approve_first_request(&replica);
    expect_success(
        &mut replica,
        set_policy(v1::Policy {
            blocked: vec!["user/alice".into()],
            ..policy(1, tenant)
        }),
    );
    assert_eq!(
        propose_as(&mut replica, "user/bob", approve.clone()),
        Outcome::Rejected(Rejection::Blocked("user/alice".into()))
    );
    tick(&mut replica, 1, 1);
    assert!(is_unapproved(propose_as(&mut replica, "user/bob", approve)));
}

#[test]
fn audit_log_of_study_lifecycle_survives_erasure() {
    let mut replica = replica_with_policy(v1::TenantPolicy::default());
    replica.add_spare(1);
    let second = "main/1.2/1.3/1.5";
    let expected = (0..6).map(volume).collect();
    replica.expect_commit(START, commit_record(second, "abcd", write_id_at(START, 4)));
    let write_id = write_id_at(START, 1);
    let moves = vec![(ShardIndex(1), spare(1))];
    let not_after = WallMillis(START);
    expect_success(
        &mut replica,
        Command::Relocate(Relocate {
            write_id,
            stripe: StripeIndex(0),
            expected,
            persisted: ALL,
            moves,
            not_after,
        }),
    );
    expect_success(&mut replica, re_encode());
    retain(&mut replica, study(), 1, 0, false);
    expect_success(
        &mut replica,
        GovernanceCommand::Emergency(study().tenant, [1; 16], copy_bytes(b"a sealed reason")),
    );
    let active_grants = [3_599_999, 3_600_000].map(|offset_ms| {
        access::emergency_grants(&replica.state, WallMillis(START + offset_ms))
            .unwrap()
            .len()
    });
    assert_eq!(active_grants, [1, 0]);
    for minute in 0..1_000 {
        let read = AccessEvent {
            action: "read".into(),
            scopes: vec![study()],
            ..AccessEvent::default()
        };
        replica.apply_one(
            START + minute * 60_000,
            GovernanceCommand::Record(read).into(),
        );
        replica.reload();
    }
    replica.expect_rejection(START, GovernanceCommand::erase_deleted(study()).into());
    [KEY, second].into_iter().for_each(|name| {
        expect_success(
            &mut replica,
            Command::Delete {
                key: key(name),
                version: None,
            },
        )
    });
    expect_success(&mut replica, GovernanceCommand::erase_deleted(study()));

    let size = audit::size(&replica.state).unwrap();
    let mut actions = Vec::from_iter(
        audit::page(&replica.state, Some(&study()), 0..size)
            .unwrap()
            .0
            .into_iter()
            .map(|entry| entry.0.action),
    );
    let count = |expected_action: &str| {
        actions
            .iter()
            .filter(|action| *action == expected_action)
            .count()
    };
    assert_eq!(
        (count("store"), count("read")),
        (3, 67),
        "repeated reads are recorded once per 15 minutes"
    );
    actions.dedup();
    assert_eq!(
        actions.join(" "),
        "store repair re-encode retain emergency read store delete erase",
        "the deletion closes the batch that contains the second instance"
    );
    let versions = objects::all_versions(&replica.state, &study()).unwrap();
    assert!(
        versions.len() == 4
            && versions
                .iter()
                .all(|version| version.deleted.is_some()
                    && version.commit.encryption.study.is_empty())
    );
    assert!(
        !replica
            .state
            .values()
            .any(|value| value == b"a sealed reason")
    );
    let mut tree = Tree::default();
    for (_, line) in audit::page(&replica.state, None, 0..size).unwrap().0 {
        tree.push(1, leaf_hash(line.as_bytes()), |_, _| ());
        assert_eq!(
            audit::tree(&replica.state, tree.size()).unwrap().root(),
            tree.root()
        );
    }
    // Replicas of different builds must write the same bytes for these commands.
    assert_eq!(
        replica.machine.digest().to_string(),
        "273e57770d1a66f57921bc4600bd9b797195a06ee6e3376a4d0bce04bb5d516c"
    );
}

#[test]
fn erasure_destroys_the_keys_of_a_replaced_encoding() {
    let mut replica = Replica::with_cluster();
    replica.expect_commit(START, commit_record(KEY, "first", write_id_at(START, 1)));
    replica.apply(START, vec![re_encode(), delete(1)]);
    assert_eq!(
        retention::DueQueue::Changes
            .read(&replica.state, None, None, 9)
            .unwrap()[0]
            .0,
        study()
    );
    expect_success(&mut replica, GovernanceCommand::erase_deleted(study()));
    assert!(
        by_write_id(&replica.state, write_id_at(START, 1))
            .unwrap()
            .unwrap()
            .commit
            .encryption
            .study
            .is_empty()
    );
}

#[test]
fn image_is_not_deduplicated_to_a_scratch_object() {
    let mut replica = replica_with_policy(v1::TenantPolicy::default());
    let media_type = pacsvault_model::documents::SCRATCH.to_owned();
    replica.expect_commit(
        START,
        CommitRecord {
            media_type,
            ..commit_record(KEY, "same", write_id_at(START, 3))
        },
    );
    assert!(
        replica
            .expect_commit(START, commit_record(KEY, "same", write_id_at(START, 4)))
            .1
    );
}

#[test]
fn approved_purge_spares_versions_deleted_after_the_request() {
    let mut replica = replica_with_policy(v1::TenantPolicy::default());
    propose_as(
        &mut replica,
        "user/alice",
        GovernanceCommand::Request(vec![GovernanceCommand::Purge(study()).into()]),
    );
    expect_success(&mut replica, delete(1));
    let approve = approve_first_request(&replica);
    propose_as(&mut replica, "user/bob", approve);
    assert!(!is_purged(&replica, 1));
}

/// Nodes delete the shards of an uncommitted write as soon as its study is erased. If such a write
/// could still be committed, it would be acknowledged without its data.
#[test]
fn write_that_started_before_erasure_is_never_committed() {
    let mut replica = replica_with_policy(v1::TenantPolicy::default());
    expect_success(&mut replica, delete(1));
    expect_success(&mut replica, delete(2));
    expect_success(&mut replica, GovernanceCommand::erase_deleted(study()));
    let erased = erasure::of_study(&replica.state, &study()).unwrap();
    assert_eq!(erased, Some(erasure::latest(&replica.state).unwrap()));

    let (again, _) = replica.expect_commit(
        START + 2,
        commit_record(KEY, "again", write_id_at(START + 1, 3)),
    );
    let early = write_id_at(START, 4);
    let other_instance = "main/1.2/1.3/1.5";
    let replace = Replace {
        version: again.version,
        replaces: again.commit.write_id,
        commit: CommitRecord {
            write_id: early,
            ..again.commit.clone()
        },
    };
    for command in [
        Command::Commit(Box::new(commit_record(other_instance, "late", early))),
        Command::Replace(Box::new(replace)),
    ] {
        let message = replica.expect_rejection(START + 2, command).to_string();
        assert!(
            message.contains("erased after this write started"),
            "{message}"
        );
    }
    replica.expect_commit(START + 2, commit_record("main/2/1/1", "other study", early));
}

#[test]
fn pinned_root_key_is_never_replaced() {
    let mut replica = Replica::with_cluster();
    for key in [[1; 32], [2; 32]] {
        expect_success(&mut replica, GovernanceCommand::PinRootKey(key));
    }
    let pinned = pacsvault_catalog::root_key::pinned(&replica.state);
    assert_eq!(pinned.unwrap(), Some([1; 32]));
}

#[test]
fn policy_reset_takes_effect_once() {
    let mut replica = replica_with_policy(v1::TenantPolicy {
        require_approval: true,
        ..Default::default()
    });
    for (name, signed_millis, expected_name, version) in [
        ("operator/a", 1, "operator/a", 2),
        ("operator/a", 1, "operator/a", 2),
        ("user/invalid", 3, "operator/a", 2),
        ("operator/b", 2, "operator/b", 3),
        ("operator/a", 1, "operator/b", 3),
    ] {
        let reset = v1::ResetPolicy {
            administrators: vec![name.into()],
            signed_millis,
            ..Default::default()
        };
        replica.apply_one(START, GovernanceCommand::ResetPolicy(reset).into());
        let policy = access::policy(&replica.state).unwrap();
        let administrators: Vec<&str> = policy
            .message()
            .grants
            .iter()
            .filter(|grant| grant.roles.iter().any(|role| role == "access-admin"))
            .map(|grant| grant.subject.as_str())
            .collect();
        assert_eq!(administrators, [expected_name]);
        assert_eq!(policy.message().version, version);
        assert!(policy.settings("main").require_approval);
    }
}

#[test]
fn policy_at_its_size_limit_can_be_reset() {
    let mut message = Policy::fallback().message().clone();
    // Each entry is encoded in 8 bytes.
    message.blocked = vec!["user/x".into(); (256 << 10) / 8];
    while Policy::try_from(message.clone()).is_err() {
        message.blocked.pop();
    }
    let full = Policy::try_from(message).unwrap();
    let reset = full.with_administrators(&["operator/a".into()]).unwrap();
    assert_eq!(reset.message().grants[0].subject, "operator/a");
}
