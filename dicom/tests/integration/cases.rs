//! Every file of `cases/` ends as `expect.json` says.

use std::{collections::BTreeMap, fs, path::Path};

use pacsvault_dicom::{Header, keyword, read_file};
use serde_json::Value;

fn describe(name: &str) -> Result<Header, pacsvault_dicom::Error> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/cases").join(name);
    read_file(&fs::File::open(path).expect("there"))
}

#[test]
fn every_case_is_described_or_refused_as_expected() {
    let expected = fs::read(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/cases/expect.json")).expect("there");
    let expected: BTreeMap<String, Value> = serde_json::from_slice(&expected).expect("JSON");
    let mut faults = Vec::new();
    for (name, case) in &expected {
        match (case["want"].as_str(), describe(name)) {
            (Some("store"), Ok(header)) => {
                let key = [&header.study, &header.series, &header.instance].map(|uid| uid.as_str());
                if let Some(wanted) = case["key"].as_array()
                    && wanted.iter().map(|uid| uid.as_str().expect("a UID")).ne(key)
                {
                    faults.push(format!("{name}: key {key:?} instead of {wanted:?}"));
                }
                for (attribute, wanted) in case["attributes"].as_object().expect("an object") {
                    let found = header.attributes.iter().find(|one| keyword(one.tag) == *attribute);
                    if found.map(|one| one.value.as_str()) != wanted.as_str() {
                        faults.push(format!("{name}: {attribute} is {:?}, not {wanted}", found.map(|one| &one.value)));
                    }
                }
            }
            (Some("refuse"), Err(_)) | (Some("any"), _) => {}
            (wanted, found) => faults.push(format!("{name}: {wanted:?}, but {found:?}")),
        }
    }
    assert!(expected.len() >= 40 && faults.is_empty(), "{}", faults.join("\n"));
}
