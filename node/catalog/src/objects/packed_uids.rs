//! The index of packed instances by SOP Instance UID.
//!
//! A row has no value. Its key consists of a short digest of the UID and a number that stands for
//! the instance's series, about 9 bytes in total.
//!
//! # Invariants
//!
//! Every instance that has ever been packed has a row. Digests can collide and rows are never
//! removed, so a row only names a candidate, which the reader must look up.

use pacsvault_model::{
    catalog::{Error, View},
    ids::{ObjectKey, Tenant, Uid},
    wire::{parse_fixed, required},
};

use crate::{keys, overlay::Overlay, tables::Table};

/// Indexes instances of one study, which must be in key order.
pub(crate) fn insert(
    overlay: &mut Overlay<'_>,
    study: &[u8],
    instances: &[&ObjectKey],
) -> Result<(), Error> {
    let counter_row = Table::PackedSeries.key(&[]);
    let mut last_number = match overlay.get(&counter_row)? {
        Some(bytes) => u64::from_be_bytes(parse_fixed("series number", &bytes)?),
        None => 0,
    };
    for same_series in instances.chunk_by(|left, right| left.series() == right.series()) {
        last_number += 1;
        let number_bytes = last_number.to_be_bytes();
        let number = &number_bytes[last_number.leading_zeros() as usize / 8..];
        let series = required("series", same_series[0].series())?;
        let series_prefix = [study, series.as_str().as_bytes(), &[0]].concat();
        overlay.put(Table::PackedSeries.key(&[number]), series_prefix);
        for key in same_series {
            let uid = required("instance", key.instance())?;
            overlay.put(keys::packed_uid(&key.tenant, uid, number), Vec::new());
        }
    }
    overlay.put(counter_row, last_number.to_be_bytes().to_vec());
    Ok(())
}

/// Returns up to `limit` object names under which an instance with this UID may have been packed. A
/// name can occur more than once, and can belong to another tenant.
pub(crate) fn candidates(
    view: &dyn View,
    tenant: &Tenant,
    uid: &Uid,
    limit: usize,
) -> Result<Vec<Vec<u8>>, Error> {
    let (prefix, end) = keys::prefix_range(keys::packed_uid(tenant, uid, &[]));
    let missing =
        || Error::Inconsistent("a series in the index of packed instances is missing".to_owned());
    let mut names = Vec::new();
    for (row, _) in view.scan(&prefix, &end, limit)? {
        let series_row = Table::PackedSeries.key(&[&row[prefix.len()..]]);
        let series_prefix = view.get(&series_row)?.ok_or_else(missing)?;
        names.push([&series_prefix[..], uid.as_str().as_bytes(), &[0]].concat());
    }
    Ok(names)
}
