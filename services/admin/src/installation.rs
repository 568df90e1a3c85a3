//! Writes the credentials and the configuration file of a new host or client, and starts its service.
//!
//! # Invariants
//!
//! - [`Installation::check`] writes nothing, so a refused token leaves nothing behind.
//! - The configuration file is written last. Without it, the installation can be repeated.

use std::{
    fs, io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    os::unix::{
        fs::{DirBuilderExt, MetadataExt, chown, lchown},
        process::CommandExt,
    },
    path::{Path, PathBuf},
    process::Command,
    thread,
    time::{Duration, Instant},
};

use pacsvault_keys::file::KEYRING_FILE;
use pacsvault_model::{
    catalog::hosts::role_name,
    ids::{NodeName, VolumeId},
    wire::v1::{self, HostRole},
};
use pacsvault_runtime::{
    files::{self, IfExists, PendingFile},
    http,
};
use pacsvault_security::{http_auth::generate_token, pki::HOST_CA_FILE};
use pacsvault_volume::{Identity, format::IDENTITY_NAME};
use serde_json::json;

const NODE_PORT: u16 = 7400;
/// The settings that follow from the token and the other options.
const ENROLLED_SETTINGS: [&str; 4] = ["name", "site", "tls", "cluster"];
const READINESS_INTERVAL: Duration = Duration::from_millis(500);
const READINESS_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the identity of the volume on `disk`, if it has one.
pub fn volume_on(disk: &Path) -> Option<Identity> {
    Identity::decode(&fs::read(disk.join(IDENTITY_NAME)).ok()?).ok()
}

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
    /// The settings and tables that replace the generated ones in the configuration file.
    pub settings: toml::Table,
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
        if let Some(address) = self.setting("advertise") {
            return address.to_owned();
        }
        match self.address.parse() {
            Ok(ip) => SocketAddr::new(ip, NODE_PORT).to_string(),
            Err(_) => format!("{}:{NODE_PORT}", self.address),
        }
    }

    /// Checks that the host is not configured, and that this process may configure it. If the disks
    /// belong to an earlier installation of the same node, returns one of their volumes.
    ///
    /// # Errors
    ///
    /// Returns a message for the operator.
    pub fn check(&self) -> Result<Option<VolumeId>, String> {
        let config = self.config_path();
        if config.exists() {
            return Err(format!(
                "this host is already configured in {}",
                config.display()
            ));
        }
        if let Some(name) = ENROLLED_SETTINGS
            .iter()
            .find(|name| self.settings.contains_key(**name))
        {
            return Err(format!("--settings cannot set `{name}`"));
        }
        let has_storage = !self.disks.is_empty() || self.has_bucket();
        if (self.role == HostRole::Node) != has_storage {
            return Err(
                "a node needs at least one --disk, or [object_store] in --settings; other hosts \
                 take neither"
                    .to_owned(),
            );
        }
        let volume = self.check_disks()?;
        check_writable(&config).map_err(|reason| format!("{reason}; run this command as root"))?;
        Ok(volume)
    }

    fn check_disks(&self) -> Result<Option<VolumeId>, String> {
        let existing = self.disks.iter().find_map(|disk| volume_on(disk));
        for (index, disk) in self.disks.iter().enumerate() {
            let shown = disk.display();
            let unreadable = |error| format!("cannot read {shown}: {error}");
            if self.disks[..index].contains(disk) {
                return Err(format!("{shown} is given more than once"));
            }
            if self.is_system_root() && !files::is_mount_point(disk).map_err(unreadable)? {
                return Err(format!(
                    "{shown} is not a mount point, so images would fill the system disk; mount its \
                     disk. For a test, run `mount --bind {shown} {shown}`"
                ));
            }
            match volume_on(disk) {
                Some(found) if found.node != self.name => {
                    return Err(format!("{shown} is a disk of node {}", found.node));
                }
                Some(_) => {}
                None if existing.is_some() => {
                    return Err(format!(
                        "{shown} has no volume, unlike the other disks; leave it out, and add it \
                         afterward with `pacsvault-node add-volume`"
                    ));
                }
                None if !is_empty(disk).map_err(unreadable)? => {
                    return Err(format!("{shown} must be empty"));
                }
                None => {}
            }
        }
        if existing.is_none() && self.role != HostRole::Gateway && self.has_data() {
            return Err(format!("{} must be empty", self.data_dir().display()));
        }
        Ok(existing.map(|identity| identity.volume))
    }

    fn has_data(&self) -> bool {
        self.data_dir().exists() && !is_empty(&self.data_dir()).unwrap_or(false)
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
        transfer(&dir)?;
        if self.role != HostRole::Gateway {
            fs::create_dir_all(self.data_dir())?;
            // The account can have another ID than before a reinstallation.
            for dir in self.disks.iter().chain([&self.data_dir()]) {
                transfer_tree(dir, &account)?;
            }
        }
        let web_token = (self.role == HostRole::Gateway).then(generate_token);
        for (path, text) in [
            (dir.join("host.key"), key_pem),
            (self.certificate_path(), &enrollment.certificate),
            (dir.join("ca.pem"), &enrollment.ca),
            (dir.join(KEYRING_FILE), &enrollment.keyring),
            (dir.join(HOST_CA_FILE), &enrollment.host_ca),
            (dir.join("object-store.key"), &enrollment.object_store_key),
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

    /// Prepares a reinstalled node to rejoin with its volumes, unless it still has its data
    /// directory. `program` is the path of `pacsvault-node`.
    ///
    /// # Errors
    ///
    /// Fails with the message of that program.
    pub fn adopt_volumes(&self, program: &Path) -> io::Result<()> {
        if self.has_data() {
            return Ok(());
        }
        let account = fs::metadata(self.data_dir())?;
        let output = Command::new(program)
            .arg("--config")
            .arg(self.config_path())
            .arg("--reset-replica")
            .uid(account.uid())
            .gid(account.gid())
            .output()?;
        if output.status.success() {
            return Ok(());
        }
        Err(io::Error::other(
            String::from_utf8_lossy(&output.stderr).into_owned(),
        ))
    }

    /// Enables and starts the service. Without systemd, returns the command that starts it.
    ///
    /// # Errors
    ///
    /// Fails if the service does not start.
    pub fn start(&self) -> io::Result<Option<String>> {
        let unit = format!("pacsvault-{}", self.program());
        if !self.is_system_root() || !Path::new("/run/systemd/system").exists() {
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

    /// Blocks until the service reports that it is ready, which requires contact with the cluster.
    ///
    /// # Errors
    ///
    /// Returns the reason why it is not ready after `timeout`.
    pub fn wait_until_ready(&self, timeout: Duration) -> Result<(), String> {
        let url = format!("http://{}/readyz", self.operations_address());
        let started_at = Instant::now();
        loop {
            let response = http::send(http::Request {
                url: &url,
                credential: None,
                body: None,
                ca_pem: "",
                timeout: READINESS_REQUEST_TIMEOUT,
            });
            let reason = match response {
                Ok(response) if response.status.is_success() => return Ok(()),
                Ok(response) => String::from_utf8_lossy(&response.body).trim().to_owned(),
                Err(error) => error.to_string(),
            };
            if started_at.elapsed() >= timeout {
                return Err(reason);
            }
            thread::sleep(READINESS_INTERVAL);
        }
    }

    fn setting(&self, name: &str) -> Option<&str> {
        self.settings.get(name)?.as_str()
    }

    fn has_bucket(&self) -> bool {
        self.settings.contains_key("object_store")
    }

    fn is_system_root(&self) -> bool {
        self.root == Path::new("/")
    }

    /// Returns the IP addresses on which the host serves other hosts and itself.
    fn listen_addresses(&self) -> (IpAddr, IpAddr) {
        let loopback = IpAddr::from(Ipv4Addr::LOCALHOST);
        match self.address.parse::<IpAddr>() {
            Ok(ip) if ip.is_loopback() => (ip, ip),
            Ok(IpAddr::V6(_)) => (Ipv6Addr::UNSPECIFIED.into(), loopback),
            Ok(IpAddr::V4(_)) | Err(_) => (Ipv4Addr::UNSPECIFIED.into(), loopback),
        }
    }

    fn operations_address(&self) -> SocketAddr {
        if let Some(address) = self
            .setting("ops_listen")
            .and_then(|text| text.parse().ok())
        {
            return address;
        }
        let port = if self.role == HostRole::Gateway {
            9401
        } else {
            9400
        };
        SocketAddr::new(self.listen_addresses().1, port)
    }

    /// Returns `node` or `gateway`.
    pub fn program(&self) -> &'static str {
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
        self.setting("data_dir").map_or_else(
            || self.root.join("var/lib/pacsvault"),
            |path| self.root.join("etc/pacsvault").join(path),
        )
    }

    fn config_text(&self, enrollment: &v1::EnrollResponse) -> String {
        let terms = enrollment.terms.clone().unwrap_or_default();
        let (public_ip, private_ip) = self.listen_addresses();
        let settings = if self.role == HostRole::Gateway {
            json!({
                "ops_listen": self.operations_address(),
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
            let roles: &[&str] = if self.role == HostRole::Witness {
                &["witness"]
            } else if self.has_bucket() {
                &["object-store", "voter"]
            } else {
                &["storage", "voter"]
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
                "ops_listen": self.operations_address(),
                "join": enrollment.endpoints,
                "tls": {"ca": "node/ca.pem", "cert": "node/host.pem", "key": "node/host.key"},
                "volumes": volumes,
            })
        };
        let mut tables = toml::Table::try_from(settings).expect("the settings consist of strings");
        tables.extend(self.settings.clone());
        if let Some(toml::Value::Table(bucket)) = tables.get_mut("object_store")
            && !enrollment.object_store_key.is_empty()
        {
            bucket.insert("key_file".to_owned(), "node/object-store.key".into());
        }
        format!(
            "# The settings of this host. For the shared ones, see `pacsvault cluster config`.\n{tables}"
        )
    }
}

/// The name of a client's configuration file in its directory.
pub const CLIENT_CONFIG_FILE: &str = "config.toml";

/// Returns the configuration of a client whose files are `pki/STEM.pem` and `pki/STEM.key`.
pub fn client_config_text(endpoints: &[String], stem: &str) -> String {
    format!(
        "endpoints = {endpoints:?}\nca = \"pki/ca.pem\"\ncert = \"pki/{stem}.pem\"\n\
         key = \"pki/{stem}.key\"\n"
    )
}

/// Checks that `dir` has no client configuration, and that this process can write one.
///
/// # Errors
///
/// Returns a message for the user.
pub fn check_client(dir: &Path) -> Result<(), String> {
    let config = dir.join(CLIENT_CONFIG_FILE);
    if config.exists() || dir.join("pki").exists() {
        return Err(format!(
            "{} already has a configuration; choose another directory with --out",
            dir.display()
        ));
    }
    check_writable(&config)
}

/// Writes the files of a person or a program to `dir`.
///
/// # Errors
///
/// Fails if a file cannot be written.
pub fn write_client(dir: &Path, key_pem: &str, enrollment: &v1::EnrollResponse) -> io::Result<()> {
    let terms = enrollment.terms.clone().unwrap_or_default();
    let stem = format!("{}-{}", role_name(terms.role()), terms.name);
    let mut config = client_config_text(&enrollment.endpoints, &stem);
    if let Some(tenant) = terms.tenants.first() {
        config.push_str(&format!("tenant = \"{tenant}\"\n"));
    } else if terms.role() == HostRole::Application {
        config.push_str("via_node = true\n");
    }
    let pki = dir.join("pki");
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(&pki)?;
    for (path, text) in [
        (pki.join(format!("{stem}.key")), key_pem),
        (pki.join(format!("{stem}.pem")), &enrollment.certificate),
        (pki.join("ca.pem"), &enrollment.ca),
        (pki.join(KEYRING_FILE), &enrollment.keyring),
        (dir.join(CLIENT_CONFIG_FILE), &config),
    ] {
        if !text.is_empty() {
            files::write(&path, text.as_bytes(), 0o600, IfExists::Fail)?;
        }
    }
    Ok(())
}

fn check_writable(file: &Path) -> Result<(), String> {
    let parent = file.ancestors().find(|dir| dir.exists()).unwrap_or(file);
    PendingFile::for_path(&parent.join("probe"), 0o600)
        .map(drop)
        .map_err(|error| format!("cannot write to {}: {error}", parent.display()))
}

fn is_empty(dir: &Path) -> io::Result<bool> {
    let mut entries = fs::read_dir(dir)?.flatten();
    Ok(entries.all(|entry| entry.file_name() == "lost+found"))
}

/// Gives `dir` and its contents to the owner of `account`, without following the links in it.
fn transfer_tree(dir: &Path, account: &fs::Metadata) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if !entry.file_type()?.is_dir() {
            lchown(entry.path(), Some(account.uid()), Some(account.gid()))?;
        } else if entry.file_name() != "lost+found" {
            transfer_tree(&entry.path(), account)?;
        }
    }
    chown(dir, Some(account.uid()), Some(account.gid()))
}

#[cfg(test)]
mod tests {
    use std::{
        io::{BufRead, BufReader, Write},
        net::TcpListener,
    };

    use super::*;

    fn node(disk: &Path, address: &str) -> Installation {
        Installation {
            role: HostRole::Node,
            name: "a1".parse().expect("a valid name"),
            address: address.to_owned(),
            disks: vec![disk.to_owned()],
            root: "/".into(),
            settings: toml::Table::new(),
        }
    }

    #[test]
    fn mount_point_without_its_disk_is_refused() {
        let dir = tempfile::tempdir().expect("a directory");
        for (disk, reason) in [
            (dir.path(), "not a mount point"),
            (Path::new("/"), "must be empty"),
        ] {
            let error = node(disk, "10.0.0.1").check_disks().expect_err(reason);
            assert!(error.contains(reason), "{error}");
        }
    }

    #[test]
    fn host_is_ready_only_when_its_service_says_so() {
        let [.., high, low] = std::process::id().to_be_bytes();
        let host = node(Path::new("/"), &format!("127.199.{high}.{low}"));
        let listener = TcpListener::bind(host.operations_address()).expect("a free address");
        thread::spawn(move || {
            for status in ["503 Service Unavailable", "200 OK"] {
                let (mut stream, _) = listener.accept().expect("a connection");
                let mut lines = BufReader::new(&stream).lines().map_while(Result::ok);
                lines.find(String::is_empty);
                write!(stream, "HTTP/1.0 {status}\r\n\r\nno leader\n").expect("a response");
            }
        });
        for expected in [Err("no leader".to_owned()), Ok(())] {
            assert_eq!(host.wait_until_ready(Duration::ZERO), expected);
        }
    }
}
