//! The [`Client`] type, and the basic operations on objects.
//!
//! The certificate and the `via_node` setting determine the [`Mode`]. Only a client that is allowed
//! to sign receipts coordinates writes, and such a client always has the keyring. An existing
//! [`Client`] has valid credentials, but its cluster is not necessarily reachable.

use std::{ops::Deref, sync::Arc, time::Duration};

use pacsvault_coordinator::{Coordinator, Options, ReceiptSigner};
use pacsvault_imaging::{
    accept::{self, StoreOptions},
    identity::TenantArchive,
    open::{
        listing::{Intent, Selection, Study, open_study},
        outgoing::{FileStream, OutgoingView, to_request_error},
        retrieval,
    },
    storage::Archive,
};
use pacsvault_keys::{Keys, cache::reload_keys_periodically};
use pacsvault_model::{
    catalog::CommittedVersion,
    ids::{ObjectKey, Uid, VersionNumber, WallMillis},
    origin::Principal,
};
use pacsvault_ports::{
    env::SharedEnv,
    peer::{Call, ErrorCode, ListPage, ListScope, RequestError, Target},
    task,
};
use pacsvault_runtime::TokioEnv;
use pacsvault_security::{Credentials, Role};
use pacsvault_transport::{CertificateSigner, TonicPeer, renewal::Process};
use parking_lot::RwLock;

use crate::{
    admin::ClusterAdmin,
    audit::AuditLog,
    buckets::Buckets,
    config::Config,
    connection::{Connection, NodeResponse, remember_members_periodically, seeds},
    content::{Content, Direct},
    correction::Corrections,
    credentials::{self, CredentialStore},
    governance::Governance,
    objects::{ObjectReader, ObjectWriter},
    patients::Patients,
    report::Reports,
    source::{Source, file_changed_error},
    verify::Verification,
    via_node::{self, ViaNode},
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
        "gateway {0} has no keyring; enroll it with a token that names its tenants, or use \
         --via-node to let a node encrypt the data"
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
/// The client dereferences to an [`Archive`], which reads, writes and searches objects. Methods such as [`Client::admin`] return the
/// other APIs.
///
/// See the [crate documentation](crate) for an example, error handling and cancellation safety.
#[derive(Clone)]
pub struct Client {
    pub(crate) connection: Arc<Connection>,
    mode: Mode,
    reads_shards: bool,
    content: Arc<dyn Content>,
    archive: Archive,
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
            env.spawn(task::background(
                "key reloading",
                reload_keys_periodically(Arc::downgrade(&keys), cluster, env.clone()),
            ));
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
        env.spawn(task::background(
            "certificate reloading",
            credentials::reload_periodically(Arc::downgrade(&credential_store), env.clone()),
        ));
        let connection = Arc::new(Connection::new(
            config,
            credential_store,
            env,
            peer,
            coordinator.clone(),
        ));
        connection.env.spawn(task::background(
            "member list",
            remember_members_periodically(Arc::downgrade(&connection), connection.env.clone()),
        ));
        let weak = Arc::downgrade(&connection);
        let renewal = connection.config.renewal().run(move || {
            let connection = weak.upgrade()?;
            Some(Process {
                endpoints: connection.config.seed_addresses(),
                credentials: connection.credential_store.current(),
                keyring: connection.coordinator.keyring().ok(),
            })
        });
        connection
            .env
            .spawn(task::background("certificate renewal", renewal));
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
            archive: Archive::new(
                connection.coordinator.clone(),
                connection.env.clone(),
                reader,
                writer,
            ),
            connection,
            mode,
            reads_shards: reads_shards || mode == Mode::Direct,
            content,
            apis,
        })
    }

    /// Returns whether the client reads shards itself, which [`crate::retrieval`] requires.
    pub fn reads_shards(&self) -> bool {
        self.reads_shards
    }

    /// Returns a client whose lookups, listings and reads show the cluster as it was at `time`.
    /// These requests require the `curator` role. Its searches fail with `PV-INVALID-ARGUMENT`.
    #[must_use]
    pub fn as_of(&self, time: WallMillis) -> Self {
        let reader = ObjectReader::new(self.content.clone(), Some(time));
        let apis = Arc::new(Apis::new(&self.connection, &reader, self.writer()));
        Self {
            archive: Archive::new(
                self.coordinator().clone(),
                self.env().clone(),
                reader,
                self.writer().clone(),
            ),
            apis,
            ..self.clone()
        }
    }

    /// Stores a DICOM file with the rules of every other entry point (see [`pacsvault_imaging::accept`]),
    /// and retries like [`Archive::put`]. Requires the `writer` role.
    ///
    /// # Errors
    /// Returns `PV-INVALID-DICOM` for an invalid or incomplete file, and the errors of [`Archive::put`].
    pub async fn store(
        &self,
        options: &StoreOptions,
        source: &Source,
        progress: ProgressCallback<'_>,
    ) -> Result<PutOutput, RequestError> {
        let options = &options.for_source(source).await?;
        let attempt = || async move {
            progress(0);
            match self.mode {
                Mode::ViaNode => {
                    Box::pin(via_node::store_on_node(
                        &self.connection,
                        options,
                        source,
                        progress,
                    ))
                    .await
                }
                Mode::Direct => {
                    Box::pin(accept::store_source(
                        self,
                        &self.config().tenant,
                        options,
                        source,
                        progress,
                    ))
                    .await
                }
            }
        };
        let result = self.writer().retry(&"the instance", source, attempt).await;
        result.map_err(|error| match source {
            Source::File { path, .. } if error.code == ErrorCode::DigestMismatch => {
                file_changed_error(path)
            }
            Source::File { .. } | Source::Bytes(_) | Source::Stream(_) => error,
        })
    }

    /// Returns the visible instances of a study in the client's tenant, and its outgoing view.
    ///
    /// # Errors
    /// Fails if the caller lacks read access or no leader can be reached.
    pub async fn open_study(&self, study: &Uid) -> Result<Study, RequestError> {
        let selection = Selection {
            tenant: &self.config().tenant,
            study,
            series: None,
        };
        Box::pin(open_study(self, selection, Intent::Process)).await
    }

    /// Returns the studies of the client's tenant, for the procedures in [`crate::identity`].
    pub fn tenant_archive(&self) -> TenantArchive<'_> {
        TenantArchive {
            archive: self,
            tenant: &self.config().tenant,
        }
    }

    /// Starts to read the file of `instance` as `view` presents it. Convert the errors of the stream with
    /// [`to_request_error`].
    ///
    /// # Errors
    /// Returns `PV-NOT-FOUND` for a rejected instance, and the errors of [`Archive::get`].
    pub async fn read_instance(
        &self,
        view: &OutgoingView,
        instance: &CommittedVersion,
    ) -> Result<FileStream, RequestError> {
        // A node does not give a reader the stored bytes of an instance that the view changes.
        if self.mode == Mode::ViaNode
            && self.reader().as_of().is_none()
            && view.edit(instance).is_some()
        {
            return via_node::retrieve_on_node(&self.connection, instance).await;
        }
        let stored = retrieval::open(self, instance, 0, None).await?;
        view.apply(stored).await.map_err(to_request_error)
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

    /// Returns the transport, for low-level requests to a specific node.
    pub fn peer(&self) -> &Arc<TonicPeer> {
        &self.connection.peer
    }

    /// Stores the addresses of the members if [`Config::remembers_members`] is set and the client
    /// has reached the cluster. This also happens every few seconds, so only a short-lived program
    /// needs to call it. It takes at most about a second, and ignores errors.
    pub async fn remember_members(&self) {
        self.connection.remember_members().await;
    }

    /// Returns the nodes that the client tries first.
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
}

impl Deref for Client {
    type Target = Archive;

    fn deref(&self) -> &Archive {
        &self.archive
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
