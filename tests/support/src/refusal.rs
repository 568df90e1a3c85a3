//! Nodes that must not start: what they say, and that they end by themselves.

use std::{
    fs,
    path::Path,
    process::{Command, Stdio},
};

use anyhow::{Context, bail};
use pacsvault_harness::wait_for_exit;

use crate::settings::PATIENCE;

/// Starts a node that should refuse to start; returns its reason, the line that begins with `error` and all after it.
pub fn refused(bin: &Path, config: &Path) -> anyhow::Result<String> {
    let log = config.with_extension("refused.log");
    let file = fs::File::create(&log)?;
    let mut child = Command::new(bin.join("pacsvault-node"))
        .arg("--config")
        .arg(config)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(file)
        .spawn()
        .context("cannot start the node")?;
    let status = wait_for_exit(&mut child, PATIENCE)?;
    if status.is_none() {
        child.kill()?;
        child.wait()?;
    }
    let text = fs::read_to_string(&log)?;
    match status {
        None => bail!("the node did not refuse within {} s; it said:\n{text}", PATIENCE.as_secs()),
        Some(status) if status.success() => bail!("the node ended without an error; it said:\n{text}"),
        Some(_) => {}
    }
    // With a code where it has a page: `error[PV-NODE-IDENTITY-MISMATCH]: …`.
    let begins = |word: &str| text.find(word).filter(|at| *at == 0 || text[..*at].ends_with('\n'));
    let reason = begins("error: ").or_else(|| begins("error[")).map(|at| text[at..].trim().to_owned());
    reason.with_context(|| format!("the node gave no reason; it said:\n{text}"))
}

/// Fails unless `text` has all the `words`, in any case.
pub fn says(text: &str, words: &[&str]) -> anyhow::Result<()> {
    let lower = text.to_lowercase();
    let missing: Vec<_> = words.iter().filter(|word| !lower.contains(&word.to_lowercase())).collect();
    if missing.is_empty() { Ok(()) } else { bail!("it should say {missing:?}, but says: {text}") }
}
