//! The `access credentials` command, which lists everything that can authenticate to the cluster.

use pacsvault_client::Client;
use pacsvault_client::shares::{is_active, list_shares};
use pacsvault_model::{
    catalog::hosts::{describe_holder, principal},
    policy::{access_keys::access_key_subject, matches_subject},
};
use pacsvault_ports::peer::ErrorCode;
use serde_json::{Value, json};

use super::shared::overview::{fetch_overview, short_id};
use crate::{
    context::Context,
    failure::Failure,
    output::{eprint_line, print_records, time_text},
};

pub async fn run(context: &Context, client: &Client) -> Result<(), Failure> {
    let overview = fetch_overview(client).await?;
    let policy = overview.policy.unwrap_or_default();
    let is_blocked = |subject: &str| {
        policy
            .blocked
            .iter()
            .any(|pattern| matches_subject(pattern, subject))
    };
    let mut rows = Vec::new();
    for host in &overview.hosts {
        let subject = principal(host.role(), &host.name).map(|name| name.to_string());
        // A key of zeros marks a name that must be enrolled again.
        if let Some(subject) = subject.filter(|subject| !is_blocked(subject))
            && host.key.iter().any(|byte| *byte != 0)
        {
            let revoke = format!("access block {subject}");
            rows.push(row(
                "enrolled-key",
                &short_id(&host.key),
                &subject,
                None,
                &revoke,
            ));
        }
    }
    for terms in &overview.join_tokens {
        let id = short_id(&terms.secret_digest);
        let revoke = format!("cluster host revoke-tokens {id}");
        rows.push(row(
            "join-token",
            &id,
            &describe_holder(terms),
            Some(terms.expires_millis),
            &revoke,
        ));
    }
    for key in &policy.access_keys {
        let subject = access_key_subject(key);
        if !is_blocked(&subject) {
            let revoke = format!("access key delete {}", key.name);
            rows.push(row("s3-key", &key.id, &subject, None, &revoke));
        }
    }
    for tenant in overview.tenants.iter().filter_map(|name| name.parse().ok()) {
        let shares = match list_shares(client, &tenant, None)
            .await
            .map_err(Failure::from)
        {
            Err(failure) if failure.code == ErrorCode::PermissionDenied => {
                eprint_line(format!(
                    "warning: the share links of tenant {tenant} are not listed: {failure}"
                ));
                continue;
            }
            shares => shares?,
        };
        for share in shares.iter().filter(|share| is_active(share)) {
            let revoke = format!("exchange share revoke {} --tenant {tenant}", share.id);
            rows.push(row(
                "share-link",
                &share.id,
                &share.recipient,
                Some(share.until_millis),
                &revoke,
            ));
        }
    }
    print_records(
        context.out,
        &["kind", "id", "holder", "expires", "revoke"],
        rows,
    );
    Ok(())
}

fn row(kind: &str, id: &str, holder: &str, expires_millis: Option<u64>, revoke: &str) -> Value {
    json!({
        "kind": kind,
        "id": id,
        "holder": holder,
        "expires": expires_millis.map(time_text),
        "revoke": format!("pacsvault {revoke}"),
    })
}
