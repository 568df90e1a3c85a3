//! The files that make a directory a BagIt bag (RFC 8493), with their size limits and parsers.
//!
//! # Invariants
//!
//! - The parsers accept only the subset of the RFC that an export writes.
//! - A file is hashed and parsed in a single pass, so its digest covers exactly the bytes that were
//!   parsed.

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
    error::{Defect, Error},
    untrusted_dir::{UntrustedDir, check_path},
};

/// The bag declaration. Its presence marks a medium as complete.
pub const DECLARATION: &str = "bagit.txt";
pub const DECLARATION_TEXT: &str = "BagIt-Version: 1.0\nTag-File-Character-Encoding: UTF-8\n";
pub const BAG_INFO: &str = "bag-info.txt";
/// The payload manifest, which lists the files in `PAYLOAD_DIR`.
pub const MANIFEST: &str = "manifest-sha256.txt";
/// The manifest of all other files. Its SHA-256 digest is the fingerprint of the medium.
pub const TAG_MANIFEST: &str = "tagmanifest-sha256.txt";
pub const CONTENTS: &str = "contents.jsonl";
pub const README: &str = "README.txt";
pub const CA_CERTIFICATE: &str = "ca.pem";
/// The DICOMDIR, which is the index file of a DICOM file-set.
pub const DICOMDIR: &str = "data/DICOMDIR";
/// A second DICOMDIR in the root of the medium, where workstations look for one automatically.
pub const ROOT_DICOMDIR: &str = "DICOMDIR";
/// The notice that lists the corrected studies. It exists only if the medium contains such a study.
pub const CORRECTIONS: &str = "data/CORRECT.TXT";
pub const PAYLOAD_DIR: &str = "data/";
/// The directory of the instances that the DICOMDIR lists.
pub const IMAGES_DIR: &str = "data/DICOM/";
/// The directory of all other exported objects.
pub const OTHER_DIR: &str = "data/OTHER/";
pub const RECEIPTS_DIR: &str = "receipts/";

/// The maximum number of objects on one medium, equivalent to 125 GB of CT slices. The manifests
/// and the contents list are kept in memory and need about 1.5 KiB per object.
pub const FILES_MAX: usize = 250_000;
/// The maximum length of a line in a manifest or the contents list. It allows for two paths, a 1.1
/// KiB key and a 255-byte media type, even if every byte is escaped.
pub const LINE_BYTES_MAX: u64 = 4 << 10;
/// The maximum size of a manifest, contents list or DICOMDIR: 2 KiB for each of [`FILES_MAX`]
/// objects.
pub const LIST_BYTES_MAX: u64 = 512 << 20;
/// The maximum size of a receipt, enough for about 16,000 stripes of six shards (a 250 GB object).
/// The limit is needed because a receipt is decoded before its signature is verified, and two bytes
/// of malicious input can expand to a hundred in memory.
pub const RECEIPT_BYTES_MAX: u64 = 4 << 20;
/// The maximum number of lines in `bag-info.txt`, and of manifest lines that do not describe
/// exported objects.
const OTHER_LINES_MAX: usize = 32;
const FORMAT_VERSION: &str = "1";

/// Maps each path to the SHA-256 digest of its file.
pub type Manifest = BTreeMap<String, Digest>;

/// The identity of a medium, as recorded in its `bag-info.txt`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Label {
    /// The name in the media inventory. It is a DNS label.
    pub name: String,
    /// The cluster that the data was exported from.
    pub cluster: ClusterId,
    /// The tenant that owns the data.
    pub tenant: Tenant,
    /// The time at which the medium was written.
    pub time: WallMillis,
}

impl Label {
    /// Returns the text of `bag-info.txt` for a payload of `files` files with a total size of
    /// `bytes`.
    pub(crate) fn to_bag_info(&self, bytes: u64, files: usize) -> String {
        let Self {
            name,
            cluster,
            tenant,
            time,
        } = self;
        let date = Date(*time).to_string();
        format!(
            "Bag-Software-Agent: pacsvault {}\nBagging-Date: {}\nExternal-Identifier: \
             {name}\nPayload-Oxum: {bytes}.{files}\nPacsvault-Format: \
             {FORMAT_VERSION}\nPacsvault-Cluster: {cluster}\nPacsvault-Tenant: \
             {tenant}\nPacsvault-Time-Millis: {time}\n",
            env!("CARGO_PKG_VERSION"),
            &date[..10],
        )
    }

    /// Reads `bag-info.txt`. Returns the label, the Payload-Oxum (the total size and number of the
    /// payload files, as `BYTES.FILES`) and the SHA-256 digest of the file.
    pub(crate) fn read(dir: &UntrustedDir) -> Result<(Self, String, Digest), Error> {
        let mut fields = BTreeMap::new();
        let digest = read_lines(dir, BAG_INFO, OTHER_LINES_MAX, |line| {
            let (name, value) = line
                .split_once(": ")
                .ok_or_else(|| Defect::Malformed.at(BAG_INFO))?;
            fields
                .insert(name.to_owned(), value.to_owned())
                .map_or(Ok(()), |_| Err(Defect::Malformed.at(BAG_INFO)))
        })?;
        let parse = || {
            fields
                .get("Pacsvault-Format")
                .filter(|format| *format == FORMAT_VERSION)?;
            let label = Self {
                name: fields
                    .get("External-Identifier")
                    .filter(|name| check_label("", name).is_ok())?
                    .clone(),
                cluster: fields.get("Pacsvault-Cluster")?.parse().ok()?,
                tenant: fields.get("Pacsvault-Tenant")?.parse().ok()?,
                time: WallMillis(fields.get("Pacsvault-Time-Millis")?.parse().ok()?),
            };
            Some((label, fields.get("Payload-Oxum")?.clone(), digest))
        };
        parse().ok_or_else(|| Defect::Malformed.at(BAG_INFO))
    }
}

pub fn sha256(bytes: &[u8]) -> Digest {
    Digest(Sha256::digest(bytes).into())
}

/// Formats a manifest like the output of `sha256sum`, so that `sha256sum -c` can verify it.
pub fn manifest_text(manifest: &Manifest) -> String {
    manifest
        .iter()
        .map(|(path, digest)| format!("{digest}  {path}\n"))
        .collect()
}

/// Reads the manifest `name`. Returns its entries and the SHA-256 digest of the manifest file.
pub fn read_manifest(dir: &UntrustedDir, name: &str) -> Result<(Manifest, Digest), Error> {
    let mut manifest = Manifest::new();
    let mut lowercase_paths = HashSet::new();
    let manifest_digest = read_lines(dir, name, FILES_MAX + OTHER_LINES_MAX, |line| {
        let (digest, path) = line
            .split_once("  ")
            .ok_or_else(|| Defect::Malformed.at(name))?;
        check_path(path)?;
        if path.starts_with(PAYLOAD_DIR) != (name == MANIFEST) {
            return Err(Defect::Unlisted.at(path));
        }
        if !lowercase_paths.insert(path.to_ascii_lowercase()) {
            return Err(Defect::Duplicate.at(path));
        }
        manifest.insert(
            path.to_owned(),
            digest.parse().map_err(|_| Defect::Malformed.at(name))?,
        );
        Ok(())
    })?;
    Ok((manifest, manifest_digest))
}

/// Passes each line of a file to `on_line`, without the line feed, and returns the SHA-256 digest
/// of the file.
pub fn read_lines(
    dir: &UntrustedDir,
    path: &str,
    lines_max: usize,
    mut on_line: impl FnMut(&str) -> Result<(), Error>,
) -> Result<Digest, Error> {
    dir.evict_from_cache(path)?;
    let (file, size_bytes) = dir.open_file(path)?;
    if size_bytes > LIST_BYTES_MAX {
        return Err(Defect::TooLarge.at(path));
    }
    let mut file = BufReader::new(file.take(size_bytes));
    let mut hasher = Sha256::new();
    let mut line = Vec::new();
    for _ in 0..=lines_max {
        line.clear();
        let count = (&mut file)
            .take(LINE_BYTES_MAX)
            .read_until(b'\n', &mut line)
            .map_err(Error::reading(path))?;
        if count == 0 {
            return Ok(Digest(hasher.finalize().into()));
        }
        hasher.update(&line);
        let defect = if count as u64 == LINE_BYTES_MAX {
            Defect::TooLarge
        } else {
            Defect::Malformed
        };
        on_line(
            str::from_utf8(&line)
                .ok()
                .and_then(|line| line.strip_suffix('\n'))
                .ok_or_else(|| defect.at(path))?,
        )?;
    }
    Err(Defect::TooLarge.at(path))
}
