//! File operations for staging and archiving. Archives do not depend on the user, the umask or the
//! time of the build.

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::Context;
use sha2::{Digest, Sha256};

use crate::tools;

/// The permissions of packaged files, in the syntax of `chmod`.
pub const PERMISSIONS: &str = "u=rwX,go=rX,a-s";

#[derive(Clone, Copy)]
pub enum Compression {
    Fast,
    Default,
}

/// Creates an empty directory, and deletes its previous contents if it exists.
pub fn recreate_dir(dir: &Path) -> anyhow::Result<()> {
    if dir.exists() {
        fs::remove_dir_all(dir).with_context(|| format!("cannot remove {}", dir.display()))?;
    }
    fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))
}

/// Writes a file, and creates its parent directories.
pub fn write(path: &Path, content: impl AsRef<[u8]>) -> anyhow::Result<()> {
    create_parent(path)?;
    fs::write(path, content).with_context(|| format!("cannot write {}", path.display()))
}

/// Copies a file or a directory tree, and creates the parent directories of `destination`.
pub fn copy(source: &Path, destination: &Path) -> anyhow::Result<()> {
    if source.is_dir() {
        for name in list(source)? {
            copy(&source.join(&name), &destination.join(&name))?;
        }
        return Ok(());
    }
    create_parent(destination)?;
    fs::copy(source, destination).with_context(|| format!("cannot copy {}", source.display()))?;
    Ok(())
}

/// Returns the sorted, relative paths of the files and symbolic links under `dir`.
pub fn list(dir: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(dir).with_context(|| format!("cannot list {}", dir.display()))? {
        let entry = entry?;
        let name = PathBuf::from(entry.file_name());
        if entry.file_type()?.is_dir() {
            paths.extend(list(&entry.path())?.iter().map(|path| name.join(path)));
        } else {
            paths.push(name);
        }
    }
    paths.sort();
    Ok(paths)
}

/// Returns the SHA-256 digest of a file in hexadecimal.
pub fn sha256(path: &Path) -> anyhow::Result<String> {
    let content = fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
    let digest = Sha256::digest(content);
    Ok(digest.iter().map(|byte| format!("{byte:02x}")).collect())
}

/// Writes the `members` of `dir` to a new tar archive in which root owns everything.
pub fn archive(dir: &Path, members: &[&str], archive: &Path) -> anyhow::Result<()> {
    tools::output(
        tar(dir, archive)?
            .args(["--create", "--owner=0", "--group=0", "--mode", PERMISSIONS])
            .args(members),
    )?;
    Ok(())
}

/// Returns a `tar` command that reads from `dir` in a fixed order and records fixed times.
pub fn tar(dir: &Path, archive: &Path) -> anyhow::Result<Command> {
    let mut command = Command::new("tar");
    command.args(["--format=gnu", "--sort=name", "--numeric-owner"]);
    command.arg(format!("--mtime=@{}", source_date_epoch()?));
    command.arg("--file").arg(archive);
    command.arg("--directory").arg(dir);
    Ok(command)
}

/// Replaces a file with a compressed one, and returns the new path.
pub fn gzip(path: &Path, compression: Compression) -> anyhow::Result<PathBuf> {
    let level = match compression {
        Compression::Fast => "-1",
        Compression::Default => "-6",
    };
    tools::output(Command::new("gzip").args(["--no-name", level]).arg(path))?;
    Ok(path.with_added_extension("gz"))
}

/// Returns the time that artifacts record, in seconds since 1970: `SOURCE_DATE_EPOCH`, or else the
/// time of the last commit.
pub fn source_date_epoch() -> anyhow::Result<String> {
    if let Ok(seconds) = env::var("SOURCE_DATE_EPOCH") {
        return Ok(seconds);
    }
    let seconds = tools::output(
        Command::new("git")
            .args(["log", "-1", "--format=%ct"])
            .current_dir(tools::root()),
    )
    .context("cannot read the time of the last commit; set SOURCE_DATE_EPOCH instead")?;
    Ok(seconds.trim().to_owned())
}

/// Formats [`source_date_epoch`] in UTC. `format` is an argument of the `date` command.
pub fn source_date(format: &str) -> anyhow::Result<String> {
    let time = format!("--date=@{}", source_date_epoch()?);
    let date = tools::output(Command::new("date").args(["--utc", &time, format]))?;
    Ok(date.trim().to_owned())
}

fn create_parent(path: &Path) -> anyhow::Result<()> {
    let parent = path.parent().unwrap_or(path);
    fs::create_dir_all(parent).with_context(|| format!("cannot create {}", parent.display()))
}
