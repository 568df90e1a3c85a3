//! Isolates a site during C-STORE and retrieval, kills and restarts its processes, and reconnects
//! it. Every entry point must reject writes with a temporary status until then, and accept them
//! afterward. The steps and their checks are in `tests/tests/tools/isolated_site.py`.
//! `site_cache.py` checks the cache on which such a site depends.

use std::{path::Path, process::Command};

use anyhow::ensure;
use pacsvault_testkit::{cluster::bin_dir, python};

#[test]
fn isolated_site_keeps_working_without_losing_data() -> anyhow::Result<()> {
    run_script("isolated_site.py")
}

#[test]
fn site_cache_follows_changes_to_studies() -> anyhow::Result<()> {
    run_script("site_cache.py")
}

fn run_script(name: &str) -> anyhow::Result<()> {
    let tools = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/tools");
    let status = Command::new(python()?)
        .arg(tools.join(name))
        .arg(bin_dir()?)
        .arg(env!("CARGO_TARGET_TMPDIR"))
        .status()?;
    ensure!(status.success(), "the scenario failed: {status}");
    Ok(())
}
