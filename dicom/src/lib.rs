//! DICOM parsing and encoding for the node, the client, the gateway and offline media. Pixel codecs are not part of this
//! crate; only the gateway links them.
//!
//! | Area | Modules |
//! |---|---|
//! | Dictionary | [`tags`], [`vr`], [`transfer_syntax`], [`sop_class`] |
//! | Reading | [`parser`], [`read_file`], [`excerpt`], [`charset`] |
//! | Writing | [`writer`], [`part10`], [`dicomdir`], [`json`] |
//! | Data sets and queries | [`dataset`], [`matching`], [`correction`] |
//! | Network | [`pdu`] |
//!
//! [`read_file`] returns the three UIDs that form the key of an instance, and the attributes that are indexed for search:
//!
//! ```no_run
//! let file = std::fs::File::open("image.dcm")?;
//! match pacsvault_dicom::read_file(&file) {
//!     Ok(header) => println!("{} {} {}: {:?}", header.study, header.series, header.instance, header.notes),
//!     Err(error) => println!("{error}: {}", error.action()),
//! }
//! # std::io::Result::Ok(())
//! ```
//!
//! **Invariants of [`read_file`].** An instance with three readable UIDs is never rejected as long as any of its content is
//! present; any other defect only drops an attribute and adds a note. Truncation is always reported. A UID is taken from
//! the top-level data set, never from a nested object, and never if it is truncated. Any input results in a header or an
//! error, in constant memory and within [`STREAM_BYTES_MAX`]. No input causes a panic or controls the depth of recursion.
//! Pixel data is not read, and the returned text contains no control characters.
//!
//! The encoding is detected from the data. The preamble, the File Meta Information and the transfer syntax may be missing
//! or wrong.

mod attributes;
pub mod charset;
pub mod correction;
pub mod dataset;
pub mod dicomdir;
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
pub mod sop_class;
pub mod tags;
pub mod transfer_syntax;
pub mod vr;
pub mod writer;

pub use attributes::{COUNTED, INDEXED, Indexed, Level, Vr, keyword, searched, searched_by_name};
pub use encoding::Encoding;
pub use error::Error;
pub use header::{Beginning, Header, read, read_file, read_start};
pub use parser::stream::STREAM_BYTES_MAX;
pub use patient::{Patient, patient_label};
