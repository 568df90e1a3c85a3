//! Tests that every key maps to a unique and portable path in a snapshot.

use std::collections::BTreeSet;

use pacsvault_backup::metadata::{scope_dir, version_path};
use pacsvault_model::ids::{ObjectKey, ObjectScope, VersionNumber};

#[test]
fn version_paths_are_portable_and_unique_ignoring_case() {
    let long = "x".repeat(250);
    let wide = "ü".repeat(125);
    let names = [
        "a",
        "A",
        "a.",
        "a ",
        "a_",
        "a~v2",
        "a.pdf",
        "a.PDF",
        "a~v2.pdf",
        "nul",
        "com1.txt",
        "-rf",
        "metadata.json",
    ];
    let names = names
        .map(str::to_owned)
        .into_iter()
        .chain([1, 2].map(|end| format!("{long}{end}")))
        .chain([wide]);
    let objects = [
        "..",
        ".",
        "/",
        "../../etc/passwd",
        "a/b",
        "a\\b",
        "a/",
        "/a",
        "c:a",
        &"y/".repeat(512),
    ];
    let uids = ["1.2", "1.2.", "1a", "1A", "1.2.v2", &"1A".repeat(64)];
    let keys = (names.flat_map(|name| {
        [
            format!("main/1.2/@/{name}"),
            format!("catalog/@bucket/{name}"),
        ]
    }))
    .chain(objects.map(|name| format!("catalog/@bucket/{name}")))
    .chain(
        uids.iter()
            .flat_map(|uid| [format!("main/{uid}/{uid}/{uid}"), format!("main/9/9/{uid}")]),
    );
    let mut seen = BTreeSet::new();
    for key in keys.map(|key| key.parse::<ObjectKey>().expect(&key)) {
        for noncurrent in [None, Some(VersionNumber(2)), Some(VersionNumber(u32::MAX))] {
            let full_path = format!(
                "{}/{}",
                scope_dir(&ObjectScope::containing(&key)),
                version_path(&key, noncurrent)
            );
            for component in full_path.split('/') {
                let is_unsafe = component.starts_with(['.', '-'])
                    || component.ends_with(['.', ' '])
                    || component.contains(['\\', ':']);
                assert!(
                    (1..=200).contains(&component.len())
                        && !is_unsafe
                        && !["nul", "com1.txt"].contains(&component),
                    "{full_path}"
                );
            }
            assert!(
                !full_path.starts_with("catalog/") && seen.insert(full_path.to_lowercase()),
                "{full_path}"
            );
        }
    }
}

#[test]
fn portable_names_are_preserved() {
    let current_path = |key: &str| version_path(&key.parse().expect("the key is valid"), None);
    assert_eq!(
        [
            current_path("main/1.2/1.3/1.4"),
            current_path("main/1.2/@/report.pdf")
        ],
        ["1.3/1.4.dcm", "documents/report.pdf"]
    );
}
