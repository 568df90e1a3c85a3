//! Object reads and writes, shared by [`Client`](crate::Client), corrections and verification.
//!
//! Both types work in either [`Mode`](crate::Mode). They use different [`Content`] implementations only in a backup
//! client, which reads shards directly but cannot sign receipts.
//!
//! Every attempt of a write sends the same bytes under the same key. [`pacsvault_coordinator::repeat`] defines the
//! retry limits and the combined outcome.

use std::sync::Arc;

use futures::{StreamExt, TryStreamExt, stream};
use pacsvault_coordinator::{
    GetQuery, PutHeader, ShardCheck,
    repeat::{Repeated, repeated},
};
use pacsvault_model::{
    catalog::CommittedVersion,
    ids::{LogIndex, ObjectKey, Tenant, VersionNumber, WallMillis},
    limits::LIST_ROWS_MAX,
    receipt::Receipt,
};
use pacsvault_ports::{
    env::SharedEnv,
    peer::{Class, ErrorCode, Freshness, List, ListPage, Lookup, RequestError, Scope},
};

use crate::{
    content::Content,
    read::ContentStream,
    source::{Source, changed},
    write::{ProgressCallback, PutOutput},
};

/// The number of concurrent lookups when listing the versions of an object.
const LOOKUPS_AT_ONCE: usize = 16;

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

    /// Returns `freshness`, unless this reader is fixed to a point in time.
    pub fn fresh(&self, freshness: Freshness) -> Freshness {
        self.as_of.map_or(freshness, Freshness::AsOf)
    }

    /// Implements [`Client::lookup`](crate::Client::lookup).
    pub async fn lookup(
        &self,
        key: &ObjectKey,
        version: Option<VersionNumber>,
    ) -> Result<CommittedVersion, RequestError> {
        let any = Freshness::AtLeast(LogIndex(0));
        let sought = self.lookup_with_freshness(key, version, any).await;
        match (sought, version) {
            (Err(fault), Some(version)) if fault.class == Class::NotFound => {
                let newest = self.lookup_with_freshness(key, None, any).await;
                Err(newest.map_or(fault, |newest| missing_version(key, version, newest.version)))
            }
            (sought, _) => sought,
        }
    }

    /// Implements [`Client::lookup_with_freshness`](crate::Client::lookup_with_freshness).
    pub async fn lookup_with_freshness(
        &self,
        key: &ObjectKey,
        version: Option<VersionNumber>,
        freshness: Freshness,
    ) -> Result<CommittedVersion, RequestError> {
        self.content.lookup(Lookup { key: key.clone(), version, freshness: self.fresh(freshness) }).await
    }

    /// Implements [`Client::versions_of`](crate::Client::versions_of).
    pub async fn versions_of(&self, newest: &CommittedVersion) -> Result<Vec<CommittedVersion>, RequestError> {
        let (key, freshness) = (&newest.key(), Freshness::AtLeast(newest.index));
        // Version numbers count from 1 and are never reused; those of deleted versions are holes.
        let older =
            stream::iter((1..=newest.highest.unwrap_or(newest.version).0).filter(|number| *number != newest.version.0))
                .map(|number| self.lookup_with_freshness(key, Some(VersionNumber(number)), freshness))
                .buffered(LOOKUPS_AT_ONCE);
        let found = older.filter_map(|found| async move {
            match found {
                Err(fault) if fault.class == Class::NotFound => None,
                other => Some(other),
            }
        });
        let mut versions: Vec<CommittedVersion> = found.try_collect().await?;
        versions.push(newest.clone());
        Ok(versions)
    }

    /// Implements [`Client::list_in_tenant`](crate::Client::list_in_tenant).
    pub async fn list_in_tenant(
        &self,
        tenant: &Tenant,
        scope: Scope,
        page_token: Vec<u8>,
    ) -> Result<ListPage, RequestError> {
        let list = List {
            tenant: tenant.clone(),
            scope,
            page_token,
            rows_max: LIST_ROWS_MAX,
            freshness: self.fresh(Freshness::Linearizable),
        };
        self.content.list(list).await
    }

    /// Implements [`Client::list_instances`](crate::Client::list_instances).
    pub async fn list_instances(&self, tenant: &Tenant, scope: Scope) -> Result<Vec<CommittedVersion>, RequestError> {
        let (mut found, mut token) = (Vec::new(), Vec::new());
        loop {
            let page = self.list_in_tenant(tenant, scope.clone(), token).await?;
            found.extend(page.instances.into_iter().filter(|sealed| sealed.commit.key.is_instance()));
            token = page.next_page_token;
            if token.is_empty() {
                return Ok(found);
            }
        }
    }

    /// Implements [`Client::get`](crate::Client::get).
    pub async fn get(&self, query: GetQuery) -> Result<ContentStream, RequestError> {
        self.content.get(GetQuery { freshness: self.fresh(query.freshness), ..query }).await
    }

    /// Transfers every shard of one version to the coordinator and verifies it.
    pub async fn verify(&self, stored: &CommittedVersion) -> Result<Vec<ShardCheck>, RequestError> {
        self.content.verify(stored).await
    }
}

/// Performs the operations that produce a signed receipt.
#[derive(Clone)]
pub struct ObjectWriter {
    content: Arc<dyn Content>,
    env: SharedEnv,
}

impl ObjectWriter {
    pub fn new(content: Arc<dyn Content>, env: SharedEnv) -> Self {
        Self { content, env }
    }

    /// Implements [`Client::put`](crate::Client::put).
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
        let Repeated { acked, attempts } =
            repeated(self.env.as_ref(), &header.key, || source.is_whole(), attempt).await?;
        Ok(PutOutput { attempts, ..acked })
    }

    /// Implements [`Client::put_once`](crate::Client::put_once).
    pub async fn put_once(
        &self,
        mut header: PutHeader,
        source: &Source,
        progress: ProgressCallback<'_>,
    ) -> Result<PutOutput, RequestError> {
        header.declared_size_bytes = source.size_bytes().or(header.declared_size_bytes);
        let unsettled = source.unsettled().filter(|_| header.declared_digest.is_none());
        if unsettled.is_some() {
            header.declared_digest = Some(source.digest().await?);
        }
        let acked = self.content.put(header, source, progress).await;
        acked.map_err(|fault| match unsettled {
            Some(path) if fault.code == ErrorCode::DigestMismatch => changed(path),
            _ => fault,
        })
    }

    /// Issues a new receipt for a stored version.
    pub async fn receipt(&self, stored: &CommittedVersion) -> Result<(Receipt, Vec<u8>), RequestError> {
        self.content.receipt(stored).await
    }
}

fn missing_version(key: &ObjectKey, version: VersionNumber, newest: VersionNumber) -> RequestError {
    let text = format!(
        "version {version} of {key} not found (the latest version is {newest}); list the versions with `pacsvault \
         object stat KEY --versions`"
    );
    RequestError::new(Class::NotFound, ErrorCode::NotFound, text)
}
