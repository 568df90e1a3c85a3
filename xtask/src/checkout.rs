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
        let Ok(packages) = fs::read_dir(profile?.path().join("build")) else {
            continue;
        };
        for package in packages {
            let package = package?;
            let name = package.file_name();
            if name == "xtask" || name.to_string_lossy().starts_with("pacsvault-") {
                fs::remove_dir_all(package.path())?;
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
        let own_crate = target.path().join("debug/build/pacsvault-model/0123");
        let dependency = target.path().join("debug/build/tokio/0123");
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
