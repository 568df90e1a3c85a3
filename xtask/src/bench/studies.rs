//! `bench studies` and `bench scale`, which measure a cluster through its gateways and compare it
//! with Orthanc. The measurements and their options are in scripts in `tests/tests/tools`.

use std::path::{Path, PathBuf};

use clap::Args;

use super::packs::provide_images;
use crate::{
    build::{Build, PRODUCT_BINARIES},
    cache, prerequisites, tools,
};

#[derive(Args)]
#[command(disable_help_flag = true)]
pub struct Options {
    /// Options of the benchmark; `--help` lists them
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<String>,
}

/// Measures whole studies over delayed, limited and lossy links.
pub fn run_transfers(options: &Options) -> anyhow::Result<()> {
    run_script("study_bench.py", "bench-studies", options)
}

/// Measures requests and maintenance tasks while the archive grows.
pub fn run_scale(options: &Options) -> anyhow::Result<()> {
    run_script("scale_bench.py", "bench-scale", options)
}

/// Compares the main operations on studies with the binaries in `baseline`, and fails if they are slower.
pub fn compare_with_baseline(baseline: &Path) -> anyhow::Result<()> {
    let arguments = "wado move viewer store parallel --latencies 2 --slices 300 --store-slices 50 \
                     --no-peers --baseline";
    let arguments = arguments
        .split(' ')
        .map(str::to_owned)
        .chain([baseline.display().to_string()]);
    run_transfers(&Options {
        arguments: arguments.collect(),
    })
}

/// Returns a root file system with the latest Orthanc and PostgreSQL, which need a newer C library than
/// this machine may have.
fn provide_debian_root() -> anyhow::Result<PathBuf> {
    const PACKAGES: &str = "--include=orthanc,orthanc-dicomweb,orthanc-postgresql,postgresql";
    prerequisites::DEBOOTSTRAP.provide()?;
    cache::entry("debian-testing", PACKAGES, |root| {
        tools::run(
            tools::command("debootstrap")
                .args(["--variant=minbase", PACKAGES, "testing"])
                .arg(root),
        )
    })
}

fn run_script(script: &str, out_dir: &str, options: &Options) -> anyhow::Result<()> {
    prerequisites::PYTHON.provide()?;
    let mut command = prerequisites::python_command();
    command.arg(tools::root().join("tests/tests/tools").join(script));
    if tools::requests_help(&options.arguments) {
        return tools::run(command.arg("--help"));
    }
    prerequisites::NETWORK_TOOLS.provide()?;
    prerequisites::NETWORK_FAULTS.provide()?;
    prerequisites::DCMTK.provide()?;
    if !options
        .arguments
        .iter()
        .any(|argument| argument == "--no-peers")
    {
        command.env("PACSVAULT_BENCH_DEBIAN_ROOT", provide_debian_root()?);
    }
    Build::Benchmark.build_binaries(&[&PRODUCT_BINARIES[..], &["example-gateway"]].concat())?;
    command.arg("--binaries").arg(Build::Benchmark.bin_dir());
    command.arg("--out").arg(tools::target_dir().join(out_dir));
    command.arg("--images").arg(provide_images()?);
    command.arg("--machine").arg(tools::describe_machine());
    command.arg("--commit").arg(tools::describe_commit()?);
    tools::run(command.args(&options.arguments))
}
