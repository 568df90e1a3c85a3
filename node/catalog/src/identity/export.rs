//! Exports the identity records and the study labels of a tenant for a backup, and imports them
//! during a disaster recovery.
//!
//! The index of patients and the open conflicts are not exported. The assessment of the recovered
//! studies creates them again.

use pacsvault_model::{
    catalog::{
        Error, View,
        identity::{ConflictId, IdentityRecord},
    },
    ids::{ObjectScope, Tenant},
    wire::{decode_framed, parse_fixed, parse_text},
};

use crate::{
    conflicts, labels, patient_holds, patients, rejections,
    tables::{Table, scan_prefix},
    txn::Txn,
};

/// The records of all patients whose pseudonyms share a prefix of this length form one set. The ID of
/// a set outlives an erasure, so it must not identify a patient.
const PSEUDONYM_PREFIX_BYTES: usize = 2;

/// Decodes a row, given its key without the table and the tenant, and its value.
type RowParser = fn(&[u8], &[u8]) -> Result<IdentityRecord, Error>;

/// The exported tables.
const TABLES: [(Table, RowParser); 5] = [
    (Table::PatientRecord, |key, value| {
        let patient = parse_fixed("pseudonym", key)?;
        let record = decode_framed("patient record", value)?;
        Ok(IdentityRecord::Patient(patient, record))
    }),
    (Table::PatientHold, |_, value| {
        Ok(IdentityRecord::Hold(decode_framed("patient hold", value)?))
    }),
    (Table::Rejection, |key, value| {
        let key = String::from_utf8_lossy(key);
        let (study, instance) = key.split_once('\0').unwrap_or_default();
        Ok(IdentityRecord::Rejection {
            study: parse_text("study", study)?,
            instance: parse_text("instance", instance)?,
            record: decode_framed("rejection record", value)?,
        })
    }),
    (Table::AcceptedConflict, |key, _| {
        let id = ConflictId(parse_fixed("conflict", key)?);
        Ok(IdentityRecord::AcceptedConflict(id))
    }),
    (Table::Labels, |key, value| {
        let key = String::from_utf8_lossy(key);
        let study = parse_text("study", key.trim_end_matches('\0'))?;
        let record = decode_framed("labels record", value)?;
        Ok(IdentityRecord::Labels(study, record))
    }),
];

fn is_keyed_by_patient(table: Table) -> bool {
    matches!(table, Table::PatientRecord | Table::PatientHold)
}

/// Returns the ID of the set in which a row is exported, or `None` if its table is not exported. `key`
/// omits the table and the tenant.
pub(crate) fn set_id(table_byte: u8, key: &[u8]) -> Option<Vec<u8>> {
    let (table, _) = TABLES
        .iter()
        .find(|(table, _)| *table as u8 == table_byte)?;
    let prefix = if is_keyed_by_patient(*table) {
        key.get(..PSEUDONYM_PREFIX_BYTES)?
    } else {
        key
    };
    Some([&[table_byte], prefix].concat())
}

/// Returns the records in the set `id`.
pub(crate) fn read_set(
    view: &dyn View,
    tenant: &Tenant,
    id: &[u8],
) -> Result<Vec<IdentityRecord>, Error> {
    let mut records = Vec::new();
    for (table, parse_row) in TABLES {
        let Some(key) = id.strip_prefix(&[table as u8]) else {
            continue;
        };
        let row = table.tenant_key(tenant, &[key]);
        if is_keyed_by_patient(table) {
            let key_start = row.len() - key.len();
            for (row, value) in scan_prefix(view, row, usize::MAX)? {
                records.push(parse_row(&row[key_start..], &value)?);
            }
        } else if let Some(value) = view.get(&row)? {
            records.push(parse_row(key, &value)?);
        }
    }
    Ok(records)
}

/// Stores `records`. This must precede the studies, whose assessment applies the records.
pub(crate) fn import(
    txn: &mut Txn<'_, '_>,
    tenant: &Tenant,
    records: &[IdentityRecord],
) -> Result<(), Error> {
    for record in records {
        match record {
            IdentityRecord::Patient(patient, record) => {
                patients::store_record(txn.overlay, tenant, patient, Some(record))?;
            }
            IdentityRecord::Hold(hold) => {
                patient_holds::insert(txn.overlay, tenant, hold)?;
            }
            IdentityRecord::Rejection {
                study,
                instance,
                record,
            } => {
                let study = ObjectScope::for_study(tenant, study.clone());
                rejections::store(txn.overlay, &study, instance, record);
            }
            IdentityRecord::Labels(study, record) => {
                let study = ObjectScope::for_study(tenant, study.clone());
                labels::store(txn.overlay, &study, record);
            }
            IdentityRecord::AcceptedConflict(id) => {
                conflicts::store_accepted(txn.overlay, tenant, *id)?;
            }
        }
    }
    Ok(())
}
