//! The roles of enrolled hosts, and descriptions of the commands that admit them.

use crate::{
    encoding::v1::{self, HostRole, host_command::Kind},
    ids::{Date, Digest, NodeName, WallMillis},
    origin::Principal,
};

pub fn role_name(role: HostRole) -> &'static str {
    match role {
        HostRole::Unspecified | HostRole::Node => "node",
        HostRole::Witness => "witness",
        HostRole::Gateway => "gateway",
        HostRole::Operator => "operator",
        HostRole::Auditor => "auditor",
        HostRole::Backup => "backup",
        HostRole::Application => "application",
    }
}

/// The roles that run no service of the cluster. Their tokens have a name instead of a site.
pub const CLIENT_ROLES: [HostRole; 4] = [
    HostRole::Operator,
    HostRole::Auditor,
    HostRole::Backup,
    HostRole::Application,
];

/// Returns the subject in the certificate of a host, or `None` if `name` is not a DNS label.
pub fn principal(role: HostRole, name: &str) -> Option<Principal> {
    let node: NodeName = name.parse().ok()?;
    let name = name.to_owned();
    Some(match role {
        HostRole::Unspecified | HostRole::Node | HostRole::Witness => Principal::Node(node),
        HostRole::Gateway | HostRole::Application => Principal::Gateway(name),
        HostRole::Operator => Principal::Operator(name),
        HostRole::Auditor => Principal::Auditor(name),
        HostRole::Backup => Principal::Backup(name),
    })
}

/// Returns `node@east` or `operator/alice`, as on the command line.
pub fn describe_holder(terms: &v1::JoinTerms) -> String {
    let role = role_name(terms.role());
    if CLIENT_ROLES.contains(&terms.role()) {
        format!("{role}/{}", terms.name)
    } else {
        format!("{role}@{}", terms.site)
    }
}

/// Describes a command without revealing a secret.
pub fn describe(command: &Kind) -> String {
    let digest = |bytes: &[u8]| Digest(bytes.try_into().unwrap_or_default());
    match command {
        Kind::CreateToken(record) => {
            let terms: v1::JoinTerms = record.terms.clone().unwrap_or_default();
            format!(
                "create join token {} for {} with tenants [{}], valid until {}",
                digest(&terms.secret_digest),
                describe_holder(&terms),
                terms.tenants.join(", "),
                Date(WallMillis(terms.expires_millis))
            )
        }
        Kind::RevokeTokens(_) => "revoke all join tokens".to_owned(),
        Kind::RevokeToken(id) => format!("revoke join token {}", digest(id)),
        Kind::Admit(host) => format!(
            "admit {} {} with key {}",
            role_name(host.role()),
            host.name,
            digest(&host.key)
        ),
        Kind::Redeem(redeem) => format!(
            "enroll {} with join token {}",
            redeem.name,
            Digest::of(&redeem.proof)
        ),
        Kind::Confirm(host) => format!("confirm the keys of {}", host.name),
    }
}
