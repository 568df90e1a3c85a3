//! Defines the two container images. Neither has a shell or a package manager.
//!
//! The main image contains the product binaries, their libraries and the public CA certificates.
//! The backup image adds `dcmdump` for restore tests and `ssh` for SFTP. The binaries are in the
//! lowest layer, so a machine that has both images stores them once.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::ensure;
use clap::Args;
use serde_json::{Value, json};

use super::{
    elf::{self, build_release_binaries},
    files::{self, Compression},
    oci::{Image, Layer, Layout},
    release::VERSION,
    runtime_packages::{self, RootBuilder},
    third_party::Crates,
};
use crate::{
    build::{Build, PRODUCT_BINARIES},
    cache, setup, tools,
};

const USER_ID: &str = "65532";
const MAX_TAG_LENGTH: usize = 128;
const BACKUP_PROGRAMS: [&str; 2] = ["usr/bin/dcmdump", "usr/bin/ssh"];
/// The private key and the server's host key are in a Secret that the chart mounts.
const SSH_CONFIG: &str =
    "IdentityFile /repository/ssh-key\nGlobalKnownHostsFile /repository/known-hosts\n";

#[derive(Args)]
pub struct Options {
    /// Use development binaries, and omit compression and license notices. Such images are only for
    /// tests
    #[arg(long)]
    development: bool,
    /// Tag of the images
    #[arg(long, default_value = VERSION, value_parser = parse_tag)]
    tag: String,
    /// Write the archives to this directory instead of `target/image`
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
}

/// The inputs that differ between release images and development images.
struct Inputs<'a> {
    bin_dir: &'a Path,
    packages_dir: &'a Path,
    /// The source of the license notices and the bill of materials, if the images include them.
    crates: Option<&'a Crates>,
    compression: Option<Compression>,
}

/// Runs `cargo xtask image`.
pub fn run(options: &Options) -> anyhow::Result<()> {
    let default_out = tools::target_dir().join("image");
    let out = options.out.as_ref().unwrap_or(&default_out);
    let archives = if options.development {
        setup::run()?;
        Build::Development.build_product()?;
        build_development(&Build::Development.bin_dir(), &options.tag, out)?
    } else {
        build_release_binaries()?;
        build_release(&Crates::load()?, &options.tag, out, Compression::Default)?
    };
    for archive in archives {
        println!("{}", archive.display());
    }
    Ok(())
}

/// Builds images for tests from binaries that may link the prebuilt RocksDB. Returns the archives of
/// the main image and the backup image.
pub fn build_development(bin_dir: &Path, tag: &str, out: &Path) -> anyhow::Result<[PathBuf; 2]> {
    let description = runtime_packages::PACKAGES.join(" ");
    let inputs = Inputs {
        bin_dir,
        packages_dir: &cache::entry("image-packages", &description, runtime_packages::download)?,
        crates: None,
        compression: None,
    };
    build(&inputs, tag, out)
}

/// Builds both images from the release binaries and from newly downloaded packages.
pub(super) fn build_release(
    crates: &Crates,
    tag: &str,
    out: &Path,
    compression: Compression,
) -> anyhow::Result<[PathBuf; 2]> {
    let packages_dir = tools::target_dir().join("image-packages");
    files::recreate_dir(&packages_dir)?;
    runtime_packages::download(&packages_dir)?;
    let inputs = Inputs {
        bin_dir: &Build::Distribution.bin_dir(),
        packages_dir: &packages_dir,
        crates: Some(crates),
        compression: Some(compression),
    };
    build(&inputs, tag, out)
}

fn build(inputs: &Inputs, tag: &str, out: &Path) -> anyhow::Result<[PathBuf; 2]> {
    let staging = out.join(format!(".staging-{tag}"));
    files::recreate_dir(&staging)?;
    let layout = Layout::create(staging.join("layout"), inputs.compression)?;
    let binaries = binary_layer(&layout, inputs.bin_dir, &staging.join("binaries"))?;
    let root = staging.join("root");
    let export = |repository: &str, builder: &RootBuilder| {
        let packages = builder.add_package_records()?;
        if let Some(crates) = inputs.crates {
            crates.write_documents(&root.join("usr/share/doc/pacsvault"), packages)?;
        }
        let layer = staging.join("root.tar");
        files::archive(&root, &["."], &layer)?;
        let image = Image {
            name: format!("localhost/{repository}:{tag}"),
            config: execution_parameters(repository, tag),
            layers: &[&binaries, &layout.add_layer(&layer)?],
        };
        let archive = out.join(format!("{repository}-image-{tag}.tar"));
        layout.export(&image, &archive)?;
        anyhow::Ok(archive)
    };

    let mut builder = RootBuilder::new(&root, inputs.packages_dir)?;
    builder.add_libraries(&PRODUCT_BINARIES.map(|name| inputs.bin_dir.join(name)))?;
    add_system_files(&mut builder, &root)?;
    let main = export("pacsvault", &builder)?;
    add_backup_programs(&mut builder, &root)?;
    let backup = export("pacsvault-backup", &builder)?;
    fs::remove_dir_all(&staging)?;
    Ok([main, backup])
}

/// Builds the layer with the product binaries and the writable directories.
fn binary_layer(layout: &Layout, bin_dir: &Path, root: &Path) -> anyhow::Result<Layer> {
    let archive = root.with_extension("tar");
    elf::copy_stripped(bin_dir, &root.join("usr/local/bin"))?;
    files::archive(root, &["usr"], &archive)?;
    // A new volume inherits the owner of `/data`. Users that OpenShift assigns belong to group 0.
    for (directory, owner, mode) in [("data", USER_ID, "0770"), ("tmp", "0", "1777")] {
        fs::create_dir(root.join(directory))?;
        let mut tar = files::tar(root, &archive)?;
        tar.args(["--append", "--owner", owner, "--group=0", "--mode", mode]);
        tools::output(tar.arg(directory))?;
    }
    layout.add_layer(&archive)
}

fn add_system_files(builder: &mut RootBuilder, root: &Path) -> anyhow::Result<()> {
    // Without this file, the C library asks DNS first, even for `localhost`.
    files::write(&root.join("etc/nsswitch.conf"), "hosts: files dns\n")?;
    for path in ["etc/os-release", "etc/debian_version"] {
        builder.add_file(path.as_ref())?;
    }
    for path in builder.find(|path| path.starts_with("usr/share/common-licenses")) {
        builder.add_file(&path)?;
    }
    let mut bundle = String::new();
    for path in builder.find(|path| path.starts_with("usr/share/ca-certificates")) {
        bundle += &fs::read_to_string(builder.use_file(&path)?)?;
    }
    files::write(&root.join("etc/ssl/certs/ca-certificates.crt"), bundle)
}

fn add_backup_programs(builder: &mut RootBuilder, root: &Path) -> anyhow::Result<()> {
    for program in BACKUP_PROGRAMS {
        builder.add_file(program.as_ref())?;
    }
    builder.add_libraries(&BACKUP_PROGRAMS.map(|program| root.join(program)))?;
    for dictionary in builder.find(|path| path.extension() == Some("dic".as_ref())) {
        builder.add_file(&dictionary)?;
    }
    // `ssh` does not start unless its user has an entry.
    let account = format!("backup:x:{USER_ID}:{USER_ID}::/scratch:/nonexistent\n");
    files::write(&root.join("etc/passwd"), account)?;
    files::write(&root.join("etc/ssh/ssh_config"), SSH_CONFIG)
}

fn execution_parameters(repository: &str, tag: &str) -> Value {
    json!({
        "Entrypoint": ["pacsvault"],
        "User": format!("{USER_ID}:{USER_ID}"),
        // Published ports cannot reach a server that listens on the container's loopback address.
        // `docker exec` finds a development cluster through its record in the state directory.
        "Env": [
            "PATH=/usr/local/bin:/usr/bin",
            "PACSVAULT_DEV_BIND=0.0.0.0",
            "XDG_STATE_HOME=/tmp",
        ],
        "Labels": {
            "org.opencontainers.image.title": repository,
            "org.opencontainers.image.description": "Distributed archive for DICOM images",
            "org.opencontainers.image.version": tag,
            "org.opencontainers.image.licenses": env!("CARGO_PKG_LICENSE"),
        },
    })
}

fn parse_tag(tag: &str) -> anyhow::Result<String> {
    let is_alphanumeric = |character: char| character.is_ascii_alphanumeric();
    let is_allowed = |character| is_alphanumeric(character) || "._-".contains(character);
    ensure!(
        tag.starts_with(is_alphanumeric)
            && tag.chars().all(is_allowed)
            && tag.len() <= MAX_TAG_LENGTH,
        "use at most {MAX_TAG_LENGTH} letters, digits, periods, underscores and hyphens, and start \
         with a letter or a digit"
    );
    Ok(tag.to_owned())
}
