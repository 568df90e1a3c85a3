//! Tests read limits, security warnings and ended sessions in the catalog state machine.
#![allow(clippy::unwrap_used, reason = "tests")]

use pacsvault_catalog::{
    alarms, audit,
    destruction::{Assessor, Effect},
    sessions, state,
};
use pacsvault_model::{
    catalog::{Command, Outcome, audit::AccessEvent, command::GovernanceCommand},
    codes::ErrorCode,
    ids::{Digest, LogIndex, ObjectScope, WallMillis},
    origin::Origin,
    policy::{Policy, ReadLimit},
    wire::{Proposal, copy_bytes, v1},
};

use crate::catalog_support::{Replica, START, commit_record, key, origin, write_id_at};

const DAY_MILLIS: u64 = 86_400_000;
const LIMIT: ReadLimit = ReadLimit {
    warn_patients: 2,
    max_patients: 3,
};

fn study(number: u8) -> ObjectScope {
    format!("main/1.{number}").parse().unwrap()
}

/// Returns a cluster in which patient N has the studies 2N and 2N + 1.
fn archive() -> Replica {
    let mut replica = Replica::with_cluster();
    assert!(execute(
        &mut replica,
        0,
        "",
        GovernanceCommand::SetPolicy(Policy::development())
    ));
    for number in 0..10 {
        let name = format!("{}/1.3/1.4.{number}", study(number));
        replica.expect_commit(
            START,
            commit_record(&name, "abcd", write_id_at(START, number.into())),
        );
        let index = GovernanceCommand::Retain {
            scope: study(number),
            evaluated_at: LogIndex(replica.index),
            policy_version: 1,
            retention: v1::Retention {
                patients: vec![copy_bytes(&[number / 2; 16])],
                ..v1::Retention::default()
            },
        };
        assert!(execute(&mut replica, 0, "", index));
    }
    replica
}

fn execute(replica: &mut Replica, day: u64, subject: &str, command: GovernanceCommand) -> bool {
    let origin = Origin {
        on_behalf_of: subject.into(),
        ..origin()
    };
    let proposal = Proposal::new(origin, [command.into()]);
    replica.propose(START + day * DAY_MILLIS, proposal) == [Outcome::Done]
}

fn read(replica: &mut Replica, day: u64, subject: &str, number: u8) -> bool {
    let event = AccessEvent {
        action: "read".into(),
        scopes: vec![study(number)],
        read_limit: LIMIT,
        ..AccessEvent::default()
    };
    execute(replica, day, subject, GovernanceCommand::Record(event))
}

fn tick(replica: &mut Replica, day: u64) {
    let clock = WallMillis(state::state(&replica.state).unwrap().clock_millis);
    let node = Origin::new("node/a1".parse().unwrap(), origin().request);
    let tick = GovernanceCommand::Tick(clock, DAY_MILLIS).into();
    replica.propose(START + day * DAY_MILLIS, Proposal::new(node, [tick]));
}

fn causes(replica: &Replica, code: ErrorCode) -> Vec<String> {
    let alarms = alarms::list(&replica.state, code).unwrap();
    alarms.into_iter().map(|alarm| alarm.subject).collect()
}

#[test]
fn distinct_patients_are_counted_per_subject_per_day() {
    let mut replica = archive();
    for (day, subject, number) in [
        (0, "user/a", 0),
        (0, "user/a", 1),
        (0, "ae/B", 2),
        (1, "user/a", 2),
    ] {
        assert!(read(&mut replica, day, subject, number));
    }
    assert!(causes(&replica, ErrorCode::MassRead).is_empty());
    assert!(read(&mut replica, 1, "user/a", 4));
    assert_eq!(causes(&replica, ErrorCode::MassRead), ["user/a"]);
}

#[test]
fn read_limit_spares_known_patients_and_emergency_access() {
    let mut replica = archive();
    let results = [0, 2, 4, 6, 1].map(|number| read(&mut replica, 0, "user/a", number));
    assert_eq!(results, [true, true, true, false, true]);
    let emergency = GovernanceCommand::Emergency(study(0).tenant, [3; 16], copy_bytes(b"reason"));
    assert!(execute(&mut replica, 0, "user/a", emergency));
    assert_eq!(
        [6, 8].map(|number| read(&mut replica, 0, "user/a", number)),
        [true, false]
    );
    assert!(read(&mut replica, 1, "user/a", 8));
}

#[test]
fn alarm_lasts_until_another_subject_acknowledges_it() {
    let mut replica = archive();
    let emergency = GovernanceCommand::Emergency(study(0).tenant, [0; 16], copy_bytes(b"reason"));
    assert!(execute(&mut replica, 0, "user/erin", emergency));
    tick(&mut replica, 400);
    let alarm = alarms::list(&replica.state, ErrorCode::EmergencyAccess)
        .unwrap()
        .remove(0);
    for (subject, is_accepted) in [
        ("user/erin", false),
        ("operator/erin", false),
        ("user/bob", true),
    ] {
        assert_eq!(causes(&replica, ErrorCode::EmergencyAccess), ["user/erin"]);
        let command = GovernanceCommand::Acknowledge(alarm.clone());
        assert_eq!(execute(&mut replica, 400, subject, command), is_accepted);
    }
    assert!(causes(&replica, ErrorCode::EmergencyAccess).is_empty());
    let (records, _) = audit::page(&replica.state, None, 0..u64::MAX).unwrap();
    let (last, _) = records.last().unwrap();
    assert_eq!(
        [&*last.action, &last.on_behalf_of],
        ["acknowledge", "user/bob"]
    );
}

#[test]
fn ended_session_expires_after_the_next_day() {
    let mut replica = archive();
    let digest = Digest::of(b"session");
    assert!(execute(
        &mut replica,
        0,
        "",
        GovernanceCommand::EndSession(digest)
    ));
    let has_ended = |replica: &Replica| {
        sessions::has_ended(&replica.state, digest, WallMillis(START + DAY_MILLIS)).unwrap()
    };
    tick(&mut replica, 1);
    assert!(has_ended(&replica));
    tick(&mut replica, 2);
    assert!(!has_ended(&replica));
}

#[test]
fn sign_in_link_starts_one_short_session() {
    let secret = [7; 32];
    let create = GovernanceCommand::CreateSignIn(Digest::of(&secret));
    let redeem = |replica: &mut Replica, minute: u64, secret, session: u8| {
        let session = Digest([session; 32]);
        let proposal = Proposal::new(
            origin(),
            [GovernanceCommand::RedeemSignIn { secret, session }.into()],
        );
        replica.propose(START + minute * 60_000, proposal) == [Outcome::Done]
    };
    let subject = |replica: &Replica, minute: u64, digest| {
        sessions::subject_of(&replica.state, digest, WallMillis(START + minute * 60_000)).unwrap()
    };

    let mut replica = archive();
    assert!(execute(&mut replica, 0, "", create.clone()));
    assert!(!redeem(&mut replica, 11, secret, 1), "the link has expired");

    let mut replica = archive();
    assert!(execute(&mut replica, 0, "", create.clone()));
    assert_eq!(
        subject(&replica, 0, Digest::of(&secret)),
        None,
        "a link is not a session"
    );
    assert!(!redeem(&mut replica, 0, [8; 32], 1));
    assert!(redeem(&mut replica, 1, secret, 1));
    assert!(execute(&mut replica, 0, "", create));
    assert!(
        !redeem(&mut replica, 1, secret, 2),
        "the link has been used"
    );
    assert_eq!(
        subject(&replica, 60, Digest([1; 32])),
        Some(origin().principal.to_string())
    );
    assert_eq!(subject(&replica, 62, Digest([1; 32])), None);
}

#[test]
fn scheduled_purge_counts_as_destruction_only_after_a_short_time_in_the_trash() {
    let mut replica = archive();
    let key = key("main/1.0/1.3/1.4.0");
    replica.apply_one(START + DAY_MILLIS, Command::Delete { key, version: None });
    (1..=32).for_each(|day| tick(&mut replica, day));
    for (since_day, expected) in [(0, Effect::Destroys), (24, Effect::Harmless)] {
        let mut assessor =
            Assessor::new(&replica.state, WallMillis(START + since_day * DAY_MILLIS));
        assert_eq!(assessor.effect(write_id_at(START, 0)).unwrap(), expected);
    }
}
