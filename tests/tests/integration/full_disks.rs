//! Fills the disks that store the volumes or the Raft log. Writes must go to other nodes or be
//! rejected, acknowledged data must remain intact, and the node must recover after space is freed.
//! A node whose Raft log disk is full exits, so it also needs a restart.

use std::{
    fs, thread,
    time::{Duration, Instant},
};

use anyhow::Context;
use pacsvault_model::layout::VolumeState;
use pacsvault_testkit::{
    LoadConfig, Scenario, TestCluster, WAIT_TIMEOUT, assertions::ensure_contains, disk::SmallDisk,
};

const TMP: &str = env!("CARGO_TARGET_TMPDIR");

/// Mounts a small disk for the directory `subdir` (`volume` or `data`) of node `name`. Requires
/// root.
fn mount_small_disk(
    cluster: &mut TestCluster,
    name: &str,
    subdir: &str,
    size_mib: u32,
) -> anyhow::Result<()> {
    let mount_point = cluster.node(name).dir.join(subdir);
    cluster
        .disks
        .push(SmallDisk::mount(&mount_point, size_mib)?);
    Ok(())
}

#[test]
fn full_volume_disk_is_tolerated() -> anyhow::Result<()> {
    let mut cluster = TestCluster::prepare(TMP, 3, 2)?;
    mount_small_disk(&mut cluster, "c1", "volume", 96)?;
    cluster.processes.start(|_| true)?;
    cluster.initialize()?;
    Scenario::new(cluster)?.run(|scenario| {
        scenario.start_load(LoadConfig::default());
        // Store some data, and then fill the rest of the disk as another application would.
        scenario
            .load()
            .wait_for_acks(100, WAIT_TIMEOUT, "before the disk is full")?;
        let filler_bytes = scenario.cluster.disks[0].fill()?;
        eprintln!("filled the remaining {} MiB", filler_bytes >> 20);
        // Segments are preallocated, so the node reports the full disk only after it has used up
        // its existing segments. Frequent large objects shorten the wait.
        scenario.stop_load()?;
        scenario.start_load(LoadConfig {
            large_per_mille: 60,
            bytes_max: 4 << 30,
            ..LoadConfig::default()
        });
        scenario
            .cluster
            .wait_until(WAIT_TIMEOUT, "c1 to report that its disk is full", || {
                let status = scenario.cluster.node_status("c1")?;
                let volume = status.volumes.first().context("c1 has a volume")?;
                Ok(volume.state != VolumeState::Up && !volume.reason.is_empty())
            })?;
        scenario.stop_load()?;
        scenario.start_load(LoadConfig::default());
        scenario
            .load()
            .wait_for_acks(50, WAIT_TIMEOUT, "with a full disk")?;
        scenario.stop_load()?;
        scenario.check_all()?;
        // The node must detect the freed space without any writes, and must find the same shards
        // after a restart.
        scenario.cluster.disks[0].remove_filler()?;
        scenario
            .cluster
            .wait_until(WAIT_TIMEOUT, "c1 to report free space", || {
                let status = scenario.cluster.node_status("c1")?;
                Ok(status
                    .volumes
                    .iter()
                    .all(|volume| volume.state == VolumeState::Up))
            })?;
        scenario.cluster.processes.kill(|node| node.name == "c1")?;
        scenario.cluster.processes.start(|_| true)?;
        scenario.settle_and_check()
    })
}

/// Starts a workload that soon needs more space for the Raft log, but little for the volumes.
fn start_metadata_heavy_load(scenario: &mut Scenario) -> anyhow::Result<()> {
    for disk in &scenario.cluster.disks {
        disk.release_preallocated_space()?;
    }
    scenario.start_load(LoadConfig {
        large_per_mille: 0,
        attributes_bytes: 15 << 10,
        ..LoadConfig::default()
    });
    Ok(())
}

/// Waits for node `name` to exit on its own, and returns the error that it printed.
fn wait_for_fatal_error(cluster: &mut TestCluster, name: &str) -> anyhow::Result<String> {
    let started_at = Instant::now();
    loop {
        for (exited_node, status) in cluster.processes.reap()? {
            eprintln!("{exited_node} exited: {status}");
        }
        if cluster.processes.pid(name).is_none() {
            let log = fs::read_to_string(&cluster.node(name).log_path)?;
            let reason = log
                .lines()
                .rev()
                .find(|line| line.starts_with("error: ") || line.starts_with("error["));
            return reason
                .map(str::to_owned)
                .with_context(|| format!("{name} exited without an error message"));
        }
        anyhow::ensure!(
            started_at.elapsed() < WAIT_TIMEOUT,
            "{name} is still running although its log disk is full"
        );
        thread::sleep(Duration::from_millis(50));
    }
}

#[test]
fn full_log_disk_stops_only_that_node() -> anyhow::Result<()> {
    let mut cluster = TestCluster::prepare(TMP, 3, 2)?;
    mount_small_disk(&mut cluster, "a1", "data", 192)?;
    cluster.processes.start(|_| true)?;
    cluster.initialize()?;
    Scenario::new(cluster)?.run(|scenario| {
        eprintln!(
            "the leader is {}; the disk of a1 will be filled",
            scenario.cluster.leader()?.1
        );
        start_metadata_heavy_load(scenario)?;
        scenario
            .load()
            .wait_for_acks(100, WAIT_TIMEOUT, "before the log disk is full")?;
        scenario.cluster.disks[0].fill()?;
        let reason = wait_for_fatal_error(&mut scenario.cluster, "a1")?;
        ensure_contains(&reason, &["space"])?;
        scenario
            .load()
            .wait_for_acks(50, WAIT_TIMEOUT, "without a1")?;
        scenario.stop_load()?;
        scenario.check_reads()?;
        // After space is freed, a restart recovers the node.
        scenario.cluster.disks[0].remove_filler()?;
        scenario.cluster.processes.start(|_| true)?;
        scenario.settle_and_check()
    })
}

#[test]
fn full_log_disks_on_all_nodes_lose_no_acknowledged_write() -> anyhow::Result<()> {
    let mut cluster = TestCluster::prepare(TMP, 3, 1)?;
    for name in ["a1", "b1", "c1"] {
        mount_small_disk(&mut cluster, name, "data", 192)?;
    }
    // One log can fill up before the others. The other two fill up only if writes continue after
    // that node exits. The default profiles for this topology accept writes with one node down, but
    // the 4+2 profile of the standard topology does not.
    cluster.processes.create_options = "--sites=1,1,1 --development-policy";
    cluster.processes.start(|_| true)?;
    cluster.initialize()?;
    Scenario::new(cluster)?.run(|scenario| {
        start_metadata_heavy_load(scenario)?;
        scenario
            .load()
            .wait_for_acks(100, WAIT_TIMEOUT, "before the log disks are full")?;
        for disk in &scenario.cluster.disks {
            disk.fill()?;
        }
        // At least two of the three nodes exit, which leaves no quorum. Any write that is
        // acknowledged in the meantime must survive.
        let started_at = Instant::now();
        while scenario.cluster.processes.pids().len() > 1 && started_at.elapsed() < WAIT_TIMEOUT {
            scenario.cluster.processes.reap()?;
            thread::sleep(Duration::from_millis(50));
        }
        anyhow::ensure!(
            scenario.cluster.processes.pids().len() <= 1,
            "nodes are still running although their log disks are full"
        );
        for disk in &scenario.cluster.disks {
            disk.remove_filler()?;
        }
        scenario.cluster.processes.kill(|_| true)?;
        scenario.cluster.processes.start(|_| true)?;
        scenario.stop_load()?;
        scenario.settle_and_check()
    })
}
