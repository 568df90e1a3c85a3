//! Writes the credentials and the configuration file of a new host, and starts its service.
//!
//! # Invariants
//!
//! - [`Installation::check`] writes nothing, so a refused token leaves nothing behind.
//! - The configuration file is written last. Without it, the installation can be repeated.

use std::{
    fs, io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    os::unix::fs::{MetadataExt, chown},
    path::{Path, PathBuf},
    process::Command,
};

use pacsvault_keys::file::KEYRING_FILE;
use pacsvault_model::{
    ids::NodeName,
    wire::v1::{self, HostRole},
};
use pacsvault_runtime::files::{self, IfExists, PendingFile};
use pacsvault_security::{http_auth::generate_token, pki::HOST_CA_FILE};
use serde_json::json;

const NODE_PORT: u16 = 7400;

/// The local settings of a new host.
pub struct Installation {
    pub role: HostRole,
    pub name: NodeName,
    /// The IP address or DNS name of the host.
    pub address: String,
    /// Absolute paths.
    pub disks: Vec<PathBuf>,
    /// The directory that contains `etc` and `var`.
    pub root: PathBuf,
}

impl Installation {
    pub fn config_path(&self) -> PathBuf {
        self.credentials_dir().with_extension("toml")
    }

    pub fn certificate_path(&self) -> PathBuf {
        self.credentials_dir().join("host.pem")
    }

    /// Returns the `HOST:PORT` of a node.
    pub fn endpoint(&self) -> String {
        match self.address.parse() {
            Ok(ip) => SocketAddr::new(ip, NODE_PORT).to_string(),
            Err(_) => format!("{}:{NODE_PORT}", self.address),
        }
    }

    /// Checks that the host is unused, and that this process may configure it.
    ///
    /// # Errors
    ///
    /// Returns a message for the operator.
    pub fn check(&self) -> Result<(), String> {
        let config = self.config_path();
        if config.exists() {
            return Err(format!(
                "this host is already configured in {}",
                config.display()
            ));
        }
        if (self.role == HostRole::Node) == self.disks.is_empty() {
            return Err(
                "a storage node needs at least one --disk, and other hosts take none".to_owned(),
            );
        }
        let data_dir =
            Some(self.data_dir()).filter(|dir| self.role != HostRole::Gateway && dir.exists());
        let directories = Vec::from_iter(self.disks.iter().chain(&data_dir));
        for (index, dir) in directories.iter().enumerate() {
            let entries = fs::read_dir(dir)
                .map_err(|error| format!("cannot read {}: {error}", dir.display()))?;
            if entries
                .flatten()
                .any(|entry| entry.file_name() != "lost+found")
                || directories[..index].contains(dir)
            {
                return Err(format!(
                    "{} must be empty, and must be used only once",
                    dir.display()
                ));
            }
        }
        let parent = config
            .ancestors()
            .find(|dir| dir.exists())
            .unwrap_or(&self.root);
        PendingFile::for_path(&parent.join("probe"), 0o600)
            .map(drop)
            .map_err(|error| {
                format!(
                    "cannot write to {}: {error}; run this command as root",
                    parent.display()
                )
            })
    }

    /// Writes all files, and gives them and the disks to the owner of `etc/pacsvault`.
    ///
    /// # Errors
    ///
    /// Fails if a file cannot be written.
    pub fn write(&self, key_pem: &str, enrollment: &v1::EnrollResponse) -> io::Result<()> {
        let dir = self.credentials_dir();
        fs::create_dir_all(&dir)?;
        let account = fs::metadata(self.root.join("etc/pacsvault"))?;
        let transfer = |path: &PathBuf| chown(path, Some(account.uid()), Some(account.gid()));
        self.disks.iter().chain([&dir]).try_for_each(transfer)?;
        if self.role != HostRole::Gateway {
            fs::create_dir_all(self.data_dir())?;
            transfer(&self.data_dir())?;
        }
        let web_token = (self.role == HostRole::Gateway).then(generate_token);
        for (path, text) in [
            (dir.join("host.key"), key_pem),
            (self.certificate_path(), &enrollment.certificate),
            (dir.join("ca.pem"), &enrollment.ca),
            (dir.join(KEYRING_FILE), &enrollment.keyring),
            (dir.join(HOST_CA_FILE), &enrollment.host_ca),
            (dir.join("web-token"), &web_token.unwrap_or_default()),
            (self.config_path(), &self.config_text(enrollment)),
        ] {
            if !text.is_empty() {
                files::write(&path, text.as_bytes(), 0o600, IfExists::Replace)?;
                transfer(&path)?;
            }
        }
        Ok(())
    }

    /// Enables and starts the service. Without systemd, returns the command that starts it.
    ///
    /// # Errors
    ///
    /// Fails if the service does not start.
    pub fn start(&self) -> io::Result<Option<String>> {
        let unit = format!("pacsvault-{}", self.program());
        if self.root != Path::new("/") || !Path::new("/run/systemd/system").exists() {
            return Ok(Some(format!(
                "{unit} --config {}",
                self.config_path().display()
            )));
        }
        if !Command::new("systemctl")
            .args(["enable", "--now", &unit])
            .status()?
            .success()
        {
            return Err(io::Error::other(format!(
                "{unit} did not start; see `journalctl -u {unit}`"
            )));
        }
        Ok(None)
    }

    fn program(&self) -> &'static str {
        if self.role == HostRole::Gateway {
            "gateway"
        } else {
            "node"
        }
    }

    fn credentials_dir(&self) -> PathBuf {
        self.root.join("etc/pacsvault").join(self.program())
    }

    fn data_dir(&self) -> PathBuf {
        self.root.join("var/lib/pacsvault")
    }

    fn config_text(&self, enrollment: &v1::EnrollResponse) -> String {
        let terms = enrollment.terms.clone().unwrap_or_default();
        let loopback = IpAddr::from(Ipv4Addr::LOCALHOST);
        let (public_ip, private_ip) = match self.address.parse::<IpAddr>() {
            Ok(ip) if ip.is_loopback() => (ip, ip),
            Ok(IpAddr::V6(_)) => (Ipv6Addr::UNSPECIFIED.into(), loopback),
            Ok(IpAddr::V4(_)) | Err(_) => (Ipv4Addr::UNSPECIFIED.into(), loopback),
        };
        let settings = if self.role == HostRole::Gateway {
            json!({
                "ops_listen": SocketAddr::new(private_ip, 9401),
                "cluster": {
                    "endpoints": enrollment.endpoints,
                    "site": terms.site,
                    "tenant": terms.tenants.first().map_or("main", String::as_str),
                    "ca": "gateway/ca.pem",
                    "cert": "gateway/host.pem",
                    "key": "gateway/host.key",
                },
                "dicom": {"listen": SocketAddr::new(public_ip, 11112)},
                "web": {"listen": SocketAddr::new(private_ip, 8042), "token_file": "gateway/web-token"},
            })
        } else {
            let roles: &[&str] = if self.role == HostRole::Node {
                &["storage", "voter"]
            } else {
                &["witness"]
            };
            let volumes = Vec::from_iter(
                self.disks
                    .iter()
                    .map(|path| json!({"path": path.to_string_lossy()})),
            );
            json!({
                "name": self.name.as_str(),
                "site": terms.site,
                "roles": roles,
                "data_dir": self.data_dir().to_string_lossy(),
                "listen": SocketAddr::new(public_ip, NODE_PORT),
                "advertise": self.endpoint(),
                "ops_listen": SocketAddr::new(private_ip, 9400),
                "join": enrollment.endpoints,
                "tls": {"ca": "node/ca.pem", "cert": "node/host.pem", "key": "node/host.key"},
                "volumes": volumes,
            })
        };
        let tables = toml::to_string(&settings).expect("the settings consist of strings");
        format!(
            "# The settings of this host. For the shared ones, see `pacsvault cluster config`.\n{tables}"
        )
    }
}
