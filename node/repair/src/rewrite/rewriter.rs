//! The parts of rewriting an object version that re-encoding and tiering share: yielding to repair, rate limiting,
//! and classifying the result.
//!
//! **Invariants.** Rewriting waits while repair is pending, and indefinitely while any stripe that can be repaired is
//! below its durability target. A rewrite stops when this node is no longer the leader of the term in which the
//! rewrite started.

use std::{sync::Arc, time::Duration};

use pacsvault_consensus::Replica;
use pacsvault_coordinator::{Coordinator, Recoded};
use pacsvault_model::{
    catalog::{CommittedVersion, Rejection},
    health::Cause,
    ids::Term,
};
use pacsvault_planner::survey::Survey;
use pacsvault_ports::{
    BoxFuture,
    peer::{Class, ErrorCode, RequestError},
};

use crate::{governor::Urgency, leadership::Leadership, worker::Worker};

/// Versions re-encoded at once. Each holds up to six stripes; the worker's coordinator has room to read for both and for all
/// tasks of repair besides, so that none waits there while it holds bytes.
pub(crate) const PARALLEL: usize = 2;
/// Pause between two rounds when nothing is left, and the longest until a new row is seen.
pub(crate) const LOOK_EVERY: Duration = Duration::from_secs(2);
/// Pause of a study after its first failure; doubled with each further one, up to a limit.
pub(crate) const RETRY_AFTER: Duration = Duration::from_secs(5);
/// Longest wait for repair that concerns nothing below its contract: shards that came late under load are repaired all the
/// time, and would keep re-encoding waiting for ever.
const YIELD_MAX: Duration = Duration::from_secs(60);
/// Studies whose reason is told.
pub(crate) const REASONS_MAX: usize = 8;
/// How a round ended.
pub(crate) enum Round {
    /// There is more to do at once.
    More,
    /// Nothing now.
    Rest,
}

/// How one version ended.
pub(crate) enum One {
    Done,
    /// It was another by then.
    Outdated,
    Failed(String),
    /// The contract cannot be kept now: neither for the next ones.
    TooWeak(String),
    /// Not this node's business any more.
    Over,
}

/// Runs rewrites on the worker of this node, at a lower priority than repair.
pub(crate) struct Rewriter {
    replica: Arc<dyn Replica>,
    leadership: Arc<Leadership>,
    worker: Arc<Worker>,
}

impl Rewriter {
    pub(crate) fn new(replica: Arc<dyn Replica>, leadership: Arc<Leadership>, worker: Arc<Worker>) -> Self {
        Self { replica, leadership, worker }
    }

    /// Returns the coordinator that reads and writes the versions.
    pub(crate) fn coordinator(&self) -> &Coordinator {
        self.worker.coordinator()
    }

    /// Whether repair comes first now.
    pub(crate) fn yields(&self, yields_since: &mut Option<Duration>, now: Duration) -> bool {
        let judged = self.leadership.with_state(|leader| {
            let surveyed = leader.surveyed.as_ref()?;
            let (waits, below_contract) = comes_first(&surveyed.survey, surveyed.quarantined.1);
            Some((waits || leader.queue.repairs_wait(), below_contract))
        });
        let (repair, below_contract) = judged.flatten().unwrap_or((true, true));
        if !repair {
            *yields_since = None;
            return false;
        }
        let since = *yields_since.get_or_insert(now);
        let long = now.saturating_sub(since) >= YIELD_MAX;
        if long && !below_contract {
            // One page, and then it waits again.
            *yields_since = None;
            return false;
        }
        true
    }

    /// The pace of the governor, for as long as this node leads in `term`.
    pub(crate) fn pace_in(
        self: &Arc<Self>,
        term: Term,
    ) -> impl Fn(u64) -> BoxFuture<'static, Result<(), RequestError>> + Send + Sync + use<> {
        let rewriter = self.clone();
        move |bytes| -> BoxFuture<'static, Result<(), RequestError>> {
            let rewriter = rewriter.clone();
            Box::pin(async move {
                if !rewriter.leads(term) {
                    return Err(RequestError::new(
                        Class::Retry,
                        ErrorCode::NotLeader,
                        "this node is no longer the leader",
                    ));
                }
                rewriter.worker.pay(Urgency::Patient, bytes).await;
                Ok(())
            })
        }
    }

    pub(crate) fn judge_recoded(
        &self,
        term: Term,
        sealed: &CommittedVersion,
        recoded: Result<Recoded, RequestError>,
    ) -> One {
        // Without its key: a document may be called after a patient.
        let of = format!("version {} (write ID {})", sealed.version, sealed.commit.write_id);
        match recoded {
            Ok(Recoded::Replaced(new)) => {
                tracing::debug!(object = of, from = %sealed.commit.write_id, to = %new.commit.write_id, "re-encoded an object version");
                One::Done
            }
            Ok(Recoded::Unchanged) => One::Done,
            Ok(Recoded::Refused(why)) => {
                tracing::info!(object = of, reason = %why, "re-encoded object version was rejected by the catalog");
                let text = format!("{of}: {why}");
                if matches!(why, Rejection::TooWeak { .. }) { One::TooWeak(text) } else { One::Failed(text) }
            }
            Err(_) if !self.leads(term) => One::Over,
            Err(fault) => {
                tracing::info!(object = of, code = %fault.code, error = %fault, "cannot re-encode an object version");
                let text = format!("{of}: {} {fault}", fault.code);
                if matches!(fault.code, ErrorCode::InsufficientRedundancy | ErrorCode::NoWritableVolumes) {
                    One::TooWeak(text)
                } else {
                    One::Failed(text)
                }
            }
            Ok(_) => One::Outdated,
        }
    }

    pub(crate) fn leads(&self, term: Term) -> bool {
        let status = self.replica.status();
        status.leader == Some(status.node) && status.term == term
    }
}

/// Whether repair waits that can be worked on, and whether any of what waits is below its contract. What is lost or quarantined
/// stays so until something returns, and must not hold up all else until then.
fn comes_first(survey: &Survey, quarantined: u64) -> (bool, bool) {
    let waiting = survey.waiting.get(&Cause::Repair).copied().unwrap_or_default();
    // Of stripes that cannot be repaired no bytes wait, of those that a worker gave up they do.
    (waiting.shard_bytes > 0 && waiting.stripes > quarantined, survey.below_contract.stripes > quarantined)
}

#[cfg(test)]
mod tests {
    use pacsvault_model::health::Sums;

    use super::*;

    #[test]
    fn what_cannot_be_repaired_is_not_waited_for() {
        let sums = |stripes, shard_bytes| Sums { stripes, shard_bytes, content_bytes: 4 * shard_bytes };
        let told = |waiting, below, quarantined| {
            let waiting = [(Cause::Repair, waiting)].into();
            comes_first(&Survey { waiting, below_contract: below, ..Survey::default() }, quarantined)
        };
        assert_eq!(comes_first(&Survey::default(), 0), (false, false));
        assert_eq!(told(sums(3, 900), sums(2, 800), 0), (true, true));
        assert_eq!(told(sums(1, 0), sums(1, 300), 1), (false, false), "one is lost");
        assert_eq!(told(sums(1, 300), sums(1, 300), 1), (false, false), "a worker found one lost");
        assert_eq!(told(sums(2, 300), sums(1, 300), 1), (true, false), "another one waits beside");
    }
}
