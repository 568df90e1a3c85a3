//! Checks that each file in `cases/` produces the result that `expect.json` specifies.

use std::{collections::BTreeMap, fs, path::Path};

use pacsvault_dicom::{Header, keyword, read_file};
use serde_json::Value;

fn read_case(name: &str) -> Result<Header, pacsvault_dicom::Error> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/cases")
        .join(name);
    read_file(&fs::File::open(path).expect("the case file exists"))
}

#[test]
fn every_case_file_has_its_expected_result() {
    let expected = fs::read(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/cases/expect.json"))
        .expect("expect.json exists");
    let expected: BTreeMap<String, Value> =
        serde_json::from_slice(&expected).expect("expect.json is valid");
    let mut failures = Vec::new();
    for (name, case) in &expected {
        match (case["want"].as_str(), read_case(name)) {
            (Some("store"), Ok(header)) => {
                let key = [&header.study, &header.series, &header.instance].map(|uid| uid.as_str());
                if let Some(expected_value) = case["key"].as_array()
                    && expected_value
                        .iter()
                        .map(|uid| uid.as_str().expect("a UID"))
                        .ne(key)
                {
                    failures.push(format!("{name}: key {key:?} instead of {expected_value:?}"));
                }
                for (attribute, expected_value) in
                    case["attributes"].as_object().expect("an object")
                {
                    let actual = header
                        .attributes
                        .iter()
                        .find(|candidate| keyword(candidate.tag) == *attribute);
                    if actual.map(|candidate| candidate.value.as_str()) != expected_value.as_str() {
                        failures.push(format!(
                            "{name}: {attribute} is {:?}, not {expected_value}",
                            actual.map(|candidate| &candidate.value)
                        ));
                    }
                }
            }
            (Some("refuse"), Err(_)) | (Some("any"), _) => {}
            (expected_value, actual) => failures.push(format!(
                "{name}: expected {expected_value:?}, but got {actual:?}"
            )),
        }
    }
    assert!(
        expected.len() >= 40 && failures.is_empty(),
        "{}",
        failures.join("\n")
    );
}
