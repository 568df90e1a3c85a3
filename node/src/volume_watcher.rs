//! Opens the disks that appear while the node is running: those that were missing at startup,
//! those that were mounted again after a failure, and those that `pacsvault-node add-volume` has
//! prepared.

use std::{
    collections::BTreeMap,
    fs, io,
    os::unix::fs::{MetadataExt, chown},
    path::{Path, PathBuf},
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, bail, ensure};
use pacsvault_model::ids::{ClusterId, VolumeId};
use pacsvault_ports::{env::SharedEnv, peer::Warning, task};
use pacsvault_runtime::files::{self, IfExists};
use pacsvault_service::Node;
use tokio::sync::watch;

use crate::{
    config::{Config, VolumeConfig},
    identity::{self, IdentityFile},
    volumes::{self, REQUEST_FILE, VOLUME_FILE},
};

const POLL_INTERVAL: Duration = Duration::from_secs(2);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) struct VolumeWatcher {
    pub node: Arc<Node>,
    pub config_path: PathBuf,
    pub cluster: ClusterId,
    pub identity: Arc<IdentityFile>,
    pub env: SharedEnv,
    pub open: BTreeMap<PathBuf, VolumeId>,
}

impl VolumeWatcher {
    /// Runs on a thread of its own, because a failing disk can block it indefinitely.
    pub fn start(mut self, absent: Vec<Warning>) -> io::Result<()> {
        for warning in &absent {
            tracing::error!("{}", warning.message);
        }
        let (warnings, latest) = watch::channel(absent);
        self.node
            .add_warning_source(Arc::new(move || latest.borrow().clone()));
        let runtime = tokio::runtime::Handle::current();
        let watch = move || {
            let _runtime = runtime.enter();
            loop {
                let started_at = Instant::now();
                if self.node.replica().is_some()
                    && let Ok(config) = Config::load(&self.config_path)
                {
                    let failure = |volume: &VolumeConfig| {
                        self.ensure_open(&config, volume).unwrap_or_else(|error| {
                            Some(volumes::missing_warning(&volume.path, &error))
                        })
                    };
                    warnings.send_replace(config.volumes.iter().filter_map(failure).collect());
                }
                // A disk that takes long to fail is not kept busy.
                thread::sleep(POLL_INTERVAL + started_at.elapsed());
            }
        };
        thread::Builder::new()
            .name("volumes".to_owned())
            .spawn(|| task::enter("volume discovery", watch))
            .map(drop)
    }

    /// Returns a warning if the disk is still missing.
    fn ensure_open(
        &mut self,
        config: &Config,
        volume: &VolumeConfig,
    ) -> anyhow::Result<Option<Warning>> {
        let path = &volume.path;
        if let Some(old) = self.open.get(path) {
            let is_replaced = path.join(REQUEST_FILE).exists() && !path.join(VOLUME_FILE).exists();
            let is_remounted =
                self.node.volumes().is_detached(*old) && path.join(VOLUME_FILE).exists();
            if !is_replaced && !is_remounted {
                return Ok(None);
            }
            self.node.volumes().remove(*old);
            self.open.remove(path);
        }
        let is_intended =
            path.join(REQUEST_FILE).exists() || self.identity.volume_at(path)?.is_some();
        ensure!(
            is_intended,
            "mount its disk, and run `pacsvault-node add-volume`"
        );
        volumes::check(config, self.cluster)?;
        let only_this = Config {
            volumes: vec![volume.clone()],
            ..config.clone()
        };
        let opened = volumes::open_all(&only_this, self.cluster, &self.identity, &self.env)?;
        let local = self.node.volumes();
        for (id, volume) in opened.volumes {
            ensure!(
                self.open.values().all(|open| *open != id),
                "it is a copy of volume {id}"
            );
            local.set_path(id, path.display().to_string());
            local.add(volume);
            self.open.insert(path.clone(), id);
        }
        Ok(opened.absent.into_iter().next())
    }
}

/// Adds `path` to the configuration file, and waits until the running node has formatted it.
///
/// # Errors
///
/// Fails if the directory is not empty, if it had a volume and `replace` is not set, or if the node
/// does not open it within a minute.
pub fn request_volume(
    config_path: &Path,
    config: &Config,
    path: &Path,
    replace: bool,
) -> anyhow::Result<VolumeId> {
    let path = &std::path::absolute(path)?;
    let shown = path.display();
    let recorded = || identity::recorded_volumes(&config.data_dir).remove(path);
    ensure!(
        path.is_dir(),
        "{shown} is not a directory; mount the disk first"
    );
    // On a node with dedicated disks, any other directory would fill the system disk.
    let is_mounted = |path: &Path| files::is_mount_point(path).unwrap_or(false);
    ensure!(
        is_mounted(path) || !config.volumes.iter().any(|volume| is_mounted(&volume.path)),
        "{shown} is not a mount point; mount the disk first"
    );
    ensure!(
        !path.join(VOLUME_FILE).exists(),
        "{shown} already contains a volume"
    );
    volumes::reject_foreign_files(path)?;
    let old = recorded();
    if let Some(old) = old.filter(|_| !replace) {
        bail!(
            "{shown} belongs to volume {old}; mount its disk, or add --replace if that disk is lost"
        );
    }
    let mut text = fs::read_to_string(config_path)?;
    let is_new = config.volumes.iter().all(|volume| volume.path != *path);
    if is_new {
        text += &format!(
            "\n[[volumes]]\npath = {}\n",
            toml::Value::from(shown.to_string())
        );
        Config::parse(&text, config_path)?;
    }
    let account = fs::metadata(&config.data_dir)?;
    chown(path, Some(account.uid()), Some(account.gid()))
        .with_context(|| format!("cannot give {shown} to the node's account"))?;
    fs::write(path.join(REQUEST_FILE), "")?;
    if is_new {
        let file = fs::metadata(config_path)?;
        files::write(
            config_path,
            text.as_bytes(),
            file.mode() & 0o777,
            IfExists::Replace,
        )?;
        chown(config_path, Some(file.uid()), Some(file.gid()))?;
    }
    let started_at = Instant::now();
    while started_at.elapsed() < REQUEST_TIMEOUT {
        match recorded() {
            Some(volume) if Some(volume) != old => return Ok(volume),
            _ => thread::sleep(POLL_INTERVAL / 10),
        }
    }
    bail!(
        "the node has not opened {shown} yet; start it, or find the cause with `pacsvault health`"
    )
}
