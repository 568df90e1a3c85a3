//! Cluster-wide records that several features consult: the governance counters with the retention clock, and the
//! progress of a disaster recovery.
//!
//! Like every query in this crate, these functions fail only if the stored state is unreadable.

use pacsvault_model::{
    catalog::{Error, View},
    wire::{frame, v1},
};

use crate::{
    overlay::Overlay,
    tables::{Table, read},
};

/// Where things stand.
///
/// # Errors
/// The state is unreadable. So it is with every query of this module.
pub fn state(view: &dyn View) -> Result<v1::GovernanceRecord, Error> {
    Ok(read(view, &Table::State.key(&[]))?.unwrap_or_default())
}

pub(crate) fn change_state(
    overlay: &mut Overlay<'_>,
    change: impl FnOnce(&mut v1::GovernanceRecord),
) -> Result<(), Error> {
    let mut state = state(overlay)?;
    change(&mut state);
    overlay.put(Table::State.key(&[]), frame(&state));
    Ok(())
}

/// The recovery that is under way, or has ended.
pub fn recovery(view: &dyn View) -> Result<Option<v1::RecoveryRecord>, Error> {
    read(view, &Table::Recovery.key(&[]))
}

/// Why something must wait for the end of a recovery; `None` when none is under way.
pub(crate) fn under_way(view: &dyn View) -> Result<Option<String>, Error> {
    let text =
        || "a disaster recovery is in progress; run `pacsvault backup recover` again until it completes".to_owned();
    Ok(recovery(view)?.is_some_and(|it| !it.ended).then(text))
}
