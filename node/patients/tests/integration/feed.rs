//! Tests which images follow the messages of a hospital information system.

use pacsvault_model::{
    catalog::identity::conflict_kind_name, wire::v1::change_patient_request::Change,
};
use pacsvault_patients::change::Requester;

use crate::archive::{Archive, request};

/// Runs the steps in `script`, and returns how each image is presented, followed by the open conflicts.
/// A disputed image ends with `?`.
///
/// | Step | Meaning |
/// |---|---|
/// | `image LABEL VALUES` | Stores a study |
/// | `A08 LABEL VALUES` | States demographics |
/// | `A40 SOURCE TARGET VALUES` | Merges |
/// | `A37 SOURCE TARGET` | Unmerges |
/// | `accept` | Accepts the first conflict |
/// | `curator` | The following changes come from a curator |
fn run(script: &str) -> String {
    let mut archive = Archive::with_feed();
    let mut count = 0;
    for step in script.split(", ") {
        let step = expand(step);
        let (label, change, values) = match Vec::from_iter(step.split(' '))[..] {
            ["image", label, values] => {
                count += 1;
                archive.store(count, count, &format!("{label}|{values}"));
                continue;
            }
            ["accept"] => {
                archive.accept(&archive.conflicts()[0]);
                continue;
            }
            ["curator"] => {
                archive.requester = Requester::Curator;
                continue;
            }
            ["A08", label, values] => (label, Change::Update(true), values),
            ["A40", source, target, values] => {
                (source, Change::MergeInto(target.to_owned()), values)
            }
            ["A37", source, target] => (source, Change::UnmergeFrom(target.to_owned()), ""),
            _ => panic!("invalid step {step}"),
        };
        archive.submit(&request(label, change, values)).unwrap();
    }
    let describe = |study| {
        let mark = if archive.disputed(study).is_empty() {
            ""
        } else {
            "?"
        };
        archive.presented(study).concat() + mark
    };
    let kinds = archive.conflict_kinds().into_iter().map(conflict_kind_name);
    Vec::from_iter((1..=count).map(describe).chain(kinds.map(str::to_owned))).join(" ")
}

fn expand(text: &str) -> String {
    [
        ("$ann", "Archer^Ann|19700101"),
        ("$married", "Smith^Ann|19700101"),
        ("$mistyped", "Archer^Ann|19700110"),
        ("$twin", "Archer^Bea|19700101"),
        ("$bob", "Baker^Bob|19800202"),
        ("$son", "Baker^Bob|20100303"),
        ("$trauma", "Trauma^One|19000101"),
    ]
    .iter()
    .fold(text.to_owned(), |text, (name, values)| {
        text.replace(name, values)
    })
}

fn check(cases: &[(&str, &str)]) {
    for (script, expected) in cases {
        assert_eq!(run(script), expand(expected), "{script}");
    }
}

#[test]
fn statement_applies_only_to_confirmed_images() {
    check(&[
        ("A08 A $ann, A08 A $married, image A $ann", "A|$married"),
        ("A08 A $ann, image A $married, A08 A $married", "A|$married"),
        (
            "image A $ann, image A $married, A08 A $married",
            "A|$married A|$married",
        ),
        ("image A $bob, A08 A $ann", "A|$bob? demographics"),
        ("image A $twin, A08 A $ann", "A|$twin? demographics"),
        (
            "image A Roe^Tom|19500101, A08 A Roe^Tom|19850606",
            "A|Roe^Tom|19500101? demographics",
        ),
        (
            "image A Roe^Tom|19850101, A08 A Roe^Tom|19850606",
            "A|Roe^Tom|19850606",
        ),
        (
            "A08 A $ann, image A $twin, A08 A $twin, A08 A $ann",
            "A|$twin? demographics",
        ),
        (
            "image A Baker^Bob|, A08 A $ann",
            "A|Baker^Bob|? demographics",
        ),
        (
            "A08 A $ann, image A $bob, A08 A $married",
            "A|$bob? demographics",
        ),
        (
            "image A $ann, image A $twin, A08 A $ann",
            "A|$ann A|$twin? demographics",
        ),
        (
            "image A $twin, image A $ann, A08 A $ann",
            "A|$twin? A|$ann demographics",
        ),
        (
            "A08 A $ann, image A $trauma, A08 A $married",
            "A|$trauma? demographics",
        ),
    ]);
}

#[test]
fn overwritten_registration_opens_one_review() {
    check(&[
        (
            "image A $ann, A08 A $married, image A $married, A08 A $bob",
            "A|$ann? A|$married? demographics",
        ),
        (
            "image A $ann, A08 A Baker^Bob|, A08 A |19800202",
            "A|$ann? demographics",
        ),
        ("image A $ann, A08 A $bob, A08 A $ann", "A|$ann"),
        (
            "image A $ann, A08 A $bob, image A $bob, curator, A08 A $ann",
            "A|$ann A|$bob? demographics",
        ),
        (
            "image A $ann, A08 A $trauma, image A $trauma, A08 A $ann",
            "A|$ann A|$trauma? demographics",
        ),
        (
            "image T $trauma, A40 T A $ann, A08 A $bob",
            "T|$trauma? demographics",
        ),
        ("image A $ann, A08 A $bob, accept", "A|$bob"),
        (
            "image A $bob, A08 A $ann, accept, A08 A Cook^Cy|19600303, accept",
            "A|Cook^Cy|19600303",
        ),
        (
            "image A $ann, image A $mistyped, accept, A08 A $married",
            "A|$married A|$married",
        ),
    ]);
}

#[test]
fn merge_moves_only_confirmed_images() {
    check(&[
        (
            "image T $trauma, image T Trauma^One|19010101",
            "T|$trauma T|Trauma^One|19010101",
        ),
        (
            "image T $trauma, image T Trauma^One|19010101, A40 T A $ann",
            "A|$ann A|$ann",
        ),
        (
            "A40 T A $ann, image T $trauma, image T $bob",
            "A|$ann T|$bob? demographics",
        ),
        (
            "image T $trauma, A40 T A $ann, A40 A C $married",
            "C|$married",
        ),
        (
            "image A $ann, image A $twin, A40 A C $ann",
            "C|$ann A|$twin? demographics",
        ),
        ("image B $bob, A40 B A $ann", "B|$bob? demographics"),
        ("image B $bob, A40 B A $ann, accept", "A|$ann"),
        (
            "image B $bob, A40 B A $ann, accept, A40 A C Cook^Cy|19600303, accept",
            "C|Cook^Cy|19600303",
        ),
        (
            "image T $trauma, image B $bob, A08 B $trauma, accept, A40 B T $ann, A08 T $ann",
            "T|$ann B|$bob? demographics",
        ),
        (
            "image A $ann, image C $ann, A40 A C $ann, A40 C A $ann",
            "A|$ann A|$ann",
        ),
    ]);
}

#[test]
fn contradicted_merge_waits_for_a_review() {
    check(&[
        (
            "image S $son, A40 S F $bob, A37 S F, image S $son",
            "S|$son S|$son merge",
        ),
        (
            "image S $son, A40 S F $bob, A37 S F, curator, A37 S F",
            "S|$son",
        ),
        (
            "image S $son, A40 S F $bob, A37 S F, curator, A40 S F $bob",
            "F|$bob",
        ),
        (
            "image T $trauma, A40 T A $ann, A08 T $ann, image T $trauma",
            "A|$ann A|$ann",
        ),
        (
            "image T $trauma, A40 T A $ann, A08 T $trauma, image T $trauma, A40 T B $bob",
            "A|$ann T|$trauma merge",
        ),
        (
            "image S $son, A40 S F $ann, A37 S F, curator, A40 S F $ann, accept",
            "F|$ann",
        ),
        ("A40 T A $ann, A08 T $bob, image T $bob", "T|$bob"),
    ]);
}

#[test]
fn image_that_no_search_by_id_finds_opens_a_review() {
    check(&[
        ("A08 12 $ann, image 21 $ann", "21|$ann other-id"),
        ("A08 12 $ann, A08 21 $ann, image 21 $ann", "21|$ann"),
        ("A08 A@New $ann, image A@Old $ann", "A@Old|$ann other-id"),
        (
            "image A@Old $ann, A08 A@New $ann, image A@New $ann",
            "A@Old|$ann A@New|$ann other-id",
        ),
        (
            "image A@Old $ann, image A@New $ann, A40 A@Old A@New $ann",
            "A@New|$ann A@New|$ann",
        ),
        (
            "image A@Old $bob, image A@New $ann",
            "A@Old|$bob A@New|$ann",
        ),
    ]);
}
