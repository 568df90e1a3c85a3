//! Matches attribute values against the keys of a query (`SPEC: PS3.4 §C.2.2.2`).
//!
//! # Invariants
//!
//! - Person names are compared after [`fold_name`] has normalized them. All other text is
//!   case-sensitive.
//! - The time to match a pattern is at most proportional to its length times the length of the
//!   value, regardless of the number of wildcards.

use unicode_normalization::UnicodeNormalization;

use crate::attributes::{IndexedAttribute, Vr};

/// The maximum number of values in one key. It allows for long, machine-generated lists of UIDs.
const VALUES_MAX: usize = 10_000;
/// Sorts after every digit, period and colon. Appending it to an upper bound includes every value
/// that starts with that bound.
const UPPER_BOUND_SUFFIX: char = '~';

/// The value of a query key is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid {keyword}: {reason}")]
pub struct InvalidQueryKey {
    /// The keyword of the attribute.
    pub keyword: &'static str,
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
    /// Accepts a person name if each of these strings, normalized by `fold_name`, is a prefix of
    /// one of the name's words.
    WordPrefixes(Vec<String>),
    /// Accepts a date or time within an inclusive range, compared as text.
    Range(String, String),
}

impl AttributeMatcher {
    /// Parses the value of a query key.
    ///
    /// # Errors
    ///
    /// Returns an error if a date or time is malformed, or if the key lists too many values.
    pub fn parse(attribute: &IndexedAttribute, value: &str) -> Result<Self, InvalidQueryKey> {
        let invalid = |reason: String| InvalidQueryKey {
            keyword: attribute.keyword,
            reason,
        };
        let value = value.trim();
        // A single `*` is equivalent to an empty value.
        if value.is_empty() || value == "*" {
            return Ok(Self::Any);
        }
        match attribute.vr {
            Vr::Pn => Ok(Self::PersonName(value.split('=').map(fold_name).collect())),
            Vr::Da | Vr::Tm => parse_range(attribute.vr, value).map_err(invalid),
            _ => {
                let values: Vec<String> = value
                    .split('\\')
                    .map(|item| item.trim().to_owned())
                    .collect();
                if values.len() > VALUES_MAX {
                    return Err(invalid(format!(
                        "{} values exceed the limit of {VALUES_MAX}",
                        values.len()
                    )));
                }
                Ok(Self::Patterns(values))
            }
        }
    }

    /// Creates a matcher for the words of a name, in any order and by prefix. For example, "joh
    /// smi" matches Smith^John.
    pub fn word_prefixes(value: &str) -> Self {
        let words: Vec<String> = split_words(&fold_name(value)).map(str::to_owned).collect();
        if words.is_empty() {
            Self::Any
        } else {
            Self::WordPrefixes(words)
        }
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
            Self::PersonName(patterns) => {
                let groups = name_groups(stored);
                match patterns.as_slice() {
                    [pattern] => groups.iter().any(|group| matches_wildcard(pattern, group)),
                    group_patterns => {
                        let mut pairs = group_patterns.iter().zip(&groups);
                        pairs.all(|(pattern, group)| {
                            pattern.is_empty() || matches_wildcard(pattern, group)
                        })
                    }
                }
            }
            Self::WordPrefixes(prefixes) => {
                let groups = name_groups(stored).join("^");
                prefixes.iter().all(|prefix| {
                    split_words(&groups).any(|word| word.starts_with(prefix.as_str()))
                })
            }
            Self::Range(from, to) => {
                let value = normalize_date_time(stored);
                !value.is_empty()
                    && from.as_str() <= value.as_str()
                    && value.as_str() <= to.as_str()
            }
        }
    }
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
fn split_words(name: &str) -> impl Iterator<Item = &str> {
    name.split([' ', '^', ',', '-', '*', '?'])
        .filter(|word| !word.is_empty())
}

/// Returns the first value of a date or time, without the periods or colons of the legacy formats.
pub fn normalize_date_time(value: &str) -> String {
    let value = value.split('\\').next().unwrap_or_default().trim();
    // A time has one period before its fraction, which must be kept. A legacy date has two.
    let is_date = value.matches('.').count() == 2;
    value
        .chars()
        .filter(|c| *c != ':' && !(is_date && *c == '.'))
        .collect()
}

/// Parses `A`, `A-B`, `A-` or `-B`. A bound with reduced precision covers its entire period:
/// `202401` matches the whole month.
fn parse_range(vr: Vr, value: &str) -> Result<AttributeMatcher, String> {
    let expected = if vr == Vr::Da {
        "date (YYYYMMDD)"
    } else {
        "time (HHMMSS)"
    };
    let parse_bound = |text: &str| {
        let digits = normalize_date_time(text);
        let max_len = if vr == Vr::Da { 8 } else { 13 };
        let is_valid = digits.len() <= max_len
            && digits
                .bytes()
                .all(|byte| byte.is_ascii_digit() || byte == b'.');
        if is_valid {
            Ok(digits)
        } else {
            Err(format!(
                "{:?} is not a {expected}",
                text.chars().take(40).collect::<String>()
            ))
        }
    };
    let (from, to) = value.split_once('-').unwrap_or((value, value));
    let from = parse_bound(from)?;
    let to = parse_bound(to)?;
    if from.is_empty() && to.is_empty() {
        return Err(format!("a range needs at least one {expected}"));
    }
    Ok(AttributeMatcher::Range(
        from,
        format!("{to}{UPPER_BOUND_SUFFIX}"),
    ))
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
        assert!(AttributeMatcher::word_prefixes("jör mul").accepts("MÜLLER^Jörg"));
        assert!(!AttributeMatcher::word_prefixes("org").accepts("MÜLLER^Jörg"));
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
