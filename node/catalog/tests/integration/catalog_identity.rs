//! Tests merges, legal holds on patients, rejections, the review queue and their recovery in the
//! catalog state machine.
//!
//! Patients and studies are identified by small numbers. Study 3 has the UID `1.3`.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use pacsvault_catalog::{
    approval, audit,
    backup::changes,
    conflicts,
    patients::{self, GROUP_PATIENTS_MAX},
    rejections, retention, studies,
};
use pacsvault_model::{
    catalog::{
        Command, Outcome, Rejection,
        command::GovernanceCommand,
        identity::{
            ConflictId, IdentityChange, IdentityCommand, IdentityRecord, InstanceRejection,
            PatientChange,
        },
        recovery::RecoveryStep,
        removal::{Removal, RemovalMode},
        retention::Pseudonym,
    },
    ids::{LogIndex, ObjectScope, Tenant, Uid, WallMillis},
    origin::Origin,
    wire::{
        Proposal, copy_bytes,
        v1::{self, ConflictKind, RejectionReason},
    },
};
use proptest::prelude::*;

use crate::catalog_support::{Replica, START, commit_record, key, origin, write_id_at};

const INSTANCE: &str = "1.9.1";
const NOTE: &str = "1.9.100";
const HOLD: &str = "case";

fn tenant() -> Tenant {
    "main".parse().unwrap()
}

fn uid(text: &str) -> Uid {
    text.parse().unwrap()
}

fn pseudonym(patient: u16) -> Pseudonym {
    u128::from(patient).to_be_bytes()
}

fn scope(study: u16) -> ObjectScope {
    format!("main/1.{study}").parse().unwrap()
}

fn instance_key(study: u16) -> String {
    format!("main/1.{study}/1.8/{INSTANCE}")
}

fn is_accepted(outcome: &Outcome) -> bool {
    !matches!(outcome, Outcome::Rejected(_))
}

fn finding(id: u8, related_study: &str) -> v1::ConflictFinding {
    v1::ConflictFinding {
        id: copy_bytes(&[id; 8]),
        kind: ConflictKind::DuplicateInstance.into(),
        related_study: related_study.to_owned(),
    }
}

/// A replica whose clock advances by one millisecond with each command.
struct Catalog {
    replica: Replica,
}

impl Catalog {
    fn new() -> Self {
        let replica = Replica::with_cluster();
        Self { replica }
    }

    /// Returns the time of the latest command.
    fn now(&self) -> WallMillis {
        WallMillis(START + self.replica.index)
    }

    fn apply(&mut self, command: impl Into<Command>) -> Outcome {
        self.replica.apply_one(self.now().0 + 1, command.into())
    }

    #[track_caller]
    fn expect_success(&mut self, command: impl Into<Command>) {
        let outcome = self.apply(command);
        assert!(is_accepted(&outcome), "{outcome:?}");
    }

    fn identity(&mut self, kind: IdentityChange) -> Outcome {
        let tenant = tenant();
        self.apply(GovernanceCommand::Identity(IdentityCommand {
            tenant,
            kind,
        }))
    }

    /// Stores the only instance of a study, and does not assess the study.
    fn store(&mut self, study: u16) -> Outcome {
        let write_id = write_id_at(START, self.replica.index);
        let record = commit_record(&instance_key(study), "pixels", write_id);
        self.apply(Command::Commit(Box::new(record)))
    }

    fn assess(&mut self, study: u16, patient: u16, conflicts: Vec<v1::ConflictFinding>) {
        self.expect_success(GovernanceCommand::Retain {
            scope: scope(study),
            evaluated_at: LogIndex(self.replica.index),
            policy_version: self.replica.machine.policy().message().version,
            retention: v1::Retention {
                patients: vec![copy_bytes(&pseudonym(patient))],
                conflicts,
                ..v1::Retention::default()
            },
        });
    }

    /// Stores a study and indexes it under `patient`.
    fn add_study(&mut self, study: u16, patient: u16) {
        assert!(is_accepted(&self.store(study)));
        // The first assessment can queue the study for a comparison with other studies.
        for _round in 0..2 {
            self.assess(study, patient, Vec::new());
        }
    }

    fn delete(&mut self, study: u16) -> Outcome {
        let key = key(&instance_key(study));
        self.apply(Command::Delete { key, version: None })
    }

    fn erase(&mut self, study: u16) {
        assert!(is_accepted(&self.delete(study)));
        self.expect_success(GovernanceCommand::erase_deleted(scope(study)));
    }

    /// Returns a change that is based on the current revision of `patient`.
    fn change(&self, patient: u16, target: Option<u16>) -> PatientChange {
        let patient = pseudonym(patient);
        let record = patients::record(&self.replica.state, &tenant(), &patient).unwrap();
        PatientChange {
            patient,
            revision: record.revision,
            merged_into: target.map(pseudonym),
            details: Bytes::from_static(b"details"),
            ..PatientChange::default()
        }
    }

    fn change_patients(&mut self, changes: Vec<PatientChange>) -> Outcome {
        let reason = Bytes::new();
        self.identity(IdentityChange::ChangePatients { changes, reason })
    }

    /// Merges `patient` into `target`, or undoes its merge if that is `None`.
    fn link(&mut self, patient: u16, target: Option<u16>) -> Outcome {
        self.change_patients(vec![self.change(patient, target)])
    }

    #[track_caller]
    fn merge(&mut self, patient: u16, target: u16) {
        assert_eq!(self.link(patient, Some(target)), Outcome::Done);
    }

    fn hold(&mut self, patient: u16) {
        let outcome = self.identity(IdentityChange::HoldPatient {
            patient: pseudonym(patient),
            name: HOLD.to_owned(),
            reason: Bytes::new(),
        });
        assert_eq!(outcome, Outcome::Done);
    }

    fn reject(&mut self, reason: RejectionReason, note: Option<&str>, instance: &str) {
        let outcome = self.identity(IdentityChange::Reject(InstanceRejection {
            study: uid("1.1"),
            reason,
            note: note.map(uid),
            instances: vec![uid(instance)],
        }));
        assert_eq!(outcome, Outcome::Done);
    }

    fn survivor(&self, patient: u16) -> Pseudonym {
        patients::survivor(&self.replica.state, &tenant(), &pseudonym(patient)).unwrap()
    }

    /// Returns the studies of `patient` and of all patients that share its survivor.
    fn studies_of_group(&self, patient: u16) -> Vec<ObjectScope> {
        let state = &self.replica.state;
        let members = patients::group(state, &tenant(), &pseudonym(patient)).unwrap();
        patients::studies_of(state, &tenant(), &members).unwrap()
    }

    fn is_held(&self, study: u16) -> bool {
        let holds = retention::holds_on(&self.replica.state, &scope(study)).unwrap();
        !holds.is_empty()
    }

    /// Returns the hidden UIDs of study 1.
    fn hidden(&self, as_of: Option<WallMillis>) -> Vec<String> {
        let hidden = rejections::hidden_instances(&self.replica.state, &scope(1), as_of).unwrap();
        hidden.iter().map(Uid::to_string).collect()
    }

    fn due_studies(&self) -> Vec<ObjectScope> {
        let due = retention::DueQueue::Changes
            .read(&self.replica.state, None, None, 99)
            .unwrap();
        due.into_iter().map(|(study, _)| study).collect()
    }

    fn open_conflicts(&self) -> usize {
        let counts = conflicts::count_open(&self.replica.state, 99).unwrap();
        counts.values().sum()
    }

    fn audit_actions(&self, study: u16) -> Vec<String> {
        let state = &self.replica.state;
        let range = 0..audit::size(state).unwrap();
        let (page, _) = audit::page(state, Some(&scope(study)), range).unwrap();
        page.into_iter().map(|(record, _)| record.action).collect()
    }

    /// Returns the sets of identity records that are not empty, sorted by ID.
    fn export(&self) -> Vec<Vec<IdentityRecord>> {
        let mut sets = Vec::new();
        let mut cursor = Bytes::new();
        loop {
            let page = changes::page(&self.replica.state, &tenant(), &cursor).unwrap();
            sets.extend(page.identity_sets);
            cursor = page.cursor;
            if !page.truncated {
                break;
            }
        }
        sets.retain(|set| !set.records.is_empty());
        sets.sort_by_key(|set| set.id.clone());
        let parse = |record: v1::IdentityRecord| record.try_into().unwrap();
        sets.into_iter()
            .map(|set| set.records.into_iter().map(parse).collect())
            .collect()
    }

    fn recover(&mut self, step: RecoveryStep) {
        let operator = Origin {
            principal: "operator/admin".parse().unwrap(),
            ..origin()
        };
        let proposal = Proposal::new(operator, [GovernanceCommand::Recover(step).into()]);
        let outcomes = self.replica.propose(self.now().0 + 1, proposal);
        assert!(is_accepted(&outcomes[0]), "{outcomes:?}");
    }
}

#[test]
fn merge_that_would_form_a_cycle_is_rejected() {
    let mut catalog = Catalog::new();
    catalog.merge(1, 2);
    catalog.merge(2, 3);
    for target in [1, 2, 3] {
        assert!(!is_accepted(&catalog.link(3, Some(target))));
    }
    assert_eq!(catalog.survivor(1), pseudonym(3));
}

#[test]
fn merge_is_reversed_atomically() {
    let mut catalog = Catalog::new();
    catalog.merge(1, 2);
    let changes = vec![catalog.change(1, None), catalog.change(2, Some(1))];
    assert_eq!(catalog.change_patients(changes), Outcome::Done);
    assert_eq!(catalog.survivor(2), pseudonym(1));
    assert_eq!(catalog.survivor(1), pseudonym(1));
}

#[test]
fn change_that_is_based_on_an_old_revision_is_rejected() {
    let mut catalog = Catalog::new();
    let outdated = catalog.change(1, Some(3));
    catalog.merge(1, 2);
    let outcome = catalog.change_patients(vec![outdated]);
    assert!(matches!(outcome, Outcome::Rejected(Rejection::Changed(_))));
    assert_eq!(catalog.survivor(1), pseudonym(2));
}

#[test]
fn number_of_merged_patients_is_limited() {
    let mut catalog = Catalog::new();
    let limit = u16::try_from(GROUP_PATIENTS_MAX).unwrap();
    for patient in 1..limit {
        catalog.merge(patient, 0);
    }
    assert!(!is_accepted(&catalog.link(limit, Some(1))));
    assert!(!is_accepted(&catalog.link(0, Some(limit))));
}

#[test]
fn merge_chain_can_be_read_as_of_an_earlier_time() {
    let mut catalog = Catalog::new();
    let before = catalog.now();
    catalog.merge(1, 2);
    let merged = catalog.now();
    assert_eq!(catalog.link(1, None), Outcome::Done);
    for (as_of, length) in [(Some(before), 1), (Some(merged), 2), (None, 1)] {
        let chain = patients::merge_chain(&catalog.replica.state, &tenant(), &pseudonym(1), as_of);
        assert_eq!(chain.unwrap().len(), length, "{as_of:?}");
    }
}

#[test]
fn merge_marks_the_studies_of_indirect_aliases_for_indexing() {
    let mut catalog = Catalog::new();
    catalog.add_study(1, 1);
    catalog.add_study(2, 9);
    catalog.merge(1, 2);
    let before = LogIndex(catalog.replica.index);
    catalog.merge(2, 3);
    let changed = studies::changed_studies(&catalog.replica.state, before, None, 9).unwrap();
    let changed = Vec::from_iter(changed.into_iter().map(|changed| changed.study));
    assert_eq!(changed, [uid("1.1")]);
}

#[test]
fn identity_changes_appear_in_the_audit_trail_of_the_study() {
    let mut catalog = Catalog::new();
    catalog.merge(1, 2);
    catalog.add_study(1, 1);
    catalog.merge(2, 3);
    assert_eq!(catalog.link(1, None), Outcome::Done);
    catalog.reject(RejectionReason::Quality, None, INSTANCE);
    catalog.reject(RejectionReason::Withdrawn, None, INSTANCE);
    let expected = [
        "apply-patient-rule",
        "merge-patient",
        "unmerge-patient",
        "reject",
        "reinstate",
    ];
    assert_eq!(catalog.audit_actions(1)[1..], expected);
}

#[test]
fn unassessed_study_cannot_be_deleted_while_a_patient_is_held() {
    let mut catalog = Catalog::new();
    catalog.hold(1);
    catalog.store(1);
    catalog.store(2);
    let outcome = catalog.delete(2);
    assert!(matches!(outcome, Outcome::Rejected(Rejection::Retained(_))));
    catalog.assess(1, 1, Vec::new());
    catalog.assess(2, 2, Vec::new());
    let outcome = catalog.delete(1);
    assert!(matches!(
        outcome,
        Outcome::Rejected(Rejection::LegalHold(_))
    ));
    assert!(is_accepted(&catalog.delete(2)));
}

#[test]
fn released_patient_hold_does_not_extend_to_new_studies() {
    let mut catalog = Catalog::new();
    catalog.hold(1);
    catalog.add_study(1, 1);
    let tenant_scope = ObjectScope::for_tenant(&tenant());
    catalog.expect_success(GovernanceCommand::Release(tenant_scope, HOLD.to_owned()));
    catalog.add_study(2, 1);
    assert!(catalog.is_held(1));
    assert!(!catalog.is_held(2));
}

#[test]
fn patient_is_forgotten_only_after_all_studies_are_erased() {
    let mut catalog = Catalog::new();
    catalog.add_study(1, 1);
    catalog.merge(1, 2);
    let forget = IdentityChange::ForgetPatient(pseudonym(2));
    assert!(!is_accepted(&catalog.identity(forget.clone())));
    catalog.erase(1);
    assert_eq!(catalog.identity(forget), Outcome::Done);
    assert!(catalog.export().is_empty());
}

#[test]
fn held_patient_cannot_be_forgotten() {
    let mut catalog = Catalog::new();
    catalog.merge(1, 2);
    catalog.hold(1);
    let outcome = catalog.identity(IdentityChange::ForgetPatient(pseudonym(2)));
    assert!(matches!(
        outcome,
        Outcome::Rejected(Rejection::LegalHold(_))
    ));
}

#[test]
fn reason_of_a_rejection_determines_the_effect_of_storing_the_instance() {
    for (reason, is_stored, is_hidden) in [
        (RejectionReason::Quality, true, true),
        (RejectionReason::PatientSafety, false, true),
        (RejectionReason::IncorrectWorklistEntry, false, true),
        (RejectionReason::RetentionExpired, true, false),
    ] {
        for arrives_before_rejection in [false, true] {
            let mut catalog = Catalog::new();
            if arrives_before_rejection {
                catalog.store(1);
            }
            catalog.reject(reason, None, INSTANCE);
            assert_eq!(is_accepted(&catalog.store(1)), is_stored, "{reason:?}");
            assert_eq!(!catalog.hidden(None).is_empty(), is_hidden, "{reason:?}");
        }
    }
}

#[test]
fn weaker_rejection_does_not_replace_a_stronger_one() {
    let mut catalog = Catalog::new();
    catalog.reject(RejectionReason::PatientSafety, None, INSTANCE);
    catalog.reject(RejectionReason::RetentionExpired, None, INSTANCE);
    assert!(!is_accepted(&catalog.store(1)));
}

#[test]
fn repeated_note_does_not_undo_its_withdrawal() {
    let mut catalog = Catalog::new();
    catalog.reject(RejectionReason::PatientSafety, Some(NOTE), INSTANCE);
    let rejected = catalog.now();
    catalog.reject(RejectionReason::Withdrawn, None, NOTE);
    catalog.reject(RejectionReason::PatientSafety, Some(NOTE), INSTANCE);
    assert_eq!(catalog.hidden(None), [NOTE]);
    assert_eq!(catalog.hidden(Some(rejected)), [INSTANCE, NOTE]);
}

#[test]
fn instance_declared_to_be_a_note_can_be_reinstated() {
    let mut catalog = Catalog::new();
    // The attacker also uses up the study's limit on rejected instances.
    for (numbers, note) in [
        (1..20_000, None),
        (20_000..40_000, None),
        (40_000..50_000, Some(INSTANCE)),
    ] {
        let outcome = catalog.identity(IdentityChange::Reject(InstanceRejection {
            study: uid("1.1"),
            reason: RejectionReason::Quality,
            note: note.map(uid),
            instances: numbers.map(|number| uid(&format!("2.{number}"))).collect(),
        }));
        assert_eq!(outcome, Outcome::Done);
    }
    assert!(catalog.hidden(None).contains(&INSTANCE.to_owned()));
    catalog.reject(RejectionReason::Reinstated, None, INSTANCE);
    assert!(!catalog.hidden(None).contains(&INSTANCE.to_owned()));
}

#[test]
fn note_cannot_withdraw_the_rejection_of_an_operator() {
    let mut catalog = Catalog::new();
    catalog.reject(RejectionReason::IncorrectWorklistEntry, None, INSTANCE);
    catalog.reject(RejectionReason::Withdrawn, Some(NOTE), INSTANCE);
    assert_eq!(catalog.hidden(None), [INSTANCE, NOTE]);
}

#[test]
fn erasure_by_patient_spares_a_study_that_may_belong_to_another() {
    let changes: [fn(&mut Catalog); 4] = [
        |_| (),
        |catalog| drop(catalog.link(1, None)),
        |catalog| {
            let mut dispute = finding(1, "");
            dispute.set_kind(ConflictKind::Demographics);
            catalog.assess(1, 1, vec![dispute]);
        },
        |catalog| {
            catalog.delete(1);
            catalog.store(1);
        },
    ];
    for (number, change) in changes.into_iter().enumerate() {
        let mut catalog = Catalog::new();
        catalog.add_study(1, 1);
        catalog.merge(1, 2);
        change(&mut catalog);
        let outcome = catalog.apply(GovernanceCommand::Remove(Removal {
            study: scope(1),
            mode: RemovalMode::Erase(Some(pseudonym(2))),
            contents: None,
        }));
        assert_eq!(is_accepted(&outcome), number == 0, "{number}: {outcome:?}");
    }
}

#[test]
fn pending_erasure_cannot_be_approved_after_an_unmerge() {
    let mut catalog = Catalog::new();
    catalog.add_study(1, 1);
    catalog.merge(1, 2);
    catalog.delete(1);
    let erase = GovernanceCommand::erase_deleted(scope(1));
    catalog.expect_success(GovernanceCommand::Request(vec![erase.into()]));
    catalog.link(1, None);
    let request = &approval::requests(&catalog.replica.state).unwrap()[0];
    let approve = GovernanceCommand::Approve(pacsvault_model::catalog::approval::digest(request));
    let approver = Origin {
        principal: "operator/approver".parse().unwrap(),
        ..origin()
    };
    let proposal = Proposal::new(approver, [approve.into()]);
    let outcomes = catalog.replica.propose(catalog.now().0 + 1, proposal);
    assert!(
        matches!(&outcomes[0], Outcome::Rejected(reason) if reason.to_string().contains("another patient")),
        "{outcomes:?}"
    );
}

#[test]
fn rejected_disputed_or_undated_study_does_not_end_the_retention_of_an_older_one() {
    for (is_rejected, is_disputed, is_undated) in [
        (false, false, false),
        (true, false, false),
        (false, true, false),
        (false, false, true),
    ] {
        let mut catalog = Catalog::new();
        for (study, dated_millis) in [(1, 2020), (2, 2010)] {
            catalog.store(study);
            let date = v1::RetentionDate {
                rule: "mammography".to_owned(),
                until_millis: START + 1_000_000,
                if_latest: true,
            };
            let conflicts = (is_disputed && study == 1).then(|| finding(7, ""));
            catalog.expect_success(GovernanceCommand::Retain {
                scope: scope(study),
                evaluated_at: LogIndex(catalog.replica.index),
                policy_version: 0,
                retention: v1::Retention {
                    patients: vec![copy_bytes(&pseudonym(1))],
                    dated_millis,
                    is_undated: is_undated && study == 1,
                    dates: vec![date],
                    conflicts: Vec::from_iter(conflicts),
                    ..v1::Retention::default()
                },
            });
        }
        if is_rejected {
            catalog.reject(RejectionReason::IncorrectWorklistEntry, None, INSTANCE);
        }
        let outcome = catalog.delete(2);
        let is_superseded = !is_rejected && !is_disputed && !is_undated;
        assert_eq!(is_accepted(&outcome), is_superseded, "{outcome:?}");
    }
}

#[test]
fn legal_hold_does_not_prevent_a_rejection() {
    let mut catalog = Catalog::new();
    catalog.hold(1);
    catalog.add_study(1, 1);
    catalog.reject(RejectionReason::Quality, None, INSTANCE);
    assert_eq!(catalog.hidden(None), [INSTANCE]);
}

#[test]
fn erasure_removes_the_rejections_of_the_study() {
    let mut catalog = Catalog::new();
    catalog.add_study(1, 1);
    catalog.reject(RejectionReason::Quality, Some(NOTE), INSTANCE);
    catalog.erase(1);
    assert!(catalog.export().is_empty());
}

#[test]
fn conflict_is_open_while_any_study_has_it() {
    let mut catalog = Catalog::new();
    for study in [1, 2] {
        catalog.store(study);
        catalog.assess(study, study, vec![finding(7, "")]);
    }
    assert_eq!(catalog.open_conflicts(), 1);
    catalog.erase(1);
    assert_eq!(catalog.open_conflicts(), 1);
    catalog.erase(2);
    assert_eq!(catalog.open_conflicts(), 0);
}

#[test]
fn accepted_conflict_does_not_reopen() {
    let mut catalog = Catalog::new();
    let accept = IdentityChange::AcceptConflict(ConflictId([7; 8]));
    assert!(!is_accepted(&catalog.identity(accept.clone())));
    catalog.store(1);
    catalog.assess(1, 1, vec![finding(7, "")]);
    assert_eq!(catalog.identity(accept), Outcome::Done);
    catalog.store(2);
    catalog.assess(2, 2, vec![finding(7, "")]);
    assert_eq!(catalog.open_conflicts(), 0);
}

#[test]
fn merge_queues_the_studies_whose_conflicts_refer_to_the_patient() {
    let mut catalog = Catalog::new();
    catalog.add_study(1, 1);
    catalog.store(2);
    catalog.assess(2, 2, vec![finding(7, "1.1")]);
    assert_eq!(catalog.due_studies(), [scope(1)]);
    catalog.assess(1, 1, Vec::new());
    assert!(catalog.due_studies().is_empty());
    catalog.merge(1, 2);
    assert_eq!(catalog.due_studies(), [scope(1), scope(2)]);
}

#[test]
fn recovery_restores_the_identity_records_before_the_studies() {
    let mut old = Catalog::new();
    old.merge(1, 2);
    old.hold(2);
    old.store(1);
    old.assess(1, 1, vec![finding(7, "")]);
    old.identity(IdentityChange::AcceptConflict(ConflictId([7; 8])));
    old.reject(RejectionReason::PatientSafety, Some(NOTE), INSTANCE);
    old.expect_success(Command::SetLabel {
        study: scope(1),
        label: "teaching".parse().unwrap(),
        is_present: true,
    });
    assert_eq!(old.export().concat().len(), 6);
    let records = audit::size(&old.replica.state).unwrap();
    let mut new = Catalog::new();
    new.recover(RecoveryStep::Begin {
        records,
        root: audit::tree(&old.replica.state, records).unwrap().root(),
        blocked: Vec::new(),
        is_rehearsal: false,
        snapshot: String::new(),
    });
    for page in old.export() {
        new.recover(RecoveryStep::Identity(tenant(), page));
    }
    new.recover(RecoveryStep::Nearline(scope(1), Default::default()));
    new.assess(1, 1, vec![finding(7, "")]);
    assert_eq!(new.export(), old.export());
    assert_eq!(new.studies_of_group(2), [scope(1)]);
    assert!(new.is_held(1));
    assert_eq!(new.open_conflicts(), 0);
}

#[test]
fn export_returns_each_record_once_across_pages() {
    let mut catalog = Catalog::new();
    catalog.merge(1, 2);
    let instances = (1..=1_200).map(|number| uid(&format!("1.9.{number}")));
    catalog.identity(IdentityChange::Reject(InstanceRejection {
        study: uid("1.1"),
        reason: RejectionReason::Quality,
        note: None,
        instances: instances.collect(),
    }));
    assert_eq!(catalog.export().concat().len(), 1_201);
}

#[test]
fn export_after_a_cursor_returns_only_what_has_changed() {
    let mut catalog = Catalog::new();
    catalog.add_study(2, 2);
    catalog.merge(2, 3);
    let mut cursor = Bytes::new();
    // Returns the objects in each changed study, and the records in each changed set.
    let mut next = |catalog: &Catalog| {
        let page = changes::page(&catalog.replica.state, &tenant(), &cursor).unwrap();
        cursor = page.cursor;
        let objects = page.collections.iter().map(|study| study.objects);
        let records = page.identity_sets.iter().map(|set| set.records.len());
        (Vec::from_iter(objects), Vec::from_iter(records))
    };
    next(&catalog);
    catalog.store(1);
    assert_eq!(next(&catalog), (vec![1], vec![]));
    catalog.assess(1, 1, Vec::new());
    assert_eq!(next(&catalog), (vec![1], vec![]));
    catalog.reject(RejectionReason::Quality, None, INSTANCE);
    assert_eq!(next(&catalog), (vec![1], vec![1]));
    catalog.erase(1);
    assert_eq!(next(&catalog), (vec![0], vec![0]));
    assert_eq!(next(&catalog), (vec![], vec![]));
}

const MODEL_PATIENTS: u16 = 5;

#[derive(Debug, Clone)]
enum Step {
    Store { patient: u16 },
    Link { patient: u16, target: Option<u16> },
    Hold { patient: u16 },
    Restart,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let patients = || 0..MODEL_PATIENTS;
    let link = (patients(), prop::option::weighted(0.7, patients()));
    let step = prop_oneof![
        4 => patients().prop_map(|patient| Step::Store { patient }),
        6 => link.prop_map(|(patient, target)| Step::Link { patient, target }),
        1 => patients().prop_map(|patient| Step::Hold { patient }),
        1 => Just(Step::Restart),
    ];
    prop::collection::vec(step, 1..30)
}

/// The reference model of merges and holds.
#[derive(Default)]
struct Model {
    targets: BTreeMap<u16, u16>,
    /// The patient of each study.
    studies: BTreeMap<u16, u16>,
    held_patients: BTreeSet<u16>,
    held_studies: BTreeSet<u16>,
}

impl Model {
    fn chain(&self, patient: u16) -> impl Iterator<Item = u16> {
        std::iter::successors(Some(patient), |last| self.targets.get(last).copied())
    }

    fn survivor(&self, patient: u16) -> u16 {
        self.chain(patient).last().unwrap()
    }

    fn studies_of_group(&self, patient: u16) -> Vec<u16> {
        let studies = self.studies.iter();
        studies
            .filter(|(_, owner)| self.survivor(**owner) == self.survivor(patient))
            .map(|(study, _)| *study)
            .collect()
    }

    /// Returns whether the change is valid.
    fn link(&mut self, patient: u16, target: Option<u16>) -> bool {
        let Some(target) = target else {
            self.targets.remove(&patient);
            return true;
        };
        let forms_cycle = self.chain(target).any(|member| member == patient);
        if !forms_cycle {
            self.targets.insert(patient, target);
        }
        !forms_cycle
    }

    /// A study that has ever belonged to a held patient stays on hold.
    fn extend_holds(&mut self) {
        for patient in self.held_patients.clone() {
            let studies = self.studies_of_group(patient);
            self.held_studies.extend(studies);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn merges_and_patient_holds_match_the_model(steps in steps()) {
        let mut catalog = Catalog::new();
        let mut model = Model::default();
        for (study, step) in (10..).zip(steps) {
            match step {
                Step::Store { patient } => {
                    catalog.add_study(study, patient);
                    model.studies.insert(study, patient);
                }
                Step::Link { patient, target } => {
                    let outcome = catalog.link(patient, target);
                    prop_assert_eq!(is_accepted(&outcome), model.link(patient, target));
                }
                Step::Hold { patient } => {
                    catalog.hold(patient);
                    model.held_patients.insert(patient);
                }
                Step::Restart => catalog.replica.reload(),
            }
            model.extend_holds();
            for patient in 0..MODEL_PATIENTS {
                prop_assert_eq!(catalog.survivor(patient), pseudonym(model.survivor(patient)));
                let expected = Vec::from_iter(model.studies_of_group(patient).into_iter().map(scope));
                prop_assert_eq!(catalog.studies_of_group(patient), expected);
            }
            for study in model.studies.keys() {
                prop_assert_eq!(catalog.is_held(*study), model.held_studies.contains(study));
            }
        }
    }
}
