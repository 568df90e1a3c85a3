//! IHE Invoke Image Display (`SPEC: IHE RAD TF-2 §4.106`): links that open the web application for one
//! patient or for specific studies.
//!
//! An unknown or repeated parameter is an error. It can be the rest of an identifier whose `&` was
//! not escaped, and the truncated identifier could name another patient.

use std::{cmp::Ordering, collections::BTreeSet, num::NonZeroUsize};

use axum::{
    extract::{RawQuery, State},
    http::{StatusCode, header},
    response::{IntoResponse, Response},
};
use chrono::{DateTime, NaiveDate, NaiveDateTime, NaiveTime};
use pacsvault_client::{Attribute, FindLevel};
use pacsvault_dicom::{
    attribute_value,
    date_time::{format_date, parse_date},
    tags,
};
use pacsvault_net::budget;
use serde_json::{Value, json};

use super::selection::{Literal, PatientKey, Row, Selector, study_start};
use crate::{
    dicomweb::{
        response::{HttpError, bad_request},
        search::row_to_json,
        state::WebState,
        url::{parameter, parse_query},
    },
    listing::rows_bytes,
};

const LIST_VALUES_MAX: usize = 100;
/// The memory for encoding search results as DICOM JSON, relative to their size.
const JSON_EXPANSION: u64 = 8;

/// The parameters of a link.
#[derive(Default)]
pub struct Link {
    pub selector: Selector,
    earliest: Option<DateBound>,
    latest: Option<DateBound>,
    modalities: Vec<Literal>,
    studies_max: Option<NonZeroUsize>,
    /// The notices that the page shows with the studies.
    warnings: Vec<String>,
}

/// A local date and time. Without a time, it includes the whole day.
#[derive(Clone, Copy)]
struct DateBound {
    date: NaiveDate,
    time: Option<NaiveTime>,
}

impl Link {
    pub fn parse(query: &[(String, String)]) -> Result<Self, HttpError> {
        let mut link = Self::default();
        let mut names = BTreeSet::new();
        for (name, value) in query {
            link.set(name, value)?;
            if !names.insert(name) {
                return Err(bad_request(format!(
                    "the link contains {name} more than once"
                )));
            }
        }
        let selector = &link.selector;
        let is_complete = match parameter(query, "requestType") {
            Some("PATIENT") => selector.patient.is_some(),
            Some("STUDY") => {
                selector.study_uids.is_empty() != selector.accession_numbers.is_empty()
            }
            _ => false,
        };
        if !is_complete {
            return Err(bad_request(
                "the link needs requestType=PATIENT with patientID, or requestType=STUDY with \
                 either studyUID or accessionNumber",
            ));
        }
        Ok(link)
    }

    fn set(&mut self, name: &str, value: &str) -> Result<(), HttpError> {
        let selector = &mut self.selector;
        match name {
            "patientID" => selector.patient = Some(parse_patient(value)?),
            "patientName" => {
                selector.demographics.name = Literal::parse(name, value)?.as_str().to_owned();
            }
            "patientBirthDate" => {
                selector.demographics.birth_date = format_date(DateBound::parse(name, value)?.date);
            }
            "studyUID" => selector.study_uids = parse_list(name, value)?,
            "accessionNumber" => selector.accession_numbers = parse_list(name, value)?,
            "lowerDateTime" => self.earliest = Some(DateBound::parse(name, value)?),
            "upperDateTime" => self.latest = Some(DateBound::parse(name, value)?),
            "modalitiesInStudy" => self.modalities = parse_list(name, value)?,
            "mostRecentResults" => {
                let invalid = |_| bad_request("invalid mostRecentResults: expected a number");
                self.studies_max = NonZeroUsize::new(value.parse().map_err(invalid)?);
            }
            "diagnosticQuality" if value == "true" => self.warnings.push(
                "the link requests diagnostic quality, but this viewer is not for diagnostic use"
                    .to_owned(),
            ),
            "keyImagesOnly" if value == "true" => self
                .warnings
                .push("the link requests only key images, but all images are shown".to_owned()),
            "requestType" | "viewerType" | "diagnosticQuality" | "keyImagesOnly" => {}
            _ => {
                return Err(bad_request(
                    "the link has an unknown parameter; check the spelling of the parameters, and \
                     percent-encode their values",
                ));
            }
        }
        Ok(())
    }

    /// Returns the studies to show, newest first, and adds a warning if some are missing.
    async fn resolve(&mut self, state: &WebState) -> Result<Vec<Row>, HttpError> {
        // The filters apply afterward, so that they cannot conceal a second person with the same ID.
        let selection = self.selector.select(&state.gateway).await?;
        let withheld_warning = selection.warning();
        self.warnings.extend(selection.warnings());
        let mut studies = selection.studies;
        studies.retain(|study| self.includes(study));
        studies.truncate(self.studies_max.map_or(usize::MAX, NonZeroUsize::get));
        if studies.is_empty() {
            return Err(match withheld_warning {
                Some(warning) => HttpError::new(StatusCode::CONFLICT, warning),
                None => HttpError::new(
                    StatusCode::NOT_FOUND,
                    "no study matches the link; the images may not have arrived yet, or may be \
                     stored under another identifier",
                ),
            });
        }
        for (tag, values) in [
            (tags::STUDY_INSTANCE_UID, &self.selector.study_uids),
            (tags::ACCESSION_NUMBER, &self.selector.accession_numbers),
        ] {
            let found = BTreeSet::from_iter(studies.iter().map(|row| attribute_value(row, tag)));
            if values.iter().any(|value| !found.contains(value.as_str())) {
                self.warnings
                    .push("some of the requested studies are not available".to_owned());
            }
        }
        Ok(studies)
    }

    fn includes(&self, study: &[Attribute]) -> bool {
        let (date, time) = study_start(study);
        let compare = |bound: DateBound| {
            let by_date = date?.cmp(&bound.date);
            let times = time.zip(bound.time);
            Some(times.map_or(by_date, |(own, limit)| by_date.then(own.cmp(&limit))))
        };
        let has_modality = |modality: &Literal| {
            attribute_value(study, tags::MODALITIES_IN_STUDY)
                .split('\\')
                .any(|stored| stored == modality.as_str())
        };
        self.earliest
            .is_none_or(|bound| compare(bound).is_some_and(Ordering::is_ge))
            && self
                .latest
                .is_none_or(|bound| compare(bound).is_some_and(Ordering::is_le))
            && (self.modalities.is_empty() || self.modalities.iter().any(has_modality))
    }
}

impl DateBound {
    /// Parses an XML `dateTime` or a date. A time zone is ignored, because most studies have none.
    fn parse(name: &str, value: &str) -> Result<Self, HttpError> {
        let date_time = DateTime::parse_from_rfc3339(value)
            .map(|zoned| zoned.naive_local())
            .or_else(|_| value.parse::<NaiveDateTime>())
            .ok();
        let date = date_time
            .map(|date_time| date_time.date())
            .or_else(|| parse_date(&value.replace('-', "")))
            .ok_or_else(|| {
                bad_request(format!(
                    "invalid {name}: expected YYYY-MM-DD or YYYY-MM-DDThh:mm:ss"
                ))
            })?;
        let time = date_time.map(|date_time| date_time.time());
        Ok(Self { date, time })
    }
}

/// Returns the web application. The HTTP status reports to the caller whether the link has a result.
pub async fn page(
    State(state): State<WebState>,
    RawQuery(query): RawQuery,
) -> Result<Response, HttpError> {
    let mut link = Link::parse(&parse_query(query.as_deref()))?;
    link.resolve(&state).await?;
    Ok(pacsvault_web::assets::page("index.html"))
}

/// Returns the studies of a link as DICOM JSON, and its warnings.
pub async fn studies(
    State(state): State<WebState>,
    RawQuery(query): RawQuery,
) -> Result<Response, HttpError> {
    let mut link = Link::parse(&parse_query(query.as_deref()))?;
    let studies = link.resolve(&state).await?;
    budget::reserve(JSON_EXPANSION * rows_bytes(&studies))
        .await?
        .keep_for_request();
    // Each study is encoded immediately, because its JSON values are many times larger.
    let encode =
        |row: &Row| Value::Object(row_to_json(row, FindLevel::Study, "/dicom-web")).to_string();
    let studies = Vec::from_iter(studies.iter().map(encode)).join(",");
    let warnings = json!(link.warnings);
    let body = format!(r#"{{"studies":[{studies}],"warnings":{warnings}}}"#);
    Ok(([(header::CONTENT_TYPE, "application/json")], body).into_response())
}

/// Parses an HL7 CX value. As in HL7 messages, the issuer is the namespace of the assigning
/// authority, or else its universal ID.
fn parse_patient(value: &str) -> Result<PatientKey, HttpError> {
    let invalid = || bad_request("invalid patientID: expected one identifier as ID^^^ISSUER");
    if value.contains('~') {
        return Err(invalid());
    }
    let components = Vec::from_iter(value.split('^'));
    let (id, issuer) = match components[..] {
        [id] => (id, None),
        [id, "", "", ""] => (id, Some(String::new())),
        [id, _, _, authority, ..] => {
            let name = authority.split('&').take(2).find(|name| !name.is_empty());
            let issuer = Literal::parse("patientID", name.ok_or_else(invalid)?)?;
            (id, Some(issuer.as_str().to_owned()))
        }
        _ => return Err(invalid()),
    };
    let id = Literal::parse("patientID", id)?;
    Ok(PatientKey { id, issuer })
}

fn parse_list(name: &str, list: &str) -> Result<Vec<Literal>, HttpError> {
    if list.split(',').count() > LIST_VALUES_MAX {
        return Err(bad_request(format!(
            "invalid {name}: expected at most {LIST_VALUES_MAX} values"
        )));
    }
    list.split(',')
        .map(|value| Literal::parse(name, value))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn issuer_is_the_namespace_or_else_the_universal_id() {
        for (value, issuer) in [
            ("7", None),
            ("7^^^", Some("")),
            ("7^^^A&1.2&ISO^MR", Some("A")),
            ("7^^^&1.2&ISO", Some("1.2")),
        ] {
            let patient = parse_patient(value).expect("a valid identifier");
            assert_eq!(patient.id.as_str(), "7");
            assert_eq!(patient.issuer.as_deref(), issuer);
        }
    }

    #[test]
    fn link_that_could_select_another_patient_is_rejected() {
        for rest in [
            "PATIENT",
            "PATIENT&patientID=",
            "PATIENT&patientID=^^^A",
            "PATIENT&patientID=7*",
            "PATIENT&patientID=7+",
            "PATIENT&patientID=7%FF",
            "PATIENT&patientID=7%5C8",
            "PATIENT&patientID=7^^A",
            "PATIENT&patientID=7^^^^A",
            "PATIENT&patientID=7^^^A~8^^^B",
            "PATIENT&patientID=7^^^&1.2&ISO",
            "PATIENT&patientID=7&patientID=8",
            "STUDY&patientID=7",
            "STUDY&studyUID=1,",
            "STUDY&accessionNumber=1&patientId=7",
        ] {
            let query = parse_query(Some(&format!("requestType={rest}")));
            assert!(Link::parse(&query).is_err(), "{rest}");
        }
    }
}
