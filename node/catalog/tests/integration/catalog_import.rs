//! Tests the commands that add a pack of new versions: bulk import and catalog recovery.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::mem::discriminant;

use pacsvault_catalog::{audit, objects, packs, rejections, retention};
use pacsvault_model::{
    audit::Record,
    catalog::{
        Command, CommitRecord, Outcome, Rejection, StripeRecord,
        command::GovernanceCommand,
        identity::{IdentityChange, IdentityCommand, InstanceRejection},
        recovery::{RecoveredVersion, RecoveryStep},
    },
    documents::PACK,
    encryption::Encryption,
    ids::{Date, Digest, ObjectScope, VersionNumber, WallMillis},
    limits::WRITE_WINDOW_MILLIS,
    pack::{PackCommand, PackExtent, PackManifest, PackMember},
    policy::Policy,
    wire::{
        Proposal,
        v1::{self, RejectionReason},
    },
};

use crate::catalog_support::{
    ALL, Replica, START, commit_record, key, origin, stripe, write_id_at,
};

const KEYS: [&str; 3] = ["main/1/1/1", "main/1/1/2", "main/1/2/3"];
const MANIFEST_TIME: WallMillis = WallMillis(START - 5);

fn study() -> ObjectScope {
    "main/1".parse().unwrap()
}

fn single(name: &str, number: u64) -> CommitRecord {
    commit_record(name, name, write_id_at(START, number))
}

fn store(name: &str) -> Command {
    Command::Commit(Box::new(single(name, 50)))
}

fn delete(name: &str) -> Command {
    Command::Delete {
        key: key(name),
        version: None,
    }
}

fn reject(reason: RejectionReason) -> Command {
    let kind = IdentityChange::Reject(InstanceRejection {
        study: "1".parse().unwrap(),
        reason,
        note: None,
        instances: vec!["2".parse().unwrap()],
    });
    let tenant = study().tenant;
    GovernanceCommand::Identity(IdentityCommand { tenant, kind }).into()
}

/// Returns a command that sets a quota that admits `versions` small versions.
fn set_quota(versions: u64) -> Command {
    let policy = v1::Policy {
        version: 0,
        tenants: vec![v1::TenantPolicy {
            name: "main".into(),
            max_sender_bytes_per_day: Some(versions * (16 << 10)),
            ..Default::default()
        }],
        ..Policy::development().message().clone()
    };
    GovernanceCommand::SetPolicy(policy.try_into().unwrap()).into()
}

/// Returns a pack whose members have the same content as the writes of [`single`].
fn pack(names: &[&str]) -> (CommitRecord, PackManifest) {
    let members = names.iter().zip(0..).map(|(name, offset)| {
        let commit = single(name, 0);
        PackMember {
            key: commit.key,
            version: VersionNumber(1),
            time: MANIFEST_TIME,
            source: None,
            size_bytes: commit.size_bytes,
            content_id: commit.content_id,
            media_type: commit.media_type,
            extent: PackExtent { offset, length: 1 },
            details: vec![7; 10].into(),
            study: commit.encryption.study,
            series: commit.encryption.series,
        }
    });
    let manifest = PackManifest {
        members: members.collect(),
    };
    let write_id = write_id_at(START, 100);
    let mut commit = commit_record(&format!("main/1/@/pack-{write_id}"), "compressed", write_id);
    commit.media_type = PACK.to_owned();
    commit.encryption = Encryption::placeholder(write_id);
    commit.stripes.push(StripeRecord {
        stripe_bytes: manifest.encode().len() as u64,
        salt: Default::default(),
        ..stripe(0, ALL)
    });
    (commit, manifest)
}

fn import_with(
    names: &[&str],
    change: impl FnOnce(&mut CommitRecord, &mut PackManifest),
) -> Command {
    let (mut commit, mut manifest) = pack(names);
    change(&mut commit, &mut manifest);
    Command::Pack(Box::new(PackCommand::Import {
        commit,
        manifest,
        original_writer: None,
    }))
}

pub fn import(names: &[&str]) -> Command {
    import_with(names, |_, _| ())
}

fn replica_after(commands: &[Command]) -> Replica {
    let mut replica = Replica::with_cluster();
    for command in commands {
        let outcome = replica.apply_one(START, command.clone());
        assert!(
            !matches!(outcome, Outcome::Rejected(_)),
            "{command:?}: {outcome:?}"
        );
    }
    replica
}

/// Describes the state of the study that must not depend on how its instances were stored.
fn describe(replica: &Replica) -> String {
    let state = &replica.state;
    let versions = KEYS.map(|name| {
        let found = objects::lookup(state, &key(name), None).unwrap()?;
        let commit = found.commit;
        Some(format!(
            "{} {:?} {} {} {} {:?}",
            found.version,
            found.time,
            found.origin.principal,
            commit.content_id,
            commit.size_bytes,
            found.durability
        ))
    });
    let count = objects::object_count(state, &study()).unwrap();
    let hidden = rejections::hidden_instances(state, &study(), None).unwrap();
    let evaluations = retention::DueQueue::Changes
        .read(state, None, None, 10)
        .unwrap()
        .len();
    format!("{versions:?}, {count} objects, hidden: {hidden:?}, {evaluations} evaluations")
}

fn audit_records(replica: &Replica, action: &str) -> Vec<Record> {
    let size = audit::size(&replica.state).unwrap();
    let (records, _) = audit::page(&replica.state, None, 0..size).unwrap();
    let records = records.into_iter().map(|(record, _)| record);
    records.filter(|record| record.action == action).collect()
}

/// Compares an import with single writes of the same instances at `time`, after `setup`. `change`
/// is applied to every commit record.
fn assert_like_single_writes(setup: &[Command], time: u64, change: impl Fn(&mut CommitRecord)) {
    let mut expected = replica_after(setup);
    let mut first_rejection = None;
    for (name, number) in KEYS.into_iter().zip(1..) {
        let mut commit = single(name, number);
        change(&mut commit);
        if let Outcome::Rejected(rejection) =
            expected.apply_one(time, Command::Commit(Box::new(commit)))
        {
            first_rejection.get_or_insert(rejection);
        }
    }
    let mut replica = replica_after(setup);
    let before = describe(&replica);
    let outcome = replica.apply_one(time, import_with(&KEYS, |commit, _| change(commit)));
    match (outcome, first_rejection) {
        (Outcome::Committed { created: true, .. }, None) => {
            assert_eq!(describe(&replica), describe(&expected), "{setup:?}");
        }
        (Outcome::Rejected(rejection), Some(first))
            if discriminant(&rejection) == discriminant(&first) =>
        {
            assert_eq!(describe(&replica), before, "{setup:?}");
        }
        outcomes => panic!("the outcomes differ after {setup:?}: {outcomes:?}"),
    }
    assert_eq!(replica.machine.derived_rebuild_count(), 0);
}

#[test]
fn import_follows_the_rules_of_single_writes() {
    let other = "main/1/1/9";
    for setup in [
        vec![],
        vec![store(other)],
        vec![reject(RejectionReason::PatientSafety)],
        vec![reject(RejectionReason::Quality)],
        vec![reject(RejectionReason::RetentionExpired)],
        vec![set_quota(2)],
        vec![set_quota(3)],
        vec![Command::SetOldestKeyGeneration(2)],
        vec![
            store(other),
            delete(other),
            GovernanceCommand::erase_deleted(study()).into(),
        ],
    ] {
        assert_like_single_writes(&setup, START, |_| ());
    }
    assert_like_single_writes(&[], START + WRITE_WINDOW_MILLIS + 1, |_| ());
}

#[test]
fn import_needs_the_durability_of_single_writes() {
    for strict in [false, true] {
        for persisted in [0b1_1111, 0b1111] {
            assert_like_single_writes(&[], START, |commit| {
                commit.strict = strict;
                commit.stripes.last_mut().unwrap().persisted = persisted;
            });
        }
    }
}

#[test]
fn import_never_reuses_a_key_or_uid() {
    let same_uid = "main/1/3/2";
    for (setup, names) in [
        (vec![store(KEYS[1])], KEYS),
        (vec![store(KEYS[1]), delete(KEYS[1])], KEYS),
        (vec![store(same_uid)], KEYS),
        (vec![], [KEYS[0], KEYS[1], same_uid]),
    ] {
        let mut replica = replica_after(&setup);
        let before = describe(&replica);
        let rejection = replica.expect_rejection(START, import(&names));
        assert!(
            matches!(rejection, Rejection::NotAllowed(_)),
            "{setup:?}: {rejection:?}"
        );
        assert_eq!(describe(&replica), before);
    }
}

#[test]
fn malformed_import_is_rejected() {
    for command in [
        import(&[]),
        import(&[KEYS[0], KEYS[0]]),
        import(&[KEYS[0], "other/1/1/2"]),
        import_with(&KEYS, |commit, _| commit.write_id = write_id_at(START, 101)),
        import_with(&KEYS, |_, manifest| {
            manifest.members[0].version = VersionNumber(2)
        }),
        import_with(&KEYS, |_, manifest| manifest.members.truncate(2)),
    ] {
        let rejection = Replica::with_cluster().expect_rejection(START, command);
        assert!(
            matches!(rejection, Rejection::Malformed(_)),
            "{rejection:?}"
        );
    }
}

#[test]
fn repeated_import_changes_nothing() {
    let mut replica = replica_after(&[set_quota(3), import(&KEYS), delete(KEYS[0])]);
    let before = describe(&replica);
    replica.reload();
    let outcome = replica.apply_one(START + 1, import(&KEYS));
    assert!(
        matches!(outcome, Outcome::Committed { created: false, .. }),
        "{outcome:?}"
    );
    assert_eq!(describe(&replica), before);
    assert_eq!(audit_records(&replica, "store").len(), 2);
}

#[test]
fn every_member_counts_against_the_quota() {
    let mut replica = replica_after(&[set_quota(3), import(&KEYS)]);
    let rejection = replica.expect_rejection(START, store("main/2/1/1"));
    assert!(
        matches!(rejection, Rejection::QuotaExceeded(_)),
        "{rejection:?}"
    );
}

#[test]
fn import_has_one_audit_record_for_each_series() {
    let records = audit_records(&replica_after(&[import(&KEYS)]), "store");
    let recorded = Vec::from_iter(
        records
            .into_iter()
            .map(|record| (record.count, record.detail)),
    );
    let date = Date(WallMillis(START));
    let expected = [
        (
            Some(2),
            format!("1 until {date} uids {}", Digest::of(b"1\n2\n")),
        ),
        (
            Some(1),
            format!("2 until {date} uids {}", Digest::of(b"3\n")),
        ),
    ];
    assert_eq!(recorded, expected);
}

#[test]
fn denied_import_is_audited() {
    let mut replica = replica_after(&[reject(RejectionReason::PatientSafety)]);
    replica.expect_rejection(START, import(&KEYS));
    assert_eq!(audit_records(&replica, "store-rejected").len(), 1);
}

fn recover_with(change: impl FnOnce(&mut Vec<PackMember>)) -> Command {
    let (mut commit, mut manifest) = pack(&KEYS);
    // Unlike an imported pack, a recovered one may have been re-encoded.
    commit.write_id = write_id_at(START, 101);
    change(&mut manifest.members);
    Command::Pack(Box::new(PackCommand::Recover { commit, manifest }))
}

#[test]
fn recovered_member_follows_the_existing_versions() {
    let mut replica = replica_after(&[store(KEYS[0])]);
    replica.expect_rejection(START, recover_with(|_| ()));
    let command = recover_with(|members| members[0].version = VersionNumber(2));
    let outcome = replica.apply_one(START + 2 * WRITE_WINDOW_MILLIS, command);
    assert!(matches!(outcome, Outcome::Committed { .. }), "{outcome:?}");
    let lookup = |version| {
        objects::lookup(&replica.state, &key(KEYS[0]), version)
            .unwrap()
            .unwrap()
    };
    assert_eq!(lookup(None).version, VersionNumber(2));
    assert_eq!(lookup(None).time, MANIFEST_TIME);
    assert_eq!(
        lookup(Some(VersionNumber(1))).commit.write_id,
        write_id_at(START, 50)
    );
    assert_eq!(objects::object_count(&replica.state, &study()).unwrap(), 3);
}

#[test]
fn recovered_pack_is_rewritten_only_if_members_were_omitted() {
    for (restored, expected) in [(3, 0), (2, 1)] {
        let replica = replica_after(&[recover_with(|members| members.truncate(restored))]);
        let rewrites = packs::queue::rewrites(&replica.state, None, 10).unwrap();
        assert_eq!(rewrites.len(), expected);
    }
}

fn begin_recovery() -> Command {
    let begin = RecoveryStep::Begin {
        records: 0,
        root: audit::tree(&Replica::new().state, 0).unwrap().root(),
        blocked: Vec::new(),
        is_rehearsal: false,
        snapshot: String::new(),
    };
    GovernanceCommand::Recover(begin).into()
}

#[test]
fn only_disaster_recovery_imports_original_metadata() {
    let import_at = |time| {
        let (mut commit, mut manifest) = pack(&KEYS);
        manifest
            .members
            .iter_mut()
            .for_each(|member| member.time = WallMillis(time));
        commit.stripes.last_mut().unwrap().stripe_bytes = manifest.encode().len() as u64;
        Command::Pack(Box::new(PackCommand::Import {
            commit,
            manifest,
            original_writer: Some(origin()),
        }))
    };
    let mut operator = origin();
    operator.principal = "operator/recovery".parse().unwrap();
    let mut replica = Replica::with_cluster();
    for (command, is_rejected) in [
        (import_at(7), true),
        (begin_recovery(), false),
        (import_at(2 * START), true),
        (import_at(7), false),
    ] {
        let outcomes = replica.propose(START, Proposal::new(operator.clone(), [command]));
        assert_eq!(
            matches!(outcomes[0], Outcome::Rejected(_)),
            is_rejected,
            "{outcomes:?}"
        );
    }
    let member = objects::lookup(&replica.state, &key(KEYS[0]), None)
        .unwrap()
        .unwrap();
    assert_eq!(member.time, WallMillis(7));
    assert_eq!(member.origin.principal, origin().principal);
}

#[test]
fn disaster_recovery_backdates_only_the_named_member() {
    let backdate = Command::from(GovernanceCommand::Recover(RecoveryStep::Backdate(vec![
        RecoveredVersion {
            key: key(KEYS[0]),
            version: VersionNumber(1),
            time: WallMillis(7),
            origin: origin(),
        },
    ])));
    let mut operator = origin();
    operator.principal = "operator/admin".parse().unwrap();
    let mut replica = Replica::with_cluster();
    for command in [begin_recovery(), import(&KEYS), backdate.clone(), backdate] {
        let outcome = replica
            .propose(START, Proposal::new(operator.clone(), [command]))
            .remove(0);
        assert!(!matches!(outcome, Outcome::Rejected(_)), "{outcome:?}");
    }
    let times = KEYS.map(|name| {
        objects::lookup(&replica.state, &key(name), None)
            .unwrap()
            .unwrap()
            .time
            .0
    });
    assert_eq!(times, [7, START, START]);
    assert_eq!(
        audit_records(&replica, "recover").len(),
        2,
        "the repeated step changes nothing"
    );
}
