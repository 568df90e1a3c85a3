//! Builds the DICOM instances of a study, and reduces a returned instance to an [`Observation`].

use bytes::Bytes;
use pacsvault_dicom::{
    Encoding, UNDEFINED_LENGTH,
    dataset::DataSet,
    parser::strict,
    part10::{self, FileMeta},
    tags,
    transfer_syntax::EXPLICIT_LITTLE,
    writer::ElementWriter,
};
use pacsvault_remote::Format;

use crate::{
    pixels,
    record::{NewInstance, Patient, Study},
};

pub const ENCODING: Encoding = Encoding::EXPLICIT_LITTLE;
/// Every instance has an issuer, so the default issuer of the tenant does not matter.
pub const ISSUER: &str = "WORKLOAD";
pub const PATIENT_TAGS: [u32; 4] = [
    tags::PATIENT_ID,
    tags::PATIENT_NAME,
    tags::PATIENT_BIRTH_DATE,
    tags::PATIENT_SEX,
];
const JPEG_2000: &str = "1.2.840.10008.1.2.4.91";
const KEY_OBJECT_SELECTION: &str = "1.2.840.10008.5.1.4.1.1.88.59";
/// After this title, the archive must accept the instance again but keep it hidden.
const REJECTED_FOR_QUALITY: &str = "113001";
const DIGEST_HEX_DIGITS: usize = 32;

pub struct Instance {
    pub uid: String,
    pub format: Format,
    pub data_set: Bytes,
}

/// One instance in the result of a retrieval or a search.
#[derive(Debug, Clone)]
pub struct Observation {
    pub uid: String,
    pub patient: Patient,
    /// The digest of everything that the archive must not rewrite, or `None` for a search result.
    pub digest: Option<String>,
}

impl Instance {
    /// Builds an image. `number` starts at 1.
    pub fn image(study: &Study, number: u32) -> Self {
        let uid = image_uid(study, number);
        let format = image_format(study);
        let side = u16::try_from((study.image_bytes / 2).isqrt()).unwrap_or(u16::MAX);
        let size_bytes = u32::from(side).pow(2) * 2;
        let mut header = study_attributes(study);
        header.push_bytes(tags::SOP_CLASS_UID, format.sop_class.as_str());
        header.push_bytes(tags::SOP_INSTANCE_UID, uid.as_str());
        header.push_bytes(tags::SERIES_INSTANCE_UID, series_uid(study));
        header.push_bytes(tags::MODALITY, study.exam.profile().modality);
        header.push_bytes(tags::INSTANCE_NUMBER, number.to_string());
        header.push_bytes(tags::PHOTOMETRIC_INTERPRETATION, "MONOCHROME2");
        header.push_u16(tags::SAMPLES_PER_PIXEL, 1);
        header.push_u16(tags::ROWS, side);
        header.push_u16(tags::COLUMNS, side);
        header.push_u16(tags::BITS_ALLOCATED, 16);
        header.push_u16(tags::BITS_STORED, 16);
        header.push_u16(tags::HIGH_BIT, 15);
        header.push_u16(tags::PIXEL_REPRESENTATION, 0);

        let mut bytes = header.write(ENCODING);
        let mut writer = ElementWriter::new(ENCODING);
        if study.compressed {
            writer.header(tags::PIXEL_DATA, *b"OB", UNDEFINED_LENGTH);
            // Items have no VR in any encoding. The first one is the empty Basic Offset Table.
            let mut items = ElementWriter::new(Encoding::IMPLICIT_LITTLE);
            let fragment = pixels::incompressible(&uid, size_bytes as usize);
            items.element(tags::ITEM, *b"UN", &[]);
            items.element(tags::ITEM, *b"UN", &fragment);
            items.element(tags::SEQUENCE_DELIMITER, *b"UN", &[]);
            bytes.append(&mut writer.into_bytes());
            bytes.append(&mut items.into_bytes());
        } else {
            writer.header(tags::PIXEL_DATA, *b"OW", size_bytes);
            bytes.append(&mut writer.into_bytes());
            bytes.append(&mut pixels::compressible(&uid, size_bytes as usize));
        }
        Self {
            uid,
            format,
            data_set: bytes.into(),
        }
    }

    /// Builds the IOCM note that rejects one image.
    pub fn rejection_note(study: &Study, image_uid: &str) -> Self {
        let uid = format!("{image_uid}.1");
        let mut title = DataSet::default();
        title.push_bytes(tags::CODE_VALUE, REJECTED_FOR_QUALITY);
        title.push_bytes(tags::CODING_SCHEME_DESIGNATOR, "DCM");
        title.push_bytes(tags::CODE_MEANING, "Rejected for Quality Reasons");
        let mut series = DataSet::default();
        series.push_bytes(tags::SERIES_INSTANCE_UID, series_uid(study));
        series.push_items(
            tags::REFERENCED_SOP_SEQUENCE,
            vec![reference(study, image_uid)],
        );
        let mut evidence = DataSet::default();
        evidence.push_bytes(tags::STUDY_INSTANCE_UID, study.uid.as_str());
        evidence.push_items(tags::REFERENCED_SERIES_SEQUENCE, vec![series]);
        let mut note = study_attributes(study);
        note.push_bytes(tags::SOP_CLASS_UID, KEY_OBJECT_SELECTION);
        note.push_bytes(tags::SOP_INSTANCE_UID, uid.as_str());
        note.push_bytes(tags::SERIES_INSTANCE_UID, format!("{}.2", study.uid));
        note.push_bytes(tags::MODALITY, "KO");
        note.push_items(tags::CONCEPT_NAME_CODE_SEQUENCE, vec![title]);
        note.push_items(
            tags::CURRENT_REQUESTED_PROCEDURE_EVIDENCE_SEQUENCE,
            vec![evidence],
        );
        let format = Format {
            sop_class: KEY_OBJECT_SELECTION.to_owned(),
            transfer_syntax: EXPLICIT_LITTLE.to_owned(),
        };
        Self {
            uid,
            format,
            data_set: note.write(ENCODING).into(),
        }
    }

    pub fn to_file(&self) -> Bytes {
        let format = &self.format;
        let mut file =
            FileMeta::new(&format.sop_class, &self.uid, &format.transfer_syntax).encode();
        file.extend_from_slice(&self.data_set);
        file.into()
    }

    pub fn to_record(&self, study: &Study) -> NewInstance {
        let observation = Observation::of_data_set(&self.data_set, &self.format.transfer_syntax);
        NewInstance {
            study: study.uid.clone(),
            instance: self.uid.clone(),
            digest: observation.digest.unwrap_or_default(),
            size_bytes: self.data_set.len(),
        }
    }
}

impl Observation {
    /// A malformed file results in a digest that matches no instance.
    pub fn of_file(file: &Bytes) -> Self {
        let (transfer_syntax, offset) = part10::locate_data_set(file).unwrap_or_default();
        Self::of_data_set(&file.slice(offset..), &transfer_syntax)
    }

    fn of_data_set(bytes: &Bytes, transfer_syntax: &str) -> Self {
        let parsed = strict::parse_until_pixel_data(bytes, ENCODING);
        let pixels_offset = parsed
            .pixels
            .and_then(|pixels| usize::try_from(pixels.header_offset).ok());
        let mut header = parsed.data_set;
        let patient = read_patient(|tag| header.ascii(tag));
        header.elements.retain(|element| {
            !PATIENT_TAGS.contains(&element.tag)
                && element.tag != tags::ORIGINAL_ATTRIBUTES_SEQUENCE
        });
        let mut hasher = blake3::Hasher::new();
        hasher.update(transfer_syntax.as_bytes());
        hasher.update(&header.write(ENCODING));
        hasher.update(&bytes[pixels_offset.unwrap_or(0)..]);
        Self {
            uid: header.ascii(tags::SOP_INSTANCE_UID),
            patient,
            digest: Some(hasher.finalize().to_hex()[..DIGEST_HEX_DIGITS].to_owned()),
        }
    }
}

pub fn read_patient(value: impl Fn(u32) -> String) -> Patient {
    let [id, name, birth_date, sex] = PATIENT_TAGS.map(value);
    Patient {
        id,
        name,
        birth_date,
        sex,
    }
}

pub fn series_uid(study: &Study) -> String {
    format!("{}.1", study.uid)
}

pub fn image_uid(study: &Study, number: u32) -> String {
    format!("{}.{number}", series_uid(study))
}

pub fn image_format(study: &Study) -> Format {
    let transfer_syntax = if study.compressed {
        JPEG_2000
    } else {
        EXPLICIT_LITTLE
    };
    Format {
        sop_class: study.exam.profile().sop_class.to_owned(),
        transfer_syntax: transfer_syntax.to_owned(),
    }
}

/// Returns an item of a Referenced SOP Sequence.
pub fn reference(study: &Study, image_uid: &str) -> DataSet {
    let mut item = DataSet::default();
    item.push_bytes(
        tags::REFERENCED_SOP_CLASS_UID,
        study.exam.profile().sop_class,
    );
    item.push_bytes(tags::REFERENCED_SOP_INSTANCE_UID, image_uid);
    item
}

fn study_attributes(study: &Study) -> DataSet {
    let mut attributes = DataSet::default();
    attributes.push_bytes(tags::SPECIFIC_CHARACTER_SET, "ISO_IR 192");
    attributes.push_bytes(tags::STUDY_INSTANCE_UID, study.uid.as_str());
    attributes.push_bytes(tags::STUDY_DATE, study.date.as_str());
    attributes.push_bytes(tags::STUDY_DESCRIPTION, "Synthetic test study");
    attributes.push_bytes(tags::PATIENT_ID, study.patient.id.as_str());
    attributes.push_bytes(tags::ISSUER_OF_PATIENT_ID, ISSUER);
    attributes.push_bytes(tags::PATIENT_NAME, study.patient.name.as_str());
    attributes.push_bytes(tags::PATIENT_BIRTH_DATE, study.patient.birth_date.as_str());
    attributes.push_bytes(tags::PATIENT_SEX, study.patient.sex.as_str());
    attributes
}
