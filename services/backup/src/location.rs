//! Parses and formats repository locations in restic's syntax.

use std::{fmt, path::PathBuf, str::FromStr};

/// The location of a repository. It never contains credentials.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Location {
    /// `/srv/backup`, or `local:/srv/backup`.
    Local(PathBuf),
    /// `s3:https://host/bucket/path`, or `s3:host/bucket/path`.
    S3 {
        /// Scheme, host and port.
        endpoint: String,
        /// The name of an existing bucket.
        bucket: String,
        /// The prefix within the bucket, which may be empty.
        path: String,
    },
    /// `sftp:user@host:/path`, or `sftp://user@host:port//path`.
    Sftp {
        /// The destination argument for `ssh`.
        destination: String,
        /// The path on the remote host. It is relative to the user's home directory unless it
        /// starts with `/`.
        path: String,
    },
}

const INVALID_LOCATION_MESSAGE: &str = "invalid repository location: expected a directory, s3:https://HOST/BUCKET/PATH or \
     sftp:USER@HOST:/PATH";

impl FromStr for Location {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parsed = match text.split_once(':').filter(|(kind, _)| !kind.contains('/')) {
            None => parse_local(text),
            Some(("local", path)) => parse_local(path),
            Some(("s3", rest)) => parse_s3(rest),
            Some(("sftp", rest)) => parse_sftp(rest),
            Some(_) => None,
        };
        // The error does not quote the input, which may contain a password.
        parsed.ok_or_else(|| INVALID_LOCATION_MESSAGE.to_owned())
    }
}

fn parse_local(path: &str) -> Option<Location> {
    (!path.is_empty()).then(|| Location::Local(path.into()))
}

fn parse_s3(text: &str) -> Option<Location> {
    let (scheme, rest) = text
        .split_once("://")
        .unwrap_or(("https", text.trim_start_matches("//")));
    let (host, rest) = rest.split_once('/')?;
    let (bucket, path) = rest.split_once('/').unwrap_or((rest, ""));
    let is_valid = matches!(scheme, "http" | "https")
        && !host.is_empty()
        && !host.contains('@')
        && !bucket.is_empty();
    is_valid.then(|| Location::S3 {
        endpoint: format!("{scheme}://{host}"),
        bucket: bucket.to_owned(),
        path: path.trim_matches('/').to_owned(),
    })
}

fn parse_sftp(text: &str) -> Option<Location> {
    let (host, path, scheme) = match text.strip_prefix("//") {
        Some(url) => url
            .split_once('/')
            .map(|(host, path)| (host, path, "ssh://"))?,
        None => text.split_once(':').map(|(host, path)| (host, path, ""))?,
    };
    let has_password = host
        .rsplit_once('@')
        .is_some_and(|(user, _)| user.contains(':'));
    // `ssh` would interpret a host name that starts with a dash as an option.
    let is_valid = !host.is_empty() && !host.starts_with('-') && !has_password && !path.is_empty();
    is_valid.then(|| Location::Sftp {
        destination: format!("{scheme}{host}"),
        path: path.to_owned(),
    })
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Local(path) => path.display().fmt(f),
            Self::S3 {
                endpoint,
                bucket,
                path,
            } => write!(f, "s3:{endpoint}/{bucket}/{path}"),
            Self::Sftp { destination, path } => match destination.strip_prefix("ssh://") {
                Some(host) => write!(f, "sftp://{host}/{path}"),
                None => write!(f, "sftp:{destination}:{path}"),
            },
        }
    }
}
