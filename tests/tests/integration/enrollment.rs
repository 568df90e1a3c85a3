//! Builds a cluster with join tokens, and operates it (`tests/tools/enrollment.py`).

use std::{path::Path, process::Command};

use pacsvault_harness::output;
use pacsvault_testkit::{cluster::bin_dir, is_full_run, libfaketime, python};

#[test]
fn enrolled_hosts_need_no_files_from_an_administrator() -> anyhow::Result<()> {
    let mut script = Command::new(python()?);
    script
        .current_dir(env!("CARGO_TARGET_TMPDIR"))
        .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/tools/enrollment.py"))
        .arg(bin_dir()?)
        .arg(libfaketime()?)
        .args(is_full_run().then_some("--full"));
    output(&mut script).map(drop)
}
