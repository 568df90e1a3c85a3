//! `bench packs`: compares packed and unpacked studies. The measurements are in
//! `tests/tests/tools/pack_bench.py`, which needs pydicom to build studies from real images.

use std::env;

use clap::Args;

use crate::{
    build::{BIN_DIR_VARIABLE, Build},
    cache, prerequisites, tools,
};

/// The Python packages that contain the real CT and MR images.
const IMAGE_PACKAGES: [&str; 2] = ["pydicom-data==1.0.0", "nibabel==5.5.0"];

#[derive(Args)]
pub struct Options {
    /// Parts to run [default: all]
    #[arg(value_name = "PART", value_parser = ["space", "read", "rebuild", "ingest"])]
    parts: Vec<String>,
    /// Check that the benchmark runs, using small studies; the results are not meaningful
    #[arg(long)]
    smoke: bool,
}

/// Runs the benchmark and prints its results.
pub fn run(options: &Options) -> anyhow::Result<()> {
    prerequisites::PYTHON.provide()?;
    prerequisites::DCMTK.provide()?;
    let images = cache::entry("images", &IMAGE_PACKAGES.join(" "), |directory| {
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
    })?;
    Build::Benchmark.build_product()?;
    if env::var_os(BIN_DIR_VARIABLE).is_none() {
        tools::run(
            Build::Benchmark
                .cargo("build")
                .args(["--example", "slice_bench"]),
        )?;
    }
    println!("Machine: {}", tools::describe_machine());
    println!("Commit:  {}", tools::describe_commit()?);
    let mut command = prerequisites::python_command();
    command.arg(tools::root().join("tests/tests/tools/pack_bench.py"));
    command.arg("--binaries").arg(Build::Benchmark.bin_dir());
    command.arg("--images").arg(images);
    command.arg("--directory").arg(tools::target_dir());
    command.args(options.smoke.then_some("--smoke"));
    tools::run(command.args(&options.parts))
}
