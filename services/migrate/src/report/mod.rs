//! The signed reconciliation report. `docs/reference/migration-report.md` specifies its format.
//!
//! The files are written and verified as streams. The signature is written last and covers both
//! other files, so a report that was only partly replaced does not verify.

mod html;
mod summary;
#[cfg(test)]
mod tests;

use std::{
    fs::{self, File},
    io::{BufReader, BufWriter, Read, Seek, Write},
    path::{Path, PathBuf},
};

use pacsvault_model::ids::Digest;
use pacsvault_runtime::{
    files::{IfExists, PendingFile},
    wall_now,
};
use pacsvault_security::{
    Credentials, Identity,
    report_signature::{ReportDigests, ReportSignature},
};
use serde::Deserialize;
use sha2::{Digest as _, Sha256};

pub use self::summary::Summary;
use crate::{error::Error, state::State};

pub const HTML_FILE: &str = "report.html";
const JSON_FILE: &str = "report.json";
const SIGNATURE_FILE: &str = "signature.json";
const FORMAT_VERSION: u32 = 1;
const FILE_MODE: u32 = 0o600;
const SIGNATURE_BYTES_MAX: u64 = 64 << 10;

/// The part of `report.json` that verification returns.
#[derive(Deserialize)]
struct Document {
    format: u32,
    summary: Summary,
}

/// Verifies the report in `dir` against a CA certificate in PEM format, without contacting either
/// archive. Returns its summary and its signer. A valid report can describe a failed migration.
///
/// # Errors
/// Fails if a file is unreadable or has been modified, or if the signer is not trusted.
pub fn verify(dir: &Path, ca_pem: &str) -> Result<(Summary, Identity), Error> {
    let path = dir.join(SIGNATURE_FILE);
    let mut signature = Vec::new();
    File::open(&path)
        .and_then(|file| file.take(SIGNATURE_BYTES_MAX).read_to_end(&mut signature))
        .map_err(Error::file("read", &path))?;
    let (digests, signer) = ReportSignature::verify(&signature, ca_pem)
        .map_err(|error| Error::InvalidReport(error.to_string()))?;
    open_verified(dir, HTML_FILE, &digests.html_sha256)?;
    let json = open_verified(dir, JSON_FILE, &digests.json_sha256)?;
    let document: Document = serde_json::from_reader(BufReader::new(json))
        .map_err(|error| Error::InvalidReport(format!("cannot parse {JSON_FILE}: {error}")))?;
    if document.format != FORMAT_VERSION {
        let reason = format!("format {} requires a newer release", document.format);
        return Err(Error::InvalidReport(reason));
    }
    if document.summary.migration.cluster != signer.cluster.to_string() {
        let reason = "it describes a cluster to which its signer does not belong";
        return Err(Error::InvalidReport(reason.to_owned()));
    }
    Ok((document.summary, signer))
}

/// Writes the report of a run without pending studies, and replaces any earlier report in `dir`.
pub(crate) fn write(
    state: &State,
    expected_studies: Option<u64>,
    dir: &Path,
    credentials: &Credentials,
) -> Result<Summary, Error> {
    fs::create_dir_all(dir).map_err(Error::file("create", dir))?;
    let summary = Summary::collect(state, expected_studies)?;
    let mut json_file = ReportFile::create(dir.join(JSON_FILE))?;
    let mut html_file = ReportFile::create(dir.join(HTML_FILE))?;
    json_file.append(&format!(
        "{{\"format\":{FORMAT_VERSION},\n\"summary\":{},\n\"studies\":[",
        serde_json::to_string(&summary)?
    ))?;
    html_file.append(&html::start(&summary, credentials.identity()))?;
    let mut tables = html::StudyTables::default();
    let mut separator = "\n";
    state.for_each_outcome(|study| {
        json_file.append(separator)?;
        separator = ",\n";
        json_file.append(&serde_json::to_string(&study)?)?;
        html_file.append(&tables.add(&study))
    })?;
    json_file.append("\n]}\n")?;
    html_file.append(&tables.finish())?;

    let digests = ReportDigests {
        json_sha256: json_file.publish()?,
        html_sha256: html_file.publish()?,
    };
    let signature =
        ReportSignature::sign(credentials, digests, wall_now()).map_err(Error::Signing)?;
    let path = dir.join(SIGNATURE_FILE);
    pacsvault_runtime::files::write(&path, signature.as_bytes(), FILE_MODE, IfExists::Replace)
        .map_err(Error::file("write", &path))?;
    Ok(summary)
}

fn open_verified(dir: &Path, name: &str, sha256: &str) -> Result<File, Error> {
    let path = dir.join(name);
    let read_error = Error::file("read", &path);
    let mut file = File::open(&path).map_err(read_error)?;
    let mut hasher = Sha256::new();
    let mut buffer = vec![0; 64 << 10];
    while let len @ 1.. = file.read(&mut buffer).map_err(read_error)? {
        hasher.update(&buffer[..len]);
    }
    if Digest(hasher.finalize().into()).to_string() != sha256 {
        return Err(Error::InvalidReport(format!(
            "{name} has changed since it was signed"
        )));
    }
    file.rewind().map_err(read_error)?;
    Ok(file)
}

struct ReportFile {
    path: PathBuf,
    file: BufWriter<PendingFile>,
    hasher: Sha256,
}

impl ReportFile {
    fn create(path: PathBuf) -> Result<Self, Error> {
        let file = PendingFile::for_path(&path, FILE_MODE).map_err(Error::file("create", &path))?;
        Ok(Self {
            path,
            file: BufWriter::new(file),
            hasher: Sha256::new(),
        })
    }

    fn append(&mut self, text: &str) -> Result<(), Error> {
        self.hasher.update(text);
        self.file
            .write_all(text.as_bytes())
            .map_err(Error::file("write", &self.path))
    }

    /// Returns the SHA-256 digest of the file in hexadecimal.
    fn publish(self) -> Result<String, Error> {
        let write_error = Error::file("write", &self.path);
        let file = self
            .file
            .into_inner()
            .map_err(|error| write_error(error.into_error()))?;
        file.publish(&self.path, IfExists::Replace)
            .map_err(|failure| write_error(failure.error))?;
        Ok(Digest(self.hasher.finalize().into()).to_string())
    }
}
