//! A readable comparison of two access policies, for the audit log and the CLI. It never includes
//! secrets.

use serde_json::Value;

use crate::{encoding::v1, policy::access_keys::REDACTED_SECRET};

/// Formats a policy as one line per grant, access key, retention rule or setting, with secrets
/// redacted.
fn policy_lines(policy: &v1::Policy) -> Vec<String> {
    fn line(kind: &str, value: &impl serde::Serialize) -> String {
        let value = serde_json::to_value(value).expect("strings and numbers always serialize");
        format!("{kind} {}", value_text(&value))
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
    lines.extend(
        policy
            .read_limits
            .iter()
            .map(|limit| line("read_limit", limit)),
    );
    for tenant in &policy.tenants {
        let mut settings = tenant.clone();
        let kind = format!("retention_rule tenant={}", quote(&tenant.name));
        for rule in std::mem::take(&mut settings.retention_rules) {
            lines.push(line(&kind, &rule));
        }
        let kind = format!("cold_rule tenant={}", quote(&tenant.name));
        for rule in std::mem::take(&mut settings.cold_rules) {
            lines.push(line(&kind, &rule));
        }
        lines.push(line("tenant", &settings));
    }
    lines.extend(
        policy
            .max_staleness_s
            .iter()
            .map(|seconds| format!("max_staleness {seconds}s")),
    );
    lines.extend(oidc.iter().map(|oidc| line("oidc", oidc)));
    lines
}

/// Formats the fields that are set as `name=value`. They are sorted, because every replica must
/// write the same audit record.
fn value_text(value: &Value) -> String {
    match value {
        Value::Object(fields) => {
            let mut assignments: Vec<String> = fields
                .iter()
                .filter(|(_, value)| {
                    !value.is_null() && !value.as_array().is_some_and(Vec::is_empty)
                })
                .map(|(name, value)| format!("{name}={}", value_text(value)))
                .collect();
            assignments.sort_unstable();
            assignments.join(" ")
        }
        Value::Array(items) => {
            let items: Vec<String> = items.iter().map(value_text).collect();
            format!("[{}]", items.join(", "))
        }
        Value::String(text) => quote(text),
        Value::Null | Value::Bool(_) | Value::Number(_) => value.to_string(),
    }
}

/// Quotes `text` unless it is a single word, so that a value cannot imitate further fields.
fn quote(text: &str) -> String {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_./:@*".contains(&byte);
    if !text.is_empty() && text.bytes().all(is_plain) {
        text.to_owned()
    } else {
        Value::from(text).to_string()
    }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn added_retention_rule_is_one_readable_line() {
        let mut old = v1::Policy::default();
        old.tenants.push(v1::TenantPolicy {
            name: "main".to_owned(),
            ..v1::TenantPolicy::default()
        });
        let mut new = old.clone();
        new.tenants[0].retention_rules.push(v1::RetentionRule {
            name: "breast".to_owned(),
            when: vec!["Modality=MG".to_owned()],
            years: Some(5),
            ..v1::RetentionRule::default()
        });
        assert_eq!(
            differences(&old, &new),
            [r#"+ retention_rule tenant=main name=breast when=["Modality=MG"] years=5"#]
        );
    }
}
