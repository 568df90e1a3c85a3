//! The leader's state within one term, and the choice of the next task. This module performs no I/O.
//!
//! # Invariants
//!
//! - A node and a study each have at most one running task.
//! - A study with a pending pack gets no new pack, and verification has priority over writing. Few
//!   packs therefore occupy space in addition to their originals.
//! - Nodes are chosen at random, so a faulty node cannot block a study permanently.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use pacsvault_catalog::packs::PendingPack;
use pacsvault_model::config::PackingConfig;
use pacsvault_model::{
    ids::{NodeId, NodeName, ObjectScope, Term, WallMillis, WriteId},
    layout::{Layout, Node, placement::Placer},
    wire::v1::{self, PackTaskResult},
};

use crate::{
    backoff::PackRetries,
    context::ClusterConditions,
    pacing::Budget,
    roster::{NODES_REQUIRED, Roster},
    survey::{CatalogClock, DueWork, Survey},
};

/// A pending pack is discarded after this many inconclusive verifications. Repair does not restore
/// its shards, so it has to be written again.
const VERIFY_ATTEMPTS_MAX: u32 = 3;
/// No new pack is written while this many packs are pending.
const PENDING_PACKS_MAX: usize = 64;

/// A request to pack now.
pub(crate) struct PackRequest {
    pub cutoff: WallMillis,
    pub expires_at: Duration,
}

/// A pending pack.
pub(crate) struct Unverified {
    study: ObjectScope,
    packer: NodeName,
    first_seen_at: Duration,
    attempts: u32,
}

#[derive(Clone)]
pub(crate) enum Step {
    Write { cutoff: WallMillis, is_retry: bool },
    Verify { write_id: WriteId, packer: NodeName },
}

/// A task and the node that runs it.
#[derive(Clone)]
pub(crate) struct Assignment {
    pub node: NodeId,
    pub study: ObjectScope,
    pub step: Step,
}

pub(crate) struct FinishedTask {
    pub assignment: Assignment,
    pub result: PackTaskResult,
    pub cause: String,
}

#[derive(Default)]
pub(crate) struct Schedule {
    /// The term in which this node leads, or `None` on a follower.
    pub term: Option<Term>,
    pub clock: CatalogClock,
    pub survey: Survey,
    pub next_survey_at: Duration,
    pub roster: Roster,
    pub probed_at: Option<Duration>,
    pub backoff: PackRetries,
    /// The requests to pack now, by study. `None` stands for the whole cluster.
    pub requests: BTreeMap<Option<ObjectScope>, PackRequest>,
    pub pending: BTreeMap<WriteId, Unverified>,
    /// The study on which each node works.
    pub running: BTreeMap<NodeId, ObjectScope>,
    /// The tasks in `running` that have a result.
    pub finished: Vec<FinishedTask>,
    pub is_paused: bool,
    pub is_disabled: bool,
    /// The reason that no task can start although work is due.
    pub obstacle: Option<&'static str>,
    /// The time since which work has been due without interruption.
    pub due_since: Option<Duration>,
    pub last_activated_at: Duration,
}

impl Schedule {
    pub(crate) fn budget(&self, config: &PackingConfig) -> Budget {
        // A larger budget does not help a study that fails or is paused.
        let overdue = self
            .runnable()
            .filter(|(study, _)| self.backoff.failures(study).is_none())
            .map(|(_, work)| work.overdue)
            .max();
        Budget::new(
            config,
            self.roster.highest_load_percent(),
            overdue.unwrap_or_default(),
        )
    }

    /// Returns the work that is due and is not paused.
    pub(crate) fn runnable(&self) -> impl Iterator<Item = (&ObjectScope, &DueWork)> {
        self.survey
            .due
            .iter()
            .filter(|(_, work)| work.is_requested || !self.is_paused)
    }

    pub(crate) fn has_work(&self) -> bool {
        !self.pending.is_empty() || !self.running.is_empty() || self.runnable().next().is_some()
    }

    /// Processes the results of the finished tasks.
    pub(crate) fn collect_results(&mut self, config: &PackingConfig, now: Duration) {
        for task in std::mem::take(&mut self.finished) {
            let Assignment { node, study, step } = task.assignment;
            self.running.remove(&node);
            if let Step::Verify { write_id, packer } = step {
                if let Some(pack) = self.pending.get_mut(&write_id) {
                    pack.attempts += 1;
                }
                if task.result == PackTaskResult::Invalid {
                    self.roster.suspect(packer, now + config.retry_after_max);
                }
            }
            match task.result {
                PackTaskResult::Prepared => {}
                PackTaskResult::Activated => {
                    self.backoff.record_success(&study);
                    self.last_activated_at = now;
                }
                // The delay prevents a busy loop if the node and the leader keep disagreeing.
                PackTaskResult::Unneeded => {
                    let cause = "the study changed while it was being packed".to_owned();
                    self.backoff.record_failure(config, study, cause, now);
                }
                PackTaskResult::Invalid | PackTaskResult::Failed | PackTaskResult::Unspecified => {
                    self.backoff.record_failure(config, study, task.cause, now);
                }
            }
        }
    }

    pub(crate) fn set_pending(&mut self, packs: Vec<PendingPack>, now: Duration) {
        let mut previous = std::mem::take(&mut self.pending);
        for pack in packs {
            let unverified = previous.remove(&pack.write_id).unwrap_or(Unverified {
                study: pack.study,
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
            .filter(|(_, pack)| is_abandoned(pack) && !self.is_running(&pack.study))
            .map(|(write_id, _)| *write_id)
            .collect()
    }

    /// Returns the profiles with which packs can be written, or the reason that no task can start.
    pub(crate) fn writable_profiles(
        &self,
        config: &PackingConfig,
        layout: &Layout,
        conditions: Option<ClusterConditions>,
    ) -> Result<Vec<v1::WritableProfile>, &'static str> {
        if self.roster.available(layout).len() < NODES_REQUIRED {
            return Err("fewer than two nodes that have a keyring are reachable");
        }
        let conditions = conditions.ok_or("the leader has not checked the stored data yet")?;
        if conditions.is_repairing {
            return Err("repair has priority while data is below its durability target");
        }
        let mut writable = Vec::new();
        for profile in layout.profiles.values() {
            if Placer::new(layout, profile, &BTreeSet::new())
                .is_ok_and(|placer| !placer.is_degraded())
            {
                let usable_bytes = conditions.usable_bytes.get(profile.name.as_str());
                writable.push(v1::WritableProfile {
                    name: profile.name.to_string(),
                    // One share of the space is left for clients.
                    available_bytes: usable_bytes.unwrap_or(&0) / (config.concurrency as u64 + 1),
                });
            }
        }
        if writable.is_empty() {
            return Err("new writes cannot meet their durability target");
        }
        Ok(writable)
    }

    /// Returns the task to start next, if the budget allows one. `random` selects its node.
    pub(crate) fn next_assignment(
        &self,
        config: &PackingConfig,
        layout: &Layout,
        now: Duration,
        random: u64,
    ) -> Option<Assignment> {
        if self.running.len() >= self.budget(config).task_count() {
            return None;
        }
        let is_ready =
            |study: &ObjectScope| !self.is_running(study) && self.backoff.is_ready(study, now);
        for (write_id, pack) in &self.pending {
            let mut verifiers = self.roster.available(layout);
            verifiers.retain(|node| node.name != pack.packer);
            if pack.attempts < VERIFY_ATTEMPTS_MAX
                && is_ready(&pack.study)
                && let Some(node) = self.choose_free_node(verifiers, random)
            {
                return Some(Assignment {
                    node,
                    study: pack.study.clone(),
                    step: Step::Verify {
                        write_id: *write_id,
                        packer: pack.packer.clone(),
                    },
                });
            }
        }
        if self.pending.len() >= PENDING_PACKS_MAX || !self.backoff.allows_new_packs(now) {
            return None;
        }
        let (study, work) = self
            .runnable()
            .filter(|(study, _)| {
                is_ready(study) && self.pending.values().all(|pack| pack.study != **study)
            })
            .max_by_key(|(_, work)| (work.is_requested, work.has_rewrite, work.overdue))?;
        Some(Assignment {
            node: self.choose_free_node(self.roster.packers(layout, now), random)?,
            study: study.clone(),
            step: Step::Write {
                cutoff: work.cutoff,
                is_retry: self.backoff.failures(study).is_some(),
            },
        })
    }

    fn is_running(&self, study: &ObjectScope) -> bool {
        self.running.values().any(|running| running == study)
    }

    fn choose_free_node(&self, mut nodes: Vec<&Node>, random: u64) -> Option<NodeId> {
        nodes.retain(|node| !self.running.contains_key(&node.id));
        let position = usize::try_from(random.checked_rem(nodes.len() as u64)?).ok()?;
        nodes.get(position).map(|node| node.id)
    }
}
