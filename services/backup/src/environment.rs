//! Finds the location and the password of a repository with the precedence rules and environment
//! variables of restic.

use std::{
    env, fs, io,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

/// The reason why a location or a password could not be determined.
#[derive(Debug, thiserror::Error)]
pub enum LookupError {
    /// The file that contains the value cannot be read.
    #[error("cannot read {}: {source}", path.display())]
    File {
        /// The file that the caller or the environment specified.
        path: PathBuf,
        source: io::Error,
    },
    /// The password command could not be run, failed, or printed invalid UTF-8.
    #[error("cannot get the repository password: RESTIC_PASSWORD_COMMAND failed")]
    PasswordCommand,
    /// No source provides a password.
    #[error("the repository password is missing or empty")]
    MissingPassword,
}

/// Returns the unparsed location from the first of `explicit`, `RESTIC_REPOSITORY` and
/// `RESTIC_REPOSITORY_FILE` that is set.
pub fn location(explicit: Option<String>) -> Result<Option<String>, LookupError> {
    match explicit.or_else(|| non_empty_variable("RESTIC_REPOSITORY")) {
        Some(text) => Ok(Some(text)),
        None => non_empty_variable("RESTIC_REPOSITORY_FILE")
            .map(|path| read_value(Path::new(&path)))
            .transpose(),
    }
}

/// Returns the password from the first of `file`, `RESTIC_PASSWORD_FILE`, `RESTIC_PASSWORD_COMMAND`
/// and `RESTIC_PASSWORD` that is set. This function blocks while the command runs.
pub fn password(file: Option<PathBuf>) -> Result<String, LookupError> {
    let file = file.or_else(|| non_empty_variable("RESTIC_PASSWORD_FILE").map(Into::into));
    let password = match (file, non_empty_variable("RESTIC_PASSWORD_COMMAND")) {
        (Some(file), _) => read_value(&file)?,
        (None, Some(command)) => {
            let output = Command::new("sh")
                .args(["-c", &command])
                .stderr(Stdio::inherit())
                .output()
                .ok();
            let text = output
                .filter(|output| output.status.success())
                .and_then(|output| String::from_utf8(output.stdout).ok());
            text.ok_or(LookupError::PasswordCommand)?.trim().to_owned()
        }
        (None, None) => non_empty_variable("RESTIC_PASSWORD").unwrap_or_default(),
    };
    if password.is_empty() {
        return Err(LookupError::MissingPassword);
    }
    Ok(password)
}

fn non_empty_variable(name: &str) -> Option<String> {
    env::var(name).ok().filter(|value| !value.is_empty())
}

/// Reads a file that contains one value. Like restic, it ignores a byte order mark and surrounding
/// whitespace.
fn read_value(path: &Path) -> Result<String, LookupError> {
    let text = fs::read_to_string(path).map_err(|source| LookupError::File {
        path: path.to_owned(),
        source,
    })?;
    Ok(text.trim_start_matches('\u{feff}').trim().to_owned())
}
