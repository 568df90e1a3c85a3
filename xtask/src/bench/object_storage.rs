//! `bench object-storage`: measures the requests per GB stored in buckets, and the time to open a
//! study from them. The measurements are in `tests/tests/tools/object_storage_bench.py`.

use std::process::Command;

use clap::Args;

use super::workload::print_header;
use crate::{build::Build, prerequisites, tools};

#[derive(Args)]
pub struct Options {
    /// Number of rounds; the median is reported
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Check that the benchmark runs, using small studies; the results are not meaningful
    #[arg(long)]
    smoke: bool,
}

/// Runs the benchmark and prints its results. Fails if a result misses its requirement.
pub fn run(options: &Options) -> anyhow::Result<()> {
    let mut command = minio_script("object_storage_bench.py")?;
    command.arg("--rounds").arg(options.rounds.to_string());
    tools::run(command.args(options.smoke.then_some("--smoke")))
}

/// Builds the product, and returns the command that runs a benchmark script that needs MinIO.
pub fn minio_script(name: &str) -> anyhow::Result<Command> {
    prerequisites::PYTHON.provide()?;
    prerequisites::MINIO.provide()?;
    Build::Benchmark.build_product()?;
    print_header()?;
    let mut command = prerequisites::python_command();
    command.arg(tools::root().join("tests/tests/tools").join(name));
    command.arg("--binaries").arg(Build::Benchmark.bin_dir());
    command.arg("--directory").arg(tools::target_dir());
    Ok(command)
}
