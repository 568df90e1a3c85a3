//! Re-encodes studies that have been assigned a different profile.
//!
//! A round reads the profile assignments, counts the versions to re-encode in newly assigned studies, and re-encodes
//! one page of one study, a few versions at a time. Only the catalog records what is complete. A study is counted
//! again when its turn ends, and all studies are counted every few minutes, because clients continue to write with
//! their own profile.
//!
//! **Invariants.** No state is stored: a new leader counts again. A version, including a live older version, is
//! re-encoded if the name or the erasure code of its profile differs from the newest version of the assigned profile.
//! A change of the durability target alone only moves shards, which is the job of repair. Re-encoding yields to
//! repair, and to clients through the governor. A study that fails is retried with backoff and does not delay other
//! studies. No work starts for a profile whose durability target cannot currently be met, because each attempt would
//! leave orphaned shards. Every delay is reported with its reason.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use futures::{StreamExt, stream};
use pacsvault_catalog::tiering;
use pacsvault_model::{
    catalog::CommittedVersion,
    ids::{ProfileName, Term},
    layout::Layout,
};
use pacsvault_planner::pace::Pace;
use pacsvault_ports::{env::SharedEnv, peer::RequestError};

use super::{
    backlog::{Backlog, COUNTED_AT_ONCE, RECOUNT_EVERY},
    listing::{Wanted, read_rows},
    rewriter::{LOOK_EVERY, One, PARALLEL, Rewriter, Round},
};
use crate::{catalog_reader::CatalogReader, telemetry};

/// Reading all rows may take this part of the time.
const LOOK_SHARE: u32 = 20;

/// A study that is being worked on, page by page.
struct Turn {
    wanted: Wanted,
    token: Vec<u8>,
    failure: Option<String>,
}

/// The progress of re-encoding within one term.
#[derive(Default)]
pub(crate) struct ReencodeProgress {
    backlog: Backlog,
    turn: Option<Turn>,
    looked: Option<Duration>,
    look_took: Duration,
    yields_since: Option<Duration>,
}

impl ReencodeProgress {
    /// Returns the initial state for a new term.
    pub(crate) fn new(pace: &Pace) -> Self {
        Self { backlog: Backlog::new(RECOUNT_EVERY.min(pace.reconcile_every)), ..Self::default() }
    }
}

/// Re-encodes studies into their assigned profiles.
pub(crate) struct Reencoder {
    env: SharedEnv,
    catalog: CatalogReader,
    rewriter: Arc<Rewriter>,
    /// The reasons for which work is currently delayed.
    reasons: Mutex<Vec<String>>,
}

impl Reencoder {
    pub(crate) fn new(env: SharedEnv, catalog: CatalogReader, rewriter: Arc<Rewriter>) -> Self {
        Self { reasons: Mutex::default(), env, catalog, rewriter }
    }

    /// Returns the reasons for which work is currently delayed.
    pub(crate) fn delay_reasons(&self) -> Vec<String> {
        self.reasons.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Clears the reported backlog, because this node is not the leader.
    pub(crate) fn report_idle(&self) {
        self.report(&Backlog::default(), false);
    }

    fn report(&self, backlog: &Backlog, yields: bool) {
        let mut reasons = backlog.reasons();
        if yields && backlog.left() > 0 {
            reasons.push(format!("re-encoding of {} instances is waiting for repair to finish", backlog.left()));
        }
        telemetry::recode_left(backlog.left());
        *self.reasons.lock().unwrap_or_else(PoisonError::into_inner) = reasons;
    }

    /// Runs one round as the leader of `term`.
    pub(crate) async fn round(
        self: &Arc<Self>,
        term: Term,
        layout: &Layout,
        progress: &mut ReencodeProgress,
    ) -> Result<Round, RequestError> {
        let now = self.env.now().0;
        if progress.looked.is_none_or(|at| now.saturating_sub(at) >= LOOK_EVERY.max(progress.look_took * LOOK_SHARE)) {
            let rows = self.catalog.read(read_rows).await?;
            progress.look_took = self.env.now().0.saturating_sub(now);
            progress.looked = Some(now);
            let codes = layout.profiles.iter().map(|(name, profile)| (name.clone(), profile.code)).collect();
            progress.backlog.rows(now, rows, codes);
            progress.backlog.hold(self.held_profiles(layout, &progress.backlog.profiles()));
            let stale = |turn: &Turn| progress.backlog.code(&turn.wanted.profile) != Some(turn.wanted.code);
            if progress.turn.as_ref().is_some_and(stale) {
                progress.turn = None;
            }
            if let Some(turn) = progress.turn.take_if(|turn| progress.backlog.holds(&turn.wanted.profile)) {
                progress.backlog.ended(&turn.wanted.study, now, None);
            }
        }
        self.count_studies(&mut progress.backlog).await?;
        let yields = self.rewriter.yields(&mut progress.yields_since, now);
        self.report(&progress.backlog, yields);
        if yields {
            return Ok(Round::Rest);
        }
        let turn = progress.turn.take().or_else(|| {
            let (study, profile) = progress.backlog.next(now)?;
            let code = progress.backlog.code(&profile)?;
            Some(Turn { wanted: Wanted { study, profile, code }, token: Vec::new(), failure: None })
        });
        let Some(turn) = turn else {
            return Ok(if progress.backlog.uncounted(1).is_empty() { Round::Rest } else { Round::More });
        };
        self.recode_page(term, progress, turn).await?;
        self.report(&progress.backlog, false);
        Ok(Round::More)
    }

    async fn count_studies(&self, backlog: &mut Backlog) -> Result<(), RequestError> {
        for (study, profile) in backlog.uncounted(COUNTED_AT_ONCE) {
            // `apply` refuses to name a profile that is not there, and none is ever taken away.
            let Some(code) = backlog.code(&profile) else {
                backlog.counted(&study, 0);
                continue;
            };
            let wanted = Wanted { study: study.clone(), profile, code };
            let left = self.catalog.read(move |view| wanted.count(view)).await?;
            backlog.counted(&study, left);
        }
        Ok(())
    }

    /// Profiles whose contract cannot be kept on the volumes that take shards now, and why.
    fn held_profiles(&self, layout: &Layout, wanted: &BTreeSet<ProfileName>) -> BTreeMap<ProfileName, String> {
        let judge = |name: &ProfileName| {
            let fault = self.rewriter.coordinator().could_keep(layout, layout.profiles.get(name)?).err()?;
            Some((name.clone(), format!("{} {fault}", fault.code)))
        };
        wanted.iter().filter_map(judge).collect()
    }

    /// Re-encodes what a page of a study has of other codes.
    async fn recode_page(
        self: &Arc<Self>,
        term: Term,
        progress: &mut ReencodeProgress,
        mut turn: Turn,
    ) -> Result<(), RequestError> {
        let (wanted, token) = (turn.wanted.clone(), turn.token.clone());
        let page = self.catalog.read(move |view| wanted.page(view, &token)).await?;
        let total = page.found.len();
        let ones = page.found.into_iter().map(|sealed| {
            let reencoder = self.clone();
            let wanted = turn.wanted.clone();
            async move { reencoder.recode_one(term, &wanted, &sealed).await }
        });
        let mut running = stream::iter(ones).buffer_unordered(PARALLEL);
        let mut failed = 0;
        while let Some(one) = running.next().await {
            match one {
                One::Done => {
                    telemetry::recoded();
                    progress.backlog.done(&turn.wanted.study);
                    telemetry::recode_left(progress.backlog.left());
                }
                One::Outdated => {}
                One::Failed(reason) => {
                    failed += 1;
                    turn.failure.get_or_insert(reason);
                }
                One::TooWeak(reason) => {
                    // What is under way beside would be refused as well, or is found re-encoded by the next count.
                    drop(running);
                    let now = self.env.now().0;
                    progress.backlog.ended(&turn.wanted.study, now, Some(reason));
                    return Ok(());
                }
                // What was begun is abandoned; the next round, or the next leader, finds it as it was.
                One::Over => return Ok(()),
            }
        }
        drop(running);
        let hopeless = failed > 0 && failed == total;
        turn.token = page.next;
        if turn.token.is_empty() || hopeless {
            let now = self.env.now().0;
            progress.backlog.ended(&turn.wanted.study, now, turn.failure);
        } else {
            progress.turn = Some(turn);
        }
        Ok(())
    }

    async fn recode_one(&self, term: Term, wanted: &Wanted, sealed: &CommittedVersion) -> One {
        let (tenant, study) = wanted.study.clone();
        let still = self.catalog.read(move |view| tiering::study_profile(view, &tenant, &study)).await;
        if !self.rewriter.leads(term) || !matches!(still, Ok(Some(profile)) if profile == wanted.profile) {
            return One::Over;
        }
        let recoded =
            self.rewriter.coordinator().recode_paced(sealed, &wanted.profile, &self.rewriter.pace_in(term)).await;
        self.rewriter.judge_recoded(term, sealed, recoded)
    }
}
