//! Decides whether a node can be stopped, by evaluating the cluster without that node and without the nodes that are
//! already unavailable.
//!
//! **Invariants.** A stop is denied only because of harm that this node's absence adds, and only if waiting can help.
//! Content that is already unreadable does not block a stop, and neither does a cluster that can never tolerate the
//! node's absence, such as a single-node cluster. A second node may not stop while a first node is unavailable and
//! its shards have not been rebuilt, so a binary that fails to start halts an upgrade at one node.

use std::collections::{BTreeMap, BTreeSet};

use pacsvault_model::{
    health::{Group, Loss, StripeState, Tier, report::WhatIf},
    ids::NodeId,
    layout::{Layout, NodeState, VolumeState},
};

use crate::{text::stripes_text, what_if::what_if};

/// Refuses with the reason, and with whom it waits for.
///
/// `away` are the members that do not serve now; the rest as for [`what_if`].
/// # Errors
/// Something could not be read, the next failure could lose what it could not on a better day, or the voters left were no majority.
pub fn may_stop(
    node: NodeId,
    away: &BTreeSet<NodeId>,
    layout: &Layout,
    voters: &[NodeId],
    stored: (&[Group], &[StripeState]),
) -> Result<(), String> {
    let without = |layout: &Layout, nodes: Vec<NodeId>, incomplete: &[StripeState]| {
        let loss = Loss { nodes, ..Loss::default() };
        what_if(&loss, layout, voters, stored.0, incomplete, &BTreeMap::new(), 0)
    };
    let now = without(layout, away.iter().copied().collect(), stored.1);
    let then = without(layout, away.iter().copied().chain([node]).collect(), stored.1);
    let upto =
        |answer: &WhatIf, worst: Tier| -> u64 { answer.by_tier.0.range(..=worst).map(|(_, sums)| sums.stripes).sum() };
    let more = |worse: &WhatIf, better: &WhatIf, tier| upto(worse, tier).saturating_sub(upto(better, tier));
    let lost = more(&then, &now, Tier::Unreadable);
    let endangered = more(&then, &now, Tier::Distance(0));
    let headless = now.quorum && !then.quorum;
    if endangered == 0 && lost == 0 && !headless {
        return Ok(());
    }
    let up = everybody_up(layout);
    let (ideal, best) = (without(&up, Vec::new(), &[]), without(&up, vec![node], &[]));
    let mut reasons = Vec::new();
    if headless && best.quorum {
        let (remaining, total) = then.voters;
        reasons.push(format!("break the Raft quorum ({remaining} of {total} voters would remain)"));
    }
    if lost > more(&best, &ideal, Tier::Unreadable) {
        reasons.push(format!("make {} unreadable", stripes_text(lost)));
    } else if endangered > more(&best, &ideal, Tier::Distance(0)) {
        reasons.push(format!("leave {} unable to tolerate another node failure", stripes_text(endangered)));
    }
    if reasons.is_empty() {
        return Ok(());
    }
    let names: Vec<&str> = away.iter().filter_map(|id| Some(layout.nodes.get(id)?.name.as_str())).collect();
    let awaited = match names.as_slice() {
        [] => "repair to rebuild the missing shards".to_owned(),
        names => format!("{} to come back or for repair to rebuild the missing shards", names.join(", ")),
    };
    Err(format!("stopping the node would {}; waiting for {awaited}", reasons.join(" and ")))
}

/// The same cluster on its best day.
fn everybody_up(layout: &Layout) -> Layout {
    let mut best = layout.clone();
    let members = best.nodes.values_mut().filter(|node| node.state != NodeState::Removed);
    members.for_each(|node| node.state = NodeState::Up);
    best.volumes.values_mut().for_each(|volume| volume.state = VolumeState::Up);
    best
}

#[cfg(test)]
#[path = "may_stop_tests.rs"]
mod tests;
