//! Finds the repository and its password in the flags and the environment, as restic does.

use pacsvault_backup::{
    Error, Location, Repository,
    environment::{self, LookupError},
};
use pacsvault_cli_args::backup::Repo;
use pacsvault_ports::peer::ErrorCode;

use crate::failure::Failure;

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        match error {
            Error::Cluster(error) => error.into(),
            Error::File { path, source } => Self::file("write", &path, &source),
            Error::Corrupt(message) => Self::new(ErrorCode::BackupCorrupt, message),
            other => Self::new(ErrorCode::BackupRepositoryError, other.to_string()),
        }
    }
}

impl From<LookupError> for Failure {
    fn from(error: LookupError) -> Self {
        match error {
            LookupError::File { path, source } => Self::file("read", &path, &source),
            LookupError::PasswordCommand => Self::usage(error.to_string()),
            LookupError::MissingPassword => Self::usage(error.to_string())
                .with_hint("pass --password-file, or set RESTIC_PASSWORD_FILE"),
        }
    }
}

/// Returns the location from the flag or the environment, if either specifies one.
pub fn optional_location(repo: &Repo) -> Result<Option<Location>, Failure> {
    let text = environment::location(repo.repo.clone())?;
    text.map(|text| text.parse().map_err(Failure::usage))
        .transpose()
}

pub fn location(repo: &Repo) -> Result<Location, Failure> {
    optional_location(repo)?.ok_or_else(|| {
        Failure::usage("no backup repository was specified")
            .with_hint("pass --repo, or set RESTIC_REPOSITORY")
    })
}

pub fn password(repo: &Repo) -> Result<String, Failure> {
    Ok(environment::password(repo.password_file.clone())?)
}

/// Opens the repository. This function performs blocking I/O.
pub fn open(repo: &Repo) -> Result<Repository, Failure> {
    Ok(Repository::open(&location(repo)?, &password(repo)?)?)
}
