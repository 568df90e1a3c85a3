//! Inspects and strips executables.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, bail, ensure};

use super::release::VERSION;
use crate::{
    build::{Build, PRODUCT_BINARIES},
    setup, tools,
};

/// The libraries that a release may need. `docs/getting-started/installation.md` lists their
/// packages.
const SYSTEM_LIBRARIES: [&str; 5] = [
    "libc.so.6",
    "libm.so.6",
    "libgcc_s.so.1",
    "libstdc++.so.6",
    "libcrypto.so.3",
];
/// The newest symbol versions of these libraries in Red Hat Enterprise Linux 9, which is the oldest
/// supported system.
const NEWEST_SYMBOL_VERSIONS: [(&str, &[u32]); 5] = [
    ("GLIBC_", &[2, 34]),
    ("GLIBCXX_", &[3, 4, 29]),
    ("CXXABI_", &[1, 3, 13]),
    ("GCC_", &[7, 0, 0]),
    ("OPENSSL_", &[3, 0, 0]),
];
const SYSTEM_LOADERS: [&str; 2] = ["/lib64/ld-linux-x86-64.so.2", "/lib/ld-linux-aarch64.so.1"];
/// The environment variable that makes a binary with the `crash-injection` feature abort.
const CRASH_VARIABLE: &str = "PACSVAULT_CRASH_AT";

/// What an executable or a shared library needs in order to be loaded.
#[derive(Default)]
pub struct Linkage {
    pub loader: Option<String>,
    /// The file names of the shared libraries, without the loader.
    pub libraries: Vec<String>,
    /// The directories in `RPATH` and `RUNPATH`.
    pub search_path: Vec<PathBuf>,
    /// The symbol versions that the libraries must provide, such as `GLIBC_2.34`.
    symbol_versions: Vec<String>,
}

impl Linkage {
    pub fn read(path: &Path) -> anyhow::Result<Self> {
        let headers = tools::output(
            Command::new("readelf")
                .args(["--dynamic", "--program-headers", "--version-info", "--wide"])
                .arg(path)
                .env("LC_ALL", "C"),
        )?;
        Ok(Self::parse(&headers))
    }

    fn parse(headers: &str) -> Self {
        let mut linkage = Self::default();
        for (label, value) in headers.lines().filter_map(|line| line.split_once('[')) {
            let value = value.trim_end_matches(']');
            if let Some(loader) = value.strip_prefix("Requesting program interpreter: ") {
                linkage.loader = Some(loader.to_owned());
            } else if label.contains("(NEEDED)") && !value.starts_with("ld-linux") {
                linkage.libraries.push(value.to_owned());
            } else if label.contains("(RPATH)") || label.contains("(RUNPATH)") {
                linkage
                    .search_path
                    .extend(value.split(':').map(PathBuf::from));
            }
        }
        linkage.symbol_versions = headers
            .lines()
            .filter_map(|line| line.split_once("Name: ")?.1.split_once("  Flags:"))
            .map(|(version, _)| version.to_owned())
            .collect();
        linkage
    }

    fn check_system_only(&self) -> anyhow::Result<()> {
        for library in &self.libraries {
            ensure!(
                SYSTEM_LIBRARIES.contains(&library.as_str()),
                "it needs {library}"
            );
        }
        for version in &self.symbol_versions {
            ensure!(
                is_supported(version),
                "it needs {version}, which Red Hat Enterprise Linux 9 does not provide"
            );
        }
        if let Some(directory) = self.search_path.first() {
            bail!("it loads libraries from {}", directory.display());
        }
        if let Some(loader) = &self.loader {
            ensure!(
                SYSTEM_LOADERS.contains(&loader.as_str()),
                "it needs the loader {loader}"
            );
        }
        Ok(())
    }
}

fn is_supported(symbol_version: &str) -> bool {
    NEWEST_SYMBOL_VERSIONS.iter().any(|(prefix, newest)| {
        let numbers: Option<Vec<u32>> = symbol_version
            .strip_prefix(prefix)
            .and_then(|text| text.split('.').map(|part| part.parse().ok()).collect());
        numbers.is_some_and(|numbers| numbers.as_slice() <= *newest)
    })
}

/// Fails if a product binary depends on the build environment, contains crash injection or belongs
/// to another version.
pub fn check_distributable(bin_dir: &Path) -> anyhow::Result<()> {
    for name in PRODUCT_BINARIES {
        let path = bin_dir.join(name);
        Linkage::read(&path)?.check_system_only().with_context(|| {
            format!(
                "cannot package {}, which depends on the build environment (rebuild it with \
                 `cargo xtask dist` on Debian 12, without custom linker flags)",
                path.display()
            )
        })?;
        ensure!(
            !contains_crash_injection(&fs::read(&path)?),
            "cannot package {}, which contains {CRASH_VARIABLE}; rebuild it without the \
             `crash-injection` feature, which tests and examples also enable",
            path.display()
        );
        let version = tools::output(Command::new(&path).arg("--version"))?;
        ensure!(
            version.split_whitespace().any(|word| word == VERSION),
            "cannot package {} as version {VERSION}: it reports \"{}\"; rebuild it",
            path.display(),
            version.trim()
        );
    }
    Ok(())
}

fn contains_crash_injection(binary: &[u8]) -> bool {
    String::from_utf8_lossy(binary).contains(CRASH_VARIABLE)
}

/// Copies the product binaries without their symbol tables.
pub fn copy_stripped(bin_dir: &Path, destination: &Path) -> anyhow::Result<()> {
    fs::create_dir_all(destination)?;
    for name in PRODUCT_BINARIES {
        tools::output(
            Command::new("strip")
                .args(["--remove-section=.comment", "-o"])
                .arg(destination.join(name))
                .arg(bin_dir.join(name)),
        )?;
    }
    Ok(())
}

pub(super) fn build_release_binaries() -> anyhow::Result<()> {
    setup::run()?;
    Build::Distribution.build_product()?;
    check_distributable(&Build::Distribution.bin_dir())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crash_injection_is_detected() {
        let source = include_bytes!("../../../core/ports/src/crash.rs");
        assert!(contains_crash_injection(source));
        assert!(contains_crash_injection(b"\xf0PACSVAULT_CRASH_AT\xff"));
        assert!(!contains_crash_injection(b"\xf0PACSVAULT_CONFIG\xff"));
    }

    #[test]
    fn dependency_on_the_build_environment_is_rejected() {
        let portable = "  [Requesting program interpreter: /lib64/ld-linux-x86-64.so.2]\n\
                        0x01 (NEEDED) Shared library: [libc.so.6]\n\
                        0x01 (NEEDED) Shared library: [ld-linux-x86-64.so.2]\n\
                        0x0010:   Name: GLIBC_2.4  Flags: none  Version: 2\n\
                        0x0020:   Name: GLIBCXX_3.4.29  Flags: none  Version: 3\n";
        assert!(Linkage::parse(portable).check_system_only().is_ok());
        for line in [
            "0x01 (NEEDED) Shared library: [librocksdb.so.11]",
            "0x0030:   Name: GLIBCXX_3.4.30  Flags: none  Version: 4",
            "0x0030:   Name: GLIBC_ABI_DT_RELR  Flags: none  Version: 4",
            "0x1d (RUNPATH) Library runpath: [/home/alice/lib]",
            "0x0f (RPATH) Library rpath: [$ORIGIN]",
            "  [Requesting program interpreter: /opt/glibc/ld-linux-x86-64.so.2]",
        ] {
            let linkage = Linkage::parse(&format!("{portable}{line}"));
            assert!(linkage.check_system_only().is_err(), "{line}");
        }
    }
}
