//! Tests the storage quotas of tenants on every protocol. The test case is in
//! `tools/storage_quota.py`.

use std::{path::Path, process::Command};

use pacsvault_harness::{Gateway, free_ports, output};
use pacsvault_testkit::{TestCluster, python};

#[test]
fn hard_quota_gives_a_clear_error_on_every_protocol() -> anyhow::Result<()> {
    let python = python()?;
    TestCluster::start(env!("CARGO_TARGET_TMPDIR"), 3, 1)?.run(|cluster| {
        let processes = &cluster.processes;
        let ports = free_ports(2)?;
        let s3 = format!("[s3]\nlisten = '127.0.0.1:{}'", ports[0]);
        let peer = format!(
            "[peers.CT]\naddress = '127.0.0.1:{}'\nallow = 'store'",
            ports[1]
        );
        let _gateway = Gateway::start(processes, "gateway", &s3, &peer)?;
        let mut script = Command::new(python);
        script
            .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/tools/storage_quota.py"))
            .arg("hard_limit")
            .arg(&processes.bin_dir)
            .arg(&processes.dir);
        eprint!("{}", output(&mut script)?);
        Ok(())
    })
}
