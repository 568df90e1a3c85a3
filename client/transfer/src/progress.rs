//! Progress reporting for transfers.

/// Receives the number of bytes that a transfer has processed.
pub trait Progress: Sync {
    /// Adds bytes that were transferred or did not need to be transferred.
    fn advance(&self, bytes: u64);

    /// Subtracts bytes that must be transferred again after a failed attempt.
    fn rewind(&self, bytes: u64);
}
