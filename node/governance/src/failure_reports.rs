//! Records the failed authentications that gateways report.

use futures::future::try_join_all;
use pacsvault_model::wire::{InvalidField, v1};
use pacsvault_ports::{
    auth_failures::{COUNTERS_MAX, FailureCount},
    peer::{Class, ErrorCode, RequestError},
};

use crate::{
    context::{Authorized, Permit, RequestContext},
    error::Error,
    failure_quota::Limits,
    failures::record,
};

/// The number of counts that are accepted from each gateway and from all gateways.
const REPORT_LIMITS: Limits = Limits {
    per_subject: 1_000,
    total: 4_000,
};

/// Records the counts that a gateway reports, under the identity of that gateway.
pub async fn report_authentication_failures(
    context: &RequestContext<'_>,
    permit: Permit,
    request: v1::ReportAuthenticationFailuresRequest,
) -> Result<Authorized<v1::ReportAuthenticationFailuresResponse>, Error> {
    if request.failures.len() > COUNTERS_MAX {
        let rule = format!("must contain at most {COUNTERS_MAX} counts");
        return Err(InvalidField::new("failures", rule).into());
    }
    let counts = request
        .failures
        .into_iter()
        .map(FailureCount::try_from)
        .collect::<Result<Vec<_>, _>>()?;
    let node = context.node;
    // While nothing can be recorded, the gateway's retries would use up its quota.
    match node.active_isolation() {
        Some(isolation) if isolation.is_serving() => {}
        Some(_) | None => node.confirm_with_leader().await?,
    }
    let gateway = context.caller.to_string();
    let now = node.parts.env.now().0;
    let reports = &node.failures.reports;
    if !reports.try_reserve(REPORT_LIMITS, now, gateway, counts.len()) {
        let text = format!(
            "cannot record the failed authentications: this node accepts {} counts per hour from \
             one gateway, and {} from all gateways; retry later",
            REPORT_LIMITS.per_subject, REPORT_LIMITS.total
        );
        return Err(RequestError::new(Class::Exhausted, ErrorCode::Overloaded, text).into());
    }
    let origin = context.origin()?;
    try_join_all(
        counts
            .iter()
            .map(|count| record(node, origin.clone(), count)),
    )
    .await?;
    Ok(Authorized::new(
        permit,
        v1::ReportAuthenticationFailuresResponse {},
    ))
}
