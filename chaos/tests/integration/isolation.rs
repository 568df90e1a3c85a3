//! Runs the isolation trial, and verifies with planted bugs that its checks can fail.

use pacsvault_chaos::{
    bugs,
    run::{Report, coverage},
    scenario::{PlantedBug, overrides::Overrides},
};

use crate::support::{is_full_run, run_passing_seed, seed_count};

fn run_seed(seed: u64) -> Report {
    let overrides = Overrides {
        isolation_trial: true,
        ..Overrides::default()
    };
    run_passing_seed(&overrides, seed)
}

#[test]
fn isolated_site_keeps_its_guarantees() {
    let mut required_tags = vec![
        "isolation: stale read served",
        "isolation: stale reads expired",
        "isolation: uncached study rejected",
    ];
    if is_full_run() {
        required_tags.extend([
            "isolation: leader isolated",
            "isolation: power lost before detection",
            "isolation: power lost while journaling",
            "isolation: power lost while merging",
            "isolation: power lost while updating the cache",
        ]);
    }
    let reports: Vec<Report> = (0..seed_count(4, 64)).map(run_seed).collect();
    let reached = coverage(&reports);
    for tag in required_tags {
        assert!(reached.contains_key(tag), "no seed reached {tag:?}");
    }
}

#[test]
fn isolation_trial_is_deterministic() {
    assert_eq!(run_seed(2).hash, run_seed(2).hash);
}

#[test]
fn isolation_checks_detect_planted_bugs() {
    let planted = [
        PlantedBug::JournalAcksBeforeSync,
        PlantedBug::CacheKeepsErased,
    ];
    assert!(bugs::search(&planted, None, 1, &|result| println!(
        "{result}"
    )));
}
