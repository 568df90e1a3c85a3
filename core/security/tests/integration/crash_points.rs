//! Crash tests for CA creation. After a crash, every published file must be complete, a certificate
//! must have its key, and an incomplete creation must succeed when it is retried after any orphaned
//! key has been moved away.

use std::{
    collections::BTreeSet,
    fs,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::Command,
};

use pacsvault_model::ids::WallMillis;
use pacsvault_ports::crash::{CROSSED, run_until_crash, tags_in};
use pacsvault_security::{Authority, Error};

const DIR_ENV_VAR: &str = "PACSVAULT_PKI_TEST_DIR";
const NOW: WallMillis = WallMillis(1_800_000_000_000);

/// The entry point of the child processes that crash. It does nothing when run as an ordinary test.
#[test]
fn child() {
    if let Some(dir) = std::env::var_os(DIR_ENV_VAR).map(PathBuf::from) {
        Authority::create(&dir, NOW).expect("create the CA");
        println!("reported success");
    }
}

fn file_names(dir: &Path) -> BTreeSet<String> {
    let entries = fs::read_dir(dir).expect("list the directory");
    entries
        .map(|entry| {
            entry
                .expect("an entry")
                .file_name()
                .into_string()
                .expect("a name")
        })
        .collect()
}

/// Checks that the files left by a crash satisfy the invariants of `pki.rs`.
fn check_after_crash(dir: &Path, crash_point: &str) {
    let files = file_names(dir);
    for name in files.iter().filter(|name| name.contains("key")) {
        let mode = fs::metadata(dir.join(name))
            .expect("the file exists")
            .permissions()
            .mode();
        assert_eq!(mode & 0o777, 0o600, "{crash_point}: {name}");
    }
    let has_key = files.contains("ca.key");
    let has_certificate = files.contains("ca.pem");
    assert!(
        has_key || !has_certificate,
        "{crash_point}: a certificate without its key"
    );
    if has_key {
        let text = fs::read_to_string(dir.join("ca.key")).expect("read the key");
        assert!(
            text.trim_end().ends_with("-----END PRIVATE KEY-----"),
            "{crash_point}: the key is incomplete"
        );
        assert!(
            matches!(Authority::create(dir, NOW), Err(Error::Exists { .. })),
            "{crash_point}: the key was overwritten"
        );
        assert_eq!(
            fs::read_to_string(dir.join("ca.key")).expect("read the key"),
            text
        );
    }
    if has_key && has_certificate {
        Authority::open(dir).expect("the key and certificate are complete and match");
        return;
    }
    // Follow the advice in the error message: move the orphaned key away and retry.
    if has_key {
        fs::rename(dir.join("ca.key"), dir.join("moved")).expect("move the key");
    }
    let created = Authority::create(dir, NOW).expect("the retry succeeds");
    assert_eq!(
        Authority::open(dir).expect("load the CA").cluster(),
        created.cluster()
    );
    let leftovers = file_names(dir)
        .into_iter()
        .filter(|name| !["ca.key", "ca.pem", "moved"].contains(&name.as_str()));
    assert_eq!(
        leftovers.count(),
        0,
        "{crash_point}: unexpected files remain"
    );
}

#[test]
fn ca_creation_is_crash_safe() {
    let mut tags = tags_in(include_str!("../../src/pki.rs"));
    // Every file write passes these crash points. `files.3` is reached only when a file is
    // replaced.
    tags.extend(["files.1", "files.2", "files.4"]);
    let mut crossed = BTreeSet::new();
    for tag in &tags {
        for occurrence in 1.. {
            let dir = tempfile::tempdir().expect("a directory");
            let dir = dir.path().join("pki");
            let mut command = Command::new(std::env::current_exe().expect("a test binary"));
            command
                .args(["crash_points::child", "--exact", "--nocapture"])
                .env(DIR_ENV_VAR, &dir);
            let crash_point = format!("{tag}#{occurrence}");
            let Some(output) = run_until_crash(&mut command, &crash_point) else {
                break;
            };
            assert!(!output.contains("reported success"), "{crash_point}");
            check_after_crash(&dir, &crash_point);
            crossed.insert(*tag);
        }
    }
    for tag in &crossed {
        println!("{CROSSED}{tag}");
    }
    assert_eq!(crossed, tags);
}
