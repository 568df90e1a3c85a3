//! Tests the patient under which a study is presented.

use pacsvault_dicom::tags;
use pacsvault_model::{
    catalog::command::Attribute,
    wire::v1::{RejectionReason, change_patient_request::Change},
};
use pacsvault_patients::{describe, study::Study};

use crate::archive::{ANN, Archive, BOB, TRAUMA, patient_attributes, request, study_uid};

/// Returns an archive in which the studies 1, 2 and 3 belong to `TRAUMA`, `ANN` and `BOB`.
fn three_patients() -> Archive {
    let mut archive = Archive::new();
    for (number, patient) in [(1, TRAUMA), (2, ANN), (3, BOB)] {
        archive.store(number, number, patient);
    }
    archive
}

#[test]
fn merge_applies_to_studies_that_arrive_later() {
    let mut archive = three_patients();
    archive.merge("T", "A").unwrap();
    archive.store(4, 4, TRAUMA);
    assert_eq!(archive.presented(4), [ANN]);
    assert!(archive.conflicts().is_empty());
}

#[test]
fn merge_target_does_not_need_studies() {
    let mut archive = three_patients();
    let merge = request("T", Change::MergeInto("C".to_owned()), "Cook^Cy|19900303");
    archive.submit(&merge).unwrap();
    archive.merge("A", "C").unwrap();
    assert_eq!(archive.presented(1), ["C|Cook^Cy|19900303"]);
    assert_eq!(archive.presented(2), ["C|Cook^Cy|19900303"]);
}

#[test]
fn undone_merge_leaves_no_trace_in_a_chain() {
    let mut archive = three_patients();
    archive.merge("A", "B").unwrap();
    archive.merge("T", "A").unwrap();
    assert_eq!(archive.presented(1), [BOB]);
    archive.unmerge("A", "B").unwrap();
    assert_eq!(archive.presented(1), [ANN]);
}

#[test]
fn undone_update_leaves_no_trace_in_merged_patients() {
    let mut archive = three_patients();
    archive.update("A", "Smith^Ann").unwrap();
    archive.merge("T", "A").unwrap();
    assert_eq!(archive.presented(1), ["A|Smith^Ann|19700101"]);
    archive
        .submit(&request("A", Change::Reset(true), ""))
        .unwrap();
    assert_eq!(archive.presented(1), [ANN]);
}

#[test]
fn reversed_merge_presents_both_patients_as_the_former_source() {
    let mut archive = three_patients();
    archive.merge("A", "B").unwrap();
    archive.merge("B", "A").unwrap();
    assert_eq!(archive.presented(2), [ANN]);
    assert_eq!(archive.presented(3), [ANN]);
}

#[test]
fn merge_does_not_affect_the_same_id_of_another_issuer() {
    let mut archive = three_patients();
    archive.store(4, 4, "T@North|Turner^Tom|19600404");
    archive.merge("T@", "A").unwrap();
    assert_eq!(archive.presented(1), [ANN]);
    assert_eq!(archive.presented(4), ["T@North|Turner^Tom|19600404"]);
}

#[test]
fn corrected_study_follows_the_rules_of_its_new_patient() {
    let mut archive = three_patients();
    archive.correct(1, "T", ANN);
    archive.merge("T", "C").unwrap();
    assert_eq!(archive.presented(1), [ANN]);
    archive.merge("A", "B").unwrap();
    assert_eq!(archive.presented(1), [BOB]);
}

#[test]
fn update_applies_to_a_study_that_is_reinstated_later() {
    let mut archive = three_patients();
    archive.reject(2, 2, RejectionReason::Quality);
    archive.update("A", "Smith^Ann").unwrap();
    assert!(archive.presented(2).is_empty());
    archive.reject(2, 2, RejectionReason::Withdrawn);
    assert_eq!(archive.presented(2), ["A|Smith^Ann|19700101"]);
}

#[test]
fn earlier_view_ignores_later_changes() {
    let mut archive = three_patients();
    let before = archive.now();
    archive.merge("T", "A").unwrap();
    let merged = archive.now();
    archive.reject(1, 1, RejectionReason::Quality);
    assert_eq!(archive.presented_at(1, Some(before)), [TRAUMA]);
    assert_eq!(archive.presented_at(1, Some(merged)), [ANN]);
}

#[test]
fn storage_order_matters_only_if_lookup_attributes_disagree() {
    let mut archive = Archive::new();
    for (instance, date, expected) in [(1, "20240501", 0), (2, "", 0), (3, "19990101", 3)] {
        let mut attributes = patient_attributes(ANN);
        attributes.push(Attribute {
            tag: tags::STUDY_DATE,
            value: date.to_owned(),
        });
        archive.store_unassessed(1, instance, &attributes);
        let uid = study_uid(1);
        let study = Study::load(archive.registry(), &uid, None).unwrap();
        let groups = study.visible_groups().unwrap();
        let precedence = study.precedence(&groups).unwrap();
        assert_eq!(precedence.len(), expected);
        let times = groups
            .iter()
            .map(|group| precedence.get(&group.stored.study_attributes));
        assert!(times.is_sorted());
    }
}

#[test]
fn rules_do_not_rename_another_person_who_is_imaged_under_the_id() {
    let mut archive = three_patients();
    archive.update("A", "Smith^Ann").unwrap();
    archive.merge("T", "A").unwrap();
    for (number, (received, presented, is_disputed)) in (4..).zip([
        ("A|Cook^Cy|19900303", "A|Cook^Cy|19900303", true),
        ("T|Cook^Cy|19900303", "T|Cook^Cy|19900303", true),
        ("A|Cook^Cy|", "A|Cook^Cy|", true),
        ("A|Archer^Ann|19450505", "A|Archer^Ann|19450505", true),
        ("A|Archer^Bea|19700101", "A|Archer^Bea|19700101", true),
        ("T|Archer^Bea|19700101", "T|Archer^Bea|19700101", true),
        ("A|ARCHER^ANN|", "A|Smith^Ann|", false),
    ]) {
        archive.store(number, number, received);
        assert_eq!(archive.presented(number), [presented]);
        assert_eq!(
            !archive.disputed(number).is_empty(),
            is_disputed,
            "{received}"
        );
    }
}

#[test]
fn correction_does_not_apply_to_a_later_instance() {
    let mut archive = three_patients();
    archive.correct(3, "B", ANN);
    archive.store(3, 4, BOB);
    assert_eq!(archive.presented(3), [ANN, BOB]);
    assert_eq!(archive.disputed(3), ["2.4"]);
}

#[test]
fn description_of_a_study_reveals_a_merge() {
    let mut archive = three_patients();
    archive.merge("B", "A").unwrap();
    let uid = study_uid(3);
    let study = Study::load(archive.registry(), &uid, None).unwrap();
    let patients = describe::study(&study).unwrap();
    let names = patients.iter().map(|patient| patient.name.as_str());
    assert_eq!(Vec::from_iter(names), ["Archer^Ann", "Baker^Bob"]);
}
