//! Searches for a valid order of the operations on one object.
//!
//! The search processes the start and end events of the operations in time order. It maintains a
//! frontier: the states that the object can be in, apart from those that the rules below prune.
//! Each state also lists the reads and deletes that have started but not yet taken effect in it.
//!
//! When an operation returns a result that constrains the order, the search advances each state
//! until that operation has taken effect, possibly after other operations that have started. It
//! discards the states in which this is impossible, and reports a violation if none remain. This is
//! just-in-time linearization: the search postpones ordering a write until an operation ends.
//!
//! # Pruning
//!
//! - Versions are created in numerical order, each by the put or the group of puts that
//!   [`crate::facts`] identified. The puts of a group are interchangeable, so they are only
//!   counted. The search has to choose between groups only for an unobserved version (one whose
//!   content no result shows).
//! - A read-only operation takes effect as soon as it can, because this only removes a constraint.
//! - One state subsumes another if it has a subset of the other's pending reads and a superset of
//!   its possible lookup results (see the last rule), and is otherwise equal. It then allows every
//!   order that the other state allows, so the other state is discarded.
//! - An operation with an unknown outcome takes effect only when some result requires it. It has no
//!   deadline, so delaying it never excludes an order.
//! - A delete-all (a delete that specifies no version) requires an exception to the previous rule,
//!   because it first looks up the newest live version and later deletes up to that version. The
//!   search records each result that the lookup could have had. If a delete-all has an unknown
//!   outcome or reported no versions, it may have deleted versions that no result shows. While it
//!   can still perform its lookup, the search therefore also lets puts with an unknown outcome
//!   create versions that no result requires yet.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    facts::{Creator, Facts, GroupIndex, OpIndex, UNOBSERVED_GROUP},
    history::{Call, CallResult, Operation},
    state::Versions,
    violation::{Violation, ViolationKind},
};

/// Default limit on the number of states searched for one object.
pub(crate) const STATES_MAX: u64 = 2_000_000;
/// Maximum number of versions that a delete-all removes in one atomic step. It mirrors
/// `COMMANDS_PER_ENTRY_MAX` of the Raft log.
const VERSIONS_PER_ENTRY: u32 = 512;

pub(crate) struct SearchResult {
    pub(crate) states: u64,
    pub(crate) outcome: SearchOutcome,
}

pub(crate) enum SearchOutcome {
    Linearizable,
    NotLinearizable(Box<Violation>),
    /// The search reached its state limit.
    Undecided,
}

/// The effect that an operation has on the object, or the state that it requires at some point
/// during its execution.
enum Effect {
    /// Creates this version.
    Create(u32),
    /// Requires this to be the newest live version, or no version to be live.
    ExpectNewest(Option<u32>),
    /// Requires this version to be live (`true`) or not live (`false`).
    ExpectLive(u32, bool),
    /// Requires that this version has not been created yet.
    ExpectAbsent(u32),
    /// Deletes one version. The flag is whether the version was reported as live, or `None` if the
    /// outcome is unknown.
    DeleteOne(u32, Option<bool>),
    /// Deletes all versions that exist at its lookup. Holds the versions reported as deleted, or
    /// `None` if the outcome is unknown.
    DeleteAll(Option<Vec<u32>>),
    /// Requires nothing of the order. This applies to rejected operations, non-linearizable gets,
    /// and gets and puts with an unknown outcome. A put with an unknown outcome can still create a
    /// version in `create_next_version`.
    Ignored,
}

fn effect_of(operation: &Operation, is_creator: bool) -> Effect {
    match (&operation.call, &operation.result) {
        (Call::Put { .. }, CallResult::Stored { version, .. }) if is_creator => {
            Effect::Create(*version)
        }
        (Call::Put { .. }, CallResult::Stored { version, .. }) => {
            Effect::ExpectNewest(Some(*version))
        }
        (
            Call::Get {
                version: None,
                linearizable: true,
            },
            CallResult::Found { version, .. },
        ) => Effect::ExpectNewest(Some(*version)),
        (
            Call::Get {
                version: None,
                linearizable: true,
            },
            CallResult::Missing,
        ) => Effect::ExpectNewest(None),
        (
            Call::Get {
                version: Some(_),
                linearizable: true,
            },
            CallResult::Found { version, .. },
        ) => Effect::ExpectLive(*version, true),
        (
            Call::Get {
                version: Some(version),
                linearizable: true,
            },
            CallResult::Missing,
        ) => Effect::ExpectLive(*version, false),
        (Call::Delete { version: None }, CallResult::Missing) => Effect::ExpectNewest(None),
        (
            Call::Delete {
                version: Some(version),
            },
            CallResult::Missing,
        ) => Effect::ExpectAbsent(*version),
        (
            Call::Delete {
                version: Some(version),
            },
            CallResult::Deleted { versions },
        ) => Effect::DeleteOne(*version, Some(!versions.is_empty())),
        (Call::Delete { version: None }, CallResult::Deleted { versions }) => {
            Effect::DeleteAll(Some(versions.clone()))
        }
        (
            Call::Delete {
                version: Some(version),
            },
            CallResult::Unknown,
        ) => Effect::DeleteOne(*version, None),
        (Call::Delete { version: None }, CallResult::Unknown) => Effect::DeleteAll(None),
        _ => Effect::Ignored,
    }
}

/// A delete that has not yet taken full effect.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct PendingDelete {
    op: OpIndex,
    /// For a delete-all, the possible results of its lookup in ascending order: each version that
    /// was the newest live one while the lookup could run.
    ///
    /// If the delete reported no versions, the list contains 0 if there was a time at which no
    /// version was live. The delete may have completed at that time, regardless of the versions
    /// created later.
    lookup_results: Vec<u32>,
    /// For a partly applied delete-all, the last version to delete and the last version deleted so
    /// far.
    progress: Option<(u32, u32)>,
}

/// The part of a state that must be equal for one state to subsume another. The lookup results in
/// `deletes` are an exception: `Frontier::insert` moves them to `Constraints` before it compares
/// keys.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct StateKey {
    versions: Versions,
    deletes: Vec<PendingDelete>,
    /// For each group other than `UNOBSERVED_GROUP`, how many of its puts were used to create
    /// unobserved versions, which are the versions whose content no result shows.
    unobserved_by_group: Vec<(GroupIndex, u32)>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct State {
    key: StateKey,
    /// Read-only operations in progress that have not yet taken effect, in ascending order.
    pending_reads: Vec<OpIndex>,
}

/// The part of a state that may differ when one state subsumes another. Fewer pending reads and
/// more possible lookup results allow more orders.
struct Constraints {
    pending_reads: Vec<OpIndex>,
    /// The possible lookup results of each pending delete.
    lookup_results: Vec<Vec<u32>>,
}

impl Constraints {
    /// Returns whether `self` has a subset of the pending reads of `other` and a superset of its
    /// lookup results.
    fn subsumes(&self, other: &Self) -> bool {
        let is_subset = |subset: &[u32], superset: &[u32]| {
            subset
                .iter()
                .all(|version| superset.binary_search(version).is_ok())
        };
        self.pending_reads
            .iter()
            .all(|index| other.pending_reads.binary_search(index).is_ok())
            && other
                .lookup_results
                .iter()
                .zip(&self.lookup_results)
                .all(|(subset, superset)| is_subset(subset, superset))
    }
}

/// A set of states in which no state subsumes another.
#[derive(Default)]
struct Frontier(BTreeMap<StateKey, Vec<Constraints>>);

impl Frontier {
    /// Adds `state`. Returns `false` if it is already present or subsumed.
    fn insert(&mut self, state: State) -> bool {
        let State {
            mut key,
            pending_reads,
        } = state;
        let lookup_results = key
            .deletes
            .iter_mut()
            .map(|delete| std::mem::take(&mut delete.lookup_results))
            .collect();
        let constraints = Constraints {
            pending_reads,
            lookup_results,
        };
        let same_key = self.0.entry(key).or_default();
        if same_key
            .iter()
            .any(|existing| existing.subsumes(&constraints))
        {
            return false;
        }
        same_key.retain(|existing| !constraints.subsumes(existing));
        same_key.push(constraints);
        true
    }

    fn into_states(self) -> impl Iterator<Item = State> {
        let to_state = |key: &StateKey, constraints: Constraints| {
            let mut key = key.clone();
            key.deletes
                .iter_mut()
                .zip(constraints.lookup_results)
                .for_each(|(delete, lookup_results)| delete.lookup_results = lookup_results);
            State {
                key,
                pending_reads: constraints.pending_reads,
            }
        };
        self.0.into_iter().flat_map(move |(key, same_key)| {
            same_key
                .into_iter()
                .map(|constraints| to_state(&key, constraints))
                .collect::<Vec<_>>()
        })
    }
}

/// The search has visited more than `states_max` states.
struct LimitExceeded;

/// The search for a valid order of the operations on one object.
struct Search<'f, 'a> {
    facts: &'f Facts<'a>,
    /// The effect of each operation, indexed like `Facts::operations`.
    effects: Vec<Effect>,
    /// The number of operations that have started, which are those with a lower index.
    started_count: OpIndex,
    /// Delete-alls with an unknown outcome that have ended. They can no longer perform their
    /// lookup.
    abandoned_deletes: BTreeSet<OpIndex>,
    /// The versions that are created by successful puts that have started but not yet returned.
    versions_in_progress: BTreeSet<u32>,
    /// The versions attributed to each group, in ascending order. Each of them uses up one put of
    /// the group.
    versions_by_group: BTreeMap<GroupIndex, Vec<u32>>,
    /// The observed versions, in ascending order.
    observed_versions: Vec<u32>,
    states_searched: u64,
    states_max: u64,
}

/// The start or the end of an operation. Starts sort first, so an operation that starts at the time
/// when another ends is concurrent with it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    Started,
    Ended,
}

/// Searches for a valid order, visiting at most `states_max` states.
pub(crate) fn search(facts: &Facts<'_>, states_max: u64) -> SearchResult {
    let mut search = Search::new(facts, states_max);
    let outcome = match search.run() {
        Ok(None) => SearchOutcome::Linearizable,
        Ok(Some(violation)) => SearchOutcome::NotLinearizable(Box::new(violation)),
        Err(LimitExceeded) => SearchOutcome::Undecided,
    };
    SearchResult {
        states: search.states_searched,
        outcome,
    }
}

impl<'f, 'a> Search<'f, 'a> {
    fn new(facts: &'f Facts<'a>, states_max: u64) -> Self {
        let creators: BTreeSet<OpIndex> = facts
            .creators
            .values()
            .filter_map(|creator| match creator {
                Creator::Put(index) => Some(*index),
                Creator::Group(_) => None,
            })
            .collect();
        let effects = facts
            .operations
            .iter()
            .zip(0..)
            .map(|(operation, index)| effect_of(operation, creators.contains(&index)))
            .collect();
        let mut versions_by_group: BTreeMap<GroupIndex, Vec<u32>> = BTreeMap::new();
        for (version, creator) in &facts.creators {
            if let Creator::Group(group) = creator {
                versions_by_group.entry(*group).or_default().push(*version);
            }
        }
        Self {
            facts,
            effects,
            started_count: 0,
            abandoned_deletes: BTreeSet::new(),
            versions_in_progress: BTreeSet::new(),
            versions_by_group,
            observed_versions: facts.creators.keys().copied().collect(),
            states_searched: 0,
            states_max,
        }
    }

    /// Processes all events in time order. Returns a violation for the first result that no order
    /// explains.
    fn run(&mut self) -> Result<Option<Violation>, LimitExceeded> {
        let mut events: Vec<(u64, Event, OpIndex)> = Vec::new();
        for (index, operation) in self.facts.operations.iter().enumerate() {
            events.push((operation.started, Event::Started, index));
            events.extend(operation.ended.map(|ended| (ended, Event::Ended, index)));
        }
        events.sort_unstable();
        let key = StateKey {
            versions: Versions::default(),
            deletes: Vec::new(),
            unobserved_by_group: Vec::new(),
        };
        let mut states = vec![State {
            key,
            pending_reads: Vec::new(),
        }];
        for (_, event, index) in events {
            states = match (event, &self.effects[index]) {
                (Event::Started, _) => self.start_operation(states, index),
                (Event::Ended, Effect::Ignored | Effect::DeleteOne(_, None)) => continue,
                (Event::Ended, Effect::DeleteAll(None)) => {
                    let states = self.explore(&states, None)?;
                    self.abandoned_deletes.insert(index);
                    self.normalize_all(states)
                }
                (Event::Ended, _) => {
                    let next = self.explore(&states, Some(index))?;
                    if next.is_empty() {
                        return self.explain_violation(&states, index).map(Some);
                    }
                    if let Effect::Create(version) = self.effects[index] {
                        self.versions_in_progress.remove(&version);
                    }
                    next
                }
            };
        }
        Ok(None)
    }

    /// Normalizes each state and removes the duplicate and subsumed ones.
    fn normalize_all(&self, states: Vec<State>) -> Vec<State> {
        let mut frontier = Frontier::default();
        for mut state in states {
            self.normalize(&mut state);
            frontier.insert(state);
        }
        frontier.into_states().collect()
    }

    /// Records the start of the operation at `index`. A read-only operation or a delete becomes
    /// pending in every state. A successful put that creates a version is tracked in
    /// `versions_in_progress` instead.
    fn start_operation(&mut self, mut states: Vec<State>, index: OpIndex) -> Vec<State> {
        self.started_count = index + 1;
        match &self.effects[index] {
            Effect::Ignored => return states,
            Effect::Create(version) => {
                self.versions_in_progress.insert(*version);
                return states;
            }
            Effect::DeleteOne(..) | Effect::DeleteAll(_) => {
                for state in &mut states {
                    state.key.deletes.push(PendingDelete {
                        op: index,
                        lookup_results: Vec::new(),
                        progress: None,
                    });
                }
            }
            Effect::ExpectNewest(_) | Effect::ExpectLive(..) | Effect::ExpectAbsent(_) => {
                states
                    .iter_mut()
                    .for_each(|state| state.pending_reads.push(index));
            }
        }
        self.normalize_all(states)
    }

    /// Applies every pending read that `state` satisfies, records possible lookup results, and
    /// drops deletes that can have no further effect.
    fn normalize(&self, state: &mut State) {
        let State {
            key: StateKey {
                versions, deletes, ..
            },
            pending_reads,
        } = state;
        let newest_live = versions.newest_live();
        pending_reads.retain(|index| match &self.effects[*index] {
            Effect::ExpectNewest(expected) => *expected != newest_live,
            Effect::ExpectLive(version, live) => versions.is_live(*version) != *live,
            Effect::ExpectAbsent(version) => versions.newest >= *version,
            Effect::Create(_) | Effect::DeleteOne(..) | Effect::DeleteAll(_) | Effect::Ignored => {
                false
            }
        });
        for delete in deletes.iter_mut().filter(|delete| self.can_look_up(delete)) {
            let reported_none = matches!(
                &self.effects[delete.op],
                Effect::DeleteAll(Some(reported)) if reported.is_empty()
            );
            if let Some(lookup) = newest_live.or(reported_none.then_some(0))
                && let Err(index) = delete.lookup_results.binary_search(&lookup)
            {
                delete.lookup_results.insert(index, lookup);
            }
        }
        // For a delete-all that has ended with an unknown outcome, keep a lookup result only if it
        // would delete more live versions than the preceding one.
        for delete in deletes
            .iter_mut()
            .filter(|delete| self.abandoned_deletes.contains(&delete.op))
        {
            let mut previous = 0;
            delete.lookup_results.retain(|through| {
                let differs = versions.next_live(previous, *through).is_some();
                previous = *through;
                differs
            });
        }
        deletes.retain(|delete| match &self.effects[delete.op] {
            // Drop the delete once its version is deleted. A delete that reported the version as
            // live must delete it in a step of its own, so it is kept.
            Effect::DeleteOne(version, None | Some(false)) => {
                versions.newest < *version || versions.is_live(*version)
            }
            Effect::DeleteAll(None) if !self.can_look_up(delete) => {
                let through = delete.lookup_results.last().copied().unwrap_or(0);
                versions
                    .next_live(
                        delete
                            .progress
                            .map_or(0, |(_, deleted_through)| deleted_through),
                        through,
                    )
                    .is_some()
            }
            _ => true,
        });
    }

    /// Returns whether `delete` is a delete-all that can still perform its lookup.
    fn can_look_up(&self, delete: &PendingDelete) -> bool {
        matches!(self.effects[delete.op], Effect::DeleteAll(_))
            && delete.progress.is_none()
            && !self.abandoned_deletes.contains(&delete.op)
    }

    /// Follows each path from the states in `from` until `goal` has taken effect, and returns the
    /// states in which the paths end. Paths on which `goal` cannot take effect are dropped. If
    /// there is no goal, returns all reachable states that are not subsumed.
    fn explore(
        &mut self,
        from: &[State],
        goal: Option<OpIndex>,
    ) -> Result<Vec<State>, LimitExceeded> {
        let mut found = Frontier::default();
        let mut visited = Frontier::default();
        let mut stack: Vec<State> = Vec::new();
        for state in from {
            if visited.insert(state.clone()) {
                stack.push(state.clone());
            }
        }
        while let Some(state) = stack.pop() {
            self.states_searched += 1;
            if self.states_searched > self.states_max {
                return Err(LimitExceeded);
            }
            if goal.is_none_or(|goal| self.has_taken_effect(&state, goal)) {
                found.insert(state.clone());
                if goal.is_some() {
                    continue;
                }
            }
            for mut next in self.successors(&state, goal) {
                self.normalize(&mut next);
                if visited.insert(next.clone()) {
                    stack.push(next);
                }
            }
        }
        Ok(found.into_states().collect())
    }

    fn has_taken_effect(&self, state: &State, goal: OpIndex) -> bool {
        match self.effects[goal] {
            Effect::Create(version) => state.key.versions.newest >= version,
            _ => {
                !state.pending_reads.contains(&goal)
                    && !state.key.deletes.iter().any(|delete| delete.op == goal)
            }
        }
    }

    /// Returns the states that can follow `state` in one step.
    fn successors(&self, state: &State, goal: Option<OpIndex>) -> Vec<State> {
        let mut next = self.create_next_version(state);
        let must_delete = self.versions_to_delete(state);
        for (position, delete) in state.key.deletes.iter().enumerate() {
            match &self.effects[delete.op] {
                Effect::DeleteOne(version, reported)
                    if state.key.versions.is_live(*version)
                        && (reported.is_some() || must_delete.contains(version)) =>
                {
                    let mut after = state.clone();
                    after.key.deletes.remove(position);
                    after.key.versions.delete(version - 1, *version);
                    next.push(after);
                }
                Effect::DeleteAll(reported) => {
                    let lookup_results = delete.progress.map_or_else(
                        || delete.lookup_results.clone(),
                        |(through, _)| vec![through],
                    );
                    for through in lookup_results.into_iter().filter(|through| *through > 0) {
                        next.extend(self.apply_delete_all(
                            state,
                            position,
                            through,
                            reported.as_deref(),
                            &must_delete,
                        ));
                    }
                    // The delete found nothing, or an earlier attempt had already deleted
                    // everything. Consider this case only when the delete returns, because until
                    // then it can still perform its lookup.
                    if goal == Some(delete.op) && reported.as_ref().is_some_and(Vec::is_empty) {
                        next.extend(complete_without_effect(state, position));
                    }
                }
                _ => {}
            }
        }
        next
    }

    /// Returns the versions that a pending operation may need to have deleted before it can take
    /// effect. A delete with an unknown outcome is applied only if it removes one of these
    /// versions.
    fn versions_to_delete(&self, state: &State) -> BTreeSet<u32> {
        let versions = &state.key.versions;
        let blocking_read = |index: &OpIndex| match &self.effects[*index] {
            Effect::ExpectNewest(expected) => versions
                .newest_live()
                .filter(|newest_live| *newest_live > expected.unwrap_or(0)),
            Effect::ExpectLive(version, false) => Some(*version),
            _ => None,
        };
        let blocking_delete = |delete: &PendingDelete| match &self.effects[delete.op] {
            Effect::DeleteAll(Some(reported)) if !reported.is_empty() => {
                let through = delete.lookup_results.last().copied().unwrap_or(0);
                let mut after = delete
                    .progress
                    .map_or(0, |(_, deleted_through)| deleted_through);
                loop {
                    match versions.next_live(after, through) {
                        Some(live) if reported.binary_search(&live).is_ok() => after = live,
                        other => return other,
                    }
                }
            }
            _ => None,
        };
        state
            .pending_reads
            .iter()
            .filter_map(blocking_read)
            .chain(state.key.deletes.iter().filter_map(blocking_delete))
            .collect()
    }

    /// Applies one atomic step of the delete-all at `position`, whose lookup returned `through`. A
    /// step covers at most `VERSIONS_PER_ENTRY` version numbers.
    ///
    /// If `reported` lists any version in the step, it must list exactly the live ones. If it lists
    /// none, the step may still delete live versions, because an earlier attempt of the same delete
    /// may have removed them without reporting them.
    ///
    /// Returns `None` if the step contradicts `reported`, or if the outcome is unknown and the step
    /// would delete no version in `must_delete`.
    fn apply_delete_all(
        &self,
        state: &State,
        position: usize,
        through: u32,
        reported: Option<&[u32]>,
        must_delete: &BTreeSet<u32>,
    ) -> Option<State> {
        let versions = &state.key.versions;
        let deleted_through = state.key.deletes[position]
            .progress
            .map_or(0, |(_, deleted_through)| deleted_through);
        let until = through.min(deleted_through.saturating_add(VERSIONS_PER_ENTRY));
        match reported {
            None => {
                must_delete
                    .range(deleted_through + 1..=until)
                    .find(|version| versions.is_live(**version))?;
            }
            Some(reported) => {
                let batch: Vec<u32> = reported
                    .iter()
                    .copied()
                    .filter(|version| (deleted_through + 1..=until).contains(version))
                    .collect();
                let batch_len = u32::try_from(batch.len()).ok()?;
                let matches_report = versions.count_live(deleted_through, until) == batch_len
                    && batch.iter().all(|version| versions.is_live(*version));
                let reported_beyond_lookup = reported.last().is_some_and(|last| *last > through);
                if reported_beyond_lookup || !(matches_report || batch.is_empty()) {
                    return None;
                }
            }
        }
        let mut after = state.clone();
        after.key.versions.delete(deleted_through, until);
        if until == through {
            after.key.deletes.remove(position);
        } else {
            after.key.deletes[position].progress = Some((through, until));
        }
        Some(after)
    }

    /// Returns the states in which the next version has been created.
    fn create_next_version(&self, state: &State) -> Vec<State> {
        let version = state.key.versions.newest + 1;
        if version > self.facts.highest_version {
            return Vec::new();
        }
        let mut next = state.clone();
        next.key.versions.newest = version;
        match self.facts.creators.get(&version) {
            Some(Creator::Put(index)) => {
                let is_allowed = *index < self.started_count
                    && (self.facts.operations[*index].has_definite_result()
                        || self.needs_new_version(state));
                if is_allowed { vec![next] } else { Vec::new() }
            }
            _ if !self.needs_new_version(state) => Vec::new(),
            Some(Creator::Group(group)) if self.spare_puts(state, *group) > 0 => vec![next],
            Some(Creator::Group(_)) => Vec::new(),
            None if self.spare_puts(state, UNOBSERVED_GROUP) > 0 => vec![next],
            None => {
                let candidate_groups = (UNOBSERVED_GROUP + 1..self.facts.groups.len())
                    .filter(|group| self.spare_puts(state, *group) > 0);
                candidate_groups
                    .map(|group| attribute_unobserved_version(next.clone(), group))
                    .collect()
            }
        }
    }

    /// Returns how many puts of `group` have started and have not yet been used to create a
    /// version.
    fn spare_puts(&self, state: &State, group: GroupIndex) -> usize {
        let newest = state.key.versions.newest;
        let count_created =
            |versions: &[u32]| versions.partition_point(|version| *version <= newest);
        let started_count =
            self.facts.groups[group].partition_point(|index| *index < self.started_count);
        let unobserved_counts = |from: GroupIndex| {
            state
                .key
                .unobserved_by_group
                .iter()
                .filter(move |(source, _)| *source == from)
                .map(|(_, count)| *count)
        };
        let used_count = if group == UNOBSERVED_GROUP {
            let unobserved_count = usize::try_from(newest).unwrap_or(usize::MAX)
                - count_created(&self.observed_versions);
            let from_other_groups: u32 = state
                .key
                .unobserved_by_group
                .iter()
                .map(|(_, count)| *count)
                .sum();
            unobserved_count
                .saturating_sub(usize::try_from(from_other_groups).unwrap_or(usize::MAX))
        } else {
            let attributed_count = self
                .versions_by_group
                .get(&group)
                .map_or(0, |versions| count_created(versions));
            attributed_count
                + unobserved_counts(group)
                    .map(|count| usize::try_from(count).unwrap_or(usize::MAX))
                    .sum::<usize>()
        };
        started_count.saturating_sub(used_count)
    }

    /// Returns whether there is a reason to let a put with an unknown outcome, or a put from a
    /// group, create the next version. That is the case if:
    ///
    /// - a pending read or delete requires a version that does not exist yet;
    /// - a successful put in progress creates a version higher than the next one;
    /// - a pending delete-all reported no versions; or
    /// - a delete-all with an unknown outcome can still perform its lookup.
    fn needs_new_version(&self, state: &State) -> bool {
        let newest = state.key.versions.newest;
        let read_needs_version =
            state
                .pending_reads
                .iter()
                .any(|index| match &self.effects[*index] {
                    Effect::ExpectNewest(Some(version)) | Effect::ExpectLive(version, true) => {
                        *version > newest
                    }
                    _ => false,
                });
        let delete_needs_version =
            state
                .key
                .deletes
                .iter()
                .any(|delete| match &self.effects[delete.op] {
                    Effect::DeleteOne(version, Some(_)) => *version > newest,
                    Effect::DeleteAll(Some(reported)) => {
                        reported.last().is_none_or(|last| *last > newest)
                    }
                    Effect::DeleteAll(None) => self.can_look_up(delete),
                    _ => false,
                });
        read_needs_version
            || delete_needs_version
            || self
                .versions_in_progress
                .last()
                .is_some_and(|version| *version > newest + 1)
    }

    /// Classifies the violation when no reachable state explains the result of `goal`.
    fn explain_violation(
        &mut self,
        states: &[State],
        goal: OpIndex,
    ) -> Result<Violation, LimitExceeded> {
        let reached = self.explore(states, None)?;
        let operation = self.facts.operations[goal];
        let in_all_states = |predicate: &dyn Fn(&Versions) -> bool| {
            reached.iter().all(|state| predicate(&state.key.versions))
        };
        let always_deleted = |version: u32| {
            in_all_states(&|versions| versions.newest >= version && !versions.is_live(version))
        };
        let kind = match self.effects[goal] {
            Effect::ExpectNewest(None) | Effect::ExpectLive(_, false) => ViolationKind::LostWrite,
            Effect::ExpectNewest(Some(version)) | Effect::ExpectLive(version, true)
                if always_deleted(version) =>
            {
                ViolationKind::ResurrectedDelete
            }
            Effect::ExpectNewest(Some(version)) | Effect::ExpectLive(version, true)
                if in_all_states(&|versions| versions.newest < version) =>
            {
                ViolationKind::VersionOrder
            }
            Effect::ExpectNewest(Some(_)) => ViolationKind::StaleRead,
            Effect::ExpectLive(_, true) | Effect::Create(_) | Effect::Ignored => {
                ViolationKind::VersionOrder
            }
            Effect::ExpectAbsent(_) | Effect::DeleteOne(..) | Effect::DeleteAll(_) => {
                ViolationKind::InconsistentDelete
            }
        };
        let descriptions = reached
            .iter()
            .map(|state| state.key.versions.describe())
            .collect::<BTreeSet<_>>();
        let descriptions = descriptions
            .into_iter()
            .take(3)
            .collect::<Vec<_>>()
            .join(", or ");
        let message = format!(
            "no order of operations explains the result of #{}; when it finished, {descriptions}",
            operation.number
        );
        Ok(Violation::new(
            kind,
            self.facts.key,
            message,
            self.related_operations(&reached, goal),
        ))
    }

    /// Returns the operations to include in a violation:
    ///
    /// - `goal` itself;
    /// - the put that created the version to which `goal` refers, if that put is known;
    /// - the deletes that reported that version as deleted;
    /// - the put that created the newest live version of each state, if that put is known;
    /// - the operations concurrent with `goal` that have ended and were not rejected.
    fn related_operations(&self, states: &[State], goal: OpIndex) -> Vec<&'a Operation> {
        let operation = self.facts.operations[goal];
        let mut involved = vec![operation];
        let target_version = match &self.effects[goal] {
            Effect::Create(version)
            | Effect::ExpectLive(version, _)
            | Effect::ExpectAbsent(version)
            | Effect::DeleteOne(version, _) => Some(*version),
            Effect::ExpectNewest(version) => *version,
            Effect::DeleteAll(reported) => reported
                .as_ref()
                .and_then(|reported| reported.last().copied()),
            Effect::Ignored => None,
        };
        let newest = states
            .iter()
            .filter_map(|state| state.key.versions.newest_live());
        involved.extend(
            newest
                .chain(target_version)
                .filter_map(|version| self.facts.creating_put(version)),
        );
        let deleted_target = |other: &&Operation| match (&other.call, &other.result) {
            (Call::Delete { .. }, CallResult::Deleted { versions }) => {
                target_version.is_some_and(|target_version| versions.contains(&target_version))
            }
            _ => false,
        };
        involved.extend(self.facts.operations.iter().copied().filter(deleted_target));
        let is_concurrent = |other: &&Operation| {
            let (Some(ended), Some(until)) = (other.ended, operation.ended) else {
                return false;
            };
            other.started <= until
                && ended >= operation.started
                && other.result != CallResult::Rejected
        };
        involved.extend(self.facts.operations.iter().copied().filter(is_concurrent));
        involved
    }
}

/// Completes the delete-all at `position` without effect, if one of its possible lookups leaves
/// nothing to delete.
fn complete_without_effect(state: &State, position: usize) -> Option<State> {
    let delete = &state.key.deletes[position];
    let finds_nothing = |through: &u32| state.key.versions.next_live(0, *through).is_none();
    (delete.progress.is_none() && delete.lookup_results.iter().any(finds_nothing)).then(|| {
        let mut after = state.clone();
        after.key.deletes.remove(position);
        after
    })
}

/// Uses one put of `group` to account for an unobserved version.
fn attribute_unobserved_version(mut state: State, group: GroupIndex) -> State {
    let counts = &mut state.key.unobserved_by_group;
    match counts.binary_search_by_key(&group, |(source, _)| *source) {
        Ok(index) => counts[index].1 += 1,
        Err(index) => counts.insert(index, (group, 1)),
    }
    state
}
