//! `bench studies`: measures whole studies through the gateway at several latencies between sites,
//! and compares the results with Orthanc. The measurements and their options are in
//! `tests/tests/tools/study_bench.py`.

use std::env;

use clap::Args;

use crate::{
    build::{BIN_DIR_VARIABLE, Build},
    prerequisites, tools,
};

/// The binary that emulates the network.
const CHAOS_BINARY: &str = "pacsvault-chaos";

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
    let mut command = tools::command(prerequisites::python_program("python"));
    command.arg(tools::root().join("tests/tests/tools/study_bench.py"));
    let is_help = |argument: &String| argument == "--help" || argument == "-h";
    if options.arguments.iter().any(is_help) {
        return tools::run(command.arg("--help"));
    }
    prerequisites::DCMTK.provide()?;
    prerequisites::ORTHANC.provide()?;
    prerequisites::ORTHANC_DICOMWEB.provide()?;
    Build::Benchmark.build_product()?;
    let bin_dir = Build::Benchmark.bin_dir();
    let mut chaos = bin_dir.join(CHAOS_BINARY);
    if env::var_os(BIN_DIR_VARIABLE).is_none() || !chaos.is_file() {
        tools::run(
            Build::Benchmark
                .cargo("build")
                .args(["--bin", CHAOS_BINARY]),
        )?;
        chaos = tools::target_dir()
            .join(Build::Benchmark.directory_name())
            .join(CHAOS_BINARY);
    }
    command.envs(prerequisites::environment());
    command.arg("--binaries").arg(bin_dir);
    command.arg("--chaos").arg(chaos);
    command
        .arg("--out")
        .arg(tools::target_dir().join("bench-studies"));
    command.arg("--machine").arg(tools::describe_machine());
    command.arg("--commit").arg(tools::describe_commit()?);
    tools::run(command.args(&options.arguments))
}
