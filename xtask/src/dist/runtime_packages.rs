//! Selects the files that an image needs from Debian packages, and records their origin.
//!
//! The files come from downloaded packages and not from the build machine, so a release has the
//! current security updates and no local changes, such as additional CA certificates.

use std::{
    collections::{BTreeMap, BTreeSet},
    env, fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::Context;
use serde_json::{Value, json};

use super::{elf::Linkage, files};
use crate::{debian, tools};

/// The packages from which images take files. Their dependencies are also available.
pub const PACKAGES: [&str; 6] = [
    "base-files",
    "ca-certificates",
    "dcmtk",
    "libssl3",
    "libstdc++6",
    "openssh-client",
];

/// Extracts each of [`PACKAGES`] and their dependencies into its own subdirectory of `dir`.
pub fn download(dir: &Path) -> anyhow::Result<()> {
    let archives = dir.join("archives");
    for archive in debian::download_with_all_dependencies(&PACKAGES, &archives)? {
        let name = tools::output(
            Command::new("dpkg-deb")
                .arg("--field")
                .arg(&archive)
                .arg("Package"),
        )?;
        tools::output(
            Command::new("dpkg-deb")
                .arg("--raw-extract")
                .arg(&archive)
                .arg(dir.join(name.trim())),
        )?;
    }
    Ok(fs::remove_dir_all(archives)?)
}

/// A root file system to which files from packages are added.
pub struct RootBuilder {
    root: PathBuf,
    packages_dir: PathBuf,
    /// The package that contains each path.
    owners: BTreeMap<PathBuf, String>,
    used_packages: BTreeSet<String>,
}

impl RootBuilder {
    /// `packages_dir` must have been filled by [`download`].
    pub fn new(root: &Path, packages_dir: &Path) -> anyhow::Result<Self> {
        let mut owners = BTreeMap::new();
        for path in files::list(packages_dir)? {
            let mut components = path.iter();
            let package = components.next().unwrap_or_default().display().to_string();
            owners.insert(components.collect(), package);
        }
        Ok(Self {
            root: root.to_owned(),
            packages_dir: packages_dir.to_owned(),
            owners,
            used_packages: BTreeSet::new(),
        })
    }

    /// Returns the relative paths of all available files that satisfy `predicate`.
    pub fn find(&self, predicate: impl Fn(&Path) -> bool) -> Vec<PathBuf> {
        self.owners
            .keys()
            .filter(|path| predicate(path))
            .cloned()
            .collect()
    }

    /// Returns the location of a packaged file, and records that the image uses its package.
    pub fn use_file(&mut self, path: &Path) -> anyhow::Result<PathBuf> {
        let package = self.owners.get(path).with_context(|| {
            format!(
                "cannot add /{} to the image: no package contains it",
                path.display()
            )
        })?;
        self.used_packages.insert(package.clone());
        Ok(self.packages_dir.join(package).join(path))
    }

    pub fn add_file(&mut self, path: &Path) -> anyhow::Result<()> {
        files::copy(&self.use_file(path)?, &self.root.join(path))
    }

    /// Adds the loader and all libraries of `programs`. Libraries in a program's own search path,
    /// which only development builds have, take precedence over packaged ones.
    pub fn add_libraries(&mut self, programs: &[PathBuf]) -> anyhow::Result<()> {
        let mut pending = Vec::new();
        let mut search_path = Vec::new();
        for program in programs {
            let linkage = Linkage::read(program)?;
            pending.extend(linkage.libraries);
            search_path.extend(linkage.search_path);
            if let Some(loader) = linkage.loader {
                let source = self.use_library(loader.rsplit('/').next().unwrap_or_default())?;
                files::copy(&source, &self.root.join(loader.trim_start_matches('/')))?;
            }
        }
        while let Some(name) = pending.pop() {
            let destination = self.root.join("usr").join(library_dir()).join(&name);
            if destination.exists() {
                continue;
            }
            let mut candidates = search_path.iter().map(|directory| directory.join(&name));
            let source = match candidates.find(|path| path.exists()) {
                Some(path) => path,
                None => self.use_library(&name)?,
            };
            files::copy(&source, &destination)?;
            pending.extend(Linkage::read(&source)?.libraries);
        }
        Ok(())
    }

    /// Adds the copyright file and the package record of each package used so far, and returns their
    /// CycloneDX components. The records are where vulnerability scanners look in distroless images.
    pub fn add_package_records(&self) -> anyhow::Result<Vec<Value>> {
        let mut components = Vec::new();
        for name in &self.used_packages {
            let control = fs::read_to_string(self.packages_dir.join(name).join("DEBIAN/control"))?;
            files::write(
                &self.root.join("var/lib/dpkg/status.d").join(name),
                &control,
            )?;
            files::copy(
                &self.copyright_file(name),
                &self.root.join(format!("usr/share/doc/{name}/copyright")),
            )?;
            let version = control
                .lines()
                .find_map(|line| line.strip_prefix("Version: "))
                .with_context(|| format!("the package {name} has no version"))?;
            components.push(json!({
                "type": "library",
                "name": name,
                "version": version,
                "purl": format!("pkg:deb/debian/{name}@{version}").replace('+', "%2B"),
            }));
        }
        Ok(components)
    }

    fn copyright_file(&self, package: &str) -> PathBuf {
        let doc_dir = |package: &Path| {
            self.packages_dir
                .join(package)
                .join("usr/share/doc")
                .join(package)
        };
        // The directory can be a link to that of another package from the same source.
        let owner = fs::read_link(doc_dir(package.as_ref())).unwrap_or_else(|_| package.into());
        doc_dir(&owner).join("copyright")
    }

    fn use_library(&mut self, name: &str) -> anyhow::Result<PathBuf> {
        let path = library_dir().join(name);
        self.use_file(&path)
            .or_else(|_| self.use_file(&Path::new("usr").join(&path)))
    }
}

fn library_dir() -> PathBuf {
    format!("lib/{}-linux-gnu", env::consts::ARCH).into()
}
