//! Starts and stops the processes of a development cluster.
//!
//! # Invariants
//!
//! No process outlives `pacsvault dev`. The kernel kills each child when its parent exits, even if
//! the parent was killed with SIGKILL. Children run in their own process groups, so Ctrl-C reaches
//! only the parent, which then stops them in order.

use std::{
    collections::BTreeMap,
    env,
    fs::File,
    io::{Read, Seek, SeekFrom},
    path::{Path, PathBuf},
    process::ExitStatus,
    time::Duration,
};

use pacsvault_client::config::ENV_DEV_SOCKET;
use pacsvault_view::text::path_text;
use rustix::process::{Pid, Signal};
use tokio::process::Child;

use crate::dev::{
    Error,
    command::{child_command, current_binary},
    control::{RUN_DIRECTORY, SOCKET_FILE},
    directory::DataDirectory,
    topology::GATEWAY,
};

/// How long processes have to exit after SIGTERM before they are killed.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);
/// How much of the end of a log is searched for its last line.
const LOG_TAIL_BYTES: u64 = 4096;

/// The running nodes and gateway.
pub struct Processes {
    node_binary: PathBuf,
    gateway_binary: PathBuf,
    running: BTreeMap<&'static str, Child>,
}

impl Processes {
    /// Locates the server binaries. No process is started yet.
    pub fn new() -> Result<Self, Error> {
        Ok(Self {
            node_binary: find_binary("pacsvault-node")?,
            gateway_binary: find_binary("pacsvault-gateway")?,
            running: BTreeMap::new(),
        })
    }

    /// Starts a process unless it is already running.
    pub fn start(&mut self, name: &'static str, directory: &DataDirectory) -> Result<(), Error> {
        if self.running.contains_key(name) {
            return Ok(());
        }
        let log_path = directory.log_path(name);
        let open_log = || {
            let log = File::options().create(true).append(true).open(&log_path);
            log.map_err(|error| Error::file("open", &log_path, error))
        };
        let binary = if name == GATEWAY {
            &self.gateway_binary
        } else {
            &self.node_binary
        };
        let mut command = child_command(binary);
        command
            .arg("--config")
            .arg(directory.config_path(name))
            .stdout(open_log()?)
            .stderr(open_log()?);
        if name == GATEWAY {
            // The path is relative, because socket addresses are limited to 107 bytes.
            command
                .current_dir(directory.path().join(RUN_DIRECTORY))
                .env(ENV_DEV_SOCKET, SOCKET_FILE);
        }
        let child = command
            .spawn()
            .map_err(|error| Error::file("run", binary, error))?;
        self.running.insert(name, child);
        Ok(())
    }

    /// Sends SIGKILL to all named processes, and then waits for them to exit.
    pub async fn kill(&mut self, names: &[&'static str]) {
        let mut children: Vec<Child> = names
            .iter()
            .filter_map(|name| self.running.remove(name))
            .collect();
        for child in &children {
            send_signal(child, Signal::KILL);
        }
        for child in &mut children {
            // An error means that the child has already been reaped.
            let _ = child.wait().await;
        }
    }

    /// Stops all processes gracefully: first the gateway, so that it can finish its requests, and
    /// then the nodes.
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

/// Returns a sentence that quotes the last line of a process's log.
pub fn describe_log(path: &Path) -> String {
    let read_tail = || {
        let mut file = File::open(path)?;
        file.seek(SeekFrom::Start(
            file.metadata()?.len().saturating_sub(LOG_TAIL_BYTES),
        ))?;
        let mut tail = Vec::new();
        file.take(LOG_TAIL_BYTES).read_to_end(&mut tail)?;
        std::io::Result::Ok(String::from_utf8_lossy(&tail).into_owned())
    };
    let tail = read_tail().unwrap_or_default();
    // Indented lines continue a message, for example with a backtrace.
    match tail
        .lines()
        .rfind(|line| !line.is_empty() && !line.starts_with(' ') && *line != "Stack backtrace:")
    {
        Some(line) => format!("The last message in {} is: {line}", path_text(path)),
        None => format!("{} is empty.", path_text(path)),
    }
}

/// Sends SIGTERM to all `children` concurrently, and kills those that are still running after
/// `SHUTDOWN_TIMEOUT`.
async fn terminate(children: Vec<Child>) {
    let stops = children.into_iter().map(|mut child| async move {
        send_signal(&child, Signal::TERM);
        if tokio::time::timeout(SHUTDOWN_TIMEOUT, child.wait())
            .await
            .is_err()
        {
            // An error means that the child has exited in the meantime.
            let _ = child.kill().await;
        }
    });
    futures::future::join_all(stops).await;
}

fn send_signal(child: &Child, signal: Signal) {
    if let Some(pid) = child
        .id()
        .and_then(|id| Pid::from_raw(i32::try_from(id).ok()?))
    {
        // An error means that the child has already exited.
        let _ = rustix::process::kill_process(pid, signal);
    }
}

/// Finds a binary next to this one, where it is most likely to be the same version, or else on
/// `PATH`.
pub fn find_binary(name: &str) -> Result<PathBuf, Error> {
    let sibling = current_binary()?.with_file_name(name);
    let search_path = env::var_os("PATH").unwrap_or_default();
    let on_path = env::split_paths(&search_path).map(|directory| directory.join(name));
    std::iter::once(sibling.clone())
        .chain(on_path)
        .find(|path| path.is_file())
        .and_then(|path| std::path::absolute(path).ok())
        .ok_or_else(|| Error::BinaryNotFound {
            name: name.to_owned(),
            expected: sibling,
        })
}
