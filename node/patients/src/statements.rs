//! What has been said about a patient, and the rule that follows from it.
//!
//! A *statement* gives the demographics of an ID. It comes from a message, from a curator or, if there was
//! neither, from the first instance. An instance is *confirmed* if it agrees with a statement.
//!
//! # Invariants
//!
//! - A statement confirms nothing while the patient's current demographics are another person's,
//!   however many changes and merges have led there. Only an *identification* connects two such descriptions.
//! - The rule depends only on the stored records, so a recovery reproduces it.

use pacsvault_dicom::Demographics;
use pacsvault_model::{catalog::command::Attribute, study_view::PatientRule, wire::v1};

/// If more are made, the instances of the oldest ones open a conflict.
const STATEMENTS_MAX: usize = 24;
const IDENTIFICATIONS_MAX: usize = 8;
/// The number of characters to which a stored value is shortened. A valid name is not longer.
const VALUE_CHARS_MAX: usize = 200;

pub(crate) fn values(summary: Option<&v1::PatientSummary>) -> Demographics {
    summary.map(Demographics::from).unwrap_or_default()
}

/// Returns the demographics that the patient has now, before any merge.
pub(crate) fn current(details: &v1::PatientDetails) -> Option<Demographics> {
    Some(values(details.statements.last()?.values.as_ref()))
}

/// Returns whether the patient has only ever had the names of an unidentified patient.
pub(crate) fn is_unidentified(details: &v1::PatientDetails) -> bool {
    let mut statements = details.statements.iter();
    !details.statements.is_empty() && statements.all(|statement| statement.is_placeholder)
}

/// Makes `stated` the current statement.
pub(crate) fn add(details: &mut v1::PatientDetails, stated: &Demographics, is_placeholder: bool) {
    let statements = &mut details.statements;
    for statement in statements
        .iter_mut()
        .filter(|statement| !statement.is_placeholder)
    {
        // An incomplete statement would confirm several people.
        let mut earlier = values(statement.values.as_ref());
        if !earlier.compare(stated).is_other_person() {
            earlier.complete(stated);
            statement.values = Some(earlier.into());
        }
    }
    let new = v1::PatientStatement {
        values: Some(shorten(stated)),
        is_placeholder,
    };
    statements.retain(|statement| statement.values != new.values);
    statements.push(new);
    statements.drain(..statements.len().saturating_sub(STATEMENTS_MAX));
}

/// If `stated` returns to an earlier statement, removes the later ones that would otherwise still confirm
/// instances, such as the given name of a twin. A former family name is no mistake.
pub(crate) fn withdraw_since(details: &mut v1::PatientDetails, stated: &Demographics) {
    let mut is_later = false;
    details.statements.retain(|statement| {
        let comparison = values(statement.values.as_ref()).compare(stated);
        is_later |= comparison.agrees();
        !(is_later && comparison.is_contradiction())
            || comparison.is_new_family_name()
            || comparison.is_other_person()
    });
}

/// Records that `former` and `later` describe one person.
pub(crate) fn identify(
    list: &mut Vec<v1::Identification>,
    former: &Demographics,
    later: &Demographics,
    is_confirmation: bool,
) {
    list.push(v1::Identification {
        former: Some(shorten(former)),
        identified_as: Some(shorten(later)),
        is_confirmation,
    });
    list.drain(..list.len().saturating_sub(IDENTIFICATIONS_MAX));
}

/// An instance can have much longer values than DICOM allows.
fn shorten(demographics: &Demographics) -> v1::PatientSummary {
    let mut summary = v1::PatientSummary::from(demographics.clone());
    for value in [&mut summary.name, &mut summary.birth_date, &mut summary.sex] {
        *value = value.chars().take(VALUE_CHARS_MAX).collect();
    }
    summary
}

/// Returns the rule of the first patient in a chain of merges, unless that patient has none.
pub(crate) fn rule(chain: &[v1::PatientDetails]) -> Option<PatientRule> {
    let mut rule = PatientRule::default();
    for details in chain {
        overwrite(&mut rule.attributes, &to_attributes(&details.updated));
        overwrite(&mut rule.attributes, &to_attributes(&details.merged));
    }
    for statement in &chain.first()?.statements {
        let mut stated = values(statement.values.as_ref());
        let mut person = stated.clone();
        for (position, details) in chain.iter().enumerate() {
            for link in details
                .identifications
                .iter()
                .chain(&details.merge_identifications)
            {
                let former = values(link.former.as_ref());
                let later = values(link.identified_as.as_ref());
                let is_former = |other: &Demographics| !other.compare(&former).is_other_person();
                let applies = if is_former(&stated) {
                    // A curator can confirm the same instances again.
                    position == 0 || is_former(&person)
                } else {
                    // An update that replaced all of `former` says nothing about a third name.
                    let is_merge = details.merge_identifications.contains(link);
                    !link.is_confirmation
                        && is_former(&person)
                        && (is_merge || statement.is_placeholder || is_former(&later))
                };
                if applies {
                    person = later;
                }
            }
        }
        // Each modality makes up its own birth date for an unidentified patient.
        if statement.is_placeholder {
            stated.birth_date.clear();
        }
        if person
            .compare(&person.with(&rule.attributes))
            .is_other_person()
        {
            rule.unconfirmed.push(stated);
        } else {
            rule.confirmed.push(stated);
        }
    }
    // An instance that already has the resulting demographics shows the resulting patient.
    if !rule.attributes.is_empty()
        && let Some(current) = current(&chain[0])
    {
        rule.confirmed.push(current.with(&rule.attributes));
    }
    (rule != PatientRule::default()).then_some(rule)
}

/// Replaces or adds `values`. Unlike in the attributes of an instance, an empty value is kept,
/// because it clears an attribute when the rule is applied.
pub(crate) fn overwrite(attributes: &mut Vec<Attribute>, values: &[Attribute]) {
    attributes.retain(|attribute| values.iter().all(|value| value.tag != attribute.tag));
    attributes.extend_from_slice(values);
    attributes.sort_by_key(|attribute| attribute.tag);
}

pub(crate) fn to_attributes(messages: &[v1::Attribute]) -> Vec<Attribute> {
    messages.iter().cloned().map(Attribute::from).collect()
}
