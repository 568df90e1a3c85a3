//! Compares person names (`SPEC: PS3.5 §6.2.1`) as modalities and hospital systems write them.
//!
//! They differ in case, accents and punctuation, omit middle names, and do not always separate the
//! components. Twins often have similar given names, so only a family name may have a wrong letter.

use unicode_normalization::UnicodeNormalization;

use crate::agreement::Agreement;

/// The letters that are written in several ways, in the order in which they are replaced.
const SPELLINGS: [(&str, &str); 16] = [
    ("ß", "s"),
    ("æ", "a"),
    ("ø", "o"),
    ("œ", "o"),
    ("ł", "l"),
    ("ı", "i"),
    ("ae", "a"),
    ("oe", "o"),
    ("ue", "u"),
    ("ph", "f"),
    ("v", "f"),
    ("th", "t"),
    ("dt", "t"),
    ("c", "k"),
    ("z", "s"),
    ("y", "i"),
];
/// Bounds the work for a stored name that is longer than DICOM allows.
const GROUP_CHARS_MAX: usize = 200;
/// A shorter word, such as a Roman numeral, has no other spellings.
const SPELLED_CHARS_MIN: usize = 4;

/// The alphabetic, ideographic and phonetic component groups of a name.
pub(crate) struct Name(Vec<Vec<Word>>);

struct Word {
    /// The letters and digits in lowercase, without accents.
    text: String,
    /// The same for all usual spellings.
    sound: String,
    /// 0 for the family name, and 1 for the given name.
    component: usize,
}

impl Name {
    pub fn parse(name: &str) -> Self {
        Self(name.split('=').take(3).map(words).collect())
    }

    /// Compares the component groups that both names have.
    pub fn compare(&self, other: &Self, has_same_birth_date: bool) -> Agreement {
        let groups = self.0.iter().zip(&other.0);
        groups
            .filter(|(left, right)| !left.is_empty() && !right.is_empty())
            .map(|(left, right)| compare_words(left, right, has_same_birth_date))
            .max()
            .unwrap_or(Agreement::InsufficientEvidence)
    }

    pub fn has_given_name_of(&self, other: &Self) -> bool {
        let [left, right] = [self, other].map(|name| name.words().find(|word| word.component == 1));
        left.zip(right)
            .is_some_and(|(left, right)| left.sound == right.sound)
    }

    pub fn shares_a_word_with(&self, other: &Self) -> bool {
        self.words()
            .any(|word| other.words().any(|other| other.sound == word.sound))
    }

    /// Returns whether the name has all words of `pattern`. A word may be followed by a number.
    pub fn contains(&self, pattern: &str) -> bool {
        let has = |wanted: &Word| {
            self.words()
                .any(|word| word.text.trim_end_matches(char::is_numeric) == wanted.text)
        };
        let wanted = words(pattern);
        !wanted.is_empty() && wanted.iter().all(has)
    }

    /// Returns the sounds of the family name and the given name in the first component group.
    pub fn key(&self) -> String {
        let group = self.0.iter().find(|words| !words.is_empty());
        let words = group
            .into_iter()
            .flatten()
            .filter(|word| word.component < 2);
        let mut sounds = Vec::from_iter(words.map(|word| word.sound.as_str()));
        sounds.sort_unstable();
        sounds.join(" ")
    }

    fn words(&self) -> impl Iterator<Item = &Word> {
        self.0.iter().flatten()
    }
}

fn words(group: &str) -> Vec<Word> {
    let group = String::from_iter(group.chars().take(GROUP_CHARS_MAX));
    // Without components, no word is known to be the family name.
    let first = if group.contains('^') { 0 } else { 1 };
    let mut words = Vec::new();
    for (component, text) in (first..).zip(group.split('^')) {
        for word in text.split([' ', ',', '-']) {
            let letters = word.nfkd().filter(|letter| letter.is_alphanumeric());
            let text = String::from_iter(letters.flat_map(char::to_lowercase));
            if !text.is_empty() {
                let sound = sound_of(&text);
                words.push(Word {
                    text,
                    sound,
                    component,
                });
            }
        }
    }
    words
}

fn is_spelled(text: &str) -> bool {
    text.chars().count() >= SPELLED_CHARS_MIN && !text.contains(char::is_numeric)
}

fn sound_of(text: &str) -> String {
    if !is_spelled(text) {
        return text.to_owned();
    }
    let replace = |text: String, (from, to): &(&str, &str)| text.replace(from, to);
    let text = SPELLINGS.iter().fold(text.to_owned(), replace);
    let mut letters = Vec::from_iter(text.trim_end_matches('h').chars());
    letters.dedup();
    String::from_iter(letters)
}

fn compare_words(left: &[Word], right: &[Word], has_same_birth_date: bool) -> Agreement {
    let [left_texts, right_texts] =
        [left, right].map(|words| Vec::from_iter(words.iter().map(|word| word.text.as_str())));
    let is_among = |texts: &[&str], others: &[&str]| texts.iter().all(|text| others.contains(text));
    if left_texts.concat() == right_texts.concat()
        || (is_among(&left_texts, &right_texts) && is_among(&right_texts, &left_texts))
    {
        return Agreement::Same;
    }
    let (only_left, only_right) = (unmatched(left, right), unmatched(right, left));
    let is_covered = |words: &[&Word], others: &[&Word]| {
        let has_counterpart = |word: &&Word| {
            others
                .iter()
                .any(|other| is_variant(word, other, has_same_birth_date))
        };
        words.iter().all(has_counterpart)
    };
    if is_covered(&only_left, &only_right) || is_covered(&only_right, &only_left) {
        Agreement::Variant
    } else {
        Agreement::Contradiction
    }
}

fn unmatched<'a>(words: &'a [Word], others: &[Word]) -> Vec<&'a Word> {
    let is_unmatched = |word: &&Word| others.iter().all(|other| other.sound != word.sound);
    words.iter().filter(is_unmatched).collect()
}

/// Returns whether `word` is the initial of `other`, or has one typing error.
fn is_variant(word: &Word, other: &Word, has_same_birth_date: bool) -> bool {
    if word.text.len() == 1 && !word.text.contains(char::is_numeric) {
        return other.text.starts_with(&word.text)
            && !other.text.chars().all(|letter| "ivx".contains(letter));
    }
    let (left, right) = (word.text.as_str(), other.text.as_str());
    let is_family_name = word.component == 0 && other.component == 0;
    // Two exchanged letters are one edit in the first distance, and two in the second.
    is_spelled(left)
        && is_spelled(right)
        && strsim::osa_distance(left, right) == 1
        && ((is_family_name && has_same_birth_date) || strsim::levenshtein(left, right) == 2)
}
