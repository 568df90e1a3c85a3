//! The data directory of a development cluster.
//!
//! ```text
//! pacsvault-dev.lock    Marks the directory, and is locked while the cluster runs
//! pacsvault.toml        Client configuration with an operator certificate
//! gateway-client.toml   Client configuration with a gateway certificate
//! gateway.toml          Configuration of the gateway
//! web-token             The token of the web interfaces that are not on a loopback address
//! base-port             The first port of the cluster
//! initialized           Exists once all nodes have joined the cluster for the first time
//! s3-access-key.json    The S3 credentials
//! pki/                  Certificates and encryption keys
//! nodes/NAME/           Configuration, catalog and volume of each node
//! logs/NAME.log         Output of each process
//! run/control.sock      Control socket of the running cluster
//! ```
//!
//! # Invariants
//!
//! - A directory that is not empty is used only if it contains the lock file, so unrelated files
//!   are never modified.
//! - `nodes/` is created after all keys exist, and keys are generated only while it does not exist.
//!   An interrupted first start is therefore repeated from the beginning, and keys that may protect
//!   data are never replaced.

use std::{
    fs::{self, DirBuilder, File, TryLockError},
    io::ErrorKind,
    net::IpAddr,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
};

use pacsvault_runtime::files::{FileLock, IfExists};
use pacsvault_security::http_auth::generate_token;
use pacsvault_view::text::path_text;
use tempfile::TempDir;

use crate::dev::{
    Error, PortOrigin,
    command::run_cli,
    control::{self, RUN_DIRECTORY},
    topology::{self, DEFAULT_BASE_PORT, GATEWAY, NODES, Ports},
};

pub const OPERATOR_CONFIG: &str = "pacsvault.toml";
pub const GATEWAY_CLIENT_CONFIG: &str = "gateway-client.toml";
const LOCK_FILE: &str = "pacsvault-dev.lock";
const BASE_PORT_FILE: &str = "base-port";
/// Development certificates are not renewed, so they are valid for ten years.
const CERTIFICATE_VALIDITY: &str = "3650d";

/// A data directory that this process has locked. A temporary directory is deleted when the value
/// is dropped.
pub struct DataDirectory {
    path: PathBuf,
    _lock: FileLock,
    temporary: Option<TempDir>,
}

impl DataDirectory {
    /// Locks `path`, creating it if necessary, or creates a temporary directory if `path` is
    /// `None`.
    pub fn open(path: Option<&Path>) -> Result<Self, Error> {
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
        match FileLock::try_acquire(file) {
            Ok(lock) => Ok(Self {
                path,
                _lock: lock,
                temporary,
            }),
            Err(TryLockError::WouldBlock) => Err(Error::AlreadyRunning(path)),
            Err(TryLockError::Error(error)) => Err(Error::file("lock", &lock_path, error)),
        }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn is_temporary(&self) -> bool {
        self.temporary.is_some()
    }

    /// Returns the ports to use, and fails if they are not available.
    ///
    /// The nodes record each other's addresses, so a cluster keeps the ports that it was created
    /// with.
    pub fn select_ports(&self, requested: Option<u16>, gateway_ip: IpAddr) -> Result<Ports, Error> {
        if !self.has_nodes() {
            let ports = Ports {
                base: requested.unwrap_or(DEFAULT_BASE_PORT),
                gateway_ip,
            };
            let origin = if control::default_cluster().is_some() {
                PortOrigin::SecondCluster
            } else {
                PortOrigin::NewCluster
            };
            return ports.check_available(origin).map(|()| ports);
        }
        let path = self.path.join(BASE_PORT_FILE);
        let text = fs::read_to_string(&path).map_err(|error| Error::file("read", &path, error))?;
        let base = text.trim().parse().map_err(|_| {
            Error::unavailable(format!("{} does not contain a port", path_text(&path)))
        })?;
        if requested.is_some_and(|requested| requested != base) {
            return Err(Error::BasePortChanged {
                path: self.path.clone(),
                base,
            });
        }
        let ports = Ports { base, gateway_ip };
        ports
            .check_available(PortOrigin::ExistingCluster)
            .map(|()| ports)
    }

    /// Creates the keys, certificates and configuration files of a new cluster. For an existing
    /// cluster, creates only the configuration files that are missing, so edited files are kept.
    pub async fn prepare(&self, ports: Ports) -> Result<(), Error> {
        let is_new = !self.has_nodes();
        if is_new {
            self.create_keys().await?;
        }
        // An existing file is kept, because the user may have added tenants to it.
        if !self.path.join(topology::GATEWAY_KEYRING).exists() {
            let restrict = [
                "security",
                "key",
                "restrict",
                "main",
                "--keyring",
                "pki/keyring.toml",
            ];
            let out = ["--out", topology::GATEWAY_KEYRING];
            run_cli(&self.path, restrict.into_iter().chain(out)).await?;
        }
        let write = |path: PathBuf, text: String| {
            if path.exists() && !is_new {
                return Ok(());
            }
            create_private_directory(path.parent().unwrap_or(&self.path))?;
            write_private_file(&path, &text)
        };
        write(self.path.join(BASE_PORT_FILE), format!("{}\n", ports.base))?;
        write(
            self.path.join(OPERATOR_CONFIG),
            topology::client_config("operator-dev", ports),
        )?;
        write(
            self.path.join(GATEWAY_CLIENT_CONFIG),
            topology::client_config("gateway-dev", ports),
        )?;
        if !ports.gateway_ip.is_loopback() {
            let token = format!("{}\n", generate_token());
            write(self.path.join(topology::WEB_TOKEN_FILE), token)?;
        }
        self.set_aside_config_for_other_address(GATEWAY, &ports.dicom_address())?;
        write(self.config_path(GATEWAY), topology::gateway_config(ports))?;
        for node in NODES {
            self.set_aside_config_for_other_address(node, &ports.console_listen_address(node))?;
            write(self.config_path(node), topology::node_config(node, ports))?;
        }
        create_private_directory(&self.path.join("logs"))?;
        create_private_directory(&self.path.join(RUN_DIRECTORY))
    }

    /// Returns the token that the web interfaces require, or `None` if they allow anonymous access.
    pub fn web_token(&self, ports: Ports) -> Option<String> {
        if ports.gateway_ip.is_loopback() {
            return None;
        }
        let text = fs::read_to_string(self.path.join(topology::WEB_TOKEN_FILE)).ok()?;
        Some(text.trim().to_owned())
    }

    /// Renames a process's configuration if it was written for another address, so that a cluster
    /// is reachable from other machines only while that is requested.
    fn set_aside_config_for_other_address(
        &self,
        process: &str,
        address: &str,
    ) -> Result<(), Error> {
        let path = self.config_path(process);
        let expected_address = format!("\"{address}\"");
        match fs::read_to_string(&path) {
            Ok(text) if text.contains(&expected_address) => Ok(()),
            Ok(_) => fs::rename(&path, path.with_extension("toml.old"))
                .map_err(|error| Error::file("rename", &path, error)),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            Err(error) => Err(Error::file("read", &path, error)),
        }
    }

    /// Returns the path of a process's configuration file.
    pub fn config_path(&self, process: &str) -> PathBuf {
        if process == GATEWAY {
            self.path.join("gateway.toml")
        } else {
            self.node_directory(process).join("node.toml")
        }
    }

    /// Returns the path of a process's log.
    pub fn log_path(&self, process: &str) -> PathBuf {
        self.path.join(format!("logs/{process}.log"))
    }

    /// Deletes the catalog and the volume of a stopped node, and replaces its certificate. The
    /// removal of the lost node will revoke the old one.
    pub async fn wipe(&self, node: &str) -> Result<(), Error> {
        for name in ["data", "volume"] {
            remove_directory(&self.node_directory(node).join(name))?;
        }
        for extension in ["pem", "key"] {
            // If a file remains, issuing the certificate fails and names it.
            let _ = fs::remove_file(self.path.join(format!("pki/node-{node}.{extension}")));
        }
        self.issue_certificate("node", node).await
    }

    async fn issue_certificate(&self, role: &str, name: &str) -> Result<(), Error> {
        let issue = [
            "security",
            "pki",
            "issue",
            "pki",
            "--role",
            role,
            name,
            "--valid-for",
            CERTIFICATE_VALIDITY,
        ];
        let hosts = ["--host", "127.0.0.1", "--host", "localhost"];
        run_cli(&self.path, issue.into_iter().chain(hosts)).await?;
        Ok(())
    }

    fn node_directory(&self, node: &str) -> PathBuf {
        self.path.join("nodes").join(node)
    }

    fn has_nodes(&self) -> bool {
        self.path.join("nodes").exists()
    }

    async fn create_keys(&self) -> Result<(), Error> {
        remove_directory(&self.path.join("pki"))?;
        create_private_directory(&self.path.join("pki"))?;
        run_cli(&self.path, ["security", "pki", "init", "pki"]).await?;
        // The cluster reports a warning until its root key has been exported.
        run_cli(
            &self.path,
            [
                "security",
                "key",
                "export",
                "--keyring",
                "pki/keyring.toml",
                "--out",
                "pki/key-shares",
            ],
        )
        .await?;
        let nodes = NODES.map(|node| ("node", node));
        for (role, name) in [("operator", "dev"), ("gateway", "dev")]
            .into_iter()
            .chain(nodes)
        {
            self.issue_certificate(role, name).await?;
        }
        Ok(())
    }
}

/// Returns whether `path` is the data directory of a development cluster, running or not.
pub fn is_data_directory(path: &Path) -> bool {
    path.join(LOCK_FILE).exists()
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
        let directory = DataDirectory::open(None).expect("a temporary directory");
        let ports = |ip: &str| Ports {
            base: DEFAULT_BASE_PORT,
            gateway_ip: ip.parse().expect("an address"),
        };
        let public_config = topology::gateway_config(ports("0.0.0.0"));
        assert!(public_config.contains("token_file") && !public_config.contains("allow_anonymous"));
        let path = directory.config_path(GATEWAY);
        fs::write(&path, public_config).expect("write the configuration");
        for (ip, is_kept) in [("0.0.0.0", true), ("127.0.0.1", false)] {
            directory
                .set_aside_config_for_other_address(GATEWAY, &ports(ip).dicom_address())
                .expect("the directory is writable");
            assert_eq!(path.exists(), is_kept, "{ip}");
        }
    }
}
