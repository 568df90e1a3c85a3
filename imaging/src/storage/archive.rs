//! The operations on stored objects.

use std::{sync::Arc, time::Duration};

use pacsvault_coordinator::{Coordinator, GetQuery, PutHeader};
use pacsvault_model::{
    catalog::CommittedVersion,
    ids::{LogIndex, ObjectKey, Tenant, Uid, VersionNumber},
    layout::Layout,
};
use pacsvault_ports::{
    env::{SharedEnv, timeout},
    peer::{Call, Class, Find, FindPage, Freshness, ListPage, ListScope, RequestError},
    trace_context::{Actor, TraceContext, current_actor},
};

use super::{
    content::Direct,
    objects::{ObjectReader, ObjectWriter},
    read::ContentStream,
    source::Source,
    write::{ProgressCallback, PutOutput},
};

/// How long a linearizable search waits for the leader before it falls back to a local read.
const LEADER_TIMEOUT: Duration = Duration::from_secs(3);

/// The objects of a cluster. Clones are cheap and share their state.
#[derive(Clone)]
pub struct Archive {
    coordinator: Coordinator,
    env: SharedEnv,
    reader: ObjectReader,
    writer: ObjectWriter,
}

impl Archive {
    pub fn new(
        coordinator: Coordinator,
        env: SharedEnv,
        reader: ObjectReader,
        writer: ObjectWriter,
    ) -> Self {
        Self {
            coordinator,
            env,
            reader,
            writer,
        }
    }

    /// Returns an archive whose content passes through `coordinator`.
    pub fn direct(coordinator: Coordinator, env: SharedEnv) -> Self {
        let content = Arc::new(Direct(coordinator.clone()));
        let writer = ObjectWriter::new(content.clone(), env.clone(), coordinator.leader_watch());
        Self::new(coordinator, env, ObjectReader::new(content, None), writer)
    }

    pub fn reader(&self) -> &ObjectReader {
        &self.reader
    }

    pub fn writer(&self) -> &ObjectWriter {
        &self.writer
    }

    /// Returns the source of time and randomness.
    pub fn env(&self) -> &SharedEnv {
        &self.env
    }

    /// Returns the coordinator, for low-level catalog operations. It can write content only in
    /// direct mode.
    pub fn coordinator(&self) -> &Coordinator {
        &self.coordinator
    }

    /// Calls an RPC of the `Governance` or `Buckets` service. The type of the request selects the
    /// RPC.
    ///
    /// # Errors
    /// Returns the RPC's error, or a retryable error if no node responds. The `v1`
    /// messages document the requests, and the gRPC API reference lists the required roles.
    pub async fn call<Q, A>(&self, request: Q) -> Result<A, RequestError>
    where
        Box<Q>: Call<Reply = Box<A>>,
    {
        Ok(*self.coordinator.call(Box::new(request)).await?)
    }

    /// Returns the metadata of one version or, if `version` is `None`, of the current version.
    ///
    /// The result reflects this client's own writes, but can lag behind those of other clients. Use
    /// [`Archive::lookup_with_freshness`] for a linearizable read.
    ///
    /// # Errors
    /// Returns `PV-NOT-FOUND` if the version does not exist. If the object has other versions, the
    /// message names the current one.
    pub async fn lookup(
        &self,
        key: &ObjectKey,
        version: Option<VersionNumber>,
    ) -> Result<CommittedVersion, RequestError> {
        self.reader.lookup(key, version).await
    }

    /// Returns the metadata of one version, read with the given consistency level.
    ///
    /// # Errors
    /// Returns `PV-NOT-FOUND` if the version does not exist.
    pub async fn lookup_with_freshness(
        &self,
        key: &ObjectKey,
        version: Option<VersionNumber>,
        freshness: Freshness,
    ) -> Result<CommittedVersion, RequestError> {
        self.reader
            .lookup_with_freshness(key, version, freshness)
            .await
    }

    /// Returns all versions of an object that are not deleted. `current` must be the object's
    /// current version, and is returned last, after the other versions in ascending order.
    ///
    /// # Errors
    /// Fails if a lookup fails for any reason other than a deleted version.
    pub async fn versions_of(
        &self,
        current: &CommittedVersion,
    ) -> Result<Vec<CommittedVersion>, RequestError> {
        self.reader.versions_of(current).await
    }

    /// Returns one page of a listing in `tenant`. The read is linearizable.
    ///
    /// # Errors
    /// Fails if the caller lacks read access or no leader can be reached.
    pub async fn list_in_tenant(
        &self,
        tenant: &Tenant,
        scope: ListScope,
        page_token: Vec<u8>,
    ) -> Result<ListPage, RequestError> {
        self.reader.list_in_tenant(tenant, scope, page_token).await
    }

    /// Returns the current versions of all DICOM instances in a study or series. Attached documents
    /// are omitted.
    ///
    /// # Errors
    /// Fails if the caller lacks read access or no leader can be reached.
    pub async fn list_instances(
        &self,
        tenant: &Tenant,
        scope: ListScope,
    ) -> Result<Vec<CommittedVersion>, RequestError> {
        self.reader.list_instances(tenant, scope).await
    }

    /// Searches for patients, studies, series or instances by DICOM attributes, and returns one
    /// page of results.
    ///
    /// The results reflect this client's own writes. With [`Freshness::Linearizable`], they also
    /// reflect all writes that were acknowledged to other clients. If no leader responds within 3
    /// seconds, the search falls back to one node's index, which can lack the most recent writes of
    /// any client.
    ///
    /// # Errors
    /// Returns `PV-SEARCH-UNAVAILABLE` if no reachable node has a search index.
    pub async fn search(&self, mut query: Find) -> Result<FindPage, RequestError> {
        query.freshness = self.reader.effective_freshness(query.freshness);
        if query.freshness == Freshness::Linearizable {
            let leader_result = timeout(
                self.env().as_ref(),
                LEADER_TIMEOUT,
                self.coordinator().search(query.clone()),
            )
            .await;
            match leader_result {
                Some(Ok(page)) => return Ok(page),
                Some(Err(error)) if !matches!(error.class, Class::Retry | Class::Unknown) => {
                    return Err(error);
                }
                _ => query.freshness = Freshness::AtLeast(LogIndex(0)),
            }
        }
        self.coordinator().search(query).await
    }

    /// Finds the current versions of instances by SOP Instance UID, in no particular order. An
    /// unknown UID has no result, and a UID that occurs in several series has several results. A
    /// rejected instance has no result either, but a rejection note has.
    ///
    /// # Errors
    /// Fails if the caller lacks read access or no node responds.
    pub async fn locate(
        &self,
        tenant: &Tenant,
        instances: &[Uid],
    ) -> Result<Vec<CommittedVersion>, RequestError> {
        self.coordinator().locate(tenant, instances).await
    }

    /// Returns the most recently seen cluster layout, and fetches it if necessary.
    ///
    /// # Errors
    /// Fails if the layout must be fetched and no node returns it.
    pub async fn layout(&self) -> Result<Arc<Layout>, RequestError> {
        self.coordinator().layout().await
    }

    /// Starts reading the stored bytes of an object, or a range of them.
    /// If a node fails during the read, the client
    /// continues from other nodes. Requires the `reader`, `curator` or `backup` role.
    ///
    /// # Errors
    /// Returns `PV-NOT-FOUND` if the version does not exist, and `PV-INVALID-RANGE` if the range
    /// starts beyond the end of the object. Later failures, such as `PV-DATA-UNAVAILABLE`, are
    /// returned by the stream.
    pub async fn get(&self, query: GetQuery) -> Result<ContentStream, RequestError> {
        self.reader.get(query).await
    }

    /// Stores an object and returns after it is durable and committed. Requires the `writer` role.
    ///
    /// Transient failures are retried, with up to six attempts that start within 60 seconds. The
    /// content is not parsed, so store DICOM instances with [`crate::accept`] instead.
    ///
    /// # Errors
    /// If the error's class is [`Class::Unknown`], the object may have been stored, and it is
    /// safe to repeat the call. After any other error, nothing was stored.
    ///
    /// # Cancellation safety
    /// If the future is dropped, the object is either stored completely or not at all. Treat the
    /// outcome as unknown.
    pub async fn put(
        &self,
        header: PutHeader,
        source: &Source,
        progress: ProgressCallback<'_>,
    ) -> Result<PutOutput, RequestError> {
        self.writer.put(header, source, progress).await
    }

    /// Makes a single attempt of [`Archive::put`], for callers that implement their own retries.
    ///
    /// # Errors
    /// See [`Archive::put`].
    pub async fn put_once(
        &self,
        header: PutHeader,
        source: &Source,
        progress: ProgressCallback<'_>,
    ) -> Result<PutOutput, RequestError> {
        self.writer.put_once(header, source, progress).await
    }
}

/// Runs `request` as [`without_client`].
pub(crate) async fn as_certificate<T>(request: impl Future<Output = T>) -> T {
    TraceContext::current()
        .with_actor(without_client())
        .attach(request)
        .await
}

/// Returns the actor for a lookup that a write needs. A modality may only be allowed to write, so its
/// gateway makes the lookup in its own name. The certificate of a person has no roles without the token.
pub(crate) fn without_client() -> Option<Actor> {
    let actor = current_actor()?;
    let is_personal = actor.client.is_empty() && actor.client_endpoint.address.is_none();
    let token = if is_personal {
        actor.token.clone()
    } else {
        String::new()
    };
    Some(Actor {
        principal: actor.principal.clone(),
        token,
        ..Actor::default()
    })
    .filter(|actor| *actor != Actor::default())
}
