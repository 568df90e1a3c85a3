//! Compares instances with the patient to whom a plan assigns them.

use std::collections::BTreeSet;

use pacsvault_dicom::{Agreement, Demographics};

/// The values in which instances differ from their new patient.
#[derive(Default)]
pub struct Assignment {
    /// One warning for each value.
    pub differences: BTreeSet<String>,
    /// Whether the plan needs an override.
    pub is_contradiction: bool,
}

impl Assignment {
    /// `statements` describe the new patient. The last one is current, and an instance may agree with any.
    pub fn new(
        received: impl IntoIterator<Item = Demographics>,
        statements: &[Demographics],
    ) -> Self {
        let mut assignment = Self::default();
        let Some(current) = statements.last() else {
            return assignment;
        };
        for own in received {
            let comparison = own.compare(current);
            assignment.is_contradiction |= comparison.is_contradiction()
                && !statements
                    .iter()
                    .any(|earlier| own.compare(earlier).agrees());
            for (field, agreement, old, new) in [
                ("name", comparison.name, &own.name, &current.name),
                (
                    "birth date",
                    comparison.birth_date,
                    &own.birth_date,
                    &current.birth_date,
                ),
                ("sex", comparison.sex, &own.sex, &current.sex),
            ] {
                if agreement >= Agreement::Variant {
                    let text =
                        format!("the {field} is {old} in the images, but {new} for the patient");
                    assignment.differences.insert(text);
                }
            }
        }
        assignment
    }
}
