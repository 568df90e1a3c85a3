//! Tests the commands that put images under the right patient, and what a DICOM client receives
//! afterward. The test cases are in `tools/dicom_patients.py`.

use std::{path::Path, process::Command};

use pacsvault_harness::{ALLOW_UNLISTED, Gateway, free_ports, output};
use pacsvault_testkit::{TestCluster, python};

/// Starts a cluster and a gateway, and runs a script in the cluster's directory.
fn run_script(name: &str, settings: &str, arguments: &[&str]) -> anyhow::Result<()> {
    let python = &python()?;
    TestCluster::start(env!("CARGO_TARGET_TMPDIR"), 3, 1)?.run(|cluster| {
        let processes = &cluster.processes;
        let gateway = Gateway::start(processes, "gateway", "", settings)?;
        let mut script = Command::new(python);
        script
            .current_dir(&processes.dir)
            .env("PACSVAULT_CONFIG", processes.dir.join("admin.toml"))
            .env("WEB_URL", &gateway.web_url)
            .arg(
                Path::new(env!("CARGO_MANIFEST_DIR"))
                    .join("tests/tools")
                    .join(name),
            )
            .arg(processes.bin_dir.join("pacsvault"))
            .arg(gateway.dicom_port.to_string())
            .args(arguments);
        eprint!("{}", output(&mut script)?);
        Ok(())
    })
}

fn run_cases(cases: &[&str]) -> anyhow::Result<()> {
    run_script("dicom_patients.py", ALLOW_UNLISTED, cases)
}

#[test]
fn arrivals_are_kept_under_the_right_patient() -> anyhow::Result<()> {
    let ports = free_ports(2)?;
    let settings = format!(
        r#"tenants.main.issuer = "HOME"
[peers]
PEER = {{source_addresses = ["127.0.0.1"], allow = ["store", "commit", "query", "retrieve"]}}
SOUTH = {{source_addresses = ["127.0.0.1"], allow = ["store", "commit", "retrieve"], issuer = "SOUTH"}}
EDITOR = {{source_addresses = ["127.0.0.1"], allow = ["store", "supersede"]}}
ORTHANC = {{address = "127.0.0.1:{}", allow = ["store", "retrieve"], issuer = "READING"}}
"#,
        ports[1]
    );
    run_script(
        "dicom_arrivals.py",
        &settings,
        &[&ports[0].to_string(), &ports[1].to_string()],
    )
}

#[test]
fn operations_on_patients_affect_exactly_one_person() -> anyhow::Result<()> {
    run_cases(&[
        "viewer_sees_changes_to_buffered_images",
        "merge_is_a_standing_rule",
        "update_changes_all_studies",
        "restore_offers_to_undo_a_merge",
        "shared_id_is_ambiguous",
        "erasure_follows_merges",
        "erased_study_is_flagged_when_it_returns",
        "hold_follows_the_patient",
    ])
}

#[test]
fn images_can_be_assigned_to_the_right_patient() -> anyhow::Result<()> {
    run_cases(&[
        "correction_replaces_the_patient_module",
        "correction_rejects_doubtful_values",
        "mixed_study_can_be_split",
        "placeholder_id_can_be_split",
        "series_can_be_moved",
        "interrupted_move_can_be_completed",
        "rejection_can_be_withdrawn",
        "study_put_applies_rejection_notes",
    ])
}
