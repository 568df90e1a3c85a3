//! Executes a plan step by step, and checks the expectations of each step during and after its
//! faults.
//!
//! The runner uses a [`Supervisor`] to wait for the cluster, and a fault injector that owns the
//! active faults.
//!
//! # Invariants
//!
//! If a step fails or is interrupted, the runner attempts to revert every active fault before it
//! returns.

mod active;
mod evidence;
mod injector;
mod procedures;
mod slow_readers;
mod supervisor;
#[cfg(test)]
mod tests;

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use anyhow::{Context, anyhow, bail, ensure};
use futures::{StreamExt, stream};
use pacsvault_checker::CallResult;
use pacsvault_client::Client;
use pacsvault_model::catalog::command::COMMANDS_VERSION;
use pacsvault_testkit::session::Session;

pub use self::supervisor::{RunContext, Supervisor};
use self::{
    injector::FaultInjector,
    supervisor::{degraded_reason, excess_unreadable},
};
use crate::{
    driver::Driver,
    interrupt::Interrupted,
    record::FaultRecord,
    scenario::{
        Plan, Step,
        plan::{Expectation, Fault, FaultTarget, Recovery, SecondaryFault, Trigger},
    },
    topology::Topology,
};

/// The minimum duration of a fault that overlaps a repair.
const REPAIR_OVERLAP_MIN: Duration = Duration::from_secs(1);
/// The maximum number of versions that `verify_readable` reads.
const TEST_READS_MAX: usize = 300;
const TEST_READ_CONCURRENCY: usize = 6;
/// The session number of the reads in `verify_readable`. It is far above the session numbers of the
/// workload.
const TEST_READ_SESSION: u64 = 2_000_000;

/// Executes plans.
pub struct Runner<'a> {
    /// Waits for the cluster under test and watches for interrupts and node exits.
    pub supervisor: Supervisor<'a>,
    /// The number of faults that started during a repair.
    pub repair_overlaps: usize,
    injector: FaultInjector,
    readers: Vec<Client>,
}

impl<'a> Runner<'a> {
    /// Creates a runner that starts no further step after `until_ms`.
    pub fn new(
        driver: &'a mut dyn Driver,
        context: &RunContext,
        topology: &Topology,
        until_ms: u64,
    ) -> Self {
        Self {
            supervisor: Supervisor::new(driver, context, until_ms),
            repair_overlaps: 0,
            injector: FaultInjector::new(context, topology),
            readers: context.readers.clone(),
        }
    }

    /// Returns the records of all faults so far.
    pub fn faults(&self) -> &[FaultRecord] {
        self.injector.records()
    }

    /// Executes steps until the plan ends or the time is up. The time limit applies only after the
    /// first fault.
    ///
    /// # Errors
    /// Returns the first violated expectation, or [`Interrupted`]. The runner first attempts to
    /// revert all faults, and the error also reports a failure to do so.
    pub fn run(&mut self, plan: &Plan) -> anyhow::Result<()> {
        for step in &plan.steps {
            if self.supervisor.is_time_up() && !self.faults().is_empty() {
                break;
            }
            if let Some(reason) = self
                .injector
                .skip_reason(&*self.supervisor.driver, &step.fault)
            {
                self.supervisor.log(&format!(
                    "skipped \"{}\": {reason}",
                    step.fault.describe(&step.target.to_string())
                ));
                continue;
            }
            if let Err(error) = self.run_step(step) {
                if !error.is::<Interrupted>() {
                    self.supervisor.log(&format!("FAILED {error:#}"));
                }
                return match self.injector.revert_all(&mut self.supervisor) {
                    Err(revert_error) if !revert_error.is::<Interrupted>() => Err(anyhow!(
                        "{error:#}; some faults could not be reverted: {revert_error:#}"
                    )),
                    Ok(()) | Err(_) => Err(error),
                };
            }
        }
        Ok(())
    }

    /// Upgrades the nodes that still run the previous release, one at a time, and waits until the
    /// new cluster version is active.
    ///
    /// # Errors
    /// Fails if a node does not come back or the cluster version does not change.
    pub fn upgrade_remaining_nodes(&mut self) -> anyhow::Result<String> {
        for name in self.supervisor.driver.outdated_nodes() {
            self.injector.inject(
                &mut self.supervisor,
                &Fault::Upgrade,
                &FaultTarget::Node(name),
            )?;
            self.injector.revert_all(&mut self.supervisor)?;
            self.supervisor
                .wait_for_all_nodes(self.supervisor.limits.nodes_up_timeout)?;
        }
        let from_ms = self.supervisor.observer.now_ms();
        let observer = self.supervisor.observer.clone();
        self.supervisor.wait_until(
            self.supervisor.limits.nodes_up_timeout,
            &format!("cluster version {COMMANDS_VERSION} to become active"),
            || {
                let version = observer
                    .since(from_ms)
                    .last()
                    .map(|observation| observation.cluster_version);
                (version != Some(COMMANDS_VERSION))
                    .then(|| format!("the active version is {}", version.unwrap_or(0)))
            },
        )?;
        Ok(format!("cluster version {COMMANDS_VERSION}"))
    }

    /// Injects the faults of `step`, checks its expectation, reverts the faults, and waits for the
    /// cluster to recover.
    fn run_step(&mut self, step: &Step) -> anyhow::Result<()> {
        self.supervisor.sleep(step.delay)?;
        let started_ms = self.supervisor.observer.now_ms();
        let started_us = self.supervisor.recorder.now_us();
        let was_fully_redundant =
            degraded_reason(&self.supervisor.observer.observations()).is_none();
        self.injector
            .inject(&mut self.supervisor, &step.fault, &step.target)?;
        if step.expectation == Expectation::NoWritesAcked
            && self.supervisor.driver.traffic().is_none()
        {
            // Without traffic counters, the partition is known to be active only after its effect
            // has been observed.
            self.injector.verify_effects(&mut self.supervisor)?;
        }
        let active_since = Instant::now();
        let active_since_us = self.supervisor.recorder.now_us();
        let mut secondary_faults: Vec<_> = step.secondary.iter().collect();
        secondary_faults.sort_by_key(|secondary| secondary.delay);
        for secondary in secondary_faults {
            self.supervisor.sleep(
                (secondary.delay.min(step.duration)).saturating_sub(active_since.elapsed()),
            )?;
            self.inject_secondary(secondary)?;
        }
        self.supervisor
            .sleep(step.duration.saturating_sub(active_since.elapsed()))?;
        self.injector.verify_effects(&mut self.supervisor)?;
        let description = step.fault.describe(&step.target.to_string());
        let quorum_sites = self.sites_with_quorum();
        match step.expectation {
            Expectation::Available => {
                // Only operations that start from now on show that the cluster is available during
                // the fault.
                self.supervisor.wait_for_service(
                    self.supervisor.recorder.now_us(),
                    &quorum_sites,
                    &format!("during fault \"{description}\""),
                )?;
                self.verify_small_reads()
                    .with_context(|| format!("during fault \"{description}\""))?;
                self.supervisor
                    .check_service_gaps(started_ms, &quorum_sites, &description)?;
                if was_fully_redundant {
                    self.verify_readable(&description)?;
                }
            }
            Expectation::NoWritesAcked => {
                let acked = self
                    .supervisor
                    .recorder
                    .acked_within(active_since_us, self.supervisor.recorder.now_us());
                if acked > 0 {
                    bail!(
                        "{acked} writes or deletions were acknowledged although no site had a \
                         quorum"
                    );
                }
            }
            Expectation::Unconstrained => {}
        }
        self.injector.revert_all(&mut self.supervisor)?;
        let reverted_ms = self.supervisor.observer.now_ms();
        let reverted_us = self.supervisor.recorder.now_us();
        let all_sites = self.supervisor.recorder.sites();
        self.supervisor.wait_for_service(
            reverted_us,
            &all_sites,
            &format!("after fault \"{description}\""),
        )?;
        if step.recovery != Recovery::Available {
            self.supervisor
                .wait_for_all_nodes(self.supervisor.limits.nodes_up_timeout)?;
        }
        if step.recovery == Recovery::FullyRedundant {
            self.supervisor
                .wait_for_full_redundancy(self.supervisor.limits.redundancy_timeout)?;
        }
        self.supervisor
            .check_service_gaps(reverted_ms, &all_sites, &description)?;
        if step.expectation != Expectation::Available {
            return Ok(());
        }
        self.supervisor
            .check_service_gaps(started_ms, &quorum_sites, &description)?;
        // Degraded writes that were made during the fault may be unreadable while a node is down.
        // No other data may be unreadable; see also `verify_readable`.
        let degraded_bytes = self.supervisor.recorder.degraded_bytes_since(started_us);
        match excess_unreadable(&self.supervisor.observer.since(started_ms), degraded_bytes) {
            Some(reason) if was_fully_redundant => {
                bail!("{reason}, although the durability target covers fault \"{description}\"")
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Waits for the trigger of a secondary fault, and injects the fault.
    fn inject_secondary(&mut self, secondary: &SecondaryFault) -> anyhow::Result<()> {
        let during_repair = match secondary.trigger {
            Trigger::None => false,
            Trigger::Repair => self.supervisor.wait_for_repair()?,
        };
        self.injector
            .inject(&mut self.supervisor, &secondary.fault, &secondary.target)?;
        self.injector.mark_last_as_secondary(during_repair);
        self.repair_overlaps += usize::from(during_repair);
        if during_repair {
            self.supervisor.sleep(REPAIR_OVERLAP_MIN)
        } else {
            Ok(())
        }
    }

    /// Returns the sites whose clients can reach a quorum under the active faults.
    fn sites_with_quorum(&self) -> BTreeSet<String> {
        self.injector
            .active()
            .sites_with_quorum(self.supervisor.recorder.sites())
    }

    /// Verifies that slow readers do not block other reads through the same node.
    fn verify_small_reads(&mut self) -> anyhow::Result<()> {
        for slow_readers in self
            .injector
            .active()
            .iter()
            .filter_map(|active| active.slow_readers.as_ref())
        {
            slow_readers.wait_for_small_read(&mut self.supervisor)?;
        }
        Ok(())
    }

    /// If the cluster reports unreadable data, reads up to `TEST_READS_MAX` versions that were
    /// fully redundant when they were acknowledged. These versions must still be readable. The
    /// reads use a client in a site that can reach a quorum.
    ///
    /// These reads are recorded in the history, but do not count as service to the clients of a
    /// site.
    ///
    /// # Errors
    /// Fails if one of the versions cannot be read.
    fn verify_readable(&self, description: &str) -> anyhow::Result<()> {
        let unreadable_bytes = self
            .supervisor
            .observer
            .latest()
            .unreadable_bytes
            .unwrap_or(0);
        let quorum_sites = self.sites_with_quorum();
        let client = self.readers.iter().find(|reader| {
            let site = reader.config().site.as_ref();
            site.is_some_and(|site| quorum_sites.contains(site.as_str()))
        });
        let Some(client) = client.filter(|_| unreadable_bytes > 0) else {
            return Ok(());
        };
        let session = &Session {
            number: TEST_READ_SESSION,
            client: client.clone(),
            recorder: self.supervisor.recorder.clone(),
        };
        let versions = self
            .supervisor
            .recorder
            .fully_redundant_versions(TEST_READS_MAX);
        let reads =
            stream::iter(&versions).map(|(key, version)| read_version(session, key, *version));
        let results: Vec<anyhow::Result<()>> = self
            .supervisor
            .observer
            .block_on(reads.buffer_unordered(TEST_READ_CONCURRENCY).collect());
        let count = results.len();
        let first_error = results.into_iter().find_map(Result::err);
        self.supervisor.log(&format!(
            "the cluster reports {unreadable_bytes} unreadable bytes; test-read {count} versions \
             that were fully redundant"
        ));
        first_error.map_or(Ok(()), |error| {
            Err(error.context(format!(
                "data was unreadable although the durability target covers fault \"{description}\""
            )))
        })
    }
}

async fn read_version(session: &Session, key: &str, version: u32) -> anyhow::Result<()> {
    let (response, _) = session.get_with_retries(&key.parse()?, version).await;
    // The history checker verifies later that the content is correct.
    ensure!(
        response != CallResult::Unknown,
        "cannot read {key} version {version}, which was fully redundant when it was acknowledged"
    );
    Ok(())
}
