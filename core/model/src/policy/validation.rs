//! The checks of names and subjects that all parts of the access policy share.

use crate::{
    encoding::{InvalidField, Parsed},
    ids::NodeName,
    origin::ON_BEHALF_OF_BYTES_MAX,
};

/// Returns the `KIND` part of a `KIND/NAME` subject, or an empty string if there is no slash.
pub fn subject_kind(subject: &str) -> &str {
    subject.split_once('/').map_or("", |(kind, _)| kind)
}

/// Checks that `condition` is true. If it is false, returns an error for `field` with the message
/// that `rule` produces.
pub(super) fn ensure(condition: bool, field: &str, rule: impl FnOnce() -> String) -> Parsed<()> {
    if condition {
        Ok(())
    } else {
        Err(InvalidField::new(field, rule()))
    }
}

/// Checks that `subject` has the form `KIND/NAME`, where `KIND` is one of `kinds`.
///
/// # Errors
///
/// Returns an error for `field` if the kind is not in `kinds`, or if the subject is too long or
/// contains control characters.
pub fn check_subject(field: &str, subject: &str, kinds: &[&str]) -> Parsed<()> {
    let is_well_formed =
        subject.len() <= ON_BEHALF_OF_BYTES_MAX && !subject.contains(char::is_control);
    let rule = || {
        format!(
            "invalid subject {subject:?}: expected KIND/NAME, where KIND is one of {}",
            kinds.join(", ")
        )
    };
    ensure(
        is_well_formed && kinds.contains(&subject_kind(subject)),
        field,
        rule,
    )
}

/// Checks the name of a legal hold or retention rule.
///
/// # Errors
///
/// Returns an error for `field` if the name is not a lowercase DNS label.
pub fn check_label(field: &str, name: &str) -> Parsed<()> {
    let rule =
        || format!("invalid name {name:?}: use 1 to 63 lowercase letters, digits or hyphens");
    ensure(name.parse::<NodeName>().is_ok(), field, rule)
}
