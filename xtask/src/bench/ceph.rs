//! Compares puts and gets with a Ceph cluster on the same machine.
//!
//! **Invariants.** The two systems are measured in alternating rounds, and their medians are compared. The pacsvault cluster
//! is stopped while Ceph is measured. Ceph idles while pacsvault is measured, which costs pacsvault a few percent of a core.

use std::{fs, path::PathBuf, process::Command};

use anyhow::{Context, ensure};
use pacsvault_harness::cpu_seconds;
use serde_json::Value;

use super::workload::{self, Case};
use crate::tools;

/// Figures of one side in one round.
#[derive(Clone, Copy)]
struct Row {
    mb_per_second: f64,
    cpu_s_per_gb: f64,
}

/// A Ceph cluster, until dropped.
pub struct Ceph {
    dir: PathBuf,
}

impl Ceph {
    /// Makes and starts it.
    pub fn start() -> anyhow::Result<Self> {
        for program in ["ceph-mon", "ceph-mgr", "ceph-osd", "rados", "uuidgen"] {
            ensure!(
                tools::on_path(program),
                "{program} is not installed; run `apt-get install ceph-mon ceph-mgr ceph-osd ceph-common uuid-runtime`"
            );
        }
        let ceph = Self { dir: tools::target().join("bench-ceph") };
        println!("Creating a Ceph cluster, which first writes 24 GiB of disk images ...");
        ceph.script("up")?;
        Ok(ceph)
    }

    /// Starts its object gateway, and returns the URL. The access key and the secret are both `bench`.
    pub fn serve_s3(&self) -> anyhow::Result<String> {
        self.script("s3")?;
        Ok(fs::read_to_string(self.dir.join("s3-url"))?.trim().to_owned())
    }

    fn script(&self, verb: &str) -> anyhow::Result<()> {
        tools::run(Command::new(tools::root().join("tests/ceph.sh")).arg(verb).arg(&self.dir))
    }

    fn rados(&self, arguments: &[&str]) -> anyhow::Result<String> {
        tools::output(
            Command::new("rados").arg("-c").arg(self.dir.join("ceph.conf")).args(["-p", "bench"]).args(arguments),
        )
    }

    fn cpu(&self) -> f64 {
        let pids = fs::read_to_string(self.dir.join("pids")).unwrap_or_default();
        pids.lines().filter_map(|pid| pid.parse().ok()).map(cpu_seconds).sum()
    }

    fn measure(&self, case: &Case, seconds: u32) -> anyhow::Result<Row> {
        let (seconds, bytes) = (seconds.to_string(), case.bytes.to_string());
        let write = ["bench", &seconds, "write", "-b", &bytes, "-t", case.clients, "--no-cleanup", "--format", "json"];
        let read = ["bench", &seconds, "rand", "-t", case.clients, "--format", "json"];
        if case.operation == "get" {
            self.rados(&write)?;
        }
        let before = self.cpu();
        let text = self.rados(if case.operation == "get" { &read } else { &write })?;
        let cpu = self.cpu() - before;
        self.rados(&["cleanup"])?;
        let told: Value = serde_json::from_str(text.trim_start_matches(|letter| letter != '{'))?;
        let number = |name: &str| told[name].as_str().and_then(|text| text.parse::<f64>().ok());
        let objects = number("total_writes_made")
            .or_else(|| number("total_reads_made"))
            .context("the output of `rados bench` has no object count")?;
        let gb = objects * workload::float(case.bytes) / 1e9;
        let took = number("total_time_run").context("the output of `rados bench` has no run time")?;
        Ok(Row { mb_per_second: gb * 1e3 / took, cpu_s_per_gb: cpu / gb })
    }
}

impl Drop for Ceph {
    fn drop(&mut self) {
        if let Err(error) = self.script("down") {
            eprintln!("warning: cannot stop the Ceph cluster in {}: {error}", self.dir.display());
        }
    }
}

/// Our cluster, new for each measurement.
fn ours(case: &Case, seconds: u32) -> anyhow::Result<Row> {
    let cluster = workload::cluster(2)?;
    let [mb_per_second, _, _, _, _, nodes_cpu_s_per_gb] = workload::transfer(&cluster, case, seconds)?;
    Ok(Row { mb_per_second, cpu_s_per_gb: nodes_cpu_s_per_gb })
}

/// Measures pacsvault and Ceph alternately, and prints the comparison.
pub fn compare(seconds: u32, rounds: usize) -> anyhow::Result<()> {
    let ceph = Ceph::start()?;
    println!("\n## Comparison with Ceph: 3 sites x 2 nodes, 4+2, one disk; median of {rounds} alternating rounds");
    println!(
        "{:25} {:>14} {:>10} {:>7} {:>18} {:>13}",
        "Workload (size x clients)", "pacsvault MB/s", "Ceph MB/s", "Ratio", "pacsvault CPU s/GB", "Ceph CPU s/GB"
    );
    for case in workload::CASES.iter().filter(|case| !case.via_node) {
        let (mut us, mut them) = (Vec::new(), Vec::new());
        for _ in 0..rounds {
            us.push(ours(case, seconds)?);
            them.push(ceph.measure(case, seconds)?);
        }
        let median = |rows: &[Row], pick: fn(&Row) -> f64| workload::median(rows.iter().map(pick).collect());
        let (our_rate, their_rate) = (median(&us, |row| row.mb_per_second), median(&them, |row| row.mb_per_second));
        let (our_cpu, their_cpu) = (median(&us, |row| row.cpu_s_per_gb), median(&them, |row| row.cpu_s_per_gb));
        let (name, ratio) = (case.name, our_rate / their_rate);
        println!("{name:25} {our_rate:14.0} {their_rate:10.0} {ratio:7.2} {our_cpu:18.2} {their_cpu:13.2}");
    }
    Ok(())
}
