//! Builds FHIR R4 resources. A stored value that is not valid in FHIR is omitted.

use chrono::{Datelike, FixedOffset, Timelike};
use pacsvault_client::Attribute;
use pacsvault_dicom::{
    PatientId, attribute_value,
    date_time::{parse_date, parse_offset, parse_time},
    tags,
};
use serde_json::{Value, json};

use super::{
    fhir_query::{IdentifierSystems, OID_PREFIX, UID_SYSTEM},
    selection::{Row, study_uid},
};

const DICOM_CODES: &str = "http://dicom.nema.org/resources/ontology/DCM";
const HL7_CODES: &str = "http://terminology.hl7.org/CodeSystem";
/// The date on which the capability statement last changed.
const CAPABILITIES_DATE: &str = "2026-12-30";
const ID_BYTES_MAX: usize = 64;

/// Describes this FHIR server.
pub struct Server {
    pub fhir_url: String,
    pub dicomweb_url: String,
    pub systems: IdentifierSystems,
}

impl Server {
    pub fn capability_statement(&self) -> Value {
        let patient_usage = "Only as `patient.identifier` or `patient:identifier`";
        let identifier_usage = "A Study Instance UID, or an accession number without a system";
        let imaging_study = json!({
            "type": "ImagingStudy",
            "interaction": [{"code": "read"}, {"code": "search-type"}],
            "searchParam": [
                {"name": "_id", "type": "token"},
                {"name": "identifier", "type": "token", "documentation": identifier_usage},
                {"name": "patient", "type": "reference", "documentation": patient_usage},
            ],
        });
        json!({
            "resourceType": "CapabilityStatement",
            "status": "active",
            "date": CAPABILITIES_DATE,
            "kind": "instance",
            "software": {"name": "pacsvault", "version": env!("CARGO_PKG_VERSION")},
            "implementation": {"description": "pacsvault gateway", "url": self.fhir_url},
            "fhirVersion": "4.0.1",
            "format": ["json"],
            "rest": [{"mode": "server", "resource": [imaging_study]}],
        })
    }

    /// Describes a study whose UID satisfies [`is_valid_id`].
    pub fn imaging_study(&self, study: &[Attribute], series: &[Row]) -> Value {
        let uid = study_uid(study);
        let accession_number = text(study, tags::ACCESSION_NUMBER).map(
            |value| json!({"type": {"coding": [hl7_coding("v2-0203", "ACSN")]}, "value": value}),
        );
        let modalities = attribute_value(study, tags::MODALITIES_IN_STUDY).split('\\');
        without_empty_elements(json!({
            "resourceType": "ImagingStudy",
            "id": uid,
            "meta": text(study, tags::INSTANCE_AVAILABILITY)
                .map(|code| json!({"tag": [{"system": DICOM_CODES, "code": code}]})),
            "contained": [self.endpoint()],
            "identifier": [
                {"system": UID_SYSTEM, "value": format!("{OID_PREFIX}{uid}")},
                accession_number,
            ],
            "status": "available",
            "modality": Vec::from_iter(modalities.filter_map(modality)),
            "subject": self.subject(study),
            "started": started(study, tags::STUDY_DATE, tags::STUDY_TIME),
            "endpoint": [{"reference": "#wado-rs"}],
            "numberOfSeries": number(study, tags::NUMBER_OF_STUDY_RELATED_SERIES),
            "numberOfInstances": number(study, tags::NUMBER_OF_STUDY_RELATED_INSTANCES),
            "description": text(study, tags::STUDY_DESCRIPTION),
            "series": Vec::from_iter(series.iter().filter_map(|row| series_element(row))),
        }))
    }

    fn endpoint(&self) -> Value {
        json!({
            "resourceType": "Endpoint",
            "id": "wado-rs",
            "status": "active",
            "connectionType": hl7_coding("endpoint-connection-type", "dicom-wado-rs"),
            "payloadType": [{"text": "DICOM"}],
            "payloadMimeType": ["application/dicom"],
            "address": self.dicomweb_url,
        })
    }

    /// Refers to the patient by identifier. A client could resolve a reference such as `Patient/7`
    /// on its own server, where it names another person.
    fn subject(&self, study: &[Attribute]) -> Value {
        let identifier = PatientId::from_attributes(study).map(|patient| {
            json!({
                "system": self.systems.system_of(&patient.issuer),
                "value": patient.id,
                "assigner": {"display": text(study, tags::ISSUER_OF_PATIENT_ID)},
            })
        });
        let name = attribute_value(study, tags::PATIENT_NAME)
            .split('=')
            .find(|group| group.contains(char::is_alphanumeric))
            .unwrap_or("Unknown name");
        let name = name
            .trim_matches('^')
            .replacen('^', ", ", 1)
            .replace('^', " ");
        json!({"type": "Patient", "identifier": identifier, "display": name})
    }
}

pub fn operation_outcome(severity: &str, code: &str, message: &str) -> Value {
    json!({
        "resourceType": "OperationOutcome",
        "issue": [{"severity": severity, "code": code, "diagnostics": message}],
    })
}

/// Returns whether `uid` is a FHIR `id`. The archive also stores some malformed UIDs that are not.
pub fn is_valid_id(uid: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b".-".contains(&byte);
    (1..=ID_BYTES_MAX).contains(&uid.len()) && uid.bytes().all(is_allowed)
}

/// Removes nulls, empty arrays and empty objects, which FHIR does not allow.
pub fn without_empty_elements(mut value: Value) -> Value {
    prune(&mut value);
    value
}

/// Returns whether any content remains.
fn prune(value: &mut Value) -> bool {
    match value {
        Value::Array(items) => {
            items.retain_mut(prune);
            !items.is_empty()
        }
        Value::Object(members) => {
            members.retain(|_, member| prune(member));
            !members.is_empty()
        }
        other => !other.is_null(),
    }
}

fn series_element(row: &[Attribute]) -> Option<Value> {
    let uid = text(row, tags::SERIES_INSTANCE_UID).filter(|uid| is_valid_id(uid))?;
    let modality = modality(attribute_value(row, tags::MODALITY))
        .unwrap_or_else(|| hl7_coding("data-absent-reason", "unknown"));
    Some(json!({
        "uid": uid,
        "number": number(row, tags::SERIES_NUMBER),
        "modality": modality,
        "description": text(row, tags::SERIES_DESCRIPTION),
        "numberOfInstances": number(row, tags::NUMBER_OF_SERIES_RELATED_INSTANCES),
        "started": started(row, tags::SERIES_DATE, tags::SERIES_TIME),
    }))
}

fn hl7_coding(system: &str, code: &str) -> Value {
    json!({"system": format!("{HL7_CODES}/{system}"), "code": code})
}

fn modality(code: &str) -> Option<Value> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'_';
    let is_valid = !code.is_empty() && code.bytes().all(is_allowed);
    is_valid.then(|| json!({"system": DICOM_CODES, "code": code}))
}

fn text(row: &[Attribute], tag: u32) -> Option<&str> {
    Some(attribute_value(row, tag)).filter(|value| !value.trim().is_empty())
}

/// Returns a FHIR `unsignedInt`, which has 31 bits.
fn number(row: &[Attribute], tag: u32) -> Option<i32> {
    attribute_value(row, tag)
        .parse()
        .ok()
        .filter(|number| *number >= 0)
}

/// Returns a FHIR `dateTime`, which can include the time only if the time zone is known.
fn started(row: &[Attribute], date_tag: u32, time_tag: u32) -> Option<String> {
    let date = parse_date(attribute_value(row, date_tag)).filter(|date| date.year() > 0)?;
    let time = parse_time(attribute_value(row, time_tag)).and_then(|time| time.with_nanosecond(0));
    let zone = parse_offset(attribute_value(row, tags::TIMEZONE_OFFSET_FROM_UTC))
        .and_then(|offset| FixedOffset::east_opt(offset.num_seconds().try_into().ok()?));
    Some(match time.zip(zone) {
        Some((time, zone)) => format!("{date}T{time}{zone}"),
        None => date.to_string(),
    })
}
