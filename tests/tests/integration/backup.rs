//! Backups and drills, before programs of others: restic, DCMTK, an S3 service and OpenSSH.

use std::{
    collections::BTreeMap,
    env,
    fs::{self, File, Permissions},
    io::{BufRead, BufReader},
    os::unix::fs::{FileExt, PermissionsExt},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Instant,
};

use anyhow::{Context, Result, ensure};
use pacsvault_harness::output;
use pacsvault_ports::crash::{CROSSED, dies_at};
use pacsvault_testkit::{TestCluster, full, python, refusal::says};
use serde_json::Value;

const TMP: &str = env!("CARGO_TARGET_TMPDIR");

/// A small cluster, and the environment that names a repository.
struct Site<'a> {
    bed: &'a TestCluster,
    dir: PathBuf,
    environment: BTreeMap<&'static str, String>,
}

/// Runs `test` with an empty cluster, and the name of a repository in a folder.
fn at_site(test: impl FnOnce(&mut Site) -> Result<()>) -> Result<()> {
    let mut bed = TestCluster::prepared(TMP, 3, 1)?;
    bed.cluster.shrink("2GiB")?;
    bed.cluster.start(|_| true)?;
    bed.cluster.form()?;
    bed.run(|bed| {
        let dir = bed.cluster.dir.clone();
        fs::write(dir.join("password"), "correct horse\n")?;
        let named = [("RESTIC_REPOSITORY", "repository"), ("RESTIC_PASSWORD_FILE", "password")];
        let environment = named.map(|(name, file)| (name, dir.join(file).display().to_string())).into();
        test(&mut Site { bed, dir, environment })
    })
}

impl Site<'_> {
    fn within(&self, mut command: Command, line: &str) -> Command {
        command.args(line.split(' ')).envs(&self.environment).current_dir(&self.dir);
        command
    }

    /// With the certificate of a backup.
    fn command(&self, line: &str) -> Command {
        self.within(self.bed.cluster.backup(), line)
    }

    fn rows(&self, line: &str) -> Result<Vec<Value>> {
        rows(&output(self.command(line).arg("--json"))?)
    }

    fn last(&self, line: &str) -> Result<Value> {
        self.rows(line)?.pop().context("it printed nothing")
    }

    fn fails(&self, line: &str, words: &[&str]) -> Result<()> {
        let ended = self.command(line).output()?;
        let said = String::from_utf8_lossy(&[ended.stdout, ended.stderr].concat()).into_owned();
        ensure!(ended.status.code() == Some(1), "{line}: {}: {said}", ended.status);
        says(&said, words)
    }

    fn restic(&self, line: &str) -> Result<String> {
        output(self.within(Command::new("restic"), line).arg("--no-cache"))
    }

    fn gateway(&self, line: &str) -> Result<String> {
        output(&mut self.within(self.bed.cluster.client(), line))
    }

    fn admin(&self, line: &str) -> Result<String> {
        output(&mut self.within(self.bed.cluster.admin(), line))
    }

    /// Stores a study, of which the files stay in `sent/SEED`. Answers its UID.
    fn store(&self, seed: u32, slices: u32) -> Result<String> {
        let made = self.last(&format!("study generate sent/{seed} --seed {seed} --slices {slices}"))?;
        self.gateway(&format!("study put sent/{seed}"))?;
        Ok(made["study"].as_str().context("a UID")?.to_owned())
    }

    /// Stores a file with these words, which stays in `sent`.
    fn store_text(&self, words: &str, arguments: &str) -> Result<()> {
        fs::write(self.dir.join("sent").join(words), words)?;
        self.gateway(&format!("object put sent/{words} {arguments}")).map(drop)
    }

    /// What `pacsvault status` says, whatever its exit code.
    fn status(&self) -> Result<String> {
        Ok(String::from_utf8(self.bed.cluster.admin().arg("status").output()?.stdout)?)
    }

    /// Fails unless the stored files in `folder` are those in `sent`, byte for byte.
    fn has_all_of(&self, folder: &str, sent: &str) -> Result<()> {
        let is_own = |path: &Path| {
            ["catalog", "metadata.json", "table-of-contents.jsonl"]
                .map(Some)
                .iter()
                .any(|name| path.iter().any(|part| part.to_str() == *name))
        };
        let contents = |folder: &str| -> Result<Vec<Vec<u8>>> {
            let mut all = Vec::from_iter(
                files(&self.dir.join(folder))?.into_iter().filter(|(path, _)| !is_own(path)).map(|it| it.1),
            );
            all.sort();
            Ok(all)
        };
        let (back, sent) = (contents(folder)?, contents(sent)?);
        ensure!(
            back == sent && !sent.is_empty(),
            "{folder} has {} files that are not the {} sent",
            back.len(),
            sent.len()
        );
        Ok(())
    }
}

fn rows(text: &str) -> Result<Vec<Value>> {
    text.lines().map(|line| serde_json::from_str(line).with_context(|| format!("not JSON: {line}"))).collect()
}

/// The paths of all files in a folder and below.
fn paths(folder: &Path) -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        found.extend(if path.is_dir() { paths(&path)? } else { vec![path] });
    }
    Ok(found)
}

/// The same from the folder on, with their contents.
fn files(folder: &Path) -> Result<BTreeMap<PathBuf, Vec<u8>>> {
    paths(folder)?.into_iter().map(|path| Ok((path.strip_prefix(folder)?.to_owned(), fs::read(&path)?))).collect()
}

/// Turns one bit in the middle of the largest file of a folder.
fn damage(folder: &Path) -> Result<()> {
    let (path, mut bytes) = files(folder)?.into_iter().max_by_key(|(_, bytes)| bytes.len()).context("no file")?;
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::remove_file(folder.join(&path))?;
    Ok(fs::write(folder.join(path), bytes)?)
}

/// Studies and buckets that a run has listed, versions that it has read, and those that it has not.
fn work(run: &Value) -> [u64; 3] {
    ["changed_studies_and_buckets", "read_objects", "reused_objects"]
        .map(|field| run[field].as_u64().unwrap_or(u64::MAX))
}

#[test]
fn restic_alone_gives_everything_back_and_work_grows_with_what_changed() -> Result<()> {
    at_site(|site| {
        let (count, slices) = if full() { (150, 4) } else { (3, 2) };
        let studies = (1..=count).map(|seed| site.store(seed, slices)).collect::<Result<Vec<_>>>()?;
        let (collections, objects) = (u64::from(count) + 2, u64::from(count * slices) + 3);
        site.store_text("first-report", &format!("--study {} --name Report.txt", studies[0]))?;
        site.store_text("plan", "--bucket plans")?;
        site.admin("access grant gateway/* writer --tenant archive")?;
        // Its folder comes before that of the catalog.
        site.store_text("of-another-tenant", "--bucket plans --tenant archive")?;
        site.fails("backup run", &["PV-BACKUP-REPOSITORY-ERROR", "backup init"])?;
        site.rows("backup init")?;
        site.fails("backup init", &["already"])?;

        let first = site.last("backup run --expect-every 24h")?;
        assert_eq!(work(&first), [collections, objects, 0]);
        let written = files(&site.dir.join("repository"))?;
        let second = site.last("backup run")?;
        assert_eq!(work(&second), [0, 0, objects]);
        ensure!(second["added_bytes"].as_u64() < Some(200_000), "{second}");
        eprintln!("all: {first}\nnothing: {second}");
        // A new document; then a new version of it, which gives the old one another name; then a new study.
        site.store_text("a-note", &format!("--study {} --name note.txt", studies[1]))?;
        assert_eq!(work(&site.last("backup run")?), [1, 1, objects]);
        site.store_text("b-note", &format!("--study {} --name note.txt", studies[1]))?;
        site.store(1_000, 1)?;
        assert_eq!(work(&site.last("backup run")?), [2, 3, objects]);
        site.fails(&format!("study delete {} --yes", studies[2]), &["PV-PERMISSION-DENIED"])?;
        site.gateway(&format!("study delete {} --yes", studies[2]))?;
        fs::rename(site.dir.join("sent/3"), site.dir.join("deleted"))?;
        assert_eq!(work(&site.last("backup run")?), [0, 0, objects + 3 - u64::from(slices)]);
        assert_eq!(work(&site.last("backup run --tenant archive --repo-name archive")?), [0, 0, 1]);
        let now = files(&site.dir.join("repository"))?;
        ensure!(written.iter().all(|(path, bytes)| now.get(path) == Some(bytes)), "a backup only adds");

        let listed: Vec<Value> = serde_json::from_str(&site.restic("snapshots --json --tag complete")?)?;
        assert_eq!(listed.len(), 6);
        site.restic("check --read-data")?;
        let began = Instant::now();
        site.restic(&format!("restore {} --target by-restic", listed[4]["short_id"].as_str().context("an id")?))?;
        eprintln!("restic restored in {:?}", began.elapsed());
        site.has_all_of("by-restic", "sent")?;
        let policy: Value = serde_json::from_slice(&fs::read(site.dir.join("by-restic/catalog/policy.json"))?)?;
        ensure!(policy["grants"].is_array(), "{policy}");

        let narrowed = site.command("backup run --tenant archive").output()?;
        assert_eq!(narrowed.status.code(), Some(2), "it would pass for the backup of all");

        // From here on no cluster is known.
        site.environment.insert("PACSVAULT_CONFIG", "/dev/null".to_owned());
        site.rows("backup restore --out by-us")?;
        ensure!(files(&site.dir.join("by-us"))? == files(&site.dir.join("by-restic"))?, "both restore the same");
        let (id, deleted) = (first["snapshot"].as_str().context("an id")?, format!("--study {} --out one", studies[2]));
        site.fails(&format!("backup restore {deleted}"), &["PV-NOT-FOUND", "--snapshot"])?;
        site.rows(&format!("backup restore {deleted} --snapshot {id}"))?;
        site.has_all_of("one", "deleted")?;
        ensure!(site.rows("backup forget")?.iter().all(|row| row["remove"] != true), "all are recent");
        let thinned = "backup forget --keep-within 1h --grace 0";
        let older = listed[..4].iter().filter_map(|it| it["id"].as_str()).map(|id| format!(" --snapshot {id}"));
        assert_eq!(site.last(&format!("{thinned}{} --yes", older.collect::<String>()))?["removed"], 4);
        let freed = site.last(&format!("{thinned} --yes"))?;
        ensure!(freed["freed_bytes"].as_u64() > Some(0), "{freed}");
        site.restic("check --read-data")?;
        site.rows("backup verify --read-data --offline").map(drop)
    })
}

#[test]
fn damage_planted_in_a_repository_or_on_a_medium_fails_the_drill() -> Result<()> {
    at_site(|site| {
        let (oldest, largest) = (site.store(1, 1)?, site.store(2, 3)?);
        let random = site.store(3, 2)?;
        site.rows("backup init")?;
        site.rows("backup run")?;
        site.rows("media export --out medium --all")?;
        fs::create_dir(site.dir.join("scratch"))?;
        let drill = "backup test --medium medium --scratch scratch --expect-every 7d";
        let tried = site.rows(drill)?;
        let chosen = Vec::from_iter(
            tried.iter().filter_map(|row| Some((row["selected_as"][0].as_str()?, row["study"].as_str()?.to_owned()))),
        );
        let meant = [("oldest", oldest), ("largest", largest), ("random", random)]
            .map(|(why, uid)| (why, format!("main/{uid}")));
        assert_eq!(chosen, [meant.clone(), meant].concat());
        assert_eq!(site.last("backup verify --read-data")?["read_objects"], 6);
        ensure!(!site.status()?.contains("PV-"), "{}", site.status()?);
        says(&output(&mut site.command("audit export"))?, &["restore-test main succeeded: 6 objects"])?;

        site.environment.insert("PATH", "/nowhere".to_owned());
        site.fails("backup test --offline", &["PV-RESTORE-TEST-FAILED", "neither dcmdump"])?;
        site.environment.remove("PATH");
        damage(&site.dir.join("medium"))?;
        site.fails(drill, &["Restore test of main passed", "FAILED", "digest"])?;
        damage(&site.dir.join("repository"))?;
        site.fails(
            "backup test --scratch scratch",
            &["PV-RESTORE-TEST-FAILED", "Restore test of main FAILED", ".dcm"],
        )?;
        site.fails("backup verify --read-data", &["PV-BACKUP-CORRUPT", ".dcm"])?;
        site.fails("backup restore --out back", &["PV-BACKUP-CORRUPT", "5 files"])?;
        says(&site.status()?, &["restore test", "verif", "failed", "PV-MEDIA-VERIFICATION-DUE"])?;
        ensure!(fs::read_dir(site.dir.join("scratch"))?.next().is_none(), "the scratch folder is removed");

        // Repair the repository as described in docs/operations/backup.md.
        let packs = paths(&site.dir.join("repository/data"))?.into_iter();
        fs::remove_file(packs.max_by_key(|path| fs::metadata(path).map_or(0, |it| it.len())).context("a pack")?)?;
        site.restic("rebuild-index")?;
        site.rows("backup run --force")?;
        site.rows("backup test").map(drop)
    })
}

#[test]
fn a_crash_loses_nothing_and_what_cannot_be_read_is_never_called_saved() -> Result<()> {
    at_site(|site| {
        site.store(1, 1)?;
        site.rows("backup init")?;
        let first = site.last("backup run")?;
        site.store(2, 1)?;
        // After a pack, and after the index that names it.
        for at in ["backup.1#1", "backup.1#3"] {
            dies_at(&mut site.command("backup run"), at).context("it should have died")?;
            assert_eq!(site.rows("backup list")?.len(), 1);
        }
        assert_eq!(work(&site.last("backup run")?), [1, 1, 1]);
        let forget = format!("backup forget --snapshot {} --yes", first["snapshot"].as_str().context("an id")?);
        dies_at(&mut site.command(&forget), "backup.2").context("it should have died")?;
        site.rows("backup verify --read-data")?;
        println!("{CROSSED}backup.1\n{CROSSED}backup.2");

        // All disks rot: also under the studies that are saved, which are not read again.
        let lost = site.store(3, 1)?;
        for name in site.bed.statuses().keys() {
            for path in paths(&site.dir.join(name).join("volume"))? {
                let size_bytes = fs::metadata(&path)?.len().min(4 << 20);
                if size_bytes > 100_000 {
                    File::options().write(true).open(path)?.write_all_at(&vec![7; usize::try_from(size_bytes)?], 0)?;
                }
            }
        }
        for _ in 0..2 {
            site.fails("backup run", &["PV-BACKUP-INCOMPLETE", "1 problem", &lost])?;
        }
        says(&site.status()?, &["backup", "failed"])?;
        let states = Vec::from_iter(site.rows("backup list")?.into_iter().map(|row| row["state"].clone()));
        assert_eq!(states, ["good", "incomplete", "incomplete"]);
        site.gateway(&format!("study delete {lost} --yes"))?;
        fs::remove_dir_all(site.dir.join("sent/3"))?;
        assert_eq!(work(&site.last("backup run")?), [0, 0, 2]);
        site.restic("check")?;
        site.restic("restore latest --tag complete --target back")?;
        site.has_all_of("back", "sent")
    })
}

#[test]
fn neither_a_hollow_snapshot_nor_that_of_an_emptied_vault_passes_for_good() -> Result<()> {
    at_site(|site| {
        let study = site.store(1, 1)?;
        site.rows("backup init")?;
        site.rows("backup run")?;
        site.gateway(&format!("study delete {study} --yes"))?;
        site.fails("backup run", &["PV-BACKUP-SHRUNK"])?;
        site.rows("backup run")?;
        site.store(2, 1)?;
        site.fails("backup test", &["PV-RESTORE-TEST-FAILED", "contains no studies"])?;
        // Its content goes, and what it says of itself stays.
        let before = paths(&site.dir.join("repository/index"))?;
        site.rows("backup run")?;
        paths(&site.dir.join("repository/index"))?
            .iter()
            .filter(|it| !before.contains(it))
            .try_for_each(fs::remove_file)?;
        let states = Vec::from_iter(site.rows("backup forget")?.into_iter().map(|row| row["state"].clone()));
        assert_eq!(states[..4], ["good", "shrunk", "shrunk", "unreadable"]);
        Ok(())
    })
}

/// Backs up twice into a store that refuses to delete, and has restic judge it.
fn only_adds(site: &Site) -> Result<()> {
    site.rows("backup init")?;
    let first = site.last("backup run")?;
    assert_eq!(work(&site.last("backup run")?), [0, 0, 2]);
    let id = first["snapshot"].as_str().context("an id")?;
    site.fails(&format!("backup forget --snapshot {id} --yes"), &["PV-BACKUP-REPOSITORY-ERROR", "denied"])?;
    assert_eq!(Vec::from_iter(site.rows("backup list")?.into_iter().map(|row| row["state"].clone())), ["good", "good"]);
    site.rows("backup test")?;
    site.restic("check --read-data --no-lock").map(drop)
}

#[test]
fn a_repository_on_s3_needs_no_right_to_delete() -> Result<()> {
    let python = python()?;
    at_site(|site| {
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/tools/append_only_s3.py");
        let mut service = Command::new(python).arg(script).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let port = BufReader::new(service.stdout.take().context("piped")?).lines().next().context("no port")??;
        site.store(1, 2)?;
        site.environment.extend([
            ("RESTIC_REPOSITORY", format!("s3:http://127.0.0.1:{port}/backups/vault")),
            ("AWS_ACCESS_KEY_ID", "writer".to_owned()),
            ("AWS_SECRET_ACCESS_KEY", "secret".to_owned()),
            ("NO_PROXY", "127.0.0.1".to_owned()),
        ]);
        only_adds(site)?;
        site.environment.insert("AWS_ACCESS_KEY_ID", "admin".to_owned());
        let id = site.rows("backup list")?[0]["id"].as_str().context("an id")?.to_owned();
        assert_eq!(site.last(&format!("backup forget --snapshot {id} --yes"))?["removed"], 1);
        drop(service.stdin.take());
        Ok(service.wait().map(drop)?)
    })
}

#[test]
fn a_repository_on_sftp_needs_no_right_to_delete() -> Result<()> {
    // sshd must be started by its absolute path, and the ssh wrapper below must not find itself.
    let sshd = output(Command::new("sh").args(["-c", "command -v sshd"]))?.trim().to_owned();
    let system_ssh = output(Command::new("sh").args(["-c", "command -v ssh"]))?.trim().to_owned();
    at_site(|site| {
        let (dir, path) = (site.dir.display().to_string(), env::var("PATH")?);
        for key in ["host-key", "user-key"] {
            output(Command::new("ssh-keygen").args(["-q", "-t", "ed25519", "-N", "", "-f"]).arg(site.dir.join(key)))?;
        }
        // Only root needs it, and may make it.
        let _ = fs::create_dir_all("/run/sshd");
        let server = format!(
            "HostKey {dir}/host-key\nAuthorizedKeysFile {dir}/user-key.pub\nStrictModes no\nSubsystem sftp \
             internal-sftp -P remove,rmdir\n"
        );
        // Each connection starts its own sshd, which ends with it.
        let client = format!(
            "ProxyCommand {sshd} -i -f {dir}/sshd_config\nIdentityFile {dir}/user-key\nUserKnownHostsFile \
             {dir}/known_hosts\n"
        );
        fs::write(site.dir.join("sshd_config"), server)?;
        fs::write(site.dir.join("ssh_config"), client)?;
        fs::write(
            site.dir.join("known_hosts"),
            format!("store {}", fs::read_to_string(site.dir.join("host-key.pub"))?),
        )?;
        let ssh = site.dir.join("bin/ssh");
        fs::create_dir(site.dir.join("bin"))?;
        fs::write(&ssh, format!("#!/bin/sh\nexec {system_ssh} -F {dir}/ssh_config \"$@\"\n"))?;
        fs::set_permissions(ssh, Permissions::from_mode(0o755))?;
        site.store(1, 2)?;
        site.environment
            .extend([("RESTIC_REPOSITORY", format!("sftp:store:{dir}/far")), ("PATH", format!("{dir}/bin:{path}"))]);
        only_adds(site)
    })
}
