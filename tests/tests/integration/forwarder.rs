//! Tests `pacsvault exchange forward` with standardwebhooks and pynetdicom. The test cases are in
//! `tools/forwarder.py`.

use std::{path::Path, process::Command};

use pacsvault_harness::{Gateway, output, peer_config};
use pacsvault_testkit::{TestCluster, python};

#[test]
fn routes_deliver_matching_studies_at_least_once() -> anyhow::Result<()> {
    let python = &python()?;
    TestCluster::start(env!("CARGO_TARGET_TMPDIR"), 3, 1)?.run(|cluster| {
        let cluster = &cluster.processes;
        let peers = ["CT1", "CT2", "ANALYSIS", "ANALYSIS_OUT"].map(|title| peer_config(title, ""));
        let gateway = Gateway::start(cluster, "gateway", "", &peers.concat())?;
        let mut script = Command::new(python);
        script
            .current_dir(&cluster.dir)
            .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/tools/forwarder.py"))
            .arg(cluster.bin_dir.join("pacsvault"))
            .arg(gateway.dicom_port.to_string());
        eprint!("{}", output(&mut script)?);
        Ok(())
    })
}
