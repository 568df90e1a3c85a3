//! Converts numbers, digests and times between their stored form and their S3 form.

use std::time::{Duration, SystemTime};

use s3s::dto;

/// Converts a size or a count to the signed type that S3 uses. A value that does not fit becomes 0.
pub fn to_signed<T: TryFrom<u64> + Default>(number: u64) -> T {
    T::try_from(number).unwrap_or_default()
}

pub fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Converts milliseconds since the Unix epoch to an S3 timestamp. A time after the year 9999
/// becomes the end of that year.
pub fn timestamp(millis: u64) -> dto::Timestamp {
    (SystemTime::UNIX_EPOCH + Duration::from_millis(millis.min(253_402_300_799_999))).into()
}

/// Converts an S3 timestamp to milliseconds since the Unix epoch. A time before the epoch becomes
/// 0.
pub fn millis(timestamp: &dto::Timestamp) -> u64 {
    u64::try_from(time::OffsetDateTime::from(timestamp.clone()).unix_timestamp_nanos() / 1_000_000)
        .unwrap_or(0)
}
