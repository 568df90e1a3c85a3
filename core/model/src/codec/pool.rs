//! A pool that reuses shard buffers across stripes.
//!
//! Allocating memory for a 16 MiB stripe takes four times as long as encoding it, because the
//! allocator returns large blocks to the operating system, which must zero every page again. A
//! shard's buffer therefore returns to the pool when its last reference is dropped.
//!
//! # Invariants
//!
//! - A pool keeps at most [`IDLE_BYTES_MAX`] bytes of idle buffers.
//! - Each buffer has exactly one owner: the pool, the code that fills it, or the finished shard.
//! - A recycled buffer has length 0, so its previous content cannot be read.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};

/// The maximum total capacity of the idle buffers in one pool. It fits the parity of eight 16 MiB
/// stripes with 4+2, four with 2+2, or two with 3+3 (whose buffers are rounded up to 8 MiB).
const IDLE_BYTES_MAX: usize = 64 << 20;
/// The smallest buffer that is pooled. Allocators already reuse smaller blocks.
const POOLED_BYTES_MIN: usize = 128 << 10;

/// Idle buffers, grouped by capacity. Clones refer to the same pool.
#[derive(Clone, Default)]
pub(super) struct Pool(Arc<Mutex<IdleBuffers>>);

#[derive(Default)]
struct IdleBuffers {
    by_capacity: BTreeMap<usize, Vec<Vec<u8>>>,
    bytes: usize,
}

impl Pool {
    /// Returns an empty buffer with a capacity of at least `width` bytes.
    ///
    /// The capacity of a pooled buffer is rounded up to a power of two, so that shards of similar
    /// length can share buffers. The excess uses only address space until a longer shard writes to
    /// it.
    pub(super) fn take(&self, width: usize) -> Vec<u8> {
        if width < POOLED_BYTES_MIN {
            return Vec::with_capacity(width);
        }
        let capacity = width.next_power_of_two();
        let mut idle = self.lock();
        let Some(buffer) = idle.by_capacity.get_mut(&capacity).and_then(Vec::pop) else {
            return Vec::with_capacity(capacity);
        };
        idle.bytes -= capacity;
        buffer
    }

    /// Converts a filled buffer into a shard. The buffer returns to the pool when the last clone of
    /// the shard is dropped.
    pub(super) fn freeze(&self, buffer: Vec<u8>) -> Bytes {
        if buffer.len() < POOLED_BYTES_MIN {
            return Bytes::from(buffer);
        }
        Bytes::from_owner(PooledBuffer {
            buffer,
            pool: self.clone(),
        })
    }

    fn recycle(&self, mut buffer: Vec<u8>) {
        buffer.clear();
        let capacity = buffer.capacity();
        let mut idle = self.lock();
        if capacity.is_power_of_two() && idle.bytes + capacity <= IDLE_BYTES_MAX {
            idle.bytes += capacity;
            idle.by_capacity.entry(capacity).or_default().push(buffer);
        }
    }

    fn lock(&self) -> MutexGuard<'_, IdleBuffers> {
        self.0.lock()
    }
}

/// A buffer that returns to its pool when it is dropped.
struct PooledBuffer {
    buffer: Vec<u8>,
    pool: Pool,
}

impl AsRef<[u8]> for PooledBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.buffer
    }
}

impl Drop for PooledBuffer {
    fn drop(&mut self) {
        self.pool.recycle(std::mem::take(&mut self.buffer));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffer_is_recycled_only_after_last_clone_is_dropped() {
        let pool = Pool::default();
        let mut buffer = pool.take(POOLED_BYTES_MIN + 1);
        buffer.resize(POOLED_BYTES_MIN + 1, 7);
        let shard = pool.freeze(buffer);
        let part = shard.slice(5..9);
        drop(shard);
        assert_eq!(pool.lock().bytes, 0);
        assert_eq!(part, vec![7; 4]);
        drop(part);
        assert_eq!(pool.lock().bytes, 2 * POOLED_BYTES_MIN);
        assert!(pool.take(2 * POOLED_BYTES_MIN).is_empty());
        assert_eq!(pool.lock().bytes, 0);
    }

    #[test]
    fn idle_memory_stays_within_its_bound() {
        let pool = Pool::default();
        let width = IDLE_BYTES_MAX / 4;
        let filled = |pool: &Pool| {
            let mut buffer = pool.take(width);
            buffer.resize(width, 1);
            pool.freeze(buffer)
        };
        let shards: Vec<Bytes> = (0..6).map(|_| filled(&pool)).collect();
        drop(shards);
        assert_eq!(pool.lock().bytes, IDLE_BYTES_MAX);
    }

    #[test]
    fn shard_remains_valid_after_pool_is_dropped() {
        let pool = Pool::default();
        let shard = pool.freeze(vec![3; POOLED_BYTES_MIN]);
        drop(pool);
        assert_eq!(shard[POOLED_BYTES_MIN - 1], 3);
    }
}
