//! The interface of the catalog: its commands, outcomes, records and query types.
//!
//! Clients and nodes share these types. The state machine that applies the commands is the
//! `pacsvault-catalog` crate, which only nodes link. [`crate::wire`] converts the types to and from
//! Protobuf.

pub mod access;
pub mod approval;
pub mod audit;
pub mod buckets;
pub mod command;
pub mod erasure;
pub mod expunge;
pub mod feed;
pub mod gateways;
pub mod history;
pub mod hosts;
pub mod identity;
pub mod jobs;
pub mod open_pack;
pub mod pack;
pub mod query;
mod record;
pub mod recovery;
pub mod removal;
pub mod reports;
pub mod retention;
pub mod review;
pub mod shares;
pub mod structure;
pub mod tiering;
pub mod trash;
pub mod view;

pub use command::{
    COMMANDS_VERSION, Command, CommitRecord, CommittedVersion, Lease, Outcome, Rejection, Relocate,
    Replace, Section, StripeRecord,
};
pub use view::{View, ViewError};

pub use crate::error::Error;
pub(crate) use record::PACK_MEDIA_TYPE;
