//! Tests S3 buckets in the catalog state machine: versioning and listings (against a reference
//! model), multipart uploads, Object Lock and restores.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::collections::{BTreeMap, BTreeSet};

use pacsvault_catalog::{
    approval, audit,
    buckets::listing,
    object_lock,
    objects::{self, lookup},
    state,
};
use pacsvault_model::{
    catalog::{
        Command, CommitRecord, Outcome, Rejection, Relocate, Replace,
        buckets::{self, parts_prefix},
        command::{GovernanceCommand, Rewrap, WrappedItem},
        history::RestorePoint,
        query::ListScope,
        recovery::{RecoveredVersion, RecoveryStep},
    },
    documents::{DELETE_MARKER, SCRATCH},
    ids::{Digest, ShardIndex, StripeIndex, VersionNumber, WallMillis},
    origin::Origin,
    pack::is_pack,
    policy::Policy,
    wire::{
        Proposal, copy_bytes,
        v1::{self, bucket_change::Kind},
    },
};
use v1::{
    Versioning::{Enabled, Never, Suspended},
    update_version::Kind::{LegalHold, Retention, Tags},
};

use crate::{
    catalog_packs::{activate_newest, check_accounting, prepare_some},
    catalog_support::{
        ALL, NODES, Replica, START,
        buckets::{
            CountingView, VersionRow, bucket, bucket_command, delete, expect_success, is_purged,
            list, list_versions, object, put, put_with, update_version_command, with_bucket,
        },
        commit_record, encryption, key, origin, spare, volume, write_id_at,
    },
};

const DAY_MILLIS: u64 = 86_400_000;
const PLAIN: &str = "text/plain";

/// Returns a deterministic generator of pseudorandom numbers below a given bound.
fn seeded_rng(seed: u64) -> impl FnMut(usize) -> usize {
    let mut last = Digest::of(&seed.to_be_bytes());
    move |bound| {
        last = Digest::of(&last.0);
        usize::from(u16::from_be_bytes([last.0[0], last.0[1]])) % bound
    }
}

fn set_versioning(mode: v1::Versioning) -> Command {
    bucket_command(Kind::Versioning(mode.into()))
}

fn put_delete_marker(name: &str, number: u64) -> Command {
    put_with(name, number, DELETE_MARKER, v1::PutOptions::default())
}

/// A reference model of S3 versioning.
#[derive(Default)]
struct ReferenceModel {
    versioning: v1::Versioning,
    /// For each object name, the last assigned version number and the versions, oldest first.
    objects: BTreeMap<String, (u32, Vec<VersionRow>)>,
    /// The version that each write ID created.
    version_by_write_id: BTreeMap<[u8; 16], u32>,
}

impl ReferenceModel {
    /// Applies a command. Returns the version reported to the writer, or `None` if the command is
    /// rejected or is not a write.
    fn apply(&mut self, command: &Command) -> Option<u32> {
        let (commit, expected, is_null) = match command {
            Command::Put(put) => (
                &put.commit,
                put.options.expected,
                self.versioning != Enabled,
            ),
            Command::Commit(commit) => (&**commit, None, false),
            Command::Delete { key, version } => {
                let (_, versions) = self.objects.get_mut(key.object_name()?.as_str())?;
                versions
                    .retain(|listed| version.is_some_and(|version| version.0 != listed.version));
                return None;
            }
            other => {
                self.versioning = if *other == set_versioning(Enabled) {
                    Enabled
                } else {
                    Suspended
                };
                return None;
            }
        };
        if let Some(version) = self.version_by_write_id.get(&commit.write_id.0) {
            return Some(*version);
        }
        let name = commit.key.object_name()?.as_str().to_owned();
        let (highest_version, versions) = self.objects.entry(name.clone()).or_default();
        let current = versions
            .last()
            .filter(|last| !last.is_marker)
            .map_or(0, |last| last.version);
        if expected.is_some_and(|expected| expected != current) {
            return None;
        }
        *highest_version += 1;
        versions.retain(|listed| !(is_null && listed.is_null));
        let is_marker = commit.media_type == DELETE_MARKER;
        versions.push(VersionRow {
            name,
            version: *highest_version,
            is_null,
            is_marker,
            is_current: false,
        });
        self.version_by_write_id
            .insert(commit.write_id.0, *highest_version);
        Some(*highest_version)
    }

    /// Returns all versions in S3 listing order.
    fn all_versions(&self) -> Vec<VersionRow> {
        let newest_first = self
            .objects
            .values()
            .flat_map(|(_, versions)| versions.iter().rev().zip(0..));
        newest_first
            .map(|(listed, rank)| VersionRow {
                is_current: rank == 0,
                ..listed.clone()
            })
            .collect()
    }
}

/// Applies a random history to a replica and the model, and compares them after each step. Some
/// commands are duplicates of earlier ones. With an odd seed, versions are packed in between.
fn run_random_history(seed: u64, names: &[&str], steps: u64) -> (Replica, ReferenceModel) {
    let mut replica = with_bucket(Kind::Create(false));
    let mut model = ReferenceModel::default();
    let mut random_below = seeded_rng(seed);
    let mut sent: Vec<Command> = Vec::new();
    for number in 1..=steps {
        let name = names[random_below(names.len())];
        let highest_version = model.objects.get(name).map_or(0, |object| object.0);
        let recent_version =
            highest_version.saturating_sub(u32::try_from(random_below(3)).unwrap());
        let conditional_put = |expected| {
            put_with(
                name,
                number,
                PLAIN,
                v1::PutOptions {
                    expected,
                    ..Default::default()
                },
            )
        };
        let command = match random_below(20) {
            0 if !seed.is_multiple_of(4) => set_versioning([Enabled, Suspended][random_below(2)]),
            1 => delete(name, None),
            2 | 3 => delete(name, Some(recent_version)),
            4 | 5 => put_delete_marker(name, number),
            6 => Command::Commit(Box::new(commit_record(
                &object(name),
                &number.to_string(),
                write_id_at(START, number),
            ))),
            7 | 8 => conditional_put(Some(0)),
            9..=11 => conditional_put(Some(recent_version)),
            12..=14 if !sent.is_empty() => sent[random_below(sent.len())].clone(),
            15 if !sent.is_empty() => sent[sent.len() - 1].clone(),
            _ => put(name, number),
        };
        let reported = match replica.apply_one(START + number, command.clone()) {
            Outcome::Committed {
                version: committed, ..
            } => Some(committed.version.0),
            _ => None,
        };
        assert_eq!(
            reported,
            model.apply(&command),
            "seed {seed}, step {number}"
        );
        match random_below(8) {
            0 if seed % 2 == 1 => prepare_some(
                &mut replica,
                &bucket(),
                random_below(256).try_into().unwrap(),
            ),
            1 | 2 => activate_newest(&mut replica),
            _ => {}
        }
        assert_eq!(
            list_versions(&replica),
            model.all_versions(),
            "seed {seed}, step {number}"
        );
        sent.push(command);
    }
    assert_eq!(replica.machine.derived_rebuild_count(), 0);
    (replica, model)
}

#[test]
fn versioning_and_conditional_writes_match_reference_model() {
    for seed in 0..40 {
        let (mut replica, model) = run_random_history(seed, &["a", "a/b"], 60);
        // After 31 days, the replaced and deleted versions have been purged, and all others remain.
        tick(&mut replica, 31, 31);
        check_accounting(&replica.state, &bucket());
        let records = objects::all_versions(&replica.state, &bucket()).unwrap();
        let remaining = records
            .iter()
            .filter(|record| record.deleted.is_none() && !is_pack(&record.commit));
        assert_eq!(remaining.count(), model.all_versions().len(), "seed {seed}");
    }
}

/// A listing row: an object name with its version, or a common prefix with 0.
type Row = (String, u32);

fn expected_listing(model: &ReferenceModel, request: &v1::ListObjectsRequest) -> Vec<Row> {
    let listed = model
        .all_versions()
        .into_iter()
        .filter(|listed| request.versions || (listed.is_current && !listed.is_marker));
    let row = |version_row: VersionRow| match version_row
        .name
        .strip_prefix(&request.prefix)?
        .split_once(&request.delimiter)
    {
        Some((first, _)) if !request.delimiter.is_empty() => {
            Some((format!("{}{first}{}", request.prefix, request.delimiter), 0))
        }
        _ => Some((version_row.name.clone(), version_row.version)),
    };
    let mut rows: Vec<Row> = listed.filter_map(row).collect();
    rows.dedup();
    rows
}

/// Lists all pages. Each request continues either from the page token or, like an S3 marker, after
/// the last row.
fn list_all_pages(
    replica: &Replica,
    mut request: v1::ListObjectsRequest,
    by_token: bool,
) -> Vec<Row> {
    let mut all_rows = Vec::new();
    loop {
        let page = listing::objects(&replica.state, &bucket(), &request).unwrap();
        let mut rows = Vec::from_iter(
            page.versions
                .iter()
                .map(VersionRow::from_listed)
                .map(|listed| (listed.name, listed.version)),
        );
        rows.extend(page.prefixes.into_iter().map(|prefix| (prefix, 0)));
        rows.sort_by(|left, right| left.0.cmp(&right.0));
        assert!(rows.len() <= request.page_size as usize);
        all_rows.extend(rows);
        if page.next_page_token.is_empty() {
            return all_rows;
        } else if by_token {
            request.page_token = page.next_page_token;
        } else {
            request.after = all_rows
                .last()
                .cloned()
                .map(|(name, version)| v1::VersionName { name, version });
        }
    }
}

#[test]
fn paginated_listings_match_reference_model() {
    let names = [
        "a", "a!", "a/", "a//b", "a/b", "a/b/c", "a/c", "a0", "ab", "abab", "b/a", "/", "ü",
        "ü/😀", "\u{ffff}",
    ];
    for seed in 1..4 {
        let (replica, model) = run_random_history(seed, &names, 120);
        for (prefix, delimiter) in ["", "a", "a/", "a/b", "ü", "z"]
            .iter()
            .flat_map(|prefix| ["", "/", "ab"].map(|delimiter| (prefix, delimiter)))
        {
            for (rows_max, versions) in [1, 2, 7, 1_000]
                .into_iter()
                .flat_map(|rows| [(rows, false), (rows, true)])
            {
                let prefix = prefix.to_string();
                let delimiter = delimiter.to_owned();
                let request = v1::ListObjectsRequest {
                    prefix,
                    delimiter,
                    page_size: rows_max,
                    versions,
                    ..Default::default()
                };
                for by_token in [true, false] {
                    assert_eq!(
                        list_all_pages(&replica, request.clone(), by_token),
                        expected_listing(&model, &request),
                        "{request:?}"
                    );
                }
            }
        }
    }
}

#[test]
fn listing_with_delimiter_or_marker_seeks_instead_of_scanning() {
    let mut replica = with_bucket(Kind::Create(false));
    replica.apply(
        START,
        (0..2_000)
            .map(|number| put(&format!("{}/{number:04}", number % 5), number))
            .collect(),
    );
    let cost = |request: v1::ListObjectsRequest| {
        let view = CountingView::new(&replica.state);
        let page = listing::objects(&view, &bucket(), &request).unwrap();
        (page.versions.len() + page.prefixes.len(), view.rows_read())
    };
    let (listed, rows_read) = cost(v1::ListObjectsRequest {
        delimiter: "/".into(),
        ..Default::default()
    });
    assert!(
        listed == 5 && rows_read <= 15,
        "{rows_read} rows for {listed} prefixes"
    );
    let after = Some(v1::VersionName {
        name: "3/1000".into(),
        version: 0,
    });
    let (listed, rows_read) = cost(v1::ListObjectsRequest {
        after,
        page_size: 10,
        ..Default::default()
    });
    assert!(
        listed == 10 && rows_read <= 30,
        "{rows_read} rows for {listed} objects"
    );
}

#[test]
fn bucket_listing_includes_implicitly_created_buckets() {
    let mut replica = with_bucket(Kind::Create(false));
    let tenant = bucket().tenant;
    let mut names = BTreeSet::from([bucket().bucket().unwrap().to_string()]);
    for number in 0..300 {
        let name = format!("box-{number}");
        let scope = format!("main/@{name}").parse().unwrap();
        if number % 3 > 0 {
            expect_success(
                &mut replica,
                Command::Bucket(Box::new(buckets::BucketChange {
                    scope,
                    kind: Kind::Create(false),
                })),
            );
        }
        if number % 3 < 2 {
            replica.expect_commit(
                START,
                commit_record(&format!("main/@{name}/a"), "a", write_id_at(START, number)),
            );
        }
        names.insert(name);
    }
    let mut listed = Vec::new();
    let mut after = Some(String::new());
    while let Some(page) =
        after.map(|after| listing::buckets(&replica.state, &tenant, &after).unwrap())
    {
        listed.extend(page.buckets.into_iter().map(|bucket| bucket.name));
        after = Some(page.next).filter(|next| !next.is_empty());
    }
    assert_eq!(listed, Vec::from_iter(names));
}

fn upload() -> v1::UploadRecord {
    v1::UploadRecord {
        name: "a".into(),
        id: "7".repeat(32),
        ..Default::default()
    }
}

fn put_in_upload(name: &str, number: u64, media_type: &str) -> Command {
    put_with(
        name,
        number,
        media_type,
        v1::PutOptions {
            upload: Some(upload()),
            ..Default::default()
        },
    )
}

fn part_name(part: u32) -> String {
    format!("{}{part:05}", parts_prefix(&upload().id))
}

#[test]
fn completing_or_aborting_upload_is_final_and_removes_parts() {
    let part = |part, number| put_in_upload(&part_name(part), number, SCRATCH);
    let complete = put_in_upload("a", 9, PLAIN);
    let abort = bucket_command(Kind::AbortUpload(upload()));
    for (final_commands, expected_objects) in [
        ([&complete, &abort, &complete], 1),
        ([&abort, &complete, &abort], 0),
    ] {
        let mut replica = with_bucket(Kind::Create(true));
        expect_success(
            &mut replica,
            bucket_command(Kind::Lock(v1::ObjectLock {
                compliance: true,
                days: 1,
                years: 0,
            })),
        );
        replica.expect_rejection(START, part(1, 1));
        for command in [
            bucket_command(Kind::BeginUpload(upload())),
            part(1, 1),
            part(2, 2),
            part(1, 3),
            part(1, 1),
        ] {
            expect_success(&mut replica, command);
        }
        assert_eq!(
            [1, 2, 3].map(|number| is_purged(&replica, number)),
            [Some(true), Some(false), Some(false)]
        );
        assert_eq!(list_versions(&replica), [], "parts are not listed");
        let hold = update_version_command(&part_name(2), 1, LegalHold(true), false);
        for invalid in [
            hold,
            part(0, 4),
            put_in_upload("b", 4, PLAIN),
            put(&part_name(3), 4),
            bucket_command(Kind::Remove(true)),
        ] {
            replica.expect_rejection(START, invalid);
        }
        final_commands
            .into_iter()
            .for_each(|command| drop(replica.apply_one(START, command.clone())));
        for late in [part(3, 5), put_in_upload("a", 6, PLAIN)] {
            assert!(matches!(
                replica.expect_rejection(START, late),
                Rejection::NotFound(_)
            ));
        }
        assert!(
            [1, 2, 3]
                .iter()
                .all(|number| is_purged(&replica, *number) == Some(true))
        );
        assert_eq!(
            (
                list_versions(&replica).len() as u64,
                objects::object_count(&replica.state, &bucket())
            ),
            (expected_objects, Ok(expected_objects))
        );
    }
}

/// Proposes a retention tick `days` after the start. The leader reports that `elapsed_days` have
/// passed since its previous tick.
pub fn tick(replica: &mut Replica, days: u64, elapsed_days: u64) {
    let retention_clock = WallMillis(state::state(&replica.state).unwrap().clock_millis);
    replica.apply_one(
        START + days * DAY_MILLIS,
        GovernanceCommand::Tick(retention_clock, elapsed_days * DAY_MILLIS).into(),
    );
}

fn retain_until(days: u64, compliance: bool) -> v1::RetainUntil {
    v1::RetainUntil {
        until_millis: START + days * DAY_MILLIS,
        compliance,
    }
}

fn version_settings(replica: &Replica, version: u32) -> Option<v1::VersionSettings> {
    lookup(
        &replica.state,
        &key(&object("a")),
        Some(VersionNumber(version)),
    )
    .unwrap()
    .map(|found| found.settings)
}

fn bypassing_delete() -> Command {
    bucket_command(Kind::Delete(v1::VersionName {
        name: "a".into(),
        version: 1,
    }))
}

/// Returns a command that re-encodes version 1 of `a`, which write 1 created.
fn re_encode(media_type: &str) -> Command {
    let Command::Put(new) = put_with("a", 50, media_type, Default::default()) else {
        unreachable!()
    };
    let replaces = write_id_at(START, 1);
    let commit = CommitRecord {
        encryption: encryption(&new.commit.key, replaces),
        ..new.commit
    };
    Command::Replace(Box::new(Replace {
        commit,
        version: VersionNumber(1),
        replaces,
    }))
}

/// Returns a replica in which version 1 of `a` is protected by `lock`. Version 1 is the S3 null
/// version, which an unversioned write would replace.
fn replica_with_lock(lock: v1::update_version::Kind) -> Replica {
    let mut replica = with_bucket(Kind::Create(false));
    let setup = [
        put("a", 1),
        set_versioning(Enabled),
        bucket_command(Kind::Lock(Default::default())),
        update_version_command("a", 1, lock, false),
    ];
    setup
        .into_iter()
        .for_each(|command| expect_success(&mut replica, command));
    replica
}

/// Returns command sequences that try to remove version 1 of `a` or to weaken its lock, excluding
/// the operations that S3 allows.
fn attacks() -> Vec<(&'static str, Vec<Command>)> {
    let object_key = key(&object("a"));
    let governance = |governance: GovernanceCommand| Command::from(governance);
    let overwrite = |media_type: &str| CommitRecord {
        media_type: media_type.into(),
        ..commit_record(&object("a"), "", write_id_at(START, 2))
    };
    let stored = RecoveredVersion {
        key: object_key.clone(),
        version: VersionNumber(1),
        time: WallMillis(7),
        origin: origin(),
    };
    let begin = RecoveryStep::Begin {
        records: 0,
        root: Digest::of(b""),
        blocked: Vec::new(),
        is_rehearsal: false,
        snapshot: String::new(),
    };
    let recovery = [
        begin,
        RecoveryStep::Backdate(vec![stored]),
        RecoveryStep::Bucket(bucket(), Default::default()),
    ];
    let tenants = vec![v1::TenantPolicy {
        name: "main".into(),
        trash_retention_s: Some(0),
        ..Default::default()
    }];
    let no_trash = v1::Policy {
        version: 1,
        tenants,
        ..Policy::development().message().clone()
    };
    let abort = [Kind::BeginUpload(upload()), Kind::AbortUpload(upload())].map(bucket_command);
    vec![
        ("deletion only", vec![]),
        (
            "overwriting",
            vec![
                put("a", 2),
                put_delete_marker("a", 3),
                put_in_upload("a", 4, PLAIN),
            ],
        ),
        (
            "suspending",
            vec![
                set_versioning(Suspended),
                set_versioning(Never),
                put("a", 2),
            ],
        ),
        (
            "a write through another protocol",
            vec![Command::Commit(Box::new(overwrite(PLAIN)))],
        ),
        (
            "a scratch object",
            vec![
                Command::Commit(Box::new(overwrite(SCRATCH))),
                put_with("a", 3, SCRATCH, Default::default()),
            ],
        ),
        (
            "an upload",
            vec![
                abort[0].clone(),
                put_in_upload("a", 2, SCRATCH),
                abort[1].clone(),
            ],
        ),
        (
            "recreating the bucket",
            [
                Kind::Remove(true),
                Kind::Create(false),
                Kind::Lock(Default::default()),
            ]
            .map(bucket_command)
            .into(),
        ),
        ("re-encoding", vec![re_encode(SCRATCH), re_encode(PLAIN)]),
        (
            "restoring",
            vec![
                put("a", 2),
                governance(GovernanceCommand::Revert(
                    object_key.clone(),
                    RestorePoint::Version(VersionNumber(1)),
                )),
                governance(GovernanceCommand::Restore(bucket())),
            ],
        ),
        (
            "point-in-time recovery",
            vec![governance(GovernanceCommand::Revert(
                object_key,
                RestorePoint::Time(WallMillis(START)),
            ))],
        ),
        (
            "a recovery",
            recovery
                .map(|step| governance(GovernanceCommand::Recover(step)))
                .into(),
        ),
        (
            "no trash",
            vec![governance(GovernanceCommand::SetPolicy(
                no_trash.try_into().unwrap(),
            ))],
        ),
        (
            "another hold",
            vec![
                governance(GovernanceCommand::Hold(
                    bucket(),
                    "a".into(),
                    copy_bytes(&[]),
                )),
                governance(GovernanceCommand::Release(bucket(), "a".into())),
            ],
        ),
        (
            "tags",
            vec![update_version_command("a", 1, Tags(copy_bytes(b"")), true)],
        ),
    ]
}

/// Proposes `commands` as `principal`, and then every kind of deletion, with and without two-person
/// approval. The wall clock jumps ahead by a century before the deletions.
fn run_attack(replica: &mut Replica, principal: &str, commands: &[Command]) {
    let propose_as = |replica: &mut Replica, person: &str, command: Command| {
        let origin = Origin {
            principal: principal.parse().unwrap(),
            on_behalf_of: person.into(),
            ..origin()
        };
        replica.propose(START, Proposal::new(origin, [command]));
    };
    commands
        .iter()
        .for_each(|command| propose_as(replica, "", command.clone()));
    tick(replica, 36_500, 31);
    replica.reload();
    for command in [
        delete("a", Some(1)),
        delete("a", None),
        GovernanceCommand::Purge(bucket()).into(),
        GovernanceCommand::erase_deleted(bucket()).into(),
    ] {
        propose_as(replica, "s3/pacs", command.clone());
        propose_as(
            replica,
            "user/alice",
            GovernanceCommand::Request(vec![command]).into(),
        );
    }
    for request in approval::requests(&replica.state).unwrap() {
        propose_as(
            replica,
            "user/bob",
            GovernanceCommand::Approve(pacsvault_model::catalog::approval::digest(&request)).into(),
        );
    }
    tick(replica, 36_600, 31);
}

#[test]
fn no_command_removes_or_weakens_a_locked_version() {
    let weaken = |compliance: bool, bypass| {
        let weaker = [
            retain_until(99, compliance),
            retain_until(200, !compliance),
            v1::RetainUntil::default(),
        ];
        weaker
            .map(|retention| update_version_command("a", 1, Retention(retention), bypass))
            .to_vec()
    };
    let release = vec![update_version_command("a", 1, LegalHold(false), true)];
    let cases = [
        (
            Retention(retain_until(100, true)),
            [
                weaken(true, false),
                weaken(true, true),
                release.clone(),
                vec![bypassing_delete()],
            ]
            .concat(),
        ),
        (
            Retention(retain_until(100, false)),
            [weaken(false, false), release].concat(),
        ),
        (
            LegalHold(true),
            [weaken(false, true), vec![bypassing_delete()]].concat(),
        ),
    ];
    for (lock, s3_attacks) in cases {
        for (name, commands) in attacks()
            .into_iter()
            .chain(s3_attacks.into_iter().map(|command| ("S3", vec![command])))
        {
            for principal in ["gateway/main", "operator/admin", "node/node-0"] {
                let mut replica = replica_with_lock(lock.clone());
                run_attack(&mut replica, principal, &commands);
                let settings = version_settings(&replica, 1)
                    .unwrap_or_else(|| panic!("{principal} by {name}: {lock:?} is deleted"));
                let lock_intact = settings.retention.map(Retention).as_ref() == Some(&lock)
                    || (lock == LegalHold(true) && settings.legal_hold());
                let data_retained = [1, 50]
                    .iter()
                    .any(|number| is_purged(&replica, *number) == Some(false));
                assert!(
                    lock_intact && data_retained,
                    "{principal} by {name}: {lock:?} has become {settings:?}"
                );
            }
        }
    }
    // As a control, the same attack removes an unlocked version.
    let mut replica = replica_with_lock(LegalHold(false));
    run_attack(&mut replica, "gateway/main", &[]);
    assert_eq!(is_purged(&replica, 1), Some(true));
}

#[test]
fn compliance_retention_ends_at_its_date() {
    let mut replica = replica_with_lock(Retention(retain_until(100, true)));
    expect_success(
        &mut replica,
        update_version_command("a", 1, Retention(retain_until(101, true)), false),
    );
    tick(&mut replica, 100, 100);
    assert_eq!(
        object_lock::next_expiry(&replica.state),
        Ok(Some(WallMillis(START + 101 * DAY_MILLIS)))
    );
    assert!(matches!(
        replica.expect_rejection(START, delete("a", Some(1))),
        Rejection::Retained(_)
    ));
    tick(&mut replica, 101, 1);
    expect_success(&mut replica, delete("a", Some(1)));
    assert!(matches!(
        replica.expect_rejection(
            START,
            update_version_command("a", 1, LegalHold(true), false)
        ),
        Rejection::NotFound(_)
    ));
}

#[test]
fn releasing_object_legal_hold_allows_delete() {
    let mut replica = replica_with_lock(LegalHold(true));
    [
        update_version_command("a", 1, LegalHold(false), false),
        delete("a", None),
    ]
    .into_iter()
    .for_each(|command| expect_success(&mut replica, command));
}

#[test]
fn governance_bypass_is_audited() {
    let mut replica = replica_with_lock(Retention(retain_until(100, false)));
    [
        update_version_command("a", 1, Retention(retain_until(9, false)), true),
        bypassing_delete(),
    ]
    .into_iter()
    .for_each(|command| expect_success(&mut replica, command));
    let records = audit::page(
        &replica.state,
        Some(&bucket()),
        0..audit::size(&replica.state).unwrap(),
    )
    .unwrap()
    .0;
    assert_eq!(
        records
            .iter()
            .filter(|(record, _)| record.action == "bypass-governance")
            .count(),
        2
    );
}

#[test]
fn default_retention_applies_to_writes_of_every_protocol() {
    let mut replica = with_bucket(Kind::Create(true));
    expect_success(
        &mut replica,
        bucket_command(Kind::Lock(v1::ObjectLock {
            compliance: true,
            days: 3,
            years: 0,
        })),
    );
    [put("a", 1), put_delete_marker("a", 2)]
        .into_iter()
        .for_each(|command| expect_success(&mut replica, command));
    // This object is empty, like the delete marker, but it must still be retained.
    replica.expect_commit(
        START,
        commit_record(&object("a"), "", write_id_at(START, 3)),
    );
    let retentions =
        [1, 2, 3].map(|version| version_settings(&replica, version).unwrap().retention);
    assert_eq!(
        retentions,
        [
            Some(retain_until(3, true)),
            None,
            Some(retain_until(3, true))
        ]
    );
}

#[test]
fn object_lock_requires_a_policy() {
    let mut without_policy = Replica::with_cluster();
    without_policy.expect_rejection(START, bucket_command(Kind::Create(true)));
}

#[test]
fn version_settings_survive_maintenance() {
    let mut replica = replica_with_lock(Retention(retain_until(100, true)));
    replica.add_spare(1);
    let changed = |replica: &Replica| {
        objects::list(
            &replica.state,
            &bucket().tenant,
            &ListScope::Buckets,
            &[],
            1,
        )
        .unwrap()
        .collections[0]
            .changed_index
    };
    // Each update advances the bucket's change index, from which backups detect changes.
    for command in [
        update_version_command("a", 1, Tags(copy_bytes(b"tags")), false),
        put("a", 2),
        update_version_command("a", 1, LegalHold(true), false),
    ] {
        expect_success(&mut replica, command);
        assert_eq!(changed(&replica).0, replica.index);
    }
    let settings = version_settings(&replica, 1);
    let write_id = write_id_at(START, 1);
    let expected = (0..NODES).map(volume).collect();
    let moves = vec![(ShardIndex(1), spare(1))];
    let stripe = StripeIndex(0);
    let not_after = WallMillis(START);
    let before = encryption(&key(&object("a")), write_id).key;
    let after = [&[0, 0, 0, 2], &before[4..]].concat().into();
    for command in [
        Command::Relocate(Relocate {
            write_id,
            stripe,
            expected,
            persisted: ALL,
            moves,
            not_after,
        }),
        re_encode(PLAIN),
        Command::Rewrap(Rewrap {
            item: WrappedItem::Key(write_id_at(START, 50)),
            before,
            after,
        }),
    ] {
        expect_success(&mut replica, command);
        assert_eq!(version_settings(&replica, 1), settings);
    }
}

/// Summarizes the versions of `a`, newest first. `*` marks the current version, `n` the null
/// version and `m` a delete marker.
fn version_summary(replica: &Replica) -> String {
    let marks = |listed: &VersionRow| {
        [
            (listed.is_current, "*"),
            (listed.is_null, "n"),
            (listed.is_marker, "m"),
        ]
        .map(|(is_set, mark)| if is_set { mark } else { "" })
    };
    Vec::from_iter(
        list_versions(replica)
            .iter()
            .map(|listed| format!("{}{}", listed.version, marks(listed).concat())),
    )
    .join(" ")
}

#[test]
fn restore_undoes_overwrites_and_delete_markers() {
    let revert_to = |millis| {
        Command::from(GovernanceCommand::Revert(
            key(&object("a")),
            RestorePoint::Time(WallMillis(START + millis)),
        ))
    };
    let unversioned = vec![
        (put("a", 1), "1*n"),
        (put("a", 2), "2*n"),
        (put("a", 3), "3*n"),
        (revert_to(1), "3 1*n"),
        (revert_to(3), "3* 1n"),
        (put("a", 4), "4*n 3"),
        (GovernanceCommand::Restore(bucket()).into(), "4*n 3 2 1"),
        (delete("a", None), ""),
        (revert_to(7), "4*n 3 2 1"),
    ];
    let versioned = vec![
        (set_versioning(Enabled), ""),
        (put("a", 1), "1*"),
        (put_delete_marker("a", 2), "2*m 1"),
        (revert_to(2), "2m 1*"),
        (put_delete_marker("a", 3), "3*m 2m 1"),
        (delete("a", Some(3)), "2m 1*"),
    ];
    for history in [unversioned, versioned] {
        let mut replica = with_bucket(Kind::Create(false));
        for ((command, expected), step) in history.into_iter().zip(1..) {
            replica.apply_one(START + step, command);
            assert_eq!(version_summary(&replica), expected, "step {step}");
        }
        assert_eq!(list(&replica, false).len(), 1);
    }
}
