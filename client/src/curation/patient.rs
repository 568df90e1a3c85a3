//! Parses the attributes of patients and studies, and formats patients for tables.

use pacsvault_dicom::{
    Patient, PatientId, Vr, lookup_searchable, lookup_searchable_by_name, patient_label, tags,
};
use pacsvault_imaging::identity::SeriesSummary;
use pacsvault_model::{catalog::command::Attribute, wire::v1};
use pacsvault_ports::peer::RequestError;
use serde_json::{Value, json};

use super::usage;

/// Parses `ATTRIBUTE=VALUE` terms. `is_allowed` selects the attributes that the command can set, and
/// `hint` names them.
///
/// # Errors
/// Returns `PV-USAGE` for a malformed, repeated or disallowed term.
pub fn parse_values(
    terms: &[String],
    is_allowed: impl Fn(u32) -> bool,
    hint: &str,
) -> Result<Vec<Attribute>, RequestError> {
    let mut values: Vec<Attribute> = Vec::new();
    for term in terms {
        let (name, value) = term
            .split_once('=')
            .ok_or_else(|| usage(format!("invalid value {term}: expected ATTRIBUTE=VALUE")))?;
        let tag = lookup_searchable_by_name(name)
            .map(|attribute| attribute.tag)
            .filter(|tag| is_allowed(*tag))
            .ok_or_else(|| usage(format!("cannot set {name} in this way; {hint}")))?;
        if values.iter().any(|other| other.tag == tag) {
            return Err(usage(format!("{name} is specified more than once")));
        }
        values.push(Attribute {
            tag,
            value: value.to_owned(),
        });
    }
    Ok(values)
}

/// Returns a label without the `@` that marks the absence of an issuer.
pub fn label_text(label: &str) -> String {
    PatientId::parse(label).map_or_else(|| label.to_owned(), |patient| patient.to_string())
}

/// Describes `patient` in the form that the cluster uses.
pub fn summary_of(patient: Option<&Patient>) -> v1::PatientSummary {
    let Some(Patient { id, demographics }) = patient else {
        return v1::PatientSummary::default();
    };
    v1::PatientSummary {
        patient: id.as_ref().map_or_else(
            || patient_label(&demographics.to_attributes()),
            PatientId::exact_label,
        ),
        ..demographics.clone().into()
    }
}

/// Adds the fields `patient`, `name`, `birth_date` and `sex` to the JSON object `row`.
pub fn with_patient(mut row: Value, patient: &v1::PatientSummary) -> Value {
    row["patient"] = label_text(&patient.patient).into();
    row["name"] = patient.name.as_str().into();
    row["birth_date"] = patient.birth_date.as_str().into();
    row["sex"] = patient.sex.as_str().into();
    row
}

/// Adds the field `patients` to the JSON object `row`, for a study that can have several patients.
/// A table shows them as one cell each, so they are text unless `is_json` is set.
pub fn with_patients(mut row: Value, patients: &[v1::PatientSummary], is_json: bool) -> Value {
    let describe = |patient| {
        if is_json {
            with_patient(json!({}), patient)
        } else {
            patient_text(patient).into()
        }
    };
    row["patients"] = patients.iter().map(describe).collect();
    row
}

/// Formats an attribute value for people, for example as `2024-03-01`, `CT+SR` or `Smith, John`.
pub fn format_value(tag: u32, value: &str) -> String {
    let format_group = |group: &str| {
        let components = Vec::from_iter(group.split('^').filter(|part| !part.is_empty()));
        match components.split_first()? {
            (family_name, []) => Some((*family_name).to_owned()),
            (family_name, others) => Some(format!("{family_name}, {}", others.join(" "))),
        }
    };
    match lookup_searchable(tag).map(|attribute| attribute.vr) {
        Some(Vr::Da) if value.len() == 8 && value.is_ascii() => {
            format!("{}-{}-{}", &value[..4], &value[4..6], &value[6..])
        }
        Some(Vr::Pn) => Vec::from_iter(value.split('=').filter_map(format_group)).join(" = "),
        _ => value.replace('\\', "+"),
    }
}

/// Formats a patient as `ID@ISSUER (NAME · BIRTH_DATE · SEX)`, without the parts that are unknown.
pub fn patient_text(patient: &v1::PatientSummary) -> String {
    let label = PatientId::parse(&patient.patient)
        .map_or_else(|| "no ID".to_owned(), |patient| patient.to_string());
    let mut details = vec![
        format_value(tags::PATIENT_NAME, &patient.name),
        format_value(tags::PATIENT_BIRTH_DATE, &patient.birth_date),
        patient.sex.clone(),
    ];
    details.retain(|detail| !detail.is_empty());
    if details.is_empty() {
        return label;
    }
    format!("{label} ({})", details.join(" · "))
}

/// Returns one row for each of `demographics`, or a single row if there are none.
pub fn plan_rows(
    role: &str,
    patient: &v1::PatientDescription,
    demographics: &[v1::PatientSummary],
) -> Vec<Value> {
    let unknown = [v1::PatientSummary::default()];
    let demographics = if demographics.is_empty() {
        &unknown
    } else {
        demographics
    };
    let to_row = |summary: &v1::PatientSummary| {
        let summary = v1::PatientSummary {
            patient: patient.patient.clone(),
            ..summary.clone()
        };
        with_patient(
            json!({"role": role, "studies": patient.studies.len()}),
            &summary,
        )
    };
    demographics.iter().map(to_row).collect()
}

/// Returns one row for each of `series`, to which `action` applies.
pub fn series_rows<'a>(
    action: &str,
    series: impl IntoIterator<Item = &'a SeriesSummary>,
) -> Vec<Value> {
    let to_row = |series: &SeriesSummary| {
        let row = json!({
            "action": action,
            "study": series.study.as_str(),
            "series": series.series.as_str(),
            "modality": series.modality,
            "description": series.description,
            "instances": series.instance_count,
        });
        with_patient(row, &summary_of(series.patient.as_ref()))
    };
    series.into_iter().map(to_row).collect()
}
