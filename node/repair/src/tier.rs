//! The cold tier at work, on the node that leads: finds studies that nobody uses, and takes those that are on their way to where they go.
//!
//! A round does one thing: a page of a study that is recalled, else a page of one that cools, else a look at a page of a tenant's studies.
//! Rounds take turns with those of [`crate::recode`], and wait for repair and clients as these do.
//!
//! **Invariants.** Nothing is stored here: a new leader goes through a study again, and passes over what is done. Work and memory of a round
//! are bounded, however many studies are cold. A study that fails rests, longer each time, and holds up no other. No version goes to a
//! code that is dearer than its own while it cools.

use std::{
    collections::BTreeMap,
    sync::{Arc, PoisonError},
    time::Duration,
};

use futures::{StreamExt, stream};
use pacsvault_catalog::{access, objects, tiering};
use pacsvault_coordinator::Packing;
use pacsvault_model::{
    catalog::{
        Command, CommittedVersion, Error, View,
        command::Govern,
        query::{self, Scope},
        tiering::{State, Step},
    },
    cluster_version::HISTORY_VERSION,
    encryption::stored_bytes,
    ids::{Extent, ObjectKey, ProfileName, Tenant, Term, VersionNumber, WallMillis},
    layout::{Layout, profile::Code},
    wire::v1,
};
use pacsvault_ports::peer::RequestError;

use crate::{
    Healer,
    recode::{LOOK_EVERY, One, PARALLEL, REASONS_MAX, RETRY_AFTER, Round},
    telemetry,
    wanted::visit,
};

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

/// What only the loop knows.
#[derive(Default)]
pub(crate) struct Bench {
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
        if self.record.state() == State::Recalling {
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

impl Bench {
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

impl Healer {
    /// One round, if this node leads in `term`.
    pub(crate) async fn tier_round(self: &Arc<Self>, term: Term, bench: &mut Bench) -> Result<Round, RequestError> {
        let layout = self.parts.replica.layout().filter(|layout| layout.format >= HISTORY_VERSION && self.leads(term));
        let Some(layout) = layout else {
            self.tell_tier(&v1::TierTotals::default(), Vec::new());
            return Ok(Round::Rest);
        };
        let sums = self.read_catalog(|view| tiering::sums(view, None)).await?;
        if sums.cooling + sums.recalling == 0 {
            bench.resting.clear();
        }
        let mut reasons = bench.reasons();
        let yields = sums.cooling + sums.recalling > 0 && self.yields(&mut bench.yields_since, self.parts.env.now().0);
        reasons.extend(yields.then(|| "tier transitions are waiting for repair to finish".to_owned()));
        let pauses = self.parts.env.now().0 < bench.paused_until;
        reasons.extend(pauses.then(|| {
            format!(
                "all tier transitions are paused for 90 minutes because more than {RESTING_MAX} studies failed to \
                 change tier"
            )
        }));
        self.tell_tier(&sums, reasons);
        if yields || pauses {
            return Ok(Round::Rest);
        }
        for (lane, (state, count)) in
            [(State::Recalling, sums.recalling), (State::Cooling, sums.cooling)].into_iter().enumerate()
        {
            let turn = match bench.lanes[lane].turn.take() {
                None if count > 0 => self.next_turn(bench, (lane, state), &layout).await?,
                begun => begun,
            };
            if let Some(turn) = turn {
                bench.lanes[lane].turn = self.tier_page(term, bench, turn).await?;
                return Ok(Round::More);
            }
        }
        self.find_unused(bench).await
    }

    fn tell_tier(&self, sums: &v1::TierTotals, reasons: Vec<String>) {
        telemetry::tier(sums);
        *self.tiering.lock().unwrap_or_else(PoisonError::into_inner) = reasons;
    }

    /// The next study in this state that does not rest. They take turns.
    async fn next_turn(
        &self,
        bench: &mut Bench,
        (lane, state): (usize, State),
        layout: &Arc<Layout>,
    ) -> Result<Option<Turn>, RequestError> {
        let (last, layout, now) = (bench.lanes[lane].last.take(), layout.clone(), self.parts.env.now().0);
        let goals = self.read_catalog(move |view| {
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
            bench.lanes[lane].last = Some(goal.study.clone());
            let rests =
                bench.resting.get(&goal.study).is_some_and(|it| it.turn == goal.record.generation && now < it.until);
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
        bench: &mut Bench,
        mut turn: Turn,
    ) -> Result<Option<Turn>, RequestError> {
        let (goal, token) = (turn.goal.clone(), std::mem::take(&mut turn.token));
        let (found, next) = self.read_catalog(move |view| goal.page(view, &token)).await?;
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
            Some(reason) => bench.rest(&goal, self.parts.env.now().0, reason),
            None => drop(bench.resting.remove(&goal.study)),
        }
        Ok(None)
    }

    async fn tier_one(self: Arc<Self>, term: Term, goal: Goal, (key, version): Version) -> Result<One, RequestError> {
        let asked = goal.clone();
        let look = move |view: &dyn View| Ok((asked.stands(view)?, objects::lookup(view, &key, Some(version))?));
        let (stands, found) = self.read_catalog(look).await?;
        if !stands || !self.leads(term) {
            return Ok(One::Over);
        }
        // Deleted meanwhile.
        let Some(sealed) = found else { return Ok(One::Done) };
        let ((profile, packing), pace) = (goal.of(&sealed), self.pace_in(term));
        let recoded = self.worker.coordinator().retier(&sealed, (&profile, packing), &pace).await;
        Ok(self.judge_recoded(term, &sealed, recoded))
    }

    /// Tells the log that all of a study is where it was to go; or answers why that is not so.
    async fn arrive(&self, goal: &Goal) -> Result<Option<String>, RequestError> {
        let measured = goal.clone();
        let (bytes, compressed) = self.read_catalog(move |view| measured.measure(view)).await?;
        if goal.record.state() == State::Recalling && compressed > 0 {
            return Ok(Some(format!(
                "PV-KEYS-UNAVAILABLE {compressed} versions remain compressed until a node with the keyring becomes \
                 the leader"
            )));
        }
        // It is refused if the study has changed meanwhile: then it has another turn.
        let step = Govern::Tier(goal.study.clone(), Step::Arrive(goal.record.generation, bytes));
        self.parts.replica.propose_own_local(vec![step.into()]).await?;
        Ok(None)
    }

    /// Looks at a page of the studies of one tenant, and lets those cool that nobody has used for long.
    async fn find_unused(&self, bench: &mut Bench) -> Result<Round, RequestError> {
        let (policy, now) = (self.read_catalog(access::policy).await?, self.parts.env.now().0);
        if bench.policy_version != policy.message().version {
            (bench.policy_version, bench.walks) = (policy.message().version, BTreeMap::new());
        }
        let tenants = policy.message().tenants.iter();
        let mut tiered =
            tenants.filter_map(|own| Some((own.name.parse::<Tenant>().ok()?, policy.cold_after_ms(&own.name)?)));
        let next = tiered.find(|(tenant, _)| bench.walks.get(tenant).is_none_or(|walk| walk.not_before <= now));
        let Some((tenant, after_ms)) = next else { return Ok(Round::Rest) };
        let walk = bench.walks.entry(tenant.clone()).or_default();
        // Catalog time stands still while nothing is proposed, and this node's wall clock may be wrong.
        let shown = self.parts.replica.catalog_time();
        if bench.time.0 != shown {
            bench.time = (shown, now);
        }
        let time = shown.0.saturating_add(now.saturating_sub(bench.time.1).as_millis().try_into().unwrap_or(0));
        let (horizon, token) = (time.saturating_sub(after_ms), walk.token.clone());
        let found = self.read_catalog(move |view| {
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
            self.parts.replica.propose_own_local(commands).await?;
        }
        Ok(Round::More)
    }
}
