//! The data element parser.
//!
//! `element` decodes one header. Two modules traverse a data set:
//!
//! - `lenient` finds the UIDs and the indexed attributes at the start of any file. It detects the
//!   encoding, and resumes after a malformed element, so that even a refusal can name the instance.
//! - `walker` decides what is parseable. `completeness` (validation), `events` (metadata), `strict`
//!   (data sets in memory), the editor and the transcoder are built on it.
//!
//! `fragments` finds the frames in encapsulated pixel data.
//!
//! # Invariants
//!
//! - No input causes a panic or unbounded recursion.
//! - A length from the input never causes an unbounded allocation.

pub mod completeness;
pub mod element;
pub mod events;
pub mod fragments;
pub(crate) mod lenient;
pub(crate) mod stream;
pub mod strict;
pub mod walker;
