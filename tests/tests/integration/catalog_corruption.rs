//! Corrupts the catalog and the Raft log of a node. The node must receive a new replica, and keep
//! its identity and its volumes.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Instant,
};

use anyhow::{Context, ensure};
use pacsvault_testkit::{
    LoadConfig, Scenario, TestCluster, WAIT_TIMEOUT, health,
    runbook::{run_runbook, start_with_simulated_hosts},
};

const TMP: &str = env!("CARGO_TARGET_TMPDIR");
/// The node that the runbook uses as its example.
const NODE: &str = "c1";

/// Returns the entries of `dir` whose names contain `pattern`.
fn find_entries(dir: &Path, pattern: &str) -> anyhow::Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().contains(pattern) {
            paths.push(entry.path());
        }
    }
    Ok(paths)
}

/// Stops the node, flips three bytes in each matching file of `store`, and starts the node.
fn restart_with_corrupt_files(
    cluster: &mut TestCluster,
    store: &Path,
    pattern: &str,
) -> anyhow::Result<()> {
    cluster
        .processes
        .stop(WAIT_TIMEOUT, |node| node.name == NODE)?;
    let generation = find_entries(store, "gen-")?
        .pop()
        .context("the store has no generation")?;
    let files = find_entries(&generation, pattern)?;
    ensure!(!files.is_empty(), "the store has no {pattern} file");
    for path in files {
        let mut bytes = fs::read(&path)?;
        let offset = bytes.len() / 3;
        for byte in &mut bytes[offset..offset + 3] {
            *byte ^= 0xff;
        }
        fs::write(path, bytes)?;
    }
    cluster.processes.start(|node| node.name == NODE)
}

/// Waits until the node has completed `count` replacements and is a voter again.
fn wait_for_replacements(
    cluster: &TestCluster,
    data_dir: &Path,
    count: usize,
) -> anyhow::Result<()> {
    let started_at = Instant::now();
    let quarantine = data_dir.join("quarantine");
    cluster.wait_until(WAIT_TIMEOUT, "the old replica to be removed", || {
        Ok(find_entries(&quarantine, "removed-")?.len() == count
            && find_entries(&quarantine, "kept-")?.is_empty())
    })?;
    cluster.wait_until_ready(WAIT_TIMEOUT)?;
    eprintln!("replacement {count} took {:?}", started_at.elapsed());
    Ok(())
}

/// Flipped bytes in a table file must neither prevent the node from starting nor cost it its
/// volumes.
#[test]
fn node_with_corrupt_replica_keeps_its_volumes() -> anyhow::Result<()> {
    let cluster = start_with_simulated_hosts(TestCluster::prepare(TMP, 3, 1)?)?;
    Scenario::new(cluster)?.run(|scenario| {
        scenario.start_load(LoadConfig {
            large_per_mille: 0,
            pause_ms: 100,
            attributes_bytes: 8 << 10,
            ..LoadConfig::default()
        });
        scenario
            .load()
            .wait_for_acks(30, WAIT_TIMEOUT, "before the corruption")?;
        scenario.stop_load()?;
        let cluster = &mut scenario.cluster;
        cluster.wait_until_converged(WAIT_TIMEOUT)?;
        let data_dir = cluster.processes.dir.join(NODE).join("data");
        // The file contains the node ID, the incarnation and the volume IDs.
        let identity = fs::read_to_string(data_dir.join("identity.toml"))?;

        restart_with_corrupt_files(cluster, &data_dir.join("state"), ".sst")?;
        wait_for_replacements(cluster, &data_dir, 1)?;

        // RocksDB cannot open a database whose `CURRENT` file is corrupt.
        restart_with_corrupt_files(cluster, &data_dir.join("log"), "CURRENT")?;
        wait_for_replacements(cluster, &data_dir, 2)?;

        // A missing store may only be unmounted, so an operator must request its replacement.
        cluster.processes.kill(|node| node.name == NODE)?;
        fs::remove_dir_all(data_dir.join("state"))?;
        run_runbook(cluster, "catalog-corruption", &[])?;
        wait_for_replacements(cluster, &data_dir, 3)?;

        health::wait_for_check(cluster, "catalog-replicas", "ok")?;
        ensure!(fs::read_to_string(data_dir.join("identity.toml"))? == identity);
        scenario.settle_and_check()
    })
}
