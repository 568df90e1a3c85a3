//! Builds the Debian package from the files of the tarball and from `deploy/debian`.

use std::{fs, path::Path, process::Command};

use anyhow::Context;

use super::{
    files::{self, Compression},
    prefix::{DOC_DIR, UNIT_DIR, ZSH_COMPLETION_DIR},
    release::{VERSION, architecture},
};
use crate::{build::PRODUCT_BINARIES, tools};

const MAINTAINER_SCRIPTS: [&str; 3] = ["postinst", "prerm", "postrm"];

/// Writes the package to the directory `out`.
pub fn build(
    prefix: &Path,
    staging: &Path,
    out: &Path,
    compression: Compression,
) -> anyhow::Result<()> {
    // The programs of dpkg-dev expect the layout of a source package.
    let debian = staging.join("debian");
    let root = debian.join("tmp");
    files::copy(&tools::root().join("deploy/debian"), &debian)?;
    write_changelog(&debian)?;
    files::copy(prefix, &root.join("usr"))?;
    apply_debian_policy(&root.join("usr"), &debian)?;
    files::copy(
        &debian.join("lintian-overrides"),
        &root.join("usr/share/lintian/overrides/pacsvault"),
    )?;

    let checksums = tools::output(
        Command::new("md5sum")
            .args(files::list(&root)?)
            .current_dir(&root),
    )?;
    files::write(&root.join("DEBIAN/md5sums"), checksums)?;
    for script in MAINTAINER_SCRIPTS {
        files::copy(&debian.join(script), &root.join("DEBIAN").join(script))?;
    }
    let binaries = PRODUCT_BINARIES.map(|name| root.join("usr/bin").join(name));
    tools::output(
        Command::new("dpkg-shlibdeps")
            .args(binaries)
            .current_dir(staging),
    )?;
    tools::output(Command::new("dpkg-gencontrol").current_dir(staging))?;
    tools::output(
        Command::new("chmod")
            .args(["--recursive", files::PERMISSIONS])
            .arg(&root),
    )?;

    let compressor = match compression {
        Compression::Fast => ["-Zgzip", "-z1"],
        Compression::Default => ["-Zxz", "-z6"],
    };
    tools::output(
        Command::new("dpkg-deb")
            .args(compressor)
            .args(["--root-owner-group", "--build"])
            .arg(&root)
            .arg(out.join(format!("pacsvault_{VERSION}_{}.deb", architecture()?)))
            .env("SOURCE_DATE_EPOCH", files::source_date_epoch()?),
    )?;
    Ok(())
}

/// Writes the changelog, from which `dpkg-gencontrol` takes the version of the package.
fn write_changelog(debian: &Path) -> anyhow::Result<()> {
    let control = fs::read_to_string(debian.join("control"))?;
    let maintainer = control
        .lines()
        .find_map(|line| line.strip_prefix("Maintainer: "))
        .context("deploy/debian/control has no Maintainer field")?;
    // A tilde makes a release candidate sort before its release.
    let version = VERSION.replace('-', "~");
    let date = files::source_date("--rfc-email")?;
    let changelog = format!(
        "pacsvault ({version}) stable; urgency=medium\n\n  \
         * See /usr/{DOC_DIR}/CHANGELOG.md.\n\n \
         -- {maintainer}  {date}\n"
    );
    files::write(&debian.join("changelog"), changelog)
}

/// Moves, compresses and adds files as the Debian Policy Manual requires.
fn apply_debian_policy(usr: &Path, debian: &Path) -> anyhow::Result<()> {
    let units = usr.join(UNIT_DIR);
    for name in files::list(&units)? {
        let path = units.join(name);
        let unit = fs::read_to_string(&path)?;
        files::write(&path, unit.replace("/usr/local/", "/usr/"))?;
    }
    fs::rename(
        usr.join(ZSH_COMPLETION_DIR),
        usr.join("share/zsh/vendor-completions"),
    )?;

    let documentation = usr.join(DOC_DIR);
    // The copyright file refers to the system's copy of the license.
    fs::remove_file(documentation.join("LICENSE"))?;
    for name in ["copyright", "changelog"] {
        files::copy(&debian.join(name), &documentation.join(name))?;
    }
    tools::output(
        Command::new("gzip")
            .args(["--best", "--no-name", "--recursive"])
            .arg(usr.join("share/man"))
            .arg(documentation.join("changelog")),
    )?;
    Ok(())
}
