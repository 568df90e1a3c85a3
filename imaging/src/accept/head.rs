//! Buffers the start of an incoming file until its header can be parsed.

use std::{io, time::Duration};

use bytes::Bytes;
use futures::{StreamExt, stream};
use pacsvault_dicom::{Header, read, read_start};
use pacsvault_net::budget::{self, Reservation};
use tokio::time::timeout;

use super::error::AcceptError;

/// The header is first parsed when this many bytes are buffered, and again each time the buffer has
/// grown fourfold. Most headers have a few kilobytes.
const FIRST_PARSE_BYTES: usize = 64 << 10;
/// The maximum size of a header. The header must be buffered, because it contains the UIDs that
/// form the object key.
const HEADER_BYTES_MAX: usize = 64 << 20;
/// The size of the largest chunk that the endpoints usually pass on.
const CHUNK_BYTES_MAX: usize = 256 << 10;
/// A header that exceeds this size is rare, and must arrive within [`LONG_HEADER_TIMEOUT`].
const LONG_HEADER_BYTES: usize = 1 << 20;
/// The time limit for reading a long header. It allows a header of the maximum size at 5 Mbit/s.
const LONG_HEADER_TIMEOUT: Duration = Duration::from_secs(120);

type FileStream = stream::Fuse<stream::BoxStream<'static, io::Result<Bytes>>>;

/// The start of a file that is being received.
pub struct Head {
    pub bytes: Vec<u8>,
    /// Covers `bytes` once they are longer than the fixed buffers of a request.
    pub memory: Reservation,
}

impl Head {
    /// Appends chunks of `file` until the header can be parsed. Returns `None` if the header does
    /// not end within `bytes_max`.
    async fn read_header_within(
        &mut self,
        file: &mut FileStream,
        bytes_max: usize,
    ) -> Result<Option<Header>, AcceptError> {
        while self.bytes.len() < bytes_max {
            let length = self.bytes.len();
            let next_parse_len = (length * 4).clamp(FIRST_PARSE_BYTES, bytes_max);
            if length > 0 {
                // The buffer is copied when it grows, and its last chunk can overshoot.
                let capacity = next_parse_len + CHUNK_BYTES_MAX;
                self.memory.grow_to((length + capacity) as u64).await?;
                self.bytes.reserve_exact(capacity - length);
                self.memory.shrink_to(capacity as u64);
            }
            while self.bytes.len() < next_parse_len {
                let Some(chunk) = file.next().await else {
                    return self.parse_as_file().await.map(Some);
                };
                self.bytes.extend_from_slice(&chunk?);
            }
            if let Some(header) = self.parse(read_start).await {
                return Ok(Some(header));
            }
        }
        Ok(None)
    }

    pub async fn read_header(&mut self, file: &mut FileStream) -> Result<Header, AcceptError> {
        if let Some(header) = self.read_header_within(file, LONG_HEADER_BYTES).await? {
            return Ok(header);
        }
        let long_header = self.read_header_within(file, HEADER_BYTES_MAX);
        match timeout(LONG_HEADER_TIMEOUT, long_header).await {
            Ok(Ok(None)) => self.parse_as_file().await,
            Ok(Ok(Some(header))) => Ok(header),
            Ok(Err(error)) => Err(error),
            Err(elapsed) => Err(io::Error::from(elapsed).into()),
        }
    }

    /// Parses the buffered bytes as if they were the entire file.
    async fn parse_as_file(&mut self) -> Result<Header, AcceptError> {
        Ok(self.parse(|bytes| read(bytes, bytes.len() as u64)).await?)
    }

    async fn parse<T: Send + 'static>(&mut self, parser: fn(&[u8]) -> T) -> T {
        let bytes = std::mem::take(&mut self.bytes);
        let (output, bytes) = budget::run_parser(move || (parser(&bytes), bytes)).await;
        self.bytes = bytes;
        output
    }

    /// Returns the bytes, which keep their reservation.
    pub fn into_bytes(mut self) -> Bytes {
        self.bytes.shrink_to_fit();
        self.memory.attach(self.bytes.into())
    }
}
