//! Decides what to do about one stripe, by applying the rules of [`crate::survey`] to the states of
//! its shards.
//!
//! The decision considers three kinds of shards in order: missing shards, shards whose placement
//! violates the durability target, and shards on draining volumes. A missing shard is not rebuilt
//! while the planner still waits for it to return. The second kind is considered only if no shard
//! is missing.
//!
//! # Invariants
//!
//! - The proposed placement tolerates every failure that the current placement tolerates, except
//!   that a drain may reduce redundancy to the durability target.
//! - A move without benefit is never proposed, so the planner converges when its tasks are
//!   executed.

use std::collections::{BTreeMap, BTreeSet};

use pacsvault_model::{
    health::{Cause, RedundancyMargin, StripeState, persisted_shards},
    ids::{NodeId, ShardIndex, VolumeId},
    layout::{
        NodeState, VolumeState,
        survival::{covers, max_tolerated_failures},
    },
};

use crate::{
    destinations::{DestinationChooser, MoveProposal},
    redundancy::{covers_all, is_strictly_stronger},
    shard_state::{Deferral, ShardClassifier, ShardState},
};

/// The next action for a stripe.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Action {
    /// Write each listed shard to the volume that it is paired with.
    Move(Cause, Vec<(ShardIndex, VolumeId)>),
    /// The stripe needs no work.
    Nothing,
    /// Work is needed but deferred. `Assessment::deferrals` gives the reasons.
    Wait,
    /// The stripe cannot be recovered. The string explains why to an operator.
    Unrecoverable(String),
}

/// The health of one stripe and the action that it needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Assessment {
    /// The current redundancy margin.
    pub(super) margin: RedundancyMargin,
    /// The margin by which the work is prioritized. It is lower than `margin` if suspect nodes make
    /// a repair urgent.
    pub(super) effective_margin: RedundancyMargin,
    /// Whether the stripe misses the durability target of its profile.
    pub(super) below_target: bool,
    /// Whether the stripe remains readable after the loss of any one site.
    pub(super) survives_site_loss: bool,
    pub(super) action: Action,
    /// The reasons why some work is deferred, each with the number of shards that it affects.
    pub(super) deferrals: Vec<(Deferral, u8)>,
}

/// Computes the redundancy margin of a stripe and chooses its next action.
pub(super) fn assess_stripe(state: &StripeState, classifier: &ShardClassifier<'_>) -> Assessment {
    let layout = classifier.input.layout;
    let k = state.code.data();
    let shard_states = classifier.shard_states(state);
    let placed = persisted_shards(&state.volumes, state.persisted);
    let durability = max_tolerated_failures(&placed, k, layout);
    let margin = RedundancyMargin::from_shards(&placed, k, layout);
    let target = layout
        .profiles
        .get(&state.profile)
        .map(|profile| &profile.durability_target);
    let below_target =
        target.is_some_and(|target| !covers(&durability, target)) || durability.is_empty();
    let survives_site_loss = durability.iter().any(|failures| failures.sites > 0);
    if durability.is_empty() {
        let readable = shard_states
            .iter()
            .filter(|shard_state| shard_state.is_readable());
        let (margin, (action, deferrals)) = if readable.count() >= k {
            (
                RedundancyMargin::Tolerates(0),
                plan_repair_from_fenced(state, classifier, &shard_states),
            )
        } else {
            (margin, plan_unreadable(state, classifier, &shard_states))
        };
        return Assessment {
            margin,
            effective_margin: margin,
            below_target,
            survives_site_loss,
            action,
            deferrals,
        };
    }
    let unsuspected: Vec<_> = placed
        .iter()
        .filter(|placed_shard| {
            shard_states[usize::from(placed_shard.shard.0)] != ShardState::Suspected
        })
        .copied()
        .collect();
    let has_suspects = unsuspected.len() < placed.len();
    if margin <= RedundancyMargin::Tolerates(0) {
        pacsvault_model::sometimes!("recovery: stripe without redundancy repaired immediately");
    }
    let urgent = margin <= RedundancyMargin::Tolerates(0)
        || (has_suspects
            && RedundancyMargin::from_shards(&unsuspected, k, layout)
                <= RedundancyMargin::Tolerates(0));
    let needs_no_work = |shard_state: &ShardState| {
        matches!(shard_state, ShardState::Healthy)
            || (*shard_state == ShardState::Suspected && !urgent)
    };
    if !below_target && shard_states.iter().all(needs_no_work) {
        let nodes: BTreeSet<NodeId> = state
            .volumes
            .iter()
            .filter_map(|volume| Some(layout.node_of(*volume)?.id))
            .collect();
        let spread = if nodes.len() < state.volumes.len() && !has_suspects {
            DestinationChooser::new(state, classifier, shard_states, durability, urgent)
                .choose_to_spread()
        } else {
            None
        };
        return Assessment {
            margin,
            effective_margin: margin,
            below_target,
            survives_site_loss,
            action: spread.map_or(Action::Nothing, |proposal| {
                Action::Move(Cause::Misplaced, proposal.moves)
            }),
            deferrals: Vec::new(),
        };
    }
    let chooser = DestinationChooser::new(state, classifier, shard_states, durability, urgent);
    let mut planner = StripePlanner {
        chooser,
        below_target,
        urgent,
        deferrals: BTreeMap::new(),
    };
    let action = planner.choose_action();
    let is_repair = matches!(action, Action::Move(Cause::Repair, _));
    let effective_margin = if urgent && is_repair {
        margin.min(RedundancyMargin::Tolerates(0))
    } else {
        margin
    };
    Assessment {
        margin,
        effective_margin,
        below_target,
        survives_site_loss,
        action,
        deferrals: planner.deferrals.into_iter().collect(),
    }
}

/// Chooses the action for a stripe that has at least `k` available shards, and collects the reasons
/// for any work that it defers.
struct StripePlanner<'a> {
    chooser: DestinationChooser<'a>,
    below_target: bool,
    /// Whether one more node failure could destroy the stripe. If so, repair does not wait for
    /// single nodes to return.
    urgent: bool,
    deferrals: BTreeMap<Deferral, u8>,
}

impl StripePlanner<'_> {
    fn choose_action(&mut self) -> Action {
        self.defer_awaited_shards();
        if let Some(repair) = self
            .plan_repair()
            .filter(|proposal| !proposal.moves.is_empty())
        {
            return Action::Move(Cause::Repair, repair.moves);
        }
        let draining = self
            .chooser
            .shards_where(|shard_state| shard_state == ShardState::Draining);
        if self.below_target
            && self
                .chooser
                .shards_where(|shard_state| !shard_state.is_available())
                .is_empty()
        {
            match self.chooser.choose_to_meet_target(&draining) {
                Some(proposal) => {
                    pacsvault_model::sometimes!(
                        "recovery: move planned to meet the durability target"
                    );
                    return Action::Move(Cause::Misplaced, proposal.moves);
                }
                None => self.defer(
                    Deferral::TargetUnachievable(self.chooser.state.profile.clone()),
                    1,
                ),
            }
        }
        let should_spread = self.urgent
            && self
                .deferrals
                .keys()
                .any(|deferral| matches!(deferral, Deferral::TargetUnachievable(_)));
        if let Some(proposal) = should_spread
            .then(|| self.chooser.choose_to_meet_minimum(&draining))
            .flatten()
        {
            pacsvault_model::sometimes!("recovery: move planned to meet the minimum durability");
            return Action::Move(Cause::Misplaced, proposal.moves);
        }
        match self.plan_drain(&draining) {
            Some(proposal) => {
                pacsvault_model::sometimes!("recovery: move off a draining volume planned");
                return Action::Move(Cause::Drain, proposal.moves);
            }
            None if !draining.is_empty() => self.defer(Deferral::NoDestination, draining.len()),
            None => {}
        }
        // As a last resort, assign shards back to full volumes that used to store them. This comes
        // last because the old copies may already have been garbage collected.
        let lacks_destination = self.deferrals.keys().any(Deferral::lacks_destination);
        if let Some(proposal) = (self.below_target && lacks_destination)
            .then(|| self.chooser.choose_full_former_volumes())
            .flatten()
        {
            return Action::Move(Cause::Misplaced, proposal.moves);
        }
        if self.deferrals.is_empty() {
            Action::Nothing
        } else {
            Action::Wait
        }
    }

    fn defer_awaited_shards(&mut self) {
        for shard_state in self.chooser.shard_states.clone() {
            if let Some(outage) = shard_state.blocking_outage(self.urgent) {
                self.defer(Deferral::from_outage(outage), 1);
            }
        }
    }

    fn defer(&mut self, deferral: Deferral, shard_count: usize) {
        *self.deferrals.entry(deferral).or_default() +=
            u8::try_from(shard_count).unwrap_or(u8::MAX);
    }

    /// Plans the repair of the missing shards that are not being waited for. Returns `None` if
    /// there are none, or if no placement is acceptable.
    ///
    /// Lost shards are always rebuilt if they have destinations. Shards on nodes that may return
    /// are rebuilt only if that improves durability. If any shard moves, the shards on draining
    /// volumes move with it, provided that durability does not decrease.
    fn plan_repair(&mut self) -> Option<MoveProposal> {
        let urgent = self.urgent;
        let lost = self.chooser.shards_where(|shard_state| {
            matches!(
                shard_state,
                ShardState::FencedReadable | ShardState::Destroyed | ShardState::PresumedLost
            )
        });
        let in_place = self
            .chooser
            .shards_where(|shard_state| shard_state == ShardState::RebuildInPlace);
        let overdue = self.chooser.shards_where(|shard_state| {
            shard_state == ShardState::Overdue
                || (matches!(shard_state, ShardState::Awaited(_))
                    && shard_state.blocking_outage(urgent).is_none())
        });
        let suspected = self
            .chooser
            .shards_where(|shard_state| urgent && shard_state == ShardState::Suspected);
        if lost.is_empty() && in_place.is_empty() && overdue.is_empty() && suspected.is_empty() {
            return None;
        }
        let Some(mut best) = self
            .chooser
            .choose(&lost)
            .or_else(|| self.chooser.choose(&[]))
        else {
            self.defer(Deferral::NoDestination, lost.len() + overdue.len());
            return None;
        };
        if !lost.is_empty() && best.shards.is_empty() {
            self.defer(Deferral::NoDestination, lost.len());
        }
        if !overdue.is_empty() {
            let moving: Vec<u8> = best.shards.iter().chain(&overdue).copied().collect();
            let improves = |proposal: &MoveProposal| {
                is_strictly_stronger(
                    &proposal.pessimistic_durability,
                    &best.pessimistic_durability,
                )
            };
            let candidate = self.chooser.choose(&moving).filter(improves);
            let candidate = candidate.or_else(|| {
                self.below_target
                    .then(|| self.chooser.choose_to_meet_target(&moving))
                    .flatten()
                    .filter(improves)
            });
            let candidate = candidate.or_else(|| {
                urgent
                    .then(|| self.chooser.choose_to_meet_minimum(&moving))
                    .flatten()
                    .filter(improves)
            });
            match candidate {
                Some(candidate) => best = candidate,
                None => self.defer(Deferral::NoDestination, overdue.len()),
            }
        }
        if !suspected.is_empty() && best.pessimistic_margin <= RedundancyMargin::Tolerates(0) {
            let moving: Vec<u8> = best.shards.iter().chain(&suspected).copied().collect();
            let improves = |proposal: &MoveProposal| {
                is_strictly_stronger(
                    &proposal.pessimistic_durability,
                    &best.pessimistic_durability,
                ) && covers_all(&proposal.durability, &best.durability)
            };
            if let Some(candidate) = self.chooser.choose(&moving).filter(improves) {
                best = candidate;
            }
        }
        let draining = self
            .chooser
            .shards_where(|shard_state| shard_state == ShardState::Draining);
        if !draining.is_empty() && !best.moves.is_empty() {
            let mut moving = best.shards.clone();
            moving.extend(draining.iter().filter(|shard| !best.shards.contains(shard)));
            if let Some(candidate) = self
                .chooser
                .choose(&moving)
                .filter(|candidate| covers_all(&candidate.durability, &best.durability))
            {
                best = candidate;
            }
        }
        Some(best)
    }

    /// Plans to move all `draining` shards or, if that is impossible, the first one that can move.
    fn plan_drain(&mut self, draining: &[u8]) -> Option<MoveProposal> {
        if draining.is_empty() {
            return None;
        }
        let all_moved = self
            .chooser
            .choose(draining)
            .or_else(|| self.chooser.choose_to_meet_target(draining));
        all_moved.or_else(|| {
            draining
                .iter()
                .find_map(|&shard| self.chooser.choose(&[shard]))
        })
    }
}

/// Plans the repair of a stripe that has fewer than `k` available shards, but is readable with
/// shards on fenced volumes that their nodes still serve. The stripe depends on those disks, so the
/// plan moves as many shards as possible to other volumes.
fn plan_repair_from_fenced(
    state: &StripeState,
    classifier: &ShardClassifier<'_>,
    shard_states: &[ShardState<'_>],
) -> (Action, Vec<(Deferral, u8)>) {
    let chooser =
        DestinationChooser::new(state, classifier, shard_states.to_vec(), Vec::new(), true);
    let lost = chooser.shards_where(|shard_state| {
        matches!(
            shard_state,
            ShardState::FencedReadable | ShardState::Destroyed | ShardState::PresumedLost
        )
    });
    let candidate = (0..=lost.len())
        .rev()
        .find_map(|count| chooser.choose(&lost[..count]));
    match candidate
        .filter(|proposal| !proposal.moves.is_empty())
        .or_else(|| chooser.choose_full_former_volumes())
    {
        Some(proposal) => {
            pacsvault_model::sometimes!("recovery: move off readable fenced volumes planned");
            (Action::Move(Cause::Repair, proposal.moves), Vec::new())
        }
        None => (
            Action::Wait,
            vec![(
                Deferral::DependsOnFenced,
                u8::try_from(lost.len()).unwrap_or(u8::MAX),
            )],
        ),
    }
}

/// Chooses the action for a stripe that has fewer than `k` readable shards.
///
/// A shard that is not marked as persisted may nevertheless be intact, in whole or in part, and the
/// volumes that previously stored the missing shards may still have copies. The plan assigns
/// shards back to those volumes if that could make the stripe readable, or if the shards on
/// unavailable nodes would not be sufficient. Otherwise the stripe waits for nodes to return. It is
/// unrecoverable if all of these sources together provide fewer than `k` shards.
fn plan_unreadable(
    state: &StripeState,
    classifier: &ShardClassifier<'_>,
    shard_states: &[ShardState<'_>],
) -> (Action, Vec<(Deferral, u8)>) {
    let layout = classifier.input.layout;
    let k = state.code.data();
    let readable_count = shard_states
        .iter()
        .filter(|shard_state| shard_state.is_readable())
        .count();
    let shards = || (0_u8..).zip(shard_states).zip(&state.volumes);
    let may_return = |((shard, shard_state), _): &((u8, &ShardState<'_>), &VolumeId)| {
        shard_state.may_return() && state.persisted & (1 << shard) != 0
    };
    let mut awaited_nodes: BTreeSet<NodeId> = BTreeSet::new();
    awaited_nodes.extend(
        shards()
            .filter(may_return)
            .filter_map(|(_, volume)| Some(layout.node_of(*volume)?.id)),
    );
    let returnable_count = shards().filter(may_return).count();
    let missing = shards().filter(|entry| !entry.0.1.is_readable() && !may_return(entry));
    let may_serve = |volume: &VolumeId| {
        let not_fenced = layout
            .volumes
            .get(volume)
            .is_some_and(|record| record.state != VolumeState::Fenced);
        let is_member = layout
            .node_of(*volume)
            .is_some_and(|node| node.state != NodeState::Removed);
        not_fenced && is_member
    };
    let former_copy = |((shard, _), current): ((u8, &ShardState<'_>), &VolumeId)| {
        let reported = (state.persisted & (1 << shard) == 0).then_some(*current);
        let former = state.former.get(&ShardIndex(shard)).copied();
        let locations = reported.into_iter().chain(former).filter(may_serve);
        let volume = locations.min_by_key(|volume| !layout.is_available(*volume))?;
        Some((ShardIndex(shard), volume))
    };
    let former_copies: Vec<(ShardIndex, VolumeId)> = missing.filter_map(former_copy).collect();
    let lost_count = state.code.total() - readable_count - returnable_count;
    if readable_count + returnable_count + former_copies.len() < k {
        // A failing disk often returns read errors before its volume is fenced.
        let served = state
            .volumes
            .iter()
            .filter(|volume| classifier.is_served(**volume));
        if served.count() >= k {
            return plan_repair_from_fenced(state, classifier, shard_states);
        }
        let reason = format!(
            "{k} of {} shards are needed; {readable_count} are available, {returnable_count} may \
             come back, and {lost_count} are lost or corrupt (previous volumes may still have {} \
             of them)",
            state.code.total(),
            former_copies.len()
        );
        return (Action::Unrecoverable(reason), Vec::new());
    }
    // A copy at its current location needs no free space, so the volume only has to be available.
    let is_usable = |(shard, volume): &(ShardIndex, VolumeId)| {
        layout.is_writable(*volume)
            || (state.volumes.get(usize::from(shard.0)) == Some(volume)
                && layout.is_available(*volume))
    };
    let copies_of_unreadable_shards = shards()
        .filter(|entry| !entry.0.1.is_readable())
        .filter_map(former_copy);
    let copies_of_unreadable_shards: Vec<(ShardIndex, VolumeId)> =
        copies_of_unreadable_shards.filter(is_usable).collect();
    let copies_of_lost_shards: Vec<(ShardIndex, VolumeId)> =
        former_copies.iter().copied().filter(is_usable).collect();
    let to_restore = if readable_count + copies_of_unreadable_shards.len() >= k {
        copies_of_unreadable_shards
    } else {
        copies_of_lost_shards
    };
    if (readable_count + returnable_count < k || readable_count + to_restore.len() >= k)
        && !to_restore.is_empty()
    {
        pacsvault_model::sometimes!("recovery: unreadable stripe planned from former locations");
        return (Action::Move(Cause::Repair, to_restore), Vec::new());
    }
    awaited_nodes.extend(
        former_copies
            .iter()
            .filter_map(|(_, volume)| Some(layout.node_of(*volume)?.id)),
    );
    (
        Action::Wait,
        vec![(
            Deferral::Unreadable(awaited_nodes),
            u8::try_from(k - readable_count).unwrap_or(u8::MAX),
        )],
    )
}
