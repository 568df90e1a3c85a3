//! Decides which events a route delivers.
//!
//! The conditions that need a request to the cluster are evaluated in each attempt, not when the
//! event is queued. An unreadable study therefore cannot stall the feed, and removing a label
//! cancels a delivery that is still being retried.

use std::collections::BTreeSet;

use pacsvault_client::feed::{Event, EventKind};
use pacsvault_model::ids::StudyLabel;

use crate::{error::DeliveryError, study::Study};

/// An event must satisfy every list that is not empty, by matching one of its values.
pub(crate) struct Filter {
    pub events: Vec<EventKind>,
    pub modalities: Vec<String>,
    pub calling_ae_titles: Vec<String>,
    pub labels: BTreeSet<StudyLabel>,
    pub include_imported: bool,
}

impl Filter {
    /// Evaluates the conditions that depend only on the event.
    pub fn accepts_event(&self, event: &Event) -> bool {
        // A later change to an imported study, such as a new label, is not part of the import.
        let is_arrival = matches!(event.kind, EventKind::Stored | EventKind::StudyStable);
        let is_import = event.imported && is_arrival;
        self.events.contains(&event.kind) && (self.include_imported || !is_import)
    }

    /// Evaluates the other conditions. A removal always passes, because the data that the
    /// conditions examine is gone, and the destination may have a copy.
    pub async fn accepts_study(&self, study: &Study<'_>) -> Result<bool, DeliveryError> {
        if is_removal(study.event.kind) {
            return Ok(true);
        }
        if !self.labels.is_empty() && self.labels.is_disjoint(&study.labels().await?) {
            return Ok(false);
        }
        if !self.calling_ae_titles.is_empty() && !study.has_sender(&self.calling_ae_titles).await? {
            return Ok(false);
        }
        Ok(self.modalities.is_empty() || study.has_modality(&self.modalities).await?)
    }
}

pub(crate) fn is_removal(kind: EventKind) -> bool {
    match kind {
        EventKind::Rejected | EventKind::Deleted | EventKind::Erased => true,
        EventKind::Stored
        | EventKind::StudyStable
        | EventKind::Corrected
        | EventKind::Restored
        | EventKind::Labeled => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::tests::event;

    #[test]
    fn imports_are_ignored_unless_requested() {
        for (kind, include_imported, expected) in [
            (EventKind::Stored, false, false),
            (EventKind::StudyStable, false, false),
            (EventKind::StudyStable, true, true),
            (EventKind::Labeled, false, true),
        ] {
            let filter = Filter {
                events: vec![kind],
                modalities: Vec::new(),
                calling_ae_titles: Vec::new(),
                labels: BTreeSet::new(),
                include_imported,
            };
            let event = Event {
                kind,
                imported: true,
                ..event(1, "1.1")
            };
            assert_eq!(filter.accepts_event(&event), expected, "{}", kind.name());
        }
    }
}
