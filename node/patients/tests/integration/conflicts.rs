//! Tests the evidence that opens a conflict, and the changes that close it.

use pacsvault_model::wire::v1::{ConflictKind, RejectionReason};
use pacsvault_patients::describe;

use crate::archive::{ANN, Archive, BOB, TRAUMA, patient_attributes, study_uid};

const BOB_AS_ANN: &str = "A|Baker^Bob|19800202";

#[test]
fn variants_of_one_name_are_not_a_conflict() {
    let mut archive = Archive::new();
    archive.store(1, 1, ANN);
    archive.store(1, 2, "A|ARCHER^ANN^AMY|");
    archive.store(2, 3, "A||19700101");
    assert!(archive.conflicts().is_empty());
}

#[test]
fn mixed_study_is_a_conflict_until_its_cause_is_fixed() {
    let remedies: [fn(&mut Archive); 3] = [
        |archive| archive.reject(1, 2, RejectionReason::PatientSafety),
        |archive| archive.correct(1, "12-3", "1-23|Archer^Ann|19700101"),
        |archive| assert!(archive.merge("12-3", "1-23").unwrap()),
    ];
    for remedy in remedies {
        let mut archive = Archive::new();
        archive.store(1, 1, "1-23|Archer^Ann|19700101");
        archive.store(1, 2, "12-3|Archer^Ann|19700101");
        assert_eq!(archive.conflict_kinds(), [ConflictKind::MixedStudy]);
        remedy(&mut archive);
        assert!(archive.conflicts().is_empty());
    }
}

#[test]
fn different_demographics_are_a_conflict_until_either_study_is_fixed() {
    let remedies: [fn(&mut Archive); 4] = [
        |archive| archive.correct(1, "A", "C|Archer^Ann|19700101"),
        |archive| archive.correct(2, "A", BOB),
        |archive| archive.reject(1, 1, RejectionReason::PatientSafety),
        |archive| archive.erase(1, 1),
    ];
    for remedy in remedies {
        let mut archive = Archive::new();
        archive.store(1, 1, ANN);
        archive.store(2, 2, BOB_AS_ANN);
        assert_eq!(archive.conflict_kinds(), [ConflictKind::Demographics]);
        assert_eq!(archive.conflicts()[0].studies.len(), 2);
        remedy(&mut archive);
        assert!(archive.conflicts().is_empty());
    }
}

#[test]
fn studies_that_are_assessed_together_are_compared() {
    let mut archive = Archive::new();
    archive.store_unassessed(1, 1, &patient_attributes(ANN));
    archive.store(2, 2, BOB_AS_ANN);
    assert_eq!(archive.conflict_kinds(), [ConflictKind::Demographics]);
}

#[test]
fn merge_does_not_hide_the_reuse_of_a_temporary_id() {
    let mut archive = Archive::new();
    archive.store(1, 1, TRAUMA);
    archive.store(2, 2, ANN);
    archive.merge("T", "A").unwrap();
    archive.store(3, 3, "T|Baker^Bob|19800202");
    assert_eq!(archive.conflict_kinds(), [ConflictKind::Demographics]);
}

#[test]
fn duplicate_instance_is_a_conflict_until_the_patients_are_merged() {
    for (source, target) in [("A", "B"), ("B", "A")] {
        let mut archive = Archive::new();
        archive.store(1, 1, ANN);
        archive.store(2, 1, BOB);
        assert_eq!(archive.conflict_kinds(), [ConflictKind::DuplicateInstance]);
        archive.merge(source, target).unwrap();
        assert!(archive.conflicts().is_empty());
    }
}

#[test]
fn erased_study_that_returns_is_a_conflict() {
    let mut archive = Archive::new();
    archive.store(1, 1, ANN);
    archive.erase(1, 1);
    assert!(archive.conflicts().is_empty());
    archive.store(1, 1, ANN);
    assert_eq!(archive.conflict_kinds(), [ConflictKind::ErasedStudy]);
}

#[test]
fn accepted_conflict_reopens_only_for_new_evidence() {
    let mut archive = Archive::new();
    archive.store(1, 1, ANN);
    archive.store(2, 2, BOB_AS_ANN);
    archive.accept(&archive.conflicts()[0]);
    archive.store(3, 3, BOB_AS_ANN);
    assert!(archive.conflicts().is_empty());
    archive.store(4, 4, "A|Cook^Cy|19900303");
    assert!(!archive.conflicts().is_empty());
}

#[test]
fn redacted_conflict_has_no_demographics() {
    let mut archive = Archive::new();
    archive.store(1, 1, ANN);
    archive.store(1, 2, BOB_AS_ANN);
    let mut patients = archive.conflicts().remove(0).studies.remove(0).patients;
    assert_eq!(patients.len(), 2);
    describe::redact(&mut patients);
    assert_eq!(patients.len(), 1);
    assert!(patients[0].name.is_empty() && patients[0].birth_date.is_empty());
}

#[test]
fn incomplete_demographics_do_not_hide_another_person() {
    for (incomplete, second) in [("A", BOB_AS_ANN), ("A|Archer^Ann", "A|Archer^Ann|19450505")] {
        let mut archive = Archive::new();
        archive.store(1, 1, incomplete);
        archive.store(2, 2, ANN);
        archive.update("A", "Smith^Ann").unwrap();
        assert!(archive.conflicts().is_empty());
        archive.store(3, 3, second);
        assert_eq!(archive.conflict_kinds(), [ConflictKind::Demographics]);
    }
}

#[test]
fn demographics_that_a_merge_copied_from_a_misfiled_study_are_a_conflict() {
    let mut archive = Archive::new();
    archive.store(1, 1, TRAUMA);
    archive.store(2, 2, BOB_AS_ANN);
    archive.merge("T", "A").unwrap();
    archive.update("B", "Baker^Bob|19800202").unwrap();
    archive.correct(2, "A", BOB);
    archive.store(3, 3, ANN);
    assert_eq!(archive.conflict_kinds(), [ConflictKind::Demographics]);
    archive.update("A", "Archer^Ann|19700101").unwrap();
    assert_eq!(archive.presented(1), [ANN]);
    assert!(archive.conflicts().is_empty());
}

#[test]
fn misfiled_study_does_not_make_the_others_disputed() {
    let mut archive = Archive::new();
    for (number, patient) in [(3, ANN), (2, BOB_AS_ANN), (1, ANN)] {
        archive.store(number, number, patient);
    }
    assert_eq!(
        [1, 2, 3].map(|study| archive.disputed(study).len()),
        [0, 1, 0]
    );
}

/// A disaster recovery stores the studies in any order.
#[test]
fn warnings_do_not_depend_on_the_order_of_assessments() {
    use ConflictKind::{Demographics, OtherId};
    let ann_elsewhere = "A@SOUTH|Archer^Ann|19700101";
    let cases: [([&str; 3], [&[ConflictKind]; 3]); 4] = [
        ([ANN, BOB_AS_ANN, ANN], [&[], &[Demographics], &[]]),
        (
            [ANN, BOB_AS_ANN, BOB_AS_ANN],
            [&[], &[Demographics], &[Demographics]],
        ),
        ([BOB_AS_ANN, ANN, BOB], [&[], &[Demographics], &[]]),
        ([ANN, ann_elsewhere, BOB], [&[OtherId], &[OtherId], &[]]),
    ];
    for (patients, expected) in cases {
        for order in [
            [1, 2, 3],
            [1, 3, 2],
            [2, 1, 3],
            [2, 3, 1],
            [3, 1, 2],
            [3, 2, 1],
        ] {
            let mut archive = Archive::new();
            for (study, patient) in (1..).zip(patients) {
                archive.store_unassessed(study, study, &patient_attributes(patient));
            }
            for count in 1..=order.len() {
                archive.assess_among(|uid| {
                    order[..count].iter().any(|study| study_uid(*study) == *uid)
                });
            }
            let warnings = [1, 2, 3].map(|study| archive.warnings(study));
            assert_eq!(warnings, expected, "{patients:?} in the order {order:?}");
        }
    }
}
