//! Procedures that put images under the right patient and study. None of them modifies or deletes a
//! stored file, and all of them are safe to repeat after an interruption.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`correction`] | Stores the correction of a study |
//! | [`rejection`] | Hides instances, and makes them visible again |
//! | [`relocation`] | Moves instances to another study, and splits a study |

mod copies;
pub mod correction;
pub mod rejection;
pub mod relocation;
mod rewrite;
mod selection;

use std::ops::Deref;

use pacsvault_dicom::Patient;
use pacsvault_model::ids::Tenant;
use pacsvault_ports::peer::{Class, ErrorCode, RequestError};

pub use selection::{Instance, Selection, SeriesSummary, StudyContents};

use crate::storage::Archive;

/// The studies of one tenant.
#[derive(Clone, Copy)]
pub struct TenantArchive<'a> {
    pub archive: &'a Archive,
    pub tenant: &'a Tenant,
}

impl Deref for TenantArchive<'_> {
    type Target = Archive;

    fn deref(&self) -> &Archive {
        self.archive
    }
}

/// Returns whether `patients` have several identities, or clearly describe several people.
fn are_several_people(patients: &[Patient]) -> bool {
    let is_other_person = |left: &Patient, right: &Patient| {
        if left.id == right.id && left.has_id() {
            left.demographics
                .compare(&right.demographics)
                .is_other_person()
        } else {
            left.differs_from(right)
        }
    };
    patients
        .iter()
        .any(|left| patients.iter().any(|right| is_other_person(left, right)))
}

fn rejected(code: ErrorCode, message: impl Into<String>) -> RequestError {
    RequestError::new(Class::Reject, code, message.into())
}

fn not_found(message: String) -> RequestError {
    RequestError::new(Class::NotFound, ErrorCode::NotFound, message)
}
