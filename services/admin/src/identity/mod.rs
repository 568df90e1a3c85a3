//! Procedures that put images under the right patient and study. None of them modifies or deletes a
//! stored file, and all of them are safe to repeat after an interruption.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`correction`] | Completes a correction that assigns a study to another patient |
//! | [`rejection`] | Hides instances, and makes them visible again |
//! | [`relocation`] | Moves instances to another study, and splits a study |

mod copies;
pub mod correction;
pub mod rejection;
pub mod relocation;
mod rewrite;
mod selection;

use pacsvault_client::dicom::{Demographics, Patient};
use pacsvault_model::wire::v1;
use pacsvault_ports::peer::{Class, ErrorCode, RequestError};

pub use selection::{Selection, SeriesSummary};

/// Returns the demographics in `summary`.
pub fn demographics_of(summary: &v1::PatientSummary) -> Demographics {
    Demographics {
        name: summary.name.clone(),
        birth_date: summary.birth_date.clone(),
        sex: summary.sex.clone(),
    }
}

/// Returns whether both the name and the birth date differ. A difference in only one of them is
/// usually a typing error or a change of name.
pub fn describe_different_people(left: &Demographics, right: &Demographics) -> bool {
    left.has_other_name(right) && left.has_other_birth_date(right)
}

/// Returns whether `patients` have several identities, or clearly describe several people.
fn are_several_people(patients: &[Patient]) -> bool {
    let is_other_person = |left: &Patient, right: &Patient| {
        if left.id == right.id && left.has_id() {
            describe_different_people(&left.demographics, &right.demographics)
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
