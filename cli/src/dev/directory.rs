//! The data directory of a development cluster.
//!
//! ```text
//! pacsvault-dev.lock    Marks the directory, and is locked while the cluster runs
//! creating              Exists until a new cluster is complete
//! config.toml, pki/     The administrator's configuration and certificate
//! shares/, keys.bundle  The recovery shares and the key bundle
//! application/          The configuration, certificate and keys of an application
//! hosts/NAME/           The root directory of each node and of the gateway
//! web-token             The token of the web interfaces that are not on a loopback address
//! cluster.json          The topology and the first port of the cluster
//! s3-access-key.json    The S3 credentials
//! sample-cd/            A study to import
//! logs/NAME.log         Output of each process
//! run/control.sock      Control socket of the running cluster
//! ```
//!
//! # Invariants
//!
//! - A directory that is not empty is used only if it contains the lock file, so unrelated files
//!   are never modified.
//! - A first start that was interrupted is repeated from the beginning. Nothing else deletes keys.

use std::{
    fs::{self, DirBuilder, File, TryLockError},
    io::ErrorKind,
    net::IpAddr,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
};

use pacsvault_admin::installation::CLIENT_CONFIG_FILE;
use pacsvault_cli_args::dev::Topology;
use pacsvault_runtime::files::{FileLock, IfExists};
use pacsvault_security::http_auth::generate_token;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tempfile::TempDir;
use toml::Table;

use crate::dev::{
    Error, PortOrigin,
    command::run_cli,
    control::{self, RUN_DIRECTORY},
    topology::{self, DEFAULT_BASE_PORT, GATEWAY, NODES, Ports},
};

pub const OPERATOR_CONFIG: &str = CLIENT_CONFIG_FILE;
pub const GATEWAY_CLIENT_CONFIG: &str = "application/config.toml";
const LOCK_FILE: &str = "pacsvault-dev.lock";
const CREATING_FILE: &str = "creating";
const SHAPE_FILE: &str = "cluster.json";
const WEB_TOKEN_FILE: &str = "web-token";

/// The properties that a cluster keeps from its creation. The nodes record each other's addresses,
/// so the ports cannot change.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
struct Shape {
    topology: Topology,
    base_port: u16,
}

/// A data directory that this process has locked. A temporary directory is deleted when the value
/// is dropped.
pub struct DataDirectory {
    path: PathBuf,
    shape: Shape,
    _lock: FileLock,
    temporary: Option<TempDir>,
}

impl DataDirectory {
    /// Locks `path`, creating it if necessary, or creates a temporary directory if `path` is
    /// `None`. An existing cluster must have the requested topology and port.
    pub fn open(
        path: Option<&Path>,
        topology: Option<Topology>,
        base_port: Option<u16>,
    ) -> Result<Self, Error> {
        let (path, temporary) = match path {
            Some(path) => (path.to_owned(), None),
            None => {
                let result = tempfile::Builder::new().prefix("pacsvault-dev-").tempdir();
                let directory = result.map_err(|error| {
                    Error::file("create a directory in", &std::env::temp_dir(), error)
                })?;
                (directory.path().to_owned(), Some(directory))
            }
        };
        create_private_directory(&path)?;
        let path = path
            .canonicalize()
            .map_err(|error| Error::file("resolve", &path, error))?;

        let lock_path = path.join(LOCK_FILE);
        let mut entries = fs::read_dir(&path).map_err(|error| Error::file("list", &path, error))?;
        if !is_data_directory(&path)
            && entries.any(|entry| !entry.is_ok_and(|entry| entry.file_name() == "lost+found"))
        {
            return Err(Error::DirectoryNotEmpty(path));
        }
        let file =
            File::create(&lock_path).map_err(|error| Error::file("create", &lock_path, error))?;
        let lock = FileLock::try_acquire(file).map_err(|error| match error {
            TryLockError::WouldBlock => Error::AlreadyRunning(path.clone()),
            TryLockError::Error(error) => Error::file("lock", &lock_path, error),
        })?;
        let existing = (!is_new(&path)).then(|| read_shape(&path)).transpose()?;
        let shape = Shape {
            topology: topology
                .or(existing.map(|shape| shape.topology))
                .unwrap_or_default(),
            base_port: base_port
                .or(existing.map(|shape| shape.base_port))
                .unwrap_or(DEFAULT_BASE_PORT),
        };
        if existing.is_some_and(|existing| existing != shape) {
            return Err(Error::ShapeChanged(path));
        }
        Ok(Self {
            path,
            shape,
            _lock: lock,
            temporary,
        })
    }

    pub fn topology(&self) -> Topology {
        self.shape.topology
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn is_temporary(&self) -> bool {
        self.temporary.is_some()
    }

    /// Returns the ports to use, and fails if they are not available.
    pub fn select_ports(&self, gateway_ip: IpAddr) -> Result<Ports, Error> {
        let origin = if !self.is_new() {
            PortOrigin::ExistingCluster
        } else if control::default_cluster().is_some() {
            PortOrigin::SecondCluster
        } else {
            PortOrigin::NewCluster
        };
        let ports = Ports {
            base: self.shape.base_port,
            gateway_ip,
        };
        ports.check_available(origin).map(|()| ports)
    }

    /// Returns whether the cluster has yet to be created.
    pub fn is_new(&self) -> bool {
        is_new(&self.path)
    }

    /// Prepares the directory for a start. An existing cluster keeps its edited settings, but is
    /// reachable from other machines only while that is requested.
    pub fn prepare(&self, ports: Ports) -> Result<(), Error> {
        if self.path.join(CREATING_FILE).exists() {
            for name in ["pki", "shares", "application", "hosts"] {
                remove_directory(&self.path.join(name))?;
            }
            for name in [OPERATOR_CONFIG, "keys.bundle"] {
                // If a file remains, `cluster create` fails and names it.
                let _ = fs::remove_file(self.path.join(name));
            }
        }
        if self.is_new() {
            write_private_file(&self.path.join(CREATING_FILE), "")?;
            self.write_shape()?;
        }
        if !self.path.join(WEB_TOKEN_FILE).exists() {
            write_private_file(&self.path.join(WEB_TOKEN_FILE), &generate_token())?;
        }
        for process in NODES.into_iter().chain([GATEWAY]) {
            self.update_listeners(process, ports)?;
        }
        create_private_directory(&self.path.join("logs"))?;
        create_private_directory(&self.path.join(RUN_DIRECTORY))
    }

    /// Creates the cluster on its first node. The caller must start that node as soon as it
    /// [is enrolled](Self::is_enrolled).
    pub fn create_cluster(&self, ports: Ports) -> impl Future<Output = Result<(), Error>> + use<> {
        let command = "cluster create --development-policy --out . --site a --sites";
        let sites = match self.topology() {
            Topology::ThreeSites => "2,2,2",
            Topology::TwoSitesWitness => "2,2 --witness",
        };
        let options = self.host_options(NODES[0], ports);
        let path = self.path.clone();
        async move {
            let command = format!("{command} {sites} {}", options?);
            run_cli(&path, command.split(' ')).await.map(drop)
        }
    }

    /// Enrolls a node or the gateway.
    pub async fn enroll(&self, process: &str, ports: Ports) -> Result<(), Error> {
        let holder = match topology::site_of(process) {
            None => "gateway@a".to_owned(),
            Some(site) if topology::is_witness(self.topology(), process) => {
                format!("witness@{site}")
            }
            Some(site) => format!("node@{site}"),
        };
        self.join(&holder, &self.host_options(process, ports)?)
            .await
    }

    /// Enrolls the gateway and the application, which completes a new cluster.
    pub async fn finish_creation(&self, ports: Ports) -> Result<(), Error> {
        self.enroll(GATEWAY, ports).await?;
        self.join("application/client --tenants main", "--out application")
            .await?;
        // A gateway does for a user only what it may do itself.
        for role in ["auditor", "peer-admin"] {
            run_cli(&self.path, ["access", "grant", "gateway/dev", role]).await?;
        }
        let marker = self.path.join(CREATING_FILE);
        fs::remove_file(&marker).map_err(|error| Error::file("delete", &marker, error))?;
        // If the marker returned after a power failure, the next start would delete the data.
        self.write_shape()
    }

    fn write_shape(&self) -> Result<(), Error> {
        write_private_file(&self.path.join(SHAPE_FILE), &json!(self.shape).to_string())
    }

    pub fn is_enrolled(&self, process: &str) -> bool {
        self.config_path(process).exists()
    }

    /// Returns the token that the web interfaces require, or `None` if they allow anonymous access.
    pub fn web_token(&self, ports: Ports) -> Option<String> {
        if ports.gateway_ip.is_loopback() {
            return None;
        }
        let text = fs::read_to_string(self.path.join(WEB_TOKEN_FILE)).ok()?;
        Some(text.trim().to_owned())
    }

    /// Returns the path of a process's configuration file.
    pub fn config_path(&self, process: &str) -> PathBuf {
        let program = if process == GATEWAY { GATEWAY } else { "node" };
        self.root(process)
            .join(format!("etc/pacsvault/{program}.toml"))
    }

    /// Returns the path of a process's log.
    pub fn log_path(&self, process: &str) -> PathBuf {
        self.path.join(format!("logs/{process}.log"))
    }

    /// Deletes all files of a stopped node.
    pub fn wipe(&self, node: &str) -> Result<(), Error> {
        remove_directory(&self.root(node))
    }

    fn root(&self, process: &str) -> PathBuf {
        self.path.join("hosts").join(process)
    }

    async fn join(&self, holder: &str, options: &str) -> Result<(), Error> {
        let command = format!("cluster host token --json {holder}");
        let output = run_cli(&self.path, command.split(' ')).await?;
        let issued: Value = serde_json::from_str(&output).unwrap_or_default();
        let token = issued["token"].as_str().unwrap_or_default();
        let command = format!("cluster host join {token} {options}");
        run_cli(&self.path, command.split(' ')).await.map(drop)
    }

    /// Prepares the disk and the settings of a new host, and returns the options that name them.
    fn host_options(&self, process: &str, ports: Ports) -> Result<String, Error> {
        let root = format!("hosts/{process}");
        let mut options =
            format!("--root {root} --address 127.0.0.1 --settings {root}/settings.toml");
        let mut settings = topology::listeners(process, ports);
        create_private_directory(&self.root(process))?;
        if process == GATEWAY {
            options.push_str(" --name dev");
        } else {
            options.push_str(&format!(" --name {process}"));
            settings.extend(topology::node_settings(process, ports));
            if !topology::is_witness(self.topology(), process) {
                create_private_directory(&self.root(process).join("volume"))?;
                options.push_str(&format!(" --disk {root}/volume"));
                settings.extend(topology::volume_settings());
            }
        }
        write_private_file(
            &self.root(process).join("settings.toml"),
            &settings.to_string(),
        )?;
        Ok(options)
    }

    /// Replaces the listeners in a process's configuration if they were set up for another address.
    fn update_listeners(&self, process: &str, ports: Ports) -> Result<(), Error> {
        let path = self.config_path(process);
        let address = if process == GATEWAY {
            ports.dicom_address()
        } else {
            ports.console_listen_address(process)
        };
        // The process itself reports an invalid file.
        if let Ok(text) = fs::read_to_string(&path)
            && !text.contains(&format!("\"{address}\""))
            && let Ok(mut config) = text.parse::<Table>()
        {
            config.extend(topology::listeners(process, ports));
            write_private_file(&path, &config.to_string())?;
        }
        Ok(())
    }
}

/// Returns whether `path` is the data directory of a development cluster, running or not.
pub fn is_data_directory(path: &Path) -> bool {
    path.join(LOCK_FILE).exists()
}

fn is_new(data_dir: &Path) -> bool {
    !data_dir.join(SHAPE_FILE).exists() || data_dir.join(CREATING_FILE).exists()
}

fn read_shape(data_dir: &Path) -> Result<Shape, Error> {
    let path = data_dir.join(SHAPE_FILE);
    let read = || Ok(serde_json::from_slice(&fs::read(&path)?)?);
    read().map_err(|error| Error::file("read", &path, error))
}

/// Atomically creates or replaces a file that only the current user can read.
pub fn write_private_file(path: &Path, text: &str) -> Result<(), Error> {
    pacsvault_runtime::files::write(path, text.as_bytes(), 0o600, IfExists::Replace)
        .map_err(|error| Error::file("write", path, error))
}

fn create_private_directory(path: &Path) -> Result<(), Error> {
    let result = DirBuilder::new().recursive(true).mode(0o700).create(path);
    result.map_err(|error| Error::file("create the directory", path, error))
}

fn remove_directory(path: &Path) -> Result<(), Error> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(Error::file("delete", path, error))
        }
        Ok(()) | Err(_) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restart_without_an_address_returns_to_loopback() {
        let directory = DataDirectory::open(None, None, None).expect("a temporary directory");
        let ports = |ip: &str| Ports {
            base: DEFAULT_BASE_PORT,
            gateway_ip: ip.parse().expect("an address"),
        };
        let path = directory.config_path(GATEWAY);
        fs::create_dir_all(directory.root(GATEWAY).join("etc/pacsvault")).expect("a directory");
        fs::write(&path, "edited = true").expect("write the configuration");
        for (ip, is_public) in [("0.0.0.0", true), ("127.0.0.1", false)] {
            directory
                .update_listeners(GATEWAY, ports(ip))
                .expect("a writable directory");
            let text = fs::read_to_string(&path).expect("the configuration");
            assert!(text.contains("edited"));
            assert_eq!(text.contains("0.0.0.0"), is_public, "{text}");
            assert_eq!(text.contains("allow_anonymous"), !is_public, "{text}");
        }
    }
}
