//! The storage usage of each tenant, on which storage quotas and the usage report are based.
//!
//! Usage is measured in content bytes, before compression and without parity, so repair, packing,
//! re-encoding and tiering never change it. The totals decide whether a write is accepted. They are
//! therefore part of the replicated state, and not a derived table.
//!
//! # Invariants
//!
//! - A version counts towards `stored_bytes` from its commit until it is purged. A pack is not a
//!   version; its members are.
//! - `objects` and `content_bytes` are the sums of the totals of the tenant's studies and buckets.
//! - The totals change with every commit and follow from records that the state digest covers, so
//!   the digest covers only their daily samples.
//! - The arithmetic saturates, because a wrong total must not stop every replica.

use std::collections::BTreeSet;

use pacsvault_model::{
    catalog::{Error, View},
    ids::{Date, ObjectScope, Tenant, WallMillis},
    policy::Policy,
    wire::{encode_framed, parse_text, required, v1},
};

use crate::{
    context::CommandContext,
    keys,
    overlay::Overlay,
    tables::{Table, parse_scope, read_message, scan_messages, scan_prefix},
    trash,
};

/// Returns the usage of each tenant that has ever stored data or that has a storage quota, ordered
/// by name. `month` has the form `YYYY-MM`.
///
/// # Errors
///
/// Fails if the stored state is unreadable.
pub fn report(
    view: &dyn View,
    policy: &Policy,
    month: Option<&str>,
) -> Result<Vec<v1::TenantUsage>, Error> {
    let mut tenants = tenants_with_totals(view)?;
    for settings in &policy.message().tenants {
        if settings.soft_quota_bytes.is_some() || settings.hard_quota_bytes.is_some() {
            tenants.insert(parse_text("tenant", &settings.name)?);
        }
    }
    let describe = |tenant: &Tenant| {
        let totals = totals(view, tenant)?;
        let settings = policy.settings(tenant.as_str());
        Ok(v1::TenantUsage {
            tenant: tenant.to_string(),
            objects: totals.objects,
            content_bytes: totals.content_bytes,
            trash_bytes: trash::total_bytes(view, tenant, None)?,
            stored_bytes: totals.stored_bytes,
            soft_quota_bytes: settings.soft_quota_bytes,
            hard_quota_bytes: settings.hard_quota_bytes,
            month: match month {
                Some(month) => read_message(view, &month_key(tenant, month))?,
                None => None,
            },
        })
    };
    tenants.iter().map(describe).collect()
}

/// Returns the totals of each tenant.
///
/// # Errors
///
/// Fails if the stored state is unreadable.
pub fn all_totals(view: &dyn View) -> Result<Vec<v1::TenantUsageRecord>, Error> {
    scan_messages(view, Table::TenantUsage.key(&[]), usize::MAX)
}

pub(crate) fn totals(view: &dyn View, tenant: &Tenant) -> Result<v1::TenantUsageRecord, Error> {
    Ok(read_message(view, &Table::TenantUsage.tenant_key(tenant, &[]))?.unwrap_or_default())
}

/// Counts new versions with a total size of `size_bytes`.
pub(crate) fn on_versions_added(
    overlay: &mut Overlay<'_>,
    tenant: &Tenant,
    size_bytes: u64,
) -> Result<(), Error> {
    update(overlay, tenant, |totals| {
        totals.stored_bytes = totals.stored_bytes.saturating_add(size_bytes);
    })
}

/// Stops counting `record`, which is a version of the object called `name`.
pub(crate) fn on_version_purged(
    overlay: &mut Overlay<'_>,
    name: &[u8],
    record: &v1::StoredVersion,
) -> Result<(), Error> {
    let size_bytes = required("commit", record.commit.as_ref())?.size_bytes;
    update(overlay, &parse_scope(name)?.tenant, |totals| {
        totals.stored_bytes = totals.stored_bytes.saturating_sub(size_bytes);
    })
}

/// Records that current versions with the sizes `before` were replaced by ones with the sizes
/// `after`.
pub(crate) fn on_current_changed(
    overlay: &mut Overlay<'_>,
    tenant: &Tenant,
    before: &[u64],
    after: &[u64],
) -> Result<(), Error> {
    update(overlay, tenant, |totals| {
        totals.objects = totals
            .objects
            .saturating_sub(before.len() as u64)
            .saturating_add(after.len() as u64);
        totals.content_bytes = totals
            .content_bytes
            .saturating_sub(before.iter().sum())
            .saturating_add(after.iter().sum());
    })
}

/// Stores the totals of a study or bucket. It keeps its time of arrival for as long as it has objects.
pub(crate) fn replace_collection_totals(
    overlay: &mut Overlay<'_>,
    context: CommandContext<'_>,
    scope: &ObjectScope,
    old: v1::CollectionRecord,
    mut new: v1::CollectionRecord,
) -> Result<(), Error> {
    let row = keys::collection(
        &scope.tenant,
        required("collection", scope.collection.as_ref())?,
    );
    if scope.study().is_some() && (old.objects == 0) != (new.objects == 0) {
        let change = if new.objects == 0 { -1 } else { 1 };
        update(overlay, &scope.tenant, |totals| {
            totals.studies = totals.studies.saturating_add_signed(change);
        })?;
    }
    if old.objects > 0 {
        new.arrived_millis = old.arrived_millis;
    }
    new.changed_index = context.index.0;
    new.changed_millis = context.time.0;
    if new.objects == 0 {
        overlay.delete(row);
    } else {
        overlay.put(row, encode_framed(&new));
    }
    Ok(())
}

/// Adds the present usage of every tenant to its summary of the month that contains `now`. The
/// caller ensures that this happens at most once a day.
pub(crate) fn record_samples(overlay: &mut Overlay<'_>, now: WallMillis) -> Result<(), Error> {
    let month: String = Date(now)
        .to_string()
        .chars()
        .take("YYYY-MM".len())
        .collect();
    for tenant in tenants_with_totals(overlay)? {
        let stored_bytes = totals(overlay, &tenant)?.stored_bytes;
        let row = month_key(&tenant, &month);
        let earlier: v1::MonthlyUsage = read_message(overlay, &row)?.unwrap_or_default();
        let summary = v1::MonthlyUsage {
            days: earlier.days.saturating_add(1),
            byte_days: earlier.byte_days.saturating_add(stored_bytes),
            peak_bytes: earlier.peak_bytes.max(stored_bytes),
        };
        overlay.put(row, encode_framed(&summary));
    }
    Ok(())
}

fn update(
    overlay: &mut Overlay<'_>,
    tenant: &Tenant,
    change: impl FnOnce(&mut v1::TenantUsageRecord),
) -> Result<(), Error> {
    let mut totals = totals(overlay, tenant)?;
    change(&mut totals);
    overlay.put_outside_digest(
        Table::TenantUsage.tenant_key(tenant, &[]),
        encode_framed(&totals),
    );
    Ok(())
}

fn tenants_with_totals(view: &dyn View) -> Result<BTreeSet<Tenant>, Error> {
    let prefix = Table::TenantUsage.key(&[]);
    scan_prefix(view, prefix.clone(), usize::MAX)?
        .iter()
        .map(|(row, _)| Ok(parse_scope(&row[prefix.len()..])?.tenant))
        .collect()
}

fn month_key(tenant: &Tenant, month: &str) -> Vec<u8> {
    Table::MonthlyUsage.tenant_key(tenant, &[month.as_bytes()])
}
