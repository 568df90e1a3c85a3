//! Where a repository is, written as restic writes it.

use std::{fmt, path::PathBuf, str::FromStr};

/// Where a repository is. It never holds a secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Location {
    /// `/srv/backup`, or `local:/srv/backup`.
    Folder(PathBuf),
    /// `s3:https://host/bucket/path`, or `s3:host/bucket/path`.
    S3 {
        /// Scheme, host and port.
        endpoint: String,
        /// The bucket, which exists.
        bucket: String,
        /// Within the bucket; may be empty.
        path: String,
    },
    /// `sftp:user@host:/path`, or `sftp://user@host:port//path`.
    Sftp {
        /// As `ssh` takes it.
        destination: String,
        /// On that machine; from the user's home unless it begins with `/`.
        path: String,
    },
}

const FORMS: &str =
    "invalid repository location: expected a directory, s3:https://HOST/BUCKET/PATH or sftp:USER@HOST:/PATH";

impl FromStr for Location {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parsed = match text.split_once(':').filter(|(kind, _)| !kind.contains('/')) {
            None => folder(text),
            Some(("local", path)) => folder(path),
            Some(("s3", rest)) => s3(rest),
            Some(("sftp", rest)) => sftp(rest),
            Some(_) => None,
        };
        // The text is not repeated: somebody may have put a password into it.
        parsed.ok_or_else(|| FORMS.to_owned())
    }
}

fn folder(path: &str) -> Option<Location> {
    (!path.is_empty()).then(|| Location::Folder(path.into()))
}

fn s3(text: &str) -> Option<Location> {
    let (scheme, rest) = text.split_once("://").unwrap_or(("https", text.trim_start_matches("//")));
    let (host, rest) = rest.split_once('/')?;
    let (bucket, path) = rest.split_once('/').unwrap_or((rest, ""));
    let is_sound = matches!(scheme, "http" | "https") && !host.is_empty() && !host.contains('@') && !bucket.is_empty();
    is_sound.then(|| Location::S3 {
        endpoint: format!("{scheme}://{host}"),
        bucket: bucket.to_owned(),
        path: path.trim_matches('/').to_owned(),
    })
}

fn sftp(text: &str) -> Option<Location> {
    let (host, path, scheme) = match text.strip_prefix("//") {
        Some(url) => url.split_once('/').map(|(host, path)| (host, path, "ssh://"))?,
        None => text.split_once(':').map(|(host, path)| (host, path, ""))?,
    };
    let has_password = host.rsplit_once('@').is_some_and(|(user, _)| user.contains(':'));
    // `ssh` would take a host that begins with a dash for an option.
    let is_sound = !host.is_empty() && !host.starts_with('-') && !has_password && !path.is_empty();
    is_sound.then(|| Location::Sftp { destination: format!("{scheme}{host}"), path: path.to_owned() })
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Folder(path) => path.display().fmt(f),
            Self::S3 { endpoint, bucket, path } => write!(f, "s3:{endpoint}/{bucket}/{path}"),
            Self::Sftp { destination, path } => match destination.strip_prefix("ssh://") {
                Some(host) => write!(f, "sftp://{host}/{path}"),
                None => write!(f, "sftp:{destination}:{path}"),
            },
        }
    }
}
