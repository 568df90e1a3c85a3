//! The attributes that the catalog keeps: what DICOM queries at study, series and instance level ask for
//! (`SPEC: PS3.4 §C.6.2`), and what tells how to decode.

use crate::tags;

/// Value representation: how a value is written, and how queries are compared with it (`SPEC: PS3.5 §6.2`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Vr {
    /// Age, such as `042Y`.
    As,
    /// A term in capitals.
    Cs,
    /// A date, `YYYYMMDD`.
    Da,
    /// A whole number as text.
    Is,
    /// Text.
    Lo,
    /// A person's name, in components and groups.
    Pn,
    /// Short text.
    Sh,
    /// A time, `HHMMSS.FFFFFF`, of which the end may be left out.
    Tm,
    /// A UID.
    Ui,
    /// A binary number of two bytes.
    Us,
}

impl Vr {
    /// Its two letters.
    pub fn name(self) -> &'static str {
        match self {
            Self::As => "AS",
            Self::Cs => "CS",
            Self::Da => "DA",
            Self::Is => "IS",
            Self::Lo => "LO",
            Self::Pn => "PN",
            Self::Sh => "SH",
            Self::Tm => "TM",
            Self::Ui => "UI",
            Self::Us => "US",
        }
    }
}

/// What an attribute describes. What describes a patient stands with the study.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// A study, and its patient.
    Study,
    /// A series.
    Series,
    /// An instance.
    Instance,
}

/// An attribute that can be asked for.
#[derive(Debug, Clone, Copy)]
pub struct Indexed {
    /// `(group << 16) | element`.
    pub tag: u32,
    /// Its name in the dictionary.
    pub keyword: &'static str,
    /// How it is written.
    pub vr: Vr,
    /// What it describes.
    pub level: Level,
}

const fn row(tag: u32, keyword: &'static str, vr: Vr, level: Level) -> Indexed {
    Indexed { tag, keyword, vr, level }
}

/// All of them, by tag.
pub const INDEXED: [Indexed; 32] = [
    row(tags::TRANSFER_SYNTAX_UID, "TransferSyntaxUID", Vr::Ui, Level::Instance),
    row(tags::SPECIFIC_CHARACTER_SET, "SpecificCharacterSet", Vr::Cs, Level::Instance),
    row(tags::SOP_CLASS_UID, "SOPClassUID", Vr::Ui, Level::Instance),
    row(tags::SOP_INSTANCE_UID, "SOPInstanceUID", Vr::Ui, Level::Instance),
    row(tags::STUDY_DATE, "StudyDate", Vr::Da, Level::Study),
    row(tags::SERIES_DATE, "SeriesDate", Vr::Da, Level::Series),
    row(tags::STUDY_TIME, "StudyTime", Vr::Tm, Level::Study),
    row(tags::SERIES_TIME, "SeriesTime", Vr::Tm, Level::Series),
    row(tags::ACCESSION_NUMBER, "AccessionNumber", Vr::Sh, Level::Study),
    row(tags::MODALITY, "Modality", Vr::Cs, Level::Series),
    row(tags::MANUFACTURER, "Manufacturer", Vr::Lo, Level::Series),
    row(tags::INSTITUTION_NAME, "InstitutionName", Vr::Lo, Level::Series),
    row(tags::REFERRING_PHYSICIAN_NAME, "ReferringPhysicianName", Vr::Pn, Level::Study),
    row(tags::STUDY_DESCRIPTION, "StudyDescription", Vr::Lo, Level::Study),
    row(tags::SERIES_DESCRIPTION, "SeriesDescription", Vr::Lo, Level::Series),
    row(tags::PATIENT_NAME, "PatientName", Vr::Pn, Level::Study),
    row(tags::PATIENT_ID, "PatientID", Vr::Lo, Level::Study),
    row(tags::ISSUER_OF_PATIENT_ID, "IssuerOfPatientID", Vr::Lo, Level::Study),
    row(tags::PATIENT_BIRTH_DATE, "PatientBirthDate", Vr::Da, Level::Study),
    row(tags::PATIENT_SEX, "PatientSex", Vr::Cs, Level::Study),
    row(tags::PATIENT_AGE, "PatientAge", Vr::As, Level::Study),
    row(tags::BODY_PART_EXAMINED, "BodyPartExamined", Vr::Cs, Level::Series),
    row(tags::STUDY_INSTANCE_UID, "StudyInstanceUID", Vr::Ui, Level::Study),
    row(tags::SERIES_INSTANCE_UID, "SeriesInstanceUID", Vr::Ui, Level::Series),
    row(tags::STUDY_ID, "StudyID", Vr::Sh, Level::Study),
    row(tags::SERIES_NUMBER, "SeriesNumber", Vr::Is, Level::Series),
    row(tags::INSTANCE_NUMBER, "InstanceNumber", Vr::Is, Level::Instance),
    row(tags::NUMBER_OF_FRAMES, "NumberOfFrames", Vr::Is, Level::Instance),
    row(tags::ROWS, "Rows", Vr::Us, Level::Instance),
    row(tags::COLUMNS, "Columns", Vr::Us, Level::Instance),
    row(tags::BITS_ALLOCATED, "BitsAllocated", Vr::Us, Level::Instance),
    row(tags::PERFORMED_PROCEDURE_STEP_START_DATE, "PerformedProcedureStepStartDate", Vr::Da, Level::Series),
];

/// Attributes that say how much there is: no image has them, queries do (`SPEC: PS3.4 §C.3.4`).
pub const COUNTED: [Indexed; 5] = [
    row(tags::MODALITIES_IN_STUDY, "ModalitiesInStudy", Vr::Cs, Level::Study),
    row(tags::SOP_CLASSES_IN_STUDY, "SOPClassesInStudy", Vr::Ui, Level::Study),
    row(tags::NUMBER_OF_STUDY_RELATED_SERIES, "NumberOfStudyRelatedSeries", Vr::Is, Level::Study),
    row(tags::NUMBER_OF_STUDY_RELATED_INSTANCES, "NumberOfStudyRelatedInstances", Vr::Is, Level::Study),
    row(tags::NUMBER_OF_SERIES_RELATED_INSTANCES, "NumberOfSeriesRelatedInstances", Vr::Is, Level::Series),
];

/// The entry of an attribute that the catalog keeps.
pub(crate) fn indexed(tag: u32) -> Option<&'static Indexed> {
    INDEXED.iter().find(|indexed| indexed.tag == tag)
}

/// The entry of an attribute that can be asked for.
pub fn searched(tag: u32) -> Option<&'static Indexed> {
    indexed(tag).or_else(|| COUNTED.iter().find(|counted| counted.tag == tag))
}

/// The same by its keyword, in any case, or by its tag: `PatientName`, `patientname`, `00100010`, `0010,0010`.
pub fn searched_by_name(name: &str) -> Option<&'static Indexed> {
    let digits = name.trim_matches(['(', ')']).replace(',', "");
    let tag = (digits.len() == 8).then(|| u32::from_str_radix(&digits, 16).ok()).flatten();
    let mut all = INDEXED.iter().chain(&COUNTED);
    all.find(|it| Some(it.tag) == tag || it.keyword.eq_ignore_ascii_case(name))
}

/// Keyword of an attribute that can be asked for, or its tag in the standard form.
pub fn keyword(tag: u32) -> String {
    searched(tag).map_or_else(|| format!("({:04X},{:04X})", tag >> 16, tag & 0xffff), |it| it.keyword.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn searchable_attributes_match_the_dictionary() {
        for attribute in INDEXED.iter().chain(&COUNTED) {
            assert_eq!(tags::parse(attribute.keyword), Some(attribute.tag));
            assert_eq!(tags::vr_of(attribute.tag), attribute.vr.name().as_bytes());
        }
    }
}
