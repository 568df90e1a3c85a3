//! The [`Client`] type, and the basic operations on objects.
//!
//! The certificate and the `via_node` setting determine the [`Mode`]. Only a client that is allowed
//! to sign receipts coordinates writes, and such a client always has the keyring. An existing
//! [`Client`] has valid credentials, but its cluster is not necessarily reachable.

use std::{
    sync::{Arc, RwLock},
    time::Duration,
};

use pacsvault_coordinator::{Coordinator, GetQuery, Options, PutHeader, ReceiptSigner};
use pacsvault_keys::{Keys, cache::reload_keys_periodically};
use pacsvault_model::{
    catalog::CommittedVersion,
    ids::{LogIndex, ObjectKey, Tenant, Uid, VersionNumber, WallMillis},
    layout::Layout,
    origin::Principal,
};
use pacsvault_ports::{
    env::{SharedEnv, timeout},
    peer::{Call, Class, Find, FindPage, Freshness, ListPage, ListScope, RequestError, Target},
};
use pacsvault_runtime::TokioEnv;
use pacsvault_security::{Credentials, Role};
use pacsvault_transport::{CertificateSigner, TonicPeer};

use crate::{
    admin::ClusterAdmin,
    audit::AuditLog,
    buckets::Buckets,
    config::Config,
    connection::{self, Connection, NodeResponse, seeds},
    content::{Content, Direct},
    correction::Corrections,
    credentials::{self, CredentialStore},
    governance::Governance,
    objects::{ObjectReader, ObjectWriter},
    patients::Patients,
    read::ContentStream,
    report::Reports,
    source::Source,
    verify::Verification,
    via_node::ViaNode,
    write::{ProgressCallback, PutOutput},
};

/// An error from [`Client::connect`]. Correct the configuration or the files that it names;
/// retrying does not help.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The certificates or the private key are unreadable, invalid or inconsistent.
    #[error(transparent)]
    InvalidCredentials(#[from] pacsvault_security::Error),
    /// The keyring is unreadable or invalid, or belongs to another cluster.
    #[error(transparent)]
    Keys(#[from] pacsvault_keys::Error),
    /// The named client would run in [`Mode::Direct`] but has no keyring.
    #[error(
        "gateway {0} has no keyring; write one with `pacsvault key restrict`, and copy it as \
         keyring.toml to the directory of the CA certificate, or use --via-node to let a node \
         encrypt the data"
    )]
    MissingKeyring(String),
    /// The certificate's role cannot be used to send requests.
    #[error(
        "the certificate of {0} cannot be used for client requests; use a gateway or operator \
         certificate"
    )]
    UnsupportedRole(String),
    /// The configured source address does not belong to this host.
    #[error("invalid source_address: {0}")]
    InvalidSourceAddress(String),
}

/// How long a linearizable search waits for the leader before it falls back to a local read.
const LEADER_TIMEOUT: Duration = Duration::from_secs(3);

/// Determines where content is encrypted and erasure coded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// This process is the coordinator. It encrypts and encodes content, and exchanges shards
    /// directly with the nodes.
    Direct,
    /// A node is the coordinator, and content goes through its `Archive` service. As an exception,
    /// a backup client that has the keyring reads shards directly.
    ViaNode,
}

/// A handle to a pacsvault cluster. Clones are cheap and share the same connections.
///
/// The client reads, writes and searches objects. Methods such as [`Client::admin`] return the
/// other APIs.
///
/// See the [crate documentation](crate) for an example, error handling and cancellation safety.
#[derive(Clone)]
pub struct Client {
    pub(crate) connection: Arc<Connection>,
    mode: Mode,
    content: Arc<dyn Content>,
    reader: ObjectReader,
    writer: ObjectWriter,
    apis: Arc<Apis>,
}

impl Client {
    /// Loads the credentials and the keyring, and creates a client.
    ///
    /// This function does not contact the cluster, so an unreachable cluster is not detected until
    /// the first request. The client reloads its certificates and keyring when their files change.
    ///
    /// # Errors
    /// Returns an [`Error`] if the credentials, the keyring or the source address cannot be used.
    ///
    /// # Panics
    /// Panics if it is called outside a Tokio runtime.
    pub fn connect(config: Config) -> Result<Self, Error> {
        Self::connect_with(config, |_| {})
    }

    /// Like [`Client::connect`], but limits the stripe buffers of all transfers to
    /// `stripe_memory_bytes`, and uses the site cache.
    ///
    /// # Errors
    /// See [`Client::connect`].
    pub fn connect_for_gateway(config: Config, stripe_memory_bytes: u64) -> Result<Self, Error> {
        Self::connect_with(config, |options| {
            options.stripe_memory_bytes = stripe_memory_bytes;
            options.use_site_cache = matches!(options.principal, Principal::Gateway(_));
        })
    }

    fn connect_with(config: Config, configure: impl FnOnce(&mut Options)) -> Result<Self, Error> {
        let credentials = credentials::load(&config)?;
        config
            .source_address
            .map_or(Ok(()), pacsvault_transport::check_source)
            .map_err(Error::InvalidSourceAddress)?;
        let identity = credentials.identity();
        let principal = identity
            .principal()
            .ok_or_else(|| Error::UnsupportedRole(identity.to_string()))?;
        let env: SharedEnv = TokioEnv::current();
        let keys = config
            .keyring
            .as_ref()
            .map(|path| Keys::load(path, credentials.cluster(), env.wall()))
            .transpose()?;
        let mode = if identity.role.may_sign_receipts() && !config.via_node {
            Mode::Direct
        } else {
            Mode::ViaNode
        };
        if mode == Mode::Direct && keys.is_none() {
            return Err(Error::MissingKeyring(identity.name.clone()));
        }
        let reads_shards = identity.role == Role::Backup && keys.is_some() && !config.via_node;
        let own_signer = match mode {
            Mode::Direct => Some(Arc::new(CertificateSigner::new(&credentials)?)),
            Mode::ViaNode => None,
        };
        let signer: Arc<dyn ReceiptSigner> = match &own_signer {
            Some(signer) => signer.clone(),
            None => Arc::new(NoSigner(identity.name.clone())),
        };
        let peer = Arc::new(TonicPeer::with_source(
            config.source_address,
            credentials.clone(),
        ));
        let mut options = Options::new(principal, seeds(&config));
        options.site = config.site.clone();
        configure(&mut options);
        if let Some(keys) = keys {
            options.keys = keys.clone();
            let cluster = credentials.cluster();
            env.spawn(Box::pin(reload_keys_periodically(
                Arc::downgrade(&keys),
                cluster,
                env.clone(),
            )));
        }
        let coordinator = Coordinator::new(options, env.clone(), peer.clone(), signer);
        let config = Arc::new(config);
        let current = RwLock::new(credentials);
        let credential_store = Arc::new(CredentialStore {
            config: config.clone(),
            current,
            peer: peer.clone(),
            signer: own_signer,
            reload_error: RwLock::default(),
        });
        env.spawn(Box::pin(credentials::reload_periodically(
            Arc::downgrade(&credential_store),
            env.clone(),
        )));
        let connection = Arc::new(Connection::new(
            config,
            credential_store,
            env,
            peer,
            coordinator.clone(),
        ));
        let write_path: Arc<dyn Content> = match mode {
            Mode::Direct => Arc::new(Direct(coordinator.clone())),
            Mode::ViaNode => Arc::new(ViaNode(connection.clone())),
        };
        let content = if reads_shards {
            Arc::new(Direct(coordinator))
        } else {
            write_path.clone()
        };
        let reader = ObjectReader::new(content.clone(), None);
        let writer = ObjectWriter::new(
            write_path,
            connection.env.clone(),
            connection.coordinator.leader_watch(),
        );
        let apis = Arc::new(Apis::new(&connection, &reader, &writer));
        Ok(Self {
            connection,
            mode,
            content,
            reader,
            writer,
            apis,
        })
    }

    /// Returns a client whose lookups, listings and reads show the cluster as it was at `time`.
    /// These requests require the `curator` role. Its searches fail with `PV-INVALID-ARGUMENT`.
    #[must_use]
    pub fn as_of(&self, time: WallMillis) -> Self {
        let reader = ObjectReader::new(self.content.clone(), Some(time));
        let apis = Arc::new(Apis::new(&self.connection, &reader, &self.writer));
        Self {
            reader,
            apis,
            ..self.clone()
        }
    }

    /// Returns the API for cluster status, drains, profiles and maintenance.
    pub fn admin(&self) -> &ClusterAdmin {
        &self.apis.admin
    }

    /// Returns the API for reading the audit log.
    pub fn audit_log(&self) -> &AuditLog {
        &self.apis.audit_log
    }

    /// Returns the API for S3 buckets.
    pub fn buckets(&self) -> &Buckets {
        &self.apis.buckets
    }

    /// Returns the API for the outgoing view of a study, merges, rejections and conflict review.
    pub fn patients(&self) -> &Patients {
        &self.apis.patients
    }

    /// Returns the API for the corrections of a study.
    pub fn corrections(&self) -> &Corrections {
        &self.apis.corrections
    }

    /// Returns the API for the policy, retention and approvals.
    pub fn governance(&self) -> &Governance {
        &self.apis.governance
    }

    /// Returns the API for job reports.
    pub fn reports(&self) -> &Reports {
        &self.apis.reports
    }

    /// Returns the API for verifying stored versions and issuing receipts.
    pub fn verification(&self) -> &Verification {
        &self.apis.verification
    }

    /// Returns whether this client or a node coordinates writes.
    pub fn mode(&self) -> Mode {
        self.mode
    }

    /// Returns the configuration.
    pub fn config(&self) -> &Config {
        &self.connection.config
    }

    /// Returns the current client certificate and trusted CA. Changes to their files take effect
    /// within about 10 seconds.
    pub fn credentials(&self) -> Arc<Credentials> {
        self.connection.credential_store.current()
    }

    /// Returns the source of time and randomness.
    pub fn env(&self) -> &SharedEnv {
        &self.connection.env
    }

    /// Returns the transport, for low-level requests to a specific node.
    pub fn peer(&self) -> &Arc<TonicPeer> {
        &self.connection.peer
    }

    /// Returns the coordinator, for low-level catalog operations. It can write content only in
    /// [`Mode::Direct`].
    pub fn coordinator(&self) -> &Coordinator {
        &self.connection.coordinator
    }

    /// Returns the configured endpoints.
    pub fn seeds(&self) -> Vec<Target> {
        seeds(self.config())
    }

    /// Sends a request to one specific node. If the node is not directly reachable, another node
    /// relays the request. Each attempt times out after `attempt_timeout`.
    ///
    /// # Errors
    /// Fails if the node returns an error or cannot be reached by either route.
    pub async fn call_node<C: Call>(
        &self,
        target: &Target,
        call: C,
        attempt_timeout: Duration,
    ) -> Result<NodeResponse<C::Reply>, RequestError> {
        self.connection
            .call_node(target, call, attempt_timeout)
            .await
    }

    /// Calls an RPC of the `Governance` or `Buckets` service. The type of the request selects the
    /// RPC.
    ///
    /// # Errors
    /// Returns the RPC's error, or a retryable error if no node responds. The [`v1`](crate::v1)
    /// messages document the requests, and the gRPC API reference lists the required roles.
    pub async fn call<Q, A>(&self, request: Q) -> Result<A, RequestError>
    where
        Box<Q>: Call<Reply = Box<A>>,
    {
        connection::call(self.coordinator(), request).await
    }

    /// Returns the metadata of one version or, if `version` is `None`, of the current version.
    ///
    /// The result reflects this client's own writes, but can lag behind those of other clients. Use
    /// [`Client::lookup_with_freshness`] for a linearizable read.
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

    /// Deletes one version or, if `version` is `None`, all existing versions, and returns their
    /// numbers.
    ///
    /// Deleted versions remain in the trash for the tenant's trash retention period. This is a
    /// destructive operation that requires the `curator` role.
    ///
    /// # Errors
    /// Returns `PV-NOT-FOUND` if there is nothing to delete, and `PV-LEGAL-HOLD`,
    /// `PV-UNDER-RETENTION` or `PV-APPROVAL-REQUIRED` if the object is protected.
    pub async fn delete(
        &self,
        key: ObjectKey,
        version: Option<VersionNumber>,
    ) -> Result<Vec<VersionNumber>, RequestError> {
        self.content.delete(key, version).await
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

    /// Returns one page of the studies, buckets or objects in the client's tenant. The read is
    /// linearizable.
    ///
    /// Pass an empty `page_token` for the first page, and continue until the returned token is
    /// empty.
    ///
    /// # Errors
    /// Fails if the caller lacks read access or no leader can be reached.
    pub async fn list(
        &self,
        scope: ListScope,
        page_token: Vec<u8>,
    ) -> Result<ListPage, RequestError> {
        self.list_in_tenant(&self.config().tenant, scope, page_token)
            .await
    }

    /// Returns one page of a listing in `tenant`. See [`Client::list`].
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

    /// Starts reading an object or a byte range of it. If a node fails during the read, the client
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
    /// content is not parsed, so set `header.attributes` to make a DICOM instance searchable.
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

    /// Makes a single attempt of [`Client::put`], for callers that implement their own retries.
    ///
    /// # Errors
    /// See [`Client::put`].
    pub async fn put_once(
        &self,
        header: PutHeader,
        source: &Source,
        progress: ProgressCallback<'_>,
    ) -> Result<PutOutput, RequestError> {
        self.writer.put_once(header, source, progress).await
    }
}

/// The APIs that a [`Client`] returns. None of them refers back to the client.
///
/// Certificates are reloaded only while the [`Connection`] exists, and most of the APIs do not keep
/// it alive. Callers therefore receive only references to the APIs, which cannot outlive the
/// client.
struct Apis {
    admin: ClusterAdmin,
    audit_log: AuditLog,
    buckets: Buckets,
    corrections: Corrections,
    governance: Governance,
    patients: Patients,
    reports: Reports,
    verification: Verification,
}

impl Apis {
    fn new(connection: &Arc<Connection>, reader: &ObjectReader, writer: &ObjectWriter) -> Self {
        let coordinator = &connection.coordinator;
        let tenant = &connection.config.tenant;
        Self {
            admin: ClusterAdmin::new(connection.clone()),
            audit_log: AuditLog::new(coordinator.clone()),
            buckets: Buckets::new(coordinator.clone()),
            corrections: Corrections::new(
                coordinator.clone(),
                tenant.clone(),
                reader.clone(),
                writer.clone(),
            ),
            governance: Governance::new(coordinator.clone(), tenant.clone()),
            patients: Patients::new(coordinator.clone(), reader.as_of()),
            reports: Reports::new(coordinator.clone()),
            verification: Verification::new(connection.clone(), reader.clone(), writer.clone()),
        }
    }
}

/// The signer of a client that never coordinates writes. It always fails.
struct NoSigner(String);

impl ReceiptSigner for NoSigner {
    fn name(&self) -> String {
        self.0.clone()
    }

    fn sign(&self, _payload: &[u8]) -> Result<Vec<u8>, String> {
        Err(
            "this certificate is not allowed to sign receipts; write through a node instead"
                .to_owned(),
        )
    }
}
