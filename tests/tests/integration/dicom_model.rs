//! Compares every protocol with a reference model of patient identity, and tests the review queue in
//! Chromium. The test cases are in `tools/dicom_model.py`, and the model is in
//! `tools/identity_model.py`.

use std::{path::Path, process::Command};

use pacsvault_harness::{Gateway, free_ports, output, peer_config};
use pacsvault_testkit::{TestCluster, is_full_run, python, run_gateway_script, test_seed};

const TMP: &str = env!("CARGO_TARGET_TMPDIR");

/// Each sequence has about 40 steps, and kills the leader once. `PACSVAULT_FULL=1` selects more
/// sequences, and more frequent comparisons.
#[test]
fn every_protocol_matches_the_identity_model_across_failover() -> anyhow::Result<()> {
    let python = python()?;
    let seed = test_seed();
    let sequence_count = if is_full_run() { 10 } else { 1 };
    let steps_per_comparison = if is_full_run() { 5 } else { 10 };
    TestCluster::start(TMP, 3, 1)?.run(|cluster| {
        let processes = &cluster.processes;
        let ports = free_ports(1)?;
        let peer = peer_config("PEER", &format!("address = \"127.0.0.1:{}\"", ports[0]));
        let _gateway = Gateway::start(processes, "gateway", "", &peer)?;
        let mut command = Command::new(&python);
        command
            .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/tools/dicom_model.py"))
            .arg("random_sequences")
            .arg(&processes.bin_dir)
            .arg(&processes.dir)
            .args(processes.pids().iter().map(u32::to_string))
            .env("MODEL_SEED", seed.to_string())
            .env(
                "MODEL_STEPS_PER_COMPARISON",
                steps_per_comparison.to_string(),
            )
            .env("MODEL_SEQUENCES", sequence_count.to_string());
        eprint!("{}", output(&mut command)?);
        Ok(())
    })
}

#[test]
fn review_queue_shows_names_only_to_readers() -> anyhow::Result<()> {
    run_gateway_script(TMP, "dicom_model", "review_queue", 1)
}
