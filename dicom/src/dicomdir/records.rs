//! The directory record type of each SOP class, and the keys of each record type (`SPEC: PS3.3 §F.5`).

use crate::{
    excerpt::{Key, Value, Values},
    tags,
};

/// Whether a key stands in a record although the file lacks it.
#[derive(Debug, Clone, Copy)]
pub enum Need {
    /// Type 1: with this value. Writers of media make one up, for readers refuse a record without.
    Value(&'static str),
    /// Type 2: empty.
    Present,
    /// Types 1C and 3: not at all.
    IfThere,
}

/// A type of record.
#[derive(Debug)]
pub struct RecordType {
    /// Directory Record Type.
    pub name: &'static str,
    keys: &'static [&'static [(Key, Need)]],
}

const VERIFIED_AT: Key = key(tags::VERIFICATION_DATE_TIME);
const VERIFIERS: Key = sequence(tags::VERIFYING_OBSERVER_SEQUENCE, &[VERIFIED_AT]);
const RELATIONSHIP: Key = key(tags::RELATIONSHIP_TYPE);

const fn key(tag: u32) -> Key {
    Key { tag, inside: &[] }
}

const fn sequence(tag: u32, inside: &'static [Key]) -> Key {
    Key { tag, inside }
}

const fn always(tag: u32, value: &'static str) -> (Key, Need) {
    (key(tag), Need::Value(value))
}

const fn present(tag: u32) -> (Key, Need) {
    (key(tag), Need::Present)
}

const fn if_there(tag: u32) -> (Key, Need) {
    (key(tag), Need::IfThere)
}

const NO_DATE: &str = "19000101";
const NO_TIME: &str = "000000";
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
/// Content Sequence: relationship, value type, concept, text and code of each item at the top.
const CONTENT: Key = sequence(
    tags::CONTENT_SEQUENCE,
    &[RELATIONSHIP, key(tags::VALUE_TYPE), CONCEPT, key(tags::TEXT_VALUE), sequence(tags::CONCEPT_CODE_SEQUENCE, CODE)],
);
const REFERENCE: &[Key] = &[key(tags::REFERENCED_SOP_CLASS_UID), key(tags::REFERENCED_SOP_INSTANCE_UID)];
const SERIES_SHOWN: Key = sequence(
    tags::REFERENCED_SERIES_SEQUENCE,
    &[sequence(tags::REFERENCED_IMAGE_SEQUENCE, REFERENCE), key(tags::SERIES_INSTANCE_UID)],
);

type Keys = &'static [(Key, Need)];
const NUMBER: Keys = &[always(tags::INSTANCE_NUMBER, "0")];
const MADE: Keys = &[always(tags::CONTENT_DATE, NO_DATE), always(tags::CONTENT_TIME, NO_TIME)];
const DESCRIBED: Keys = &[present(tags::CONTENT_DESCRIPTION), present(tags::CONTENT_CREATOR_NAME)];
const LABEL: Keys = &[always(tags::CONTENT_LABEL, UNKNOWN)];
const TITLED: Keys = &[(CONCEPT, Need::Present), (CONTENT, Need::IfThere)];
const IDENTIFIED: &[Keys] = &[NUMBER, MADE, LABEL, DESCRIBED];

pub const PATIENT: RecordType = RecordType {
    name: "PATIENT",
    keys: &[&[
        present(tags::PATIENT_NAME),
        always(tags::PATIENT_ID, UNKNOWN),
        if_there(tags::ISSUER_OF_PATIENT_ID),
        if_there(tags::PATIENT_BIRTH_DATE),
        if_there(tags::PATIENT_SEX),
    ]],
};
pub const STUDY: RecordType = RecordType {
    name: "STUDY",
    keys: &[&[
        always(tags::STUDY_DATE, NO_DATE),
        always(tags::STUDY_TIME, NO_TIME),
        present(tags::ACCESSION_NUMBER),
        present(tags::STUDY_DESCRIPTION),
        present(tags::STUDY_INSTANCE_UID),
        always(tags::STUDY_ID, UNKNOWN),
    ]],
};
pub const SERIES: RecordType = RecordType {
    name: "SERIES",
    keys: &[&[
        always(tags::MODALITY, "OT"),
        if_there(tags::SERIES_DESCRIPTION),
        present(tags::SERIES_INSTANCE_UID),
        always(tags::SERIES_NUMBER, "0"),
    ]],
};

/// All that is not named below. Rows and Columns are what the profiles for DVD and USB add (`SPEC: PS3.11 §H.3.3.1`).
const IMAGE: RecordType = RecordType {
    name: "IMAGE",
    keys: &[
        NUMBER,
        &[if_there(tags::IMAGE_TYPE), if_there(tags::NUMBER_OF_FRAMES), if_there(tags::ROWS), if_there(tags::COLUMNS)],
    ],
};

/// What the UIDs of storage classes begin with.
const STORAGE: &str = "1.2.840.10008.5.1.4.";
/// By the rest of the UID; one that ends with a dot stands for all that begin so. The first row that fits counts.
const KINDS: &[(&[&str], RecordType)] = &[
    (&["1.1.88.59"], RecordType { name: "KEY OBJECT DOC", keys: &[NUMBER, MADE, TITLED] }),
    (
        &["1.1.88.", "1.1.78.6", "1.1.79.1"],
        RecordType {
            name: "SR DOCUMENT",
            keys: &[
                NUMBER,
                MADE,
                TITLED,
                &[
                    (VERIFIED_AT, Need::IfThere),
                    always(tags::COMPLETION_FLAG, "PARTIAL"),
                    always(tags::VERIFICATION_FLAG, "UNVERIFIED"),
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
                DESCRIBED,
                &[
                    (SERIES_SHOWN, Need::IfThere),
                    always(tags::PRESENTATION_CREATION_DATE, NO_DATE),
                    always(tags::PRESENTATION_CREATION_TIME, NO_TIME),
                    (sequence(tags::BLENDING_SEQUENCE, &[SERIES_SHOWN, key(tags::STUDY_INSTANCE_UID)]), Need::IfThere),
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
                    present(tags::CONTENT_DATE),
                    present(tags::CONTENT_TIME),
                    (CONCEPT, Need::Present),
                    if_there(tags::HL7_INSTANCE_IDENTIFIER),
                    present(tags::DOCUMENT_TITLE),
                    always(tags::MIME_TYPE_OF_ENCAPSULATED_DOCUMENT, "application/octet-stream"),
                ],
            ],
        },
    ),
    (&["1.1.9."], RecordType { name: "WAVEFORM", keys: &[NUMBER, MADE] }),
    (&["1.1.481.1", "1.1.481.23", "1.1.481.24"], IMAGE),
    (&["1.1.481.2"], RecordType { name: "RT DOSE", keys: &[NUMBER, &[always(tags::DOSE_SUMMATION_TYPE, "PLAN")]] }),
    (
        &["1.1.481.3"],
        RecordType {
            name: "RT STRUCTURE SET",
            keys: &[
                NUMBER,
                &[
                    always(tags::STRUCTURE_SET_LABEL, UNKNOWN),
                    present(tags::STRUCTURE_SET_DATE),
                    present(tags::STRUCTURE_SET_TIME),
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
                &[always(tags::RT_PLAN_LABEL, UNKNOWN), present(tags::RT_PLAN_DATE), present(tags::RT_PLAN_TIME)],
            ],
        },
    ),
    (
        &["1.1.481.4", "1.1.481.6", "1.1.481.7", "1.1.481.9"],
        RecordType {
            name: "RT TREAT RECORD",
            keys: &[NUMBER, &[present(tags::TREATMENT_DATE), present(tags::TREATMENT_TIME)]],
        },
    ),
    (
        &["1.1.481."],
        RecordType {
            name: "RADIOTHERAPY",
            keys: &[NUMBER, DESCRIBED, &[if_there(tags::USER_CONTENT_LABEL), if_there(tags::USER_CONTENT_LONG_LABEL)]],
        },
    ),
    (&["34.7", "34.10"], RecordType { name: "PLAN", keys: &[] }),
    (
        &["1.1.4.2"],
        RecordType {
            name: "SPECTROSCOPY",
            keys: &[
                NUMBER,
                MADE,
                &[
                    always(tags::IMAGE_TYPE, "ORIGINAL\\PRIMARY"),
                    always(tags::NUMBER_OF_FRAMES, "1"),
                    always(tags::ROWS, "1"),
                    always(tags::COLUMNS, "1"),
                    always(tags::DATA_POINT_ROWS, "1"),
                    always(tags::DATA_POINT_COLUMNS, "1"),
                ],
            ],
        },
    ),
    (&["1.1.66", "1.1.200.2", "1.1.200.8"], RecordType { name: "RAW DATA", keys: &[NUMBER, MADE] }),
    (&["1.1.66.1", "1.1.66.3"], RecordType { name: "REGISTRATION", keys: IDENTIFIED }),
    (&["1.1.66.2"], RecordType { name: "FIDUCIAL", keys: IDENTIFIED }),
    (&["1.1.66.5"], RecordType { name: "SURFACE", keys: IDENTIFIED }),
    (&["1.1.66.6"], RecordType { name: "TRACT", keys: IDENTIFIED }),
    (&["1.1.67"], RecordType { name: "VALUE MAP", keys: IDENTIFIED }),
    (&["1.1.78.", "1.1.80.1"], RecordType { name: "MEASUREMENT", keys: IDENTIFIED }),
    (&["1.1.91.1"], RecordType { name: "ANNOTATION", keys: IDENTIFIED }),
    (&["1.1.77.1.5.3"], RecordType { name: "STEREOMETRIC", keys: &[NUMBER, LABEL, DESCRIBED] }),
    (&["1.1.68."], RecordType { name: "SURFACE SCAN", keys: &[MADE] }),
    (
        &["1.1.90.1"],
        RecordType {
            name: "ASSESSMENT",
            keys: &[NUMBER, &[always(tags::INSTANCE_CREATION_DATE, NO_DATE), present(tags::INSTANCE_CREATION_TIME)]],
        },
    ),
];

impl RecordType {
    /// The record of an object of this SOP class.
    pub fn of(class: &str) -> &'static Self {
        let rest = class.strip_prefix(STORAGE).unwrap_or_default();
        let fits = |known: &&str| if known.ends_with('.') { rest.starts_with(known) } else { rest == *known };
        KINDS.iter().find(|(classes, _)| classes.iter().any(fits)).map_or(&IMAGE, |(_, kind)| kind)
    }

    /// Its keys.
    pub(super) fn keys(&self) -> impl Iterator<Item = &'static (Key, Need)> {
        self.keys.iter().copied().flatten()
    }

    /// Whether a key of it is a sequence, which may be long.
    pub fn has_sequences(&self) -> bool {
        self.keys().any(|(key, _)| &key.vr() == b"SQ")
    }

    /// What is to be read of a file for this record, and those above it.
    pub fn wanted(&self) -> Vec<Key> {
        let all = [&PATIENT, &STUDY, &SERIES, self].into_iter().flat_map(Self::keys).map(|(key, _)| *key);
        all.map(|key| if key.tag == VERIFIED_AT.tag { VERIFIERS } else { key }).collect()
    }
}

/// Makes of what a report says what its record says: the last verification, and of its content only what modifies the title.
pub fn condense(values: &mut Values) {
    let text = |item: &Values, key: Key| match item.get(&key.tag) {
        Some(Value::Text(text)) => Some(text.clone()),
        Some(Value::Items(_)) | None => None,
    };
    if let Some(Value::Items(verifiers)) = values.remove(&VERIFIERS.tag) {
        let last = verifiers.iter().filter_map(|verifier| text(verifier, VERIFIED_AT)).max();
        values.extend(last.map(|time| (VERIFIED_AT.tag, Value::Text(time))));
    }
    if let Some(Value::Items(mut content)) = values.remove(&CONTENT.tag) {
        content.retain(|item| text(item, RELATIONSHIP).as_deref() == Some("HAS CONCEPT MOD"));
        values.extend((!content.is_empty()).then_some((CONTENT.tag, Value::Items(content))));
    }
}
