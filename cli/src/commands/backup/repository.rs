//! Finds the repository and its password in the flags and the environment, as restic does.

use std::{
    env, fs,
    path::Path,
    process::{Command, Stdio},
};

use pacsvault_backup::{Error, Location, Repository};
use pacsvault_cli_args::backup::Repo;
use pacsvault_ports::peer::ErrorCode;

use crate::failure::Failure;

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        match error {
            Error::Vault(fault) => fault.into(),
            Error::File { path, source } => Self::file("write", &path, &source),
            Error::Damaged(words) => Self::failed(ErrorCode::BackupCorrupt, words),
            other => Self::failed(ErrorCode::BackupRepositoryError, other.to_string()),
        }
    }
}

fn variable(name: &str) -> Option<String> {
    env::var(name).ok().filter(|value| !value.is_empty())
}

/// As restic reads a file with one value.
fn value_in(path: &Path) -> Result<String, Failure> {
    let text = fs::read_to_string(path).map_err(|error| Failure::file("read", path, &error))?;
    Ok(text.trim_start_matches('\u{feff}').trim().to_owned())
}

/// Returns the location from the flag or the environment, if either specifies one.
pub fn optional_location(repo: &Repo) -> Result<Option<Location>, Failure> {
    let text = match repo.repo.clone().or_else(|| variable("RESTIC_REPOSITORY")) {
        Some(text) => Some(text),
        None => variable("RESTIC_REPOSITORY_FILE").map(|path| value_in(Path::new(&path))).transpose()?,
    };
    text.map(|text| text.parse().map_err(Failure::usage)).transpose()
}

pub fn location(repo: &Repo) -> Result<Location, Failure> {
    optional_location(repo)?.ok_or_else(|| {
        Failure::usage("no backup repository was specified").hint("pass --repo, or set RESTIC_REPOSITORY")
    })
}

pub fn password(repo: &Repo) -> Result<String, Failure> {
    let file = repo.password_file.clone().or_else(|| variable("RESTIC_PASSWORD_FILE").map(Into::into));
    let password = match (file, variable("RESTIC_PASSWORD_COMMAND")) {
        (Some(file), _) => value_in(&file)?,
        (None, Some(command)) => {
            let output = Command::new("sh").args(["-c", &command]).stderr(Stdio::inherit()).output().ok();
            let text = output.filter(|it| it.status.success()).and_then(|it| String::from_utf8(it.stdout).ok());
            text.ok_or_else(|| Failure::usage("cannot get the repository password: RESTIC_PASSWORD_COMMAND failed"))?
                .trim()
                .to_owned()
        }
        (None, None) => variable("RESTIC_PASSWORD").unwrap_or_default(),
    };
    if password.is_empty() {
        let hint = "pass --password-file, or set RESTIC_PASSWORD_FILE";
        return Err(Failure::usage("the repository password is missing or empty").hint(hint));
    }
    Ok(password)
}

/// Opens the repository. It blocks.
pub fn open(repo: &Repo) -> Result<Repository, Failure> {
    Ok(Repository::open(&location(repo)?, &password(repo)?)?)
}
