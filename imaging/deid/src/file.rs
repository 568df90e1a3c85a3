//! De-identifies a DICOM file while it is streamed.

use std::io;

use futures::{StreamExt, stream};
use pacsvault_dicom::transfer_syntax;
use pacsvault_ports::file_stream::FileStream;

use crate::{
    data_set::DataSetFilter,
    error::{Error, Exclusion},
    input::Input,
    pixel_data::Compression,
    project::{Project, Subject},
};

/// How much output is produced before [`deidentify_file`] returns.
const READ_AHEAD_BYTES: usize = 1 << 20;
const CHUNK_BYTES: usize = 256 << 10;

pub struct Deidentified {
    pub content: FileStream,
    /// The information that converters need and that was removed with the private attributes:
    /// `mosaic`, `diffusion`, `suv` or `tomosynthesis`. Only the start of the file is considered.
    pub private_loss: Option<&'static str>,
}

/// De-identifies `file`, to which the outgoing view must have been applied. The result has the
/// original transfer syntax, or Explicit VR Little Endian if the original is deflated.
///
/// The start of the file is processed before this function returns, so that most exclusions occur
/// before the caller has written anything.
///
/// # Errors
/// Fails if the instance is excluded or `file` fails. The returned stream can fail in the same ways,
/// and the file is then incomplete. Convert its error to an [`Error`] to find the cause.
pub async fn deidentify_file(
    file: FileStream,
    project: &Project,
    subject: &Subject,
) -> Result<Deidentified, Error> {
    let (input, stored_syntax) = Input::open(file).await?;
    let syntax = match transfer_syntax::lookup(&stored_syntax).map(|syntax| syntax.uid) {
        Some(transfer_syntax::DEFLATED) => transfer_syntax::EXPLICIT_LITTLE,
        Some(uid) => uid,
        None => return Err(Exclusion::UnsupportedEncoding.into()),
    };
    let compression = Compression::of(syntax).ok_or(Exclusion::UnsupportedEncoding)?;
    let encoding = transfer_syntax::encoding(syntax);
    let mut filter = Box::new(DataSetFilter::new(
        input,
        encoding,
        compression,
        project,
        subject,
    ));
    let start = filter.read(READ_AHEAD_BYTES).await?;
    let meta = filter.file_meta(syntax)?;
    let private_loss = filter.private_loss();
    let rest = stream::try_unfold(filter, |mut filter| async move {
        let chunk = filter.read(CHUNK_BYTES).await?;
        Ok::<_, io::Error>((!chunk.is_empty()).then_some((chunk, filter)))
    });
    Ok(Deidentified {
        content: stream::iter([Ok(meta), Ok(start)]).chain(rest).boxed(),
        private_loss,
    })
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use futures::{TryStreamExt, executor::block_on};
    use pacsvault_dicom::{Encoding, UNDEFINED_LENGTH, dataset::DataSet, part10::FileMeta, tags};

    use super::*;
    use crate::{
        output::Output,
        project::tests::{project, subject},
    };

    const MARKER: &str = "MARKER";

    /// Returns the attributes of a square image, followed by `rest`.
    fn header(side: u16, rest: &[u8]) -> Vec<u8> {
        let mut item = DataSet::default();
        item.push_bytes(tags::REFERENCED_SOP_INSTANCE_UID, "1.5");
        item.push_bytes(tags::PATIENT_NAME, MARKER);
        let mut image = DataSet::default();
        image.push_bytes(tags::SOP_CLASS_UID, "1.2.840.10008.5.1.4.1.1.2");
        image.push_bytes(tags::SOP_INSTANCE_UID, "1.3");
        image.push_bytes(tags::MANUFACTURER, "ACME");
        image.push_bytes(tags::INSTITUTION_NAME, MARKER);
        image.push_items(tags::REFERENCED_IMAGE_SEQUENCE, vec![item]);
        image.push_bytes(tags::PATIENT_NAME, MARKER);
        image.push_u16(tags::SAMPLES_PER_PIXEL, 1);
        image.push_u16(tags::ROWS, side);
        image.push_u16(tags::COLUMNS, side);
        image.push_u16(tags::BITS_ALLOCATED, 8);
        image.push_u16(tags::PIXEL_REPRESENTATION, 0);
        image.push_bytes(0x0029_0010, MARKER);
        let meta = FileMeta::new("1.2", "1.3", transfer_syntax::EXPLICIT_LITTLE).encode();
        [meta, image.write(Encoding::EXPLICIT_LITTLE), rest.to_vec()].concat()
    }

    fn image(side: u16) -> Vec<u8> {
        let mut pixels = vec![7; usize::from(side).pow(2)];
        pixels.extend_from_slice(MARKER.as_bytes());
        let mut rest = Output::new(Encoding::EXPLICIT_LITTLE);
        rest.element(tags::PIXEL_DATA, *b"OB", &pixels);
        header(side, &rest.take())
    }

    fn run_chunks(chunks: Vec<io::Result<Bytes>>) -> Result<Vec<Bytes>, Error> {
        let file = stream::iter(chunks).boxed();
        let output = block_on(deidentify_file(file, &project(), &subject("1.2", "1", "")))?;
        Ok(block_on(output.content.try_collect::<Vec<Bytes>>())?)
    }

    fn run(file: &[u8]) -> Result<Vec<Bytes>, Error> {
        run_chunks(vec![Ok(Bytes::copy_from_slice(file))])
    }

    #[test]
    fn incorrect_length_never_reveals_a_removed_value() {
        let file = image(4);
        assert!(run(&file).is_ok());
        for offset in 132..file.len() {
            for increase in (0..64).step_by(2) {
                let mut corrupt = file.clone();
                corrupt[offset] = corrupt[offset].wrapping_add(increase);
                let output = run(&corrupt).unwrap_or_default().concat();
                assert!(
                    !String::from_utf8_lossy(&output).contains(MARKER),
                    "{offset} {increase}"
                );
            }
        }
    }

    #[test]
    fn truncated_image_is_excluded() {
        let file = image(4);
        for length in header(4, &[]).len()..file.len() {
            let result = run(&file[..length]);
            assert!(matches!(result, Err(Error::Excluded(Exclusion::Malformed))));
        }
    }

    #[test]
    fn misplaced_attribute_is_excluded() {
        let file = [image(4), b"\x28\0\x01\x03CS\x02\0NO".to_vec()].concat();
        assert!(matches!(
            run(&file),
            Err(Error::Excluded(Exclusion::Malformed))
        ));
    }

    #[test]
    fn excessive_nesting_is_excluded() {
        let mut rest = Output::new(Encoding::EXPLICIT_LITTLE);
        for _ in 0..1000 {
            rest.header(
                tags::SHARED_FUNCTIONAL_GROUPS_SEQUENCE,
                *b"SQ",
                UNDEFINED_LENGTH,
            );
            rest.item(UNDEFINED_LENGTH);
        }
        let result = run(&header(4, &rest.take()));
        assert!(matches!(result, Err(Error::Excluded(Exclusion::TooLarge))));
    }

    #[test]
    fn large_image_is_returned_in_bounded_chunks() {
        let chunks = run(&image(4096)).expect("a valid image");
        assert!(
            chunks
                .iter()
                .all(|chunk| chunk.len() < 2 * READ_AHEAD_BYTES)
        );
        assert!(chunks.concat().ends_with(&vec![7; 4096 * 4096]));
    }

    #[test]
    fn read_error_after_the_last_byte_fails_the_file() {
        let chunks = vec![
            Ok(image(2048).into()),
            Err(io::Error::other("digest mismatch")),
        ];
        assert!(matches!(run_chunks(chunks), Err(Error::Read(_))));
    }
}
