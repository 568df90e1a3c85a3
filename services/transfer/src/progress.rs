//! Progress reporting for transfers.

use std::sync::atomic::{AtomicU64, Ordering};

/// Receives the number of bytes that a transfer has processed.
pub trait Progress: Sync {
    /// Adds bytes that were transferred or did not need to be transferred.
    fn advance(&self, bytes: u64);

    /// Subtracts bytes that must be transferred again after a failed attempt.
    fn rewind(&self, bytes: u64);
}

/// Reports the progress of one write, which starts again at zero after a failed attempt.
pub struct AttemptProgress<'a> {
    progress: &'a dyn Progress,
    reported_bytes: AtomicU64,
}

impl<'a> AttemptProgress<'a> {
    pub fn new(progress: &'a dyn Progress) -> Self {
        Self {
            progress,
            reported_bytes: AtomicU64::new(0),
        }
    }

    /// Sets the number of bytes that the current attempt has sent.
    pub fn set(&self, sent_bytes: u64) {
        let previous = self.reported_bytes.swap(sent_bytes, Ordering::Relaxed);
        if sent_bytes >= previous {
            self.progress.advance(sent_bytes - previous);
        } else {
            self.progress.rewind(previous - sent_bytes);
        }
    }
}
