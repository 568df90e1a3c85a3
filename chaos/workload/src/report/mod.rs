//! The verdict of a test, as JSON, as text and as a picture.

mod summary;
mod text;
mod timeline;

use std::{fs, path::Path, process, time::Duration};

use anyhow::{Context, Result};

pub use self::summary::{Report, Verdict};
use crate::ledger::{Ledger, millis};

/// Evaluates the whole ledger, and writes `report.json` and `timeline.svg` to `dir`.
pub fn write(dir: &Path, ledger: &Ledger, max_pause: Duration) -> Result<Report> {
    let history = ledger.history()?;
    let report = Report::new(&history, millis(max_pause));
    replace(
        &dir.join("report.json"),
        &serde_json::to_string_pretty(&report)?,
    )?;
    replace(
        &dir.join("timeline.svg"),
        &timeline::render(&report, &history),
    )?;
    Ok(report)
}

/// Replaces a file atomically, because `run` and `verify` can report at the same time.
fn replace(path: &Path, content: &str) -> Result<()> {
    let temporary = path.with_extension(format!("{}.tmp", process::id()));
    let result = fs::write(&temporary, content).and_then(|()| fs::rename(&temporary, path));
    result.with_context(|| format!("cannot write {}", path.display()))
}
