//! Offline media, before programs that know nothing of us: DCMTK, pydicom and bagit (`tools/media.py`). What comes back is what went out.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, ensure};
use pacsvault_harness::{Cluster, output};
use pacsvault_testkit::{TestCluster, python};
use serde_json::{Value, json};

const TMP: &str = env!("CARGO_TARGET_TMPDIR");
/// Images that lack a preamble, a meta group or a transfer syntax.
const BARE: [&str; 5] =
    ["form-bare-implicit", "form-bare-explicit", "form-no-meta-explicit", "form-no-preamble", "meta-no-syntax"];

struct Scene<'a> {
    cluster: &'a Cluster,
    python: &'a Path,
}

impl Scene<'_> {
    /// The command line of an operator, in the cluster's folder.
    fn command(&self, line: &str) -> Command {
        let mut command = self.cluster.admin();
        command.current_dir(&self.cluster.dir).arg("--json").args(line.split(' '));
        command
    }

    fn rows(&self, line: &str) -> Result<Vec<Value>> {
        output(&mut self.command(line))?.lines().map(|line| Ok(serde_json::from_str(line)?)).collect()
    }

    /// Runs what must fail, and say `words`.
    fn fails(&self, line: &str, words: &str) -> Result<()> {
        let ended = self.command(line).output()?;
        let said = String::from_utf8_lossy(&[ended.stdout, ended.stderr].concat()).into_owned();
        ensure!(!ended.status.success() && said.contains(words), "{line}: {said}");
        Ok(())
    }

    fn tool(&self, what: &str, dir: &str) -> Result<String> {
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/tools/media.py");
        output(Command::new(self.python).arg(script).arg(what).arg(self.path(dir)))
    }

    fn judged(&self, dir: &str) -> Result<Value> {
        Ok(serde_json::from_str(&self.tool("judge", dir)?)?)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.cluster.dir.join(name)
    }

    fn registered(&self, name: &str) -> Result<Value> {
        self.rows("media list")?.into_iter().find(|row| row["name"] == name).context("not in the inventory")
    }

    fn names(&self, line: &str) -> Result<Vec<String>> {
        Ok(self.rows(line)?.iter().filter_map(|row| Some(row["name"].as_str()?.to_owned())).collect())
    }

    /// Studies and buckets.
    fn collections(&self) -> Result<Vec<String>> {
        let name = |row: &Value| {
            row["study"].as_str().map(str::to_owned).or_else(|| Some(format!("@{}", row["bucket"].as_str()?)))
        };
        Ok(self.rows("ls")?.iter().filter_map(name).collect())
    }

    /// Key and bytes of all that is stored.
    fn stored(&self, into: &str) -> Result<BTreeSet<(String, Vec<u8>)>> {
        let mut all = BTreeSet::new();
        for collection in self.collections()? {
            for row in
                self.rows(&format!("{} get {collection} --out {into}/{collection}", command_group(&collection)))?
            {
                if let (Some(key), Some(path)) = (row["key"].as_str(), row["path"].as_str()) {
                    all.insert((key.to_owned(), fs::read(self.path(path))?));
                }
            }
        }
        Ok(all)
    }

    fn fill(&self) -> Result<()> {
        fs::create_dir(self.path("in"))?;
        self.tool("make", "in")?;
        for name in BARE {
            let case = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../dicom/tests/cases/{name}.dcm"));
            fs::copy(case, self.path(&format!("in/{name}.dcm")))?;
        }
        fs::write(self.path("report.txt"), "no finding")?;
        for line in ["study put in", "object put report.txt --study 1.2.1", "object put report.txt --bucket letters"] {
            self.rows(line)?;
        }
        Ok(())
    }
}

#[test]
fn media_open_elsewhere_are_registered_and_bring_back_the_same_bytes() -> Result<()> {
    let python = python()?;
    TestCluster::running(TMP, 3, 1)?.run(|bed| {
        let scene = Scene { cluster: &bed.cluster, python: &python };
        scene.fill()?;
        what_is_chosen_opens_elsewhere(&scene)?;
        a_corrected_study_goes_out_only_when_asked_and_with_a_notice(&scene)?;
        all_comes_back_and_nothing_newer_gives_way(&scene)?;
        damage_is_found_and_noted(&scene)
    })
}

fn what_is_chosen_opens_elsewhere(scene: &Scene<'_>) -> Result<()> {
    scene.rows("media export --all --out whole --name whole")?;
    let whole = scene.judged("whole")?;
    assert_eq!(whole["images"], 23 + BARE.len());
    for name in ["P1 Müller^Jörg", "P2 Yamada^Tarou=山田^太郎", "P3 Иванов^Иван"] {
        assert!(whole["patients"].as_array().is_some_and(|all| all.contains(&name.into())), "{whole}");
    }
    scene.fails("media export --all --out whole", "not empty")?;
    scene.fails("media export --all --out again --name whole", "already")?;
    // One of the patient's studies has somebody else's image, too.
    scene.fails("media export --patient P1 --out patient --name patient --due-days 0", "another patient")?;
    assert_eq!(scene.judged("patient")?["patients"], json!(["P1 Müller^Jörg"]));
    assert!(scene.registered("patient")?["due"].is_null() && scene.registered("whole")?["due"].is_string());
    assert_eq!(scene.names("media list --study 1.2.1")?, ["patient", "whole"]);
    assert_eq!(scene.names("media list --study 1.2.3")?, ["whole"]);
    scene.fails("media export --study 1.2.4 --split 1MB --out small", "does not fit on one medium")
}

fn a_corrected_study_goes_out_only_when_asked_and_with_a_notice(scene: &Scene<'_>) -> Result<()> {
    scene.rows("study correct 1.2.2 PatientID=P9 PatientName=Right^Rita --reason mixed-up")?;
    scene.fails("media export --patient P9 --out wrong", "--as-received")?;
    assert!(!scene.path("wrong").exists());
    let media =
        scene.names("media export --date 20240301-20240303 --as-received --split 1MB --out discs --name disc")?;
    let mut images = 0;
    for name in &media {
        let judged = scene.judged(&format!("discs/{name}"))?;
        assert!(judged["room"].as_u64() <= Some(1_000_000), "{name}: {judged}");
        images += judged["images"].as_u64().unwrap_or_default();
        // Each part of the corrected study has the notice, and the correction.
        let is_part = judged["patients"].to_string().contains("P9 Right^Rita");
        let contents = fs::read_to_string(scene.path(&format!("discs/{name}/contents.jsonl")))?;
        assert_eq!(scene.path(&format!("discs/{name}/data/CORRECT.TXT")).exists(), is_part);
        assert_eq!([contents.contains("main/1.2.2/1"), contents.contains("1.2.2/@/correction")], [is_part; 2]);
    }
    assert_eq!(images, 22);
    let discs = |study: &str| -> Result<usize> {
        Ok(scene.names(&format!("media list --study {study}"))?.iter().filter(|name| media.contains(name)).count())
    };
    assert_eq!([discs("1.2.1")?, discs("1.2.2")?, discs("1.2.3")?], [1, 2, 1]);
    Ok(())
}

/// Returns the command group that accepts `collection`, which is a study or a bucket.
fn command_group(collection: &str) -> &'static str {
    if collection.starts_with('@') { "object" } else { "study" }
}

fn all_comes_back_and_nothing_newer_gives_way(scene: &Scene<'_>) -> Result<()> {
    let before = scene.stored("before")?;
    scene.rows("media export --all --as-received --out last --name last")?;
    for collection in scene.collections()? {
        scene.rows(&format!("{} delete {collection} --yes", command_group(&collection)))?;
    }
    scene.rows("media import last")?;
    assert!(scene.collections()?.is_empty(), "a plan stores nothing");
    scene.rows("media import last --yes")?;
    assert!(scene.stored("after")? == before);
    assert_eq!(scene.rows("find PatientID=P9")?[0]["StudyInstanceUID"], "1.2.2");

    fs::write(scene.path("report.txt"), "a fracture")?;
    scene.rows("object put report.txt --study 1.2.1")?;
    let report = || output(&mut scene.command("object get main/1.2.1/@/report.txt --out -"));
    assert_eq!(scene.rows("media import last --study 1.2.1 --yes")?[0]["conflicting"], 1);
    assert_eq!(report()?, "a fracture");
    scene.rows("media import last --study 1.2.1 --replace --yes")?;
    assert_eq!(report()?, "no finding");
    scene.fails("media import in", "pacsvault study put")
}

fn damage_is_found_and_noted(scene: &Scene<'_>) -> Result<()> {
    let mut alone = scene.command("media verify patient");
    let alone: Value = serde_json::from_str(&output(alone.env_remove("PACSVAULT_CONFIG"))?)?;
    assert_eq!(alone["not_checked"].as_array().map(Vec::len), Some(2), "{alone}");
    assert_eq!(alone["fingerprint"], scene.registered("patient")?["fingerprint"]);

    scene.rows("study delete 1.2.1 --yes")?;
    let note = scene.path("patient/data/OTHER/ST000001/FI000013.TXT");
    fs::write(&note, "No finding")?;
    scene.fails("media import patient --yes", "digest")?;
    assert!(!scene.collections()?.contains(&"1.2.1".to_owned()), "not even the sound files were stored");
    scene.fails("media verify patient", "PV-INVALID-MEDIUM")?;
    assert_eq!(scene.registered("patient")?["state"], "failed");
    fs::write(&note, "no finding")?;
    scene.rows("media verify patient")?;
    assert_eq!(scene.registered("patient")?["state"], "good");

    scene.rows("media retire patient --yes")?;
    scene.fails("media import patient --yes", "--allow-unknown")?;
    scene.fails("media verify patient", "--add-to-inventory")?;
    scene.rows("media verify patient --add-to-inventory")?;
    scene.rows("media import patient --yes").map(drop)
}
