//! The hourly deletion limit. When a tenant or bucket reaches it, further deletions are suspended
//! until an operator resumes them.

use pacsvault_model::{
    catalog::{Error, Rejection, View},
    ids::{ObjectScope, Tenant},
    wire::{decode_framed, encode_framed, v1},
};

use crate::{
    audit::AuditEvent,
    context::CommandError,
    tables::{Table, parse_scope, read_message, scan_prefix},
    txn::Txn,
};

const HOUR_MILLIS: u64 = 3_600_000;

/// Returns the suspended tenants and buckets whose row keys begin with `prefix`.
fn suspended_scopes(view: &dyn View, prefix: Vec<u8>) -> Result<Vec<ObjectScope>, Error> {
    let mut scopes = Vec::new();
    for (key, value) in scan_prefix(view, prefix, usize::MAX)? {
        if decode_framed::<v1::DeletionRateRecord>("burst", &value)?.suspended {
            scopes.push(parse_scope(&key[2..])?);
        }
    }
    Ok(scopes)
}

/// Returns the tenants in which deletions, or overwrites in some bucket, are suspended.
pub fn suspended_tenants(view: &dyn View) -> Result<Vec<Tenant>, Error> {
    let mut tenants = Vec::from_iter(
        suspended_scopes(view, Table::DeletionRate.key(&[]))?
            .into_iter()
            .map(|scope| scope.tenant),
    );
    tenants.dedup();
    Ok(tenants)
}

/// Returns the deletion counter of a tenant or the overwrite counter of a bucket. Rejects the
/// command if the scope or its tenant is suspended.
pub(crate) fn check_not_suspended(
    view: &dyn View,
    scope: &ObjectScope,
) -> Result<v1::DeletionRateRecord, CommandError> {
    if scope.collection.is_some() {
        check_not_suspended(view, &ObjectScope::for_tenant(&scope.tenant))?;
    }
    let rate: v1::DeletionRateRecord =
        read_message(view, &Table::DeletionRate.scope_key(scope))?.unwrap_or_default();
    if rate.suspended {
        Err(Rejection::DeletionsSuspended(scope.tenant.to_string()).into())
    } else {
        Ok(rate)
    }
}

/// Counts deletions against the hourly limit, and suspends further deletions once it is reached. If
/// the tenant requires two-person approval, approved deletions are not counted. They are still
/// rejected during a suspension.
///
/// The count approximates a sliding window: the previous hour is weighted by the fraction of it
/// that falls within the last 60 minutes.
pub(crate) fn count_deletions(
    txn: &mut Txn<'_, '_>,
    scope: &ObjectScope,
    count: u64,
) -> Result<(), CommandError> {
    let mut rate = check_not_suspended(txn.overlay, scope)?;
    let hour = txn.context.time.0 / HOUR_MILLIS;
    let settings = txn.policy.settings(scope.tenant.as_str());
    let limit = settings.max_deletions_per_hour;
    if limit == 0 || (txn.context.requested_by.is_some() && settings.require_approval) {
        return Ok(());
    }
    if hour != rate.hour {
        let previous_count = if hour == rate.hour + 1 { rate.count } else { 0 };
        rate = v1::DeletionRateRecord {
            hour,
            previous_count,
            ..v1::DeletionRateRecord::default()
        };
    }
    rate.count += count;
    let overlap_ms = HOUR_MILLIS - txn.context.time.0 % HOUR_MILLIS;
    let carried_over = (rate.previous_count * overlap_ms).div_ceil(HOUR_MILLIS);
    rate.suspended = rate.count + carried_over >= limit;
    txn.overlay
        .put(Table::DeletionRate.scope_key(scope), encode_framed(&rate));
    if rate.suspended {
        txn.record(AuditEvent::new(
            "suspend-deletions",
            Some(scope.clone()),
            format!("limit of {limit} deletions per hour reached"),
        ));
    }
    Ok(())
}

pub(crate) fn resume(txn: &mut Txn<'_, '_>, tenant: &Tenant) -> Result<(), Error> {
    // Reset only the counters of suspended scopes. Otherwise, repeated resumes could keep a mass
    // deletion below the limit.
    for scope in suspended_scopes(
        txn.overlay,
        Table::DeletionRate.scope_key(&ObjectScope::for_tenant(tenant)),
    )? {
        txn.overlay.delete(Table::DeletionRate.scope_key(&scope));
        txn.record(AuditEvent::new("resume-deletions", Some(scope), ""));
    }
    Ok(())
}
