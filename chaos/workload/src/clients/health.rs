//! Runs a command that prints the output of `pacsvault health --json`.

use std::{path::Path, process::Stdio, time::Duration};

use anyhow::{Context, Result};
use serde::Deserialize;
use tokio::process::Command;

use super::within;
use crate::record::HealthStatus;

/// `pacsvault health` itself waits 8 seconds for a node.
const TIMEOUT: Duration = Duration::from_secs(15);
const OK: &str = "ok";

#[derive(Deserialize)]
struct Output {
    status: String,
    #[serde(default)]
    checks: Vec<Check>,
}

#[derive(Deserialize)]
struct Check {
    name: String,
    status: String,
}

/// Returns the status and the names of the failing checks.
pub async fn query(command: &[String], dir: &Path) -> Result<(HealthStatus, Vec<String>)> {
    let (program, arguments) = command.split_first().context("the command is empty")?;
    // In its own process group, the command does not receive the Ctrl-C that ends a run.
    let process = Command::new(program)
        .args(arguments)
        .current_dir(dir)
        .stdin(Stdio::null())
        .process_group(0)
        .kill_on_drop(true)
        .output();
    let printed = within(TIMEOUT, process)
        .await?
        .with_context(|| format!("cannot run {program}"))?;
    let output: Output = serde_json::from_slice(&printed.stdout).with_context(|| {
        let message = String::from_utf8_lossy(&printed.stderr);
        format!(
            "{program} printed no JSON health report ({})",
            message.trim()
        )
    })?;
    let status = if output.status == OK {
        HealthStatus::Ok
    } else {
        HealthStatus::NotOk
    };
    let failing = output.checks.into_iter().filter(|check| check.status != OK);
    Ok((status, failing.map(|check| check.name).collect()))
}
