//! Exclusive advisory locks on files and directories.

use std::fs::{File, TryLockError};

/// An exclusive lock that lasts until it is dropped or the process exits.
///
/// # Invariants
///
/// - There is at most one holder, even within one process.
/// - Dropping the lock releases it immediately. Closing the file would not be sufficient: a newly
///   forked child has a copy of the descriptor until it calls `exec`, and that copy would keep the
///   lock.
#[derive(Debug)]
pub struct FileLock(File);

impl FileLock {
    /// Locks the file or directory that `file` refers to, without blocking.
    ///
    /// # Errors
    /// Returns [`TryLockError::WouldBlock`] if it is already locked.
    pub fn try_acquire(file: File) -> Result<Self, TryLockError> {
        file.try_lock()?;
        Ok(Self(file))
    }
}

impl Drop for FileLock {
    fn drop(&mut self) {
        // If unlocking fails, closing the file releases the lock.
        let _ = self.0.unlock();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drop_releases_lock_despite_duplicated_descriptor() {
        let dir = tempfile::tempdir().expect("a directory");
        let open = || File::open(dir.path()).expect("opened");
        let file = open();
        let inherited_copy = file.try_clone().expect("copied");
        let lock = FileLock::try_acquire(file).expect("the directory is not locked");
        assert!(matches!(
            FileLock::try_acquire(open()),
            Err(TryLockError::WouldBlock)
        ));
        drop(lock);
        FileLock::try_acquire(open()).expect("the lock was released");
        drop(inherited_copy);
    }
}
