//! Tests the header reader with generated files: variations of the defects in `cases/`, truncation
//! at every offset, and random corruption.
//!
//! To run more random cases: `PROPTEST_CASES=20000000 cargo test --release -p pacsvault-dicom
//! --test integration corrupted_input`.

use std::{
    fs,
    io::{Seek, Write},
    path::Path,
};

use pacsvault_dicom::{ATTRIBUTES_BYTES_MAX, Error, Header, read_file, read_start};
use proptest::{prelude::*, sample::Index};

const UNDEFINED_LENGTH: u32 = u32::MAX;
const KEY: [&str; 3] = ["1.2.1", "1.2.2", "1.2.3"];
/// The sizes of the last two elements of [`data_set`].
const PIXELS_BYTES: usize = 12 + 16;
const ROWS_BYTES: usize = 8 + 2;
/// The Series Instance UID of another object, for use inside a sequence, with explicit and implicit
/// VR.
const NESTED_UID: &[u8] = b"\x20\x00\x0e\x00UI\x06\x009.9.9\0";
const NESTED_UID_IMPLICIT: &[u8] = b"\x20\x00\x0e\x00\x06\0\0\09.9.9\0";
const ITEM_END: &[u8] = b"\xfe\xff\x0d\xe0\0\0\0\0";
const SEQUENCE_END: &[u8] = b"\xfe\xff\xdd\xe0\0\0\0\0";
const META: &[u8] =
    b"\x02\0\x01\0OB\0\0\x02\0\0\0\0\x01\x02\0\x10\0UI\x14\x001.2.840.10008.1.2.1\0";

fn read(bytes: &[u8]) -> Result<Header, Error> {
    pacsvault_dicom::read(bytes, bytes.len() as u64)
}

/// Encodes a little-endian element. A four-byte `vr` includes the reserved bytes of a long header.
fn element(tag: u32, vr: &[u8], value: &[u8], length: u32) -> Vec<u8> {
    let mut bytes = [
        ((tag >> 16) as u16).to_le_bytes(),
        (tag & 0xffff).to_le_bytes()[..2]
            .try_into()
            .expect("the slice has two bytes"),
    ]
    .concat();
    bytes.extend_from_slice(vr);
    let has_long_length = vr.len() != 2;
    bytes.extend_from_slice(&length.to_le_bytes()[..if has_long_length { 4 } else { 2 }]);
    bytes.extend_from_slice(value);
    bytes
}

fn short_element(tag: u32, vr: &[u8; 2], value: &[u8]) -> Vec<u8> {
    element(
        tag,
        vr,
        value,
        u32::try_from(value.len()).expect("the length fits in 32 bits"),
    )
}

fn item(value: &[u8], length: u32) -> Vec<u8> {
    [b"\xfe\xff\x00\xe0".as_slice(), &length.to_le_bytes(), value].concat()
}

fn length(bytes: &[u8]) -> u32 {
    u32::try_from(bytes.len()).expect("the length fits in 32 bits")
}

/// Returns a data set with the UIDs in `KEY`, and with `middle` inserted after the SOP Instance
/// UID.
fn data_set(middle: &[u8]) -> Vec<u8> {
    let pixels = element(0x7fe0_0010, b"OB\0\0", &[7; 16], 16);
    [
        &short_element(0x0008_0018, b"UI", b"1.2.3\0"),
        middle,
        &short_element(0x0010_0010, b"PN", b"Phantom^Odd "),
        &short_element(0x0020_000d, b"UI", b"1.2.1\0"),
        &short_element(0x0020_000e, b"UI", b"1.2.2\0"),
        &short_element(0x0028_0010, b"US", &[4, 0]),
        &pixels,
    ]
    .concat()
}

fn file(data_set: &[u8]) -> Vec<u8> {
    [&[0; 128], b"DICM".as_slice(), META, data_set].concat()
}

fn key(header: &Header) -> [&str; 3] {
    [&header.study, &header.series, &header.instance].map(|uid| uid.as_str())
}

#[test]
fn header_from_a_prefix_matches_the_complete_file() {
    let bytes = file(&data_set(&[]));
    let header = read(&bytes).expect("a valid file");
    let min_len = (0..=bytes.len())
        .find(|end| read_start(&bytes[..*end]).is_some())
        .expect("some prefix is long enough");
    assert!(
        min_len <= bytes.len() - 16,
        "the header must not require the pixel data"
    );
    for end in min_len..=bytes.len() {
        let start = read_start(&bytes[..end]).expect("every longer prefix is also long enough");
        assert_eq!(
            (start.attributes, key(&header)),
            (header.attributes.clone(), ["1.2.1", "1.2.2", "1.2.3"])
        );
    }
}

#[test]
fn malformed_elements_do_not_affect_key_or_patient_name() {
    let sequence = |value: &[u8], length: u32| element(0x0008_1115, b"SQ\0\0", value, length);
    let unknown = |value: &[u8]| element(0x0009_1001, b"UN\0\0", value, UNDEFINED_LENGTH);
    let valid_item = item(NESTED_UID, length(NESTED_UID));
    let undelimited_item = item(NESTED_UID, UNDEFINED_LENGTH);
    let large = [
        &element(0x0008_0070, b"UT\0\0", &[b'x'; 50_000], 50_000),
        NESTED_UID,
    ]
    .concat();
    let large = item(&large, length(&large));
    let two_elements = [
        short_element(0x0008_0060, b"CS", b"XX"),
        NESTED_UID.to_vec(),
    ]
    .concat();
    let middles = [
        ("well formed", sequence(&valid_item, length(&valid_item))),
        (
            "sequence too long",
            sequence(&valid_item, length(&valid_item) + 9),
        ),
        (
            "sequence far too long",
            sequence(&valid_item, UNDEFINED_LENGTH - 1),
        ),
        (
            "sequence longer than the file",
            sequence(&valid_item, 1 << 20),
        ),
        ("sequence of zero length", sequence(&valid_item, 0)),
        (
            "sequence ends inside its item",
            sequence(&item(&two_elements, length(&two_elements)), 18),
        ),
        (
            "sequence ends inside its large item",
            sequence(&large, 8 + 12 + 50_000),
        ),
        (
            "item too long",
            sequence(
                &item(NESTED_UID, length(NESTED_UID) + 9),
                length(&valid_item),
            ),
        ),
        (
            "item far too long",
            sequence(&item(NESTED_UID, UNDEFINED_LENGTH - 1), length(&valid_item)),
        ),
        (
            "item ends before its UID",
            sequence(&item(&two_elements, 10), 8 + length(&two_elements)),
        ),
        (
            "item of zero length",
            sequence(&item(NESTED_UID, 0), length(&valid_item)),
        ),
        (
            "item ends early, delimited sequence",
            sequence(
                &[item(&two_elements, 10), SEQUENCE_END.to_vec()].concat(),
                UNDEFINED_LENGTH,
            ),
        ),
        (
            "item without delimiter",
            sequence(&undelimited_item, length(&undelimited_item)),
        ),
        (
            "items without delimiters",
            sequence(
                &[&undelimited_item, &undelimited_item, SEQUENCE_END].concat(),
                UNDEFINED_LENGTH,
            ),
        ),
        (
            "one delimiter too many",
            sequence(
                &[&undelimited_item, ITEM_END, SEQUENCE_END, SEQUENCE_END].concat(),
                UNDEFINED_LENGTH,
            ),
        ),
        (
            "implicit items in UN",
            unknown(
                &[
                    &item(NESTED_UID_IMPLICIT, UNDEFINED_LENGTH),
                    ITEM_END,
                    SEQUENCE_END,
                ]
                .concat(),
            ),
        ),
        (
            "explicit items in UN",
            unknown(&[&undelimited_item, ITEM_END, SEQUENCE_END].concat()),
        ),
        (
            "long private value",
            element(0x0009_1001, b"OB\0\0", &[8; 200_000], 200_000),
        ),
        (
            "unknown VR with a long length",
            element(0x0009_1001, b"ZZ\0\0", b"abcdef", 6),
        ),
        ("unknown VR", short_element(0x0009_1001, b"ZZ", b"abcdef")),
        ("illegal VR", short_element(0x0009_1001, b"??", b"abcdef")),
        (
            "long VR with a short length",
            short_element(0x0009_1001, b"UN", b"abcdef"),
        ),
        (
            "implicit element",
            element(0x0009_1001, b"", b"\x06\0\0\0abcdef", 6)[..8 + 6].to_vec(),
        ),
        ("odd length", short_element(0x0008_1030, b"LO", b"abc")),
        (
            "wrong group length",
            short_element(0x0009_0000, b"UL", &[99, 9, 9, 9]),
        ),
    ];
    for (name, middle) in middles {
        let data_set = data_set(&middle);
        // Also test with pixel data of a realistic size.
        let pixels = element(0x7fe0_0010, b"OW\0\0", &[7; 500_000], 500_000);
        let large = [&data_set[..data_set.len() - PIXELS_BYTES], &pixels].concat();
        for (form, bytes) in [
            ("file", file(&data_set)),
            ("data set", data_set),
            ("large file", file(&large)),
        ] {
            let header = read(&bytes).unwrap_or_else(|error| panic!("{name}, {form}: {error}"));
            assert_eq!(key(&header), KEY, "{name}, {form}");
            assert!(
                header
                    .attributes
                    .iter()
                    .any(|attribute| attribute.value == "Phantom^Odd"),
                "{name}, {form}"
            );
            assert!(
                header.warnings.is_empty(),
                "{name}, {form}: {:?}",
                header.warnings
            );
        }
    }
}

#[test]
fn wrong_length_after_the_uids_only_adds_a_warning() {
    let data_set = data_set(&[]);
    let (head, pixels) = data_set.split_at(data_set.len() - PIXELS_BYTES);
    let nested = |length| {
        item(
            &element(0x0029_1011, b"OB\0\0", &[8; 64], length),
            UNDEFINED_LENGTH,
        )
    };
    for length in [1000, 1 << 20, UNDEFINED_LENGTH - 1] {
        for private in [
            element(0x0029_1010, b"OB\0\0", &[8; 64], length),
            element(0x0029_1010, b"SQ\0\0", &nested(length), UNDEFINED_LENGTH),
        ] {
            let header = read(&file(&[head, &private, pixels].concat())).expect("an image");
            assert_eq!(key(&header), KEY);
            assert!(
                header.warnings.len() == 1 && header.warnings[0].contains("(0029,1010)"),
                "{:?}",
                header.warnings
            );
            // Without pixel data, the file has no content to store.
            assert!(matches!(
                read(&file(&[head, &private].concat())),
                Err(Error::Damaged { .. })
            ));
        }
    }
}

#[test]
fn truncation_is_always_reported() {
    let data_set = data_set(&[]);
    let head = &data_set[..data_set.len() - PIXELS_BYTES];
    let fragments = [item(&[], 0), item(&[7; 100_000], 100_000)].concat();
    let structure = element(0x3006_0050, b"OB\0\0", &[8; 2_000_000], 2_000_000);
    let structures = element(
        0x3006_0039,
        b"SQ\0\0",
        &item(&structure, UNDEFINED_LENGTH),
        UNDEFINED_LENGTH,
    );
    for (name, content) in [
        (
            "pixels",
            element(0x7fe0_0010, b"OW\0\0", &[7; 5_000_000], 5_000_000),
        ),
        (
            "compressed pixels",
            element(
                0x7fe0_0010,
                b"OB\0\0",
                &[&fragments, SEQUENCE_END].concat(),
                UNDEFINED_LENGTH,
            ),
        ),
        (
            "a document",
            element(0x0042_0011, b"OB\0\0", &[7; 5_000_000], 5_000_000),
        ),
        ("structures", [&structures, ITEM_END, SEQUENCE_END].concat()),
    ] {
        let head = if name.ends_with("pixels") {
            head
        } else {
            &head[..head.len() - ROWS_BYTES]
        };
        let bytes = file(&[head, &content].concat());
        for end in [
            bytes.len(),
            bytes.len() - 20,
            bytes.len() - content.len() / 2,
            bytes.len() - content.len() + 20,
        ] {
            let mut truncated = tempfile::tempfile().expect("a file");
            truncated
                .write_all(&bytes[..end])
                .and_then(|()| truncated.rewind())
                .expect("the temporary file is writable");
            match read_file(&truncated) {
                Ok(_) => assert_eq!(end, bytes.len(), "{name}"),
                Err(Error::Incomplete(_)) => assert!(end < bytes.len(), "{name}"),
                Err(error) => panic!("{name} cut at {end}: {error}"),
            }
        }
    }
    let warnings = read(&file(head)).expect("an image").warnings;
    assert!(warnings[0].contains("no pixel data"), "{warnings:?}");
}

#[test]
fn uid_with_an_embedded_null_is_invalid() {
    let uids = |instance: &[u8]| {
        let elements = [
            short_element(0x0008_0018, b"UI", instance),
            short_element(0x0020_000d, b"UI", b"1.2.1\0"),
            short_element(0x0020_000e, b"UI", b"1.2.2\0"),
        ];
        read(&file(&elements.concat()))
    };
    assert!(matches!(uids(b"1.2\0.3"), Err(Error::Uid { .. })));
    assert_eq!(
        key(&uids(b"1.2.3\0 \0").expect("only padding follows the UID")),
        KEY
    );
}

#[test]
fn nested_uid_never_becomes_the_key() {
    let inner = [
        &short_element(0x0008_0060, b"CS", b"XX"),
        NESTED_UID,
        &short_element(0x0020_0010, b"SH", b"ab"),
    ]
    .concat();
    let lengths = || (0..100).chain([1000, 1 << 31, UNDEFINED_LENGTH - 1, UNDEFINED_LENGTH]);
    let mut rejected = 0;
    for (sequence_length, item_length) in lengths().flat_map(|sequence_length| {
        lengths().map(move |item_length| (sequence_length, item_length))
    }) {
        let bytes = file(&data_set(&element(
            0x0008_1115,
            b"SQ\0\0",
            &item(&inner, item_length),
            sequence_length,
        )));
        let result = read(&bytes);
        if let Ok(header) = &result {
            assert_eq!(
                key(header),
                KEY,
                "sequence of {sequence_length} bytes, item of {item_length}"
            );
        }
        let has_one_correct_length =
            sequence_length == 8 + length(&inner) || item_length == length(&inner);
        rejected += usize::from(has_one_correct_length && result.is_err());
    }
    // A single wrong length is tolerated, unless it happens to end exactly at an element boundary.
    assert!(
        rejected <= 6,
        "{rejected} files were rejected although one of the two lengths is correct"
    );
}

#[test]
fn truncated_file_never_has_a_wrong_key() {
    let nested = item(NESTED_UID, UNDEFINED_LENGTH);
    let sequence = element(
        0x0008_1115,
        b"SQ\0\0",
        &[&nested, ITEM_END, SEQUENCE_END].concat(),
        UNDEFINED_LENGTH,
    );
    let bytes = file(&data_set(&sequence));
    for end in 0..bytes.len() {
        match read(&bytes[..end]) {
            Ok(header) => assert_eq!(key(&header), KEY, "cut at {end}"),
            Err(Error::Empty) => assert_eq!(end, 0),
            Err(Error::OnlyNulls) => assert!(end <= 128),
            Err(Error::NotDicom { .. }) => assert!(end < 132),
            Err(error) => assert!(
                matches!(error, Error::Damaged { .. } | Error::Missing { .. }),
                "{end}: {error}"
            ),
        }
    }
}

#[test]
fn errors_identify_the_kind_of_file() {
    let reason = |bytes: &[u8]| read(bytes).expect_err("not an instance").to_string();
    assert!(reason(&[0; 5000]).contains("null bytes only"));
    assert!(reason(b"%PDF-1.7 \0\x01").contains("a PDF document"));
    assert!(reason(b"hello").contains("a text file"));
    assert!(reason(&file(&[])).contains("truncated"));
    assert!(reason(&file(&[0; 5000])).contains("truncated"));
    let directory = element(
        0x0004_1220,
        b"SQ\0\0",
        &item(NESTED_UID, length(NESTED_UID)),
        8 + length(NESTED_UID),
    );
    assert!(matches!(
        read(&file(&directory)),
        Err(Error::MediaDirectory)
    ));
}

fn seed_files() -> Vec<Vec<u8>> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/cases");
    let files = fs::read_dir(dir)
        .expect("the directory exists")
        .map(|entry| entry.expect("the directory is readable").path());
    let mut files: Vec<_> = files
        .filter(|path| path.extension().is_some_and(|extension| extension == "dcm"))
        .collect();
    files.sort();
    // Exclude large files, because the deeply nested case would dominate the run time.
    files
        .iter()
        .map(|path| fs::read(path).expect("the case file is readable"))
        .filter(|bytes| bytes.len() < 10_000)
        .collect()
}

/// Generates random bytes, and byte sequences that are significant to the parser.
fn mutation_bytes() -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![
        any::<[u8; 1]>().prop_map(Vec::from),
        any::<[u8; 4]>().prop_map(Vec::from),
        prop::sample::select(vec![
            b"\xff\xff\xff\xff".to_vec(),
            b"\xfe\xff\xff\xff".to_vec(),
            b"\xfe\xff\x00\xe0\xff\xff\xff\xff".to_vec(),
            ITEM_END.to_vec(),
            SEQUENCE_END.to_vec(),
            b"SQ\0\0\xff\xff\xff\xff".to_vec(),
            b"UN\0\0\xff\xff\xff\xff".to_vec(),
            b"\x1b$B".to_vec(),
            b"\x1b$)C".to_vec(),
            vec![0; 8],
        ]),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 50_000,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]
    #[test]
    fn corrupted_input_yields_a_valid_header_or_an_error(
        seed in any::<Index>(),
        changes in prop::collection::vec((any::<Index>(), mutation_bytes(), any::<bool>()), 0..6),
        end in prop::option::of(any::<Index>()),
        noise in prop::option::weighted(0.1, prop::collection::vec(any::<u8>(), 0..500)),
    ) {
        thread_local!(static SEEDS: Vec<Vec<u8>> = seed_files());
        let mut bytes = noise.unwrap_or_else(|| SEEDS.with(|seeds| seed.get(seeds).clone()));
        for (position, replacement, insert) in changes {
            let start = position.index(bytes.len() + 1);
            let stop = if insert { start } else { (start + replacement.len()).min(bytes.len()) };
            bytes.splice(start..stop, replacement);
        }
        bytes.truncate(end.map_or(bytes.len(), |end| end.index(bytes.len() + 1)));
        if let Ok(header) = read(&bytes) {
            let size: usize = header.attributes.iter().map(|attribute| attribute.value.len() + 4).sum();
            prop_assert!(size <= ATTRIBUTES_BYTES_MAX);
            prop_assert!(header.attributes.iter().all(|attribute| !attribute.value.contains(char::is_control)));
        }
    }
}
