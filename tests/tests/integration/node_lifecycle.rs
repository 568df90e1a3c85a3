//! Tests starts and stops: the health probes during startup, the disruption lease that lets only
//! one node stop at a time, and the effect of a panic.

use std::{
    fs,
    process::Command,
    thread,
    time::{Duration, Instant},
};

use anyhow::ensure;
use pacsvault_model::health::report::{StopDecision, StopRequest};
use pacsvault_ports::peer::{Reply, Request};
use pacsvault_testkit::{
    Operator, TestCluster, WAIT_TIMEOUT, assertions::ensure_contains, disk::FreezableDisk,
    scenario::FAST_HEALING_CONFIG,
};

const TMP: &str = env!("CARGO_TARGET_TMPDIR");

#[test]
fn liveness_probe_succeeds_while_volumes_open() -> anyhow::Result<()> {
    let mut cluster = TestCluster::start(TMP, 1, 1)?;
    let name = cluster.processes.add_node("b")?;
    let disk = FreezableDisk::mount(&cluster.node(&name).dir.join("volume"))?;
    cluster.run(move |cluster| {
        cluster.processes.enroll(&name)?;
        cluster.processes.kill(|_| true)?;
        let frozen = disk.freeze()?;
        cluster.processes.start(|node| node.name == name)?;
        cluster.wait_until(WAIT_TIMEOUT, "the operations port", || {
            Ok(cluster.probe(&name, "/livez")?.0 == 200)
        })?;
        for path in ["/startupz", "/readyz"] {
            ensure!(
                cluster.probe(&name, path)? == (503, "opening volumes\n".to_owned()),
                "{path}"
            );
        }
        drop(frozen);
        cluster.wait_until(WAIT_TIMEOUT, "the volumes to be open", || {
            Ok(cluster.probe(&name, "/startupz")?.0 == 200)
        })?;
        // The node has not joined a cluster yet. It must not receive client traffic, but it must
        // not be restarted either.
        let (status_code, message) = cluster.probe(&name, "/readyz")?;
        ensure!(
            status_code == 503 && message.contains("not a member"),
            "{status_code} {message}"
        );
        ensure!(cluster.probe(&name, "/livez")?.0 == 200);
        Ok(())
    })
}

#[test]
fn panic_stops_a_node_only_in_a_background_task() -> anyhow::Result<()> {
    TestCluster::start(TMP, 1, 1)?.run(|cluster| {
        let log_path = cluster.processes.nodes[0].log_path.clone();
        let restart = |cluster: &mut TestCluster, panic_at: &str| {
            cluster.processes.kill(|_| true)?;
            cluster.processes.nodes[0].environment =
                vec![("PACSVAULT_PANIC_AT".to_owned(), panic_at.to_owned())];
            cluster.processes.start(|_| true)
        };

        restart(cluster, "/pacsvault.admin.v1.Admin/Status")?;
        cluster.processes.wait_until_ready()?;
        ensure_contains(
            &fs::read_to_string(&log_path)?,
            &["a request failed because of a bug"],
        )?;
        ensure!(cluster.processes.reap()?.is_empty());

        restart(cluster, "repair#3")?;
        let deadline = Instant::now() + WAIT_TIMEOUT;
        let exit_status = loop {
            if let Some((_, status)) = cluster.processes.reap()?.pop() {
                break status;
            }
            ensure!(Instant::now() < deadline, "the node is still running");
            thread::sleep(Duration::from_millis(100));
        };
        ensure!(exit_status.code() == Some(70), "{exit_status}");
        ensure_contains(
            &fs::read_to_string(&log_path)?,
            &["a background task failed", "task=\"repair\""],
        )?;

        restart(cluster, "")?;
        cluster.processes.wait_until_ready()
    })
}

#[test]
fn leader_transfers_leadership_on_sigterm() -> anyhow::Result<()> {
    TestCluster::start(TMP, 3, 1)?.run(|cluster| {
        cluster.wait_until_converged(WAIT_TIMEOUT)?;
        let (_, leader) = cluster.leader()?;
        cluster
            .processes
            .stop(WAIT_TIMEOUT, |node| node.name == leader)?;
        // No election timeout has expired yet.
        let statuses = cluster.statuses();
        ensure!(
            statuses
                .values()
                .any(|status| status.leader.is_some() && status.leader == status.node),
            "there is no leader after {leader} has stopped: {statuses:?}"
        );
        for name in statuses.keys() {
            let (status_code, body) = cluster.probe(name, "/readyz")?;
            ensure!(status_code == 200, "{name} is not ready: {body}");
        }
        Ok(())
    })
}

/// Requests permission to stop as a Kubernetes preStop hook does, with the node's own binary,
/// configuration and certificate. Returns whether permission was granted, and the command's
/// standard error output.
fn request_stop(
    cluster: &TestCluster,
    name: &str,
    timeout: &str,
) -> anyhow::Result<(bool, String)> {
    let mut command = Command::new(cluster.processes.bin_dir.join("pacsvault-node"));
    let output = command
        .arg("--config")
        .arg(&cluster.node(name).config_path)
        .args([
            "--ok-to-stop",
            "--allow-unavoidable-outage",
            "--timeout",
            timeout,
        ])
        .output()?;
    Ok((
        output.status.success(),
        String::from_utf8_lossy(&output.stderr).into_owned(),
    ))
}

#[test]
fn disruption_lease_lets_one_node_stop_at_a_time() -> anyhow::Result<()> {
    let mut cluster = TestCluster::prepare(TMP, 3, 1)?;
    cluster.processes.add_settings(FAST_HEALING_CONFIG);
    cluster.processes.start(|_| true)?;
    cluster.initialize()?;
    cluster.run(|cluster| {
        let (_, old_leader) = cluster.leader()?;
        let others: Vec<String> = cluster
            .processes
            .nodes
            .iter()
            .map(|node| node.name.clone())
            .filter(|name| *name != old_leader)
            .collect();
        let (granted, stderr) = request_stop(cluster, &old_leader, "60s")?;
        ensure!(granted, "{stderr}");
        let status = cluster.node_status(&old_leader)?;
        ensure!(
            status.leader.is_some() && status.leader != status.node,
            "leadership was not transferred: {status:?}"
        );
        let stop_decision =
            |cluster: &TestCluster, via: &str, node: &str| -> anyhow::Result<StopDecision> {
                match cluster.call_node(
                    via,
                    Request::OkToStop(StopRequest::new(node.parse()?)),
                    Duration::from_secs(10),
                )? {
                    Reply::OkToStop(decision) => Ok(decision),
                    other => anyhow::bail!("unexpected response: {other:?}"),
                }
            };
        // The old leader now holds the lease. Its own request to stop must be granted again, and
        // the requests of the other nodes must be deferred, regardless of which node receives them.
        cluster.wait_until(
            WAIT_TIMEOUT,
            "the next leader to receive heartbeats from all nodes",
            || {
                let (granted, message) = request_stop(cluster, &others[0], "0s")?;
                assert!(!granted, "two nodes were allowed to stop concurrently");
                ensure!(
                    message.contains(&format!("{old_leader} holds the disruption lease")),
                    "{message}"
                );
                Ok(true)
            },
        )?;
        ensure!(matches!(
            stop_decision(cluster, &old_leader, &others[1])?,
            StopDecision::Deferred(_)
        ));
        ensure!(stop_decision(cluster, &others[1], &old_leader)? == StopDecision::Granted);
        let Reply::Health(health) =
            cluster.call_node(&others[0], Request::Health, Duration::from_secs(10))?
        else {
            anyhow::bail!("unexpected response to a health request");
        };
        ensure!(
            health.lease.map(|lease| lease.node) == status.node,
            "{health:?}"
        );

        cluster
            .processes
            .stop(WAIT_TIMEOUT, |node| node.name == old_leader)?;
        ensure!(matches!(
            stop_decision(cluster, &others[0], &others[1])?,
            StopDecision::Deferred(_)
        ));
        cluster.processes.start(|_| true)?;
        let (granted, stderr) = request_stop(cluster, &others[0], "90s")?;
        ensure!(
            granted,
            "the next node should be allowed to stop after the first has returned: {stderr}"
        );

        // A node that is already down is always allowed to stop.
        cluster.processes.kill(|node| node.name == others[1])?;
        cluster.wait_until(
            WAIT_TIMEOUT,
            "the killed node to be allowed to stop",
            || Ok(stop_decision(cluster, &old_leader, &others[1])? == StopDecision::Granted),
        )
    })
}
