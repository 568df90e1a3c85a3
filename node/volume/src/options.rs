//! Settings for opening a volume.

/// The settings of an open volume.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Options {
    /// The number of bytes that the volume may use. The default is the entire disk.
    pub capacity_bytes: Option<u64>,
    /// The size of new segments. The default is derived from the capacity.
    pub segment_bytes: Option<u64>,
    /// Whether to fill new segment files with zeros, so that later writes change no file system
    /// metadata. This costs one extra write of each byte when a file is created, and nothing when
    /// it is reused.
    pub prewrite: bool,
    /// 64 random bits that identify this run of the volume. A value must never be used twice.
    pub run_id: u64,
}

impl Options {
    /// Returns the default settings for the run that `run_id` identifies.
    pub fn new(run_id: u64) -> Self {
        Self {
            capacity_bytes: None,
            segment_bytes: None,
            prewrite: false,
            run_id,
        }
    }
}
