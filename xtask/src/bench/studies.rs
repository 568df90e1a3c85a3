//! `bench studies`: measures whole studies through the gateway over delayed, limited and lossy links,
//! and compares the results with Orthanc. The measurements and their options are in
//! `tests/tests/tools/study_bench.py`.

use clap::Args;

use super::packs::provide_images;
use crate::{build::Build, prerequisites, tools};

#[derive(Args)]
#[command(disable_help_flag = true)]
pub struct Options {
    /// Options of the benchmark; `cargo xtask bench studies --help` lists them
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<String>,
}

/// Runs the benchmark and prints its results.
pub fn run(options: &Options) -> anyhow::Result<()> {
    prerequisites::PYTHON.provide()?;
    let mut command = prerequisites::python_command();
    command.arg(tools::root().join("tests/tests/tools/study_bench.py"));
    if tools::requests_help(&options.arguments) {
        return tools::run(command.arg("--help"));
    }
    prerequisites::NETWORK_TOOLS.provide()?;
    prerequisites::NETWORK_FAULTS.provide()?;
    prerequisites::DCMTK.provide()?;
    prerequisites::ORTHANC.provide()?;
    prerequisites::ORTHANC_DICOMWEB.provide()?;
    Build::Benchmark.build_product()?;
    command.arg("--binaries").arg(Build::Benchmark.bin_dir());
    command
        .arg("--out")
        .arg(tools::target_dir().join("bench-studies"));
    command.arg("--images").arg(provide_images()?);
    command.arg("--machine").arg(tools::describe_machine());
    command.arg("--commit").arg(tools::describe_commit()?);
    tools::run(command.args(&options.arguments))
}
