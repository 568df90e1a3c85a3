//! Runs openraft's storage test suite on RocksDB. The consensus crate runs the same suite on
//! `SimKv`, so this test detects differences between the two.

use std::sync::Arc;

use pacsvault_consensus::suite::{Stores, storage_suite};
use pacsvault_kv::{Options, RocksKv};
use pacsvault_runtime::TokioEnv;

/// The block cache is small, because the suite opens dozens of stores and writes little data.
const CACHE_BYTES: usize = 1 << 20;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn openraft_storage_suite_passes_on_rocksdb() {
    let create_stores = || {
        let dir = tempfile::tempdir().expect("a temporary directory is created");
        let open = |name: &str, options: Options| {
            let store = RocksKv::open(
                &dir.path().join(name),
                options.with_block_cache_bytes(CACHE_BYTES),
            );
            Arc::new(store.expect("a new store opens"))
        };
        Stores {
            log: open("log", Options::log()),
            state: open("state", Options::state()),
            guard: Box::new(dir),
        }
    };
    storage_suite(TokioEnv::current(), create_stores)
        .await
        .expect("the suite passes");
}
