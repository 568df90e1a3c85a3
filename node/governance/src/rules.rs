//! Computes retention dates from the retention rules and the DICOM attributes of a study.
//!
//! # Invariants
//!
//! - Missing information never shortens retention. A study without a plausible Study Date is dated
//!   to the day on which it was first assessed. A patient without a birth date is assumed to have
//!   been born on the day of the study.
//! - Retention ends at the end of a day in UTC.

use std::collections::BTreeSet;

use bytes::Bytes;
use chrono::{DateTime, Months, NaiveDate, NaiveTime};
use pacsvault_catalog::{objects, retention, studies};
use pacsvault_dicom::{
    INDEXED, Level, Patient, Vr,
    correction::{correct, parse_target_patients},
    date_time::normalize_date_time,
    matching::AttributeMatcher,
    patient_label, tags,
};
use pacsvault_keys::Keyring;
use pacsvault_model::{
    catalog::{View, command::Attribute},
    documents::{correction_key, is_correction},
    ids::{ObjectScope, Tenant, Uid, WallMillis},
    wire::{InvalidField, Parsed, copy_bytes, v1},
};

use crate::error::Error;

/// Attributes that identify a patient. Rules must not match on them, because rules are stored in
/// the audit log.
const IDENTIFYING_TAGS: [u32; 5] = [
    tags::PATIENT_NAME,
    tags::PATIENT_ID,
    tags::ACCESSION_NUMBER,
    tags::REQUESTED_PROCEDURE_ID,
    tags::SCHEDULED_PROCEDURE_STEP_ID,
];
const DAY_MILLIS: u64 = 86_400_000;

/// The series, study and patient attributes of one series, with corrections applied.
pub type SeriesAttributes = Vec<Attribute>;

fn attribute_value(attributes: &[Attribute], tag: u32) -> &str {
    attributes
        .iter()
        .find(|attribute| attribute.tag == tag)
        .map_or("", |attribute| &attribute.value)
}

fn parse_conditions(rule: &v1::RetentionRule) -> Parsed<Vec<(u32, AttributeMatcher)>> {
    let parse_condition = |condition: &String| {
        let mut candidates = INDEXED.iter().filter(|indexed| {
            matches!(indexed.level, Level::Study | Level::Series)
                || indexed.tag == tags::SOP_CLASS_UID
        });
        let parsed = condition.split_once('=').and_then(|(name, value)| {
            Some((
                candidates.find(|indexed| indexed.keyword.eq_ignore_ascii_case(name))?,
                value,
            ))
        });
        let syntax_error = || {
            format!(
                "invalid condition {condition:?}: expected KEYWORD=VALUE with a study or series \
                 attribute, for example Modality=MG"
            )
        };
        let (attribute, value) = parsed.ok_or_else(|| InvalidField::new("when", syntax_error()))?;
        if IDENTIFYING_TAGS.contains(&attribute.tag) {
            return Err(InvalidField::new(
                "when",
                "a retention rule cannot identify a patient because rules are stored in the audit \
                 log; use a legal hold instead",
            ));
        }
        if attribute.vr == Vr::Cs && value.contains(char::is_lowercase) {
            return Err(InvalidField::new(
                "when",
                format!("values of {} must be uppercase", attribute.keyword),
            ));
        }
        Ok((
            attribute.tag,
            AttributeMatcher::parse(attribute, value)
                .map_err(|reason| InvalidField::new("when", reason))?,
        ))
    };
    rule.when.iter().map(parse_condition).collect()
}

/// Validates the conditions of `rules`.
///
/// # Errors
///
/// Returns an error that describes the expected form if a condition is malformed, identifies a
/// patient, or could never match.
pub fn check(rules: &[v1::RetentionRule]) -> Parsed<()> {
    rules
        .iter()
        .try_for_each(|rule| parse_conditions(rule).map(drop))
}

fn parse_date(attributes: &SeriesAttributes, tag: u32) -> Option<NaiveDate> {
    NaiveDate::parse_from_str(
        &normalize_date_time(attribute_value(attributes, tag)),
        "%Y%m%d",
    )
    .ok()
}

fn start_of_day_millis(day: NaiveDate) -> u64 {
    day.and_time(NaiveTime::MIN)
        .and_utc()
        .timestamp_millis()
        .try_into()
        .unwrap_or(0)
}

/// Returns the date of a study and the dates until which `rules` retain it.
///
/// `first_seen_at` is used if no series has a plausible Study Date. A Study Date before 1971 or
/// more than one day after `now` is not plausible.
///
/// # Errors
///
/// Fails if `rules` contains a rule that [`check`] rejects.
pub fn retention_dates(
    rules: &[v1::RetentionRule],
    series: &[SeriesAttributes],
    first_seen_at: WallMillis,
    now: WallMillis,
) -> Parsed<v1::Retention> {
    // A modality whose clock was never set reports 1970. One day of tolerance after `now` allows
    // for time zones east of UTC.
    let is_plausible = |day: &NaiveDate| {
        (365 * DAY_MILLIS..=now.0.saturating_add(DAY_MILLIS)).contains(&start_of_day_millis(*day))
    };
    let first_seen = first_seen_at
        .0
        .try_into()
        .ok()
        .and_then(DateTime::from_timestamp_millis)
        .unwrap_or_default()
        .date_naive();
    let study_date = series
        .iter()
        .filter_map(|attributes| parse_date(attributes, tags::STUDY_DATE))
        .filter(is_plausible)
        .max()
        .unwrap_or(first_seen);
    let birth_date = series
        .iter()
        .filter_map(|attributes| parse_date(attributes, tags::PATIENT_BIRTH_DATE))
        .max()
        .unwrap_or(study_date)
        .min(study_date);
    let years_after = |day: NaiveDate, years: Option<u32>| {
        Some(
            start_of_day_millis(day.checked_add_months(Months::new(years?.checked_mul(12)?))?)
                + DAY_MILLIS,
        )
    };
    let mut dates = Vec::new();
    for rule in rules {
        let conditions = parse_conditions(rule)?;
        let matches_conditions = |attributes: &SeriesAttributes| {
            conditions
                .iter()
                .all(|(tag, matcher)| matcher.accepts(attribute_value(attributes, *tag)))
        };
        if conditions.is_empty() || series.iter().any(matches_conditions) {
            let unconditional =
                years_after(study_date, rule.years).max(years_after(birth_date, rule.until_age));
            for (until, if_latest) in [
                (unconditional, false),
                (years_after(study_date, rule.years_if_latest), true),
            ] {
                dates.extend(until.map(|until_millis| v1::RetentionDate {
                    rule: rule.name.clone(),
                    until_millis,
                    if_latest,
                }));
            }
        }
    }
    Ok(v1::Retention {
        dated_millis: start_of_day_millis(study_date),
        dates,
        ..v1::Retention::default()
    })
}

/// Returns two lists: the attributes of the study's current series, and all study and series
/// attributes that the catalog still stores for the study, including those of replaced and deleted
/// versions.
fn load_attributes(
    view: &dyn View,
    keyring: &Keyring,
    scope: &ObjectScope,
) -> Result<[Vec<SeriesAttributes>; 2], Error> {
    let (tenant, Some(study)) = (&scope.tenant, scope.study()) else {
        return Ok(Default::default());
    };
    // A value that no key can ever decrypt is treated as having no attributes.
    let ignore_undecryptable = |decrypted| {
        if let Err(pacsvault_keys::Error::DecryptionFailed) = decrypted {
            Ok(SeriesAttributes::new())
        } else {
            decrypted
        }
    };
    let decrypt = |encrypted: &[u8]| {
        ignore_undecryptable(keyring.decrypt_shared_attributes(tenant, study, encrypted))
    };
    let mut current = Vec::new();
    for group in studies::series_groups(view, tenant, study)? {
        current.push(
            [
                decrypt(&group.study_attributes)?,
                decrypt(&group.series_attributes)?,
            ]
            .concat(),
        );
    }
    let mut historical = objects::all_shared_attributes(view, scope)?
        .iter()
        .map(|encrypted| decrypt(encrypted))
        .collect::<Result<Vec<_>, _>>()?;
    // Exclude the attributes of corrections, because they do not come from any instance.
    historical
        .retain(|attributes| !attributes.is_empty() && parse_target_patients(attributes).is_none());
    let correction = load_correction(view, keyring, tenant, study)?;
    current
        .iter_mut()
        .chain(&mut historical)
        .for_each(|attributes| correct(attributes, &correction));
    Ok([current, historical])
}

/// Returns the attributes of the study's correction. The list is empty if the study has no
/// correction, or has one that no key can ever decrypt.
pub(crate) fn load_correction(
    view: &dyn View,
    keyring: &Keyring,
    tenant: &Tenant,
    study: &Uid,
) -> Result<Vec<Attribute>, Error> {
    let key = keyring.catalog_key(&correction_key(tenant, study))?;
    let Some(correction) = objects::lookup(view, &key, None)?.filter(is_correction) else {
        return Ok(Vec::new());
    };
    match keyring.decrypt_details(&correction.commit) {
        Err(pacsvault_keys::Error::DecryptionFailed) => Ok(Vec::new()),
        details => Ok(details?.attributes),
    }
}

/// Returns the corrected attributes of each group of the study's current instances.
pub(crate) fn current_attributes(
    view: &dyn View,
    keyring: &Keyring,
    study: &ObjectScope,
) -> Result<Vec<SeriesAttributes>, Error> {
    let [current, _] = load_attributes(view, keyring, study)?;
    Ok(current)
}

fn has_patient_id(attributes: &&SeriesAttributes) -> bool {
    !attribute_value(attributes, tags::PATIENT_ID).is_empty()
}

/// Returns the patients of a study, each as `ID` or `ID@ISSUER`.
pub(crate) fn patients(
    view: &dyn View,
    keyring: &Keyring,
    study: &ObjectScope,
) -> Result<Vec<String>, Error> {
    let [current, historical] = load_attributes(view, keyring, study)?;
    let series = if current.is_empty() {
        historical
    } else {
        current
    };
    let labels: BTreeSet<String> = series
        .iter()
        .filter(has_patient_id)
        .map(|attributes| patient_label(attributes))
        .collect();
    Ok(labels.into_iter().collect())
}

/// Returns the pseudonyms of the patients in `series`.
///
/// A patient with a name but no ID gets a pseudonym that is specific to this study, unless a
/// patient with an ID in the same study has that name.
fn pseudonyms(
    keyring: &Keyring,
    study: &ObjectScope,
    series: &[SeriesAttributes],
) -> Result<BTreeSet<Bytes>, Error> {
    let known_patients: Vec<Patient> = series
        .iter()
        .filter(has_patient_id)
        .filter_map(|attributes| Patient::from_attributes(attributes))
        .collect();
    let label = |attributes: &SeriesAttributes| match Patient::from_attributes(attributes) {
        _ if has_patient_id(&attributes) => Some(patient_label(attributes)),
        Some(named)
            if known_patients
                .iter()
                .all(|other| other.differs_from(&named)) =>
        {
            Some(format!("{study}\\{}", patient_label(attributes)))
        }
        _ => None,
    };
    series
        .iter()
        .filter_map(label)
        .map(|label| Ok(copy_bytes(&keyring.pseudonym(&study.tenant, &label)?)))
        .collect()
}

/// Returns the pseudonyms of the patients in the study's current instances.
pub(crate) fn current_pseudonyms(
    view: &dyn View,
    keyring: &Keyring,
    study: &ObjectScope,
) -> Result<Vec<Bytes>, Error> {
    let current = current_attributes(view, keyring, study)?;
    Ok(pseudonyms(keyring, study, &current)?.into_iter().collect())
}

/// Evaluates `rules` for a study, and returns its retention dates and the pseudonyms of its current
/// and former patients.
///
/// A deleted study keeps its previous assessment. Its correction was deleted with it, so a new
/// assessment would use uncorrected attributes.
pub(crate) fn assess(
    view: &dyn View,
    keyring: &Keyring,
    rules: &[v1::RetentionRule],
    study: &ObjectScope,
    now: WallMillis,
) -> Result<v1::Retention, Error> {
    let previous = retention::retention(view, study)?;
    let [current, historical] = load_attributes(view, keyring, study)?;
    let is_deleted = objects::object_count(view, study)? == 0;
    if is_deleted && !previous.patients.is_empty() {
        return Ok(previous);
    }
    let series = if current.is_empty() {
        &historical
    } else {
        &current
    };
    let first_seen_at = if previous.dated_millis == 0 {
        now
    } else {
        WallMillis(previous.dated_millis)
    };
    let patients = pseudonyms(keyring, study, series)?;
    let former = pseudonyms(keyring, study, &historical)?
        .difference(&patients)
        .cloned()
        .collect();
    let assessment = retention_dates(
        if is_deleted { &[] } else { rules },
        series,
        first_seen_at,
        now,
    )?;
    Ok(v1::Retention {
        patients: patients.into_iter().collect(),
        former,
        ..assessment
    })
}

#[cfg(test)]
mod tests {
    use pacsvault_model::ids::Date;

    use super::*;

    #[test]
    fn retention_dates_are_computed_conservatively() {
        let when = vec!["Modality=MG".to_owned()];
        let rule = v1::RetentionRule {
            name: "r".into(),
            when,
            years: Some(5),
            until_age: Some(28),
            years_if_latest: None,
        };
        // 2023-11-14.
        let now = WallMillis(1_700_000_000_000);
        for (modality, study_date, birth_date, expected) in [
            ("MG", "20200229", "19500101", Some("2025-03-01")),
            ("MG", "2020.01.01", "20150607", Some("2043-06-08")),
            ("MG", "20200101", "", Some("2048-01-02")),
            ("MG", "19700101", "19500101", Some("2028-11-15")),
            ("MG", "29990101", "19500101", Some("2028-11-15")),
            ("CT", "20200101", "19500101", None),
        ] {
            let attributes = [
                (tags::MODALITY, modality),
                (tags::STUDY_DATE, study_date),
                (tags::PATIENT_BIRTH_DATE, birth_date),
            ];
            let attributes = attributes
                .map(|(tag, value)| Attribute {
                    tag,
                    value: value.to_owned(),
                })
                .to_vec();
            let dates = retention_dates(std::slice::from_ref(&rule), &[attributes], now, now)
                .expect("the rule is valid")
                .dates;
            let day = dates
                .first()
                .map(|date| Date(WallMillis(date.until_millis)).to_string()[..10].to_owned());
            assert_eq!(
                day.as_deref(),
                expected,
                "{modality} of {study_date}, born {birth_date}"
            );
        }
    }

    #[test]
    fn invalid_conditions_are_rejected() {
        for condition in [
            "Modalty=MG",
            "Modality",
            "InstanceNumber=1",
            "StudyDate=soon",
            "PatientID=7",
            "Modality=ct",
        ] {
            let rule = v1::RetentionRule {
                name: "r".into(),
                when: vec![condition.to_owned()],
                years: Some(5),
                until_age: Some(28),
                years_if_latest: None,
            };
            assert!(check(&[rule]).is_err(), "{condition}");
        }
    }
}
