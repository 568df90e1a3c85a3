//! Finds the studies that a health record system names.
//!
//! That system presents the result in the chart of one patient, where the user does not expect to
//! have to check the identity. A doubtful result is therefore an error, and not a list of choices.
//!
//! # Invariants
//!
//! - Identifiers are compared exactly. An ID never matches a patient of another issuer, and an ID
//!   without an issuer never matches a patient who has one.
//! - All returned studies have the same ID and issuer. A study whose patient is disputed is withheld,
//!   unless the request has its name and birth date. The other studies are not affected.
//! - A study that also contains another patient is withheld, because its UID retrieves both.
//! - Error messages contain no attribute values.

use std::collections::BTreeSet;

use axum::http::StatusCode;
use chrono::{NaiveDate, NaiveTime};
use futures::{StreamExt, TryStreamExt, stream};
use pacsvault_client::{Attribute, FindLevel};
use pacsvault_dicom::{
    Demographics, Patient, PatientId, attribute_value,
    date_time::{parse_date, parse_time},
    query::add_default_issuer,
    tags,
};
use pacsvault_imaging::open::listing::disputed_instances;
use pacsvault_model::{ids::Uid, study_view::REVIEW_NOTICE};
use pacsvault_ports::peer::RequestError;

use crate::{
    dicomweb::response::{HttpError, bad_request},
    gateway::Gateway,
    search::{Search, has_open_conflict},
};
use pacsvault_ports::peer::Find;

const STUDIES_MAX: usize = 2_000;
const SERIES_MAX: usize = 10_000;
/// The number of studies whose disputes are requested at the same time.
const CONCURRENT_REQUESTS: usize = 8;
const VALUE_BYTES_MAX: usize = 256;

/// A search result.
pub type Row = Vec<Attribute>;

/// A value that DICOM matching treats literally: it is not empty, a wildcard or a list.
#[derive(Clone)]
pub struct Literal(String);

impl Literal {
    pub fn parse(parameter: &str, value: &str) -> Result<Self, HttpError> {
        // Spaces are not trimmed, because an unescaped `+` in an identifier is decoded as a space.
        let is_valid = (1..=VALUE_BYTES_MAX).contains(&value.len())
            && value.trim() == value
            && !value.contains(['*', '?', '\\', char::REPLACEMENT_CHARACTER])
            && !value.contains(char::is_control);
        if !is_valid {
            return Err(bad_request(format!(
                "invalid {parameter}: expected 1 to {VALUE_BYTES_MAX} bytes of UTF-8 text without \
                 wildcards, backslashes or surrounding spaces"
            )));
        }
        Ok(Self(value.to_owned()))
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// The patient whom a request names.
pub struct PatientKey {
    pub id: Literal,
    /// An empty issuer selects the patient who has none. So does `None`, but the request then fails
    /// if a matching study has an issuer.
    pub issuer: Option<String>,
}

/// The conditions that a study must all meet. An empty field is not a condition.
#[derive(Default)]
pub struct Selector {
    pub patient: Option<PatientKey>,
    pub demographics: Demographics,
    pub study_uids: Vec<Literal>,
    pub accession_numbers: Vec<Literal>,
}

/// The studies of one patient.
pub struct Selection {
    /// One row for each study, newest first.
    pub studies: Vec<Row>,
    /// The number of matching studies that were omitted because their patient is uncertain.
    withheld_count: usize,
}

impl Selector {
    /// Returns the search keys. They omit the issuer, because DICOM cannot match an empty value.
    pub fn filters(&self) -> Vec<Attribute> {
        self.keys()
            .map(|(tag, values)| list_filter(tag, values.iter().map(Literal::as_str)))
            .collect()
    }

    /// Finds the studies.
    ///
    /// # Errors
    ///
    /// Returns 409 (Conflict) if they may belong to several people, or if all of them are withheld.
    pub async fn select(&self, gateway: &Gateway) -> Result<Selection, HttpError> {
        let mut filters = self.filters();
        add_default_issuer(&mut filters, "*");
        let rows = search(gateway, FindLevel::Study, filters, STUDIES_MAX).await?;
        let rows = self.exact_matches(rows)?;
        let mut disputed = BTreeSet::new();
        if self.patient.is_some() || rows.len() > 1 {
            disputed = disputed_studies(gateway, &rows).await?;
        }
        let mut selection = self.identify(rows, &disputed)?;
        if !selection.studies.is_empty() {
            // A study has one row for each of its patients, and the keys may have matched only one.
            let filters = uid_filters(&selection.studies);
            let parts = search(gateway, FindLevel::Study, filters, STUDIES_MAX).await?;
            selection.withhold_mixed_studies(&parts);
        }
        match selection.warning() {
            Some(warning) if selection.studies.is_empty() => Err(conflict(warning)),
            _ => Ok(selection),
        }
    }

    fn keys(&self) -> impl Iterator<Item = (u32, &[Literal])> {
        let patient = self.patient.as_ref();
        let patient_ids = patient.map(|patient| std::slice::from_ref(&patient.id));
        let keys = [
            (tags::PATIENT_ID, patient_ids.unwrap_or_default()),
            (tags::STUDY_INSTANCE_UID, self.study_uids.as_slice()),
            (tags::ACCESSION_NUMBER, self.accession_numbers.as_slice()),
        ];
        keys.into_iter().filter(|(_, values)| !values.is_empty())
    }

    /// Reduces search results to the exact matches.
    fn exact_matches(&self, mut rows: Vec<Row>) -> Result<Vec<Row>, HttpError> {
        for (tag, values) in self.keys() {
            rows.retain(|row| {
                values
                    .iter()
                    .any(|value| value.0 == attribute_value(row, tag))
            });
        }
        if let Some(patient) = &self.patient {
            let issuer = patient.issuer.as_deref().unwrap_or_default();
            let has_issuer = |row: &Row| attribute_value(row, tags::ISSUER_OF_PATIENT_ID) == issuer;
            if patient.issuer.is_none() && !rows.iter().all(has_issuer) {
                return Err(conflict(
                    "the patient ID is ambiguous without its issuer; configure the health record \
                     system to send the issuer",
                ));
            }
            rows.retain(has_issuer);
        }
        Ok(rows)
    }

    /// Selects the rows that are known to show the requested patient.
    fn identify(
        &self,
        mut rows: Vec<Row>,
        disputed: &BTreeSet<String>,
    ) -> Result<Selection, HttpError> {
        let matching_count = rows.len();
        let is_disputed = |row: &Row| disputed.contains(study_uid(row));
        let is_confirmed = |row: &Row| self.confirms(&Demographics::from_attributes(row));
        let confirmed_ids = BTreeSet::from_iter(
            rows.iter()
                .filter(|row| !is_disputed(row) && is_confirmed(row))
                .map(|row| PatientId::from_attributes(row)),
        );
        let is_complete = self.demographics.person_key().is_some();
        rows.retain(|row| {
            if is_disputed(row) {
                is_complete && is_confirmed(row)
            } else {
                confirmed_ids.contains(&PatientId::from_attributes(row))
            }
        });
        if !have_one_id(&rows) {
            return Err(conflict(
                "the matching images may belong to more than one patient; search for the study in \
                 the web application, and report the conflict to the PACS administrator",
            ));
        }
        rows.sort_by_cached_key(|row| (study_start(row), study_uid(row).to_owned()));
        rows.reverse();
        Ok(Selection {
            withheld_count: matching_count - rows.len(),
            studies: rows,
        })
    }

    /// Returns whether a study has the name and the birth date that the request states, if any.
    fn confirms(&self, stored: &Demographics) -> bool {
        let expected = &self.demographics;
        (expected.name.is_empty() || stored.has_name())
            && (expected.birth_date.is_empty() || !stored.birth_date.is_empty())
            && !expected.compare(stored).is_contradiction()
    }
}

impl Selection {
    /// Returns the text that must accompany an incomplete selection.
    pub fn warning(&self) -> Option<String> {
        let subject = match self.withheld_count {
            0 => return None,
            1 => "1 study is withheld because it".to_owned(),
            count => format!("{count} studies are withheld because they"),
        };
        Some(format!(
            "{subject} may contain images of another patient; contact the PACS administrator"
        ))
    }

    /// Returns all texts that must accompany the selection.
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::from_iter(self.warning());
        if has_open_conflict(&self.studies) {
            warnings.push(REVIEW_NOTICE.to_owned());
        }
        warnings
    }

    /// Keeps the studies that have exactly one row in `parts`, with an unchanged patient.
    fn withhold_mixed_studies(&mut self, parts: &[Row]) {
        let uids = Vec::from_iter(parts.iter().map(|part| study_uid(part)));
        let selected_count = self.studies.len();
        self.studies.retain(|study| {
            let uid = study_uid(study);
            let mut own = parts.iter().zip(&uids).filter(|(_, other)| **other == uid);
            let is_unchanged = own
                .next()
                .is_some_and(|(part, _)| has_same_patient(study, part));
            is_unchanged && own.next().is_none()
        });
        self.withheld_count += selected_count - self.studies.len();
    }
}

/// Returns the series of each of `studies`. Fails if a patient has changed since the selection.
pub async fn series_of(gateway: &Gateway, studies: &[Row]) -> Result<Vec<Vec<Row>>, HttpError> {
    let mut grouped = vec![Vec::new(); studies.len()];
    if studies.is_empty() {
        return Ok(grouped);
    }
    for series in search(gateway, FindLevel::Series, uid_filters(studies), SERIES_MAX).await? {
        let is_parent = |study: &Row| {
            study_uid(study) == study_uid(&series) && has_same_patient(study, &series)
        };
        let Some(index) = studies.iter().position(is_parent) else {
            return Err(conflict(
                "the patient of a study changed during the request; repeat the request",
            ));
        };
        grouped[index].push(series);
    }
    Ok(grouped)
}

pub fn study_uid(row: &[Attribute]) -> &str {
    attribute_value(row, tags::STUDY_INSTANCE_UID)
}

/// Returns the Study Date and the Study Time, if they are valid.
pub fn study_start(row: &[Attribute]) -> (Option<NaiveDate>, Option<NaiveTime>) {
    (
        parse_date(attribute_value(row, tags::STUDY_DATE)),
        parse_time(attribute_value(row, tags::STUDY_TIME)),
    )
}

fn conflict(message: impl Into<String>) -> HttpError {
    HttpError::new(StatusCode::CONFLICT, message)
}

fn has_same_patient(left: &[Attribute], right: &[Attribute]) -> bool {
    Patient::from_attributes(left) == Patient::from_attributes(right)
}

fn have_one_id(rows: &[Row]) -> bool {
    if rows.len() <= 1 {
        return true;
    }
    let ids = BTreeSet::from_iter(rows.iter().map(|row| PatientId::from_attributes(row)));
    ids.len() == 1 && !ids.contains(&None)
}

/// Returns the UIDs of the studies in `rows` that have instances whose patient is disputed.
async fn disputed_studies(
    gateway: &Gateway,
    rows: &[Row],
) -> Result<BTreeSet<String>, RequestError> {
    let uids =
        BTreeSet::<Uid>::from_iter(rows.iter().filter_map(|row| study_uid(row).parse().ok()));
    stream::iter(uids)
        .map(|uid| async move {
            let instances = disputed_instances(&gateway.client, gateway.tenant(), &uid).await?;
            Ok::<_, RequestError>((!instances.is_empty()).then(|| uid.to_string()))
        })
        .buffer_unordered(CONCURRENT_REQUESTS)
        .try_filter_map(|uid| std::future::ready(Ok(uid)))
        .try_collect()
        .await
}

fn list_filter<'a>(tag: u32, values: impl Iterator<Item = &'a str>) -> Attribute {
    let value = Vec::from_iter(values).join("\\");
    Attribute { tag, value }
}

fn uid_filters(studies: &[Row]) -> Vec<Attribute> {
    let uids = studies.iter().map(|study| study_uid(study));
    vec![list_filter(tags::STUDY_INSTANCE_UID, uids)]
}

/// Returns all results. It never truncates them, because an omitted row could reveal a conflict.
async fn search(
    gateway: &Gateway,
    level: FindLevel,
    filters: Vec<Attribute>,
    rows_max: usize,
) -> Result<Vec<Row>, HttpError> {
    let request = Find::new(gateway.tenant(), level, filters, rows_max);
    let mut search = Search::new(&gateway.client, request);
    // An outdated index could list a corrected study under its former patient.
    search.disable_fallback();
    let mut rows = Vec::new();
    while search.has_more() {
        let (page, memory) = search.next_page().await?;
        memory.keep_for_request();
        rows.extend(page);
        if rows.len() > rows_max {
            return Err(bad_request(format!(
                "the search has more than {rows_max} results; request specific studies"
            )));
        }
    }
    Ok(rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses rows of the form `UID/ID/ISSUER/NAME/BIRTH DATE/SEX`, separated by spaces.
    fn rows(text: &str) -> Vec<Row> {
        let columns = [
            tags::STUDY_INSTANCE_UID,
            tags::PATIENT_ID,
            tags::ISSUER_OF_PATIENT_ID,
            tags::PATIENT_NAME,
            tags::PATIENT_BIRTH_DATE,
            tags::PATIENT_SEX,
        ];
        let to_attribute = |(value, tag): (&str, u32)| Attribute {
            tag,
            value: value.to_owned(),
        };
        text.split(' ')
            .map(|row| row.split('/').zip(columns).map(to_attribute).collect())
            .collect()
    }

    fn patient(issuer: Option<&str>) -> Selector {
        let key = PatientKey {
            id: Literal("P".to_owned()),
            issuer: issuer.map(str::to_owned),
        };
        Selector {
            patient: Some(key),
            ..Selector::default()
        }
    }

    /// Returns the concatenated UIDs of the selected studies, or `None` for a conflict. Study 9 is disputed.
    fn selected(selector: &Selector, stored: &str) -> Option<String> {
        let studies = selector
            .identify(
                selector.exact_matches(rows(stored)).ok()?,
                &BTreeSet::from(["9".to_owned()]),
            )
            .ok()?
            .studies;
        Some(studies.iter().map(|row| study_uid(row)).collect())
    }

    #[test]
    fn id_matches_only_its_own_issuer() {
        let all = r"1/P 2/P/A 3/P/B 4/p/A 5/P\Q/A 6/P/a";
        for (issuer, stored, expected) in [
            (Some("A"), all, Some("2")),
            (Some("C"), all, Some("")),
            (Some(""), all, Some("1")),
            (None, all, None),
            (None, "2/P/A", None),
            (None, "1/P", Some("1")),
        ] {
            assert_eq!(selected(&patient(issuer), stored).as_deref(), expected);
        }
    }

    #[test]
    fn studies_of_possibly_different_people_are_a_conflict() {
        for stored in ["1/P 2/Q", "1/P/A 2/P", "1///Doe 2///Doe"] {
            assert_eq!(selected(&Selector::default(), stored), None, "{stored}");
        }
    }

    #[test]
    fn doubt_withholds_only_the_doubtful_study() {
        let stored = "1/P//Doe/19500101 2/P//Doe 9/P//Doe/19800101";
        for (name, birth_date, expected) in [
            ("", "", "21"),
            ("", "19500101", "21"),
            ("", "19800101", ""),
            ("Doe", "19800101", "9"),
            ("Roe", "", ""),
        ] {
            let mut selector = patient(None);
            name.clone_into(&mut selector.demographics.name);
            birth_date.clone_into(&mut selector.demographics.birth_date);
            assert_eq!(selected(&selector, stored).as_deref(), Some(expected));
        }
    }

    #[test]
    fn mixed_or_reassigned_study_is_withheld() {
        let mut selection = Selection {
            studies: rows("1/P 2/P 3/P"),
            withheld_count: 0,
        };
        selection.withhold_mixed_studies(&rows("1/P 2/P 2/Q 3/Q"));
        assert_eq!(selection.studies, rows("1/P"));
        assert_eq!(selection.withheld_count, 2);
    }
}
