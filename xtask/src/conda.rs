//! Installs prebuilt packages from conda-forge into the per-user cache.
//!
//! Each package gets its own environment, and no existing conda environment is modified.

use std::{
    env,
    ffi::OsString,
    path::{Path, PathBuf},
};

use anyhow::Context;

use crate::{cache, tools};

/// Conda clients in order of preference. They all accept the arguments that [`install`] passes.
const CLIENTS: [&str; 3] = ["micromamba", "mamba", "conda"];

/// Returns the prefix of an environment that contains `package` at exactly `version`, and creates
/// it if necessary.
///
/// # Errors
/// Fails if the environment is not cached and either no conda client is installed or the
/// installation fails.
pub fn install(package: &str, version: &str) -> anyhow::Result<PathBuf> {
    let specification = format!("{package}=={version}");
    cache::entry(&format!("{package}-{version}"), &specification, |prefix| {
        create_environment(prefix, &specification)
    })
}

fn create_environment(prefix: &Path, specification: &str) -> anyhow::Result<()> {
    let client =
        find_client().context("no conda client (micromamba, mamba or conda) is installed")?;
    eprintln!(
        "Installing {specification} from conda-forge into {}",
        prefix.display()
    );
    let mut command = tools::command(client);
    command.args([
        "create",
        "--yes",
        "--quiet",
        "--override-channels",
        "--channel",
        "conda-forge",
        "--prefix",
    ]);
    tools::output(command.arg(prefix).arg(specification))?;
    Ok(())
}

fn find_client() -> Option<OsString> {
    let on_path = CLIENTS
        .into_iter()
        .find(|client| tools::on_path(client))
        .map(OsString::from);
    // A shell that was set up with `conda init` defines the client as a function and exports its
    // path instead.
    on_path
        .or_else(|| env::var_os("MAMBA_EXE"))
        .or_else(|| env::var_os("CONDA_EXE"))
}
