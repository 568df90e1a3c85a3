//! Content out: a stream of bytes in order, proven.
//!
//! **Invariants.** After the last byte of a whole read, all of the content was proven to be what was written, or the last item is an error.

use std::{
    pin::Pin,
    task::{Context, Poll},
};

use bytes::Bytes;
use futures::{
    Stream, StreamExt,
    stream::{self, BoxStream},
};
use pacsvault_coordinator::{Download, GetQuery};
use pacsvault_model::catalog::SealedInstance;
use pacsvault_ports::peer::Fault;

use crate::Client;

/// A read in progress: a stream of the content's bytes. After an error it is over.
pub struct Reading {
    sealed: SealedInstance,
    pieces: BoxStream<'static, Result<Bytes, Fault>>,
}

impl Client {
    /// Begins a read.
    ///
    /// # Errors
    /// `NotFound`, or no node answers.
    pub async fn get(&self, query: GetQuery) -> Result<Reading, Fault> {
        self.content.get(GetQuery { freshness: self.fresh(query.freshness), ..query }).await
    }
}

impl Reading {
    pub(crate) fn new(
        sealed: SealedInstance,
        pieces: impl Stream<Item = Result<Bytes, Fault>> + Send + 'static,
    ) -> Self {
        Self { sealed, pieces: pieces.boxed() }
    }

    /// What is being read.
    pub fn sealed(&self) -> &SealedInstance {
        &self.sealed
    }

    /// All bytes at once: for content that fits in memory.
    ///
    /// # Errors
    /// Use none of the bytes.
    pub async fn bytes(mut self) -> Result<Bytes, Fault> {
        let mut pieces = Vec::new();
        while let Some(piece) = self.next().await {
            pieces.push(piece?);
        }
        if pieces.len() == 1 { Ok(pieces.swap_remove(0)) } else { Ok(pieces.concat().into()) }
    }
}

impl From<Download> for Reading {
    fn from(download: Download) -> Self {
        let sealed = download.sealed().clone();
        Self::new(sealed, stream::unfold(download, async |mut download| Some((download.next().await?, download))))
    }
}

impl Stream for Reading {
    type Item = Result<Bytes, Fault>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.pieces.poll_next_unpin(cx)
    }
}
