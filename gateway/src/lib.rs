//! The gateway, through which modalities, PACS, viewers and S3 clients use a pacsvault cluster.
//!
//! ```text
//!   modality, PACS ───▶ dimse ────┐
//!                                 ├─▶ ingest ─▶ cluster client ─▶ nodes
//!   viewer ───────────▶ dicomweb ─┘                   ▲
//!   HIS, RIS ─────────▶ hl7 ──────────────────────────┤
//!   PACS, backup tool ▶ s3 ───────────────────────────┘
//! ```
//!
//! [`dimse`], [`dicomweb`], [`hl7`] and the crate [`pacsvault_gateway_s3`] implement the protocols
//! and do not depend on each other. All use the connection handling in [`pacsvault_net`].
//! The DICOM and HL7 protocols also share the process state in [`gateway`].
//!
//! # Invariants
//!
//! - The gateway has no persistent state, so several gateways can serve one AE title and any of
//!   them can stop.
//! - It reports an instance as stored or committed only after the cluster has confirmed it.
//! - Data is stored exactly as it was received.
//! - A slow peer does not block other peers.

mod activity;
pub mod auth_failures;
pub mod config;
pub mod conformance;
pub mod convert;
pub mod dicomweb;
pub mod dimse;
pub mod edited_metadata;
pub mod file_checks;
pub mod frame_layout;
pub mod gateway;
pub mod hl7;
mod inflate;
pub mod ingest;
pub mod instance_index;
mod isolation;
pub mod memory_limit;
pub mod monitoring;
pub mod outage;
mod overload;
pub mod peer_binding;
mod search;
pub mod shutdown;
mod slots;
pub mod tasks;
pub mod unreadable;
mod viewers;
pub mod weak_settings;

use pacsvault_imaging::{
    open::{listing, retrieval},
    query_keys,
};
