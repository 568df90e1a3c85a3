//! Converts the keys of a query to conditions (`SPEC: PS3.4 §C.2.2.2`).
//!
//! Most keys are matched separately. Two groups of keys are matched together:
//!
//! - The keys inside the Request Attributes Sequence must all match the same item.
//! - A date and its time form one value, if the query requests combined matching or specifies a
//!   time zone.
//!
//! Two attributes in a query are options and not keys. Timezone Offset From UTC gives the time zone
//! of the keys, and Extended Matching Mechanisms requests combined matching.
//!
//! # Invariants
//!
//! Every key either restricts the result, is universal, or causes an error.

use std::ops::RangeInclusive;

use chrono::{NaiveDate, NaiveTime, TimeDelta};

use crate::patient::attribute_value;
use crate::{
    attribute::Attribute,
    attributes::{IndexedAttribute, Level, keyword, lookup_searchable},
    date_time::{self, ALL_TIMES, RangeForm},
    matching::{AttributeMatcher, InvalidQueryKey, REVERSED_RANGE, is_universal},
    request_attributes, tags,
};

/// The value of Extended Matching Mechanisms that requests combined date and time matching (`SPEC:
/// PS3.3 §C.38.2.1.1.1`).
const COMBINED_DATE_TIME: &str = "DATETIME";
/// The dates that have a corresponding time.
const DATE_TIME_PAIRS: [(u32, u32); 3] = [
    (tags::STUDY_DATE, tags::STUDY_TIME),
    (tags::SERIES_DATE, tags::SERIES_TIME),
    (
        tags::PERFORMED_PROCEDURE_STEP_START_DATE,
        tags::PERFORMED_PROCEDURE_STEP_START_TIME,
    ),
];

/// A condition that a search result must satisfy.
#[derive(Debug, Clone)]
pub enum Condition {
    /// A condition on one attribute.
    Attribute(&'static IndexedAttribute, AttributeMatcher),
    /// A condition on a date and its time.
    DateTime(DateTimeCondition),
    /// One item of the Request Attributes Sequence must satisfy all of these matchers.
    RequestItem(Vec<(u32, AttributeMatcher)>),
}

/// Matches a date and a time, after converting them to the time zone of the query.
#[derive(Debug, Clone)]
pub struct DateTimeCondition {
    date_attribute: &'static IndexedAttribute,
    time_tag: u32,
    dates: Option<RangeInclusive<NaiveDate>>,
    times: Option<RangeInclusive<NaiveTime>>,
    /// Whether the start time applies only to the first date, and the end time only to the last.
    is_combined: bool,
    /// The offset from UTC in which the keys are expressed.
    offset: Option<TimeDelta>,
}

/// The options that change the meaning of date and time keys.
#[derive(Default)]
struct DateTimeOptions {
    is_combined: bool,
    offset: Option<TimeDelta>,
}

impl Condition {
    /// Returns the level of the attributes that the condition examines.
    pub fn level(&self) -> Level {
        match self {
            Self::Attribute(attribute, _) => attribute.level,
            Self::DateTime(condition) => condition.date_attribute.level,
            Self::RequestItem(_) => Level::Series,
        }
    }

    /// Returns the attributes that the condition examines.
    pub fn tags(&self) -> Vec<u32> {
        match self {
            Self::Attribute(attribute, _) => vec![attribute.tag],
            Self::DateTime(condition) => vec![
                condition.date_attribute.tag,
                condition.time_tag,
                tags::TIMEZONE_OFFSET_FROM_UTC,
            ],
            Self::RequestItem(matchers) => matchers.iter().map(|(tag, _)| *tag).collect(),
        }
    }

    /// Returns whether an entity satisfies the condition. `value_of` returns the entity's value for
    /// a tag, or an empty string.
    pub fn accepts<'a>(&self, value_of: impl Fn(u32) -> &'a str) -> bool {
        match self {
            Self::Attribute(attribute, matcher) => matcher.accepts(value_of(attribute.tag)),
            Self::DateTime(condition) => condition.accepts(
                value_of(condition.date_attribute.tag),
                value_of(condition.time_tag),
                value_of(tags::TIMEZONE_OFFSET_FROM_UTC),
            ),
            Self::RequestItem(matchers) => request_attributes::items(value_of)
                .iter()
                .any(|item| item.matches(matchers)),
        }
    }
}

impl DateTimeCondition {
    /// Returns a weaker condition on the stored date alone, which an index can evaluate.
    fn stored_dates(&self) -> Option<Condition> {
        let dates = date_time::in_any_zone(self.dates.as_ref()?);
        let matcher = AttributeMatcher::Dates(dates);
        Some(Condition::Attribute(self.date_attribute, matcher))
    }

    fn accepts(&self, date: &str, time: &str, offset: &str) -> bool {
        let mut date = date_time::parse_date(date);
        let mut time = date_time::parse_time(time);
        // A value without an offset is assumed to be in the time zone of the query.
        if let Some((to, from)) = self.offset.zip(date_time::parse_offset(offset))
            && let Some(local_time) = time
        {
            date = date.map(|date| (date.and_time(local_time) + (to - from)).date());
            time = Some(local_time + (to - from));
        }
        if let (true, Some(dates), Some(times)) = (self.is_combined, &self.dates, &self.times) {
            // A date without a time matches only if the range contains the entire day.
            let period = time.map_or(ALL_TIMES, |time| time..=time);
            return date.is_some_and(|date| {
                (*dates.start(), *times.start()) <= (date, *period.start())
                    && (date, *period.end()) <= (*dates.end(), *times.end())
            });
        }
        is_within(self.dates.as_ref(), date) && is_within(self.times.as_ref(), time)
    }
}

/// Requests combined matching of the dates and times in `filters`. The option is added only if it
/// can have an effect, because it becomes part of the audit record of the search.
pub fn combine_dates_and_times(filters: &mut Vec<Attribute>) {
    let has_range = |tag: u32| {
        filters
            .iter()
            .any(|filter| filter.tag == tag && filter.value.contains('-'))
    };
    if DATE_TIME_PAIRS
        .iter()
        .any(|(date, time)| has_range(*date) && has_range(*time))
    {
        filters.push(Attribute {
            tag: tags::EXTENDED_MATCHING_MECHANISMS,
            value: COMBINED_DATE_TIME.to_owned(),
        });
    }
}

/// Restricts a search by Patient ID to `issuer`, unless `keys` name an issuer or a UID. The issuer `*`
/// matches every patient.
pub fn add_default_issuer(keys: &mut Vec<Attribute>, issuer: &str) {
    let selects = |tag| !attribute_value(keys, tag).trim_matches('*').is_empty();
    let has_uid = [
        tags::STUDY_INSTANCE_UID,
        tags::SERIES_INSTANCE_UID,
        tags::SOP_INSTANCE_UID,
    ]
    .into_iter()
    .any(selects);
    let tag = tags::ISSUER_OF_PATIENT_ID;
    if !issuer.is_empty()
        && selects(tags::PATIENT_ID)
        && !has_uid
        && attribute_value(keys, tag).is_empty()
    {
        keys.retain(|key| key.tag != tag);
        keys.push(Attribute {
            tag,
            value: issuer.to_owned(),
        });
    }
}

/// Converts `filters` to conditions, all of which a result must satisfy. Universal keys produce no
/// condition. `is_fuzzy` selects fuzzy matching of person names.
///
/// # Errors
///
/// Fails if an attribute is not searchable or a value is malformed.
pub fn parse_conditions(
    filters: &[Attribute],
    is_fuzzy: bool,
) -> Result<Vec<Condition>, InvalidQueryKey> {
    let mut options = DateTimeOptions::default();
    let mut keys = Vec::new();
    for Attribute { tag, value } in filters {
        let value = value.trim();
        match *tag {
            tags::EXTENDED_MATCHING_MECHANISMS if value == COMBINED_DATE_TIME => {
                options.is_combined = true;
            }
            tags::TIMEZONE_OFFSET_FROM_UTC if is_universal(value) => {}
            tags::TIMEZONE_OFFSET_FROM_UTC => {
                let offset = date_time::parse_offset(value);
                options.offset = Some(offset.ok_or(invalid(*tag, "expected +HHMM or -HHMM"))?);
            }
            tag => {
                let attribute = lookup_searchable(tag)
                    .ok_or_else(|| invalid(tag, "not a searchable attribute"))?;
                if !is_universal(value) {
                    keys.push((attribute, value));
                }
            }
        }
    }
    let mut conditions = Vec::new();
    for pair in DATE_TIME_PAIRS {
        if let Some(condition) = take_date_time(&mut keys, pair, &options)? {
            conditions.extend(condition.stored_dates());
            conditions.push(Condition::DateTime(condition));
        }
    }
    let mut item_matchers = Vec::new();
    for (attribute, value) in keys {
        let matcher = if is_fuzzy {
            AttributeMatcher::parse_fuzzy(attribute, value)?
        } else {
            AttributeMatcher::parse(attribute, value)?
        };
        match matcher {
            AttributeMatcher::Any => {}
            matcher if attribute.sequence().is_some() => {
                if item_matchers.iter().any(|(tag, _)| *tag == attribute.tag) {
                    return Err(invalid(attribute.tag, "the key occurs more than once"));
                }
                item_matchers.push((attribute.tag, matcher));
            }
            matcher => conditions.push(Condition::Attribute(attribute, matcher)),
        }
    }
    if !item_matchers.is_empty() {
        conditions.push(Condition::RequestItem(item_matchers));
    }
    Ok(conditions)
}

/// Removes the keys for a date and its time from `keys`, if `options` require that they be matched
/// together.
fn take_date_time(
    keys: &mut Vec<(&'static IndexedAttribute, &str)>,
    (date_tag, time_tag): (u32, u32),
    options: &DateTimeOptions,
) -> Result<Option<DateTimeCondition>, InvalidQueryKey> {
    let is_needed = options.is_combined || options.offset.is_some();
    let Some(date_attribute) = lookup_searchable(date_tag).filter(|_| is_needed) else {
        return Ok(None);
    };
    let mut take = |tag: u32| {
        let mut values = keys.extract_if(.., |(attribute, _)| attribute.tag == tag);
        match (values.next(), values.next()) {
            (first, None) => Ok(first.map(|(_, value)| value)),
            _ => Err(invalid(tag, "the key occurs more than once")),
        }
    };
    let dates = take(date_tag)?.map(date_time::parse_date_key).transpose();
    let dates = dates.map_err(|reason| invalid(date_tag, reason))?;
    let times = take(time_tag)?.map(date_time::parse_time_key).transpose();
    let times = times.map_err(|reason| invalid(time_tag, reason))?;
    if dates.is_none() && times.is_none() {
        return Ok(None);
    }
    if dates.as_ref().is_some_and(|key| key.range.is_empty()) {
        return Err(invalid(date_tag, REVERSED_RANGE));
    }
    // Only ranges of the same form are combined (`SPEC: PS3.4 §C.2.2.2.5`).
    let combined_dates = dates.as_ref().filter(|dates| {
        options.is_combined
            && dates.form != RangeForm::Single
            && times.as_ref().is_some_and(|times| times.form == dates.form)
    });
    let spans_days = combined_dates.is_some_and(|key| key.range.start() < key.range.end());
    if !spans_days && times.as_ref().is_some_and(|key| key.range.is_empty()) {
        return Err(invalid(time_tag, REVERSED_RANGE));
    }
    Ok(Some(DateTimeCondition {
        date_attribute,
        time_tag,
        is_combined: combined_dates.is_some(),
        dates: dates.map(|key| key.range),
        times: times.map(|key| key.range),
        offset: options.offset,
    }))
}

fn is_within<T: PartialOrd>(range: Option<&RangeInclusive<T>>, value: Option<T>) -> bool {
    range.is_none_or(|range| value.is_some_and(|value| range.contains(&value)))
}

fn invalid(tag: u32, reason: &str) -> InvalidQueryKey {
    InvalidQueryKey {
        keyword: keyword(tag),
        reason: reason.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const HOUR: i64 = 3_600;
    const DAY: i64 = 24 * HOUR;

    fn filters(keys: &[(u32, &str)]) -> Vec<Attribute> {
        let to_attribute = |(tag, value): &(u32, &str)| Attribute {
            tag: *tag,
            value: (*value).to_owned(),
        };
        keys.iter().map(to_attribute).collect()
    }

    /// Returns whether `stored` matches, or `None` if the keys are rejected.
    fn evaluate(keys: &[Attribute], stored: &[(u32, &str)]) -> Option<bool> {
        let value_of = |tag| {
            let attribute = stored.iter().find(|(stored_tag, _)| *stored_tag == tag);
            attribute.map_or("", |(_, value)| *value)
        };
        let conditions = parse_conditions(keys, false).ok()?;
        Some(
            conditions
                .iter()
                .all(|condition| condition.accepts(value_of)),
        )
    }

    /// A time as text, with the first and last second that it covers.
    #[derive(Debug, Clone)]
    struct ModelTime {
        text: String,
        first: i64,
        last: i64,
    }

    /// Generates times of every precision, with and without colons. The few distinct values make
    /// equal bounds likely.
    fn model_time() -> impl Strategy<Value = ModelTime> {
        let hour = prop::sample::select(vec![0, 1, 8, 9, 22, 23]);
        let part = || prop::sample::select(vec![0, 30, 59]);
        let separator = prop::sample::select(vec!["", ":"]);
        (hour, part(), part(), 1..=3_usize, separator).prop_map(
            |(hour, minute, second, precision, separator): (i64, i64, i64, _, _)| {
                let components = &[(hour, HOUR), (minute, 60), (second, 1)][..precision];
                let texts: Vec<String> = components
                    .iter()
                    .map(|(number, _)| format!("{number:02}"))
                    .collect();
                let first: i64 = components.iter().map(|(number, unit)| number * unit).sum();
                ModelTime {
                    text: texts.join(separator),
                    first,
                    last: first + components[precision - 1].1 - 1,
                }
            },
        )
    }

    /// Consecutive days around a leap day. The model represents a day by its index.
    const DAYS: [&str; 5] = ["20240227", "20240228", "20240229", "20240301", "20240302"];
    const ZONES: [(&str, i64); 4] = [
        ("-1200", -12 * HOUR),
        ("+0000", 0),
        ("+0530", 5 * HOUR + 1_800),
        ("+1400", 14 * HOUR),
    ];

    fn model_day() -> impl Strategy<Value = (&'static str, i64)> {
        prop::sample::select(DAYS.into_iter().zip(0..).collect::<Vec<_>>())
    }

    fn model_zone() -> impl Strategy<Value = Option<(&'static str, i64)>> {
        prop::option::of(prop::sample::select(ZONES.to_vec()))
    }

    /// Generates whether a range has a start and whether it has an end.
    fn model_form() -> impl Strategy<Value = (bool, bool)> {
        prop::sample::select(vec![
            (true, true),
            (true, true),
            (true, false),
            (false, true),
        ])
    }

    fn range_text((has_start, has_end): (bool, bool), start: &str, end: &str) -> String {
        let start = if has_start { start } else { "" };
        let end = if has_end { end } else { "" };
        format!("{start}-{end}")
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(4_000))]

        /// The model counts seconds since the first day.
        #[test]
        fn date_and_time_ranges_agree_with_a_model(
            (first_day, last_day, date_form) in (model_day(), model_day(), model_form()),
            (start, end, time_form) in (model_time(), model_time(), model_form()),
            (query_zone, wants_combined) in (model_zone(), any::<bool>()),
            (day, time, zone) in (model_day(), model_time(), model_zone()),
        ) {
            let mut keys = filters(&[
                (tags::STUDY_DATE, &range_text(date_form, first_day.0, last_day.0)),
                (tags::STUDY_TIME, &range_text(time_form, &start.text, &end.text)),
                (tags::TIMEZONE_OFFSET_FROM_UTC, query_zone.map_or("", |zone| zone.0)),
            ]);
            if wants_combined {
                combine_dates_and_times(&mut keys);
            }
            let stored = [
                (tags::STUDY_DATE, day.0),
                (tags::STUDY_TIME, time.text.as_str()),
                (tags::TIMEZONE_OFFSET_FROM_UTC, zone.map_or("", |zone| zone.0)),
            ];

            let shift = query_zone.zip(zone).map_or(0, |(to, from)| to.1 - from.1);
            let instant = day.1 * DAY + time.first + shift;
            let from_day = if date_form.0 { first_day.1 } else { -100 };
            let to_day = if date_form.1 { last_day.1 } else { 100 };
            let from_time = if time_form.0 { start.first } else { 0 };
            let to_time = if time_form.1 { end.last } else { DAY - 1 };
            let expected = if wants_combined && date_form == time_form {
                let range = from_day * DAY + from_time..=to_day * DAY + to_time;
                (!range.is_empty()).then(|| range.contains(&instant))
            } else {
                (from_day <= to_day && from_time <= to_time).then(|| {
                    (from_day..=to_day).contains(&instant.div_euclid(DAY))
                        && (from_time..=to_time).contains(&instant.rem_euclid(DAY))
                })
            };
            prop_assert_eq!(evaluate(&keys, &stored), expected);
        }
    }

    #[test]
    fn date_without_a_time_matches_only_the_inner_days_of_a_combined_range() {
        let mut keys = filters(&[
            (tags::STUDY_DATE, "20240101-20240103"),
            (tags::STUDY_TIME, "22-06"),
        ]);
        combine_dates_and_times(&mut keys);
        for (date, expected) in [("20240101", false), ("20240102", true), ("20240103", false)] {
            assert_eq!(evaluate(&keys, &[(tags::STUDY_DATE, date)]), Some(expected));
        }
    }

    #[test]
    fn malformed_offset_is_rejected() {
        for offset in ["0100", "+1", "+0160", "+1500", "UTC", "é100"] {
            let keys = filters(&[(tags::TIMEZONE_OFFSET_FROM_UTC, offset)]);
            assert_eq!(evaluate(&keys, &[]), None, "{offset}");
        }
    }

    #[test]
    fn sequence_keys_must_match_the_same_item() {
        let stored = [
            (tags::REQUESTED_PROCEDURE_ID, "P1\\P2\\P3"),
            (tags::SCHEDULED_PROCEDURE_STEP_ID, "\\S2\\S3"),
        ];
        for (procedure, step, expected) in [
            ("P2", "S2", true),
            ("P1", "", true),
            ("P1", "S2", false),
            ("P2", "S3", false),
        ] {
            let keys = filters(&[
                (tags::REQUESTED_PROCEDURE_ID, procedure),
                (tags::SCHEDULED_PROCEDURE_STEP_ID, step),
            ]);
            assert_eq!(
                evaluate(&keys, &stored),
                Some(expected),
                "{procedure} {step}"
            );
        }
    }
}
