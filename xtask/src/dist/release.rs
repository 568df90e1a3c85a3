//! The version and the architecture that identify the artifacts.

use std::env;

use anyhow::bail;

pub(super) const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Returns the name that Debian and OCI use for this machine's architecture.
pub(super) fn architecture() -> anyhow::Result<&'static str> {
    match env::consts::ARCH {
        "x86_64" => Ok("amd64"),
        "aarch64" => Ok("arm64"),
        other => bail!("cannot build artifacts on {other}: use an x86-64 or AArch64 machine"),
    }
}
