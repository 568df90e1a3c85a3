//! Tests the change feed with real processes. The steps are in `tools/dicom_feed.py`.

use std::{path::Path, process::Command};

use pacsvault_harness::{ALLOW_UNLISTED, Gateway, output};
use pacsvault_testkit::{TestCluster, python};

#[test]
fn feed_consumer_misses_no_event_when_servers_fail() -> anyhow::Result<()> {
    let python = &python()?;
    TestCluster::start(env!("CARGO_TARGET_TMPDIR"), 3, 2)?.run(|cluster| {
        let processes = &cluster.processes;
        // The script starts the gateway, because it also restarts it.
        Gateway::prepare(processes, "gateway", "")?;
        processes.configure(ALLOW_UNLISTED)?;
        let mut script = Command::new(python);
        script
            .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/tools/dicom_feed.py"))
            .arg(&processes.bin_dir)
            .arg(&processes.dir);
        for (node, pid) in processes.nodes.iter().zip(processes.pids()) {
            script.arg(format!("{}={pid}", node.name));
        }
        eprint!("{}", output(&mut script)?);
        Ok(())
    })
}
