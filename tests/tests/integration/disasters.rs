//! Injects failures into a loaded cluster of three sites with two nodes each: node loss, site loss,
//! a simultaneous crash of all nodes, a paused leader and a rolling restart. Afterward, each test
//! reads and compares all acknowledged data, verifies every receipt offline, and checks that all
//! catalog replicas are identical.
//!
//! The tests are short by default. `PACSVAULT_FULL=1` makes the timed phases of the workloads ten
//! times as long, and `PACSVAULT_TEST_SEED` repeats the random choices of a run.

use std::time::Duration;

use pacsvault_testkit::{LoadConfig, Scenario, WAIT_TIMEOUT, scenario::load_duration};

const TMP: &str = env!("CARGO_TARGET_TMPDIR");

fn start_scenario() -> anyhow::Result<Scenario> {
    Scenario::start_with_load(TMP, 3, 2, "", LoadConfig::default())
}

#[test]
fn node_loss_is_tolerated() -> anyhow::Result<()> {
    start_scenario()?.run(|scenario| {
        let (_, leader) = scenario.cluster.leader()?;
        let follower = scenario
            .cluster
            .processes
            .nodes
            .iter()
            .map(|node| node.name.clone())
            .find(|name| *name != leader);
        let follower = follower.expect("the cluster should have a node other than the leader");
        scenario
            .cluster
            .processes
            .kill(|node| node.name == follower)?;
        scenario
            .load()
            .wait_for_acks(10, WAIT_TIMEOUT, "after a node was killed")?;
        scenario.load().run_for(load_duration(5));
        scenario.cluster.processes.start(|_| true)?;
        scenario.load().run_for(load_duration(3));
        scenario.settle_and_check()
    })
}

#[test]
fn loss_of_leader_site_is_tolerated() -> anyhow::Result<()> {
    start_scenario()?.run(|scenario| {
        let (site, _) = scenario.cluster.leader()?;
        scenario.cluster.processes.kill(|node| node.site == site)?;
        scenario
            .load()
            .wait_for_acks(10, WAIT_TIMEOUT, "after the loss of the leader's site")?;
        scenario.load().run_for(load_duration(5));
        // All acknowledged data must be readable while the site is still down.
        scenario.stop_load()?;
        scenario.check_reads()?;
        scenario.start_load(LoadConfig::default());
        scenario.cluster.processes.start(|_| true)?;
        scenario.load().run_for(load_duration(4));
        scenario.settle_and_check()
    })
}

#[test]
fn simultaneous_crash_of_all_nodes_loses_no_data() -> anyhow::Result<()> {
    start_scenario()?.run(|scenario| {
        for round in 0..2 {
            scenario.cluster.processes.kill(|_| true)?;
            scenario.cluster.processes.start(|_| true)?;
            scenario.load().wait_for_acks(
                10,
                WAIT_TIMEOUT,
                &format!("after power failure {round}"),
            )?;
            scenario.load().run_for(load_duration(3));
        }
        scenario.settle_and_check()
    })
}

#[test]
fn paused_leader_preserves_consistency() -> anyhow::Result<()> {
    start_scenario()?.run(|scenario| {
        for _ in 0..2 {
            let (_, leader) = scenario.cluster.leader()?;
            scenario
                .cluster
                .processes
                .signal("STOP", |node| node.name == leader)?;
            scenario
                .load()
                .wait_for_acks(5, WAIT_TIMEOUT, "while the leader is paused")?;
            scenario.load().run_for(load_duration(2));
            scenario
                .cluster
                .processes
                .signal("CONT", |node| node.name == leader)?;
            scenario.load().run_for(load_duration(2));
        }
        scenario.settle_and_check()
    })
}

#[test]
fn rolling_restart_loses_no_data() -> anyhow::Result<()> {
    start_scenario()?.run(|scenario| {
        let names: Vec<String> = scenario
            .cluster
            .processes
            .nodes
            .iter()
            .map(|node| node.name.clone())
            .collect();
        for name in names {
            scenario
                .cluster
                .processes
                .stop(WAIT_TIMEOUT, |node| node.name == name)?;
            // A leader transfers leadership before it stops, so the cluster must have a leader
            // immediately, before any election timeout expires. All other nodes must stay ready.
            let statuses = scenario.cluster.statuses();
            let has_leader = statuses
                .values()
                .any(|status| status.leader.is_some() && status.leader == status.node);
            anyhow::ensure!(
                has_leader,
                "there is no leader after {name} has stopped: {statuses:?}"
            );
            for other in scenario
                .cluster
                .processes
                .nodes
                .iter()
                .filter(|node| node.name != name)
            {
                let (status_code, body) = scenario.cluster.probe(&other.name, "/readyz")?;
                anyhow::ensure!(
                    status_code == 200,
                    "{} is not ready without {name}: {body}",
                    other.name
                );
            }
            scenario.load().run_for(Duration::from_millis(500));
            scenario.cluster.processes.start(|node| node.name == name)?;
            // As in an upgrade, continue only after this node has rejoined and caught up.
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
                        .get(&name)
                        .map(|status| (status.leader.is_some(), status.applied.0));
                    anyhow::ensure!(
                        progress
                            .is_some_and(|(knows_leader, applied)| knows_leader
                                && applied + 200 >= max_applied),
                        "{progress:?} of {max_applied}"
                    );
                    Ok(true)
                })?;
            scenario
                .load()
                .wait_for_acks(3, WAIT_TIMEOUT, &format!("after {name} restarted"))?;
        }
        scenario.settle_and_check()
    })
}
