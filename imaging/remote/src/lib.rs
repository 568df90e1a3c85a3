//! A client for other DICOM archives. [`RemoteArchive`] queries, retrieves and stores instances
//! over DIMSE or DICOMweb. The caller is responsible for retries and rate limits.
//!
//! # Invariants
//!
//! The remote archive is not trusted.
//!
//! - Every buffer and every wait has a limit. Instances are streamed.
//! - The stream of an interrupted instance ends with an error.
//! - Errors contain no query values and no text from a response, because both can identify a
//!   patient.
//! - Requests go only to the configured address. Redirects, Retrieve URLs and Retrieve AE Titles
//!   are ignored.
//!
//! A successful result does not show that the archive returned or stored everything, and the
//! content of a retrieved instance is not validated.

mod archive;
mod dimse;
mod error;
mod file;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
mod implicit_vr;
mod query;
mod retrieval;
mod settings;
#[cfg(test)]
mod tests;
mod web;

pub use archive::{RemoteArchive, Sender};
pub use dimse::receiver::DiscardingReceiver;
pub use error::{RemoteError, Status};
pub use file::{Format, Stored};
pub use query::{Matches, Query, Row, Scope};
pub use retrieval::{
    AnnouncedSop, IncomingInstance, InstanceSink, Part, RetrieveSummary, Selection, SinkError,
};
pub use settings::{DimseSettings, TlsOptions, WebSettings};
