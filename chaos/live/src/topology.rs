//! The sites, nodes and client hosts of a cluster under test.

use std::collections::{BTreeMap, BTreeSet};

/// The sites of a cluster and their nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Topology {
    /// The node names of each site.
    pub sites: BTreeMap<String, Vec<String>>,
    /// The sites that vote but store no shards.
    pub witnesses: BTreeSet<String>,
    /// The name of each site's client host on the network.
    pub clients: BTreeMap<String, String>,
}

impl Topology {
    /// Creates `site_count` storage sites with `nodes_per_site` nodes each, and optionally a
    /// witness site with one node. Sites are named `a`, `b` and so on, and nodes `a1`, `a2` and so
    /// on.
    pub fn new(site_count: usize, nodes_per_site: usize, has_witness: bool) -> Self {
        let mut topology = Self::default();
        for (index, letter) in ('a'..='z')
            .take(site_count + usize::from(has_witness))
            .enumerate()
        {
            let count = if index < site_count {
                nodes_per_site
            } else {
                1
            };
            let names = (1..=count)
                .map(|number| format!("{letter}{number}"))
                .collect();
            topology.sites.insert(letter.to_string(), names);
            if index < site_count {
                topology
                    .clients
                    .insert(letter.to_string(), format!("client-{letter}"));
            } else {
                topology.witnesses.insert(letter.to_string());
            }
        }
        topology
    }

    /// Returns the sites that are not witnesses.
    pub fn storage_sites(&self) -> Vec<String> {
        self.sites
            .keys()
            .filter(|site| !self.witnesses.contains(*site))
            .cloned()
            .collect()
    }

    /// Returns the names of all nodes, including witnesses.
    pub fn nodes(&self) -> Vec<String> {
        self.sites.values().flatten().cloned().collect()
    }

    /// Returns the names of the nodes in storage sites.
    pub fn storage_nodes(&self) -> Vec<String> {
        self.storage_sites()
            .iter()
            .filter_map(|site| self.sites.get(site))
            .flatten()
            .cloned()
            .collect()
    }

    pub fn site_of(&self, node: &str) -> Option<&str> {
        let entry = self
            .sites
            .iter()
            .find(|(_, nodes)| nodes.iter().any(|name| name == node));
        entry.map(|(site, _)| site.as_str())
    }

    /// Returns the nodes and the client host of a site.
    pub fn hosts(&self, site: &str) -> Vec<String> {
        let nodes = self.sites.get(site).cloned().unwrap_or_default();
        nodes
            .into_iter()
            .chain(self.clients.get(site).cloned())
            .collect()
    }
}
