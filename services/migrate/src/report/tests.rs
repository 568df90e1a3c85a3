#![allow(clippy::unwrap_used, reason = "tests")]

use pacsvault_security::{Authority, Role, pki::CertificateRequest};
use tempfile::TempDir;

use super::*;
use crate::{
    archives::Study,
    outcome::{ProblemKind, StudyOutcome},
    reconcile::{History, Reconciled},
    state::Description,
};

/// Returns a directory with a report about one incomplete study, and the CA certificate.
fn signed_by(role: Role) -> (TempDir, String) {
    let now = wall_now();
    let authority = Authority::generate(now).unwrap();
    let request = CertificateRequest {
        role,
        name: "migration",
        hosts: &[],
        now,
        days: 1,
    };
    let issued = authority.certify(&request).unwrap();
    let ca_pem = authority.certificate_pem().to_owned();
    let credentials =
        Credentials::from_pem(&ca_pem, &issued.certificate_pem, &issued.key_pem, now).unwrap();

    let dir = tempfile::tempdir().unwrap();
    let description = Description {
        cluster: authority.cluster().to_string(),
        ..Description::default()
    };
    let state = State::open(dir.path(), &description).unwrap();
    state.add_studies(&[Study::from_uid("1.2")]).unwrap();
    let reconciled = Reconciled {
        outcome: StudyOutcome {
            study_uid: "1.2".to_owned(),
            problems: vec![ProblemKind::QueryFailed.with_detail("<script>")],
            ..StudyOutcome::default()
        },
        history: History::default(),
        copied_count: 0,
    };
    state.save_study(&reconciled).unwrap();
    write(&state, None, dir.path(), &credentials).unwrap();
    (dir, ca_pem)
}

fn is_rejected(dir: &TempDir, ca_pem: &str) -> bool {
    matches!(verify(dir.path(), ca_pem), Err(Error::InvalidReport(_)))
}

#[test]
fn report_verifies_only_with_its_own_ca() {
    let (dir, ca_pem) = signed_by(Role::Operator);
    let (summary, signer) = verify(dir.path(), &ca_pem).unwrap();
    assert_eq!(summary.studies.incomplete, 1);
    assert_eq!(signer.name, "migration");
    assert!(is_rejected(&dir, &signed_by(Role::Operator).1));
}

#[test]
fn modified_migration_report_is_rejected() {
    for name in [JSON_FILE, HTML_FILE] {
        let (dir, ca_pem) = signed_by(Role::Gateway);
        let original = fs::read_to_string(dir.path().join(name)).unwrap();
        let modified = original.replace("1.2", "1.3");
        fs::write(dir.path().join(name), &modified).unwrap();
        assert!(is_rejected(&dir, &ca_pem));

        let [old, new] =
            [original, modified].map(|text| Digest(Sha256::digest(text).into()).to_string());
        let path = dir.path().join(SIGNATURE_FILE);
        let signature = fs::read_to_string(&path).unwrap();
        assert!(signature.contains(&old));
        fs::write(path, signature.replace(&old, &new)).unwrap();
        assert!(is_rejected(&dir, &ca_pem));
    }
}

#[test]
fn auditor_cannot_sign_a_report() {
    let (dir, ca_pem) = signed_by(Role::Auditor);
    assert!(is_rejected(&dir, &ca_pem));
}

#[test]
fn findings_are_escaped() {
    let (dir, _) = signed_by(Role::Gateway);
    let page = fs::read_to_string(dir.path().join(HTML_FILE)).unwrap();
    assert!(page.contains("&lt;script&gt;"));
}

#[test]
fn golden_report_verifies() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden");
    let ca_pem = fs::read_to_string(dir.join("ca.pem")).unwrap();
    let (summary, _) = verify(&dir, &ca_pem).unwrap();
    assert!(summary.missing_instances > Some(0));
}
