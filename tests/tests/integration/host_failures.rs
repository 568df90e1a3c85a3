//! Tests host problems that must not be mistaken for disk failures: exhausted file descriptors,
//! unmounted directories, fencing of all volumes, and rollback to an older snapshot. Acknowledged
//! data must stay readable and the cluster must recover fully. These tests do not require root.

use std::{
    fs,
    path::PathBuf,
    process::Command as Process,
    time::{Duration, Instant},
};

use anyhow::{Context, ensure};
use pacsvault_model::{catalog::Command, layout::VolumeState};
use pacsvault_ports::peer::{ErrorCode, Reply, Request, Warning};
use pacsvault_testkit::{LoadConfig, Operator, Scenario, TestCluster, disk};

const TMP: &str = env!("CARGO_TARGET_TMPDIR");
/// The timeout for events that normally take seconds.
const TIMEOUT: Duration = Duration::from_secs(90);

/// Starts three sites with one node each. The volumes are small, so their segments are small too.
fn start_scenario() -> anyhow::Result<Scenario> {
    let mut cluster = TestCluster::prepare(TMP, 3, 1)?;
    cluster.processes.set_volume_capacity("640MiB");
    cluster.processes.start(|_| true)?;
    cluster.initialize()?;
    Scenario::new(cluster)
}

/// Returns a workload that writes enough for the volumes to need new segments.
fn segment_filling_load() -> LoadConfig {
    LoadConfig {
        large_per_mille: 20,
        bytes_max: 4 << 30,
        ..LoadConfig::unpaced()
    }
}

/// Limits each node to the file descriptors that it has open plus `headroom`. If `headroom` is
/// `None`, sets the limit to 4,096.
fn set_open_file_limit(cluster: &TestCluster, headroom: Option<usize>) -> anyhow::Result<()> {
    for pid in cluster.processes.pids() {
        let soft_limit = match headroom {
            Some(headroom) => fs::read_dir(format!("/proc/{pid}/fd"))?.count() + headroom,
            None => 4_096,
        };
        let mut prlimit = Process::new("prlimit");
        pacsvault_harness::output(prlimit.args([
            "--pid",
            &pid.to_string(),
            &format!("--nofile={soft_limit}:"),
        ]))?;
    }
    Ok(())
}

fn warnings(cluster: &TestCluster) -> Vec<Warning> {
    cluster
        .statuses()
        .into_values()
        .flat_map(|status| status.warnings)
        .collect()
}

fn ensure_healthy(cluster: &TestCluster) -> anyhow::Result<bool> {
    let layout = cluster.layout()?;
    let states: Vec<VolumeState> = layout.volumes.values().map(|volume| volume.state).collect();
    ensure!(
        states.iter().all(|state| *state == VolumeState::Up),
        "volumes are {states:?}"
    );
    let active_warnings = warnings(cluster);
    ensure!(active_warnings.is_empty(), "{active_warnings:?}");
    Ok(true)
}

#[test]
fn volumes_recover_from_descriptor_exhaustion_and_fencing() -> anyhow::Result<()> {
    start_scenario()?.run(|scenario| {
        scenario.start_load(segment_filling_load());
        scenario
            .load()
            .wait_for_acks(50, TIMEOUT, "before descriptors run out")?;
        set_open_file_limit(&scenario.cluster, Some(0))?;
        scenario
            .cluster
            .wait_until(TIMEOUT, "a volume to run out of file descriptors", || {
                Ok(warnings(&scenario.cluster)
                    .iter()
                    .any(|warning| warning.code == ErrorCode::TooManyOpenFiles))
            })?;
        set_open_file_limit(&scenario.cluster, None)?;
        scenario
            .load()
            .wait_for_acks(50, TIMEOUT, "after the descriptor limit was raised")?;
        scenario
            .cluster
            .wait_until(TIMEOUT, "all volumes to be up without warnings", || {
                ensure_healthy(&scenario.cluster)
            })?;
        scenario.stop_load()?;
        scenario.check_all()?;

        // Fence all volumes, to simulate a problem that affects every node. All data must stay
        // readable, and no stripe may be quarantined.
        let volumes: Vec<_> = scenario.cluster.layout()?.volumes.keys().copied().collect();
        for &volume in &volumes {
            scenario
                .cluster
                .propose(&Command::ForceFenceVolume { volume }, TIMEOUT)?;
        }
        scenario.cluster.wait_until(
            TIMEOUT,
            "the leader to report the stripes that depend on fenced volumes",
            || {
                let Reply::Health(health) = scenario.cluster.call_node(
                    &scenario.cluster.leader()?.1,
                    Request::Health,
                    Duration::from_secs(10),
                )?
                else {
                    anyhow::bail!("unexpected response to a health request");
                };
                ensure!(
                    health.quarantined_total == 0,
                    "quarantined: {:?}",
                    health.quarantined
                );
                Ok(health
                    .blocked_reasons
                    .iter()
                    .any(|reason| reason.contains("readable only with shards on fenced volumes")))
            },
        )?;
        scenario
            .cluster
            .wait_until(TIMEOUT, "all nodes to report their fenced volumes", || {
                let active_warnings = warnings(&scenario.cluster);
                ensure!(
                    active_warnings
                        .iter()
                        .filter(|warning| warning.code == ErrorCode::VolumeFenced)
                        .count()
                        == 3,
                    "{active_warnings:?}"
                );
                Ok(scenario
                    .cluster
                    .statuses()
                    .values()
                    .flat_map(|entry| &entry.volumes)
                    .all(|entry| entry.free_bytes == 0))
            })?;
        scenario.check_reads()?;
        for &volume in &volumes {
            scenario
                .cluster
                .propose(&Command::UnfenceVolume { volume }, TIMEOUT)?;
        }
        scenario
            .cluster
            .wait_until(TIMEOUT, "the volumes to be up again", || {
                ensure_healthy(&scenario.cluster)
            })?;
        scenario.check_all()
    })
}

#[test]
fn node_never_writes_to_mount_point_of_detached_disk() -> anyhow::Result<()> {
    start_scenario()?.run(|scenario| {
        scenario.start_load(segment_filling_load());
        scenario
            .load()
            .wait_for_acks(20, TIMEOUT, "with all disks")?;
        let node_dirs: Vec<PathBuf> = scenario
            .cluster
            .processes
            .nodes
            .iter()
            .map(|node| node.dir.clone())
            .collect();
        for node_dir in &node_dirs[..2] {
            disk::detach(&node_dir.join("volume"))?;
        }
        scenario.cluster.wait_until(
            TIMEOUT,
            "both nodes to report the unmounted volume",
            || {
                Ok(warnings(&scenario.cluster)
                    .iter()
                    .filter(|warning| warning.code == ErrorCode::VolumeUnmounted)
                    .count()
                    == 2)
            },
        )?;
        scenario
            .load()
            .wait_for_acks(200, TIMEOUT, "with two disks detached")?;
        scenario.stop_load()?;

        // Detach the data directory of a follower. The node must exit and report the cause.
        let leader = scenario.cluster.leader()?.1;
        let index = scenario
            .cluster
            .processes
            .nodes
            .iter()
            .position(|node| node.name != leader)
            .context("three nodes")?;
        let name = scenario.cluster.processes.nodes[index].name.clone();
        disk::detach(&node_dirs[index].join("data"))?;
        let started_at = Instant::now();
        while scenario.cluster.processes.pid(&name).is_some() {
            scenario.cluster.processes.reap()?;
            ensure!(
                started_at.elapsed() < TIMEOUT,
                "{name} is still running without its data_dir"
            );
            std::thread::sleep(Duration::from_millis(50));
        }
        let log = fs::read_to_string(&scenario.cluster.node(&name).log_path)?;
        let reason = log
            .lines()
            .rev()
            .find(|line| line.starts_with("error: ") || line.starts_with("error["))
            .context("the node exited without an error message")?;
        ensure!(
            reason.contains("data_dir was unmounted or replaced"),
            "{reason}"
        );

        scenario.cluster.processes.kill(|_| true)?;
        disk::attach(&node_dirs[index].join("data"))?;
        for node_dir in &node_dirs[..2] {
            disk::attach(&node_dir.join("volume"))?;
        }
        scenario.cluster.processes.start(|_| true)?;
        scenario.cluster.wait_until_ready(TIMEOUT)?;
        scenario.check_all()
    })
}

#[test]
fn rolled_back_node_resets_its_replica_automatically() -> anyhow::Result<()> {
    start_scenario()?.run(|scenario| {
        let name = scenario.cluster.processes.nodes[2].name.clone();
        let data = scenario.cluster.node(&name).dir.join("data");
        let snapshot = data.with_extension("older");
        let stop_node = |scenario: &mut Scenario| -> anyhow::Result<()> {
            let unclean = scenario
                .cluster
                .processes
                .stop(TIMEOUT, |node| node.name == name)?;
            ensure!(unclean.is_empty(), "{unclean:?}");
            Ok(())
        };
        stop_node(scenario)?;
        pacsvault_harness::output(Process::new("cp").arg("-a").args([&data, &snapshot]))?;
        scenario.cluster.processes.start(|node| node.name == name)?;
        scenario.cluster.wait_until_ready(TIMEOUT)?;
        scenario.start_load(LoadConfig::default());
        scenario
            .load()
            .wait_for_acks(50, TIMEOUT, "after the snapshot")?;
        scenario.stop_load()?;
        scenario.cluster.wait_until_converged(TIMEOUT)?;
        stop_node(scenario)?;
        fs::remove_dir_all(&data)?;
        fs::rename(&snapshot, &data)?;
        scenario.cluster.processes.start(|node| node.name == name)?;
        let pid = scenario.cluster.processes.pid(&name);
        let log = scenario.cluster.node(&name).log_path.clone();
        scenario
            .cluster
            .wait_until(TIMEOUT, "the node to reset its replica", || {
                Ok(fs::read_to_string(&log)?.contains("resetting the rolled-back replica"))
            })?;
        scenario.cluster.wait_until_ready(TIMEOUT)?;
        scenario.cluster.wait_until_converged(TIMEOUT)?;
        scenario
            .cluster
            .wait_until(TIMEOUT, "all warnings to clear", || {
                ensure_healthy(&scenario.cluster)
            })?;
        ensure!(
            scenario.cluster.processes.reap()?.is_empty()
                && scenario.cluster.processes.pid(&name) == pid,
            "the node must recover without a restart"
        );
        scenario.check_all()
    })
}
