//! The stores of real nodes against SIGKILL at random moments: rounds of load, all nodes killed in mid-write, restarted,
//! and nothing acknowledged is missing.

use std::time::Duration;

use pacsvault_testkit::{PATIENCE, Scene, Shape, TestCluster, full, seed};
use rand::{Rng, SeedableRng, rngs::StdRng};

#[test]
fn no_acknowledged_write_is_lost_over_ten_kills_of_all_nodes() -> anyhow::Result<()> {
    let mut random = StdRng::seed_from_u64(seed());
    Scene::of(TestCluster::running(env!("CARGO_TARGET_TMPDIR"), 3, 1)?)?.run(|scene| {
        for round in 0..if full() { 100 } else { 10 } {
            scene.begin(Shape { large_per_mille: 2, bytes_max: 200 << 20, ..Shape::default() });
            scene.load().until_acked(1, PATIENCE, &format!("in round {round}"))?;
            scene.load().run_for(Duration::from_millis(random.random_range(100..1_500)));
            scene.bed.cluster.kill(|_| true)?;
            scene.bed.cluster.start(|_| true)?;
            scene.quiet()?;
        }
        scene.settle()
    })
}
