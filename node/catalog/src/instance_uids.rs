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
//! not removed with their instances, so [`claim`] checks that the instance still exists. Packing
//! removes the row, because the index of packed instances then finds the instance.

use pacsvault_model::{
    catalog::{Error, View},
    ids::{ObjectKey, ObjectScope, StudyItem, Uid},
    wire::parse_text,
};

use crate::{
    keys,
    objects::{chunks::is_packed_study, packed_uids, read_object, visit_objects},
    overlay::Overlay,
    tables::{Table, scope_prefix},
    txn::Txn,
};

/// If a UID has this many rows in the index of packed instances, the study is scanned instead.
const PACKED_CANDIDATES_MAX: usize = 64;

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
pub(crate) fn claim(view: &dyn View, key: &ObjectKey) -> Result<Claim, Error> {
    let (Some(study), Some(series), Some(instance)) = (key.study(), key.series(), key.instance())
    else {
        return Ok(Claim::Unchanged);
    };
    let prefix = scope_prefix(&ObjectScope::containing(key));
    let row = Table::InstanceUid.key(&[&prefix, instance.as_str().as_bytes()]);
    let series = series.as_str().as_bytes().to_vec();
    let first_series = view.get(&row)?;
    if first_series.as_ref() == Some(&series) {
        return Ok(Claim::Unchanged);
    }
    let packed = packed_series(view, &prefix, key, instance)?;
    for other_series in first_series
        .into_iter()
        .chain(packed)
        .filter(|other| *other != series)
    {
        let item = StudyItem::Instance {
            series: parse_text("series", &String::from_utf8_lossy(&other_series))?,
            instance: instance.clone(),
        };
        let other = ObjectKey::in_study(key.tenant.clone(), study.clone(), item);
        let exists = read_object(view, &keys::object_name(&other))?
            .is_some_and(|object| object.current.is_some());
        if exists {
            return Ok(Claim::Conflict(other));
        }
    }
    Ok(Claim::New { row, series })
}

/// Returns the series of `study` that may have a packed instance with the UID `instance`.
fn packed_series(
    view: &dyn View,
    study: &[u8],
    key: &ObjectKey,
    instance: &Uid,
) -> Result<Vec<Vec<u8>>, Error> {
    if !is_packed_study(view, study)? {
        return Ok(Vec::new());
    }
    let mut names = packed_uids::candidates(view, &key.tenant, instance, PACKED_CANDIDATES_MAX)?;
    if names.len() == PACKED_CANDIDATES_MAX {
        names.clear();
        visit_objects(view, keys::prefix_range(keys::object(study)), |name, _| {
            let [.., uid] = keys::name_parts(name);
            if uid == instance.as_str().as_bytes() {
                names.push(name.to_vec());
            }
            Ok(true)
        })?;
    }
    let series_of = |name: &Vec<u8>| {
        let [_, _, series, _] = keys::name_parts(name);
        series.to_vec()
    };
    Ok(names
        .iter()
        .filter(|name| name.starts_with(study))
        .map(series_of)
        .collect())
}

/// Removes the row of an instance that has been packed.
pub(crate) fn on_packed(
    overlay: &mut Overlay<'_>,
    study: &[u8],
    key: &ObjectKey,
) -> Result<(), Error> {
    let (Some(series), Some(instance)) = (key.series(), key.instance()) else {
        return Ok(());
    };
    let row = Table::InstanceUid.key(&[study, instance.as_str().as_bytes()]);
    if overlay.get(&row)?.as_deref() == Some(series.as_str().as_bytes()) {
        overlay.delete(row);
    }
    Ok(())
}
