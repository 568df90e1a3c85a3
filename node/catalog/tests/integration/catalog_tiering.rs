//! Tests the choice of the cold profile in the catalog state machine.
#![allow(clippy::unwrap_used, reason = "tests")]

use pacsvault_catalog::{access, audit, cold_rules, objects::lookup, tiering};
use pacsvault_model::{
    catalog::{
        Command, CommitRecord, Outcome, Rejection, Replace, audit::AccessEvent,
        command::GovernanceCommand, tiering::TierTransition,
    },
    ids::{LogIndex, ObjectScope, VersionNumber, WallMillis},
    layout::{Profile, profile::Code},
    origin::Origin,
    policy::{Policy, cold_rules::DEFAULT_RULE},
    wire::{
        Proposal, copy_bytes,
        v1::{self, TierState},
    },
};

use crate::catalog_support::{Replica, START, commit_record, key, origin, profile, write_id_at};

const KEY: &str = "main/1.2/1.3/1.4";
const CONTENT: &str = "twenty bytes of this";
const DAY_MILLIS: u64 = 86_400_000;
const TIER_BYTES: v1::TierBytes = v1::TierBytes {
    content_bytes: 20,
    stored_bytes: 42,
};

fn study() -> ObjectScope {
    ObjectScope::containing(&key(KEY))
}

fn step(step: TierTransition) -> Command {
    GovernanceCommand::Tier(study(), step).into()
}

fn cool(rule: &str) -> Command {
    step(TierTransition::Cool(rule.into()))
}

fn set_tier_policy(
    replica: &mut Replica,
    day: u64,
    after_days: Option<u32>,
    cold_profile: Option<&str>,
) -> Outcome {
    let cold_after_s = after_days.map(|days| days * 86_400);
    let cold_profile = cold_profile.map(str::to_owned);
    let tenant = v1::TenantPolicy {
        name: "main".into(),
        cold_after_s,
        cold_profile,
        ..Default::default()
    };
    set_tenant_policy(replica, day, tenant)
}

fn set_tenant_policy(replica: &mut Replica, day: u64, tenant: v1::TenantPolicy) -> Outcome {
    let tenants = vec![tenant];
    let version = access::policy(&replica.state).unwrap().message().version;
    let policy = v1::Policy {
        version,
        tenants,
        ..Policy::development().message().clone()
    };
    replica.apply_one(
        START + day * DAY_MILLIS,
        GovernanceCommand::SetPolicy(policy.try_into().unwrap()).into(),
    )
}

/// Returns a replica with one instance that was stored on day 0 with the profile `near`.
fn replica_with_study(after_days: Option<u32>) -> Replica {
    let mut replica = Replica::with_cluster();
    let near = Profile {
        name: "near".parse().unwrap(),
        code: Code::new(2, 4).unwrap(),
        ..profile()
    };
    replica.apply_one(
        START,
        Command::SetProfile {
            profile: near.clone(),
            make_default: false,
        },
    );
    assert_eq!(
        set_tier_policy(&mut replica, 0, after_days, None),
        Outcome::Done
    );
    replica.expect_commit(
        START,
        CommitRecord {
            profile: near.name,
            code: near.code,
            ..commit_record(KEY, CONTENT, write_id_at(START, 1))
        },
    );
    replica
}

fn record_access(
    replica: &mut Replica,
    day: u64,
    principal: &str,
    on_behalf_of: &str,
    action: &str,
    purpose: &str,
) {
    let event = AccessEvent {
        action: action.into(),
        scopes: vec![study()],
        purpose: purpose.into(),
        ..AccessEvent::default()
    };
    let origin = Origin {
        principal: principal.parse().unwrap(),
        on_behalf_of: on_behalf_of.into(),
        ..origin()
    };
    assert_eq!(
        replica.propose(
            START + day * DAY_MILLIS,
            Proposal::new(origin, [GovernanceCommand::Record(event).into()])
        ),
        [Outcome::Done]
    );
}

fn read(replica: &mut Replica, day: u64) {
    record_access(replica, day, "gateway/main", "", "read", "");
}

fn tier_record(replica: &Replica) -> v1::TierRecord {
    tiering::tier_record(&replica.state, &study()).unwrap()
}

/// Returns the study's tier state, after checking that the list of cooling studies and the
/// tenant's totals agree with it.
fn checked_state(replica: &Replica) -> TierState {
    let state = tier_record(replica).state();
    let totals = tiering::totals(&replica.state, Some(&study().tenant)).unwrap();
    let is_cooling = state == TierState::Cooling;
    assert_eq!(
        Vec::from_iter(
            tiering::cooling_studies(&replica.state, None, 9)
                .unwrap()
                .into_iter()
                .map(|(study, _)| study)
        ),
        Vec::from_iter(is_cooling.then(study))
    );
    assert_eq!(totals.cooling, u64::from(is_cooling));
    let is_cold = state == TierState::Cold;
    assert_eq!(
        (totals.cold, totals.bytes.unwrap_or_default()),
        (
            is_cold.into(),
            if is_cold {
                TIER_BYTES
            } else {
                Default::default()
            }
        )
    );
    state
}

fn complete_transition(replica: &mut Replica) {
    assert_eq!(
        replica.apply_one(
            START,
            step(TierTransition::Complete(
                tier_record(replica).generation,
                TIER_BYTES
            ))
        ),
        Outcome::Done
    );
}

fn is_unused(replica: &Replica, since_day: u64) -> bool {
    !tiering::filter_unused(
        &replica.state,
        vec![study()],
        WallMillis(START + since_day * DAY_MILLIS),
    )
    .unwrap()
    .is_empty()
}

fn preferred_profile(replica: &Replica) -> Option<String> {
    let version = lookup(&replica.state, &key(KEY), None).unwrap().unwrap();
    let layout = replica.machine.layout().unwrap();
    let preferred = tiering::preferred_profile(&replica.state, &layout, &version).unwrap();
    preferred.map(|profile| profile.name.to_string())
}

/// Returns a replacement that re-encodes the instance with the default profile.
fn replacement(replica: &Replica) -> Replace {
    let old = lookup(&replica.state, &key(KEY), None)
        .unwrap()
        .unwrap()
        .commit;
    let commit = CommitRecord {
        encryption: old.encryption,
        ..commit_record(KEY, CONTENT, write_id_at(replica.machine.time().0, 2))
    };
    Replace {
        commit,
        version: VersionNumber(1),
        replaces: old.write_id,
    }
}

#[test]
fn unused_study_gets_the_cold_profile() {
    let mut replica = replica_with_study(Some(10));
    replica.apply_one(
        START,
        GovernanceCommand::Hold(study(), "case".into(), copy_bytes(&[])).into(),
    );
    read(&mut replica, 5);
    assert_eq!(preferred_profile(&replica), None);
    assert!(!is_unused(&replica, 4) && is_unused(&replica, 5));
    assert!(matches!(
        replica.expect_rejection(START + 14 * DAY_MILLIS, cool(DEFAULT_RULE)),
        Rejection::Changed(_)
    ));
    assert_eq!(
        replica.apply_one(START + 15 * DAY_MILLIS, cool(DEFAULT_RULE)),
        Outcome::Done
    );
    assert_eq!(
        (
            checked_state(&replica),
            tier_record(&replica).cold_profile.as_str()
        ),
        (TierState::Cooling, "standard")
    );
    assert_eq!(preferred_profile(&replica).as_deref(), Some("standard"));
    let outcome = replica.apply_one(START, Command::Replace(Box::new(replacement(&replica))));
    assert!(
        matches!(outcome, Outcome::Committed { created: true, .. }),
        "{outcome:?}"
    );
    complete_transition(&mut replica);
    replica.reload();
    assert_eq!(checked_state(&replica), TierState::Cold);
    assert_eq!(preferred_profile(&replica), None);
    let (records, _) = audit::page(&replica.state, Some(&study()), 0..u64::MAX).unwrap();
    let transitions: Vec<&str> = records
        .iter()
        .filter(|entry| entry.0.action == "tier")
        .map(|entry| entry.0.detail.as_str())
        .collect();
    assert_eq!(transitions, ["cooling", "cold"]);
}

#[test]
fn read_does_not_change_the_tier() {
    let mut replica = replica_with_study(Some(10));
    replica.apply_one(START, step(TierTransition::Freeze));
    complete_transition(&mut replica);
    let generation = tier_record(&replica).generation;
    read(&mut replica, 1);
    assert_eq!(checked_state(&replica), TierState::Cold);
    assert_eq!(tier_record(&replica).generation, generation);
}

#[test]
fn only_reads_by_users_restart_the_idle_period() {
    let mut replica = replica_with_study(Some(10));
    let gateway = "gateway/main";
    for (principal, action, purpose) in [
        (gateway, "search", ""),
        (gateway, "list", ""),
        (gateway, "read", "backup"),
        ("node/node-0", "read", ""),
    ] {
        record_access(&mut replica, 16, principal, "", action, purpose);
        assert!(is_unused(&replica, 15), "{principal} {action} {purpose}");
    }
    record_access(&mut replica, 16, gateway, "ae/PACS", "export", "treatment");
    assert!(!is_unused(&replica, 15));
}

#[test]
fn cold_profile_that_needs_more_space_is_not_used() {
    let mut replica = replica_with_study(None);
    replica.apply_one(START, Command::Replace(Box::new(replacement(&replica))));
    set_tier_policy(&mut replica, 0, Some(10), Some("near"));
    replica.apply_one(START, step(TierTransition::Freeze));
    assert_eq!(preferred_profile(&replica), None);
    pin(&mut replica, Some("near"));
    assert_eq!(preferred_profile(&replica).as_deref(), Some("near"));
}

#[test]
fn access_before_tiering_was_enabled_is_taken_from_audit_log() {
    let mut replica = replica_with_study(None);
    read(&mut replica, 5);
    record_access(&mut replica, 8, "gateway/main", "", "read", "backup");
    assert_eq!(tier_record(&replica), v1::TierRecord::default());
    assert!(
        matches!(
            replica.expect_rejection(START + 99 * DAY_MILLIS, cool(DEFAULT_RULE)),
            Rejection::Changed(_)
        ),
        "tiering is disabled"
    );
    assert!(matches!(
        set_tier_policy(&mut replica, 99, Some(10), Some("none")),
        Outcome::Rejected(Rejection::Unknown(_))
    ));
    set_tier_policy(&mut replica, 99, Some(10), None);
    assert_eq!(
        [0, 4, 6].map(|day| is_unused(&replica, day)),
        [false, false, true]
    );
    // The study is read between the leader's check and its command.
    read(&mut replica, 99);
    assert!(matches!(
        replica.expect_rejection(START, cool(DEFAULT_RULE)),
        Rejection::Changed(_)
    ));
}

#[test]
fn change_to_study_invalidates_pending_transition() {
    type Change = fn(&mut Replica);
    let changes: [(Change, TierState); 3] = [
        (
            |replica| {
                drop(
                    replica
                        .expect_commit(START, commit_record(KEY, "other", write_id_at(START, 7))),
                )
            },
            TierState::Cooling,
        ),
        (
            |replica| {
                drop(replica.apply_one(
                    START,
                    Command::Delete {
                        key: key(KEY),
                        version: None,
                    },
                ))
            },
            TierState::Cooling,
        ),
        (|replica| pin(replica, Some("near")), TierState::Hot),
    ];
    for ((change, expected_state), is_complete) in changes
        .into_iter()
        .flat_map(|case| [(case, false), (case, true)])
    {
        let mut replica = replica_with_study(None);
        assert_eq!(
            replica.apply_one(START, step(TierTransition::Freeze)),
            Outcome::Done
        );
        let stale_completion = step(TierTransition::Complete(
            tier_record(&replica).generation,
            TIER_BYTES,
        ));
        if is_complete {
            complete_transition(&mut replica);
        }
        change(&mut replica);
        assert!(matches!(
            replica.expect_rejection(START, stale_completion),
            Rejection::Changed(_)
        ));
        assert_eq!(checked_state(&replica), expected_state);
    }
}

fn pin(replica: &mut Replica, profile: Option<&str>) {
    let tenant = study().tenant;
    let study = "1.2".parse().unwrap();
    let profile = profile.map(|name| name.parse().unwrap());
    assert_eq!(
        replica.apply_one(
            START,
            Command::SetStudyProfile {
                tenant,
                study,
                profile
            }
        ),
        Outcome::Done
    );
}

#[test]
fn study_with_pinned_profile_does_not_cool() {
    let mut replica = replica_with_study(Some(1));
    pin(&mut replica, Some("near"));
    assert!(!is_unused(&replica, 9));
    assert!(matches!(
        replica.expect_rejection(START + 9 * DAY_MILLIS, cool(DEFAULT_RULE)),
        Rejection::Changed(_)
    ));
    assert!(matches!(
        replica.expect_rejection(START, step(TierTransition::Freeze)),
        Rejection::NotAllowed(_)
    ));
    pin(&mut replica, None);
    assert_eq!(replica.apply_one(START, cool(DEFAULT_RULE)), Outcome::Done);
    // Erasing the study removes its tier record.
    replica.apply_one(
        START,
        Command::Delete {
            key: key(KEY),
            version: None,
        },
    );
    assert!(matches!(
        replica.expect_rejection(START, step(TierTransition::Freeze)),
        Rejection::NotFound(_)
    ));
    assert_eq!(
        replica.apply_one(START, GovernanceCommand::erase_deleted(study()).into()),
        Outcome::Done
    );
    assert_eq!(
        (checked_state(&replica), tier_record(&replica)),
        (TierState::Hot, v1::TierRecord::default())
    );
}

#[test]
fn replacement_preserves_content_and_data_key() {
    let mut replica = replica_with_study(None);
    let valid = replacement(&replica);
    let mut other_encryption = valid.clone();
    other_encryption.commit.encryption.details = copy_bytes(&[9; 80]);
    assert!(matches!(
        replica.expect_rejection(START, Command::Replace(Box::new(other_encryption))),
        Rejection::Changed(_)
    ));
    replica.apply_one(START, Command::Replace(Box::new(valid.clone())));
    let (duplicate, created) =
        replica.expect_commit(START, commit_record(KEY, CONTENT, write_id_at(START, 3)));
    assert_eq!(
        (created, duplicate.version, &duplicate.commit),
        (false, VersionNumber(1), &valid.commit),
        "the same content is recognized"
    );
}

/// Audit records omit the tier settings of a policy unless they are set.
#[test]
fn unset_tier_settings_are_not_serialized() {
    assert!(
        !serde_json::to_string(&v1::TenantPolicy::default())
            .unwrap()
            .contains("cold")
    );
}

fn named_rule(name: &str) -> v1::ColdRule {
    v1::ColdRule {
        name: name.into(),
        ..Default::default()
    }
}

fn set_rules(replica: &mut Replica, rules: &[v1::ColdRule]) {
    let tenant = v1::TenantPolicy {
        name: "main".into(),
        cold_rules: rules.to_vec(),
        ..Default::default()
    };
    assert_eq!(set_tenant_policy(replica, 0, tenant), Outcome::Done);
}

/// Commits an assessment that dates the study to 100 days before day 0.
fn assess(replica: &mut Replica, modalities: &[&str]) {
    let command = GovernanceCommand::Retain {
        scope: study(),
        evaluated_at: LogIndex(replica.index),
        policy_version: access::policy(&replica.state).unwrap().message().version,
        retention: v1::Retention {
            dated_millis: START - 100 * DAY_MILLIS,
            cold_modalities: modalities.iter().map(ToString::to_string).collect(),
            ..Default::default()
        },
    };
    assert_eq!(replica.apply_one(START, command.into()), Outcome::Done);
}

fn set_label(replica: &mut Replica, label: &str, is_present: bool) {
    let command = Command::SetLabel {
        study: study(),
        label: label.parse().unwrap(),
        is_present,
    };
    assert_eq!(replica.apply_one(START, command), Outcome::Done);
}

/// Returns the rule under which the leader would move the study on `day`.
fn matching_rule(replica: &Replica, day: u64) -> Option<String> {
    let rules = access::policy(&replica.state).unwrap().cold_rules("main");
    let now = WallMillis(START + day * DAY_MILLIS);
    let mut matches = tiering::filter_matching(&replica.state, vec![study()], &rules, now).unwrap();
    assert!(matches.len() <= 1, "{matches:?}");
    matches.pop().map(|(_, rule)| rule)
}

fn assert_does_not_cool(replica: &mut Replica, day: u64, rule: &str) {
    assert_eq!(matching_rule(replica, day), None);
    assert!(matches!(
        replica.expect_rejection(START + day * DAY_MILLIS, cool(rule)),
        Rejection::Changed(_)
    ));
}

fn awaits_assessment(replica: &Replica) -> bool {
    let policy = access::policy(&replica.state).unwrap();
    let first = cold_rules::first_unassessed(&replica.state, &policy).unwrap();
    first.is_some()
}

#[test]
fn cold_rule_requires_all_of_its_conditions() {
    let rule = v1::ColdRule {
        after_s: Some(5 * 86_400),
        older_than_s: Some(110 * 86_400),
        modalities: vec!["CT".into(), "MR".into()],
        labels: vec!["closed".into(), "teaching".into()],
        ..named_rule("all")
    };
    let prepare = |modalities: &[&str]| {
        let mut replica = replica_with_study(Some(1));
        set_rules(&mut replica, std::slice::from_ref(&rule));
        assess(&mut replica, modalities);
        set_label(&mut replica, "closed", true);
        replica
    };
    let obstacles: [fn(&mut Replica); 3] = [
        |replica| read(replica, 6),
        |replica| set_label(replica, "closed", false),
        |replica| pin(replica, Some("near")),
    ];
    for add_obstacle in obstacles {
        let mut replica = prepare(&["MR"]);
        assert_eq!(matching_rule(&replica, 10).as_deref(), Some("all"));
        add_obstacle(&mut replica);
        assert_does_not_cool(&mut replica, 10, "all");
    }
    assert_does_not_cool(&mut prepare(&["US"]), 10, "all");
    let mut replica = prepare(&["MR"]);
    // The study is 109 days old.
    assert_does_not_cool(&mut replica, 9, "all");
    assert_eq!(
        replica.apply_one(START + 10 * DAY_MILLIS, cool("all")),
        Outcome::Done
    );
    assert_eq!(checked_state(&replica), TierState::Cooling);
}

#[test]
fn any_cold_rule_can_match() {
    let mut replica = replica_with_study(Some(1));
    let idle = v1::ColdRule {
        after_s: Some(10 * 86_400),
        ..named_rule("idle")
    };
    let labeled = v1::ColdRule {
        labels: vec!["closed".into()],
        ..named_rule("labeled")
    };
    set_rules(&mut replica, &[idle, labeled]);
    assert_eq!(matching_rule(&replica, 1), None);
    set_label(&mut replica, "closed", true);
    read(&mut replica, 1);
    assert_eq!(matching_rule(&replica, 1).as_deref(), Some("labeled"));
    assert_eq!(matching_rule(&replica, 11).as_deref(), Some("idle"));
    assert!(!awaits_assessment(&replica), "neither rule needs keys");
    // The catalog checks the rule that the leader evaluated, and no other.
    assert!(matches!(
        replica.expect_rejection(START, cool("idle")),
        Rejection::Changed(_)
    ));
    assert_eq!(replica.apply_one(START, cool("labeled")), Outcome::Done);
}

#[test]
fn unassessed_study_does_not_match_by_age() {
    let mut replica = replica_with_study(None);
    let rule = v1::ColdRule {
        older_than_s: Some(86_400),
        ..named_rule("old")
    };
    set_rules(&mut replica, &[rule]);
    assert!(awaits_assessment(&replica));
    assert_does_not_cool(&mut replica, 0, "old");
    assess(&mut replica, &[]);
    assert!(!awaits_assessment(&replica));
    assert_eq!(matching_rule(&replica, 0).as_deref(), Some("old"));
    // A new version may have a later Study Date.
    replica.expect_commit(START, commit_record(KEY, "other", write_id_at(START, 7)));
    assert_does_not_cool(&mut replica, 0, "old");
}

#[test]
fn new_modality_in_a_cold_rule_queues_studies_for_assessment() {
    let mut replica = replica_with_study(None);
    let rule = |name: &str, modality: &str| v1::ColdRule {
        modalities: vec![modality.into()],
        ..named_rule(name)
    };
    set_rules(&mut replica, &[rule("first", "CT")]);
    assess(&mut replica, &[]);
    set_rules(&mut replica, &[rule("renamed", "CT")]);
    assert!(!awaits_assessment(&replica));
    set_rules(&mut replica, &[rule("renamed", "MR")]);
    assert!(awaits_assessment(&replica));
}
