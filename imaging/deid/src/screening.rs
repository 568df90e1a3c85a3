//! Excludes the instances that can identify a patient even after their attributes are removed.
//!
//! Run `generate_table.py` after changing the lists of SOP classes, because it reads them.

use std::collections::BTreeSet;

use pacsvault_dicom::{Demographics, Patient, PatientId, tags};
use pacsvault_model::{catalog::CommittedVersion, study_view::StudyView};

use crate::{error::Exclusion, values};

const STORAGE_PREFIX: &str = "1.2.840.10008.5.1.4.1.1.";
const RT_IMAGE: &str = "1.2.840.10008.5.1.4.1.1.481.1";

/// The SOP classes that are exported by default.
const DEFAULT_CLASSES: &[&str] = &[
    "1",      // Computed Radiography Image
    "1.1",    // Digital X-Ray Image - For Presentation
    "1.1.1",  // Digital X-Ray Image - For Processing
    "1.2",    // Digital Mammography X-Ray Image - For Presentation
    "1.2.1",  // Digital Mammography X-Ray Image - For Processing
    "1.3",    // Digital Intra-Oral X-Ray Image - For Presentation
    "1.3.1",  // Digital Intra-Oral X-Ray Image - For Processing
    "2",      // CT Image
    "2.1",    // Enhanced CT Image
    "2.2",    // Legacy Converted Enhanced CT Image
    "4",      // MR Image
    "4.1",    // Enhanced MR Image
    "4.4",    // Legacy Converted Enhanced MR Image
    "12.1",   // X-Ray Angiographic Image
    "12.1.1", // Enhanced XA Image
    "12.2",   // X-Ray Radiofluoroscopic Image
    "12.2.1", // Enhanced XRF Image
    "13.1.1", // X-Ray 3D Angiographic Image
    "13.1.2", // X-Ray 3D Craniofacial Image
    "13.1.3", // Breast Tomosynthesis Image
    "13.1.4", // Breast Projection X-Ray Image - For Presentation
    "13.1.5", // Breast Projection X-Ray Image - For Processing
    "20",     // Nuclear Medicine Image
    "30",     // Parametric Map
    "66.1",   // Spatial Registration
    "66.4",   // Segmentation
    "67",     // Real World Value Mapping
    "128",    // Positron Emission Tomography Image
    "128.1",  // Legacy Converted Enhanced PET Image
    "130",    // Enhanced PET Image
    "481.1",  // RT Image
    "481.2",  // RT Dose
    "481.3",  // RT Structure Set
    "481.5",  // RT Plan
    "481.8",  // RT Ion Plan
];

/// The SOP classes that are exported only after a person has reviewed the images.
const CLASSES_TO_REVIEW: &[&str] = &[
    "3.1",      // Ultrasound Multi-frame Image
    "6.1",      // Ultrasound Image
    "7",        // Secondary Capture Image
    "7.1",      // Multi-frame Single Bit Secondary Capture Image
    "7.2",      // Multi-frame Grayscale Byte Secondary Capture Image
    "7.3",      // Multi-frame Grayscale Word Secondary Capture Image
    "7.4",      // Multi-frame True Color Secondary Capture Image
    "77.1.1",   // VL Endoscopic Image
    "77.1.4",   // VL Photographic Image
    "77.1.5.1", // Ophthalmic Photography 8 Bit Image
    "77.1.5.4", // Ophthalmic Tomography Image
];

/// Parts of Image Type that mark screenshots and dose reports in the SOP class of a modality. Many
/// devices mark them only as secondary, like any other image that was created after the examination.
const SCREENSHOT_TYPES: [&str; 7] = [
    "SECONDARY",
    "SCREEN",
    "CAPTURE",
    "REPORT",
    "DOSE_INFO",
    "DOSE INFO",
    " PROT",
];

const RECOGNIZABLE_VISUAL_FEATURES: u32 = 0x0028_0302;
const OVERLAY_BITS_ALLOCATED: u32 = 0x6000_0100;
/// Maps the tags of all overlay groups to those of the first.
const OVERLAY_MASK: u32 = 0xff01_ffff;

/// Bounds the pairwise comparison of demographics. More variants are treated as several people.
const PATIENT_VARIANTS_MAX: usize = 64;

/// Returns whether the visible `instances` of a study would get different pseudonyms or describe
/// different people. The study may then have been selected because of only one of them, and must be
/// withheld with [`Exclusion::PatientConflict`].
pub fn has_several_patients(instances: &[CommittedVersion], view: &StudyView) -> bool {
    let mut seen = BTreeSet::new();
    // An instance whose details cannot be decrypted cannot be read either.
    for version in instances.iter().filter(|version| version.details.is_some()) {
        let attributes = view.attributes(version.attributes());
        let patient = Patient {
            id: PatientId::from_attributes(&attributes),
            demographics: Demographics::from_attributes(&attributes),
        };
        if seen.contains(&patient) {
            continue;
        }
        let differs = |other: &Patient| patient.id != other.id || patient.differs_from(other);
        if seen.len() >= PATIENT_VARIANTS_MAX || seen.iter().any(differs) {
            return true;
        }
        seen.insert(patient);
    }
    false
}

pub(crate) fn check_sop_class(uid: &str, reviewed: &[String]) -> Result<(), Exclusion> {
    let suffix = uid.strip_prefix(STORAGE_PREFIX).unwrap_or_default();
    if DEFAULT_CLASSES.contains(&suffix) {
        Ok(())
    } else if CLASSES_TO_REVIEW.contains(&suffix) {
        require_review(uid, reviewed)
    } else {
        Err(Exclusion::UnsupportedSopClass)
    }
}

fn require_review(uid: &str, reviewed: &[String]) -> Result<(), Exclusion> {
    let is_reviewed = reviewed.iter().any(|class| class == uid);
    is_reviewed.then_some(()).ok_or(Exclusion::UnreviewedImage)
}

/// Examines the original attributes of one instance, in the order of the file.
#[derive(Default)]
pub(crate) struct Screening {
    /// Empty until an acceptable SOP Class UID has been read.
    sop_class: String,
    needs_review: bool,
    /// Whether the image consists of tiled slices, whose layout is in private attributes.
    pub is_mosaic: bool,
}

impl Screening {
    /// Returns whether the value of `tag` must be passed to [`Self::inspect`].
    pub fn inspects(tag: u32, is_top_level: bool) -> bool {
        match tag {
            tags::BURNED_IN_ANNOTATION | RECOGNIZABLE_VISUAL_FEATURES => true,
            tags::IMAGE_TYPE | tags::SOP_CLASS_UID | tags::MODALITY | tags::CONVERSION_TYPE => {
                is_top_level
            }
            _ => tag & OVERLAY_MASK == OVERLAY_BITS_ALLOCATED,
        }
    }

    pub fn inspect(
        &mut self,
        tag: u32,
        value: &[u8],
        reviewed: &[String],
    ) -> Result<(), Exclusion> {
        let text = str::from_utf8(values::trim(value))
            .map_err(|_| Exclusion::Malformed)?
            .to_ascii_uppercase();
        match tag {
            tags::SOP_CLASS_UID => {
                check_sop_class(&text, reviewed)?;
                self.sop_class = text;
            }
            tags::IMAGE_TYPE => {
                self.needs_review |= SCREENSHOT_TYPES.iter().any(|part| text.contains(part));
                self.is_mosaic = text.contains("MOSAIC");
            }
            tags::MODALITY => {
                self.needs_review |= matches!(text.as_str(), "US" | "IVUS" | "SC" | "OT" | "DOC");
            }
            tags::CONVERSION_TYPE => {
                // Every RT image has this attribute, even if it was not scanned or captured.
                let is_digital =
                    self.sop_class == RT_IMAGE && matches!(text.as_str(), "DI" | "WSD");
                self.needs_review |= !text.is_empty() && !is_digital;
            }
            tags::BURNED_IN_ANNOTATION | RECOGNIZABLE_VISUAL_FEATURES => {
                if !matches!(text.as_str(), "" | "NO") {
                    return Err(Exclusion::IdentifyingPixels);
                }
            }
            // An overlay with more than one allocated bit is stored in unused bits of the pixels.
            _ if matches!(value, [1, 0] | [0, 1]) => {}
            _ => return Err(Exclusion::IdentifyingPixels),
        }
        if self.needs_review && !self.sop_class.is_empty() {
            require_review(&self.sop_class, reviewed)?;
        }
        Ok(())
    }

    /// Returns the SOP Class UID, and fails if the instance has not stated one.
    pub fn sop_class(&self) -> Result<&str, Exclusion> {
        if self.sop_class.is_empty() {
            return Err(Exclusion::UnsupportedSopClass);
        }
        Ok(&self.sop_class)
    }
}
