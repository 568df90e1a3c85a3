//! Tests that a rewrite removes overwritten and deleted values from the raw files.

use std::{fs, path::Path, thread};

use pacsvault_kv::{Options, RocksKv};
use pacsvault_ports::kv::{Batch, Change, Durability, Kv};

/// Returns a value that compression leaves intact.
fn value(name: &str) -> Vec<u8> {
    blake3::hash(name.as_bytes()).as_bytes().to_vec()
}

fn write(store: &RocksKv, change: Change) {
    let batch = Batch {
        changes: vec![change],
    };
    store.write(batch, Durability::Synced).expect("written");
}

fn put(store: &RocksKv, key: &str, name: &str) {
    write(store, Change::Put(key.into(), value(name)));
}

fn is_in_files(dir: &Path, name: &str) -> bool {
    let value = value(name);
    fs::read_dir(dir).expect("listed").any(|entry| {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            return is_in_files(&path, name);
        }
        let bytes = fs::read(path).expect("read");
        bytes.windows(value.len()).any(|window| window == value)
    })
}

#[test]
fn rewrite_replaces_every_file_despite_lookups() {
    let dir = tempfile::tempdir().expect("a directory");
    let options = Options::state().with_write_buffer_bytes(64 << 10);
    let store = RocksKv::open(dir.path(), options).expect("the store opens");
    let row_value = |number: u32, age: &str| value(&format!("{age} {number}"));
    for age in ["old", "new"] {
        for start in 0..3 {
            let changes = (start..9_000_u32)
                .step_by(3)
                .map(|number| Change::Put(number.to_be_bytes().into(), row_value(number, age)))
                .collect();
            store
                .write(Batch { changes }, Durability::Synced)
                .expect("written");
        }
        let are_removed = thread::scope(|scope| {
            let rewrite = scope.spawn(|| store.rewrite().expect("rewritten"));
            while !rewrite.is_finished() {
                store.get(&[0; 4]).expect("readable");
            }
            rewrite.join().expect("no panic")
        });
        assert!(are_removed());
    }
    drop(store);
    for number in (0..9_000).step_by(999) {
        assert!(
            !is_in_files(dir.path(), &format!("old {number}")),
            "{number}"
        );
    }
}

#[test]
fn rewrite_removes_old_values_from_all_files() {
    for options in [Options::log(), Options::state()] {
        let dir = tempfile::tempdir().expect("a directory");
        let store = RocksKv::open(dir.path(), options.clone()).expect("the store opens");
        let old_values = ["overwritten", "deleted", "range"];
        for name in old_values {
            put(&store, name, name);
        }
        put(&store, "kept", "kept");
        // The first rewrite moves the values to the last level, which RocksDB rarely compacts.
        drop(store.rewrite().expect("rewritten"));
        put(&store, "overwritten", "recent");
        put(&store, "overwritten", "new");
        write(&store, Change::Delete("deleted".into()));
        write(&store, Change::DeleteRange("r".into(), "s".into()));
        let checkpoint = store.checkpoint().expect("a checkpoint");
        put(&store, "unflushed", "unflushed");
        write(&store, Change::Delete("unflushed".into()));

        let are_removed = store.rewrite().expect("rewritten");
        assert!(!are_removed(), "the checkpoint still has the old files");
        drop((checkpoint, store));
        assert!(are_removed());
        for name in old_values.into_iter().chain(["recent", "unflushed"]) {
            assert!(!is_in_files(dir.path(), name), "{name}");
        }
        assert!(is_in_files(dir.path(), "kept"), "the search finds values");
        let store = RocksKv::reopen(dir.path(), options).expect("the store opens");
        let rows = store.scan(b"a", b"z", usize::MAX).expect("readable");
        assert_eq!(
            rows,
            [
                ("kept".into(), value("kept")),
                ("overwritten".into(), value("new"))
            ]
        );
    }
}
