//! Manages a modality on two running gateways (`tests/tools/configuration.py`).

use std::{path::Path, process::Command};

use pacsvault_harness::{Gateway, free_ports, output};
use pacsvault_testkit::{TestCluster, python};

#[test]
fn peer_record_controls_all_gateways_without_a_restart() -> anyhow::Result<()> {
    let python = python()?;
    TestCluster::start(env!("CARGO_TARGET_TMPDIR"), 3, 1)?.run(|cluster| {
        let cluster = &cluster.processes;
        let first = Gateway::start(cluster, "first", "", "")?;
        let second = Gateway::start(cluster, "second", "", "")?;
        let ports = [first.dicom_port, second.dicom_port, free_ports(1)?[0]];
        let mut script = Command::new(python);
        script
            .current_dir(&cluster.dir)
            .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/tools/configuration.py"))
            .arg(cluster.bin_dir.join("pacsvault"))
            .args(ports.map(|port| port.to_string()));
        output(&mut script).map(drop)
    })
}
