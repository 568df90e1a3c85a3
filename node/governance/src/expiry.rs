//! Decides whether a study whose retention dates have passed can be deleted in bulk.
//!
//! A retention date is computed from attributes that the sender controls, and from rules that may
//! not have been written for the study. A date in the past is therefore not sufficient evidence.
//! This module reports each reason to doubt it, and `pacsvault retention expire` keeps the studies
//! for which there is one. A doubt does not extend a date, because that could never be undone.

use chrono::{Datelike, NaiveDate};
use pacsvault_catalog::{conflicts, objects, retention};
use pacsvault_dicom::tags;
use pacsvault_keys::Keyring;
use pacsvault_model::{
    catalog::View,
    ids::{ObjectScope, WallMillis},
    wire::{Parsed, v1},
};
use pacsvault_patients::study::read_study;

use crate::{
    error::Error,
    rules::{self, DAY_MILLIS, SeriesAttributes},
};

/// A study date is doubtful if the retention period ended less than this long after the study was
/// stored. The shortest period is one year, so a study that is stored promptly is never affected.
const STORED_BEFORE_EXPIRY_MILLIS_MIN: u64 = 300 * DAY_MILLIS;
/// Systems use the first day of these years as a placeholder for an unknown birth date.
const PLACEHOLDER_BIRTH_YEARS: [i32; 3] = [1900, 1901, 1970];
const PLAUSIBLE_AGE_YEARS_MAX: u32 = 115;

/// A reason why the retention dates of a study may have passed too early.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ExpiryDoubt {
    NoPeriod,
    /// Either the study was imported, or the clock of its modality was wrong.
    StoredLate,
    DatedBeforeBirth,
    PlaceholderBirthDate,
    IdentityConflict,
}

impl ExpiryDoubt {
    pub(crate) fn text(self) -> &'static str {
        match self {
            Self::NoPeriod => "no rule with --years matches",
            Self::StoredLate => "stored long after its study date",
            Self::DatedBeforeBirth => "study date precedes birth date",
            Self::PlaceholderBirthDate => "birth date may be a placeholder",
            Self::IdentityConflict => "open identity conflict",
        }
    }
}

/// Assesses a study that has retention dates, none of which protects it any longer.
pub(crate) fn assess(
    view: &dyn View,
    keyring: &Keyring,
    rules: &[v1::RetentionRule],
    scope: &ObjectScope,
) -> Result<(v1::ExpiryAssessment, Vec<ExpiryDoubt>), Error> {
    let record = retention::retention(view, scope)?;
    let series = read_study(view, keyring, scope, rules::evaluated_attributes)?;
    let stored_at = objects::last_instance_time(view, scope)?;
    let (assessment, mut doubts) = assess_dates(rules, &series, &record, stored_at)?;
    if conflicts::any_open(view, &scope.tenant, &record.conflicts)? {
        doubts.push(ExpiryDoubt::IdentityConflict);
    }
    Ok((assessment, doubts))
}

fn assess_dates(
    rules: &[v1::RetentionRule],
    series: &[SeriesAttributes],
    record: &v1::Retention,
    stored_at: WallMillis,
) -> Parsed<(v1::ExpiryAssessment, Vec<ExpiryDoubt>)> {
    let last_date = record
        .dates
        .iter()
        .max_by_key(|date| (!date.if_latest, date.until_millis));
    let assessment = v1::ExpiryAssessment {
        study_date_millis: record.dated_millis,
        stored_millis: stored_at.0,
        last_date: last_date.cloned(),
    };
    let mut doubts = Vec::new();
    let matching = rules::matching_rules(rules, series)?;
    if matching.iter().all(|rule| rule.years.unwrap_or(0) == 0) {
        doubts.push(ExpiryDoubt::NoPeriod);
    }
    let ended_millis = last_date.map_or(0, |date| date.until_millis);
    if ended_millis < stored_at.0.saturating_add(STORED_BEFORE_EXPIRY_MILLIS_MIN) {
        doubts.push(ExpiryDoubt::StoredLate);
    }
    let study_date = rules::day_of(WallMillis(record.dated_millis));
    let birth_date = series
        .iter()
        .filter_map(|attributes| rules::parse_date(attributes, tags::PATIENT_BIRTH_DATE))
        .max();
    let depends_on_age = matching.iter().any(|rule| rule.until_age.is_some());
    if let Some(birth_date) = birth_date {
        if birth_date > study_date {
            doubts.push(ExpiryDoubt::DatedBeforeBirth);
        } else if depends_on_age && is_placeholder(birth_date, study_date) {
            doubts.push(ExpiryDoubt::PlaceholderBirthDate);
        }
    }
    Ok((assessment, doubts))
}

fn is_placeholder(birth_date: NaiveDate, study_date: NaiveDate) -> bool {
    let age_years = study_date.years_since(birth_date).unwrap_or(0);
    age_years > PLAUSIBLE_AGE_YEARS_MAX
        || birth_date.year() < 1900
        || (birth_date.ordinal() == 1 && PLACEHOLDER_BIRTH_YEARS.contains(&birth_date.year()))
}

#[cfg(test)]
mod tests {
    use pacsvault_model::catalog::command::Attribute;

    use super::*;

    /// 2023-11-14.
    const STORED_AT: WallMillis = WallMillis(1_700_000_000_000);

    /// Covers the ways in which a recent study can receive a date that passes too early.
    #[test]
    fn implausible_expiry_is_doubted() {
        use ExpiryDoubt::{DatedBeforeBirth, NoPeriod, PlaceholderBirthDate, StoredLate};
        for (years, until_age, study_date, birth_date, expected) in [
            (Some(1), Some(28), "20231114", "19800505", &[][..]),
            (Some(10), None, "20231114", "19000101", &[]),
            (Some(10), Some(28), "", "", &[]),
            (
                None,
                Some(28),
                "20231114",
                "19800505",
                &[NoPeriod, StoredLate],
            ),
            (Some(0), Some(28), "20231114", "19970505", &[NoPeriod]),
            (Some(10), None, "20000101", "19800505", &[StoredLate]),
            (Some(10), None, "20140101", "19800505", &[StoredLate]),
            (Some(10), None, "20200101", "20220505", &[DatedBeforeBirth]),
            (
                Some(10),
                Some(28),
                "20231114",
                "19700101",
                &[PlaceholderBirthDate],
            ),
            (
                Some(10),
                Some(28),
                "20231114",
                "18581117",
                &[PlaceholderBirthDate],
            ),
        ] {
            let rules = [v1::RetentionRule {
                years,
                until_age,
                ..v1::RetentionRule::default()
            }];
            let attribute = |tag, value: &str| Attribute {
                tag,
                value: value.to_owned(),
            };
            let series = [vec![
                attribute(tags::STUDY_DATE, study_date),
                attribute(tags::PATIENT_BIRTH_DATE, birth_date),
            ]];
            let record = rules::retention_dates(&rules, &series, STORED_AT, STORED_AT)
                .expect("the rule is valid");
            let (_, doubts) =
                assess_dates(&rules, &series, &record, STORED_AT).expect("the rule is valid");
            assert_eq!(
                doubts, expected,
                "{rules:?}, study of {study_date}, born {birth_date}"
            );
        }
    }
}
