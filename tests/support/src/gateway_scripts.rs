//! Runs Python scripts that test the interfaces of a cluster and its gateway with third-party
//! software. The scripts share the helpers in `tests/tests/tools/governance.py`.

use std::{path::Path, process::Command};

use pacsvault_harness::{ALLOW_UNLISTED, Gateway, free_ports, output, peer_config};

use crate::{
    cluster::{TestCluster, bin_dir},
    prerequisites::python,
};

/// Starts a cluster with three sites and a gateway, and runs the test `case` of
/// `tests/tests/tools/<script>.py` against them.
pub fn run_gateway_script(
    tmp_dir: &str,
    script: &str,
    case: &str,
    nodes_per_site: usize,
) -> anyhow::Result<()> {
    let python = python()?;
    let mut cluster = TestCluster::prepare(tmp_dir, 3, nodes_per_site)?;
    cluster
        .processes
        .append_config("[console]\nallow_anonymous = true\n")?;
    cluster.processes.start(|_| true)?;
    cluster.initialize()?;
    cluster.run(|cluster| {
        let processes = &cluster.processes;
        let port = free_ports(1)?[0];
        let peer = peer_config("PEER", &format!("address = \"127.0.0.1:{port}\""));
        let _gateway =
            Gateway::start(processes, "gateway", "", &format!("{ALLOW_UNLISTED}{peer}"))?;
        let mut command = Command::new(python);
        command
            .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../tests/tools/{script}.py")))
            .arg(case);
        command
            .arg(bin_dir()?)
            .arg(&processes.dir)
            .args(processes.pids().iter().map(u32::to_string));
        eprint!("{}", output(&mut command)?);
        Ok(())
    })
}

/// Runs a script in `tests/tests/tools` that creates its own cluster in network namespaces.
pub fn run_testbed_script(tmp_dir: &str, script: &str, arguments: &[&str]) -> anyhow::Result<()> {
    let status = Command::new(python()?)
        .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../tests/tools/{script}.py")))
        .arg(bin_dir()?)
        .arg(tmp_dir)
        .args(arguments)
        .status()?;
    anyhow::ensure!(status.success(), "the scenario failed: {status}");
    Ok(())
}
