//! A helper shell that cleans up after this process exits.
//!
//! # Invariants
//!
//! - Unless the guard was disarmed, the shell runs its script when its standard input closes. The
//!   kernel closes the pipe however this process exits, including through SIGKILL.
//! - No other child of this process keeps the pipe open, because the standard library creates pipes
//!   with close-on-exec.
//! - The shell has its own process group, so a keyboard interrupt does not reach it.

use std::{
    io::Write,
    os::unix::process::CommandExt,
    path::Path,
    process::{Child, Command, Stdio},
};

use anyhow::Context;

/// A script that kills every process whose configuration file is under the directory `$1`, and
/// unmounts the volumes in that directory.
const CLUSTER_CLEANUP_SCRIPT: &str = "for at in /proc/[0-9]*; do case $(tr '\\0' ' ' \
                                      <\"$at/cmdline\") in *\" --config $1/\"*) kill -9 \
                                      \"${at#/proc/}\";; esac; done 2>/dev/null; for volume in \
                                      \"$1\"/*/volume; do umount -l \"$volume\"; done 2>/dev/null";

/// Runs a cleanup script when the guard is dropped or this process exits, unless the guard was
/// disarmed.
pub struct CleanupGuard(Child);

impl CleanupGuard {
    /// Starts a guard that will run `script` with `arguments` as its positional parameters.
    ///
    /// # Errors
    /// Fails if the shell cannot be started.
    pub fn spawn<'a>(
        script: &str,
        arguments: impl IntoIterator<Item = &'a str>,
    ) -> anyhow::Result<Self> {
        let guarded_script = format!("read -r word && exit 0; {script}");
        let mut command = Command::new("sh");
        command
            .args(["-c", &guarded_script, "cleanup-guard"])
            .args(arguments);
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .process_group(0);
        Ok(Self(command.spawn().context(
            "cannot start the shell that cleans up after this process",
        )?))
    }

    /// Starts a guard that cleans up the cluster in `dir`.
    ///
    /// # Errors
    /// Fails if `dir` is not valid UTF-8 or the shell cannot be started.
    pub fn for_cluster(dir: &Path) -> anyhow::Result<Self> {
        Self::spawn(
            CLUSTER_CLEANUP_SCRIPT,
            [dir.to_str()
                .context("the cluster directory is not valid UTF-8")?],
        )
    }

    /// Makes the shell exit without running the script.
    pub fn disarm(&mut self) {
        if let Some(mut pipe) = self.0.stdin.take() {
            // The write fails only if the shell has already exited.
            let _ = pipe.write_all(b"disarmed\n");
        }
    }
}

impl Drop for CleanupGuard {
    fn drop(&mut self) {
        drop(self.0.stdin.take());
        // `Drop` cannot report a failure of the shell.
        let _ = self.0.wait();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOUCH: &str = "touch \"$1\"";

    #[test]
    fn script_runs_on_drop_unless_disarmed() -> anyhow::Result<()> {
        let dir = std::env::temp_dir().join(format!("cleanup-guard-{}", std::process::id()));
        std::fs::create_dir_all(&dir)?;
        let armed_marker = dir.join("still armed");
        let disarmed_marker = dir.join("disarmed");
        drop(CleanupGuard::spawn(
            TOUCH,
            [armed_marker.to_str().context("non-UTF-8 path")?],
        )?);
        let mut disarmed =
            CleanupGuard::spawn(TOUCH, [disarmed_marker.to_str().context("non-UTF-8 path")?])?;
        disarmed.disarm();
        drop(disarmed);
        assert!(armed_marker.exists() && !disarmed_marker.exists());
        std::fs::remove_dir_all(dir)?;
        Ok(())
    }
}
