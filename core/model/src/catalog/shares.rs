//! Share links, which give an external recipient access to one study for a limited time.

use bytes::Bytes;

use crate::{
    encoding::{Invalid, Parsed, fixed, raw, text, v1},
    ids::{Digest, Extent, Uid},
};

/// The prefix that distinguishes the secret of a share from a user's token, which is sent in the same field.
pub const SECRET_PREFIX: &str = "share-";
/// 90 days: a second opinion takes weeks, and a link that is forgotten must end.
pub const LASTS_MS_MAX: u64 = 90 * DAY_MILLIS;
/// Most series that a share names: 4 KiB.
pub const SERIES_MAX: usize = 64;
const DAY_MILLIS: u64 = 86_400_000;
/// Hexadecimal digits of an id.
const ID_DIGITS: usize = 16;

/// What is shared, and how. Invariant, as read from a message: the bounds above hold.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Share {
    /// Which study.
    pub study: Extent,
    /// Of the secret.
    pub digest: Digest,
    /// For whom, encrypted.
    pub recipient: Bytes,
    /// Pseudonym of whom the study shows; empty when it names nobody.
    pub patient: Bytes,
    /// None: all.
    pub series: Vec<Uid>,
    /// The files may be downloaded.
    pub download: bool,
    /// One of [`crate::policy::PURPOSES`], or empty.
    pub purpose: String,
    /// For how long.
    pub lasts_ms: u64,
}

impl From<&Share> for v1::Share {
    fn from(share: &Share) -> Self {
        Self {
            scope: share.study.to_string(),
            digest: raw(&share.digest.0),
            recipient: share.recipient.clone(),
            patient: share.patient.clone(),
            series: share.series.iter().map(ToString::to_string).collect(),
            download: share.download,
            purpose: share.purpose.clone(),
            duration_ms: share.lasts_ms,
        }
    }
}

/// Replicas read shares from the log by this: what it accepts once, it must accept for ever.
impl TryFrom<v1::Share> for Share {
    type Error = Invalid;
    fn try_from(message: v1::Share) -> Parsed<Self> {
        let v1::Share { scope: extent, digest, recipient, patient, series, download, purpose, duration_ms: lasts_ms } =
            message;
        let study: Extent = text("scope", &extent)?;
        study.study().ok_or_else(|| Invalid::new("scope", "must identify a study"))?;
        if !(1..=LASTS_MS_MAX).contains(&lasts_ms) {
            return Err(Invalid::new(
                "duration_ms",
                format!("a share link must expire within {} days", LASTS_MS_MAX / DAY_MILLIS),
            ));
        }
        if series.len() > SERIES_MAX {
            return Err(Invalid::new(
                "series",
                format!("a share link can list at most {SERIES_MAX} series; omit the list to share the entire study"),
            ));
        }
        let series = series.iter().map(|uid| text("series", uid)).collect::<Parsed<_>>()?;
        let digest = Digest(fixed("digest", &digest)?);
        Ok(Self { study, digest, recipient, patient, series, download, purpose, lasts_ms })
    }
}

/// The secret with these bits, which nobody must be able to guess.
pub fn secret(random: [u8; 32]) -> String {
    format!("{SECRET_PREFIX}{}", Digest(random))
}

/// Names the share whose secret has this digest: in lists and in the audit log. It opens nothing.
pub fn id(digest: Digest) -> String {
    digest.to_string()[..ID_DIGITS].to_owned()
}
