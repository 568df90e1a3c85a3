//! Tests that the audit log identifies the source and the target of each request, and that it
//! records failed authentications. The test cases are in `tools/security_audit.py`.

use std::{path::Path, process::Command};

use pacsvault_harness::{Gateway, free_ports, output};
use pacsvault_testkit::{TestCluster, python};

fn run_case(case: &str) -> anyhow::Result<()> {
    let python = python()?;
    TestCluster::start(env!("CARGO_TARGET_TMPDIR"), 3, 1)?.run(|cluster| {
        let processes = &cluster.processes;
        let ports = free_ports(2)?;
        let s3 = format!("[s3]\nlisten = '127.0.0.1:{}'", ports[0]); let peer = format!("[peers.CT]\naddress = '127.0.0.1:{}'\nsource_addresses = '127.0.0.7'\nallow = 'store,query'", ports[1]);
        let _gateway = Gateway::start(processes, "gateway", &s3, &peer)?;
        let mut script = Command::new(python);
        script
            .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/tools/security_audit.py"))
            .arg(case)
            .arg(&processes.bin_dir)
            .arg(&processes.dir);
        eprint!("{}", output(&mut script)?);
        Ok(())
    })
}

/// An attacker uses a stolen credential from another machine, or submits a record in another's
/// name. The log must show the address, the certificate, the target and the real submitter.
#[test]
fn audit_records_name_the_source_and_the_target() -> anyhow::Result<()> {
    run_case("source_and_target")
}

/// An attacker guesses credentials on every interface, and then tries to fill the log with
/// failures and denials.
#[test]
fn failed_authentications_are_recorded_without_filling_the_log() -> anyhow::Result<()> {
    run_case("failed_authentications")
}

/// A curious user searches for a name. An auditor must see the name, but it must not be in an
/// export, and must not survive the erasure of the patient.
#[test]
fn search_terms_are_recorded_encrypted_and_erased() -> anyhow::Result<()> {
    run_case("search_terms")
}
