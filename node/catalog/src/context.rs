//! The context in which a command is applied, and the two ways in which a command can fail.

use pacsvault_model::{
    catalog::{Error, Rejection, ViewError, open_pack::OpenPackId},
    ids::{LogIndex, Term, WallMillis},
    origin::{Origin, Principal},
    wire::{InvalidField, v1},
};

/// The reason why a command was not applied.
pub(crate) enum CommandError {
    /// The command is rejected. This is a normal outcome, which is returned to the proposer.
    Rejected(Rejection),
    /// The replica cannot continue and must stop.
    Fatal(Error),
}

impl From<Rejection> for CommandError {
    fn from(rejection: Rejection) -> Self {
        Self::Rejected(rejection)
    }
}

impl From<Error> for CommandError {
    fn from(error: Error) -> Self {
        Self::Fatal(error)
    }
}

impl From<InvalidField> for CommandError {
    fn from(invalid: InvalidField) -> Self {
        Self::Fatal(invalid.into())
    }
}

impl From<ViewError> for CommandError {
    fn from(error: ViewError) -> Self {
        Self::Fatal(error.into())
    }
}

/// The log position, time and origin of the command being applied.
#[derive(Clone, Copy)]
pub(crate) struct CommandContext<'a> {
    pub index: LogIndex,
    pub term: Term,
    /// Catalog time after taking this entry's timestamp into account.
    pub time: WallMillis,
    /// The caller that proposed the command.
    pub origin: &'a Origin,
    /// The original requester, if the command runs under two-person approval. `origin` is then the
    /// approver.
    pub requested_by: Option<&'a str>,
    /// Whether the command overrides Object Lock retention in governance mode.
    pub bypasses_governance: bool,
    /// Whether the caller lacks the permission to replace the content of an object in a study.
    pub forbids_replacement: bool,
    /// Whether the command comes from the review list (see `crate::replay`).
    pub is_replay: bool,
    /// The open pack of which the caller claims to be the writer.
    pub open_pack: Option<OpenPackId>,
    /// Set if the command commits a member of that pack. See `crate::open_packs::Member::unreachable`.
    pub member_unreachable: Option<u32>,
    /// Set if a rewind to this time has undone that member, which must then be listed for review.
    pub member_rewound_to: Option<WallMillis>,
}

impl<'a> CommandContext<'a> {
    pub fn new(index: LogIndex, term: Term, time: WallMillis, origin: &'a Origin) -> Self {
        Self {
            index,
            term,
            time,
            origin,
            requested_by: None,
            bypasses_governance: false,
            forbids_replacement: false,
            is_replay: false,
            open_pack: None,
            member_unreachable: None,
            member_rewound_to: None,
        }
    }

    /// Returns whether the command may already have been acknowledged, so that it is too late to refuse it
    /// because of its sender, a quota or its durability.
    pub fn is_acknowledged(&self) -> bool {
        self.is_replay || self.member_unreachable.is_some()
    }

    /// Returns whether a node has proposed the command in its own name.
    pub fn is_from_node(&self) -> bool {
        matches!(self.origin.principal, Principal::Node(_)) && self.origin.on_behalf_of.is_empty()
    }

    /// Returns the marker for a version record that this command deletes or replaces.
    pub fn deletion(&self) -> v1::Deletion {
        v1::Deletion {
            index: self.index.0,
            origin: Some((&self.origin.without_source()).into()),
        }
    }
}

pub(crate) fn not_allowed(reason: impl ToString) -> Rejection {
    Rejection::NotAllowed(reason.to_string())
}
