//! Tests the recovery of last resort: rebuilding the catalog from the volumes after it was lost on
//! every node.

use std::{path::PathBuf, process::Command};

use anyhow::{Context, ensure};
use pacsvault_coordinator::PutHeader;
use pacsvault_harness::output;
use pacsvault_model::{catalog::command::Attribute, documents::DELETE_MARKER};
use pacsvault_testkit::{TestCluster, WAIT_TIMEOUT, cluster::bin_dir};
use serde_json::Value;

const TMP: &str = env!("CARGO_TARGET_TMPDIR");

/// Runs a command with `--json` and parses each line of its output.
fn json_rows(command: &mut Command) -> anyhow::Result<Vec<Value>> {
    output(command.arg("--json"))?
        .lines()
        .map(|line| Ok(serde_json::from_str(line)?))
        .collect()
}

/// Returns the user-visible metadata of every version, including its digest, writer and attributes.
fn visible_metadata(cluster: &TestCluster) -> anyhow::Result<Vec<String>> {
    let client = || cluster.processes.client();
    let mut descriptions = Vec::new();
    for collection in json_rows(client().arg("ls"))? {
        let name = match (&collection["study"], &collection["bucket"]) {
            (Value::String(study), _) => study.clone(),
            (_, bucket) => format!("@{}", bucket.as_str().context("a study or a bucket")?),
        };
        for version in json_rows(client().args(["ls", &name, "--versions"]))? {
            let key = version["key"].as_str().context("a key")?;
            let number = version["version"].to_string();
            let stat =
                json_rows(client().args(["object", "stat", key, "--version", &number]))?.remove(0);
            let fields = [
                "key",
                "version",
                "digest",
                "size_bytes",
                "media_type",
                "coordinator",
                "attributes",
                "write_id",
            ];
            descriptions.push(fields.map(|field| stat[field].to_string()).join(" "));
        }
    }
    Ok(descriptions)
}

#[test]
fn lost_catalog_is_rebuilt_from_volumes() -> anyhow::Result<()> {
    TestCluster::start(TMP, 3, 1)?.run(|cluster| {
        let dir = cluster.processes.dir.clone();
        let study = dir.join("study");
        let note = dir.join("note.txt");
        output(
            cluster
                .processes
                .client()
                .args(["study", "generate"])
                .arg(&study)
                .args(["--slices", "6", "--frames", "20"]),
        )?;
        output(
            cluster
                .processes
                .client()
                .args(["study", "put"])
                .arg(&study),
        )?;
        for text in ["first", "second"] {
            std::fs::write(&note, text)?;
            output(
                cluster
                    .processes
                    .client()
                    .args(["object", "put"])
                    .arg(&note)
                    .args(["--study", "1.2.3"]),
            )?;
            output(
                cluster
                    .processes
                    .client()
                    .args(["object", "put"])
                    .arg(&note)
                    .args(["--bucket", "backups", "--name", "2026/note"]),
            )?;
        }
        // Write as the S3 server does: an empty object with the maximum amount of metadata,
        // followed by a delete marker.
        let client = cluster.client(false)?;
        for (media_type, length) in [("text/plain", 2_500), (DELETE_MARKER, 1)] {
            let mut header = PutHeader::new("main/@backups/empty".parse()?, media_type);
            header.attributes.push(Attribute {
                tag: 0x0009_1001,
                value: "m".repeat(length),
            });
            cluster
                .runtime
                .block_on(client.coordinator().put(header, bytes::Bytes::new()))?;
        }
        let before = visible_metadata(cluster)?;
        ensure!(
            before.len() == 6 + 1 + 2 + 2 + 2
                && before
                    .iter()
                    .any(|description| description.contains("PatientName")),
            "{before:#?}"
        );

        let node_binary = bin_dir()?.join("pacsvault-node");
        let recover = |config: &PathBuf| {
            let mut command = Command::new(&node_binary);
            command.arg("--config").arg(config).arg("recover-catalog");
            command
        };
        let inventories: Vec<PathBuf> = cluster
            .processes
            .nodes
            .iter()
            .map(|node| dir.join(&node.name).with_extension("inventory"))
            .collect();
        let while_running = recover(&cluster.processes.nodes[0].config_path)
            .arg("--inventory")
            .arg(&inventories[0])
            .arg("--yes")
            .output()?;
        ensure!(
            !while_running.status.success(),
            "recovery must fail while the node is running"
        );
        cluster.processes.stop(WAIT_TIMEOUT, |_| true)?;
        for (node, inventory) in cluster.processes.nodes.iter().zip(&inventories) {
            // The node still has a catalog, so discarding it requires `--yes`.
            let unconfirmed = recover(&node.config_path)
                .arg("--inventory")
                .arg(inventory)
                .output()?;
            ensure!(
                !unconfirmed.status.success() && !inventory.exists(),
                "{unconfirmed:?}"
            );
            output(
                recover(&node.config_path)
                    .arg("--inventory")
                    .arg(inventory)
                    .arg("--yes"),
            )?;
        }
        let incomplete_recovery = recover(&cluster.processes.nodes[0].config_path)
            .arg("--from")
            .args(&inventories[1..])
            .output()?;
        ensure!(
            !incomplete_recovery.status.success(),
            "recovery must fail without this node's inventory"
        );
        let incomplete_recovery = recover(&cluster.processes.nodes[0].config_path)
            .arg("--from")
            .args(&inventories[..2])
            .output()?;
        ensure!(
            !incomplete_recovery.status.success(),
            "recovery must fail without another node's inventory"
        );
        let recovery = recover(&cluster.processes.nodes[0].config_path)
            .arg("--from")
            .args(&inventories)
            .output()?;
        let stderr = String::from_utf8_lossy(&recovery.stderr);
        ensure!(
            recovery.status.success() && !stderr.contains("ERROR") && !stderr.contains("WARN"),
            "{recovery:?}"
        );

        cluster.processes.start(|_| true)?;
        cluster.wait_until(WAIT_TIMEOUT, "all nodes to be members again", || {
            Ok(cluster
                .statuses()
                .values()
                .filter(|status| status.voters.len() == 3)
                .count()
                == 3)
        })?;
        // The policy is lost, and the recovered cluster denies all access to data.
        ensure!(visible_metadata(cluster).is_err(), "access must be denied");
        for subject in ["operator/admin", "gateway/demo"] {
            let grant = ["access", "grant", subject, "reader", "curator"];
            output(cluster.processes.admin().args(grant))?;
        }
        let after = visible_metadata(cluster)?;
        ensure!(before == after, "before: {before:#?}\nafter: {after:#?}");
        cluster.wait_until_ready(WAIT_TIMEOUT)?;
        for (group, name) in [("study", "1.2.3"), ("object", "@backups")] {
            output(cluster.processes.admin().args([group, "verify", name]))?;
        }
        let download = dir.join("back");
        output(
            cluster
                .processes
                .client()
                .args(["object", "get", "@backups/2026/note", "--out"])
                .arg(&download),
        )?;
        ensure!(
            std::fs::read(&download)? == b"second",
            "the content that was read differs"
        );
        Ok(())
    })
}
