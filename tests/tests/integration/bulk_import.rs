//! Tests the commands that store studies directly as packs. The steps are in `tools/bulk_import.py`.

use std::{path::Path, process::Command};

use pacsvault_harness::output;
use pacsvault_testkit::{MANUAL_PACKING_CONFIG, TestCluster, python};

fn start_cluster() -> anyhow::Result<TestCluster> {
    let mut cluster = TestCluster::prepare(env!("CARGO_TARGET_TMPDIR"), 3, 1)?;
    cluster.processes.add_settings(MANUAL_PACKING_CONFIG);
    cluster.processes.start(|_| true)?;
    cluster.initialize()?;
    Ok(cluster)
}

#[test]
fn bulk_imports_write_packs() -> anyhow::Result<()> {
    let python = python()?;
    // Only keys that a cluster has never stored are imported, so the medium and the backup of the
    // first cluster are restored into a second one.
    start_cluster()?.run(|first| {
        start_cluster()?.run(|second| {
            let mut command = Command::new(&python);
            command
                .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/tools/bulk_import.py"))
                .arg(&first.processes.bin_dir)
                .arg(&first.processes.dir)
                .arg(&second.processes.dir);
            eprint!("{}", output(&mut command)?);
            Ok(())
        })
    })
}
