//! Finds the studies that match a cold tier rule and re-encodes them with the cold profile.
//!
//! A round processes one batch of the writes of a cooling study. If no such study is ready, it
//! checks one page of a tenant's studies against its rules. Tiering yields to repair and to clients
//! in the same way as re-encoding.
//!
//! # Invariants
//!
//! - No state is stored: a new leader processes a study again and skips the versions that already
//!   have their target encoding.
//! - The work and memory of a round do not depend on the number of cold studies.
//! - A study that fails is retried with backoff and does not delay other studies.
//! - A version that moves to the cold tier gets only a profile that is cheaper than its current
//!   one: it uses fewer disks, or the same media with less overhead.
//! - A protected version does not get a profile that could take it below the
//!   [durability floor](pacsvault_catalog::durability_floor). Its study still becomes cold.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use futures::{StreamExt, stream};
use pacsvault_catalog::{access, cold_rules, objects, tiering};
use pacsvault_consensus::Replica;
use pacsvault_model::{
    catalog::{
        Command, Error, View,
        command::GovernanceCommand,
        query::{self, ListScope},
        tiering::TierTransition,
    },
    ids::{LogIndex, ObjectScope, Tenant, Term, WallMillis, WriteId},
    layout::Layout,
    wire::v1::{self, TierState},
};
use pacsvault_ports::{
    env::SharedEnv,
    peer::RequestError,
    retry::{BACKOFF_KEYS_MAX, Backoff, RetryPolicy},
    worker::WorkerState,
};

use super::{
    listing::visit_writes,
    rewriter::{CONCURRENCY, POLL_INTERVAL, REASONS_MAX, RewriteOutcome, Rewriter},
};
use crate::{catalog_reader::CatalogReader, telemetry};

/// The maximum number of studies that one round examines.
const PAGE_STUDIES: usize = 128;
/// The scan of a tenant stops while this many of its studies are moving to the cold tier. A backlog
/// of this size means that transitions are failing or falling behind, so starting more would not
/// help.
const COOLING_MAX: u64 = 256;
/// The delay grows to about 85 minutes, because each attempt can leave orphaned shards for a day.
const RETRY: RetryPolicy = RetryPolicy::new(Duration::from_secs(5), Duration::from_secs(5_120));
/// How many times a tenant is scanned per period of a rule, within the limits on the scan interval.
/// The period is the longer of the rule's idle period and its minimum age.
const SCANS_PER_PERIOD: u64 = 100;
const SCAN_INTERVAL_MAX: Duration = Duration::from_secs(3_600);
/// The scan interval for a rule that has only modalities or labels.
const SCAN_INTERVAL_WITHOUT_PERIOD: Duration = Duration::from_secs(300);
/// The time within which a queued study is normally assessed, even if the leader has no keys.
const ASSESSMENT_TIME: Duration = Duration::from_secs(60);
/// The maximum number of writes that one round re-encodes.
const BATCH_WRITES_MAX: usize = 256;
/// A batch also ends at this size, so that tiering soon yields to new repair work.
const BATCH_BYTES_MAX: u64 = 512 << 20;

/// The progress of tiering within one term.
#[derive(Default)]
pub(crate) struct TieringProgress {
    /// The round-robin position among the cooling studies.
    last_study: Option<ObjectScope>,
    backoffs: Backoff<Transition>,
    /// The policy version to which `scans` applies.
    policy_version: u64,
    scans: BTreeMap<Tenant, Scan>,
    yielding_since: Option<Duration>,
    paused_until: Duration,
    /// The last observed catalog time, and the monotonic time at which it was first observed.
    observed_time: (WallMillis, Duration),
    /// The last result of [`cold_rules::first_unassessed`], and the monotonic time at which it was
    /// first observed.
    unassessed: (Option<(ObjectScope, LogIndex)>, Duration),
}

/// The progress of the scan for matching studies in one tenant.
#[derive(Default)]
struct Scan {
    /// Whether all studies have been checked at least once under the current policy.
    has_completed: bool,
    token: Vec<u8>,
    not_before: Duration,
}

/// A cooling study, and the generation of its tier record before its writes were listed.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Transition {
    study: ObjectScope,
    generation: u64,
}

/// Returns the next batch of writes of `study` to re-encode, and the size of all its writes.
fn survey(
    view: &dyn View,
    layout: &Layout,
    study: &ObjectScope,
) -> Result<(Vec<WriteId>, v1::TierBytes), Error> {
    let mut batch = Vec::new();
    let mut batch_bytes = 0;
    let mut bytes = v1::TierBytes::default();
    let mut token = Vec::new();
    loop {
        let mut page = Vec::new();
        token = visit_writes(view, study, &token, |write| page.push(write))?;
        for write in page {
            let commit = &write.commit;
            bytes.content_bytes += commit.size_bytes;
            for stripe in &commit.stripes {
                bytes.stored_bytes +=
                    commit.code.shard_bytes(stripe.stripe_bytes) * commit.code.total() as u64;
            }
            let is_full = batch.len() >= BATCH_WRITES_MAX || batch_bytes >= BATCH_BYTES_MAX;
            if !is_full && tiering::preferred_profile(view, layout, &write)?.is_some() {
                batch.push(commit.write_id);
                batch_bytes += commit.size_bytes;
            }
        }
        if token.is_empty() {
            return Ok((batch, bytes));
        }
    }
}

/// Returns the pause after a complete scan of a tenant that has `rules`.
fn scan_interval(rules: &[v1::ColdRule], is_first_scan: bool) -> Duration {
    let interval = |rule: &v1::ColdRule| {
        let period_s = rule.after_s.max(rule.older_than_s);
        let regular = period_s.map_or(SCAN_INTERVAL_WITHOUT_PERIOD, |period_s| {
            Duration::from_millis(u64::from(period_s) * 1_000 / SCANS_PER_PERIOD)
        });
        // A new rule can queue all studies for assessment, in which case the first scan skips them.
        if is_first_scan && cold_rules::needs_assessment(rule) {
            regular.min(ASSESSMENT_TIME)
        } else {
            regular
        }
    };
    let shortest = rules.iter().map(interval).min();
    shortest
        .unwrap_or(SCAN_INTERVAL_MAX)
        .clamp(POLL_INTERVAL, SCAN_INTERVAL_MAX)
}

impl TieringProgress {
    /// Records the first study that awaits assessment. Returns a delay reason if it has been the
    /// same for [`ASSESSMENT_TIME`].
    fn observe_unassessed(
        &mut self,
        first: Option<(ObjectScope, LogIndex)>,
        now: Duration,
    ) -> Option<String> {
        if self.unassessed.0 != first {
            self.unassessed = (first, now);
        }
        let (first, since) = &self.unassessed;
        let (study, _) = first.as_ref()?;
        (now.saturating_sub(*since) >= ASSESSMENT_TIME).then(|| {
            format!(
                "cold tier rules by age or modality cannot be evaluated for study {study}, and \
                 possibly others, until a node that has the keyring has read its attributes"
            )
        })
    }

    /// Records the result of a batch. If too many studies fail, all transitions pause.
    fn record_batch(&mut self, transition: Transition, now: Duration, failure: Option<String>) {
        // The failures of an earlier generation no longer apply.
        self.backoffs
            .retain(|other| other.study != transition.study || *other == transition);
        let Some(reason) = failure else {
            self.backoffs.remove(&transition);
            return;
        };
        if self.backoffs.failing().len() >= BACKOFF_KEYS_MAX {
            self.backoffs.clear();
            self.paused_until = now + RETRY.max;
        }
        self.backoffs.record_failure(transition, RETRY, now, reason);
    }

    fn delay_reasons(&self) -> Vec<String> {
        self.backoffs
            .failing()
            .iter()
            .take(REASONS_MAX)
            .map(|(Transition { study, .. }, backoff)| {
                format!(
                    "tier transition of study {study} is delayed: {}",
                    backoff.reason
                )
            })
            .collect()
    }
}

/// Moves studies to the cold tier.
pub(crate) struct TierMover {
    env: SharedEnv,
    replica: Arc<dyn Replica>,
    catalog: CatalogReader,
    rewriter: Arc<Rewriter>,
    /// The reasons for which work is currently delayed.
    delay_reasons: Mutex<Vec<String>>,
}

impl TierMover {
    pub(crate) fn new(
        env: SharedEnv,
        replica: Arc<dyn Replica>,
        catalog: CatalogReader,
        rewriter: Arc<Rewriter>,
    ) -> Self {
        Self {
            delay_reasons: Mutex::default(),
            env,
            replica,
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

    /// Runs one round if this node is the leader of `term`.
    pub(crate) async fn run_round(
        self: &Arc<Self>,
        term: Term,
        progress: &mut TieringProgress,
    ) -> Result<WorkerState, RequestError> {
        let layout = self
            .replica
            .layout()
            .filter(|_| self.rewriter.is_leader_in(term));
        let Some(layout) = layout else {
            self.report(&v1::TierTotals::default(), Vec::new());
            return Ok(WorkerState::Idle);
        };
        let query = self.catalog.read(|view| {
            let policy = access::policy(view)?;
            let unassessed = cold_rules::first_unassessed(view, &policy)?;
            Ok((tiering::totals(view, None)?, unassessed))
        });
        let (totals, unassessed) = query.await?;
        if totals.cooling == 0 {
            progress.backoffs.clear();
        }
        let mut reasons = progress.delay_reasons();
        reasons.extend(progress.observe_unassessed(unassessed, self.env.now().0));
        let is_yielding = totals.cooling > 0
            && self
                .rewriter
                .should_yield(&mut progress.yielding_since, self.env.now().0);
        reasons.extend(
            is_yielding.then(|| "tier transitions are waiting for repair to finish".to_owned()),
        );
        let is_paused = self.env.now().0 < progress.paused_until;
        reasons.extend(is_paused.then(|| {
            format!(
                "all tier transitions are paused for 90 minutes because more than \
                 {BACKOFF_KEYS_MAX} studies failed to change tier"
            )
        }));
        self.report(&totals, reasons);
        if is_yielding || is_paused {
            return Ok(WorkerState::Idle);
        }
        if totals.cooling > 0
            && let Some(transition) = self.next_transition(progress).await?
        {
            let failure = self.advance(term, &layout, &transition).await?;
            progress.record_batch(transition, self.env.now().0, failure);
            return Ok(WorkerState::Busy);
        }
        self.scan_for_matching_studies(progress).await
    }

    fn report(&self, totals: &v1::TierTotals, reasons: Vec<String>) {
        telemetry::set_tier_totals(totals);
        *self
            .delay_reasons
            .lock()
            .unwrap_or_else(PoisonError::into_inner) = reasons;
    }

    /// Returns the next cooling study, in round-robin order, that is not in backoff.
    async fn next_transition(
        &self,
        progress: &mut TieringProgress,
    ) -> Result<Option<Transition>, RequestError> {
        let last_study = progress.last_study.take();
        let now = self.env.now().0;
        let query = self.catalog.read(move |view| {
            let mut studies = tiering::cooling_studies(view, last_study.as_ref(), PAGE_STUDIES)?;
            if studies.is_empty() {
                studies = tiering::cooling_studies(view, None, PAGE_STUDIES)?;
            }
            let mut transitions = Vec::new();
            for study in studies {
                let record = tiering::tier_record(view, &study)?;
                // The view is not a snapshot, so the state may have changed since the listing.
                if record.state() == TierState::Cooling {
                    transitions.push(Transition {
                        study,
                        generation: record.generation,
                    });
                }
            }
            Ok(transitions)
        });
        for transition in query.await? {
            progress.last_study = Some(transition.study.clone());
            if progress.backoffs.is_ready(&transition, now) {
                return Ok(Some(transition));
            }
        }
        Ok(None)
    }

    /// Re-encodes one batch of a study's writes, or completes the transition if none remains.
    /// Returns the reason if a write could not be re-encoded.
    async fn advance(
        self: &Arc<Self>,
        term: Term,
        layout: &Arc<Layout>,
        transition: &Transition,
    ) -> Result<Option<String>, RequestError> {
        let query = {
            let layout = layout.clone();
            let study = transition.study.clone();
            move |view: &dyn View| survey(view, &layout, &study)
        };
        let (batch, bytes) = self.catalog.read(query).await?;
        if batch.is_empty() {
            // The catalog rejects this command if the study has changed in the meantime. A later
            // round then processes the study again.
            let completion = GovernanceCommand::Tier(
                transition.study.clone(),
                TierTransition::Complete(transition.generation, bytes),
            );
            self.replica
                .propose_own_local(vec![completion.into()])
                .await?;
            return Ok(None);
        }
        let rewrites = batch
            .into_iter()
            .map(|write_id| self.clone().reencode(term, layout.clone(), write_id));
        let mut running = stream::iter(rewrites).buffer_unordered(CONCURRENCY);
        let mut failure = None;
        while let Some(outcome) = running.next().await {
            let reason = match outcome? {
                RewriteOutcome::Done => continue,
                RewriteOutcome::Canceled => return Ok(None),
                RewriteOutcome::Outdated => {
                    "an object version changed during the transition".to_owned()
                }
                RewriteOutcome::Failed(reason) => reason,
                // All remaining writes would fail in the same way.
                RewriteOutcome::InsufficientRedundancy(reason) => return Ok(Some(reason)),
            };
            failure.get_or_insert(reason);
        }
        Ok(failure)
    }

    /// Re-encodes one write, unless it has been deleted or packed since it was listed, or no longer
    /// needs another profile.
    async fn reencode(
        self: Arc<Self>,
        term: Term,
        layout: Arc<Layout>,
        write_id: WriteId,
    ) -> Result<RewriteOutcome, RequestError> {
        let query = self.catalog.read(move |view| {
            let write = objects::by_write_id(view, write_id)?;
            let Some(write) = write.filter(|write| write.deleted.is_none()) else {
                return Ok(None);
            };
            let profile = tiering::preferred_profile(view, &layout, &write)?;
            Ok(profile.map(|profile| (write, profile.name.clone())))
        });
        Ok(match query.await? {
            Some((write, profile)) => self.rewriter.reencode(term, &write, &profile).await,
            None => RewriteOutcome::Done,
        })
    }

    /// Scans one page of one tenant's studies, and starts moving those that match a rule to the cold
    /// tier.
    async fn scan_for_matching_studies(
        &self,
        progress: &mut TieringProgress,
    ) -> Result<WorkerState, RequestError> {
        let policy = self.catalog.read(access::policy).await?;
        let now = self.env.now().0;
        if progress.policy_version != policy.message().version {
            progress.policy_version = policy.message().version;
            progress.scans = BTreeMap::new();
        }
        let tenants = policy.message().tenants.iter();
        let mut tiered_tenants = tenants
            .filter(|settings| policy.has_cold_rules(&settings.name))
            .filter_map(|settings| settings.name.parse::<Tenant>().ok());
        let due_tenant = tiered_tenants.find(|tenant| {
            progress
                .scans
                .get(tenant)
                .is_none_or(|scan| scan.not_before <= now)
        });
        let Some(tenant) = due_tenant else {
            return Ok(WorkerState::Idle);
        };
        let rules = policy.cold_rules(tenant.as_str());
        let scan = progress.scans.entry(tenant.clone()).or_default();
        // Catalog time does not advance without proposals, and the local wall clock may be wrong.
        // Extrapolate from catalog time with the monotonic clock instead.
        let catalog_time = self.replica.catalog_time();
        if progress.observed_time.0 != catalog_time {
            progress.observed_time = (catalog_time, now);
        }
        let estimated_time_ms = catalog_time.0.saturating_add(
            now.saturating_sub(progress.observed_time.1)
                .as_millis()
                .try_into()
                .unwrap_or(0),
        );
        let pause = scan_interval(&rules, !scan.has_completed);
        let token = scan.token.clone();
        let query = self.catalog.read(move |view| {
            if tiering::totals(view, Some(&tenant))?.cooling >= COOLING_MAX {
                return Ok((Vec::new(), Vec::new()));
            }
            let page = objects::list(view, &tenant, &ListScope::Studies, &token, PAGE_STUDIES)?;
            let study = |row: query::CollectionRow| ObjectScope {
                tenant: tenant.clone(),
                collection: Some(row.collection),
            };
            let matches = tiering::filter_matching(
                view,
                page.collections.into_iter().map(study).collect(),
                &rules,
                WallMillis(estimated_time_ms),
            )?;
            Ok((matches, page.next_page_token))
        });
        let (matches, token) = query.await?;
        *scan = Scan {
            has_completed: scan.has_completed || token.is_empty(),
            not_before: if token.is_empty() { now + pause } else { now },
            token,
        };
        if !matches.is_empty() {
            // The catalog rejects the command for any study that no longer matches its rule.
            let commands: Vec<Command> = matches
                .into_iter()
                .map(|(study, rule)| {
                    GovernanceCommand::Tier(study, TierTransition::Cool(rule)).into()
                })
                .collect();
            self.replica.propose_own_local(commands).await?;
        }
        Ok(WorkerState::Busy)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_stalled_assessment_is_a_delay_reason() {
        let tenant: Tenant = "main".parse().expect("the name is valid");
        let study = ObjectScope::for_study(&tenant, "1.2".parse().expect("the UID is valid"));
        let mut progress = TieringProgress::default();
        for (queued_at, seconds, is_delayed) in [
            (Some(1), 100, false),
            // The study is still being received, so it was queued again.
            (Some(2), 160, false),
            (Some(2), 219, false),
            (Some(2), 220, true),
            (None, 221, false),
            (None, 999, false),
        ] {
            let first = queued_at.map(|index| (study.clone(), LogIndex(index)));
            let reason = progress.observe_unassessed(first, Duration::from_secs(seconds));
            assert_eq!(reason.is_some(), is_delayed, "after {seconds} s");
        }
    }
}
