//! Runs the full simulation with many seeds, and tests its determinism and the minimization of
//! failing runs.

use std::collections::BTreeSet;

use pacsvault_chaos::{
    coverage::{FULL_COVERAGE_SEEDS, gaps},
    minimize::minimize,
    progress::Progress,
    run::{
        Report, coverage, run, run_many, run_many_with_progress, scenario_replay_command,
        trace_last_second,
    },
    scenario::{FAULTS, Fault, PlantedBug, Scenario, overrides::Overrides},
};

/// Uses mimalloc for speed, because a run makes millions of small allocations and frees them in
/// arbitrary order.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Default number of seeds, which is enough to exercise every kind of fault. `PACSVAULT_FULL=1`
/// selects enough seeds for all coverage tags, and `PACSVAULT_SIM_SEEDS` overrides both.
const SEEDS: u64 = FAULT_COVERAGE_SEEDS;
const FULL_RUN_SEEDS: u64 = FULL_COVERAGE_SEEDS as u64;
/// Number of additional seeds to run if `PACSVAULT_SIM_FROM` is nonzero, starting at that seed.
/// This lets each release test a different but reproducible range.
const ADDITIONAL_SEEDS: u64 = 100;
/// Number of seeds within which every kind of fault must occur.
const FAULT_COVERAGE_SEEDS: u64 = 200;
/// Number of seeds within which a planted bug must be found.
const BUG_DETECTION_SEEDS: u64 = 40;
/// Number of topologies: three sites of one to four nodes, two sites with a witness, and four or
/// five sites of one or two nodes.
const TOPOLOGIES: u64 = 9;
/// Number of seeds that the determinism test runs repeatedly.
const DETERMINISM_SEEDS: u64 = 3 * TOPOLOGIES;

fn threads() -> usize {
    std::thread::available_parallelism().map_or(2, usize::from)
}

fn env_number(name: &str, default: u64) -> u64 {
    match std::env::var(name) {
        Ok(text) => text
            .parse()
            .unwrap_or_else(|_| panic!("{name}={text} is not a number")),
        Err(_) => default,
    }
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
/// Some faults rarely take effect. A full volume, for example, matters only if the disk must grow
/// at that moment. Any change in timing can therefore remove them from the first seeds.
fn takes_effect_on_its_own(fault: Fault) -> bool {
    let mut candidates = (0..FULL_RUN_SEEDS)
        .map(Scenario::draw)
        .filter(|scenario| scenario.faults.contains(&fault))
        .map(|mut scenario| {
            scenario.disabled_faults = &scenario.faults - &BTreeSet::from([fault]);
            scenario
        });
    candidates.any(|scenario| {
        let reports = [run(&scenario, false)];
        assert_all_passed(&reports);
        coverage(&reports).contains_key(fault.coverage_tag())
    })
}

#[test]
fn all_seeds_pass_with_full_fault_coverage() {
    // This test occupies every core for minutes. Its time is simulated, so it can safely run at a
    // lower priority than tests with real timeouts.
    rustix::process::nice(5).expect("lowering the priority needs no privileges");
    let default_seeds = if env_number("PACSVAULT_FULL", 0) == 0 {
        SEEDS
    } else {
        FULL_RUN_SEEDS
    };
    let seeds = env_number("PACSVAULT_SIM_SEEDS", default_seeds);
    let from = env_number("PACSVAULT_SIM_FROM", 0);
    let additional = if from == 0 {
        0..0
    } else {
        from..from.saturating_add(ADDITIONAL_SEEDS)
    };
    println!("seeds 0 to {seeds}, and {additional:?}");
    let mut all_seeds: BTreeSet<u64> = (0..seeds).chain(additional).collect();
    if seeds == SEEDS {
        // `same_seed_produces_identical_run` already requires these seeds to pass. A larger batch
        // still runs them, because its coverage requirements count them.
        for scenario in scenarios_per_topology() {
            all_seeds.remove(&scenario.seed);
        }
    }
    let scenarios: Vec<Scenario> = all_seeds.into_iter().map(Scenario::draw).collect();
    let progress = Progress::new(scenarios.len() as u64);
    let reports = run_many_with_progress(&scenarios, threads(), 3, &|report| {
        progress.record_run(!report.passed(), describe_failure(report).as_deref());
    });
    let table = coverage(&reports);
    for (tag, (count, seeds)) in &table {
        println!("{tag:<52} {count:>9} {seeds:>7}");
    }
    assert_all_passed(&reports);
    if seeds >= FAULT_COVERAGE_SEEDS {
        for fault in FAULTS {
            assert!(
                table.contains_key(fault.coverage_tag()) || takes_effect_on_its_own(fault),
                "no seed injected {fault:?}"
            );
        }
    }
    if reports.len() >= FULL_COVERAGE_SEEDS {
        assert_eq!(gaps(&table, reports.len()), Vec::<String>::new());
    }
}

/// Returns the same number of scenarios for each topology.
fn scenarios_per_topology() -> Vec<Scenario> {
    let mut counts = std::collections::BTreeMap::new();
    let is_within_quota = |scenario: &Scenario| {
        let count: &mut u64 = counts
            .entry((scenario.sites, scenario.witness, scenario.nodes_per_site))
            .or_default();
        *count += 1;
        *count <= DETERMINISM_SEEDS / TOPOLOGIES
    };
    let chosen: Vec<Scenario> = (0..600)
        .map(Scenario::draw)
        .filter(is_within_quota)
        .collect();
    assert_eq!(
        chosen.len() as u64,
        DETERMINISM_SEEDS,
        "every topology must be represented"
    );
    chosen
}

/// A seed must pass, and must produce the same run on any thread, with or without tracing.
#[test]
fn same_seed_produces_identical_run() {
    let scenarios = scenarios_per_topology();
    let parallel = run_many(&scenarios, threads().max(2), usize::MAX);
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
    let repeated = run_many(&scenarios[..6], 1, usize::MAX);
    for report in &repeated {
        let before = parallel
            .iter()
            .find(|other| other.seed == report.seed)
            .map(|other| other.hash);
        assert_eq!(Some(report.hash), before, "seed {}", report.seed);
    }
}

/// Minimization must reduce the number of faults or their duration, and must not add clients or
/// keys. The minimized run must still detect the planted bug and must replay identically.
#[test]
fn minimized_run_reproduces_failure() {
    let initial_overrides = Overrides {
        bug: Some(PlantedBug::VolumeAcksBeforeSync),
        ..Overrides::default()
    };
    let failing_seed = (0..BUG_DETECTION_SEEDS)
        .find(|seed| !run(&initial_overrides.draw(*seed), false).passed())
        .expect("some seed finds the planted bug");
    let smallest = minimize(failing_seed, &initial_overrides, 60, &mut |_, _, _, _| {})
        .expect("the seed fails");
    assert!(smallest.runs <= 60);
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
