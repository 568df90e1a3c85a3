//! The interface that both modes implement, and its implementation for direct mode.

use futures::StreamExt;
use pacsvault_coordinator::{CompletedWrite, Coordinator, GetQuery, PutHeader, ShardCheck};
use pacsvault_model::{
    catalog::CommittedVersion,
    ids::{ObjectKey, VersionNumber},
    receipt::Receipt,
};
use pacsvault_ports::{
    BoxFuture,
    peer::{List, ListPage, Lookup, RequestError},
};

use super::{
    read::ContentStream,
    source::Source,
    write::{ProgressCallback, PutOutput},
};

/// The size of the chunks passed to the coordinator, which copies them into stripes.
const CHUNK_BYTES: u64 = 1 << 20;

/// The object operations that can need the keyring, and whose implementation therefore depends on
/// the mode. The caller is responsible for retrying writes.
pub trait Content: Send + Sync {
    /// Makes one attempt to write an object. See [`super::Archive::put_once`].
    fn put<'a>(
        &'a self,
        header: PutHeader,
        source: &'a Source,
        progress: ProgressCallback<'a>,
    ) -> BoxFuture<'a, Result<PutOutput, RequestError>>;
    /// Returns the metadata of one version.
    fn lookup(&self, lookup: Lookup) -> BoxFuture<'_, Result<CommittedVersion, RequestError>>;
    /// Returns one page of a listing.
    fn list(&self, list: List) -> BoxFuture<'_, Result<ListPage, RequestError>>;
    /// Deletes one version or all versions, and returns their numbers.
    fn delete(
        &self,
        key: ObjectKey,
        version: Option<VersionNumber>,
    ) -> BoxFuture<'_, Result<Vec<VersionNumber>, RequestError>>;
    /// Starts a read.
    fn get(&self, query: GetQuery) -> BoxFuture<'_, Result<ContentStream, RequestError>>;
    /// Reads and verifies every shard.
    fn verify<'a>(
        &'a self,
        version: &'a CommittedVersion,
    ) -> BoxFuture<'a, Result<Vec<ShardCheck>, RequestError>>;
    /// Issues a new signed receipt.
    fn issue_receipt<'a>(
        &'a self,
        version: &'a CommittedVersion,
    ) -> BoxFuture<'a, Result<(Receipt, Vec<u8>), RequestError>>;
}

/// The implementation of `Mode::Direct`.
pub struct Direct(pub Coordinator);

impl Content for Direct {
    fn put<'a>(
        &'a self,
        header: PutHeader,
        source: &'a Source,
        progress: ProgressCallback<'a>,
    ) -> BoxFuture<'a, Result<PutOutput, RequestError>> {
        Box::pin(async move {
            let mut upload = self.0.begin_put(header);
            let mut chunks = source.chunks(CHUNK_BYTES);
            let mut sent_bytes = 0;
            while let Some(chunk) = chunks.next().await {
                let chunk = chunk?;
                sent_bytes += chunk.len() as u64;
                upload.write(chunk).await?;
                progress(sent_bytes);
            }
            let CompletedWrite {
                receipt,
                signed_receipt,
                created,
                committed: version,
            } = upload.finish().await?;
            Ok(PutOutput {
                receipt,
                signed_receipt,
                created,
                attempts: 1,
                is_null_version: version.settings.is_null,
            })
        })
    }

    fn lookup(&self, lookup: Lookup) -> BoxFuture<'_, Result<CommittedVersion, RequestError>> {
        Box::pin(async move {
            self.0
                .lookup(&lookup.key, lookup.version, lookup.freshness)
                .await
        })
    }

    fn list(&self, list: List) -> BoxFuture<'_, Result<ListPage, RequestError>> {
        Box::pin(self.0.list(list))
    }

    fn delete(
        &self,
        key: ObjectKey,
        version: Option<VersionNumber>,
    ) -> BoxFuture<'_, Result<Vec<VersionNumber>, RequestError>> {
        Box::pin(self.0.delete(key, version))
    }

    fn get(&self, query: GetQuery) -> BoxFuture<'_, Result<ContentStream, RequestError>> {
        Box::pin(async move { self.0.get(query).await.map(ContentStream::from) })
    }

    fn verify<'a>(
        &'a self,
        version: &'a CommittedVersion,
    ) -> BoxFuture<'a, Result<Vec<ShardCheck>, RequestError>> {
        Box::pin(self.0.verify(version))
    }

    fn issue_receipt<'a>(
        &'a self,
        version: &'a CommittedVersion,
    ) -> BoxFuture<'a, Result<(Receipt, Vec<u8>), RequestError>> {
        Box::pin(self.0.receipt(version))
    }
}
