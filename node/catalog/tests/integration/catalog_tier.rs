//! Hot and cold studies, in `apply`.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::num::NonZeroU64;

use pacsvault_catalog::{access, audit, objects::lookup, tiering};
use pacsvault_model::{
    catalog::{Command, CommitRecord, Outcome, Rejection, Replace, audit::Accessed, command::Govern, tiering::Step},
    encryption::Encryption,
    ids::{Extent, VersionNumber, WallMillis},
    layout::{Profile, profile::Code},
    origin::Origin,
    policy::Policy,
    wire::{
        Proposal, raw,
        v1::{self, TierState},
    },
};

use crate::catalog_support::{ALL, Replica, START, instance, key, origin, profile, seal, stripe};

const KEY: &str = "main/1.2/1.3/1.4";
const CONTENT: &str = "twenty bytes of this";
const DAY: u64 = 86_400_000;
const BYTES: v1::TierBytes = v1::TierBytes { content_bytes: 20, hot_bytes: 108, stored_bytes: 42 };

fn study() -> Extent {
    Extent::of(&key(KEY))
}

fn step(step: Step) -> Command {
    Govern::Tier(study(), step).into()
}

fn set_tier(replica: &mut Replica, day: u64, after_days: Option<u32>, cold_profile: Option<&str>) -> Outcome {
    let (cold_after_s, cold_profile) = (after_days.map(|days| days * 86_400), cold_profile.map(str::to_owned));
    let tenants = vec![v1::TenantPolicy { name: "main".into(), cold_after_s, cold_profile, ..Default::default() }];
    let version = access::policy(&replica.state).unwrap().message().version;
    let policy = v1::Policy { version, tenants, ..Policy::first().message().clone() };
    replica.one(START + day * DAY, Govern::SetPolicy(policy.try_into().unwrap()).into())
}

/// One instance in the profile `near`, stored on day 0.
fn stored(after_days: Option<u32>) -> Replica {
    let mut replica = Replica::with_cluster();
    let near = Profile { name: "near".parse().unwrap(), code: Code::new(2, 4).unwrap(), ..profile() };
    replica.one(START, Command::SetProfile { profile: near.clone(), make_default: false });
    assert_eq!(set_tier(&mut replica, 0, after_days, None), Outcome::Done);
    replica
        .sealed(START, CommitRecord { profile: near.name, code: near.code, ..seal(KEY, CONTENT, instance(START, 1)) });
    replica
}

fn access(replica: &mut Replica, day: u64, (by, behind): (&str, &str), action: &str, purpose: &str) {
    let accessed =
        Accessed { action: action.into(), extents: vec![study()], purpose: purpose.into(), ..Accessed::default() };
    let origin = Origin { principal: by.parse().unwrap(), on_behalf_of: behind.into(), ..origin() };
    assert_eq!(
        replica.propose(START + day * DAY, Proposal::new(origin, [Govern::Record(accessed).into()])),
        [Outcome::Done]
    );
}

fn read(replica: &mut Replica, day: u64) {
    access(replica, day, ("gateway/main", ""), "read", "");
}

fn record(replica: &Replica) -> v1::TierRecord {
    tiering::record(&replica.state, &study()).unwrap()
}

/// The state of the study; the rows of moving studies and the sums must say the same.
fn state(replica: &Replica) -> TierState {
    let (state, sums) = (record(replica).state(), tiering::sums(&replica.state, Some(&study().tenant)).unwrap());
    for (moving, count) in [(TierState::Cooling, sums.cooling), (TierState::Recalling, sums.recalling)] {
        let listed = tiering::moving(&replica.state, moving, None, 9).unwrap();
        assert_eq!((listed, count), (Vec::from_iter((state == moving).then(study)), u64::from(state == moving)));
    }
    let is_cold = state == TierState::Cold;
    assert_eq!(
        (sums.cold, sums.bytes.unwrap_or_default()),
        (is_cold.into(), if is_cold { BYTES } else { Default::default() })
    );
    state
}

fn arrive(replica: &mut Replica) {
    assert_eq!(replica.one(START, step(Step::Arrive(record(replica).generation, BYTES))), Outcome::Done);
}

fn is_unused(replica: &Replica, since_day: u64) -> bool {
    !tiering::unused(&replica.state, vec![study()], WallMillis(START + since_day * DAY)).unwrap().is_empty()
}

/// The instance in the default profile, compressed in stripes of 8 bytes of content.
fn compressed(replica: &Replica, stripes: &[u64]) -> Replace {
    let old = lookup(&replica.state, &key(KEY), None).unwrap().unwrap().commit;
    let encryption = Encryption { compressed: NonZeroU64::new(8), ..old.encryption };
    let stripes = stripes.iter().map(|bytes| stripe(*bytes, ALL)).collect();
    let seal = CommitRecord { encryption, stripes, ..seal(KEY, CONTENT, instance(replica.machine.time().0, 2)) };
    Replace { seal, version: VersionNumber(1), replaces: old.write_id }
}

#[test]
fn a_study_cools_when_nobody_used_it_for_long_and_comes_back_when_it_is_read() {
    let mut replica = stored(Some(10));
    replica.one(START, Govern::Hold(study(), "case".into(), raw(&[])).into());
    read(&mut replica, 5);
    assert!(!is_unused(&replica, 4) && is_unused(&replica, 5));
    assert!(matches!(replica.refused(START + 14 * DAY, step(Step::Cool)), Rejection::Changed(_)));
    assert_eq!(replica.one(START + 15 * DAY, step(Step::Cool)), Outcome::Done);
    assert_eq!((state(&replica), record(&replica).cold_profile.as_str()), (TierState::Cooling, "standard"));
    let outcome = replica.one(START, Command::Replace(Box::new(compressed(&replica, &[3, 9, 1]))));
    assert!(matches!(outcome, Outcome::Sealed { first: true, .. }), "{outcome:?}");
    arrive(&mut replica);
    replica.reload();
    assert_eq!((state(&replica), record(&replica).hot_profile.as_str()), (TierState::Cold, "near"));

    let gateway = ("gateway/main", "");
    for (who, action, purpose) in
        [(gateway, "search", ""), (gateway, "list", ""), (gateway, "read", "backup"), (("node/node-0", ""), "read", "")]
    {
        access(&mut replica, 16, who, action, purpose);
        assert_eq!(state(&replica), TierState::Cold, "{who:?} {action} {purpose}");
    }
    access(&mut replica, 16, ("gateway/main", "ae/PACS"), "export", "treatment");
    assert_eq!(state(&replica), TierState::Recalling);
    arrive(&mut replica);
    assert_eq!(state(&replica), TierState::Hot);
    assert!(!is_unused(&replica, 15));
    let (records, _) = audit::page(&replica.state, Some(&study()), 0..u64::MAX).unwrap();
    let told: Vec<&str> = records.iter().filter(|it| it.0.action == "tier").map(|it| it.0.detail.as_str()).collect();
    assert_eq!(told, ["cooling", "cold", "recalling", "hot"]);
}

#[test]
fn of_the_time_before_the_tier_was_set_the_audit_log_tells() {
    let mut replica = stored(None);
    read(&mut replica, 5);
    access(&mut replica, 8, ("gateway/main", ""), "read", "backup");
    assert_eq!(record(&replica), v1::TierRecord::default());
    assert!(matches!(replica.refused(START + 99 * DAY, step(Step::Cool)), Rejection::Changed(_)), "there is no tier");
    assert!(matches!(set_tier(&mut replica, 99, Some(10), Some("none")), Outcome::Rejected(Rejection::Unknown(_))));
    set_tier(&mut replica, 99, Some(10), None);
    assert_eq!([0, 4, 6].map(|day| is_unused(&replica, day)), [false, false, true]);
    // Between the leader's look and its command.
    read(&mut replica, 99);
    assert!(matches!(replica.refused(START, step(Step::Cool)), Rejection::Changed(_)));
}

#[test]
fn what_changes_a_study_on_its_way_makes_the_leader_go_through_it_again() {
    type Change = fn(&mut Replica);
    let changes: [(Change, TierState); 5] = [
        (|it| read(it, 0), TierState::Recalling),
        (|it| drop(it.sealed(START, seal(KEY, "other", instance(START, 7)))), TierState::Recalling),
        (|it| drop(it.one(START, step(Step::Recall))), TierState::Recalling),
        (|it| drop(it.one(START, Command::Delete { key: key(KEY), version: None })), TierState::Cooling),
        (|it| pin(it, Some("near")), TierState::Recalling),
    ];
    for ((change, after), is_there) in changes.into_iter().flat_map(|one| [(one, false), (one, true)]) {
        let mut replica = stored(None);
        // This reader needs no second record in the audit log.
        read(&mut replica, 0);
        assert_eq!(replica.one(START, step(Step::Freeze)), Outcome::Done);
        let late = step(Step::Arrive(record(&replica).generation, BYTES));
        if is_there {
            arrive(&mut replica);
        }
        change(&mut replica);
        assert!(matches!(replica.refused(START, late), Rejection::Changed(_)));
        assert_eq!(state(&replica), after);
    }
}

fn pin(replica: &mut Replica, profile: Option<&str>) {
    let (tenant, study, profile) = (study().tenant, "1.2".parse().unwrap(), profile.map(|name| name.parse().unwrap()));
    assert_eq!(replica.one(START, Command::SetStudyProfile { tenant, study, profile }), Outcome::Done);
}

#[test]
fn a_study_that_an_operator_gave_a_profile_does_not_cool_and_an_erased_one_is_forgotten() {
    let mut replica = stored(Some(1));
    pin(&mut replica, Some("near"));
    assert!(!is_unused(&replica, 9));
    assert!(matches!(replica.refused(START + 9 * DAY, step(Step::Cool)), Rejection::Changed(_)));
    assert!(matches!(replica.refused(START, step(Step::Freeze)), Rejection::NotAllowed(_)));
    pin(&mut replica, None);
    assert_eq!(replica.one(START, step(Step::Cool)), Outcome::Done);
    replica.one(START, Command::Delete { key: key(KEY), version: None });
    assert!(matches!(replica.refused(START, step(Step::Freeze)), Rejection::NotFound(_)));
    assert_eq!(replica.one(START, Govern::Erase(study()).into()), Outcome::Done);
    assert_eq!((state(&replica), record(&replica)), (TierState::Hot, v1::TierRecord::default()));
}

#[test]
fn a_compressed_version_is_the_same_content_under_the_same_key_from_version_4_on() {
    let mut replica = stored(None);
    for stripes in [&[3, 9][..], &[3, 9, 1, 1], &[3, 0, 1]] {
        let command = Command::Replace(Box::new(compressed(&replica, stripes)));
        assert!(matches!(replica.refused(START, command), Rejection::Malformed(_)), "{stripes:?}");
    }
    let good = compressed(&replica, &[3, 9, 1]);
    let mut other_key = good.clone();
    other_key.seal.encryption.details = raw(&[9; 80]);
    assert!(matches!(replica.refused(START, Command::Replace(Box::new(other_key))), Rejection::Changed(_)));
    replica.one(START, Command::Replace(Box::new(good.clone())));
    let (again, first) = replica.sealed(START, seal(KEY, CONTENT, instance(START, 3)));
    assert_eq!(
        (first, again.version, &again.commit),
        (false, VersionNumber(1), &good.seal),
        "the same content is recognised"
    );
    assert_eq!(Vec::from_iter(again.commit.content_ranges()), [0..8, 8..16, 16..20]);
    // Audit records omit the tier settings of a policy unless they are set.
    assert!(!serde_json::to_string(&v1::TenantPolicy::default()).unwrap().contains("cold"));
}
