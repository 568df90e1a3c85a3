//! The scenarios of the object storage trial, which `crate::trials::object_storage` runs.

/// The variant of an object storage trial. Any 8 consecutive seeds have all variants.
#[derive(Debug, Clone, Copy)]
pub struct ObjectStorageTrial {
    /// Whether the trial ends with the deletion of the bucket instead of the loss of a site.
    pub deletes_bucket: bool,
    /// Whether the new object store node has the name of the node that it replaces.
    pub reuses_name: bool,
}

impl ObjectStorageTrial {
    /// The site of the object store node. The sites before it have disks.
    pub const CLOUD_SITE: usize = 2;
}
