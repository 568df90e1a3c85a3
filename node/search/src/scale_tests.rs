//! Checks the plan of each common search, and that its work does not grow with the archive.

use std::{
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use pacsvault_dicom::{lookup_searchable_by_name, tags};
use pacsvault_model::catalog::command::Attribute;
use pacsvault_ports::peer::{
    Find,
    FindLevel::{self, Instance, Patient, Series, Study},
};
use rusqlite::{Connection, params_from_iter};

use crate::{
    database::{Database, StudyUpdate},
    query::{self, ParsedQuery},
    rows::{SeriesRow, StudyRow},
    tests::{open_database, study_request},
};

const SIZES: [usize; 2] = [400, 2_000];
const PAGE_ROWS: usize = 10;

const UID: &str = "study_uid (tenant=? AND uid=?)";
const SERIES_UID: &str = "series_uid (uid=?)";
const WORD: &str = "(tenant=? AND kind=? AND word=?";
const PREFIX: &str = "(tenant=? AND kind=? AND word>? AND word<?)";
const DATES: &str = "study_moment (tenant=? AND moment>? AND moment<?)";
const NEWEST: &str = "study_moment (tenant=?)";

/// The level and the keys of a search, and a part of its expected plan.
type Case = (FindLevel, &'static str, &'static str);

const BOUNDED: &[Case] = &[
    (Study, "StudyInstanceUID=1.7&count", UID),
    (Study, "StudyInstanceUID=LIST", UID),
    (Study, "StudyInstanceUID=LIST&sort=StudyInstanceUID", UID),
    (Study, "StudyInstanceUID=1.7&StudyDate=19000101-", UID),
    (Study, "SeriesInstanceUID=1.7.1", SERIES_UID),
    (Study, "SOPInstanceUID", UID),
    (Study, "PatientID=P0003&IssuerOfPatientID=H&count", WORD),
    (Study, "PatientID=P0003\\P0004&sort=PatientName", WORD),
    (Study, "PatientID=P0003&sort=StudyInstanceUID", WORD),
    (Study, "StudyDescription=Chest&AccessionNumber=A7", WORD),
    (Study, "AccessionNumber=A7", WORD),
    (Study, "PatientBirthDate=10030101", WORD),
    (Study, "PatientBirthDate=10030101-10031231", WORD),
    (Study, "PatientName=F000*", PREFIX),
    (Study, "PatientName=F0003^*&StudyDate=19000101-", PREFIX),
    (Study, "PatientName=G0003&fuzzy", PREFIX),
    (Study, "PatientName=F G0003&fuzzy", PREFIX),
    (Study, "PatientName=F*&StudyDate=20010101", DATES),
    (Study, "PatientName=*3*&StudyDate=20010101", DATES),
    (Study, "StudyDate=20010101&ModalitiesInStudy=CT", DATES),
    (Study, "StudyDate=20010101-20020101&Modality=CT", DATES),
    (Study, "StudyDate=19000101-", DATES),
    (Study, "StudyDate=19000101-&sort=StudyDate", DATES),
    (Study, "StudyDescription=Chest", WORD),
    (Study, "count", NEWEST),
    (Study, "Label=rare&count", WORD),
    (Study, "Label=common", WORD),
    (Study, "Label=?*", "study_labels"),
    (Study, "OpenConflicts=?*&count", "study_conflicts"),
    (Study, "", NEWEST),
    (Study, "sort=StudyInstanceUID", "study_uid"),
    (Study, "sort=PatientID", "study_patient"),
    (Patient, "PatientID=P0003&IssuerOfPatientID=H&count", WORD),
    (Patient, "PatientName=F000*&count", PREFIX),
    (Patient, "PatientBirthDate=10030101", WORD),
    (Patient, "", "study_patient"),
    (Series, "StudyInstanceUID=1.7&count", UID),
    (Series, "SeriesInstanceUID=1.7.1\\1.8.0", SERIES_UID),
    (Series, "SOPInstanceUID", UID),
    (Series, "PatientID=P0003", WORD),
    (Series, "StudyDate=19000101-&Modality=CT", DATES),
    (Series, "", NEWEST),
    (
        Instance,
        "StudyInstanceUID=1.7&SeriesInstanceUID=1.7.1",
        UID,
    ),
    (Instance, "sort=StudyInstanceUID", "study_uid"),
];

/// The searches that `docs/pacs/connect-pacs.md` describes as slower in a larger archive.
const GROWING: &[Case] = &[
    (Study, "PatientName=*0003*", "(tenant=? AND kind=?)"),
    (Study, "PatientName=F*", PREFIX),
    (Study, "ModalitiesInStudy=XA", NEWEST),
    (Series, "Modality=XA", NEWEST),
    (Study, "sort=PatientName", NEWEST),
];

/// Returns studies of which two share a patient, and 20 a date. Every fifth study has no date.
fn studies(numbers: Range<usize>) -> Vec<StudyUpdate> {
    let study = |number: usize| {
        let patient = number / 2;
        let is_rare = number == 7;
        let mut row = StudyRow::default();
        row.attributes.extend([
            (tags::PATIENT_ID, format!("P{patient:04}")),
            (tags::ISSUER_OF_PATIENT_ID, "H".to_owned()),
            (tags::PATIENT_NAME, format!("F{patient:04}^G{patient:04}")),
            (tags::PATIENT_BIRTH_DATE, format!("{}0101", 1000 + patient)),
            (tags::STUDY_DATE, format!("{}0101", 2000 + number / 20)),
            (tags::ACCESSION_NUMBER, format!("A{number}")),
            (tags::STUDY_DESCRIPTION, "Chest".to_owned()),
            (tags::STUDY_LABELS, "common".to_owned()),
        ]);
        if is_rare {
            row.attributes.extend([
                (tags::STUDY_LABELS, "common\\rare".to_owned()),
                (tags::OPEN_CONFLICTS, "demographics".to_owned()),
            ]);
        }
        if number % 5 == 4 {
            row.attributes.remove(&tags::STUDY_DATE);
        }
        for (index, modality) in ["CT", if is_rare { "XA" } else { "SR" }]
            .into_iter()
            .enumerate()
        {
            row.series.push(SeriesRow {
                uid: format!("1.{number}.{index}"),
                attributes: [(tags::MODALITY, modality.to_owned())].into(),
                instances: 1,
            });
        }
        let uid = format!("1.{number}").parse().expect("a UID");
        ("main".parse().expect("a name"), uid, vec![row])
    };
    numbers.map(study).collect()
}

fn parse(level: FindLevel, keys: &str) -> (Find, ParsedQuery) {
    let mut request = Find {
        level,
        ..study_request(Vec::new())
    };
    let tag = |name| lookup_searchable_by_name(name).expect(name).tag;
    let list = Vec::from_iter((0..300).map(|number| format!("1.{number}"))).join("\\");
    let mut within_series = None;
    for key in keys.split_terminator('&') {
        match key.split_once('=').unwrap_or((key, "")) {
            ("count", _) => request.count = true,
            ("fuzzy", _) => request.fuzzy = true,
            ("sort", name) => request.order = Some((tag(name), false)),
            // The catalog resolves this key to a series.
            ("SOPInstanceUID", _) => within_series = Some([("1.7".into(), "1.7.1".into())].into()),
            (name, value) => request.filters.push(Attribute {
                tag: tag(name),
                value: value.replace("LIST", &list),
            }),
        }
    }
    let mut parsed = ParsedQuery::parse(&request).expect(keys);
    parsed.within_series = within_series;
    (request, parsed)
}

/// Returns a counter of the virtual machine instructions that `connection` executes from now on.
fn count_steps(connection: &mut Connection) -> Arc<AtomicU64> {
    let steps = Arc::new(AtomicU64::new(0));
    let counter = steps.clone();
    let count = move || {
        counter.fetch_add(1, Ordering::Relaxed);
        false
    };
    connection
        .progress_handler(1, Some(count))
        .expect("the handler is set");
    steps
}

/// Checks the plan of a search, and returns the steps for its first page and for a late page.
fn search_steps(connection: &mut Connection, case: Case) -> Result<u64, query::Error> {
    let (level, keys, expected_plan) = case;
    let (request, parsed) = parse(level, keys);
    let query = query::page_query(connection, &request, &parsed, &[], 0, PAGE_ROWS)?;
    let plan: Vec<String> = connection
        .prepare(&format!("EXPLAIN QUERY PLAN {}", query.sql))?
        .query_map(params_from_iter(&query.values), |row| row.get(3))?
        .collect::<Result<_, _>>()?;
    assert!(plan.concat().contains(expected_plan), "{case:?}: {plan:?}");

    let total = query::count_rows(connection, &request, &parsed)?;
    let late_rows = query::fetch_rows(connection, &request, &parsed, &[], total * 9 / 10, 1)?;
    let (_, late_token) = late_rows.first().expect(keys);
    let steps = count_steps(connection);
    for token in [&[][..], late_token] {
        query::fetch_rows(connection, &request, &parsed, token, 0, PAGE_ROWS)?;
    }
    if request.count {
        query::count_rows(connection, &request, &parsed)?;
    }
    if level == Instance {
        query::series_rows(connection, "main", "1.7", "1.7.1")?;
    }
    Ok(steps.load(Ordering::Relaxed))
}

/// Returns the steps for replacing one study and adding another.
fn indexing_steps(database: &Database, size: usize) -> u64 {
    let steps = count_steps(&mut database.writer());
    database
        .write(&studies(size - 1..size + 1), None)
        .expect("the studies are written");
    steps.load(Ordering::Relaxed)
}

#[test]
fn work_is_independent_of_the_archive_size() {
    let cases = [BOUNDED, GROWING].concat();
    let [small, large] = SIZES.map(|size| {
        let dir = tempfile::tempdir().expect("a directory");
        let database = open_database(dir.path());
        database
            .write(&studies(0..size), None)
            .expect("the studies are written");
        database.finish_load().expect("the load finishes");
        let mut steps = Vec::new();
        for case in &cases {
            let result = database.read(|connection| search_steps(connection, *case));
            steps.push(result.expect(case.1));
        }
        steps.push(indexing_steps(&database, size));
        steps
    });
    for (index, (small, large)) in small.into_iter().zip(large).enumerate() {
        let case = cases.get(index);
        assert_eq!(
            large > small + small / 10,
            case.is_some_and(|case| GROWING.contains(case)),
            "{case:?} takes {small} and {large} steps"
        );
    }
}
