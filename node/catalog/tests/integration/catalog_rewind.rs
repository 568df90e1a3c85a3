//! Tests what a rewind carries over from the later history, and the decisions on the review list.
#![allow(clippy::unwrap_used, reason = "tests")]

use bytes::Bytes;
use pacsvault_catalog::{
    Overlay, Survivors, approval, audit, erasure, jobs, objects, review,
    rewind::{self, RecentShards, Restart, Rewind},
    sessions, shares,
};
use pacsvault_model::{
    catalog::{
        Command, Outcome,
        approval::digest,
        command::GovernanceCommand,
        identity::{IdentityChange, IdentityCommand, PatientChange},
        recovery::RecoveryStep,
        removal::{Removal, RemovalMode},
    },
    config::{ConfigChange, Right},
    ids::{
        Digest, LogIndex, NodeId, ObjectScope, ShardIndex, StripeIndex, Term, WallMillis, WriteId,
    },
    limits::WRITE_WINDOW_MILLIS,
    origin::{Origin, RequestId},
    policy::Policy,
    shard::ShardId,
    wire::{
        Entry, Proposal, copy_bytes,
        v1::{self, ReviewKind, bucket_change::Kind},
    },
};

use crate::catalog_shares::{create_share, revoke};
use crate::catalog_support::{
    NODES, Replica, START,
    buckets::{bucket_command, expect_success, is_purged, put},
    commit_member, commit_record, entry, join, key, open_pack, origin, pack_id, volume,
    write_id_at,
};

/// Rewinds to `point`, which `entries` followed. Only four shards remain of each of the writes `found`,
/// and none of any other write. Returns the rewound and the abandoned catalog.
pub fn rewind_to(point: Replica, entries: &[Entry], found: &[WriteId]) -> (Replica, Replica) {
    let checkpoint = copy_of(&point);
    rewind_over(point, vec![(checkpoint, entries)], found, &[])
}

fn copy_of(replica: &Replica) -> Replica {
    let mut copy = Replica::new();
    copy.state = replica.state.clone();
    copy.index = replica.index;
    copy
}

/// Like [`rewind_to`], for a later history of several segments.
fn rewind_over(
    mut point: Replica,
    segments: Vec<(Replica, &[Entry])>,
    found: &[WriteId],
    distrusted: &[&str],
) -> (Replica, Replica) {
    let mut shards = RecentShards::default();
    for &write_id in found {
        for stripe in [0, 1].map(StripeIndex) {
            shards.volumes.extend((0..4).map(|node| {
                (
                    ShardId {
                        write_id,
                        stripe,
                        shard: ShardIndex(node),
                    },
                    vec![volume(node)],
                )
            }));
        }
    }
    let mut abandoned = Replica::new();
    let mut rewind = Rewind::new(&point.state, shards).unwrap();
    let mut rewound = Overlay::new(&point.state);
    for (checkpoint, entries) in segments {
        abandoned = checkpoint;
        let mut later = Overlay::new(&abandoned.state);
        rewind.begin_segment(&mut rewound, &later).unwrap();
        for entry in entries {
            abandoned.index += 1;
            rewind
                .observe(
                    &mut rewound,
                    &mut later,
                    LogIndex(abandoned.index),
                    Term(3),
                    entry,
                )
                .unwrap();
        }
        let batch = later.into_batch();
        abandoned.write(batch);
        abandoned.reload();
    }
    point.index = abandoned.index + 1;
    finish(
        rewind,
        &mut rewound,
        &Overlay::new(&abandoned.state),
        point.index,
        distrusted,
    );
    let batch = rewound.into_batch();
    point.write(batch);
    point.reload();
    (point, abandoned)
}

fn finish(
    rewind: Rewind,
    rewound: &mut Overlay<'_>,
    later: &Overlay<'_>,
    index: u64,
    distrusted: &[&str],
) {
    let nodes = (0..NODES)
        .map(|node| (NodeId(u64::from(node) + 1), join(node)))
        .collect();
    let end = Restart {
        index: LogIndex(index),
        term: Term(4),
        now: WallMillis(START + 10),
        origin: &origin(),
        survivors: &Survivors {
            nodes,
            blocked: distrusted.iter().map(ToString::to_string).collect(),
            ..Survivors::default()
        },
    };
    rewind.finish(rewound, later, &end).unwrap().unwrap();
}

/// Rewinds to `point`, which `commands` followed. The writes 0 to 9 are readable.
fn undo(point: Replica, commands: Vec<Command>) -> (Replica, Replica) {
    rewind_to(
        point,
        &[entry(START + 1, commands)],
        &Vec::from_iter((0..10).map(write_id)),
    )
}

fn write_id(number: u64) -> WriteId {
    write_id_at(START, number)
}

fn study() -> ObjectScope {
    "main/1.2".parse().unwrap()
}

fn instance(number: u64) -> String {
    format!("main/1.2/1.3/1.4.{number}")
}

fn store(number: u64) -> Command {
    Command::Commit(commit_record(&instance(number), &number.to_string(), write_id(number)).into())
}

fn erase() -> Command {
    GovernanceCommand::Remove(Removal {
        study: study(),
        mode: RemovalMode::Erase(None),
        contents: None,
    })
    .into()
}

fn hold() -> Command {
    GovernanceCommand::Hold(study(), "case".into(), Bytes::from_static(b"reason")).into()
}

fn set_policy(replica: &Replica, change: impl FnOnce(&mut v1::Policy)) -> Command {
    let mut policy = replica.machine.policy().message().clone();
    change(&mut policy);
    GovernanceCommand::SetPolicy(policy.try_into().unwrap()).into()
}

/// Returns a cluster that stores instance 0.
fn archive() -> Replica {
    let mut replica = Replica::with_cluster();
    expect_success(
        &mut replica,
        GovernanceCommand::SetPolicy(Policy::development()).into(),
    );
    expect_success(&mut replica, store(0));
    replica
}

pub fn replay(item: u64) -> Command {
    GovernanceCommand::Decide { item, replay: true }.into()
}

pub fn discard(item: u64) -> Command {
    GovernanceCommand::Decide {
        item,
        replay: false,
    }
    .into()
}

fn listed(replica: &Replica) -> Vec<(ReviewKind, u32)> {
    let items = review::items(&replica.state, 0, 100).unwrap();
    assert_eq!(review::count(&replica.state).unwrap(), items.len() as u64);
    items.iter().map(|item| (item.kind(), item.count)).collect()
}

fn column(replica: &Replica, field: fn(v1::ReviewItem) -> String) -> Vec<String> {
    review::items(&replica.state, 0, 100)
        .unwrap()
        .into_iter()
        .map(field)
        .collect()
}

fn is_withheld(replica: &Replica) -> bool {
    review::is_withheld(&replica.state, &study()).unwrap()
}

#[track_caller]
fn assert_rejected(replica: &mut Replica, command: Command, message: &str) {
    let rejection = replica.expect_rejection(START, command).to_string();
    assert!(rejection.contains(message), "{rejection}");
}

fn audit_lines(replica: &Replica) -> Vec<String> {
    let (records, _) = audit::page(&replica.state, None, 0..u64::MAX).unwrap();
    records.into_iter().map(|(_, line)| line).collect()
}

#[test]
fn members_of_a_pack_that_is_open_at_the_end_are_listed() {
    let member = |number: u8| commit_member(&instance(u64::from(number) + 1), number);
    let found = [0, 1, 2].map(|number| pack_id().member(number));
    let later = [entry(START + 1, vec![open_pack(&instance(1)), member(0)])];
    let (mut replica, _) = rewind_to(archive(), &later, &found);
    let packs = replica.machine.open_packs();
    assert!(packs[&study()].is_sealed);
    let after_rewind = copy_of(&replica);

    let recovery = vec![member(0), member(1), member(2), member(2)];
    replica.apply(START + 20, recovery.clone());
    let writes = [(ReviewKind::Write, 1), (ReviewKind::Write, 2)];
    assert_eq!(listed(&replica), writes);
    assert_eq!(objects::object_count(&replica.state, &study()).unwrap(), 1);

    let recovery = [entry(START + 20, recovery)];
    let segments = vec![(archive(), &later[..]), (after_rewind, &recovery[..])];
    let (rewound_again, _) = rewind_over(archive(), segments, &found, &[]);
    assert_eq!(listed(&rewound_again), writes);
}

#[test]
fn acknowledged_writes_are_replayed_after_the_write_window() {
    let (mut replica, _) = undo(
        archive(),
        vec![store(0), store(1), store(1), store(99), store(2)],
    );
    assert_eq!(listed(&replica), [(ReviewKind::Write, 2)]);
    assert!(review::is_pinned(&replica.state, write_id(1)).unwrap());
    assert!(!is_withheld(&replica));
    assert_rejected(&mut replica, erase(), "item 1");
    for _ in 0..2 {
        assert_eq!(
            replica.apply_one(START + 3 * WRITE_WINDOW_MILLIS, replay(1)),
            Outcome::Done
        );
    }
    for number in [1, 2] {
        let stored = objects::by_write_id(&replica.state, write_id(number))
            .unwrap()
            .unwrap();
        assert!(stored.degraded);
        assert_eq!(stored.commit.stripes[0].persisted, 0b1111);
        assert!(!review::is_pinned(&replica.state, write_id(number)).unwrap());
    }
    assert_eq!(listed(&replica), []);
}

#[test]
fn items_of_a_study_are_replayed_in_order() {
    let after_erasure = commit_record(&instance(2), "new", write_id_at(START + 2, 2));
    let found = [write_id(1), after_erasure.write_id];
    let commands = vec![store(1), erase(), Command::Commit(after_erasure.into())];
    let (mut replica, _) = rewind_to(archive(), &[entry(START + 1, commands)], &found);
    assert_rejected(&mut replica, replay(2), "discard item 1");
    (1..=3).for_each(|item| expect_success(&mut replica, replay(item)));
    let is_stored = |number| {
        objects::lookup(&replica.state, &key(&instance(number)), None)
            .unwrap()
            .is_some()
    };
    assert_eq!([0, 1, 2].map(is_stored), [false, false, true]);
}

#[test]
fn study_is_withheld_until_its_change_is_decided() {
    let patient = [1; 16];
    let merge = IdentityChange::ChangePatients {
        changes: vec![PatientChange {
            patient,
            revision: 0,
            merged_into: Some([2; 16]),
            details: Bytes::from_static(&[1; 64]),
            ..PatientChange::default()
        }],
        reason: Bytes::new(),
    };
    for (kind, command) in [
        (ReviewKind::Erasure, erase()),
        (ReviewKind::Hold, hold()),
        (
            ReviewKind::Correction,
            Command::Commit(commit_record(&instance(0), "falsified", write_id(1)).into()),
        ),
        (
            ReviewKind::PatientChange,
            GovernanceCommand::Identity(IdentityCommand {
                tenant: study().tenant,
                kind: merge,
            })
            .into(),
        ),
    ] {
        for decision in [replay(1), discard(1)] {
            let mut point = archive();
            let retention = v1::Retention {
                patients: vec![copy_bytes(&patient)],
                ..v1::Retention::default()
            };
            let assess = GovernanceCommand::Retain {
                scope: study(),
                evaluated_at: LogIndex(point.index),
                policy_version: 1,
                retention,
            };
            expect_success(&mut point, assess.into());
            let (mut replica, _) = undo(point, vec![command.clone()]);
            assert_eq!(listed(&replica), [(kind, 1)]);
            if kind == ReviewKind::PatientChange {
                assert_eq!(
                    column(&replica, |item| item.detail),
                    ["merge the patient of main/1.2 into a patient with no known study"]
                );
            }
            assert!(is_withheld(&replica), "{kind:?}");
            assert!(!review::is_withheld(&replica.state, &"main/1.20".parse().unwrap()).unwrap());
            assert_rejected(&mut replica, erase(), "item 1");
            let erases = kind == ReviewKind::Erasure && decision == replay(1);
            expect_success(&mut replica, decision);
            assert!(!is_withheld(&replica), "{kind:?}");
            assert_eq!(is_purged(&replica, 0), Some(erases));
        }
    }
}

#[test]
fn replay_does_not_bypass_a_hold() {
    let mut point = archive();
    expect_success(&mut point, hold());
    expect_success(
        &mut point,
        GovernanceCommand::Request(vec![
            GovernanceCommand::Release(study(), "case".into()).into(),
        ])
        .into(),
    );
    let request = digest(&approval::requests(&point.state).unwrap()[0]);
    let accomplice = Origin::new("operator/second".parse().unwrap(), RequestId::new(1));
    let proposals = vec![Proposal::new(
        accomplice,
        [GovernanceCommand::Approve(request).into(), erase()],
    )];
    let (mut replica, _) = rewind_to(
        point,
        &[Entry {
            time: WallMillis(START + 1),
            proposals,
        }],
        &[],
    );
    assert_eq!(approval::requests(&replica.state).unwrap(), []);
    assert_rejected(&mut replica, replay(1), "two-person approval");
    expect_success(&mut replica, discard(1));
    assert_rejected(&mut replica, replay(2), "legal hold");
    assert_eq!(listed(&replica), [(ReviewKind::Erasure, 1)]);
}

#[test]
fn discarding_a_write_needs_the_approval_that_deleting_it_needs() {
    let mut point = archive();
    let tenant = v1::TenantPolicy {
        name: "main".into(),
        require_approval: true,
        ..v1::TenantPolicy::default()
    };
    let require_approval = set_policy(&point, |policy| policy.tenants = vec![tenant]);
    expect_success(&mut point, require_approval);
    let (mut replica, _) = undo(point, vec![store(1)]);
    assert_rejected(&mut replica, discard(1), "two-person approval");
    expect_success(
        &mut replica,
        GovernanceCommand::Request(vec![discard(1)]).into(),
    );
    assert_eq!(column(&replica, |item| item.opposed_by), ["gateway/main"]);
}

#[test]
fn second_rewind_lists_each_change_once_and_marks_the_discarded_ones() {
    let changes = [
        entry(START + 1, vec![store(1)]),
        entry(START + 2, vec![hold()]),
    ];
    let found = [write_id(1)];
    let (first, _) = rewind_to(archive(), &changes, &found);
    let decisions = [entry(START + 20, vec![discard(1), replay(2)])];
    // The second rewind also undoes an earlier write, so the items receive other IDs.
    let earlier = [entry(START, vec![store(2)])];
    let segments = vec![
        (archive(), &earlier[..]),
        (archive(), &changes[..]),
        (first, &decisions[..]),
    ];
    let (second, abandoned) = rewind_over(archive(), segments, &[write_id(1), write_id(2)], &[]);
    assert_eq!(listed(&abandoned), []);
    assert_eq!(
        column(&second, |item| item.opposed_by),
        ["", "gateway/main", ""]
    );
}

#[test]
fn block_of_an_earlier_rewind_is_listed() {
    let mut first = archive();
    let block = set_policy(&first, |policy| policy.blocked.push("user/thief".into()));
    expect_success(&mut first, block);
    let (mut second, _) = rewind_over(archive(), vec![(first, &[][..])], &[], &[]);
    assert_eq!(listed(&second), [(ReviewKind::Block, 1)]);
    expect_success(&mut second, replay(1));
    assert!(second.machine.policy().is_blocked("user/thief"));
}

#[test]
fn change_by_a_job_is_attributed_to_its_requester() {
    let start = GovernanceCommand::StartJob {
        id: "job".into(),
        kind: v1::JobKind::Erase,
        steps: vec![erase()],
    };
    let worker = Origin {
        on_behalf_of: "job/job".into(),
        ..Origin::new("node/node-0".parse().unwrap(), RequestId::new(1))
    };
    let mut later = entry(START + 1, vec![start.into()]);
    later.proposals.push(Proposal::new(worker, [store(1)]));
    let (replica, _) = rewind_to(archive(), &[later], &[write_id(1)]);
    assert_eq!(column(&replica, |item| item.actor), ["gateway/main"]);
}

#[test]
fn replay_does_not_overwrite_a_newer_object() {
    let create = || bucket_command(Kind::Create(false));
    let (mut replica, _) = undo(
        archive(),
        vec![create(), put("a", 1), put("b", 2), put("b", 3)],
    );
    expect_success(&mut replica, create());
    expect_success(&mut replica, put("a", 4));
    assert_rejected(&mut replica, replay(1), "written again");
    assert_eq!(listed(&replica), [(ReviewKind::Write, 1)]);
    assert_eq!(
        [1, 3].map(|number| is_purged(&replica, number)),
        [None, Some(false)]
    );
}

/// Returns a catalog, and commands that withdraw each kind of access that it grants.
fn archive_and_withdrawals() -> (Replica, Vec<Command>) {
    let grant = |subject: &str, roles: &[&str], unattended| v1::Grant {
        subject: subject.into(),
        tenant: "main".into(),
        roles: roles.iter().map(ToString::to_string).collect(),
        unattended,
    };
    let key = |name: &str, secret: &str, roles: &[&str]| v1::AccessKey {
        name: name.into(),
        id: name.into(),
        encrypted_secret: secret.repeat(40),
        tenant: "main".into(),
        grants: vec![v1::BucketGrant {
            bucket: "*".into(),
            roles: roles.iter().map(ToString::to_string).collect(),
        }],
    };
    let configure = |base_version, set: &[(&str, &str)], unset: &[&str]| {
        let setting = |(key, value): &(&str, &str)| v1::Setting {
            key: (*key).into(),
            value: (*value).into(),
            manager: String::new(),
        };
        Command::from(GovernanceCommand::ChangeConfig(ConfigChange(
            v1::ChangeConfig {
                base_version,
                set: set.iter().map(setting).collect(),
                unset: unset.iter().map(ToString::to_string).collect(),
            },
        )))
    };
    let mut point = archive();
    let grants = set_policy(&point, |policy| {
        policy
            .grants
            .push(grant("user/moved", &["reader", "curator"], false));
        policy.grants.push(grant("gateway/job", &["curator"], true));
        let names = ["narrowed", "rotated", "deleted"];
        policy.access_keys = names
            .map(|name| key(name, "aa", &["reader", "writer"]))
            .into();
    });
    let peers = [
        ("peers.CT.allow", r#"["store","retrieve"]"#),
        ("peers.CT.source_addresses", r#"["10.0.0.1"]"#),
        ("peers.OLD.address", r#""10.0.0.2:104""#),
    ];
    for command in [grants, configure(0, &peers, &[]), create_share(1)] {
        expect_success(&mut point, command);
    }
    let withdrawal = set_policy(&point, |policy| {
        policy.grants.truncate(policy.grants.len() - 2);
        policy
            .grants
            .push(grant("user/moved", &["reader", "auditor"], false));
        policy
            .grants
            .push(grant("gateway/job", &["curator"], false));
        policy.access_keys = vec![
            key("narrowed", "aa", &["reader"]),
            key("rotated", "bb", &["reader"]),
        ];
        policy.blocked.push("user/thief".into());
        policy.max_staleness_s = Some(999);
    });
    let commands = vec![
        withdrawal,
        configure(
            1,
            &[("peers.CT.allow", r#"["store","query"]"#)],
            &["peers.OLD.address"],
        ),
        revoke(1),
        GovernanceCommand::EndSession(Digest([1; 32])).into(),
    ];
    (point, commands)
}

#[test]
fn withdrawn_access_stays_withdrawn() {
    let (point, commands) = archive_and_withdrawals();
    let (replica, abandoned) = undo(point, commands);
    let policy = replica.machine.policy();
    let message = policy.message();
    assert!(message.version > abandoned.machine.policy().message().version);
    assert_ne!(policy.max_staleness_s(), 999);
    assert_eq!(message.blocked, ["s3/deleted", "s3/rotated", "user/thief"]);
    let grants = |subject: &str| {
        let own = message
            .grants
            .iter()
            .filter(|grant| grant.subject == subject);
        Vec::from_iter(own.map(|grant| (grant.roles.join(" "), grant.unattended)))
    };
    assert_eq!(grants("user/moved"), [("reader".into(), false)]);
    assert_eq!(grants("gateway/job"), [("curator".into(), false)]);
    assert_eq!(message.access_keys[0].grants[0].roles, ["reader"]);
    let peers = &replica.machine.config().peers;
    assert_eq!(
        (peers.len(), &peers["CT"].allow[..]),
        (1, &[Right::Store][..])
    );
    assert_eq!(
        shares::count_active(&replica.state, WallMillis(START)).unwrap(),
        0
    );
    assert!(sessions::has_ended(&replica.state, Digest([1; 32]), WallMillis(START + 10)).unwrap());
    assert_eq!(listed(&replica), []);
}

#[test]
fn withdrawals_of_a_distrusted_subject_are_undone() {
    let (point, commands) = archive_and_withdrawals();
    let policy = point.machine.policy();
    let config = point.machine.config();
    let entries = [entry(START + 1, commands)];
    let segments = vec![(copy_of(&point), &entries[..])];
    let (replica, _) = rewind_over(point, segments, &[], &["gateway/main"]);
    assert_eq!(
        replica.machine.policy().message().grants,
        policy.message().grants
    );
    assert_eq!(replica.machine.policy().message().blocked, ["gateway/main"]);
    assert_eq!(replica.machine.config().peers, config.peers);
    assert_eq!(
        column(&replica, |item| item.detail),
        ["s3/deleted", "s3/rotated", "user/thief"]
    );
}

#[test]
fn rewind_pauses_running_jobs() {
    let mut point = archive();
    expect_success(
        &mut point,
        GovernanceCommand::StartJob {
            id: "job".into(),
            kind: v1::JobKind::Erase,
            steps: vec![erase()],
        }
        .into(),
    );
    let (replica, _) = undo(point, Vec::new());
    assert!(!jobs::any_running(&replica.state).unwrap());
}

#[test]
fn later_audit_records_are_kept_unchanged() {
    let (replica, abandoned) = undo(archive(), vec![store(1), erase()]);
    let evidence = audit_lines(&abandoned);
    let lines = audit_lines(&replica);
    assert!(lines.starts_with(&evidence));
    assert!(lines[evidence.len()].contains(r#""action":"rewind""#));
}

#[test]
fn forged_snapshot_cannot_rewrite_the_audit_log() {
    let mut point = archive();
    let evidence = audit_lines(&point);
    let mut forged = Replica::with_cluster();
    forged.apply(START, vec![Command::SetRepairPaused(true); 10]);
    let mut rewind = Rewind::new(&point.state, RecentShards::default()).unwrap();
    let mut rewound = Overlay::new(&point.state);
    let mut later = Overlay::new(&forged.state);
    rewind.begin_segment(&mut rewound, &later).unwrap();
    rewind
        .observe(
            &mut rewound,
            &mut later,
            LogIndex(50),
            Term(3),
            &entry(START, vec![hold()]),
        )
        .unwrap();
    finish(
        rewind,
        &mut rewound,
        &later,
        rewind::advance(50, u64::MAX),
        &[],
    );
    let batch = rewound.into_batch();
    point.write(batch);
    let lines = audit_lines(&point);
    assert!(lines.starts_with(&evidence));
    assert!(lines[evidence.len()].contains(r#""action":"hold""#));
}

#[test]
fn disaster_recovery_ignores_an_undone_erasure() {
    let (replica, _) = undo(archive(), vec![erase()]);
    let lines = Vec::from_iter(
        audit_lines(&replica)
            .into_iter()
            .map(|line| (line, Bytes::new())),
    );
    let records = lines.len() as u64;
    let root: Digest = audit::tree(&replica.state, records).unwrap().root();
    let steps = [
        RecoveryStep::Begin {
            records,
            root,
            blocked: Vec::new(),
            is_rehearsal: false,
            snapshot: String::new(),
        },
        RecoveryStep::Log(lines),
    ];
    let operator = Origin::new("operator/admin".parse().unwrap(), RequestId::new(1));
    let mut recovered = Replica::with_cluster();
    let outcomes = recovered.propose(
        START,
        Proposal::new(
            operator,
            steps.map(|step| Command::from(GovernanceCommand::Recover(step))),
        ),
    );
    assert_eq!(outcomes, [Outcome::Done, Outcome::Done]);
    assert_eq!(erasure::of_study(&recovered.state, &study()).unwrap(), None);
}

#[test]
fn keys_are_not_retired_while_a_write_is_undecided() {
    let (mut replica, _) = undo(archive(), vec![store(2)]);
    assert_rejected(
        &mut replica,
        Command::SetOldestKeyGeneration(2),
        "undecided",
    );
}
