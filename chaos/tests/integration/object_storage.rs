//! Runs the object storage trial.

use pacsvault_chaos::{
    run::{Report, coverage},
    scenario::overrides::Overrides,
};

use crate::support::{run_passing_seed, seed_count};

fn run_seed(seed: u64) -> Report {
    let overrides = Overrides {
        object_storage_trial: true,
        ..Overrides::default()
    };
    run_passing_seed(&overrides, seed)
}

#[test]
fn hybrid_packs_survive_provider_failures() {
    let reports: Vec<Report> = (0..seed_count(4, 64)).map(run_seed).collect();
    let reached = coverage(&reports);
    for tag in [
        "object storage: request throttled",
        "object storage: request denied",
        "object storage: request took effect late",
        "object storage: object removed",
        "object storage: object altered",
        "object storage: volume taken over",
        "object storage: read without a site",
        "object storage: read without the bucket",
        "packing: activation checked",
    ] {
        assert!(reached.contains_key(tag), "no seed reached {tag:?}");
    }
}

#[test]
fn object_storage_trial_is_deterministic() {
    assert_eq!(run_seed(0).hash, run_seed(0).hash);
}
