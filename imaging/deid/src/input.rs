//! Reads the data set of a streamed file, and inflates it if necessary.

use bytes::{Buf, Bytes, BytesMut};
use flate2::{Decompress, FlushDecompress, Status};
use futures::{StreamExt, TryStreamExt, stream};
use pacsvault_dicom::{
    Encoding,
    parser::{
        completeness::INFLATED_BYTES_MAX,
        element::HEADER_BYTES_MAX,
        walker::{Token, Walker},
    },
    part10, transfer_syntax,
};
use pacsvault_ports::file_stream::FileStream;

use crate::error::{Error, Exclusion, require};

/// The most bytes that are added to the buffer at a time.
const STEP_BYTES: usize = 64 << 10;
/// The maximum size of the preamble and the File Meta Information.
const META_BYTES_MAX: usize = 64 << 10;

pub(crate) struct Input {
    file: FileStream,
    /// The part of the last chunk of `file` that has not been buffered.
    chunk: Bytes,
    inflater: Option<Decompress>,
    buffer: BytesMut,
    pub walker: Walker,
}

impl Input {
    /// Skips the File Meta Information. Returns the data set and the UID of its transfer syntax.
    pub async fn open(file: FileStream) -> Result<(Self, String), Error> {
        let mut raw = Self::new(file, None, Encoding::EXPLICIT_LITTLE);
        raw.peek(META_BYTES_MAX).await?;
        let mut start = part10::missing_prefix(&raw.buffer, "", "");
        start.extend_from_slice(&raw.buffer);
        let (syntax, offset) = part10::locate_data_set(&start).ok_or(Exclusion::Malformed)?;
        let received = [Ok(Bytes::from(start).slice(offset..)), Ok(raw.chunk)];
        let data_set = stream::iter(received).chain(raw.file).boxed();
        let inflater = (syntax == transfer_syntax::DEFLATED).then(|| Decompress::new(false));
        Ok((
            Self::new(data_set, inflater, transfer_syntax::encoding(&syntax)),
            syntax,
        ))
    }

    fn new(file: FileStream, inflater: Option<Decompress>, encoding: Encoding) -> Self {
        Self {
            file: file.fuse().boxed(),
            chunk: Bytes::new(),
            inflater,
            buffer: BytesMut::new(),
            walker: Walker::new(encoding, 0),
        }
    }

    /// Returns the next `count` bytes without consuming them, or fewer at the end of the data set.
    pub async fn peek(&mut self, count: usize) -> Result<&[u8], Error> {
        while self.buffer.len() < count && self.refill().await? {}
        Ok(&self.buffer[..count.min(self.buffer.len())])
    }

    /// Consumes exactly `count` bytes. The caller must limit `count`.
    pub async fn read(&mut self, count: usize) -> Result<BytesMut, Error> {
        require(self.peek(count).await?.len() == count)?;
        Ok(self.buffer.split_to(count))
    }

    /// Consumes the next part of a value, and subtracts its size from `remaining_bytes`.
    pub async fn read_part(&mut self, remaining_bytes: &mut usize) -> Result<BytesMut, Error> {
        let count = STEP_BYTES.min(*remaining_bytes);
        *remaining_bytes -= count;
        self.read(count).await
    }

    pub async fn skip(&mut self, mut count: usize) -> Result<(), Error> {
        while count > 0 {
            self.read_part(&mut count).await?;
        }
        Ok(())
    }

    pub async fn read_token(&mut self) -> Result<Token, Error> {
        self.peek(HEADER_BYTES_MAX).await?;
        let (token, header_bytes) = self
            .walker
            .next(&self.buffer)
            .ok()
            .flatten()
            .ok_or(Exclusion::Malformed)?;
        require(!self.walker.has_overrun())?;
        self.buffer.advance(header_bytes);
        Ok(token)
    }

    /// Returns whether the data set ends here, and consumes any zeros that follow it.
    pub async fn read_end(&mut self) -> Result<bool, Error> {
        let is_padding = |bytes: &[u8]| bytes.iter().all(|byte| *byte == 0);
        if !is_padding(self.peek(HEADER_BYTES_MAX).await?) {
            return Ok(false);
        }
        loop {
            require(is_padding(&self.buffer))?;
            self.buffer.clear();
            if !self.refill().await? {
                return Ok(true);
            }
        }
    }

    /// Processes more of the file. Returns false at its end.
    async fn refill(&mut self) -> Result<bool, Error> {
        // A large value can be inflated and skipped without ever waiting for input.
        tokio::task::coop::consume_budget().await;
        while self.chunk.is_empty() {
            let Some(chunk) = self.file.try_next().await? else {
                break;
            };
            self.chunk = chunk;
        }
        let Some(inflater) = &mut self.inflater else {
            let count = self.chunk.len().min(STEP_BYTES);
            self.buffer.extend_from_slice(&self.chunk.split_to(count));
            return Ok(count > 0);
        };
        let mut inflated = Vec::with_capacity(STEP_BYTES);
        let read_before = inflater.total_in();
        let status = inflater
            .decompress_vec(&self.chunk, &mut inflated, FlushDecompress::None)
            .map_err(|_| Exclusion::Malformed)?;
        if inflater.total_out() > INFLATED_BYTES_MAX {
            return Err(Exclusion::TooLarge.into());
        }
        let read = usize::try_from(inflater.total_in() - read_before).unwrap_or(self.chunk.len());
        self.chunk.advance(read);
        self.buffer.extend_from_slice(&inflated);
        if status == Status::StreamEnd {
            self.inflater = None;
            self.chunk.clear();
            // The content is verified only if the stream is read to its end.
            while self.file.try_next().await?.is_some() {}
        } else {
            require(read > 0 || !inflated.is_empty())?;
        }
        Ok(true)
    }
}
