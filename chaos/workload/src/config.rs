//! `workload.toml`, which contains the endpoints of each site and the credentials for them.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use pacsvault_proto::units::parse_duration;
use serde::{Deserialize, Deserializer, de::Error};

const FILE_NAME: &str = "workload.toml";
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// The test directory, to which all other paths are relative.
    #[serde(skip)]
    pub dir: PathBuf,
    pub ae_title: String,
    pub called_ae_title: String,
    #[serde(default = "default_timeout", deserialize_with = "deserialize_duration")]
    pub timeout: Duration,
    #[serde(default)]
    pub tls: DimseTls,
    #[serde(default)]
    pub web: WebCredentials,
    pub s3: Option<S3Credentials>,
    pub grpc: Option<GrpcCredentials>,
    pub sites: BTreeMap<String, Endpoints>,
}

#[derive(Clone, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DimseTls {
    pub ca: Option<PathBuf>,
    pub cert: Option<PathBuf>,
    pub key: Option<PathBuf>,
}

#[derive(Clone, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WebCredentials {
    pub authorization_file: Option<PathBuf>,
    pub ca: Option<PathBuf>,
}

#[derive(Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct S3Credentials {
    pub bucket: String,
    pub access_key_id: String,
    pub secret_access_key: String,
}

#[derive(Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GrpcCredentials {
    pub tenant: String,
    pub ca: PathBuf,
    pub cert: PathBuf,
    pub key: PathBuf,
}

#[derive(Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Endpoints {
    pub dicom: String,
    pub web: Option<String>,
    pub hl7: Option<String>,
    pub s3: Option<String>,
    pub grpc: Option<Vec<String>>,
    #[serde(default)]
    pub health_command: Vec<String>,
}

impl Config {
    /// Reads the configuration of the test in `dir`.
    pub fn load(dir: &Path) -> Result<Self> {
        let path = dir.join(FILE_NAME);
        let failure = || {
            format!(
                "cannot load {} (see docs/operations/chaos-testing.md)",
                path.display()
            )
        };
        let text = fs::read_to_string(&path).with_context(failure)?;
        let mut config: Self = toml::from_str(&text).with_context(failure)?;
        ensure!(!config.sites.is_empty(), "{}: it has no sites", failure());
        config.dir = dir.to_owned();
        Ok(config)
    }

    /// Fails unless all of `names` are configured sites.
    pub fn check_sites(&self, names: &[String]) -> Result<()> {
        for name in names {
            ensure!(
                self.sites.contains_key(name),
                "{FILE_NAME} has no site {name:?}"
            );
        }
        Ok(())
    }

    pub(crate) fn resolve(&self, path: &Option<PathBuf>) -> Option<PathBuf> {
        path.as_ref().map(|path| self.dir.join(path))
    }

    pub(crate) fn read(&self, path: &Path) -> Result<Vec<u8>> {
        let path = self.dir.join(path);
        fs::read(&path).with_context(|| format!("cannot read {}", path.display()))
    }

    /// Describes the optional endpoints that each site lacks.
    pub(crate) fn omitted(&self) -> Vec<String> {
        let describe = |(name, site): (&String, &Endpoints)| {
            let absent = [
                site.web.is_none().then_some("web"),
                site.hl7.is_none().then_some("hl7"),
                site.s3.is_none().then_some("s3"),
                site.grpc.is_none().then_some("grpc"),
                site.health_command.is_empty().then_some("health_command"),
            ];
            let absent = Vec::from_iter(absent.into_iter().flatten());
            (!absent.is_empty()).then(|| format!("site {name}: {}", absent.join(", ")))
        };
        self.sites.iter().filter_map(describe).collect()
    }
}

fn deserialize_duration<'de, D: Deserializer<'de>>(input: D) -> Result<Duration, D::Error> {
    parse_duration(&String::deserialize(input)?).map_err(D::Error::custom)
}

fn default_timeout() -> Duration {
    DEFAULT_TIMEOUT
}
