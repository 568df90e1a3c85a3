//! What a query wants of an attribute, and whether a value is that (`SPEC: PS3.4 §C.2.2.2`).
//!
//! **Invariants.** Names are compared by [`folded`] text, everything else as it is written. A pattern is compared in time
//! proportional to the product of its length and the value's, whatever stars it has.

use unicode_normalization::UnicodeNormalization;

use crate::attributes::{Indexed, Vr};

/// Values that one key may list: a work list of UIDs is longer than any typed list.
const VALUES_MAX: usize = 10_000;
/// Sorts behind every digit, dot and colon: what ends with it includes all that begins so.
const END: char = '~';

/// Why a key cannot be compared.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid {keyword}: {reason}")]
pub struct BadKey {
    /// Of which attribute.
    pub keyword: &'static str,
    /// What is wrong with its value.
    pub reason: String,
}

/// What is wanted of one attribute.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Wanted {
    /// Any value, also none.
    Any,
    /// One of these, in which `*` stands for any characters and `?` for one.
    Like(Vec<String>),
    /// A name with one group (alphabetic, ideographic, phonetic) like this, if there is one pattern; else each group like its own.
    /// Patterns are folded; an empty one accepts everything.
    Name(Vec<String>),
    /// A name with words that begin so, each; folded.
    Words(Vec<String>),
    /// From here to there, both included, compared as texts.
    Span(String, String),
}

impl Wanted {
    /// Reads the value of a key.
    ///
    /// # Errors
    /// It is no date, time or number, or has too many values.
    pub fn read(attribute: &Indexed, value: &str) -> Result<Self, BadKey> {
        let bad = |reason: String| BadKey { keyword: attribute.keyword, reason };
        let value = value.trim();
        // Alone, a star wants what no value at all wants.
        if value.is_empty() || value == "*" {
            return Ok(Self::Any);
        }
        match attribute.vr {
            Vr::Pn => Ok(Self::Name(value.split('=').map(folded).collect())),
            Vr::Da | Vr::Tm => span(attribute.vr, value).map_err(bad),
            _ => {
                let values: Vec<String> = value.split('\\').map(|one| one.trim().to_owned()).collect();
                if values.len() > VALUES_MAX {
                    return Err(bad(format!("{} values exceed the limit of {VALUES_MAX}", values.len())));
                }
                Ok(Self::Like(values))
            }
        }
    }

    /// Wants words of a name in any order, each from its beginning: "joh smi" is Smith^John.
    pub fn words(value: &str) -> Self {
        let words: Vec<String> = words(&folded(value)).map(str::to_owned).collect();
        if words.is_empty() { Self::Any } else { Self::Words(words) }
    }

    /// Whether a stored value is wanted. Of several, separated by `\`, one is enough.
    pub fn accepts(&self, stored: &str) -> bool {
        match self {
            Self::Any => true,
            Self::Like(patterns) => {
                stored.split('\\').any(|value| patterns.iter().any(|pattern| like(pattern, value.trim())))
            }
            Self::Name(patterns) => {
                let groups = name_groups(stored);
                match patterns.as_slice() {
                    [one] => groups.iter().any(|group| like(one, group)),
                    each => {
                        let mut pairs = each.iter().zip(&groups);
                        pairs.all(|(pattern, group)| pattern.is_empty() || like(pattern, group))
                    }
                }
            }
            Self::Words(wanted) => {
                let groups = name_groups(stored).join("^");
                wanted.iter().all(|start| words(&groups).any(|word| word.starts_with(start.as_str())))
            }
            Self::Span(from, to) => {
                let value = digits(stored);
                !value.is_empty() && from.as_str() <= value.as_str() && value.as_str() <= to.as_str()
            }
        }
    }
}

/// The three groups of a person's name, [`folded`]; empty where there is none.
pub fn name_groups(name: &str) -> [String; 3] {
    let mut groups = name.split('=').map(folded);
    std::array::from_fn(|_| groups.next().unwrap_or_default())
}

/// A name as it is compared: without regard to case, accents, width of characters, and blanks or separators at the ends.
pub fn folded(text: &str) -> String {
    let plain: String = if text.is_ascii() {
        text.to_ascii_lowercase()
    } else {
        let plain = text.nfkd().filter(|c| !('\u{300}'..='\u{36f}').contains(c)).flat_map(char::to_lowercase);
        // The one letter with another form at the end of a word.
        plain.map(|c| if c == 'ς' { 'σ' } else { c }).nfc().collect()
    };
    let parts: Vec<&str> = plain.split('^').map(str::trim).collect();
    parts.join("^").trim_end_matches('^').to_owned()
}

/// Words of a folded name.
fn words(name: &str) -> impl Iterator<Item = &str> {
    name.split([' ', '^', ',', '-', '*', '?']).filter(|word| !word.is_empty())
}

/// A date or time without the points or colons of old writers.
pub fn digits(value: &str) -> String {
    let value = value.split('\\').next().unwrap_or_default().trim();
    // A time has a point in front of its fraction; a date of the old kind has two.
    let is_date = value.matches('.').count() == 2;
    value.chars().filter(|c| *c != ':' && !(is_date && *c == '.')).collect()
}

/// `A`, `A-B`, `A-` or `-B`. What is less exact than the stored value stands for all of it: `202401` is a whole month.
fn span(vr: Vr, value: &str) -> Result<Wanted, String> {
    let what = if vr == Vr::Da { "date (YYYYMMDD)" } else { "time (HHMMSS)" };
    let one = |text: &str| {
        let digits = digits(text);
        let most = if vr == Vr::Da { 8 } else { 13 };
        let sound = digits.len() <= most && digits.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
        if sound { Ok(digits) } else { Err(format!("{:?} is not a {what}", text.chars().take(40).collect::<String>())) }
    };
    let (from, to) = value.split_once('-').unwrap_or((value, value));
    let (from, to) = (one(from)?, one(to)?);
    if from.is_empty() && to.is_empty() {
        return Err(format!("a range needs at least one {what}"));
    }
    Ok(Wanted::Span(from, format!("{to}{END}")))
}

/// Whether `text` is like `pattern`, in which `*` stands for any characters and `?` for one.
fn like(pattern: &str, text: &str) -> bool {
    let (mut wanted, mut rest) = (pattern.chars(), text.chars());
    // Behind the last star, and where in the text it was tried last.
    let mut again: Option<(std::str::Chars<'_>, std::str::Chars<'_>)> = None;
    loop {
        let (next, here) = (wanted.next(), rest.clone().next());
        match (next, here) {
            (Some('*'), _) => again = Some((wanted.clone(), rest.clone())),
            (None, None) => return true,
            (Some(pattern), Some(c)) if pattern == '?' || pattern == c => {
                rest.next();
            }
            _ => {
                let Some((star, from)) = &mut again else { return false };
                if from.next().is_none() {
                    return false;
                }
                (wanted, rest) = (star.clone(), from.clone());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::attributes::searched_by_name;

    fn accepts(keyword: &str, key: &str, stored: &str) -> bool {
        let attribute = searched_by_name(keyword).expect("known");
        Wanted::read(attribute, key).expect("a sound key").accepts(stored)
    }

    #[test]
    fn names_are_found_in_every_script_and_spelling() {
        for (key, stored) in [
            ("muller^*", "MÜLLER^Jörg"),
            ("MÜLLER", "Muller^^^"),
            ("山田*", "Yamada^Tarou=山田^太郎=やまだ^たろう"),
            ("yamada^tarou=山田^太郎", "Yamada^Tarou=山田^太郎=やまだ^たろう"),
            ("=山田*", "Yamada^Tarou=山田^太郎"),
            ("ﾔﾏﾀﾞ*", "ヤマダ^タロウ"),
            ("?oe^*", "Doe^Jane"),
            ("иванов*", "ИВАНОВ^Пётр"),
        ] {
            assert!(accepts("PatientName", key, stored), "{key} {stored}");
        }
        for (key, stored) in [("doe", "Doe^Jane"), ("かん*", "がん^あ"), ("yamada=佐藤*", "Yamada=山田"), ("doe*", "")]
        {
            assert!(!accepts("PatientName", key, stored), "{key} {stored}");
        }
        assert!(Wanted::words("jör mul").accepts("MÜLLER^Jörg") && !Wanted::words("org").accepts("MÜLLER^Jörg"));
    }

    #[test]
    fn dates_and_times_have_ranges() {
        for (keyword, key, stored, wanted) in [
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
            assert_eq!(accepts(keyword, key, stored), wanted, "{keyword} {key} {stored}");
        }
        let date = searched_by_name("0008,0020").expect("known");
        assert!(Wanted::read(date, "yesterday").is_err() && Wanted::read(date, "-").is_err());
    }

    #[test]
    fn other_values_are_compared_as_they_are_written() {
        for (keyword, key, stored, wanted) in [
            ("PatientID", "a*7", "a-17", true),
            ("PatientID", "A*7", "a-17", false),
            ("Modality", "CT\\MR", "MR", true),
            ("ModalitiesInStudy", "SR", "CT\\SR", true),
            ("StudyInstanceUID", "1.2\\1.3", "1.3", true),
            ("StudyInstanceUID", "1.2", "1.2.3", false),
            ("PatientID", "*", "", true),
            ("PatientID", "?", "", false),
        ] {
            assert_eq!(accepts(keyword, key, stored), wanted, "{keyword} {key} {stored}");
        }
        // Many stars cost no more than few.
        assert!(!like(&"*a".repeat(500), &"a".repeat(499)) && like(&"*a".repeat(500), &"a".repeat(500)));
    }
}
