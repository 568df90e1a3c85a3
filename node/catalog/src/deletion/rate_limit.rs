//! The hourly deletion limits. When a counter reaches its limit, the deletions that it counts are
//! suspended until an operator resumes them.
//!
//! All studies of a tenant share one counter. In buckets, where deletions and overwrites are
//! routine, each sender has its own counter, so that one application cannot block the others. An
//! attacker may have several access keys, or a gateway that can claim any of them, so a further
//! counter limits all senders together.
//!
//! Expiry is routine too. It has its own counter, which counts studies and only delays them.
//!
//! # Invariants
//!
//! - One sender alone cannot reach the limit of all senders before it is suspended.
//! - While a counter is suspended, no version that it has counted is purged from the trash.

use pacsvault_model::{
    catalog::{Error, Rejection, View},
    codes::ErrorCode,
    ids::{ObjectKey, ObjectScope, Tenant, WallMillis},
    wire::{decode_framed, encode_framed, parse_text, v1},
};

use crate::{
    alarms,
    audit::AuditEvent,
    context::CommandError,
    tables::{Table, read_message, scan_prefix},
    trash::TrashEntry,
    txn::Txn,
};

const HOUR_MILLIS: u64 = 3_600_000;
/// The limit of all senders in the buckets of a tenant, as a multiple of the limit of one sender.
const ALL_SENDERS_FACTOR: u64 = 2;

/// The deletions that one counter covers.
enum Coverage {
    Studies,
    Expiry,
    /// The deletions and overwrites of all senders in buckets.
    Buckets,
    /// The deletions and overwrites of one sender in buckets.
    Sender(String),
}

struct Counter {
    tenant: Tenant,
    coverage: Coverage,
}

impl Counter {
    fn new(tenant: &Tenant, coverage: Coverage) -> Self {
        Self {
            tenant: tenant.clone(),
            coverage,
        }
    }

    fn row(&self) -> Vec<u8> {
        // The name of a sender contains a slash, so the rows cannot collide.
        let name = match &self.coverage {
            Coverage::Studies => "",
            Coverage::Expiry => "expiry",
            Coverage::Buckets => "@",
            Coverage::Sender(sender) => sender.as_str(),
        };
        Table::DeletionRate.tenant_key(&self.tenant, &[name.as_bytes()])
    }

    fn from_row(row: &[u8]) -> Result<Self, Error> {
        let text = String::from_utf8_lossy(&row[2..]);
        let (tenant, name) = text.split_once('\0').unwrap_or_default();
        let coverage = match name {
            "" => Coverage::Studies,
            "@" => Coverage::Buckets,
            sender => Coverage::Sender(sender.to_owned()),
        };
        Ok(Self {
            tenant: parse_text("tenant", tenant)?,
            coverage,
        })
    }

    fn description(&self) -> String {
        match &self.coverage {
            Coverage::Studies | Coverage::Expiry => "deletions of study data".to_owned(),
            Coverage::Buckets => "deletions and overwrites in all buckets".to_owned(),
            Coverage::Sender(sender) => format!("deletions and overwrites by {sender}"),
        }
    }

    fn rejection(&self) -> CommandError {
        let tenant = &self.tenant;
        CommandError::from(Rejection::DeletionsSuspended(format!(
            "{} are suspended in tenant {tenant} because the hourly deletion limit was reached; an \
             operator can resume them with `pacsvault retention trash resume --tenant {tenant}`",
            self.description()
        )))
    }

    /// Returns the stored counts. Rejects the command if the counter is suspended.
    fn check(&self, view: &dyn View) -> Result<v1::DeletionRateRecord, CommandError> {
        let rate: v1::DeletionRateRecord = read_message(view, &self.row())?.unwrap_or_default();
        if rate.suspended {
            Err(self.rejection())
        } else {
            Ok(rate)
        }
    }

    /// Adds `count` to `rate`, and suspends the counter if it reaches `limit`. Returns the part of
    /// `count` that was within the limit.
    fn add(
        &self,
        txn: &mut Txn<'_, '_>,
        mut rate: v1::DeletionRateRecord,
        count: u64,
        limit: u64,
    ) -> u64 {
        let remaining = limit.saturating_sub(count_last_hour(&mut rate, txn.context.time));
        rate.count += count;
        rate.suspended = count >= remaining;
        txn.overlay.put(self.row(), encode_framed(&rate));
        if rate.suspended {
            let event = format!("reached the limit of {limit} deletions per hour");
            alarms::raise(txn, ErrorCode::DeletionsSuspended, &self.tenant, event);
            txn.record(AuditEvent::new(
                "suspend-deletions",
                Some(ObjectScope::for_tenant(&self.tenant)),
                format!(
                    "{} reached the limit of {limit} per hour",
                    self.description()
                ),
            ));
        }
        count.min(remaining)
    }
}

/// Moves `rate` to the hour of `now`, and returns the count in an approximate sliding window: the
/// previous hour is weighted by the fraction of it that falls within the last 60 minutes.
fn count_last_hour(rate: &mut v1::DeletionRateRecord, now: WallMillis) -> u64 {
    let hour = now.0 / HOUR_MILLIS;
    if hour != rate.hour {
        let previous_count = if hour == rate.hour + 1 { rate.count } else { 0 };
        *rate = v1::DeletionRateRecord {
            hour,
            previous_count,
            ..v1::DeletionRateRecord::default()
        };
    }
    let overlap_ms = HOUR_MILLIS - now.0 % HOUR_MILLIS;
    rate.count + (rate.previous_count * overlap_ms).div_ceil(HOUR_MILLIS)
}

/// Counts the expiry of one study, or rejects it while the hourly limit is reached.
pub(crate) fn count_expiry(txn: &mut Txn<'_, '_>, tenant: &Tenant) -> Result<(), CommandError> {
    let limit = txn.settings(tenant.as_str()).max_deletions_per_hour;
    let counter = Counter::new(tenant, Coverage::Expiry);
    let mut rate = counter.check(txn.overlay)?;
    if count_last_hour(&mut rate, txn.context.time) >= limit && limit > 0 {
        let message = format!("the limit of {limit} expired studies per hour has been reached");
        return Err(Rejection::DeletionsSuspended(message).into());
    }
    rate.count += 1;
    txn.overlay.put(counter.row(), encode_framed(&rate));
    Ok(())
}

/// Returns the suspended counters whose row keys begin with `prefix`.
fn suspended_counters(view: &dyn View, prefix: Vec<u8>) -> Result<Vec<Counter>, Error> {
    let mut counters = Vec::new();
    for (row, value) in scan_prefix(view, prefix, usize::MAX)? {
        if decode_framed::<v1::DeletionRateRecord>("deletion rate", &value)?.suspended {
            counters.push(Counter::from_row(&row)?);
        }
    }
    Ok(counters)
}

/// Returns the tenants in which some deletions are suspended.
pub fn suspended_tenants(view: &dyn View) -> Result<Vec<Tenant>, Error> {
    let counters = suspended_counters(view, Table::DeletionRate.key(&[]))?;
    let mut tenants = Vec::from_iter(counters.into_iter().map(|counter| counter.tenant));
    tenants.dedup();
    Ok(tenants)
}

/// Rejects the early removal of data in `scope` during a suspension. Every suspension in the
/// tenant protects its buckets, but a suspension in buckets does not affect studies.
pub(crate) fn check_not_suspended(
    view: &dyn View,
    scope: &ObjectScope,
) -> Result<(), CommandError> {
    if scope.study().is_some() {
        return Counter::new(&scope.tenant, Coverage::Studies)
            .check(view)
            .map(drop);
    }
    let counters = suspended_counters(view, Table::DeletionRate.tenant_key(&scope.tenant, &[]))?;
    counters
        .first()
        .map_or(Ok(()), |counter| Err(counter.rejection()))
}

/// Rejects the scheduled purge of a version if a counter that counted its deletion is suspended.
pub(super) fn check_expiry(view: &dyn View, entry: &TrashEntry) -> Result<(), CommandError> {
    let check = |coverage: Coverage| {
        Counter::new(&entry.key.tenant, coverage)
            .check(view)
            .map(drop)
    };
    let Some(sender) = &entry.sender else {
        return check(Coverage::Studies);
    };
    check(Coverage::Sender(sender.clone()))?;
    check(Coverage::Buckets)
}

/// Counts the deletion of `count` versions of `key` against the hourly limits. If the tenant
/// requires two-person approval, approved deletions are not counted. They are still rejected during
/// a suspension.
pub(crate) fn count_deletions(
    txn: &mut Txn<'_, '_>,
    key: &ObjectKey,
    count: u64,
) -> Result<(), CommandError> {
    let settings = txn.settings(key.tenant.as_str());
    let limit = settings.max_deletions_per_hour;
    let is_approved = txn.context.requested_by.is_some() && settings.require_approval;
    let is_counted = limit > 0 && !is_approved;
    if key.object_name().is_none() {
        let studies = Counter::new(&key.tenant, Coverage::Studies);
        let rate = studies.check(txn.overlay)?;
        if is_counted {
            studies.add(txn, rate, count, limit);
        }
        return Ok(());
    }
    let sender = Counter::new(&key.tenant, Coverage::Sender(txn.context.origin.sender()));
    let all_senders = Counter::new(&key.tenant, Coverage::Buckets);
    let sender_rate = sender.check(txn.overlay)?;
    let total_rate = all_senders.check(txn.overlay)?;
    if is_counted {
        let within_limit = sender.add(txn, sender_rate, count, limit);
        all_senders.add(txn, total_rate, within_limit, limit * ALL_SENDERS_FACTOR);
    }
    Ok(())
}

/// Ends the suspensions in `tenant`, and acknowledges the alarms that others have caused.
pub(crate) fn resume(txn: &mut Txn<'_, '_>, tenant: &Tenant) -> Result<(), CommandError> {
    for alarm in alarms::list(txn.overlay, ErrorCode::DeletionsSuspended)? {
        if alarm.tenant == tenant.as_str()
            && !alarms::is_same_subject(txn.context.origin, &alarm.subject)
        {
            alarms::acknowledge(txn, &alarm)?;
        }
    }
    // Reset only the suspended counters. Otherwise, repeated resumes could keep a mass deletion
    // below the limit.
    for counter in suspended_counters(txn.overlay, Table::DeletionRate.tenant_key(tenant, &[]))? {
        txn.overlay.delete(counter.row());
        if matches!(counter.coverage, Coverage::Sender(_)) {
            // The operator has accepted this sender's deletions, so they must not bring the other
            // senders closer to a suspension.
            txn.overlay
                .delete(Counter::new(tenant, Coverage::Buckets).row());
        }
        txn.record(AuditEvent::new(
            "resume-deletions",
            Some(ObjectScope::for_tenant(tenant)),
            counter.description(),
        ));
    }
    Ok(())
}
