//! Tests that pixel data is decoded in confined processes, whose failures affect only one request.

use std::{path::Path, process::Command};

use anyhow::Context;
use pacsvault_harness::{Gateway, output};
use pacsvault_testkit::{TestCluster, python};

/// Runs one case of `tests/tools/sandbox.py` against a new gateway.
fn run_case(case: &str) -> anyhow::Result<()> {
    let python = python()?;
    TestCluster::start(env!("CARGO_TARGET_TMPDIR"), 3, 1)?.run(|cluster| {
        let gateway = Gateway::start(&cluster.processes, "gateway", "", "")?;
        let process_id = gateway.pid().context("the gateway is not running")?;
        let mut command = Command::new(&python);
        command
            .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/tools/sandbox.py"))
            .args([case, &gateway.web_url, &process_id.to_string()]);
        eprint!("{}", output(&mut command)?);
        Ok(())
    })
}

/// An attacker stores a few bytes of JPEG 2000 that demand gigabytes of memory, through the DICOM
/// attributes, the codestream's dimensions or its number of tiles, and then requests the image.
#[test]
fn decompression_bombs_fail_without_using_gateway_memory() -> anyhow::Result<()> {
    run_case("bombs")
}

/// An attacker makes a decoder hang and then crash, while other users are viewing images.
#[test]
fn failing_decoder_affects_only_its_request() -> anyhow::Result<()> {
    run_case("failing_decoder")
}

#[test]
fn every_decoder_works_in_the_sandbox() -> anyhow::Result<()> {
    run_case("codecs")
}
