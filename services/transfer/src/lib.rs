//! Bulk transfers between local files and a cluster.
//!
//! [`upload`] stores files and directories, and skips content that is already stored, so an
//! interrupted import can be resumed by running it again. [`download`] writes verified objects to
//! files, and [`export`] writes de-identified studies.

mod batch;
pub mod download;
mod error;
pub mod export;
mod file_names;
mod item;
mod progress;
mod scan;
mod study_cache;
pub mod upload;

pub use error::Error;
pub use file_names::FILE_MODE;
pub use progress::Progress;
