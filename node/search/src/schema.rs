//! The tables of the search database, and the mapping of DICOM attributes to columns.
//!
//! | Table | One row per | Columns other than attributes |
//! |---|---|---|
//! | `about` | Metadata item of the file | `name`, `value` |
//! | `study` | Study and patient | `tenant`; `moment`: the study date and time, or empty if the date is invalid |
//! | `series` | Series of a `study` row | `study`; `place`: the series number as a sort key |
//! | `total` | Tenant | `studies`: the number of its `study` rows |
//! | `word` | Indexed text value, or case-folded component group of a person name | `kind`: an index into [`WORD_TAGS`], or [`NAME_WORD_KIND`]; `moment` and `study` of the `study` row |
//!
//! A missing value is stored as an empty string. Dates and times contain only digits, plus an
//! optional fraction in times. The `word` table duplicates text from `study`, so that a substring
//! search reads few pages.

use pacsvault_dicom::tags;

/// A column that stores one DICOM attribute.
pub struct Column {
    pub tag: u32,
    pub name: &'static str,
}

const fn column(tag: u32, name: &'static str) -> Column {
    Column { tag, name }
}

/// The attributes that count the studies, series and instances of a patient. They are computed by
/// the query.
pub const PATIENT_COUNT_TAGS: [u32; 3] = [
    tags::NUMBER_OF_PATIENT_RELATED_STUDIES,
    tags::NUMBER_OF_PATIENT_RELATED_SERIES,
    tags::NUMBER_OF_PATIENT_RELATED_INSTANCES,
];

/// The attribute columns of the `study` table.
pub const STUDY_COLUMNS: [Column; 21] = [
    column(tags::STUDY_DATE, "date"),
    column(tags::STUDY_TIME, "time"),
    column(tags::ACCESSION_NUMBER, "accession"),
    column(tags::MODALITIES_IN_STUDY, "modalities"),
    column(tags::SOP_CLASSES_IN_STUDY, "classes"),
    column(tags::REFERRING_PHYSICIAN_NAME, "referring"),
    column(tags::TIMEZONE_OFFSET_FROM_UTC, "utc_offset"),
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
    column(tags::STUDY_LABELS, "labels"),
    column(tags::OPEN_CONFLICTS, "conflicts"),
    column(tags::ARRIVAL, "arrival"),
];

/// The attribute columns of the `series` table.
pub const SERIES_COLUMNS: [Column; 18] = [
    column(tags::SOP_CLASS_UID, "class"),
    column(tags::SERIES_DATE, "date"),
    column(tags::SERIES_TIME, "time"),
    column(tags::MODALITY, "modality"),
    column(tags::MANUFACTURER, "manufacturer"),
    column(tags::INSTITUTION_NAME, "institution"),
    column(tags::TIMEZONE_OFFSET_FROM_UTC, "utc_offset"),
    column(tags::STATION_NAME, "station"),
    column(tags::SERIES_DESCRIPTION, "description"),
    column(tags::BODY_PART_EXAMINED, "body_part"),
    column(tags::PROTOCOL_NAME, "protocol"),
    column(tags::SERIES_INSTANCE_UID, "uid"),
    column(tags::SERIES_NUMBER, "number"),
    column(tags::NUMBER_OF_SERIES_RELATED_INSTANCES, "instances"),
    column(tags::SCHEDULED_PROCEDURE_STEP_ID, "scheduled_steps"),
    column(tags::PERFORMED_PROCEDURE_STEP_START_DATE, "performed"),
    column(tags::PERFORMED_PROCEDURE_STEP_START_TIME, "performed_time"),
    column(tags::REQUESTED_PROCEDURE_ID, "requested_procedures"),
];

/// The attributes whose columns contain a list, with `\` between the values.
pub const LIST_TAGS: [u32; 5] = [
    tags::OPEN_CONFLICTS,
    tags::STUDY_LABELS,
    tags::MODALITIES_IN_STUDY,
    tags::SOP_CLASSES_IN_STUDY,
    tags::SOP_CLASS_UID,
];

/// The study attributes that the `word` table indexes. The position of a tag is stored in the
/// `kind` column.
pub const WORD_TAGS: [u32; 8] = [
    tags::PATIENT_NAME,
    tags::REFERRING_PHYSICIAN_NAME,
    tags::STUDY_DESCRIPTION,
    tags::PATIENT_ID,
    tags::ACCESSION_NUMBER,
    tags::STUDY_ID,
    tags::PATIENT_BIRTH_DATE,
    tags::STUDY_LABELS,
];

/// The `kind` of the individual words of a patient's name, which serve fuzzy matching.
pub const NAME_WORD_KIND: usize = WORD_TAGS.len();

/// A row ID depends on the order in which a node has indexed the studies. The column `tie_breaker`
/// has the same value on every node, and orders the rows whose sort keys are equal.
pub const CREATE_TABLES: &str = "
CREATE TABLE about (name TEXT PRIMARY KEY, value) WITHOUT ROWID;
CREATE TABLE study (
  id INTEGER PRIMARY KEY, tenant TEXT, uid TEXT, moment TEXT, tie_breaker INTEGER,
  date TEXT, time TEXT, accession \
                                 TEXT, modalities TEXT, classes TEXT, referring TEXT,
  utc_offset TEXT,
  description TEXT, name TEXT, patient TEXT, issuer TEXT, birth TEXT, sex TEXT, age TEXT, number \
                                 TEXT, series INTEGER, instances INTEGER, labels TEXT, conflicts TEXT,
  arrival TEXT,
  patient_tie_breaker INTEGER AS ((patient = '') * tie_breaker) STORED
);
CREATE TABLE series (
  study INTEGER, uid TEXT, place INTEGER, class TEXT, date TEXT, time TEXT, modality TEXT, \
                                 manufacturer TEXT, institution TEXT,
  utc_offset TEXT, station TEXT, protocol TEXT, scheduled_steps TEXT, performed_time TEXT,
  requested_procedures TEXT,
  description TEXT, body_part TEXT, number TEXT, performed TEXT, instances INTEGER, PRIMARY KEY \
                                 (study, uid)
) WITHOUT ROWID;
CREATE INDEX study_uid ON study (tenant, uid);
CREATE INDEX study_moment ON study (tenant, moment, tie_breaker, modalities);
CREATE INDEX study_labels ON study (tenant, moment, tie_breaker, labels)
  WHERE labels <> '';
CREATE INDEX study_conflicts ON study (tenant, moment, tie_breaker, conflicts)
  WHERE conflicts <> '';
CREATE INDEX study_patient ON study (tenant, patient, issuer, patient_tie_breaker);
CREATE INDEX study_arrival ON study (tenant, arrival, tie_breaker, modalities);
CREATE INDEX series_uid ON series (uid);
CREATE TABLE total (tenant TEXT PRIMARY KEY, studies INTEGER) WITHOUT ROWID;
CREATE TRIGGER study_added AFTER INSERT ON study BEGIN
  INSERT INTO total VALUES (new.tenant, 1) ON CONFLICT DO UPDATE SET studies = studies + 1;
END;
CREATE TRIGGER study_deleted AFTER DELETE ON study BEGIN
  UPDATE total SET studies = studies - 1 WHERE tenant = old.tenant;
END;
";

/// The definition of the `word` table, and of its buffer during the initial load.
pub const WORD_TABLE: &str = "(
  tenant TEXT, kind INTEGER, word TEXT, moment TEXT, tie_breaker INTEGER, study INTEGER,
  PRIMARY KEY (tenant, kind, word, moment, tie_breaker, study)
) WITHOUT ROWID";
