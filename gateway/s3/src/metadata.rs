//! The immutable metadata of an object version: its ETag, checksum, stored headers and user metadata.
//!
//! The metadata is stored as JSON in one attribute of the version. It is therefore encrypted like the attributes of
//! a DICOM instance, and it is included in the shard labels.

use std::{collections::BTreeMap, ops::Range};

use base64::{Engine, prelude::BASE64_STANDARD};
use pacsvault_model::{
    catalog::{CommittedVersion, command::Attribute},
    documents::DELETE_MARKER,
    ids::ObjectKey,
    limits::details_bytes_max,
};
use s3s::{S3Result, checksum::ChecksumHasher, dto, s3_error};
use serde::{Deserialize, Serialize};

use crate::values::hex;

/// A private tag that no DICOM attribute of ours has.
const TAG: u32 = 0x7fe1_1001;
/// Most bytes of the names and values of metadata: that of S3.
const METADATA_BYTES_MAX: usize = 2 << 10;
/// What the vault adds to a description: a digest, encryption, and the frames of both.
const AROUND_BYTES: usize = 96;
/// Room for an ETag, a checksum and the id of an upload, which come later.
const LATER_BYTES: usize = 176;

/// Of one version, or of an upload.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ObjectMetadata {
    /// Without quotes. The MD5 of the content; of an upload in parts, that of their MD5s, then `-` and their count.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub etag: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub checksum: Option<Checksum>,
    /// Those that are given back, by their names in small letters.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub headers: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub metadata: BTreeMap<String, String>,
    /// The upload that it came by.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub upload: String,
    /// Its parts, in runs: how many, and the bytes of each. Left out where there is no room.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub parts: Vec<(u32, u64)>,
    /// Of each part, if the upload has named an algorithm. They are the first to be left out.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub part_checksums: Vec<String>,
}

/// A checksum in Base64. One of the checksums of parts ends with `-` and their count.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checksum(pub Algorithm, pub String);

/// How a checksum is made.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum Algorithm {
    Crc32,
    Crc32c,
    Crc64Nvme,
    Sha1,
    Sha256,
}

/// The checksum among the five fields that requests have for one.
macro_rules! checksum_in {
    ($it:expr) => {
        $crate::metadata::Checksum::among([
            &$it.checksum_crc32,
            &$it.checksum_crc32c,
            &$it.checksum_crc64nvme,
            &$it.checksum_sha1,
            &$it.checksum_sha256,
        ])
    };
}

/// The answer, with a checksum in its field.
macro_rules! with_checksum {
    ($checksum:expr, $answer:expr) => {{
        let mut it = $answer;
        [it.checksum_crc32, it.checksum_crc32c, it.checksum_crc64nvme, it.checksum_sha1, it.checksum_sha256] =
            $crate::metadata::Checksum::fields($checksum);
        it
    }};
}
pub(crate) use checksum_in;
pub(crate) use with_checksum;

impl Algorithm {
    /// In the order of the fields of S3.
    pub const ALL: [Self; 5] = [Self::Crc32, Self::Crc32c, Self::Crc64Nvme, Self::Sha1, Self::Sha256];

    pub fn name(self) -> &'static str {
        ["CRC32", "CRC32C", "CRC64NVME", "SHA1", "SHA256"][self as usize]
    }

    /// The one that a request names, if it does.
    pub fn named(name: Option<&dto::ChecksumAlgorithm>) -> S3Result<Option<Self>> {
        let Some(name) = name else { return Ok(None) };
        let known = Self::ALL.into_iter().find(|known| known.name().eq_ignore_ascii_case(name.as_str()));
        known.map(Some).ok_or_else(|| {
            s3_error!(InvalidRequest, "the checksum algorithm must be CRC32, CRC32C, CRC64NVME, SHA1 or SHA256")
        })
    }

    pub fn hasher(self) -> ChecksumHasher {
        let mut hasher = ChecksumHasher::default();
        match self {
            Self::Crc32 => hasher.crc32 = Some(Default::default()),
            Self::Crc32c => hasher.crc32c = Some(Default::default()),
            Self::Crc64Nvme => hasher.crc64nvme = Some(Default::default()),
            Self::Sha1 => hasher.sha1 = Some(Default::default()),
            Self::Sha256 => hasher.sha256 = Some(Default::default()),
        }
        hasher
    }
}

impl Checksum {
    /// See [`checksum_in`].
    pub fn among(fields: [&Option<String>; 5]) -> S3Result<Option<Self>> {
        let mut given = Algorithm::ALL.into_iter().zip(fields).filter_map(|(it, value)| Some(Self(it, value.clone()?)));
        match (given.next(), given.next()) {
            (one, None) => Ok(one),
            _ => Err(s3_error!(InvalidRequest, "a request can have only one x-amz-checksum-* header")),
        }
    }

    /// See [`with_checksum`].
    pub fn fields(checksum: Option<&Self>) -> [Option<String>; 5] {
        Algorithm::ALL.map(|field| checksum.filter(|it| it.0 == field).map(|it| it.1.clone()))
    }

    /// The checksum of these checksums of parts; `None` when one is of another algorithm.
    pub fn composite<'a>(algorithm: Algorithm, parts: impl ExactSizeIterator<Item = Option<&'a Self>>) -> Option<Self> {
        let (mut hasher, count) = (algorithm.hasher(), parts.len());
        for part in parts {
            hasher.update(&BASE64_STANDARD.decode(&part.filter(|part| part.0 == algorithm)?.1).ok()?);
        }
        let made = hasher.finalize();
        Some(Self(algorithm, format!("{}-{count}", checksum_in!(made).ok()??.1)))
    }

    pub fn is_composite(&self) -> bool {
        self.1.contains('-')
    }

    /// The same without the count of parts.
    pub fn bare(&self) -> Self {
        Self(self.0, self.1.split('-').next().unwrap_or_default().to_owned())
    }

    pub fn kind(&self) -> dto::ChecksumType {
        let kind = if self.is_composite() { dto::ChecksumType::COMPOSITE } else { dto::ChecksumType::FULL_OBJECT };
        dto::ChecksumType::from_static(kind)
    }
}

impl ObjectMetadata {
    /// That of a version. What came through another door has no MD5: its ETag is of its BLAKE3, and looks like that of an upload in parts,
    /// which no client takes for an MD5.
    pub fn of(sealed: &CommittedVersion) -> Self {
        let kept = sealed.attributes().iter().find(|attribute| attribute.tag == TAG);
        kept.and_then(|attribute| serde_json::from_str(&attribute.value).ok()).unwrap_or_else(|| {
            let digest = sealed.digest().unwrap_or(sealed.commit.content_id);
            let headers = BTreeMap::from([("content-type".to_owned(), sealed.commit.media_type.clone())]);
            Self { etag: format!("{}-1", hex(&digest.0[..16])), headers, ..Self::default() }
        })
    }

    pub fn attribute(&self) -> Attribute {
        Attribute {
            tag: TAG,
            value: serde_json::to_string(self).expect("a description contains only strings and numbers"),
        }
    }

    /// Whether the record of `key` has room for it, and for what comes later.
    pub fn fits(&self, key: &ObjectKey) -> bool {
        let early = Self { etag: String::new(), checksum: None, upload: String::new(), ..self.clone() };
        early.attribute().value.len() + LATER_BYTES + AROUND_BYTES <= details_bytes_max(key)
    }

    pub fn check_size(&self, key: &ObjectKey) -> S3Result<()> {
        let bytes: usize = self.metadata.iter().map(|(name, value)| name.len() + value.len()).sum();
        if bytes <= METADATA_BYTES_MAX && self.fits(key) {
            return Ok(());
        }
        Err(s3_error!(
            MetadataTooLarge,
            "user metadata is limited to 2 KiB, and to 3 KiB together with the object key and stored headers"
        ))
    }

    /// For the record. A client cannot give its object one of the types that the vault itself understands.
    pub fn media_type(&self) -> &str {
        let own = self.headers.get("content-type").map(String::as_str);
        own.filter(|it| it.len() <= 127 && !it.contains("vnd.pacsvault")).unwrap_or("application/octet-stream")
    }

    pub fn e_tag(&self) -> Option<dto::ETag> {
        Some(dto::ETag::Strong(self.etag.clone()))
    }

    pub fn matches(&self, condition: &dto::ETagCondition) -> bool {
        condition.as_etag().is_none_or(|etag| etag.value() == self.etag)
    }

    /// That of the part with this number, if it was kept.
    pub fn part_checksum(&self, number: i32) -> Option<Checksum> {
        let value = self.part_checksums.get(usize::try_from(number).ok()?.checked_sub(1)?)?;
        Some(Checksum(self.checksum.as_ref()?.0, value.clone()))
    }

    /// Which bytes each part has; none of an object that came whole.
    pub fn part_ranges(&self) -> impl Iterator<Item = Range<u64>> {
        let sizes = self.parts.iter().flat_map(|(count, bytes)| (0..*count).map(|_| *bytes));
        sizes.scan(0, |end: &mut u64, bytes| Some(std::mem::replace(end, end.saturating_add(bytes))..*end))
    }
}

pub fn is_marker(sealed: &CommittedVersion) -> bool {
    sealed.commit.media_type == DELETE_MARKER
}

/// The name of a version in its bucket.
pub fn name_of(sealed: &CommittedVersion) -> &str {
    sealed.commit.key.object().map_or("", |name| name.as_str())
}

/// As S3 calls a version.
pub fn version_id(sealed: &CommittedVersion) -> String {
    if sealed.settings.is_null || sealed.commit.key.object().is_none() {
        "null".to_owned()
    } else {
        sealed.version.to_string()
    }
}

/// Returns the server-side encryption algorithm, which is the same for every object.
pub fn encryption() -> Option<dto::ServerSideEncryption> {
    Some(dto::ServerSideEncryption::from_static(dto::ServerSideEncryption::AES256))
}
