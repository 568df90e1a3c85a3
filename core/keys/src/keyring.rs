//! The key hierarchy of a cluster.
//!
//! ```text
//! root key                    in recovery.key; generated once, kept offline, split into shares
//!  ├─ signing key             signs generations and policy resets; not in the keyring
//!  ├─ generation 1, 2, …      key rotation adds a generation
//!  │   └─ tenant key          wraps data keys; encrypts shared attributes and S3 secrets
//!  │       └─ data key        random; encrypts the content and details of one version or pack
//!  └─ naming key              never rotated; keys patient pseudonyms; encrypts audit reasons
//!      └─ tenant naming key   keys the digests of document names; encrypts content IDs and tags
//! ```
//!
//! A complete keyring contains the generations and the naming key. A restricted keyring contains
//! only the tenant keys and the tenant naming keys of some tenants, which is all that a gateway
//! needs.
//!
//! # Invariants
//!
//! - Key derivation is one-way, so a keyring reveals neither the root key nor the keys of any
//!   generation or tenant that it does not contain.
//! - The naming key and all generations of a keyring cover the same tenants.
//! - The wrapped data key in a commit record is bound to the object key and the write ID. It cannot
//!   be unwrapped for any other object or write. The members of a pack share the pack's data key.

use std::collections::BTreeMap;

use bytes::Bytes;
use pacsvault_model::{
    catalog::{
        CommitRecord,
        command::{Attribute, SharedName, WrappedItem},
        identity::ConflictId,
        query::OutdatedItem,
        retention::{PSEUDONYM_ID_BYTES, Pseudonym},
    },
    documents::correction_key,
    encryption::{Details, Encryption, GENERATION_BYTES, PackExtent, PackState, generation},
    ids::{
        ClusterId, Digest, DocumentName, ObjectKey, ObjectLocation, StudyItem, Tenant, Uid,
        WallMillis, WriteId,
    },
    limits::{ATTRIBUTES_BYTES_MAX, CORRECTION_ATTRIBUTES_BYTES_MAX, details_bytes_max},
    pack::pack_key,
    wire::v1,
};
use prost::Message;

use crate::{
    Error,
    content::{ContentKey, ExtentKey},
    content_id, hex,
    member::{MemberContext, encrypted_len},
    message::{decrypt, encrypt},
    secret::Secret,
    signature::{self, PublicKey, Statement},
    tenant_keys::TenantKeys,
};

/// The SOP Instance UID tag. Its value is normally not stored, because the object key already
/// contains it.
const SOP_INSTANCE_UID_TAG: u32 = 0x0008_0018;
/// The tags that differ between the instances of a series: Instance Number and Number of Frames.
const INSTANCE_LEVEL_TAGS: [u32; 2] = [0x0020_0013, 0x0028_0008];
/// The maximum length of an instance-level value. A longer value is stored with the series
/// attributes.
const INSTANCE_VALUE_BYTES_MAX: usize = 64;
/// The tags that describe a study. They are stored with the patient attributes, which are all tags
/// of DICOM group 0010.
///
/// `SPEC: PS3.3 §C.7.1, §C.7.2`
const STUDY_LEVEL_TAGS: [u32; 8] = [
    0x0008_0020, // Study Date
    0x0008_0030, // Study Time
    0x0008_0050, // Accession Number
    0x0008_0090, // Referring Physician's Name
    0x0008_1030, // Study Description
    0x0020_000d, // Study Instance UID
    0x0020_0010, // Study ID
    0x0008_0005, // Specific Character Set
];

/// The key from which a cluster's keyring is derived.
#[derive(Debug, Clone)]
pub struct RootKey(pub(crate) Secret);

impl RootKey {
    /// Generates a random root key.
    pub fn generate() -> Self {
        Self(Secret::generate())
    }

    /// Creates a root key from fixed bytes, for reproducible tests.
    pub fn new(bytes: [u8; 32]) -> Self {
        Self(Secret::new(bytes))
    }

    pub fn sign(&self, statement: &Statement) -> Vec<u8> {
        statement.sign(&self.0)
    }

    fn naming_key(&self) -> Secret {
        self.0.derive("names", &[])
    }

    /// Generations are numbered from 1.
    fn derive_generation(&self, number: u32) -> Generation {
        let key = self.0.derive("generation", &number.to_be_bytes());
        Generation {
            signature: self.sign(&Statement::generation(number, &key, &self.naming_key())),
            keys: TenantKeys::All(key),
        }
    }
}

/// One version of the tenant keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Generation {
    pub(crate) keys: TenantKeys,
    pub(crate) signature: Vec<u8>,
}

/// The keys that a process needs to encrypt and decrypt a cluster's data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Keyring {
    pub cluster: ClusterId,
    /// Verifies the signatures of the generations.
    pub root_public_key: PublicKey,
    /// The generations by number. There is at least one.
    pub generations: BTreeMap<u32, Generation>,
    /// The newest generation that the cluster has activated, or 0. It is not stored in the file.
    pub activated: u32,
    /// The time at which the root key was split into recovery shares, or `None` if no export was
    /// recorded.
    pub exported_at: Option<WallMillis>,
    /// The keys for keyed digests and for encrypting short values such as tags. Unlike the
    /// generations, they are never rotated.
    pub(crate) naming_keys: TenantKeys,
}

/// The encryption state of one write: its data key and the encrypted metadata for its commit
/// record.
#[derive(Debug, Clone)]
pub struct WriteEncryptor {
    /// The data key that encrypts the content.
    pub content_key: ContentKey,
    /// The catalog key of the object.
    key: ObjectKey,
    write_id: WriteId,
    /// The data key, encrypted with the tenant key.
    wrapped_key: Bytes,
    tenant_naming_key: Secret,
    attributes: WriteAttributes,
}

/// The attributes of a new version, divided by level and checked against the catalog's limits.
#[derive(Debug, Clone)]
pub(crate) struct WriteAttributes {
    /// The instance-level attributes and the document name. The digest is not known yet.
    pub(crate) details: Details,
    pub(crate) encrypted_study: Bytes,
    pub(crate) encrypted_series: Bytes,
}

/// Returns the associated data that binds a wrapped data key to its object and write.
fn data_key_context(key: &ObjectKey, write_id: WriteId) -> Vec<u8> {
    [&write_id.0[..], key.to_string().as_bytes()].concat()
}

/// Returns the associated data that binds shared attributes to their study.
fn shared_context(name: &SharedName) -> Vec<u8> {
    format!("{}/{}", name.tenant, name.study).into_bytes()
}

impl Keyring {
    /// Derives a cluster's initial keyring, which contains only generation 1.
    pub fn initial(cluster: ClusterId, root: &RootKey) -> Self {
        let first = root.derive_generation(1);
        Self {
            cluster,
            root_public_key: signature::public_key(&root.0),
            generations: BTreeMap::from([(1, first)]),
            activated: 0,
            exported_at: None,
            naming_keys: TenantKeys::All(root.naming_key()),
        }
    }

    /// Returns a keyring that can encrypt and decrypt only the objects of `tenants`.
    ///
    /// # Errors
    ///
    /// Returns [`Error::MissingTenant`] if this keyring lacks one of the tenants.
    pub fn restrict_to(&self, tenants: &[Tenant]) -> Result<Self, Error> {
        let mut generations = BTreeMap::new();
        for (number, generation) in &self.generations {
            let restricted = Generation {
                keys: generation.keys.restrict_to(tenants)?,
                signature: generation.signature.clone(),
            };
            generations.insert(*number, restricted);
        }
        Ok(Self {
            cluster: self.cluster,
            root_public_key: self.root_public_key,
            generations,
            activated: self.activated,
            exported_at: self.exported_at,
            naming_keys: self.naming_keys.restrict_to(tenants)?,
        })
    }

    /// Returns the tenants of a restricted keyring, or `None` if the keyring is complete.
    pub fn tenants(&self) -> Option<Vec<&Tenant>> {
        self.naming_keys.tenants()
    }

    /// Checks that the keyring has the keys of `tenant`.
    ///
    /// # Errors
    ///
    /// Returns [`Error::MissingTenant`] otherwise.
    pub fn check_tenant(&self, tenant: &Tenant) -> Result<(), Error> {
        self.naming_keys.key_of(tenant).map(drop)
    }

    /// Checks that the keyring has the keys of all tenants.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Restricted`] otherwise.
    pub fn check_complete(&self) -> Result<(), Error> {
        self.naming_keys.parent().map(drop)
    }

    /// Returns a generation whose signature is invalid. A restricted keyring lacks the signed
    /// secrets and cannot be checked, but nodes reject the writes that they cannot decrypt.
    pub(crate) fn find_forged_generation(&self) -> Option<u32> {
        let naming_key = self.naming_keys.parent().ok()?;
        self.generations.iter().find_map(|(&number, generation)| {
            let is_signed = generation.keys.parent().is_ok_and(|key| {
                Statement::generation(number, key, naming_key)
                    .is_signed_by(&self.root_public_key, &generation.signature)
            });
            (!is_signed).then_some(number)
        })
    }

    /// Describes the keyring for the health checks.
    pub fn state(&self) -> v1::KeyringState {
        // A restricted keyring has no cluster-wide key, so that of the default tenant is used.
        let tenant: Tenant = "main".parse().expect("the tenant name is valid");
        let fingerprint = self.naming_keys.key_of(&tenant).ok().map(|key| {
            let digest = key.digest(&[b"fingerprint"]);
            u64::from_be_bytes(std::array::from_fn(|index| digest[index]))
        });
        v1::KeyringState {
            oldest_generation: self.generations.keys().next().copied().unwrap_or(0),
            active_generation: self.active_generation(),
            newest_generation: self.newest_generation(),
            fingerprint,
        }
    }

    /// Checks that the keyring has all of the generations `numbers`.
    ///
    /// # Errors
    ///
    /// Returns [`Error::MissingGeneration`] otherwise.
    pub fn check_generations(&self, numbers: impl IntoIterator<Item = u32>) -> Result<(), Error> {
        numbers
            .into_iter()
            .try_for_each(|number| self.generation(number).map(drop))
    }

    /// Adds every missing generation between the oldest one in the keyring and `newest`.
    ///
    /// # Errors
    ///
    /// Returns [`Error::RootKeyMismatch`] if the keyring was not derived from `root`, and
    /// [`Error::Restricted`] if it is restricted.
    pub fn with_generations(mut self, root: &RootKey, newest: u32) -> Result<Self, Error> {
        if root.naming_key() != *self.naming_keys.parent()?
            || signature::public_key(&root.0) != self.root_public_key
        {
            return Err(Error::RootKeyMismatch);
        }
        for number in self.generations.keys().next().copied().unwrap_or(1)..=newest {
            self.generations
                .entry(number)
                .or_insert_with(|| root.derive_generation(number));
        }
        Ok(self)
    }

    /// Adds the generations of `other`, and removes those before `oldest`, except the newest one.
    /// Both keyrings must have the same naming keys.
    pub fn merge(&mut self, other: Self, oldest: u32) {
        for (number, generation) in other.generations {
            self.generations.entry(number).or_insert(generation);
        }
        let oldest = oldest.min(self.newest_generation());
        self.generations.retain(|number, _| *number >= oldest);
    }

    pub fn newest_generation(&self) -> u32 {
        self.generations.keys().next_back().copied().unwrap_or(0)
    }

    /// Returns the generation that encrypts new data: the newest one that has been activated, or
    /// else the oldest one.
    pub fn active_generation(&self) -> u32 {
        let active = self.generations.range(..=self.activated).next_back();
        active
            .or(self.generations.first_key_value())
            .map_or(0, |(number, _)| *number)
    }

    fn generation(&self, number: u32) -> Result<&Generation, Error> {
        self.generations
            .get(&number)
            .ok_or_else(|| Error::MissingGeneration {
                number,
                newest: self.newest_generation(),
            })
    }

    fn tenant_key(&self, generation_number: u32, tenant: &Tenant) -> Result<Secret, Error> {
        self.generation(generation_number)?.keys.key_of(tenant)
    }

    /// Encrypts `plaintext` with the tenant key of generation `number`, and prefixes the result
    /// with that number.
    fn encrypt_for_tenant(
        &self,
        number: u32,
        tenant: &Tenant,
        context: &[u8],
        plaintext: &[u8],
    ) -> Result<Bytes, Error> {
        let encrypted = encrypt(&self.tenant_key(number, tenant)?, context, plaintext);
        Ok([&number.to_be_bytes()[..], &encrypted].concat().into())
    }

    fn decrypt_for_tenant(
        &self,
        tenant: &Tenant,
        context: &[u8],
        bytes: &[u8],
    ) -> Result<Vec<u8>, Error> {
        let encrypted = bytes
            .get(GENERATION_BYTES..)
            .ok_or(Error::DecryptionFailed)?;
        decrypt(
            &self.tenant_key(generation(bytes), tenant)?,
            context,
            encrypted,
        )
    }

    /// Returns the key under which the catalog stores an object.
    ///
    /// A document name can contain PHI, so it is replaced by a keyed digest. Other keys are
    /// returned unchanged.
    ///
    /// # Errors
    ///
    /// Returns [`Error::MissingTenant`] for a document of a tenant that the keyring lacks.
    pub fn catalog_key(&self, key: &ObjectKey) -> Result<ObjectKey, Error> {
        let Some(name) = key.document() else {
            return Ok(key.clone());
        };
        let study = key.study().map_or("", |study| study.as_str());
        let digest = self.naming_keys.key_of(&key.tenant)?.digest(&[
            b"document",
            key.tenant.as_str().as_bytes(),
            study.as_bytes(),
            name.as_str().as_bytes(),
        ]);
        Ok(key.with_document(
            hex::encode(&digest[..16])
                .parse()
                .expect("hexadecimal digits are a valid document name"),
        ))
    }

    /// Returns the content ID that an object with the catalog key `key` has for content with `digest`.
    ///
    /// # Errors
    ///
    /// Returns [`Error::MissingTenant`] if the keyring lacks the object's tenant.
    pub fn content_id(&self, key: &ObjectKey, digest: Digest) -> Result<Digest, Error> {
        Ok(content_id::from_digest(
            &self.naming_keys.key_of(&key.tenant)?,
            key,
            digest,
        ))
    }

    /// Prepares the encryption of one write.
    ///
    /// `key` is the object key that the client supplied, not the catalog key. `data_key` must be
    /// 256 cryptographically random bits.
    ///
    /// # Errors
    ///
    /// Returns [`Error::AttributesTooLong`] if the attributes exceed the catalog's limits, and
    /// [`Error::MissingTenant`] if the keyring lacks the object's tenant.
    pub fn begin_write(
        &self,
        key: &ObjectKey,
        write_id: WriteId,
        attributes: &[Attribute],
        data_key: [u8; 32],
    ) -> Result<WriteEncryptor, Error> {
        let attributes = WriteAttributes::new(self, key, attributes)?;
        let catalog_key = self.catalog_key(key)?;
        WriteEncryptor::new(self, catalog_key, write_id, attributes, data_key)
    }

    /// Unwraps the data key of a version. `key` is the object's catalog key.
    ///
    /// For a pack member, this is the data key of the pack. Only [`Keyring::decrypt_details`]
    /// authenticates the member's extent within that pack.
    ///
    /// # Errors
    ///
    /// Returns [`Error::MissingGeneration`] if the keyring lacks the wrapping generation, and
    /// [`Error::DecryptionFailed`] if the wrapped key is corrupt or belongs to a different object
    /// or write.
    pub fn unwrap_content_key(
        &self,
        key: &ObjectKey,
        encryption: &Encryption,
    ) -> Result<ContentKey, Error> {
        let write_id = encryption.write_id;
        let context = if encryption.pack_state == PackState::Member {
            data_key_context(
                &pack_key(&key.tenant, &key.collection(), write_id),
                write_id,
            )
        } else {
            data_key_context(key, write_id)
        };
        let data_key = self.decrypt_for_tenant(&key.tenant, &context, &encryption.key)?;
        Ok(ContentKey(Secret::new(
            data_key.try_into().map_err(|_| Error::DecryptionFailed)?,
        )))
    }

    /// Returns the key of the extent of a version, which may be a member.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Self::decrypt_details`].
    pub fn extent_key(&self, commit: &CommitRecord) -> Result<ExtentKey, Error> {
        Ok(decrypt_own_details(self, commit)?.1)
    }

    /// Decrypts the details of a version: its content digest, its document name and all of its
    /// attributes, sorted by tag.
    ///
    /// # Errors
    ///
    /// Returns [`Error::MissingGeneration`] if the keyring lacks a required generation, and
    /// [`Error::DecryptionFailed`] if decryption fails or the digest does not match the content ID.
    pub fn decrypt_details(&self, commit: &CommitRecord) -> Result<Details, Error> {
        let (mut details, _) = decrypt_own_details(self, commit)?;
        for shared in [&commit.encryption.study, &commit.encryption.series] {
            let Some(study) = commit.key.study() else {
                continue;
            };
            details.attributes.extend(self.decrypt_shared_attributes(
                &commit.key.tenant,
                study,
                shared,
            )?);
        }
        if let ObjectLocation::Study {
            item: StudyItem::Instance { instance, .. },
            ..
        } = &commit.key.location
            && !details.attributes.is_empty()
            && details
                .attributes
                .iter()
                .all(|attribute| attribute.tag != SOP_INSTANCE_UID_TAG)
        {
            details.attributes.push(Attribute {
                tag: SOP_INSTANCE_UID_TAG,
                value: instance.to_string(),
            });
        }
        details.attributes.sort_by_key(|attribute| attribute.tag);
        Ok(details)
    }

    /// Encrypts the study attributes and the series attributes of the instance `key`, as a write does.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Self::begin_write`].
    pub fn encrypt_shared_attributes(
        &self,
        key: &ObjectKey,
        attributes: &[Attribute],
    ) -> Result<[Bytes; 2], Error> {
        let encrypted = WriteAttributes::new(self, key, attributes)?;
        Ok([encrypted.encrypted_study, encrypted.encrypted_series])
    }

    /// Decrypts the attributes that the instances of a study or series share. Empty input yields no
    /// attributes.
    ///
    /// # Errors
    ///
    /// Returns [`Error::MissingGeneration`] or [`Error::DecryptionFailed`].
    pub fn decrypt_shared_attributes(
        &self,
        tenant: &Tenant,
        study: &Uid,
        encrypted: &[u8],
    ) -> Result<Vec<Attribute>, Error> {
        if encrypted.is_empty() {
            return Ok(Vec::new());
        }
        let name = SharedName {
            tenant: tenant.clone(),
            study: study.clone(),
            id: [0; 8],
        };
        let plaintext = self.decrypt_for_tenant(tenant, &shared_context(&name), encrypted)?;
        Ok(v1::Details::decode(plaintext.as_slice())
            .map_err(|_| Error::DecryptionFailed)?
            .attributes
            .into_iter()
            .map(Attribute::from)
            .collect())
    }

    /// Returns the pseudonym that represents a patient in the catalog. `patient` has the form `ID`
    /// or `ID@ISSUER`.
    ///
    /// The first `PSEUDONYM_ID_BYTES` bytes depend only on the tenant and the ID. The remaining
    /// bytes also depend on the issuer.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Restricted`] unless the keyring is complete. Only nodes compute pseudonyms.
    pub fn pseudonym(&self, tenant: &Tenant, patient: &str) -> Result<Pseudonym, Error> {
        let naming_key = self.naming_keys.parent()?;
        let (id, issuer) = patient.split_once('@').unwrap_or((patient, ""));
        let digest_with = |suffix: &str| {
            naming_key.digest(&[
                b"patient",
                tenant.as_str().as_bytes(),
                id.as_bytes(),
                suffix.as_bytes(),
            ])
        };
        let id_digest = digest_with("");
        let id_and_issuer_digest = digest_with(issuer);
        Ok(std::array::from_fn(|index| {
            if index < PSEUDONYM_ID_BYTES {
                id_digest[index]
            } else {
                id_and_issuer_digest[index]
            }
        }))
    }

    /// Returns a keyed digest of the evidence for an identity conflict, which serves as its ID.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Restricted`] unless the keyring is complete.
    pub fn conflict_id(&self, tenant: &Tenant, evidence: &str) -> Result<ConflictId, Error> {
        let parts = [b"conflict", tenant.as_str().as_bytes(), evidence.as_bytes()];
        let digest = self.naming_keys.parent()?.digest(&parts);
        Ok(ConflictId(std::array::from_fn(|index| digest[index])))
    }

    /// Encrypts the details of the patient with the pseudonym `patient`. The result is independent
    /// of key generations.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Restricted`] unless the keyring is complete.
    pub fn encrypt_patient(
        &self,
        tenant: &Tenant,
        patient: &Pseudonym,
        details: &v1::PatientDetails,
    ) -> Result<Bytes, Error> {
        Ok(encrypt(
            &self.patient_key(tenant)?,
            patient,
            &details.encode_to_vec(),
        )
        .into())
    }

    /// Decrypts the output of [`Keyring::encrypt_patient`].
    ///
    /// # Errors
    ///
    /// Returns [`Error::Restricted`] unless the keyring is complete, and
    /// [`Error::DecryptionFailed`] if the value is corrupt or belongs to another patient.
    pub fn decrypt_patient(
        &self,
        tenant: &Tenant,
        patient: &Pseudonym,
        encrypted: &[u8],
    ) -> Result<v1::PatientDetails, Error> {
        let plaintext = decrypt(&self.patient_key(tenant)?, patient, encrypted)?;
        v1::PatientDetails::decode(&plaintext[..]).map_err(|_| Error::DecryptionFailed)
    }

    fn patient_key(&self, tenant: &Tenant) -> Result<Secret, Error> {
        let naming_key = self.naming_keys.parent()?;
        Ok(naming_key.derive("patient details", tenant.as_str().as_bytes()))
    }

    /// Encrypts the reason in an audit record. The result is independent of key generations.
    ///
    /// The audit log keeps a digest of the result even after a patient erasure has removed the
    /// reason. Because encryption is deterministic, that digest could confirm a guess of the
    /// reason. Including `random_bytes` in the plaintext prevents this.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Restricted`] unless the keyring is complete. Only nodes handle reasons.
    pub fn encrypt_reason(
        &self,
        tenant: &Tenant,
        reason: &str,
        random_bytes: [u8; 16],
    ) -> Result<Bytes, Error> {
        let plaintext = [&random_bytes, reason.as_bytes()].concat();
        Ok(encrypt(&self.reason_key(tenant)?, &[], &plaintext).into())
    }

    /// Decrypts the output of [`Keyring::encrypt_reason`]. Returns `None` if decryption fails.
    pub fn decrypt_reason(&self, tenant: &Tenant, encrypted: &[u8]) -> Option<String> {
        let plaintext = decrypt(&self.reason_key(tenant).ok()?, &[], encrypted).ok()?;
        String::from_utf8(plaintext.get(16..)?.to_vec()).ok()
    }

    fn reason_key(&self, tenant: &Tenant) -> Result<Secret, Error> {
        let naming_key = self.naming_keys.parent()?;
        Ok(naming_key.derive("reason", tenant.as_str().as_bytes()))
    }

    /// Encrypts the patient of an instance that is about to be stored under `key`.
    ///
    /// # Errors
    ///
    /// Returns [`Error::MissingTenant`] if the keyring lacks the tenant.
    pub fn encrypt_arrival(
        &self,
        key: &ObjectKey,
        attributes: Vec<v1::Attribute>,
    ) -> Result<Bytes, Error> {
        let plaintext = v1::ArrivalPatient { attributes }.encode_to_vec();
        Ok(encrypt(&self.arrival_key(key)?, &[], &plaintext).into())
    }

    /// Decrypts the output of [`Keyring::encrypt_arrival`]. Returns `None` if decryption fails.
    pub fn decrypt_arrival(&self, key: &ObjectKey, encrypted: &[u8]) -> Option<Vec<v1::Attribute>> {
        let plaintext = decrypt(&self.arrival_key(key).ok()?, &[], encrypted).ok()?;
        Some(v1::ArrivalPatient::decode(&plaintext[..]).ok()?.attributes)
    }

    /// Returns the key with which the gateways of `tenant` encrypt browser sessions.
    ///
    /// # Errors
    ///
    /// Returns [`Error::MissingTenant`] if the keyring lacks the tenant.
    pub fn session_key(&self, tenant: &Tenant) -> Result<Secret, Error> {
        Ok(self.naming_keys.key_of(tenant)?.derive("session", &[]))
    }

    fn arrival_key(&self, key: &ObjectKey) -> Result<Secret, Error> {
        Ok(self
            .naming_keys
            .key_of(&key.tenant)?
            .derive("arrival", key.to_string().as_bytes()))
    }

    /// Encrypts bucket metadata: the tags of an object, or the description of a pending upload. The
    /// result is independent of key generations.
    ///
    /// # Errors
    ///
    /// Returns [`Error::MissingTenant`] if the keyring lacks the tenant.
    pub fn encrypt_text(&self, tenant: &Tenant, text: &str) -> Result<Bytes, Error> {
        Ok(encrypt(&self.text_key(tenant)?, &[], text.as_bytes()).into())
    }

    /// Decrypts the output of [`Keyring::encrypt_text`]. Returns `None` if decryption fails.
    pub fn decrypt_text(&self, tenant: &Tenant, encrypted: &[u8]) -> Option<String> {
        let plaintext = decrypt(&self.text_key(tenant).ok()?, &[], encrypted).ok()?;
        String::from_utf8(plaintext).ok()
    }

    fn text_key(&self, tenant: &Tenant) -> Result<Secret, Error> {
        Ok(self.naming_keys.key_of(tenant)?.derive("bucket text", &[]))
    }

    /// Encrypts the secret of the access key `id` with the active key of its tenant, and encodes
    /// the result as hexadecimal.
    ///
    /// # Errors
    ///
    /// Returns [`Error::MissingTenant`] if the keyring lacks the tenant.
    pub fn encrypt_secret(&self, tenant: &Tenant, id: &str, secret: &str) -> Result<String, Error> {
        let number = self.active_generation();
        let key = self.access_key_secret_key(number, tenant, id)?;
        let encrypted = encrypt(&key, &[], secret.as_bytes());
        Ok(hex::encode(
            &[&number.to_be_bytes()[..], &encrypted].concat(),
        ))
    }

    /// Decrypts the output of [`Keyring::encrypt_secret`].
    ///
    /// # Errors
    ///
    /// Returns [`Error::MissingTenant`] or [`Error::MissingGeneration`] if the keyring lacks the
    /// key, and [`Error::DecryptionFailed`] if the value is malformed or belongs to another access
    /// key or tenant.
    pub fn decrypt_secret(
        &self,
        tenant: &Tenant,
        id: &str,
        encrypted: &str,
    ) -> Result<String, Error> {
        let bytes = hex::decode(encrypted).ok_or(Error::DecryptionFailed)?;
        let ciphertext = bytes
            .get(GENERATION_BYTES..)
            .ok_or(Error::DecryptionFailed)?;
        let key = self.access_key_secret_key(generation(&bytes), tenant, id)?;
        String::from_utf8(decrypt(&key, &[], ciphertext)?).map_err(|_| Error::DecryptionFailed)
    }

    /// Returns the key that encrypts the secret of an access key. A node encrypts secrets that its
    /// callers choose, so this key must differ from the tenant key, which wraps data keys.
    fn access_key_secret_key(
        &self,
        generation_number: u32,
        tenant: &Tenant,
        id: &str,
    ) -> Result<Secret, Error> {
        let tenant_key = self.tenant_key(generation_number, tenant)?;
        Ok(tenant_key.derive("access key", id.as_bytes()))
    }

    /// Returns the number of the active generation, and the key of one node's search database,
    /// which is derived from that generation.
    ///
    /// If the generation is removed, the database becomes unreadable. That is acceptable because
    /// the database can be rebuilt.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Restricted`] unless the keyring is complete.
    pub fn search_key(&self, node: &[u8]) -> Result<(u32, Secret), Error> {
        let number = self.active_generation();
        let generation_key = self.generation(number)?.keys.parent()?;
        Ok((number, generation_key.derive("search", node)))
    }

    /// Re-encrypts a wrapped data key or shared attributes with the tenant key of the active
    /// generation. Returns `None` if the value already uses that generation or a newer one.
    ///
    /// The result is deterministic, so a node can verify it by computing it again.
    ///
    /// # Errors
    ///
    /// Returns [`Error::MissingGeneration`], [`Error::MissingTenant`] or
    /// [`Error::DecryptionFailed`].
    pub fn rewrap(&self, outdated: &OutdatedItem) -> Result<Option<Bytes>, Error> {
        let active = self.active_generation();
        if generation(&outdated.encrypted) >= active {
            return Ok(None);
        }
        let (tenant, context) = match (&outdated.item, &outdated.content) {
            (WrappedItem::Shared(name), _) => (&name.tenant, shared_context(name)),
            (WrappedItem::Key(_), Some((key, write_id))) => {
                (&key.tenant, data_key_context(key, *write_id))
            }
            (WrappedItem::Key(_), None) => return Err(Error::DecryptionFailed),
        };
        let plaintext = self.decrypt_for_tenant(tenant, &context, &outdated.encrypted)?;
        self.encrypt_for_tenant(active, tenant, &context, &plaintext)
            .map(Some)
    }
}

fn check_details_size(key: &ObjectKey, details: &Details) -> Result<(), Error> {
    let length = encrypted_len(details);
    let limit = details_bytes_max(key);
    if length > limit {
        Err(Error::AttributesTooLong { length, limit })
    } else {
        Ok(())
    }
}

/// Decrypts the details of a version without the attributes that it shares with other instances,
/// and returns them with the key of its extent.
pub(crate) fn decrypt_own_details(
    keyring: &Keyring,
    commit: &CommitRecord,
) -> Result<(Details, ExtentKey), Error> {
    let content_key = keyring.unwrap_content_key(&commit.key, &commit.encryption)?;
    let tenant_naming_key = keyring.naming_keys.key_of(&commit.key.tenant)?;
    let digest = content_id::to_digest(&tenant_naming_key, &commit.key, commit.content_id);
    let context = MemberContext {
        pack_key: &content_key,
        key: &commit.key,
        digest,
        size_bytes: commit.size_bytes,
        extent: commit.encryption.extent,
    };
    let is_member = commit.encryption.pack_state == PackState::Member;
    let (details, extent_key) = context.decrypt(&commit.encryption.details, is_member)?;
    let salt = commit.stripes.first().map(|stripe| stripe.salt);
    let derive_key = || content_key.extent_key(&salt.unwrap_or_default());
    Ok((details, extent_key.unwrap_or_else(derive_key)))
}

/// Splits attributes into study, series and instance level, in that order. Omits the SOP Instance
/// UID if `key` already contains it.
pub fn split_by_level(key: &ObjectKey, attributes: &[Attribute]) -> [Vec<Attribute>; 3] {
    const STUDY: usize = 0;
    const SERIES: usize = 1;
    const INSTANCE: usize = 2;
    let mut levels = <[Vec<Attribute>; 3]>::default();
    for attribute in attributes {
        let is_instance_level = key.study().is_none()
            || (INSTANCE_LEVEL_TAGS.contains(&attribute.tag)
                && attribute.value.len() <= INSTANCE_VALUE_BYTES_MAX);
        let level = match attribute.tag {
            SOP_INSTANCE_UID_TAG if has_instance_uid(key, &attribute.value) => continue,
            SOP_INSTANCE_UID_TAG => INSTANCE,
            _ if is_instance_level => INSTANCE,
            tag if tag >> 16 == 0x0010 || STUDY_LEVEL_TAGS.contains(&tag) => STUDY,
            _ => SERIES,
        };
        levels[level].push(attribute.clone());
    }
    levels
}

/// Returns whether `key` identifies a DICOM instance with the SOP Instance UID `uid`.
fn has_instance_uid(key: &ObjectKey, uid: &str) -> bool {
    matches!(
        &key.location,
        ObjectLocation::Study { item: StudyItem::Instance { instance, .. }, .. }
            if instance.as_str() == uid
    )
}

impl WriteAttributes {
    pub(crate) fn new(
        keyring: &Keyring,
        key: &ObjectKey,
        attributes: &[Attribute],
    ) -> Result<Self, Error> {
        let length = attributes
            .iter()
            .map(|attribute| attribute.value.len() + 4)
            .sum();
        let is_correction = key
            .document()
            .and(key.study())
            .is_some_and(|study| *key == correction_key(&key.tenant, study));
        let limit = if is_correction {
            CORRECTION_ATTRIBUTES_BYTES_MAX
        } else {
            ATTRIBUTES_BYTES_MAX
        };
        if length > limit {
            return Err(Error::AttributesTooLong { length, limit });
        }
        let generation_number = keyring.active_generation();
        let [study, series, instance_attributes] = split_by_level(key, attributes);
        let encrypt_shared = |attributes: Vec<Attribute>| match key.study() {
            Some(study) if !attributes.is_empty() => {
                let name = SharedName {
                    tenant: key.tenant.clone(),
                    study: study.clone(),
                    id: [0; 8],
                };
                let attributes = attributes.iter().map(v1::Attribute::from).collect();
                let plaintext = v1::Details {
                    attributes,
                    ..v1::Details::default()
                }
                .encode_to_vec();
                keyring.encrypt_for_tenant(
                    generation_number,
                    &key.tenant,
                    &shared_context(&name),
                    &plaintext,
                )
            }
            _ => Ok(Bytes::new()),
        };
        let details = Details {
            digest: Digest([0; 32]),
            document: key.document().cloned(),
            attributes: instance_attributes,
        };
        check_details_size(key, &details)?;
        Ok(Self {
            details,
            encrypted_study: encrypt_shared(study)?,
            encrypted_series: encrypt_shared(series)?,
        })
    }
}

impl WriteEncryptor {
    pub(crate) fn new(
        keyring: &Keyring,
        catalog_key: ObjectKey,
        write_id: WriteId,
        attributes: WriteAttributes,
        data_key: [u8; 32],
    ) -> Result<Self, Error> {
        let wrapped_key = keyring.encrypt_for_tenant(
            keyring.active_generation(),
            &catalog_key.tenant,
            &data_key_context(&catalog_key, write_id),
            &data_key,
        )?;
        Ok(Self {
            content_key: ContentKey(Secret::new(data_key)),
            write_id,
            wrapped_key,
            tenant_naming_key: keyring.naming_keys.key_of(&catalog_key.tenant)?,
            attributes,
            key: catalog_key,
        })
    }

    /// Returns the key under which the catalog will store the object.
    pub fn catalog_key(&self) -> &ObjectKey {
        &self.key
    }

    /// Returns a copy with additional instance-level attributes.
    ///
    /// # Errors
    ///
    /// Returns [`Error::AttributesTooLong`] if the details would exceed the catalog's limit.
    pub fn with_attributes(&self, extra: &[Attribute]) -> Result<Self, Error> {
        let mut encryptor = self.clone();
        let details = &mut encryptor.attributes.details;
        details.attributes.extend_from_slice(extra);
        check_details_size(&self.key, details)?;
        Ok(encryptor)
    }

    /// Returns the content ID and the encryption metadata for the commit record of content with the
    /// given BLAKE3 digest and size, which was compressed to `extent_bytes`.
    pub fn commit_metadata(
        &self,
        digest: Digest,
        size_bytes: u64,
        extent_bytes: u64,
    ) -> (Digest, Encryption) {
        let extent = PackExtent {
            offset: 0,
            length: extent_bytes,
        };
        let context = MemberContext {
            pack_key: &self.content_key,
            key: &self.key,
            digest,
            size_bytes,
            extent,
        };
        let encryption = Encryption {
            write_id: self.write_id,
            key: self.wrapped_key.clone(),
            details: context.encrypt(&self.attributes.details, None),
            study: self.attributes.encrypted_study.clone(),
            series: self.attributes.encrypted_series.clone(),
            extent,
            pack_state: PackState::Loose,
        };
        (
            content_id::from_digest(&self.tenant_naming_key, &self.key, digest),
            encryption,
        )
    }

    /// Returns the document name that the client supplied, if the object is a document.
    pub fn document(&self) -> Option<&DocumentName> {
        self.attributes.details.document.as_ref()
    }
}
