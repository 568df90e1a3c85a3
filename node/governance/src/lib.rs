//! Enforces the access policy, writes the audit log and evaluates retention rules, in front of a node's service.
//!
//! Requests from every interface pass through [`Guard`]. Gateways, the CLI, the console and the node's own coordinator
//! only state whom they act for ([`pacsvault_ports::trail::Actor`]), so they all get the same decisions and produce the
//! same audit records. The rules themselves are in `pacsvault-authz`. The catalog enforces legal holds, retention dates,
//! the trash and two-person approval.
//!
//! **Invariants.**
//! - No information about a tenant's data is returned before the audit log has a record of the access.
//! - Such a request is authorized by a policy that a leader has confirmed within its `max_staleness_s`.
//! - A command that weakens protection enters the log only at a leader that has authenticated the requester itself.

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
pub use local::{Parts, Trust};
