//! Compares a read of a study with the history.
//!
//! A read must reflect every request that was acknowledged before it began. It may also reflect any
//! other request that was sent before it ended.

use std::collections::HashSet;

use crate::{
    history::{History, Position},
    instance::Observation,
    record::{FindingKind, Patient, Study},
};

/// The result of a retrieval, or of a search for the instances of a study.
pub struct Reading {
    pub began: Position,
    pub instances: Vec<Observation>,
    /// After an error, the absence of an instance proves nothing.
    pub error: Option<String>,
}

#[derive(Debug)]
pub struct Discrepancy {
    pub kind: FindingKind,
    pub subject: String,
    pub detail: String,
    /// Whether the answer was correct at an earlier time, as that of an isolated site can be.
    pub is_stale: bool,
}

impl Discrepancy {
    pub fn new(kind: FindingKind, subject: &str, detail: &str) -> Self {
        Self {
            kind,
            subject: subject.to_owned(),
            detail: detail.to_owned(),
            is_stale: false,
        }
    }

    fn stale(mut self) -> Self {
        self.is_stale = true;
        self
    }
}

/// Checks a reading against a `history` that was obtained after the reading ended.
pub fn check_reading(history: &History, study: &Study, reading: &Reading) -> Vec<Discrepancy> {
    let mut found = Vec::new();
    for observed in &reading.instances {
        let uid = &observed.uid;
        let Some(sent) = history.instance(study, uid) else {
            let detail = format!("the instance {uid:?} is not an image of this study");
            found.push(Discrepancy::new(
                FindingKind::WrongContent,
                &study.uid,
                &detail,
            ));
            continue;
        };
        if let Some(digest) = &observed.digest
            && *digest != sent.digest
        {
            let detail = format!("the digest is {digest} instead of {}", sent.digest);
            found.push(Discrepancy::new(FindingKind::WrongContent, uid, &detail));
        }
        if let Some(rejection) = sent.rejection
            && history.succeeded_before(rejection, reading.began)
        {
            let detail = "the instance was returned after its rejection";
            found.push(Discrepancy::new(FindingKind::RejectedVisible, uid, detail).stale());
        }
        found.extend(check_patient(history, study, observed, reading.began));
    }
    if reading.error.is_none() {
        let returned: HashSet<_> = reading.instances.iter().map(|seen| &seen.uid).collect();
        for uid in history.required_instances(study, reading.began) {
            if !returned.contains(uid) {
                let detail = "the acknowledged instance was not returned";
                found.push(Discrepancy::new(FindingKind::Lost, uid, detail).stale());
            }
        }
    }
    found
}

/// Checks the patient under which a study, or one of its instances, was returned.
pub fn check_patient(
    history: &History,
    study: &Study,
    observed: &Observation,
    began: Position,
) -> Option<Discrepancy> {
    let mut outdated = Vec::new();
    let mut allowed = vec![&study.patient];
    for (request, patient) in history.patient_changes(study) {
        if history.succeeded_before(*request, began) {
            outdated.append(&mut allowed);
        }
        allowed.push(patient);
    }
    if allowed.contains(&&observed.patient) {
        return None;
    }
    // A patient from outside the test could be a real person, whom the report must not name.
    let actual = if observed.patient.id.contains(&history.test_id) {
        describe(&observed.patient)
    } else {
        "a patient from outside this test".to_owned()
    };
    Some(Discrepancy {
        kind: FindingKind::WrongPatient,
        subject: observed.uid.clone(),
        detail: format!("expected {}, but found {actual}", describe(allowed[0])),
        is_stale: outdated.contains(&&observed.patient),
    })
}

fn describe(patient: &Patient) -> String {
    format!(
        "{} ({}, {}, {})",
        patient.id, patient.name, patient.birth_date, patient.sex
    )
}
