//! The packs that appear in the Raft logs, and the evidence on which each of them was activated.
//!
//! The evidence is captured when an activation is first appended to a log. Nothing that happens
//! later, such as a repair or another read, can therefore justify it.

use std::collections::{BTreeMap, BTreeSet};

use pacsvault_model::{
    catalog::{Command, CommitRecord, open_pack::OpenPackCommand},
    ids::{LogIndex, NodeName, ObjectKey, ProfileName, ShardIndex, StripeIndex, VolumeId, WriteId},
    origin::Principal,
    pack::{PackCommand, PackMember},
    shard::ShardId,
};

/// A pack that some log entry prepares or imports.
#[derive(Debug, Clone)]
pub struct LoggedPack {
    pub commit: CommitRecord,
    pub members: Vec<PackMember>,
    pub writer: Principal,
    /// Whether some entry activates or imports the pack.
    pub may_be_active: bool,
}

impl LoggedPack {
    /// Returns the write from which each member was copied.
    pub fn sources(&self) -> impl Iterator<Item = WriteId> {
        self.members.iter().filter_map(|member| member.source)
    }
}

/// What had happened to a shard, which its pack lists as durable, before the activation.
#[derive(Debug, Clone, Copy)]
pub struct ShardEvidence {
    pub id: ShardId,
    pub volume: VolumeId,
    /// Whether the volume had written the shard.
    pub is_written: bool,
    /// Whether the node that activated the pack had received the shard from that volume.
    pub is_read_back: bool,
}

/// One request to activate a pack.
#[derive(Debug, Clone)]
pub struct Activation {
    pub index: LogIndex,
    pub pack: LoggedPack,
    pub verifier: Principal,
    pub shards: Vec<ShardEvidence>,
    /// The profiles of the writes that the pack replaces.
    pub source_profiles: BTreeSet<ProfileName>,
    /// The older packs among those writes.
    pub source_packs: Vec<LoggedPack>,
}

#[derive(Default)]
pub(super) struct PackHistory {
    /// The packs by their catalog key, which re-encoding preserves.
    packs: BTreeMap<ObjectKey, LoggedPack>,
    /// The key and profile of every write.
    writes: BTreeMap<WriteId, (ObjectKey, ProfileName)>,
    /// The shards of packs that each node has received.
    reads: BTreeSet<(Principal, VolumeId, ShardId)>,
    /// The writes that some activation replaces.
    pub(super) released: BTreeSet<WriteId>,
    /// The activations that have not been checked yet.
    pub(super) unchecked: Vec<Activation>,
}

impl PackHistory {
    pub(super) fn by_write_id(&self, write_id: WriteId) -> Option<&LoggedPack> {
        let (key, _) = self.writes.get(&write_id)?;
        self.packs.get(key)
    }

    /// Returns whether the activation of a pack other than `pack` can have taken over `member`.
    pub(super) fn has_other_copy(&self, pack: &LoggedPack, member: &PackMember) -> bool {
        let mut competitors = self
            .packs
            .values()
            .filter(|other| other.may_be_active && other.commit.key != pack.commit.key)
            .flat_map(|other| &other.members)
            .filter(|other| other.key == member.key && other.version == member.version);
        let is_copied_from_pack = |other: &PackMember| {
            let source = other.source.and_then(|source| self.by_write_id(source));
            source.is_some_and(|source| source.commit.key == pack.commit.key)
        };
        competitors.any(|other| other.source == member.source || is_copied_from_pack(other))
    }

    pub(super) fn record_read(&mut self, node: NodeName, volume: VolumeId, shard: ShardId) {
        if self.by_write_id(shard.write_id).is_some() {
            self.reads.insert((Principal::Node(node), volume, shard));
        }
    }

    /// Records a command of the entry at `index`. `is_written` tells whether a volume has written a
    /// shard.
    pub(super) fn record_command(
        &mut self,
        index: LogIndex,
        sender: &Principal,
        command: &Command,
        is_written: &dyn Fn(VolumeId, ShardId) -> bool,
    ) {
        match command {
            Command::Commit(commit) => self.record_write(commit),
            Command::OpenPack(command) => {
                if let OpenPackCommand::Commit { commit, .. } = &**command {
                    self.record_write(commit);
                }
            }
            Command::Replace(replace) => self.record_write(&replace.commit),
            Command::Pack(command) => match &**command {
                PackCommand::Prepare { commit, manifest }
                | PackCommand::Import {
                    commit, manifest, ..
                }
                | PackCommand::Recover { commit, manifest } => {
                    self.record_write(commit);
                    let pack = LoggedPack {
                        commit: commit.clone(),
                        members: manifest.members.clone(),
                        writer: sender.clone(),
                        may_be_active: !matches!(**command, PackCommand::Prepare { .. }),
                    };
                    self.packs.entry(commit.key.clone()).or_insert(pack);
                }
                PackCommand::Activate { write_id } => {
                    self.record_activation(index, sender, *write_id, is_written);
                }
                PackCommand::Discard { .. } => {}
            },
            _ => {}
        }
    }

    fn record_write(&mut self, commit: &CommitRecord) {
        self.writes.insert(
            commit.write_id,
            (commit.key.clone(), commit.profile.clone()),
        );
    }

    fn record_activation(
        &mut self,
        index: LogIndex,
        verifier: &Principal,
        write_id: WriteId,
        is_written: &dyn Fn(VolumeId, ShardId) -> bool,
    ) {
        let Some(mut pack) = self.by_write_id(write_id).cloned() else {
            return;
        };
        pack.may_be_active = true;
        self.packs.insert(pack.commit.key.clone(), pack.clone());
        let mut shards = Vec::new();
        for (stripe, number) in pack.commit.stripes.iter().zip(0_u32..) {
            for (&volume, shard) in stripe.placement.iter().zip(0_u8..) {
                if stripe.persisted & (1 << shard) == 0 {
                    continue;
                }
                let id = ShardId {
                    write_id,
                    stripe: StripeIndex(number),
                    shard: ShardIndex(shard),
                };
                shards.push(ShardEvidence {
                    id,
                    volume,
                    is_written: is_written(volume, id),
                    is_read_back: self.reads.contains(&(verifier.clone(), volume, id)),
                });
            }
        }
        let sources: BTreeSet<WriteId> = pack.sources().collect();
        let source_profiles = sources
            .iter()
            .filter_map(|source| self.writes.get(source))
            .map(|(_, profile)| profile.clone())
            .collect();
        let source_packs = sources
            .iter()
            .filter_map(|source| self.by_write_id(*source).cloned())
            .collect();
        self.released.extend(sources);
        self.unchecked.push(Activation {
            index,
            pack,
            verifier: verifier.clone(),
            shards,
            source_profiles,
            source_packs,
        });
    }
}
