//! The directory record type of each SOP class, and the keys of each record type
//! (`SPEC: PS3.3 §F.5`). A key is an attribute that a record copies from the instance.

use crate::{
    selected_attributes::{Key, Value, Values},
    tags,
};

/// Determines how a record represents a key that the instance lacks.
#[derive(Debug, Clone, Copy)]
pub enum Requirement {
    /// Type 1: the record contains this placeholder, because readers reject a record without a
    /// value.
    Required(&'static str),
    /// Type 2: the record contains the key with an empty value.
    RequiredOrEmpty,
    /// Types 1C and 3: the record omits the key.
    Optional,
}

/// A directory record type and its keys.
#[derive(Debug)]
pub struct RecordType {
    /// The value of Directory Record Type.
    pub name: &'static str,
    keys: &'static [&'static [(Key, Requirement)]],
}

const VERIFIED_AT: Key = key(tags::VERIFICATION_DATE_TIME);
const VERIFIERS: Key = sequence(tags::VERIFYING_OBSERVER_SEQUENCE, &[VERIFIED_AT]);
const RELATIONSHIP: Key = key(tags::RELATIONSHIP_TYPE);

const fn key(tag: u32) -> Key {
    Key {
        tag,
        item_keys: &[],
    }
}

const fn sequence(tag: u32, item_keys: &'static [Key]) -> Key {
    Key { tag, item_keys }
}

const fn required(tag: u32, value: &'static str) -> (Key, Requirement) {
    (key(tag), Requirement::Required(value))
}

const fn required_or_empty(tag: u32) -> (Key, Requirement) {
    (key(tag), Requirement::RequiredOrEmpty)
}

const fn optional(tag: u32) -> (Key, Requirement) {
    (key(tag), Requirement::Optional)
}

const PLACEHOLDER_DATE: &str = "19000101";
const PLACEHOLDER_TIME: &str = "000000";
const UNKNOWN: &str = "UNKNOWN";

const CODE: &[Key] = &[
    key(tags::CODE_VALUE),
    key(tags::CODING_SCHEME_DESIGNATOR),
    key(tags::CODING_SCHEME_VERSION),
    key(tags::CODE_MEANING),
    key(tags::LONG_CODE_VALUE),
    key(tags::URN_CODE_VALUE),
];
const CONCEPT: Key = sequence(tags::CONCEPT_NAME_CODE_SEQUENCE, CODE);
/// The top-level items of Content Sequence, each with its relationship, value type, concept name,
/// text and code.
const CONTENT: Key = sequence(
    tags::CONTENT_SEQUENCE,
    &[
        RELATIONSHIP,
        key(tags::VALUE_TYPE),
        CONCEPT,
        key(tags::TEXT_VALUE),
        sequence(tags::CONCEPT_CODE_SEQUENCE, CODE),
    ],
);
const REFERENCE: &[Key] = &[
    key(tags::REFERENCED_SOP_CLASS_UID),
    key(tags::REFERENCED_SOP_INSTANCE_UID),
];
const REFERENCED_SERIES: Key = sequence(
    tags::REFERENCED_SERIES_SEQUENCE,
    &[
        sequence(tags::REFERENCED_IMAGE_SEQUENCE, REFERENCE),
        key(tags::SERIES_INSTANCE_UID),
    ],
);

type Keys = &'static [(Key, Requirement)];
const NUMBER: Keys = &[required(tags::INSTANCE_NUMBER, "0")];
const CONTENT_TIMESTAMP: Keys = &[
    required(tags::CONTENT_DATE, PLACEHOLDER_DATE),
    required(tags::CONTENT_TIME, PLACEHOLDER_TIME),
];
const DESCRIPTION: Keys = &[
    required_or_empty(tags::CONTENT_DESCRIPTION),
    required_or_empty(tags::CONTENT_CREATOR_NAME),
];
const LABEL: Keys = &[required(tags::CONTENT_LABEL, UNKNOWN)];
const TITLE: Keys = &[
    (CONCEPT, Requirement::RequiredOrEmpty),
    (CONTENT, Requirement::Optional),
];
const CONTENT_IDENTIFICATION: &[Keys] = &[NUMBER, CONTENT_TIMESTAMP, LABEL, DESCRIPTION];

pub const PATIENT: RecordType = RecordType {
    name: "PATIENT",
    keys: &[&[
        required_or_empty(tags::PATIENT_NAME),
        required(tags::PATIENT_ID, UNKNOWN),
        optional(tags::ISSUER_OF_PATIENT_ID),
        optional(tags::PATIENT_BIRTH_DATE),
        optional(tags::PATIENT_SEX),
    ]],
};
pub const STUDY: RecordType = RecordType {
    name: "STUDY",
    keys: &[&[
        required(tags::STUDY_DATE, PLACEHOLDER_DATE),
        required(tags::STUDY_TIME, PLACEHOLDER_TIME),
        required_or_empty(tags::ACCESSION_NUMBER),
        required_or_empty(tags::STUDY_DESCRIPTION),
        required_or_empty(tags::STUDY_INSTANCE_UID),
        required(tags::STUDY_ID, UNKNOWN),
    ]],
};
pub const SERIES: RecordType = RecordType {
    name: "SERIES",
    keys: &[&[
        required(tags::MODALITY, "OT"),
        optional(tags::SERIES_DESCRIPTION),
        required_or_empty(tags::SERIES_INSTANCE_UID),
        required(tags::SERIES_NUMBER, "0"),
    ]],
};

/// The record type of every SOP class that has no more specific one. The DVD and USB profiles
/// additionally require Rows and Columns (`SPEC: PS3.11 §H.3.3.1`).
const IMAGE: RecordType = RecordType {
    name: "IMAGE",
    keys: &[
        NUMBER,
        &[
            optional(tags::IMAGE_TYPE),
            optional(tags::NUMBER_OF_FRAMES),
            optional(tags::ROWS),
            optional(tags::COLUMNS),
        ],
    ],
};

/// The common prefix of the storage SOP Class UIDs.
const STORAGE_UID_PREFIX: &str = "1.2.840.10008.5.1.4.";
/// The record types, each with patterns for the part of the SOP Class UID after
/// `STORAGE_UID_PREFIX`. A pattern that ends with a period matches as a prefix. The first matching
/// row applies.
const RECORD_TYPES: &[(&[&str], RecordType)] = &[
    (
        &["1.1.88.59"],
        RecordType {
            name: "KEY OBJECT DOC",
            keys: &[NUMBER, CONTENT_TIMESTAMP, TITLE],
        },
    ),
    (
        &["1.1.88.", "1.1.78.6", "1.1.79.1"],
        RecordType {
            name: "SR DOCUMENT",
            keys: &[
                NUMBER,
                CONTENT_TIMESTAMP,
                TITLE,
                &[
                    (VERIFIED_AT, Requirement::Optional),
                    required(tags::COMPLETION_FLAG, "PARTIAL"),
                    required(tags::VERIFICATION_FLAG, "UNVERIFIED"),
                ],
            ],
        },
    ),
    (
        &["1.1.11.", "1.1.131"],
        RecordType {
            name: "PRESENTATION",
            keys: &[
                NUMBER,
                LABEL,
                DESCRIPTION,
                &[
                    (REFERENCED_SERIES, Requirement::Optional),
                    required(tags::PRESENTATION_CREATION_DATE, PLACEHOLDER_DATE),
                    required(tags::PRESENTATION_CREATION_TIME, PLACEHOLDER_TIME),
                    (
                        sequence(
                            tags::BLENDING_SEQUENCE,
                            &[REFERENCED_SERIES, key(tags::STUDY_INSTANCE_UID)],
                        ),
                        Requirement::Optional,
                    ),
                ],
            ],
        },
    ),
    (
        &["1.1.104."],
        RecordType {
            name: "ENCAP DOC",
            keys: &[
                NUMBER,
                &[
                    required_or_empty(tags::CONTENT_DATE),
                    required_or_empty(tags::CONTENT_TIME),
                    (CONCEPT, Requirement::RequiredOrEmpty),
                    optional(tags::HL7_INSTANCE_IDENTIFIER),
                    required_or_empty(tags::DOCUMENT_TITLE),
                    required(
                        tags::MIME_TYPE_OF_ENCAPSULATED_DOCUMENT,
                        "application/octet-stream",
                    ),
                ],
            ],
        },
    ),
    (
        &["1.1.9."],
        RecordType {
            name: "WAVEFORM",
            keys: &[NUMBER, CONTENT_TIMESTAMP],
        },
    ),
    (&["1.1.481.1", "1.1.481.23", "1.1.481.24"], IMAGE),
    (
        &["1.1.481.2"],
        RecordType {
            name: "RT DOSE",
            keys: &[NUMBER, &[required(tags::DOSE_SUMMATION_TYPE, "PLAN")]],
        },
    ),
    (
        &["1.1.481.3"],
        RecordType {
            name: "RT STRUCTURE SET",
            keys: &[
                NUMBER,
                &[
                    required(tags::STRUCTURE_SET_LABEL, UNKNOWN),
                    required_or_empty(tags::STRUCTURE_SET_DATE),
                    required_or_empty(tags::STRUCTURE_SET_TIME),
                ],
            ],
        },
    ),
    (
        &["1.1.481.5", "1.1.481.8"],
        RecordType {
            name: "RT PLAN",
            keys: &[
                NUMBER,
                &[
                    required(tags::RT_PLAN_LABEL, UNKNOWN),
                    required_or_empty(tags::RT_PLAN_DATE),
                    required_or_empty(tags::RT_PLAN_TIME),
                ],
            ],
        },
    ),
    (
        &["1.1.481.4", "1.1.481.6", "1.1.481.7", "1.1.481.9"],
        RecordType {
            name: "RT TREAT RECORD",
            keys: &[
                NUMBER,
                &[
                    required_or_empty(tags::TREATMENT_DATE),
                    required_or_empty(tags::TREATMENT_TIME),
                ],
            ],
        },
    ),
    (
        &["1.1.481."],
        RecordType {
            name: "RADIOTHERAPY",
            keys: &[
                NUMBER,
                DESCRIPTION,
                &[
                    optional(tags::USER_CONTENT_LABEL),
                    optional(tags::USER_CONTENT_LONG_LABEL),
                ],
            ],
        },
    ),
    (
        &["34.7", "34.10"],
        RecordType {
            name: "PLAN",
            keys: &[],
        },
    ),
    (
        &["1.1.4.2"],
        RecordType {
            name: "SPECTROSCOPY",
            keys: &[
                NUMBER,
                CONTENT_TIMESTAMP,
                &[
                    required(tags::IMAGE_TYPE, "ORIGINAL\\PRIMARY"),
                    required(tags::NUMBER_OF_FRAMES, "1"),
                    required(tags::ROWS, "1"),
                    required(tags::COLUMNS, "1"),
                    required(tags::DATA_POINT_ROWS, "1"),
                    required(tags::DATA_POINT_COLUMNS, "1"),
                ],
            ],
        },
    ),
    (
        &["1.1.66", "1.1.200.2", "1.1.200.8"],
        RecordType {
            name: "RAW DATA",
            keys: &[NUMBER, CONTENT_TIMESTAMP],
        },
    ),
    (
        &["1.1.66.1", "1.1.66.3"],
        RecordType {
            name: "REGISTRATION",
            keys: CONTENT_IDENTIFICATION,
        },
    ),
    (
        &["1.1.66.2"],
        RecordType {
            name: "FIDUCIAL",
            keys: CONTENT_IDENTIFICATION,
        },
    ),
    (
        &["1.1.66.5"],
        RecordType {
            name: "SURFACE",
            keys: CONTENT_IDENTIFICATION,
        },
    ),
    (
        &["1.1.66.6"],
        RecordType {
            name: "TRACT",
            keys: CONTENT_IDENTIFICATION,
        },
    ),
    (
        &["1.1.67"],
        RecordType {
            name: "VALUE MAP",
            keys: CONTENT_IDENTIFICATION,
        },
    ),
    (
        &["1.1.78.", "1.1.80.1"],
        RecordType {
            name: "MEASUREMENT",
            keys: CONTENT_IDENTIFICATION,
        },
    ),
    (
        &["1.1.91.1"],
        RecordType {
            name: "ANNOTATION",
            keys: CONTENT_IDENTIFICATION,
        },
    ),
    (
        &["1.1.77.1.5.3"],
        RecordType {
            name: "STEREOMETRIC",
            keys: &[NUMBER, LABEL, DESCRIPTION],
        },
    ),
    (
        &["1.1.68."],
        RecordType {
            name: "SURFACE SCAN",
            keys: &[CONTENT_TIMESTAMP],
        },
    ),
    (
        &["1.1.90.1"],
        RecordType {
            name: "ASSESSMENT",
            keys: &[
                NUMBER,
                &[
                    required(tags::INSTANCE_CREATION_DATE, PLACEHOLDER_DATE),
                    required_or_empty(tags::INSTANCE_CREATION_TIME),
                ],
            ],
        },
    ),
];

impl RecordType {
    /// Returns the record type for instances of a SOP class.
    pub fn for_sop_class(class: &str) -> &'static Self {
        let suffix = class.strip_prefix(STORAGE_UID_PREFIX).unwrap_or_default();
        let is_match = |pattern: &&str| {
            if pattern.ends_with('.') {
                suffix.starts_with(pattern)
            } else {
                suffix == *pattern
            }
        };
        RECORD_TYPES
            .iter()
            .find(|(classes, _)| classes.iter().any(is_match))
            .map_or(&IMAGE, |(_, record_type)| record_type)
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &'static (Key, Requirement)> {
        self.keys.iter().copied().flatten()
    }

    /// Returns whether any key is a sequence, which can make the record large.
    pub fn has_sequences(&self) -> bool {
        self.keys().any(|(key, _)| &key.vr() == b"SQ")
    }

    /// Returns the attributes that must be read from an instance to build this record and its
    /// patient, study and series records.
    pub fn keys_to_read(&self) -> Vec<Key> {
        let keys = [&PATIENT, &STUDY, &SERIES, self]
            .into_iter()
            .flat_map(Self::keys)
            .map(|(key, _)| *key);
        keys.map(|key| {
            if key.tag == VERIFIED_AT.tag {
                VERIFIERS
            } else {
                key
            }
        })
        .collect()
    }
}

/// Reduces the attributes of a structured report to those of its directory record: the latest
/// verification time, and only the content items that modify the document title.
pub fn condense_report(values: &mut Values) {
    let text = |item: &Values, key: Key| match item.get(&key.tag) {
        Some(Value::Text(text)) => Some(text.clone()),
        Some(Value::Items(_)) | None => None,
    };
    if let Some(Value::Items(verifiers)) = values.remove(&VERIFIERS.tag) {
        let latest = verifiers
            .iter()
            .filter_map(|verifier| text(verifier, VERIFIED_AT))
            .max();
        values.extend(latest.map(|time| (VERIFIED_AT.tag, Value::Text(time))));
    }
    if let Some(Value::Items(mut content)) = values.remove(&CONTENT.tag) {
        content.retain(|item| text(item, RELATIONSHIP).as_deref() == Some("HAS CONCEPT MOD"));
        values.extend((!content.is_empty()).then_some((CONTENT.tag, Value::Items(content))));
    }
}
