//! Evaluates the age, modality and label conditions of the rules that move studies to the cold
//! tier. The idle period is evaluated in [`tiering`](crate::tiering), which tracks the last use.
//!
//! The Study Date and the modalities are encrypted. They are therefore taken from the study's
//! assessment (see [`retention`]), which any node with the keyring proposes. The leader needs no
//! keys, and every replica reaches the same result.
//!
//! # Invariants
//!
//! - A study that has never been assessed, or is queued for assessment, meets no condition on its
//!   age or modality.
//! - An assessment lists only the modalities that a rule named at that time. An assessment that
//!   predates a rule can therefore delay a match, but cannot cause one.

use pacsvault_model::{
    catalog::{Error, View},
    ids::{LogIndex, ObjectScope, Tenant, WallMillis},
    policy::Policy,
    wire::v1,
};

use crate::{labels, retention};

/// Returns whether `rule` has a condition on the age or the modality of a study.
pub fn needs_assessment(rule: &v1::ColdRule) -> bool {
    rule.older_than_s.is_some() || !rule.modalities.is_empty()
}

/// Returns the first study for which a rule cannot be evaluated because the study is queued for
/// assessment, with the index of the entry that queued it.
pub fn first_unassessed(
    view: &dyn View,
    policy: &Policy,
) -> Result<Option<(ObjectScope, LogIndex)>, Error> {
    for settings in &policy.message().tenants {
        if settings.cold_rules.iter().any(needs_assessment)
            && let Ok(tenant) = settings.name.parse::<Tenant>()
        {
            for queue in [retention::DueQueue::Changes, retention::DueQueue::Rescan] {
                if let Some(first) = queue.read(view, Some(&tenant), None, 1)?.pop() {
                    return Ok(Some(first));
                }
            }
        }
    }
    Ok(None)
}

/// Returns whether `study` meets all conditions of `rule` other than the idle period.
pub(crate) fn selects(
    view: &dyn View,
    rule: &v1::ColdRule,
    study: &ObjectScope,
    now: WallMillis,
) -> Result<bool, Error> {
    if !rule.labels.is_empty() && !intersects(&rule.labels, &labels::of_study(view, study)?) {
        return Ok(false);
    }
    if !needs_assessment(rule) {
        return Ok(true);
    }
    let assessment = retention::retention(view, study)?;
    if assessment.dated_millis == 0 || retention::is_pending(view, study)? {
        return Ok(false);
    }
    let age_s = now.0.saturating_sub(assessment.dated_millis) / 1_000;
    let is_old = age_s >= u64::from(rule.older_than_s.unwrap_or(0));
    let has_modality =
        rule.modalities.is_empty() || intersects(&rule.modalities, &assessment.cold_modalities);
    Ok(is_old && has_modality)
}

/// Returns whether the rules of a tenant name a modality in `new` that they do not name in `old`.
/// The studies must then be assessed again.
pub(crate) fn names_new_modality(old: &Policy, new: &Policy) -> bool {
    new.message().tenants.iter().any(|tenant| {
        !new.cold_modalities(&tenant.name)
            .is_subset(&old.cold_modalities(&tenant.name))
    })
}

fn intersects(left: &[String], right: &[String]) -> bool {
    left.iter().any(|value| right.contains(value))
}
