//! Backups as restic repositories.
