//! Fills a range of a file with zeros. The caller is responsible for syncing the file.

use std::{io, ops::Range};

use pacsvault_ports::disk::DiskFile;

use crate::format::to_usize;

/// The maximum size of one read or write.
const IO_BYTES_MAX: u64 = 1 << 20;

/// Zeroes a range, but writes only where it is not already zero, so that no new blocks are
/// allocated on a full disk.
pub(crate) fn clear_range(file: &dyn DiskFile, range: Range<u64>) -> io::Result<()> {
    let mut buffer = vec![0_u8; to_usize(IO_BYTES_MAX.min(range.end.saturating_sub(range.start)))];
    let mut offset = range.start;
    while offset < range.end {
        let count = (range.end - offset).min(IO_BYTES_MAX);
        let block = &mut buffer[..to_usize(count)];
        // Read from the device, because the cache may be older than a failed write. An unreadable
        // range may contain anything, so it is overwritten.
        let read_succeeded = file.read_at_uncached(offset, block).is_ok();
        let is_dirty = |byte: &u8| !read_succeeded || *byte != 0;
        let first = block.iter().position(is_dirty);
        let last = block.iter().rposition(is_dirty);
        if let (Some(first), Some(last)) = (first, last) {
            let dirty = &mut block[first..=last];
            dirty.fill(0);
            file.write_at(offset + first as u64, &[&*dirty])?;
        }
        offset += count;
    }
    Ok(())
}

/// Writes zeros over an entire range.
pub(crate) fn write_zeros(file: &dyn DiskFile, range: Range<u64>) -> io::Result<()> {
    let zeros = vec![0; to_usize(IO_BYTES_MAX.min(range.end.saturating_sub(range.start)))];
    let mut offset = range.start;
    while offset < range.end {
        let count = (range.end - offset).min(IO_BYTES_MAX);
        file.write_at(offset, &[&zeros[..to_usize(count)]])?;
        offset += count;
    }
    Ok(())
}
