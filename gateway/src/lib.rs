//! The gateway: scanners, PACS and viewers store, find and read studies of a pacsvault cluster.
//!
//! ```text
//! modality ── DIMSE ──▶ dimse ─┐
//!                              ├─▶ ingest ─▶ client of the vault ─▶ nodes
//! viewer ──── DICOMweb ─▶ web ─┘                    ▲
//! PACS, backup tool ── S3 ──▶ s3 ───────────────────┘
//! ```
//!
//! **Invariants.** The gateway keeps nothing of its own: two or more may serve one AE title, and any of them may stop. "Stored" and
//! "committed" are said on the vault's word only. What is received is what is stored. One peer never waits for another.

pub mod classes;
pub mod config;
pub mod conformance;
pub mod convert;
pub mod correct;
pub mod dataset;
pub mod dicomweb;
pub mod dimse;
pub mod gateway;
mod https;
pub mod index;
pub mod ingest;
pub mod json;
mod lobby;
pub mod ops;
pub mod s3;
pub mod syntax;
pub mod tls;
pub mod zip;
