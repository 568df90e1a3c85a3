//! A Kubernetes Secret whose entries are text files.

use base64::{Engine, prelude::BASE64_STANDARD};
use pacsvault_admin::kubernetes::{Entries, NAME_PREFIX};
use serde_json::{Value, json};

use crate::{
    Error,
    api::{Api, Kind, name_of},
};

/// A Secret with unsaved changes. It does not implement `Debug`, because it contains keys.
pub struct Secret {
    pub entries: Entries,
    /// The object as it was read, including its resource version.
    original: Value,
}

impl Secret {
    /// Returns an empty Secret that does not exist in Kubernetes yet.
    pub fn new(name: &str) -> Self {
        Self {
            entries: Entries::new(),
            original: json!({
                "apiVersion": "v1",
                "kind": "Secret",
                "type": "Opaque",
                "metadata": {"name": name, "labels": {"app.kubernetes.io/name": NAME_PREFIX}},
            }),
        }
    }

    pub fn from_manifest(original: Value) -> Result<Self, Error> {
        let mut secret = Self {
            entries: Entries::new(),
            original,
        };
        for (name, value) in secret.original["data"].as_object().into_iter().flatten() {
            let Some(text) = decode(value) else {
                return Err(secret.unusable(format!("its entry {name} is not a text file")));
            };
            secret.entries.insert(name.clone(), text);
        }
        Ok(secret)
    }

    pub async fn load(api: &impl Api, name: &str) -> Result<Option<Self>, Error> {
        let object = api.get(Kind::Secret, name).await?;
        object.map(Self::from_manifest).transpose()
    }

    /// Saves all changes atomically. Fails if someone else has created or changed the Secret.
    pub async fn save(&self, api: &impl Api) -> Result<(), Error> {
        let manifest = self.to_manifest();
        if manifest != self.original {
            api.save(Kind::Secret, &manifest).await?;
            tracing::info!("saved the Secret {}", self.name());
        }
        Ok(())
    }

    pub fn to_manifest(&self) -> Value {
        let mut manifest = self.original.clone();
        manifest["data"] = json!({});
        for (name, text) in &self.entries {
            manifest["data"][name] = json!(BASE64_STANDARD.encode(text));
        }
        manifest
    }

    pub fn name(&self) -> &str {
        name_of(&self.original)
    }

    /// Returns an entry that must exist.
    pub fn require(&self, name: &str) -> Result<&str, Error> {
        let entry = self.entries.get(name).map(String::as_str);
        entry.ok_or_else(|| self.unusable(format!("it has no entry {name}")))
    }

    pub fn unusable(&self, reason: impl Into<String>) -> Error {
        Error::UnusableSecret {
            name: self.name().to_owned(),
            reason: reason.into(),
        }
    }
}

fn decode(value: &Value) -> Option<String> {
    String::from_utf8(BASE64_STANDARD.decode(value.as_str()?).ok()?).ok()
}
