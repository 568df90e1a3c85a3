//! The configuration file of the controller, which the Helm chart generates.

use std::{env, fmt::Display, fs, path::Path};

use pacsvault_admin::kubernetes::node_name;
use pacsvault_model::{
    ids::{SiteName, Tenant},
    layout::{
        Profile, Topology,
        plan::{check_achievable, defaults_for, tolerates_node_outage},
    },
    wire::v1,
};
use pacsvault_runtime::environment::read_toml;
use serde::{Deserialize, Deserializer, de};

use crate::{Error, object_storage, text::parse_text};

/// The desired state of the installation in one namespace.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// The revision of the StatefulSets that this controller may roll out.
    pub(crate) revision: String,
    /// The sites in this Kubernetes cluster.
    pub(crate) sites: Vec<Site>,
    /// Absent if the user or cert-manager provides the Secrets.
    pub(crate) secrets: Option<SecretSettings>,
    /// Absent if this controller must not initialize the cluster.
    pub(crate) init: Option<InitSettings>,
    #[serde(default)]
    pub(crate) grants: Vec<v1::Grant>,
    pub(crate) cluster_config: Option<ConfigDocument>,
    #[serde(default)]
    pub(crate) object_storage: object_storage::Settings,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Site {
    #[serde(deserialize_with = "parse_text")]
    pub name: SiteName,
    pub nodes: u8,
    #[serde(default)]
    pub gateway: bool,
    #[serde(default)]
    pub object_store: bool,
    #[serde(default)]
    pub witness: bool,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SecretSettings {
    /// Whether the controller may generate the CA and the keyring of a new cluster.
    pub generate_keys: bool,
    #[serde(deserialize_with = "parse_tenants")]
    pub gateway_tenants: Vec<Tenant>,
    #[serde(default)]
    pub backup: bool,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct InitSettings {
    /// The number of storage nodes in each site of the whole cluster that has disks.
    pub sites: Vec<u8>,
    #[serde(default)]
    witness: bool,
    #[serde(default)]
    allow_write_outage: bool,
}

/// The part of the cluster configuration that the chart's values declare.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ConfigDocument {
    /// Distinguishes the controllers of a cluster that spans several Kubernetes clusters.
    pub manager: String,
    #[serde(deserialize_with = "parse_text")]
    pub document: serde_json::Value,
}

impl Config {
    /// Reads and validates the file.
    pub fn load(path: &Path) -> Result<Self, Error> {
        let text =
            fs::read_to_string(path).map_err(Error::io(format!("read {}", path.display())))?;
        Self::parse(&text)
    }

    pub(crate) fn parse(text: &str) -> Result<Self, Error> {
        read_toml(text, |name| env::var(name).ok()).map_err(Error::Config)
    }

    /// Returns the names of the nodes in this Kubernetes cluster.
    pub(crate) fn node_names(&self) -> impl Iterator<Item = String> {
        self.sites
            .iter()
            .flat_map(|site| (0..site.nodes).map(|ordinal| node_name(&site.name, ordinal)))
    }
}

impl InitSettings {
    /// Returns the built-in profiles for the topology.
    pub fn profiles(&self) -> Result<Vec<Profile>, Error> {
        let node_counts = self.sites.iter().copied().chain(self.witness.then_some(0));
        let mut sites = Vec::new();
        for (index, node_count) in node_counts.enumerate() {
            let name: SiteName = format!("site-{index}").parse().map_err(invalid)?;
            sites.push((name, usize::from(node_count)));
        }
        let topology = Topology::with_nodes(sites);
        let profiles = defaults_for(&topology);
        if profiles.is_empty() {
            return Err(invalid("redundancy requires at least two storage nodes"));
        }
        for profile in &profiles {
            check_achievable(profile, &topology).map_err(invalid)?;
            if !self.allow_write_outage && !tolerates_node_outage(profile, &topology) {
                return Err(invalid(
                    "with so few storage nodes, writes would fail while one node is down",
                ));
            }
        }
        Ok(profiles)
    }
}

fn invalid(reason: impl Display) -> Error {
    Error::Config(reason.to_string())
}

fn parse_tenants<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Tenant>, D::Error> {
    let names = Vec::<String>::deserialize(deserializer)?;
    names
        .iter()
        .map(|name| name.parse().map_err(de::Error::custom))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn topology_must_accept_writes_while_a_node_is_down() {
        for (sites, witness, is_accepted) in [
            (vec![2, 2, 2], false, true),
            (vec![1, 1, 1], false, true),
            (vec![3, 3], true, true),
            (vec![1], false, false),
        ] {
            let settings = InitSettings {
                sites,
                witness,
                allow_write_outage: false,
            };
            assert_eq!(settings.profiles().is_ok(), is_accepted, "{settings:?}");
        }
    }
}
