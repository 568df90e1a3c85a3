use std::{
    collections::{BTreeMap, BTreeSet},
    process::Command,
};

use pacsvault_ports::crash::{CROSSED, run_until_crash, tags_in};

use super::*;

type Constructor = fn(&Path) -> PendingFile;

/// The constructors of both kinds of pending file. Every file system supports at least one of them.
const CONSTRUCTORS: [(&str, Constructor); 2] = [
    ("unnamed", |dir| {
        PendingFile::unnamed(dir, 0o644).expect("the file system supports O_TMPFILE")
    }),
    ("named", |dir| {
        PendingFile::named(dir, 0o644).expect("the file is created")
    }),
];

fn read_all_files(dir: &Path) -> BTreeMap<String, Vec<u8>> {
    let entries = fs::read_dir(dir)
        .expect("listed")
        .map(|entry| entry.expect("an entry"));
    let name = |entry: &fs::DirEntry| entry.file_name().into_string().expect("the name is UTF-8");
    entries
        .map(|entry| (name(&entry), fs::read(entry.path()).expect("readable")))
        .collect()
}

#[test]
fn pending_files_with_similar_names_do_not_interfere() {
    for (kind, create) in CONSTRUCTORS {
        let dir = tempfile::tempdir().expect("a directory");
        let long_name = "n".repeat(255);
        let names = ["x", "x.part", "x.tmp", ".x.part", long_name.as_str()];
        // All files are pending at the same time.
        let mut pending_files: Vec<(&str, PendingFile)> = names
            .iter()
            .map(|name| (*name, create(dir.path())))
            .collect();
        for (name, pending) in &mut pending_files {
            pending.write_all(name.as_bytes()).expect("written");
        }
        for (name, pending) in pending_files {
            pending
                .publish(&dir.path().join(name), IfExists::Fail)
                .expect(name);
        }
        let expected = names
            .iter()
            .map(|name| ((*name).to_owned(), name.as_bytes().to_vec()))
            .collect();
        assert_eq!(read_all_files(dir.path()), expected, "{kind}");
    }
}

#[test]
fn existing_file_is_replaced_only_on_request() {
    for (kind, create) in CONSTRUCTORS {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("x");
        let publish =
            |bytes, if_exists| write_and_publish(create(dir.path()), &path, bytes, if_exists);
        publish(b"old", IfExists::Fail).expect(kind);
        let error = publish(b"new", IfExists::Fail).expect_err(kind);
        assert_eq!(error.kind(), io::ErrorKind::AlreadyExists, "{kind}");
        let mut second = create(dir.path());
        second.write_all(b"second").expect(kind);
        let PublishError {
            pending: second, ..
        } = second.publish(&path, IfExists::Fail).expect_err(kind);
        second
            .publish(&dir.path().join("y"), IfExists::Fail)
            .expect(kind);
        assert_eq!(fs::read(dir.path().join("y")).expect(kind), b"second");
        fs::remove_file(dir.path().join("y")).expect(kind);
        assert_eq!(
            read_all_files(dir.path()),
            BTreeMap::from([("x".to_owned(), b"old".to_vec())]),
            "{kind}"
        );
        publish(b"new", IfExists::Replace).expect(kind);
        drop(create(dir.path()));
        assert_eq!(
            read_all_files(dir.path()),
            BTreeMap::from([("x".to_owned(), b"new".to_vec())]),
            "{kind}"
        );
    }
}

/// Tests the fallback for file systems that support neither a non-replacing rename nor hard links.
#[test]
fn fallback_does_not_replace_existing_file() {
    let dir = tempfile::tempdir().expect("a directory");
    let publish = |name: &str| {
        let PendingFile(TempFile::Named(file)) =
            PendingFile::named(dir.path(), 0o644).expect("the file is created")
        else {
            panic!("expected a named file")
        };
        check_then_rename(file, &dir.path().join(name))
            .map(drop)
            .map_err(|error| error.error.kind())
    };
    assert_eq!(
        (publish("x"), publish("x")),
        (Ok(()), Err(io::ErrorKind::AlreadyExists))
    );
    // An invalid name is reported with its own error kind.
    assert_eq!(
        publish(&"n".repeat(256)),
        Err(io::ErrorKind::InvalidFilename)
    );
    assert_eq!(read_all_files(dir.path()).len(), 1);
}

#[test]
fn permissions_apply_from_creation() {
    let dir = tempfile::tempdir().expect("a directory");
    for (kind, pending) in [
        ("unnamed", PendingFile::unnamed(dir.path(), 0o600)),
        ("named", PendingFile::named(dir.path(), 0o600).ok()),
    ] {
        let pending = pending.expect(kind);
        let mode = || {
            pending
                .file()
                .metadata()
                .expect("the file exists")
                .permissions()
                .mode()
                & 0o777
        };
        assert_eq!(mode(), 0o600, "{kind}");
    }
}

const DIR_VARIABLE: &str = "PACSVAULT_FILES_TEST_DIR";
const VERSIONS: [&[u8]; 3] = [
    b"the first content",
    b"the second content, longer",
    b"the third",
];

/// The workload of the child processes in the crash test. It does nothing in a normal test run.
#[test]
fn crash_workload() {
    let Some(dir) = std::env::var_os(DIR_VARIABLE).map(PathBuf::from) else {
        return;
    };
    for (kind, create) in CONSTRUCTORS {
        for version in VERSIONS {
            write_and_publish(create(&dir), &dir.join(kind), version, IfExists::Replace)
                .expect("written");
            println!("ack {kind}");
        }
    }
}

#[test]
fn crash_leaves_either_old_or_new_content() {
    let tags = tags_in(include_str!("mod.rs"));
    let mut crossed = BTreeSet::new();
    for tag in &tags {
        for hit in 1.. {
            let dir = tempfile::tempdir().expect("a directory");
            let mut command = Command::new(std::env::current_exe().expect("a test binary"));
            command
                .args(["files::tests::crash_workload", "--exact", "--nocapture"])
                .env(DIR_VARIABLE, dir.path());
            let crash_at = format!("{tag}#{hit}");
            let Some(stdout) = run_until_crash(&mut command, &crash_at) else {
                break;
            };
            let mut files = read_all_files(dir.path());
            let acked: Vec<usize> = CONSTRUCTORS
                .iter()
                .map(|(kind, _)| {
                    stdout
                        .lines()
                        .filter(|line| line.ends_with(&format!("ack {kind}")))
                        .count()
                })
                .collect();
            // The process crashed during the write that followed its last acknowledgment.
            let interrupted_kind = if acked[0] < VERSIONS.len() { 0 } else { 1 };
            for (index, (kind, _)) in CONSTRUCTORS.iter().enumerate() {
                // At the last crash point, the file has already been published.
                let written =
                    acked[index] + usize::from(*tag == "files.4" && index == interrupted_kind);
                let expected = written.checked_sub(1).map(|last| VERSIONS[last].to_vec());
                assert_eq!(files.remove(*kind), expected, "{crash_at}: {kind}");
            }
            assert!(
                files.keys().all(|name| name.starts_with(TEMP_PREFIX)) && files.len() <= 1,
                "{crash_at}: {files:?}"
            );
            crossed.insert(*tag);
        }
    }
    for tag in &crossed {
        println!("{CROSSED}{tag}");
    }
    assert_eq!(crossed, tags);
}
