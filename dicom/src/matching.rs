//! Matches attribute values against the keys of a query (`SPEC: PS3.4 §C.2.2.2`).
//!
//! # Invariants
//!
//! - Person names are compared after [`fold_name`] has normalized them. All other text is
//!   case-sensitive, except for a study description in a fuzzy search.
//! - The time to match a pattern is at most proportional to its length times the length of the
//!   value, regardless of the number of wildcards.

use std::ops::RangeInclusive;

use chrono::{NaiveDate, NaiveTime};
use unicode_normalization::UnicodeNormalization;

use crate::{
    attributes::{IndexedAttribute, Vr},
    date_time::{RangeKey, parse_date, parse_date_key, parse_time, parse_time_key},
    tags,
};

/// The maximum number of values in one key. It allows for long, machine-generated lists of UIDs.
const VALUES_MAX: usize = 10_000;
/// The number of component groups of a person name.
const NAME_GROUPS: usize = 3;
/// The number of components in one group of a person name.
const NAME_COMPONENTS: usize = 5;
pub(crate) const REVERSED_RANGE: &str = "the range ends before it starts";

/// The value of a query key is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid {keyword}: {reason}")]
pub struct InvalidQueryKey {
    /// The keyword of the attribute.
    pub keyword: String,
    pub reason: String,
}

/// The condition that a query places on one attribute.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AttributeMatcher {
    /// Universal matching: accepts any value, including an empty one.
    Any,
    /// Accepts a value that matches any of these patterns. `*` matches any sequence of characters,
    /// and `?` matches one character.
    Patterns(Vec<String>),
    /// Matches a person name against patterns that `fold_name` has normalized. A single pattern may
    /// match any component group (alphabetic, ideographic or phonetic). With several patterns, each
    /// must match the group at its position, and an empty pattern matches any group.
    PersonName(Vec<String>),
    /// Accepts a person name that matches `groups` as for [`Self::PersonName`], or in which each of
    /// `words` matches the start of a word. Both are patterns that `fold_name` has normalized.
    FuzzyName {
        groups: Vec<String>,
        words: Vec<String>,
    },
    /// Accepts any of these numbers, regardless of leading zeros and a plus sign.
    Numbers(Vec<i64>),
    /// Accepts a valid date within this range.
    Dates(RangeInclusive<NaiveDate>),
    /// Accepts a valid time within this range.
    Times(RangeInclusive<NaiveTime>),
}

impl AttributeMatcher {
    /// Parses the value of a query key.
    ///
    /// # Errors
    ///
    /// Returns an error if a date, time, number or name is malformed, or if the key lists too many
    /// values.
    pub fn parse(attribute: &IndexedAttribute, value: &str) -> Result<Self, InvalidQueryKey> {
        let value = value.trim();
        if is_universal(value) {
            return Ok(Self::Any);
        }
        let matcher = match attribute.vr {
            Vr::Pn => parse_name(value),
            Vr::Da => ordered_range(parse_date_key(value)).map(Self::Dates),
            Vr::Tm => ordered_range(parse_time_key(value)).map(Self::Times),
            Vr::Is | Vr::Us if !value.contains(['*', '?']) => parse_numbers(value),
            Vr::As | Vr::Cs | Vr::Is | Vr::Lo | Vr::Sh | Vr::Ui | Vr::Us => parse_patterns(value),
        };
        matcher.map_err(|reason| InvalidQueryKey {
            keyword: attribute.keyword.to_owned(),
            reason,
        })
    }

    /// Like [`Self::parse`], but a person name or a study description also matches by its words, in
    /// any order and by prefix. For example, "joh smi" matches Smith^John.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Self::parse`].
    pub fn parse_fuzzy(attribute: &IndexedAttribute, value: &str) -> Result<Self, InvalidQueryKey> {
        let groups = match Self::parse(attribute, value)? {
            Self::PersonName(groups) => groups,
            Self::Patterns(patterns)
                if attribute.tag == tags::STUDY_DESCRIPTION && patterns.len() == 1 =>
            {
                vec![fold_name(&patterns[0])]
            }
            other => return Ok(other),
        };
        let words: Vec<String> = groups
            .iter()
            .flat_map(|group| split_words(group))
            .filter(|word| !is_universal(word))
            .map(|word| format!("{word}*"))
            .collect();
        if words.is_empty() {
            return Ok(Self::PersonName(groups));
        }
        Ok(Self::FuzzyName { groups, words })
    }

    /// Returns whether a stored value matches. If it contains several values separated by `\`, one
    /// match is enough.
    pub fn accepts(&self, stored: &str) -> bool {
        match self {
            Self::Any => true,
            Self::Patterns(patterns) => stored.split('\\').any(|value| {
                patterns
                    .iter()
                    .any(|pattern| matches_wildcard(pattern, value.trim()))
            }),
            Self::PersonName(patterns) => matches_name(patterns, &name_groups(stored)),
            Self::FuzzyName { groups, words } => {
                let stored_groups = name_groups(stored);
                let has_word = |pattern: &String| {
                    let mut stored_words =
                        stored_groups.iter().flat_map(|group| split_words(group));
                    stored_words.any(|word| matches_wildcard(pattern, word))
                };
                words.iter().all(has_word) || matches_name(groups, &stored_groups)
            }
            Self::Numbers(numbers) => stored
                .split('\\')
                .filter_map(|value| value.trim().parse().ok())
                .any(|number| numbers.contains(&number)),
            Self::Dates(range) => parse_date(stored).is_some_and(|date| range.contains(&date)),
            Self::Times(range) => parse_time(stored).is_some_and(|time| range.contains(&time)),
        }
    }
}

/// Returns whether the value of a key matches everything, because it is empty or consists of `*`.
pub fn is_universal(value: &str) -> bool {
    value.trim().bytes().all(|byte| byte == b'*')
}

/// Returns `pattern`, followed by the patterns that result from removing its trailing `^*`
/// components one at a time. A stored name omits its trailing empty components, so `doe^*^*` must
/// also match `doe^jane` and `doe`.
pub fn name_pattern_variants(pattern: &str) -> impl Iterator<Item = &str> {
    std::iter::successors(Some(pattern), |pattern| {
        let shorter = pattern.strip_suffix('*')?.trim_end_matches('*');
        shorter
            .ends_with('^')
            .then(|| shorter.trim_end_matches('^'))
    })
    .take(NAME_COMPONENTS)
}

/// Returns the three component groups of a person name, normalized with [`fold_name`]. A missing
/// group is empty.
pub fn name_groups(name: &str) -> [String; 3] {
    let mut groups = name.split('=').map(fold_name);
    std::array::from_fn(|_| groups.next().unwrap_or_default())
}

/// Normalizes a name for comparison. This removes differences in case, accents and character width,
/// whitespace around components, and trailing separators.
pub fn fold_name(text: &str) -> String {
    let lowercase: String = if text.is_ascii() {
        text.to_ascii_lowercase()
    } else {
        let lowercase = text
            .nfkd()
            .filter(|c| !('\u{300}'..='\u{36f}').contains(c))
            .flat_map(char::to_lowercase);
        // Sigma is the only letter whose lower-case form differs at the end of a word.
        lowercase
            .map(|c| if c == 'ς' { 'σ' } else { c })
            .nfc()
            .collect()
    };
    let parts: Vec<&str> = lowercase.split('^').map(str::trim).collect();
    parts.join("^").trim_end_matches('^').to_owned()
}

/// Splits a name that `fold_name` has normalized into words.
pub fn split_words(name: &str) -> impl Iterator<Item = &str> {
    name.split([' ', '^', ',', '-'])
        .filter(|word| !word.is_empty())
}

fn matches_name(patterns: &[String], groups: &[String; NAME_GROUPS]) -> bool {
    let matches_group = |pattern: &str, group: &str| {
        name_pattern_variants(pattern).any(|variant| matches_wildcard(variant, group))
    };
    match patterns {
        [pattern] => groups.iter().any(|group| matches_group(pattern, group)),
        _ => patterns
            .iter()
            .zip(groups)
            .all(|(pattern, group)| pattern.is_empty() || matches_group(pattern, group)),
    }
}

fn parse_name(value: &str) -> Result<AttributeMatcher, String> {
    if value.contains('\\') {
        return Err("a list of names is not supported".to_owned());
    }
    if value.split('=').count() > NAME_GROUPS {
        return Err(format!("more than {NAME_GROUPS} component groups"));
    }
    let mut groups: Vec<String> = value.split('=').map(fold_name).collect();
    // Clients send patterns such as `*^*` for an empty search form.
    for group in &mut groups {
        if group.bytes().all(|byte| matches!(byte, b'*' | b'^')) {
            group.clear();
        }
    }
    if groups.iter().all(String::is_empty) {
        return Ok(AttributeMatcher::Any);
    }
    Ok(AttributeMatcher::PersonName(groups))
}

/// Splits a list into its non-empty values.
fn split_list(value: &str) -> Result<impl Iterator<Item = &str>, String> {
    let values = value
        .split('\\')
        .map(str::trim)
        .filter(|item| !item.is_empty());
    match values.clone().count() {
        0 => Err("the list contains no values".to_owned()),
        1..=VALUES_MAX => Ok(values),
        count => Err(format!("{count} values exceed the limit of {VALUES_MAX}")),
    }
}

fn parse_patterns(value: &str) -> Result<AttributeMatcher, String> {
    let patterns: Vec<String> = split_list(value)?.map(str::to_owned).collect();
    if patterns.iter().any(|pattern| is_universal(pattern)) {
        return Ok(AttributeMatcher::Any);
    }
    Ok(AttributeMatcher::Patterns(patterns))
}

fn parse_numbers(value: &str) -> Result<AttributeMatcher, String> {
    let numbers: Result<Vec<i64>, _> = split_list(value)?.map(str::parse).collect();
    numbers
        .map(AttributeMatcher::Numbers)
        .map_err(|_| "expected an integer".to_owned())
}

fn ordered_range<T: PartialOrd>(
    key: Result<RangeKey<T>, &str>,
) -> Result<RangeInclusive<T>, String> {
    let range = key?.range;
    if range.is_empty() {
        return Err(REVERSED_RANGE.to_owned());
    }
    Ok(range)
}

/// Returns whether `text` matches `pattern`, in which `*` matches any sequence of characters and
/// `?` matches one.
fn matches_wildcard(pattern: &str, text: &str) -> bool {
    let mut pattern_rest = pattern.chars();
    let mut text_rest = text.chars();
    // The pattern after the most recent `*`, and the position in the text at which it was last
    // tried.
    let mut backtrack: Option<(std::str::Chars<'_>, std::str::Chars<'_>)> = None;
    loop {
        let pattern_char = pattern_rest.next();
        let text_char = text_rest.clone().next();
        match (pattern_char, text_char) {
            (Some('*'), _) => backtrack = Some((pattern_rest.clone(), text_rest.clone())),
            (None, None) => return true,
            (Some(pattern), Some(c)) if pattern == '?' || pattern == c => {
                text_rest.next();
            }
            _ => {
                let Some((after_star, retry_from)) = &mut backtrack else {
                    return false;
                };
                if retry_from.next().is_none() {
                    return false;
                }
                pattern_rest = after_star.clone();
                text_rest = retry_from.clone();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::attributes::lookup_searchable_by_name;

    fn accepts(keyword: &str, key: &str, stored: &str) -> bool {
        let attribute = lookup_searchable_by_name(keyword).expect("a searchable attribute");
        AttributeMatcher::parse(attribute, key)
            .expect("a valid key")
            .accepts(stored)
    }

    fn accepts_fuzzy(key: &str, stored: &str) -> bool {
        let attribute = lookup_searchable_by_name("PatientName").expect("a searchable attribute");
        AttributeMatcher::parse_fuzzy(attribute, key)
            .expect("a valid key")
            .accepts(stored)
    }

    #[test]
    fn names_match_regardless_of_case_accents_and_script() {
        for (key, stored) in [
            ("muller^*", "MÜLLER^Jörg"),
            ("MÜLLER", "Muller^^^"),
            ("山田*", "Yamada^Tarou=山田^太郎=やまだ^たろう"),
            (
                "yamada^tarou=山田^太郎",
                "Yamada^Tarou=山田^太郎=やまだ^たろう",
            ),
            ("=山田*", "Yamada^Tarou=山田^太郎"),
            ("ﾔﾏﾀﾞ*", "ヤマダ^タロウ"),
            ("?oe^*", "Doe^Jane"),
            ("иванов*", "ИВАНОВ^Пётр"),
        ] {
            assert!(accepts("PatientName", key, stored), "{key} {stored}");
        }
        for (key, stored) in [
            ("doe", "Doe^Jane"),
            ("かん*", "がん^あ"),
            ("yamada=佐藤*", "Yamada=山田"),
            ("doe*", ""),
        ] {
            assert!(!accepts("PatientName", key, stored), "{key} {stored}");
        }
    }

    #[test]
    fn fuzzy_matching_accepts_only_word_prefixes() {
        assert!(accepts_fuzzy("jör mul", "MÜLLER^Jörg"));
        assert!(!accepts_fuzzy("org", "MÜLLER^Jörg"));
    }

    #[test]
    fn fuzzy_matching_honors_wildcards() {
        for (key, stored, expected) in [
            ("*maier*", "Obermaier^Anna", true),
            ("*maier, anna*", "Obermaier^Anna", true),
            ("ann ob?rm", "Obermaier^Anna", true),
            ("o*anna", "Obermaier^Anna", true),
            ("yamada=山田", "Yamada^Tarou=山田^太郎", true),
            ("*meier*", "Obermaier^Anna", false),
            ("maier*", "Obermaier^Anna", false),
            (",", "Obermaier^Anna", false),
        ] {
            assert_eq!(accepts_fuzzy(key, stored), expected, "{key}");
        }
    }

    #[test]
    fn trailing_wildcard_components_match_omitted_components() {
        for (key, stored, expected) in [
            ("DOE*^JA*^*^*^*", "Doe^Jane", true),
            ("doe^*", "Doe", true),
            ("doe^jane^^", "Doe^Jane", true),
            ("*^*", "", true),
            ("doe^*", "Doerr^Jane", false),
            ("doe^?*", "Doe", false),
        ] {
            assert_eq!(accepts("PatientName", key, stored), expected, "{key}");
        }
    }

    #[test]
    fn numbers_match_by_value() {
        assert!(accepts("SeriesNumber", "7", "007"));
        assert!(accepts("SeriesNumber", "3\\+07", "7"));
        assert!(!accepts("SeriesNumber", "7", "70"));
    }

    #[test]
    fn unmatchable_keys_are_rejected() {
        for (keyword, key) in [
            ("StudyDate", "20240230"),
            ("StudyDate", "2024-01-05"),
            ("StudyDate", "2024011"),
            ("StudyDate", "20240101\\20240102"),
            ("StudyDate", "20240102-20240101"),
            ("StudyTime", "2200-0600"),
            ("StudyTime", "0860"),
            ("StudyTime", "080"),
            ("StudyTime", "08.5"),
            ("SeriesNumber", "seven"),
            ("PatientName", "Doe\\Roe"),
            ("PatientName", "a=b=c=d"),
            ("PatientID", "\\"),
        ] {
            let attribute = lookup_searchable_by_name(keyword).expect("a searchable attribute");
            assert!(AttributeMatcher::parse(attribute, key).is_err(), "{key}");
        }
    }

    #[test]
    fn dates_and_times_match_ranges() {
        for (keyword, key, stored, expected) in [
            ("StudyDate", "20240101-20240131", "20240131", true),
            ("StudyDate", "20240101-", "20231231", false),
            ("StudyDate", "-2024", "20241231", true),
            ("StudyDate", "2024.01.05", "20240105", true),
            ("StudyDate", "20240105", "2024.01.05", true),
            ("StudyDate", "20240105", "", false),
            ("StudyTime", "10", "105959.123", true),
            ("StudyTime", "100000-1030", "10:30:15", true),
            ("StudyTime", "1000-1030", "103100", false),
            ("StudyTime", "0800-09", "08", true),
            ("StudyTime", "080000.000-", "0800", true),
            ("StudyTime", "0800-09", "8:30", true),
            ("StudyTime", "-080000.1", "080000.2", false),
            ("StudyDate", "20240101-", "UNKNOWN", false),
        ] {
            assert_eq!(
                accepts(keyword, key, stored),
                expected,
                "{keyword} {key} {stored}"
            );
        }
    }

    #[test]
    fn malformed_date_is_rejected() {
        let date = lookup_searchable_by_name("0008,0020").expect("a searchable attribute");
        assert!(AttributeMatcher::parse(date, "yesterday").is_err());
        assert!(AttributeMatcher::parse(date, "-").is_err());
    }

    #[test]
    fn other_values_match_case_sensitively() {
        for (keyword, key, stored, expected) in [
            ("PatientID", "a*7", "a-17", true),
            ("PatientID", "A*7", "a-17", false),
            ("Modality", "CT\\MR", "MR", true),
            ("ModalitiesInStudy", "SR", "CT\\SR", true),
            ("StudyInstanceUID", "1.2\\1.3", "1.3", true),
            ("StudyInstanceUID", "1.2", "1.2.3", false),
            ("PatientID", "*", "", true),
            ("PatientID", "?", "", false),
        ] {
            assert_eq!(
                accepts(keyword, key, stored),
                expected,
                "{keyword} {key} {stored}"
            );
        }
    }

    #[test]
    fn many_wildcards_do_not_cause_exponential_backtracking() {
        let pattern = "*a".repeat(500);
        assert!(!matches_wildcard(&pattern, &"a".repeat(499)));
        assert!(matches_wildcard(&pattern, &"a".repeat(500)));
    }
}
