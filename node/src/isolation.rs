//! Starts isolated mode, which keeps its files in the `isolation` directory of `data_dir`.

use std::{fs::File, sync::Arc};

use anyhow::Context;
use pacsvault_ports::{env::SharedEnv, peer::Peer, task};
use pacsvault_service::Node;
use pacsvault_site::isolation::{Isolation, IsolationParts};
use pacsvault_volume::{FileDisk, file_disk::FileDiskOptions};

use crate::config::Config;

pub fn start(
    config: &Config,
    node: Arc<Node>,
    env: &SharedEnv,
    peer: Arc<dyn Peer>,
) -> anyhow::Result<Arc<Isolation>> {
    let path = config.data_dir.join("isolation");
    let disk = FileDisk::open(&path, FileDiskOptions { direct: false })
        .with_context(|| format!("cannot open {}", path.display()))?;
    // The directory may be new, and must be durable before anything is journaled in it.
    File::open(&config.data_dir)
        .and_then(|parent| parent.sync_all())
        .context("cannot sync data_dir")?;
    let isolation = Isolation::new(IsolationParts {
        env: env.clone(),
        peer,
        disk: Arc::new(disk),
        replica: Box::new(move || node.replica()),
        journal_bytes_max: config.journal_bytes_max,
    });
    env.spawn(task::service(
        "isolation detection",
        isolation.clone().run(),
    ));
    Ok(isolation)
}
