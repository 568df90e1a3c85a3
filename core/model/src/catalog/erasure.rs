//! The position of an erasure in the history of the catalog.

use crate::{
    ids::{LogIndex, WallMillis},
    wire::v1,
};

/// Identifies an erasure by the log entry that performed it. The default value precedes every
/// erasure.
///
/// A store that has been swept remembers the latest erasure whose data it has removed. The log
/// index alone would not be enough, because a volume or a search database outlives a catalog
/// recovery, after which the indexes start again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ErasurePoint {
    /// Zero for an erasure from before a disaster recovery, which leaves nothing to sweep.
    pub index: LogIndex,
    /// The catalog time of the entry.
    pub time: WallMillis,
}

impl Default for ErasurePoint {
    fn default() -> Self {
        Self {
            index: LogIndex(0),
            time: WallMillis(0),
        }
    }
}

impl ErasurePoint {
    /// Returns whether a sweep up to `self` includes the erasure `other`.
    pub fn covers(self, other: Self) -> bool {
        other.index == LogIndex(0) || self.index >= other.index && self.time >= other.time
    }

    /// Encodes the index and the time as big-endian numbers.
    pub fn to_bytes(self) -> Vec<u8> {
        [self.index.0.to_be_bytes(), self.time.0.to_be_bytes()].concat()
    }

    /// Decodes the result of [`Self::to_bytes`]. Any other input results in the default value,
    /// which causes another sweep.
    pub fn from_bytes(bytes: &[u8]) -> Self {
        match bytes.as_chunks::<8>() {
            ([index, time], []) => Self {
                index: LogIndex(u64::from_be_bytes(*index)),
                time: WallMillis(u64::from_be_bytes(*time)),
            },
            _ => Self::default(),
        }
    }
}

impl From<v1::ErasureRecord> for ErasurePoint {
    fn from(record: v1::ErasureRecord) -> Self {
        Self {
            index: LogIndex(record.index),
            time: WallMillis(record.time_millis),
        }
    }
}

impl From<ErasurePoint> for v1::ErasureRecord {
    fn from(point: ErasurePoint) -> Self {
        Self {
            index: point.index.0,
            time_millis: point.time.0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn point(index: u64, time: u64) -> ErasurePoint {
        ErasurePoint {
            index: LogIndex(index),
            time: WallMillis(time),
        }
    }

    #[test]
    fn sweep_before_catalog_recovery_does_not_cover_later_erasure() {
        let swept = ErasurePoint::from_bytes(&point(5_000, 100).to_bytes());
        assert!(swept.covers(point(5_000, 100)));
        assert!(swept.covers(point(4_000, 90)));
        assert!(!swept.covers(point(5_001, 100)));
        assert!(!swept.covers(point(7, 200)));
    }
}
