//! Tests the commands that put images under the right patient, and what a DICOM client receives
//! afterward. The test cases are in `tools/dicom_patients.py`.

use std::{path::Path, process::Command};

use pacsvault_harness::{ALLOW_UNLISTED, Gateway, output};
use pacsvault_testkit::{TestCluster, python};

/// Starts a cluster and a gateway, and runs the cases of the script in the cluster's directory.
fn run_cases(cases: &[&str]) -> anyhow::Result<()> {
    let python = &python()?;
    TestCluster::start(env!("CARGO_TARGET_TMPDIR"), 3, 1)?.run(|cluster| {
        let processes = &cluster.processes;
        let gateway = Gateway::start(processes, "gateway", "", ALLOW_UNLISTED)?;
        let mut script = Command::new(python);
        script
            .current_dir(&processes.dir)
            .env("PACSVAULT_CONFIG", processes.dir.join("admin.toml"))
            .env("WEB_URL", &gateway.web_url)
            .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/tools/dicom_patients.py"))
            .arg(processes.bin_dir.join("pacsvault"))
            .arg(gateway.dicom_port.to_string())
            .args(cases);
        eprint!("{}", output(&mut script)?);
        Ok(())
    })
}

#[test]
fn operations_on_patients_affect_exactly_one_person() -> anyhow::Result<()> {
    run_cases(&[
        "viewer_sees_changes_to_buffered_images",
        "merge_is_a_standing_rule",
        "update_changes_all_studies",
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
