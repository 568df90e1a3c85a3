//! Tests that packing is invisible to queries, and that a faulty packer cannot damage a version.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use pacsvault_catalog::{
    Overlay, audit,
    buckets::listing,
    destruction::{Assessor, Effect},
    history, key_rotation, objects, packs, repair, state, studies,
};
use pacsvault_model::{
    catalog::{
        Command, CommitRecord, CommittedVersion, Outcome, Rejection, Replace, StripeRecord, View,
        ViewError,
        buckets::RESERVED_PREFIX,
        command::{GovernanceCommand, Rewrap, WrappedItem},
        history::RestorePoint,
        query::ListScope,
        removal::{Removal, RemovalMode},
        view::{Row, Rows},
    },
    documents::{PACK, is_packable},
    encryption::Encryption,
    ids::{
        Digest, LogIndex, NodeId, ObjectKey, ObjectScope, ShardIndex, StripeIndex, VersionNumber,
        WallMillis, WriteId,
    },
    layout::{NodeState, Profile},
    limits::WRITE_WINDOW_MILLIS,
    origin::{Origin, RequestId},
    pack::{PackCommand, PackExtent, PackManifest, PackMember, is_member, pack_key},
    policy::Policy,
    shard::ShardId,
    wire::{Entry, Proposal, v1},
};
use proptest::prelude::*;

use crate::{
    catalog_rewind::{discard, replay, rewind_to},
    catalog_storage_quota::check_tenant_usage,
    catalog_support::{
        ALL, Replica, START, State,
        buckets::{CountingView, bucket, object},
        commit_record, key, origin, profile, stripe, volume, write_id_at,
    },
};

const PACKER: &str = "node/node-0";
const VERIFIER: &str = "node/node-1";
const EXTENT_BYTES: u64 = 10;
const WRAPPED_PACK_KEY: [u8; 68] = [1; 68];
/// The number of keys in a random history.
const KEYS: u64 = 6;

fn study() -> ObjectScope {
    "main/1.2".parse().unwrap()
}

fn instance(number: u64) -> ObjectKey {
    key(&format!("main/1.2/1.3.{}/1.4.{number}", number % 3))
}

fn loose_write(number: u64) -> CommitRecord {
    commit_record(
        &instance(number).to_string(),
        "content",
        write_id_at(START, number),
    )
}

fn replica_with(instance_count: u64) -> Replica {
    let mut replica = Replica::with_cluster();
    let policy = v1::Policy {
        version: 0,
        tenants: vec![v1::TenantPolicy {
            name: "main".into(),
            trash_retention_s: Some(3_600),
            ..v1::TenantPolicy::default()
        }],
        ..Policy::development().message().clone()
    };
    accept(
        &mut replica,
        GovernanceCommand::SetPolicy(policy.try_into().unwrap()),
    );
    for number in 0..instance_count {
        replica.expect_commit(START, loose_write(number));
    }
    replica
}

#[track_caller]
fn accept(replica: &mut Replica, command: impl Into<Command>) {
    let outcome = replica.apply_one(START, command.into());
    assert!(!matches!(outcome, Outcome::Rejected(_)), "{outcome:?}");
}

#[track_caller]
fn assert_rejected(outcome: Outcome, message: &str) {
    assert!(
        matches!(&outcome, Outcome::Rejected(rejection) if rejection.to_string().contains(message)),
        "expected a rejection with {message:?}: {outcome:?}"
    );
}

fn send(replica: &mut Replica, sender: &str, command: PackCommand) -> Outcome {
    let origin = Origin::new(sender.parse().unwrap(), RequestId::new(1));
    let proposal = Proposal::new(origin, [Command::Pack(Box::new(command))]);
    replica.propose(START, proposal).remove(0)
}

fn delete(number: u64) -> Command {
    Command::Delete {
        key: instance(number),
        version: None,
    }
}

fn pass_write_window(replica: &mut Replica) {
    let elapsed_ms = WRITE_WINDOW_MILLIS + 1;
    let clock = WallMillis(state::state(&replica.state).unwrap().clock_millis);
    let tick = GovernanceCommand::Tick(clock, elapsed_ms);
    let outcome = replica.apply_one(replica.machine.time().0 + elapsed_ms, tick.into());
    assert_eq!(outcome, Outcome::Done);
}

#[derive(Clone)]
struct WrittenPack {
    commit: CommitRecord,
    manifest: PackManifest,
}

impl WrittenPack {
    /// Returns a pack of the live versions whose positions in key order are selected.
    fn of(replica: &Replica, is_selected: impl Fn(usize) -> bool) -> Self {
        Self::in_scope(replica, &study(), is_selected)
    }

    fn in_scope(
        replica: &Replica,
        scope: &ObjectScope,
        is_selected: impl Fn(usize) -> bool,
    ) -> Self {
        let mut versions = objects::all_versions(&replica.state, scope).unwrap();
        versions.retain(|version| {
            version.deleted.is_none()
                && is_packable(&version.commit.key, &version.commit.media_type)
        });
        versions.sort_by_key(|version| (version.commit.key.clone(), version.version));
        let mut manifest = PackManifest::default();
        let mut size_bytes = 0;
        for (position, source) in versions.into_iter().enumerate() {
            if !is_selected(position) {
                continue;
            }
            manifest.members.push(PackMember {
                key: source.commit.key,
                version: source.version,
                time: source.time,
                source: Some(source.commit.write_id),
                size_bytes: source.commit.size_bytes,
                content_id: source.commit.content_id,
                media_type: source.commit.media_type,
                extent: PackExtent {
                    offset: size_bytes,
                    length: EXTENT_BYTES,
                },
                details: Bytes::from(format!("details {position}")),
                study: source.commit.encryption.study,
                series: source.commit.encryption.series,
            });
            size_bytes += EXTENT_BYTES;
        }
        let write_id = write_id_at(replica.machine.time().0, 1_000_000 + replica.index);
        let manifest_stripe = StripeRecord {
            stripe_bytes: manifest.encode().len() as u64,
            ..stripe(1, ALL)
        };
        let commit = CommitRecord {
            write_id,
            key: pack_key(&scope.tenant, scope.collection.as_ref().unwrap(), write_id),
            size_bytes,
            stripes: vec![stripe(size_bytes, ALL), manifest_stripe],
            media_type: PACK.to_owned(),
            encryption: Encryption {
                key: Bytes::from_static(&WRAPPED_PACK_KEY),
                ..Encryption::placeholder(write_id)
            },
            ..loose_write(0)
        };
        Self { commit, manifest }
    }

    fn prepare(&self, replica: &mut Replica) -> Outcome {
        let Self { commit, manifest } = self.clone();
        send(replica, PACKER, PackCommand::Prepare { commit, manifest })
    }

    fn activate(&self, replica: &mut Replica, sender: &str) -> Outcome {
        let write_id = self.commit.write_id;
        send(replica, sender, PackCommand::Activate { write_id })
    }
}

fn prepare_all(replica: &mut Replica) -> WrittenPack {
    let written = WrittenPack::of(replica, |_| true);
    assert_eq!(written.prepare(replica), Outcome::Done);
    written
}

fn pack(replica: &mut Replica, is_selected: impl Fn(usize) -> bool) -> WrittenPack {
    let written = WrittenPack::of(replica, is_selected);
    assert_eq!(written.prepare(replica), Outcome::Done);
    assert_eq!(written.activate(replica, VERIFIER), Outcome::Done);
    written
}

fn current(replica: &Replica, number: u64) -> CommittedVersion {
    objects::lookup(&replica.state, &instance(number), None)
        .unwrap()
        .unwrap()
}

fn is_released(replica: &Replica, write_id: WriteId) -> bool {
    let record = objects::by_write_id(&replica.state, write_id).unwrap();
    record.unwrap().deleted.is_some()
}

fn contains_bytes(state: &State, bytes: &[u8]) -> bool {
    let mut parts = state.iter().flat_map(|(key, value)| [key, value]);
    parts.any(|part| part.windows(bytes.len()).any(|window| window == bytes))
}

/// Describes the fields of a version that packing must preserve.
fn describe(version: &CommittedVersion) -> String {
    let commit = &version.commit;
    let shared = Digest::of(&[&commit.encryption.study[..], &commit.encryption.series].concat());
    let identity = (
        version.version,
        version.highest_version,
        version.time,
        &version.origin.principal,
    );
    let content = (
        commit.size_bytes,
        commit.content_id,
        &commit.media_type,
        shared,
    );
    format!(
        "{} {identity:?} {content:?} deleted: {}",
        commit.key,
        version.deleted.is_some()
    )
}

fn list(
    view: &dyn View,
    scope: &ListScope,
    page_rows: usize,
    as_of: Option<WallMillis>,
) -> Vec<String> {
    let mut lines = Vec::new();
    let mut token = Vec::new();
    loop {
        let page = history::list(view, &study().tenant, scope, &token, page_rows, as_of).unwrap();
        lines.extend(page.versions.iter().map(describe));
        lines.extend(page.collections.iter().map(|row| format!("{row:?}")));
        token = page.next_page_token;
        if token.is_empty() {
            return lines;
        }
    }
}

/// Returns the results of the queries that packing must not affect.
fn observe(view: &dyn View, as_of: Option<WallMillis>) -> Vec<String> {
    let scope = study();
    let uid = scope.study().unwrap();
    let series = ListScope::Series(uid.clone(), "1.3.1".parse().unwrap());
    let mut lines = Vec::new();
    for listing in [ListScope::Everything, ListScope::Studies, series] {
        lines.extend(list(view, &listing, 4, as_of));
    }
    for key in (0..KEYS).map(instance) {
        for version in [None, Some(1), Some(2), Some(3)] {
            let found = history::lookup(view, &key, version.map(VersionNumber), as_of).unwrap();
            lines.extend(found.as_ref().map(describe));
        }
        let found = studies::by_uid(view, &key.tenant, key.instance().unwrap()).unwrap();
        lines.extend(found.iter().map(describe));
    }
    let summaries = (
        studies::series_groups(view, &scope.tenant, uid).unwrap(),
        pacsvault_catalog::removal::contents(view, &scope).unwrap(),
        objects::last_instance_time(view, &scope).unwrap(),
        history::series_groups(view, &scope, as_of, |_| ()).unwrap(),
        as_of.map(|time| history::differences(view, &scope, &[], time).unwrap()),
    );
    lines.push(format!("{summaries:?}"));
    lines
}

/// Checks the counters and the queue of rewrites against the members of each pack.
pub fn check_accounting(view: &dyn View, scope: &ObjectScope) {
    let mut expected = v1::PackTotals::default();
    let mut incomplete = Vec::new();
    for pack in packs::of_study(view, scope).unwrap() {
        let members = packs::members(view, &pack).unwrap();
        assert!(!members.is_empty(), "an empty pack is active");
        if members.len() as u64 * EXTENT_BYTES < pack.commit.size_bytes {
            incomplete.push(pack.commit.encryption.write_id);
        }
        expected.packs += 1;
        for member in members {
            expected.members += 1;
            expected.content_bytes += member.commit.size_bytes;
        }
        for stripe in pack.commit.stripes {
            expected.stripe_bytes += stripe.stripe_bytes;
        }
    }
    assert_eq!(packs::totals(view).unwrap(), expected);
    let rewrites = packs::queue::rewrites(view, None, 100).unwrap();
    let mut queued: Vec<WriteId> = rewrites.iter().map(|rewrite| rewrite.pack_id).collect();
    queued.sort();
    assert_eq!(queued, incomplete);
    for version in objects::all_versions(view, scope).unwrap() {
        if version.deleted.is_none() {
            let write = objects::by_write_id(view, version.commit.write_id).unwrap();
            assert_eq!(
                write.unwrap().deleted,
                None,
                "the shards of {version:?} were released"
            );
        }
    }
}

/// Checks that commands find exactly the live writes by their IDs, as repair also requires.
fn check_writes_by_id(replica: &mut Replica) {
    for version in objects::all_versions(&replica.state, &study()).unwrap() {
        let CommitRecord {
            write_id,
            encryption,
            ..
        } = version.commit;
        if encryption.pack_state == pacsvault_model::encryption::PackState::Member {
            continue;
        }
        let rewrap = Rewrap {
            item: WrappedItem::Key(write_id),
            before: encryption.key.clone(),
            after: encryption.key,
        };
        let outcome = replica.apply_one(START, Command::Rewrap(rewrap));
        assert_eq!(
            outcome == Outcome::Done,
            version.deleted.is_none(),
            "{write_id}: {outcome:?}"
        );
    }
}

fn check_derived_tables(replica: &mut Replica) {
    let read = |view: &dyn View| {
        (
            observe(view, None),
            repair::groups(view).unwrap(),
            key_rotation::key_usage(view).unwrap(),
            packs::queue::totals(view).unwrap(),
            packs::queue::studies(view, None, 9).unwrap(),
        )
    };
    assert_eq!(replica.machine.derived_rebuild_count(), 0);
    let mut rebuilt = Overlay::new(&replica.state);
    while replica.machine.rebuild_derived(&mut rebuilt).unwrap() {}
    assert_eq!(read(&rebuilt), read(&replica.state));
}

#[derive(Debug, Clone)]
enum Step {
    Store {
        number: u64,
        size: usize,
    },
    Apply(Command),
    /// Prepares a pack of the versions that a bit mask selects.
    Prepare(u8),
    Activate,
    PassWriteWindow,
}

fn step() -> impl Strategy<Value = Step> {
    let governance = |command: GovernanceCommand| Step::Apply(command.into());
    let version = || (1..4_u32).prop_map(VersionNumber);
    prop_oneof![
        6 => (0..KEYS, 1..4_usize).prop_map(|(number, size)| Step::Store { number, size }),
        4 => (0..KEYS, proptest::option::of(version())).prop_map(|(number, version)| {
            Step::Apply(Command::Delete { key: instance(number), version })
        }),
        2 => (0..KEYS, version()).prop_map(move |(number, version)| {
            governance(GovernanceCommand::Revert(instance(number), RestorePoint::Version(version)))
        }),
        1 => Just(governance(GovernanceCommand::Restore(study()))),
        1 => Just(governance(GovernanceCommand::Remove(Removal { study: study(), mode: RemovalMode::Delete, contents: None }))),
        2 => Just(governance(GovernanceCommand::Purge(study()))),
        1 => Just(governance(GovernanceCommand::erase_deleted(study()))),
        4 => any::<u8>().prop_map(Step::Prepare),
        4 => Just(Step::Activate),
        1 => Just(Step::PassWriteWindow),
    ]
}

/// Prepares a pack of the versions that a bit mask selects, if there are any.
pub fn prepare_some(replica: &mut Replica, scope: &ObjectScope, mask: u8) {
    let written =
        WrittenPack::in_scope(replica, scope, |position| mask & (1 << (position % 8)) != 0);
    if !written.manifest.members.is_empty() {
        assert_eq!(written.prepare(replica), Outcome::Done);
    }
}

/// Activates the newest pending pack, or discards it if it is outdated.
pub fn activate_newest(replica: &mut Replica) {
    let Some(pending) = packs::pending(&replica.state).unwrap().pop() else {
        return;
    };
    let write_id = pending.write_id;
    match send(replica, VERIFIER, PackCommand::Activate { write_id }) {
        Outcome::Done
        | Outcome::Rejected(Rejection::Changed(_) | Rejection::WriteExpired { .. }) => {}
        other => panic!("unexpected outcome: {other:?}"),
    }
    // This has no effect if the activation has succeeded.
    assert_eq!(
        send(replica, VERIFIER, PackCommand::Discard { write_id }),
        Outcome::Done
    );
}

/// Applies a step to both replicas, except that `plain` never packs.
fn apply_step(plain: &mut Replica, packed: &mut Replica, step: Step) {
    let time = plain.machine.time().0 + 10;
    let mut apply_to_both = |command: Command| {
        let [expected, actual] = [&mut *plain, &mut *packed].map(|replica| {
            match replica.apply_one(time, command.clone()) {
                Outcome::Committed { version, created } => {
                    format!("{} {created}", describe(&version))
                }
                other => format!("{other:?}"),
            }
        });
        assert_eq!(actual, expected);
    };
    match step {
        Step::Store { number, size } => {
            let commit = commit_record(
                &instance(number).to_string(),
                &"x".repeat(size),
                write_id_at(time, 0),
            );
            apply_to_both(Command::Commit(Box::new(commit)));
        }
        Step::Apply(command) => apply_to_both(command),
        Step::Prepare(mask) => prepare_some(packed, &study(), mask),
        Step::Activate => activate_newest(packed),
        Step::PassWriteWindow => {
            pass_write_window(plain);
            pass_write_window(packed);
        }
    }
    plain.index = packed.index;
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn packing_does_not_change_any_query(steps in proptest::collection::vec(step(), 1..50)) {
        let mut plain = replica_with(2);
        let mut packed = replica_with(2);
        let mut times = Vec::new();
        for step in steps {
            apply_step(&mut plain, &mut packed, step);
            times.push(plain.machine.time());
            for as_of in [None, Some(times[times.len() / 2])] {
                prop_assert_eq!(observe(&packed.state, as_of), observe(&plain.state, as_of));
            }
            check_accounting(&packed.state, &study());
            check_tenant_usage(&packed.state, &[study()]);
        }
        check_writes_by_id(&mut packed);
        check_derived_tables(&mut packed);
    }
}

#[test]
fn interleaved_packs_of_a_large_study_keep_every_instance() {
    let mut replica = replica_with(700);
    let expected = list(&replica.state, &ListScope::Everything, 1_000, None);
    for remainder in [1, 0, 2] {
        let written = pack(&mut replica, |position| position % 3 == remainder);
        for page_rows in [33, 1_000] {
            assert_eq!(
                list(&replica.state, &ListScope::Everything, page_rows, None),
                expected
            );
        }
        for member in &written.manifest.members {
            let found = objects::lookup(&replica.state, &member.key, None).unwrap();
            assert_eq!(found.unwrap().commit, member.to_commit(&written.commit));
        }
    }
    pack(&mut replica, |_| true);
    assert_eq!(
        list(&replica.state, &ListScope::Everything, 1_000, None),
        expected
    );
    assert_eq!(packs::totals(&replica.state).unwrap().packs, 1);
    check_derived_tables(&mut replica);
}

/// Returns a replica whose bucket has received one object per second, with descending names.
fn replica_with_objects(count: u64) -> Replica {
    let mut replica = replica_with(0);
    for number in 0..count {
        let name = object(&(9_999 - number).to_string());
        let commit = commit_record(&name, "content", write_id_at(START, number));
        replica.expect_commit(START + number * 1_000, commit);
    }
    replica
}

#[test]
fn packing_reads_a_bounded_part_of_a_bucket() {
    let mut replica = replica_with_objects(300);
    for packed in 0..100 {
        WrittenPack::in_scope(&replica, &bucket(), |position| position == packed)
            .prepare(&mut replica);
        activate_newest(&mut replica);
    }
    let cutoff = WallMillis(START + 1_000);
    let view = CountingView::new(&replica.state);
    let loose = packs::queue::loose_versions(&view, &bucket(), cutoff, 1_000).unwrap();
    let names = Vec::from_iter(loose.iter().map(|version| version.commit.key.to_string()));
    assert_eq!(names, [object("9999"), object("9998")]);
    let sources = packs::sources(&view, &bucket(), cutoff, 1).unwrap();
    assert_eq!(packs::members(&view, &sources[0].pack).unwrap().len(), 1);
    let reserved = v1::ListObjectsRequest {
        prefix: RESERVED_PREFIX.to_owned(),
        ..Default::default()
    };
    assert_eq!(
        listing::objects(&view, &bucket(), &reserved)
            .unwrap()
            .versions,
        []
    );
    let page = objects::list(&view, &bucket().tenant, &ListScope::Everything, &[], 1).unwrap();
    assert_eq!(page.versions[0].commit.key, key(&object("9700")));
    assert!(view.rows_read() < 100, "{}", view.rows_read());
    assert_eq!(packs::queue::count_until(&view, None, cutoff), Ok(2));
    assert!(view.rows_read() < 250, "{}", view.rows_read());
    check_derived_tables(&mut replica);
}

#[test]
fn pack_of_a_bucket_can_be_recovered_but_not_imported() {
    let written = WrittenPack::in_scope(&replica_with_objects(3), &bucket(), |_| true);
    let mut replica = replica_with(0);
    let WrittenPack { commit, manifest } = written.clone();
    let outcome = send(
        &mut replica,
        PACKER,
        PackCommand::Import {
            commit,
            manifest,
            original_writer: None,
        },
    );
    assert_rejected(outcome, "only instances");
    let WrittenPack { commit, manifest } = written.clone();
    send(
        &mut replica,
        PACKER,
        PackCommand::Recover { commit, manifest },
    );
    for member in &written.manifest.members {
        let found = objects::lookup(&replica.state, &member.key, None).unwrap();
        assert_eq!(found.unwrap().commit, member.to_commit(&written.commit));
    }
    check_accounting(&replica.state, &bucket());
    check_tenant_usage(&replica.state, &[bucket()]);
}

/// A view that changes from one state to another after a given number of reads.
struct ChangingView<'s> {
    states: [&'s State; 2],
    reads: AtomicUsize,
    changes_at: usize,
}

impl ChangingView<'_> {
    fn state(&self) -> &dyn View {
        let has_changed = self.reads.fetch_add(1, Ordering::Relaxed) >= self.changes_at;
        self.states[usize::from(has_changed)]
    }
}

impl View for ChangingView<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, ViewError> {
        self.state().get(key)
    }

    fn scan(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Rows, ViewError> {
        self.state().scan(from, to, limit)
    }

    fn last(&self, from: &[u8], to: &[u8]) -> Result<Option<Row>, ViewError> {
        self.state().last(from, to)
    }
}

#[test]
fn queries_are_correct_while_packs_change() {
    let mut replica = replica_with(KEYS);
    let expected = observe(&replica.state, None);
    let changes: [fn(&mut Replica); 3] = [
        |replica| drop(pack(replica, |position| position < 3)),
        |replica| drop(pack(replica, |_| true)),
        pass_write_window,
    ];
    for change in changes {
        let before = replica.state.clone();
        change(&mut replica);
        for changes_at in 0.. {
            let view = ChangingView {
                states: [&before, &replica.state],
                reads: AtomicUsize::new(0),
                changes_at,
            };
            assert_eq!(
                observe(&view, None),
                expected,
                "change at read {changes_at}"
            );
            objects::by_write_id(&view, loose_write(0).write_id).unwrap();
            if view.reads.into_inner() <= changes_at {
                break;
            }
        }
    }
}

#[test]
fn only_another_node_can_activate_a_pack() {
    let mut replica = replica_with(2);
    let written = prepare_all(&mut replica);
    assert_rejected(written.activate(&mut replica, PACKER), "another node");
    for sender in ["node/stranger", "gateway/node-1", "operator/admin"] {
        assert_rejected(written.activate(&mut replica, sender), "not a node");
    }
    assert!(!is_released(&replica, loose_write(0).write_id));
    for _retry in 0..2 {
        assert_eq!(written.prepare(&mut replica), Outcome::Done);
        assert_eq!(written.activate(&mut replica, VERIFIER), Outcome::Done);
    }
    assert!(is_released(&replica, loose_write(0).write_id));
    check_accounting(&replica.state, &study());
}

#[test]
fn pack_that_misstates_a_version_is_rejected() {
    type Falsify = fn(&mut CommitRecord, &mut PackMember);

    let mut replica = replica_with(2);
    let profile = Profile {
        name: "other".parse().unwrap(),
        ..profile()
    };
    accept(
        &mut replica,
        Command::SetProfile {
            profile,
            make_default: false,
        },
    );
    let cases: [(Falsify, &str); 12] = [
        (|_, member| member.size_bytes += 1, "modified"),
        (|_, member| member.time.0 += 1, "modified"),
        (|_, member| member.content_id = Digest([1; 32]), "modified"),
        (|_, member| member.media_type.push('x'), "modified"),
        (|_, member| member.study = member.series.clone(), "modified"),
        (|_, member| member.source = None, "modified"),
        (|_, member| member.version.0 += 1, "not found"),
        (|_, member| member.extent.length += 1, "invalid extent"),
        (|_, member| member.key = instance(2), "out of order"),
        (|_, member| member.key = key("main/1.1/1/1"), "pack's study"),
        (|pack, _| pack.stripes[1].persisted >>= 1, "redundancy"),
        (
            |pack, _| pack.profile = "other".parse().unwrap(),
            "with profile",
        ),
    ];
    for (falsify, message) in cases {
        let mut written = WrittenPack::of(&replica, |_| true);
        falsify(&mut written.commit, &mut written.manifest.members[0]);
        written.commit.stripes[1].stripe_bytes = written.manifest.encode().len() as u64;
        assert_rejected(written.prepare(&mut replica), message);
    }
}

#[test]
fn verified_pack_cannot_be_exchanged_for_another() {
    let mut replica = replica_with(2);
    let mut written = prepare_all(&mut replica);
    let write_id = written.commit.write_id;
    written.commit.stripes[0].shard_root = Digest([1; 32]);
    assert_rejected(written.prepare(&mut replica), "different content");
    send(&mut replica, PACKER, PackCommand::Discard { write_id });
    assert!(is_released(&replica, write_id));
    written.prepare(&mut replica);
    assert_rejected(written.activate(&mut replica, VERIFIER), "not found");
}

#[test]
fn pack_cannot_release_another_write_with_the_same_id() {
    let mut replica = replica_with(2);
    let written = prepare_all(&mut replica);
    let write_id = written.commit.write_id;
    replica.expect_commit(START, commit_record("main/9/9/9", "other", write_id));
    assert_rejected(
        written.activate(&mut replica, VERIFIER),
        "already been used",
    );
    send(&mut replica, PACKER, PackCommand::Discard { write_id });
    assert!(!is_released(&replica, write_id));
}

#[test]
fn activation_repeats_the_checks_of_a_commit() {
    let node_down = Command::SetNodeState {
        node: NodeId(6),
        state: NodeState::Down,
    };
    let cases = [
        (START, node_down, "redundancy"),
        (START, Command::SetOldestKeyGeneration(2), "retired"),
        (
            START + WRITE_WINDOW_MILLIS + 1,
            Command::RetryQuarantined,
            "expired",
        ),
    ];
    for (time, command, message) in cases {
        let mut replica = replica_with(2);
        let written = prepare_all(&mut replica);
        assert_eq!(replica.apply_one(time, command), Outcome::Done);
        assert_rejected(written.activate(&mut replica, VERIFIER), message);
        assert!(!is_member(&current(&replica, 0).commit));
    }
}

#[test]
fn clients_cannot_reach_a_pack_by_its_key() {
    let mut replica = replica_with(2);
    let key = pack(&mut replica, |_| true).commit.key;
    assert_eq!(objects::lookup(&replica.state, &key, None), Ok(None));
    let overwrite = CommitRecord {
        key: key.clone(),
        ..loose_write(9)
    };
    assert_rejected(
        replica.apply_one(START, Command::Commit(Box::new(overwrite))),
        "reserved",
    );
    assert_rejected(
        replica.apply_one(START, Command::Delete { key, version: None }),
        "not found",
    );
}

#[test]
fn retries_and_duplicates_return_the_packed_version() {
    let mut replica = replica_with(2);
    let duplicate = |number| CommitRecord {
        write_id: write_id_at(START, number),
        ..loose_write(1)
    };
    replica.expect_commit(START, duplicate(8));
    pack(&mut replica, |_| true);
    let expected = (current(&replica, 1), false);
    for _round in 0..2 {
        for commit in [loose_write(1), duplicate(8), duplicate(9), duplicate(9)] {
            assert_eq!(replica.expect_commit(START, commit), expected);
        }
        pass_write_window(&mut replica);
    }
}

#[test]
fn uid_of_a_packed_instance_cannot_be_reused_in_another_series() {
    let mut replica = replica_with(2);
    pack(&mut replica, |_| true);
    let reuse = commit_record("main/1.2/1.9/1.4.0", "other", write_id_at(START, 9));
    let mut proposal = Proposal::new(origin(), [Command::Commit(Box::new(reuse))]);
    proposal.forbids_replacement = true;
    assert_rejected(
        replica.propose(START, proposal).remove(0),
        "reuse the SOP Instance UID",
    );
}

#[test]
fn no_row_refers_to_a_released_write_after_its_write_window() {
    let mut replica = replica_with(3);
    pack(&mut replica, |_| true);
    pack(&mut replica, |_| true);
    let feed = packs::released_after(&replica.state, LogIndex(0), 10).unwrap();
    let released: Vec<WriteId> = feed.into_iter().flat_map(|(_, writes)| writes).collect();
    assert_eq!(released.len(), 4);
    assert!(
        released
            .iter()
            .all(|write_id| is_released(&replica, *write_id))
    );
    pass_write_window(&mut replica);
    for write_id in released {
        assert!(!contains_bytes(&replica.state, &write_id.0), "{write_id}");
    }
}

#[test]
fn members_follow_the_reencoding_of_their_pack() {
    let mut replica = replica_with(2);
    let written = pack(&mut replica, |_| true);
    let write_id = write_id_at(START, 9);
    let replace = |old: CommitRecord| {
        Command::Replace(Box::new(Replace {
            replaces: old.write_id,
            version: VersionNumber(1),
            commit: CommitRecord { write_id, ..old },
        }))
    };
    let member = current(&replica, 0).commit;
    assert_rejected(
        replica.apply_one(START, replace(member)),
        "member of a pack",
    );
    accept(&mut replica, replace(written.commit.clone()));
    assert_eq!(current(&replica, 0).commit.write_id, write_id);
    pack(&mut replica, |_| true);
    pass_write_window(&mut replica);
    assert!(is_released(&replica, written.commit.write_id));
    check_accounting(&replica.state, &study());
}

#[test]
fn one_rewrap_covers_all_members() {
    let mut replica = replica_with(3);
    pack(&mut replica, |_| true);
    accept(&mut replica, delete(2));
    let mut outdated = key_rotation::list_outdated(&replica.state, u32::MAX, &[])
        .unwrap()
        .items;
    outdated.retain(|item| item.content.is_some());
    assert_eq!(outdated.len(), 1);
    let data_key = outdated.remove(0);
    let after = Bytes::from_static(&[2; 68]);
    let rewrap = Rewrap {
        item: data_key.item,
        before: data_key.encrypted,
        after: after.clone(),
    };
    accept(&mut replica, Command::Rewrap(rewrap));
    assert_eq!(current(&replica, 1).commit.encryption.key, after);
    check_derived_tables(&mut replica);
}

#[test]
fn erasure_destroys_the_keys_of_released_active_and_pending_packs() {
    let mut replica = replica_with(2);
    pack(&mut replica, |_| true);
    let active = pack(&mut replica, |_| true);
    let pending = prepare_all(&mut replica);
    accept(&mut replica, delete(0));
    accept(&mut replica, delete(1));
    accept(&mut replica, GovernanceCommand::erase_deleted(study()));
    assert!(is_released(&replica, active.commit.write_id));
    assert!(is_released(&replica, pending.commit.write_id));
    let member = &pending.manifest.members[0];
    for secret in [
        &WRAPPED_PACK_KEY[..],
        &member.content_id.0,
        &member.details,
        &member.series,
    ] {
        assert!(!contains_bytes(&replica.state, secret), "{secret:?}");
    }
    assert_rejected(pending.activate(&mut replica, VERIFIER), "not found");
    check_accounting(&replica.state, &study());
}

#[test]
fn pack_must_meet_the_original_target_of_each_version() {
    let mut replica = replica_with(2);
    let profile = Profile {
        durability_target: profile().minimum_durability,
        ..profile()
    };
    accept(
        &mut replica,
        Command::SetProfile {
            profile,
            make_default: true,
        },
    );
    let mut written = WrittenPack::of(&replica, |_| true);
    written.commit.stripes[0].persisted >>= 1;
    assert_rejected(
        written.prepare(&mut replica),
        "would no longer survive the loss of",
    );
}

#[test]
fn activation_is_audited_with_the_digest_of_the_manifest() {
    let mut replica = replica_with(KEYS);
    let written = pack(&mut replica, |_| true);
    let size = audit::size(&replica.state).unwrap();
    let (_, line) = audit::page(&replica.state, None, size - 1..size)
        .unwrap()
        .0
        .remove(0);
    let record: serde_json::Value = serde_json::from_str(&line).unwrap();
    assert_eq!(record["action"], "pack");
    assert_eq!(record["count"], KEYS);
    let digest = Digest::of(&written.manifest.encode()).to_string();
    for expected in [PACKER, VERIFIER, digest.as_str()] {
        assert!(line.contains(expected), "{line}");
    }
}

/// Replicas of different builds must write the same rows for these commands.
#[test]
fn state_digest_after_packing_is_stable() {
    let mut replica = replica_with(KEYS);
    pack(&mut replica, |_| true);
    accept(&mut replica, delete(0));
    accept(&mut replica, GovernanceCommand::Purge(study()));
    pack(&mut replica, |_| true);
    pass_write_window(&mut replica);
    assert_eq!(
        replica.machine.digest().to_string(),
        "ee681fdb064e2d038c2b754a218b448927cbb6b1240fe2d94d9c003105eeaa68"
    );
}

#[test]
fn pack_of_purged_versions_is_released_at_once() {
    let mut replica = replica_with(1);
    let written = WrittenPack::of(&replica, |_| true);
    accept(&mut replica, delete(0));
    accept(&mut replica, GovernanceCommand::Purge(study()));
    assert_eq!(written.prepare(&mut replica), Outcome::Done);
    assert!(is_released(&replica, written.commit.write_id));
    assert!(!contains_bytes(&replica.state, &WRAPPED_PACK_KEY));
}

#[test]
fn released_write_is_destruction_only_if_its_content_is_purged() {
    let effect = |replica: &Replica, commit: &CommitRecord| {
        let mut assessor = Assessor::new(&replica.state, WallMillis(START));
        assessor.effect(commit.write_id).unwrap()
    };
    let mut replica = replica_with(2);
    let first = pack(&mut replica, |position| position == 0);
    let second = pack(&mut replica, |_| true);
    assert_eq!(effect(&replica, &loose_write(0)), Effect::Harmless);
    assert_eq!(effect(&replica, &first.commit), Effect::Harmless);

    accept(&mut replica, delete(0));
    accept(&mut replica, delete(1));
    pass_write_window(&mut replica);
    assert!(is_released(&replica, second.commit.write_id));
    assert_eq!(effect(&replica, &second.commit), Effect::Destroys);
}

#[test]
fn loose_version_stays_reachable_behind_a_packed_one() {
    let mut replica = replica_with(1);
    let second = commit_record(&instance(0).to_string(), "second", write_id_at(START, 9));
    replica.expect_commit(START, second);
    pack(&mut replica, |position| position == 1);
    check_writes_by_id(&mut replica);
}

#[test]
fn protected_member_is_repaired_only_if_its_own_stripe_is_lost() {
    let mut replica = replica_with(2);
    let mut written = WrittenPack::of(&replica, |_| true);
    written.commit.stripes[0] = stripe(EXTENT_BYTES, ALL);
    written.commit.stripes.insert(0, stripe(EXTENT_BYTES, ALL));
    assert_eq!(written.prepare(&mut replica), Outcome::Done);
    assert_eq!(written.activate(&mut replica, VERIFIER), Outcome::Done);
    accept(
        &mut replica,
        GovernanceCommand::Hold(study(), "case".into(), Bytes::new()),
    );
    // The stripe of the second member and the manifest stripe are lost.
    for node in 0..3 {
        let shards = [1, 2].map(|index| ShardId {
            write_id: written.commit.write_id,
            stripe: StripeIndex(index),
            shard: ShardIndex(node),
        });
        accept(
            &mut replica,
            Command::ReportCorruption {
                volume: volume(node),
                shards: shards.to_vec(),
            },
        );
    }
    let quarantine = Command::Quarantine {
        write_id: written.commit.write_id,
        stripe: StripeIndex(1),
        reason: String::new(),
    };
    accept(&mut replica, quarantine);
    let resend = |number: u64| CommitRecord {
        write_id: write_id_at(START, 10 + number),
        ..loose_write(number)
    };
    assert_rejected(
        replica.apply_one(START, Command::Commit(Box::new(resend(0)))),
        "prevents its replacement",
    );
    let (repaired, _) = replica.expect_commit(START, resend(1));
    assert_eq!(
        (repaired.version.0, repaired.commit.write_id),
        (1, resend(1).write_id)
    );
    // The rewrite of the pack removes the lost stripes.
    assert_eq!(
        packs::queue::rewrites(&replica.state, None, 2)
            .unwrap()
            .len(),
        1
    );
}

#[test]
fn generation_of_shared_attributes_stays_in_use_after_packing() {
    let uses_first_generation = |replica: &Replica| {
        key_rotation::key_usage(&replica.state)
            .unwrap()
            .contains_key(&1)
    };
    for is_erased in [false, true] {
        let mut replica = replica_with(1);
        pack(&mut replica, |_| true);
        assert!(uses_first_generation(&replica));
        if is_erased {
            accept(&mut replica, delete(0));
            accept(&mut replica, GovernanceCommand::erase_deleted(study()));
        }
        for outdated in key_rotation::list_outdated(&replica.state, 2, &[])
            .unwrap()
            .items
        {
            let after = Bytes::from(vec![1_u8; outdated.encrypted.len()]);
            let rewrap = Rewrap {
                item: outdated.item,
                before: outdated.encrypted,
                after,
            };
            accept(&mut replica, Command::Rewrap(rewrap));
        }
        assert!(!uses_first_generation(&replica));
    }
}

#[test]
fn rewind_uses_a_later_pack_for_reclaimed_originals() {
    // Instances 0 and 1 precede the point, and instance 2 follows it. Only instance 0 still has shards.
    let WrittenPack { commit, manifest } = WrittenPack::of(&replica_with(3), |_| true);
    let write_id = commit.write_id;
    let mut point = replica_with(2);
    let later_write = Command::Commit(loose_write(2).into());
    let original = current(&point, 0).commit.write_id;
    let entries = [
        ("gateway/main", later_write),
        (
            PACKER,
            Command::Pack(PackCommand::Prepare { commit, manifest }.into()),
        ),
        (
            VERIFIER,
            Command::Pack(PackCommand::Activate { write_id }.into()),
        ),
    ]
    .map(|(sender, command)| Entry {
        time: WallMillis(START),
        proposals: vec![Proposal::new(
            Origin::new(sender.parse().unwrap(), RequestId::new(1)),
            [command],
        )],
    });
    (point, _) = rewind_to(point, &entries, &[original, write_id]);
    assert_rejected(point.apply_one(START, discard(1)), "the only copy");
    accept(&mut point, replay(1));
    assert!(is_released(&point, loose_write(1).write_id));
    assert_eq!(current(&point, 1).version.0, 1);
    check_tenant_usage(&point.state, &[study()]);
    assert_eq!(
        [0, 1, 2].map(|number| current(&point, number).commit.write_id),
        [original, write_id, write_id]
    );
}
