//! Assembles the files that are installed under `/usr/local` from the tarball, and under `/usr`
//! from the Debian package.

use std::{path::Path, process::Command};

use super::{elf, files, man, third_party::Crates};
use crate::tools;

pub const DOC_DIR: &str = "share/doc/pacsvault";
pub const UNIT_DIR: &str = "lib/systemd/system";
pub const ZSH_COMPLETION_DIR: &str = "share/zsh/site-functions";

/// Paths in the checkout, and where they are installed.
const DOCUMENTATION: [(&str, &str); 3] = [
    ("docs", DOC_DIR),
    ("CHANGELOG.md", "share/doc/pacsvault/CHANGELOG.md"),
    ("deploy/observability", "share/pacsvault/observability"),
];
/// The programs whose help text becomes their man page, and their summaries.
const HELP_PAGES: [(&str, &str); 3] = [
    ("pacsvault-node", "storage and metadata server of pacsvault"),
    (
        "pacsvault-gateway",
        "DICOM, DICOMweb, HL7 and S3 server of pacsvault",
    ),
    (
        "pacsvault-workload",
        "test a pacsvault cluster with a hospital workload",
    ),
];

pub fn write(prefix: &Path, bin_dir: &Path, crates: &Crates) -> anyhow::Result<()> {
    elf::copy_stripped(bin_dir, &prefix.join("bin"))?;
    for (source, destination) in DOCUMENTATION {
        files::copy(&tools::root().join(source), &prefix.join(destination))?;
    }
    crates.write_documents(&prefix.join(DOC_DIR), Vec::new())?;
    copy_systemd_files(prefix)?;
    write_man_pages(&prefix.join("share/man/man1"), bin_dir)?;
    for (shell, directory, name) in [
        ("bash", "share/bash-completion/completions", "pacsvault"),
        ("fish", "share/fish/vendor_completions.d", "pacsvault.fish"),
        ("zsh", ZSH_COMPLETION_DIR, "_pacsvault"),
    ] {
        let script = tools::output(cli(bin_dir).args(["tools", "completion", shell]))?;
        files::write(&prefix.join(directory).join(name), script)?;
    }
    Ok(())
}

fn copy_systemd_files(prefix: &Path) -> anyhow::Result<()> {
    let source = tools::root().join("deploy/systemd");
    for name in files::list(&source)? {
        let destination = match name.extension().and_then(|extension| extension.to_str()) {
            Some("sysusers") => prefix.join("lib/sysusers.d/pacsvault.conf"),
            Some("tmpfiles") => prefix.join("lib/tmpfiles.d/pacsvault.conf"),
            _ => prefix.join(UNIT_DIR).join(&name),
        };
        files::copy(&source.join(name), &destination)?;
    }
    Ok(())
}

fn write_man_pages(dir: &Path, bin_dir: &Path) -> anyhow::Result<()> {
    for (name, summary) in HELP_PAGES {
        let page = man::help_page(bin_dir, name, summary)?;
        files::write(&dir.join(format!("{name}.1")), page)?;
    }
    tools::output(cli(bin_dir).args(["tools", "man", "--out"]).arg(dir))?;
    Ok(())
}

fn cli(bin_dir: &Path) -> Command {
    let mut command = Command::new(bin_dir.join("pacsvault"));
    command.env_clear();
    command
}
