//! The immutable metadata of an object version: its ETag, checksum, stored headers and user
//! metadata.
//!
//! The metadata is stored as JSON in one attribute of the version. It is therefore encrypted like
//! the attributes of a DICOM instance, and it is included in the shard labels (the description of
//! the object that is stored with its shards).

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

/// The private DICOM tag of the attribute that stores the metadata. No other pacsvault attribute
/// uses it.
const METADATA_TAG: u32 = 0x7fe1_1001;
/// The maximum total size of the names and values of user metadata, as in Amazon S3.
const USER_METADATA_BYTES_MAX: usize = 2 << 10;
/// The bytes that the cluster adds to the metadata: a digest, the encryption overhead and their
/// framing.
const OVERHEAD_BYTES: usize = 96;
/// The bytes reserved for the ETag, the checksum and the upload ID, which are added after the size
/// has been checked.
const RESERVED_BYTES: usize = 176;

/// The metadata of a version or of a multipart upload.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ObjectMetadata {
    /// The ETag, without quotes. It is the MD5 digest of the content. For a multipart upload, it is
    /// the MD5 digest of the digests of the parts, followed by `-` and the number of parts.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub etag: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub checksum: Option<Checksum>,
    /// The headers that are returned with the object, by lowercase name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub headers: BTreeMap<String, String>,
    /// The user metadata (`x-amz-meta-*`).
    #[serde(rename = "metadata", skip_serializing_if = "BTreeMap::is_empty")]
    pub user_metadata: BTreeMap<String, String>,
    /// The ID of the multipart upload that created the version, or empty if there was none.
    #[serde(rename = "upload", skip_serializing_if = "String::is_empty")]
    pub upload_id: String,
    /// The part sizes, run-length encoded as `(count, size in bytes)`. They are omitted if they do
    /// not fit in the record.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub parts: Vec<(u32, u64)>,
    /// The checksum of each part, if the upload specified an algorithm. If the record is too large,
    /// these are omitted first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub part_checksums: Vec<String>,
}

/// An algorithm and a Base64 checksum. A composite checksum ends with `-` and the number of parts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checksum(pub Algorithm, pub String);

/// An S3 checksum algorithm.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum Algorithm {
    Crc32,
    Crc32c,
    Crc64Nvme,
    Sha1,
    Sha256,
}

/// Extracts the checksum from the five `checksum_*` fields of a request. Fails if more than one is
/// set.
macro_rules! checksum_in {
    ($input:expr) => {
        $crate::metadata::Checksum::from_fields([
            &$input.checksum_crc32,
            &$input.checksum_crc32c,
            &$input.checksum_crc64nvme,
            &$input.checksum_sha1,
            &$input.checksum_sha256,
        ])
    };
}

/// Sets the `checksum_*` field of a response that corresponds to the checksum's algorithm, and
/// returns the response.
macro_rules! with_checksum {
    ($checksum:expr, $response:expr) => {{
        let mut response = $response;
        [
            response.checksum_crc32,
            response.checksum_crc32c,
            response.checksum_crc64nvme,
            response.checksum_sha1,
            response.checksum_sha256,
        ] = $crate::metadata::Checksum::to_fields($checksum);
        response
    }};
}
pub(crate) use checksum_in;
pub(crate) use with_checksum;

impl Algorithm {
    /// All algorithms, in the order of the `checksum_*` fields of S3 messages.
    pub const ALL: [Self; 5] = [
        Self::Crc32,
        Self::Crc32c,
        Self::Crc64Nvme,
        Self::Sha1,
        Self::Sha256,
    ];

    pub fn name(self) -> &'static str {
        ["CRC32", "CRC32C", "CRC64NVME", "SHA1", "SHA256"][self as usize]
    }

    /// Returns the algorithm of a header such as `x-amz-checksum-crc32`.
    pub fn from_header_name(header: &str) -> Option<Self> {
        let name = header.strip_prefix("x-amz-checksum-")?;
        Self::ALL
            .into_iter()
            .find(|algorithm| algorithm.name().eq_ignore_ascii_case(name))
    }

    /// Returns whether `expected` is the Base64 checksum of `chunks`.
    pub fn verifies(self, chunks: &[bytes::Bytes], expected: &[u8]) -> bool {
        let mut hasher = self.hasher();
        chunks.iter().for_each(|chunk| hasher.update(chunk));
        let computed = hasher.finalize();
        matches!(checksum_in!(computed), Ok(Some(checksum)) if checksum.1.as_bytes() == expected)
    }

    /// Parses the algorithm that a request specifies, if any.
    pub fn from_request(name: Option<&dto::ChecksumAlgorithm>) -> S3Result<Option<Self>> {
        let Some(name) = name else { return Ok(None) };
        let algorithm = Self::ALL
            .into_iter()
            .find(|algorithm| algorithm.name().eq_ignore_ascii_case(name.as_str()));
        algorithm.map(Some).ok_or_else(|| {
            s3_error!(
                InvalidRequest,
                "the checksum algorithm must be CRC32, CRC32C, CRC64NVME, SHA1 or SHA256"
            )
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
    pub fn from_fields(fields: [&Option<String>; 5]) -> S3Result<Option<Self>> {
        let mut present = Algorithm::ALL
            .into_iter()
            .zip(fields)
            .filter_map(|(algorithm, value)| Some(Self(algorithm, value.clone()?)));
        match (present.next(), present.next()) {
            (checksum, None) => Ok(checksum),
            _ => Err(s3_error!(
                InvalidRequest,
                "a request can have only one x-amz-checksum-* header"
            )),
        }
    }

    /// See [`with_checksum`].
    pub fn to_fields(checksum: Option<&Self>) -> [Option<String>; 5] {
        Algorithm::ALL.map(|field| {
            checksum
                .filter(|checksum| checksum.0 == field)
                .map(|checksum| checksum.1.clone())
        })
    }

    /// Computes the composite checksum of `parts`. Returns `None` if a part has no valid checksum
    /// for `algorithm`.
    pub fn composite<'a>(
        algorithm: Algorithm,
        parts: impl ExactSizeIterator<Item = Option<&'a Self>>,
    ) -> Option<Self> {
        let mut hasher = algorithm.hasher();
        let count = parts.len();
        for part in parts {
            hasher.update(
                &BASE64_STANDARD
                    .decode(&part.filter(|part| part.0 == algorithm)?.1)
                    .ok()?,
            );
        }
        let computed = hasher.finalize();
        Some(Self(
            algorithm,
            format!("{}-{count}", checksum_in!(computed).ok()??.1),
        ))
    }

    pub fn is_composite(&self) -> bool {
        self.1.contains('-')
    }

    /// Returns the checksum without the `-N` suffix of a composite checksum.
    pub fn without_part_count(&self) -> Self {
        Self(
            self.0,
            self.1.split('-').next().unwrap_or_default().to_owned(),
        )
    }

    pub fn checksum_type(&self) -> dto::ChecksumType {
        let kind = if self.is_composite() {
            dto::ChecksumType::COMPOSITE
        } else {
            dto::ChecksumType::FULL_OBJECT
        };
        dto::ChecksumType::from_static(kind)
    }
}

impl ObjectMetadata {
    /// Returns the metadata of a version.
    ///
    /// A version that was not stored through S3 has no MD5 digest. Its ETag is derived from its
    /// BLAKE3 digest and has the form of a multipart ETag, so that clients do not interpret it as
    /// an MD5 digest.
    pub fn from_version(committed: &CommittedVersion) -> Self {
        let stored = committed
            .attributes()
            .iter()
            .find(|attribute| attribute.tag == METADATA_TAG);
        stored
            .and_then(|attribute| serde_json::from_str(&attribute.value).ok())
            .unwrap_or_else(|| {
                let digest = committed.digest().unwrap_or(committed.commit.content_id);
                let headers = BTreeMap::from([(
                    "content-type".to_owned(),
                    committed.commit.media_type.clone(),
                )]);
                Self {
                    etag: format!("{}-1", hex(&digest.0[..16])),
                    headers,
                    ..Self::default()
                }
            })
    }

    pub fn to_attribute(&self) -> Attribute {
        Attribute {
            tag: METADATA_TAG,
            value: serde_json::to_string(self)
                .expect("the metadata contains only strings and numbers"),
        }
    }

    /// Returns whether this metadata fits in the catalog record of `key`, including the fields that
    /// are added later.
    pub fn fits(&self, key: &ObjectKey) -> bool {
        let base = Self {
            etag: String::new(),
            checksum: None,
            upload_id: String::new(),
            ..self.clone()
        };
        base.to_attribute().value.len() + RESERVED_BYTES + OVERHEAD_BYTES <= details_bytes_max(key)
    }

    pub fn check_size(&self, key: &ObjectKey) -> S3Result<()> {
        let bytes: usize = self
            .user_metadata
            .iter()
            .map(|(name, value)| name.len() + value.len())
            .sum();
        if bytes <= USER_METADATA_BYTES_MAX && self.fits(key) {
            return Ok(());
        }
        Err(s3_error!(
            MetadataTooLarge,
            "user metadata is limited to 2 KiB, and to 3 KiB together with the object key and \
             stored headers"
        ))
    }

    /// Returns the media type for the catalog record. A client cannot assign one of the internal
    /// `vnd.pacsvault` types.
    pub fn media_type(&self) -> &str {
        let content_type = self.headers.get("content-type").map(String::as_str);
        content_type
            .filter(|media_type| media_type.len() <= 127 && !media_type.contains("vnd.pacsvault"))
            .unwrap_or("application/octet-stream")
    }

    pub fn e_tag(&self) -> Option<dto::ETag> {
        Some(dto::ETag::Strong(self.etag.clone()))
    }

    pub fn matches(&self, condition: &dto::ETagCondition) -> bool {
        condition
            .as_etag()
            .is_none_or(|etag| etag.value() == self.etag)
    }

    /// Returns the checksum of a part, if it was stored. Part numbers start at 1.
    pub fn part_checksum(&self, number: i32) -> Option<Checksum> {
        let value = self
            .part_checksums
            .get(usize::try_from(number).ok()?.checked_sub(1)?)?;
        Some(Checksum(self.checksum.as_ref()?.0, value.clone()))
    }

    /// Returns the byte range of each part. There are none if the object is not a multipart object
    /// or its part sizes were omitted.
    pub fn part_ranges(&self) -> impl Iterator<Item = Range<u64>> {
        let sizes = self
            .parts
            .iter()
            .flat_map(|(count, bytes)| (0..*count).map(|_| *bytes));
        sizes.scan(0, |end: &mut u64, bytes| {
            Some(std::mem::replace(end, end.saturating_add(bytes))..*end)
        })
    }
}

pub fn is_delete_marker(committed: &CommittedVersion) -> bool {
    committed.commit.media_type == DELETE_MARKER
}

/// Returns the name of the object within its bucket.
pub fn object_name(committed: &CommittedVersion) -> &str {
    committed
        .commit
        .key
        .object_name()
        .map_or("", |name| name.as_str())
}

/// Returns the S3 version ID: the version number, or `null` for the null version and for objects
/// outside buckets.
pub fn version_id(committed: &CommittedVersion) -> String {
    if committed.settings.is_null || committed.commit.key.object_name().is_none() {
        "null".to_owned()
    } else {
        committed.version.to_string()
    }
}

/// Returns the server-side encryption algorithm, which is the same for every object.
pub fn sse_algorithm() -> Option<dto::ServerSideEncryption> {
    Some(dto::ServerSideEncryption::from_static(
        dto::ServerSideEncryption::AES256,
    ))
}
