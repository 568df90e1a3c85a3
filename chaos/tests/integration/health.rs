//! Runs the health trials, and verifies with planted bugs that each of their checks can fail.

use pacsvault_chaos::{
    bugs,
    run::{replay_command, run},
    scenario::{HealthTrial, PlantedBug, overrides::Overrides},
};

/// The number of seeds for each trial, by default and if `PACSVAULT_FULL` is set.
const SEEDS: u64 = 2;
const FULL_RUN_SEEDS: u64 = 20;

fn assert_passes(trial: HealthTrial) {
    let overrides = Overrides {
        health_trial: Some(trial),
        ..Overrides::default()
    };
    let seeds = std::env::var_os("PACSVAULT_FULL").map_or(SEEDS, |_| FULL_RUN_SEEDS);
    for seed in 0..seeds {
        let report = run(&overrides.draw(seed), false);
        assert!(
            report.passed(),
            "{}\n  {}",
            replay_command(seed, &overrides),
            report.violations.join("\n  ")
        );
    }
}

#[test]
fn each_health_check_detects_its_planted_bug() {
    let planted = [
        PlantedBug::GatewayHidesProblems,
        PlantedBug::StallNeverCleared,
        PlantedBug::ProbesSlowDown,
        PlantedBug::WarningsOmitted,
        PlantedBug::NoFailover,
    ];
    assert!(bugs::search(&planted, None, 1, &|result| println!(
        "{result}"
    )));
}

#[test]
fn health_stays_ok_without_faults() {
    assert_passes(HealthTrial::NoFault);
}

/// Regression test for OPS-3.
#[test]
fn stalled_log_is_reported_until_resolved() {
    assert_passes(HealthTrial::StalledLog);
}

/// Regression test for OPS-3.
#[test]
fn stalled_catalog_is_reported_until_resolved() {
    assert_passes(HealthTrial::StalledCatalog);
}

/// Regression test for OPS-3.
#[test]
fn stalled_volume_is_reported_until_resolved() {
    assert_passes(HealthTrial::StalledVolume);
}

/// Regression test for OPS-2.
#[test]
fn bandwidth_limit_is_reported_until_resolved() {
    assert_passes(HealthTrial::BandwidthLimit);
}

/// Regression test for OPS-2.
#[test]
fn large_packet_loss_is_reported_until_resolved() {
    assert_passes(HealthTrial::LargePacketLoss);
}

/// Regression test for OPS-6.
#[test]
fn full_site_is_reported_until_resolved() {
    assert_passes(HealthTrial::FullSite);
}

/// Regression test for OPS-1.
#[test]
fn outdated_keyring_is_reported_until_resolved() {
    assert_passes(HealthTrial::OutdatedKeyring);
}

/// Regression test for OPS-4.
#[test]
fn isolated_gateway_is_reported_until_resolved() {
    assert_passes(HealthTrial::IsolatedGateway);
}
