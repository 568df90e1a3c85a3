//! Attacks the memory and the connections of a gateway that has a memory limit of 1 GiB. The
//! attacks are implemented in `tests/tools/security_limits.py`.
//!
//! Creating a cgroup requires privileges, so the limit is set in the configuration, and the script
//! compares it with the peak resident memory of the gateway and its decoder processes.

use std::{fs, path::Path, process::Command};

use anyhow::{Context, ensure};
use pacsvault_harness::{Gateway, free_ports, output, peer_config};
use pacsvault_testkit::{TestCluster, WAIT_TIMEOUT, python};
use serde_json::Value;

fn run_case(case: &str) -> anyhow::Result<()> {
    let python = python()?;
    TestCluster::start(env!("CARGO_TARGET_TMPDIR"), 3, 1)?.run(|cluster| {
        let cluster = &cluster.processes;
        let s3_port = free_ports(1)?[0];
        let peers = ["CT1", "HOSTILE1", "HOSTILE2", "HOSTILE3"].map(|title| peer_config(title, ""));
        let s3 = format!("[s3]\nlisten = \"127.0.0.1:{s3_port}\"\n");
        let mut gateway = Gateway::start(cluster, "gateway", &s3, &peers.concat())?;
        gateway.kill()?;
        let config = fs::read_to_string(&gateway.config_path)?;
        let config = format!("memory_limit = '1GiB'\n{config}");
        fs::write(&gateway.config_path, config)?;
        gateway.spawn()?;
        cluster.wait_until(WAIT_TIMEOUT, "the gateway to be ready", || {
            let response = gateway.probe("/readyz");
            Ok(response.is_ok_and(|(status, _)| status == 200))
        })?;

        let arguments = "access key create hostile --json";
        let access_key = output(cluster.admin().args(arguments.split(' ')))?;
        let access_key: Value = serde_json::from_str(&access_key)?;
        let field = |name: &str| access_key[name].as_str().context("incomplete access key");
        let process_id = gateway.pid().context("the gateway is not running")?;
        let (_, web_port) = gateway.web_url.rsplit_once(':').context("no port")?;
        let mut command = Command::new(&python);
        command
            .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/tools/security_limits.py"))
            .args([case, &process_id.to_string()])
            .args([&gateway.dicom_port.to_string(), web_port])
            .arg(s3_port.to_string())
            .env("AWS_ACCESS_KEY_ID", field("access_key_id")?)
            .env("AWS_SECRET_ACCESS_KEY", field("secret_access_key")?);
        eprint!("{}", output(&mut command)?);
        let log = fs::read_to_string(&gateway.log_path)?;
        ensure!(!log.contains("panicked"), "a request handler panicked");
        Ok(())
    })
}

/// An attacker stores 17 kB that inflate to eight million person names, and requests them as JSON.
#[test]
fn deflated_data_set_with_millions_of_values_uses_bounded_memory() -> anyhow::Result<()> {
    run_case("deflated_values")
}

/// The instances that a request reads ahead must leave enough memory to transcode the current one.
#[test]
fn read_ahead_does_not_block_transcoding() -> anyhow::Result<()> {
    run_case("large_transcoded_study")
}

/// Three compromised DICOM peers and many hosts send decompression bombs, oversized requests and
/// connection floods, stall their uploads and leave responses unread, all at the same time.
#[test]
fn modality_keeps_storing_during_all_attacks() -> anyhow::Result<()> {
    run_case("all_attacks")
}
