//! Tests the cleanup after a signal interrupts a chaos run. No node process may remain, and a
//! graceful exit must write a report.

use std::{
    collections::BTreeSet,
    fs,
    io::{BufRead, BufReader},
    path::{Path, PathBuf},
    process::{Child, ChildStderr, Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, ensure};
use pacsvault_chaos_live::{record::Run, report};
use pacsvault_harness::{output, send_signal};

/// The time limit for the cleanup, which normally takes seconds.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(120);

struct ChaosProcess {
    child: Child,
    lines: std::io::Lines<BufReader<ChildStderr>>,
    output_dir: PathBuf,
}

impl ChaosProcess {
    /// Starts a run, and waits until it injects its first fault.
    fn start(scenario: &str, name: &str) -> anyhow::Result<Self> {
        let output_dir = PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join(name);
        if output_dir.exists() {
            fs::remove_dir_all(&output_dir)?;
        }
        let mut child = Command::new(env!("CARGO_BIN_EXE_pacsvault-chaos"))
            .args([
                "run",
                scenario,
                "--seed",
                "5",
                "--minutes",
                "10",
                "--network",
                "direct",
                "--bin-dir",
            ])
            .arg(pacsvault_testkit::cluster::bin_dir()?)
            .arg("--out")
            .arg(&output_dir)
            .stderr(Stdio::piped())
            .spawn()?;
        let lines =
            BufReader::new(child.stderr.take().context("standard error is not piped")?).lines();
        let mut process = Self {
            child,
            lines,
            output_dir,
        };
        process.wait_for_line("fault 1:")?;
        Ok(process)
    }

    /// Waits for a line on standard error that contains `pattern`.
    fn wait_for_line(&mut self, pattern: &str) -> anyhow::Result<String> {
        let mut seen = Vec::new();
        for line in &mut self.lines {
            let line = line?;
            if line.contains(pattern) {
                return Ok(line);
            }
            seen.push(line);
        }
        anyhow::bail!(
            "the process exited without printing {pattern:?}:\n{}",
            seen.join("\n")
        )
    }

    /// Returns the PIDs of the node processes that the run has started.
    fn node_pids(&self) -> anyhow::Result<BTreeSet<u32>> {
        let parent_line = format!("PPid:\t{}", self.child.id());
        let mut pids = BTreeSet::new();
        for entry in fs::read_dir("/proc")? {
            let Ok(pid) = entry?.file_name().to_string_lossy().parse::<u32>() else {
                continue;
            };
            let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
            if status.lines().any(|line| line == parent_line) && is_node(pid) {
                pids.insert(pid);
            }
        }
        Ok(pids)
    }
}

impl Drop for ChaosProcess {
    fn drop(&mut self) {
        // The process has already exited, unless the test failed.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Returns the directory of the cluster to which a node process belongs.
fn cluster_dir(pid: u32) -> anyhow::Result<PathBuf> {
    let line = fs::read_to_string(format!("/proc/{pid}/cmdline"))?;
    let config = line
        .split('\0')
        .skip_while(|word| *word != "--config")
        .nth(1)
        .context("the node has no --config argument")?;
    Ok(Path::new(config)
        .ancestors()
        .nth(2)
        .context("the configuration file is not in a cluster directory")?
        .to_path_buf())
}

/// Returns whether `pid` is a running node. The name is checked because PIDs are reused.
fn is_node(pid: u32) -> bool {
    let is_zombie = |status: &str| status.lines().any(|line| line.starts_with("State:\tZ"));
    fs::read_to_string(format!("/proc/{pid}/comm"))
        .is_ok_and(|name| name.trim() == "pacsvault-node")
        && fs::read_to_string(format!("/proc/{pid}/status")).is_ok_and(|status| !is_zombie(&status))
}

fn wait_for_exit(nodes: &BTreeSet<u32>) -> anyhow::Result<()> {
    let started_at = Instant::now();
    while let Some(remaining) = nodes.iter().find(|pid| is_node(**pid)) {
        ensure!(
            started_at.elapsed() < CLEANUP_TIMEOUT,
            "node process {remaining} is still running"
        );
        thread::sleep(Duration::from_millis(20));
    }
    Ok(())
}

#[test]
fn sigterm_ends_run_gracefully() -> anyhow::Result<()> {
    let mut process = ChaosProcess::start("slow-site", "chaos-interrupted")?;
    let nodes = process.node_pids()?;
    ensure!(!nodes.is_empty(), "no node is running");
    send_signal(process.child.id(), "TERM")?;
    let kept_line = process.wait_for_line("The cluster's data and logs are kept in ")?;
    process.wait_for_line("error: interrupted by SIGTERM")?;
    ensure!(
        process.child.wait()?.code() == Some(128 + 15),
        "the exit code must indicate SIGTERM"
    );
    wait_for_exit(&nodes)?;
    let run: Run = report::read(&process.output_dir)?;
    ensure!(
        !run.passed && run.interrupted.as_deref() == Some("interrupted by SIGTERM"),
        "{:#?}",
        run.checks
    );
    ensure!(
        !run.faults.is_empty() && run.faults.iter().all(|fault| fault.ended_ms.is_some()),
        "{:#?}",
        run.faults
    );
    let failed: Vec<_> = run.checks.iter().filter(|check| !check.passed).collect();
    ensure!(
        failed.len() == 1,
        "only the completion check may fail: {failed:#?}"
    );
    let history_checked = run
        .checks
        .iter()
        .any(|check| check.name == "the history is consistent" && check.passed);
    ensure!(
        history_checked && run.totals.counts.writes_acked > 0,
        "the partial history must be checked: {:#?}",
        run.checks
    );
    let summary = fs::read_to_string(process.output_dir.join(report::SUMMARY_NAME))?;
    ensure!(summary.contains("interrupted by SIGTERM"), "{summary}");
    let (_, dir) = kept_line
        .split_once("are kept in ")
        .context("the output does not name the directory")?;
    Ok(fs::remove_dir_all(dir.trim())?)
}

#[test]
fn sigkill_leaves_no_processes_or_mounts() -> anyhow::Result<()> {
    let mut process = ChaosProcess::start("disk-full", "chaos-killed")?;
    let nodes = process.node_pids()?;
    let dir = cluster_dir(*nodes.first().context("no node is running")?)?;
    let is_mounted = || {
        fs::read_to_string("/proc/mounts")
            .is_ok_and(|mounts| mounts.contains(&dir.display().to_string()))
    };
    ensure!(is_mounted(), "no disks are mounted under {}", dir.display());
    process.child.kill()?;
    process.child.wait()?;
    wait_for_exit(&nodes)?;
    // The partial history can still be checked.
    let history = process.output_dir.join("history.jsonl");
    ensure!(fs::metadata(&history)?.len() > 0, "nothing was recorded");
    output(
        Command::new(env!("CARGO_BIN_EXE_pacsvault-chaos"))
            .arg("check")
            .arg(history),
    )?;
    let started_at = Instant::now();
    while is_mounted() {
        ensure!(
            started_at.elapsed() < CLEANUP_TIMEOUT,
            "a mount remains under {}",
            dir.display()
        );
        thread::sleep(Duration::from_millis(20));
    }
    Ok(fs::remove_dir_all(dir)?)
}
