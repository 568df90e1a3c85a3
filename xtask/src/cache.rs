//! The per-user cache for downloaded libraries and test tools: `$XDG_CACHE_HOME/pacsvault`, or
//! `~/.cache/pacsvault`.
//!
//! The cache is outside the target directory, so it survives `cargo clean` and is shared between
//! checkouts. It can be deleted at any time.

use std::{
    env,
    fs::{self, File},
    path::{Path, PathBuf},
};

use anyhow::Context;

/// The file that marks a cache entry as complete. It is written last, and contains the description
/// of the installation.
const COMPLETION_MARKER: &str = ".complete";

/// Returns the root directory of the cache.
pub fn root() -> PathBuf {
    let configured = env::var_os("XDG_CACHE_HOME")
        .map(PathBuf::from)
        .filter(|path| path.is_absolute());
    configured
        .unwrap_or_else(|| env::home_dir().unwrap_or_default().join(".cache"))
        .join("pacsvault")
}

/// Returns the directory that holds the launchers of cached tools.
pub fn bin_dir() -> PathBuf {
    root().join("bin")
}

/// Returns the directory of the entry `name`, calling `install` first unless the entry is complete
/// and was installed with the same `description`.
///
/// `install` must create the directory. An interrupted installation is discarded by the next call,
/// and concurrent calls wait for each other.
pub fn entry(
    name: &str,
    description: &str,
    install: impl FnOnce(&Path) -> anyhow::Result<()>,
) -> anyhow::Result<PathBuf> {
    entry_in(&root(), name, description, install)
}

fn entry_in(
    root: &Path,
    name: &str,
    description: &str,
    install: impl FnOnce(&Path) -> anyhow::Result<()>,
) -> anyhow::Result<PathBuf> {
    let directory = root.join(name);
    let marker = directory.join(COMPLETION_MARKER);
    fs::create_dir_all(root)
        .with_context(|| format!("cannot create the cache directory {}", root.display()))?;
    let lock = File::create(root.join(format!(".{name}.lock")))?;
    lock.lock()?;
    if fs::read_to_string(&marker).is_ok_and(|installed| installed == description) {
        return Ok(directory);
    }
    if directory.exists() {
        fs::remove_dir_all(&directory)
            .with_context(|| format!("cannot remove {}", directory.display()))?;
    }
    install(&directory)?;
    fs::write(marker, description)?;
    Ok(directory)
}

#[cfg(test)]
mod tests {
    use anyhow::bail;

    use super::*;

    #[test]
    fn entry_is_reused_only_if_complete_and_current() -> anyhow::Result<()> {
        let root = tempfile::tempdir()?;
        let install = |directory: &Path| Ok(fs::create_dir(directory)?);
        let fail = |directory: &Path| {
            fs::create_dir(directory)?;
            bail!("download interrupted")
        };
        assert!(entry_in(root.path(), "tool", "1", fail).is_err());
        assert!(
            entry_in(root.path(), "tool", "1", fail).is_err(),
            "a partial installation was reused"
        );
        entry_in(root.path(), "tool", "1", install)?;
        entry_in(root.path(), "tool", "1", fail)?;
        assert!(
            entry_in(root.path(), "tool", "2", fail).is_err(),
            "an outdated installation was reused"
        );
        Ok(())
    }
}
