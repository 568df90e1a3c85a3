//! The identity file, which preserves a node's incarnation, node ID and volume IDs across restarts.
//!
//! # Invariants
//!
//! - The file is replaced atomically. After a crash it has either the old or the new content.
//! - The file records the format of the whole data directory. A directory in another format is
//!   refused before anything else in it is read or changed, so it is never mistaken for a corrupt
//!   one.
//! - Only one process at a time can lock the data directory.
//! - The file is written only when its content changes, so a node can start on a full disk.
//! - The file records the volume at each path, so the empty mount point of a recorded volume is
//!   never mistaken for a new disk and formatted.
//! - The file records that the Raft log and the catalog were created, and the node does not start
//!   if they are missing. If it started with empty stores under its old ID, it could vote twice in
//!   one term or forget entries that it acknowledged.
//!
//! # Layout
//!
//! The file is TOML so that an operator can read it. Its first key is `format`.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File, TryLockError},
    io::Write,
    path::{Path, PathBuf},
};

use anyhow::{Context, ensure};
use pacsvault_model::ids::{ClusterId, Incarnation, NodeId, NodeName, VolumeId};
use pacsvault_ports::{
    crash,
    peer::{Class, ErrorCode, RequestError},
};
use pacsvault_runtime::files::FileLock;
use pacsvault_service::{Membership, MembershipOrigin, Registry};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

const IDENTITY_FILE_NAME: &str = "identity.toml";
/// The format of the data directory, which covers the identity file, the Raft log, the catalog and
/// its history. See "Compatibility" in `CONTRIBUTING.md` for when to raise it.
const DATA_DIRECTORY_FORMAT: u32 = 8;

/// The part of the identity file that is the same in every format.
#[derive(Deserialize)]
struct FormatRecord {
    format: u32,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct IdentityRecord {
    format: u32,
    name: String,
    cluster: String,
    incarnation: String,
    node: Option<u64>,
    /// Whether this node initialized the cluster instead of joining it.
    initialized_cluster: bool,
    /// Whether the Raft log and the catalog were created. If so, Raft may depend on their contents.
    stores_created: bool,
    /// The addresses to which this node sent a join request that may have been accepted, although
    /// no response arrived.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pending_joins: BTreeSet<String>,
    /// Maps each volume path to its volume ID.
    volumes: BTreeMap<String, String>,
}

impl IdentityRecord {
    fn encode(&self) -> Result<String, RequestError> {
        toml::to_string(self)
            .map_err(|error| identity_error(format!("cannot encode {IDENTITY_FILE_NAME}: {error}")))
    }
}

/// The identity file of one data directory.
pub struct IdentityFile {
    dir: PathBuf,
    /// The exclusive lock on the data directory, released when this value is dropped.
    _lock: FileLock,
    content: Mutex<IdentityRecord>,
    /// The content that is currently on disk, used to skip redundant writes.
    persisted: Mutex<String>,
}

fn identity_error(text: String) -> RequestError {
    RequestError::new(Class::Reject, ErrorCode::NodeIdentityMismatch, text)
}

impl IdentityFile {
    /// Opens the identity file in `dir`. If the directory is unused, creates the file with
    /// `new_incarnation`.
    ///
    /// # Errors
    ///
    /// Fails if the directory is locked, has another format, belongs to another node or cluster, or
    /// contains stores but no identity file. Also fails if the file is corrupt or an I/O error
    /// occurs.
    pub fn open(
        dir: &Path,
        name: &NodeName,
        cluster: ClusterId,
        new_incarnation: Incarnation,
    ) -> Result<Self, RequestError> {
        fs::create_dir_all(dir).map_err(|error| {
            identity_error(format!(
                "cannot create data directory {}: {error}",
                dir.display()
            ))
        })?;
        let lock = lock(dir)?;
        check_format(dir)?;
        // Remove any temporary file left by a crash. The lock guarantees that no other process is
        // writing it.
        let _ = fs::remove_file(temp_path_for(dir, IDENTITY_FILE_NAME));
        let path = dir.join(IDENTITY_FILE_NAME);
        let content = match fs::read_to_string(&path) {
            Ok(text) => {
                let content = parse(&text, &path, name, cluster)?;
                let persisted = Mutex::new(content.encode()?);
                return Ok(Self {
                    dir: dir.to_owned(),
                    _lock: lock,
                    content: Mutex::new(content),
                    persisted,
                });
            }
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                reject_orphaned_stores(dir)?;
                IdentityRecord {
                    format: DATA_DIRECTORY_FORMAT,
                    name: name.to_string(),
                    cluster: cluster.to_string(),
                    incarnation: new_incarnation.to_string(),
                    node: None,
                    initialized_cluster: false,
                    stores_created: false,
                    pending_joins: BTreeSet::new(),
                    volumes: BTreeMap::new(),
                }
            }
            Err(error) => {
                return Err(identity_error(format!(
                    "cannot read {}: {error}",
                    path.display()
                )));
            }
        };
        let file = Self {
            dir: dir.to_owned(),
            _lock: lock,
            content: Mutex::new(content),
            persisted: Mutex::default(),
        };
        file.write()?;
        Ok(file)
    }

    /// Like [`Self::open`], but fails if the directory is unused.
    pub(crate) fn open_existing(
        dir: &Path,
        name: &NodeName,
        cluster: ClusterId,
    ) -> anyhow::Result<Self> {
        ensure!(
            !is_unused(dir),
            "{} contains no Raft data; check that its disk is mounted",
            dir.display()
        );
        // The incarnation argument is ignored, because it is used only for an unused directory.
        Self::open(dir, name, cluster, Incarnation([0; 16]))
            .context("cannot open the data directory (the node must be stopped)")
    }

    fn content(&self) -> parking_lot::MutexGuard<'_, IdentityRecord> {
        self.content.lock()
    }

    /// Returns the incarnation, which is chosen when the data directory is initialized and
    /// identifies it from then on.
    pub fn incarnation(&self) -> Result<Incarnation, RequestError> {
        self.content()
            .incarnation
            .parse()
            .map_err(|error| identity_error(format!("{IDENTITY_FILE_NAME}: {error}")))
    }

    /// Returns the volume that is recorded for `path`.
    pub fn volume_at(&self, path: &Path) -> Result<Option<VolumeId>, RequestError> {
        let volume = self
            .content()
            .volumes
            .get(&path.display().to_string())
            .cloned();
        volume
            .map(|text| {
                text.parse()
                    .map_err(|error| identity_error(format!("{IDENTITY_FILE_NAME}: {error}")))
            })
            .transpose()
    }

    /// Durably records that `path` contains `volume`. If that volume was recorded at another path, the
    /// two paths exchange their records, so that neither looks like a new disk.
    pub fn record_volume(&self, path: &Path, volume: VolumeId) -> Result<(), RequestError> {
        let path = path.display().to_string();
        let volume = volume.to_string();
        {
            let volumes = &mut self.content().volumes;
            if let Some(displaced) = volumes.insert(path.clone(), volume.clone())
                && let Some((_, other)) = volumes
                    .iter_mut()
                    .find(|(other_path, other)| **other_path != path && **other == volume)
            {
                *other = displaced;
            }
        }
        self.write()
    }

    /// Removes the record for `path`, and returns the volume that it named.
    pub fn forget_volume(&self, path: &Path) -> Result<Option<VolumeId>, RequestError> {
        let volume = self.volume_at(path)?;
        if volume.is_some() {
            self.content().volumes.remove(&path.display().to_string());
            self.write()?;
        }
        Ok(volume)
    }

    /// Returns true if the stores were created. Raft may depend on their contents, so they must not
    /// be created again.
    pub fn has_stores(&self) -> bool {
        self.content().stores_created
    }

    /// Durably records that the stores exist. Call this before Raft uses them.
    pub fn record_stores_created(&self) -> Result<(), RequestError> {
        self.content().stores_created = true;
        self.write()
    }

    fn write(&self) -> Result<(), RequestError> {
        let mut persisted = self.persisted.lock();
        let text = self.content().encode()?;
        if *persisted == text {
            return Ok(());
        }
        replace_file(&self.dir, IDENTITY_FILE_NAME, text.as_bytes()).map_err(|error| {
            identity_error(format!(
                "cannot write {}: {error}",
                self.dir.join(IDENTITY_FILE_NAME).display()
            ))
        })?;
        *persisted = text;
        Ok(())
    }
}

/// Checks the format of the data directory, without locking or modifying it.
///
/// # Errors
///
/// Fails if the identity file names another format. A missing or corrupt file is left for
/// [`IdentityFile::open`] to report, because a recovery command may be about to replace it.
pub fn check_format(dir: &Path) -> Result<(), RequestError> {
    match read_record(dir) {
        Some(FormatRecord { format }) if format != DATA_DIRECTORY_FORMAT => {
            Err(identity_error(format!(
                "cannot use data directory {}: it has format {format}, but this build needs \
                 format {DATA_DIRECTORY_FORMAT}; run the build of pacsvault that wrote it, or \
                 create a new cluster with empty data directories and volumes",
                dir.display()
            )))
        }
        Some(_) | None => Ok(()),
    }
}

/// Returns true if `dir` contains neither an identity file nor a store.
///
/// This check cannot distinguish a new directory from the empty mount point of an unmounted disk.
pub fn is_unused(dir: &Path) -> bool {
    [IDENTITY_FILE_NAME, "log", "state"]
        .iter()
        .all(|name| !dir.join(name).exists())
}

/// Returns the volumes recorded in the identity file in `dir`, by path, without locking or
/// modifying the directory. The result is empty if the file is missing or unreadable.
pub fn recorded_volumes(dir: &Path) -> BTreeMap<PathBuf, VolumeId> {
    let volumes = read_record::<IdentityRecord>(dir)
        .map(|content| content.volumes)
        .unwrap_or_default();
    volumes
        .into_iter()
        .filter_map(|(path, id)| Some((path.into(), id.parse().ok()?)))
        .collect()
}

/// Like [`recorded_volumes`], for the incarnation.
pub fn recorded_incarnation(dir: &Path) -> Option<Incarnation> {
    read_record::<IdentityRecord>(dir)?.incarnation.parse().ok()
}

/// Returns whether the data directory belongs to a member of a cluster.
pub fn has_joined(dir: &Path) -> bool {
    read_record::<IdentityRecord>(dir).map_or(!is_unused(dir), |record| record.node.is_some())
}

fn read_record<T: DeserializeOwned>(dir: &Path) -> Option<T> {
    toml::from_str(&fs::read_to_string(dir.join(IDENTITY_FILE_NAME)).ok()?).ok()
}

/// Takes an exclusive lock on the data directory.
///
/// # Errors
///
/// Fails if another process has locked the directory, or if it cannot be opened or locked.
pub fn lock(dir: &Path) -> Result<FileLock, RequestError> {
    let lock_error = |reason: String| {
        identity_error(format!(
            "cannot use data directory {}: {reason}",
            dir.display()
        ))
    };
    let handle = File::open(dir).map_err(|error| lock_error(error.to_string()))?;
    FileLock::try_acquire(handle).map_err(|error| match error {
        TryLockError::WouldBlock => lock_error(
            "it is locked by another process; stop the node that uses it, or give each node its \
             own data_dir"
                .to_owned(),
        ),
        TryLockError::Error(error) => lock_error(format!("cannot lock it: {error}")),
    })
}

fn parse(
    text: &str,
    path: &Path,
    name: &NodeName,
    cluster: ClusterId,
) -> Result<IdentityRecord, RequestError> {
    let content: IdentityRecord = toml::from_str(text)
        .map_err(|error| identity_error(format!("{} is corrupt: {error}", path.display())))?;
    if content.name != name.as_str() || content.cluster != cluster.to_string() {
        return Err(identity_error(format!(
            "{} belongs to node {} of cluster {}, not to node {name} of cluster {cluster}; check \
             data_dir and the certificate",
            path.display(),
            content.name,
            content.cluster
        )));
    }
    Ok(content)
}

/// Fails if `dir` contains a store. The caller found no identity file, and a new identity must
/// never adopt another node's data.
fn reject_orphaned_stores(dir: &Path) -> Result<(), RequestError> {
    for store in ["log", "state"] {
        if dir.join(store).exists() {
            return Err(identity_error(format!(
                "{} contains a {store} store but no {IDENTITY_FILE_NAME}; to rejoin with the \
                 volumes, move the directory's contents away and run with --reset-replica",
                dir.display()
            )));
        }
    }
    Ok(())
}

fn temp_path_for(dir: &Path, name: &str) -> PathBuf {
    dir.join(format!("{name}.part"))
}

/// Atomically replaces `dir/name` with `bytes`. On success, the new content survives a power
/// failure. The caller must have locked `dir`.
fn replace_file(dir: &Path, name: &str, bytes: &[u8]) -> std::io::Result<()> {
    let temp_path = temp_path_for(dir, name);
    let mut file = File::create(&temp_path)?;
    // CRASH(node.1): The temporary file may be incomplete. It is never read, and the next start
    // removes it.
    crash::point("node.1");
    file.write_all(bytes)?;
    file.sync_all()?;
    // CRASH(node.2): The new content is durable under the temporary name only. The old file is
    // unchanged.
    crash::point("node.2");
    fs::rename(&temp_path, dir.join(name))?;
    // CRASH(node.3): The rename may or may not be durable, but both versions are complete. The
    // caller has not yet acted on the new content.
    crash::point("node.3");
    File::open(dir)?.sync_all()
}

impl Registry for IdentityFile {
    fn load(&self) -> Result<Option<Membership>, RequestError> {
        let content = self.content();
        let cluster = content
            .cluster
            .parse()
            .map_err(|error| identity_error(format!("{IDENTITY_FILE_NAME}: {error}")))?;
        let origin = if content.initialized_cluster {
            MembershipOrigin::Initialized
        } else {
            MembershipOrigin::Joined
        };
        Ok(content.node.map(|node| Membership {
            node: NodeId(node),
            cluster,
            origin,
        }))
    }

    fn save(&self, membership: &Membership) -> Result<(), RequestError> {
        {
            let mut content = self.content();
            content.node = Some(membership.node.0);
            content.initialized_cluster = membership.origin == MembershipOrigin::Initialized;
        }
        self.write()
    }

    fn pending_joins(&self) -> Result<BTreeSet<String>, RequestError> {
        Ok(self.content().pending_joins.clone())
    }

    fn save_pending_joins(&self, addresses: &BTreeSet<String>) -> Result<(), RequestError> {
        self.content().pending_joins.clone_from(addresses);
        self.write()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(dir: &Path, name: &str) -> Result<IdentityFile, RequestError> {
        IdentityFile::open(
            dir,
            &name.parse().expect("the name is valid"),
            ClusterId([7; 16]),
            Incarnation([1; 16]),
        )
    }

    #[test]
    fn identity_survives_restart() {
        let dir = tempfile::tempdir().expect("a temporary directory is created");
        let file = open(dir.path(), "a1").expect("a new identity file is created");
        let membership = Membership {
            node: NodeId(4),
            cluster: ClusterId([7; 16]),
            origin: MembershipOrigin::Joined,
        };
        file.save(&membership).expect("the change is saved");
        let pending_joins = BTreeSet::from(["b1:7400".to_owned()]);
        file.save_pending_joins(&pending_joins)
            .expect("the change is saved");
        file.record_volume(Path::new("/v"), VolumeId([9; 16]))
            .expect("the change is saved");
        drop(file);
        let reopened = open(dir.path(), "a1").expect("the identity file reopens");
        assert_eq!(
            reopened.load().expect("the identity is readable"),
            Some(membership)
        );
        assert_eq!(
            reopened
                .volume_at(Path::new("/v"))
                .expect("the identity is readable"),
            Some(VolumeId([9; 16]))
        );
        assert_eq!(
            reopened.pending_joins().expect("the identity is readable"),
            pending_joins
        );
    }

    #[test]
    fn locked_directory_is_rejected() {
        let dir = tempfile::tempdir().expect("a temporary directory is created");
        let _file = open(dir.path(), "a1").expect("a new identity file is created");
        let error = open(dir.path(), "a1")
            .err()
            .expect("the directory is rejected")
            .to_string();
        assert!(error.contains("locked by another process"), "{error}");
    }

    #[test]
    fn unchanged_identity_is_not_rewritten() {
        let dir = tempfile::tempdir().expect("a temporary directory is created");
        drop(open(dir.path(), "a1").expect("a new identity file is created"));
        // Make writes fail as on a full disk, even for the root user: a non-empty directory
        // occupies the name of the temporary file.
        fs::create_dir_all(dir.path().join("identity.toml.part/taken")).expect("creation succeeds");
        let file = open(dir.path(), "a1").expect("nothing is written");
        assert!(
            file.record_stores_created().is_err(),
            "a change requires a write"
        );
    }

    #[test]
    fn directory_of_another_node_is_rejected() {
        let dir = tempfile::tempdir().expect("a temporary directory is created");
        open(dir.path(), "a1").expect("a new identity file is created");
        let error = open(dir.path(), "b1")
            .err()
            .expect("the directory is rejected")
            .to_string();
        assert!(error.contains("belongs to node a1"), "{error}");
    }

    #[test]
    fn directory_in_another_format_is_rejected_unchanged() {
        for format in [DATA_DIRECTORY_FORMAT - 1, DATA_DIRECTORY_FORMAT + 1] {
            let dir = tempfile::tempdir().expect("a temporary directory is created");
            let content = format!("format = {format}\nkey_of_that_format = true\n");
            let paths = ["identity.toml", "identity.toml.part"].map(|name| dir.path().join(name));
            for path in &paths {
                fs::write(path, &content).expect("the file is written");
            }
            let error = open(dir.path(), "a1")
                .err()
                .expect("the directory is rejected")
                .to_string();
            let expected = format!(
                "{}: it has format {format}, but this build needs format {DATA_DIRECTORY_FORMAT}",
                dir.path().display()
            );
            assert!(error.contains(&expected), "{error}");
            for path in &paths {
                assert_eq!(fs::read_to_string(path).expect("the file exists"), content);
            }
        }
    }

    #[test]
    fn store_without_identity_file_is_rejected() {
        let dir = tempfile::tempdir().expect("a temporary directory is created");
        fs::create_dir(dir.path().join("log")).expect("creation succeeds");
        assert!(open(dir.path(), "a1").is_err());
    }

    const DIR_ENV_VAR: &str = "PACSVAULT_IDENTITY_TEST_DIR";
    const WRITE_COUNT: usize = 3;

    /// The body of the child process in the crash test. It prints a line after each completed
    /// write.
    #[test]
    fn child() {
        let Some(dir) = std::env::var_os(DIR_ENV_VAR).map(PathBuf::from) else {
            return;
        };
        let file = open(&dir, "a1").expect("a new identity file is created");
        println!("written");
        let joined = Membership {
            node: NodeId(4),
            cluster: ClusterId([7; 16]),
            origin: MembershipOrigin::Joined,
        };
        file.save(&joined).expect("the change is saved");
        println!("written");
        file.record_volume(Path::new("/v"), VolumeId([9; 16]))
            .expect("the change is saved");
        println!("written");
    }

    /// Asserts that `dir` reflects exactly the first `write_count` writes of [`child`].
    fn assert_persisted_writes(dir: &Path, write_count: usize, crash_point: &str) {
        let other_incarnation = Incarnation([2; 16]);
        let name = "a1".parse().expect("the name is valid");
        let file = IdentityFile::open(dir, &name, ClusterId([7; 16]), other_incarnation)
            .expect("the identity file opens");
        let expected = if write_count > 0 {
            Incarnation([1; 16])
        } else {
            other_incarnation
        };
        assert_eq!(
            file.incarnation().expect("the identity is readable"),
            expected,
            "{crash_point}"
        );
        assert_eq!(
            file.load()
                .expect("the identity is readable")
                .map(|membership| membership.node),
            (write_count > 1).then_some(NodeId(4)),
            "{crash_point}"
        );
        assert_eq!(
            file.volume_at(Path::new("/v"))
                .expect("the identity is readable")
                .is_some(),
            write_count > 2,
            "{crash_point}"
        );
        assert!(
            !dir.join("identity.toml.part").exists(),
            "{crash_point}: the temporary file must be removed"
        );
    }

    #[test]
    fn identity_update_is_atomic_at_every_crash_point() {
        let tags = crash::tags_in(include_str!("identity.rs"));
        let mut crossed = std::collections::BTreeSet::new();
        for tag in &tags {
            for occurrence in 1..=WRITE_COUNT {
                let dir = tempfile::tempdir().expect("a temporary directory is created");
                let mut command = std::process::Command::new(
                    std::env::current_exe().expect("the test binary has a path"),
                );
                command
                    .args(["identity::tests::child", "--exact", "--nocapture"])
                    .env(DIR_ENV_VAR, dir.path());
                let crash_point = format!("{tag}#{occurrence}");
                let output = crash::run_until_crash(&mut command, &crash_point)
                    .expect("the child exits at the crash point");
                let write_count = output
                    .lines()
                    .filter(|line| line.ends_with("written"))
                    .count();
                assert_eq!(write_count, occurrence - 1, "{crash_point}");
                // After the rename, the new content is visible even though the write was not
                // acknowledged.
                assert_persisted_writes(
                    dir.path(),
                    write_count + usize::from(*tag == "node.3"),
                    &crash_point,
                );
                crossed.insert(*tag);
            }
        }
        for tag in &crossed {
            println!("{}{tag}", crash::CROSSED);
        }
        assert_eq!(crossed, tags);
    }
}
