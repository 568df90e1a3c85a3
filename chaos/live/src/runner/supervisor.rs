//! Waits for the cluster to reach a state. While it waits, it shows progress and watches for
//! interrupts and node exits.
//!
//! # Invariants
//!
//! - Every wait has a time limit, and a timeout reports the expected state and the last observed
//!   state.
//! - Only polls that started after an event count as evidence of the state after that event.

use std::{
    collections::BTreeSet,
    io::{IsTerminal, Write},
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, bail, ensure};
use pacsvault_client::Client;
use pacsvault_testkit::history::Recorder;

use crate::{
    driver::Driver,
    interrupt::Interrupt,
    limits::Limits,
    measure,
    observer::{ClusterObserver, Observation},
    record::{FaultRecord, Link},
};

/// The number of writes, and of reads, that must succeed before a site counts as available.
const SUCCESSES_MIN: u64 = 3;
/// The number of consecutive observations that must report full redundancy. A single health report
/// may predate damage that was just detected.
pub(super) const HEALTHY_POLLS_MIN: usize = 5;

/// The handles and settings that the components of a run share.
#[derive(Clone)]
pub struct RunContext {
    pub observer: Arc<ClusterObserver>,
    /// Records the operations of all client sessions.
    pub recorder: Arc<Recorder>,
    pub interrupt: Interrupt,
    pub limits: Limits,
    /// The emulated latency between sites.
    pub site_latencies: Vec<Link>,
    /// Clients in different sites, for reads that verify stored data.
    pub readers: Vec<Client>,
}

/// Gives access to the cluster under test, and waits for it to reach a state.
pub struct Supervisor<'a> {
    pub(super) driver: &'a mut dyn Driver,
    pub(super) observer: Arc<ClusterObserver>,
    pub(super) recorder: Arc<Recorder>,
    pub(super) limits: Limits,
    interrupt: Interrupt,
    /// Describes each node that exited unexpectedly.
    unexpected_exits: Vec<String>,
    /// The planned end of the run, in milliseconds since its start.
    until_ms: u64,
    /// The number of faults so far, for the progress line.
    fault_count: usize,
    progress_printed_at: Instant,
}

impl<'a> Supervisor<'a> {
    /// Creates a supervisor for a run that is planned to end at `until_ms`.
    pub fn new(driver: &'a mut dyn Driver, context: &RunContext, until_ms: u64) -> Self {
        Self {
            driver,
            observer: context.observer.clone(),
            recorder: context.recorder.clone(),
            limits: context.limits,
            interrupt: context.interrupt.clone(),
            unexpected_exits: Vec::new(),
            until_ms,
            fault_count: 0,
            progress_printed_at: Instant::now(),
        }
    }

    /// Returns a description of each node that has exited unexpectedly since the last call.
    pub fn take_unexpected_exits(&mut self) -> Vec<String> {
        std::mem::take(&mut self.unexpected_exits)
    }

    /// Returns whether the planned duration of the run has passed.
    pub(super) fn is_time_up(&self) -> bool {
        self.observer.now_ms() >= self.until_ms
    }

    /// Prints that a fault is about to be injected, and counts it in the progress line.
    pub(super) fn announce_fault(&mut self, record: &FaultRecord) {
        self.log(&format!("fault {}: {}", record.number, record.description));
        self.fault_count += 1;
    }

    /// Waits until there is a leader, and all nodes respond and are up in the layout.
    ///
    /// # Errors
    /// Fails if `limit` expires, a node exits unexpectedly, or the run is interrupted.
    pub fn wait_for_all_nodes(&mut self, limit: Duration) -> anyhow::Result<()> {
        let from_ms = self.observer.now_ms();
        let observer = self.observer.clone();
        let expected: BTreeSet<String> = self
            .driver
            .nodes()
            .into_iter()
            .map(|node| node.name)
            .collect();
        self.wait_until(limit, "all nodes to be up", || {
            let observations = observer.since(from_ms);
            let Some(observation) = observations.last() else {
                return Some("no status is available yet".to_owned());
            };
            let missing: Vec<&String> = expected
                .iter()
                .filter(|name| {
                    !observation.responding.contains(*name) || !observation.up.contains(*name)
                })
                .collect();
            (observation.leader.is_none() || !missing.is_empty()).then(|| {
                format!(
                    "leader: {}; nodes not up: {missing:?}",
                    observation.leader.as_deref().unwrap_or("none")
                )
            })
        })
    }

    /// Waits until all data meets its durability target.
    ///
    /// # Errors
    /// Fails if `limit` expires, a node exits unexpectedly, or the run is interrupted.
    pub fn wait_for_full_redundancy(&mut self, limit: Duration) -> anyhow::Result<()> {
        let from_ms = self.observer.now_ms();
        let observer = self.observer.clone();
        self.wait_until(limit, "full redundancy", || {
            degraded_reason(&observer.since(from_ms))
        })
    }

    /// Waits until the leader reports a repair in progress. Returns false if none starts in time.
    pub(super) fn wait_for_repair(&mut self) -> anyhow::Result<bool> {
        let started_at = Instant::now();
        while started_at.elapsed() < self.limits.repair_start_timeout {
            if self
                .observer
                .stripes_under_repair()
                .is_some_and(|stripes| stripes > 0)
            {
                return Ok(true);
            }
            self.sleep(Duration::from_millis(20))?;
        }
        Ok(false)
    }

    /// Fails if the clients of one of `sites` had a gap in writes or reads that was longer than
    /// `max_service_gap` since `from_ms`.
    pub(super) fn check_service_gaps(
        &self,
        from_ms: u64,
        sites: &BTreeSet<String>,
        description: &str,
    ) -> anyhow::Result<()> {
        let limit_ms = u64::try_from(self.limits.max_service_gap.as_millis())?;
        let now_ms = self.observer.now_ms();
        match measure::find_service_gap(&self.recorder.samples(), sites, from_ms, now_ms, limit_ms)
        {
            Some(gap) => bail!(
                "{gap} (the limit is {} s) for fault \"{description}\"",
                self.limits.max_service_gap.as_secs()
            ),
            None => Ok(()),
        }
    }

    /// Waits until writes and reads that started after `since_us` have succeeded in each of
    /// `sites`.
    pub(super) fn wait_for_service(
        &mut self,
        since_us: u64,
        sites: &BTreeSet<String>,
        when: &str,
    ) -> anyhow::Result<()> {
        ensure!(
            !sites.is_empty(),
            "no site has clients that can reach a quorum {when}"
        );
        let recorder = self.recorder.clone();
        self.wait_until(
            self.limits.max_service_gap,
            &format!(
                "writes and reads to succeed in {} sites {when}",
                sites.len()
            ),
            || {
                sites.iter().find_map(|site| {
                    let (writes, reads) = recorder.served_since(since_us, Some(site));
                    let too_few = writes < SUCCESSES_MIN || reads < SUCCESSES_MIN;
                    too_few.then(|| {
                        format!("only {writes} writes and {reads} reads succeeded in site {site}")
                    })
                })
            },
        )
    }

    /// Waits until there is a leader, and returns its name.
    pub(super) fn wait_for_leader(&mut self) -> anyhow::Result<String> {
        let from_ms = self.observer.now_ms();
        let observer = self.observer.clone();
        let mut leader = None;
        self.wait_until(self.limits.max_service_gap, "a leader", || {
            leader = observer
                .since(from_ms)
                .last()
                .and_then(|observation| observation.leader.clone());
            leader.is_none().then(|| "there is no leader".to_owned())
        })?;
        leader.context("there is no leader")
    }

    /// Polls `unmet_condition` until it returns `None`. Its last result is included in the timeout
    /// error.
    pub(super) fn wait_until(
        &mut self,
        limit: Duration,
        description: &str,
        mut unmet_condition: impl FnMut() -> Option<String>,
    ) -> anyhow::Result<()> {
        let started_at = Instant::now();
        while let Some(reason) = unmet_condition() {
            if started_at.elapsed() > limit {
                bail!(
                    "timed out after {} s waiting for {description}: {reason}",
                    limit.as_secs()
                );
            }
            self.sleep(Duration::from_millis(50))?;
        }
        Ok(())
    }

    /// Sleeps while checking for node exits and printing progress.
    ///
    /// # Errors
    /// Fails if a node exits unexpectedly, or with [`Interrupted`](crate::interrupt::Interrupted).
    pub(super) fn sleep(&mut self, duration: Duration) -> anyhow::Result<()> {
        let started_at = Instant::now();
        loop {
            self.interrupt.check()?;
            let remaining = duration.saturating_sub(started_at.elapsed());
            thread::sleep(remaining.min(Duration::from_millis(100)));
            if let Some((name, cause)) = self
                .driver
                .take_unexpected_exits()?
                .into_iter()
                .flatten()
                .next()
            {
                self.unexpected_exits
                    .push(format!("node {name} exited unexpectedly: {cause}"));
                bail!("node {name} exited unexpectedly: {cause}");
            }
            self.print_progress();
            if remaining.is_zero() {
                return Ok(());
            }
        }
    }

    /// Prints a message with the time since the start of the run.
    pub(super) fn log(&self, message: &str) {
        let clear_line = if std::io::stderr().is_terminal() {
            "\r\x1b[K"
        } else {
            ""
        };
        let now_ms = self.observer.now_ms();
        eprintln!(
            "{clear_line}{:>4}.{} s {message}",
            now_ms / 1_000,
            now_ms / 100 % 10
        );
    }

    fn print_progress(&mut self) {
        let is_terminal = std::io::stderr().is_terminal();
        let interval = if is_terminal {
            Duration::from_secs(1)
        } else {
            Duration::from_secs(10)
        };
        if self.progress_printed_at.elapsed() < interval {
            return;
        }
        self.progress_printed_at = Instant::now();
        let line = self.progress_line(interval);
        if is_terminal {
            eprint!("\r\x1b[K{line}");
            // A closed terminal must not end the run.
            let _ = std::io::stderr().flush();
        } else {
            eprintln!("{line}");
        }
    }

    fn progress_line(&self, interval: Duration) -> String {
        let now_ms = self.observer.now_ms();
        let observation = self.observer.latest();
        let from_us = self
            .recorder
            .now_us()
            .saturating_sub(u64::try_from(interval.as_micros()).unwrap_or(u64::MAX));
        let acked = self.recorder.acked_within(from_us, u64::MAX);
        format!(
            "{:>4} of {} s | {} faults | {} writes/s | leader {} | {} KiB below target | {} nodes \
             responding",
            now_ms / 1_000,
            self.until_ms / 1_000,
            self.fault_count,
            acked / interval.as_secs().max(1),
            observation.leader.as_deref().unwrap_or("none"),
            observation
                .bytes_below_target
                .map_or_else(|| "?".to_owned(), |bytes| (bytes >> 10).to_string()),
            observation.responding.len()
        )
    }
}

/// Returns `None` if the last `HEALTHY_POLLS_MIN` observations all report full redundancy.
/// Otherwise, returns why the cluster is not known to be fully redundant.
pub(super) fn degraded_reason(observations: &[Observation]) -> Option<String> {
    let recent: Vec<&Observation> = observations.iter().rev().take(HEALTHY_POLLS_MIN).collect();
    let too_few = (recent.len() < HEALTHY_POLLS_MIN)
        .then(|| "too few status polls have completed".to_owned());
    recent
        .into_iter()
        .find_map(|observation| observation.degraded_reason.clone())
        .or(too_few)
}

/// Describes the observation with the most unreadable bytes, if they exceed `degraded_bytes`, the
/// size of the degraded writes that are allowed to be unreadable.
pub(super) fn excess_unreadable(
    observations: &[Observation],
    degraded_bytes: u64,
) -> Option<String> {
    let worst = observations
        .iter()
        .max_by_key(|observation| observation.unreadable_bytes)?;
    let bytes = worst
        .unreadable_bytes
        .filter(|bytes| *bytes > degraded_bytes)?;
    Some(format!(
        "{bytes} bytes were unreadable {} ms into the run",
        worst.finished_ms
    ))
}
