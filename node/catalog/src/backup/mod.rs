//! Backup monitoring and disaster recovery.

pub mod recovery;
pub mod reports;
