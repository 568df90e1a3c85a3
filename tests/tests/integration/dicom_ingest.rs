//! Tests which instances the gateway accepts, and that it returns every accepted instance. The test
//! cases are in `tools/dicom_ingest.py`.

use std::{path::Path, process::Command};

use anyhow::ensure;
use pacsvault_harness::{Gateway, free_ports, output, peer_config};
use pacsvault_testkit::{TestCluster, assertions::ensure_contains, python};

const TMP: &str = env!("CARGO_TARGET_TMPDIR");

/// Starts a gateway and runs the cases of the script, which works in the directory of the cluster.
fn run_cases(cluster: &TestCluster, cases: &[&str]) -> anyhow::Result<()> {
    let peer_port = free_ports(1)?[0];
    let peer = peer_config("PEER", &format!("address = \"127.0.0.1:{peer_port}\""));
    let gateway = Gateway::start(&cluster.processes, "gateway", "", &peer)?;
    let mut script = Command::new(python()?);
    script
        .current_dir(&cluster.processes.dir)
        .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/tools/dicom_ingest.py"))
        .arg(cluster.processes.bin_dir.join("pacsvault-gateway"))
        .arg(gateway.dicom_port.to_string())
        .arg(&gateway.web_url)
        .arg(peer_port.to_string())
        .args(cases);
    eprint!("{}", output(&mut script)?);
    Ok(())
}

#[test]
fn only_retrievable_instances_are_accepted() -> anyhow::Result<()> {
    TestCluster::start(TMP, 3, 1)?.run(|cluster| {
        run_cases(
            cluster,
            &[
                "invalid_instances_are_rejected",
                "command_must_match_the_data_set",
                "unusual_instances_are_retrievable",
                "non_patient_objects_are_not_negotiated",
                "every_claimed_class_is_retrievable",
            ],
        )?;
        // The first case leaves this file behind.
        let truncated = cluster.processes.dir.join("truncated-pixel-data.dcm");
        let mut put = cluster.processes.client();
        let put = put.args(["study", "put"]).arg(truncated).output()?;
        ensure!(!put.status.success(), "{put:?}");
        ensure_contains(
            &String::from_utf8_lossy(&put.stderr),
            &["PV-INVALID-DICOM", "(7FE0,0010) lacks its last 8 bytes"],
        )
    })
}

#[test]
fn retrieval_follows_the_query_retrieve_service_rules() -> anyhow::Result<()> {
    TestCluster::start(TMP, 3, 1)?.run(|cluster| {
        run_cases(
            cluster,
            &[
                "patient_keys_restrict_every_level",
                "level_must_belong_to_the_information_model",
                "failed_move_reports_its_reason",
                "stalled_destination_causes_pending_responses",
            ],
        )
    })
}
