//! Applies the correction of a study to the instances that the gateway sends. Only the patient and
//! study attributes are rewritten; all other content is unchanged.

use std::{collections::BTreeMap, io};

use bytes::{Bytes, BytesMut};
use flate2::{Compression, write::DeflateEncoder};
use futures::{StreamExt, stream, stream::BoxStream};
use pacsvault_dicom::{
    json, lookup_searchable, parser::strict, part10::locate_data_set, transfer_syntax,
};
use pacsvault_gateway_net::budget::{self, Exhausted, Reservation};
use pacsvault_model::catalog::command::Attribute;
use serde_json::value::{RawValue, to_raw_value};

use crate::inflate;

/// The header is first parsed when this many bytes are buffered, and again each time the buffer has
/// grown fourfold.
const FIRST_PARSE_BYTES: usize = 64 << 10;
/// The maximum size of a header, which is everything before the pixel data.
const HEADER_BYTES_MAX: usize = 64 << 20;
/// The memory for rewriting one byte of a header: its conversion to UTF-8, and the copies that
/// encoding nested sequences makes.
const MEMORY_PER_HEADER_BYTE: u64 = 8;
/// The memory that [`correct_metadata`] needs for each byte of its input.
pub const MEMORY_PER_METADATA_BYTE: u64 = 8;

/// Returns `file` with `correction` applied to its header.
///
/// # Errors
///
/// Fails if the file cannot be read, if its header is malformed or too large, or with
/// [`Exhausted`] as the inner error if the memory budget of the peer is exhausted.
pub async fn correct_file(
    file: BoxStream<'static, io::Result<Bytes>>,
    correction: &[Attribute],
) -> io::Result<BoxStream<'static, io::Result<Bytes>>> {
    if correction.is_empty() {
        return Ok(file);
    }
    let mut file = file.fuse();
    let mut head = BytesMut::new();
    let mut memory = Reservation::empty();
    let mut next_parse_len = FIRST_PARSE_BYTES;
    loop {
        let chunk = file.next().await.transpose()?;
        let is_complete = chunk.is_none();
        let chunk = chunk.unwrap_or_default();
        // The buffer doubles when it grows.
        memory.grow_by(2 * chunk.len() as u64).await?;
        head.extend_from_slice(&chunk);
        if !is_complete && head.len() < next_parse_len {
            continue;
        }
        let frozen_head = head.freeze();
        if let Some(rewritten_head) = rewrite_head(&frozen_head, is_complete, correction).await? {
            return Ok(stream::once(async { Ok(rewritten_head) })
                .chain(file)
                .boxed());
        }
        head = frozen_head.into();
        if is_complete || head.len() > HEADER_BYTES_MAX {
            let message = "cannot apply the study correction: the instance header is malformed or \
                           too large; use `pacsvault study get` to retrieve the file as stored";
            return Err(io::Error::other(message));
        }
        next_parse_len = head.len() * 4;
    }
}

/// Applies `correction` to `head`, a prefix of a file. `is_complete` specifies whether `head` is
/// the entire file. Returns `None` if `head` is malformed, or if it is incomplete and ends before
/// the pixel data. Also returns `None` for a deflated file that is incomplete or too large.
async fn rewrite_head(
    head: &Bytes,
    is_complete: bool,
    correction: &[Attribute],
) -> Result<Option<Bytes>, Exhausted> {
    let Some((syntax, data_offset)) = locate_data_set(head) else {
        return Ok(None);
    };
    let is_deflated = syntax == transfer_syntax::DEFLATED;
    let meta = head.slice(..data_offset);
    let mut data = head.slice(data_offset..);
    let mut memory = Reservation::empty();
    if is_deflated {
        if !is_complete {
            return Ok(None);
        }
        // A deflated instance must be rewritten entirely in memory.
        let deflated = data.clone();
        let bytes_max = budget::reservation_bytes_max();
        let size = budget::run_parser(move || inflate::measure(&deflated, bytes_max)).await;
        // A truncated data set must not be sent as if it were complete.
        if !size.is_complete {
            return Ok(None);
        }
        memory.grow_to(size.bytes).await?;
        data = budget::run_parser(move || inflate::inflate(&data, &size)).await;
    }
    let encoding = transfer_syntax::encoding(&syntax);
    let counted = data.clone();
    let extent = budget::run_parser(move || strict::measure(&counted, encoding)).await;
    let output_bytes = 2 * (meta.len() + data.len()) as u64;
    memory
        .grow_by(extent.memory_bytes() + MEMORY_PER_HEADER_BYTE * extent.bytes + output_bytes)
        .await?;
    let correction = correction.to_vec();
    let rewrite = move || {
        let data = rewrite_data_set(&data, &syntax, is_complete, &correction)?;
        let file = if is_deflated {
            deflate(&meta, &data).ok()?
        } else {
            [&meta[..], &data].concat()
        };
        Some(memory.attach(file.into()))
    };
    Ok(budget::run_parser(rewrite).await)
}

/// Returns a file that consists of `meta` and the deflated `data`.
fn deflate(meta: &[u8], data: &[u8]) -> io::Result<Vec<u8>> {
    let mut file = DeflateEncoder::new(meta.to_vec(), Compression::default());
    io::Write::write_all(&mut file, data)?;
    let mut file = file.finish()?;
    // A deflated data set is padded to an even length.
    if !(file.len() - meta.len()).is_multiple_of(2) {
        file.push(0);
    }
    Ok(file)
}

/// Re-encodes the elements before the pixel data with `correction` applied, and copies the
/// remaining bytes unchanged.
fn rewrite_data_set(
    data: &Bytes,
    syntax: &str,
    is_complete: bool,
    correction: &[Attribute],
) -> Option<Vec<u8>> {
    let encoding = transfer_syntax::encoding(syntax);
    let parsed = strict::parse_until_pixel_data(data, encoding);
    // The element header before the pixel data value has 12 bytes with explicit VR and 8 bytes with
    // implicit VR.
    let pixel_data_offset = match parsed.pixels {
        Some(pixels) => {
            usize::try_from(pixels.value_offset).ok()? - if encoding.explicit { 12 } else { 8 }
        }
        None if is_complete && parsed.error.is_none() => data.len(),
        None => return None,
    };
    let mut data_set = parsed.data_set;
    data_set.correct(correction);
    Some(
        [
            &data_set.write_as_read(encoding),
            &data[pixel_data_offset..],
        ]
        .concat(),
    )
}

/// Applies `correction` to the DICOM JSON metadata of an instance. Returns `None` if `text` is not
/// a JSON object.
pub fn correct_metadata(text: &str, correction: &[Attribute]) -> Option<String> {
    // The values stay text, because parsing them would multiply their size.
    let mut attributes: BTreeMap<String, Box<RawValue>> = serde_json::from_str(text).ok()?;
    for attribute in correction
        .iter()
        .filter(|attribute| lookup_searchable(attribute.tag).is_some())
    {
        let (name, value) = if attribute.value.is_empty() {
            json::empty(attribute.tag)
        } else {
            json::attribute(attribute)
        };
        attributes.insert(name, to_raw_value(&value).ok()?);
    }
    serde_json::to_string(&attributes).ok()
}

#[cfg(test)]
mod tests {
    use pacsvault_dicom::{Encoding, dataset::DataSet, part10::FileMeta, tags};

    use super::*;

    #[tokio::test]
    async fn correction_changes_only_the_corrected_attribute() {
        for (syntax, big_endian) in [
            (transfer_syntax::EXPLICIT_LITTLE, false),
            (transfer_syntax::EXPLICIT_BIG, true),
        ] {
            let mut image = DataSet::default();
            image.push_text(0x0008_0005, "ISO_IR 100", "");
            image.push_text(0x0008_1030, "Schädel", "ISO_IR 100");
            image.push_text(tags::PATIENT_NAME, "Wrong^One", "");
            image.push_u16(0x0028_0010, 512);
            let encoding = Encoding {
                big_endian,
                ..Encoding::EXPLICIT_LITTLE
            };
            let pixels: [u8; 16] = if big_endian {
                [
                    0x7f, 0xe0, 0, 0x10, b'O', b'W', 0, 0, 0, 0, 0, 4, 9, 8, 7, 6,
                ]
            } else {
                [
                    0xe0, 0x7f, 0x10, 0, b'O', b'W', 0, 0, 4, 0, 0, 0, 9, 8, 7, 6,
                ]
            };
            let file = [
                FileMeta::new("1.2", "1.3", syntax).encode(),
                image.write(encoding),
                pixels.to_vec(),
            ]
            .concat();
            let attribute = Attribute {
                tag: tags::PATIENT_NAME,
                value: "Yamada^Tarou=山田^太郎".to_owned(),
            };
            let chunks: Vec<_> = file
                .chunks(50)
                .map(|chunk| Ok(Bytes::copy_from_slice(chunk)))
                .collect();
            let output = correct_file(
                stream::iter(chunks).boxed(),
                std::slice::from_ref(&attribute),
            )
            .await
            .expect("the header is valid");
            let output: Vec<Bytes> = output
                .map(|chunk| chunk.expect("the stream has no errors"))
                .collect()
                .await;
            let output = Bytes::from(output.concat());
            assert!(output.ends_with(&pixels));
            let (_, data_offset) = locate_data_set(&output).expect("a file");
            let parsed =
                strict::parse_until_pixel_data(&output.slice(data_offset..), encoding).data_set;
            let text = |tag| {
                parsed
                    .charset()
                    .decode(parsed.bytes(tag), tag == tags::PATIENT_NAME)
                    .0
            };
            assert_eq!(
                (
                    text(tags::PATIENT_NAME).trim_end(),
                    text(0x0008_1030).trim_end()
                ),
                (&*attribute.value, "Schädel")
            );
            assert_eq!(parsed.u16(0x0028_0010, encoding), Some(512));
        }
    }
}
