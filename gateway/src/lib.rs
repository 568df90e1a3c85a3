//! The gateway, through which modalities, PACS, viewers and S3 clients use a pacsvault cluster.
//!
//! ```text
//!   modality, PACS ───▶ dimse ────┐
//!                                 ├─▶ ingest ─▶ cluster client ─▶ nodes
//!   viewer ───────────▶ dicomweb ─┘                   ▲
//!   PACS, backup tool ▶ s3 ───────────────────────────┘
//! ```
//!
//! [`dimse`], [`dicomweb`] and [`s3`] implement the protocols and do not depend on each other. They share the
//! process state in [`gateway`] and the connection handling in [`net`].
//!
//! **Invariants.** The gateway has no persistent state, so several gateways can serve one AE title and any of them
//! can stop. It reports an instance as stored or committed only after the cluster has confirmed it. Data is stored
//! exactly as it was received. One peer never waits for another.

pub mod config;
pub mod conformance;
pub mod convert;
pub mod correction;
pub mod dicomweb;
pub mod dimse;
pub mod gateway;
pub mod ingest;
pub mod monitoring;
pub mod net;
pub mod s3;
pub mod series_index;
