//! Upgrades a loaded cluster from a previous release one node at a time, as the operations guide
//! describes.
//!
//! During the upgrade, no acknowledged write may be lost, both releases must derive the same
//! catalog from the log, and the cluster version must not change. Afterward, if the new release has
//! a higher cluster version, that version must activate automatically and the old release must be
//! unable to join. Data from before the upgrade must be repairable, even during another rolling
//! restart.
//!
//! `PACSVAULT_PREVIOUS_BIN_DIR` must name the directory that contains the binaries of the previous
//! release.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, bail, ensure};
use pacsvault_model::{
    catalog::{COMMANDS_VERSION, Command},
    ids::LogIndex,
    layout::{Layout, NodeState},
};
use pacsvault_ports::peer::{Freshness, Reply, Request};
use pacsvault_testkit::{
    LoadConfig, Operator, Scenario, TestCluster, WAIT_TIMEOUT,
    assertions::{ensure_contains, expect_startup_failure},
    scenario::FAST_HEALING_CONFIG,
};

const TMP: &str = env!("CARGO_TARGET_TMPDIR");
/// A generous limit. Healing normally takes seconds.
const HEAL_TIMEOUT: Duration = Duration::from_secs(300);

/// Starts and initializes a six-node cluster that runs the previous release.
fn start_previous_release(previous_bin_dir: &Path) -> anyhow::Result<Scenario> {
    let mut cluster = TestCluster::prepare(TMP, 3, 2)?;
    for node in &mut cluster.processes.nodes {
        node.bin_dir = Some(previous_bin_dir.to_path_buf());
    }
    cluster.processes.start(|_| true)?;
    cluster.initialize()?;
    cluster.processes.configure(FAST_HEALING_CONFIG)?;
    Scenario::new(cluster)
}

fn start_load(scenario: &mut Scenario) {
    scenario.start_load(LoadConfig {
        bytes_max: 192 << 20,
        large_per_mille: 4,
        ..LoadConfig::default()
    });
}

/// Restarts a node with its configured binary, and waits until it has rejoined and caught up.
fn restart(scenario: &mut Scenario, name: &str) -> anyhow::Result<()> {
    scenario
        .cluster
        .processes
        .stop(WAIT_TIMEOUT, |node| node.name == name)?;
    scenario.cluster.processes.start(|node| node.name == name)?;
    scenario
        .cluster
        .wait_until(WAIT_TIMEOUT, &format!("{name} to catch up"), || {
            let statuses = scenario.cluster.statuses();
            let max_applied = statuses
                .values()
                .map(|status| status.applied.0)
                .max()
                .unwrap_or(0);
            let progress = statuses
                .get(name)
                .map(|status| (status.leader.is_some(), status.applied.0));
            ensure!(
                progress.is_some_and(
                    |(knows_leader, applied)| knows_leader && applied + 200 >= max_applied
                ),
                "{progress:?} of {max_applied}"
            );
            Ok(true)
        })?;
    scenario
        .load()
        .wait_for_acks(3, WAIT_TIMEOUT, &format!("after the restart of {name}"))?;
    ensure_no_node_exited(scenario)
}

/// Fails if a node has exited. A replica exits when it detects that its catalog has diverged from
/// the other replicas.
fn ensure_no_node_exited(scenario: &mut Scenario) -> anyhow::Result<()> {
    let exited = scenario.cluster.processes.reap()?;
    ensure!(exited.is_empty(), "{exited:?} exited unexpectedly");
    Ok(())
}

/// Makes a node use the new binary at its next start.
fn switch_to_new_binary(scenario: &mut Scenario, name: &str) -> anyhow::Result<()> {
    let nodes = &mut scenario.cluster.processes.nodes;
    let node = nodes
        .iter_mut()
        .find(|node| node.name == name)
        .context("a node of this cluster")?;
    node.bin_dir = None;
    Ok(())
}

/// Checks that the cluster version is unchanged.
fn ensure_upgrade_pending(
    scenario: &Scenario,
    name: &str,
    initial_version: u32,
) -> anyhow::Result<()> {
    let present = node_layout(scenario, name)?.cluster_version;
    ensure!(
        present == initial_version,
        "version {present} was activated too early"
    );
    Ok(())
}

fn node_layout(scenario: &Scenario, name: &str) -> anyhow::Result<Arc<Layout>> {
    match scenario.cluster.call_node(
        name,
        Request::GetLayout(Freshness::AtLeast(LogIndex(0))),
        Duration::from_secs(5),
    )? {
        Reply::GetLayout(layout) => Ok(layout),
        other => bail!("unexpected response to a layout request from {name}: {other:?}"),
    }
}

/// Upgrades the nodes one at a time, and waits until the new cluster version is active on all of
/// them.
fn upgrade(scenario: &mut Scenario) -> anyhow::Result<()> {
    let names: Vec<String> = scenario
        .cluster
        .processes
        .nodes
        .iter()
        .map(|node| node.name.clone())
        .collect();
    let initial_version = node_layout(scenario, &names[0])?.cluster_version;
    for (position, name) in names.iter().enumerate() {
        switch_to_new_binary(scenario, name)?;
        restart(scenario, name)?;
        if position + 1 < names.len() {
            ensure_upgrade_pending(scenario, name, initial_version)?;
        }
        if position + 1 == names.len() / 2 {
            scenario.stop_load()?;
            let index = scenario.cluster.wait_until_converged(WAIT_TIMEOUT)?;
            eprintln!("half of the nodes upgraded: all replicas are equal at entry {index}");
            start_load(scenario);
        }
    }
    scenario
        .cluster
        .wait_until(WAIT_TIMEOUT, "the new version to be active", || {
            for name in &names {
                let version = node_layout(scenario, name)?.cluster_version;
                ensure!(
                    version == COMMANDS_VERSION,
                    "version {version} is active on {name}"
                );
            }
            Ok(true)
        })?;
    scenario
        .load()
        .wait_for_acks(10, WAIT_TIMEOUT, "with the new version active")?;
    ensure_no_node_exited(scenario)
}

/// Checks that a new node that runs the previous release cannot join.
fn ensure_old_release_rejected(
    scenario: &mut Scenario,
    previous_bin_dir: &Path,
) -> anyhow::Result<()> {
    let new_node = scenario.cluster.processes.add_node("a")?;
    scenario.cluster.processes.enroll(&new_node)?;
    let reason = expect_startup_failure(
        previous_bin_dir,
        &scenario.cluster.node(&new_node).config_path,
    )?;
    eprintln!("the previous release failed with: {reason}");
    scenario
        .cluster
        .processes
        .nodes
        .retain(|node| node.name != new_node);
    ensure_contains(&reason, &["version"])
}

/// Destroys one node, and restarts each of the other nodes while the lost shards are rebuilt.
fn restart_while_repairing(scenario: &mut Scenario) -> anyhow::Result<()> {
    let (_, leader) = scenario.cluster.leader()?;
    let names = scenario
        .cluster
        .processes
        .nodes
        .iter()
        .map(|node| node.name.clone());
    let (others, candidates): (Vec<String>, Vec<String>) =
        names.partition(|name| *name == leader || !name.ends_with('2'));
    let lost_node = candidates.first().context("no follower was found")?.clone();
    let lost_node_id = scenario.cluster.member_id(&lost_node)?;
    scenario
        .cluster
        .processes
        .kill(|node| node.name == lost_node)?;
    scenario.cluster.processes.wipe(&lost_node)?;
    for volume in scenario.cluster.unfenced_volumes(lost_node_id)? {
        scenario
            .cluster
            .propose(&Command::ForceFenceVolume { volume }, WAIT_TIMEOUT)?;
    }
    for name in others.iter().chain(&candidates[1..]) {
        restart(scenario, name)?;
    }
    scenario.wait_until_healed(HEAL_TIMEOUT)?;
    scenario.cluster.propose(
        &Command::SetNodeState {
            node: lost_node_id,
            state: NodeState::Removed,
        },
        WAIT_TIMEOUT,
    )?;
    scenario
        .cluster
        .processes
        .start(|node| node.name == lost_node)?;
    let has_rejoined = || -> anyhow::Result<bool> {
        let is_new_member = scenario.cluster.member_id(&lost_node)? != lost_node_id;
        Ok(is_new_member && scenario.cluster.statuses().len() == 6)
    };
    scenario
        .cluster
        .wait_until(WAIT_TIMEOUT, "the wiped node to rejoin", has_rejoined)?;
    scenario.stop_load()?;
    scenario.wait_until_healed(HEAL_TIMEOUT)
}

#[test]
#[ignore = "needs the binaries of an earlier commit, which `cargo xtask test --full` builds"]
fn rolling_upgrade_activates_new_version_without_data_loss() -> anyhow::Result<()> {
    let previous_bin_dir = std::env::var_os("PACSVAULT_PREVIOUS_BIN_DIR").map(PathBuf::from);
    let previous_bin_dir =
        previous_bin_dir.ok_or_else(|| anyhow::anyhow!("PACSVAULT_PREVIOUS_BIN_DIR is not set"))?;
    start_previous_release(&previous_bin_dir)?.run(|scenario| {
        start_load(scenario);
        scenario
            .load()
            .wait_for_acks(20, WAIT_TIMEOUT, "with the previous release")?;
        let initial_version =
            node_layout(scenario, &scenario.cluster.processes.nodes[0].name)?.cluster_version;
        upgrade(scenario)?;
        if initial_version < COMMANDS_VERSION {
            ensure_old_release_rejected(scenario, &previous_bin_dir)?;
        }
        scenario.stop_load()?;
        scenario.check_all()?;
        let index = scenario.cluster.wait_until_converged(WAIT_TIMEOUT)?;
        eprintln!("all nodes upgraded: all replicas are equal at entry {index}");
        start_load(scenario);
        restart_while_repairing(scenario)?;
        scenario.verify_volumes()
    })
}
