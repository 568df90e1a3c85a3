//! Generates synthetic studies: a CT series of a phantom and a large multi-frame instance that DICOM tools can open.
//!
//! **Invariants.** The studies contain no patient data, and the same [`Recipe`] always produces the same bytes. The
//! pixels contain noise, so that they compress no better than those of a modality.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use pacsvault_dicom::{Encoding, dataset::DataSet, part10::FileMeta, tags, transfer_syntax};

/// The parameters of a synthetic study.
#[derive(Debug, Clone, Copy)]
pub struct Recipe {
    /// Distinguishes studies: part of every UID.
    pub seed: u64,
    /// Slices of the CT series, 512 × 512 × 16 bit each (512 KiB).
    pub slices: u32,
    /// Frames of one multi-frame instance (512 KiB each); none when 0.
    pub frames: u32,
}

const ROWS: u16 = 512;
const COLUMNS: u16 = 512;
const PIXEL_BYTES: usize = 2 * 512 * 512;

/// Storage classes (`SPEC: PS3.6 §A`).
const CT_IMAGE: &str = "1.2.840.10008.5.1.4.1.1.2";
const MULTI_FRAME_IMAGE: &str = "1.2.840.10008.5.1.4.1.1.7.3";
/// What writes these files; a number that nobody registers.
const IMPLEMENTATION: &str = "2.25.64248505238048378787838357962815079654";

/// Writes the study into `dir` (made if needed) and returns the paths, in order. `progress` is called after each file.
pub fn write_study(dir: &Path, recipe: Recipe, mut progress: impl FnMut(u64)) -> io::Result<Vec<PathBuf>> {
    fs::create_dir_all(dir)?;
    let mut paths = Vec::new();
    for number in 1..=recipe.slices {
        let path = dir.join(format!("ct-{number:04}.dcm"));
        write(&path, ct_slice(recipe, number), CT_IMAGE, &instance_uid(recipe, 1, number))?;
        progress(fs::metadata(&path)?.len());
        paths.push(path);
    }
    if recipe.frames > 0 {
        let path = dir.join("multi-frame.dcm");
        write(&path, multi_frame(recipe), MULTI_FRAME_IMAGE, &instance_uid(recipe, 2, 1))?;
        progress(fs::metadata(&path)?.len());
        paths.push(path);
    }
    Ok(paths)
}

/// UIDs under 2.25 (`SPEC: PS3.5 §B.2`): a number that nobody registers.
pub fn study_uid(recipe: Recipe) -> String {
    format!("2.25.{}", 7_000_000_000_000_u64.saturating_add(recipe.seed))
}

fn series_uid(recipe: Recipe, series: u32) -> String {
    format!("{}{series:02}", study_uid(recipe))
}

fn instance_uid(recipe: Recipe, series: u32, number: u32) -> String {
    format!("{}{number:05}", series_uid(recipe, series))
}

/// Writes a file of DICOM Part 10: a preamble, the meta group, the data set.
fn write(path: &Path, object: DataSet, class: &str, instance: &str) -> io::Result<()> {
    let meta = FileMeta {
        implementation_class_uid: IMPLEMENTATION,
        ..FileMeta::new(class, instance, transfer_syntax::EXPLICIT_LITTLE)
    };
    fs::write(path, [meta.encode(), object.write(Encoding::EXPLICIT_LITTLE)].concat())
}

fn common(recipe: Recipe, series: u32, number: u32, class: &str, modality: &str) -> DataSet {
    let mut object = DataSet::default();
    let o = &mut object;
    o.push_bytes(tags::SPECIFIC_CHARACTER_SET, "ISO_IR 192");
    o.push_bytes(tags::SOP_CLASS_UID, class);
    o.push_bytes(tags::SOP_INSTANCE_UID, instance_uid(recipe, series, number));
    o.push_bytes(tags::STUDY_DATE, "20260105");
    o.push_bytes(tags::CONTENT_DATE, "20260105");
    o.push_bytes(tags::STUDY_TIME, "101500");
    o.push_bytes(tags::CONTENT_TIME, "101500");
    o.push_bytes(tags::ACCESSION_NUMBER, format!("DEMO{}", recipe.seed % 1_000_000));
    o.push_bytes(tags::MODALITY, modality);
    o.push_bytes(tags::MANUFACTURER, "pacsvault");
    o.push_bytes(tags::REFERRING_PHYSICIAN_NAME, "");
    o.push_bytes(tags::STUDY_DESCRIPTION, "Synthetic phantom");
    o.push_bytes(tags::PATIENT_NAME, "Phantom^Demo");
    o.push_bytes(tags::PATIENT_ID, format!("PHANTOM-{}", recipe.seed % 1_000_000));
    o.push_bytes(tags::PATIENT_BIRTH_DATE, "19700101");
    o.push_bytes(tags::PATIENT_SEX, "O");
    o.push_bytes(tags::STUDY_INSTANCE_UID, study_uid(recipe));
    o.push_bytes(tags::SERIES_INSTANCE_UID, series_uid(recipe, series));
    o.push_bytes(tags::STUDY_ID, "1");
    o.push_bytes(tags::SERIES_NUMBER, series.to_string());
    o.push_bytes(tags::INSTANCE_NUMBER, number.to_string());
    o.push_bytes(tags::SAMPLES_PER_PIXEL, 1_u16.to_le_bytes());
    o.push_bytes(tags::PHOTOMETRIC_INTERPRETATION, "MONOCHROME2");
    o.push_bytes(tags::ROWS, ROWS.to_le_bytes());
    o.push_bytes(tags::COLUMNS, COLUMNS.to_le_bytes());
    o.push_bytes(tags::BITS_ALLOCATED, 16_u16.to_le_bytes());
    o.push_bytes(tags::BITS_STORED, 16_u16.to_le_bytes());
    o.push_bytes(tags::HIGH_BIT, 15_u16.to_le_bytes());
    o.push_bytes(tags::RESCALE_INTERCEPT, "0");
    o.push_bytes(tags::RESCALE_SLOPE, "1");
    o.push_bytes(tags::BODY_PART_EXAMINED, "HEAD");
    object
}

fn ct_slice(recipe: Recipe, number: u32) -> DataSet {
    let mut object = common(recipe, 1, number, CT_IMAGE, "CT");
    let o = &mut object;
    o.push_bytes(tags::IMAGE_TYPE, "ORIGINAL\\PRIMARY\\AXIAL");
    o.push_bytes(tags::SERIES_DESCRIPTION, "Axial phantom");
    o.push_bytes(tags::SLICE_THICKNESS, "1.0");
    o.push_bytes(tags::KVP, "120");
    o.push_bytes(tags::PATIENT_POSITION, "HFS");
    o.push_bytes(tags::ACQUISITION_NUMBER, "1");
    o.push_bytes(tags::IMAGE_POSITION_PATIENT, format!("-128\\-128\\{number}"));
    o.push_bytes(tags::IMAGE_ORIENTATION_PATIENT, "1\\0\\0\\0\\1\\0");
    o.push_bytes(tags::FRAME_OF_REFERENCE_UID, series_uid(recipe, 9));
    o.push_bytes(tags::POSITION_REFERENCE_INDICATOR, "");
    o.push_bytes(tags::PIXEL_SPACING, "0.5\\0.5");
    o.push_bytes(tags::PIXEL_REPRESENTATION, 1_u16.to_le_bytes());
    o.push_bytes(tags::WINDOW_CENTER, "40");
    o.push_bytes(tags::WINDOW_WIDTH, "400");
    o.push_bytes(tags::PIXEL_DATA, pixels(recipe.seed, number));
    object
}

fn multi_frame(recipe: Recipe) -> DataSet {
    let mut object = common(recipe, 2, 1, MULTI_FRAME_IMAGE, "OT");
    let o = &mut object;
    o.push_bytes(tags::IMAGE_TYPE, "DERIVED\\SECONDARY");
    o.push_bytes(tags::CONVERSION_TYPE, "SYN");
    o.push_bytes(tags::SERIES_DESCRIPTION, "Multi-frame phantom");
    o.push_bytes(tags::FRAME_TIME, "40");
    o.push_bytes(tags::PATIENT_ORIENTATION, "");
    o.push_bytes(tags::NUMBER_OF_FRAMES, recipe.frames.to_string());
    o.push_bytes(tags::FRAME_INCREMENT_POINTER, [0x18, 0x00, 0x63, 0x10]); // Frame Time
    o.push_bytes(tags::PIXEL_REPRESENTATION, 0_u16.to_le_bytes());
    o.push_bytes(tags::BURNED_IN_ANNOTATION, "NO");
    o.push_bytes(tags::RESCALE_TYPE, "US");
    o.push_bytes(tags::PRESENTATION_LUT_SHAPE, "IDENTITY");
    let frames: Vec<Vec<u8>> = (1..=recipe.frames).map(|frame| pixels(recipe.seed ^ 0x5eed, frame)).collect();
    let pixel_data = frames.concat();
    assert!(u32::try_from(pixel_data.len()).is_ok(), "the pixel data must be below 4 GiB");
    o.push_bytes(tags::PIXEL_DATA, pixel_data);
    object
}

/// A disc of tissue with a ring of bone around it, in Hounsfield units, and noise (splitmix64, Steele et al. 2014).
fn pixels(seed: u64, number: u32) -> Vec<u8> {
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
            let distance = x * x + y * y;
            let tissue: i16 = if distance < (radius - 12) * (radius - 12) {
                40
            } else if distance < radius * radius {
                900
            } else {
                -1000
            };
            let jitter = i16::try_from(noise() % 61).unwrap_or(0) - 30;
            pixels.extend((tissue + jitter).to_le_bytes());
        }
    }
    pixels
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_synthetic_study_describes_itself() {
        let dir = tempfile::tempdir().expect("a directory");
        let recipe = Recipe { seed: 42, slices: 2, frames: 3 };
        let paths = write_study(dir.path(), recipe, |_| {}).expect("written");
        assert_eq!(paths.len(), 3);
        for path in &paths {
            let described = pacsvault_dicom::read_file(&fs::File::open(path).expect("there")).expect("described");
            assert_eq!(described.study.as_str(), "2.25.7000000000042");
            let has = |tag: u32| described.attributes.iter().any(|attribute| attribute.tag == tag);
            assert!(has(0x0010_0020) && has(0x0008_0060) && has(0x0002_0010), "{:?}", described.attributes);
        }
        assert!(fs::metadata(&paths[2]).expect("there").len() > 3 * 512 * 1024);
    }
}
