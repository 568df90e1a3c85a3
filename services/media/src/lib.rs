//! Offline media: DICOM file-sets (`SPEC: PS3.10 §8`) in BagIt bags (RFC 8493). See
//! `docs/reference/media-format.md`.
//!
//! [`Writer`] creates a medium, and [`Medium`] reads one as untrusted input. Both use blocking I/O,
//! and neither contacts a cluster. [`export`] and [`import`] copy data between a cluster and media,
//! and [`inventory`] maintains the media inventory.
//!
//! ```no_run
//! # use std::path::Path;
//! let medium = pacsvault_media::Medium::open(Path::new("/mnt/disk"))?;
//! for study in medium.studies() {
//!     let files = medium.copy_study(&study.uid, Path::new("scratch"))?;
//!     println!("{}: {} files of study {}", medium.label().name, files.len(), study.uid);
//! }
//! # Ok::<(), pacsvault_media::Error>(())
//! ```
//!
//! # Invariants
//!
//! - Each medium is self-contained.
//! - A medium contains `bagit.txt` only when all of its other files are durable.
//! - No file outside the medium's directory is read, regardless of what its manifests contain.

mod bag;
mod contents;
mod error;
pub mod export;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
pub mod import;
pub mod inventory;
mod item;
mod medium;
mod readme;
mod untrusted_dir;
pub mod verify;
mod writer;

pub use bag::{FILES_MAX, Label};
pub use contents::{Entry, StoredContent};
pub use error::{Defect, Error};
pub use item::{Form, Item};
pub use medium::{ContentReader, CopiedFile, Medium, Study};
pub use writer::{ItemWriter, Writer};
