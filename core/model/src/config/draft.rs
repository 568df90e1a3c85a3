//! Edits a configuration on a client, and derives the change to propose.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value};

use super::cluster::{ClusterConfig, ConfigChange, peer_name};
use crate::encoding::{InvalidField, Parsed, v1};

/// An edited copy of a configuration. Each value is valid, but their combination may not be.
pub struct Draft<'a> {
    /// The configuration before the edits.
    pub base: &'a ClusterConfig,
    settings: BTreeMap<String, v1::Setting>,
}

impl<'a> Draft<'a> {
    pub fn new(base: &'a ClusterConfig) -> Self {
        Self {
            base,
            settings: by_key(&base.stored.settings),
        }
    }

    /// Sets one value. The setting keeps its manager.
    ///
    /// # Errors
    ///
    /// Fails if the key is unknown or the value is invalid.
    pub fn set(&mut self, key: &str, value: &Value) -> Parsed<&mut v1::Setting> {
        let value = ClusterConfig::default().assign(key, value)?;
        let setting = self.settings.entry(key.to_owned()).or_default();
        key.clone_into(&mut setting.key);
        setting.value = value;
        Ok(setting)
    }

    /// Returns a setting to its default.
    pub fn unset(&mut self, key: &str) {
        self.settings.remove(key);
    }

    pub fn remove_peer(&mut self, ae_title: &str) {
        self.settings
            .retain(|key, _| peer_name(key) != Some(ae_title));
    }

    /// Replaces everything with `backup`, except for the peers that it does not have.
    pub fn restore(&mut self, backup: &ClusterConfig) {
        self.settings
            .retain(|key, _| peer_name(key).is_some_and(|peer| !backup.peers.contains_key(peer)));
        self.settings.extend(by_key(&backup.stored.settings));
    }

    /// Sets the values in `document`, and removes the settings and the peers that only an earlier
    /// document of the same `manager` contained. Everything else is kept, as by `kubectl apply`.
    ///
    /// # Errors
    ///
    /// Fails if a key is unknown or a value is invalid.
    pub fn apply(&mut self, document: &Value, manager: &str) -> Parsed<()> {
        let values = flatten(document)?;
        let listed_peers: BTreeSet<&str> = values.keys().filter_map(|key| peer_name(key)).collect();
        for setting in self
            .base
            .stored
            .settings
            .iter()
            .filter(|setting| setting.manager == manager)
        {
            match peer_name(&setting.key) {
                Some(peer) if !listed_peers.contains(peer) => self.remove_peer(peer),
                _ => self.unset(&setting.key),
            }
        }
        for (key, value) in &values {
            manager.clone_into(&mut self.set(key, value)?.manager);
        }
        Ok(())
    }

    /// Returns the smallest change that has the effect of the edits.
    pub fn into_change(mut self) -> ConfigChange {
        let mut unset = Vec::new();
        for old in &self.base.stored.settings {
            match self.settings.get(&old.key) {
                None => unset.push(old.key.clone()),
                Some(new) if new == old => self.unset(&old.key),
                Some(_) => {}
            }
        }
        ConfigChange(v1::ChangeConfig {
            base_version: self.base.stored.version,
            set: self.settings.into_values().collect(),
            unset,
        })
    }
}

impl ClusterConfig {
    /// Returns the configuration that consists only of `document`.
    ///
    /// # Errors
    ///
    /// Fails if that configuration is invalid.
    pub fn from_document(document: &Value) -> Parsed<Self> {
        let empty = Self::default();
        let mut draft = Draft::new(&empty);
        draft.apply(document, "")?;
        Self::try_from(v1::Configuration {
            settings: draft.into_change().0.set,
            ..v1::Configuration::default()
        })
    }
}

fn by_key(settings: &[v1::Setting]) -> BTreeMap<String, v1::Setting> {
    settings
        .iter()
        .map(|setting| (setting.key.clone(), setting.clone()))
        .collect()
}

/// Returns the values of a document by key.
fn flatten(document: &Value) -> Parsed<BTreeMap<String, &Value>> {
    let mut tables = Vec::new();
    for (name, table) in entries("configuration", document)? {
        if name == "peers" || name == "tenants" {
            let records = entries(name, table)?.iter();
            tables.extend(records.map(|(record, table)| (format!("{name}.{record}"), table)));
        } else {
            tables.push((name.clone(), table));
        }
    }
    let mut values = BTreeMap::new();
    for (path, table) in tables {
        let settings = entries(&path, table)?;
        if settings.is_empty() && path.starts_with("peers.") {
            return Err(InvalidField::new(&path, "set allow or address"));
        }
        values.extend(
            settings
                .iter()
                .map(|(name, value)| (format!("{path}.{name}"), value)),
        );
    }
    Ok(values)
}

fn entries<'a>(path: &str, table: &'a Value) -> Parsed<&'a Map<String, Value>> {
    table.as_object().ok_or_else(|| {
        InvalidField::new(path, "expected a table, such as [healing] or [peers.CT1]")
    })
}
