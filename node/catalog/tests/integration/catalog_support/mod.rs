//! An in-memory catalog replica, and constructors for its commands. The tests of `pacsvault-repair`
//! and `pacsvault-service` also include this module.
//!
//! The test cluster has three sites with two nodes each, one volume per node, and a 4+2 profile.
#![allow(dead_code, reason = "each test crate uses only some of these helpers")]

pub mod buckets;

use std::collections::BTreeMap;

use pacsvault_catalog::{Machine, Overlay};
use pacsvault_model::batch::{Batch, Change};
use pacsvault_model::catalog::command::JoinNode;
use pacsvault_model::catalog::open_pack::{OpenPackCommand, OpenPackId, Opening};
use pacsvault_model::catalog::{
    Command, CommitRecord, CommittedVersion, Error, Outcome, Rejection, StripeRecord,
};
use pacsvault_model::encryption::{Details, Encryption, SALT_BYTES, stored_bytes};
use pacsvault_model::ids::{
    ClusterId, Digest, Incarnation, LayoutVersion, LogIndex, NodeId, ObjectKey, Term, VolumeId,
    WallMillis, WriteId,
};
use pacsvault_model::layout::profile::Code;
use pacsvault_model::layout::{DurabilityTarget, Failures, Profile, Roles};
use pacsvault_model::origin::{Origin, Principal, RequestId};
use pacsvault_model::wire::{Entry, Proposal};

/// The time at which every test starts, in milliseconds since the Unix epoch.
pub const START: u64 = 1_700_000_000_000;
pub const NODES: u8 = 6;
/// The `persisted` bit mask in which all six shards are set.
pub const ALL: u32 = 0b11_1111;

pub type State = BTreeMap<Vec<u8>, Vec<u8>>;

/// A catalog state machine with its in-memory state.
pub struct Replica {
    pub state: State,
    pub machine: Machine,
    /// The index of the last applied log entry.
    pub index: u64,
}

impl Replica {
    /// Returns a replica that has applied no entries.
    pub fn new() -> Self {
        let state = State::new();
        let machine = Machine::load(&state).expect("an empty state loads");
        Self {
            state,
            machine,
            index: 0,
        }
    }

    /// Returns a replica in which the test cluster is initialized and all nodes have joined.
    pub fn with_cluster() -> Self {
        let mut replica = Self::new();
        for outcome in replica.apply(START, cluster()) {
            assert!(!matches!(outcome, Outcome::Rejected(_)), "{outcome:?}");
        }
        replica
    }

    /// Adds the second volume of a node.
    pub fn add_spare(&mut self, node: u8) {
        let id = NodeId(u64::from(node) + 1);
        let add = Command::AddVolume {
            node: id,
            volume: spare(node),
            capacity_bytes: 1 << 40,
        };
        assert_eq!(self.apply_one(START, add), Outcome::Done);
    }

    /// Applies one entry in a batch of its own.
    pub fn apply(&mut self, time: u64, commands: Vec<Command>) -> Vec<Outcome> {
        self.try_apply(&[entry(time, commands)])
            .expect("the entry applies")
            .remove(0)
    }

    /// Applies one proposal in a batch of its own.
    pub fn propose(&mut self, time: u64, proposal: Proposal) -> Vec<Outcome> {
        self.try_apply(&[Entry {
            time: WallMillis(time),
            proposals: vec![proposal],
        }])
        .expect("the entry applies")
        .remove(0)
    }

    /// Applies one command in a batch of its own.
    pub fn apply_one(&mut self, time: u64, command: Command) -> Outcome {
        self.apply(time, vec![command]).remove(0)
    }

    /// Applies a commit that must succeed. Returns the version, and whether this commit created it.
    pub fn expect_commit(&mut self, time: u64, commit: CommitRecord) -> (CommittedVersion, bool) {
        match self.apply_one(time, Command::Commit(Box::new(commit))) {
            Outcome::Committed { version, created } => (*version, created),
            other => panic!("expected a commit: {other:?}"),
        }
    }

    /// Applies a command that must be rejected.
    pub fn expect_rejection(&mut self, time: u64, command: Command) -> Rejection {
        match self.apply_one(time, command) {
            Outcome::Rejected(rejection) => rejection,
            other => panic!("expected a rejection: {other:?}"),
        }
    }

    /// Applies several entries in one batch.
    pub fn try_apply(&mut self, entries: &[Entry]) -> Result<Vec<Vec<Outcome>>, Error> {
        let mut overlay = Overlay::new(&self.state);
        let mut outcomes = Vec::new();
        for entry in entries {
            self.index += 1;
            outcomes.push(self.machine.apply(
                &mut overlay,
                LogIndex(self.index),
                Term(3),
                entry,
            )?);
        }
        let batch = overlay.into_batch();
        self.write(batch);
        Ok(outcomes)
    }

    /// Writes a batch directly to the state, bypassing the state machine.
    pub fn write(&mut self, batch: Batch) {
        for change in batch.changes {
            match change {
                Change::Put(key, value) => drop(self.state.insert(key, value)),
                Change::Delete(key) => drop(self.state.remove(&key)),
                Change::DeleteRange(from, to) => {
                    self.state.retain(|key, _| *key < from || *key >= to)
                }
            }
        }
    }

    /// Simulates a restart by loading the state machine from the stored state.
    pub fn reload(&mut self) {
        self.machine = Machine::load(&self.state).expect("the state loads");
    }
}

/// Returns the default origin of test proposals.
pub fn origin() -> Origin {
    Origin::new(Principal::Gateway("main".to_owned()), RequestId::new(7))
}

/// Returns a log entry with one proposal that contains `commands`, or with no proposal if there are
/// none.
pub fn entry(time: u64, commands: Vec<Command>) -> Entry {
    let proposals = if commands.is_empty() {
        Vec::new()
    } else {
        vec![Proposal::new(origin(), commands)]
    };
    Entry {
        time: WallMillis(time),
        proposals,
    }
}

/// Returns the index of the log entry that deleted `version`.
pub fn deleted_at(version: &CommittedVersion) -> Option<LogIndex> {
    version.deleted.as_ref().map(|deletion| deletion.index)
}

/// Returns the ID of a node's first volume. Nodes are numbered from 0 here, while their IDs start
/// at 1.
pub fn volume(node: u8) -> VolumeId {
    VolumeId([node + 1; 16])
}

/// Returns the ID of the volume that [`Replica::add_spare`] adds to a node.
pub fn spare(node: u8) -> VolumeId {
    VolumeId([node + 101; 16])
}

/// Returns the default 4+2 profile. Its durability target is to survive the loss of any one site,
/// and its minimum durability is to survive the loss of any one node.
pub fn profile() -> Profile {
    Profile {
        name: "standard".parse().expect("the name is valid"),
        version: 1,
        code: Code::new(4, 2).expect("the code is valid"),
        durability_target: DurabilityTarget::single(Failures { sites: 1, nodes: 0 }),
        minimum_durability: DurabilityTarget::single(Failures { sites: 0, nodes: 1 }),
        media: pacsvault_model::layout::Media::Disks,
        pack_profile: None,
    }
}

/// Returns the join request of node `number`, which is in site `number % 3`.
pub fn join(number: u8) -> JoinNode {
    JoinNode {
        name: format!("node-{number}").parse().expect("the name is valid"),
        incarnation: Incarnation([number + 1; 16]),
        site: format!("site-{}", number % 3)
            .parse()
            .expect("the name is valid"),
        address: format!("10.0.0.{number}:7000"),
        roles: Roles {
            storage: true,
            voter: true,
            object_store: false,
        },
        volumes: vec![(volume(number), 1 << 40)],
        version: 1,
        key: None,
    }
}

/// Returns the ID of the pack that [`open_pack`] opens.
pub fn pack_id() -> OpenPackId {
    OpenPackId::containing(write_id_at(START, 0xAB_0000))
}

/// Returns a command that opens a pack in the study of the instance `name`.
pub fn open_pack(name: &str) -> Command {
    let opening = Opening {
        id: pack_id(),
        template: commit_record(name, "abcd", write_id_at(START, 1)),
        epochs: vec![1; NODES.into()],
    };
    OpenPackCommand::Open(opening).into()
}

/// Returns a command that commits a fully redundant member of that pack.
pub fn commit_member(name: &str, number: u8) -> Command {
    OpenPackCommand::Commit {
        commit: commit_record(name, "abcd", pack_id().member(number)),
        unreachable: 0,
    }
    .into()
}

/// Returns the command that initializes the cluster.
pub fn init() -> Command {
    let default_profile = profile().name;
    Command::InitCluster {
        cluster: ClusterId([7; 16]),
        profiles: vec![profile()],
        default_profile,
    }
}

/// Returns the commands that form the test cluster.
pub fn cluster() -> Vec<Command> {
    let mut commands = vec![init()];
    commands.extend((0..NODES).map(|node| Command::JoinNode(join(node))));
    commands
}

pub fn key(text: &str) -> ObjectKey {
    text.parse().expect("the key is valid")
}

/// Returns the ID of a write that started at `time`.
pub fn write_id_at(time: u64, number: u64) -> WriteId {
    WriteId::new(WallMillis(time), number.into())
}

/// Returns a stripe that is placed on the first volume of every node.
pub fn stripe(content_bytes: u64, persisted: u32) -> StripeRecord {
    let stripe_bytes = stored_bytes(content_bytes);
    let placement = (0..NODES).map(volume).collect();
    StripeRecord {
        stripe_bytes,
        salt: [5; SALT_BYTES],
        shard_root: Digest::of(b"root"),
        placement,
        persisted,
    }
}

/// Returns placeholder values for the decrypted details of a version.
pub fn details() -> Details {
    Details {
        digest: Digest::of(b"content"),
        document: None,
        attributes: Vec::new(),
    }
}

/// Returns placeholder encryption data. All objects in studies have the same study and series
/// attributes.
pub fn encryption(key: &ObjectKey, id: WriteId) -> Encryption {
    let shared = |level: u8| {
        let text = [&[0, 0, 0, 1][..], &[level; 60]].concat();
        key.study().map_or_else(Default::default, |_| text.into())
    };
    Encryption {
        study: shared(1),
        series: shared(2),
        ..Encryption::placeholder(id)
    }
}

/// Returns a commit record for `content` with one fully redundant stripe.
pub fn commit_record(name: &str, content: &str, id: WriteId) -> CommitRecord {
    let size_bytes = content.len() as u64;
    CommitRecord {
        write_id: id,
        key: key(name),
        size_bytes,
        content_id: Digest::of(content.as_bytes()),
        profile: profile().name,
        profile_version: 1,
        code: profile().code,
        layout: LayoutVersion(7),
        stripes: vec![stripe(size_bytes, ALL)],
        media_type: "application/dicom".to_owned(),
        encryption: encryption(&key(name), id),
        strict: false,
        coordinator: "CN=gateway-1".to_owned(),
    }
}
