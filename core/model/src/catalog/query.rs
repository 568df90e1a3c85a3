//! The parameters and results of catalog queries.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::{
    catalog::{command::Wrapped, record::CommittedVersion},
    ids::{BucketName, Collection, LogIndex, ObjectKey, PlacementId, ShardIndex, StripeIndex, Tenant, Uid, WriteId},
};

/// First byte of a page token.
pub const TOKEN_FORMAT: u8 = 1;
/// The first byte of the catalog key of an object.
pub const OBJECT: u8 = 0x10;
/// The first byte of the catalog key that stores the totals of a study or bucket.
pub const COLLECTION: u8 = 0x12;

/// The objects or collections of a tenant that a listing returns.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Scope {
    /// All objects.
    Everything,
    /// One row per study.
    Studies,
    /// One row per bucket.
    Buckets,
    /// The objects in the given study.
    Study(Uid),
    /// The instances in one series, identified by Study Instance UID and Series Instance UID, in that order.
    Series(Uid, Uid),
    /// The objects in a bucket.
    Bucket {
        /// The bucket to list.
        bucket: BucketName,
        /// Restricts the listing to object names that start with this prefix.
        prefix: String,
    },
}

impl Scope {
    /// Returns the smallest catalog key that this scope can contain. Page tokens are catalog keys, so clients need this
    /// part of the key layout.
    pub fn first_key(&self, tenant: &Tenant) -> Vec<u8> {
        let of =
            |first: u8, parts: &[&[u8]]| [&[first][..], tenant.as_str().as_bytes(), &[0], &parts.concat()].concat();
        match self {
            Self::Everything => of(OBJECT, &[]),
            Self::Studies => of(COLLECTION, &[]),
            Self::Buckets => of(COLLECTION, &[b"@"]),
            Self::Study(study) => of(OBJECT, &[study.as_str().as_bytes(), &[0]]),
            Self::Series(study, series) => {
                of(OBJECT, &[study.as_str().as_bytes(), &[0], series.as_str().as_bytes(), &[0]])
            }
            Self::Bucket { bucket, prefix } => of(OBJECT, &[b"@", bucket.as_str().as_bytes(), &[0], prefix.as_bytes()]),
        }
    }
}

/// Sums over a study or a bucket.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CollectionRow {
    /// Which.
    pub collection: Collection,
    /// Newest versions that are not deleted.
    pub objects: u64,
    /// Their content bytes.
    pub size_bytes: u64,
    /// The entry that last stored, deleted or restored a version in it. While it is the same, so is the content.
    pub changed: LogIndex,
}

/// A page of a listing.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Page {
    /// When studies or buckets were asked for.
    pub collections: Vec<CollectionRow>,
    /// Otherwise: newest live versions in key order.
    pub instances: Vec<CommittedVersion>,
    /// Empty at the end. A page may be short, even empty, before the end.
    pub next_page_token: Vec<u8>,
}

/// A stripe that a volume was given shards of.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HeldStripe {
    /// Where the walk stands: pass it as `after` to go on.
    pub position: StripePosition,
    /// Shards of the stripe that belong on the volume, persisted or not.
    pub shards: Vec<ShardIndex>,
}

/// Names a stripe and the placement it was found by; the order of `stripes_on`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct StripePosition {
    /// Placement of the stripe.
    pub placement: PlacementId,
    /// Instance of the stripe, perhaps deleted: ask `by_instance`.
    pub instance: WriteId,
    /// Which stripe of it.
    pub stripe: StripeIndex,
}

/// The page token with which a listing begins at `name` within `scope`, or behind it if there is none such. Among studies that is a UID,
/// and in a study `SERIES`, or `SERIES 00 INSTANCE`; or any text that sorts before `@`.
pub fn token_from(tenant: &Tenant, scope: &Scope, name: &str) -> Vec<u8> {
    token(&[&scope.first_key(tenant), name.as_bytes()].concat())
}

/// Returns the page token that resumes a listing after the catalog key `key`.
pub fn token(key: &[u8]) -> Vec<u8> {
    [&[TOKEN_FORMAT], key].concat()
}

/// Something whose encryption needs an old key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outdated {
    /// What.
    pub what: Wrapped,
    /// Of a content's key: under which key it is stored, and which attempt encrypted it. Both are bound into the encryption.
    pub content: Option<(ObjectKey, WriteId)>,
    /// As it is.
    pub encrypted: Bytes,
}

/// One page of a walk over all that is encrypted with keys of tenants.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct OutdatedPage {
    /// What needs a key older than the one asked about.
    pub found: Vec<Outdated>,
    /// How many stored versions need which generation of their tenant's key.
    pub in_use: BTreeMap<u32, u64>,
    /// Pass it to go on; empty at the end.
    pub next: Vec<u8>,
}

/// A study, and the entry that changed it last.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChangedStudy {
    /// Which entry.
    pub index: LogIndex,
    /// Owner.
    pub tenant: Tenant,
    /// Which study. It may have no instances any more.
    pub study: Uid,
}

/// Instances of a series that share their attributes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SeriesGroup {
    /// Which series.
    pub series: Uid,
    /// Newest versions that are not deleted.
    pub instances: u64,
    /// Their content bytes.
    pub size_bytes: u64,
    /// What they say of the study and its patient, encrypted with a key of the tenant; may be empty.
    pub of_study: Bytes,
    /// What they say of the series, likewise.
    pub of_series: Bytes,
}
