//! Tests the cold tier with real processes. An idle study moves to the cold tier automatically,
//! uses less space, remains readable, and returns to the hot tier when it is read.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context, ensure};
use pacsvault_harness::output;
use pacsvault_testkit::{Operator, TestCluster, WAIT_TIMEOUT, cluster::bin_dir, python};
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
            Ok(admin(cluster, &format!("tier status {STUDY}"))?["state"] == state)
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
/// use. A listing does not trigger a recall (a move back to the hot tier).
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

/// Checks a full read and a range read of the first slice, both directly and through a node.
fn verify_reads(cluster: &TestCluster, purpose: &str) -> anyhow::Result<()> {
    let key = format!("main/{STUDY}/{STUDY}01/{STUDY}0100001");
    let original = fs::read(cluster.processes.dir.join("study/ct-0001.dcm"))?;
    for (range, expected) in [
        ("0-", &original[..]),
        ("262100-300000", &original[262_100..=300_000]),
    ] {
        for mut command in [cluster.processes.client(), cluster.processes.admin()] {
            let result = command
                .args([
                    "object",
                    "get",
                    &key,
                    "--range",
                    range,
                    "--out",
                    "-",
                    "--purpose",
                    purpose,
                ])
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
fn study_under_legal_hold_survives_cold_tier_round_trip() -> anyhow::Result<()> {
    let mut cluster = TestCluster::prepare(TMP, 3, 1)?;
    cluster.processes.append_config("[gc]\ninterval_s = 1\n")?;
    cluster.processes.start(|_| true)?;
    cluster.initialize()?;
    cluster.run(|cluster| {
        output(
            cluster
                .processes
                .admin()
                .args(["profile", "set", "near=1+2:2 sites"]),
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
        admin(cluster, &format!("hold place case {STUDY}"))?;
        let (properties, _) = list_versions(cluster)?;
        let hot_bytes = used_bytes(cluster);
        ensure!(
            admin(cluster, "tier enable --after 2s")?["done"] == false
                && admin(cluster, "tier status")?["after_s"].is_null()
        );
        admin(cluster, "tier enable --after 2s --yes")?;
        wait_for_tier_state(cluster, "cold")?;
        admin(cluster, "tier disable")?;

        let status = admin(cluster, "tier status")?;
        eprintln!("{status}");
        let [content_bytes, stored_bytes, saved_bytes] =
            ["content_bytes", "stored_bytes", "saved_bytes"]
                .map(|name| status[name].as_u64().unwrap_or(0));
        ensure!(
            status["cold"] == 1
                && stored_bytes < content_bytes * 3 / 2 * 6 / 10
                && stored_bytes + saved_bytes > content_bytes * 3,
            "{status}"
        );
        cluster.wait_until(WAIT_TIMEOUT, "volume usage to shrink", || {
            Ok(used_bytes(cluster) < hot_bytes / 3)
        })?;
        ensure!(
            list_versions(cluster)? == (properties.clone(), vec!["standard".to_owned()]),
            "{:?}",
            list_versions(cluster)?
        );
        verify_reads(cluster, "backup")?;
        admin(cluster, &format!("study verify {STUDY}"))?;
        ensure!(
            admin(
                cluster,
                &format!("study delete {STUDY} --yes --purpose backup")
            )
            .is_err(),
            "the legal hold was lost"
        );
        let repeated_put = json_rows(
            cluster,
            cluster.processes.client(),
            "study put study --purpose backup",
        )?;
        ensure!(
            list_versions(cluster)?.0 == properties,
            "the same content made new versions: {repeated_put:?}"
        );
        ensure!(admin(cluster, &format!("explain {STUDY}"))?["tier"]["state"] == "cold");

        verify_reads(cluster, "treatment")?;
        wait_for_tier_state(cluster, "hot")?;
        ensure!(
            list_versions(cluster)? == (properties, vec!["near".to_owned()]),
            "{:?}",
            list_versions(cluster)?
        );
        // Move the study to the cold tier and read it again. The repeated read needs no new audit
        // record, but it must still trigger a recall.
        admin(cluster, &format!("tier freeze {STUDY} --wait"))?;
        verify_reads(cluster, "treatment")?;
        wait_for_tier_state(cluster, "hot")?;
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
        ensure!(
            states == ["cooling", "cold", "recalling", "hot"].repeat(2),
            "{history:?}"
        );
        Ok(())
    })
}

#[test]
fn real_ct_in_cold_tier_is_decodable_after_catalog_loss() -> anyhow::Result<()> {
    let python = python()?;
    let script = "import pydicom, pydicom.data; path = \
                  pydicom.data.get_testdata_file('CT_small.dcm'); ds = pydicom.dcmread(path); \
                  print(path, ds.StudyInstanceUID, ds.SeriesInstanceUID, ds.SOPInstanceUID, \
                  sep='\\n')";
    let script_output = output(Command::new(&python).args(["-c", script]))?;
    let [path, study, series, instance] = script_output.lines().collect::<Vec<_>>()[..] else {
        anyhow::bail!("{script_output}")
    };
    let mut cluster = TestCluster::prepare(TMP, 3, 1)?;
    cluster.processes.append_config("[gc]\ninterval_s = 1\n")?;
    cluster.processes.start(|_| true)?;
    cluster.initialize()?;
    cluster.run(|cluster| {
        let dir = cluster.processes.dir.clone();
        let original = fs::read(path)?;
        output(cluster.processes.client().args(["study", "put", path]))?;
        // The move to the cold tier rewrites only the older of these two versions, because the
        // newer one is too short to compress.
        for text in ["first ".repeat(1_000), "second".to_owned()] {
            fs::write(dir.join("note.txt"), text)?;
            json_rows(
                cluster,
                cluster.processes.client(),
                "object put note.txt --study 1.2",
            )?;
        }
        admin(cluster, &format!("tier freeze 1.2 {study} --wait"))?;
        let status = admin(cluster, &format!("tier status {study}"))?;
        eprintln!("{status}");
        ensure!(
            status["saved_bytes"].as_u64() > status["stored_bytes"].as_u64(),
            "compression saved less than half: {status}"
        );
        let count_shards = || {
            cluster
                .statuses()
                .values()
                .flat_map(|status| &status.volumes)
                .map(|volume| volume.shards)
                .sum::<u64>()
        };
        cluster.wait_until(
            WAIT_TIMEOUT,
            "the hot shards to be garbage collected",
            || {
                let layout = cluster.layout()?;
                Ok(count_shards()
                    == 3 * layout.profiles[&layout.default_profile].code.total() as u64)
            },
        )?;

        rebuild_catalog(cluster)?;
        ensure!(
            output(cluster.processes.client().args([
                "object",
                "get",
                "main/1.2/@/note.txt",
                "--out",
                "-"
            ]))?
            .trim()
                == "second"
        );
        let pki = cluster.processes.pki_dir();
        let mut decoder = Command::new(&python);
        decoder
            .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/tools/shards.py"))
            .arg(&cluster.processes.nodes[0].address);
        decoder.args(
            [
                "ca.pem",
                "gateway-demo.pem",
                "gateway-demo.key",
                "keyring.toml",
            ]
            .map(|name| pki.join(name)),
        );
        output(
            decoder
                .args(["main", study, series, instance])
                .arg(dir.join("decrypted")),
        )?;
        ensure!(
            fs::read(dir.join("decrypted"))? == original,
            "the independent decoder returned different content"
        );

        admin(cluster, &format!("tier recall {study} --wait"))?;
        let client = cluster.client(false)?;
        let query = pacsvault_coordinator::GetQuery::whole(
            format!("main/{study}/{series}/{instance}").parse()?,
        );
        let recalled = cluster.runtime.block_on(client.lookup(&query.key, None))?;
        let read = cluster
            .runtime
            .block_on(async { client.get(query).await?.bytes().await })?;
        ensure!(
            recalled.commit.encryption.compressed_stripe_bytes.is_none() && read == original,
            "the instance was not recalled intact"
        );
        Ok(())
    })
}

/// Discards the catalog and rebuilds it from the volumes.
fn rebuild_catalog(cluster: &mut TestCluster) -> anyhow::Result<()> {
    cluster.processes.stop(WAIT_TIMEOUT, |_| true)?;
    let binary = bin_dir()?.join("pacsvault-node");
    let nodes = &cluster.processes.nodes;
    let inventories: Vec<PathBuf> = nodes
        .iter()
        .map(|node| node.config_path.with_extension("inventory"))
        .collect();
    for (node, inventory) in nodes.iter().zip(&inventories) {
        output(
            Command::new(&binary)
                .arg("--config")
                .arg(&node.config_path)
                .args(["recover-catalog", "--yes", "--inventory"])
                .arg(inventory),
        )?;
    }
    output(
        Command::new(&binary)
            .arg("--config")
            .arg(&nodes[0].config_path)
            .args(["recover-catalog", "--from"])
            .args(&inventories),
    )?;
    cluster.processes.start(|_| true)?;
    cluster.wait_until_ready(WAIT_TIMEOUT)?;
    // The policy was lost with the catalog.
    for subject in ["operator/admin", "gateway/demo"] {
        let grant = ["access", "grant", subject, "reader"];
        output(cluster.processes.admin().args(grant))?;
    }
    Ok(())
}
