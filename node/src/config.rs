//! Parses and validates the node's configuration file.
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

use pacsvault_health::ProbeOptions;
use pacsvault_model::{
    ids::{NodeName, SiteName},
    layout::Roles,
};
use pacsvault_planner::config as healing;
use pacsvault_ports::peer::Target;
use pacsvault_runtime::environment;
use pacsvault_security::{http_auth::AccessSettings, networks::Networks};
use pacsvault_service::{CacheConfig, PackingConfig};
use pacsvault_site::isolation::{IsolationConfig, SEGMENT_BYTES};
use serde::Deserialize;

pub use crate::config_values::{parse_bytes, parse_duration};
use crate::{
    config_values::{RawByteSize, RawDuration},
    object_store::config::{ObjectStoreConfig, RawObjectStore},
};

/// The default of `forward_queue.max_size`.
const DEFAULT_QUEUE_BYTES_MAX: u64 = 10 << 30;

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
    #[serde(default)]
    network: RawNetwork,
    #[serde(default)]
    volumes: Vec<RawVolume>,
    object_store: Option<RawObjectStore>,
    #[serde(default)]
    consensus: RawConsensus,
    #[serde(default)]
    gc: RawGc,
    #[serde(default)]
    erasure: RawErasure,
    #[serde(default)]
    healing: RawHealing,
    #[serde(default)]
    site_cache: RawSiteCache,
    #[serde(default)]
    isolation: RawIsolation,
    #[serde(default)]
    packing: RawPacking,
    #[serde(default)]
    forward_queue: RawForwardQueue,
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
    capacity: Option<String>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawConsensus {
    #[serde(default = "default_heartbeat_ms")]
    heartbeat_ms: u64,
    #[serde(default = "default_election_min_ms")]
    election_min_ms: u64,
    #[serde(default = "default_election_max_ms")]
    election_max_ms: u64,
}

impl Default for RawConsensus {
    fn default() -> Self {
        Self {
            heartbeat_ms: default_heartbeat_ms(),
            election_min_ms: default_election_min_ms(),
            election_max_ms: default_election_max_ms(),
        }
    }
}

fn default_heartbeat_ms() -> u64 {
    200
}

fn default_election_min_ms() -> u64 {
    500
}

fn default_election_max_ms() -> u64 {
    1_000
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawGc {
    interval_s: u64,
}

impl Default for RawGc {
    fn default() -> Self {
        Self { interval_s: 3_600 }
    }
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawErasure {
    delay_s: u64,
}

impl Default for RawErasure {
    fn default() -> Self {
        Self { delay_s: 600 }
    }
}

/// The `[healing]` table. Omitted keys use the defaults of [`healing::HealingConfig`].
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawHealing {
    heartbeat_interval: Option<RawDuration>,
    suspect_after: Option<RawDuration>,
    urgent_repair_after: Option<RawDuration>,
    down_after: Option<RawDuration>,
    repair_after: Option<RawDuration>,
    lost_after: Option<RawDuration>,
    up_after: Option<RawDuration>,
    repair_rate: Option<RawByteSize>,
    repair_concurrency: Option<usize>,
    scrub_interval: Option<RawDuration>,
    reconcile_interval: Option<RawDuration>,
    rebalance_threshold_percent: Option<u8>,
    voter_grace_period: Option<RawDuration>,
    preferred_leader_site: Option<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawForwardQueue {
    max_size: Option<RawByteSize>,
}

/// The `[isolation]` table. Omitted keys use the defaults of [`IsolationConfig`].
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawIsolation {
    max_duration: Option<RawDuration>,
    max_journal_size: Option<RawByteSize>,
}

/// The `[site_cache]` table.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawSiteCache {
    size: Option<String>,
    prior_studies: Option<u8>,
}

/// The `[packing]` table. Omitted keys use the defaults of [`PackingConfig`].
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawPacking {
    enabled: Option<bool>,
    idle_after: Option<RawDuration>,
    max_wait: Option<RawDuration>,
    max_instances: Option<usize>,
    max_size: Option<RawByteSize>,
    concurrency: Option<usize>,
    busy_duty_percent: Option<u32>,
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

/// The Raft heartbeat interval and election timeouts.
#[derive(Debug, Clone, Copy)]
pub struct RaftTiming {
    pub heartbeat_ms: u64,
    /// The lower bound of the election timeout.
    pub election_min_ms: u64,
    /// The upper bound of the election timeout.
    pub election_max_ms: u64,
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
    /// The bucket of a node with the role `object-store`.
    pub object_store: Option<ObjectStoreConfig>,
    pub raft_timing: RaftTiming,
    /// The interval between garbage collection passes, in seconds.
    pub gc_interval_s: u64,
    /// How long erasures are collected before a sweep removes their bytes, in seconds.
    pub erasure_delay_s: u64,
    /// The timeouts and limits of failure detection and repair.
    pub healing: healing::HealingConfig,
    pub isolation: IsolationConfig,
    /// The capacity of the store-and-forward queue.
    pub queue_bytes_max: u64,
    /// The settings of the site cache, or `None` if this node has no cache.
    pub site_cache: Option<CacheConfig>,
    pub packing: PackingConfig,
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
        let raft_timing =
            parse_raft_timing(&raw.consensus).map_err(|reason| invalid("consensus", reason))?;
        let healing = parse_healing(&raw.healing).map_err(|reason| invalid("healing", reason))?;
        let isolation =
            parse_isolation(&raw.isolation).map_err(|reason| invalid("isolation", reason))?;
        let site_cache = parse_site_cache(&raw.site_cache)
            .map_err(|reason| invalid("site_cache.size", reason))?;
        let packing = parse_packing(&raw.packing).map_err(|reason| invalid("packing", reason))?;
        let mut volumes = Vec::with_capacity(raw.volumes.len());
        for volume in raw.volumes {
            let capacity = volume.capacity.as_deref().map(parse_bytes).transpose();
            let capacity_bytes = capacity.map_err(|reason| invalid("volumes.capacity", reason))?;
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
        if !(1..=86_400).contains(&raw.erasure.delay_s) {
            return Err(invalid(
                "erasure.delay_s",
                "must be between 1 and 86400".to_owned(),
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
        if raw.gc.interval_s == 0 {
            return Err(invalid("gc.interval_s", "must be at least 1".to_owned()));
        }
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
            object_store,
            raft_timing,
            gc_interval_s: raw.gc.interval_s,
            erasure_delay_s: raw.erasure.delay_s,
            healing,
            isolation,
            queue_bytes_max: raw
                .forward_queue
                .max_size
                .map_or(DEFAULT_QUEUE_BYTES_MAX, |RawByteSize(value)| value),
            site_cache,
            packing,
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

fn parse_raft_timing(raw: &RawConsensus) -> Result<RaftTiming, String> {
    let is_consistent = (20..=5_000).contains(&raw.heartbeat_ms)
        && raw.heartbeat_ms * 2 <= raw.election_min_ms
        && raw.election_min_ms < raw.election_max_ms
        && raw.election_max_ms <= 60_000;
    if !is_consistent {
        return Err(format!(
            "inconsistent timeouts: heartbeat_ms ({}) must be between 20 and 5000, \
             election_min_ms ({}) must be at least twice heartbeat_ms, and election_max_ms ({}) \
             must be greater than election_min_ms and at most 60000",
            raw.heartbeat_ms, raw.election_min_ms, raw.election_max_ms
        ));
    }
    Ok(RaftTiming {
        heartbeat_ms: raw.heartbeat_ms,
        election_min_ms: raw.election_min_ms,
        election_max_ms: raw.election_max_ms,
    })
}

fn parse_healing(raw: &RawHealing) -> Result<healing::HealingConfig, String> {
    let default = healing::HealingConfig::default();
    let duration_or = |value: Option<RawDuration>, default: Duration| {
        value.map_or(default, |RawDuration(value)| value)
    };
    let site = raw
        .preferred_leader_site
        .as_deref()
        .map(str::parse::<SiteName>)
        .transpose();
    let settings = healing::HealingConfig {
        heartbeat_interval: duration_or(raw.heartbeat_interval, default.heartbeat_interval),
        suspect_after: duration_or(raw.suspect_after, default.suspect_after),
        down_after: duration_or(raw.down_after, default.down_after),
        lost_after: duration_or(raw.lost_after, default.lost_after),
        up_after: duration_or(raw.up_after, default.up_after),
        urgent_repair_after: duration_or(raw.urgent_repair_after, default.urgent_repair_after),
        repair_after: duration_or(raw.repair_after, default.repair_after),
        repair_rate: raw
            .repair_rate
            .map_or(default.repair_rate, |RawByteSize(value)| value),
        repair_concurrency: raw.repair_concurrency.unwrap_or(default.repair_concurrency),
        scrub_interval: duration_or(raw.scrub_interval, default.scrub_interval),
        reconcile_interval: duration_or(raw.reconcile_interval, default.reconcile_interval),
        rebalance_threshold_percent: raw
            .rebalance_threshold_percent
            .unwrap_or(default.rebalance_threshold_percent),
        voter_grace_period: duration_or(raw.voter_grace_period, default.voter_grace_period),
        preferred_leader_site: site.map_err(|error| format!("preferred_leader_site: {error}"))?,
    };
    settings.validate()?;
    Ok(settings)
}

fn parse_isolation(raw: &RawIsolation) -> Result<IsolationConfig, String> {
    let default = IsolationConfig::default();
    let settings = IsolationConfig {
        max_duration: raw
            .max_duration
            .map_or(default.max_duration, |RawDuration(value)| value),
        journal_bytes_max: raw
            .max_journal_size
            .map_or(default.journal_bytes_max, |RawByteSize(value)| value),
    };
    if settings.journal_bytes_max < SEGMENT_BYTES {
        return Err(format!(
            "max_journal_size must be at least {SEGMENT_BYTES} bytes"
        ));
    }
    Ok(settings)
}

fn parse_site_cache(raw: &RawSiteCache) -> Result<Option<CacheConfig>, String> {
    let size_bytes = raw.size.as_deref().map(parse_bytes).transpose()?;
    Ok(size_bytes
        .filter(|bytes| *bytes > 0)
        .map(|size_bytes| CacheConfig {
            size_bytes,
            prior_studies: raw
                .prior_studies
                .map_or(CacheConfig::DEFAULT_PRIOR_STUDIES, usize::from),
        }))
}

fn parse_packing(raw: &RawPacking) -> Result<PackingConfig, String> {
    let default = PackingConfig::default();
    let settings = PackingConfig {
        enabled: raw.enabled.unwrap_or(default.enabled),
        idle_after: raw
            .idle_after
            .map_or(default.idle_after, |RawDuration(value)| value),
        max_wait: raw
            .max_wait
            .map_or(default.max_wait, |RawDuration(value)| value),
        max_instances: raw.max_instances.unwrap_or(default.max_instances),
        max_bytes: raw
            .max_size
            .map_or(default.max_bytes, |RawByteSize(value)| value),
        concurrency: raw.concurrency.unwrap_or(default.concurrency),
        busy_duty_percent: raw.busy_duty_percent.unwrap_or(default.busy_duty_percent),
        ..default
    };
    settings.validate()?;
    Ok(settings)
}

fn check_address(address: &str) -> Result<(), String> {
    let port = address
        .rsplit_once(':')
        .filter(|(host, _)| !host.is_empty())
        .map(|(_, port)| port.parse::<u16>());
    match port {
        Some(Ok(port)) if port > 0 => Ok(()),
        _ => Err(format!("{address:?} must have the form HOST:PORT")),
    }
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
    fn packing_settings_are_validated() {
        for key in [
            "idle_after",
            "max_instances",
            "max_size",
            "concurrency",
            "busy_duty_percent",
        ] {
            let text = format!("{MINIMAL_CONFIG}[packing]\n{key} = 0\n");
            let error = parse(&text).expect_err(key).to_string();
            assert!(error.contains(&format!("packing: {key} must")), "{error}");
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

    #[test]
    fn example_configuration_shows_the_defaults() {
        let read = |text: &str| {
            Config::parse_with_env(text, Path::new("/etc/pacsvault/node.toml"), |_: &str| None)
                .expect("the configuration is valid")
        };
        let text = include_str!("../../deploy/systemd/node.toml");
        let shipped = read(text);
        // Uncomment every line of the form `# key = value` or `# [section]`.
        let is_setting =
            |line: &str| line.starts_with('[') || line.split_whitespace().nth(1) == Some("=");
        let uncommented = text.lines().map(|line| {
            line.strip_prefix("# ")
                .filter(|rest| is_setting(rest))
                .unwrap_or(line)
        });
        let full = read(&uncommented.collect::<Vec<_>>().join("\n"));
        let mut defaults = shipped.healing;
        defaults
            .preferred_leader_site
            .clone_from(&full.healing.preferred_leader_site);
        assert_eq!(full.healing, defaults);
        assert_eq!(full.packing, shipped.packing);
        assert!(shipped.packing.enabled);
        assert_eq!(
            (full.gc_interval_s, full.raft_timing.heartbeat_ms),
            (shipped.gc_interval_s, shipped.raft_timing.heartbeat_ms)
        );
        assert!(
            full.healing.preferred_leader_site.is_some()
                && full.volumes[0].capacity_bytes.is_some(),
            "all settings were uncommented"
        );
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
            ("consensus", accepted_keys::<RawConsensus>()),
            ("gc", accepted_keys::<RawGc>()),
            ("erasure", accepted_keys::<RawErasure>()),
            ("healing", accepted_keys::<RawHealing>()),
            ("isolation", accepted_keys::<RawIsolation>()),
            ("forward_queue", accepted_keys::<RawForwardQueue>()),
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
        assert_eq!(config.healing, defaults.healing);
        assert_eq!(config.gc_interval_s, defaults.gc_interval_s);
        assert_eq!(
            config.raft_timing.heartbeat_ms,
            defaults.raft_timing.heartbeat_ms
        );
        assert_eq!(
            config.raft_timing.election_min_ms,
            defaults.raft_timing.election_min_ms
        );
        assert_eq!(
            config.raft_timing.election_max_ms,
            defaults.raft_timing.election_max_ms
        );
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
            ("2GiB", "2 parsecs", "volumes.capacity"),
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

    fn with_healing(lines: &str) -> Result<Config, Error> {
        parse(&format!("{MINIMAL_CONFIG}[healing]\n{lines}\n"))
    }

    #[test]
    fn omitted_healing_settings_use_defaults() {
        let defaults = healing::HealingConfig::default();
        assert_eq!(
            parse(MINIMAL_CONFIG)
                .expect("the configuration is valid")
                .healing,
            defaults
        );
        assert_eq!(
            with_healing("")
                .expect("the configuration is valid")
                .healing,
            defaults
        );
        assert_eq!(defaults.validate(), Ok(()));
    }

    #[test]
    fn healing_settings_accept_numbers_or_strings() {
        let healing = with_healing(
            "heartbeat_interval = \"500ms\"\nsuspect_after = 2\nurgent_repair_after = \"5 \
             s\"\ndown_after = 10\nlost_after = \"2h\"\nscrub_interval = \"7d\"\nrepair_after = \
             \"1min\"\nrepair_rate = \"50MB\"\nrepair_concurrency = 4\npreferred_leader_site = \
             \"site-b\"",
        );
        let healing = healing.expect("the configuration is valid").healing;
        assert_eq!(healing.heartbeat_interval, Duration::from_millis(500));
        assert_eq!(healing.suspect_after, Duration::from_secs(2));
        assert_eq!(healing.urgent_repair_after, Duration::from_secs(5));
        assert_eq!(healing.lost_after, Duration::from_secs(7_200));
        assert_eq!(healing.scrub_interval, Duration::from_secs(7 * 24 * 3_600));
        assert_eq!(healing.repair_after, Duration::from_secs(60));
        assert_eq!(
            (healing.repair_rate, healing.repair_concurrency),
            (50_000_000, 4)
        );
        assert_eq!(
            healing
                .preferred_leader_site
                .expect("the site is set")
                .as_str(),
            "site-b"
        );
        assert_eq!(healing.up_after, healing::HealingConfig::default().up_after);
        assert_eq!(
            with_healing("repair_rate = 1048576")
                .expect("the configuration is valid")
                .healing
                .repair_rate,
            1 << 20
        );
    }

    #[test]
    fn invalid_healing_settings_produce_actionable_errors() {
        for (lines, expected_message) in [
            ("suspect = 5", "unknown field `suspect`"),
            ("suspect_after = \"5\"", "has no unit"),
            ("suspect_after = \"5 fortnights\"", "use ms, s, min, h or d"),
            ("suspect_after = \"soon\"", "must start with an integer"),
            ("suspect_after = -5", "a number of seconds, or a string"),
            ("suspect_after = 2.5", "a number of seconds, or a string"),
            ("suspect_after = true", "a number of seconds, or a string"),
            ("lost_after = \"99999d\"", "the maximum is ten years"),
            (
                "lost_after = 9223372036854775807",
                "the maximum is ten years",
            ),
            ("repair_rate = \"fast\"", "must start with an integer"),
            ("repair_rate = -1", "a number of bytes, or a string"),
            (
                "repair_concurrency = 0",
                "repair_concurrency must be between 1 and 256",
            ),
            (
                "rebalance_threshold_percent = 51",
                "rebalance_threshold_percent must be between 1 and 50",
            ),
            ("rebalance_threshold_percent = 300", "line"),
            (
                "heartbeat_interval = \"10ms\"",
                "heartbeat_interval must be at least 50ms",
            ),
            (
                "heartbeat_interval = 2",
                "suspect_after must be at least three times heartbeat_interval",
            ),
            (
                "urgent_repair_after = 4",
                "urgent_repair_after must not be shorter than suspect_after",
            ),
            (
                "down_after = 9",
                "down_after must not be shorter than urgent_repair_after",
            ),
            (
                "lost_after = 29",
                "lost_after must not be shorter than down_after",
            ),
            (
                "lost_after = \"4min\"",
                "lost_after must not be shorter than repair_after",
            ),
            (
                "heartbeat_interval = \"2min\"\nsuspect_after = 400\nurgent_repair_after = \
                 400\ndown_after = 400\nvoter_grace_period = 400",
                "at most 1min",
            ),
            ("up_after = \"1h\"", "up_after must be at most 10min"),
            (
                "voter_grace_period = 1",
                "voter_grace_period must not be shorter than suspect_after",
            ),
            (
                "reconcile_interval = 0",
                "reconcile_interval must be at least 1s",
            ),
            ("repair_rate = 50", "repair_rate is in bytes per second"),
            (
                "scrub_interval = 59",
                "scrub_interval must be at least 1min",
            ),
            (
                "preferred_leader_site = \"Site B\"",
                "preferred_leader_site",
            ),
        ] {
            let error = with_healing(lines).expect_err(lines).to_string();
            assert!(
                error.contains(expected_message) && error.contains("node.toml"),
                "{lines}: {error}"
            );
        }
    }
}
