//! Errors from decoding a pack.

/// The reason why a part of a pack cannot be decoded. It never contains any of the pack's content.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    #[error("the range {start}..{end} is outside a pack member of {size_bytes} bytes")]
    InvalidRange {
        start: u64,
        end: u64,
        size_bytes: u64,
    },
    #[error("the length of a pack member's extent does not match its blocks")]
    InvalidExtent,
    #[error("block {index} of a pack member is malformed")]
    InvalidBlock { index: u64 },
    #[error("the block offset table of a pack member is malformed")]
    InvalidTable,
    #[error("an excerpt group of the pack is malformed")]
    InvalidExcerpts,
    #[error("the trailer of the pack is malformed")]
    InvalidTrailer,
    #[error("pack format version {version} is not supported; upgrade this process")]
    UnsupportedVersion { version: u32 },
}
