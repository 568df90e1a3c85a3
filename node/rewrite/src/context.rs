//! The dependencies of the rewrite engine, and its access to the catalog.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use pacsvault_keys::Keys;
use pacsvault_model::{
    catalog::{self, Command, Outcome, View},
    config::PackingConfig,
    ids::{NodeId, NodeName, SiteName, Term, WallMillis},
    layout::Layout,
    origin::{Origin, Principal, RequestId},
    pack::PackCommand,
    wire::{Proposal, v1},
};
use pacsvault_ports::{
    BoxFuture,
    env::{SharedEnv, blocking},
    peer::{Class, ErrorCode, Peer, PeerExt, RequestError, Target},
};

const PROPOSE_TIMEOUT: Duration = Duration::from_secs(30);

/// The node in which the service runs.
pub trait Host: Send + Sync + 'static {
    /// Returns the last known leader and the current term.
    fn leader(&self) -> Option<(NodeId, Term)>;
    fn layout(&self) -> Option<Arc<Layout>>;
    fn config(&self) -> PackingConfig;
    /// Returns the local catalog replica. Two reads may observe different log positions.
    fn view(&self) -> Arc<dyn View>;
    /// Returns the time of the last applied log entry.
    fn catalog_time(&self) -> WallMillis;
    /// Waits until the local replica has applied every committed log entry.
    fn catch_up(&self) -> BoxFuture<'_, Result<(), RequestError>>;
    /// Like [`Host::catch_up`], but also seals the open packs and waits for their members.
    fn wait_for_acknowledged_writes(&self) -> BoxFuture<'_, Result<(), RequestError>>;
    /// Proposes commands that only the leader may create, and ignores their rejections.
    fn propose_as_leader(&self, commands: Vec<Command>) -> BoxFuture<'_, Result<(), RequestError>>;
    /// Returns whether this node is running a repair task.
    fn is_repairing(&self) -> bool;
    /// Returns the amount of content that rewrites may store, by profile name. Returns `None` unless
    /// this node is the leader and has recent evidence.
    fn usable_bytes(&self) -> Option<BTreeMap<String, u64>>;
}

/// The dependencies of the rewrite engine.
pub struct RewriterParts {
    pub env: SharedEnv,
    /// Sends requests to any node, including this one.
    pub peer: Arc<dyn Peer>,
    pub host: Arc<dyn Host>,
    pub node: NodeId,
    pub name: NodeName,
    /// The `host:port` at which other nodes reach this node.
    pub address: String,
    pub site: SiteName,
    /// Without keys, the node does not pack.
    pub keys: Arc<Keys>,
}

impl RewriterParts {
    pub(crate) fn now(&self) -> Duration {
        self.env.now().0
    }

    pub(crate) fn own_target(&self) -> Target {
        Target {
            address: self.address.clone(),
            name: Some(self.name.clone()),
        }
    }

    /// Returns the current term if this node is the leader.
    pub(crate) fn leading_term(&self) -> Option<Term> {
        let (leader, term) = self.host.leader()?;
        (leader == self.node).then_some(term)
    }

    pub(crate) fn layout(&self) -> Result<Arc<Layout>, RequestError> {
        self.host.layout().ok_or_else(|| {
            let text = "this node does not have the catalog yet";
            RequestError::new(Class::Retry, ErrorCode::NotMember, text)
        })
    }

    pub(crate) fn target_of(&self, node: NodeId) -> Result<Target, RequestError> {
        let layout = self.layout()?;
        let member = layout.nodes.get(&node).ok_or_else(|| {
            let text = format!("the address of node {node} is not known yet");
            RequestError::new(Class::Retry, ErrorCode::NotMember, text)
        })?;
        Ok(Target {
            address: member.address.clone(),
            name: Some(member.name.clone()),
        })
    }

    /// Runs `query` against the local replica on a blocking thread.
    pub(crate) async fn read<T: Send + 'static>(
        &self,
        query: impl FnOnce(&dyn View) -> Result<T, catalog::Error> + Send + 'static,
    ) -> Result<T, RequestError> {
        let view = self.host.view();
        let Some(result) = blocking(self.env.as_ref(), move || query(view.as_ref())).await else {
            return Err(RequestError::shutting_down());
        };
        result.map_err(catalog_read_failed)
    }

    /// Proposes `command` in the name of this node.
    pub(crate) async fn propose(&self, command: PackCommand) -> Result<Outcome, RequestError> {
        let principal = Principal::Node(self.name.clone());
        let origin = Origin::new(principal, RequestId::new(self.env.random()));
        let proposal = Proposal::new(origin, vec![Command::Pack(Box::new(command))]);
        let target = self.own_target();
        let mut outcomes = self.peer.invoke(&target, proposal, PROPOSE_TIMEOUT).await?;
        outcomes.pop().ok_or_else(|| {
            let text = "internal error: a proposal has no outcome";
            RequestError::new(Class::Bug, ErrorCode::Internal, text)
        })
    }
}

/// The cause of a failed task. Every tenant can see it in the status, so it names no study or object.
#[derive(Debug)]
pub(crate) struct TaskError(pub String);

impl From<RequestError> for TaskError {
    fn from(error: RequestError) -> Self {
        // The message is omitted, because it can contain an object key.
        Self(format!("a request failed with {}", error.code))
    }
}

/// The result of a task.
#[derive(Clone, Default)]
pub(crate) struct TaskOutcome {
    pub result: v1::RewriteResult,
    pub cause: String,
    /// The encodings that the task has written or verified.
    pub replacements: Vec<v1::Replace>,
}

impl TaskOutcome {
    pub(crate) fn new(result: v1::RewriteResult, cause: &str) -> Self {
        Self {
            result,
            cause: cause.to_owned(),
            replacements: Vec::new(),
        }
    }

    pub(crate) fn failed(cause: &str) -> Self {
        Self::new(v1::RewriteResult::Failed, cause)
    }
}

pub(crate) fn catalog_read_failed(error: catalog::Error) -> RequestError {
    let text = format!("cannot read the catalog on this node: {error}");
    RequestError::new(Class::Bug, ErrorCode::CatalogReadFailed, text)
}
