//! Opens the directory of the site cache.
//!
//! The directory has a fixed name, so that a node finds its files even after the `[site_cache]`
//! table has been removed from its configuration.

use std::sync::Arc;

use anyhow::Context;
use pacsvault_service::{Node, remove_cache_files};
use pacsvault_volume::{FileDisk, file_disk::FileDiskOptions};

use crate::config::Config;

const DIRECTORY: &str = "site-cache";

/// Starts the cache or, if it is disabled, removes its files, which no erasure would sweep.
pub(crate) fn start(node: &Node, config: &Config) -> anyhow::Result<()> {
    let path = config.data_dir.join(DIRECTORY);
    if config.site_cache.is_none() && !path.is_symlink() && !path.try_exists()? {
        return Ok(());
    }
    let failure = || {
        format!(
            "cannot prepare the site cache in {}; make the directory writable, or delete it with \
             its contents",
            path.display()
        )
    };
    let disk = FileDisk::open(&path, FileDiskOptions { direct: false }).with_context(failure)?;
    match config.site_cache {
        Some(settings) => node.set_site_cache(settings, Arc::new(disk)),
        None => remove_cache_files(Arc::new(disk)).with_context(failure)?,
    }
    Ok(())
}
