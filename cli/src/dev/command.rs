//! Builds child processes that ignore the configuration of the user and do not outlive their
//! parent.

use std::{
    env,
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use pacsvault_admin::installation::CLIENT_CONFIG_FILE;
use rustix::process::Signal;
use tokio::process::Command;

use crate::dev::Error;

/// How long a `pacsvault` command may take during the startup.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(90);

/// Runs a `pacsvault` command in `directory` and returns its standard output. The command finds the
/// cluster through the `config.toml` in that directory, if there is one.
pub async fn run_cli<'a>(
    directory: &Path,
    arguments: impl IntoIterator<Item = &'a str>,
) -> Result<String, Error> {
    let arguments: Vec<&str> = arguments.into_iter().collect();
    let binary = current_binary()?;
    let mut command = child_command(&binary);
    // Pointing `HOME` at `directory` hides the user's configuration, which may describe a
    // production cluster.
    command
        .current_dir(directory)
        .env("HOME", directory)
        .args(&arguments);
    if directory.join(CLIENT_CONFIG_FILE).exists() {
        command.env("PACSVAULT_CONFIG", CLIENT_CONFIG_FILE);
    }
    let Ok(output) = tokio::time::timeout(COMMAND_TIMEOUT, command.output()).await else {
        let seconds = COMMAND_TIMEOUT.as_secs();
        return Err(Error::unavailable(format!(
            "`pacsvault {}` did not finish within {seconds} s",
            arguments.join(" ")
        )));
    };
    let output = output.map_err(|error| Error::file("run", &binary, error))?;
    if !output.status.success() {
        let cause = String::from_utf8_lossy(&output.stderr);
        return Err(Error::unavailable(format!(
            "`pacsvault {}` failed: {cause}",
            arguments.join(" ")
        )));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Returns a command that runs `binary` in its own process group, without the user's `PACSVAULT_*`
/// settings. The kernel kills the process when its parent exits.
pub fn child_command(binary: &Path) -> Command {
    let mut command = Command::new(binary);
    command
        .stdin(Stdio::null())
        .process_group(0)
        .kill_on_drop(true);
    // These variables take precedence over configuration files, and they may describe a production
    // cluster.
    for (name, _) in env::vars_os() {
        if name.to_string_lossy().starts_with("PACSVAULT_") && name != "PACSVAULT_LOG" {
            command.env_remove(name);
        }
    }
    // The kernel sends the signal when the spawning thread exits. Children are spawned from the
    // main thread, which exits last.
    let parent = rustix::process::getpid();
    let die_with_parent = move || {
        rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?;
        if rustix::process::getppid() == Some(parent) {
            Ok(())
        } else {
            Err(rustix::io::Errno::SRCH.into())
        }
    };
    #[allow(
        unsafe_code,
        reason = "the standard library has no safe way to set the parent-death signal of a child"
    )]
    // SAFETY: the closure makes two system calls and neither allocates nor takes a lock, so it may
    // run after `fork`.
    unsafe {
        command.pre_exec(die_with_parent);
    }
    command
}

pub fn current_binary() -> Result<PathBuf, Error> {
    env::current_exe().map_err(|error| {
        Error::unavailable(format!("cannot determine the path of pacsvault: {error}"))
    })
}
