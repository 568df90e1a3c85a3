//! Keeps a deleted version recoverable if its S3 legal hold was turned off.
//!
//! As in Amazon S3, one credential can turn off the legal hold of a version and then delete the
//! version. It must not be able to destroy the data as well.
//!
//! # Invariants
//!
//! - Such a version stays in the trash for at least [`RECOVERY_PERIOD_MILLIS`], regardless of the
//!   tenant's settings. Purging it earlier requires two-person approval.
//! - The rule applies to every version whose legal hold status is off, because no command returns
//!   that status to "never set".

use pacsvault_model::wire::v1;

use crate::{
    approval, context::CommandError, keys, objects::read_version, state::state, trash::TrashEntry,
    txn::Txn,
};

const RECOVERY_PERIOD_MILLIS: u64 = 30 * 86_400_000;

/// Returns the shortest time for which `record` stays in the trash after it is deleted.
pub(super) fn minimum_trash_ms(record: &v1::StoredVersion) -> u64 {
    let is_released = record
        .settings
        .as_ref()
        .is_some_and(|settings| settings.legal_hold == Some(false));
    if is_released {
        RECOVERY_PERIOD_MILLIS
    } else {
        0
    }
}

/// Rejects an unapproved purge of `entries` if one of them is within its recovery period.
pub(crate) fn check_purge(txn: &Txn<'_, '_>, entries: &[TrashEntry]) -> Result<(), CommandError> {
    let clock_millis = state(txn.overlay)?.clock_millis;
    for entry in entries {
        let record = read_version(txn.overlay, &keys::object_name(&entry.key), entry.version)?;
        let minimum_ms = record.as_ref().map_or(0, minimum_trash_ms);
        if minimum_ms > 0 && clock_millis < entry.deleted_millis.saturating_add(minimum_ms) {
            approval::require(
                txn,
                "purging a version whose S3 legal hold was turned off, within 30 days of its \
                 deletion,",
            )?;
        }
    }
    Ok(())
}
