//! Waits for the cluster to reach a state. While it waits, it shows progress and watches for interrupts and node exits.
//!
//! **Invariants.** Every wait has a time limit, and a timeout reports the expected state and the last observed state. Only
//! polls that started after an event count as evidence of the state after that event.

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
    observer::{ClusterObserver, Look},
    record::{FaultRecord, Link},
};

/// Answers after which clients of a site count as served.
const ANSWERS: u64 = 3;
/// For how long everything must look healed: a survey of the moment before may not know of what has just been found.
pub(super) const HEALED_FOR: usize = 5;

/// What a run learns of the cluster, of its clients, and of whoever wants it to end.
#[derive(Clone)]
pub struct Senses {
    /// The cluster.
    pub observer: Arc<ClusterObserver>,
    /// What sessions were told.
    pub recorder: Arc<Recorder>,
    /// Whether the end was asked for.
    pub interrupt: Interrupt,
    /// How long things may take.
    pub limits: Limits,
    /// Latency between sites.
    pub wan_ms: Vec<Link>,
    /// Of some sites, to read what must be readable.
    pub readers: Vec<Client>,
}

/// Supervises the cluster under test.
pub struct Supervisor<'a> {
    pub(super) driver: &'a mut dyn Driver,
    pub(super) observer: Arc<ClusterObserver>,
    pub(super) recorder: Arc<Recorder>,
    pub(super) limits: Limits,
    interrupt: Interrupt,
    /// Describes each node that exited unexpectedly.
    ended: Vec<String>,
    /// The planned end of the run and the number of faults so far, both for the progress line.
    until_ms: u64,
    fault_count: usize,
    ticked: Instant,
}

impl<'a> Supervisor<'a> {
    /// Creates a supervisor for a run that is planned to end at `until_ms`.
    pub fn new(driver: &'a mut dyn Driver, senses: &Senses, until_ms: u64) -> Self {
        Self {
            driver,
            observer: senses.observer.clone(),
            recorder: senses.recorder.clone(),
            limits: senses.limits,
            interrupt: senses.interrupt.clone(),
            ended: Vec::new(),
            until_ms,
            fault_count: 0,
            ticked: Instant::now(),
        }
    }

    /// Returns a description of each node that has exited unexpectedly since the last call.
    pub fn take_unexpected_exits(&mut self) -> Vec<String> {
        std::mem::take(&mut self.ended)
    }

    /// Returns whether the planned duration of the run has passed.
    pub(super) fn is_time_up(&self) -> bool {
        self.observer.now_ms() >= self.until_ms
    }

    /// Prints that a fault is about to be injected, and counts it in the progress line.
    pub(super) fn announce_fault(&mut self, record: &FaultRecord) {
        self.say(&format!("fault {}: {}", record.number, record.what));
        self.fault_count += 1;
    }

    /// Waits until all nodes answer, are up in the layout, and one leads.
    ///
    /// # Errors
    /// Not within the limit.
    pub fn whole(&mut self, limit: Duration) -> anyhow::Result<()> {
        let (from, observer) = (self.observer.now_ms(), self.observer.clone());
        let wanted: BTreeSet<String> = self.driver.nodes().into_iter().map(|node| node.name).collect();
        self.until(limit, "all nodes to be up", || {
            let looks = observer.since(from);
            let Some(look) = looks.last() else { return Some("no status is available yet".to_owned()) };
            let missing: Vec<&String> =
                wanted.iter().filter(|name| !look.answering.contains(*name) || !look.up.contains(*name)).collect();
            (look.leader.is_none() || !missing.is_empty())
                .then(|| format!("leader: {}; nodes not up: {missing:?}", look.leader.as_deref().unwrap_or("none")))
        })
    }

    /// Waits until everything stored is at full contract.
    ///
    /// # Errors
    /// Not within the limit.
    pub fn healed(&mut self, limit: Duration) -> anyhow::Result<()> {
        let (from, observer) = (self.observer.now_ms(), self.observer.clone());
        self.until(limit, "full redundancy", || unhealed(&observer.since(from)))
    }

    /// Waits until the cluster is seen to repair something; false when it never is.
    pub(super) fn repairs(&mut self) -> anyhow::Result<bool> {
        let began = Instant::now();
        while began.elapsed() < self.limits.repairs {
            if self.observer.repairing().is_some_and(|stripes| stripes > 0) {
                return Ok(true);
            }
            self.rest(Duration::from_millis(20))?;
        }
        Ok(false)
    }

    /// Fails when clients of one of these sites waited too long for an acknowledged write or a read since a moment.
    pub(super) fn uninterrupted(&self, from_ms: u64, sites: &BTreeSet<String>, what: &str) -> anyhow::Result<()> {
        let limit_ms = u64::try_from(self.limits.served.as_millis())?;
        let span = (from_ms, self.observer.now_ms());
        match measure::interrupted(&self.recorder.moments(), sites, span, limit_ms) {
            Some(gap) => bail!("{gap} (the limit is {} s) for fault \"{what}\"", self.limits.served.as_secs()),
            None => Ok(()),
        }
    }

    /// Waits until writes and reads that began after a moment are answered, in each of these sites.
    pub(super) fn served(&mut self, since_us: u64, sites: &BTreeSet<String>, when: &str) -> anyhow::Result<()> {
        ensure!(!sites.is_empty(), "no site has clients that can reach a quorum {when}");
        let recorder = self.recorder.clone();
        self.until(self.limits.served, &format!("writes and reads to succeed in {} sites {when}", sites.len()), || {
            sites.iter().find_map(|site| {
                let (writes, reads) = recorder.served_since(since_us, Some(site));
                let few = writes < ANSWERS || reads < ANSWERS;
                few.then(|| format!("only {writes} writes and {reads} reads succeeded in site {site}"))
            })
        })
    }

    /// Waits until there is a leader, and returns its name.
    pub(super) fn leader(&mut self) -> anyhow::Result<String> {
        let (from, observer) = (self.observer.now_ms(), self.observer.clone());
        let mut found = None;
        self.until(self.limits.served, "a leader", || {
            found = observer.since(from).last().and_then(|look| look.leader.clone());
            found.is_none().then(|| "there is no leader".to_owned())
        })?;
        found.context("there is no leader")
    }

    /// Repeats `why_not` until it has no answer.
    pub(super) fn until(
        &mut self,
        limit: Duration,
        what: &str,
        mut why_not: impl FnMut() -> Option<String>,
    ) -> anyhow::Result<()> {
        let began = Instant::now();
        while let Some(why) = why_not() {
            if began.elapsed() > limit {
                bail!("timed out after {} s waiting for {what}: {why}", limit.as_secs());
            }
            self.rest(Duration::from_millis(50))?;
        }
        Ok(())
    }

    /// Lets time pass, watches processes, and shows how things stand.
    ///
    /// # Errors
    /// A process ended by itself, or [`Interrupted`].
    pub(super) fn rest(&mut self, duration: Duration) -> anyhow::Result<()> {
        let began = Instant::now();
        loop {
            self.interrupt.check()?;
            let left = duration.saturating_sub(began.elapsed());
            thread::sleep(left.min(Duration::from_millis(100)));
            if let Some((name, how)) = self.driver.ended()?.into_iter().flatten().next() {
                self.ended.push(format!("node {name} exited unexpectedly: {how}"));
                bail!("node {name} exited unexpectedly: {how}");
            }
            self.tick();
            if left.is_zero() {
                return Ok(());
            }
        }
    }

    /// Prints a message with the time since the start of the run.
    pub(super) fn say(&self, what: &str) {
        let clear = if std::io::stderr().is_terminal() { "\r\x1b[K" } else { "" };
        let now = self.observer.now_ms();
        eprintln!("{clear}{:>4}.{} s {what}", now / 1_000, now / 100 % 10);
    }

    fn tick(&mut self) {
        let terminal = std::io::stderr().is_terminal();
        let every = if terminal { Duration::from_secs(1) } else { Duration::from_secs(10) };
        if self.ticked.elapsed() < every {
            return;
        }
        self.ticked = Instant::now();
        let line = self.line(every);
        if terminal {
            eprint!("\r\x1b[K{line}");
            // A terminal that went away is no reason to end.
            let _ = std::io::stderr().flush();
        } else {
            eprintln!("{line}");
        }
    }

    fn line(&self, every: Duration) -> String {
        let (now, look) = (self.observer.now_ms(), self.observer.last());
        let from_us = self.recorder.now_us().saturating_sub(u64::try_from(every.as_micros()).unwrap_or(u64::MAX));
        let acked = self.recorder.acked_within(from_us, u64::MAX);
        format!(
            "{:>4} of {} s | {} faults | {} writes/s | leader {} | {} KiB below target | {} nodes responding",
            now / 1_000,
            self.until_ms / 1_000,
            self.fault_count,
            acked / every.as_secs().max(1),
            look.leader.as_deref().unwrap_or("none"),
            look.below_contract.map_or_else(|| "?".to_owned(), |bytes| (bytes >> 10).to_string()),
            look.answering.len()
        )
    }
}

/// Why not everything has looked healed for long enough, if so.
pub(super) fn unhealed(looks: &[Look]) -> Option<String> {
    let last: Vec<&Look> = looks.iter().rev().take(HEALED_FOR).collect();
    let short = (last.len() < HEALED_FOR).then(|| "too few status polls have completed".to_owned());
    last.into_iter().find_map(|look| look.unhealed.clone()).or(short)
}

/// What some look saw that could not be read, more than `degraded` bytes.
pub(super) fn unreadable(looks: &[Look], degraded: u64) -> Option<String> {
    let worst = looks.iter().max_by_key(|look| look.unreadable)?;
    let bytes = worst.unreadable.filter(|bytes| *bytes > degraded)?;
    Some(format!("{bytes} bytes were unreadable {} ms into the run", worst.at_ms))
}
