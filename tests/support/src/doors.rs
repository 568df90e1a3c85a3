//! Scripts that meet a cluster at all its doors, with programs of others. They share `tests/tools/governance.py`.

use std::{path::Path, process::Command};

use pacsvault_harness::{Gateway, free_ports, output};

use crate::{
    cluster::{TestCluster, bin_dir},
    prerequisites::python,
};

/// Runs a `part` of `tests/tools/SCRIPT.py` before three sites of so many `nodes`, and a gateway.
pub fn judged_at_doors(tmp: &str, script: &str, part: &str, nodes: usize) -> anyhow::Result<()> {
    let python = python()?;
    TestCluster::running(tmp, 3, nodes)?.run(|bed| {
        let (cluster, port) = (&bed.cluster, free_ports(1)?[0]);
        let peer = format!("[[peers]]\nae_title = \"PEER\"\naddress = \"127.0.0.1:{port}\"\n");
        let _gateway =
            Gateway::start(cluster, "gateway", "default_allow = [\"store\", \"query\", \"retrieve\"]", &peer)?;
        let mut judge = Command::new(python);
        judge.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../tests/tools/{script}.py"))).arg(part);
        judge.arg(bin_dir()?).arg(&cluster.dir).args(cluster.pids().iter().map(u32::to_string));
        eprint!("{}", output(&mut judge)?);
        Ok(())
    })
}
