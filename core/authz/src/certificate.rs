//! Certificate roles, and the groups of RPCs that each role can call.
//!
//! A node certificate can call only the RPCs for replication, repair and cluster status. None of
//! them returns decrypted data, so the certificate of a node without keys cannot be used to read
//! PHI through a node that has them.
//!
//! # Invariants
//!
//! - A request whose [`RoleRule`] does not list the caller's role never reaches a handler.
//! - The role comes only from the certificate that the TLS handshake verified.

use std::fmt;

use pacsvault_model::origin::Principal;

use crate::Error;

/// The role in a certificate, which limits the requests that its holder can send.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Role {
    /// A cluster member, which stores and repairs shards and replicates the catalog.
    Node,
    /// A trusted reader and writer outside the cluster, which coordinates writes and signs
    /// receipts.
    Gateway,
    /// A person or job that administers the cluster, and can read and write data.
    Operator,
    /// A person or job that inspects the cluster and its audit log.
    Auditor,
    /// A job that reads all data and submits job reports, but cannot store or delete data.
    Backup,
}

impl Role {
    /// All roles, in the order in which the documentation lists them.
    pub const ALL: [Self; 5] = [
        Self::Node,
        Self::Gateway,
        Self::Operator,
        Self::Auditor,
        Self::Backup,
    ];

    /// Returns the role of an authenticated principal.
    pub fn from_principal(principal: &Principal) -> Self {
        match principal {
            Principal::Node(_) => Self::Node,
            Principal::Gateway(_) => Self::Gateway,
            Principal::Operator(_) => Self::Operator,
            Principal::Auditor(_) => Self::Auditor,
            Principal::Backup(_) => Self::Backup,
        }
    }

    /// Returns the role with the given name, if there is one.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|role| role.as_str() == name)
    }

    /// Returns the name of the role in certificates and file names.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Node => "node",
            Self::Gateway => "gateway",
            Self::Operator => "operator",
            Self::Auditor => "auditor",
            Self::Backup => "backup",
        }
    }

    /// Returns whether the role can sign receipts, which is required to coordinate writes.
    pub fn may_sign_receipts(self) -> bool {
        matches!(self, Self::Node | Self::Gateway)
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// The certificate roles that can call a group of RPCs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RoleRule {
    /// Describes the RPCs in denial messages, after the word "cannot".
    operation: &'static str,
    roles: &'static [Role],
}

impl RoleRule {
    /// The guard accepts the shards of an operator only during a disaster recovery.
    pub const WRITE_SHARDS: Self =
        Self::new("write shards", &[Role::Node, Role::Gateway, Role::Operator]);
    pub const CHECK_SHARDS: Self = Self::new("check shards", &[Role::Node, Role::Gateway]);
    pub const READ_SHARDS: Self =
        Self::new("read shards", &[Role::Node, Role::Gateway, Role::Backup]);
    pub const FIND_CACHE: Self = Self::new("find the site cache", &[Role::Node, Role::Gateway]);
    pub const USE_CACHE: Self = Self::new("use the site cache", &[Role::Gateway]);
    pub const READ_CATALOG: Self = Self::new(
        "read the catalog",
        &[Role::Gateway, Role::Operator, Role::Backup],
    );
    pub const MODIFY_CATALOG: Self = Self::new(
        "modify the catalog",
        &[Role::Node, Role::Gateway, Role::Operator, Role::Backup],
    );
    pub const RAFT: Self = Self::new("participate in Raft", &[Role::Node]);
    pub const VIEW_STATUS: Self = Self::new("view the cluster status", &Role::ALL);
    pub const JOIN: Self = Self::new("join the cluster", &[Role::Node]);
    pub const ADMINISTER: Self = Self::new("administer the cluster", &[Role::Node, Role::Operator]);
    pub const CHANGE_CLUSTER: Self =
        Self::new("change the membership or the leader", &[Role::Operator]);
    pub const WRITE_STUDIES: Self =
        Self::new("store or delete studies", &[Role::Gateway, Role::Operator]);
    pub const READ_STUDIES: Self = Self::new(
        "read studies",
        &[Role::Gateway, Role::Operator, Role::Backup],
    );
    pub const REPAIR: Self = Self::new("participate in repair", &[Role::Node]);
    pub const REWRAP: Self = Self::new("rewrap keys", &[Role::Node]);
    pub const COLLECT_EVIDENCE: Self = Self::new("collect health evidence", &[Role::Node]);
    pub const PROBE: Self = Self::new(
        "probe network links",
        &[Role::Node, Role::Gateway, Role::Backup],
    );
    pub const VERIFY_SHARDS: Self =
        Self::new("verify shards on disk", &[Role::Node, Role::Operator]);
    pub const READ_GOVERNANCE: Self = Self::new(
        "query access, audit and retention information",
        &[Role::Gateway, Role::Operator, Role::Auditor, Role::Backup],
    );
    pub const MODIFY_GOVERNANCE: Self = Self::new(
        "change retention, sharing or access",
        &[Role::Gateway, Role::Operator, Role::Auditor],
    );
    pub const REPORT_FAILURES: Self = Self::new("report failed authentications", &[Role::Gateway]);
    pub const GATEWAY_HEARTBEAT: Self = Self::new("send gateway heartbeats", &[Role::Gateway]);
    pub const REPORT_SETTINGS: Self = Self::new("report gateway settings", &[Role::Gateway]);
    pub const ACKNOWLEDGE: Self = Self::new(
        "acknowledge security warnings",
        &[Role::Operator, Role::Auditor],
    );
    pub const VIEW_SETTINGS: Self =
        Self::new("view security settings", &[Role::Operator, Role::Auditor]);

    /// Inspect peers and send to them through a gateway.
    pub const GATEWAY_TASKS: Self = Self::new(
        "run tasks on gateways",
        &[Role::Gateway, Role::Operator, Role::Auditor],
    );

    const fn new(operation: &'static str, roles: &'static [Role]) -> Self {
        Self { operation, roles }
    }

    /// Returns whether a certificate with `role` satisfies the rule.
    pub fn allows(self, role: Role) -> bool {
        self.roles.contains(&role)
    }

    /// Returns the error for a `caller` that does not satisfy the rule.
    pub fn denial(self, caller: &impl fmt::Display) -> Error {
        let roles: Vec<&str> = self.roles.iter().map(|role| role.as_str()).collect();
        Error::denied(format!(
            "{caller} cannot {}; this requires a certificate with the role {}",
            self.operation,
            roles.join(" or ")
        ))
    }
}

/// Checks that `caller`, which is allowed to write shards, can also use the space that is reserved
/// for repair.
///
/// # Errors
/// Returns [`Error::Denied`] unless the caller is a node.
pub fn check_repair_write(caller: &Principal) -> Result<(), Error> {
    match caller {
        Principal::Node(_) => Ok(()),
        Principal::Gateway(name)
        | Principal::Operator(name)
        | Principal::Auditor(name)
        | Principal::Backup(name) => Err(Error::denied(format!(
            "{name} cannot write repaired shards; only nodes can"
        ))),
    }
}

/// Checks that `caller` can fetch an S3 access key together with its encrypted secret.
///
/// # Errors
/// Returns [`Error::Denied`] unless the caller is a gateway.
pub fn check_access_key_lookup(caller: &Principal) -> Result<(), Error> {
    if Role::from_principal(caller) == Role::Gateway {
        Ok(())
    } else {
        Err(Error::denied("only gateways can look up access keys"))
    }
}
