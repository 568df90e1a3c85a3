//! Offline media: DICOM file-sets (`SPEC: PS3.10 §8`) in BagIt bags (RFC 8493). See `docs/reference/media-format.md`.
//!
//! [`Writer`] makes a medium. [`Medium`] reads one, and takes it for hostile. Neither asks a cluster; both block.
//! [`export`] and [`import`] copy data between a cluster and media, and [`register`] maintains the media inventory.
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
//! **Invariants.** A medium stands alone. It has `bagit.txt` only when all else on it is durable. Nothing outside its folder is read,
//! whatever it says.

mod bag;
mod contents;
mod error;
pub mod export;
mod folder;
mod guide;
pub mod import;
mod medium;
pub mod register;
pub mod verify;
mod writer;

pub use bag::{FILES_MAX, Label};
pub use contents::Entry;
pub use error::{Error, Flaw};
pub use medium::{Content, Copied, Medium, Study};
pub use writer::{Adding, Item, Writer};
