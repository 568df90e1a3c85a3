//! A cluster, as seen by one process.
//!
//! **Invariants.** The way of content follows from the certificate: who may not sign receipts never coordinates a write, and who does has
//! keys. A [`Client`] that exists has usable credentials, not necessarily a reachable cluster.

use std::{
    sync::{Arc, RwLock},
    time::Duration,
};

use futures::{StreamExt, TryStreamExt, stream};
use pacsvault_coordinator::{Coordinator, Options, ReceiptSigner, ShardCheck};
use pacsvault_keys::{Keys, holder::follow_keys};
use pacsvault_model::{
    catalog::{Rejection, SealedInstance, govern::HISTORY_VERSION},
    ids::{LogIndex, ObjectKey, Tenant, Uid, VersionNumber, WallMillis},
    layout::Layout,
    limits::LIST_ROWS_MAX,
    receipt::Receipt,
};
use pacsvault_ports::{
    env::{SharedEnv, timeout},
    peer::{
        Call, Class, Fault, Find, FoundPage, Freshness, List, ListPage, Lookup, Peer, PeerExt, Request, Scope, Target,
        answer_to, rejected,
    },
};
use pacsvault_runtime::TokioEnv;
use pacsvault_security::{Credentials, Role};
use pacsvault_transport::{CertificateSigner, TonicPeer, fault::UNREACHABLE};

use crate::{
    config::Config,
    connection::{Connection, seeds},
    content::{Content, Direct},
    trust::{self, Trust},
    via_node::ViaNode,
};

/// Why there is no client. Correct files or configuration.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// Certificates or keys that do not fit.
    #[error(transparent)]
    Trust(#[from] pacsvault_security::Error),
    /// A keyring that is none, or another cluster's.
    #[error(transparent)]
    Keys(#[from] pacsvault_keys::Error),
    /// A gateway that could encrypt nothing.
    #[error(
        "gateway {0} has no keys: put the cluster's keyring.toml beside its CA certificate, or say --via-node to let nodes encrypt"
    )]
    NoKeyring(String),
    /// A role that may ask nothing of nodes.
    #[error("the certificate of {0} serves for no requests; use one of role gateway or operator")]
    Role(String),
    /// The configured source is no address of this machine.
    #[error("source: {0}")]
    Source(String),
}

/// Lookups under way at once when the versions of an object are listed.
const LOOKUPS_AT_ONCE: usize = 16;
/// How long a search waits for a leader before it is content with what its node has.
const LEADER_WITHIN: Duration = Duration::from_secs(3);

/// The answer of one node, and the way it came.
#[derive(Debug)]
pub struct Told<T> {
    /// What it said.
    pub reply: T,
    /// Address that it was asked through, when it does not answer this machine itself.
    pub through: Option<String>,
}

/// How content travels.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// This process coordinates: it encrypts content, and shards go straight to the volumes.
    Direct,
    /// A node coordinates: content goes to its `Archive` endpoint. A backup that has keys reads shards itself all the same.
    ViaNode,
}

/// A cluster, as seen by one process. Cheap to clone.
#[derive(Clone)]
pub struct Client {
    connection: Arc<Connection>,
    mode: Mode,
    pub(crate) content: Arc<dyn Content>,
    /// The way of what ends with a receipt. It is another one only for a backup, which reads shards and signs nothing.
    pub(crate) signing: Arc<dyn Content>,
    /// The time as of which it reads; `None`: now.
    as_of: Option<WallMillis>,
}

impl Client {
    /// Loads the credentials and makes ready. Must be called inside a tokio runtime.
    ///
    /// # Errors
    /// [`Error`]: the credentials are unusable. That no node answers shows with the first request.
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

    /// The same cluster as it was at this catalog time, for lookups, listings, searches and reads. They need the role curator.
    ///
    /// # Errors
    /// `PV-UPGRADE-PENDING` while a node may answer with the present instead.
    pub async fn as_of(&self, time: WallMillis) -> Result<Self, Fault> {
        let present = self.layout().await?.format;
        if present < HISTORY_VERSION {
            return Err(rejected(&Rejection::UpgradePending { needed: HISTORY_VERSION, present }));
        }
        Ok(Self { as_of: Some(time), ..self.clone() })
    }

    /// `freshness`, unless this client reads the past.
    pub(crate) fn fresh(&self, freshness: Freshness) -> Freshness {
        self.as_of.map_or(freshness, Freshness::AsOf)
    }

    /// How content travels.
    pub fn mode(&self) -> Mode {
        self.mode
    }

    /// What was configured.
    pub fn config(&self) -> &Config {
        &self.connection.config
    }

    /// Who we are, and the CA that we trust. When their files change, so do these, within seconds.
    pub fn credentials(&self) -> Arc<Credentials> {
        self.connection.trust.present()
    }

    /// Clock and randomness.
    pub fn env(&self) -> &SharedEnv {
        &self.connection.env
    }

    /// The transport, for requests to one particular node.
    pub fn peer(&self) -> &Arc<TonicPeer> {
        &self.connection.peer
    }

    /// The coordinator: listings, lookups, deletes and administration in every mode; content in [`Mode::Direct`] only.
    pub fn coordinator(&self) -> &Coordinator {
        &self.connection.coordinator
    }

    /// What all of it stands on.
    pub(crate) fn connection(&self) -> &Connection {
        &self.connection
    }

    /// The configured endpoints.
    pub fn seeds(&self) -> Vec<Target> {
        seeds(self.config())
    }

    /// Asks one particular node; when it cannot be reached from here, through whoever answers.
    ///
    /// # Errors
    /// Neither way led to an answer.
    pub async fn ask_node<C: Call>(&self, target: &Target, call: C, within: Duration) -> Result<Told<C::Reply>, Fault> {
        let fault = match self.peer().ask(target, call.clone(), within).await {
            Ok(reply) => return Ok(Told { reply, through: None }),
            Err(fault) => fault,
        };
        let through = self.coordinator().answered_last().filter(|through| through.address != target.address);
        let (Some(node), Some(through), UNREACHABLE) = (target.name.clone(), through, fault.code) else {
            return Err(fault);
        };
        let request = Request::For { node, request: Box::new(call.request()) };
        let only_reads = request.only_reads();
        let reply = self.peer().call(&through, request, within).await?;
        Ok(Told { reply: answer_to::<C>(reply, only_reads)?, through: Some(through.address) })
    }

    /// One stored version; the newest when none is named. When the version is not there but others are, the fault says so.
    pub async fn lookup(&self, key: &ObjectKey, version: Option<VersionNumber>) -> Result<SealedInstance, Fault> {
        let any = Freshness::AtLeast(LogIndex(0));
        let sought = self.find(key, version, any).await;
        match (sought, version) {
            (Err(fault), Some(version)) if fault.class == Class::NotFound => {
                let newest = self.find(key, None, any).await;
                Err(newest.map_or(fault, |newest| missing_version(key, version, newest.version)))
            }
            (sought, _) => sought,
        }
    }

    /// One stored version, at least so fresh.
    ///
    /// # Errors
    /// `NotFound`, or nobody answers.
    pub async fn find(
        &self,
        key: &ObjectKey,
        version: Option<VersionNumber>,
        freshness: Freshness,
    ) -> Result<SealedInstance, Fault> {
        self.content.lookup(Lookup { key: key.clone(), version, freshness: self.fresh(freshness) }).await
    }

    /// Deletes one version, or all that exist now. Returns the versions now marked.
    ///
    /// # Errors
    /// `NotFound`: nothing is stored, or all was deleted before.
    pub async fn delete(&self, key: ObjectKey, version: Option<VersionNumber>) -> Result<Vec<VersionNumber>, Fault> {
        self.content.delete(key, version).await
    }

    /// All versions that are still stored under the key of `newest`, the current one: the others oldest first, `newest` last.
    pub async fn versions_of(&self, newest: &SealedInstance) -> Result<Vec<SealedInstance>, Fault> {
        let (key, freshness) = (&newest.key(), Freshness::AtLeast(newest.index));
        // Version numbers count from 1 and are never reused; those of deleted versions are holes.
        let older =
            stream::iter((1..=newest.highest.unwrap_or(newest.version).0).filter(|number| *number != newest.version.0))
                .map(|number| self.find(key, Some(VersionNumber(number)), freshness))
                .buffered(LOOKUPS_AT_ONCE);
        let found = older.filter_map(|found| async move {
            match found {
                Err(fault) if fault.class == Class::NotFound => None,
                other => Some(other),
            }
        });
        let mut versions: Vec<SealedInstance> = found.try_collect().await?;
        versions.push(newest.clone());
        Ok(versions)
    }

    /// One page of studies or buckets, or of what is stored in them. Linearizable: what was acknowledged to anyone is in it.
    pub async fn list(&self, scope: Scope, page_token: Vec<u8>) -> Result<ListPage, Fault> {
        self.list_of(&self.config().tenant, scope, page_token).await
    }

    /// [`Client::list`] of another tenant.
    pub async fn list_of(&self, tenant: &Tenant, scope: Scope, page_token: Vec<u8>) -> Result<ListPage, Fault> {
        let list = List {
            tenant: tenant.clone(),
            scope,
            page_token,
            rows_max: LIST_ROWS_MAX,
            freshness: self.fresh(Freshness::Linearizable),
        };
        self.content.list(list).await
    }

    /// All instances of a study or a series, without its documents.
    ///
    /// # Errors
    /// Nobody answers.
    pub async fn images(&self, tenant: &Tenant, scope: Scope) -> Result<Vec<SealedInstance>, Fault> {
        let (mut found, mut token) = (Vec::new(), Vec::new());
        loop {
            let page = self.list_of(tenant, scope.clone(), token).await?;
            found.extend(page.instances.into_iter().filter(|sealed| sealed.seal.key.is_instance()));
            token = page.next_page_token;
            if token.is_empty() {
                return Ok(found);
            }
        }
    }

    /// Finds studies, series or instances by their attributes, as of all writes of this client or later. Asked for what is linearizable, it
    /// has what others were told, too; where no leader can be reached for that, it answers without, and may lack own writes of the
    /// last moment before the leader was lost.
    ///
    /// # Errors
    /// `PV-NO-SEARCH` when no node keeps a search database.
    pub async fn search(&self, mut find: Find) -> Result<FoundPage, Fault> {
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

    /// Newest versions of the instances with these SOP Instance UIDs, in any order: more than one of a UID that was given twice.
    ///
    /// # Errors
    /// Nobody answers.
    pub async fn locate(&self, tenant: &Tenant, instances: &[Uid]) -> Result<Vec<SealedInstance>, Fault> {
        self.coordinator().locate(tenant, instances).await
    }

    /// Re-reads and proves every shard of one stored version, which is sent for that; see also [`Client::prove`].
    pub async fn verify(&self, sealed: &SealedInstance) -> Result<Vec<ShardCheck>, Fault> {
        self.content.verify(sealed).await
    }

    /// A fresh signed receipt of what is stored.
    pub async fn receipt(&self, sealed: &SealedInstance) -> Result<(Receipt, Vec<u8>), Fault> {
        self.signing.receipt(sealed).await
    }

    /// The layout as last seen.
    pub async fn layout(&self) -> Result<Arc<Layout>, Fault> {
        self.coordinator().layout().await
    }
}

fn missing_version(key: &ObjectKey, version: VersionNumber, newest: VersionNumber) -> Fault {
    let text = format!(
        "version {version} of {key} is not stored, the newest is {newest}; `pacsvault head KEY --versions` lists all"
    );
    Fault::new(Class::NotFound, "PV-NOT-FOUND", text)
}

/// Stands where no write is coordinated.
struct NoSigner(String);

impl ReceiptSigner for NoSigner {
    fn name(&self) -> String {
        self.0.clone()
    }

    fn sign(&self, _payload: &[u8]) -> Result<Vec<u8>, String> {
        Err("this certificate may not sign receipts; content must go through a node".to_owned())
    }
}
