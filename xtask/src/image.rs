//! Builds the container image, which contains the binaries and their shared libraries and has no
//! base image.
//!
//! # Invariants
//!
//! - The same binaries and the same build tool produce a byte-identical image.
//! - Only the `Dockerfile` defines how the image starts. Only this module defines which files the
//!   image contains, regardless of the build tool.

use std::{
    collections::{BTreeMap, BTreeSet},
    env, fs,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, bail};
use clap::Args;
use serde_json::{Value, json};

use crate::{
    build::{Build, PRODUCT_BINARIES},
    image_test, prerequisites, tools,
};

/// The content of `/etc/nsswitch.conf`. Without it, the C library uses only DNS, even for
/// `localhost`.
const NSSWITCH_CONF: &str = "hosts: files dns\n";
/// The additional programs in the backup image: an independent DICOM parser for restore tests, and
/// the client for SFTP.
const BACKUP_PROGRAMS: [&str; 2] = ["/usr/bin/dcmdump", "/usr/bin/ssh"];
/// The CA certificates with which the backup image verifies S3 servers.
const CA_BUNDLE: &str = "/etc/ssl/certs/ca-certificates.crt";
/// The path and content of each additional configuration file in the backup image. `ssh` requires a
/// passwd entry for its user. The SSH private key and the server's host key are in the Secret that
/// `deploy/kubernetes/backup` mounts.
const BACKUP_CONFIG_FILES: [(&str, &str); 2] = [
    (
        "etc/passwd",
        "backup:x:65532:65532::/scratch:/nonexistent\n",
    ),
    (
        "etc/ssh/ssh_config",
        "IdentityFile /repository/ssh-key\nGlobalKnownHostsFile /repository/known-hosts\n",
    ),
];
/// The path of the software bill of materials (SBOM) within the image.
const SBOM_PATH: &str = "usr/share/doc/pacsvault/sbom.cdx.json";

#[derive(Args)]
pub struct Options {
    /// Write the image's files to this new directory instead of building the image (used by the
    /// `Dockerfile`)
    #[arg(long, value_name = "DIR")]
    files: Option<PathBuf>,
    /// Test the image: start three sites, disconnect one, and read all data back
    #[arg(long)]
    test: bool,
    /// Build the backup image, which adds dcmdump and ssh
    #[arg(long, conflicts_with = "test")]
    backup: bool,
}

/// Builds the image and saves it as a tar archive, or only writes its files if `--files` is given.
pub fn run(options: &Options) -> anyhow::Result<()> {
    if let Some(files) = &options.files {
        return write_image_files(files, options);
    }
    let engine = ["podman", "buildah"]
        .into_iter()
        .find(|engine| tools::on_path(engine));
    let Some(engine) = engine else {
        let reason =
            "neither podman nor buildah is installed; run `apt-get install podman iptables`";
        if options.test {
            return prerequisites::skip("the image test", reason);
        }
        bail!("{reason}");
    };
    Build::Distribution.build_product()?;
    let (name, suffix) = if options.backup {
        (tools::backup_image_name(), "-backup")
    } else {
        (tools::image_name(), "")
    };
    let dir = tools::target_dir().join(format!("image{suffix}"));
    if dir.exists() {
        fs::remove_dir_all(&dir)?;
    }
    fs::create_dir_all(&dir)?;
    write_image_files(&dir.join("files"), options)?;
    let commit_time = tools::output(
        Command::new("git")
            .args(["log", "-1", "--format=%ct"])
            .current_dir(tools::root()),
    );
    let mut build = Command::new(engine);
    build.args([
        "build",
        "--quiet",
        "--tag",
        &*name,
        "--timestamp",
        commit_time.as_deref().unwrap_or("0").trim(),
    ]);
    build
        .arg("--build-context")
        .arg(format!("files={}", dir.display()));
    // The `files` context supplies all content, so use an empty main build context, which is faster
    // to send.
    let empty_context = dir.join("nothing");
    fs::create_dir(&empty_context)?;
    tools::run(
        build
            .arg("--file")
            .arg(tools::root().join("Dockerfile"))
            .arg(empty_context),
    )?;
    let archive = dir.join(format!(
        "pacsvault{suffix}-{}.tar",
        env!("CARGO_PKG_VERSION")
    ));
    if engine == "podman" {
        tools::run(
            Command::new(engine)
                .args(["save", "--quiet", "--output"])
                .arg(&archive)
                .arg(&name),
        )?;
    } else {
        let destination = format!("docker-archive:{}:{name}", archive.display());
        tools::run(Command::new(engine).args(["push", "--quiet", &*name, &*destination]))?;
    }
    let megabytes = fs::metadata(&archive)?.len() / 1_000_000;
    println!(
        "Built {name} ({megabytes} MB) and saved it to {}",
        archive.display()
    );
    if options.test {
        image_test::run()
    } else {
        Ok(())
    }
}

/// Creates the directory `destination` and writes all files of the image into it.
fn write_image_files(destination: &Path, options: &Options) -> anyhow::Result<()> {
    let mut files = BTreeMap::new();
    let mut config_files = vec![("etc/nsswitch.conf", NSSWITCH_CONF)];
    let mut programs =
        Vec::from(PRODUCT_BINARIES.map(|program| Build::Distribution.bin_dir().join(program)));
    if options.backup {
        programs.extend(BACKUP_PROGRAMS.map(PathBuf::from));
        files.extend(
            backup_data_files()?
                .into_iter()
                .map(|path| (path.clone(), path)),
        );
        config_files.extend(BACKUP_CONFIG_FILES);
    }
    for source in programs {
        let ldd_output = tools::output(Command::new("ldd").arg(&source))?;
        anyhow::ensure!(
            !ldd_output.contains("librocksdb"),
            "cannot package {}: it was linked with a prebuilt RocksDB. Rebuild it without \
             ROCKSDB_LIB_DIR",
            source.display()
        );
        // `ldd` prints "libm.so.6 => /lib/…/libm.so.6 (0x…)" for a library, and only the path for
        // the loader. The vDSO, which the kernel provides, has no path.
        let library_paths = ldd_output
            .lines()
            .flat_map(str::split_whitespace)
            .filter(|word| word.starts_with('/'));
        files.extend(library_paths.map(|library| (PathBuf::from(library), PathBuf::from(library))));
        files.insert(
            Path::new("/usr/local/bin").join(
                source
                    .file_name()
                    .context("the program path has no file name")?,
            ),
            source,
        );
    }
    fs::create_dir(destination)
        .with_context(|| format!("cannot create {}", destination.display()))?;
    for (image_path, source) in &files {
        let path = destination.join(image_path.strip_prefix("/")?);
        fs::create_dir_all(path.parent().unwrap_or(destination))?;
        fs::copy(source, &path).with_context(|| format!("cannot copy {}", source.display()))?;
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755))?;
    }
    let libraries = files
        .into_values()
        .filter(|source| !source.starts_with(Build::Distribution.bin_dir()));
    let sbom = serde_json::to_string_pretty(&bill_of_materials(libraries)?)?;
    for (name, text) in config_files.into_iter().chain([(SBOM_PATH, sbom.as_str())]) {
        let path = destination.join(name);
        fs::create_dir_all(path.parent().unwrap_or(destination))?;
        fs::write(path, text)?;
    }
    Ok(())
}

/// Returns the data files that the backup image needs: DCMTK's dictionaries and the CA
/// certificates.
fn backup_data_files() -> anyhow::Result<Vec<PathBuf>> {
    let mut files = vec![PathBuf::from(CA_BUNDLE)];
    if BACKUP_PROGRAMS
        .iter()
        .chain([&CA_BUNDLE])
        .any(|path| !Path::new(path).exists())
    {
        bail!(
            "cannot build the backup image: packages are missing; run `apt-get install dcmtk \
             openssh-client ca-certificates`"
        );
    }
    for entry in fs::read_dir("/usr/share")? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().contains("dcmtk") {
            files.extend(tools::find_files(&entry.path(), "dic")?);
        }
    }
    Ok(files)
}

/// Returns a CycloneDX document that lists the image's Rust crates and the Debian packages that
/// provide `libraries`.
fn bill_of_materials(libraries: impl Iterator<Item = PathBuf>) -> anyhow::Result<Value> {
    let mut command = tools::cargo_command();
    command.args([
        "metadata",
        "--locked",
        "--format-version",
        "1",
        "--filter-platform",
        "x86_64-unknown-linux-gnu",
    ]);
    let mut components = crate_components(&serde_json::from_str(&tools::output(&mut command)?)?)?;
    let packages: BTreeSet<String> = libraries
        .filter_map(|library| debian_package(&library))
        .collect();
    for package in packages {
        let fields = tools::output(Command::new("dpkg-query").args([
            "-W",
            "-f",
            "${Package} ${Version}",
            &package,
        ]))?;
        let (name, version) = fields
            .split_once(' ')
            .context("unexpected output from dpkg-query")?;
        components.push(json!({
            "type": "library", "name": name, "version": version, "purl": format!("pkg:deb/debian/{name}@{version}"),
        }));
    }
    let version = env!("CARGO_PKG_VERSION");
    let subject = json!({"type": "application", "name": "pacsvault", "version": version});
    Ok(json!({
        "bomFormat": "CycloneDX", "specVersion": "1.5", "version": 1, "metadata": {"component": subject}, "components": components,
    }))
}

/// Returns the Debian package that owns `library`, or `None` if there is none or this is not a
/// Debian system.
fn debian_package(library: &Path) -> Option<String> {
    let name = library.file_name()?.to_string_lossy();
    let find_owners =
        |pattern: &str| tools::output(Command::new("dpkg-query").args(["-S", pattern])).ok();
    // A package may register the library under `/lib` or `/usr/lib`, regardless of the path that
    // the loader reports, so fall back to the file name.
    let owners =
        find_owners(&library.to_string_lossy()).or_else(|| find_owners(&format!("*/{name}")))?;
    Some(
        owners
            .lines()
            .next()?
            .split_once(": ")?
            .0
            .split(',')
            .next()?
            .to_owned(),
    )
}

/// Returns a CycloneDX component for each product crate and its transitive dependencies, excluding
/// build and development dependencies.
fn crate_components(metadata: &Value) -> anyhow::Result<Vec<Value>> {
    let to_vec = |value: &Value| value.as_array().cloned().unwrap_or_default();
    let nodes = to_vec(&metadata["resolve"]["nodes"]);
    let nodes_by_id: BTreeMap<&str, &Value> = nodes
        .iter()
        .filter_map(|node| Some((node["id"].as_str()?, node)))
        .collect();
    let packages = to_vec(&metadata["packages"]);
    let packages: BTreeMap<&str, &Value> = packages
        .iter()
        .filter_map(|package| Some((package["id"].as_str()?, package)))
        .collect();
    let is_product =
        |name: &str| ["pacsvault-node", "pacsvault-cli", "pacsvault-gateway"].contains(&name);
    let mut pending: Vec<&str> = packages
        .iter()
        .filter(|(_, package)| package["name"].as_str().is_some_and(is_product))
        .map(|(id, _)| *id)
        .collect();
    let mut reachable = BTreeSet::new();
    while let Some(id) = pending.pop() {
        if !reachable.insert(id) {
            continue;
        }
        let deps = nodes_by_id
            .get(id)
            .and_then(|node| node["deps"].as_array())
            .into_iter()
            .flatten();
        let is_runtime_dependency = |dep: &&Value| {
            dep["dep_kinds"]
                .as_array()
                .into_iter()
                .flatten()
                .any(|kind| kind["kind"].is_null())
        };
        pending.extend(
            deps.filter(is_runtime_dependency)
                .filter_map(|dep| dep["pkg"].as_str()),
        );
    }
    anyhow::ensure!(
        reachable.len() > 2,
        "cargo metadata names no dependencies of {PRODUCT_BINARIES:?}"
    );
    let component = |id: &str| {
        let package = packages.get(id)?;
        let name = package["name"].as_str()?;
        let version = package["version"].as_str()?;
        let mut component = json!({
            "type": "library", "name": name, "version": version, "purl": format!("pkg:cargo/{name}@{version}"),
        });
        if let Some(license) = package["license"].as_str() {
            // Older crates separate alternative licenses with a slash instead of the SPDX operator.
            component["licenses"] = json!([{"expression": license.replace('/', " OR ")}]);
        }
        Some(component)
    };
    Ok(reachable.into_iter().filter_map(component).collect())
}
