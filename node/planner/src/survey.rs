//! Determines which shards must be rebuilt or moved, in which order, and to which volumes. The same
//! catalog, layout and heartbeat ages always produce the same plan, so a new leader can derive the
//! work list again.
//!
//! # Kinds of work
//!
//! - [`Cause::Repair`]: a shard is not persisted, or its volume is unavailable.
//! - [`Cause::Misplaced`]: all shards are present, but their placement misses a durability target
//!   that could be met, or some share a node although they could survive more failures apart.
//! - [`Cause::Drain`]: a shard is on a volume that an operator wants to empty.
//!
//! # Timing
//!
//! Shards that are corrupt or permanently lost are repaired immediately. Shards on a node that is
//! down are repaired after `repair_after` and after its maintenance window, or immediately if the
//! next node failure would destroy their stripe. Shards in a site that is entirely unavailable are repaired only after its nodes
//! are declared lost or its volumes are fenced. If a stripe is unreadable, repair
//! does not wait when the available volumes that previously stored its shards (its former volumes)
//! may still have enough old copies. A node that has been suspect for `urgent_repair_after` while
//! other nodes of its site are up counts as failed if its failure would leave the stripe one
//! failure from loss.
//!
//! # Low free space
//!
//! If no volume with free space can restore a stripe's durability target, its shards are assigned
//! to their former volumes where that helps. A copy that still exists there needs no space, even on
//! a full volume.
//!
//! # Invariants
//!
//! - No task weakens a stripe, except that a drain may reduce redundancy to the durability target.
//! - Deferred work is reported with its reason.
//! - If every task is executed and nothing else changes, the work list eventually contains only
//!   stripes that are lost, currently unreadable or blocked by full volumes.

use std::collections::{BTreeMap, BTreeSet};

use pacsvault_model::{
    encryption::content_bytes,
    health::{
        Cause, RedundancyMargin, StripeGroup, StripeState, StripeTotals, Task, TotalsByMargin,
    },
    ids::{NodeId, PlacementId, ProfileName, ShardIndex, SiteName, StripeIndex, VolumeId, WriteId},
    layout::profile::Code,
};

use crate::{
    capacity::{self, SpaceShortage},
    decision::{Action, Assessment, assess_stripe},
    input::PlannerInput,
    shard_state::{Deferral, ShardClassifier, ShardState},
};

/// The health of all stored data at one moment, and the work that it needs.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Survey {
    /// The stored data by redundancy margin.
    pub by_margin: TotalsByMargin,
    /// The data that misses the durability target of its profile.
    pub below_target: StripeTotals,
    /// The data that would not survive the loss of a site, although its profile requires it to.
    pub exposed_to_site_loss: StripeTotals,
    /// The data that would not survive the loss of a site, and is not required to.
    pub without_site_target: StripeTotals,
    /// The lowest margin of any stripe, or `None` if nothing is stored.
    pub lowest_margin: Option<RedundancyMargin>,
    /// The totals of the pending work by cause. Their `shard_bytes` is the size of all shards to be
    /// written.
    pub pending: BTreeMap<Cause, StripeTotals>,
    /// The work that can start now, most urgent first.
    pub work: Vec<WorkItem>,
    /// Descriptions of the deferred work and its reasons, for operators.
    pub blocked_reasons: Vec<String>,
    /// The effects of any lack of free space.
    pub shortage: SpaceShortage,
}

/// A group or a single stripe that needs work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WorkItem {
    /// The redundancy margin, which determines the priority.
    pub margin: RedundancyMargin,
    pub cause: Cause,
    pub target: WorkTarget,
}

/// The stripes that a [`WorkItem`] covers, as an index into the arguments of [`survey`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum WorkTarget {
    /// All complete stripes of the group with this index.
    Group(usize),
    /// The incomplete stripe with this index.
    Stripe(usize),
}

/// The result of planning one stripe.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StripePlan {
    /// The stripe needs this task.
    Task(Task),
    /// The stripe needs no work.
    Nothing,
    /// The stripe needs work that is deferred, or impossible with the current layout. The string
    /// gives the reason.
    Wait(String),
    /// The stripe cannot be repaired even if all unavailable nodes return. The string gives the
    /// reason.
    Unrecoverable(String),
}

/// Plans the next task for one stripe.
pub fn plan_stripe(state: &StripeState, input: &PlannerInput<'_>) -> StripePlan {
    let classifier = ShardClassifier::new(input);
    let assessment = assess_stripe(state, &classifier);
    match assessment.action {
        Action::Nothing => StripePlan::Nothing,
        Action::Unrecoverable(reason) => StripePlan::Unrecoverable(reason),
        Action::Wait => {
            let reasons = assessment.deferrals.iter().map(|(deferral, _)| {
                format!(
                    "{} {}",
                    classifier.describe_reason(deferral),
                    classifier.describe_deadline(deferral)
                )
            });
            StripePlan::Wait(
                reasons
                    .map(|text| text.trim_end().to_owned())
                    .collect::<Vec<_>>()
                    .join("; "),
            )
        }
        Action::Move(cause, moves) => StripePlan::Task(Task {
            write_id: state.write_id,
            stripe: state.stripe,
            expected: state.volumes.clone(),
            persisted: state.persisted,
            cause,
            margin: assessment.effective_margin,
            write_bytes: state
                .code
                .shard_bytes(state.stripe_bytes)
                .saturating_mul(moves.len() as u64),
            moves,
        }),
    }
}

/// Assesses all stored data.
///
/// `incomplete` lists the stripes that have a shard that is not persisted. The totals of `groups`
/// include those stripes. Unrecoverable stripes are listed as work, because only the caller knows
/// which of them are already quarantined.
pub fn survey(
    groups: &[StripeGroup],
    incomplete: &[StripeState],
    input: &PlannerInput<'_>,
) -> Survey {
    survey_with_aggregates(groups, incomplete, &[], input)
}

/// Like [`survey`], with additional incomplete stripes in aggregated form.
///
/// Each entry of `aggregates` is one representative stripe and the totals of all stripes like it.
/// Those stripes count in all totals, but produce no work items until they are passed in
/// `incomplete`.
pub fn survey_with_aggregates(
    groups: &[StripeGroup],
    incomplete: &[StripeState],
    aggregates: &[(StripeState, StripeTotals)],
    input: &PlannerInput<'_>,
) -> Survey {
    let complete_totals = totals_of_complete_stripes(groups, incomplete, aggregates);
    let mut surveyor = Surveyor::new(input);
    for (index, (group, totals)) in groups
        .iter()
        .zip(complete_totals)
        .enumerate()
        .filter(|(_, (_, totals))| totals.stripes > 0)
    {
        let shape = StripeShape {
            volumes: &group.volumes,
            persisted: u32::MAX,
            profile: &group.profile,
            code: group.code,
        };
        let average_stripe_bytes = totals.content_bytes / totals.stripes;
        let assessment = surveyor.assess(shape, average_stripe_bytes, None);
        let tie_break = (2, group.placement.0, WriteId([0; 16]), StripeIndex(0));
        surveyor.record(
            &assessment,
            &group.profile,
            totals,
            Some((tie_break, WorkTarget::Group(index))),
        );
    }
    for (index, state) in incomplete.iter().enumerate() {
        let shape = StripeShape {
            volumes: &state.volumes,
            persisted: state.persisted,
            profile: &state.profile,
            code: state.code,
        };
        let assessment = surveyor.assess(shape, state.stripe_bytes, Some(state));
        let tie_break = (1, PlacementId::default().0, state.write_id, state.stripe);
        surveyor.record(
            &assessment,
            &state.profile,
            stripe_totals(state),
            Some((tie_break, WorkTarget::Stripe(index))),
        );
    }
    for (state, totals) in aggregates {
        let shape = StripeShape {
            volumes: &state.volumes,
            persisted: state.persisted,
            profile: &state.profile,
            code: state.code,
        };
        let assessment = surveyor.assess(shape, state.stripe_bytes, Some(state));
        surveyor.record(&assessment, &state.profile, *totals, None);
    }
    surveyor.finish()
}

/// Returns the totals of a single stripe.
pub fn stripe_totals(state: &StripeState) -> StripeTotals {
    let shard_bytes = state.code.shard_bytes(state.stripe_bytes);
    StripeTotals {
        stripes: 1,
        content_bytes: content_bytes(state.stripe_bytes),
        shard_bytes,
    }
}

/// Returns the totals of each group without its incomplete stripes. Groups that differ only in
/// their profile version are assessed identically, so a stripe may be subtracted from any of them.
fn totals_of_complete_stripes(
    groups: &[StripeGroup],
    incomplete: &[StripeState],
    aggregates: &[(StripeState, StripeTotals)],
) -> Vec<StripeTotals> {
    let mut complete_totals: Vec<StripeTotals> = groups.iter().map(|group| group.totals).collect();
    if incomplete.is_empty() && aggregates.is_empty() {
        return complete_totals;
    }
    let mut group_indexes: BTreeMap<(&[VolumeId], &ProfileName, Code), Vec<usize>> =
        BTreeMap::new();
    for (index, group) in groups.iter().enumerate() {
        group_indexes
            .entry((&group.volumes, &group.profile, group.code))
            .or_default()
            .push(index);
    }
    for state in incomplete {
        let matching = group_indexes.get(&(&state.volumes[..], &state.profile, state.code));
        let Some(&index) = matching.and_then(|matching| {
            matching
                .iter()
                .find(|&&index| complete_totals[index].stripes > 0)
        }) else {
            continue;
        };
        let incomplete_totals = stripe_totals(state);
        let remaining = &mut complete_totals[index];
        remaining.stripes -= 1;
        remaining.content_bytes = remaining
            .content_bytes
            .saturating_sub(incomplete_totals.content_bytes);
        remaining.shard_bytes = remaining
            .shard_bytes
            .saturating_sub(incomplete_totals.shard_bytes);
    }
    for (state, totals) in aggregates {
        let mut totals = *totals;
        for &index in group_indexes
            .get(&(&state.volumes[..], &state.profile, state.code))
            .into_iter()
            .flatten()
        {
            let remaining = &mut complete_totals[index];
            let stripes = totals.stripes.min(remaining.stripes);
            // If this group has too few stripes, the remainder belongs to another matching group.
            let share = |bytes: u64| {
                if stripes == totals.stripes {
                    bytes
                } else {
                    bytes / totals.stripes.max(1) * stripes
                }
            };
            let subtracted = StripeTotals {
                stripes,
                content_bytes: share(totals.content_bytes),
                shard_bytes: share(totals.shard_bytes),
            };
            for from in [&mut *remaining, &mut totals] {
                from.stripes -= subtracted.stripes;
                from.content_bytes = from.content_bytes.saturating_sub(subtracted.content_bytes);
                from.shard_bytes = from.shard_bytes.saturating_sub(subtracted.shard_bytes);
            }
        }
    }
    complete_totals
}

/// The properties of a stripe that determine its assessment, apart from its size and its former
/// volumes.
#[derive(Clone, Copy)]
struct StripeShape<'a> {
    volumes: &'a [VolumeId],
    persisted: u32,
    profile: &'a ProfileName,
    code: Code,
}

/// Identifies stripes that have the same assessment: their profile, code, size class (see
/// `Surveyor::max_shard_sizes`) and shard keys are equal, regardless of shard order.
///
/// If a full former volume could take a shard back, the exact placement matters. The last element
/// then contains the volumes, the persisted mask and the former volumes.
type AssessmentKey<'a> = (
    &'a ProfileName,
    Code,
    usize,
    Vec<ShardKey<'a>>,
    Option<(Vec<VolumeId>, u32, FormerVolumes)>,
);
/// Describes one shard in a list that is sorted by node: its site, whether the previous shard is on
/// the same node, whether that node has free space, and the shard's state.
type ShardKey<'a> = (Option<&'a SiteName>, bool, bool, ShardState<'a>);
type FormerVolumes = Vec<(ShardIndex, VolumeId)>;
/// Orders work of equal margin and cause: incomplete stripes by write ID (oldest first), and then
/// groups by placement ID.
type TieBreakKey = (u8, u64, WriteId, StripeIndex);

/// Accumulates a [`Survey`], and caches assessments because most groups are equivalent.
struct Surveyor<'a> {
    classifier: ShardClassifier<'a>,
    /// The size of the largest shard that each volume can accept, in ascending order. The position
    /// of a shard size in this list is its size class: shards of one class fit on the same volumes.
    max_shard_sizes: Vec<u64>,
    /// The nodes that can accept a shard, by size class.
    nodes_with_space: BTreeMap<usize, BTreeSet<NodeId>>,
    cache: BTreeMap<AssessmentKey<'a>, Assessment>,
    deferrals: BTreeMap<Deferral, StripeTotals>,
    work: Vec<(RedundancyMargin, Cause, TieBreakKey, WorkTarget)>,
    /// The profiles that cannot meet their durability target only because volumes are full.
    space_limited_profiles: BTreeSet<ProfileName>,
    /// The groups that are unreadable or blocked by full volumes. Only old copies on the former
    /// volumes of individual stripes can help them.
    blocked_groups: Vec<(RedundancyMargin, Cause, TieBreakKey, WorkTarget)>,
    /// The number of stripes in `blocked_groups`.
    blocked_stripes: u64,
    survey: Survey,
}

/// The maximum number of stripes in blocked groups that are examined individually for former
/// volumes. A larger number means that entire sites are down, which old copies cannot make up for,
/// or that the cluster is too small for its data.
const BLOCKED_STRIPES_MAX: u64 = 50_000;

impl<'a> Surveyor<'a> {
    fn new(input: &PlannerInput<'a>) -> Self {
        let classifier = ShardClassifier::new(input);
        let mut max_shard_sizes: Vec<u64> = input
            .spaces
            .keys()
            .filter_map(|volume| classifier.shard_bytes_max(*volume))
            .collect();
        max_shard_sizes.sort_unstable();
        let space_limited_profiles = capacity::profiles_degraded_by_space(&classifier);
        Self {
            classifier,
            space_limited_profiles,
            max_shard_sizes,
            nodes_with_space: BTreeMap::new(),
            cache: BTreeMap::new(),
            deferrals: BTreeMap::new(),
            work: Vec::new(),
            blocked_groups: Vec::new(),
            blocked_stripes: 0,
            survey: Survey::default(),
        }
    }

    /// Assesses a stripe with this shape. `state` is given for an individual stripe, whose former
    /// volumes are then considered.
    fn assess(
        &mut self,
        shape: StripeShape<'a>,
        stripe_bytes: u64,
        state: Option<&StripeState>,
    ) -> Assessment {
        let layout = self.classifier.input.layout;
        let shard_bytes = shape.code.shard_bytes(stripe_bytes);
        let size_class = self
            .max_shard_sizes
            .partition_point(|&max_size| max_size < shard_bytes);
        let nodes_with_space = self
            .nodes_with_space
            .entry(size_class)
            .or_insert_with(|| self.classifier.nodes_with_space(shard_bytes));
        let classify_shard = |(index, &volume): (u32, &VolumeId)| {
            let node = layout.node_of(volume).map(|node| (&node.site, node.id));
            (
                node,
                self.classifier.shard_state(
                    volume,
                    shape.persisted & (1 << index) != 0,
                    shard_bytes,
                ),
            )
        };
        let mut shards: Vec<(Option<(&SiteName, NodeId)>, ShardState<'_>)> =
            (0..32).zip(shape.volumes).map(classify_shard).collect();
        shards.sort_unstable();
        let is_readable = shards
            .iter()
            .filter(|(_, shard_state)| shard_state.is_available())
            .count()
            >= shape.code.data();
        let shard_key = |index: usize| {
            let (node, shard_state) = shards[index];
            let same_node = index > 0 && shards[index - 1].0 == node;
            (
                node.map(|(site, _)| site),
                same_node,
                node.is_some_and(|(_, id)| nodes_with_space.contains(&id)),
                shard_state,
            )
        };
        let shard_keys = (0..shards.len()).map(shard_key).collect();
        let former_volumes = state
            .map(|state| self.classifier.full_former_volumes(state))
            .filter(|former_volumes| !former_volumes.is_empty());
        let former_key = former_volumes
            .map(|former_volumes| (shape.volumes.to_vec(), shape.persisted, former_volumes));
        let key = (
            shape.profile,
            shape.code,
            size_class,
            shard_keys,
            former_key,
        );
        if let Some(assessment) = self.cache.get(&key).filter(|_| is_readable) {
            return assessment.clone();
        }
        let representative = || StripeState {
            write_id: WriteId([0; 16]),
            stripe: StripeIndex(0),
            stripe_bytes,
            code: shape.code,
            profile: shape.profile.clone(),
            volumes: shape.volumes.to_vec(),
            persisted: shape.persisted,
            former: BTreeMap::new(),
        };
        let assessment = assess_stripe(
            &state.cloned().unwrap_or_else(representative),
            &self.classifier,
        );
        if is_readable {
            self.cache.insert(key, assessment.clone());
        }
        assessment
    }

    /// Adds the assessed stripes to the survey's totals, and queues `item` if the stripes need
    /// work.
    fn record(
        &mut self,
        assessment: &Assessment,
        profile: &ProfileName,
        totals: StripeTotals,
        item: Option<(TieBreakKey, WorkTarget)>,
    ) {
        let scale_by_shards = |shard_count: usize| StripeTotals {
            shard_bytes: totals.shard_bytes.saturating_mul(shard_count as u64),
            ..totals
        };
        self.survey.by_margin.add(assessment.margin, totals);
        if assessment.below_target {
            add_totals(&mut self.survey.below_target, totals);
        }
        if !assessment.survives_site_loss {
            let profiles = &self.classifier.input.layout.profiles;
            let is_required = profiles.get(profile).is_some_and(|profile| {
                let target = profile.durability_target.failures();
                target.iter().any(|failures| failures.sites > 0)
            });
            if is_required {
                add_totals(&mut self.survey.exposed_to_site_loss, totals);
            } else {
                add_totals(&mut self.survey.without_site_target, totals);
            }
        }
        for (deferral, shard_count) in &assessment.deferrals {
            add_totals(
                self.deferrals.entry(deferral.clone()).or_default(),
                scale_by_shards(usize::from(*shard_count)),
            );
        }
        let (cause, shard_count) = match &assessment.action {
            Action::Move(cause, moves) => (*cause, moves.len()),
            Action::Unrecoverable(_) => (Cause::Repair, 0),
            Action::Nothing => return,
            Action::Wait => {
                let is_deferred_by = |predicate: fn(&Deferral) -> bool| {
                    assessment
                        .deferrals
                        .iter()
                        .any(|(deferral, _)| predicate(deferral))
                };
                let limited_by_space = assessment.below_target
                    && is_deferred_by(Deferral::lacks_destination)
                    && self.space_limited_profiles.contains(profile);
                if limited_by_space && assessment.margin == RedundancyMargin::Tolerates(0) {
                    add_totals(&mut self.survey.shortage.at_risk, totals);
                }
                let Some((tie_break, item @ WorkTarget::Group(_))) = item else {
                    return;
                };
                if limited_by_space
                    || is_deferred_by(|deferral| matches!(deferral, Deferral::Unreadable(_)))
                {
                    // Some stripes of the group may have an old copy on a former volume. That can
                    // only be determined for each stripe individually.
                    let cause = if limited_by_space {
                        Cause::Misplaced
                    } else {
                        Cause::Repair
                    };
                    self.blocked_groups
                        .push((assessment.effective_margin, cause, tie_break, item));
                    self.blocked_stripes = self.blocked_stripes.saturating_add(totals.stripes);
                }
                return;
            }
        };
        add_totals(
            self.survey.pending.entry(cause).or_default(),
            scale_by_shards(shard_count),
        );
        self.work.extend(
            item.map(|(tie_break, item)| (assessment.effective_margin, cause, tie_break, item)),
        );
    }

    fn finish(mut self) -> Survey {
        if self.blocked_stripes <= BLOCKED_STRIPES_MAX {
            self.work.append(&mut self.blocked_groups);
        }
        self.work.sort_unstable();
        self.survey.work = self
            .work
            .iter()
            .map(|&(margin, cause, _, target)| WorkItem {
                margin,
                cause,
                target,
            })
            .collect();
        self.survey.shortage.rejected_profiles =
            capacity::profiles_rejected_for_space(&self.classifier);
        self.survey.lowest_margin = self.survey.by_margin.0.keys().next().copied();
        self.survey.blocked_reasons = self
            .deferrals
            .iter()
            .map(|(deferral, totals)| self.classifier.describe_deferred_work(deferral, *totals))
            .collect();
        self.survey
    }
}

fn add_totals(total: &mut StripeTotals, totals: StripeTotals) {
    total.stripes = total.stripes.saturating_add(totals.stripes);
    total.content_bytes = total.content_bytes.saturating_add(totals.content_bytes);
    total.shard_bytes = total.shard_bytes.saturating_add(totals.shard_bytes);
}

#[cfg(test)]
#[path = "survey_tests.rs"]
mod tests;
