//! Tests the change feed and migrations in the catalog state machine.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::collections::BTreeMap;

use bytes::Bytes;
use pacsvault_catalog::{
    Overlay, audit,
    feed::{self, CursorError},
    objects, rejections, state, tiering,
};
use pacsvault_model::{
    catalog::{
        Command, CommitRecord, Outcome, Replace, View,
        command::GovernanceCommand,
        history::RestorePoint,
        identity::{IdentityChange, IdentityCommand, InstanceRejection, PatientChange},
        recovery::RecoveryStep,
    },
    documents::{CORRECTION, SCRATCH},
    ids::{LogIndex, ObjectScope, Term, VersionNumber, WallMillis},
    origin::Origin,
    policy::Policy,
    wire::{
        Proposal, copy_bytes,
        v1::{
            self,
            FeedEventType::{
                self, Corrected, Deleted, Erased, Rejected, Restored, Stored, StudyStable,
            },
            RejectionReason,
        },
    },
};
use proptest::prelude::*;

use crate::{
    catalog_import::import,
    catalog_support::{
        Replica, START, commit_member, commit_record, entry, key, open_pack, origin, write_id_at,
    },
};

const KEYS: [&str; 3] = ["main/1/1/1", "main/1/1/2", "main/1/2/3"];
const DAY_MILLIS: u64 = 86_400_000;
const STABLE_MILLIS: u64 = 60_000;

fn study() -> ObjectScope {
    "main/1".parse().unwrap()
}

fn identity(kind: IdentityChange) -> Command {
    let tenant = study().tenant;
    GovernanceCommand::Identity(IdentityCommand { tenant, kind }).into()
}

fn reject(name: &str, reason: RejectionReason) -> Command {
    identity(IdentityChange::Reject(InstanceRejection {
        study: "1".parse().unwrap(),
        reason,
        note: None,
        instances: Vec::from_iter(key(name).instance().cloned()),
    }))
}

fn delete(name: &str, version: Option<u32>) -> Command {
    Command::Delete {
        key: key(name),
        version: version.map(VersionNumber),
    }
}

fn begin_migration(acquired_millis: Option<u64>) -> GovernanceCommand {
    GovernanceCommand::BeginMigration {
        study: study(),
        acquired_at: acquired_millis.map(WallMillis),
    }
}

fn read(view: &dyn View, cursor: &str) -> Result<v1::ReadFeedResponse, CursorError> {
    feed::read(view, &study().tenant, cursor.parse().unwrap(), 2).unwrap()
}

/// A replica, and a consumer of its feed.
struct Catalog {
    replica: Replica,
    now_millis: u64,
    cursor: String,
    sequence: u64,
}

impl Catalog {
    fn new() -> Self {
        let mut catalog = Self::without_policy();
        catalog.apply(GovernanceCommand::SetPolicy(Policy::development()));
        catalog
    }

    fn without_policy() -> Self {
        Self {
            replica: Replica::with_cluster(),
            now_millis: START,
            cursor: "oldest".to_owned(),
            sequence: 0,
        }
    }

    #[track_caller]
    fn apply_for(&mut self, client: &str, command: Command) {
        let origin = Origin {
            principal: "operator/admin".parse().unwrap(),
            on_behalf_of: client.to_owned(),
            ..origin()
        };
        let outcomes = self
            .replica
            .propose(self.now_millis, Proposal::new(origin, [command]));
        assert!(!matches!(outcomes[0], Outcome::Rejected(_)), "{outcomes:?}");
    }

    #[track_caller]
    fn apply(&mut self, command: impl Into<Command>) {
        self.apply_for("", command.into());
    }

    fn record(&self, name: &str, content: &str) -> CommitRecord {
        commit_record(
            name,
            content,
            write_id_at(self.now_millis, self.replica.index),
        )
    }

    fn store(&mut self, client: &str, name: &str) {
        self.apply_for(
            client,
            Command::Commit(Box::new(self.record(name, "pixels"))),
        );
    }

    fn store_with_type(&mut self, name: &str, media_type: &str) {
        let mut record = self.record(name, "text");
        record.media_type = media_type.to_owned();
        self.apply(Command::Commit(Box::new(record)));
    }

    fn wait(&mut self, elapsed_ms: u64) {
        self.now_millis += elapsed_ms;
        let clock = WallMillis(state::state(&self.replica.state).unwrap().clock_millis);
        self.apply(GovernanceCommand::Tick(clock, elapsed_ms));
    }

    /// Returns the events since the last call, and checks that their numbers have no gaps.
    fn new_events(&mut self) -> Vec<v1::FeedEvent> {
        let mut events = Vec::new();
        loop {
            let page = read(&self.replica.state, &self.cursor).unwrap();
            for event in page.events {
                self.sequence += 1;
                assert_eq!(event.sequence, self.sequence);
                events.push(event);
            }
            assert_eq!(page.next_sequence, self.sequence + 1);
            self.cursor = page.next_cursor;
            if page.latest_sequence == self.sequence {
                return events;
            }
        }
    }

    #[track_caller]
    fn expect_events(&mut self, expected: &[FeedEventType]) -> Vec<v1::FeedEvent> {
        let events = self.new_events();
        assert_eq!(
            Vec::from_iter(events.iter().map(v1::FeedEvent::kind)),
            expected
        );
        events
    }

    /// Returns the version of an instance that other systems can retrieve.
    fn visible_version(&self, name: &str) -> Option<VersionNumber> {
        let state = &self.replica.state;
        let current = objects::lookup(state, &key(name), None).unwrap()?;
        let is_visible = rejections::reason(state, &key(name)).unwrap().is_none();
        is_visible.then_some(current.version)
    }

    fn is_unused_since(&self, horizon_millis: u64) -> bool {
        let unused = tiering::filter_unused(
            &self.replica.state,
            vec![study()],
            WallMillis(horizon_millis),
        );
        !unused.unwrap().is_empty()
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn consumer_can_mirror_the_visible_instances(
        steps in proptest::collection::vec((0..10_u8, 0..KEYS.len(), 1..4_u32), 1..40),
    ) {
        let mut catalog = Catalog::new();
        let mut mirror = BTreeMap::new();
        for (operation, position, number) in steps {
            let name = KEYS[position];
            let restore_point = RestorePoint::Version(VersionNumber(number));
            let command = match operation {
                0 => delete(name, None),
                1 => delete(name, Some(number)),
                2 => GovernanceCommand::Restore(study()).into(),
                3 => GovernanceCommand::Revert(key(name), restore_point).into(),
                4 => reject(name, RejectionReason::Quality),
                5 => reject(name, RejectionReason::RetentionExpired),
                6 => reject(name, RejectionReason::Withdrawn),
                _ => Command::Commit(Box::new(catalog.record(name, &number.to_string()))),
            };
            let outcome = catalog.replica.apply_one(START, command);
            let events = catalog.new_events();
            prop_assert!(events.is_empty() || !matches!(outcome, Outcome::Rejected(_)));
            for event in events {
                let name = KEYS.into_iter().find(|name| name.ends_with(event.instance())).unwrap();
                let version = match event.kind() {
                    Stored => Some(catalog.visible_version(name).unwrap()),
                    Restored => catalog.visible_version(name),
                    Deleted | Rejected => None,
                    other => panic!("unexpected event {other:?}"),
                };
                mirror.insert(name, version);
            }
            for name in KEYS {
                prop_assert_eq!(mirror.get(name).copied().flatten(), catalog.visible_version(name));
            }
        }
    }
}

#[test]
fn writes_that_change_no_instance_are_not_events() {
    let mut catalog = Catalog::new();
    let original = catalog.record(KEYS[0], "pixels");
    catalog.store("", KEYS[0]);
    catalog.expect_events(&[Stored]);
    catalog.store("ae/OTHER", KEYS[0]);
    catalog.store("", "other/1/1/1");
    catalog.store_with_type("main/1/@/report", "text/plain");
    catalog.store_with_type(KEYS[1], SCRATCH);
    catalog.apply(delete(KEYS[1], None));
    catalog.apply(Command::Replace(Box::new(Replace {
        replaces: original.write_id,
        version: VersionNumber(1),
        commit: CommitRecord {
            write_id: write_id_at(START, 999),
            ..original
        },
    })));
    catalog.expect_events(&[]);
}

#[test]
fn member_is_reported_when_it_is_committed() {
    let mut catalog = Catalog::new();
    catalog.apply_for("ae/CT1", open_pack(KEYS[0]));
    catalog.expect_events(&[]);
    catalog.apply(commit_member(KEYS[0], 0));
    assert_eq!(
        catalog.expect_events(&[Stored])[0].calling_ae_titles,
        ["CT1"]
    );
}

#[test]
fn bulk_import_has_one_event_for_each_visible_series() {
    let mut catalog = Catalog::new();
    catalog.apply(reject("main/1/3/4", RejectionReason::Quality));
    catalog.expect_events(&[Rejected]);
    catalog.apply(import(&[KEYS[0], KEYS[1], KEYS[2], "main/1/3/4"]));
    let events = catalog.expect_events(&[Stored, Stored]);
    let summaries = events
        .iter()
        .map(|event| (event.series(), event.instance(), event.instance_count));
    assert_eq!(Vec::from_iter(summaries), [("1", "", 2), ("2", "3", 1)]);
}

#[test]
fn study_is_stable_after_each_quiet_period() {
    let mut catalog = Catalog::new();
    for name in &KEYS[..2] {
        catalog.store("ae/CT1", name);
        catalog.wait(STABLE_MILLIS - 1);
        catalog.expect_events(&[Stored]);
    }
    assert_eq!(
        feed::next_stability_check(&catalog.replica.state).unwrap(),
        Some(WallMillis(catalog.now_millis + 1))
    );
    catalog.replica.reload();
    catalog.wait(1);
    catalog.expect_events(&[StudyStable]);
    assert_eq!(
        feed::next_stability_check(&catalog.replica.state).unwrap(),
        None
    );

    catalog.store("ae/CAD", KEYS[2]);
    catalog.wait(STABLE_MILLIS);
    let events = catalog.expect_events(&[Stored, StudyStable]);
    assert_eq!(events[1].calling_ae_titles, ["CT1", "CAD"]);
}

#[test]
fn erased_study_does_not_become_stable() {
    let mut catalog = Catalog::new();
    catalog.store("", KEYS[0]);
    catalog.apply(delete(KEYS[0], None));
    catalog.apply(GovernanceCommand::erase_deleted(study()));
    catalog.wait(STABLE_MILLIS);
    catalog.expect_events(&[Stored, Deleted, Erased]);
}

#[test]
fn restored_study_becomes_stable_only_if_it_never_was() {
    let mut catalog = Catalog::new();
    catalog.store("", KEYS[0]);
    for expected in [
        &[Stored, Deleted, Restored, StudyStable][..],
        &[Deleted, Restored],
    ] {
        catalog.apply(delete(KEYS[0], None));
        catalog.wait(STABLE_MILLIS);
        catalog.apply(GovernanceCommand::Restore(study()));
        catalog.wait(STABLE_MILLIS);
        catalog.expect_events(expected);
    }
}

#[test]
fn every_change_of_a_correction_is_reported() {
    let mut catalog = Catalog::new();
    catalog.store("", KEYS[0]);
    catalog.store_with_type("main/1/@/correction", CORRECTION);
    catalog.apply(delete("main/1/@/correction", None));
    catalog.apply(GovernanceCommand::Restore(study()));
    catalog.expect_events(&[Stored, Corrected, Corrected, Corrected]);
}

const PATIENT: [u8; 16] = [1; 16];

fn update_patient() -> Command {
    identity(IdentityChange::ChangePatients {
        changes: vec![PatientChange {
            patient: PATIENT,
            revision: 0,
            merged_into: None,
            details: copy_bytes(b"details"),
            ..PatientChange::default()
        }],
        reason: Bytes::new(),
    })
}

fn assess_study(evaluated_at: LogIndex) -> Command {
    Command::from(GovernanceCommand::Retain {
        scope: study(),
        evaluated_at,
        policy_version: 1,
        retention: v1::Retention {
            patients: vec![copy_bytes(&PATIENT)],
            ..v1::Retention::default()
        },
    })
}

#[test]
fn existing_patient_update_is_part_of_an_import() {
    let mut catalog = Catalog::new();
    catalog.apply(update_patient());
    catalog.apply(begin_migration(None));
    catalog.store("", KEYS[0]);
    catalog.wait(STABLE_MILLIS);
    catalog.apply(assess_study(LogIndex(catalog.replica.index)));
    catalog.wait(STABLE_MILLIS);
    let events = catalog.expect_events(&[Stored, StudyStable, StudyStable]);
    assert!(events.iter().all(|event| event.imported));
}

#[test]
fn patient_update_is_reported_even_if_it_precedes_the_assessment() {
    let update = update_patient();
    let assess = assess_study(LogIndex(3));
    for commands in [[&assess, &update], [&update, &assess]] {
        let mut catalog = Catalog::new();
        catalog.store("", KEYS[0]);
        for command in commands {
            catalog.apply(command.clone());
        }
        catalog.expect_events(&[Stored, Corrected]);
    }
}

#[test]
fn cursor_expires_only_if_it_has_missed_events() {
    let mut catalog = Catalog::new();
    let initial = read(&catalog.replica.state, "latest").unwrap().next_cursor;
    catalog.store("", KEYS[0]);
    catalog.wait(STABLE_MILLIS);
    let events = catalog.expect_events(&[Stored, StudyStable]);
    // A jump of the wall clock does not advance the retention clock.
    catalog.now_millis += 100 * DAY_MILLIS;
    catalog.wait(1);
    assert_eq!(
        read(&catalog.replica.state, &initial).unwrap().events,
        events
    );

    let policy = catalog.replica.machine.policy();
    assert!(
        feed::next_expiry(&catalog.replica.state, &policy)
            .unwrap()
            .is_some()
    );
    catalog.wait(14 * DAY_MILLIS);
    assert_eq!(
        feed::next_expiry(&catalog.replica.state, &policy).unwrap(),
        None
    );
    for cursor in [&initial, &events[0].cursor] {
        assert_eq!(
            read(&catalog.replica.state, cursor),
            Err(CursorError::Expired)
        );
    }
    catalog.store("", KEYS[1]);
    let events = catalog.expect_events(&[Stored]);
    assert_eq!(
        read(&catalog.replica.state, "oldest").unwrap().events,
        events
    );
}

#[test]
fn recovery_starts_a_new_feed() {
    let mut lost = Catalog::new();
    let initial = read(&lost.replica.state, "latest").unwrap().next_cursor;
    lost.store("", KEYS[0]);
    lost.expect_events(&[Stored]);

    let mut from_volumes = Catalog::without_policy();
    from_volumes.store("", KEYS[0]);
    from_volumes.apply(GovernanceCommand::SetPolicy(Policy::fallback()));

    let mut from_backup = Catalog::new();
    from_backup.apply(GovernanceCommand::Recover(RecoveryStep::Begin {
        records: 0,
        root: audit::tree(&lost.replica.state, 0).unwrap().root(),
        blocked: Vec::new(),
        is_rehearsal: false,
        snapshot: String::new(),
    }));
    from_backup.store("", KEYS[0]);
    from_backup.apply(GovernanceCommand::Recover(RecoveryStep::End(
        Policy::development(),
    )));

    for mut recovered in [from_volumes, from_backup] {
        recovered.store("", KEYS[1]);
        recovered.expect_events(&[Stored]);
        for cursor in [&initial, &lost.cursor] {
            assert_eq!(
                read(&recovered.replica.state, cursor),
                Err(CursorError::Unknown)
            );
        }
    }
}

#[test]
fn cursor_of_an_event_that_was_lost_with_the_quorum_is_rejected() {
    let mut lost = Catalog::new();
    lost.store("", KEYS[0]);
    lost.store("", KEYS[1]);
    let events = lost.expect_events(&[Stored, Stored]);
    let mut survivor = Catalog::new();
    survivor.store("", KEYS[0]);
    assert_eq!(
        read(&survivor.replica.state, &events[1].cursor),
        Err(CursorError::Unknown)
    );

    let write = Command::Commit(Box::new(survivor.record(KEYS[2], "pixels")));
    let replica = &mut survivor.replica;
    let mut recovered = Overlay::new(&replica.state);
    let index = LogIndex(replica.index + 1);
    replica
        .machine
        .apply(&mut recovered, index, Term(4), &entry(START, vec![write]))
        .unwrap();
    assert_eq!(
        read(&recovered, &events[1].cursor),
        Err(CursorError::Unknown)
    );
    assert_eq!(read(&recovered, &events[0].cursor).unwrap().events.len(), 1);
}

#[test]
fn migration_marks_only_its_own_writes() {
    for (client, is_imported) in [("", true), ("ae/CT1", false)] {
        let mut catalog = Catalog::new();
        catalog.apply(begin_migration(None));
        catalog.store(client, KEYS[0]);
        catalog.store("", KEYS[1]);
        catalog.wait(DAY_MILLIS);
        catalog.apply(delete(KEYS[1], None));
        catalog.store("", KEYS[2]);
        let events = catalog.expect_events(&[Stored, Stored, StudyStable, Deleted, Stored]);
        let marks = Vec::from_iter(events.iter().map(|event| event.imported));
        assert_eq!(marks, [is_imported, true, is_imported, is_imported, false]);
    }
}

#[test]
fn migrated_study_is_idle_since_its_acquisition() {
    let acquired_millis = START - 100 * DAY_MILLIS;
    for date in [Some(acquired_millis), None] {
        let mut catalog = Catalog::new();
        catalog.apply(begin_migration(date));
        catalog.apply(import(&KEYS[..2]));
        catalog.store("", KEYS[2]);
        assert!(catalog.is_unused_since(acquired_millis));
        assert_eq!(catalog.is_unused_since(acquired_millis - 1), date.is_none());
        catalog.store("ae/CT1", "main/1/3/4");
        assert!(!catalog.is_unused_since(START - 1));
    }
}

#[test]
fn migration_does_not_backdate_an_existing_study() {
    let mut catalog = Catalog::new();
    catalog.store("", KEYS[0]);
    catalog.apply(begin_migration(None));
    assert!(!catalog.is_unused_since(START - 1));
}

#[test]
fn erased_study_cannot_be_migrated() {
    let mut catalog = Catalog::new();
    catalog.store("", KEYS[0]);
    catalog.apply(delete(KEYS[0], None));
    catalog.apply(GovernanceCommand::erase_deleted(study()));
    catalog
        .replica
        .expect_rejection(START, begin_migration(None).into());
}
