//! Counts the live members of each pack, indexes those in buckets, and keeps the totals of each tenant.
//!
//! # Invariants
//!
//! A pack is queued for rewriting exactly while some, but not all, of its members are live.

use pacsvault_model::{
    catalog::{CommittedVersion, Error, View},
    ids::{ObjectScope, Tenant},
    pack::{MEMBERS_MAX, PackMember},
    wire::{encode_framed, parse_fixed, v1},
};

use crate::{
    keys,
    queue::Queue,
    tables::{Table, delete_prefix, read_message, scan_messages, scope_prefix},
    txn::Txn,
};

fn pack_row(table: Table, pack: &CommittedVersion) -> Vec<u8> {
    let scope = scope_prefix(&ObjectScope::containing(&pack.commit.key));
    table.key(&[&scope, &pack.commit.encryption.write_id.0])
}

/// Returns the member counts of a pack. They are 0 unless the pack is active.
pub fn usage(view: &dyn View, pack: &CommittedVersion) -> Result<v1::PackUsage, Error> {
    Ok(read_message(view, &pack_row(Table::PackUsage, pack))?.unwrap_or_default())
}

/// Records the members of a new pack in a bucket, which is too large to be searched for them.
pub(crate) fn index_members(
    txn: &mut Txn<'_, '_>,
    pack: &CommittedVersion,
    members: &[PackMember],
) {
    if pack.commit.key.study().is_some() {
        return;
    }
    let prefix = pack_row(Table::PackMember, pack);
    for member in members {
        let record = v1::WriteRecord {
            version: member.version.0,
            object: keys::object_name(&member.key).into(),
        };
        let row = [&prefix[..], &member.extent.offset.to_be_bytes()].concat();
        txn.overlay.put(row, encode_framed(&record));
    }
}

/// Returns the members of an active pack in a bucket, including those that have left it.
pub(crate) fn indexed_members(
    view: &dyn View,
    pack: &CommittedVersion,
) -> Result<Vec<v1::WriteRecord>, Error> {
    scan_messages(view, pack_row(Table::PackMember, pack), MEMBERS_MAX)
}

/// Returns the totals of the active packs of `tenant`.
pub fn tenant_totals(view: &dyn View, tenant: &Tenant) -> Result<v1::PackTotals, Error> {
    Ok(read_message(view, &Table::PackTotals.tenant_key(tenant, &[]))?.unwrap_or_default())
}

/// Returns the totals of all active packs. It reads one row for each tenant.
pub fn totals(view: &dyn View) -> Result<v1::PackTotals, Error> {
    let tenants: Vec<v1::PackTotals> = scan_messages(view, Table::PackTotals.key(&[]), usize::MAX)?;
    let add = |sum, tenant| combine(sum, tenant, u64::saturating_add);
    Ok(tenants.into_iter().fold(v1::PackTotals::default(), add))
}

/// Sets the member counts of a pack, and updates the totals and the queue of rewrites.
pub(crate) fn set(
    txn: &mut Txn<'_, '_>,
    pack: &CommittedVersion,
    after: v1::PackUsage,
) -> Result<(), Error> {
    let tenant = &pack.commit.key.tenant;
    let before = usage(txn.overlay, pack)?;
    let totals = tenant_totals(txn.overlay, tenant)?;
    let totals = combine(totals, contribution(pack, before), u64::saturating_sub);
    let totals = combine(totals, contribution(pack, after), u64::saturating_add);
    txn.overlay.put(
        Table::PackTotals.tenant_key(tenant, &[]),
        encode_framed(&totals),
    );

    let usage_row = pack_row(Table::PackUsage, pack);
    let rewrite_row = pack_row(Table::PackRewrite, pack);
    let rewrites = Queue::of(Table::PackRewriteQueue);
    if after.live_members == 0 {
        txn.overlay.delete(usage_row);
        if let Some(time) = txn.overlay.get(&rewrite_row)? {
            let millis = u64::from_be_bytes(parse_fixed("time", &time)?);
            rewrites.delete(txn.overlay, rewrites.key(millis, &rewrite_row))?;
            txn.overlay.delete(rewrite_row);
        }
        return delete_prefix(txn.overlay, pack_row(Table::PackMember, pack));
    }
    txn.overlay.put(usage_row, encode_framed(&after));
    // A later purge does not postpone the rewrite.
    if after.live_members < after.members && before.live_members == before.members {
        let millis = txn.context.time.0;
        rewrites.put(txn.overlay, rewrites.key(millis, &rewrite_row), Vec::new())?;
        txn.overlay.put(rewrite_row, millis.to_be_bytes().to_vec());
    }
    Ok(())
}

/// Returns the totals of one pack. Re-encoding does not change the sizes of its stripes.
fn contribution(pack: &CommittedVersion, usage: v1::PackUsage) -> v1::PackTotals {
    if usage.live_members == 0 {
        return v1::PackTotals::default();
    }
    let stripes = pack.commit.stripes.iter();
    v1::PackTotals {
        packs: 1,
        members: usage.live_members,
        content_bytes: usage.live_bytes,
        stripe_bytes: stripes.map(|stripe| stripe.stripe_bytes).sum(),
    }
}

fn combine(
    left: v1::PackTotals,
    right: v1::PackTotals,
    operation: fn(u64, u64) -> u64,
) -> v1::PackTotals {
    v1::PackTotals {
        packs: operation(left.packs, right.packs),
        members: operation(left.members, right.members),
        content_bytes: operation(left.content_bytes, right.content_bytes),
        stripe_bytes: operation(left.stripe_bytes, right.stripe_bytes),
    }
}
