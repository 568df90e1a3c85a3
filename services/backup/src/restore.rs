//! Restores files from a snapshot to a local directory and verifies their digests. No cluster is
//! needed.
//!
//! # Invariants
//!
//! - The file of an object version receives its final name only if its digest matches the
//!   snapshot's metadata. Metadata and catalog files have no recorded digest.
//! - No existing file is overwritten, and no file is written outside the target directory.
//! - Corruption in a part, study or bucket is recorded as a problem, and does not prevent other studies,
//!   buckets or versions from being restored. Corruption in `catalog/` is also recorded, but the
//!   remaining files of that directory are then skipped. An unreadable manifest fails the restore.

use std::{
    fs::File,
    io::{self, Read, Write},
    path::Path,
    sync::atomic::Ordering::Relaxed,
};

use pacsvault_model::ids::{Digest, ObjectScope, Tenant};
use pacsvault_runtime::files::{IfExists, PendingFile, sync_parent_dir};

use crate::{
    Error, JobProgress, Snapshot,
    key_paths::KeyPaths,
    manifest::Manifest,
    metadata::{self, CATALOG_DIR, Collection, METADATA_FILE, POLICY_FILE, Version},
    parallel, redacted_name,
    store::create_private_dir,
};

/// The number of files that are read concurrently, to hide the latency of remote storage.
const READ_CONCURRENCY: usize = 8;
const CHUNK_BYTES: usize = 1 << 18;
/// The maximum directory depth in `catalog/`.
const DEPTH_MAX: usize = 4;

impl Snapshot {
    /// Restores one tenant, or the entire snapshot, to `target`, using the snapshot's directory
    /// layout. The objects of a bucket are named after their keys.
    ///
    /// # Errors
    /// Fails if the manifest cannot be read, or if `target` cannot be written.
    pub fn restore(
        &self,
        tenant_filter: Option<&Tenant>,
        target: &Path,
        progress: &JobProgress,
    ) -> Result<(), Error> {
        self.for_each_collection(tenant_filter, progress, |part, scope| {
            part.restore_collection(scope, &target.join(metadata::scope_dir(scope)), progress)
                .map(drop)
        })?;
        if tenant_filter.is_none() {
            let copy = |path: &str| self.copy_metadata_file(path, &target.join(path));
            record_corruption(self.for_each_file(CATALOG_DIR, DEPTH_MAX, &copy), progress)?;
        }
        Ok(())
    }

    /// Calls `visit` with each study and bucket and its open part. An unreadable part is recorded in
    /// `progress` and skipped.
    pub(crate) fn for_each_collection(
        &self,
        tenant_filter: Option<&Tenant>,
        progress: &JobProgress,
        mut visit: impl FnMut(&Self, &ObjectScope) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let manifest = Manifest::read(self).map_err(Error::corrupt)?;
        progress
            .total
            .fetch_add(manifest.total(|part| part.collections), Relaxed);
        for part in manifest.saved_parts() {
            let mut scopes =
                record_corruption(part.scopes(self).map_err(Error::corrupt), progress)?
                    .unwrap_or_default();
            scopes.retain(|scope| tenant_filter.is_none_or(|tenant| *tenant == scope.tenant));
            progress
                .total
                .fetch_sub(part.collections - scopes.len() as u64, Relaxed);
            if !scopes.is_empty()
                && let Some(content) = record_corruption(self.part(part), progress)?
            {
                scopes.iter().try_for_each(|scope| visit(&content, scope))?;
            }
        }
        Ok(())
    }

    /// Restores the files of a study or bucket in this part to `target`. Returns its metadata, or
    /// `None` if the metadata is unreadable.
    ///
    /// # Errors
    /// Fails if `target` cannot be written.
    pub fn restore_collection(
        &self,
        scope: &ObjectScope,
        target: &Path,
        progress: &JobProgress,
    ) -> Result<Option<Collection>, Error> {
        let Some(mut collection) = self.load_collection(scope, progress)? else {
            return Ok(None);
        };
        let paths = KeyPaths::new(&collection);
        self.for_each_version(&collection, progress, |files, path, version| {
            files.copy_verified(path, version.blake3, &target.join(paths.path(version)))?;
            progress.record_version(version.size_bytes);
            progress
                .renamed
                .fetch_add(u64::from(paths.is_renamed(version)), Relaxed);
            Ok(())
        })?;
        // The metadata lists the new paths, so that a recovery can use the restored directory.
        for version in &mut collection.versions {
            version.path = paths.path(version);
        }
        let json = collection.to_json();
        create_file(&target.join(METADATA_FILE), Digest::of(&json), |write| {
            write(&json)
        })?;
        Ok(Some(collection))
    }

    /// Returns the metadata of a study or bucket. If it is unreadable, records a problem and returns
    /// `None`.
    pub(crate) fn load_collection(
        &self,
        scope: &ObjectScope,
        progress: &JobProgress,
    ) -> Result<Option<Collection>, Error> {
        on_corruption(
            metadata::read_collection(self, scope).map_err(Error::corrupt),
            |message| {
                progress.record_sensitive_problem(
                    message,
                    format!("cannot read the metadata of {}", redacted_name(scope)),
                );
            },
        )
    }

    /// Calls `visit` concurrently with the path and metadata of each version in a study or bucket,
    /// and with the snapshot from which to read it. Corruption is recorded in `progress` and does not stop the iteration.
    pub(crate) fn for_each_version(
        &self,
        collection: &Collection,
        progress: &JobProgress,
        visit: impl Fn(&Self, &str, &Version) -> Result<(), Error> + Sync,
    ) -> Result<(), Error> {
        let versions = &collection.versions;
        let dir = metadata::scope_dir(&collection.scope);
        let path_of = |version: &Version| format!("{dir}/{}", version.path);
        let files = self.with_read_plan(&Vec::from_iter(versions.iter().map(path_of)));
        parallel::try_map(versions, READ_CONCURRENCY, |version| {
            on_corruption(visit(&files, &path_of(version), version), |message| {
                progress.record_object_problem(
                    &version.key,
                    message,
                    "cannot read an intact copy of",
                );
            })
        })?;
        progress.done.fetch_add(1, Relaxed);
        Ok(())
    }

    /// Reads a file completely, passes each chunk to `visit`, and returns the BLAKE3 digest.
    fn hash_file(
        &self,
        path: &str,
        mut visit: impl FnMut(&[u8]) -> Result<(), Error>,
    ) -> Result<Digest, Error> {
        let mut file = self.open(path)?;
        let mut hasher = blake3::Hasher::new();
        let mut chunk = vec![0; CHUNK_BYTES];
        loop {
            let count = file.read(&mut chunk).map_err(Error::corrupt)?;
            if count == 0 {
                return Ok(Digest(hasher.finalize().into()));
            }
            hasher.update(&chunk[..count]);
            visit(&chunk[..count])?;
        }
    }

    /// Passes each chunk of a file to `visit`, and then fails unless the file has the given digest.
    pub(crate) fn read_verified(
        &self,
        path: &str,
        digest: Digest,
        visit: impl FnMut(&[u8]) -> Result<(), Error>,
    ) -> Result<(), Error> {
        if self.hash_file(path, visit)? == digest {
            return Ok(());
        }
        Err(Error::Corrupt(format!("digest mismatch in {path}")))
    }

    /// Copies a file to `target`, where it appears only if it has the given digest. An existing
    /// identical file is accepted.
    fn copy_verified(&self, path: &str, digest: Digest, target: &Path) -> Result<(), Error> {
        create_file(target, digest, |write| {
            self.read_verified(path, digest, write)
        })
    }

    /// Copies a file for which the metadata records no digest.
    fn copy_metadata_file(&self, path: &str, target: &Path) -> Result<(), Error> {
        self.copy_verified(path, self.hash_file(path, |_| Ok(()))?, target)
    }

    /// Reads the files in `catalog/`, which disaster recovery depends on. Stops at the first file
    /// that cannot be read, and records the problem in `progress`.
    pub fn verify_catalog(&self, progress: &JobProgress) {
        let read = |path: &str| self.hash_file(path, |_| Ok(())).map(drop);
        if let Err(error) =
            read(POLICY_FILE).and_then(|()| self.for_each_file(CATALOG_DIR, DEPTH_MAX, &read))
        {
            progress.record_problem(error);
        }
    }

    /// Calls `visit` with `path` if it is a file, or with every file below it if it is a directory.
    /// Descends at most `depth` levels, and stops at the first error.
    fn for_each_file(
        &self,
        path: &str,
        depth: usize,
        visit: &dyn Fn(&str) -> Result<(), Error>,
    ) -> Result<(), Error> {
        if self.size(path)?.is_some() {
            return visit(path);
        }
        self.list(path)?.iter().try_for_each(|name| {
            if depth == 0 || ["", ".", ".."].contains(&name.as_str()) || name.contains('/') {
                return Err(Error::Corrupt(format!(
                    "{path} contains an invalid file name or is nested too deeply"
                )));
            }
            self.for_each_file(&format!("{path}/{name}"), depth - 1, visit)
        })
    }
}

/// Creates `target` from the chunks that `produce` writes, unless it already exists with `digest`.
/// The file appears only if `produce` succeeds.
fn create_file(
    target: &Path,
    digest: Digest,
    produce: impl FnOnce(&mut dyn FnMut(&[u8]) -> Result<(), Error>) -> Result<(), Error>,
) -> Result<(), Error> {
    let write_error = |source| Error::File {
        path: target.to_owned(),
        source,
    };
    if let Ok(existing) = File::open(target) {
        // Skipping identical files lets an interrupted restore resume.
        if blake3::Hasher::new()
            .update_reader(existing)
            .map_err(write_error)?
            .finalize()
            == digest.0
        {
            return Ok(());
        }
        return Err(write_error(io::Error::other(
            "a different file with this name already exists; restore into an empty directory",
        )));
    }
    let mut pending = target
        .parent()
        .map_or(Ok(()), create_private_dir)
        .and_then(|()| PendingFile::for_path(target, 0o600))
        .map_err(write_error)?;
    produce(&mut |chunk: &[u8]| pending.write_all(chunk).map_err(write_error))?;
    pending
        .publish(target, IfExists::Fail)
        .map_err(io::Error::from)
        .and_then(|()| sync_parent_dir(target))
        .map_err(write_error)
}

/// If `result` reports corruption, records it as a problem and returns `None`. The message is not
/// redacted, so it must not name a document, bucket or object. Other errors are propagated.
pub(crate) fn record_corruption<T>(
    result: Result<T, Error>,
    progress: &JobProgress,
) -> Result<Option<T>, Error> {
    on_corruption(result, |message| progress.record_problem(message))
}

/// If `result` reports corruption, passes its description to `record` and returns `None`. Other
/// errors are propagated.
pub(crate) fn on_corruption<T>(
    result: Result<T, Error>,
    record: impl FnOnce(String),
) -> Result<Option<T>, Error> {
    match result {
        Err(Error::Corrupt(message)) => {
            record(message);
            Ok(None)
        }
        other => other.map(Some),
    }
}
