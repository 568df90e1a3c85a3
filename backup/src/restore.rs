//! Files out of a snapshot, with their digests checked. No cluster is asked.
//!
//! **Invariants.**
//! - A file gets its name only if it has the digest of its facts. No file is replaced, and none is written outside the folder given.
//! - What is damaged is noted as a problem, and keeps nothing else from being restored.

use std::{
    fs::File,
    io::{self, Read, Write},
    path::Path,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    thread,
};

use pacsvault_files::{Draft, Taken, sync_folder_of};
use pacsvault_model::ids::{Digest, Extent, Tenant};

use crate::{
    Error, Snapshot, Watch,
    contents::table_of,
    facts::{self, CATALOG, Collection, FACTS, POLICY, Version},
    redacted_name,
    store::make_folder,
};

/// Files that are read at one time: a store far away answers late.
const FILES_AT_ONCE: usize = 8;
const PIECE_BYTES: usize = 1 << 18;
/// Folders within each other in `catalog/`.
const DEPTH_MAX: usize = 4;

impl Snapshot {
    /// Writes one tenant, or everything, into `to`, in the folders of the snapshot.
    ///
    /// # Errors
    /// A table of contents cannot be read, or `to` cannot be written.
    pub fn restore(&self, only: Option<&Tenant>, to: &Path, watch: &Watch) -> Result<(), Error> {
        let lines = self.contents(only)?;
        watch.total.fetch_add(lines.len() as u64, Relaxed);
        for line in &lines {
            self.restore_one(&line.extent, &to.join(facts::folder(&line.extent)), watch)?;
        }
        if only.is_some() {
            return Ok(());
        }
        let tenants = self.entry().about.iter().flat_map(|about| &about.tenants).filter_map(|name| name.parse().ok());
        let copy = |path: &str| self.copy_plain(path, &to.join(path));
        let mut others = tenants.map(|tenant| table_of(&tenant)).chain([CATALOG.to_owned()]);
        others.try_for_each(|path| noted(self.each_file(&path, DEPTH_MAX, &copy), watch).map(drop))
    }

    /// Writes the files of a study or bucket into `to`. Answers its facts, unless they cannot be read.
    ///
    /// # Errors
    /// `to` cannot be written.
    pub fn restore_one(&self, extent: &Extent, to: &Path, watch: &Watch) -> Result<Option<Collection>, Error> {
        let facts = self.each_version(extent, watch, |path, version| {
            self.copy(path, version.blake3, &to.join(&version.path))?;
            watch.count(version.size_bytes);
            Ok(())
        })?;
        if facts.is_some() {
            noted(self.copy_plain(&format!("{}/{FACTS}", facts::folder(extent)), &to.join(FACTS)), watch)?;
        }
        Ok(facts)
    }

    /// Passes the versions of a study or bucket to `each` with their paths, several at a time. Damage is noted, and ends nothing.
    pub(crate) fn each_version(
        &self,
        extent: &Extent,
        watch: &Watch,
        each: impl Fn(&str, &Version) -> Result<(), Error> + Sync,
    ) -> Result<Option<Collection>, Error> {
        let facts = on_damage(facts::read_collection(self, extent).map_err(Error::damaged), |message| {
            watch.sensitive_problem(message, format!("cannot read the metadata of {}", redacted_name(extent)));
        })?;
        let (versions, folder) = (facts.as_ref().map_or(&[][..], |facts| &facts.versions), facts::folder(extent));
        let next = AtomicUsize::new(0);
        let work = || {
            while let Some(version) = versions.get(next.fetch_add(1, Relaxed)) {
                on_damage(each(&format!("{folder}/{}", version.path), version), |message| {
                    watch.object_problem(&version.key, message, "cannot read an intact copy of");
                })?;
            }
            Ok::<(), Error>(())
        };
        thread::scope(|scope| {
            let workers = Vec::from_iter((0..FILES_AT_ONCE.min(versions.len())).map(|_| scope.spawn(work)));
            workers.into_iter().try_for_each(|one| one.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
        })?;
        watch.done.fetch_add(1, Relaxed);
        Ok(facts)
    }

    /// Reads a file to its end, passes its pieces to `each`, and answers its digest.
    fn digest(&self, path: &str, mut each: impl FnMut(&[u8]) -> Result<(), Error>) -> Result<Digest, Error> {
        let (mut file, mut hasher, mut piece) = (self.open(path)?, blake3::Hasher::new(), vec![0; PIECE_BYTES]);
        loop {
            let count = file.read(&mut piece).map_err(Error::damaged)?;
            if count == 0 {
                return Ok(Digest(hasher.finalize().into()));
            }
            hasher.update(&piece[..count]);
            each(&piece[..count])?;
        }
    }

    /// The same, and the digest must be this one.
    pub(crate) fn prove(
        &self,
        path: &str,
        digest: Digest,
        each: impl FnMut(&[u8]) -> Result<(), Error>,
    ) -> Result<(), Error> {
        if self.digest(path, each)? == digest {
            return Ok(());
        }
        Err(Error::Damaged(format!("digest mismatch in {path}")))
    }

    fn copy(&self, path: &str, digest: Digest, to: &Path) -> Result<(), Error> {
        let failed = |source| Error::File { path: to.to_owned(), source };
        if let Ok(there) = File::open(to) {
            // A restore that was cut off goes on where it was.
            if blake3::Hasher::new().update_reader(there).map_err(failed)?.finalize() == digest.0 {
                return Ok(());
            }
            return Err(failed(io::Error::other(
                "a different file with this name already exists; restore into an empty directory",
            )));
        }
        let mut draft =
            to.parent().map_or(Ok(()), make_folder).and_then(|()| Draft::beside(to, 0o600)).map_err(failed)?;
        self.prove(path, digest, |piece| draft.write_all(piece).map_err(failed))?;
        draft.publish(to, Taken::Keep).map_err(io::Error::from).and_then(|()| sync_folder_of(to)).map_err(failed)
    }

    /// A file that no facts tell of.
    fn copy_plain(&self, path: &str, to: &Path) -> Result<(), Error> {
        self.copy(path, self.digest(path, |_| Ok(()))?, to)
    }

    /// Reads all of `catalog/`, without which no cluster comes back. Damage is noted.
    pub fn read_catalog(&self, watch: &Watch) {
        let read = |path: &str| self.digest(path, |_| Ok(())).map(drop);
        if let Err(error) = read(POLICY).and_then(|()| self.each_file(CATALOG, DEPTH_MAX, &read)) {
            watch.problem(error);
        }
    }

    /// Passes the path of a file to `each`, or those of all files in a folder.
    fn each_file(&self, path: &str, depth: usize, each: &dyn Fn(&str) -> Result<(), Error>) -> Result<(), Error> {
        if self.size(path)?.is_some() {
            return each(path);
        }
        self.list(path)?.iter().try_for_each(|name| {
            if depth == 0 || ["", ".", ".."].contains(&name.as_str()) || name.contains('/') {
                return Err(Error::Damaged(format!("{path} contains an invalid file name or is nested too deeply")));
            }
            self.each_file(&format!("{path}/{name}"), depth - 1, each)
        })
    }
}

/// Records damage to a file whose path contains no name of a document or object. Other errors end the job.
fn noted<T>(result: Result<T, Error>, watch: &Watch) -> Result<Option<T>, Error> {
    on_damage(result, |message| watch.problem(message))
}

/// Passes the description of any damage to `record`. Other errors end the job.
pub(crate) fn on_damage<T>(result: Result<T, Error>, record: impl FnOnce(String)) -> Result<Option<T>, Error> {
    match result {
        Err(Error::Damaged(message)) => {
            record(message);
            Ok(None)
        }
        other => other.map(Some),
    }
}
