//! The list of a tenant's buckets and S3 access keys.
//!
//! # Invariants
//!
//! - Object names are never shown, because users choose them and they may contain PHI.
//! - Access keys are shown only to callers who are allowed to read the policy.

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
use pacsvault_ports::peer::{Freshness, List, ListScope, RequestError};
use pacsvault_view::buckets as bucket_view;
use serde_json::{Value, json};

use super::study::{parse_query, required_param};
use crate::{backend::Backend, response::json_response};

/// Handles `/api/buckets?tenant=…`. Returns the first page of the tenant's buckets, ordered by
/// name, and its access keys.
pub(super) async fn list(
    State(backend): State<Arc<Backend>>,
    RawQuery(query): RawQuery,
) -> Response {
    let result = async {
        let tenant: Tenant = required_param(&parse_query(query.as_deref()), "tenant")?;
        let buckets_request = v1::ListBucketsRequest {
            tenant: tenant.to_string(),
            ..v1::ListBucketsRequest::default()
        };
        let page_token = Vec::new();
        let freshness = Freshness::AtLeast(LogIndex(0));
        let totals_request = List {
            tenant: tenant.clone(),
            scope: ListScope::Buckets,
            page_token,
            rows_max: LIST_ROWS_MAX,
            freshness,
        };
        let totals = backend.request(totals_request).await?;
        let page = backend.request(Box::new(buckets_request)).await?;
        Ok(json!({
            "buckets": bucket_view::buckets(&page.buckets, &totals.collections),
            "truncated": !page.next.is_empty(),
            "access_keys": access_keys(&backend, &tenant).await?,
        }))
    };
    json_response(result.await)
}

/// Returns the tenant's access keys, or `None` if the caller may not view them. The caller's grants
/// are checked first, because a denied request would be recorded in the audit log.
async fn access_keys(
    backend: &Backend,
    tenant: &Tenant,
) -> Result<Option<Vec<Value>>, RequestError> {
    let grants = backend.check_access(false, None).await?.grants;
    if !grants_allow(&grants, Permission::VIEW_ACCESS_KEYS, GrantScope::Cluster) {
        return Ok(None);
    }
    let policy = match backend
        .request(Box::new(v1::GetOverviewRequest {
            tenant: tenant.to_string(),
            full_policy: true,
        }))
        .await
    {
        Err(error) if error.is_denial() => return Ok(None),
        overview => overview?.policy.unwrap_or_default(),
    };
    let tenant_keys = policy
        .access_keys
        .iter()
        .filter(|access_key| access_key.tenant == tenant.as_str());
    Ok(Some(
        tenant_keys
            .map(|access_key| bucket_view::access_key(access_key, &policy))
            .collect(),
    ))
}
