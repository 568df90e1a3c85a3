//! Starts and stops the processes of a development cluster.
//!
//! Invariant: no process outlives `pacsvault dev`. The kernel kills each child when its parent exits, even if the parent
//! was killed with SIGKILL. Children run in their own process groups, so Ctrl-C reaches only the parent, which then stops
//! them in order.

use std::{
    collections::BTreeMap,
    env,
    fs::File,
    io::{Read, Seek, SeekFrom},
    path::{Path, PathBuf},
    process::{ExitStatus, Stdio},
    time::Duration,
};

use rustix::process::{Pid, Signal};
use tokio::process::{Child, Command};

use super::{directory::DataDirectory, failure, topology::GATEWAY};
use crate::{failure::Failure, output::shown};

/// How long processes have to exit after SIGTERM before they are killed.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);
/// How much of the end of a log is searched for its last line.
const LOG_TAIL_BYTES: u64 = 4096;
/// How long a `pacsvault` command may take during the startup.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(90);

/// The running nodes and gateway.
pub struct Processes {
    node_binary: PathBuf,
    gateway_binary: PathBuf,
    running: BTreeMap<&'static str, Child>,
}

impl Processes {
    /// Locates the server binaries. No process is started yet.
    pub fn new() -> Result<Self, Failure> {
        Ok(Self {
            node_binary: find_binary("pacsvault-node")?,
            gateway_binary: find_binary("pacsvault-gateway")?,
            running: BTreeMap::new(),
        })
    }

    /// Starts a process unless it is already running.
    pub fn start(&mut self, name: &'static str, directory: &DataDirectory) -> Result<(), Failure> {
        if self.running.contains_key(name) {
            return Ok(());
        }
        let log_path = directory.log(name);
        let open_log = || {
            let log = File::options().create(true).append(true).open(&log_path);
            log.map_err(|error| Failure::file("open", &log_path, &error))
        };
        let binary = if name == GATEWAY { &self.gateway_binary } else { &self.node_binary };
        let mut command = child_command(binary);
        command.arg("--config").arg(directory.config(name)).stdout(open_log()?).stderr(open_log()?);
        let child = command.spawn().map_err(|error| Failure::file("run", binary, &error))?;
        self.running.insert(name, child);
        Ok(())
    }

    /// Sends SIGKILL to all named processes, and then waits for them to exit.
    pub async fn kill(&mut self, names: &[&'static str]) {
        let mut children: Vec<Child> = names.iter().filter_map(|name| self.running.remove(name)).collect();
        for child in &children {
            send_signal(child, Signal::KILL);
        }
        for child in &mut children {
            // An error means that the child has already been reaped.
            let _ = child.wait().await;
        }
    }

    /// Stops all processes gracefully: first the gateway, so that it can finish its requests, and then the nodes.
    pub async fn shut_down(&mut self) {
        let gateway = self.running.remove(GATEWAY);
        terminate(gateway.into_iter().collect()).await;
        terminate(std::mem::take(&mut self.running).into_values().collect()).await;
    }

    /// Returns the processes that have exited on their own since the last call.
    pub fn take_exited(&mut self) -> Vec<(&'static str, ExitStatus)> {
        let mut exited = Vec::new();
        self.running.retain(|name, child| match child.try_wait() {
            Ok(Some(status)) => {
                exited.push((*name, status));
                false
            }
            Ok(None) | Err(_) => true,
        });
        exited
    }

    /// Returns the process ID, or `None` if the process is not running.
    pub fn pid(&self, name: &str) -> Option<u32> {
        self.running.get(name)?.id()
    }
}

/// Runs a `pacsvault` command in `directory` and returns its standard output. The command finds the cluster through the
/// `pacsvault.toml` in that directory.
pub async fn run_cli<'a>(directory: &Path, arguments: impl IntoIterator<Item = &'a str>) -> Result<String, Failure> {
    let arguments: Vec<&str> = arguments.into_iter().collect();
    let binary = own_binary()?;
    let mut command = child_command(&binary);
    // An empty home directory hides the user's configuration, which may describe a production cluster.
    command.current_dir(directory).env("HOME", directory).args(&arguments);
    let Ok(output) = tokio::time::timeout(COMMAND_TIMEOUT, command.output()).await else {
        let seconds = COMMAND_TIMEOUT.as_secs();
        return Err(failure(format!("`pacsvault {}` did not finish within {seconds} s", arguments.join(" "))));
    };
    let output = output.map_err(|error| Failure::file("run", &binary, &error))?;
    if !output.status.success() {
        let cause = String::from_utf8_lossy(&output.stderr);
        return Err(failure(format!("`pacsvault {}` failed: {cause}", arguments.join(" "))));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Returns a sentence that quotes the last line of a process's log.
pub fn describe_log(path: &Path) -> String {
    let read_tail = || {
        let mut file = File::open(path)?;
        file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(LOG_TAIL_BYTES)))?;
        let mut tail = Vec::new();
        file.take(LOG_TAIL_BYTES).read_to_end(&mut tail)?;
        std::io::Result::Ok(String::from_utf8_lossy(&tail).into_owned())
    };
    let tail = read_tail().unwrap_or_default();
    // Indented lines continue a message, for example with a backtrace.
    match tail.lines().rfind(|line| !line.is_empty() && !line.starts_with(' ') && *line != "Stack backtrace:") {
        Some(line) => format!("The last message in {} is: {line}", shown(path)),
        None => format!("{} is empty.", shown(path)),
    }
}

fn child_command(binary: &Path) -> Command {
    let mut command = Command::new(binary);
    command.stdin(Stdio::null()).process_group(0).kill_on_drop(true);
    // These variables take precedence over configuration files, and they may describe a production cluster.
    for (name, _) in env::vars_os() {
        if name.to_string_lossy().starts_with("PACSVAULT_") && name != "PACSVAULT_LOG" {
            command.env_remove(name);
        }
    }
    // The kernel sends the signal when the spawning thread exits. Commands run on the main thread, which exits last.
    let parent = rustix::process::getpid();
    let die_with_parent = move || {
        rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?;
        if rustix::process::getppid() == Some(parent) { Ok(()) } else { Err(rustix::io::Errno::SRCH.into()) }
    };
    #[allow(unsafe_code, reason = "the standard library has no safe way to set the parent-death signal of a child")]
    // SAFETY: the closure makes two system calls and neither allocates nor takes a lock, so it may run after `fork`.
    unsafe {
        command.pre_exec(die_with_parent);
    }
    command
}

async fn terminate(children: Vec<Child>) {
    let stops = children.into_iter().map(|mut child| async move {
        send_signal(&child, Signal::TERM);
        if tokio::time::timeout(SHUTDOWN_TIMEOUT, child.wait()).await.is_err() {
            // An error means that the child has exited in the meantime.
            let _ = child.kill().await;
        }
    });
    futures::future::join_all(stops).await;
}

fn send_signal(child: &Child, signal: Signal) {
    if let Some(pid) = child.id().and_then(|id| Pid::from_raw(i32::try_from(id).ok()?)) {
        // An error means that the child has already exited.
        let _ = rustix::process::kill_process(pid, signal);
    }
}

fn own_binary() -> Result<PathBuf, Failure> {
    env::current_exe().map_err(|error| failure(format!("cannot determine the path of pacsvault: {error}")))
}

/// Finds a binary next to this one, where it is most likely to be the same version, or else on `PATH`.
fn find_binary(name: &str) -> Result<PathBuf, Failure> {
    let sibling = own_binary()?.with_file_name(name);
    let search_path = env::var_os("PATH").unwrap_or_default();
    let on_path = env::split_paths(&search_path).map(|directory| directory.join(name));
    std::iter::once(sibling.clone()).chain(on_path).find(|path| path.is_file()).ok_or_else(|| {
        failure(format!("cannot find {name} at {} or on the PATH", shown(&sibling)))
            .hint("install pacsvault, pacsvault-node and pacsvault-gateway in the same directory")
    })
}
