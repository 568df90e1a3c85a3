//! Applies the correction of a study to the instances that the gateway sends. Only the patient and study attributes
//! are rewritten; all other content is unchanged.

use std::io;

use bytes::{Bytes, BytesMut};
use flate2::{Compression, read::DeflateDecoder, write::DeflateEncoder};
use futures::{StreamExt, stream, stream::BoxStream};
use pacsvault_dicom::{json, parser::strict, part10::locate_data_set, searched, transfer_syntax};
use pacsvault_model::catalog::command::Attribute;
use serde_json::{Map, Value as Json};

/// The header is looked for when so much is there, then at four times as much.
const FIRST_LOOK_BYTES: usize = 64 << 10;
/// Longest header.
const HEADER_BYTES_MAX: usize = 64 << 20;
/// A deflated image is written anew as a whole, if it is shorter than this.
const PLAIN_BYTES_MAX: u64 = 1 << 30;

/// `file` with a correction in it.
///
/// # Errors
/// It cannot be read, or what stands before its pixel data cannot be written anew.
pub async fn corrected(
    file: BoxStream<'static, io::Result<Bytes>>,
    correction: &[Attribute],
) -> io::Result<BoxStream<'static, io::Result<Bytes>>> {
    if correction.is_empty() {
        return Ok(file);
    }
    let (mut file, mut head, mut look_at) = (file.fuse(), BytesMut::new(), FIRST_LOOK_BYTES);
    loop {
        let piece = file.next().await.transpose()?;
        let is_whole = piece.is_none();
        head.extend_from_slice(&piece.unwrap_or_default());
        if !is_whole && head.len() < look_at {
            continue;
        }
        if let Some(new) = rewritten(&head.clone().freeze(), is_whole, correction) {
            return Ok(stream::once(async { Ok(new) }).chain(file).boxed());
        }
        if is_whole || head.len() > HEADER_BYTES_MAX {
            let why = "cannot apply the study correction: the instance header is malformed or too large; use \
                       `pacsvault study get` to retrieve the file as stored";
            return Err(io::Error::other(why));
        }
        look_at = head.len() * 4;
    }
}

/// The beginning of a file with a correction in it; `None` when that does not reach to the pixel data, or cannot be read.
fn rewritten(head: &Bytes, is_whole: bool, correction: &[Attribute]) -> Option<Bytes> {
    let (name, data_at) = locate_data_set(head)?;
    let (meta, data) = (head.slice(..data_at), head.slice(data_at..));
    if name != transfer_syntax::DEFLATED {
        return Some([&meta[..], &data_set(&data, &name, is_whole, correction)?].concat().into());
    }
    if !is_whole {
        return None;
    }
    let mut plain = Vec::new();
    io::Read::read_to_end(&mut io::Read::take(DeflateDecoder::new(&data[..]), PLAIN_BYTES_MAX), &mut plain).ok()?;
    // What was cut off here must not go out as if it were whole.
    if plain.len() as u64 == PLAIN_BYTES_MAX {
        return None;
    }
    let mut file = DeflateEncoder::new(meta.to_vec(), Compression::default());
    io::Write::write_all(&mut file, &data_set(&plain.into(), &name, true, correction)?).ok()?;
    let mut file = file.finish().ok()?;
    // Both are padded to an even length.
    if !(file.len() - data_at).is_multiple_of(2) {
        file.push(0);
    }
    Some(file.into())
}

fn data_set(data: &Bytes, name: &str, is_whole: bool, correction: &[Attribute]) -> Option<Vec<u8>> {
    let form = transfer_syntax::encoding(name);
    let read = strict::parse_until_pixel_data(data, form);
    let rest_at = match read.pixels {
        Some(pixels) => usize::try_from(pixels.value_offset).ok()? - if form.explicit { 12 } else { 8 },
        None if is_whole && read.error.is_none() => data.len(),
        None => return None,
    };
    let mut data_set = read.data_set;
    data_set.correct(correction);
    Some([&data_set.write_as_read(form), &data[rest_at..]].concat())
}

/// Metadata of an image with a correction in them.
pub fn metadata(text: &str, correction: &[Attribute]) -> Option<String> {
    let mut all: Map<String, Json> = serde_json::from_str(text).ok()?;
    for right in correction.iter().filter(|right| searched(right.tag).is_some()) {
        let (name, value) = if right.value.is_empty() { json::empty(right.tag) } else { json::attribute(right) };
        all.insert(name, value);
    }
    serde_json::to_string(&all).ok()
}

#[cfg(test)]
mod tests {
    use pacsvault_dicom::{Encoding, dataset::DataSet, part10::FileMeta, tags};

    use super::*;

    #[tokio::test]
    async fn only_what_was_corrected_changes() {
        for (name, big_endian) in [(transfer_syntax::EXPLICIT_LITTLE, false), (transfer_syntax::EXPLICIT_BIG, true)] {
            let mut image = DataSet::default();
            image.push_text(0x0008_0005, "ISO_IR 100", "");
            image.push_text(0x0008_1030, "Schädel", "ISO_IR 100");
            image.push_text(tags::PATIENT_NAME, "Wrong^One", "");
            image.push_u16(0x0028_0010, 512);
            let form = Encoding { big_endian, ..Encoding::EXPLICIT_LITTLE };
            let pixels: [u8; 16] = if big_endian {
                [0x7f, 0xe0, 0, 0x10, b'O', b'W', 0, 0, 0, 0, 0, 4, 9, 8, 7, 6]
            } else {
                [0xe0, 0x7f, 0x10, 0, b'O', b'W', 0, 0, 4, 0, 0, 0, 9, 8, 7, 6]
            };
            let file = [FileMeta::new("1.2", "1.3", name).encode(), image.write(form), pixels.to_vec()].concat();
            let right = Attribute { tag: tags::PATIENT_NAME, value: "Yamada^Tarou=山田^太郎".to_owned() };
            let pieces: Vec<_> = file.chunks(50).map(|piece| Ok(Bytes::copy_from_slice(piece))).collect();
            let new = corrected(stream::iter(pieces).boxed(), std::slice::from_ref(&right)).await.expect("sound");
            let new: Vec<Bytes> = new.map(|piece| piece.expect("whole")).collect().await;
            let new = Bytes::from(new.concat());
            assert!(new.ends_with(&pixels));
            let (_, data_at) = locate_data_set(&new).expect("a file");
            let read = strict::parse_until_pixel_data(&new.slice(data_at..), form).data_set;
            let text = |tag| read.charset().decode(read.bytes(tag), tag == tags::PATIENT_NAME).0;
            assert_eq!((text(tags::PATIENT_NAME).trim_end(), text(0x0008_1030).trim_end()), (&*right.value, "Schädel"));
            assert_eq!(read.u16(0x0028_0010, form), Some(512));
        }
    }
}
