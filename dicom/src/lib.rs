//! DICOM parsing and encoding for the node, the client, the gateway and offline media. Pixel codecs
//! are not part of this crate; only the gateway links them.
//!
//! | Area | Modules |
//! |---|---|
//! | Dictionary | [`tags`], [`vr`], [`uid`], [`transfer_syntax`], [`sop_class`] |
//! | Reading | [`parser`], [`read_file`], [`selected_attributes`], [`excerpt`], [`charset`], [`codestream`] |
//! | Writing | [`writer`], [`reencode`], [`part10`], [`dicomdir`], [`json`] |
//! | Data sets and queries | [`dataset`], [`date_time`], [`matching`], [`query`], [`request_attributes`] |
//! | Patient identity | [`correction`], [`edit`], [`rejection_note`] |
//! | Network | [`pdu`], [`validation`] |
//!
//! [`read_file`] returns the three UIDs that form the key of an instance, and the attributes that
//! are indexed for search:
//!
//! ```no_run
//! let file = std::fs::File::open("image.dcm")?;
//! match pacsvault_dicom::read_file(&file) {
//!     Ok(header) => println!("{}: {:?}", header.instance, header.warnings),
//!     Err(error) => println!("{error}: {}", error.action()),
//! }
//! # std::io::Result::Ok(())
//! ```
//!
//! The encoding is detected from the data. The preamble, the File Meta Information and the transfer
//! syntax may be missing or wrong.
//!
//! # Invariants
//!
//! [`read_file`] gives these guarantees:
//!
//! - An instance with three valid, unambiguous UIDs is accepted unless it is incomplete: it ends
//!   within an element or a sequence, or has less pixel data than its attributes declare. An
//!   incorrect length can have the same effect. Other defects at most drop attributes and add
//!   warnings.
//! - A UID is taken from the top-level data set, never from a nested object, and never if it is
//!   truncated.
//! - Any input results in a header or an error, in constant memory. At most [`STREAM_BYTES_MAX`]
//!   bytes are read to find the header.
//! - No input causes a panic or controls the depth of recursion.
//! - Pixel data is not decoded, and the returned text contains no control characters.

pub mod ae_title;
mod agreement;
mod attribute;
mod attributes;
pub mod charset;
pub mod codestream;
pub mod correction;
pub mod dataset;
pub mod date_time;
pub mod dicomdir;
pub mod edit;
mod encoding;
mod error;
pub mod excerpt;
mod header;
pub mod json;
pub mod matching;
pub mod parser;
pub mod part10;
mod patient;
pub mod pdu;
mod person_name;
pub mod query;
pub mod reencode;
pub mod rejection_note;
pub mod request_attributes;
pub mod selected_attributes;
pub mod sop_class;
pub mod tags;
pub mod transfer_syntax;
pub mod uid;
pub mod validation;
pub mod vr;
pub mod writer;

pub use agreement::Agreement;
pub use attribute::{ATTRIBUTES_BYTES_MAX, Attribute};
pub use attributes::{
    COMPUTED, INDEXED, IndexedAttribute, Level, Vr, keyword, lookup_searchable,
    lookup_searchable_by_name, query_keys,
};
pub use encoding::{Encoding, UNDEFINED_LENGTH};
pub use error::Error;
pub use header::{FilePrefix, Header, read, read_file, read_selected, read_start};
pub use parser::stream::STREAM_BYTES_MAX;
pub use patient::{
    Comparison, DEMOGRAPHIC_TAGS, Demographics, IDENTITY_TAGS, Patient, PatientId, attribute_value,
    label_attributes, patient_label,
};

/// The Instance Availability of content that must be copied from slower storage before it can be
/// retrieved (`SPEC: PS3.3 §C.4.23.1.1`).
pub const NEARLINE: &str = "NEARLINE";
