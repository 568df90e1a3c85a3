//! Tests that erasure removes a patient's bytes, by searching the raw files of real nodes.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, ensure};
use memchr::memmem;
use pacsvault_harness::output;
use pacsvault_ports::{crash::CRASH_AT, peer::ListScope};
use pacsvault_testkit::{TestCluster, WAIT_TIMEOUT};
use serde_json::Value;

const TMP: &str = env!("CARGO_TARGET_TMPDIR");
const ERASED_STUDY: &str = "2.25.7000000000009";
const KEPT_STUDY: &str = "2.25.7000000000001";
const NODES: [&str; 3] = ["a1", "b1", "c1"];
/// The node that is offline during the erasure.
const OFFLINE: &str = "c1";
/// The length of the byte strings that the test searches for. Encrypted details can be this short.
const NEEDLE_BYTES: usize = 8;

/// Runs a CLI command with the operator certificate. Returns whether it succeeded, and the last
/// line of its JSON output.
fn admin(cluster: &TestCluster, arguments: &str) -> anyhow::Result<(bool, Value)> {
    let result = cluster
        .processes
        .admin()
        .current_dir(&cluster.processes.dir)
        .args(arguments.split(' '))
        .arg("--json")
        .output()?;
    let stdout = String::from_utf8(result.stdout)?;
    let stderr = String::from_utf8_lossy(&result.stderr);
    let last = stdout
        .lines()
        .last()
        .with_context(|| format!("{arguments}: {stderr}"))?;
    Ok((result.status.success(), serde_json::from_str(last)?))
}

fn run_client(cluster: &TestCluster, arguments: &str) -> anyhow::Result<String> {
    let mut command = cluster.processes.client();
    output(
        command
            .current_dir(&cluster.processes.dir)
            .args(arguments.split(' ')),
    )
}

/// Reads all files under `dir`. Files that the node removes in the meantime are skipped.
fn read_files(dir: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        let path = entry.path();
        if path.is_dir() {
            files.extend(read_files(&path));
        } else if let Ok(bytes) = fs::read(&path) {
            files.push((path, bytes));
        }
    }
    files
}

/// Returns the files of `node` that contain any of `needles`, relative to the node's directory.
fn files_containing(cluster: &TestCluster, node: &str, needles: &[Vec<u8>]) -> BTreeSet<PathBuf> {
    let dir = cluster.processes.dir.join(node);
    read_files(&dir)
        .into_iter()
        .filter(|(_, bytes)| {
            needles
                .iter()
                .any(|needle| memmem::find(bytes, needle).is_some())
        })
        .filter_map(|(path, _)| Some(path.strip_prefix(&dir).ok()?.to_owned()))
        .collect()
}

/// Returns the last bytes of each wrapped key and encrypted attribute of a study in the catalog.
fn catalog_secrets(cluster: &TestCluster, study: &str) -> anyhow::Result<Vec<Vec<u8>>> {
    let client = cluster.client(false)?;
    let listing = client.list(ListScope::Study(study.parse()?), Vec::new());
    let mut needles = Vec::new();
    for version in cluster.runtime.block_on(listing)?.versions {
        let encryption = version.commit.encryption;
        for secret in [
            encryption.key,
            encryption.details,
            encryption.study,
            encryption.series,
        ] {
            needles.push(secret[secret.len() - NEEDLE_BYTES..].to_vec());
        }
    }
    Ok(needles)
}

/// Returns a part of the data of each shard of a study on a node, including uncommitted shards.
fn shard_bytes(cluster: &TestCluster, node: &str, study: &str) -> Vec<Vec<u8>> {
    let mut needles = Vec::new();
    for (_, bytes) in read_files(&cluster.processes.dir.join(node).join("volume")) {
        for start in memmem::find_iter(&bytes, b"PVSRECRD") {
            let header_bytes =
                usize::from(u16::from_le_bytes([bytes[start + 16], bytes[start + 17]]));
            let (header, data) = bytes[start..].split_at(header_bytes);
            if memmem::find(header, study.as_bytes()).is_some() {
                needles.push(data[1_000..1_000 + NEEDLE_BYTES].to_vec());
            }
        }
    }
    needles
}

fn search_files(cluster: &TestCluster, node: &str) -> Vec<PathBuf> {
    let files = read_files(&cluster.processes.dir.join(node).join("data/search"));
    // The file that detects disk stalls has constant content, and outlives every database.
    files
        .into_iter()
        .map(|(path, _)| path)
        .filter(|path| !path.ends_with("search/probe"))
        .collect()
}

/// Returns the node and the kind of each location that `status` reports as pending.
fn pending_locations(status: &Value) -> Vec<String> {
    let locations = status["locations"].as_array().into_iter().flatten();
    locations
        .filter(|location| location["state"] == "pending")
        .map(|location| format!("{} {}", location["node"], location["kind"]).replace('"', ""))
        .collect()
}

/// An attacker obtains the disks of a node and the keyring after a patient has been erased, and
/// looks for the shards and the wrapped keys in segment files, the Raft log and the catalog's
/// files. One node is offline during the erasure, and then crashes in the middle of its sweep.
#[test]
fn erasure_removes_shards_and_keys_from_raw_files() -> anyhow::Result<()> {
    let mut cluster = TestCluster::prepare(TMP, 3, 1)?;
    cluster.processes.set_volume_capacity("256MiB");
    cluster.processes.add_settings("[erasure]\ndelay = '1s'\n");
    cluster.processes.set_recovery_window("7s")?;
    cluster.processes.start(|_| true)?;
    cluster.initialize()?;
    cluster.run(|cluster| {
        run_client(cluster, "study generate kept --slices 3")?;
        run_client(cluster, "study generate erased --slices 2 --seed 9")?;
        run_client(cluster, "study put erased")?;
        run_client(cluster, "study put kept")?;
        // A write of the same content leaves shards that no catalog record refers to.
        let client = cluster.client(false)?;
        let listing = client.list(ListScope::Study(ERASED_STUDY.parse()?), Vec::new());
        let first = cluster.runtime.block_on(listing)?.versions.remove(0).commit;
        let content =
            bytes::Bytes::from(fs::read(cluster.processes.dir.join("erased/ct-0001.dcm"))?);
        let header = pacsvault_coordinator::PutHeader::new(first.key, &first.media_type);
        let source = pacsvault_client::Source::from(content);
        let duplicate = cluster
            .runtime
            .block_on(client.put(header, &source, &|_| {}))?;
        ensure!(!duplicate.created, "the second write must be a duplicate");
        cluster.wait_until_converged(WAIT_TIMEOUT)?;
        // A clean stop flushes the catalog of this node to table files.
        cluster
            .processes
            .stop(WAIT_TIMEOUT, |node| node.name == OFFLINE)?;
        cluster.wait_until(WAIT_TIMEOUT, "the search databases and a leader", || {
            let has_search = NODES
                .iter()
                .all(|node| !search_files(cluster, node).is_empty());
            Ok(has_search && cluster.leader().is_ok_and(|(_, leader)| leader != OFFLINE))
        })?;

        let kept_secrets = catalog_secrets(cluster, KEPT_STUDY)?;
        let mut needles = catalog_secrets(cluster, ERASED_STUDY)?;
        let mut old_search_files = Vec::new();
        for node in NODES {
            let found = files_containing(cluster, node, &needles);
            for dir in ["volume", "data/log"] {
                ensure!(
                    found.iter().any(|path| path.starts_with(dir)),
                    "{node}: {found:?}"
                );
            }
            old_search_files.extend(search_files(cluster, node));
        }
        let found = files_containing(cluster, OFFLINE, &needles);
        ensure!(
            ["data/state", "data/history"]
                .iter()
                .all(|dir| found.iter().any(|path| path.starts_with(dir))),
            "{found:?}"
        );
        let shards = NODES
            .map(|node| shard_bytes(cluster, node, ERASED_STUDY))
            .concat();
        ensure!(
            shards.len() == 3 * first.code.total(),
            "{} shards were found",
            shards.len()
        );
        needles.extend(shards);

        let status_command = format!("patient erasure-status {ERASED_STUDY}");
        let (succeeded, status) = admin(cluster, &status_command)?;
        ensure!(!succeeded && status["state"] == "not-erased", "{status}");
        let (succeeded, status) = admin(cluster, "patient erase --patient PHANTOM-9 --yes")?;
        ensure!(succeeded && status["state"] == "in-progress", "{status}");
        let expected_gone_at = status["expected_gone_at"].as_str();
        ensure!(expected_gone_at > status["erased_at"].as_str(), "{status}");

        cluster.wait_until(WAIT_TIMEOUT, "the running nodes to sweep", || {
            let (succeeded, status) = admin(cluster, &status_command)?;
            ensure!(!succeeded && status["state"] == "in-progress", "{status}");
            Ok(pending_locations(&status) == [format!("{OFFLINE} node")])
        })?;
        for node in NODES {
            let found = files_containing(cluster, node, &needles);
            ensure!(found.is_empty() == (node != OFFLINE), "{node}: {found:?}");
        }

        let set_environment = |cluster: &mut TestCluster, environment: Vec<(String, String)>| {
            let nodes = cluster.processes.nodes.iter_mut();
            for node in nodes.filter(|node| node.name == OFFLINE) {
                node.environment.clone_from(&environment);
            }
        };
        set_environment(cluster, vec![(CRASH_AT.to_owned(), "kv.15".to_owned())]);
        cluster.processes.start(|node| node.name == OFFLINE)?;
        let deadline = std::time::Instant::now() + WAIT_TIMEOUT;
        while cluster.processes.reap()?.is_empty() {
            ensure!(
                std::time::Instant::now() < deadline,
                "the node did not start its sweep"
            );
            std::thread::sleep(Duration::from_millis(100));
        }
        set_environment(cluster, Vec::new());
        cluster.processes.start(|node| node.name == OFFLINE)?;
        let (succeeded, status) = admin(cluster, &format!("{status_command} --wait --timeout 2m"))?;
        ensure!(succeeded && status["state"] == "complete", "{status}");

        for node in NODES {
            let found = files_containing(cluster, node, &needles);
            ensure!(found.is_empty(), "{node}: {found:?}");
            let found = files_containing(cluster, node, &kept_secrets);
            ensure!(
                found.iter().any(|path| path.starts_with("data/state")),
                "{node}: {found:?}"
            );
        }
        // The search databases are encrypted, so their raw bytes cannot be searched.
        ensure!(
            !old_search_files.iter().any(|path| path.exists()),
            "{old_search_files:?}"
        );

        // The other study, which shared the segments, and the evidence survive a crash of all
        // nodes.
        cluster.processes.kill(|_| true)?;
        cluster.processes.start(|_| true)?;
        cluster.wait_until_ready(WAIT_TIMEOUT)?;
        let (succeeded, status) = admin(cluster, &status_command)?;
        ensure!(succeeded && status["state"] == "complete", "{status}");
        run_client(cluster, &format!("study verify {KEPT_STUDY}"))?;
        run_client(cluster, &format!("study get {KEPT_STUDY} --out retrieved"))?;
        let (_, found) = admin(cluster, "find PatientID=PHANTOM-*")?;
        ensure!(found["StudyInstanceUID"] == KEPT_STUDY, "{found}");
        Ok(())
    })
}
