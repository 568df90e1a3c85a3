//! Who may, who did, what must stay: the guard in front of a node's service.
//!
//! Every door ends here. Gateways, the command line, the console and a node's own coordinator only say whom they ask for
//! ([`pacsvault_ports::trail::Actor`]). So all get the same answer, and leave the same records.
//!
//! **Invariants.**
//! - Nothing about a tenant's content is answered before the audit log has a record of that.
//! - Such a request is judged by a policy that a leader has confirmed within its `max_staleness_s`.
//! - What loosens protection enters the log only at the leader that has seen who asks. No node's word counts for it.
//!
//! `guard` decides about requests, `commands` about proposals. `answers` and `audit` serve `governance.proto`. `rules` gives studies
//! their dates, `share` answers the holders of links, `protection` watches backups and drills, and `upkeep` runs in the background. Left
//! to the catalog: holds, dates, the trash and the second person.

mod answers;
mod audit;
mod buckets;
mod commands;
mod guard;
mod protection;
pub mod rules;
mod share;
mod upkeep;

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

pub use guard::Guard;
use pacsvault_consensus::Replica;
use pacsvault_keys::Keys;
use pacsvault_model::{
    catalog::{self, Command, View},
    cluster_version::GOVERNANCE_VERSION,
    ids::{Digest, NodeName, WallMillis},
    origin::{Origin, Principal},
    policy::{Person, Policy},
    wire::{Invalid, Proposal, v1},
};
use pacsvault_ports::{
    BoxFuture,
    env::{SharedEnv, blocking},
    peer::{Call, Class, ErrorCode, Freshness, Peer, RequestError, Service, accepted, answer_to},
};

/// What needs the world outside, or the node's own key.
pub trait Trust: Send + Sync + 'static {
    /// Whose token it is.
    fn verify(&self, oidc: &v1::Oidc, token: &str) -> BoxFuture<'static, Result<Person, RequestError>>;
    /// The signed checkpoint of an audit log.
    fn sign(&self, size: u64, root: Digest) -> String;
}

/// What it works with.
pub struct Parts {
    /// This node.
    pub name: NodeName,
    /// Clock and tasks.
    pub env: SharedEnv,
    /// Answers what is let through.
    pub service: Arc<dyn Service>,
    /// The replica, once the node is a member.
    pub replica: Box<dyn Fn() -> Option<Arc<dyn Replica>> + Send + Sync>,
    /// Reaches the holders of shards.
    pub peer: Arc<dyn Peer>,
    /// Without any, all works that names no patient.
    pub keys: Arc<Keys>,
    /// See the trait.
    pub trust: Box<dyn Trust>,
}

/// One node's part. Serve [`Guard`], and spawn [`Governance::run`].
pub struct Governance {
    parts: Parts,
    known: Mutex<Known>,
}

#[derive(Default)]
struct Known {
    /// The replica has all that was committed before this monotonic time.
    confirmed: Option<Duration>,
    /// A second of monotonic time, and the refusals that were recorded in it.
    refusals: (u64, u32),
}

/// A [`RequestError`], so that `?` makes one of what the catalog and messages say.
struct Error(RequestError);

impl From<RequestError> for Error {
    fn from(fault: RequestError) -> Self {
        Self(fault)
    }
}

impl From<catalog::Error> for Error {
    fn from(error: catalog::Error) -> Self {
        Self(RequestError::new(
            Class::Bug,
            ErrorCode::CatalogReadFailed,
            format!("cannot read this node's catalog: {error}"),
        ))
    }
}

impl From<Invalid> for Error {
    fn from(invalid: Invalid) -> Self {
        Self(RequestError::new(Class::Reject, ErrorCode::InvalidArgument, invalid.to_string()))
    }
}

impl From<pacsvault_keys::Error> for Error {
    fn from(error: pacsvault_keys::Error) -> Self {
        Self(error.into())
    }
}

fn denied(text: impl Into<String>) -> Error {
    Error(RequestError::new(Class::Reject, ErrorCode::PermissionDenied, format!("permission denied: {}", text.into())))
}

impl Governance {
    /// Nothing runs yet.
    pub fn new(parts: Parts) -> Arc<Self> {
        Arc::new(Self { parts, known: Mutex::default() })
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn replica(&self) -> Result<Arc<dyn Replica>, RequestError> {
        (self.parts.replica)().ok_or_else(|| {
            RequestError::new(Class::Retry, ErrorCode::NotMember, "this node is not a cluster member yet")
        })
    }

    fn view(&self) -> Result<Arc<dyn View>, RequestError> {
        Ok(self.replica()?.view())
    }

    fn is_in_force(&self) -> bool {
        (self.parts.replica)()
            .and_then(|replica| replica.layout())
            .is_some_and(|layout| layout.format >= GOVERNANCE_VERSION)
    }

    /// The policy as applied here. Before there is a catalog, certificates alone decide.
    fn policy(&self) -> Arc<Policy> {
        (self.parts.replica)().map_or_else(|| Policy::of_upgraded().into(), |replica| replica.policy())
    }

    /// The time by which rights end: the later of two clocks.
    fn now(&self) -> Result<WallMillis, RequestError> {
        Ok(self.replica()?.catalog_time().max(self.parts.env.wall()))
    }

    /// Asks the service as this node itself.
    async fn ask<C: Call>(&self, call: C) -> Result<C::Reply, RequestError> {
        answer_to::<C>(self.parts.service.handle(Principal::Node(self.parts.name.clone()), call.request()).await?, true)
    }

    async fn propose(&self, origin: Origin, commands: Vec<Command>) -> Result<(), RequestError> {
        accepted(&self.ask(Proposal::new(origin, commands)).await?)
    }

    /// Waits until the replica has all that is committed.
    async fn confirm(&self) -> Result<(), RequestError> {
        let began = self.parts.env.now().0;
        self.ask(Freshness::Linearizable).await?;
        let mut known = self.known();
        known.confirmed = known.confirmed.max(Some(began));
        Ok(())
    }

    fn is_confirmed_within(&self, age_max: Duration) -> bool {
        self.known().confirmed.is_some_and(|then| self.parts.env.now().0.saturating_sub(then) < age_max)
    }

    /// Reads many rows, away from the threads that serve sockets.
    async fn scan<T: Send + 'static>(
        &self,
        read: impl FnOnce(&dyn View) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let view = self.view()?;
        let read = blocking(self.parts.env.as_ref(), move || read(view.as_ref())).await;
        read.ok_or_else(|| RequestError::new(Class::Retry, ErrorCode::ShuttingDown, "the node is shutting down"))?
    }
}
