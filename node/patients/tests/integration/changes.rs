//! Tests which merges and updates are rejected, and which have no effect.

use pacsvault_model::wire::v1::{self, change_patient_request::Change};
use pacsvault_patients::{Error, change::Requester, describe::identify, registry::parse_label};

use crate::archive::{ANN, Archive, BOB, TRAUMA, request};

#[test]
fn id_that_several_issuers_use_is_ambiguous() {
    let mut archive = Archive::new();
    archive.store(1, 1, "100@North|Archer^Ann|19700101");
    archive.store(2, 2, "100@South|Baker^Bob|19800202");
    assert!(matches!(
        archive.merge("100", "200"),
        Err(Error::Ambiguous(_))
    ));
    assert!(matches!(
        archive.merge("200", "100"),
        Err(Error::Ambiguous(_))
    ));
    archive.merge("100@North", "200").unwrap();
    assert_eq!(archive.presented(1), ["200@North|Archer^Ann|19700101"]);
}

#[test]
fn merge_target_without_studies_is_found_until_the_merge_is_undone() {
    let mut archive = Archive::new();
    archive.store(1, 1, TRAUMA);
    archive.merge("T", "100@North").unwrap();
    let registry = archive.registry();
    let target = parse_label("100@North").unwrap();
    let pseudonym = registry.pseudonym(&target).unwrap();
    for label in ["100@North", "100"] {
        assert_eq!(registry.find(label).unwrap(), Some(pseudonym), "{label}");
        assert_eq!(identify(registry, label, "").unwrap(), target, "{label}");
    }
    assert_eq!(registry.find("100@South").unwrap(), None);

    assert!(archive.unmerge("T", "100").unwrap());
    assert_eq!(archive.registry().find("100@North").unwrap(), None);
}

#[test]
fn id_that_two_people_use_cannot_be_changed() {
    let mut archive = Archive::new();
    archive.store(1, 1, ANN);
    archive.store(2, 2, "A|Baker^Bob|19800202");
    for result in [
        archive.merge("A", "C"),
        archive.merge("C", "A"),
        archive.update("A", "Archer^Ann"),
    ] {
        assert!(matches!(result, Err(Error::Ambiguous(_))), "{result:?}");
    }
}

#[test]
fn redundant_request_changes_nothing() {
    let mut archive = Archive::new();
    archive.store(1, 1, TRAUMA);
    archive.store(2, 2, BOB);
    archive.merge("T", "A").unwrap();
    archive.merge("A", "C").unwrap();
    for (source, target) in [("B", "B"), ("T", "A"), ("T", "C")] {
        assert!(!archive.merge(source, target).unwrap(), "{source} {target}");
    }
    assert!(!archive.unmerge("B", "C").unwrap());
    assert!(!archive.update("B", "Baker^Bob").unwrap());
    assert!(!archive.update("Unknown", "Doe^Jane").unwrap());
}

#[test]
fn request_that_contradicts_an_earlier_merge_is_invalid() {
    let mut archive = Archive::new();
    archive.merge("T", "A").unwrap();
    assert!(matches!(archive.merge("T", "B"), Err(Error::Invalid(_))));
    assert!(matches!(archive.unmerge("T", "B"), Err(Error::Invalid(_))));
}

#[test]
fn repeated_request_does_not_undo_a_later_change() {
    let mut archive = Archive::new();
    archive.store(1, 1, ANN);
    let first = v1::ChangePatientRequest {
        request_id: "message-1".to_owned(),
        ..request("A", Change::Update(true), "Smith^Ann")
    };
    archive.submit(&first).unwrap();
    archive.update("A", "Taylor^Ann").unwrap();
    assert!(!archive.submit(&first).unwrap());
    assert_eq!(archive.presented(1), ["A|Taylor^Ann|19700101"]);
}

#[test]
fn invalid_value_is_rejected_without_being_quoted() {
    let mut archive = Archive::new();
    let error = archive.update("A", "Archer^Ann|19701301").unwrap_err();
    assert!(matches!(error, Error::Invalid(_)));
    assert!(!error.to_string().contains("19701301"));
}

#[test]
fn change_of_a_reconciler_spares_another_person_with_the_id() {
    for (change, expected) in [
        (Change::Update(true), "A|Smith^Ann|19700101"),
        (Change::MergeInto("C".to_owned()), "C|Smith^Ann|19700101"),
    ] {
        let mut archive = Archive::new();
        archive.requester = Requester::Reconciler;
        archive.store(1, 1, "A|Baker^Bob|19800202");
        archive.store(2, 2, ANN);
        archive
            .submit(&request("A", change, "Smith^Ann|19700101"))
            .unwrap();
        assert_eq!(archive.presented(1), ["A|Baker^Bob|19800202"]);
        assert_eq!(archive.presented(2), [expected]);
        assert_eq!(archive.disputed(1), ["2.1"]);
    }
}

#[test]
fn reconciler_cannot_target_a_retired_id() {
    let mut archive = Archive::new();
    archive.requester = Requester::Reconciler;
    archive.store(1, 1, ANN);
    archive.store(2, 2, BOB);
    archive.merge("A", "C").unwrap();
    for result in [archive.merge("B", "A"), archive.update("A", "Baker^Bob")] {
        assert!(matches!(result, Err(Error::Invalid(_))), "{result:?}");
    }
    assert!(archive.merge("C", "A").unwrap(), "a merge can be reversed");
}
