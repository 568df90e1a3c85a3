//! Inputs of the handlers that serve more than one command.
//!
//! For example, `study get` and `object get` accept different arguments, and both are converted to
//! a [`Get`].

use std::path::PathBuf;

use pacsvault_model::ids::{Uid, WallMillis};
use pacsvault_transfer::download::Range;

use crate::browse::AsOf;

/// Data to retrieve: either `object`, or a study or series.
#[derive(Debug)]
pub struct Get {
    /// An object key, a bucket, or a prefix in a bucket.
    pub object: Option<String>,
    pub study: Option<Uid>,
    pub series: Option<Uid>,
    pub out: Option<PathBuf>,
    /// The version to read instead of the current one.
    pub version_number: Option<u32>,
    pub all_versions: bool,
    /// Whether instances are retrieved as they are stored, instead of through the outgoing view.
    pub original: bool,
    pub range: Option<Range>,
    pub jobs: u16,
    pub point_in_time: AsOf,
}

/// The data that is to be restored to an earlier state. Exactly one of `as_of` and `version_number`
/// is set.
#[derive(Debug)]
pub struct Restore {
    /// Studies, buckets or one object key. Without names and without `patient`, the whole tenant is
    /// restored.
    pub names: Vec<String>,
    pub patient: Option<String>,
    pub as_of: Option<WallMillis>,
    /// The version to make current.
    pub version_number: Option<u32>,
    pub delete_newer: bool,
    pub undo_identity: bool,
    pub yes: bool,
}

/// A node or a volume, as the user identified it.
#[derive(Debug)]
pub enum Target {
    Node(String),
    Volume(String),
}

#[derive(Debug)]
pub struct Drain {
    pub target: Target,
    pub dry_run: bool,
    pub yes: bool,
    pub wait: bool,
}

#[derive(Debug)]
pub struct Undrain {
    pub target: Target,
}
