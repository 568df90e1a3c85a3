//! `cargo xtask dist`: builds the release artifacts, and tests them in clean Debian systems.
//!
//! # Invariants
//!
//! - All artifacts contain the same binaries, and those need only the run-time libraries of
//!   Debian 12 or Red Hat Enterprise Linux 9.
//! - No artifact contains crash injection.
//! - `SHA256SUMS` is written last, so its presence shows that the set of artifacts is complete.

mod deb;
mod elf;
mod files;
pub mod image;
mod man;
mod oci;
mod prefix;
mod release;
mod runtime_packages;
mod third_party;

use std::{fs, path::Path};

use clap::Args;

use self::{
    elf::build_release_binaries,
    files::Compression,
    release::{VERSION, architecture},
    third_party::{Crates, NOTICES_FILE},
};
use crate::{build::Build, cache, prerequisites, tools};

#[derive(Args)]
pub struct Options {
    /// Then install each artifact in a clean Debian system, and store and retrieve a study
    /// (requires root)
    #[arg(long)]
    test: bool,
    /// Use the fastest compression level, which makes the artifacts larger
    #[arg(long)]
    fast: bool,
}

/// Replaces the contents of `target/dist` with the artifacts of the current checkout.
pub fn run(options: &Options) -> anyhow::Result<()> {
    // Report a missing tool before the long build.
    prerequisites::DPKG_DEV.provide()?;
    prerequisites::HELM.provide()?;
    if options.test {
        prerequisites::NAMESPACES.provide()?;
        prerequisites::DEBOOTSTRAP.provide()?;
    }
    build_release_binaries()?;
    let compression = if options.fast {
        Compression::Fast
    } else {
        Compression::Default
    };
    let out = tools::target_dir().join("dist");
    let staging = tools::target_dir().join("dist-staging");
    files::recreate_dir(&out)?;
    files::recreate_dir(&staging)?;
    write_artifacts(&staging, &out, compression)?;
    fs::remove_dir_all(&staging)?;
    write_checksums(&out)?;
    println!("The artifacts are in {}", out.display());
    if options.test {
        tools::run(
            tools::command(tools::root().join("tests/dist/run"))
                .arg(&out)
                .arg(cache::root().join("debian-roots"))
                .arg(tools::target_dir().join("dist-test")),
        )?;
    }
    Ok(())
}

fn write_artifacts(staging: &Path, out: &Path, compression: Compression) -> anyhow::Result<()> {
    let crates = Crates::load()?;
    files::write(&out.join(NOTICES_FILE), crates.notices())?;
    files::write(
        &out.join(format!("pacsvault-{VERSION}.cdx.json")),
        crates.bill_of_materials(Vec::new()),
    )?;

    let name = format!("pacsvault-{VERSION}-linux-{}", architecture()?);
    let prefix = staging.join(&name);
    prefix::write(&prefix, &Build::Distribution.bin_dir(), &crates)?;
    let tarball = out.join(format!("{name}.tar"));
    files::archive(staging, &[&name], &tarball)?;
    files::gzip(&tarball, compression)?;

    deb::build(&prefix, &staging.join("deb"), out, compression)?;
    image::build_release(&crates, VERSION, out, compression)?;
    tools::output(
        tools::command("helm")
            .args(["package", "--version", VERSION, "--app-version", VERSION])
            .arg("--destination")
            .arg(out)
            .arg(tools::root().join("deploy/helm/pacsvault")),
    )?;
    files::copy(
        &tools::root().join("deploy/compose/compose.yaml"),
        &out.join("compose.yaml"),
    )
}

fn write_checksums(out: &Path) -> anyhow::Result<()> {
    let mut checksums = String::new();
    for name in files::list(out)? {
        let path = out.join(&name);
        checksums += &format!("{}  {}\n", files::sha256(&path)?, name.display());
        let size_kib = fs::metadata(&path)?.len().div_ceil(1024);
        println!("{size_kib:>8} KiB  {}", name.display());
    }
    files::write(&out.join("SHA256SUMS"), checksums)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compose_file_uses_the_current_image() {
        let compose_file = include_str!("../../../deploy/compose/compose.yaml");
        assert!(compose_file.contains(&tools::image_name()));
    }
}
