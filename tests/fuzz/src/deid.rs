//! The target for de-identification.

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use pacsvault_deid::{Options, Project, ProjectKey, deidentify_file};
use pacsvault_dicom::{Encoding, parser::strict, part10, transfer_syntax};

use crate::{dicom, target::block_on};

pub fn file_seeds() -> Vec<Vec<u8>> {
    let frames: [(&str, &[u8]); 4] = [
        (
            "4.50",
            b"\xff\xd8\xff\xfe\0\x04ab\xff\xda\0\x02cd\xff\0\xff\xd9",
        ),
        (
            "4.80",
            b"\xff\xd8\xff\xe8\0\x04ab\xff\xda\0\x02cd\xff\x7f\xff\xd9",
        ),
        (
            "4.90",
            b"\xff\x4f\xff\x64\0\x04ab\xff\x90\0\x02\xff\x93cd\xff\xd9",
        ),
        ("5", b"\x01\0\0\0\x40\0\0\0abcdefghij"),
    ];
    let mut seeds = dicom::file_seeds();
    seeds.retain(|seed| deidentify(seed, usize::MAX).is_some());
    for (suffix, frame) in frames {
        let mut data_set = dicom::image(Encoding::EXPLICIT_LITTLE);
        data_set.extend_from_slice(b"\xe0\x7f\x10\0OB\0\0\xff\xff\xff\xff\xfe\xff\0\xe0\0\0\0\0");
        for _ in 0..2 {
            data_set.extend_from_slice(b"\xfe\xff\0\xe0\x12\0\0\0");
            data_set.extend_from_slice(frame);
        }
        data_set.extend_from_slice(b"\xfe\xff\xdd\xe0\0\0\0\0");
        seeds.push(dicom::file(
            &format!("1.2.840.10008.1.2.{suffix}"),
            &data_set,
        ));
    }
    for deflated in dicom::deflated_seeds() {
        seeds.push(dicom::file(transfer_syntax::DEFLATED, &deflated));
    }
    seeds
}

/// The output must not depend on the chunks of the input, and must itself be well formed.
pub fn deidentified_file(input: &[u8]) -> bool {
    let output = deidentify(input, usize::MAX);
    assert_eq!(output, deidentify(input, 7));
    let Some(output) = output else {
        return false;
    };
    let (syntax, offset) = part10::locate_data_set(&output).expect("a DICOM file");
    let data_set = Bytes::from(output).slice(offset..);
    let encoding = transfer_syntax::encoding(&syntax);
    let parsed = strict::parse_until_pixel_data(&data_set, encoding);
    let patient_identity_removed = parsed.data_set.ascii(0x0012_0062);
    assert_eq!(patient_identity_removed, "YES");
    true
}

fn deidentify(input: &[u8], chunk_bytes: usize) -> Option<Vec<u8>> {
    let options = Options {
        shifted_dates: true,
        patient_characteristics: true,
        device_identity: true,
        safe_private: true,
    };
    let project = Project::new(ProjectKey::from_bytes([7; 32]), options);
    let subject = project.subject(&"1.2".parse().expect("a valid UID"), &[]);
    let chunks: Vec<Bytes> = input
        .chunks(chunk_bytes)
        .map(Bytes::copy_from_slice)
        .collect();
    let file = stream::iter(chunks).map(Ok).boxed();
    let output = block_on(deidentify_file(file, &project, &subject)).ok()?;
    let chunks = block_on(output.content.try_collect::<Vec<Bytes>>()).ok()?;
    Some(chunks.concat())
}
