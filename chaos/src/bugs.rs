//! Verifies the simulator's checks by requiring them to detect each planted bug within a bounded
//! number of seeds.
//!
//! A detection counts only if the same seed passes without the bug. If a bug is no longer detected,
//! a check or the workload has become too weak. Strengthen the check or the workload, and do not
//! raise a bound without recording the reason.

use std::{
    fmt,
    sync::atomic::{AtomicUsize, Ordering},
};

use crate::{
    run::run,
    scenario::{
        ExcessFailure, Fault, FollowUp, HealthTrial, PersistentFailure, PlantedBug, Scenario,
        overrides::Overrides, planted_bugs,
    },
};

/// The conditions under which a planted bug must be detected.
#[derive(Clone, Copy)]
struct DetectionBound {
    /// The number of applicable seeds, counted from seed 0, within which the bug must be detected.
    /// This is several times the number currently needed, because a change to the code can alter
    /// the run that each seed produces.
    seeds: u64,
    /// Text that the violation must contain, which ensures that the intended check detects the bug.
    /// Empty if any check is acceptable.
    expected_text: &'static str,
    /// Selects the scenarios in which the bug can have an effect.
    applies_to: fn(&Scenario) -> bool,
    /// The health trial that each seed runs instead of its usual phases.
    health_trial: Option<HealthTrial>,
    /// Whether each seed runs the isolation trial instead of its usual phases.
    isolation_trial: bool,
}

const fn within_seeds(seeds: u64, expected_text: &'static str) -> DetectionBound {
    DetectionBound {
        seeds,
        expected_text,
        applies_to: |_| true,
        health_trial: None,
        isolation_trial: false,
    }
}

const fn in_health_trial(trial: HealthTrial, expected_text: &'static str) -> DetectionBound {
    DetectionBound {
        health_trial: Some(trial),
        ..within_seeds(12, expected_text)
    }
}

const fn in_isolation_trial(expected_text: &'static str) -> DetectionBound {
    DetectionBound {
        isolation_trial: true,
        // Small clusters are faster, and a site must need the cache to have enough shards.
        applies_to: |scenario| {
            scenario.nodes_per_site == 1
                && scenario.profile.code.total().div_ceil(scenario.sites)
                    < scenario.profile.code.data()
        },
        ..within_seeds(12, expected_text)
    }
}

const fn while_packing(expected_text: &'static str) -> DetectionBound {
    DetectionBound {
        applies_to: packs_in_small_cluster,
        ..within_seeds(20, expected_text)
    }
}

/// The bound for bugs that are not listed in [`BOUNDS`].
const DEFAULT_BOUND: DetectionBound = within_seeds(40, "");

/// Bugs that a specific check must detect, that only some scenarios expose, or that need a
/// different number of seeds.
const BOUNDS: &[(&str, DetectionBound)] = &[
    (
        "delete-on-wrong-authority",
        within_seeds(40, "deletes without a log entry"),
    ),
    ("fence-ignored", within_seeds(400, "fenced before")),
    (
        "gc-skips-orphans",
        DetectionBound {
            applies_to: tests_garbage_collection,
            ..within_seeds(20, "was never garbage collected")
        },
    ),
    (
        "leader-clock-only",
        DetectionBound {
            applies_to: has_large_clock_error,
            ..within_seeds(20, "")
        },
    ),
    (
        "lost-data-not-found",
        DetectionBound {
            applies_to: replaces_excess_volumes,
            ..within_seeds(20, "excess failures")
        },
    ),
    ("member-acked-without-shards", within_seeds(100, "")),
    (
        "no-leader-transfer",
        DetectionBound {
            applies_to: cuts_a_link,
            ..within_seeds(60, "although another node reaches all survivors")
        },
    ),
    (
        "node-acks-unwritten",
        within_seeds(40, "reported as durable on volume"),
    ),
    ("placement-id-cache-only", within_seeds(40, "diverged")),
    ("poison-ignored", within_seeds(150, "had failed")),
    ("relocate-unverified", within_seeds(250, "")),
    // This bug is excluded from the search. It applies a relocation without comparing the stripe's
    // current placement with the expected one. A late relocation then overwrites the placement, but
    // with locations where the shards are durable, and its `not_after` deadline prevents it from
    // referring to garbage-collected shards. The comparison therefore only saves work and adds a
    // second safeguard. Try this bug again whenever a check is added.
    ("relocate-without-compare", within_seeds(0, "")),
    ("retry-drops-unknown-outcome", within_seeds(200, "")),
    (
        "scrub-ignores-corruption",
        DetectionBound {
            applies_to: relies_on_background_scrub,
            ..within_seeds(20, "did not heal")
        },
    ),
    (
        "shortage-fails-volume",
        DetectionBound {
            applies_to: |scenario| scenario.has_fault(Fault::Shortage),
            ..within_seeds(20, "never failed")
        },
    ),
    ("stale-durability-cache", within_seeds(40, "diverged")),
    ("stale-not-found", within_seeds(60, "no order of")),
    (
        "tombstones-ignored",
        within_seeds(40, "which was deleted before"),
    ),
    ("unverified-read", within_seeds(250, "")),
    ("write-window-ignored", within_seeds(40, "had expired")),
    (
        "gateway-hides-problems",
        in_health_trial(HealthTrial::OutdatedKeyring, "clients have been impaired"),
    ),
    (
        "no-failover",
        in_health_trial(HealthTrial::StalledLog, "not routed around"),
    ),
    (
        "probes-slow-down",
        in_health_trial(HealthTrial::NoFault, "did not stay OK"),
    ),
    (
        "stall-never-cleared",
        in_health_trial(HealthTrial::StalledVolume, "did not return to OK"),
    ),
    (
        "warnings-omitted",
        in_health_trial(HealthTrial::StalledVolume, "does not name"),
    ),
    (
        "cache-keeps-erased",
        in_isolation_trial("complete too early: the cache"),
    ),
    (
        "journal-acks-before-sync",
        in_isolation_trial("is not recorded"),
    ),
    (
        "activation-below-target",
        while_packing("activated below its durability target"),
    ),
    (
        "activation-unverified",
        while_packing("activated without verification"),
    ),
    (
        "deleted-member-returns",
        DetectionBound {
            applies_to: |scenario| {
                packs_in_small_cluster(scenario)
                    && scenario.packing.has_trash
                    && scenario.packing.purge_per_mille == 0
            },
            ..while_packing("no order of")
        },
    ),
    (
        "invalid-pack-activated",
        DetectionBound {
            applies_to: |scenario| {
                packs_in_small_cluster(scenario) && scenario.has_fault(Fault::FaultyPacker)
            },
            ..while_packing("activated despite a defect")
        },
    ),
    (
        "live-pack-freed",
        DetectionBound {
            applies_to: |scenario| packs_in_small_cluster(scenario) && !scenario.packing.has_trash,
            ..while_packing("deletes without a log entry")
        },
    ),
    (
        "release-at-prepare",
        while_packing("deletes without a log entry"),
    ),
];

/// Whether the scenario packs promptly and has few nodes. Such runs are fast enough for the standard
/// test suite to search them.
fn packs_in_small_cluster(scenario: &Scenario) -> bool {
    scenario.packing.has_short_idle_time() && scenario.sites == 3 && scenario.nodes_per_site == 1
}

/// Whether a link remains cut after the fault phase.
fn cuts_a_link(scenario: &Scenario) -> bool {
    scenario.excess_failure.is_none()
        && matches!(
            scenario.persistent_failure,
            Some(PersistentFailure::LinkCut | PersistentFailure::SitesCut)
        )
}

fn has_large_clock_error(scenario: &Scenario) -> bool {
    scenario.excess_failure.is_none() && scenario.has_fault(Fault::LargeClockError)
}

fn replaces_excess_volumes(scenario: &Scenario) -> bool {
    matches!(
        scenario.excess_failure,
        Some(ExcessFailure::ReplaceSites | ExcessFailure::OneMachineTooMany)
    )
}

fn tests_garbage_collection(scenario: &Scenario) -> bool {
    scenario.excess_failure.is_none() && scenario.follow_up == FollowUp::GarbageCollection
}

/// Whether data at rest is corrupted and the nodes must detect it without a scrub by the operator.
fn relies_on_background_scrub(scenario: &Scenario) -> bool {
    scenario.excess_failure.is_none()
        && scenario.follow_up == FollowUp::BitRot
        && !scenario.operator_scrubs
}

/// The result of the search for one bug. See "Planted bugs" in `docs/internals/simulation.md`.
#[derive(Debug, Clone)]
pub struct BugSearchResult {
    pub bug: PlantedBug,
    /// The first seed that detected the bug, plus one. `None` if the bug was not detected.
    pub seeds_to_detect: Option<u64>,
    /// The violation that revealed the bug, or the reason why the detection does not count. Empty
    /// if no seed produced the expected violation.
    pub violation: String,
}

impl fmt::Display for BugSearchResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seeds = self
            .seeds_to_detect
            .map_or_else(|| "not found".to_owned(), |seeds| seeds.to_string());
        write!(
            f,
            "| `{}` | {seeds} | {} |",
            self.bug,
            summarize(&self.violation)
        )
    }
}

/// Shortens a violation for display and elides its IDs and numbers.
fn summarize(violation: &str) -> String {
    let elide_number = |word: &str| {
        if word.chars().any(|c| c.is_ascii_digit()) {
            "…".to_owned()
        } else {
            word.to_owned()
        }
    };
    let mut words: Vec<String> = violation.split_whitespace().map(elide_number).collect();
    words.dedup();
    let mut text = words.join(" ");
    if let Some((cut, _)) = text.char_indices().nth(110) {
        text.truncate(cut);
        text.push('…');
    }
    text.replace('|', "/")
}

/// Searches for `bugs` on `threads` threads, and returns whether all were detected. An empty list
/// selects every bug with a nonzero bound.
///
/// `seeds` overrides each bug's own bound. `on_result` is called from a worker thread when a search
/// finishes.
pub fn search(
    bugs: &[PlantedBug],
    seeds: Option<u64>,
    threads: usize,
    on_result: &(dyn Fn(&BugSearchResult) + Sync),
) -> bool {
    let is_searched = |bug: &PlantedBug| bound_for(*bug).seeds > 0;
    let bugs = if bugs.is_empty() {
        planted_bugs().into_iter().filter(is_searched).collect()
    } else {
        bugs.to_vec()
    };
    let next = AtomicUsize::new(0);
    let missed = AtomicUsize::new(0);
    std::thread::scope(|scope| {
        for _ in 0..threads.max(1) {
            scope.spawn(|| {
                while let Some(bug) = bugs.get(next.fetch_add(1, Ordering::Relaxed)) {
                    let result = search_one(*bug, seeds);
                    missed.fetch_add(
                        usize::from(result.seeds_to_detect.is_none()),
                        Ordering::Relaxed,
                    );
                    on_result(&result);
                }
            });
        }
    });
    missed.into_inner() == 0
}

fn bound_for(bug: PlantedBug) -> DetectionBound {
    let name = bug.to_string();
    BOUNDS
        .iter()
        .find(|(listed, _)| *listed == name)
        .map_or(DEFAULT_BOUND, |(_, bound)| *bound)
}

fn search_one(bug: PlantedBug, seeds: Option<u64>) -> BugSearchResult {
    let DetectionBound {
        seeds: default_seeds,
        expected_text,
        applies_to,
        health_trial,
        isolation_trial,
    } = bound_for(bug);
    let overrides = Overrides {
        health_trial,
        isolation_trial,
        ..Overrides::default()
    };
    let scenarios = (0..u64::MAX)
        .map(|seed| overrides.draw(seed))
        .filter(applies_to);
    for baseline in
        scenarios.take(usize::try_from(seeds.unwrap_or(default_seeds)).unwrap_or(usize::MAX))
    {
        let with_bug = Scenario {
            bug: Some(bug),
            ..baseline.clone()
        };
        let violations = run(&with_bug, false).violations;
        let Some(violation) = violations
            .into_iter()
            .find(|violation| violation.contains(expected_text))
        else {
            continue;
        };
        let baseline_report = run(&baseline, false);
        return match baseline_report.violations.first() {
            None => BugSearchResult {
                bug,
                seeds_to_detect: Some(baseline.seed + 1),
                violation,
            },
            Some(failure) => BugSearchResult {
                bug,
                seeds_to_detect: None,
                violation: format!(
                    "seed {} also fails without the bug: {failure}",
                    baseline.seed
                ),
            },
        };
    }
    BugSearchResult {
        bug,
        seeds_to_detect: None,
        violation: String::new(),
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn every_bound_names_an_existing_bug() {
        let built_in = planted_bugs();
        let has_patch = |name| {
            Path::new(env!("CARGO_MANIFEST_DIR"))
                .join("bugs")
                .join(format!("{name}.patch"))
                .exists()
        };
        for (name, _) in BOUNDS {
            assert!(
                has_patch(name) || built_in.iter().any(|bug| bug.to_string() == *name),
                "{name}"
            );
        }
    }
}
