//! Runs the fault injector with the hospital workload. See `docs/operations/chaos-testing.md`.

use std::{
    env, fs,
    path::Path,
    process::{Command, ExitStatus},
};

use anyhow::{Context, ensure};
use pacsvault_testkit::{cluster::bin_dir, python};
use serde_json::Value;

#[test]
fn loss_of_leader_site_or_link_is_tolerated() -> anyhow::Result<()> {
    ensure_passes(&["site-outage", "cut-link", "--fault-seconds", "55"])
}

#[test]
fn cut_link_between_two_sites_is_tolerated() -> anyhow::Result<()> {
    // With this seed, the link is not that of the witness.
    ensure_passes(&[
        "cut-link",
        "--topology=two-sites-witness",
        "--fault-seconds=40",
        "--seed=1",
    ])
}

#[test]
fn disabled_fsync_is_detected() -> anyhow::Result<()> {
    run_injector(&["blackout", "--disable-fsync"], |status, out| {
        ensure!(!status.success(), "the run passed without fsync");
        let report = fs::read(out.join("report.json")).context("cannot read the report")?;
        let report: Value = serde_json::from_slice(&report)?;
        let findings = &report["totals"]["findings"];
        ensure!(
            findings["lost"].as_u64().is_some_and(|count| count > 0),
            "no instance was reported as lost: {findings}"
        );
        Ok(())
    })
}

#[test]
#[ignore = "injects faults for 30 minutes"]
fn random_faults_are_tolerated_with_three_sites() -> anyhow::Result<()> {
    ensure_passes(&["--topology", "three-sites", "--minutes", "30"])
}

#[test]
#[ignore = "injects faults for 30 minutes"]
fn random_faults_are_tolerated_with_two_sites_witness() -> anyhow::Result<()> {
    ensure_passes(&["--topology", "two-sites-witness", "--minutes", "30"])
}

#[test]
#[ignore = "injects faults for 30 minutes"]
fn random_faults_are_tolerated_with_two_sites_cloud() -> anyhow::Result<()> {
    ensure_passes(&["--topology", "two-sites-cloud", "--minutes", "30"])
}

#[test]
#[ignore = "injects faults for 30 minutes"]
fn random_faults_are_tolerated_with_cold_tier() -> anyhow::Result<()> {
    ensure_passes(&["--topology", "cold-tier", "--minutes", "30"])
}

#[test]
#[ignore = "takes about 15 minutes"]
fn five_years_of_planned_changes_cause_no_outage() -> anyhow::Result<()> {
    ensure_passes(&["--five-years"])
}

fn ensure_passes(arguments: &[&str]) -> anyhow::Result<()> {
    run_injector(arguments, |status, _| {
        ensure!(status.success(), "the run failed: {status}");
        Ok(())
    })
}

/// Calls `check` with the exit status and the output directory, which is kept if the check fails.
fn run_injector(
    arguments: &[&str],
    check: impl FnOnce(ExitStatus, &Path) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let dir = tempfile::TempDir::with_prefix_in("chaos-", env!("CARGO_TARGET_TMPDIR"))?.keep();
    let out = dir.join("run");
    let status = Command::new(python()?)
        .args(["-m", "injector", "--binaries"])
        .arg(bin_dir()?)
        .arg("--out")
        .arg(&out)
        .args(arguments)
        .status()?;
    check(status, &out).with_context(|| format!("see the logs in {}", out.display()))?;
    if env::var_os("PACSVAULT_KEEP").is_none() {
        fs::remove_dir_all(dir)?;
    }
    Ok(())
}
