//! The interface through which a corrupt replica has its files set aside. The `replacement` module
//! describes the procedure and its safety argument.

use std::{fmt::Debug, io};

/// Keeps the files of corrupt replicas. The owner of the stores implements this trait.
pub trait Quarantine: Debug + Send + Sync + 'static {
    /// Returns whether the files of an earlier replica are still kept. Does not block.
    fn has_copy(&self) -> bool;

    /// Fails with the reason if the current replica must not be replaced automatically. Performs
    /// blocking I/O.
    fn check_admission(&self) -> io::Result<()>;

    /// Durably requests that the next start of the process sets both stores aside and creates empty
    /// ones. Performs blocking I/O.
    fn request_replacement(&self) -> io::Result<()>;

    /// Durably removes the files of all earlier replicas. Performs blocking I/O.
    fn remove_copies(&self) -> io::Result<()>;
}
