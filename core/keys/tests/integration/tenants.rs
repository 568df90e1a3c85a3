//! Tests keyrings that are restricted to named tenants.

use pacsvault_keys::{Error, Keyring, RootKey, bundle::Bundle};
use pacsvault_model::{
    encryption::secret_generation,
    ids::{ClusterId, Digest, ObjectKey, Tenant, WriteId},
};

fn root_key() -> RootKey {
    RootKey::new([3; 32])
}

fn tenant(name: &str) -> Tenant {
    name.parse().expect("a valid tenant name")
}

fn complete_keyring() -> Keyring {
    let mut keyring = Keyring::initial(ClusterId([7; 16]), &root_key())
        .with_generations(&root_key(), 2)
        .expect("the root key matches");
    keyring.activated = 2;
    keyring
}

fn restricted_keyring(name: &str) -> Keyring {
    complete_keyring()
        .restrict_to(&[tenant(name)])
        .expect("the complete keyring has every tenant")
}

fn document_key() -> ObjectKey {
    "main/1.2/@/letter.pdf".parse().expect("a valid key")
}

#[test]
fn restricted_keyring_encrypts_like_complete_keyring() {
    let encrypt = |keyring: Keyring| {
        let encryptor = keyring
            .begin_write(&document_key(), WriteId([1; 16]), &[], [2; 32])
            .expect("the keyring has the tenant");
        (
            encryptor.catalog_key().clone(),
            encryptor.commit_metadata(Digest::of(b"content"), 7, 11),
            keyring.encrypt_text(&tenant("main"), "ward=7").ok(),
            keyring.encrypt_secret(&tenant("main"), "ID", "x").ok(),
        )
    };
    assert_eq!(
        encrypt(restricted_keyring("main")),
        encrypt(complete_keyring())
    );
}

/// An attacker has the keyring of another tenant's gateway, and the record and the S3 secret of the
/// victim.
#[test]
fn restricted_keyring_cannot_decrypt_other_tenant() {
    let victim = tenant("main");
    let encryptor = complete_keyring()
        .begin_write(&document_key(), WriteId([1; 16]), &[], [2; 32])
        .expect("the keyring has the tenant");
    let (_, encryption) = encryptor.commit_metadata(Digest::of(b"content"), 7, 11);
    let secret = complete_keyring().encrypt_secret(&victim, "ID", "secret");
    let secret = secret.expect("the keyring has the tenant");

    let stolen = restricted_keyring("clinic");
    let errors = [
        stolen
            .unwrap_content_key(encryptor.catalog_key(), &encryption)
            .err(),
        stolen.catalog_key(&document_key()).err(),
        stolen.decrypt_secret(&victim, "ID", &secret).err(),
        stolen.restrict_to(std::slice::from_ref(&victim)).err(),
    ];
    for error in errors {
        assert!(matches!(error, Some(Error::MissingTenant { .. })));
    }
    assert_eq!(
        stolen.decrypt_secret(&tenant("clinic"), "ID", &secret),
        Err(Error::DecryptionFailed),
        "the secret must not be usable by an access key of another tenant"
    );
}

#[test]
fn restricted_keyring_lacks_the_keys_that_only_nodes_use() {
    let keyring = restricted_keyring("main");
    let errors = [
        keyring.pseudonym(&tenant("main"), "P1").err(),
        keyring.encrypt_reason(&tenant("main"), "x", [0; 16]).err(),
        keyring.search_key(b"1").err(),
        keyring.with_generations(&root_key(), 3).err(),
    ];
    for error in errors {
        assert_eq!(error, Some(Error::Restricted));
    }
}

/// An attacker has a keyring from before a rotation, and the policy from after it.
#[test]
fn old_keyring_cannot_decrypt_new_access_key_secret() {
    let main = tenant("main");
    let encrypted = complete_keyring().encrypt_secret(&main, "ID", "secret");
    let encrypted = encrypted.expect("the keyring has the tenant");
    assert_eq!(secret_generation(&encrypted), 2);
    let decrypted = restricted_keyring("main").decrypt_secret(&main, "ID", &encrypted);
    assert_eq!(decrypted.as_deref(), Ok("secret"));
    let old = Keyring::initial(ClusterId([7; 16]), &root_key());
    assert!(matches!(
        old.decrypt_secret(&main, "ID", &encrypted),
        Err(Error::MissingGeneration { number: 2, .. })
    ));
}

#[test]
fn update_is_accepted_only_with_the_same_keys_and_genuine_generations() {
    let deliver = |keyring: Keyring, recipient: Keyring| {
        let files = Default::default();
        let update = Bundle { keyring, files }.encrypt_update()?;
        Bundle::decrypt_update(&update, &recipient).map(drop)
    };
    let mut forged = complete_keyring();
    forged.generations.insert(3, forged.generations[&1].clone());
    let main = || restricted_keyring("main");
    for (keyring, recipient, expected) in [
        (complete_keyring(), complete_keyring(), Ok(())),
        (main(), main(), Ok(())),
        (complete_keyring(), main(), Err(Error::DecryptionFailed)),
        (
            main(),
            restricted_keyring("clinic"),
            Err(Error::DecryptionFailed),
        ),
        (forged, complete_keyring(), Err(Error::ForeignRootKey)),
    ] {
        assert_eq!(deliver(keyring, recipient), expected);
    }
}
