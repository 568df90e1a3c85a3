//! The contents list, `contents.jsonl`, which maps each exported file to the object version that it
//! contains. Each line is one JSON object.

use pacsvault_dicom::{correction::check_value, tags};
use pacsvault_model::{
    catalog::command::Attribute,
    documents::{CORRECTION, correction_key, is_disposable},
    ids::{Digest, ObjectKey, VersionNumber, WallMillis},
    limits::{MEDIA_TYPE_BYTES_MAX, STRIPE_BYTES_MAX, STRIPES_MAX},
};
use serde::{Deserialize, Serialize};

use crate::{
    bag::{CONTENTS, IMAGES_DIR, OTHER_DIR, PAYLOAD_DIR, RECEIPTS_DIR},
    error::{Defect, Error},
    untrusted_dir::check_path,
};

/// The maximum size of the DICOM file header that an export prepends to an instance: a preamble,
/// and a file meta group with five UIDs of up to 128 bytes each.
pub const ADDED_BYTES_MAX: u64 = 1 << 10;

/// An exported object version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// The path of the file, relative to the root of the medium.
    pub path: String,
    pub key: ObjectKey,
    pub version: VersionNumber,
    /// The time at which the version was stored in the cluster.
    pub time: WallMillis,
    /// The media type, such as `application/dicom`.
    pub media_type: String,
    /// The length of the DICOM file header that the export prepended, or 0 if it added none.
    pub added_bytes: u64,
    /// The size of the content, excluding `added_bytes`.
    pub size_bytes: u64,
    /// The BLAKE3 digest of the content.
    pub digest: Digest,
    /// The stored content, if the export has applied the outgoing view to it. No receipt covers the
    /// content on the medium in that case.
    pub edited_from: Option<StoredContent>,
    /// The Issuer of Patient ID that the cluster has assigned, if the content does not include it.
    pub assigned_issuer: Option<String>,
}

/// The content that the cluster stores, and that a receipt describes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StoredContent {
    pub size_bytes: u64,
    /// The BLAKE3 digest.
    pub digest: Digest,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct JsonEntry {
    path: String,
    key: String,
    version: u32,
    stored_millis: u64,
    media_type: String,
    added_bytes: u64,
    size_bytes: u64,
    blake3: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    edited_from: Option<JsonStoredContent>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    assigned_issuer: Option<String>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct JsonStoredContent {
    size_bytes: u64,
    blake3: String,
}

impl Entry {
    /// Returns the content that the cluster stored for this version.
    pub fn stored_content(&self) -> StoredContent {
        self.edited_from.unwrap_or(StoredContent {
            size_bytes: self.size_bytes,
            digest: self.digest,
        })
    }

    /// Returns the assigned issuer as an attribute.
    pub(crate) fn issuer_attribute(&self) -> Option<Attribute> {
        self.assigned_issuer.clone().map(|value| Attribute {
            tag: tags::ISSUER_OF_PATIENT_ID,
            value,
        })
    }

    /// Returns whether the file is an instance that the DICOMDIR lists.
    pub fn is_image(&self) -> bool {
        self.path.starts_with(IMAGES_DIR)
    }

    /// Returns whether the key is the one reserved for the correction of a study.
    pub fn is_correction(&self) -> bool {
        self.key
            .study()
            .is_some_and(|study| self.key == correction_key(&self.key.tenant, study))
    }

    /// Returns the path of the object's receipt on the medium.
    pub fn receipt_path(&self) -> String {
        format!(
            "{RECEIPTS_DIR}{}.receipt",
            self.path.trim_start_matches(PAYLOAD_DIR)
        )
    }

    /// Serializes the entry as one line of JSON, including the line feed.
    pub(crate) fn to_json_line(&self) -> String {
        let line = JsonEntry {
            path: self.path.clone(),
            key: self.key.to_string(),
            version: self.version.0,
            stored_millis: self.time.0,
            media_type: self.media_type.clone(),
            added_bytes: self.added_bytes,
            size_bytes: self.size_bytes,
            blake3: self.digest.to_string(),
            edited_from: self.edited_from.map(|stored| JsonStoredContent {
                size_bytes: stored.size_bytes,
                blake3: stored.digest.to_string(),
            }),
            assigned_issuer: self.assigned_issuer.clone(),
        };
        serde_json::to_string(&line).expect("strings and integers always serialize") + "\n"
    }

    pub(crate) fn parse(line: &str) -> Result<Self, Error> {
        let malformed = || Defect::Malformed.at(CONTENTS);
        let line: JsonEntry = serde_json::from_str(line).map_err(|_| malformed())?;
        check_path(&line.path)?;
        if line.added_bytes > ADDED_BYTES_MAX
            || line.size_bytes > STRIPE_BYTES_MAX * u64::from(STRIPES_MAX)
        {
            return Err(Defect::TooLarge.at(&line.path));
        }
        let edited_from = match line.edited_from {
            Some(stored) => Some(StoredContent {
                size_bytes: stored.size_bytes,
                digest: stored.blake3.parse().map_err(|_| malformed())?,
            }),
            None => None,
        };
        let entry = Self {
            path: line.path,
            key: line.key.parse().map_err(|_| malformed())?,
            version: VersionNumber(line.version),
            time: WallMillis(line.stored_millis),
            media_type: line.media_type,
            added_bytes: line.added_bytes,
            size_bytes: line.size_bytes,
            digest: line.blake3.parse().map_err(|_| malformed())?,
            edited_from,
            assigned_issuer: line.assigned_issuer,
        };
        if entry.is_valid() {
            Ok(entry)
        } else {
            Err(malformed())
        }
    }

    fn is_valid(&self) -> bool {
        let has_valid_path = if self.is_image() {
            self.key.is_instance()
        } else {
            self.path.starts_with(OTHER_DIR) && self.added_bytes == 0
        };
        // The receipt does not cover the media type, so a medium must not be able to give arbitrary
        // content a type that has a special meaning to the cluster.
        let media_type = &self.media_type;
        let is_well_formed =
            media_type.len() <= MEDIA_TYPE_BYTES_MAX && !media_type.contains(char::is_control);
        let has_valid_issuer = self
            .issuer_attribute()
            .is_none_or(|issuer| check_value(&issuer).is_ok());
        has_valid_path
            && has_valid_issuer
            && (self.edited_from.is_none() || self.key.is_instance())
            && is_well_formed
            && !is_disposable(media_type)
            && (media_type != CORRECTION || self.is_correction())
    }
}
