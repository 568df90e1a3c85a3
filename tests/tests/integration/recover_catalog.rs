//! The last resort: the catalog is lost on every node, and made again from the volumes.

use std::{path::PathBuf, process::Command};

use anyhow::{Context, ensure};
use pacsvault_coordinator::PutHeader;
use pacsvault_harness::output;
use pacsvault_model::{catalog::command::Attribute, documents::DELETE_MARKER};
use pacsvault_testkit::{PATIENCE, TestCluster, cluster::bin_dir};
use serde_json::Value;

const TMP: &str = env!("CARGO_TARGET_TMPDIR");

/// What a command prints as rows of JSON.
fn rows(command: &mut Command) -> anyhow::Result<Vec<Value>> {
    output(command.arg("--json"))?.lines().map(|line| Ok(serde_json::from_str(line)?)).collect()
}

/// All that people see of what is stored: every version, with its time, content and writer, and attributes.
fn seen(bed: &TestCluster) -> anyhow::Result<Vec<String>> {
    let client = || bed.cluster.client();
    let mut seen = Vec::new();
    for collection in rows(client().arg("ls"))? {
        let name = match (&collection["study"], &collection["bucket"]) {
            (Value::String(study), _) => study.clone(),
            (_, bucket) => format!("@{}", bucket.as_str().context("a study or a bucket")?),
        };
        for version in rows(client().args(["ls", &name, "--versions"]))? {
            let (key, number) = (version["key"].as_str().context("a key")?, version["version"].to_string());
            let head = rows(client().args(["object", "stat", key, "--version", &number]))?.remove(0);
            let facts =
                ["key", "version", "digest", "size_bytes", "media_type", "coordinator", "attributes", "instance"];
            seen.push(facts.map(|fact| head[fact].to_string()).join(" "));
        }
    }
    Ok(seen)
}

#[test]
fn a_catalog_that_is_lost_everywhere_is_made_again_from_the_volumes() -> anyhow::Result<()> {
    TestCluster::running(TMP, 3, 1)?.run(|bed| {
        let dir = bed.cluster.dir.clone();
        let (study, note) = (dir.join("study"), dir.join("note.txt"));
        output(bed.cluster.client().args(["study", "generate"]).arg(&study).args(["--slices", "6", "--frames", "20"]))?;
        output(bed.cluster.client().args(["study", "put"]).arg(&study))?;
        for text in ["first", "second"] {
            std::fs::write(&note, text)?;
            output(bed.cluster.client().args(["object", "put"]).arg(&note).args(["--study", "1.2.3"]))?;
            output(bed.cluster.client().args(["object", "put"]).arg(&note).args([
                "--bucket",
                "backups",
                "--name",
                "2026/note",
            ]))?;
        }
        // As S3 writes: an empty object with all the metadata that it may have, and then a delete marker.
        let client = bed.client(false)?;
        for (media_type, length) in [("text/plain", 2_500), (DELETE_MARKER, 1)] {
            let mut header = PutHeader::new("main/@backups/empty".parse()?, media_type);
            header.attributes.push(Attribute { tag: 0x0009_1001, value: "m".repeat(length) });
            bed.runtime.block_on(client.coordinator().put(header, bytes::Bytes::new()))?;
        }
        let before = seen(bed)?;
        ensure!(
            before.len() == 6 + 1 + 2 + 2 + 2 && before.iter().any(|one| one.contains("PatientName")),
            "{before:#?}"
        );

        let node = bin_dir()?.join("pacsvault-node");
        let recover = |config: &PathBuf| {
            let mut command = Command::new(&node);
            command.arg("--config").arg(config).arg("recover-catalog");
            command
        };
        let inventories: Vec<PathBuf> =
            bed.cluster.nodes.iter().map(|one| dir.join(&one.name).with_extension("inventory")).collect();
        let running =
            recover(&bed.cluster.nodes[0].config).arg("--inventory").arg(&inventories[0]).arg("--yes").output()?;
        ensure!(!running.status.success(), "a node that runs keeps its catalog");
        bed.cluster.stop(PATIENCE, |_| true)?;
        for (one, inventory) in bed.cluster.nodes.iter().zip(&inventories) {
            // It has a catalog still, and somebody has to say that it may go.
            let refused = recover(&one.config).arg("--inventory").arg(inventory).output()?;
            ensure!(!refused.status.success() && !inventory.exists(), "{refused:?}");
            output(recover(&one.config).arg("--inventory").arg(inventory).arg("--yes"))?;
        }
        let missing = recover(&bed.cluster.nodes[0].config).arg("--from").args(&inventories[1..]).output()?;
        ensure!(!missing.status.success(), "the inventory of this node is missing");
        let missing = recover(&bed.cluster.nodes[0].config).arg("--from").args(&inventories[..2]).output()?;
        ensure!(!missing.status.success(), "the inventory of another node is missing");
        let made = recover(&bed.cluster.nodes[0].config).arg("--from").args(&inventories).output()?;
        let told = String::from_utf8_lossy(&made.stderr);
        ensure!(made.status.success() && !told.contains("ERROR") && !told.contains("WARN"), "{made:?}");

        bed.cluster.start(|_| true)?;
        bed.until(PATIENCE, "all nodes to be members again", || {
            Ok(bed.statuses().values().filter(|status| status.voters.len() == 3).count() == 3)
        })?;
        let after = seen(bed)?;
        ensure!(before == after, "before: {before:#?}\nafter: {after:#?}");
        bed.until_whole(PATIENCE)?;
        for (group, name) in [("study", "1.2.3"), ("object", "@backups")] {
            output(bed.cluster.admin().args([group, "verify", name]))?;
        }
        let back = dir.join("back");
        output(bed.cluster.client().args(["object", "get", "@backups/2026/note", "--out"]).arg(&back))?;
        ensure!(std::fs::read(&back)? == b"second", "other content");
        Ok(())
    })
}
