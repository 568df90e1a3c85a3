//! Finds the instances of a request that are still in the store-and-forward queue of any site.
//!
//! The catalog alone is not sufficient for a report, because it can contain older content with the
//! SOP Instance UID of a queued instance.

use std::collections::{BTreeMap, HashSet};

use pacsvault_client::Client;
use pacsvault_coordinator::queue::{QueueClient, Reach};
use pacsvault_model::{
    ids::{NodeId, Tenant},
    layout::{Layout, NodeState},
};
use pacsvault_ports::peer::RequestError;

use super::request::Reference;

/// The number of nodes that store each entry, in a site that has at least as many.
const COPIES: usize = 2;

/// The referenced SOP Instance UIDs that have been accepted but not yet stored.
#[derive(Default)]
pub(super) struct Backlog {
    pub queued: HashSet<String>,
    pub quarantined: HashSet<String>,
    /// Whether the nodes that did not respond can have further entries, or the record of an entry
    /// is corrupt.
    pub is_incomplete: bool,
}

impl Backlog {
    /// Inspects the queues of all nodes. Call this before reading the catalog.
    pub(super) async fn fetch(
        client: &Client,
        tenant: &Tenant,
        references: &[Reference],
    ) -> Result<Self, RequestError> {
        let queue = QueueClient::new(client.coordinator());
        let inventory = queue.entries(tenant, Reach::Cluster).await?;
        // A node denies the request only if it has entries.
        if let Some((_, denial)) = inventory
            .failures
            .iter()
            .find(|(_, error)| error.is_denial())
        {
            return Err(denial.clone());
        }
        let layout = client.layout().await?;
        let failed = Vec::from_iter(inventory.failures.into_iter().map(|(node, _)| node));
        let mut backlog = Self {
            is_incomplete: can_hide_entry(&layout, &failed),
            ..Self::default()
        };
        let referenced: HashSet<&str> = references
            .iter()
            .map(|reference| reference.instance.as_str())
            .collect();
        for entry in &inventory.entries {
            backlog.is_incomplete |= entry.key.is_none();
            let instance = entry.key.as_ref().and_then(|key| key.instance());
            if let Some(uid) = instance.filter(|uid| referenced.contains(uid.as_str())) {
                match entry.quarantine_code() {
                    None => backlog.queued.insert(uid.to_string()),
                    Some(_) => backlog.quarantined.insert(uid.to_string()),
                };
            }
        }
        Ok(backlog)
    }
}

/// Returns whether all copies of an entry can be on the `failed` nodes.
fn can_hide_entry(layout: &Layout, failed: &[NodeId]) -> bool {
    let mut sites: BTreeMap<_, Vec<NodeId>> = BTreeMap::new();
    for node in layout
        .nodes
        .values()
        .filter(|node| node.roles.storage && node.state != NodeState::Removed)
    {
        sites.entry(&node.site).or_default().push(node.id);
    }
    sites.values().any(|nodes| {
        let failed_count = nodes.iter().filter(|id| failed.contains(id)).count();
        failed_count >= nodes.len().min(COPIES)
    })
}

#[cfg(test)]
mod tests {
    use pacsvault_model::layout::testing;

    use super::*;

    #[test]
    fn entry_is_hidden_only_if_all_of_its_copies_can_be_unreachable() {
        let layout = testing::cluster(&[3, 1], 1);
        let nodes = Vec::from_iter(layout.nodes.values().map(|node| node.id));
        assert!(!can_hide_entry(&layout, &nodes[..1]));
        assert!(can_hide_entry(&layout, &nodes[..2]));
        assert!(can_hide_entry(&layout, &nodes[3..]));
    }
}
