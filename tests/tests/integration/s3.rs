//! Tests the S3 interface with boto3, awscli, rclone and restic. The test cases are in
//! `tools/s3_scenarios.py`.

use std::{path::Path, process::Command};

use pacsvault_harness::{Gateway, free_ports, output};
use pacsvault_testkit::{TestCluster, python};

const TMP: &str = env!("CARGO_TARGET_TMPDIR");
/// The TLS listener uses a node certificate, because a gateway certificate is valid only for client
/// authentication.
const TLS: &str = "tls = { cert = \"../pki/node-a1.pem\", key = \"../pki/node-a1.key\" }\n";

/// Runs `cases` in order against a cluster with three sites and two gateways. The second gateway
/// uses TLS.
fn run_cases(nodes_per_site: usize, cases: &[&str]) -> anyhow::Result<()> {
    let python = python()?;
    TestCluster::start(TMP, 3, nodes_per_site)?.run(|cluster| {
        let processes = &cluster.processes;
        let start = |name: &str, extra_config: &str| {
            let s3 = format!(
                "[s3]\nlisten = \"127.0.0.1:{}\"\nlifecycle_interval_s = 1\n{extra_config}",
                free_ports(1)?[0]
            );
            Gateway::start(processes, name, "default_allow = [\"store\"]", &s3)
        };
        let _gateways = [
            start("plain", "domains = [\"s3.test\"]\n")?,
            start("secure", TLS)?,
        ];
        let pids = processes
            .nodes
            .iter()
            .filter_map(|node| Some(format!("{}={}", node.name, processes.pid(&node.name)?)));
        let mut script = Command::new(python);
        script.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/tools/s3_scenarios.py"));
        script.env("SPARE_PORT", free_ports(1)?[0].to_string());
        eprint!(
            "{}",
            output(
                script
                    .arg(cases.join(","))
                    .arg(&processes.bin_dir)
                    .arg(&processes.dir)
                    .args(pids)
            )?
        );
        Ok(())
    })
}

#[test]
fn third_party_clients_work_over_s3() -> anyhow::Result<()> {
    let protocol = [
        "objects",
        "checksums",
        "multipart",
        "races",
        "versions",
        "browsers",
        "lifecycle",
        "unsupported",
    ];
    run_cases(
        1,
        &[
            &protocol[..],
            &["roles", "studies", "awscli", "restic", "many_keys"],
        ]
        .concat(),
    )
}

#[test]
fn migration_from_minio_works_as_documented() -> anyhow::Result<()> {
    run_cases(1, &["minio_migration"])
}

#[test]
fn object_lock_is_enforced_and_multipart_upload_survives_site_loss() -> anyhow::Result<()> {
    run_cases(2, &["locks", "site_loss"])
}
