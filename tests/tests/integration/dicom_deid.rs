//! Tests `pacsvault exchange research export`. The steps are in `tools/dicom_deid.py`.

use std::{path::Path, process::Command};

use pacsvault_harness::output;
use pacsvault_testkit::{TestCluster, python};

#[test]
fn research_export_contains_no_identifying_data() -> anyhow::Result<()> {
    let python = python()?;
    let mut cluster = TestCluster::prepare(env!("CARGO_TARGET_TMPDIR"), 3, 1)?;
    cluster.processes.start(|_| true)?;
    cluster.initialize()?;
    cluster.run(|cluster| {
        let mut command = Command::new(&python);
        command
            .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/tools/dicom_deid.py"))
            .arg(&cluster.processes.bin_dir)
            .arg(&cluster.processes.dir);
        eprint!("{}", output(&mut command)?);
        Ok(())
    })
}
