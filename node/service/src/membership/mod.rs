//! Cluster membership: how a node becomes a member, and how it keeps its registration up to date.

mod manager;
mod registration;
mod registry;

pub(crate) use manager::MembershipManager;
pub(crate) use registration::Registrar;
pub use registry::{Membership, MembershipOrigin, Registry};
