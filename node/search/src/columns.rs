//! Tables of the search database: which attribute is in which column.
//!
//! | table | a row is | further columns |
//! |---|---|---|
//! | `about` | what the file holds, by name | – |
//! | `study` | one patient's images in one study | `tenant`; `moment`: date and time |
//! | `series` | a series of these | `study`; `place`: its number |
//! | `word` | a text of a study, of the `kind` that [`WORDS`] says; of a name, one of its groups, folded | `moment` and `study` of the study |
//!
//! What is unknown is an empty text. Dates and times have digits alone, and a time perhaps a fraction. Texts are in `word`, too, so that a
//! search for a part of one reads little else.

/// A column and the attribute in it.
pub struct Column {
    /// Its tag.
    pub tag: u32,
    /// Its name.
    pub name: &'static str,
}

const fn column(tag: u32, name: &'static str) -> Column {
    Column { tag, name }
}

/// Study Instance UID.
pub const STUDY_UID: u32 = 0x0020_000d;
/// Series Instance UID.
pub const SERIES_UID: u32 = 0x0020_000e;
/// SOP Instance UID.
pub const INSTANCE_UID: u32 = 0x0008_0018;
/// SOP Class UID. A series has those of its instances.
pub const CLASS: u32 = 0x0008_0016;
/// Date of the study.
pub const STUDY_DATE: u32 = 0x0008_0020;
/// Time of the study.
pub const STUDY_TIME: u32 = 0x0008_0030;
/// Number of the order.
pub const ACCESSION: u32 = 0x0008_0050;
/// Description of the study.
pub const DESCRIPTION: u32 = 0x0008_1030;
/// Number of the study, as its department counts.
pub const STUDY_ID: u32 = 0x0020_0010;
/// Name of the patient.
pub const PATIENT_NAME: u32 = 0x0010_0010;
/// ID of the patient.
pub const PATIENT_ID: u32 = 0x0010_0020;
/// Who gave that ID.
pub const ISSUER: u32 = 0x0010_0021;
/// Referring physician.
pub const DOCTOR: u32 = 0x0008_0090;
/// What made a series.
pub const MODALITY: u32 = 0x0008_0060;
/// Number of a series.
pub const SERIES_NUMBER: u32 = 0x0020_0011;
/// Counted: what made the series of a study.
pub const MODALITIES: u32 = 0x0008_0061;
/// Counted: classes of the instances of a study.
pub const CLASSES: u32 = 0x0008_0062;
/// Counted: series of a study.
pub const STUDY_SERIES: u32 = 0x0020_1206;
/// Counted: instances of a study.
pub const STUDY_INSTANCES: u32 = 0x0020_1208;
/// Counted: instances of a series.
pub const SERIES_INSTANCES: u32 = 0x0020_1209;
/// Counted: studies, series and instances of a patient.
pub const OF_PATIENT: [u32; 3] = [0x0020_1200, 0x0020_1202, 0x0020_1204];

/// Those of table `study`.
pub const STUDY: [Column; 17] = [
    column(STUDY_DATE, "date"),
    column(STUDY_TIME, "time"),
    column(ACCESSION, "accession"),
    column(MODALITIES, "modalities"),
    column(CLASSES, "classes"),
    column(DOCTOR, "referring"),
    column(DESCRIPTION, "description"),
    column(PATIENT_NAME, "name"),
    column(PATIENT_ID, "patient"),
    column(ISSUER, "issuer"),
    column(0x0010_0030, "birth"),
    column(0x0010_0040, "sex"),
    column(0x0010_1010, "age"),
    column(STUDY_UID, "uid"),
    column(STUDY_ID, "number"),
    column(STUDY_SERIES, "series"),
    column(STUDY_INSTANCES, "instances"),
];

/// Those of table `series`.
pub const SERIES: [Column; 12] = [
    column(CLASS, "class"),
    column(0x0008_0021, "date"),
    column(0x0008_0031, "time"),
    column(MODALITY, "modality"),
    column(0x0008_0070, "manufacturer"),
    column(0x0008_0080, "institution"),
    column(0x0008_103e, "description"),
    column(0x0018_0015, "body_part"),
    column(SERIES_UID, "uid"),
    column(SERIES_NUMBER, "number"),
    column(SERIES_INSTANCES, "instances"),
    column(0x0040_0244, "performed"),
];

/// Texts of a study that searches may begin at, by kind.
pub const WORDS: [u32; 6] = [PATIENT_NAME, DOCTOR, DESCRIPTION, PATIENT_ID, ACCESSION, STUDY_ID];

/// Tables.
pub const TABLES: &str = "
CREATE TABLE about (name TEXT PRIMARY KEY, value) WITHOUT ROWID;
CREATE TABLE study (
  id INTEGER PRIMARY KEY, tenant TEXT, uid TEXT, moment TEXT, date TEXT, time TEXT, accession TEXT, modalities TEXT, classes TEXT, referring TEXT,
  description TEXT, name TEXT, patient TEXT, issuer TEXT, birth TEXT, sex TEXT, age TEXT, number TEXT, series INTEGER, instances INTEGER
);
CREATE TABLE series (
  study INTEGER, uid TEXT, place INTEGER, class TEXT, date TEXT, time TEXT, modality TEXT, manufacturer TEXT, institution TEXT,
  description TEXT, body_part TEXT, number TEXT, performed TEXT, instances INTEGER, PRIMARY KEY (study, uid)
) WITHOUT ROWID;
CREATE TABLE word (
  tenant TEXT, kind INTEGER, word TEXT, moment TEXT, study INTEGER, PRIMARY KEY (tenant, kind, word, moment, study)
) WITHOUT ROWID;
";

/// Indexes: made when a new database is full, which is much faster.
pub const INDEXES: &str = "
CREATE INDEX IF NOT EXISTS study_uid ON study (tenant, uid);
CREATE INDEX IF NOT EXISTS study_moment ON study (tenant, moment, id, modalities);
CREATE INDEX IF NOT EXISTS series_uid ON series (uid);
";
