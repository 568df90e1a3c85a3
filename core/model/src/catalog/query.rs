//! The parameters and results of catalog queries.

use bytes::Bytes;

use crate::{
    catalog::{command::WrappedItem, record::CommittedVersion},
    ids::{
        BucketName, Collection, LogIndex, ObjectKey, PlacementId, ShardIndex, StripeIndex, Tenant,
        Uid, WriteId,
    },
};

/// The first byte of a page token.
pub const TOKEN_FORMAT: u8 = 1;
/// The first byte of the catalog key of an object.
pub const OBJECT: u8 = 0x10;
/// The first byte of the catalog key that stores the totals of a study or bucket.
pub const COLLECTION: u8 = 0x12;

/// The objects or collections of a tenant that a listing returns.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ListScope {
    /// All objects.
    Everything,
    /// One row per study.
    Studies,
    /// One row per bucket.
    Buckets,
    /// The objects in the given study.
    Study(Uid),
    /// The instances in one series, identified by Study Instance UID and Series Instance UID, in
    /// that order.
    Series(Uid, Uid),
    /// The objects in a bucket.
    Bucket {
        /// The bucket to list.
        bucket: BucketName,
        /// Restricts the listing to object names that start with this prefix.
        prefix: String,
    },
}

impl ListScope {
    /// Returns the smallest catalog key that this scope can contain. Page tokens are catalog keys,
    /// so clients need this part of the key layout.
    pub fn first_key(&self, tenant: &Tenant) -> Vec<u8> {
        let build_key = |table: u8, parts: &[&[u8]]| {
            [
                &[table][..],
                tenant.as_str().as_bytes(),
                &[0],
                &parts.concat(),
            ]
            .concat()
        };
        match self {
            Self::Everything => build_key(OBJECT, &[]),
            Self::Studies => build_key(COLLECTION, &[]),
            Self::Buckets => build_key(COLLECTION, &[b"@"]),
            Self::Study(study) => build_key(OBJECT, &[study.as_str().as_bytes(), &[0]]),
            Self::Series(study, series) => build_key(
                OBJECT,
                &[
                    study.as_str().as_bytes(),
                    &[0],
                    series.as_str().as_bytes(),
                    &[0],
                ],
            ),
            Self::Bucket { bucket, prefix } => build_key(
                OBJECT,
                &[b"@", bucket.as_str().as_bytes(), &[0], prefix.as_bytes()],
            ),
        }
    }
}

/// The totals of a study or bucket.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CollectionRow {
    pub collection: Collection,
    /// The number of objects whose current version is not deleted.
    pub objects: u64,
    /// The total content size of those versions in bytes.
    pub size_bytes: u64,
    /// The last log entry that stored, deleted or restored a version in the collection. The content
    /// is unchanged as long as this index is unchanged.
    pub changed_index: LogIndex,
}

/// A page of a listing.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Page {
    /// The results of a listing of studies or buckets.
    pub collections: Vec<CollectionRow>,
    /// The results of any other listing: the current version of each object, in key order.
    pub versions: Vec<CommittedVersion>,
    /// The token for the next page, which is empty on the last page. An earlier page may be short
    /// or even empty.
    pub next_page_token: Vec<u8>,
}

/// A stripe whose placement includes a given volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StripeOnVolume {
    /// The position of the scan. Pass it as `after` to continue.
    pub position: StripePosition,
    /// The shards that are assigned to the volume, whether or not they are persisted.
    pub shards: Vec<ShardIndex>,
}

/// Identifies a stripe and the placement through which it was found. A scan of the stripes on a
/// volume returns them in the order of this type.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct StripePosition {
    pub placement: PlacementId,
    /// The write that created the stripe. Its version may have been deleted.
    pub write_id: WriteId,
    pub stripe: StripeIndex,
}

/// Returns the page token that resumes a listing after the catalog key `key`.
pub fn token(key: &[u8]) -> Vec<u8> {
    [&[TOKEN_FORMAT], key].concat()
}

/// An item that is encrypted with an old generation of its tenant key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OutdatedItem {
    pub item: WrappedItem,
    /// For a data key, the object key and the ID of the write that encrypted the content. The
    /// encryption is bound to both.
    pub content: Option<(ObjectKey, WriteId)>,
    /// The current ciphertext.
    pub encrypted: Bytes,
}

/// One page of a scan of all items that are encrypted with tenant keys.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct OutdatedPage {
    /// The items whose key generation is older than the requested generation.
    pub items: Vec<OutdatedItem>,
    /// The token that continues the scan. It is empty on the last page.
    pub next_page_token: Vec<u8>,
}

/// A study and the log entry that last changed it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChangedStudy {
    pub index: LogIndex,
    pub tenant: Tenant,
    /// The Study Instance UID. The study may no longer contain any instances.
    pub study: Uid,
}

/// A group of instances in one series that share the same study and series attributes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SeriesGroup {
    pub series: Uid,
    /// The number of instances whose current version is not deleted.
    pub instances: u64,
    /// The total content size of those versions in bytes.
    pub size_bytes: u64,
    /// The study and patient attributes, encrypted with a tenant key. May be empty.
    pub study_attributes: Bytes,
    /// The series attributes, encrypted with a tenant key. May be empty.
    pub series_attributes: Bytes,
}
