//! DICOMweb (`SPEC: PS3.18`), served under `/dicom-web`, and the study browser.
//!
//! `server` routes requests, and `auth` identifies the user. `store` implements STOW-RS, `search`
//! implements QIDO-RS, and `retrieve` implements WADO-RS. `pages` serves the study browser, and
//! `share` serves the recipients of share links. `media` parses `Accept` headers, `url` handles
//! URLs, and `multipart` and [`zip`] encode response bodies.
//!
//! # Invariants
//!
//! - Except for static pages, a request is served only if the gateway's access check or the cluster
//!   has authenticated the caller.
//! - If a read fails partway, the response is aborted, so that a client cannot mistake it for a
//!   complete one. [`crate::unreadable`] describes the handling of permanently unreadable instances.

mod auth;
#[doc(hidden)]
pub mod fuzzing;
mod media;
mod metadata;
mod multipart;
mod multipart_reader;
mod pages;
mod response;
mod retrieve;
mod search;
mod server;
mod share;
mod state;
mod store;
mod url;
pub mod zip;

pub use server::serve;
