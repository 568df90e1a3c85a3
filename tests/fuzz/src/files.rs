//! Targets for stored records, and for files that are exchanged with other people.

use std::{fs, path::Path};

use pacsvault_keys::{Keyring, KeyringFile, RootKey, bundle, shares};
use pacsvault_model::{
    checksum::crc32c,
    ids::{ClusterId, Digest, NodeName, ObjectKey, Tenant, Uid, VolumeId, WallMillis},
    origin::{Endpoint, Principal},
    receipt::Receipt,
    shard::Label,
};
use pacsvault_security::{
    Authority, Identity, Role, SignedReceipt, client_certificate, pki::CertificateRequest,
};
use pacsvault_volume::format::{Record, RecordBody};
use rustls_pki_types::{CertificateDer, pem::PemObject};

use crate::target::to_seeds;

const CLUSTER: ClusterId = ClusterId([7; 16]);

/// Returns the values of one kind in the catalog's golden file, which has a line `KIND HEX` for
/// each.
pub fn golden(kind: &str) -> Vec<Vec<u8>> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../../node/catalog/tests/integration/catalog_golden.txt");
    let decode_hex = |text: &str| {
        let byte_at = |index| u8::from_str_radix(&text[index..index + 2], 16).expect("a byte");
        (0..text.len()).step_by(2).map(byte_at).collect()
    };
    let text = fs::read_to_string(path).expect("the golden file");
    text.lines()
        .filter_map(|line| line.strip_prefix(kind)?.strip_prefix(' '))
        .map(decode_hex)
        .collect()
}

/// Prefers a directory in memory, because a busy disk would slow down every iteration.
fn scratch_dir() -> tempfile::TempDir {
    let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir());
    dir.expect("a temporary directory")
}

pub fn record_seeds() -> Vec<Vec<u8>> {
    let mut end = Record::new(VolumeId([1; 16]), RecordBody::End, 4, vec![0]).encode();
    end.truncate(end.len() - 4);
    // Turn the record into the data shard of a 4-byte stripe with a 1+1 code.
    let mut shard = end.clone();
    shard[10] = 1;
    shard[11] = 1;
    shard[12] = 1;
    shard[112] = 4;
    vec![end, shard]
}

/// The checksum is appended to the input, because an attacker would compute it too.
pub fn shard_record(input: &[u8]) -> bool {
    let record = [input, &crc32c(input).to_le_bytes()].concat();
    Record::decode(&record).is_ok()
}

pub fn label_seeds() -> Vec<Vec<u8>> {
    golden("label")
}

pub fn shard_label(input: &[u8]) -> bool {
    Label::decode(input).is_ok()
}

pub fn receipt_seeds() -> Vec<Vec<u8>> {
    let mut seeds = golden("receipt");
    let signed = SignedReceipt {
        payload: seeds[0].clone(),
        signature: vec![1; 8],
        chain: vec![vec![1; 8]],
    };
    seeds.push(signed.encode());
    seeds
}

/// `pacsvault object receipt` can display a receipt whose signature has not been verified.
pub fn receipt(input: &[u8]) -> bool {
    let receipt = match SignedReceipt::decode(input) {
        Ok(signed) => Receipt::decode(&signed.payload),
        Err(_) => Receipt::decode(input),
    };
    receipt.is_ok_and(|receipt| !receipt.to_string().is_empty())
}

/// The key and the serial number are random, so the mutations of this seed differ between runs. A
/// failure still prints its input.
pub fn certificate_seeds() -> Vec<Vec<u8>> {
    let now = WallMillis(1_700_000_000_000);
    let request = CertificateRequest {
        role: Role::Node,
        name: "a1",
        hosts: &["a1.example".to_owned(), "192.0.2.1".to_owned()],
        now,
        days: 30,
    };
    let authority = Authority::generate(now).expect("a CA");
    let pem = authority
        .certify(&request)
        .expect("a certificate")
        .certificate_pem;
    let der = CertificateDer::from_pem_slice(pem.as_bytes()).expect("valid PEM");
    vec![der.to_vec()]
}

pub fn certificate(input: &[u8]) -> bool {
    client_certificate::names(input);
    Identity::from_certificate(input).is_ok()
}

pub fn key_seeds() -> Vec<Vec<u8>> {
    let secret = "01".repeat(32);
    let complete = Keyring::initial(CLUSTER, &RootKey::new([1; 32]));
    let restricted = complete.restrict_to(&["main".parse().expect("a tenant")]);
    let to_text = |keyring| {
        let file = KeyringFile {
            keyring,
            provider: None,
        };
        file.to_text(Path::new("seed"))
            .expect("valid TOML")
            .to_string()
    };
    let shares = shares::split(&RootKey::new([1; 32]), CLUSTER, 2, 2).expect("two shares");
    to_seeds(&[
        to_text(complete),
        to_text(restricted.expect("a complete keyring")),
        format!("pacsvault-bundle-1 {CLUSTER}\n{secret}\n{secret}\n"),
        shares.join("\n"),
        secret.clone(),
    ])
}

/// Parses the input as a keyring, a root key, recovery shares and a key bundle.
pub fn key_file(input: &[u8]) -> bool {
    let text = String::from_utf8_lossy(input);
    // A key provider would load a library or open a connection.
    let is_keyring = text.parse::<toml::Table>().is_ok_and(|table| {
        let dir = scratch_dir();
        let file = dir.path().join("keyring.toml");
        fs::write(&file, input).expect("free space");
        !table.contains_key("provider") && KeyringFile::load(&file).is_ok()
    });
    let _ = bundle::Bundle::decrypt(&text, &RootKey::new([1; 32]));
    is_keyring
        || RootKey::parse(&text).is_some()
        || shares::combine(CLUSTER, [&*text]).is_ok()
        || bundle::parse_cluster_id(&text).is_some()
}

pub fn medium_seeds() -> Vec<Vec<u8>> {
    let digest = "01".repeat(32);
    to_seeds(&[
        format!("{digest}  data/DICOM/A\n{digest}  data/OTHER/B\n"),
        format!(
            "External-Identifier: disk-1\nPayload-Oxum: 10.1\nPacsvault-Format: 1\n\
             Pacsvault-Cluster: {CLUSTER}\nPacsvault-Tenant: main\nPacsvault-Time-Millis: 1\n"
        ),
        format!(
            "{{\"path\":\"data/DICOM/A\",\"key\":\"main/1.2/1.3/1.4\",\"version\":1,\
             \"stored_millis\":1,\"media_type\":\"application/dicom\",\"added_bytes\":0,\
             \"size_bytes\":10,\"blake3\":\"{digest}\"}}"
        ),
    ])
}

pub fn medium(input: &[u8]) -> bool {
    let dir = scratch_dir();
    pacsvault_media::fuzzing::metadata_file(dir.path(), input).expect("a writable directory")
}

pub fn correction_seeds() -> Vec<Vec<u8>> {
    to_seeds(&["correction 1: wrong patient\n(0010,0010) Doe^Jane\n(0010,0020) 7\n"])
}

pub fn correction_document(input: &[u8]) -> bool {
    pacsvault_client::correction::parse_correction(input).is_some()
}

pub fn identifier_seeds() -> Vec<Vec<u8>> {
    to_seeds(&[
        "main/1.2/1.3/1.4",
        "main/1.2/@/report.pdf",
        "main/@bucket/a/b",
        "gateway/main",
        "192.0.2.1",
        &"0f".repeat(32),
    ])
}

/// The text of an accepted identifier must parse to the same identifier.
pub fn identifier(input: &[u8]) -> bool {
    fn check<T: std::str::FromStr + std::fmt::Display + PartialEq>(text: &str) -> bool {
        let Ok(value) = text.parse::<T>() else {
            return false;
        };
        assert!(
            value
                .to_string()
                .parse::<T>()
                .is_ok_and(|again| again == value)
        );
        true
    }
    let checks = [
        check::<ObjectKey>,
        check::<Uid>,
        check::<Tenant>,
        check::<NodeName>,
        check::<Digest>,
        check::<Principal>,
        check::<Endpoint>,
    ];
    let text = String::from_utf8_lossy(input);
    checks.iter().filter(|check| check(&text)).count() > 0
}
