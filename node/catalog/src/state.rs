//! Cluster-wide records that several features consult: the governance record, which includes the
//! policy version and the retention clock, and the progress of a disaster recovery. The retention
//! clock is the time that determines when retention ends and when versions in the trash are purged.

use pacsvault_model::{
    catalog::{Error, View},
    wire::{encode_framed, v1},
};

use crate::{
    overlay::Overlay,
    tables::{Table, read_message},
};

/// Returns the governance record, which includes the retention clock.
///
/// # Errors
///
/// Fails if the stored state is unreadable.
pub fn state(view: &dyn View) -> Result<v1::GovernanceRecord, Error> {
    Ok(read_message(view, &Table::State.key(&[]))?.unwrap_or_default())
}

pub(crate) fn update_state(
    overlay: &mut Overlay<'_>,
    change: impl FnOnce(&mut v1::GovernanceRecord),
) -> Result<(), Error> {
    let mut state = state(overlay)?;
    change(&mut state);
    overlay.put(Table::State.key(&[]), encode_framed(&state));
    Ok(())
}

/// Returns the record of the disaster recovery that is in progress or has completed, if any.
pub fn recovery(view: &dyn View) -> Result<Option<v1::RecoveryRecord>, Error> {
    read_message(view, &Table::Recovery.key(&[]))
}

/// Returns the rejection message for operations that are not allowed during a disaster recovery, or
/// `None` if no recovery is in progress.
pub(crate) fn recovery_blocker(view: &dyn View) -> Result<Option<String>, Error> {
    let message = || {
        "a disaster recovery is in progress; run `pacsvault backup recover` again until it \
         completes"
            .to_owned()
    };
    Ok(recovery(view)?
        .is_some_and(|record| !record.ended)
        .then(message))
}
