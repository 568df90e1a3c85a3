//! Tests offline media. Exports are validated with DCMTK, pydicom and bagit (see `tools/media.py`),
//! and imports must restore the original bytes.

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
/// Test files that lack a preamble, a file meta group or a transfer syntax.
const HEADERLESS_FILES: [&str; 5] = [
    "form-bare-implicit",
    "form-bare-explicit",
    "form-no-meta-explicit",
    "form-no-preamble",
    "meta-no-syntax",
];

struct Fixture<'a> {
    cluster: &'a Cluster,
    python: &'a Path,
}

impl Fixture<'_> {
    /// Returns a `pacsvault --json` command that runs in the cluster directory with the operator
    /// certificate.
    fn command(&self, line: &str) -> Command {
        let mut command = self.cluster.admin();
        command
            .current_dir(&self.cluster.dir)
            .arg("--json")
            .args(line.split(' '));
        command
    }

    fn json_rows(&self, line: &str) -> Result<Vec<Value>> {
        output(&mut self.command(line))?
            .lines()
            .map(|line| Ok(serde_json::from_str(line)?))
            .collect()
    }

    /// Runs a command that must fail with output that contains `expected`.
    fn expect_failure(&self, line: &str, expected: &str) -> Result<()> {
        let result = self.command(line).output()?;
        let output_text =
            String::from_utf8_lossy(&[result.stdout, result.stderr].concat()).into_owned();
        ensure!(
            !result.status.success() && output_text.contains(expected),
            "{line}: {output_text}"
        );
        Ok(())
    }

    fn run_tool(&self, subcommand: &str, dir: &str) -> Result<String> {
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/tools/media.py");
        output(
            Command::new(self.python)
                .arg(script)
                .arg(subcommand)
                .arg(self.path(dir)),
        )
    }

    fn validate_medium(&self, dir: &str) -> Result<Value> {
        Ok(serde_json::from_str(&self.run_tool("validate", dir)?)?)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.cluster.dir.join(name)
    }

    fn inventory_entry(&self, name: &str) -> Result<Value> {
        self.json_rows("exchange media list")?
            .into_iter()
            .find(|row| row["name"] == name)
            .context("not in the inventory")
    }

    fn listed_names(&self, line: &str) -> Result<Vec<String>> {
        Ok(self
            .json_rows(line)?
            .iter()
            .filter_map(|row| Some(row["name"].as_str()?.to_owned()))
            .collect())
    }

    /// Returns the names of all studies and buckets.
    fn collections(&self) -> Result<Vec<String>> {
        let name = |row: &Value| {
            row["study"]
                .as_str()
                .map(str::to_owned)
                .or_else(|| Some(format!("@{}", row["bucket"].as_str()?)))
        };
        Ok(self.json_rows("ls")?.iter().filter_map(name).collect())
    }

    /// Downloads all objects into `out_dir`, and returns their keys and contents.
    fn download_all(&self, out_dir: &str) -> Result<BTreeSet<(String, Vec<u8>)>> {
        let mut objects = BTreeSet::new();
        for collection in self.collections()? {
            for row in self.json_rows(&format!(
                "{} get {collection} --original --out {out_dir}/{collection}",
                command_group(&collection)
            ))? {
                if let (Some(key), Some(path)) = (row["key"].as_str(), row["path"].as_str()) {
                    objects.insert((key.to_owned(), fs::read(self.path(path))?));
                }
            }
        }
        Ok(objects)
    }

    fn populate(&self) -> Result<()> {
        fs::create_dir(self.path("in"))?;
        self.run_tool("make", "in")?;
        for name in HEADERLESS_FILES {
            let case = Path::new(env!("CARGO_MANIFEST_DIR"))
                .join(format!("../dicom/tests/cases/{name}.dcm"));
            fs::copy(case, self.path(&format!("in/{name}.dcm")))?;
        }
        fs::write(self.path("report.txt"), "no finding")?;
        for line in [
            "study put in",
            "object put report.txt --study 1.2.1",
            "object put report.txt --bucket letters",
        ] {
            self.json_rows(line)?;
        }
        Ok(())
    }
}

#[test]
fn exported_media_round_trip_without_changes() -> Result<()> {
    let python = python()?;
    TestCluster::start(TMP, 3, 1)?.run(|cluster| {
        let fixture = Fixture {
            cluster: &cluster.processes,
            python: &python,
        };
        fixture.populate()?;
        check_export_selection(&fixture)?;
        check_export_of_corrected_study(&fixture)?;
        check_import(&fixture)?;
        check_corruption_detection(&fixture)
    })
}

fn check_export_selection(fixture: &Fixture<'_>) -> Result<()> {
    fixture.json_rows("exchange media export --all --out whole --name whole")?;
    let report = fixture.validate_medium("whole")?;
    assert_eq!(report["images"], 23 + HEADERLESS_FILES.len());
    for name in [
        "P1 Müller^Jörg",
        "P2 Yamada^Tarou=山田^太郎",
        "P3 Иванов^Иван",
    ] {
        assert!(
            report["patients"]
                .as_array()
                .is_some_and(|patients| patients.contains(&name.into())),
            "{report}"
        );
    }
    fixture.expect_failure("exchange media export --all --out whole", "not empty")?;
    fixture.expect_failure(
        "exchange media export --all --out again --name whole",
        "already",
    )?;
    // One of the patient's studies also contains an instance of another patient.
    fixture.expect_failure(
        "exchange media export --patient P1 --out patient --name patient --due-after 0",
        "another patient",
    )?;
    assert_eq!(
        fixture.validate_medium("patient")?["patients"],
        json!(["P1 Müller^Jörg"])
    );
    assert!(
        fixture.inventory_entry("patient")?["due"].is_null()
            && fixture.inventory_entry("whole")?["due"].is_string()
    );
    assert_eq!(
        fixture.listed_names("exchange media list --study 1.2.1")?,
        ["patient", "whole"]
    );
    assert_eq!(
        fixture.listed_names("exchange media list --study 1.2.3")?,
        ["whole"]
    );
    fixture.expect_failure(
        "exchange media export --study 1.2.4 --split 1MB --out small",
        "does not fit on one medium",
    )
}

fn check_export_of_corrected_study(fixture: &Fixture<'_>) -> Result<()> {
    fixture
        .json_rows("study correct 1.2.2 PatientID=P9 PatientName=Right^Rita --reason mixed-up")?;
    fixture.json_rows("exchange media export --patient P9 --out corrected --name corrected")?;
    assert_eq!(
        fixture.validate_medium("corrected")?["patients"],
        json!(["P9 Right^Rita"])
    );
    assert!(!fixture.path("corrected/data/CORRECT.TXT").exists());
    let media = fixture.listed_names(
        "exchange media export --date 20240301-20240303 --as-received --split 1MB --out discs --name disc",
    )?;
    let mut images = 0;
    for name in &media {
        let report = fixture.validate_medium(&format!("discs/{name}"))?;
        assert!(
            report["used_bytes"].as_u64() <= Some(1_000_000),
            "{name}: {report}"
        );
        images += report["images"].as_u64().unwrap_or_default();
        // Each medium that contains part of the corrected study must include the notice and the
        // correction.
        let has_corrected_study = report["patients"].to_string().contains("P9 Right^Rita");
        let contents = fs::read_to_string(fixture.path(&format!("discs/{name}/contents.jsonl")))?;
        assert_eq!(
            fixture
                .path(&format!("discs/{name}/data/CORRECT.TXT"))
                .exists(),
            has_corrected_study
        );
        assert_eq!(
            [
                contents.contains("main/1.2.2/1"),
                contents.contains("1.2.2/@/correction")
            ],
            [has_corrected_study; 2]
        );
    }
    assert_eq!(images, 22);
    let count_media_with = |study: &str| -> Result<usize> {
        Ok(fixture
            .listed_names(&format!("exchange media list --study {study}"))?
            .iter()
            .filter(|name| media.contains(name))
            .count())
    };
    assert_eq!(
        [
            count_media_with("1.2.1")?,
            count_media_with("1.2.2")?,
            count_media_with("1.2.3")?
        ],
        [1, 2, 1]
    );
    Ok(())
}

/// Returns the command group that accepts `collection`, which is a study or a bucket.
fn command_group(collection: &str) -> &'static str {
    if collection.starts_with('@') {
        "object"
    } else {
        "study"
    }
}

fn check_import(fixture: &Fixture<'_>) -> Result<()> {
    let before = fixture.download_all("before")?;
    fixture.json_rows("exchange media export --all --as-received --out last --name last")?;
    for collection in fixture.collections()? {
        fixture.json_rows(&format!(
            "{} delete {collection} --yes",
            command_group(&collection)
        ))?;
    }
    fixture.json_rows("exchange media import last")?;
    assert!(fixture.collections()?.is_empty(), "a dry run stored data");
    fixture.json_rows("exchange media import last --yes")?;
    assert!(fixture.download_all("after")? == before);
    assert_eq!(
        fixture.json_rows("find PatientID=P9")?[0]["StudyInstanceUID"],
        "1.2.2"
    );

    fs::write(fixture.path("report.txt"), "a fracture")?;
    fixture.json_rows("object put report.txt --study 1.2.1")?;
    let report = || output(&mut fixture.command("object get main/1.2.1/@/report.txt --out -"));
    assert_eq!(
        fixture.json_rows("exchange media import last --study 1.2.1 --yes")?[0]["conflicting"],
        1
    );
    assert_eq!(report()?, "a fracture");
    fixture.json_rows("exchange media import last --study 1.2.1 --replace --yes")?;
    assert_eq!(report()?, "no finding");
    fixture.expect_failure("exchange media import in", "pacsvault study put")
}

fn check_corruption_detection(fixture: &Fixture<'_>) -> Result<()> {
    let mut offline = fixture.command("exchange media verify patient");
    let offline: Value = serde_json::from_str(&output(offline.env_remove("PACSVAULT_CONFIG"))?)?;
    assert_eq!(
        offline["not_checked"].as_array().map(Vec::len),
        Some(2),
        "{offline}"
    );
    assert_eq!(
        offline["fingerprint"],
        fixture.inventory_entry("patient")?["fingerprint"]
    );

    fixture.json_rows("study delete 1.2.1 --yes")?;
    let note = fixture.path("patient/data/OTHER/ST000001/FI000013.TXT");
    fs::write(&note, "No finding")?;
    fixture.expect_failure("exchange media import patient --yes", "digest")?;
    assert!(
        !fixture.collections()?.contains(&"1.2.1".to_owned()),
        "files of a corrupt study were imported"
    );
    fixture.expect_failure("exchange media verify patient", "PV-VERIFICATION-FAILED")?;
    assert_eq!(fixture.inventory_entry("patient")?["state"], "failed");
    fs::write(&note, "no finding")?;
    fixture.json_rows("exchange media verify patient")?;
    assert_eq!(fixture.inventory_entry("patient")?["state"], "good");

    fixture.json_rows("exchange media retire patient --yes")?;
    fixture.expect_failure("exchange media import patient --yes", "--allow-unknown")?;
    fixture.expect_failure("exchange media verify patient", "--add-to-inventory")?;
    fixture.json_rows("exchange media verify patient --add-to-inventory")?;
    fixture
        .json_rows("exchange media import patient --yes")
        .map(drop)
}
