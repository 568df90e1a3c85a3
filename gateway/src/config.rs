//! The gateway's configuration file: parsed strictly, refused with what to do.
//!
//! **Invariants.** Unknown keys are errors. Relative paths count from the file's own folder. `${NAME}` in a text is the variable of the
//! environment; where the vault is may be said there, too, as for the command line. Who is not named may only do what `dicom.default_allow` says.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    num::NonZeroU32,
    path::{Path, PathBuf},
    time::Duration,
};

use pacsvault_authz::dimse::Right;
use pacsvault_client::{Config as Vault, Settings};
use pacsvault_gateway_net::tls::Tls;
use pacsvault_gateway_s3::S3Settings;
use pacsvault_model::ids::{ProfileName, Tenant};
use pacsvault_runtime::environment;
use serde::Deserialize;

/// Longest AE title.
const TITLE_BYTES_MAX: usize = 16;
/// Associations at once, if nothing else is said.
pub(crate) const ASSOCIATIONS: usize = 256;

/// Why a configuration is refused.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The file cannot be read.
    #[error("cannot read the configuration file {path}: {source}")]
    Read {
        /// Which file.
        path: PathBuf,
        /// Why.
        source: std::io::Error,
    },
    /// It is no TOML, or has an unknown key or a value of the wrong kind.
    #[error("invalid configuration file {path}: {reason}")]
    Parse {
        /// Which file.
        path: PathBuf,
        /// The parser's words.
        reason: String,
    },
    /// Something in it is impossible.
    #[error("invalid configuration file {path}: {key}: {reason}")]
    Value {
        /// Which file.
        path: PathBuf,
        /// Which key.
        key: &'static str,
        /// What is wrong, and what would be right.
        reason: String,
    },
    /// The vault's part does not do.
    #[error(transparent)]
    Vault(#[from] pacsvault_client::config::Error),
}

/// When an instance counts as committed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Commitment {
    /// When it survives all that its profile promises.
    #[default]
    FullyRedundant,
    /// When it is stored, although repair has still to make it whole.
    AllowDegraded,
}

/// Another AE.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    /// Its AE title; `other` of all that are not named.
    pub title: String,
    /// Where images and reports are sent.
    pub address: Option<String>,
    /// What it may do.
    pub may: Vec<Right>,
    /// It is spoken to with TLS; the authorities of its certificate.
    pub tls_ca: Option<PathBuf>,
    /// It is heard with TLS only.
    pub needs_tls: bool,
    /// Owner of what it stores and finds.
    pub tenant: Tenant,
    /// Profile of what it stores; the cluster's when absent.
    pub profile: Option<ProfileName>,
    /// When its instances count as committed.
    pub commitment: Commitment,
    /// Private SOP classes and transfer syntaxes are taken, too.
    pub private: bool,
}

/// DIMSE.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Dicom {
    /// Where peers connect.
    pub listen: Option<SocketAddr>,
    /// Where they connect with TLS.
    pub listen_tls: Option<SocketAddr>,
    /// For that.
    pub tls: Option<Tls>,
    /// Own AE title.
    pub title: String,
    /// Whoever calls another title is refused.
    pub check_title: bool,
    /// Associations at once.
    pub associations: usize,
}

/// DICOMweb and the browser.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Web {
    /// Where it listens.
    pub listen: SocketAddr,
    /// HTTPS, if there is any.
    pub tls: Option<Tls>,
    /// What everybody shows; without it, only this machine is answered.
    pub token_file: Option<PathBuf>,
    /// Pages of these origins may ask, such as a viewer elsewhere.
    pub origins: Vec<String>,
}

/// All of it.
#[derive(Debug, Clone)]
pub struct Config {
    /// Where the vault is, and who we are.
    pub vault: Vault,
    /// DIMSE.
    pub dicom: Dicom,
    /// Other AEs by title.
    pub peers: BTreeMap<String, Peer>,
    /// Those who are not named.
    pub others: Peer,
    /// DICOMweb.
    pub web: Option<Web>,
    /// S3.
    pub s3: Option<S3Settings>,
    /// Health and metrics, over plain HTTP.
    pub ops_listen: Option<SocketAddr>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Raw {
    #[serde(default)]
    cluster: Settings,
    #[serde(default)]
    dicom: RawDicom,
    #[serde(default)]
    peers: Vec<RawPeer>,
    web: Option<RawWeb>,
    s3: Option<RawS3>,
    ops_listen: Option<SocketAddr>,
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
    default_allow: Option<Vec<Right>>,
    #[serde(default)]
    accept_private: bool,
    #[serde(default)]
    storage_commitment: Commitment,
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
    allow: Option<Vec<Right>>,
    tls_ca: Option<PathBuf>,
    #[serde(default)]
    require_tls: bool,
    tenant: Option<String>,
    profile: Option<String>,
    storage_commitment: Option<Commitment>,
    accept_private: Option<bool>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawWeb {
    listen: SocketAddr,
    tls: Option<RawTls>,
    token_file: Option<PathBuf>,
    #[serde(default)]
    allowed_origins: Vec<String>,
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
}

impl RawS3 {
    fn absolute(self, base: &Path) -> S3Settings {
        S3Settings {
            listen: self.listen,
            tls: self.tls.map(|tls| tls.absolute(base)),
            region: self.region.unwrap_or_else(|| "us-east-1".to_owned()),
            domains: self.domains,
            lifecycle_every: Duration::from_secs(self.lifecycle_interval_s.map_or(3_600, NonZeroU32::get).into()),
        }
    }
}

impl RawTls {
    fn absolute(self, base: &Path) -> Tls {
        let client_ca = self.client_ca.map(|path| base.join(path));
        Tls { cert: base.join(self.cert), key: base.join(self.key), client_ca }
    }
}

fn check_title(title: &str) -> Result<(), String> {
    let sound = (1..=TITLE_BYTES_MAX).contains(&title.len())
        && title.trim() == title
        && title.bytes().all(|byte| (0x20..0x7f).contains(&byte) && byte != b'\\');
    if sound {
        Ok(())
    } else {
        Err(format!(
            "{title:?} is not a valid AE title; use 1 to {TITLE_BYTES_MAX} printable ASCII characters, with no \
             backslash and no leading or trailing space"
        ))
    }
}

impl Config {
    /// Reads and checks `path`.
    ///
    /// # Errors
    /// [`Error`].
    pub fn load(path: &Path) -> Result<Self, Error> {
        let text = std::fs::read_to_string(path).map_err(|source| Error::Read { path: path.to_owned(), source })?;
        let raw: Raw = environment::read_toml(&text, |name| std::env::var(name).ok())
            .map_err(|reason| Error::Parse { path: path.to_owned(), reason })?;
        let wrong = |key: &'static str, reason: String| Error::Value { path: path.to_owned(), key, reason };
        let absolute = std::path::absolute(path).map_err(|source| Error::Read { path: path.to_owned(), source })?;
        let base = absolute.parent().unwrap_or(Path::new("/"));
        let vault = Settings::from_env(|name| std::env::var(name).ok()).or(raw.cluster.relative_to(base));
        let vault = Vault::try_from(vault)?;
        let dicom = raw.dicom;
        let title = dicom.ae_title.unwrap_or_else(|| "PACSVAULT".to_owned());
        check_title(&title).map_err(|why| wrong("dicom.ae_title", why))?;
        let others = Peer {
            title: "other".to_owned(),
            address: None,
            may: dicom.default_allow.unwrap_or_else(|| vec![Right::Store]),
            tls_ca: None,
            needs_tls: false,
            tenant: vault.tenant.clone(),
            profile: None,
            commitment: dicom.storage_commitment,
            private: dicom.accept_private,
        };
        let mut peers = BTreeMap::new();
        for peer in raw.peers {
            check_title(&peer.ae_title).map_err(|why| wrong("peers.ae_title", why))?;
            if let Some(address) = peer.address.as_ref().filter(|address| !is_address(address)) {
                return Err(wrong("peers.address", format!("{address:?} is not in the form HOST:PORT")));
            }
            let tenant = peer.tenant.map(|tenant| tenant.parse()).transpose();
            let profile = peer.profile.map(|profile| profile.parse()).transpose();
            let known = Peer {
                title: peer.ae_title.clone(),
                address: peer.address,
                may: peer.allow.unwrap_or_else(|| vec![Right::Store, Right::Query, Right::Retrieve]),
                tls_ca: peer.tls_ca.map(|path| base.join(path)),
                needs_tls: peer.require_tls,
                tenant: tenant
                    .map_err(|error| wrong("peers.tenant", format!("{error}")))?
                    .unwrap_or(others.tenant.clone()),
                profile: profile.map_err(|error| wrong("peers.profile", format!("{error}")))?,
                commitment: peer.storage_commitment.unwrap_or(others.commitment),
                private: peer.accept_private.unwrap_or(others.private),
            };
            if peers.insert(peer.ae_title.clone(), known).is_some() {
                return Err(wrong("peers.ae_title", format!("{:?} is listed more than once", peer.ae_title)));
            }
        }
        let tls = dicom.tls.map(|tls| tls.absolute(base));
        if dicom.listen_tls.is_some() && tls.is_none() {
            return Err(wrong(
                "dicom.tls",
                "dicom.listen_tls requires a certificate; set dicom.tls.cert and dicom.tls.key".to_owned(),
            ));
        }
        let dicom = Dicom {
            listen: dicom.listen,
            listen_tls: dicom.listen_tls,
            tls,
            title,
            check_title: dicom.check_called_ae_title,
            associations: dicom.max_associations.unwrap_or(ASSOCIATIONS),
        };
        let web = raw.web.map(|web| Web {
            listen: web.listen,
            tls: web.tls.map(|tls| tls.absolute(base)),
            token_file: web.token_file.map(|path| base.join(path)),
            origins: web.allowed_origins,
        });
        let s3 = raw.s3.map(|s3| s3.absolute(base));
        if s3.is_some() && vault.via_node {
            let reason = "the S3 endpoint requires the gateway to encrypt data itself; remove this setting or [s3]";
            return Err(wrong("cluster.via_node", reason.to_owned()));
        }
        if dicom.listen.is_none() && dicom.listen_tls.is_none() && web.is_none() && s3.is_none() {
            let reason =
                "no endpoint is enabled; set dicom.listen, dicom.listen_tls, web.listen or s3.listen".to_owned();
            return Err(wrong("dicom.listen", reason));
        }
        Ok(Self { vault, dicom, peers, others, web, s3, ops_listen: raw.ops_listen })
    }

    /// What is said of the AE with this title.
    pub fn peer(&self, title: &str) -> &Peer {
        self.peers.get(title).unwrap_or(&self.others)
    }
}

fn is_address(text: &str) -> bool {
    text.rsplit_once(':').is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok_and(|port| port > 0))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(text: &str) -> Result<Config, Error> {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("gateway.toml");
        std::fs::write(&path, text).expect("written");
        Config::load(&path)
    }

    const VAULT: &str =
        "[cluster]\nendpoints = [\"10.0.0.1:7400\"]\nca = \"ca.pem\"\ncert = \"c.pem\"\nkey = \"c.key\"\n";

    #[test]
    fn peers_have_rights_and_others_store() {
        let peers = "[dicom]\nlisten = \"0.0.0.0:11112\"\n[[peers]]\nae_title = \"VIEWER\"\naddress = \
                     \"10.0.0.9:104\"\nallow = [\"query\"]\n";
        let config = load(&format!("{VAULT}{peers}")).expect("valid");
        assert_eq!(config.peer("VIEWER").may, [Right::Query]);
        assert_eq!(config.peer("CT1").may, [Right::Store]);
        assert!(config.vault.ca.is_absolute());
    }

    #[test]
    fn documented_examples_are_valid() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/gateway-configuration.md");
        let page = std::fs::read_to_string(path).expect("the reference page exists");
        let examples: Vec<&str> = page.split("```toml\n").skip(1).filter_map(|rest| rest.split("```").next()).collect();
        assert!(!examples.is_empty(), "the page has no TOML example");
        for example in examples {
            load(example).unwrap_or_else(|error| panic!("{error}\n{example}"));
        }
    }

    #[test]
    fn what_is_wrong_is_named() {
        for (more, told) in [
            ("", "dicom.listen"),
            ("[dicom]\nlisten = \"0.0.0.0:1\"\nae_title = \"MUCH TOO LONG TITLE\"\n", "dicom.ae_title"),
            ("[dicom]\nlisten_tls = \"0.0.0.0:1\"\n", "dicom.tls"),
            ("[dicom]\nlisten = \"0.0.0.0:1\"\n[[peers]]\nae_title = \"A\"\naddress = \"a\"\n", "peers.address"),
            ("[dicom]\nlisten = \"0.0.0.0:1\"\ndefault_allow = [\"all\"]\n", "default_allow"),
            ("[dicom]\nport = 1\n", "port"),
        ] {
            let why = load(&format!("{VAULT}{more}")).expect_err("refused").to_string();
            assert!(why.contains(told), "{told}: {why}");
        }
    }
}
