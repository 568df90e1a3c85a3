//! `contents.jsonl`: which stored object each file of a medium is. One JSON object on each line.

use pacsvault_model::{
    documents::{CORRECTION, correction_of, is_disposable},
    ids::{Digest, ObjectKey, VersionNumber, WallMillis},
    limits::{MEDIA_TYPE_BYTES_MAX, STRIPE_BYTES_MAX, STRIPES_MAX},
};
use serde::{Deserialize, Serialize};

use crate::{
    bag::{CONTENTS, IMAGES, OTHERS, PAYLOAD, RECEIPTS},
    error::{Error, Flaw},
    folder::check_path,
};

/// Most bytes that an export puts in front of an image: a preamble, and a meta group with five UIDs of up to 128 bytes.
pub const ADDED_BYTES_MAX: u64 = 1 << 10;

/// A stored object on a medium.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// Its file, within the medium.
    pub path: String,
    /// What it was stored as.
    pub key: ObjectKey,
    /// Its version there.
    pub version: VersionNumber,
    /// When that was stored.
    pub time: WallMillis,
    /// Such as `application/dicom`.
    pub media_type: String,
    /// Bytes that the file has in front of the stored ones: the header that an image came without.
    pub added_bytes: u64,
    /// Stored bytes.
    pub size_bytes: u64,
    /// Their BLAKE3.
    pub digest: Digest,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Line {
    path: String,
    key: String,
    version: u32,
    stored_millis: u64,
    media_type: String,
    added_bytes: u64,
    size_bytes: u64,
    blake3: String,
}

impl Entry {
    /// Whether the DICOMDIR lists it.
    pub fn is_image(&self) -> bool {
        self.path.starts_with(IMAGES)
    }

    /// Whether it stands where the correction of a study does.
    pub fn is_correction(&self) -> bool {
        self.key.study().is_some_and(|study| self.key == correction_of(&self.key.tenant, study))
    }

    /// The file of its receipt.
    pub fn receipt_path(&self) -> String {
        format!("{RECEIPTS}{}.receipt", self.path.trim_start_matches(PAYLOAD))
    }

    /// With its line feed.
    pub(crate) fn line(&self) -> String {
        let line = Line {
            path: self.path.clone(),
            key: self.key.to_string(),
            version: self.version.0,
            stored_millis: self.time.0,
            media_type: self.media_type.clone(),
            added_bytes: self.added_bytes,
            size_bytes: self.size_bytes,
            blake3: self.digest.to_string(),
        };
        serde_json::to_string(&line).expect("texts and numbers") + "\n"
    }

    pub(crate) fn parse(line: &str) -> Result<Self, Error> {
        let malformed = || Flaw::Malformed.at(CONTENTS);
        let line: Line = serde_json::from_str(line).map_err(|_| malformed())?;
        check_path(&line.path)?;
        if line.added_bytes > ADDED_BYTES_MAX || line.size_bytes > STRIPE_BYTES_MAX * u64::from(STRIPES_MAX) {
            return Err(Flaw::TooLarge.at(&line.path));
        }
        let entry = Self {
            path: line.path,
            key: line.key.parse().map_err(|_| malformed())?,
            version: VersionNumber(line.version),
            time: WallMillis(line.stored_millis),
            media_type: line.media_type,
            added_bytes: line.added_bytes,
            size_bytes: line.size_bytes,
            digest: line.blake3.parse().map_err(|_| malformed())?,
        };
        if entry.is_sound() { Ok(entry) } else { Err(malformed()) }
    }

    fn is_sound(&self) -> bool {
        let is_placed = if self.is_image() {
            self.key.is_instance()
        } else {
            self.path.starts_with(OTHERS) && self.added_bytes == 0
        };
        // No receipt covers the type. Those that the vault acts on must not be given to other content.
        let kind = &self.media_type;
        let is_plain = kind.len() <= MEDIA_TYPE_BYTES_MAX && !kind.contains(char::is_control);
        is_placed && is_plain && !is_disposable(kind) && (kind != CORRECTION || self.is_correction())
    }
}
