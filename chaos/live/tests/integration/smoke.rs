//! End-to-end tests of `pacsvault-chaos run` with real node processes. Each takes less than a
//! minute.

use std::{
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::ensure;
use pacsvault_chaos_live::{
    record::{FaultRecord, Run},
    report,
};

/// Runs a scenario that must pass, and returns its record and its output directory.
fn run_scenario(arguments: &[&str], name: &str) -> anyhow::Result<(Run, PathBuf)> {
    let output_dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
    let mut command = Command::new(env!("CARGO_BIN_EXE_pacsvault-chaos"));
    command
        .arg("run")
        .args(arguments)
        .arg("--bin-dir")
        .arg(pacsvault_testkit::cluster::bin_dir()?)
        .arg("--out")
        .arg(&output_dir);
    let status = command.status()?;
    let run = report::read(&output_dir)?;
    ensure!(status.success() && run.passed, "{:#?}", run.checks);
    ensure!(
        run.totals.faults > 0 && run.totals.counts.writes_acked > 0,
        "{:?}",
        run.totals
    );
    ensure!(
        run.skipped_checks.is_empty() && run.timings.starts_with("fast"),
        "{:?} {}",
        run.skipped_checks,
        run.timings
    );
    Ok((run, output_dir))
}

#[test]
fn site_outages_lose_no_data() -> anyhow::Result<()> {
    let (run, output_dir) = run_scenario(
        &[
            "site-outage",
            "--seed",
            "1",
            "--minutes",
            "0.2",
            "--network",
            "direct",
        ],
        "chaos-smoke",
    )?;
    ensure!(
        run.outages.iter().all(|outage| outage.sites.len() == 3),
        "{:?}",
        run.outages
    );
    let history = output_dir.join("history.jsonl");
    let check_status = Command::new(env!("CARGO_BIN_EXE_pacsvault-chaos"))
        .arg("check")
        .arg(history)
        .status()?;
    ensure!(check_status.success(), "the history must be consistent");
    Ok(())
}

#[test]
fn full_partition_acknowledges_no_writes() -> anyhow::Result<()> {
    let (run, _) = run_scenario(
        &["three-way-partition", "--seed", "1", "--minutes", "0.3"],
        "chaos-smoke-split",
    )?;
    ensure!(
        run.network == "proxy" && run.load_ended_ms.is_some(),
        "{}",
        run.network
    );
    let is_full_partition = |fault: &&FaultRecord| fault.kind == "full partition";
    let verified = run
        .faults
        .iter()
        .filter(is_full_partition)
        .all(|fault| fault.effect.contains("no traffic on"));
    ensure!(
        verified
            && run
                .faults
                .iter()
                .any(|fault| fault.kind == "full partition"),
        "{:#?}",
        run.faults
    );
    Ok(())
}
