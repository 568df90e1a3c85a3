//! Parses and validates the node's configuration file, which has only the settings of one host. The
//! others are in the [cluster configuration](pacsvault_model::config).
//!
//! `${NAME}` in a string expands to the environment variable `NAME` (see
//! [`pacsvault_runtime::environment`]), so that many nodes can share one file.
//!
//! # Invariants
//!
//! - A [`Config`] returned by this module is complete and consistent.
//! - Unknown keys are errors, so a misspelled setting cannot silently fall back to its default.
//! - Relative paths are resolved against the directory of the configuration file and stored as
//!   absolute paths. A volume's path therefore does not depend on the working directory.

use std::{
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    time::Duration,
};

use pacsvault_consensus::history::DEFAULT_WINDOW;
use pacsvault_health::ProbeOptions;
use pacsvault_model::networks::Networks;
use pacsvault_model::{
    ids::{NodeName, SiteName},
    layout::Roles,
    networks::check_address,
    units::{DurationValue, SizeValue},
};
use pacsvault_ports::peer::Target;
use pacsvault_runtime::environment;
use pacsvault_security::http_auth::AccessSettings;
use pacsvault_service::CacheConfig;
use pacsvault_site::isolation::SEGMENT_BYTES;
use pacsvault_transport::members::KnownMembers;
use serde::Deserialize;

use crate::object_store::config::{ObjectStoreConfig, RawObjectStore};

/// The default of `isolation.max_journal_size`.
const DEFAULT_JOURNAL_BYTES_MAX: u64 = 256 << 20;

/// An error in loading a configuration file.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The file cannot be read.
    #[error("cannot read configuration file {path}")]
    Read {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    /// The file is not valid TOML, contains an unknown key, or has a value of the wrong type.
    #[error("cannot parse configuration file {path}: {reason}")]
    Parse {
        path: PathBuf,
        /// The parser's message, including the line and column.
        reason: String,
    },
    /// A value has the correct type but is invalid.
    #[error("invalid configuration in {path}: {key}: {reason}")]
    Value {
        path: PathBuf,
        key: &'static str,
        /// Describes the problem and how to correct it.
        reason: String,
    },
}

/// The configuration as written in the file, before validation.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawConfig {
    name: String,
    site: String,
    data_dir: PathBuf,
    listen: SocketAddr,
    advertise: Option<String>,
    ops_listen: Option<SocketAddr>,
    #[serde(default = "default_roles")]
    roles: Vec<RawRole>,
    #[serde(default)]
    join: RawAddresses,
    tls: RawTls,
    keyring: Option<PathBuf>,
    recovery_window: Option<DurationValue>,
    #[serde(default)]
    network: RawNetwork,
    #[serde(default)]
    volumes: Vec<RawVolume>,
    object_store: Option<RawObjectStore>,
    #[serde(default)]
    site_cache: RawSiteCache,
    #[serde(default)]
    isolation: RawIsolation,
    #[serde(default)]
    packing: RawPacking,
    #[serde(default)]
    console: RawConsole,
    #[serde(default)]
    search: RawSearch,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum RawRole {
    ObjectStore,
    Storage,
    Voter,
    Witness,
}

fn default_roles() -> Vec<RawRole> {
    vec![RawRole::Storage, RawRole::Voter]
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawTls {
    ca: PathBuf,
    cert: PathBuf,
    key: PathBuf,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawNetwork {
    source: Option<IpAddr>,
    min_throughput_mbit_per_s: Option<u32>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawConsole {
    token_file: Option<PathBuf>,
    #[serde(default)]
    allow_anonymous: bool,
    #[serde(default)]
    trusted_proxies: Networks,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawSearch {
    enabled: Option<bool>,
    dir: Option<PathBuf>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawVolume {
    path: PathBuf,
    capacity: Option<SizeValue>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawIsolation {
    max_journal_size: Option<SizeValue>,
}

/// The `[site_cache]` table.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawSiteCache {
    size: Option<SizeValue>,
    prior_studies: Option<u8>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawPacking {
    enabled: Option<bool>,
}

/// A list of addresses, or one comma-separated string, which can come from an environment variable.
#[derive(Debug, Default, Deserialize)]
#[serde(
    untagged,
    expecting = "a list of HOST:PORT addresses, or a comma-separated string"
)]
enum RawAddresses {
    Text(String),
    List(Vec<String>),
    #[default]
    None,
}

impl From<RawAddresses> for Vec<String> {
    fn from(value: RawAddresses) -> Self {
        match value {
            RawAddresses::Text(text) => text
                .split(',')
                .map(|address| address.trim().to_owned())
                .collect(),
            RawAddresses::List(list) => list,
            RawAddresses::None => Self::new(),
        }
    }
}

/// The paths of the TLS files.
#[derive(Debug, Clone)]
pub struct TlsPaths {
    /// The cluster's CA certificate.
    pub ca: PathBuf,
    /// This node's certificate.
    pub cert: PathBuf,
    /// This node's private key.
    pub key: PathBuf,
}

/// The configuration of one volume.
#[derive(Debug, Clone)]
pub struct VolumeConfig {
    pub path: PathBuf,
    /// The maximum capacity to use. `None` means the entire file system.
    pub capacity_bytes: Option<u64>,
}

/// A validated node configuration.
#[derive(Debug, Clone)]
pub struct Config {
    /// The node name, which must match the name in the certificate.
    pub name: NodeName,
    pub site: SiteName,
    /// The directory that contains the catalog, the Raft log and the identity file.
    pub data_dir: PathBuf,
    /// The address on which the gRPC server listens.
    pub listen: SocketAddr,
    /// The `HOST:PORT` address at which other nodes and clients connect to this node.
    pub advertise: String,
    /// The source address of outgoing connections. If `None`, the operating system chooses it.
    pub source_address: Option<IpAddr>,
    /// The settings of the probes that supply evidence for the health checks.
    pub probes: ProbeOptions,
    /// The address that serves metrics, health probes and the console. `None` disables them.
    pub ops_listen: Option<SocketAddr>,
    pub roles: Roles,
    /// The nodes to contact in order to join the cluster.
    pub join: Vec<Target>,
    pub tls: TlsPaths,
    /// The keyring that this node uses to encrypt and decrypt data for clients that have no keys of
    /// their own.
    ///
    /// If `None`, the node looks for a keyring next to the CA certificate. A node without a keyring
    /// rejects such clients but otherwise works normally.
    pub keyring: Option<PathBuf>,
    pub volumes: Vec<VolumeConfig>,
    /// How long released shards and catalog history are kept. Zero on a node that stores no shards.
    pub recovery_window: Duration,
    /// The bucket of a node with the role `object-store`.
    pub object_store: Option<ObjectStoreConfig>,
    /// The capacity of the audit journal of isolated mode.
    pub journal_bytes_max: u64,
    /// The settings of the site cache, or `None` if this node has no cache.
    pub site_cache: Option<CacheConfig>,
    /// Whether this node writes and verifies packs.
    pub packing_enabled: bool,
    /// The settings that control access to the console.
    pub console_access: AccessSettings,
    /// The directory of the search database, or `None` if search is disabled.
    pub search_dir: Option<PathBuf>,
}

impl Config {
    /// Reads and validates the configuration file at `path`.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Read`] if the file cannot be read, and otherwise the errors of
    /// [`Self::parse`].
    pub fn load(path: &Path) -> Result<Self, Error> {
        let text = std::fs::read_to_string(path).map_err(|source| Error::Read {
            path: path.to_owned(),
            source,
        })?;
        Self::parse(&text, path)
    }

    /// Returns the addresses in `join`, and the members that the node last saw.
    pub fn known_members(&self) -> KnownMembers {
        let configured = self.join.iter().map(|seed| seed.address.clone());
        KnownMembers::new(&self.tls.cert, configured.collect())
    }

    /// Returns the addresses at which the node looks for the other members.
    pub fn seeds(&self) -> Vec<String> {
        let mut addresses = self.known_members().addresses();
        addresses.retain(|address| *address != self.advertise);
        addresses
    }

    /// Parses and validates `text`. `path` is used to resolve relative paths and in error messages.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Parse`] if `text` is malformed, and [`Error::Value`] if a setting is
    /// invalid. Returns [`Error::Read`] if `path` cannot be made absolute.
    pub fn parse(text: &str, path: &Path) -> Result<Self, Error> {
        Self::parse_with_env(text, path, |name| std::env::var(name).ok())
    }

    /// Like [`Self::parse`], but reads environment variables through `lookup`.
    fn parse_with_env(
        text: &str,
        path: &Path,
        lookup: impl Fn(&str) -> Option<String>,
    ) -> Result<Self, Error> {
        let raw: RawConfig =
            environment::read_toml(text, lookup).map_err(|reason| Error::Parse {
                path: path.to_owned(),
                reason,
            })?;
        let invalid = |key: &'static str, reason: String| Error::Value {
            path: path.to_owned(),
            key,
            reason,
        };
        let absolute_path = std::path::absolute(path).map_err(|source| Error::Read {
            path: path.to_owned(),
            source,
        })?;
        let config_dir = absolute_path.parent().unwrap_or(Path::new("/"));
        let roles = parse_roles(&raw.roles).map_err(|reason| invalid("roles", reason))?;
        if roles.storage && raw.volumes.is_empty() {
            return Err(invalid(
                "volumes",
                "a storage node requires at least one [[volumes]] entry".to_owned(),
            ));
        }
        if !roles.storage && !raw.volumes.is_empty() {
            return Err(invalid(
                "volumes",
                "a node without the storage role cannot have volumes; remove [[volumes]], or add \
                 \"storage\" to roles"
                    .to_owned(),
            ));
        }
        if roles.object_store != raw.object_store.is_some() {
            let reason =
                "the [object_store] table and the role \"object-store\" require each other";
            return Err(invalid("object_store", reason.to_owned()));
        }
        let object_store = raw
            .object_store
            .map(|table| table.validate(config_dir))
            .transpose()
            .map_err(|reason| invalid("object_store", reason))?;
        let advertise = match raw.advertise {
            Some(address) => address,
            None if raw.listen.ip().is_unspecified() => {
                let reason = format!(
                    "required because other nodes cannot connect to the wildcard address listen = \
                     \"{}\"; set it to HOST:PORT",
                    raw.listen
                );
                return Err(invalid("advertise", reason));
            }
            None => raw.listen.to_string(),
        };
        let join = Vec::from(raw.join);
        for address in join.iter().chain([&advertise]) {
            check_address(address).map_err(|reason| invalid("join or advertise", reason))?;
        }
        if let Some(source) = raw
            .network
            .source
            .filter(|source| source.is_unspecified() || source.is_multicast())
        {
            let reason = format!(
                "{source} is not a valid source address; use an address of this host, or remove \
                 the setting"
            );
            return Err(invalid("network.source", reason));
        }
        let mut probes = ProbeOptions::default();
        if let Some(mbit_per_s) = raw.network.min_throughput_mbit_per_s {
            probes.min_throughput_bytes_per_s = u64::from(mbit_per_s) * 1_000_000 / 8;
        }
        let journal_bytes_max = raw
            .isolation
            .max_journal_size
            .map_or(DEFAULT_JOURNAL_BYTES_MAX, |size| size.0);
        if journal_bytes_max < SEGMENT_BYTES {
            return Err(invalid(
                "isolation.max_journal_size",
                format!("must be at least {SEGMENT_BYTES} bytes"),
            ));
        }
        let site_cache = raw
            .site_cache
            .size
            .filter(|size| size.0 > 0)
            .map(|size| CacheConfig {
                size_bytes: size.0,
                prior_studies: raw
                    .site_cache
                    .prior_studies
                    .map_or(CacheConfig::DEFAULT_PRIOR_STUDIES, usize::from),
            });
        let mut volumes = Vec::with_capacity(raw.volumes.len());
        for volume in raw.volumes {
            let capacity_bytes = volume.capacity.map(|size| size.0);
            let path = config_dir.join(volume.path);
            if volumes
                .iter()
                .any(|existing: &VolumeConfig| existing.path == path)
            {
                return Err(invalid(
                    "volumes.path",
                    format!("{} is listed more than once", path.display()),
                ));
            }
            volumes.push(VolumeConfig {
                path,
                capacity_bytes,
            });
        }
        let data_dir = config_dir.join(raw.data_dir);
        let ca = config_dir.join(raw.tls.ca);
        if volumes.iter().any(|volume| volume.path == data_dir) {
            return Err(invalid(
                "volumes.path",
                format!(
                    "{} is also data_dir; use a separate directory for each volume",
                    data_dir.display()
                ),
            ));
        }
        let search_dir = raw
            .search
            .dir
            .map_or_else(|| data_dir.join("search"), |path| config_dir.join(path));
        if raw.ops_listen == Some(raw.listen) {
            return Err(invalid(
                "ops_listen",
                format!(
                    "{} is already used by listen; choose a different port",
                    raw.listen
                ),
            ));
        }
        let console_access = AccessSettings {
            token_file: raw.console.token_file.map(|path| config_dir.join(path)),
            allow_anonymous: raw.console.allow_anonymous,
            trusted_proxies: raw.console.trusted_proxies,
        };
        console_access
            .check_anonymous_access(raw.ops_listen)
            .map_err(|reason| invalid("console.allow_anonymous", reason))?;
        Ok(Self {
            name: raw
                .name
                .parse()
                .map_err(|error| invalid("name", format!("{error}")))?,
            site: raw
                .site
                .parse()
                .map_err(|error| invalid("site", format!("{error}")))?,
            data_dir,
            listen: raw.listen,
            advertise,
            source_address: raw.network.source,
            probes,
            ops_listen: raw.ops_listen,
            roles,
            join: join
                .into_iter()
                .map(|address| Target {
                    address,
                    name: None,
                })
                .collect(),
            keyring: raw.keyring.map(|path| config_dir.join(path)),
            tls: TlsPaths {
                ca,
                cert: config_dir.join(raw.tls.cert),
                key: config_dir.join(raw.tls.key),
            },
            volumes,
            recovery_window: if roles.stores_shards() {
                raw.recovery_window
                    .map_or(DEFAULT_WINDOW, |window| window.0)
            } else {
                Duration::ZERO
            },
            object_store,
            journal_bytes_max,
            site_cache,
            packing_enabled: raw.packing.enabled.unwrap_or(true),
            console_access,
            search_dir: raw.search.enabled.unwrap_or(true).then_some(search_dir),
        })
    }
}

fn parse_roles(raw: &[RawRole]) -> Result<Roles, String> {
    let has_role = |role| raw.contains(&role);
    let roles = Roles {
        storage: has_role(RawRole::Storage),
        voter: has_role(RawRole::Voter) || has_role(RawRole::Witness),
        object_store: has_role(RawRole::ObjectStore),
    };
    if roles.storage && roles.object_store {
        return Err("a node stores shards either on disks or in object storage; specify either storage or object-store".to_owned());
    }
    if has_role(RawRole::Witness) && has_role(RawRole::Storage) {
        return Err("a witness cannot store shards; specify either witness or storage".to_owned());
    }
    if !roles.stores_shards() && !roles.voter {
        return Err("specify at least one of storage, object-store, voter or witness".to_owned());
    }
    Ok(roles)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINIMAL_CONFIG: &str = r#"
name = "a1"
site = "site-a"
data_dir = "data"
listen = "127.0.0.1:7400"
[tls]
ca = "ca.pem"
cert = "node-a1.pem"
key = "node-a1.key"
[[volumes]]
path = "v1"
capacity = "2GiB"
"#;

    fn parse(text: &str) -> Result<Config, Error> {
        Config::parse(text, Path::new("/etc/pacsvault/node.toml"))
    }

    #[test]
    fn minimal_configuration_is_valid() {
        let config = parse(MINIMAL_CONFIG).expect("the configuration is valid");
        assert_eq!(config.advertise, "127.0.0.1:7400");
        assert_eq!(config.volumes[0].path, Path::new("/etc/pacsvault/v1"));
        assert_eq!(config.volumes[0].capacity_bytes, Some(2 << 30));
        assert!(config.roles.storage && config.roles.voter);
    }

    #[test]
    fn short_recovery_window_is_a_weak_setting() {
        for (setting, weak_count) in [("", 0), ("recovery_window = '6d'", 1)] {
            let config = parse(&format!("{setting}{MINIMAL_CONFIG}")).expect(setting);
            assert_eq!(crate::weak_settings::find(&config).len(), weak_count);
        }
    }

    #[test]
    fn join_accepts_list_or_comma_separated_string() {
        let join = |value: &str| {
            let parsed =
                parse(&MINIMAL_CONFIG.replace("[tls]", &format!("join = {value}\n[tls]")))?;
            Ok::<Vec<String>, Error>(
                parsed
                    .join
                    .into_iter()
                    .map(|target| target.address)
                    .collect(),
            )
        };
        let expected = vec!["b1:7400".to_owned(), "c1:7400".to_owned()];
        assert_eq!(
            join("[\"b1:7400\", \"c1:7400\"]").expect("the configuration is valid"),
            expected
        );
        assert_eq!(
            join("\"b1:7400, c1:7400\"").expect("the configuration is valid"),
            expected
        );
        for (value, expected_message) in [
            ("\"b1:7400,\"", "must have the form HOST:PORT"),
            ("7400", "a list of HOST:PORT"),
        ] {
            let error = join(value).expect_err(value).to_string();
            assert!(error.contains(expected_message), "{error}");
        }
    }

    #[test]
    fn kubernetes_configurations_are_valid() {
        let pod_env = |name: &str| {
            let value = match name {
                "PACSVAULT_NODE" => "pacsvault-a-0",
                "PACSVAULT_SITE" => "a",
                "PACSVAULT_ADVERTISE" => "a-0:7400",
                "PACSVAULT_ENDPOINTS" => "a-0:7400,b-0:7400,c-0:7400",
                "PACSVAULT_CA" | "PACSVAULT_CERT" | "PACSVAULT_KEY" => "/certificates/file",
                _ => return None,
            };
            Some(value.to_owned())
        };
        let manifest = include_str!("../../deploy/kubernetes/two-sites-witness.yaml");
        for (file, is_storage) in [("node.toml", true), ("witness.toml", false)] {
            let (_, annotation) = manifest
                .split_once(&format!("pacsvault.io/{file}: |-\n"))
                .expect("the manifest contains the file");
            let lines: Vec<&str> = annotation
                .lines()
                .map_while(|line| line.strip_prefix("          "))
                .collect();
            let config = Config::parse_with_env(&lines.join("\n"), Path::new(file), pod_env)
                .expect("the configuration is valid");
            assert!(config.roles.voter);
            assert_eq!(config.roles.storage, is_storage);
            assert_eq!(config.name.as_str(), "pacsvault-a-0");
            assert_eq!(config.join.len(), 3);
        }
    }

    const REFERENCE: &str = include_str!("../../docs/reference/node-configuration.md");

    /// Returns the keys that `T` accepts, taken from the error that serde reports for an unknown
    /// key.
    fn accepted_keys<T: serde::de::DeserializeOwned + std::fmt::Debug>() -> Vec<String> {
        let error = toml::from_str::<T>("no_such_key = 1").expect_err("unknown keys are rejected");
        let (_, expected) = error
            .message()
            .split_once("expected")
            .expect("the error lists the accepted keys");
        let keys: Vec<String> = expected
            .split('`')
            .skip(1)
            .step_by(2)
            .map(str::to_owned)
            .collect();
        assert!(!keys.is_empty(), "{error}");
        keys
    }

    #[test]
    fn reference_page_documents_every_setting() {
        let tables = [
            ("tls", accepted_keys::<RawTls>()),
            ("network", accepted_keys::<RawNetwork>()),
            ("volumes", accepted_keys::<RawVolume>()),
            ("isolation", accepted_keys::<RawIsolation>()),
            ("site_cache", accepted_keys::<RawSiteCache>()),
            ("object_store", accepted_keys::<RawObjectStore>()),
            ("packing", accepted_keys::<RawPacking>()),
            ("console", accepted_keys::<RawConsole>()),
            ("search", accepted_keys::<RawSearch>()),
        ];
        for key in accepted_keys::<RawConfig>() {
            let settings = match tables.iter().find(|(table, _)| *table == key) {
                Some((table, keys)) => keys.iter().map(|key| format!("{table}.{key}")).collect(),
                None => vec![key],
            };
            for setting in settings {
                assert!(
                    REFERENCE.contains(&format!("\n| `{setting}` |")),
                    "the page has no row for {setting}"
                );
            }
        }
    }

    #[test]
    fn reference_example_shows_the_defaults() {
        let (_, section) = REFERENCE
            .split_once("## Complete example")
            .expect("the section exists");
        let (_, block) = section
            .split_once("```toml\n")
            .expect("the section has a TOML block");
        let (example, _) = block.split_once("```").expect("the block is closed");
        let config = parse(example).expect("the example is valid");
        let defaults = parse(MINIMAL_CONFIG).expect("the configuration is valid");
        assert_eq!(config.journal_bytes_max, defaults.journal_bytes_max);
    }

    #[test]
    fn unknown_key_error_includes_location() {
        let text = MINIMAL_CONFIG.replace("site =", "sight =");
        let error = parse(&text)
            .expect_err("the unknown key is rejected")
            .to_string();
        assert!(error.contains("sight") && error.contains("line"), "{error}");
    }

    #[test]
    fn invalid_value_error_names_the_key() {
        for (from, to, key) in [
            ("\"127.0.0.1:7400\"", "\"0.0.0.0:7400\"", "advertise"),
            ("2GiB", "2 parsecs", "capacity"),
            ("name = \"a1\"", "name = \"A 1\"", "name"),
            ("path = \"v1\"", "path = \"data\"", "volumes.path"),
            (
                "[tls]",
                "ops_listen = \"127.0.0.1:7400\"\n[tls]",
                "ops_listen",
            ),
            ("site = ", "roles = [\"witness\"]\nsite = ", "volumes"),
            (
                "[tls]",
                "[network]\nsource = \"0.0.0.0\"\n[tls]",
                "network.source",
            ),
            (
                "[tls]",
                "[network]\nsource = \"ff02::1\"\n[tls]",
                "network.source",
            ),
            ("[tls]", "[network]\nsource = \"node-a\"\n[tls]", "source"),
        ] {
            let error = parse(&MINIMAL_CONFIG.replace(from, to))
                .expect_err("the invalid value is rejected")
                .to_string();
            assert!(error.contains(key), "{key}: {error}");
        }
    }

    #[test]
    fn network_source_is_optional() {
        assert_eq!(
            parse(MINIMAL_CONFIG)
                .expect("the configuration is valid")
                .source_address,
            None
        );
        let text = MINIMAL_CONFIG.replace("[tls]", "[network]\nsource = \"10.1.0.5\"\n[tls]");
        assert_eq!(
            parse(&text)
                .expect("the configuration is valid")
                .source_address,
            Some(IpAddr::from([10, 1, 0, 5]))
        );
    }
}
