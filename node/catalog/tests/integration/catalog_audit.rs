//! Tests the source, the target, the search terms and the storage of audit records.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::sync::atomic::{AtomicUsize, Ordering};

use pacsvault_catalog::{
    audit, audit_batches,
    audit_journal::{CHAIN_START, entry_digest},
    objects::lookup,
    search_terms::{self, INDEXED_STUDIES_MAX, RETENTION_MILLIS},
    state,
};
use pacsvault_model::{
    audit::{Record, Tree, leaf_hash},
    catalog::{
        Command, Outcome, View, ViewError,
        audit::{AccessEvent, JournalEntry, SearchTerms},
        command::GovernanceCommand,
        view::{Row, Rows},
    },
    ids::{Digest, LogIndex, ObjectScope, WallMillis},
    origin::{Endpoint, Origin, RequestId, Source},
    wire::{Proposal, copy_bytes, v1},
};

use crate::catalog_support::{
    Replica, START, commit_member, commit_record, key, open_pack, origin, write_id_at,
};

fn origin_from(client_address: &str) -> Origin {
    Origin {
        source: Source {
            application: "".into(),
            connection: Endpoint::new("10.0.0.1".parse().unwrap(), Some(b"certificate")),
            client: Endpoint::from_address(client_address.parse().unwrap()),
            relays: vec!["b1".parse().unwrap()],
        },
        ..origin()
    }
}

fn records(replica: &Replica, action: &str) -> Vec<Record> {
    let size = audit::size(&replica.state).unwrap();
    let (records, _) = audit::page(&replica.state, None, 0..size).unwrap();
    let records = records.into_iter().map(|(record, _)| record);
    records.filter(|record| record.action == action).collect()
}

fn record(replica: &mut Replica, origin: Origin, event: AccessEvent) {
    let proposal = Proposal::new(origin, [GovernanceCommand::Record(event).into()]);
    assert_eq!(replica.propose(START, proposal), [Outcome::Done]);
}

/// Records a search in `tenant` that returned `studies`. The terms stand for their own ciphertext.
fn search(replica: &mut Replica, tenant: &str, terms: &str, studies: &[&str]) {
    let studies = studies.iter().map(|study| format!("{tenant}/{study}"));
    let scopes = [tenant.to_owned()].into_iter().chain(studies);
    let event = AccessEvent {
        action: "search".into(),
        scopes: scopes.map(|scope| scope.parse().unwrap()).collect(),
        search_terms: Some(SearchTerms {
            encrypted: copy_bytes(terms.as_bytes()),
            fingerprint: Digest::of(terms.as_bytes()),
        }),
        ..AccessEvent::default()
    };
    record(replica, origin(), event);
}

fn stored_terms(replica: &Replica) -> Vec<String> {
    records(replica, "search")
        .iter()
        .filter_map(|record| search_terms::find(&replica.state, record).unwrap())
        .map(|terms| String::from_utf8(terms).unwrap())
        .collect()
}

fn any_row_contains(replica: &Replica, bytes: &[u8]) -> bool {
    let rows = replica.state.scan(&[], &[u8::MAX], usize::MAX).unwrap();
    rows.iter()
        .flat_map(|(key, value)| [key, value])
        .any(|part| part.windows(bytes.len()).any(|window| window == bytes))
}

/// A thief uses an access key from another machine, or reads further objects, while the session of
/// an earlier access is still open.
#[test]
fn only_accesses_with_the_same_address_and_target_share_a_record() {
    let mut replica = Replica::with_cluster();
    for (address, object) in [
        ("10.1.0.1", "a"),
        ("10.1.0.1", "a"),
        ("10.1.0.1", "b"),
        ("10.6.6.6", "a"),
    ] {
        let event = AccessEvent {
            action: "read".into(),
            scopes: vec!["main/@ward".parse().unwrap()],
            detail: object.into(),
            ..AccessEvent::default()
        };
        record(&mut replica, origin_from(address), event);
    }
    let recorded: Vec<String> = records(&replica, "read")
        .iter()
        .map(|record| format!("{} {}", record.client_address, record.detail))
        .collect();
    assert_eq!(recorded, ["10.1.0.1 a", "10.1.0.1 b", "10.6.6.6 a"]);
}

#[test]
fn failure_counts_are_merged_only_if_their_proposal_is_repeated() {
    let mut replica = Replica::with_cluster();
    for request in [1, 1, 2] {
        let reporter = Origin {
            request: RequestId::new(request),
            ..origin_from("10.6.6.6")
        };
        let event = AccessEvent {
            action: "authenticate".into(),
            denied: true,
            failure_count: 9,
            ..AccessEvent::default()
        };
        record(&mut replica, reporter, event);
    }
    let failures = records(&replica, "authenticate");
    let counts: Vec<_> = failures.iter().map(|record| record.count).collect();
    assert_eq!(counts, [Some(9), Some(9)]);
}

#[test]
fn member_is_recorded_with_the_source_of_its_writer() {
    const KEY: &str = "main/1.2/1.3/1.4";
    let mut replica = Replica::with_cluster();
    replica.propose(
        START,
        Proposal::new(origin_from("10.1.0.1"), [open_pack(KEY)]),
    );
    replica.reload();
    let outcome = replica.apply_one(START, commit_member(KEY, 0));

    let stored = records(&replica, "store").remove(0);
    assert_eq!(stored.address, "10.0.0.1");
    assert_eq!(stored.certificate.len(), 64);
    assert_eq!(stored.client_address, "10.1.0.1");
    assert_eq!(stored.submitted_by, ["node/b1"]);
    let version = lookup(&replica.state, &key(KEY), None).unwrap().unwrap();
    assert_eq!(version.origin.source, Source::default());
    let expected = Outcome::Committed {
        version: Box::new(version),
        created: true,
    };
    assert_eq!(outcome, expected);
}

#[test]
fn erasure_removes_the_terms_that_may_identify_the_patient() {
    let mut replica = Replica::with_cluster();
    let many: Vec<String> = (0..=INDEXED_STUDIES_MAX)
        .map(|number| format!("1.9.{number}"))
        .collect();
    let many: Vec<&str> = many.iter().map(String::as_str).collect();
    search(&mut replica, "main", "erased: found", &["1.2", "1.3"]);
    search(&mut replica, "main", "erased: found nothing", &[]);
    search(&mut replica, "main", "erased: found many", &many);
    search(&mut replica, "main", "other patient", &["1.3"]);
    search(&mut replica, "main", "other patient", &["1.3"]);
    search(&mut replica, "clinic", "other tenant", &[]);
    assert_eq!(stored_terms(&replica).len(), 5);
    let size = audit::size(&replica.state).unwrap();
    let lines = audit::page(&replica.state, None, 0..size).unwrap();

    let study: ObjectScope = "main/1.2".parse().unwrap();
    let outcome = replica.apply_one(START, GovernanceCommand::erase_deleted(study).into());
    assert_eq!(outcome, Outcome::Done);
    assert_eq!(stored_terms(&replica), ["other patient", "other tenant"]);
    assert!(!any_row_contains(&replica, b"erased: "));
    assert_eq!(audit::page(&replica.state, None, 0..size).unwrap(), lines);
}

#[test]
fn search_terms_expire() {
    let mut replica = Replica::with_cluster();
    search(&mut replica, "main", "Doe^Jane", &["1.2"]);
    for (age_millis, remaining) in [(RETENTION_MILLIS - 1, 1), (RETENTION_MILLIS + 1, 0)] {
        let clock = WallMillis(state::state(&replica.state).unwrap().clock_millis);
        replica.apply_one(START + age_millis, GovernanceCommand::Tick(clock, 1).into());
        assert_eq!(stored_terms(&replica).len(), remaining);
    }
    assert!(!any_row_contains(&replica, &Digest::of(b"Doe^Jane").0));
}

#[test]
fn search_has_one_record_in_the_history_of_every_result() {
    let mut replica = Replica::with_cluster();
    search(&mut replica, "main", "Doe*", &["1.2", "1.3"]);
    search(&mut replica, "main", "Doe*", &["1.2", "1.3", "1.4"]);
    let searches = records(&replica, "search");
    assert_eq!(searches.len(), 2);
    let size = audit::size(&replica.state).unwrap();
    for (study, index) in [("main/1.2", 0), ("main/1.3", 0), ("main/1.4", 1)] {
        let study: ObjectScope = study.parse().unwrap();
        let (history, _) = audit::page(&replica.state, Some(&study), 0..size).unwrap();
        assert_eq!(history.len(), 1);
        assert_eq!(history[0].0, searches[index]);
    }
}

/// Stores new content as `instance`, which has the form `SERIES/INSTANCE`, in study 1.2.
fn store(replica: &mut Replica, address: &str, instance: &str) {
    let number = replica.machine.applied().0;
    let commit = commit_record(
        &format!("main/1.2/{instance}"),
        &number.to_string(),
        write_id_at(START, number),
    );
    let proposal = Proposal::new(origin_from(address), [Command::Commit(Box::new(commit))]);
    let outcomes = replica.propose(START, proposal);
    assert!(
        matches!(outcomes[..], [Outcome::Committed { created: true, .. }]),
        "{outcomes:?}"
    );
}

#[test]
fn only_new_instances_of_one_sender_and_series_share_a_record() {
    let mut replica = Replica::with_cluster();
    for (address, instance) in [
        ("10.1.0.1", "1.3/1.1"),
        ("10.1.0.1", "1.3/1.9"),
        ("10.6.6.6", "1.3/1.2"),
        ("10.1.0.1", "1.4/1.3"),
        ("10.1.0.1", "1.3/1.10"),
        ("10.1.0.1", "1.3/1.1"),
    ] {
        store(&mut replica, address, instance);
    }
    let details: Vec<String> = records(&replica, "store")
        .into_iter()
        .map(|record| record.detail)
        .collect();
    assert_eq!(
        details,
        ["1.3/1.1 v1", "1.3/1.2 v1", "1.4/1.3 v1", "1.3/1.1 v2"]
    );

    replica.reload();
    let expiry = audit_batches::next_expiry(&replica.state).unwrap().unwrap();
    let clock = WallMillis(state::state(&replica.state).unwrap().clock_millis);
    replica.apply_one(expiry.0, GovernanceCommand::Tick(clock, 0).into());
    let batches = records(&replica, "store").split_off(details.len());
    assert_eq!(batches.len(), 1);
    assert_eq!(batches[0].count, Some(2));
    assert_eq!(batches[0].client_address, "10.1.0.1");
    assert!(
        batches[0]
            .detail
            .ends_with(&Digest::of(b"1.10\n1.9\n").to_string())
    );
    assert_eq!(audit_batches::next_expiry(&replica.state).unwrap(), None);
}

/// Returns a journal segment with one search for each of `studies`.
fn journaled_searches(studies: &[&str]) -> Vec<JournalEntry> {
    let mut entries: Vec<JournalEntry> = Vec::new();
    for study in studies {
        let terms = format!("patient of {study}");
        let digest = Digest::of(terms.as_bytes());
        entries.push(JournalEntry {
            segment: 7,
            sequence: entries.len() as u64,
            previous: entries.last().map_or(CHAIN_START, entry_digest),
            time: WallMillis(1_000),
            applied: LogIndex(1),
            origin: origin_from("10.1.0.1"),
            event: AccessEvent {
                action: "search".into(),
                scopes: vec!["main".parse().unwrap(), study.parse().unwrap()],
                search_terms: Some(SearchTerms {
                    encrypted: copy_bytes(terms.as_bytes()),
                    fingerprint: digest,
                }),
                ..AccessEvent::default()
            },
            terms_digest: Some(digest),
        });
    }
    entries
}

fn merge(replica: &mut Replica, node: &str, entries: &[JournalEntry]) {
    for entry in entries {
        let origin = Origin::new(node.parse().unwrap(), RequestId::new(1));
        let command = GovernanceCommand::MergeJournal(Box::new(entry.clone()));
        let proposal = Proposal::new(origin, [command.into()]);
        assert_eq!(replica.propose(START, proposal), [Outcome::Done]);
    }
}

#[test]
fn journal_is_merged_exactly_once() {
    let mut replica = Replica::with_cluster();
    let entries = journaled_searches(&["main/1.2", "main/1.2"]);
    merge(&mut replica, "node/c1", &entries[..1]);
    replica.reload();
    merge(&mut replica, "node/c1", &entries);
    merge(&mut replica, "node/c1", &entries);
    let merged = records(&replica, "search");
    assert_eq!(merged.len(), 2);
    assert_eq!(merged[0].accessed_at, "1970-01-01T00:00:01Z");
    assert_eq!(merged[0].client_address, "10.1.0.1");
    assert!(records(&replica, "audit-gap").is_empty());
}

#[test]
fn node_cannot_preempt_the_journal_of_another_node() {
    let mut replica = Replica::with_cluster();
    let entries = journaled_searches(&["main/1.2"]);
    merge(&mut replica, "node/b1", &entries);
    merge(&mut replica, "node/c1", &entries);
    let merged = records(&replica, "search");
    let nodes: Vec<_> = merged
        .into_iter()
        .map(|record| record.journaled_by)
        .collect();
    assert_eq!(nodes, ["node/b1", "node/c1"]);
}

#[test]
fn broken_journal_chain_is_recorded() {
    let mut replica = Replica::with_cluster();
    let mut entries = journaled_searches(&["main/1.2"; 4]);
    entries[0].origin = origin_from("10.6.6.6");
    entries.remove(2);
    merge(&mut replica, "node/c1", &entries);
    let gaps = records(&replica, "audit-gap");
    let missing: Vec<_> = gaps.iter().map(|record| record.count).collect();
    assert_eq!(missing, [Some(0), Some(1)]);
    assert_eq!(records(&replica, "search").len(), 3);
}

#[test]
fn journal_does_not_restore_erased_search_terms() {
    let mut replica = Replica::with_cluster();
    let erase = GovernanceCommand::erase_deleted("main/1.2".parse().unwrap());
    assert_eq!(replica.apply_one(START, erase.into()), Outcome::Done);
    merge(
        &mut replica,
        "node/c1",
        &journaled_searches(&["main/1.2", "main/1.3"]),
    );
    assert_eq!(records(&replica, "search").len(), 2);
    assert_eq!(stored_terms(&replica), ["patient of main/1.3"]);
}

/// The key prefixes of the tables that grow with the log. The tables of sessions, of uncompressed
/// records and of the terms of broad searches have a fixed capacity.
const SEGMENTS: [u8; 2] = [0x32, 190];
const GROWING_TABLES: [[u8; 2]; 4] = [SEGMENTS, [0x32, 191], [0x32, 14], [0x32, 16]];

/// Records one read for each of `numbers`, with properties that change at different rates.
fn record_reads(replica: &mut Replica, numbers: std::ops::Range<u64>) {
    for number in numbers {
        let origin = Origin {
            on_behalf_of: format!("user/u{}", number / 300),
            ..origin_from(&format!("10.1.0.{}", number % 7))
        };
        let tenant = if number % 2 == 0 { "main" } else { "clinic" };
        let event = AccessEvent {
            action: "read".into(),
            scopes: vec![format!("{tenant}/1.{}", number % 900).parse().unwrap()],
            denied: number % 1_000 == 0,
            detail: number.to_string(),
            ..AccessEvent::default()
        };
        record(replica, origin, event);
    }
}

fn read_all(view: &dyn View, request: &v1::ReadAuditLogRequest) -> Vec<(Record, String)> {
    let filter = audit::Filter::for_request(request);
    let size = audit::size(view).unwrap();
    let mut records = Vec::new();
    let mut from = request.from;
    while from < size {
        let (page, next) = audit::filtered_page(view, &filter, from..size).unwrap();
        records.extend(page);
        from = next;
    }
    records
}

#[test]
fn filters_select_the_same_records_as_a_scan() {
    type Case = (fn(&mut v1::ReadAuditLogRequest), fn(&Record) -> bool);
    let mut replica = Replica::with_cluster();
    record_reads(&mut replica, 0..2_200);
    search(&mut replica, "main", "Doe*", &["1.2"]);
    let all = read_all(&replica.state, &v1::ReadAuditLogRequest::default());
    let cases: [Case; 8] = [
        (
            |request| request.scope = "main/1.2".into(),
            |record| record.resource == "main/1.2" || record.action == "search",
        ),
        (
            |request| request.scope = "clinic".into(),
            |record| record.resource.starts_with("clinic"),
        ),
        (|request| request.scope = "clinic/1.2".into(), |_| false),
        (
            |request| request.actor = "u3".into(),
            |record| record.on_behalf_of == "user/u3",
        ),
        (|request| request.actor = "ae/u3".into(), |_| false),
        (
            |request| request.action = "search".into(),
            |record| record.action == "search",
        ),
        (|request| request.denied = true, |record| record.denied),
        (
            |request| {
                request.actor = "user/u3".into();
                request.address = "10.1.0.4".into();
                request.from = 1_000;
            },
            |record| {
                record.on_behalf_of == "user/u3"
                    && record.client_address == "10.1.0.4"
                    && record.number >= 1_000
            },
        ),
    ];
    for (configure, matches) in cases {
        let mut request = v1::ReadAuditLogRequest::default();
        configure(&mut request);
        let expected = all.iter().filter(|(record, _)| matches(record));
        assert!(
            read_all(&replica.state, &request).iter().eq(expected),
            "{request:?}"
        );
    }
}

#[test]
fn large_records_close_a_segment_early_regardless_of_restarts() {
    let fill = |restarts: bool| {
        let mut replica = Replica::with_cluster();
        for round in 1..=24 {
            let studies = Vec::from_iter((0..1_000).map(|n| format!("1.{round}.1{n:050}")));
            let studies = Vec::from_iter(studies.iter().map(String::as_str));
            search(&mut replica, "main", "*", &studies);
            if restarts && round % 7 == 0 {
                replica.reload();
            }
        }
        replica
    };
    let mut replica = fill(true);
    assert_eq!(replica.machine.digest(), fill(false).machine.digest());
    assert!(replica.state.keys().any(|key| key.starts_with(&SEGMENTS)));
    record_reads(&mut replica, 0..600);
    let mut tree = Tree::default();
    for (_, line) in read_all(&replica.state, &v1::ReadAuditLogRequest::default()) {
        tree.push(1, leaf_hash(line.as_bytes()), |_, _| ());
    }
    assert_eq!(
        audit::tree(&replica.state, tree.size()).unwrap().root(),
        tree.root()
    );
}

/// A view that switches to a later state after a number of reads.
struct ChangingView<'a> {
    states: [&'a dyn View; 2],
    switch_at: usize,
    reads: AtomicUsize,
}

impl ChangingView<'_> {
    fn current(&self) -> &dyn View {
        self.states[usize::from(self.reads.fetch_add(1, Ordering::Relaxed) >= self.switch_at)]
    }
}

impl View for ChangingView<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, ViewError> {
        self.current().get(key)
    }

    fn scan(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Rows, ViewError> {
        self.current().scan(from, to, limit)
    }

    fn last(&self, from: &[u8], to: &[u8]) -> Result<Option<Row>, ViewError> {
        self.current().last(from, to)
    }
}

#[test]
fn page_is_complete_if_its_segment_closes_during_the_read() {
    let mut replica = Replica::with_cluster();
    record_reads(&mut replica, 0..10);
    let before = replica.state.clone();
    let range = 0..audit::size(&before).unwrap();
    let expected = audit::page(&before, None, range.clone()).unwrap();
    record_reads(&mut replica, 10..300);
    for switch_at in 0..=expected.0.len() {
        let view = ChangingView {
            states: [&before, &replica.state],
            switch_at,
            reads: AtomicUsize::new(0),
        };
        assert_eq!(audit::page(&view, None, range.clone()).unwrap(), expected);
    }
}

/// Fifty workstations poll the 200 newest studies every minute, and 820 studies arrive each day.
/// `docs/operations/audit-log.md` quotes the result.
#[test]
fn polled_worklist_adds_less_than_two_gigabytes_a_year() {
    const DAY_MILLIS: u64 = 86_400_000;
    let random = |seed: u64| Digest::of(&seed.to_be_bytes());
    let study = |number| {
        let uuid = u128::from_be_bytes(*random(number).0.first_chunk().unwrap());
        format!("main/2.25.{uuid}").parse::<ObjectScope>().unwrap()
    };
    let studies = Vec::from_iter((0..300).map(study));
    let mut replica = Replica::with_cluster();
    // The time and the stored bytes at two ends of segments, after all workstations have started.
    let sample_sizes = [512, 1_024];
    let mut samples = Vec::new();
    for poll in (0..5_000_u64).filter(|poll| poll / 50 >= poll % 50 % 15) {
        let station = poll % 50;
        let elapsed = poll * 1_200;
        let oldest = usize::try_from(elapsed * 820 / DAY_MILLIS).unwrap();
        let nonce = random(START + poll).0;
        let origin = Origin {
            on_behalf_of: format!("ae/STATION{station}"),
            request: RequestId::new(u64::from_be_bytes(*nonce.first_chunk().unwrap())),
            ..origin_from(&format!("10.1.0.{station}"))
        };
        let event = AccessEvent {
            action: "search".into(),
            scopes: [&["main".parse().unwrap()], &studies[oldest..oldest + 200]].concat(),
            search_terms: Some(SearchTerms {
                encrypted: copy_bytes(&nonce),
                fingerprint: random(0),
            }),
            ..AccessEvent::default()
        };
        let proposal = Proposal::new(origin, [GovernanceCommand::Record(event).into()]);
        assert_eq!(replica.propose(START + elapsed, proposal), [Outcome::Done]);
        if audit::size(&replica.state).unwrap() == sample_sizes[samples.len()] {
            let bytes: usize = replica
                .state
                .iter()
                .filter(|(key, _)| GROWING_TABLES.iter().any(|table| key.starts_with(table)))
                .map(|(key, value)| key.len() + value.len())
                .sum();
            samples.push((elapsed, bytes as u64));
            if samples.len() == sample_sizes.len() {
                break;
            }
        }
    }
    let millis = samples[1].0 - samples[0].0;
    let daily_records = (sample_sizes[1] - sample_sizes[0]) * DAY_MILLIS / millis;
    let yearly_bytes = (samples[1].1 - samples[0].1) * 365 * DAY_MILLIS / millis;
    println!("{daily_records} records a day, {yearly_bytes} bytes a year");
    // A workstation needs one record for each new study, and one every 15 minutes.
    assert!(daily_records <= 50 * (820 + 96));
    assert!(yearly_bytes < 2_000_000_000);
}
