//! From a file's first bytes to its key and attributes.

use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, Read, Seek, SeekFrom},
};

use pacsvault_model::{
    catalog::command::Attribute,
    ids::{Leaf, ObjectKey, Tenant, Uid},
    limits::ATTRIBUTES_BYTES_MAX,
};

use crate::{
    attributes::{INDEXED, Vr, indexed, keyword},
    charset::Charset,
    encoding::Encoding,
    error::{Error, UNKNOWN},
    parser::{
        element::ElementHeader,
        lenient::LenientReader,
        stream::{Stream, WINDOW_BYTES},
    },
    part10::{self, MAGIC, META_OFFSET, PREAMBLE_BYTES},
    sop_class, tags, transfer_syntax,
};

/// Most bytes of one value kept, as text. Longer ones are cut at a character: the index serves search, not display.
const VALUE_BYTES_MAX: usize = 500;
/// Most bytes of one value looked at. Enough for [`VALUE_BYTES_MAX`] in every character set.
const RAW_BYTES_MAX: usize = 2048;
/// Most bytes read behind the last wanted attribute, to see whether the file goes on to its end: some 10 ms. Only sequences of
/// undefined length without pixel data are longer.
const REST_BYTES_MAX: u64 = 16 << 20;
/// After this tag nothing is wanted.
const LAST: u32 = INDEXED[INDEXED.len() - 1].tag;
/// From Content Sequence on stand reports, documents, waveforms, structures and pixel data: what a file was made for.
const CONTENT: u32 = tags::CONTENT_SEQUENCE;
/// How compressed pixel data end (`SPEC: PS3.5 §A.4`), and in how many last bytes of a file: signatures and padding may
/// follow.
const SEQUENCE_END: [u8; 8] = [0xfe, 0xff, 0xdd, 0xe0, 0, 0, 0, 0];
const END_BYTES: u64 = 64 << 10;
/// Identifiers that make the key, in the order of their tags.
const KEY: [(u32, &str); 3] = [
    (tags::SOP_INSTANCE_UID, "SOP Instance UID"),
    (tags::STUDY_INSTANCE_UID, "Study Instance UID"),
    (tags::SERIES_INSTANCE_UID, "Series Instance UID"),
];

/// How files of other kinds begin that lie among images.
const KINDS: [(&[u8], &str); 9] = [
    (b"%PDF", "a PDF document"),
    (b"\xff\xd8\xff", "a JPEG image"),
    (b"\x89PNG", "a PNG image"),
    (b"PK\x03\x04", "a ZIP archive"),
    (b"\x1f\x8b", "a gzip archive"),
    (b"Rar!", "a RAR archive"),
    (b"7z\xbc\xaf", "a 7-Zip archive"),
    (b"<!DOCTYPE html", "an HTML document"),
    (b"MZ", "a Windows executable"),
];
// All values together fit into what the catalog keeps of one instance.
const _: () = assert!(INDEXED.len() * (VALUE_BYTES_MAX + 4) <= ATTRIBUTES_BYTES_MAX);

/// What a file says of itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Header {
    /// Study Instance UID.
    pub study: Uid,
    /// Series Instance UID.
    pub series: Uid,
    /// SOP Instance UID.
    pub instance: Uid,
    /// Attributes for the catalog, by tag. No control characters.
    pub attributes: Vec<Attribute>,
    /// What could not be read, or is missing at the end, in plain sentences without a patient's data. The image is sound
    /// enough to store.
    pub notes: Vec<String>,
    /// Pixel data goes on to a delimiter, which then stands near the end of the file.
    is_delimited: bool,
}

impl Header {
    /// The key under which `tenant` stores the image.
    pub fn key(&self, tenant: &Tenant) -> ObjectKey {
        let leaf = Leaf::Instance { series: self.series.clone(), instance: self.instance.clone() };
        ObjectKey::in_study(tenant.clone(), self.study.clone(), leaf)
    }
}

/// Reads the header of a file, from where it stands, and looks whether its end is there.
///
/// # Errors
/// As [`read`].
pub fn read_file(mut file: &File) -> Result<Header, Error> {
    let size_bytes = file.metadata().map_err(Error::Read)?.len();
    let mut header = read(file, size_bytes)?;
    if header.is_delimited {
        let mut end = Vec::new();
        file.seek(SeekFrom::Start(size_bytes.saturating_sub(END_BYTES))).map_err(Error::Read)?;
        file.take(END_BYTES).read_to_end(&mut end).map_err(Error::Read)?;
        if !end.windows(SEQUENCE_END.len()).any(|bytes| bytes == SEQUENCE_END) {
            header.notes.push(cut_off(0));
        }
    }
    Ok(header)
}

/// Reads the header of a file of `size_bytes`, from its first byte up to its pixel data or the last attribute wanted.
///
/// # Errors
/// The file has no place in a vault; [`Error::action`] says what to do.
pub fn read<'a>(source: impl Read + 'a, size_bytes: u64) -> Result<Header, Error> {
    let mut elements = begin(Stream::new(source, size_bytes))?;
    let mut values = Values::default();
    values.read_meta(&mut elements).map_err(Error::Read)?;
    if values.damaged_at.is_some() {
        return values.into_header();
    }
    let mut elements = data_set(elements, &values).map_err(Error::Read)?;
    values.read_data_set(&mut elements).map_err(Error::Read)?;
    if let Some(missing) = values.ambiguous.filter(|_| elements.in_doubt) {
        return Err(Error::Damaged { missing, at: elements.stream.position() });
    }
    values.into_header()
}

/// Reads the header of a file of which only the `start` is there yet; `None` when more of it is needed.
pub fn read_start(start: &[u8]) -> Option<Header> {
    let mut elements = begin(Stream::new(start, u64::MAX)).ok()?;
    let mut values = Values { only_start: true, ..Values::default() };
    values.read_meta(&mut elements).ok()?;
    let mut elements = data_set(elements, &values).ok()?;
    values.read_data_set(&mut elements).ok()?;
    if values.is_enough { values.into_header().ok() } else { None }
}

/// What stands in front of a data set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Beginning {
    /// A preamble, `DICM`, and a meta group that names the transfer syntax: what makes it a file (`SPEC: PS3.10 §7.1`).
    pub is_whole: bool,
    /// Its bytes.
    pub size_bytes: u64,
    /// The transfer syntax that it names, or else the one that the data set seems to have.
    pub syntax: String,
}

/// Goes to the first element of the data set.
pub(crate) fn open<'a>(source: impl Read + 'a, size_bytes: u64) -> Result<(Beginning, LenientReader<'a>), Error> {
    let mut stream = Stream::new(source, size_bytes);
    let has_preamble = part10::has_preamble(stream.peek(META_OFFSET).map_err(Error::Read)?);
    let (mut elements, mut values) = (begin(stream)?, Values::default());
    values.read_meta(&mut elements).map_err(Error::Read)?;
    let size_bytes = elements.stream.position();
    let elements = data_set(elements, &values).map_err(Error::Read)?;
    let seeming = match elements.encoding {
        _ if elements.stream.is_inflated => transfer_syntax::DEFLATED,
        Encoding { explicit: false, .. } => transfer_syntax::IMPLICIT_LITTLE,
        Encoding { big_endian: false, .. } => transfer_syntax::EXPLICIT_LITTLE,
        Encoding { big_endian: true, .. } => transfer_syntax::EXPLICIT_BIG,
    };
    let named = values.raw.get(&tags::TRANSFER_SYNTAX_UID).map(|value| printable(value));
    let is_whole = has_preamble && named.is_some();
    Ok((Beginning { is_whole, size_bytes, syntax: named.unwrap_or_else(|| seeming.to_owned()) }, elements))
}

/// Goes to the first element: behind the preamble and `DICM` (`SPEC: PS3.10 §7.1`), or where it is without them.
fn begin(mut stream: Stream<'_>) -> Result<LenientReader<'_>, Error> {
    let start = stream.peek(WINDOW_BYTES).map_err(Error::Read)?;
    if start.is_empty() {
        return Err(Error::Empty);
    }
    let magic = [PREAMBLE_BYTES, 0].into_iter().find(|at| start.get(*at..at + MAGIC.len()) == Some(MAGIC));
    // Where data sets usually begin: with group 2 or 8, in either order of bytes.
    let usual =
        [0, PREAMBLE_BYTES, META_OFFSET].map(|at| (at, matches!(start.get(at..at + 2), Some([2 | 8, 0] | [0, 2 | 8]))));
    let error = if start.iter().all(|byte| *byte == 0) {
        Error::OnlyNulls
    } else {
        let kind = KINDS.iter().find(|(magic, _)| start.starts_with(magic));
        let text = !start.contains(&0);
        Error::NotDicom { found: kind.map_or(if text { "a text file" } else { UNKNOWN }, |(_, kind)| kind) }
    };
    let mut elements = LenientReader::new(stream);
    let mut first = magic.map(|at| at + MAGIC.len());
    for (at, is_usual) in usual {
        // Without the word `DICM` the beginning must look more like an element than other data may by chance.
        let encoding = elements.encoding_at(at as u64).map_err(Error::Read)?;
        first = first.or_else(|| encoding.filter(|encoding| encoding.explicit || is_usual).map(|_| at));
    }
    elements.stream.skip(first.ok_or(error)? as u64).map_err(Error::Read)?;
    Ok(elements)
}

/// Begins the data set, and finds out how it is written: plain, or deflated with or without the header of zlib.
fn data_set<'a>(mut elements: LenientReader<'a>, values: &Values) -> io::Result<LenientReader<'a>> {
    if let Some(encoding) = elements.encoding_at(0)? {
        elements.encoding = encoding;
        return Ok(elements);
    }
    for zlib_bytes in [0, 2] {
        let window = elements.stream.peek(WINDOW_BYTES)?;
        let deflated = window.get(zlib_bytes..).unwrap_or_default();
        let encoding = LenientReader::new(Stream::inflate(deflated)).encoding_at(0)?;
        if let Some(encoding) = encoding {
            elements.stream.skip(zlib_bytes as u64)?;
            let mut inflated = LenientReader::new(Stream::inflate(elements.stream));
            inflated.encoding = encoding;
            return Ok(inflated);
        }
    }
    // Nothing that looks like an element: the name of the transfer syntax is all there is.
    let syntax = values.raw.get(&tags::TRANSFER_SYNTAX_UID).map(|value| printable(value));
    elements.encoding = Encoding {
        explicit: syntax.is_none_or(|syntax| syntax != transfer_syntax::IMPLICIT_LITTLE),
        big_endian: false,
    };
    Ok(elements)
}

/// Values as they stand in the file, and what went wrong.
#[derive(Default)]
struct Values {
    raw: BTreeMap<u32, Vec<u8>>,
    /// Where the file ended too early.
    damaged_at: Option<u64>,
    notes: Vec<String>,
    is_delimited: bool,
    /// An identifier that stands there twice, with different values.
    ambiguous: Option<&'static str>,
    is_directory: bool,
    /// Whether the file goes on to its end is not to be found out.
    only_start: bool,
    /// All that is wanted was passed.
    is_enough: bool,
}

impl Values {
    /// Reads the file's meta group as long as it goes on; its length is often wrong or missing, and not needed.
    fn read_meta(&mut self, elements: &mut LenientReader<'_>) -> io::Result<()> {
        elements.encoding = elements.encoding_at(0)?.unwrap_or(elements.encoding);
        while let Some(element) = elements.peek()?.filter(|element| element.tag >> 16 == 2) {
            if element.has_undefined_length() {
                elements.skip(element)?;
                continue;
            }
            let Some(value) = elements.take(element, RAW_BYTES_MAX)? else {
                self.damaged_at = Some(elements.stream.position());
                break;
            };
            match element.tag {
                tags::MEDIA_STORAGE_SOP_CLASS_UID => {
                    self.is_directory = printable(&value) == sop_class::MEDIA_STORAGE_DIRECTORY;
                }
                tags::TRANSFER_SYNTAX_UID => self.keep(element.tag, value),
                _ => {}
            }
        }
        Ok(())
    }

    fn read_data_set(&mut self, elements: &mut LenientReader<'_>) -> io::Result<()> {
        let (mut before, mut has_pixels) = (0, false);
        while let Some(element) = elements.peek()? {
            // Tags may be out of order: without its key the image would be lost, so the rest is looked through for it. So it is
            // where a key may be that of another object: the right one then follows.
            elements.in_doubt |= element.tag < before;
            let complete = self.has_key();
            let missing_bytes = elements.missing(element);
            has_pixels |= tags::is_pixel_data(element.tag);
            if self.only_start && complete && !elements.in_doubt && element.tag > LAST {
                self.is_enough = true;
                return Ok(());
            }
            if complete && has_pixels && !elements.in_doubt {
                self.is_delimited = element.has_undefined_length() && !elements.stream.is_inflated;
                if missing_bytes > 0 {
                    self.notes.push(cut_off(missing_bytes));
                }
                return Ok(());
            }
            if complete && !elements.in_doubt && element.tag > LAST && before <= LAST {
                elements.stream.limit(REST_BYTES_MAX);
            }
            self.is_directory |= element.tag == tags::DIRECTORY_RECORD_SEQUENCE;
            if !self.read_element(elements, element)? {
                // Padding and rubbish behind a whole data set do no harm.
                if complete && (elements.stream.is_limited() || !element.can_follow(before)) {
                    break;
                }
                if !self.goes_on_behind(elements, element, missing_bytes)? {
                    return Ok(());
                }
            }
            before = element.tag;
        }
        // Where an element ends a file may end, but not before the first one, and a deflated one ends with a mark.
        if !self.has_key() && (before == 0 || elements.stream.is_inflated) {
            self.damaged_at = Some(elements.stream.position());
        }
        if !has_pixels && !elements.stream.is_limited() && self.raw.contains_key(&tags::ROWS) {
            self.notes.push(
                "the file has image attributes but no pixel data; obtain a complete copy from its source".to_owned(),
            );
        }
        Ok(())
    }

    /// Judges a file that ends before `element` does. True when its length was wrong: reading goes on at the pixel data.
    fn goes_on_behind(
        &mut self,
        elements: &mut LenientReader<'_>,
        element: ElementHeader,
        missing_bytes: u64,
    ) -> io::Result<bool> {
        let at = elements.stream.position();
        let complete = self.has_key();
        if complete && !tags::is_pixel_data(element.tag) && elements.find_pixels()? {
            let name = keyword(element.tag);
            self.notes.push(format!(
                "element {name} is malformed; the elements between it and the pixel data were not parsed"
            ));
            return Ok(true);
        }
        if complete && element.tag >= CONTENT {
            self.notes.push(cut_off(missing_bytes));
        } else {
            self.damaged_at = Some(at);
        }
        Ok(false)
    }

    /// Keeps or passes over one element; false when the file ends before it does, or holds only nulls from here.
    fn read_element(&mut self, elements: &mut LenientReader<'_>, element: ElementHeader) -> io::Result<bool> {
        let wanted = indexed(element.tag).filter(|_| !element.has_undefined_length());
        let Some(wanted) = wanted else { return Ok(element.tag != 0 && elements.skip(element)?) };
        let Some(value) = elements.take(element, RAW_BYTES_MAX)? else { return Ok(false) };
        let binary = element.vr.is_none_or(|vr| vr[0] == b'U');
        let is_number = wanted.vr == Vr::Us && binary;
        self.keep(element.tag, if is_number { decimal(elements.encoding, &value) } else { value });
        Ok(true)
    }

    fn has_key(&self) -> bool {
        KEY.iter().all(|(tag, _)| self.raw.contains_key(tag))
    }

    /// Keeps the first value of a tag, as DCMTK and most viewers do, up to its first null byte: what follows is padding.
    fn keep(&mut self, tag: u32, mut value: Vec<u8>) {
        value.truncate(value.iter().position(|byte| *byte == 0).unwrap_or(value.len()));
        if printable(&value).is_empty() {
            return;
        }
        let kept = self.raw.entry(tag).or_insert_with(|| value.clone());
        if *kept != value {
            self.ambiguous = self.ambiguous.or(KEY.iter().find(|(key, _)| *key == tag).map(|(_, name)| *name));
        }
    }

    fn into_header(self) -> Result<Header, Error> {
        if self.is_directory && !self.has_key() {
            return Err(Error::MediaDirectory);
        }
        let [instance, study, series] = KEY.map(|(tag, name)| self.uid(tag, name));
        let (study, series, instance) = (study?, series?, instance?);
        if let Some(at) = self.damaged_at {
            return Err(Error::Damaged { missing: "content", at });
        }
        let mut notes = self.notes;
        if let Some(name) = self.ambiguous {
            notes.push(format!("the {name} occurs more than once with different values; the first value is used"));
        }
        let declared = self.raw.get(&tags::SPECIFIC_CHARACTER_SET).map(|value| printable(value)).unwrap_or_default();
        let (charset, unknown) = Charset::declared(&declared);
        if let Some(name) = unknown {
            let name: String = name.chars().take(32).collect();
            notes.push(format!("unknown Specific Character Set {name:?}; names may be decoded incorrectly"));
        }
        let (mut attributes, mut unsound) = (Vec::new(), Vec::new());
        for (tag, value) in &self.raw {
            let is_name = indexed(*tag).is_some_and(|it| it.vr == Vr::Pn);
            let (text, sound) = charset.decode(value, is_name);
            if !sound {
                unsound.push(keyword(*tag));
            }
            // Component groups that are empty at the end of a name mean nothing (`SPEC: PS3.5 §6.2.1`).
            let text = text.trim().trim_end_matches(if is_name { '=' } else { ' ' });
            let value = cut(text).to_owned();
            if !value.is_empty() {
                attributes.push(Attribute { tag: *tag, value });
            }
        }
        if !unsound.is_empty() {
            let names = unsound.join(", ");
            notes.push(format!(
                "bytes that are invalid in the declared character set may be decoded incorrectly in {names}"
            ));
        }
        Ok(Header { study, series, instance, attributes, notes, is_delimited: self.is_delimited })
    }

    /// An identifier of the key. Should it have several values, the first one counts.
    fn uid(&self, tag: u32, name: &'static str) -> Result<Uid, Error> {
        let Some(value) = self.raw.get(&tag) else {
            return Err(match self.damaged_at {
                Some(at) => Error::Damaged { missing: name, at },
                None => Error::Missing { missing: name },
            });
        };
        let text = printable(value);
        let first = text.split('\\').next().unwrap_or_default().trim();
        first.parse().map_err(|reason| Error::Uid { name, reason })
    }
}

/// What a file lacks at its end, as far as that is known.
fn cut_off(missing_bytes: u64) -> String {
    let count = if missing_bytes > 0 { format!(" ({missing_bytes} bytes are missing)") } else { String::new() };
    format!("the file is truncated{count}; obtain a complete copy from its source")
}

/// A binary number as text.
pub(crate) fn decimal(encoding: Encoding, value: &[u8]) -> Vec<u8> {
    let number = match *value {
        [a, b] => u32::from(encoding.u16([a, b])),
        [a, b, c, d] => encoding.u32([a, b, c, d]),
        _ => return Vec::new(),
    };
    number.to_string().into_bytes()
}

/// A value in plain ASCII, without what pads it.
pub(crate) fn printable(value: &[u8]) -> String {
    String::from_utf8_lossy(value).trim_matches(['\0', ' ', '\t', '\r', '\n']).to_owned()
}

fn cut(text: &str) -> &str {
    let mut end = text.len().min(VALUE_BYTES_MAX);
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    &text[..end]
}
