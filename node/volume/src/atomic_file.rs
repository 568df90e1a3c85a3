//! Atomic replacement of small files, which is used for state files and checkpoints.
//!
//! **Invariant.** After any crash, the file has either its old or its new contents, and never a mixture.

use std::io;

use pacsvault_ports::disk::Disk;

use crate::crash;

/// The suffix of a file that is still being written.
pub(crate) const PART_SUFFIX: &str = ".tmp";

/// Durably replaces the file `name` with `bytes`. The old contents survive a power loss until the new ones do. The
/// caller must not replace the same file concurrently.
///
/// # Errors
/// A failure leaves a complete file under `name`, if there was one. A failed data sync is always classified as a media
/// error (see `io_error`).
pub(crate) fn replace_file(disk: &dyn Disk, name: &str, bytes: &[u8]) -> io::Result<()> {
    let part = format!("{name}{PART_SUFFIX}");
    // CRASH(volume.publish.1): what a refused try left may stay; it is met again here and at the next open.
    crash::point("volume.publish.1");
    remove(disk, &part)?;
    // CRASH(volume.publish.2): a part of any length and content may be left. Opening removes it.
    crash::point("volume.publish.2");
    let file = disk.create(&part, bytes.len() as u64)?;
    file.write_at(0, &[bytes])?;
    file.sync_data().map_err(io::Error::other)?;
    // CRASH(volume.publish.3): a whole part beside the file before. Opening removes it.
    crash::point("volume.publish.3");
    disk.rename(&part, name)?;
    // CRASH(volume.publish.4): the name may be that of the file before or of this one: both are whole. A note may be either. A
    // checkpoint, old or new, is true of the beginning of its segment, which was durable before and is never written again; and
    // nothing rests on its being there.
    crash::point("volume.publish.4");
    disk.sync_names()
}

/// Removes a file if it exists. The removal is not synced.
pub(crate) fn remove(disk: &dyn Disk, name: &str) -> io::Result<()> {
    match disk.remove(name) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        Ok(()) | Err(_) => Ok(()),
    }
}
