//! Writes a medium.
//!
//! **Invariants.** `bagit.txt` is written last, when all else is durable; the DICOMDIRs only when all that they list is. Room is counted
//! before a byte is written: all files, each in whole blocks and with one more for its name, take no more than was allowed.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::{self, Write},
    path::{Path, PathBuf},
};

use pacsvault_dicom::{
    Beginning,
    correction::for_image,
    dicomdir::{Directory, Listed, RECORDS_BYTES_MAX, RecordType, condense, missing_header},
    excerpt::{Key, Value, excerpt},
    tags,
};
use pacsvault_files::{Taken, sync_folder_of};
use pacsvault_model::{
    catalog::command::Attribute,
    ids::{Collection, Digest, ObjectKey, Place, UID_BYTES_MAX, Uid, VersionNumber, WallMillis},
};
use pacsvault_ports::crash;
use sha2::{Digest as _, Sha256};

use crate::{
    bag::{
        CA, CONTENTS, CORRECTIONS, DECLARATION, DECLARED, DIRECTORY, FILES_MAX, GUIDE, IMAGES, INFO, LINE_BYTES_MAX,
        LIST_BYTES_MAX, Label, MANIFEST, Manifest, OTHERS, PAYLOAD, RECEIPT_BYTES_MAX, RECEIPTS, TAG_MANIFEST,
        TOP_DIRECTORY, manifest_text, sha256,
    },
    contents::{ADDED_BYTES_MAX, Entry},
    error::{Error, Flaw},
    folder::{OF_SYSTEMS, folders_of},
    guide::{CORRECTED, corrections, guide},
};

/// The unit in which ext4, NTFS and FAT32 of up to 8 GB give out room. Optical discs take half.
const BLOCK_BYTES: u64 = 4 << 10;
/// Ten files and seven folders that every medium has, without what grows with its content.
const FIXED_BYTES: u64 = (10 * 3 + 7 * 2) * BLOCK_BYTES;
/// The folders of a study and of a series, for files and for receipts.
const FOLDERS_BYTES: u64 = 4 * 2 * BLOCK_BYTES;
/// Two lines of manifests.
const MANIFEST_LINES_BYTES: u64 = 256;
/// What one record may take for sequences: references to some 2,000 images.
const SEQUENCES_BYTES_MAX: u64 = 256 << 10;
/// So much of a file tells whether it is an image. Class and UID are among its first elements.
const START_BYTES: usize = 64 << 10;
/// Less the umask. Others are to read a medium.
const MODE: u32 = 0o666;

/// A stored object that is to go onto a medium.
#[derive(Debug, Clone)]
pub struct Item {
    /// What it is stored as.
    pub key: ObjectKey,
    /// Its version.
    pub version: VersionNumber,
    /// When that was stored.
    pub time: WallMillis,
    /// Such as `application/dicom`.
    pub media_type: String,
    /// Its bytes.
    pub size_bytes: u64,
    /// Their BLAKE3.
    pub digest: Digest,
    /// Its signed receipt.
    pub receipt: Vec<u8>,
    /// What the catalog has of its header.
    pub attributes: Vec<Attribute>,
    /// The correction of its study, if there is one.
    pub correction: Vec<Attribute>,
}

impl Item {
    /// What is right of this image and differs from what it says.
    pub fn corrected(&self) -> Vec<Attribute> {
        let mut right = for_image(&self.attributes, &self.correction);
        right.retain(|right| self.key.is_instance() && right.value != self.said(right.tag));
        right
    }

    /// What its header says; empty if nothing.
    pub fn said(&self, tag: u32) -> &str {
        self.attributes.iter().find(|it| it.tag == tag).map_or("", |it| &it.value)
    }

    fn corrections(&self) -> Option<String> {
        let right = self.corrected();
        (!right.is_empty()).then(|| corrections(&self.key.collection().to_string(), &self.attributes, &right))
    }

    fn sequences_bytes_max(&self) -> u64 {
        let may_be_long = RecordType::of(self.said(tags::SOP_CLASS_UID)).has_sequences();
        BLOCK_BYTES + if may_be_long { self.size_bytes.saturating_mul(2).min(SEQUENCES_BYTES_MAX) } else { 0 }
    }

    /// The most that it takes, in whichever place.
    fn room_max(&self) -> Room {
        let lists_bytes = LINE_BYTES_MAX
            + MANIFEST_LINES_BYTES
            + 2 * (RECORDS_BYTES_MAX + self.sequences_bytes_max())
            + self.corrections().map_or(0, |text| text.len() as u64);
        let files_bytes = blocks(self.size_bytes + ADDED_BYTES_MAX) + blocks(self.receipt.len() as u64) + FOLDERS_BYTES;
        Room { files: 1, files_bytes, lists_bytes }
    }
}

/// What is taken of a medium.
#[derive(Debug, Clone, Copy, Default)]
struct Room {
    files: usize,
    files_bytes: u64,
    lists_bytes: u64,
}

impl Room {
    fn and(self, more: Self) -> Self {
        Self {
            files: self.files + more.files,
            files_bytes: self.files_bytes + more.files_bytes,
            lists_bytes: self.lists_bytes + more.lists_bytes,
        }
    }
}

fn blocks(bytes: u64) -> u64 {
    bytes.next_multiple_of(BLOCK_BYTES) + BLOCK_BYTES
}

/// A medium that is being written. Dropped before [`Writer::finish`], it removes what it has written.
pub struct Writer {
    dir: PathBuf,
    label: Label,
    ca_pem: String,
    bytes_max: u64,
    taken: Room,
    numbers: Numbers,
    directory: Directory,
    manifest: Manifest,
    tags: Manifest,
    contents: String,
    corrections: BTreeSet<String>,
    payload_bytes: u64,
    is_own_dir: bool,
    is_finished: bool,
}

/// What files and folders are named by: names of patients and documents stay out of paths.
#[derive(Debug, Clone, Default)]
struct Numbers {
    /// Of the last file.
    last: Option<(Collection, Option<Uid>)>,
    collection: usize,
    series: usize,
    file: usize,
    studies: usize,
}

impl Numbers {
    fn next(&self, key: &ObjectKey) -> Self {
        let place = (key.collection(), key.series().cloned());
        let mut next = Self { file: self.file + 1, ..self.clone() };
        if self.last.as_ref().is_none_or(|(collection, _)| *collection != place.0) {
            (next.collection, next.series) = (self.collection + 1, 0);
            next.studies += usize::from(key.study().is_some());
        }
        next.series += usize::from(self.last.as_ref() != Some(&place));
        Self { last: Some(place), ..next }
    }

    fn image_path(&self) -> String {
        format!("{IMAGES}ST{:06}/SE{:06}/IM{:06}", self.collection, self.series, self.file)
    }

    /// With the extension of its name, by which a desktop opens it.
    fn other_path(&self, key: &ObjectKey) -> String {
        let name = match &key.place {
            Place::Bucket { name, .. } => name.as_str(),
            Place::Study { .. } => key.document().map_or("", |name| name.as_str()),
        };
        let extension = name.rsplit_once('.').map(|(_, extension)| extension.to_ascii_uppercase());
        let is_plain = |it: &String| (1..=4).contains(&it.len()) && it.bytes().all(|byte| byte.is_ascii_alphanumeric());
        let extension = extension.filter(is_plain).map(|it| format!(".{it}")).unwrap_or_default();
        format!("{OTHERS}ST{:06}/FI{:06}{extension}", self.collection, self.file)
    }
}

impl Writer {
    /// Begins a medium of at most `bytes_max` in `dir`, which is empty or is made. Its parent must exist.
    ///
    /// # Errors
    /// [`Error::NotEmpty`], [`Error::Write`].
    pub fn begin(dir: &Path, label: Label, ca_pem: &str, bytes_max: u64) -> Result<Self, Error> {
        let unwritable = Error::writing("the directory");
        let is_own_dir = !dir.is_dir();
        if is_own_dir {
            fs::create_dir(dir).map_err(&unwritable)?;
        }
        for entry in fs::read_dir(dir).map_err(&unwritable)? {
            if !OF_SYSTEMS.contains(&&*entry.map_err(&unwritable)?.file_name().to_string_lossy()) {
                return Err(Error::NotEmpty);
            }
        }
        // Of two exports into one folder, one fails here.
        fs::create_dir(dir.join(PAYLOAD)).map_err(&unwritable)?;
        Ok(Self {
            dir: dir.to_owned(),
            label,
            ca_pem: ca_pem.to_owned(),
            bytes_max: bytes_max.saturating_sub(FIXED_BYTES + ca_pem.len() as u64),
            taken: Room::default(),
            numbers: Numbers::default(),
            directory: Directory::default(),
            manifest: Manifest::new(),
            tags: Manifest::new(),
            contents: String::new(),
            corrections: BTreeSet::new(),
            payload_bytes: 0,
            is_own_dir,
            is_finished: false,
        })
    }

    /// What it will say of itself.
    pub fn label(&self) -> &Label {
        &self.label
    }

    /// Whether nothing was added.
    pub fn is_empty(&self) -> bool {
        self.taken.files == 0
    }

    /// How many of the first `items` are sure to fit. When these are added, more may.
    pub fn fitting<'a>(&self, items: impl IntoIterator<Item = &'a Item>) -> usize {
        let mut taken = self.taken;
        let fits = |item: &&Item| {
            taken = taken.and(item.room_max());
            taken.files <= FILES_MAX
                && taken.lists_bytes + FIXED_BYTES <= LIST_BYTES_MAX
                && taken.files_bytes + taken.lists_bytes <= self.bytes_max
        };
        items.into_iter().take_while(fits).count()
    }

    /// Begins to add the content of `item`. Those of a study are added one after the other, series by series.
    ///
    /// # Errors
    /// [`Error::Full`]; [`Error::Refused`] for an object whose receipt no reader would take.
    pub fn add<'a>(&'a mut self, item: &'a Item) -> Result<Adding<'a>, Error> {
        if self.fitting([item]) == 0 {
            return Err(Error::Full);
        }
        if item.receipt.len() as u64 > RECEIPT_BYTES_MAX {
            return Err(Flaw::TooLarge.at(&format!("the receipt of an object in {}", item.key.collection())));
        }
        Ok(Adding { numbers: self.numbers.next(&item.key), writer: self, item, start: Vec::new(), file: None })
    }

    /// Writes the lists, and makes it a medium. On `Ok` it survives power loss. Answers its fingerprint.
    ///
    /// # Errors
    /// [`Error::Write`]; what was written is removed.
    pub fn finish(mut self) -> Result<Digest, Error> {
        // CRASH(media.1): files may be torn or missing. No DICOMDIR lists them, and without bagit.txt nothing takes this for a medium.
        crash::point("media.1");
        let paths = || self.manifest.keys().chain(self.tags.keys()).map(String::as_str);
        for path in paths().chain(folders_of(paths())) {
            File::open(self.dir.join(path)).and_then(|file| file.sync_all()).map_err(Error::writing(path))?;
        }
        if !self.corrections.is_empty() {
            self.publish(CORRECTIONS, self.corrections.iter().fold(CORRECTED.to_owned(), |text, more| text + more))?;
        }
        let Label { name, cluster, time, .. } = self.label.clone();
        let random = Digest::of(format!("{cluster} {name} {time}").as_bytes()).0;
        let uid = format!("2.25.{}", random.iter().take(16).fold(0_u128, |all, byte| all << 8 | u128::from(*byte)));
        self.publish(DIRECTORY, self.directory.encode(&uid, &name, ""))?;
        self.publish(TOP_DIRECTORY, self.directory.encode(&format!("{uid}.1"), &name, PAYLOAD))?;
        let (counts, contents) = ((self.numbers.studies, self.taken.files), std::mem::take(&mut self.contents));
        self.publish(GUIDE, guide(&self.label, counts, self.corrections.len()))?;
        self.publish(CA, self.ca_pem.clone())?;
        self.publish(CONTENTS, contents)?;
        self.publish(INFO, self.label.info((self.payload_bytes, self.manifest.len())))?;
        self.publish(MANIFEST, manifest_text(&self.manifest))?;
        self.tags.insert(DECLARATION.to_owned(), sha256(DECLARED.as_bytes()));
        let fingerprint = self.publish(TAG_MANIFEST, manifest_text(&self.tags))?;
        sync_folder_of(&self.dir).map_err(Error::writing("the directory"))?;
        // CRASH(media.2): all else is durable. bagit.txt appears whole or not at all, and only with it is this a medium.
        crash::point("media.2");
        self.publish(DECLARATION, DECLARED)?;
        self.is_finished = true;
        Ok(fingerprint)
    }

    /// Makes the medium in `dir` none: for one that did not read back as it was written.
    ///
    /// # Errors
    /// [`Error::Write`].
    pub fn withdraw(dir: &Path) -> Result<(), Error> {
        let path = dir.join(DECLARATION);
        fs::remove_file(&path).and_then(|()| sync_folder_of(&path)).map_err(Error::writing(DECLARATION))
    }

    /// Writes one of the medium's own files durably, and notes it in its manifest.
    fn publish(&mut self, path: &str, bytes: impl AsRef<[u8]>) -> Result<Digest, Error> {
        let (bytes, digest) = (bytes.as_ref(), sha256(bytes.as_ref()));
        pacsvault_files::write(&self.dir.join(path), bytes, MODE, Taken::Keep).map_err(Error::writing(path))?;
        let is_payload = path.starts_with(PAYLOAD);
        self.payload_bytes += if is_payload { bytes.len() as u64 } else { 0 };
        if is_payload { &mut self.manifest } else { &mut self.tags }.insert(path.to_owned(), digest);
        Ok(digest)
    }

    /// Makes a file, and the folders above it.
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
        // What stays behind is no medium, and the next export names the folder.
        for name in [DECLARATION, TOP_DIRECTORY, GUIDE, CA, CONTENTS, INFO, MANIFEST, TAG_MANIFEST] {
            let _ = fs::remove_file(self.dir.join(name));
        }
        for name in [PAYLOAD, RECEIPTS] {
            let _ = fs::remove_dir_all(self.dir.join(name));
        }
        if self.is_own_dir {
            let _ = fs::remove_dir(&self.dir);
        }
    }
}

/// An object on its way onto a medium. If it is not finished, the medium cannot be either.
pub struct Adding<'a> {
    writer: &'a mut Writer,
    item: &'a Item,
    numbers: Numbers,
    /// What came before the file had a place.
    start: Vec<u8>,
    file: Option<Open>,
}

struct Open {
    path: String,
    file: File,
    hasher: Sha256,
    added_bytes: u64,
    size_bytes: u64,
    /// SOP class and transfer syntax, if the DICOMDIR is to list it.
    image: Option<(String, String)>,
}

impl Open {
    fn write(&mut self, bytes: &[u8]) -> Result<(), Error> {
        self.hasher.update(bytes);
        self.size_bytes += bytes.len() as u64;
        self.file.write_all(bytes).map_err(Error::writing(&self.path))
    }
}

impl Adding<'_> {
    /// Takes the next stored bytes.
    ///
    /// # Errors
    /// [`Error::Write`].
    pub fn write(&mut self, bytes: &[u8]) -> Result<(), Error> {
        if let Some(file) = &mut self.file {
            return file.write(bytes);
        }
        self.start.extend_from_slice(bytes);
        if self.start.len() >= START_BYTES {
            self.file = Some(self.open()?);
        }
        Ok(())
    }

    /// Lists the object, after its last byte.
    ///
    /// # Errors
    /// [`Error::Write`]; [`Error::Refused`] unless as many bytes came as the item says.
    pub fn finish(mut self) -> Result<(), Error> {
        let Open { path, hasher, added_bytes, size_bytes, image, .. } =
            self.file.take().map_or_else(|| self.open(), Ok)?;
        let Self { writer, item, numbers, .. } = self;
        if size_bytes != added_bytes + item.size_bytes {
            return Err(Flaw::Size.at(&path));
        }
        let Item { key, version, time, media_type, digest, .. } = item.clone();
        let entry = Entry { path, key, version, time, media_type, added_bytes, size_bytes: item.size_bytes, digest };
        let (receipt, line) = (entry.receipt_path(), entry.line());
        writer.create(&receipt).and_then(|mut file| file.write_all(&item.receipt)).map_err(Error::writing(&receipt))?;
        let mut lists_bytes = line.len() as u64 + MANIFEST_LINES_BYTES;
        if let Some((class, syntax)) = &image {
            lists_bytes += 2 * list(writer, item, &entry, (class, syntax))?;
        }
        if let Some(text) = item.corrections().filter(|text| !writer.corrections.contains(text)) {
            lists_bytes += text.len() as u64;
            writer.corrections.insert(text);
        }
        let folder = entry.path.rsplit_once('/').map_or(String::new(), |(folder, _)| format!("{folder}/"));
        let is_first =
            writer.manifest.range(folder.clone()..).next().is_none_or(|(path, _)| !path.starts_with(&folder));
        let files_bytes = blocks(size_bytes) + blocks(item.receipt.len() as u64) + FOLDERS_BYTES * u64::from(is_first);
        let (taken, room_max) = (Room { files: 1, files_bytes, lists_bytes }, item.room_max());
        assert!(files_bytes <= room_max.files_bytes && lists_bytes <= room_max.lists_bytes, "{taken:?} {room_max:?}");
        (writer.taken, writer.numbers) = (writer.taken.and(taken), numbers);
        writer.payload_bytes += size_bytes;
        writer.contents.push_str(&line);
        writer.tags.insert(receipt, sha256(&item.receipt));
        writer.manifest.insert(entry.path, Digest(hasher.finalize().into()));
        Ok(())
    }

    /// Gives the file its place, by what its start says.
    fn open(&self) -> Result<Open, Error> {
        let (key, image) = (&self.item.key, self.image());
        let path = if image.is_some() { self.numbers.image_path() } else { self.numbers.other_path(key) };
        let instance = key.instance().map_or("", Uid::as_str);
        let added = image.as_ref().map(|(class, beginning)| missing_header(beginning, class, instance));
        let (added, image) = (added.unwrap_or_default(), image.map(|(class, beginning)| (class, beginning.syntax)));
        let file = self.writer.create(&path).map_err(Error::writing(&path))?;
        let mut open =
            Open { path, file, hasher: Sha256::new(), added_bytes: added.len() as u64, size_bytes: 0, image };
        open.write(&added)?;
        open.write(&self.start)?;
        Ok(open)
    }

    /// SOP class and beginning, if it is the DICOM object that its key says.
    fn image(&self) -> Option<(String, Beginning)> {
        let instance = self.item.key.instance()?;
        let start = &self.start[..self.start.len().min(START_BYTES)];
        let keys = [tags::SOP_CLASS_UID, tags::SOP_INSTANCE_UID].map(|tag| Key { tag, inside: &[] });
        let (beginning, mut values) = excerpt(start, self.item.size_bytes, &keys).ok()?;
        let Value::Text(class) = values.remove(&tags::SOP_CLASS_UID)? else { return None };
        let is_it = values.get(&tags::SOP_INSTANCE_UID) == Some(&Value::Text(instance.to_string()));
        (is_it && class.len().max(beginning.syntax.len()) <= UID_BYTES_MAX).then_some((class, beginning))
    }
}

/// Enters a file that was written into the DICOMDIR; answers the bytes that this takes.
fn list(writer: &mut Writer, item: &Item, entry: &Entry, (class, syntax): (&str, &str)) -> Result<u64, Error> {
    let file = File::open(writer.dir.join(&entry.path)).map_err(Error::reading(&entry.path))?;
    let mut values = match excerpt(file, entry.added_bytes + entry.size_bytes, &RecordType::of(class).wanted()) {
        Ok((_, values)) => values,
        Err(pacsvault_dicom::Error::Read(error)) => return Err(Error::reading(&entry.path)(error)),
        Err(_) => return Err(Flaw::Digest.at(&entry.path)),
    };
    condense(&mut values);
    for Attribute { tag, value } in item.corrected() {
        values.remove(&tag);
        values.extend((!value.is_empty()).then_some((tag, Value::Text(value))));
    }
    let sequences_bytes_max = usize::try_from(item.sequences_bytes_max()).unwrap_or(usize::MAX);
    let file = entry.path.trim_start_matches(PAYLOAD);
    Ok(writer.directory.add(&Listed { file, key: &entry.key, class, syntax, sequences_bytes_max }, values))
}
