//! The tag dictionary (`SPEC: PS3.6 §6`).
//!
//! A tag is a `u32` with the group number in its upper half and the element number in its lower
//! half, which is the form that the catalog stores. The numbers and VRs of all attributes come from
//! `dicom-dictionary-std`. To use another attribute, add its name to the list in this file.

use dicom_core::{
    Tag,
    dictionary::{DataDictionary, DataDictionaryEntry, VirtualVr},
};
use dicom_dictionary_std::StandardDataDictionary;

use crate::vr::VrCode;

macro_rules! standard_tags {
    ($($name:ident,)*) => {$(
        #[doc = concat!("The tag of the standard attribute `", stringify!($name), "`.")]
        pub const $name: u32 = from_dictionary(dicom_dictionary_std::tags::$name);
    )*};
}

standard_tags! {
    // Group 0000
    COMMAND_GROUP_LENGTH,
    AFFECTED_SOP_CLASS_UID,
    REQUESTED_SOP_CLASS_UID,
    COMMAND_FIELD,
    MESSAGE_ID,
    MESSAGE_ID_BEING_RESPONDED_TO,
    MOVE_DESTINATION,
    PRIORITY,
    COMMAND_DATA_SET_TYPE,
    STATUS,
    ERROR_COMMENT,
    AFFECTED_SOP_INSTANCE_UID,
    REQUESTED_SOP_INSTANCE_UID,
    EVENT_TYPE_ID,
    ACTION_TYPE_ID,
    NUMBER_OF_REMAINING_SUBOPERATIONS,
    NUMBER_OF_COMPLETED_SUBOPERATIONS,
    NUMBER_OF_FAILED_SUBOPERATIONS,
    NUMBER_OF_WARNING_SUBOPERATIONS,
    MOVE_ORIGINATOR_APPLICATION_ENTITY_TITLE,
    MOVE_ORIGINATOR_MESSAGE_ID,
    // Group 0002
    FILE_META_INFORMATION_GROUP_LENGTH,
    FILE_META_INFORMATION_VERSION,
    MEDIA_STORAGE_SOP_CLASS_UID,
    MEDIA_STORAGE_SOP_INSTANCE_UID,
    TRANSFER_SYNTAX_UID,
    IMPLEMENTATION_CLASS_UID,
    PRIVATE_INFORMATION_CREATOR_UID,
    PRIVATE_INFORMATION,
    // Group 0004
    FILE_SET_ID,
    OFFSET_OF_THE_FIRST_DIRECTORY_RECORD_OF_THE_ROOT_DIRECTORY_ENTITY,
    OFFSET_OF_THE_LAST_DIRECTORY_RECORD_OF_THE_ROOT_DIRECTORY_ENTITY,
    FILE_SET_CONSISTENCY_FLAG,
    DIRECTORY_RECORD_SEQUENCE,
    OFFSET_OF_THE_NEXT_DIRECTORY_RECORD,
    RECORD_IN_USE_FLAG,
    OFFSET_OF_REFERENCED_LOWER_LEVEL_DIRECTORY_ENTITY,
    DIRECTORY_RECORD_TYPE,
    REFERENCED_FILE_ID,
    REFERENCED_SOP_CLASS_UID_IN_FILE,
    REFERENCED_SOP_INSTANCE_UID_IN_FILE,
    REFERENCED_TRANSFER_SYNTAX_UID_IN_FILE,
    // Group 0008
    SPECIFIC_CHARACTER_SET,
    IMAGE_TYPE,
    INSTANCE_CREATION_DATE,
    INSTANCE_CREATION_TIME,
    SOP_CLASS_UID,
    SOP_INSTANCE_UID,
    STUDY_DATE,
    SERIES_DATE,
    CONTENT_DATE,
    STUDY_TIME,
    SERIES_TIME,
    CONTENT_TIME,
    ACCESSION_NUMBER,
    QUERY_RETRIEVE_LEVEL,
    RETRIEVE_AE_TITLE,
    INSTANCE_AVAILABILITY,
    FAILED_SOP_INSTANCE_UID_LIST,
    MODALITY,
    MODALITIES_IN_STUDY,
    SOP_CLASSES_IN_STUDY,
    CONVERSION_TYPE,
    MANUFACTURER,
    INSTITUTION_NAME,
    REFERRING_PHYSICIAN_NAME,
    CODE_VALUE,
    CODING_SCHEME_DESIGNATOR,
    CODING_SCHEME_VERSION,
    CODE_MEANING,
    LONG_CODE_VALUE,
    URN_CODE_VALUE,
    TIMEZONE_OFFSET_FROM_UTC,
    EXTENDED_MATCHING_MECHANISMS,
    RECORD_KEY,
    PRIOR_RECORD_KEY,
    MAXIMUM_NUMBER_OF_RECORDS,
    STATION_NAME,
    STUDY_DESCRIPTION,
    SERIES_DESCRIPTION,
    REFERENCED_SERIES_SEQUENCE,
    REFERENCED_IMAGE_SEQUENCE,
    REFERENCED_SOP_CLASS_UID,
    REFERENCED_SOP_INSTANCE_UID,
    RETRIEVE_URL,
    TRANSACTION_UID,
    FAILURE_REASON,
    FAILED_SOP_SEQUENCE,
    REFERENCED_SOP_SEQUENCE,
    OTHER_FAILURES_SEQUENCE,
    AVAILABLE_TRANSFER_SYNTAX_UID,
    // Group 0010
    PATIENT_NAME,
    PATIENT_ID,
    ISSUER_OF_PATIENT_ID,
    ISSUER_OF_PATIENT_ID_QUALIFIERS_SEQUENCE,
    PATIENT_BIRTH_DATE,
    PATIENT_SEX,
    PATIENT_AGE,
    // Group 0018
    BODY_PART_EXAMINED,
    SLICE_THICKNESS,
    KVP,
    PROTOCOL_NAME,
    FRAME_TIME,
    PATIENT_POSITION,
    // Group 0020
    STUDY_INSTANCE_UID,
    SERIES_INSTANCE_UID,
    STUDY_ID,
    SERIES_NUMBER,
    ACQUISITION_NUMBER,
    INSTANCE_NUMBER,
    PATIENT_ORIENTATION,
    IMAGE_POSITION_PATIENT,
    IMAGE_ORIENTATION_PATIENT,
    FRAME_OF_REFERENCE_UID,
    POSITION_REFERENCE_INDICATOR,
    NUMBER_OF_PATIENT_RELATED_STUDIES,
    NUMBER_OF_PATIENT_RELATED_SERIES,
    NUMBER_OF_PATIENT_RELATED_INSTANCES,
    NUMBER_OF_STUDY_RELATED_SERIES,
    NUMBER_OF_STUDY_RELATED_INSTANCES,
    NUMBER_OF_SERIES_RELATED_INSTANCES,
    // Group 0028
    SAMPLES_PER_PIXEL,
    PHOTOMETRIC_INTERPRETATION,
    PLANAR_CONFIGURATION,
    NUMBER_OF_FRAMES,
    FRAME_INCREMENT_POINTER,
    ROWS,
    COLUMNS,
    PIXEL_SPACING,
    BITS_ALLOCATED,
    BITS_STORED,
    HIGH_BIT,
    PIXEL_REPRESENTATION,
    PIXEL_PADDING_VALUE,
    PIXEL_PADDING_RANGE_LIMIT,
    BURNED_IN_ANNOTATION,
    WINDOW_CENTER,
    WINDOW_WIDTH,
    RESCALE_INTERCEPT,
    RESCALE_SLOPE,
    RESCALE_TYPE,
    VOILUT_FUNCTION,
    RED_PALETTE_COLOR_LOOKUP_TABLE_DESCRIPTOR,
    GREEN_PALETTE_COLOR_LOOKUP_TABLE_DESCRIPTOR,
    BLUE_PALETTE_COLOR_LOOKUP_TABLE_DESCRIPTOR,
    RED_PALETTE_COLOR_LOOKUP_TABLE_DATA,
    GREEN_PALETTE_COLOR_LOOKUP_TABLE_DATA,
    BLUE_PALETTE_COLOR_LOOKUP_TABLE_DATA,
    SEGMENTED_RED_PALETTE_COLOR_LOOKUP_TABLE_DATA,
    SEGMENTED_GREEN_PALETTE_COLOR_LOOKUP_TABLE_DATA,
    SEGMENTED_BLUE_PALETTE_COLOR_LOOKUP_TABLE_DATA,
    LOSSY_IMAGE_COMPRESSION,
    MODALITY_LUT_SEQUENCE,
    LUT_DESCRIPTOR,
    LUT_DATA,
    VOILUT_SEQUENCE,
    DATA_POINT_ROWS,
    DATA_POINT_COLUMNS,
    FRAME_VOILUT_SEQUENCE,
    PIXEL_VALUE_TRANSFORMATION_SEQUENCE,
    // Group 0040
    SCHEDULED_PROCEDURE_STEP_ID,
    PERFORMED_PROCEDURE_STEP_START_DATE,
    PERFORMED_PROCEDURE_STEP_START_TIME,
    REQUEST_ATTRIBUTES_SEQUENCE,
    REQUESTED_PROCEDURE_ID,
    RELATIONSHIP_TYPE,
    VERIFICATION_DATE_TIME,
    VALUE_TYPE,
    CONCEPT_NAME_CODE_SEQUENCE,
    VERIFYING_OBSERVER_SEQUENCE,
    TEXT_VALUE,
    CONCEPT_CODE_SEQUENCE,
    CURRENT_REQUESTED_PROCEDURE_EVIDENCE_SEQUENCE,
    COMPLETION_FLAG,
    VERIFICATION_FLAG,
    CONTENT_SEQUENCE,
    HL7_INSTANCE_IDENTIFIER,
    // Group 0042
    DOCUMENT_TITLE,
    ENCAPSULATED_DOCUMENT,
    MIME_TYPE_OF_ENCAPSULATED_DOCUMENT,
    ENCAPSULATED_DOCUMENT_LENGTH,
    // Group 0070
    CONTENT_LABEL,
    CONTENT_DESCRIPTION,
    PRESENTATION_CREATION_DATE,
    PRESENTATION_CREATION_TIME,
    CONTENT_CREATOR_NAME,
    BLENDING_SEQUENCE,
    // Group 0088
    ICON_IMAGE_SEQUENCE,
    // Group 0400
    MODIFIED_ATTRIBUTES_SEQUENCE,
    ORIGINAL_ATTRIBUTES_SEQUENCE,
    ATTRIBUTE_MODIFICATION_DATE_TIME,
    MODIFYING_SYSTEM,
    SOURCE_OF_PREVIOUS_VALUES,
    REASON_FOR_THE_ATTRIBUTE_MODIFICATION,
    // Group 2050
    PRESENTATION_LUT_SHAPE,
    // Group 3004
    DOSE_SUMMATION_TYPE,
    // Group 3006
    STRUCTURE_SET_LABEL,
    STRUCTURE_SET_DATE,
    STRUCTURE_SET_TIME,
    // Group 3008
    TREATMENT_DATE,
    TREATMENT_TIME,
    // Group 300A
    RT_PLAN_LABEL,
    RT_PLAN_DATE,
    RT_PLAN_TIME,
    // Group 3010
    USER_CONTENT_LABEL,
    USER_CONTENT_LONG_LABEL,
    // Group 5200
    SHARED_FUNCTIONAL_GROUPS_SEQUENCE,
    PER_FRAME_FUNCTIONAL_GROUPS_SEQUENCE,
    // Group 7FE0
    EXTENDED_OFFSET_TABLE,
    EXTENDED_OFFSET_TABLE_LENGTHS,
    ENCAPSULATED_PIXEL_DATA_VALUE_TOTAL_LENGTH,
    FLOAT_PIXEL_DATA,
    DOUBLE_FLOAT_PIXEL_DATA,
    PIXEL_DATA,
}

/// Starts an item of a sequence, or a fragment of encapsulated pixel data (`SPEC: PS3.5 §7.5`).
pub const ITEM: u32 = 0xfffe_e000;
/// Ends an item of undefined length.
pub const ITEM_DELIMITER: u32 = 0xfffe_e00d;
/// Ends a sequence of undefined length, or encapsulated pixel data.
pub const SEQUENCE_DELIMITER: u32 = 0xfffe_e0dd;
/// The private attribute in which searches match and return the labels of a study. It is never
/// read from an instance or written to one.
pub const STUDY_LABELS: u32 = 0x7071_1001;
/// The private attribute in which searches return the kinds of the open conflicts of a study.
pub const OPEN_CONFLICTS: u32 = 0x7071_1002;
/// The private attribute in which searches return when the first instance of a study arrived (RFC 3339).
pub const ARRIVAL: u32 = 0x7071_1003;
/// The Private Creator element that reserves the block of [`STUDY_LABELS`].
pub const STUDY_LABELS_CREATOR: u32 = 0x7071_0010;
/// The lowest tag of the group that contains the pixel data.
pub(crate) const PIXEL_GROUP: u32 = 0x7fe0_0000;

const fn from_dictionary(tag: Tag) -> u32 {
    join(tag.0, tag.1)
}

/// Builds a tag from its group number and its element number.
pub(crate) const fn join(group: u16, element: u16) -> u32 {
    (group as u32) << 16 | element as u32
}

/// Returns the group number and the element number of a tag.
pub(crate) fn split(tag: u32) -> (u16, u16) {
    let [a, b, c, d] = tag.to_be_bytes();
    (u16::from_be_bytes([a, b]), u16::from_be_bytes([c, d]))
}

/// Returns whether the tag is the length of a group, which describes the encoding and not the
/// content.
pub fn is_group_length(tag: u32) -> bool {
    tag & 0xffff == 0
}

/// Returns whether the tag holds integer or floating-point pixel data.
pub fn is_pixel_data(tag: u32) -> bool {
    matches!(tag, PIXEL_DATA | FLOAT_PIXEL_DATA | DOUBLE_FLOAT_PIXEL_DATA)
}

/// Returns whether the tag starts an item, or ends an item or a sequence. These tags never have a
/// VR.
pub fn is_delimiter(tag: u32) -> bool {
    matches!(tag, ITEM | ITEM_DELIMITER | SEQUENCE_DELIMITER)
}

/// Returns the VR that the dictionary defines for a tag, or `UN` if the tag is unknown.
pub fn vr_of(tag: u32) -> VrCode {
    let (group, element) = split(tag);
    if element == 0 {
        return *b"UL";
    }
    if group % 2 == 1 {
        return if element < 0x100 { *b"LO" } else { *b"UN" };
    }
    let known = StandardDataDictionary.by_tag(Tag(group, element));
    let vr = known.map_or("UN", |entry| entry.vr().relaxed().to_string());
    vr.as_bytes().first_chunk().copied().unwrap_or(*b"UN")
}

/// Returns whether the VR of an attribute is `US` or `SS` depending on Pixel Representation.
pub fn follows_pixel_representation(tag: u32) -> bool {
    let (group, element) = split(tag);
    let known = StandardDataDictionary.by_tag(Tag(group, element));
    known.is_some_and(|entry| entry.vr() == VirtualVr::Xs)
}

/// Returns the keyword of a standard attribute, such as `PatientName`.
pub fn keyword(tag: u32) -> Option<&'static str> {
    let (group, element) = split(tag);
    let entry = StandardDataDictionary.by_tag(Tag(group, element))?;
    Some(entry.alias)
}

/// Parses the keyword of any standard attribute, or a tag such as `00100010` or `(0010,0010)`.
pub fn parse(name: &str) -> Option<u32> {
    if !name.is_ascii() {
        return None;
    }
    StandardDataDictionary.parse_tag(name).map(from_dictionary)
}
