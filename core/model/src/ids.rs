//! Typed identifiers, names and object keys.
//!
//! # Invariants
//!
//! - Every value is well formed, because parsing is the only way to construct a name. Names have a
//!   restricted alphabet and length, and DICOM UIDs are safe to use in keys and file names.
//! - IDs are ordered by their bytes or numeric value, so `BTreeMap` iteration order is the same on
//!   every replica.

use std::{fmt, str::FromStr};

use chrono::{DateTime, Datelike, Timelike};
use pacsvault_dicom::Header;
pub use pacsvault_dicom::uid::{InvalidUid, UID_BYTES_MAX, Uid};

/// The maximum length in bytes of a site, node, profile or tenant name. It is the limit of a DNS
/// label, so names can be used as host names.
pub const NAME_BYTES_MAX: usize = 63;
/// The maximum length in bytes of the name of a document attached to a study.
pub const DOCUMENT_NAME_BYTES_MAX: usize = 255;
/// The maximum length in bytes of an object name in a bucket, as in S3.
pub const OBJECT_NAME_BYTES_MAX: usize = 1024;

/// An error from parsing an identifier. The request that contains it must be rejected, and retrying
/// cannot help.
///
/// The `text` field of each variant contains the input, truncated to 80 characters.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    #[error(
        "invalid {kind} name {text:?}: use 1 to 63 lowercase letters, digits or hyphens, starting \
         and ending with a letter or digit"
    )]
    Name {
        /// The kind of name, such as `site` or `tenant`.
        kind: &'static str,
        text: String,
    },
    #[error(transparent)]
    Uid(#[from] InvalidUid),
    #[error(
        "invalid document name {text:?}: it must be 1 to 255 bytes long, must not contain '/', \
         '\\' or control characters, and must not start with '.'"
    )]
    DocumentName { text: String },
    #[error(
        "invalid bucket name {text:?}: use 3 to 63 lowercase letters, digits, hyphens or dots, \
         starting and ending with a letter or digit"
    )]
    Bucket { text: String },
    #[error(
        "invalid object name {text:?}: it must be 1 to 1024 bytes long and must not contain \
         control characters"
    )]
    ObjectName { text: String },
    #[error(
        "invalid key {text:?}: expected tenant/study/series/instance, tenant/study/@/document or \
         tenant/@bucket/name"
    )]
    Key { text: String },
    #[error(
        "invalid principal {text:?}: expected node/NAME, gateway/NAME, operator/NAME, \
         auditor/NAME or backup/NAME"
    )]
    Principal { text: String },
    /// A hexadecimal ID has the wrong length or contains an invalid character.
    #[error("invalid {kind} {text:?}: expected {digits} hexadecimal digits")]
    Hex {
        /// The kind of ID, such as `volume ID`.
        kind: &'static str,
        text: String,
        /// The expected number of digits.
        digits: usize,
    },
}

fn truncate_input(text: &str) -> String {
    text.chars().take(80).collect()
}

macro_rules! number_id {
    ($(#[$doc:meta])* $name:ident($inner:ty)) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
        pub struct $name(pub $inner);
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

macro_rules! name_id {
    ($(#[$doc:meta])* $name:ident, $kind:literal) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(String);
        impl $name {
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }
        impl FromStr for $name {
            type Err = Error;
            fn from_str(text: &str) -> Result<Self, Error> {
                if is_valid_name(text) {
                    Ok(Self(text.to_owned()))
                } else {
                    Err(Error::Name { kind: $kind, text: truncate_input(text) })
                }
            }
        }
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }
        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }
    };
}

macro_rules! hex_id {
    ($(#[$doc:meta])* $name:ident, $kind:literal, $bytes:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub [u8; $bytes]);
        impl $name {
            /// Creates an ID from raw bytes. Returns `None` if the length is wrong.
            pub fn from_slice(bytes: &[u8]) -> Option<Self> {
                bytes.try_into().ok().map(Self)
            }
        }
        impl FromStr for $name {
            type Err = Error;
            fn from_str(text: &str) -> Result<Self, Error> {
                let invalid_hex = || Error::Hex { kind: $kind, text: truncate_input(text), digits: 2 * $bytes };
                let mut bytes = [0_u8; $bytes];
                // `from_str_radix` alone would also accept a sign.
                if text.len() != 2 * $bytes || !text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
                    return Err(invalid_hex());
                }
                for (byte, digits) in bytes.iter_mut().zip(text.as_bytes().chunks(2)) {
                    let digits = std::str::from_utf8(digits).map_err(|_| invalid_hex())?;
                    *byte = u8::from_str_radix(digits, 16).map_err(|_| invalid_hex())?;
                }
                Ok(Self(bytes))
            }
        }
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
            }
        }
        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(self, f)
            }
        }
    };
}

number_id! {
    /// The ID of a node. It is derived from a committed log index and is never reused.
    NodeId(u64)
}
number_id! {
    /// The ID of a placement, which is an ordered list of volumes with one volume per shard. The
    /// catalog stores each distinct list once, and stripes refer to it by this ID.
    PlacementId(u64)
}
number_id! {
    /// The version of the layout. It increases with every change to a node, volume or profile.
    LayoutVersion(u64)
}
number_id! {
    /// The index of an entry in the Raft log.
    LogIndex(u64)
}
number_id! {
    /// A Raft term.
    Term(u64)
}
number_id! {
    /// The version number of an object. Numbering starts at 1 for each key.
    VersionNumber(u32)
}
number_id! {
    /// The position of a stripe in its object, starting at 0.
    StripeIndex(u32)
}
number_id! {
    /// The position of a shard in its stripe. Data shards are `0..k`, and parity shards are
    /// `k..k+m`.
    ShardIndex(u8)
}
number_id! {
    /// A wall-clock time in milliseconds since 1970-01-01 UTC. Only liveness, not safety, may
    /// depend on its accuracy.
    WallMillis(u64)
}

name_id! {
    /// The name of a site, which is a failure domain with its own power and network.
    SiteName, "site"
}
name_id! {
    /// The name under which a node was deployed. The cluster assigns the node's [`NodeId`].
    NodeName, "node"
}
name_id! {
    /// The name of a storage profile, such as `standard`.
    ProfileName, "profile"
}
name_id! {
    /// A label that groups studies, such as `teaching`. It is stored unencrypted.
    StudyLabel, "label"
}
name_id! {
    /// The name of a tenant, which owns studies and buckets. Each tenant has a separate namespace
    /// of object keys.
    Tenant, "tenant"
}

hex_id! {
    /// The ID of a cluster, generated at random when its certificate authority is created. Every
    /// certificate and volume contains it.
    ClusterId, "cluster ID", 16
}
hex_id! {
    /// The ID of a volume, generated when its directory is formatted. A wiped disk becomes a new
    /// volume.
    VolumeId, "volume ID", 16
}
hex_id! {
    /// Identifies one incarnation of a node's data directory. A wiped node has a new incarnation,
    /// so it cannot be mistaken for the original node.
    Incarnation, "incarnation", 16
}

impl VolumeId {
    /// Returns the ID of a new volume in object storage. Any node with the keys can open such a
    /// volume, so the second half of the ID records the data directory that created it.
    pub fn created_by(creator: Incarnation, random: u64) -> Self {
        let mut id = creator.0;
        id[..8].copy_from_slice(&random.to_be_bytes());
        Self(id)
    }

    /// Returns whether [`VolumeId::created_by`] returned this ID for `creator`.
    pub fn is_created_by(self, creator: Incarnation) -> bool {
        self.0[8..] == creator.0[8..]
    }
}

hex_id! {
    /// The unique ID of one write. It consists of a 48-bit wall-clock time in milliseconds followed
    /// by 80 random bits.
    WriteId, "write ID", 16
}
hex_id! {
    /// A BLAKE3 digest.
    Digest, "digest", 32
}

/// Displays a duration, given in milliseconds, in a single unit: `3 s`, `90 minutes` or `365 days`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DisplayDuration(pub u64);

impl fmt::Display for DisplayDuration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seconds = self.0 / 1_000;
        match seconds {
            0..120 => write!(f, "{seconds} s"),
            120..7_200 => write!(f, "{} minutes", seconds / 60),
            7_200..172_800 => write!(f, "{} hours", seconds / 3_600),
            _ => write!(f, "{} days", seconds / 86_400),
        }
    }
}

/// Displays a time in UTC in RFC 3339 format, such as `2026-12-19T01:06:29Z`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Date(pub WallMillis);

impl FromStr for Date {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let time = DateTime::parse_from_rfc3339(text).ok();
        time.and_then(|time| time.timestamp_millis().try_into().ok())
            .map(|millis| Self(WallMillis(millis)))
            .ok_or("expected a time such as 2027-03-01T14:00:00Z or 2027-03-01T15:00:00+01:00")
    }
}

impl fmt::Display for Date {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Clients choose retention dates and the audit log records them, so formatting must succeed
        // for every value. The Gregorian calendar repeats every 400 years, which extends the range
        // of `chrono` to all of `u64`.
        const CYCLE_MILLIS: u64 = 146_097 * 86_400_000;
        let Self(WallMillis(millis)) = *self;
        let within_cycle = (millis % CYCLE_MILLIS).cast_signed();
        let time = DateTime::from_timestamp_millis(within_cycle)
            .expect("the years up to 2370 are in range");
        let year = u64::from(time.year().unsigned_abs()) + millis / CYCLE_MILLIS * 400;
        write!(f, "{year:04}-{:02}-{:02}", time.month(), time.day())?;
        write!(
            f,
            "T{:02}:{:02}:{:02}Z",
            time.hour(),
            time.minute(),
            time.second()
        )
    }
}

impl WriteId {
    /// Creates an ID from the coordinator's wall-clock time and the low 80 bits of `random`.
    pub fn new(time: WallMillis, random: u128) -> Self {
        let mut bytes = (random & ((1 << 80) - 1)).to_be_bytes();
        bytes[..6].copy_from_slice(&time.0.to_be_bytes()[2..]);
        Self(bytes)
    }

    /// Returns the coordinator's wall-clock time at the start of the write.
    pub fn time(self) -> WallMillis {
        let mut millis = [0_u8; 8];
        millis[2..].copy_from_slice(&self.0[..6]);
        WallMillis(u64::from_be_bytes(millis))
    }
}

impl Digest {
    /// Computes the BLAKE3 digest of `content`.
    pub fn of(content: &[u8]) -> Self {
        Self(*blake3::hash(content).as_bytes())
    }
}

/// The name of a document, such as a report or annotation, that is attached to a study.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DocumentName(String);

impl DocumentName {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for DocumentName {
    type Err = Error;
    fn from_str(text: &str) -> Result<Self, Error> {
        let is_valid = !text.is_empty()
            && text.len() <= DOCUMENT_NAME_BYTES_MAX
            && !text.starts_with('.')
            && !text
                .chars()
                .any(|c| c.is_control() || c == '/' || c == '\\');
        if is_valid {
            Ok(Self(text.to_owned()))
        } else {
            Err(Error::DocumentName {
                text: truncate_input(text),
            })
        }
    }
}

/// The name of an S3 bucket.
///
/// Invariant: a name has 3 to 63 lowercase letters, digits, hyphens or dots, and starts and ends
/// with a letter or digit.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BucketName(String);

impl BucketName {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for BucketName {
    type Err = Error;
    fn from_str(text: &str) -> Result<Self, Error> {
        let is_alphanumeric = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
        let bytes = text.as_bytes();
        let is_valid = (3..=NAME_BYTES_MAX).contains(&bytes.len())
            && bytes
                .iter()
                .all(|&byte| is_alphanumeric(byte) || b"-.".contains(&byte))
            && is_alphanumeric(bytes[0])
            && is_alphanumeric(bytes[bytes.len() - 1]);
        if is_valid {
            Ok(Self(text.to_owned()))
        } else {
            Err(Error::Bucket {
                text: truncate_input(text),
            })
        }
    }
}

impl fmt::Display for BucketName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for BucketName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The name of an object in a bucket. A '/' has no special meaning.
///
/// Invariant: a name has 1 to 1024 bytes and contains no control characters.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ObjectName(String);

impl ObjectName {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for ObjectName {
    type Err = Error;
    fn from_str(text: &str) -> Result<Self, Error> {
        let is_valid =
            (1..=OBJECT_NAME_BYTES_MAX).contains(&text.len()) && !text.contains(char::is_control);
        if is_valid {
            Ok(Self(text.to_owned()))
        } else {
            Err(Error::ObjectName {
                text: truncate_input(text),
            })
        }
    }
}

/// Identifies an instance or document within a study.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum StudyItem {
    /// A DICOM instance of a series.
    Instance {
        /// Series Instance UID.
        series: Uid,
        /// SOP Instance UID.
        instance: Uid,
    },
    /// Any other document of the study.
    Document(DocumentName),
}

/// The location of an object in its tenant's namespace.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ObjectLocation {
    /// An instance or document in a study.
    Study {
        /// Study Instance UID.
        study: Uid,
        item: StudyItem,
    },
    /// An object in a bucket.
    Bucket {
        bucket: BucketName,
        name: ObjectName,
    },
}

/// A study or bucket: the unit by which objects are counted and listed.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Collection {
    Study(Uid),
    Bucket(BucketName),
}

impl FromStr for Collection {
    type Err = Error;
    fn from_str(text: &str) -> Result<Self, Error> {
        match text.strip_prefix('@') {
            Some(bucket) => bucket.parse().map(Self::Bucket),
            None => Ok(Self::Study(text.parse()?)),
        }
    }
}

impl fmt::Display for Collection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Study(study) => study.fmt(f),
            Self::Bucket(bucket) => write!(f, "@{bucket}"),
        }
    }
}

/// The tenant, study or bucket to which an operation applies.
///
/// The text form is `tenant`, `tenant/study` or `tenant/@bucket`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ObjectScope {
    pub tenant: Tenant,
    /// The study or bucket, or `None` for the entire tenant.
    pub collection: Option<Collection>,
}

impl ObjectScope {
    /// Returns the scope of an entire tenant.
    pub fn for_tenant(tenant: &Tenant) -> Self {
        Self {
            tenant: tenant.clone(),
            collection: None,
        }
    }

    /// Returns the scope of the study or bucket that contains an object.
    pub fn containing(key: &ObjectKey) -> Self {
        Self {
            tenant: key.tenant.clone(),
            collection: Some(key.collection()),
        }
    }

    pub fn for_study(tenant: &Tenant, study: Uid) -> Self {
        Self {
            tenant: tenant.clone(),
            collection: Some(Collection::Study(study)),
        }
    }

    pub fn for_bucket(tenant: &Tenant, bucket: BucketName) -> Self {
        Self {
            tenant: tenant.clone(),
            collection: Some(Collection::Bucket(bucket)),
        }
    }

    /// Returns the bucket name, or `None` if the scope is not a bucket.
    pub fn bucket(&self) -> Option<&BucketName> {
        if let Some(Collection::Bucket(bucket)) = &self.collection {
            Some(bucket)
        } else {
            None
        }
    }

    /// Returns the Study Instance UID, or `None` if the scope is not a study.
    pub fn study(&self) -> Option<&Uid> {
        if let Some(Collection::Study(study)) = &self.collection {
            Some(study)
        } else {
            None
        }
    }
}

impl FromStr for ObjectScope {
    type Err = Error;
    fn from_str(text: &str) -> Result<Self, Error> {
        let Some((tenant, name)) = text.split_once('/') else {
            return Ok(Self::for_tenant(&text.parse()?));
        };
        Ok(Self {
            tenant: tenant.parse()?,
            collection: Some(name.parse()?),
        })
    }
}

impl fmt::Display for ObjectScope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.tenant.fmt(f)?;
        self.collection
            .iter()
            .try_for_each(|collection| write!(f, "/{collection}"))
    }
}

/// The key that identifies a stored object: a DICOM instance, a document in a study, or an object
/// in a bucket.
///
/// The text form is `tenant/study/series/instance`, `tenant/study/@/document` or
/// `tenant/@bucket/name`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ObjectKey {
    /// The tenant that owns the object.
    pub tenant: Tenant,
    /// The location of the object in the tenant's namespace.
    pub location: ObjectLocation,
}

impl ObjectKey {
    /// Creates the key of an instance or document in a study.
    pub fn in_study(tenant: Tenant, study: Uid, item: StudyItem) -> Self {
        Self {
            tenant,
            location: ObjectLocation::Study { study, item },
        }
    }

    /// Creates the key of the DICOM instance that `header` describes.
    pub fn for_instance(tenant: &Tenant, header: &Header) -> Self {
        let item = StudyItem::Instance {
            series: header.series.clone(),
            instance: header.instance.clone(),
        };
        Self::in_study(tenant.clone(), header.study.clone(), item)
    }

    /// Creates the key of an object in a bucket.
    pub fn in_bucket(tenant: Tenant, bucket: BucketName, name: ObjectName) -> Self {
        Self {
            tenant,
            location: ObjectLocation::Bucket { bucket, name },
        }
    }

    /// Returns the object name, or `None` if the object is not in a bucket.
    pub fn object_name(&self) -> Option<&ObjectName> {
        if let ObjectLocation::Bucket { name, .. } = &self.location {
            Some(name)
        } else {
            None
        }
    }

    /// Returns the Study Instance UID, or `None` if the object is in a bucket.
    pub fn study(&self) -> Option<&Uid> {
        match &self.location {
            ObjectLocation::Study { study, .. } => Some(study),
            ObjectLocation::Bucket { .. } => None,
        }
    }

    /// Returns the SOP Instance UID, or `None` if the object is not a DICOM instance.
    pub fn instance(&self) -> Option<&Uid> {
        match &self.location {
            ObjectLocation::Study {
                item: StudyItem::Instance { instance, .. },
                ..
            } => Some(instance),
            _ => None,
        }
    }

    /// Returns the Series Instance UID, or `None` if the object is not a DICOM instance.
    pub fn series(&self) -> Option<&Uid> {
        match &self.location {
            ObjectLocation::Study {
                item: StudyItem::Instance { series, .. },
                ..
            } => Some(series),
            _ => None,
        }
    }

    /// Returns the study or bucket that contains the object.
    pub fn collection(&self) -> Collection {
        match &self.location {
            ObjectLocation::Study { study, .. } => Collection::Study(study.clone()),
            ObjectLocation::Bucket { bucket, .. } => Collection::Bucket(bucket.clone()),
        }
    }

    /// Returns the document name, or `None` if the object is not a document.
    pub fn document(&self) -> Option<&DocumentName> {
        match &self.location {
            ObjectLocation::Study {
                item: StudyItem::Document(name),
                ..
            } => Some(name),
            _ => None,
        }
    }

    /// Returns a copy of the key with the document name replaced by `name`. Other kinds of key are
    /// copied unchanged.
    #[must_use]
    pub fn with_document(&self, name: DocumentName) -> Self {
        let mut renamed = self.clone();
        if let ObjectLocation::Study {
            item: StudyItem::Document(old),
            ..
        } = &mut renamed.location
        {
            *old = name;
        }
        renamed
    }

    /// Returns whether the key identifies a DICOM instance.
    pub fn is_instance(&self) -> bool {
        matches!(
            self.location,
            ObjectLocation::Study {
                item: StudyItem::Instance { .. },
                ..
            }
        )
    }
}

impl FromStr for ObjectKey {
    type Err = Error;
    fn from_str(text: &str) -> Result<Self, Error> {
        let invalid_key = || Error::Key {
            text: truncate_input(text),
        };
        let (tenant, rest) = text.split_once('/').ok_or_else(invalid_key)?;
        let (first, rest) = rest.split_once('/').ok_or_else(invalid_key)?;
        let location = if let Some(bucket) = first.strip_prefix('@') {
            ObjectLocation::Bucket {
                bucket: bucket.parse()?,
                name: rest.parse()?,
            }
        } else {
            let (series, last) = rest.split_once('/').ok_or_else(invalid_key)?;
            let item = if series == "@" {
                StudyItem::Document(last.parse()?)
            } else {
                StudyItem::Instance {
                    series: series.parse()?,
                    instance: last.parse()?,
                }
            };
            ObjectLocation::Study {
                study: first.parse()?,
                item,
            }
        };
        Ok(Self {
            tenant: tenant.parse()?,
            location,
        })
    }
}

impl fmt::Display for ObjectKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/", self.tenant)?;
        match &self.location {
            ObjectLocation::Study {
                study,
                item: StudyItem::Instance { series, instance },
            } => {
                write!(f, "{study}/{series}/{instance}")
            }
            ObjectLocation::Study {
                study,
                item: StudyItem::Document(name),
            } => write!(f, "{study}/@/{}", name.as_str()),
            ObjectLocation::Bucket { bucket, name } => write!(f, "@{bucket}/{}", name.as_str()),
        }
    }
}

fn is_valid_name(text: &str) -> bool {
    let is_alphanumeric = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    let bytes = text.as_bytes();
    (1..=NAME_BYTES_MAX).contains(&bytes.len())
        && bytes
            .iter()
            .all(|&byte| is_alphanumeric(byte) || byte == b'-')
        && is_alphanumeric(bytes[0])
        && is_alphanumeric(bytes[bytes.len() - 1])
}

/// The name of the bucket in which gateways keep pending storage commitment requests.
pub const COMMITMENTS_BUCKET: &str = "dicom-commitments";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dates_are_formatted_as_rfc_3339() {
        let date = |millis| Date(WallMillis(millis)).to_string();
        assert_eq!(date(0), "1970-01-01T00:00:00Z");
        assert_eq!(date(951_782_400_000), "2000-02-29T00:00:00Z");
        assert_eq!(date(1_767_225_599_999), "2025-12-31T23:59:59Z");
        assert_eq!(date(12_622_780_799_999), "2369-12-31T23:59:59Z");
        assert_eq!(date(12_622_780_800_000), "2370-01-01T00:00:00Z");
        assert_eq!(date(u64::MAX), "584556019-04-03T14:25:51Z");
    }

    #[test]
    fn object_keys_round_trip_through_text() {
        for text in [
            "main/1.2.840.1/1.2.3/1.2.3.4",
            "main/1.2.840.1/@/report 1.pdf",
            "main/@back.ups-1/2026/12/a@b c.tar",
        ] {
            assert_eq!(
                text.parse::<ObjectKey>().expect("a valid key").to_string(),
                text
            );
        }
    }

    #[test]
    fn durations_are_formatted_in_one_unit() {
        let formatted = [0, 119_999, 7_199_999, 30 * 3_600_000, 365 * 86_400_000]
            .map(|millis| DisplayDuration(millis).to_string());
        assert_eq!(
            formatted,
            ["0 s", "119 s", "119 minutes", "30 hours", "365 days"]
        );
    }

    #[test]
    fn write_ids_sort_by_embedded_time() {
        let early = WriteId::new(WallMillis(1_700_000_000_000), u128::MAX);
        let late = WriteId::new(WallMillis(1_700_000_000_001), 0);
        assert_eq!(early.time(), WallMillis(1_700_000_000_000));
        assert!(early < late);
    }

    #[test]
    fn hex_ids_round_trip_through_text() {
        let digest = Digest::of(b"x");
        assert_eq!(digest.to_string().parse::<Digest>(), Ok(digest));
        assert!("zz".parse::<Digest>().is_err());
    }
}
