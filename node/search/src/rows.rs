//! Rows of a study: what its instances say of it, put together.
//!
//! **Invariants.** Images of two patients in one study make two rows, each with its own series and counts: nobody is found under another's
//! name. Where instances of one patient contradict each other, most of them decide, and what only some of them know counts.

use std::collections::BTreeMap;

use pacsvault_dicom::{Patient, correction::correct};
use pacsvault_keys::{Error, Keyring};
use pacsvault_model::{
    catalog::{command::Attribute, query::SeriesGroup},
    ids::{Tenant, Uid},
};

/// Attributes by tag.
pub type Attributes = BTreeMap<u32, String>;

/// What was stored of one patient in one study.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct StudyRow {
    /// Of the study and its patient.
    pub attributes: Attributes,
    /// Its series.
    pub series: Vec<SeriesRow>,
}

/// One series.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct SeriesRow {
    /// Series Instance UID.
    pub uid: String,
    /// Of the series.
    pub attributes: Attributes,
    /// How many.
    pub instances: u64,
}

/// The rows of a study, in which `correction` counts for the instances that it is meant for.
///
/// # Errors
/// The keyring lacks a generation, or a record is not what was written.
pub fn rows(
    keyring: &Keyring,
    tenant: &Tenant,
    study: &Uid,
    mut groups: Vec<SeriesGroup>,
    correction: &[Attribute],
) -> Result<Vec<StudyRow>, Error> {
    groups.sort_by(|a, b| b.instances.cmp(&a.instances).then_with(|| a.series.cmp(&b.series)));
    let mut rows: Vec<(Option<Patient>, StudyRow)> = Vec::new();
    let mut shared: BTreeMap<&[u8], Vec<Attribute>> = BTreeMap::new();
    for group in &groups {
        for encrypted in [&group.of_study, &group.of_series] {
            if !shared.contains_key(&encrypted[..]) {
                shared.insert(encrypted, keyring.shared(tenant, study, encrypted)?);
            }
        }
        let mut of_study = shared[&group.of_study[..]].clone();
        correct(&mut of_study, correction);
        let patient = Patient::of(&of_study);
        let same =
            |(known, _): &(Option<Patient>, _)| !known.as_ref().zip(patient.as_ref()).is_some_and(|(a, b)| a.is_not(b));
        let at = place(&mut rows, same, || (patient.clone(), StudyRow::default()));
        let (known, row) = &mut rows[at];
        *known = known.take().or(patient);
        add(&mut row.attributes, &of_study);
        let uid = group.series.as_str();
        let new = || SeriesRow { uid: uid.to_owned(), ..SeriesRow::default() };
        let at = place(&mut row.series, |series| series.uid == uid, new);
        let series = &mut row.series[at];
        series.instances += group.instances;
        add(&mut series.attributes, &shared[&group.of_series[..]]);
    }
    Ok(rows.into_iter().map(|(_, row)| row).collect())
}

/// Where the first of `all` is that `is` right; a `new` one at the end, if there is none.
fn place<T>(all: &mut Vec<T>, is: impl Fn(&T) -> bool, new: impl FnOnce() -> T) -> usize {
    all.iter().position(is).unwrap_or_else(|| {
        all.push(new());
        all.len() - 1
    })
}

fn add(known: &mut Attributes, more: &[Attribute]) {
    for Attribute { tag, value } in more {
        known.entry(*tag).or_insert_with(|| value.clone());
    }
}
