//! Tests of the queue on a simulated disk.

use std::{
    cell::Cell,
    collections::BTreeSet,
    io,
    sync::{Arc, Mutex},
    time::Duration,
};

use pacsvault_model::{
    ids::{ObjectScope, WallMillis, WriteId},
    queue::{CHUNK_CONTENT_BYTES, EntryName},
    wire::v1,
};
use pacsvault_ports::{
    BoxFuture, crash,
    disk::Disk,
    env::{Env, Job, MonoTime},
    peer::{ErrorCode, RequestError},
};
use pacsvault_simdisk::{OpKind, Options, SimDisk};

use crate::queue::{
    QueueLimits, QueueStore,
    files::Part,
    store::{CLAIM_DURATION, UPLOAD_IDLE_TIMEOUT},
};

/// The space for two of the entries that [`enqueue`] writes, and for the first chunk of a third.
const LIMITS: QueueLimits = QueueLimits {
    size_bytes: 11 << 19,
    reserved_free_bytes: 0,
};

#[derive(Default)]
struct ManualClock(Mutex<Duration>);

impl ManualClock {
    fn advance(&self, duration: Duration) {
        *self.0.lock().expect("not poisoned") += duration;
    }
}

impl Env for ManualClock {
    fn now(&self) -> MonoTime {
        MonoTime(*self.0.lock().expect("not poisoned"))
    }
    fn wall(&self) -> WallMillis {
        WallMillis(0)
    }
    fn sleep(&self, _: Duration) -> BoxFuture<'static, ()> {
        Box::pin(std::future::pending())
    }
    fn spawn(&self, _: BoxFuture<'static, ()>) {}
    fn run_blocking(&self, job: Job) {
        job();
    }
    fn random(&self) -> u64 {
        0
    }
}

fn new_disk() -> SimDisk {
    SimDisk::new(Options::default(), 1)
}

fn open_with(disk: &SimDisk, clock: Arc<ManualClock>) -> io::Result<Arc<QueueStore>> {
    QueueStore::open(Arc::new(disk.clone()), clock, LIMITS)
}

fn open(disk: &SimDisk) -> Arc<QueueStore> {
    open_with(disk, Arc::default()).expect("the queue opens")
}

fn name(number: u8) -> EntryName {
    EntryName {
        tenant: "main".parse().expect("a tenant"),
        id: WriteId([number; 16]),
    }
}

fn finish(store: &QueueStore, number: u8) -> Result<(), RequestError> {
    let record = v1::QueueRecord {
        manifest: Some(v1::QueueManifest {
            key: format!("main/1.{number}/1.2/1.3"),
            size_bytes: 2 * CHUNK_CONTENT_BYTES as u64,
            ..v1::QueueManifest::default()
        }),
        ..v1::QueueRecord::default()
    };
    store.write(&name(number), 1, b"last", Some(record))
}

fn enqueue(store: &QueueStore, number: u8) -> Result<(), RequestError> {
    store.write(&name(number), 0, b"first", None)?;
    finish(store, number)
}

fn assert_intact(store: &QueueStore, number: u8) {
    assert_eq!(store.read(&name(number), 0), Ok("first".into()));
    assert_eq!(store.read(&name(number), 1), Ok("last".into()));
}

fn error_code<T>(result: Result<T, RequestError>) -> Option<ErrorCode> {
    result.err().map(|error| error.code)
}

fn file_count(disk: &SimDisk) -> usize {
    disk.list_files().expect("a listing").len()
}

/// Queues, quarantines and removes an entry. Returns the number of these steps that succeeded.
fn run_life_cycle(disk: &SimDisk) -> usize {
    let Ok(store) = open_with(disk, Arc::default()) else {
        return 0;
    };
    let quarantine = |state: &mut v1::QueueState| state.quarantine_code = "PV-REJECTED".into();
    let results = [
        enqueue(&store, 1),
        store.update_state(&name(1), quarantine),
        store.remove(&name(1)),
    ];
    results.iter().take_while(|result| result.is_ok()).count()
}

#[test]
fn crash_at_any_operation_keeps_acknowledged_changes() {
    thread_local! {
        static LAST_POINT: Cell<&'static str> = const { Cell::new("") };
    }
    let _hook = crash::install_hook(|point| LAST_POINT.set(point));
    let reference = new_disk();
    assert_eq!(run_life_cycle(&reference), 3);
    let mut crossed = BTreeSet::new();
    for operation in 0..=reference.op_count() + 1 {
        for seed in 0..16 {
            let disk = new_disk();
            disk.crash_at(operation);
            let completed_steps = run_life_cycle(&disk);
            if disk.is_dead() {
                crossed.insert(LAST_POINT.get());
            }
            let disk = disk.crash(seed);
            let store = open(&disk);
            if let Ok(entry) = store.entry(&name(1)) {
                assert_ne!(completed_steps, 3, "a removed entry has returned");
                assert!(completed_steps < 2 || entry.quarantine_code().is_some());
                assert_intact(&store, 1);
            } else {
                assert_ne!(completed_steps, 1, "an acknowledged entry is lost");
                assert_eq!(file_count(&disk), 0);
            }
        }
    }
    for tag in crash::tags_in(include_str!("files.rs")) {
        assert!(crossed.contains(tag), "no crash at {tag}");
        println!("{}{tag}", crash::CROSSED);
    }
}

#[test]
fn full_queue_loses_nothing() -> Result<(), RequestError> {
    let disk = new_disk();
    let store = open(&disk);
    enqueue(&store, 1)?;
    enqueue(&store, 2)?;
    assert_eq!(error_code(enqueue(&store, 3)), Some(ErrorCode::QueueFull));
    assert_eq!(file_count(&disk), 4);
    assert_intact(&store, 1);
    assert_intact(&store, 2);
    store.remove(&name(1))?;
    enqueue(&store, 3)
}

#[test]
fn repeated_chunks_have_no_effect() -> Result<(), RequestError> {
    let store = open(&new_disk());
    store.write(&name(1), 0, b"first", None)?;
    enqueue(&store, 1)?;
    store.write(&name(1), 0, b"other", None)?;
    assert_eq!(store.usage().queued, 1);
    assert_intact(&store, 1);
    Ok(())
}

#[test]
fn abandoned_upload_is_reclaimed() -> Result<(), RequestError> {
    let disk = new_disk();
    let clock = Arc::new(ManualClock::default());
    let store = open_with(&disk, clock.clone()).expect("the queue opens");
    store.write(&name(1), 0, b"first", None)?;
    clock.advance(UPLOAD_IDLE_TIMEOUT);
    store.write(&name(2), 0, b"first", None)?;
    store.reclaim_abandoned_uploads()?;
    assert_eq!(file_count(&disk), 1);
    assert_eq!(
        error_code(finish(&store, 1)),
        Some(ErrorCode::UploadStalled)
    );
    finish(&store, 2)
}

#[test]
fn corrupt_entry_is_kept_in_quarantine() -> Result<(), RequestError> {
    let disk = new_disk();
    enqueue(&open(&disk), 1)?;
    for part in [Part::Entry, Part::Chunk(0)] {
        assert!(disk.flip_bit(&part.file_name(&name(1)), 10, 0));
    }
    let store = open(&disk.crash(0));
    assert_eq!(store.warnings()[0].code, ErrorCode::QueueQuarantined);
    assert_eq!(
        error_code(store.read(&name(1), 0)),
        Some(ErrorCode::QueueCorrupt)
    );
    Ok(())
}

#[test]
fn failed_sync_makes_queue_read_only() -> Result<(), RequestError> {
    let disk = new_disk();
    let store = open(&disk);
    enqueue(&store, 1)?;
    disk.fail(OpKind::Sync, 1, io::ErrorKind::Other);
    for number in [2, 3] {
        assert_eq!(
            error_code(enqueue(&store, number)),
            Some(ErrorCode::QueueUnavailable)
        );
    }
    assert_intact(&store, 1);
    Ok(())
}

#[test]
fn claim_of_failed_gateway_expires() {
    let clock = Arc::new(ManualClock::default());
    let store = open_with(&new_disk(), clock.clone()).expect("the queue opens");
    assert!(store.claim(&name(1)));
    assert!(!store.claim(&name(1)));
    clock.advance(CLAIM_DURATION);
    assert!(store.claim(&name(1)));
}

#[test]
fn page_contains_only_entries_in_scope() -> Result<(), RequestError> {
    let store = open(&new_disk());
    enqueue(&store, 1)?;
    enqueue(&store, 2)?;
    let numbers = |scope: &str, after| -> Vec<u8> {
        let scope: ObjectScope = scope.parse().expect("a scope");
        let page = store.page(&scope, None, after, 10);
        page.iter().map(|entry| entry.name.id.0[0]).collect()
    };
    assert_eq!(numbers("main", None), [1, 2]);
    assert_eq!(numbers("main", Some(name(1).id)), [2]);
    assert_eq!(numbers("main/1.2", None), [2]);
    assert!(numbers("clinic", None).is_empty());
    Ok(())
}
