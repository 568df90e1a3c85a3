//! The keys of a cluster, and what follows from them for each tenant, key and content.
//!
//! ```text
//! root key                     recovery.key: made once, kept offline, split into shares
//!  ├─ generation 1, 2, …       in the keyring. A new one is made when somebody may have seen the old one
//!  │   └─ tenant's key         wraps the keys of contents, encrypts attributes that instances share
//!  │       └─ key of a content encrypts it, and its details
//!  └─ names                    in the keyring, always the same: names documents, recognises content
//! ```
//!
//! **Invariants.** The keyring tells nothing of the root key, nor of generations that it lacks. What a record says about its keys is bound to the
//! key of the object and to the attempt: it opens nowhere else.

use std::collections::BTreeMap;

use bytes::Bytes;
use pacsvault_model::{
    catalog::{
        CommitRecord,
        command::{Attribute, SharedName, Wrapped},
        query::Outdated,
        retention::{PSEUDONYM_ID_BYTES, Pseudonym},
    },
    encryption::{Details, Encryption, GENERATION_BYTES, generation},
    ids::{ClusterId, Digest, DocumentName, Leaf, ObjectKey, Place, Tenant, Uid, WallMillis, WriteId},
    limits::{ATTRIBUTES_BYTES_MAX, details_bytes_max},
    wire::v1,
};
use prost::Message;

use crate::{
    Error,
    content::ContentKey,
    message::{decrypt, encrypt},
    secret::Secret,
};

/// SOP Instance UID: the key of an instance has it already.
const INSTANCE_UID: u32 = 0x0008_0018;
/// What differs between the instances of a series: instance number, number of frames.
const OWN: [u32; 2] = [0x0020_0013, 0x0028_0008];
/// Longest value of those; what is longer was meant for something else, and is kept with the series.
const OWN_BYTES_MAX: usize = 64;
/// Groups and elements that describe a study and its patient (`SPEC: PS3.3 §C.7.1, §C.7.2`), besides all of group 0010.
const OF_STUDY: [u32; 8] =
    [0x0008_0020, 0x0008_0030, 0x0008_0050, 0x0008_0090, 0x0008_1030, 0x0020_000d, 0x0020_0010, 0x0008_0005];
/// Bytes that encryption adds to details.
const DETAILS_MORE: usize = 32;

/// What all keys of a cluster follow from.
#[derive(Debug, Clone)]
pub struct RootKey(pub(crate) Secret);

impl RootKey {
    /// A new one.
    pub fn draw() -> Self {
        Self(Secret::draw())
    }

    /// One made of these bits: for tests, which want the same each time.
    pub fn new(bits: [u8; 32]) -> Self {
        Self(Secret::new(bits))
    }

    /// The secret of a generation, 1 or more.
    fn generation(&self, number: u32) -> Secret {
        self.0.derive("generation", &number.to_be_bytes())
    }
}

/// One generation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Generation {
    pub(crate) secret: Secret,
    /// New content is written with it from then on, unless there is a newer one: by then every keyring should have it.
    pub from: WallMillis,
}

/// The keys of a cluster, as processes that write and read content have them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Keyring {
    /// Whose.
    pub cluster: ClusterId,
    /// By number; at least one.
    pub generations: BTreeMap<u32, Generation>,
    /// When the root key was split into shares; absent when nobody said so.
    pub exported: Option<WallMillis>,
    pub(crate) names: Secret,
}

/// One attempt to write a content: what it encrypts with, and what its record will say.
#[derive(Debug, Clone)]
pub struct Writing {
    /// Encrypts the content.
    pub content: ContentKey,
    key: ObjectKey,
    attempt: WriteId,
    wrapped: Bytes,
    names: Secret,
    details: Details,
    study: Bytes,
    series: Bytes,
}

/// What wrapped keys are bound to.
fn context(key: &ObjectKey, attempt: WriteId) -> Vec<u8> {
    [&attempt.0[..], key.to_string().as_bytes()].concat()
}

fn shared_context(name: &SharedName) -> Vec<u8> {
    format!("{}/{}", name.tenant, name.study).into_bytes()
}

impl Keyring {
    /// The first keyring of a cluster.
    pub fn first(cluster: ClusterId, root: &RootKey) -> Self {
        let first = Generation { secret: root.generation(1), from: WallMillis(0) };
        let names = root.0.derive("names", &[]);
        Self { cluster, generations: BTreeMap::from([(1, first)]), exported: None, names }
    }

    /// The same with all generations from its oldest up to `newest`, for whoever has the root key.
    ///
    /// # Errors
    /// [`Error::OtherRoot`].
    pub fn with_generations(mut self, root: &RootKey, newest: u32, from: WallMillis) -> Result<Self, Error> {
        if root.0.derive("names", &[]) != self.names {
            return Err(Error::OtherRoot);
        }
        for number in self.generations.keys().next().copied().unwrap_or(1)..=newest {
            let new = || Generation { secret: root.generation(number), from };
            self.generations.entry(number).or_insert_with(new);
        }
        Ok(self)
    }

    /// The newest generation that is in use now.
    pub fn present(&self, now: WallMillis) -> u32 {
        let used = self.generations.iter().rev().find(|(_, generation)| generation.from <= now);
        used.or(self.generations.first_key_value()).map_or(0, |(number, _)| *number)
    }

    fn tenant(&self, number: u32, key: &str) -> Result<Secret, Error> {
        let known = self.generations.get(&number);
        let missing =
            || Error::NoGeneration { number, newest: self.generations.keys().next_back().copied().unwrap_or(0) };
        Ok(known.ok_or_else(missing)?.secret.derive("tenant", key.as_bytes()))
    }

    /// `text` for a tenant, behind the generation of its key.
    fn encrypt(&self, number: u32, tenant: &str, context: &[u8], text: &[u8]) -> Result<Bytes, Error> {
        let encrypted = encrypt(&self.tenant(number, tenant)?, context, text);
        Ok([&number.to_be_bytes()[..], &encrypted].concat().into())
    }

    fn decrypt(&self, tenant: &str, context: &[u8], bytes: &[u8]) -> Result<Vec<u8>, Error> {
        let encrypted = bytes.get(GENERATION_BYTES..).ok_or(Error::Refused)?;
        decrypt(&self.tenant(generation(bytes), tenant)?, context, encrypted)
    }

    /// The key under which the catalog has an object: a document is named by a digest of its name, which may be a patient's.
    pub fn catalog_key(&self, key: &ObjectKey) -> ObjectKey {
        let Some(name) = key.document() else { return key.clone() };
        let study = key.study().map_or("", |study| study.as_str());
        let digest = self.names.digest(&[
            b"document",
            key.tenant.as_str().as_bytes(),
            study.as_bytes(),
            name.as_str().as_bytes(),
        ]);
        let text: String = digest[..16].iter().map(|byte| format!("{byte:02x}")).collect();
        key.with_document(text.parse().expect("digits are a name"))
    }

    /// Begins to write content under `key`, as its writer names it. `random`: 256 bits that nobody can guess.
    ///
    /// # Errors
    /// [`Error::TooLong`].
    pub fn begin(
        &self,
        now: WallMillis,
        (key, attempt): (&ObjectKey, WriteId),
        attributes: &[Attribute],
        random: [u8; 32],
    ) -> Result<Writing, Error> {
        let length = attributes.iter().map(|attribute| attribute.value.len() + 4).sum();
        if length > ATTRIBUTES_BYTES_MAX {
            return Err(Error::TooLong { length, most: ATTRIBUTES_BYTES_MAX });
        }
        let (number, tenant) = (self.present(now), key.tenant.as_str());
        let catalog_key = self.catalog_key(key);
        let wrapped = self.encrypt(number, tenant, &context(&catalog_key, attempt), &random)?;
        let [study, series, own] = levels(key, attributes);
        let share = |attributes: Vec<Attribute>| match key.study() {
            Some(study) if !attributes.is_empty() => {
                let name = SharedName { tenant: key.tenant.clone(), study: study.clone(), id: [0; 8] };
                let attributes = attributes.iter().map(v1::Attribute::from).collect();
                let text = v1::Details { attributes, ..v1::Details::default() }.encode_to_vec();
                self.encrypt(number, tenant, &shared_context(&name), &text)
            }
            _ => Ok(Bytes::new()),
        };
        let details = Details { digest: Digest([0; 32]), document: key.document().cloned(), attributes: own };
        check_details(key, &details)?;
        Ok(Writing {
            content: ContentKey(Secret::new(random)),
            attempt,
            wrapped,
            names: self.names.clone(),
            details,
            study: share(study)?,
            series: share(series)?,
            key: catalog_key,
        })
    }

    /// The key of a content that the catalog has under `key`.
    ///
    /// # Errors
    /// [`Error::NoGeneration`], [`Error::Refused`].
    pub fn open(&self, key: &ObjectKey, encryption: &Encryption) -> Result<ContentKey, Error> {
        let key = self.decrypt(key.tenant.as_str(), &context(key, encryption.attempt), &encryption.key)?;
        Ok(ContentKey(Secret::new(key.try_into().map_err(|_| Error::Refused)?)))
    }

    /// What only keys tell of a stored version.
    ///
    /// # Errors
    /// [`Error::NoGeneration`], [`Error::Refused`].
    pub fn details(&self, seal: &CommitRecord) -> Result<Details, Error> {
        let text =
            decrypt(&self.open(&seal.key, &seal.encryption)?.0.derive("details", &[]), &[], &seal.encryption.details)?;
        let mut details = Details::try_from(read(&text)?).map_err(|_| Error::Refused)?;
        if content_id(&self.names, &seal.key, details.digest) != seal.content_id {
            return Err(Error::Refused);
        }
        for shared in [&seal.encryption.study, &seal.encryption.series] {
            let Some(study) = seal.key.study() else { continue };
            details.attributes.extend(self.shared(&seal.key.tenant, study, shared)?);
        }
        if let Place::Study { leaf: Leaf::Instance { instance, .. }, .. } = &seal.key.place
            && !details.attributes.is_empty()
            && details.attributes.iter().all(|attribute| attribute.tag != INSTANCE_UID)
        {
            details.attributes.push(Attribute { tag: INSTANCE_UID, value: instance.to_string() });
        }
        details.attributes.sort_by_key(|attribute| attribute.tag);
        Ok(details)
    }

    /// Attributes that instances of a study share; none of nothing.
    ///
    /// # Errors
    /// [`Error::NoGeneration`], [`Error::Refused`].
    pub fn shared(&self, tenant: &Tenant, study: &Uid, encrypted: &[u8]) -> Result<Vec<Attribute>, Error> {
        if encrypted.is_empty() {
            return Ok(Vec::new());
        }
        let name = SharedName { tenant: tenant.clone(), study: study.clone(), id: [0; 8] };
        let text = self.decrypt(tenant.as_str(), &shared_context(&name), encrypted)?;
        Ok(read(&text)?.attributes.into_iter().map(Attribute::from).collect())
    }

    /// Stands in the catalog for the patient who is called `ID` or `ID@ISSUER`.
    pub fn pseudonym(&self, tenant: &Tenant, patient: &str) -> Pseudonym {
        let (id, issuer) = patient.split_once('@').unwrap_or((patient, ""));
        let of =
            |last: &str| self.names.digest(&[b"patient", tenant.as_str().as_bytes(), id.as_bytes(), last.as_bytes()]);
        let (of_id, of_both) = (of(""), of(issuer));
        std::array::from_fn(|at| if at < PSEUDONYM_ID_BYTES { of_id[at] } else { of_both[at] })
    }

    /// A reason for the audit log. It outlives generations. `random` keeps the digest of one that was erased from confirming a guess.
    pub fn seal_reason(&self, tenant: &Tenant, reason: &str, random: [u8; 16]) -> Bytes {
        encrypt(&self.names.derive("reason", tenant.as_str().as_bytes()), &[], &[&random, reason.as_bytes()].concat())
            .into()
    }

    /// What [`Keyring::seal_reason`] was given.
    pub fn open_reason(&self, tenant: &Tenant, sealed: &[u8]) -> Option<String> {
        let text = decrypt(&self.names.derive("reason", tenant.as_str().as_bytes()), &[], sealed).ok()?;
        String::from_utf8(text.get(16..)?.to_vec()).ok()
    }

    /// Tags of an object in a bucket, or what an upload is to become. It outlives generations.
    pub fn seal_text(&self, tenant: &Tenant, text: &str) -> Bytes {
        encrypt(&self.names.derive("bucket text", tenant.as_str().as_bytes()), &[], text.as_bytes()).into()
    }

    /// What [`Keyring::seal_text`] was given.
    pub fn open_text(&self, tenant: &Tenant, sealed: &[u8]) -> Option<String> {
        String::from_utf8(decrypt(&self.names.derive("bucket text", tenant.as_str().as_bytes()), &[], sealed).ok()?)
            .ok()
    }

    /// The secret of the key pair with this ID, encrypted, in hexadecimal digits. It outlives generations.
    pub fn seal_secret(&self, id: &str, secret: &str) -> String {
        let sealed = encrypt(&self.names.derive("key pair", id.as_bytes()), &[], secret.as_bytes());
        sealed.iter().map(|byte| format!("{byte:02x}")).collect()
    }

    /// What [`Keyring::seal_secret`] was given.
    pub fn open_secret(&self, id: &str, sealed: &str) -> Option<String> {
        let byte = |at| u8::from_str_radix(sealed.get(at..at + 2)?, 16).ok();
        let sealed: Vec<u8> = (0..sealed.len()).step_by(2).map(byte).collect::<Option<_>>()?;
        String::from_utf8(decrypt(&self.names.derive("key pair", id.as_bytes()), &[], &sealed).ok()?).ok()
    }

    /// The present generation, and a key that follows from it for the search database of one node. Whoever loses the generation loses
    /// the database, which can be made again.
    pub fn for_search(&self, now: WallMillis, node: &[u8]) -> (u32, Secret) {
        let number = self.present(now);
        let secret = self.generations.get(&number).map_or(&self.names, |generation| &generation.secret);
        (number, secret.derive("search", node))
    }

    /// The same with the present generation of the tenant's key; `None` when that encrypts it already.
    ///
    /// # Errors
    /// [`Error::NoGeneration`], [`Error::Refused`].
    pub fn rewrap(&self, now: WallMillis, old: &Outdated) -> Result<Option<Bytes>, Error> {
        let present = self.present(now);
        if generation(&old.encrypted) >= present {
            return Ok(None);
        }
        let (tenant, context) = match (&old.what, &old.content) {
            (Wrapped::Shared(name), _) => (name.tenant.as_str(), shared_context(name)),
            (Wrapped::Key(_), Some((key, attempt))) => (key.tenant.as_str(), context(key, *attempt)),
            (Wrapped::Key(_), None) => return Err(Error::Refused),
        };
        let text = self.decrypt(tenant, &context, &old.encrypted)?;
        self.encrypt(present, tenant, &context, &text).map(Some)
    }
}

fn check_details(key: &ObjectKey, details: &Details) -> Result<(), Error> {
    let (length, most) = (v1::Details::from(details).encoded_len() + DETAILS_MORE, details_bytes_max(key));
    if length > most { Err(Error::TooLong { length, most }) } else { Ok(()) }
}

fn read(text: &[u8]) -> Result<v1::Details, Error> {
    v1::Details::decode(text).map_err(|_| Error::Refused)
}

fn content_id(names: &Secret, key: &ObjectKey, digest: Digest) -> Digest {
    Digest(names.digest(&[b"content", key.to_string().as_bytes(), &digest.0]))
}

/// Attributes of the study, of the series, and of the instance alone.
fn levels(key: &ObjectKey, attributes: &[Attribute]) -> [Vec<Attribute>; 3] {
    let mut levels = <[Vec<Attribute>; 3]>::default();
    for attribute in attributes {
        let is_own = key.study().is_none() || (OWN.contains(&attribute.tag) && attribute.value.len() <= OWN_BYTES_MAX);
        let level = match attribute.tag {
            INSTANCE_UID if is_named(key, &attribute.value) => continue,
            INSTANCE_UID => 2,
            _ if is_own => 2,
            tag if tag >> 16 == 0x0010 || OF_STUDY.contains(&tag) => 0,
            _ => 1,
        };
        levels[level].push(attribute.clone());
    }
    levels
}

/// Whether `key` is that of an instance with this UID.
fn is_named(key: &ObjectKey, uid: &str) -> bool {
    matches!(&key.place, Place::Study { leaf: Leaf::Instance { instance, .. }, .. } if instance.as_str() == uid)
}

impl Writing {
    /// The key under which the catalog will have it.
    pub fn catalog_key(&self) -> &ObjectKey {
        &self.key
    }

    /// The same with further attributes of this content alone.
    ///
    /// # Errors
    /// [`Error::TooLong`].
    pub fn with_attributes(&self, more: &[Attribute]) -> Result<Self, Error> {
        let mut writing = self.clone();
        writing.details.attributes.extend_from_slice(more);
        check_details(&self.key, &writing.details).map(|()| writing)
    }

    /// The details of content with this BLAKE3 before they are encrypted: an encoded `v1::Details`.
    pub fn details_of(&self, digest: Digest) -> Vec<u8> {
        v1::Details::from(&Details { digest, ..self.details.clone() }).encode_to_vec()
    }

    /// What the record says of content with this BLAKE3: its id, how it is encrypted, and what keys will tell of it.
    pub fn describe(&self, digest: Digest) -> (Digest, Encryption) {
        let text = self.details_of(digest);
        let encryption = Encryption {
            attempt: self.attempt,
            key: self.wrapped.clone(),
            details: encrypt(&self.content.0.derive("details", &[]), &[], &text).into(),
            study: self.study.clone(),
            series: self.series.clone(),
            compressed: None,
        };
        (content_id(&self.names, &self.key, digest), encryption)
    }

    /// The name that its writer gave a document.
    pub fn document(&self) -> Option<&DocumentName> {
        self.details.document.as_ref()
    }
}
