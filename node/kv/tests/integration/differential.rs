//! Compares the RocksDB store with the simulator's in-memory store, and tests checkpoints,
//! installations and recovery.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::{path::Path, sync::Arc};

use pacsvault_kv::{Journal, Options, RocksKv};
use pacsvault_ports::kv::{Batch, Change, Checkpoint, Durability, Kv, Rows};
use pacsvault_simdisk::kv::{SimKv, SimKvMedia};
use proptest::prelude::*;

#[derive(Debug, Clone)]
enum Step {
    Write(Vec<Change>, Durability),
    Get(Vec<u8>),
    Scan(Vec<u8>, Vec<u8>, usize),
    Last(Vec<u8>, Vec<u8>),
    Flush,
    Reopen,
    Checkpoint,
    Install,
}

fn key() -> impl Strategy<Value = Vec<u8>> {
    // Use a small key space with shared prefixes and the empty key, so that operations often
    // overlap.
    proptest::collection::vec(
        prop_oneof![Just(0_u8), Just(b'a'), Just(b'b'), Just(0xff)],
        0..4,
    )
}

fn change() -> impl Strategy<Value = Change> {
    prop_oneof![
        5 => (key(), proptest::collection::vec(any::<u8>(), 0..40)).prop_map(|(key, value)| Change::Put(key, value)),
        2 => key().prop_map(Change::Delete),
        1 => (key(), key()).prop_map(|(from, to)| Change::DeleteRange(from, to)),
    ]
}

fn step() -> impl Strategy<Value = Step> {
    let durability = prop_oneof![Just(Durability::Synced), Just(Durability::Buffered)];
    prop_oneof![
        12 => (proptest::collection::vec(change(), 0..6), durability).prop_map(|(batch, durability)| Step::Write(batch, durability)),
        6 => key().prop_map(Step::Get),
        6 => (key(), key(), 0_usize..20).prop_map(|(from, to, limit)| Step::Scan(from, to, limit)),
        6 => (key(), key()).prop_map(|(from, to)| Step::Last(from, to)),
        2 => Just(Step::Flush),
        1 => Just(Step::Reopen),
        1 => Just(Step::Checkpoint),
        1 => Just(Step::Install),
    ]
}

fn options(journal: Journal) -> Options {
    let options = if journal == Journal::Synced {
        Options::log()
    } else {
        Options::state()
    };
    options
        .with_block_cache_bytes(1 << 20)
        .with_write_buffer_bytes(64 << 10)
}

fn scan_all(store: &dyn Kv) -> Rows {
    store.scan(&[], &[0xff; 9], usize::MAX).unwrap()
}

/// Installs a checkpoint in chunks of `chunk_bytes`, resuming any partial transfer.
fn install(from: &dyn Checkpoint, to: &dyn Kv, id: &str, chunk_bytes: usize) {
    let mut install = to.begin_install(id).unwrap();
    for file in from.files() {
        loop {
            let offset = install.received(&file.name).unwrap();
            let bytes = from.read(&file.name, offset, chunk_bytes).unwrap();
            if bytes.is_empty() {
                break;
            }
            install.write(&file.name, offset, &bytes).unwrap();
        }
    }
    install.finish(from.files()).unwrap();
}

struct StorePair {
    real: RocksKv,
    model: Arc<SimKv>,
    media: SimKvMedia,
    checkpoint: Option<(Arc<dyn Checkpoint>, Arc<dyn Checkpoint>)>,
}

fn run(dir: &Path, journal: Journal, steps: Vec<Step>) -> Result<(), TestCaseError> {
    let media = SimKvMedia::new();
    let real = RocksKv::open(dir, options(journal)).unwrap();
    let mut pair = StorePair {
        real,
        model: media.open(),
        media,
        checkpoint: None,
    };
    for step in steps {
        match step {
            Step::Write(changes, durability) => {
                let batch = Batch { changes };
                pair.real.write(batch.clone(), durability).unwrap();
                pair.model.write(batch, durability).unwrap();
            }
            Step::Get(key) => {
                prop_assert_eq!(pair.real.get(&key).unwrap(), pair.model.get(&key).unwrap())
            }
            Step::Scan(from, to, limit) => {
                let expected = pair.model.scan(&from, &to, limit).unwrap();
                prop_assert_eq!(pair.real.scan(&from, &to, limit).unwrap(), expected);
            }
            Step::Last(from, to) => {
                prop_assert_eq!(
                    pair.real.last(&from, &to).unwrap(),
                    pair.model.last(&from, &to).unwrap()
                );
            }
            Step::Flush => {
                pair.real.flush().unwrap();
                pair.model.flush().unwrap();
            }
            Step::Reopen => {
                let StorePair {
                    real,
                    media,
                    checkpoint,
                    ..
                } = pair;
                drop((real, checkpoint));
                let real = RocksKv::open(dir, options(journal)).unwrap();
                pair = StorePair {
                    real,
                    model: media.open(),
                    media,
                    checkpoint: None,
                };
            }
            Step::Checkpoint => {
                pair.checkpoint = Some((
                    pair.real.checkpoint().unwrap(),
                    pair.model.checkpoint().unwrap(),
                ));
            }
            Step::Install => {
                if let Some((real, model)) = &pair.checkpoint {
                    install(&**real, &pair.real, "x", 1000);
                    install(&**model, &*pair.model, "x", 1000);
                }
            }
        }
    }
    prop_assert_eq!(scan_all(&pair.real), scan_all(&*pair.model));
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn store_with_journal_matches_model(steps in proptest::collection::vec(step(), 1..60)) {
        let dir = tempfile::tempdir().unwrap();
        run(dir.path(), Journal::Synced, steps)?;
    }

    #[test]
    fn store_without_journal_matches_model(steps in proptest::collection::vec(step(), 1..60)) {
        let dir = tempfile::tempdir().unwrap();
        run(dir.path(), Journal::Off, steps)?;
    }
}

fn store_with_rows(dir: &Path, journal: Journal, rows: u32) -> RocksKv {
    let store = RocksKv::open(dir, options(journal)).unwrap();
    for number in 0..rows {
        let mut batch = Batch::default();
        let value = incompressible(number);
        batch.put(number.to_be_bytes(), value);
        store.write(batch, Durability::Buffered).unwrap();
    }
    store
}

/// Returns 128 pseudorandom bytes.
fn incompressible(number: u32) -> Vec<u8> {
    let mut state = u64::from(number) + 1;
    let mut next = || {
        state = state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        state.to_be_bytes()
    };
    (0..16).flat_map(|_| next()).collect()
}

#[test]
fn checkpoint_contains_exactly_the_earlier_writes() {
    for journal in [Journal::Synced, Journal::Off] {
        let from = tempfile::tempdir().unwrap();
        let to = tempfile::tempdir().unwrap();
        let source = store_with_rows(from.path(), journal, 5000);
        let before = scan_all(&source);
        let checkpoint = source.checkpoint().unwrap();
        let mut late = Batch::default();
        late.put(b"late".to_vec(), b"x".to_vec());
        source.write(late, Durability::Synced).unwrap();

        let target = store_with_rows(to.path(), journal, 3);
        install(&*checkpoint, &target, "one", 30_000);
        assert_eq!(scan_all(&target), before);
        target.write(Batch::default(), Durability::Synced).unwrap();
        drop(target);
        assert_eq!(
            scan_all(&RocksKv::open(to.path(), options(journal)).unwrap()),
            before,
            "the installed data survives a restart"
        );
        let generations = file_names(to.path())
            .into_iter()
            .filter(|name| name.starts_with("gen-"))
            .count();
        assert_eq!(generations, 1, "the replaced generation was removed");
    }
}

#[test]
fn scans_are_consistent_during_install() {
    let from = tempfile::tempdir().unwrap();
    let to = tempfile::tempdir().unwrap();
    let checkpoint = store_with_rows(from.path(), Journal::Off, 2000)
        .checkpoint()
        .unwrap();
    let target = store_with_rows(to.path(), Journal::Off, 1000);
    let counts = std::thread::scope(|scope| {
        let reader = scope.spawn(|| {
            let mut counts = std::collections::BTreeSet::new();
            while !counts.contains(&2000) {
                counts.insert(scan_all(&target).len());
            }
            counts
        });
        install(&*checkpoint, &target, "one", 100_000);
        reader.join().unwrap()
    });
    assert!(
        counts.iter().all(|count| [1000, 2000].contains(count)),
        "a scan mixed old and new rows: {counts:?}"
    );
}

#[test]
fn interrupted_install_resumes_after_restart() {
    let from = tempfile::tempdir().unwrap();
    let to = tempfile::tempdir().unwrap();
    let source = store_with_rows(from.path(), Journal::Off, 5000);
    let checkpoint = source.checkpoint().unwrap();
    let table = checkpoint
        .files()
        .iter()
        .max_by_key(|file| file.len_bytes)
        .unwrap();
    let target = store_with_rows(to.path(), Journal::Off, 3);
    let mut partial = target.begin_install("snapshot 7/x").unwrap();
    let half_len = usize::try_from(table.len_bytes / 2).unwrap();
    partial
        .write(
            &table.name,
            0,
            &checkpoint.read(&table.name, 0, half_len).unwrap(),
        )
        .unwrap();
    assert!(
        partial.write(&table.name, 0, b"again").is_err(),
        "only appends are accepted"
    );
    drop((partial, target));

    let target = RocksKv::open(to.path(), options(Journal::Off)).unwrap();
    assert_eq!(
        scan_all(&target).len(),
        3,
        "the old data remains until the installation finishes"
    );
    let resumed = target.begin_install("snapshot 7/x").unwrap();
    assert_eq!(resumed.received(&table.name).unwrap(), half_len as u64);
    drop(resumed);
    install(&*checkpoint, &target, "snapshot 7/x", 10_000);
    assert_eq!(scan_all(&target), scan_all(&source));

    target
        .begin_install("a")
        .unwrap()
        .write("f", 0, b"x")
        .unwrap();
    assert_eq!(target.begin_install("b").unwrap().received("f").unwrap(), 0);
    assert_eq!(
        target.begin_install("a").unwrap().received("f").unwrap(),
        0,
        "starting another install discards the partial one"
    );
}

#[test]
fn install_discards_corrupt_files() {
    let from = tempfile::tempdir().unwrap();
    let to = tempfile::tempdir().unwrap();
    let source = store_with_rows(from.path(), Journal::Off, 500);
    let checkpoint = source.checkpoint().unwrap();
    let target = store_with_rows(to.path(), Journal::Off, 3);
    for corrupt_file in checkpoint.files().iter().filter(|file| file.len_bytes > 0) {
        let mut install = target.begin_install(&corrupt_file.name).unwrap();
        for file in checkpoint.files() {
            let offset = install.received(&file.name).unwrap();
            let mut bytes = checkpoint.read(&file.name, offset, usize::MAX).unwrap();
            if file == corrupt_file {
                let middle = bytes.len() / 2;
                bytes[middle] ^= 1;
            }
            install.write(&file.name, offset, &bytes).unwrap();
        }
        let error = install.finish(checkpoint.files()).unwrap_err().to_string();
        assert!(error.contains(&corrupt_file.name), "{error}");
        assert_eq!(scan_all(&target).len(), 3, "the old content stays");
        let resumed = target.begin_install(&corrupt_file.name).unwrap();
        assert_eq!(
            resumed.received(&corrupt_file.name).unwrap(),
            0,
            "the bad file was dropped"
        );
    }
    let empty_install = target.begin_install("one").unwrap();
    assert!(
        empty_install
            .finish(checkpoint.files())
            .unwrap_err()
            .to_string()
            .contains("not received")
    );
    install(&*checkpoint, &target, "one", 10_000);
    assert_eq!(scan_all(&target), scan_all(&source));
}

#[test]
fn install_rejects_path_traversal() {
    let to = tempfile::tempdir().unwrap();
    let target = store_with_rows(to.path(), Journal::Off, 1);
    let mut install = target.begin_install("../../x").unwrap();
    for name in ["../CURRENT", "a/b", "", ".", "..", ".hidden", "a\0b"] {
        assert!(install.write(name, 0, b"x").is_err(), "{name:?}");
        assert!(install.received(name).is_err(), "{name:?}");
    }
    assert!(
        install.finish(&[]).is_err(),
        "a checkpoint without files would empty the store"
    );
    assert_eq!(scan_all(&target).len(), 1);
}

#[test]
fn checkpoints_are_removed_on_drop_or_open() {
    let dir = tempfile::tempdir().unwrap();
    let store = store_with_rows(dir.path(), Journal::Off, 10);
    let checkpoints = dir.path().join("checkpoints");
    let first = store.checkpoint().unwrap();
    let second = store.checkpoint().unwrap();
    assert_eq!(file_names(&checkpoints).len(), 2);
    let first_clone = Arc::clone(&first);
    drop(first);
    assert_eq!(file_names(&checkpoints).len(), 2);
    drop(first_clone);
    assert_eq!(file_names(&checkpoints).len(), 1);
    drop(store);
    assert!(
        RocksKv::open(dir.path(), options(Journal::Off)).is_err(),
        "the directory is in use by the checkpoint"
    );
    drop(second);
    std::fs::create_dir_all(checkpoints.join("7/left")).unwrap();
    let _store = RocksKv::open(dir.path(), options(Journal::Off)).unwrap();
    assert_eq!(file_names(&checkpoints).len(), 0);
}

#[test]
fn open_distinguishes_crash_leftovers_from_corruption() {
    let open = |dir: &Path| RocksKv::open(dir, options(Journal::Off));
    // kv.9: the first generation was partially created.
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("CURRENT"), "creating gen-00000001\n").unwrap();
    std::fs::create_dir(dir.path().join("gen-00000001")).unwrap();
    std::fs::write(dir.path().join("gen-00000001/CURRENT"), "torn").unwrap();
    drop(open(dir.path()).unwrap());
    // kv.1, kv.4 and kv.5: a torn temporary pointer file and an unreferenced generation.
    drop(store_with_rows(dir.path(), Journal::Off, 5));
    std::fs::write(dir.path().join("CURRENT.part"), "ge").unwrap();
    std::fs::create_dir_all(dir.path().join("gen-00000002/x")).unwrap();
    let store = open(dir.path()).unwrap();
    assert_eq!(scan_all(&store).len(), 5);
    let error = open(dir.path()).err().unwrap().to_string();
    assert!(error.contains("in use"), "{error}");
    drop(store);
    assert!(
        !file_names(dir.path())
            .iter()
            .any(|name| name == "CURRENT.part" || name == "gen-00000002")
    );

    std::fs::write(dir.path().join("CURRENT"), "gen-").unwrap();
    assert!(
        open(dir.path())
            .err()
            .unwrap()
            .to_string()
            .contains("is corrupt")
    );
    std::fs::remove_file(dir.path().join("CURRENT")).unwrap();
    assert!(
        open(dir.path())
            .err()
            .unwrap()
            .to_string()
            .contains("no CURRENT file")
    );
    std::fs::write(dir.path().join("CURRENT"), "gen-00000009\n").unwrap();
    assert!(
        open(dir.path()).is_err(),
        "a missing generation must not open as an empty store"
    );
}

fn file_names(dir: &Path) -> Vec<String> {
    std::fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect()
}
