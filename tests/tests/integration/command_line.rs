//! Tests the CLI against a cluster that the CLI initialized: study round trips, offline receipt
//! verification, disk corruption, unusual input files and error messages.

use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::OsStr,
    fs,
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
    time::Duration,
};

use anyhow::Context;
use pacsvault_client::{
    Source,
    dicom::{Encoding, part10, tags, transfer_syntax, writer::ElementWriter},
};
use pacsvault_coordinator::PutHeader;
use pacsvault_harness::output;
use pacsvault_model::{
    catalog::buckets::parts_prefix,
    documents::{DELETE_MARKER, SCRATCH},
    wire::v1::{self, bucket_change::Kind},
};
use pacsvault_testkit::{
    TestCluster, assertions::ensure_contains, disk::corrupt_volume, is_full_run,
};
use serde_json::Value;

/// A cluster that is initialized and accessed through the CLI.
struct Fixture {
    cluster: TestCluster,
    dir: PathBuf,
}

impl Fixture {
    fn start(site_count: usize, nodes_per_site: usize) -> anyhow::Result<Self> {
        let mut cluster =
            TestCluster::prepare(env!("CARGO_TARGET_TMPDIR"), site_count, nodes_per_site)?;
        // Small volumes have small segments, which matters because the corruption test reads entire
        // segments.
        cluster.processes.set_volume_capacity("2GiB");
        cluster.processes.start(|_| true)?;
        cluster.processes.initialize()?;
        Ok(Self {
            dir: cluster.processes.dir.clone(),
            cluster,
        })
    }

    /// Runs a command with `--json` and parses each line of its output.
    fn json_rows(&self, arguments: &[&str]) -> anyhow::Result<Vec<Value>> {
        let text = output(
            self.cluster
                .processes
                .client()
                .arg("--json")
                .args(arguments),
        )?;
        text.lines()
            .map(|line| serde_json::from_str(line).with_context(|| format!("not JSON: {line}")))
            .collect()
    }

    /// Runs a command that must fail, and returns its exit code and standard error.
    fn expect_failure(
        &self,
        mut command: Command,
        arguments: &[&str],
    ) -> anyhow::Result<(Option<i32>, String)> {
        let output = command.args(arguments).output()?;
        anyhow::ensure!(!output.status.success(), "{arguments:?} should fail");
        Ok((
            output.status.code(),
            String::from_utf8_lossy(&output.stderr).into_owned(),
        ))
    }
}

/// Builds a small DICOM file (`SPEC: PS3.10 §7`, Explicit VR Little Endian). `pixel` makes its
/// content unique.
fn dicom_file(study: &str, series: &str, instance: &str, patient: &str, pixel: u32) -> Vec<u8> {
    let class = b"1.2.840.10008.5.1.4.1.1.7";
    let mut meta = ElementWriter::new(Encoding::EXPLICIT_LITTLE);
    meta.attribute(tags::MEDIA_STORAGE_SOP_CLASS_UID, class);
    meta.attribute(tags::MEDIA_STORAGE_SOP_INSTANCE_UID, instance.as_bytes());
    meta.attribute(
        tags::TRANSFER_SYNTAX_UID,
        transfer_syntax::EXPLICIT_LITTLE.as_bytes(),
    );
    let mut file = ElementWriter::new(Encoding::EXPLICIT_LITTLE);
    file.group(tags::FILE_META_INFORMATION_GROUP_LENGTH, &meta.into_bytes());
    file.attribute(tags::SOP_CLASS_UID, class);
    file.attribute(tags::SOP_INSTANCE_UID, instance.as_bytes());
    file.attribute(tags::PATIENT_NAME, format!("Doe^{patient}").as_bytes());
    file.attribute(tags::PATIENT_ID, patient.as_bytes());
    file.attribute(tags::STUDY_INSTANCE_UID, study.as_bytes());
    file.attribute(tags::SERIES_INSTANCE_UID, series.as_bytes());
    file.element(tags::PIXEL_DATA, *b"OW", &pixel.to_le_bytes());
    [part10::preamble_and_prefix(), file.into_bytes()].concat()
}

/// Parses standard output as JSON lines, regardless of the exit code.
fn parse_json_lines(output: &Output) -> anyhow::Result<Vec<Value>> {
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    text.lines()
        .map(|line| serde_json::from_str(line).with_context(|| format!("not JSON: {line}")))
        .collect()
}

fn summary(rows: &[Value]) -> anyhow::Result<&Value> {
    Ok(&rows.last().context("no row")?["summary"])
}

/// Returns the contents of all files under `dir`.
fn file_contents(dir: &Path) -> anyhow::Result<BTreeSet<Vec<u8>>> {
    list_files(dir)?
        .iter()
        .map(|path| Ok(fs::read(path)?))
        .collect()
}

fn string_field<'a>(row: &'a Value, name: &str) -> anyhow::Result<&'a str> {
    row[name]
        .as_str()
        .with_context(|| format!("no {name} in {row}"))
}

#[test]
fn study_round_trips_with_verifiable_receipts() -> anyhow::Result<()> {
    let fixture = Fixture::start(3, 2)?;
    let study = fixture.dir.join("study");
    let receipts = fixture.dir.join("receipts");
    let download = fixture.dir.join("back");
    let path_text = |path: &Path| path.display().to_string();
    output(
        fixture
            .cluster
            .processes
            .client()
            .args(["study", "generate"])
            .arg(&study)
            .args(["--slices", "12", "--frames", "40"]),
    )?;
    let put = fixture.json_rows(&[
        "study",
        "put",
        &path_text(&study),
        "--receipts",
        &path_text(&receipts),
    ])?;
    let mut files = BTreeMap::new();
    for row in put.iter().filter(|row| row["key"].is_string()) {
        anyhow::ensure!(row["degraded"] == false, "{row}");
        files.insert(
            string_field(row, "key")?.to_owned(),
            (
                PathBuf::from(string_field(row, "path")?),
                PathBuf::from(string_field(row, "receipt")?),
            ),
        );
    }
    anyhow::ensure!(
        files.len() == 13,
        "expected 12 slices and one multi-frame instance: {put:?}"
    );
    // Storing the study again creates no new versions.
    let second_put = fixture.json_rows(&["study", "put", &path_text(&study)])?;
    anyhow::ensure!(
        second_put
            .iter()
            .filter(|row| row["key"].is_string())
            .all(|row| row["version"] == 1),
        "{second_put:?}"
    );

    // Receipts can be verified without a cluster, and a modified receipt is rejected.
    let ca = path_text(&fixture.dir.join("pki/ca.pem"));
    for (_, receipt) in files.values() {
        let mut offline = Command::new(fixture.cluster.processes.bin_dir.join("pacsvault"));
        output(offline.env_clear().args([
            "object",
            "receipt",
            "verify",
            &path_text(receipt),
            "--ca",
            &ca,
        ]))?;
    }
    let (_, receipt_path) = files.values().next().context("a file")?;
    let mut modified_receipt = fs::read(receipt_path)?;
    let offset = modified_receipt.len() / 3;
    modified_receipt[offset] ^= 1;
    let forged = fixture.dir.join("forged.receipt");
    fs::write(&forged, modified_receipt)?;
    fixture.expect_failure(
        fixture.cluster.processes.client(),
        &[
            "object",
            "receipt",
            "verify",
            &path_text(&forged),
            "--ca",
            &ca,
        ],
    )?;

    // List, download and verify the study.
    let uid = files
        .keys()
        .next()
        .and_then(|key| key.split('/').nth(1))
        .context("a study")?
        .to_owned();
    anyhow::ensure!(fixture.json_rows(&["ls"])?[0]["objects"] == 13);
    anyhow::ensure!(fixture.json_rows(&["ls", &uid])?.len() == 13);
    for row in fixture
        .json_rows(&["study", "get", &uid, "--out", &path_text(&download)])?
        .iter()
        .filter(|row| row["key"].is_string())
    {
        let (original, _) = files
            .get(string_field(row, "key")?)
            .with_context(|| format!("never stored: {row}"))?;
        anyhow::ensure!(
            fs::read(string_field(row, "path")?)? == fs::read(original)?,
            "the content differs: {row}"
        );
    }
    let (key, (original, _)) = files.iter().next().context("a file")?;
    let range = fixture
        .cluster
        .processes
        .client()
        .args(["object", "get", key, "--range", "128-131", "--out", "-"])
        .output()?
        .stdout;
    anyhow::ensure!(
        range == b"DICM" && range == fs::read(original)?[128..132],
        "{range:?}"
    );
    output(
        fixture
            .cluster
            .processes
            .client()
            .args(["study", "verify", &uid]),
    )?;

    // Deletion requires `--yes`, and hides the object from readers.
    let (code, stderr) = fixture.expect_failure(
        fixture.cluster.processes.client(),
        &["object", "delete", key],
    )?;
    anyhow::ensure!(code == Some(2), "{code:?}");
    ensure_contains(&stderr, &["--yes"])?;
    output(
        fixture
            .cluster
            .processes
            .client()
            .args(["object", "delete", key, "--yes"]),
    )?;
    let (_, stderr) =
        fixture.expect_failure(fixture.cluster.processes.client(), &["object", "stat", key])?;
    ensure_contains(&stderr, &["not found"])?;
    anyhow::ensure!(fixture.json_rows(&["ls", &uid])?.len() == 12);
    Ok(())
}

/// Repair starts immediately, so `study verify` reports the corruption only briefly. The test
/// therefore detects the corruption through the scrub counters, which repair does not reset.
#[test]
fn disk_corruption_is_tolerated_and_repaired() -> anyhow::Result<()> {
    let mut fixture = Fixture::start(3, 2)?;
    let document = fixture.dir.join("scan.bin");
    let content: Vec<u8> = (0..3_000_000_u32).flat_map(u32::to_le_bytes).collect();
    fs::write(&document, &content)?;
    let path = document.display().to_string();
    output(fixture.cluster.processes.client().args([
        "object", "put", &path, "--strict", "--study", "1.2.3", "--name", "scan.bin",
    ]))?;
    // Write more records to every node, so that the first object is not the last record of a
    // volume. Recovery would mistake corruption in the last record for a write that was interrupted
    // when the node was killed.
    fs::write(fixture.dir.join("later.txt"), "later")?;
    let later = fixture.dir.join("later.txt").display().to_string();
    for name in ["1", "2", "3"] {
        output(fixture.cluster.processes.client().args([
            "object", "put", &later, "--strict", "--study", "1.2.4", "--name", name,
        ]))?;
    }
    // Every node stores a shard, and the first object accounts for nearly all data on the volume.
    let corrupted_node = "a1";
    fixture
        .cluster
        .processes
        .kill(|node| node.name == corrupted_node)?;
    eprintln!(
        "corrupted on {corrupted_node}: {}",
        corrupt_volume(&fixture.dir.join(corrupted_node).join("volume"), 5, 4)?
    );
    fixture.cluster.processes.start(|_| true)?;
    fixture.cluster.processes.wait_until_ready()?;
    let download = fixture.dir.join("back.bin");
    output(fixture.cluster.processes.client().args([
        "object",
        "get",
        "1.2.3/@/scan.bin",
        "--out",
        &download.display().to_string(),
    ]))?;
    anyhow::ensure!(
        fs::read(&download)? == content,
        "the content that was read differs"
    );

    // Either the reader has reported the corruption or the scrub finds it. The volume counts all
    // corruption found since the node started.
    fixture.cluster.processes.wait_until(
        Duration::from_secs(60),
        "the corruption to be detected",
        || {
            fixture
                .cluster
                .processes
                .admin()
                .args([
                    "storage",
                    "scrub",
                    "start",
                    "--node",
                    corrupted_node,
                    "--wait",
                ])
                .output()?;
            let text = output(
                fixture
                    .cluster
                    .processes
                    .admin()
                    .args(["--json", "storage", "scrub", "status"]),
            )?;
            let rows: Vec<Value> = text
                .lines()
                .map(serde_json::from_str)
                .collect::<Result<_, _>>()?;
            let row = rows.iter().find(|row| row["node"] == corrupted_node);
            Ok(row.is_some_and(|row| row["scrub"]["corrupt"].as_u64() > Some(0)))
        },
    )?;
    fixture.cluster.processes.wait_until(
        Duration::from_secs(120),
        "the corruption to be repaired",
        || {
            Ok(fixture
                .cluster
                .processes
                .admin()
                .args(["study", "verify", "1.2.3"])
                .output()?
                .status
                .success())
        },
    )
}

fn list_files(dir: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            files.extend(list_files(&path)?)
        } else {
            files.push(path)
        }
    }
    Ok(files)
}

#[test]
fn cli_handles_unusual_files_buckets_and_access_keys() -> anyhow::Result<()> {
    let fixture = Fixture::start(3, 1)?;
    check_mixed_valid_and_invalid_files(&fixture).context("mixed files")?;
    check_unusual_document_names(&fixture).context("documents")?;
    check_duplicate_instance_uids(&fixture).context("duplicate instance UIDs")?;
    check_known_problem_files(&fixture).context("known problem files")?;
    check_bucket_with_markers_and_locks(&fixture).context("bucket")?;
    check_access_key_commands(&fixture).context("access keys")
}

/// Checks that the CLI labels delete markers, upload parts and locks, and that it does not download
/// delete markers or upload parts.
fn check_bucket_with_markers_and_locks(fixture: &Fixture) -> anyhow::Result<()> {
    let client = fixture.cluster.client(false)?;
    let processes = &fixture.cluster.processes;
    let bucket = "main/@locked".parse()?;
    let upload = v1::UploadRecord {
        name: "large".into(),
        id: "0".repeat(32),
        ..v1::UploadRecord::default()
    };
    let part = parts_prefix(&upload.id) + "00001";
    let legal_hold = v1::VersionSettings {
        legal_hold: Some(true),
        ..v1::VersionSettings::default()
    };
    fixture.cluster.runtime.block_on(async {
        let lock = Kind::Lock(v1::ObjectLock {
            compliance: true,
            days: 30,
            years: 0,
        });
        for change in [Kind::Create(true), lock, Kind::BeginUpload(upload.clone())] {
            client.buckets().update(&bucket, change).await?;
        }
        for (name, media_type, content, settings, upload) in [
            ("kept", "text/plain", "kept", Some(legal_hold), None),
            ("gone", "text/plain", "gone", None, None),
            ("gone", DELETE_MARKER, "", None, None),
            (&part, SCRATCH, "part", None, Some(upload)),
        ] {
            let mut header = PutHeader::new(format!("main/@locked/{name}").parse()?, media_type);
            header.bucket = Some(v1::PutOptions {
                settings,
                upload,
                ..v1::PutOptions::default()
            });
            client
                .put(header, &Source::Bytes(content.into()), &|_| {})
                .await?;
        }
        anyhow::Ok(())
    })?;
    let run = |line: &str| {
        output(
            processes
                .client()
                .current_dir(&fixture.dir)
                .args(line.split(' ')),
        )
    };
    ensure_contains(
        &run("object bucket list")?,
        &["locked", "enabled", "compliance, 30 days"],
    )?;
    ensure_contains(
        &run("ls @locked")?,
        &["delete marker", "multipart upload part"],
    )?;
    ensure_contains(
        &run("object stat @locked/gone --versions")?,
        &["delete marker", "compliance until"],
    )?;
    ensure_contains(
        &run("object stat @locked/kept")?,
        &["compliance until", "legal hold"],
    )?;
    ensure_contains(
        &fixture
            .expect_failure(
                processes.client(),
                &["object", "get", "@locked/gone", "--out", "-"],
            )?
            .1,
        &["delete marker", "--version"],
    )?;
    for (line, folder, expected) in [
        ("object get @locked --out now", "now", "kept"),
        (
            "object get @locked --all-versions --out ever",
            "ever",
            "gone.v1 kept",
        ),
    ] {
        run(line)?;
        let files = BTreeSet::from_iter(list_files(&fixture.dir.join(folder))?);
        let expected = BTreeSet::from_iter(
            expected
                .split(' ')
                .map(|name| fixture.dir.join(folder).join(name)),
        );
        anyhow::ensure!(files == expected, "{line}: {files:?}");
    }
    Ok(())
}

fn check_access_key_commands(fixture: &Fixture) -> anyhow::Result<()> {
    let processes = &fixture.cluster.processes;
    let run = |line: &str| output(processes.admin().args(line.split(' ')));
    let created: Value =
        serde_json::from_str(&run("access key create pacs --bucket pacs-* --json")?)?;
    let secret = string_field(&created, "secret_access_key")?;
    ensure_contains(
        &run("access key create other")?,
        &["export AWS_ACCESS_KEY_ID=", "export AWS_SECRET_ACCESS_KEY="],
    )?;
    run("access key grant pacs --bucket reports --role writer,reader,curator")?;
    ensure_contains(
        &run("access key revoke pacs --bucket reports --role curator")?,
        &["reports  reader, writer\n"],
    )?;
    for (line, expected) in [
        ("access key create pacs", "already"),
        (
            "access key create third --bucket Wrong",
            "lowercase letters",
        ),
        (
            "access key revoke pacs --bucket pacs-1 --role writer",
            "'pacs-*' would still provide",
        ),
        ("access grant s3/pacs reader", "access key grant"),
    ] {
        ensure_contains(
            &fixture
                .expect_failure(processes.admin(), &Vec::from_iter(line.split(' ')))?
                .1,
            &[expected],
        )?;
    }
    for line in [
        "access key list",
        "access list --json",
        "access policy show",
        "security audit show --json",
    ] {
        let output_text = run(line)?;
        anyhow::ensure!(
            output_text.contains(string_field(&created, "access_key_id")?)
                && !output_text.contains(secret),
            "{line}: {output_text}"
        );
    }
    let client = fixture.cluster.client(true)?;
    let policy = fixture
        .cluster
        .runtime
        .block_on(client.governance().overview())?
        .policy
        .context("a policy")?;
    anyhow::ensure!(
        policy.access_keys.is_empty(),
        "a curator can see the access keys"
    );
    let rotated: Value = serde_json::from_str(&run("access key rotate pacs --json")?)?;
    assert_eq!(rotated["access_key_id"], created["access_key_id"]);
    assert_ne!(rotated["secret_access_key"], created["secret_access_key"]);
    run("access key delete pacs")?;
    ensure_contains(
        &fixture
            .expect_failure(processes.admin(), &["access", "key", "delete", "pacs"])?
            .1,
        &["access key pacs does not exist"],
    )
}

/// Stores files that have crashed or confused other systems, and checks that every accepted file is
/// returned byte for byte, after the header that is added to a file without one.
fn check_known_problem_files(fixture: &Fixture) -> anyhow::Result<()> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../dicom/tests/cases");
    let expected: BTreeMap<String, Value> =
        serde_json::from_slice(&fs::read(dir.join("expect.json"))?)?;
    let rows = parse_json_lines(
        &fixture
            .cluster
            .processes
            .client()
            .args(["study", "put"])
            .arg(&dir)
            .arg("--json")
            .output()?,
    )?;
    let mut stored_contents = BTreeSet::new();
    let mut studies = BTreeSet::new();
    for (name, case) in &expected {
        let path = dir.join(name);
        let row = rows
            .iter()
            .find(|row| row["path"] == path.display().to_string());
        let row = row.with_context(|| format!("{name} is missing from the output"))?;
        match (case["want"].as_str(), row["key"].as_str()) {
            (Some("store" | "any"), Some(key)) => {
                stored_contents.insert(fs::read(&path)?);
                studies.extend(key.split('/').nth(1).map(str::to_owned));
            }
            (Some("refuse" | "any"), None) => anyhow::ensure!(row["error"].is_object(), "{row}"),
            _ => anyhow::bail!("{name}: {row}"),
        }
    }
    let download = fixture.dir.join("cases-back");
    for study in &studies {
        let mut get = fixture.cluster.processes.client();
        output(
            get.args(["study", "get", study, "--all-versions", "--out"])
                .arg(download.join(study)),
        )?;
    }
    let returned = file_contents(&download)?;
    let is_returned = |file: &Vec<u8>| match pacsvault_dicom::part10::locate_data_set(file) {
        Some(_) => returned.contains(file),
        None => returned.iter().any(|other| other.ends_with(file)),
    };
    anyhow::ensure!(
        stored_contents.iter().all(is_returned),
        "a stored file was modified or not returned"
    );
    Ok(())
}

/// Returns a pipe whose read end is closed, as after `| head` exits.
fn closed_pipe() -> anyhow::Result<Stdio> {
    Ok(std::io::pipe()?.1.into())
}

/// Stores many valid files mixed with invalid ones. Every valid file must be stored, and
/// every invalid file must be reported with a reason.
fn check_mixed_valid_and_invalid_files(fixture: &Fixture) -> anyhow::Result<()> {
    // Both counts exceed one page of a listing. The larger one also exceeds one pack.
    let valid_file_count: u32 = if is_full_run() { 3000 } else { 1050 };
    let dir = fixture.dir.join("mixed");
    fs::create_dir_all(dir.join("DICOM"))?;
    let valid_file = |number: u32| {
        dicom_file(
            "1.2.3",
            "1.2.3.1",
            &format!("1.2.3.1.{number}"),
            "17",
            number,
        )
    };
    for number in 1..=valid_file_count {
        // The file names are not valid UTF-8.
        let name = [b"DICOM/IM\xe9".as_slice(), number.to_string().as_bytes()].concat();
        fs::write(dir.join(OsStr::from_bytes(&name)), valid_file(number))?;
    }
    let truncated = |bytes: usize| valid_file(1)[..bytes].to_vec();
    let invalid_files = [
        ("empty.dcm", Vec::new()),
        ("nulls.IMA", vec![0; 4096]),
        ("cut.dcm", truncated(250)),
        ("IM000001", truncated(200)),
        ("IM000002", [&[0; 4096], [7; 4096].as_slice()].concat()),
        ("CT.1.2.840.113619.2.55", Vec::new()),
        ("picture.dcm", b"\x89PNG\r\n\x1a\n".to_vec()),
        ("esc\u{1b}[31m.dcm", Vec::new()),
    ];
    for (name, content) in &invalid_files {
        fs::write(dir.join(name), content)?;
    }
    let non_dicom_files = [
        ("Thumbs.db", "\0\u{1}"),
        (".DS_Store", "\0\0"),
        ("notes.txt", "call back"),
        ("README", "text"),
    ];
    for (name, content) in non_dicom_files {
        fs::write(dir.join(name), content)?;
    }
    // The first run must store every valid file even though its output is closed. The second run
    // must upload nothing and still return valid receipts.
    let first_status = fixture
        .cluster
        .processes
        .client()
        .args(["study", "put"])
        .arg(&dir)
        .stdout(closed_pipe()?)
        .stderr(closed_pipe()?)
        .status()?;
    anyhow::ensure!(first_status.code() == Some(1), "{first_status:?}");
    let receipts = fixture.dir.join("mixed-receipts");
    let second_put = fixture
        .cluster
        .processes
        .client()
        .args(["study", "put"])
        .arg(&dir)
        .arg("--json")
        .arg("--receipts")
        .arg(&receipts)
        .output()?;
    anyhow::ensure!(second_put.status.code() == Some(1), "{second_put:?}");
    let rows = parse_json_lines(&second_put)?;
    let counts = summary(&rows)?;
    anyhow::ensure!(
        counts["files"] == valid_file_count
            && counts["failed"] == invalid_files.len()
            && counts["skipped"] == 4,
        "{counts}"
    );
    for (name, _) in &invalid_files {
        let file_row = rows.iter().find(|row| {
            row["path"]
                .as_str()
                .is_some_and(|path| path.ends_with(name))
        });
        let error =
            &file_row.with_context(|| format!("{name} is missing from the output"))?["error"];
        anyhow::ensure!(
            error["message"].is_string() && error["hint"].is_string(),
            "{name}: {error}"
        );
    }
    anyhow::ensure!(fixture.json_rows(&["ls", "1.2.3"])?.len() == valid_file_count as usize);
    anyhow::ensure!(counts["already_stored"] == valid_file_count, "{counts}");
    anyhow::ensure!(
        rows.iter()
            .filter(|row| row["key"].is_string())
            .all(|row| row["attempts"] == 0)
    );
    let receipt_files = list_files(&receipts)?;
    anyhow::ensure!(
        receipt_files.len() == valid_file_count as usize,
        "{} receipts",
        receipt_files.len()
    );
    let ca = fixture.dir.join("pki/ca.pem");
    output(
        fixture
            .cluster
            .processes
            .client()
            .args(["object", "receipt", "verify"])
            .arg(&receipt_files[0])
            .arg("--ca")
            .arg(ca),
    )?;
    // Text output must not pass escape sequences from file names to the terminal. A few valid
    // files are enough for this check.
    for path in list_files(&dir.join("DICOM"))?.iter().skip(10) {
        fs::remove_file(path)?;
    }
    let text_output = fixture
        .cluster
        .processes
        .client()
        .args(["study", "put"])
        .arg(&dir)
        .output()?;
    anyhow::ensure!(!text_output.stdout.contains(&0x1b) && !text_output.stderr.contains(&0x1b));
    ensure_contains(
        &String::from_utf8_lossy(&text_output.stderr),
        &["cut.dcm", "empty.dcm", "PV-TRANSFER-INCOMPLETE"],
    )
}

fn check_unusual_document_names(fixture: &Fixture) -> anyhow::Result<()> {
    let dir = fixture.dir.join("docs");
    let download = fixture.dir.join(OsStr::from_bytes(b"back-\xe9"));
    fs::create_dir(&dir)?;
    let long_name = "n".repeat(255);
    let names = [
        "scan.pdf",
        "scan.pdf.part",
        "Scan.pdf",
        "part",
        &long_name,
        "M\u{fc}ller.pdf",
        "part.v1",
    ];
    for (name, size) in names
        .iter()
        .zip([3_000_000, 200_000, 7, 0, 5, 9, 3_000_001])
    {
        fs::write(dir.join(name), vec![u8::try_from(size % 251)?; size])?;
    }
    let mut expected = file_contents(&dir)?;
    // These names differ only in bytes that are invalid UTF-8. They must not be mapped to the same
    // document.
    for name in [b"M\xfcller.pdf", b"M\xe4ller.pdf"] {
        fs::write(dir.join(OsStr::from_bytes(name)), name)?;
    }
    fs::write(dir.join(".hidden"), "hidden file")?;
    let receipts = fixture.dir.join("docs-receipts");
    let mut put = fixture.cluster.processes.client();
    let put_output = put
        .args(["object", "put"])
        .arg(&dir)
        .args(["--study", "1.2.4", "--json", "--receipts"])
        .arg(&receipts)
        .output()?;
    let rows = parse_json_lines(&put_output)?;
    let counts = summary(&rows)?;
    anyhow::ensure!(
        put_output.status.code() == Some(1) && counts["files"] == 7 && counts["failed"] == 2,
        "{rows:?}"
    );
    anyhow::ensure!(counts["skipped"] == 1, "{counts}");
    ensure_contains(
        &format!("{rows:?}"),
        &["M\\\\xFCller.pdf", "M\\\\xE4ller.pdf", "--name"],
    )?;
    anyhow::ensure!(
        list_files(&receipts)?.len() == 7,
        "expected one receipt for each file"
    );
    for round in 0..6 {
        let mut get = fixture.cluster.processes.client();
        get.args(["study", "get", "1.2.4", "--jobs", "8", "--out"])
            .arg(&download);
        if round == 4 {
            // Version 1 of `part` must not overwrite the document named `part.v1`.
            fs::write(dir.join("part"), "version 2")?;
            output(
                fixture
                    .cluster
                    .processes
                    .client()
                    .args(["object", "put"])
                    .arg(dir.join("part"))
                    .args(["--study", "1.2.4"]),
            )?;
            expected.insert(b"version 2".to_vec());
        }
        output(if round < 4 {
            &mut get
        } else {
            get.arg("--all-versions")
        })?;
        for name in names {
            let is_identical =
                fs::read(download.join("documents").join(name))? == fs::read(dir.join(name))?;
            anyhow::ensure!(is_identical, "{name} has different content");
        }
        anyhow::ensure!(
            file_contents(&download)? == expected,
            "the download contains unexpected files"
        );
    }
    // A document with the same name from another study must not overwrite the downloaded file.
    output(
        fixture
            .cluster
            .processes
            .client()
            .args(["object", "put"])
            .arg(dir.join("part"))
            .args(["--study", "1.2.6", "--name", "scan.pdf"]),
    )?;
    let get = fixture
        .cluster
        .processes
        .client()
        .args(["study", "get", "1.2.6", "--out"])
        .arg(&download)
        .output()?;
    anyhow::ensure!(
        get.status.code() == Some(1) && file_contents(&download)? == expected,
        "{get:?}"
    );
    ensure_contains(
        &String::from_utf8_lossy(&get.stderr),
        &["scan.pdf", "--out DIR"],
    )
}

fn check_duplicate_instance_uids(fixture: &Fixture) -> anyhow::Result<()> {
    let dir = fixture.dir.join("one-uid");
    let receipts = fixture.dir.join("one-uid-receipts");
    fs::create_dir(&dir)?;
    for number in 0..20 {
        fs::write(
            dir.join(format!("{number:02}.dcm")),
            dicom_file("1.2.5", "1.2.5.1", "1.2.5.1.1", "17", number),
        )?;
    }
    // The same instance UID in another series is a separate object. This file also names a
    // different patient, which the CLI must report.
    fs::write(
        dir.join("other-series.dcm"),
        dicom_file("1.2.5", "1.2.5.2", "1.2.5.1.1", "18", 99),
    )?;
    let mut put = fixture.cluster.processes.client();
    let rows = parse_json_lines(
        &put.args(["study", "put"])
            .arg(&dir)
            .arg("--json")
            .arg("--receipts")
            .arg(&receipts)
            .output()?,
    )?;
    let counts = summary(&rows)?;
    anyhow::ensure!(
        counts["files"] == 21 && counts["new_versions"] == 19,
        "{counts}"
    );
    anyhow::ensure!(counts["patient_mismatches"] == 1, "{counts}");
    anyhow::ensure!(
        list_files(&receipts)?.len() == 21,
        "expected one receipt for each file"
    );
    // Storing the files again creates no versions, even though 19 of them match an older version
    // and not the current one.
    let rows = parse_json_lines(
        &fixture
            .cluster
            .processes
            .client()
            .args(["study", "put"])
            .arg(&dir)
            .arg("--json")
            .output()?,
    )?;
    anyhow::ensure!(
        summary(&rows)?["already_stored"] == 21,
        "{}",
        summary(&rows)?
    );
    let newest = fixture.json_rows(&["ls", "1.2.5", "--series", "1.2.5.1"])?;
    anyhow::ensure!(
        newest[0]["version"] == 20 && newest[0]["older_distinct_versions"] == 19,
        "{newest:?}"
    );
    let get = |extra_arguments: &[&str], out: &str| {
        let out = fixture.dir.join(out);
        let rows = fixture.json_rows(
            &[
                &["study", "get", "1.2.5", "--out", &out.display().to_string()],
                extra_arguments,
            ]
            .concat(),
        )?;
        anyhow::Ok((summary(&rows)?.clone(), file_contents(&out)?))
    };
    let (counts, newest) = get(&[], "newest")?;
    anyhow::ensure!(
        counts["older_versions_skipped"] == 19 && newest.len() == 2,
        "{counts}"
    );
    // The last file in name order must be the current version.
    anyhow::ensure!(newest.contains(&fs::read(dir.join("19.dcm"))?));
    let (counts, all_versions) = get(&["--all-versions"], "all")?;
    anyhow::ensure!(
        counts["older_versions_skipped"] == 0 && all_versions == file_contents(&dir)?,
        "{counts}: downloaded {} distinct files",
        all_versions.len()
    );
    Ok(())
}

#[test]
fn errors_explain_their_cause() -> anyhow::Result<()> {
    let fixture = Fixture::start(3, 1)?;
    let processes = &fixture.cluster.processes;
    let cases: [(&[&str], &[&str]); 7] = [
        (
            &["object", "get", "main/x.2/1.3/1.4"],
            &["x.2", "start with a digit"],
        ),
        (
            &["object", "get", "1.2/3"],
            &["tenant/study/series/instance"],
        ),
        (&["study", "get", "1.2.3"], &["no objects found in 1.2.3"]),
        (
            &["object", "stat", "main/1.2/1.3/1.404"],
            &["not found", "pacsvault ls"],
        ),
        (&["study", "put", "/nowhere/at/all"], &["/nowhere/at/all"]),
        (&["--endpoints", "node", "ls"], &["host:port"]),
        (&["--ca", "/nowhere/ca.pem", "ls"], &["/nowhere/ca.pem"]),
    ];
    for (arguments, expected) in cases {
        let (_, stderr) = fixture.expect_failure(processes.client(), arguments)?;
        ensure_contains(&stderr, expected).with_context(|| format!("{arguments:?}"))?;
    }
    let (_, stderr) =
        fixture.expect_failure(processes.client(), &["cluster", "transfer-leader", "a1"])?;
    ensure_contains(
        &stderr,
        &[
            "change the membership",
            "the role operator",
            "pacsvault cluster host token",
        ],
    )?;
    // If a node is down, `status` names it and exits with an error.
    let mut fixture = fixture;
    fixture.cluster.processes.kill(|node| node.name == "c1")?;
    let status = fixture.cluster.processes.admin().arg("status").output()?;
    anyhow::ensure!(status.status.code() == Some(1), "{status:?}");
    ensure_contains(&String::from_utf8_lossy(&status.stdout), &["c1"])
}
