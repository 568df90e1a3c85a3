//! Writes a medium.
//!
//! # Invariants
//!
//! - `bagit.txt` is written last, after all other files are durable.
//! - The DICOMDIRs are written only after all files that they list are durable.
//! - Space is checked before an object is written. The total never exceeds the capacity, where each
//!   file counts as its size rounded up to whole blocks plus one block for its directory entry.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::{self, Write},
    path::{Path, PathBuf},
};

use pacsvault_dicom::{
    FilePrefix, attribute_value,
    dicomdir::{
        Directory, DirectoryEntry, RECORDS_BYTES_MAX, RecordType, condense_report, missing_header,
    },
    read_selected,
    selected_attributes::{Key, Value},
    tags,
};
use pacsvault_model::{
    catalog::command::Attribute,
    ids::{Collection, Digest, ObjectKey, ObjectLocation, UID_BYTES_MAX, Uid},
};
use pacsvault_ports::crash;
use pacsvault_runtime::files::{IfExists, sync_parent_dir};
use sha2::{Digest as _, Sha256};

use crate::{
    bag::{
        BAG_INFO, CA_CERTIFICATE, CONTENTS, CORRECTIONS, DECLARATION, DECLARATION_TEXT, DICOMDIR,
        FILES_MAX, IMAGES_DIR, LINE_BYTES_MAX, LIST_BYTES_MAX, Label, MANIFEST, Manifest,
        OTHER_DIR, PAYLOAD_DIR, README, RECEIPT_BYTES_MAX, RECEIPTS_DIR, ROOT_DICOMDIR,
        TAG_MANIFEST, manifest_text, sha256,
    },
    contents::{ADDED_BYTES_MAX, Entry, StoredContent},
    error::{Defect, Error},
    item::{Form, Item},
    readme::{CORRECTION_NOTICE, readme_text},
    untrusted_dir::{SYSTEM_ENTRIES, ancestor_dirs},
};

/// The allocation unit of ext4, NTFS, and FAT32 volumes of up to 8 GB. Optical discs use half of
/// this size.
const BLOCK_BYTES: u64 = 4 << 10;
/// The space for the ten files and seven directories of every medium, excluding the parts that grow
/// with its content.
const FIXED_OVERHEAD_BYTES: u64 = (10 * 3 + 7 * 2) * BLOCK_BYTES;
/// The space for a study directory and a series directory, under both the payload and the receipts.
const DIRECTORIES_BYTES: u64 = 4 * 2 * BLOCK_BYTES;
/// The space for the two manifest lines of an object and its receipt.
const MANIFEST_LINES_BYTES: u64 = 256;
/// The maximum size of the sequences in one DICOMDIR record, enough to reference about 2,000
/// images.
const SEQUENCES_BYTES_MAX: u64 = 256 << 10;
/// The length of the prefix that is examined to decide whether a file is DICOM. The SOP Class UID
/// and SOP Instance UID are among the first elements.
const PREFIX_BYTES: usize = 64 << 10;
/// The file mode before the umask is applied. A medium is meant to be read by other users.
const FILE_MODE: u32 = 0o666;

/// Returns the space that the DICOMDIR record of `item` may use for sequences.
fn sequences_bytes_max(item: &Item) -> u64 {
    let has_sequences =
        RecordType::for_sop_class(attribute_value(&item.attributes, tags::SOP_CLASS_UID))
            .has_sequences();
    if has_sequences {
        BLOCK_BYTES
            + item
                .content_bytes()
                .saturating_mul(2)
                .min(SEQUENCES_BYTES_MAX)
    } else {
        BLOCK_BYTES
    }
}

/// Returns an upper bound on the space that `item` needs, wherever it is placed.
fn max_usage(item: &Item) -> SpaceUsage {
    let metadata_bytes = LINE_BYTES_MAX
        + MANIFEST_LINES_BYTES
        + 2 * (RECORDS_BYTES_MAX + sequences_bytes_max(item))
        + item.correction_notice().map_or(0, |text| text.len() as u64);
    let files_bytes = allocated_bytes(item.content_bytes() + ADDED_BYTES_MAX)
        + allocated_bytes(item.receipt.len() as u64)
        + DIRECTORIES_BYTES;
    SpaceUsage {
        files: 1,
        files_bytes,
        metadata_bytes,
    }
}

/// The space that objects use on a medium.
#[derive(Debug, Clone, Copy, Default)]
struct SpaceUsage {
    files: usize,
    files_bytes: u64,
    /// The space in the manifests, the contents list, the DICOMDIRs and `CORRECT.TXT`.
    metadata_bytes: u64,
}

impl SpaceUsage {
    fn plus(self, other: Self) -> Self {
        Self {
            files: self.files + other.files,
            files_bytes: self.files_bytes + other.files_bytes,
            metadata_bytes: self.metadata_bytes + other.metadata_bytes,
        }
    }
}

/// Returns the space that a file of this size occupies: whole blocks, plus one block for its
/// directory entry.
fn allocated_bytes(bytes: u64) -> u64 {
    bytes.next_multiple_of(BLOCK_BYTES) + BLOCK_BYTES
}

/// A medium that is being written. If it is dropped before [`Writer::finish`] succeeds, it removes
/// the files that it wrote.
pub struct Writer {
    dir: PathBuf,
    label: Label,
    ca_pem: String,
    capacity_bytes: u64,
    usage: SpaceUsage,
    counters: PathCounters,
    dicomdir: Directory,
    manifest: Manifest,
    tag_manifest: Manifest,
    contents: String,
    corrections: BTreeSet<String>,
    payload_bytes: u64,
    created_dir: bool,
    is_finished: bool,
}

/// The counters from which paths are generated, so that no path contains the name of a patient or
/// document.
#[derive(Debug, Clone, Default)]
struct PathCounters {
    /// The collection and series of the previous file.
    last: Option<(Collection, Option<Uid>)>,
    collection: usize,
    series: usize,
    file: usize,
    studies: usize,
}

impl PathCounters {
    /// Returns the counters for the next file, which contains the object `key`.
    fn next(&self, key: &ObjectKey) -> Self {
        let group = (key.collection(), key.series().cloned());
        let mut next = Self {
            file: self.file + 1,
            ..self.clone()
        };
        if self
            .last
            .as_ref()
            .is_none_or(|(collection, _)| *collection != group.0)
        {
            next.collection = self.collection + 1;
            next.series = 0;
            next.studies += usize::from(key.study().is_some());
        }
        next.series += usize::from(self.last.as_ref() != Some(&group));
        Self {
            last: Some(group),
            ..next
        }
    }

    fn image_path(&self) -> String {
        format!(
            "{IMAGES_DIR}ST{:06}/SE{:06}/IM{:06}",
            self.collection, self.series, self.file
        )
    }

    /// Returns the path of a non-DICOM file. The extension of its name is preserved so that desktop
    /// applications can open it.
    fn other_path(&self, key: &ObjectKey) -> String {
        let name = match &key.location {
            ObjectLocation::Bucket { name, .. } => name.as_str(),
            ObjectLocation::Study { .. } => key.document().map_or("", |name| name.as_str()),
        };
        let extension = name
            .rsplit_once('.')
            .map(|(_, extension)| extension.to_ascii_uppercase());
        let is_safe = |extension: &String| {
            (1..=4).contains(&extension.len())
                && extension.bytes().all(|byte| byte.is_ascii_alphanumeric())
        };
        let extension = extension
            .filter(is_safe)
            .map(|extension| format!(".{extension}"))
            .unwrap_or_default();
        format!(
            "{OTHER_DIR}ST{:06}/FI{:06}{extension}",
            self.collection, self.file
        )
    }
}

impl Writer {
    /// Starts a medium of at most `bytes_max` bytes in `dir`. The directory must be empty, and is
    /// created if necessary. Its parent must exist.
    ///
    /// # Errors
    /// Returns [`Error::NotEmpty`] if `dir` contains files, and [`Error::Write`] on an I/O error.
    pub fn begin(dir: &Path, label: Label, ca_pem: &str, bytes_max: u64) -> Result<Self, Error> {
        let write_error = Error::writing("the directory");
        let created_dir = !dir.is_dir();
        if created_dir {
            fs::create_dir(dir).map_err(&write_error)?;
        }
        for entry in fs::read_dir(dir).map_err(&write_error)? {
            if !SYSTEM_ENTRIES
                .contains(&&*entry.map_err(&write_error)?.file_name().to_string_lossy())
            {
                return Err(Error::NotEmpty);
            }
        }
        // If two exports use the same directory concurrently, one of them fails here.
        fs::create_dir(dir.join(PAYLOAD_DIR)).map_err(&write_error)?;
        Ok(Self {
            dir: dir.to_owned(),
            label,
            ca_pem: ca_pem.to_owned(),
            capacity_bytes: bytes_max.saturating_sub(FIXED_OVERHEAD_BYTES + ca_pem.len() as u64),
            usage: SpaceUsage::default(),
            counters: PathCounters::default(),
            dicomdir: Directory::default(),
            manifest: Manifest::new(),
            tag_manifest: Manifest::new(),
            contents: String::new(),
            corrections: BTreeSet::new(),
            payload_bytes: 0,
            created_dir,
            is_finished: false,
        })
    }

    pub fn label(&self) -> &Label {
        &self.label
    }

    /// Returns whether no object has been added yet.
    pub fn is_empty(&self) -> bool {
        self.usage.files == 0
    }

    /// Returns how many leading `items` are certain to fit. The estimate is conservative, so more
    /// may fit after these have been added.
    pub fn count_fitting<'a>(&self, items: impl IntoIterator<Item = &'a Item>) -> usize {
        let mut usage = self.usage;
        let fits = |item: &&Item| {
            usage = usage.plus(max_usage(item));
            usage.files <= FILES_MAX
                && usage.metadata_bytes + FIXED_OVERHEAD_BYTES <= LIST_BYTES_MAX
                && usage.files_bytes + usage.metadata_bytes <= self.capacity_bytes
        };
        items.into_iter().take_while(fits).count()
    }

    /// Starts writing the content of `item`. The objects of a study must be added consecutively,
    /// grouped by series.
    ///
    /// # Errors
    /// Returns [`Error::Full`] if the item may not fit, and [`Error::InvalidFile`] if its receipt
    /// exceeds the size that readers accept.
    pub fn add<'a>(&'a mut self, item: &'a Item) -> Result<ItemWriter<'a>, Error> {
        if self.count_fitting([item]) == 0 {
            return Err(Error::Full);
        }
        if item.receipt.len() as u64 > RECEIPT_BYTES_MAX {
            return Err(Defect::TooLarge.at(&format!(
                "the receipt of an object in {}",
                item.key.collection()
            )));
        }

        Ok(ItemWriter {
            edited_hasher: matches!(item.form, Form::Edited { .. }).then(blake3::Hasher::new),
            counters: self.counters.next(&item.key),
            writer: self,
            item,
            prefix: Vec::new(),
            file: None,
        })
    }

    /// Writes the metadata files and returns the fingerprint of the medium. On success, the medium
    /// survives a power loss.
    ///
    /// # Errors
    /// Returns [`Error::Write`] on an I/O error. The writer then tries to remove all files that it
    /// wrote.
    pub fn finish(mut self) -> Result<Digest, Error> {
        // CRASH(media.1): files may be torn or missing. No DICOMDIR lists them yet, and readers
        // reject a directory that has no `bagit.txt`.
        crash::point("media.1");
        let paths = || {
            self.manifest
                .keys()
                .chain(self.tag_manifest.keys())
                .map(String::as_str)
        };
        for path in paths().chain(ancestor_dirs(paths())) {
            File::open(self.dir.join(path))
                .and_then(|file| file.sync_all())
                .map_err(Error::writing(path))?;
        }
        if !self.corrections.is_empty() {
            self.write_metadata_file(
                CORRECTIONS,
                self.corrections
                    .iter()
                    .fold(CORRECTION_NOTICE.to_owned(), |text, section| text + section),
            )?;
        }
        let Label {
            name,
            cluster,
            time,
            ..
        } = self.label.clone();
        let seed = Digest::of(format!("{cluster} {name} {time}").as_bytes()).0;
        let uid = format!(
            "2.25.{}",
            seed.iter()
                .take(16)
                .fold(0_u128, |value, byte| value << 8 | u128::from(*byte))
        );
        self.write_metadata_file(DICOMDIR, self.dicomdir.encode(&uid, &name, ""))?;
        self.write_metadata_file(
            ROOT_DICOMDIR,
            self.dicomdir
                .encode(&format!("{uid}.1"), &name, PAYLOAD_DIR),
        )?;
        let contents = std::mem::take(&mut self.contents);
        let readme = readme_text(
            &self.label,
            self.counters.studies,
            self.usage.files,
            self.corrections.len(),
        );
        self.write_metadata_file(README, readme)?;
        self.write_metadata_file(CA_CERTIFICATE, self.ca_pem.clone())?;
        self.write_metadata_file(CONTENTS, contents)?;
        self.write_metadata_file(
            BAG_INFO,
            self.label
                .to_bag_info(self.payload_bytes, self.manifest.len()),
        )?;
        self.write_metadata_file(MANIFEST, manifest_text(&self.manifest))?;
        self.tag_manifest
            .insert(DECLARATION.to_owned(), sha256(DECLARATION_TEXT.as_bytes()));
        let fingerprint =
            self.write_metadata_file(TAG_MANIFEST, manifest_text(&self.tag_manifest))?;
        sync_parent_dir(&self.dir).map_err(Error::writing("the directory"))?;
        // CRASH(media.2): all other files are durable. `bagit.txt` is created atomically, and the
        // directory is a valid medium only once it exists.
        crash::point("media.2");
        self.write_metadata_file(DECLARATION, DECLARATION_TEXT)?;
        self.is_finished = true;
        Ok(fingerprint)
    }

    /// Removes `bagit.txt` from `dir`, so that a medium that failed its read-back verification
    /// cannot be opened.
    ///
    /// # Errors
    /// Returns [`Error::Write`] on an I/O error.
    pub fn invalidate(dir: &Path) -> Result<(), Error> {
        let path = dir.join(DECLARATION);
        fs::remove_file(&path)
            .and_then(|()| sync_parent_dir(&path))
            .map_err(Error::writing(DECLARATION))
    }

    /// Writes a metadata file durably, adds it to the appropriate manifest, and returns its SHA-256
    /// digest.
    fn write_metadata_file(
        &mut self,
        path: &str,
        bytes: impl AsRef<[u8]>,
    ) -> Result<Digest, Error> {
        let bytes = bytes.as_ref();
        let digest = sha256(bytes);
        pacsvault_runtime::files::write(&self.dir.join(path), bytes, FILE_MODE, IfExists::Fail)
            .map_err(Error::writing(path))?;
        let is_payload = path.starts_with(PAYLOAD_DIR);
        self.payload_bytes += if is_payload { bytes.len() as u64 } else { 0 };
        let manifest = if is_payload {
            &mut self.manifest
        } else {
            &mut self.tag_manifest
        };
        manifest.insert(path.to_owned(), digest);
        Ok(digest)
    }

    /// Creates a file and its parent directories.
    fn create(&self, path: &str) -> io::Result<File> {
        let path = self.dir.join(path);
        path.parent().map_or(Ok(()), fs::create_dir_all)?;
        File::create(path)
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        if self.is_finished {
            return;
        }
        // Cleanup is best effort. Leftover files are not a valid medium, and the next export to
        // this directory reports that it is not empty.
        for name in [
            DECLARATION,
            ROOT_DICOMDIR,
            README,
            CA_CERTIFICATE,
            CONTENTS,
            BAG_INFO,
            MANIFEST,
            TAG_MANIFEST,
        ] {
            let _ = fs::remove_file(self.dir.join(name));
        }
        for name in [PAYLOAD_DIR, RECEIPTS_DIR] {
            let _ = fs::remove_dir_all(self.dir.join(name));
        }
        if self.created_dir {
            let _ = fs::remove_dir(&self.dir);
        }
    }
}

/// Writes one object to a medium. A caller that does not finish the object must also abandon the
/// medium, because a partial file may remain.
pub struct ItemWriter<'a> {
    writer: &'a mut Writer,
    item: &'a Item,
    counters: PathCounters,
    /// The digest of the content, if the item has the form [`Form::Edited`].
    edited_hasher: Option<blake3::Hasher>,
    /// The first bytes of the content, which are buffered until there are enough to decide whether
    /// the file is DICOM. That decision determines its path.
    prefix: Vec<u8>,
    file: Option<OutputFile>,
}

struct OutputFile {
    path: String,
    file: File,
    hasher: Sha256,
    added_bytes: u64,
    size_bytes: u64,
    /// The SOP class and transfer syntax, if the file is to be listed in the DICOMDIR.
    image: Option<(String, String)>,
}

impl OutputFile {
    fn write(&mut self, bytes: &[u8]) -> Result<(), Error> {
        self.hasher.update(bytes);
        self.size_bytes += bytes.len() as u64;
        self.file
            .write_all(bytes)
            .map_err(Error::writing(&self.path))
    }
}

impl ItemWriter<'_> {
    /// Writes the next chunk of the content.
    ///
    /// # Errors
    /// Returns [`Error::Write`] on an I/O error.
    pub fn write(&mut self, bytes: &[u8]) -> Result<(), Error> {
        if let Some(hasher) = &mut self.edited_hasher {
            hasher.update(bytes);
        }
        if let Some(file) = &mut self.file {
            return file.write(bytes);
        }
        self.prefix.extend_from_slice(bytes);
        if self.prefix.len() >= PREFIX_BYTES {
            self.file = Some(self.create_file()?);
        }
        Ok(())
    }

    /// Removes the content that has been written so far. The object is not added to the medium.
    ///
    /// # Errors
    /// Returns [`Error::Write`] on an I/O error.
    pub fn discard(self) -> Result<(), Error> {
        let Some(OutputFile { path, .. }) = self.file else {
            return Ok(());
        };
        let file = self.writer.dir.join(&path);
        fs::remove_file(&file).map_err(Error::writing(&path))?;
        let payload_dir = self.writer.dir.join(PAYLOAD_DIR);
        for dir in file.ancestors().skip(1) {
            // The removal fails at the first directory that contains other files.
            if dir == payload_dir || fs::remove_dir(dir).is_err() {
                break;
            }
        }
        Ok(())
    }

    /// Writes the receipt and adds the object to the manifests. Call this after the last chunk.
    ///
    /// # Errors
    /// Returns [`Error::Write`] on an I/O error, and [`Error::InvalidFile`] if the number of
    /// written bytes differs from the size of the item.
    pub fn finish(mut self) -> Result<(), Error> {
        let mut digest = self.item.digest;
        let mut edited_from = None;
        if let Some(hasher) = &self.edited_hasher {
            digest = Digest(hasher.finalize().into());
            edited_from = Some(StoredContent {
                size_bytes: self.item.size_bytes,
                digest: self.item.digest,
            });
        }
        let OutputFile {
            path,
            hasher,
            added_bytes,
            size_bytes,
            image,
            ..
        } = self.file.take().map_or_else(|| self.create_file(), Ok)?;
        let Self {
            writer,
            item,
            counters,
            ..
        } = self;
        if size_bytes != added_bytes + item.content_bytes() {
            return Err(Defect::SizeMismatch.at(&path));
        }
        let Item {
            key,
            version,
            time,
            media_type,
            ..
        } = item.clone();
        let entry = Entry {
            path,
            key,
            version,
            time,
            media_type,
            added_bytes,
            size_bytes: item.content_bytes(),
            digest,
            edited_from,
            assigned_issuer: item.missing_issuer(),
        };
        let receipt_path = entry.receipt_path();
        let line = entry.to_json_line();
        writer
            .create(&receipt_path)
            .and_then(|mut file| file.write_all(&item.receipt))
            .map_err(Error::writing(&receipt_path))?;
        let mut metadata_bytes = line.len() as u64 + MANIFEST_LINES_BYTES;
        if let Some((class, syntax)) = &image {
            metadata_bytes += 2 * add_to_dicomdir(writer, item, &entry, class, syntax)?;
        }
        if let Some(text) = item
            .correction_notice()
            .filter(|text| !writer.corrections.contains(text))
        {
            metadata_bytes += text.len() as u64;
            writer.corrections.insert(text);
        }
        let directory = entry
            .path
            .rsplit_once('/')
            .map_or(String::new(), |(directory, _)| format!("{directory}/"));
        let is_new_directory = writer
            .manifest
            .range(directory.clone()..)
            .next()
            .is_none_or(|(path, _)| !path.starts_with(&directory));
        let files_bytes = allocated_bytes(size_bytes)
            + allocated_bytes(item.receipt.len() as u64)
            + DIRECTORIES_BYTES * u64::from(is_new_directory);
        let usage = SpaceUsage {
            files: 1,
            files_bytes,
            metadata_bytes,
        };
        let usage_max = max_usage(item);
        assert!(
            files_bytes <= usage_max.files_bytes && metadata_bytes <= usage_max.metadata_bytes,
            "{usage:?} {usage_max:?}"
        );
        writer.usage = writer.usage.plus(usage);
        writer.counters = counters;
        writer.payload_bytes += size_bytes;
        writer.contents.push_str(&line);
        writer
            .tag_manifest
            .insert(receipt_path, sha256(&item.receipt));
        writer
            .manifest
            .insert(entry.path, Digest(hasher.finalize().into()));
        Ok(())
    }

    /// Chooses the path from the buffered prefix, creates the file, and writes the prefix to it.
    fn create_file(&self) -> Result<OutputFile, Error> {
        let key = &self.item.key;
        let image = self.detect_dicom();
        let path = if image.is_some() {
            self.counters.image_path()
        } else {
            self.counters.other_path(key)
        };
        let instance = key.instance().map_or("", Uid::as_str);
        let header = image
            .as_ref()
            .map(|(class, file_prefix)| missing_header(file_prefix, class, instance))
            .unwrap_or_default();
        let image = image.map(|(class, file_prefix)| (class, file_prefix.syntax));
        let file = self.writer.create(&path).map_err(Error::writing(&path))?;
        let mut output = OutputFile {
            path,
            file,
            hasher: Sha256::new(),
            added_bytes: header.len() as u64,
            size_bytes: 0,
            image,
        };
        output.write(&header)?;
        output.write(&self.prefix)?;
        Ok(output)
    }

    /// Returns the SOP class and the encoding if the content is the DICOM instance that its key
    /// names.
    fn detect_dicom(&self) -> Option<(String, FilePrefix)> {
        let instance = self.item.key.instance()?;
        let prefix = &self.prefix[..self.prefix.len().min(PREFIX_BYTES)];
        let keys = [tags::SOP_CLASS_UID, tags::SOP_INSTANCE_UID].map(|tag| Key {
            tag,
            item_keys: &[],
        });
        let (file_prefix, mut values) =
            read_selected(prefix, self.item.content_bytes(), &keys).ok()?;
        let Value::Text(class) = values.remove(&tags::SOP_CLASS_UID)? else {
            return None;
        };
        let uid_matches =
            values.get(&tags::SOP_INSTANCE_UID) == Some(&Value::Text(instance.to_string()));
        (uid_matches && class.len().max(file_prefix.syntax.len()) <= UID_BYTES_MAX)
            .then_some((class, file_prefix))
    }
}

/// Adds a written file to the DICOMDIR, and returns the size of the new records in bytes.
fn add_to_dicomdir(
    writer: &mut Writer,
    item: &Item,
    entry: &Entry,
    class: &str,
    syntax: &str,
) -> Result<u64, Error> {
    let file = File::open(writer.dir.join(&entry.path)).map_err(Error::reading(&entry.path))?;
    let mut values = match read_selected(
        file,
        entry.added_bytes + entry.size_bytes,
        &RecordType::for_sop_class(class).keys_to_read(),
    ) {
        Ok((_, values)) => values,
        Err(pacsvault_dicom::Error::Read(error)) => return Err(Error::reading(&entry.path)(error)),
        Err(_) => return Err(Defect::DigestMismatch.at(&entry.path)),
    };
    condense_report(&mut values);
    if let Form::AsReceived(edit) = &item.form {
        values.retain(|tag, _| !edit.affects(*tag));
        for Attribute { tag, value } in edit.values.clone() {
            values.extend((!value.is_empty()).then_some((tag, Value::Text(value))));
        }
    }
    let sequences_bytes_max = usize::try_from(sequences_bytes_max(item)).unwrap_or(usize::MAX);
    let file = entry.path.trim_start_matches(PAYLOAD_DIR);
    Ok(writer.dicomdir.add(
        &DirectoryEntry {
            file,
            uids: [entry.key.study(), entry.key.series(), entry.key.instance()],
            class,
            syntax,
            sequences_bytes_max,
        },
        values,
    ))
}
