//! A medium that comes back, and is taken for hostile.
//!
//! **Invariants.** A [`Medium`] that exists has lists that fit each other, and had exactly the files that they name, of the sizes that they
//! say. Its lists may still be anybody's: receipts prove each file, and the register proves the whole. Every read of a file checks its
//! digest anew, and nothing is parsed as DICOM before [`Medium::check`] has passed.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io::{self, BufReader, Read, Seek, SeekFrom, Take},
    path::{Path, PathBuf},
};

use pacsvault_client::{correction::parse_correction, receipt::verify};
use pacsvault_files::{Draft, Taken};
use pacsvault_model::{
    catalog::command::Attribute,
    documents::CORRECTION,
    ids::{Digest, ObjectKey, Uid, VersionNumber, WallMillis},
    limits::ATTRIBUTES_BYTES_MAX,
};
use sha2::{Digest as _, Sha256};

use crate::{
    bag::{
        CA, CONTENTS, CORRECTIONS, DECLARATION, DECLARED, DIRECTORY, FILES_MAX, GUIDE, INFO, LIST_BYTES_MAX, Label,
        MANIFEST, Manifest, PAYLOAD, RECEIPT_BYTES_MAX, TAG_MANIFEST, TOP_DIRECTORY, read_lines, read_manifest, sha256,
    },
    contents::Entry,
    error::{Error, Flaw},
    folder::{Folder, folders_of},
};

/// Files beside the stored ones and their receipts. Only the last may be absent.
const OWN: [&str; 9] = [DECLARATION, INFO, MANIFEST, CONTENTS, GUIDE, CA, TOP_DIRECTORY, DIRECTORY, CORRECTIONS];
/// Optical drives want long reads.
const READ_BYTES: usize = 1 << 20;

/// An open medium.
#[derive(Debug)]
pub struct Medium {
    folder: Folder,
    label: Label,
    fingerprint: Digest,
    /// Both manifests.
    listed: Manifest,
    entries: Vec<Entry>,
}

/// What a medium holds of a study.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Study {
    /// Which.
    pub uid: Uid,
    /// Images and documents.
    pub files: u64,
    /// Their stored bytes.
    pub size_bytes: u64,
    /// When the first of them was stored in the vault.
    pub time: WallMillis,
}

/// A file that [`Medium::copy_study`] has written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Copied {
    /// Where it is now.
    pub path: PathBuf,
    /// What it was stored as.
    pub key: ObjectKey,
    /// Its version there.
    pub version: VersionNumber,
    /// Its bytes.
    pub size_bytes: u64,
    /// Their BLAKE3.
    pub digest: Digest,
}

/// The stored bytes of an [`Entry`]. They end with an error, not with an end, unless all were what the medium says.
pub struct Content {
    file: Checked,
    hasher: blake3::Hasher,
    digest: Digest,
}

impl Medium {
    /// Reads the lists of the medium in `dir`, and compares them with each other and with the folder. No stored file is opened.
    ///
    /// # Errors
    /// [`Error::NoBag`], [`Error::Refused`], [`Error::Read`]. So it is with all here.
    pub fn open(dir: &Path) -> Result<Self, Error> {
        let folder = Folder::open(dir)?;
        let declared = match read_lines(&folder, DECLARATION, 2, |_| Ok(())) {
            Err(Error::Refused { flaw: Flaw::Missing, .. }) => return Err(Error::NoBag),
            other => other?,
        };
        if declared != sha256(DECLARED.as_bytes()) {
            return Err(Flaw::Malformed.at(DECLARATION));
        }
        let (label, oxum, info) = Label::read(&folder)?;
        let (mut listed, fingerprint) = read_manifest(&folder, TAG_MANIFEST)?;
        let (payload, manifest) = read_manifest(&folder, MANIFEST)?;
        let mut entries = Vec::new();
        let contents = read_lines(&folder, CONTENTS, FILES_MAX, |line| {
            entries.push(Entry::parse(line)?);
            Ok(())
        })?;
        for (path, digest) in [(DECLARATION, declared), (INFO, info), (MANIFEST, manifest), (CONTENTS, contents)] {
            if listed.get(path) != Some(&digest) {
                return Err(Flaw::Digest.at(path));
            }
        }
        listed.extend(payload);
        let medium = Self { folder, label, fingerprint, listed, entries };
        if medium.survey()? == oxum { Ok(medium) } else { Err(Flaw::Size.at(PAYLOAD)) }
    }

    /// The label alone, unchecked: to tell which medium does not open.
    pub fn claimed_label(dir: &Path) -> Option<Label> {
        Some(Label::read(&Folder::open(dir).ok()?).ok()?.0)
    }

    /// What it says of itself.
    pub fn label(&self) -> &Label {
        &self.label
    }

    /// SHA-256 of the tag manifest, from which the digest of every other file follows.
    pub fn fingerprint(&self) -> Digest {
        self.fingerprint
    }

    /// All stored objects, each key once.
    pub fn entries(&self) -> &[Entry] {
        &self.entries
    }

    /// Its studies, by UID.
    pub fn studies(&self) -> Vec<Study> {
        let mut studies = BTreeMap::new();
        for entry in &self.entries {
            let Some(uid) = entry.key.study() else { continue };
            let study =
                studies.entry(uid).or_insert(Study { uid: uid.clone(), files: 0, size_bytes: 0, time: entry.time });
            study.files += 1;
            study.size_bytes += entry.size_bytes;
            study.time = study.time.min(entry.time);
        }
        studies.into_values().collect()
    }

    /// Copies the stored bytes of a study's files into `dir`, which is made. Each gets its name after its digests were checked.
    pub fn copy_study(&self, study: &Uid, dir: &Path) -> Result<Vec<Copied>, Error> {
        let shown = dir.display().to_string();
        fs::create_dir_all(dir).map_err(Error::writing(&shown))?;
        let copy = |entry: &Entry| {
            let path = dir.join(entry.path.replace('/', "-"));
            self.folder.forget(&entry.path)?;
            let mut content = self.content(entry)?;
            let mut write = || {
                let mut draft = Draft::beside(&path, 0o600)?;
                io::copy(&mut content, &mut draft)?;
                Ok(draft.publish(&path, Taken::Replace)?)
            };
            write().map_err(Error::writing(&shown))?;
            let Entry { key, version, size_bytes, digest, .. } = entry.clone();
            Ok(Copied { path, key, version, size_bytes, digest })
        };
        self.entries.iter().filter(|entry| entry.key.study() == Some(study)).map(copy).collect()
    }

    /// Checks the digests of all files that are neither stored objects nor receipts.
    pub fn check_own(&self) -> Result<(), Error> {
        for path in OWN.into_iter().filter(|path| self.listed.contains_key(*path)) {
            self.folder.forget(path)?;
            io::copy(&mut self.checked(path, LIST_BYTES_MAX)?, &mut io::sink()).map_err(Error::reading(path))?;
        }
        Ok(())
    }

    /// Reads a stored object and its receipt whole. One of the CA certificates `trusted` must prove the receipt; if none is given, its
    /// signature is not checked.
    pub fn check(&self, entry: &Entry, trusted: &[String]) -> Result<(), Error> {
        let (path, mut signed) = (entry.receipt_path(), Vec::new());
        [&path, &entry.path].into_iter().try_for_each(|path| self.folder.forget(path))?;
        self.checked(&path, RECEIPT_BYTES_MAX)?.read_to_end(&mut signed).map_err(Error::reading(&path))?;
        let receipt = match trusted {
            [] => pacsvault_client::receipt::decode_unverified(&signed).ok().map(|(_, receipt)| receipt),
            _ => trusted.iter().find_map(|ca_pem| verify(&signed, ca_pem).ok()).map(|(receipt, _)| receipt),
        };
        let said = (&entry.key, entry.version, entry.size_bytes, entry.digest);
        if receipt.is_none_or(|it| (&it.key, it.version, it.size_bytes, it.digest) != said) {
            return Err(Flaw::Receipt.at(&entry.path));
        }
        io::copy(&mut self.content(entry)?, &mut io::sink()).map(drop).map_err(Error::reading(&entry.path))
    }

    /// Begins to read the stored bytes of `entry`.
    pub fn content(&self, entry: &Entry) -> Result<Content, Error> {
        let mut file = self.checked(&entry.path, entry.added_bytes + entry.size_bytes)?;
        io::copy(&mut (&mut file).take(entry.added_bytes), &mut io::sink()).map_err(Error::reading(&entry.path))?;
        Ok(Content { file, hasher: blake3::Hasher::new(), digest: entry.digest })
    }

    /// Whether the header of a file that has passed [`Medium::check`] names the UIDs of its key. Only the header is read.
    pub fn check_header(&self, entry: &Entry) -> Result<(), Error> {
        if !entry.key.is_instance() {
            return Ok(());
        }
        let (mut file, _) = self.folder.file(&entry.path)?;
        file.seek(SeekFrom::Start(entry.added_bytes)).map_err(Error::reading(&entry.path))?;
        header_attributes(entry, file).map(drop)
    }

    /// Media type and attributes for the catalog, of a file that has passed [`Medium::check`]. They come from its bytes, which are read
    /// whole and checked once more: no receipt covers what the lists say.
    pub fn describe(&self, entry: &Entry) -> Result<(String, Vec<Attribute>), Error> {
        let mut content = self.content(entry)?;
        let mut described = (entry.media_type.clone(), Vec::new());
        if entry.key.is_instance() {
            described.1 = header_attributes(entry, &mut content)?;
        } else if entry.is_correction() {
            let mut text = Vec::new();
            let mut start = (&mut content).take(2 * ATTRIBUTES_BYTES_MAX as u64);
            start.read_to_end(&mut text).map_err(Error::reading(&entry.path))?;
            match parse_correction(&text) {
                Some(attributes) => described = (CORRECTION.to_owned(), attributes),
                None if entry.media_type == CORRECTION => return Err(Flaw::Malformed.at(&entry.path)),
                None => {}
            }
        }
        io::copy(&mut content, &mut io::sink()).map_err(Error::reading(&entry.path))?;
        Ok(described)
    }

    /// Compares contents, manifests and folder; answers the Payload-Oxum that is true.
    fn survey(&self) -> Result<String, Error> {
        let own = OWN.into_iter().filter(|path| *path != CORRECTIONS || self.listed.contains_key(*path));
        let mut expected: BTreeMap<String, Size> = own.map(|path| (path.to_owned(), 0..=LIST_BYTES_MAX)).collect();
        let mut keys = BTreeSet::new();
        for entry in &self.entries {
            let size_bytes = entry.added_bytes + entry.size_bytes;
            if expected.insert(entry.path.clone(), size_bytes..=size_bytes).is_some() || !keys.insert(&entry.key) {
                return Err(Flaw::Twice.at(&entry.path));
            }
            if entry.key.tenant != self.label.tenant {
                return Err(Flaw::Unlisted.at(&entry.path));
            }
            expected.insert(entry.receipt_path(), 0..=RECEIPT_BYTES_MAX);
        }
        if let Some(path) = self.listed.keys().find(|path| !expected.contains_key(*path)) {
            return Err(Flaw::Unlisted.at(path));
        }
        if let Some(path) = expected.keys().find(|path| !self.listed.contains_key(*path)) {
            return Err(Flaw::Missing.at(path));
        }
        expected.insert(TAG_MANIFEST.to_owned(), 0..=LIST_BYTES_MAX);
        let (mut bytes, mut files) = (0, 0);
        self.folder.walk(&folders_of(self.listed.keys().map(String::as_str)), &mut |path, size_bytes| {
            if !expected.remove(path).ok_or_else(|| Flaw::Unlisted.at(path))?.contains(&size_bytes) {
                return Err(Flaw::Size.at(path));
            }
            if path.starts_with(PAYLOAD) {
                (bytes, files) = (bytes + size_bytes, files + 1);
            }
            Ok(())
        })?;
        expected.keys().next().map_or(Ok(format!("{bytes}.{files}")), |path| Err(Flaw::Missing.at(path)))
    }

    fn checked(&self, path: &str, bytes_max: u64) -> Result<Checked, Error> {
        let digest = *self.listed.get(path).ok_or_else(|| Flaw::Unlisted.at(path))?;
        let (file, size_bytes) = self.folder.file(path)?;
        if size_bytes > bytes_max {
            return Err(Flaw::Size.at(path));
        }
        let capacity = usize::try_from(size_bytes).unwrap_or(usize::MAX).min(READ_BYTES);
        let file = BufReader::with_capacity(capacity, file.take(size_bytes));
        Ok(Checked { file, hasher: Sha256::new(), digest, path: path.to_owned() })
    }
}

/// What a file may measure.
type Size = std::ops::RangeInclusive<u64>;

fn header_attributes(entry: &Entry, stored: impl Read) -> Result<Vec<Attribute>, Error> {
    match pacsvault_dicom::read(stored, entry.size_bytes) {
        Ok(header) if header.key(&entry.key.tenant) == entry.key => Ok(header.attributes),
        Err(pacsvault_dicom::Error::Read(error)) => Err(Error::reading(&entry.path)(error)),
        // The API stores any bytes under the key of an image, and the export did not call these one.
        Err(_) if !entry.is_image() => Ok(Vec::new()),
        Ok(_) | Err(_) => Err(Flaw::OtherImage.at(&entry.path)),
    }
}

/// A file that ends with an error unless it has the SHA-256 of its manifest.
struct Checked {
    file: BufReader<Take<File>>,
    hasher: Sha256,
    digest: Digest,
    path: String,
}

impl Read for Checked {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.file.read(buffer).map_err(|error| io::Error::other(Error::reading(&self.path)(error)))?;
        self.hasher.update(&buffer[..count]);
        if count == 0 && !buffer.is_empty() && self.hasher.clone().finalize()[..] != self.digest.0 {
            return Err(io::Error::other(Flaw::Digest.at(&self.path)));
        }
        Ok(count)
    }
}

impl Read for Content {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.file.read(buffer)?;
        self.hasher.update(&buffer[..count]);
        if count == 0 && !buffer.is_empty() && self.hasher.finalize() != self.digest.0 {
            return Err(io::Error::other(Flaw::Digest.at(&self.file.path)));
        }
        Ok(count)
    }
}
