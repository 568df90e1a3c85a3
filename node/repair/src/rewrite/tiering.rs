//! Finds unused studies and re-encodes them with the cold profile.
//!
//! A round processes one batch of the writes of a cooling study. If no such study is ready, it
//! checks one page of a tenant's studies for unused ones. Tiering yields to repair and to clients
//! in the same way as re-encoding.
//!
//! # Invariants
//!
//! - No state is stored: a new leader processes a study again and skips the versions that already
//!   have their target encoding.
//! - The work and memory of a round do not depend on the number of cold studies.
//! - A study that fails is retried with backoff and does not delay other studies.
//! - A version that moves to the cold tier never gets an erasure code with more overhead than its
//!   current one.
//! - A protected version does not get a profile that could take it below the
//!   [durability floor](pacsvault_catalog::durability_floor). Its study still becomes cold.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use futures::{StreamExt, stream};
use pacsvault_catalog::{access, objects, tiering};
use pacsvault_consensus::Replica;
use pacsvault_model::{
    catalog::{
        Command, Error, View,
        command::GovernanceCommand,
        query::{self, ListScope},
        tiering::TierTransition,
    },
    ids::{ObjectScope, Tenant, Term, WallMillis, WriteId},
    layout::Layout,
    wire::v1::{self, TierState},
};
use pacsvault_ports::{env::SharedEnv, peer::RequestError};

use super::{
    listing::visit_writes,
    rewriter::{
        CONCURRENCY, POLL_INTERVAL, REASONS_MAX, RETRY_AFTER, RewriteOutcome, Rewriter,
        RoundOutcome,
    },
};
use crate::{catalog_reader::CatalogReader, telemetry};

/// The maximum number of studies that one round examines.
const PAGE_STUDIES: usize = 128;
/// The scan of a tenant stops while this many of its studies are moving to the cold tier. A backlog
/// of this size means that transitions are failing or falling behind, so starting more would not
/// help.
const COOLING_MAX: u64 = 256;
/// The maximum number of studies in backoff. At this limit, all transitions pause for the longest
/// retry delay, and all backoffs are reset.
const BACKOFFS_MAX: usize = 4_096;
/// The retry delay of a study doubles at most this many times, to about 85 minutes. The delay is
/// long because each attempt can leave orphaned shards for a day.
const RETRY_DOUBLINGS_MAX: u32 = 10;
/// How many times a tenant is scanned per idle period, within the limits on the scan interval. The
/// idle period is how long a study must be unused before it moves to the cold tier.
const SCANS_PER_IDLE_PERIOD: u64 = 100;
const SCAN_INTERVAL_MAX: Duration = Duration::from_secs(3_600);
/// The maximum number of writes that one round re-encodes.
const BATCH_WRITES_MAX: usize = 256;
/// A batch also ends at this size, so that tiering soon yields to new repair work.
const BATCH_BYTES_MAX: u64 = 512 << 20;

/// The progress of tiering within one term.
#[derive(Default)]
pub(crate) struct TieringProgress {
    /// The round-robin position among the cooling studies.
    last_study: Option<ObjectScope>,
    backoffs: BTreeMap<ObjectScope, Backoff>,
    /// The policy version to which `scans` applies.
    policy_version: u64,
    scans: BTreeMap<Tenant, Scan>,
    yielding_since: Option<Duration>,
    paused_until: Duration,
    /// The last observed catalog time, and the monotonic time at which it was first observed.
    observed_time: (WallMillis, Duration),
}

/// The retry state of a study whose transition failed.
struct Backoff {
    /// The generation of the tier record for which the transition failed.
    generation: u64,
    failures: u32,
    not_before: Duration,
    reason: String,
}

/// The progress of the scan for unused studies in one tenant.
#[derive(Default)]
struct Scan {
    token: Vec<u8>,
    not_before: Duration,
}

/// A cooling study, and the generation of its tier record before its writes were listed.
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

impl TieringProgress {
    /// Records a failed batch and puts the study into backoff.
    fn record_failure(&mut self, transition: &Transition, now: Duration, reason: String) {
        let generation = transition.generation;
        let failures = self
            .backoffs
            .get(&transition.study)
            .filter(|backoff| backoff.generation == generation)
            .map_or(0, |backoff| backoff.failures);
        if self.backoffs.len() >= BACKOFFS_MAX {
            self.backoffs.clear();
            self.paused_until = now + RETRY_AFTER * 2_u32.pow(RETRY_DOUBLINGS_MAX);
        }
        let not_before = now + RETRY_AFTER * 2_u32.pow(failures.min(RETRY_DOUBLINGS_MAX));
        self.backoffs.insert(
            transition.study.clone(),
            Backoff {
                generation,
                failures: failures.saturating_add(1),
                not_before,
                reason,
            },
        );
    }

    fn delay_reasons(&self) -> Vec<String> {
        let describe = |(study, backoff): (&ObjectScope, &Backoff)| {
            format!(
                "tier transition of study {study} is delayed: {}",
                backoff.reason
            )
        };
        self.backoffs
            .iter()
            .take(REASONS_MAX)
            .map(describe)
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
    ) -> Result<RoundOutcome, RequestError> {
        let layout = self
            .replica
            .layout()
            .filter(|_| self.rewriter.is_leader_in(term));
        let Some(layout) = layout else {
            self.report(&v1::TierTotals::default(), Vec::new());
            return Ok(RoundOutcome::Idle);
        };
        let totals = self
            .catalog
            .read(|view| tiering::totals(view, None))
            .await?;
        if totals.cooling == 0 {
            progress.backoffs.clear();
        }
        let mut reasons = progress.delay_reasons();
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
                "all tier transitions are paused for 90 minutes because more than {BACKOFFS_MAX} \
                 studies failed to change tier"
            )
        }));
        self.report(&totals, reasons);
        if is_yielding || is_paused {
            return Ok(RoundOutcome::Idle);
        }
        if totals.cooling > 0
            && let Some(transition) = self.next_transition(progress).await?
        {
            match self.advance(term, &layout, &transition).await? {
                Some(reason) => progress.record_failure(&transition, self.env.now().0, reason),
                None => drop(progress.backoffs.remove(&transition.study)),
            }
            return Ok(RoundOutcome::Continue);
        }
        self.scan_for_unused_studies(progress).await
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
            let in_backoff = progress
                .backoffs
                .get(&transition.study)
                .is_some_and(|backoff| {
                    backoff.generation == transition.generation && now < backoff.not_before
                });
            if !in_backoff {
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

    /// Scans one page of one tenant's studies, and starts moving the unused ones to the cold tier.
    async fn scan_for_unused_studies(
        &self,
        progress: &mut TieringProgress,
    ) -> Result<RoundOutcome, RequestError> {
        let policy = self.catalog.read(access::policy).await?;
        let now = self.env.now().0;
        if progress.policy_version != policy.message().version {
            progress.policy_version = policy.message().version;
            progress.scans = BTreeMap::new();
        }
        let tenants = policy.message().tenants.iter();
        let mut tiered_tenants = tenants.filter_map(|settings| {
            Some((
                settings.name.parse::<Tenant>().ok()?,
                policy.cold_after_ms(&settings.name)?,
            ))
        });
        let due_tenant = tiered_tenants.find(|(tenant, _)| {
            progress
                .scans
                .get(tenant)
                .is_none_or(|scan| scan.not_before <= now)
        });
        let Some((tenant, cold_after_ms)) = due_tenant else {
            return Ok(RoundOutcome::Idle);
        };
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
        let unused_since = estimated_time_ms.saturating_sub(cold_after_ms);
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
            let unused = tiering::filter_unused(
                view,
                page.collections.into_iter().map(study).collect(),
                WallMillis(unused_since),
            )?;
            Ok((unused, page.next_page_token))
        });
        let (unused, token) = query.await?;
        let pause = Duration::from_millis(cold_after_ms / SCANS_PER_IDLE_PERIOD)
            .clamp(POLL_INTERVAL, SCAN_INTERVAL_MAX);
        *scan = Scan {
            not_before: if token.is_empty() { now + pause } else { now },
            token,
        };
        if !unused.is_empty() {
            // The catalog rejects the command for any study that was used in the meantime.
            let commands: Vec<Command> = unused
                .into_iter()
                .map(|study| GovernanceCommand::Tier(study, TierTransition::Cool).into())
                .collect();
            self.replica.propose_own_local(commands).await?;
        }
        Ok(RoundOutcome::Continue)
    }
}
