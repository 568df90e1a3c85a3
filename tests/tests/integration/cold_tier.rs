//! The cold tier with real processes: a held study goes cold by itself, takes less room, reads the same, and comes back when it is read.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context, ensure};
use pacsvault_harness::output;
use pacsvault_testkit::{Operator, PATIENCE, TestCluster, cluster::bin_dir, python};
use serde_json::Value;

const TMP: &str = env!("CARGO_TARGET_TMPDIR");
/// That of `pacsvault study generate`.
const STUDY: &str = "2.25.7000000000001";
const MOVES_WITHIN: Duration = Duration::from_secs(180);

/// The lines of JSON that a command prints. Its words are parted by spaces, and it runs in the folder of the cluster.
fn told(bed: &TestCluster, mut command: Command, words: &str) -> anyhow::Result<Vec<Value>> {
    let text = output(command.current_dir(&bed.cluster.dir).args(words.split(' ')).arg("--json"))?;
    text.lines().map(|line| Ok(serde_json::from_str(line)?)).collect()
}

fn admin(bed: &TestCluster, words: &str) -> anyhow::Result<Value> {
    told(bed, bed.cluster.admin(), words)?.pop().context("it prints nothing")
}

fn until_state(bed: &TestCluster, state: &str) -> anyhow::Result<()> {
    bed.until(MOVES_WITHIN, &format!("the study to be {state}"), || {
        std::thread::sleep(Duration::from_millis(300));
        Ok(admin(bed, &format!("tier status {STUDY}"))?["state"] == state)
    })
}

fn used_bytes(bed: &TestCluster) -> u64 {
    bed.statuses().values().flat_map(|status| &status.volumes).map(|volume| volume.used_bytes).sum()
}

/// What must stay of each version, and the profiles that they are in. A listing is no read.
fn listed(bed: &TestCluster) -> anyhow::Result<(Vec<String>, Vec<String>)> {
    let client = bed.client(false)?;
    let page = bed.runtime.block_on(client.list(pacsvault_ports::peer::Scope::Study(STUDY.parse()?), Vec::new()))?;
    let facts = page
        .instances
        .iter()
        .map(|it| format!("{:?}", (it.key(), it.version, it.digest(), it.time, &it.origin, it.attributes().len())));
    let mut profiles = Vec::from_iter(page.instances.iter().map(|it| it.commit.profile.to_string()));
    profiles.dedup();
    Ok((facts.collect(), profiles))
}

/// Reads the first slice, whole and in part, itself and through a node.
fn reads_the_same(bed: &TestCluster, purpose: &str) -> anyhow::Result<()> {
    let (key, original) =
        (format!("main/{STUDY}/{STUDY}01/{STUDY}0100001"), fs::read(bed.cluster.dir.join("study/ct-0001.dcm"))?);
    for (range, wanted) in [("0-", &original[..]), ("262100-300000", &original[262_100..=300_000])] {
        for mut command in [bed.cluster.client(), bed.cluster.admin()] {
            let got =
                command.args(["object", "get", &key, "--range", range, "--out", "-", "--purpose", purpose]).output()?;
            ensure!(got.stdout == wanted, "{range}: {}", String::from_utf8_lossy(&got.stderr));
        }
    }
    Ok(())
}

#[test]
fn a_held_study_goes_cold_by_itself_reads_the_same_and_comes_back_when_it_is_read() -> anyhow::Result<()> {
    let mut bed = TestCluster::prepared(TMP, 3, 1)?;
    bed.cluster.configure("[gc]\ninterval_s = 1\n")?;
    bed.cluster.start(|_| true)?;
    bed.form()?;
    bed.run(|bed| {
        output(bed.cluster.admin().args(["profile", "set", "near=1+2:2 sites"]))?;
        told(bed, bed.cluster.client(), "study generate study --slices 3 --frames 2")?;
        told(bed, bed.cluster.client(), "study put study --profile near")?;
        admin(bed, &format!("hold place case {STUDY}"))?;
        let ((facts, _), hot_bytes) = (listed(bed)?, used_bytes(bed));
        ensure!(
            admin(bed, "tier enable --after 2s")?["done"] == false && admin(bed, "tier status")?["after_s"].is_null()
        );
        admin(bed, "tier enable --after 2s --yes")?;
        until_state(bed, "cold")?;
        admin(bed, "tier disable")?;

        let status = admin(bed, "tier status")?;
        eprintln!("{status}");
        let [content, stored, saved] =
            ["content_bytes", "stored_bytes", "saved_bytes"].map(|name| status[name].as_u64().unwrap_or(0));
        ensure!(status["cold"] == 1 && stored < content * 3 / 2 * 6 / 10 && stored + saved > content * 3, "{status}");
        bed.until(PATIENCE, "the volumes to hold less", || Ok(used_bytes(bed) < hot_bytes / 3))?;
        ensure!(listed(bed)? == (facts.clone(), vec!["standard".to_owned()]), "{:?}", listed(bed)?);
        reads_the_same(bed, "backup")?;
        admin(bed, &format!("study verify {STUDY}"))?;
        ensure!(admin(bed, &format!("study delete {STUDY} --yes --purpose backup")).is_err(), "the hold has gone");
        let again = told(bed, bed.cluster.client(), "study put study --purpose backup")?;
        ensure!(listed(bed)?.0 == facts, "the same content made new versions: {again:?}");
        ensure!(admin(bed, &format!("explain {STUDY}"))?["tier"]["state"] == "cold");

        reads_the_same(bed, "treatment")?;
        until_state(bed, "hot")?;
        ensure!(listed(bed)? == (facts, vec!["near".to_owned()]), "{:?}", listed(bed)?);
        // This reader needs no new record in the audit log, and brings it back all the same.
        admin(bed, &format!("tier freeze {STUDY} --wait"))?;
        reads_the_same(bed, "treatment")?;
        until_state(bed, "hot")?;
        let custody = told(bed, bed.cluster.admin(), &format!("study history {STUDY}"))?;
        let states = Vec::from_iter(
            custody.iter().filter(|it| it["action"] == "tier").map(|it| it["detail"].as_str().unwrap_or("")),
        );
        ensure!(states == ["cooling", "cold", "recalling", "hot"].repeat(2), "{custody:?}");
        Ok(())
    })
}

#[test]
fn a_real_ct_halves_is_opened_by_the_document_alone_and_outlives_the_catalog() -> anyhow::Result<()> {
    let python = python()?;
    let find = "import pydicom, pydicom.data; path = pydicom.data.get_testdata_file('CT_small.dcm'); it = \
                pydicom.dcmread(path); print(path, it.StudyInstanceUID, it.SeriesInstanceUID, it.SOPInstanceUID, \
                sep='\\n')";
    let found = output(Command::new(&python).args(["-c", find]))?;
    let [path, study, series, instance] = found.lines().collect::<Vec<_>>()[..] else { anyhow::bail!("{found}") };
    let mut bed = TestCluster::prepared(TMP, 3, 1)?;
    bed.cluster.configure("[gc]\ninterval_s = 1\n")?;
    bed.cluster.start(|_| true)?;
    bed.form()?;
    bed.run(|bed| {
        let (dir, original) = (bed.cluster.dir.clone(), fs::read(path)?);
        output(bed.cluster.client().args(["study", "put", path]))?;
        // Of these only the older one is written again.
        for text in ["first ".repeat(1_000), "second".to_owned()] {
            fs::write(dir.join("note.txt"), text)?;
            told(bed, bed.cluster.client(), "object put note.txt --study 1.2")?;
        }
        admin(bed, &format!("tier freeze 1.2 {study} --wait"))?;
        let status = admin(bed, &format!("tier status {study}"))?;
        eprintln!("{status}");
        ensure!(status["saved_bytes"].as_u64() > status["stored_bytes"].as_u64(), "it is not halved: {status}");
        let shards =
            || bed.statuses().values().flat_map(|status| &status.volumes).map(|volume| volume.shards).sum::<u64>();
        bed.until(PATIENCE, "the hot shards to be swept", || {
            let layout = bed.layout()?;
            Ok(shards() == 3 * layout.profiles[&layout.default_profile].code.total() as u64)
        })?;

        lose_the_catalog(bed)?;
        ensure!(
            output(bed.cluster.client().args(["object", "get", "main/1.2/@/note.txt", "--out", "-"]))?.trim()
                == "second"
        );
        let pki = bed.cluster.pki();
        let mut judge = Command::new(&python);
        judge
            .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/tools/shards.py"))
            .arg(&bed.cluster.nodes[0].address);
        judge.args(["ca.pem", "gateway-demo.pem", "gateway-demo.key", "keyring.toml"].map(|name| pki.join(name)));
        output(judge.args(["main", study, series, instance]).arg(dir.join("opened")))?;
        ensure!(fs::read(dir.join("opened"))? == original, "other bytes");

        admin(bed, &format!("tier recall {study} --wait"))?;
        let client = bed.client(false)?;
        let query = pacsvault_coordinator::GetQuery::whole(format!("main/{study}/{series}/{instance}").parse()?);
        let now = bed.runtime.block_on(client.lookup(&query.key, None))?;
        let read = bed.runtime.block_on(async { client.get(query).await?.bytes().await })?;
        ensure!(now.commit.encryption.compressed.is_none() && read == original, "it has not come back");
        Ok(())
    })
}

/// Makes the catalog again from the volumes.
fn lose_the_catalog(bed: &mut TestCluster) -> anyhow::Result<()> {
    bed.cluster.stop(PATIENCE, |_| true)?;
    let (program, nodes) = (bin_dir()?.join("pacsvault-node"), &bed.cluster.nodes);
    let inventories: Vec<PathBuf> = nodes.iter().map(|one| one.config.with_extension("inventory")).collect();
    for (one, inventory) in nodes.iter().zip(&inventories) {
        output(
            Command::new(&program)
                .arg("--config")
                .arg(&one.config)
                .args(["recover-catalog", "--yes", "--inventory"])
                .arg(inventory),
        )?;
    }
    output(
        Command::new(&program)
            .arg("--config")
            .arg(&nodes[0].config)
            .args(["recover-catalog", "--from"])
            .args(&inventories),
    )?;
    bed.cluster.start(|_| true)?;
    bed.until_whole(PATIENCE)
}
