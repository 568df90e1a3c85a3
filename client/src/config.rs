//! Client configuration.
//!
//! [`Settings`] holds the values from one source, and [`Config`] is the validated result. Explicit
//! settings take precedence over environment variables, which take precedence over the TOML file.
//! Unknown keys in the file are rejected. Relative paths in the file are resolved against its
//! directory, and other relative paths against the working directory.

use std::{
    net::IpAddr,
    path::{Path, PathBuf},
};

use pacsvault_keys::file::find_keyring_next_to;
use pacsvault_model::ids::{self, SiteName, Tenant};
use pacsvault_transport::members::KnownMembers;
use pacsvault_transport::renewal::Renewal;
use serde::Deserialize;

/// The environment variable that names the configuration file.
pub const ENV_CONFIG: &str = "PACSVAULT_CONFIG";
/// The variable with which `pacsvault dev` passes its control socket to its gateway.
pub const ENV_DEV_SOCKET: &str = "PACSVAULT_DEV_SOCKET";
/// The file that is used if it exists in the working directory and [`ENV_CONFIG`] is not set.
pub const LOCAL_FILE: &str = "pacsvault.toml";
/// The file that is used if there is no [`LOCAL_FILE`], relative to the home directory.
pub const HOME_FILE: &str = ".config/pacsvault/config.toml";
/// The tenant that is used if none is configured.
pub const TENANT_DEFAULT: &str = "main";

/// An invalid or incomplete configuration.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The configuration file cannot be read.
    #[error("cannot read configuration file {path}: {source}")]
    Read {
        path: PathBuf,
        source: std::io::Error,
    },
    /// The file is not valid TOML, or contains an unknown key or a value of the wrong type.
    #[error("invalid configuration file {path}: {reason}")]
    Malformed {
        path: PathBuf,
        /// The parser's message and the line number.
        reason: String,
    },
    /// A required setting is missing.
    #[error(
        "{what} is not configured; pass --{flag}, set {variable}, or add `{flag} = ...` to \
         {LOCAL_FILE}"
    )]
    Missing {
        /// A description of the setting.
        what: &'static str,
        /// The name of the command-line flag, which is also the key in the file.
        flag: &'static str,
        /// The name of the environment variable.
        variable: &'static str,
    },
    /// An endpoint does not have the form `host:port`.
    #[error(
        "invalid endpoint {text:?}: expected host:port, for example 10.1.0.5:7400 or [::1]:7400"
    )]
    Endpoint { text: String },
    /// The site or tenant name is invalid.
    #[error(transparent)]
    Name(#[from] ids::Error),
}

/// The settings from one source. A field that is `None` can be supplied by a source with lower
/// precedence.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Settings {
    /// The `host:port` addresses of one or more nodes, in order of preference.
    pub endpoints: Option<Vec<String>>,
    /// Whether `endpoints` comes from a file. See [`Config::remembers_members`].
    #[serde(skip)]
    pub has_endpoints_from_file: bool,
    /// The path of the cluster's CA certificate.
    pub ca: Option<PathBuf>,
    /// The path of the client certificate.
    pub cert: Option<PathBuf>,
    /// The path of the client's private key.
    pub key: Option<PathBuf>,
    /// The path of the cluster's keyring. The default is `keyring.toml` in the directory of the CA
    /// certificate, if that file exists.
    pub keyring: Option<PathBuf>,
    /// The site in which the client runs.
    pub site: Option<String>,
    /// The tenant to use. The default is [`TENANT_DEFAULT`].
    pub tenant: Option<String>,
    /// Whether to use [`Mode::ViaNode`](crate::Mode::ViaNode) even if the certificate allows direct
    /// mode.
    pub via_node: Option<bool>,
    /// The local address for outgoing connections.
    pub source_address: Option<IpAddr>,
}

impl Settings {
    /// Reads settings from environment variables, using `variable` to look them up. Empty values
    /// are ignored.
    ///
    /// The variables are `PACSVAULT_ENDPOINTS` (comma-separated), `PACSVAULT_CA`, `PACSVAULT_CERT`,
    /// `PACSVAULT_KEY`, `PACSVAULT_KEYRING`, `PACSVAULT_SITE` and `PACSVAULT_TENANT`.
    pub fn from_env(variable: impl Fn(&str) -> Option<String>) -> Self {
        let text = |name: &str| variable(name).filter(|value| !value.is_empty());
        let endpoints = text("PACSVAULT_ENDPOINTS").map(|list| {
            list.split(',')
                .map(|endpoint| endpoint.trim().to_owned())
                .filter(|endpoint| !endpoint.is_empty())
                .collect()
        });
        let path = |name: &str| text(name).map(PathBuf::from);
        Self {
            endpoints,
            has_endpoints_from_file: false,
            ca: path("PACSVAULT_CA"),
            cert: path("PACSVAULT_CERT"),
            key: path("PACSVAULT_KEY"),
            keyring: path("PACSVAULT_KEYRING"),
            site: text("PACSVAULT_SITE"),
            tenant: text("PACSVAULT_TENANT"),
            via_node: None,
            source_address: None,
        }
    }

    /// Reads settings from a TOML file.
    ///
    /// # Errors
    /// Returns [`Error::Read`] or [`Error::Malformed`].
    pub fn from_file(path: &Path) -> Result<Self, Error> {
        let text = std::fs::read_to_string(path).map_err(|source| Error::Read {
            path: path.to_owned(),
            source,
        })?;
        let settings: Self = toml::from_str(&text).map_err(|error| {
            let line = error
                .span()
                .map(|span| text[..span.start.min(text.len())].matches('\n').count() + 1);
            let location = line
                .map(|line| format!(" (line {line})"))
                .unwrap_or_default();
            Error::Malformed {
                path: path.to_owned(),
                reason: format!("{}{location}", error.message()),
            }
        })?;
        Ok(settings.read_from(path.parent().unwrap_or(Path::new(""))))
    }

    /// Completes settings that were read from a file in `directory`, against which it resolves
    /// relative paths.
    #[must_use]
    pub fn read_from(mut self, directory: &Path) -> Self {
        self.has_endpoints_from_file = self.endpoints.is_some();
        let files = [
            &mut self.ca,
            &mut self.cert,
            &mut self.key,
            &mut self.keyring,
        ];
        for file in files.into_iter().flatten() {
            *file = directory.join(&*file);
        }
        self
    }

    /// Fills in unset fields from `fallback`.
    #[must_use]
    pub fn or(self, fallback: Self) -> Self {
        Self {
            has_endpoints_from_file: if self.endpoints.is_some() {
                self.has_endpoints_from_file
            } else {
                fallback.has_endpoints_from_file
            },
            endpoints: self.endpoints.or(fallback.endpoints),
            ca: self.ca.or(fallback.ca),
            cert: self.cert.or(fallback.cert),
            key: self.key.or(fallback.key),
            keyring: self.keyring.or(fallback.keyring),
            site: self.site.or(fallback.site),
            tenant: self.tenant.or(fallback.tenant),
            via_node: self.via_node.or(fallback.via_node),
            source_address: self.source_address.or(fallback.source_address),
        }
    }

    /// Fills in unset fields from the environment and then from a configuration file.
    ///
    /// The file is `file` if it is given, or else the one named by [`ENV_CONFIG`]. If neither is
    /// set, the first of [`LOCAL_FILE`] and [`HOME_FILE`] that exists is used, if any.
    ///
    /// # Errors
    /// Fails if the selected file cannot be read or parsed.
    pub fn load(self, file: Option<&Path>) -> Result<Self, Error> {
        let variable = |name: &str| std::env::var(name).ok();
        let explicit_path = file.map(Path::to_owned);
        let explicit_path = explicit_path.or_else(|| {
            variable(ENV_CONFIG)
                .filter(|path| !path.is_empty())
                .map(PathBuf::from)
        });
        let selected_path = explicit_path.or_else(|| {
            let home = variable("HOME").map(|home| Path::new(&home).join(HOME_FILE));
            [Some(PathBuf::from(LOCAL_FILE)), home]
                .into_iter()
                .flatten()
                .find(|path| path.is_file())
        });
        let from_file = selected_path
            .map(|path| Self::from_file(&path))
            .transpose()?
            .unwrap_or_default();
        Ok(self.or(Self::from_env(variable)).or(from_file))
    }

    /// Returns the configured keyring path, or else the `keyring.toml` next to the CA certificate
    /// if it exists.
    pub fn keyring(&self) -> Option<PathBuf> {
        self.keyring
            .clone()
            .or_else(|| find_keyring_next_to(self.ca.as_ref()?))
    }

    /// Returns the configured or default tenant. No other settings are required.
    ///
    /// # Errors
    /// Returns [`Error::Name`] if the name is invalid.
    pub fn tenant(&self) -> Result<Tenant, Error> {
        Ok(self.tenant.as_deref().unwrap_or(TENANT_DEFAULT).parse()?)
    }
}

/// A complete client configuration. Create one from [`Settings`] with [`TryFrom`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    /// The `host:port` addresses of one or more nodes, in order of preference. The client discovers
    /// the other nodes from them.
    pub endpoints: Vec<String>,
    /// Whether the client stores the addresses of all members next to its certificate, and tries
    /// them after `endpoints` when it starts again.
    pub remembers_members: bool,
    /// The path of the cluster's CA certificate.
    pub ca: PathBuf,
    /// The path of the client certificate.
    pub cert: PathBuf,
    /// The path of the client's private key.
    pub key: PathBuf,
    /// The path of the cluster's keyring, which [`Mode::Direct`](crate::Mode::Direct) requires.
    pub keyring: Option<PathBuf>,
    /// The site in which the client runs. Nodes in this site are preferred.
    pub site: Option<SiteName>,
    /// The tenant for operations that do not take one as an argument.
    pub tenant: Tenant,
    /// Whether to use [`Mode::ViaNode`](crate::Mode::ViaNode) even if the certificate allows direct
    /// mode.
    pub via_node: bool,
    /// The local address for outgoing connections. By default, the operating system chooses it.
    pub source_address: Option<IpAddr>,
}

impl Config {
    /// Returns the files that the cluster keeps current for an enrolled client. A running client
    /// does that automatically. Call [`Renewal::ensure_current`] first if it may have been stopped during a
    /// rotation, or until its certificate expired.
    pub fn renewal(&self) -> Renewal {
        Renewal {
            ca: self.ca.clone(),
            certificate: self.cert.clone(),
            key: self.key.clone(),
            keyring: self.keyring.clone(),
        }
    }

    /// Returns the endpoints, followed by the other members that the client remembers.
    pub fn seed_addresses(&self) -> Vec<String> {
        self.known_members()
            .map_or_else(|| self.endpoints.clone(), |known| known.addresses())
    }

    pub(crate) fn known_members(&self) -> Option<KnownMembers> {
        self.remembers_members
            .then(|| KnownMembers::new(&self.cert, self.endpoints.clone()))
    }
}

impl TryFrom<Settings> for Config {
    type Error = Error;

    fn try_from(settings: Settings) -> Result<Self, Error> {
        let missing = |what, flag, variable| {
            move || Error::Missing {
                what,
                flag,
                variable,
            }
        };
        let endpoints = settings.endpoints.clone().filter(|list| !list.is_empty());
        let endpoints = endpoints.ok_or_else(missing(
            "the list of endpoints",
            "endpoints",
            "PACSVAULT_ENDPOINTS",
        ))?;
        endpoints
            .iter()
            .try_for_each(|endpoint| check_endpoint(endpoint))?;
        let tenant = settings.tenant()?;
        let keyring = settings.keyring();
        let ca = settings
            .ca
            .ok_or_else(missing("the CA certificate", "ca", "PACSVAULT_CA"))?;
        Ok(Self {
            endpoints,
            remembers_members: settings.has_endpoints_from_file,
            tenant,
            ca,
            keyring,
            cert: settings.cert.ok_or_else(missing(
                "the client certificate",
                "cert",
                "PACSVAULT_CERT",
            ))?,
            key: settings.key.ok_or_else(missing(
                "the client private key",
                "key",
                "PACSVAULT_KEY",
            ))?,
            site: settings.site.map(|site| site.parse()).transpose()?,
            via_node: settings.via_node.unwrap_or(false),
            source_address: settings.source_address,
        })
    }
}

/// Checks that `text` has the form `host:port`. An IPv6 address must be in brackets.
///
/// # Errors
/// Returns [`Error::Endpoint`] otherwise.
fn check_endpoint(text: &str) -> Result<(), Error> {
    let is_valid = text.rsplit_once(':').is_some_and(|(host, port)| {
        let bracketed = host.starts_with('[') && host.ends_with(']') && host.len() > 2;
        let plain = !host.is_empty() && !host.contains([':', '/', ' ']);
        (bracketed || plain) && port.parse::<u16>().is_ok_and(|port| port > 0)
    });
    if is_valid {
        Ok(())
    } else {
        Err(Error::Endpoint {
            text: text.to_owned(),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn complete_settings() -> Settings {
        Settings {
            endpoints: Some(vec!["a:1".to_owned()]),
            ca: Some("ca".into()),
            cert: Some("cert".into()),
            key: Some("key".into()),
            ..Settings::default()
        }
    }

    #[test]
    fn relative_paths_resolve_against_config_directory() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("pacsvault.toml");
        fs::write(
            &path,
            "endpoints = [\"a:1\", \"b:2\"]\nca = \"pki/ca.pem\"\ncert = \"/etc/c.pem\"\nsite = \
             \"east\"\nsource_address = \"10.1.0.9\"\n",
        )
        .expect("written");
        let file_settings = Settings::from_file(&path).expect("valid");
        assert_eq!(file_settings.ca, Some(dir.path().join("pki/ca.pem")));
        assert_eq!(file_settings.cert, Some("/etc/c.pem".into()));
    }

    #[test]
    fn flags_override_environment_which_overrides_file() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("pacsvault.toml");
        fs::write(
            &path,
            "endpoints = [\"a:1\", \"b:2\"]\nsite = \"east\"\nsource_address = \"10.1.0.9\"\n",
        )
        .expect("written");
        let file_settings = Settings::from_file(&path).expect("valid");
        let flags = Settings {
            site: Some("west".to_owned()),
            ..Settings::default()
        };
        let environment = Settings::from_env(|name| {
            (name == "PACSVAULT_ENDPOINTS").then(|| "c:3, d:4,".to_owned())
        });
        let merged = flags.or(environment).or(file_settings);
        assert_eq!(
            merged.endpoints,
            Some(vec!["c:3".to_owned(), "d:4".to_owned()])
        );
        assert_eq!(merged.site.as_deref(), Some("west"));
        assert_eq!(merged.source_address, Some(IpAddr::from([10, 1, 0, 9])));
    }

    #[test]
    fn unknown_key_is_rejected_with_line_number() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("pacsvault.toml");
        fs::write(&path, "site = \"east\"\nendpoint = \"a:1\"\n").expect("written");
        let error = Settings::from_file(&path)
            .expect_err("the key is unknown")
            .to_string();
        assert!(
            error.contains("endpoint") && error.contains("line 2"),
            "{error}"
        );
    }

    #[test]
    fn missing_setting_error_names_flag_and_variable() {
        let error = Config::try_from(Settings {
            ca: None,
            ..complete_settings()
        })
        .expect_err("the CA is missing")
        .to_string();
        assert!(
            error.contains("--ca") && error.contains("PACSVAULT_CA"),
            "{error}"
        );
    }

    #[test]
    fn default_tenant_is_used_if_none_is_configured() {
        assert_eq!(
            Config::try_from(complete_settings())
                .expect("complete")
                .tenant
                .as_str(),
            TENANT_DEFAULT
        );
    }

    #[test]
    fn endpoints_must_have_a_host_and_a_port() {
        for text in ["a:1", "10.0.0.1:7400", "[::1]:7400", "node-a.site:443"] {
            assert!(check_endpoint(text).is_ok(), "{text}");
        }
        for text in [
            "",
            "a",
            ":1",
            "a:",
            "a:0",
            "a:70000",
            "https://a:1",
            "::1:7400",
        ] {
            assert!(check_endpoint(text).is_err(), "{text}");
        }
    }
}
