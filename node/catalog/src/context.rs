//! The log entry that a command belongs to, and the two ways in which a command can fail.

use pacsvault_model::{
    catalog::{Error, Rejection, ViewError},
    ids::{LogIndex, Term, WallMillis},
    origin::Origin,
    wire::{Invalid, v1},
};

/// Why a command goes no further: refused as its outcome, or the replica stops.
pub(crate) enum Stop {
    Refuse(Rejection),
    Fail(Error),
}

impl From<Rejection> for Stop {
    fn from(rejection: Rejection) -> Self {
        Self::Refuse(rejection)
    }
}

impl From<Error> for Stop {
    fn from(error: Error) -> Self {
        Self::Fail(error)
    }
}

impl From<Invalid> for Stop {
    fn from(invalid: Invalid) -> Self {
        Self::Fail(invalid.into())
    }
}

impl From<ViewError> for Stop {
    fn from(error: ViewError) -> Self {
        Self::Fail(error.into())
    }
}

/// The entry being applied.
#[derive(Clone, Copy)]
pub(crate) struct At<'a> {
    pub index: LogIndex,
    pub term: Term,
    /// Catalog time, this entry included.
    pub time: WallMillis,
    /// Who proposed the command.
    pub origin: &'a Origin,
    /// Who has asked for it, if the origin is a second person who approves.
    pub asked_by: Option<&'a str>,
    /// The command overrides retention in governance mode.
    pub bypasses_governance: bool,
}

impl At<'_> {
    /// What a record says that this command ended.
    pub fn deletion(&self) -> v1::Deletion {
        v1::Deletion { index: self.index.0, origin: Some(self.origin.into()) }
    }
}

pub(crate) fn not_allowed(why: impl ToString) -> Rejection {
    Rejection::NotAllowed(why.to_string())
}
