//! Checks that the systemd units in `deploy/systemd` are valid and sufficiently sandboxed.

use std::{fs, path::PathBuf, process::Command};

use anyhow::Context;

use crate::{prerequisites, tools};

/// The highest exposure score that `systemd-analyze security` may report, in tenths of a point:
/// from 0 (fully sandboxed) to 100.
const EXPOSURE_MAX: u32 = 25;
/// The binaries that the units start. They are not installed on a build machine, so the checked
/// copies of the units use `/bin/true` instead.
const PROGRAMS: [&str; 3] = [
    "/usr/local/bin/pacsvault-node",
    "/usr/local/bin/pacsvault-gateway",
    "/usr/local/bin/pacsvault",
];

/// Verifies all services and timers, and checks the exposure score of each service.
pub fn run() -> anyhow::Result<()> {
    if !prerequisites::SYSTEMD_ANALYZE.provide_or_skip("the check of the systemd units")? {
        return Ok(());
    }
    let dir = tools::target_dir().join("units");
    fs::create_dir_all(&dir)?;
    let source_dir = tools::root().join("deploy/systemd");
    let copy_units = |extension: &str| {
        let copy_unit = |path: PathBuf| {
            let unit_path = dir.join(path.strip_prefix(&source_dir)?);
            let text = fs::read_to_string(&path)?;
            fs::create_dir_all(
                unit_path
                    .parent()
                    .context("the unit file has no parent directory")?,
            )?;
            fs::write(
                &unit_path,
                PROGRAMS
                    .into_iter()
                    .fold(text, |text, program| text.replace(program, "/bin/true")),
            )?;
            anyhow::Ok(unit_path)
        };
        tools::find_files(&source_dir, extension)?
            .into_iter()
            .map(copy_unit)
            .collect::<anyhow::Result<Vec<_>>>()
    };
    // Copy the drop-in files, which contain the settings that several units share.
    copy_units("conf")?;
    let services = copy_units("service")?;
    let timers = copy_units("timer")?;
    tools::output(
        Command::new("systemd-analyze")
            .arg("verify")
            .args(&services)
            .args(timers),
    )?;
    for unit_path in services {
        let threshold = format!("--threshold={EXPOSURE_MAX}");
        let mut command = Command::new("systemd-analyze");
        tools::output(
            command
                .args(["security", "--offline=true", &threshold])
                .arg(&unit_path),
        )?;
    }
    println!(
        "units: all are valid and have an exposure score of at most {}.{}",
        EXPOSURE_MAX / 10,
        EXPOSURE_MAX % 10
    );
    Ok(())
}
