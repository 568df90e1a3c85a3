//! The usage report, and the warnings about storage quotas.

use pacsvault_authz::GrantScope;
use pacsvault_catalog::tenant_usage;
use pacsvault_model::{
    ids::{ObjectScope, Tenant},
    wire::{InvalidField, v1},
};
use pacsvault_ports::peer::{ErrorCode, Method, Warning};

use crate::{
    context::{Authorized, RequestContext},
    error::Error,
    local::LocalNode,
};

/// The share of the hard limit from which there is a warning, whatever the soft limit is. The usage
/// rarely reaches 100%, because the write that would exceed the limit is rejected.
const HARD_LIMIT_WARNING_PERCENT: u128 = 95;

pub async fn get_usage(
    context: &RequestContext<'_>,
    request: v1::GetUsageRequest,
) -> Result<Authorized<v1::GetUsageResponse>, Error> {
    let permission = Method::GetUsage.permission();
    let permit = context.require_for_filtered_results(permission).await?;
    let month = Some(request.month).filter(|month| !month.is_empty());
    if !month.as_deref().is_none_or(is_month) {
        return Err(InvalidField::new("month", "expected YYYY-MM, such as 2026-03").into());
    }
    let policy = context.node.policy();
    let mut tenants = context
        .node
        .scan(move |view| Ok(tenant_usage::report(view, &policy, month.as_deref())?))
        .await?;
    tenants.retain(|usage| {
        usage.tenant.parse::<Tenant>().is_ok_and(|tenant| {
            let scope = ObjectScope::for_tenant(&tenant);
            context.is_allowed(permission, GrantScope::from_object_scope(&scope))
        })
    });
    Ok(Authorized::new(permit, v1::GetUsageResponse { tenants }))
}

/// Returns a warning for each tenant that is above its soft limit or close to its hard limit,
/// according to this node's replica.
pub fn warnings(node: &LocalNode) -> Result<Vec<Warning>, Error> {
    let tenants = tenant_usage::report(node.replica()?.view().as_ref(), &node.policy(), None)?;
    Ok(tenants.iter().filter_map(quota_warning).collect())
}

fn quota_warning(usage: &v1::TenantUsage) -> Option<Warning> {
    let tenant = &usage.tenant;
    let percent_of =
        |limit_bytes: u64| (u128::from(usage.stored_bytes) * 100).checked_div(limit_bytes.into());
    let text = match usage.hard_quota_bytes.and_then(percent_of) {
        Some(percent) if percent >= HARD_LIMIT_WARNING_PERCENT => format!(
            "tenant {tenant} uses {percent}% of the hard limit of its storage quota, and writes \
             that would exceed the limit are rejected"
        ),
        _ if usage.stored_bytes > usage.soft_quota_bytes? => {
            format!("tenant {tenant} has exceeded the soft limit of its storage quota")
        }
        _ => return None,
    };
    let action = "review the usage with `pacsvault storage quota list`, then raise the limit with \
                  `pacsvault storage quota set` or delete data";
    Some(Warning::new(ErrorCode::StorageQuotaLow, text, action))
}

fn is_month(text: &str) -> bool {
    text.len() == "YYYY-MM".len()
        && text
            .bytes()
            .enumerate()
            .all(|(position, byte)| byte.is_ascii_digit() || (position == 4 && byte == b'-'))
        && text
            .split_once('-')
            .is_some_and(|(_, month)| ("01"..="12").contains(&month))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quota_warning_starts_above_soft_limit_or_near_hard_limit() {
        let warns = |stored_bytes, soft_quota_bytes, hard_quota_bytes| {
            let usage = v1::TenantUsage {
                stored_bytes,
                soft_quota_bytes,
                hard_quota_bytes,
                ..v1::TenantUsage::default()
            };
            quota_warning(&usage).is_some()
        };
        assert!(!warns(u64::MAX, None, None));
        assert!(!warns(50, Some(50), Some(100)));
        assert!(warns(51, Some(50), None));
        assert!(!warns(94, None, Some(100)));
        assert!(warns(95, None, Some(100)));
    }

    #[test]
    fn month_must_have_canonical_form() {
        assert!(is_month("2026-12"));
        for text in ["2026-3", "2026-00", "2026-13", "2026-0a", "2026001"] {
            assert!(!is_month(text), "{text}");
        }
    }
}
