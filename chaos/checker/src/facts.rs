//! Deduces which put created each version of an object, and detects direct contradictions.
//!
//! Writes receive version numbers in Raft log order, and successful puts and gets return these
//! numbers. Most of the order of a history is therefore known without a search.
//!
//! A version is *observed* if a successful put or get shows its content. For each observed version,
//! this module finds the put that created it, or the group of puts that could have created it.
//!
//! # Checked properties
//!
//! - A version always has the same content and was created by exactly one put.
//! - A put creates at most one version, and a rejected put creates none.
//! - No put or get returns a version before the put that created it has started. For a delete, this
//!   is checked for the highest version that it reports.
//! - There are enough puts to account for the unobserved versions.
//! - At most one delete reports each version as deleted.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    history::{Call, CallResult, Operation, abbreviate},
    violation::{Violation, ViolationKind},
};

/// An index into [`Facts::operations`].
pub(crate) type OpIndex = usize;
/// An index into [`Facts::groups`].
pub(crate) type GroupIndex = usize;
/// The group for puts that have an unknown outcome and are not a candidate creator of any observed
/// version. They can only have created versions whose content was never observed.
pub(crate) const UNOBSERVED_GROUP: GroupIndex = 0;

/// The put that created a version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Creator {
    /// The put is known.
    Put(OpIndex),
    /// One of the puts in this group created the version.
    Group(GroupIndex),
}

/// The facts about one object that are deduced before the search.
pub(crate) struct Facts<'a> {
    pub(crate) key: &'a str,
    /// The operations on the object, ordered by start time.
    pub(crate) operations: Vec<&'a Operation>,
    /// The creator of each version whose content was observed. Any other version up to
    /// `highest_version` was created by an unidentified put.
    pub(crate) creators: BTreeMap<u32, Creator>,
    /// The highest version that must exist according to the results.
    pub(crate) highest_version: u32,
    /// Groups of puts that may have created a version, although no result identifies them as its
    /// creator. The puts in a group have the same content, except in [`UNOBSERVED_GROUP`], which
    /// contains the remaining puts with an unknown outcome.
    pub(crate) groups: Vec<Vec<OpIndex>>,
    /// The direct contradictions that were found.
    pub(crate) violations: Vec<Violation>,
    /// The content of each observed version, and one operation that observed it.
    contents: BTreeMap<u32, (&'a str, OpIndex)>,
    /// Puts that returned a write ID that belongs to no known put.
    foreign_write_id_puts: BTreeSet<OpIndex>,
}

/// Maps each write ID in the history to its put.
pub(crate) type PutsByWriteId<'a> = BTreeMap<&'a str, &'a Operation>;

/// Indexes the puts by write ID.
///
/// An ID that the caller supplied belongs to that put, regardless of the results of other puts. Any
/// other ID belongs to the first put that returned it and reported that it had created the version.
pub(crate) fn index_puts(operations: &[Operation]) -> PutsByWriteId<'_> {
    let (caller_supplied, node_assigned): (Vec<_>, Vec<_>) = operations.iter().partition(|op| {
        matches!(
            op.call,
            Call::Put {
                write_id: Some(_),
                ..
            }
        )
    });
    let mut puts_by_write_id = PutsByWriteId::new();
    for operation in caller_supplied.into_iter().chain(node_assigned) {
        if let Some(write_id) = operation.write_id() {
            puts_by_write_id.entry(write_id).or_insert(operation);
        }
    }
    puts_by_write_id
}

fn content_of(operation: &Operation) -> Option<&str> {
    match &operation.call {
        Call::Put { content, .. } => Some(content),
        Call::Get { .. } | Call::Delete { .. } => None,
    }
}

impl<'a> Facts<'a> {
    /// Analyzes the operations on `key`.
    pub(crate) fn new(
        key: &'a str,
        mut operations: Vec<&'a Operation>,
        puts_by_write_id: &PutsByWriteId<'a>,
    ) -> Self {
        operations.sort_by_key(|operation| (operation.started, operation.number));
        let mut facts = Self {
            key,
            operations,
            creators: BTreeMap::new(),
            highest_version: 0,
            groups: vec![Vec::new()],
            violations: Vec::new(),
            contents: BTreeMap::new(),
            foreign_write_id_puts: BTreeSet::new(),
        };
        facts.collect_receipts(puts_by_write_id);
        facts.collect_observations();
        facts.group_candidates();
        facts.check_version_count();
        facts.check_causality();
        facts.check_duplicate_deletes();
        facts
    }

    fn report(&mut self, kind: ViolationKind, message: String, involved: &[OpIndex]) {
        let operations: Vec<&Operation> = involved
            .iter()
            .map(|index| self.operations[*index])
            .collect();
        self.violations
            .push(Violation::new(kind, self.key, message, operations));
    }

    /// Returns the put that created `version`, if it is known.
    pub(crate) fn creating_put(&self, version: u32) -> Option<&'a Operation> {
        match self.creators.get(&version)? {
            Creator::Put(index) => Some(self.operations[*index]),
            Creator::Group(_) => None,
        }
    }

    /// Returns a lower bound on the time at which `version` was created: the earliest start of the
    /// puts that could have created it, or 0 if there are none.
    pub(crate) fn earliest_creation(&self, version: u32) -> u64 {
        let earliest_start = |group: &Vec<OpIndex>| {
            group
                .iter()
                .map(|index| self.operations[*index].started)
                .min()
        };
        match self.creators.get(&version) {
            Some(Creator::Put(index)) => self.operations[*index].started,
            Some(Creator::Group(group)) => earliest_start(&self.groups[*group]).unwrap_or(0),
            None => self
                .groups
                .iter()
                .filter_map(earliest_start)
                .min()
                .unwrap_or(0),
        }
    }

    /// Attributes versions to puts, using the write ID and version that each successful put
    /// returned.
    fn collect_receipts(&mut self, puts_by_write_id: &PutsByWriteId<'a>) {
        let index_by_number: BTreeMap<u64, OpIndex> = self
            .operations
            .iter()
            .zip(0..)
            .map(|(op, index)| (op.number, index))
            .collect();
        let mut version_by_put: BTreeMap<OpIndex, (u32, OpIndex)> = BTreeMap::new();
        let mut foreign_write_ids: BTreeMap<&str, (u32, OpIndex)> = BTreeMap::new();
        for index in 0..self.operations.len() {
            let operation = self.operations[index];
            let (
                CallResult::Stored {
                    version,
                    write_id,
                    created,
                },
                Call::Put { content, .. },
            ) = (&operation.result, &operation.call)
            else {
                continue;
            };
            self.highest_version = self.highest_version.max(*version);
            self.record_content(*version, content, index);
            let creator = puts_by_write_id.get(write_id.as_str());
            if *created && creator.is_none_or(|creator| creator.number != operation.number) {
                self.report(
                    ViolationKind::WrongRecord,
                    format!(
                        "a put reported that it created a version, but returned the ID of write \
                         {write_id}"
                    ),
                    &[index],
                );
            }
            let Some(creator) = creator else {
                // Either the version has since been re-encoded under a new write ID, or a node
                // performed the write and never reported its ID.
                self.foreign_write_id_puts.insert(index);
                let (other_version, earlier_index) = *foreign_write_ids
                    .entry(write_id.as_str())
                    .or_insert((*version, index));
                if other_version != *version {
                    let message = format!(
                        "write {write_id} was reported as both version {other_version} and \
                         version {version}"
                    );
                    self.report(
                        ViolationKind::DuplicateWrite,
                        message,
                        &[index, earlier_index],
                    );
                }
                continue;
            };
            let Some(creator_index) = index_by_number.get(&creator.number).copied() else {
                let message = format!(
                    "a put of {} returned the record of {}",
                    self.key, creator.key
                );
                self.violations.push(Violation::new(
                    ViolationKind::WrongRecord,
                    self.key,
                    message,
                    [operation, *creator],
                ));
                continue;
            };
            self.record_receipt(index, *version, creator_index, &mut version_by_put);
        }
    }

    /// Records that the result of the put at `index` names the put at `creator_index` as the
    /// creator of `version`.
    ///
    /// `version_by_put` maps each creating put to its version and to the operation that last
    /// reported that version.
    fn record_receipt(
        &mut self,
        index: OpIndex,
        version: u32,
        creator_index: OpIndex,
        version_by_put: &mut BTreeMap<OpIndex, (u32, OpIndex)>,
    ) {
        let creator = self.operations[creator_index];
        if content_of(creator) != content_of(self.operations[index]) {
            self.report(
                ViolationKind::WrongRecord,
                "a put returned the record of different content".to_owned(),
                &[index, creator_index],
            );
        }
        if creator.result == CallResult::Rejected {
            let message =
                format!("version {version} comes from a write that was reported as rejected");
            self.report(
                ViolationKind::RejectedWriteVisible,
                message,
                &[index, creator_index],
            );
        }
        match self.creators.insert(version, Creator::Put(creator_index)) {
            Some(Creator::Put(other_index)) if other_index != creator_index => {
                let message = format!("version {version} was attributed to two different writes");
                self.report(
                    ViolationKind::VersionReused,
                    message,
                    &[index, creator_index, other_index],
                );
            }
            _ => {}
        }
        match version_by_put.insert(creator_index, (version, index)) {
            Some((other_version, earlier_index)) if other_version != version => {
                let message = format!(
                    "one write was reported as both version {other_version} and version {version}"
                );
                self.report(
                    ViolationKind::DuplicateWrite,
                    message,
                    &[index, creator_index, earlier_index],
                );
            }
            _ => {}
        }
    }

    /// Records that the operation at `index` observed `content` for `version`, and reports a
    /// conflict with an earlier observation.
    fn record_content(&mut self, version: u32, content: &'a str, index: OpIndex) {
        let (known_content, earlier_index) =
            *self.contents.entry(version).or_insert((content, index));
        if known_content != content {
            let message = format!(
                "version {version} had two different digests, {} and {}",
                abbreviate(known_content),
                abbreviate(content)
            );
            self.report(
                ViolationKind::VersionReused,
                message,
                &[earlier_index, index],
            );
        }
    }

    /// Records the content that gets returned, and raises `highest_version` to cover the results of
    /// gets and deletes.
    fn collect_observations(&mut self) {
        for index in 0..self.operations.len() {
            match &self.operations[index].result {
                CallResult::Found { version, content } => {
                    self.highest_version = self.highest_version.max(*version);
                    self.record_content(*version, content, index);
                }
                CallResult::Deleted { versions } => {
                    let requested = match self.operations[index].call {
                        Call::Delete { version } => version,
                        Call::Put { .. } | Call::Get { .. } => None,
                    };
                    let highest_deleted = versions.last().copied().max(requested);
                    self.highest_version = self.highest_version.max(highest_deleted.unwrap_or(0));
                }
                CallResult::Stored { .. }
                | CallResult::Missing
                | CallResult::Rejected
                | CallResult::Unknown => {}
            }
        }
    }

    /// For each observed version without a known creator, finds the puts that could have created
    /// it.
    fn group_candidates(&mut self) {
        let attributed: BTreeSet<OpIndex> = self
            .creators
            .values()
            .filter_map(|creator| put_index(*creator))
            .collect();
        let mut candidates: BTreeMap<&str, Vec<OpIndex>> = BTreeMap::new();
        for (index, operation) in self
            .operations
            .iter()
            .enumerate()
            .filter(|(index, _)| !attributed.contains(index))
        {
            // A put that returned an unknown write ID may itself have created the version that it
            // returned, because re-encoding gives a version a new write ID. Such a put becomes a
            // candidate for every unattributed version with its content.
            let is_candidate = operation.result == CallResult::Unknown
                || self.foreign_write_id_puts.contains(&index);
            if let Some(content) = content_of(operation).filter(|_| is_candidate) {
                candidates.entry(content).or_default().push(index);
            }
        }
        let mut unattributed: BTreeMap<&str, Vec<(u32, OpIndex)>> = BTreeMap::new();
        for (version, (content, index)) in &self.contents {
            if !self.creators.contains_key(version) {
                unattributed
                    .entry(content)
                    .or_default()
                    .push((*version, *index));
            }
        }
        for (content, versions) in unattributed {
            let puts = candidates.remove(content).unwrap_or_default();
            if puts.len() < versions.len() {
                self.report_unexplained_version(content, &versions, &puts);
            }
            self.groups.push(puts);
            let group = Creator::Group(self.groups.len() - 1);
            self.creators
                .extend(versions.into_iter().map(|(version, _)| (version, group)));
        }
        let has_unknown_outcome =
            |index: &OpIndex| self.operations[*index].result == CallResult::Unknown;
        let mut unobserved: Vec<OpIndex> = candidates
            .into_values()
            .flatten()
            .filter(has_unknown_outcome)
            .collect();
        unobserved.sort_unstable();
        self.groups[UNOBSERVED_GROUP] = unobserved;
    }

    /// Reports that more versions with this content were observed than `puts` can have created.
    fn report_unexplained_version(
        &mut self,
        content: &str,
        versions: &[(u32, OpIndex)],
        puts: &[OpIndex],
    ) {
        let (version, observer) = versions[puts.len()];
        let puts_with = |predicate: fn(&CallResult) -> bool| {
            let is_match = |operation: &&Operation| {
                content_of(operation) == Some(content) && predicate(&operation.result)
            };
            (0..self.operations.len())
                .filter(|index| is_match(&self.operations[*index]))
                .collect::<Vec<_>>()
        };
        let rejected = puts_with(|result| *result == CallResult::Rejected);
        let not_rejected =
            puts_with(|result| matches!(result, CallResult::Stored { .. } | CallResult::Unknown));
        let (kind, message, others) = if !rejected.is_empty() {
            (
                ViolationKind::RejectedWriteVisible,
                "comes from a write that was reported as rejected",
                rejected,
            )
        } else if !not_rejected.is_empty() {
            (
                ViolationKind::DuplicateWrite,
                "comes from a write that already created another version",
                not_rejected,
            )
        } else {
            (
                ViolationKind::UnexpectedContent,
                "has content that no client wrote to this key",
                Vec::new(),
            )
        };
        let involved: Vec<OpIndex> = others
            .into_iter()
            .chain([observer])
            .chain(versions.iter().map(|(_, index)| *index))
            .collect();
        self.report(kind, format!("version {version} {message}"), &involved);
    }

    /// Checks that, after the observed versions are accounted for, enough puts remain in `groups`
    /// to have created the unobserved versions up to `highest_version`.
    fn check_version_count(&mut self) {
        let grouped_count = self
            .creators
            .values()
            .filter(|creator| put_index(**creator).is_none())
            .count();
        let unobserved_count = usize::try_from(self.highest_version)
            .unwrap_or(usize::MAX)
            .saturating_sub(self.creators.len());
        let spare_puts = self
            .groups
            .iter()
            .map(Vec::len)
            .sum::<usize>()
            .saturating_sub(grouped_count);
        if unobserved_count > spare_puts {
            let observers: Vec<OpIndex> = (0..self.operations.len())
                .filter(|index| self.reported_version(*index) == Some(self.highest_version))
                .collect();
            let message = format!(
                "version {} was returned and {unobserved_count} versions up to it were never \
                 observed, but only {spare_puts} puts with unknown outcome could have created them",
                self.highest_version
            );
            self.report(ViolationKind::VersionOrder, message, &observers);
        }
    }

    /// Returns the highest version that the result of the operation at `index` contains.
    fn reported_version(&self, index: OpIndex) -> Option<u32> {
        match &self.operations[index].result {
            CallResult::Stored { version, .. } | CallResult::Found { version, .. } => {
                Some(*version)
            }
            CallResult::Deleted { versions } => versions.last().copied(),
            CallResult::Missing | CallResult::Rejected | CallResult::Unknown => None,
        }
    }

    /// Checks that no operation ended before the start of the put that created the highest version
    /// in its result.
    fn check_causality(&mut self) {
        for index in 0..self.operations.len() {
            let (Some(version), Some(ended)) =
                (self.reported_version(index), self.operations[index].ended)
            else {
                continue;
            };
            if ended < self.earliest_creation(version) {
                let creator_indexes: Vec<OpIndex> = match self.creators.get(&version) {
                    Some(Creator::Put(creator_index)) => vec![*creator_index],
                    Some(Creator::Group(group)) => self.groups[*group].clone(),
                    None => Vec::new(),
                };
                let involved: Vec<OpIndex> = creator_indexes.into_iter().chain([index]).collect();
                let message = format!(
                    "version {version} was observed before the put that created it started"
                );
                self.report(ViolationKind::ReadBeforeWrite, message, &involved);
            }
        }
    }

    /// Checks that at most one delete reported each version as deleted.
    fn check_duplicate_deletes(&mut self) {
        let mut deleted_by: BTreeMap<u32, OpIndex> = BTreeMap::new();
        for index in 0..self.operations.len() {
            let CallResult::Deleted { versions } = &self.operations[index].result else {
                continue;
            };
            for version in versions {
                if let Some(earlier_index) = deleted_by.insert(*version, index) {
                    let message =
                        format!("two deletes both reported that they deleted version {version}");
                    self.report(
                        ViolationKind::InconsistentDelete,
                        message,
                        &[earlier_index, index],
                    );
                }
            }
        }
    }
}

fn put_index(creator: Creator) -> Option<OpIndex> {
    match creator {
        Creator::Put(index) => Some(index),
        Creator::Group(_) => None,
    }
}
