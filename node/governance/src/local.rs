//! Access to the node that this crate runs in: its replica, its service, its keys and its clock.
//!
//! [`LocalNode`] also tracks when a leader last confirmed the replica, which bounds the age of the access policy.

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use pacsvault_consensus::Replica;
use pacsvault_keys::Keys;
use pacsvault_model::{
    catalog::{Command, View},
    ids::{Digest, LogIndex, NodeName, WallMillis},
    origin::{Origin, Principal},
    policy::{Person, Policy},
    wire::{Proposal, v1},
};
use pacsvault_ports::{
    BoxFuture,
    env::{SharedEnv, blocking},
    peer::{Call, Class, ErrorCode, Freshness, Peer, RequestError, Service, accepted, answer_to},
};

use crate::error::Error;

/// Limits the denials in the audit log, so that a client without permissions cannot fill the disks. The process log
/// contains all of them.
const DENIALS_PER_SECOND_MAX: u32 = 20;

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

/// The node's components, and the state that all requests share.
pub struct LocalNode {
    pub parts: Parts,
    known: Mutex<Known>,
}

#[derive(Default)]
struct Known {
    /// The replica has all that was committed before this monotonic time.
    confirmed: Option<Duration>,
    /// A second of monotonic time, and the refusals that were recorded in it.
    refusals: (u64, u32),
}

impl LocalNode {
    pub fn new(parts: Parts) -> Self {
        Self { parts, known: Mutex::default() }
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn replica(&self) -> Result<Arc<dyn Replica>, RequestError> {
        (self.parts.replica)().ok_or_else(|| {
            RequestError::new(Class::Retry, ErrorCode::NotMember, "this node is not a cluster member yet")
        })
    }

    pub fn view(&self) -> Result<Arc<dyn View>, RequestError> {
        Ok(self.replica()?.view())
    }

    /// Returns whether this node has applied the entry that initialized the cluster.
    pub fn is_initialized(&self) -> bool {
        (self.parts.replica)().is_some_and(|replica| replica.layout().is_some())
    }

    /// The policy as applied here. Before there is a catalog, certificates alone decide.
    pub fn policy(&self) -> Arc<Policy> {
        (self.parts.replica)().map_or_else(|| Policy::fallback().into(), |replica| replica.policy())
    }

    /// The time by which rights end: the later of two clocks.
    pub fn now(&self) -> Result<WallMillis, RequestError> {
        Ok(self.replica()?.catalog_time().max(self.parts.env.wall()))
    }

    /// Asks the service as this node itself.
    pub async fn ask<C: Call>(&self, call: C) -> Result<C::Reply, RequestError> {
        answer_to::<C>(self.parts.service.handle(Principal::Node(self.parts.name.clone()), call.request()).await?, true)
    }

    pub async fn propose(&self, origin: Origin, commands: Vec<Command>) -> Result<(), RequestError> {
        accepted(&self.ask(Proposal::new(origin, commands)).await?)
    }

    /// Waits until the replica has all that is committed.
    pub async fn confirm(&self) -> Result<(), RequestError> {
        let began = self.parts.env.now().0;
        self.ask(Freshness::Linearizable).await?;
        let mut known = self.known();
        known.confirmed = known.confirmed.max(Some(began));
        Ok(())
    }

    pub fn is_confirmed_within(&self, age_max: Duration) -> bool {
        self.known().confirmed.is_some_and(|then| self.parts.env.now().0.saturating_sub(then) < age_max)
    }

    pub fn is_in_touch(&self) -> bool {
        self.is_confirmed_within(Duration::from_secs(self.policy().max_staleness_s()))
    }

    pub fn may_record_denial(&self) -> bool {
        let (second, refusals) = (self.parts.env.now().0.as_secs(), &mut self.known().refusals);
        *refusals = (second, if refusals.0 == second { refusals.1.saturating_add(1) } else { 1 });
        refusals.1 <= DENIALS_PER_SECOND_MAX
    }

    /// Waits until the replica shows all that was acknowledged.
    pub async fn settled(&self) -> Result<(), Error> {
        let replica = self.replica()?;
        let upto = replica.wait(Freshness::Linearizable).await?;
        let mut applied = upto;
        // What is staged may be acknowledged.
        while replica.staged().values().any(|staged| staged.record.index <= upto) {
            applied = replica.wait(Freshness::AtLeast(LogIndex(applied.0 + 1))).await?;
        }
        Ok(())
    }

    /// Reads many rows, away from the threads that serve sockets.
    pub async fn scan<T: Send + 'static>(
        &self,
        read: impl FnOnce(&dyn View) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let view = self.view()?;
        let read = blocking(self.parts.env.as_ref(), move || read(view.as_ref())).await;
        read.ok_or_else(|| RequestError::new(Class::Retry, ErrorCode::ShuttingDown, "the node is shutting down"))?
    }
}
