//! Classifies I/O errors. This is the only module that distinguishes a failing disk from other
//! causes.
//!
//! A volume is poisoned (it rejects all writes; see `health`) when its contents can no longer be
//! known. Running out of file descriptors does not indicate a disk failure, and it affects all
//! disks of a host at the same time. Treating it as a disk failure would take all of those disks
//! out of service.
//!
//! # Why it is safe to continue after an error that is not a media error
//!
//! - *Directory operations* (create, rename, remove, list and measure free space): when space,
//!   memory, descriptors or permission are missing, the kernel fails before it changes anything,
//!   and no partly created file contains a record. If a directory sync fails, the next operation
//!   that depends on the sync repeats it. If the kernel has dropped directory changes, it reports a
//!   media error.
//! - *A write* may have partly reached the file, after all acknowledged data. It is rolled back
//!   before anything else is acknowledged (see `segment_log`).
//! - *A read* that fails this way does not indicate that the data is corrupt. Recovery therefore
//!   fails instead of skipping the data.
//! - *A data sync* is the exception: every failure poisons the volume, except on a new spare file,
//!   which is discarded. The kernel may have dropped the pages that it could not write, and the
//!   next sync would still report success.
//!
//! A read-only file system (`EROFS`) is treated as a media error, because the kernel makes a file
//! system read-only after it has encountered an error.

use std::{error::Error, fmt, io};

use pacsvault_ports::peer::ErrorCode;
use rustix::io::Errno;

/// The cause of an I/O error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IoErrorCause {
    /// The disk is full, or the quota is exceeded.
    DiskFull,
    /// The process or the host lacks a resource.
    Shortage(ResourceShortage),
    /// The device or its file system has failed. This includes every error that matches no other
    /// variant.
    Media,
}

/// A resource that the process or the host lacks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ResourceShortage {
    /// The process or the host has run out of file descriptors.
    Descriptors,
    /// Memory is exhausted, or the kernel reported a transient condition such as `EAGAIN` or
    /// `EBUSY`.
    Memory,
    /// The process lacks permission to access a file or the directory.
    Permission,
    /// A file would exceed the file size limit of the process.
    FileSize,
}

impl IoErrorCause {
    /// Determines the cause of `error`.
    pub fn classify(error: &io::Error) -> Self {
        match errno(error) {
            Some(Errno::MFILE | Errno::NFILE) => {
                return Self::Shortage(ResourceShortage::Descriptors);
            }
            Some(
                Errno::NOMEM
                | Errno::NOBUFS
                | Errno::AGAIN
                | Errno::INTR
                | Errno::BUSY
                | Errno::NOLCK,
            ) => {
                return Self::Shortage(ResourceShortage::Memory);
            }
            Some(Errno::ACCESS | Errno::PERM) => {
                return Self::Shortage(ResourceShortage::Permission);
            }
            Some(Errno::FBIG) => return Self::Shortage(ResourceShortage::FileSize),
            Some(_) | None => {}
        }
        match error.kind() {
            _ if is_full(error) => Self::DiskFull,
            io::ErrorKind::OutOfMemory
            | io::ErrorKind::WouldBlock
            | io::ErrorKind::Interrupted
            | io::ErrorKind::ResourceBusy => Self::Shortage(ResourceShortage::Memory),
            io::ErrorKind::PermissionDenied => Self::Shortage(ResourceShortage::Permission),
            io::ErrorKind::FileTooLarge => Self::Shortage(ResourceShortage::FileSize),
            _ => Self::Media,
        }
    }
}

fn is_full(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
    )
}

impl ResourceShortage {
    /// Returns the error code, which is documented in `docs/reference/errors/`.
    pub fn code(self) -> ErrorCode {
        match self {
            Self::Descriptors => ErrorCode::TooManyOpenFiles,
            Self::Memory => ErrorCode::OutOfMemory,
            Self::Permission | Self::FileSize => ErrorCode::FilePermission,
        }
    }

    /// Describes how an operator can resolve the shortage.
    pub fn remedy(self) -> &'static str {
        match self {
            Self::Descriptors => {
                "find the cause of the open connections or files, and raise the open file limit \
                 (LimitNOFILE= in the systemd unit, or ulimit -Hn)"
            }
            Self::Memory => {
                "find the process that is using the host's memory, or raise the memory limit of \
                 the node"
            }
            Self::FileSize => {
                "remove the file size limit (LimitFSIZE= in the systemd unit, or ulimit -f), then \
                 restart the node"
            }
            Self::Permission => {
                "make the user that runs the node the owner of the directory and its files (chown \
                 -R)"
            }
        }
    }
}

/// An I/O error with the step and the path at which it occurred. The original error is kept so that
/// its errno can be classified.
#[derive(Debug)]
struct ContextError {
    context: String,
    source: io::Error,
}

impl fmt::Display for ContextError {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}: {}", self.context, self.source)
    }
}

impl Error for ContextError {}

/// Adds `context` to the message of an error, and preserves its kind and errno.
pub(crate) fn with_context(context: String, source: io::Error) -> io::Error {
    io::Error::new(source.kind(), ContextError { context, source })
}

fn errno(error: &io::Error) -> Option<Errno> {
    let inner = error
        .get_ref()
        .and_then(|inner| inner.downcast_ref::<ContextError>());
    inner.map_or_else(
        || Errno::from_io_error(error),
        |wrapper| errno(&wrapper.source),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errno_determines_error_cause() {
        let shortages = [
            (Errno::MFILE, ResourceShortage::Descriptors),
            (Errno::NFILE, ResourceShortage::Descriptors),
            (Errno::NOMEM, ResourceShortage::Memory),
            (Errno::AGAIN, ResourceShortage::Memory),
            (Errno::INTR, ResourceShortage::Memory),
            (Errno::ACCESS, ResourceShortage::Permission),
            (Errno::PERM, ResourceShortage::Permission),
            (Errno::FBIG, ResourceShortage::FileSize),
        ];
        for (errno, shortage) in shortages {
            let wrapped = with_context(
                "open /v/seg".to_owned(),
                with_context("open".to_owned(), errno.into()),
            );
            assert_eq!(
                IoErrorCause::classify(&errno.into()),
                IoErrorCause::Shortage(shortage),
                "{errno:?}"
            );
            assert_eq!(
                IoErrorCause::classify(&wrapped),
                IoErrorCause::Shortage(shortage),
                "with context: {wrapped}"
            );
        }
        for errno in [Errno::NOSPC, Errno::DQUOT] {
            assert_eq!(
                IoErrorCause::classify(&errno.into()),
                IoErrorCause::DiskFull
            );
        }
        for errno in [
            Errno::IO,
            Errno::ROFS,
            Errno::NODEV,
            Errno::NXIO,
            Errno::NOENT,
            Errno::STALE,
        ] {
            assert_eq!(
                IoErrorCause::classify(&errno.into()),
                IoErrorCause::Media,
                "{errno:?}"
            );
        }
    }
}
