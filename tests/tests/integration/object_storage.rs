//! Tests object storage as a site and as a cold tier, with MinIO as the provider. The test cases are
//! in `tools/object_storage.py`, which also starts the processes.

use std::{path::Path, process::Command};

use pacsvault_harness::{free_ports, output};
use pacsvault_testkit::{cluster::bin_dir, python};

/// The number of consecutive ports that the script needs.
const PORT_COUNT: usize = 13;

fn run_scenario(name: &str) -> anyhow::Result<()> {
    run_script("object_storage.py", name)
}

/// Runs one scenario of a script that uses `tools/object_storage_fixture.py`.
pub fn run_script(file: &str, name: &str) -> anyhow::Result<()> {
    let base_port = free_ports(PORT_COUNT)?[0];
    let mut script = Command::new(python()?);
    script.arg(
        Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("tests/tools")
            .join(file),
    );
    script.arg(name);
    script.arg("--binaries").arg(bin_dir()?);
    script.args(["--directory", env!("CARGO_TARGET_TMPDIR")]);
    script.arg("--base-port").arg(base_port.to_string());
    eprint!("{}", output(&mut script)?);
    Ok(())
}

#[test]
fn damaged_objects_are_repaired() -> anyhow::Result<()> {
    run_scenario("damaged_objects_are_repaired")
}

#[test]
fn opaque_shards_in_a_slow_bucket_cover_a_site_loss() -> anyhow::Result<()> {
    run_scenario("opaque_shards_in_a_slow_bucket_cover_a_site_loss")
}

#[test]
fn replacement_node_takes_over_the_volume() -> anyhow::Result<()> {
    run_scenario("replacement_node_takes_over_the_volume")
}

#[test]
fn provider_failures_appear_in_health() -> anyhow::Result<()> {
    run_scenario("provider_failures_appear_in_health")
}

#[test]
fn deleted_bucket_is_rebuilt_in_a_new_bucket() -> anyhow::Result<()> {
    run_scenario("deleted_bucket_is_rebuilt_in_a_new_bucket")
}

#[test]
fn drain_moves_the_shards_to_another_bucket() -> anyhow::Result<()> {
    run_scenario("drain_moves_the_shards_to_another_bucket")
}

#[test]
fn cluster_can_leave_the_provider() -> anyhow::Result<()> {
    run_scenario("cluster_can_leave_the_provider")
}

#[test]
fn cold_study_survives_another_erasure_and_the_loss_of_a_bucket() -> anyhow::Result<()> {
    run_scenario("cold_study_survives_another_erasure_and_the_loss_of_a_bucket")
}

#[test]
fn round_trip_preserves_the_study_and_its_records() -> anyhow::Result<()> {
    run_scenario("round_trip_preserves_the_study_and_its_records")
}

#[test]
fn loss_of_a_single_provider_lists_the_affected_studies() -> anyhow::Result<()> {
    run_scenario("loss_of_a_single_provider_lists_the_affected_studies")
}

#[test]
fn erasure_stays_pending_in_a_bucket_with_versioning() -> anyhow::Result<()> {
    run_scenario("erasure_stays_pending_in_a_bucket_with_versioning")
}

#[test]
fn lost_catalog_is_recovered_from_the_buckets() -> anyhow::Result<()> {
    run_scenario("lost_catalog_is_recovered_from_the_buckets")
}
