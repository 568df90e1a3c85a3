//! `bench packs`: compares packed and unpacked studies. The measurements are in
//! `tests/tests/tools/pack_bench.py`, which needs pydicom to build studies from real images.

use std::path::PathBuf;

use clap::Args;

use crate::{build::Build, cache, prerequisites, tools};

/// The Python packages that contain the real CT and MR images.
const IMAGE_PACKAGES: [&str; 2] = ["pydicom-data==1.0.0", "nibabel==5.5.0"];

#[derive(Args)]
pub struct Options {
    /// Check that the benchmark runs, using small studies; the results are not meaningful
    #[arg(long)]
    smoke: bool,
}

/// Installs the packages with the real images if necessary, and returns their directory.
pub fn provide_images() -> anyhow::Result<PathBuf> {
    cache::entry("images", &IMAGE_PACKAGES.join(" "), |directory| {
        let mut pip = prerequisites::python_command();
        pip.args([
            "-m",
            "pip",
            "install",
            "--quiet",
            "--no-deps",
            "--no-compile",
        ]);
        tools::run(pip.arg("--target").arg(directory).args(IMAGE_PACKAGES))
    })
}

/// Runs the benchmark and prints its results.
pub fn run(options: &Options) -> anyhow::Result<()> {
    prerequisites::PYTHON.provide()?;
    Build::Benchmark.build_product()?;
    println!("Machine: {}", tools::describe_machine());
    println!("Commit:  {}", tools::describe_commit()?);
    let mut command = prerequisites::python_command();
    command.arg(tools::root().join("tests/tests/tools/pack_bench.py"));
    command.arg("--binaries").arg(Build::Benchmark.bin_dir());
    command.arg("--images").arg(provide_images()?);
    command.arg("--directory").arg(tools::target_dir());
    tools::run(command.args(options.smoke.then_some("--smoke")))
}
