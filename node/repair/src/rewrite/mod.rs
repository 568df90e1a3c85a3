//! Re-encodes packs and unpacked versions in the background: [`reencode`] gives them the profile
//! that an operator assigned, and [`tiering`] gives them the cold profile. Both run only on the
//! leader, and neither needs any key.
//!
//! # Invariants
//!
//! - Rounds of re-encoding and tiering alternate, so they share one memory budget and never process
//!   the same version concurrently.
//! - The progress of re-encoding and tiering is discarded when the term changes.
//! - A re-encoding and a switch-over to a pack each name the write that they replace, so only the
//!   first of the two takes effect. They cannot undo each other: re-encoding never unpacks a
//!   version, and a change of profile is no reason to rewrite a pack.

mod backlog;
mod listing;
mod reencode;
mod rewriter;
mod tiering;

use std::{sync::Arc, time::Duration};

use pacsvault_consensus::Replica;
use pacsvault_model::{ids::Term, layout::Layout};
use pacsvault_ports::{
    env::SharedEnv,
    peer::RequestError,
    worker::{self, WorkerState},
};

use self::{
    reencode::{ReencodeProgress, Reencoder},
    rewriter::{POLL_INTERVAL, Rewriter},
    tiering::{TierMover, TieringProgress},
};
use crate::{catalog_reader::CatalogReader, leadership::Leadership, worker::Worker};

/// Pause between two rounds while work remains.
const ROUND_PAUSE: Duration = Duration::from_millis(20);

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
    reencoder: Arc<Reencoder>,
    tier_mover: Arc<TierMover>,
}

impl RewriteService {
    pub(crate) fn new(
        env: SharedEnv,
        replica: Arc<dyn Replica>,
        leadership: Arc<Leadership>,
        worker: Arc<Worker>,
    ) -> Self {
        let catalog = CatalogReader::new(env.clone(), replica.clone());
        let rewriter = Arc::new(Rewriter::new(replica.clone(), leadership, worker));
        let reencoder = Arc::new(Reencoder::new(
            env.clone(),
            catalog.clone(),
            rewriter.clone(),
        ));
        let tier_mover = Arc::new(TierMover::new(
            env.clone(),
            replica.clone(),
            catalog,
            rewriter,
        ));
        Self {
            env,
            replica,
            reencoder,
            tier_mover,
        }
    }

    /// Returns the reasons for which re-encoding and tiering are delayed. The list is empty on a
    /// node that is not the leader.
    pub(crate) fn delay_reasons(&self) -> Vec<String> {
        [
            self.reencoder.delay_reasons(),
            self.tier_mover.delay_reasons(),
        ]
        .concat()
    }

    /// Runs rounds until the node stops.
    pub(crate) async fn run(&self) {
        let task = RewriteWorker {
            service: self,
            progress: TermProgress::default(),
        };
        worker::run(self.env.as_ref(), task).await;
    }

    /// Resets `progress` unless it belongs to the current term. Returns the layout if this node is
    /// the leader.
    fn sync_with_term(&self, progress: &mut TermProgress) -> Option<Arc<Layout>> {
        let status = self.replica.status();
        let is_leader = status.leader == Some(status.node) && status.fatal.is_none();
        let Some(layout) = self.replica.layout().filter(|_| is_leader) else {
            *progress = TermProgress::default();
            return None;
        };
        if progress.term != status.term {
            let reencoding = ReencodeProgress::new(&self.replica.config().healing);
            *progress = TermProgress {
                term: status.term,
                reencoding,
                tiering: TieringProgress::default(),
            };
        }
        Some(layout)
    }
}

struct RewriteWorker<'a> {
    service: &'a RewriteService,
    progress: TermProgress,
}

impl worker::Worker for RewriteWorker<'_> {
    const NAME: &'static str = "rewrite";

    fn interval(&self) -> Duration {
        POLL_INTERVAL
    }

    async fn work(&mut self) -> Result<WorkerState, RequestError> {
        let service = self.service;
        let progress = &mut self.progress;
        let reencoding = match service.sync_with_term(progress) {
            Some(layout) => {
                service
                    .reencoder
                    .run_round(progress.term, &layout, &mut progress.reencoding)
                    .await
            }
            None => {
                service.reencoder.report_idle();
                Ok(WorkerState::Idle)
            }
        };
        let tiering = service
            .tier_mover
            .run_round(progress.term, &mut progress.tiering)
            .await;
        // A failure of one kind of rewrite must not slow down the other.
        if matches!(reencoding, Ok(WorkerState::Busy)) || matches!(tiering, Ok(WorkerState::Busy)) {
            service.env.sleep(ROUND_PAUSE).await;
            return Ok(WorkerState::Busy);
        }
        reencoding.and(tiering)
    }
}
