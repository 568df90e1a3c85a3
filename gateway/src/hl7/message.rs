//! Parses the encoding of an HL7 v2 message (`SPEC: HL7 v2.5.1 §2.5` to `§2.7`).
//!
//! A message consists of segments. Delimiters divide a segment into fields, repetitions, components
//! and subcomponents, and the MSH segment declares these delimiters and the character set.
//!
//! Only the segments that are used are decoded, and only the values that are used are unescaped. A
//! defect elsewhere, such as in a free-text note, therefore does not block the sender's queue.

use pacsvault_dicom::charset::Charset;
use pacsvault_model::config::{HL7_CHARSETS, dicom_charset_name};

use super::error::InvalidMessage;

/// The maximum size of a segment that is decoded. The fixed buffers of a request cover the copies
/// of one such segment.
const SEGMENT_BYTES_MAX: usize = 16 << 10;
/// The value that instructs the receiver to delete its own value.
const NULL: &str = "\"\"";

const SEVERAL_MESSAGES: InvalidMessage =
    InvalidMessage::Structure("the frame contains more than one message");

/// The numbers of the fields of the MSH segment.
pub mod msh {
    pub const ENCODING_CHARACTERS: usize = 2;
    pub const SENDING_APPLICATION: usize = 3;
    pub const SENDING_FACILITY: usize = 4;
    pub const RECEIVING_APPLICATION: usize = 5;
    pub const RECEIVING_FACILITY: usize = 6;
    pub const MESSAGE_TYPE: usize = 9;
    pub const CONTROL_ID: usize = 10;
    pub const PROCESSING_ID: usize = 11;
    pub const VERSION: usize = 12;
    pub const CHARACTER_SET: usize = 18;
}

/// The delimiters of a message. They are distinct ASCII punctuation characters.
#[derive(Debug, Clone, Copy)]
pub struct Delimiters {
    pub field: u8,
    pub component: u8,
    pub repetition: u8,
    pub escape: u8,
    pub subcomponent: u8,
}

impl Delimiters {
    /// Returns each delimiter with the code of its escape sequence.
    fn with_codes(self) -> [(u8, &'static str); 5] {
        [
            (self.field, "F"),
            (self.component, "S"),
            (self.repetition, "R"),
            (self.escape, "E"),
            (self.subcomponent, "T"),
        ]
    }

    /// Encodes `text` as a value. Characters other than printable ASCII are replaced.
    pub fn escape_text(self, text: &str) -> String {
        let escape = char::from(self.escape);
        let encode = |byte: u8| {
            let mut codes = self.with_codes().into_iter();
            match codes.find(|(delimiter, _)| *delimiter == byte) {
                Some((_, code)) => format!("{escape}{code}{escape}"),
                None if byte.is_ascii_graphic() => char::from(byte).to_string(),
                None => " ".to_owned(),
            }
        };
        text.bytes().map(encode).collect()
    }
}

/// A message whose MSH segment has been parsed.
pub struct Message<'a> {
    pub delimiters: Delimiters,
    /// The MSH segment, starting with MSH-2.
    header: &'a [u8],
    /// The remaining segments.
    body: &'a [u8],
    terminator: u8,
}

impl<'a> Message<'a> {
    pub fn parse(bytes: &'a [u8]) -> Result<Self, InvalidMessage> {
        let bytes = bytes.strip_prefix(b"\xef\xbb\xbf").unwrap_or(bytes);
        // A message that was copied from a text file can have line feeds instead.
        let has_carriage_return = bytes.trim_ascii_end().contains(&b'\r');
        let terminator = if has_carriage_return { b'\r' } else { b'\n' };
        let mut parts = bytes.splitn(2, |byte| *byte == terminator);
        let first_segment = parts.next().unwrap_or_default().trim_ascii_end();
        let [b'M', b'S', b'H', field, header @ ..] = first_segment else {
            let reason = "the message does not start with an MSH segment";
            return Err(InvalidMessage::Structure(reason));
        };
        check_segment_size("the MSH segment", header)?;
        let declared = header
            .split(|byte| byte == field)
            .next()
            .unwrap_or_default();
        let invalid =
            InvalidMessage::InvalidField("MSH-2", "does not declare four distinct delimiters");
        // Version 2.7 adds a fifth character, which marks truncated values.
        let (&[component, repetition, escape, subcomponent]
        | &[component, repetition, escape, subcomponent, _]) = declared
        else {
            return Err(invalid);
        };
        let all = [*field, component, repetition, escape, subcomponent];
        let is_valid = |(index, byte): (usize, &u8)| {
            byte.is_ascii_punctuation() && !all[..index].contains(byte)
        };
        if !all.iter().enumerate().all(is_valid) {
            return Err(invalid);
        }
        Ok(Self {
            delimiters: Delimiters {
                field: *field,
                component,
                repetition,
                escape,
                subcomponent,
            },
            header,
            body: parts.next().unwrap_or_default(),
            terminator,
        })
    }

    /// Returns a field of the MSH segment as it was received. `number` is one of [`msh`].
    pub fn header_field(&self, number: usize) -> &'a [u8] {
        let mut fields = self.header.split(|byte| *byte == self.delimiters.field);
        fields
            .nth(number - msh::ENCODING_CHARACTERS)
            .unwrap_or_default()
    }

    /// Returns a component of a field of the MSH segment. Components are numbered from 1.
    pub fn header_component(&self, number: usize, component: usize) -> &'a [u8] {
        let field = self.header_field(number);
        let mut components = field.split(|byte| *byte == self.delimiters.component);
        components
            .nth(component - 1)
            .unwrap_or_default()
            .trim_ascii()
    }

    /// Returns the control ID in a form that is safe to log.
    pub fn printable_control_id(&self) -> String {
        let bytes = self.header_field(msh::CONTROL_ID).iter();
        let printable = bytes.filter(|byte| byte.is_ascii_graphic());
        printable.take(64).copied().map(char::from).collect()
    }

    /// Returns the character set that MSH-18 declares, or that `default` names if the field is
    /// empty.
    pub fn charset(&self, default: &str) -> Result<Charset, InvalidMessage> {
        let declared = match self.header_field(msh::CHARACTER_SET) {
            [] => default.as_bytes(),
            declared => declared,
        };
        let names: Option<Vec<&str>> = declared
            .split(|byte| *byte == self.delimiters.repetition)
            .take(HL7_CHARSETS.len())
            .map(dicom_charset_name)
            .collect();
        let names = names.ok_or(InvalidMessage::InvalidField(
            "MSH-18",
            "names a character set that is not supported",
        ))?;
        Ok(Charset::parse(&names.join("\\")).0)
    }

    /// Fails if the frame contains a second MSH segment. Other defects of the segments are ignored.
    pub fn check_single(&self) -> Result<(), InvalidMessage> {
        if self
            .segments()
            .any(|segment| segment == Err(SEVERAL_MESSAGES))
        {
            return Err(SEVERAL_MESSAGES);
        }
        Ok(())
    }

    /// Returns the name and the bytes of each segment after MSH.
    pub fn segments(&self) -> impl Iterator<Item = Result<(&'a [u8], &'a [u8]), InvalidMessage>> {
        let terminator = self.terminator;
        let separator = self.delimiters.field;
        let with_name = move |segment: &'a [u8]| {
            let mut fields = segment.split(|byte| *byte == separator);
            let name = fields.next().unwrap_or_default();
            if name == b"MSH" {
                Err(SEVERAL_MESSAGES)
            } else if name.len() == 3 && name.iter().all(u8::is_ascii_alphanumeric) {
                Ok((name, segment))
            } else {
                Err(InvalidMessage::Structure("a segment has an invalid name"))
            }
        };
        self.body
            .split(move |byte| *byte == terminator)
            .map(<[u8]>::trim_ascii)
            .filter(|segment| !segment.is_empty())
            .map(with_name)
    }
}

/// A decoded segment other than MSH.
pub struct Segment {
    text: String,
    delimiters: Delimiters,
    charset: Charset,
}

impl Segment {
    /// Decodes a segment, which `description` names in errors. This precedes the search for
    /// delimiters, because a byte of a multibyte character can have the value of a delimiter.
    pub fn decode(
        description: &'static str,
        bytes: &[u8],
        delimiters: Delimiters,
        charset: Charset,
    ) -> Result<Self, InvalidMessage> {
        check_segment_size(description, bytes)?;
        let (text, is_valid) = charset.decode(bytes, false);
        if !is_valid {
            let defect = "is not encoded in the character set that MSH-18 declares";
            return Err(InvalidMessage::InvalidField(description, defect));
        }
        Ok(Self {
            text,
            delimiters,
            charset,
        })
    }

    /// Returns the repetitions of the field with this number, which `name` names in errors. An
    /// absent field has one empty repetition.
    pub fn field(
        &self,
        name: &'static str,
        number: usize,
    ) -> impl Iterator<Item = Repetition<'_>> + Clone {
        let mut fields = self.text.split(char::from(self.delimiters.field));
        let field = fields.nth(number).unwrap_or_default();
        field
            .split(char::from(self.delimiters.repetition))
            .map(move |text| Repetition {
                segment: self,
                name,
                text,
            })
    }
}

/// One repetition of a field.
#[derive(Clone, Copy)]
pub struct Repetition<'a> {
    segment: &'a Segment,
    name: &'static str,
    text: &'a str,
}

impl<'a> Repetition<'a> {
    /// Returns whether the first component is the null value `""`, which deletes a value. An empty
    /// field leaves the value unchanged instead.
    pub fn is_null(self) -> bool {
        self.raw(1, 1) == NULL
    }

    /// Returns the unescaped first subcomponent of a component. Components are numbered from 1.
    pub fn component(self, number: usize) -> Result<String, InvalidMessage> {
        self.subcomponent(number, 1)
    }

    /// Returns an unescaped subcomponent. It is empty if it is absent or null.
    pub fn subcomponent(self, component: usize, number: usize) -> Result<String, InvalidMessage> {
        match self.raw(component, number) {
            NULL => Ok(String::new()),
            raw => self.unescape(raw).ok_or(InvalidMessage::InvalidField(
                self.name,
                "contains an invalid or unsupported escape sequence",
            )),
        }
    }

    fn raw(self, component: usize, subcomponent: usize) -> &'a str {
        let delimiters = self.segment.delimiters;
        let mut components = self.text.split(char::from(delimiters.component));
        let component = components.nth(component - 1).unwrap_or_default();
        let mut subcomponents = component.split(char::from(delimiters.subcomponent));
        subcomponents
            .nth(subcomponent - 1)
            .unwrap_or_default()
            .trim()
    }

    fn unescape(self, mut rest: &str) -> Option<String> {
        let delimiters = self.segment.delimiters;
        let escape = char::from(delimiters.escape);
        let mut text = String::new();
        while let Some((plain, sequence)) = rest.split_once(escape) {
            let (code, after) = sequence.split_once(escape)?;
            text.push_str(plain);
            rest = after;
            if let Some(digits) = code.strip_prefix('X') {
                let (decoded, is_valid) = self.segment.charset.decode(&parse_hex(digits)?, false);
                text.push_str(is_valid.then_some(&decoded)?);
            } else if !["H", "N"].contains(&code) {
                // `H` and `N` only start and end highlighting.
                let mut codes = delimiters.with_codes().into_iter();
                let (delimiter, _) = codes.find(|(_, other)| *other == code)?;
                text.push(char::from(delimiter));
            }
        }
        text.push_str(rest);
        Some(text.trim().to_owned())
    }
}

fn check_segment_size(subject: &'static str, bytes: &[u8]) -> Result<(), InvalidMessage> {
    if bytes.len() <= SEGMENT_BYTES_MAX {
        return Ok(());
    }
    Err(InvalidMessage::TooLarge {
        subject,
        limit: SEGMENT_BYTES_MAX,
        unit: "bytes",
    })
}

fn parse_hex(digits: &str) -> Option<Vec<u8>> {
    let parse_pair = |pair: &[u8]| {
        let high = char::from(*pair.first()?).to_digit(16)?;
        let low = char::from(*pair.get(1)?).to_digit(16)?;
        u8::try_from(high * 16 + low).ok()
    };
    digits.as_bytes().chunks(2).map(parse_pair).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the first two components of field 1 of the segment after MSH.
    fn components(bytes: &[u8]) -> Result<[String; 2], InvalidMessage> {
        let message = Message::parse(bytes)?;
        let (_, bytes) = message.segments().next().expect("a segment")?;
        let segment = Segment::decode("ZZZ", bytes, message.delimiters, message.charset("")?)?;
        let value = segment.field("ZZZ-1", 1).next().expect("a repetition");
        Ok([value.component(1)?, value.component(2)?])
    }

    fn with_charset(charset: &str, field: &[u8]) -> Vec<u8> {
        let start = format!("MSH|^~\\&{}{charset}\rZZZ|", "|".repeat(16));
        [start.as_bytes(), field].concat()
    }

    #[test]
    fn declared_delimiters_are_used() {
        let parsed = components(b"MSH#*!?+#APP\rZZZ#a|^b+sub*?F??S??R??E??T?!second#other");
        assert_eq!(parsed, Ok(["a|^b".to_owned(), "#*!?+".to_owned()]));
    }

    #[test]
    fn line_feeds_are_accepted_between_segments() {
        for terminator in ["\r", "\n", "\r\n"] {
            let message = format!("MSH|^~\\&|APP{terminator}ZZZ|a^b{terminator}");
            assert_eq!(
                components(message.as_bytes()),
                Ok(["a", "b"].map(String::from))
            );
        }
    }

    #[test]
    fn text_is_decoded_before_it_is_split() {
        let cases: [(&str, &[u8], &str); 7] = [
            ("8859/1", b"M\xfcller^x", "Müller"),
            ("8859/1", b"\\H\\M\\XFC\\ller\\N\\^x", "Müller"),
            ("8859/5", b"\xb8\xd2\xd0\xdd^x", "Иван"),
            ("UNICODE UTF-8", b"M\\XC3BC\\ller^x", "Müller"),
            ("KS X 1001", b"\xc8\xab^x", "홍"),
            // The second byte of each of these characters is a delimiter.
            ("GB 18030-2000", b"\x81\x7c^x", "亅"),
            ("~ISO IR87", b"\x1b$B$^\x1b(B^x", "ま"),
        ];
        for (charset, field, expected) in cases {
            let parsed = components(&with_charset(charset, field));
            assert_eq!(parsed, Ok([expected, "x"].map(String::from)), "{charset}");
        }
    }

    #[test]
    fn every_character_set_has_a_decoder() {
        for (_, dicom_name) in HL7_CHARSETS {
            assert_eq!(Charset::parse(dicom_name).1, None);
        }
    }

    #[test]
    fn malformed_encoding_is_rejected() {
        for (bytes, reason) in [
            (b"PID|1".to_vec(), "does not start with an MSH"),
            (b"MSH|^~\\|A\rZZZ|a".to_vec(), "MSH-2"),
            (b"MSH|^^\\&|A\rZZZ|a".to_vec(), "MSH-2"),
            (b"MSH|^~\\&\rMSH|^~\\&".to_vec(), "more than one message"),
            (b"MSH|^~\\&\rbroken line|a".to_vec(), "invalid name"),
            (with_charset("EBCDIC", b"a"), "not supported"),
            (with_charset("", b"M\xfcller"), "not encoded in"),
            (
                with_charset("UNICODE UTF-8", b"M\xfcller"),
                "not encoded in",
            ),
            (with_charset("", b"a\\F"), "escape sequence"),
            (with_charset("", b"a\\X4\\"), "escape sequence"),
            (with_charset("", b"a\\Z1\\"), "escape sequence"),
            (
                with_charset("", &[b'a'; SEGMENT_BYTES_MAX]),
                "exceeds the limit",
            ),
        ] {
            let error = components(&bytes).expect_err(reason).to_string();
            assert!(error.contains(reason), "{error}");
        }
    }
}
