//! Compares transcoded and rendered images with pydicom and DCMTK. The test cases are in
//! `tools/dicom_convert.py`.

use std::{fs, path::Path, process::Command};

use pacsvault_harness::{Gateway, free_ports, output, peer_config};
use pacsvault_testkit::{TestCluster, WAIT_TIMEOUT, python};

/// Runs the cases of the script against a gateway that has 112 MiB for one conversion.
fn run_cases(cases: &[&str]) -> anyhow::Result<()> {
    let python = python()?;
    TestCluster::start(env!("CARGO_TARGET_TMPDIR"), 3, 1)?.run(|cluster| {
        let cluster = &cluster.processes;
        let peer_port = free_ports(1)?[0];
        let peer = peer_config("PEER", &format!("address = \"127.0.0.1:{peer_port}\""));
        let mut gateway = Gateway::start(cluster, "gateway", "", &peer)?;
        gateway.kill()?;
        let config = fs::read_to_string(&gateway.config_path)?;
        let config = format!("memory_limit = '1GiB'\n{config}");
        fs::write(&gateway.config_path, config)?;
        gateway.spawn()?;
        cluster.wait_until(WAIT_TIMEOUT, "the gateway to be ready", || {
            let response = gateway.probe("/readyz");
            Ok(response.is_ok_and(|(status, _)| status == 200))
        })?;

        let mut script = Command::new(&python);
        script
            .current_dir(&cluster.dir)
            .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/tools/dicom_convert.py"))
            .arg(&gateway.web_url)
            .arg(gateway.dicom_port.to_string())
            .arg(peer_port.to_string())
            .args(cases);
        eprint!("{}", output(&mut script)?);
        Ok(())
    })
}

#[test]
fn converted_images_match_independent_implementations() -> anyhow::Result<()> {
    run_cases(&[
        "decoded_pixels_match_dcmtk",
        "native_syntaxes_keep_every_value",
        "jpeg_ls_is_lossless",
        "long_loop_reaches_a_peer_without_jpeg",
        "instance_can_exceed_the_conversion_memory",
        "late_failure_aborts_the_transfer",
        "grayscale_matches_dcmtk",
        "functional_groups_apply_to_their_frames",
        "padding_is_black",
        "colors_match_pydicom",
    ])
}
