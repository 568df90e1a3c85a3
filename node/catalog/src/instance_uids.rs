//! An index from the SOP Instance UIDs of a study to their series.
//!
//! The key of an instance includes its series, so one SOP Instance UID can be stored in several
//! series. A workstation identifies instances by that UID alone, and overwrites the first instance
//! that it retrieves with the second. [`crate::replacement`] uses this index to treat the reuse of
//! a UID as a replacement.
//!
//! # Invariants
//!
//! A row names the first series that used the UID, for as long as that instance exists. Rows are
//! not removed with their instances, so [`claim`] checks that the instance still exists.

use pacsvault_model::{
    catalog::{Error, View},
    ids::{ObjectKey, ObjectScope, StudyItem},
    wire::parse_text,
};

use crate::{
    keys,
    objects::read_object,
    tables::{Table, scope_prefix},
    txn::Txn,
    versions::staging::Staging,
};

/// The result of looking up the SOP Instance UID of a write.
pub(crate) enum Claim {
    /// The index already names the series of the write, or the write is not an instance.
    Unchanged,
    /// No other instance of the study has the UID. The values are the row that records its use.
    New { row: Vec<u8>, series: Vec<u8> },
    /// This instance in another series of the study has the same UID.
    Conflict(ObjectKey),
}

impl Claim {
    /// Records the use of the UID. The command must no longer be able to fail.
    pub(crate) fn record(self, txn: &mut Txn<'_, '_>) {
        if let Self::New { row, series } = self {
            txn.overlay.put(row, series);
        }
    }
}

/// Looks up the SOP Instance UID in `key`.
pub(crate) fn claim(txn: &Txn<'_, '_>, staging: &Staging, key: &ObjectKey) -> Result<Claim, Error> {
    let (Some(study), Some(series), Some(instance)) = (key.study(), key.series(), key.instance())
    else {
        return Ok(Claim::Unchanged);
    };
    let row = Table::InstanceUid.key(&[
        &scope_prefix(&ObjectScope::containing(key)),
        instance.as_str().as_bytes(),
    ]);
    let series = series.as_str().as_bytes().to_vec();
    let Some(first_series) = txn.overlay.get(&row)? else {
        return Ok(Claim::New { row, series });
    };
    if first_series[..] == series[..] {
        return Ok(Claim::Unchanged);
    }
    let item = StudyItem::Instance {
        series: parse_text("series", &String::from_utf8_lossy(&first_series))?,
        instance: instance.clone(),
    };
    let first = ObjectKey::in_study(key.tenant.clone(), study.clone(), item);
    let exists = staging.contains(&first)
        || read_object(txn.overlay, &keys::object_name(&first))?
            .is_some_and(|object| object.current.is_some());
    Ok(if exists {
        Claim::Conflict(first)
    } else {
        Claim::New { row, series }
    })
}
