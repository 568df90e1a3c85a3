//! Fills a range of a file with zeros. The caller is responsible for syncing the file.

use std::{io, ops::Range};

use pacsvault_ports::disk::DiskFile;

use crate::format::to_usize;

/// The maximum size of one read or write.
const PIECE_BYTES_MAX: u64 = 1 << 20;

/// Zeroes a range, but writes only where it is not already zero, so that no new blocks are allocated on a full disk.
pub(crate) fn clear(file: &dyn DiskFile, part: Range<u64>) -> io::Result<()> {
    let mut buffer = vec![0_u8; to_usize(PIECE_BYTES_MAX.min(part.end.saturating_sub(part.start)))];
    let mut offset = part.start;
    while offset < part.end {
        let count = (part.end - offset).min(PIECE_BYTES_MAX);
        let piece = &mut buffer[..to_usize(count)];
        // From the device: what is cached may be older than a write that was refused. What cannot be read may be anything.
        let is_read = file.read_at_uncached(offset, piece).is_ok();
        let is_soiled = |byte: &u8| !is_read || *byte != 0;
        let (first, last) = (piece.iter().position(is_soiled), piece.iter().rposition(is_soiled));
        if let (Some(first), Some(last)) = (first, last) {
            let soiled = &mut piece[first..=last];
            soiled.fill(0);
            file.write_at(offset + first as u64, &[&*soiled])?;
        }
        offset += count;
    }
    Ok(())
}

/// Writes zeros over an entire range.
pub(crate) fn write_zeros(file: &dyn DiskFile, part: Range<u64>) -> io::Result<()> {
    let zeros = vec![0; to_usize(PIECE_BYTES_MAX.min(part.end.saturating_sub(part.start)))];
    let mut offset = part.start;
    while offset < part.end {
        let count = (part.end - offset).min(PIECE_BYTES_MAX);
        file.write_at(offset, &[&zeros[..to_usize(count)]])?;
        offset += count;
    }
    Ok(())
}
