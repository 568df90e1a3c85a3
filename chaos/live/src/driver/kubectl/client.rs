//! Runs `kubectl` commands.
//!
//! # Invariants
//!
//! - No call runs longer than its timeout.
//! - A missing binary, an unreachable API server and a missing permission produce different errors,
//!   each with a hint.

use std::{
    io::{Read, Write},
    os::unix::process::CommandExt,
    process::{Child, Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, anyhow, bail};

use super::options::Options;

/// The interval for checking whether `kubectl` has exited.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Runs `kubectl` commands in one namespace.
pub(super) struct KubectlClient {
    options: Options,
}

impl KubectlClient {
    pub(super) fn new(options: &Options) -> Self {
        Self {
            options: options.clone(),
        }
    }

    pub(super) fn namespace(&self) -> &str {
        &self.options.namespace
    }

    /// Runs a shell script that modifies a pod. A dry run prints the command instead.
    pub(super) fn run_script(&self, pod: &str, script: &str) -> anyhow::Result<String> {
        self.modify(&self.exec_arguments(pod, script), None)
    }

    /// Runs a read-only shell script in a pod, even in a dry run.
    pub(super) fn run_read_only_script(&self, pod: &str, script: &str) -> anyhow::Result<String> {
        self.read(&self.exec_arguments(pod, script))
    }

    /// Returns the log of a pod's node. `flag` selects a part of it, for example `--since=5s` or
    /// `--previous`.
    pub(super) fn log(&self, pod: &str, flag: &str) -> anyhow::Result<String> {
        let container = self
            .options
            .container
            .iter()
            .flat_map(|container| ["-c", container.as_str()]);
        let command: Vec<&str> = ["logs", pod]
            .into_iter()
            .chain(container)
            .chain([flag])
            .collect();
        self.read(&command)
    }

    fn exec_arguments<'a>(&'a self, pod: &'a str, script: &'a str) -> Vec<&'a str> {
        let container = self
            .options
            .container
            .iter()
            .flat_map(|container| ["-c", container.as_str()]);
        ["exec", pod]
            .into_iter()
            .chain(container)
            .chain(["--", "sh", "-c", script])
            .collect()
    }

    pub(super) fn dry_run(&self) -> bool {
        self.options.dry_run
    }

    /// Runs a read-only command, and returns its standard output.
    pub(super) fn read(&self, arguments: &[&str]) -> anyhow::Result<String> {
        self.call(arguments, None)
    }

    /// Runs a command that modifies the cluster. A dry run prints the command instead.
    pub(super) fn modify(&self, arguments: &[&str], input: Option<&str>) -> anyhow::Result<String> {
        if !self.options.dry_run {
            return self.call(arguments, input);
        }
        let input = input.map_or(String::new(), |text| format!(" <<'EOF'\n{text}\nEOF"));
        println!("{}{input}", self.format_command(arguments));
        Ok(String::new())
    }

    fn full_arguments<'a>(&'a self, arguments: &[&'a str]) -> Vec<&'a str> {
        let context = self
            .options
            .context
            .iter()
            .flat_map(|context| ["--context", context.as_str()]);
        context
            .chain(["-n", self.options.namespace.as_str()])
            .chain(arguments.iter().copied())
            .collect()
    }

    /// Formats a command as it would be typed in a shell.
    fn format_command(&self, arguments: &[&str]) -> String {
        let is_safe = |word: &str| {
            word.chars().all(|character| {
                character.is_ascii_alphanumeric() || "-_./=,:!".contains(character)
            })
        };
        let quoted = |word: &str| match is_safe(word) && !word.is_empty() {
            true => word.to_owned(),
            false => format!("'{}'", word.replace('\'', "'\\''")),
        };
        let words: Vec<String> = self
            .full_arguments(arguments)
            .into_iter()
            .map(quoted)
            .collect();
        format!("{} {}", self.options.binary.display(), words.join(" "))
    }

    fn call(&self, arguments: &[&str], input: Option<&str>) -> anyhow::Result<String> {
        let command_line = self.format_command(arguments);
        let mut child = Command::new(&self.options.binary)
            .args(self.full_arguments(arguments))
            .stdin(if input.is_some() {
                Stdio::piped()
            } else {
                Stdio::null()
            })
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            // Use a separate process group, so that Ctrl-C does not abort a change halfway.
            .process_group(0)
            .spawn()
            .with_context(|| {
                format!(
                    "cannot run {}; install kubectl, or set its path with --kubectl",
                    self.options.binary.display()
                )
            })?;
        if let (Some(mut pipe), Some(text)) = (child.stdin.take(), input) {
            let text = text.to_owned();
            // Write from a separate thread, so that the timeout applies even if the child does not
            // read. If the child exits early, its own error explains why.
            thread::spawn(move || pipe.write_all(text.as_bytes()));
        }
        let stdout = spawn_reader(child.stdout.take());
        let stderr = spawn_reader(child.stderr.take());
        let status = self
            .wait(&mut child)
            .with_context(|| format!("`{command_line}` did not finish"))?;
        let join_reader = |reader: thread::JoinHandle<Vec<u8>>| {
            reader
                .join()
                .map_err(|_| anyhow!("cannot read the output of `{command_line}`"))
        };
        let stdout = join_reader(stdout)?;
        let stderr = join_reader(stderr)?;
        if status.success() {
            return Ok(String::from_utf8_lossy(&stdout).into_owned());
        }
        let stderr = String::from_utf8_lossy(&stderr).trim().to_owned();
        bail!("`{command_line}` failed: {stderr}{}", hint(&stderr))
    }

    fn wait(&self, child: &mut Child) -> anyhow::Result<std::process::ExitStatus> {
        let deadline = Instant::now() + self.options.call_timeout;
        loop {
            if let Some(status) = child.try_wait()? {
                return Ok(status);
            }
            if Instant::now() >= deadline {
                // An error means that the child has already exited.
                let _ = child.kill();
                child.wait()?;
                bail!(
                    "timed out after {} s; check that `kubectl get nodes` works",
                    self.options.call_timeout.as_secs_f32()
                );
            }
            thread::sleep(POLL_INTERVAL);
        }
    }
}

fn spawn_reader(pipe: Option<impl Read + Send + 'static>) -> thread::JoinHandle<Vec<u8>> {
    thread::spawn(move || {
        let mut bytes = Vec::new();
        if let Some(mut pipe) = pipe {
            // The output before a read error is still useful.
            let _ = pipe.read_to_end(&mut bytes);
        }
        bytes
    })
}

/// Returns a hint for a `kubectl` error message, or an empty string.
fn hint(error: &str) -> &'static str {
    let contains_any = |words: &[&str]| words.iter().any(|word| error.contains(word));
    if contains_any(&["Forbidden", "forbidden"]) {
        "\nhint: in this namespace, the account needs get, list and delete on pods, get on \
         pods/log, create on pods/exec, and get, list, create, patch and delete on networkpolicies"
    } else if contains_any(&[
        "connection refused",
        "no such host",
        "Unable to connect",
        "was refused",
    ]) {
        "\nhint: the Kubernetes API server is unreachable; select a cluster with --context, or set \
         KUBECONFIG"
    } else if contains_any(&["context was not found", "does not exist"]) {
        "\nhint: list the available contexts with `kubectl config get-contexts`"
    } else {
        ""
    }
}
