//! How far long work is, and what went wrong in it.

use std::sync::{
    Mutex, PoisonError,
    atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
};

/// Problems of which the words are kept. All are counted.
const PROBLEMS_TOLD: usize = 20;

/// Shared between who works and who watches.
#[derive(Debug, Default)]
pub struct Watch {
    /// Studies and buckets to look at.
    pub total: AtomicU64,
    /// Those that were.
    pub done: AtomicU64,
    /// Versions that were read whole, with the right digest.
    pub objects: AtomicU64,
    /// Their bytes.
    pub size_bytes: AtomicU64,
    /// Asks a backup to save what it has, and to end.
    pub stop: AtomicBool,
    problems: Mutex<(u64, Vec<String>)>,
}

impl Watch {
    /// How many problems there were, and the first of them. They have names of documents, which may tell patients.
    pub fn problems(&self) -> (u64, Vec<String>) {
        self.problems.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Notes what went wrong.
    pub fn problem(&self, words: impl ToString) {
        let (count, told) = &mut *self.problems.lock().unwrap_or_else(PoisonError::into_inner);
        *count += 1;
        if told.len() < PROBLEMS_TOLD {
            told.push(words.to_string());
        }
    }

    /// Forgets the problems, before another try.
    pub(crate) fn again(&self) {
        *self.problems.lock().unwrap_or_else(PoisonError::into_inner) = Default::default();
    }

    /// Counts a version that was read whole.
    pub fn count(&self, size_bytes: u64) {
        self.objects.fetch_add(1, Relaxed);
        self.size_bytes.fetch_add(size_bytes, Relaxed);
    }
}
