//! Decides whether a node can be stopped, by evaluating the cluster without that node and without
//! the nodes that are already unavailable. [`crate::write_outage`] checks the effect on new writes.
//!
//! # Invariants
//!
//! - A stop is denied only because of harm that this node's absence adds, and only if waiting can
//!   help. Content that is already unreadable does not block a stop, and neither does a cluster
//!   that can never tolerate the node's absence, such as a single-node cluster.
//! - While one node is unavailable, a second node may not stop if the absence of both would
//!   endanger stripes or the Raft quorum. It must wait until the first node returns or the shards
//!   are rebuilt. A rolling upgrade therefore pauses at that point if the new binary fails to
//!   start.

use std::collections::{BTreeMap, BTreeSet};

use pacsvault_model::{
    health::{FailureScenario, RedundancyMargin, StripeGroup, StripeState, report::WhatIf},
    ids::NodeId,
    layout::{Layout, NodeState, VolumeState, availability::Conditions},
};

use crate::{text::stripes_text, what_if::what_if};

/// Checks whether `node` can stop now.
///
/// `unavailable` contains the members that are not currently serving. The other parameters are the
/// same as for [`what_if()`].
///
/// # Errors
///
/// Returns a message for the operator if stopping the node would break the Raft quorum, make
/// stripes unreadable, or leave stripes unable to tolerate another node failure. Harm that the stop
/// would also cause in a healthy cluster is not an error. The message names the nodes or the repair
/// to wait for.
pub fn may_stop(
    node: NodeId,
    unavailable: &BTreeSet<NodeId>,
    layout: &Layout,
    voters: &[NodeId],
    groups: &[StripeGroup],
    incomplete: &[StripeState],
) -> Result<(), String> {
    let predict_without = |layout: &Layout, nodes: Vec<NodeId>, incomplete: &[StripeState]| {
        let scenario = FailureScenario {
            nodes,
            ..FailureScenario::default()
        };
        what_if(
            &scenario,
            &Conditions::new(layout, voters),
            groups,
            incomplete,
            &BTreeMap::new(),
            0,
        )
    };
    let current = predict_without(layout, unavailable.iter().copied().collect(), incomplete);
    let stopped = predict_without(
        layout,
        unavailable.iter().copied().chain([node]).collect(),
        incomplete,
    );
    let stripes_at_or_below = |prediction: &WhatIf, limit: RedundancyMargin| -> u64 {
        prediction
            .by_margin
            .0
            .range(..=limit)
            .map(|(_, totals)| totals.stripes)
            .sum()
    };
    let additional_stripes = |worse: &WhatIf, better: &WhatIf, margin| {
        stripes_at_or_below(worse, margin).saturating_sub(stripes_at_or_below(better, margin))
    };
    let unreadable_stripes = additional_stripes(&stopped, &current, RedundancyMargin::Unreadable);
    let endangered_stripes = additional_stripes(&stopped, &current, RedundancyMargin::Tolerates(0));
    let loses_quorum = current.quorum && !stopped.quorum;
    if endangered_stripes == 0 && unreadable_stripes == 0 && !loses_quorum {
        return Ok(());
    }
    let healthy_layout = with_all_up(layout);
    let healthy = predict_without(&healthy_layout, Vec::new(), &[]);
    let healthy_stopped = predict_without(&healthy_layout, vec![node], &[]);
    let mut reasons = Vec::new();
    if loses_quorum && healthy_stopped.quorum {
        let (remaining, total) = stopped.voters;
        reasons.push(format!(
            "break the Raft quorum ({remaining} of {total} voters would remain)"
        ));
    }
    if unreadable_stripes
        > additional_stripes(&healthy_stopped, &healthy, RedundancyMargin::Unreadable)
    {
        reasons.push(format!(
            "make {} unreadable",
            stripes_text(unreadable_stripes)
        ));
    } else if endangered_stripes
        > additional_stripes(&healthy_stopped, &healthy, RedundancyMargin::Tolerates(0))
    {
        reasons.push(format!(
            "leave {} unable to tolerate another node failure",
            stripes_text(endangered_stripes)
        ));
    }
    if reasons.is_empty() {
        return Ok(());
    }
    let names: Vec<&str> = unavailable
        .iter()
        .filter_map(|id| Some(layout.nodes.get(id)?.name.as_str()))
        .collect();
    let awaited = match names.as_slice() {
        [] => "repair to rebuild the missing shards".to_owned(),
        names => format!(
            "{} to come back or for repair to rebuild the missing shards",
            names.join(", ")
        ),
    };
    Err(format!(
        "stopping the node would {}; waiting for {awaited}",
        reasons.join(" and ")
    ))
}

/// Returns a copy of `layout` in which all members and volumes are up.
pub(crate) fn with_all_up(layout: &Layout) -> Layout {
    let mut healthy = layout.clone();
    let members = healthy
        .nodes
        .values_mut()
        .filter(|node| node.state != NodeState::Removed);
    members.for_each(|node| node.state = NodeState::Up);
    healthy
        .volumes
        .values_mut()
        .for_each(|volume| volume.state = VolumeState::Up);
    healthy
}

#[cfg(test)]
#[path = "may_stop_tests.rs"]
mod tests;
