//! Compares search results with a brute-force scan, and checks that the database file is encrypted.

use std::collections::BTreeMap;

use pacsvault_dicom::{lookup_searchable, matching::AttributeMatcher, tags};
use pacsvault_keys::{Keyring, RootKey};
use pacsvault_model::{
    catalog::{command::Attribute, query::SeriesGroup},
    encryption::Encryption,
    ids::{ClusterId, Digest, LogIndex, ObjectKey, Tenant, WriteId},
    study_view::StudyView,
};
use pacsvault_patients::study::Group;
use pacsvault_ports::peer::{Find, FindLevel, Freshness};

use crate::{
    database::{CatalogCheckpoint, Database, StudyUpdate},
    indexer::presented_rows,
    query::{self, ParsedQuery},
    rows::{SeriesRow, StudyRow, build_rows},
};

const NAMES: [&str; 16] = [
    "MÜLLER^Jörg",
    "Muller^Jorg^^Dr.",
    "Yamada^Tarou=山田^太郎=やまだ^たろう",
    "Yamada^Hanako=山田^花子=やまだ^はなこ",
    "Hong^Gildong=洪^吉洞=홍^길동",
    "ИВАНОВ^Пётр",
    "Wang^XiaoDong=王^小东",
    "Παπαδόπουλος^Νίκος",
    "คำ^สุดา",
    "عبدالله^محمد",
    "O'Brien^Seán",
    "Smith^John",
    "Smithson^Joan",
    "SMITH-JONES^JOAN",
    "Ng",
    "",
];
const MODALITIES: [&str; 5] = ["CT", "MR", "CR", "SR", "US"];

/// A deterministic linear congruential generator.
struct TestRng(u64);

impl TestRng {
    fn below(&mut self, end: usize) -> usize {
        self.0 = self
            .0
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        usize::try_from(self.0 >> 33).expect("31 bits") % end
    }

    fn choose<'a>(&mut self, options: &[&'a str]) -> &'a str {
        options[self.below(options.len())]
    }
}

fn random_study(rng: &mut TestRng, number: usize) -> StudyUpdate {
    let mut attributes = BTreeMap::new();
    let mut add = |tag, value: String| drop(attributes.insert(tag, value));
    add(0x0010_0010, rng.choose(&NAMES).to_owned());
    add(0x0010_0020, format!("P-{}", rng.below(300)));
    add(
        0x0010_0030,
        format!(
            "19{:02}0{}1{}",
            rng.below(100),
            1 + rng.below(9),
            rng.below(10)
        ),
    );
    add(
        0x0008_0020,
        format!("2024{:02}{:02}", 1 + rng.below(12), 1 + rng.below(28)),
    );
    add(
        0x0008_0030,
        format!("{:02}{:02}30.5", rng.below(24), rng.below(60)),
    );
    add(
        0x0008_0050,
        if rng.below(9) == 0 {
            String::new()
        } else {
            format!("A{number}")
        },
    );
    add(0x0008_0090, rng.choose(&NAMES).to_owned());
    add(
        0x0008_1030,
        rng.choose(&["CT Thorax [nativ]", "MR Kopf", "Thorax p.a.", ""])
            .to_owned(),
    );
    add(tags::STUDY_INSTANCE_UID, format!("1.2.{number}"));
    let labels = ["", "teaching", "teaching\\trial-1", "trial-17"];
    add(tags::STUDY_LABELS, labels[number % labels.len()].to_owned());
    let series = (0..1 + rng.below(3)).map(|index| {
        let series_attributes = [
            (0x0008_0060, rng.choose(&MODALITIES).to_owned()),
            (0x0018_0015, rng.choose(&["CHEST", "HEAD", ""]).to_owned()),
            (0x0020_0011, (index + 1).to_string()),
        ];
        SeriesRow {
            uid: format!("1.2.{number}.{index}"),
            attributes: series_attributes.into(),
            instances: 1 + rng.below(9) as u64,
        }
    });
    let series = series.collect();
    let uid = format!("1.2.{number}").parse().expect("a UID");
    (
        "main".parse().expect("a name"),
        uid,
        vec![StudyRow { attributes, series }],
    )
}

fn random_keys(rng: &mut TestRng) -> Vec<Attribute> {
    let mut keys = Vec::new();
    for _ in 0..1 + rng.below(3) {
        let (tag, value) = match rng.below(15) {
            0 => (
                0x0010_0010,
                rng.choose(&[
                    "mul*",
                    "*SMITH*",
                    "山田*",
                    "=山田*",
                    "yamada*=山田^花*",
                    "?g",
                    "ng^*",
                    "smith*^jo*^*^*",
                    "иванов^*",
                    "o'brien^sean",
                ]),
            ),
            1 => (
                0x0010_0020,
                rng.choose(&["P-1", "P-1*", "*7", "p-1", "P-?", "P-1*\\P-2", "P-1\\P-12*"]),
            ),
            2 => (
                0x0008_0020,
                rng.choose(&["20240301-20240430", "-20240131", "202412", "20240229-"]),
            ),
            3 => (
                0x0008_0030,
                rng.choose(&["08-12", "1030", "-0100", "08:00-09"]),
            ),
            4 => (0x0008_0061, rng.choose(&["CT", "CT\\MR", "C*", "?R"])),
            5 => (0x0008_0060, rng.choose(&["CT", "SR\\US"])),
            6 => (0x0018_0015, rng.choose(&["CHEST", "*E*"])),
            7 => (
                0x0008_1030,
                rng.choose(&["*[nativ]", "*horax*", "MR Kopf", "thor ct"]),
            ),
            8 => (
                0x0008_0090,
                rng.choose(&["smith^john", "*山*", "홍*", "mull?r^j*"]),
            ),
            9 => (
                tags::STUDY_LABELS,
                rng.choose(&["trial-1", "teaching\\trial-17", "te*1", "?*", "*"]),
            ),
            10 => (
                tags::PATIENT_BIRTH_DATE,
                rng.choose(&["19500312", "19600101-19601231", "-19300101"]),
            ),
            11 => (
                tags::STUDY_INSTANCE_UID,
                rng.choose(&["1.2.7", "1.2.8\\1.2.9\\9", "1.2.1*"]),
            ),
            12 | 13 => (
                tags::PATIENT_NAME,
                rng.choose(&["jo", "jo smi", "jones", "s*n", "*ller j", "太郎", "=山田"]),
            ),
            _ => (0x0008_0050, rng.choose(&["A77", "A1*", "*"])),
        };
        if keys.iter().all(|existing: &Attribute| existing.tag != tag) {
            keys.push(Attribute {
                tag,
                value: value.to_owned(),
            });
        }
    }
    keys
}

/// Returns the UIDs of the matching studies by scanning all of them.
fn brute_force_search(studies: &[StudyUpdate], request: &Find) -> Vec<String> {
    let parse = if request.fuzzy {
        AttributeMatcher::parse_fuzzy
    } else {
        AttributeMatcher::parse
    };
    let matchers: Vec<(u32, AttributeMatcher)> = request
        .filters
        .iter()
        .map(|key| {
            (
                key.tag,
                parse(
                    lookup_searchable(key.tag).expect("a searchable attribute"),
                    &key.value,
                )
                .expect("a valid key"),
            )
        })
        .collect();
    let matches = |row: &StudyRow| {
        let is_series_tag = |tag: u32| [0x0008_0060, 0x0018_0015].contains(&tag);
        let study_matches = matchers.iter().filter(|(tag, _)| !is_series_tag(*tag)).all(
            |(tag, matcher)| match *tag {
                0x0008_0061 => row
                    .series
                    .iter()
                    .any(|series| matcher.accepts(&series.attributes[&0x0008_0060])),
                tag => matcher.accepts(&row.attributes[&tag]),
            },
        );
        study_matches
            && row.series.iter().any(|series| {
                matchers
                    .iter()
                    .filter(|(tag, _)| is_series_tag(*tag))
                    .all(|(tag, matcher)| matcher.accepts(&series.attributes[tag]))
            })
    };
    // Sort by date and time, newest first.
    let sort_key = |study: &StudyUpdate| {
        let attributes = &study.2[0].attributes;
        (
            format!("{}{}", attributes[&0x0008_0020], attributes[&0x0008_0030]),
            crate::database::first_tie_breaker(study.1.as_str()),
        )
    };
    let mut found: Vec<_> = studies
        .iter()
        .filter(|study| study.2.iter().any(matches))
        .collect();
    found.sort_by_key(|study| std::cmp::Reverse(sort_key(study)));
    found.into_iter().map(|study| study.1.to_string()).collect()
}

pub fn open_database(dir: &std::path::Path) -> Database {
    let keyring = Keyring::initial(ClusterId([7; 16]), &RootKey::new([1; 32]));
    Database::open(
        dir,
        &keyring.search_key(b"1").expect("the keyring is complete").1,
        "node 1",
    )
    .expect("the database opens")
}

pub fn study_request(filters: Vec<Attribute>) -> Find {
    Find {
        tenant: "main".parse::<Tenant>().expect("a name"),
        level: FindLevel::Study,
        filters,
        fuzzy: false,
        order: None,
        skip_rows: 0,
        page_token: Vec::new(),
        page_size: 1_000,
        count: false,
        freshness: Freshness::AtLeast(LogIndex(0)),
    }
}

fn uid(row: &[Attribute]) -> String {
    row.iter()
        .find(|attribute| attribute.tag == 0x0020_000d)
        .expect("a row has its UID")
        .value
        .clone()
}

#[test]
fn search_continues_on_another_node() {
    let mut rng = TestRng(7);
    let mut studies: Vec<StudyUpdate> = (0..30)
        .map(|number| random_study(&mut rng, number))
        .collect();
    // This study contains two patients.
    studies[20].2.extend(random_study(&mut rng, 20).2);
    // The studies have equal sort keys, except for their UIDs.
    for row in studies.iter_mut().flat_map(|study| &mut study.2) {
        row.attributes.remove(&tags::STUDY_DATE);
        row.attributes.insert(tags::PATIENT_NAME, "DOE".to_owned());
    }
    let databases = [(); 2].map(|()| {
        let dir = tempfile::tempdir().expect("a directory");
        let database = open_database(dir.path());
        // The nodes assign different row IDs.
        studies.reverse();
        database.throttle_load().expect("the file opens");
        database.write(&studies, None).expect("the write succeeds");
        database.finish_load().expect("the load finishes");
        (database, dir)
    });
    let by_uid = Some((tags::STUDY_INSTANCE_UID, false));
    let by_name = Some((tags::PATIENT_NAME, false));
    let name_filter = vec![Attribute {
        tag: tags::PATIENT_NAME,
        value: "D*".to_owned(),
    }];
    for (level, order, filters) in [
        (FindLevel::Study, by_uid, Vec::new()),
        (FindLevel::Series, by_uid, Vec::new()),
        (FindLevel::Study, by_name, Vec::new()),
        (FindLevel::Study, None, Vec::new()),
        (FindLevel::Study, None, name_filter.clone()),
        (FindLevel::Series, None, name_filter),
    ] {
        let request = Find {
            level,
            order,
            ..study_request(filters)
        };
        let parsed = ParsedQuery::parse(&request).expect("valid keys");
        let fetch = |node: usize, token: &[u8]| {
            let (database, _) = &databases[node];
            database
                .read(|connection| query::fetch_rows(connection, &request, &parsed, token, 0, 100))
                .expect("the search succeeds")
        };
        if order == by_uid {
            let rows = fetch(0, b"1.2.15");
            assert_eq!(uid(&rows[0].0), "1.2.15");
            assert!(rows.is_sorted_by_key(|(row, _)| uid(row)));
        }
        let rows = fetch(0, b"");
        assert!(rows.len() > studies.len());
        for (index, (_, token)) in rows.iter().enumerate() {
            assert_eq!(fetch(1, token), rows[index + 1..]);
        }
    }
}

#[test]
fn search_matches_a_brute_force_scan() {
    let dir = tempfile::tempdir().expect("a directory");
    let database = open_database(dir.path());
    let mut rng = TestRng(7);
    let mut studies: Vec<StudyUpdate> = (0..4_000)
        .map(|number| random_study(&mut rng, number))
        .collect();
    database
        .write(&studies, None)
        .expect("the studies are written");
    database.finish_load().expect("the load finishes");
    for (number, study) in studies.iter_mut().enumerate().take(200) {
        *study = random_study(&mut rng, number);
    }
    database
        .write(&studies[..200], None)
        .expect("the studies are replaced");
    let mut query_count = 0;
    let mut non_empty_count = 0;
    for round in 0..400 {
        let keys = random_keys(&mut rng);
        let request = Find {
            fuzzy: round % 2 == 0,
            ..study_request(keys.clone())
        };
        let expected = brute_force_search(&studies, &request);
        let parsed = ParsedQuery::parse(&request).expect("valid keys");
        let limit = 1 + rng.below(700);
        // Fetch the results one page at a time.
        let mut rows = Vec::new();
        let mut token = Vec::new();
        loop {
            let page = database.read(|connection| {
                query::fetch_rows(connection, &request, &parsed, &token, 0, limit)
            });
            let page = page.expect("the search succeeds");
            let Some((_, last)) = page.last() else { break };
            token.clone_from(last);
            rows.extend(page.iter().map(|(row, _)| uid(row)));
        }
        assert_eq!(
            rows,
            expected,
            "round {round}: {:?}",
            keys.iter()
                .map(|key| (key.tag, &key.value))
                .collect::<Vec<_>>()
        );
        let total = database
            .read(|connection| query::count_rows(connection, &request, &parsed))
            .expect("the rows are counted");
        assert_eq!(total, expected.len() as u64, "round {round}");
        query_count += 1;
        non_empty_count += usize::from(!expected.is_empty());
    }
    assert!(
        non_empty_count * 3 > query_count,
        "more than a third of the queries must match: {non_empty_count} of {query_count}"
    );
}

#[test]
fn database_is_readable_only_with_its_key() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut rng = TestRng(1);
    let mut update: StudyUpdate = random_study(&mut rng, 1);
    update.0 = "main".parse().expect("a name");
    update.2[0]
        .attributes
        .insert(0x0010_0010, "Unmistakable^Name".to_owned());
    {
        let database = open_database(dir.path());
        database
            .write(std::slice::from_ref(&update), None)
            .expect("the study is written");
        database.finish_load().expect("the load finishes");
        let checkpoint = CatalogCheckpoint {
            applied: LogIndex(7),
            digest: Digest([3; 32]),
        };
        database
            .write(&[], Some(&checkpoint))
            .expect("the checkpoint is written");
        for entry in std::fs::read_dir(dir.path()).expect("the directory is readable") {
            let bytes =
                std::fs::read(entry.expect("an entry").path()).expect("the file is readable");
            assert!(
                !bytes
                    .windows(12)
                    .any(|part| part.eq_ignore_ascii_case(b"unmistakable"))
            );
        }
    }
    let count = |database: &Database| {
        let request = study_request(Vec::new());
        let parsed = ParsedQuery::parse(&request).expect("no keys");
        database
            .read(|connection| query::count_rows(connection, &request, &parsed))
            .expect("the rows are counted")
    };
    assert_eq!(
        count(&open_database(dir.path())),
        1,
        "the study must survive a restart"
    );
    let keyring = Keyring::initial(ClusterId([7; 16]), &RootKey::new([2; 32]));
    let other = Database::open(
        dir.path(),
        &keyring.search_key(b"1").expect("the keyring is complete").1,
        "node 1",
    )
    .expect("the database is recreated");
    assert_eq!(count(&other), 0);
}

/// A compromised gateway commits invalid ciphertext, which the catalog cannot detect. It adds an
/// instance to hide a held study from searches, and a correction to stop the indexer.
#[test]
fn invalid_ciphertext_affects_only_the_rows_that_depend_on_it() {
    let keyring = Keyring::initial(ClusterId([7; 16]), &RootKey::new([1; 32]));
    let key: ObjectKey = "main/1.2/1.3/1.4".parse().expect("a key");
    let study = key.study().expect("the key is in a study");
    let write_id = WriteId([1; 16]);
    let patient_id = Attribute {
        tag: 0x0010_0020,
        value: "P-1".to_owned(),
    };
    let (_, encryption) = keyring
        .begin_write(&key, write_id, &[patient_id], [2; 32])
        .expect("the keyring has the tenant")
        .commit_metadata(Digest([0; 32]), 1, 1);
    let genuine = SeriesGroup {
        series: "1.3".parse().expect("a UID"),
        instances: 1,
        size_bytes: 1,
        study_attributes: encryption.study,
        series_attributes: encryption.series,
    };
    let forged = SeriesGroup {
        instances: 2,
        study_attributes: Encryption::placeholder(write_id).key,
        ..genuine.clone()
    };
    let groups = Vec::from([forged, genuine].map(|stored| Group {
        stored,
        is_named: true,
    }));
    let view = StudyView::default();
    let rows = build_rows(
        &keyring,
        &key.tenant,
        study,
        groups,
        &view,
        &BTreeMap::new(),
    );
    assert_eq!(rows.len(), 1);
    assert_eq!(rows[0].attributes[&0x0010_0020], "P-1");
    assert_eq!(rows[0].series[0].instances, 1);

    let undecryptable = Err(pacsvault_keys::Error::DecryptionFailed.into());
    let rows = presented_rows(study, undecryptable).expect("the indexer continues");
    assert!(rows.is_empty());
}
