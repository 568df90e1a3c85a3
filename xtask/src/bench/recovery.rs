//! `bench recovery`: measures a disaster recovery from a distant repository. The measurements are in
//! `tests/tests/tools/recovery_bench.py`.

use clap::Args;

use super::object_storage::minio_script;
use crate::{prerequisites, tools};

#[derive(Args)]
pub struct Options {
    /// Number of studies in the largest archive
    #[arg(long, default_value_t = 100_000)]
    studies: usize,
}

/// Runs the benchmark and prints its results.
pub fn run(options: &Options) -> anyhow::Result<()> {
    prerequisites::DCMTK.provide()?;
    let mut command = minio_script("recovery_bench.py")?;
    tools::run(command.arg("--studies").arg(options.studies.to_string()))
}
