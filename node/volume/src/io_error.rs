//! Classifies I/O errors. This is the only module that distinguishes a failing disk from other causes.
//!
//! A disk is abandoned when its contents can no longer be known. Running out of file descriptors says nothing about a
//! disk, and it affects all disks of a host at the same time. Treating it as a disk failure would lose all their data.
//!
//! **Why it is safe to continue after an error that is not a media error.**
//! - *Directory operations* (create, rename, remove, list and measure): when space, memory, descriptors or permission
//!   are missing, the kernel fails before it changes anything, and no partly created file contains a record. If a
//!   directory sync fails, the next operation that depends on it repeats it. The kernel reports changes that it has
//!   dropped as a media error.
//! - *A write* may have partly reached the file, after all acknowledged data. It is rolled back before anything else is
//!   acknowledged (see `segment_log`).
//! - *A read* that fails this way says nothing about the data and is not corruption. Recovery fails on such a read.
//! - *A data sync* is the exception: every failure is fatal. The kernel may have dropped the pages that it could not
//!   write, and the next sync would still report success.
//!
//! A file system that has become read-only has encountered an error itself, so this is treated as a media error.

use std::{error::Error, fmt, io};

use pacsvault_ports::peer::ErrorCode;
use rustix::io::Errno;

/// Whose fault it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Blame {
    /// The disk, or the share of it that we may use, is full.
    Room,
    /// The process or the machine is short of something.
    Lack(Lack),
    /// The medium, or what stands for it.
    Medium,
}

/// What the process or the machine is short of.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lack {
    /// File descriptors, of the process or of the machine.
    Descriptors,
    /// Memory, or the kernel's patience.
    Memory,
    /// Permission.
    Permission,
    /// Length of files, which a limit of the process bounds.
    FileSize,
}

impl Blame {
    /// Whose fault `error` is.
    pub fn of(error: &io::Error) -> Self {
        match errno(error) {
            Some(Errno::MFILE | Errno::NFILE) => return Self::Lack(Lack::Descriptors),
            Some(Errno::NOMEM | Errno::NOBUFS | Errno::AGAIN | Errno::INTR | Errno::BUSY | Errno::NOLCK) => {
                return Self::Lack(Lack::Memory);
            }
            Some(Errno::ACCESS | Errno::PERM) => return Self::Lack(Lack::Permission),
            Some(Errno::FBIG) => return Self::Lack(Lack::FileSize),
            Some(_) | None => {}
        }
        match error.kind() {
            _ if is_full(error) => Self::Room,
            io::ErrorKind::OutOfMemory
            | io::ErrorKind::WouldBlock
            | io::ErrorKind::Interrupted
            | io::ErrorKind::ResourceBusy => Self::Lack(Lack::Memory),
            io::ErrorKind::PermissionDenied => Self::Lack(Lack::Permission),
            io::ErrorKind::FileTooLarge => Self::Lack(Lack::FileSize),
            _ => Self::Medium,
        }
    }
}

fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

impl Lack {
    /// Returns the error code, which is documented in `docs/reference/errors/`.
    pub fn code(self) -> ErrorCode {
        match self {
            Self::Descriptors => ErrorCode::TooManyOpenFiles,
            Self::Memory => ErrorCode::OutOfMemory,
            Self::Permission | Self::FileSize => ErrorCode::FilePermission,
        }
    }

    /// What an operator does about it.
    pub fn action(self) -> &'static str {
        match self {
            Self::Descriptors => {
                "find the cause of the open connections or files, and raise the open file limit (LimitNOFILE= in the \
                 systemd unit, or ulimit -Hn)"
            }
            Self::Memory => "find the process that is using the host's memory, or raise the memory limit of the node",
            Self::FileSize => {
                "remove the file size limit (LimitFSIZE= in the systemd unit, or ulimit -f), then restart the node"
            }
            Self::Permission => "make the user that runs the node the owner of the directory and its files (chown -R)",
        }
    }
}

/// An error with the step and the path that it belongs to; what the system said stays to be asked.
#[derive(Debug)]
struct Located {
    what: String,
    source: io::Error,
}

impl fmt::Display for Located {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}: {}", self.what, self.source)
    }
}

impl Error for Located {}

/// `error`, told with what was being done.
pub(crate) fn located(what: String, source: io::Error) -> io::Error {
    io::Error::new(source.kind(), Located { what, source })
}

fn errno(error: &io::Error) -> Option<Errno> {
    let inner = error.get_ref().and_then(|inner| inner.downcast_ref::<Located>());
    inner.map_or_else(|| Errno::from_io_error(error), |located| errno(&located.source))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_medium_is_blamed_for_what_the_medium_did() {
        let lack = [
            (Errno::MFILE, Lack::Descriptors),
            (Errno::NFILE, Lack::Descriptors),
            (Errno::NOMEM, Lack::Memory),
            (Errno::AGAIN, Lack::Memory),
            (Errno::INTR, Lack::Memory),
            (Errno::ACCESS, Lack::Permission),
            (Errno::PERM, Lack::Permission),
            (Errno::FBIG, Lack::FileSize),
        ];
        for (errno, lack) in lack {
            let told = located("open /v/seg".to_owned(), located("open".to_owned(), errno.into()));
            assert_eq!(Blame::of(&errno.into()), Blame::Lack(lack), "{errno:?}");
            assert_eq!(Blame::of(&told), Blame::Lack(lack), "told with its path: {told}");
        }
        for errno in [Errno::NOSPC, Errno::DQUOT] {
            assert_eq!(Blame::of(&errno.into()), Blame::Room);
        }
        for errno in [Errno::IO, Errno::ROFS, Errno::NODEV, Errno::NXIO, Errno::NOENT, Errno::STALE] {
            assert_eq!(Blame::of(&errno.into()), Blame::Medium, "{errno:?}");
        }
    }
}
