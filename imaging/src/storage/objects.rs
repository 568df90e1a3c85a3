//! Object reads and writes, shared by [`Archive`](super::Archive), corrections and verification.
//!
//! `ObjectReader` and `ObjectWriter` work in either `Mode`. They use different
//! [`Content`] implementations only in a backup client, which reads shards directly but cannot sign
//! receipts.
//!
//! Every attempt of a write sends the same bytes under the same key.
//! [`pacsvault_coordinator::retry`] defines the retry limits and how the results of the attempts
//! are combined into one outcome.

use std::{fmt::Display, sync::Arc};

use futures::{StreamExt, TryStreamExt, stream};
use pacsvault_coordinator::{
    GetQuery, LeaderWatch, PutHeader, ShardCheck,
    retry::{RetriedWrite, retry_write},
};
use pacsvault_model::{
    catalog::CommittedVersion,
    ids::{LogIndex, ObjectKey, Tenant, VersionNumber, WallMillis},
    limits::LIST_ROWS_MAX,
    receipt::Receipt,
};
use pacsvault_ports::{
    env::SharedEnv,
    peer::{Class, ErrorCode, Freshness, List, ListPage, ListScope, Lookup, RequestError},
};

use super::{
    content::Content,
    read::ContentStream,
    source::{Source, file_changed_error},
    write::{ProgressCallback, PutOutput},
};

/// The number of concurrent lookups when listing the versions of an object.
const CONCURRENT_LOOKUPS: usize = 16;

/// Looks up, lists and reads objects, either at present or at a fixed point in time.
#[derive(Clone)]
pub struct ObjectReader {
    content: Arc<dyn Content>,
    /// The catalog time at which to read, or `None` for the present.
    as_of: Option<WallMillis>,
}

impl ObjectReader {
    pub fn new(content: Arc<dyn Content>, as_of: Option<WallMillis>) -> Self {
        Self { content, as_of }
    }

    /// Returns the point in time to which this reader is fixed, if any.
    pub fn as_of(&self) -> Option<WallMillis> {
        self.as_of
    }

    /// Returns `Freshness::AsOf` if this reader is fixed to a point in time, and `freshness`
    /// otherwise.
    pub fn effective_freshness(&self, freshness: Freshness) -> Freshness {
        self.as_of.map_or(freshness, Freshness::AsOf)
    }

    /// Implements [`Archive::lookup`](super::Archive::lookup).
    pub async fn lookup(
        &self,
        key: &ObjectKey,
        version: Option<VersionNumber>,
    ) -> Result<CommittedVersion, RequestError> {
        let any_replica = Freshness::AtLeast(LogIndex(0));
        let result = self.lookup_with_freshness(key, version, any_replica).await;
        match (result, version) {
            (Err(error), Some(version)) if error.class == Class::NotFound => {
                let current = self.lookup_with_freshness(key, None, any_replica).await;
                Err(current.map_or(error, |current| {
                    version_not_found_error(key, version, current.version)
                }))
            }
            (result, _) => result,
        }
    }

    /// Implements [`Archive::lookup_with_freshness`](super::Archive::lookup_with_freshness).
    pub async fn lookup_with_freshness(
        &self,
        key: &ObjectKey,
        version: Option<VersionNumber>,
        freshness: Freshness,
    ) -> Result<CommittedVersion, RequestError> {
        self.content
            .lookup(Lookup {
                key: key.clone(),
                version,
                freshness: self.effective_freshness(freshness),
            })
            .await
    }

    /// Implements [`Archive::versions_of`](super::Archive::versions_of).
    pub async fn versions_of(
        &self,
        current: &CommittedVersion,
    ) -> Result<Vec<CommittedVersion>, RequestError> {
        let key = &current.key();
        let freshness = Freshness::AtLeast(current.index);
        // Version numbers start at 1 and are never reused, so deleted versions leave gaps.
        let highest = current.highest_version.unwrap_or(current.version);
        let other_numbers = (1..=highest.0).filter(|number| *number != current.version.0);
        let lookups = stream::iter(other_numbers)
            .map(|number| self.lookup_with_freshness(key, Some(VersionNumber(number)), freshness))
            .buffered(CONCURRENT_LOOKUPS);
        let existing = lookups.filter_map(|result| async move {
            match result {
                Err(error) if error.class == Class::NotFound => None,
                other => Some(other),
            }
        });
        let mut versions: Vec<CommittedVersion> = existing.try_collect().await?;
        versions.push(current.clone());
        Ok(versions)
    }

    /// Implements [`Archive::list_in_tenant`](super::Archive::list_in_tenant).
    pub async fn list_in_tenant(
        &self,
        tenant: &Tenant,
        scope: ListScope,
        page_token: Vec<u8>,
    ) -> Result<ListPage, RequestError> {
        let list = List {
            tenant: tenant.clone(),
            scope,
            page_token,
            rows_max: LIST_ROWS_MAX,
            freshness: Freshness::Linearizable,
        };
        self.list(list).await
    }

    /// Returns one page of a listing.
    pub async fn list(&self, mut list: List) -> Result<ListPage, RequestError> {
        list.freshness = self.effective_freshness(list.freshness);
        self.content.list(list).await
    }

    /// Implements [`Archive::list_instances`](super::Archive::list_instances).
    pub async fn list_instances(
        &self,
        tenant: &Tenant,
        scope: ListScope,
    ) -> Result<Vec<CommittedVersion>, RequestError> {
        let mut instances = Vec::new();
        let mut token = Vec::new();
        loop {
            let page = self.list_in_tenant(tenant, scope.clone(), token).await?;
            instances.extend(
                page.versions
                    .into_iter()
                    .filter(|version| version.commit.key.is_instance()),
            );
            token = page.next_page_token;
            if token.is_empty() {
                return Ok(instances);
            }
        }
    }

    /// Implements [`Archive::get`](super::Archive::get).
    pub async fn get(&self, query: GetQuery) -> Result<ContentStream, RequestError> {
        self.content
            .get(GetQuery {
                freshness: self.effective_freshness(query.freshness),
                ..query
            })
            .await
    }

    /// Transfers every shard of one version to the coordinator and verifies it.
    pub async fn verify(
        &self,
        version: &CommittedVersion,
    ) -> Result<Vec<ShardCheck>, RequestError> {
        self.content.verify(version).await
    }
}

/// Performs the operations that produce a signed receipt.
#[derive(Clone)]
pub struct ObjectWriter {
    content: Arc<dyn Content>,
    env: SharedEnv,
    leader_watch: Arc<LeaderWatch>,
}

impl ObjectWriter {
    pub fn new(content: Arc<dyn Content>, env: SharedEnv, leader_watch: Arc<LeaderWatch>) -> Self {
        Self {
            content,
            env,
            leader_watch,
        }
    }

    /// Implements [`Archive::put`](super::Archive::put).
    pub async fn put(
        &self,
        header: PutHeader,
        source: &Source,
        progress: ProgressCallback<'_>,
    ) -> Result<PutOutput, RequestError> {
        let attempt = || {
            progress(0);
            self.put_once(header.clone(), source, progress)
        };
        self.retry(&header.key, source, attempt).await
    }

    /// Repeats `attempt`, which writes `source`, after transient failures. `name` appears in errors.
    pub async fn retry<F: Future<Output = Result<PutOutput, RequestError>>>(
        &self,
        name: &(dyn Display + Sync),
        source: &Source,
        attempt: impl FnMut() -> F,
    ) -> Result<PutOutput, RequestError> {
        let can_retry = || async move {
            self.leader_watch.recent_outage().is_none() && source.is_replayable().await
        };
        let mut write = Box::pin(retry_write(self.env.as_ref(), name, can_retry, attempt));
        // An outage prevents further attempts. It does not cancel the running attempt, which may be
        // a long upload that outlasts the outage.
        let RetriedWrite {
            value: output,
            attempts,
        } = loop {
            tokio::select! {
                result = &mut write => break result?,
                _ = self.leader_watch.outage() => {}
            }
        };
        Ok(PutOutput { attempts, ..output })
    }

    /// Implements [`Archive::put_once`](super::Archive::put_once).
    pub async fn put_once(
        &self,
        mut header: PutHeader,
        source: &Source,
        progress: ProgressCallback<'_>,
    ) -> Result<PutOutput, RequestError> {
        header.declared_size_bytes = source.size_bytes().or(header.declared_size_bytes);
        // The timestamps of a recently modified file may not reveal a concurrent write. Hash the
        // file first, so that such a write causes a digest mismatch during the upload.
        let recently_modified = source
            .recently_modified_path()
            .filter(|_| header.declared_digest.is_none());
        if recently_modified.is_some() {
            header.declared_digest = Some(source.digest().await?);
        }
        let result = self.content.put(header, source, progress).await;
        result.map_err(|error| match recently_modified {
            Some(path) if error.code == ErrorCode::DigestMismatch => file_changed_error(path),
            _ => error,
        })
    }

    /// Issues a new receipt for a stored version.
    pub async fn issue_receipt(
        &self,
        version: &CommittedVersion,
    ) -> Result<(Receipt, Vec<u8>), RequestError> {
        self.content.issue_receipt(version).await
    }
}

fn version_not_found_error(
    key: &ObjectKey,
    version: VersionNumber,
    current: VersionNumber,
) -> RequestError {
    let message = format!(
        "version {version} of {key} not found (the latest version is {current}); list the \
         versions with `pacsvault object stat KEY --versions`"
    );
    RequestError::new(Class::NotFound, ErrorCode::NotFound, message)
}
