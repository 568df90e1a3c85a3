//! Crashes a child process at every occurrence of every `CRASH` point in this crate.
//!
//! After each crash, acknowledged writes must be present, the data must be entirely old or entirely
//! new, and reopening the store must remove leftover files.

use std::{
    collections::BTreeSet,
    fs, io,
    path::{Path, PathBuf},
    process::Command,
};

use pacsvault_kv::{Journal, Options, RocksDirectory, RocksKv};
use pacsvault_ports::{
    crash::{CROSSED, run_until_crash, tags_in},
    kv::{Batch, CheckpointFile, CheckpointInstaller, Durability, Kv, KvDirectory},
};

const DIR_ENV_VAR: &str = "PACSVAULT_KV_TEST_DIR";
/// The number of rows before the child process starts.
const INITIAL_ROWS: u64 = 5;
/// The number of rows if the child process runs to completion.
const FINAL_ROWS: u64 = 13;

const SOURCES: [&str; 8] = [
    include_str!("../../src/checkpoint.rs"),
    include_str!("../../src/directory.rs"),
    include_str!("../../src/generation.rs"),
    include_str!("../../src/install.rs"),
    include_str!("../../src/named.rs"),
    include_str!("../../src/rewrite.rs"),
    include_str!("../../src/shared.rs"),
    include_str!("../../src/store.rs"),
];

/// A workload for the child process, with its setup and the check that runs after the crash.
struct Scenario {
    name: &'static str,
    prepare: fn(&Path),
    workload: fn(&Path),
    check: fn(&Path, &CrashReport<'_>),
}

/// Describes one crash of the child process.
struct CrashReport<'a> {
    tag: &'a str,
    /// The crash point, its occurrence and the scenario, for assertion messages.
    location: &'a str,
    /// The last number that the child process acknowledged.
    acked: Option<u64>,
}

const SCENARIOS: [Scenario; 6] = [
    Scenario {
        name: "copy",
        prepare: |dir| fill(&dir.join("source"), "old"),
        workload: copy_then_remove,
        check: check_copies,
    },
    Scenario {
        name: "make",
        prepare: |_| {},
        workload: create_store,
        check: check_created,
    },
    Scenario {
        name: "journal",
        prepare: prepare_journal,
        workload: write_journal,
        check: check_journal,
    },
    Scenario {
        name: "no-journal",
        prepare: prepare_no_journal,
        workload: write_no_journal,
        check: check_no_journal,
    },
    Scenario {
        name: "leftovers",
        prepare: prepare_leftovers,
        workload: reopen_store,
        check: check_reopened,
    },
    Scenario {
        name: "install",
        prepare: prepare_install,
        workload: install_and_ack,
        check: check_installed,
    },
];

fn open(dir: &Path, journal: Journal) -> RocksKv {
    let options = if journal == Journal::Synced {
        Options::log()
    } else {
        Options::state()
    };
    let options = options
        .with_block_cache_bytes(1 << 20)
        .with_write_buffer_bytes(64 << 10);
    RocksKv::open(dir, options).expect("the store opens")
}

fn ack(number: u64) {
    println!("ack {number}");
}

fn stored_row_count(store: &RocksKv) -> u64 {
    let count = store.get(b"count").expect("readable");
    count.map_or(0, |count| {
        u64::from_be_bytes(count.try_into().expect("eight bytes"))
    })
}

fn row(number: u64) -> (Vec<u8>, Vec<u8>) {
    (
        [b"n".as_slice(), &number.to_be_bytes()].concat(),
        vec![number.to_be_bytes()[7]; 100],
    )
}

fn write(store: &RocksKv, number: u64, durability: Durability) {
    let (key, value) = row(number);
    let mut batch = Batch::default();
    batch.put(key, value);
    batch.put(b"count".to_vec(), (number + 1).to_be_bytes());
    store.write(batch, durability).expect("written");
}

/// Asserts that the rows are a prefix of the writes and include all acknowledged ones, that no
/// leftovers remain, and that the store accepts writes.
fn assert_recovered_prefix(
    dir: &Path,
    journal: Journal,
    initial_rows: u64,
    crash: &CrashReport<'_>,
) {
    let location = crash.location;
    {
        let store = open(dir, journal);
        let row_count = stored_row_count(&store);
        let acknowledged_rows = crash.acked.map_or(initial_rows, |acked| acked + 1);
        assert!(
            row_count >= acknowledged_rows && row_count <= FINAL_ROWS,
            "{location}: {acknowledged_rows} rows were acknowledged, {row_count} were recovered"
        );
        let rows = store.scan(b"n", b"o", usize::MAX).expect("readable");
        assert!(
            rows.into_iter().eq((0..row_count).map(row)),
            "{location}: not a prefix"
        );
        assert_no_leftovers(dir, location);
        write(&store, row_count, Durability::Synced);
    }
    let store = open(dir, journal);
    assert!(
        stored_row_count(&store) > initial_rows,
        "{location}: the write after recovery was lost"
    );
}

fn file_names(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).expect("listed");
    let mut names: Vec<String> = entries
        .map(|entry| {
            entry
                .expect("an entry")
                .file_name()
                .into_string()
                .expect("a name")
        })
        .collect();
    names.sort();
    names
}

/// Asserts that there is exactly one generation, no checkpoint and no temporary pointer file.
fn assert_no_leftovers(dir: &Path, location: &str) {
    let entries = file_names(dir);
    assert_eq!(
        entries
            .iter()
            .filter(|name| name.starts_with("gen-"))
            .count(),
        1,
        "{location}: {entries:?}"
    );
    assert!(
        !entries.iter().any(|name| name.ends_with(".part")),
        "{location}: {entries:?}"
    );
    assert_eq!(
        file_names(&dir.join("checkpoints")),
        Vec::<String>::new(),
        "{location}"
    );
}

fn create_store(dir: &Path) {
    let store = open(&dir.join("store"), Journal::Synced);
    write(&store, 0, Durability::Synced);
    ack(0);
}

fn check_created(dir: &Path, crash: &CrashReport<'_>) {
    assert_recovered_prefix(&dir.join("store"), Journal::Synced, 0, crash);
}

fn prepare(dir: &Path, journal: Journal) {
    let store = open(&dir.join("store"), journal);
    for number in 0..INITIAL_ROWS {
        write(&store, number, Durability::Buffered);
    }
    store.flush().expect("flushed");
}

fn prepare_journal(dir: &Path) {
    prepare(dir, Journal::Synced);
}

fn prepare_no_journal(dir: &Path) {
    prepare(dir, Journal::Off);
}

fn write_journal(dir: &Path) {
    let store = open(&dir.join("store"), Journal::Synced);
    let mut checkpoints = Vec::new();
    for number in INITIAL_ROWS..FINAL_ROWS {
        let synced = number % 3 == 0;
        write(
            &store,
            number,
            if synced {
                Durability::Synced
            } else {
                Durability::Buffered
            },
        );
        if number % 4 == 0 {
            store.flush().expect("flushed");
        }
        if synced || number % 4 == 0 {
            ack(number);
        }
        if number % 5 == 0 {
            checkpoints.push(store.checkpoint().expect("a checkpoint"));
        }
    }
    checkpoints.clear();
    let are_removed = store.rewrite().expect("rewritten");
    ack(FINAL_ROWS - 1);
    // RocksDB removes the old files in the background, at the latest when it is closed.
    drop(store);
    assert!(are_removed());
}

fn check_journal(dir: &Path, crash: &CrashReport<'_>) {
    assert_recovered_prefix(&dir.join("store"), Journal::Synced, INITIAL_ROWS, crash);
}

fn write_no_journal(dir: &Path) {
    let store = open(&dir.join("store"), Journal::Off);
    let mut checkpoints = Vec::new();
    for number in INITIAL_ROWS..FINAL_ROWS {
        write(&store, number, Durability::Buffered);
        if number % 4 == 0 {
            store.flush().expect("flushed");
            ack(number);
        }
        if number % 5 == 0 {
            checkpoints.push(store.checkpoint().expect("a checkpoint"));
        }
    }
    checkpoints.clear();
    let are_removed = store.rewrite().expect("rewritten");
    ack(FINAL_ROWS - 1);
    // RocksDB removes the old files in the background, at the latest when it is closed.
    drop(store);
    assert!(are_removed());
}

fn check_no_journal(dir: &Path, crash: &CrashReport<'_>) {
    assert_recovered_prefix(&dir.join("store"), Journal::Off, INITIAL_ROWS, crash);
}

/// Creates the leftovers of earlier crashes: unreferenced generations, a checkpoint and a torn
/// temporary pointer file.
fn prepare_leftovers(dir: &Path) {
    prepare(dir, Journal::Synced);
    let store = dir.join("store");
    for leftover in ["gen-00000007", "gen-00000009", "checkpoints/3"] {
        fs::create_dir_all(store.join(leftover)).expect("created");
        fs::write(store.join(leftover).join("000001.sst"), b"left over").expect("written");
    }
    fs::write(store.join("CURRENT.part"), b"gen-0000").expect("written");
}

fn reopen_store(dir: &Path) {
    ack(stored_row_count(&open(&dir.join("store"), Journal::Synced)) - 1);
}

fn check_reopened(dir: &Path, crash: &CrashReport<'_>) {
    assert_recovered_prefix(&dir.join("store"), Journal::Synced, INITIAL_ROWS, crash);
}

/// Creates a store with 300 rows that all have the value `content`.
fn fill(dir: &Path, content: &str) {
    let store = open(dir, Journal::Off);
    let mut batch = Batch::default();
    for number in 0..300_u32 {
        batch.put(number.to_be_bytes(), content);
    }
    store.write(batch, Durability::Synced).expect("written");
}

/// Creates a store with old data, and writes the files of a checkpoint with new data to `sent`.
fn prepare_install(dir: &Path) {
    fill(&dir.join("target"), "old");
    fill(&dir.join("source"), "new");
    let checkpoint = open(&dir.join("source"), Journal::Off)
        .checkpoint()
        .expect("a checkpoint");
    fs::create_dir(dir.join("sent")).expect("created");
    for file in checkpoint.files() {
        let bytes = checkpoint.read(&file.name, 0, usize::MAX).expect("read");
        fs::write(dir.join("sent").join(&file.name), bytes).expect("written");
    }
}

/// Installs the checkpoint. Sends only the bytes that the receiver lacks, in at most two chunks per
/// file.
fn install(dir: &Path) {
    let target = open(&dir.join("target"), Journal::Off);
    let mut install = target.begin_install("sent").expect("begun");
    let mut files = Vec::new();
    for name in file_names(&dir.join("sent")) {
        let bytes = fs::read(dir.join("sent").join(&name)).expect("read");
        let received = |install: &dyn CheckpointInstaller| {
            usize::try_from(install.received(&name).expect("a valid file name")).expect("small")
        };
        let mut offset = received(install.as_ref());
        while offset < bytes.len() {
            let end = bytes.len().min(offset + bytes.len() / 2 + 1);
            install
                .write(&name, offset as u64, &bytes[offset..end])
                .expect("written");
            offset = received(install.as_ref());
        }
        files.push(CheckpointFile {
            len_bytes: bytes.len() as u64,
            digest: *blake3::hash(&bytes).as_bytes(),
            name,
        });
    }
    install.finish(&files).expect("installed");
}

fn install_and_ack(dir: &Path) {
    install(dir);
    ack(1);
}

fn uniform_value(store: &dyn Kv, location: &str) -> String {
    let rows = store.scan(&[], &[0xff; 5], usize::MAX).expect("readable");
    assert_eq!(rows.len(), 300, "{location}");
    assert!(
        rows.iter().all(|(_, value)| value == &rows[0].1),
        "{location}: old and new rows are mixed"
    );
    String::from_utf8(rows[0].1.clone()).expect("valid UTF-8")
}

fn check_installed(dir: &Path, crash: &CrashReport<'_>) {
    let target = dir.join("target");
    // The new data is active only once `CURRENT` has been renamed.
    let expect_new = crash.acked.is_some() || crash.tag == "kv.3";
    {
        let store = open(&target, Journal::Off);
        assert_eq!(
            uniform_value(&store, crash.location),
            if expect_new { "new" } else { "old" },
            "{}",
            crash.location
        );
        assert_no_leftovers(&target, crash.location);
    }
    // Retry the installation, which may reuse the bytes received before the crash.
    install(dir);
    assert_eq!(
        uniform_value(&open(&target, Journal::Off), crash.location),
        "new",
        "{}",
        crash.location
    );
    assert_no_leftovers(&target, crash.location);
    assert_eq!(
        file_names(&target.join("incoming")),
        Vec::<String>::new(),
        "{}",
        crash.location
    );
}

fn copy_then_remove(dir: &Path) {
    let copies = RocksDirectory::new(dir.join("copies")).expect("created");
    let source = open(&dir.join("source"), Journal::Off);
    copies.copy(&source, "kept").expect("copied");
    ack(0);
    copies.copy(&source, "expired").expect("copied");
    copies.remove("expired").expect("removed");
}

/// A complete copy outlives its source, and only then counts toward the size of the directory.
fn check_copies(dir: &Path, crash: &CrashReport<'_>) {
    let copies = RocksDirectory::new(dir.join("copies")).expect("opened");
    let size_while_shared = copies.size_bytes();
    fs::remove_dir_all(dir.join("source")).expect("removed");
    if crash.tag == "kv.17" {
        assert_eq!(copies.list().expect("listed"), ["kept"]);
        assert!(copies.size_bytes() > size_while_shared);
    }
    match copies.open_copy("kept") {
        Ok(copy) => assert_eq!(uniform_value(copy.as_ref(), crash.location), "old"),
        Err(error) => assert_eq!(crash.acked, None, "{}: {error}", crash.location),
    }
}

fn copy_dir(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_dir(&entry.path(), &target)?;
        } else {
            fs::copy(entry.path(), target)?;
        }
    }
    Ok(())
}

/// The entry point of the child process. It does nothing in a normal test run.
#[test]
fn child() {
    let Some(dir) = std::env::var_os(DIR_ENV_VAR).map(PathBuf::from) else {
        return;
    };
    let name = dir.file_name().expect("a name");
    let scenario = SCENARIOS
        .iter()
        .find(|scenario| name == scenario.name)
        .expect("a scenario");
    (scenario.workload)(&dir);
}

/// Runs `scenario` once per occurrence of `tag`, crashing at that occurrence. Returns the number of
/// occurrences.
fn crash_at_each_occurrence(scenario: &Scenario, prepared: &Path, tag: &str) -> usize {
    for occurrence in 1.. {
        let dir = tempfile::tempdir().expect("a directory");
        let dir = dir.path().join(scenario.name);
        copy_dir(prepared, &dir).expect("copied");
        let mut command = Command::new(std::env::current_exe().expect("a test binary"));
        command
            .args(["crash_points::child", "--exact", "--nocapture"])
            .env(DIR_ENV_VAR, &dir);
        let crash_point = format!("{tag}#{occurrence}");
        let Some(stdout) = run_until_crash(&mut command, &crash_point) else {
            return occurrence - 1;
        };
        let mut acks = stdout
            .lines()
            .filter_map(|line| line.rsplit_once("ack ")?.1.parse().ok());
        let description = format!("{} of {}", crash_point, scenario.name);
        (scenario.check)(
            &dir,
            &CrashReport {
                tag,
                location: &description,
                acked: acks.next_back(),
            },
        );
    }
    0
}

#[test]
fn store_recovers_from_every_crash_point() {
    let tags: BTreeSet<&str> = SOURCES.into_iter().flat_map(tags_in).collect();
    let mut crossed = BTreeSet::new();
    let mut crashes = 0;
    for scenario in &SCENARIOS {
        let prepared = tempfile::tempdir().expect("a directory");
        (scenario.prepare)(prepared.path());
        for tag in &tags {
            let occurrences = crash_at_each_occurrence(scenario, prepared.path(), tag);
            if occurrences > 0 {
                crossed.insert(*tag);
            }
            crashes += occurrences;
        }
    }
    for tag in &crossed {
        println!("{CROSSED}{tag}");
    }
    assert_eq!(crossed, tags);
    assert!(crashes > 50, "only {crashes} crashes were tested");
}
