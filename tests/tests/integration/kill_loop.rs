//! Repeatedly kills all nodes with SIGKILL at random times under load, and checks that no
//! acknowledged write is lost.

use std::time::Duration;

use pacsvault_testkit::{LoadConfig, Scenario, TestCluster, WAIT_TIMEOUT, is_full_run, test_seed};
use rand::{Rng, SeedableRng, rngs::StdRng};

#[test]
fn repeated_kills_of_all_nodes_lose_no_acknowledged_write() -> anyhow::Result<()> {
    let mut rng = StdRng::seed_from_u64(test_seed());
    Scenario::new(TestCluster::start(env!("CARGO_TARGET_TMPDIR"), 3, 1)?)?.run(|scenario| {
        for round in 0..if is_full_run() { 100 } else { 5 } {
            scenario.start_load(LoadConfig {
                large_per_mille: 2,
                bytes_max: 200 << 20,
                ..LoadConfig::unpaced()
            });
            scenario
                .load()
                .wait_for_acks(1, WAIT_TIMEOUT, &format!("in round {round}"))?;
            scenario
                .load()
                .run_for(Duration::from_millis(rng.random_range(100..1_500)));
            scenario.cluster.processes.kill(|_| true)?;
            scenario.cluster.processes.start(|_| true)?;
            scenario.stop_load()?;
        }
        scenario.settle_and_check()
    })
}
