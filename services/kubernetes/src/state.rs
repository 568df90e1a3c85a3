//! The ConfigMap `pacsvault-state`, which records the steps that must not be repeated.
//!
//! Helm does not own it, so it outlives the release, as the Secrets and the claims do.

use std::collections::BTreeSet;

use pacsvault_admin::kubernetes::NAME_PREFIX;
use pacsvault_model::ids::ClusterId;
use serde_json::{Value, json};

use crate::{
    Error,
    api::{Api, Kind},
};

pub const NAME: &str = "pacsvault-state";
const UPDATE_ATTEMPTS_MAX: u32 = 5;

/// The contents of the ConfigMap.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct State {
    /// The ID of the cluster, once it has been initialized.
    pub cluster: Option<String>,
    /// The nodes that have been admitted, each with the digest of its key.
    pub nodes: BTreeSet<String>,
    /// The roles that have been granted.
    pub grants: BTreeSet<String>,
    /// The definitions of profiles that have been applied.
    pub profiles: BTreeSet<String>,
    /// The digest of the cluster configuration that was last applied.
    pub config: String,
    /// The latest status report, for operators.
    pub status: String,
}

impl State {
    pub async fn load(api: &impl Api) -> Result<Self, Error> {
        Ok(Self::from_object(&fetch(api).await?))
    }

    /// Applies `edit` to the latest state, and saves the result if it differs.
    pub async fn update(api: &impl Api, edit: impl Fn(&mut Self)) -> Result<(), Error> {
        let mut attempt = 1;
        loop {
            let mut object = fetch(api).await?;
            let old = Self::from_object(&object);
            let mut new = old.clone();
            edit(&mut new);
            if new == old {
                return Ok(());
            }
            object["data"]["cluster"] = json!(new.cluster.unwrap_or_default());
            object["data"]["nodes"] = json!(Vec::from_iter(new.nodes).join("\n"));
            object["data"]["grants"] = json!(Vec::from_iter(new.grants).join("\n"));
            object["data"]["profiles"] = json!(Vec::from_iter(new.profiles).join("\n"));
            object["data"]["config"] = json!(new.config);
            object["data"]["status"] = json!(new.status);
            match api.save(Kind::ConfigMap, &object).await {
                Ok(_) => return Ok(()),
                Err(error) if error.is_conflict() && attempt < UPDATE_ATTEMPTS_MAX => attempt += 1,
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Fails if a different cluster was initialized in this namespace.
    pub fn check_cluster(&self, expected: ClusterId) -> Result<(), Error> {
        let expected = expected.to_string();
        match &self.cluster {
            Some(found) if *found != expected => Err(Error::OtherCluster {
                object: format!("the ConfigMap {NAME}"),
                found: found.clone(),
                expected,
            }),
            Some(_) | None => Ok(()),
        }
    }

    fn from_object(object: &Value) -> Self {
        let entry = |name: &str| object["data"][name].as_str().unwrap_or_default();
        Self {
            cluster: Some(entry("cluster").to_owned()).filter(|id| !id.is_empty()),
            nodes: entry("nodes").lines().map(str::to_owned).collect(),
            grants: entry("grants").lines().map(str::to_owned).collect(),
            profiles: entry("profiles").lines().map(str::to_owned).collect(),
            config: entry("config").to_owned(),
            status: entry("status").to_owned(),
        }
    }
}

async fn fetch(api: &impl Api) -> Result<Value, Error> {
    let empty = json!({
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"name": NAME, "labels": {"app.kubernetes.io/name": NAME_PREFIX}},
    });
    Ok(api.get(Kind::ConfigMap, NAME).await?.unwrap_or(empty))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::fake::FakeApi;

    #[tokio::test]
    async fn concurrent_updates_are_both_kept() -> Result<(), Error> {
        let api = FakeApi::default();
        tokio::try_join!(
            State::update(&api, |state| state.cluster = Some("id".to_owned())),
            State::update(&api, |state| state.status = "ready".to_owned()),
        )?;
        let state = State::load(&api).await?;
        assert_eq!(state.cluster.as_deref(), Some("id"));
        assert_eq!(state.status, "ready");
        Ok(())
    }
}
