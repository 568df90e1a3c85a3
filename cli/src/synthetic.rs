//! Synthetic studies: a CT series of a phantom and a large multi-frame, valid enough for any DICOM tool to open.
//!
//! **Invariants.** No real patient's data. The same [`Recipe`] gives the same bytes. Pixels are noisy on purpose, so that they
//! compress no better than those of a scanner.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};

/// What to make.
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

/// Storage classes, and how the files are encoded (`SPEC: PS3.6 §A`).
const CT_IMAGE: &str = "1.2.840.10008.5.1.4.1.1.2";
const MULTI_FRAME_IMAGE: &str = "1.2.840.10008.5.1.4.1.1.7.3";
const EXPLICIT_LITTLE_ENDIAN: &str = "1.2.840.10008.1.2.1";
/// What writes these files; a number that nobody registers.
const IMPLEMENTATION: &str = "2.25.64248505238048378787838357962815079654";

/// Elements in the order of their tags, each encoded (`SPEC: PS3.5 §7.1.2`).
#[derive(Default)]
struct DataSet(BTreeMap<(u16, u16), Vec<u8>>);

impl DataSet {
    fn put(&mut self, tag: (u16, u16), representation: &str, value: impl Into<Vec<u8>>) {
        let mut value = value.into();
        if value.len() % 2 == 1 {
            value.push(if representation == "UI" { 0 } else { b' ' });
        }
        let mut element = [tag.0.to_le_bytes(), tag.1.to_le_bytes()].concat();
        element.extend(representation.bytes());
        if matches!(representation, "OB" | "OW") {
            element.extend([0, 0]);
            element.extend(u32::try_from(value.len()).expect("below 4 GiB").to_le_bytes());
        } else {
            element.extend(u16::try_from(value.len()).expect("a short value").to_le_bytes());
        }
        element.append(&mut value);
        self.0.insert(tag, element);
    }

    fn into_bytes(self) -> Vec<u8> {
        self.0.into_values().collect::<Vec<_>>().concat()
    }
}

/// Writes the study into `dir` (made if needed) and returns the paths, in order. `progress` is called after each file.
pub fn write_study(dir: &Path, recipe: Recipe, mut progress: impl FnMut(u64)) -> anyhow::Result<Vec<PathBuf>> {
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
fn write(path: &Path, object: DataSet, class: &str, instance: &str) -> anyhow::Result<()> {
    let mut meta = DataSet::default();
    meta.put((0x0002, 0x0001), "OB", [0, 1]); // FileMetaInformationVersion
    meta.put((0x0002, 0x0002), "UI", class); // MediaStorageSOPClassUID
    meta.put((0x0002, 0x0003), "UI", instance); // MediaStorageSOPInstanceUID
    meta.put((0x0002, 0x0010), "UI", EXPLICIT_LITTLE_ENDIAN); // TransferSyntaxUID
    meta.put((0x0002, 0x0012), "UI", IMPLEMENTATION); // ImplementationClassUID
    let meta = meta.into_bytes();
    let mut length = DataSet::default();
    length.put((0x0002, 0x0000), "UL", u32::try_from(meta.len())?.to_le_bytes()); // FileMetaInformationGroupLength
    Ok(fs::write(path, [vec![0; 128], b"DICM".to_vec(), length.into_bytes(), meta, object.into_bytes()].concat())?)
}

fn common(recipe: Recipe, series: u32, number: u32, class: &str, modality: &str) -> DataSet {
    let mut object = DataSet::default();
    let o = &mut object;
    o.put((0x0008, 0x0005), "CS", "ISO_IR 192"); // SpecificCharacterSet
    o.put((0x0008, 0x0016), "UI", class); // SOPClassUID
    o.put((0x0008, 0x0018), "UI", instance_uid(recipe, series, number)); // SOPInstanceUID
    o.put((0x0008, 0x0020), "DA", "20260105"); // StudyDate
    o.put((0x0008, 0x0023), "DA", "20260105"); // ContentDate
    o.put((0x0008, 0x0030), "TM", "101500"); // StudyTime
    o.put((0x0008, 0x0033), "TM", "101500"); // ContentTime
    o.put((0x0008, 0x0050), "SH", format!("DEMO{}", recipe.seed % 1_000_000)); // AccessionNumber
    o.put((0x0008, 0x0060), "CS", modality); // Modality
    o.put((0x0008, 0x0070), "LO", "pacsvault"); // Manufacturer
    o.put((0x0008, 0x0090), "PN", ""); // ReferringPhysicianName
    o.put((0x0008, 0x1030), "LO", "Synthetic phantom"); // StudyDescription
    o.put((0x0010, 0x0010), "PN", "Phantom^Demo"); // PatientName
    o.put((0x0010, 0x0020), "LO", format!("PHANTOM-{}", recipe.seed % 1_000_000)); // PatientID
    o.put((0x0010, 0x0030), "DA", "19700101"); // PatientBirthDate
    o.put((0x0010, 0x0040), "CS", "O"); // PatientSex
    o.put((0x0020, 0x000d), "UI", study_uid(recipe)); // StudyInstanceUID
    o.put((0x0020, 0x000e), "UI", series_uid(recipe, series)); // SeriesInstanceUID
    o.put((0x0020, 0x0010), "SH", "1"); // StudyID
    o.put((0x0020, 0x0011), "IS", series.to_string()); // SeriesNumber
    o.put((0x0020, 0x0013), "IS", number.to_string()); // InstanceNumber
    o.put((0x0028, 0x0002), "US", 1_u16.to_le_bytes()); // SamplesPerPixel
    o.put((0x0028, 0x0004), "CS", "MONOCHROME2"); // PhotometricInterpretation
    o.put((0x0028, 0x0010), "US", ROWS.to_le_bytes()); // Rows
    o.put((0x0028, 0x0011), "US", COLUMNS.to_le_bytes()); // Columns
    o.put((0x0028, 0x0100), "US", 16_u16.to_le_bytes()); // BitsAllocated
    o.put((0x0028, 0x0101), "US", 16_u16.to_le_bytes()); // BitsStored
    o.put((0x0028, 0x0102), "US", 15_u16.to_le_bytes()); // HighBit
    o.put((0x0028, 0x1052), "DS", "0"); // RescaleIntercept
    o.put((0x0028, 0x1053), "DS", "1"); // RescaleSlope
    o.put((0x0018, 0x0015), "CS", "HEAD"); // BodyPartExamined
    object
}

fn ct_slice(recipe: Recipe, number: u32) -> DataSet {
    let mut object = common(recipe, 1, number, CT_IMAGE, "CT");
    let o = &mut object;
    o.put((0x0008, 0x0008), "CS", "ORIGINAL\\PRIMARY\\AXIAL"); // ImageType
    o.put((0x0008, 0x103e), "LO", "Axial phantom"); // SeriesDescription
    o.put((0x0018, 0x0050), "DS", "1.0"); // SliceThickness
    o.put((0x0018, 0x0060), "DS", "120"); // KVP
    o.put((0x0018, 0x5100), "CS", "HFS"); // PatientPosition
    o.put((0x0020, 0x0012), "IS", "1"); // AcquisitionNumber
    o.put((0x0020, 0x0032), "DS", format!("-128\\-128\\{number}")); // ImagePositionPatient
    o.put((0x0020, 0x0037), "DS", "1\\0\\0\\0\\1\\0"); // ImageOrientationPatient
    o.put((0x0020, 0x0052), "UI", series_uid(recipe, 9)); // FrameOfReferenceUID
    o.put((0x0020, 0x1040), "LO", ""); // PositionReferenceIndicator
    o.put((0x0028, 0x0030), "DS", "0.5\\0.5"); // PixelSpacing
    o.put((0x0028, 0x0103), "US", 1_u16.to_le_bytes()); // PixelRepresentation
    o.put((0x0028, 0x1050), "DS", "40"); // WindowCenter
    o.put((0x0028, 0x1051), "DS", "400"); // WindowWidth
    o.put((0x7fe0, 0x0010), "OW", pixels(recipe.seed, number)); // PixelData
    object
}

fn multi_frame(recipe: Recipe) -> DataSet {
    let mut object = common(recipe, 2, 1, MULTI_FRAME_IMAGE, "OT");
    let o = &mut object;
    o.put((0x0008, 0x0008), "CS", "DERIVED\\SECONDARY"); // ImageType
    o.put((0x0008, 0x0064), "CS", "SYN"); // ConversionType
    o.put((0x0008, 0x103e), "LO", "Multi-frame phantom"); // SeriesDescription
    o.put((0x0018, 0x1063), "DS", "40"); // FrameTime
    o.put((0x0020, 0x0020), "CS", ""); // PatientOrientation
    o.put((0x0028, 0x0008), "IS", recipe.frames.to_string()); // NumberOfFrames
    o.put((0x0028, 0x0009), "AT", [0x18, 0x00, 0x63, 0x10]); // FrameIncrementPointer: FrameTime
    o.put((0x0028, 0x0103), "US", 0_u16.to_le_bytes()); // PixelRepresentation
    o.put((0x0028, 0x0301), "CS", "NO"); // BurnedInAnnotation
    o.put((0x0028, 0x1054), "LO", "US"); // RescaleType
    o.put((0x2050, 0x0020), "CS", "IDENTITY"); // PresentationLUTShape
    let frames: Vec<Vec<u8>> = (1..=recipe.frames).map(|frame| pixels(recipe.seed ^ 0x5eed, frame)).collect();
    o.put((0x7fe0, 0x0010), "OW", frames.concat()); // PixelData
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
