//! A digest of the content of a data set, which does not change when another system stores and returns it.
//!
//! It ignores VRs, the form of lengths, padding, empty elements and the attributes in [`IGNORED_TAGS`].

use std::collections::BTreeMap;

use futures::TryStreamExt;
use pacsvault_dicom::{
    Encoding, UNDEFINED_LENGTH,
    parser::walker::{ChunkWalker, ElementLocation, MalformedDataSet, Piece, Token},
    tags, transfer_syntax,
};
use pacsvault_ports::file_stream::FileStream;

/// The top-level attributes that the outgoing view or a lossless compression adds. The caller compares
/// the issuers.
const IGNORED_TAGS: [u32; 8] = [
    // Derivation Description and Derivation Code Sequence.
    0x0008_2111,
    0x0008_9215,
    tags::ISSUER_OF_PATIENT_ID,
    tags::ORIGINAL_ATTRIBUTES_SEQUENCE,
    tags::EXTENDED_OFFSET_TABLE,
    tags::EXTENDED_OFFSET_TABLE_LENGTHS,
    tags::ENCAPSULATED_PIXEL_DATA_VALUE_TOTAL_LENGTH,
    // Data Set Trailing Padding.
    0xfffc_fffc,
];
/// A longer value is compared exactly, without being buffered.
const NORMALIZED_BYTES_MAX: u32 = 128 << 10;
/// The deepest nesting of sequences whose VR is unknown.
const UNKNOWN_DEPTH_MAX: usize = 8;
const ITEM_TAG: [u8; 4] = [0xfe, 0xff, 0x00, 0xe0];

/// The top-level attributes that a PACS changes when it updates or merges a patient.
const PATIENT_TAGS: [u32; 9] = [
    tags::PATIENT_NAME,
    tags::PATIENT_ID,
    tags::PATIENT_BIRTH_DATE,
    tags::PATIENT_SEX,
    tags::PATIENT_AGE,
    // Instance Coercion DateTime, Other Patient IDs, Other Patient Names and Other Patient IDs Sequence.
    0x0008_0015,
    0x0010_1000,
    0x0010_1001,
    0x0010_1002,
];
/// A data set with more private elements is compared only by its bytes.
const PRIVATE_ELEMENTS_MAX: usize = 200_000;

/// How two data sets relate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Match {
    Same,
    /// They differ only in private elements that one of them lacks.
    Copy,
    /// Like `Copy`, but the patient attributes also differ.
    OtherPatient,
    Different,
}

/// The digests of one data set.
pub struct Fingerprint {
    bytes: blake3::Hash,
    /// `None` if the data set is deflated or malformed.
    content: Option<Content>,
}

/// The normalized content, in the parts that are compared separately.
#[derive(Default)]
struct Content {
    standard: blake3::Hasher,
    patient: blake3::Hasher,
    /// The outermost private elements, by their position in `standard` and their tag.
    private: BTreeMap<(u64, u32), blake3::Hash>,
    open_private: Option<((u64, u32), blake3::Hasher)>,
}

impl Content {
    /// Returns the digest for a part of the element with the tags `path`, from the outside in.
    fn hasher(&mut self, path: impl IntoIterator<Item = u32> + Clone) -> &mut blake3::Hasher {
        if path
            .clone()
            .into_iter()
            .next()
            .is_some_and(|tag| PATIENT_TAGS.contains(&tag))
        {
            return &mut self.patient;
        }
        let Some(tag) = path.into_iter().find(|tag| tag >> 16 & 1 == 1) else {
            return &mut self.standard;
        };
        let key = (self.standard.count(), tag);
        if self
            .open_private
            .as_ref()
            .is_some_and(|(open, _)| *open != key)
        {
            self.close_private();
        }
        &mut self
            .open_private
            .get_or_insert_with(|| (key, blake3::Hasher::new()))
            .1
    }

    fn close_private(&mut self) {
        if let Some((key, mut hasher)) = self.open_private.take() {
            // A malformed data set can repeat a tag.
            if let Some(earlier) = self.private.get(&key) {
                hasher.update(earlier.as_bytes());
            }
            self.private.insert(key, hasher.finalize());
        }
    }
}

impl Fingerprint {
    /// Reads a data set that is encoded in `syntax`.
    pub async fn of(mut data_set: FileStream, syntax: &str) -> std::io::Result<Self> {
        let mut bytes = blake3::Hasher::new();
        let mut content = Content::default();
        let mut normalizer = (syntax != transfer_syntax::DEFLATED)
            .then(|| Normalizer::new(transfer_syntax::encoding(syntax), Vec::new(), 0));
        while let Some(chunk) = data_set.try_next().await? {
            bytes.update(&chunk);
            normalizer.take_if(|normalizer| {
                normalizer.update(&chunk, &mut content).is_err()
                    || content.private.len() > PRIVATE_ELEMENTS_MAX
            });
        }
        content.close_private();
        Ok(Self {
            bytes: bytes.finalize(),
            content: normalizer
                .filter(|normalizer| normalizer.chunks.can_end())
                .map(|_| content),
        })
    }

    pub fn compare(&self, other: &Self) -> Match {
        if self.bytes == other.bytes {
            return Match::Same;
        }
        let Some((left, right)) = self.content.as_ref().zip(other.content.as_ref()) else {
            return Match::Different;
        };
        let is_changed = |(key, digest): (&(u64, u32), &blake3::Hash)| {
            right.private.get(key).is_some_and(|other| other != digest)
        };
        if left.standard.finalize() != right.standard.finalize()
            || left.private.iter().any(is_changed)
        {
            Match::Different
        } else if left.patient.finalize() != right.patient.finalize() {
            Match::OtherPatient
        } else if left.private == right.private {
            Match::Same
        } else {
            Match::Copy
        }
    }
}

struct Normalizer {
    chunks: ChunkWalker,
    /// The tags of the open sequences.
    sequences: Vec<u32>,
    /// The tag of the long value that is being received.
    long_value: Option<u32>,
    /// The short value that is being received.
    value: Option<(ElementLocation, Vec<u8>)>,
    /// The number of items so far in the current encapsulated value. The first is its offset table.
    fragment_count: usize,
    unknown_depth: usize,
}

impl Normalizer {
    fn new(encoding: Encoding, sequences: Vec<u32>, unknown_depth: usize) -> Self {
        Self {
            chunks: ChunkWalker::new(encoding, 0),
            sequences,
            long_value: None,
            value: None,
            fragment_count: 0,
            unknown_depth,
        }
    }

    fn update(&mut self, mut input: &[u8], content: &mut Content) -> Result<(), MalformedDataSet> {
        while let Some(piece) = self.chunks.next(&mut input)? {
            if IGNORED_TAGS.contains(&self.chunks.walker.top_level_tag()) {
                continue;
            }
            match (piece, &mut self.value) {
                (Piece::Token(token), _) => self.add_token(token, content)?,
                (Piece::Data(data), Some((_, value))) => value.extend_from_slice(data),
                (Piece::Data(_), None) if self.fragment_count == 1 => {}
                (Piece::Data(data), None) => {
                    self.hasher(content, self.long_value).update(data);
                }
            }
            if let Some((element, value)) = self.value.take_if(|_| self.chunks.missing_bytes() == 0)
            {
                self.add_value(element, &value, content)?;
            }
        }
        Ok(())
    }

    /// Returns the digest for the element `tag` in the open sequences, or for those sequences.
    fn hasher<'a>(&self, content: &'a mut Content, tag: Option<u32>) -> &'a mut blake3::Hasher {
        content.hasher(self.sequences.iter().copied().chain(tag))
    }

    fn add_token(&mut self, token: Token, content: &mut Content) -> Result<(), MalformedDataSet> {
        self.long_value = None;
        match token {
            Token::Element(element) => match element.length.filter(|_| &element.vr != b"SQ") {
                Some(..=NORMALIZED_BYTES_MAX) => self.value = Some((element, Vec::new())),
                Some(length) => {
                    self.long_value = Some(element.tag);
                    add_header(
                        self.hasher(content, self.long_value),
                        element.tag,
                        length.into(),
                    );
                }
                None => {
                    self.sequences.push(element.tag);
                    self.chunks.walker.enter(element)?;
                }
            },
            Token::Item(item) => {
                add_header(
                    self.hasher(content, None),
                    self.sequences.last().copied().unwrap_or_default(),
                    u64::MAX,
                );
                self.chunks.walker.enter(item)?;
            }
            Token::End(item) if item.tag == tags::ITEM => {
                add_header(self.hasher(content, None), tags::ITEM_DELIMITER, 0)
            }
            Token::End(_) => {
                self.sequences.pop();
                self.fragment_count = 0;
            }
            Token::Fragment(_) => self.fragment_count += 1,
            Token::Trailer => {
                content.standard.update(self.chunks.header());
            }
            Token::RedundantDelimiter | Token::Padding => {}
        }
        Ok(())
    }

    fn add_value(
        &self,
        element: ElementLocation,
        mut value: &[u8],
        content: &mut Content,
    ) -> Result<(), MalformedDataSet> {
        let tag = element.tag;
        // Implicit VR does not mark a private sequence as one.
        if !tags::is_pixel_data(tag)
            && value.starts_with(&ITEM_TAG)
            && self.unknown_depth < UNKNOWN_DEPTH_MAX
        {
            let mut inner = Self::new(
                Encoding::IMPLICIT_LITTLE,
                self.sequences.clone(),
                self.unknown_depth + 1,
            );
            inner.update(
                [tag.rotate_left(16), UNDEFINED_LENGTH]
                    .map(u32::to_le_bytes)
                    .as_flattened(),
                content,
            )?;
            inner.update(value, content)?;
            self.hasher(content, Some(tag)).update(
                &inner
                    .value
                    .map(|(_, truncated)| truncated)
                    .unwrap_or_default(),
            );
            return Ok(());
        }
        // Removing one kind of byte cannot make two binary values of the same length equal.
        let padding: &[u8] = if tags::vr_of(tag) == *b"UI" {
            b" \0"
        } else {
            b" "
        };
        while let [rest @ .., last] = value
            && padding.contains(last)
        {
            value = rest;
        }
        let is_default =
            value.is_empty() || (tag == tags::LOSSY_IMAGE_COMPRESSION && value == b"00");
        if !is_default && !tags::is_group_length(tag) {
            let hasher = self.hasher(content, Some(tag));
            add_header(hasher, tag, value.len() as u64);
            hasher.update(value);
        }
        Ok(())
    }
}

fn add_header(hasher: &mut blake3::Hasher, tag: u32, length: u64) {
    hasher
        .update(&tag.to_le_bytes())
        .update(&length.to_le_bytes());
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use futures::{StreamExt, stream};
    use pacsvault_dicom::dataset::DataSet;

    use super::*;

    /// Returns the fingerprint of a data set with `value` in a private sequence, and with `extra`.
    async fn fingerprint(value: &str, extra: (u32, &str), syntax: &str) -> Fingerprint {
        let mut item = DataSet::default();
        item.push_text(tags::STUDY_DESCRIPTION, value, "");
        let mut data_set = DataSet::default();
        data_set.push_items(0x0009_1001, vec![item]);
        data_set.push_text(extra.0, extra.1, "");
        let bytes = data_set.write(transfer_syntax::encoding(syntax));
        let chunks = stream::iter(bytes).map(|byte| Ok(Bytes::from(vec![byte])));
        Fingerprint::of(chunks.boxed(), syntax)
            .await
            .expect("the stream cannot fail")
    }

    #[tokio::test]
    async fn only_the_content_determines_a_fingerprint() {
        let reference = fingerprint(
            "head",
            (tags::PATIENT_NAME, ""),
            transfer_syntax::EXPLICIT_LITTLE,
        )
        .await;
        for (value, extra, expected) in [
            ("head  ", (tags::PATIENT_SEX, ""), Match::Same),
            ("head", (tags::ISSUER_OF_PATIENT_ID, "North"), Match::Same),
            ("head", (tags::LOSSY_IMAGE_COMPRESSION, "00"), Match::Same),
            (
                "head",
                (tags::LOSSY_IMAGE_COMPRESSION, "01"),
                Match::Different,
            ),
            ("hand", (tags::PATIENT_NAME, ""), Match::Different),
            ("", (tags::STUDY_DESCRIPTION, "head"), Match::Different),
            ("head", (tags::PATIENT_NAME, "Doe"), Match::OtherPatient),
            ("head", (0x0029_1001, "routed"), Match::Copy),
            ("hand", (0x0029_1001, "routed"), Match::Different),
        ] {
            for syntax in [
                transfer_syntax::EXPLICIT_LITTLE,
                transfer_syntax::IMPLICIT_LITTLE,
            ] {
                assert_eq!(
                    fingerprint(value, extra, syntax).await.compare(&reference),
                    expected,
                    "{value} {extra:?} {syntax}"
                );
            }
        }
    }
}
