//! The openraft type configuration.
//!
//! # Invariants
//!
//! - Leader IDs are those of standard Raft. There is one leader per term, so a log ID is (term,
//!   index).
//! - openraft's node ID is a *replica* ID, which permanently identifies one log (see the `identity`
//!   module). [`node_of`] returns the node to which it belongs.
//! - An [`EncodedEntry`] contains an encoded entry. The leader encodes it once, and each replica
//!   decodes it once in `apply`.

use std::{cmp::Ordering, fmt, marker::PhantomData};

use bytes::Bytes;
use openraft::{
    AsyncRuntime, EntryPayload, OptionalSend, RaftTypeConfig,
    impls::{BoxedErrorSource, InlineBatch, OneshotResponder, leader_id_std},
    vote::RaftLeaderId,
};
use pacsvault_model::{
    catalog::Outcome,
    ids::{Incarnation, NodeId, NodeName, SiteName},
};
use pacsvault_ports::peer::Target;

/// A leader or candidate: (term, replica ID).
pub type LeaderId = leader_id_std::LeaderId<u64, u64>;
/// The ID of an elected leader, which is just its term.
pub type CommittedLeaderId = <LeaderId as RaftLeaderId>::Committed;
/// The ID of a log entry: (term, index).
pub type LogId = openraft::LogId<CommittedLeaderId>;
/// A vote. It is marked as committed once a quorum has granted it.
pub type Vote = openraft::Vote<LeaderId>;
pub type Payload = EntryPayload<EncodedEntry, Membership>;
pub type Entry = openraft::Entry<CommittedLeaderId, Payload>;
/// Voters and learners.
pub type Membership = openraft::Membership<u64, Member>;
/// A membership with the log ID of the entry that set it.
pub type StoredMembership = openraft::StoredMembership<CommittedLeaderId, Membership>;
/// The last log ID and the membership that a snapshot covers.
pub type SnapshotMeta = openraft::SnapshotMeta<CommittedLeaderId, Membership>;

pub fn log_id(term: u64, index: u64) -> LogId {
    LogId::new(CommittedLeaderId::new(term), index)
}

/// Returns the node to which `replica` belongs. A node's first replica uses the node ID, and later
/// ones have it in their lower 32 bits.
pub fn node_of(replica: u64) -> NodeId {
    NodeId(replica & u64::from(u32::MAX))
}

/// An encoded [`pacsvault_model::wire::Entry`], as proposed, stored, sent and applied.
#[derive(Clone, PartialEq, Eq)]
pub struct EncodedEntry(pub Bytes);

impl fmt::Debug for EncodedEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

impl fmt::Display for EncodedEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// A node in the Raft membership. It is never modified in place: a new incarnation is a new node
/// with a new ID.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// The node's address. This is only a hint: the layout's address takes precedence, and the
    /// recipient's identity is verified.
    pub address: String,
    /// The name in the node's certificate. `None` only for members created by tests.
    pub name: Option<NodeName>,
    /// The node's failure domain. `None` only for members created by tests.
    pub site: Option<SiteName>,
    /// The incarnation of the data directory to which the node ID belongs.
    pub incarnation: Incarnation,
}

impl Default for Member {
    fn default() -> Self {
        Self {
            address: String::new(),
            name: None,
            site: None,
            incarnation: Incarnation([0; 16]),
        }
    }
}

impl Member {
    /// Returns the address and name for connecting to this member.
    pub fn target(&self) -> Target {
        Target {
            address: self.address.clone(),
            name: self.name.clone(),
        }
    }
}

/// openraft's type configuration over the runtime `R`.
pub struct Types<R>(PhantomData<fn() -> R>);

impl<R> fmt::Debug for Types<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Types")
    }
}

impl<R> Clone for Types<R> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<R> Copy for Types<R> {}

impl<R> Default for Types<R> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<R> PartialEq for Types<R> {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl<R> Eq for Types<R> {}

impl<R> PartialOrd for Types<R> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<R> Ord for Types<R> {
    fn cmp(&self, _: &Self) -> Ordering {
        Ordering::Equal
    }
}

impl<R: AsyncRuntime> RaftTypeConfig for Types<R> {
    type D = EncodedEntry;
    type R = Vec<Outcome>;
    type NodeId = u64;
    type Node = Member;
    type Term = u64;
    type LeaderId = LeaderId;
    type Vote = Vote;
    type Membership = Membership;
    type MembershipEdit = openraft::ChangeMembers<u64, Member>;
    type Payload = Payload;
    type Entry = Entry;
    type AsyncRuntime = R;
    type Responder<T>
        = OneshotResponder<Self, T>
    where
        T: OptionalSend + 'static;
    type Batch<T>
        = InlineBatch<T>
    where
        T: OptionalSend + 'static;
    type ErrorSource = BoxedErrorSource;
}
