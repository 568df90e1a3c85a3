//! The catalog: the replicated state machine that stores the cluster's metadata, including object
//! versions, shard locations, the access policy and the audit log.
//!
//! [`Machine`] applies Raft log entries to an [`Overlay`] over the stored state and dispatches each
//! command to the module of its feature. The same modules define the queries, which are functions
//! of a [`View`](pacsvault_model::catalog::View). The command and result types are in
//! [`pacsvault_model::catalog`].
//!
//! # Invariants
//!
//! - Applying an entry is a function of the state and the entry. It uses no clock, randomness or
//!   I/O.
//! - An unknown command or record format is an error that stops the replica.
//! - Every rule that protects data is enforced here, for every origin, including nodes. Roles are
//!   not checked here, because the callers' authentication tokens do not enter the log.
//!
//! # Errors
//!
//! Every query fails if the stored state cannot be read or decoded. A query documents any other
//! errors that it can return.
//!
//! # Layers
//!
//! Each module depends only on modules in its own layer or a lower one, without cycles:
//!
//! | Layer | Modules |
//! |---|---|
//! | Storage | `overlay`, `keys`, `tables`, `queue`, `context`, [`state`], [`digest`] |
//! | Records | [`trash`], [`objects`], `derived`, [`studies`], [`patients`], `patient_holds`, [`audit`], `txn`, `provenance`, [`review`], [`feed`] |
//! | Rules | [`alarms`], [`sessions`], [`approval`], [`audit_batches`], [`conflicts`], [`retention`], [`rejections`], [`labels`], [`object_lock`], [`object_changes`], [`history`], [`tiering`], [`cold_rules`], [`shares`], `durability`, [`durability_floor`], `validation`, `write_quota`, [`tenant_usage`], `pack_usage`, `released`, `pending_packs` |
//! | Versions and layout | `versions`, `cluster`, [`lease`] |
//! | Operations | [`deletion`], [`erasure`], [`identity`], `restore`, [`buckets`], [`access`], [`read_limit`], [`backup`], `instance_uids`, `replacement`, `storage_quota`, `commit`, `reencode`, [`repair`], [`key_rotation`], [`packs`] |
//! | Dispatch | `command_audit`, `replay`, `machine`, [`rewind`] |

pub mod access;
pub mod alarms;
pub mod approval;
pub mod audit;
pub mod audit_batches;
mod audit_index;
pub mod audit_journal;
mod audit_segments;
pub mod backup;
pub mod buckets;
mod cluster;
pub mod cold_rules;
mod command_audit;
mod commit;
pub mod config;
pub mod conflicts;
mod context;
mod copy_queue;
pub mod deletion;
pub mod deliveries;
mod derived;
pub mod destruction;
pub mod digest;
mod durability;
pub mod durability_floor;
mod enrollment;
pub mod erasure;
mod evaluation_queue;
pub mod feed;
pub mod gateways;
pub mod history;
pub mod hosts;
pub mod identity;
mod instance_uids;
pub mod jobs;
pub mod key_rotation;
mod keys;
pub mod labels;
pub mod lease;
pub mod loss;
mod machine;
pub mod nearline;
pub mod node_keys;
pub mod object_changes;
pub mod object_lock;
pub mod objects;
pub mod open_packs;
mod overlay;
mod pack_usage;
pub mod packs;
mod patient_holds;
pub mod patients;
mod pending_packs;
pub mod pending_versions;
mod provenance;
pub mod purged_studies;
mod queue;
pub mod read_limit;
mod reencode;
pub mod rejections;
mod released;
pub mod removal;
pub mod repair;
mod replacement;
mod replay;
mod restore;
pub mod retention;
pub mod review;
pub mod rewind;
pub mod root_key;
pub mod search_terms;
pub mod sessions;
pub mod shares;
pub mod state;
mod storage_quota;
pub mod studies;
mod survivors;
mod tables;
pub mod tenant_usage;
pub mod tiering;
pub mod trash;
mod txn;
pub mod usage_history;
mod validation;
mod versions;
mod write_quota;

pub use commit::{deduplicated_since, is_deduplicated};
pub use keys::FIRST_BYTES;
pub use machine::Machine;
pub use overlay::Overlay;
pub use queue::QueuedScope;
pub use survivors::Survivors;
