//! Compares puts and gets with a Ceph cluster on the same machine.
//!
//! The two systems are measured in alternating rounds, and their medians are compared. The
//! pacsvault cluster is stopped while Ceph is measured. Ceph idles while pacsvault is measured,
//! which costs pacsvault a few percent of a core.

use std::{fs, path::PathBuf, process::Command};

use anyhow::{Context, ensure};
use pacsvault_harness::cpu_seconds;
use serde_json::Value;

use super::workload::{self, Workload};
use crate::tools;

/// The result of one round for one system.
#[derive(Clone, Copy)]
struct RoundResult {
    mb_per_second: f64,
    cpu_s_per_gb: f64,
}

/// A local Ceph cluster, which is stopped on drop.
pub struct Ceph {
    dir: PathBuf,
}

impl Ceph {
    /// Creates and starts the cluster.
    pub fn start() -> anyhow::Result<Self> {
        for program in ["ceph-mon", "ceph-mgr", "ceph-osd", "rados", "uuidgen"] {
            ensure!(
                tools::on_path(program),
                "{program} is not installed; run `apt-get install ceph-mon ceph-mgr ceph-osd \
                 ceph-common uuid-runtime`"
            );
        }
        let ceph = Self {
            dir: tools::target_dir().join("bench-ceph"),
        };
        println!("Creating a Ceph cluster, which first writes its disk images ...");
        ceph.run_script("up")?;
        Ok(ceph)
    }

    /// Starts the Ceph object gateway and returns its URL. The access key ID and the secret are
    /// both `bench`.
    pub fn serve_s3(&self) -> anyhow::Result<String> {
        self.run_script("s3")?;
        Ok(fs::read_to_string(self.dir.join("s3-url"))?
            .trim()
            .to_owned())
    }

    fn run_script(&self, action: &str) -> anyhow::Result<()> {
        tools::run(
            Command::new(tools::root().join("tests/ceph.sh"))
                .arg(action)
                .arg(&self.dir),
        )
    }

    fn rados(&self, arguments: &[&str]) -> anyhow::Result<String> {
        tools::output(
            Command::new("rados")
                .arg("-c")
                .arg(self.dir.join("ceph.conf"))
                .args(["-p", "bench"])
                .args(arguments),
        )
    }

    fn total_cpu_seconds(&self) -> f64 {
        let pids = fs::read_to_string(self.dir.join("pids")).unwrap_or_default();
        pids.lines()
            .filter_map(|pid| pid.parse().ok())
            .map(cpu_seconds)
            .sum()
    }

    fn measure(&self, workload: &Workload, seconds: u32) -> anyhow::Result<RoundResult> {
        let seconds = seconds.to_string();
        let bytes = workload.object_bytes.to_string();
        let write = [
            "bench",
            &seconds,
            "write",
            "-b",
            &bytes,
            "-t",
            workload.clients,
            "--no-cleanup",
            "--format",
            "json",
        ];
        let read = [
            "bench",
            &seconds,
            "rand",
            "-t",
            workload.clients,
            "--format",
            "json",
        ];
        if workload.operation == "get" {
            self.rados(&write)?;
        }
        let cpu_before = self.total_cpu_seconds();
        let text = self.rados(if workload.operation == "get" {
            &read
        } else {
            &write
        })?;
        let cpu = self.total_cpu_seconds() - cpu_before;
        self.rados(&["cleanup"])?;
        let summary: Value =
            serde_json::from_str(text.trim_start_matches(|character| character != '{'))?;
        let number = |name: &str| {
            summary[name]
                .as_str()
                .and_then(|text| text.parse::<f64>().ok())
        };
        let objects = number("total_writes_made")
            .or_else(|| number("total_reads_made"))
            .context("the output of `rados bench` has no object count")?;
        let gb = objects * workload::to_f64(workload.object_bytes) / 1e9;
        let elapsed_s =
            number("total_time_run").context("the output of `rados bench` has no run time")?;
        Ok(RoundResult {
            mb_per_second: gb * 1e3 / elapsed_s,
            cpu_s_per_gb: cpu / gb,
        })
    }
}

impl Drop for Ceph {
    fn drop(&mut self) {
        if let Err(error) = self.run_script("down") {
            eprintln!(
                "warning: cannot stop the Ceph cluster in {}: {error}",
                self.dir.display()
            );
        }
    }
}

/// Measures one workload on a new pacsvault cluster.
fn measure_pacsvault(workload: &Workload, seconds: u32) -> anyhow::Result<RoundResult> {
    let cluster = workload::start_cluster(2)?;
    let measurement = workload::measure_transfer(&cluster, workload, seconds)?;
    Ok(RoundResult {
        mb_per_second: measurement.mb_per_second,
        cpu_s_per_gb: measurement.node_cpu_s_per_gb,
    })
}

/// Measures pacsvault and Ceph alternately, and prints the comparison.
pub fn compare(seconds: u32, rounds: usize) -> anyhow::Result<()> {
    let ceph = Ceph::start()?;
    println!(
        "\n## Comparison with Ceph: 3 sites x 2 nodes, 4+2, one disk; median of {rounds} \
         alternating rounds"
    );
    println!(
        "{:25} {:>14} {:>10} {:>7} {:>18} {:>13}",
        "Workload (size x clients)",
        "pacsvault MB/s",
        "Ceph MB/s",
        "Ratio",
        "pacsvault CPU s/GB",
        "Ceph CPU s/GB"
    );
    for workload in workload::WORKLOADS
        .iter()
        .filter(|workload| !workload.via_node)
    {
        let mut pacsvault_rounds = Vec::new();
        let mut ceph_rounds = Vec::new();
        for _ in 0..rounds {
            pacsvault_rounds.push(measure_pacsvault(workload, seconds)?);
            ceph_rounds.push(ceph.measure(workload, seconds)?);
        }
        let median = |rows: &[RoundResult], field: fn(&RoundResult) -> f64| {
            workload::median(rows.iter().map(field).collect())
        };
        let pacsvault_rate = median(&pacsvault_rounds, |row| row.mb_per_second);
        let ceph_rate = median(&ceph_rounds, |row| row.mb_per_second);
        let pacsvault_cpu = median(&pacsvault_rounds, |row| row.cpu_s_per_gb);
        let ceph_cpu = median(&ceph_rounds, |row| row.cpu_s_per_gb);
        let name = workload.name;
        let ratio = pacsvault_rate / ceph_rate;
        println!(
            "{name:25} {pacsvault_rate:14.0} {ceph_rate:10.0} {ratio:7.2} {pacsvault_cpu:18.2} \
             {ceph_cpu:13.2}"
        );
    }
    Ok(())
}
