//! Applies the retention rules to studies that have changed, and proposes the resulting retention dates.
//!
//! **Invariants.** The queue of studies that are due is in the catalog, so any node can continue where another stopped. A
//! study whose keys are missing stays due, and is therefore retained. It does not delay other studies.

use pacsvault_catalog::{retention, state};
use pacsvault_model::{
    catalog::command::Govern,
    ids::{Extent, LogIndex, Tenant},
};
use pacsvault_ports::peer::Freshness;

use crate::{error::Error, local::LocalNode, rules};

/// Studies in one entry.
const STUDIES_AT_ONCE: usize = 256;

/// Most studies that are looked at for a question about a patient.
const BACKLOG_MAX: usize = 16 * STUDIES_AT_ONCE;

/// Proposes what the rules say of these studies; false when one of them cannot be read here.
pub async fn assess(node: &LocalNode, studies: Vec<Extent>) -> Result<bool, Error> {
    let (replica, keyring, policy, count) = (node.replica()?, node.parts.keys.to_read()?, node.policy(), studies.len());
    let (seen, now) = (replica.wait(Freshness::AtLeast(LogIndex(0))).await?, replica.catalog_time());
    let commands = node.scan(move |view| {
        let one = |extent: Extent| {
            let found = rules::assess(view, &keyring, policy.settings(extent.tenant.as_str()).rules, &extent, now);
            let found = found
                .inspect_err(|Error(fault)| tracing::warn!(%fault, "cannot evaluate retention rules for a study"))
                .ok()?;
            Some(Govern::Retain { extent, seen, policy_version: policy.message().version, found }.into())
        };
        Ok(Vec::from_iter(studies.into_iter().filter_map(one)))
    });
    let commands = commands.await?;
    let is_all = commands.len() == count;
    if !commands.is_empty() {
        node.propose(replica.origin(), commands).await?;
    }
    Ok(is_all)
}

/// Calls [`assess`] for each study that is due, of one tenant or of all.
pub async fn apply_rules(node: &LocalNode, tenant: Option<&Tenant>) -> Result<bool, Error> {
    let (mut after, mut is_all) = (None, true);
    loop {
        let tenant = tenant.cloned();
        let due =
            node.scan(move |view| Ok(retention::due(view, tenant.as_ref(), after.as_ref(), STUDIES_AT_ONCE)?)).await?;
        after = due.get(STUDIES_AT_ONCE - 1).map(|(last, _)| last.clone());
        is_all &= assess(node, due.into_iter().map(|(study, _)| study).collect()).await?;
        if after.is_none() {
            return Ok(is_all);
        }
    }
}

/// Applies the rules to what has changed lately in a tenant; false when something is left.
pub async fn catch_up(node: &LocalNode, tenant: &Tenant) -> Result<bool, Error> {
    node.settled().await?;
    let replica = node.replica()?;
    let (own, is_walked) = (tenant.clone(), state::state(replica.view().as_ref())?.walk.is_none());
    let backlog = node.scan(move |view| Ok(retention::due(view, Some(&own), None, BACKLOG_MAX)?.len())).await?;
    let is_all = backlog < BACKLOG_MAX && apply_rules(node, Some(tenant)).await?;
    node.confirm().await?;
    Ok(is_all && is_walked)
}
