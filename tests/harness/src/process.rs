//! Starts, signals, waits for and measures child processes. Nodes, gateways and development
//! clusters all use these functions.

use std::{
    ffi::OsStr,
    fs::{self, File},
    io,
    os::unix::process::CommandExt,
    path::Path,
    process::{Child, Command, ExitStatus, Stdio},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, bail};

const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Runs a command and returns its standard output. If the command fails, the error contains its
/// standard error.
pub fn output(command: &mut Command) -> anyhow::Result<String> {
    let program = command.get_program().to_string_lossy().into_owned();
    let arguments: Vec<_> = command
        .get_args()
        .map(|argument| argument.to_string_lossy().into_owned())
        .collect();
    let command_line = format!("{program} {}", arguments.join(" "));
    let output = command
        .output()
        .with_context(|| format!("cannot run {command_line}"))?;
    if !output.status.success() {
        bail!(
            "{command_line}: {}\n{}",
            output.status,
            String::from_utf8_lossy(&output.stderr).trim()
        );
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Returns a command for a client program. The command does not inherit connection settings from
/// the environment, because they would refer to another cluster.
pub(crate) fn client_command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    for name in [
        "CONFIG",
        "ENDPOINTS",
        "CA",
        "CERT",
        "KEY",
        "KEYRING",
        "SITE",
        "TENANT",
        "TOKEN",
    ] {
        command.env_remove(format!("PACSVAULT_{name}"));
    }
    command
}

/// Starts a server with the configuration file `config`, and appends its output to `log`.
///
/// The server gets its own process group, so that a keyboard interrupt does not reach it. The
/// cluster's cleanup guard recognizes it by the `--config` argument.
pub(crate) fn spawn_server(mut command: Command, config: &Path, log: &Path) -> io::Result<Child> {
    let log = File::options().create(true).append(true).open(log)?;
    command
        .arg("--config")
        .arg(config)
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log);
    command.process_group(0).spawn()
}

/// Sends a signal, such as `TERM`, to a process.
pub fn send_signal(pid: u32, signal: &str) -> anyhow::Result<()> {
    // Use the shell's built-in `kill`, because not every machine has the program. The separate
    // process group protects the shell from a keyboard interrupt.
    let arguments = ["-c", "kill -s \"$0\" \"$1\"", signal, &pid.to_string()];
    output(Command::new("sh").args(arguments).process_group(0)).map(drop)
}

/// Waits for `child` to exit. Returns `None` if it is still running after `timeout`.
pub fn wait_for_exit(child: &mut Child, timeout: Duration) -> io::Result<Option<ExitStatus>> {
    let started_at = Instant::now();
    loop {
        let status = child.try_wait()?;
        if status.is_some() || started_at.elapsed() > timeout {
            return Ok(status);
        }
        thread::sleep(EXIT_POLL_INTERVAL);
    }
}

/// Returns the resident memory of a process in bytes, or 0 if the process has exited.
pub fn resident_bytes(pid: u32) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let resident_kib = status
        .lines()
        .find_map(|line| line.strip_prefix("VmRSS:"))
        .and_then(|text| {
            text.trim()
                .trim_end_matches(" kB")
                .trim()
                .parse::<u64>()
                .ok()
        });
    resident_kib.unwrap_or(0) * 1024
}

/// Returns the user and system CPU time of a process in seconds. Linux reports it in hundredths of
/// a second.
pub fn cpu_seconds(pid: u32) -> f64 {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let after_name = stat
        .rsplit_once(')')
        .map(|(_, rest)| rest)
        .unwrap_or_default();
    let fields: Vec<&str> = after_name.split_whitespace().collect();
    let ticks = |index: usize| {
        fields
            .get(index)
            .and_then(|text| text.parse::<f64>().ok())
            .unwrap_or(0.0)
    };
    // These are the `utime` and `stime` fields of proc(5), counted from the field after the name.
    (ticks(11) + ticks(12)) / 100.0
}
