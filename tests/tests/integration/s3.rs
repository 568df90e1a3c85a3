//! S3, before boto3, awscli, rclone and restic. What each part does is in `tools/s3_door.py`.

use std::{
    path::{Path, PathBuf},
    process::Command,
    sync::OnceLock,
};

use pacsvault_harness::{Gateway, free_ports, output};
use pacsvault_testkit::{Bed, python, skip};

const TMP: &str = env!("CARGO_TARGET_TMPDIR");
/// The first two bring one botocore, and the third the checksums that Python lacks.
const PACKAGES: [&str; 3] = ["awscli==1.*", "boto3==1.*", "awscrt"];
/// The certificate of a gateway is one of a client; that of a node is fit for a server.
const TLS: &str = "tls = { cert = \"../pki/node-a1.pem\", key = \"../pki/node-a1.key\" }\n";

/// Runs `parts` one after the other before three sites of so many `nodes`, and two gateways. The second one speaks TLS.
fn judged(nodes: usize, parts: &[&str]) -> anyhow::Result<()> {
    static PYTHON: OnceLock<anyhow::Result<PathBuf>> = OnceLock::new();
    let python = match PYTHON.get_or_init(|| python(TMP, "s3", &PACKAGES)) {
        Ok(python) => python,
        Err(error) => {
            skip("s3_door.py", &format!("{error:#}"));
            return Ok(());
        }
    };
    Bed::running(TMP, 3, nodes)?.run(|bed| {
        let cluster = &bed.cluster;
        let start = |name: &str, more: &str| {
            let s3 = format!("[s3]\nlisten = \"127.0.0.1:{}\"\nlifecycle_every_s = 1\n{more}", free_ports(1)?[0]);
            Gateway::start(cluster, name, "", &s3)
        };
        let _gateways = [start("plain", "domains = [\"s3.test\"]\n")?, start("secure", TLS)?];
        let pids = cluster.nodes.iter().filter_map(|node| Some(format!("{}={}", node.name, cluster.pid(&node.name)?)));
        let mut judge = Command::new(python);
        judge.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/tools/s3_door.py"));
        eprint!("{}", output(judge.arg(parts.join(",")).arg(&cluster.bin).arg(&cluster.dir).args(pids))?);
        Ok(())
    })
}

#[test]
fn tools_of_others_work_over_s3_and_move_in_from_another_store() -> anyhow::Result<()> {
    let protocol = ["objects", "checksums", "multipart", "races", "versions", "browsers", "lifecycle", "unsupported"];
    judged(1, &[&protocol[..], &["roles", "studies", "awscli", "restic", "moving_in", "many_keys"]].concat())
}

#[test]
fn no_door_removes_a_locked_version_and_an_upload_in_parts_outlives_a_site() -> anyhow::Result<()> {
    judged(2, &["locks", "site_loss"])
}
