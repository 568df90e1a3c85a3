//! Generates synthetic studies that DICOM tools can open. A study has a CT series of a phantom (an
//! artificial test object) and, optionally, a large multi-frame instance.
//!
//! # Invariants
//!
//! - The studies contain no patient data.
//! - The same [`StudySpec`] always produces the same bytes.
//! - The pixels contain noise, so that they do not compress unrealistically well.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use pacsvault_dicom::{Encoding, dataset::DataSet, part10::FileMeta, tags, transfer_syntax};

/// The parameters of a synthetic study.
#[derive(Debug, Clone, Copy)]
pub struct StudySpec {
    /// The seed for the UIDs and the pixel noise. Different seeds produce different studies.
    pub seed: u64,
    /// The number of slices in the CT series. Each has 512 × 512 pixels of 16 bits (512 KiB).
    pub slices: u32,
    /// The number of 512 KiB frames in the multi-frame instance, or 0 to omit that instance.
    pub frames: u32,
}

const ROWS: u16 = 512;
const COLUMNS: u16 = 512;
const PIXEL_BYTES: usize = 2 * 512 * 512;

/// The storage SOP class UIDs (`SPEC: PS3.6 §A`).
pub(super) const CT_IMAGE: &str = "1.2.840.10008.5.1.4.1.1.2";
const MULTI_FRAME_IMAGE: &str = "1.2.840.10008.5.1.4.1.1.7.3";
/// The Implementation Class UID of the generated files. UIDs under the root 2.25 need no
/// registration.
const IMPLEMENTATION_CLASS_UID: &str = "2.25.64248505238048378787838357962815079654";

/// Writes the study to `dir`, which is created if necessary, and returns the paths of the files in
/// order.
///
/// `on_file_written` receives the size of each file in bytes.
///
/// # Errors
///
/// Returns the first error of the file system.
pub fn write_study(
    dir: &Path,
    spec: StudySpec,
    mut on_file_written: impl FnMut(u64),
) -> io::Result<Vec<PathBuf>> {
    fs::create_dir_all(dir)?;
    let mut paths = Vec::new();
    for (name, dataset) in instances(spec) {
        let path = dir.join(name);
        fs::write(&path, encode_file(&dataset))?;
        on_file_written(fs::metadata(&path)?.len());
        paths.push(path);
    }
    Ok(paths)
}

/// Returns the file name and the data set of each instance.
pub(super) fn instances(spec: StudySpec) -> impl Iterator<Item = (String, DataSet)> {
    let slices = (1..=spec.slices)
        .map(move |number| (format!("ct-{number:04}.dcm"), ct_slice(spec, number)));
    let frames = (spec.frames > 0).then(|| ("multi-frame.dcm".to_owned(), multi_frame(spec)));
    slices.chain(frames)
}

/// Returns the Study Instance UID. It uses the root 2.25, which needs no registration (`SPEC: PS3.5
/// §B.2`).
pub fn study_uid(spec: StudySpec) -> String {
    format!("2.25.{}", 7_000_000_000_000_u64.saturating_add(spec.seed))
}

fn series_uid(spec: StudySpec, series: u32) -> String {
    format!("{}{series:02}", study_uid(spec))
}

fn instance_uid(spec: StudySpec, series: u32, number: u32) -> String {
    format!("{}{number:05}", series_uid(spec, series))
}

/// Returns a DICOM Part 10 file, which consists of a preamble, the file meta information and the
/// data set.
pub(super) fn encode_file(dataset: &DataSet) -> Vec<u8> {
    let sop_class_uid = dataset.ascii(tags::SOP_CLASS_UID);
    let sop_instance_uid = dataset.ascii(tags::SOP_INSTANCE_UID);
    let meta = FileMeta {
        implementation_class_uid: IMPLEMENTATION_CLASS_UID,
        ..FileMeta::new(
            &sop_class_uid,
            &sop_instance_uid,
            transfer_syntax::EXPLICIT_LITTLE,
        )
    };
    [meta.encode(), dataset.write(Encoding::EXPLICIT_LITTLE)].concat()
}

fn common_attributes(
    spec: StudySpec,
    series: u32,
    number: u32,
    sop_class_uid: &str,
    modality: &str,
) -> DataSet {
    let mut dataset = DataSet::default();
    let attributes = &mut dataset;
    attributes.push_bytes(tags::SPECIFIC_CHARACTER_SET, "ISO_IR 192");
    attributes.push_bytes(tags::SOP_CLASS_UID, sop_class_uid);
    attributes.push_bytes(tags::SOP_INSTANCE_UID, instance_uid(spec, series, number));
    attributes.push_bytes(tags::STUDY_DATE, "20260105");
    attributes.push_bytes(tags::CONTENT_DATE, "20260105");
    attributes.push_bytes(tags::STUDY_TIME, "101500");
    attributes.push_bytes(tags::CONTENT_TIME, "101500");
    attributes.push_bytes(
        tags::ACCESSION_NUMBER,
        format!("DEMO{}", spec.seed % 1_000_000),
    );
    attributes.push_bytes(tags::MODALITY, modality);
    attributes.push_bytes(tags::MANUFACTURER, "pacsvault");
    attributes.push_bytes(tags::REFERRING_PHYSICIAN_NAME, "");
    attributes.push_bytes(tags::STUDY_DESCRIPTION, "Synthetic phantom");
    attributes.push_bytes(tags::PATIENT_NAME, "Phantom^Demo");
    attributes.push_bytes(
        tags::PATIENT_ID,
        format!("PHANTOM-{}", spec.seed % 1_000_000),
    );
    attributes.push_bytes(tags::PATIENT_BIRTH_DATE, "19700101");
    attributes.push_bytes(tags::PATIENT_SEX, "O");
    attributes.push_bytes(tags::STUDY_INSTANCE_UID, study_uid(spec));
    attributes.push_bytes(tags::SERIES_INSTANCE_UID, series_uid(spec, series));
    attributes.push_bytes(tags::STUDY_ID, "1");
    attributes.push_bytes(tags::SERIES_NUMBER, series.to_string());
    attributes.push_bytes(tags::INSTANCE_NUMBER, number.to_string());
    attributes.push_bytes(tags::SAMPLES_PER_PIXEL, 1_u16.to_le_bytes());
    attributes.push_bytes(tags::PHOTOMETRIC_INTERPRETATION, "MONOCHROME2");
    attributes.push_bytes(tags::ROWS, ROWS.to_le_bytes());
    attributes.push_bytes(tags::COLUMNS, COLUMNS.to_le_bytes());
    attributes.push_bytes(tags::BITS_ALLOCATED, 16_u16.to_le_bytes());
    attributes.push_bytes(tags::BITS_STORED, 16_u16.to_le_bytes());
    attributes.push_bytes(tags::HIGH_BIT, 15_u16.to_le_bytes());
    attributes.push_bytes(tags::RESCALE_INTERCEPT, "0");
    attributes.push_bytes(tags::RESCALE_SLOPE, "1");
    attributes.push_bytes(tags::BODY_PART_EXAMINED, "HEAD");
    dataset
}

fn ct_slice(spec: StudySpec, number: u32) -> DataSet {
    let mut dataset = common_attributes(spec, 1, number, CT_IMAGE, "CT");
    let attributes = &mut dataset;
    attributes.push_bytes(tags::IMAGE_TYPE, "ORIGINAL\\PRIMARY\\AXIAL");
    attributes.push_bytes(tags::SERIES_DESCRIPTION, "Axial phantom");
    attributes.push_bytes(tags::SLICE_THICKNESS, "1.0");
    attributes.push_bytes(tags::KVP, "120");
    attributes.push_bytes(tags::PATIENT_POSITION, "HFS");
    attributes.push_bytes(tags::ACQUISITION_NUMBER, "1");
    attributes.push_bytes(
        tags::IMAGE_POSITION_PATIENT,
        format!("-128\\-128\\{number}"),
    );
    attributes.push_bytes(tags::IMAGE_ORIENTATION_PATIENT, "1\\0\\0\\0\\1\\0");
    attributes.push_bytes(tags::FRAME_OF_REFERENCE_UID, series_uid(spec, 9));
    attributes.push_bytes(tags::POSITION_REFERENCE_INDICATOR, "");
    attributes.push_bytes(tags::PIXEL_SPACING, "0.5\\0.5");
    attributes.push_bytes(tags::PIXEL_REPRESENTATION, 1_u16.to_le_bytes());
    attributes.push_bytes(tags::WINDOW_CENTER, "40");
    attributes.push_bytes(tags::WINDOW_WIDTH, "400");
    attributes.push_bytes(tags::PIXEL_DATA, phantom_pixels(spec.seed, number));
    dataset
}

fn multi_frame(spec: StudySpec) -> DataSet {
    let mut dataset = common_attributes(spec, 2, 1, MULTI_FRAME_IMAGE, "OT");
    let attributes = &mut dataset;
    attributes.push_bytes(tags::IMAGE_TYPE, "DERIVED\\SECONDARY");
    attributes.push_bytes(tags::CONVERSION_TYPE, "SYN");
    attributes.push_bytes(tags::SERIES_DESCRIPTION, "Multi-frame phantom");
    attributes.push_bytes(tags::FRAME_TIME, "40");
    attributes.push_bytes(tags::PATIENT_ORIENTATION, "");
    attributes.push_bytes(tags::NUMBER_OF_FRAMES, spec.frames.to_string());
    attributes.push_bytes(tags::FRAME_INCREMENT_POINTER, [0x18, 0x00, 0x63, 0x10]); // Frame Time
    attributes.push_bytes(tags::PIXEL_REPRESENTATION, 0_u16.to_le_bytes());
    attributes.push_bytes(tags::BURNED_IN_ANNOTATION, "NO");
    attributes.push_bytes(tags::RESCALE_TYPE, "US");
    attributes.push_bytes(tags::PRESENTATION_LUT_SHAPE, "IDENTITY");
    let frames: Vec<Vec<u8>> = (1..=spec.frames)
        .map(|frame| phantom_pixels(spec.seed ^ 0x5eed, frame))
        .collect();
    let pixel_data = frames.concat();
    assert!(
        u32::try_from(pixel_data.len()).is_ok(),
        "the pixel data must be below 4 GiB"
    );
    attributes.push_bytes(tags::PIXEL_DATA, pixel_data);
    dataset
}

/// Generates one frame in Hounsfield units: a disc of soft tissue within a ring of bone. The noise
/// comes from `splitmix64` (Steele et al., 2014).
fn phantom_pixels(seed: u64, number: u32) -> Vec<u8> {
    let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ u64::from(number);
    let mut noise = move || {
        state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = (state ^ (state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    };
    let radius = 180 + i64::from(number % 40);
    let mut pixels = Vec::with_capacity(PIXEL_BYTES);
    for y in -256_i64..256 {
        for x in -256_i64..256 {
            let distance_squared = x * x + y * y;
            let hounsfield_units: i16 = if distance_squared < (radius - 12) * (radius - 12) {
                40
            } else if distance_squared < radius * radius {
                900
            } else {
                -1000
            };
            let jitter = i16::try_from(noise() % 61).unwrap_or(0) - 30;
            pixels.extend_from_slice(&(hounsfield_units + jitter).to_le_bytes());
        }
    }
    pixels
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_files_are_valid_dicom_instances() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let spec = StudySpec {
            seed: 42,
            slices: 2,
            frames: 3,
        };
        let paths = write_study(dir.path(), spec, |_| {}).expect("the study is written");
        assert_eq!(paths.len(), 3);
        for path in &paths {
            let description =
                pacsvault_dicom::read_file(&fs::File::open(path).expect("the file exists"))
                    .expect("the file is valid DICOM");
            assert_eq!(description.study.as_str(), "2.25.7000000000042");
            let has_tag = |tag: u32| {
                description
                    .attributes
                    .iter()
                    .any(|attribute| attribute.tag == tag)
            };
            assert!(
                has_tag(0x0010_0020) && has_tag(0x0008_0060) && has_tag(0x0002_0010),
                "{:?}",
                description.attributes
            );
        }
        assert!(fs::metadata(&paths[2]).expect("the file exists").len() > 3 * 512 * 1024);
    }
}
