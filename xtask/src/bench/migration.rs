//! `bench migration`: measures `pacsvault exchange migrate in` at several archive sizes. The measurements are
//! in `tests/tests/tools/migration_bench.py`.

use clap::Args;

use crate::{build::Build, prerequisites, tools};

#[derive(Args)]
pub struct Options {
    /// Numbers of instances in the source archive [default: 20000 100000]
    #[arg(value_name = "INSTANCES")]
    sizes: Vec<u64>,
}

/// Runs the benchmark and prints its results.
pub fn run(options: &Options) -> anyhow::Result<()> {
    prerequisites::PYTHON.provide()?;
    Build::Benchmark.build_product()?;
    println!("Machine: {}", tools::describe_machine());
    println!("Commit:  {}", tools::describe_commit()?);
    let mut command = prerequisites::python_command();
    command.arg(tools::root().join("tests/tests/tools/migration_bench.py"));
    command.arg("--binaries").arg(Build::Benchmark.bin_dir());
    command.arg("--directory").arg(tools::target_dir());
    tools::run(command.args(options.sizes.iter().map(u64::to_string)))
}
