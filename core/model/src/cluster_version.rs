//! The cluster versions that introduced groups of features. A command is accepted only while its version is active.

/// The version of commands from which there are a policy and an audit log.
pub const GOVERNANCE_VERSION: u32 = 3;
/// The version of commands from which the past is kept, and there are backups, shares and a cold tier.
pub const HISTORY_VERSION: u32 = 4;
/// The version of commands from which there are settings of buckets, Object Lock and key pairs.
pub const BUCKETS_VERSION: u32 = 5;
