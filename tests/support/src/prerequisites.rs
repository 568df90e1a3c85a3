//! Locates the external tools that tests use.
//!
//! `cargo xtask test` installs the tools and passes their paths in environment variables. A test
//! fails if a tool is missing; it never passes without having run.

use std::{env, path::PathBuf};

use anyhow::{Context, ensure};

/// Returns a Python interpreter that has the packages in `tests/requirements.txt`.
pub fn python() -> anyhow::Result<PathBuf> {
    file_from_environment("PACSVAULT_TEST_PYTHON")
}

/// Returns the path of libfaketime, which shifts the clock of a process that preloads it.
pub fn libfaketime() -> anyhow::Result<PathBuf> {
    file_from_environment("PACSVAULT_TEST_FAKETIME")
}

fn file_from_environment(variable: &str) -> anyhow::Result<PathBuf> {
    let path = env::var_os(variable)
        .with_context(|| format!("{variable} is not set; use `cargo xtask test`"))?;
    let path = PathBuf::from(path);
    ensure!(
        path.is_file(),
        "{} does not exist; `cargo xtask test` installs it",
        path.display()
    );
    Ok(path)
}
