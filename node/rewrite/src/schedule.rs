//! The leader's state within one term, and the choice of the next task. This module performs no I/O.
//!
//! # Invariants
//!
//! - A node and a collection each have at most one running task.
//! - A collection with an unverified copy gets no new one, and verification has priority over
//!   writing. Few copies therefore occupy space in addition to their originals.
//! - Packing and re-encoding share the nodes equally while both have work. Within a study, packing
//!   comes first, because it would discard the new encodings of loose versions.
//! - No node verifies its own copy, except a leader that is the only storage node.
//! - Nodes are chosen at random, so a faulty node cannot block a job permanently.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use pacsvault_catalog::packs::PendingPack;
use pacsvault_model::{
    config::PackingConfig,
    ids::{LayoutVersion, NodeId, NodeName, ObjectScope, ProfileName, Term, WallMillis, WriteId},
    layout::{Layout, Node, placement::Placer},
    wire::v1::{self, RewriteResult},
};

use crate::{
    backoff::Retries,
    cold_scan::ColdScan,
    context::TaskOutcome,
    pacing,
    roster::{NODES_REQUIRED, Roster},
    survey::{CatalogClock, DueWork, Goal, Job, Survey},
};

/// A pending pack is discarded after this many inconclusive verifications. Repair does not restore
/// its shards, so it has to be written again.
const VERIFY_ATTEMPTS_MAX: u32 = 3;
/// Nothing is written while this many copies of the same kind wait for verification.
const UNVERIFIED_MAX: usize = 64;

/// A request to pack now.
pub(crate) struct PackRequest {
    pub cutoff: WallMillis,
    pub expires_at: Duration,
}

/// A pending pack.
pub(crate) struct Unverified {
    job: Job,
    packer: NodeName,
    first_seen_at: Duration,
    attempts: u32,
}

#[derive(Clone)]
pub(crate) enum Step {
    Write { cutoff: WallMillis, is_retry: bool },
    Verify { write_id: WriteId, packer: NodeName },
    Reencode,
    VerifyEncodings(Vec<v1::Replace>),
}

/// A task and the node that runs it.
#[derive(Clone)]
pub(crate) struct Assignment {
    pub node: NodeId,
    pub job: Job,
    pub step: Step,
}

pub(crate) struct RunningTask {
    pub job: Job,
    /// The duty cycle that the node last reported.
    pub duty_percent: Option<u32>,
}

#[derive(Default)]
pub(crate) struct Schedule {
    /// The term in which this node leads, or `None` on a follower.
    pub term: Option<Term>,
    pub layout_version: Option<LayoutVersion>,
    pub clock: CatalogClock,
    pub survey: Survey,
    pub next_survey_at: Duration,
    pub cold_scan: ColdScan,
    pub roster: Roster,
    pub probed_at: Option<Duration>,
    pub backoff: Retries,
    /// The requests to pack now, by study. `None` stands for the whole cluster.
    pub requests: BTreeMap<Option<ObjectScope>, PackRequest>,
    pub pending: BTreeMap<WriteId, Unverified>,
    /// The new encodings that wait for verification, and their writers.
    pub encodings: BTreeMap<Job, (NodeId, Vec<v1::Replace>)>,
    pub running: BTreeMap<NodeId, RunningTask>,
    /// Whether the last task that started to write was packing.
    pub has_packed_last: bool,
    /// The profiles whose durability target new writes can meet.
    pub writable: BTreeSet<ProfileName>,
    /// The amount of content that rewrites may store, by profile name, if it is known.
    pub usable_bytes: Option<BTreeMap<String, u64>>,
    /// The tasks in `running` that have a result.
    pub finished: Vec<(Assignment, TaskOutcome)>,
    pub is_paused: bool,
    pub is_disabled: bool,
    /// The reason that no packing task can start although work is due.
    pub obstacle: Option<&'static str>,
    /// The time since which work has been due without interruption.
    pub due_since: Option<Duration>,
    pub last_activated_at: Duration,
}

impl Schedule {
    pub(crate) fn min_duty_percent(&self, config: &PackingConfig) -> u32 {
        // A higher duty cycle does not help a job that fails or is paused.
        let overdue = self
            .runnable()
            .filter(|(job, _)| self.backoff.failure(job).is_none())
            .map(|(_, work)| work.overdue)
            .max();
        pacing::min_duty_percent(config, overdue.unwrap_or_default(), self.running.len())
    }

    /// Returns the work that is due and is not paused.
    pub(crate) fn runnable(&self) -> impl Iterator<Item = (&Job, &DueWork)> {
        let due = self.survey.due.iter();
        due.filter(|(job, work)| !job.is_packing() || work.is_requested || !self.is_paused)
    }

    /// Returns the jobs that are runnable or have started. A job can appear more than once.
    pub(crate) fn jobs(&self) -> impl Iterator<Item = &Job> {
        self.runnable()
            .map(|(job, _)| job)
            .chain(self.pending.values().map(|pack| &pack.job))
            .chain(self.encodings.keys())
            .chain(self.running.values().map(|task| &task.job))
    }

    /// Processes the results of the finished tasks.
    pub(crate) fn collect_results(&mut self, config: &PackingConfig, now: Duration) {
        for (Assignment { node, job, step }, outcome) in std::mem::take(&mut self.finished) {
            self.running.remove(&node);
            if let Step::Verify { write_id, packer } = &step {
                if let Some(pack) = self.pending.get_mut(write_id) {
                    pack.attempts += 1;
                }
                if outcome.result == RewriteResult::Invalid {
                    self.roster
                        .suspect(packer.clone(), now + config.retry_after_max);
                }
            }
            match outcome.result {
                RewriteResult::Prepared if matches!(step, Step::Reencode) => {
                    self.encodings.insert(job, (node, outcome.replacements));
                }
                RewriteResult::Prepared => {}
                RewriteResult::Verified => {
                    self.backoff.record_success(&job);
                    if job.is_packing() {
                        self.last_activated_at = now;
                    }
                }
                // The delay prevents a busy loop if the node and the leader keep disagreeing.
                RewriteResult::Unneeded => {
                    let cause = "the data changed while it was being rewritten".to_owned();
                    self.backoff.record_failure(config, job, cause, now);
                }
                RewriteResult::Invalid | RewriteResult::Failed | RewriteResult::Unspecified => {
                    self.backoff.record_failure(config, job, outcome.cause, now);
                }
            }
        }
    }

    /// Adopts a new layout, which may have removed the cause of earlier failures.
    pub(crate) fn set_layout(&mut self, layout: &Layout) {
        if self.layout_version.replace(layout.version) == Some(layout.version) {
            return;
        }
        self.backoff.retry_now();
        self.writable.clear();
        for profile in layout.profiles.values() {
            if Placer::new(layout, profile, &BTreeSet::new())
                .is_ok_and(|placer| !placer.is_degraded())
            {
                self.writable.insert(profile.name.clone());
            }
        }
    }

    pub(crate) fn set_pending(&mut self, packs: Vec<PendingPack>, now: Duration) {
        let mut previous = std::mem::take(&mut self.pending);
        for pack in packs {
            let unverified = previous.remove(&pack.write_id).unwrap_or(Unverified {
                job: Job::pack(&pack.study),
                packer: pack.packer,
                first_seen_at: now,
                attempts: 0,
            });
            self.pending.insert(pack.write_id, unverified);
        }
    }

    /// Returns the pending packs that should be discarded because they cannot be verified.
    pub(crate) fn abandoned_packs(&self, config: &PackingConfig, now: Duration) -> Vec<WriteId> {
        let is_abandoned = |pack: &Unverified| {
            let is_old = now >= pack.first_seen_at + config.retry_after_max;
            pack.attempts >= VERIFY_ATTEMPTS_MAX || (is_old && self.obstacle.is_some())
        };
        self.pending
            .iter()
            .filter(|(_, pack)| is_abandoned(pack) && !self.is_running(&pack.job))
            .map(|(write_id, _)| *write_id)
            .collect()
    }

    /// Returns the profiles with which packs can be written, or the reason that packing must wait.
    pub(crate) fn pack_profiles(
        &self,
        layout: &Layout,
    ) -> Result<Vec<v1::WritableProfile>, &'static str> {
        let packers = self.roster.available(layout, &Goal::Pack).len();
        if packers < NODES_REQUIRED {
            return Err("fewer than two nodes that have a keyring are reachable");
        }
        let usable_bytes = self
            .usable_bytes
            .as_ref()
            .ok_or("the leader has not checked the stored data yet")?;
        if self.writable.is_empty() {
            return Err("new writes cannot meet their durability target");
        }
        let describe = |name: &ProfileName| v1::WritableProfile {
            name: name.to_string(),
            // One share of the space is left for clients.
            available_bytes: usable_bytes.get(name.as_str()).unwrap_or(&0) / (packers as u64 + 1),
        };
        Ok(self.writable.iter().map(describe).collect())
    }

    /// Returns the verification to start next, if a node is free for it. `random` selects the node.
    pub(crate) fn next_verification(
        &self,
        layout: &Layout,
        leader: NodeId,
        now: Duration,
        random: u64,
    ) -> Option<Assignment> {
        let assign = |job: &Job, node, step| {
            Some(Assignment {
                node,
                job: job.clone(),
                step,
            })
        };
        for (&write_id, pack) in &self.pending {
            let packer = pack.packer.clone();
            let mut verifiers = self.roster.available(layout, &Goal::Pack);
            verifiers.retain(|node| node.name != packer);
            if pack.attempts < VERIFY_ATTEMPTS_MAX
                && self.is_ready(&pack.job, now)
                && let Some(node) = self.choose_free_node(verifiers, random)
            {
                return assign(&pack.job, node, Step::Verify { write_id, packer });
            }
        }
        for (job, (writer, replacements)) in &self.encodings {
            let mut verifiers = self.roster.available(layout, &job.goal);
            if *writer != leader || verifiers.len() > 1 {
                verifiers.retain(|node| node.id != *writer);
            }
            if !self.is_running(job)
                && let Some(node) = self.choose_free_node(verifiers, random)
            {
                return assign(job, node, Step::VerifyEncodings(replacements.clone()));
            }
        }
        None
    }

    /// Returns the write to start next, if a node is free for it. `random` selects the node.
    pub(crate) fn next_write(
        &self,
        layout: &Layout,
        now: Duration,
        random: u64,
    ) -> Option<Assignment> {
        let (packing, mut reencoding): (BTreeMap<_, _>, BTreeMap<_, _>) = self
            .runnable()
            .filter(|(job, _)| self.may_write(job, now))
            .partition(|(job, _)| job.is_packing());
        reencoding.retain(|job, _| !packing.contains_key(&Job::pack(&job.collection)));
        let mut kinds = [packing, reencoding];
        let packers = self.running.values().filter(|task| task.job.is_packing());
        if 2 * packers.count() + usize::from(self.has_packed_last) > self.running.len() {
            kinds.reverse();
        }
        kinds.into_iter().find_map(|jobs| {
            let (job, work) = jobs
                .into_iter()
                .max_by_key(|(_, work)| (work.is_requested, work.has_rewrite, work.overdue))?;
            let step = match job.goal {
                Goal::Pack => Step::Write {
                    cutoff: work.cutoff,
                    is_retry: self.backoff.failure(job).is_some(),
                },
                Goal::Reencode(_) => Step::Reencode,
            };
            Some(Assignment {
                node: self.choose_free_node(self.roster.writers(layout, &job.goal, now), random)?,
                job: job.clone(),
                step,
            })
        })
    }

    pub(crate) fn record_start(&mut self, assignment: &Assignment) {
        let job = assignment.job.clone();
        if matches!(assignment.step, Step::Write { .. } | Step::Reencode) {
            self.has_packed_last = job.is_packing();
        }
        self.encodings.remove(&job);
        self.running.insert(
            assignment.node,
            RunningTask {
                job,
                duty_percent: None,
            },
        );
    }

    fn may_write(&self, job: &Job, now: Duration) -> bool {
        let unverified_count = match job.goal {
            Goal::Pack => self.pending.len(),
            Goal::Reencode(_) => self.encodings.len(),
        };
        // A pack that cannot be verified must not delay re-encoding.
        let packs = self.pending.values().filter(|_| self.obstacle.is_none());
        let mut unverified = packs.map(|pack| &pack.job).chain(self.encodings.keys());
        unverified_count < UNVERIFIED_MAX
            && self.is_ready(job, now)
            && self.backoff.allows_writes(&job.goal, now)
            && unverified.all(|other| other.collection != job.collection)
    }

    pub(crate) fn is_full(&self, profile: &ProfileName) -> bool {
        let usable_bytes = self.usable_bytes.as_ref();
        usable_bytes.is_some_and(|bytes| bytes.get(profile.as_str()) == Some(&0))
    }

    fn is_ready(&self, job: &Job, now: Duration) -> bool {
        let is_possible = match &job.goal {
            Goal::Pack => self.obstacle.is_none(),
            Goal::Reencode(profile) => self.writable.contains(profile) && !self.is_full(profile),
        };
        is_possible && !self.is_running(job) && self.backoff.is_ready(job, now)
    }

    /// Returns whether any task is running in the collection of `job`.
    fn is_running(&self, job: &Job) -> bool {
        self.running
            .values()
            .any(|task| task.job.collection == job.collection)
    }

    fn choose_free_node(&self, mut nodes: Vec<&Node>, random: u64) -> Option<NodeId> {
        nodes.retain(|node| !self.running.contains_key(&node.id));
        let position = usize::try_from(random.checked_rem(nodes.len() as u64)?).ok()?;
        nodes.get(position).map(|node| node.id)
    }
}
