//! Runs the scenario of one seed and reports the result.
//!
//! After the cluster has formed, a run has a fault phase and then a recovery phase without new
//! faults. Every run produces a report: a panic in the harness or a stuck run is reported as a
//! violation.

use std::{
    collections::BTreeMap,
    panic::{AssertUnwindSafe, catch_unwind},
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use pacsvault_model::{catalog::command::GovernanceCommand, policy::Policy, wire::v1};
use parking_lot::Mutex;

use crate::{
    checks::{
        durability::monitor_durability,
        packs::check_activations,
        replicas::monitor_digests,
        workload::{RunStats, Workload},
    },
    clients::{start_clients, start_modality},
    cluster::Cluster,
    exec::{ProcessId, Sim, panic_message},
    faults::Nemesis,
    probes,
    scenario::{Scenario, overrides::Overrides},
    trace::{self, Event},
    trials::{
        health, isolation, object_storage, requests::read_after_corruption, run_final_trials,
        self_healing,
    },
};

/// The maximum number of violations reported per seed. Later violations are dropped, because the
/// earliest ones are the most useful.
const VIOLATIONS_MAX: usize = 32;
const VIOLATIONS_PER_KIND_MAX: usize = 3;
/// How often the policy is proposed. The leader of a new cluster can still change.
const POLICY_ATTEMPTS_MAX: usize = 40;

/// The result of one run.
#[derive(Debug, Clone)]
pub struct Report {
    pub seed: u64,
    /// The trace hash, a digest of every decision made during the run.
    pub hash: u64,
    /// The violations that were detected. Empty if the run passed.
    pub violations: Vec<String>,
    /// How often each coverage tag was recorded.
    pub hits: BTreeMap<&'static str, u64>,
    /// Statistics of the client workload.
    pub stats: RunStats,
    /// The virtual duration of the run.
    pub elapsed: Duration,
    /// The number of task polls.
    pub polls: u64,
    /// The recorded events. Empty unless tracing was enabled.
    pub events: Vec<Event>,
}

impl Report {
    pub fn passed(&self) -> bool {
        self.violations.is_empty()
    }
}

/// Classifies a violation by its leading words, ignoring numbers, IDs and names.
pub fn violation_kind(violation: &str) -> String {
    let is_plain_word = |word: &&str| {
        word.bytes()
            .all(|byte| byte.is_ascii_lowercase() || b",.;'".contains(&byte))
    };
    let text = violation.split(": ").next().unwrap_or(violation);
    text.split_whitespace()
        .filter(is_plain_word)
        .take(8)
        .collect::<Vec<_>>()
        .join(" ")
}

/// Keeps the first violations of each kind, so that a repeated one does not hide the others.
fn limit_violations(violations: &mut Vec<String>) {
    let mut counts: BTreeMap<String, usize> = BTreeMap::new();
    violations.retain(|violation| {
        let count = counts.entry(violation_kind(violation)).or_default();
        *count += 1;
        *count <= VIOLATIONS_PER_KIND_MAX
    });
    violations.truncate(VIOLATIONS_MAX);
}

/// Runs one scenario. If `trace` is set, the report includes the events of the run.
pub fn run(scenario: &Scenario, trace: bool) -> Report {
    let sim = Sim::new(scenario.seed);
    if trace {
        sim.enable_tracing();
    }
    probes::listen();
    let cluster = Cluster::new(&sim, scenario.clone());
    let workload = Workload::new(Arc::clone(&cluster));
    sim.hit(match (scenario.witness, scenario.nodes_per_site) {
        (true, _) => "topology: two sites of 3 nodes and a witness",
        (false, 1) => "topology: three sites of 1 node",
        (false, 2) => "topology: three sites of 2 nodes",
        (false, _) => "topology: three sites of 3 nodes",
    });
    let outcome = catch_unwind(AssertUnwindSafe(|| {
        sim.block_on(run_phases(Arc::clone(&workload)))
    }));
    check_activations(&workload);
    workload.check_history();
    let mut violations = workload.with_model(|model| model.violations.clone());
    if let Err(payload) = outcome {
        violations.push(format!(
            "the run aborted: {}",
            panic_message(payload.as_ref())
        ));
    }
    violations.extend(
        sim.panics()
            .into_iter()
            .map(|(process, text)| format!("a task of {process:?} panicked: {text}")),
    );
    limit_violations(&mut violations);
    let report = Report {
        seed: scenario.seed,
        hash: sim.trace_hash(),
        violations,
        hits: sim.hits(),
        stats: workload.stats(),
        elapsed: sim.now(),
        polls: sim.polls(),
        events: sim.take_events(),
    };
    cluster.shutdown();
    sim.shutdown();
    report
}

async fn run_phases(workload: Arc<Workload>) {
    let cluster = Arc::clone(&workload.cluster);
    let sim = cluster.sim.clone();
    let nemesis = Nemesis::new(&cluster);
    sim.phase("initialization");
    if let Err(error) = cluster.initialize().await {
        workload.report_violation(error);
        return;
    }
    if let Some(kind) = cluster.scenario.health_trial {
        return health::run_trial(&workload, &nemesis, kind).await;
    }
    if let Some(kind) = cluster.scenario.healing_trial {
        return Box::pin(self_healing::run_trial(&workload, &nemesis, kind)).await;
    }
    if let Some(variant) = cluster.scenario.isolation_trial {
        return Box::pin(isolation::run_trial(&workload, &nemesis, variant)).await;
    }
    if let Some(variant) = cluster.scenario.object_storage_trial {
        return Box::pin(object_storage::run_trial(&workload, &nemesis, variant)).await;
    }
    sim.spawn(
        ProcessId::HARNESS,
        Box::pin(monitor_digests(Arc::clone(&workload))),
    );
    sim.spawn(
        ProcessId::HARNESS,
        Box::pin(monitor_durability(Arc::clone(&workload))),
    );
    if cluster.scenario.operator_scrubs {
        // These reads make the nodes notice corrupt shards. The reads are omitted when the operator
        // does not scrub, because the nodes must then detect the damage themselves.
        sim.spawn(
            ProcessId::HARNESS,
            Box::pin(read_after_corruption(Arc::clone(&workload))),
        );
    }
    if cluster.scenario.is_fault_free() {
        sim.spawn(
            ProcessId::HARNESS,
            Box::pin(Arc::clone(&workload).record_settling_time()),
        );
    }
    let packing = &cluster.scenario.packing;
    if packing.has_trash && !enable_trash(&cluster).await {
        return workload.report_violation("the new cluster does not accept a policy");
    }
    while !cluster.scenario.starts_with_one_voter() && cluster.voter_count() < 3 {
        sim.wait(Duration::from_millis(200)).await;
    }
    let mut until = sim.now() + cluster.scenario.fault_time;
    let mut clients = Vec::new();
    if packing.has_modality {
        until += packing.warm_up;
        clients.push(start_modality(&workload, until));
        sim.wait(packing.warm_up).await;
    }
    sim.phase("faults");
    clients.extend(start_clients(&workload, until));
    Arc::clone(&nemesis).run(until).await;
    let remaining = until.saturating_sub(sim.now());
    sim.wait(remaining).await;
    for client in clients {
        // An error means that the client task was dropped, so it has also finished.
        let _ = client.await;
    }
    run_final_trials(&workload, &nemesis).await;
}

/// Stores the development policy, because a cluster without a stored policy has no trash. Returns
/// whether that succeeded.
async fn enable_trash(cluster: &Cluster) -> bool {
    // The default limits depend on the capacity, which faults can reduce to almost nothing.
    let tenant = v1::TenantPolicy {
        name: "main".into(),
        max_trash_bytes: Some(0),
        max_sender_bytes_per_day: Some(0),
        ..Default::default()
    };
    let message = v1::Policy {
        tenants: vec![tenant],
        ..Policy::development().message().clone()
    };
    let policy: Policy = message.try_into().expect("the policy is valid");
    for _ in 0..POLICY_ATTEMPTS_MAX {
        cluster
            .propose_to_leader(GovernanceCommand::SetPolicy(policy.clone()).into())
            .await;
        if cluster
            .newest_replica()
            .is_some_and(|replica| replica.policy().message().version > 0)
        {
            return true;
        }
        cluster.sim.wait(Duration::from_millis(250)).await;
    }
    false
}

/// Runs scenarios on `threads` threads, with one simulation per thread at a time. Stops early after
/// `failures_max` failing seeds. The reports are sorted by seed. `on_report` is called from a worker
/// thread as each run finishes.
pub fn run_many(
    scenarios: &[Scenario],
    threads: usize,
    failures_max: usize,
    on_report: &(dyn Fn(&Report) + Sync),
) -> Vec<Report> {
    let next = AtomicU64::new(0);
    let reports: Mutex<Vec<Report>> = Mutex::default();
    std::thread::scope(|scope| {
        for _ in 0..threads.max(1) {
            scope.spawn(|| {
                loop {
                    let index =
                        usize::try_from(next.fetch_add(1, Ordering::Relaxed)).unwrap_or(usize::MAX);
                    let Some(scenario) = scenarios.get(index) else {
                        return;
                    };
                    let report = run(scenario, false);
                    on_report(&report);
                    let mut reports = reports.lock();
                    reports.push(report);
                    if reports.iter().filter(|report| !report.passed()).count() >= failures_max {
                        next.store(u64::MAX / 2, Ordering::Relaxed);
                    }
                }
            });
        }
    });
    let mut reports = reports.into_inner();
    reports.sort_by_key(|report| report.seed);
    reports
}

/// Replays a failing scenario with tracing, and returns the trace of the last second before its
/// first violation.
pub fn trace_last_second(scenario: &Scenario) -> String {
    trace::tail(&run(scenario, true).events)
}

/// Returns the command that replays `scenario`.
pub fn scenario_replay_command(scenario: &Scenario) -> String {
    replay_command(
        scenario.seed,
        &Overrides {
            bug: scenario.bug,
            health_trial: scenario.health_trial,
            healing_trial: scenario.healing_trial,
            isolation_trial: scenario.isolation_trial.is_some(),
            object_storage_trial: scenario.object_storage_trial.is_some(),
            ..Overrides::default()
        },
    )
}

/// Returns the command that replays `seed` with `overrides`.
pub fn replay_command(seed: u64, overrides: &Overrides) -> String {
    format!(
        "cargo xtask sim --seed {seed}{overrides} --trace   # at commit {}",
        git_commit()
    )
}

/// Returns the Git commit of the checkout, followed by `+` if tracked files are modified. A seed
/// reproduces a run only on the same source.
pub fn git_commit() -> String {
    let git = |arguments: &[&str]| {
        let output = Command::new("git")
            .current_dir(env!("CARGO_MANIFEST_DIR"))
            .args(arguments)
            .output()
            .ok()?;
        output
            .status
            .success()
            .then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
    };
    let Some(head) = git(&["rev-parse", "--short=12", "HEAD"]) else {
        return "unknown".to_owned();
    };
    let is_modified = git(&["status", "--porcelain", "--untracked-files=no"])
        .is_some_and(|list| !list.is_empty());
    if is_modified { head + "+" } else { head }
}

/// Returns, for each coverage tag, its total count and the number of runs that recorded it.
pub fn coverage(reports: &[Report]) -> BTreeMap<&'static str, (u64, u64)> {
    let mut table: BTreeMap<&'static str, (u64, u64)> = BTreeMap::new();
    for (tag, count) in reports.iter().flat_map(|report| &report.hits) {
        let (total_count, run_count) = table.entry(tag).or_default();
        *total_count += count;
        *run_count += 1;
    }
    table
}
