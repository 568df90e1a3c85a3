//! Obtains Debian packages without affecting the services on this machine.
//!
//! Test tools include servers such as Orthanc, rsyslog and OpenSSH. Installing them would enable
//! and start those servers, so [`unpack`] only extracts their files into a private directory. It
//! runs no maintainer scripts, does not change the package database and does not need root. Only
//! compilers and headers are installed with [`install`].

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, ensure};

use crate::{cache, tools};

/// The file name prefix of the C library package. That package is never unpacked, because a newer C
/// library does not work with the system's dynamic loader.
const C_LIBRARY_PREFIX: &str = "libc6_";

/// Downloads `packages` and those of their dependencies that this machine lacks, and extracts them
/// into `prefix`.
pub fn unpack(packages: &[&str], prefix: &Path) -> anyhow::Result<()> {
    ensure!(
        tools::on_path("apt-get"),
        "apt-get is not available to download {}",
        packages.join(", ")
    );
    update_private_lists()?;
    let archives = prefix.join("archives");
    fs::create_dir_all(archives.join("partial"))?;
    let download = || {
        let mut command = private_apt_get();
        command
            .arg("-o")
            .arg(format!("Dir::Cache::Archives={}", archives.display()));
        command.args([
            "install",
            "--download-only",
            "--reinstall",
            "--yes",
            "--no-install-recommends",
        ]);
        command.args(packages);
        command
    };
    let plan = tools::output(download().arg("--simulate"))?;
    eprintln!(
        "Unpacking Debian packages into {}: {}",
        prefix.display(),
        planned_packages(&plan).join(" ")
    );
    tools::output(&mut download())?;
    for archive in tools::find_files(&archives, "deb")? {
        if !archive
            .file_name()
            .unwrap_or_default()
            .to_string_lossy()
            .starts_with(C_LIBRARY_PREFIX)
        {
            tools::output(
                Command::new("dpkg-deb")
                    .arg("--extract")
                    .arg(&archive)
                    .arg(prefix),
            )?;
        }
    }
    fs::remove_dir_all(&archives).with_context(|| format!("cannot remove {}", archives.display()))
}

/// Downloads `packages` and all their dependencies into `dir`, regardless of what this machine has
/// installed. Returns the paths of the archives.
pub fn download_with_all_dependencies(
    packages: &[&str],
    dir: &Path,
) -> anyhow::Result<Vec<PathBuf>> {
    update_private_lists()?;
    fs::create_dir_all(dir.join("partial"))?;
    tools::output(
        private_apt_get()
            .args(["-o", "Dir::State::Status=/dev/null", "-o"])
            .arg(format!("Dir::Cache::Archives={}", dir.display()))
            .args([
                "install",
                "--download-only",
                "--yes",
                "--no-install-recommends",
            ])
            .args(packages),
    )?;
    tools::find_files(dir, "deb")
}

/// Installs build dependencies system-wide, after listing every package that this adds or upgrades.
/// Requires root.
pub fn install(packages: &[&str]) -> anyhow::Result<()> {
    tools::output(apt_get().arg("update"))?;
    let install = || {
        let mut command = apt_get();
        command
            .args(["install", "--yes", "--no-install-recommends", "--no-remove"])
            .args(packages);
        command.env("DEBIAN_FRONTEND", "noninteractive");
        command
    };
    let plan = tools::output(install().arg("--simulate"))?;
    // An upgraded library may restart the services that use it. Containers have no service manager
    // that could do so.
    let upgrades_a_package = plan.lines().any(|line| {
        line.starts_with("Inst ")
            && line
                .split(' ')
                .nth(2)
                .is_some_and(|word| word.starts_with('['))
    });
    ensure!(
        !(upgrades_a_package && Path::new("/run/systemd/system").exists()),
        "installing the build dependencies would upgrade installed packages, which may restart \
         services. Install them yourself and try again:\n\n    apt-get install \
         --no-install-recommends {}",
        packages.join(" ")
    );
    eprintln!(
        "Installing Debian packages that the build needs: {}",
        planned_packages(&plan).join(" ")
    );
    tools::output(&mut install())?;
    Ok(())
}

/// Returns an `apt-get` command without the system's hooks, some of which start services such as
/// PackageKit.
fn apt_get() -> Command {
    let mut command = Command::new("apt-get");
    command
        .arg("--config-file")
        .arg(tools::root().join("xtask/apt.conf"));
    command
}

/// Returns an `apt-get` command that keeps its package lists in the per-user cache.
fn private_apt_get() -> Command {
    let state = cache::root().join("apt");
    let mut command = apt_get();
    command.arg("-o").arg(format!(
        "Dir::State::Lists={}",
        state.join("lists").display()
    ));
    command
        .arg("-o")
        .arg(format!("Dir::Cache={}", state.display()));
    command.args(["-o", "Debug::NoLocking=true"]);
    command
}

/// Refreshes the private package lists once per process.
fn update_private_lists() -> anyhow::Result<()> {
    static RESULT: std::sync::OnceLock<Result<(), String>> = std::sync::OnceLock::new();
    let update = || {
        fs::create_dir_all(cache::root().join("apt/lists/partial"))?;
        tools::output(private_apt_get().arg("update")).map(drop)
    };
    RESULT
        .get_or_init(|| update().map_err(|error| format!("{error:#}")))
        .clone()
        .map_err(anyhow::Error::msg)
}

/// Extracts the package names from the output of `apt-get install --simulate`.
fn planned_packages(plan: &str) -> Vec<&str> {
    plan.lines()
        .filter_map(|line| line.strip_prefix("Inst ")?.split(' ').next())
        .collect()
}
