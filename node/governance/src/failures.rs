//! Writes failed authentications to the audit log, and limits the records that failures and denials
//! can produce.
//!
//! # Invariants
//!
//! - The number of these records per hour is bounded for each node and for each requester.
//! - A denial that exceeds the bound is counted like a failed authentication, and is not dropped.

use std::{
    collections::BTreeMap,
    sync::{Mutex, PoisonError, atomic::Ordering},
    time::Duration,
};

use futures::future::{join_all, try_join_all};
use pacsvault_model::{
    catalog::{audit::AccessEvent, command::GovernanceCommand},
    origin::{Origin, RequestId},
    wire::{InvalidField, v1},
};
use pacsvault_ports::{
    auth_failures::{
        COUNTERS_MAX, Failure, FailureCount, FailureCounter, Interface, POLL_INTERVAL, Reason,
    },
    env::tick,
    peer::{Class, ErrorCode, RequestError},
    trace_context::{Actor, current_connection},
};

use crate::{
    context::{Authorized, Permit, RequestContext},
    error::Error,
    local::LocalNode,
};

/// The period to which a [`Quota`] applies.
const QUOTA_PERIOD: Duration = Duration::from_secs(3_600);
/// The number of denials that get their own record, for each requester and for the whole node.
const DENIAL_LIMITS: Limits = Limits {
    per_subject: 200,
    total: 2_000,
};
/// The number of counts that are accepted from each gateway and from all gateways.
const REPORT_LIMITS: Limits = Limits {
    per_subject: 1_000,
    total: 4_000,
};

/// The failures that this node's guard has detected, and the records that it may still write.
#[derive(Default)]
pub struct Failures {
    pub counter: FailureCounter,
    denials: Quota,
    reports: Quota,
}

#[derive(Clone, Copy)]
struct Limits {
    per_subject: usize,
    total: usize,
}

/// Counts the records of each subject in one [`QUOTA_PERIOD`].
#[derive(Default)]
struct Quota(Mutex<QuotaUsage>);

#[derive(Default)]
struct QuotaUsage {
    started_at: Duration,
    total: usize,
    /// Every entry is positive, so there are at most [`Limits::total`] entries.
    by_subject: BTreeMap<String, usize>,
}

impl Quota {
    /// Reserves `records` for `subject` at the monotonic time `now`, unless that exceeds a limit.
    fn try_reserve(&self, limits: Limits, now: Duration, subject: String, records: usize) -> bool {
        let mut usage = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if now.saturating_sub(usage.started_at) >= QUOTA_PERIOD {
            *usage = QuotaUsage {
                started_at: now,
                ..QuotaUsage::default()
            };
        }
        let used = usage.by_subject.get(&subject).copied().unwrap_or(0);
        if used + records > limits.per_subject || usage.total + records > limits.total {
            return false;
        }
        if records > 0 {
            usage.by_subject.insert(subject, used + records);
            usage.total += records;
        }
        true
    }
}

/// Counts a failure of the current request. `subject` identifies the authenticated caller.
pub fn count(node: &LocalNode, actor: Option<&Actor>, reason: Reason, subject: &str) {
    let address = actor
        .and_then(|actor| actor.client_endpoint.address)
        .or_else(|| current_connection()?.address);
    let failure = Failure::new(Interface::Grpc, reason, address, subject);
    node.failures.counter.add(failure, 1);
}

/// Returns whether a denial of this request may have its own record. If not, the caller must pass
/// it to [`count_denial`].
pub fn try_reserve_denial(context: &RequestContext<'_>) -> bool {
    let node = context.node;
    let subject = context.requester.subject();
    let now = node.parts.env.now().0;
    node.failures
        .denials
        .try_reserve(DENIAL_LIMITS, now, subject, 1)
}

/// Counts a denial that has no record of its own.
pub fn count_denial(context: &RequestContext<'_>) {
    let subject = context.requester.subject();
    let actor = context.actor.as_deref();
    count(context.node, actor, Reason::NotAllowed, &subject);
}

/// Counts `error` if it is a denial that was not passed to [`RequestContext::record_denial`], so
/// that a check outside the access policy cannot deny a request without a trace.
pub fn count_unrecorded_denial(context: &RequestContext<'_>, Error(error): &Error) {
    let is_recorded = context.has_recorded_denial.load(Ordering::Relaxed);
    if error.code == ErrorCode::PermissionDenied && !is_recorded {
        count_denial(context);
    }
}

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

/// Records the counts of `counter` under this node's identity when they are due. Never returns.
pub async fn record_periodically(node: &LocalNode, counter: &FailureCounter) {
    let env = node.parts.env.as_ref();
    loop {
        tick(env, POLL_INTERVAL).await;
        let Some(replica) = node.replica().ok().filter(|_| node.is_initialized()) else {
            continue;
        };
        let replica = &replica;
        let record_or_keep = |count: FailureCount| async move {
            let origin = Origin {
                request: RequestId::new(env.random()),
                ..replica.origin()
            };
            if let Err(error) = record(node, origin, &count).await {
                tracing::debug!(%error, "recording of failed authentications postponed");
                counter.put_back(count);
            }
        };
        join_all(
            counter
                .take_due(env.now().0)
                .into_iter()
                .map(record_or_keep),
        )
        .await;
    }
}

async fn record(
    node: &LocalNode,
    mut origin: Origin,
    FailureCount { failure, count }: &FailureCount,
) -> Result<(), RequestError> {
    origin.source.client.address = failure.address;
    let action = if failure.reason == Reason::NotAllowed {
        "authorize"
    } else {
        "authenticate"
    };
    let event = AccessEvent {
        action: action.to_owned(),
        denied: true,
        detail: failure.detail(),
        failure_count: *count,
        ..AccessEvent::default()
    };
    if let Some(isolation) = node.active_isolation() {
        return isolation.record(origin, event).await;
    }
    node.propose(origin, vec![GovernanceCommand::Record(event).into()])
        .await
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A client causes denials for ever new targets, to fill the log or to keep the denials of
    /// other clients out of it.
    #[test]
    fn quota_bounds_each_subject_and_the_total() {
        let limits = Limits {
            per_subject: 3,
            total: 5,
        };
        let quota = Quota::default();
        let granted = |subject: &str, now| {
            (0..10)
                .filter(|_| quota.try_reserve(limits, now, subject.to_owned(), 1))
                .count()
        };
        assert_eq!(granted("ae/A", Duration::ZERO), 3);
        assert_eq!(granted("ae/B", Duration::ZERO), 2);
        assert_eq!(granted("ae/C", Duration::ZERO), 0);
        assert_eq!(granted("ae/A", QUOTA_PERIOD), 3);
    }
}
