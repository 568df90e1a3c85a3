//! Parses and validates the gateway's configuration file.
//!
//! The `Raw*` types mirror the TOML file, and [`Config::load`] converts them to the validated
//! types. Relative paths are resolved against the directory of the file. `${NAME}` in a string is
//! replaced with that environment variable. The cluster settings can also come from the same
//! environment variables as for the CLI. These variables take precedence over the file.
//!
//! The file has only the settings of one host, and an unknown key is an error. The peers and all
//! shared settings are in the [cluster configuration](pacsvault_model::config).

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    time::Duration,
};

use pacsvault_client::{Config as ClientConfig, Settings};
use pacsvault_gateway_s3::S3Settings;
use pacsvault_model::networks::Networks;
use pacsvault_model::{
    catalog::gateways::GatewayName,
    units::{DurationValue, SizeValue, format_size},
};
use pacsvault_net::{budget::LIMIT_BYTES_MIN, tls::TlsSettings};
use pacsvault_runtime::environment;
use pacsvault_security::http_auth::AccessSettings;
use serde::Deserialize;

/// The default limit on concurrent associations.
pub(crate) const DEFAULT_MAX_ASSOCIATIONS: usize = 256;
const DEFAULT_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(30);
const DEFAULT_KEEP_ALIVE_DELAY: Duration = Duration::from_secs(20);

/// An error in loading the configuration.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The file cannot be read.
    #[error("cannot read the configuration file {path}: {source}")]
    Read {
        path: PathBuf,
        source: std::io::Error,
    },
    /// The file is not valid TOML, has an unknown key, or has a value of the wrong type.
    #[error("invalid configuration file {path}: {reason}")]
    Parse {
        path: PathBuf,
        /// The error message of the parser.
        reason: String,
    },
    /// A setting has an invalid value or conflicts with another setting.
    #[error("invalid configuration file {path}: {key}: {reason}")]
    InvalidValue {
        path: PathBuf,
        key: &'static str,
        /// The problem and how to correct it.
        reason: String,
    },
    /// The settings for the connection to the cluster are invalid.
    #[error(transparent)]
    Cluster(#[from] pacsvault_client::config::Error),
}

/// The settings of the HL7 endpoint, which is enabled if it has a listen address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hl7Settings {
    /// The listen address for unencrypted connections.
    pub listen: Option<SocketAddr>,
    /// The listen address for TLS connections.
    pub listen_tls: Option<SocketAddr>,
    /// The certificate for `listen_tls`.
    pub tls: Option<TlsSettings>,
    /// The proxies whose connections start with a PROXY protocol header.
    pub trusted_proxies: Networks,
}

impl Hl7Settings {
    pub fn is_enabled(&self) -> bool {
        self.listen.is_some() || self.listen_tls.is_some()
    }
}

/// The settings of the DIMSE endpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DicomSettings {
    /// The listen address for unencrypted connections.
    pub listen: Option<SocketAddr>,
    /// The listen address for TLS connections.
    pub listen_tls: Option<SocketAddr>,
    /// The certificate for `listen_tls`. It is also the client certificate for outgoing TLS
    /// connections.
    pub tls: Option<TlsSettings>,
    /// The proxies whose connections start with a PROXY protocol header.
    pub trusted_proxies: Networks,
    /// The maximum number of concurrent associations of all DIMSE listeners together.
    pub max_associations: usize,
}

/// The settings of the endpoint that serves DICOMweb and the web application.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WebSettings {
    pub listen: SocketAddr,
    /// If set, the endpoint uses HTTPS.
    pub tls: Option<TlsSettings>,
    pub access: AccessSettings,
}

/// The timing of a graceful shutdown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShutdownSettings {
    /// How long the gateway accepts connections after its readiness check has started to fail.
    pub delay: Duration,
    /// How long open associations and requests then have to finish.
    pub timeout: Duration,
}

impl ShutdownSettings {
    /// Returns the idle time after which an association is aborted. A modality pauses between
    /// instances, but a router may never release its association.
    pub fn idle_timeout(self) -> Duration {
        self.timeout / 6
    }
}

/// The validated configuration of a gateway.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    /// The endpoints of the cluster and the credentials of the gateway.
    pub cluster: ClientConfig,
    pub dicom: DicomSettings,
    pub hl7: Hl7Settings,
    pub web: Option<WebSettings>,
    pub s3: Option<S3Settings>,
    /// The listen address for health checks and metrics, which use plain HTTP.
    pub ops_listen: Option<SocketAddr>,
    /// The memory limit of the process. `None` derives it from the environment.
    pub memory_limit_bytes: Option<u64>,
    /// Replaces the default of [`Config::instance`].
    pub instance_name: Option<String>,
    pub shutdown: ShutdownSettings,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawConfig {
    #[serde(default)]
    cluster: Settings,
    #[serde(default)]
    dicom: RawDicom,
    #[serde(default)]
    hl7: RawHl7,
    web: Option<RawWeb>,
    s3: Option<RawS3>,
    ops_listen: Option<SocketAddr>,
    memory_limit: Option<SizeValue>,
    instance_name: Option<String>,
    shutdown_delay: Option<DurationValue>,
    shutdown_timeout: Option<DurationValue>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawDicom {
    listen: Option<SocketAddr>,
    listen_tls: Option<SocketAddr>,
    tls: Option<RawTls>,
    max_associations: Option<usize>,
    #[serde(default)]
    trusted_proxies: Networks,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawHl7 {
    listen: Option<SocketAddr>,
    listen_tls: Option<SocketAddr>,
    tls: Option<RawTls>,
    #[serde(default)]
    trusted_proxies: Networks,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawTls {
    cert: PathBuf,
    key: PathBuf,
    client_ca: Option<PathBuf>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawWeb {
    listen: SocketAddr,
    tls: Option<RawTls>,
    token_file: Option<PathBuf>,
    #[serde(default)]
    allow_anonymous: bool,
    #[serde(default)]
    trusted_proxies: Networks,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawS3 {
    listen: SocketAddr,
    tls: Option<RawTls>,
    keep_alive_delay: Option<DurationValue>,
    #[serde(default)]
    trusted_proxies: Networks,
}

impl RawS3 {
    fn resolve(self, base_dir: &Path) -> S3Settings {
        S3Settings {
            listen: self.listen,
            tls: self.tls.map(|tls| tls.resolve(base_dir)),
            trusted_proxies: self.trusted_proxies,
            keep_alive_delay: self
                .keep_alive_delay
                .map_or(DEFAULT_KEEP_ALIVE_DELAY, |delay| delay.0),
        }
    }
}

impl RawHl7 {
    /// The error contains the invalid key and the reason.
    fn resolve(self, base_dir: &Path) -> Result<Hl7Settings, (&'static str, String)> {
        if self.listen_tls.is_some() && self.tls.is_none() {
            let reason = "hl7.listen_tls requires a certificate; set hl7.tls.cert and hl7.tls.key";
            return Err(("hl7.tls", reason.to_owned()));
        }
        validate_proxies(&self.trusted_proxies)
            .map_err(|reason| ("hl7.trusted_proxies", reason))?;
        Ok(Hl7Settings {
            listen: self.listen,
            listen_tls: self.listen_tls,
            tls: self.tls.map(|tls| tls.resolve(base_dir)),
            trusted_proxies: self.trusted_proxies,
        })
    }
}

impl RawTls {
    fn resolve(self, base_dir: &Path) -> TlsSettings {
        let client_ca = self.client_ca.map(|path| base_dir.join(path));
        TlsSettings {
            cert: base_dir.join(self.cert),
            key: base_dir.join(self.key),
            client_ca,
        }
    }
}

fn validate_proxies(trusted_proxies: &Networks) -> Result<(), String> {
    if trusted_proxies.is_unrestricted() {
        let reason = "every client could choose its own source address; list only the addresses \
                      of the proxies";
        return Err(reason.to_owned());
    }
    Ok(())
}

impl Config {
    /// Returns the name that distinguishes this process from others with the same certificate. The
    /// default consists of the host name and the first port, which stay the same across a restart.
    pub fn instance(&self) -> String {
        self.instance_name.clone().unwrap_or_else(|| {
            let mut host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
            host.retain(GatewayName::allows);
            let first = self.listen_addresses().into_iter().flatten().next();
            format!("{host}:{}", first.map_or(0, |address| address.port()))
        })
    }

    /// Returns the address of each protocol endpoint, or `None` for one that is disabled.
    fn listen_addresses(&self) -> [Option<SocketAddr>; 6] {
        [
            self.dicom.listen,
            self.dicom.listen_tls,
            self.web.as_ref().map(|web| web.listen),
            self.s3.as_ref().map(|s3| s3.listen),
            self.hl7.listen,
            self.hl7.listen_tls,
        ]
    }

    /// Returns the TLS settings of the endpoints that have them.
    pub fn tls_settings(&self) -> impl Iterator<Item = &TlsSettings> {
        let web = self.web.as_ref().and_then(|web| web.tls.as_ref());
        let s3 = self.s3.as_ref().and_then(|s3| s3.tls.as_ref());
        [self.dicom.tls.as_ref(), self.hl7.tls.as_ref(), web, s3]
            .into_iter()
            .flatten()
    }

    /// Reads and validates the configuration file at `path`.
    ///
    /// # Errors
    ///
    /// Returns an [`Error`] if the file cannot be read or parsed, or if a setting is invalid.
    pub fn load(path: &Path) -> Result<Self, Error> {
        let text = std::fs::read_to_string(path).map_err(|source| Error::Read {
            path: path.to_owned(),
            source,
        })?;
        let raw: RawConfig = environment::read_toml(&text, |name| std::env::var(name).ok())
            .map_err(|reason| Error::Parse {
                path: path.to_owned(),
                reason,
            })?;
        let invalid = |key: &'static str, reason: String| Error::InvalidValue {
            path: path.to_owned(),
            key,
            reason,
        };
        let absolute_path = std::path::absolute(path).map_err(|source| Error::Read {
            path: path.to_owned(),
            source,
        })?;
        let base_dir = absolute_path.parent().unwrap_or(Path::new("/"));
        if raw.cluster.via_node.is_some() {
            let reason = "this is a client setting, and a gateway always transfers shards itself";
            return Err(invalid("cluster.via_node", reason.to_owned()));
        }
        let cluster =
            Settings::from_env(|name| std::env::var(name).ok()).or(raw.cluster.read_from(base_dir));
        let cluster = ClientConfig::try_from(cluster)?;
        let dicom = raw.dicom;
        validate_proxies(&dicom.trusted_proxies)
            .map_err(|reason| invalid("dicom.trusted_proxies", reason))?;
        let hl7 = raw
            .hl7
            .resolve(base_dir)
            .map_err(|(key, reason)| invalid(key, reason))?;
        let tls = dicom.tls.map(|tls| tls.resolve(base_dir));
        if dicom.listen_tls.is_some() && tls.is_none() {
            return Err(invalid(
                "dicom.tls",
                "dicom.listen_tls requires a certificate; set dicom.tls.cert and dicom.tls.key"
                    .to_owned(),
            ));
        }
        let dicom = DicomSettings {
            listen: dicom.listen,
            listen_tls: dicom.listen_tls,
            tls,
            trusted_proxies: dicom.trusted_proxies,
            max_associations: dicom.max_associations.unwrap_or(DEFAULT_MAX_ASSOCIATIONS),
        };
        let web = raw.web.map(|web| WebSettings {
            listen: web.listen,
            tls: web.tls.map(|tls| tls.resolve(base_dir)),
            access: AccessSettings {
                token_file: web.token_file.map(|path| base_dir.join(path)),
                allow_anonymous: web.allow_anonymous,
                trusted_proxies: web.trusted_proxies,
            },
        });
        if let Some(web) = &web {
            web.access
                .check_anonymous_access(Some(web.listen))
                .map_err(|reason| invalid("web.allow_anonymous", reason))?;
        }
        let s3 = raw.s3.map(|s3| s3.resolve(base_dir));
        let has_dimse = dicom.listen.is_some() || dicom.listen_tls.is_some();
        if !has_dimse && !hl7.is_enabled() && web.is_none() && s3.is_none() {
            let reason = "no endpoint is enabled; set dicom.listen, dicom.listen_tls, web.listen, \
                          hl7.listen, hl7.listen_tls or s3.listen"
                .to_owned();
            return Err(invalid("dicom.listen", reason));
        }
        if let Some(name) = &raw.instance_name {
            GatewayName::new("gateway", name)
                .map_err(|error| invalid("instance_name", error.to_string()))?;
        }
        let memory_limit_bytes = raw.memory_limit.map(|size| size.0);
        if memory_limit_bytes.is_some_and(|bytes| bytes < LIMIT_BYTES_MIN) {
            let reason = format!(
                "the limit must be at least {}",
                format_size(LIMIT_BYTES_MIN)
            );
            return Err(invalid("memory_limit", reason));
        }
        Ok(Self {
            cluster,
            dicom,
            hl7,
            web,
            s3,
            ops_listen: raw.ops_listen,
            memory_limit_bytes,
            instance_name: raw.instance_name,
            shutdown: ShutdownSettings {
                delay: raw.shutdown_delay.map_or(Duration::ZERO, |delay| delay.0),
                timeout: raw
                    .shutdown_timeout
                    .map_or(DEFAULT_SHUTDOWN_TIMEOUT, |timeout| timeout.0),
            },
        })
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    fn load(text: &str) -> Result<Config, Error> {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("gateway.toml");
        std::fs::write(&path, text).expect("the file is writable");
        Config::load(&path)
    }

    const CLUSTER_SECTION: &str = "[cluster]\nendpoints = [\"10.0.0.1:7400\"]\nca = \
                                   \"ca.pem\"\ncert = \"c.pem\"\nkey = \"c.key\"\n";

    /// Loads a file that consists of a valid `[cluster]` table and `tables`.
    pub(crate) fn load_with_cluster(tables: &str) -> Result<Config, Error> {
        load(&format!("{CLUSTER_SECTION}{tables}"))
    }

    #[test]
    fn relative_path_is_made_absolute() {
        let dicom = "[dicom]\nlisten = \"0.0.0.0:11112\"\n";
        let config =
            load(&format!("{CLUSTER_SECTION}{dicom}")).expect("the configuration is valid");
        assert!(config.cluster.ca.is_absolute());
    }

    #[test]
    fn documented_examples_are_valid() {
        let path = concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../docs/reference/gateway-configuration.md"
        );
        let page = std::fs::read_to_string(path).expect("the reference page exists");
        let examples: Vec<&str> = page
            .split("```toml\n")
            .skip(1)
            .filter_map(|rest| rest.split("```").next())
            .collect();
        assert!(!examples.is_empty(), "the page has no TOML example");
        for example in examples {
            load(example).unwrap_or_else(|error| panic!("{error}\n{example}"));
        }
    }

    #[test]
    fn error_names_the_invalid_key() {
        for (settings, key) in [
            ("", "dicom.listen"),
            ("via_node = true\n", "cluster.via_node"),
            ("[dicom]\nlisten_tls = \"0.0.0.0:1\"\n", "dicom.tls"),
            ("[dicom]\nport = 1\n", "port"),
            (
                "[web]\nlisten = \"0.0.0.0:1\"\nallow_anonymous = true\n",
                "web.allow_anonymous",
            ),
        ] {
            let message = load(&format!("{CLUSTER_SECTION}{settings}"))
                .expect_err("the configuration is invalid")
                .to_string();
            assert!(message.contains(key), "{key}: {message}");
        }
    }
}
