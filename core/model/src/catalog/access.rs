//! A readable comparison of two access policies, for the audit log and the CLI. It never includes secrets.

use crate::{encoding::v1, policy::key_pair::WITHHELD};

/// A policy as lines, each of which says one thing.
fn statements(policy: &v1::Policy) -> Vec<String> {
    fn line(kind: &str, value: &impl serde::Serialize) -> String {
        format!("{kind} {}", serde_json::to_string(value).expect("strings and numbers always serialize"))
    }
    let oidc = policy
        .oidc
        .clone()
        .map(|oidc| v1::Oidc { client_secret: oidc.client_secret.map(|_| "(hidden)".to_owned()), ..oidc });
    let hidden = |pair: &v1::AccessKey| v1::AccessKey { encrypted_secret: WITHHELD.to_owned(), ..pair.clone() };
    (policy.grants.iter().map(|grant| line("grant", grant)))
        .chain(policy.access_keys.iter().map(|pair| line("access_key", &hidden(pair))))
        .chain(policy.blocked.iter().map(|subject| line("blocked", subject)))
        .chain(policy.tenants.iter().map(|tenant| line("tenant", tenant)))
        .chain(policy.max_staleness_s.iter().map(|seconds| line("max_staleness_s", seconds)))
        .chain(oidc.iter().map(|oidc| line("oidc", oidc)))
        .collect()
}

/// What differs between two policies: lines that begin with `-` or `+`.
pub fn differences(old: &v1::Policy, new: &v1::Policy) -> Vec<String> {
    let [old, new] = [old, new].map(|policy| std::collections::BTreeSet::from_iter(statements(policy)));
    let gone = old.difference(&new).map(|line| format!("- {line}"));
    gone.chain(new.difference(&old).map(|line| format!("+ {line}"))).collect()
}
