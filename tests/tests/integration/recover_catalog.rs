//! Tests the recovery of last resort: rebuilding the catalog from the volumes after it was lost on
//! every node.

use std::{path::PathBuf, process::Command};

use anyhow::{Context, ensure};
use pacsvault_coordinator::PutHeader;
use pacsvault_harness::output;
use pacsvault_model::{catalog::command::Attribute, documents::DELETE_MARKER};
use pacsvault_testkit::{MANUAL_PACKING_CONFIG, TestCluster, WAIT_TIMEOUT, cluster::bin_dir};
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
fn visible_metadata(cluster: &TestCluster, packed_study: &str) -> anyhow::Result<Vec<String>> {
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
                "attributes",
            ];
            let mut description = fields.map(|field| stat[field].to_string()).join(" ");
            // A packed instance returns to its original write if that has not been collected yet.
            if name != packed_study {
                description += &format!(" {} {}", stat["coordinator"], stat["write_id"]);
            }
            descriptions.push(description);
        }
    }
    Ok(descriptions)
}

/// Runs a command with the gateway certificate in the directory of the cluster.
fn run_client(cluster: &TestCluster, line: &str) -> anyhow::Result<Vec<Value>> {
    let processes = &cluster.processes;
    json_rows(
        processes
            .client()
            .current_dir(&processes.dir)
            .args(line.split(' ')),
    )
}

/// Generates a study in `dir`, stores it, and returns its UID.
fn store_study(cluster: &TestCluster, dir: &str, options: &str) -> anyhow::Result<String> {
    let generated = run_client(cluster, &format!("study generate {dir} {options}"))?;
    run_client(cluster, &format!("study put {dir}"))?;
    Ok(generated[0]["study"].as_str().context("a UID")?.to_owned())
}

/// Changes a pixel of the first slice in `dir`, and stores the slice as a new version.
fn store_new_version(cluster: &TestCluster, dir: &str) -> anyhow::Result<()> {
    let name = format!("{dir}/ct-0001.dcm");
    let path = cluster.processes.dir.join(&name);
    let mut bytes = std::fs::read(&path)?;
    let pixel = bytes.last_mut().context("a pixel")?;
    *pixel = pixel.wrapping_add(1);
    std::fs::write(path, bytes)?;
    run_client(cluster, &format!("study put {name}")).map(drop)
}

#[test]
fn lost_catalog_is_rebuilt_from_volumes() -> anyhow::Result<()> {
    let mut cluster = TestCluster::prepare(TMP, 3, 1)?;
    cluster.processes.add_settings(MANUAL_PACKING_CONFIG);
    cluster.processes.start(|_| true)?;
    cluster.initialize()?;
    cluster.run(|cluster| {
        let dir = cluster.processes.dir.clone();
        let note = dir.join("note.txt");
        // The first slice gets a packed version between two loose ones.
        let packed_study = store_study(cluster, "packed", "--seed 1 --slices 6 --frames 20")?;
        store_new_version(cluster, "packed")?;
        output(cluster.processes.admin().args(["storage", "pack", "run"]))?;
        store_new_version(cluster, "packed")?;
        // This study is imported as a pack, so only its manifest describes the first versions.
        let imported_study = store_study(cluster, "imported", "--seed 2 --slices 32 --frames 0")?;
        store_new_version(cluster, "imported")?;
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
        let before = visible_metadata(cluster, &packed_study)?;
        ensure!(
            before.len() == (6 + 1 + 2) + (32 + 1) + 2 + 2 + 2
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
        ensure!(
            visible_metadata(cluster, &packed_study).is_err(),
            "access must be denied"
        );
        for subject in ["operator/admin", "gateway/demo"] {
            let grant = ["access", "grant", subject, "reader", "curator"];
            output(cluster.processes.admin().args(grant))?;
        }
        // Any content after the first may have been refused, so an operator must choose.
        let download = format!("study get {imported_study} --out withheld");
        ensure!(run_client(cluster, &download).is_err());
        let compare = format!("{download} --original --all-versions");
        output(
            cluster
                .processes
                .admin()
                .current_dir(&dir)
                .args(compare.split(' ')),
        )?;
        let rewind = |arguments: &[&str]| {
            json_rows(
                cluster
                    .processes
                    .admin()
                    .args(["cluster", "rewind"])
                    .args(arguments),
            )
        };
        let grant = "access grant operator/admin curator --all-tenants --unattended";
        output(cluster.processes.admin().args(grant.split(' ')))?;
        let items = rewind(&["list"])?;
        ensure!(items.len() == 3, "{items:#?}");
        for item in items {
            rewind(&["replay", &item["item"].to_string(), "--yes"])?;
        }
        let after = visible_metadata(cluster, &packed_study)?;
        ensure!(before == after, "before: {before:#?}\nafter: {after:#?}");
        cluster.wait_until_ready(WAIT_TIMEOUT)?;
        for (group, name) in [("study", "1.2.3"), ("object", "@backups")] {
            output(cluster.processes.admin().args([group, "verify", name]))?;
        }
        for study in [&packed_study, &imported_study] {
            // The download checks each version against its digest.
            run_client(
                cluster,
                &format!("study get {study} --original --all-versions --out {study}"),
            )?;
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
