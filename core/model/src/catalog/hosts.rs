//! Descriptions of the commands that admit hosts, for the audit log and for approvers.

use crate::{
    encoding::v1::{self, HostRole, host_command::Kind},
    ids::{Date, Digest, WallMillis},
};

pub fn role_name(role: HostRole) -> &'static str {
    match role {
        HostRole::Unspecified | HostRole::Node => "node",
        HostRole::Witness => "witness",
        HostRole::Gateway => "gateway",
    }
}

/// Describes a command without revealing a secret.
pub fn describe(command: &Kind) -> String {
    let digest = |bytes: &[u8]| Digest(bytes.try_into().unwrap_or_default());
    match command {
        Kind::CreateToken(record) => {
            let terms: v1::JoinTerms = record.terms.clone().unwrap_or_default();
            format!(
                "create join token {} for a {} in site {} with tenants [{}], valid until {}",
                digest(&terms.secret_digest),
                role_name(terms.role()),
                terms.site,
                terms.tenants.join(", "),
                Date(WallMillis(terms.expires_millis))
            )
        }
        Kind::RevokeTokens(_) => "revoke all join tokens".to_owned(),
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
    }
}
