//! Writes the results of a run to its output directory: the record as JSON, a plain-text summary
//! and an SVG timeline.
//!
//! # Invariants
//!
//! - The summary and the timeline are derived from the record alone, so they can be regenerated at
//!   any time.
//! - Each file is replaced atomically.

mod summary;
#[cfg(test)]
mod tests;
mod timeline;

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, ensure};
use pacsvault_runtime::files::IfExists;

use self::{summary::Summary, timeline::Timeline};
use crate::record::Run;

/// The file that contains the complete record of a run.
pub const RECORD_NAME: &str = "run.json";
/// The file that contains the verdict, the checks and the faults as plain text.
pub const SUMMARY_NAME: &str = "summary.txt";
/// The file that contains the timeline picture.
pub const TIMELINE_NAME: &str = "timeline.svg";

/// Writes the record, the summary and the timeline into `dir`, which is created if necessary.
///
/// # Errors
/// Fails if the directory or a file cannot be written.
pub fn write(run: &Run, dir: &Path) -> anyhow::Result<()> {
    fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    let record = serde_json::to_string_pretty(run).context("cannot serialize the results")?;
    replace_file(&dir.join(RECORD_NAME), &record)?;
    write_derived_files(run, dir)
}

/// Reads the record in `dir`.
///
/// # Errors
/// Fails if the record is missing or malformed.
pub fn read(dir: &Path) -> anyhow::Result<Run> {
    let path = dir.join(RECORD_NAME);
    let text =
        fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
    serde_json::from_str(&text)
        .with_context(|| format!("cannot parse the results in {}", path.display()))
}

/// Regenerates the summary and the timeline of every run in `dirs`, and prints one verdict per run.
/// Each of `dirs` is the output directory of a run or the parent of such directories.
///
/// Returns whether all runs passed. A run whose record cannot be read counts as failed.
///
/// # Errors
/// Fails if there is no run in `dirs`, or if a file cannot be written.
pub fn regenerate(dirs: &[PathBuf]) -> anyhow::Result<bool> {
    let mut run_dirs = BTreeSet::new();
    for dir in dirs {
        run_dirs.append(&mut find_runs(dir)?);
    }
    let names: Vec<String> = dirs.iter().map(|dir| dir.display().to_string()).collect();
    ensure!(
        !run_dirs.is_empty(),
        "cannot find {RECORD_NAME} in {} or its immediate subdirectories",
        names.join(", ")
    );

    let mut failed_count = 0;
    for dir in &run_dirs {
        match read(dir) {
            Ok(run) => {
                write_derived_files(&run, dir)?;
                println!("{}: {}", dir.display(), summary::verdict(&run));
                failed_count += usize::from(!run.is_verified_pass());
            }
            Err(error) => {
                println!("{}: FAILED: {error:#}", dir.display());
                failed_count += 1;
            }
        }
    }
    println!("{failed_count} of {} runs failed.", run_dirs.len());
    Ok(failed_count == 0)
}

/// Returns `dir` if it contains a record, and otherwise its subdirectories that contain one.
fn find_runs(dir: &Path) -> anyhow::Result<BTreeSet<PathBuf>> {
    if dir.join(RECORD_NAME).exists() {
        return Ok(BTreeSet::from([dir.to_owned()]));
    }
    let entries = fs::read_dir(dir).with_context(|| format!("cannot list {}", dir.display()))?;
    let mut run_dirs = BTreeSet::new();
    for entry in entries {
        let path = entry
            .with_context(|| format!("cannot list {}", dir.display()))?
            .path();
        if path.join(RECORD_NAME).exists() {
            run_dirs.insert(path);
        }
    }
    Ok(run_dirs)
}

fn write_derived_files(run: &Run, dir: &Path) -> anyhow::Result<()> {
    replace_file(&dir.join(SUMMARY_NAME), &Summary(run).to_string())?;
    replace_file(&dir.join(TIMELINE_NAME), &Timeline::new(run).to_string())
}

fn replace_file(path: &Path, text: &str) -> anyhow::Result<()> {
    let written = pacsvault_runtime::files::write(path, text.as_bytes(), 0o666, IfExists::Replace);
    written.with_context(|| format!("cannot write {}", path.display()))
}
