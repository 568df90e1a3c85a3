//! The buckets of a tenant, and the key pairs that reach them over S3.
//!
//! **Invariants.** No name of an object is told, for people choose those. Key pairs are told only to whom the policy is shown.

use std::sync::Arc;

use axum::{
    extract::{RawQuery, State},
    response::Response,
};
use pacsvault_authz::{GrantScope, Permission, policy::grants_allow};
use pacsvault_model::{
    ids::{LogIndex, Tenant},
    limits::LIST_ROWS_MAX,
    wire::v1,
};
use pacsvault_ports::peer::{Freshness, List, RequestError, Scope};
use pacsvault_view::buckets as told;
use serde_json::{Value, json};

use super::{
    backend::Backend,
    response::found,
    study::{given, named},
};

/// `tenant=…`: its first buckets by name, and its key pairs.
pub(super) async fn list(State(backend): State<Arc<Backend>>, RawQuery(query): RawQuery) -> Response {
    let ask = async {
        let tenant: Tenant = named(&given(query.as_deref()), "tenant")?;
        let asked = v1::ListBucketsRequest { tenant: tenant.to_string(), ..v1::ListBucketsRequest::default() };
        let (page_token, freshness) = (Vec::new(), Freshness::AtLeast(LogIndex(0)));
        let sums =
            List { tenant: tenant.clone(), scope: Scope::Buckets, page_token, rows_max: LIST_ROWS_MAX, freshness };
        let (sums, page) = (backend.ask(sums).await?, backend.ask(Box::new(asked)).await?);
        Ok(json!({
            "buckets": told::buckets(&page.buckets, &sums.collections), "truncated": !page.next.is_empty(),
            "access_keys": key_pairs(&backend, &tenant).await?,
        }))
    };
    found(ask.await)
}

/// `None` for who may not see them. Their roles are looked at first: a refusal would be entered in the audit log.
async fn key_pairs(backend: &Backend, tenant: &Tenant) -> Result<Option<Vec<Value>>, RequestError> {
    let grants = backend.ask(Box::<v1::CheckAccessRequest>::default()).await?.grants;
    if !grants_allow(&grants, Permission::VIEW_ACCESS_KEYS, GrantScope::Cluster) {
        return Ok(None);
    }
    let policy =
        match backend.ask(Box::new(v1::GetOverviewRequest { tenant: tenant.to_string(), full_policy: true })).await {
            Err(fault) if fault.is_denial() => return Ok(None),
            overview => overview?.policy.unwrap_or_default(),
        };
    let own = policy.access_keys.iter().filter(|pair| pair.tenant == tenant.as_str());
    Ok(Some(own.map(|pair| told::key_pair(pair, &policy)).collect()))
}
