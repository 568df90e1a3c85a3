//! The labels of studies, which group them for searches, exports and forwarding.
//!
//! # Invariants
//!
//! - A study has at most [`STUDY_LABELS_MAX`] labels. A study without labels has no row.
//! - Deleting a study keeps its labels, so that a restored study has them again. Erasure removes
//!   them.
//! - A label changes no version, so legal holds and retention dates do not restrict it.

use std::collections::BTreeSet;

use pacsvault_model::{
    catalog::{Error, Outcome, Rejection, View},
    ids::{ObjectScope, StudyLabel},
    wire::{encode_framed, v1},
};

use crate::{
    audit::AuditEvent,
    context::CommandError,
    feed, objects,
    overlay::Overlay,
    studies,
    tables::{Table, read_message},
    txn::Txn,
};

/// The most labels that one study can have. Every search result of the study contains them.
pub const STUDY_LABELS_MAX: usize = 32;

/// Returns the labels of `study` in alphabetical order.
pub fn of_study(view: &dyn View, study: &ObjectScope) -> Result<Vec<String>, Error> {
    let record: Option<v1::LabelsRecord> = read_message(view, &Table::Labels.scope_key(study))?;
    Ok(record.unwrap_or_default().labels)
}

/// Adds or removes a label. A repetition has no effect.
pub(crate) fn set(
    txn: &mut Txn<'_, '_>,
    study: &ObjectScope,
    label: &StudyLabel,
    is_present: bool,
) -> Result<Outcome, CommandError> {
    let mut labels = BTreeSet::from_iter(of_study(txn.overlay, study)?);
    let was_present = labels.contains(label.as_str());
    // A label can be removed from a deleted study. Otherwise, a mistyped UID must be reported.
    if study.study().is_none() || (!was_present && objects::object_count(txn.overlay, study)? == 0)
    {
        return Err(Rejection::NotFound(format!("study {study}")).into());
    }
    if is_present == was_present {
        return Ok(Outcome::Done);
    }
    if is_present && labels.len() >= STUDY_LABELS_MAX {
        return Err(Rejection::NotAllowed(format!(
            "cannot label {study}: it already has {STUDY_LABELS_MAX} labels; remove one first"
        ))
        .into());
    }
    let action = if is_present {
        labels.insert(label.to_string());
        "label"
    } else {
        labels.remove(label.as_str());
        "unlabel"
    };
    let labels = Vec::from_iter(labels);
    store(txn.overlay, study, &v1::LabelsRecord { labels });
    txn.record(AuditEvent::new(action, Some(study.clone()), label.as_str()));
    studies::reindex(txn.overlay, txn.context, study)?;
    feed::record_study(txn, study, v1::FeedEventType::Labeled)?;
    Ok(Outcome::Done)
}

/// Replaces the labels of `study`.
pub(crate) fn store(overlay: &mut Overlay<'_>, study: &ObjectScope, record: &v1::LabelsRecord) {
    let key = Table::Labels.scope_key(study);
    if record.labels.is_empty() {
        overlay.delete(key);
    } else {
        overlay.put(key, encode_framed(record));
    }
}

/// Removes the labels of an erased study.
pub(crate) fn erase_study(overlay: &mut Overlay<'_>, study: &ObjectScope) -> Result<(), Error> {
    // Deleting a row that does not exist would still change the state digest.
    if !of_study(overlay, study)?.is_empty() {
        overlay.delete(Table::Labels.scope_key(study));
    }
    Ok(())
}
