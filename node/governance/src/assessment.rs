//! Applies the retention rules to studies that have changed, and proposes the resulting retention
//! dates.
//!
//! This evaluation is called an *assessment*. A study is *due* from the time it changes until the
//! result of its assessment is committed.
//!
//! # Invariants
//!
//! - The queue of due studies is in the catalog, so any node can continue where another stopped.
//! - A study whose encryption keys are missing stays due, and is therefore retained. It does not
//!   delay other studies.
//! - No request waits for the rescan of all studies that follows a change of the rules. The index of
//!   patients does not depend on the rules.

use std::collections::BTreeMap;

use pacsvault_catalog::{
    objects,
    retention::{self, DueQueue, DueStudy},
};
use pacsvault_model::{
    catalog::{View, command::GovernanceCommand},
    ids::{LogIndex, ObjectScope, Tenant},
};
use pacsvault_ports::peer::Freshness;

use crate::{error::Error, local::LocalNode, rules};

/// The maximum number of studies whose retention dates are proposed in one log entry.
const BATCH_STUDIES: usize = 256;

/// If a tenant has at least this many due studies, [`catch_up`] assesses none of them and leaves
/// them to background maintenance.
const BACKLOG_MAX: usize = 16 * BATCH_STUDIES;

/// The number of polls without progress after which a follower assesses the due studies, because
/// the leader may not have the keys.
const FOLLOWER_TAKEOVER_POLLS: u64 = 5;

/// An assessment reads every instance. So that a study costs the same per poll however large it has
/// grown, its next background assessment is deferred by one poll for this many objects.
const OBJECTS_PER_POLL: u64 = 1_000;

/// A background pass over one queue of due studies.
pub(crate) struct QueuePass {
    queue: DueQueue,
    /// The last study that this pass has handled, or `None` before it starts.
    after: Option<DueStudy>,
    /// The head of the queue at the last poll.
    head: Option<DueStudy>,
    /// The number of polls for which `head` has not changed.
    stalled_polls: u64,
    /// The large studies that were assessed recently, and the number of polls that they still skip.
    deferred: BTreeMap<ObjectScope, u64>,
}

impl QueuePass {
    pub(crate) fn new(queue: DueQueue) -> Self {
        Self {
            queue,
            after: None,
            head: None,
            stalled_polls: 0,
            deferred: BTreeMap::new(),
        }
    }

    /// Assesses the next batch, if that is this node's task. Returns whether more studies may follow.
    pub(crate) async fn step(&mut self, node: &LocalNode, is_leader: bool) -> Result<bool, Error> {
        if node.parts.keys.for_read().is_err() {
            return Ok(false);
        }
        let queue = self.queue;
        if !is_leader && self.after.is_none() {
            let head = node.scan(move |view| read_batch(view, queue, None, 1));
            let (head, deferred_polls) = head.await?.pop().unzip();
            self.stalled_polls = if head.is_some() && head == self.head {
                self.stalled_polls + 1
            } else {
                0
            };
            self.head = head;
            if self.stalled_polls < FOLLOWER_TAKEOVER_POLLS + deferred_polls.unwrap_or(0) {
                return Ok(false);
            }
            self.stalled_polls = 0;
        }
        let after = self.after.clone();
        let limit = match queue {
            DueQueue::Changes => BATCH_STUDIES,
            DueQueue::Rescan => retention::RESCAN_BATCH_STUDIES,
        };
        let batch = node
            .scan(move |view| read_batch(view, queue, after.as_ref(), limit))
            .await?;
        if let Some((last, _)) = batch.last() {
            let studies = batch.iter().map(|((study, _), polls)| (study, *polls));
            let studies =
                Vec::from_iter(studies.filter(|(study, _)| !self.deferred.contains_key(*study)));
            assess(
                node,
                studies.iter().map(|(study, _)| (*study).clone()).collect(),
            )
            .await?;
            let large = studies.into_iter().filter(|(_, polls)| *polls > 0);
            self.deferred
                .extend(large.map(|(study, polls)| (study.clone(), polls)));
            self.after = Some(last.clone());
        }
        Ok(batch.len() == limit)
    }

    /// Ends the pass. The next one retries the studies that could not be read.
    pub(crate) fn finish(&mut self) {
        self.after = None;
        self.deferred.retain(|_, polls| *polls > 0);
        self.deferred.values_mut().for_each(|polls| *polls -= 1);
    }
}

/// Returns due studies, each with the number of polls that it skips after an assessment.
fn read_batch(
    view: &dyn View,
    queue: DueQueue,
    after: Option<&DueStudy>,
    limit: usize,
) -> Result<Vec<(DueStudy, u64)>, Error> {
    let mut batch = Vec::new();
    for due in queue.read(view, None, after, limit)? {
        let polls = match queue {
            DueQueue::Changes => objects::object_count(view, &due.0)? / OBJECTS_PER_POLL,
            DueQueue::Rescan => 0,
        };
        batch.push((due, polls));
    }
    Ok(batch)
}

/// Evaluates the retention rules for `studies` and proposes the resulting dates. Returns `false` if
/// this node could not read at least one of the studies.
pub async fn assess(node: &LocalNode, studies: Vec<ObjectScope>) -> Result<bool, Error> {
    let replica = node.replica()?;
    let keyring = node.parts.keys.for_read()?;
    let policy = node.policy();
    let study_count = studies.len();
    let applied_index = replica.wait(Freshness::AtLeast(LogIndex(0))).await?;
    let now = replica.catalog_time();
    let commands = node.scan(move |view| {
        let assess_study = |study: ObjectScope| {
            let retention_rules = policy.settings(study.tenant.as_str()).retention_rules;
            let modalities = policy.cold_modalities(study.tenant.as_str());
            let assessment = rules::assess(
                view,
                &keyring,
                retention_rules,
                &modalities,
                &study,
                now,
            )
            .inspect_err(|Error(error)| {
                tracing::warn!(fault = %error, "cannot evaluate retention rules for a study");
            })
            .ok()?;
            let command = GovernanceCommand::Retain {
                scope: study,
                evaluated_at: applied_index,
                policy_version: policy.message().version,
                retention: assessment,
            };
            Some(command.into())
        };
        Ok(Vec::from_iter(studies.into_iter().filter_map(assess_study)))
    });
    let commands = commands.await?;
    let all_assessed = commands.len() == study_count;
    if !commands.is_empty() {
        node.propose(replica.origin(), commands).await?;
    }
    Ok(all_assessed)
}

/// Assesses the changed studies of `tenant`, unless their number has reached [`BACKLOG_MAX`].
/// Returns `false` if any study may still be unassessed.
pub async fn catch_up(node: &LocalNode, tenant: &Tenant) -> Result<bool, Error> {
    node.wait_for_commits().await?;
    // An assessment can make studies due whose conflicts depend on its result. Assessing those
    // makes no further studies due.
    for _round in 0..2 {
        let tenant = tenant.clone();
        let backlog = node
            .scan(move |view| Ok(DueQueue::Changes.read(view, Some(&tenant), None, BACKLOG_MAX)?))
            .await?;
        if backlog.is_empty() {
            break;
        }
        let studies = Vec::from_iter(backlog.into_iter().map(|(study, _)| study));
        if studies.len() == BACKLOG_MAX || !assess_and_wait(node, &studies).await? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Assesses those of `scopes` whose retention dates may be outdated, even if a rescan has not reached
/// them yet.
pub(crate) async fn refresh(node: &LocalNode, scopes: Vec<ObjectScope>) -> Result<(), Error> {
    let outdated = node.scan(move |view| {
        let mut outdated = Vec::new();
        for scope in scopes {
            if retention::awaits_evaluation(view, &scope)? {
                outdated.push(scope);
            }
        }
        Ok(outdated)
    });
    let outdated = outdated.await?;
    if !outdated.is_empty() {
        assess_and_wait(node, &outdated).await?;
    }
    Ok(())
}

/// Like [`assess`], for any number of studies. The replica has applied the results when it returns.
async fn assess_and_wait(node: &LocalNode, studies: &[ObjectScope]) -> Result<bool, Error> {
    let mut all_assessed = true;
    for batch in studies.chunks(BATCH_STUDIES) {
        all_assessed &= assess(node, batch.to_vec()).await?;
    }
    node.confirm_with_leader().await?;
    Ok(all_assessed)
}
