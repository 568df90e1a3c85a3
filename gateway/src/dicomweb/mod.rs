//! DICOMweb (`SPEC: PS3.18`), served under `/dicom-web`, and the web application.
//!
//! `server` routes and authenticates requests. `store` implements STOW-RS, `search`
//! implements QIDO-RS, and `retrieve` implements WADO-RS. `administration` and `pages` serve the web application, and
//! `share` serves the recipients of share links. `media` parses `Accept` headers, `url` handles
//! URLs, and `multipart` and [`zip`] encode response bodies.
//!
//! `retrieve` serves instances and their `metadata`. The other WADO-RS resources are in `frames`,
//! `bulk_data`, `rendered`, `video` and `document`, which read stored bytes through `content`.
//! `wado_uri` implements WADO-URI, and `compression` compresses JSON responses. `feed` serves the change feed.
//! `health_record` serves Invoke Image Display links and FHIR.
//!
//! # Invariants
//!
//! - Except for static pages, a request is served only if the gateway's access check or the cluster
//!   has authenticated the caller.
//! - If a read fails partway, the response is aborted, so that a client cannot mistake it for a
//!   complete one. [`crate::unreadable`] describes the handling of permanently unreadable instances.

mod administration;
mod bulk_data;
mod compression;
mod content;
mod document;
mod download;
mod feed;
mod frames;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
mod health_record;
mod image;
mod media;
mod metadata;
mod multipart;
mod pages;
mod rendered;
mod response;
mod retrieve;
mod search;
mod search_parameters;
mod server;
mod share;
mod state;
mod store;
mod url;
mod video;
mod wado_uri;
pub mod zip;

pub use server::serve;
