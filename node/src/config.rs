//! The node's configuration file: parsed strictly, checked as a whole, refused with what to do.
//!
//! **Invariants.** A [`Config`] that exists is complete and consistent. Unknown keys are errors: a typo must not silently
//! become a default. Relative paths count from the file's own folder and are kept as absolute ones, so that a volume is the
//! same however the file was named. `${NAME}` in a text is the variable of the environment ([`pacsvault_runtime::environment`]), so that one
//! file serves many nodes.

use std::{
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    time::Duration,
};

use pacsvault_model::{
    ids::{NodeName, SiteName},
    layout::Roles,
};
use pacsvault_planner::pace as healing;
use pacsvault_ports::peer::Target;
use pacsvault_runtime::environment;
use serde::{Deserialize, Deserializer, de::Visitor};

/// Why a configuration is refused.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The file cannot be read.
    #[error("cannot read configuration file {path}")]
    Read {
        /// Which file.
        path: PathBuf,
        /// Why.
        #[source]
        source: std::io::Error,
    },
    /// It is not TOML, has an unknown key or a value of the wrong kind. The source says line and column.
    #[error("cannot parse configuration file {path}: {reason}")]
    Parse {
        /// Which file.
        path: PathBuf,
        /// The parser's words, with line and column.
        reason: String,
    },
    /// A value is of the right kind but impossible.
    #[error("invalid configuration in {path}: {key}: {reason}")]
    Value {
        /// Which file.
        path: PathBuf,
        /// Which key.
        key: &'static str,
        /// What is wrong and what would be right.
        reason: String,
    },
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Raw {
    name: String,
    site: String,
    data_dir: PathBuf,
    listen: SocketAddr,
    advertise: Option<String>,
    ops_listen: Option<SocketAddr>,
    #[serde(default = "default_roles")]
    roles: Vec<RawRole>,
    #[serde(default)]
    join: Addresses,
    tls: RawTls,
    keyring: Option<PathBuf>,
    #[serde(default)]
    network: RawNetwork,
    #[serde(default)]
    volumes: Vec<RawVolume>,
    #[serde(default)]
    consensus: RawConsensus,
    #[serde(default)]
    gc: RawGc,
    #[serde(default)]
    healing: RawHealing,
    #[serde(default)]
    console: RawConsole,
    #[serde(default)]
    search: RawSearch,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum RawRole {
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
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawConsole {
    token_file: Option<PathBuf>,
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
    #[serde(default = "default_heartbeat")]
    heartbeat_ms: u64,
    #[serde(default = "default_election_min")]
    election_min_ms: u64,
    #[serde(default = "default_election_max")]
    election_max_ms: u64,
}

impl Default for RawConsensus {
    fn default() -> Self {
        Self {
            heartbeat_ms: default_heartbeat(),
            election_min_ms: default_election_min(),
            election_max_ms: default_election_max(),
        }
    }
}

fn default_heartbeat() -> u64 {
    200
}

fn default_election_min() -> u64 {
    500
}

fn default_election_max() -> u64 {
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

/// Absent keys keep the defaults of [`healing::Pace`].
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawHealing {
    heartbeat_interval: Option<Span>,
    suspect_after: Option<Span>,
    urgent_repair_after: Option<Span>,
    down_after: Option<Span>,
    repair_after: Option<Span>,
    lost_after: Option<Span>,
    up_after: Option<Span>,
    repair_rate: Option<Amount>,
    repair_concurrency: Option<usize>,
    scrub_interval: Option<Span>,
    reconcile_interval: Option<Span>,
    rebalance_threshold_percent: Option<u8>,
    voter_grace_period: Option<Span>,
    preferred_leader_site: Option<String>,
}

/// A list of texts, or one text with commas between them, as a variable of the environment has it.
#[derive(Debug, Default, Deserialize)]
#[serde(untagged, expecting = "a list of HOST:PORT addresses, or a comma-separated string")]
enum Addresses {
    Text(String),
    List(Vec<String>),
    #[default]
    None,
}

impl From<Addresses> for Vec<String> {
    fn from(given: Addresses) -> Self {
        match given {
            Addresses::Text(text) => text.split(',').map(|one| one.trim().to_owned()).collect(),
            Addresses::List(list) => list,
            Addresses::None => Self::new(),
        }
    }
}

/// A duration: a whole number of seconds, or a text such as `500ms`.
#[derive(Debug, Clone, Copy)]
struct Span(Duration);

impl<'de> Deserialize<'de> for Span {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let read = NumberOrText { expected: "a number of seconds, or a string such as \"500ms\" or \"24h\"" };
        match from.deserialize_any(read)? {
            Written::Number(seconds) => check_span(Duration::from_secs(seconds), &seconds.to_string()),
            Written::Text(text) => parse_span(&text),
        }
        .map(Self)
        .map_err(serde::de::Error::custom)
    }
}

/// Bytes: a whole number, or a text such as `50MB`.
#[derive(Debug, Clone, Copy)]
struct Amount(u64);

impl<'de> Deserialize<'de> for Amount {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        match from.deserialize_any(NumberOrText { expected: "a number of bytes, or a string such as \"50MB\"" })? {
            Written::Number(bytes) => Ok(Self(bytes)),
            Written::Text(text) => parse_bytes(&text).map(Self).map_err(serde::de::Error::custom),
        }
    }
}

enum Written {
    Number(u64),
    Text(String),
}

/// Reads either, and says what was expected otherwise.
struct NumberOrText {
    expected: &'static str,
}

impl Visitor<'_> for NumberOrText {
    type Value = Written;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.expected)
    }

    fn visit_i64<E: serde::de::Error>(self, value: i64) -> Result<Written, E> {
        let number = u64::try_from(value);
        number.map(Written::Number).map_err(|_| E::invalid_value(serde::de::Unexpected::Signed(value), &self))
    }

    fn visit_u64<E: serde::de::Error>(self, value: u64) -> Result<Written, E> {
        Ok(Written::Number(value))
    }

    fn visit_str<E: serde::de::Error>(self, value: &str) -> Result<Written, E> {
        Ok(Written::Text(value.to_owned()))
    }
}

/// Certificate files.
#[derive(Debug, Clone)]
pub struct Tls {
    /// The cluster's CA certificate.
    pub ca: PathBuf,
    /// This node's certificate.
    pub cert: PathBuf,
    /// Its key.
    pub key: PathBuf,
}

/// One data directory.
#[derive(Debug, Clone)]
pub struct VolumePath {
    /// The directory.
    pub path: PathBuf,
    /// Bytes it may hold; the whole disk when absent.
    pub capacity_bytes: Option<u64>,
}

/// Pace of consensus, in milliseconds.
#[derive(Debug, Clone, Copy)]
pub struct Pace {
    /// Interval of heartbeats.
    pub heartbeat_ms: u64,
    /// Shortest election timeout.
    pub election_min_ms: u64,
    /// Longest election timeout.
    pub election_max_ms: u64,
}

/// A complete configuration.
#[derive(Debug, Clone)]
pub struct Config {
    /// Must equal the name in the certificate.
    pub name: NodeName,
    /// Failure domain.
    pub site: SiteName,
    /// Catalog, log and identity.
    pub data_dir: PathBuf,
    /// gRPC port.
    pub listen: SocketAddr,
    /// What others dial.
    pub advertise: String,
    /// Address that connections to others are made from; the system chooses when absent.
    pub source: Option<IpAddr>,
    /// Metrics, health and console; none when absent.
    pub ops_listen: Option<SocketAddr>,
    /// What the node does.
    pub roles: Roles,
    /// Where to ask to be let in.
    pub join: Vec<Target>,
    /// Certificates.
    pub tls: Tls,
    /// The cluster's keys, for clients that have none; beside the CA certificate when absent, if they are there. Without them this node
    /// refuses such clients, and does all else.
    pub keyring: Option<PathBuf>,
    /// Data directories.
    pub volumes: Vec<VolumePath>,
    /// Pace of consensus.
    pub pace: Pace,
    /// Seconds between two sweeps of orphans.
    pub sweep_every_s: u64,
    /// Timings and limits of healing; consistent.
    pub healing: healing::Pace,
    /// What everybody shows who opens the console; without it, the console answers on this machine only.
    pub console_token: Option<PathBuf>,
    /// Where the search database is; none is kept when absent.
    pub search_dir: Option<PathBuf>,
}

impl Config {
    /// Reads and checks `path`.
    pub fn load(path: &Path) -> Result<Self, Error> {
        let text = std::fs::read_to_string(path).map_err(|source| Error::Read { path: path.to_owned(), source })?;
        Self::parse(&text, path)
    }

    /// Checks `text` as the content of `path`.
    pub fn parse(text: &str, path: &Path) -> Result<Self, Error> {
        Self::parse_in(text, path, |name| std::env::var(name).ok())
    }

    /// The same in an environment of which `lookup` tells.
    fn parse_in(text: &str, path: &Path, lookup: impl Fn(&str) -> Option<String>) -> Result<Self, Error> {
        let raw: Raw =
            environment::read_toml(text, lookup).map_err(|reason| Error::Parse { path: path.to_owned(), reason })?;
        let wrong = |key: &'static str, reason: String| Error::Value { path: path.to_owned(), key, reason };
        let absolute = std::path::absolute(path).map_err(|source| Error::Read { path: path.to_owned(), source })?;
        let base = absolute.parent().unwrap_or(Path::new("/"));
        let roles = roles(&raw.roles).map_err(|reason| wrong("roles", reason))?;
        if roles.storage && raw.volumes.is_empty() {
            return Err(wrong("volumes", "a storage node requires at least one [[volumes]] entry".to_owned()));
        }
        if !roles.storage && !raw.volumes.is_empty() {
            return Err(wrong(
                "volumes",
                "a node without the storage role cannot have volumes; remove [[volumes]], or add \"storage\" to roles"
                    .to_owned(),
            ));
        }
        let advertise = match raw.advertise {
            Some(address) => address,
            None if raw.listen.ip().is_unspecified() => {
                let reason = format!(
                    "required because other nodes cannot connect to the wildcard address listen = \"{}\"; set it to \
                     HOST:PORT",
                    raw.listen
                );
                return Err(wrong("advertise", reason));
            }
            None => raw.listen.to_string(),
        };
        let join = Vec::from(raw.join);
        for address in join.iter().chain([&advertise]) {
            check_address(address).map_err(|reason| wrong("join or advertise", reason))?;
        }
        if let Some(source) = raw.network.source.filter(|source| source.is_unspecified() || source.is_multicast()) {
            let reason =
                format!("{source} is not a valid source address; use an address of this host, or remove the setting");
            return Err(wrong("network.source", reason));
        }
        let pace = pace(&raw.consensus).map_err(|reason| wrong("consensus", reason))?;
        let healing = healing_pace(&raw.healing).map_err(|reason| wrong("healing", reason))?;
        let mut volumes = Vec::with_capacity(raw.volumes.len());
        for volume in raw.volumes {
            let capacity = volume.capacity.as_deref().map(parse_bytes).transpose();
            let capacity_bytes = capacity.map_err(|reason| wrong("volumes.capacity", reason))?;
            let path = base.join(volume.path);
            if volumes.iter().any(|known: &VolumePath| known.path == path) {
                return Err(wrong("volumes.path", format!("{} is listed more than once", path.display())));
            }
            volumes.push(VolumePath { path, capacity_bytes });
        }
        let (data_dir, ca) = (base.join(raw.data_dir), base.join(raw.tls.ca));
        if volumes.iter().any(|volume| volume.path == data_dir) {
            return Err(wrong(
                "volumes.path",
                format!("{} is also data_dir; use a separate directory for each volume", data_dir.display()),
            ));
        }
        let search_dir = raw.search.dir.map_or_else(|| data_dir.join("search"), |path| base.join(path));
        if raw.ops_listen == Some(raw.listen) {
            return Err(wrong(
                "ops_listen",
                format!("{} is already used by listen; choose a different port", raw.listen),
            ));
        }
        if raw.gc.interval_s == 0 {
            return Err(wrong("gc.interval_s", "must be at least 1".to_owned()));
        }
        Ok(Self {
            name: raw.name.parse().map_err(|error| wrong("name", format!("{error}")))?,
            site: raw.site.parse().map_err(|error| wrong("site", format!("{error}")))?,
            data_dir,
            listen: raw.listen,
            advertise,
            source: raw.network.source,
            ops_listen: raw.ops_listen,
            roles,
            join: join.into_iter().map(|address| Target { address, name: None }).collect(),
            keyring: raw.keyring.map(|path| base.join(path)),
            tls: Tls { ca, cert: base.join(raw.tls.cert), key: base.join(raw.tls.key) },
            volumes,
            pace,
            sweep_every_s: raw.gc.interval_s,
            healing,
            console_token: raw.console.token_file.map(|path| base.join(path)),
            search_dir: raw.search.enabled.unwrap_or(true).then_some(search_dir),
        })
    }
}

fn roles(raw: &[RawRole]) -> Result<Roles, String> {
    let has = |role| raw.contains(&role);
    let roles = Roles { storage: has(RawRole::Storage), voter: has(RawRole::Voter) || has(RawRole::Witness) };
    if has(RawRole::Witness) && has(RawRole::Storage) {
        return Err("a witness cannot store shards; specify either witness or storage".to_owned());
    }
    if !roles.storage && !roles.voter {
        return Err("specify at least one of storage, voter or witness".to_owned());
    }
    Ok(roles)
}

fn pace(raw: &RawConsensus) -> Result<Pace, String> {
    let fine = (20..=5_000).contains(&raw.heartbeat_ms)
        && raw.heartbeat_ms * 2 <= raw.election_min_ms
        && raw.election_min_ms < raw.election_max_ms
        && raw.election_max_ms <= 60_000;
    if !fine {
        return Err(format!(
            "inconsistent timeouts: heartbeat_ms ({}) must be between 20 and 5000, election_min_ms ({}) must be at \
             least twice heartbeat_ms, and election_max_ms ({}) must be greater than election_min_ms and at most 60000",
            raw.heartbeat_ms, raw.election_min_ms, raw.election_max_ms
        ));
    }
    Ok(Pace {
        heartbeat_ms: raw.heartbeat_ms,
        election_min_ms: raw.election_min_ms,
        election_max_ms: raw.election_max_ms,
    })
}

fn healing_pace(raw: &RawHealing) -> Result<healing::Pace, String> {
    let default = healing::Pace::default();
    let span = |given: Option<Span>, default: Duration| given.map_or(default, |Span(given)| given);
    let site = raw.preferred_leader_site.as_deref().map(str::parse::<SiteName>).transpose();
    let pace = healing::Pace {
        heartbeat: span(raw.heartbeat_interval, default.heartbeat),
        suspect_after: span(raw.suspect_after, default.suspect_after),
        down_after: span(raw.down_after, default.down_after),
        lost_after: span(raw.lost_after, default.lost_after),
        steady_for: span(raw.up_after, default.steady_for),
        urgent_after: span(raw.urgent_repair_after, default.urgent_after),
        repair_after: span(raw.repair_after, default.repair_after),
        repair_rate: raw.repair_rate.map_or(default.repair_rate, |Amount(given)| given),
        repair_parallel: raw.repair_concurrency.unwrap_or(default.repair_parallel),
        scrub_within: span(raw.scrub_interval, default.scrub_within),
        reconcile_every: span(raw.reconcile_interval, default.reconcile_every),
        rebalance_percent: raw.rebalance_threshold_percent.unwrap_or(default.rebalance_percent),
        voter_grace: span(raw.voter_grace_period, default.voter_grace),
        preferred_leader_site: site.map_err(|error| format!("preferred_leader_site: {error}"))?,
    };
    pace.check()?;
    Ok(pace)
}

fn check_address(address: &str) -> Result<(), String> {
    let port = address.rsplit_once(':').filter(|(host, _)| !host.is_empty()).map(|(_, port)| port.parse::<u16>());
    match port {
        Some(Ok(port)) if port > 0 => Ok(()),
        _ => Err(format!("{address:?} must have the form HOST:PORT")),
    }
}

/// Parses durations such as `500ms`, `30 s`, `5min`, `24h` or `14d`.
pub fn parse_span(text: &str) -> Result<Duration, String> {
    let trimmed = text.trim();
    let digits = trimmed.find(|c: char| !c.is_ascii_digit()).unwrap_or(trimmed.len());
    let number = trimmed[..digits].parse::<u64>();
    let number = number.map_err(|_| format!("{text:?} must start with an integer, for example 30s"))?;
    let millis: u64 = match trimmed[digits..].trim() {
        "ms" => 1,
        "s" => 1_000,
        "min" => 60_000,
        "h" => 3_600_000,
        "d" => 24 * 3_600_000,
        "" => return Err(format!("{text:?} has no unit; use ms, s, min, h or d")),
        unit => return Err(format!("unknown unit {unit:?} in {text:?}; use ms, s, min, h or d")),
    };
    let millis = number.checked_mul(millis).ok_or_else(|| format!("{text:?} is too long"))?;
    check_span(Duration::from_millis(millis), text)
}

/// Anything longer is a typing error, and sums of timings must not overflow.
fn check_span(span: Duration, text: &str) -> Result<Duration, String> {
    const LONGEST: Duration = Duration::from_secs(3_653 * 24 * 3_600);
    if span <= LONGEST { Ok(span) } else { Err(format!("{text:?} is too long; the maximum is ten years")) }
}

/// Parses sizes such as `500GB`, `2TiB` or `1048576`.
pub fn parse_bytes(text: &str) -> Result<u64, String> {
    let text = text.trim();
    let digits = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    let number: u64 =
        text[..digits].parse().map_err(|_| format!("{text:?} must start with an integer, for example 2TiB"))?;
    let unit: u64 = match text[digits..].trim() {
        "" | "B" => 1,
        "KB" => 1_000,
        "MB" => 1_000_000,
        "GB" => 1_000_000_000,
        "TB" => 1_000_000_000_000,
        "KiB" => 1 << 10,
        "MiB" => 1 << 20,
        "GiB" => 1 << 30,
        "TiB" => 1 << 40,
        unit => return Err(format!("unknown unit {unit:?} in {text:?}; use KiB, MiB, GiB, TiB or KB, MB, GB, TB")),
    };
    number.checked_mul(unit).ok_or_else(|| format!("{text:?} is too large"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: &str = r#"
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
    fn a_small_configuration_is_enough() {
        let config = parse(GOOD).expect("valid");
        assert_eq!(config.advertise, "127.0.0.1:7400");
        assert_eq!(config.volumes[0].path, Path::new("/etc/pacsvault/v1"));
        assert_eq!(config.volumes[0].capacity_bytes, Some(2 << 30));
        assert!(config.roles.storage && config.roles.voter);
    }

    #[test]
    fn those_to_join_are_a_list_or_a_text_with_commas() {
        let join = |value: &str| {
            let parsed = parse(&GOOD.replace("[tls]", &format!("join = {value}\n[tls]")))?;
            Ok::<Vec<String>, Error>(parsed.join.into_iter().map(|target| target.address).collect())
        };
        let both = vec!["b1:7400".to_owned(), "c1:7400".to_owned()];
        assert_eq!(join("[\"b1:7400\", \"c1:7400\"]").expect("valid"), both);
        assert_eq!(join("\"b1:7400, c1:7400\"").expect("valid"), both);
        for (value, words) in [("\"b1:7400,\"", "must have the form HOST:PORT"), ("7400", "a list of HOST:PORT")] {
            let error = join(value).expect_err(value).to_string();
            assert!(error.contains(words), "{error}");
        }
    }

    #[test]
    fn the_files_for_kubernetes_are_valid_and_tell_the_defaults() {
        let pod = |name: &str| {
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
        let read = |text: &str| Config::parse_in(text, Path::new("/config/node.toml"), pod).expect("valid");
        let witness = read(include_str!("../../deploy/kubernetes/base/witness.toml"));
        assert!(witness.roles.voter && !witness.roles.storage);
        let text = include_str!("../../deploy/kubernetes/base/node.toml");
        let plain = read(text);
        assert_eq!((plain.name.as_str(), plain.join.len()), ("pacsvault-a-0", 3));
        // What is commented out, taken in: `# key = value` and `# [section]`.
        let is_key = |line: &str| line.starts_with('[') || line.split_whitespace().nth(1) == Some("=");
        let taken = text.lines().map(|line| line.strip_prefix("# ").filter(|rest| is_key(rest)).unwrap_or(line));
        let full = read(&taken.collect::<Vec<_>>().join("\n"));
        let mut defaults = plain.healing;
        defaults.preferred_leader_site.clone_from(&full.healing.preferred_leader_site);
        assert_eq!(full.healing, defaults);
        assert_eq!((full.sweep_every_s, full.pace.heartbeat_ms), (plain.sweep_every_s, plain.pace.heartbeat_ms));
        assert!(full.source.is_some() && full.volumes[0].capacity_bytes.is_some(), "all were taken in");
    }

    const REFERENCE: &str = include_str!("../../docs/reference/node-configuration.md");

    /// Returns the keys that `T` accepts, taken from the error that serde reports for an unknown key.
    fn accepted_keys<T: serde::de::DeserializeOwned + std::fmt::Debug>() -> Vec<String> {
        let error = toml::from_str::<T>("no_such_key = 1").expect_err("unknown keys are rejected");
        let (_, expected) = error.message().split_once("expected").expect("the error lists the accepted keys");
        let keys: Vec<String> = expected.split('`').skip(1).step_by(2).map(str::to_owned).collect();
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
            ("healing", accepted_keys::<RawHealing>()),
            ("console", accepted_keys::<RawConsole>()),
            ("search", accepted_keys::<RawSearch>()),
        ];
        for key in accepted_keys::<Raw>() {
            let settings = match tables.iter().find(|(table, _)| *table == key) {
                Some((table, keys)) => keys.iter().map(|key| format!("{table}.{key}")).collect(),
                None => vec![key],
            };
            for setting in settings {
                assert!(REFERENCE.contains(&format!("\n| `{setting}` |")), "the page has no row for {setting}");
            }
        }
    }

    #[test]
    fn reference_example_shows_the_defaults() {
        let (_, section) = REFERENCE.split_once("## Complete example").expect("the section exists");
        let (_, block) = section.split_once("```toml\n").expect("the section has a TOML block");
        let (example, _) = block.split_once("```").expect("the block is closed");
        let config = parse(example).expect("the example is valid");
        let defaults = parse(GOOD).expect("valid");
        assert_eq!(config.healing, defaults.healing);
        assert_eq!(config.sweep_every_s, defaults.sweep_every_s);
        assert_eq!(config.pace.heartbeat_ms, defaults.pace.heartbeat_ms);
        assert_eq!(config.pace.election_min_ms, defaults.pace.election_min_ms);
        assert_eq!(config.pace.election_max_ms, defaults.pace.election_max_ms);
    }

    #[test]
    fn a_typo_is_refused_with_its_place() {
        let text = GOOD.replace("site =", "sight =");
        let error = parse(&text).expect_err("unknown key").to_string();
        assert!(error.contains("sight") && error.contains("line"), "{error}");
    }

    #[test]
    fn impossible_values_are_refused_with_the_key() {
        for (from, to, key) in [
            ("\"127.0.0.1:7400\"", "\"0.0.0.0:7400\"", "advertise"),
            ("2GiB", "2 parsecs", "volumes.capacity"),
            ("name = \"a1\"", "name = \"A 1\"", "name"),
            ("path = \"v1\"", "path = \"data\"", "volumes.path"),
            ("[tls]", "ops_listen = \"127.0.0.1:7400\"\n[tls]", "ops_listen"),
            ("site = ", "roles = [\"witness\"]\nsite = ", "volumes"),
            ("[tls]", "[network]\nsource = \"0.0.0.0\"\n[tls]", "network.source"),
            ("[tls]", "[network]\nsource = \"ff02::1\"\n[tls]", "network.source"),
            ("[tls]", "[network]\nsource = \"node-a\"\n[tls]", "source"),
        ] {
            let error = parse(&GOOD.replace(from, to)).expect_err("refused").to_string();
            assert!(error.contains(key), "{key}: {error}");
        }
    }

    #[test]
    fn outgoing_connections_have_a_source_when_one_is_given() {
        assert_eq!(parse(GOOD).expect("valid").source, None);
        let given = GOOD.replace("[tls]", "[network]\nsource = \"10.1.0.5\"\n[tls]");
        assert_eq!(parse(&given).expect("valid").source, Some(IpAddr::from([10, 1, 0, 5])));
    }

    fn with_healing(lines: &str) -> Result<Config, Error> {
        parse(&format!("{GOOD}[healing]\n{lines}\n"))
    }

    #[test]
    fn healing_without_a_section_has_the_defaults() {
        let defaults = healing::Pace::default();
        assert_eq!(parse(GOOD).expect("valid").healing, defaults);
        assert_eq!(with_healing("").expect("valid").healing, defaults);
        assert_eq!(defaults.check(), Ok(()));
    }

    #[test]
    fn healing_durations_are_seconds_or_texts() {
        let healing = with_healing(
            "heartbeat_interval = \"500ms\"\nsuspect_after = 2\nurgent_repair_after = \"5 s\"\ndown_after = \
             10\nlost_after = \"2h\"\nscrub_interval = \"7d\"\nrepair_after = \"1min\"\nrepair_rate = \
             \"50MB\"\nrepair_concurrency = 4\npreferred_leader_site = \"site-b\"",
        );
        let healing = healing.expect("valid").healing;
        assert_eq!(healing.heartbeat, Duration::from_millis(500));
        assert_eq!(healing.suspect_after, Duration::from_secs(2));
        assert_eq!(healing.urgent_after, Duration::from_secs(5));
        assert_eq!(healing.lost_after, Duration::from_secs(7_200));
        assert_eq!(healing.scrub_within, Duration::from_secs(7 * 24 * 3_600));
        assert_eq!(healing.repair_after, Duration::from_secs(60));
        assert_eq!((healing.repair_rate, healing.repair_parallel), (50_000_000, 4));
        assert_eq!(healing.preferred_leader_site.expect("given").as_str(), "site-b");
        assert_eq!(healing.steady_for, healing::Pace::default().steady_for);
        assert_eq!(with_healing("repair_rate = 1048576").expect("valid").healing.repair_rate, 1 << 20);
    }

    #[test]
    fn bad_healing_is_refused_with_the_place_and_what_would_do() {
        for (lines, words) in [
            ("suspect = 5", "unknown field `suspect`"),
            ("suspect_after = \"5\"", "has no unit"),
            ("suspect_after = \"5 fortnights\"", "use ms, s, min, h or d"),
            ("suspect_after = \"soon\"", "must start with an integer"),
            ("suspect_after = -5", "a number of seconds, or a string"),
            ("suspect_after = 2.5", "a number of seconds, or a string"),
            ("suspect_after = true", "a number of seconds, or a string"),
            ("lost_after = \"99999d\"", "the maximum is ten years"),
            ("lost_after = 9223372036854775807", "the maximum is ten years"),
            ("repair_rate = \"fast\"", "must start with an integer"),
            ("repair_rate = -1", "a number of bytes, or a string"),
            ("repair_concurrency = 0", "repair_concurrency must be between 1 and 256"),
            ("rebalance_threshold_percent = 51", "rebalance_threshold_percent must be between 1 and 50"),
            ("rebalance_threshold_percent = 300", "line"),
            ("heartbeat_interval = \"10ms\"", "heartbeat_interval must be at least 50ms"),
            ("heartbeat_interval = 2", "suspect_after must be at least three times heartbeat_interval"),
            ("urgent_repair_after = 4", "urgent_repair_after must not be shorter than suspect_after"),
            ("down_after = 9", "down_after must not be shorter than urgent_repair_after"),
            ("lost_after = 29", "lost_after must not be shorter than down_after"),
            ("lost_after = \"4min\"", "lost_after must not be shorter than repair_after"),
            (
                "heartbeat_interval = \"2min\"\nsuspect_after = 400\nurgent_repair_after = 400\ndown_after = \
                 400\nvoter_grace_period = 400",
                "at most 1min",
            ),
            ("up_after = \"1h\"", "up_after must be at most 10min"),
            ("voter_grace_period = 1", "voter_grace_period must not be shorter than suspect_after"),
            ("reconcile_interval = 0", "reconcile_interval must be at least 1s"),
            ("repair_rate = 50", "repair_rate is in bytes per second"),
            ("scrub_interval = 59", "scrub_interval must be at least 1min"),
            ("preferred_leader_site = \"Site B\"", "preferred_leader_site"),
        ] {
            let error = with_healing(lines).expect_err(lines).to_string();
            assert!(error.contains(words) && error.contains("node.toml"), "{lines}: {error}");
        }
    }
}
