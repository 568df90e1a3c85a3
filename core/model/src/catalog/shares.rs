//! Share links, which give an external recipient access to one study for a limited time.

use bytes::Bytes;

use crate::{
    encoding::{InvalidField, Parsed, copy_bytes, parse_fixed, parse_text, v1},
    ids::{Digest, ObjectScope, Uid},
};

/// The prefix that distinguishes the secret of a share from a user's token, which is sent in the
/// same field.
pub const SECRET_PREFIX: &str = "share-";
/// The maximum lifetime of a share link in milliseconds (90 days). A second opinion can take weeks,
/// but a forgotten link must eventually expire.
pub const DURATION_MS_MAX: u64 = 90 * DAY_MILLIS;
/// The maximum number of series that a share link can list, which corresponds to about 4 KiB of
/// UIDs.
pub const SERIES_MAX: usize = 64;
const DAY_MILLIS: u64 = 86_400_000;
/// The number of hexadecimal digits in a share ID.
const ID_DIGITS: usize = 16;

/// The definition of a share link.
///
/// Invariant: a value parsed from a message respects [`DURATION_MS_MAX`] and [`SERIES_MAX`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Share {
    /// The shared study.
    pub study: ObjectScope,
    /// The digest of the link's secret.
    pub digest: Digest,
    /// The encrypted description of the recipient.
    pub recipient: Bytes,
    /// The pseudonym of the study's patient. It is empty if the study does not identify a patient.
    pub patient: Bytes,
    /// The shared series. An empty list shares the entire study.
    pub series: Vec<Uid>,
    /// Whether the recipient may download the files.
    pub download: bool,
    /// One of [`crate::policy::PURPOSES`], or empty.
    pub purpose: String,
    /// The lifetime of the link in milliseconds.
    pub duration_ms: u64,
}

impl From<&Share> for v1::Share {
    fn from(share: &Share) -> Self {
        Self {
            scope: share.study.to_string(),
            digest: copy_bytes(&share.digest.0),
            recipient: share.recipient.clone(),
            patient: share.patient.clone(),
            series: share.series.iter().map(ToString::to_string).collect(),
            download: share.download,
            purpose: share.purpose.clone(),
            duration_ms: share.duration_ms,
        }
    }
}

/// Replicas use this conversion to read shares from the Raft log, so a stricter check needs a new
/// cluster version.
impl TryFrom<v1::Share> for Share {
    type Error = InvalidField;
    fn try_from(message: v1::Share) -> Parsed<Self> {
        let v1::Share {
            scope,
            digest,
            recipient,
            patient,
            series,
            download,
            purpose,
            duration_ms,
        } = message;
        let study: ObjectScope = parse_text("scope", &scope)?;
        study
            .study()
            .ok_or_else(|| InvalidField::new("scope", "must identify a study"))?;
        if !(1..=DURATION_MS_MAX).contains(&duration_ms) {
            return Err(InvalidField::new(
                "duration_ms",
                format!(
                    "a share link must expire within {} days",
                    DURATION_MS_MAX / DAY_MILLIS
                ),
            ));
        }
        if series.len() > SERIES_MAX {
            return Err(InvalidField::new(
                "series",
                format!(
                    "a share link can list at most {SERIES_MAX} series; omit the list to share \
                     the entire study"
                ),
            ));
        }
        let series = series
            .iter()
            .map(|uid| parse_text("series", uid))
            .collect::<Parsed<_>>()?;
        let digest = Digest(parse_fixed("digest", &digest)?);
        Ok(Self {
            study,
            digest,
            recipient,
            patient,
            series,
            download,
            purpose,
            duration_ms,
        })
    }
}

/// Formats the secret of a share link. `random` must come from a cryptographically secure
/// generator.
pub fn secret(random: [u8; 32]) -> String {
    format!("{SECRET_PREFIX}{}", Digest(random))
}

/// Returns the ID of the share whose secret has this digest. The ID appears in listings and in the
/// audit log, and does not grant access.
pub fn id(digest: Digest) -> String {
    digest.to_string()[..ID_DIGITS].to_owned()
}
