//! Freezes the file systems of running nodes. These tests require root.

use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use pacsvault_model::{
    health::report::{StopDecision, StopRequest},
    ids::LogIndex,
    layout::{NodeState, VolumeState},
};
use pacsvault_ports::peer::{ErrorCode, Freshness, Reply, Request, TransferLeader};
use pacsvault_testkit::{
    LoadConfig, Operator, Scenario, TestCluster, WAIT_TIMEOUT, assertions::ensure_contains,
    disk::FreezableDisk, health,
};

const TMP: &str = env!("CARGO_TARGET_TMPDIR");
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

fn make_leader(cluster: &TestCluster, name: &str) -> anyhow::Result<()> {
    let to = cluster.member_id(name)?;
    cluster.wait_until(WAIT_TIMEOUT, "the leadership transfer", || {
        let (_, leader) = cluster.leader()?;
        let request = Request::TransferLeader(TransferLeader { to });
        cluster.call_node(&leader, request, REQUEST_TIMEOUT)?;
        Ok(leader == name)
    })
}

/// Requests permission to stop `c1` until the request is deferred because of the disk of `a1`.
///
/// # Panics
/// Panics if the permission is granted.
fn ensure_stop_is_deferred(cluster: &TestCluster) -> anyhow::Result<()> {
    cluster.wait_until(WAIT_TIMEOUT, "the stop to be deferred", || {
        let request = Request::OkToStop(StopRequest {
            node: "c1".parse()?,
            allow_write_outage: true,
        });
        match cluster.call_node("b1", request, REQUEST_TIMEOUT)? {
            Reply::OkToStop(StopDecision::Deferred(reason)) => {
                ensure_contains(&reason, &["a1 did not confirm"])?;
                Ok(true)
            }
            other => panic!("c1 must not stop while the disk of a1 is frozen: {other:?}"),
        }
    })
}

fn wait_for_warning(cluster: &TestCluster, name: &str, text: &str) -> anyhow::Result<()> {
    cluster.wait_until(WAIT_TIMEOUT, text, || {
        let warnings = cluster.node_status(name)?.warnings;
        Ok(warnings
            .iter()
            .any(|warning| warning.message.contains(text)))
    })
}

/// Waits until all nodes are up, `count` volumes are down, and all other volumes are up.
fn wait_for_down_volumes(cluster: &TestCluster, count: usize) -> anyhow::Result<()> {
    cluster.wait_until(WAIT_TIMEOUT, "the expected volume states", || {
        let layout = cluster.layout()?;
        let states = layout.volumes.values().map(|volume| volume.state);
        let not_up: Vec<_> = states.filter(|state| *state != VolumeState::Up).collect();
        ensure!(not_up == vec![VolumeState::Down; count], "{not_up:?}");
        Ok(layout
            .nodes
            .values()
            .all(|node| node.state == NodeState::Up))
    })
}

/// Checks that `a1` reports the new leader, and sends its clients to other nodes.
fn ensure_a1_has_withdrawn(cluster: &TestCluster) -> anyhow::Result<()> {
    cluster.wait_until(WAIT_TIMEOUT, "a1 to know its successor", || {
        let status = cluster.node_status("a1")?;
        Ok(Some(status.leader.context("a1 knows no leader")?) != status.node)
    })?;
    let request = Request::GetLayout(Freshness::AtLeast(LogIndex(1)));
    match cluster.call_node("a1", request, REQUEST_TIMEOUT) {
        Err(error) if error.code == ErrorCode::DiskStalled => {}
        other => bail!("a1 must reject catalog requests: {other:?}"),
    }
    ensure_contains(&cluster.probe("a1", "/readyz")?.1, &["stalled"])
}

/// A frozen `data_dir` must be reported, its node must not remain the leader, and no other voter
/// may be allowed to stop. The cluster is idle when the disks are frozen.
#[test]
fn frozen_disks_are_out_of_service_until_thawed() -> anyhow::Result<()> {
    let mut cluster = TestCluster::prepare(TMP, 3, 1)?;
    let data_disk = FreezableDisk::mount(&cluster.processes.dir.join("a1/data"))?;
    let volume_disk = FreezableDisk::mount(&cluster.processes.dir.join("c1/disk-2"))?;
    cluster
        .processes
        .node_mut("c1")
        .disks
        .push("disk-2".to_owned());
    cluster.processes.start(|_| true)?;
    cluster.initialize()?;
    Scenario::new(cluster)?.run(move |scenario| {
        // A frozen follower answers heartbeats, and has not yet detected its stall.
        make_leader(&scenario.cluster, "b1")?;
        let frozen = data_disk.freeze()?;
        ensure_stop_is_deferred(&scenario.cluster)?;
        drop(frozen);

        make_leader(&scenario.cluster, "a1")?;
        let frozen = [data_disk.freeze()?, volume_disk.freeze()?];
        let frozen_at = Instant::now();
        ensure_stop_is_deferred(&scenario.cluster)?;
        wait_for_warning(&scenario.cluster, "a1", "I/O in the data_dir of a1")?;
        wait_for_warning(&scenario.cluster, "a1", "I/O in the search directory")?;
        wait_for_warning(&scenario.cluster, "c1", "I/O on volume")?;
        eprintln!("all stalls were reported after {:?}", frozen_at.elapsed());
        ensure_a1_has_withdrawn(&scenario.cluster)?;
        eprintln!("a1 knew its successor after {:?}", frozen_at.elapsed());
        ensure_stop_is_deferred(&scenario.cluster)?;
        wait_for_down_volumes(&scenario.cluster, 1)?;
        health::wait_for_failing_check(&scenario.cluster, "disk-stalls")?;

        // Every write needs the volume of a1, which is not frozen.
        scenario.start_load(LoadConfig {
            large_per_mille: 0,
            pause_ms: 200,
            ..LoadConfig::default()
        });
        scenario
            .load()
            .wait_for_acks(20, WAIT_TIMEOUT, "with frozen disks")?;
        scenario.stop_load()?;
        ensure_a1_has_withdrawn(&scenario.cluster)?;

        drop(frozen);
        let thawed_at = Instant::now();
        health::wait_for_check(&scenario.cluster, "disk-stalls", "ok")?;
        scenario.cluster.wait_until_converged(WAIT_TIMEOUT)?;
        wait_for_down_volumes(&scenario.cluster, 0)?;
        eprintln!("all disks were in service after {:?}", thawed_at.elapsed());
        scenario.settle_and_check()
    })
}
