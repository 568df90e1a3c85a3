//! The command line against a cluster it has founded itself: a synthetic study goes in and comes back the same, receipts
//! are proven offline, damage on a disk is found and read around, and what is asked wrongly is answered helpfully.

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
use pacsvault_testkit::{TestCluster, disk::rot, refusal::says};
use serde_json::Value;

/// A cluster made and asked through the command line alone.
struct Scene {
    bed: TestCluster,
    dir: PathBuf,
}

impl Scene {
    fn set(sites: usize, nodes: usize) -> anyhow::Result<Self> {
        let mut bed = TestCluster::prepared(env!("CARGO_TARGET_TMPDIR"), sites, nodes)?;
        // Small volumes have small segments, which the test on damage reads as a whole.
        bed.cluster.shrink("2GiB")?;
        bed.cluster.start(|_| true)?;
        bed.cluster.form()?;
        Ok(Self { dir: bed.cluster.dir.clone(), bed })
    }

    /// Rows of `--json` output.
    fn rows(&self, arguments: &[&str]) -> anyhow::Result<Vec<Value>> {
        let text = output(self.bed.cluster.client().arg("--json").args(arguments))?;
        text.lines().map(|line| serde_json::from_str(line).with_context(|| format!("not JSON: {line}"))).collect()
    }

    /// Code and words of a command that must fail.
    fn failure(&self, mut command: Command, arguments: &[&str]) -> anyhow::Result<(Option<i32>, String)> {
        let output = command.args(arguments).output()?;
        anyhow::ensure!(!output.status.success(), "{arguments:?} should fail");
        Ok((output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned()))
    }
}

/// A small image (`SPEC: PS3.10 §7`, Explicit VR Little Endian). `pixel` tells it from others.
fn image(study: &str, series: &str, instance: &str, patient: &str, pixel: u32) -> Vec<u8> {
    let class = b"1.2.840.10008.5.1.4.1.1.7";
    let mut meta = ElementWriter::new(Encoding::EXPLICIT_LITTLE);
    meta.attribute(tags::MEDIA_STORAGE_SOP_CLASS_UID, class);
    meta.attribute(tags::MEDIA_STORAGE_SOP_INSTANCE_UID, instance.as_bytes());
    meta.attribute(tags::TRANSFER_SYNTAX_UID, transfer_syntax::EXPLICIT_LITTLE.as_bytes());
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

/// Rows of standard output, whatever the exit code.
fn told(output: &Output) -> anyhow::Result<Vec<Value>> {
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    text.lines().map(|line| serde_json::from_str(line).with_context(|| format!("not JSON: {line}"))).collect()
}

fn summary(rows: &[Value]) -> anyhow::Result<&Value> {
    Ok(&rows.last().context("no row")?["summary"])
}

/// Contents of all files below a folder.
fn contents(dir: &Path) -> anyhow::Result<BTreeSet<Vec<u8>>> {
    walk(dir)?.iter().map(|path| Ok(fs::read(path)?)).collect()
}

fn text<'a>(row: &'a Value, name: &str) -> anyhow::Result<&'a str> {
    row[name].as_str().with_context(|| format!("no {name} in {row}"))
}

#[test]
fn a_study_goes_in_is_proven_and_comes_back_the_same() -> anyhow::Result<()> {
    let scene = Scene::set(3, 2)?;
    let (study, receipts, back) = (scene.dir.join("study"), scene.dir.join("receipts"), scene.dir.join("back"));
    let shown = |path: &Path| path.display().to_string();
    output(
        scene.bed.cluster.client().args(["study", "generate"]).arg(&study).args(["--slices", "12", "--frames", "40"]),
    )?;
    let put = scene.rows(&["study", "put", &shown(&study), "--receipts", &shown(&receipts)])?;
    let mut files = BTreeMap::new();
    for row in put.iter().filter(|row| row["key"].is_string()) {
        anyhow::ensure!(row["degraded"] == false, "{row}");
        files.insert(
            text(row, "key")?.to_owned(),
            (PathBuf::from(text(row, "path")?), PathBuf::from(text(row, "receipt")?)),
        );
    }
    anyhow::ensure!(files.len() == 13, "12 slices and a multi-frame: {put:?}");
    // Again: the same versions, nothing new.
    let again = scene.rows(&["study", "put", &shown(&study)])?;
    anyhow::ensure!(again.iter().filter(|row| row["key"].is_string()).all(|row| row["version"] == 1), "{again:?}");

    // Receipts are proven without any cluster; an altered one proves nothing.
    let ca = shown(&scene.dir.join("pki/ca.pem"));
    for (_, receipt) in files.values() {
        let mut alone = Command::new(scene.bed.cluster.bin.join("pacsvault"));
        output(alone.env_clear().args(["receipt", "verify", &shown(receipt), "--ca", &ca]))?;
    }
    let (_, one) = files.values().next().context("a file")?;
    let mut altered = fs::read(one)?;
    let middle = altered.len() / 3;
    altered[middle] ^= 1;
    let forged = scene.dir.join("forged.receipt");
    fs::write(&forged, altered)?;
    scene.failure(scene.bed.cluster.client(), &["receipt", "verify", &shown(&forged), "--ca", &ca])?;

    // What was listed, looked at, re-read and read.
    let uid = files.keys().next().and_then(|key| key.split('/').nth(1)).context("a study")?.to_owned();
    anyhow::ensure!(scene.rows(&["ls"])?[0]["objects"] == 13);
    anyhow::ensure!(scene.rows(&["ls", &uid])?.len() == 13);
    for row in scene.rows(&["study", "get", &uid, "--out", &shown(&back)])?.iter().filter(|row| row["key"].is_string())
    {
        let (original, _) = files.get(text(row, "key")?).with_context(|| format!("never stored: {row}"))?;
        anyhow::ensure!(fs::read(text(row, "path")?)? == fs::read(original)?, "other bytes: {row}");
    }
    let (key, (original, _)) = files.iter().next().context("a file")?;
    let piece =
        scene.bed.cluster.client().args(["object", "get", key, "--range", "128-131", "--out", "-"]).output()?.stdout;
    anyhow::ensure!(piece == b"DICM" && piece == fs::read(original)?[128..132], "{piece:?}");
    output(scene.bed.cluster.client().args(["study", "verify", &uid]))?;

    // Gone for readers, and only with a yes.
    let (code, words) = scene.failure(scene.bed.cluster.client(), &["object", "delete", key])?;
    anyhow::ensure!(code == Some(2), "{code:?}");
    says(&words, &["--yes"])?;
    output(scene.bed.cluster.client().args(["object", "delete", key, "--yes"]))?;
    let (_, words) = scene.failure(scene.bed.cluster.client(), &["object", "stat", key])?;
    says(&words, &["not found"])?;
    anyhow::ensure!(scene.rows(&["ls", &uid])?.len() == 12);
    Ok(())
}

/// Nothing holds repair back, so what `verify` shows is over at some moment: what is looked at here stays.
#[test]
fn damage_on_a_disk_is_read_around_found_and_repaired() -> anyhow::Result<()> {
    let mut scene = Scene::set(3, 2)?;
    let document = scene.dir.join("scan.bin");
    let content: Vec<u8> = (0..3_000_000_u32).flat_map(u32::to_le_bytes).collect();
    fs::write(&document, &content)?;
    let path = document.display().to_string();
    output(
        scene.bed.cluster.client().args(["object", "put", &path, "--strict", "--study", "1.2.3", "--name", "scan.bin"]),
    )?;
    // What is written later, on every node, proves that this was whole once. The newest record of a volume would count as torn by the kill.
    fs::write(scene.dir.join("later.txt"), "later")?;
    let later = scene.dir.join("later.txt").display().to_string();
    for name in ["1", "2", "3"] {
        output(
            scene.bed.cluster.client().args(["object", "put", &later, "--strict", "--study", "1.2.4", "--name", name]),
        )?;
    }
    // Every node holds a shard; nearly all that is on its volume is of this content.
    let victim = "a1";
    scene.bed.cluster.kill(|node| node.name == victim)?;
    eprintln!("damaged on {victim}: {}", rot(&scene.dir.join(victim).join("volume"), 5, 4)?);
    scene.bed.cluster.start(|_| true)?;
    scene.bed.cluster.wait_whole()?;
    let back = scene.dir.join("back.bin");
    output(scene.bed.cluster.client().args([
        "object",
        "get",
        "1.2.3/@/scan.bin",
        "--out",
        &back.display().to_string(),
    ]))?;
    anyhow::ensure!(fs::read(&back)? == content, "other bytes came back");

    // The reader has told the node, or the node finds it when it is in service again: its volume names what it found since its start.
    scene.bed.cluster.until(Duration::from_secs(60), "the damage to be found", || {
        scene.bed.cluster.admin().args(["scrub", "start", "--node", victim, "--wait"]).output()?;
        let text = output(scene.bed.cluster.admin().args(["--json", "scrub", "status"]))?;
        let rows: Vec<Value> = text.lines().map(serde_json::from_str).collect::<Result<_, _>>()?;
        let row = rows.iter().find(|row| row["node"] == victim);
        Ok(row.is_some_and(|row| row["scrub"]["corrupt"].as_u64() > Some(0)))
    })?;
    scene.bed.cluster.until(Duration::from_secs(120), "the damage to be repaired", || {
        Ok(scene.bed.cluster.admin().args(["study", "verify", "1.2.3"]).output()?.status.success())
    })
}

fn walk(dir: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() { files.extend(walk(&path)?) } else { files.push(path) }
    }
    Ok(files)
}

#[test]
fn every_file_stands_alone_and_none_takes_the_place_of_another() -> anyhow::Result<()> {
    let scene = Scene::set(3, 1)?;
    bad_files_among_good_ones(&scene).context("mixed files")?;
    documents_with_troublesome_names(&scene).context("documents")?;
    one_uid_for_many(&scene).context("one UID")?;
    cases_of_public_reports(&scene).context("cases")?;
    a_bucket_with_markers_and_locks(&scene).context("bucket")?;
    key_pairs(&scene).context("key pairs")
}

/// What S3 leaves in a bucket is told as what it is, and only content becomes files.
fn a_bucket_with_markers_and_locks(scene: &Scene) -> anyhow::Result<()> {
    let (client, cluster, bucket) = (scene.bed.client(false)?, &scene.bed.cluster, "main/@locked".parse()?);
    let upload = v1::UploadRecord { name: "large".into(), id: "0".repeat(32), ..v1::UploadRecord::default() };
    let part = parts_prefix(&upload.id) + "00001";
    let held = v1::VersionSettings { legal_hold: Some(true), ..v1::VersionSettings::default() };
    scene.bed.runtime.block_on(async {
        let lock = Kind::Lock(v1::ObjectLock { compliance: true, days: 30, years: 0 });
        for change in [Kind::Create(true), lock, Kind::BeginUpload(upload.clone())] {
            client.buckets().update(&bucket, change).await?;
        }
        for (name, media_type, content, terms, upload) in [
            ("kept", "text/plain", "kept", Some(held), None),
            ("gone", "text/plain", "gone", None, None),
            ("gone", DELETE_MARKER, "", None, None),
            (&part, SCRATCH, "part", None, Some(upload)),
        ] {
            let mut header = PutHeader::new(format!("main/@locked/{name}").parse()?, media_type);
            header.bucket = Some(v1::PutOptions { settings: terms, upload, ..v1::PutOptions::default() });
            client.put(header, &Source::Bytes(content.into()), &|_| {}).await?;
        }
        anyhow::Ok(())
    })?;
    let words = |line: &str| output(cluster.client().current_dir(&scene.dir).args(line.split(' ')));
    says(&words("bucket list")?, &["locked", "enabled", "compliance, 30 days"])?;
    says(&words("ls @locked")?, &["delete marker", "multipart upload part"])?;
    says(&words("object stat @locked/gone --versions")?, &["delete marker", "compliance until"])?;
    says(&words("object stat @locked/kept")?, &["compliance until", "legal hold"])?;
    says(
        &scene.failure(cluster.client(), &["object", "get", "@locked/gone", "--out", "-"])?.1,
        &["delete marker", "--version"],
    )?;
    for (line, folder, wanted) in [
        ("object get @locked --out now", "now", "kept"),
        ("object get @locked --all-versions --out ever", "ever", "gone.v1 kept"),
    ] {
        words(line)?;
        let files = BTreeSet::from_iter(walk(&scene.dir.join(folder))?);
        let wanted = BTreeSet::from_iter(wanted.split(' ').map(|name| scene.dir.join(folder).join(name)));
        anyhow::ensure!(files == wanted, "{line}: {files:?}");
    }
    Ok(())
}

fn key_pairs(scene: &Scene) -> anyhow::Result<()> {
    let cluster = &scene.bed.cluster;
    let run = |line: &str| output(cluster.admin().args(line.split(' ')));
    let made: Value = serde_json::from_str(&run("access-key create pacs --bucket pacs-* --read-studies --json")?)?;
    let secret = text(&made, "secret_access_key")?;
    says(&run("access-key create other")?, &["export AWS_ACCESS_KEY_ID=", "export AWS_SECRET_ACCESS_KEY="])?;
    run("access-key grant pacs --bucket reports --role writer,reader,curator")?;
    says(&run("access-key revoke pacs --bucket reports --role curator")?, &["reports  reader, writer\n"])?;
    for (line, words) in [
        ("access-key create pacs", "already"),
        ("access-key create third --bucket Wrong", "lowercase letters"),
        ("access-key grant pacs --bucket studies --role writer", "is read-only"),
        ("access-key revoke pacs --bucket pacs-1 --role writer", "'pacs-*' would still provide"),
        ("access grant s3/pacs reader", "access-key grant"),
    ] {
        says(&scene.failure(cluster.admin(), &Vec::from_iter(line.split(' ')))?.1, &[words])?;
    }
    for line in ["access-key list", "access list --json", "policy show", "audit show --json"] {
        let told = run(line)?;
        anyhow::ensure!(told.contains(text(&made, "access_key_id")?) && !told.contains(secret), "{line}: {told}");
    }
    let client = scene.bed.client(true)?;
    let seen = scene.bed.runtime.block_on(client.governance().overview())?.policy.context("a policy")?;
    anyhow::ensure!(seen.access_keys.is_empty(), "a curator is told of key pairs");
    let renewed: Value = serde_json::from_str(&run("access-key rotate pacs --json")?)?;
    assert_eq!(renewed["access_key_id"], made["access_key_id"]);
    assert_ne!(renewed["secret_access_key"], made["secret_access_key"]);
    run("access-key delete pacs")?;
    says(&scene.failure(cluster.admin(), &["access-key", "delete", "pacs"])?.1, &["access key pacs does not exist"])
}

/// Files that ended or misled other systems, in one folder: all that holds an image comes back byte for byte.
fn cases_of_public_reports(scene: &Scene) -> anyhow::Result<()> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../dicom/tests/cases");
    let expected: BTreeMap<String, Value> = serde_json::from_slice(&fs::read(dir.join("expect.json"))?)?;
    let rows = told(&scene.bed.cluster.client().args(["study", "put"]).arg(&dir).arg("--json").output()?)?;
    let (mut stored, mut studies) = (BTreeSet::new(), BTreeSet::new());
    for (name, case) in &expected {
        let path = dir.join(name);
        let row = rows.iter().find(|row| row["path"] == path.display().to_string());
        let row = row.with_context(|| format!("{name} is not named"))?;
        match (case["want"].as_str(), row["key"].as_str()) {
            (Some("store" | "any"), Some(key)) => {
                stored.insert(fs::read(&path)?);
                studies.extend(key.split('/').nth(1).map(str::to_owned));
            }
            (Some("refuse" | "any"), None) => anyhow::ensure!(row["error"].is_object(), "{row}"),
            _ => anyhow::bail!("{name}: {row}"),
        }
    }
    let back = scene.dir.join("cases-back");
    for study in &studies {
        let mut get = scene.bed.cluster.client();
        output(get.args(["study", "get", study, "--all-versions", "--out"]).arg(back.join(study)))?;
    }
    anyhow::ensure!(stored.is_subset(&contents(&back)?), "something came back changed, or not at all");
    Ok(())
}

/// A pipe that nobody reads from, as behind `| head`.
fn unread() -> anyhow::Result<Stdio> {
    Ok(std::io::pipe()?.1.into())
}

/// Thousands of files, good and bad: every image is stored, every other file is named with its reason.
fn bad_files_among_good_ones(scene: &Scene) -> anyhow::Result<()> {
    const GOOD: u32 = 3000;
    let dir = scene.dir.join("mixed");
    fs::create_dir_all(dir.join("DICOM"))?;
    let good = |number: u32| image("1.2.3", "1.2.3.1", &format!("1.2.3.1.{number}"), "17", number);
    for number in 1..=GOOD {
        // Names that are no text among them.
        let name = [b"DICOM/IM\xe9".as_slice(), number.to_string().as_bytes()].concat();
        fs::write(dir.join(OsStr::from_bytes(&name)), good(number))?;
    }
    let cut = |bytes: usize| good(1)[..bytes].to_vec();
    let bad = [
        ("empty.dcm", Vec::new()),
        ("nulls.IMA", vec![0; 4096]),
        ("cut.dcm", cut(250)),
        ("IM000001", cut(200)),
        ("IM000002", [&[0; 4096], [7; 4096].as_slice()].concat()),
        ("CT.1.2.840.113619.2.55", Vec::new()),
        ("picture.dcm", b"\x89PNG\r\n\x1a\n".to_vec()),
        ("esc\u{1b}[31m.dcm", Vec::new()),
    ];
    for (name, content) in &bad {
        fs::write(dir.join(name), content)?;
    }
    let no_images = [("Thumbs.db", "\0\u{1}"), (".DS_Store", "\0\0"), ("notes.txt", "call back"), ("README", "text")];
    for (name, content) in no_images {
        fs::write(dir.join(name), content)?;
    }
    // It is all stored although nobody listens, and told to those who ask again: nothing is sent, and the receipts are as
    // good.
    let first =
        scene.bed.cluster.client().args(["study", "put"]).arg(&dir).stdout(unread()?).stderr(unread()?).status()?;
    anyhow::ensure!(first.code() == Some(1), "{first:?}");
    let receipts = scene.dir.join("mixed-receipts");
    let again = scene
        .bed
        .cluster
        .client()
        .args(["study", "put"])
        .arg(&dir)
        .arg("--json")
        .arg("--receipts")
        .arg(&receipts)
        .output()?;
    anyhow::ensure!(again.status.code() == Some(1), "{again:?}");
    let rows = told(&again)?;
    let counts = summary(&rows)?;
    anyhow::ensure!(counts["files"] == GOOD && counts["failed"] == bad.len() && counts["skipped"] == 4, "{counts}");
    for (name, _) in &bad {
        let named = rows.iter().find(|row| row["path"].as_str().is_some_and(|path| path.ends_with(name)));
        let error = &named.with_context(|| format!("{name} is not named"))?["error"];
        anyhow::ensure!(error["message"].is_string() && error["hint"].is_string(), "{name}: {error}");
    }
    anyhow::ensure!(scene.rows(&["ls", "1.2.3"])?.len() == GOOD as usize);
    anyhow::ensure!(counts["already_stored"] == GOOD, "{counts}");
    anyhow::ensure!(rows.iter().filter(|row| row["key"].is_string()).all(|row| row["attempts"] == 0));
    let kept = walk(&receipts)?;
    anyhow::ensure!(kept.len() == GOOD as usize, "{} receipts", kept.len());
    let ca = scene.dir.join("pki/ca.pem");
    output(scene.bed.cluster.client().args(["receipt", "verify"]).arg(&kept[0]).arg("--ca").arg(ca))?;
    // In words: nothing steers the terminal.
    let words = scene.bed.cluster.client().args(["study", "put"]).arg(&dir).output()?;
    anyhow::ensure!(!words.stdout.contains(&0x1b) && !words.stderr.contains(&0x1b));
    says(&String::from_utf8_lossy(&words.stderr), &["cut.dcm", "empty.dcm", "PV-TRANSFER-INCOMPLETE"])
}

fn documents_with_troublesome_names(scene: &Scene) -> anyhow::Result<()> {
    let (dir, back) = (scene.dir.join("docs"), scene.dir.join(OsStr::from_bytes(b"back-\xe9")));
    fs::create_dir(&dir)?;
    let long = "n".repeat(255);
    let names = ["scan.pdf", "scan.pdf.part", "Scan.pdf", "part", &long, "M\u{fc}ller.pdf", "part.v1"];
    for (name, size) in names.iter().zip([3_000_000, 200_000, 7, 0, 5, 9, 3_000_001]) {
        fs::write(dir.join(name), vec![u8::try_from(size % 251)?; size])?;
    }
    let mut expected = contents(&dir)?;
    // Names that differ in bytes that are no text: neither becomes the other.
    for name in [b"M\xfcller.pdf", b"M\xe4ller.pdf"] {
        fs::write(dir.join(OsStr::from_bytes(name)), name)?;
    }
    fs::write(dir.join(".hidden"), "nobody's document")?;
    let receipts = scene.dir.join("docs-receipts");
    let mut put = scene.bed.cluster.client();
    let stored = put
        .args(["object", "put"])
        .arg(&dir)
        .args(["--study", "1.2.4", "--json", "--receipts"])
        .arg(&receipts)
        .output()?;
    let rows = told(&stored)?;
    let counts = summary(&rows)?;
    anyhow::ensure!(stored.status.code() == Some(1) && counts["files"] == 7 && counts["failed"] == 2, "{rows:?}");
    anyhow::ensure!(counts["skipped"] == 1, "{counts}");
    says(&format!("{rows:?}"), &["M\\\\xFCller.pdf", "M\\\\xE4ller.pdf", "--name"])?;
    anyhow::ensure!(walk(&receipts)?.len() == 7, "each has its receipt");
    for round in 0..6 {
        let mut get = scene.bed.cluster.client();
        get.args(["study", "get", "1.2.4", "--jobs", "8", "--out"]).arg(&back);
        if round == 4 {
            // Version 1 of `part` does not take the name of `part.v1`.
            fs::write(dir.join("part"), "version 2")?;
            output(
                scene.bed.cluster.client().args(["object", "put"]).arg(dir.join("part")).args(["--study", "1.2.4"]),
            )?;
            expected.insert(b"version 2".to_vec());
        }
        output(if round < 4 { &mut get } else { get.arg("--all-versions") })?;
        for name in names {
            let same = fs::read(back.join("documents").join(name))? == fs::read(dir.join(name))?;
            anyhow::ensure!(same, "{name} has other content");
        }
        anyhow::ensure!(contents(&back)? == expected, "something else is there");
    }
    // Another study's document of that name does not take its place.
    output(
        scene
            .bed
            .cluster
            .client()
            .args(["object", "put"])
            .arg(dir.join("part"))
            .args(["--study", "1.2.6", "--name", "scan.pdf"]),
    )?;
    let get = scene.bed.cluster.client().args(["study", "get", "1.2.6", "--out"]).arg(&back).output()?;
    anyhow::ensure!(get.status.code() == Some(1) && contents(&back)? == expected, "{get:?}");
    says(&String::from_utf8_lossy(&get.stderr), &["scan.pdf", "--out DIR"])
}

fn one_uid_for_many(scene: &Scene) -> anyhow::Result<()> {
    let (dir, receipts) = (scene.dir.join("one-uid"), scene.dir.join("one-uid-receipts"));
    fs::create_dir(&dir)?;
    for number in 0..20 {
        fs::write(dir.join(format!("{number:02}.dcm")), image("1.2.5", "1.2.5.1", "1.2.5.1.1", "17", number))?;
    }
    // The same UID in another series is another image; it shows another patient.
    fs::write(dir.join("other-series.dcm"), image("1.2.5", "1.2.5.2", "1.2.5.1.1", "18", 99))?;
    let mut put = scene.bed.cluster.client();
    let rows = told(&put.args(["study", "put"]).arg(&dir).arg("--json").arg("--receipts").arg(&receipts).output()?)?;
    let counts = summary(&rows)?;
    anyhow::ensure!(counts["files"] == 21 && counts["new_versions"] == 19, "{counts}");
    anyhow::ensure!(counts["patient_mismatches"] == 1, "{counts}");
    anyhow::ensure!(walk(&receipts)?.len() == 21, "each has its receipt");
    // Again: nothing is new, though each of them was the newest once.
    let rows = told(&scene.bed.cluster.client().args(["study", "put"]).arg(&dir).arg("--json").output()?)?;
    anyhow::ensure!(summary(&rows)?["already_stored"] == 21, "{}", summary(&rows)?);
    let newest = scene.rows(&["ls", "1.2.5", "--series", "1.2.5.1"])?;
    anyhow::ensure!(newest[0]["version"] == 20 && newest[0]["older_distinct_versions"] == 19, "{newest:?}");
    let get = |more: &[&str], out: &str| {
        let out = scene.dir.join(out);
        let rows = scene.rows(&[&["study", "get", "1.2.5", "--out", &out.display().to_string()], more].concat())?;
        anyhow::Ok((summary(&rows)?.clone(), contents(&out)?))
    };
    let (counts, newest) = get(&[], "newest")?;
    anyhow::ensure!(counts["older_versions_skipped"] == 19 && newest.len() == 2, "{counts}");
    // The last one found is the newest, not one by chance.
    anyhow::ensure!(newest.contains(&fs::read(dir.join("19.dcm"))?));
    let (counts, all) = get(&["--all-versions"], "all")?;
    anyhow::ensure!(counts["older_versions_skipped"] == 0 && all == contents(&dir)?, "{counts}: {} differ", all.len());
    Ok(())
}

#[test]
fn what_is_asked_wrongly_is_answered_helpfully() -> anyhow::Result<()> {
    let scene = Scene::set(3, 1)?;
    let cluster = &scene.bed.cluster;
    let wrong: [(&[&str], &[&str]); 7] = [
        (&["object", "get", "main/x.2/1.3/1.4"], &["x.2", "start with a digit"]),
        (&["object", "get", "1.2/3"], &["tenant/study/series/instance"]),
        (&["study", "get", "1.2.3"], &["no objects found in 1.2.3"]),
        (&["object", "stat", "main/1.2/1.3/1.404"], &["not found", "pacsvault ls"]),
        (&["study", "put", "/nowhere/at/all"], &["/nowhere/at/all"]),
        (&["--endpoints", "node", "ls"], &["host:port"]),
        (&["--ca", "/nowhere/ca.pem", "ls"], &["/nowhere/ca.pem"]),
    ];
    for (arguments, words) in wrong {
        let (_, said) = scene.failure(cluster.client(), arguments)?;
        says(&said, words).with_context(|| format!("{arguments:?}"))?;
    }
    // A gateway may not found, and a founded cluster is not founded twice.
    let first = cluster.nodes[0].address.as_str();
    let (_, said) = scene.failure(cluster.client(), &["--endpoints", first, "cluster", "init"])?;
    says(&said, &["administer the cluster", "node or operator", "pacsvault pki issue"])?;
    let (_, said) = scene.failure(cluster.admin(), &["--endpoints", first, "cluster", "init"])?;
    says(&said, &["already belongs to a cluster", "pacsvault status"])?;
    // With a node away, status says which, by its exit code too.
    let mut scene = scene;
    scene.bed.cluster.kill(|node| node.name == "c1")?;
    let status = scene.bed.cluster.admin().arg("status").output()?;
    anyhow::ensure!(status.status.code() == Some(1), "{status:?}");
    says(&String::from_utf8_lossy(&status.stdout), &["c1"])
}
