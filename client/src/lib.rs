//! The full client of a pacsvault cluster, with the direct data path and the administrative APIs. Our
//! own programs use it. Most applications need only the much smaller `pacsvault-sdk`.
//!
//! Start with [`Client`]. All operations are asynchronous and need a Tokio runtime.
//!
//! [`Client`] reads, writes and searches objects. The other operations are grouped into APIs that
//! share its connection:
//!
//! | Method | Operations |
//! |---|---|
//! | [`Client::admin`] | Cluster status, drains, profiles and maintenance |
//! | [`Client::audit_log`] | Reading the audit log |
//! | [`Client::buckets`] | S3 buckets |
//! | [`Client::corrections`] | Corrections and patient merges |
//! | [`Client::governance`] | The policy, retention and approvals |
//! | [`Client::reports`] | Job reports |
//! | [`Client::verification`] | Verifying stored versions and issuing receipts |
//!
//! The [`import`] module stores many instances of a study in one write.
//! The [`feed`] module reads the changes to the studies of a tenant. [`curation`], [`jobs`], [`peers`] and
//! [`shares`] contain the procedures that the command line and the web application have in common.
//!
//! # Example
//!
//! This program stores a DICOM file.
//!
//! ```no_run
#![doc = include_str!("../examples/store_file.rs")]
//! ```
//!
//! # Modes
//!
//! With a gateway or node certificate and the cluster's keyring, the client encrypts and erasure
//! codes content itself and sends the shards to the nodes ([`Mode::Direct`]). With any other
//! certificate, or if [`Config::via_node`] is set, a node does this work ([`Mode::ViaNode`]).
//! S3-style bucket writes require direct mode.
//!
//! # Guarantees
//!
//! - A successful write is durable and has a signed receipt. If a node signed it, the client has
//!   verified it.
//! - Writes are atomic. A partial object never becomes visible.
//! - A write that may have taken effect is reported as unknown, never as failed.
//! - A read that ends without an error has returned exactly the bytes that were stored.
//!
//! # Errors
//!
//! Requests fail with a [`RequestError`]. Its [`Class`] indicates whether the request may have
//! taken effect and whether a retry can succeed. Its [`ErrorCode`], such as `PV-LEGAL-HOLD`,
//! identifies the cause. The message is for people and can change between releases. In addition to
//! the errors listed for each method, any request can fail because the cluster is unreachable or
//! the policy denies access.
//!
//! # Cancellation safety
//!
//! Dropping the future of a read or a query is always safe. If you drop the future of a change, the
//! change may still take effect, so treat the outcome as [`Class::Unknown`].
//!
//! # Generated types
//!
//! Reports, queries and settings, such as those of [`Client::governance`] and [`Client::buckets`],
//! are the generated Protobuf types in [`v1`]. The schema gains fields over time, so construct
//! these types with `..Default::default()`. Object keys, stored versions, receipts and commands are
//! validated domain types.
//!
//! # Units
//!
//! Sizes and offsets are in bytes. Timestamps are in milliseconds since the Unix epoch.

pub mod admin;
pub mod approvals;
pub mod audit;
pub mod buckets;
pub mod client;
pub mod cluster_config;
pub mod config;
mod connection;
pub mod correction;
mod credentials;
pub mod curation;
pub mod feed;
pub mod formats;
pub mod gateway;
pub mod gateway_tasks;
pub mod governance;
pub mod import;
pub mod jobs;
pub mod labels;
pub mod listing;
pub mod patients;
pub mod peers;
pub mod receipt;
pub mod recovery;
pub mod report;
pub mod shares;
pub mod status;
pub mod verify;
mod via_node;

pub use client::{Client, Mode};
pub use config::{Config, Settings};
pub use connection::{NodeResponse, target_of};
pub use pacsvault_coordinator::{GetQuery, PutHeader};
/// Reads the UIDs and the searchable attributes of DICOM files.
pub use pacsvault_dicom as dicom;
use pacsvault_imaging::storage::{content, objects};
pub use pacsvault_imaging::{
    accept::{StoreOptions, reconcile},
    identity,
    open::{
        listing::Study,
        outgoing::{self, OutgoingView},
        retrieval,
    },
    storage::{Archive, read, source, write},
};
/// The generated Protobuf types that appear in this crate's API.
pub use pacsvault_model::wire::v1;
pub use pacsvault_model::{
    catalog::command::Attribute,
    ids::{ObjectKey, Tenant, Uid, VersionNumber},
    receipt::Receipt,
    study_view::StudyView,
};
pub use pacsvault_ports::peer::{
    Class, ErrorCode, Find, FindLevel, Freshness, ListScope, RequestError,
};
pub use source::Source;
pub use write::PutOutput;
