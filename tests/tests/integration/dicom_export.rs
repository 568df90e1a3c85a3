//! Checks that the command line, offline media and the parts of DICOMweb that read stored bytes all
//! follow the outgoing view.

use std::{path::Path, process::Command};

use pacsvault_harness::{Gateway, output};
use pacsvault_testkit::{TestCluster, python};

/// The cases in `tests/tools/dicom_export.py` share one cluster.
#[test]
fn every_output_path_follows_the_outgoing_view() -> anyhow::Result<()> {
    let python = python()?;
    TestCluster::start(env!("CARGO_TARGET_TMPDIR"), 3, 1)?.run(|cluster| {
        let processes = &cluster.processes;
        let gateway = Gateway::start(processes, "gateway", "", "tenants.main.issuer = 'NORTH'")?;
        let mut command = Command::new(&python);
        command
            .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/tools/dicom_export.py"))
            .arg(&processes.bin_dir)
            .arg(&processes.dir)
            .arg(&gateway.web_url);
        eprint!("{}", output(&mut command)?);
        Ok(())
    })
}
