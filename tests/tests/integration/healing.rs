//! Tests self-healing with real processes under load: forgotten volumes, scrubbing, draining,
//! rebalancing and the prediction of failures. Each test ends by reading all acknowledged data, and
//! then inspects the volumes directly to verify full redundancy.
//!
//! The tests are short by default. `PACSVAULT_FULL=1` makes the timed phases of the workloads ten
//! times as long, and `PACSVAULT_TEST_SEED` repeats the random choices of a run.

use std::{fs, time::Duration};

use anyhow::{Context, ensure};
use pacsvault_client::Source;
use pacsvault_coordinator::PutHeader;
use pacsvault_model::{
    catalog::Command,
    health::FailureScenario,
    layout::{NodeState, VolumeState},
};
use pacsvault_ports::peer::Request;
use pacsvault_testkit::{
    LoadConfig, Operator, Scenario, WAIT_TIMEOUT, disk,
    history::Content,
    scenario::{FAST_HEALING_CONFIG, load_duration},
};

const TMP: &str = env!("CARGO_TARGET_TMPDIR");
/// A generous limit. Healing normally takes seconds.
const HEAL_TIMEOUT: Duration = Duration::from_secs(300);

fn start_scenario() -> anyhow::Result<Scenario> {
    start_scenario_with(FAST_HEALING_CONFIG, LoadConfig::default())
}

fn start_scenario_with(node_config: &str, load_config: LoadConfig) -> anyhow::Result<Scenario> {
    Scenario::start_with_load(TMP, 3, 2, node_config, limit_size(load_config))
}

/// Limits a workload to an amount of data that fits on the small volumes.
fn limit_size(load_config: LoadConfig) -> LoadConfig {
    LoadConfig {
        bytes_max: load_config.bytes_max.min(192 << 20),
        large_per_mille: 4,
        ..load_config
    }
}

/// Returns the name of a node that is not the leader.
fn pick_follower(scenario: &Scenario) -> anyhow::Result<String> {
    let (_, leader) = scenario.cluster.leader()?;
    let mut nodes = scenario
        .cluster
        .processes
        .nodes
        .iter()
        .map(|node| node.name.clone());
    nodes.find(|name| *name != leader).context("six nodes")
}

fn verify_healed(scenario: &mut Scenario) -> anyhow::Result<()> {
    scenario.stop_load()?;
    scenario.wait_until_healed(HEAL_TIMEOUT)?;
    scenario.verify_volumes()
}

#[test]
fn wiped_volume_is_rebuilt() -> anyhow::Result<()> {
    start_scenario()?.run(|scenario| {
        let follower = pick_follower(scenario)?;
        let old_volumes = scenario
            .cluster
            .unfenced_volumes(scenario.cluster.member_id(&follower)?)?;
        scenario
            .cluster
            .processes
            .stop(WAIT_TIMEOUT, |node| node.name == follower)?;
        let node_dir = scenario.cluster.node(&follower).dir.clone();
        fs::remove_dir_all(node_dir.join("volume"))?;
        let mut forget =
            std::process::Command::new(scenario.cluster.processes.bin_dir.join("pacsvault-node"));
        forget
            .arg("--config")
            .arg(&scenario.cluster.node(&follower).config_path)
            .arg("--forget-volume")
            .arg(node_dir.join("volume"));
        pacsvault_harness::output(&mut forget)?;
        scenario.cluster.processes.start(|_| true)?;
        scenario
            .cluster
            .wait_until(WAIT_TIMEOUT, "the old volume to be marked offline", || {
                let layout = scenario.cluster.layout()?;
                Ok(old_volumes
                    .iter()
                    .all(|volume| layout.volumes[volume].state == VolumeState::Down))
            })?;
        for volume in old_volumes {
            scenario
                .cluster
                .propose(&Command::ForceFenceVolume { volume }, WAIT_TIMEOUT)?;
        }
        scenario
            .load()
            .wait_for_acks(10, WAIT_TIMEOUT, "with a new volume")?;
        scenario.cluster.wait_until_ready(WAIT_TIMEOUT)?;
        verify_healed(scenario)
    })
}

#[test]
fn corruption_within_parity_limit_is_repaired() -> anyhow::Result<()> {
    // If repair moved the shards away while their nodes are stopped, only unreferenced copies would
    // be corrupt, and the scrub does not count those.
    let node_config = FAST_HEALING_CONFIG
        .replace(r#"suspect_after = "2s""#, r#"suspect_after = "5min""#)
        .replace(r#"down_after = "4s""#, r#"down_after = "5min""#);
    start_scenario_with(&node_config, LoadConfig::unpaced())?.run(|scenario| {
        scenario.load().run_for(load_duration(3));
        scenario.stop_load()?;
        // Corrupt both nodes of one site. Together they store at most two shards of each stripe,
        // and the 4+2 code tolerates the loss of two.
        let site = scenario.cluster.processes.nodes[0].site.clone();
        let corrupted_nodes: Vec<String> = scenario
            .cluster
            .processes
            .nodes
            .iter()
            .filter(|node| node.site == site)
            .map(|node| node.name.clone())
            .collect();
        scenario
            .cluster
            .processes
            .stop(WAIT_TIMEOUT, |node| corrupted_nodes.contains(&node.name))?;
        for (node_name, seed) in corrupted_nodes.iter().zip(0..) {
            let volume = scenario.cluster.node(node_name).dir.join("volume");
            disk::corrupt_volume(&volume, seed, 30)?;
        }
        scenario.cluster.processes.start(|_| true)?;
        scenario.cluster.wait_until_ready(WAIT_TIMEOUT)?;
        for node_name in &corrupted_nodes {
            scenario.cluster.call_node(
                node_name,
                Request::StartScrub(None),
                Duration::from_secs(10),
            )?;
        }
        for node_name in &corrupted_nodes {
            scenario.cluster.wait_until(
                HEAL_TIMEOUT,
                "the scrub of the volume to finish",
                || {
                    let status = scenario.cluster.node_status(node_name)?;
                    let volume = status.volumes.first().context("a volume")?;
                    ensure!(
                        !volume.scrub.manual && volume.scrub.verified >= volume.shards,
                        "{:?}",
                        volume.scrub
                    );
                    Ok(true)
                },
            )?;
        }
        // Corruption is counted only after it is recorded in the Raft log, and a restarted node may
        // have to catch up first.
        scenario.cluster.wait_until(
            HEAL_TIMEOUT,
            "any of 60 corrupt locations to be found",
            || {
                let statuses = corrupted_nodes
                    .iter()
                    .map(|node_name| scenario.cluster.node_status(node_name))
                    .collect::<Result<Vec<_>, _>>()?;
                Ok(statuses
                    .iter()
                    .flat_map(|status| &status.volumes)
                    .any(|volume| volume.scrub.corrupt > 0))
            },
        )?;
        verify_healed(scenario)
    })
}

#[test]
fn leader_can_be_drained_and_removed_under_load() -> anyhow::Result<()> {
    start_scenario()?.run(|scenario| {
        let (_, leader) = scenario.cluster.leader()?;
        let id = scenario.cluster.member_id(&leader)?;
        let target = pacsvault_model::catalog::command::DrainTarget::Node(id);
        let result = scenario.cluster.propose(
            &Command::SetNodeState {
                node: id,
                state: NodeState::Removed,
            },
            WAIT_TIMEOUT,
        );
        let error = result
            .err()
            .context("a node that stores shards must not be removed")?
            .to_string();
        ensure!(
            error.contains("drain"),
            "the error should suggest draining: {error}"
        );
        scenario.cluster.propose(
            &Command::SetDrain {
                target,
                draining: true,
            },
            WAIT_TIMEOUT,
        )?;
        scenario.cluster.wait_until(
            HEAL_TIMEOUT,
            "leadership to leave the draining node",
            || Ok(scenario.cluster.leader()?.1 != leader),
        )?;
        scenario.wait_until_healed(HEAL_TIMEOUT)?;
        scenario
            .load()
            .wait_for_acks(10, WAIT_TIMEOUT, "with a node drained")?;
        scenario
            .cluster
            .wait_until(HEAL_TIMEOUT, "the drained node to be removed", || {
                scenario.cluster.propose(
                    &Command::SetNodeState {
                        node: id,
                        state: NodeState::Removed,
                    },
                    WAIT_TIMEOUT,
                )?;
                Ok(true)
            })?;
        scenario
            .cluster
            .processes
            .kill(|node| node.name == leader)?;
        scenario.cluster.processes.wipe(&leader)?;
        scenario
            .load()
            .wait_for_acks(10, WAIT_TIMEOUT, "with a node removed")?;
        verify_healed(scenario)
    })
}

#[test]
fn what_if_predicts_actual_failure_impact() -> anyhow::Result<()> {
    // Delay repair, so that the state after the failure can be compared with the prediction.
    let node_config =
        FAST_HEALING_CONFIG.replace("repair_after = \"1s\"", "repair_after = \"10min\"");
    let load_config = LoadConfig {
        bytes_max: 64 << 20,
        large_per_mille: 0,
        ..LoadConfig::default()
    };
    Scenario::start_with_load(TMP, 3, 2, &node_config, load_config)?.run(|scenario| {
        scenario.stop_load()?;
        scenario.wait_until_healed(HEAL_TIMEOUT)?;
        let follower = pick_follower(scenario)?;
        let id = scenario.cluster.member_id(&follower)?;
        let prediction = scenario.what_if(FailureScenario {
            nodes: vec![id],
            ..FailureScenario::default()
        })?;
        ensure!(
            prediction.all_readable && prediction.quorum,
            "{prediction:?}"
        );
        scenario
            .cluster
            .processes
            .kill(|node| node.name == follower)?;
        scenario
            .cluster
            .wait_until(WAIT_TIMEOUT, "the node to be marked down", || {
                Ok(scenario.cluster.layout()?.nodes[&id].state == NodeState::Down)
            })?;
        scenario
            .cluster
            .wait_until(WAIT_TIMEOUT, "health to match the prediction", || {
                let health = scenario.health()?;
                ensure!(
                    health.by_margin == prediction.by_margin
                        && health.below_target == prediction.below_target,
                    "predicted {prediction:?}, found {health:?}"
                );
                Ok(true)
            })?;
        scenario.cluster.processes.start(|_| true)?;
        scenario.cluster.wait_until_ready(WAIT_TIMEOUT)?;
        scenario.wait_until_healed(HEAL_TIMEOUT)?;

        let site = scenario.cluster.leader()?.0;
        let prediction = scenario.what_if(FailureScenario {
            sites: vec![site.parse()?],
            ..FailureScenario::default()
        })?;
        ensure!(
            prediction.all_readable && prediction.quorum && prediction.meets_target.stripes == 0,
            "{prediction:?}"
        );
        scenario.cluster.processes.kill(|node| node.site == site)?;
        scenario.check_reads()?;
        let key = "main/1.2.826.0.9/1.2.826.0.9.1/1.2.826.0.9.2".parse()?;
        let header = PutHeader::new(key, "application/octet-stream");
        let content = Source::Bytes(vec![7; 300_000].into());
        let output = scenario.cluster.runtime.block_on(scenario.clients[0].put(
            header,
            &content,
            &|_| {},
        ))?;
        let write_prediction = prediction
            .writes
            .iter()
            .find(|candidate| candidate.profile == output.receipt.profile)
            .context("a profile")?;
        ensure!(
            !write_prediction.meets_target && output.receipt.degraded,
            "{write_prediction:?} against {}",
            output.receipt
        );
        ensure!(
            write_prediction.durability == output.receipt.durability,
            "{write_prediction:?} against {}",
            output.receipt
        );
        scenario.cluster.processes.start(|_| true)?;
        scenario.cluster.wait_until_ready(WAIT_TIMEOUT)?;
        scenario.wait_until_healed(HEAL_TIMEOUT)?;
        scenario.verify_volumes()
    })
}

#[test]
fn rebalancing_moves_data_to_added_node() -> anyhow::Result<()> {
    start_scenario()?.run(|scenario| {
        scenario.load().run_for(load_duration(4));
        // Rebalancing starts only when the imbalance exceeds a threshold. The workload may write
        // too little for that on a busy machine, so store additional data.
        for number in 1..=40 {
            let key = format!("main/1.2.826.0.7/1.2.826.0.7.1/1.2.826.0.7.1.{number}").parse()?;
            let header = PutHeader::new(key, "application/octet-stream");
            let content = Source::Bytes(Content::generate(number, 8 << 20).1);
            scenario.cluster.runtime.block_on(scenario.clients[0].put(
                header,
                &content,
                &|_| {},
            ))?;
        }
        let new_node = scenario.cluster.processes.add_node("b")?;
        scenario.cluster.processes.start(|_| true)?;
        scenario.cluster.wait_until_ready(WAIT_TIMEOUT)?;
        scenario.stop_load()?;
        scenario.cluster.wait_until(
            HEAL_TIMEOUT,
            "the new node to receive its share of the existing data",
            || {
                let volumes = scenario
                    .cluster
                    .unfenced_volumes(scenario.cluster.member_id(&new_node)?)?;
                let health = scenario.health()?;
                let total_bytes: u64 = health
                    .volumes
                    .iter()
                    .map(|volume| volume.catalog_bytes)
                    .sum();
                let node_bytes: u64 = health
                    .volumes
                    .iter()
                    .filter(|volume| volumes.contains(&volume.volume))
                    .map(|volume| volume.catalog_bytes)
                    .sum();
                // Require only 1/30 of the data. The new node's site may store at most a third of
                // the data, and rebalancing stops moving data off the site's other nodes when their
                // utilization reaches the cluster average.
                ensure!(
                    node_bytes * 30 > total_bytes,
                    "the new node stores {node_bytes} of {total_bytes} bytes"
                );
                Ok(true)
            },
        )?;
        verify_healed(scenario)
    })
}
