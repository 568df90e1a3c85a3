//! Re-encodes studies that have been assigned a different profile.
//!
//! A round reads the profile assignments, counts the versions to re-encode in newly assigned
//! studies, and re-encodes one page of one study, a few versions at a time. Only the catalog
//! records which versions have been re-encoded. A *turn* is one page-by-page iteration over a
//! study. A study is counted again when its turn ends, and all studies are counted every few
//! minutes, because clients can still write new versions with a profile other than the assigned
//! one.
//!
//! # Invariants
//!
//! - No state is stored: a new leader counts again.
//! - Every live version of an object, not only the current one, is re-encoded if it was written
//!   with another profile or if the erasure code of the assigned profile has changed since. A
//!   change of the durability target alone only moves shards, which is the job of repair.
//! - A protected version is skipped if the assigned profile could take it below the
//!   [durability floor](pacsvault_catalog::durability_floor). It does not count as remaining work.
//! - Re-encoding yields to repair, and to clients through the governor, which limits the rate of
//!   background work.
//! - A study that fails is retried with backoff and does not delay other studies.
//! - No work starts for a profile whose durability target cannot currently be met, because each
//!   attempt would leave orphaned shards.
//! - Delays are reported with their reasons in the health report.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use futures::{StreamExt, stream};
use pacsvault_catalog::tiering;
use pacsvault_model::config::HealingConfig;
use pacsvault_model::{
    catalog::CommittedVersion,
    ids::{ProfileName, Term},
    layout::Layout,
};
use pacsvault_ports::{env::SharedEnv, peer::RequestError, worker::WorkerState};

use super::{
    backlog::{Backlog, COUNT_BATCH_STUDIES, RECOUNT_INTERVAL},
    listing::{ReencodeTarget, read_assignments},
    rewriter::{CONCURRENCY, POLL_INTERVAL, RewriteOutcome, Rewriter},
};
use crate::{catalog_reader::CatalogReader, telemetry};

/// The interval between two reads of all assignments is at least this multiple of the duration of a
/// read.
const REFRESH_INTERVAL_FACTOR: u32 = 20;

/// The progress of one page-by-page iteration over a study.
struct Turn {
    target: ReencodeTarget,
    token: Vec<u8>,
    /// The first failure in this turn.
    failure: Option<String>,
}

/// The progress of re-encoding within one term.
#[derive(Default)]
pub(crate) struct ReencodeProgress {
    backlog: Backlog,
    turn: Option<Turn>,
    /// The time at which the assignments were last read.
    refreshed_at: Option<Duration>,
    refresh_duration: Duration,
    yielding_since: Option<Duration>,
}

impl ReencodeProgress {
    /// Returns the initial state for a new term.
    pub(crate) fn new(config: &HealingConfig) -> Self {
        Self {
            backlog: Backlog::new(RECOUNT_INTERVAL.min(config.reconcile_interval)),
            ..Self::default()
        }
    }
}

/// Re-encodes studies into their assigned profiles.
pub(crate) struct Reencoder {
    env: SharedEnv,
    catalog: CatalogReader,
    rewriter: Arc<Rewriter>,
    /// The reasons for which work is currently delayed.
    delay_reasons: Mutex<Vec<String>>,
}

impl Reencoder {
    pub(crate) fn new(env: SharedEnv, catalog: CatalogReader, rewriter: Arc<Rewriter>) -> Self {
        Self {
            delay_reasons: Mutex::default(),
            env,
            catalog,
            rewriter,
        }
    }

    /// Returns the reasons for which work is currently delayed.
    pub(crate) fn delay_reasons(&self) -> Vec<String> {
        self.delay_reasons
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    /// Clears the reported backlog, because this node is not the leader.
    pub(crate) fn report_idle(&self) {
        self.report(&Backlog::default(), false);
    }

    fn report(&self, backlog: &Backlog, is_yielding: bool) {
        let mut reasons = backlog.delay_reasons();
        if is_yielding && backlog.remaining_versions() > 0 {
            reasons.push(format!(
                "re-encoding of {} packs or objects is waiting for repair to finish",
                backlog.remaining_versions()
            ));
        }
        telemetry::set_reencode_pending(backlog.remaining_versions());
        *self
            .delay_reasons
            .lock()
            .unwrap_or_else(PoisonError::into_inner) = reasons;
    }

    /// Runs one round as the leader of `term`.
    pub(crate) async fn run_round(
        self: &Arc<Self>,
        term: Term,
        layout: &Layout,
        progress: &mut ReencodeProgress,
    ) -> Result<WorkerState, RequestError> {
        let now = self.env.now().0;
        if progress.refreshed_at.is_none_or(|refreshed_at| {
            now.saturating_sub(refreshed_at)
                >= POLL_INTERVAL.max(progress.refresh_duration * REFRESH_INTERVAL_FACTOR)
        }) {
            let assignments = self.catalog.read(read_assignments).await?;
            progress.refresh_duration = self.env.now().0.saturating_sub(now);
            progress.refreshed_at = Some(now);
            let codes = layout
                .profiles
                .iter()
                .map(|(name, profile)| (name.clone(), profile.code))
                .collect();
            progress.backlog.update_assignments(now, assignments, codes);
            progress
                .backlog
                .set_blocked_profiles(self.blocked_profiles(layout, &progress.backlog.profiles()));
            let is_stale = |turn: &Turn| {
                progress.backlog.code(&turn.target.profile.name) != Some(turn.target.profile.code)
            };
            if progress.turn.as_ref().is_some_and(is_stale) {
                progress.turn = None;
            }
            if let Some(turn) = progress
                .turn
                .take_if(|turn| progress.backlog.is_blocked(&turn.target.profile.name))
            {
                progress.backlog.end_turn(&turn.target.study, now, None);
            }
        }
        self.count_studies(layout, &mut progress.backlog).await?;
        let is_yielding = self
            .rewriter
            .should_yield(&mut progress.yielding_since, now);
        self.report(&progress.backlog, is_yielding);
        if is_yielding {
            return Ok(WorkerState::Idle);
        }
        let turn = progress.turn.take().or_else(|| {
            let (study, profile) = progress.backlog.next_study(now)?;
            let profile = layout.profiles.get(&profile)?.clone();
            Some(Turn {
                target: ReencodeTarget { study, profile },
                token: Vec::new(),
                failure: None,
            })
        });
        let Some(turn) = turn else {
            return Ok(if progress.backlog.studies_to_count(1).is_empty() {
                WorkerState::Idle
            } else {
                WorkerState::Busy
            });
        };
        self.reencode_page(term, progress, turn).await?;
        self.report(&progress.backlog, false);
        Ok(WorkerState::Busy)
    }

    async fn count_studies(
        &self,
        layout: &Layout,
        backlog: &mut Backlog,
    ) -> Result<(), RequestError> {
        for (study, profile) in backlog.studies_to_count(COUNT_BATCH_STUDIES) {
            // This cannot happen: the catalog rejects assignments to unknown profiles, and profiles
            // are never removed.
            let Some(profile) = layout.profiles.get(&profile).cloned() else {
                backlog.record_count(&study, 0);
                continue;
            };
            let target = ReencodeTarget {
                study: study.clone(),
                profile,
            };
            let remaining = self.catalog.read(move |view| target.count(view)).await?;
            backlog.record_count(&study, remaining);
        }
        Ok(())
    }

    /// Returns each profile in `profiles` whose durability target cannot be met on the currently
    /// writable volumes, with the reason.
    fn blocked_profiles(
        &self,
        layout: &Layout,
        profiles: &BTreeSet<ProfileName>,
    ) -> BTreeMap<ProfileName, String> {
        let check = |name: &ProfileName| {
            let error = self
                .rewriter
                .coordinator()
                .check_target_achievable(layout, layout.profiles.get(name)?)
                .err()?;
            Some((name.clone(), format!("{} {error}", error.code)))
        };
        profiles.iter().filter_map(check).collect()
    }

    /// Re-encodes one page of the study in `turn`.
    async fn reencode_page(
        self: &Arc<Self>,
        term: Term,
        progress: &mut ReencodeProgress,
        mut turn: Turn,
    ) -> Result<(), RequestError> {
        let target = turn.target.clone();
        let token = turn.token.clone();
        let page = self
            .catalog
            .read(move |view| target.read_page(view, &token))
            .await?;
        let version_count = page.versions.len();
        let rewrites = page.versions.into_iter().map(|version| {
            let reencoder = self.clone();
            let target = turn.target.clone();
            async move { reencoder.reencode_version(term, &target, &version).await }
        });
        let mut running = stream::iter(rewrites).buffer_unordered(CONCURRENCY);
        let mut failed_count = 0;
        while let Some(outcome) = running.next().await {
            match outcome {
                RewriteOutcome::Done => {
                    telemetry::record_reencoded_version();
                    progress.backlog.record_version_done(&turn.target.study);
                    telemetry::set_reencode_pending(progress.backlog.remaining_versions());
                }
                RewriteOutcome::Outdated => {}
                RewriteOutcome::Failed(reason) => {
                    failed_count += 1;
                    turn.failure.get_or_insert(reason);
                }
                RewriteOutcome::InsufficientRedundancy(reason) => {
                    // Cancel the concurrent rewrites. They would be rejected too, and the next
                    // count accounts for any that completed.
                    drop(running);
                    let now = self.env.now().0;
                    progress
                        .backlog
                        .end_turn(&turn.target.study, now, Some(reason));
                    return Ok(());
                }
                // Abandon the concurrent rewrites. A later round or the next leader finds the
                // versions that still need re-encoding.
                RewriteOutcome::Canceled => return Ok(()),
            }
        }
        drop(running);
        let all_failed = failed_count > 0 && failed_count == version_count;
        turn.token = page.next_token;
        if turn.token.is_empty() || all_failed {
            let now = self.env.now().0;
            progress
                .backlog
                .end_turn(&turn.target.study, now, turn.failure);
        } else {
            progress.turn = Some(turn);
        }
        Ok(())
    }

    async fn reencode_version(
        &self,
        term: Term,
        target: &ReencodeTarget,
        version: &CommittedVersion,
    ) -> RewriteOutcome {
        let (tenant, study) = target.study.clone();
        let assigned = self
            .catalog
            .read(move |view| tiering::study_profile(view, &tenant, &study))
            .await;
        if !matches!(assigned, Ok(Some(profile)) if profile == target.profile.name) {
            return RewriteOutcome::Canceled;
        }
        self.rewriter
            .reencode(term, version, &target.profile.name)
            .await
    }
}
