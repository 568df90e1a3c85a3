//! Which directory record an object gets, and which keys it has (`SPEC: PS3.3 §F.5`).

use pacsvault_dicom::excerpt::{Key, Value, Values};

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
pub struct Kind {
    /// Directory Record Type.
    pub name: &'static str,
    keys: &'static [&'static [(Key, Need)]],
}

pub const CLASS: Key = key(0x0008_0016, "UI");
pub const INSTANCE: Key = key(0x0008_0018, "UI");
pub const PATIENT_NAME: u32 = 0x0010_0010;
pub const PATIENT_ID: u32 = 0x0010_0020;
pub const ISSUER: u32 = 0x0010_0021;
const VERIFIED_AT: Key = key(0x0040_a030, "DT");
const VERIFIERS: Key = sequence(0x0040_a073, &[VERIFIED_AT]);
const RELATIONSHIP: Key = key(0x0040_a010, "CS");

const fn key(tag: u32, vr: &'static str) -> Key {
    Key { tag, vr, inside: &[] }
}

const fn sequence(tag: u32, inside: &'static [Key]) -> Key {
    Key { tag, vr: "SQ", inside }
}

const fn always(tag: u32, vr: &'static str, value: &'static str) -> (Key, Need) {
    (key(tag, vr), Need::Value(value))
}

const fn present(tag: u32, vr: &'static str) -> (Key, Need) {
    (key(tag, vr), Need::Present)
}

const fn if_there(tag: u32, vr: &'static str) -> (Key, Need) {
    (key(tag, vr), Need::IfThere)
}

const NO_DATE: &str = "19000101";
const NO_TIME: &str = "000000";
const UNKNOWN: &str = "UNKNOWN";

/// Value, scheme, its version, meaning, long value and URN of a code.
const CODE: &[Key] = &[
    key(0x0008_0100, "SH"),
    key(0x0008_0102, "SH"),
    key(0x0008_0103, "SH"),
    key(0x0008_0104, "LO"),
    key(0x0008_0119, "UC"),
    key(0x0008_0120, "UR"),
];
const CONCEPT: Key = sequence(0x0040_a043, CODE);
/// Content Sequence: relationship, value type, concept, text and code of each item at the top.
const CONTENT: Key = sequence(
    0x0040_a730,
    &[RELATIONSHIP, key(0x0040_a040, "CS"), CONCEPT, key(0x0040_a160, "UT"), sequence(0x0040_a168, CODE)],
);
const REFERENCE: &[Key] = &[key(0x0008_1150, "UI"), key(0x0008_1155, "UI")];
const SERIES_SHOWN: Key = sequence(0x0008_1115, &[sequence(0x0008_1140, REFERENCE), key(0x0020_000e, "UI")]);

type Keys = &'static [(Key, Need)];
/// Instance Number.
const NUMBER: Keys = &[always(0x0020_0013, "IS", "0")];
/// Content Date and Time.
const MADE: Keys = &[always(0x0008_0023, "DA", NO_DATE), always(0x0008_0033, "TM", NO_TIME)];
/// Content Description and Creator's Name; Content Label.
const DESCRIBED: Keys = &[present(0x0070_0081, "LO"), present(0x0070_0084, "PN")];
const LABEL: Keys = &[always(0x0070_0080, "CS", UNKNOWN)];
const TITLED: Keys = &[(CONCEPT, Need::Present), (CONTENT, Need::IfThere)];
const IDENTIFIED: &[Keys] = &[NUMBER, MADE, LABEL, DESCRIBED];

/// Name, ID, issuer, date of birth, sex.
pub const PATIENT: Kind = Kind {
    name: "PATIENT",
    keys: &[&[
        present(PATIENT_NAME, "PN"),
        always(PATIENT_ID, "LO", UNKNOWN),
        if_there(ISSUER, "LO"),
        if_there(0x0010_0030, "DA"),
        if_there(0x0010_0040, "CS"),
    ]],
};
/// Date, time, accession number, description, UID, ID.
pub const STUDY: Kind = Kind {
    name: "STUDY",
    keys: &[&[
        always(0x0008_0020, "DA", NO_DATE),
        always(0x0008_0030, "TM", NO_TIME),
        present(0x0008_0050, "SH"),
        present(0x0008_1030, "LO"),
        present(STUDY_UID, "UI"),
        always(0x0020_0010, "SH", UNKNOWN),
    ]],
};
pub const STUDY_UID: u32 = 0x0020_000d;
/// Modality, description, UID, number.
pub const SERIES: Kind = Kind {
    name: "SERIES",
    keys: &[&[
        always(0x0008_0060, "CS", "OT"),
        if_there(0x0008_103e, "LO"),
        present(SERIES_UID, "UI"),
        always(0x0020_0011, "IS", "0"),
    ]],
};
pub const SERIES_UID: u32 = 0x0020_000e;

/// All that is not named below. Rows and Columns are what the profiles for DVD and USB add (`SPEC: PS3.11 §H.3.3.1`).
const IMAGE: Kind = Kind {
    name: "IMAGE",
    keys: &[
        NUMBER,
        &[
            if_there(0x0008_0008, "CS"),
            if_there(0x0028_0008, "IS"),
            if_there(0x0028_0010, "US"),
            if_there(0x0028_0011, "US"),
        ],
    ],
};

/// What the UIDs of storage classes begin with.
const STORAGE: &str = "1.2.840.10008.5.1.4.";
/// By the rest of the UID; one that ends with a dot stands for all that begin so. The first row that fits counts.
const KINDS: &[(&[&str], Kind)] = &[
    (&["1.1.88.59"], Kind { name: "KEY OBJECT DOC", keys: &[NUMBER, MADE, TITLED] }),
    (
        &["1.1.88.", "1.1.78.6", "1.1.79.1"],
        Kind {
            name: "SR DOCUMENT",
            keys: &[
                NUMBER,
                MADE,
                TITLED,
                &[
                    (VERIFIED_AT, Need::IfThere),
                    always(0x0040_a491, "CS", "PARTIAL"),
                    always(0x0040_a493, "CS", "UNVERIFIED"),
                ],
            ],
        },
    ),
    (
        &["1.1.11.", "1.1.131"],
        Kind {
            name: "PRESENTATION",
            keys: &[
                NUMBER,
                LABEL,
                DESCRIBED,
                &[
                    (SERIES_SHOWN, Need::IfThere),
                    always(0x0070_0082, "DA", NO_DATE),
                    always(0x0070_0083, "TM", NO_TIME),
                    (sequence(0x0070_0402, &[SERIES_SHOWN, key(STUDY_UID, "UI")]), Need::IfThere),
                ],
            ],
        },
    ),
    (
        &["1.1.104."],
        Kind {
            name: "ENCAP DOC",
            keys: &[
                NUMBER,
                &[
                    present(0x0008_0023, "DA"),
                    present(0x0008_0033, "TM"),
                    (CONCEPT, Need::Present),
                    if_there(0x0040_e001, "ST"),
                    present(0x0042_0010, "ST"),
                    always(0x0042_0012, "LO", "application/octet-stream"),
                ],
            ],
        },
    ),
    (&["1.1.9."], Kind { name: "WAVEFORM", keys: &[NUMBER, MADE] }),
    (&["1.1.481.1", "1.1.481.23", "1.1.481.24"], IMAGE),
    (&["1.1.481.2"], Kind { name: "RT DOSE", keys: &[NUMBER, &[always(0x3004_000a, "CS", "PLAN")]] }),
    (
        &["1.1.481.3"],
        Kind {
            name: "RT STRUCTURE SET",
            keys: &[
                NUMBER,
                &[always(0x3006_0002, "SH", UNKNOWN), present(0x3006_0008, "DA"), present(0x3006_0009, "TM")],
            ],
        },
    ),
    (
        &["1.1.481.5", "1.1.481.8"],
        Kind {
            name: "RT PLAN",
            keys: &[
                NUMBER,
                &[always(0x300a_0002, "SH", UNKNOWN), present(0x300a_0006, "DA"), present(0x300a_0007, "TM")],
            ],
        },
    ),
    (
        &["1.1.481.4", "1.1.481.6", "1.1.481.7", "1.1.481.9"],
        Kind { name: "RT TREAT RECORD", keys: &[NUMBER, &[present(0x3008_0250, "DA"), present(0x3008_0251, "TM")]] },
    ),
    (
        &["1.1.481."],
        Kind {
            name: "RADIOTHERAPY",
            keys: &[NUMBER, DESCRIBED, &[if_there(0x3010_0033, "SH"), if_there(0x3010_0034, "LO")]],
        },
    ),
    (&["34.7", "34.10"], Kind { name: "PLAN", keys: &[] }),
    (
        &["1.1.4.2"],
        Kind {
            name: "SPECTROSCOPY",
            keys: &[
                NUMBER,
                MADE,
                &[
                    always(0x0008_0008, "CS", "ORIGINAL\\PRIMARY"),
                    always(0x0028_0008, "IS", "1"),
                    always(0x0028_0010, "US", "1"),
                    always(0x0028_0011, "US", "1"),
                    always(0x0028_9001, "UL", "1"),
                    always(0x0028_9002, "UL", "1"),
                ],
            ],
        },
    ),
    (&["1.1.66", "1.1.200.2", "1.1.200.8"], Kind { name: "RAW DATA", keys: &[NUMBER, MADE] }),
    (&["1.1.66.1", "1.1.66.3"], Kind { name: "REGISTRATION", keys: IDENTIFIED }),
    (&["1.1.66.2"], Kind { name: "FIDUCIAL", keys: IDENTIFIED }),
    (&["1.1.66.5"], Kind { name: "SURFACE", keys: IDENTIFIED }),
    (&["1.1.66.6"], Kind { name: "TRACT", keys: IDENTIFIED }),
    (&["1.1.67"], Kind { name: "VALUE MAP", keys: IDENTIFIED }),
    (&["1.1.78.", "1.1.80.1"], Kind { name: "MEASUREMENT", keys: IDENTIFIED }),
    (&["1.1.91.1"], Kind { name: "ANNOTATION", keys: IDENTIFIED }),
    (&["1.1.77.1.5.3"], Kind { name: "STEREOMETRIC", keys: &[NUMBER, LABEL, DESCRIBED] }),
    (&["1.1.68."], Kind { name: "SURFACE SCAN", keys: &[MADE] }),
    (
        &["1.1.90.1"],
        Kind { name: "ASSESSMENT", keys: &[NUMBER, &[always(0x0008_0012, "DA", NO_DATE), present(0x0008_0013, "TM")]] },
    ),
];

impl Kind {
    /// The record of an object of this SOP class.
    pub fn of(class: &str) -> &'static Self {
        let rest = class.strip_prefix(STORAGE).unwrap_or_default();
        let fits = |known: &&str| if known.ends_with('.') { rest.starts_with(known) } else { rest == *known };
        KINDS.iter().find(|(classes, _)| classes.iter().any(fits)).map_or(&IMAGE, |(_, kind)| kind)
    }

    /// Its keys.
    pub fn keys(&self) -> impl Iterator<Item = &'static (Key, Need)> {
        self.keys.iter().copied().flatten()
    }

    /// Whether a key of it is a sequence, which may be long.
    pub fn has_sequences(&self) -> bool {
        self.keys().any(|(key, _)| key.vr == "SQ")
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
