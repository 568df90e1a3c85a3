//! Simulated clusters with a policy.

use std::{sync::Arc, time::Duration};

use pacsvault_chaos::{
    cluster::Cluster,
    exec::Sim,
    scenario::{Fault, Scenario},
};
use pacsvault_model::{
    catalog::command::Govern,
    layout::{Layout, NodeState},
    origin::{Origin, Principal, RequestId},
    wire::{Proposal, v1},
};
use pacsvault_ports::peer::{PeerExt, accepted};

/// Asks one node after the other until the policy is in force.
pub async fn set_policy(cluster: &Cluster, policy: v1::Policy) {
    let origin = Origin::new(Principal::Operator("operator".into()), RequestId::new(policy.version));
    let proposal = Proposal::new(origin, [Govern::SetPolicy(policy.try_into().expect("a sound policy")).into()]);
    for at in (0..cluster.count()).cycle().take(3_000) {
        let asked = cluster.operator().ask(&cluster.target(at), proposal.clone(), Duration::from_secs(1)).await;
        if asked.is_ok_and(|outcomes| accepted(&outcomes).is_ok()) {
            return;
        }
        cluster.sim.wait(Duration::from_millis(50)).await;
    }
    panic!("nobody takes the policy");
}

/// Founds the cluster with its first policy, and waits until all nodes are up.
pub async fn found(cluster: &Arc<Cluster>, policy: v1::Policy) {
    cluster.found().await.expect("a cluster");
    set_policy(cluster, policy).await;
    let is_up = |layout: Arc<Layout>| layout.nodes.values().all(|node| node.state == NodeState::Up);
    while !(0..cluster.count()).all(|at| cluster.replica(at).and_then(|it| it.layout()).is_some_and(is_up)) {
        cluster.sim.wait(Duration::from_millis(200)).await;
    }
}

/// Plays in so many clusters with these faults; with `PACSVAULT_FULL` in 16 times as many.
pub fn each_seed<T: Send + 'static, F: Future<Output = T> + Send + 'static>(
    seeds: u64,
    faults: &[Fault],
    play: impl Fn(Sim, Arc<Cluster>) -> F,
) -> Vec<T> {
    let one = |seed| {
        println!("seed {seed}");
        let sim = Sim::new(seed);
        let cluster = Cluster::new(&sim, Scenario { faults: faults.iter().copied().collect(), ..Scenario::draw(seed) });
        let result = sim.block_on(play(sim.clone(), cluster.clone()));
        assert!(sim.panics().is_empty(), "{:?}", sim.panics());
        cluster.end();
        sim.end();
        result
    };
    (0..seeds * if std::env::var_os("PACSVAULT_FULL").is_some() { 16 } else { 1 }).map(one).collect()
}
