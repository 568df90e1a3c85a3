//! Runs `docs/runbooks/disaster-recovery.md` exactly as it is written. The test destroys the
//! cluster, and checks that the backup repository, the recovery bundle and three recovery shares
//! are sufficient to restore the complete service.
//!
//! `tools/disaster_recovery.sh` stores the test data and compares it after the restore.
//! `disaster_recovery_buckets.rs` does the same for S3 buckets.

use std::{fs, sync::Arc, time::Instant};

use pacsvault_coordinator::PutHeader;
use pacsvault_dicom::tags;
use pacsvault_model::{
    catalog::command::Attribute, documents::ISSUER_IS_ASSIGNED, ids::ObjectKey, study_view,
};
use pacsvault_testkit::{
    MANUAL_PACKING_CONFIG, Operator, TestCluster, WAIT_TIMEOUT,
    cluster::load_credentials,
    is_full_run,
    runbook::{run_script, runbook_blocks, start_with_simulated_hosts},
};
use pacsvault_transport::TonicPeer;

use crate::disaster_recovery_buckets as buckets;

const TMP: &str = env!("CARGO_TARGET_TMPDIR");
const TOOLS: &str = concat!(
    "source ",
    env!("CARGO_MANIFEST_DIR"),
    "/tests/tools/disaster_recovery.sh"
);
/// A node of the old cluster that keeps its disks. It must not be able to join the new cluster.
const SURVIVOR: &str = "a2";
/// The variables that the first step of the runbook sets.
const REPOSITORY: &str =
    "export RESTIC_REPOSITORY=$(cat pki/repository) RESTIC_PASSWORD_FILE=pki/repository-password";
const NODES: [&str; 3] = ["a1", "b1", "c1"];

fn run_step(cluster: &mut TestCluster, name: &str) -> anyhow::Result<()> {
    let variables = [("FULL", if is_full_run() { "1" } else { "" }.to_owned())];
    run_script(cluster, name, &format!("{TOOLS}\n{name}"), &variables)
}

/// Stores the files in `study-4` as a gateway with a default issuer does. Only the catalog has that
/// issuer.
fn store_with_assigned_issuer(cluster: &TestCluster) -> anyhow::Result<()> {
    let client = buckets::gateway_client(cluster)?;
    let assigned = [
        (tags::ISSUER_OF_PATIENT_ID, "NORTH"),
        (ISSUER_IS_ASSIGNED, "Y"),
    ];
    let assigned = assigned.map(|(tag, value)| Attribute {
        tag,
        value: value.to_owned(),
    });
    for entry in fs::read_dir(cluster.processes.dir.join("study-4"))? {
        let file = fs::read(entry?.path())?;
        let parsed = pacsvault_dicom::read(&file[..], file.len() as u64)?;
        let mut header = PutHeader::new(
            ObjectKey::for_instance(&client.config().tenant, &parsed),
            "application/dicom",
        );
        header.attributes = parsed.attributes;
        study_view::replace(&mut header.attributes, &assigned);
        cluster
            .runtime
            .block_on(client.coordinator().put(header, file.into()))?;
    }
    Ok(())
}

fn destroy(cluster: &mut TestCluster) -> anyhow::Result<()> {
    cluster.processes.kill(|_| true)?;
    NODES
        .iter()
        .try_for_each(|node| cluster.processes.wipe(node))?;
    run_step(cluster, "destroy_local_state")
}

/// Performs the first two steps of the runbook, with the cluster's directory as the working directory.
fn create_empty_cluster(cluster: &mut TestCluster, restore_keys: &str) -> anyhow::Result<()> {
    run_script(cluster, "restore-keys", restore_keys, &[])?;
    let processes = &mut cluster.processes;
    processes.admin_dir = processes.dir.clone();
    processes.create_options = "--sites=1,1,1";
    processes.start(|node| node.name != SURVIVOR)?;
    cluster.peer = Arc::new(TonicPeer::new(load_credentials(
        &processes.pki_dir(),
        "operator-admin",
    )?));
    cluster.wait_until(WAIT_TIMEOUT, "the nodes to join", || {
        Ok(cluster.node_status("a1")?.voters.len() == NODES.len())
    })?;
    // A recovery restores the configuration last, so the new cluster would pack until then.
    cluster.processes.configure(MANUAL_PACKING_CONFIG)?;
    run_script(
        cluster,
        "health",
        "pacsvault health --wait --timeout 2m",
        &[],
    )
}

#[test]
fn runbook_restores_destroyed_cluster_from_backup() -> anyhow::Result<()> {
    let mut cluster = TestCluster::prepare(TMP, 3, 1)?;
    cluster.processes.add_node("a")?;
    // On a slow machine, automatic packing would change the studies between two comparisons.
    cluster.processes.add_settings(MANUAL_PACKING_CONFIG);
    start_with_simulated_hosts(cluster)?.run(|cluster| {
        let runbook = runbook_blocks("disaster-recovery")?;
        let [create_bundle, restore_keys, show_plan, recover] = &runbook[..] else {
            anyhow::bail!(
                "expected 4 sh blocks in disaster-recovery.md, found {}",
                runbook.len()
            );
        };
        run_step(cluster, "populate")?;
        store_with_assigned_issuer(cluster)?;
        run_step(cluster, "change_identities")?;
        buckets::populate(cluster)?;
        let before = buckets::snapshot(cluster)?;
        run_step(cluster, "back_up")?;
        run_script(
            cluster,
            "create-bundle",
            &format!("{TOOLS}\n{create_bundle}"),
            &[],
        )?;
        destroy(cluster)?;

        let started_at = Instant::now();
        create_empty_cluster(cluster, restore_keys)?;
        let script = format!("{REPOSITORY}\n{show_plan}\n{recover}");
        run_script(cluster, "runbook", &script, &[])?;
        let elapsed = started_at.elapsed();
        let size = fs::read_to_string(cluster.processes.dir.join("outside/size"))?;
        println!(
            "disaster recovery of {}: {:.1} s",
            size.trim(),
            elapsed.as_secs_f64()
        );
        cluster.processes.start(|node| node.name == SURVIVOR)?;
        run_step(cluster, "compare")?;
        buckets::verify_restored(cluster, &before)?;
        run_step(cluster, "resume_operation")?;
        buckets::delete_locked_bucket(cluster)?;
        run_step(cluster, "recover_one_bucket")?;
        buckets::verify_locked_bucket_restored(cluster, &before)?;
        cluster.wait_until(WAIT_TIMEOUT, "the survivor to be rejected", || {
            Ok(
                fs::read_to_string(&cluster.node(SURVIVOR).log_path)?
                    .contains("node/a2 is blocked"),
            )
        })?;
        anyhow::ensure!(
            cluster.layout()?.nodes.len() == NODES.len(),
            "the survivor has joined"
        );

        destroy(cluster)?;
        create_empty_cluster(cluster, restore_keys)?;
        run_step(cluster, "recover_from_damaged_directory")?;
        run_step(cluster, "compare")?;
        buckets::verify_restored(cluster, &before)?;
        run_step(cluster, "back_up_again")
    })
}
