//! Parses and validates the gateway's configuration file.
//!
//! The `Raw*` types mirror the TOML file, and [`Config::load`] converts them to the validated
//! types. Relative paths are resolved against the directory of the file. `${NAME}` in a string is
//! replaced with that environment variable. The cluster settings can also come from the same
//! environment variables as for the CLI. These variables take precedence over the file.
//!
//! # Invariants
//!
//! - An unknown key is an error.
//! - A peer that is not listed has only the rights in `dicom.default_allow`, which is empty by
//!   default and never includes storage commitment, rejection notes or HL7 messages.
//! - A listed peer has only the rights in its `allow` setting. If it has any, it is bound to source
//!   addresses or to a client certificate.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    num::NonZeroU32,
    path::{Path, PathBuf},
    time::Duration,
};

use pacsvault_authz::dimse::Right;
use pacsvault_client::{Config as ClientConfig, Settings};
use pacsvault_dicom::{correction::check_value, tags};
use pacsvault_dimse::ae_title::validate_ae_title;
use pacsvault_gateway_s3::S3Settings;
use pacsvault_model::{
    catalog::{command::Attribute, gateways::GatewayName},
    ids::{ProfileName, Tenant},
};
use pacsvault_net::{budget::LIMIT_BYTES_MIN, tls::TlsSettings};
use pacsvault_runtime::environment;
use pacsvault_security::http_auth::AccessSettings;
use pacsvault_security::networks::Networks;
use serde::Deserialize;

use crate::{hl7::is_supported_charset, peer_binding::PeerBinding};

/// The default limit on concurrent associations.
pub(crate) const DEFAULT_MAX_ASSOCIATIONS: usize = 256;
const DEFAULT_SHUTDOWN_TIMEOUT_S: u32 = 30;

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

/// The condition under which a storage commitment report lists an instance as committed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum CommitmentPolicy {
    /// The instance must meet the durability target of its profile.
    #[default]
    FullyRedundant,
    /// The instance must be readable, but may be degraded and awaiting repair.
    AllowDegraded,
}

/// The settings for a remote application entity (AE).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    /// The AE title of the peer, or `other` for all unlisted peers.
    pub ae_title: String,
    /// The `HOST:PORT` to which C-MOVE results and storage commitment reports are sent.
    pub address: Option<String>,
    /// The connections that may use the AE title. It is empty for unlisted peers.
    pub binding: PeerBinding,
    /// The operations that the peer may request.
    pub rights: Vec<Right>,
    /// If set, outgoing connections to the peer use TLS and verify its certificate against these
    /// authorities.
    pub tls_ca: Option<PathBuf>,
    /// Whether unencrypted associations from the peer are rejected.
    pub require_tls: bool,
    /// The tenant in which the peer stores, queries and retrieves instances.
    pub tenant: Tenant,
    /// The profile for instances that the peer stores. `None` selects the cluster's default.
    pub profile: Option<ProfileName>,
    /// The condition under which the peer's instances are reported as committed.
    pub commitment_policy: CommitmentPolicy,
    /// The other senders whose instances are reported to the peer as committed. Each entry is a
    /// subject, such as `ae/ROUTER`, or `KIND/*`.
    pub commitment_senders: Vec<String>,
    /// Whether private SOP classes and transfer syntaxes are accepted.
    pub accept_private: bool,
    /// Whether C-STORE queues instances in the local site while that site is isolated.
    pub store_and_forward: bool,
    /// The issuer of the patient IDs that the peer sends without one, or an empty string.
    pub default_issuer: String,
    /// Set if the peer sends HL7 messages.
    pub hl7_sender: Option<Hl7Sender>,
}

/// The values by which a peer identifies itself in HL7 messages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hl7Sender {
    /// The first component of MSH-3.
    pub application: String,
    /// The first component of MSH-4. `None` accepts every facility.
    pub facility: Option<String>,
    /// The character set of a message whose MSH-18 is empty. An empty string selects ASCII.
    pub default_charset: String,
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

    fn verifies_certificates(&self) -> bool {
        self.listen_tls.is_some() && self.tls.as_ref().is_some_and(|tls| tls.client_ca.is_some())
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
    /// The AE title of the gateway.
    pub ae_title: String,
    /// Whether an association is rejected if its Called AE Title differs from `ae_title`.
    pub check_called_ae_title: bool,
    /// The proxies whose connections start with a PROXY protocol header.
    pub trusted_proxies: Networks,
    /// The maximum number of concurrent associations of all DIMSE listeners together.
    pub max_associations: usize,
    /// Whether a note with the title "Rejected for Quality Reasons" is stored as an ordinary
    /// document, so that it and its instances stay visible. This also applies to STOW-RS.
    pub expose_quality_rejections: bool,
}

/// The settings of the endpoint that serves DICOMweb and the study browser.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WebSettings {
    pub listen: SocketAddr,
    /// If set, the endpoint uses HTTPS.
    pub tls: Option<TlsSettings>,
    pub access: AccessSettings,
    /// The origins that may send cross-origin requests, such as that of a separately hosted viewer.
    pub allowed_origins: Vec<String>,
    /// The Issuer of Patient ID that corresponds to each FHIR identifier system.
    pub patient_id_systems: BTreeMap<String, String>,
    /// The issuer of the patient IDs that STOW-RS receives without one. `None` selects the issuer
    /// of unlisted peers.
    pub default_issuer: Option<String>,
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
    /// The listed peers, by AE title.
    pub peers: BTreeMap<String, Peer>,
    /// The settings for unlisted DIMSE peers and for DICOMweb requests.
    pub default_peer: Peer,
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
    #[serde(default)]
    peers: Vec<RawPeer>,
    web: Option<RawWeb>,
    s3: Option<RawS3>,
    ops_listen: Option<SocketAddr>,
    memory_limit_mib: Option<u32>,
    instance_name: Option<String>,
    #[serde(default)]
    shutdown_delay_s: u32,
    shutdown_timeout_s: Option<NonZeroU32>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawDicom {
    listen: Option<SocketAddr>,
    listen_tls: Option<SocketAddr>,
    tls: Option<RawTls>,
    ae_title: Option<String>,
    #[serde(default)]
    check_called_ae_title: bool,
    max_associations: Option<usize>,
    #[serde(default)]
    default_allow: Vec<Right>,
    #[serde(default)]
    trusted_proxies: Networks,
    #[serde(default)]
    accept_private: bool,
    #[serde(default)]
    storage_commitment: CommitmentPolicy,
    #[serde(default)]
    default_issuer: String,
    #[serde(default)]
    expose_quality_rejections: bool,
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
struct RawPeer {
    ae_title: String,
    address: Option<String>,
    #[serde(default)]
    source_addresses: Networks,
    certificate_name: Option<String>,
    #[serde(default)]
    certificate_sha256: Vec<String>,
    allow: Option<Vec<Right>>,
    tls_ca: Option<PathBuf>,
    #[serde(default)]
    require_tls: bool,
    tenant: Option<String>,
    profile: Option<String>,
    storage_commitment: Option<CommitmentPolicy>,
    #[serde(default)]
    commitment_senders: Vec<String>,
    accept_private: Option<bool>,
    #[serde(default)]
    store_and_forward: bool,
    default_issuer: Option<String>,
    hl7_application: Option<String>,
    hl7_facility: Option<String>,
    hl7_charset: Option<String>,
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
    #[serde(default)]
    allowed_origins: Vec<String>,
    #[serde(default)]
    patient_id_systems: BTreeMap<String, String>,
    default_issuer: Option<String>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawS3 {
    listen: SocketAddr,
    tls: Option<RawTls>,
    region: Option<String>,
    #[serde(default)]
    domains: Vec<String>,
    lifecycle_interval_s: Option<NonZeroU32>,
    keep_alive_delay_ms: Option<NonZeroU32>,
    #[serde(default)]
    allow_signature_v2: bool,
    #[serde(default)]
    trusted_proxies: Networks,
}

impl RawS3 {
    fn resolve(self, base_dir: &Path) -> S3Settings {
        S3Settings {
            listen: self.listen,
            tls: self.tls.map(|tls| tls.resolve(base_dir)),
            region: self.region.unwrap_or_else(|| "us-east-1".to_owned()),
            domains: self.domains,
            allow_signature_v2: self.allow_signature_v2,
            trusted_proxies: self.trusted_proxies,
            keep_alive_delay: Duration::from_millis(
                self.keep_alive_delay_ms
                    .map_or(20_000, NonZeroU32::get)
                    .into(),
            ),
            lifecycle_interval: Duration::from_secs(
                self.lifecycle_interval_s
                    .map_or(3_600, NonZeroU32::get)
                    .into(),
            ),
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

impl RawPeer {
    /// Returns the identity of the peer in HL7 messages. The error contains the invalid key and the
    /// reason.
    fn hl7_sender(&self, rights: &[Right]) -> Result<Option<Hl7Sender>, (&'static str, String)> {
        let ae_title = &self.ae_title;
        let Some(application) = self.hl7_application.clone() else {
            let uses_hl7 = rights.contains(&Right::Update)
                || rights.contains(&Right::Merge)
                || self.hl7_facility.is_some()
                || self.hl7_charset.is_some();
            if !uses_hl7 {
                return Ok(None);
            }
            let reason = format!(
                "peer {ae_title} has HL7 operations or settings; set hl7_application to the value \
                 that it sends in MSH-3"
            );
            return Err(("peers.hl7_application", reason));
        };
        let default_charset = self.hl7_charset.clone().unwrap_or_default();
        if !is_supported_charset(&default_charset) {
            let reason = format!(
                "{default_charset:?} is not a supported value of MSH-18, such as \"8859/1\" or \
                 \"UNICODE UTF-8\""
            );
            return Err(("peers.hl7_charset", reason));
        }
        Ok(Some(Hl7Sender {
            application,
            facility: self.hl7_facility.clone(),
            default_charset,
        }))
    }

    /// Returns the rights of the peer and the conditions under which a connection receives them.
    /// The error contains the invalid key and the reason.
    fn access(
        &self,
        verifies_certificates: bool,
    ) -> Result<(Vec<Right>, PeerBinding), (&'static str, String)> {
        let ae_title = &self.ae_title;
        let rights = self.allow.clone().ok_or_else(|| {
            let reason = format!(
                "peer {ae_title} has no `allow` setting; list the operations that it needs, from \
                 \"store\", \"commit\", \"query\", \"retrieve\", \"reject\", \"update\" and \
                 \"merge\", or set `allow = []` if it is only a C-MOVE destination"
            );
            ("peers.allow", reason)
        })?;
        if rights.contains(&Right::Reject) && !rights.contains(&Right::Store) {
            let reason = format!("peer {ae_title} needs \"store\" to send rejection notes");
            return Err(("peers.allow", reason));
        }
        let fingerprints = self.certificate_sha256.iter().map(|text| {
            let digits = text.replace(':', "").to_ascii_lowercase();
            digits.parse().map_err(|_| {
                let reason = format!(
                    "{text:?} is not a SHA-256 fingerprint; use the 64 hexadecimal digits that \
                     `openssl x509 -noout -fingerprint -sha256 -in FILE` prints"
                );
                ("peers.certificate_sha256", reason)
            })
        });
        let binding = PeerBinding {
            source_addresses: self.source_addresses.clone(),
            certificate_name: self.certificate_name.clone(),
            certificate_fingerprints: fingerprints.collect::<Result<_, _>>()?,
        };
        if binding.certificate_name.as_deref() == Some("") {
            let reason = format!("the certificate name of peer {ae_title} is empty");
            return Err(("peers.certificate_name", reason));
        }
        if binding.is_empty() && !rights.is_empty() {
            let reason = format!(
                "any system could use the AE title {ae_title}; set the peer's source_addresses, \
                 certificate_name or certificate_sha256. To accept the AE title from every \
                 address, set source_addresses = [\"0.0.0.0/0\", \"::/0\"]"
            );
            return Err(("peers.source_addresses", reason));
        }
        if binding.requires_certificate() && !verifies_certificates {
            let (table, key) = match self.hl7_application {
                Some(_) => ("hl7", "hl7.tls.client_ca"),
                None => ("dicom", "dicom.tls.client_ca"),
            };
            let reason = format!(
                "peer {ae_title} is bound to a certificate, but the gateway does not request \
                 client certificates; set {table}.listen_tls and {key}"
            );
            return Err((key, reason));
        }
        Ok((rights, binding))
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

fn validate_issuer(issuer: &str) -> Result<(), String> {
    if issuer.trim() != issuer {
        return Err(format!("{issuer:?} has a leading or trailing space"));
    }
    check_value(&Attribute {
        tag: tags::ISSUER_OF_PATIENT_ID,
        value: issuer.to_owned(),
    })
}

fn validate_patient_id_systems(systems: &BTreeMap<String, String>) -> Result<(), String> {
    for (system, issuer) in systems {
        if !system.contains(':') || system.contains(char::is_whitespace) {
            return Err(format!(
                "{system:?} is not a URI; write each entry as \"SYSTEM\" = \"ISSUER\""
            ));
        }
        validate_issuer(issuer)?;
    }
    Ok(())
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
    pub fn listen_addresses(&self) -> [Option<SocketAddr>; 6] {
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
        let cluster = Settings::from_env(|name| std::env::var(name).ok())
            .or(raw.cluster.relative_to(base_dir));
        let cluster = ClientConfig::try_from(cluster)?;
        let dicom = raw.dicom;
        let ae_title = dicom.ae_title.unwrap_or_else(|| "PACSVAULT".to_owned());
        validate_ae_title(&ae_title).map_err(|reason| invalid("dicom.ae_title", reason))?;
        if dicom.default_allow.contains(&Right::Commit) {
            let reason = "storage commitment is available only to listed peers; remove \
                          \"commit\", and add a [[peers]] entry for each system that needs it";
            return Err(invalid("dicom.default_allow", reason.to_owned()));
        }
        if let Some(right) = [Right::Reject, Right::Update, Right::Merge]
            .into_iter()
            .find(|right| dicom.default_allow.contains(right))
        {
            let reason = format!(
                "{:?} is available only to listed peers; remove it, and add a [[peers]] entry for \
                 each system that needs it",
                right.as_str()
            );
            return Err(invalid("dicom.default_allow", reason));
        }
        validate_proxies(&dicom.trusted_proxies)
            .map_err(|reason| invalid("dicom.trusted_proxies", reason))?;
        validate_issuer(&dicom.default_issuer)
            .map_err(|reason| invalid("dicom.default_issuer", reason))?;
        let hl7 = raw
            .hl7
            .resolve(base_dir)
            .map_err(|(key, reason)| invalid(key, reason))?;
        let verifies_certificates = dicom.listen_tls.is_some()
            && dicom
                .tls
                .as_ref()
                .is_some_and(|tls| tls.client_ca.is_some());
        let default_peer = Peer {
            ae_title: "other".to_owned(),
            address: None,
            binding: PeerBinding::default(),
            rights: dicom.default_allow,
            tls_ca: None,
            require_tls: false,
            tenant: cluster.tenant.clone(),
            profile: None,
            commitment_policy: dicom.storage_commitment,
            commitment_senders: Vec::new(),
            accept_private: dicom.accept_private,
            store_and_forward: false,
            default_issuer: dicom.default_issuer,
            hl7_sender: None,
        };
        let mut peers = BTreeMap::new();
        for peer in raw.peers {
            validate_ae_title(&peer.ae_title)
                .map_err(|reason| invalid("peers.ae_title", reason))?;
            if let Some(address) = peer
                .address
                .as_ref()
                .filter(|address| !is_host_and_port(address))
            {
                return Err(invalid(
                    "peers.address",
                    format!("{address:?} is not in the form HOST:PORT"),
                ));
            }
            let can_present_certificate = match peer.hl7_application {
                Some(_) => hl7.verifies_certificates(),
                None => verifies_certificates,
            };
            let (rights, binding) = peer
                .access(can_present_certificate)
                .map_err(|(key, reason)| invalid(key, reason))?;
            let hl7_sender = peer
                .hl7_sender(&rights)
                .map_err(|(key, reason)| invalid(key, reason))?;
            let default_issuer = peer
                .default_issuer
                .unwrap_or_else(|| default_peer.default_issuer.clone());
            validate_issuer(&default_issuer)
                .map_err(|reason| invalid("peers.default_issuer", reason))?;
            if let Some(sender) = peer
                .commitment_senders
                .iter()
                .find(|sender| !sender.contains('/') || sender.trim_end_matches("/*").contains('*'))
            {
                return Err(invalid(
                    "peers.commitment_senders",
                    format!(
                        "{sender:?} is not a subject such as \"ae/ROUTER\", or a wildcard such as \"ae/*\""
                    ),
                ));
            }
            if peer.store_and_forward && cluster.site.is_none() {
                let reason = "store-and-forward needs the nodes of the gateway's own site; set \
                              cluster.site";
                return Err(invalid("peers.store_and_forward", reason.to_owned()));
            }
            let tenant = peer.tenant.map(|tenant| tenant.parse()).transpose();
            let profile = peer.profile.map(|profile| profile.parse()).transpose();
            let validated = Peer {
                ae_title: peer.ae_title.clone(),
                address: peer.address,
                binding,
                rights,
                tls_ca: peer.tls_ca.map(|path| base_dir.join(path)),
                require_tls: peer.require_tls,
                tenant: tenant
                    .map_err(|error| invalid("peers.tenant", format!("{error}")))?
                    .unwrap_or(default_peer.tenant.clone()),
                profile: profile.map_err(|error| invalid("peers.profile", format!("{error}")))?,
                commitment_policy: peer
                    .storage_commitment
                    .unwrap_or(default_peer.commitment_policy),
                commitment_senders: peer.commitment_senders,
                accept_private: peer.accept_private.unwrap_or(default_peer.accept_private),
                store_and_forward: peer.store_and_forward,
                default_issuer,
                hl7_sender,
            };
            if peers.insert(peer.ae_title.clone(), validated).is_some() {
                return Err(invalid(
                    "peers.ae_title",
                    format!("{:?} is listed more than once", peer.ae_title),
                ));
            }
        }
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
            ae_title,
            check_called_ae_title: dicom.check_called_ae_title,
            trusted_proxies: dicom.trusted_proxies,
            max_associations: dicom.max_associations.unwrap_or(DEFAULT_MAX_ASSOCIATIONS),
            expose_quality_rejections: dicom.expose_quality_rejections,
        };
        let web = raw.web.map(|web| WebSettings {
            listen: web.listen,
            tls: web.tls.map(|tls| tls.resolve(base_dir)),
            access: AccessSettings {
                token_file: web.token_file.map(|path| base_dir.join(path)),
                allow_anonymous: web.allow_anonymous,
                trusted_proxies: web.trusted_proxies,
            },
            allowed_origins: web.allowed_origins,
            patient_id_systems: web.patient_id_systems,
            default_issuer: web.default_issuer,
        });
        if let Some(web) = &web {
            web.access
                .check_anonymous_access(Some(web.listen))
                .map_err(|reason| invalid("web.allow_anonymous", reason))?;
            validate_issuer(web.default_issuer.as_deref().unwrap_or_default())
                .map_err(|reason| invalid("web.default_issuer", reason))?;
            validate_patient_id_systems(&web.patient_id_systems)
                .map_err(|reason| invalid("web.patient_id_systems", reason))?;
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
        let memory_limit_bytes = raw.memory_limit_mib.map(|mib| u64::from(mib) << 20);
        if memory_limit_bytes.is_some_and(|bytes| bytes < LIMIT_BYTES_MIN) {
            let reason = format!("the limit must be at least {}", LIMIT_BYTES_MIN >> 20);
            return Err(invalid("memory_limit_mib", reason));
        }
        let shutdown_timeout_s = raw
            .shutdown_timeout_s
            .map_or(DEFAULT_SHUTDOWN_TIMEOUT_S, NonZeroU32::get);
        Ok(Self {
            cluster,
            dicom,
            hl7,
            peers,
            default_peer,
            web,
            s3,
            ops_listen: raw.ops_listen,
            memory_limit_bytes,
            instance_name: raw.instance_name,
            shutdown: ShutdownSettings {
                delay: Duration::from_secs(raw.shutdown_delay_s.into()),
                timeout: Duration::from_secs(shutdown_timeout_s.into()),
            },
        })
    }

    /// Returns the settings for the peer with this AE title, or the default settings if it is not
    /// listed.
    pub fn peer(&self, ae_title: &str) -> &Peer {
        self.peers.get(ae_title).unwrap_or(&self.default_peer)
    }
}

fn is_host_and_port(text: &str) -> bool {
    text.rsplit_once(':').is_some_and(|(host, port)| {
        !host.is_empty() && port.parse::<u16>().is_ok_and(|port| port > 0)
    })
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
    fn unlisted_peer_has_no_rights_by_default() {
        let config = load_with_cluster("[dicom]\nlisten = \"0.0.0.0:11112\"\n")
            .expect("the configuration is valid");
        assert_eq!(config.peer("CT1").rights, []);
    }

    /// An omitted setting must not give a peer every right, or give its rights to every host that
    /// knows its AE title.
    #[test]
    fn unsafe_or_ineffective_peer_settings_are_rejected() {
        let peer = "[[peers]]\nae_title = \"CT1\"";
        let storing_peer = format!("{peer}\nallow = [\"store\"]");
        let bound_peer = format!("{peer}\nsource_addresses = [\"10.1.7.11\"]");
        let hl7_peer = format!("{bound_peer}\nallow = [\"update\"]\nhl7_application = \"HIS\"");
        for (settings, key) in [
            (
                format!("{bound_peer}\nallow = [\"store\"]\nstore_and_forward = true"),
                "peers.store_and_forward",
            ),
            (
                format!("{peer}\nsource_addresses = [\"10.1.7.11\"]"),
                "peers.allow",
            ),
            (storing_peer.clone(), "peers.source_addresses"),
            (
                format!("{storing_peer}\nsource_addresses = []\nrequire_tls = true"),
                "peers.source_addresses",
            ),
            (
                format!("{storing_peer}\ncertificate_name = \"ct1\""),
                "dicom.tls.client_ca",
            ),
            (
                format!("{storing_peer}\ncertificate_sha256 = [\"AB:CD\"]"),
                "peers.certificate_sha256",
            ),
            (
                "default_allow = [\"commit\"]".to_owned(),
                "dicom.default_allow",
            ),
            (
                "default_allow = [\"store\", \"reject\"]".to_owned(),
                "dicom.default_allow",
            ),
            (format!("{bound_peer}\nallow = [\"reject\"]"), "peers.allow"),
            (
                format!("{bound_peer}\nallow = [\"merge\"]"),
                "peers.hl7_application",
            ),
            (
                format!("{hl7_peer}\nhl7_charset = \"latin\""),
                "peers.hl7_charset",
            ),
            (
                format!("{hl7_peer}\ncertificate_name = \"his\""),
                "hl7.tls.client_ca",
            ),
            (
                format!("{hl7_peer}\ndefault_issuer = 'A\\B'"),
                "peers.default_issuer",
            ),
            ("[hl7]\nlisten_tls = \"0.0.0.0:2\"".to_owned(), "hl7.tls"),
            (
                "[hl7]\ntrusted_proxies = [\"0.0.0.0/0\"]".to_owned(),
                "hl7.trusted_proxies",
            ),
            (
                "trusted_proxies = [\"0.0.0.0/0\"]".to_owned(),
                "dicom.trusted_proxies",
            ),
        ] {
            let result = load_with_cluster(&format!("[dicom]\nlisten = \"0.0.0.0:1\"\n{settings}"));
            assert!(
                matches!(&result, Err(Error::InvalidValue { key: actual, .. }) if *actual == key),
                "{settings}: {result:?}"
            );
        }
    }

    #[test]
    fn peer_inherits_the_default_issuer_unless_it_has_its_own() {
        let settings = r#"
            dicom = { listen = "0.0.0.0:1", default_issuer = "MAIN" }
            peers = [
                { ae_title = "A", allow = [] },
                { ae_title = "B", allow = [], default_issuer = "NORTH" },
                { ae_title = "C", allow = [], default_issuer = "" },
            ]
        "#;
        let config =
            load(&format!("{settings}\n{CLUSTER_SECTION}")).expect("the configuration is valid");
        let issuers = ["A", "B", "C"].map(|title| config.peer(title).default_issuer.as_str());
        assert_eq!(issuers, ["MAIN", "NORTH", ""]);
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
            (
                "[dicom]\nlisten = \"0.0.0.0:1\"\nae_title = \"MUCH TOO LONG TITLE\"\n",
                "dicom.ae_title",
            ),
            ("[dicom]\nlisten_tls = \"0.0.0.0:1\"\n", "dicom.tls"),
            (
                "[dicom]\nlisten = \"0.0.0.0:1\"\n[[peers]]\nae_title = \"A\"\naddress = \"a\"\n",
                "peers.address",
            ),
            (
                "[dicom]\nlisten = \"0.0.0.0:1\"\ndefault_allow = [\"all\"]\n",
                "default_allow",
            ),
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
