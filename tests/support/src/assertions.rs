//! Assertions about nodes that must fail to start, and about the text of messages.

use std::{
    fs,
    path::Path,
    process::{Command, Stdio},
};

use anyhow::{Context, bail};
use pacsvault_harness::wait_for_exit;

use crate::settings::WAIT_TIMEOUT;

/// Starts a node that is expected to exit with an error. Returns its standard error from the line
/// that begins with `error` onward.
pub fn expect_startup_failure(bin_dir: &Path, config: &Path) -> anyhow::Result<String> {
    let log = config.with_extension("startup.log");
    let file = fs::File::create(&log)?;
    let mut child = Command::new(bin_dir.join("pacsvault-node"))
        .arg("--config")
        .arg(config)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(file)
        .spawn()
        .context("cannot start the node")?;
    let status = wait_for_exit(&mut child, WAIT_TIMEOUT)?;
    if status.is_none() {
        child.kill()?;
        child.wait()?;
    }
    let text = fs::read_to_string(&log)?;
    match status {
        None => bail!(
            "the node did not exit within {} s; its output was:\n{text}",
            WAIT_TIMEOUT.as_secs()
        ),
        Some(status) if status.success() => {
            bail!("the node exited successfully; its output was:\n{text}")
        }
        Some(_) => {}
    }
    // An error that has a documented code is printed as `error[PV-NODE-IDENTITY-MISMATCH]: …`.
    let find_line_start = |prefix: &str| {
        text.find(prefix)
            .filter(|offset| *offset == 0 || text[..*offset].ends_with('\n'))
    };
    let reason = find_line_start("error: ")
        .or_else(|| find_line_start("error["))
        .map(|offset| text[offset..].trim().to_owned());
    reason.with_context(|| format!("the node printed no error; its output was:\n{text}"))
}

/// Fails unless `text` contains all `fragments`, ignoring case.
pub fn ensure_contains(text: &str, fragments: &[&str]) -> anyhow::Result<()> {
    let lowercase = text.to_lowercase();
    let missing: Vec<_> = fragments
        .iter()
        .filter(|fragment| !lowercase.contains(&fragment.to_lowercase()))
        .collect();
    if missing.is_empty() {
        Ok(())
    } else {
        bail!("expected to find {missing:?} in: {text}")
    }
}
