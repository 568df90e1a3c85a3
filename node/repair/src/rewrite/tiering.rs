//! Finds unused studies and moves studies to and from the cold tier.
//!
//! A round performs the first applicable step: it processes one page of a study that is being
//! recalled to the hot tier, processes one page of a study that is moving to the cold tier, or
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
//!   [durability floor](durability_floor). The transition of its study still completes.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use futures::{StreamExt, stream};
use pacsvault_catalog::{access, durability_floor, objects, tiering};
use pacsvault_consensus::Replica;
use pacsvault_coordinator::Packing;
use pacsvault_model::{
    catalog::{
        Command, CommittedVersion, Error, View,
        command::GovernanceCommand,
        query::{self, ListScope},
        tiering::TierTransition,
    },
    encryption::stored_bytes,
    ids::{ObjectKey, ObjectScope, ProfileName, Tenant, Term, VersionNumber, WallMillis},
    layout::{Layout, profile::Code},
    wire::v1::{self, TierState},
};
use pacsvault_ports::{env::SharedEnv, peer::RequestError};

use super::{
    listing::visit_versions,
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

/// Identifies a stored version.
type VersionKey = (ObjectKey, VersionNumber);

/// The progress of tiering within one term.
#[derive(Default)]
pub(crate) struct TieringProgress {
    /// The cursor for recalls, followed by the cursor for moves to the cold tier.
    cursors: [TransitionCursor; 2],
    backoffs: BTreeMap<ObjectScope, Backoff>,
    /// The policy version to which `scans` applies.
    policy_version: u64,
    scans: BTreeMap<Tenant, Scan>,
    yielding_since: Option<Duration>,
    paused_until: Duration,
    /// The last observed catalog time, and the monotonic time at which it was first observed.
    observed_time: (WallMillis, Duration),
}

/// The round-robin position among the studies that move in one direction.
#[derive(Default)]
struct TransitionCursor {
    /// The study that was most recently selected or skipped.
    last_study: Option<ObjectScope>,
    turn: Option<Turn>,
}

/// The progress of one page-by-page iteration over a study.
struct Turn {
    transition: Transition,
    token: Vec<u8>,
    failure: Option<String>,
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

/// The tier transition of one study, which determines the target encoding of each of its versions.
#[derive(Clone)]
struct Transition {
    study: ObjectScope,
    record: v1::TierRecord,
    pinned_profile: Option<ProfileName>,
    /// Whether the durability floor applies to the study.
    is_protected: bool,
    layout: Arc<Layout>,
}

impl Transition {
    fn resolve_profile(&self, profile: &str) -> Option<(ProfileName, Code)> {
        let profile = self
            .layout
            .profiles
            .get(&profile.parse::<ProfileName>().ok()?)?;
        Some((profile.name.clone(), profile.code))
    }

    /// Returns the profile that `version` has in the hot tier.
    ///
    /// A pinned profile, which was explicitly assigned to the study, takes precedence. The hot
    /// profile in the tier record, which is the profile from before the move to the cold tier,
    /// applies only to a version that was re-encoded, because any other version still has its
    /// original profile.
    fn hot_profile(&self, version: &CommittedVersion) -> (ProfileName, Code) {
        let commit = &version.commit;
        let original = self
            .resolve_profile(&self.record.hot_profile)
            .filter(|_| commit.encryption.write_id != commit.write_id);
        let pinned = self
            .pinned_profile
            .as_ref()
            .and_then(|name| self.resolve_profile(name.as_str()));
        pinned
            .or(original)
            .unwrap_or_else(|| (commit.profile.clone(), commit.code))
    }

    /// Returns the profile and packing that `version` must have after the transition.
    ///
    /// A protected version keeps its profile if the preferred one is too weak. It also keeps its
    /// packing if its own profile has been changed to an erasure code that is too weak.
    fn target_encoding(&self, version: &CommittedVersion) -> (ProfileName, Packing) {
        let is_permitted = |name: &ProfileName| {
            let profile = self.layout.profiles.get(name);
            !self.is_protected
                || profile
                    .is_some_and(|profile| durability_floor::permits_profile(version, profile))
        };
        let (preferred, packing) = self.preferred_encoding(version);
        let own = &version.commit.profile;
        if is_permitted(&preferred) {
            (preferred, packing)
        } else if is_permitted(own) {
            (own.clone(), packing)
        } else {
            (own.clone(), Packing::from_commit(&version.commit))
        }
    }

    /// Returns the profile and packing of `version` in the tier to which the study is moving.
    fn preferred_encoding(&self, version: &CommittedVersion) -> (ProfileName, Packing) {
        if self.record.state() == TierState::Recalling {
            return (self.hot_profile(version).0, Packing::Plain);
        }
        let cheaper = self
            .resolve_profile(&self.record.cold_profile)
            .filter(|(_, code)| code.is_cheaper_than(version.commit.code));
        (
            cheaper.map_or_else(|| version.commit.profile.clone(), |(name, _)| name),
            Packing::Compressed,
        )
    }

    /// Returns whether the study's tier generation and pinned profile are unchanged.
    fn is_current(&self, view: &dyn View) -> Result<bool, Error> {
        Ok(
            tiering::tier_record(view, &self.study)?.generation == self.record.generation
                && tiering::pinned_profile(view, &self.study)? == self.pinned_profile,
        )
    }

    /// Returns the versions in one page of the study that may need rewriting, and the token of the
    /// next page.
    fn read_page(
        &self,
        view: &dyn View,
        token: &[u8],
    ) -> Result<(Vec<VersionKey>, Vec<u8>), Error> {
        let mut versions = Vec::new();
        let next_token = visit_versions(view, &self.study, token, |version| {
            if self.target_encoding(&version)
                != (
                    version.commit.profile.clone(),
                    Packing::from_commit(&version.commit),
                )
            {
                versions.push((version.commit.key, version.version));
            }
        })?;
        Ok((versions, next_token))
    }

    /// Returns the total sizes of the study's versions, and the number of compressed versions that
    /// should have been decompressed.
    fn measure(mut self, view: &dyn View) -> Result<(v1::TierBytes, u64), Error> {
        // Read the record again, because the hot profile was recorded during the transition.
        self.record = tiering::tier_record(view, &self.study)?;
        let mut bytes = v1::TierBytes::default();
        let mut compressed = 0;
        let mut token = Vec::new();
        let encoded_bytes =
            |code: Code, stored: u64| code.shard_bytes(stored) * code.total() as u64;
        loop {
            token = visit_versions(view, &self.study, &token, |version| {
                let commit = &version.commit;
                bytes.content_bytes += commit.size_bytes;
                bytes.hot_bytes += encoded_bytes(
                    self.hot_profile(&version).1,
                    stored_bytes(commit.size_bytes),
                );
                bytes.stored_bytes += commit
                    .stripes
                    .iter()
                    .map(|stripe| encoded_bytes(commit.code, stripe.stripe_bytes))
                    .sum::<u64>();
                let is_compressed = Packing::from_commit(commit) == Packing::Compressed;
                let (_, target_packing) = self.target_encoding(&version);
                compressed += u64::from(is_compressed && target_packing == Packing::Plain);
            })?;
            if token.is_empty() {
                return Ok((bytes, compressed));
            }
        }
    }
}

impl TieringProgress {
    /// Records a failed turn and puts the study into backoff.
    fn record_failure(&mut self, transition: &Transition, now: Duration, reason: String) {
        let generation = transition.record.generation;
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

/// Moves studies between the hot and the cold tier.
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
        if totals.cooling + totals.recalling == 0 {
            progress.backoffs.clear();
        }
        let mut reasons = progress.delay_reasons();
        let is_yielding = totals.cooling + totals.recalling > 0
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
        for (direction, (state, count)) in [
            (TierState::Recalling, totals.recalling),
            (TierState::Cooling, totals.cooling),
        ]
        .into_iter()
        .enumerate()
        {
            let turn = match progress.cursors[direction].turn.take() {
                None if count > 0 => self.next_turn(progress, direction, state, &layout).await?,
                current => current,
            };
            if let Some(turn) = turn {
                progress.cursors[direction].turn = self.rewrite_page(term, progress, turn).await?;
                return Ok(RoundOutcome::Continue);
            }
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

    /// Starts a turn for the next study in `state`, in round-robin order, that is not in backoff.
    async fn next_turn(
        &self,
        progress: &mut TieringProgress,
        direction: usize,
        state: TierState,
        layout: &Arc<Layout>,
    ) -> Result<Option<Turn>, RequestError> {
        let last_study = progress.cursors[direction].last_study.take();
        let layout = layout.clone();
        let now = self.env.now().0;
        let transitions = self.catalog.read(move |view| {
            let mut studies =
                tiering::moving_studies(view, state, last_study.as_ref(), PAGE_STUDIES)?;
            if studies.is_empty() {
                studies = tiering::moving_studies(view, state, None, PAGE_STUDIES)?;
            }
            let read_transition = |study: ObjectScope| {
                let record = tiering::tier_record(view, &study)?;
                let pinned = tiering::pinned_profile(view, &study)?;
                let is_protected = durability_floor::applies_to(view, &study)?;
                Ok(Transition {
                    study,
                    record,
                    pinned_profile: pinned,
                    is_protected,
                    layout: layout.clone(),
                })
            };
            studies
                .into_iter()
                .map(read_transition)
                .collect::<Result<Vec<Transition>, Error>>()
        });
        for transition in transitions.await? {
            progress.cursors[direction].last_study = Some(transition.study.clone());
            let in_backoff = progress
                .backoffs
                .get(&transition.study)
                .is_some_and(|backoff| {
                    backoff.generation == transition.record.generation && now < backoff.not_before
                });
            // The view is not a snapshot, so the state may have changed since the study was listed.
            if !in_backoff && transition.record.state() == state {
                return Ok(Some(Turn {
                    transition,
                    token: Vec::new(),
                    failure: None,
                }));
            }
        }
        Ok(None)
    }

    /// Rewrites one page of the study in `turn`. Returns the turn if it has more pages.
    async fn rewrite_page(
        self: &Arc<Self>,
        term: Term,
        progress: &mut TieringProgress,
        mut turn: Turn,
    ) -> Result<Option<Turn>, RequestError> {
        let transition = turn.transition.clone();
        let token = std::mem::take(&mut turn.token);
        let (versions, next_token) = self
            .catalog
            .read(move |view| transition.read_page(view, &token))
            .await?;
        let transition = turn.transition.clone();
        let rewrites = versions.into_iter().map(|version| {
            self.clone()
                .rewrite_version(term, transition.clone(), version)
        });
        let mut running = stream::iter(rewrites).buffer_unordered(CONCURRENCY);
        let mut has_more = !next_token.is_empty();
        while let Some(outcome) = running.next().await {
            let reason = match outcome? {
                RewriteOutcome::Done => continue,
                RewriteOutcome::Canceled => return Ok(None),
                RewriteOutcome::Outdated => {
                    "an object version changed during the transition".to_owned()
                }
                RewriteOutcome::Failed(reason) => reason,
                // All remaining versions would fail in the same way.
                RewriteOutcome::InsufficientRedundancy(reason) => {
                    turn.failure = Some(reason);
                    has_more = false;
                    break;
                }
            };
            turn.failure.get_or_insert(reason);
        }
        drop(running);
        if has_more {
            return Ok(Some(Turn {
                token: next_token,
                ..turn
            }));
        }
        let failure = match turn.failure {
            None => self.complete_transition(&transition).await?,
            failure => failure,
        };
        match failure {
            Some(reason) => progress.record_failure(&transition, self.env.now().0, reason),
            None => drop(progress.backoffs.remove(&transition.study)),
        }
        Ok(None)
    }

    async fn rewrite_version(
        self: Arc<Self>,
        term: Term,
        transition: Transition,
        version_key: VersionKey,
    ) -> Result<RewriteOutcome, RequestError> {
        let (key, version) = version_key;
        let expected = transition.clone();
        let query = move |view: &dyn View| {
            Ok((
                expected.is_current(view)?,
                objects::lookup(view, &key, Some(version))?,
            ))
        };
        let (is_current, stored_version) = self.catalog.read(query).await?;
        if !is_current || !self.rewriter.is_leader_in(term) {
            return Ok(RewriteOutcome::Canceled);
        }
        // The version was deleted in the meantime.
        let Some(committed) = stored_version else {
            return Ok(RewriteOutcome::Done);
        };
        let (profile, packing) = transition.target_encoding(&committed);
        let throttle = self.rewriter.throttle_for_term(term);
        let result = self
            .rewriter
            .coordinator()
            .change_tier(&committed, &profile, packing, &throttle)
            .await;
        Ok(self.rewriter.classify_result(term, &committed, result))
    }

    /// Proposes that the study's transition is complete. If a recalled study still has compressed
    /// versions, proposes nothing and returns the reason.
    async fn complete_transition(
        &self,
        transition: &Transition,
    ) -> Result<Option<String>, RequestError> {
        let measured = transition.clone();
        let (bytes, compressed) = self
            .catalog
            .read(move |view| measured.measure(view))
            .await?;
        if transition.record.state() == TierState::Recalling && compressed > 0 {
            return Ok(Some(format!(
                "PV-KEYS-UNAVAILABLE {compressed} versions remain compressed until a node with \
                 the keyring becomes the leader"
            )));
        }
        // The catalog rejects this command if the study has changed in the meantime. The study then
        // gets another turn.
        let completion = GovernanceCommand::Tier(
            transition.study.clone(),
            TierTransition::Complete(transition.record.generation, bytes),
        );
        self.replica
            .propose_own_local(vec![completion.into()])
            .await?;
        Ok(None)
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
