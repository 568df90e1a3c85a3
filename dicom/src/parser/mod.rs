//! The data element parser.
//!
//! `element` is the only code that decodes an element header. Its `Strictness` option selects how
//! irregular headers are treated. The other modules traverse the headers in the ways that their
//! callers need:
//!
//! | Module | Input | On malformed input | Used for |
//! |---|---|---|---|
//! | `lenient` | A stream, in constant memory | Resumes at the next plausible element | Object keys, indexed attributes, DICOMDIR records |
//! | `strict` | Bytes in memory | Stops and reports the offset | DIMSE messages, corrections, transcoding |
//! | `events` | Chunks of a data set, in constant memory | Stops and reports the offset | DICOMweb metadata |
//! | `fragments` | Chunks of encapsulated pixel data | Reports no frames | The frame index |
//! | `completeness` | Chunks of a data set, in constant memory | Reports the data set as incomplete | Rejecting truncated instances |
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
