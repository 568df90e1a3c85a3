//! The hard limit of a tenant's storage quota, which bounds the `stored_bytes` of
//! [`crate::tenant_usage`]. [`crate::write_quota`] is a different limit, on the rate of writes.
//!
//! # Invariants
//!
//! - Only commands that add a version are checked, after retries and duplicates have been
//!   recognized. A write that does not increase the usage is always accepted.
//! - An open pack reserves quota, and its members are not checked again. A write that needs the
//!   reserved quota seals the packs of its tenant.
//! - Only the writes that `is_exempt` lists can take the usage above the limit.
//! - A disaster recovery is not limited, because its temporary policy has no tenant settings.

use pacsvault_model::{
    catalog::{CommitRecord, Error, Rejection, open_pack::RESERVED_BYTES},
    documents::{CORRECTION, is_disposable},
    ids::{ObjectScope, Tenant},
    origin::Principal,
    pack::PackMember,
    wire::v1,
};

use crate::{
    context::CommandError, nearline, tenant_usage, txn::Txn,
    versions::open_pack_table::OpenPackTable,
};

/// The largest correction that is exempt. A correction only lists attributes, and without a bound
/// its media type could be used to store any content.
const EXEMPT_CORRECTION_BYTES_MAX: u64 = 1 << 20;

/// Rejects a commit that would exceed the limit. `current` is the current version
/// of its key.
pub(crate) fn check_commit(
    txn: &Txn<'_, '_>,
    packs: &OpenPackTable,
    commit: &CommitRecord,
    current: Option<&v1::StoredVersion>,
) -> Result<(), CommandError> {
    if txn.context.member_unreachable.is_some()
        || is_exempt(txn, commit, current)
        || nearline::is_restoring_key(txn, &commit.key)?
    {
        return Ok(());
    }
    check(txn, packs, &commit.key.tenant, commit.size_bytes)
}

/// Rejects an S3 write that would exceed the limit after `purged_parts` have been purged. An upload
/// whose parts were accepted can therefore always be completed.
pub(crate) fn check_put(
    txn: &Txn<'_, '_>,
    packs: &OpenPackTable,
    commit: &CommitRecord,
    purged_parts: &[v1::StoredVersion],
) -> Result<(), CommandError> {
    let added_bytes = purged_parts
        .iter()
        .filter_map(|part| part.commit.as_ref())
        .filter(|part| is_disposable(&part.media_type))
        .map(|part| part.size_bytes)
        .fold(commit.size_bytes, u64::saturating_sub);
    check(txn, packs, &commit.key.tenant, added_bytes)
}

/// Rejects an imported pack unless all of its members fit.
pub(crate) fn check_import(
    txn: &Txn<'_, '_>,
    packs: &OpenPackTable,
    pack: &CommitRecord,
    members: &[PackMember],
) -> Result<(), CommandError> {
    let added_bytes = members
        .iter()
        .map(|member| member.size_bytes)
        .fold(0, u64::saturating_add);
    if nearline::is_restoring_key(txn, &pack.key)? {
        return Ok(());
    }
    check(txn, packs, &pack.key.tenant, added_bytes)
}

/// Returns whether another pack can be opened within the limit.
pub(crate) fn can_reserve(
    txn: &Txn<'_, '_>,
    packs: &OpenPackTable,
    tenant: &Tenant,
) -> Result<bool, Error> {
    let Some(limit_bytes) = txn.settings(tenant.as_str()).hard_quota_bytes else {
        return Ok(true);
    };
    let used_bytes = tenant_usage::totals(txn.overlay, tenant)?.stored_bytes;
    Ok(reserved_bytes(packs, tenant) + RESERVED_BYTES <= limit_bytes.saturating_sub(used_bytes))
}

fn reserved_bytes(packs: &OpenPackTable, tenant: &Tenant) -> u64 {
    let of_tenant = packs
        .all()
        .iter()
        .filter(|(study, _)| study.tenant == *tenant);
    of_tenant.map(|(_, pack)| pack.reserved_bytes).sum()
}

/// Returns whether a write maintains data that is already stored.
fn is_exempt(
    txn: &Txn<'_, '_>,
    commit: &CommitRecord,
    current: Option<&v1::StoredVersion>,
) -> bool {
    let is_correction = commit.key.document().is_some()
        && commit.media_type == CORRECTION
        && commit.size_bytes <= EXEMPT_CORRECTION_BYTES_MAX;
    // A gateway stores pending Storage Commitment requests as temporary data, and bounds their size.
    let is_commitment_request = commit.key.object_name().is_some()
        && is_disposable(&commit.media_type)
        && matches!(txn.context.origin.principal, Principal::Gateway(_));
    // Such a write was not deduplicated because it is more durable than the stored version.
    let restores_redundancy = current
        .and_then(|current| current.commit.as_ref())
        .is_some_and(|stored| {
            stored.content_id == commit.content_id.0.as_slice()
                && stored.size_bytes == commit.size_bytes
                && stored.media_type == commit.media_type
        });
    is_correction || is_commitment_request || restores_redundancy
}

fn check(
    txn: &Txn<'_, '_>,
    packs: &OpenPackTable,
    tenant: &Tenant,
    added_bytes: u64,
) -> Result<(), CommandError> {
    let Some(limit_bytes) = txn.settings(tenant.as_str()).hard_quota_bytes else {
        return Ok(());
    };
    let used_bytes = tenant_usage::totals(txn.overlay, tenant)?.stored_bytes;
    let free_bytes = limit_bytes.saturating_sub(used_bytes);
    if added_bytes <= free_bytes.saturating_sub(reserved_bytes(packs, tenant)) {
        return Ok(());
    }
    if added_bytes <= free_bytes {
        return Ok(packs.check_none_in(&ObjectScope::for_tenant(tenant))?);
    }
    // The cause comes first, because a DIMSE Error Comment contains only the first few words.
    Err(Rejection::StorageQuotaExceeded(format!(
        "tenant {tenant} is out of storage quota: cannot store {added_bytes} more bytes, because \
         it uses {used_bytes} bytes and its hard limit is {limit_bytes} bytes; raise the limit \
         with `pacsvault storage quota set`, or delete data and empty the trash"
    ))
    .into())
}
