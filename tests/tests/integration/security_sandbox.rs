//! Tests that pixel data is decoded in confined processes, whose failures affect only one request.

use std::{path::Path, process::Command};

use anyhow::Context;
use pacsvault_harness::{Gateway, output};
use pacsvault_testkit::{TestCluster, python};

/// Runs one case of `tests/tools/sandbox.py` against a new gateway, because the cases examine its
/// peak memory and its child processes.
fn run_case(cluster: &TestCluster, case: &str) -> anyhow::Result<()> {
    let gateway = Gateway::start(&cluster.processes, case, "", "")?;
    let process_id = gateway.pid().context("the gateway is not running")?;
    let mut command = Command::new(python()?);
    command
        .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/tools/sandbox.py"))
        .args([case, &gateway.web_url, &process_id.to_string()]);
    eprint!("{}", output(&mut command)?);
    Ok(())
}

#[test]
fn decoders_are_confined_to_the_sandbox() -> anyhow::Result<()> {
    TestCluster::start(env!("CARGO_TARGET_TMPDIR"), 3, 1)?.run(|cluster| {
        // An attacker stores a few bytes of JPEG 2000 that demand gigabytes of memory, through the DICOM
        // attributes, the codestream's dimensions or its number of tiles, and then requests the image.
        run_case(cluster, "bombs")?;
        // An attacker makes a decoder hang and then crash, while other users are viewing images.
        run_case(cluster, "failing_decoder")?;
        run_case(cluster, "codecs")
    })
}
