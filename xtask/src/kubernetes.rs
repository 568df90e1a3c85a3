//! `cargo xtask kubernetes`: builds the images and runs the scenarios in `tests/kubernetes`.

use std::path::PathBuf;

use clap::Args;

use crate::{build::Build, dist, prerequisites, tools};

/// The names that select the upgrade scenario, which needs a second build.
const UPGRADE_SELECTORS: [&str; 2] = ["three-zones", "upgrade-and-rollback"];

#[derive(Args)]
pub struct Options {
    /// The scenarios or topologies to run [default: all]
    names: Vec<String>,
    /// List the scenarios and exit
    #[arg(long)]
    list: bool,
    /// Stop at the first failure, and leave the rig running for the next run
    #[arg(long)]
    keep: bool,
    /// Do not reuse the installation on a running rig
    #[arg(long)]
    fresh: bool,
    /// Upgrade to the binaries in this directory [default: an optimized build of this checkout]
    #[arg(long, value_name = "DIR")]
    upgrade_binaries: Option<PathBuf>,
}

/// Runs the selected scenarios and prints their report.
pub fn run(options: &Options) -> anyhow::Result<()> {
    prerequisites::PYTHON.provide()?;
    let mut command = prerequisites::python_command();
    command.arg(tools::root().join("tests/kubernetes/run.py"));
    if options.list {
        return tools::run(command.arg("--list"));
    }
    prerequisites::DCMTK.provide()?;
    prerequisites::MINIO.provide()?;
    Build::Development.build_product()?;
    let bin_dir = Build::Development.bin_dir();
    let out = tools::target_dir().join("kubernetes");
    let images = out.join("images");
    dist::image::build_development(&bin_dir, env!("CARGO_PKG_VERSION"), &images)?;
    command.arg("--artifacts").arg(images);
    command.arg("--binaries").arg(bin_dir);
    command.arg("--out").arg(out);
    if let Some(directory) = provide_upgrade_binaries(options)? {
        command.arg("--upgrade-binaries").arg(directory);
    }
    command.args(options.keep.then_some("--keep"));
    command.args(options.fresh.then_some("--fresh"));
    tools::run(command.args(&options.names))
}

fn provide_upgrade_binaries(options: &Options) -> anyhow::Result<Option<PathBuf>> {
    let selects_upgrade = |name: &String| UPGRADE_SELECTORS.contains(&name.as_str());
    let is_needed = options.names.is_empty() || options.names.iter().any(selects_upgrade);
    if options.upgrade_binaries.is_some() || !is_needed {
        return Ok(options.upgrade_binaries.clone());
    }
    Build::Benchmark.build_product()?;
    Ok(Some(Build::Benchmark.bin_dir()))
}
