//! Runs the full simulation with many seeds, and tests its determinism and the minimization of
//! failing runs.

use std::{collections::BTreeSet, time::Duration};

use pacsvault_chaos::{
    coverage::{FULL_COVERAGE_SEEDS, gaps},
    minimize::minimize,
    progress::Progress,
    run::{Report, coverage, run, run_many, scenario_replay_command, trace_last_second},
    scenario::{FAULTS, Fault, PlantedBug, Scenario, overrides::Overrides},
};

use crate::support::{is_full_run, run_passing_seed, seed_count};

/// Uses mimalloc for speed, because a run makes millions of small allocations and frees them in
/// arbitrary order.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Seeds that found a defect in the product. Add a seed here when you fix what it found.
const REGRESSION_SEEDS: [u64; 4] = [
    145,        // With pipelined appends, a node received its snapshot too late.
    433,        // Verification kept waiting for a node that was known to be lost.
    570,        // A voter did not know the membership that included the only viable candidate.
    20_270_124, // A retried commit was acknowledged just after its volume had been fenced.
];
const FULL_RUN_SEEDS: u64 = FULL_COVERAGE_SEEDS as u64;
/// Number of seeds that a full run explores, starting at `PACSVAULT_SIM_FROM`.
const NEW_SEEDS: u64 = 100;
/// Number of seeds within which a planted bug must be found.
const BUG_DETECTION_SEEDS: u64 = 40;

fn threads() -> usize {
    std::thread::available_parallelism().map_or(2, usize::from)
}

/// Returns the features of a scenario that the standard run must cover.
fn features(scenario: &Scenario) -> BTreeSet<String> {
    let topology = (scenario.sites, scenario.witness, scenario.nodes_per_site);
    let faults = scenario
        .faults
        .iter()
        .map(|fault| format!("fault {fault:?}"));
    faults
        .chain([
            format!("topology {topology:?}"),
            format!("follow-up {:?}", scenario.follow_up),
            format!("persistent failure {:?}", scenario.persistent_failure),
            format!("excess failure {:?}", scenario.excess_failure),
        ])
        .collect()
}

/// Returns a small set of seeds that together have every feature of the full run's seeds. It is
/// computed as a greedy set cover, so it includes a new kind of fault automatically.
fn covering_seeds() -> Vec<u64> {
    let mut candidates: Vec<(u64, BTreeSet<String>)> = (0..FULL_RUN_SEEDS)
        .map(|seed| (seed, features(&Scenario::draw(seed))))
        .collect();
    let mut seeds = Vec::new();
    while let Some((seed, covered)) = candidates.iter().max_by_key(|(_, new)| new.len()).cloned() {
        seeds.push(seed);
        candidates.retain_mut(|(_, new)| {
            new.retain(|feature| !covered.contains(feature));
            !new.is_empty()
        });
    }
    seeds
}

/// Returns the replay command and the violations of a failed run, or `None` if the run passed.
fn describe_failure(report: &Report) -> Option<String> {
    let describe = || {
        format!(
            "{}\n  {}",
            scenario_replay_command(&Scenario::draw(report.seed)),
            report.violations.join("\n  ")
        )
    };
    (!report.passed()).then(describe)
}

/// Panics if any run failed, and shows the last second of the first failed run.
fn assert_all_passed(reports: &[Report]) {
    if let Some(first) = reports.iter().find(|report| !report.passed()) {
        let failed: Vec<String> = reports.iter().filter_map(describe_failure).collect();
        let trace_tail = trace_last_second(&Scenario::draw(first.seed));
        panic!(
            "the last second of seed {}:\n{trace_tail}\n{}",
            first.seed,
            failed.join("\n")
        );
    }
}

/// Runs scenarios that inject only `fault` until it takes effect, and panics if one of them fails.
///
/// A run injects only about ten faults, and some of them rarely take effect. A full volume, for
/// example, matters only if the disk must grow at that moment. The scenarios that draw `fault` most
/// often are therefore tried first.
fn takes_effect_on_its_own(fault: Fault) -> bool {
    let overrides = Overrides {
        only: Some(vec![Some(fault)]),
        fault_time: Some(Duration::from_secs(5)),
        clients: Some(2),
        keys: Some(4),
        no_follow_up: true,
        no_liveness_check: true,
        no_excess_failures: true,
        ..Overrides::default()
    };
    let mut candidates: Vec<Scenario> = (0..FULL_RUN_SEEDS)
        .map(Scenario::draw)
        .filter(|scenario| scenario.faults.contains(&fault))
        // Small stripes multiply the cost of a run.
        .filter(|scenario| scenario.stripe_bytes >= 1_000)
        .collect();
    candidates.sort_by_key(|scenario| scenario.faults.len() as u64 * scenario.fault_pause_millis);
    candidates.iter().any(|scenario| {
        println!("seed {} with only {fault}", scenario.seed);
        let report = run_passing_seed(&overrides, scenario.seed);
        coverage(&[report]).contains_key(fault.coverage_tag())
    })
}

#[test]
fn all_seeds_pass_with_full_fault_coverage() {
    let mut seeds = BTreeSet::from(REGRESSION_SEEDS);
    if is_full_run() {
        seeds.extend(0..FULL_RUN_SEEDS);
    } else {
        seeds.extend(covering_seeds());
        println!("seeds {seeds:?}");
    }
    if let Ok(first) = std::env::var("PACSVAULT_SIM_FROM") {
        let first: u64 = first.parse().expect("PACSVAULT_SIM_FROM is a number");
        seeds.extend(first..first.saturating_add(NEW_SEEDS));
    }
    let scenarios: Vec<Scenario> = seeds.into_iter().map(Scenario::draw).collect();
    let progress = Progress::new(scenarios.len() as u64);
    let reports = run_many(&scenarios, threads(), 3, &|report| {
        progress.record_run(!report.passed(), describe_failure(report).as_deref());
    });
    let table = coverage(&reports);
    for (tag, (count, seeds)) in &table {
        println!("{tag:<52} {count:>9} {seeds:>7}");
    }
    assert_all_passed(&reports);
    for fault in FAULTS {
        assert!(
            table.contains_key(fault.coverage_tag()) || takes_effect_on_its_own(fault),
            "no seed injected {fault:?}"
        );
    }
    if is_full_run() {
        assert_eq!(gaps(&table, reports.len()), Vec::<String>::new());
    }
}

/// A seed must pass, and must produce the same run on any thread, with or without tracing.
#[test]
fn same_seed_produces_identical_run() {
    // The first covering seeds have the most kinds of faults.
    let seeds = covering_seeds()
        .into_iter()
        .chain(0..)
        .zip(0..seed_count(2, 27));
    let scenarios: Vec<Scenario> = seeds.map(|(seed, _)| Scenario::draw(seed)).collect();
    let parallel = run_many(&scenarios, threads().max(2), usize::MAX, &|_| {});
    assert_all_passed(&parallel);
    for report in &parallel {
        let scenario = Scenario::draw(report.seed);
        let traced = run(&scenario, true);
        assert!(!traced.events.is_empty() && report.events.is_empty());
        assert_eq!(
            (report.hash, report.polls),
            (traced.hash, traced.polls),
            "seed {}",
            report.seed
        );
        assert_eq!(
            (&report.hits, &report.violations),
            (&traced.hits, &traced.violations),
            "seed {}",
            report.seed
        );
    }
}

/// Minimization must reduce the number of faults or their duration, and must not add clients or
/// keys. The minimized run must still detect the planted bug and must replay identically.
#[test]
fn minimized_run_reproduces_failure() {
    let initial_overrides = Overrides {
        bug: Some(PlantedBug::VolumeAcksBeforeSync),
        no_follow_up: true,
        no_liveness_check: true,
        no_excess_failures: true,
        no_packing: true,
        no_modality: true,
        ..Overrides::default()
    };
    let failing_seed = (0..BUG_DETECTION_SEEDS)
        .find(|seed| !run(&initial_overrides.draw(*seed), false).passed())
        .expect("some seed finds the planted bug");
    let runs_max = if is_full_run() { 60 } else { 8 };
    let smallest = minimize(
        failing_seed,
        &initial_overrides,
        runs_max,
        &mut |_, _, _, _| {},
    )
    .expect("the seed fails");
    assert!(smallest.runs <= runs_max);
    let original = initial_overrides.draw(failing_seed);
    let minimized = smallest.overrides.draw(failing_seed);
    assert!(
        minimized.fault_time <= original.fault_time
            && minimized.clients <= original.clients
            && minimized.keys <= original.keys
    );
    let (before, after) = smallest.fault_counts;
    assert!(
        (after, minimized.fault_time) < (before, original.fault_time),
        "{before} faults, then {after}"
    );
    let repeated = run(&minimized, false);
    assert!(!repeated.passed(), "the minimized run must fail");
    assert_eq!(
        repeated.hash, smallest.report.hash,
        "the minimized run must replay identically"
    );
}
