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
fn merge_target_without_studies_is_found() {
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
    archive.requester = Requester::Reconciler;
    for (label, values) in [("B", "Baker^Bob"), ("New", "Cook^Cy|19900303")] {
        assert!(
            archive.update(label, values).unwrap(),
            "the statement is new"
        );
        assert!(!archive.update(label, values).unwrap(), "{label}");
    }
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
