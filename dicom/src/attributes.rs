//! The attributes that the catalog indexes: the query keys of the study, series and instance levels
//! (`SPEC: PS3.4 §C.6.2`), and the attributes that are needed to decode an instance.

use crate::tags;

/// The indexed attributes of an item of the Request Attributes Sequence, sorted by tag.
pub const ITEM_TAGS: [u32; 2] = [
    tags::SCHEDULED_PROCEDURE_STEP_ID,
    tags::REQUESTED_PROCEDURE_ID,
];

/// The value representation (VR) of an indexed attribute, which determines how its value is encoded
/// and matched (`SPEC: PS3.5 §6.2`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Vr {
    /// Age String, such as `042Y`.
    As,
    /// Code String: a defined term in upper case.
    Cs,
    /// Date, in the form `YYYYMMDD`.
    Da,
    /// Integer String.
    Is,
    /// Long String.
    Lo,
    /// Person Name, which consists of component groups.
    Pn,
    /// Short String.
    Sh,
    /// Time, in the form `HHMMSS.FFFFFF`. Trailing components may be omitted.
    Tm,
    /// Unique Identifier.
    Ui,
    /// Unsigned Short: a 16-bit binary number.
    Us,
}

impl Vr {
    /// Returns the two-letter code of the VR.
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

/// The level of the DICOM hierarchy that an attribute describes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// The study level, which includes the patient attributes.
    Study,
    Series,
    Instance,
}

/// An attribute that queries can match and return.
#[derive(Debug, Clone, Copy)]
pub struct IndexedAttribute {
    /// The tag, as `(group << 16) | element`.
    pub tag: u32,
    /// The keyword in the DICOM dictionary.
    pub keyword: &'static str,
    pub vr: Vr,
    pub level: Level,
}

impl IndexedAttribute {
    /// Returns the sequence that contains the attribute, or `None` for a top-level attribute.
    pub fn sequence(&self) -> Option<u32> {
        ITEM_TAGS
            .contains(&self.tag)
            .then_some(tags::REQUEST_ATTRIBUTES_SEQUENCE)
    }
}

const fn row(tag: u32, keyword: &'static str, vr: Vr, level: Level) -> IndexedAttribute {
    IndexedAttribute {
        tag,
        keyword,
        vr,
        level,
    }
}

/// The attributes that the catalog stores for each instance, sorted by tag.
pub const INDEXED: [IndexedAttribute; 38] = [
    row(
        tags::TRANSFER_SYNTAX_UID,
        "TransferSyntaxUID",
        Vr::Ui,
        Level::Instance,
    ),
    row(
        tags::SPECIFIC_CHARACTER_SET,
        "SpecificCharacterSet",
        Vr::Cs,
        Level::Instance,
    ),
    row(tags::SOP_CLASS_UID, "SOPClassUID", Vr::Ui, Level::Instance),
    row(
        tags::SOP_INSTANCE_UID,
        "SOPInstanceUID",
        Vr::Ui,
        Level::Instance,
    ),
    row(tags::STUDY_DATE, "StudyDate", Vr::Da, Level::Study),
    row(tags::SERIES_DATE, "SeriesDate", Vr::Da, Level::Series),
    row(tags::STUDY_TIME, "StudyTime", Vr::Tm, Level::Study),
    row(tags::SERIES_TIME, "SeriesTime", Vr::Tm, Level::Series),
    row(
        tags::ACCESSION_NUMBER,
        "AccessionNumber",
        Vr::Sh,
        Level::Study,
    ),
    row(tags::MODALITY, "Modality", Vr::Cs, Level::Series),
    row(tags::MANUFACTURER, "Manufacturer", Vr::Lo, Level::Series),
    row(
        tags::INSTITUTION_NAME,
        "InstitutionName",
        Vr::Lo,
        Level::Series,
    ),
    row(
        tags::REFERRING_PHYSICIAN_NAME,
        "ReferringPhysicianName",
        Vr::Pn,
        Level::Study,
    ),
    row(
        tags::TIMEZONE_OFFSET_FROM_UTC,
        "TimezoneOffsetFromUTC",
        Vr::Sh,
        Level::Series,
    ),
    row(tags::STATION_NAME, "StationName", Vr::Sh, Level::Series),
    row(
        tags::STUDY_DESCRIPTION,
        "StudyDescription",
        Vr::Lo,
        Level::Study,
    ),
    row(
        tags::SERIES_DESCRIPTION,
        "SeriesDescription",
        Vr::Lo,
        Level::Series,
    ),
    row(tags::PATIENT_NAME, "PatientName", Vr::Pn, Level::Study),
    row(tags::PATIENT_ID, "PatientID", Vr::Lo, Level::Study),
    row(
        tags::ISSUER_OF_PATIENT_ID,
        "IssuerOfPatientID",
        Vr::Lo,
        Level::Study,
    ),
    row(
        tags::PATIENT_BIRTH_DATE,
        "PatientBirthDate",
        Vr::Da,
        Level::Study,
    ),
    row(tags::PATIENT_SEX, "PatientSex", Vr::Cs, Level::Study),
    row(tags::PATIENT_AGE, "PatientAge", Vr::As, Level::Study),
    row(
        tags::BODY_PART_EXAMINED,
        "BodyPartExamined",
        Vr::Cs,
        Level::Series,
    ),
    row(tags::PROTOCOL_NAME, "ProtocolName", Vr::Lo, Level::Series),
    row(
        tags::STUDY_INSTANCE_UID,
        "StudyInstanceUID",
        Vr::Ui,
        Level::Study,
    ),
    row(
        tags::SERIES_INSTANCE_UID,
        "SeriesInstanceUID",
        Vr::Ui,
        Level::Series,
    ),
    row(tags::STUDY_ID, "StudyID", Vr::Sh, Level::Study),
    row(tags::SERIES_NUMBER, "SeriesNumber", Vr::Is, Level::Series),
    row(
        tags::INSTANCE_NUMBER,
        "InstanceNumber",
        Vr::Is,
        Level::Instance,
    ),
    row(
        tags::NUMBER_OF_FRAMES,
        "NumberOfFrames",
        Vr::Is,
        Level::Instance,
    ),
    row(tags::ROWS, "Rows", Vr::Us, Level::Instance),
    row(tags::COLUMNS, "Columns", Vr::Us, Level::Instance),
    row(
        tags::BITS_ALLOCATED,
        "BitsAllocated",
        Vr::Us,
        Level::Instance,
    ),
    row(
        tags::SCHEDULED_PROCEDURE_STEP_ID,
        "ScheduledProcedureStepID",
        Vr::Sh,
        Level::Series,
    ),
    row(
        tags::PERFORMED_PROCEDURE_STEP_START_DATE,
        "PerformedProcedureStepStartDate",
        Vr::Da,
        Level::Series,
    ),
    row(
        tags::PERFORMED_PROCEDURE_STEP_START_TIME,
        "PerformedProcedureStepStartTime",
        Vr::Tm,
        Level::Series,
    ),
    row(
        tags::REQUESTED_PROCEDURE_ID,
        "RequestedProcedureID",
        Vr::Sh,
        Level::Series,
    ),
];

/// Attributes that are computed for query responses and are not stored in any instance (`SPEC:
/// PS3.4 §C.3.4`).
pub const COMPUTED: [IndexedAttribute; 9] = [
    row(
        tags::MODALITIES_IN_STUDY,
        "ModalitiesInStudy",
        Vr::Cs,
        Level::Study,
    ),
    row(
        tags::SOP_CLASSES_IN_STUDY,
        "SOPClassesInStudy",
        Vr::Ui,
        Level::Study,
    ),
    row(
        tags::AVAILABLE_TRANSFER_SYNTAX_UID,
        "AvailableTransferSyntaxUID",
        Vr::Ui,
        Level::Instance,
    ),
    row(
        tags::NUMBER_OF_STUDY_RELATED_SERIES,
        "NumberOfStudyRelatedSeries",
        Vr::Is,
        Level::Study,
    ),
    row(
        tags::NUMBER_OF_STUDY_RELATED_INSTANCES,
        "NumberOfStudyRelatedInstances",
        Vr::Is,
        Level::Study,
    ),
    row(
        tags::NUMBER_OF_SERIES_RELATED_INSTANCES,
        "NumberOfSeriesRelatedInstances",
        Vr::Is,
        Level::Series,
    ),
    row(tags::STUDY_LABELS, "Label", Vr::Lo, Level::Study),
    row(tags::OPEN_CONFLICTS, "OpenConflicts", Vr::Lo, Level::Study),
    row(tags::ARRIVAL, "Arrival", Vr::Lo, Level::Study),
];

/// Returns the standard keys of C-FIND and QIDO-RS. The other searchable attributes are private, or
/// describe how the values of an instance are encoded.
pub fn query_keys() -> impl Iterator<Item = &'static IndexedAttribute> {
    const ENCODING_TAGS: [u32; 3] = [
        tags::TRANSFER_SYNTAX_UID,
        tags::SPECIFIC_CHARACTER_SET,
        tags::TIMEZONE_OFFSET_FROM_UTC,
    ];
    INDEXED
        .iter()
        .chain(&COMPUTED)
        .filter(|attribute| !ENCODING_TAGS.contains(&attribute.tag))
        .filter(|attribute| attribute.tag < tags::STUDY_LABELS_CREATOR)
}

/// Looks up a tag in [`INDEXED`].
pub(crate) fn lookup_indexed(tag: u32) -> Option<&'static IndexedAttribute> {
    INDEXED.iter().find(|attribute| attribute.tag == tag)
}

/// Looks up a tag in [`INDEXED`] and [`COMPUTED`].
pub fn lookup_searchable(tag: u32) -> Option<&'static IndexedAttribute> {
    lookup_indexed(tag).or_else(|| COMPUTED.iter().find(|attribute| attribute.tag == tag))
}

/// Looks up a searchable attribute by its case-insensitive keyword or by its tag, for example
/// `PatientName`, `patientname`, `00100010` or `0010,0010`.
pub fn lookup_searchable_by_name(name: &str) -> Option<&'static IndexedAttribute> {
    let digits = name.trim_matches(['(', ')']).replace(',', "");
    let tag = (digits.len() == 8 && digits.bytes().all(|byte| byte.is_ascii_hexdigit()))
        .then(|| u32::from_str_radix(&digits, 16).ok())
        .flatten();
    let mut attributes = INDEXED.iter().chain(&COMPUTED);
    attributes.find(|attribute| {
        Some(attribute.tag) == tag || attribute.keyword.eq_ignore_ascii_case(name)
    })
}

/// Returns the keyword of a searchable attribute. Any other tag is formatted as `(GGGG,EEEE)`.
pub fn keyword(tag: u32) -> String {
    lookup_searchable(tag).map_or_else(
        || format!("({:04X},{:04X})", tag >> 16, tag & 0xffff),
        |attribute| attribute.keyword.to_owned(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn searchable_attributes_match_the_dictionary() {
        let searchable = INDEXED.iter().chain(&COMPUTED);
        for attribute in searchable.filter(|attribute| attribute.tag < tags::STUDY_LABELS_CREATOR) {
            assert_eq!(tags::parse(attribute.keyword), Some(attribute.tag));
            assert_eq!(tags::vr_of(attribute.tag), attribute.vr.name().as_bytes());
        }
    }
}
