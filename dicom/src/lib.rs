//! Reads what a vault must know of a DICOM file: the three UIDs that make its key, and some thirty attributes for search. Says
//! what queries want of them ([`matching`]).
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
//! **Invariants.** An image with three readable UIDs is never refused as long as any of its content is there: whatever else
//! cannot be read costs an attribute and a note. A file that is cut off is not passed over in silence. A UID is taken from
//! the data set itself, never from an object inside it, and never when it is cut off. Any bytes end as a header or an error,
//! within constant memory and [`STREAM_BYTES_MAX`]; nothing panics, and no file decides how deep a call goes. Pixel data is not read. Text is free
//! of control characters.
//!
//! The form is found out from the data: with or without preamble, meta group and transfer syntax, whatever these claim.

mod attributes;
pub mod charset;
pub mod correction;
mod element;
mod error;
pub mod excerpt;
mod header;
pub mod matching;
mod patient;
mod stream;

pub use attributes::{COUNTED, INDEXED, Indexed, Level, TRANSFER_SYNTAX, Vr, keyword, searched, searched_by_name};
pub use error::Error;
pub use header::{Beginning, Header, read, read_file, read_start};
pub use patient::{Patient, patient_label};
pub use stream::STREAM_BYTES_MAX;
