//! Runs and measures a Ceph cluster on the same machine.
//!
//! The pacsvault cluster is stopped while Ceph is measured. Ceph idles while pacsvault is measured,
//! which costs pacsvault a few percent of a core.

use std::{fs, path::PathBuf, process::Command};

use anyhow::{Context, ensure};
use serde_json::Value;

use super::workload::{self, READ_BYTES, Row, Workload, machine_cpu_seconds};
use crate::tools;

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

    /// Measures one round of the direct workloads.
    pub fn measure_round(&self, seconds: u32) -> anyhow::Result<Vec<Row>> {
        let workloads = workload::direct_workloads();
        workloads
            .map(|workload| self.measure(workload, seconds))
            .collect()
    }

    fn measure(&self, workload: &Workload, seconds: u32) -> anyhow::Result<Row> {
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
            let count = (READ_BYTES / workload.object_bytes).to_string();
            let write = [&["bench", "600"], &write[2..], &["--max-objects", &count]];
            self.rados(&write.concat())?;
        }
        let cpu_before = machine_cpu_seconds()?;
        let text = self.rados(if workload.operation == "get" {
            &read
        } else {
            &write
        })?;
        let cpu = machine_cpu_seconds()? - cpu_before;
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
        Ok(Row {
            name: workload.name.to_owned(),
            units_per_second: gb * 1e3 / elapsed_s,
            cpu_ms_per_unit: cpu / gb,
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
