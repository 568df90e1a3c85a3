//! Rules of retention: from what a study says to dates.
//!
//! **Invariants.** What is unknown keeps a study longer. Without a believable date it is of the day on which it was first seen. Without a
//! date of birth its patient was born on its day. A date is the end of its day in UTC.

use std::collections::BTreeSet;

use bytes::Bytes;
use chrono::{DateTime, Months, NaiveDate, NaiveTime};
use pacsvault_catalog::{objects, retention, studies};
use pacsvault_dicom::{
    INDEXED, Level, Patient, Vr,
    correction::{correct, meant},
    matching::{Wanted, digits},
    patient_label, tags,
};
use pacsvault_keys::Keyring;
use pacsvault_model::{
    catalog::{View, command::Attribute},
    documents::{correction_of, is_correction},
    ids::{Extent, WallMillis},
    wire::{Invalid, Parsed, raw, v1},
};

use crate::error::Error;

/// Name, ID and accession number.
const IDENTIFYING: [u32; 3] = [tags::PATIENT_NAME, tags::PATIENT_ID, tags::ACCESSION_NUMBER];
const DAY_MILLIS: u64 = 86_400_000;

/// What the instances of one series say of it, its study and its patient, as corrected.
pub type Facts = Vec<Attribute>;

fn value(facts: &[Attribute], tag: u32) -> &str {
    facts.iter().find(|attribute| attribute.tag == tag).map_or("", |attribute| &attribute.value)
}

fn conditions(rule: &v1::RetentionRule) -> Parsed<Vec<(u32, Wanted)>> {
    let one = |term: &String| {
        let mut known = INDEXED
            .iter()
            .filter(|it| matches!(it.level, Level::Study | Level::Series) || it.tag == tags::SOP_CLASS_UID);
        let found = term
            .split_once('=')
            .and_then(|(name, value)| Some((known.find(|it| it.keyword.eq_ignore_ascii_case(name))?, value)));
        let rule = || {
            format!(
                "invalid condition {term:?}: expected KEYWORD=VALUE with a study or series attribute, for example \
                 Modality=MG"
            )
        };
        let (attribute, value) = found.ok_or_else(|| Invalid::new("when", rule()))?;
        if IDENTIFYING.contains(&attribute.tag) {
            return Err(Invalid::new(
                "when",
                "a retention rule cannot identify a patient because rules are stored in the audit log; use a legal \
                 hold instead",
            ));
        }
        if attribute.vr == Vr::Cs && value.contains(char::is_lowercase) {
            return Err(Invalid::new("when", format!("values of {} must be uppercase", attribute.keyword)));
        }
        Ok((attribute.tag, Wanted::read(attribute, value).map_err(|why| Invalid::new("when", why))?))
    };
    rule.when.iter().map(one).collect()
}

/// Refuses rules that could never match.
///
/// # Errors
/// What would be right.
pub fn check(rules: &[v1::RetentionRule]) -> Parsed<()> {
    rules.iter().try_for_each(|rule| conditions(rule).map(drop))
}

fn day(facts: &Facts, tag: u32) -> Option<NaiveDate> {
    NaiveDate::parse_from_str(&digits(value(facts, tag)), "%Y%m%d").ok()
}

fn millis(day: NaiveDate) -> u64 {
    day.and_time(NaiveTime::MIN).and_utc().timestamp_millis().try_into().unwrap_or(0)
}

/// The date of a study, and until when `rules` keep it. `seen`: when it was first seen; `now`: no study is newer.
///
/// # Errors
/// As [`check`].
pub fn dates(
    rules: &[v1::RetentionRule],
    series: &[Facts],
    seen: WallMillis,
    now: WallMillis,
) -> Parsed<v1::Retention> {
    // A clock that was never set shows 1970. East of UTC it is tomorrow already.
    let believable = |day: &NaiveDate| (365 * DAY_MILLIS..=now.0.saturating_add(DAY_MILLIS)).contains(&millis(*day));
    let first_seen = seen.0.try_into().ok().and_then(DateTime::from_timestamp_millis).unwrap_or_default().date_naive();
    let dated =
        series.iter().filter_map(|facts| day(facts, tags::STUDY_DATE)).filter(believable).max().unwrap_or(first_seen);
    let born = series.iter().filter_map(|facts| day(facts, tags::PATIENT_BIRTH_DATE)).max().unwrap_or(dated).min(dated);
    let after = |day: NaiveDate, years: Option<u32>| {
        Some(millis(day.checked_add_months(Months::new(years?.checked_mul(12)?))?) + DAY_MILLIS)
    };
    let mut dates = Vec::new();
    for rule in rules {
        let all = conditions(rule)?;
        if all.is_empty()
            || series.iter().any(|facts| all.iter().all(|(tag, wanted)| wanted.accepts(value(facts, *tag))))
        {
            let firm = after(dated, rule.years).max(after(born, rule.until_age));
            for (until, if_latest) in [(firm, false), (after(dated, rule.years_if_latest), true)] {
                dates.extend(until.map(|until_millis| v1::RetentionDate {
                    rule: rule.name.clone(),
                    until_millis,
                    if_latest,
                }));
            }
        }
    }
    Ok(v1::Retention { dated_millis: millis(dated), dates, ..v1::Retention::default() })
}

/// What the images of a study say now, and all that any version in it ever said.
fn facts(view: &dyn View, keyring: &Keyring, extent: &Extent) -> Result<[Vec<Facts>; 2], Error> {
    let (tenant, Some(study)) = (&extent.tenant, extent.study()) else { return Ok(Default::default()) };
    // What no key will ever open says nothing.
    let lenient = |opened| if let Err(pacsvault_keys::Error::Refused) = opened { Ok(Facts::new()) } else { opened };
    let open = |encrypted: &[u8]| lenient(keyring.shared(tenant, study, encrypted));
    let mut now = Vec::new();
    for group in studies::series_groups(view, tenant, study)? {
        now.push([open(&group.of_study)?, open(&group.of_series)?].concat());
    }
    let mut ever =
        objects::ever_shared(view, extent)?.iter().map(|encrypted| open(encrypted)).collect::<Result<Vec<_>, _>>()?;
    // What corrections have said is no image's.
    ever.retain(|facts| !facts.is_empty() && meant(facts).is_none());
    if let Some(correction) =
        objects::lookup(view, &keyring.catalog_key(&correction_of(tenant, study)), None)?.filter(is_correction)
    {
        let right = lenient(keyring.details(&correction.commit).map(|details| details.attributes))?;
        now.iter_mut().chain(&mut ever).for_each(|facts| correct(facts, &right));
    }
    Ok([now, ever])
}

fn has_id(facts: &&Facts) -> bool {
    !value(facts, tags::PATIENT_ID).is_empty()
}

/// Whom a study shows, as `ID` or `ID@ISSUER`.
pub(crate) fn patients(view: &dyn View, keyring: &Keyring, study: &Extent) -> Result<Vec<String>, Error> {
    let [now, ever] = facts(view, keyring, study)?;
    let series = if now.is_empty() { ever } else { now };
    Ok(BTreeSet::from_iter(series.iter().filter(has_id).map(|facts| patient_label(facts))).into_iter().collect())
}

/// Somebody with a name alone is a patient of this study only, unless one with an ID has that name.
fn pseudonyms(keyring: &Keyring, study: &Extent, series: &[Facts]) -> BTreeSet<Bytes> {
    let known: Vec<Patient> = series.iter().filter(has_id).filter_map(|facts| Patient::of(facts)).collect();
    let label = |facts: &Facts| match Patient::of(facts) {
        _ if has_id(&facts) => Some(patient_label(facts)),
        Some(named) if known.iter().all(|other| other.is_not(&named)) => {
            Some(format!("{study}\\{}", patient_label(facts)))
        }
        _ => None,
    };
    series.iter().filter_map(label).map(|label| raw(&keyring.pseudonym(&study.tenant, &label))).collect()
}

/// Pseudonyms of whom the images of a study show now.
pub(crate) fn shown(view: &dyn View, keyring: &Keyring, study: &Extent) -> Result<Vec<Bytes>, Error> {
    let [now, _] = facts(view, keyring, study)?;
    Ok(pseudonyms(keyring, study, &now).into_iter().collect())
}

/// All that `rules` say of a study. One that is deleted stays as it was known: its correction is gone, too.
pub(crate) fn assess(
    view: &dyn View,
    keyring: &Keyring,
    rules: &[v1::RetentionRule],
    study: &Extent,
    now: WallMillis,
) -> Result<v1::Retention, Error> {
    let (known, [present, ever]) = (retention::retention(view, study)?, facts(view, keyring, study)?);
    let is_deleted = objects::objects_in(view, study)? == 0;
    if is_deleted && !known.patients.is_empty() {
        return Ok(known);
    }
    let series = if present.is_empty() { &ever } else { &present };
    let seen = if known.dated_millis == 0 { now } else { WallMillis(known.dated_millis) };
    let patients = pseudonyms(keyring, study, series);
    let former = pseudonyms(keyring, study, &ever).difference(&patients).cloned().collect();
    let found = dates(if is_deleted { &[] } else { rules }, series, seen, now)?;
    Ok(v1::Retention { patients: patients.into_iter().collect(), former, ..found })
}

#[cfg(test)]
mod tests {
    use pacsvault_model::ids::Date;

    use super::*;

    #[test]
    fn dates_follow_from_facts_and_what_is_unknown_keeps_longer() {
        let when = vec!["Modality=MG".to_owned()];
        let rule =
            v1::RetentionRule { name: "r".into(), when, years: Some(5), until_age: Some(28), years_if_latest: None };
        // 2023-11-14.
        let now = WallMillis(1_700_000_000_000);
        for (modality, dated, born, until) in [
            ("MG", "20200229", "19500101", Some("2025-03-01")),
            ("MG", "2020.01.01", "20150607", Some("2043-06-08")),
            ("MG", "20200101", "", Some("2048-01-02")),
            ("MG", "19700101", "19500101", Some("2028-11-15")),
            ("MG", "29990101", "19500101", Some("2028-11-15")),
            ("CT", "20200101", "19500101", None),
        ] {
            let facts = [(tags::MODALITY, modality), (tags::STUDY_DATE, dated), (tags::PATIENT_BIRTH_DATE, born)];
            let facts = facts.map(|(tag, value)| Attribute { tag, value: value.to_owned() }).to_vec();
            let found = dates(std::slice::from_ref(&rule), &[facts], now, now).expect("a sound rule").dates;
            let day = found.first().map(|date| Date(WallMillis(date.until_millis)).to_string()[..10].to_owned());
            assert_eq!(day.as_deref(), until, "{modality} of {dated}, born {born}");
        }
        for term in ["Modalty=MG", "Modality", "InstanceNumber=1", "StudyDate=soon", "PatientID=7", "Modality=ct"] {
            assert!(check(&[v1::RetentionRule { when: vec![term.to_owned()], ..rule.clone() }]).is_err(), "{term}");
        }
    }
}
