//! Performs a complete run: starts the workload, executes the plan, runs the final checks, and
//! writes the results.
//!
//! # Invariants
//!
//! - After the workload has started, every outcome produces a record. A failed run reports the
//!   failed checks and the command that repeats it.
//! - An interrupted run reverts its faults, stops waiting for the cluster, checks the history so
//!   far, and lists the checks that it skipped. A run with such skipped checks does not pass.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::{Context, anyhow, ensure};
use pacsvault_client::{Client, Mode};
use pacsvault_model::layout::{Layout, Profile};
use pacsvault_runtime::wall_now;
use pacsvault_testkit::{Load, LoadConfig, Operator, checks, history::Recorder};
use pacsvault_transport::TonicPeer;
use tokio::runtime::Handle;

use crate::{
    driver::{Capability, Driver, KillMode},
    interrupt::{Interrupt, Interrupted},
    limits::Limits,
    measure,
    observer::ClusterObserver,
    record::{BinaryInfo, COMPLETION_CHECK, Check, Link, Run},
    runner::{RunContext, Runner, Supervisor},
    scenario::{COMMON_CHECKS, Plan, Scenario},
    topology::Topology,
    verdict::{self, to_check},
};

/// The mode of each client session in a site. One session delegates erasure coding and placement to
/// a node, as gateways written in other programming languages do.
pub const SESSION_MODES: [Mode; 3] = [Mode::Direct, Mode::Direct, Mode::ViaNode];
/// After writing this many content bytes, the sessions write only small objects.
const WRITTEN_BYTES_MAX: u64 = 320 << 20;
/// The minimum time that the workload runs before the first fault.
const WARM_UP_MIN: Duration = Duration::from_secs(3);
/// The number of writes that must be acknowledged before the first fault.
const WARM_UP_WRITES: u64 = 20;
const WARM_UP_TIMEOUT: Duration = Duration::from_secs(60);
/// The time that the sessions have to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
/// The time that the sessions have to stop after an interrupt.
const INTERRUPTED_STOP_TIMEOUT: Duration = Duration::from_secs(3);

/// The cluster, clients and settings with which a scenario runs.
pub struct Experiment {
    /// Injects the faults.
    pub driver: Box<dyn Driver>,
    pub topology: Topology,
    /// Sends the test harness's own requests to the nodes.
    pub operator: Arc<TonicPeer>,
    /// The address of each node. It is used if the driver provides no addresses.
    pub addresses: BTreeMap<String, String>,
    /// One client for each workload session.
    pub clients: Vec<Client>,
    /// Clients in two different sites, for reads that verify stored data.
    pub readers: Vec<Client>,
    /// The certificate of the cluster's CA, for verifying receipts.
    pub ca_pem: String,
    pub runtime: Handle,
    /// The kind of network, for the report.
    pub network: String,
    /// The emulated latency between sites.
    pub site_latencies: Vec<Link>,
    /// The SHA-256 hash of the binary under test, or an empty string if the cluster is remote.
    pub sha256: String,
    /// The command line that repeats this run.
    pub command: String,
    /// A description of the nodes' failure detection and repair settings.
    pub timings: String,
    /// The recovery time limits that correspond to `timings`.
    pub limits: Limits,
    pub interrupt: Interrupt,
    /// The directory for the results and the history.
    pub output_dir: PathBuf,
}

/// The state of an experiment in progress.
struct Execution<'a> {
    experiment: &'a mut Experiment,
    context: RunContext,
    checks: Vec<Check>,
    /// The names of the checks that were skipped because of an interrupt.
    skipped_checks: Vec<String>,
    /// Descriptions of unexpected node exits.
    unexpected_exits: Vec<String>,
    run: Run,
}

impl Experiment {
    /// Runs a scenario, checks the results, and writes the record and the reports.
    ///
    /// # Errors
    /// Fails if the driver or the topology does not support the scenario, or if the results cannot
    /// be written. A failed check is not an error; it is reported in the returned [`Run`].
    pub fn run(mut self, scenario: &Scenario, seed: u64, minutes: f64) -> anyhow::Result<Run> {
        let capabilities = self.driver.capabilities();
        let missing: Vec<String> = scenario
            .required_capabilities
            .iter()
            .filter(|capability| !capabilities.contains(capability))
            .map(ToString::to_string)
            .collect();
        ensure!(
            missing.is_empty(),
            "cannot run {}: it needs to {}, which this environment does not support",
            scenario.name,
            missing.join(" and ")
        );
        scenario.check_topology(&self.topology)?;
        let plan = scenario.plan(seed, minutes, &self.topology, &capabilities);
        fs::create_dir_all(&self.output_dir)
            .with_context(|| format!("cannot create {}", self.output_dir.display()))?;
        let started_at = Instant::now();
        let observer = Arc::new(ClusterObserver::new(
            self.operator.clone(),
            started_at,
            self.runtime.clone(),
        ));
        let driver_addresses = self.driver.addresses();
        observer.set_addresses(if driver_addresses.is_empty() {
            self.addresses.clone()
        } else {
            driver_addresses
        });
        let recorder = Arc::new(Recorder::new(
            started_at,
            &self.output_dir.join("history.jsonl"),
        )?);
        let mut run = self.new_record(scenario, seed, minutes);
        let unsupported =
            scenario.missing_capabilities(seed, minutes, &self.topology, &capabilities);
        run.unsupported_faults = unsupported.iter().map(ToString::to_string).collect();
        if plan.required_capabilities().contains(&Capability::Kill)
            && self.driver.kill_mode() == KillMode::GracePeriod
        {
            run.unsupported_faults
                .push("kill nodes without a grace period".to_owned());
        }
        let stop = Arc::new(AtomicBool::new(false));
        let poller = observer.spawn_poller(stop.clone());
        // The random value of `run` separates this workload's objects from those that an earlier
        // run left in the same tenant.
        let load_config = LoadConfig {
            seed,
            run: rand::random(),
            pause_ms: 25,
            reads_percent: 46,
            large_per_mille: 0,
            bytes_max: WRITTEN_BYTES_MAX,
            attributes_bytes: 40,
        };
        let load = Load::start(
            &self.runtime,
            std::mem::take(&mut self.clients),
            &recorder,
            load_config,
        );
        let runtime = self.runtime.clone();
        let context = RunContext {
            observer,
            recorder,
            interrupt: self.interrupt.clone(),
            limits: self.limits,
            site_latencies: self.site_latencies.clone(),
            readers: self.readers.clone(),
        };
        let mut execution = Execution {
            experiment: &mut self,
            context,
            checks: Vec::new(),
            skipped_checks: Vec::new(),
            unexpected_exits: Vec::new(),
            run,
        };
        execution.execute_plan(&plan, scenario, minutes);
        execution.finish(load);
        stop.store(true, Ordering::Relaxed);
        // A poll may still be in progress. Its result is not needed.
        let _ = runtime.block_on(poller);
        execution.write_results(started_at)
    }

    /// Creates the record of a run, without any results.
    fn new_record(&self, scenario: &Scenario, seed: u64, minutes: f64) -> Run {
        Run {
            scenario: scenario.name.to_owned(),
            summary: format!(
                "{} {} {COMMON_CHECKS}",
                scenario.description, scenario.expectations
            ),
            command: self.command.clone(),
            seed,
            minutes,
            binary: BinaryInfo {
                version: String::new(),
                sha256: self.sha256.clone(),
            },
            machine: describe_machine(),
            network: self.network.clone(),
            timings: self.timings.clone(),
            nodes: self.driver.nodes(),
            site_latencies: self.site_latencies.clone(),
            started_unix_ms: wall_now().0,
            ..Run::default()
        }
    }
}

/// Returns the time after which no further step of the plan starts. The warm-up does not count
/// toward `minutes`.
fn end_ms(warm_up_ended_ms: u64, minutes: f64) -> u64 {
    let planned = Duration::from_secs_f64(minutes.clamp(0.0, 10_000.0) * 60.0);
    warm_up_ended_ms.saturating_add(u64::try_from(planned.as_millis()).unwrap_or(u64::MAX))
}

impl Execution<'_> {
    /// Records and prints the result of a check. A check that was interrupted is recorded as
    /// skipped.
    fn record_check(&mut self, name: &str, result: anyhow::Result<String>) {
        if result
            .as_ref()
            .is_err_and(|error| error.is::<Interrupted>())
        {
            return self.skipped_checks.push(name.to_owned());
        }
        let check = to_check(name, result.map_err(|error| format!("{error:#}")));
        eprintln!(
            "{} {}: {}",
            if check.passed { "  ok  " } else { "FAILED" },
            check.name,
            check.detail
        );
        self.checks.push(check);
    }

    /// Waits for the warm-up, executes the plan, and waits until all nodes are up and all data is
    /// fully redundant.
    fn execute_plan(&mut self, plan: &Plan, scenario: &Scenario, minutes: f64) {
        let warm_up_result = self.warm_up();
        self.run.profile = self
            .context
            .observer
            .layout()
            .map(|layout| describe_default_profile(&layout))
            .unwrap_or_default();
        let has_upgrades = plan.required_capabilities().contains(&Capability::Upgrade);
        let until_ms = end_ms(self.context.observer.now_ms(), minutes);
        let mut runner = Runner::new(
            &mut *self.experiment.driver,
            &self.context,
            &self.experiment.topology,
            until_ms,
        );
        let result = warm_up_result.and_then(|()| runner.run(plan));
        let fault_count = runner.faults().len();
        let repair_overlaps = runner.repair_overlaps;
        let upgrade_result = has_upgrades.then(|| runner.upgrade_remaining_nodes());
        let limits = self.context.limits;
        let nodes_up_result = runner
            .supervisor
            .wait_for_all_nodes(limits.nodes_up_timeout);
        let redundancy_result = runner
            .supervisor
            .wait_for_full_redundancy(limits.redundancy_timeout);
        let fault_records = runner.faults().to_vec();
        self.unexpected_exits
            .extend(runner.supervisor.take_unexpected_exits());
        let injection_result =
            verdict::check_faults_injected(&fault_records, scenario.main_fault_kinds);
        self.run.faults = fault_records;
        self.record_check(
            "faults were injected",
            injection_result.map_err(anyhow::Error::msg),
        );
        self.record_check(
            "expectations were met during each fault",
            result.map(|()| format!("{fault_count} faults")),
        );
        if let Some(upgrade_result) = upgrade_result {
            self.record_check("the new cluster version is active", upgrade_result);
        }
        self.record_check(
            "all nodes recovered",
            nodes_up_result.map(|()| "all nodes are up and responding".to_owned()),
        );
        self.record_check(
            "full redundancy after the faults",
            redundancy_result.map(|()| "all data meets its durability target".to_owned()),
        );
        if plan.expects_repair_overlap() {
            let overlap_result = if repair_overlaps > 0 {
                Ok(format!("{repair_overlaps} outages started during a repair"))
            } else {
                Err(anyhow!("no outage started during a repair"))
            };
            self.record_check("an outage overlapped a repair", overlap_result);
        }
    }

    /// Waits until the workload has run for `WARM_UP_MIN` and `WARM_UP_WRITES` writes have been
    /// acknowledged.
    fn warm_up(&self) -> anyhow::Result<()> {
        let started_at = Instant::now();
        loop {
            self.context.interrupt.check()?;
            let (writes, _) = self.context.recorder.served_since(0, None);
            if writes >= WARM_UP_WRITES && started_at.elapsed() >= WARM_UP_MIN {
                return Ok(());
            }
            ensure!(
                started_at.elapsed() < WARM_UP_TIMEOUT,
                "only {writes} writes were acknowledged in {} s before the first fault",
                WARM_UP_TIMEOUT.as_secs()
            );
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// Stops the workload, calculates the statistics, and runs the final checks.
    fn finish(&mut self, load: Load) {
        let runtime = self.experiment.runtime.clone();
        let until_ms = self.context.observer.now_ms();
        let interrupted = self.context.interrupt.received().is_some();
        let stop_result = runtime.block_on(load.stop(if interrupted {
            INTERRUPTED_STOP_TIMEOUT
        } else {
            STOP_TIMEOUT
        }));
        // After an interrupt, operations in progress may be abandoned, so this check does not
        // apply.
        if !interrupted {
            self.record_check(
                "all client sessions stopped cleanly",
                stop_result.map_err(anyhow::Error::msg),
            );
        }
        self.run.load_ended_ms = Some(self.context.observer.now_ms());
        let operations = self.context.recorder.samples();
        let sites = self.context.recorder.sites();
        self.run.outages = measure::outages(&operations, &sites, &self.run.faults, until_ms);
        self.run.totals = measure::totals(&operations, self.run.faults.len() as u64, 0, until_ms);
        self.check_convergence();
        match self.context.recorder.history() {
            Err(error) => self.record_check("the history was recorded", Err(error)),
            Ok(_) => self.check_client_guarantees(),
        }
        self.check_nodes();
    }

    /// Checks that no term had two leaders, and that no node panicked or exited unexpectedly during
    /// the run or its checks.
    fn check_nodes(&mut self) {
        let leaders = verdict::check_one_leader_per_term(&self.context.observer.observations());
        self.record_check(
            "at most one leader per term",
            leaders.map_err(anyhow::Error::msg),
        );
        let exits_result = self
            .experiment
            .driver
            .refresh_status()
            .and_then(|()| self.experiment.driver.take_unexpected_exits());
        let exits_known = !matches!(exits_result, Ok(None));
        match exits_result {
            Ok(exits) => self.unexpected_exits.extend(
                exits
                    .into_iter()
                    .flatten()
                    .map(|(name, cause)| format!("node {name} exited: {cause}")),
            ),
            Err(error) => self.unexpected_exits.push(format!("{error:#}")),
        }
        let exits = std::mem::take(&mut self.unexpected_exits);
        self.record_absence_check(
            "no node exited unexpectedly",
            (exits_known || !exits.is_empty()).then_some(Ok(exits)),
        );
        let panics = self.experiment.driver.panics().transpose();
        self.record_absence_check("no node panicked", panics);
    }

    /// Records a check that passes if `result` lists no problems. `None` means that the driver
    /// cannot perform the check, which is then reported as skipped.
    fn record_absence_check(&mut self, name: &str, result: Option<anyhow::Result<Vec<String>>>) {
        match result {
            None => self
                .run
                .skipped_checks
                .push(format!("{name} (cannot be determined in this environment)")),
            Some(Ok(problems)) if !problems.is_empty() => {
                self.record_check(name, Err(anyhow!(problems.join("; "))))
            }
            Some(result) => self.record_check(name, result.map(|_| "none found".to_owned())),
        }
    }

    /// Checks that the last writes become fully redundant and that the catalog replicas converge.
    fn check_convergence(&mut self) {
        let mut supervisor = Supervisor::new(&mut *self.experiment.driver, &self.context, 0);
        let redundancy_result =
            supervisor.wait_for_full_redundancy(self.context.limits.redundancy_timeout);
        self.unexpected_exits
            .extend(supervisor.take_unexpected_exits());
        self.record_check(
            "full redundancy after the last write",
            redundancy_result.map(|()| "all data meets its durability target".to_owned()),
        );
        let node_count = self.experiment.driver.nodes().len();
        let convergence_result = self.block_on_check(verdict::check_replicas_match(
            &self.context.observer,
            node_count,
        ));
        self.record_check("catalog replicas are identical", convergence_result);
    }

    /// Runs an asynchronous check until it completes or the run is interrupted.
    fn block_on_check(
        &self,
        check: impl Future<Output = Result<String, String>>,
    ) -> anyhow::Result<String> {
        self.experiment
            .runtime
            .block_on(self.context.interrupt.run_until_interrupted(check))?
            .map_err(anyhow::Error::msg)
    }

    /// Checks the history, the receipts and the stored data against the responses that the clients
    /// received.
    fn check_client_guarantees(&mut self) {
        let recorder = self.context.recorder.clone();
        let read_result =
            self.block_on_check(checks::verify_reads(&self.experiment.readers, &recorder));
        self.record_check("every acknowledged write is readable", read_result);
        let history_result = recorder
            .history()
            .and_then(|history| checks::check_history(&history).map_err(anyhow::Error::msg));
        self.record_check("the history is consistent", history_result);
        self.record_check(
            "no corrupt data or unexpected errors",
            checks::check_no_violations(&recorder).map_err(anyhow::Error::msg),
        );
        match checks::verify_receipts(&recorder, &self.experiment.ca_pem) {
            Err(reason) => self.record_check("all receipts are valid", Err(anyhow!(reason))),
            Ok((acknowledged, detail)) => {
                self.record_check("all receipts are valid", Ok(detail));
                if self
                    .experiment
                    .driver
                    .capabilities()
                    .contains(&Capability::InspectVolumes)
                {
                    let not_interrupted =
                        self.context.interrupt.check().map_err(anyhow::Error::from);
                    let shard_result = not_interrupted
                        .and_then(|()| self.experiment.driver.verify_shards(&acknowledged));
                    self.record_check(
                        "the shards on disk meet the durability target",
                        shard_result,
                    );
                }
            }
        }
    }

    /// Completes the record of the run and writes it, with the reports, to the output directory.
    fn write_results(mut self, started_at: Instant) -> anyhow::Result<Run> {
        if let Some(signal) = self
            .context
            .interrupt
            .received()
            .filter(|_| !self.skipped_checks.is_empty())
        {
            self.run.interrupted = Some(signal.to_string());
            let skipped = std::mem::take(&mut self.skipped_checks).join("; ");
            self.record_check(
                COMPLETION_CHECK,
                Err(anyhow!("{signal}; skipped checks: {skipped}")),
            );
        }
        let duration_ms = u64::try_from(started_at.elapsed().as_millis())?;
        self.run.duration_ms = duration_ms;
        let observations = self.context.observer.observations();
        let versions: BTreeSet<&str> = observations
            .iter()
            .flat_map(|observation| &observation.binary_versions)
            .map(String::as_str)
            .collect();
        self.run.binary.version = versions.into_iter().collect::<Vec<_>>().join(", ");
        self.run.samples =
            measure::samples(&self.context.recorder.samples(), &observations, duration_ms);
        self.run.leaders = self.context.observer.leader_changes();
        self.run.rejections = self.context.recorder.error_summaries();
        self.run.checks = self.checks;
        self.run.passed = self.run.checks.iter().all(|check| check.passed);
        crate::report::write(&self.run, &self.experiment.output_dir)?;
        Ok(self.run)
    }
}

/// Describes the default profile in one line.
fn describe_default_profile(layout: &Layout) -> String {
    let name = &layout.default_profile;
    let detail = |profile: &Profile| {
        format!(
            "{name}: {}, durability target {}",
            profile.code, profile.durability_target
        )
    };
    layout
        .profiles
        .get(name)
        .map_or_else(|| name.to_string(), detail)
}

/// Describes the CPU and memory of this machine in one line.
fn describe_machine() -> String {
    let read_file = |path: &str| fs::read_to_string(path).unwrap_or_default();
    let cpu_count = std::thread::available_parallelism().map_or(0, std::num::NonZero::get);
    let cpu_info = read_file("/proc/cpuinfo");
    let model = cpu_info
        .lines()
        .find_map(|line| line.strip_prefix("model name"))
        .map(|rest| rest.trim_start_matches([' ', '\t', ':']));
    let memory_info = read_file("/proc/meminfo");
    let memory_kib = memory_info
        .lines()
        .find_map(|line| line.strip_prefix("MemTotal:"))
        .and_then(|rest| rest.split_whitespace().next()?.parse::<u64>().ok());
    format!(
        "{cpu_count} × {}, {} GiB",
        model.unwrap_or("CPU"),
        memory_kib.unwrap_or(0) >> 20
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn planned_duration_excludes_warm_up() {
        assert_eq!(end_ms(40_000, 0.5), 70_000);
        assert_eq!(end_ms(3_000, 0.0), 3_000);
    }
}
