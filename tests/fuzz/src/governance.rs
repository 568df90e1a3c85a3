//! Targets for exports of the audit log, their checkpoints, report signatures, policy files and
//! feed cursors.

use std::sync::LazyLock;

use pacsvault_client::audit::Verifier;
use pacsvault_model::{
    audit::{Omitted, Record, Tree, leaf_hash},
    catalog::{access::differences, feed::FeedStart},
    ids::{Digest, WallMillis},
    origin::Principal,
    policy::Policy,
    wire::v1,
};
use pacsvault_security::{
    Authority, Credentials, Role, Signer,
    checkpoint::Checkpoint,
    pki::CertificateRequest,
    report_signature::{ReportDigests, ReportSignature},
};

use crate::target::to_seeds;

const NOW: WallMillis = WallMillis(1_700_000_000_000);
/// The number of records that a subtree hash replaces at the start of the exported log.
const OMITTED_COUNT: u64 = 2;
/// The optional sections of a policy file.
const POLICY_SECTIONS: &str = r#"
blocked = ["user/mallory"]

[oidc]
issuer = "https://login.example.org/realms/hospital"
client_id = "pacsvault"

[[tenants]]
name = "main"
trash_retention = "30d"

[[tenants.retention_rules]]
name = "mammograms"
when = ["Modality=MG"]
years = 5
years_if_latest = 10
"#;

/// The node that signs the checkpoints. Its keys are random, so the mutations differ between runs.
/// A failure still prints its input.
static NODE: LazyLock<Credentials> = LazyLock::new(|| credentials(Role::Node));
static GATEWAY: LazyLock<Credentials> = LazyLock::new(|| credentials(Role::Gateway));

fn credentials(role: Role) -> Credentials {
    let request = CertificateRequest {
        role,
        name: "a1",
        hosts: &["a1.example".to_owned()],
        now: NOW,
        days: 30,
    };
    let authority = Authority::generate(NOW).expect("a CA");
    let issued = authority.certify(&request).expect("a certificate");
    let ca_pem = authority.certificate_pem();
    Credentials::from_pem(ca_pem, &issued.certificate_pem, &issued.key_pem, NOW)
        .expect("valid credentials")
}

fn report_digests() -> ReportDigests {
    ReportDigests {
        json_sha256: "1".repeat(64),
        html_sha256: "2".repeat(64),
    }
}

pub fn signature_seeds() -> Vec<Vec<u8>> {
    to_seeds(&[ReportSignature::sign(&GATEWAY, report_digests(), NOW).expect("a signature")])
}

pub fn migration_signature(input: &[u8]) -> bool {
    ReportSignature::verify(input, GATEWAY.ca_pem())
        .inspect(|(digests, _)| assert_eq!(*digests, report_digests()))
        .is_ok()
}

pub fn checkpoint_seeds() -> Vec<Vec<u8>> {
    to_seeds(&[sign_checkpoint(&Tree::default())])
}

pub fn audit_checkpoint(input: &[u8]) -> bool {
    Checkpoint::verify(&String::from_utf8_lossy(input), NODE.ca_pem()).is_ok()
}

pub fn export_seeds() -> Vec<Vec<u8>> {
    let subtree_hash = Digest([1; 32]);
    let omitted = Omitted {
        omitted: OMITTED_COUNT,
        hash: subtree_hash.to_string(),
    };
    let mut tree = Tree::default();
    tree.push(OMITTED_COUNT, subtree_hash, |_, _| ());
    let mut lines = vec![serde_json::to_string(&omitted).expect("valid JSON")];
    for _ in 0..3 {
        let record = Record {
            number: tree.size(),
            time: "2023-11-14T22:13:20Z".to_owned(),
            action: "read".to_owned(),
            principal: "gateway/main".to_owned(),
            resource: "main/1.2".to_owned(),
            ..Record::default()
        };
        let line = serde_json::to_string(&record).expect("valid JSON");
        tree.push(1, leaf_hash(line.as_bytes()), |_, _| ());
        lines.push(line);
    }
    lines.push(sign_checkpoint(&tree));
    to_seeds(&[lines.join("\n")])
}

/// The last line of an export is its checkpoint.
pub fn audit_export(input: &[u8]) -> bool {
    let text = String::from_utf8_lossy(input);
    let mut lines = text.lines();
    let checkpoint = lines.next_back().unwrap_or_default();
    let mut verifier = Verifier::default();
    lines.all(|line| verifier.push_line(line).is_ok())
        && verifier.finish(checkpoint, NODE.ca_pem()).is_ok()
}

pub fn policy_seeds() -> Vec<Vec<u8>> {
    let administrator: Principal = "operator/admin".parse().expect("a principal");
    let initial = Policy::initial(&administrator).message().clone();
    let complete = v1::Policy {
        grants: initial.grants.clone(),
        ..toml::from_str(POLICY_SECTIONS).expect("valid TOML")
    };
    let development = Policy::development().message().clone();
    let encode = |policy: v1::Policy| toml::to_string(&policy).expect("valid TOML");
    to_seeds(&[initial, complete, development].map(encode))
}

/// `pacsvault access policy apply` parses a file, validates it and displays the changes.
pub fn policy_file(input: &[u8]) -> bool {
    let Ok(message) = toml::from_str::<v1::Policy>(&String::from_utf8_lossy(input)) else {
        return false;
    };
    let Ok(policy) = Policy::try_from(message) else {
        return false;
    };
    differences(&v1::Policy::default(), policy.message());
    true
}

pub fn cursor_seeds() -> Vec<Vec<u8>> {
    to_seeds(&["oldest", "latest", "42-8c1f0e5a7b3d9264"])
}

/// Each cursor has only one spelling, because consumers compare cursors as text.
pub fn feed_cursor(input: &[u8]) -> bool {
    let text = String::from_utf8_lossy(input);
    let start = text.parse::<FeedStart>();
    if let Ok(FeedStart::After(cursor)) = start {
        assert_eq!(cursor.to_string(), text);
    }
    start.is_ok()
}

fn sign_checkpoint(tree: &Tree) -> String {
    let signer = Signer::new(&NODE).expect("a node can sign");
    Checkpoint::sign(&signer, tree.size(), tree.root(), NOW)
}
