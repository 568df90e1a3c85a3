//! An attack with valid rights on a cluster of real processes, and the way back by the command line.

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
use pacsvault_ports::peer::Scope;
use pacsvault_testkit::TestCluster;
use serde_json::Value;

const STUDIES: [&str; 3] = ["2.25.7000000000001", "2.25.7000000000002", "2.25.7000000000003"];

fn rows(mut command: Command, line: &str) -> anyhow::Result<Vec<Value>> {
    let text = output(command.arg("--json").args(line.split(' ')))?;
    text.lines().map(|line| serde_json::from_str(line).with_context(|| format!("not JSON: {line}"))).collect()
}

fn refusal(mut command: Command, line: &str) -> anyhow::Result<String> {
    let ended = command.args(line.split(' ')).output()?;
    ensure!(!ended.status.success(), "{line} should fail");
    Ok(String::from_utf8_lossy(&ended.stderr).into_owned())
}

/// The digests of all files below `dir`, by their paths there.
fn files(dir: &Path) -> anyhow::Result<BTreeMap<PathBuf, Vec<u8>>> {
    let mut all = BTreeMap::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        let name = PathBuf::from(path.file_name().context("a name")?);
        if path.is_dir() {
            all.extend(files(&path)?.into_iter().map(|(below, bytes)| (name.join(below), bytes)));
        } else {
            all.insert(name, pacsvault_model::ids::Digest::of(&fs::read(&path)?).0.to_vec());
        }
    }
    Ok(all)
}

async fn everything(client: &Client) -> anyhow::Result<Vec<CommittedVersion>> {
    let (mut all, mut token) = (Vec::new(), Vec::new());
    loop {
        let page = client.list(Scope::Everything, token).await?;
        all.extend(page.instances);
        token = page.next_page_token;
        if token.is_empty() {
            return Ok(all);
        }
    }
}

async fn put(client: &Client, key: &str, text: String) -> anyhow::Result<u64> {
    let header = PutHeader::new(key.parse()?, "text/plain");
    Ok(client.put(header, &Source::from(bytes::Bytes::from(text)), &|_| {}).await?.receipt.time.0)
}

/// Replaces every second object, and deletes every third. Of the second study it deletes all.
async fn attack(client: &Client, victims: &[CommittedVersion]) -> anyhow::Result<()> {
    let one = |(at, victim): (usize, &CommittedVersion)| {
        let key = victim.key();
        async move {
            let is_spared = key.study().is_some_and(|study| study.as_str() == STUDIES[2]);
            let is_doomed = at % 2 == 1 || at % 3 == 0 || key.study().is_some_and(|study| study.as_str() == STUDIES[1]);
            if at % 2 == 0 && !is_spared {
                put(client, &key.to_string(), "pay".to_owned()).await?;
            }
            if is_doomed && !is_spared {
                client.delete(key, None).await?;
            }
            anyhow::Ok(())
        }
    };
    stream::iter(victims.iter().enumerate()).map(one).buffer_unordered(32).try_collect().await
}

#[test]
fn after_an_attack_with_valid_rights_one_command_brings_everything_back() -> anyhow::Result<()> {
    let objects: u64 = if std::env::var_os("PACSVAULT_FULL").is_some() { 100_000 } else { 1_200 };
    TestCluster::running(env!("CARGO_TARGET_TMPDIR"), 3, 1)?.run(|bed| {
        let (cluster, client) = (&bed.cluster, bed.client(false)?);
        let (dir, admin) = (cluster.dir.display(), |line: &str| rows(cluster.admin(), line));
        let policy = cluster.dir.join("policy.toml");
        let unbounded = "\n[[tenants]]\nname = \"main\"\nmax_deletions_per_hour = 0\n";
        fs::write(&policy, output(cluster.admin().args(["policy", "show"]))? + unbounded)?;
        admin(&format!("policy apply {} --yes", policy.display()))?;
        for seed in 1..=3 {
            admin(&format!("study generate {dir}/in{seed} --slices 4 --seed {seed}"))?;
            rows(cluster.client(), &format!("study put {dir}/in{seed}"))?;
        }
        let fill = |number| {
            let client = &client;
            async move { put(client, &format!("main/@files/{number}"), format!("file {number}")).await }
        };
        let times: Vec<u64> =
            bed.runtime.block_on(stream::iter(0..objects).map(fill).buffer_unordered(32).try_collect())?;
        let seen = |when: &str| -> anyhow::Result<_> {
            let mut all = vec![admin(&format!("ls{when}"))?];
            for level in ["study", "series", "instance"] {
                all.push(admin(&format!("find phantom --level {level} --sort AccessionNumber{when}"))?);
            }
            all.iter_mut().for_each(|rows| rows.sort_by_key(Value::to_string));
            Ok(all)
        };
        let (before, victims) = (seen("")?, bed.runtime.block_on(everything(&client))?);
        admin(&format!("study get {} --out {dir}/before", STUDIES[0]))?;
        let patient = admin(&format!("find StudyInstanceUID={}", STUDIES[2]))?[0]["PatientID"].clone();
        // The next whole second, and the cluster's time behind it.
        let second = times.iter().max().context("a time")? / 1_000 + 1;
        while bed
            .runtime
            .block_on(put(&client, "main/@clock/now", format!("{:?}", Instant::now())))
            .map(|now| now / 1_000)?
            <= second
        {
            std::thread::sleep(Duration::from_millis(100));
        }
        admin("object delete @clock --yes")?;
        let then = format!(" --as-of {}", pacsvault_model::ids::Date(pacsvault_model::ids::WallMillis(second * 1_000)));
        let without_clock = |mut all: Vec<Vec<Value>>| {
            all[0].retain(|row| row["bucket"] != "clock");
            all
        };

        bed.runtime.block_on(attack(&client, &victims))?;
        admin(&format!("study correct {} PatientName=Nobody PatientID=nobody --reason attack", STUDIES[2]))?;
        bed.runtime.block_on(put(&client, "main/@files/ransom-note", "pay".to_owned()))?;
        ensure!(admin("find phantom")?.is_empty(), "the attack has left something");

        ensure!(without_clock(seen(&then)?) == before, "the past is not what it was");
        rows(cluster.client(), &format!("study get {} --out {dir}/direct{then}", STUDIES[0]))?;
        admin(&format!("study get {} --out {dir}/via-node{then}", STUDIES[0]))?;
        for way in ["direct", "via-node"] {
            ensure!(files(&cluster.dir.join(way))? == files(&cluster.dir.join("before"))?, "{way} has other bytes");
        }
        let trash = admin("trash list")?.pop().context("a summary")?;
        ensure!(
            trash["summary"]["bytes"].as_u64() > Some(2 << 20) && trash["summary"]["retention_s"] == 30 * 86_400,
            "{trash}"
        );

        let attacked = seen("")?;
        admin(&format!("study restore --tenant main{then}"))?;
        ensure!(seen("")? == attacked, "a plan has changed something");
        admin(&format!("study restore --patient {}{then} --yes", patient.as_str().context("an ID")?))?;
        ensure!(admin("find phantom")?.len() == 1, "the patient's study is not back");
        let began = Instant::now();
        admin(&format!("study restore --tenant main{then} --delete-newer --yes"))?;
        eprintln!("{} objects restored in {:.1?}", victims.len(), began.elapsed());

        // The same attempts: no byte was written. The third study has the history of its correction now.
        let attempts = |all: &[CommittedVersion]| -> Vec<WriteId> {
            let is_old = |it: &&CommittedVersion| {
                it.commit.key.document().is_none() && !it.commit.key.to_string().contains("@clock")
            };
            all.iter().filter(is_old).map(|it| it.commit.write_id).collect()
        };
        ensure!(attempts(&bed.runtime.block_on(everything(&client))?) == attempts(&victims), "other objects are there");
        ensure!(seen("")?[1..] == before[1..], "searches find something else");
        admin(&format!("study get {} --out {dir}/after", STUDIES[0]))?;
        ensure!(files(&cluster.dir.join("after"))? == files(&cluster.dir.join("before"))?, "other bytes came back");
        ensure!(
            admin(&format!("study restore{then}"))? == [serde_json::json!({"done": true})],
            "something is left to do"
        );
        ensure!(refusal(cluster.admin(), &format!("study restore 1.2.3{then}"))?.contains("PV-NOT-FOUND"));
        let first = victims[0].key();
        admin(&format!("object restore {first} --version 2 --yes"))?;
        ensure!(admin(&format!("object stat {first}"))?[0]["version"] == 2, "another version is current");
        // Deleting takes the version along that the restore has put aside.
        admin(&format!("study delete {} --yes", STUDIES[0]))?;
        ensure!(refusal(cluster.admin(), &format!("ls {}", STUDIES[0]))?.contains("PV-NOT-FOUND"));

        // Who only reads is not shown what was deleted.
        fs::write(&policy, output(cluster.admin().args(["policy", "show"]))?.replace("\"curator\"]", "]"))?;
        admin(&format!("policy apply {} --yes", policy.display()))?;
        bed.until_equal(Duration::from_secs(30))?;
        rows(cluster.client(), "ls")?;
        for line in ["ls", "find", "study restore", &format!("object get {} --out {dir}/denied", victims[0].key())] {
            ensure!(refusal(cluster.client(), &format!("{line}{then}"))?.contains("PV-PERMISSION-DENIED"), "{line}");
        }
        Ok(())
    })
}
