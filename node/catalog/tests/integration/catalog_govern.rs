//! Holds, dates, the trash, the second person and the audit log, in `apply`.
#![allow(clippy::unwrap_used, reason = "tests")]

use pacsvault_catalog::{
    access, approval, audit,
    deletion::rate_limit,
    objects::{self, by_instance, lookup},
    repair::groups,
    retention, state,
};
use pacsvault_model::{
    audit::{Tree, leaf_hash},
    catalog::{
        COMMANDS_VERSION, Command, CommitRecord, Outcome, Rejection, Relocate, Replace,
        audit::Accessed,
        command::Govern,
        history::Point,
        staged::{Settle, Verdict},
    },
    ids::{Extent, LogIndex, ShardIndex, StripeIndex, VersionNumber, WallMillis},
    origin::Origin,
    policy::Policy,
    wire::{Proposal, raw, v1},
};

use crate::catalog_support::{
    ALL, Replica, START, encryption, instance, key, origin, seal, spare, stage, upgrade, upgrade_to, volume,
};

const KEY: &str = "main/1.2/1.3/1.4";
const DAY: u64 = 86_400_000;

fn study() -> Extent {
    Extent::of(&key(KEY))
}

fn policy(version: u64, tenant: v1::TenantPolicy) -> v1::Policy {
    v1::Policy {
        version,
        tenants: vec![v1::TenantPolicy { name: "main".into(), ..tenant }],
        ..Policy::first().message().clone()
    }
}

fn set(policy: v1::Policy) -> Govern {
    Govern::SetPolicy(policy.try_into().unwrap())
}

/// A cluster with two versions of [`KEY`].
fn governed(tenant: v1::TenantPolicy) -> Replica {
    governed_in(COMMANDS_VERSION, tenant)
}

/// The same with this version of commands in force.
fn governed_in(version: u32, tenant: v1::TenantPolicy) -> Replica {
    let mut replica = Replica::with_cluster();
    replica.apply(START, upgrade_to(version));
    let mut first = policy(0, tenant);
    first.grants.retain(|grant| version > 3 || grant.subject != "backup/*");
    done(&mut replica, set(first));
    replica.sealed(START, seal(KEY, "first", instance(START, 1)));
    replica.sealed(START, seal(KEY, "second", instance(START, 2)));
    replica
}

fn done(replica: &mut Replica, command: impl Into<Command>) {
    let outcome = replica.one(START, command.into());
    assert!(!matches!(outcome, Outcome::Rejected(_)), "{outcome:?}");
}

fn by(replica: &mut Replica, person: &str, command: impl Into<Command>) -> Outcome {
    replica
        .propose(START, Proposal::new(Origin { on_behalf_of: person.into(), ..origin() }, [command.into()]))
        .remove(0)
}

fn delete(version: u32) -> Command {
    Command::Delete { key: key(KEY), version: Some(VersionNumber(version)) }
}

/// All clocks say that `days` have passed since the start; the leader has felt `felt_days` since its last tick.
fn tick(replica: &mut Replica, days: u64, felt_days: u64) {
    let showed = WallMillis(state::state(&replica.state).unwrap().clock_millis);
    replica.one(START + days * DAY, Govern::Tick(showed, felt_days * DAY).into());
}

fn retain(replica: &mut Replica, extent: Extent, dated_millis: u64, days: u64, if_latest: bool) {
    let dates = vec![v1::RetentionDate { rule: "rule".into(), until_millis: START + days * DAY, if_latest }];
    let found = v1::Retention { patients: vec![raw(&[1; 16])], dated_millis, dates, former: Vec::new() };
    done(replica, Govern::Retain { extent, seen: LogIndex(replica.index), policy_version: 1, found });
}

fn may_be_swept(replica: &Replica, number: u64) -> bool {
    by_instance(&replica.state, instance(START, number)).unwrap().unwrap().deleted.is_some()
}

fn newest(replica: &Replica) -> Option<u32> {
    lookup(&replica.state, &key(KEY), None).unwrap().map(|found| found.version.0)
}

fn re_encode() -> Command {
    let replaces = instance(START, 1);
    let seal = CommitRecord { encryption: encryption(&key(KEY), replaces), ..seal(KEY, "first", instance(START, 3)) };
    Command::Replace(Box::new(Replace { seal, version: VersionNumber(1), replaces }))
}

fn waiting(replica: &Replica) -> Govern {
    Govern::Approve(pacsvault_model::catalog::approval::digest(&approval::requests(&replica.state).unwrap()[0]))
}

#[test]
fn no_command_of_anybody_removes_what_is_kept_whatever_the_clocks_say() {
    let protections: [fn(&mut Replica); 5] = [
        |it| done(it, Govern::Hold(study(), "case".into(), raw(&[]))),
        |it| done(it, Govern::Hold("main".parse().unwrap(), "case".into(), raw(&[]))),
        |it| retain(it, study(), 1, 100, false),
        |it| retain(it, study(), 1, 100, true),
        // A rule that nobody has applied yet.
        |it| {
            let rules = vec![v1::RetentionRule { name: "all".into(), years: Some(1), ..Default::default() }];
            done(it, set(policy(1, v1::TenantPolicy { retention_rules: rules, ..Default::default() })));
        },
    ];
    for protect in protections {
        let mut replica = governed(v1::TenantPolicy::default());
        done(&mut replica, delete(1));
        protect(&mut replica);
        tick(&mut replica, 36_500, 10);
        replica.reload();
        by(&mut replica, "user/alice", Govern::Request(vec![delete(2)]));
        let all = Command::Delete { key: key(KEY), version: None };
        for command in
            [delete(2), all, Govern::Purge(study()).into(), Govern::Erase(study()).into(), waiting(&replica).into()]
        {
            for principal in ["gateway/main", "operator/admin", "node/node-0"] {
                let origin =
                    Origin { principal: principal.parse().unwrap(), on_behalf_of: "user/bob".into(), ..origin() };
                let outcome = replica.propose(START, Proposal::new(origin, [command.clone()])).remove(0);
                assert!(
                    matches!(outcome, Outcome::Rejected(Rejection::Held(_) | Rejection::Retained(_))),
                    "{command:?}: {outcome:?}"
                );
            }
        }
        assert_eq!((newest(&replica), may_be_swept(&replica, 1), may_be_swept(&replica, 2)), (Some(2), false, false));
    }
}

#[test]
fn a_date_never_moves_nearer_and_ends_by_time_or_by_a_newer_study() {
    let mut replica = governed(v1::TenantPolicy::default());
    for (number, days, if_latest) in [(3, 100, false), (4, 1, false), (5, 200, true)] {
        replica.sealed(START, seal(KEY, &number.to_string(), instance(START, number)));
        retain(&mut replica, study(), 5, days, if_latest);
    }
    for (name, number) in [("main/2/1/1", 6), ("main/3/1/1", 7)] {
        replica.sealed(START, seal(name, "other", instance(START, number)));
    }
    let says = |replica: &mut Replica| replica.refused(START, delete(1)).to_string();
    retain(&mut replica, "main/2".parse().unwrap(), 4, 300, true);
    assert!(says(&mut replica).contains("newer"), "an older study ends nothing");
    retain(&mut replica, "main/3".parse().unwrap(), 6, 300, true);
    tick(&mut replica, 99, 99);
    assert!(!says(&mut replica).contains("newer"));
    tick(&mut replica, 100, 1);
    done(&mut replica, delete(1));
}

#[test]
fn what_is_deleted_is_kept_whole_for_a_month_and_a_burst_stops_both_steps() {
    let mut replica = governed(v1::TenantPolicy { max_deletions_per_hour: Some(3), ..Default::default() });
    let repaired = groups(&replica.state).unwrap();
    done(&mut replica, delete(2));
    assert_eq!((newest(&replica), lookup(&replica.state, &key(KEY), Some(VersionNumber(2)))), (Some(1), Ok(None)));
    assert_eq!(groups(&replica.state).unwrap(), repaired);
    done(&mut replica, Govern::Restore(study()));
    assert_eq!(newest(&replica), Some(2));
    done(&mut replica, Command::Delete { key: key(KEY), version: None });
    replica.sealed(START, seal(KEY, "third", instance(START, 3)));
    assert!(matches!(replica.refused(START, delete(3)), Rejection::Stopped(_)));
    tick(&mut replica, 31, 31);
    assert!(!may_be_swept(&replica, 1) && rate_limit::stopped(&replica.state).unwrap().len() == 1);
    done(&mut replica, Govern::Resume(study().tenant));
    tick(&mut replica, 60, 29);
    done(&mut replica, delete(3));
    tick(&mut replica, 89, 29);
    assert_eq!([1, 2, 3].map(|number| may_be_swept(&replica, number)), [true, true, false]);
    assert_eq!(replica.machine.derived_remade(), 0);
}

#[test]
fn an_approval_is_another_persons_once_and_within_a_day() {
    let tenant = v1::TenantPolicy { require_approval: true, ..Default::default() };
    let mut replica = governed(tenant.clone());
    let is_unapproved = |outcome| matches!(outcome, Outcome::Rejected(Rejection::Unapproved(_)));
    let loosening =
        [set(policy(1, Default::default())), Govern::Release(study(), "case".into()), Govern::Purge(study())];
    assert!(loosening.into_iter().map(Command::from).chain([delete(1)]).all(|it| is_unapproved(by(
        &mut replica,
        "user/alice",
        it
    ))));
    replica.refused(START, Govern::Request(vec![Command::Delete { key: key(KEY), version: None }]).into());
    by(&mut replica, "user/alice", Govern::Request(vec![delete(2)]));
    let approve = waiting(&replica);
    let answers =
        ["user/alice", "", "user/bob", "user/bob"].map(|who| is_unapproved(by(&mut replica, who, approve.clone())));
    assert_eq!((answers, newest(&replica)), ([true, true, false, true], Some(1)));
    by(&mut replica, "user/alice", Govern::Request(vec![delete(1)]));
    let approve = waiting(&replica);
    done(&mut replica, set(v1::Policy { blocked: vec!["user/alice".into()], ..policy(1, tenant) }));
    assert_eq!(
        by(&mut replica, "user/bob", approve.clone()),
        Outcome::Rejected(Rejection::Revoked("user/alice".into()))
    );
    tick(&mut replica, 1, 1);
    assert!(is_unapproved(by(&mut replica, "user/bob", approve)));
}

#[test]
fn custody_has_every_step_and_erasure_takes_all_keys_but_no_record() {
    // Replicas of two releases must write the same bytes for these commands.
    assert_eq!(custody_and_erasure(3), "a96cba95c1341d3f042f0995aac483b9335714bedd02d71fae2abbd0144d66a0");
    assert_eq!(custody_and_erasure(4), "bd0f73eacdd9af060cf1f796bcedcc08adc339227f1e2568439577beb534f522");
    custody_and_erasure(COMMANDS_VERSION);
}

/// Answers the digest of the state at the end.
fn custody_and_erasure(version: u32) -> String {
    let mut replica = governed_in(version, v1::TenantPolicy::default());
    replica.add_spare(1);
    let (staged, expected) = ("main/1.2/1.3/1.5", (0..6).map(volume).collect());
    done(&mut replica, stage(staged, instance(START, 4)));
    let verdict = Verdict::Confirm { persisted: ALL, unheard: 0 };
    done(&mut replica, Command::Settle(Settle { key: key(staged), instance: instance(START, 4), verdict }));
    let (first, moves, not_after) = (instance(START, 1), vec![(ShardIndex(1), spare(1))], WallMillis(START));
    done(
        &mut replica,
        Command::Relocate(Relocate {
            instance: first,
            stripe: StripeIndex(0),
            expected,
            persisted: ALL,
            moves,
            not_after,
        }),
    );
    done(&mut replica, re_encode());
    retain(&mut replica, study(), 1, 0, false);
    done(&mut replica, Govern::Emergency(study().tenant, [1; 16], raw(b"a sealed reason")));
    let open = [3_599_999, 3_600_000]
        .map(|later| access::emergencies(&replica.state, WallMillis(START + later)).unwrap().len());
    assert_eq!(open, [1, 0]);
    for minute in 0..1_000 {
        let read = Accessed { action: "read".into(), extents: vec![study()], ..Accessed::default() };
        replica.one(START + minute * 60_000, Govern::Record(read).into());
        replica.reload();
    }
    replica.refused(START, Govern::Erase(study()).into());
    [KEY, staged].into_iter().for_each(|name| done(&mut replica, Command::Delete { key: key(name), version: None }));
    done(&mut replica, Govern::Erase(study()));

    let size = audit::size(&replica.state).unwrap();
    let mut actions = Vec::from_iter(
        audit::page(&replica.state, Some(&study()), 0..size).unwrap().0.into_iter().map(|it| it.0.action),
    );
    let count = |wanted: &str| actions.iter().filter(|action| *action == wanted).count();
    assert_eq!((count("store"), count("read")), (3, 67), "one record in a quarter of an hour");
    actions.dedup();
    assert_eq!(actions.join(" "), "store repair re-encode retain emergency read delete purge erase");
    let left = objects::ever_stored(&replica.state, &study()).unwrap();
    assert!(left.len() == 4 && left.iter().all(|it| it.deleted.is_some() && it.commit.encryption.study.is_empty()));
    assert!(!replica.state.values().any(|value| value == b"a sealed reason"));
    let mut tree = Tree::default();
    for (_, line) in audit::page(&replica.state, None, 0..size).unwrap().0 {
        tree.push(1, leaf_hash(line.as_bytes()), |_, _| ());
        assert_eq!(audit::tree(&replica.state, tree.size()).unwrap().root(), tree.root());
    }
    replica.machine.digest().to_string()
}

#[test]
fn what_was_re_encoded_and_deleted_before_the_upgrade_is_found_and_erased() {
    let mut replica = Replica::with_cluster();
    replica.sealed(START, seal(KEY, "first", instance(START, 1)));
    replica.apply(START, [vec![re_encode(), delete(1)], upgrade()].concat());
    assert_eq!(retention::due(&replica.state, None, None, 9).unwrap()[0].0, study());
    done(&mut replica, Govern::Erase(study()));
    assert!(by_instance(&replica.state, instance(START, 1)).unwrap().unwrap().commit.encryption.study.is_empty());
}

#[test]
fn a_disposable_record_stands_for_no_image() {
    let (mut replica, media_type) =
        (governed(v1::TenantPolicy::default()), pacsvault_model::documents::SCRATCH.to_owned());
    replica.sealed(START, CommitRecord { media_type, ..seal(KEY, "same", instance(START, 3)) });
    assert!(replica.sealed(START, seal(KEY, "same", instance(START, 4))).1);
}

#[test]
fn an_approved_purge_takes_nothing_that_was_deleted_after_it_was_asked_for() {
    let mut replica = governed(v1::TenantPolicy::default());
    by(&mut replica, "user/alice", Govern::Request(vec![Govern::Purge(study()).into()]));
    done(&mut replica, delete(1));
    let approve = waiting(&replica);
    by(&mut replica, "user/bob", approve);
    assert!(!may_be_swept(&replica, 1));
}

#[test]
fn a_program_that_does_not_know_key_pairs_cannot_drop_them() {
    let mut replica = governed(v1::TenantPolicy::default());
    let (name, id, encrypted_secret, tenant) = ("pacs".into(), "ABC".into(), "00".into(), "main".into());
    let access_keys = vec![v1::AccessKey { name, id, encrypted_secret, tenant, grants: Vec::new() }];
    done(&mut replica, set(v1::Policy { access_keys, ..policy(1, v1::TenantPolicy::default()) }));
    let stored = pacsvault_catalog::access::policy(&replica.state).unwrap().message().clone();
    let without = v1::Policy { access_keys: Vec::new(), ..stored };
    let as_older = set(v1::Policy { format: None, ..without.clone() });
    assert!(matches!(replica.refused(START, as_older.into()), Rejection::NotAllowed(_)));
    done(&mut replica, set(without));
}

#[test]
fn until_version_5_is_in_force_a_bucket_is_written_as_the_release_before_does() {
    const OBJECT: &str = "main/@plans/a/b";
    let (mut replica, plans) = (governed_in(4, v1::TenantPolicy::default()), Extent::of(&key(OBJECT)));
    // Version 5 gives a meaning to this name, and to the second media type.
    let part = "main/@plans/.pacsvault/uploads/0/00001";
    let types = ["text/plain", "application/vnd.pacsvault.delete-marker", "application/vnd.pacsvault.part"];
    let writes = [OBJECT, part].into_iter().flat_map(|name| types.map(|media_type| (name, media_type)));
    for ((name, media_type), number) in writes.zip(10..) {
        let new = seal(name, &(number / 2).to_string(), instance(START, number));
        replica.sealed(START + number, CommitRecord { media_type: media_type.into(), ..new });
    }
    let replaces = instance(START, 10);
    let anew =
        CommitRecord { encryption: encryption(&key(OBJECT), replaces), ..seal(OBJECT, "5", instance(START, 20)) };
    let seal = CommitRecord { media_type: types[0].into(), ..anew };
    let all = |name| Command::Delete { key: key(name), version: None };
    let history = [
        Command::Replace(Box::new(Replace { seal, version: VersionNumber(1), replaces })),
        Govern::Revert(key(OBJECT), Point::Version(VersionNumber(1))).into(),
        all(OBJECT),
        all(part),
        Govern::Restore(plans.clone()).into(),
        all(part),
        Govern::Purge(plans.clone()).into(),
        all(OBJECT),
        Govern::Revert(key(OBJECT), Point::Time(WallMillis(START + 50))).into(),
        Command::Delete { key: key(OBJECT), version: Some(VersionNumber(1)) },
        stage("main/@plans/staged", instance(START, 21)),
        Govern::Hold(plans, "case".into(), raw(&[])).into(),
    ];
    for (command, second) in history.into_iter().zip(1..) {
        let outcome = replica.one(START + second * 1_000, command);
        assert!(!matches!(outcome, Outcome::Rejected(_)), "step {second}: {outcome:?}");
    }
    replica.refused(START, all(OBJECT));
    tick(&mut replica, 31, 31);
    assert_eq!(
        replica.machine.digest().to_string(),
        "5f7090d3e1e2aae0a58c11ec80b19cbb8d29ef5904339132f614b562de3c6df9"
    );
}
