//! Reads, verifies and exports the audit log.
//!
//! # Invariants
//!
//! - An export gets its file name only after it has been verified.
//! - A saved checkpoint is replaced only by a checkpoint that is consistent with it.

use std::{
    fs::{self, File},
    io::{self, BufRead, BufReader, BufWriter, Write},
    path::{Path, PathBuf},
};

use pacsvault_client::{Client, audit::Verifier};
use pacsvault_model::wire::v1::{AuditLine, ReadAuditLogRequest};
use pacsvault_ports::peer::RequestError;
use pacsvault_runtime::files::{IfExists, PendingFile};
use pacsvault_security::checkpoint::Checkpoint;
use pacsvault_view::text::path_text;

/// The reason why the audit log could not be verified or exported.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// An operation on a local file failed.
    #[error("cannot {operation} {}: {source}", path_text(.path))]
    File {
        /// A verb, such as `read`.
        operation: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    /// A request failed, or the log did not pass verification.
    #[error(transparent)]
    Request(#[from] RequestError),
    /// The saved checkpoint cannot be verified.
    #[error(transparent)]
    SavedCheckpoint(#[from] pacsvault_security::Error),
    /// A complete log was expected, but records are omitted. The value is their number.
    #[error("{0} records are omitted")]
    RecordsOmitted(u64),
}

impl Error {
    fn file(operation: &'static str, path: &Path, source: io::Error) -> Self {
        Self::File {
            operation,
            path: path.to_owned(),
            source,
        }
    }
}

/// Displays the progress of one pass over the log. It is dropped when the pass ends.
pub trait Progress {
    /// Runs `process_page`, which may write to the terminal.
    fn suspend<T>(&self, process_page: impl FnOnce() -> T) -> T;

    /// Reports that the pass has reached record `position` of `size`.
    fn update(&self, position: u64, size: u64);
}

/// The result of a successful verification.
pub struct Verified {
    /// The signed checkpoint that covers the records.
    pub checkpoint: Checkpoint,
    /// The number of omitted records. Hashes of subtrees of the log's Merkle tree take their place.
    pub omitted: u64,
    /// The number of records covered by the saved checkpoint that the log was compared with.
    pub previous_size: Option<u64>,
}

/// Verifies an export or the log of a cluster against the CA certificate and a saved checkpoint.
pub struct Verification<'a> {
    ca_pem: &'a str,
    checkpoint_file: Option<&'a Path>,
    previous_size: Option<u64>,
    verifier: Verifier,
}

impl<'a> Verification<'a> {
    /// Loads and verifies the saved checkpoint, if `checkpoint_file` exists.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be read, or if the checkpoint cannot be verified with `ca_pem`.
    pub fn new(ca_pem: &'a str, checkpoint_file: Option<&'a Path>) -> Result<Self, Error> {
        let load = |path: &Path| {
            fs::read_to_string(path).map_err(|error| Error::file("read", path, error))
        };
        let line = checkpoint_file
            .filter(|path| path.exists())
            .map(load)
            .transpose()?;
        let previous = line
            .map(|line| Checkpoint::verify(&line, ca_pem))
            .transpose()?;
        let previous_size = previous.as_ref().map(|previous| previous.size);
        Ok(Self {
            ca_pem,
            checkpoint_file,
            previous_size,
            verifier: Verifier::with_earlier_checkpoint(previous),
        })
    }

    /// Verifies the export at `path`, which may omit records only if `partial` is set. The saved
    /// checkpoint is not replaced.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be read, does not pass verification, or omits records without
    /// `partial`.
    pub fn verify_file(mut self, path: &Path, partial: bool) -> Result<Verified, Error> {
        let read_error = |error| Error::file("read", path, error);
        let mut last_line: Option<String> = None;
        for line in BufReader::new(File::open(path).map_err(read_error)?).lines() {
            if let Some(previous_line) = last_line.replace(line.map_err(read_error)?) {
                self.verifier.push_line(&previous_line)?;
            }
        }
        self.finish(&last_line.unwrap_or_default(), partial)
    }

    /// Verifies the records that `request` selects. Records may be omitted only if `partial` is set
    /// or the request has a scope.
    ///
    /// With a checkpoint file, it reads no records. It verifies from O(log n) subtree hashes that
    /// the Merkle tree extends the saved checkpoint, and saves the new checkpoint.
    ///
    /// # Errors
    ///
    /// Fails if the log cannot be read or does not pass verification, or if the checkpoint cannot
    /// be saved.
    pub async fn verify_cluster<P: Progress>(
        mut self,
        client: &Client,
        request: ReadAuditLogRequest,
        partial: bool,
        new_progress: impl Fn() -> P,
    ) -> Result<Verified, Error> {
        let hashes_only = self.checkpoint_file.is_some();
        let partial = partial || hashes_only || !request.scope.is_empty();
        let boundary = self.previous_size.unwrap_or(0);
        let mut checkpoint_line = String::new();
        // The log is read in two parts, so that no subtree hash covers records on both sides of the
        // saved checkpoint.
        for (from, size) in [(0, Some(boundary)), (boundary, None)] {
            let part = ReadAuditLogRequest {
                proof: true,
                first: if hashes_only { u64::MAX } else { 0 },
                from,
                size,
                ..request.clone()
            };
            let push_line = |line: AuditLine| self.verifier.push_line(&line.line);
            checkpoint_line = read(client, part, new_progress(), push_line).await?;
        }
        let verified = self.finish(&checkpoint_line, partial)?;
        if let Some(path) = self.checkpoint_file {
            let write_result = pacsvault_runtime::files::write(
                path,
                format!("{checkpoint_line}\n").as_bytes(),
                0o644,
                IfExists::Replace,
            );
            write_result.map_err(|error| Error::file("write", path, error))?;
        }
        Ok(verified)
    }

    fn finish(&self, checkpoint_line: &str, partial: bool) -> Result<Verified, Error> {
        let checkpoint = self.verifier.finish(checkpoint_line, self.ca_pem)?;
        let omitted = self.verifier.omitted;
        if omitted > 0 && !partial {
            return Err(Error::RecordsOmitted(omitted));
        }
        Ok(Verified {
            checkpoint,
            omitted,
            previous_size: self.previous_size,
        })
    }
}

/// Passes each line that `request` selects to `on_line`, and returns the line that contains the
/// signed checkpoint.
pub async fn read<E: From<RequestError>>(
    client: &Client,
    mut request: ReadAuditLogRequest,
    progress: impl Progress,
    mut on_line: impl FnMut(AuditLine) -> Result<(), E>,
) -> Result<String, E> {
    loop {
        let page = client.audit_log().read_page(&mut request).await?;
        progress.suspend(|| page.lines.into_iter().try_for_each(&mut on_line))?;
        if page.next == page.size {
            return Ok(page.checkpoint);
        }
        progress.update(page.next, page.size);
    }
}

/// Writes the records that `request` selects to `writer`. The signed checkpoint follows only if
/// they pass verification.
///
/// `name` identifies the writer in errors. `load_ca` returns the CA certificate, and is called
/// after the last record.
pub async fn export<E: From<Error>>(
    client: &Client,
    request: ReadAuditLogRequest,
    writer: impl Write,
    name: &Path,
    progress: impl Progress,
    load_ca: impl FnOnce() -> Result<String, E>,
) -> Result<Verified, E> {
    let write_error = |error: io::Error| Error::file("write", name, error);
    let mut verifier = Verifier::default();
    let mut writer = BufWriter::new(writer);
    let write_line = |line: AuditLine| -> Result<(), Error> {
        verifier.push_line(&line.line)?;
        writeln!(writer, "{}", line.line).map_err(write_error)
    };
    let checkpoint_line = read(
        client,
        ReadAuditLogRequest {
            proof: true,
            ..request
        },
        progress,
        write_line,
    )
    .await?;
    let checkpoint = verifier
        .finish(&checkpoint_line, &load_ca()?)
        .map_err(Error::Request)?;
    writeln!(writer, "{checkpoint_line}")
        .and_then(|()| writer.flush())
        .map_err(write_error)?;
    Ok(Verified {
        checkpoint,
        omitted: verifier.omitted,
        previous_size: None,
    })
}

/// Like [`export`], but creates the file `path` after the verification. An existing file is never
/// replaced.
pub async fn export_to_file<E: From<Error>>(
    client: &Client,
    request: ReadAuditLogRequest,
    path: &Path,
    progress: impl Progress,
    load_ca: impl FnOnce() -> Result<String, E>,
) -> Result<Verified, E> {
    let write_error = |error: io::Error| Error::file("write", path, error);
    let mut pending_file = PendingFile::for_path(path, 0o600).map_err(write_error)?;
    let verified = export(client, request, &mut pending_file, path, progress, load_ca).await?;
    pending_file
        .publish(path, IfExists::Fail)
        .map_err(|error| write_error(error.into()))?;
    Ok(verified)
}
