//! The authorization rule of each catalog command.
//!
//! [`rule`] declares which certificate roles can propose a command, by which route, and with which
//! permission. It has no catch-all arm, so a new command does not compile until it has a rule.
//!
//! **Gateways** hash, encode and send shards themselves. No other party can check at commit time
//! that the shards in a gateway's commit record are durable, or that they match its digest. A
//! stolen gateway key can therefore commit a digest for which no shards exist. Commits are
//! idempotent by content, so while that record is the newest version of its object, an honest
//! gateway that writes the same content receives the forged record and discards its own shards.
//! Scrubbing and `verify` detect such a record, and deleting it allows the content to be written
//! again. To make a forged record traceable, its `coordinator` field must match the name in the
//! gateway's certificate. A gateway cannot fence volumes, or add or stop nodes.
//!
//! **Nodes** propose only what repair, packing and registration need, and register only themselves
//! and the gateways that report to them.
//! They also forward the proposals of their clients. The leader cannot
//! verify the origin of a forwarded proposal, so it never accepts a deletion or an administrative
//! command that way (see [`check_forwarded`]).
//!
//! **Operators** cannot report facts that nodes determine themselves: that a node is unreachable,
//! that a shard is damaged, or that a stripe has moved. A mistake in such a report would make the
//! catalog count shards that do not exist.
//!
//! **Backup clients** can only submit job reports, regardless of what the policy grants them. An
//! attacker who controls the backup host therefore cannot also destroy the cluster's data.
//!
//! **State digest** comparisons check that all replicas have the same catalog. Only the leader can
//! propose them. Their rule allows no role, because the leader's own proposals bypass these checks.
//! A replica stops if its digest differs, so a wrong digest from any other source would stop every
//! replica.

use pacsvault_model::{
    catalog::{
        Command, CommitRecord, buckets,
        command::GovernanceCommand,
        expunge::ExpungeReason,
        identity::{IdentityChange, IdentityCommand},
        open_pack::OpenPackCommand,
        recovery::RecoveryStep,
        removal::RemovalMode,
        tiering,
    },
    config::{ConfigChange, affects_access},
    documents::DELETE_MARKER,
    ids::{Digest, NodeName, ObjectKey, ObjectScope, Tenant, VersionNumber},
    layout::{Layout, NodeState, VolumeState},
    origin::Principal,
    pack::PackCommand,
    policy::{access_keys::S3, subject_kind},
    wire::{Proposal, v1},
};

use crate::{Error, Permission, Requester, certificate::Role};

/// Allows no role, which leaves only the leader's own proposals because they bypass these checks.
const LEADER_ONLY: &[Role] = &[];
const NODES: &[Role] = &[Role::Node];
const OPERATORS: &[Role] = &[Role::Operator];
const NODES_AND_OPERATORS: &[Role] = &[Role::Node, Role::Operator];
const GATEWAYS: &[Role] = &[Role::Gateway];
const WRITERS: &[Role] = &[Role::Gateway, Role::Operator];
const REPORTERS: &[Role] = &[Role::Gateway, Role::Operator, Role::Backup];

const RECOVER: &[Permission] = &[
    Permission::CONTROL.for_action("recover"),
    Permission::ADMINISTER_ACCESS.for_action("recover"),
];

const DECIDE: &[Permission] = &[
    Permission::DELETE.for_action("decide"),
    Permission::ADMINISTER_ACCESS.for_action("decide"),
];

const MOVE: &[Permission] = &[Permission::CURATE.for_action("move"), Permission::STORE];

/// The authorization rule of one command.
#[derive(Debug, Clone, Copy)]
pub struct CommandRule<'a> {
    /// The certificate roles that can send the command to a node.
    pub roles: &'static [Role],
    /// The way in which the command must reach the leader.
    pub route: Route,
    /// The permission that the access policy must grant.
    pub requirement: Requirement<'a>,
}

/// The way in which a command must reach the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Route {
    /// A client can submit the command to any node. If [`is_forwardable`] is false for the command,
    /// a node that is not the leader redirects the client.
    AnyNode,
    /// A client must submit the command directly to the leader. The command weakens the protection
    /// of data, so the leader does not rely on another node's claim about the requester.
    DirectToLeader,
    /// A node creates the command and forwards it to the leader.
    CreatedByNode,
    /// The leader creates the command, so it is never accepted in a request.
    CreatedByLeader,
}

/// The permission that a command requires. Some variants depend on the catalog or on the encryption
/// keys, so the node that receives the command resolves them.
#[derive(Debug, Clone, Copy)]
pub enum Requirement<'a> {
    /// The permission on the resource.
    One(Permission, Resource<'a>),
    /// Each of the permissions on the resource.
    All(&'static [Permission], Resource<'a>),
    /// [`Permission::CURATE`] if the record is a correction, and [`Permission::STORE`] otherwise.
    Commit(&'a CommitRecord),
    /// [`Permission::DELETE`]. [`Permission::STORE`] is sufficient for a specific version of a
    /// disposable document, which is temporary data that is never retained.
    Delete(&'a ObjectKey, Option<VersionNumber>),
    /// [`Permission::MANAGE_PEERS`] in the tenants of the peers, before and after the change.
    Peers(&'a ConfigChange),
    /// The permissions of all the commands in a job or an approval request.
    Commands(&'a [Command]),
    /// The permissions of all commands in the pending approval request with this digest.
    PendingRequest(Digest),
    /// The permissions of the remaining steps of the job with this ID.
    Job(&'a str),
    /// No permission is sufficient, because only nodes create the command.
    Internal,
}

/// The part of the cluster that a command affects.
#[derive(Debug, Clone, Copy)]
pub enum Resource<'a> {
    /// The cluster itself.
    Cluster,
    /// An entire tenant.
    Tenant(&'a Tenant),
    /// A tenant, a study or a bucket.
    Scope(&'a ObjectScope),
    /// The study or bucket that contains this object.
    Object(&'a ObjectKey),
}

impl Resource<'_> {
    /// Returns the scope under which the audit log records the command, or `None` for the cluster.
    pub fn scope(self) -> Option<ObjectScope> {
        match self {
            Self::Cluster => None,
            Self::Tenant(tenant) => Some(ObjectScope::for_tenant(tenant)),
            Self::Scope(scope) => Some(scope.clone()),
            Self::Object(key) => Some(ObjectScope::containing(key)),
        }
    }
}

/// Returns the authorization rule of `command`.
pub fn rule(command: &Command) -> CommandRule<'_> {
    use Requirement::One;
    use Resource::{Cluster, Object};

    let (roles, requirement) = match command {
        Command::Commit(commit) => (WRITERS, Requirement::Commit(commit)),
        Command::OpenPack(command) => match command.as_ref() {
            OpenPackCommand::Open(opening) => (GATEWAYS, Requirement::Commit(&opening.template)),
            OpenPackCommand::Commit { commit, .. } => (GATEWAYS, Requirement::Commit(commit)),
            OpenPackCommand::Seal(_) => (NODES, One(Permission::OPERATE, Cluster)),
            OpenPackCommand::Close(study, _) => {
                (GATEWAYS, One(Permission::STORE, Resource::Scope(study)))
            }
        },
        Command::Put(put) if put.options.original.is_some() => {
            (OPERATORS, One(Permission::STORE, Object(&put.commit.key)))
        }
        Command::Put(put) if put.commit.media_type == DELETE_MARKER => {
            (GATEWAYS, One(Permission::DELETE, Object(&put.commit.key)))
        }
        Command::Put(put) => (GATEWAYS, One(Permission::STORE, Object(&put.commit.key))),
        Command::Delete { key, version } => (WRITERS, Requirement::Delete(key, *version)),
        Command::JoinNode(_) => (NODES_AND_OPERATORS, One(Permission::OPERATE, Cluster)),
        Command::InitCluster { .. }
        | Command::AddVolume { .. }
        | Command::SetProfile { .. }
        | Command::SetDrain { .. }
        | Command::UnfenceVolume { .. }
        | Command::SetOldestKeyGeneration(_)
        | Command::SetPackingPaused(_)
        | Command::SetRepairPaused(_)
        | Command::ConfirmTime(_)
        | Command::RetryQuarantined => (OPERATORS, One(Permission::OPERATE, Cluster)),
        Command::SetStudyProfile { tenant, .. } => (
            OPERATORS,
            One(Permission::OPERATE, Resource::Tenant(tenant)),
        ),
        Command::SetLabel { study, .. } => (
            WRITERS,
            One(
                Permission::CURATE.for_action("label"),
                Resource::Scope(study),
            ),
        ),
        // A node proposes these for the gateway whose heartbeat it has received.
        Command::RegisterGateway { .. } => (NODES, One(Permission::OPERATE, Cluster)),
        Command::ForgetGateway(_) => (NODES_AND_OPERATORS, One(Permission::OPERATE, Cluster)),
        // The leader computes the new value again, so the sender cannot choose it.
        Command::Rewrap(_) => (NODES, One(Permission::OPERATE, Cluster)),
        Command::SetNodeState {
            state: NodeState::Removed,
            ..
        }
        | Command::ForceFenceVolume { .. }
        | Command::ForceRemoveNode { .. } => (OPERATORS, One(Permission::CONTROL, Cluster)),
        Command::SetVolumeState {
            state: VolumeState::Fenced,
            ..
        } => (NODES_AND_OPERATORS, One(Permission::CONTROL, Cluster)),
        Command::SetNodeState { .. } | Command::SetVolumeState { .. } => {
            (LEADER_ONLY, One(Permission::CONTROL, Cluster))
        }
        Command::Relocate(_)
        | Command::ReportCorruption { .. }
        | Command::ActivateKeyGeneration(_) => (NODES, One(Permission::OPERATE, Cluster)),
        Command::Activate { .. }
        | Command::Quarantine { .. }
        | Command::RecordUsage { .. }
        | Command::GrantLease { .. }
        | Command::EndLease(_) => (LEADER_ONLY, One(Permission::OPERATE, Cluster)),
        // `Replace` frees the old shards of a version, and the receiving node cannot verify that
        // the new shards have the same content.
        Command::Replace(_) | Command::CompareDigest { .. } => {
            (LEADER_ONLY, One(Permission::OPERATE, Cluster))
        }
        Command::Pack(pack) => match pack.as_ref() {
            PackCommand::Import { commit, .. } => (WRITERS, Requirement::Commit(commit)),
            // The catalog requires two different nodes. `Route::CreatedByNode` would let one node
            // name another as the origin.
            PackCommand::Prepare { .. }
            | PackCommand::Activate { .. }
            | PackCommand::Discard { .. } => (NODES, One(Permission::OPERATE, Cluster)),
            PackCommand::Recover { .. } => (LEADER_ONLY, One(Permission::OPERATE, Cluster)),
        },
        Command::Governance(command) => return governance_rule(command),
        Command::Bucket(change) => return bucket_rule(change),
    };
    CommandRule {
        roles,
        route: Route::AnyNode,
        requirement,
    }
}

fn governance_rule(command: &GovernanceCommand) -> CommandRule<'_> {
    use Requirement::{Internal, One};
    use Resource::{Cluster, Object, Scope};
    use Route::{AnyNode, CreatedByLeader, CreatedByNode, DirectToLeader};

    let (route, requirement) = match command {
        GovernanceCommand::SetPolicy(_) => {
            (DirectToLeader, One(Permission::ADMINISTER_ACCESS, Cluster))
        }
        GovernanceCommand::Host(
            v1::host_command::Kind::Redeem(_) | v1::host_command::Kind::Confirm(_),
        ) => (CreatedByNode, Internal),
        GovernanceCommand::Host(_) => (
            DirectToLeader,
            One(Permission::ADMINISTER_ACCESS.for_action("enroll"), Cluster),
        ),
        GovernanceCommand::ChangeConfig(change) if change.is_about_peers() => {
            (DirectToLeader, Requirement::Peers(change))
        }
        GovernanceCommand::ChangeConfig(change) => {
            let permission = if change.keys().any(affects_access) {
                Permission::ADMINISTER_ACCESS.for_action("set-config")
            } else {
                Permission::TUNE
            };
            (DirectToLeader, One(permission, Cluster))
        }
        GovernanceCommand::Release(scope, _) => (
            DirectToLeader,
            One(Permission::DELETE.for_action("release"), Scope(scope)),
        ),
        GovernanceCommand::Remove(removal) => (
            if matches!(removal.mode, RemovalMode::Delete | RemovalMode::Expire) {
                AnyNode
            } else {
                DirectToLeader
            },
            One(
                Permission::DELETE.for_action(removal.mode.action()),
                Scope(&removal.study),
            ),
        ),
        GovernanceCommand::StartJob { steps, .. } => {
            let is_direct = steps.iter().any(|step| rule(step).route == DirectToLeader);
            (
                if is_direct { DirectToLeader } else { AnyNode },
                Requirement::Commands(steps),
            )
        }
        GovernanceCommand::SetJobState(_, id, v1::JobState::Running) => {
            (DirectToLeader, Requirement::Job(id))
        }
        GovernanceCommand::SetJobState(tenant, ..) => {
            (AnyNode, One(Permission::STOP_JOB, Resource::Tenant(tenant)))
        }
        GovernanceCommand::Task(study, v1::job_task::Kind::Send(_)) => (
            AnyNode,
            One(Permission::CURATE.for_action("export"), Scope(study)),
        ),
        GovernanceCommand::Task(study, v1::job_task::Kind::Move(_)) => {
            (AnyNode, Requirement::All(MOVE, Scope(study)))
        }
        GovernanceCommand::Expunge(expunge) => {
            let permission = if expunge.reason == ExpungeReason::Lost {
                Permission::CONTROL
            } else {
                Permission::DELETE
            };
            (
                DirectToLeader,
                One(permission.for_action("expunge"), Object(&expunge.key)),
            )
        }
        GovernanceCommand::Purge(scope) => (
            DirectToLeader,
            One(Permission::CONTROL.for_action("purge"), Scope(scope)),
        ),
        GovernanceCommand::ResumeDeletions(tenant) => (
            DirectToLeader,
            One(
                Permission::CONTROL.for_action("resume-deletions"),
                Resource::Tenant(tenant),
            ),
        ),
        GovernanceCommand::Recover(RecoveryStep::Request(_) | RecoveryStep::RequestObject(_)) => {
            (CreatedByNode, Internal)
        }
        // The catalog accepts these steps only from the operator who started the recovery.
        GovernanceCommand::Recover(step) if step.copied_scope().is_some() => (
            DirectToLeader,
            One(Permission::CONTROL.for_action("recover"), Cluster),
        ),
        // A recovery grants its caller access to all data, and then installs a policy.
        GovernanceCommand::Recover(_) => (DirectToLeader, Requirement::All(RECOVER, Cluster)),
        GovernanceCommand::Decide { .. } => (DirectToLeader, Requirement::All(DECIDE, Cluster)),
        GovernanceCommand::Request(commands) => (DirectToLeader, Requirement::Commands(commands)),
        GovernanceCommand::Approve(digest) => {
            (DirectToLeader, Requirement::PendingRequest(*digest))
        }
        GovernanceCommand::Identity(command) => identity_rule(command),
        GovernanceCommand::Decline(digest) => (AnyNode, Requirement::PendingRequest(*digest)),
        GovernanceCommand::Restore(scope)
        | GovernanceCommand::RevertStudy(scope, _)
        | GovernanceCommand::Task(scope, v1::job_task::Kind::UndoIdentityMillis(_)) => (
            AnyNode,
            One(Permission::CURATE.for_action("restore"), Scope(scope)),
        ),
        GovernanceCommand::ReviewVersion(..) => (CreatedByLeader, Internal),
        GovernanceCommand::Revert(key, _) => (
            AnyNode,
            One(Permission::CURATE.for_action("restore"), Object(key)),
        ),
        GovernanceCommand::BeginMigration { study, .. } => (
            AnyNode,
            One(Permission::STORE.for_action("migrate"), Scope(study)),
        ),
        GovernanceCommand::RevokeShare(study, _) => (
            AnyNode,
            One(Permission::CURATE.for_action("revoke-share"), Scope(study)),
        ),
        GovernanceCommand::Tier(study, tiering::TierTransition::Freeze) => (
            AnyNode,
            One(Permission::OPERATE.for_action("tier"), Scope(study)),
        ),
        GovernanceCommand::Report(report) if report.message().retired => (
            AnyNode,
            One(Permission::OPERATE.for_action("retire"), Cluster),
        ),
        GovernanceCommand::Report(_) => {
            return CommandRule {
                roles: REPORTERS,
                route: AnyNode,
                requirement: One(Permission::REPORT, Cluster),
            };
        }
        // No role is sufficient. Each node on the route verifies the root key's signature instead.
        GovernanceCommand::ResetPolicy(_) => {
            return CommandRule {
                roles: NODES_AND_OPERATORS,
                route: AnyNode,
                requirement: Internal,
            };
        }
        // Only the holder of a session, a token or a link knows its digest or its secret.
        GovernanceCommand::EndSession(_) | GovernanceCommand::RedeemSignIn { .. } => {
            return CommandRule {
                roles: &[Role::Node, Role::Gateway, Role::Operator],
                route: AnyNode,
                requirement: Requirement::All(&[], Cluster),
            };
        }
        // A command without a permission is not forwardable, so no node can create a link for an operator.
        GovernanceCommand::CreateSignIn(_) => {
            return CommandRule {
                roles: &[Role::Operator],
                route: AnyNode,
                requirement: Requirement::All(&[], Cluster),
            };
        }
        // `CreatedByNode` would let one node submit a journal in the name of another.
        GovernanceCommand::MergeJournal(_) => {
            return CommandRule {
                roles: NODES,
                route: AnyNode,
                requirement: One(Permission::OPERATE, Cluster),
            };
        }
        GovernanceCommand::Record(_)
        | GovernanceCommand::Retain { .. }
        | GovernanceCommand::Hold(..)
        | GovernanceCommand::Emergency(..) => (CreatedByNode, Internal),
        // The secret of a share link opens a study, so a node must not be able to choose one.
        GovernanceCommand::Share(_)
        | GovernanceCommand::Acknowledge(_)
        | GovernanceCommand::PinRootKey(_)
        | GovernanceCommand::Tick(..)
        | GovernanceCommand::AdvanceJob(_)
        | GovernanceCommand::Tier(
            _,
            tiering::TierTransition::Cool(_) | tiering::TierTransition::Complete(..),
        ) => (CreatedByLeader, Internal),
    };
    CommandRule {
        roles: WRITERS,
        route,
        requirement,
    }
}

fn identity_rule(command: &IdentityCommand) -> (Route, Requirement<'_>) {
    let in_tenant = |permission| Requirement::One(permission, Resource::Tenant(&command.tenant));
    match &command.kind {
        IdentityChange::Reject(_) => (
            Route::AnyNode,
            in_tenant(Permission::RECONCILE.for_action("reject")),
        ),
        IdentityChange::AcceptConflict(_) => (
            Route::AnyNode,
            in_tenant(Permission::CURATE.for_action("accept-conflict")),
        ),
        IdentityChange::ForgetPatient(_) => (
            Route::DirectToLeader,
            in_tenant(Permission::DELETE.for_action("erase")),
        ),
        IdentityChange::ChangePatients { .. } | IdentityChange::HoldPatient { .. } => {
            (Route::CreatedByNode, Requirement::Internal)
        }
    }
}

fn bucket_rule(change: &buckets::BucketChange) -> CommandRule<'_> {
    use Route::{AnyNode, DirectToLeader};
    use v1::bucket_change::Kind;

    let resource = Resource::Scope(&change.scope);
    let require = |permission| Requirement::One(permission, resource);
    let (route, requirement) = match &change.kind {
        // These settings determine which objects are deleted later.
        Kind::Create(_)
        | Kind::Remove(_)
        | Kind::Versioning(_)
        | Kind::Lock(_)
        | Kind::Setting(_) => (
            AnyNode,
            require(Permission::DELETE.for_action("set-bucket")),
        ),
        Kind::UpdateVersion(update)
            if update.kind == Some(v1::update_version::Kind::LegalHold(false)) =>
        {
            (
                DirectToLeader,
                require(Permission::DELETE.for_action("release")),
            )
        }
        Kind::UpdateVersion(update) if update.bypass_governance => {
            (DirectToLeader, require(Permission::BYPASS_GOVERNANCE))
        }
        Kind::UpdateVersion(_) => (AnyNode, require(Permission::UPDATE_OBJECT)),
        Kind::Delete(_) => (
            DirectToLeader,
            Requirement::All(
                &[Permission::DELETE, Permission::BYPASS_GOVERNANCE],
                resource,
            ),
        ),
        Kind::BeginUpload(_) => (AnyNode, require(Permission::STORE)),
        Kind::AbortUpload(_) => (AnyNode, require(Permission::STORE_OR_CORRECT)),
    };
    CommandRule {
        roles: WRITERS,
        route,
        requirement,
    }
}

/// Checks that the certificate of `caller` allows it to propose all of `commands`.
///
/// # Errors
/// Returns an error for the first command that the caller's role cannot propose, or in which a
/// gateway names a coordinator other than itself.
pub fn check_roles<'a>(
    caller: &Principal,
    commands: impl IntoIterator<Item = &'a Command>,
) -> Result<(), Error> {
    for command in commands {
        if !rule(command).roles.contains(&Role::from_principal(caller)) {
            return Err(role_denial(caller, command));
        }
        if let (Principal::Gateway(name), Some(commit)) = (caller, commit_record(command))
            && commit.coordinator != *name
        {
            return Err(Error::denied(format!(
                "gateway {name} cannot commit a write on behalf of coordinator {:?}",
                commit.coordinator
            )));
        }
    }
    Ok(())
}

/// Checks that `proposal` has arrived by a [`Route`] that all of its commands allow. `caller` is
/// the peer that sent the proposal. `is_forwarded` is true if `caller` is a node that forwards the
/// proposal to the leader under its own identity, and not on behalf of another requester.
///
/// Returns whether the receiving node must append the proposal to the log itself instead of
/// forwarding it.
///
/// # Errors
/// Returns [`Error::Denied`] if the route is not allowed, or if a gateway submits a
/// [`Route::DirectToLeader`] command without a logged-in user. An S3 access key can take the place
/// of the user if the proposal contains only bucket changes.
pub fn check_route(
    caller: &Principal,
    requester: &Requester,
    is_forwarded: bool,
    proposal: &Proposal,
) -> Result<bool, Error> {
    let uses_route = |route| proposal.iter().any(|command| rule(command).route == route);
    let role = Role::from_principal(caller);
    let is_direct = uses_route(Route::DirectToLeader);
    if uses_route(Route::CreatedByLeader)
        || (is_direct && role == Role::Node)
        || (uses_route(Route::CreatedByNode) && !is_forwarded)
    {
        return Err(Error::denied(format!(
            "{caller} cannot submit this catalog change"
        )));
    }
    let is_from_access_key = requester
        .client
        .as_deref()
        .is_some_and(|client| subject_kind(client) == S3)
        && proposal
            .iter()
            .all(|command| matches!(command, Command::Bucket(_)));
    if is_direct && role == Role::Gateway && requester.person.is_none() && !is_from_access_key {
        return Err(Error::denied(
            "a gateway certificate alone cannot perform this operation; run `pacsvault access \
             login`, or use an operator certificate",
        ));
    }
    Ok(is_direct || (!is_forwarded && !proposal.iter().all(is_forwardable)))
}

/// Returns whether the leader accepts a client's `command` from another node, although it has only
/// that node's word for the identity of the client.
///
/// This is true for the commands that add data or can be undone. It is false for every command that
/// is destructive or administers the cluster.
pub fn is_forwardable(command: &Command) -> bool {
    let rule = rule(command);
    let is_harmless = match rule.requirement {
        Requirement::One(permission, _) => {
            !permission.is_destructive() && permission.roles() != Permission::OPERATE.roles()
        }
        Requirement::Commit(_) => true,
        Requirement::All(..)
        | Requirement::Delete(..)
        | Requirement::Peers(_)
        | Requirement::Commands(_)
        | Requirement::PendingRequest(_)
        | Requirement::Job(_)
        | Requirement::Internal => false,
    };
    rule.route == Route::AnyNode && is_harmless
}

/// Checks that the node `sender` can pass `command` to the leader, with `origin` as the principal
/// that requested it.
///
/// The caller must also check the grants of an `origin` that is not a node.
///
/// # Errors
/// Returns [`Error::Denied`] if the command cannot be accepted from this node.
pub fn check_forwarded(
    sender: &NodeName,
    origin: &Principal,
    command: &Command,
    layout: &Layout,
) -> Result<(), Error> {
    let rule = rule(command);
    let is_own_volume = |volume| {
        layout
            .node_of(volume)
            .is_some_and(|node| node.name == *sender)
    };
    let is_allowed = match (origin, command) {
        // A node that is not a member yet, or that knows no leader, registers through a member.
        (Principal::Node(name), Command::JoinNode(join)) => join.name == *name,
        _ if layout.is_witness(sender) => {
            matches!(origin, Principal::Node(name) if name == sender) && is_witness_duty(command)
        }
        _ if rule.route == Route::CreatedByNode => true,
        (Principal::Node(name), _) if name != sender => false,
        (
            Principal::Node(_),
            Command::ReportCorruption { volume, .. } | Command::SetVolumeState { volume, .. },
        ) => rule.roles.contains(&Role::Node) && is_own_volume(*volume),
        (Principal::Node(_), _) => rule.roles.contains(&Role::Node),
        // The sender coordinates the writes of a thin client, so it sends the commands that a
        // gateway would otherwise send.
        (Principal::Operator(_), _) if rule.roles == GATEWAYS => is_forwardable(command),
        _ => rule.roles.contains(&Role::from_principal(origin)) && is_forwardable(command),
    };
    if is_allowed {
        return Ok(());
    }
    Err(Error::denied(format!(
        "node {sender} cannot submit this catalog change on behalf of {origin}; a node can only \
         register itself and, unless it is a witness, report on its volumes, repair shards and \
         forward writes"
    )))
}

fn is_witness_duty(command: &Command) -> bool {
    matches!(
        command,
        Command::RegisterGateway { .. } | Command::ForgetGateway(_)
    ) || matches!(command, Command::OpenPack(command) if matches!(**command, OpenPackCommand::Seal(_)))
        || matches!(
            command.governance(),
            Some(
                GovernanceCommand::Record(_)
                    | GovernanceCommand::MergeJournal(_)
                    | GovernanceCommand::ResetPolicy(_)
                    | GovernanceCommand::Recover(
                        RecoveryStep::Request(_) | RecoveryStep::RequestObject(_)
                    )
            )
        )
}

/// Returns the commit record that a client's command contains, if any.
pub fn commit_record(command: &Command) -> Option<&CommitRecord> {
    if let Command::Put(put) = command {
        return Some(&put.commit);
    }
    if let Requirement::Commit(commit) = rule(command).requirement {
        Some(commit)
    } else {
        None
    }
}

/// Explains why the role of `caller` cannot propose `command`.
fn role_denial(caller: &Principal, command: &Command) -> Error {
    if matches!(command, Command::CompareDigest { .. }) {
        return Error::denied("only the leader can propose a state digest comparison");
    }
    match caller {
        Principal::Node(name) => {
            Error::denied(format!("node {name} cannot submit this catalog change"))
        }
        Principal::Gateway(name) => Error::denied(format!(
            "gateway {name} can only commit and delete objects; other changes require an operator \
             certificate"
        )),
        Principal::Operator(name) => {
            let operation = if matches!(command, Command::SetNodeState { .. }) {
                "set a node's liveness state, which the leader derives from heartbeats; operators \
                 can only remove nodes"
            } else if matches!(command, Command::SetVolumeState { .. }) {
                "set a volume's health state, which its node reports; operators can only fence, \
                 unfence or drain volumes"
            } else {
                "submit catalog changes that are reserved for nodes"
            };
            Error::denied(format!("operator {name} cannot {operation}"))
        }
        Principal::Auditor(name) => Error::denied(format!("auditor {name} has read-only access")),
        Principal::Backup(name) => Error::denied(format!(
            "backup {name} can only read data and submit job reports"
        )),
    }
}
