//! The files that make a folder a bag (RFC 8493), their limits, and how they are read.
//!
//! **Invariants.** Of all that the RFC allows, only what an export writes is read. A file is parsed from the very bytes that are hashed.

use std::{
    collections::{BTreeMap, HashSet},
    io::{BufRead, BufReader, Read},
};

use pacsvault_model::{
    ids::{ClusterId, Date, Digest, Tenant, WallMillis},
    policy::check_label,
};
use sha2::{Digest as _, Sha256};

use crate::{
    error::{Error, Flaw},
    folder::{Folder, check_path},
};

pub const DECLARATION: &str = "bagit.txt";
pub const DECLARED: &str = "BagIt-Version: 1.0\nTag-File-Character-Encoding: UTF-8\n";
pub const INFO: &str = "bag-info.txt";
pub const MANIFEST: &str = "manifest-sha256.txt";
pub const TAG_MANIFEST: &str = "tagmanifest-sha256.txt";
pub const CONTENTS: &str = "contents.jsonl";
pub const GUIDE: &str = "README.txt";
pub const CA: &str = "ca.pem";
/// The directory of the file-set, and a second one at the top, where workstations look by themselves.
pub const DIRECTORY: &str = "data/DICOMDIR";
pub const TOP_DIRECTORY: &str = "DICOMDIR";
pub const CORRECTIONS: &str = "data/CORRECT.TXT";
/// Folders: the payload, what the DICOMDIR lists, all other stored files, and their receipts.
pub const PAYLOAD: &str = "data/";
pub const IMAGES: &str = "data/DICOM/";
pub const OTHERS: &str = "data/OTHER/";
pub const RECEIPTS: &str = "receipts/";

/// Most stored files on one medium: 125 GB of CT slices. Its lists are held in memory, with some 1.5 KiB for each.
pub const FILES_MAX: usize = 250_000;
/// Longest line of a list: a key of 1.1 KiB and a media type of 255 bytes, were every byte escaped, and two paths.
pub const LINE_BYTES_MAX: u64 = 4 << 10;
/// Largest list or DICOMDIR: 2 KiB for each of [`FILES_MAX`].
pub const LIST_BYTES_MAX: u64 = 512 << 20;
/// Largest receipt: some 16,000 stripes of six shards, or 250 GB. It is decoded before its signature is checked, and two hostile
/// bytes can then take a hundred.
pub const RECEIPT_BYTES_MAX: u64 = 4 << 20;
/// Lines of a manifest that are not of stored files, and lines of the label.
const OTHER_LINES_MAX: usize = 32;
const FORMAT: &str = "1";

/// SHA-256 by path.
pub type Manifest = BTreeMap<String, Digest>;

/// What a medium says of itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Label {
    /// Its name in the register: a DNS label.
    pub name: String,
    /// Where it comes from.
    pub cluster: ClusterId,
    /// Whose studies it holds.
    pub tenant: Tenant,
    /// When it was written.
    pub time: WallMillis,
}

impl Label {
    /// The text of `bag-info.txt`, for a payload of so many bytes and files.
    pub(crate) fn info(&self, (bytes, files): (u64, usize)) -> String {
        let Self { name, cluster, tenant, time } = self;
        let date = Date(*time).to_string();
        format!(
            "Bag-Software-Agent: pacsvault {}\nBagging-Date: {}\nExternal-Identifier: {name}\nPayload-Oxum: {bytes}.{files}\n\
             Pacsvault-Format: {FORMAT}\nPacsvault-Cluster: {cluster}\nPacsvault-Tenant: {tenant}\nPacsvault-Time-Millis: {time}\n",
            env!("CARGO_PKG_VERSION"),
            &date[..10],
        )
    }

    /// Reads `bag-info.txt`; answers its Payload-Oxum and its digest, too.
    pub(crate) fn read(folder: &Folder) -> Result<(Self, String, Digest), Error> {
        let mut fields = BTreeMap::new();
        let digest = read_lines(folder, INFO, OTHER_LINES_MAX, |line| {
            let (name, value) = line.split_once(": ").ok_or_else(|| Flaw::Malformed.at(INFO))?;
            fields.insert(name.to_owned(), value.to_owned()).map_or(Ok(()), |_| Err(Flaw::Malformed.at(INFO)))
        })?;
        let parse = || {
            fields.get("Pacsvault-Format").filter(|format| *format == FORMAT)?;
            let label = Self {
                name: fields.get("External-Identifier").filter(|name| check_label("", name).is_ok())?.clone(),
                cluster: fields.get("Pacsvault-Cluster")?.parse().ok()?,
                tenant: fields.get("Pacsvault-Tenant")?.parse().ok()?,
                time: WallMillis(fields.get("Pacsvault-Time-Millis")?.parse().ok()?),
            };
            Some((label, fields.get("Payload-Oxum")?.clone(), digest))
        };
        parse().ok_or_else(|| Flaw::Malformed.at(INFO))
    }
}

pub fn sha256(bytes: &[u8]) -> Digest {
    Digest(Sha256::digest(bytes).into())
}

/// As `sha256sum` writes it, so that `sha256sum -c` checks it.
pub fn manifest_text(manifest: &Manifest) -> String {
    manifest.iter().map(|(path, digest)| format!("{digest}  {path}\n")).collect()
}

/// Reads a manifest; answers its own digest, too.
pub fn read_manifest(folder: &Folder, name: &str) -> Result<(Manifest, Digest), Error> {
    let (mut manifest, mut folded) = (Manifest::new(), HashSet::new());
    let own = read_lines(folder, name, FILES_MAX + OTHER_LINES_MAX, |line| {
        let (digest, path) = line.split_once("  ").ok_or_else(|| Flaw::Malformed.at(name))?;
        check_path(path)?;
        if path.starts_with(PAYLOAD) != (name == MANIFEST) {
            return Err(Flaw::Unlisted.at(path));
        }
        if !folded.insert(path.to_ascii_lowercase()) {
            return Err(Flaw::Twice.at(path));
        }
        manifest.insert(path.to_owned(), digest.parse().map_err(|_| Flaw::Malformed.at(name))?);
        Ok(())
    })?;
    Ok((manifest, own))
}

/// Passes the lines of a file to `each`; answers its SHA-256.
pub fn read_lines(
    folder: &Folder,
    path: &str,
    lines_max: usize,
    mut each: impl FnMut(&str) -> Result<(), Error>,
) -> Result<Digest, Error> {
    folder.forget(path)?;
    let (file, size_bytes) = folder.file(path)?;
    if size_bytes > LIST_BYTES_MAX {
        return Err(Flaw::TooLarge.at(path));
    }
    let (mut file, mut hasher, mut line) = (BufReader::new(file.take(size_bytes)), Sha256::new(), Vec::new());
    for _ in 0..=lines_max {
        line.clear();
        let count = (&mut file).take(LINE_BYTES_MAX).read_until(b'\n', &mut line).map_err(Error::reading(path))?;
        if count == 0 {
            return Ok(Digest(hasher.finalize().into()));
        }
        hasher.update(&line);
        let flaw = if count as u64 == LINE_BYTES_MAX { Flaw::TooLarge } else { Flaw::Malformed };
        each(str::from_utf8(&line).ok().and_then(|line| line.strip_suffix('\n')).ok_or_else(|| flaw.at(path))?)?;
    }
    Err(Flaw::TooLarge.at(path))
}
