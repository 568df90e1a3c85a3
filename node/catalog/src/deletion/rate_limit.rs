//! The hourly deletion limit. A tenant or bucket that reaches it is suspended until an operator resumes it.

use pacsvault_model::{
    catalog::{Error, Rejection, View},
    ids::{Extent, Tenant},
    wire::{frame, open, v1},
};

use crate::{
    audit::Event,
    context::Stop,
    tables::{Table, extent, read, within},
    txn::Txn,
};

const HOUR_MILLIS: u64 = 3_600_000;

/// The tenants and buckets within `start` that a burst has stopped.
fn stopped_within(view: &dyn View, start: Vec<u8>) -> Result<Vec<Extent>, Error> {
    let mut all = Vec::new();
    for (key, value) in within(view, start, usize::MAX)? {
        if open::<v1::BurstRecord>("burst", &value)?.stopped {
            all.push(extent(&key[2..])?);
        }
    }
    Ok(all)
}

/// Tenants in which a burst has stopped deleting, or overwriting in a bucket.
pub fn stopped(view: &dyn View) -> Result<Vec<Tenant>, Error> {
    let mut tenants = Vec::from_iter(stopped_within(view, Table::Burst.key(&[]))?.into_iter().map(|it| it.tenant));
    tenants.dedup();
    Ok(tenants)
}

/// The deletions of a tenant, or the overwrites of a bucket, if neither it nor its tenant was stopped.
pub(crate) fn running(view: &dyn View, extent: &Extent) -> Result<v1::BurstRecord, Stop> {
    if extent.collection.is_some() {
        running(view, &Extent::all(&extent.tenant))?;
    }
    let burst: v1::BurstRecord = read(view, &Table::Burst.of(extent))?.unwrap_or_default();
    if burst.stopped { Err(Rejection::Stopped(extent.tenant.to_string()).into()) } else { Ok(burst) }
}

/// Of the hour before, the part counts that is within the last sixty minutes. What two people have approved is no burst.
pub(crate) fn count_deletions(txn: &mut Txn<'_, '_>, extent: &Extent, count: u64) -> Result<(), Stop> {
    let (mut burst, hour) = (running(txn.overlay, extent)?, txn.at.time.0 / HOUR_MILLIS);
    let settings = txn.policy.settings(extent.tenant.as_str());
    let limit = settings.max_deletions_per_hour;
    if limit == 0 || (txn.at.asked_by.is_some() && settings.require_approval) {
        return Ok(());
    }
    if hour != burst.hour {
        let before = if hour == burst.hour + 1 { burst.count } else { 0 };
        burst = v1::BurstRecord { hour, before, ..v1::BurstRecord::default() };
    }
    burst.count += count;
    burst.stopped =
        burst.count + (burst.before * (HOUR_MILLIS - txn.at.time.0 % HOUR_MILLIS)).div_ceil(HOUR_MILLIS) >= limit;
    txn.overlay.put(Table::Burst.of(extent), frame(&burst));
    if burst.stopped {
        txn.record(Event::new(
            "suspend-deletions",
            Some(extent.clone()),
            format!("limit of {limit} deletions per hour reached"),
        ));
    }
    Ok(())
}

pub(crate) fn resume(txn: &mut Txn<'_, '_>, tenant: &Tenant) -> Result<(), Error> {
    // Else a burst could be kept from ever being noticed.
    for extent in stopped_within(txn.overlay, Table::Burst.of(&Extent::all(tenant)))? {
        txn.overlay.delete(Table::Burst.of(&extent));
        txn.record(Event::new("resume-deletions", Some(extent), ""));
    }
    Ok(())
}
