//! Turns the work that a catalog survey found into repair tasks, in bounded batches.
//!
//! A [`CatalogSurvey`] classifies all stripes at one point in time. A [`PlanningPass`] then
//! iterates over that work in priority order, and plans one batch whenever the task queue has
//! capacity.
//!
//! # Invariants
//!
//! - This module only reads the catalog. Each task is planned from the current record of its
//!   stripe, not from the record that the survey saw.
//! - A batch examines at most `BATCH_STRIPES_MAX` stripes.
//! - Repairs are planned before moves, and volumes are rebalanced only when there is no other work.
//! - A pass can be discarded at any time, because the next pass finds the remaining work.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use pacsvault_catalog::{lease, repair, state};
use pacsvault_model::config::HealingConfig;
use pacsvault_model::{
    catalog::{Error, Lease, View},
    health::{
        Cause, QuarantinedStripe, RedundancyMargin, StripeGroup, StripeState, StripeTotals, Task,
        VolumeSpace,
    },
    ids::{LogIndex, NodeId, PlacementId, ProfileName, ShardIndex, VolumeId, WallMillis},
    layout::{Layout, profile::Code},
};
use pacsvault_planner::{
    input::PlannerInput,
    rebalance::{RebalanceMove, plan_rebalance, rebalance_task},
    survey::{StripePlan, Survey, WorkTarget, plan_stripe, stripe_totals, survey_with_aggregates},
};

use crate::task_queue::{Priority, READY_MAX, READY_PER_WORKER_MAX, StripeKey, TaskQueue};

/// The maximum number of stripes that one batch examines. This takes about 30 ms, mostly in reads
/// from memory.
const BATCH_STRIPES_MAX: usize = 2_000;
/// The number of stripes per catalog query.
const PAGE_STRIPES: usize = 256;
/// The maximum number of incomplete stripes that a survey tracks individually. The others are only
/// included in its totals until a later survey has capacity for them.
pub const INCOMPLETE_MAX: usize = 50_000;
/// The maximum number of incomplete stripes that a survey reads, which takes about 20 seconds.
/// Further stripes are counted as complete, and the health report states that its statistics are
/// incomplete.
const INCOMPLETE_READ_MAX: usize = 1_000_000;
/// The number of quarantined stripes that a health report lists in detail.
const QUARANTINED_REPORTED_MAX: usize = 100;
/// How long a quarantined stripe is skipped while the layout is unchanged. It is then retried,
/// because an intact shard can reappear without a layout change.
const QUARANTINE_RETRY_MILLIS: u64 = 60 * 60 * 1_000;
/// The maximum number of stripes that one batch quarantines. Each adds a row to the catalog.
const IRREPARABLE_MAX: usize = 256;
/// The maximum number of stripes that are deferred because the queue of their worker is full. At
/// this limit, the pass stops advancing until a worker has capacity.
const DEFERRED_MAX: usize = 8_192;
/// The maximum number of delay reasons that one batch reports to operators.
const REASONS_MAX: usize = 16;

/// The inputs of a survey other than the catalog.
#[derive(Clone)]
pub struct SurveyInputs {
    pub layout: Arc<Layout>,
    /// The time since the last heartbeat, for each node whose heartbeat is overdue.
    pub heartbeat_ages: BTreeMap<NodeId, Duration>,
    /// The space of each volume, as reported in heartbeats.
    pub spaces: BTreeMap<VolumeId, VolumeSpace>,
    pub config: HealingConfig,
    pub catalog_time: WallMillis,
    pub wall_time: WallMillis,
}

impl SurveyInputs {
    /// Borrows the inputs in the form that the planner accepts.
    pub fn planner_input(&self) -> PlannerInput<'_> {
        PlannerInput {
            layout: &self.layout,
            heartbeat_ages: &self.heartbeat_ages,
            config: &self.config,
            now: self.wall_time,
            spaces: &self.spaces,
        }
    }
}

/// The state of all stripes in the catalog at one point in time.
pub struct CatalogSurvey {
    pub inputs: SurveyInputs,
    /// The log index that had been applied when the survey started.
    pub applied: LogIndex,
    /// All stripes, grouped by placement and profile.
    pub groups: Vec<StripeGroup>,
    /// Incomplete stripes, which have a shard that is not persisted. The list is limited to the
    /// `INCOMPLETE_MAX` most urgent stripes.
    pub incomplete: Vec<StripeState>,
    /// The planner's evaluation of `groups` and `incomplete`.
    pub survey: Survey,
    /// A sample of the quarantined stripes, and their total number.
    pub quarantined: (Vec<QuarantinedStripe>, u64),
    /// The most recently granted disruption lease, unless it was ended.
    pub lease: Option<Lease>,
    /// Whether an operator has paused repair.
    pub is_paused: bool,
}

impl CatalogSurvey {
    /// Surveys the entire catalog.
    ///
    /// # Errors
    ///
    /// Fails if the catalog cannot be read.
    pub fn new(view: &dyn View, inputs: SurveyInputs, applied: LogIndex) -> Result<Self, Error> {
        let groups = repair::groups(view)?;
        let mut collector = IncompleteStripes::new(&inputs);
        let read_all = collector.read(view)?;
        let (incomplete, aggregated) = collector.finish();
        let mut survey =
            survey_with_aggregates(&groups, &incomplete, &aggregated, &inputs.planner_input());
        if !aggregated.is_empty() {
            let message = format!(
                "more than {INCOMPLETE_MAX} stripes are missing shards; the stripes with the \
                 least redundancy are repaired first"
            );
            survey.blocked_reasons.push(message);
        }
        if !read_all {
            let message = format!(
                "the statistics are incomplete because more than {INCOMPLETE_READ_MAX} stripes \
                 are missing shards"
            );
            survey.blocked_reasons.push(message);
        }
        let quarantined = repair::quarantined(view, QUARANTINED_REPORTED_MAX)?;
        let lease = lease::lease(view)?;
        let is_paused = state::state(view)?.repair_paused;
        if is_paused {
            survey
                .blocked_reasons
                .push("an operator has paused repair".to_owned());
        }
        Ok(Self {
            inputs,
            applied,
            groups,
            incomplete,
            survey,
            quarantined,
            lease,
            is_paused,
        })
    }
}

/// The properties of a stripe that determine how it is repaired: placement, persisted shards,
/// profile, erasure code and former locations.
type StripeKind = (
    Vec<VolumeId>,
    u32,
    ProfileName,
    Code,
    BTreeMap<ShardIndex, VolumeId>,
);
/// The order in which incomplete stripes are kept: repairable stripes (0) by redundancy margin,
/// then stripes that must wait or need no task (1), then irreparable stripes (2).
type SortKey = (u8, RedundancyMargin);

/// Collects incomplete stripes in bounded memory. The first `INCOMPLETE_MAX` stripes in `SortKey`
/// order are kept individually, and the rest are aggregated by kind.
struct IncompleteStripes<'a> {
    inputs: &'a SurveyInputs,
    /// Caches the sort key, so that the planner runs once for each kind.
    sort_keys: BTreeMap<StripeKind, SortKey>,
    kept: Vec<(SortKey, StripeState)>,
    /// One representative and the totals for each kind of stripe that did not fit in `kept`.
    aggregated: BTreeMap<StripeKind, (StripeState, StripeTotals)>,
}

fn stripe_kind(state: &StripeState) -> StripeKind {
    (
        state.volumes.clone(),
        state.persisted,
        state.profile.clone(),
        state.code,
        state.former.clone(),
    )
}

impl<'a> IncompleteStripes<'a> {
    fn new(inputs: &'a SurveyInputs) -> Self {
        Self {
            inputs,
            sort_keys: BTreeMap::new(),
            kept: Vec::new(),
            aggregated: BTreeMap::new(),
        }
    }

    /// Reads the index of incomplete stripes. Returns `false` if it stopped at
    /// `INCOMPLETE_READ_MAX` before the end.
    fn read(&mut self, view: &dyn View) -> Result<bool, Error> {
        let mut cursor = None;
        let mut read_count = 0;
        loop {
            let page = repair::missing_shards(view, cursor, PAGE_STRIPES)?;
            for (write_id, stripe) in &page {
                if let Some(state) = repair::stripe_state(view, *write_id, *stripe)? {
                    self.add(state);
                }
            }
            cursor = page.last().copied();
            read_count += page.len();
            if page.len() < PAGE_STRIPES || read_count >= INCOMPLETE_READ_MAX {
                return Ok(page.len() < PAGE_STRIPES);
            }
        }
    }

    fn add(&mut self, state: StripeState) {
        let planner_input = self.inputs.planner_input();
        let sort_key = *self
            .sort_keys
            .entry(stripe_kind(&state))
            .or_insert_with(|| match plan_stripe(&state, &planner_input) {
                StripePlan::Task(task) => (0, task.margin),
                StripePlan::Wait(_) | StripePlan::Nothing => (1, RedundancyMargin::Unreadable),
                StripePlan::Unrecoverable(_) => (2, RedundancyMargin::Unreadable),
            });
        self.kept.push((sort_key, state));
        if self.kept.len() >= 2 * INCOMPLETE_MAX {
            self.aggregate_excess();
        }
    }

    fn aggregate_excess(&mut self) {
        // The sort is stable, so stripes with equal keys stay in order of age.
        self.kept.sort_by_key(|(sort_key, _)| *sort_key);
        for (_, state) in self.kept.split_off(INCOMPLETE_MAX.min(self.kept.len())) {
            let stripe_totals = stripe_totals(&state);
            let (_, totals) = self
                .aggregated
                .entry(stripe_kind(&state))
                .or_insert_with(|| (state, StripeTotals::default()));
            totals.stripes += stripe_totals.stripes;
            totals.content_bytes = totals
                .content_bytes
                .saturating_add(stripe_totals.content_bytes);
            totals.shard_bytes = totals.shard_bytes.saturating_add(stripe_totals.shard_bytes);
        }
    }

    fn finish(mut self) -> (Vec<StripeState>, Vec<(StripeState, StripeTotals)>) {
        self.aggregate_excess();
        (
            self.kept.into_iter().map(|(_, state)| state).collect(),
            self.aggregated.into_values().collect(),
        )
    }
}

/// Returns all stripe groups and the oldest incomplete stripes, up to about [`INCOMPLETE_MAX`].
///
/// # Errors
///
/// Fails if the catalog cannot be read.
pub fn read_stripes(view: &dyn View) -> Result<(Vec<StripeGroup>, Vec<StripeState>), Error> {
    let groups = repair::groups(view)?;
    let mut incomplete = Vec::new();
    let mut cursor = None;
    loop {
        let page = repair::missing_shards(view, cursor, PAGE_STRIPES)?;
        for (write_id, stripe) in &page {
            incomplete.extend(repair::stripe_state(view, *write_id, *stripe)?);
        }
        cursor = page.last().copied();
        if page.len() < PAGE_STRIPES || incomplete.len() >= INCOMPLETE_MAX {
            return Ok((groups, incomplete));
        }
    }
}

/// The limits for planning one batch.
#[derive(Debug, Clone)]
pub struct BatchRequest {
    pub tasks_max: usize,
    /// Stripes that must not be planned.
    pub skip: BTreeSet<StripeKey>,
    /// The number of tasks that are already queued for each node. A task is attributed to the node
    /// of its first target volume.
    pub queued: BTreeMap<NodeId, usize>,
    pub lowest_priority: Priority,
}

impl BatchRequest {
    /// Returns a request for enough tasks to fill `queue`, or `None` if no batch is due or `pass`
    /// has no work that can be planned now.
    ///
    /// Urgent work is requested as soon as it is known, and other work when the queue runs low.
    /// Moves are requested only while no repair is queued.
    pub fn for_queue(
        queue: &TaskQueue,
        pass: &PlanningPass,
        layout: &Layout,
        now: Duration,
    ) -> Option<Self> {
        let lowest_to_plan = if queue.has_ready_repairs() {
            Priority::Repair
        } else {
            Priority::Move
        };
        // Each option consists of the lowest priority to plan, the lowest priority whose tasks
        // count toward the queue's capacity, and a threshold. A batch is due only if the queue has
        // more free slots than the threshold.
        let options = [
            (Priority::Urgent, Priority::Urgent, READY_MAX / 4),
            (lowest_to_plan, Priority::Move, READY_MAX / 2),
        ];
        options
            .into_iter()
            .find_map(|(up_to, lowest_counted, threshold)| {
                let tasks_max = queue.free_slots(lowest_counted);
                let queued = queue.ready_by_worker(layout, lowest_counted);
                let is_due = tasks_max > threshold && pass.can_advance(up_to, &queued);
                is_due.then(|| Self {
                    tasks_max,
                    skip: queue.stripes_to_skip(now, lowest_counted),
                    queued,
                    lowest_priority: up_to,
                })
            })
    }
}

/// The result of planning one batch.
#[derive(Debug, Default)]
pub struct PlannedBatch {
    pub tasks: Vec<Task>,
    /// Stripes that cannot be repaired, each with the reason.
    pub irreparable: Vec<(StripeKey, String)>,
    /// The reasons for which work is delayed.
    pub delay_reasons: BTreeSet<String>,
    examined: usize,
}

impl PlannedBatch {
    /// Returns the number of stripes that were examined.
    pub fn examined(&self) -> usize {
        self.examined
    }

    fn is_full(&self, request: &BatchRequest) -> bool {
        self.tasks.len() >= request.tasks_max
            || self.examined >= BATCH_STRIPES_MAX
            || self.irreparable.len() >= IRREPARABLE_MAX
    }
}

/// The progress of rebalancing within a pass.
struct RebalanceProgress {
    moves: Vec<RebalanceMove>,
    /// The index in `moves` of the current move.
    position: usize,
    /// The number of bytes that have been planned for the current move.
    moved_bytes: u64,
    /// The last stripe that was examined for the current move.
    cursor: Option<StripeKey>,
    /// The worker that must have queue capacity before rebalancing continues.
    blocked_on: Option<NodeId>,
}

/// Stripes that were deferred because the queue of their worker was full. They are examined again
/// only when that worker has capacity.
#[derive(Default)]
struct DeferredStripes {
    lists: BTreeMap<(Priority, NodeId), VecDeque<StripeKey>>,
    priorities: BTreeMap<StripeKey, Priority>,
}

impl DeferredStripes {
    fn push(&mut self, priority: Priority, worker: NodeId, stripe: StripeKey) {
        self.priorities.insert(stripe, priority);
        self.lists
            .entry((priority, worker))
            .or_default()
            .push_back(stripe);
    }

    fn pop(&mut self, key: (Priority, NodeId)) -> Option<StripeKey> {
        let list = self.lists.get_mut(&key)?;
        let stripe = list.pop_front();
        if list.is_empty() {
            self.lists.remove(&key);
        }
        if let Some(stripe) = stripe {
            self.priorities.remove(&stripe);
        }
        stripe
    }

    /// Returns whether a batch for `up_to` can skip `stripe` because it is already deferred. An
    /// urgent batch does not skip a stripe that was deferred at a lower priority.
    fn should_skip(&self, stripe: StripeKey, up_to: Priority) -> bool {
        self.priorities
            .get(&stripe)
            .is_some_and(|priority| *priority == Priority::Urgent || up_to != Priority::Urgent)
    }

    fn is_full(&self) -> bool {
        self.lists.values().map(VecDeque::len).sum::<usize>() >= DEFERRED_MAX
    }
}

/// One iteration over the work of a survey, in priority order.
pub struct PlanningPass {
    pub catalog_survey: Arc<CatalogSurvey>,
    /// The indexes of the survey's work items, sorted by priority.
    order: Vec<usize>,
    /// The index in `order` of the next work item.
    position: usize,
    /// The last stripe that was examined in each unfinished placement.
    cursors: BTreeMap<PlacementId, StripeKey>,
    deferred: DeferredStripes,
    /// Whether this pass has examined any stripe. The next pass inherits `deferred` only if it has.
    has_advanced: bool,
    rebalance: Option<RebalanceProgress>,
    planned_count: usize,
    is_finished: bool,
}

/// Returns whether at most half of the queue slots of `worker` are in use.
fn has_capacity(queued: &BTreeMap<NodeId, usize>, worker: NodeId) -> bool {
    queued.get(&worker).copied().unwrap_or(0) <= READY_PER_WORKER_MAX / 2
}

impl PlanningPass {
    /// Starts a pass over `catalog_survey`. If `previous` is unfinished and used the same layout,
    /// the new pass resumes from its position within each group.
    pub fn new(catalog_survey: Arc<CatalogSurvey>, previous: Option<Self>) -> Self {
        let work = &catalog_survey.survey.work;
        let mut order: Vec<usize> = (0..work.len()).collect();
        order.sort_by_key(|index| Priority::new(work[*index].margin, work[*index].cause));
        let is_resumable = |previous: &Self| {
            !previous.is_finished
                && previous.catalog_survey.inputs.layout.version
                    == catalog_survey.inputs.layout.version
        };
        let Some(previous) = previous.filter(is_resumable) else {
            let cursors = BTreeMap::new();
            let deferred = DeferredStripes::default();
            return Self {
                catalog_survey,
                order,
                position: 0,
                cursors,
                deferred,
                has_advanced: false,
                rebalance: None,
                planned_count: 0,
                is_finished: false,
            };
        };
        // If a placement has become urgent, start again at its first stripe.
        let urgent_before = urgent_placements(&previous.catalog_survey);
        let urgent_now = urgent_placements(&catalog_survey);
        let mut cursors = previous.cursors;
        cursors.retain(|placement, _| {
            urgent_before.contains(placement) || !urgent_now.contains(placement)
        });
        // If the pass has not advanced since the last survey, drop the deferred stripes. Otherwise
        // stalled workers would block the stripes of other workers indefinitely.
        let deferred = if previous.has_advanced {
            previous.deferred
        } else {
            DeferredStripes::default()
        };
        Self {
            catalog_survey,
            order,
            position: 0,
            cursors,
            deferred,
            has_advanced: false,
            rebalance: None,
            planned_count: previous.planned_count,
            is_finished: false,
        }
    }

    /// Returns whether another batch could find work of priority `up_to` or higher, given the
    /// number of tasks that are queued for each worker.
    pub fn can_advance(&self, up_to: Priority, queued: &BTreeMap<NodeId, usize>) -> bool {
        if self.is_finished {
            return false;
        }
        if self
            .deferred
            .lists
            .keys()
            .any(|(priority, worker)| *priority <= up_to && has_capacity(queued, *worker))
        {
            return true;
        }
        match self.order.get(self.position) {
            Some(index) => self.priority(*index) <= up_to && !self.deferred.is_full(),
            None => {
                let blocked_on = self
                    .rebalance
                    .as_ref()
                    .and_then(|rebalance| rebalance.blocked_on);
                let is_unblocked = blocked_on.is_none_or(|worker| has_capacity(queued, worker));
                up_to == Priority::Move && self.deferred.lists.is_empty() && is_unblocked
            }
        }
    }

    fn priority(&self, index: usize) -> Priority {
        let work = self.catalog_survey.survey.work[index];
        Priority::new(work.margin, work.cause)
    }

    /// Returns whether the pass has examined all of its work.
    pub fn is_finished(&self) -> bool {
        self.is_finished
    }

    /// Returns the number of tasks planned so far, excluding rebalancing.
    pub fn planned_count(&self) -> usize {
        self.planned_count
    }

    /// Plans tasks until `request` is satisfied, the pass is finished, or the batch reaches its
    /// limits.
    ///
    /// # Errors
    ///
    /// Fails if the catalog cannot be read.
    pub fn plan_batch(
        &mut self,
        view: &dyn View,
        request: &mut BatchRequest,
    ) -> Result<PlannedBatch, Error> {
        let mut batch = PlannedBatch::default();
        self.examine_deferred(view, request, &mut batch)?;
        while !batch.is_full(request) && !self.deferred.is_full() {
            let Some(index) = self.order.get(self.position).copied() else {
                if !self.deferred.lists.is_empty() || request.lowest_priority < Priority::Move {
                    break;
                }
                if self.planned_count == 0 && batch.tasks.is_empty() {
                    self.plan_rebalance(view, request, &mut batch)?;
                } else {
                    self.is_finished = true;
                }
                break;
            };
            let work = self.catalog_survey.survey.work[index];
            let has_repairs = batch.tasks.iter().any(|task| task.cause == Cause::Repair);
            let priority = self.priority(index);
            if priority > request.lowest_priority || (priority == Priority::Move && has_repairs) {
                break;
            }
            let is_item_done = match work.target {
                WorkTarget::Stripe(item_index) => {
                    let state = &self.catalog_survey.incomplete[item_index];
                    self.examine_stripe(
                        view,
                        request,
                        &mut batch,
                        (state.write_id, state.stripe),
                        None,
                    )?;
                    true
                }
                WorkTarget::Group(item_index) => {
                    self.examine_group(view, request, &mut batch, item_index)?
                }
            };
            if is_item_done {
                self.position += 1;
            }
        }
        self.has_advanced |= batch.examined > 0;
        self.planned_count += batch
            .tasks
            .iter()
            .filter(|task| task.cause != Cause::Rebalance)
            .count();
        Ok(batch)
    }

    /// Examines the deferred stripes of the workers that now have capacity.
    fn examine_deferred(
        &mut self,
        view: &dyn View,
        request: &mut BatchRequest,
        batch: &mut PlannedBatch,
    ) -> Result<(), Error> {
        let keys: Vec<(Priority, NodeId)> = self.deferred.lists.keys().copied().collect();
        let up_to = request.lowest_priority;
        for (priority, worker) in keys.into_iter().filter(|(priority, _)| *priority <= up_to) {
            let has_free_slot = |request: &BatchRequest| {
                request
                    .queued
                    .get(&worker)
                    .is_none_or(|queued| *queued < READY_PER_WORKER_MAX)
            };
            while !batch.is_full(request) && has_free_slot(request) {
                let Some(stripe) = self.deferred.pop((priority, worker)) else {
                    break;
                };
                self.examine_stripe(view, request, batch, stripe, None)?;
            }
        }
        Ok(())
    }

    /// Examines one page of a group. Returns `true` if it reached the end of the group.
    fn examine_group(
        &mut self,
        view: &dyn View,
        request: &mut BatchRequest,
        batch: &mut PlannedBatch,
        group_index: usize,
    ) -> Result<bool, Error> {
        let catalog_survey = self.catalog_survey.clone();
        let group = &catalog_survey.groups[group_index];
        let cursor = self.cursors.get(&group.placement).copied();
        let page = repair::group_stripes(view, group.placement, cursor, PAGE_STRIPES)?;
        for stripe in &page {
            if batch.is_full(request) || self.deferred.is_full() {
                return Ok(false);
            }
            self.examine_stripe(view, request, batch, *stripe, Some(group))?;
            self.cursors.insert(group.placement, *stripe);
        }
        let is_last_page = page.len() < PAGE_STRIPES;
        if is_last_page {
            // Another group may share the placement.
            self.cursors.remove(&group.placement);
        }
        Ok(is_last_page)
    }

    /// Plans one stripe from its current record. If `group` is given, skips a stripe that no longer
    /// belongs to that group.
    fn examine_stripe(
        &mut self,
        view: &dyn View,
        request: &mut BatchRequest,
        batch: &mut PlannedBatch,
        stripe: StripeKey,
        group: Option<&StripeGroup>,
    ) -> Result<(), Error> {
        batch.examined += 1;
        let inputs = &self.catalog_survey.inputs;
        if request.skip.contains(&stripe)
            || self.deferred.should_skip(stripe, request.lowest_priority)
        {
            return Ok(());
        }
        if repair::quarantined_stripe(view, stripe.0, stripe.1)?
            .is_some_and(|quarantined| is_quarantine_current(&quarantined, inputs))
        {
            return Ok(());
        }
        let Some(state) = repair::stripe_state(view, stripe.0, stripe.1)? else {
            return Ok(());
        };
        if group
            .is_some_and(|group| state.volumes != group.volumes || state.profile != group.profile)
        {
            return Ok(());
        }
        match plan_stripe(&state, &inputs.planner_input()) {
            StripePlan::Task(task) => {
                let priority = Priority::new(task.margin, task.cause);
                if let Err(worker) = try_add_task(task, &inputs.layout, request, batch) {
                    self.deferred.push(priority, worker, stripe);
                }
            }
            StripePlan::Nothing => {}
            StripePlan::Wait(reason) => add_delay_reason(batch, reason),
            StripePlan::Unrecoverable(reason) => batch.irreparable.push((stripe, reason)),
        }
        Ok(())
    }

    /// Plans moves that even out the utilization of the volumes. Finishes the pass when no such
    /// move remains.
    fn plan_rebalance(
        &mut self,
        view: &dyn View,
        request: &mut BatchRequest,
        batch: &mut PlannedBatch,
    ) -> Result<(), Error> {
        let catalog_survey = self.catalog_survey.clone();
        let planner_input = catalog_survey.inputs.planner_input();
        let mut rebalance = self.rebalance.take().unwrap_or_else(|| {
            let planned_moves = plan_rebalance(&catalog_survey.groups, &planner_input);
            RebalanceProgress {
                moves: planned_moves,
                position: 0,
                moved_bytes: 0,
                cursor: None,
                blocked_on: None,
            }
        });
        rebalance.blocked_on = None;
        while !batch.is_full(request) && rebalance.blocked_on.is_none() {
            let Some(planned_move) = rebalance.moves.get(rebalance.position) else {
                self.is_finished = true;
                return Ok(());
            };
            let group = &catalog_survey.groups[planned_move.group];
            let page =
                repair::group_stripes(view, group.placement, rebalance.cursor, PAGE_STRIPES)?;
            for stripe in &page {
                if batch.is_full(request) || rebalance.moved_bytes >= planned_move.shard_bytes {
                    break;
                }
                batch.examined += 1;
                let previous_cursor = rebalance.cursor.replace(*stripe);
                if request.skip.contains(stripe) {
                    continue;
                }
                let Some(state) = repair::stripe_state(view, stripe.0, stripe.1)? else {
                    continue;
                };
                if state.volumes != group.volumes {
                    continue;
                }
                if let Some(task) = rebalance_task(&state, planned_move.from, &planner_input) {
                    let bytes = task.write_bytes;
                    if let Err(worker) =
                        try_add_task(task, &catalog_survey.inputs.layout, request, batch)
                    {
                        rebalance.cursor = previous_cursor;
                        rebalance.blocked_on = Some(worker);
                        break;
                    }
                    rebalance.moved_bytes += bytes;
                }
            }
            let at_end = page.len() < PAGE_STRIPES
                && page
                    .last()
                    .copied()
                    .is_none_or(|last| rebalance.cursor == Some(last));
            if at_end || rebalance.moved_bytes >= planned_move.shard_bytes {
                rebalance.position += 1;
                rebalance.moved_bytes = 0;
                rebalance.cursor = None;
            }
        }
        self.rebalance = Some(rebalance);
        Ok(())
    }
}

fn urgent_placements(catalog_survey: &CatalogSurvey) -> BTreeSet<PlacementId> {
    let urgent = catalog_survey
        .survey
        .work
        .iter()
        .filter(|work| Priority::new(work.margin, work.cause) == Priority::Urgent);
    let groups = urgent.filter_map(|work| match work.target {
        WorkTarget::Group(index) => Some(catalog_survey.groups[index].placement),
        WorkTarget::Stripe(_) => None,
    });
    groups.collect()
}

/// Adds `task` to `batch`. If the queue of its worker is full, returns that worker as the error.
fn try_add_task(
    task: Task,
    layout: &Layout,
    request: &mut BatchRequest,
    batch: &mut PlannedBatch,
) -> Result<(), NodeId> {
    let worker = task
        .moves
        .first()
        .and_then(|(_, volume)| layout.node_of(*volume))
        .map(|node| node.id);
    let Some(worker) = worker else { return Ok(()) };
    let queued = request.queued.entry(worker).or_default();
    if *queued >= READY_PER_WORKER_MAX {
        return Err(worker);
    }
    *queued += 1;
    request.skip.insert((task.write_id, task.stripe));
    batch.tasks.push(task);
    Ok(())
}

/// Returns whether a quarantined stripe should still be skipped, because its quarantine is recent
/// and the layout has not changed.
fn is_quarantine_current(quarantined: &QuarantinedStripe, inputs: &SurveyInputs) -> bool {
    let is_recent =
        inputs.catalog_time.0.saturating_sub(quarantined.since.0) < QUARANTINE_RETRY_MILLIS;
    is_recent && quarantined.layout == inputs.layout.version
}

fn add_delay_reason(batch: &mut PlannedBatch, reason: String) {
    if batch.delay_reasons.len() < REASONS_MAX {
        batch.delay_reasons.insert(reason);
    }
}
