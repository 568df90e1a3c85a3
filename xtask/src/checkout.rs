//! Prevents one checkout from using artifacts that were compiled from another.
//!
//! Several checkouts can share a target directory through `CARGO_TARGET_DIR`. Cargo identifies the
//! crates of a workspace by their relative paths and compares modification times, so it considers
//! an artifact current if another checkout built it more recently. The tests would then run the
//! other checkout's code.

use std::{fs, io, path::Path};

/// The file in the target directory that contains the path of the checkout that used the directory
/// last.
const MARKER: &str = "checkout";

/// Makes Cargo recompile the workspace's own crates if another checkout used `target` last.
/// Dependencies are kept.
pub fn claim(target: &Path, checkout: &Path) -> io::Result<()> {
    let marker = target.join(MARKER);
    let checkout = checkout.as_os_str().as_encoded_bytes();
    if fs::read(&marker).is_ok_and(|previous| previous == checkout) {
        return Ok(());
    }
    fs::create_dir_all(target)?;
    for profile in fs::read_dir(target)? {
        let Ok(fingerprints) = fs::read_dir(profile?.path().join(".fingerprint")) else {
            continue;
        };
        for fingerprint in fingerprints {
            let fingerprint = fingerprint?;
            let name = fingerprint.file_name();
            let name = name.to_string_lossy();
            if name.starts_with("pacsvault-") || name.starts_with("xtask-") {
                fs::remove_dir_all(fingerprint.path())?;
            }
        }
    }
    fs::write(marker, checkout)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_checkout_invalidates_only_workspace_crates() -> io::Result<()> {
        let target = tempfile::tempdir()?;
        let own_crate = target
            .path()
            .join("debug/.fingerprint/pacsvault-model-0123");
        let dependency = target.path().join("debug/.fingerprint/tokio-0123");
        claim(target.path(), Path::new("/first"))?;
        fs::create_dir_all(&own_crate)?;
        fs::create_dir_all(&dependency)?;

        claim(target.path(), Path::new("/first"))?;
        assert!(own_crate.exists());

        claim(target.path(), Path::new("/second"))?;
        assert!(!own_crate.exists());
        assert!(dependency.exists());
        Ok(())
    }
}
