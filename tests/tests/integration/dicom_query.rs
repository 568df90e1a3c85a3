//! Tests C-FIND and QIDO-RS with pynetdicom and dicomweb-client, including every query key that the
//! conformance statement claims.

use std::{fs, path::Path, process::Command};

use pacsvault_harness::{ALLOW_UNLISTED, Gateway, output};
use pacsvault_testkit::{TestCluster, python};

#[test]
fn query_keys_are_matched_or_reported_as_unsupported() -> anyhow::Result<()> {
    let python = &python()?;
    TestCluster::start(env!("CARGO_TARGET_TMPDIR"), 3, 1)?.run(|cluster| {
        let gateway = Gateway::start(&cluster.processes, "gateway", "", ALLOW_UNLISTED)?;
        let binary = cluster.processes.bin_dir.join("pacsvault-gateway");
        let statement = output(Command::new(binary).arg("--conformance"))?;
        let statement_path = gateway.config_path.with_file_name("conformance.md");
        fs::write(&statement_path, statement)?;
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/tools/dicom_query.py");
        output(
            Command::new(python)
                .arg(script)
                .arg(gateway.dicom_port.to_string())
                .arg(&gateway.web_url)
                .arg(statement_path),
        )?;
        Ok(())
    })
}
