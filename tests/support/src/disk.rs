//! Disk fault injection: full or frozen file systems, corrupt bytes, and disks that are detached
//! from a running node.

use std::{
    fs,
    io::{ErrorKind, Write},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, ensure};
use pacsvault_harness::{CleanupGuard, output};
use rand::{Rng, RngExt, SeedableRng, rngs::StdRng};

const FILLER_FILE_NAME: &str = "filler";
/// Size of the header at the start of a segment, which contains no records.
const SEGMENT_HEADER_BYTES: u64 = 4_096;
/// Number of bytes that are overwritten at each corrupted location.
const CORRUPTION_BYTES: usize = 64;
/// File name extension of a directory while its disk is detached.
const DETACHED_EXTENSION: &str = "detached";
/// The size of the sparse image of a [`FreezableDisk`].
const IMAGE_BYTES: u64 = 1 << 30;
/// Thaws the file system that is mounted at `$1`, and never the one that contains that directory.
const THAW_SCRIPT: &str = r#"mountpoint -q "$1" && fsfreeze --unfreeze "$1""#;

/// A small tmpfs that a test can fill. It is unmounted when dropped. Mounting requires root.
pub struct SmallDisk {
    path: PathBuf,
}

impl SmallDisk {
    /// Mounts a file system of `size_mib` MiB at `path`, and creates the directory if necessary.
    pub fn mount(path: &Path, size_mib: u32) -> anyhow::Result<Self> {
        fs::create_dir_all(path)?;
        let options = format!("size={size_mib}m,mode=0755");
        output(
            Command::new("mount")
                .args(["-t", "tmpfs", "-o", &options, "pacsvault-test"])
                .arg(path),
        )?;
        Ok(Self {
            path: path.to_path_buf(),
        })
    }

    /// Frees the space that is preallocated for the write-ahead logs of RocksDB, so that a full
    /// disk affects appends at once. The node must be idle.
    pub fn release_preallocated_space(&self) -> anyhow::Result<()> {
        let punch_hole = r#"fallocate --punch-hole --offset $(($(stat -c %s "$0") + 1048576)) --length 1GiB "$0""#;
        let mut find = Command::new("find");
        find.arg(&self.path).args(["-name", "*.log"]);
        output(find.args(["-exec", "sh", "-c", punch_hole, "{}", ";"])).map(drop)
    }

    /// Consumes all remaining space, as another application on the same disk could. Returns the
    /// number of bytes written.
    pub fn fill(&self) -> anyhow::Result<u64> {
        let mut file = fs::File::options()
            .create(true)
            .append(true)
            .open(self.path.join(FILLER_FILE_NAME))?;
        let mut chunk = vec![0xA5_u8; 1 << 20];
        let mut written_bytes = 0;
        while !chunk.is_empty() {
            match file.write(&chunk) {
                Ok(0) | Err(_) => chunk.truncate(chunk.len() / 2),
                Ok(count) => written_bytes += count as u64,
            }
        }
        Ok(written_bytes)
    }

    /// Frees the space that [`Self::fill`] consumed, if any.
    pub fn remove_filler(&self) -> anyhow::Result<()> {
        match fs::remove_file(self.path.join(FILLER_FILE_NAME)) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                Err(error).context("cannot remove the filler")
            }
            Ok(()) | Err(_) => Ok(()),
        }
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Unmount lazily, because an exiting process may still have files open.
        let _ = Command::new("umount").arg("-l").arg(&self.path).status();
    }
}

/// An ext4 file system on a loop device, which a test can freeze. It is thawed and unmounted when
/// dropped, and also if the test process is killed. Mounting requires root.
pub struct FreezableDisk {
    path: String,
    _cleanup: CleanupGuard,
}

impl FreezableDisk {
    /// Mounts a new file system at `path`, and creates the directory if necessary.
    pub fn mount(path: &Path) -> anyhow::Result<Self> {
        fs::create_dir_all(path)?;
        let image = path.with_extension("image");
        fs::File::create(&image)?.set_len(IMAGE_BYTES)?;
        output(Command::new("mkfs.ext4").arg("-q").arg(&image))?;
        let path = path.to_str().context("the path is not valid UTF-8")?;
        let cleanup = CleanupGuard::spawn(&format!(r#"{THAW_SCRIPT}; umount -l "$1""#), [path])?;
        output(
            Command::new("mount")
                .args(["-o", "loop"])
                .arg(&image)
                .arg(path),
        )?;
        // The loop device keeps the image until the file system is unmounted.
        fs::remove_file(image)?;
        Ok(Self {
            path: path.to_owned(),
            _cleanup: cleanup,
        })
    }

    /// Blocks all writes until the returned guard is dropped. A process that is blocked in a write
    /// cannot be killed, so drop the guard before the cluster.
    pub fn freeze(&self) -> anyhow::Result<CleanupGuard> {
        let thaw = CleanupGuard::spawn(THAW_SCRIPT, [self.path.as_str()])?;
        output(Command::new("fsfreeze").arg("--freeze").arg(&self.path))?;
        Ok(thaw)
    }
}

/// Overwrites bytes in the records of a volume at random locations that `seed` determines. The
/// volume's node must be stopped. Returns a summary for the test log.
pub fn corrupt_volume(volume: &Path, seed: u64, location_count: usize) -> anyhow::Result<String> {
    let mut segments = Vec::new();
    for entry in fs::read_dir(volume)? {
        let path = entry?.path();
        if path
            .file_name()
            .is_some_and(|name| name.to_string_lossy().starts_with("seg-"))
        {
            segments.push(path);
        }
    }
    segments.sort();
    let written_lengths = segments
        .iter()
        .map(|path| Ok(written_length(&fs::read(path)?)))
        .collect::<anyhow::Result<Vec<u64>>>()?;
    let mut rng = StdRng::seed_from_u64(seed);
    for _ in 0..location_count {
        let location = pick_location(&written_lengths, &mut rng);
        let (segment, offset) =
            location.with_context(|| format!("{} contains no records", volume.display()))?;
        let mut bytes = [0; CORRUPTION_BYTES];
        rng.fill_bytes(&mut bytes);
        fs::File::options()
            .write(true)
            .open(&segments[segment])?
            .write_at(&bytes, offset)?;
    }
    let total: u64 = written_lengths.iter().sum();
    Ok(format!(
        "{location_count} locations in {} segments ({total} bytes)",
        segments.len()
    ))
}

/// Returns the length of a segment up to its last nonzero byte. Segments are preallocated with
/// zeros, so the rest is unused.
fn written_length(segment: &[u8]) -> u64 {
    let last = segment.iter().rposition(|byte| *byte != 0);
    last.map_or(0, |last| {
        u64::try_from(last).unwrap_or(u64::MAX).saturating_add(1)
    })
}

/// Picks a random location among the written records, and returns its segment index and offset.
/// Returns `None` if there are no records.
fn pick_location(written_lengths: &[u64], rng: &mut impl Rng) -> Option<(usize, u64)> {
    let usable_bytes =
        |length: u64| length.saturating_sub(SEGMENT_HEADER_BYTES + CORRUPTION_BYTES as u64);
    let total: u64 = written_lengths
        .iter()
        .map(|length| usable_bytes(*length))
        .sum();
    let mut offset = (total > 0).then(|| rng.random_range(0..total))?;
    for (segment, length) in written_lengths.iter().enumerate() {
        match offset.checked_sub(usable_bytes(*length)) {
            None => return Some((segment, SEGMENT_HEADER_BYTES + offset)),
            Some(rest) => offset = rest,
        }
    }
    None
}

/// Replaces `path` with an empty directory, to simulate that its disk was unmounted. The original
/// directory is renamed so that it can be restored.
pub fn detach(path: &Path) -> anyhow::Result<()> {
    fs::rename(path, path.with_extension(DETACHED_EXTENSION))?;
    Ok(fs::create_dir(path)?)
}

/// Undoes [`detach`].
///
/// # Errors
/// Fails if the node wrote to the empty mount point while the disk was detached.
pub fn attach(path: &Path) -> anyhow::Result<()> {
    let stray_files: Vec<_> = fs::read_dir(path)?
        .map(|entry| Ok(entry?.file_name()))
        .collect::<std::io::Result<_>>()?;
    // Restore the directory even if the check fails, because it may contain acknowledged data.
    fs::rename(path, path.with_extension("stray"))?;
    fs::rename(path.with_extension(DETACHED_EXTENSION), path)?;
    ensure!(
        stray_files.is_empty(),
        "the node wrote {stray_files:?} to {} while its disk was detached",
        path.display()
    );
    Ok(fs::remove_dir(path.with_extension("stray"))?)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn corruption_targets_only_written_records() {
        let mut segment = vec![0; 1 << 20];
        segment[..20_000].fill(7);
        assert_eq!(written_length(&segment), 20_000);
        assert_eq!(written_length(&[0; 100]), 0);
        let mut rng = StdRng::seed_from_u64(1);
        let mut hit_segments = BTreeSet::new();
        for _ in 0..1_000 {
            let (segment, offset) = pick_location(&[4_096, 20_000, 0, 6_000], &mut rng)
                .expect("the segments contain records");
            hit_segments.insert(segment);
            let end = [4_096, 20_000, 0, 6_000][segment];
            assert!(
                (SEGMENT_HEADER_BYTES..end - CORRUPTION_BYTES as u64).contains(&offset),
                "{offset} in {segment}"
            );
        }
        assert_eq!(hit_segments, [1, 3].into());
        assert_eq!(
            pick_location(&[4_096, 0], &mut rng),
            None,
            "the segment header must not be corrupted"
        );
    }
}
