//! Which kind of certificate may ever ask what: one table. In which tenant it may, the policy says (`node/governance`).
//!
//! **Invariants.** A request whose kind and role are not paired in [`ALLOWED`] never reaches the service. The role comes
//! from the caller's certificate, which the handshake has verified, and from nothing else. What commands a gateway
//! may propose is decided here too ([`authorized`]).
//!
//! **What a gateway is trusted with.** A gateway hashes, encodes and sends the shards itself, and its seal is believed as
//! far as nobody else can check it: that the shards it names as persisted are persisted, and that they are the content of
//! the digest it names. A stolen gateway key can so seal a digest for which no shards exist, and as long as that record is
//! the newest of its key, an honest gateway that writes the same content is answered with it and drops its own shards
//! (sealing is idempotent by content). Scrubbing and `verify` find such a record, its `coordinator` names the culprit's
//! certificate, and deleting it lets the content be written again; that name is therefore taken from the certificate and
//! cannot be another's. A gateway cannot fence, join or stop nodes.
//!
//! **What an operator is not trusted with.** What nodes find out themselves (that one is silent, that a shard is damaged,
//! where a stripe has been brought to) is not taken from people: a slip there would count shards that are not there.
//!
//! **What a backup is trusted with.** It reads everything, and reports. Whatever the policy grants it, it stores, deletes and
//! changes nothing else: who takes over the machine of the backups cannot destroy the vault, too.

use pacsvault_model::{
    catalog::{Command, CommitRecord, command::Govern},
    layout::{NodeState, VolumeState},
    wire::EncodedCommand,
};
use pacsvault_ports::peer::{Class, ErrorCode, Principal, Request, RequestError};
use pacsvault_security::{Identity, Role};

/// Kinds of requests that are allowed or refused together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Write shards.
    Shards,
    /// Read shards.
    ReadShards,
    /// Look up, list.
    Catalog,
    /// Propose commands.
    Propose,
    /// Raft messages, snapshots, read index.
    Consensus,
    /// Status of the node, layout.
    Status,
    /// Ask to become a member.
    Join,
    /// Initialise a cluster, change volumes and profiles, move leadership.
    Administer,
    /// Store and delete through the thin clients' service.
    Archive,
    /// Read through it.
    ReadArchive,
    /// Signs of life, tasks of repair.
    Healing,
    /// Prove shards from the disk.
    Prove,
    /// Ask about access, audit and retention.
    Governance,
    /// Place holds, take emergency access.
    Intervene,
}

/// One row per kind: the roles that may. "Nodes all" keeps forwarding between nodes simple; a node's key can do
/// anything in its cluster anyway, since nodes apply the log.
const ALLOWED: &[(Kind, &[Role], &str)] = &[
    (Kind::Shards, &[Role::Node, Role::Gateway], "write shards"),
    (Kind::ReadShards, &[Role::Node, Role::Gateway, Role::Backup], "read shards"),
    (Kind::Catalog, &[Role::Node, Role::Gateway, Role::Operator, Role::Backup], "read the catalog"),
    (Kind::Propose, &[Role::Node, Role::Gateway, Role::Operator, Role::Backup], "modify the catalog"),
    (Kind::Consensus, &[Role::Node], "participate in Raft"),
    (Kind::Status, &Role::ALL, "view the cluster status"),
    (Kind::Join, &[Role::Node], "join the cluster"),
    (Kind::Administer, &[Role::Node, Role::Operator], "administer the cluster"),
    (Kind::Archive, &[Role::Node, Role::Gateway, Role::Operator], "store or delete studies"),
    (Kind::ReadArchive, &[Role::Node, Role::Gateway, Role::Operator, Role::Backup], "read studies"),
    (Kind::Healing, &[Role::Node], "participate in repair"),
    (Kind::Prove, &[Role::Node, Role::Operator], "verify shards on disk"),
    (Kind::Governance, &Role::ALL, "query access, audit and retention information"),
    (
        Kind::Intervene,
        &[Role::Node, Role::Gateway, Role::Operator, Role::Auditor],
        "change retention, sharing or access",
    ),
];

/// The caller, if `identity` may ask for `kind`.
pub fn check(identity: &Identity, kind: Kind) -> Result<Principal, RequestError> {
    let (_, roles, what) = ALLOWED.iter().find(|row| row.0 == kind).expect("the table has a row for every kind");
    let allowed = roles.contains(&identity.role).then(|| identity.principal()).flatten();
    allowed.ok_or_else(|| {
        let needed: Vec<&str> = roles.iter().map(|role| role.as_str()).collect();
        let text =
            format!("{identity} cannot {what}; this requires a certificate with the role {}", needed.join(" or "));
        denied(text)
    })
}

/// Refuses commands that `caller` may not propose.
///
/// Digests of states are compared by the leader's own proposals alone, which do not come this way: a replica that
/// differs from one stops, so a wrong one from outside would stop them all.
fn check_commands<'a>(caller: &Principal, commands: impl IntoIterator<Item = &'a Command>) -> Result<(), RequestError> {
    commands.into_iter().try_for_each(|command| match (caller, command) {
        (_, Command::CompareDigest { .. }) => {
            Err(denied("only the leader can propose a state digest comparison".to_owned()))
        }
        (Principal::Gateway(name), command) => check_gateway(name, command),
        (Principal::Operator(name), command) => check_operator(name, command),
        (Principal::Auditor(name), _) => Err(denied(format!("auditor {name} has read-only access"))),
        (Principal::Backup(name), command) => check_backup(name, command),
        // It gives up shards for others that nobody here can compare with them. The leader's coordinator asks its own node next.
        (Principal::Node(_), Command::Replace(_)) => {
            Err(RequestError::new(Class::Retry, ErrorCode::NotLeader, "only the leader can commit a re-encoded copy"))
        }
        // A node proposes what healing needs, and forwards what others proposed to it.
        (Principal::Node(_), _) => Ok(()),
    })
}

/// The request, if `caller` may ask for it, with who was authenticated as its origin. Only nodes pass on what others asked for.
pub fn authorized(caller: &Principal, mut request: Request) -> Result<Request, RequestError> {
    match (caller, &mut request) {
        (_, Request::Propose(proposal)) => {
            check_commands(caller, proposal.commands.iter().map(EncodedCommand::command))?;
            if !matches!(caller, Principal::Node(_)) {
                proposal.origin.principal = caller.clone();
            }
        }
        (Principal::Gateway(name) | Principal::Operator(name), Request::PutShard(put)) if put.repair => {
            return Err(denied(format!("{name} cannot write to the space reserved for repair; only nodes can")));
        }
        _ => {}
    }
    Ok(request)
}

/// Refuses what the operator `name` may not propose.
fn check_operator(name: &str, command: &Command) -> Result<(), RequestError> {
    let refused = match command {
        Command::SetNodeState { state: NodeState::Removed, .. }
        | Command::SetVolumeState { state: VolumeState::Fenced, .. }
        | Command::InitCluster { .. }
        | Command::JoinNode(_)
        | Command::AddVolume { .. }
        | Command::SetProfile { .. }
        | Command::Commit(_)
        | Command::Rewrap(_)
        | Command::Govern(_)
        | Command::Bucket(_)
        | Command::Delete { .. }
        | Command::RetryQuarantined
        | Command::UnfenceVolume { .. }
        | Command::SetStudyProfile { .. }
        | Command::SetDrain { .. } => return Ok(()),
        Command::SetNodeState { .. } => {
            "set a node's liveness state, which the leader derives from heartbeats; operators can only remove nodes"
        }
        Command::SetVolumeState { .. } => {
            "set a volume's health state, which its node reports; operators can only fence, unfence or drain volumes"
        }
        // Refused until someone decides otherwise, also what a later version adds.
        _ => "submit catalog changes that are reserved for nodes",
    };
    Err(denied(format!("operator {name} cannot {refused}")))
}

/// Refuses what the gateway `name` may not propose.
fn check_gateway(name: &str, command: &Command) -> Result<(), RequestError> {
    let is_own = |seal: &CommitRecord| match seal.coordinator == name {
        true => Ok(()),
        false => {
            Err(denied(format!("gateway {name} cannot commit a write on behalf of coordinator {:?}", seal.coordinator)))
        }
    };
    match command {
        Command::Delete { .. } | Command::Settle(_) | Command::Govern(_) | Command::Bucket(_) => Ok(()),
        Command::Put(put) => is_own(&put.seal),
        Command::Commit(seal) => is_own(seal),
        Command::Stage(stage) => is_own(&stage.seal),
        // Refused until someone decides otherwise, also what a later version adds.
        _ => Err(denied(format!(
            "gateway {name} can only commit and delete objects; other changes require an operator certificate"
        ))),
    }
}

/// Refuses all that the backup `name` proposes but a report.
fn check_backup(name: &str, command: &Command) -> Result<(), RequestError> {
    let is_report = |govern: &Govern| matches!(govern, Govern::Report(report) if !report.message().retired);
    match command {
        Command::Govern(govern) if is_report(govern) => Ok(()),
        _ => Err(denied(format!("backup {name} can only read data and submit job reports"))),
    }
}

fn denied(text: impl Into<String>) -> RequestError {
    RequestError::new(Class::Reject, ErrorCode::PermissionDenied, format!("permission denied: {}", text.into()))
}

#[cfg(test)]
mod tests {
    use pacsvault_model::{
        catalog::command::{DrainTarget, Relocate, StripeRecord},
        encryption::Encryption,
        ids::{
            ClusterId, Digest, LayoutVersion, LogIndex, NodeId, ShardIndex, StripeIndex, VolumeId, WallMillis, WriteId,
        },
        layout::profile::Code,
        origin::{Origin, RequestId},
        wire::Proposal,
    };

    use super::*;

    fn identity(role: Role) -> Identity {
        Identity::new(ClusterId([7; 16]), role, "someone").expect("a valid name")
    }

    #[test]
    fn nodes_may_all_and_auditors_reach_no_content() {
        for &(kind, ..) in ALLOWED {
            assert!(check(&identity(Role::Node), kind).is_ok(), "{kind:?}");
            let is_open = matches!(kind, Kind::Status | Kind::Governance | Kind::Intervene);
            assert_eq!(check(&identity(Role::Auditor), kind).is_ok(), is_open, "{kind:?}");
        }
    }

    #[test]
    fn a_refusal_says_which_certificate_is_needed() {
        let fault = check(&identity(Role::Gateway), Kind::Administer).expect_err("gateways do not administer");
        assert_eq!(fault.code, ErrorCode::PermissionDenied);
        assert!(fault.message.contains("node or operator"), "{}", fault.message);
        assert!(fault.message.contains("gateway/someone"), "{}", fault.message);
        assert!(check(&identity(Role::Operator), Kind::Shards).is_err());
        assert!(check(&identity(Role::Gateway), Kind::Consensus).is_err());
    }

    #[test]
    fn a_gateway_may_delete_but_not_fence_a_volume() {
        let key = "main/1.2/1.3/1.4".parse().expect("a key");
        let delete = Command::Delete { key, version: None };
        let volume = pacsvault_model::ids::VolumeId([1; 16]);
        let fence = Command::SetVolumeState { volume, state: pacsvault_model::layout::VolumeState::Fenced };
        let gateway = Principal::Gateway("g".to_owned());
        assert!(check_commands(&gateway, std::slice::from_ref(&delete)).is_ok());
        assert!(check_commands(&gateway, &[delete, fence.clone()]).is_err());
        assert!(check_commands(&Principal::Operator("o".to_owned()), &[fence]).is_ok());
    }

    #[test]
    fn an_operator_removes_and_drains_but_says_nothing_that_nodes_find_out() {
        let operator = Principal::Operator("o".to_owned());
        let node = Principal::Node("n".parse().expect("a name"));
        let gateway = Principal::Gateway("g".to_owned());
        let (id, volume) = (NodeId(3), VolumeId([1; 16]));
        let target = DrainTarget::Node(id);
        let study = "1.2.3".parse().expect("a UID");
        let tenant = "main".parse().expect("a name");
        let state = |state| Command::SetVolumeState { volume, state };
        for allowed in [
            Command::SetNodeState { node: id, state: NodeState::Removed },
            state(VolumeState::Fenced),
            Command::SetDrain { target, draining: true },
            Command::RetryQuarantined,
            Command::SetStudyProfile { tenant, study, profile: None },
        ] {
            assert!(check_commands(&operator, std::slice::from_ref(&allowed)).is_ok(), "{allowed:?}");
            assert!(check_commands(&gateway, std::slice::from_ref(&allowed)).is_err(), "{allowed:?}");
            assert!(check_commands(&node, &[allowed]).is_ok(), "forwarded by a node");
        }
        let instance = WriteId([1; 16]);
        let stripe = StripeIndex(0);
        let relocate = Relocate {
            instance,
            stripe,
            expected: vec![volume; 3],
            persisted: 7,
            moves: vec![(ShardIndex(0), volume)],
            not_after: WallMillis(1),
        };
        for refused in [
            Command::SetNodeState { node: id, state: NodeState::Up },
            Command::SetNodeState { node: id, state: NodeState::Down },
            state(VolumeState::Up),
            state(VolumeState::ReadOnly),
            state(VolumeState::Away),
            Command::Relocate(relocate),
            Command::ReportDamage { volume, shards: Vec::new() },
            Command::Quarantine { instance, stripe, reason: String::new() },
            Command::Activate { version: 2 },
        ] {
            let fault = check_commands(&operator, std::slice::from_ref(&refused)).expect_err("is refused");
            assert_eq!((fault.class, fault.code), (Class::Reject, ErrorCode::PermissionDenied), "{refused:?}");
            assert!(check_commands(&gateway, std::slice::from_ref(&refused)).is_err(), "{refused:?}");
            assert!(check_commands(&node, &[refused]).is_ok(), "healing needs it");
        }
    }

    fn seal_by(coordinator: &str) -> Command {
        let digest = Digest::of(b"");
        let stripe =
            StripeRecord { stripe_bytes: 16, salt: [0; 16], shard_root: digest, placement: Vec::new(), persisted: 0 };
        let instance = WriteId::new(WallMillis(1), 1);
        Command::Commit(Box::new(CommitRecord {
            write_id: instance,
            key: "main/1.2/1.3/1.4".parse().expect("a key"),
            size_bytes: 0,
            content_id: digest,
            profile: "standard".parse().expect("a name"),
            profile_version: 1,
            code: Code::new(2, 1).expect("a code"),
            layout: LayoutVersion(1),
            stripes: vec![stripe],
            media_type: String::new(),
            encryption: Encryption::of_nothing(instance),
            strict: false,
            coordinator: coordinator.to_owned(),
        }))
    }

    #[test]
    fn a_gateway_seals_in_its_own_name() {
        let gateway = Principal::Gateway("g".to_owned());
        assert!(check_commands(&gateway, &[seal_by("g")]).is_ok());
        let fault = check_commands(&gateway, &[seal_by("g"), seal_by("h")]).expect_err("another's name");
        assert_eq!((fault.class, fault.code), (Class::Reject, ErrorCode::PermissionDenied));
        // A node forwards what gateways proposed to it.
        let node = Principal::Node("n".parse().expect("a name"));
        assert!(check_commands(&node, &[seal_by("g")]).is_ok());
    }

    #[test]
    fn what_somebody_proposes_bears_the_name_of_its_certificate() {
        let key = "main/1.2/1.3/1.4".parse().expect("a key");
        let origin = Origin::new(Principal::Operator("boss".to_owned()), RequestId::new(1));
        let proposal = Proposal::new(origin, [Command::Delete { key, version: None }]);
        let told = |caller: Principal| match authorized(&caller, Request::Propose(proposal.clone())) {
            Ok(Request::Propose(proposal)) => proposal.origin.principal.to_string(),
            other => panic!("{other:?}"),
        };
        assert_eq!(told(Principal::Gateway("g".to_owned())), "gateway/g");
        assert_eq!(told(Principal::Node("a1".parse().expect("a name"))), "operator/boss", "passed on");
    }

    #[test]
    fn nobody_from_outside_compares_digests() {
        let compare = [Command::CompareDigest { index: LogIndex(1), digest: Digest::of(b"?") }];
        let callers = [
            Principal::Node("n".parse().expect("a name")),
            Principal::Gateway("g".to_owned()),
            Principal::Operator("o".to_owned()),
        ];
        for caller in callers {
            assert!(check_commands(&caller, &compare).is_err(), "{caller:?}");
        }
    }
}
