//! Test vectors for the released encryption format, which must remain decryptable.
//! `tests/tests/tools/decrypt.py` decrypts the same vectors independently.
//!
//! After a deliberate change, run the test with `KEYS_VECTORS_WRITE=1` and review the diff.

use std::fs;

use pacsvault_keys::{
    Keyring, RootKey,
    pack::{NewMember, begin_pack, new_member},
};
use pacsvault_model::{
    catalog::command::Attribute,
    ids::{ClusterId, Digest, ObjectKey, WriteId},
    pack::PackExtent,
};
use serde_json::{Value, json};

const PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/vectors.json");

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Encrypts an object of `length` bytes in stripes of 100 bytes and returns its test vector.
fn object_vector(keyring: &Keyring, key_text: &str, length: u8) -> Value {
    let key: ObjectKey = key_text.parse().expect("a key");
    let write_id = WriteId([length; 16]);
    let attributes = [(0x0010_0010, "Doe^Jane"), (0x0020_0013, "7")];
    let attributes = attributes.map(|(tag, value)| Attribute {
        tag,
        value: value.to_owned(),
    });
    let encryptor = keyring
        .begin_write(&key, write_id, &attributes, [length; 32])
        .expect("short attributes");
    let content: Vec<u8> = (0..length).collect();
    // The extent is one uncompressed block.
    let plaintext = [&[0, 0, 0, length], &content[..]].concat();
    let mut end = 0;
    let mut extent_key = None;
    let stripes = plaintext.chunks(100).map(|part| {
        let offset = end as u64;
        end += part.len();
        let salt = encryptor
            .content_key
            .salt(&Digest::of(&plaintext[..end]), part.len());
        let stored = extent_key
            .get_or_insert_with(|| encryptor.content_key.extent_key(&salt))
            .section_key(&salt, offset)
            .encrypt(part, end == plaintext.len());
        json!({"salt": hex(&salt), "stored": hex(&stored)})
    });
    let stripes: Vec<Value> = stripes.collect();
    let (content_id, encryption) =
        encryptor.commit_metadata(Digest::of(&content), length.into(), plaintext.len() as u64);
    json!({
        "key": encryptor.catalog_key().to_string(), "attempt": hex(&write_id.0), "encrypted_key": hex(&encryption.key),
        "details": hex(&encryption.details), "digest": hex(&Digest::of(&content).0),
        "study": hex(&encryption.study), "content_id": hex(&content_id.0), "stripes": stripes, "content": hex(&content),
    })
}

/// Returns the test vector of a pack member with one numeric and one textual attribute.
fn member_vector(keyring: &Keyring) -> Value {
    let key: ObjectKey = "main/1.2/1.3/1.6".parse().expect("a key");
    let study = &key.collection();
    let pack_id = WriteId([5; 16]);
    let pack =
        begin_pack(keyring, &key.tenant, study, pack_id, [5; 32]).expect("the keyring is complete");
    let attributes = [(0x0020_0013, "440"), (0x0028_0008, "02")];
    let attributes = attributes.map(|(tag, value)| Attribute {
        tag,
        value: value.to_owned(),
    });
    let member = NewMember {
        key: &key,
        size_bytes: 7,
        digest: Digest::of(b"content"),
        attributes: &attributes,
        extent: PackExtent {
            offset: 300,
            length: 11,
        },
        extent_key: &pack.content_key.extent_key(&[5; 16]),
    };
    let metadata = new_member(keyring, &pack.content_key, &member).expect("short attributes");
    let (_, encryption) = pack.commit_metadata(Digest::of(b"pack"), 4, 4);
    json!({
        "pack_key": pack.catalog_key().to_string(),
        "pack_id": hex(&pack_id.0),
        "encrypted_key": hex(&encryption.key),
        "key": key.to_string(),
        "size_bytes": member.size_bytes,
        "offset": member.extent.offset,
        "length": member.extent.length,
        "digest": hex(&member.digest.0),
        "content_id": hex(&metadata.content_id.0),
        "details": hex(&metadata.details),
    })
}

#[test]
fn encryption_matches_released_vectors() {
    let root = RootKey::new([42; 32]);
    let mut keyring = Keyring::initial(ClusterId([7; 16]), &root)
        .with_generations(&root, 2)
        .expect("the root key matches");
    keyring.activated = 2;
    let objects = [
        ("main/1.2/1.3/1.4", 250),
        ("main/1.2/1.3/1.5", 0),
        ("main/1.2/@/jane-doe.pdf", 9),
        ("main/@backups/a", 1),
    ];
    let objects: Vec<Value> = objects
        .iter()
        .map(|(key, length)| object_vector(&keyring, key, *length))
        .collect();
    let tenant = "main".parse().expect("a tenant");
    let encrypted_secret = keyring
        .encrypt_secret(&tenant, "AKID", "example-secret")
        .expect("the keyring is complete");
    let access_key = json!({
        "tenant": "main", "id": "AKID", "secret": "example-secret", "encrypted_secret": encrypted_secret,
    });
    let actual = json!({
        "root_key": hex(&[42; 32]),
        "objects": objects,
        "member": member_vector(&keyring),
        "access_key": access_key,
    });
    if std::env::var_os("KEYS_VECTORS_WRITE").is_some() {
        let text = serde_json::to_string_pretty(&actual).expect("JSON");
        return fs::write(PATH, format!("{text}\n")).expect("write the vectors");
    }
    let expected: Value =
        serde_json::from_str(&fs::read_to_string(PATH).expect("read the vectors")).expect("JSON");
    assert_eq!(actual, expected);
}
