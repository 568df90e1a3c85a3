//! A file of an upload whose header has been read.

use std::path::PathBuf;

use pacsvault_client::{PutHeader, PutOutput, RequestError, Source, StoreOptions};
use pacsvault_model::catalog::identity::InstanceRejection;

use crate::Error;

/// A file together with the key and metadata under which it will be stored.
pub struct UploadItem {
    pub path: PathBuf,
    pub source: Source,
    pub header: PutHeader,
    pub default_issuer: Option<String>,
    pub notes: Vec<String>,
    /// The rejections that the file requests, if it is a rejection note.
    pub rejections: Vec<InstanceRejection>,
    /// The result of the attempt to store the file in a pack, if there was one.
    pub pack_result: Option<Result<PutOutput, RequestError>>,
}

impl UploadItem {
    pub fn store_options(&self) -> StoreOptions {
        StoreOptions {
            profile: self.header.profile.clone(),
            strict: self.header.strict,
            default_issuer: self.default_issuer.clone(),
            ..StoreOptions::default()
        }
    }

    pub fn size_bytes(&self) -> u64 {
        // A file source always has a known size.
        self.source.size_bytes().unwrap_or(0)
    }
}

/// The result of inspecting a file.
pub enum Inspection {
    Store(Box<UploadItem>),
    /// The file is not stored, for the given reason.
    Skip(String),
}

/// The path of a file and the result of its inspection.
pub type InspectedFile = (PathBuf, Result<Inspection, Error>);
