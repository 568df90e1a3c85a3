//! `cargo xtask chaos`: runs the fault injector in `chaos/injector`, which defines the options.

use std::os::unix::process::CommandExt;

use anyhow::Context;

use crate::{build::Build, prerequisites, setup, tools};

/// Replaces this process with the injector, so that its exit status and signals need no forwarding.
pub fn run(arguments: &[String]) -> anyhow::Result<()> {
    prerequisites::PYTHON.provide()?;
    if !tools::requests_help(arguments) {
        setup::run()?;
        for prerequisite in [
            prerequisites::MINIO,
            prerequisites::FAKETIME,
            prerequisites::NETWORK_TOOLS,
            prerequisites::E2FSPROGS,
        ] {
            prerequisite.provide()?;
        }
        Build::Development.build_product()?;
    }
    let error = prerequisites::python_command()
        .args(["-m", "injector", "--binaries"])
        .arg(Build::Development.bin_dir())
        .args(arguments)
        .exec();
    Err(error).context("cannot start the fault injector")
}
