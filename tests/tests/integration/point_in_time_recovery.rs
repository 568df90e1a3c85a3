//! Simulates a ransomware attack with valid credentials, and undoes it with point-in-time recovery
//! through the CLI.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, Instant},
};

use anyhow::{Context, ensure};
use futures::{StreamExt, TryStreamExt, stream};
use pacsvault_client::{Client, Source};
use pacsvault_coordinator::PutHeader;
use pacsvault_harness::output;
use pacsvault_model::{catalog::CommittedVersion, ids::WriteId};
use pacsvault_ports::peer::ListScope;
use pacsvault_testkit::{MANUAL_PACKING_CONFIG, TestCluster};
use serde_json::Value;

const STUDIES: [&str; 3] = [
    "2.25.7000000000001",
    "2.25.7000000000002",
    "2.25.7000000000003",
];
/// A study that is stored after the recovery point.
const NEWER_STUDY: &str = "2.25.7000000000004";
const DIFFERENCES_SHOWN_MAX: usize = 30;

fn json_rows(mut command: Command, line: &str) -> anyhow::Result<Vec<Value>> {
    let text = output(command.arg("--json").args(line.split(' ')))?;
    text.lines()
        .map(|line| serde_json::from_str(line).with_context(|| format!("not JSON: {line}")))
        .collect()
}

fn expect_failure(mut command: Command, line: &str) -> anyhow::Result<String> {
    let result = command.args(line.split(' ')).output()?;
    ensure!(!result.status.success(), "{line} should fail");
    Ok(String::from_utf8_lossy(&result.stderr).into_owned())
}

/// Returns the digests of all files under `dir`, by relative path.
fn file_digests(dir: &Path) -> anyhow::Result<BTreeMap<PathBuf, Vec<u8>>> {
    let mut digests = BTreeMap::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        let name = PathBuf::from(path.file_name().context("a name")?);
        if path.is_dir() {
            digests.extend(
                file_digests(&path)?
                    .into_iter()
                    .map(|(relative_path, digest)| (name.join(relative_path), digest)),
            );
        } else {
            digests.insert(
                name,
                pacsvault_model::ids::Digest::of(&fs::read(&path)?)
                    .0
                    .to_vec(),
            );
        }
    }
    Ok(digests)
}

async fn list_all_versions(client: &Client) -> anyhow::Result<Vec<CommittedVersion>> {
    let mut versions = Vec::new();
    let mut token = Vec::new();
    loop {
        let page = client.list(ListScope::Everything, token).await?;
        versions.extend(page.versions);
        token = page.next_page_token;
        if token.is_empty() {
            return Ok(versions);
        }
    }
}

/// Stores `text` under `key`, and returns the cluster time of the write in milliseconds.
async fn put(client: &Client, key: &str, text: String) -> anyhow::Result<u64> {
    let header = PutHeader::new(key.parse()?, "text/plain");
    Ok(client
        .put(header, &Source::from(bytes::Bytes::from(text)), &|_| {})
        .await?
        .receipt
        .time
        .0)
}

/// Overwrites half of the objects and deletes two thirds of them, so some objects are both
/// overwritten and deleted. Also deletes all of the second study. The third study is left
/// untouched.
async fn attack(client: &Client, originals: &[CommittedVersion]) -> anyhow::Result<()> {
    let attack_object = |(index, original): (usize, &CommittedVersion)| {
        let key = original.key();
        async move {
            let is_spared = key
                .study()
                .is_some_and(|study| study.as_str() == STUDIES[2]);
            let should_delete = index % 2 == 1
                || index % 3 == 0
                || key
                    .study()
                    .is_some_and(|study| study.as_str() == STUDIES[1]);
            if index % 2 == 0 && !is_spared {
                put(client, &key.to_string(), "pay".to_owned()).await?;
            }
            if should_delete && !is_spared {
                client.delete(key, None).await?;
            }
            anyhow::Ok(())
        }
    };
    stream::iter(originals.iter().enumerate())
        .map(attack_object)
        .buffer_unordered(32)
        .try_collect()
        .await
}

#[test]
fn restore_undoes_attack_with_valid_credentials() -> anyhow::Result<()> {
    let object_count: u64 = if std::env::var_os("PACSVAULT_FULL").is_some() {
        100_000
    } else {
        1_200
    };
    let mut cluster = TestCluster::prepare(env!("CARGO_TARGET_TMPDIR"), 3, 1)?;
    // In a long run, automatic packing would change the write IDs that this test compares.
    cluster.processes.add_settings(MANUAL_PACKING_CONFIG);
    cluster.processes.start(|_| true)?;
    cluster.initialize()?;
    cluster.run(|cluster| {
        let processes = &cluster.processes;
        let client = cluster.client(false)?;
        let dir = processes.dir.display();
        let admin = |line: &str| json_rows(processes.admin(), line);
        let policy = processes.dir.join("policy.toml");
        let no_deletion_limit = "\n[[tenants]]\nname = \"main\"\nmax_deletions_per_hour = 0\n";
        fs::write(
            &policy,
            output(processes.admin().args(["access", "policy", "show"]))? + no_deletion_limit,
        )?;
        admin(&format!("access policy apply {} --yes", policy.display()))?;
        for seed in 1..=3 {
            admin(&format!(
                "study generate {dir}/in{seed} --slices 4 --seed {seed}"
            ))?;
            json_rows(processes.client(), &format!("study put {dir}/in{seed}"))?;
        }
        let put_file = |number| {
            let client = &client;
            async move {
                put(
                    client,
                    &format!("main/@files/{number}"),
                    format!("file {number}"),
                )
                .await
            }
        };
        let write_times_ms: Vec<u64> = cluster.runtime.block_on(
            stream::iter(0..object_count)
                .map(put_file)
                .buffer_unordered(32)
                .try_collect(),
        )?;
        let query_results = || -> anyhow::Result<_> {
            let mut results = vec![admin("ls")?];
            for level in ["study", "series", "instance"] {
                results.push(admin(&format!(
                    "find phantom --level {level} --sort AccessionNumber"
                ))?);
            }
            results
                .iter_mut()
                .for_each(|rows| rows.sort_by_key(Value::to_string));
            Ok(results)
        };
        let before = query_results()?;
        let original_versions = cluster.runtime.block_on(list_all_versions(&client))?;
        admin(&format!("study get {} --out {dir}/before", STUDIES[0]))?;
        let patient =
            admin(&format!("find StudyInstanceUID={}", STUDIES[2]))?[0]["PatientID"].clone();
        // Choose the next full second as the recovery point, and wait until cluster time has passed
        // it.
        let recovery_point_s = write_times_ms.iter().max().context("a time")? / 1_000 + 1;
        while cluster
            .runtime
            .block_on(put(
                &client,
                "main/@clock/now",
                format!("{:?}", Instant::now()),
            ))
            .map(|now| now / 1_000)?
            <= recovery_point_s
        {
            std::thread::sleep(Duration::from_millis(100));
        }
        admin("object delete @clock --yes")?;
        let as_of = format!(
            " --as-of {}",
            pacsvault_model::ids::Date(pacsvault_model::ids::WallMillis(recovery_point_s * 1_000))
        );

        cluster
            .runtime
            .block_on(attack(&client, &original_versions))?;
        admin(&format!(
            "study correct {} PatientName=Tampered PatientID=tampered --reason attack",
            STUDIES[2]
        ))?;
        cluster
            .runtime
            .block_on(put(&client, "main/@files/ransom-note", "pay".to_owned()))?;
        ensure!(
            admin("find phantom")?.is_empty(),
            "a study is still searchable after the attack"
        );

        let mut past_listing = admin(&format!("ls{as_of}"))?;
        past_listing.retain(|row| row["bucket"] != "clock");
        past_listing.sort_by_key(Value::to_string);
        ensure!(
            past_listing == before[0],
            "the historical state differs from the original"
        );
        json_rows(
            processes.client(),
            &format!("study get {} --out {dir}/direct{as_of}", STUDIES[0]),
        )?;
        admin(&format!(
            "study get {} --out {dir}/via-node{as_of}",
            STUDIES[0]
        ))?;
        for mode in ["direct", "via-node"] {
            ensure!(
                file_digests(&processes.dir.join(mode))?
                    == file_digests(&processes.dir.join("before"))?,
                "{mode} returned different content"
            );
        }
        let trash = admin("retention trash list")?.pop().context("a summary")?;
        ensure!(
            trash["summary"]["bytes"].as_u64() > Some(2 << 20)
                && trash["summary"]["retention_s"] == 30 * 86_400,
            "{trash}"
        );

        let after_attack = query_results()?;
        admin(&format!("study restore --tenant main{as_of}"))?;
        ensure!(
            query_results()? == after_attack,
            "a dry run changed the state"
        );
        admin(&format!(
            "study restore --patient {}{as_of} --undo-identity --yes",
            patient.as_str().context("an ID")?
        ))?;
        ensure!(
            admin("find phantom")?.len() == 1,
            "the patient's study was not restored"
        );

        // Add a document to an old study, and a new study with a document and a correction.
        admin(&format!(
            "study generate {dir}/in4 --slices 1 --frames 0 --seed 4"
        ))?;
        json_rows(processes.client(), &format!("study put {dir}/in4"))?;
        let reports = [STUDIES[2], NEWER_STUDY].map(|study| format!("main/{study}/@/report.txt"));
        for key in &reports {
            cluster
                .runtime
                .block_on(put(&client, key, "report".to_owned()))?;
        }
        admin(&format!(
            "study correct {NEWER_STUDY} PatientName=Other PatientID=other --reason mistake"
        ))?;
        let started_at = Instant::now();
        admin(&format!(
            "study restore --tenant main{as_of} --delete-newer --undo-identity --yes"
        ))?;
        eprintln!(
            "{} objects restored in {:.1?}",
            original_versions.len(),
            started_at.elapsed()
        );

        // Only the correction of the old study remains. It was reverted, so its history is kept.
        let restored_versions = cluster.runtime.block_on(list_all_versions(&client))?;
        let documents: Vec<String> = restored_versions
            .iter()
            .filter(|version| version.commit.key.document().is_some())
            .map(|version| version.key().to_string())
            .collect();
        ensure!(
            documents == [format!("main/{}/@/correction", STUDIES[2])],
            "unexpected documents after the restore: {documents:?}"
        );

        // The write IDs are unchanged, so no data was rewritten. Documents are excluded because the
        // third study now has a correction history.
        let write_ids = |versions: &[CommittedVersion]| -> Vec<(String, WriteId)> {
            let is_original = |version: &&CommittedVersion| {
                version.commit.key.document().is_none()
                    && !version.commit.key.to_string().contains("@clock")
            };
            versions
                .iter()
                .filter(is_original)
                .map(|version| (version.commit.key.to_string(), version.commit.write_id))
                .collect()
        };
        let restored = write_ids(&restored_versions);
        let originals = write_ids(&original_versions);
        ensure!(
            restored == originals,
            "the {} restored objects differ from the {} originals: {:?}",
            restored.len(),
            originals.len(),
            restored
                .iter()
                .zip(&originals)
                .filter(|(restored, original)| restored != original)
                .take(DIFFERENCES_SHOWN_MAX)
                .collect::<Vec<_>>()
        );
        ensure!(
            query_results()?[1..] == before[1..],
            "search results differ after the restore"
        );
        admin(&format!("study get {} --out {dir}/after", STUDIES[0]))?;
        ensure!(
            file_digests(&processes.dir.join("after"))?
                == file_digests(&processes.dir.join("before"))?,
            "the restored content differs"
        );
        ensure!(
            admin(&format!("study restore{as_of}"))? == [serde_json::json!({"done": true})],
            "a second restore found work to do"
        );
        ensure!(
            expect_failure(processes.admin(), &format!("study restore 1.2.3{as_of}"))?
                .contains("PV-NOT-FOUND")
        );
        let first_key = original_versions[0].key();
        admin(&format!("object restore {first_key} --version 2 --yes"))?;
        ensure!(
            admin(&format!("object stat {first_key}"))?[0]["version"] == 2,
            "another version is current"
        );
        // Deleting the study also deletes the version that the restore superseded.
        admin(&format!("study delete {} --yes", STUDIES[0]))?;
        ensure!(
            expect_failure(processes.admin(), &format!("ls {}", STUDIES[0]))?
                .contains("PV-NOT-FOUND")
        );

        // A client without the curator role cannot see deleted data.
        fs::write(
            &policy,
            output(processes.admin().args(["access", "policy", "show"]))?
                .replace("\"curator\"]", "]"),
        )?;
        admin(&format!("access policy apply {} --yes", policy.display()))?;
        cluster.wait_until_converged(Duration::from_secs(30))?;
        json_rows(processes.client(), "ls")?;
        for line in [
            "ls",
            "study restore",
            &format!(
                "object get {} --out {dir}/denied",
                original_versions[0].key()
            ),
        ] {
            ensure!(
                expect_failure(processes.client(), &format!("{line}{as_of}"))?
                    .contains("PV-PERMISSION-DENIED"),
                "{line}"
            );
        }
        Ok(())
    })
}
