//! Tests with real processes that packing frees disk space, that an idle study gets the cold profile
//! and keeps it when it is read, and that an operator can identify the instances of a lost pack.

use std::{fs, os::unix::fs::MetadataExt, process::Command, time::Duration};

use anyhow::{Context, ensure};
use pacsvault_harness::output;
use pacsvault_testkit::{TestCluster, WAIT_TIMEOUT, disk};
use serde_json::Value;

const TMP: &str = env!("CARGO_TARGET_TMPDIR");
/// The default study UID of `pacsvault study generate`.
const STUDY: &str = "2.25.7000000000001";
const TIER_CHANGE_TIMEOUT: Duration = Duration::from_secs(180);

/// Runs a command with space-separated `arguments` in the cluster directory, and parses its JSON
/// output.
fn json_rows(
    cluster: &TestCluster,
    mut command: Command,
    arguments: &str,
) -> anyhow::Result<Vec<Value>> {
    let text = output(
        command
            .current_dir(&cluster.processes.dir)
            .args(arguments.split(' '))
            .arg("--json"),
    )?;
    text.lines()
        .map(|line| Ok(serde_json::from_str(line)?))
        .collect()
}

fn admin(cluster: &TestCluster, arguments: &str) -> anyhow::Result<Value> {
    json_rows(cluster, cluster.processes.admin(), arguments)?
        .pop()
        .context("the command printed nothing")
}

fn wait_for_tier_state(cluster: &TestCluster, state: &str) -> anyhow::Result<()> {
    cluster.wait_until(
        TIER_CHANGE_TIMEOUT,
        &format!("the study to be {state}"),
        || {
            std::thread::sleep(Duration::from_millis(300));
            Ok(admin(cluster, &format!("storage tier status {STUDY}"))?["state"] == state)
        },
    )
}

fn used_bytes(cluster: &TestCluster) -> u64 {
    cluster
        .statuses()
        .values()
        .flat_map(|status| &status.volumes)
        .map(|volume| volume.used_bytes)
        .sum()
}

/// Returns the properties of each version that a tier change must preserve, and the profiles in
/// use.
fn list_versions(cluster: &TestCluster) -> anyhow::Result<(Vec<String>, Vec<String>)> {
    let client = cluster.client(false)?;
    let page = cluster.runtime.block_on(client.list(
        pacsvault_ports::peer::ListScope::Study(STUDY.parse()?),
        Vec::new(),
    ))?;
    let properties = page.versions.iter().map(|version| {
        format!(
            "{:?}",
            (
                version.key(),
                version.version,
                version.digest(),
                version.time,
                &version.origin,
                version.attributes().len()
            )
        )
    });
    let mut profiles = Vec::from_iter(
        page.versions
            .iter()
            .map(|version| version.commit.profile.to_string()),
    );
    profiles.dedup();
    Ok((properties.collect(), profiles))
}

/// Returns the disk space that is allocated to the files of all volumes.
fn allocated_bytes(cluster: &TestCluster) -> anyhow::Result<u64> {
    let mut blocks = 0;
    for node in &cluster.processes.nodes {
        for entry in fs::read_dir(node.dir.join("volume"))? {
            // Compaction may have renamed or removed the file in the meantime.
            blocks += entry?.metadata().map_or(0, |metadata| metadata.blocks());
        }
    }
    Ok(blocks * 512)
}

/// Checks a full read and a range read of the first slice, both directly and through a node.
fn verify_reads(cluster: &TestCluster) -> anyhow::Result<()> {
    let key = format!("main/{STUDY}/{STUDY}01/{STUDY}0100001");
    let original = fs::read(cluster.processes.dir.join("study/ct-0001.dcm"))?;
    for (range, expected) in [
        ("0-", &original[..]),
        ("262100-300000", &original[262_100..=300_000]),
    ] {
        for mut command in [cluster.processes.client(), cluster.processes.admin()] {
            let result = command
                .args(["object", "get", &key, "--range", range, "--out", "-"])
                .output()?;
            ensure!(
                result.stdout == expected,
                "{range}: {}",
                String::from_utf8_lossy(&result.stderr)
            );
        }
    }
    Ok(())
}

#[test]
fn packed_study_under_legal_hold_stays_cold_until_it_is_assigned_a_profile() -> anyhow::Result<()> {
    let mut cluster = TestCluster::prepare(TMP, 3, 1)?;
    cluster.processes.add_settings("[gc]\ninterval = '1s'\n");
    cluster.processes.set_recovery_window("2s")?;
    cluster.processes.start(|_| true)?;
    cluster.initialize()?;
    cluster.run(|cluster| {
        output(
            cluster
                .processes
                .admin()
                .args(["storage", "profile", "set", "near=1+2:2 sites"]),
        )?;
        json_rows(
            cluster,
            cluster.processes.client(),
            "study generate study --slices 3 --frames 2",
        )?;
        json_rows(
            cluster,
            cluster.processes.client(),
            "study put study --profile near",
        )?;
        admin(cluster, &format!("retention hold place case {STUDY}"))?;
        admin(cluster, "storage pack run")?;
        let (properties, _) = list_versions(cluster)?;
        ensure!(
            admin(cluster, "storage tier enable --after 2s")?["done"] == false
                && admin(cluster, "storage tier status")?["rules"] == serde_json::json!([])
        );
        admin(cluster, "storage tier enable --after 2s --yes")?;
        wait_for_tier_state(cluster, "cold")?;
        admin(cluster, "storage tier disable")?;

        let status = admin(cluster, "storage tier status")?;
        eprintln!("{status}");
        let content_bytes = status["content_bytes"].as_u64().unwrap_or(0);
        let capacity = admin(cluster, "storage capacity")?;
        ensure!(status["cold"] == 1, "{status}");
        ensure!(capacity["packs"] == 1, "{capacity}");
        ensure!(
            status["stored_bytes"].as_u64() < Some(content_bytes * 21 / 10),
            "{status}"
        );
        cluster.wait_until(WAIT_TIMEOUT, "volume usage to shrink", || {
            Ok(used_bytes(cluster) < content_bytes * 5 / 2)
        })?;
        ensure!(
            list_versions(cluster)? == (properties.clone(), vec!["standard".to_owned()]),
            "{:?}",
            list_versions(cluster)?
        );
        verify_reads(cluster)?;
        admin(cluster, &format!("study verify {STUDY}"))?;
        ensure!(
            admin(cluster, &format!("study delete {STUDY} --yes")).is_err(),
            "the legal hold was lost"
        );
        let repeated_put = json_rows(cluster, cluster.processes.client(), "study put study")?;
        ensure!(
            list_versions(cluster)?.0 == properties,
            "the same content made new versions: {repeated_put:?}"
        );
        ensure!(admin(cluster, &format!("explain {STUDY}"))?["tier"]["state"] == "cold");

        admin(cluster, &format!("study set-profile {STUDY} near"))?;
        wait_for_tier_state(cluster, "hot")?;
        cluster.wait_until(TIER_CHANGE_TIMEOUT, "the assigned profile", || {
            Ok(list_versions(cluster)? == (properties.clone(), vec!["near".to_owned()]))
        })?;
        verify_reads(cluster)?;
        let history = json_rows(
            cluster,
            cluster.processes.admin(),
            &format!("study history {STUDY}"),
        )?;
        let states = Vec::from_iter(
            history
                .iter()
                .filter(|event| event["action"] == "tier")
                .map(|event| event["detail"].as_str().unwrap_or("")),
        );
        ensure!(states == ["cooling", "cold"], "{history:?}");
        Ok(())
    })
}

#[test]
fn packing_returns_disk_space_after_the_recovery_window() -> anyhow::Result<()> {
    let mut cluster = TestCluster::prepare(TMP, 3, 1)?;
    cluster.processes.set_recovery_window("2s")?;
    cluster.processes.start(|_| true)?;
    cluster.initialize()?;
    cluster.run(|cluster| {
        for command in [
            "study generate study --slices 40",
            "study put study --no-pack",
        ] {
            json_rows(cluster, cluster.processes.client(), command)?;
        }
        let mut file_bytes = 0;
        for entry in fs::read_dir(cluster.processes.dir.join("study"))? {
            file_bytes += entry?.metadata()?.len();
        }
        admin(cluster, "storage pack run")?;
        let capacity = admin(cluster, "storage capacity")?;
        let logical_bytes = capacity["logical_bytes"].as_u64().unwrap_or(0);
        let stored_bytes = capacity["stored_bytes"].as_u64().unwrap_or(0);
        ensure!(
            logical_bytes.abs_diff(file_bytes) < file_bytes / 100,
            "{capacity}"
        );
        ensure!(
            capacity["compression_ratio"].as_f64() > Some(2.0),
            "{capacity}"
        );
        let freed = cluster.wait_until(WAIT_TIMEOUT, "the space to be freed", || {
            Ok(allocated_bytes(cluster)? < stored_bytes * 11 / 10
                && admin(cluster, "storage capacity")?["reclaimable_bytes"] == 0)
        });
        eprintln!(
            "{} bytes are allocated: {}",
            allocated_bytes(cluster)?,
            admin(cluster, "storage capacity")?
        );
        freed?;
        verify_reads(cluster)
    })
}

#[test]
fn only_operators_learn_the_study_of_a_lost_pack() -> anyhow::Result<()> {
    TestCluster::start(TMP, 3, 1)?.run(|cluster| {
        for command in ["study generate study --slices 32", "study put study"] {
            json_rows(cluster, cluster.processes.client(), command)?;
        }
        admin(cluster, "storage pack run")?;
        for node in &cluster.processes.nodes {
            disk::corrupt_volume(&node.dir.join("volume"), 1, 100)?;
        }
        let verification = cluster
            .processes
            .client()
            .args(["study", "verify", STUDY])
            .output()?;
        let findings = String::from_utf8_lossy(&verification.stdout);
        ensure!(
            findings.contains(&format!("{STUDY}0100001")),
            "{verification:?}"
        );
        let quarantined_stripe = |command| -> anyhow::Result<Value> {
            Ok(json_rows(cluster, command, "storage repair status")?[0]["quarantined"][0].clone())
        };
        cluster.wait_until(WAIT_TIMEOUT, "a stripe to be quarantined", || {
            Ok(quarantined_stripe(cluster.processes.admin())?["scope"] == format!("main/{STUDY}"))
        })?;
        cluster.wait_until(WAIT_TIMEOUT, "a gateway to see only the stripe", || {
            let stripe = quarantined_stripe(cluster.processes.client())?;
            Ok(stripe.is_object() && stripe["scope"].is_null())
        })
    })
}
