//! Checks that this build can use the files that earlier builds wrote. The files are in
//! `tests/golden`, and the test cases are in `tools/golden_cluster.py`.

use std::{path::Path, process::Command};

use pacsvault_harness::{free_ports, output};
use pacsvault_testkit::{cluster::bin_dir, python};

/// Three nodes, and the DICOM, web and S3 ports of a gateway.
const PORT_COUNT: usize = 6;

fn run_case(case: &str) -> anyhow::Result<()> {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/tools/golden_cluster.py");
    let base_port = free_ports(PORT_COUNT)?[0];
    output(
        Command::new(python()?)
            .arg(script)
            .arg("--bin-dir")
            .arg(bin_dir()?)
            .args(["--base-port", &base_port.to_string(), case])
            .env("TMPDIR", env!("CARGO_TARGET_TMPDIR")),
    )?;
    Ok(())
}

#[test]
fn nodes_serve_the_data_of_earlier_builds() -> anyhow::Result<()> {
    run_case("upgrade")
}

#[test]
fn backups_of_earlier_builds_are_recoverable() -> anyhow::Result<()> {
    run_case("recover")
}

#[test]
fn signed_exports_of_earlier_builds_are_valid() -> anyhow::Result<()> {
    run_case("exports")
}
