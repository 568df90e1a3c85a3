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
        Command, CommitRecord, Outcome, Rejection, Relocate, Replace,
        audit::Accessed,
        command::Govern,
        staged::{Settle, Verdict},
    },
    ids::{Extent, LogIndex, ShardIndex, StripeIndex, VersionNumber, WallMillis},
    origin::Origin,
    policy::Policy,
    wire::{Proposal, raw, v1},
};

use crate::catalog_support::{ALL, Replica, START, encryption, instance, key, origin, seal, spare, stage, volume};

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
    let mut replica = Replica::with_cluster();
    done(&mut replica, set(policy(0, tenant)));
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
    let mut replica = governed(v1::TenantPolicy::default());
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
    // Replicas of different builds must write the same bytes for these commands.
    assert_eq!(
        replica.machine.digest().to_string(),
        "9460f6f4ab919cd296f1b55151a6999db02b1f2a687f56c9a3ec427c57a3f2b2"
    );
}

#[test]
fn erasure_destroys_the_keys_of_a_replaced_encoding() {
    let mut replica = Replica::with_cluster();
    replica.sealed(START, seal(KEY, "first", instance(START, 1)));
    replica.apply(START, vec![re_encode(), delete(1)]);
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
