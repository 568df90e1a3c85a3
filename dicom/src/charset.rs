//! Decodes and encodes text in the DICOM character sets (`SPEC: PS3.3 §C.12.1.1.2`, `SPEC: PS3.5
//! §6.1`), including the ISO 2022 code extensions, which switch between sets with escape sequences.
//! In ISO 2022, G0 is the set that is active for bytes below 0x80, and G1 is the set for bytes from
//! 0x80 upward.
//!
//! # Invariants
//!
//! - The output of [`Charset::decode`] contains no control characters and no bidirectional
//!   embeddings, overrides or isolates, so it is safe to print on a terminal.
//! - Bytes that are invalid in their character set become U+FFFD, and the decoder reports the value
//!   as invalid. If no G1 set is declared, bytes from 0x80 upward are also reported as invalid, but
//!   are decoded as UTF-8 or Latin-1.

use encoding_rs::{
    EUC_JP, EUC_KR, Encoding, GB18030, GBK, ISO_8859_2, ISO_8859_3, ISO_8859_4, ISO_8859_5,
    ISO_8859_6, ISO_8859_7, ISO_8859_8, ISO_8859_15, SHIFT_JIS, UTF_8, WINDOWS_874, WINDOWS_1252,
    WINDOWS_1254,
};

const ESCAPE: u8 = 0x1b;

/// A character set that an escape sequence designates as G0, the bytes below 0x80. Each character
/// has `width` bytes. To decode a character, set the high bit of each byte, prepend `prefix`, and
/// pass the result to `encoding`.
#[derive(Clone, Copy)]
struct G0Set {
    width: usize,
    prefix: &'static [u8],
    encoding: &'static Encoding,
}

const JIS_X_0208: G0Set = G0Set {
    width: 2,
    prefix: b"",
    encoding: EUC_JP,
};
const JIS_X_0212: G0Set = G0Set {
    width: 2,
    prefix: b"\x8f",
    encoding: EUC_JP,
};
const KATAKANA: G0Set = G0Set {
    width: 1,
    prefix: b"\x8e",
    encoding: EUC_JP,
};
const GB_2312: G0Set = G0Set {
    width: 2,
    prefix: b"",
    encoding: GBK,
};
const KS_X_1001: G0Set = G0Set {
    width: 2,
    prefix: b"",
    encoding: EUC_KR,
};

/// The effect of an escape sequence.
#[derive(Clone, Copy)]
enum Escape {
    /// Selects the set for bytes below 0x80. `None` selects ASCII.
    G0(Option<G0Set>),
    /// Selects the set for bytes from 0x80 upward.
    G1(&'static Encoding),
}

/// The recognized escape sequences, without the leading ESC byte.
const ESCAPES: [(&[u8], Escape); 28] = [
    (b"(B", Escape::G0(None)),
    (b"(J", Escape::G0(None)),
    (b"(I", Escape::G0(Some(KATAKANA))),
    (b"$@", Escape::G0(Some(JIS_X_0208))),
    (b"$B", Escape::G0(Some(JIS_X_0208))),
    (b"$(B", Escape::G0(Some(JIS_X_0208))),
    (b"$(D", Escape::G0(Some(JIS_X_0212))),
    (b"$A", Escape::G0(Some(GB_2312))),
    (b"$(A", Escape::G0(Some(GB_2312))),
    (b"$(C", Escape::G0(Some(KS_X_1001))),
    (b"$)A", Escape::G1(GBK)),
    (b"$)C", Escape::G1(EUC_KR)),
    (b")I", Escape::G1(SHIFT_JIS)),
    (b"-A", Escape::G1(WINDOWS_1252)),
    (b"-B", Escape::G1(ISO_8859_2)),
    (b"-C", Escape::G1(ISO_8859_3)),
    (b"-D", Escape::G1(ISO_8859_4)),
    (b"-F", Escape::G1(ISO_8859_7)),
    (b"-G", Escape::G1(ISO_8859_6)),
    (b"-H", Escape::G1(ISO_8859_8)),
    (b"-L", Escape::G1(ISO_8859_5)),
    (b"-M", Escape::G1(WINDOWS_1254)),
    (b"-T", Escape::G1(WINDOWS_874)),
    (b"-b", Escape::G1(ISO_8859_15)),
    (b"%G", Escape::G1(UTF_8)),
    // These sequences are not DICOM code extensions. They are treated as a return to ASCII.
    (b"%@", Escape::G0(None)),
    (b"(H", Escape::G0(None)),
    (b"(A", Escape::G0(None)),
];

/// Looks up the G1 encoding of a character set by its ISO-IR registration number. Returns
/// `Some(None)` if the set has no G1 part, and `None` if the number is unknown.
fn encoding_by_registration(number: &str) -> Option<Option<&'static Encoding>> {
    Some(Some(match number {
        "6" | "87" | "159" => return Some(None),
        "13" => SHIFT_JIS,
        "58" => GBK,
        "100" => WINDOWS_1252,
        "101" => ISO_8859_2,
        "109" => ISO_8859_3,
        "110" => ISO_8859_4,
        "126" => ISO_8859_7,
        "127" => ISO_8859_6,
        "138" => ISO_8859_8,
        "144" => ISO_8859_5,
        "148" => WINDOWS_1254,
        "149" => EUC_KR,
        "166" => WINDOWS_874,
        "192" => UTF_8,
        "203" => ISO_8859_15,
        _ => return None,
    }))
}

/// The character sets that a data set declares.
#[derive(Clone, Copy, Default)]
pub struct Charset {
    /// The G1 encoding that is active before any escape sequence. A multi-byte encoding decodes the
    /// entire value, unless the value contains an escape sequence.
    initial: Option<&'static Encoding>,
}

impl Charset {
    /// Parses the value of Specific Character Set. Also returns the first name that is not
    /// recognized, if any.
    pub fn parse(value: &str) -> (Self, Option<&str>) {
        let names = value.split('\\').map(str::trim);
        let sets: Vec<_> = names
            .map(|name| encoding_by_name(name).ok_or(name))
            .collect();
        // Use the first set that has an encoding, in any position, because some writers declare a
        // second set and omit its escape sequence.
        let initial = sets.iter().find_map(|set| set.ok().flatten());
        (Self { initial }, sets.iter().find_map(|set| set.err()))
    }

    /// Decodes a value and removes its control characters. Tabs and line breaks become spaces. The
    /// returned flag is false if any bytes were invalid.
    ///
    /// If `is_person_name` is true, each name component starts again in the initial character set.
    pub fn decode(self, bytes: &[u8], is_person_name: bool) -> (String, bool) {
        let (text, is_valid) = self.decode_verbatim(bytes, is_person_name);
        (
            text.replace(['\t', '\n', '\x0c', '\r'], " ")
                .replace(is_unprintable, ""),
            is_valid,
        )
    }

    /// Like [`Self::decode`], but preserves control characters, such as the line breaks of a
    /// report.
    pub fn decode_verbatim(self, bytes: &[u8], is_person_name: bool) -> (String, bool) {
        let mut text = String::new();
        let multi_byte = self
            .initial
            .filter(|initial| !initial.is_single_byte() && !bytes.contains(&ESCAPE));
        let is_valid = match multi_byte {
            Some(encoding) => decode_run(encoding, bytes, &mut text),
            None => self.decode_extended(bytes, is_person_name, &mut text),
        };
        (text, is_valid)
    }

    /// Decodes a value that may contain escape sequences, and appends it to `text`. Returns false
    /// if any bytes were invalid.
    fn decode_extended(self, mut rest: &[u8], is_person_name: bool, text: &mut String) -> bool {
        let mut g0 = None::<G0Set>;
        let mut g1 = self.initial;
        let mut is_valid = true;
        while let Some(&byte) = rest.first() {
            let consumed_bytes = match (byte, g0) {
                (ESCAPE, _) => {
                    let escape = ESCAPES
                        .iter()
                        .find(|(sequence, _)| rest[1..].starts_with(sequence));
                    match escape {
                        Some((_, Escape::G0(set))) => g0 = *set,
                        Some((_, Escape::G1(set))) => g1 = Some(set),
                        None => is_valid = false,
                    }
                    // Skip an unknown sequence up to and including its final byte (ISO 2022 §13.2).
                    let intermediate_bytes = rest[1..]
                        .iter()
                        .take_while(|byte| (0x20..0x30).contains(*byte))
                        .count();
                    escape.map_or(intermediate_bytes + 2, |(sequence, _)| sequence.len() + 1)
                }
                (0x80.., _) => {
                    let run_bytes = rest.iter().take_while(|byte| **byte >= 0x80).count();
                    is_valid &= decode_g1(g1, &rest[..run_bytes], text);
                    run_bytes
                }
                (0x21..=0x7e, Some(set))
                    if rest.get(..set.width).is_some_and(|bytes| {
                        bytes.iter().all(|byte| (0x21..=0x7e).contains(byte))
                    }) =>
                {
                    let mut bytes = set.prefix.to_vec();
                    bytes.extend(rest[..set.width].iter().map(|byte| byte | 0x80));
                    is_valid &= decode_run(set.encoding, &bytes, text);
                    set.width
                }
                _ => {
                    text.push(char::from(byte));
                    // A delimiter restores the initial character sets (`SPEC: PS3.5 §6.1.2.5.3`).
                    // If there is no initial G1 set, keep the current one, because some writers do
                    // not repeat the escape sequence.
                    if matches!(byte, b'\\' | b'\r' | b'\n' | 0x0c | b'\t')
                        || is_person_name && matches!(byte, b'^' | b'=')
                    {
                        g0 = None;
                        g1 = self.initial.or(g1);
                    }
                    1
                }
            };
            rest = &rest[consumed_bytes.min(rest.len())..];
        }
        is_valid
    }
}

/// Encodes `text` in the character sets that `declared`, a value of Specific Character Set, lists.
/// Returns `None` if those sets cannot represent the text.
pub fn encode(declared: &str, text: &str) -> Option<Vec<u8>> {
    if text.is_ascii() {
        return Some(text.as_bytes().to_vec());
    }
    let sets: Vec<&str> = declared.split('\\').map(str::trim).collect();
    let first = sets
        .first()
        .and_then(|name| encoding_by_name(name))
        .flatten();
    if let Some(multi_byte) = first.filter(|first| !first.is_single_byte() && sets.len() == 1) {
        let (bytes, _, lossy) = multi_byte.encode(text);
        return (!lossy).then(|| bytes.into_owned());
    }
    let mut encoded = Vec::with_capacity(text.len());
    let mut rest = text;
    while !rest.is_empty() {
        let ascii_len = rest.find(|c: char| !c.is_ascii()).unwrap_or(rest.len());
        encoded.extend_from_slice(&rest.as_bytes()[..ascii_len]);
        rest = &rest[ascii_len..];
        let end = rest.find(|c: char| c.is_ascii()).unwrap_or(rest.len());
        let run = &rest[..end];
        rest = &rest[end..];
        if run.is_empty() {
            continue;
        }
        let in_first_set = first.and_then(|set| encode_g1(set, run));
        let in_other_sets = sets
            .iter()
            .skip(1)
            .filter_map(|name| encode_with_escape(name, run));
        encoded.extend(in_first_set.or_else(|| in_other_sets.into_iter().next())?);
    }
    Some(encoded)
}

/// Encodes `run` in a G1 set. Returns `None` if any character is outside that set.
fn encode_g1(set: &'static Encoding, run: &str) -> Option<Vec<u8>> {
    let (bytes, _, lossy) = set.encode(run);
    (!lossy && bytes.iter().all(|byte| *byte >= 0xa0)).then(|| bytes.into_owned())
}

/// Encodes `run` in the code extension `name`, preceded by the escape sequence that selects it.
/// ASCII is the G0 set at the end of the result.
fn encode_with_escape(name: &str, run: &str) -> Option<Vec<u8>> {
    let number = name.rsplit(' ').next()?;
    if number == "87" {
        let g0_bytes: Vec<u8> = encode_g1(EUC_JP, run)?
            .iter()
            .map(|byte| byte & 0x7f)
            .collect();
        return Some([b"\x1b$B", g0_bytes.as_slice(), b"\x1b(B"].concat());
    }
    let set = encoding_by_registration(number)??;
    let sequence = ESCAPES
        .iter()
        .find(|(_, escape)| matches!(escape, Escape::G1(candidate) if *candidate == set))?
        .0;
    Some([&[ESCAPE][..], sequence, &encode_g1(set, run)?].concat())
}

/// Returns whether a character can control a terminal or change the text direction.
fn is_unprintable(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}' | '\u{feff}')
}

/// Looks up a character set by name, and accepts nonstandard spellings: "ISO_IR 100", "ISO-IR100",
/// "ISO 2022 100" and "latin1" are equivalent. Returns `Some(None)` if the set has no G1 part, and
/// `None` if the name is unknown.
fn encoding_by_name(name: &str) -> Option<Option<&'static Encoding>> {
    let normalized: String = name
        .chars()
        .filter(char::is_ascii_alphanumeric)
        .collect::<String>()
        .to_ascii_uppercase();
    if normalized.is_empty() {
        return Some(None);
    }
    let number = ["ISO", "2022", "IR"]
        .iter()
        .fold(normalized.as_str(), |rest, word| {
            rest.strip_prefix(word).unwrap_or(rest)
        });
    match number {
        "UTF8" => Some(Some(UTF_8)),
        "GB18030" => Some(Some(GB18030)),
        "GBK" => Some(Some(GBK)),
        _ => encoding_by_registration(number).or_else(|| {
            let label = name.replace([' ', '_'], "-");
            [name, &label]
                .iter()
                .find_map(|label| Encoding::for_label(label.as_bytes()))
                .map(Some)
        }),
    }
}

/// Decodes bytes from 0x80 upward, and returns whether they were valid. Without a declared set they
/// are always reported as invalid, and are decoded as UTF-8 if possible and as Latin-1 otherwise.
fn decode_g1(set: Option<&'static Encoding>, bytes: &[u8], text: &mut String) -> bool {
    match (set, std::str::from_utf8(bytes)) {
        (Some(set), _) => decode_run(set, bytes, text),
        (None, Ok(utf8)) => {
            text.push_str(utf8);
            false
        }
        (None, Err(_)) => {
            decode_run(WINDOWS_1252, bytes, text);
            false
        }
    }
}

fn decode_run(encoding: &'static Encoding, bytes: &[u8], text: &mut String) -> bool {
    let (decoded, had_errors) = encoding.decode_without_bom_handling(bytes);
    text.push_str(&decoded);
    !had_errors
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decodes_escape_sequences_and_nonstandard_set_names() {
        for (declared, bytes, text) in [
            (
                "\\ISO 2022 IR 87",
                b"Yamada=\x1b$B;3ED\x1b(B^\x1b$BB@O:\x1b(B".as_slice(),
                "Yamada=山田^太郎",
            ),
            ("\\ISO 2022 IR 159", b"\x1b$(D0!\x1b(B", "丂"),
            ("ISO 2022 IR 13\\ISO 2022 IR 87", b"\xd4\xcf\xc0\xde", "ﾔﾏﾀﾞ"),
            (
                "\\ISO 2022 IR 149",
                b"\x1b$)C\xc8\xab^\x1b$)C\xb1\xe6\xb5\xbf",
                "홍^길동",
            ),
            // The escape sequence is missing from the second component, or from the entire value.
            (
                "\\ISO 2022 IR 149",
                b"\x1b$)C\xc8\xab^\xb1\xe6\xb5\xbf",
                "홍^길동",
            ),
            ("\\ISO 2022 IR 58", b"\xd5\xc5", "张"),
            ("ISO_IR 166", b"\xb9\xd2\xc1", "นาม"),
            ("ISO_IR 203", b"\xa4", "€"),
            ("GB18030", b"\x95\x32\x82\x36", "𠀀"),
            ("utf8", "é".as_bytes(), "é"),
            ("ISO-IR_100", b"\xe9", "é"),
            ("", b"\x1b-L\xb8\xd2", "Ив"),
        ] {
            let (charset, unknown) = Charset::parse(declared);
            assert_eq!(
                (unknown, charset.decode(bytes, true)),
                (None, (text.to_owned(), true)),
                "{declared}"
            );
        }
    }

    #[test]
    fn unknown_set_name_is_reported() {
        assert_eq!(Charset::parse("ISO_IR 100\\KLINGON").1, Some("KLINGON"));
    }

    #[test]
    fn names_round_trip_in_the_declared_character_sets() {
        for (declared, text) in [
            ("", "Doe^Jane"),
            ("ISO_IR 100", "Müller^Jörg"),
            ("ISO_IR 144", "Иванов^Пётр"),
            ("ISO_IR 192", "山田^太郎"),
            ("GB18030", "王^小东"),
            ("\\ISO 2022 IR 87", "Yamada^Tarou=山田^太郎=やまだ^たろう"),
            ("\\ISO 2022 IR 149", "Hong^Gildong=洪^吉洞=홍^길동"),
            ("ISO 2022 IR 100\\ISO 2022 IR 144", "Müller^Пётр"),
        ] {
            let bytes = encode(declared, text).expect("the declared sets contain every character");
            assert_eq!(
                Charset::parse(declared).0.decode(&bytes, true),
                (text.to_owned(), true),
                "{declared}"
            );
        }
    }

    #[test]
    fn text_outside_the_declared_sets_cannot_be_encoded() {
        assert_eq!(encode("ISO_IR 100", "山田"), None);
        assert_eq!(encode("", "é"), None);
    }

    #[test]
    fn decoded_text_contains_no_control_characters() {
        for declared in [
            "",
            "ISO_IR 192",
            "GB18030",
            "ISO_IR 100",
            "\\ISO 2022 IR 87",
        ] {
            let (text, is_valid) = Charset::parse(declared)
                .0
                .decode(b"a\x1b[31mb\x07\x08c\x9b\td\x1b", false);
            assert!(
                !is_valid && !text.contains(is_unprintable),
                "{declared}: {text:?}"
            );
        }
    }
}
