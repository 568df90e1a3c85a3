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

use pacsvault_dicom::tags;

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

/// Counted: studies, series and instances of a patient.
pub const OF_PATIENT: [u32; 3] = [
    tags::NUMBER_OF_PATIENT_RELATED_STUDIES,
    tags::NUMBER_OF_PATIENT_RELATED_SERIES,
    tags::NUMBER_OF_PATIENT_RELATED_INSTANCES,
];

/// Those of table `study`.
pub const STUDY: [Column; 17] = [
    column(tags::STUDY_DATE, "date"),
    column(tags::STUDY_TIME, "time"),
    column(tags::ACCESSION_NUMBER, "accession"),
    column(tags::MODALITIES_IN_STUDY, "modalities"),
    column(tags::SOP_CLASSES_IN_STUDY, "classes"),
    column(tags::REFERRING_PHYSICIAN_NAME, "referring"),
    column(tags::STUDY_DESCRIPTION, "description"),
    column(tags::PATIENT_NAME, "name"),
    column(tags::PATIENT_ID, "patient"),
    column(tags::ISSUER_OF_PATIENT_ID, "issuer"),
    column(tags::PATIENT_BIRTH_DATE, "birth"),
    column(tags::PATIENT_SEX, "sex"),
    column(tags::PATIENT_AGE, "age"),
    column(tags::STUDY_INSTANCE_UID, "uid"),
    column(tags::STUDY_ID, "number"),
    column(tags::NUMBER_OF_STUDY_RELATED_SERIES, "series"),
    column(tags::NUMBER_OF_STUDY_RELATED_INSTANCES, "instances"),
];

/// Those of table `series`.
pub const SERIES: [Column; 12] = [
    column(tags::SOP_CLASS_UID, "class"),
    column(tags::SERIES_DATE, "date"),
    column(tags::SERIES_TIME, "time"),
    column(tags::MODALITY, "modality"),
    column(tags::MANUFACTURER, "manufacturer"),
    column(tags::INSTITUTION_NAME, "institution"),
    column(tags::SERIES_DESCRIPTION, "description"),
    column(tags::BODY_PART_EXAMINED, "body_part"),
    column(tags::SERIES_INSTANCE_UID, "uid"),
    column(tags::SERIES_NUMBER, "number"),
    column(tags::NUMBER_OF_SERIES_RELATED_INSTANCES, "instances"),
    column(tags::PERFORMED_PROCEDURE_STEP_START_DATE, "performed"),
];

/// Texts of a study that searches may begin at, by kind.
pub const WORDS: [u32; 6] = [
    tags::PATIENT_NAME,
    tags::REFERRING_PHYSICIAN_NAME,
    tags::STUDY_DESCRIPTION,
    tags::PATIENT_ID,
    tags::ACCESSION_NUMBER,
    tags::STUDY_ID,
];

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
