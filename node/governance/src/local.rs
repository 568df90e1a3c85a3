//! Access to the node that this crate runs in: its replica, its service, its keys and its clock.
//!
//! [`LocalNode`] also tracks when a leader last confirmed that the replica was up to date. This
//! bounds how stale the replica's copy of the access policy can be.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use pacsvault_consensus::Replica;
use pacsvault_keys::Keys;
use pacsvault_model::{
    catalog::{Command, View},
    ids::{Digest, NodeName, ObjectScope, WallMillis},
    layout::Layout,
    origin::{Origin, Principal},
    policy::{Person, Policy},
    shard::ShardId,
    wire::{Proposal, v1},
};
use pacsvault_ports::{
    BoxFuture,
    env::{SharedEnv, blocking, timeout},
    peer::{
        Call, Class, ErrorCode, Freshness, Peer, RequestError, Service, check_outcomes,
        extract_reply,
    },
};
use pacsvault_site::isolation::Isolation;
use parking_lot::{Mutex, MutexGuard};

use crate::{
    error::Error, failure_quota::Failures, gateway_reports::GatewayReports,
    recent_records::RecentRecords, task_board::TaskBoard, uncommitted::Ledgers,
};

/// How long [`LocalNode::catch_up`] waits for a leader.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

/// The secret in the fingerprints of this node's searches.
///
/// A digest of the fingerprint stays in the catalog after the terms have been erased. The secret
/// exists only in memory, so not even the keyring suffices to confirm a guess of the terms.
#[derive(Default)]
pub struct FingerprintSecret(pub OnceLock<[u64; 4]>);

/// Cryptographic operations that need an external identity provider or the node's private key.
pub trait TrustProvider: Send + Sync + 'static {
    /// Verifies an OpenID Connect token against the provider `oidc`, and returns the user that it
    /// identifies.
    fn verify(
        &self,
        oidc: &v1::Oidc,
        token: &str,
    ) -> BoxFuture<'static, Result<Person, RequestError>>;
    /// Returns a signed checkpoint for an audit log with `size` records and the Merkle root `root`.
    fn sign(&self, size: u64, root: Digest) -> String;
    /// Returns the issuer of `permit`, if it is a valid permit to relay a read of `shard`.
    fn verify_relay_permit(&self, permit: &[u8], shard: ShardId) -> Option<Principal>;
}

/// The dependencies of [`Governance`](crate::Governance).
pub struct GovernanceParts {
    pub name: NodeName,
    pub env: SharedEnv,
    /// The service that handles requests after they are authorized.
    pub service: Arc<dyn Service>,
    /// Returns the catalog replica, or `None` until the node is a cluster member.
    pub replica: Box<dyn Fn() -> Option<Arc<dyn Replica>> + Send + Sync>,
    /// Returns the number of bytes that clients can still write to the node's volumes.
    pub free_bytes: Box<dyn Fn() -> u64 + Send + Sync>,
    /// The transport to the nodes that store shards.
    pub peer: Arc<dyn Peer>,
    /// The encryption keys. A node without a keyring can still perform the operations that do not
    /// identify a patient.
    pub keys: Arc<Keys>,
    pub trust: Box<dyn TrustProvider>,
    /// Without this component, the node never serves stale reads.
    pub isolation: Option<Arc<Isolation>>,
    /// The policy that applies until the node's catalog contains one.
    pub fallback_policy: Arc<Policy>,
    /// The settings of this node that weaken security, for `pacsvault security check`.
    pub weak_settings: Vec<v1::WeakSetting>,
}

/// The node's components, and the state that all requests share.
pub struct LocalNode {
    pub parts: GovernanceParts,
    pub gateway_reports: GatewayReports,
    pub tasks: TaskBoard,
    pub failures: Failures,
    pub recent_records: RecentRecords,
    pub search_secret: FingerprintSecret,
    pub uncommitted: Ledgers,
    state: Mutex<SharedState>,
}

#[derive(Default)]
struct SharedState {
    /// The replica has applied every entry that was committed before this monotonic time.
    confirmed_at: Option<Duration>,
}

impl LocalNode {
    pub fn new(parts: GovernanceParts) -> Self {
        Self {
            parts,
            gateway_reports: GatewayReports::default(),
            tasks: TaskBoard::default(),
            failures: Failures::default(),
            recent_records: RecentRecords::default(),
            search_secret: FingerprintSecret::default(),
            uncommitted: Ledgers::default(),
            state: Mutex::default(),
        }
    }

    fn lock_state(&self) -> MutexGuard<'_, SharedState> {
        self.state.lock()
    }

    pub fn replica(&self) -> Result<Arc<dyn Replica>, RequestError> {
        (self.parts.replica)().ok_or_else(not_member)
    }

    pub fn layout(&self) -> Result<Arc<Layout>, RequestError> {
        self.replica()?.layout().ok_or_else(not_member)
    }

    pub fn is_witness(&self, name: &NodeName) -> bool {
        self.layout().is_ok_and(|layout| layout.is_witness(name))
    }

    pub fn view(&self) -> Result<Arc<dyn View>, RequestError> {
        Ok(self.replica()?.view())
    }

    /// Returns whether this node has applied the entry that initialized the cluster.
    pub fn is_initialized(&self) -> bool {
        (self.parts.replica)().is_some_and(|replica| replica.layout().is_some())
    }

    /// Returns the policy of the local replica, or the fallback policy until there is one.
    pub fn policy(&self) -> Arc<Policy> {
        (self.parts.replica)()
            .map(|replica| replica.policy())
            .filter(|policy| policy.message().version > 0)
            .unwrap_or_else(|| self.parts.fallback_policy.clone())
    }

    /// Returns the time against which expiry is checked: the later of catalog time and this node's
    /// wall clock.
    pub fn now(&self) -> Result<WallMillis, RequestError> {
        Ok(self.replica()?.catalog_time().max(self.parts.env.wall()))
    }

    /// Calls the node's service with the node's own identity, bypassing the guard.
    pub async fn call<C: Call>(&self, call: C) -> Result<C::Reply, RequestError> {
        extract_reply::<C>(
            self.parts
                .service
                .handle(Principal::Node(self.parts.name.clone()), call.request())
                .await?,
            true,
        )
    }

    pub async fn propose(
        &self,
        origin: Origin,
        commands: Vec<Command>,
    ) -> Result<(), RequestError> {
        check_outcomes(&self.call(Proposal::new(origin, commands)).await?)
    }

    /// Waits until the replica has applied every committed entry, which requires a leader, and
    /// records the time of this confirmation.
    pub async fn confirm_with_leader(&self) -> Result<(), RequestError> {
        let started_at = self.parts.env.now().0;
        self.call(Freshness::Linearizable).await?;
        let mut state = self.lock_state();
        state.confirmed_at = state.confirmed_at.max(Some(started_at));
        Ok(())
    }

    /// Waits briefly for the replica to catch up, because it may not have a recent change yet.
    pub async fn catch_up(&self) {
        if self.is_isolated() {
            return;
        }
        let confirmation = self.confirm_with_leader();
        let _ = timeout(self.parts.env.as_ref(), CATCH_UP_TIMEOUT, confirmation).await;
    }

    /// Fails if this node has no catalog, and therefore cannot know the grants. Another node may
    /// allow the request.
    pub fn ensure_has_policy(&self) -> Result<(), RequestError> {
        if self.is_initialized() || self.policy().message().version > 0 {
            return Ok(());
        }
        let text = "this node is not a cluster member yet";
        Err(RequestError::new(Class::Retry, ErrorCode::NotMember, text))
    }

    pub fn is_confirmed_within(&self, max_age: Duration) -> bool {
        self.lock_state().confirmed_at.is_some_and(|confirmed_at| {
            self.parts.env.now().0.saturating_sub(confirmed_at) < max_age
        })
    }

    /// Returns whether a leader has confirmed, within the policy's `max_staleness_s`, that the
    /// replica is up to date.
    pub fn has_recent_policy(&self) -> bool {
        self.is_confirmed_within(Duration::from_secs(self.policy().max_staleness_s()))
    }

    /// Returns the isolation component while the node is isolated.
    pub fn active_isolation(&self) -> Option<&Isolation> {
        self.parts
            .isolation
            .as_deref()
            .filter(|isolation| isolation.is_isolated())
    }

    pub fn is_isolated(&self) -> bool {
        self.active_isolation().is_some()
    }

    /// Returns whether the local policy is sufficient to authorize a shard read by `caller`.
    pub fn may_serve_shards(&self, caller: &Principal) -> bool {
        self.has_recent_policy()
            || matches!(caller, Principal::Gateway(_))
                && self.active_isolation().is_some_and(Isolation::is_serving)
    }

    /// Waits until every committed write is visible in the replica.
    pub async fn wait_for_commits(&self) -> Result<(), Error> {
        self.replica()?.wait(Freshness::Linearizable).await?;
        Ok(())
    }

    /// Like [`Self::wait_for_commits`], but also for the acknowledged members of the open packs in `scope`,
    /// or in the cluster. This interrupts their writers, so routine reads must not call it.
    pub async fn wait_for_acknowledged_writes(
        &self,
        scope: Option<&ObjectScope>,
    ) -> Result<(), Error> {
        self.wait_for_commits().await?;
        let replica = self.replica()?;
        Ok(replica
            .seal_packs(|pack| scope.is_none_or(|scope| pack.is_in(scope)))
            .await?)
    }

    /// Runs a long catalog read on a blocking thread, so that it does not stall network I/O.
    pub async fn scan<T: Send + 'static>(
        &self,
        read: impl FnOnce(&dyn View) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let view = self.view()?;
        let result = blocking(self.parts.env.as_ref(), move || read(view.as_ref())).await;
        result.ok_or_else(RequestError::shutting_down)?
    }
}

fn not_member() -> RequestError {
    RequestError::new(
        Class::Retry,
        ErrorCode::NotMember,
        "this node is not a cluster member yet",
    )
}
