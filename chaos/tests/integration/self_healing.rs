//! Runs the self-healing trials.

use clap::ValueEnum;
use pacsvault_chaos::scenario::{HealingTrial, overrides::Overrides};

use crate::support::{is_full_run, run_passing_seed};

#[test]
fn self_healing_does_no_harm() {
    let seed_count = if is_full_run() { 20 } else { 1 };
    for trial in HealingTrial::value_variants() {
        let overrides = Overrides {
            healing_trial: Some(*trial),
            ..Overrides::default()
        };
        for seed in 0..seed_count {
            run_passing_seed(&overrides, seed);
        }
    }
}
