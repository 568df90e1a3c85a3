//! Tests the S3 interface with boto3, awscli, mc, rclone and restic. The test cases are in
//! `tools/s3_scenarios.py`.

use std::{path::Path, process::Command};

use pacsvault_harness::{ALLOW_UNLISTED, Gateway, free_ports, output};
use pacsvault_testkit::{TestCluster, python};

const TMP: &str = env!("CARGO_TARGET_TMPDIR");
/// The TLS listener uses a node certificate, because a gateway certificate is valid only for client
/// authentication.
const TLS: &str = "tls = { cert = \"../pki/node-server.pem\", key = \"../pki/node-server.key\" }\n";

/// The cases that run over both HTTP versions.
const PROTOCOL_CASES: [&str; 9] = [
    "objects",
    "checksums",
    "multipart",
    "versions",
    "slow_operations",
    "variations",
    "guarantees",
    "mc",
    "rclone",
];

/// Runs `cases` in order against a cluster with three sites, and then `http2_cases` through a reverse
/// proxy that offers HTTP/2. The second gateway uses TLS, and the third treats every copy as slow.
fn run_cases(nodes_per_site: usize, cases: &[&str], http2_cases: &[&str]) -> anyhow::Result<()> {
    let python = python()?;
    TestCluster::start(TMP, 3, nodes_per_site)?.run(|cluster| {
        let processes = &cluster.processes;
        processes.configure(&format!(
            "{ALLOW_UNLISTED}[s3]\nlifecycle_interval = '1s'\ndomains = 's3.test'"
        ))?;
        let start = |name: &str, extra_config: &str| {
            let s3 = format!(
                "[s3]\nlisten = \"127.0.0.1:{}\"\n{extra_config}",
                free_ports(1)?[0]
            );
            Gateway::start(processes, name, &s3, "")
        };
        let _gateways = [
            start("plain", "")?,
            start("secure", TLS)?,
            start("eager", "keep_alive_delay = '1ms'\n")?,
        ];
        for (http_version, cases) in [("1", cases), ("2", http2_cases)] {
            if cases.is_empty() {
                continue;
            }
            let pids = processes
                .nodes
                .iter()
                .filter_map(|node| Some(format!("{}={}", node.name, processes.pid(&node.name)?)));
            let mut script = Command::new(&python);
            script.env("HTTP_VERSION", http_version);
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
        }
        Ok(())
    })
}

#[test]
fn third_party_clients_work_over_s3() -> anyhow::Result<()> {
    let other_cases = [
        "races",
        "browsers",
        "lifecycle",
        "unsupported",
        "roles",
        "awscli",
        "restic",
        "many_keys",
        "deletion_limits",
    ];
    run_cases(1, &[&PROTOCOL_CASES[..], &other_cases].concat(), &[])
}

/// The bucket backup and the HTTP/2 cases share this cluster.
#[test]
fn migration_from_minio_works_as_documented() -> anyhow::Result<()> {
    run_cases(1, &["bucket_backup", "minio_migration"], &PROTOCOL_CASES)
}

#[test]
fn object_lock_is_enforced_and_multipart_upload_survives_site_loss() -> anyhow::Result<()> {
    run_cases(2, &["locks", "site_loss"], &[])
}
