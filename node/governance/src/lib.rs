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
//! - An isolated node relaxes these two rules for gateways that allow stale responses. It uses its
//!   local audit journal and its last known policy instead.
//! - A command that deletes data, weakens its protection or administers the cluster enters the log
//!   only at a leader that has authenticated the requester itself.
//! - A node certificate is accepted from the network only while its node is a member, and only for
//!   replication, repair and status requests.

mod access;
mod alarms;
mod arrival;
mod assessment;
mod audit;
mod buckets;
mod config;
mod conflicts;
mod content;
mod context;
mod emergency;
mod erasure;
mod error;
mod expiry;
mod failure_quota;
mod failure_reports;
mod failures;
mod feed;
mod forwarded;
mod gateway_reports;
mod governance;
mod guard;
mod identity;
mod isolated;
mod jobs;
mod key_rotation;
mod local;
mod maintenance;
mod members;
mod nearline;
mod node_removal;
mod patients;
mod proposals;
mod protection;
mod quarantine;
mod recent_records;
mod retention;
mod review;
mod root_key;
pub mod rules;
mod search_keys;
mod search_terms;
mod shard_access;
mod share;
mod study_view;
mod task_board;
mod uncommitted;
mod usage;
mod weak_settings;

pub use governance::Governance;
pub use guard::Guard;
pub use jobs::runner::{JobStudy, StudyEditor};
pub use local::{GovernanceParts, TrustProvider};
