//! The properties that the declaration of an RPC specifies.

use pacsvault_authz::{Permission, certificate::RoleRule};

/// The declared properties of one RPC.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Spec {
    /// The gRPC path.
    pub path: &'static str,
    /// The certificate roles that can call the RPC. The transport checks them before it reads the
    /// request body.
    pub roles: RoleRule,
    /// How a node applies the access policy.
    pub authorization: Authorization,
    /// Whether the RPC changes state.
    pub effect: Effect,
    /// The connection that carries the RPC.
    pub lane: Lane,
}

/// Describes how a node applies the access policy to a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Authorization {
    /// The required permission.
    pub permission: Permission,
    /// The scope in which the permission is required, and the component that checks it.
    pub check: Check,
    /// How current the node's copy of the policy must be.
    pub policy: PolicyFreshness,
    /// Whether the decision considers the user or client that the caller acts for.
    pub actor: ActorUse,
}

/// The way in which the permission of an RPC is checked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Check {
    /// The guard requires the permission in at least one tenant.
    AnyTenant,
    /// The guard requires the permission for the entire cluster.
    Cluster,
    /// The guard only requires that the requester is not blocked. The permission is not checked. It
    /// only identifies the operation when a denial is recorded in the audit log.
    NotBlocked,
    /// The guard requires the permission, or emergency access, for the data that the request names.
    /// The guard also records the returned studies and buckets in the audit log.
    Content,
    /// The guard requires the permission in at least one tenant, and then applies the rule of each
    /// command.
    PerCommand,
    /// The handler in `node/governance` must check the permission, because the scope is a field of
    /// the request. Some request options require a different permission.
    Handler,
}

/// How current a node's copy of the access policy must be before the node authorizes a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PolicyFreshness {
    /// The local copy is sufficient, so the RPC is available while there is no leader.
    Local,
    /// A leader must have confirmed the copy within the policy's `max_staleness_s`.
    Recent,
    /// Like `Recent`, but an isolated node uses its last known policy if the caller allows stale
    /// responses.
    RecentOrIsolated,
    /// A leader must confirm the copy for this request.
    Latest,
}

/// Whether authorization considers the [`Actor`](crate::trace_context::Actor) that accompanies a
/// request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ActorUse {
    /// The actor is always considered.
    Always,
    /// The actor is ignored if the caller is a node.
    UnlessFromNode,
    /// Only the certificate is considered.
    Never,
}

/// Whether an RPC changes state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    /// The RPC changes nothing except the audit log, so a lost reply leaves no doubt about its
    /// outcome.
    ReadOnly,
    /// The RPC may change state.
    Mutating,
}

/// One of the separate connections to a node. Separating them ensures that Raft messages never wait
/// behind shards.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lane {
    /// Small and urgent messages: Raft messages, read indexes and heartbeats.
    Consensus,
    /// Catalog, administration and repair requests, which carry no shard data.
    Control,
    /// Shards, snapshot files and downloads.
    Bulk,
    /// Uploads through a node. They can wait for the node's memory, so no other request shares
    /// their connection.
    Uploads,
}

impl Lane {
    /// Returns the name of the lane in metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::Consensus => "consensus",
            Self::Control => "control",
            Self::Bulk => "bulk",
            Self::Uploads => "uploads",
        }
    }
}
