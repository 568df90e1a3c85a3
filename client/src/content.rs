//! How content travels: one type for each kind of caller. [`Client::connect`](crate::Client::connect) chooses by the certificate.

use futures::StreamExt;
use pacsvault_coordinator::{Coordinator, GetQuery, PutHeader, ShardCheck, Stored};
use pacsvault_model::{
    catalog::SealedInstance,
    encryption::content_bytes,
    ids::{ObjectKey, VersionNumber},
    limits::STRIPE_BYTES_MAX,
    receipt::Receipt,
};
use pacsvault_ports::{
    BoxFuture,
    peer::{Fault, List, ListPage, Lookup},
};

use crate::{
    read::Reading,
    source::Source,
    write::{Acked, Watch},
};

/// Pieces handed to the coordinator: it copies them into stripes.
const PIECE_BYTES: u64 = 1 << 20;

/// A way for content and what describes it, both of which need keys. Attempts are single ones: repeating them is the client's.
pub trait Content: Send + Sync {
    /// Writes; see [`crate::Client::put_once`].
    fn put<'a>(
        &'a self,
        header: PutHeader,
        source: &'a Source,
        watch: Watch<'a>,
    ) -> BoxFuture<'a, Result<Acked, Fault>>;
    /// Finds one stored version.
    fn lookup(&self, lookup: Lookup) -> BoxFuture<'_, Result<SealedInstance, Fault>>;
    /// One page of a listing.
    fn list(&self, list: List) -> BoxFuture<'_, Result<ListPage, Fault>>;
    /// Deletes one version, or all; returns those now marked.
    fn delete(
        &self,
        key: ObjectKey,
        version: Option<VersionNumber>,
    ) -> BoxFuture<'_, Result<Vec<VersionNumber>, Fault>>;
    /// Begins a read.
    fn get(&self, query: GetQuery) -> BoxFuture<'_, Result<Reading, Fault>>;
    /// Re-reads and proves every shard.
    fn verify<'a>(&'a self, sealed: &'a SealedInstance) -> BoxFuture<'a, Result<Vec<ShardCheck>, Fault>>;
    /// A fresh signed receipt.
    fn receipt<'a>(&'a self, sealed: &'a SealedInstance) -> BoxFuture<'a, Result<(Receipt, Vec<u8>), Fault>>;
}

/// This process coordinates: shards go straight to the volumes.
pub struct Direct(pub Coordinator);

impl Content for Direct {
    fn put<'a>(
        &'a self,
        header: PutHeader,
        source: &'a Source,
        watch: Watch<'a>,
    ) -> BoxFuture<'a, Result<Acked, Fault>> {
        Box::pin(async move {
            let mut upload = self.0.begin_put(header);
            // What is in memory goes in whole stripes, which are not copied.
            let piece_bytes =
                if matches!(source, Source::Bytes(_)) { content_bytes(STRIPE_BYTES_MAX) } else { PIECE_BYTES };
            let (mut pieces, mut sent) = (source.pieces(piece_bytes), 0);
            while let Some(piece) = pieces.next().await {
                let piece = piece?;
                sent += piece.len() as u64;
                upload.write(piece).await?;
                watch(sent);
            }
            let stored = upload.finish().await?;
            let Stored { receipt, signed, first, sealed } = stored;
            Ok(Acked { receipt, signed, first, attempts: 1, is_null: sealed.terms.is_null })
        })
    }

    fn lookup(&self, lookup: Lookup) -> BoxFuture<'_, Result<SealedInstance, Fault>> {
        Box::pin(async move { self.0.lookup(&lookup.key, lookup.version, lookup.freshness).await })
    }

    fn list(&self, list: List) -> BoxFuture<'_, Result<ListPage, Fault>> {
        Box::pin(self.0.list(list))
    }

    fn delete(
        &self,
        key: ObjectKey,
        version: Option<VersionNumber>,
    ) -> BoxFuture<'_, Result<Vec<VersionNumber>, Fault>> {
        Box::pin(self.0.delete(key, version))
    }

    fn get(&self, query: GetQuery) -> BoxFuture<'_, Result<Reading, Fault>> {
        Box::pin(async move { self.0.get(query).await.map(Reading::from) })
    }

    fn verify<'a>(&'a self, sealed: &'a SealedInstance) -> BoxFuture<'a, Result<Vec<ShardCheck>, Fault>> {
        Box::pin(self.0.verify(sealed))
    }

    fn receipt<'a>(&'a self, sealed: &'a SealedInstance) -> BoxFuture<'a, Result<(Receipt, Vec<u8>), Fault>> {
        Box::pin(self.0.receipt(sealed))
    }
}
