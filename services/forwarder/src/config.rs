//! The routes file. Relative paths in it are relative to its directory.

use std::{
    collections::BTreeSet,
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
};

use pacsvault_client::feed::EventKind;
use pacsvault_model::ids::StudyLabel;
use serde::Deserialize;

use crate::{
    Error,
    filter::{Filter, is_removal},
};

const ROUTES_MAX: usize = 32;
const NAME_BYTES_MAX: usize = 63;
/// The maximum length of an AE title or a modality (`SPEC: PS3.5 §6.2`).
const CODE_BYTES_MAX: usize = 16;

/// A validated routes file.
pub struct Config {
    pub state_dir: PathBuf,
    pub(crate) ops_listen: Option<SocketAddr>,
    pub(crate) routes: Vec<RouteConfig>,
}

pub(crate) struct RouteConfig {
    pub name: String,
    pub filter: Filter,
    pub destination: DestinationConfig,
}

pub(crate) enum DestinationConfig {
    Webhook(WebhookConfig),
    Dicom(DicomConfig),
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct WebhookConfig {
    pub url: String,
    pub secret_file: PathBuf,
    pub ca: Option<PathBuf>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct DicomConfig {
    pub address: String,
    pub ae_title: String,
    pub local_ae_title: Option<String>,
    /// The other AE titles with which the peer stores studies.
    #[serde(default)]
    pub aliases: Vec<String>,
    pub ca: Option<PathBuf>,
    pub cert: Option<PathBuf>,
    pub key: Option<PathBuf>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ConfigFile {
    state_dir: PathBuf,
    ops_listen: Option<SocketAddr>,
    routes: Vec<RouteTable>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RouteTable {
    name: String,
    events: Option<Vec<EventKind>>,
    modalities: Option<Vec<String>>,
    calling_ae_titles: Option<Vec<String>>,
    labels: Option<Vec<String>>,
    #[serde(default)]
    include_imported: bool,
    webhook: Option<WebhookConfig>,
    dicom: Option<DicomConfig>,
}

impl Config {
    /// Reads a routes file, but not the secrets and certificates that it refers to.
    ///
    /// # Errors
    /// Fails if the file is unreadable or invalid.
    pub fn load(path: &Path) -> Result<Self, Error> {
        let text = fs::read_to_string(path).map_err(|error| Error::file("read", path, error))?;
        let dir = path.parent().unwrap_or(Path::new(""));
        Self::parse(&text, dir).map_err(|reason| Error::InvalidConfig {
            path: path.to_owned(),
            reason,
        })
    }

    pub fn route_names(&self) -> Vec<String> {
        self.routes.iter().map(|route| route.name.clone()).collect()
    }

    fn parse(text: &str, dir: &Path) -> Result<Self, String> {
        let file: ConfigFile = toml::from_str(text).map_err(|error| error.to_string())?;
        if !(1..=ROUTES_MAX).contains(&file.routes.len()) {
            return Err(format!("define between 1 and {ROUTES_MAX} routes"));
        }
        let mut names = BTreeSet::new();
        let mut routes = Vec::new();
        for table in file.routes {
            let name = table.name.clone();
            if !names.insert(name.clone()) {
                return Err(format!("two routes have the name {name:?}"));
            }
            let route = table.validate(dir);
            routes.push(route.map_err(|reason| format!("route {name:?}: {reason}"))?);
        }
        Ok(Self {
            state_dir: dir.join(file.state_dir),
            ops_listen: file.ops_listen,
            routes,
        })
    }
}

impl RouteTable {
    fn validate(self, dir: &Path) -> Result<RouteConfig, String> {
        let is_allowed = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-');
        if !(1..=NAME_BYTES_MAX).contains(&self.name.len()) || !self.name.bytes().all(is_allowed) {
            return Err(format!(
                "the name must have 1 to {NAME_BYTES_MAX} lowercase letters, digits or hyphens"
            ));
        }
        let filter = self.filter()?;
        let destination = match (self.webhook, self.dicom) {
            (Some(mut webhook), None) => {
                webhook.secret_file = dir.join(&webhook.secret_file);
                webhook.ca = webhook.ca.map(|path| dir.join(path));
                DestinationConfig::Webhook(webhook)
            }
            (None, Some(mut dicom)) => {
                check_dicom_route(&dicom, &filter)?;
                for path in [&mut dicom.ca, &mut dicom.cert, &mut dicom.key] {
                    *path = path.take().map(|path| dir.join(path));
                }
                DestinationConfig::Dicom(dicom)
            }
            _ => return Err("set exactly one of `webhook` and `dicom`".to_owned()),
        };
        Ok(RouteConfig {
            name: self.name,
            filter,
            destination,
        })
    }

    fn filter(&self) -> Result<Filter, String> {
        let mut filter = Filter {
            events: list("events", self.events.as_deref())?,
            modalities: list("modalities", self.modalities.as_deref())?,
            calling_ae_titles: list("calling_ae_titles", self.calling_ae_titles.as_deref())?,
            labels: BTreeSet::new(),
            include_imported: self.include_imported,
        };
        for code in filter.modalities.iter().chain(&filter.calling_ae_titles) {
            check_code(code)?;
        }
        for label in list("labels", self.labels.as_deref())? {
            let label = label
                .parse::<StudyLabel>()
                .map_err(|error| error.to_string())?;
            filter.labels.insert(label);
        }
        if filter.events.is_empty() {
            filter.events.push(EventKind::StudyStable);
            // A study usually receives its label long after it has become stable.
            if !filter.labels.is_empty() {
                filter.events.push(EventKind::Labeled);
            }
        }
        Ok(filter)
    }
}

/// Rejects an empty list. Removing the last label of a route must not make it send every study.
fn list<T: Clone>(setting: &str, values: Option<&[T]>) -> Result<Vec<T>, String> {
    match values {
        Some([]) => Err(format!(
            "`{setting}` is empty; add a value or remove the setting"
        )),
        values => Ok(values.unwrap_or_default().to_vec()),
    }
}

fn check_dicom_route(dicom: &DicomConfig, filter: &Filter) -> Result<(), String> {
    for ae_title in dicom.aliases.iter().chain([&dicom.ae_title]) {
        check_code(ae_title)?;
    }
    for &kind in &filter.events {
        if kind == EventKind::Stored || is_removal(kind) {
            return Err(format!("the event `{}` requires a webhook", kind.name()));
        }
    }
    Ok(())
}

/// Rejects an AE title or a modality that could never match.
fn check_code(code: &str) -> Result<(), String> {
    if (1..=CODE_BYTES_MAX).contains(&code.len()) && code.trim() == code {
        return Ok(());
    }
    Err(format!(
        "{code:?} must have 1 to {CODE_BYTES_MAX} characters, without surrounding spaces"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROUTE: &str = "[[routes]]\nname = 'a'\ndicom = { address = 'a:104', ae_title = 'A' }";

    #[test]
    fn ambiguous_routes_are_rejected() {
        let parse =
            |line| Config::parse(&format!("state_dir = 's'\n{ROUTE}\n{line}"), Path::new(""));
        assert!(parse("").is_ok());
        for (line, expected) in [
            ("labels = []", "`labels` is empty"),
            ("label = ['teaching']", "unknown field"),
            ("events = ['deleted']", "requires a webhook"),
            ("calling_ae_titles = ['CT1 ']", "surrounding spaces"),
            ("webhook = { url = 'u', secret_file = 's' }", "exactly one"),
            (ROUTE, "two routes"),
        ] {
            let error = parse(line).err().expect("the route is invalid");
            assert!(error.contains(expected), "{error}");
        }
    }
}
