//! Buckets as S3 has them, in `apply`: versioning and listings against naive models, uploads, Object Lock, and the ways back.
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
        command::{Govern, Rewrap, Wrapped},
        history::Point,
        query::Scope,
        recovery::{Step, Stored},
    },
    documents::{DELETE_MARKER, SCRATCH},
    ids::{Digest, ShardIndex, StripeIndex, VersionNumber, WallMillis},
    origin::Origin,
    policy::Policy,
    wire::{
        Proposal, raw,
        v1::{self, bucket_change::Kind},
    },
};
use v1::{
    Versioning::{Enabled, Never, Suspended},
    update_version::Kind::{LegalHold, Retention, Tags},
};

use crate::catalog_support::{
    ALL, NODES, Replica, START,
    buckets::{
        Counting, Shown, amend, bucket, change, delete, done, is_swept, list, object, put, put_with, shown, with_bucket,
    },
    encryption, instance, key, origin, seal, spare, volume,
};

const DAY: u64 = 86_400_000;
const PLAIN: &str = "text/plain";

/// Numbers below a bound, which a seed repeats.
fn dice(seed: u64) -> impl FnMut(usize) -> usize {
    let mut last = Digest::of(&seed.to_be_bytes());
    move |bound| {
        last = Digest::of(&last.0);
        usize::from(u16::from_be_bytes([last.0[0], last.0[1]])) % bound
    }
}

fn versioning(wanted: v1::Versioning) -> Command {
    change(Kind::Versioning(wanted.into()))
}

fn marker(name: &str, number: u64) -> Command {
    put_with(name, number, DELETE_MARKER, v1::PutOptions::default())
}

/// What S3 says of versioning, and no more.
#[derive(Default)]
struct Naive {
    versioning: v1::Versioning,
    /// By name: the last number given, and the versions, oldest first.
    objects: BTreeMap<String, (u32, Vec<Shown>)>,
    /// The version that each attempt has made.
    made: BTreeMap<[u8; 16], u32>,
}

impl Naive {
    /// Answers the version that a write is told; `None` when it is refused, or is no write.
    fn apply(&mut self, command: &Command) -> Option<u32> {
        let (seal, expected, is_null) = match command {
            Command::Put(put) => (&put.seal, put.options.expected, self.versioning != Enabled),
            Command::Commit(seal) => (&**seal, None, false),
            Command::Delete { key, version } => {
                let (_, versions) = self.objects.get_mut(key.object()?.as_str())?;
                versions.retain(|one| version.is_some_and(|version| version.0 != one.version));
                return None;
            }
            other => {
                self.versioning = if *other == versioning(Enabled) { Enabled } else { Suspended };
                return None;
            }
        };
        if let Some(version) = self.made.get(&seal.write_id.0) {
            return Some(*version);
        }
        let name = seal.key.object()?.as_str().to_owned();
        let (newest, versions) = self.objects.entry(name.clone()).or_default();
        let current = versions.last().filter(|last| !last.is_marker).map_or(0, |last| last.version);
        if expected.is_some_and(|expected| expected != current) {
            return None;
        }
        *newest += 1;
        versions.retain(|one| !(is_null && one.is_null));
        let is_marker = seal.media_type == DELETE_MARKER;
        versions.push(Shown { name, version: *newest, is_null, is_marker, is_current: false });
        self.made.insert(seal.write_id.0, *newest);
        Some(*newest)
    }

    /// All versions, in the order of S3.
    fn all(&self) -> Vec<Shown> {
        let newest_first = self.objects.values().flat_map(|(_, versions)| versions.iter().rev().zip(0..));
        newest_first.map(|(one, rank)| Shown { is_current: rank == 0, ..one.clone() }).collect()
    }
}

/// Plays a random history on these names, and compares each step. Some proposals come again, early or late.
fn played(seed: u64, names: &[&str], steps: u64) -> (Replica, Naive) {
    let (mut replica, mut naive, mut draw) = (with_bucket(Kind::Create(false)), Naive::default(), dice(seed));
    let mut sent: Vec<Command> = Vec::new();
    for number in 1..=steps {
        let name = names[draw(names.len())];
        let newest = naive.objects.get(name).map_or(0, |object| object.0);
        let near = newest.saturating_sub(u32::try_from(draw(3)).unwrap());
        let expecting = |expected| put_with(name, number, PLAIN, v1::PutOptions { expected, ..Default::default() });
        let command = match draw(20) {
            0 if !seed.is_multiple_of(4) => versioning([Enabled, Suspended][draw(2)]),
            1 => delete(name, None),
            2 | 3 => delete(name, Some(near)),
            4 | 5 => marker(name, number),
            6 => Command::Commit(Box::new(seal(&object(name), &number.to_string(), instance(START, number)))),
            7 | 8 => expecting(Some(0)),
            9..=11 => expecting(Some(near)),
            12..=14 if !sent.is_empty() => sent[draw(sent.len())].clone(),
            15 if !sent.is_empty() => sent[sent.len() - 1].clone(),
            _ => put(name, number),
        };
        let told = match replica.one(START + number, command.clone()) {
            Outcome::Sealed { sealed, .. } => Some(sealed.version.0),
            _ => None,
        };
        assert_eq!(told, naive.apply(&command), "seed {seed}, step {number}");
        assert_eq!(shown(&replica), naive.all(), "seed {seed}, step {number}");
        sent.push(command);
    }
    assert_eq!(replica.machine.derived_remade(), 0);
    (replica, naive)
}

#[test]
fn versioning_and_conditions_equal_a_naive_model_whatever_is_repeated() {
    for seed in 0..40 {
        let (mut replica, naive) = played(seed, &["a", "a/b"], 60);
        // All that was replaced or deleted is purged in the end, and nothing else.
        tick(&mut replica, 31, 31);
        let left = (1..=60).filter(|number| is_swept(&replica, *number) == Some(false));
        assert_eq!(left.count(), naive.all().len(), "seed {seed}");
    }
}

/// A row of a listing: a name or a common prefix, and a version or 0.
type Row = (String, u32);

fn naive_listing(naive: &Naive, asked: &v1::ListObjectsRequest) -> Vec<Row> {
    let listed = naive.all().into_iter().filter(|one| asked.versions || (one.is_current && !one.is_marker));
    let row = |one: Shown| match one.name.strip_prefix(&asked.prefix)?.split_once(&asked.delimiter) {
        Some((first, _)) if !asked.delimiter.is_empty() => {
            Some((format!("{}{first}{}", asked.prefix, asked.delimiter), 0))
        }
        _ => Some((one.name.clone(), one.version)),
    };
    let mut rows: Vec<Row> = listed.filter_map(row).collect();
    rows.dedup();
    rows
}

/// All pages. Each goes on by the token, or else behind the last row, as the markers of S3 do.
fn paged(replica: &Replica, mut asked: v1::ListObjectsRequest, by_token: bool) -> Vec<Row> {
    let mut all = Vec::new();
    loop {
        let page = listing::objects(&replica.state, &bucket(), &asked).unwrap();
        let mut rows = Vec::from_iter(page.versions.iter().map(Shown::of).map(|one| (one.name, one.version)));
        rows.extend(page.prefixes.into_iter().map(|prefix| (prefix, 0)));
        rows.sort_by(|one, other| one.0.cmp(&other.0));
        assert!(rows.len() <= asked.page_size as usize);
        all.extend(rows);
        if page.next_page_token.is_empty() {
            return all;
        } else if by_token {
            asked.page_token = page.next_page_token;
        } else {
            asked.after = all.last().cloned().map(|(name, version)| v1::VersionName { name, version });
        }
    }
}

#[test]
fn listings_equal_a_naive_sort_page_by_page() {
    let names =
        ["a", "a!", "a/", "a//b", "a/b", "a/b/c", "a/c", "a0", "ab", "abab", "b/a", "/", "ü", "ü/😀", "\u{ffff}"];
    for seed in 1..4 {
        let (replica, naive) = played(seed, &names, 120);
        for (prefix, delimiter) in
            ["", "a", "a/", "a/b", "ü", "z"].iter().flat_map(|it| ["", "/", "ab"].map(|by| (it, by)))
        {
            for (rows_max, versions) in [1, 2, 7, 1_000].into_iter().flat_map(|rows| [(rows, false), (rows, true)]) {
                let (prefix, delimiter) = (prefix.to_string(), delimiter.to_owned());
                let asked =
                    v1::ListObjectsRequest { prefix, delimiter, page_size: rows_max, versions, ..Default::default() };
                for by_token in [true, false] {
                    assert_eq!(paged(&replica, asked.clone(), by_token), naive_listing(&naive, &asked), "{asked:?}");
                }
            }
        }
    }
}

#[test]
fn a_delimiter_and_a_marker_seek_and_do_not_scan() {
    let mut replica = with_bucket(Kind::Create(false));
    replica.apply(START, (0..2_000).map(|number| put(&format!("{}/{number:04}", number % 5), number)).collect());
    let cost = |asked: v1::ListObjectsRequest| {
        let view = Counting::new(&replica.state);
        let page = listing::objects(&view, &bucket(), &asked).unwrap();
        (page.versions.len() + page.prefixes.len(), view.rows())
    };
    let (listed, read) = cost(v1::ListObjectsRequest { delimiter: "/".into(), ..Default::default() });
    assert!(listed == 5 && read <= 15, "{read} rows for {listed} prefixes");
    let after = Some(v1::VersionName { name: "3/1000".into(), version: 0 });
    let (listed, read) = cost(v1::ListObjectsRequest { after, page_size: 10, ..Default::default() });
    assert!(listed == 10 && read <= 30, "{read} rows for {listed} objects");
}

#[test]
fn buckets_are_listed_whether_they_were_made_or_only_used() {
    let (mut replica, tenant) = (with_bucket(Kind::Create(false)), bucket().tenant);
    let mut names = BTreeSet::from([bucket().bucket().unwrap().to_string()]);
    for number in 0..300 {
        let name = format!("box-{number}");
        let extent = format!("main/@{name}").parse().unwrap();
        if number % 3 > 0 {
            done(&mut replica, Command::Bucket(Box::new(buckets::Change { extent, kind: Kind::Create(false) })));
        }
        if number % 3 < 2 {
            replica.sealed(START, seal(&format!("main/@{name}/a"), "a", instance(START, number)));
        }
        names.insert(name);
    }
    let (mut listed, mut after) = (Vec::new(), Some(String::new()));
    while let Some(page) = after.map(|after| listing::buckets(&replica.state, &tenant, &after).unwrap()) {
        listed.extend(page.buckets.into_iter().map(|bucket| bucket.name));
        after = Some(page.next).filter(|next| !next.is_empty());
    }
    assert_eq!(listed, Vec::from_iter(names));
}

fn upload() -> v1::UploadRecord {
    v1::UploadRecord { name: "a".into(), id: "7".repeat(32), ..Default::default() }
}

fn of_upload(name: &str, number: u64, media_type: &str) -> Command {
    put_with(name, number, media_type, v1::PutOptions { upload: Some(upload()), ..Default::default() })
}

fn part_name(part: u32) -> String {
    format!("{}{part:05}", parts_prefix(&upload().id))
}

#[test]
fn an_upload_ends_once_and_leaves_no_part() {
    let part = |part, number| of_upload(&part_name(part), number, SCRATCH);
    let (complete, abort) = (of_upload("a", 9, PLAIN), change(Kind::AbortUpload(upload())));
    for (ends, objects) in [([&complete, &abort, &complete], 1), ([&abort, &complete, &abort], 0)] {
        let mut replica = with_bucket(Kind::Create(true));
        done(&mut replica, change(Kind::Lock(v1::ObjectLock { compliance: true, days: 1, years: 0 })));
        replica.refused(START, part(1, 1));
        for command in [change(Kind::BeginUpload(upload())), part(1, 1), part(2, 2), part(1, 3), part(1, 1)] {
            done(&mut replica, command);
        }
        assert_eq!([1, 2, 3].map(|number| is_swept(&replica, number)), [Some(true), Some(false), Some(false)]);
        assert_eq!(shown(&replica), [], "parts are not listed");
        let hold = amend(&part_name(2), 1, LegalHold(true), false);
        for wrong in [hold, part(0, 4), of_upload("b", 4, PLAIN), put(&part_name(3), 4), change(Kind::Remove(true))] {
            replica.refused(START, wrong);
        }
        ends.into_iter().for_each(|end| drop(replica.one(START, end.clone())));
        for late in [part(3, 5), of_upload("a", 6, PLAIN)] {
            assert!(matches!(replica.refused(START, late), Rejection::NotFound(_)));
        }
        assert!([1, 2, 3].iter().all(|number| is_swept(&replica, *number) == Some(true)));
        assert_eq!(
            (shown(&replica).len() as u64, objects::objects_in(&replica.state, &bucket())),
            (objects, Ok(objects))
        );
    }
}

/// All clocks say that `days` have passed since the start; the leader has felt `felt_days` since its last tick.
fn tick(replica: &mut Replica, days: u64, felt_days: u64) {
    let showed = WallMillis(state::state(&replica.state).unwrap().clock_millis);
    replica.one(START + days * DAY, Govern::Tick(showed, felt_days * DAY).into());
}

fn until(days: u64, compliance: bool) -> v1::RetainUntil {
    v1::RetainUntil { until_millis: START + days * DAY, compliance }
}

fn terms_of(replica: &Replica, version: u32) -> Option<v1::VersionSettings> {
    lookup(&replica.state, &key(&object("a")), Some(VersionNumber(version))).unwrap().map(|found| found.settings)
}

fn bypassing_delete() -> Command {
    change(Kind::Delete(v1::VersionName { name: "a".into(), version: 1 }))
}

/// Another encoding of version 1 of `a`, which attempt 1 has written.
fn re_encode(media_type: &str) -> Command {
    let (Command::Put(new), replaces) = (put_with("a", 50, media_type, Default::default()), instance(START, 1)) else {
        unreachable!()
    };
    let seal = CommitRecord { encryption: encryption(&new.seal.key, replaces), ..new.seal };
    Command::Replace(Box::new(Replace { seal, version: VersionNumber(1), replaces }))
}

/// A version 1 of `a` that is null, so that writes would replace it, and has this lock.
fn locked(lock: v1::update_version::Kind) -> Replica {
    let mut replica = with_bucket(Kind::Create(false));
    let set_up = [put("a", 1), versioning(Enabled), change(Kind::Lock(Default::default())), amend("a", 1, lock, false)];
    set_up.into_iter().for_each(|command| done(&mut replica, command));
    replica
}

/// Every way to remove the bytes of version 1 of `a`, or to weaken its lock, but those that S3 allows.
fn attacks() -> Vec<(&'static str, Vec<Command>)> {
    let (a, govern) = (key(&object("a")), |govern: Govern| Command::from(govern));
    let sealed =
        |media_type: &str| CommitRecord { media_type: media_type.into(), ..seal(&object("a"), "", instance(START, 2)) };
    let terms = Some(v1::VersionSettings::default());
    let stored = Stored { key: a.clone(), version: VersionNumber(1), time: WallMillis(7), origin: origin(), terms };
    let begin = Step::Begin { records: 0, root: Digest::of(b""), revoked: Vec::new() };
    let recovery = [begin, Step::Backdate(vec![stored]), Step::Bucket(bucket(), Default::default())];
    let tenants = vec![v1::TenantPolicy { name: "main".into(), trash_retention_s: Some(0), ..Default::default() }];
    let no_trash = v1::Policy { version: 1, tenants, ..Policy::first().message().clone() };
    let abort = [Kind::BeginUpload(upload()), Kind::AbortUpload(upload())].map(change);
    vec![
        ("nothing but deleting", vec![]),
        ("overwriting", vec![put("a", 2), marker("a", 3), of_upload("a", 4, PLAIN)]),
        ("suspending", vec![versioning(Suspended), versioning(Never), put("a", 2)]),
        ("another door", vec![Command::Commit(Box::new(sealed(PLAIN)))]),
        (
            "what is disposable",
            vec![Command::Commit(Box::new(sealed(SCRATCH))), put_with("a", 3, SCRATCH, Default::default())],
        ),
        ("an upload", vec![abort[0].clone(), of_upload("a", 2, SCRATCH), abort[1].clone()]),
        (
            "another bucket",
            [Kind::Remove(true), Kind::Create(false), Kind::Lock(Default::default())].map(change).into(),
        ),
        ("re-encoding", vec![re_encode(SCRATCH), re_encode(PLAIN)]),
        (
            "restoring",
            vec![
                put("a", 2),
                govern(Govern::Revert(a.clone(), Point::Version(VersionNumber(1)))),
                govern(Govern::Restore(bucket())),
            ],
        ),
        ("the past", vec![govern(Govern::Revert(a, Point::Time(WallMillis(START))))]),
        ("a recovery", recovery.map(|step| govern(Govern::Recover(step))).into()),
        ("no trash", vec![govern(Govern::SetPolicy(no_trash.try_into().unwrap()))]),
        (
            "another hold",
            vec![govern(Govern::Hold(bucket(), "a".into(), raw(&[]))), govern(Govern::Release(bucket(), "a".into()))],
        ),
        ("tags", vec![amend("a", 1, Tags(raw(b"")), true)]),
    ]
}

/// Has `principal` try `commands`, then all ways to delete, also with a second person. Then the clocks leap by a century.
fn attack(replica: &mut Replica, principal: &str, commands: &[Command]) {
    let ask = |replica: &mut Replica, person: &str, command: Command| {
        let origin = Origin { principal: principal.parse().unwrap(), on_behalf_of: person.into(), ..origin() };
        replica.propose(START, Proposal::new(origin, [command]));
    };
    commands.iter().for_each(|command| ask(replica, "", command.clone()));
    tick(replica, 36_500, 31);
    replica.reload();
    for command in
        [delete("a", Some(1)), delete("a", None), Govern::Purge(bucket()).into(), Govern::Erase(bucket()).into()]
    {
        ask(replica, "s3/pacs", command.clone());
        ask(replica, "user/alice", Govern::Request(vec![command]).into());
    }
    for request in approval::requests(&replica.state).unwrap() {
        ask(replica, "user/bob", Govern::Approve(pacsvault_model::catalog::approval::digest(&request)).into());
    }
    tick(replica, 36_600, 31);
}

#[test]
fn no_command_of_anybody_removes_or_weakens_what_object_lock_keeps() {
    let weaken = |compliance: bool, bypass| {
        let weaker = [until(99, compliance), until(200, !compliance), v1::RetainUntil::default()];
        weaker.map(|retention| amend("a", 1, Retention(retention), bypass)).to_vec()
    };
    let release = vec![amend("a", 1, LegalHold(false), true)];
    let cases = [
        (
            Retention(until(100, true)),
            [weaken(true, false), weaken(true, true), release.clone(), vec![bypassing_delete()]].concat(),
        ),
        (Retention(until(100, false)), [weaken(false, false), release].concat()),
        (LegalHold(true), [weaken(false, true), vec![bypassing_delete()]].concat()),
    ];
    for (lock, own) in cases {
        for (name, commands) in attacks().into_iter().chain(own.into_iter().map(|it| ("S3", vec![it]))) {
            for principal in ["gateway/main", "operator/admin", "node/node-0"] {
                let mut replica = locked(lock.clone());
                attack(&mut replica, principal, &commands);
                let terms =
                    terms_of(&replica, 1).unwrap_or_else(|| panic!("{principal} by {name}: {lock:?} is deleted"));
                let is_whole = terms.retention.map(Retention).as_ref() == Some(&lock)
                    || (lock == LegalHold(true) && terms.legal_hold());
                let is_there = [1, 50].iter().any(|number| is_swept(&replica, *number) == Some(false));
                assert!(is_whole && is_there, "{principal} by {name}: {lock:?} has become {terms:?}");
            }
        }
    }
    // The same attack does remove what nothing keeps.
    let mut replica = locked(LegalHold(false));
    attack(&mut replica, "gateway/main", &[]);
    assert_eq!(is_swept(&replica, 1), Some(true));
}

#[test]
fn a_lock_ends_by_time_by_release_or_in_governance_mode_by_a_recorded_bypass() {
    let mut replica = locked(Retention(until(100, true)));
    done(&mut replica, amend("a", 1, Retention(until(101, true)), false));
    tick(&mut replica, 100, 100);
    assert_eq!(object_lock::next_expiry(&replica.state), Ok(Some(WallMillis(START + 101 * DAY))));
    assert!(matches!(replica.refused(START, delete("a", Some(1))), Rejection::Retained(_)));
    tick(&mut replica, 101, 1);
    done(&mut replica, delete("a", Some(1)));
    assert!(matches!(replica.refused(START, amend("a", 1, LegalHold(true), false)), Rejection::NotFound(_)));

    let mut replica = locked(LegalHold(true));
    [amend("a", 1, LegalHold(false), false), delete("a", None)].into_iter().for_each(|it| done(&mut replica, it));

    let mut replica = locked(Retention(until(100, false)));
    [amend("a", 1, Retention(until(9, false)), true), bypassing_delete()]
        .into_iter()
        .for_each(|it| done(&mut replica, it));
    let records = audit::page(&replica.state, Some(&bucket()), 0..audit::size(&replica.state).unwrap()).unwrap().0;
    assert_eq!(records.iter().filter(|(record, _)| record.action == "bypass-governance").count(), 2);
}

#[test]
fn the_default_of_a_bucket_holds_at_every_door_and_needs_a_policy() {
    let mut replica = with_bucket(Kind::Create(true));
    done(&mut replica, change(Kind::Lock(v1::ObjectLock { compliance: true, days: 3, years: 0 })));
    [put("a", 1), marker("a", 2)].into_iter().for_each(|command| done(&mut replica, command));
    // It is as empty as the marker.
    replica.sealed(START, seal(&object("a"), "", instance(START, 3)));
    let retentions = [1, 2, 3].map(|version| terms_of(&replica, version).unwrap().retention);
    assert_eq!(retentions, [Some(until(3, true)), None, Some(until(3, true))]);

    let mut without_policy = Replica::with_cluster();
    without_policy.refused(START, change(Kind::Create(true)));
}

#[test]
fn terms_outlive_repair_new_keys_and_re_encoding_and_a_backup_hears_of_their_change() {
    let mut replica = locked(Retention(until(100, true)));
    replica.add_spare(1);
    let changed = |it: &Replica| {
        objects::list(&it.state, &bucket().tenant, &Scope::Buckets, &[], 1).unwrap().collections[0].changed
    };
    for command in [amend("a", 1, Tags(raw(b"tags")), false), put("a", 2), amend("a", 1, LegalHold(true), false)] {
        done(&mut replica, command);
        assert_eq!(changed(&replica).0, replica.index);
    }
    let (terms, first) = (terms_of(&replica, 1), instance(START, 1));
    let (expected, moves) = ((0..NODES).map(volume).collect(), vec![(ShardIndex(1), spare(1))]);
    let (stripe, not_after) = (StripeIndex(0), WallMillis(START));
    let before = encryption(&key(&object("a")), first).key;
    let after = [&[0, 0, 0, 2], &before[4..]].concat().into();
    for command in [
        Command::Relocate(Relocate { instance: first, stripe, expected, persisted: ALL, moves, not_after }),
        re_encode(PLAIN),
        Command::Rewrap(Rewrap { what: Wrapped::Key(instance(START, 50)), before, after }),
    ] {
        done(&mut replica, command);
        assert_eq!(terms_of(&replica, 1), terms);
    }
}

/// The versions of `a`, newest first: `*` marks the current one, `n` the null version, `m` a delete marker.
fn in_short(replica: &Replica) -> String {
    let marks = |one: &Shown| {
        [(one.is_current, "*"), (one.is_null, "n"), (one.is_marker, "m")].map(|(is, mark)| if is { mark } else { "" })
    };
    Vec::from_iter(shown(replica).iter().map(|one| format!("{}{}", one.version, marks(one).concat()))).join(" ")
}

#[test]
fn a_restore_undoes_overwrites_and_delete_markers_and_leaves_one_null_version() {
    let back = |millis| Command::from(Govern::Revert(key(&object("a")), Point::Time(WallMillis(START + millis))));
    let unversioned = vec![
        (put("a", 1), "1*n"),
        (put("a", 2), "2*n"),
        (put("a", 3), "3*n"),
        (back(1), "3 1*n"),
        (back(3), "3* 1n"),
        (put("a", 4), "4*n 3"),
        (Govern::Restore(bucket()).into(), "4*n 3 2 1"),
        (delete("a", None), ""),
        (back(7), "4*n 3 2 1"),
    ];
    let versioned = vec![
        (versioning(Enabled), ""),
        (put("a", 1), "1*"),
        (marker("a", 2), "2*m 1"),
        (back(2), "2m 1*"),
        (marker("a", 3), "3*m 2m 1"),
        (delete("a", Some(3)), "2m 1*"),
    ];
    for history in [unversioned, versioned] {
        let mut replica = with_bucket(Kind::Create(false));
        for ((command, expected), step) in history.into_iter().zip(1..) {
            replica.one(START + step, command);
            assert_eq!(in_short(&replica), expected, "step {step}");
        }
        assert_eq!(list(&replica, false).len(), 1);
    }
}
