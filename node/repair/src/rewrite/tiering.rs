//! Finds unused studies and moves studies to and from the cold tier.
//!
//! A round performs the first applicable step: it processes one page of a study that is being recalled, processes one
//! page of a study that is moving to the cold tier, or checks one page of a tenant's studies for unused ones. Tiering
//! yields to repair and to clients in the same way as re-encoding.
//!
//! **Invariants.** No state is stored: a new leader processes a study again and skips the versions that are complete.
//! The work and memory of a round are bounded, regardless of the number of cold studies. A study that fails is
//! retried with backoff and does not delay other studies. A version that moves to the cold tier never gets an erasure
//! code with more overhead than its current one.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use futures::{StreamExt, stream};
use pacsvault_catalog::{access, objects, tiering};
use pacsvault_consensus::Replica;
use pacsvault_coordinator::Packing;
use pacsvault_model::{
    catalog::{
        Command, CommittedVersion, Error, View,
        command::Govern,
        query::{self, Scope},
        tiering::Step,
    },
    encryption::stored_bytes,
    ids::{Extent, ObjectKey, ProfileName, Tenant, Term, VersionNumber, WallMillis},
    layout::{Layout, profile::Code},
    wire::v1::{self, TierState},
};
use pacsvault_ports::{env::SharedEnv, peer::RequestError};

use super::{
    listing::visit,
    rewriter::{LOOK_EVERY, One, PARALLEL, REASONS_MAX, RETRY_AFTER, Rewriter, Round},
};
use crate::{catalog_reader::CatalogReader, telemetry};

/// Studies that one round looks at.
const STUDIES_AT_ONCE: usize = 128;
/// While so many studies of a tenant cool, no more of them are looked for: they fail, and others would too.
const COOLING_MAX: u64 = 256;
/// Studies whose failures are remembered. With one more nothing is moved for the longest rest, and then all begin anew.
const RESTING_MAX: usize = 4_096;
/// The rest of a study is doubled so often, to an hour and a half: each try may leave shards for a day.
const DOUBLED_MAX: u32 = 10;
/// All studies of a tenant are looked at again after this part of the time that they take to cool, and within an hour.
const WALK_PART: u64 = 100;
const WALK_EVERY_MAX: Duration = Duration::from_secs(3_600);

/// Names a stored version.
type Version = (ObjectKey, VersionNumber);

/// The progress of tiering within one term.
#[derive(Default)]
pub(crate) struct TieringProgress {
    /// Of studies that are recalled, and of those that cool.
    lanes: [Lane; 2],
    resting: BTreeMap<Extent, Rest>,
    /// The version of the policy that `walks` are for.
    policy_version: u64,
    walks: BTreeMap<Tenant, Walk>,
    yields_since: Option<Duration>,
    paused_until: Duration,
    /// What catalog time shows, and since when by the monotonic clock.
    time: (WallMillis, Duration),
}

#[derive(Default)]
struct Lane {
    /// The study that was taken, or passed over, last.
    last: Option<Extent>,
    turn: Option<Turn>,
}

/// A study that is being worked on, page by page.
struct Turn {
    goal: Goal,
    token: Vec<u8>,
    failure: Option<String>,
}

struct Rest {
    /// The turn that failed.
    turn: u64,
    failures: u32,
    until: Duration,
    reason: String,
}

/// How far the look at all studies of a tenant has come.
#[derive(Default)]
struct Walk {
    token: Vec<u8>,
    not_before: Duration,
}

/// What is to become of the versions of a study.
#[derive(Clone)]
struct Goal {
    study: Extent,
    record: v1::TierRecord,
    pinned: Option<ProfileName>,
    layout: Arc<Layout>,
}

impl Goal {
    fn code(&self, profile: &str) -> Option<(ProfileName, Code)> {
        let profile = self.layout.profiles.get(&profile.parse::<ProfileName>().ok()?)?;
        Some((profile.name.clone(), profile.code))
    }

    /// The profile that a version has when its study is hot. Only what was re-encoded can have left one.
    fn hot(&self, sealed: &CommittedVersion) -> (ProfileName, Code) {
        let seal = &sealed.commit;
        let left = self.code(&self.record.hot_profile).filter(|_| seal.encryption.attempt != seal.write_id);
        let pinned = self.pinned.as_ref().and_then(|name| self.code(name.as_str()));
        pinned.or(left).unwrap_or_else(|| (seal.profile.clone(), seal.code))
    }

    fn of(&self, sealed: &CommittedVersion) -> (ProfileName, Packing) {
        if self.record.state() == TierState::Recalling {
            return (self.hot(sealed).0, Packing::Plain);
        }
        let cheaper = self.code(&self.record.cold_profile).filter(|(_, code)| code.is_cheaper_than(sealed.commit.code));
        (cheaper.map_or_else(|| sealed.commit.profile.clone(), |(name, _)| name), Packing::Compressed)
    }

    /// Whether the study is still on the way that this is for.
    fn stands(&self, view: &dyn View) -> Result<bool, Error> {
        Ok(tiering::record(view, &self.study)?.generation == self.record.generation
            && tiering::pinned(view, &self.study)? == self.pinned)
    }

    /// The versions in a part of its listing that may have to change, and the token of the next part.
    fn page(&self, view: &dyn View, token: &[u8]) -> Result<(Vec<Version>, Vec<u8>), Error> {
        let mut found = Vec::new();
        let next = visit(view, &self.study, token, |sealed| {
            if self.of(&sealed) != (sealed.commit.profile.clone(), Packing::of(&sealed.commit)) {
                found.push((sealed.commit.key, sealed.version));
            }
        })?;
        Ok((found, next))
    }

    /// What all its versions take, and how many of them are compressed.
    fn measure(mut self, view: &dyn View) -> Result<(v1::TierBytes, u64), Error> {
        // The profile that it has left was noted on the way.
        self.record = tiering::record(view, &self.study)?;
        let (mut bytes, mut compressed, mut token) = (v1::TierBytes::default(), 0, Vec::new());
        let shards = |code: Code, stored: u64| code.shard_bytes(stored) * code.total() as u64;
        loop {
            token = visit(view, &self.study, &token, |sealed| {
                let seal = &sealed.commit;
                bytes.content_bytes += seal.size_bytes;
                bytes.hot_bytes += shards(self.hot(&sealed).1, stored_bytes(seal.size_bytes));
                bytes.stored_bytes += seal.stripes.iter().map(|it| shards(seal.code, it.stripe_bytes)).sum::<u64>();
                compressed += u64::from(Packing::of(seal) == Packing::Compressed);
            })?;
            if token.is_empty() {
                return Ok((bytes, compressed));
            }
        }
    }
}

impl TieringProgress {
    /// A turn has failed.
    fn rest(&mut self, goal: &Goal, now: Duration, reason: String) {
        let turn = goal.record.generation;
        let failures = self.resting.get(&goal.study).filter(|rest| rest.turn == turn).map_or(0, |rest| rest.failures);
        if self.resting.len() >= RESTING_MAX {
            self.resting.clear();
            self.paused_until = now + RETRY_AFTER * 2_u32.pow(DOUBLED_MAX);
        }
        let until = now + RETRY_AFTER * 2_u32.pow(failures.min(DOUBLED_MAX));
        self.resting.insert(goal.study.clone(), Rest { turn, failures: failures.saturating_add(1), until, reason });
    }

    fn reasons(&self) -> Vec<String> {
        let told =
            |(study, rest): (&Extent, &Rest)| format!("tier transition of study {study} is delayed: {}", rest.reason);
        self.resting.iter().take(REASONS_MAX).map(told).collect()
    }
}

/// Moves studies between the hot and the cold tier.
pub(crate) struct TierMover {
    env: SharedEnv,
    replica: Arc<dyn Replica>,
    catalog: CatalogReader,
    rewriter: Arc<Rewriter>,
    /// The reasons for which work is currently delayed.
    reasons: Mutex<Vec<String>>,
}

impl TierMover {
    pub(crate) fn new(
        env: SharedEnv,
        replica: Arc<dyn Replica>,
        catalog: CatalogReader,
        rewriter: Arc<Rewriter>,
    ) -> Self {
        Self { reasons: Mutex::default(), env, replica, catalog, rewriter }
    }

    /// Returns the reasons for which work is currently delayed.
    pub(crate) fn delay_reasons(&self) -> Vec<String> {
        self.reasons.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// One round, if this node leads in `term`.
    pub(crate) async fn round(
        self: &Arc<Self>,
        term: Term,
        progress: &mut TieringProgress,
    ) -> Result<Round, RequestError> {
        let layout = self.replica.layout().filter(|_| self.rewriter.leads(term));
        let Some(layout) = layout else {
            self.report(&v1::TierTotals::default(), Vec::new());
            return Ok(Round::Rest);
        };
        let sums = self.catalog.read(|view| tiering::sums(view, None)).await?;
        if sums.cooling + sums.recalling == 0 {
            progress.resting.clear();
        }
        let mut reasons = progress.reasons();
        let yields =
            sums.cooling + sums.recalling > 0 && self.rewriter.yields(&mut progress.yields_since, self.env.now().0);
        reasons.extend(yields.then(|| "tier transitions are waiting for repair to finish".to_owned()));
        let pauses = self.env.now().0 < progress.paused_until;
        reasons.extend(pauses.then(|| {
            format!(
                "all tier transitions are paused for 90 minutes because more than {RESTING_MAX} studies failed to \
                 change tier"
            )
        }));
        self.report(&sums, reasons);
        if yields || pauses {
            return Ok(Round::Rest);
        }
        for (lane, (state, count)) in
            [(TierState::Recalling, sums.recalling), (TierState::Cooling, sums.cooling)].into_iter().enumerate()
        {
            let turn = match progress.lanes[lane].turn.take() {
                None if count > 0 => self.next_turn(progress, (lane, state), &layout).await?,
                begun => begun,
            };
            if let Some(turn) = turn {
                progress.lanes[lane].turn = self.tier_page(term, progress, turn).await?;
                return Ok(Round::More);
            }
        }
        self.find_unused(progress).await
    }

    fn report(&self, sums: &v1::TierTotals, reasons: Vec<String>) {
        telemetry::tier(sums);
        *self.reasons.lock().unwrap_or_else(PoisonError::into_inner) = reasons;
    }

    /// The next study in this state that does not rest. They take turns.
    async fn next_turn(
        &self,
        progress: &mut TieringProgress,
        (lane, state): (usize, TierState),
        layout: &Arc<Layout>,
    ) -> Result<Option<Turn>, RequestError> {
        let (last, layout, now) = (progress.lanes[lane].last.take(), layout.clone(), self.env.now().0);
        let goals = self.catalog.read(move |view| {
            let mut studies = tiering::moving(view, state, last.as_ref(), STUDIES_AT_ONCE)?;
            if studies.is_empty() {
                studies = tiering::moving(view, state, None, STUDIES_AT_ONCE)?;
            }
            let goal = |study: Extent| {
                let (record, pinned) = (tiering::record(view, &study)?, tiering::pinned(view, &study)?);
                Ok(Goal { study, record, pinned, layout: layout.clone() })
            };
            studies.into_iter().map(goal).collect::<Result<Vec<Goal>, Error>>()
        });
        for goal in goals.await? {
            progress.lanes[lane].last = Some(goal.study.clone());
            let rests =
                progress.resting.get(&goal.study).is_some_and(|it| it.turn == goal.record.generation && now < it.until);
            // The view is of a store that moves.
            if !rests && goal.record.state() == state {
                return Ok(Some(Turn { goal, token: Vec::new(), failure: None }));
            }
        }
        Ok(None)
    }

    /// Changes what a page of a study has, and answers the turn unless that is over.
    async fn tier_page(
        self: &Arc<Self>,
        term: Term,
        progress: &mut TieringProgress,
        mut turn: Turn,
    ) -> Result<Option<Turn>, RequestError> {
        let (goal, token) = (turn.goal.clone(), std::mem::take(&mut turn.token));
        let (found, next) = self.catalog.read(move |view| goal.page(view, &token)).await?;
        let goal = turn.goal.clone();
        let ones = found.into_iter().map(|version| self.clone().tier_one(term, goal.clone(), version));
        let (mut running, mut goes_on) = (stream::iter(ones).buffer_unordered(PARALLEL), !next.is_empty());
        while let Some(one) = running.next().await {
            let reason = match one? {
                One::Done => continue,
                One::Over => return Ok(None),
                One::Outdated => "an object version changed during the transition".to_owned(),
                One::Failed(reason) => reason,
                // So would all others be.
                One::TooWeak(reason) => {
                    (turn.failure, goes_on) = (Some(reason), false);
                    break;
                }
            };
            turn.failure.get_or_insert(reason);
        }
        drop(running);
        if goes_on {
            return Ok(Some(Turn { token: next, ..turn }));
        }
        let failure = match turn.failure {
            None => self.arrive(&goal).await?,
            failure => failure,
        };
        match failure {
            Some(reason) => progress.rest(&goal, self.env.now().0, reason),
            None => drop(progress.resting.remove(&goal.study)),
        }
        Ok(None)
    }

    async fn tier_one(self: Arc<Self>, term: Term, goal: Goal, (key, version): Version) -> Result<One, RequestError> {
        let asked = goal.clone();
        let look = move |view: &dyn View| Ok((asked.stands(view)?, objects::lookup(view, &key, Some(version))?));
        let (stands, found) = self.catalog.read(look).await?;
        if !stands || !self.rewriter.leads(term) {
            return Ok(One::Over);
        }
        // Deleted meanwhile.
        let Some(sealed) = found else { return Ok(One::Done) };
        let ((profile, packing), pace) = (goal.of(&sealed), self.rewriter.pace_in(term));
        let recoded = self.rewriter.coordinator().retier(&sealed, (&profile, packing), &pace).await;
        Ok(self.rewriter.judge_recoded(term, &sealed, recoded))
    }

    /// Tells the log that all of a study is where it was to go; or answers why that is not so.
    async fn arrive(&self, goal: &Goal) -> Result<Option<String>, RequestError> {
        let measured = goal.clone();
        let (bytes, compressed) = self.catalog.read(move |view| measured.measure(view)).await?;
        if goal.record.state() == TierState::Recalling && compressed > 0 {
            return Ok(Some(format!(
                "PV-KEYS-UNAVAILABLE {compressed} versions remain compressed until a node with the keyring becomes \
                 the leader"
            )));
        }
        // It is refused if the study has changed meanwhile: then it has another turn.
        let step = Govern::Tier(goal.study.clone(), Step::Arrive(goal.record.generation, bytes));
        self.replica.propose_own_local(vec![step.into()]).await?;
        Ok(None)
    }

    /// Looks at a page of the studies of one tenant, and lets those cool that nobody has used for long.
    async fn find_unused(&self, progress: &mut TieringProgress) -> Result<Round, RequestError> {
        let (policy, now) = (self.catalog.read(access::policy).await?, self.env.now().0);
        if progress.policy_version != policy.message().version {
            (progress.policy_version, progress.walks) = (policy.message().version, BTreeMap::new());
        }
        let tenants = policy.message().tenants.iter();
        let mut tiered =
            tenants.filter_map(|own| Some((own.name.parse::<Tenant>().ok()?, policy.cold_after_ms(&own.name)?)));
        let next = tiered.find(|(tenant, _)| progress.walks.get(tenant).is_none_or(|walk| walk.not_before <= now));
        let Some((tenant, after_ms)) = next else { return Ok(Round::Rest) };
        let walk = progress.walks.entry(tenant.clone()).or_default();
        // Catalog time stands still while nothing is proposed, and this node's wall clock may be wrong.
        let shown = self.replica.catalog_time();
        if progress.time.0 != shown {
            progress.time = (shown, now);
        }
        let time = shown.0.saturating_add(now.saturating_sub(progress.time.1).as_millis().try_into().unwrap_or(0));
        let (horizon, token) = (time.saturating_sub(after_ms), walk.token.clone());
        let found = self.catalog.read(move |view| {
            if tiering::sums(view, Some(&tenant))?.cooling >= COOLING_MAX {
                return Ok((Vec::new(), Vec::new()));
            }
            let page = objects::list(view, &tenant, &Scope::Studies, &token, STUDIES_AT_ONCE)?;
            let study = |row: query::CollectionRow| Extent { tenant: tenant.clone(), collection: Some(row.collection) };
            let unused = tiering::unused(view, page.collections.into_iter().map(study).collect(), WallMillis(horizon))?;
            Ok((unused, page.next_page_token))
        });
        let (unused, token) = found.await?;
        let pause = Duration::from_millis(after_ms / WALK_PART).clamp(LOOK_EVERY, WALK_EVERY_MAX);
        *walk = Walk { not_before: if token.is_empty() { now + pause } else { now }, token };
        if !unused.is_empty() {
            // Each is refused if it was used meanwhile.
            let commands: Vec<Command> =
                unused.into_iter().map(|study| Govern::Tier(study, Step::Cool).into()).collect();
            self.replica.propose_own_local(commands).await?;
        }
        Ok(Round::More)
    }
}
