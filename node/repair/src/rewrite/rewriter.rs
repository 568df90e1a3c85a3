//! The parts of rewriting an object version that re-encoding and tiering share: yielding to repair,
//! rate limiting, and classifying the result.
//!
//! # Invariants
//!
//! - Rewriting waits while repair is pending: indefinitely while any repairable stripe is below its
//!   durability target, and otherwise for at most `YIELD_MAX` per page.
//! - A rewrite stops when this node is no longer the leader of the term in which the rewrite
//!   started.

use std::{sync::Arc, time::Duration};

use pacsvault_consensus::Replica;
use pacsvault_coordinator::{Coordinator, ReencodeOutcome};
use pacsvault_model::{
    catalog::{CommittedVersion, Rejection},
    health::Cause,
    ids::{ProfileName, Term},
};
use pacsvault_planner::survey::Survey;
use pacsvault_ports::{
    BoxFuture,
    peer::{Class, ErrorCode, RequestError},
};

use crate::{governor::Urgency, leadership::Leadership, worker::Worker};

/// The number of versions that are rewritten concurrently. Each keeps up to six stripes in memory.
/// The read budget of the worker's coordinator covers these rewrites and all repair tasks, so none
/// of them waits for that budget while it has memory reserved.
pub(crate) const CONCURRENCY: usize = 2;
/// The pause between rounds when there is no work. It bounds the delay until new work is noticed.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The longest time that rewriting yields to repair while no stripe is below its durability target.
/// Under load, some writes commit before all of their shards are durable, so there is almost always
/// a shard to repair. Without this limit, those repairs would starve rewriting.
const YIELD_MAX: Duration = Duration::from_secs(60);
/// The maximum number of studies whose delay is reported individually.
pub(crate) const REASONS_MAX: usize = 8;

/// The result of rewriting one version.
pub(crate) enum RewriteOutcome {
    Done,
    /// The version changed during the rewrite.
    Outdated,
    Failed(String),
    /// The durability target cannot currently be met, so further versions would fail too.
    InsufficientRedundancy(String),
    /// This node is no longer the leader, or the study's target has changed.
    Canceled,
}

/// Runs rewrites on the worker of this node, at a lower priority than repair.
pub(crate) struct Rewriter {
    replica: Arc<dyn Replica>,
    leadership: Arc<Leadership>,
    worker: Arc<Worker>,
}

impl Rewriter {
    pub(crate) fn new(
        replica: Arc<dyn Replica>,
        leadership: Arc<Leadership>,
        worker: Arc<Worker>,
    ) -> Self {
        Self {
            replica,
            leadership,
            worker,
        }
    }

    /// Returns the coordinator that reads and writes the versions.
    pub(crate) fn coordinator(&self) -> &Coordinator {
        self.worker.coordinator()
    }

    /// Returns whether rewriting must wait for repair. `yielding_since` tracks the start of the
    /// current wait.
    pub(crate) fn should_yield(
        &self,
        yielding_since: &mut Option<Duration>,
        now: Duration,
    ) -> bool {
        let repair_state = self.leadership.with_state(|leader| {
            let catalog_survey = leader.last_survey.as_ref()?;
            let (is_waiting, below_target) =
                pending_repair(&catalog_survey.survey, catalog_survey.quarantined.1);
            Some((is_waiting || leader.queue.has_ready_repairs(), below_target))
        });
        let (repair_pending, below_target) = repair_state.flatten().unwrap_or((true, true));
        if !repair_pending {
            *yielding_since = None;
            return false;
        }
        let since = *yielding_since.get_or_insert(now);
        let waited_too_long = now.saturating_sub(since) >= YIELD_MAX;
        if waited_too_long && !below_target {
            // Allow one page, then start a new wait.
            *yielding_since = None;
            return false;
        }
        true
    }

    /// Re-encodes a pack or an unpacked version with `profile`, as the leader of `term`.
    pub(crate) async fn reencode(
        self: &Arc<Self>,
        term: Term,
        version: &CommittedVersion,
        profile: &ProfileName,
    ) -> RewriteOutcome {
        if !self.is_leader_in(term) {
            return RewriteOutcome::Canceled;
        }
        let throttle = self.throttle_for_term(term);
        let result = self
            .coordinator()
            .reencode_throttled(version, profile, &throttle)
            .await;
        self.classify_result(term, version, result)
    }

    /// Returns a callback that throttles a rewrite through the governor. The callback fails once
    /// this node is no longer the leader of `term`.
    fn throttle_for_term(
        self: &Arc<Self>,
        term: Term,
    ) -> impl Fn(u64) -> BoxFuture<'static, Result<(), RequestError>> + Send + Sync + use<> {
        let rewriter = self.clone();
        move |bytes| -> BoxFuture<'static, Result<(), RequestError>> {
            let rewriter = rewriter.clone();
            Box::pin(async move {
                if !rewriter.is_leader_in(term) {
                    return Err(RequestError::new(
                        Class::Retry,
                        ErrorCode::NotLeader,
                        "this node is no longer the leader",
                    ));
                }
                rewriter.worker.throttle(Urgency::Normal, bytes).await;
                Ok(())
            })
        }
    }

    /// Logs the result of rewriting `version` and converts it to a [`RewriteOutcome`].
    fn classify_result(
        &self,
        term: Term,
        version: &CommittedVersion,
        result: Result<ReencodeOutcome, RequestError>,
    ) -> RewriteOutcome {
        // Omit the key, because the name of a document can contain PHI.
        let object = format!(
            "version {} (write ID {})",
            version.version, version.commit.write_id
        );
        match result {
            Ok(ReencodeOutcome::Replaced(new)) => {
                tracing::debug!(object = object, from = %version.commit.write_id, to = %new.commit.write_id, "re-encoded an object version");
                RewriteOutcome::Done
            }
            Ok(ReencodeOutcome::Rejected(reason)) => {
                tracing::info!(object = object, reason = %reason, "re-encoded object version was rejected by the catalog");
                let message = format!("{object}: {reason}");
                if matches!(reason, Rejection::InsufficientRedundancy { .. }) {
                    RewriteOutcome::InsufficientRedundancy(message)
                } else {
                    RewriteOutcome::Failed(message)
                }
            }
            Err(_) if !self.is_leader_in(term) => RewriteOutcome::Canceled,
            Err(error) => {
                tracing::info!(object = object, code = %error.code, error = %error, "cannot re-encode an object version");
                let message = format!("{object}: {} {error}", error.code);
                if matches!(
                    error.code,
                    ErrorCode::InsufficientRedundancy
                        | ErrorCode::NoWritableVolumes
                        | ErrorCode::NodesUnresponsive
                ) {
                    RewriteOutcome::InsufficientRedundancy(message)
                } else {
                    RewriteOutcome::Failed(message)
                }
            }
            Ok(_) => RewriteOutcome::Outdated,
        }
    }

    pub(crate) fn is_leader_in(&self, term: Term) -> bool {
        let status = self.replica.status();
        status.leader == Some(status.node) && status.term == term
    }
}

/// Returns whether any repairable stripe is waiting for repair, and whether any is below its
/// durability target.
///
/// Irreparable and quarantined stripes are excluded. They stay in that state until a shard
/// reappears, and must not block rewriting in the meantime.
fn pending_repair(survey: &Survey, quarantined_count: u64) -> (bool, bool) {
    let waiting = survey
        .pending
        .get(&Cause::Repair)
        .copied()
        .unwrap_or_default();
    // The planner counts no pending bytes for a stripe that it knows to be irreparable. It does
    // count them for a stripe that only a worker found to be irreparable, so the number of stripes
    // is also compared with the number in quarantine.
    (
        waiting.shard_bytes > 0 && waiting.stripes > quarantined_count,
        survey.below_target.stripes > quarantined_count,
    )
}

#[cfg(test)]
mod tests {
    use pacsvault_model::health::StripeTotals;

    use super::*;

    #[test]
    fn rewriting_does_not_wait_for_irreparable_stripes() {
        let totals = |stripes, shard_bytes| StripeTotals {
            stripes,
            shard_bytes,
            content_bytes: 4 * shard_bytes,
        };
        let evaluate = |waiting, below, quarantined_count| {
            let waiting = [(Cause::Repair, waiting)].into();
            pending_repair(
                &Survey {
                    pending: waiting,
                    below_target: below,
                    ..Survey::default()
                },
                quarantined_count,
            )
        };
        assert_eq!(pending_repair(&Survey::default(), 0), (false, false));
        assert_eq!(evaluate(totals(3, 900), totals(2, 800), 0), (true, true));
        assert_eq!(
            evaluate(totals(1, 0), totals(1, 300), 1),
            (false, false),
            "the only stripe is lost"
        );
        assert_eq!(
            evaluate(totals(1, 300), totals(1, 300), 1),
            (false, false),
            "a worker found the only stripe to be irreparable"
        );
        assert_eq!(
            evaluate(totals(2, 300), totals(1, 300), 1),
            (true, false),
            "a second, repairable stripe is waiting"
        );
    }
}
