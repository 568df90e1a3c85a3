//! A readable comparison of two access policies, for the audit log and the CLI. It never includes
//! secrets.

use crate::{encoding::v1, policy::access_keys::REDACTED_SECRET};

/// Formats a policy as one line per grant, access key or setting, with secrets redacted.
fn policy_lines(policy: &v1::Policy) -> Vec<String> {
    fn line(kind: &str, value: &impl serde::Serialize) -> String {
        format!(
            "{kind} {}",
            serde_json::to_string(value).expect("strings and numbers always serialize")
        )
    }
    let oidc = policy.oidc.clone().map(|oidc| v1::Oidc {
        client_secret: oidc.client_secret.map(|_| "(hidden)".to_owned()),
        ..oidc
    });
    let redact = |access_key: &v1::AccessKey| v1::AccessKey {
        encrypted_secret: REDACTED_SECRET.to_owned(),
        ..access_key.clone()
    };
    let mut lines = Vec::new();
    lines.extend(policy.grants.iter().map(|grant| line("grant", grant)));
    lines.extend(
        policy
            .access_keys
            .iter()
            .map(|key| line("access_key", &redact(key))),
    );
    lines.extend(
        policy
            .blocked
            .iter()
            .map(|subject| line("blocked", subject)),
    );
    lines.extend(policy.tenants.iter().map(|tenant| line("tenant", tenant)));
    lines.extend(
        policy
            .max_staleness_s
            .iter()
            .map(|seconds| line("max_staleness_s", seconds)),
    );
    lines.extend(oidc.iter().map(|oidc| line("oidc", oidc)));
    lines
}

/// Returns the differences between two policies. Removed lines start with `-`, and added lines
/// start with `+`.
pub fn differences(old: &v1::Policy, new: &v1::Policy) -> Vec<String> {
    let [old, new] =
        [old, new].map(|policy| std::collections::BTreeSet::from_iter(policy_lines(policy)));
    let removed = old.difference(&new).map(|line| format!("- {line}"));
    removed
        .chain(new.difference(&old).map(|line| format!("+ {line}")))
        .collect()
}
