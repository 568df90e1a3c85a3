//! Records the Raft logs of all replicas, and checks each shard deletion against the log entry that
//! it cites as its authorization.
//!
//! Entries are captured when replicas append them, and tombstones when volumes write them. Log
//! purging and segment reuse therefore cannot hide either from the check.
//!
//! # Invariants
//!
//! - The check relies on the code under test only for its storage formats and for catalog lookups
//!   of a write ID.
//! - An index may have entries from several terms, because deposed leaders leave uncommitted
//!   entries. Any of them is accepted as authorization, which avoids false positives.

use std::collections::{BTreeMap, BTreeSet};

use pacsvault_consensus::log_store::decode_log_row;
use pacsvault_model::{
    catalog::{Command, CommittedVersion, command::GovernanceCommand, open_pack::OpenPackCommand},
    ids::{
        LogIndex, NodeName, ObjectKey, ObjectScope, StripeIndex, Term, VersionNumber, VolumeId,
        WallMillis, WriteId,
    },
    layout::VolumeState,
    limits::WRITE_WINDOW_MILLIS,
    pack::{PackCommand, PackMember},
    shard::ShardId,
    wire::{Entry, Proposal},
};
use pacsvault_ports::kv::{Batch, Change};
use pacsvault_volume::format::{RECORD_MAGIC, Record, RecordBody, Tombstone};
use parking_lot::{Mutex, MutexGuard};

use self::packs::{Activation, PackHistory};

pub mod packs;

/// The deletions that a command may authorize.
#[derive(Debug, Clone, PartialEq, Eq)]
enum DeletionGrant {
    /// One version of a key, or all of its versions for `None`.
    Delete(ObjectKey, Option<VersionNumber>),
    /// The versions of a key that this write replaces, and surplus copies of its own shards as for
    /// [`DeletionGrant::Commit`].
    Put(ObjectKey, WriteId),
    /// The studies whose versions the later entries of a job may purge.
    Job(Vec<ObjectScope>),
    /// Versions that an earlier entry has moved into the trash.
    Purge,
    /// The same versions as [`DeletionGrant::Purge`], and uncommitted writes that started earlier.
    Erase,
    /// A previous encoding, and surplus copies of the new encoding as for
    /// [`DeletionGrant::Commit`].
    Replace(WriteId, WriteId),
    /// Copies of a committed write's shards that are not where its commit record places them.
    Commit(WriteId),
    /// Copies of a stripe's shards that are not where the relocation places them.
    Relocate(WriteId, StripeIndex),
    /// The writes from which this pack was copied, and surplus copies of its own shards. Also the
    /// pack itself, if none of its members still needs it.
    Activate(WriteId),
    /// A pending pack.
    Discard(WriteId),
}

#[derive(Default)]
struct HistoryState {
    /// The grants of each entry, by index and term.
    entries: BTreeMap<(LogIndex, Term), Vec<DeletionGrant>>,
    /// The latest timestamp among the entries at each index.
    times: BTreeMap<LogIndex, WallMillis>,
    replaced: BTreeSet<WriteId>,
    /// The writes that the catalog has reported as duplicates.
    duplicates: BTreeSet<WriteId>,
    /// The highest index of an entry that fences each volume.
    fenced: BTreeMap<VolumeId, LogIndex>,
    /// The highest index of an entry that unfences each volume.
    unfenced: BTreeMap<VolumeId, LogIndex>,
    /// Deletions that have passed the check. They are not checked again when compaction rewrites
    /// their tombstones.
    allowed: BTreeSet<(ShardId, LogIndex)>,
    /// The records written for each shard on each volume.
    records: BTreeMap<(VolumeId, ShardId), ShardRecords>,
    /// Volumes that lacked their shard when a member of an open pack was recovered.
    incomplete: BTreeSet<VolumeId>,
    /// Members that were recovered without all of their shards.
    incomplete_writes: BTreeSet<WriteId>,
    packs: PackHistory,
}

impl HistoryState {
    fn grants_until(&self, index: LogIndex) -> impl Iterator<Item = &DeletionGrant> {
        self.entries
            .range(..=(index, Term(u64::MAX)))
            .flat_map(|(_, entry)| entry)
    }

    fn track_packs(&mut self, index: LogIndex, entry: &Entry) {
        let records = &self.records;
        let is_written = |volume: VolumeId, shard: ShardId| {
            records
                .get(&(volume, shard))
                .is_some_and(|records| records.written > 0)
        };
        for proposal in &entry.proposals {
            for command in proposal.iter() {
                self.packs
                    .record_command(index, &proposal.origin.principal, command, &is_written);
            }
        }
    }

    /// Returns whether the entries until `index` can have put a newer version in the place of `member`.
    fn is_overwritten(&self, member: &PackMember, index: LogIndex) -> bool {
        let mut writes = BTreeSet::new();
        for grant in self.grants_until(index) {
            if let DeletionGrant::Put(key, write_id) = grant
                && *key == member.key
            {
                writes.insert(*write_id);
            }
        }
        writes.len() > member.version.0 as usize
    }

    /// Returns whether `write_id` is a pack on which no version can depend at `index`. Each member
    /// must have been deleted, or have another copy that a log entry can have put in its place.
    fn is_unused_pack(&self, write_id: WriteId, index: LogIndex) -> bool {
        let Some(pack) = self.packs.by_write_id(write_id) else {
            return false;
        };
        let is_gone = |member: &PackMember| {
            let is_deleted = self.grants_until(index).any(|grant| {
                matches!(grant, DeletionGrant::Delete(key, version)
                    if *key == member.key && version.is_none_or(|target| target == member.version))
            });
            is_deleted
                || self.is_overwritten(member, index)
                || member
                    .source
                    .is_some_and(|source| self.replaced.contains(&source))
                || self.packs.has_other_copy(pack, member)
        };
        !pack.may_be_active || pack.members.iter().all(is_gone)
    }

    /// Returns whether `grant`, of the entry at `index`, can release `write_id` as a pack or as an
    /// original of a pack.
    fn releases_for_packing(
        &self,
        grant: &DeletionGrant,
        write_id: WriteId,
        index: LogIndex,
    ) -> bool {
        match grant {
            DeletionGrant::Activate(pack_id) => {
                let pack = self.packs.by_write_id(*pack_id);
                let is_source =
                    pack.is_some_and(|pack| pack.sources().any(|source| source == write_id));
                let is_loose = self.packs.by_write_id(write_id).is_none();
                (is_source || *pack_id == write_id)
                    && (is_loose || self.is_unused_pack(write_id, index))
            }
            DeletionGrant::Discard(pack_id) => *pack_id == write_id,
            DeletionGrant::Put(..)
            | DeletionGrant::Delete(..)
            | DeletionGrant::Purge
            | DeletionGrant::Erase => self.is_unused_pack(write_id, index),
            DeletionGrant::Job(_)
            | DeletionGrant::Replace(..)
            | DeletionGrant::Commit(_)
            | DeletionGrant::Relocate(..) => false,
        }
    }

    /// Returns whether the catalog may have dropped its record of a pack or an original, because
    /// the write was released and has expired since.
    fn may_have_expired(&self, write_id: WriteId) -> bool {
        let now = self.times.values().map(|time| time.0).max().unwrap_or(0);
        (self.packs.released.contains(&write_id) || self.packs.by_write_id(write_id).is_some())
            && write_id.time().0 < now.saturating_sub(WRITE_WINDOW_MILLIS)
    }

    /// Returns whether `record` belongs to a pending pack that was discarded after `index`. Such a
    /// pack had no record at `index`, so the rule for orphans applied to its shards.
    fn is_discarded_after(&self, record: &CommittedVersion, index: LogIndex) -> bool {
        let Some(discarded_at) = deleted_at(record).filter(|deleted| *deleted > index) else {
            return false;
        };
        let discard = DeletionGrant::Discard(record.commit.write_id);
        self.entries
            .range((discarded_at, Term(0))..=(discarded_at, Term(u64::MAX)))
            .any(|(_, grants)| grants.contains(&discard))
    }

    /// Records which volumes lack a shard of a member that `command` commits.
    fn track_member(&mut self, command: &Command) {
        if let Command::OpenPack(command) = command
            && let OpenPackCommand::Commit {
                commit,
                unreachable,
            } = &**command
            && let Some(stripe) = commit.stripes.first()
        {
            let missing = stripe
                .placement
                .iter()
                .enumerate()
                .filter(|(shard, _)| (stripe.persisted | unreachable) & (1 << shard) == 0);
            self.incomplete.extend(missing.map(|(_, volume)| *volume));
            if (stripe.persisted.count_ones() as usize) < stripe.placement.len() {
                self.incomplete_writes.insert(commit.write_id);
            }
        }
    }
}

/// Records of one shard on one volume.
#[derive(Default)]
struct ShardRecords {
    written: usize,
    /// The segment and offset of each record that has a tombstone.
    tombstoned: BTreeSet<(u64, u64)>,
    /// Whether a tombstone for this shard has cited a log entry.
    deleted: bool,
}

/// The combined Raft log history of one run.
#[derive(Default)]
pub struct LogHistory(Mutex<HistoryState>);

fn grant_of(command: &Command) -> Option<DeletionGrant> {
    match command {
        Command::Put(put) => Some(DeletionGrant::Put(
            put.commit.key.clone(),
            put.commit.write_id,
        )),
        Command::Delete { key, version } => Some(DeletionGrant::Delete(key.clone(), *version)),
        Command::Governance(governance)
            if matches!(
                **governance,
                GovernanceCommand::Tick(..) | GovernanceCommand::Purge(_)
            ) =>
        {
            Some(DeletionGrant::Purge)
        }
        Command::Governance(governance)
            if matches!(
                **governance,
                GovernanceCommand::Remove(_) | GovernanceCommand::AdvanceJob(_)
            ) =>
        {
            Some(DeletionGrant::Erase)
        }
        Command::Governance(governance)
            if matches!(**governance, GovernanceCommand::StartJob { .. }) =>
        {
            let removed = |step: &Command| match step.governance()? {
                GovernanceCommand::Remove(removal) => Some(removal.study.clone()),
                _ => None,
            };
            Some(DeletionGrant::Job(
                command.steps().iter().filter_map(removed).collect(),
            ))
        }
        Command::Replace(replace) => Some(DeletionGrant::Replace(
            replace.replaces,
            replace.commit.write_id,
        )),
        Command::Commit(commit) => Some(DeletionGrant::Commit(commit.write_id)),
        Command::OpenPack(command) => match &**command {
            OpenPackCommand::Commit { commit, .. } => Some(DeletionGrant::Commit(commit.write_id)),
            OpenPackCommand::Open(_) | OpenPackCommand::Seal(_) | OpenPackCommand::Close(..) => {
                None
            }
        },
        Command::Relocate(relocate) => {
            Some(DeletionGrant::Relocate(relocate.write_id, relocate.stripe))
        }
        Command::Pack(command) => Some(match &**command {
            PackCommand::Prepare { commit, .. }
            | PackCommand::Import { commit, .. }
            | PackCommand::Recover { commit, .. } => DeletionGrant::Commit(commit.write_id),
            PackCommand::Activate { write_id } => DeletionGrant::Activate(*write_id),
            PackCommand::Discard { write_id } => DeletionGrant::Discard(*write_id),
        }),
        _ => None,
    }
}

/// Returns whether `grant` deletes or replaces the version `committed`.
fn targets_version(grant: &DeletionGrant, committed: &CommittedVersion) -> bool {
    match grant {
        DeletionGrant::Delete(key, version) => {
            committed.commit.key == *key && version.is_none_or(|target| target == committed.version)
        }
        DeletionGrant::Put(key, write_id) => {
            committed.commit.key == *key
                && committed.commit.write_id != *write_id
                && committed.settings.is_null
        }
        DeletionGrant::Job(studies) => {
            studies.contains(&ObjectScope::containing(&committed.commit.key))
        }
        DeletionGrant::Purge
        | DeletionGrant::Erase
        | DeletionGrant::Activate(_)
        | DeletionGrant::Discard(_)
        | DeletionGrant::Replace(..)
        | DeletionGrant::Commit(_)
        | DeletionGrant::Relocate(..) => false,
    }
}

fn deleted_at(committed: &CommittedVersion) -> Option<LogIndex> {
    committed.deleted.as_ref().map(|deletion| deletion.index)
}

impl LogHistory {
    fn state(&self) -> MutexGuard<'_, HistoryState> {
        self.0.lock()
    }

    /// Records the entries in a batch that a replica writes to its log.
    pub fn record_batch(&self, batch: &Batch) {
        for change in &batch.changes {
            let Change::Put(key, value) = change else {
                continue;
            };
            let Some((term, index, commands)) = decode_log_row(key, value) else {
                continue;
            };
            self.record_entry(term, index, commands.as_deref());
        }
    }

    fn record_entry(&self, term: Term, index: LogIndex, commands: Option<&[u8]>) {
        let mut state = self.state();
        if state.entries.contains_key(&(index, term)) {
            return;
        }
        let entry = commands.and_then(|bytes| Entry::decode(bytes).ok());
        if let Some(entry) = &entry {
            let time = state.times.entry(index).or_insert(entry.time);
            *time = entry.time.max(*time);
            state.track_packs(index, entry);
        }
        for command in entry
            .iter()
            .flat_map(|entry| &entry.proposals)
            .flat_map(Proposal::iter)
        {
            state.track_member(command);
            let (indexes, volume) = match command {
                Command::SetVolumeState {
                    volume,
                    state: VolumeState::Fenced,
                }
                | Command::ForceFenceVolume { volume } => (&mut state.fenced, *volume),
                Command::UnfenceVolume { volume } => (&mut state.unfenced, *volume),
                _ => continue,
            };
            let last = indexes.entry(volume).or_insert(index);
            *last = index.max(*last);
        }
        let commands = entry
            .iter()
            .flat_map(|entry| &entry.proposals)
            .flat_map(Proposal::iter);
        let grants: Vec<DeletionGrant> = commands.filter_map(grant_of).collect();
        let replaced = grants.iter().filter_map(|grant| {
            if let DeletionGrant::Replace(old, _) = grant {
                Some(*old)
            } else {
                None
            }
        });
        state.replaced.extend(replaced.collect::<Vec<_>>());
        state.entries.insert((index, term), grants);
    }

    /// Returns the volumes that lacked their shard when a member was recovered, and forgets
    /// them.
    pub fn take_incomplete_volumes(&self) -> BTreeSet<VolumeId> {
        std::mem::take(&mut self.state().incomplete)
    }

    /// Returns whether `write_id` was recovered from an open pack without all of its shards.
    pub fn is_incomplete_write(&self, write_id: WriteId) -> bool {
        self.state().incomplete_writes.contains(&write_id)
    }

    /// Returns the index of the last entry that explicitly fenced `volume`, unless a later entry
    /// unfenced it.
    pub fn fenced_by(&self, volume: VolumeId) -> Option<LogIndex> {
        let state = self.state();
        let fenced_at = state.fenced.get(&volume).copied()?;
        state
            .unfenced
            .get(&volume)
            .is_none_or(|unfenced_at| *unfenced_at < fenced_at)
            .then_some(fenced_at)
    }

    /// Returns whether any entry, committed or not, replaces `write_id` with another encoding.
    pub fn is_replaced(&self, write_id: WriteId) -> bool {
        self.state().replaced.contains(&write_id)
    }

    /// Returns whether any entry, committed or not, activates a pack that replaces `write_id`.
    pub fn is_released_by_pack(&self, write_id: WriteId) -> bool {
        self.state().packs.released.contains(&write_id)
    }

    /// Returns whether `write_id` is an encoding of a pack.
    pub fn is_pack(&self, write_id: WriteId) -> bool {
        self.member_count(write_id) > 0
    }

    /// Returns the number of members with which a pack was written, or 0 for any other write.
    pub fn member_count(&self, write_id: WriteId) -> usize {
        self.state()
            .packs
            .by_write_id(write_id)
            .map_or(0, |pack| pack.members.len())
    }

    /// Records that the bucket of `volume` has stored `shard`.
    pub fn record_upload(&self, volume: VolumeId, shard: ShardId) {
        let mut state = self.state();
        state.records.entry((volume, shard)).or_default().written += 1;
    }

    /// Records that `node` has received `shard` from `volume`.
    pub fn record_shard_read(&self, node: NodeName, volume: VolumeId, shard: ShardId) {
        self.state().packs.record_read(node, volume, shard);
    }

    /// Returns the activations that have entered a log since the previous call.
    pub fn take_activations(&self) -> Vec<Activation> {
        std::mem::take(&mut self.state().packs.unchecked)
    }

    /// Returns whether the catalog reports, or has ever reported, that a write is a duplicate.
    /// Compaction can copy its tombstones after the catalog has forgotten it.
    pub fn is_duplicate(&self, write_id: WriteId, is_reported: bool) -> bool {
        let duplicates = &mut self.state().duplicates;
        if is_reported {
            duplicates.insert(write_id);
        }
        duplicates.contains(&write_id)
    }

    /// Checks the deletions in a disk write that `volume` is about to make, and returns how many
    /// were newly checked against the log.
    ///
    /// Each deletion cites a log index, and an entry at that index must authorize it. The exception
    /// is index 0, which cites no entry. A deletion with index 0 may only remove a record of a
    /// shard that is already deleted, or of a shard for which an earlier disk write left another
    /// record on the volume.
    ///
    /// `lookup_version` looks up a write ID in the catalog. It returns `Some(None)` if the catalog
    /// has no such write. If it returns `None`, the catalog is unavailable and the deletion is not
    /// checked.
    ///
    /// # Errors
    ///
    /// Returns a description of the first unauthorized deletion.
    pub fn check_write(
        &self,
        volume: VolumeId,
        parts: &[&[u8]],
        lookup_version: impl Fn(WriteId) -> Option<Option<CommittedVersion>>,
    ) -> Result<u64, String> {
        let mut checked_count = 0;
        for (authority, shard) in self.track_records(volume, parts)? {
            if self.state().allowed.contains(&(shard, authority)) {
                continue;
            }
            let Some(committed) = lookup_version(shard.write_id) else {
                continue;
            };
            self.check_deletion(shard, authority, committed.as_ref())?;
            self.state().allowed.insert((shard, authority));
            checked_count += 1;
        }
        Ok(checked_count)
    }

    /// Counts the shard records in a disk write and checks its deletions that cite index 0. Returns
    /// the deletions that cite a log entry.
    fn track_records(
        &self,
        volume: VolumeId,
        parts: &[&[u8]],
    ) -> Result<Vec<(LogIndex, ShardId)>, String> {
        let mut state = self.state();
        let (written_shards, tombstones) = parse_records(parts);
        let mut cited_deletions = Vec::new();
        for (
            authority,
            Tombstone {
                id,
                sequence,
                offset,
            },
        ) in tombstones
        {
            let records = state.records.entry((volume, id)).or_default();
            records.tombstoned.insert((sequence, offset));
            if authority != LogIndex(0) {
                records.deleted = true;
                cited_deletions.push((authority, id));
            } else if !records.deleted && records.written <= records.tombstoned.len() {
                return Err(format!(
                    "shard {id} is deleted without citing a log entry, and no other record \
                     supersedes it"
                ));
            }
        }
        // Count new records last. A crash can persist a tombstone without the replacement record in
        // the same write, so that record must not justify the tombstone.
        for shard in written_shards {
            state.records.entry((volume, shard)).or_default().written += 1;
        }
        Ok(cited_deletions)
    }

    /// Checks that an entry at index `authority` authorizes the deletion of `shard`. `committed` is
    /// the catalog's version for the shard's write ID, if there is one.
    fn check_deletion(
        &self,
        shard: ShardId,
        authority: LogIndex,
        committed: Option<&CommittedVersion>,
    ) -> Result<(), String> {
        let state = self.state();
        let candidates = state
            .entries
            .range((authority, Term(0))..=(authority, Term(u64::MAX)));
        let authorizes = |grant: &DeletionGrant| match (grant, committed) {
            (_, Some(committed))
                if deleted_at(committed) == Some(authority)
                    && state.releases_for_packing(grant, shard.write_id, authority) =>
            {
                true
            }
            (DeletionGrant::Delete(..), Some(committed)) => {
                targets_version(grant, committed) && deleted_at(committed) == Some(authority)
            }
            (DeletionGrant::Purge | DeletionGrant::Erase, Some(committed)) => {
                let mut earlier = state.grants_until(authority);
                deleted_at(committed) == Some(authority)
                    && earlier.any(|grant| targets_version(grant, committed))
            }
            (DeletionGrant::Replace(old, _), Some(committed)) if *old == shard.write_id => {
                deleted_at(committed) == Some(authority)
            }
            (DeletionGrant::Put(..), Some(committed)) if targets_version(grant, committed) => {
                deleted_at(committed) == Some(authority)
            }
            (
                DeletionGrant::Commit(write_id)
                | DeletionGrant::Replace(_, write_id)
                | DeletionGrant::Activate(write_id)
                | DeletionGrant::Put(_, write_id),
                Some(committed),
            ) => *write_id == shard.write_id && committed.index == authority,
            (DeletionGrant::Relocate(write_id, stripe), Some(_)) => {
                (*write_id, *stripe) == (shard.write_id, shard.stripe)
            }
            (DeletionGrant::Discard(_) | DeletionGrant::Job(_), Some(_)) | (_, None) => false,
        };
        let mut entry_exists = false;
        let mut is_erasure = false;
        for (_, entry) in candidates.clone() {
            entry_exists = true;
            is_erasure |= entry.contains(&DeletionGrant::Erase);
            if entry.iter().any(authorizes) {
                return Ok(());
            }
        }
        let violation = |reason: String| {
            Err(format!(
                "shard {shard} is deleted citing log entry {authority}: {reason}"
            ))
        };
        if !entry_exists {
            return violation("no log has that entry".to_owned());
        }
        if let Some(committed) = committed
            && !state.is_discarded_after(committed, authority)
        {
            let grants = Vec::from_iter(candidates.flat_map(|(_, entry)| entry));
            return violation(format!(
                "the entry does not apply to this committed shard of {}, which was deleted at \
                 {:?}; the entry has {grants:?}",
                committed.commit.key,
                deleted_at(committed)
            ));
        }
        // The record may have expired after the node decided to delete the shard.
        if committed.is_none() && state.may_have_expired(shard.write_id) {
            return Ok(());
        }
        // The catalog had no record of this write, so its shards may be deleted only after the
        // write has expired. Cluster time is the maximum timestamp of all entries up to this index.
        let time = state
            .times
            .range(..=authority)
            .map(|(_, time)| time.0)
            .max()
            .unwrap_or(0);
        // An erasure cancels the writes to its study that have already started.
        if is_erasure && shard.write_id.time().0 <= time {
            return Ok(());
        }
        let horizon = time.saturating_sub(WRITE_WINDOW_MILLIS);
        if shard.write_id.time().0 >= horizon {
            return violation(format!("at {time} ms the write could still be committed"));
        }
        Ok(())
    }
}

/// Parses the buffers of a disk write. Returns the shards that it stores, and its tombstones with
/// the log index that each tombstone cites.
fn parse_records(parts: &[&[u8]]) -> (Vec<ShardId>, Vec<(LogIndex, Tombstone)>) {
    let mut written_shards = Vec::new();
    let mut tombstones = Vec::new();
    for (position, part) in parts.iter().enumerate() {
        if !part.starts_with(RECORD_MAGIC) {
            continue;
        }
        // A record without a payload stores and deletes nothing.
        let record = Record::decode(part).ok();
        let record = record.filter(|record| record.payload_bytes > 0);
        match record.map(|record| record.body) {
            Some(RecordBody::Shard(header)) => written_shards.push(header.id),
            Some(RecordBody::Tombstones { authority }) => {
                // The payload follows its header as a part of its own.
                let payload = parts.get(position + 1).copied().unwrap_or_default();
                tombstones
                    .extend(Tombstone::decode_all(payload).map(|tombstone| (authority, tombstone)));
            }
            Some(_) | None => {}
        }
    }
    (written_shards, tombstones)
}

#[cfg(test)]
mod tests;
