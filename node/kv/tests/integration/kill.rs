//! Kills a child process at arbitrary moments, and checks that its acknowledged writes survive.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::{
    io::{BufRead, BufReader, Write},
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use pacsvault_kv::{Journal, Options, RocksKv};
use pacsvault_ports::kv::{Batch, Checkpoint, Durability, InstallError, Kv};

const DIR_ENV_VAR: &str = "PACSVAULT_KV_TEST_DIR";
const ROUNDS: u64 = 20;

fn options(journal: Journal) -> Options {
    let options = if journal == Journal::Synced {
        Options::log()
    } else {
        Options::state()
    };
    // Use small buffers, so that memtables are constantly flushed in the background.
    options
        .with_block_cache_bytes(1 << 20)
        .with_write_buffer_bytes(64 << 10)
}

fn next_row_number(store: &dyn Kv) -> u64 {
    store
        .get(b"last")
        .unwrap()
        .map_or(0, |last| u64::from_be_bytes(last.try_into().unwrap()) + 1)
}

fn row(number: u64) -> (Vec<u8>, Vec<u8>) {
    let length = usize::try_from(number.wrapping_mul(2_654_435_761) % 700).unwrap();
    (
        [b"n".as_slice(), &number.to_be_bytes()].concat(),
        vec![number.to_be_bytes()[7]; length],
    )
}

fn write_forever(dir: &Path, journal: Journal) {
    let store = RocksKv::open(dir, options(journal)).unwrap();
    let mut out = std::io::stdout();
    for number in next_row_number(&store)..u64::MAX {
        let (key, value) = row(number);
        let mut batch = Batch::default();
        batch.put(key, value);
        batch.put(b"last".to_vec(), number.to_be_bytes());
        let synced = match journal {
            Journal::Synced => number % 4 == 3,
            Journal::Off => false,
        };
        store
            .write(
                batch,
                if synced {
                    Durability::Synced
                } else {
                    Durability::Buffered
                },
            )
            .unwrap();
        let flushed = journal == Journal::Off && number % 50 == 49;
        if flushed {
            store.flush().unwrap();
        }
        if synced || flushed {
            writeln!(out, "ack {number}").unwrap();
            out.flush().unwrap();
        }
    }
}

fn install(store: &RocksKv, id: &str, checkpoint: &dyn Checkpoint) -> Result<(), InstallError> {
    let mut install = store.begin_install(id)?;
    for file in checkpoint.files() {
        let offset = install.received(&file.name)?;
        install.write(
            &file.name,
            offset,
            &checkpoint.read(&file.name, offset, usize::MAX)?,
        )?;
    }
    install.finish(checkpoint.files())
}

fn install_forever(dir: &Path) {
    let store = RocksKv::open(&dir.join("target"), options(Journal::Off)).unwrap();
    let checkpoints = ["a", "b"].map(|name| {
        let source = RocksKv::open(&dir.join(name), options(Journal::Off)).unwrap();
        let mut batch = Batch::default();
        for number in 0..300_u32 {
            batch.put(number.to_be_bytes(), name);
        }
        source.write(batch, Durability::Buffered).unwrap();
        source.checkpoint().unwrap()
    });
    let mut out = std::io::stdout();
    let first = usize::from(store.get(&0_u32.to_be_bytes()).unwrap().as_deref() == Some(b"a"));
    for round in first.. {
        let checkpoint = &checkpoints[round % 2];
        // An earlier process may have received part of a different checkpoint under this ID.
        // Verification discards those files, and the retry sends them again.
        while let Err(error) = install(&store, &round.to_string(), checkpoint.as_ref()) {
            assert!(matches!(error, InstallError::Invalid(_)), "{error}");
        }
        writeln!(out, "ack {}", round % 2).unwrap();
        out.flush().unwrap();
    }
}

/// The entry point of the child process. It does nothing in a normal test run.
#[test]
fn child() {
    let Some(dir) = std::env::var_os(DIR_ENV_VAR).map(PathBuf::from) else {
        return;
    };
    match dir.file_name().unwrap().to_str().unwrap() {
        "journal" => write_forever(&dir, Journal::Synced),
        "no-journal" => write_forever(&dir, Journal::Off),
        _ => install_forever(&dir),
    }
}

/// Starts the child process in `dir`, and kills it after `acks` acknowledgments. Returns the last
/// number that it acknowledged.
fn kill_after_acks(dir: &Path, acks: u64) -> u64 {
    let mut child = Command::new(std::env::current_exe().unwrap())
        .args(["kill::child", "--exact", "--nocapture"])
        .env(DIR_ENV_VAR, dir)
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let mut ack_count = 0;
    let mut last = None;
    for line in BufReader::new(child.stdout.take().unwrap()).lines() {
        // The test harness may print its own text at the start of the line.
        let line = line.unwrap();
        if let Some((_, number)) = line.rsplit_once("ack ") {
            last = Some(number.parse().unwrap());
            ack_count += 1;
            if ack_count == acks {
                // The child keeps running until the signal arrives, so it dies at an arbitrary
                // point. The loop continues to read its remaining acknowledgments.
                child.kill().unwrap();
            }
        }
    }
    child.wait().unwrap();
    last.expect("the child acknowledged at least one write")
}

/// Returns a deterministic pseudorandom number in `1..=max`.
fn pseudorandom(round: u64, max: u64) -> u64 {
    round.wrapping_add(1).wrapping_mul(0x9e37_79b9_7f4a_7c15) % max + 1
}

fn acknowledged_writes_survive(name: &str, journal: Journal, max_acks: u64) {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path().join(name);
    for round in 0..ROUNDS {
        let acked = kill_after_acks(&dir, pseudorandom(round, max_acks));
        let store = RocksKv::open(&dir, options(journal)).unwrap();
        let count = next_row_number(&store);
        assert!(
            count > acked,
            "round {round}: {acked} was acknowledged, only {count} rows were recovered"
        );
        let rows = store.scan(b"n", b"o", usize::MAX).unwrap();
        assert!(
            rows.into_iter().eq((0..count).map(row)),
            "round {round}: not a prefix"
        );
    }
}

#[test]
fn synced_writes_survive_kill_and_form_a_prefix() {
    acknowledged_writes_survive("journal", Journal::Synced, 200);
}

#[test]
fn flushed_writes_survive_kill_and_form_a_prefix() {
    acknowledged_writes_survive("no-journal", Journal::Off, 12);
}

#[test]
fn killed_install_leaves_old_or_new_data() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path().join("install");
    for round in 0..ROUNDS / 2 {
        let acked = kill_after_acks(&dir, pseudorandom(round, 5));
        let store = RocksKv::open(&dir.join("target"), options(Journal::Off)).unwrap();
        let rows = store.scan(&[], &[0xff; 5], usize::MAX).unwrap();
        assert_eq!(rows.len(), 300, "round {round}, acknowledged {acked}");
        assert!(
            rows.iter().all(|(_, value)| value == &rows[0].1),
            "round {round}: old and new rows are mixed"
        );
    }
}
