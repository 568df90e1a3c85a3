//! S3, before boto3, awscli, rclone and restic. What each part does is in `tools/s3_door.py`.

use std::{path::Path, process::Command};

use pacsvault_harness::{Gateway, free_ports, output};
use pacsvault_testkit::{TestCluster, python};

const TMP: &str = env!("CARGO_TARGET_TMPDIR");
/// The certificate of a gateway is one of a client; that of a node is fit for a server.
const TLS: &str = "tls = { cert = \"../pki/node-a1.pem\", key = \"../pki/node-a1.key\" }\n";

/// Runs `parts` one after the other before three sites of so many `nodes`, and two gateways. The second one speaks TLS.
fn judged(nodes: usize, parts: &[&str]) -> anyhow::Result<()> {
    let python = python()?;
    TestCluster::running(TMP, 3, nodes)?.run(|bed| {
        let cluster = &bed.cluster;
        let start = |name: &str, more: &str| {
            let s3 = format!("[s3]\nlisten = \"127.0.0.1:{}\"\nlifecycle_interval_s = 1\n{more}", free_ports(1)?[0]);
            Gateway::start(cluster, name, "", &s3)
        };
        let _gateways = [start("plain", "domains = [\"s3.test\"]\n")?, start("secure", TLS)?];
        let pids = cluster.nodes.iter().filter_map(|node| Some(format!("{}={}", node.name, cluster.pid(&node.name)?)));
        let mut judge = Command::new(python);
        judge.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/tools/s3_door.py"));
        judge.env("SPARE_PORT", free_ports(1)?[0].to_string());
        eprint!("{}", output(judge.arg(parts.join(",")).arg(&cluster.bin).arg(&cluster.dir).args(pids))?);
        Ok(())
    })
}

#[test]
fn third_party_clients_work_over_s3() -> anyhow::Result<()> {
    let protocol = ["objects", "checksums", "multipart", "races", "versions", "browsers", "lifecycle", "unsupported"];
    judged(1, &[&protocol[..], &["roles", "studies", "awscli", "restic", "many_keys"]].concat())
}

#[test]
fn migration_from_minio_works_as_documented() -> anyhow::Result<()> {
    judged(1, &["moving_in"])
}

#[test]
fn no_door_removes_a_locked_version_and_an_upload_in_parts_outlives_a_site() -> anyhow::Result<()> {
    judged(2, &["locks", "site_loss"])
}
