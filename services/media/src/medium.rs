//! Reads a medium as untrusted input.
//!
//! # Invariants
//!
//! - A [`Medium`] exists only if its manifests and contents list agree with each other, and the
//!   directory contained exactly the listed files, with the listed sizes, when it was opened.
//! - Consistency does not imply authenticity, because an attacker can rewrite all manifests.
//!   Receipts authenticate each file that has its stored content, and the fingerprint in the
//!   inventory authenticates the medium as a whole. Only the fingerprint covers an edited file.
//! - Every read of a file's complete content verifies its digest again. `verify_header` reads only
//!   the header and verifies no digest.
//! - Callers must not have a file parsed as DICOM before it has passed [`Medium::verify_entry`].

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io::{self, BufReader, Read, Seek, SeekFrom, Take},
    path::{Path, PathBuf},
};

use pacsvault_client::{correction::parse_correction, receipt::verify};
use pacsvault_dicom::attribute_value;
use pacsvault_model::{
    catalog::command::Attribute,
    documents::{CORRECTION, ISSUER_IS_ASSIGNED},
    ids::{Digest, ObjectKey, Uid, VersionNumber, WallMillis},
    limits::CORRECTION_ATTRIBUTES_BYTES_MAX,
    study_view::replace,
};
use pacsvault_runtime::files::{IfExists, PendingFile};
use sha2::{Digest as _, Sha256};

use crate::{
    bag::{
        BAG_INFO, CA_CERTIFICATE, CONTENTS, CORRECTIONS, DECLARATION, DECLARATION_TEXT, DICOMDIR,
        FILES_MAX, LIST_BYTES_MAX, Label, MANIFEST, Manifest, PAYLOAD_DIR, README,
        RECEIPT_BYTES_MAX, ROOT_DICOMDIR, TAG_MANIFEST, read_lines, read_manifest, sha256,
    },
    contents::Entry,
    error::{Defect, Error},
    untrusted_dir::{UntrustedDir, ancestor_dirs},
};

/// The files other than the tag manifest, the exported objects and their receipts. Only the last
/// one is optional.
const METADATA_FILES: [&str; 9] = [
    DECLARATION,
    BAG_INFO,
    MANIFEST,
    CONTENTS,
    README,
    CA_CERTIFICATE,
    ROOT_DICOMDIR,
    DICOMDIR,
    CORRECTIONS,
];
/// The read buffer size. Optical drives perform best with large reads.
const READ_BUFFER_BYTES: usize = 1 << 20;

/// A medium that is open for reading.
///
/// Its methods return [`Error::InvalidFile`] if a file fails a check, and [`Error::Read`] on an I/O
/// error.
#[derive(Debug)]
pub struct Medium {
    root: UntrustedDir,
    label: Label,
    fingerprint: Digest,
    /// The union of the payload manifest and the tag manifest.
    digests: Manifest,
    entries: Vec<Entry>,
}

/// The totals of one study on a medium.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Study {
    pub uid: Uid,
    /// The number of instances and documents.
    pub files: u64,
    /// The total size of their content.
    pub size_bytes: u64,
    /// The time at which the first of them was stored in the cluster.
    pub time: WallMillis,
}

/// A file that [`Medium::copy_study`] has written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CopiedFile {
    /// The path of the copy.
    pub path: PathBuf,
    pub key: ObjectKey,
    pub version: VersionNumber,
    pub size_bytes: u64,
    /// The BLAKE3 digest of the content.
    pub digest: Digest,
}

/// A reader for the content of an [`Entry`]. If a digest does not match, it returns an error
/// instead of the end of the file.
pub struct ContentReader {
    file: VerifyingReader,
    hasher: blake3::Hasher,
    digest: Digest,
}

impl Medium {
    /// Reads the manifests and the contents list in `dir`, and checks them against each other and
    /// against the directory tree. No exported object is opened.
    ///
    /// # Errors
    /// Returns [`Error::NotABag`] if `bagit.txt` is missing, [`Error::InvalidFile`] if a check
    /// fails, and [`Error::Read`] on an I/O error.
    pub fn open(dir: &Path) -> Result<Self, Error> {
        let root = UntrustedDir::open(dir)?;
        let declaration_digest = match read_lines(&root, DECLARATION, 2, |_| Ok(())) {
            Err(Error::InvalidFile {
                defect: Defect::Missing,
                ..
            }) => return Err(Error::NotABag),
            other => other?,
        };
        if declaration_digest != sha256(DECLARATION_TEXT.as_bytes()) {
            return Err(Defect::Malformed.at(DECLARATION));
        }
        let (label, oxum, info_digest) = Label::read(&root)?;
        let (mut digests, fingerprint) = read_manifest(&root, TAG_MANIFEST)?;
        let (payload, manifest_digest) = read_manifest(&root, MANIFEST)?;
        let mut entries = Vec::new();
        let contents_digest = read_lines(&root, CONTENTS, FILES_MAX, |line| {
            entries.push(Entry::parse(line)?);
            Ok(())
        })?;
        for (path, digest) in [
            (DECLARATION, declaration_digest),
            (BAG_INFO, info_digest),
            (MANIFEST, manifest_digest),
            (CONTENTS, contents_digest),
        ] {
            if digests.get(path) != Some(&digest) {
                return Err(Defect::DigestMismatch.at(path));
            }
        }
        digests.extend(payload);
        let medium = Self {
            root,
            label,
            fingerprint,
            digests,
            entries,
        };
        if medium.check_structure()? == oxum {
            Ok(medium)
        } else {
            Err(Defect::SizeMismatch.at(PAYLOAD_DIR))
        }
    }

    /// Reads the label without verifying anything, to identify a medium that fails to open.
    pub fn claimed_label(dir: &Path) -> Option<Label> {
        Some(Label::read(&UntrustedDir::open(dir).ok()?).ok()?.0)
    }

    pub fn label(&self) -> &Label {
        &self.label
    }

    /// Returns the SHA-256 digest of the tag manifest, which transitively covers every other file.
    pub fn fingerprint(&self) -> Digest {
        self.fingerprint
    }

    /// Returns all exported objects. Each key occurs once.
    pub fn entries(&self) -> &[Entry] {
        &self.entries
    }

    /// Returns the studies on the medium, sorted by UID.
    pub fn studies(&self) -> Vec<Study> {
        let mut studies = BTreeMap::new();
        for entry in &self.entries {
            let Some(uid) = entry.key.study() else {
                continue;
            };
            let study = studies.entry(uid).or_insert(Study {
                uid: uid.clone(),
                files: 0,
                size_bytes: 0,
                time: entry.time,
            });
            study.files += 1;
            study.size_bytes += entry.size_bytes;
            study.time = study.time.min(entry.time);
        }
        studies.into_values().collect()
    }

    /// Copies the content of a study's files to `dir`, which is created if necessary. Each
    /// copy receives its final name only after its digests have been verified.
    pub fn copy_study(&self, study: &Uid, dir: &Path) -> Result<Vec<CopiedFile>, Error> {
        let dir_name = dir.display().to_string();
        fs::create_dir_all(dir).map_err(Error::writing(&dir_name))?;
        let copy = |entry: &Entry| {
            let path = dir.join(entry.path.replace('/', "-"));
            self.root.evict_from_cache(&entry.path)?;
            let mut content = self.open_content(entry)?;
            let mut write = || {
                let mut pending = PendingFile::for_path(&path, 0o600)?;
                io::copy(&mut content, &mut pending)?;
                Ok(pending.publish(&path, IfExists::Replace)?)
            };
            write().map_err(Error::writing(&dir_name))?;
            let Entry {
                key,
                version,
                size_bytes,
                digest,
                ..
            } = entry.clone();
            Ok(CopiedFile {
                path,
                key,
                version,
                size_bytes,
                digest,
            })
        };
        self.entries
            .iter()
            .filter(|entry| entry.key.study() == Some(study))
            .map(copy)
            .collect()
    }

    /// Verifies the digests of all files other than the tag manifest, the exported objects and
    /// their receipts.
    pub fn verify_metadata(&self) -> Result<(), Error> {
        for path in METADATA_FILES
            .into_iter()
            .filter(|path| self.digests.contains_key(*path))
        {
            self.root.evict_from_cache(path)?;
            io::copy(
                &mut self.open_verified(path, LIST_BYTES_MAX)?,
                &mut io::sink(),
            )
            .map_err(Error::reading(path))?;
        }
        Ok(())
    }

    /// Reads an exported object and its receipt completely, and verifies both.
    ///
    /// The receipt must be signed under one of the CA certificates (PEM) in `trusted_cas`. If that
    /// list is empty, the signature is not verified.
    pub fn verify_entry(&self, entry: &Entry, trusted_cas: &[String]) -> Result<(), Error> {
        let path = entry.receipt_path();
        let mut signed_receipt = Vec::new();
        [&path, &entry.path]
            .into_iter()
            .try_for_each(|path| self.root.evict_from_cache(path))?;
        self.open_verified(&path, RECEIPT_BYTES_MAX)?
            .read_to_end(&mut signed_receipt)
            .map_err(Error::reading(&path))?;
        let receipt = match trusted_cas {
            [] => pacsvault_client::receipt::decode_unverified(&signed_receipt)
                .ok()
                .map(|(_, receipt)| receipt),
            _ => trusted_cas
                .iter()
                .find_map(|ca_pem| verify(&signed_receipt, ca_pem).ok())
                .map(|(receipt, _)| receipt),
        };
        let stored = entry.stored_content();
        let expected = (&entry.key, entry.version, stored.size_bytes, stored.digest);
        if receipt.is_none_or(|receipt| {
            (
                &receipt.key,
                receipt.version,
                receipt.size_bytes,
                receipt.digest,
            ) != expected
        }) {
            return Err(Defect::InvalidReceipt.at(&entry.path));
        }
        io::copy(&mut self.open_content(entry)?, &mut io::sink())
            .map(drop)
            .map_err(Error::reading(&entry.path))
    }

    /// Opens the content of `entry`, skipping any header that the export added.
    pub fn open_content(&self, entry: &Entry) -> Result<ContentReader, Error> {
        let mut file = self.open_verified(&entry.path, entry.added_bytes + entry.size_bytes)?;
        io::copy(&mut (&mut file).take(entry.added_bytes), &mut io::sink())
            .map_err(Error::reading(&entry.path))?;
        Ok(ContentReader {
            file,
            hasher: blake3::Hasher::new(),
            digest: entry.digest,
        })
    }

    /// Verifies that the UIDs in the DICOM header match the key. The entry must have passed
    /// [`Medium::verify_entry`]. Only the header is read.
    pub fn verify_header(&self, entry: &Entry) -> Result<(), Error> {
        if !entry.key.is_instance() {
            return Ok(());
        }
        let (mut file, _) = self.root.open_file(&entry.path)?;
        file.seek(SeekFrom::Start(entry.added_bytes))
            .map_err(Error::reading(&entry.path))?;
        header_attributes(entry, file).map(drop)
    }

    /// Returns the media type and attributes to store in the catalog. The entry must have passed
    /// [`Medium::verify_entry`].
    ///
    /// No receipt covers the contents list, so attributes are derived from the content, which is
    /// read completely and verified again. An assigned issuer never replaces one in the content.
    pub fn describe(&self, entry: &Entry) -> Result<(String, Vec<Attribute>), Error> {
        let mut content = self.open_content(entry)?;
        let mut media_type = entry.media_type.clone();
        let mut attributes = Vec::new();
        if entry.key.is_instance() {
            attributes = header_attributes(entry, &mut content)?;
            if let Some(issuer) = entry.issuer_attribute()
                && attribute_value(&attributes, issuer.tag).is_empty()
            {
                let marker = Attribute {
                    tag: ISSUER_IS_ASSIGNED,
                    value: "Y".to_owned(),
                };
                replace(&mut attributes, &[issuer, marker]);
            }
        } else if entry.is_correction() {
            let mut text = Vec::new();
            let mut prefix = (&mut content).take(2 * CORRECTION_ATTRIBUTES_BYTES_MAX as u64);
            prefix
                .read_to_end(&mut text)
                .map_err(Error::reading(&entry.path))?;
            match parse_correction(&text) {
                Some(corrected) => {
                    media_type = CORRECTION.to_owned();
                    attributes = corrected;
                }
                None if entry.media_type == CORRECTION => {
                    return Err(Defect::Malformed.at(&entry.path));
                }
                None => {}
            }
        }
        io::copy(&mut content, &mut io::sink()).map_err(Error::reading(&entry.path))?;
        Ok((media_type, attributes))
    }

    /// Checks the contents list, the manifests and the directory tree against each other, and
    /// returns the actual Payload-Oxum: the total size and number of the payload files, as
    /// `BYTES.FILES`.
    fn check_structure(&self) -> Result<String, Error> {
        let metadata_files = METADATA_FILES
            .into_iter()
            .filter(|path| *path != CORRECTIONS || self.digests.contains_key(*path));
        let mut expected: BTreeMap<String, SizeRange> = metadata_files
            .map(|path| (path.to_owned(), 0..=LIST_BYTES_MAX))
            .collect();
        let mut keys = BTreeSet::new();
        for entry in &self.entries {
            let size_bytes = entry.added_bytes + entry.size_bytes;
            if expected
                .insert(entry.path.clone(), size_bytes..=size_bytes)
                .is_some()
                || !keys.insert(&entry.key)
            {
                return Err(Defect::Duplicate.at(&entry.path));
            }
            if entry.key.tenant != self.label.tenant {
                return Err(Defect::Unlisted.at(&entry.path));
            }
            expected.insert(entry.receipt_path(), 0..=RECEIPT_BYTES_MAX);
        }
        if let Some(path) = self
            .digests
            .keys()
            .find(|path| !expected.contains_key(*path))
        {
            return Err(Defect::Unlisted.at(path));
        }
        if let Some(path) = expected
            .keys()
            .find(|path| !self.digests.contains_key(*path))
        {
            return Err(Defect::Missing.at(path));
        }
        expected.insert(TAG_MANIFEST.to_owned(), 0..=LIST_BYTES_MAX);
        let mut payload_bytes = 0;
        let mut payload_files = 0;
        self.root.walk(
            &ancestor_dirs(self.digests.keys().map(String::as_str)),
            &mut |path, size_bytes| {
                if !expected
                    .remove(path)
                    .ok_or_else(|| Defect::Unlisted.at(path))?
                    .contains(&size_bytes)
                {
                    return Err(Defect::SizeMismatch.at(path));
                }
                if path.starts_with(PAYLOAD_DIR) {
                    payload_bytes += size_bytes;
                    payload_files += 1;
                }
                Ok(())
            },
        )?;
        expected
            .keys()
            .next()
            .map_or(Ok(format!("{payload_bytes}.{payload_files}")), |path| {
                Err(Defect::Missing.at(path))
            })
    }

    fn open_verified(&self, path: &str, bytes_max: u64) -> Result<VerifyingReader, Error> {
        let digest = *self
            .digests
            .get(path)
            .ok_or_else(|| Defect::Unlisted.at(path))?;
        let (file, size_bytes) = self.root.open_file(path)?;
        if size_bytes > bytes_max {
            return Err(Defect::SizeMismatch.at(path));
        }
        let capacity = usize::try_from(size_bytes)
            .unwrap_or(usize::MAX)
            .min(READ_BUFFER_BYTES);
        let file = BufReader::with_capacity(capacity, file.take(size_bytes));
        Ok(VerifyingReader {
            file,
            hasher: Sha256::new(),
            digest,
            path: path.to_owned(),
        })
    }
}

/// The permitted sizes of a file, in bytes.
type SizeRange = std::ops::RangeInclusive<u64>;

/// Returns the indexed attributes from the DICOM header of an instance, after checking that its
/// UIDs match the key.
fn header_attributes(entry: &Entry, content: impl Read) -> Result<Vec<Attribute>, Error> {
    match pacsvault_dicom::read(content, entry.size_bytes) {
        Ok(header) if ObjectKey::for_instance(&entry.key.tenant, &header) == entry.key => {
            Ok(header.attributes)
        }
        Err(pacsvault_dicom::Error::Read(error)) => Err(Error::reading(&entry.path)(error)),
        // A parse error is expected here: the cluster accepts arbitrary bytes under an instance
        // key, and the export did not classify this file as DICOM.
        Err(_) if !entry.is_image() => Ok(Vec::new()),
        Ok(_) | Err(_) => Err(Defect::HeaderMismatch.at(&entry.path)),
    }
}

/// A reader that returns an error at the end of the file unless the SHA-256 digest matches the
/// manifest.
struct VerifyingReader {
    file: BufReader<Take<File>>,
    hasher: Sha256,
    digest: Digest,
    path: String,
}

impl Read for VerifyingReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self
            .file
            .read(buffer)
            .map_err(|error| io::Error::other(Error::reading(&self.path)(error)))?;
        self.hasher.update(&buffer[..count]);
        if count == 0 && !buffer.is_empty() && self.hasher.clone().finalize()[..] != self.digest.0 {
            return Err(io::Error::other(Defect::DigestMismatch.at(&self.path)));
        }
        Ok(count)
    }
}

impl Read for ContentReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.file.read(buffer)?;
        self.hasher.update(&buffer[..count]);
        if count == 0 && !buffer.is_empty() && self.hasher.finalize() != self.digest.0 {
            return Err(io::Error::other(Defect::DigestMismatch.at(&self.file.path)));
        }
        Ok(count)
    }
}
