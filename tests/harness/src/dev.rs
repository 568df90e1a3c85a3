//! Runs `pacsvault dev` as a child process, for the demo and for the tests of that command.

use std::{
    io::{BufRead, BufReader},
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
};

use anyhow::{Context, bail};
use serde_json::Value;

use crate::{
    cleanup_guard::CleanupGuard,
    process::{client_command, output, send_signal},
};

/// Number of consecutive ports that `pacsvault dev` needs.
pub const DEV_PORT_COUNT: usize = 17;

/// A running development cluster. It is shut down when the value is dropped or this process exits.
pub struct DevCluster {
    /// The output of `pacsvault dev --json`.
    pub info: Value,
    binary: PathBuf,
    home: PathBuf,
    child: Child,
    cleanup_guard: Option<CleanupGuard>,
}

impl DevCluster {
    /// Returns a `pacsvault` command whose home and working directory are `home`. It is isolated
    /// from the user's own configuration and development cluster.
    pub fn isolated_command(binary: &Path, home: &Path) -> Command {
        let mut command = client_command(binary);
        command
            .env("HOME", home)
            .env_remove("XDG_STATE_HOME")
            .current_dir(home);
        command
    }

    /// Runs `pacsvault dev` with `arguments` and waits until the cluster is ready.
    ///
    /// # Errors
    /// Fails if the command exits before it is ready. Its messages are in `dev.log` in `home`.
    pub fn start(binary: &Path, home: &Path, arguments: &[&str]) -> anyhow::Result<Self> {
        let log = home.join("dev.log");
        let mut command = Self::isolated_command(binary, home);
        command
            .args(["dev", "--json"])
            .args(arguments)
            .stdout(Stdio::piped())
            .stderr(std::fs::File::create(&log)?);
        let mut child = command
            .spawn()
            .with_context(|| format!("cannot run {}", binary.display()))?;
        let mut cleanup_guard =
            CleanupGuard::spawn("kill \"$1\"", [child.id().to_string().as_str()])?;
        let mut line = String::new();
        BufReader::new(child.stdout.take().context("no pipe")?).read_line(&mut line)?;
        if line.is_empty() {
            cleanup_guard.disarm();
            bail!(
                "pacsvault dev failed ({}): {}",
                child.wait()?,
                std::fs::read_to_string(log)?
            );
        }
        let info = serde_json::from_str(&line)?;
        Ok(Self {
            info,
            binary: binary.to_owned(),
            home: home.to_owned(),
            child,
            cleanup_guard: Some(cleanup_guard),
        })
    }

    /// Returns a `pacsvault` command without connection settings, which finds this cluster
    /// automatically.
    pub fn command(&self) -> Command {
        Self::isolated_command(&self.binary, &self.home)
    }

    /// Runs a `pacsvault` command and returns its standard output.
    pub fn run(&self, arguments: &[&str]) -> anyhow::Result<String> {
        output(self.command().args(arguments))
    }

    /// Sends a signal such as `INT` to `pacsvault dev` and waits for it to exit.
    pub fn signal_and_wait(mut self, signal: &str) -> anyhow::Result<ExitStatus> {
        send_signal(self.child.id(), signal)?;
        if let Some(cleanup_guard) = &mut self.cleanup_guard {
            cleanup_guard.disarm();
        }
        Ok(self.child.wait()?)
    }
}

impl Drop for DevCluster {
    fn drop(&mut self) {
        // Dropping the cleanup guard sends SIGTERM. Nothing can be done here if waiting fails.
        drop(self.cleanup_guard.take());
        let _ = self.child.wait();
    }
}
