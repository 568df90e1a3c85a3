//! Reading the content of objects.
//!
//! Content is verified as it is read. If a stream ends without an error, it has returned exactly
//! the bytes that were stored.

use std::{
    pin::Pin,
    task::{Context, Poll},
};

use bytes::Bytes;
use futures::{
    Stream, StreamExt,
    stream::{self, BoxStream},
};
use pacsvault_coordinator::Download;
use pacsvault_model::catalog::CommittedVersion;
use pacsvault_ports::peer::RequestError;

/// A [`Stream`] of an object's content, in order. It ends after the first error. Dropping it
/// cancels the read.
pub struct ContentStream {
    version: CommittedVersion,
    chunks: BoxStream<'static, Result<Bytes, RequestError>>,
}

impl ContentStream {
    /// Combines a record with its content. The caller must have verified the chunks.
    pub fn new(
        version: CommittedVersion,
        chunks: impl Stream<Item = Result<Bytes, RequestError>> + Send + 'static,
    ) -> Self {
        Self {
            version,
            // A caller that has read ahead to the end may poll the stream again.
            chunks: chunks.fuse().boxed(),
        }
    }

    /// Returns the metadata of the version that is being read.
    pub fn committed_version(&self) -> &CommittedVersion {
        &self.version
    }

    /// Reads the remaining content into memory.
    ///
    /// # Errors
    /// Returns the first error of the stream and discards the bytes read so far.
    pub async fn bytes(mut self) -> Result<Bytes, RequestError> {
        let mut chunks = Vec::new();
        while let Some(chunk) = self.next().await {
            chunks.push(chunk?);
        }
        if chunks.len() == 1 {
            Ok(chunks.swap_remove(0))
        } else {
            Ok(chunks.concat().into())
        }
    }
}

impl From<Download> for ContentStream {
    fn from(download: Download) -> Self {
        let version = download.committed().clone();
        Self::new(
            version,
            stream::unfold(download, async |mut download| {
                Some((download.next().await?, download))
            }),
        )
    }
}

impl Stream for ContentStream {
    type Item = Result<Bytes, RequestError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.chunks.poll_next_unpin(cx)
    }
}
