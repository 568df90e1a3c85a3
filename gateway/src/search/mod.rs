//! Runs the searches of C-FIND, C-MOVE, C-GET and QIDO-RS, page by page.
//!
//! The search database does not contain the instances in the store-and-forward queue. If one of them
//! matches, the rows of its study are computed here from both the queued and the stored instances.
//! Those rows come first, and replace the rows that the database returns for that study.

mod rows;

use std::collections::{BTreeMap, BTreeSet};

use pacsvault_client::Client;
use pacsvault_coordinator::queue::QueuedInstance;
use pacsvault_dicom::{
    attribute_value, patient_label,
    query::{Condition, parse_conditions},
    tags,
};
use pacsvault_model::{catalog::CommittedVersion, ids::Uid, study_view::StudyView};
use pacsvault_net::budget::{self, Reservation};
use pacsvault_ports::peer::{ErrorCode, Find, FindLevel, ListScope, RequestError};

use self::rows::{Row, matching_rows};
use crate::{listing, queued};

/// A search in progress.
pub struct Search<'a> {
    client: &'a Client,
    /// The request for the next page of the database, or `None` after the last one.
    query: Option<Find>,
    allows_fallback: bool,
    overlay: Overlay,
    /// Covers the rows of `overlay`.
    memory: Reservation,
}

/// Combines the rows of queued instances with the pages of the database.
#[derive(Default)]
struct Overlay {
    /// The rows that precede the first page.
    leading_rows: Vec<Row>,
    /// The studies that `leading_rows` describe.
    studies: BTreeSet<String>,
    /// The rows of a patient-level search. Those that the database lacks follow its last page.
    patients: BTreeMap<String, Row>,
    /// The number of combined rows that remain to be skipped.
    skip_rows: u64,
}

impl<'a> Search<'a> {
    /// Starts a search, and finds the queued instances that match it.
    pub async fn start(client: &'a Client, mut query: Find) -> Result<Self, RequestError> {
        let mut search = Self {
            client,
            query: None,
            allows_fallback: true,
            overlay: Overlay::default(),
            memory: Reservation::empty(),
        };
        // The node reports an invalid key.
        if queued::is_relevant(client)
            && let Ok(conditions) = parse_conditions(&query.filters, query.fuzzy)
        {
            Box::pin(search.match_queue(&query, &conditions)).await?;
        }
        if !search.overlay.studies.is_empty() {
            search.overlay.skip_rows = std::mem::take(&mut query.skip_rows);
        }
        search.query = Some(query);
        Ok(search)
    }

    /// Makes the search use [`listing::search_without_fallback`].
    pub fn disable_fallback(&mut self) {
        self.allows_fallback = false;
    }

    /// Returns whether the last page has not been returned yet.
    pub fn has_more(&self) -> bool {
        self.query.is_some()
    }

    /// Returns the next rows and their reservation. A page can be empty, or longer than requested.
    pub async fn next_page(&mut self) -> Result<(Vec<Row>, Reservation), RequestError> {
        let Some(query) = self.query.take() else {
            return Ok((Vec::new(), Reservation::empty()));
        };
        let (page, memory) = if self.allows_fallback {
            listing::search(self.client, query.clone()).await?
        } else {
            listing::search_without_fallback(self.client, query.clone()).await?
        };
        let is_last = page.next_page_token.is_empty();
        if !is_last {
            self.query = Some(Find {
                page_token: page.next_page_token,
                // The page token accounts for any rows that the database has yet to skip.
                skip_rows: 0,
                ..query
            });
        }
        Ok((self.overlay.apply(page.rows, is_last), memory))
    }

    async fn match_queue(
        &mut self,
        query: &Find,
        conditions: &[Condition],
    ) -> Result<(), RequestError> {
        let only_study = attribute_value(&query.filters, tags::STUDY_INSTANCE_UID);
        let only_study: Option<Uid> = only_study.parse().ok();
        let (instances, _memory) =
            match queued::list(self.client, &query.tenant, only_study.as_ref()).await {
                // A large queue must not prevent the search for stored studies.
                Err(error) if only_study.is_none() && is_out_of_memory(&error) => {
                    tracing::warn!(%error, "omitted the store-and-forward queue from a search");
                    return Ok(());
                }
                result => result?,
            };
        for (study, instances) in newest_studies_first(instances) {
            let rows = study_rows(self.client, query, conditions, &study, instances).await?;
            self.memory.grow_by(listing::rows_bytes(&rows)).await?;
            self.overlay.add(query.level, &study, rows);
        }
        Ok(())
    }
}

impl Overlay {
    fn add(&mut self, level: FindLevel, study: &Uid, rows: Vec<Row>) {
        for row in rows {
            if level == FindLevel::Patient {
                self.patients.entry(patient_label(&row)).or_insert(row);
            } else {
                self.studies.insert(study.to_string());
                self.leading_rows.push(row);
            }
        }
    }

    fn apply(&mut self, page: Vec<Row>, is_last: bool) -> Vec<Row> {
        if self.studies.is_empty() && self.patients.is_empty() {
            return page;
        }
        let mut rows = std::mem::take(&mut self.leading_rows);
        for row in page {
            self.patients.remove(&patient_label(&row));
            if !self
                .studies
                .contains(attribute_value(&row, tags::STUDY_INSTANCE_UID))
            {
                rows.push(row);
            }
        }
        if is_last {
            rows.extend(std::mem::take(&mut self.patients).into_values());
        }
        let skipped = usize::try_from(self.skip_rows)
            .unwrap_or(usize::MAX)
            .min(rows.len());
        self.skip_rows -= skipped as u64;
        rows.split_off(skipped)
    }
}

/// Returns whether one of `rows` belongs to a study that awaits review.
pub fn has_open_conflict(rows: &[Row]) -> bool {
    rows.iter()
        .any(|row| !attribute_value(row, tags::OPEN_CONFLICTS).is_empty())
}

fn is_out_of_memory(error: &RequestError) -> bool {
    matches!(
        error.code,
        ErrorCode::Overloaded | ErrorCode::ObjectTooLarge
    )
}

/// Groups instances by study, in descending order of the time at which each study began to arrive.
fn newest_studies_first(instances: Vec<QueuedInstance>) -> Vec<(Uid, Vec<QueuedInstance>)> {
    let mut studies: BTreeMap<Uid, Vec<QueuedInstance>> = BTreeMap::new();
    for instance in instances {
        if let Some(study) = instance.key.study().cloned() {
            studies.entry(study).or_default().push(instance);
        }
    }
    let mut studies = Vec::from_iter(studies);
    studies.sort_by_cached_key(|(_, instances)| instances.iter().map(|instance| instance.id).min());
    studies.reverse();
    studies
}

/// Returns the matching rows of a study, or no rows if none of its queued `instances` matches.
async fn study_rows(
    client: &Client,
    query: &Find,
    conditions: &[Condition],
    study: &Uid,
    instances: Vec<QueuedInstance>,
) -> Result<Vec<Row>, RequestError> {
    let tenant = &query.tenant;
    let records = Vec::from_iter(instances.into_iter().map(queued::provisional_record));
    let _memory = budget::reserve(listing::memory_bytes(&records)).await?;
    let patients = queued::patients(&records, study);
    let mut view = listing::study_view(client, tenant, study, patients.clone()).await?;
    if matching_rows(present(&records, &view), query.level, conditions).is_empty() {
        return Ok(Vec::new());
    }
    let scope = ListScope::Study(study.clone());
    let mut versions = listing::recent_instances(client, tenant, scope).await?;
    if !versions.is_empty() {
        view = listing::study_view(client, tenant, study, patients).await?;
    }
    queued::merge(&mut versions, records);
    // The first instance determines the attributes of a row, and stored instances take precedence.
    versions.sort_by_key(queued::is_queued);
    Ok(matching_rows(
        present(&versions, &view),
        query.level,
        conditions,
    ))
}

/// Returns the outgoing attributes of the visible instances.
fn present(versions: &[CommittedVersion], view: &StudyView) -> Vec<Row> {
    versions
        .iter()
        .filter(|version| version.details.is_some() && !view.hides(version))
        .map(|version| view.attributes(version.attributes()))
        .collect()
}

#[cfg(test)]
mod tests {
    use pacsvault_model::catalog::command::Attribute;

    use super::*;

    fn rows(tag: u32, values: &[&str]) -> Vec<Row> {
        let to_row = |value: &&str| {
            vec![Attribute {
                tag,
                value: (*value).to_owned(),
            }]
        };
        values.iter().map(to_row).collect()
    }

    #[test]
    fn offset_counts_a_partly_queued_study_once() {
        let studies = |values: &[&str]| rows(tags::STUDY_INSTANCE_UID, values);
        let expected = studies(&["1.2", "1.1", "1.3"]);
        for offset in 0..=expected.len() {
            let mut overlay = Overlay {
                skip_rows: offset as u64,
                ..Overlay::default()
            };
            overlay.add(
                FindLevel::Study,
                &"1.2".parse().expect("a UID"),
                studies(&["1.2"]),
            );
            let mut found = overlay.apply(studies(&["1.1"]), false);
            found.extend(overlay.apply(studies(&["1.2", "1.3"]), true));
            assert_eq!(found, expected[offset..]);
        }
    }

    #[test]
    fn known_patient_is_not_repeated() {
        let patients = |values: &[&str]| rows(tags::PATIENT_ID, values);
        let mut overlay = Overlay::default();
        overlay.add(
            FindLevel::Patient,
            &"1.2".parse().expect("a UID"),
            patients(&["B", "C"]),
        );
        assert_eq!(overlay.apply(patients(&["A"]), false), patients(&["A"]));
        assert_eq!(overlay.apply(patients(&["B"]), true), patients(&["B", "C"]));
    }
}
