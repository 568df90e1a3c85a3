//! Helpers for running trials, and simulated clusters with a policy.

pub mod requests;

use std::{sync::Arc, time::Duration};

use pacsvault_chaos::{
    cluster::Cluster,
    exec::Sim,
    run::{Report, replay_command, run},
    scenario::{Fault, Scenario, overrides::Overrides},
};
use pacsvault_model::{
    catalog::command::GovernanceCommand,
    layout::{Layout, NodeState},
    origin::{Origin, Principal, RequestId},
    wire::{Proposal, v1},
};
use pacsvault_ports::peer::{PeerExt, check_outcomes};

/// Only one of this many seeds packs, because these tests create hundreds of studies.
const PACKING_SEED_INTERVAL: u64 = 3;

/// Proposes `policy` to each node in turn until one accepts it.
pub async fn set_policy(cluster: &Cluster, policy: v1::Policy) {
    let origin = Origin::new(
        Principal::Operator("operator".into()),
        RequestId::new(policy.version),
    );
    let proposal = Proposal::new(
        origin,
        [GovernanceCommand::SetPolicy(policy.try_into().expect("the policy is valid")).into()],
    );
    for machine in (0..cluster.machine_count()).cycle().take(3_000) {
        let response = cluster
            .operator()
            .invoke(
                &cluster.target(machine),
                proposal.clone(),
                Duration::from_secs(1),
            )
            .await;
        if response.is_ok_and(|outcomes| check_outcomes(&outcomes).is_ok()) {
            return;
        }
        cluster.sim.wait(Duration::from_millis(50)).await;
    }
    panic!("no node accepted the policy");
}

/// Initializes the cluster with `policy` and waits until all nodes are up.
pub async fn init_cluster(cluster: &Arc<Cluster>, policy: v1::Policy) {
    cluster.initialize().await.expect("the cluster initializes");
    set_policy(cluster, policy).await;
    let is_up = |layout: Arc<Layout>| {
        layout
            .nodes
            .values()
            .all(|node| node.state == NodeState::Up)
    };
    while !(0..cluster.machine_count()).all(|machine| {
        cluster
            .replica(machine)
            .and_then(|replica| replica.layout())
            .is_some_and(is_up)
    }) {
        cluster.sim.wait(Duration::from_millis(200)).await;
    }
}

/// Returns a machine that considers itself the leader.
pub fn leader(cluster: &Cluster) -> Option<usize> {
    (0..cluster.machine_count()).find(|index| {
        cluster
            .replica(*index)
            .map(|replica| replica.status())
            .is_some_and(|status| status.leader == Some(status.node))
    })
}

/// Returns whether `cargo xtask test --full` started this test.
pub fn is_full_run() -> bool {
    std::env::var_os("PACSVAULT_FULL").is_some()
}

/// Returns the number of seeds to run: `standard` normally, and `full` in a full run.
pub fn seed_count(standard: u64, full: u64) -> u64 {
    if is_full_run() { full } else { standard }
}

/// Runs `run_scenario` on a new cluster with these `faults`.
pub fn run_with_faults<T: Send + 'static, F: Future<Output = T> + Send + 'static>(
    seed: u64,
    faults: &[Fault],
    run_scenario: impl Fn(Sim, Arc<Cluster>) -> F,
) -> T {
    let mut scenario = Scenario {
        faults: faults.iter().copied().collect(),
        ..Scenario::draw(seed)
    };
    if !seed.is_multiple_of(PACKING_SEED_INTERVAL) {
        scenario.packing.disable();
    }
    simulate(scenario, run_scenario)
}

/// Runs `run_scenario` on a new cluster, and fails if one of its tasks panics.
pub fn simulate<F: Future>(
    scenario: Scenario,
    run_scenario: impl Fn(Sim, Arc<Cluster>) -> F,
) -> F::Output {
    println!("seed {}", scenario.seed);
    let sim = Sim::new(scenario.seed);
    let cluster = Cluster::new(&sim, scenario);
    let result = sim.block_on(run_scenario(sim.clone(), cluster.clone()));
    assert!(sim.panics().is_empty(), "{:?}", sim.panics());
    cluster.shutdown();
    sim.shutdown();
    result
}

/// Runs one seed of a trial. If it fails, the panic message contains the command that replays it.
pub fn run_passing_seed(overrides: &Overrides, seed: u64) -> Report {
    let report = run(&overrides.draw(seed), false);
    assert!(
        report.passed(),
        "{}\n  {}",
        replay_command(seed, overrides),
        report.violations.join("\n  ")
    );
    report
}
