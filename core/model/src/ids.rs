//! Words: one newtype for every identity in the cluster.
//!
//! **Invariants.** A value that exists is well formed: names match their alphabet and length, DICOM UIDs are safe in keys and
//! file names. Parsing is the only way in. Ordering of every id is the ordering of its bytes or number, so
//! that `BTreeMap` iteration is the same on every replica.

use std::{fmt, str::FromStr};

use chrono::{DateTime, Datelike, Timelike};

/// Longest site, node, profile or tenant name, in bytes: a DNS label, so that names can be host names.
pub const NAME_BYTES_MAX: usize = 63;
/// Longest DICOM UID, in bytes: twice what DICOM allows (`SPEC: PS3.5 §9.1`), since some systems exceed that.
pub const UID_BYTES_MAX: usize = 128;
/// Longest name of a document attached to a study, in bytes.
pub const DOCUMENT_NAME_BYTES_MAX: usize = 255;
/// Longest name of an object in a bucket, in bytes: that of S3.
pub const OBJECT_NAME_BYTES_MAX: usize = 1024;

/// Why a text is not the id it should be. Reject the request; retrying the same text cannot help.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A name breaks its alphabet or length.
    #[error(
        "invalid {kind} name {text:?}: use 1 to 63 lowercase letters, digits or hyphens, starting and ending with a \
         letter or digit"
    )]
    Name {
        /// What it should have named.
        kind: &'static str,
        /// The text as given.
        text: String,
    },
    /// A text cannot be a DICOM UID.
    #[error("invalid DICOM UID {text:?}: {reason}")]
    Uid {
        /// The text as given, shortened.
        text: String,
        /// Which rule it breaks.
        reason: &'static str,
    },
    /// A document name breaks its alphabet or length.
    #[error(
        "invalid document name {text:?}: it must be 1 to 255 bytes long, must not contain '/', '\\' or control \
         characters, and must not start with '.'"
    )]
    DocumentName {
        /// The text as given, shortened.
        text: String,
    },
    /// Not a bucket name.
    #[error(
        "invalid bucket name {text:?}: use 3 to 63 lowercase letters, digits, hyphens or dots, starting and ending \
         with a letter or digit"
    )]
    Bucket {
        /// The text as given, shortened.
        text: String,
    },
    /// Not the name of an object.
    #[error("invalid object name {text:?}: it must be 1 to 1024 bytes long and must not contain control characters")]
    ObjectName {
        /// The text as given, shortened.
        text: String,
    },
    /// Not the shape of a key.
    #[error(
        "invalid key {text:?}: expected tenant/study/series/instance, tenant/study/@/document or tenant/@bucket/name"
    )]
    Key {
        /// The text as given, shortened.
        text: String,
    },
    /// Not a role and a name.
    #[error("invalid principal {text:?}: expected node/NAME, gateway/NAME, operator/NAME, auditor/NAME or backup/NAME")]
    Principal {
        /// The text as given, shortened.
        text: String,
    },
    /// A hexadecimal id has the wrong length or alphabet.
    #[error("invalid {kind} {text:?}: expected {digits} hexadecimal digits")]
    Hex {
        /// What it should have named.
        kind: &'static str,
        /// The text as given, shortened.
        text: String,
        /// Expected count of digits.
        digits: usize,
    },
}

fn shortened(text: &str) -> String {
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
            /// The name as text.
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }
        impl FromStr for $name {
            type Err = Error;
            fn from_str(text: &str) -> Result<Self, Error> {
                if is_name(text) {
                    Ok(Self(text.to_owned()))
                } else {
                    Err(Error::Name { kind: $kind, text: shortened(text) })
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
            /// Reads the id from stored bytes; `None` when the length is wrong.
            pub fn from_slice(bytes: &[u8]) -> Option<Self> {
                bytes.try_into().ok().map(Self)
            }
        }
        impl FromStr for $name {
            type Err = Error;
            fn from_str(text: &str) -> Result<Self, Error> {
                let bad = || Error::Hex { kind: $kind, text: shortened(text), digits: 2 * $bytes };
                let mut bytes = [0_u8; $bytes];
                if text.len() != 2 * $bytes || !text.is_ascii() {
                    return Err(bad());
                }
                for (byte, digits) in bytes.iter_mut().zip(text.as_bytes().chunks(2)) {
                    let digits = std::str::from_utf8(digits).map_err(|_| bad())?;
                    *byte = u8::from_str_radix(digits, 16).map_err(|_| bad())?;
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
    /// A node of the cluster. Allocated from a committed log index, never reused.
    NodeId(u64)
}
number_id! {
    /// An interned placement: an ordered list of volumes, one per shard.
    PlacementId(u64)
}
number_id! {
    /// Version of the layout; grows with every change of nodes, volumes, their states or profiles.
    LayoutVersion(u64)
}
number_id! {
    /// Position in the Raft log.
    LogIndex(u64)
}
number_id! {
    /// Raft term.
    Term(u64)
}
number_id! {
    /// The version number of an object. Numbering starts at 1 for each key.
    VersionNumber(u32)
}
number_id! {
    /// Position of a stripe in its instance, from 0 upwards.
    StripeIndex(u32)
}
number_id! {
    /// Position of a shard in its stripe: data shards `0..k`, then parity `k..k+m`.
    ShardIndex(u8)
}
number_id! {
    /// Milliseconds since 1970-01-01 UTC, by some wall clock. Only liveness may depend on it.
    WallMillis(u64)
}

name_id! {
    /// A failure domain with its own power and network.
    SiteName, "site"
}
name_id! {
    /// The name under which a node was deployed; its [`NodeId`] is given by the cluster.
    NodeName, "node"
}
name_id! {
    /// A named pair of code and contract, such as `4+2`'s default `standard`.
    ProfileName, "profile"
}
name_id! {
    /// The name of a tenant, which owns studies and buckets. Each tenant has a separate key namespace.
    Tenant, "tenant"
}

hex_id! {
    /// One cluster, drawn at random when its authority is made. In every certificate and every volume.
    ClusterId, "cluster ID", 16
}
hex_id! {
    /// One data directory on one disk. Drawn when the directory is formatted; a wiped disk is a new volume.
    VolumeId, "volume ID", 16
}
hex_id! {
    /// One life of a node's data directory: a wiped node has another incarnation and cannot pass for the old one.
    Incarnation, "incarnation", 16
}
hex_id! {
    /// The unique ID of one write. It consists of a 48-bit wall-clock time in milliseconds followed by 80 random bits.
    WriteId, "write ID", 16
}
hex_id! {
    /// A BLAKE3 digest.
    Digest, "digest", 32
}

/// A length of time in milliseconds, in words of one unit: `3 s`, `90 minutes`, `365 days`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Span(pub u64);

impl fmt::Display for Span {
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

/// A moment as RFC 3339 writes it, in UTC: `2026-12-19T01:06:29Z`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Date(pub WallMillis);

impl fmt::Display for Date {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Clients choose retention dates and the audit log records them, so every value must have a text. The
        // Gregorian calendar repeats every 400 years, which extends the range of `chrono` to all of `u64`.
        const CYCLE_MILLIS: u64 = 146_097 * 86_400_000;
        let Self(WallMillis(millis)) = *self;
        let within_cycle = (millis % CYCLE_MILLIS).cast_signed();
        let time = DateTime::from_timestamp_millis(within_cycle).expect("the years up to 2370 are in range");
        let year = u64::from(time.year().unsigned_abs()) + millis / CYCLE_MILLIS * 400;
        write!(f, "{year:04}-{:02}-{:02}", time.month(), time.day())?;
        write!(f, "T{:02}:{:02}:{:02}Z", time.hour(), time.minute(), time.second())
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
    /// The BLAKE3 digest of `content`.
    pub fn of(content: &[u8]) -> Self {
        Self(*blake3::hash(content).as_bytes())
    }
}

/// A DICOM unique identifier (UID), preserved exactly as the originating system wrote it.
///
/// Some modalities and export tools violate `SPEC: PS3.5 §9.1` by using leading zeros, empty components or letters.
/// Their images must still be stored, so such UIDs are accepted. UIDs are compared without normalization.
///
/// Invariant: a UID has 1 to 128 ASCII letters, digits, '.', '-' or '_', and starts with a digit. It is therefore a
/// safe file name, contains no key separator, and sorts before '@'.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Uid(String);

impl Uid {
    /// Returns the UID as a string, without padding.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for Uid {
    type Err = Error;
    fn from_str(text: &str) -> Result<Self, Error> {
        let fault = if text.is_empty() {
            Some("it is empty")
        } else if text.len() > UID_BYTES_MAX {
            Some("it is longer than 128 bytes")
        } else if !text.starts_with(|c: char| c.is_ascii_digit()) {
            Some("it does not start with a digit")
        } else if !text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte)) {
            Some("it contains characters other than digits, letters, '.', '-' and '_'")
        } else {
            None
        };
        match fault {
            Some(reason) => Err(Error::Uid { text: shortened(text), reason }),
            None => Ok(Self(text.to_owned())),
        }
    }
}

impl fmt::Display for Uid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for Uid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Name of a document (report, annotation) attached to a study.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DocumentName(String);

impl DocumentName {
    /// The name as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for DocumentName {
    type Err = Error;
    fn from_str(text: &str) -> Result<Self, Error> {
        let fine = !text.is_empty()
            && text.len() <= DOCUMENT_NAME_BYTES_MAX
            && !text.starts_with('.')
            && !text.chars().any(|c| c.is_control() || c == '/' || c == '\\');
        if fine { Ok(Self(text.to_owned())) } else { Err(Error::DocumentName { text: shortened(text) }) }
    }
}

/// A container of plain objects, as S3 names them.
///
/// Invariant: 3 to 63 of a-z, 0-9, '-' and '.', beginning and ending with a letter or digit.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BucketName(String);

impl BucketName {
    /// The name as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for BucketName {
    type Err = Error;
    fn from_str(text: &str) -> Result<Self, Error> {
        let inner = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
        let bytes = text.as_bytes();
        let fine = (3..=NAME_BYTES_MAX).contains(&bytes.len())
            && bytes.iter().all(|&byte| inner(byte) || b"-.".contains(&byte))
            && inner(bytes[0])
            && inner(bytes[bytes.len() - 1]);
        if fine { Ok(Self(text.to_owned())) } else { Err(Error::Bucket { text: shortened(text) }) }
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

/// Name of an object in a bucket. A '/' has no meaning of its own.
///
/// Invariant: 1 to 1024 bytes without control characters.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ObjectName(String);

impl ObjectName {
    /// The name as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for ObjectName {
    type Err = Error;
    fn from_str(text: &str) -> Result<Self, Error> {
        let fine = (1..=OBJECT_NAME_BYTES_MAX).contains(&text.len()) && !text.contains(char::is_control);
        if fine { Ok(Self(text.to_owned())) } else { Err(Error::ObjectName { text: shortened(text) }) }
    }
}

/// What a key names inside its study.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Leaf {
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

/// What a key names of its tenant's.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Place {
    /// Something in a study.
    Study {
        /// Study Instance UID.
        study: Uid,
        /// What inside the study.
        leaf: Leaf,
    },
    /// An object in a bucket.
    Bucket {
        /// Which bucket.
        bucket: BucketName,
        /// Its name there.
        name: ObjectName,
    },
}

/// What objects are counted and listed by.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Collection {
    /// A study.
    Study(Uid),
    /// A bucket.
    Bucket(BucketName),
}

impl fmt::Display for Collection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Study(study) => study.fmt(f),
            Self::Bucket(bucket) => write!(f, "@{bucket}"),
        }
    }
}

/// A tenant, or one of its studies or buckets: `tenant`, `tenant/study` or `tenant/@bucket`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Extent {
    /// Owner.
    pub tenant: Tenant,
    /// All of the owner's when absent.
    pub collection: Option<Collection>,
}

impl Extent {
    /// All of a tenant.
    pub fn all(tenant: &Tenant) -> Self {
        Self { tenant: tenant.clone(), collection: None }
    }

    /// The study or bucket of an object.
    pub fn of(key: &ObjectKey) -> Self {
        Self { tenant: key.tenant.clone(), collection: Some(key.collection()) }
    }

    /// One study.
    pub fn of_study(tenant: &Tenant, study: Uid) -> Self {
        Self { tenant: tenant.clone(), collection: Some(Collection::Study(study)) }
    }

    /// One bucket.
    pub fn of_bucket(tenant: &Tenant, bucket: BucketName) -> Self {
        Self { tenant: tenant.clone(), collection: Some(Collection::Bucket(bucket)) }
    }

    /// The bucket that it is, if it is one.
    pub fn bucket(&self) -> Option<&BucketName> {
        if let Some(Collection::Bucket(bucket)) = &self.collection { Some(bucket) } else { None }
    }

    /// The study that it is, if it is one.
    pub fn study(&self) -> Option<&Uid> {
        if let Some(Collection::Study(study)) = &self.collection { Some(study) } else { None }
    }
}

impl FromStr for Extent {
    type Err = Error;
    fn from_str(text: &str) -> Result<Self, Error> {
        let Some((tenant, name)) = text.split_once('/') else { return Ok(Self::all(&text.parse()?)) };
        let collection = match name.strip_prefix('@') {
            Some(bucket) => Collection::Bucket(bucket.parse()?),
            None => Collection::Study(name.parse()?),
        };
        Ok(Self { tenant: tenant.parse()?, collection: Some(collection) })
    }
}

impl fmt::Display for Extent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.tenant.fmt(f)?;
        self.collection.iter().try_for_each(|collection| write!(f, "/{collection}"))
    }
}

/// The key that identifies a stored object: a DICOM instance, a document in a study, or an object in a bucket.
///
/// The text form is `tenant/study/series/instance`, `tenant/study/@/document` or `tenant/@bucket/name`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ObjectKey {
    /// The tenant that owns the object.
    pub tenant: Tenant,
    /// The location of the object in the tenant's namespace.
    pub place: Place,
}

impl ObjectKey {
    /// Creates the key of an instance or document in a study.
    pub fn in_study(tenant: Tenant, study: Uid, leaf: Leaf) -> Self {
        Self { tenant, place: Place::Study { study, leaf } }
    }

    /// Creates the key of an object in a bucket.
    pub fn in_bucket(tenant: Tenant, bucket: BucketName, name: ObjectName) -> Self {
        Self { tenant, place: Place::Bucket { bucket, name } }
    }

    /// Returns the object name, or `None` if the object is not in a bucket.
    pub fn object(&self) -> Option<&ObjectName> {
        if let Place::Bucket { name, .. } = &self.place { Some(name) } else { None }
    }

    /// Returns the Study Instance UID, or `None` if the object is in a bucket.
    pub fn study(&self) -> Option<&Uid> {
        match &self.place {
            Place::Study { study, .. } => Some(study),
            Place::Bucket { .. } => None,
        }
    }

    /// Returns the SOP Instance UID, or `None` if the object is not a DICOM instance.
    pub fn instance(&self) -> Option<&Uid> {
        match &self.place {
            Place::Study { leaf: Leaf::Instance { instance, .. }, .. } => Some(instance),
            _ => None,
        }
    }

    /// Returns the Series Instance UID, or `None` if the object is not a DICOM instance.
    pub fn series(&self) -> Option<&Uid> {
        match &self.place {
            Place::Study { leaf: Leaf::Instance { series, .. }, .. } => Some(series),
            _ => None,
        }
    }

    /// Returns the study or bucket that contains the object.
    pub fn collection(&self) -> Collection {
        match &self.place {
            Place::Study { study, .. } => Collection::Study(study.clone()),
            Place::Bucket { bucket, .. } => Collection::Bucket(bucket.clone()),
        }
    }

    /// Returns the document name, or `None` if the object is not a document.
    pub fn document(&self) -> Option<&DocumentName> {
        match &self.place {
            Place::Study { leaf: Leaf::Document(name), .. } => Some(name),
            _ => None,
        }
    }

    /// Returns a copy of the key with the document name replaced by `name`. Other kinds of key are copied unchanged.
    #[must_use]
    pub fn with_document(&self, name: DocumentName) -> Self {
        let mut renamed = self.clone();
        if let Place::Study { leaf: Leaf::Document(old), .. } = &mut renamed.place {
            *old = name;
        }
        renamed
    }

    /// Returns whether the key identifies a DICOM instance.
    pub fn is_instance(&self) -> bool {
        matches!(self.place, Place::Study { leaf: Leaf::Instance { .. }, .. })
    }
}

impl FromStr for ObjectKey {
    type Err = Error;
    fn from_str(text: &str) -> Result<Self, Error> {
        let bad = || Error::Key { text: shortened(text) };
        let (tenant, rest) = text.split_once('/').ok_or_else(bad)?;
        let (first, rest) = rest.split_once('/').ok_or_else(bad)?;
        let place = if let Some(bucket) = first.strip_prefix('@') {
            Place::Bucket { bucket: bucket.parse()?, name: rest.parse()? }
        } else {
            let (series, last) = rest.split_once('/').ok_or_else(bad)?;
            let leaf = if series == "@" {
                Leaf::Document(last.parse()?)
            } else {
                Leaf::Instance { series: series.parse()?, instance: last.parse()? }
            };
            Place::Study { study: first.parse()?, leaf }
        };
        Ok(Self { tenant: tenant.parse()?, place })
    }
}

impl fmt::Display for ObjectKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/", self.tenant)?;
        match &self.place {
            Place::Study { study, leaf: Leaf::Instance { series, instance } } => {
                write!(f, "{study}/{series}/{instance}")
            }
            Place::Study { study, leaf: Leaf::Document(name) } => write!(f, "{study}/@/{}", name.as_str()),
            Place::Bucket { bucket, name } => write!(f, "@{bucket}/{}", name.as_str()),
        }
    }
}

fn is_name(text: &str) -> bool {
    let inner = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    let bytes = text.as_bytes();
    (1..=NAME_BYTES_MAX).contains(&bytes.len())
        && bytes.iter().all(|&byte| inner(byte) || byte == b'-')
        && inner(bytes[0])
        && inner(bytes[bytes.len() - 1])
}

/// The bucket in which gateways show the studies of a tenant. It cannot be made.
pub const STUDIES: &str = "studies";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn moments_read_as_dates() {
        let date = |millis| Date(WallMillis(millis)).to_string();
        assert_eq!(date(0), "1970-01-01T00:00:00Z");
        assert_eq!(date(951_782_400_000), "2000-02-29T00:00:00Z");
        assert_eq!(date(1_767_225_599_999), "2025-12-31T23:59:59Z");
        assert_eq!(date(12_622_780_799_999), "2369-12-31T23:59:59Z");
        assert_eq!(date(12_622_780_800_000), "2370-01-01T00:00:00Z");
        assert_eq!(date(u64::MAX), "584556019-04-03T14:25:51Z");
    }

    #[test]
    fn keys_read_back_what_they_print() {
        for text in
            ["main/1.2.840.1/1.2.3/1.2.3.4", "main/1.2.840.1/@/report 1.pdf", "main/@back.ups-1/2026/12/a@b c.tar"]
        {
            assert_eq!(text.parse::<ObjectKey>().expect("a valid key").to_string(), text);
        }
    }

    #[test]
    fn uids_are_kept_as_written_unless_they_endanger_keys_or_file_names() {
        for text in ["1.2.840.0113619.2", "1.2.3.", "1..2", "1.2.3-a_B", &"1".repeat(128)] {
            assert_eq!(text.parse::<Uid>().expect("as scanners write").as_str(), text);
        }
        for (text, rule) in [
            ("", "empty"),
            ("..", "start with a digit"),
            ("@", "start with a digit"),
            ("1.2/3", "characters other than"),
            ("1.2\0", "characters other than"),
            ("1.2 ", "characters other than"),
            ("1.2é", "characters other than"),
            (&"1".repeat(129), "longer than 128"),
        ] {
            let error = text.parse::<Uid>().expect_err("must be refused").to_string();
            assert!(error.contains(rule), "{error}");
        }
    }

    #[test]
    fn spans_are_told_in_words() {
        let told = [0, 119_999, 7_199_999, 30 * 3_600_000, 365 * 86_400_000].map(|millis| Span(millis).to_string());
        assert_eq!(told, ["0 s", "119 s", "119 minutes", "30 hours", "365 days"]);
    }

    #[test]
    fn instance_ids_carry_their_time_and_sort_by_it() {
        let early = WriteId::new(WallMillis(1_700_000_000_000), u128::MAX);
        let late = WriteId::new(WallMillis(1_700_000_000_001), 0);
        assert_eq!(early.time(), WallMillis(1_700_000_000_000));
        assert!(early < late);
    }

    #[test]
    fn hex_ids_read_back_what_they_print() {
        let digest = Digest::of(b"x");
        assert_eq!(digest.to_string().parse::<Digest>(), Ok(digest));
        assert!("zz".parse::<Digest>().is_err());
    }
}
