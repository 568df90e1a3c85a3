//! Rewrites stored object versions in the background: [`reencode`] changes their profile, and [`tiering`] changes
//! their tier. Both run only on the leader.
//!
//! **Invariants.** Rounds of re-encoding and tiering alternate, so they share one memory budget and never process the
//! same version concurrently. The progress of both is discarded when the term changes.

mod backlog;
mod listing;
mod reencode;
mod rewriter;
mod tiering;

use std::{sync::Arc, time::Duration};

use pacsvault_consensus::Replica;
use pacsvault_model::{ids::Term, layout::Layout};
use pacsvault_planner::pace::Pace;
use pacsvault_ports::env::SharedEnv;

use self::{
    reencode::{ReencodeProgress, Reencoder},
    rewriter::{LOOK_EVERY, Rewriter, Round},
    tiering::{TierMover, TieringProgress},
};
use crate::{catalog_reader::CatalogReader, leadership::Leadership, worker::Worker};

/// Pause between two rounds while work remains.
const GO_ON_AFTER: Duration = Duration::from_millis(20);

/// The progress of both kinds of rewrite within one term.
#[derive(Default)]
struct TermProgress {
    term: Term,
    reencoding: ReencodeProgress,
    tiering: TieringProgress,
}

/// Alternates between re-encoding and tiering.
pub(crate) struct RewriteService {
    env: SharedEnv,
    replica: Arc<dyn Replica>,
    pace: Pace,
    reencoder: Arc<Reencoder>,
    tier_mover: Arc<TierMover>,
}

impl RewriteService {
    pub(crate) fn new(
        env: SharedEnv,
        replica: Arc<dyn Replica>,
        pace: Pace,
        leadership: Arc<Leadership>,
        worker: Arc<Worker>,
    ) -> Self {
        let catalog = CatalogReader::new(env.clone(), replica.clone());
        let rewriter = Arc::new(Rewriter::new(replica.clone(), leadership, worker));
        let reencoder = Arc::new(Reencoder::new(env.clone(), catalog.clone(), rewriter.clone()));
        let tier_mover = Arc::new(TierMover::new(env.clone(), replica.clone(), catalog, rewriter));
        Self { env, replica, pace, reencoder, tier_mover }
    }

    /// Returns the reasons for which re-encoding and tiering are delayed. Only the leader has any.
    pub(crate) fn delay_reasons(&self) -> Vec<String> {
        [self.reencoder.delay_reasons(), self.tier_mover.delay_reasons()].concat()
    }

    /// Runs rounds until the node stops.
    pub(crate) async fn run(&self) {
        let mut progress = TermProgress::default();
        loop {
            let reencoding = match self.follow_term(&mut progress) {
                Some(layout) => self.reencoder.round(progress.term, &layout, &mut progress.reencoding).await,
                None => {
                    self.reencoder.report_idle();
                    Ok(Round::Rest)
                }
            };
            let tiering = self.tier_mover.round(progress.term, &mut progress.tiering).await;
            let mut pause = LOOK_EVERY;
            for round in [reencoding, tiering] {
                match round {
                    Ok(Round::More) => pause = GO_ON_AFTER,
                    Ok(Round::Rest) => {}
                    Err(fault) => tracing::warn!(code = %fault.code, error = %fault, "re-encoding pass failed"),
                }
            }
            self.env.sleep(pause).await;
        }
    }

    /// Resets `progress` unless it belongs to the current term. Returns the layout if this node is the leader.
    fn follow_term(&self, progress: &mut TermProgress) -> Option<Arc<Layout>> {
        let status = self.replica.status();
        let is_leader = status.leader == Some(status.node) && status.fatal.is_none();
        let Some(layout) = self.replica.layout().filter(|_| is_leader) else {
            *progress = TermProgress::default();
            return None;
        };
        if progress.term != status.term {
            let reencoding = ReencodeProgress::new(&self.pace);
            *progress = TermProgress { term: status.term, reencoding, tiering: TieringProgress::default() };
        }
        Some(layout)
    }
}
