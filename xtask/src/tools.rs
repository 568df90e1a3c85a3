//! Shared helpers for running external programs and for locating, reading and writing files in the
//! checkout.

use std::{
    env,
    ffi::{OsStr, OsString},
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, bail};
pub use pacsvault_harness::output;

use crate::cache;

/// Returns the top directory of the checkout.
pub fn root() -> PathBuf {
    // Prefer the value that Cargo sets at run time, because the compile-time value can belong to
    // another checkout that shares the target directory.
    let manifest_dir =
        env::var_os("CARGO_MANIFEST_DIR").unwrap_or_else(|| env!("CARGO_MANIFEST_DIR").into());
    Path::new(&manifest_dir)
        .parent()
        .map(Path::to_path_buf)
        .unwrap_or_default()
}

/// Returns Cargo's target directory.
pub fn target_dir() -> PathBuf {
    root().join(env::var_os("CARGO_TARGET_DIR").unwrap_or_else(|| "target".into()))
}

/// Returns `PATH` with the launchers of cached test tools in front, and the system's `sbin`
/// directories at the end.
pub fn search_path() -> OsString {
    let mut path = cache::bin_dir().into_os_string();
    if let Some(inherited) = env::var_os("PATH").filter(|inherited| !inherited.is_empty()) {
        path.push(":");
        path.push(inherited);
    }
    path.push(":/usr/sbin:/sbin");
    path
}

/// Returns a command for `program` whose `PATH` is [`search_path`]. That path applies to `program`
/// and to the programs that it starts.
pub fn command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    command.env("PATH", search_path());
    command
}

/// Returns a command for the Cargo that started this process, with the checkout as its working
/// directory.
pub fn cargo_command() -> Command {
    let mut command = Command::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    command.current_dir(root());
    command
}

/// Prints a command, runs it and waits for it to exit.
///
/// # Errors
/// Fails if the command cannot be started or exits unsuccessfully. The error includes the command
/// line.
pub fn run(command: &mut Command) -> anyhow::Result<()> {
    let command_line = format_command(command);
    eprintln!("$ {command_line}");
    let status = command
        .status()
        .with_context(|| format!("cannot run {command_line}"))?;
    if status.success() {
        Ok(())
    } else {
        bail!("{command_line}: {status}")
    }
}

fn format_command(command: &Command) -> String {
    let program = Path::new(command.get_program());
    let name = program
        .file_name()
        .unwrap_or(command.get_program())
        .to_string_lossy()
        .into_owned();
    let arguments = command
        .get_args()
        .map(|argument| argument.to_string_lossy().into_owned());
    std::iter::once(name)
        .chain(arguments)
        .collect::<Vec<_>>()
        .join(" ")
}

/// Returns whether the arguments for another program ask for its help text.
pub fn requests_help(arguments: &[String]) -> bool {
    arguments
        .iter()
        .any(|argument| argument == "--help" || argument == "-h")
}

/// Returns whether the program `name` is on [`search_path`].
pub fn on_path(name: &str) -> bool {
    env::split_paths(&search_path()).any(|dir| dir.join(name).is_file())
}

/// Writes generated files, each given as a path and its content.
pub fn write_generated(files: &[(PathBuf, String)]) -> anyhow::Result<()> {
    for (path, text) in files {
        if let Some(dir) = path.parent() {
            fs::create_dir_all(dir)?;
        }
        fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))?;
    }
    Ok(())
}

/// Fails if a file differs from the content that [`write_generated`] would write.
pub fn check_generated(files: &[(PathBuf, String)]) -> anyhow::Result<()> {
    for (path, text) in files {
        if fs::read_to_string(path).ok().as_ref() != Some(text) {
            bail!(
                "{} is not up to date: run `cargo xtask fix`",
                path.display()
            );
        }
    }
    Ok(())
}

/// Returns the name of the image that `cargo xtask image` builds. The manifests in
/// `deploy/kubernetes` use the same name.
pub fn image_name() -> String {
    format!("localhost/pacsvault:{}", env!("CARGO_PKG_VERSION"))
}

/// Returns the name of the backup image that `cargo xtask image` builds.
pub fn backup_image_name() -> String {
    image_name().replace(':', "-backup:")
}

/// Describes the current commit, with the suffix `-dirty` if there are uncommitted changes. The
/// commit is reported as unknown if `PACSVAULT_BIN_DIR` selects existing binaries.
pub fn describe_commit() -> anyhow::Result<String> {
    if env::var_os("PACSVAULT_BIN_DIR").is_some() {
        return Ok("unknown: the binaries come from PACSVAULT_BIN_DIR".to_owned());
    }
    let mut git = Command::new("git");
    Ok(output(
        git.args(["describe", "--always", "--dirty"])
            .current_dir(root()),
    )?
    .trim()
    .to_owned())
}

/// Describes the number of CPU cores and their model.
pub fn describe_machine() -> String {
    let info = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = info
        .lines()
        .find_map(|line| line.strip_prefix("model name"))
        .unwrap_or_default();
    let cores = info
        .lines()
        .filter(|line| line.starts_with("processor"))
        .count();
    format!(
        "{} cores,{}",
        cores,
        model.trim_start_matches(['\t', ' ', ':']).trim()
    )
}

/// Returns the sorted paths of all files under `dir` with this extension. Hidden directories and
/// directories named `target` are skipped.
pub fn find_files(dir: &Path, extension: &str) -> anyhow::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    let mut pending = vec![dir.to_path_buf()];
    while let Some(dir) = pending.pop() {
        for entry in fs::read_dir(&dir).with_context(|| format!("cannot list {}", dir.display()))? {
            let path = entry?.path();
            let name = path
                .file_name()
                .unwrap_or_default()
                .to_string_lossy()
                .into_owned();
            if path.is_dir() && name != "target" && !name.starts_with('.') {
                pending.push(path);
            } else if path.extension().is_some_and(|actual| actual == extension) {
                files.push(path);
            }
        }
    }
    files.sort();
    Ok(files)
}

/// Quotes a value for use as one word in a POSIX shell.
pub fn shell_quote(value: impl AsRef<OsStr>) -> String {
    format!(
        "'{}'",
        value.as_ref().to_string_lossy().replace('\'', r"'\''")
    )
}
