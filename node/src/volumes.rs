//! Opens a node's volumes at startup, and formats new ones.
//!
//! # Invariants
//!
//! - A volume is identified by its identity file, and a path only says where to look. An empty mount
//!   point is never formatted as a new disk.
//! - A path with a recorded volume is skipped if its disk is missing, unreadable or that of another
//!   node, so a failed disk does not take down its node. The cluster detects that the volume is
//!   unavailable and rebuilds its shards.
//! - Startup fails if the path of a new volume contains unrelated files, which indicates an operator
//!   error.
//! - Startup also fails if the process lacks the permissions, file descriptors or memory to open a
//!   volume. Skipping the volume would needlessly rebuild all of its shards elsewhere.

use std::{
    collections::BTreeMap,
    fs,
    io::ErrorKind,
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::{Context, bail, ensure};
use pacsvault_model::ids::{ClusterId, Incarnation, VolumeId};
use pacsvault_ports::{
    disk::Disk,
    env::SharedEnv,
    peer::{Class, ErrorCode, RequestError, Warning},
};
use pacsvault_service::LocalVolume;
use pacsvault_volume::{
    FileDisk, Identity, IoErrorCause, Options, Owner, ResourceShortage, Store, Volume,
    file_disk::FileDiskOptions,
};

use crate::{
    config::{Config, VolumeConfig},
    identity::{self, IdentityFile},
};

/// The name of the file that identifies a directory as a volume.
pub(crate) const VOLUME_FILE: &str = pacsvault_volume::format::IDENTITY_NAME;
/// The file with which `add-volume` asks the node to format a directory.
pub(crate) const REQUEST_FILE: &str = "volume.new";
/// This hint precedes the advice to change the directory's owner. A permission error can mean that
/// the disk is not mounted, because an empty mount point is often accessible only to root.
const CHECK_MOUNT_HINT: &str = "check that the disk is mounted; if it is";

/// The result of opening a node's volumes.
pub struct OpenedVolumes {
    pub volumes: BTreeMap<VolumeId, LocalVolume>,
    /// One warning for each volume that was skipped.
    pub absent: Vec<Warning>,
    pub paths: BTreeMap<PathBuf, VolumeId>,
}

/// Opens or formats every configured volume. This can take a long time for large volumes.
///
/// # Errors
///
/// Fails if a volume is rejected as described in the module documentation.
pub fn open_all(
    config: &Config,
    cluster: ClusterId,
    identity: &IdentityFile,
    env: &SharedEnv,
) -> anyhow::Result<OpenedVolumes> {
    let mut volumes = BTreeMap::new();
    let mut absent = Vec::new();
    let mut paths = BTreeMap::new();
    let opener = VolumeOpener {
        config,
        cluster,
        identity,
        incarnation: identity.incarnation()?,
        env,
    };
    for volume_config in &config.volumes {
        let opened = opener.open(volume_config);
        let local_volume = match opened {
            Ok(opened) => opened,
            Err(OpenVolumeError::Absent(error)) => {
                absent.push(missing_warning(&volume_config.path, &error));
                continue;
            }
            Err(OpenVolumeError::Rejected(error)) => {
                return Err(error.context(format!(
                    "cannot open volume {}",
                    volume_config.path.display()
                )));
            }
        };
        let id = local_volume.volume.id();
        if volumes.contains_key(&id) {
            let error = anyhow::anyhow!("it is a copy of volume {id}");
            absent.push(missing_warning(&volume_config.path, &error));
            continue;
        }
        volumes.insert(id, local_volume);
        paths.insert(volume_config.path.clone(), id);
    }

    Ok(OpenedVolumes {
        volumes,
        absent,
        paths,
    })
}

pub(crate) fn missing_warning(path: &Path, error: &anyhow::Error) -> Warning {
    Warning::new(
        ErrorCode::VolumeMissing,
        format!(
            "this node runs without volume {}: {error:#}",
            path.display()
        ),
        "the node uses the disk as soon as it is available",
    )
}

/// Checks that the configuration does not overlook this node's existing data. Takes no lock and
/// changes nothing.
///
/// # Errors
///
/// - Fails if the data directory is unused although a volume belongs to this node. The disk of the
///   data directory is probably not mounted.
/// - Fails if a volume that is new to the data directory was formatted for another one. Its shards
///   may belong to another catalog, and garbage collection would delete them.
/// - Fails if an existing volume is omitted from the configuration while a new one would be
///   formatted. The path is probably misspelled.
pub fn check(config: &Config, cluster: ClusterId) -> anyhow::Result<()> {
    let present: BTreeMap<&Path, Identity> = config
        .volumes
        .iter()
        .filter_map(|volume_config| {
            Some((
                volume_config.path.as_path(),
                own_volume_at(&volume_config.path, config, cluster)?,
            ))
        })
        .collect();
    if identity::is_unused(&config.data_dir)
        && let Some((path, Identity { volume, .. })) = present.first_key_value()
    {
        let text = format!(
            "{} is empty, but {} is in use as volume {volume} of node {}; mount the disk of \
             data_dir. If that disk is permanently lost, run `pacsvault-node --reset-replica` to \
             rejoin with the volumes; see docs/runbooks/replace-lost-node.md",
            config.data_dir.display(),
            path.display(),
            config.name
        );
        return Err(RequestError::new(Class::Reject, ErrorCode::NodeIdentityMismatch, text).into());
    }
    let recorded = identity::recorded_volumes(&config.data_dir);
    let incarnation = identity::recorded_incarnation(&config.data_dir);
    for (path, found) in &present {
        let is_known =
            recorded.contains_key(*path) || recorded.values().any(|id| *id == found.volume);
        ensure!(
            is_known || incarnation.is_none_or(|own| own == found.incarnation),
            "volume {} at {} was formatted for another data directory, and may hold the data of \
             another cluster; configure an empty directory, or see docs/runbooks/catalog-lost.md",
            found.volume,
            path.display()
        );
    }
    let is_new = |volume_config: &VolumeConfig| {
        !present.contains_key(volume_config.path.as_path())
            && !recorded.contains_key(&volume_config.path)
    };
    let would_format = config.volumes.iter().any(is_new);
    for (path, volume) in &recorded {
        let is_omitted = would_format
            && !present.contains_key(path.as_path())
            && !present.values().any(|found| found.volume == *volume);
        if is_omitted
            && own_volume_at(path, config, cluster).is_some_and(|found| found.volume == *volume)
        {
            bail!(
                "volume {volume} of this node is at {0}, which is not in the configuration; \
                 correct `path` in [[volumes]]. To run without the volume, drain it first, then \
                 run `pacsvault-node --config FILE --forget-volume {0}`",
                path.display()
            );
        }
    }
    Ok(())
}

/// Returns the identity of the volume at `path` if it is readable and belongs to this node.
fn own_volume_at(path: &Path, config: &Config, cluster: ClusterId) -> Option<Identity> {
    let identity = Identity::decode(&fs::read(path.join(VOLUME_FILE)).ok()?).ok()?;
    (identity.cluster == cluster && identity.node == config.name).then_some(identity)
}

/// Records the node's volumes in a new data directory, so that it rejoins the cluster with them as a
/// new Raft replica.
///
/// # Errors
///
/// Fails unless every configured path contains a volume of this node. An empty mount point would
/// otherwise be formatted. Also fails if the node would not know where its cluster is.
pub fn inherit(config: &Config, cluster: ClusterId) -> anyhow::Result<()> {
    ensure!(
        !config.seeds().is_empty(),
        "node {} cannot find its cluster without its data directory; add the addresses of other \
         nodes to `join` in its configuration",
        config.name
    );
    let mut found = Vec::new();
    for VolumeConfig { path, .. } in &config.volumes {
        let identity = own_volume_at(path, config, cluster).with_context(|| {
            format!(
                "{} does not contain a volume of node {}; mount its disk, or remove it from the \
                 configuration if it is permanently lost",
                path.display(),
                config.name
            )
        })?;
        found.push((path, identity.volume));
    }
    // If this is interrupted, `check` rejects the unrecorded volumes, and it can be repeated.
    let incarnation = Incarnation(rand::random());
    let identity = IdentityFile::open(&config.data_dir, &config.name, cluster, incarnation)?;
    for (path, volume) in found {
        identity.record_volume(path, volume)?;
    }
    Ok(())
}

/// Removes the record of the volume at `path` from the identity file, and returns the volume's ID.
///
/// # Errors
///
/// Fails if `path` is configured and still contains a volume, if no volume is recorded for it, or
/// if the identity file cannot be read or written.
pub fn forget(config: &Config, cluster: ClusterId, path: &Path) -> anyhow::Result<VolumeId> {
    let configured = config
        .volumes
        .iter()
        .find(|volume_config| volume_config.path == path || volume_config.path.ends_with(path));
    let path = configured.map_or(path, |volume_config| volume_config.path.as_path());
    if configured.is_some()
        && path
            .join(VOLUME_FILE)
            .try_exists()
            .with_context(|| format!("cannot access {}", path.display()))?
    {
        bail!(
            "{} still contains a volume; unmount its disk or empty the directory first",
            path.display()
        );
    }
    let identity = IdentityFile::open_existing(&config.data_dir, &config.name, cluster)?;
    identity.forget_volume(path)?.with_context(|| {
        format!(
            "this node has no record of a volume at {}; specify the path as it appears in the \
             configuration",
            path.display()
        )
    })
}

/// The reason why a volume cannot be opened.
enum OpenVolumeError {
    /// The disk is missing or unreadable. The node can start without it.
    Absent(anyhow::Error),
    /// The configuration or the environment is wrong. The node must not start.
    Rejected(anyhow::Error),
}

impl<E: Into<anyhow::Error>> From<E> for OpenVolumeError {
    fn from(error: E) -> Self {
        Self::Rejected(error.into())
    }
}

struct VolumeOpener<'a> {
    config: &'a Config,
    cluster: ClusterId,
    identity: &'a IdentityFile,
    incarnation: Incarnation,
    env: &'a SharedEnv,
}

impl VolumeOpener<'_> {
    fn open(&self, volume_config: &VolumeConfig) -> Result<LocalVolume, OpenVolumeError> {
        let path = &volume_config.path;
        let request = path.join(REQUEST_FILE);
        if request.exists() {
            // After a crash between these steps, the path is new or still has its request.
            if !path.join(VOLUME_FILE).try_exists()? {
                self.identity.forget_volume(path)?;
            }
            fs::remove_file(request)?;
        }
        let recorded_id = self.identity.volume_at(path)?;
        // An I/O error on a recorded volume indicates a failed disk. On a path without a recorded
        // volume, it indicates an operator error.
        let classify_io_error = |error: std::io::Error| match IoErrorCause::classify(&error) {
            IoErrorCause::Shortage(shortage @ ResourceShortage::Permission) => {
                OpenVolumeError::Rejected(
                    anyhow::Error::new(error)
                        .context(shortage.remedy())
                        .context(CHECK_MOUNT_HINT),
                )
            }
            IoErrorCause::Shortage(shortage) => {
                OpenVolumeError::Rejected(anyhow::Error::new(error).context(shortage.remedy()))
            }
            IoErrorCause::DiskFull | IoErrorCause::Media => {
                let error = pacsvault_volume::Error::Open {
                    step: "access the volume directory",
                    source: Arc::new(error),
                };
                let error = anyhow::Error::new(error);
                if recorded_id.is_some() {
                    OpenVolumeError::Absent(error)
                } else {
                    OpenVolumeError::Rejected(error)
                }
            }
        };
        let is_formatted = path.join(VOLUME_FILE).try_exists().map_err(|error| {
            match classify_io_error(error) {
                // An empty mount point is often accessible only to root.
                OpenVolumeError::Rejected(error) if recorded_id.is_some() => {
                    OpenVolumeError::Absent(error)
                }
                other => other,
            }
        })?;
        match (recorded_id, is_formatted) {
            (Some(volume), false) => {
                return Err(OpenVolumeError::Absent(anyhow::anyhow!(
                    "volume {volume} is missing from this path; mount its disk. If the disk is \
                     permanently lost, mount an empty one and run `pacsvault-node add-volume {} \
                     --replace`",
                    path.display()
                )));
            }
            (None, false) => reject_foreign_files(path)?,
            (_, true) => {}
        }
        let disk = FileDisk::open(path, FileDiskOptions::default()).map_err(|error| match error
            .kind()
        {
            ErrorKind::WouldBlock => OpenVolumeError::Rejected(anyhow::Error::new(error).context(
                "nodes cannot share a volume; stop the other process, or configure a different \
                 path for this node",
            )),
            _ => classify_io_error(error),
        })?;
        let disk: Arc<dyn Disk> = Arc::new(disk);
        if !is_formatted {
            let volume = VolumeId(self.random_bytes());
            let identity = Identity {
                cluster: self.cluster,
                node: self.config.name.clone(),
                incarnation: self.incarnation,
                volume,
            };
            Store::format(disk.as_ref(), &identity)?;
        }
        let space = disk.space().map_err(classify_io_error)?;
        let capacity_bytes = volume_config
            .capacity_bytes
            .unwrap_or(space.total_bytes)
            .min(space.total_bytes);
        let mut options = Options::new(self.env.random());
        options.capacity_bytes = Some(capacity_bytes);
        let owner = Owner {
            cluster: self.cluster,
            node: self.config.name.clone(),
        };
        let (store, recovery) =
            Store::open(disk, &owner, options).map_err(|error| match &error {
                pacsvault_volume::Error::Open { source, .. } => {
                    match IoErrorCause::classify(source) {
                        IoErrorCause::Shortage(shortage) => OpenVolumeError::Rejected(
                            anyhow::Error::new(error).context(shortage.remedy()),
                        ),
                        IoErrorCause::DiskFull | IoErrorCause::Media if recorded_id.is_some() => {
                            OpenVolumeError::Absent(error.into())
                        }
                        IoErrorCause::DiskFull | IoErrorCause::Media => {
                            OpenVolumeError::Rejected(error.into())
                        }
                    }
                }
                _ if recorded_id.is_some() => OpenVolumeError::Absent(error.into()),
                _ => OpenVolumeError::Rejected(error.into()),
            })?;
        let volume = store.volume();
        // If a crash occurs before this point, the path contains a valid but unrecorded volume, and
        // the next start records it.
        self.identity.record_volume(path, volume)?;
        tracing::info!(
            %volume,
            path = %path.display(),
            shards = recovery.shards,
            live_bytes = recovery.live_bytes,
            segments = recovery.segments,
            checkpoints = recovery.checkpoints,
            read_bytes = recovery.read_bytes,
            discarded_records = recovery.void_records,
            corrupt_regions = recovery.corrupt_ranges,
            corrupt_segments = recovery.damaged_segments,
            "volume opened"
        );
        Ok(LocalVolume {
            volume: Arc::new(Volume::new(store, self.env.clone())),
            capacity_bytes,
        })
    }

    fn random_bytes(&self) -> [u8; 16] {
        let high = u128::from(self.env.random());
        let low = u128::from(self.env.random());
        (high << 64 | low).to_be_bytes()
    }
}

pub(crate) fn reject_foreign_files(path: &Path) -> anyhow::Result<()> {
    let Ok(mut entries) = fs::read_dir(path) else {
        return Ok(());
    };
    // Allow the directory that mkfs creates, and our own lock and temporary files.
    let is_expected = |name: &str| {
        [
            "lost+found",
            "lock",
            "volume.lock",
            "volume.id.tmp",
            REQUEST_FILE,
        ]
        .contains(&name)
    };
    match entries.find_map(|entry| {
        entry
            .ok()
            .map(|entry| entry.file_name().to_string_lossy().into_owned())
            .filter(|name| !is_expected(name))
    }) {
        Some(name) => {
            bail!(
                "the directory is not a volume and is not empty (it contains {name}); specify an \
                 empty directory"
            )
        }
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use pacsvault_runtime::TokioEnv;

    use super::*;

    const CLUSTER: ClusterId = ClusterId([7; 16]);

    fn open(dir: &Path) -> OpenedVolumes {
        let text = "name = \"a1\"\nsite = \"site-a\"\ndata_dir = \"data\"\nlisten = \
                    \"127.0.0.1:7400\"\n[tls]\nca = \"ca\"\ncert = \"cert\"\nkey = \
                    \"key\"\n[[volumes]]\npath = \"v1\"\n";
        let config =
            Config::parse(text, &dir.join("node.toml")).expect("the configuration is valid");
        let identity = IdentityFile::open(
            &config.data_dir,
            &config.name,
            CLUSTER,
            Incarnation([1; 16]),
        )
        .expect("the identity file opens");
        let env: SharedEnv = TokioEnv::current();
        open_all(&config, CLUSTER, &identity, &env).expect("opening succeeds")
    }

    #[tokio::test]
    async fn check_rejects_configuration_that_omits_existing_data() {
        let dir = tempfile::tempdir().expect("a temporary directory is created");
        drop(open(dir.path()));
        let check_with_path = |volume: &str| {
            let text = format!(
                "name = \"a1\"\nsite = \"site-a\"\ndata_dir = \"data\"\nlisten = \
                 \"127.0.0.1:7400\"\n[tls]\nca = \"ca\"\ncert = \"cert\"\nkey = \
                 \"key\"\n[[volumes]]\npath = \"{volume}\"\n"
            );
            let config = Config::parse(&text, &dir.path().join("node.toml"))
                .expect("the configuration is valid");
            (
                check(&config, CLUSTER).map_err(|error| error.to_string()),
                config,
            )
        };
        assert_eq!(check_with_path("v1").0, Ok(()));
        // The volume path is misspelled.
        let (result, misspelled_config) = check_with_path("v");
        assert!(
            result
                .expect_err("startup is rejected")
                .contains("v1, which is not in the configuration")
        );
        // The same volume is mounted at a different path.
        fs::rename(dir.path().join("v1"), dir.path().join("w1")).expect("the volume is moved");
        assert_eq!(
            (check_with_path("w1").0, check_with_path("v").0),
            (Ok(()), Ok(())),
            "a moved or missing disk is not a misspelled path"
        );
        fs::rename(dir.path().join("w1"), dir.path().join("v1")).expect("the volume is moved");
        // The operator omits the volume deliberately.
        forget(&misspelled_config, CLUSTER, &dir.path().join("v1"))
            .expect("an unconfigured volume can be forgotten");
        assert_eq!(check_with_path("v").0, Ok(()));
        // The disk of data_dir is not mounted.
        fs::remove_dir_all(dir.path().join("data")).expect("the directory is removed");
        assert!(
            check_with_path("v1")
                .0
                .expect_err("startup is rejected")
                .contains("mount the disk of data_dir")
        );
        assert!(forget(&check_with_path("v1").1, CLUSTER, Path::new("v1")).is_err());
        assert!(
            !dir.path().join("data").exists(),
            "data_dir must not be created"
        );
        assert_eq!(check_with_path("v2").0, Ok(()), "a new node");
    }

    #[tokio::test]
    async fn startup_skips_only_missing_volumes() {
        let dir = tempfile::tempdir().expect("a temporary directory is created");
        let text = "name = \"a1\"\nsite = \"site-a\"\ndata_dir = \"data\"\nlisten = \
                    \"127.0.0.1:7400\"\n[tls]\nca = \"ca\"\ncert = \"cert\"\nkey = \
                    \"key\"\n[[volumes]]\npath = \"v1\"\n[[volumes]]\npath = \"v2\"\n";
        let config =
            Config::parse(text, &dir.path().join("node.toml")).expect("the configuration is valid");
        let start = || {
            let identity = IdentityFile::open(
                &config.data_dir,
                &config.name,
                CLUSTER,
                Incarnation([1; 16]),
            );
            let env: SharedEnv = TokioEnv::current();
            open_all(
                &config,
                CLUSTER,
                &identity.expect("the identity file opens"),
                &env,
            )
        };
        let original_ids: Vec<VolumeId> = start()
            .expect("opening succeeds")
            .volumes
            .into_keys()
            .collect();
        assert_eq!(original_ids.len(), 2);
        let startup_error = || format!("{:#}", start().err().expect("startup is rejected"));
        let competing_disk = FileDisk::open(&dir.path().join("v2"), FileDiskOptions::default())
            .expect("the volume is locked");
        let message = startup_error();
        assert!(
            message.contains("stop the other process") && !message.contains("memory"),
            "{message}"
        );
        drop(competing_disk);
        // The disks exchange their mount points.
        for (from, to) in [("v1", "moved"), ("v2", "v1"), ("moved", "v2")] {
            fs::rename(dir.path().join(from), dir.path().join(to)).expect("the volume is moved");
        }
        check(&config, CLUSTER).expect("the configuration is accepted");
        let exchanged = start().expect("the node starts").volumes;
        assert_eq!(Vec::from_iter(exchanged.into_keys()), original_ids);
        // An empty mount point may be inaccessible. Root bypasses permissions, so skip this check
        // for root.
        let set_mode = |mode| {
            fs::set_permissions(dir.path().join("v2"), fs::Permissions::from_mode(mode))
                .expect("the permissions are set")
        };
        set_mode(0);
        if fs::read_dir(dir.path().join("v2")).is_err() {
            let message = start().expect("the node starts").absent.remove(0).message;
            let mount_hint_at = message.find("check that the disk is mounted");
            let chown_hint_at = message.find("chown");
            assert!(
                mount_hint_at.is_some() && mount_hint_at < chown_hint_at,
                "{message}"
            );
        }
        set_mode(0o755);
        fs::remove_dir_all(dir.path().join("v2")).expect("the directory is removed");
        fs::create_dir(dir.path().join("v2")).expect("the mount point is created");
        let opened = start().expect("the node starts without the volume");
        let warning_codes: Vec<_> = opened.absent.iter().map(|warning| warning.code).collect();
        assert_eq!(warning_codes, [ErrorCode::VolumeMissing]);
        let remaining_ids: Vec<VolumeId> = opened.volumes.into_keys().collect();
        assert_eq!(remaining_ids.len(), 1);
        let entry_count = fs::read_dir(dir.path().join("v2"))
            .expect("the directory is readable")
            .count();
        assert_eq!(entry_count, 0, "an empty mount point must not be formatted");
        // A new volume is formatted only after the operator forgets the old one.
        let forgotten_id =
            forget(&config, CLUSTER, Path::new("v2")).expect("the volume is forgotten");
        assert!(original_ids.contains(&forgotten_id) && !remaining_ids.contains(&forgotten_id));
        let new_ids: Vec<VolumeId> = start()
            .expect("opening succeeds")
            .volumes
            .into_keys()
            .collect();
        assert_eq!(new_ids.len(), 2);
        assert!(!new_ids.contains(&forgotten_id));
        assert!(
            forget(&config, CLUSTER, Path::new("v2")).is_err(),
            "the path contains a volume again"
        );
        // A node that has no volume left still votes.
        for name in ["v1", "v2"] {
            fs::remove_dir_all(dir.path().join(name)).expect("the directory is removed");
        }
        assert_eq!(start().expect("the node starts").absent.len(), 2);
    }
}
