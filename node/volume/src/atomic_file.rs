//! Atomic replacement of small files, which is used for state files and checkpoints.
//!
//! # Invariants
//!
//! After any crash, the file has either its old or its new contents, and never a mixture.

use std::io;

use pacsvault_ports::disk::Disk;

use crate::crash;

/// The suffix of a file that is still being written.
pub(crate) const TEMP_SUFFIX: &str = ".tmp";

/// Durably replaces the file `name` with `bytes`. The old contents remain durable until the new
/// contents are durable. The caller must not replace the same file concurrently.
///
/// # Errors
/// A failure leaves a complete file under `name`, if there was one. A failed data sync is always
/// classified as a media error (see `io_error`).
pub(crate) fn replace_file(disk: &dyn Disk, name: &str, bytes: &[u8]) -> io::Result<()> {
    let temp_name = format!("{name}{TEMP_SUFFIX}");
    // CRASH(volume.publish.1): the temporary file of an earlier failed attempt may remain. The next
    // attempt or the next recovery removes it.
    crash::point("volume.publish.1");
    remove(disk, &temp_name)?;
    // CRASH(volume.publish.2): a temporary file with any length and contents may remain. Recovery
    // removes it.
    crash::point("volume.publish.2");
    let file = disk.create(&temp_name, bytes.len() as u64)?;
    file.write_at(0, &[bytes])?;
    file.sync_data().map_err(io::Error::other)?;
    // CRASH(volume.publish.3): a complete temporary file may remain next to the old file. Recovery
    // removes it.
    crash::point("volume.publish.3");
    disk.rename(&temp_name, name)?;
    // CRASH(volume.publish.4): the name refers to either the old or the new file, and both are
    // complete. A state file may have either value. If the file is a checkpoint, both versions
    // correctly describe a prefix of the segment, because that prefix was already durable and is
    // never rewritten. No guarantee depends on the presence of a checkpoint.
    crash::point("volume.publish.4");
    disk.sync_dir()
}

/// Removes a file if it exists. The removal is not synced.
pub(crate) fn remove(disk: &dyn Disk, name: &str) -> io::Result<()> {
    match disk.remove(name) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        Ok(()) | Err(_) => Ok(()),
    }
}
