//! Runs the health trials, and verifies with planted bugs that each of their checks can fail.

use pacsvault_chaos::{
    bugs,
    scenario::{HealthTrial, PlantedBug, overrides::Overrides},
};

use crate::support::{is_full_run, run_passing_seed};

/// The seed that runs by default. Its fault affects the leader, and its profile needs every site.
const DEFAULT_SEED: u64 = 1;
/// The number of seeds for each trial in a full run.
const FULL_RUN_SEEDS: u64 = 20;

fn assert_seed_passes(trial: HealthTrial, seed: u64) {
    let overrides = Overrides {
        health_trial: Some(trial),
        ..Overrides::default()
    };
    run_passing_seed(&overrides, seed);
}

fn assert_passes(trial: HealthTrial) {
    if is_full_run() {
        (0..FULL_RUN_SEEDS).for_each(|seed| assert_seed_passes(trial, seed));
    } else {
        assert_seed_passes(trial, DEFAULT_SEED);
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

#[test]
fn stalled_log_is_reported_until_resolved() {
    assert_passes(HealthTrial::StalledLog);
}

#[test]
fn stalled_catalog_is_reported_until_resolved() {
    assert_passes(HealthTrial::StalledCatalog);
}

#[test]
fn stalled_volume_is_reported_until_resolved() {
    assert_passes(HealthTrial::StalledVolume);
}

#[test]
fn bandwidth_limit_is_reported_until_resolved() {
    assert_passes(HealthTrial::BandwidthLimit);
}

#[test]
fn large_packet_loss_is_reported_until_resolved() {
    assert_passes(HealthTrial::LargePacketLoss);
}

#[test]
fn lossy_site_does_not_delay_other_sites() {
    assert_passes(HealthTrial::PacketLoss);
}

#[test]
fn full_site_is_reported_until_resolved() {
    assert_passes(HealthTrial::FullSite);
}

#[test]
fn outdated_keyring_is_reported_until_resolved() {
    assert_passes(HealthTrial::OutdatedKeyring);
}

#[test]
fn isolated_gateway_is_reported_until_resolved() {
    assert_passes(HealthTrial::IsolatedGateway);
}

#[test]
fn cut_link_fails_no_store() {
    assert_passes(HealthTrial::CutLink);
}

/// Seed 0 has a 2+2 profile, for which two of its three sites are enough.
#[test]
fn full_site_is_reported_although_writes_meet_their_target() {
    assert_seed_passes(HealthTrial::FullSite, 0);
}
