//! Opens the store-and-forward queue in the `queue` directory of `data_dir`.

use std::{fs::File, io, sync::Arc};

use anyhow::Context;
use pacsvault_ports::env::SharedEnv;
use pacsvault_site::queue::{QueueLimits, QueueStore};
use pacsvault_volume::{FileDisk, file_disk::FileDiskOptions};

use crate::config::Config;

/// The free space that is left for the catalog, which must catch up before the queue can drain.
const RESERVED_FREE_BYTES: u64 = 1 << 30;

pub fn open(config: &Config, env: &SharedEnv) -> anyhow::Result<Arc<QueueStore>> {
    let path = config.data_dir.join("queue");
    let limits = QueueLimits {
        size_bytes: config.queue_bytes_max,
        reserved_free_bytes: RESERVED_FREE_BYTES,
    };
    let open_store = || -> io::Result<_> {
        let disk = FileDisk::open(&path, FileDiskOptions { direct: false })?;
        // The directory may be new, and must be durable before anything is queued in it.
        File::open(&config.data_dir)?.sync_all()?;
        QueueStore::open(Arc::new(disk), env.clone(), limits)
    };
    open_store().with_context(|| format!("cannot open the queue in {}", path.display()))
}
