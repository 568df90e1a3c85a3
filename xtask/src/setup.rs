//! What building needs besides a Rust toolchain: a C++ compiler and libclang for RocksDB, CMake for CharLS, and OpenSSL for SQLCipher.

use std::{path::Path, process::Command};

use anyhow::bail;

use crate::tools;

/// What is missing, as Debian packages.
fn missing() -> Vec<&'static str> {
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
    if std::env::var_os("OPENSSL_DIR").is_none() && !Path::new("/usr/include/openssl/crypto.h").exists() {
        packages.push("libssl-dev");
    }
    packages
}

/// Whether a file of this name is the C library that RocksDB's bindings are made with. `libclang-cpp` is another one, which
/// packages bring along that need neither.
fn is_libclang(name: &str) -> bool {
    name.starts_with("libclang") && name.contains(".so") && !name.starts_with("libclang-cpp")
}

fn has_libclang() -> bool {
    if std::env::var_os("LIBCLANG_PATH").is_some() {
        return true;
    }
    let holds = |dir: &Path| {
        let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
        entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).any(|name| is_libclang(&name))
    };
    let llvm = std::fs::read_dir("/usr/lib").into_iter().flatten().flatten();
    let mut dirs: Vec<_> = llvm
        .map(|entry| entry.path())
        .filter(|path| path.to_string_lossy().contains("/llvm-"))
        .map(|path| path.join("lib"))
        .collect();
    dirs.extend(["/usr/lib", "/usr/lib64", "/usr/lib/x86_64-linux-gnu", "/usr/lib/aarch64-linux-gnu"].map(Into::into));
    dirs.iter().any(|dir| holds(dir))
}

/// A program of others that ours is tried with, and its Debian packages.
pub struct Tool(&'static str, &'static [&'static str]);

/// Sends, finds and fetches as scanners and workstations do.
pub const DCMTK: Tool = Tool("storescu", &["dcmtk"]);
/// A PACS.
pub const ORTHANC: Tool = Tool("Orthanc", &["orthanc"]);
/// Receives the audit log.
pub const RSYSLOG: Tool = Tool("rsyslogd", &["rsyslog", "rsyslog-gnutls"]);
/// Reads backups without us.
pub const RESTIC: Tool = Tool("restic", &["restic"]);
/// Keeps a backup behind SFTP.
pub const OPENSSH: Tool = Tool("sshd", &["openssh-server", "openssh-client"]);
/// Copies buckets, as docs/from-minio.md says.
pub const RCLONE: Tool = Tool("rclone", &["rclone"]);
/// Picks from JSON in the commands of documents.
pub const JQ: Tool = Tool("jq", &["jq"]);
/// Gives a process a wrong clock.
pub const FAKETIME: Tool = Tool("faketime", &["faketime"]);
/// A browser.
pub const CHROMIUM: Tool = Tool("chromium", &["chromium", "fonts-dejavu-core"]);

impl Tool {
    /// Installs it if it is missing. Where that cannot be, whoever needs it says what was left out.
    pub fn provide(&self) {
        let Self(program, packages) = *self;
        if tools::on_path(program) || !tools::on_path("apt-get") || !is_root() {
            return;
        }
        if let Err(error) = install(packages) {
            eprintln!("note: {program} cannot be installed: {error:#}");
        }
        // Debian starts the servers that it installs. Most packages have none, and containers have no systemd.
        let _ = Command::new("systemctl").args(["disable", "--now", packages[0]]).output();
    }
}

fn is_root() -> bool {
    tools::output(Command::new("id").arg("-u")).is_ok_and(|id| id.trim() == "0")
}

fn install(packages: &[&str]) -> anyhow::Result<()> {
    eprintln!("installing {}", packages.join(", "));
    tools::run(Command::new("apt-get").args(["update", "-q"]))?;
    let mut command = Command::new("apt-get");
    command.args(["install", "-y", "-q", "--no-install-recommends"]).args(packages);
    tools::run(command.env("DEBIAN_FRONTEND", "noninteractive"))
}

/// Installs what is missing as root; otherwise says what to run.
pub fn run() -> anyhow::Result<()> {
    let packages = missing();
    if packages.is_empty() {
        return Ok(());
    }
    let line = format!("apt-get update && apt-get install -y --no-install-recommends {}", packages.join(" "));
    if !tools::on_path("apt-get") {
        bail!(
            "this machine lacks what the Debian packages {} hold: install the like, then try again",
            packages.join(" and ")
        );
    }
    if !is_root() {
        bail!("building needs {}; run\n\n    sudo sh -c '{line}'\n\nand try again", packages.join(" and "));
    }
    install(&packages)?;
    if missing().is_empty() { Ok(()) } else { bail!("still missing after the installation: {}", missing().join(", ")) }
}

#[cfg(test)]
mod tests {
    use super::is_libclang;

    #[test]
    fn the_cpp_library_does_not_stand_in_for_libclang() {
        assert!(["libclang.so", "libclang.so.1", "libclang-14.so.1", "libclang-19.so.1"].into_iter().all(is_libclang));
        assert!(
            ["libclang-cpp.so.14", "libclang-cpp.so", "libclang.a", "libLLVM-14.so"]
                .into_iter()
                .all(|name| !is_libclang(name))
        );
    }
}
