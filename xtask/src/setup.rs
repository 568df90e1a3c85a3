//! Build dependencies other than Rust: a C++ compiler and libclang for RocksDB, CMake and Make for
//! CharLS, and OpenSSL for SQLCipher.

use std::{path::Path, process::Command};

use anyhow::{bail, ensure};

use crate::{debian, tools};

/// Returns the Debian packages of the build dependencies that are missing.
fn missing_packages() -> Vec<&'static str> {
    let mut packages = Vec::new();
    if !tools::on_path("c++") && !tools::on_path("g++") {
        packages.push("g++");
    }
    if !has_libclang() {
        packages.push("libclang-dev");
    }
    if !tools::on_path("cmake") {
        packages.push("cmake");
    }
    if !tools::on_path("make") {
        packages.push("make");
    }
    if std::env::var_os("OPENSSL_DIR").is_none()
        && !Path::new("/usr/include/openssl/crypto.h").exists()
    {
        packages.push("libssl-dev");
    }
    packages
}

/// Returns whether `name` is the file name of libclang, which generates the RocksDB bindings.
/// `libclang-cpp` is a different library that unrelated packages may install.
fn is_libclang(name: &str) -> bool {
    name.starts_with("libclang") && name.contains(".so") && !name.starts_with("libclang-cpp")
}

fn has_libclang() -> bool {
    if std::env::var_os("LIBCLANG_PATH").is_some() {
        return true;
    }
    let contains_libclang = |dir: &Path| {
        let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
        entries
            .map(|entry| entry.file_name().to_string_lossy().into_owned())
            .any(|name| is_libclang(&name))
    };
    let llvm = std::fs::read_dir("/usr/lib")
        .into_iter()
        .flatten()
        .flatten();
    let mut dirs: Vec<_> = llvm
        .map(|entry| entry.path())
        .filter(|path| path.to_string_lossy().contains("/llvm-"))
        .map(|path| path.join("lib"))
        .collect();
    dirs.extend(
        [
            "/usr/lib",
            "/usr/lib64",
            "/usr/lib/x86_64-linux-gnu",
            "/usr/lib/aarch64-linux-gnu",
        ]
        .map(Into::into),
    );
    dirs.iter().any(|dir| contains_libclang(dir))
}

fn is_root() -> bool {
    tools::output(Command::new("id").arg("-u")).is_ok_and(|id| id.trim() == "0")
}

/// Installs missing build dependencies when run as root. Otherwise fails with the command that
/// installs them.
pub fn run() -> anyhow::Result<()> {
    let packages = missing_packages();
    if packages.is_empty() {
        return Ok(());
    }
    let list = packages.join(" ");
    if !tools::on_path("apt-get") {
        bail!(
            "cannot build: install your distribution's equivalents of these Debian packages and \
             try again: {list}"
        );
    }
    if !is_root() {
        bail!(
            "cannot build: some packages are missing. Install them and try again:\n\n    sudo \
             apt-get update && sudo apt-get install --no-install-recommends {list}"
        );
    }
    debian::install(&packages)?;
    ensure!(
        missing_packages().is_empty(),
        "these packages are still missing after the installation: {}",
        missing_packages().join(" ")
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::is_libclang;

    #[test]
    fn libclang_cpp_is_not_mistaken_for_libclang() {
        assert!(
            [
                "libclang.so",
                "libclang.so.1",
                "libclang-14.so.1",
                "libclang-19.so.1"
            ]
            .into_iter()
            .all(is_libclang)
        );
        assert!(
            [
                "libclang-cpp.so.14",
                "libclang-cpp.so",
                "libclang.a",
                "libLLVM-14.so"
            ]
            .into_iter()
            .all(|name| !is_libclang(name))
        );
    }
}
