//! The demo: stores and packs studies in a `pacsvault dev` cluster, kills a site, destroys a node,
//! and verifies that the stored files can be read back unchanged, during the site outage and after
//! the repair. It uses only commands that a user can run.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
    process::{Child, Stdio},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, bail, ensure};
use clap::Args;
use pacsvault_harness::{DEV_PORT_COUNT, DevCluster, free_ports};
use serde_json::Value;

use crate::{build::Build, cluster_health, prerequisites, setup, tools};

/// The time limit for each wait. Failover and repair normally take seconds.
const TIMEOUT: Duration = Duration::from_secs(180);
/// The packing rate from which the additional time limit for a large study is derived.
const PACKING_BYTES_PER_S_MIN: u64 = 5_000_000;
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long the availability probe runs before and after a site failure.
const PROBE_MARGIN: Duration = Duration::from_secs(2);
/// The cluster's data directory within the demo's directory.
const DATA_DIR: &str = "cluster";

#[derive(Args)]
pub struct Options {
    /// Directory of DICOM Part 10 files to store [default: a synthetic CT study]
    #[arg(long, value_name = "DIR")]
    study: Option<PathBuf>,
    /// Number of 512 KiB slices in the synthetic CT series
    #[arg(long, default_value_t = 120)]
    slices: u32,
    /// Number of 512 KiB frames in the synthetic multi-frame instance
    #[arg(long, default_value_t = 48)]
    frames: u32,
    /// Sites and nodes of the cluster
    #[arg(long, default_value = "three-sites", value_parser = ["three-sites", "two-sites-witness"])]
    topology: String,
}

/// Runs the demo.
pub fn run(options: &Options) -> anyhow::Result<()> {
    let user_study = options.study.as_deref().map(|study| {
        study
            .canonicalize()
            .with_context(|| format!("cannot open the study directory {}", study.display()))
    });
    let user_study = user_study.transpose()?;
    setup::run()?;
    let has_dcmtk = prerequisites::DCMTK.provide_or_skip("the DICOM step of the demo")?;
    Build::Development.build_binaries(&["pacsvault", "pacsvault-node", "pacsvault-gateway"])?;
    let binary = std::path::absolute(Build::Development.bin_dir().join("pacsvault"))?;
    let demo = Demo::start(
        &binary,
        &tools::target_dir().join("demo"),
        &options.topology,
    )?;

    let study =
        user_study.map_or_else(|| demo.create_study(1, options.slices, options.frames), Ok)?;
    let first = demo.store(&study)?;
    ensure!(
        first.degraded_count == 0,
        "a healthy cluster stored {} files with reduced redundancy",
        first.degraded_count
    );
    demo.report(&format!("Stored {}", first.describe()));
    demo.show_receipt(&first)?;
    demo.pack(&first)?;
    if options.study.is_none() {
        demo.report("These images are synthetic. Use --study DIR to see the saving for your own.");
    }

    let second = demo.survive_site_outage(&first, options.slices.min(40))?;
    let third = demo.store(&demo.create_study(3, options.slices.min(20), 0)?)?;
    ensure!(
        third.degraded_count == 0,
        "writes still have reduced redundancy although the site is back"
    );
    demo.report(&format!("Stored {}", third.describe()));

    demo.replace_lost_node()?;
    for stored in [&first, &second, &third] {
        demo.verify(stored)?;
    }
    demo.report("Read all studies again. Every byte is identical.");
    if has_dcmtk {
        demo.use_dicom_during_outage()?;
    }

    ensure!(
        demo.cluster.signal_and_wait("INT")?.success(),
        "the cluster did not stop cleanly"
    );
    println!(
        "\nThe demo passed: no acknowledged file was lost.\n\nTo explore a synthetic hospital in your browser, and to stop a site there, run these commands and open the link that is printed:\n"
    );
    println!(
        "  export PATH={}:\"$PATH\"",
        tools::shell_quote(Build::Development.bin_dir())
    );
    println!("  pacsvault dev");
    Ok(())
}

struct Demo {
    cluster: DevCluster,
    directory: PathBuf,
    started_at: Instant,
}

/// The files that one `pacsvault study put` stored.
#[derive(Default)]
struct StoredFiles {
    /// The original file of each key and version. Different content under the same UID becomes
    /// another version.
    originals: BTreeMap<(String, u64), PathBuf>,
    file_count: usize,
    size_bytes: u64,
    degraded_count: usize,
    /// The distinct durability guarantees in the receipts. Each lists the failures that a file
    /// survives.
    guarantees: BTreeSet<String>,
    last_receipt: PathBuf,
}

impl StoredFiles {
    fn describe(&self) -> String {
        let guarantees = Vec::from_iter(self.guarantees.iter().map(String::as_str)).join(", or ");
        format!(
            "{} files ({}). They survive the loss of {guarantees}.",
            self.file_count,
            cluster_health::format_size(self.size_bytes)
        )
    }
}

impl Demo {
    fn start(binary: &Path, directory: &Path, topology: &str) -> anyhow::Result<Self> {
        if directory.exists() {
            let mut info = DevCluster::isolated_command(binary, directory);
            let is_in_use =
                tools::output(info.args(["dev", "info", "--data-dir", DATA_DIR])).is_ok();
            ensure!(
                !is_in_use,
                "a cluster is still running in {}; stop it first",
                directory.display()
            );
            fs::remove_dir_all(directory)
                .with_context(|| format!("cannot delete {}", directory.display()))?;
        }
        fs::create_dir_all(directory)?;
        println!(
            "\nThe files and logs of the demo are in {}\n",
            directory.display()
        );
        let started_at = Instant::now();
        let base_port = free_ports(DEV_PORT_COUNT)?[0].to_string();
        let cluster = DevCluster::start(
            binary,
            directory,
            &[
                "--empty",
                "--data-dir",
                DATA_DIR,
                "--base-port",
                &base_port,
                "--topology",
                topology,
            ],
        )?;
        let demo = Self {
            cluster,
            directory: directory.to_owned(),
            started_at,
        };
        demo.report(&format!(
            "Started {} nodes and a gateway with `pacsvault dev --topology {topology}`.",
            nodes(&demo.status()?).count()
        ));
        Ok(demo)
    }

    /// Packs `stored`, which must be the only data in the cluster, and reports the space that its
    /// shards take.
    fn pack(&self, stored: &StoredFiles) -> anyhow::Result<()> {
        let timeout_s = TIMEOUT.as_secs() + stored.size_bytes / PACKING_BYTES_PER_S_MIN;
        self.cluster.run(&[
            "storage",
            "pack",
            "run",
            "--timeout",
            &format!("{timeout_s}s"),
        ])?;
        self.report("Packed the files, which otherwise happens when a study has become idle.");
        let capacity: Value =
            serde_json::from_str(&self.cluster.run(&["storage", "capacity", "--json"])?)?;
        let (stored_bytes, ratio) = capacity["stored_bytes"]
            .as_u64()
            .zip(capacity["stored_per_logical_byte"].as_f64())
            .with_context(|| format!("the capacity report has no stored size: {capacity}"))?;
        let size = cluster_health::format_size(stored_bytes);
        self.report(&format!(
            "Compressed and with parity, they take {size}, or {ratio:.2} times their original size."
        ));
        Ok(())
    }

    /// Kills the leader's site, reads and writes during the outage, and restarts the site. Returns
    /// the files that were written during the outage.
    fn survive_site_outage(
        &self,
        earlier: &StoredFiles,
        slices: u32,
    ) -> anyhow::Result<StoredFiles> {
        let probe = Probe::start(&self.cluster)?;
        thread::sleep(PROBE_MARGIN);
        let site = self.kill_leader_site()?;
        self.verify(earlier)?;
        self.report(&format!(
            "Read all {} files without site {site}. Every byte is identical.",
            earlier.file_count
        ));
        thread::sleep(PROBE_MARGIN);
        let gaps = probe.finish()?;
        ensure!(
            gaps["mismatched_reads"] == 0,
            "the probe read incorrect data"
        );
        self.report(&format!(
            "During the failover, writes paused for {} ms and reads for {} ms.",
            gaps["write_gap_ms"], gaps["read_gap_ms"]
        ));

        // Wait for the leader to detect the outage. Otherwise it could mark the site's nodes as
        // suspect after they have already restarted.
        self.wait_until("the leader to notice the outage", |status| {
            nodes(status)
                .filter(|row| row["site"] == site && row["layout_state"] != "up")
                .count()
                == 2
        })?;
        let stored = self.store(&self.create_study(2, slices, 0)?)?;
        ensure!(
            stored.degraded_count == stored.file_count,
            "writes during the outage were not reported as degraded"
        );
        self.report(&format!(
            "Stored with reduced redundancy: {}",
            stored.describe()
        ));

        let restarted_at = Instant::now();
        self.cluster.run(&["dev", "start", &site])?;
        self.report(&format!("Restarted site {site}."));
        self.wait_for_all_nodes()?;
        let duration = cluster_health::wait_for_full_redundancy(
            &|| self.cluster.command(),
            restarted_at,
            TIMEOUT,
            None,
        )?;
        let ((key, version), _) = stored
            .originals
            .first_key_value()
            .context("no file was stored")?;
        let fetch = [
            "object",
            "receipt",
            "get",
            key,
            "--version",
            &version.to_string(),
            "--json",
            "--out",
            "repaired.receipt",
        ];
        let receipt: Value = serde_json::from_str(&self.cluster.run(&fetch)?)?;
        ensure!(
            receipt["degraded"] == false,
            "a new receipt still reports reduced redundancy: {receipt}"
        );
        self.report(&format!(
            "Repair restored full redundancy after {:.1} s. The new files now survive the loss of \
             {}.",
            duration.as_secs_f64(),
            describe_guarantee(&receipt)?
        ));
        Ok(stored)
    }

    /// Destroys a node, waits until its shards are rebuilt on the others, and adds an empty node in
    /// its place.
    fn replace_lost_node(&self) -> anyhow::Result<()> {
        let node = if self.status()?["leader"] == "b2" {
            "b1"
        } else {
            "b2"
        };
        self.cluster.run(&["dev", "stop", node, "--wipe"])?;
        self.report(&format!("Killed node {node} and deleted its data."));
        self.wait_until("the leader to notice the lost node", |status| {
            nodes(status).any(|row| row["name"] == node && row["layout_state"] != "up")
        })?;
        let removed_at = Instant::now();
        self.cluster
            .run(&["node", "remove", node, "--lost", "--yes", "--wait"])?;
        let duration = cluster_health::wait_for_full_redundancy(
            &|| self.cluster.command(),
            removed_at,
            TIMEOUT,
            None,
        )?;
        self.report(&format!(
            "Removed the node. Its shards were rebuilt within {:.1} s.",
            duration.as_secs_f64()
        ));
        self.cluster.run(&["dev", "start", node])?;
        self.wait_for_all_nodes()?;
        self.report(&format!(
            "Started an empty node {node}, which joined the cluster."
        ));
        Ok(())
    }

    /// Stores and finds a study with DCMTK while a site is down.
    fn use_dicom_during_outage(&self) -> anyhow::Result<()> {
        const SLICES: u32 = 9;
        let study = self.create_study(4, SLICES, 0)?;
        let site = self.kill_leader_site()?;
        let port = self.cluster.info["dicom"]["port"].to_string();
        let address = ["-aec", "PACSVAULT", "127.0.0.1", &port];
        tools::output(
            tools::command("storescu")
                .args(address)
                .arg("+sd")
                .arg(&study),
        )?;
        self.report(&format!(
            "Sent {SLICES} CT slices with DCMTK's storescu while site {site} was down."
        ));

        let mut find = tools::command("findscu");
        find.args(address).args([
            "-S",
            "-k",
            "QueryRetrieveLevel=STUDY",
            "-k",
            "PatientID=PHANTOM-4",
        ]);
        let output = find
            .args(["-k", "NumberOfStudyRelatedInstances"])
            .output()?;
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        let line = text
            .lines()
            .rfind(|line| line.ends_with("NumberOfStudyRelatedInstances"));
        let count = line.and_then(|line| {
            line.split(['[', ']'])
                .nth(1)?
                .trim_matches([' ', '\0'])
                .parse()
                .ok()
        });
        ensure!(
            count == Some(SLICES),
            "findscu did not find a study with {SLICES} instances:\n{text}"
        );
        self.report(&format!(
            "Found the study and its {SLICES} instances with findscu."
        ));
        Ok(())
    }

    fn kill_leader_site(&self) -> anyhow::Result<String> {
        let status = self.status()?;
        let leader = nodes(&status)
            .find(|row| row["role"] == "leader")
            .context("the cluster has no leader")?;
        let site = leader["site"].as_str().context("the leader has no site")?;
        self.cluster.run(&["dev", "stop", site])?;
        self.report(&format!(
            "Killed site {site}, which contained the Raft leader, with SIGKILL."
        ));
        Ok(site.to_owned())
    }

    fn create_study(&self, seed: u32, slices: u32, frames: u32) -> anyhow::Result<PathBuf> {
        let directory = self.directory.join(format!("study-{seed}"));
        let mut command = self.cluster.command();
        command.args(["study", "generate"]).arg(&directory);
        command.args([
            "--slices",
            &slices.to_string(),
            "--frames",
            &frames.to_string(),
            "--seed",
            &seed.to_string(),
        ]);
        tools::output(&mut command)?;
        Ok(directory)
    }

    /// Stores the files one by one, as a modality does.
    fn store(&self, study: &Path) -> anyhow::Result<StoredFiles> {
        let mut command = gateway_client(&self.cluster);
        let output = command
            .args(["study", "put", "--no-pack"])
            .arg(study)
            .args(["--json", "--receipts", "receipts"])
            .output()?;
        let mut stored = StoredFiles::default();
        let mut errors = vec![String::from_utf8_lossy(&output.stderr).trim().to_owned()];
        for line in String::from_utf8_lossy(&output.stdout).lines() {
            let row: Value =
                serde_json::from_str(line).with_context(|| format!("unexpected output: {line}"))?;
            if let Some(message) = row["error"]["message"].as_str() {
                errors.push(format!(
                    "{}: {message}",
                    row["path"].as_str().unwrap_or_default()
                ));
            }
            let Some((version, path)) = version_and_path(&row) else {
                continue;
            };
            stored.originals.insert(version, path.into());
            stored.file_count += 1;
            stored.size_bytes += row["size_bytes"].as_u64().unwrap_or(0);
            stored.degraded_count += usize::from(row["degraded"] == true);
            stored.guarantees.insert(describe_guarantee(&row)?);
            stored.last_receipt = row["receipt"].as_str().unwrap_or_default().into();
        }
        let succeeded = output.status.success() && stored.file_count > 0;
        ensure!(
            succeeded,
            "cannot store {}:\n{}",
            study.display(),
            errors.join("\n")
        );
        Ok(stored)
    }

    fn show_receipt(&self, stored: &StoredFiles) -> anyhow::Result<()> {
        let mut command = self.cluster.command();
        command
            .args(["object", "receipt", "verify"])
            .arg(&stored.last_receipt)
            .arg("--ca");
        let text = tools::output(command.arg(Path::new(DATA_DIR).join("pki/ca.pem")))?;
        self.report("Verified one of the signed receipts offline:");
        for line in text.lines() {
            println!("           | {line}");
        }
        Ok(())
    }

    /// Reads every stored version and compares it with its original file.
    fn verify(&self, stored: &StoredFiles) -> anyhow::Result<()> {
        let mut unverified = stored.originals.clone();
        let studies: BTreeSet<&str> = stored
            .originals
            .keys()
            .filter_map(|(key, _)| key.split('/').nth(1))
            .collect();
        let out = self.directory.join("retrieved");
        for study in studies {
            let mut command = gateway_client(&self.cluster);
            command
                .args(["study", "get", study, "--all-versions", "--json", "--out"])
                .arg(out.join(study));
            for line in tools::output(&mut command)?.lines() {
                let row: Value = serde_json::from_str(line)
                    .with_context(|| format!("unexpected output: {line}"))?;
                let Some((version, path)) = version_and_path(&row) else {
                    continue;
                };
                if let Some(original) = unverified.remove(&version) {
                    ensure!(
                        fs::read(path)? == fs::read(&original)?,
                        "{path} differs from {}",
                        original.display()
                    );
                }
            }
        }
        ensure!(
            unverified.is_empty(),
            "these files could not be read back: {:?}",
            unverified.values()
        );
        Ok(fs::remove_dir_all(&out)?)
    }

    /// Waits until all nodes are up and five of them vote, so that the cluster tolerates
    /// another site failure.
    fn wait_for_all_nodes(&self) -> anyhow::Result<()> {
        let processes = self.cluster.info["processes"]
            .as_array()
            .into_iter()
            .flatten();
        let node_count = processes
            .filter(|process| process["site"].is_string())
            .count();
        self.wait_until("all nodes to be up", |status| {
            let up =
                nodes(status).filter(|row| row["state"] == "up" && row["layout_state"] == "up");
            let roles: Vec<&Value> = up.map(|row| &row["role"]).collect();
            let voters = roles
                .iter()
                .filter(|role| **role == "voter" || **role == "leader")
                .count();
            roles.len() == node_count && voters == 5 && status["leader"].is_string()
        })
    }

    fn wait_until(
        &self,
        description: &str,
        condition: impl Fn(&Value) -> bool,
    ) -> anyhow::Result<()> {
        let started_at = Instant::now();
        while !self.status().is_ok_and(|status| condition(&status)) {
            if started_at.elapsed() > TIMEOUT {
                bail!(
                    "timed out after {} s while waiting for {description}",
                    TIMEOUT.as_secs()
                );
            }
            thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    /// Returns the output of `pacsvault status`. Its exit code is ignored because it is 1 whenever
    /// a node is down.
    fn status(&self) -> anyhow::Result<Value> {
        let output = self.cluster.command().args(["status", "--json"]).output()?;
        serde_json::from_slice(&output.stdout)
            .with_context(|| String::from_utf8_lossy(&output.stderr).into_owned())
    }

    fn report(&self, text: &str) {
        println!("{:7.1} s  {text}", self.started_at.elapsed().as_secs_f64());
    }
}

/// Returns a `pacsvault` command with a gateway certificate. The command erasure-codes the data and
/// sends the shards itself, as a gateway does.
fn gateway_client(cluster: &DevCluster) -> std::process::Command {
    let mut command = cluster.command();
    command.args([
        "--config",
        cluster.info["gateway_client_config"]
            .as_str()
            .unwrap_or_default(),
    ]);
    command
}

fn nodes(status: &Value) -> impl Iterator<Item = &Value> {
    status["nodes"].as_array().into_iter().flatten()
}

/// Extracts the key, the version and the local path from a row of `put --json` or `get --json`.
fn version_and_path(row: &Value) -> Option<((String, u64), &str)> {
    Some((
        (row["key"].as_str()?.to_owned(), row["version"].as_u64()?),
        row["path"].as_str()?,
    ))
}

/// Describes the failures that an object survives, according to its receipt.
fn describe_guarantee(receipt: &Value) -> anyhow::Result<String> {
    let failures: Vec<&str> = receipt["survives"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(Value::as_str)
        .collect();
    ensure!(
        !failures.is_empty(),
        "a receipt contains no guarantee: {receipt}"
    );
    Ok(failures.join(" or "))
}

/// A running `pacsvault tools bench probe` process, which writes and reads continuously and measures the
/// longest interruption. It exits when its standard input is closed, which also happens when this
/// value is dropped.
struct Probe(Child);

impl Probe {
    fn start(cluster: &DevCluster) -> anyhow::Result<Self> {
        let mut command = gateway_client(cluster);
        command.args(["tools", "bench", "probe", "--json", "--study", "2.25.77"]);
        Ok(Self(
            command
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .spawn()?,
        ))
    }

    fn finish(self) -> anyhow::Result<Value> {
        let output = String::from_utf8(self.0.wait_with_output()?.stdout)?;
        let summary = output.lines().find(|line| line.contains("write_gap_ms"));
        Ok(serde_json::from_str(summary.with_context(|| {
            format!("the probe printed no summary: {output}")
        })?)?)
    }
}
