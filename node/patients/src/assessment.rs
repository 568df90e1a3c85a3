//! Computes the part of a study's assessment that concerns its patients.

use std::collections::BTreeSet;

use pacsvault_model::{
    catalog::retention::Pseudonym,
    wire::{copy_bytes, v1},
};

use crate::{Error, conflicts, study::Study};

/// Returns `dates`, together with the conflicts of `study` and the pseudonyms of its current and
/// former patients.
///
/// # Errors
///
/// Fails if the catalog cannot be read or a key is missing.
pub fn with_patients(study: &Study<'_>, dates: v1::Retention) -> Result<v1::Retention, Error> {
    let patients = study.pseudonyms(&study.identifying_attributes()?)?;
    let former = &study.pseudonyms(&study.all_attributes()?)? - &patients;
    let encode = |patients: BTreeSet<Pseudonym>| {
        Vec::from_iter(patients.iter().map(|patient| copy_bytes(patient)))
    };
    Ok(v1::Retention {
        patients: encode(patients),
        former: encode(former),
        conflicts: conflicts::find(study)?,
        ..dates
    })
}
