//! The demographics that merges and updates have attributed to one patient.
//!
//! A rule relabels every instance that has the patient's ID, including one for which the ID was
//! mistyped. Comparing an instance with these demographics reveals that it is of another person.

use pacsvault_dicom::Demographics;
use pacsvault_model::wire::v1;

use crate::registry::to_demographics;

/// The demographics that are known to describe one patient, oldest first.
#[derive(Default)]
pub(crate) struct KnownDemographics(Vec<Demographics>);

impl KnownDemographics {
    pub fn of(details: &v1::PatientDetails) -> Self {
        Self(details.known.iter().map(to_demographics).collect())
    }

    /// Returns whether an entry agrees with `received`.
    ///
    /// An empty value agrees with everything, so an entry is ignored if a more complete version of
    /// it has a value that can be compared with `received`.
    pub fn includes(&self, received: &Demographics) -> bool {
        let is_superseded = |entry: &Demographics| {
            self.0.iter().any(|other| {
                let adds = |field: fn(&Demographics) -> &String| {
                    field(entry).is_empty()
                        && !field(other).is_empty()
                        && !field(received).is_empty()
                };
                !other.conflicts_with(entry)
                    && (adds(|person| &person.name) || adds(|person| &person.birth_date))
            })
        };
        self.0
            .iter()
            .any(|entry| !entry.conflicts_with(received) && !is_superseded(entry))
    }

    /// Returns the most recent entry that conflicts with `received`.
    pub fn latest_conflict(&self, received: &Demographics) -> Option<&Demographics> {
        self.0.iter().rfind(|entry| entry.conflicts_with(received))
    }

    /// Returns whether both the name and the birth date in `received` differ from all entries that
    /// have these values.
    pub fn is_other_person(&self, received: &Demographics) -> bool {
        let mut complete = self
            .0
            .iter()
            .filter(|entry| !entry.name.is_empty() && !entry.birth_date.is_empty())
            .peekable();
        complete.peek().is_some()
            && complete.all(|entry| are_different_people(entry, received))
            && !self.includes(received)
    }
}

/// A name can change and a birth date can be mistyped, but if both differ, they probably describe
/// two people.
pub(crate) fn are_different_people(left: &Demographics, right: &Demographics) -> bool {
    left.has_other_name(right) && left.has_other_birth_date(right)
}
