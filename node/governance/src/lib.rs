//! Enforces the access policy, writes the audit log and evaluates retention rules, in front of a
//! node's service.
//!
//! Requests from every interface pass through [`Guard`]. Gateways, the CLI, the console and the
//! node's own coordinator only state on whose behalf they act (the request's `Actor`), so they all
//! get the same decisions and produce the same audit records. The authorization rules are in
//! `pacsvault-authz`. The catalog enforces legal holds, retention dates, the trash and two-person
//! approval.
//!
//! # Invariants
//!
//! - The result of a lookup, a search or a listing of stored objects is not returned before the
//!   audit log has a record of the access.
//! - A client's request to read a tenant's data is authorized by a policy that a leader has
//!   confirmed within the last `max_staleness_s` seconds.
//! - A command that weakens protection enters the log only at a leader that has authenticated the
//!   requester itself.

mod access;
mod assessment;
mod audit;
mod buckets;
mod content;
mod context;
mod erasure;
mod error;
mod governance;
mod guard;
mod identity;
mod local;
mod maintenance;
mod patients;
mod proposals;
mod protection;
mod retention;
pub mod rules;
mod share;

pub use governance::Governance;
pub use guard::Guard;
pub use local::{GovernanceParts, TrustProvider};
