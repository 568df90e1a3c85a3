//! Files that are processed as streams, and the limit on the memory for processing them.

use std::io;

use bytes::Bytes;
use futures::stream::BoxStream;

/// The bytes of a file, in order.
pub type FileStream = BoxStream<'static, io::Result<Bytes>>;

/// Limits the memory that editing a file can use.
pub trait MemoryLimit: Send + 'static {
    /// Adjusts the reserved memory to `total_bytes`.
    fn reserve(&mut self, total_bytes: u64) -> impl Future<Output = io::Result<()>> + Send;
}
