//! A digest of the content of a data set, which does not change when another system stores and returns it.
//!
//! It ignores VRs, the form of lengths, padding, empty elements and the attributes in [`IGNORED_TAGS`].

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

/// The digests of one data set.
pub struct Fingerprint {
    bytes: blake3::Hash,
    /// `None` if the data set is deflated or malformed.
    content: Option<blake3::Hash>,
}

impl Fingerprint {
    /// Reads a data set that is encoded in `syntax`.
    pub async fn of(mut data_set: FileStream, syntax: &str) -> std::io::Result<Self> {
        let mut bytes = blake3::Hasher::new();
        let mut content = blake3::Hasher::new();
        let mut normalizer = (syntax != transfer_syntax::DEFLATED)
            .then(|| Normalizer::new(transfer_syntax::encoding(syntax), 0));
        while let Some(chunk) = data_set.try_next().await? {
            bytes.update(&chunk);
            normalizer.take_if(|normalizer| normalizer.update(&chunk, &mut content).is_err());
        }
        Ok(Self {
            bytes: bytes.finalize(),
            content: normalizer
                .filter(|normalizer| normalizer.chunks.can_end())
                .map(|_| content.finalize()),
        })
    }

    pub fn matches(&self, other: &Self) -> bool {
        self.bytes == other.bytes || (self.content.is_some() && self.content == other.content)
    }
}

struct Normalizer {
    chunks: ChunkWalker,
    /// The tags of the open sequences.
    sequences: Vec<u32>,
    /// The short value that is being received.
    value: Option<(ElementLocation, Vec<u8>)>,
    /// The number of items so far in the current encapsulated value. The first is its offset table.
    fragment_count: usize,
    unknown_depth: usize,
}

impl Normalizer {
    fn new(encoding: Encoding, unknown_depth: usize) -> Self {
        Self {
            chunks: ChunkWalker::new(encoding, 0),
            sequences: Vec::new(),
            value: None,
            fragment_count: 0,
            unknown_depth,
        }
    }

    fn update(
        &mut self,
        mut input: &[u8],
        hasher: &mut blake3::Hasher,
    ) -> Result<(), MalformedDataSet> {
        while let Some(piece) = self.chunks.next(&mut input)? {
            if IGNORED_TAGS.contains(&self.chunks.walker.top_level_tag()) {
                continue;
            }
            match (piece, &mut self.value) {
                (Piece::Token(token), _) => self.add_token(token, hasher)?,
                (Piece::Data(data), Some((_, value))) => value.extend_from_slice(data),
                (Piece::Data(_), None) if self.fragment_count == 1 => {}
                (Piece::Data(data), None) => {
                    hasher.update(data);
                }
            }
            if let Some((element, value)) = self.value.take_if(|_| self.chunks.missing_bytes() == 0)
            {
                self.add_value(element, &value, hasher)?;
            }
        }
        Ok(())
    }

    fn add_token(
        &mut self,
        token: Token,
        hasher: &mut blake3::Hasher,
    ) -> Result<(), MalformedDataSet> {
        match token {
            Token::Element(element) => match element.length.filter(|_| &element.vr != b"SQ") {
                Some(..=NORMALIZED_BYTES_MAX) => self.value = Some((element, Vec::new())),
                Some(length) => add_header(hasher, element.tag, length.into()),
                None => {
                    self.sequences.push(element.tag);
                    self.chunks.walker.enter(element)?;
                }
            },
            Token::Item(item) => {
                add_header(
                    hasher,
                    self.sequences.last().copied().unwrap_or_default(),
                    u64::MAX,
                );
                self.chunks.walker.enter(item)?;
            }
            Token::End(item) if item.tag == tags::ITEM => {
                add_header(hasher, tags::ITEM_DELIMITER, 0)
            }
            Token::End(_) => {
                self.sequences.pop();
                self.fragment_count = 0;
            }
            Token::Fragment(_) => self.fragment_count += 1,
            Token::Trailer => {
                hasher.update(self.chunks.header());
            }
            Token::RedundantDelimiter | Token::Padding => {}
        }
        Ok(())
    }

    fn add_value(
        &self,
        element: ElementLocation,
        mut value: &[u8],
        hasher: &mut blake3::Hasher,
    ) -> Result<(), MalformedDataSet> {
        let tag = element.tag;
        // Implicit VR does not mark a private sequence as one.
        if !tags::is_pixel_data(tag)
            && value.starts_with(&ITEM_TAG)
            && self.unknown_depth < UNKNOWN_DEPTH_MAX
        {
            let mut inner = Self::new(Encoding::IMPLICIT_LITTLE, self.unknown_depth + 1);
            inner.update(
                [tag.rotate_left(16), UNDEFINED_LENGTH]
                    .map(u32::to_le_bytes)
                    .as_flattened(),
                hasher,
            )?;
            inner.update(value, hasher)?;
            hasher.update(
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
        for (value, extra, is_same) in [
            ("head  ", (tags::PATIENT_SEX, ""), true),
            ("head", (tags::ISSUER_OF_PATIENT_ID, "North"), true),
            ("head", (tags::LOSSY_IMAGE_COMPRESSION, "00"), true),
            ("head", (tags::LOSSY_IMAGE_COMPRESSION, "01"), false),
            ("hand", (tags::PATIENT_NAME, ""), false),
            ("", (tags::STUDY_DESCRIPTION, "head"), false),
            ("head", (tags::PATIENT_NAME, "Doe"), false),
        ] {
            for syntax in [
                transfer_syntax::EXPLICIT_LITTLE,
                transfer_syntax::IMPLICIT_LITTLE,
            ] {
                assert_eq!(
                    fingerprint(value, extra, syntax).await.matches(&reference),
                    is_same,
                    "{value} {extra:?} {syntax}"
                );
            }
        }
    }
}
