//! Tests the changes that other systems make through the gateway: rejection notes, default issuers
//! and HL7 messages. The test cases are in `tools/dicom_hl7.py`.

use std::{fs, path::Path, process::Command};

use anyhow::{Context, ensure};
use pacsvault_harness::{Cluster, Gateway, free_ports, output};
use pacsvault_testkit::{
    TestCluster, WAIT_TIMEOUT, assertions::ensure_contains, is_full_run, python,
};
use serde_json::json;

const TMP: &str = env!("CARGO_TARGET_TMPDIR");

const DICOM_PEERS: &str = r#"
    [peers.PACS]
    source_addresses = ["127.0.0.1"]
    allow = ["store", "commit", "query", "retrieve", "reject"]
    storage_commitment = "allow-degraded"

    [peers.NORTH_CT]
    source_addresses = ["127.0.0.1"]
    allow = ["store"]
    issuer = "NORTH"
    replaced_issuers = ["OLD"]

    [peers.CT]
    source_addresses = ["127.0.0.1"]
    allow = ["store", "commit"]
    storage_commitment = "allow-degraded"
"#;

fn admin(cluster: &Cluster, arguments: &str) -> anyhow::Result<String> {
    output(cluster.admin().args(arguments.split(' ')))
}

/// Returns the fingerprint of the certificate that the script presents to the HL7 listener.
fn client_fingerprint(cluster: &Cluster) -> anyhow::Result<String> {
    let mut command = Command::new("openssl");
    command
        .args(["x509", "-noout", "-fingerprint", "-sha256", "-in"])
        .arg(cluster.dir.join("pki/gateway-demo.pem"));
    let line = output(&mut command)?;
    let (_, fingerprint) = line.trim().split_once('=').context("no fingerprint")?;
    Ok(fingerprint.to_owned())
}

/// Starts a gateway, runs the cases of the script, and returns the gateway.
fn run_cases(cluster: &Cluster, cases: &[&str]) -> anyhow::Result<Gateway> {
    let ports = free_ports(3)?;
    let hl7_port = ports[0];
    let hl7_tls_port = ports[1];
    let destination_port = ports[2];
    let fingerprint = client_fingerprint(cluster)?;
    let tables = format!(
        r#"
        [hl7]
        listen = "127.0.0.1:{hl7_port}"
        listen_tls = "127.0.0.1:{hl7_tls_port}"
        tls.cert = "../pki/node-server.pem"
        tls.key = "../pki/node-server.key"
        tls.client_ca = "../pki/ca.pem"
        "#
    );
    let settings = format!(
        r#"
        tenants.main.issuer = "MAIN"
        {DICOM_PEERS}

        [peers.VIEWER]
        address = "127.0.0.1:{destination_port}"
        allow = []

        [peers.HIS]
        hl7_application = "HIS"
        source_addresses = ["127.0.0.1"]
        allow = ["update", "merge"]

        [peers.LAB]
        hl7_application = "LAB"
        source_addresses = ["127.0.0.1"]
        allow = ["update"]

        [peers.REGISTRY]
        hl7_application = "REGISTRY"
        hl7_charset = "8859/1"
        certificate_sha256 = ["{fingerprint}"]
        allow = ["update"]
        issuer = "NORTH"
        "#
    );
    let gateway = Gateway::start(cluster, "gateway", &tables, &settings)?;
    let endpoints = json!({
        "dicom": gateway.dicom_port,
        "cli": cluster.bin_dir.join("pacsvault"),
        "web": gateway.web_url,
        "ops": gateway.ops,
        "hl7": hl7_port,
        "hl7_tls": hl7_tls_port,
        "destination": destination_port,
    });
    let mut script = Command::new(python()?);
    script
        .current_dir(&cluster.dir)
        .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/tools/dicom_hl7.py"))
        .arg(endpoints.to_string())
        .args(cases)
        .env("FULL", if is_full_run() { "1" } else { "" });
    eprint!("{}", output(&mut script)?);
    Ok(gateway)
}

#[test]
fn rejection_notes_hide_instances_only_with_permission() -> anyhow::Result<()> {
    TestCluster::start(TMP, 3, 1)?.run(|cluster| {
        let cluster = &cluster.processes;
        run_cases(
            cluster,
            &[
                "rejected_instance_is_absent_from_every_service",
                "title_determines_the_effect_of_storing_again",
                "note_can_precede_its_instances",
                "withdrawal_restores_instances",
                "unauthorized_or_invalid_note_has_no_effect",
                "quality_rejections_can_be_exposed",
            ],
        )?;
        admin(
            cluster,
            "access grant web/anonymous reader writer reconciler",
        )?;
        run_cases(cluster, &["stow_applies_a_note"]).map(drop)
    })
}

#[test]
fn hl7_messages_change_patients_only_if_valid_and_authorized() -> anyhow::Result<()> {
    TestCluster::start(TMP, 3, 1)?.run(|cluster| {
        let cluster = &cluster.processes;
        let gateway = run_cases(
            cluster,
            &[
                "default_issuer_separates_patients",
                "update_changes_demographics",
                "merge_is_a_standing_rule",
                "invalid_message_changes_nothing",
                "sender_is_restricted",
            ],
        )?;
        let log = fs::read_to_string(&gateway.log_path)?;
        ensure_contains(&log, &["HL7 message failed"])?;
        ensure!(!log.contains("Secret"), "the log contains patient data");
        cluster.wait_until(WAIT_TIMEOUT, "the messages to be audited", || {
            let records = admin(cluster, "security audit show --json")?;
            let expected = ["ae/HIS", "hl7 not-allowed ae/LAB", "hl7 unknown-identity"];
            Ok(expected.iter().all(|text| records.contains(text)))
        })
    })
}

#[test]
fn month_needs_reviews_only_for_real_mistakes() -> anyhow::Result<()> {
    TestCluster::start(TMP, 3, 1)?.run(|cluster| {
        run_cases(
            &cluster.processes,
            &["month_needs_reviews_only_for_real_mistakes"],
        )
        .map(drop)
    })
}
