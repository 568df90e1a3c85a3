//! Tests the backup commands, including restore tests, with third-party software: restic, DCMTK, an
//! S3 service and OpenSSH.

use std::{
    collections::BTreeMap,
    env,
    fs::{self, File, Permissions},
    io::{BufRead, BufReader},
    os::unix::fs::{FileExt, PermissionsExt},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use pacsvault_backup::{Location, Repository, run::Options};
use pacsvault_client::{Client, Config};
use pacsvault_harness::output;
use pacsvault_ports::crash::{CROSSED, run_until_crash};
use pacsvault_testkit::{TestCluster, assertions::ensure_contains, is_full_run, python};
use serde_json::Value;

const TMP: &str = env!("CARGO_TARGET_TMPDIR");

/// A small cluster, and the environment variables that select a backup repository.
struct Fixture<'a> {
    cluster: &'a TestCluster,
    dir: PathBuf,
    environment: BTreeMap<&'static str, String>,
}

/// Runs `test` with an empty cluster and an environment that refers to a local repository. The
/// repository is not yet initialized.
fn with_fixture(test: impl FnOnce(&mut Fixture) -> Result<()>) -> Result<()> {
    let mut cluster = TestCluster::prepare(TMP, 3, 1)?;
    cluster.processes.set_volume_capacity("2GiB");
    cluster.processes.start(|_| true)?;
    cluster.processes.initialize()?;
    cluster.run(|cluster| {
        let dir = cluster.processes.dir.clone();
        fs::write(dir.join("password"), "correct horse\n")?;
        let variables = [
            ("RESTIC_REPOSITORY", "repository"),
            ("RESTIC_PASSWORD_FILE", "password"),
        ];
        let environment = variables
            .map(|(name, file)| (name, dir.join(file).display().to_string()))
            .into();
        test(&mut Fixture {
            cluster,
            dir,
            environment,
        })
    })
}

impl Fixture<'_> {
    fn prepare_command(&self, mut command: Command, line: &str) -> Command {
        command
            .args(line.split(' '))
            .envs(&self.environment)
            .current_dir(&self.dir);
        command
    }

    /// Returns a `pacsvault` command that uses the backup certificate.
    fn command(&self, line: &str) -> Command {
        self.prepare_command(self.cluster.processes.backup(), line)
    }

    fn json_rows(&self, line: &str) -> Result<Vec<Value>> {
        parse_json_lines(&output(self.command(line).arg("--json"))?)
    }

    fn last_row(&self, line: &str) -> Result<Value> {
        self.json_rows(line)?
            .pop()
            .context("the command printed nothing")
    }

    fn expect_failure(&self, line: &str, expected: &[&str]) -> Result<()> {
        let result = self.command(line).output()?;
        let output_text =
            String::from_utf8_lossy(&[result.stdout, result.stderr].concat()).into_owned();
        ensure!(
            result.status.code() == Some(1),
            "{line}: {}: {output_text}",
            result.status
        );
        ensure_contains(&output_text, expected)
    }

    fn restic(&self, line: &str) -> Result<String> {
        output(
            self.prepare_command(Command::new("restic"), line)
                .arg("--no-cache"),
        )
    }

    /// Runs restic on one part.
    fn restic_in_part(&self, number: u32, line: &str) -> Result<String> {
        let root = &self.environment["RESTIC_REPOSITORY"];
        self.restic(&format!("--repo {root}/parts/{number:06} {line}"))
    }

    /// Restores a snapshot to `restored` with the commands in its own `README.txt`.
    fn restore_with_restic(&self, snapshot: &str) -> Result<()> {
        self.restic(&format!("restore {snapshot} --target restored"))?;
        let script =
            "sed -n '/^  jq /,/^  done/p' restored/catalog/README.txt > parts.sh && sh -e parts.sh";
        let mut shell = self.prepare_command(Command::new("sh"), "-c");
        output(shell.arg(script).env("RESTIC_CACHE_DIR", "cache")).map(drop)
    }

    /// Creates a snapshot in which each new study starts a new part.
    fn back_up_to_small_parts(&self) -> Result<String> {
        let runtime = self.cluster.runtime.handle();
        let pki = self.cluster.processes.pki_dir();
        let config = Config {
            cert: pki.join("backup-main.pem"),
            key: pki.join("backup-main.key"),
            ..self.cluster.gateway_client_config()?
        };
        let client = runtime.block_on(async { Client::connect(config) })?;
        let options = Options {
            force: false,
            checkpoint_interval: Duration::MAX,
            part_blobs_max: 1,
        };
        let repository = Repository::open(
            &Location::Local(self.dir.join("repository")),
            "correct horse",
        )?;
        Ok(repository
            .back_up(&client, runtime, &options, &Arc::default())?
            .id)
    }

    fn gateway(&self, line: &str) -> Result<String> {
        output(&mut self.prepare_command(self.cluster.processes.client(), line))
    }

    fn admin(&self, line: &str) -> Result<String> {
        output(&mut self.prepare_command(self.cluster.processes.admin(), line))
    }

    /// Generates a study in `sent/<seed>`, stores it, and returns its UID.
    fn store_study(&self, seed: u32, slices: u32) -> Result<String> {
        let study_info = self.last_row(&format!(
            "study generate sent/{seed} --seed {seed} --slices {slices}"
        ))?;
        self.gateway(&format!("study put sent/{seed}"))?;
        Ok(study_info["study"].as_str().context("a UID")?.to_owned())
    }

    /// Stores a file whose name and content are both `text`. A copy remains in `sent`.
    fn store_text(&self, text: &str, arguments: &str) -> Result<()> {
        fs::write(self.dir.join("sent").join(text), text)?;
        self.gateway(&format!("object put sent/{text} {arguments}"))
            .map(drop)
    }

    /// Returns the output of `pacsvault status`, regardless of its exit code.
    fn status(&self) -> Result<String> {
        Ok(String::from_utf8(
            self.cluster
                .processes
                .admin()
                .arg("status")
                .output()?
                .stdout,
        )?)
    }

    /// Fails unless the restored files in `dir`, excluding backup metadata, have exactly the
    /// contents of the files in `sent`.
    fn ensure_same_contents(&self, dir: &str, sent: &str) -> Result<()> {
        let is_metadata = |path: &Path| {
            ["catalog", "metadata.json"]
                .map(Some)
                .iter()
                .any(|name| path.iter().any(|part| part.to_str() == *name))
        };
        let contents = |dir: &str| -> Result<Vec<Vec<u8>>> {
            let mut file_contents = Vec::from_iter(
                read_files(&self.dir.join(dir))?
                    .into_iter()
                    .filter(|(path, _)| !is_metadata(path))
                    .map(|entry| entry.1),
            );
            file_contents.sort();
            Ok(file_contents)
        };
        let restored = contents(dir)?;
        let sent = contents(sent)?;
        ensure!(
            restored == sent && !sent.is_empty(),
            "{dir} has {} files, which differ from the {} that were stored",
            restored.len(),
            sent.len()
        );
        Ok(())
    }
}

fn parse_json_lines(text: &str) -> Result<Vec<Value>> {
    text.lines()
        .map(|line| serde_json::from_str(line).with_context(|| format!("not JSON: {line}")))
        .collect()
}

/// Returns the paths of all files under `dir`, recursively.
fn list_files(dir: &Path) -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        files.extend(if path.is_dir() {
            list_files(&path)?
        } else {
            vec![path]
        });
    }
    Ok(files)
}

/// Returns the contents of all files under `dir`, by relative path.
fn read_files(dir: &Path) -> Result<BTreeMap<PathBuf, Vec<u8>>> {
    list_files(dir)?
        .into_iter()
        .map(|path| Ok((path.strip_prefix(dir)?.to_owned(), fs::read(&path)?)))
        .collect()
}

/// Flips one bit in the middle of the largest file under `dir`.
fn corrupt_largest_file(dir: &Path) -> Result<()> {
    let (path, mut bytes) = read_files(dir)?
        .into_iter()
        .max_by_key(|(_, bytes)| bytes.len())
        .context("no file")?;
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::remove_file(dir.join(&path))?;
    Ok(fs::write(dir.join(path), bytes)?)
}

/// Returns the counters of a backup run: changed studies and buckets, objects read, and objects
/// reused.
fn work_counters(run: &Value) -> [u64; 3] {
    [
        "changed_studies_and_buckets",
        "read_objects",
        "reused_objects",
    ]
    .map(|field| run[field].as_u64().unwrap_or(u64::MAX))
}

#[test]
fn incremental_backups_are_restorable_with_restic_alone() -> Result<()> {
    with_fixture(|fixture| {
        let (count, slices) = if is_full_run() { (150, 4) } else { (3, 2) };
        let studies = (1..=count)
            .map(|seed| fixture.store_study(seed, slices))
            .collect::<Result<Vec<_>>>()?;
        let collections = u64::from(count) + 2;
        let objects = u64::from(count * slices) + 3;
        fixture.store_text(
            "first-report",
            &format!("--study {} --name Report.txt", studies[0]),
        )?;
        fixture.store_text("plan", "--bucket plans")?;
        fixture.admin("access grant gateway/* writer --tenant archive")?;
        fixture.store_text("of-another-tenant", "--bucket plans --tenant archive")?;
        fixture.expect_failure("backup run", &["PV-BACKUP-REPOSITORY-ERROR", "backup init"])?;
        fixture.json_rows("backup init")?;
        fixture.expect_failure("backup init", &["already"])?;

        let first = fixture.last_row("backup run --expect-every 15m")?;
        assert_eq!(work_counters(&first), [collections, objects, 0]);
        let files_after_first_run = read_files(&fixture.dir.join("repository"))?;
        // Packing changes no version, so this backup and the following ones read none of them again.
        fixture.admin("storage pack run")?;
        let second = fixture.last_row("backup run")?;
        let status = fixture.json_rows("backup status")?;
        assert_eq!(status[0]["oldest_unsaved_change"], "none");
        assert_eq!(work_counters(&second), [0, 0, objects]);
        ensure!(second["added_bytes"].as_u64() < Some(200_000), "{second}");
        eprintln!("full backup: {first}\nunchanged: {second}");
        // Add a document. Then add a new study and a second version of the document. The second
        // version causes the first to be renamed in the snapshot, so the backup reads the first
        // version again.
        fixture.store_text("a-note", &format!("--study {} --name note.txt", studies[1]))?;
        assert_eq!(
            work_counters(&fixture.last_row("backup run")?),
            [1, 1, objects]
        );
        fixture.store_text("b-note", &format!("--study {} --name note.txt", studies[1]))?;
        fixture.store_study(1_000, 1)?;
        assert_eq!(
            work_counters(&fixture.last_row("backup run")?),
            [2, 3, objects]
        );
        fixture.expect_failure(
            &format!("study delete {} --yes", studies[2]),
            &["PV-PERMISSION-DENIED"],
        )?;
        fixture.gateway(&format!("study delete {} --yes", studies[2]))?;
        fs::rename(fixture.dir.join("sent/3"), fixture.dir.join("deleted"))?;
        assert_eq!(
            work_counters(&fixture.last_row("backup run")?),
            [0, 0, objects + 3 - u64::from(slices)]
        );
        let current_files = read_files(&fixture.dir.join("repository"))?;
        ensure!(
            files_after_first_run
                .iter()
                .all(|(path, bytes)| current_files.get(path) == Some(bytes)),
            "a backup modified or removed a repository file"
        );

        let snapshots: Vec<Value> =
            serde_json::from_str(&fixture.restic("snapshots --json --tag complete")?)?;
        assert_eq!(snapshots.len(), 5);
        fixture.restic("check --read-data")?;
        let started_at = Instant::now();
        fixture.restore_with_restic(snapshots[4]["short_id"].as_str().context("an id")?)?;
        eprintln!("restic restored in {:?}", started_at.elapsed());
        fixture.ensure_same_contents("restored", "sent")?;
        let policy: Value =
            serde_json::from_slice(&fs::read(fixture.dir.join("restored/catalog/policy.json"))?)?;
        ensure!(policy["grants"].is_array(), "{policy}");

        let one_tenant = fixture.command("backup run --tenant archive").output()?;
        assert_eq!(
            one_tenant.status.code(),
            Some(2),
            "a backup cannot be restricted to one tenant"
        );

        // The remaining commands run without access to a cluster.
        fixture
            .environment
            .insert("PACSVAULT_CONFIG", "/dev/null".to_owned());
        fixture.json_rows("backup restore --out by-pacsvault")?;
        ensure!(
            read_files(&fixture.dir.join("by-pacsvault"))?
                == read_files(&fixture.dir.join("restored"))?,
            "the two restores differ"
        );
        let id = first["snapshot"].as_str().context("an id")?;
        let study_arguments = format!("--study {} --out one", studies[2]);
        fixture.expect_failure(
            &format!("backup restore {study_arguments}"),
            &["PV-NOT-FOUND", "--snapshot"],
        )?;
        fixture.json_rows(&format!("backup restore {study_arguments} --snapshot {id}"))?;
        fixture.ensure_same_contents("one", "deleted")?;
        ensure!(
            fixture
                .json_rows("backup forget")?
                .iter()
                .all(|row| row["remove"] != true),
            "a recent snapshot would be removed"
        );
        let forget_command = "backup forget --keep-within 1h --grace 0";
        let snapshot_arguments = snapshots[..4]
            .iter()
            .filter_map(|snapshot| snapshot["id"].as_str())
            .map(|id| format!(" --snapshot {id}"));
        assert_eq!(
            fixture.last_row(&format!(
                "{forget_command}{} --yes",
                snapshot_arguments.collect::<String>()
            ))?["removed"],
            4
        );
        let prune_result = fixture.last_row(&format!("{forget_command} --yes"))?;
        ensure!(
            prune_result["freed_bytes"].as_u64() > Some(0),
            "{prune_result}"
        );
        fixture.restic_in_part(1, "check --read-data")?;
        fixture
            .json_rows("backup verify --read-data --offline")
            .map(drop)
    })
}

#[test]
fn parts_are_written_restored_and_pruned_separately() -> Result<()> {
    with_fixture(|fixture| {
        let studies = (1..=3)
            .map(|seed| fixture.store_study(seed, 1))
            .collect::<Result<Vec<_>>>()?;
        fixture.json_rows("backup init")?;
        let first = fixture.back_up_to_small_parts()?;
        let parts = fixture.dir.join("repository/parts");
        let sorted_file_counts = |kind: &str| -> Result<Vec<usize>> {
            let mut counts = Vec::new();
            for part in fs::read_dir(&parts)? {
                counts.push(list_files(&part?.path().join(kind))?.len());
            }
            counts.sort_unstable();
            Ok(counts)
        };
        fs::write(fixture.dir.join("new-password"), "battery staple")?;
        fixture.restic("key passwd --new-password-file new-password")?;
        fs::rename(
            fixture.dir.join("new-password"),
            fixture.dir.join("password"),
        )?;
        fixture.store_text("note", &format!("--study {} --name note", studies[0]))?;
        fixture.gateway(&format!("study delete {} --yes", studies[1]))?;
        fs::remove_dir_all(fixture.dir.join("sent/2"))?;
        assert_eq!(work_counters(&fixture.last_row("backup run")?), [1, 1, 2]);
        assert_eq!(sorted_file_counts("snapshots")?, [1, 1, 2]);
        fixture.restore_with_restic("latest")?;
        fixture.ensure_same_contents("restored", "sent")?;

        // Nothing remains of the deleted study or of the old password.
        fixture.json_rows(&format!("backup forget --snapshot {first} --grace 0 --yes"))?;
        fixture.json_rows("backup forget --grace 0 --yes")?;
        assert_eq!(sorted_file_counts("snapshots")?, [0, 1, 1]);
        assert_eq!(sorted_file_counts("data")?[0], 0);
        assert_eq!(sorted_file_counts("keys")?, [1, 1, 1]);
        fixture.json_rows("backup test")?;

        fs::remove_dir_all(&parts)?;
        fixture.expect_failure("backup verify", &["PV-BACKUP-CORRUPT", "parts/00000"])?;
        fixture.expect_failure("backup run", &["PV-BACKUP-CORRUPT", "--force"])?;
        fixture.json_rows("backup run --force")?;
        fixture.json_rows("backup restore --out back")?;
        fixture.ensure_same_contents("back", "sent")
    })
}

#[test]
fn corrupt_repository_or_medium_fails_restore_test() -> Result<()> {
    with_fixture(|fixture| {
        let oldest = fixture.store_study(1, 1)?;
        let largest = fixture.store_study(2, 3)?;
        let random = fixture.store_study(3, 2)?;
        fixture.json_rows("backup init")?;
        // One study is packed before the backup, and the others while it runs.
        fixture.admin(&format!("storage pack run {largest}"))?;
        let mut packing =
            fixture.prepare_command(fixture.cluster.processes.admin(), "storage pack run");
        let packing = std::thread::spawn(move || output(&mut packing));
        fixture.json_rows("backup run")?;
        packing.join().expect("the thread does not panic")?;
        fixture.json_rows("exchange media export --out medium --all")?;
        fs::create_dir(fixture.dir.join("scratch"))?;
        let restore_test = "backup test --medium medium --scratch scratch --expect-every 7d";
        let results = fixture.json_rows(restore_test)?;
        let selected_studies = Vec::from_iter(results.iter().filter_map(|row| {
            Some((
                row["selected_as"][0].as_str()?,
                row["study"].as_str()?.to_owned(),
            ))
        }));
        let expected = [("oldest", oldest), ("largest", largest), ("random", random)]
            .map(|(reason, uid)| (reason, format!("main/{uid}")));
        assert_eq!(selected_studies, [expected.clone(), expected].concat());
        ensure_contains(
            &results[3].to_string(),
            &["NOT tested (this certificate cannot write)"],
        )?;
        assert_eq!(
            fixture.last_row("backup verify --read-data")?["read_objects"],
            6
        );
        ensure!(!fixture.status()?.contains("PV-"), "{}", fixture.status()?);
        ensure_contains(
            &output(&mut fixture.command("security audit export"))?,
            &["restore-test main succeeded: 6 objects"],
        )?;

        fixture.environment.insert("PATH", "/nowhere".to_owned());
        fixture.expect_failure(
            "backup test --offline",
            &["PV-RESTORE-TEST-FAILED", "neither dcmdump"],
        )?;
        fixture.environment.remove("PATH");
        corrupt_largest_file(&fixture.dir.join("medium"))?;
        fixture.expect_failure(
            restore_test,
            &["Restore test of main passed", "FAILED", "digest"],
        )?;
        corrupt_largest_file(&fixture.dir.join("repository"))?;
        fixture.expect_failure(
            "backup test --scratch scratch",
            &[
                "PV-RESTORE-TEST-FAILED",
                "Restore test of main FAILED",
                ".dcm",
            ],
        )?;
        fixture.expect_failure("backup verify --read-data", &["PV-BACKUP-CORRUPT", ".dcm"])?;
        fixture.expect_failure(
            "backup restore --out back",
            &["PV-BACKUP-CORRUPT", "5 files"],
        )?;
        ensure_contains(
            &fixture.status()?,
            &[
                "restore test",
                "verif",
                "failed",
                "PV-MEDIA-VERIFICATION-DUE",
            ],
        )?;
        ensure!(
            fs::read_dir(fixture.dir.join("scratch"))?.next().is_none(),
            "the scratch directory was not cleaned up"
        );

        // Repair the repository as described in docs/operations/backup.md.
        let packs = list_files(&fixture.dir.join("repository/parts/000001/data"))?.into_iter();
        fs::remove_file(
            packs
                .max_by_key(|path| fs::metadata(path).map_or(0, |metadata| metadata.len()))
                .context("a pack")?,
        )?;
        fixture.restic_in_part(1, "rebuild-index")?;
        fixture.json_rows("backup run --force")?;
        fixture.json_rows("backup test").map(drop)
    })
}

#[test]
fn crashed_or_incomplete_backup_is_never_reported_as_good() -> Result<()> {
    with_fixture(|fixture| {
        let saved_study = fixture.store_study(1, 1)?;
        fixture.json_rows("backup init")?;
        let first = fixture.last_row("backup run")?;
        fixture.store_study(2, 1)?;
        // Crash after a pack (a restic data file) of the part, after its index, and between the
        // snapshots of the part and of the root.
        for crash_point in ["backup.1#1", "backup.1#3", "backup.1#4"] {
            run_until_crash(&mut fixture.command("backup run"), crash_point)
                .context("the backup did not crash")?;
            assert_eq!(fixture.json_rows("backup list")?.len(), 1);
        }
        assert_eq!(work_counters(&fixture.last_row("backup run")?), [1, 1, 1]);
        // While a backup has not written its snapshots, its data looks unused.
        let snapshot_files = || -> Result<Vec<PathBuf>> {
            let mut files = list_files(&fixture.dir.join("repository"))?;
            files.retain(|path| path.parent().is_some_and(|dir| dir.ends_with("snapshots")));
            Ok(files)
        };
        let before = snapshot_files()?;
        fixture.store_text("note", &format!("--study {saved_study} --name note"))?;
        let concurrent = fixture.last_row("backup run")?;
        let mut unwritten = snapshot_files()?;
        unwritten.retain(|path| !before.contains(path));
        for path in &unwritten {
            fs::rename(path, path.with_extension("hidden"))?;
        }
        fixture.json_rows("backup forget --yes")?;
        for path in &unwritten {
            fs::rename(path.with_extension("hidden"), path)?;
        }
        fixture.json_rows("backup verify --read-data")?;
        let id = concurrent["snapshot"].as_str().context("an id")?;
        fixture.json_rows(&format!("backup forget --snapshot {id} --yes"))?;
        fixture.gateway(&format!("object delete {saved_study}/@/note --yes"))?;
        fs::remove_file(fixture.dir.join("sent/note"))?;
        let forget = format!(
            "backup forget --snapshot {} --yes",
            first["snapshot"].as_str().context("an id")?
        );
        run_until_crash(&mut fixture.command(&forget), "backup.2")
            .context("the forget command did not crash")?;
        fixture.json_rows("backup verify --read-data")?;
        println!("{CROSSED}backup.1\n{CROSSED}backup.2");

        // Corrupt all volumes. This also affects the studies that are already backed up, but the
        // backup does not read those again.
        let unreadable_study = fixture.store_study(3, 1)?;
        for name in fixture.cluster.statuses().keys() {
            for path in list_files(&fixture.dir.join(name).join("volume"))? {
                let size_bytes = fs::metadata(&path)?.len().min(4 << 20);
                if size_bytes > 100_000 {
                    File::options()
                        .write(true)
                        .open(path)?
                        .write_all_at(&vec![7; usize::try_from(size_bytes)?], 0)?;
                }
            }
        }
        for _ in 0..2 {
            fixture.expect_failure(
                "backup run",
                &["PV-TRANSFER-INCOMPLETE", "1 problem", &unreadable_study],
            )?;
        }
        ensure_contains(&fixture.status()?, &["backup", "failed"])?;
        let states = Vec::from_iter(
            fixture
                .json_rows("backup list")?
                .into_iter()
                .map(|row| row["state"].clone()),
        );
        assert_eq!(states, ["good", "incomplete", "incomplete"]);
        assert_eq!(fixture.last_row("backup list")?["objects"], 2);
        fixture.gateway(&format!("study delete {unreadable_study} --yes"))?;
        fs::remove_dir_all(fixture.dir.join("sent/3"))?;
        assert_eq!(work_counters(&fixture.last_row("backup run")?), [0, 0, 2]);
        fixture.restic_in_part(1, "check")?;
        fixture.restore_with_restic("latest --tag complete")?;
        fixture.ensure_same_contents("restored", "sent")?;

        // A recovery repairs the study if the cluster has noticed its loss, and must otherwise fail.
        match fixture.admin(&format!("backup recover --study {saved_study} --yes")) {
            Ok(_) => fixture
                .admin(&format!("study get {saved_study} --out repaired"))
                .map(drop),
            Err(error) => ensure_contains(&error.to_string(), &["1 file cannot be read"]),
        }
    })
}

#[test]
fn shrunk_or_unreadable_snapshot_is_not_reported_as_good() -> Result<()> {
    with_fixture(|fixture| {
        let study = fixture.store_study(1, 1)?;
        fixture.json_rows("backup init")?;
        fixture.json_rows("backup run")?;
        fixture.gateway(&format!("study delete {study} --yes"))?;
        fixture.expect_failure("backup run", &["PV-BACKUP-SHRUNK"])?;
        fixture.json_rows("backup run")?;
        fixture.store_study(2, 1)?;
        fixture.expect_failure(
            "backup test",
            &["PV-RESTORE-TEST-FAILED", "contains no studies"],
        )?;
        // Create another snapshot and remove the index files that it added, so that its content is
        // lost but its metadata remains.
        let before = list_files(&fixture.dir.join("repository/parts/000001/index"))?;
        fixture.json_rows("backup run")?;
        list_files(&fixture.dir.join("repository/parts/000001/index"))?
            .iter()
            .filter(|path| !before.contains(path))
            .try_for_each(fs::remove_file)?;
        let states = Vec::from_iter(
            fixture
                .json_rows("backup forget")?
                .into_iter()
                .map(|row| row["state"].clone()),
        );
        assert_eq!(states[..4], ["good", "shrunk", "shrunk", "unreadable"]);
        Ok(())
    })
}

/// Backs up twice to a repository that denies deletes, and checks the result with restic.
fn check_append_only_repository(fixture: &Fixture) -> Result<()> {
    fixture.json_rows("backup init")?;
    let first = fixture.last_row("backup run")?;
    assert_eq!(work_counters(&fixture.last_row("backup run")?), [0, 0, 2]);
    let id = first["snapshot"].as_str().context("an id")?;
    fixture.expect_failure(
        &format!("backup forget --snapshot {id} --yes"),
        &["PV-BACKUP-REPOSITORY-ERROR", "denied"],
    )?;
    assert_eq!(
        Vec::from_iter(
            fixture
                .json_rows("backup list")?
                .into_iter()
                .map(|row| row["state"].clone())
        ),
        ["good", "good"]
    );
    fixture.json_rows("backup test")?;
    fixture
        .restic_in_part(1, "check --read-data --no-lock")
        .map(drop)
}

/// The backup host has no CA certificates, which only HTTPS needs.
#[test]
fn repository_on_s3_needs_no_delete_permission() -> Result<()> {
    let python = python()?;
    with_fixture(|fixture| {
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/tools/append_only_s3.py");
        let mut service = Command::new(python)
            .arg(script)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let port = BufReader::new(service.stdout.take().context("piped")?)
            .lines()
            .next()
            .context("no port")??;
        fixture.store_study(1, 2)?;
        fixture.environment.extend([
            (
                "RESTIC_REPOSITORY",
                format!("s3:http://127.0.0.1:{port}/backups/vault"),
            ),
            ("AWS_ACCESS_KEY_ID", "writer".to_owned()),
            ("AWS_SECRET_ACCESS_KEY", "secret".to_owned()),
            ("NO_PROXY", "127.0.0.1".to_owned()),
            ("SSL_CERT_FILE", "/dev/null".to_owned()),
            ("SSL_CERT_DIR", "/nonexistent".to_owned()),
        ]);
        fixture.expect_failure(
            &format!("backup init --repo s3:https://127.0.0.1:{port}/backups/vault"),
            &["PV-BACKUP-REPOSITORY-ERROR", "ca-certificates"],
        )?;
        let lacks_immutable_backup = |fixture: &Fixture| -> Result<bool> {
            let check = fixture
                .cluster
                .processes
                .admin()
                .args(["security", "check"])
                .output()?;
            let report = String::from_utf8(check.stdout)?;
            ensure_contains(&report, &["backups"])?;
            Ok(report.contains("backup-not-immutable"))
        };
        assert!(lacks_immutable_backup(fixture)?);
        check_append_only_repository(fixture)?;
        assert!(!lacks_immutable_backup(fixture)?);
        fixture
            .environment
            .insert("AWS_ACCESS_KEY_ID", "admin".to_owned());
        fixture.json_rows("backup run")?;
        assert!(lacks_immutable_backup(fixture)?);
        let id = fixture.json_rows("backup list")?[0]["id"]
            .as_str()
            .context("an id")?
            .to_owned();
        assert_eq!(
            fixture.last_row(&format!("backup forget --snapshot {id} --yes"))?["removed"],
            1
        );
        drop(service.stdin.take());
        Ok(service.wait().map(drop)?)
    })
}

#[test]
fn repository_on_sftp_needs_no_delete_permission() -> Result<()> {
    // Look up the absolute paths of both programs. sshd must be started by its absolute path, and
    // the `ssh` wrapper below would otherwise call itself through `PATH`.
    let sshd = output(Command::new("sh").args(["-c", "command -v sshd"]))?
        .trim()
        .to_owned();
    let system_ssh = output(Command::new("sh").args(["-c", "command -v ssh"]))?
        .trim()
        .to_owned();
    with_fixture(|fixture| {
        let dir = fixture.dir.display().to_string();
        let path = env::var("PATH")?;
        for key in ["host-key", "user-key"] {
            output(
                Command::new("ssh-keygen")
                    .args(["-q", "-t", "ed25519", "-N", "", "-f"])
                    .arg(fixture.dir.join(key)),
            )?;
        }
        // sshd needs this directory only when it runs as root, and only root can create it.
        let _ = fs::create_dir_all("/run/sshd");
        let server = format!(
            "HostKey {dir}/host-key\nAuthorizedKeysFile {dir}/user-key.pub\nStrictModes \
             no\nSubsystem sftp internal-sftp -P remove,rmdir\n"
        );
        // Each connection starts its own sshd, which exits when the connection closes.
        let client = format!(
            "ProxyCommand {sshd} -i -f {dir}/sshd_config\nIdentityFile \
             {dir}/user-key\nUserKnownHostsFile {dir}/known_hosts\n"
        );
        fs::write(fixture.dir.join("sshd_config"), server)?;
        fs::write(fixture.dir.join("ssh_config"), client)?;
        fs::write(
            fixture.dir.join("known_hosts"),
            format!(
                "store {}",
                fs::read_to_string(fixture.dir.join("host-key.pub"))?
            ),
        )?;
        let ssh = fixture.dir.join("bin/ssh");
        fs::create_dir(fixture.dir.join("bin"))?;
        fs::write(
            &ssh,
            format!("#!/bin/sh\nexec {system_ssh} -F {dir}/ssh_config \"$@\"\n"),
        )?;
        fs::set_permissions(ssh, Permissions::from_mode(0o755))?;
        fixture.store_study(1, 2)?;
        fixture.environment.extend([
            ("RESTIC_REPOSITORY", format!("sftp:store:{dir}/far")),
            ("PATH", format!("{dir}/bin:{path}")),
        ]);
        check_append_only_repository(fixture)
    })
}
