//! How other `pacsvault` commands find and control a running development cluster.
//!
//! The cluster listens on a Unix socket in a directory that only its user can access. A client
//! sends one line of JSON and receives one line of JSON. A symbolic link in the user's state
//! directory points to the data directory of the *default* cluster, which is the one that commands
//! use without flags. The link is trusted only while the socket accepts connections, so a link that
//! a crash leaves behind has no effect.

use std::{
    env,
    fs::{self, File},
    io::{self, ErrorKind},
    os::{
        fd::AsRawFd,
        unix::fs::{MetadataExt, symlink},
    },
    path::{Path, PathBuf},
    time::Duration,
};

use pacsvault_view::text::path_text;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::{UnixListener, UnixStream},
};

use crate::dev::{Error, info::ClusterInfo};

/// The subdirectory of the data directory that contains the socket.
pub const RUN_DIRECTORY: &str = "run";
pub const SOCKET_FILE: &str = "control.sock";
const MAX_MESSAGE_BYTES: u64 = 256 << 10;
/// How long a client waits for a response. This exceeds the time that a shutdown may take.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Serialize, Deserialize)]
pub enum Request {
    Info,
    Stop { target: String, wipe: bool },
    Start { target: String },
    Shutdown,
}

/// The state of the cluster after a request, or an error message.
pub type Response = Result<ClusterInfo, String>;

/// Creates the control socket. The caller must hold the lock of the data directory.
pub fn listen(data_dir: &Path) -> Result<UnixListener, Error> {
    let bind = |path: &Path| {
        remove_if_present(path)?;
        UnixListener::bind(path)
    };
    with_socket_path(data_dir, bind)
        .map_err(|error| Error::file("create the control socket in", data_dir, error))
}

/// Sends a request to the cluster in `data_dir`.
pub async fn call(data_dir: &Path, request: &Request) -> Result<ClusterInfo, Error> {
    let stream = connect(data_dir).map_err(|error| {
        if matches!(
            error.kind(),
            ErrorKind::NotFound | ErrorKind::ConnectionRefused
        ) {
            Error::NotRunning(data_dir.to_owned())
        } else {
            Error::unavailable(format!(
                "cannot connect to the development cluster in {}: {error}",
                path_text(data_dir)
            ))
        }
    })?;
    let exchange = async {
        stream.set_nonblocking(true)?;
        let mut stream = UnixStream::from_std(stream)?;
        send(&mut stream, request).await?;
        receive::<Response>(&mut stream).await
    };
    let response = tokio::time::timeout(RESPONSE_TIMEOUT, exchange)
        .await
        .unwrap_or_else(|error| Err(error.into()));
    response
        .map_err(|error| {
            Error::unavailable(format!("the development cluster did not respond: {error}"))
        })?
        .map_err(Error::Unavailable)
}

pub async fn send(stream: &mut UnixStream, message: &impl Serialize) -> io::Result<()> {
    let mut line = serde_json::to_vec(message)?;
    line.push(b'\n');
    stream.write_all(&line).await
}

pub async fn receive<T: DeserializeOwned>(stream: &mut UnixStream) -> io::Result<T> {
    let mut line = String::new();
    BufReader::new(stream.take(MAX_MESSAGE_BYTES))
        .read_line(&mut line)
        .await?;
    Ok(serde_json::from_str(&line)?)
}

/// Returns whether a cluster of the current user is running in `data_dir`.
fn is_running(data_dir: &Path) -> bool {
    connect(data_dir).is_ok()
}

/// Returns the data directory of the default cluster, if one is running.
pub fn default_cluster() -> Option<PathBuf> {
    fs::read_link(default_link()?)
        .ok()
        .filter(|data_dir| is_running(data_dir))
}

/// Makes the cluster in `data_dir` the default, unless another running cluster already is.
///
/// A failure is not an error: the summary that `pacsvault dev` prints at startup then shows how to
/// select the cluster explicitly.
pub fn claim_default(data_dir: &Path) {
    let Some(link) = default_link() else { return };
    if default_cluster().is_some_and(|current| current != data_dir) {
        return;
    }
    let create = || {
        fs::create_dir_all(link.parent().unwrap_or(&link))?;
        remove_if_present(&link)?;
        symlink(data_dir, &link)
    };
    let _ = create();
}

fn default_link() -> Option<PathBuf> {
    let configured = env::var_os("XDG_STATE_HOME")
        .map(PathBuf::from)
        .filter(|path| path.is_absolute());
    let state_home = configured.or_else(|| Some(env::home_dir()?.join(".local/state")))?;
    Some(state_home.join("pacsvault/dev-cluster"))
}

fn connect(data_dir: &Path) -> io::Result<std::os::unix::net::UnixStream> {
    // Another user could recreate a deleted temporary directory and so redirect commands to their
    // own cluster.
    if fs::symlink_metadata(data_dir)?.uid() != rustix::process::geteuid().as_raw() {
        return Err(io::Error::other("the directory belongs to another user"));
    }
    with_socket_path(data_dir, |path| {
        std::os::unix::net::UnixStream::connect(path)
    })
}

/// Calls `use_path` with a short alias for the socket's path, because socket addresses are limited
/// to 107 bytes.
fn with_socket_path<T>(
    data_dir: &Path,
    use_path: impl FnOnce(&Path) -> io::Result<T>,
) -> io::Result<T> {
    let directory = File::open(data_dir.join(RUN_DIRECTORY))?;
    use_path(Path::new(&format!(
        "/proc/self/fd/{}/{SOCKET_FILE}",
        directory.as_raw_fd()
    )))
}

fn remove_if_present(path: &Path) -> io::Result<()> {
    fs::remove_file(path).or_else(|error| {
        if error.kind() == ErrorKind::NotFound {
            Ok(())
        } else {
            Err(error)
        }
    })
}
