//! Executes a plan step by step, and checks the expectations of each step during and after its faults.
//!
//! The runner uses a [`Supervisor`] to wait for the cluster, and a fault injector that owns the active faults.
//!
//! **Invariants.** If a step fails or is interrupted, all active faults are reverted before the runner returns.

mod active;
mod crowd;
mod evidence;
mod injector;
mod procedures;
mod supervisor;
#[cfg(test)]
mod tests;

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use anyhow::{Context, anyhow, bail, ensure};
use futures::{StreamExt, stream};
use pacsvault_client::Client;
use pacsvault_judge::Answer;
use pacsvault_model::catalog::command::COMMANDS_VERSION;
use pacsvault_testkit::session::Session;

pub use self::supervisor::{Senses, Supervisor};
use self::{
    injector::FaultInjector,
    supervisor::{unhealed, unreadable},
};
use crate::{
    driver::Driver,
    interrupt::Interrupted,
    record::FaultRecord,
    scenario::{
        Plan, Step,
        plan::{Beside, Cue, Fault, Meanwhile, Then, Who},
    },
    topology::Topology,
};

/// How long a fault that met a repair goes on at least.
const MEETS_FOR: Duration = Duration::from_secs(1);
/// Most versions that are read.
const READ_MAX: usize = 300;
/// Versions read at once.
const READS_AT_ONCE: usize = 6;
/// Session of these reads; far from those of the load.
const SESSION: u64 = 2_000_000;

/// Executes plans.
pub struct Runner<'a> {
    /// The cluster under test.
    pub cluster: Supervisor<'a>,
    /// The number of faults that started during a repair.
    pub met_repair: usize,
    injector: FaultInjector,
    readers: Vec<Client>,
}

impl<'a> Runner<'a> {
    /// Creates a runner that starts no further step after `until_ms`.
    pub fn new(driver: &'a mut dyn Driver, senses: &Senses, topology: &Topology, until_ms: u64) -> Self {
        Self {
            cluster: Supervisor::new(driver, senses, until_ms),
            met_repair: 0,
            injector: FaultInjector::new(senses, topology),
            readers: senses.readers.clone(),
        }
    }

    /// Returns the records of all faults so far.
    pub fn faults(&self) -> &[FaultRecord] {
        self.injector.records()
    }

    /// Runs until the plan or the time is over; the first step in any case.
    ///
    /// # Errors
    /// The first thing that did not hold, or [`Interrupted`]. Everything is lifted then.
    pub fn run(&mut self, plan: &Plan) -> anyhow::Result<()> {
        for step in &plan.steps {
            if self.cluster.is_time_up() && !self.faults().is_empty() {
                break;
            }
            if let Some(why) = self.injector.impossible(&*self.cluster.driver, &step.fault) {
                self.cluster.say(&format!("skipped \"{}\": {why}", step.fault.what(&step.who.to_string())));
                continue;
            }
            if let Err(error) = self.step(step) {
                if !error.is::<Interrupted>() {
                    self.cluster.say(&format!("FAILED {error:#}"));
                }
                return match self.injector.lift_all(&mut self.cluster) {
                    Err(lifting) if !lifting.is::<Interrupted>() => {
                        Err(anyhow!("{error:#}; some faults could not be reverted: {lifting:#}"))
                    }
                    Ok(()) | Err(_) => Err(error),
                };
            }
        }
        Ok(())
    }

    /// Upgrades whoever still runs the previous release, one after the other, and waits until the new version is in force.
    ///
    /// # Errors
    /// A node does not come back, or the version stays as it was.
    pub fn upgrade_rest(&mut self) -> anyhow::Result<String> {
        for name in self.cluster.driver.outdated() {
            self.injector.begin(&mut self.cluster, &Fault::Upgrade, &Who::Node(name))?;
            self.injector.lift_all(&mut self.cluster)?;
            self.cluster.whole(self.cluster.limits.whole)?;
        }
        let (from, observer) = (self.cluster.observer.now_ms(), self.cluster.observer.clone());
        self.cluster.until(
            self.cluster.limits.whole,
            &format!("cluster version {COMMANDS_VERSION} to become active"),
            || {
                let format = observer.since(from).last().map(|look| look.format);
                (format != Some(COMMANDS_VERSION)).then(|| format!("the active version is {}", format.unwrap_or(0)))
            },
        )?;
        Ok(format!("cluster version {COMMANDS_VERSION}"))
    }

    fn step(&mut self, step: &Step) -> anyhow::Result<()> {
        self.cluster.rest(step.after)?;
        let (began_ms, began_us) = (self.cluster.observer.now_ms(), self.cluster.recorder.now_us());
        let whole = unhealed(&self.cluster.observer.looks()).is_none();
        self.injector.begin(&mut self.cluster, &step.fault, &step.who)?;
        if step.meanwhile == Meanwhile::NothingAcked && self.cluster.driver.traffic().is_none() {
            // Only what is seen of it tells when it is in force.
            self.injector.verify_effects(&mut self.cluster)?;
        }
        let (in_force, in_force_us) = (Instant::now(), self.cluster.recorder.now_us());
        let mut beside: Vec<_> = step.beside.iter().collect();
        beside.sort_by_key(|one| one.after);
        for one in beside {
            self.cluster.rest((one.after.min(step.lasts)).saturating_sub(in_force.elapsed()))?;
            self.begin_beside(one)?;
        }
        self.cluster.rest(step.lasts.saturating_sub(in_force.elapsed()))?;
        self.injector.verify_effects(&mut self.cluster)?;
        let what = step.fault.what(&step.who.to_string());
        let reached = self.reached();
        match step.meanwhile {
            Meanwhile::Served => {
                // Only what begins now tells that clients are served under the fault, not what was still under way.
                self.cluster.served(self.cluster.recorder.now_us(), &reached, &format!("during fault \"{what}\""))?;
                self.read_beside().with_context(|| format!("during fault \"{what}\""))?;
                self.cluster.uninterrupted(began_ms, &reached, &what)?;
                if whole {
                    self.readable(&what)?;
                }
            }
            Meanwhile::NothingAcked => {
                let acked = self.cluster.recorder.acked_within(in_force_us, self.cluster.recorder.now_us());
                if acked > 0 {
                    bail!("{acked} writes or deletions were acknowledged although no site had a quorum");
                }
            }
            Meanwhile::Anything => {}
        }
        self.injector.lift_all(&mut self.cluster)?;
        let (lifted_ms, lifted_us) = (self.cluster.observer.now_ms(), self.cluster.recorder.now_us());
        let everywhere = self.cluster.recorder.sites();
        self.cluster.served(lifted_us, &everywhere, &format!("after fault \"{what}\""))?;
        if step.then != Then::Served {
            self.cluster.whole(self.cluster.limits.whole)?;
        }
        if step.then == Then::Healed {
            self.cluster.healed(self.cluster.limits.healed)?;
        }
        self.cluster.uninterrupted(lifted_ms, &everywhere, &what)?;
        if step.meanwhile != Meanwhile::Served {
            return Ok(());
        }
        self.cluster.uninterrupted(began_ms, &reached, &what)?;
        // What was written under the fault promised less: it waits for whoever is taken for down. Nothing else does: see `readable`.
        let degraded = self.cluster.recorder.degraded_since(began_us);
        match unreadable(&self.cluster.observer.since(began_ms), degraded) {
            Some(why) if whole => bail!("{why}, although the durability target covers fault \"{what}\""),
            Some(_) | None => Ok(()),
        }
    }

    /// Begins a fault beside another, on its cue.
    fn begin_beside(&mut self, one: &Beside) -> anyhow::Result<()> {
        let meets = match one.cue {
            Cue::None => false,
            Cue::Repair => self.cluster.repairs()?,
        };
        self.injector.begin(&mut self.cluster, &one.fault, &one.who)?;
        self.injector.mark_last_as_secondary(meets);
        self.met_repair += usize::from(meets);
        if meets { self.cluster.rest(MEETS_FOR) } else { Ok(()) }
    }

    /// Returns the sites whose clients can reach a quorum under the active faults.
    fn reached(&self) -> BTreeSet<String> {
        self.injector.active().sites_with_quorum(self.cluster.recorder.sites())
    }

    /// Verifies that slow readers do not block other reads through the same node.
    fn read_beside(&mut self) -> anyhow::Result<()> {
        for crowd in self.injector.active().iter().filter_map(|one| one.crowd.as_ref()) {
            crowd.wait_for_small_read(&mut self.cluster)?;
        }
        Ok(())
    }

    /// When the cluster says that something cannot be read now: reads versions that were acknowledged at their full contract, through
    /// a site that is reached.
    ///
    /// These reads are recorded in the history, but do not count as service to the clients of a site.
    ///
    /// # Errors
    /// One of them cannot be read.
    fn readable(&self, what: &str) -> anyhow::Result<()> {
        let bytes = self.cluster.observer.last().unreadable.unwrap_or(0);
        let reached = self.reached();
        let client = self.readers.iter().find(|reader| {
            let site = reader.config().site.as_ref();
            site.is_some_and(|site| reached.contains(site.as_str()))
        });
        let Some(client) = client.filter(|_| bytes > 0) else { return Ok(()) };
        let session = &Session { number: SESSION, client: client.clone(), recorder: self.cluster.recorder.clone() };
        let versions = self.cluster.recorder.full(READ_MAX);
        let reads = stream::iter(&versions).map(|(key, version)| read_version(session, key, *version));
        let found: Vec<anyhow::Result<()>> =
            self.cluster.observer.wait(reads.buffer_unordered(READS_AT_ONCE).collect());
        let (count, wrong) = (found.len(), found.into_iter().find_map(Result::err));
        self.cluster.say(&format!(
            "the cluster reports {bytes} unreadable bytes; test-read {count} versions that were fully redundant"
        ));
        wrong.map_or(Ok(()), |why| {
            Err(why.context(format!("data was unreadable although the durability target covers fault \"{what}\"")))
        })
    }
}

async fn read_version(session: &Session, key: &str, version: u32) -> anyhow::Result<()> {
    let (answer, _) = session.get_surely(&key.parse()?, version).await;
    // Whether it is the right one is for the judge.
    ensure!(
        answer != Answer::Unknown,
        "cannot read {key} version {version}, which was fully redundant when it was acknowledged"
    );
    Ok(())
}
