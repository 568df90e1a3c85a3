//! CRC32C checksums of shard chunks, which a volume verifies on every append and every read.
//!
//! The checksum uses the Castagnoli polynomial (iSCSI, RFC 3720). A shard has one checksum for
//! every [`CHUNK_BYTES`], counted from its start, and the last chunk may be shorter. Checksums
//! detect accidental corruption only. BLAKE3 digests and [`crate::merkle`] protect against
//! tampering.

use crc_fast::{CrcAlgorithm, checksum};

use crate::limits::CHUNK_BYTES;

/// Returns the CRC32C of `data`.
pub fn crc32c(data: &[u8]) -> u32 {
    u32::try_from(checksum(CrcAlgorithm::Crc32Iscsi, data)).expect("a CRC32C fits in a u32")
}

/// Returns the CRC32C of each chunk of a shard, in order. The result has `ceil(len / CHUNK_BYTES)`
/// entries.
pub fn chunk_crcs(data: &[u8]) -> Vec<u32> {
    data.chunks(CHUNK_BYTES).map(crc32c).collect()
}

/// Verifies a sequence of complete chunks of a shard.
///
/// `data` must start at chunk `first_chunk` and end at a chunk boundary or at the end of the shard.
/// `crcs` contains the checksums of the entire shard, as returned by [`chunk_crcs`].
///
/// # Errors
///
/// Returns the index within the shard of the first chunk whose checksum is wrong or missing. The
/// caller should report this shard as corrupt and read another one.
pub fn verify_chunks(data: &[u8], first_chunk: usize, crcs: &[u32]) -> Result<(), usize> {
    for (offset, bytes) in data.chunks(CHUNK_BYTES).enumerate() {
        let chunk = first_chunk.saturating_add(offset);
        if crcs.get(chunk) != Some(&crc32c(bytes)) {
            return Err(chunk);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crc32c_matches_published_check_values() {
        assert_eq!(crc32c(b"123456789"), 0xE306_9283);
        assert_eq!(crc32c(&[0; 32]), 0x8A91_36AA); // SPEC: RFC 3720 B.4
    }

    #[test]
    fn bit_flip_is_reported_with_its_chunk_index() {
        let mut shard = vec![7; 2 * CHUNK_BYTES + 100];
        let crcs = chunk_crcs(&shard);
        assert_eq!(crcs.len(), 3);
        assert_eq!(verify_chunks(&shard, 0, &crcs), Ok(()));
        assert_eq!(verify_chunks(&shard[CHUNK_BYTES..], 1, &crcs), Ok(()));
        for (offset, chunk) in [
            (0, 0),
            (CHUNK_BYTES - 1, 0),
            (CHUNK_BYTES, 1),
            (2 * CHUNK_BYTES + 99, 2),
        ] {
            shard[offset] ^= 0x10;
            assert_eq!(verify_chunks(&shard, 0, &crcs), Err(chunk));
            shard[offset] ^= 0x10;
        }
    }

    #[test]
    fn shard_of_wrong_length_fails_verification() {
        let shard = vec![7; CHUNK_BYTES + 100];
        let crcs = chunk_crcs(&shard);
        assert_eq!(verify_chunks(&shard[..CHUNK_BYTES + 99], 0, &crcs), Err(1));
        assert_eq!(verify_chunks(&shard, 1, &crcs), Err(1));
        assert_eq!(verify_chunks(&shard, 2, &crcs), Err(2));
        assert_eq!(verify_chunks(&shard, 0, &crcs[..1]), Err(1));
    }
}
