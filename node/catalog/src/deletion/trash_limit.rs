//! The size limit of a tenant's trash, and the share of it that one sender can fill from buckets.
//!
//! A sender's share is a multiple of the space that is still free, so each sender leaves some space
//! for the others however many senders there are (Choudhury and Hahne, "Dynamic queue length
//! thresholds for shared-memory packet switches", 1998).

use pacsvault_model::{catalog::Rejection, ids::ObjectKey, wire::v1};

use crate::{context::CommandError, trash, txn::Txn};

/// A single sender can fill 80% of the trash, which is also where the cluster starts to warn.
const SHARE_PER_FREE_BYTE: u64 = 4;

/// Returns the sender whose share a deleted version of `key` uses, or `None` for study data.
pub(super) fn charged_sender(txn: &Txn<'_, '_>, key: &ObjectKey) -> Option<String> {
    key.object_name().map(|_| txn.context.origin.sender())
}

/// Rejects the deletion if the trash, or the sender's share of it, is full.
pub(crate) fn check(
    txn: &Txn<'_, '_>,
    key: &ObjectKey,
    to_delete: &[v1::StoredVersion],
) -> Result<(), CommandError> {
    let tenant = &key.tenant;
    let usage = trash::tenant_usage(txn.overlay, txn.layout, txn.policy, tenant.clone())?;
    if usage.retention_s == 0 || usage.bytes_max == 0 {
        return Ok(());
    }
    let full = |cause: String| {
        CommandError::from(Rejection::TrashFull(format!(
            "cannot delete or overwrite: {cause}; review it with `pacsvault retention trash list --tenant \
             {tenant}`"
        )))
    };
    let free_bytes = usage.bytes_max.saturating_sub(usage.bytes);
    if free_bytes == 0 {
        return Err(full(format!(
            "the trash of tenant {tenant} has reached its size limit"
        )));
    }
    let Some(sender) = charged_sender(txn, key) else {
        return Ok(());
    };
    let used_bytes = trash::total_bytes(txn.overlay, tenant, Some(sender.as_str()))?;
    let added_bytes: u64 = to_delete
        .iter()
        .filter_map(|record| record.commit.as_ref())
        .map(|commit| commit.size_bytes)
        .sum();
    if added_bytes >= free_bytes {
        return Err(full(format!(
            "the object does not fit in the {free_bytes} bytes that are free in the trash of tenant \
             {tenant}"
        )));
    }
    if used_bytes >= free_bytes.saturating_mul(SHARE_PER_FREE_BYTE) {
        return Err(full(format!(
            "{sender} has used its share of the trash of tenant {tenant}"
        )));
    }
    Ok(())
}
