//! Authorization rules and decisions for the transport, the nodes, the gateway and the CLI.
//!
//! A request must pass two checks:
//!
//! 1. The role in the caller's certificate must be allowed to send the request. The transport
//!    checks this before it reads the request body ([`certificate`]). No access policy can override
//!    this check.
//! 2. The access policy must grant the requester a [`Permission`] in the affected tenant or bucket
//!    ([`policy`]). `node/governance` checks this and records the access in the audit log.
//!
//! The declaration of each RPC, in `pacsvault_ports::peer`, names its certificate rule and its
//! permission. [`command::rule`] does the same for each catalog command. [`dimse`] decides which
//! DICOM services an application entity can use, before the gateway sends any request on that
//! entity's behalf.
//!
//! # Invariants
//!
//! Every function is pure. The caller provides the policy and the authenticated identity, and is
//! responsible for the freshness of the policy.

pub mod certificate;
pub mod command;
pub mod dimse;
mod error;
mod permission;
pub mod policy;

pub use error::Error;
pub use permission::{GrantScope, Permission};
pub use policy::Requester;
