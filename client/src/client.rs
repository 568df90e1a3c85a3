//! The [`Client`] type, and the basic operations on objects.
//!
//! The certificate determines the [`Mode`]. Only a client that is allowed to sign receipts coordinates writes, and such
//! a client always has the keyring. An existing [`Client`] has valid credentials, but its cluster is not necessarily
//! reachable.

use std::{
    sync::{Arc, RwLock},
    time::Duration,
};

use futures::{StreamExt, TryStreamExt, stream};
use pacsvault_coordinator::{Coordinator, Options, ReceiptSigner, ShardCheck};
use pacsvault_keys::{Keys, holder::follow_keys};
use pacsvault_model::{
    catalog::{CommittedVersion, Rejection},
    cluster_version::HISTORY_VERSION,
    ids::{LogIndex, ObjectKey, Tenant, Uid, VersionNumber, WallMillis},
    layout::Layout,
    limits::LIST_ROWS_MAX,
    receipt::Receipt,
};
use pacsvault_ports::{
    env::{SharedEnv, timeout},
    peer::{
        Call, Class, ErrorCode, Find, FoundPage, Freshness, List, ListPage, Lookup, Peer, PeerExt, Request,
        RequestError, Scope, Target, answer_to, rejected,
    },
};
use pacsvault_runtime::TokioEnv;
use pacsvault_security::{Credentials, Role};
use pacsvault_transport::{CertificateSigner, TonicPeer};

use crate::{
    config::Config,
    connection::{Connection, seeds},
    content::{Content, Direct},
    trust::{self, Trust},
    via_node::ViaNode,
};

/// An error from [`Client::connect`]. Correct the configuration or the files that it names; retrying does not help.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The certificates or the private key are unreadable, invalid or inconsistent.
    #[error(transparent)]
    Trust(#[from] pacsvault_security::Error),
    /// The keyring is unreadable or invalid, or belongs to another cluster.
    #[error(transparent)]
    Keys(#[from] pacsvault_keys::Error),
    /// The named client would run in [`Mode::Direct`] but has no keyring.
    #[error(
        "gateway {0} has no keyring; copy the cluster's keyring.toml to the directory of the CA certificate, or use \
         --via-node to let a node encrypt the data"
    )]
    NoKeyring(String),
    /// The certificate's role cannot be used to send requests.
    #[error("the certificate of {0} cannot be used for client requests; use a gateway or operator certificate")]
    Role(String),
    /// The configured source address does not belong to this host.
    #[error("invalid source_address: {0}")]
    Source(String),
}

/// The number of concurrent lookups when listing the versions of an object.
const LOOKUPS_AT_ONCE: usize = 16;
/// How long a linearizable search waits for the leader before it falls back to a local read.
const LEADER_WITHIN: Duration = Duration::from_secs(3);

/// The response of one specific node.
#[derive(Debug)]
pub struct NodeResponse<T> {
    /// The response message.
    pub response: T,
    /// The address of the node that relayed the request, if the target was not directly reachable.
    pub relayed_by: Option<String>,
}

/// Determines where content is encrypted and erasure coded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// This process is the coordinator. It encrypts and encodes content, and exchanges shards directly with the nodes.
    Direct,
    /// A node is the coordinator, and content goes through its `Archive` service. As an exception, a backup client that
    /// has the keyring reads shards directly.
    ViaNode,
}

/// A handle to a pacsvault cluster. Clones are cheap and share the same connections.
///
/// See the [crate documentation](crate) for an example, error handling and cancellation safety.
#[derive(Clone)]
pub struct Client {
    connection: Arc<Connection>,
    mode: Mode,
    pub(crate) content: Arc<dyn Content>,
    /// The path for operations that produce a receipt. It differs from `content` only for a backup client, which reads
    /// shards but cannot sign.
    pub(crate) signing: Arc<dyn Content>,
    /// The catalog time at which this client reads, or `None` for the present.
    as_of: Option<WallMillis>,
}

impl Client {
    /// Loads the credentials and the keyring, and creates a client.
    ///
    /// This function does not contact the cluster, so the first request is the first to report an unreachable cluster.
    /// The client reloads its certificates and keyring when their files change.
    ///
    /// # Errors
    /// Returns an [`Error`] if the credentials, the keyring or the source address cannot be used.
    ///
    /// # Panics
    /// Panics if it is called outside a Tokio runtime.
    pub fn connect(config: Config) -> Result<Self, Error> {
        let credentials = trust::load(&config)?;
        config.source.map_or(Ok(()), pacsvault_transport::check_source).map_err(Error::Source)?;
        let identity = credentials.identity();
        let principal = identity.principal().ok_or_else(|| Error::Role(identity.to_string()))?;
        let env: SharedEnv = TokioEnv::current();
        let keys =
            config.keyring.as_ref().map(|path| Keys::load(path, credentials.cluster(), env.wall())).transpose()?;
        let mode = if identity.role.may_sign_receipts() && !config.via_node { Mode::Direct } else { Mode::ViaNode };
        if mode == Mode::Direct && keys.is_none() {
            return Err(Error::NoKeyring(identity.name.clone()));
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
        let peer = Arc::new(TonicPeer::dialling_from(config.source, credentials.clone()));
        let mut options = Options::new(principal, seeds(&config));
        options.site = config.site.clone();
        if let Some(keys) = keys {
            options.keys = keys.clone();
            let cluster = credentials.cluster();
            env.spawn(Box::pin(follow_keys(Arc::downgrade(&keys), cluster, env.clone())));
        }
        let coordinator = Coordinator::new(options, env.clone(), peer.clone(), signer);
        let config = Arc::new(config);
        let present = RwLock::new(credentials);
        let trust = Arc::new(Trust { config: config.clone(), present, peer: peer.clone(), signer: own_signer });
        env.spawn(Box::pin(trust::follow(Arc::downgrade(&trust), env.clone())));
        let connection = Arc::new(Connection::new(config, trust, env, peer, coordinator.clone()));
        let signing: Arc<dyn Content> = match mode {
            Mode::Direct => Arc::new(Direct(coordinator.clone())),
            Mode::ViaNode => Arc::new(ViaNode(connection.clone())),
        };
        let content = if reads_shards { Arc::new(Direct(coordinator)) } else { signing.clone() };
        Ok(Self { connection, mode, content, signing, as_of: None })
    }

    /// Returns a client whose lookups, listings, searches and reads show the cluster as it was at `time`. These
    /// requests require the `curator` role.
    ///
    /// # Errors
    /// Returns `PV-UPGRADE-PENDING` if some nodes do not support point-in-time reads yet.
    pub async fn as_of(&self, time: WallMillis) -> Result<Self, RequestError> {
        let present = self.layout().await?.format;
        if present < HISTORY_VERSION {
            return Err(rejected(&Rejection::UpgradePending { needed: HISTORY_VERSION, present }));
        }
        Ok(Self { as_of: Some(time), ..self.clone() })
    }

    /// Returns `freshness`, unless this client was created by [`Client::as_of`].
    pub(crate) fn fresh(&self, freshness: Freshness) -> Freshness {
        self.as_of.map_or(freshness, Freshness::AsOf)
    }

    /// Returns whether this client or a node coordinates writes.
    pub fn mode(&self) -> Mode {
        self.mode
    }

    /// Returns the configuration.
    pub fn config(&self) -> &Config {
        &self.connection.config
    }

    /// Returns the current client certificate and trusted CA. Changes to their files take effect within about 10
    /// seconds.
    pub fn credentials(&self) -> Arc<Credentials> {
        self.connection.trust.present()
    }

    /// Returns the source of time and randomness.
    pub fn env(&self) -> &SharedEnv {
        &self.connection.env
    }

    /// Returns the transport, for low-level requests to a specific node.
    pub fn peer(&self) -> &Arc<TonicPeer> {
        &self.connection.peer
    }

    /// Returns the coordinator, for low-level catalog operations. It can write content only in [`Mode::Direct`].
    pub fn coordinator(&self) -> &Coordinator {
        &self.connection.coordinator
    }

    pub(crate) fn connection(&self) -> &Connection {
        &self.connection
    }

    /// Returns the configured endpoints.
    pub fn seeds(&self) -> Vec<Target> {
        seeds(self.config())
    }

    /// Sends a request to one specific node. If the node is not directly reachable, another node relays the request.
    /// Each attempt times out after `within`.
    ///
    /// # Errors
    /// Fails if the node returns an error or cannot be reached by either route.
    pub async fn call_node<C: Call>(
        &self,
        target: &Target,
        call: C,
        within: Duration,
    ) -> Result<NodeResponse<C::Reply>, RequestError> {
        let fault = match self.peer().ask(target, call.clone(), within).await {
            Ok(reply) => return Ok(NodeResponse { response: reply, relayed_by: None }),
            Err(fault) => fault,
        };
        let through = self.coordinator().answered_last().filter(|through| through.address != target.address);
        let (Some(node), Some(through), ErrorCode::NodeUnreachable) = (target.name.clone(), through, fault.code) else {
            return Err(fault);
        };
        let request = Request::For { node, request: Box::new(call.request()) };
        let only_reads = request.only_reads();
        let reply = self.peer().call(&through, request, within).await?;
        Ok(NodeResponse { response: answer_to::<C>(reply, only_reads)?, relayed_by: Some(through.address) })
    }

    /// Returns the metadata of one version or, if `version` is `None`, of the current version.
    ///
    /// The result reflects this client's own writes, but can lag behind those of other clients. Use
    /// [`Client::lookup_with_freshness`] for a linearizable read.
    ///
    /// # Errors
    /// Returns `PV-NOT-FOUND` if the version does not exist. If the object has other versions, the message names the
    /// current one.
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
        self.content.lookup(Lookup { key: key.clone(), version, freshness: self.fresh(freshness) }).await
    }

    /// Deletes one version or, if `version` is `None`, all existing versions, and returns their numbers.
    ///
    /// Deleted versions remain in the trash for the tenant's trash retention period. This is a destructive operation
    /// that requires the `curator` role.
    ///
    /// # Errors
    /// Returns `PV-NOT-FOUND` if there is nothing to delete, and `PV-LEGAL-HOLD`, `PV-UNDER-RETENTION` or
    /// `PV-APPROVAL-REQUIRED` if the object is protected.
    pub async fn delete(
        &self,
        key: ObjectKey,
        version: Option<VersionNumber>,
    ) -> Result<Vec<VersionNumber>, RequestError> {
        self.content.delete(key, version).await
    }

    /// Returns all versions of an object that are not deleted. `newest` must be its current version. It is returned
    /// last, after the other versions in ascending order.
    ///
    /// # Errors
    /// Fails if a lookup fails for any reason other than a deleted version.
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

    /// Returns one page of the studies, buckets or objects in the client's tenant. The read is linearizable.
    ///
    /// Pass an empty `page_token` for the first page, and continue until the returned token is empty.
    ///
    /// # Errors
    /// Fails if the caller lacks read access or no leader can be reached.
    pub async fn list(&self, scope: Scope, page_token: Vec<u8>) -> Result<ListPage, RequestError> {
        self.list_in_tenant(&self.config().tenant, scope, page_token).await
    }

    /// Returns one page of a listing in `tenant`. See [`Client::list`].
    ///
    /// # Errors
    /// Fails if the caller lacks read access or no leader can be reached.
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

    /// Returns the current versions of all DICOM instances in a study or series. Attached documents are omitted.
    ///
    /// # Errors
    /// Fails if the caller lacks read access or no leader can be reached.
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

    /// Searches for patients, studies, series or instances by DICOM attributes, and returns one page of results.
    ///
    /// The results reflect this client's own writes. With [`Freshness::Linearizable`], they also reflect all writes
    /// that were acknowledged to other clients. If no leader responds within 3 seconds, the search falls back to one
    /// node's index, which can lack the most recent writes of any client.
    ///
    /// # Errors
    /// Returns `PV-SEARCH-UNAVAILABLE` if no reachable node has a search index.
    pub async fn search(&self, mut find: Find) -> Result<FoundPage, RequestError> {
        find.freshness = self.fresh(find.freshness);
        if find.freshness == Freshness::Linearizable {
            let newest = timeout(self.env().as_ref(), LEADER_WITHIN, self.coordinator().search(find.clone())).await;
            match newest {
                Some(Ok(page)) => return Ok(page),
                Some(Err(fault)) if !matches!(fault.class, Class::Retry | Class::Unknown) => return Err(fault),
                _ => find.freshness = Freshness::AtLeast(LogIndex(0)),
            }
        }
        self.coordinator().search(find).await
    }

    /// Finds the current versions of instances by SOP Instance UID, in no particular order. An unknown UID has no
    /// result, and a UID that occurs in several series has several results.
    ///
    /// # Errors
    /// Fails if the caller lacks read access or no node responds.
    pub async fn locate(&self, tenant: &Tenant, instances: &[Uid]) -> Result<Vec<CommittedVersion>, RequestError> {
        self.coordinator().locate(tenant, instances).await
    }

    /// Transfers every shard of one version to the coordinator and verifies it. To verify many objects, prefer
    /// [`Client::verify_objects`].
    ///
    /// # Errors
    /// Fails if the request is denied or cannot be made. Missing and corrupt shards are reported in the result.
    pub async fn verify(&self, stored: &CommittedVersion) -> Result<Vec<ShardCheck>, RequestError> {
        self.content.verify(stored).await
    }

    /// Issues a new receipt for a stored version, and returns it in both decoded and signed form.
    ///
    /// # Errors
    /// Fails if the version's metadata cannot be decrypted or the receipt cannot be signed.
    pub async fn receipt(&self, stored: &CommittedVersion) -> Result<(Receipt, Vec<u8>), RequestError> {
        self.signing.receipt(stored).await
    }

    /// Returns the most recently seen cluster layout, and fetches it if necessary.
    ///
    /// # Errors
    /// Fails if the layout must be fetched and no node returns it.
    pub async fn layout(&self) -> Result<Arc<Layout>, RequestError> {
        self.coordinator().layout().await
    }
}

fn missing_version(key: &ObjectKey, version: VersionNumber, newest: VersionNumber) -> RequestError {
    let text = format!(
        "version {version} of {key} not found (the latest version is {newest}); list the versions with `pacsvault \
         object stat KEY --versions`"
    );
    RequestError::new(Class::NotFound, ErrorCode::NotFound, text)
}

/// The signer of a client that never coordinates writes. It always fails.
struct NoSigner(String);

impl ReceiptSigner for NoSigner {
    fn name(&self) -> String {
        self.0.clone()
    }

    fn sign(&self, _payload: &[u8]) -> Result<Vec<u8>, String> {
        Err("this certificate is not allowed to sign receipts; write through a node instead".to_owned())
    }
}
