//! Compares WADO-RS and WADO-URI responses with pydicom, and opens a slide with wsidicom.

use std::{path::Path, process::Command};

use pacsvault_harness::{Gateway, output};
use pacsvault_testkit::{TestCluster, python};

/// The cases in `tests/tools/dicom_web.py` share one cluster.
#[test]
fn every_kind_of_object_is_retrieved_correctly() -> anyhow::Result<()> {
    let python = python()?;
    TestCluster::start(env!("CARGO_TARGET_TMPDIR"), 3, 1)?.run(|cluster| {
        let gateway = Gateway::start(&cluster.processes, "gateway", "", "")?;
        let mut command = Command::new(&python);
        command
            .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/tools/dicom_web.py"))
            .arg(&gateway.web_url)
            .current_dir(&cluster.processes.dir);
        eprint!("{}", output(&mut command)?);
        Ok(())
    })
}
