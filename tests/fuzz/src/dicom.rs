//! Targets for DICOM files, data sets and the DIMSE protocol.

use std::{fs, io::Write, path::Path};

use bytes::Bytes;
use flate2::{Compression, write::DeflateEncoder};
use futures::{StreamExt, TryStreamExt, stream};
use pacsvault_client::outgoing::{Unlimited, edit_file};
use pacsvault_dicom::{
    Encoding,
    charset::{self, Charset},
    codestream::{self, Format},
    dataset::DataSet,
    dicomdir::{Directory, DirectoryEntry, RECORDS_BYTES_MAX, RecordType},
    edit::{Edit, Reason},
    excerpt::ExcerptSelector,
    json,
    parser::{completeness::CompletenessCheck, strict},
    part10::{FileMeta, locate_data_set},
    pdu::{self, AssociationParameters, CHUNK_BYTES_MAX, Event, PduReader, ProposedContext},
    query::{combine_dates_and_times, parse_conditions},
    read_selected, rejection_note, tags, transfer_syntax,
};
use pacsvault_dimse::command::{Command, field, status};
use pacsvault_gateway::{
    convert,
    dimse::{commitment, identifier::RequestKeys, repository_query::RecordKey},
    edited_metadata::edit_metadata,
    instance_index::EntryBuilder,
};
use pacsvault_model::{catalog::command::Attribute, ids::Uid};
use pacsvault_ports::peer::FindLevel;

use crate::target::{block_on, pieces, to_seeds};

const CT_CLASS: &str = "1.2.840.10008.5.1.4.1.1.2";
const CLASSES: [&str; 3] = [
    CT_CLASS,
    // Comprehensive SR and Grayscale Softcopy Presentation State, whose records contain sequences.
    "1.2.840.10008.5.1.4.1.1.88.33",
    "1.2.840.10008.5.1.4.1.1.11.1",
];
const ENCODINGS: [&str; 3] = [
    transfer_syntax::IMPLICIT_LITTLE,
    transfer_syntax::EXPLICIT_LITTLE,
    transfer_syntax::EXPLICIT_BIG,
];
const SEED_BYTES_MAX: usize = 4 << 10;

/// Returns the attributes of a two-frame image with a sequence.
pub fn image(encoding: Encoding) -> Vec<u8> {
    let mut item = DataSet::default();
    item.push_text(tags::REFERENCED_SOP_INSTANCE_UID, "1.5", "");
    let mut data_set = DataSet::default();
    for (tag, text) in [
        (tags::SPECIFIC_CHARACTER_SET, "ISO_IR 100"),
        (tags::SOP_CLASS_UID, CT_CLASS),
        (tags::SOP_INSTANCE_UID, "1.4"),
        (tags::STUDY_DATE, "20240229"),
        (tags::PATIENT_NAME, "Doe^Jane=A^B\\Roe"),
        (tags::PATIENT_ID, "7"),
        (tags::STUDY_INSTANCE_UID, "1.2"),
        (tags::SERIES_INSTANCE_UID, "1.3"),
        (tags::NUMBER_OF_FRAMES, "2"),
    ] {
        data_set.push_text(tag, text, "");
    }
    data_set.push_items(tags::REFERENCED_SOP_SEQUENCE, vec![item]);
    data_set.push_u16(tags::SAMPLES_PER_PIXEL, 1);
    data_set.push_u16(tags::ROWS, 2);
    data_set.push_u16(tags::COLUMNS, 2);
    data_set.push_u16(tags::BITS_ALLOCATED, 8);
    data_set.write(encoding)
}

pub fn file(syntax: &str, data_set: &[u8]) -> Vec<u8> {
    [&FileMeta::new(CT_CLASS, "1.4", syntax).encode(), data_set].concat()
}

fn native_image() -> Vec<u8> {
    let pixels = b"\xe0\x7f\x10\0OB\0\0\x08\0\0\0abcdefgh";
    [&image(Encoding::EXPLICIT_LITTLE)[..], pixels].concat()
}

pub fn file_seeds() -> Vec<Vec<u8>> {
    let fragments = b"\xe0\x7f\x10\0OB\0\0\xff\xff\xff\xff\
        \xfe\xff\0\xe0\x08\0\0\0\0\0\0\0\x0c\0\0\0\
        \xfe\xff\0\xe0\x04\0\0\0\xff\xd8\xff\xd9\
        \xfe\xff\0\xe0\x04\0\0\0\xff\xd8\xff\xd9\
        \xfe\xff\xdd\xe0\0\0\0\0";
    let encapsulated = [&image(Encoding::EXPLICIT_LITTLE)[..], fragments].concat();
    let images = [
        file(transfer_syntax::EXPLICIT_LITTLE, &native_image()),
        file("1.2.840.10008.1.2.4.50", &encapsulated),
    ];
    // The irregular files are many, so the two images are repeated to keep their share.
    let mut seeds: Vec<Vec<u8>> = images.iter().cycle().take(20).cloned().collect();
    let cases = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../dicom/tests/cases");
    let mut paths: Vec<_> = fs::read_dir(cases)
        .expect("the test cases of the parser")
        .map(|entry| entry.expect("a directory entry").path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "dcm"))
        .collect();
    paths.sort();
    let files = paths.iter().map(|path| fs::read(path).expect("a file"));
    seeds.extend(files.filter(|file| file.len() <= SEED_BYTES_MAX));
    seeds
}

/// A header that is read from a prefix of a file must not contradict the header of the complete
/// file. It can lack attributes that are out of order, because they have not been received yet.
pub fn file_header(input: &[u8]) -> bool {
    let complete = pacsvault_dicom::read(input, input.len() as u64);
    for prefix_bytes in [input.len() / 2, input.len()] {
        let partial = pacsvault_dicom::read_start(&input[..prefix_bytes]);
        // The complete file can still be corrupt beyond the prefix.
        if let (Some(partial), Ok(complete)) = (partial, &complete) {
            assert_eq!(partial.study, complete.study);
            assert_eq!(partial.series, complete.series);
            assert_eq!(partial.instance, complete.instance);
            let is_confirmed = |attribute| complete.attributes.contains(attribute);
            assert!(partial.attributes.iter().all(is_confirmed));
        }
    }
    complete.is_ok()
}

/// The frames in an index entry are bounded by the size of the file.
pub fn instance_index_entry(input: &[u8]) -> bool {
    let Some((syntax, data_offset)) = locate_data_set(input) else {
        return false;
    };
    let mut builder = EntryBuilder::new(&syntax, data_offset);
    for piece in pieces(input) {
        builder.feed(&piece);
    }
    // The same bytes pass through the completeness check, whose result must not depend on how they
    // are divided.
    let data_set = input.get(data_offset..).unwrap_or_default();
    let format = transfer_syntax::DataSetFormat::of(&syntax);
    let mut at_once = CompletenessCheck::new(&syntax, format);
    at_once.feed(data_set);
    let mut in_pieces = CompletenessCheck::new(&syntax, format);
    for piece in pieces(data_set) {
        in_pieces.feed(&piece);
    }
    assert_eq!(at_once.finish().is_ok(), in_pieces.finish().is_ok());
    let Ok(entry) = builder.finish(input.len() as u64) else {
        return false;
    };
    if syntax != transfer_syntax::DEFLATED {
        assert!(entry.frames.frame_count().unwrap_or(0) <= 8 * input.len() as u64);
    }
    true
}

/// Excerpts are copies of the file, and do not depend on how it is divided.
pub fn excerpt_selection(input: &[u8]) -> bool {
    let mut at_once = ExcerptSelector::new();
    at_once.push(input);
    let excerpts = at_once.finish();
    let mut in_pieces = ExcerptSelector::new();
    for piece in pieces(input) {
        in_pieces.push(&piece);
    }
    assert_eq!(excerpts, in_pieces.finish());
    for excerpt in &excerpts {
        let offset = usize::try_from(excerpt.offset).expect("an offset in the input");
        assert!(input[offset..].starts_with(&excerpt.bytes));
    }
    !excerpts.is_empty()
}

pub fn conversion_seeds() -> Vec<Vec<u8>> {
    let image = native_image();
    let syntaxes = [
        transfer_syntax::EXPLICIT_LITTLE,
        transfer_syntax::DEFLATED,
        "1.2.840.10008.1.2.4.50",
    ];
    let seed = |syntax| [&b"512,512,16,2,"[..], &file(syntax, &image)].concat();
    syntaxes.map(seed).into()
}

/// The input consists of four attributes in the catalog and a file, separated by commas. A writer
/// can choose these attributes independently of the file.
pub fn conversion_limits(input: &[u8]) -> bool {
    let size_tags = [
        tags::ROWS,
        tags::COLUMNS,
        tags::BITS_ALLOCATED,
        tags::NUMBER_OF_FRAMES,
    ];
    let mut parts = input.splitn(size_tags.len() + 1, |byte| *byte == b',');
    let attributes = size_tags.map(|tag| Attribute {
        tag,
        value: String::from_utf8_lossy(parts.next().unwrap_or_default()).into_owned(),
    });
    convert::fuzzing::plan(parts.next().unwrap_or_default(), &attributes)
}

fn reassignment() -> Edit {
    Edit {
        values: vec![Attribute {
            tag: tags::PATIENT_NAME,
            value: "M\u{fc}ller^\u{5c71}\u{7530}".to_owned(),
        }],
        replaces_patient: true,
        new_uids: [("1.2".to_owned(), "2.25.1".to_owned())].into(),
        reason: Reason::Correct,
        time_ms: 0,
        withholds_original_values: false,
    }
}

pub fn corrected_file(input: &[u8]) -> bool {
    let file = stream::iter([Ok(Bytes::copy_from_slice(input))]).boxed();
    block_on(async {
        let corrected = edit_file(file, Some(reassignment()), Unlimited).await?;
        corrected.try_collect::<Vec<Bytes>>().await
    })
    .is_ok()
}

/// pacsvault never reads a DICOMDIR, but it builds one from the attributes of untrusted files.
pub fn dicomdir_record(input: &[u8]) -> bool {
    let class = CLASSES[input.len() % CLASSES.len()];
    let keys = RecordType::for_sop_class(class).keys_to_read();
    let Ok((_, values)) = read_selected(input, input.len() as u64, &keys) else {
        return false;
    };
    let uids = ["1.2", "1.3", "1.4"].map(|uid| uid.parse::<Uid>().expect("a UID"));
    let entry = DirectoryEntry {
        file: "DICOM/A",
        uids: uids.each_ref().map(Some),
        class,
        syntax: transfer_syntax::EXPLICIT_LITTLE,
        sequences_bytes_max: 0,
    };
    let mut directory = Directory::default();
    assert!(directory.add(&entry, values) <= RECORDS_BYTES_MAX);
    !directory.encode("1.9", "MEDIUM", "").is_empty()
}

pub fn deflated_seeds() -> Vec<Vec<u8>> {
    // Stored blocks let mutations reach the data set, and compressed blocks test the inflater.
    let deflate = |level| {
        let mut encoder = DeflateEncoder::new(Vec::new(), level);
        encoder.write_all(&native_image()).expect("enough memory");
        encoder.finish().expect("enough memory")
    };
    vec![deflate(Compression::none()), deflate(Compression::best())]
}

pub fn deflated_file(input: &[u8]) -> bool {
    let file = file(transfer_syntax::DEFLATED, input);
    instance_index_entry(&file);
    corrected_file(&file);
    file_header(&file)
}

pub fn data_set_seeds() -> Vec<Vec<u8>> {
    let seed = |(syntax, choice): (&&str, u8)| {
        [vec![choice], image(transfer_syntax::encoding(syntax))].concat()
    };
    ENCODINGS.iter().zip(0..).map(seed).collect()
}

/// The first byte selects the encoding. A data set must convert to valid JSON, and must survive a
/// round trip through the writer.
pub fn data_set(input: &[u8]) -> bool {
    let Some((choice, data)) = input.split_first() else {
        return false;
    };
    let encoding = transfer_syntax::encoding(ENCODINGS[usize::from(*choice) % ENCODINGS.len()]);
    let data = Bytes::copy_from_slice(data);
    let is_valid = strict::validate(&data, encoding).is_ok();
    let parsed = strict::parse_until_pixel_data(&data, encoding);
    let mut encoder = json::stream::HeaderEncoder::new(encoding);
    if encoder.feed(&mut &data[..]).is_ok()
        && let Ok(text) = encoder.finish(transfer_syntax::EXPLICIT_LITTLE)
    {
        serde_json::from_str::<&serde_json::value::RawValue>(&text).expect("the JSON is valid");
        // `serde_json` limits the depth of a tree, but not that of a raw value.
        if let Ok(object) = serde_json::from_str(&text) {
            json::xml(&object);
        }
    }
    if parsed.error.is_none() {
        let written = parsed.data_set.write_as_read(encoding);
        let reparsed = strict::parse_until_pixel_data(&written.clone().into(), encoding);
        assert!(reparsed.error.is_none(), "{:?}", reparsed.error);
        assert_eq!(reparsed.data_set.write_as_read(encoding), written);
    }
    is_valid
}

pub fn identifier_seeds() -> Vec<Vec<u8>> {
    let mut identifier = DataSet::default();
    for (tag, text) in [
        (tags::SPECIFIC_CHARACTER_SET, "ISO_IR 192"),
        (tags::STUDY_DATE, "20240101-20241231"),
        (tags::STUDY_TIME, "0730-120000.5"),
        (tags::TIMEZONE_OFFSET_FROM_UTC, "+0100"),
        (tags::PATIENT_NAME, "Do?^J*=A"),
        (tags::STUDY_INSTANCE_UID, "1.2\\1.3"),
        (tags::SERIES_NUMBER, "12"),
    ] {
        identifier.push_text(tag, text, "");
    }
    vec![identifier.write(Encoding::IMPLICIT_LITTLE)]
}

pub fn record_key_seeds() -> Vec<Vec<u8>> {
    vec![b"1.2.840.1/1.2.840.1.7//1".to_vec()]
}

/// Parses the Prior Record Key of a Repository Query.
pub fn record_key(input: &[u8]) -> bool {
    let parse = |text: &str| RecordKey::parse(text, FindLevel::Series);
    let Some(key) = parse(&String::from_utf8_lossy(input)) else {
        return false;
    };
    assert_eq!(parse(&key.to_string()), Some(key));
    true
}

/// Parses a C-FIND identifier, and matches its keys as the search index would.
pub fn query_identifier(input: &[u8]) -> bool {
    let bytes = Bytes::copy_from_slice(input);
    let Ok(identifier) = strict::parse(&bytes, Encoding::IMPLICIT_LITTLE) else {
        return false;
    };
    let mut filters = RequestKeys::parse(&identifier, FindLevel::Instance).filters;
    combine_dates_and_times(&mut filters);
    let own_value = |tag| {
        let filter = filters.iter().find(|filter| filter.tag == tag);
        filter.map_or("", |filter| filter.value.as_str())
    };
    for is_fuzzy in [false, true] {
        for condition in parse_conditions(&filters, is_fuzzy).unwrap_or_default() {
            condition.accepts(own_value);
            condition.accepts(|_| "20240229");
        }
    }
    true
}

pub fn character_set_seeds() -> Vec<Vec<u8>> {
    to_seeds::<&[u8]>(&[
        b"ISO_IR 192\n\xe5\xb1\xb1^A",
        b"ISO 2022 IR 13\\ISO 2022 IR 87\n\xd4\xcf^=\x1b$B;3ED\x1b(J^",
        b"\\ISO 2022 IR 149\nHong=\x1b$)C\xfb\xf3^\x1b$)C\xd1\xce",
        b"GB18030\n\xcd\xf5^\x81\x30\x81\x30",
    ])
}

/// The first line is the Specific Character Set, and the rest is a value.
pub fn character_set(input: &[u8]) -> bool {
    let mut parts = input.splitn(2, |byte| *byte == b'\n');
    let declared = String::from_utf8_lossy(parts.next().unwrap_or_default());
    let (character_set, unknown_term) = Charset::parse(&declared);
    let (text, _) = character_set.decode(parts.next().unwrap_or_default(), true);
    assert!(!text.contains(char::is_control));
    charset::encode(&declared, &text);
    unknown_term.is_none()
}

pub fn metadata_seeds() -> Vec<Vec<u8>> {
    to_seeds(&[concat!(
        r#"{"00100010":{"vr":"PN","Value":[{"Alphabetic":"Doe^Jane"}]},"#,
        r#""00081199":{"vr":"SQ","Value":[{"00280010":{"vr":"US","Value":[2]}}]}}"#
    )])
}

/// Parses the DICOM JSON of an instance, whose attributes any writer of the tenant controls.
pub fn metadata_json(input: &[u8]) -> bool {
    edit_metadata(&String::from_utf8_lossy(input), &reassignment()).is_some()
}

pub fn codestream_seeds() -> Vec<Vec<u8>> {
    let mut jpeg_2000 = b"\xff\x4f\xff\x51\0\x29\0\0\0\0\0\x40\0\0\0\x40".to_vec();
    jpeg_2000.resize(48, 0);
    let container = b"\0\0\0\x0cjP  \r\n\x87\n\0\0\0\x01ftyp\0\0\0\0\0\0\0\x10\0\0\0\0jp2c";
    to_seeds::<&[u8]>(&[
        b"\xff\xd8\xff\xe0\0\x04ab\xff\xc0\0\x0b\x08\0\x40\0\x40\x01",
        &jpeg_2000,
        &[container, &jpeg_2000[..]].concat(),
        b"\0\0\0\x0cJXL \r\n\x87\n\0\0\0\0jxlp\0\0\0\0\xff\x0a\x4f\0\0\0\0\0\0\0",
    ])
}

pub fn codestream_header(input: &[u8]) -> bool {
    [Format::Jpeg, Format::Jpeg2000, Format::JpegXl]
        .into_iter()
        .any(|format| codestream::dimensions(format, input).is_some())
}

pub fn pdu_seeds() -> Vec<Vec<u8>> {
    let request = AssociationParameters {
        called_ae_title: "PACSVAULT".to_owned(),
        calling_ae_title: "CT1".to_owned(),
        proposed_contexts: vec![ProposedContext {
            id: 1,
            class: CT_CLASS.to_owned(),
            syntaxes: ENCODINGS.map(str::to_owned).to_vec(),
        }],
        pdu_bytes_max: 16_384,
        async_window: Some((4, 4)),
        ..AssociationParameters::default()
    };
    let data = [&pdu::data_header(1, true, true, 4)[..], b"abcd"].concat();
    vec![
        request.encode(),
        [data.clone(), data, pdu::release_request()].concat(),
        pdu::abort(),
    ]
}

pub fn pdu(input: &[u8]) -> bool {
    block_on(async {
        let mut reader = PduReader::new(input);
        let mut received_bytes = 0;
        let mut has_event = false;
        while let Ok(event) = reader.next().await {
            has_event = true;
            if let Event::Data { bytes, .. } = &event {
                received_bytes += bytes.len();
                assert!(bytes.len() <= CHUNK_BYTES_MAX && received_bytes <= input.len());
            }
            if let Event::Requested(parameters) | Event::Accepted(parameters) = event {
                // The parser must accept every association PDU that the encoder produces.
                let written = parameters.encode();
                assert!(PduReader::new(&written[..]).next().await.is_ok());
            }
        }
        has_event
    })
}

pub fn command_seeds() -> Vec<Vec<u8>> {
    let command = Command::request(field::C_STORE, 7)
        .with_text(tags::AFFECTED_SOP_CLASS_UID, CT_CLASS)
        .with_text(tags::AFFECTED_SOP_INSTANCE_UID, "1.4")
        .with_move_originator("CT1", 3);
    vec![command.encode(true)]
}

/// The response to any command must be a valid command that refers to it.
pub fn dimse_command(input: &[u8]) -> bool {
    let parse = |bytes: Vec<u8>| strict::parse(&bytes.into(), Encoding::IMPLICIT_LITTLE);
    let Ok(command) = parse(input.to_vec()).map(Command) else {
        return false;
    };
    let response = command.response(status::SUCCESS).encode(false);
    let response = Command(parse(response).expect("an encoded command parses"));
    assert_eq!(response.responds_to(), Some(command.message_id()));
    true
}

pub fn commitment_seeds() -> Vec<Vec<u8>> {
    let mut item = DataSet::default();
    item.push_text(tags::REFERENCED_SOP_CLASS_UID, CT_CLASS, "");
    item.push_text(tags::REFERENCED_SOP_INSTANCE_UID, "1.4", "");
    let mut request = DataSet::default();
    request.push_text(tags::TRANSACTION_UID, "1.7", "");
    request.push_items(tags::REFERENCED_SOP_SEQUENCE, vec![item]);
    vec![
        request.write(Encoding::IMPLICIT_LITTLE),
        b"PACSVAULT\n1.7\n1.2\t1.4\n".to_vec(),
    ]
}

pub fn commitment_request(input: &[u8]) -> bool {
    commitment::fuzzing::request(input)
}

pub fn rejection_note_seeds() -> Vec<Vec<u8>> {
    let item = |values: &[(u32, &str)]| {
        let mut item = DataSet::default();
        for (tag, value) in values {
            item.push_text(*tag, value, "");
        }
        item
    };
    let title = item(&[
        (tags::CODE_VALUE, "113037"),
        (tags::CODING_SCHEME_DESIGNATOR, "DCM"),
    ]);
    let reference = item(&[(tags::REFERENCED_SOP_INSTANCE_UID, "1.2")]);
    let mut series = DataSet::default();
    series.push_items(tags::REFERENCED_SOP_SEQUENCE, vec![reference]);
    let mut study = item(&[(tags::STUDY_INSTANCE_UID, "1.1")]);
    study.push_items(tags::REFERENCED_SERIES_SEQUENCE, vec![series]);
    let mut note = item(&[
        (
            tags::SOP_CLASS_UID,
            rejection_note::KEY_OBJECT_SELECTION_CLASS,
        ),
        (tags::SOP_INSTANCE_UID, "1.9"),
        (tags::STUDY_INSTANCE_UID, "1.1"),
        (tags::SERIES_INSTANCE_UID, "1.8"),
    ]);
    note.push_items(tags::CONCEPT_NAME_CODE_SEQUENCE, vec![title]);
    note.push_items(
        tags::CURRENT_REQUESTED_PROCEDURE_EVIDENCE_SEQUENCE,
        vec![study],
    );
    vec![
        note.write(Encoding::IMPLICIT_LITTLE),
        note.write(Encoding::EXPLICIT_LITTLE),
    ]
}

pub fn rejection_note(input: &[u8]) -> bool {
    let Ok(header) = pacsvault_dicom::read(input, input.len() as u64) else {
        return false;
    };
    let Ok(Some(note)) = rejection_note::read(&header, input) else {
        return false;
    };
    assert!(
        note.rejections
            .iter()
            .all(|rejection| !rejection.instances.is_empty())
    );
    true
}
