//! Checks with third-party clients that packing is invisible, and that the data management features
//! work on packed data. The steps are in `tools/packing.py`.

use std::{path::Path, process::Command};

use pacsvault_harness::{Gateway, free_ports, output, peer_config};
use pacsvault_testkit::{MANUAL_PACKING_CONFIG, TestCluster, python};

#[test]
fn packing_is_invisible_to_clients() -> anyhow::Result<()> {
    let python = python()?;
    let mut cluster = TestCluster::prepare(env!("CARGO_TARGET_TMPDIR"), 3, 2)?;
    cluster.processes.add_settings(MANUAL_PACKING_CONFIG);
    cluster.processes.add_settings("[erasure]\ndelay = '1s'\n");
    cluster.processes.set_recovery_window("2s")?;
    // Small volumes have small segments, which the script searches for shards.
    cluster.processes.set_volume_capacity("1GiB");
    cluster.processes.start(|_| true)?;
    cluster.initialize()?;
    cluster.run(|cluster| {
        let processes = &mut cluster.processes;
        let ports = free_ports(1)?;
        let peer = peer_config("PEER", &format!("address = \"127.0.0.1:{}\"", ports[0]));
        // The script runs the gateway and the nodes of site c itself, because it restarts them.
        Gateway::start(processes, "gateway", "", &peer)?.kill()?;
        processes.kill(|node| node.site == "c")?;
        let mut command = Command::new(&python);
        command
            .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/tools/packing.py"))
            .arg("all")
            .arg(&processes.bin_dir)
            .arg(&processes.dir);
        eprint!("{}", output(&mut command)?);
        Ok(())
    })
}
