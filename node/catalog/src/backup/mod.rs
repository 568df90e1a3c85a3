//! The changes that a backup reads, backup monitoring and disaster recovery.

pub mod changes;
pub mod recovery;
pub mod reports;
