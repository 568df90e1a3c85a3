//! Any key gives a path of its own, which does no harm.

use std::collections::BTreeSet;

use pacsvault_backup::facts::{folder, path};
use pacsvault_model::ids::{Extent, ObjectKey, VersionNumber};

#[test]
fn all_keys_and_versions_have_short_harmless_paths_that_differ_whatever_the_case() {
    let (long, wide) = ("x".repeat(250), "ü".repeat(125));
    let names =
        ["a", "A", "a.", "a ", "a_", "a~v2", "a.pdf", "a.PDF", "a~v2.pdf", "nul", "com1.txt", "-rf", "metadata.json"];
    let names = names.map(str::to_owned).into_iter().chain([1, 2].map(|end| format!("{long}{end}"))).chain([wide]);
    let objects = ["..", ".", "/", "../../etc/passwd", "a/b", "a\\b", "a/", "/a", "c:a", &"y/".repeat(512)];
    let uids = ["1.2", "1.2.", "1a", "1A", "1.2.v2", &"1A".repeat(64)];
    let keys = (names.flat_map(|name| [format!("main/1.2/@/{name}"), format!("catalog/@bucket/{name}")]))
        .chain(objects.map(|name| format!("catalog/@bucket/{name}")))
        .chain(uids.iter().flat_map(|uid| [format!("main/{uid}/{uid}/{uid}"), format!("main/9/9/{uid}")]));
    let mut seen = BTreeSet::new();
    for key in keys.map(|key| key.parse::<ObjectKey>().expect(&key)) {
        for older in [None, Some(VersionNumber(2)), Some(VersionNumber(u32::MAX))] {
            let whole = format!("{}/{}", folder(&Extent::of(&key)), path(&key, older));
            for part in whole.split('/') {
                let is_odd = part.starts_with(['.', '-']) || part.ends_with(['.', ' ']) || part.contains(['\\', ':']);
                assert!((1..=200).contains(&part.len()) && !is_odd && !["nul", "com1.txt"].contains(&part), "{whole}");
            }
            assert!(!whole.starts_with("catalog/") && seen.insert(whole.to_lowercase()), "{whole}");
        }
    }
    let plain = |key: &str| path(&key.parse().expect("a key"), None);
    assert_eq!([plain("main/1.2/1.3/1.4"), plain("main/1.2/@/report.pdf")], ["1.3/1.4.dcm", "documents/report.pdf"]);
}
