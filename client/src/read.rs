//! Reading the content of objects.
//!
//! Content is verified as it is read. If a stream ends without an error, it has returned exactly the bytes that were
//! stored.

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

/// A [`Stream`] of an object's content, in order. It ends after the first error. Dropping it cancels the read.
pub struct ContentStream {
    sealed: CommittedVersion,
    pieces: BoxStream<'static, Result<Bytes, RequestError>>,
}

impl ContentStream {
    pub(crate) fn new(
        sealed: CommittedVersion,
        pieces: impl Stream<Item = Result<Bytes, RequestError>> + Send + 'static,
    ) -> Self {
        Self { sealed, pieces: pieces.boxed() }
    }

    /// Returns the metadata of the version that is being read.
    pub fn stored_version(&self) -> &CommittedVersion {
        &self.sealed
    }

    /// Reads the remaining content into memory.
    ///
    /// # Errors
    /// Returns the first error of the stream and discards the bytes read so far.
    pub async fn bytes(mut self) -> Result<Bytes, RequestError> {
        let mut pieces = Vec::new();
        while let Some(piece) = self.next().await {
            pieces.push(piece?);
        }
        if pieces.len() == 1 { Ok(pieces.swap_remove(0)) } else { Ok(pieces.concat().into()) }
    }
}

impl From<Download> for ContentStream {
    fn from(download: Download) -> Self {
        let sealed = download.sealed().clone();
        Self::new(sealed, stream::unfold(download, async |mut download| Some((download.next().await?, download))))
    }
}

impl Stream for ContentStream {
    type Item = Result<Bytes, RequestError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.pieces.poll_next_unpin(cx)
    }
}
